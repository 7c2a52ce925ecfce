"""The shape of a metric and of a batch, before and after validation."""

import datetime as dt
from collections.abc import Iterable
from dataclasses import dataclass, field
from itertools import compress
from typing import Annotated, Any

from msgspec import Meta, Struct

BATCH_LIMIT = 5_000
NUMBER_LIMIT = 1e15

METRIC_TYPES = frozenset(
    {
        "keypress",
        "backspace",
        "scrolling",
        "mouse_movement",
        "click",
        "error",
        "hesitation",
        "pause",
        "completion",
        "focus",
        "blur",
        "navigation",
        "answer",
        "hint",
        "help_request",
        "dead_click",
        "rage_click",
        "error_click",
    }
)
CLICK_TYPES = frozenset({"dead_click", "rage_click", "error_click"})

# The bounds also reject NaN.
Number = Annotated[int, Meta(ge=0, le=int(NUMBER_LIMIT))] | Annotated[float, Meta(ge=0, le=NUMBER_LIMIT)]
# Bounded during parsing: msgspec needs 35 µs for each number of 1e289 or more, and this way stops at the
# first.
Value = Annotated[float, Meta(ge=-NUMBER_LIMIT, le=NUMBER_LIMIT)]
Moment = Annotated[dt.datetime, Meta(tz=True)]
type Place = tuple[str | int, ...]
type Sitting = tuple[str, str, str | None]
"""The source of a metric: (student id, app name, the app's session id)."""


class Metadata(Struct, forbid_unknown_fields=True, omit_defaults=True, gc=False):
    """The optional details of a metric. None of them is free text, and those that are None are not stored."""

    item: str | None = None
    skill: str | None = None
    element: str | None = None
    correct: bool | None = None
    similar: bool | None = None
    is_bottom: bool | None = None
    late: bool | None = None
    hint_level: Number | None = None
    attempt: Number | None = None
    duration_ms: Number | None = None
    bucket_ms: Number | None = None
    age_ms: Number | None = None
    seq: Number | None = None
    sdk: str | None = None


class Metric(Struct, forbid_unknown_fields=True, gc=False):
    """One metric as an app sends it."""

    student_id: str
    app_name: str
    metric_type: str
    metric_value: Value
    timestamp: Moment | None = None
    session_id: str | None = None
    metadata: Metadata | None = None

    @property
    def sitting(self) -> Sitting:
        """The student, app and session that the metric comes from."""
        return self.student_id, self.app_name, self.session_id


class Envelope(Struct, forbid_unknown_fields=True):
    """A batch with an optional id and the client's clock at the time of sending."""

    metrics: list[Metric]
    batch_id: str | None = None
    sent_at: Moment | None = None


@dataclass(frozen=True, slots=True)
class Rejection:
    """One rejected metric: its index in the batch, its location in the body, a message and a reason code.

    `app_name` is the app that the metric names, or "" if it has no valid app name.
    """

    index: int
    loc: Place
    msg: str
    reason: str
    app_name: str = ""

    def as_json(self) -> dict[str, Any]:
        """Return the entry for the `rejected` list of the response."""
        return {"index": self.index, "loc": list(self.loc), "msg": self.msg}


@dataclass(slots=True)
class Decoded:
    """A validated batch.

    `metrics[n]` came from `sittings[n]` and happened at `at_us[n]` (Unix microseconds, corrected for clock
    skew). `list_at` is the location of the metrics in the body, or None if the body is a single metric.
    """

    metrics: list[Metric]
    sittings: list[Sitting]
    at_us: list[int]
    rejected: list[Rejection] = field(default_factory=list)
    batch_id: str | None = None
    list_at: Place | None = field(default=None, compare=False)

    @classmethod
    def joined(cls, batches: Iterable[Decoded]) -> Decoded:
        """Concatenate `batches`, so that they can be stored and counted together."""
        whole = cls([], [], [])
        for batch in batches:
            whole.metrics += batch.metrics
            whole.sittings += batch.sittings
            whole.at_us += batch.at_us
            whole.rejected += batch.rejected
        return whole

    def only(self, keep: list[bool]) -> Decoded:
        """Return the rejections, and each metric whose place in `keep` is true."""
        return Decoded(
            list(compress(self.metrics, keep)),
            list(compress(self.sittings, keep)),
            list(compress(self.at_us, keep)),
            self.rejected,
        )

    def clear(self) -> None:
        """Drop the metrics to free their memory."""
        self.metrics, self.sittings, self.at_us = [], [], []


class Malformed(ValueError):
    """The body as a whole cannot be read; `loc` and the message say where and why."""

    def __init__(self, loc: Place, msg: str) -> None:
        super().__init__(msg)
        self.loc = loc
        self.msg = msg


class TooManyItems(ValueError):
    """The body has more metrics than a batch may have, or more JSON values than a full batch could hold."""
