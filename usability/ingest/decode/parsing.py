"""Parsing a body into well-typed metrics.

A well-formed body takes a fast path: msgspec decodes it in one call. Anything else is parsed one metric at a time,
so that a malformed metric does not cost the others.
"""

import datetime as dt
import json
import re
from dataclasses import dataclass
from typing import Any

import msgspec
from msgspec import Struct

from usability.ingest.decode.ids import BATCH_ID_LIMIT, id_rule, is_id, valid_app_name
from usability.ingest.decode.shapes import (
    BATCH_LIMIT,
    NUMBER_LIMIT,
    Envelope,
    Malformed,
    Metadata,
    Metric,
    Moment,
    Place,
    Rejection,
    TooManyItems,
)

KEY_SHOWN_LIMIT = 60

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


class _OpenEnvelope(Struct, forbid_unknown_fields=True):
    """An envelope whose metrics are left untyped, so that they can be validated one by one."""

    metrics: list[Any]
    batch_id: str | None = None
    sent_at: Moment | None = None


@dataclass(slots=True)
class Parsed:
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


_metrics_decoder = msgspec.json.Decoder(list[Metric])
_metric_decoder = msgspec.json.Decoder(Metric)
_envelope_decoder = msgspec.json.Decoder(Envelope)


def parse_document(body: bytes) -> Parsed:
    """Parse one JSON document: in a single call if it is well formed, otherwise item by item."""
    try:
        if body.lstrip(b" \t\r\n")[:1] == b"[":
            return _batch_of(_metrics_decoder.decode(body), ("body",))
        if b'"metrics"' in body:
            envelope = _envelope_decoder.decode(body)
            batch = _batch_of(envelope.metrics, ("body", "metrics"))
            return _with_envelope(batch, envelope.batch_id, envelope.sent_at)
        return Parsed([_metric_decoder.decode(body)], [-1], 1, ("body",), [])
    except msgspec.MsgspecError, UnicodeDecodeError, RecursionError:
        document, was_cut = _parse_leniently(body)
        batch = _parse_item_by_item(document)
        if was_cut and not batch.metrics:
            raise Malformed(("body",), "nested too deeply") from None
        return batch


def _batch_of(metrics: list[Metric], prefix: Place) -> Parsed:
    return Parsed(metrics, range(len(metrics)), len(metrics), prefix, [])


def _with_envelope(batch: Parsed, batch_id: str | None, sent_at: dt.datetime | None) -> Parsed:
    if batch_id is not None and not is_id(batch_id, BATCH_ID_LIMIT):
        raise Malformed(("body", "batch_id"), id_rule(BATCH_ID_LIMIT))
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


def _parse_item_by_item(document: Any) -> Parsed:
    if isinstance(document, list):
        return convert_items(document, ("body",))
    if not isinstance(document, dict):
        raise Malformed(("body",), "expected a metric, a list of metrics or an envelope")
    if "metrics" not in document:
        batch = convert_items([document], ("body",))
        return Parsed(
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
    batch = convert_items(envelope.metrics, ("body", "metrics"))
    return _with_envelope(batch, envelope.batch_id, envelope.sent_at)


def _as_single_metric_rejections(rejected: list[Rejection]) -> list[Rejection]:
    """Adjust rejections for a body that is a single metric: the location has no index, and `index` is 0."""
    return [Rejection(0, ("body", *r.loc[2:]), r.msg, r.reason, r.app_name) for r in rejected]


def convert_items(items: list[Any], prefix: Place) -> Parsed:
    """Convert mappings to metrics, one by one. `prefix` is the location of their list in the body."""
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
    return Parsed(metrics, indexes, len(items), prefix, rejected)


def parse_lines(body: bytes) -> Parsed:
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
    return Parsed(metrics, indexes, index, ("body",), rejected)


def _parse_line(line: bytes, index: int) -> Metric | Rejection:
    try:
        return _metric_decoder.decode(line)
    except msgspec.MsgspecError, UnicodeDecodeError, RecursionError:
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
    app_name = valid_app_name(item.get("app_name") if isinstance(item, dict) else None)
    if unknown := _UNKNOWN.match(msg):
        known = f"; known: {', '.join(Metadata.__struct_fields__)}" if inner[-1:] == ("metadata",) else ""
        return Rejection(
            index, (*loc, _truncate_key(unknown[1])), f"unknown key{known}", "unknown_key", app_name
        )
    if missing := _MISSING.match(msg):
        return Rejection(index, (*loc, missing[1]), "required", "missing", app_name)
    if inner == ("metric_value",) and msg.startswith(("Expected `float` <=", "Expected `float` >=")):
        msg = f"no type accepts a value outside the range from -{NUMBER_LIMIT:g} to {NUMBER_LIMIT:g}"
        return Rejection(index, loc, msg, "bad_value", app_name)
    reason = "not_json" if msg == "not valid UTF-8" else "wrong_type"
    return Rejection(index, loc, msg.replace("`", ""), reason, app_name)


def _truncate_key(key: str) -> str:
    return key[:KEY_SHOWN_LIMIT].encode("utf-8", "replace").decode()
