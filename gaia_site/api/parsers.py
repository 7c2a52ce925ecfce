"""The API's JSON parser, JSON renderer and content negotiation."""

from collections.abc import Mapping
from typing import IO, Any

import msgspec
from django.utils.functional import Promise
from rest_framework.negotiation import BaseContentNegotiation
from rest_framework.parsers import BaseParser
from rest_framework.renderers import BaseRenderer
from rest_framework.request import Request

from gaia_site.api.bodies import (
    LIMIT_BYTES,
    check_declared_size,
    check_student_body_size,
    decode_json,
    inflate,
    values_in,
)
from gaia_site.api.throttling import StudentBudget
from gaia_site.keys import Principal


class StrictJSONParser(BaseParser):
    """A parser for `application/json`, optionally gzipped, within the limits of :mod:`gaia_site.api.bodies`.

    It leaves the decompressed bytes in `request.json_bytes`, for the idempotency check to compare.
    """

    media_type = "application/json"

    def parse(
        self, stream: IO[bytes], media_type: str | None, parser_context: Mapping[str, Any] | None
    ) -> Any:
        """Read and decode the body, charging it to a student's `StudentBudget` if one sent it."""
        request = (parser_context or {})["request"]
        body = read(stream, request)
        if pupil := _pupil_of(request):
            StudentBudget("api", app_name=pupil.app_name, student_id=pupil.student_id).spend(
                values=values_in(body)
            )
        request.json_bytes = body
        return decode_json(body)


def read(stream: IO[bytes], request: Request) -> bytes:
    """Return the decompressed body, reading at most one byte more than the limit."""
    check_declared_size(request.META.get("CONTENT_LENGTH"))
    raw = stream.read(LIMIT_BYTES + 1)
    body = inflate(raw, request.META.get("HTTP_CONTENT_ENCODING", ""))
    if _pupil_of(request):
        check_student_body_size(body)
    return body


def _pupil_of(request: Request) -> Principal | None:
    # Not `request.auth`: the CSRF check of a login parses the body, and would start authenticating again.
    caller = getattr(request, "_auth", None)
    return caller if isinstance(caller, Principal) and caller.is_pupil else None


def _plain(value: Any) -> Any:
    if isinstance(value, Promise):
        return str(value)
    raise TypeError(f"{type(value).__name__} has no JSON form")


class FastJSONRenderer(BaseRenderer):
    """A renderer for compact UTF-8 JSON, with times in RFC 3339 and `Z` for UTC."""

    media_type = "application/json"
    format = "json"
    charset = None

    def render(
        self,
        data: Any,
        accepted_media_type: str | None = None,
        renderer_context: Mapping[str, Any] | None = None,
    ) -> bytes:
        """Encode `data`, or return an empty body for a 204."""
        if data is None and (renderer_context or {})["response"].status_code == 204:
            return b""
        return msgspec.json.encode(data, enc_hook=_plain)


class JSONWhateverIsAccepted(BaseContentNegotiation):
    """Content negotiation that ignores Accept and always responds with JSON, instead of a puzzling 406."""

    def select_parser(self, request: Request, parsers: list[BaseParser]) -> BaseParser | None:
        """Return the parser for the body's media type, assuming JSON if none is declared."""
        declared = (request.content_type or "application/json").partition(";")[0].strip().lower()
        return next((parser for parser in parsers if parser.media_type == declared), None)

    def select_renderer(
        self, request: Request, renderers: list[BaseRenderer], format_suffix: str | None = None
    ) -> tuple[BaseRenderer, str]:
        """Return the first renderer."""
        return renderers[0], renderers[0].media_type
