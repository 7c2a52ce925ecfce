"""Decoding and validation of metric batches: formats, per-item errors, timestamps and hostile bodies."""

import contextlib
import datetime as dt
import json
import time
from typing import Any

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.described import undescribed_body
from tests.ingest.senders import metric
from usability.ingest.decode import (
    BATCH_LIMIT,
    Decoded,
    Malformed,
    Metadata,
    Rules,
    TooManyItems,
    decode,
    is_id,
)
from usability.ingest.health import counts_of

NOW = dt.datetime(2026, 11, 24, 12, tzinfo=dt.UTC)


def judged(body: Any, *, lines: bool = False, rules: Rules | None = None) -> Decoded:
    raw = body if isinstance(body, bytes) else json.dumps(body).encode()
    return decode(raw, is_lines=lines, received_at=NOW, rules=rules or Rules())


def good(**fields: Any) -> dict[str, Any]:
    return metric(**({"timestamp": NOW.isoformat()} | fields))


def at(decoded: Decoded, index: int = 0) -> dt.datetime:
    return dt.datetime.fromtimestamp(decoded.at_us[index] / 1e6, tz=dt.UTC)


# ---------------------------------------------------------------- body formats


@pytest.mark.parametrize(
    ("body", "lines"),
    [
        (good(), False),
        ([good()], False),
        ({"metrics": [good()]}, False),
        ({"metrics": [good()], "batch_id": "b-1", "sent_at": NOW.isoformat()}, False),
        (b" \n " + json.dumps([good()]).encode(), False),
        (json.dumps(good()).encode(), True),
        (json.dumps(good()).encode() + b"\n\n", True),
        (json.dumps([good()]).encode("utf-8-sig"), False),
        (json.dumps(good()).encode("utf-8-sig") + b"\r\n", True),
    ],
)
def test_metric_is_accepted_alone_in_a_list_in_an_envelope_or_as_ndjson(body: Any, lines: bool) -> None:
    decoded = judged(body, lines=lines)

    assert (len(decoded.metrics), decoded.rejected) == (1, [])


@pytest.mark.parametrize(
    ("body", "loc"),
    [
        (b"", ("body",)),
        (b"{", ("body",)),
        (b"7", ("body",)),
        (b'"text"', ("body",)),
        (b"null", ("body",)),
        (b"\xff\xfe", ("body",)),
        (b"[" * 100_000, ("body",)),
        (b'[{"student_id":' + b"[" * 140_000 + b"]" * 140_000 + b"}]", ("body",)),
        ({"metrics": 5}, ("body", "metrics")),
        ({"metrics": [], "colour": 1}, ("body", "colour")),
        ({"metrics": [], "batch_id": 5}, ("body", "batch_id")),
        ({"metrics": [], "batch_id": "a b"}, ("body", "batch_id")),
        ({"metrics": [], "batch_id": ""}, ("body", "batch_id")),
        ({"metrics": [], "batch_id": "x" * 101}, ("body", "batch_id")),
        ({"metrics": [], "sent_at": "yesterday"}, ("body", "sent_at")),
        ({"metrics": [], "sent_at": "2026-11-24T12:00:00"}, ("body", "sent_at")),
    ],
)
def test_malformed_body_is_rejected_as_a_whole_with_its_location(body: Any, loc: tuple[str, ...]) -> None:
    with pytest.raises(Malformed) as refused:
        judged(body)

    assert refused.value.loc == loc


def test_batch_of_more_than_5000_metrics_is_rejected() -> None:
    assert len(judged([good()] * BATCH_LIMIT).metrics) == BATCH_LIMIT
    for body, lines in (
        ([good()] * (BATCH_LIMIT + 1), False),
        ([{}] * (BATCH_LIMIT + 1), False),
        ([{}] + [good(metadata=dict.fromkeys(Metadata.__struct_fields__, 1))] * 2 * BATCH_LIMIT, False),
        (b"{}\n" * (BATCH_LIMIT + 1), True),
    ):
        with pytest.raises(TooManyItems):
            judged(body, lines=lines)


