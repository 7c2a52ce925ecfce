"""The OpenAPI document at /api/schema, and a reference page that needs no scripts or external resources."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from functools import cache
from typing import Any

import msgspec
import yaml
from django.http import HttpRequest, HttpResponse
from django.template.loader import render_to_string
from django.views.generic import View
from drf_spectacular.generators import SchemaGenerator

from gaia_site.api.schema import DESCRIPTION, NOUNS

VERBS = ("get", "post", "put", "patch", "delete")
ALTERNATIVES = ("oneOf", "anyOf", "allOf")
INTEGER_COLUMN_MAX = 2**31 - 1


@cache
def schema() -> dict[str, Any]:
    """Return the OpenAPI 3.1 document as plain data. It depends only on the code, so it is cached."""
    document = SchemaGenerator().get_schema(request=None, public=True)
    document["info"]["description"] = DESCRIPTION
    document["tags"] = [{"name": name, "description": about} for name, about in NOUNS.items()]
    return msgspec.json.decode(msgspec.json.encode(document, enc_hook=str))


@cache
def _encoded(*, is_yaml: bool) -> bytes:
    if is_yaml:
        return yaml.safe_dump(schema(), sort_keys=False, allow_unicode=True).encode()
    return msgspec.json.encode(schema())


class SchemaView(View):
    """The document as JSON, or as YAML with `?format=yaml`."""

    def get(self, request: HttpRequest) -> HttpResponse:
        """Return the document. It is public, as it contains nothing beyond the documentation."""
        is_yaml = request.GET.get("format") == "yaml"
        kind = "application/yaml" if is_yaml else "application/vnd.oai.openapi+json; charset=utf-8"
        return HttpResponse(_encoded(is_yaml=is_yaml), content_type=kind)


@dataclass(frozen=True, slots=True)
class Field:
    """A row in a table of fields or parameters. `objects` names the object types that it may contain."""

    name: str
    kind: str
    is_required: bool
    about: str
    default: str
    objects: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Shape:
    """A named object type that fields refer to."""

    name: str
    about: str
    fields: tuple[Field, ...]


@dataclass(frozen=True, slots=True)
class Answer:
    """One response of an operation."""

    status: str
    about: str
    fields: tuple[Field, ...] = ()
    objects: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Operation:
    """One call as the page shows it."""

    anchor: str
    verb: str
    path: str
    summary: str
    about: str
    parameters: tuple[Field, ...] = ()
    body: tuple[Field, ...] = ()
    answers: tuple[Answer, ...] = ()
    errors: tuple[Answer, ...] = ()
    body_objects: tuple[str, ...] = ()


@dataclass(slots=True)
class Section:
    """The operations under one tag."""

    name: str
    about: str
    operations: list[Operation] = field(default_factory=list)


def sections(document: Mapping[str, Any]) -> list[Section]:
    """Group the document's operations by tag, in the order of its tags."""
    found = {tag["name"]: Section(tag["name"], tag["description"]) for tag in document["tags"]}
    for path, item in document["paths"].items():
        for verb in VERBS:
            if verb in item:
                found[item[verb]["tags"][0]].operations.append(_operation(document, path, verb, item[verb]))
    return list(found.values())


def shapes(document: Mapping[str, Any], shown: list[Section]) -> list[Shape]:
    """Return the object types that the sections link to, directly or indirectly, sorted by name."""
    calls = [call for section in shown for call in section.operations]
    wanted = [name for call in calls for name in call.body_objects]
    for call in calls:
        answers = (*call.answers, *call.errors)
        holders: tuple[Answer | Field, ...] = (
            *answers,
            *call.body,
            *(one for answer in answers for one in answer.fields),
        )
        wanted += [name for holder in holders for name in holder.objects]
    found: dict[str, Shape] = {}
    while wanted:
        if (name := wanted.pop()) not in found:
            spec = document["components"]["schemas"][name]
            found[name] = Shape(name, spec.get("description", ""), tuple(_fields(document, spec)))
            wanted += [inner for one in found[name].fields for inner in one.objects]
    return [found[name] for name in sorted(found)]


def _operation(document: Mapping[str, Any], path: str, verb: str, spec: Mapping[str, Any]) -> Operation:
    body = _content(spec.get("requestBody") or {})
    answers = [_answer(document, status, answer) for status, answer in sorted(spec["responses"].items())]
    return Operation(
        anchor=spec["operationId"],
        verb=verb.upper(),
        path=path,
        summary=spec.get("summary", ""),
        about=spec.get("description", ""),
        parameters=tuple(
            _field(document, one["name"], one["schema"] | one, is_required=one.get("required", False))
            for one in spec.get("parameters", [])
        ),
        body=tuple(_fields(document, body)),
        body_objects=_objects(document, body)[1:],
        answers=tuple(answer for answer in answers if answer.status.startswith("2")),
        errors=tuple(answer for answer in answers if not answer.status.startswith("2")),
    )


