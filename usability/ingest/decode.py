"""Parsing and validation of a request body. Valid metrics are kept, and each invalid one gets a `Rejection`.

No free text gets through. Every string in a metric is an id from a restricted alphabet without spaces, a
version or a timestamp, and metadata has a fixed set of keys. Of a rejected metric, only the reason is stored
or logged.

A well-formed body takes a fast path: msgspec decodes it in one call, and the metrics are checked in chunks
against ids that passed before. Anything else is parsed and checked one metric at a time. The current time and
the caller's permissions are passed in as arguments.
"""

from __future__ import annotations

import datetime as dt
import json
import re
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field
from itertools import compress
from operator import attrgetter
from typing import Annotated, Any, cast

import msgspec
from msgspec import UNSET, Meta, Struct, UnsetType

from usability.querysets import TIMESTAMP_AFTER_RECEIPT, TIMESTAMP_BEFORE_RECEIPT

BATCH_LIMIT = 5_000
STUDENT_ID_LIMIT = 50
APP_NAME_LIMIT = 50
TYPE_LIMIT = 100
SESSION_ID_LIMIT = 100
BATCH_ID_LIMIT = 100
METADATA_ID_LIMIT = 100
VERSION_LIMIT = 32
NUMBER_LIMIT = 1e15
KEY_SHOWN_LIMIT = 60
LINK_RULE = "The id must not be . or .., or contain either between slashes."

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
RIGHT_OR_WRONG = (1.0, 0.0)
CLICK_TYPES = frozenset({"dead_click", "rage_click", "error_click"})

_EPOCH = dt.datetime(1970, 1, 1, tzinfo=dt.UTC)
_ID = re.compile(r"[A-Za-z0-9._:/-]+")
_VERSION = re.compile(r"v?\d+(?:\.\d+){0,3}(?:[-+][0-9A-Za-z]+(?:[.-][0-9A-Za-z]+)*)?", re.ASCII)
# Matches the location at the end of a msgspec error. It is strict because the name of an unknown key comes
# earlier in the message and may contain anything.
_PLACE = re.compile(r" - at `\$((?:\.[a-z_]{1,20}|\[[0-9]{1,9}\]){0,4})`\Z")
_UNKNOWN = re.compile(r"^Object contains unknown field `(.*)`", re.DOTALL)
_MISSING = re.compile(r"^Object missing required field `(.*)`")
# Matches one bracket, or everything between two brackets (as a single match, since there may be millions of
# strings). Strings are skipped whole, so brackets inside them do not count. So is an unterminated string:
# otherwise every quote in it would be tried as a string start, which takes minutes for a few kilobytes.
_BRACKET = re.compile(r'[\[\]{}]|(?:"[^"\\]*+(?:\\.[^"\\]*+)*+"?|[^"\[\]{}]++)++', re.DOTALL)
_LINE = re.compile(rb"\S[^\n]*")
# Valid input nests four levels deep (envelope, list, metric, metadata), so nothing this deep can be valid.
_DEPTH_KEPT = 8
# The most commas and opening brackets in a body that is parsed item by item. A full batch with every field
# set has 110,000. A few compressed kilobytes can expand to millions, and parsing them would block the event
# loop.
_VALUES_LIMIT = 150_000
_DIGITS_LIMIT = 400

# The bounds also reject NaN.
Number = Annotated[int, Meta(ge=0, le=int(NUMBER_LIMIT))] | Annotated[float, Meta(ge=0, le=NUMBER_LIMIT)]
# Bounded during parsing: msgspec needs 35 µs for each number of 1e289 or more, and this way stops at the
# first.
Value = Annotated[float, Meta(ge=-NUMBER_LIMIT, le=NUMBER_LIMIT)]
Moment = Annotated[dt.datetime, Meta(tz=True)]
Place = tuple[str | int, ...]
Sitting = tuple[str, str, str | None]
"""The source of a metric: (student id, app name, the app's session id)."""