def test_empty_list_is_an_empty_batch() -> None:
    assert judged([]).metrics == judged({"metrics": []}).metrics == []


# ---------------------------------------------------------------- one metric


@pytest.mark.parametrize(
    ("fields", "place"),
    [
        ({"student_id": None}, ("student_id",)),
        ({"student_id": ""}, ("student_id",)),
        ({"student_id": "a b"}, ("student_id",)),
        ({"student_id": "a\n"}, ("student_id",)),
        ({"student_id": "a\0"}, ("student_id",)),
        ({"student_id": "é"}, ("student_id",)),
        ({"student_id": "\ud800"}, ("student_id",)),
        ({"student_id": "x" * 51}, ("student_id",)),
        ({"student_id": 7}, ("student_id",)),
        ({"app_name": ""}, ("app_name",)),
        ({"app_name": "x" * 51}, ("app_name",)),
        ({"metric_type": "feeling"}, ("metric_type",)),
        ({"metric_type": ""}, ("metric_type",)),
        ({"metric_type": "Keypress"}, ("metric_type",)),
        ({"metric_value": "3"}, ("metric_value",)),
        ({"metric_value": True}, ("metric_value",)),
        ({"metric_value": -1}, ("metric_value",)),
        ({"metric_value": float("nan")}, ("metric_value",)),
        ({"metric_value": float("inf")}, ("metric_value",)),
        ({"metric_value": 1e300}, ("metric_value",)),
        ({"metric_type": "answer", "metric_value": 2}, ("metric_value",)),
        ({"session_id": ""}, ("session_id",)),
        ({"session_id": "x" * 101}, ("session_id",)),
        ({"timestamp": "today"}, ("timestamp",)),
        ({"timestamp": "2026-11-24T12:00:00"}, ("timestamp",)),
        ({"timestamp": 1_790_000_000}, ("timestamp",)),
        ({"timestamp": "2026-11-24T12:05:01Z"}, ("timestamp",)),
        ({"timestamp": "2026-11-17T11:59:59Z"}, ("timestamp",)),
        ({"typed": "secret"}, ("typed",)),
        ({"metadata": {"text": "hello"}}, ("metadata", "text")),
        ({"metadata": {"item": "hello world"}}, ("metadata", "item")),
        ({"metadata": {"item": "x" * 101}}, ("metadata", "item")),
        ({"metadata": {"item": ""}}, ("metadata", "item")),
        ({"metadata": {"skill": 7}}, ("metadata", "skill")),
        ({"metadata": {"element": "a,b"}}, ("metadata", "element")),
        ({"metadata": {"correct": "yes"}}, ("metadata", "correct")),
        ({"metadata": {"correct": 1}}, ("metadata", "correct")),
        ({"metadata": {"hint_level": "two"}}, ("metadata", "hint_level")),
        ({"metadata": {"duration_ms": -1}}, ("metadata", "duration_ms")),
        ({"metadata": {"duration_ms": float("nan")}}, ("metadata", "duration_ms")),
        ({"metadata": {"seq": 1e16}}, ("metadata", "seq")),
        ({"metadata": {"sdk": "my secret"}}, ("metadata", "sdk")),
        ({"metadata": {"sdk": "1." * 20}}, ("metadata", "sdk")),
        ({"metadata": {"sdk": "\u0661.\u0662"}}, ("metadata", "sdk")),
        ({"metadata": {"item": {"a": 1}}}, ("metadata", "item")),
        ({"metadata": []}, ("metadata",)),
    ],
)
def test_invalid_metric_is_rejected_with_its_path_and_the_others_are_kept(
    fields: dict[str, Any], place: tuple[str, ...]
) -> None:
    decoded = judged([good(), good(**fields), good()])

    assert len(decoded.metrics) == 2
    assert [(r.index, r.loc) for r in decoded.rejected] == [(1, ("body", 1, *place))]


@pytest.mark.parametrize("item", [None, 7, "text", [], True])
def test_list_item_that_is_not_an_object_is_rejected_with_its_index(item: Any) -> None:
    decoded = judged({"metrics": [good(), item]})

    assert [(r.index, r.loc) for r in decoded.rejected] == [(1, ("body", "metrics", 1))]


