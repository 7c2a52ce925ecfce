"""Size limits, decompression and JSON decoding for request bodies, shared by all API entry points and forms.

A body is rejected by raising :class:`~gaia_site.problems.Problem`.
"""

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
"""Maximum body size, both as sent and after decompression."""

PUPIL_LIMIT_BYTES = 64 * 1024
"""Maximum decompressed body from a student's browser. Browsers send no more than this when a page unloads."""

BATCH_LIMIT = 5_000
"""Maximum number of items in a batch."""

DEPTH_LIMIT = 64
"""Maximum nesting of arrays and objects.

Deeper JSON is legal but useless, and every later reader (PostgreSQL, a browser, a recursive encoder) has its
own limit.
"""

VALUES_LIMIT = 500_000
"""Maximum number of values in a JSON body.

Millions of values compress to a few kilobytes, yet each takes up to a hundred bytes of memory once decoded.
"""

ESCAPES_LIMIT = 200_000
"""Maximum number of percent-escapes and non-ASCII bytes in an HTML form. A thousand Chinese names have 30,000.

Django decodes them one by one, and five million take a gigabyte of memory.
"""

_NO_ESCAPE = bytes(range(128)).replace(b"%", b"")
_ESCAPED_SURROGATE = re.compile(rb"\\u[dD][89a-fA-F]")
_SURROGATE = re.compile("[\ud800-\udfff]")
_TEXT_OR_EXPONENT = re.compile(rb'"[^"]*"|e[+-]?(\d+)')
_TEXT = re.compile(rb'"[^"]*"')
_ONE_BRACKET = bytes.maketrans(b"{}", b"[]")
_NON_STRUCTURAL_BYTES = bytes(range(256)).translate(None, b'"[]{}')
_GZIP_WBITS = 31


def too_large(what: str = "The body", limit: str = "5 MiB") -> Problem:
    """Return the 413 problem for a body or batch that is over its limit."""
    return Problem("payload-too-large", f"{what} is larger than {limit}; send less at a time.")


def check_batch(items: Sized) -> None:
    """Raise `payload-too-large` if the batch has more than BATCH_LIMIT items."""
    if len(items) > BATCH_LIMIT:
        raise too_large("The batch", f"{BATCH_LIMIT:,} items")


def check_declared_size(content_length: str | None, limit_bytes: int = LIMIT_BYTES) -> None:
    """Reject a body whose Content-Length is invalid or too large, before reading any of it."""
    if not content_length:
        return
    if not content_length.isascii() or not content_length.isdigit():
        raise invalid(("header", "content-length"), "Must be a number of bytes.")
    if float(content_length) > limit_bytes:  # `int` raises on thousands of digits, even zeros
        raise too_large()


def is_gzip(content_encoding: str) -> bool:
    """Return whether this Content-Encoding names gzip, the only compression that `inflate` accepts."""
    return content_encoding.strip().lower() in ("gzip", "x-gzip")


def inflate(raw: bytes, content_encoding: str, limit_bytes: int = LIMIT_BYTES) -> bytes:
    """Return the decompressed body. Raises as soon as it exceeds `limit_bytes`, which defuses gzip bombs."""
    if len(raw) > limit_bytes:
        raise too_large()
    encoding = content_encoding.strip().lower()
    if encoding in ("", "identity"):
        return raw
    if not is_gzip(encoding):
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
        raise too_large("The decompressed body")
    if not stream.eof or stream.unused_data:
        raise invalid(("body",), "Not valid gzip: it is truncated or has trailing bytes.")
    return body


def check_student_body_size(body: bytes) -> None:
    """Raise `payload-too-large` if the body is over the limit for a student's browser."""
    if len(body) > PUPIL_LIMIT_BYTES:
        raise too_large(limit=f"{PUPIL_LIMIT_BYTES // 1024} KiB")


class PlainRequest(ASGIRequest):
    """A request that hides the parameters of its Content-Type from Django. They remain available in `headers`.

    Django would parse them in the event loop (a second for crafted ones), cache every charset name forever,
    and accept any codec as a charset: hex fails, and punycode takes minutes. As a result, forms are always
    UTF-8. Multipart forms are rejected for lack of a boundary, which is intended: no page sends one, and each
    part has such headers too. Django's test client does not use this class.
    """

    def __init__(self, scope: Mapping[str, Any], body_file: IO[bytes]) -> None:
        super().__init__(scope, body_file)
        # A chunked body has no Content-Length, and DRF would treat it as empty.
        self.META["CONTENT_LENGTH"] = str(body_file.seek(0, os.SEEK_END))
        body_file.seek(0)

    def _set_content_type_params(self, meta: dict[str, Any]) -> None:
        if ";" in meta.get("CONTENT_TYPE", ""):
            self.headers = HttpHeaders(meta)
            meta["CONTENT_TYPE"] = meta["CONTENT_TYPE"].partition(";")[0]
        super()._set_content_type_params(meta)


class BoundedForms(MiddlewareMixin):
    """Middleware that limits forms. It must precede the CSRF check, which parses a form before authentication."""

    def process_view(self, request: HttpRequest, view: Callable[..., Any], *_: Any) -> HttpResponse | None:
        """Return a 413 for a form with too many escapes, which Django would be slow to parse."""
        if is_api(request) and getattr(view, "csrf_exempt", False):
            return None
        is_form = request.content_type == "application/x-www-form-urlencoded"
        if is_form and len(request.body.translate(None, _NO_ESCAPE)) > ESCAPES_LIMIT:
            return response(too_large("The form", f"{ESCAPES_LIMIT:,} escapes"), request.path)
        return None