class Metadata(Struct, forbid_unknown_fields=True, omit_defaults=True, gc=False):
    """The optional details of a metric. None of them is free text."""

    item: str | UnsetType = UNSET
    skill: str | UnsetType = UNSET
    element: str | UnsetType = UNSET
    correct: bool | UnsetType = UNSET
    similar: bool | UnsetType = UNSET
    is_bottom: bool | UnsetType = UNSET
    late: bool | UnsetType = UNSET
    hint_level: Number | UnsetType = UNSET
    attempt: Number | UnsetType = UNSET
    duration_ms: Number | UnsetType = UNSET
    bucket_ms: Number | UnsetType = UNSET
    age_ms: Number | UnsetType = UNSET
    seq: Number | UnsetType = UNSET
    sdk: str | UnsetType = UNSET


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


class _OpenEnvelope(Struct, forbid_unknown_fields=True):
    """An envelope whose metrics are left untyped, so that they can be validated one by one."""

    metrics: list[Any]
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


@dataclass(frozen=True, slots=True)
class Rules:
    """What a caller may send. If `app_name` or `student_id` is set, every metric must match it.

    `own_types(app_name)` returns the custom metric types that the app has registered.
    """

    app_name: str = ""
    student_id: str = ""
    own_types: Callable[[str], Collection[str]] = lambda _app_name: ()


_metrics_decoder = msgspec.json.Decoder(list[Metric])
_metric_decoder = msgspec.json.Decoder(Metric)
_envelope_decoder = msgspec.json.Decoder(Envelope)


def decode(body: bytes, *, is_lines: bool, received_at: dt.datetime, rules: Rules) -> Decoded:
    """Parse and validate a body: one metric, a JSON list, an envelope, or NDJSON if `is_lines`.

    Raises `Malformed` if the body cannot be split into metrics, and `TooManyItems` beyond `BATCH_LIMIT`.
    """
    batch = _parse_lines(body) if is_lines else _parse_document(body)
    if batch.size > BATCH_LIMIT:
        raise TooManyItems(f"{batch.size} metrics in one batch; at most {BATCH_LIMIT}")
    return _validate(batch, received_at, rules)


def validate_values(items: list[Any], *, received_at: dt.datetime, rules: Rules) -> Decoded:
    """Validate metrics that are already parsed into mappings, as if they were the list in a body."""
    return _validate(_convert_items(items, ("body",)), received_at, rules)


@dataclass(slots=True)
class _Batch:
    """A parsed batch: the well-typed metrics with their indexes, the rejections and the envelope's fields."""

    metrics: list[Metric]
    indexes: list[int] | range
    size: int
    prefix: Place
    rejected: list[Rejection]
    batch_id: str | None = None
    sent_at: dt.datetime | None = None

    def place(self, index: int) -> Place:
        """Return the location of a metric in the body. Index -1 means that the body is a single metric."""
        return self.prefix if index < 0 else (*self.prefix, index)


def _parse_document(body: bytes) -> _Batch:
    """Parse one JSON document: in a single call if it is well formed, otherwise item by item."""
    try:
        if body.lstrip(b" \t\r\n")[:1] == b"[":
            return _batch_of(_metrics_decoder.decode(body), ("body",))
        if b'"metrics"' in body:
            envelope = _envelope_decoder.decode(body)
            batch = _batch_of(envelope.metrics, ("body", "metrics"))
            return _with_envelope(batch, envelope.batch_id, envelope.sent_at)
        return _Batch([_metric_decoder.decode(body)], [-1], 1, ("body",), [])
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        document, was_cut = _parse_leniently(body)
        batch = _parse_item_by_item(document)
        if was_cut and not batch.metrics:
            raise Malformed(("body",), "nested too deeply") from None
        return batch


def _batch_of(metrics: list[Metric], prefix: Place) -> _Batch:
    return _Batch(metrics, range(len(metrics)), len(metrics), prefix, [])


def _with_envelope(batch: _Batch, batch_id: str | None, sent_at: dt.datetime | None) -> _Batch:
    if batch_id is not None and not is_id(batch_id, BATCH_ID_LIMIT):
        raise Malformed(("body", "batch_id"), _id_rule(BATCH_ID_LIMIT))
    batch.batch_id, batch.sent_at = batch_id, sent_at
    return batch


