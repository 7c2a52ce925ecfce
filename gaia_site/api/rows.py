"""Rows in the API's answers."""

from __future__ import annotations

from datetime import UTC, datetime
from functools import cached_property
from typing import Any

from django.db.models import Model
from rest_framework import serializers

from gaia_site.api.endpoint import the_one

_PLAIN = (
    serializers.BooleanField,
    serializers.CharField,
    serializers.ChoiceField,
    serializers.DateTimeField,
    serializers.FloatField,
    serializers.IntegerField,
    serializers.JSONField,
    serializers.UUIDField,
)


class RowSerializer(serializers.ModelSerializer):
    """Shows a row, and leaves plain columns to the renderer: it writes the same JSON as their fields, which take
    four times as long. So `data` holds times and UUIDs, not their texts.
    """

    def to_representation(self, row: Model) -> dict[str, Any]:
        """All fields in their order; none is left out. All requests share them, so none knows of a context."""
        shown = {}
        for name, field, is_plain in the_one(type(self))._shown:  # noqa: SLF001  of this very class
            value = getattr(row, field.source) if is_plain else field.get_attribute(row)
            if isinstance(value, datetime):
                value = value.astimezone(UTC)
            shown[name] = value if is_plain or value is None else field.to_representation(value)
        return shown

    @cached_property
    def _shown(self) -> list[tuple[str, serializers.Field, bool]]:
        columns = {column.attname for column in self.Meta.model._meta.concrete_fields}  # noqa: SLF001  Django documents it
        return [
            (name, field, field.source in columns and type(field) in _PLAIN)
            for name, field in self.fields.items()
        ]
