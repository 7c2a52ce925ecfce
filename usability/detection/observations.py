"""Observations: metrics as the detectors see them.

Typed text never gets here: every string is an id from a restricted alphabet, validated at ingest.
"""

from collections.abc import Mapping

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


class TypedMetadata(msgspec.Struct, frozen=True, gc=False):
    """The metadata keys that are copied to an observation, with the type each must have."""

    item: str = ""
    skill: str = ""
    element: str = ""
    correct: bool | None = None
    similar: bool | None = None
    is_bottom: bool | None = None
    hint_level: int | float | None = None
    attempt: int | float | None = None
    duration_ms: int | float | None = None
    late: bool = False
    sdk: str = ""


NO_METADATA = TypedMetadata()


def typed_metadata(metadata: Mapping[str, object]) -> TypedMetadata:
    """Convert stored metadata, ignoring unknown keys and values of the wrong type."""
    try:
        return msgspec.convert(metadata, TypedMetadata)
    except msgspec.ValidationError:
        fitting = {name: value for name, value in metadata.items() if _fits(name, value)}
        return msgspec.convert(fitting, TypedMetadata)


def _fits(name: str, value: object) -> bool:
    try:
        msgspec.convert({name: value}, TypedMetadata)
    except msgspec.ValidationError:
        return False
    return True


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
    """Build an observation from a stored metric. The fields are the API's, with times in Unix ms."""
    typed = typed_metadata(metadata) if metadata else NO_METADATA
    return from_typed_metric(
        id, student_id, app_name, metric_type, float(metric_value), at_ms, received_ms, session_id, typed
    )


def from_typed_metric(
    id: str,  # noqa: A002  the field's name in the API
    student_id: str,
    app_name: str,
    metric_type: str,
    value: float,
    at_ms: int,
    received_ms: int,
    session_id: str,
    metadata: TypedMetadata,
) -> Observation:
    """Like `from_metric`, for metadata that was decoded straight into its type.

    An `answer` takes `correct` from its metadata. Without that key, it is right if its value is 1. A
    `duration_ms` of 0 comes from an app that did not measure, and counts as left out.
    """
    correct = metadata.correct
    if correct is None and metric_type == "answer":
        correct = value >= 0.5
    return Observation(
        id,
        student_id,
        app_name,
        metric_type,
        value,
        min(at_ms, received_ms),
        received_ms,
        session_id,
        metadata.item,
        metadata.skill,
        metadata.element,
        correct,
        metadata.similar,
        metadata.is_bottom,
        None if metadata.hint_level is None else int(metadata.hint_level),
        None if metadata.attempt is None else int(metadata.attempt),
        int(metadata.duration_ms or 0) or None,
        metadata.late,
        sdk=metadata.sdk,
    )
