"""Request bodies: size, compression and JSON, judged in one place for every way into the API, and the forms of pages.

Refusals are :class:`~gaia_site.problems.Problem`.
"""

from __future__ import annotations

import codecs
import json
import math
import os
import re
import zlib
from collections.abc import Callable, Iterator, Mapping, Sized
from typing import IO, Any

import msgspec
from django.conf import settings
from django.core.handlers.asgi import ASGIRequest
from django.http import HttpHeaders, HttpRequest, HttpResponse
from django.utils.deprecation import MiddlewareMixin

from gaia_site.problems import Problem, invalid, is_api, response

LIMIT_BYTES = settings.DATA_UPLOAD_MAX_MEMORY_SIZE
"""Largest body, as sent and after inflating."""

PUPIL_LIMIT_BYTES = 64 * 1024
"""Largest body of a pupil's browser after inflating: as much as browsers send when a page is left."""

BATCH_LIMIT = 5_000
"""Most items of one batch."""

DEPTH_LIMIT = 64
"""Deepest nesting of arrays and objects. Deeper JSON is legal and useless, and every later
reader (PostgreSQL, a browser, a recursive encoder) has a limit of its own."""

VALUES_LIMIT = 500_000
"""Most values of one JSON body. Packed, millions of them are some kilobytes, and each takes up to a hundred bytes of
memory."""

ESCAPES_LIMIT = 200_000
"""Most escapes and bytes beyond ASCII of a page's form; a thousand names in Chinese have 30,000. Django reads them one by
one: five million take a gigabyte."""

_NO_ESCAPE = bytes(range(128)).replace(b"%", b"")
_ESCAPED_SURROGATE = re.compile(rb"\\u[dD][89a-fA-F]")
_SURROGATE = re.compile("[\ud800-\udfff]")
_TEXT_OR_EXPONENT = re.compile(rb'"[^"]*"|e[+-]?(\d+)')
_TEXT = re.compile(rb'"[^"]*"')
_ONE_BRACKET = bytes.maketrans(b"{}", b"[]")
_NO_MARK = bytes(range(256)).translate(None, b'"[]{}')
_GZIP_WBITS = 31


def too_large(what: str = "The body", limit: str = "5 MiB") -> Problem:
    """The 413 of a body or a batch beyond its bound."""
    return Problem("payload-too-large", f"{what} is larger than {limit}; send less at a time.")


def check_batch(items: Sized) -> None:
    """Refuses a batch beyond its bound."""
    if len(items) > BATCH_LIMIT:
        raise too_large("The batch", f"{BATCH_LIMIT:,} items")


def check_declared_size(content_length: str | None, limit_bytes: int = LIMIT_BYTES) -> None:
    """Refuses by the Content-Length alone, before a byte is read."""
    if not content_length:
        return
    if not content_length.isascii() or not content_length.isdigit():
        raise invalid(("header", "content-length"), "Must be a number of bytes.")
    if float(content_length) > limit_bytes:  # `int` raises for thousands of digits, also for zeros
        raise too_large()


def inflate(raw: bytes, content_encoding: str, limit_bytes: int = LIMIT_BYTES) -> bytes:
    """The body as it was before compression; at most `limit_bytes`, whatever it would inflate to."""
    if len(raw) > limit_bytes:
        raise too_large()
    encoding = content_encoding.strip().lower()
    if encoding in ("", "identity"):
        return raw
    if encoding not in ("gzip", "x-gzip"):
        raise Problem(
            "unsupported-media-type",
            f"Content-Encoding {encoding[:40]!r} is not supported; send gzip or none.",
            headers={"Accept-Encoding": "gzip"},
        )
    stream = zlib.decompressobj(_GZIP_WBITS)
    try:
        body = stream.decompress(raw, limit_bytes + 1)
    except zlib.error as error:
        raise invalid(("body",), f"Not valid gzip: {error}.") from error
    if len(body) > limit_bytes or stream.unconsumed_tail:
        raise too_large("The inflated body")
    if not stream.eof or stream.unused_data:
        raise invalid(("body",), "Not valid gzip: cut off, or bytes after its end.")
    return body


def check_pupils(body: bytes) -> None:
    """Refuses more than a pupil's browser has to say."""
    if len(body) > PUPIL_LIMIT_BYTES:
        raise too_large(limit=f"{PUPIL_LIMIT_BYTES // 1024} KiB")


class PlainRequest(ASGIRequest):
    """A request of web. Only its `headers` have the parameters of the Content-Type; Django is told the media type alone.

    It would read them in the event loop, for a second where they are odd, keep the name of each charset for ever, and
    take any codec for one: hex fails, punycode takes minutes. So forms are UTF-8. And one in parts, which no page sends,
    is refused for want of its boundary: each part has such headers. Django's test client knows none of this.
    """

    def __init__(self, scope: Mapping[str, Any], body_file: IO[bytes]) -> None:
        super().__init__(scope, body_file)
        # A body that came in chunks declares no length, and DRF would take it for none.
        self.META["CONTENT_LENGTH"] = str(body_file.seek(0, os.SEEK_END))
        body_file.seek(0)

    def _set_content_type_params(self, meta: dict[str, Any]) -> None:
        if ";" in meta.get("CONTENT_TYPE", ""):
            self.headers = HttpHeaders(meta)
            meta["CONTENT_TYPE"] = meta["CONTENT_TYPE"].partition(";")[0]
        super()._set_content_type_params(meta)