def _parse_leniently(body: bytes) -> tuple[Any, bool]:
    """Parse `body` with Python's json module. Return the document and whether it was truncated.

    Unlike msgspec, json accepts NaN, lone surrogates and huge numbers, so these reject only the metric that
    contains them, not the whole batch. For the same reason, values nested too deeply to parse are replaced by
    null.
    """
    _check_value_count(body)
    text = body.decode("utf-8-sig", "surrogateescape")  # .NET clients send a byte order mark
    try:
        try:
            return json.loads(text, parse_int=_parse_integer), False
        except RecursionError:
            return json.loads(_truncate_nesting(text), parse_int=_parse_integer), True
    except json.JSONDecodeError as error:
        # Report the problem and its position, but never the text itself.
        why = f"not JSON: {error.msg} (line {error.lineno}, column {error.colno})"
        raise Malformed(("body",), why) from error


def _check_value_count(body: bytes) -> None:
    if len(body) - len(body.translate(None, b",[{")) > _VALUES_LIMIT:
        raise TooManyItems("the body has more values than a full batch can have")


def _parse_integer(digits: str) -> float:
    """Parse a JSON integer. One too long for `int` to convert is out of range anyway, so it becomes infinity."""
    return int(digits) if len(digits) <= _DIGITS_LIMIT else float(digits)


def _truncate_nesting(text: str) -> str:
    """Return `text` with every list and object nested deeper than `_DEPTH_KEPT` replaced by null."""
    kept: list[str] = []
    depth = begin = 0
    for found in _BRACKET.finditer(text):
        bracket = found[0][0]
        if bracket in "[{":
            depth += 1
            if depth == _DEPTH_KEPT + 1:
                kept += text[begin : found.start()], "null"
        elif bracket in "]}":
            depth -= 1
            if depth == _DEPTH_KEPT:
                begin = found.end()
            if depth == 0:
                break  # the document has ended, and millions of brackets may follow
    if depth == 0:
        kept.append(text[begin:])
    return "".join(kept)


def _parse_item_by_item(document: Any) -> _Batch:
    if isinstance(document, list):
        return _convert_items(document, ("body",))
    if not isinstance(document, dict):
        raise Malformed(("body",), "expected a metric, a list of metrics or an envelope")
    if "metrics" not in document:
        batch = _convert_items([document], ("body",))
        return _Batch(
            batch.metrics,
            [-1] * len(batch.metrics),
            1,
            ("body",),
            _as_single_metric_rejections(batch.rejected),
        )
    try:
        envelope = msgspec.convert(document, _OpenEnvelope)
    except (msgspec.ValidationError, UnicodeError) as error:
        found = _rejection_of(0, ("body",), error)
        raise Malformed(found.loc, found.msg) from error
    batch = _convert_items(envelope.metrics, ("body", "metrics"))
    return _with_envelope(batch, envelope.batch_id, envelope.sent_at)


def _as_single_metric_rejections(rejected: list[Rejection]) -> list[Rejection]:
    """Adjust rejections for a body that is a single metric: the location has no index, and `index` is 0."""
    return [Rejection(0, ("body", *r.loc[2:]), r.msg, r.reason, r.app_name) for r in rejected]


def _convert_items(items: list[Any], prefix: Place) -> _Batch:
    if len(items) > BATCH_LIMIT:
        raise TooManyItems(f"{len(items)} metrics in one batch; at most {BATCH_LIMIT}")
    metrics, indexes, rejected = [], [], []
    for index, item in enumerate(items):
        try:
            metrics.append(msgspec.convert(item, Metric))
            indexes.append(index)
        except (msgspec.ValidationError, UnicodeError) as error:
            rejected.append(_rejection_of(index, (*prefix, index), error, item))
        except RecursionError:
            rejected.append(Rejection(index, (*prefix, index), "nested too deeply", "not_json"))
    return _Batch(metrics, indexes, len(items), prefix, rejected)


def _parse_lines(body: bytes) -> _Batch:
    """Parse NDJSON, one metric per line. Blank lines are skipped and get no index."""
    _check_value_count(body)
    metrics, indexes, rejected, index = [], [], [], 0
    # Iterate lazily: a list of all lines can take fifty times the memory of the body.
    for found in _LINE.finditer(body):
        if index == BATCH_LIMIT:
            raise TooManyItems(f"more than {BATCH_LIMIT} metrics in one batch")
        parsed = _parse_line(found[0], index)
        if isinstance(parsed, Rejection):
            rejected.append(parsed)
        else:
            metrics.append(parsed)
            indexes.append(index)
        index += 1
    return _Batch(metrics, indexes, index, ("body",), rejected)