def test_invalid_ndjson_line_is_rejected_with_its_index() -> None:
    body = b"\n".join([json.dumps(good()).encode(), b"{oops", b"", b'{"student_id": "\\ud800"}', b"\xff"])

    decoded = judged(body, lines=True)

    assert (len(decoded.metrics), [r.index for r in decoded.rejected]) == (1, [1, 2, 3])


def test_rejection_of_a_single_metric_body_has_no_index_in_its_path() -> None:
    assert judged(good(metric_type="feeling")).rejected[0].loc == ("body", "metric_type")
    assert judged(good(metadata={"text": 1})).rejected[0].loc == ("body", "metadata", "text")


def test_unknown_metadata_key_is_rejected_with_the_list_of_known_keys() -> None:
    assert (
        judged(good(metadata={"question": 7})).rejected[0].msg.startswith("unknown key; known: item, skill, ")
    )


def test_every_well_formed_metadata_field_is_accepted() -> None:
    whole = {
        "item": "fractions/7",
        "skill": "add:fractions",
        "element": "button.ok",
        "correct": True,
        "similar": False,
        "is_bottom": False,
        "late": True,
        "hint_level": 2,
        "attempt": 3,
        "duration_ms": 812.5,
        "bucket_ms": 1000,
        "age_ms": 20,
        "seq": 7,
        "sdk": "1.4.2-beta.1",
    }

    decoded = judged(good(metadata=whole))

    assert decoded.rejected == []
    assert {name: getattr(decoded.metrics[0].metadata, name) for name in whole} == whole


def test_late_metric_is_counted_for_the_app_it_names() -> None:
    late = good(app_name="piano", timestamp=(NOW - dt.timedelta(seconds=61)).isoformat())

    counts = counts_of(judged([good(app_name="maths"), late, late]), "", NOW)

    assert {key[0]: count for key, count in counts.items() if key[2] == "late"} == {"piano": 2}


def test_null_is_accepted_for_optional_fields() -> None:
    body = dict.fromkeys(("timestamp", "session_id", "metadata"))

    assert judged([good() | body]).rejected == []


def test_null_metadata_keys_are_left_out() -> None:
    sent = good(timestamp=None, metadata=dict.fromkeys(Metadata.__struct_fields__) | {"correct": False})

    decoded = judged(sent)

    assert [msgspec.to_builtins(one.metadata) for one in decoded.metrics] == [{"correct": False}]
    assert set(counts_of(decoded, "", NOW).values()) == {1}
    assert undescribed_body("POST", "usability/metrics", sent) == []


def test_custom_type_is_accepted_only_for_its_app_and_may_be_negative() -> None:
    rules = Rules(own_types=lambda app_name: {"tempo"} if app_name == "maths" else ())

    decoded = judged(
        [good(metric_type="tempo", metric_value=-2), good(app_name="piano", metric_type="tempo")], rules=rules
    )

    assert (len(decoded.metrics), [r.index for r in decoded.rejected]) == (1, [1])


@pytest.mark.parametrize(
    ("rules", "place"),
    [(Rules(app_name="piano"), "app_name"), (Rules(student_id="someone"), "student_id")],
)
def test_bound_caller_cannot_send_for_another_app_or_student(rules: Rules, place: str) -> None:
    judged([good()])  # cached ids must not bypass the rule

    assert judged([good()], rules=rules).rejected[0].loc == ("body", 0, place)


