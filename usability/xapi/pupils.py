"""All the rules for what a student's session token may do in the store. Anything else is refused.

Whoever uses the page holds the token and can send anything with it. The token may only store statements by
that student about activities, and read and write that student's documents. Everything it stores thus carries
the student's pseudonym, by which it is exported and erased. As in detection, the student is identified by the
account name, whatever the `homePage`.

In terms of the scopes of xAPI 1.0.3, part three, section 4.2, this is `statements/write`, `state` and
`profile` for one agent, without `define`. See also cmi5, sections 6.3 (no voiding), 8.2 (the token) and 10
(the launch data).
"""

import datetime as dt
from collections.abc import Callable, Collection, Generator, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from django.db import connection, transaction
from django.utils import timezone

from gaia_site.api.bodies import too_large, values_in
from gaia_site.api.throttling import StudentBudget
from gaia_site.keys import Principal
from gaia_site.models import Scope
from gaia_site.problems import FieldError, Problem
from usability.xapi.actors import pseudonym_of
from usability.xapi.documents import JSON, Owner
from usability.xapi.values import Place

METHODS = {
    "statements": ("PUT", "POST"),
    "activities/state": ("GET", "PUT", "POST", "DELETE"),
    "agents/profile": ("GET", "PUT", "POST", "DELETE"),
}
"""The methods that a token may use, by resource.

It excludes `activities`, whose definitions contain the right answers, and `activities/profile`, which all
students share.
"""

CONTEXT = frozenset({"registration", "contextActivities", "revision", "platform", "language", "extensions"})
"""The context properties that a token may send: those that refer to no agent or statement."""

LAUNCH_DATA = "LMS.LaunchData"
"""The state document in which a cmi5 platform sets the launch mode and the passing score."""

BODY_LIMIT_BYTES = 256 * 1024
"""The size limit for a body or document: four times SCORM 2004's 64,000 characters of suspend data."""

# These limits apply per student and app, and count data stored by a key as well as by a token.
DOCUMENTS_LIMIT = 2_000
DOCUMENTS_LIMIT_BYTES = 16 * 1024**2
DAY_LIMIT = 5_000
DAY_LIMIT_BYTES = 16 * 1024**2
DAY_RETRY_S = 3_600


def check_call(pupil: Principal, *, resource: str, method: str, content_type: str, body: bytes) -> None:
    """Check that a token may make this request. Raises permission-denied, payload-too-large or rate-limited.

    The key that issued the token must have the permission too. Whoever has a key can issue a token for any
    student, so a token must never allow more than its key.
    """
    assert pupil.issuer is not None
    if method not in METHODS.get(resource, ()):
        raise _permission_denied(
            "can only send statements, and read and write its pupil's state and agent profile"
        )
    if pupil.issuer.app_name != pupil.app_name:
        raise _permission_denied(
            "can use the record store only if the key that issued it is bound to the app"
        )
    if method == "GET" and not pupil.issuer.has_any(Scope.METRICS_READ):
        raise _permission_denied(
            f"can read only if the key that issued it has the scope {Scope.METRICS_READ}"
        )
    if len(body) > BODY_LIMIT_BYTES:
        raise too_large(limit=f"{BODY_LIMIT_BYTES // 1024} KiB")
    # Other document types are never parsed, not even for a merge.
    if body and (resource == "statements" or content_type == JSON):
        StudentBudget("store", app_name=pupil.app_name, student_id=pupil.student_id).spend(
            values=values_in(body)
        )


# ---------------------------------------------------------------- statements


def check_no_attachments(contents: Mapping[str, bytes]) -> None:
    """Raise permission-denied if the request has attachments. Call it before the slow signature check."""
    if contents:
        raise _permission_denied("cannot send attachments")


def check_statements(
    statements: Sequence[dict[str, Any]], place: Callable[[int], Place], *, student_id: str
) -> None:
    """Raise permission-denied unless all `statements`, already validated, concern only this student."""
    for index, statement in enumerate(statements):
        for loc, reason in _violations(statement, student_id):
            raise _permission_denied(reason, (*place(index), *loc))


