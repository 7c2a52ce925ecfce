"""The exceptions that coordination services raise.

Nothing here knows about HTTP. `api.refusals` turns these exceptions into problem documents.
"""

import uuid
from collections.abc import Generator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

WAIT_WAS_OVER = "wait_was_over"
"""A key in a rejection's `data`: the wait for a lock had already ended when the request was retried.

The web process may then start a new wait. This is not a `RejectionCode`, because web processes of an older
version cannot decode a response with an unknown code.
"""


class CoordinationError(Exception):
    """The base class of all errors that coordination services raise."""


class RejectedError(CoordinationError):
    """A rule rejected the command. Nothing changed, and a retry against the same state fails again.

    `code` is a `machine.kinds.RejectionCode` value. `data` holds details, such as a lock's holder or the
    current token. `revision` identifies the state that the command was checked against.
    """

    def __init__(
        self, code: str, detail: str, data: Mapping[str, Any] | None = None, revision: int = 0
    ) -> None:
        super().__init__(f"{code}: {detail}")
        self.code = str(code)
        self.detail = detail
        self.data = dict(data or {})
        self.revision = revision


class InvalidError(CoordinationError):
    """The argument named by `field` is invalid. Nothing was sent to the log."""

    def __init__(self, field: str, detail: str) -> None:
        super().__init__(f"{field}: {detail}")
        self.field = field
        self.detail = detail


class NotFound(CoordinationError):
    """The object does not exist, or the caller is not allowed to know that it does."""

    def __init__(self, kind: str, name: object) -> None:
        super().__init__(f"there is no {kind} {name}")
        self.kind = kind
        self.name = str(name)


class NotAvailable(CoordinationError):
    """The command was definitely not applied (no leader, queue full, no node reachable). Retry later."""

    def __init__(self, detail: str) -> None:
        super().__init__(detail)
        self.detail = detail


class ResultKept(NotAvailable):
    """A completion was not applied, but its result is stored, and the first result for a claim is final."""


class OutcomeUnknown(CoordinationError):
    """The command may have been applied, or may still be. Retry with the same request id."""

    def __init__(self, detail: str) -> None:
        super().__init__(detail)
        self.detail = detail


@contextmanager
def after_a_change(preamble: str = "") -> Generator[None]:
    """Turn NotAvailable into OutcomeUnknown, with `preamble` in front of its detail.

    Use this around a step that follows a possible change, where NotAvailable would wrongly tell the caller
    that nothing was changed.
    """
    try:
        yield
    except NotAvailable as failure:
        raise OutcomeUnknown(preamble + failure.detail) from failure


class Stored(OutcomeUnknown):
    """The tasks are stored in PostgreSQL, but the log has not confirmed that they are queued.

    The leader queues them as soon as there is one. A retry with the same idempotency keys returns the same
    tasks.
    """

    def __init__(self, failure: NotAvailable | OutcomeUnknown, task_ids: Sequence[uuid.UUID]) -> None:
        super().__init__(failure.detail)
        self.task_ids = tuple(task_ids)
