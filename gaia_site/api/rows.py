"""Rows in the API's answers."""

from __future__ import annotations

from datetime import UTC, datetime
from functools import cache
from typing import Any

from django.db.models import Model
from rest_framework import serializers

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
        """All fields in their order; none is left out."""
        shown = {}
        for name, field, is_plain in self._shown():
            value = getattr(row, field.source) if is_plain else field.get_attribute(row)
            if isinstance(value, datetime):
                value = value.astimezone(UTC)
            shown[name] = value if is_plain or value is None else field.to_representation(value)
        return shown

    @classmethod
    @cache
    def _shown(cls) -> list[tuple[str, serializers.Field, bool]]:
        """Once for all requests, so no field knows of a context: to make them takes longer than to read the row."""
        columns = {column.attname for column in cls.Meta.model._meta.concrete_fields}  # noqa: SLF001  Django documents it
        return [
            (name, field, field.source in columns and type(field) in _PLAIN)
            for name, field in cls().fields.items()
        ]
