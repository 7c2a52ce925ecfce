"""Fields and filters of the API: a value comes as what it is, and what it may be is named where it is not."""

from __future__ import annotations

from typing import Any

from django import forms
from django.db.models import TextChoices
from django_filters import ChoiceFilter, NumberFilter, TypedChoiceFilter
from rest_framework import serializers
from rest_framework.validators import ProhibitSurrogateCharactersValidator


class _NoSurrogates(ProhibitSurrogateCharactersValidator):
    """DRF's looks at each letter in Python."""

    def __call__(self, value: str) -> None:
        if not value.isascii():
            super().__call__(value)


class StrictCharField(serializers.CharField):
    """Text that must come as text: numbers and booleans are not converted, spaces not trimmed."""

    def __init__(self, **options: Any) -> None:
        super().__init__(trim_whitespace=False, **options)
        self.validators[self.validators.index(ProhibitSurrogateCharactersValidator())] = _NoSurrogates()

    def to_internal_value(self, data: Any) -> str:
        """The text as it came."""
        if not isinstance(data, str):
            self.fail("invalid")
        return super().to_internal_value(data)


class StrictIntegerField(serializers.IntegerField):
    """A whole number that must come as a JSON number."""

    def to_internal_value(self, data: Any) -> int:
        """Refuses text, booleans and fractions."""
        if isinstance(data, bool) or not isinstance(data, int | float) or data != data // 1:
            self.fail("invalid")
        return super().to_internal_value(int(data))


class BoundedListField(serializers.ListField):
    """A list that is refused for its length before its items are judged: a body may have half a million."""

    def run_child_validation(self, data: list[Any]) -> list[Any]:
        """The items as their field has them."""
        if len(data) > self.max_length:
            self.fail("max_length", max_length=self.max_length)
        return super().run_child_validation(data)


def choices_filter(choices: type[TextChoices], **options: Any) -> ChoiceFilter:
    """Equality with one of the values; another value is a validation error that names them."""
    known = ", ".join(choices.values)
    return ChoiceFilter(
        choices=choices.choices, error_messages={"invalid_choice": f"Must be one of {known}."}, **options
    )


class WholeNumberFilter(NumberFilter):
    """A filter by a whole number; its parent takes fractions too."""

    field_class = forms.IntegerField


class Flag(TypedChoiceFilter):
    """`true` or `false`, also as `1` and `0`; anything else is a validation error."""

    def __init__(self, **options: Any) -> None:
        super().__init__(
            choices=[("true", "true"), ("false", "false"), ("1", "true"), ("0", "false")],
            coerce=lambda text: text in ("true", "1"),
            error_messages={"invalid_choice": "Must be true or false."},
            **options,
        )
