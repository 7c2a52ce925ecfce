"""Request body decoding: malformed, oversized or too deeply nested bodies are refused before validation."""

import contextlib
import gzip
import time
import zlib
from functools import partial
from itertools import cycle, islice

import msgspec
import pytest
from django.test import Client
from hypothesis import given, settings
from hypothesis import strategies as st

from gaia_site.api.bodies import (
    DEPTH_LIMIT,
    ESCAPES_LIMIT,
    LIMIT_BYTES,
    VALUES_LIMIT,
    check_declared_size,
    check_text,
    decode_json,
    decoder_of,
    inflate,
    needs_text_check,
    stored_bytes,
)
from gaia_site.api.typed import decode
from gaia_site.problems import Problem
from tests.memory import taken_by

NUL = "\\" + "u0000"
SURROGATE = "\\" + "ud800"


@pytest.mark.parametrize(
    ("raw", "says"),
    [
        (b"", "JSON"),
        (b"{", "JSON"),
        (b'{"a":}', "JSON"),
        (b"NaN", "JSON"),
        (b'{"a": Infinity}', "JSON"),
        (b"[-Infinity]", "JSON"),
        (b"1e400", "JSON"),
        (b"9" * 5000, "JSON"),
        (f'"{SURROGATE}"'.encode(), "surrogate"),
        (b'"\xed\xa0\x80"', "JSON"),
        (b'"\xff"', "JSON"),
        (b'"\x00"', "JSON"),
        (f'{{"a": ["x{NUL}"]}}'.encode(), "NUL"),
        (f'{{"a{NUL}": 1}}'.encode(), "NUL"),
        (b"[" * 100_000 + b"]" * 100_000, "deeper"),
        (b'{"a":' * 100_000 + b"1" + b"}" * 100_000, "deeper"),
        (b"[" * (DEPTH_LIMIT + 1) + b"]" * (DEPTH_LIMIT + 1), "deeper"),
        (b"[1] trailing", "JSON"),
    ],
)
def test_decode_json_refuses_malformed_unstorable_or_too_deep_json(raw, says):
    with pytest.raises(Problem) as caught:
        decode_json(raw)

    assert caught.value.slug == "validation-error"
    assert caught.value.errors[0].loc[0] == "body"
    assert says in caught.value.errors[0].msg


def test_nul_error_gives_its_location():
    with pytest.raises(Problem) as caught:
        decode_json(f'{{"a": [1, {{"b": "{NUL}"}}]}}'.encode())

    assert caught.value.errors[0].loc == ("body", "a", 1, "b")


def test_escaped_backslash_before_u0000_is_not_a_nul():
    assert decode_json(b'{"a": "\\\\u0000"}') == {"a": "\\u0000"}


def test_json_at_the_depth_limit_is_accepted():
    value = decode_json(b"[" * DEPTH_LIMIT + b"]" * DEPTH_LIMIT)

    assert isinstance(value, list)


def test_body_with_too_many_values_is_refused_as_too_large():
    with pytest.raises(Problem) as caught:
        decode_json(b"[" + b"[]," * VALUES_LIMIT + b"1]")

    assert caught.value.slug == "payload-too-large"


def test_text_check_uses_no_memory_per_value():
    raw = b"[" + b"[]," * 50_000 + f'"\\{NUL}"]'.encode()  # It looks like a NUL, which forces the walk.
    value = msgspec.json.decode(raw)

    assert taken_by(partial(check_text, raw, value)).most_bytes < 100_000


def test_depth_check_uses_less_memory_than_two_copies_of_the_body():
    raw = b"[" + b"[]," * 50_000 + b"1]"

    assert taken_by(partial(needs_text_check, raw)).most_bytes < 2 * len(raw)


MISLEADING = st.text('[]{}"\\a', max_size=6)


@given(
    levels=st.lists(st.tuples(st.booleans(), MISLEADING, MISLEADING), min_size=1, max_size=5),
    depth=st.integers(DEPTH_LIMIT - 2, DEPTH_LIMIT + 2),
)
def test_depth_check_ignores_brackets_and_quotes_inside_strings(levels, depth):
    value = []
    for is_list, before, after in islice(cycle(levels), depth - 1):
        value = [before, {}, value, after] if is_list else {before: value, f"{after}.": [after]}

    assert needs_text_check(msgspec.json.encode(value)) == (depth > DEPTH_LIMIT)


class Told(msgspec.Struct, forbid_unknown_fields=True):
    token: int
    result: object = None


def typed(raw):
    return decode(raw, decoder_of(Told))


@pytest.mark.parametrize("read", [decode_json, typed])
@pytest.mark.parametrize("token", [b"1", b"1.0"])
def test_huge_floats_do_not_slow_down_decoding(read, token):
    raw = b'{"token": %s, "result": [%s1]}' % (token, b"1e308," * 200_000)
    begun_s = time.process_time()

    read(raw)

    assert time.process_time() - begun_s < 3  # plain msgspec takes 7 s and holds the GIL


def test_converting_a_whole_float_token_leaves_large_floats_unchanged():
    assert msgspec.json.encode(typed(b'{"token": 1.0, "result": 1e23}').result) == b"1e23"


