"""What a pupil's session token may do in the store: the whole rule. What is not allowed here is refused.

Whoever sits at the page holds the token and can send anything with it. It stores statements of that pupil about
activities, and reads and writes that pupil's documents. So all it leaves has the pupil's pseudonym, by which it is
exported and erased. The pupil is the account name on whichever home page, as for detection.

In the scopes of xAPI 1.0.3, part three, section 4.2: `statements/write`, `state` and `profile` for one agent, without
`define`. cmi5, sections 6.3 (no voiding), 8.2 (the token) and 10 (the launch data).
"""

from __future__ import annotations

import datetime as dt
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from django.db import connection, transaction
from django.utils import timezone

from gaia_site.bodies import too_large, values_in
from gaia_site.keys import Principal
from gaia_site.models import Scope
from gaia_site.problems import FieldError, Problem
from gaia_site.throttling import Portion
from usability.xapi.actors import pseudonym_of
from usability.xapi.documents import JSON, Owner
from usability.xapi.values import Place

METHODS = {
    "statements": ("PUT", "POST"),
    "activities/state": ("GET", "PUT", "POST", "DELETE"),
    "agents/profile": ("GET", "PUT", "POST", "DELETE"),
}
"""Not `activities`, whose definitions hold the right answers, nor `activities/profile`, which all pupils share."""

CONTEXT = frozenset({"registration", "contextActivities", "revision", "platform", "language", "extensions"})
"""The parts of a context that name no agent and no statement."""

LAUNCH_DATA = "LMS.LaunchData"
"""The state in which a cmi5 platform tells the mode and the score that passes."""

BODY_LIMIT_BYTES = 256 * 1024
"""Largest body and largest document: four times the 64,000 characters in which SCORM 2004 content suspends."""

# Each of one pupil in one app, whoever stored them.
DOCUMENTS_LIMIT = 2_000
DOCUMENTS_LIMIT_BYTES = 16 * 1024**2
DAY_LIMIT = 5_000
DAY_LIMIT_BYTES = 16 * 1024**2
DAY_RETRY_S = 3_600


def check_call(pupil: Principal, *, resource: str, method: str, content_type: str, body: bytes) -> None:
    """Raises permission-denied unless tokens may do this and this one's key could; payload-too-large, rate-limited.

    Whoever has a key can make any pupil's token, so a token must open nothing that is closed to its key.
    """
    assert pupil.issuer is not None
    if method not in METHODS.get(resource, ()):
        raise _refused("only sends statements, and reads and writes its pupil's state and agent profile")
    if pupil.issuer.app_name != pupil.app_name:
        raise _refused("opens the store only if its key is bound to the app")
    if method == "GET" and not pupil.issuer.has_any(Scope.METRICS_READ):
        raise _refused(f"reads only if its key has the scope {Scope.METRICS_READ}")
    if len(body) > BODY_LIMIT_BYTES:
        raise too_large(limit=f"{BODY_LIMIT_BYTES // 1024} KiB")
    if body and (resource == "statements" or content_type == JSON):  # any other document is kept unread
        Portion("store", app_name=pupil.app_name, student_id=pupil.student_id).spend(values=values_in(body))


# ---------------------------------------------------------------- statements


def check_parts(contents: Mapping[str, bytes]) -> None:
    """Raises permission-denied where attachments came along; before a signature is checked, which may take long."""
    if contents:
        raise _refused("sends no attachments")


def check_statements(
    statements: Sequence[dict[str, Any]], place: Callable[[int], Place], *, student_id: str
) -> None:
    """Raises permission-denied unless all, found right before, are of this pupil alone."""
    for index, statement in enumerate(statements):
        for loc, reason in _beyond_the_pupil(statement, student_id):
            raise _refused(reason, (*place(index), *loc))


