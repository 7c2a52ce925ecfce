"""Parsers for the query parameters of the xAPI resources.

Each raises `InvalidValue` with the parameter's location if the value is invalid. Unless it says otherwise, it
returns None if the parameter is absent.
"""

import base64
import binascii
import datetime as dt
import uuid
from typing import Any

from gaia_site.api.bodies import decode_json
from gaia_site.problems import Problem
from usability.xapi import actors, values
from usability.xapi.values import InvalidValue
from usability.xapi.web import Call


def agent(call: Call, name: str = "agent", *, or_group: bool = False) -> dict[str, Any] | None:
    """Parse an agent in JSON, or also a group if `or_group` is set."""
    text = call.parameters.get(name)
    if text is None:
        return None
    try:
        found = decode_json(text.encode())
    except Problem as problem:
        raise InvalidValue(("query", name), "must be an agent in JSON") from problem
    return (actors.actor if or_group else actors.agent)(found, ("query", name))


def iri(call: Call, name: str) -> str | None:
    """Parse an IRI."""
    text = call.parameters.get(name)
    return None if text is None else values.iri(text, ("query", name))


def parse_uuid(call: Call, name: str) -> uuid.UUID | None:
    """Parse a UUID."""
    text = call.parameters.get(name)
    return None if text is None else uuid.UUID(values.uuid(text, ("query", name)))


def moment(call: Call, name: str) -> dt.datetime | None:
    """Parse a timestamp."""
    text = call.parameters.get(name)
    return None if text is None else values.moment(text, ("query", name))


def flag(call: Call, name: str) -> bool:
    """Parse `true` or `false`. The default is false."""
    text = call.parameters.get(name, "false")
    if text not in ("true", "false"):
        raise InvalidValue(("query", name), "must be true or false")
    return text == "true"


def whole_number(call: Call, name: str) -> int:
    """Parse a non-negative integer. The default is 0."""
    text = call.parameters.get(name, "0")
    if not (text.isascii() and text.isdigit() and len(text) < 10):
        raise InvalidValue(("query", name), "must be a whole number from 0 to 999999999")
    return int(text)


def bounded_string(call: Call, name: str, limit: int = 500) -> str | None:
    """Return a string of 1 to `limit` characters."""
    text = call.parameters.get(name)
    if text is not None and not 0 < len(text) <= limit:
        raise InvalidValue(("query", name), f"must have 1 to {limit} characters")
    return text


def parse_cursor(call: Call, name: str = "cursor") -> tuple[dt.datetime, int] | None:
    """Parse a pagination cursor into the `(stored, id)` of the previous page's last statement."""
    text = call.parameters.get(name)
    if text is None:
        return None
    try:
        stored_us, identity_text = base64.urlsafe_b64decode(text.encode() + b"==").split(b".")
        return dt.datetime.fromtimestamp(0, dt.UTC) + dt.timedelta(microseconds=int(stored_us)), int(
            identity_text
        )
    except (binascii.Error, ValueError, OverflowError) as error:
        raise InvalidValue(
            ("query", name), "not a valid cursor; use the URL in `more` from the previous page"
        ) from error


def encode_cursor(stored: dt.datetime, identity_number: int) -> str:
    """Encode a pagination cursor, as the inverse of `parse_cursor`."""
    stored_us = (stored - dt.datetime.fromtimestamp(0, dt.UTC)) // dt.timedelta(microseconds=1)
    return base64.urlsafe_b64encode(f"{stored_us}.{identity_number}".encode()).decode().rstrip("=")