def _parse_line(line: bytes, index: int) -> Metric | Rejection:
    try:
        return _metric_decoder.decode(line)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        pass
    try:
        document, was_cut = _parse_leniently(line)
        if was_cut:
            return Rejection(index, ("body", index), "nested too deeply", "not_json")
        return msgspec.convert(document, Metric)
    except Malformed as error:
        return Rejection(index, ("body", index), error.msg, "not_json")
    except (msgspec.ValidationError, UnicodeError) as error:
        return _rejection_of(index, ("body", index), error, document)


def _rejection_of(index: int, place: Place, error: Exception, item: Any = None) -> Rejection:
    """Turn a msgspec error into a `Rejection`. Unknown keys are echoed truncated, and values never are."""
    text = str(error) if isinstance(error, msgspec.ValidationError) else "not valid UTF-8"
    found = _PLACE.search(text)
    inner = tuple(part for part in re.split(r"[.\[\]]+", found[1]) if part) if found else ()
    loc = (*place, *(int(part) if part.isdigit() else part for part in inner))
    msg = text[: found.start()] if found else text
    app_name = _valid_app_name(item.get("app_name") if isinstance(item, dict) else None)
    if unknown := _UNKNOWN.match(msg):
        known = f"; known: {', '.join(Metadata.__struct_fields__)}" if inner[-1:] == ("metadata",) else ""
        return Rejection(
            index, (*loc, _truncate_key(unknown[1])), f"unknown key{known}", "unknown_key", app_name
        )
    if missing := _MISSING.match(msg):
        return Rejection(index, (*loc, missing[1]), "required", "missing", app_name)
    if inner == ("metric_value",) and msg.startswith(("Expected `float` <=", "Expected `float` >=")):
        return Rejection(
            index, loc, f"expected a finite number, at most {NUMBER_LIMIT:g}", "bad_value", app_name
        )
    reason = "not_json" if msg == "not valid UTF-8" else "wrong_type"
    return Rejection(index, loc, msg.replace("`", ""), reason, app_name)


def _valid_app_name(name: Any) -> str:
    """Return the app name of a rejected metric for the health counts, or "" if it is not a valid name."""
    return name if isinstance(name, str) and is_id(name, APP_NAME_LIMIT) else ""


def _truncate_key(key: str) -> str:
    return key[:KEY_SHOWN_LIMIT].encode("utf-8", "replace").decode()


# ---------------------------------------------------------------- judgement


# Cache of ids that passed validation, keyed by length limit, since most ids recur at once. A set is emptied
# when it is full. Student ids and app names share one set; session ids and items share another.
_KNOWN_LIMIT = 50_000
_known: dict[int, set[str]] = {}


def is_id(text: str, limit: int) -> bool:
    """Return whether `text` is a valid id of at most `limit` characters."""
    known = _known.setdefault(limit, set())
    if text in known:
        return True
    if len(text) > limit or not _ID.fullmatch(text):
        return False
    if len(known) >= _KNOWN_LIMIT:
        known.clear()
    known.add(text)
    return True


def can_be_linked(student_id: str) -> bool:
    """Return whether the id is safe in a URL path, where a browser would resolve `.` and `..` segments."""
    return {".", ".."}.isdisjoint(student_id.split("/"))


def _id_rule(limit: int) -> str:
    return f"expected 1 to {limit} characters: ASCII letters, digits and . _ : / -"


