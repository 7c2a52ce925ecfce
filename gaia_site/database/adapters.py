"""Faster, equivalent adapters for two types that psycopg and Django convert with regular expressions."""

import datetime as dt
from typing import Any

from django.db.backends.postgresql.psycopg_any import BaseTzLoader
from psycopg.abc import Buffer
from psycopg.adapt import AdaptersMap, PyFormat
from psycopg.postgres import types
from psycopg.types.array import BaseListDumper, ListBinaryDumper, ListDumper


class TimestamptzLoader(BaseTzLoader):
    """A `timestamptz` loader that uses Python's C parser. Most of our rows have several such columns."""

    timezone = dt.UTC

    def load(self, data: Buffer) -> dt.datetime:
        """Parse ISO 8601, and leave anything else, such as `infinity`, to Django's loader and its error."""
        try:
            return dt.datetime.fromisoformat(str(data, "ascii")).astimezone(dt.UTC)
        except ValueError:
            return super().load(data)


class ArrayDumper(ListDumper):
    """A list dumper that sends jsonb arrays in binary. `bulk_create` sends one for each jsonb column.

    The text format escapes each quotation mark in a separate call, which takes five times as long as encoding
    the JSON.
    """

    def upgrade(self, obj: list[Any], format: PyFormat) -> BaseListDumper:  # noqa: A002  psycopg's name
        """Return the dumper for the items of `obj`, switching to binary for jsonb."""
        dumper = super().upgrade(obj, format)
        if format is PyFormat.AUTO and dumper.oid == types["jsonb"].array_oid:
            return ListBinaryDumper(self.cls, self.connection).upgrade(obj, PyFormat.BINARY)
        return dumper


def register(adapters: AdaptersMap) -> None:
    """Register both adapters with a connection."""
    adapters.register_loader("timestamptz", TimestamptzLoader)
    adapters.register_dumper(list, ArrayDumper)