def check_day(*, app_name: str, student_ids: Collection[str]) -> None:
    """Raises rate-limited where one had a full day. In the transaction that stores: their next requests wait for it."""
    _take_turns(app_name, student_ids)
    with connection.cursor() as cursor:
        cursor.execute(
            # The planner is told neither the app nor the time, or it may read the day of everybody by their indexes.
            "SELECT FROM unnest(%s::text[]) pupil, LATERAL (SELECT FROM xapi_statement"
            " WHERE student_id = pupil AND student_id <> '' AND (app_name = %s) IS TRUE"
            " AND stored > (SELECT %s::timestamptz) HAVING count(*) >= %s OR sum(size_bytes) >= %s) full_day",
            [list(student_ids), app_name, timezone.now() - dt.timedelta(days=1), DAY_LIMIT, DAY_LIMIT_BYTES],
        )
        is_full = cursor.rowcount > 0
    if is_full:
        raise Problem(
            "rate-limited",
            f"A pupil sends at most {DAY_LIMIT:,} statements or {DAY_LIMIT_BYTES // 1024**2} MiB in 24 hours.",
            retry_after_s=DAY_RETRY_S,
        )


def _beyond_the_pupil(statement: dict[str, Any], student_id: str) -> Iterator[tuple[Place, str]]:
    if pseudonym_of(statement["actor"]) != student_id:
        yield ("actor",), "speaks only for the agent whose account name is its pupil's"
    if statement["object"].get("objectType", "Activity") != "Activity":
        yield ("object",), "speaks only of activities, and voids nothing"
    for name in sorted(statement.get("context", {}).keys() - CONTEXT):
        yield ("context", name), "names no other agent, group or statement"
    if statement.get("attachments"):
        yield ("attachments",), "sends no attachments"


# ---------------------------------------------------------------- documents


def check_document(pupil: Principal, owner: Owner, document_id: str | None, *, is_changing: bool) -> None:
    """Raises permission-denied unless it is the pupil's to read or change; before anybody looks whether it is there."""
    if owner.student_id != pupil.student_id:
        raise _refused("opens only the agent whose account name is its pupil's", ("query", "agent"))
    if is_changing and document_id in (None, LAUNCH_DATA):
        raise _refused(f"changes one document at a time, and never {LAUNCH_DATA}")


@contextmanager
def within_room(pupil: Principal) -> Iterator[None]:
    """A change of the pupil's documents, one at a time, that is undone where it makes them grow beyond a bound.

    Raises permission-denied then. What does not grow passes, so that a pupil without room still keeps their place.
    """
    limits = (DOCUMENTS_LIMIT, DOCUMENTS_LIMIT_BYTES, BODY_LIMIT_BYTES)
    with transaction.atomic():
        _take_turns(pupil.app_name, [pupil.student_id])
        before = _room_taken(pupil)
        yield
        if any(
            now > max(was, limit) for now, was, limit in zip(_room_taken(pupil), before, limits, strict=True)
        ):
            raise _refused(
                f"keeps at most {DOCUMENTS_LIMIT:,} documents of {BODY_LIMIT_BYTES // 1024} KiB each"
                f" and {DOCUMENTS_LIMIT_BYTES // 1024**2} MiB together"
            )


def _room_taken(pupil: Principal) -> tuple[int, int, int]:
    """How many documents, their bytes, and those of the largest."""
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT count(*), coalesce(sum(length(content)), 0), coalesce(max(length(content)), 0)"
            " FROM xapi_document WHERE student_id = %s AND student_id <> '' AND app_name = %s",
            [pupil.student_id, pupil.app_name],
        )
        return cursor.fetchone()


def _take_turns(app_name: str, student_ids: Collection[str]) -> None:
    """Until the transaction ends no other request of these pupils writes. In one order, or two could wait for each other."""
    names = [f"xapi student:{app_name} {student_id}" for student_id in sorted(student_ids)]
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_advisory_xact_lock(hashtextextended(unnest(%s::text[]), 0))", [names])


def _refused(reason: str, loc: Place = ()) -> Problem:
    errors = [FieldError(loc, "not with a session token")] if loc else []
    return Problem("permission-denied", f"A session token {reason}.", errors=errors)
