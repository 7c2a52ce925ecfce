"""Rows in the API's answers."""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC
from functools import cache
from operator import attrgetter
from typing import Any, NamedTuple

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
    many times as long. So `data` holds times and UUIDs, not their texts.
    """

    def to_representation(self, row: Model) -> dict[str, Any]:
        """All fields in their order; none is left out. All requests share them, so none knows of a context."""
        layout = _layout_of(type(self))
        shown = layout.blank.copy()
        shown.update(zip(layout.columns, layout.read(row), strict=True))
        for name in layout.moments:
            if shown[name] is not None:
                shown[name] = shown[name].astimezone(UTC)
        for name, field in layout.others.items():
            if name in layout.columns and shown[name] is None:
                continue
            value = field.get_attribute(row)
            shown[name] = None if value is None else field.to_representation(value)
        return shown


class _Layout(NamedTuple):
    """`columns`: the fields that stand for one column, which `read` takes from a row at once; of a relation it is the key.
    `others`: those that are not plain, and have to be asked unless their column is null.
    """

    blank: dict[str, Any]
    columns: dict[str, str]
    read: Callable[[Model], tuple[Any, ...]]
    moments: list[str]
    others: dict[str, serializers.Field]


@cache
def _layout_of(serializer: type[RowSerializer]) -> _Layout:
    fields = serializer().fields
    attnames = {
        name: column.attname
        for column in serializer.Meta.model._meta.concrete_fields  # noqa: SLF001  Django documents it
        for name in (column.name, column.attname)
    }
    columns = {name: attnames[field.source] for name, field in fields.items() if field.source in attnames}
    plain = [
        name
        for name, column in columns.items()
        if fields[name].source == column and type(fields[name]) in _PLAIN
    ]
    assert len(columns) > 1, "of one name attrgetter makes no tuple"
    return _Layout(
        blank=dict.fromkeys(fields),
        columns=columns,
        read=attrgetter(*columns.values()),
        moments=[name for name in plain if type(fields[name]) is serializers.DateTimeField],
        others={name: field for name, field in fields.items() if name not in plain},
    )
