"""Quicker ways for two kinds of values that psycopg and Django convert by regular expressions. The values are the same."""

from __future__ import annotations

import datetime as dt
from typing import Any

from django.db.backends.postgresql.psycopg_any import BaseTzLoader
from psycopg.abc import Buffer
from psycopg.adapt import AdaptersMap, Dumper, PyFormat
from psycopg.postgres import types
from psycopg.types.array import ListBinaryDumper, ListDumper


class MomentLoader(BaseTzLoader):
    """Reads a `timestamptz` in C: most of our rows have several."""

    timezone = dt.UTC

    def load(self, data: Buffer) -> dt.datetime:
        """What is not ISO 8601, such as `infinity`, is left to Django's and has its error."""
        try:
            return dt.datetime.fromisoformat(str(data, "ascii")).astimezone(dt.UTC)
        except ValueError:
            return super().load(data)


class ArrayDumper(ListDumper):
    """Sends an array of jsonb in binary, as `bulk_create` makes one of each such column.

    In text each quotation mark is escaped by a call of its own, which takes five times as long as to write the JSON.
    """

    def upgrade(self, obj: list[Any], format: PyFormat) -> Dumper:  # noqa: A002  psycopg's name
        """The dumper for a list of such items."""
        dumper = super().upgrade(obj, format)
        if format is PyFormat.AUTO and dumper.oid == types["jsonb"].array_oid:
            return ListBinaryDumper(self.cls, self.connection).upgrade(obj, PyFormat.BINARY)
        return dumper


def register(adapters: AdaptersMap) -> None:
    """Have a connection use them."""
    adapters.register_loader("timestamptz", MomentLoader)
    adapters.register_dumper(list, ArrayDumper)