def test_long_field_name_that_imitates_an_error_path_is_one_unknown_field():
    name = " - at `$" + ".a" * 1_000

    with pytest.raises(Problem) as caught:
        typed(msgspec.json.encode({name: 1}))

    assert caught.value.errors[0].loc == ("body", name)


def test_last_duplicate_json_key_wins():
    assert decode_json(b'{"a": 1, "a": 2}') == {"a": 2}


def test_gzip_is_inflated():
    assert inflate(gzip.compress(b"[1]"), "gzip") == b"[1]"


def refuse_to_inflate(bomb):
    with pytest.raises(Problem) as caught:
        inflate(bomb, "gzip")
    assert caught.value.slug == "payload-too-large"


def test_gzip_bomb_is_refused_in_bounded_memory():
    bomb = gzip.compress(b"0" * (50 * 1024 * 1024))

    assert taken_by(partial(refuse_to_inflate, bomb)).most_bytes < 4 * LIMIT_BYTES


def test_body_that_inflates_to_exactly_the_limit_is_accepted():
    assert len(inflate(gzip.compress(b"0" * LIMIT_BYTES), "gzip")) == LIMIT_BYTES


@pytest.mark.parametrize(
    "raw",
    [
        b"not gzip",
        gzip.compress(b"[1]", mtime=0)[:-4],
        gzip.compress(b"[1]", mtime=0) + b"more",
        zlib.compress(b"[1]"),
        b"",
    ],
)
def test_damaged_gzip_is_a_validation_error(raw):
    with pytest.raises(Problem) as caught:
        inflate(raw, "gzip")

    assert caught.value.slug == "validation-error"


def test_unknown_content_encoding_is_an_unsupported_media_type():
    with pytest.raises(Problem) as caught:
        inflate(b"", "br")

    assert caught.value.slug == "unsupported-media-type"


@pytest.mark.parametrize("length", ["-1", "many", "1e3", "٣"])
def test_non_numeric_content_length_is_refused(length):
    with pytest.raises(Problem) as caught:
        check_declared_size(length)

    assert caught.value.slug == "validation-error"


def test_content_length_over_the_limit_is_refused():
    with pytest.raises(Problem) as caught:
        check_declared_size(str(LIMIT_BYTES + 1))

    assert caught.value.slug == "payload-too-large"


JSON = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-(2**53), 2**53)
    | st.floats(allow_nan=False, allow_infinity=False)
    | st.text(st.characters(exclude_categories=["Cs"], exclude_characters="\0")),
    lambda inner: (
        st.lists(inner, max_size=4)
        | st.dictionaries(
            st.text(st.characters(exclude_categories=["Cs"], exclude_characters="\0")), inner, max_size=4
        )
    ),
    max_leaves=20,
)


@settings(max_examples=200)
@given(JSON)
def test_ordinary_json_passes_unchanged(value):
    assert decode_json(msgspec.json.encode(value)) == value


@settings(max_examples=300)
@given(st.binary(max_size=200))
def test_any_bytes_are_decoded_or_refused_as_a_problem(raw):
    with contextlib.suppress(Problem):
        decode_json(raw)


@given(st.lists(st.text('\\"e19+-')))
def test_stored_bytes_counts_exponents_only_outside_strings(texts: list[str]) -> None:
    encoded = msgspec.json.encode([[text, 1e300, {text: True}, 1e-20] for text in texts])

    assert stored_bytes(encoded) == len(encoded) + 320 * len(texts)


def test_stored_bytes_measures_a_string_of_escapes_in_little_memory() -> None:
    encoded = msgspec.json.encode("\n" * 500_000)

    assert taken_by(partial(stored_bytes, encoded)).most_bytes < 4 * len(encoded)


@pytest.mark.django_db
@pytest.mark.parametrize("piece", ["%", "%41", "aé"])
@pytest.mark.parametrize("path", ["/sign-in/", "/admin/login/"])
def test_form_with_too_many_escapes_is_413_before_the_csrf_check(path, piece):
    stranger = Client(enforce_csrf_checks=True)
    stranger.cookies["csrftoken"] = "a" * 32

    def status_of(count):
        return stranger.post(path, "a=" + piece * count, "application/x-www-form-urlencoded").status_code

    assert (status_of(1_000), status_of(ESCAPES_LIMIT + 1)) == (403, 413)


@pytest.mark.django_db
@pytest.mark.parametrize(
    ("body", "media_type"),
    [("a=" + "%" * (ESCAPES_LIMIT + 1), "application/x-www-form-urlencoded"), ("a", "multipart/form-data")],
    ids=["too many escapes", "unparsable"],
)
@pytest.mark.parametrize(("host", "status"), [("testserver", 404), ("no host", 400)])
def test_error_page_for_a_request_that_reaches_no_view_leaves_its_form_unread(host, status, body, media_type):
    stranger = Client(enforce_csrf_checks=True, raise_request_exception=False)
    stranger.cookies["csrftoken"] = "a" * 32

    answer = stranger.post("/nowhere/", body, media_type, headers={"host": host})

    assert (answer.status_code, hasattr(answer.wsgi_request, "_post")) == (status, False)