@pytest.mark.parametrize(
    "fields",
    [
        {"student_id": "a b"},
        {"session_id": "a b"},
        {"metric_type": "feeling"},
        {"metric_type": "answer", "metric_value": 0.5},
        {"metric_value": -1},
        {"metric_value": 1e300},
        {"metric_value": float("nan")},
        {"metadata": {"item": "a b"}},
        {"timestamp": (NOW - dt.timedelta(days=8)).isoformat()},
        {"timestamp": (NOW + dt.timedelta(minutes=6)).isoformat()},
    ],
)
def test_invalid_metric_among_cached_ones_is_found_at_any_chunk_position(fields: dict[str, Any]) -> None:
    known = [good(metric_value=n, metadata={"item": "item-1"}) for n in range(250)]
    judged(known)
    wrong = [0, 99, 100, 249]

    decoded = judged([good(**fields) if n in wrong else one for n, one in enumerate(known)])

    right = [n for n in range(250) if n not in wrong]
    assert [rejection.index for rejection in decoded.rejected] == wrong
    assert [metric.metric_value for metric in decoded.metrics] == right
    assert decoded.sittings == [("stu-0001", "maths", "sitting-1")] * len(right)
    assert decoded.at_us == [round(NOW.timestamp() * 1e6)] * len(right)


# ---------------------------------------------------------------- time


@pytest.mark.parametrize("offset_s", [-3 * 3600, -90, 0, 90, 3 * 3600])
def test_client_clock_skew_is_corrected_using_sent_at(offset_s: int) -> None:
    clock = NOW + dt.timedelta(seconds=offset_s)
    happened = clock - dt.timedelta(seconds=12)

    decoded = judged({"sent_at": clock.isoformat(), "metrics": [good(timestamp=happened.isoformat())]})

    assert at(decoded) == NOW - dt.timedelta(seconds=12)


def test_metric_without_timestamp_is_dated_by_receipt_minus_age_ms() -> None:
    assert at(judged(good(timestamp=None))) == NOW
    assert at(judged(good(timestamp=None, metadata={"age_ms": 1500}))) == NOW - dt.timedelta(seconds=1.5)


def test_timestamp_with_an_offset_is_converted_to_utc() -> None:
    assert at(judged(good(timestamp="2026-11-24T13:00:00+01:00"))) == NOW


def test_timestamps_exactly_at_the_age_limits_are_accepted() -> None:
    edges = [NOW - dt.timedelta(days=7), NOW + dt.timedelta(minutes=5)]

    assert judged([good(timestamp=edge.isoformat()) for edge in edges]).rejected == []


def test_metrics_older_than_a_minute_are_counted_as_late() -> None:
    ages = (0, 59, 61, 86_400)

    decoded = judged([good(timestamp=(NOW - dt.timedelta(seconds=age)).isoformat()) for age in ages])

    assert [count for key, count in counts_of(decoded, "", NOW).items() if key[2] == "late"] == [2]


# ---------------------------------------------------------------- arbitrary input

JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(max_size=8), inner, max_size=4),
    max_leaves=12,
)
FIELDS = st.dictionaries(
    st.sampled_from([*good(), "metadata", "batch_id", "metrics", "extra"]), JSON, max_size=6
)


@settings(max_examples=150)
@given(
    JSON
    | FIELDS
    | st.lists(FIELDS, max_size=4)
    | st.builds(lambda m: {"metrics": m}, st.lists(FIELDS, max_size=4))
)
def test_arbitrary_json_is_decoded_or_malformed_and_never_crashes_the_decoder(body: Any) -> None:
    try:
        decoded = judged(json.dumps(body).encode())
    except Malformed:
        return
    assert all(is_id(one.student_id, 50) and is_id(one.app_name, 50) for one in decoded.metrics)


@settings(max_examples=150)
@given(st.binary(max_size=200), st.booleans())
def test_arbitrary_bytes_are_decoded_or_malformed_and_never_crash_the_decoder(
    body: bytes, lines: bool
) -> None:
    with contextlib.suppress(Malformed):
        judged(body, lines=lines)


@settings(max_examples=100)
@given(st.lists(st.sampled_from(["good", "bad"]), max_size=12))
def test_any_mix_of_valid_and_mistyped_metrics_keeps_order_and_indexes(kinds: list[str]) -> None:
    items = [
        good(metric_value=n) if kind == "good" else good(metric_value="x") for n, kind in enumerate(kinds)
    ]

    decoded = judged(items)

    assert [m.metric_value for m in decoded.metrics] == [n for n, kind in enumerate(kinds) if kind == "good"]
    assert [r.index for r in decoded.rejected] == [n for n, kind in enumerate(kinds) if kind == "bad"]


