"""Fast serialization of model rows for API responses."""

from collections.abc import Callable
from datetime import UTC
from operator import attrgetter
from typing import Any, NamedTuple

from django.db.models import Model
from rest_framework import serializers

from gaia_site.api.endpoint import cached_per_class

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
    """A ModelSerializer that passes plain columns straight to the renderer.

    The JSON is the same as from DRF's fields, which are many times slower. As a result, `data` holds
    datetimes and UUIDs rather than strings.
    """

    def to_representation(self, row: Model) -> dict[str, Any]:
        """Return every field, in order. All requests share the field objects, so they have no context."""
        layout = _layout_of(type(self))
        data = layout.blank.copy()
        data.update(zip(layout.columns, layout.read(row), strict=True))
        for name in layout.moments:
            if data[name] is not None:
                data[name] = data[name].astimezone(UTC)
        for name, field in layout.others.items():
            if name in layout.columns and data[name] is None:
                continue
            value = field.get_attribute(row)
            data[name] = None if value is None else field.to_representation(value)
        return data


class _Layout(NamedTuple):
    """The precomputed plan for serializing a row.

    - `columns`: the fields that map to a single column (for a relation, its key). `read` gets them all at
      once.
    - `moments`: the plain datetime fields, which are converted to UTC.
    - `others`: the fields that are not plain, and go through DRF unless their column is null.
    """

    blank: dict[str, Any]
    columns: dict[str, str]
    read: Callable[[Model], tuple[Any, ...]]
    moments: list[str]
    others: dict[str, serializers.Field]


@cached_per_class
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
    assert len(columns) > 1, "attrgetter returns a tuple only for two or more names"
    return _Layout(
        blank=dict.fromkeys(fields),
        columns=columns,
        read=attrgetter(*columns.values()),
        moments=[name for name in plain if type(fields[name]) is serializers.DateTimeField],
        others={name: field for name, field in fields.items() if name not in plain},
    )