def _content(spec: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the schema of a request body or response, for its first media type."""
    first: Mapping[str, Any] = next(iter(spec.get("content", {}).values()), {})
    return first.get("schema", {})


def _answer(document: Mapping[str, Any], status: str, spec: Mapping[str, Any]) -> Answer:
    """Describe a response. A success lists its first alternative's fields and names the others.

    An error only names its object type.
    """
    shape = _content(spec)
    about = spec.get("description") or _resolved(document, shape).get("description", "")
    if not status.startswith("2"):
        return Answer(status, about, objects=_objects(document, shape))
    if shape.get("type") == "array":
        about = f"A list. {about}"
    return Answer(status, about, tuple(_fields(document, shape)), _objects(document, shape)[1:])


def _fields(document: Mapping[str, Any], shape: Mapping[str, Any]) -> Iterator[Field]:
    """Yield the top-level fields of an object, of a list's items, or of the first alternative."""
    shape = _resolved(document, shape)
    for name, inner in shape.get("properties", {}).items():
        yield _field(document, name, inner, is_required=name in shape.get("required", []))


def _field(document: Mapping[str, Any], name: str, shape: Mapping[str, Any], *, is_required: bool) -> Field:
    """Describe a field. If it has no description, use that of its enumeration or object type."""
    return Field(
        name,
        _kind(document, shape),
        is_required,
        about=shape.get("description") or _resolved(document, shape).get("description", ""),
        default=msgspec.json.encode(shape["default"]).decode() if "default" in shape else "",
        objects=_objects(document, shape),
    )


def _objects(document: Mapping[str, Any], shape: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the names of the object types that a value may be, directly or as a list or map of them."""
    if "$ref" in shape:
        name = shape["$ref"].rpartition("/")[2]
        named = document["components"]["schemas"][name]
        return (name,) if "properties" in named else _objects(document, named)
    inner = [one for keyword in ALTERNATIVES for one in shape.get(keyword, ())]
    inner += [shape[part] for part in ("items", "additionalProperties") if isinstance(shape.get(part), dict)]
    return tuple(dict.fromkeys(name for one in inner for name in _objects(document, one)))


def _resolved(document: Mapping[str, Any], shape: Mapping[str, Any]) -> Mapping[str, Any]:
    for _ in range(10):
        if "$ref" in shape:
            shape = document["components"]["schemas"][shape["$ref"].rpartition("/")[2]]
        elif shape.get("type") == "array":
            shape = shape.get("items", {})
        elif alternatives := shape.get("oneOf") or shape.get("anyOf") or shape.get("allOf"):
            shape = alternatives[0]
        else:
            break
    return shape


def _kind(document: Mapping[str, Any], shape: Mapping[str, Any]) -> str:
    """Describe a type in a few words."""
    if "$ref" in shape:
        return _kind(document, document["components"]["schemas"][shape["$ref"].rpartition("/")[2]])
    if "enum" in shape:
        return " · ".join(str(value) or '""' for value in shape["enum"])
    for keyword in ALTERNATIVES:
        if keyword in shape:
            return " or ".join(dict.fromkeys(_kind(document, inner) for inner in shape[keyword]))
    kinds = shape.get("type", "any")
    names = kinds if isinstance(kinds, list) else [kinds]
    named = [
        f"list of {_kind(document, shape.get('items', {}))}" if name == "array" else name for name in names
    ]
    return " or ".join(named) + (f" ({shape['format']})" if "format" in shape else "") + _bounds(shape)


def _bounds(shape: Mapping[str, Any]) -> str:
    """Describe a number's range or a string's length, omitting a range that only reflects a column's width."""
    if "minimum" in shape and shape.get("maximum", INTEGER_COLUMN_MAX) < INTEGER_COLUMN_MAX:
        return f", {shape['minimum']:,.10g} to {shape['maximum']:,.10g}"
    return f", up to {shape['maxLength']:,} characters" if "maxLength" in shape else ""


@cache
def _page() -> str:
    document = schema()
    shown = sections(document)
    return render_to_string(
        "api/docs.html", {"info": document["info"], "sections": shown, "shapes": shapes(document, shown)}
    )


class DocumentationView(View):
    """The HTML reference of every call, with its parameters, body and responses."""

    def get(self, request: HttpRequest) -> HttpResponse:
        """Return the page. It is the same for everyone and takes 0.2 s to render, so it is cached."""
        return HttpResponse(_page())