# ---------------------------------------------------------------- hostile items and bodies

DEEP = b"[" * 100_000 + b"]" * 100_000
GOOD = json.dumps(good()).encode()


@pytest.mark.parametrize("envelope", [b"[%s]", b'{"metrics": [%s]}'], ids=["list", "envelope"])
@pytest.mark.parametrize(
    "bad",
    [
        DEEP,
        b'{"a":' * 100_000 + b"1" + b"}" * 100_000,
        GOOD.replace(
            b"sitting-1", b'sitting-1", "metadata": {"item": "[[{\\"", "seq": ' + DEEP + b'}, "x": "'
        ),
        GOOD.replace(b'"metric_value": 3', b'"metric_value": ' + b"9" * 5_000),
        GOOD.replace(b'"metric_value": 3', b'"metric_value": -' + b"9" * 5_000),
        GOOD.replace(b'"metric_value": 3', b'"metric_value": NaN'),
    ],
    ids=["list", "object", "metadata", "digits", "negative digits", "NaN"],
)
def test_unparsable_item_is_rejected_without_its_neighbours(bad: bytes, envelope: bytes) -> None:
    decoded = judged(envelope % b",".join((GOOD, bad, GOOD)))

    assert len(decoded.metrics) == 2
    assert [rejection.index for rejection in decoded.rejected] == [1]


def test_unparsable_ndjson_line_is_rejected_without_its_neighbours() -> None:
    decoded = judged(b"\n".join((GOOD, DEEP, b"9" * 5_000, GOOD)), lines=True)

    assert len(decoded.metrics) == 2
    assert [rejection.index for rejection in decoded.rejected] == [1, 2]


@pytest.mark.parametrize(
    "body",
    [DEEP, b"[" * 100_000, b'{"a":' * 100_000 + b"1" + b"}" * 100_000],
    ids=["closed", "open", "objects"],
)
def test_body_of_deeply_nested_brackets_is_malformed(body: bytes) -> None:
    with pytest.raises(Malformed):
        judged(body)


@pytest.mark.parametrize(
    "body",
    [
        b"[" * 100_000 + b'"' + b'\\"' * 30_000,
        json.dumps([{" - at `$" * 10_000 + "\n": 1}]).encode(),
        b"[" * 20_000 + b"]" * 5_000_000,
        b"[" * 20_000 + b'""' * 2_500_000,
        b"{" + b'"metric_value":1e308,' * 140_000 + b'"metric_value":1}',
    ],
    ids=[
        "a string without an end",
        "a key like places",
        "ends alone",
        "strings alone",
        "the largest numbers",
    ],
)
def test_decoding_a_hostile_body_takes_linear_time(body: bytes) -> None:
    begun_s = time.process_time()

    with contextlib.suppress(Malformed):
        judged(body)

    assert time.process_time() - begun_s < 2  # quadratic time would be half a minute


@pytest.mark.parametrize("place", ["[²]", f"[{'9' * 5_000}]", ".metadata"])
def test_unknown_key_that_mimics_an_error_path_rejects_only_its_metric(place: str) -> None:
    decoded = judged([good(), good(**{f"x - at `${place}": 1})])

    assert len(decoded.metrics) == 1
    assert [rejection.index for rejection in decoded.rejected] == [1]


@pytest.mark.parametrize("place", [".a" * 1_000, "." + "a" * 1_000], ids=["many parts", "a long part"])
def test_long_key_that_mimics_an_error_path_is_truncated_in_the_rejection(place: str) -> None:
    key = f"x - at `${place}"

    (rejection,) = judged([good(**{key: 1})]).rejected

    assert (rejection.loc, rejection.reason) == (("body", 0, key[:60]), "unknown_key")


@pytest.mark.parametrize("value", [1e16, -1e16, 1e308, float("inf"), float("nan")])
def test_huge_or_non_finite_value_is_rejected_as_bad_value(value: float) -> None:
    assert [rejection.reason for rejection in judged([good(metric_value=value)]).rejected] == ["bad_value"]


