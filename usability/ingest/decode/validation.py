"""Validating parsed metrics: their ids, values and times, and what the caller may send.

Metrics are checked in chunks against ids that passed before. Only a chunk with something new or wrong is checked one
metric at a time. The current time and the caller's permissions are passed in as arguments.
"""

import datetime as dt
import re
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Any, cast

from usability.ingest.decode.ids import (
    APP_NAME_LIMIT,
    LINK_RULE,
    METADATA_ID_LIMIT,
    SESSION_ID_LIMIT,
    STUDENT_ID_LIMIT,
    TYPE_LIMIT,
    can_be_linked,
    id_rule,
    is_id,
    valid_app_name,
)
from usability.ingest.decode.parsing import Parsed, convert_items, parse_document, parse_lines
from usability.ingest.decode.shapes import (
    BATCH_LIMIT,
    METRIC_TYPES,
    NUMBER_LIMIT,
    Decoded,
    Metadata,
    Metric,
    Place,
    Rejection,
    Sitting,
    TooManyItems,
)
from usability.querysets import TIMESTAMP_AFTER_RECEIPT, TIMESTAMP_BEFORE_RECEIPT

VERSION_LIMIT = 32
RIGHT_OR_WRONG = (1.0, 0.0)

_EPOCH = dt.datetime(1970, 1, 1, tzinfo=dt.UTC)
_VERSION = re.compile(r"v?\d+(?:\.\d+){0,3}(?:[-+][0-9A-Za-z]+(?:[.-][0-9A-Za-z]+)*)?", re.ASCII)


@dataclass(frozen=True, slots=True)
class Rules:
    """What a caller may send. If `app_name` or `student_id` is set, every metric must match it.

    `own_types(app_name)` returns the custom metric types that the app has registered.
    """

    app_name: str = ""
    student_id: str = ""
    own_types: Callable[[str], Collection[str]] = lambda _app_name: ()


def decode(body: bytes, *, is_lines: bool, received_at: dt.datetime, rules: Rules) -> Decoded:
    """Parse and validate a body: one metric, a JSON list, an envelope, or NDJSON if `is_lines`.

    Raises `Malformed` if the body cannot be split into metrics, and `TooManyItems` beyond `BATCH_LIMIT`.
    """
    batch = parse_lines(body) if is_lines else parse_document(body)
    if batch.size > BATCH_LIMIT:
        raise TooManyItems(f"{batch.size} metrics in one batch; at most {BATCH_LIMIT}")
    return _validate(batch, received_at, rules)


def validate_values(items: list[Any], *, received_at: dt.datetime, rules: Rules) -> Decoded:
    """Validate metrics that are already parsed into mappings, as if they were the list in a body."""
    return _validate(convert_items(items, ("body",)), received_at, rules)


def _validate(batch: Parsed, received_at: dt.datetime, rules: Rules) -> Decoded:
    """Keep the metrics that pass validation, each with its event time on the server's clock.

    Client timestamps are corrected by the clock skew, which is the receipt time minus the envelope's
    `sent_at`.
    """
    received_us = _microseconds(received_at)
    skew_us = 0 if batch.sent_at is None else received_us - _microseconds(batch.sent_at)
    bounds_us = _Bounds(
        received_us - _microseconds(_EPOCH + TIMESTAMP_BEFORE_RECEIPT),
        received_us + _microseconds(_EPOCH + TIMESTAMP_AFTER_RECEIPT),
    )
    cache = _cache_for(rules)
    list_at = None if batch.indexes == [-1] else batch.prefix
    decoded = Decoded([], [], [], batch.rejected, batch.batch_id, list_at)
    for begin in range(0, len(batch.metrics), _CHUNK_METRICS):
        metrics = batch.metrics[begin : begin + _CHUNK_METRICS]
        at = _event_times_us(metrics, received_at, received_us, skew_us)
        known = cache.sittings_of(metrics)
        is_own = not rules.student_id or {one.student_id for one in metrics} == {rules.student_id}
        if is_own and cache.are_valid(metrics, known, at, bounds_us):
            sittings = cast("list[Sitting]", known)  # `are_valid` found no None
        else:
            metrics, sittings, at = _validate_each(batch, begin, at, bounds_us, rules, cache)
        decoded.metrics += metrics
        decoded.sittings += sittings
        decoded.at_us += at
    decoded.rejected.sort(key=attrgetter("index"))
    return decoded