def stored_bytes(encoded: bytes) -> int:
    """Estimate the size of JSON that we encoded when PostgreSQL returns it, with 1e308 or 1e-308 written out."""
    exponents = _TEXT_OR_EXPONENT.findall(_without_escaped_quotes(encoded))
    return len(encoded) + sum(map(int, filter(None, exponents)))


def _without_escaped_quotes(encoded: bytes) -> bytes:
    """Remove escaped quotes and backslashes from JSON, so that every remaining quote delimits a string.

    A regular expression that skipped escapes instead would use 120 bytes of memory for each.
    """
    return encoded.replace(b"\\\\", b"").replace(b'\\"', b"")


def _float(text: str) -> float:
    number = float(text)
    if math.isinf(number):
        raise ValueError("Number out of range")
    return number


def decoder_of(wanted: Any) -> msgspec.json.Decoder:
    """Return a decoder for untrusted JSON. Any `float` in the type `wanted` must have bounds.

    msgspec takes 35 µs to parse a number of 1e289 or more and holds the GIL meanwhile, up to 17 s for one
    body. Python's `float` takes 1 µs.
    """
    return msgspec.json.Decoder(wanted, float_hook=_float)


any_json = decoder_of(Any).decode
"""Decode any JSON without further checks. Raises msgspec's errors."""


def decode_json(raw: bytes) -> Any:
    """Decode a JSON body, requiring strict UTF-8, bounded depth, and no NaN, lone surrogate or NUL.

    If an object repeats a key, the last value wins.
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
    """Estimate from above the number of values in JSON: count commas and opening brackets, even in strings."""
    return len(raw) - len(raw.translate(None, b",[{"))


def check_values(raw: bytes) -> None:
    """Reject a JSON body with too many values, before decoding any."""
    if len(raw) > VALUES_LIMIT and values_in(raw) > VALUES_LIMIT:
        raise too_large("The body", f"{VALUES_LIMIT:,} values")


def unreadable(raw: bytes, error: Exception) -> Problem:
    """Return the problem for a body that msgspec could not decode, with the location of any lone surrogate.

    Only the standard library's decoder accepts lone surrogates, so it is used to find one, but only if the
    body contains a surrogate escape.
    """
    if raw.startswith((codecs.BOM_UTF8, codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):  # invisible in editors
        return invalid(("body",), "Not valid JSON: it begins with a byte order mark. Send UTF-8 without one.")
    if _ESCAPED_SURROGATE.search(raw):
        try:
            _walk(json.loads(raw))
        except Problem as problem:
            return problem
        except ValueError, RecursionError:
            pass
    return invalid(("body",), f"Not valid JSON: {error}.")


def check_text(raw: bytes, value: Any) -> None:
    """Reject NUL characters and deep nesting. `value` is walked only if `raw` may contain either."""
    if needs_text_check(raw):
        _walk(value)


def needs_text_check(raw: bytes) -> bool:
    """Return whether this JSON may contain something that `check_text` rejects."""
    return b"\\u0000" in raw or (raw.count(b"[") + raw.count(b"{") > DEPTH_LIMIT and _is_too_deep(raw))


def _is_too_deep(raw: bytes) -> bool:
    """Check the depth of valid JSON from its brackets alone, five times faster than walking the decoded value."""
    marks = _without_escaped_quotes(raw).translate(_ONE_BRACKET, _NON_STRUCTURAL_BYTES)
    brackets = _TEXT.sub(b"", marks.replace(b'""', b""))  # few strings contain brackets
    for _ in range(DEPTH_LIMIT):
        brackets = brackets.replace(b"[]", b"")  # removes the innermost level
    return bool(brackets)


def _walk(value: Any) -> None:
    """Validate every part of a decoded value, using an explicit stack instead of recursion.

    There may be many parts, so a part's location is built only when it is rejected.
    """
    loc: list[str | int] = []
    levels: list[Iterator[tuple[str | int, Any]]] = [iter([("body", value)])]
    while levels:
        for name, part in levels[-1]:
            if isinstance(part, str):
                if unstorable := _unstorable(part):
                    raise invalid((*loc, name), f"Must not contain {unstorable}.")
            elif isinstance(part, (dict, list)):
                loc.append(name)
                levels.append(_parts_of(part, loc))
                break
        else:
            levels.pop()
            del loc[-1:]


def _parts_of(part: dict[str, Any] | list[Any], loc: list[str | int]) -> Iterator[tuple[str | int, Any]]:
    """Return the (key or index, value) pairs of an object or list, after validating its depth and keys."""
    if len(loc) > DEPTH_LIMIT:
        raise invalid(("body",), f"Nested deeper than {DEPTH_LIMIT} levels.")
    if isinstance(part, list):
        return iter(enumerate(part))
    for name in part:
        if unstorable := _unstorable(name):
            raise invalid(tuple(loc), f"A name must not contain {unstorable}.")
    return iter(part.items())


def _unstorable(text: str) -> str:
    """Describe what PostgreSQL could not store in `text`, or return "" if there is nothing."""
    if "\0" in text:
        return "the NUL character"
    return "half of a surrogate pair" if _SURROGATE.search(text) else ""
