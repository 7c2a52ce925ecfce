"""One metric as the detectors see it.

Typed text never gets here: every string is an id from a closed alphabet, checked at ingest.
"""

from collections.abc import Mapping
from typing import Any

import msgspec


class Observation(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One metric. `at_ms` is event time, `received_ms` receipt at the server; both unix milliseconds.

    Observations of one student are ordered by `(at_ms, id)`; ids are UUIDv7 text, so a batch keeps its order.
    `at_ms` is never after `received_ms`: a client clock that runs ahead is cut back to receipt, because
    a stamp in the future would keep windows open until then.
    """

    id: str
    student_id: str
    app_name: str
    metric_type: str
    value: float
    at_ms: int
    received_ms: int
    session_id: str = ""
    item: str = ""
    skill: str = ""
    element: str = ""
    correct: bool | None = None
    similar: bool | None = None
    is_bottom: bool | None = None
    hint_level: int | None = None
    attempt: int | None = None
    duration_ms: int | None = None
    late: bool = False
    # What the class has taken for the item; the fold adds it to an answer when its turn comes.
    item_usual_ms: float | None = None
    sdk: str = ""  # the version of gaia.js, in the first metric of each of its batches


_SHAPES: dict[str, type] = {
    **dict.fromkeys(("item", "skill", "element", "sdk"), str),
    **dict.fromkeys(("correct", "similar", "is_bottom", "late"), bool),
    **dict.fromkeys(("hint_level", "attempt", "duration_ms"), int),
}
"""What is taken from a metric's metadata, where it is of this type."""


def from_metric(
    *,
    id: str,  # noqa: A002  the field's name in the API
    student_id: str,
    app_name: str,
    metric_type: str,
    metric_value: float,
    at_ms: int,
    received_ms: int,
    session_id: str = "",
    metadata: Mapping[str, object] | None = None,
) -> Observation:
    """The observation of a stored metric; fields are those of the API, times in unix milliseconds.

    An `answer` is right when `metadata.correct` says so, else when its value is 1.
    """
    given: dict[str, Any] = {"correct": metric_value >= 0.5} if metric_type == "answer" else {}
    for name, value in (metadata or {}).items():
        shape = _SHAPES.get(name)
        if type(value) is shape:
            given[name] = value
        elif shape is int and type(value) is float:
            given[name] = int(value)
    return Observation(
        id,
        student_id,
        app_name,
        metric_type,
        float(metric_value),
        min(at_ms, received_ms),
        received_ms,
        session_id,
        **given,
    )
