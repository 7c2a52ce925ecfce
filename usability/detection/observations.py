"""Observations: metrics as the detectors see them.

Typed text never gets here: every string is an id from a restricted alphabet, validated at ingest.
"""

from collections.abc import Mapping
from typing import Any

import msgspec


class Observation(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One metric. `at_ms` is the event time and `received_ms` the server's receipt time, both in Unix ms.

    One student's observations are ordered by `(at_ms, id)`. Ids are UUIDv7 strings, so a batch keeps its
    order. `at_ms` is capped at `received_ms`, because a future timestamp from a fast client clock would keep
    windows open until then.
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
    # The class's usual time for the item. The fold sets this on an answer just before folding it.
    item_usual_ms: float | None = None
    sdk: str = ""  # the version of gaia.js, set on the first metric of each batch it sends


_SHAPES: dict[str, type] = {
    **dict.fromkeys(("item", "skill", "element", "sdk"), str),
    **dict.fromkeys(("correct", "similar", "is_bottom", "late"), bool),
    **dict.fromkeys(("hint_level", "attempt", "duration_ms"), int),
}
"""The metadata keys that are copied to an observation, with the type each must have."""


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
    """Build an observation from a stored metric. The fields are the API's, with times in Unix ms.

    An `answer` takes `correct` from its metadata. Without that key, it is right if its value is 1.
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
