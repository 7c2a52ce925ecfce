"""Strict serializer fields for request bodies, and schema serializers generated from dataclasses."""

import dataclasses
import datetime as dt
import types
import typing
import uuid
from typing import Any

from django.core.validators import RegexValidator
from rest_framework import serializers

from gaia_site.api.fields import StrictCharField
from usability.api.shape_texts import SHAPE_TEXTS
from usability.ingest.decode import LINK_RULE, STUDENT_ID_LIMIT, can_be_linked
from usability.models import valid_id

SLUG_PATTERN = r"\A[a-z0-9_-]{1,50}\Z"
ABOUT_APP_NAME = (
    "The app's name: up to 50 ASCII letters, digits and `. _ : / -`. If your key belongs to an app, it "
    "must be that app."
)
ABOUT_PSEUDONYM = (
    "The pupil's pseudonym, never a real name: up to 50 ASCII letters, digits and `. _ : / -`. It must "
    "not be `.` or `..`, or contain either between slashes."
)


class IdField(StrictCharField):
    """An id of letters, digits and `. _ : / -`, which rules out free text."""

    def __init__(self, *, max_length: int, **options: Any) -> None:
        super().__init__(max_length=max_length, validators=[valid_id], **options)


class PseudonymField(IdField):
    """A student's pseudonym: an id that is also usable in the URL of the student's page."""

    def __init__(self) -> None:
        super().__init__(max_length=STUDENT_ID_LIMIT, help_text=ABOUT_PSEUDONYM)

    def to_internal_value(self, data: Any) -> str:
        """Validate the pseudonym by the same rule as a metric's `student_id`."""
        if not can_be_linked(student_id := super().to_internal_value(data)):
            raise serializers.ValidationError(LINK_RULE)
        return student_id


class NoteField(StrictCharField):
    """Free text written by a person. It is kept as sent and may be blank, but must not contain NUL."""

    def __init__(self, **options: Any) -> None:
        super().__init__(allow_blank=True, **options)


class SlugField(StrictCharField):
    """A slug of 1 to 50 characters from a-z, 0-9, `_` and `-`."""

    def __init__(self, **options: Any) -> None:
        validator = RegexValidator(SLUG_PATTERN, "Must be 1 to 50 characters from a-z, 0-9, _ and -.")
        super().__init__(max_length=50, validators=[validator], **options)


# ---------------------------------------------------------------- response schemas from dataclasses

# Names for resolving annotations, since a dataclass's module may import them only under TYPE_CHECKING.
_NAMES = {"datetime": dt.datetime, "date": dt.date, "dt": dt, "UUID": uuid.UUID, "uuid": uuid, "Any": Any}

_serializers: dict[Any, type[serializers.Serializer]] = {}

_PLAIN: dict[Any, type[serializers.Field]] = {
    str: serializers.CharField,
    int: serializers.IntegerField,
    float: serializers.FloatField,
    bool: serializers.BooleanField,
    dt.datetime: serializers.DateTimeField,
    dt.date: serializers.DateField,
    uuid.UUID: serializers.UUIDField,
}


def serializer_for(shape: type, *, name: str | None = None) -> type[serializers.Serializer]:
    """Build a serializer class that describes a frozen dataclass in the OpenAPI schema.

    It serves only as documentation. Responses encode the dataclass directly.
    """
    hints = typing.get_type_hints(shape, localns=_NAMES)
    about, texts = SHAPE_TEXTS[shape.__name__]
    assert texts.keys() <= hints.keys(), f"{shape.__name__} has no {texts.keys() - hints.keys()}"
    fields = {
        one.name: _field(hints[one.name], help_text=texts.get(one.name)) for one in dataclasses.fields(shape)
    }
    doc = {"__doc__": about}
    return type(f"{name or shape.__name__}Serializer", (serializers.Serializer,), doc | fields)


def _field(hint: Any, **options: Any) -> serializers.Field:
    origin, arguments = typing.get_origin(hint), typing.get_args(hint)
    if origin in (types.UnionType, typing.Union):
        inner = next(one for one in arguments if one is not type(None))
        return _field(inner, allow_null=True, **options)
    if origin in (tuple, list):
        if typing.get_origin(arguments[0]) is tuple:
            return serializers.ListField(child=serializers.ListField(), **options)
        child = _field(arguments[0])
        if isinstance(child, serializers.Serializer):
            return type(child)(many=True, **options)
        return serializers.ListField(child=child, **options)
    if origin is dict:
        return serializers.DictField(child=_field(arguments[1]), **options)
    if dataclasses.is_dataclass(hint):
        return _nested_serializer(hint)(**options)
    return _PLAIN.get(hint, serializers.JSONField)(**options)


def _nested_serializer(shape: Any) -> type[serializers.Serializer]:
    """Return the cached serializer for a nested dataclass, so that the schema defines each only once."""
    serializer = _serializers.get(shape)
    if serializer is None:
        # The suffix avoids a clash with a model serializer of the same name.
        serializer = _serializers[shape] = serializer_for(shape, name=f"{shape.__name__}Shape")
    return serializer
