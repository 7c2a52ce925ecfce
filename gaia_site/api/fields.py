"""Strict serializer fields and filters, which do not coerce types and say what is allowed in their errors."""

from typing import Any

from django import forms
from django.db.models import TextChoices
from django_filters import ChoiceFilter, NumberFilter, TypedChoiceFilter
from rest_framework import serializers
from rest_framework.validators import ProhibitSurrogateCharactersValidator


class _NoSurrogates(ProhibitSurrogateCharactersValidator):
    """DRF's validator with a shortcut for ASCII, since it checks each character in Python."""

    def __call__(self, value: str) -> None:
        if not value.isascii():
            super().__call__(value)


class StrictCharField(serializers.CharField):
    """A string field that neither converts numbers and booleans nor trims whitespace."""

    def __init__(self, **options: Any) -> None:
        super().__init__(trim_whitespace=False, **options)
        self.validators[self.validators.index(ProhibitSurrogateCharactersValidator())] = _NoSurrogates()

    def to_internal_value(self, data: Any) -> str:
        """Reject anything but a string."""
        if not isinstance(data, str):
            self.fail("invalid")
        return super().to_internal_value(data)


class StrictIntegerField(serializers.IntegerField):
    """An integer that must be sent as a JSON number."""

    def to_internal_value(self, data: Any) -> int:
        """Reject strings, booleans and fractions."""
        if isinstance(data, bool) or not isinstance(data, int | float) or data != data // 1:
            self.fail("invalid")
        return super().to_internal_value(int(data))


class BoundedListField(serializers.ListField):
    """A list whose length is checked before its items, of which a body may have half a million."""

    def run_child_validation(self, data: list[Any]) -> list[Any]:
        """Check the length, then validate the items."""
        if len(data) > self.max_length:
            self.fail("max_length", max_length=self.max_length)
        return super().run_child_validation(data)


def choices_filter(choices: type[TextChoices], **options: Any) -> ChoiceFilter:
    """Return an equality filter for `choices`, whose validation error lists the allowed values."""
    known = ", ".join(choices.values)
    return ChoiceFilter(
        choices=choices.choices, error_messages={"invalid_choice": f"Must be one of {known}."}, **options
    )


class WholeNumberFilter(NumberFilter):
    """An integer filter. Its base class also accepts fractions."""

    field_class = forms.IntegerField


class Flag(TypedChoiceFilter):
    """A boolean filter that accepts only `true`, `false`, `1` and `0`."""

    def __init__(self, **options: Any) -> None:
        super().__init__(
            choices=[("true", "true"), ("false", "false"), ("1", "true"), ("0", "false")],
            coerce=lambda text: text in ("true", "1"),
            error_messages={"invalid_choice": "Must be true or false."},
            **options,
        )