def _validate(batch: _Batch, received_at: dt.datetime, rules: Rules) -> Decoded:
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
    batch: _Batch, begin: int, at: list[int], bounds_us: _Bounds, rules: Rules, cache: _ValidIdCache
) -> tuple[list[Metric], list[Sitting], list[int]]:
    """Validate one by one the chunk of metrics that starts at `begin` and has the event times `at`.

    Return the valid metrics with their sittings and times. The others are added to `batch.rejected`.
    """
    kept: list[Metric] = []
    sittings: list[Sitting] = []
    kept_at: list[int] = []
    part = slice(begin, begin + len(at))
    for index, metric, at_us in zip(batch.indexes[part], batch.metrics[part], at, strict=True):
        violation = _field_violation(metric, rules) or _time_violation(at_us, bounds_us)
        if violation is None:
            kept.append(metric)
            sittings.append(cache.remember(metric))
            kept_at.append(at_us)
        else:
            where, msg, reason = violation
            place = (*batch.place(index), *where)
            batch.rejected.append(
                Rejection(max(index, 0), place, msg, reason, _valid_app_name(metric.app_name))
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
    details: set[tuple[str | UnsetType, ...]] = field(default_factory=set)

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
            if len(memory) >= _KNOWN_LIMIT:
                memory.clear()
        if (metadata := metric.metadata) is not None:
            self.details.add((metadata.item, metadata.skill, metadata.element, metadata.sdk))
        return self.sittings.setdefault(metric.sitting, metric.sitting)


# Metrics are validated in chunks of this size, so an uncached id sends only its own chunk down the slow path.
_CHUNK_METRICS = 100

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
    if metric.metadata is not None and metric.metadata.age_ms is not UNSET:
        return received_us - round(metric.metadata.age_ms * 1000)
    return received_us


Violation = tuple[Place, str, str]

# The rejections that depend on more than the body and the caller. `repeats` must know each of them.
UNKNOWN_TYPE: Violation = (
    ("metric_type",),
    "unknown metric type; a custom type must be registered for the app",
    "unknown_type",
)
TOO_OLD: Violation = (
    ("timestamp",),
    f"more than {TIMESTAMP_BEFORE_RECEIPT.days} days in the past",
    "too_old",
)
TOO_NEW: Violation = (
    ("timestamp",),
    f"more than {TIMESTAMP_AFTER_RECEIPT.seconds // 60} minutes in the future; check the clock or send sent_at",
    "too_new",
)


def _field_violation(metric: Metric, rules: Rules) -> Violation | None:
    """Return the location, message and reason code of the first invalid field, or None."""
    if not is_id(metric.student_id, STUDENT_ID_LIMIT):
        return ("student_id",), _id_rule(STUDENT_ID_LIMIT), "bad_id"
    if not can_be_linked(metric.student_id):
        return ("student_id",), LINK_RULE, "bad_id"
    if not is_id(metric.app_name, APP_NAME_LIMIT):
        return ("app_name",), _id_rule(APP_NAME_LIMIT), "bad_id"
    if rules.app_name and metric.app_name != rules.app_name:
        return ("app_name",), "the key belongs to another app", "foreign_app"
    if rules.student_id and metric.student_id != rules.student_id:
        return ("student_id",), "the token belongs to another student", "foreign_student"
    if metric.session_id is not None and not is_id(metric.session_id, SESSION_ID_LIMIT):
        return ("session_id",), _id_rule(SESSION_ID_LIMIT), "bad_id"
    violation = _value_violation(metric, rules)
    if violation is None and metric.metadata is not None:
        return _metadata_violation(metric.metadata)
    return violation


def _value_violation(metric: Metric, rules: Rules) -> Violation | None:
    value = metric.metric_value
    if metric.metric_type in METRIC_TYPES:
        if value < 0:
            return ("metric_value",), f"expected a number from 0 to {NUMBER_LIMIT:g}", "bad_value"
        if metric.metric_type == "answer" and value not in RIGHT_OR_WRONG:
            return ("metric_value",), "expected 1 (right) or 0 (wrong)", "bad_value"
        return None
    if not is_id(metric.metric_type, TYPE_LIMIT) or metric.metric_type not in rules.own_types(
        metric.app_name
    ):
        return UNKNOWN_TYPE
    return None


def _metadata_violation(metadata: Metadata) -> Violation | None:
    for name, text in (("item", metadata.item), ("skill", metadata.skill), ("element", metadata.element)):
        if text is not UNSET and not is_id(text, METADATA_ID_LIMIT):
            return ("metadata", name), _id_rule(METADATA_ID_LIMIT), "bad_id"
    sdk = metadata.sdk
    if sdk is not UNSET and (len(sdk) > VERSION_LIMIT or not _VERSION.fullmatch(sdk)):
        return ("metadata", "sdk"), "expected a version such as 1.4.2", "bad_id"
    return None


def _time_violation(at_us: int, bounds_us: _Bounds) -> Violation | None:
    if at_us < bounds_us.oldest:
        return TOO_OLD
    if at_us > bounds_us.newest:
        return TOO_NEW
    return None
