"""Time bucketing in SQL: TimescaleDB's `time_bucket` on a hypertable, and PostgreSQL's `date_bin` otherwise.

Both use the same origin, so a timestamp falls into the same bucket with either kind of storage.
"""

import datetime as dt
from functools import cache

from django.db.models import DateTimeField, F, Func, Value
from timescale.db.models.expressions import TimeBucket

from usability.storage import partitions

# TimescaleDB's default origin for buckets shorter than a month. It is a Monday.
ORIGIN = dt.datetime(2000, 1, 3, tzinfo=dt.UTC)


class DateBin(Func):
    """`date_bin(stride, timestamp, origin)` of PostgreSQL 14 and later."""

    function = "date_bin"
    output_field = DateTimeField()

    def __init__(self, field: str, length: dt.timedelta) -> None:
        super().__init__(Value(length), F(field), Value(ORIGIN, output_field=DateTimeField()))


def bucket_start(length_s: int, *, field: str = "timestamp", hypertable: bool | None = None) -> Func:
    """Return an expression for the start of the `length_s`-second bucket that contains a metric's `field`.

    If `hypertable` is None, the kind of storage is looked up in the database.
    """
    if hypertable if hypertable is not None else _is_hypertable():
        return TimeBucket(field, f"{length_s} seconds")
    return DateBin(field, dt.timedelta(seconds=length_s))


@cache
def _is_hypertable() -> bool:
    """Return whether the metrics are in a hypertable. Cached, because a migration decides that once."""
    return not partitions.is_native()
