"""Decoding of a fast-path body into msgspec types, with errors worded and located like those of a serializer."""

import re
from typing import Any

import msgspec

from gaia_site.api.bodies import any_json, check_values, decode_json, needs_text_check, unreadable
from gaia_site.problems import FieldError, invalid, validation


def decode(body: bytes, decoder: msgspec.json.Decoder) -> Any:
    """Decode `body` with a typed decoder, reporting errors with their location like the rest of the API."""
    check_values(body)
    try:
        value = _typed(body, decoder)
    except RecursionError as error:
        raise invalid(("body",), "Nested too deep.") from error
    except msgspec.ValidationError as error:
        raise validation([_located(str(error), decoder.type)]) from error
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise unreadable(body, error) from error
    if needs_text_check(body):
        decode_json(body)
    return value


def _typed(body: bytes, decoder: msgspec.json.Decoder) -> Any:
    try:
        return decoder.decode(body)
    except msgspec.ValidationError as error:
        if not str(error).startswith(("Expected `int`, got `float`", "Expected `int | null`, got `float`")):
            raise
    return msgspec.convert(_with_whole_numbers(any_json(body)), decoder.type)


def _with_whole_numbers(value: Any) -> Any:
    """Return `value` with whole floats converted to ints: JSON treats 17.0 as 17, but msgspec does not.

    Numbers beyond 64 bits stay floats. No field accepts such an integer, and 1e23 would become
    99999999999999991611392.
    """
    match value:
        case float():
            return int(value) if value.is_integer() and abs(value) < 2**63 else value
        case dict():
            return {name: _with_whole_numbers(item) for name, item in value.items()}
        case list():
            return [_with_whole_numbers(item) for item in value]
    return value


# The length is bounded because the message also quotes unknown field names, which could imitate a huge path.
_PATH_END = re.compile(r" - at `\$(?P<path>[^`]{0,200})`\Z")
_PATH_PART = re.compile(r"\.([^.\[\]]+)|\[(\d{1,9})\]|\[\.\.\.\]")
_FIELD = re.compile(r"^Object (?P<what>missing required|contains unknown) field `(?P<name>.*)`$", re.DOTALL)
_FIELD_MSG = {"missing required": "This field is required.", "contains unknown": "Unknown field."}
_SHAPE = re.compile(
    r"^Expected `str` matching regex '\\+A(?:\(\?:(?P<words>[\w|]+)\)|\[(?P<letters>.+)\]\+)\\+Z'$"
)


def _located(text: str, wanted: Any) -> FieldError:
    """Convert a msgspec message such as "… - at `$.completions[3].id`" to a FieldError.

    A missing or unknown field becomes part of the location. `wanted` is the type of the whole body.
    """
    match = _PATH_END.search(text)
    msg, path = (text[: match.start()], match["path"]) if match else (text, "")
    loc = tuple(int(index) if index else name for name, index in _PATH_PART.findall(path) if index or name)
    field = _FIELD.match(msg)
    if field is not None:
        known = getattr(wanted, "__struct_fields__", ())
        is_top_level = known and not loc and field["what"] == "contains unknown"
        hint = f" Known here: {', '.join(known)}." if is_top_level else ""
        return FieldError(("body", *loc, field["name"]), _FIELD_MSG[field["what"]] + hint)
    return FieldError(("body", *loc), _readable(msg))


def _readable(msg: str) -> str:
    """Reword a msgspec message that quotes a regular expression, so that a person can read it."""
    shape = _SHAPE.match(msg)
    if shape is None:
        return msg + "."
    if shape["words"]:
        return f"Must be one of {shape['words'].replace('|', ', ')}."
    return f"Only characters of {shape['letters']} are allowed."