def _validate_each(
    batch: Parsed, begin: int, at: list[int], bounds_us: _Bounds, rules: Rules, cache: _ValidIdCache
) -> tuple[list[Metric], list[Sitting], list[int]]:
    """Validate one by one the chunk of metrics that starts at `begin` and has the event times `at`.

    Return the valid metrics with their sittings and times. The others are added to `batch.rejected`.
    """
    kept: list[Metric] = []
    sittings: list[Sitting] = []
    kept_at: list[int] = []
    part = slice(begin, begin + len(at))
    for index, metric, at_us in zip(batch.indexes[part], batch.metrics[part], at, strict=True):
        violation = _field_violation(metric, rules) or _time_violation(metric, at_us, bounds_us)
        if violation is None:
            kept.append(metric)
            sittings.append(cache.remember(metric))
            kept_at.append(at_us)
        else:
            where, msg, reason = violation
            place = (*batch.place(index), *where)
            batch.rejected.append(
                Rejection(max(index, 0), place, msg, reason, valid_app_name(metric.app_name))
            )
    return kept, sittings, kept_at


@dataclass(frozen=True, slots=True)
class _Bounds:
    """The range of event times that this request may contain, in Unix microseconds."""

    oldest: int
    newest: int


@dataclass(frozen=True, slots=True)
class _ValidIdCache:
    """A cache of the sittings and metadata strings of metrics that passed validation.

    Each of the two is emptied when it is full. Sittings are interned, so later dictionary lookups match by
    identity without comparing strings.
    """

    sittings: dict[Sitting, Sitting] = field(default_factory=dict)
    details: set[tuple[str | None, ...]] = field(default_factory=set)

    def sittings_of(self, metrics: list[Metric]) -> list[Sitting | None]:
        """Return the interned sitting of each metric, or None where it is not cached."""
        known = self.sittings.get
        return [known((metric.student_id, metric.app_name, metric.session_id)) for metric in metrics]

    def are_valid(
        self, metrics: list[Metric], sittings: list[Sitting | None], at: list[int], bounds_us: _Bounds
    ) -> bool:
        """Return True if all `metrics` are certainly valid, and False if they must be checked one by one.

        Most chunks contain only ids that passed before. Each check runs over the whole chunk, which is
        cheaper than running Python code for each metric.
        """
        values = [metric.metric_value for metric in metrics]
        answers = {metric.metric_value for metric in metrics if metric.metric_type == "answer"}
        return (
            bounds_us.oldest <= min(at)
            and max(at) <= bounds_us.newest
            and METRIC_TYPES.issuperset([metric.metric_type for metric in metrics])
            and min(values) >= 0
            and answers.issubset(RIGHT_OR_WRONG)
            and None not in sittings
            and self.details.issuperset(
                [
                    (metadata.item, metadata.skill, metadata.element, metadata.sdk)
                    for metric in metrics
                    if (metadata := metric.metadata) is not None
                ]
            )
        )

    def remember(self, metric: Metric) -> Sitting:
        """Cache the ids of a valid metric, and return its interned sitting."""
        for memory in (self.sittings, self.details):
            if len(memory) >= _CACHED_IDS_LIMIT:
                memory.clear()
        if (metadata := metric.metadata) is not None:
            self.details.add((metadata.item, metadata.skill, metadata.element, metadata.sdk))
        return self.sittings.setdefault(metric.sitting, metric.sitting)


# Metrics are validated in chunks of this size, so an uncached id sends only its own chunk down the slow path.
_CHUNK_METRICS = 100
_CACHED_IDS_LIMIT = 50_000
# One cache per app that callers are bound to, because what is valid for one app may not be for another. There
# are normally few apps, but nothing guarantees that.
_CACHED_APPS_LIMIT = 100
_caches_by_app: dict[str, _ValidIdCache] = {}


def _cache_for(rules: Rules) -> _ValidIdCache:
    """Return the cache for the caller's app.

    The app's student tokens share it, so a cache hit does not prove that the caller may send for that
    student.
    """
    if rules.app_name not in _caches_by_app and len(_caches_by_app) >= _CACHED_APPS_LIMIT:
        _caches_by_app.clear()
    return _caches_by_app.setdefault(rules.app_name, _ValidIdCache())


def _microseconds(moment: dt.datetime) -> int:
    """Return Unix microseconds. A float is precise enough: in this century its resolution is 0.24 µs."""
    return round(moment.timestamp() * 1e6)


