"""Translation of coordination errors to HTTP problem documents (RFC 9457)."""

from collections.abc import Mapping
from typing import Any

from coordination.errors import (
    InvalidError,
    NotAvailable,
    NotFound,
    OutcomeUnknown,
    RejectedError,
    ResultKept,
    Stored,
)
from coordination.machine.kinds import RejectionCode
from gaia_site.problems import KINDS, FieldError, Problem, invalid

INDEX_HEADER = "X-Raft-Index"
STALE_HEADER = "X-Raft-Stale"
"""The same header that a node sets on its own responses."""
REPEAT_ADVICE = "Repeat it with the same Idempotency-Key."

_BODY_LOCATIONS = {
    RejectionCode.UNKNOWN_DEPENDENCY: ("body", "depends_on"),
    RejectionCode.DEPENDENCY_CYCLE: ("body", "depends_on"),
    RejectionCode.UNDECODABLE: ("body",),
    RejectionCode.VALIDATION: ("body",),
}


def problem_of(error: Exception) -> Exception:
    """Return the `Problem` for a coordination error. Any other exception is returned unchanged."""
    match error:
        case RejectedError():
            return _rejected(error)
        case InvalidError():
            return invalid(("body", *error.field.split(".")), _sentence(error.detail))
        case NotFound():
            return Problem("not-found", f"There is no {error.kind} {error.name[:300]}.")
        case ResultKept():
            return Problem(
                "no-leader",
                f"The completion was not applied: {error.detail}. Send it again. "
                "Only the first result sent with a claim token counts, even from this request.",
            )
        case NotAvailable():
            return Problem("no-leader", f"Nothing was changed: {error.detail}.")
        case Stored():
            what = "The task is" if len(error.task_ids) == 1 else "The tasks are"
            return Problem(
                "no-leader",
                f"{what} stored but may not be queued yet: {error.detail}. "
                "The next leader queues stored tasks automatically. "
                "It is safe to repeat the request with the same idempotency_key.",
                extra={"outcome": "stored", "task_ids": [str(task_id) for task_id in error.task_ids]},
            )
        case OutcomeUnknown():
            return Problem(
                "overloaded",
                f"The request may or may not have been applied: {error.detail}. {REPEAT_ADVICE}",
                extra={"outcome": "unknown"},
            )
        case _:
            return error


def _rejected(error: RejectedError) -> Problem:
    headers = {INDEX_HEADER: str(error.revision)} if error.revision else {}
    loc = _BODY_LOCATIONS.get(RejectionCode(error.code))
    if loc is not None:
        errors = [FieldError(loc, error.detail)]
        return Problem("validation-error", error.detail, errors=errors, extra=error.data, headers=headers)
    slug = error.code if error.code in KINDS else "conflict"
    return Problem(slug, _sentence(error.detail), extra=error.data, headers=headers)


def _sentence(detail: str) -> str:
    """Capitalize `detail` and end it with a period. A leading identifier such as node-1 keeps its case."""
    first_word, _, _ = detail.partition(" ")
    begin = detail[:1].upper() if first_word.isalpha() else detail[:1]
    return begin + detail[1:].rstrip(".") + "." if detail else ""


def item(answer: Mapping[str, Any] | Exception, status: int = 200, **named: Any) -> dict[str, Any]:
    """Return one item of a batch response, from a result or an error.

    `status` is the HTTP status that the item would have got as a request of its own, so an object's own
    status is renamed to `state`. An error becomes its problem document.
    """
    if isinstance(answer, Exception):
        problem = problem_of(answer)
        if not isinstance(problem, Problem):
            raise problem
        return {**named, **problem.as_json()}
    state = {"state": answer["status"]} if "status" in answer else {}
    return {**named, **answer, **state, "status": status}
