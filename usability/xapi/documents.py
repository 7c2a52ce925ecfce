"""Storage for xAPI documents: a student's state in an activity, activity profiles and agent profiles.

Each write holds an advisory lock on the document's name, so that checking `If-Match` and writing are atomic.
The ETag is the SHA-1 of the content, as 1.0.3 requires. See xAPI 1.0.3, part three, sections 2.2 and 3.1;
IEEE 9274.1.1, sections 4.1.4 and 4.1.6.
"""

import datetime as dt
import hashlib
import uuid
from dataclasses import dataclass

import msgspec
from django.db import connection, transaction
from django.utils import timezone

from gaia_site.api.bodies import LIMIT_BYTES, too_large
from usability.xapi.models import NO_REGISTRATION, XapiDocument
from usability.xapi.values import InvalidValue

SCOPE_LIMIT = 5_000
"""The maximum number of documents of one owner, over all registrations.

xAPI has no paging for lists of document ids, so this is what bounds a listing.
"""

JSON = "application/json"


class Exists(Exception):
    """The document exists, and the request has no precondition that allows replacing it."""


class PreconditionMissing(Exception):
    """The document does not exist, and the request lacks the precondition required to create it."""


class ScopeFull(Exception):
    """The document does not exist, and its owner already has `SCOPE_LIMIT` documents."""


class ConditionFailed(Exception):
    """The request's If-Match or If-None-Match precondition failed."""


@dataclass(frozen=True, slots=True)
class Owner:
    """The scope of a set of documents: app, kind, activity and/or agent, and for state a registration."""

    app_name: str
    kind: str
    activity: str = ""
    agent: str = ""
    student_id: str = ""
    registration: uuid.UUID | None = None

    @property
    def key(self) -> uuid.UUID:
        """A fixed-size hash of the activity and agent, stored as `owner_key`."""
        text = f"{self.activity}\0{self.agent}".encode()
        return uuid.UUID(bytes=hashlib.blake2b(text, digest_size=16).digest())


@dataclass(frozen=True, slots=True)
class Conditions:
    """A request's precondition headers, which are empty if absent, and whether it must send one.

    `is_required` demands a precondition for replacing a document, and `is_always_required` also for creating
    one.
    """

    if_match: str = ""
    if_none_match: str = ""
    is_required: bool = False
    is_always_required: bool = False

    def check(self, etag: str | None, *, is_replacing: bool) -> None:
        """Check the preconditions against the current `etag`, which is None if there is no document.

        Raises `ConditionFailed` if one fails, and `Exists` or `PreconditionMissing` if a required one is missing.
        """
        if self.if_match and (etag is None or not _matches_etag(self.if_match, etag)):
            raise ConditionFailed
        if self.if_none_match and etag is not None and _matches_etag(self.if_none_match, etag):
            raise ConditionFailed
        if is_replacing and not (self.if_match or self.if_none_match):
            if self.is_required and etag is not None:
                raise Exists
            if self.is_always_required:
                raise PreconditionMissing


def _matches_etag(header: str, etag: str) -> bool:
    """Return whether `header`, a list of entity tags or `*`, matches `etag` (RFC 9110, section 13.1)."""
    tags = [tag.strip().removeprefix("W/").strip('"').lower() for tag in header[:4_000].split(",")]
    return "*" in tags or etag in tags


def _owner_filter(owner: Owner) -> dict[str, object]:
    return {"app_name": owner.app_name, "kind": owner.kind, "owner_key": owner.key}


def find(owner: Owner, document_id: str, *, for_update: bool = False) -> XapiDocument | None:
    """Return the owner's document with this id, or None. With `for_update`, lock its row."""
    # This and `_write` use raw SQL. Content saves its state at every step, and the ORM takes longer to build
    # these queries than they take to run.
    found = XapiDocument.objects.raw(
        "SELECT id, content_type, content, etag, updated_at FROM xapi_document"  # noqa: S608 - constants
        " WHERE (app_name, kind, owner_key, registration, document_id) = (%s, %s, %s, %s, %s)"
        f"{' FOR UPDATE' if for_update else ''}",
        _document_key(owner, document_id),
    )
    return next(iter(found), None)


def _document_key(owner: Owner, document_id: str) -> tuple[object, ...]:
    return owner.app_name, str(owner.kind), owner.key, owner.registration or NO_REGISTRATION, document_id


def ids(owner: Owner, since: dt.datetime | None) -> tuple[list[str], dt.datetime | None]:
    """Return the ids of the owner's documents changed after `since`, and the time of the latest change.

    An owner without a registration matches documents with any registration.
    """
    found = XapiDocument.objects.filter(**_owner_filter(owner))
    if owner.registration is not None:
        found = found.filter(registration=owner.registration)
    if since is not None:
        found = found.filter(updated_at__gt=since)
    rows = list(found.order_by("-updated_at", "-id").values_list("document_id", "updated_at"))
    return list(dict.fromkeys(name for name, _ in rows)), rows[0][1] if rows else None