def check_daily_limit(*, app_name: str, student_ids: Collection[str]) -> None:
    """Raise rate-limited if any of the students has reached the limit for 24 hours.

    Call this in the transaction that stores the statements. It takes a lock that makes the students' other
    requests wait until then.
    """
    _lock_students(app_name, student_ids)
    with connection.cursor() as cursor:
        cursor.execute(
            # Hide the app and the time from the planner, or it may use their indexes and scan the whole day
            # for all students.
            "SELECT FROM unnest(%s::text[]) pupil, LATERAL (SELECT FROM xapi_statement"
            " WHERE student_id = pupil AND student_id <> '' AND (app_name = %s) IS TRUE"
            " AND stored > (SELECT %s::timestamptz) HAVING count(*) >= %s OR sum(size_bytes) >= %s) full_day",
            [list(student_ids), app_name, timezone.now() - dt.timedelta(days=1), DAY_LIMIT, DAY_LIMIT_BYTES],
        )
        is_full = cursor.rowcount > 0
    if is_full:
        raise Problem(
            "rate-limited",
            f"A pupil can send at most {DAY_LIMIT:,} statements or {DAY_LIMIT_BYTES // 1024**2} MiB in 24 hours.",
            retry_after_s=DAY_RETRY_S,
        )


def _violations(statement: dict[str, Any], student_id: str) -> Iterator[tuple[Place, str]]:
    if pseudonym_of(statement["actor"]) != student_id:
        yield ("actor",), "can only send statements whose actor's account name is its pupil's id"
    if statement["object"].get("objectType", "Activity") != "Activity":
        yield ("object",), "can only send statements about activities, and cannot void statements"
    for name in sorted(statement.get("context", {}).keys() - CONTEXT):
        yield ("context", name), "cannot name another agent, group or statement in the context"
    if statement.get("attachments"):
        yield ("attachments",), "cannot send attachments"


# ---------------------------------------------------------------- documents


def check_document(pupil: Principal, owner: Owner, document_id: str | None, *, is_changing: bool) -> None:
    """Raise permission-denied unless the student may read or change this document.

    Call this before looking the document up, so that the response does not reveal whether it exists.
    """
    if owner.student_id != pupil.student_id:
        raise _permission_denied(
            "can only access an agent whose account name is its pupil's id", ("query", "agent")
        )
    if is_changing and document_id in (None, LAUNCH_DATA):
        raise _permission_denied(f"can only change one document at a time, and cannot change {LAUNCH_DATA}")


@contextmanager
def within_document_quota(pupil: Principal) -> Generator[None]:
    """Serialise a change to the student's documents, and roll it back if it grows them beyond a limit.

    Raises permission-denied in that case. A change that adds nothing is always allowed, so that a student who
    is at the limit can still save their progress.
    """
    limits = (DOCUMENTS_LIMIT, DOCUMENTS_LIMIT_BYTES, BODY_LIMIT_BYTES)
    with transaction.atomic():
        _lock_students(pupil.app_name, [pupil.student_id])
        before = _document_usage(pupil)
        yield
        if any(
            now > max(was, limit)
            for now, was, limit in zip(_document_usage(pupil), before, limits, strict=True)
        ):
            raise _permission_denied(
                f"can store at most {DOCUMENTS_LIMIT:,} documents of {BODY_LIMIT_BYTES // 1024} KiB each"
                f" and {DOCUMENTS_LIMIT_BYTES // 1024**2} MiB in total"
            )


def _document_usage(pupil: Principal) -> tuple[int, int, int]:
    """Return the number of the student's documents, their total size and the largest size, in bytes."""
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT count(*), coalesce(sum(length(content)), 0), coalesce(max(length(content)), 0)"
            " FROM xapi_document WHERE student_id = %s AND student_id <> '' AND app_name = %s",
            [pupil.student_id, pupil.app_name],
        )
        return cursor.fetchone()


def _lock_students(app_name: str, student_ids: Collection[str]) -> None:
    """Block these students' other writes until the transaction ends. Sorting the locks avoids deadlocks."""
    names = [f"xapi student:{app_name} {student_id}" for student_id in sorted(student_ids)]
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_advisory_xact_lock(hashtextextended(unnest(%s::text[]), 0))", [names])


def _permission_denied(reason: str, loc: Place = ()) -> Problem:
    errors = [FieldError(loc, "not allowed with a session token")] if loc else []
    return Problem("permission-denied", f"A session token {reason}.", errors=errors)