@pytest.mark.parametrize(
    ("fields", "place", "msg"),
    [
        ({"metric_type": "answer", "metric_value": -1}, ("metric_value",), "1 (right) or 0 (wrong)"),
        ({"metric_value": -1e16}, ("metric_value",), "from -1e+15"),
        ({"metric_type": "rating"}, ("metric_type",), "usability/ratings"),
        ({"timestamp": None, "metadata": {"age_ms": 1.8e12}}, ("metadata", "age_ms"), "7 days"),
    ],
)
def test_rejection_says_what_would_be_accepted(
    fields: dict[str, Any], place: tuple[str, ...], msg: str
) -> None:
    (rejection,) = judged(good(**fields)).rejected

    assert rejection.loc == ("body", *place)
    assert msg in rejection.msg


@pytest.mark.parametrize(("offset", "msg"), [(-1, "after sent_at"), (8, "before sent_at")])
def test_current_timestamp_that_sent_at_moves_out_of_range_blames_sent_at(offset: int, msg: str) -> None:
    sent_at = NOW + dt.timedelta(days=offset)

    (rejection,) = judged(
        {"sent_at": sent_at.isoformat(), "metrics": [good(timestamp=NOW.isoformat())]}
    ).rejected

    assert msg in rejection.msg


def test_value_count_limit_applies_to_ndjson_lines_with_duplicate_keys() -> None:
    line = b'{"metadata":[' + b"[]," * 60_000 + b'1],"metadata":null,' + GOOD[1:] + b"\n"

    with pytest.raises(TooManyItems, match="more values"):
        judged(line * 2, lines=True)


@pytest.mark.parametrize("value", [0.5, 2, 1e-9, 0.999])
def test_answer_value_must_be_0_or_1(value: float) -> None:
    decoded = judged(
        [good(metric_type="answer", metric_value=1)] * 2 + [good(metric_type="answer", metric_value=value)]
    )

    assert len(decoded.metrics) == 2
    assert decoded.rejected[0].loc == ("body", 2, "metric_value")


@pytest.mark.parametrize("lines", [False, True])
@pytest.mark.parametrize(
    "body",
    [b"[" + b"[]," * 200_000 + b"1]", b"[1," + b"{" * 200_000, (b"[" * 1_000 + b"\n") * 200],
    ids=["lists", "open", "many deep lines"],
)
def test_body_with_too_many_json_values_is_rejected_before_parsing(body: bytes, *, lines: bool) -> None:
    with pytest.raises(TooManyItems, match="more values"):
        judged(body, lines=lines)


def test_id_cached_as_a_valid_session_id_is_still_too_long_for_a_student_id() -> None:
    assert [is_id("x" * 77, limit) for limit in (100, 50)] == [True, False]


def test_invalid_app_name_is_not_passed_on_to_the_health_counts() -> None:
    body = (
        b'[{"student_id": "s", "app_name": "what a pupil typed", "metric_type": "click", "metric_value": 1}]'
    )

    (refused,) = decode(body, is_lines=False, received_at=NOW, rules=Rules()).rejected

    assert refused.app_name == ""


def test_caches_of_valid_ids_stay_bounded_under_ever_new_ids(monkeypatch: pytest.MonkeyPatch) -> None:
    ids: dict[int, set[str]] = {}
    by_app: dict[str, Any] = {}
    for name, value in {
        "ids._known": ids,
        "validation._caches_by_app": by_app,
        "ids._KNOWN_LIMIT": 5,
        "validation._CACHED_IDS_LIMIT": 5,
        "validation._CACHED_APPS_LIMIT": 2,
    }.items():
        monkeypatch.setattr(f"usability.ingest.decode.{name}", value)

    for app_name in ("maths", "piano", "chess"):
        batch = [good(app_name=app_name, student_id=f"s{n}", metadata={"item": f"i{n}"}) for n in range(20)]
        assert judged(batch, rules=Rules(app_name)).rejected == []

    assert len(by_app) <= 2
    assert max(map(len, [*ids.values(), by_app["chess"].sittings, by_app["chess"].details])) <= 5