def _event_times_us(
    metrics: list[Metric], received_at: dt.datetime, received_us: int, skew_us: int
) -> list[int]:
    """Return the event time of each metric, computed from the receipt because small integers multiply faster."""
    begin_us = received_us + skew_us
    at: list[int] = []
    for metric in metrics:
        moment = metric.timestamp
        if moment is None:
            at.append(_event_time_by_age_us(metric, received_us))
        else:
            since = moment - received_at
            at.append((since.days * 86_400 + since.seconds) * 1_000_000 + since.microseconds + begin_us)
    return at


def _event_time_by_age_us(metric: Metric, received_us: int) -> int:
    """Return the event time of a metric without a timestamp: the receipt time minus `age_ms`, if given."""
    if metric.metadata is not None and metric.metadata.age_ms is not None:
        return received_us - round(metric.metadata.age_ms * 1000)
    return received_us


type Violation = tuple[Place, str, str]
# The rejections that depend on more than the body and the caller. `repeats` must know each of them.
UNKNOWN_TYPE: Violation = (
    ("metric_type",),
    "unknown metric type; a custom type must be registered for the app",
    "unknown_type",
)
TOO_OLD: Violation = (
    ("timestamp",),
    f"more than {TIMESTAMP_BEFORE_RECEIPT.days} days before sent_at or, without that, the time of receipt",
    "too_old",
)
AGE_TOO_HIGH: Violation = (
    ("metadata", "age_ms"),
    f"more than {TIMESTAMP_BEFORE_RECEIPT.days} days; expected the milliseconds since it happened",
    "too_old",
)
TOO_NEW: Violation = (
    ("timestamp",),
    f"more than {TIMESTAMP_AFTER_RECEIPT.seconds // 60} minutes after sent_at or, without that, the time of receipt",
    "too_new",
)
# No app can register this type.
_RATING: Violation = (
    ("metric_type",),
    "not a metric type; send ratings to usability/ratings",
    "unknown_type",
)


def _field_violation(metric: Metric, rules: Rules) -> Violation | None:
    """Return the location, message and reason code of the first invalid field, or None."""
    if not is_id(metric.student_id, STUDENT_ID_LIMIT):
        return ("student_id",), id_rule(STUDENT_ID_LIMIT), "bad_id"
    if not can_be_linked(metric.student_id):
        return ("student_id",), LINK_RULE, "bad_id"
    if not is_id(metric.app_name, APP_NAME_LIMIT):
        return ("app_name",), id_rule(APP_NAME_LIMIT), "bad_id"
    if rules.app_name and metric.app_name != rules.app_name:
        return ("app_name",), "the key belongs to another app", "foreign_app"
    if rules.student_id and metric.student_id != rules.student_id:
        return ("student_id",), "the token belongs to another student", "foreign_student"
    if metric.session_id is not None and not is_id(metric.session_id, SESSION_ID_LIMIT):
        return ("session_id",), id_rule(SESSION_ID_LIMIT), "bad_id"
    violation = _value_violation(metric, rules)
    if violation is None and metric.metadata is not None:
        return _metadata_violation(metric.metadata)
    return violation


def _value_violation(metric: Metric, rules: Rules) -> Violation | None:
    value = metric.metric_value
    if metric.metric_type in METRIC_TYPES:
        if metric.metric_type == "answer" and value not in RIGHT_OR_WRONG:
            return ("metric_value",), "expected 1 (right) or 0 (wrong)", "bad_value"
        if value < 0:
            return ("metric_value",), f"expected a number from 0 to {NUMBER_LIMIT:g}", "bad_value"
        return None
    if not is_id(metric.metric_type, TYPE_LIMIT) or metric.metric_type not in rules.own_types(
        metric.app_name
    ):
        return _RATING if metric.metric_type == "rating" else UNKNOWN_TYPE
    return None


def _metadata_violation(metadata: Metadata) -> Violation | None:
    for name, text in (("item", metadata.item), ("skill", metadata.skill), ("element", metadata.element)):
        if text is not None and not is_id(text, METADATA_ID_LIMIT):
            return ("metadata", name), id_rule(METADATA_ID_LIMIT), "bad_id"
    sdk = metadata.sdk
    if sdk is not None and (len(sdk) > VERSION_LIMIT or not _VERSION.fullmatch(sdk)):
        return ("metadata", "sdk"), "expected a version such as 1.4.2", "bad_id"
    return None


def _time_violation(metric: Metric, at_us: int, bounds_us: _Bounds) -> Violation | None:
    if at_us < bounds_us.oldest:
        return AGE_TOO_HIGH if metric.timestamp is None else TOO_OLD
    if at_us > bounds_us.newest:
        return TOO_NEW
    return None
