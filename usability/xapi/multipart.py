"""Parsing and building the multipart/mixed bodies that carry statements with their attachments.

See RFC 2046, section 5.1, and for the headers xAPI 1.0.3, part three, section 1.5.2. A body is limited to 5
MiB before it gets here, and may have at most `PARTS_LIMIT` parts.
"""

import re
import secrets
from collections.abc import Iterable
from dataclasses import dataclass, field

from usability.xapi.values import InvalidValue

PARTS_LIMIT = 500
HEADER_LIMIT_BYTES = 8_000

_BOUNDARY = re.compile(r"""boundary\s*=\s*(?:"([^"]{1,200})"|([^\s;"]{1,200}))""", re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class Part:
    """One part of a body. The header names of a parsed part are in lower case."""

    content: bytes
    headers: dict[str, str] = field(default_factory=dict)

    @property
    def content_type(self) -> str:
        """The media type without parameters, in lower case."""
        return self.headers.get("content-type", "").partition(";")[0].strip().lower()


def boundary_of(content_type: str) -> str:
    """Return the boundary parameter of a Content-Type. Raises `InvalidValue` if there is none."""
    found = _BOUNDARY.search(content_type)
    if found is None:
        raise InvalidValue(("header", "content-type"), "multipart/mixed needs a boundary")
    return found[1] or found[2]


def parse_parts(body: bytes, boundary: str) -> list[Part]:
    """Split a multipart body into its parts. Raises `InvalidValue` if it is malformed."""
    line = b"--" + boundary.encode("latin-1", "replace")
    pieces = (b"\r\n" + body).split(b"\r\n" + line)
    if len(pieces) < 3 or not pieces[-1].startswith(b"--"):
        raise InvalidValue(
            ("body",), "must open, separate and close its parts with the boundary given in Content-Type"
        )
    if len(pieces) - 2 > PARTS_LIMIT:
        raise InvalidValue(("body",), f"must have at most {PARTS_LIMIT} parts")
    return [_part(piece, ("body", index)) for index, piece in enumerate(pieces[1:-1])]


def _part(piece: bytes, loc: tuple[str | int, ...]) -> Part:
    rest = piece.lstrip(b" \t")
    if not rest.startswith(b"\r\n"):
        raise InvalidValue(loc, "there is no line break after the boundary")
    head, separator, content = rest.partition(b"\r\n\r\n")
    if not separator or len(head) > HEADER_LIMIT_BYTES:
        raise InvalidValue(loc, "a part needs headers, an empty line and its content")
    headers = {}
    for line in head.decode("latin-1").split("\r\n"):
        if line:
            name, colon, value = line.partition(":")
            if not colon:
                raise InvalidValue(loc, "a header line has no colon")
            headers[name.strip().lower()] = value.strip()
    return Part(content, headers)


def build_body(parts: Iterable[Part]) -> tuple[str, bytes]:
    """Return the Content-Type and the body of a multipart message with these parts."""
    boundary = secrets.token_hex(16)
    pieces: list[bytes] = []
    for part in parts:
        head = "".join(f"{name}: {value}\r\n" for name, value in part.headers.items())
        pieces.append(f"--{boundary}\r\n{head}\r\n".encode() + part.content + b"\r\n")
    pieces.append(f"--{boundary}--\r\n".encode())
    return f"multipart/mixed; boundary={boundary}", b"".join(pieces)