def replace(
    owner: Owner, document_id: str, content_type: str, content: bytes, conditions: Conditions
) -> None:
    """Create or replace a document. Raises `Exists`, `PreconditionMissing`, `ConditionFailed` or `ScopeFull`."""
    with transaction.atomic():
        known = _lock_and_find(owner, document_id)
        conditions.check(known.etag if known else None, is_replacing=True)
        if known is None:
            _check_scope_limit(owner)
        _write(owner, document_id, content_type, content)


def merge(owner: Owner, document_id: str, content_type: str, content: bytes, conditions: Conditions) -> None:
    """Create a document, or merge a JSON object into the existing one, replacing top-level keys.

    Raises `ConditionFailed`, `ScopeFull`, `InvalidValue` if a merge involves anything but JSON objects, and
    payload-too-large if the result exceeds the limit for a request body.
    """
    with transaction.atomic():
        known = _lock_and_find(owner, document_id)
        conditions.check(known.etag if known else None, is_replacing=False)
        if known is None:
            _check_scope_limit(owner)
        else:
            if not (_is_json(content_type) and _is_json(known.content_type)):
                raise InvalidValue(
                    ("header", "content-type"),
                    "to merge, both this body and the stored document must be application/json",
                )
            posted = parse_object(content, "body")
            before = parse_object(bytes(known.content), "stored document")
            content = msgspec.json.encode(before | posted)
            if len(content) > LIMIT_BYTES:
                raise too_large("The merged document")
        _write(owner, document_id, content_type, content)


def delete(owner: Owner, document_id: str | None, conditions: Conditions) -> None:
    """Delete a document, or all of the owner's if `document_id` is None. Raises `ConditionFailed`."""
    found = XapiDocument.objects.filter(**_owner_filter(owner))
    with transaction.atomic():
        if document_id is None:
            (found if owner.registration is None else found.filter(registration=owner.registration)).delete()
            return
        known = _lock_and_find(owner, document_id)
        conditions.check(known.etag if known else None, is_replacing=False)
        if known is not None:
            known.delete()


def _lock_and_find(owner: Owner, document_id: str) -> XapiDocument | None:
    """Lock the document's name for this transaction and return the document, or None.

    An advisory lock also blocks concurrent creation, which a row lock would not. The row is locked too,
    because deletions of many documents take no advisory locks.
    """
    name = f"xapi {owner.app_name} {owner.kind} {owner.key} {owner.registration} {document_id}"
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_advisory_xact_lock(hashtextextended(%s, 0))", [name])
    return find(owner, document_id, for_update=True)


def _check_scope_limit(owner: Owner) -> None:
    """Raise `ScopeFull` unless the owner may have another document.

    This takes no lock, so concurrent requests can each add one document beyond the limit. Those are listed too.
    """
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT count(*) FROM xapi_document WHERE (app_name, kind, owner_key) = (%s, %s, %s)",
            [owner.app_name, str(owner.kind), owner.key],
        )
        if cursor.fetchone()[0] >= SCOPE_LIMIT:
            raise ScopeFull


def _write(owner: Owner, document_id: str, content_type: str, content: bytes) -> None:
    etag = hashlib.sha1(content, usedforsecurity=False).hexdigest()
    values = owner.activity, owner.student_id, content_type, content, etag, timezone.now()
    with connection.cursor() as cursor:
        cursor.execute(
            "INSERT INTO xapi_document (app_name, kind, owner_key, registration, document_id, activity, student_id,"
            " content_type, content, etag, updated_at) VALUES (%s, %s, %s, %s, %s, %s, %s, %s, %s, %s, %s)"
            " ON CONFLICT ON CONSTRAINT document_stored_once DO UPDATE SET content_type = excluded.content_type,"
            " content = excluded.content, etag = excluded.etag, updated_at = excluded.updated_at",
            [*_document_key(owner, document_id), *values],
        )


def _is_json(content_type: str) -> bool:
    return content_type.partition(";")[0].strip().lower() == JSON


def parse_object(content: bytes, where: str) -> dict[str, msgspec.Raw]:
    """Split a JSON object into its members, leaving the values undecoded. Raises `InvalidValue` at `where`."""
    try:
        return msgspec.json.decode(content, type=dict[str, msgspec.Raw])
    except msgspec.ValidationError as error:
        raise InvalidValue((where,), "must be a JSON object") from error
    except (ValueError, RecursionError) as error:
        raise InvalidValue((where,), "not valid JSON") from error