class BoundedForms(MiddlewareMixin):
    """Stands before the check against forgery, which reads a form before anybody asks who sends it."""

    def process_view(self, request: HttpRequest, view: Callable[..., Any], *_: Any) -> HttpResponse | None:
        """The refusal of a form that no page sends, and that Django would take long to read."""
        if is_api(request) and getattr(view, "csrf_exempt", False):
            return None
        is_form = request.content_type == "application/x-www-form-urlencoded"
        if is_form and len(request.body.translate(None, _NO_ESCAPE)) > ESCAPES_LIMIT:
            return response(too_large("The form", f"{ESCAPES_LIMIT:,} escapes"), request.path)
        return None


def stored_bytes(encoded: bytes) -> int:
    """About how long JSON of our own encoders is when PostgreSQL gives it back: it writes 1e308 out, and 1e-308."""
    exponents = _TEXT_OR_EXPONENT.findall(_without_escaped_quotes(encoded))
    return len(encoded) + sum(map(int, filter(None, exponents)))


def _without_escaped_quotes(encoded: bytes) -> bytes:
    """JSON in which each quote begins or ends a text. A pattern that steps over escapes keeps 120 bytes for each."""
    return encoded.replace(b"\\\\", b"").replace(b'\\"', b"")


def _float(text: str) -> float:
    number = float(text)
    if math.isinf(number):
        raise ValueError("Number out of range")
    return number


def decoder_of(wanted: Any) -> msgspec.json.Decoder:
    """A decoder for what strangers send. A `float` in `wanted` needs bounds.

    msgspec takes 35 µs for each number from 1e289 on, and lets no other thread run: 17 s for one body. Python takes 1 µs.
    """
    return msgspec.json.Decoder(wanted, float_hook=_float)


any_json = decoder_of(Any).decode
"""The value of any JSON, without a look at it. Raises what msgspec raises."""


def decode_json(raw: bytes) -> Any:
    """The value of a JSON body: strict UTF-8, no NaN, no lone surrogates, no NUL, bounded depth.

    Of two equal keys in one object the last counts.
    """
    check_values(raw)
    try:
        value = any_json(raw)
    except RecursionError as error:
        raise invalid(("body",), f"Nested deeper than {DEPTH_LIMIT} levels.") from error
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise unreadable(raw, error) from error
    check_text(raw, value)
    return value


def values_in(raw: bytes) -> int:
    """How many values JSON has at most: as many as commas and opening brackets, of which those in texts count as well."""
    return len(raw) - len(raw.translate(None, b",[{"))


def check_values(raw: bytes) -> None:
    """Refuses a JSON body of too many values, before any is made."""
    if len(raw) > VALUES_LIMIT and values_in(raw) > VALUES_LIMIT:
        raise too_large("The body", f"{VALUES_LIMIT:,} values")


def unreadable(raw: bytes, error: Exception) -> Problem:
    """The refusal of a body that is no JSON; half of a surrogate pair, which no text can hold, is named by its place.

    Only the standard library's decoder gets past one, and only a body that may hold one is given to it.
    """
    if raw.startswith((codecs.BOM_UTF8, codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):  # which no editor shows
        return invalid(("body",), "Not valid JSON: it begins with a byte order mark. Send UTF-8 without one.")
    if _ESCAPED_SURROGATE.search(raw):
        try:
            _walk(json.loads(raw))
        except Problem as problem:
            return problem
        except (ValueError, RecursionError):
            pass
    return invalid(("body",), f"Not valid JSON: {error}.")


def check_text(raw: bytes, value: Any) -> None:
    """Refuses NUL characters and deep nesting; walks the value only where the bytes can hold either."""
    if needs_a_look(raw):
        _walk(value)


def needs_a_look(raw: bytes) -> bool:
    """Whether this JSON can hold what `check_text` refuses."""
    return b"\\u0000" in raw or (raw.count(b"[") + raw.count(b"{") > DEPTH_LIMIT and _is_too_deep(raw))


def _is_too_deep(raw: bytes) -> bool:
    """By the brackets of valid JSON, in a fifth of the time that a walk through its values takes."""
    marks = _without_escaped_quotes(raw).translate(_ONE_BRACKET, _NO_MARK)
    brackets = _TEXT.sub(b"", marks.replace(b'""', b""))  # few texts have brackets
    for _ in range(DEPTH_LIMIT):
        brackets = brackets.replace(b"[]", b"")  # the innermost level
    return bool(brackets)


def _walk(value: Any) -> None:
    """Looks at every part of a decoded value with a stack of our own, not the interpreter's.

    Where a part lies is put together only for a refusal: there may be many parts.
    """
    place: list[str | int] = []
    levels: list[Iterator[tuple[str | int, Any]]] = [iter([("body", value)])]
    while levels:
        for name, part in levels[-1]:
            if isinstance(part, str):
                if wrong := _unstorable(part):
                    raise invalid((*place, name), f"Must not contain {wrong}.")
            elif isinstance(part, (dict, list)):
                place.append(name)
                levels.append(_parts_of(part, place))
                break
        else:
            levels.pop()
            del place[-1:]


def _parts_of(part: dict[str, Any] | list[Any], place: list[str | int]) -> Iterator[tuple[str | int, Any]]:
    """The parts of an object or a list with their names, which are looked at here, and so is how deep it lies."""
    if len(place) > DEPTH_LIMIT:
        raise invalid(("body",), f"Nested deeper than {DEPTH_LIMIT} levels.")
    if isinstance(part, list):
        return iter(enumerate(part))
    for name in part:
        if wrong := _unstorable(name):
            raise invalid(tuple(place), f"A name must not contain {wrong}.")
    return iter(part.items())


def _unstorable(text: str) -> str:
    """What in a text no database can hold, in words; empty where there is nothing of the kind."""
    if "\0" in text:
        return "the NUL character"
    return "half of a surrogate pair" if _SURROGATE.search(text) else ""
