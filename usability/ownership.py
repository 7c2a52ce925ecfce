"""Which worker detects in which partition: rows in PostgreSQL, fenced by an epoch.

A partition is taken by one UPDATE that finds the last owner's time over; it raises the epoch. Each
transaction of detection locks its partitions' rows and finds owner and epoch unchanged, or writes nothing:
an owner that was stopped for a while and wakes up again can do no harm. Workers tell each other that they
live by a row of their own, so that each takes its share and gives up what is above it.
"""

from __future__ import annotations

import datetime as dt
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING

from django.db import connection, transaction

from usability.models import DetectionWorker, StreamPartition
from usability.stream_partition import PARTITIONS

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping

# The clock of one part may be so much ahead of another's: beyond that, one has been set back.
CLOCK_AHEAD = dt.timedelta(minutes=5)
# Renewed every second; a worker that hangs, or whose host has vanished, is replaced four seconds after its last renewal.
RENEW_EVERY_S = 1.0
# Who holds nothing waits for somebody's time to pass, and may not be late.
ASK_EVERY_S = 0.25
LEASE = dt.timedelta(seconds=3.5)
# Within a transaction. Longer than the lease, for this is also done to a slow worker that nobody could replace.
HANGS_AFTER = "10s"


class Fenced(Exception):
    """Somebody else owns the partition now. Nothing was written."""


@dataclass(frozen=True, slots=True)
class Holding:
    """A partition held, by which epoch, and up to when its rows had been judged at the time it was taken."""

    partition: int
    epoch: int
    judged_until: dt.datetime | None


def renew(name: str, held: Collection[int], *, now: dt.datetime) -> dict[int, Holding]:
    """What the worker holds from now on, by partition: what it keeps of `held`, and free ones up to its share.

    What is above its share is let go, the highest first. The clock is the database's wherever two workers'
    clocks could disagree: a lease is over when PostgreSQL says so.
    """
    with _transaction():
        _make_rows()
        _live_on(name, now)
        _release_disconnected()
        share = _share()
        kept = _keep(name, sorted(held)[:share])
        _let_go(name, but=[holding.partition for holding in kept])
        taken = _take(name, share - len(kept))
    return {holding.partition: holding for holding in (*kept, *taken)}


def release(name: str) -> None:
    """Let everything go, for an orderly end: the others need not wait for the lease to pass."""
    with transaction.atomic():
        DetectionWorker.objects.filter(name=name).delete()
        StreamPartition.objects.filter(owner=name).update(owner="", until=None)


@contextmanager
def fenced(name: str, holdings: Collection[Holding]) -> Iterator[None]:
    """A transaction of detection, during which these partitions stay this worker's. Raises `Fenced`."""
    with _transaction(), connection.cursor() as cursor:
        cursor.execute(
            "SELECT partition, epoch FROM usability_streampartition WHERE partition = ANY(%s) AND owner = %s"
            " ORDER BY partition FOR UPDATE",
            [[one.partition for one in holdings], name],
        )
        epochs = dict(cursor.fetchall())
        for one in holdings:
            if epochs.get(one.partition) != one.epoch:
                raise Fenced(f"partition {one.partition} has another owner than {name} of epoch {one.epoch}")
        yield


def note_judged(until: Mapping[int, dt.datetime]) -> None:
    """Note, within `fenced`, how far each of these partitions is judged. It goes back only from a time to come."""
    with connection.cursor() as cursor:
        cursor.execute(
            "UPDATE usability_streampartition SET cursor_received_at = CASE"
            " WHEN cursor_received_at > clock_timestamp() + %s"
            " THEN moment ELSE greatest(cursor_received_at, moment) END"
            " FROM unnest(%s::int[], %s::timestamptz[]) AS judged (number, moment) WHERE partition = number",
            [CLOCK_AHEAD, list(until), list(until.values())],
        )


def is_tended(partition: int, *, judged_within: dt.timedelta) -> bool:
    """Whether a worker holds the partition, or has judged it so lately."""
    with connection.cursor() as cursor:
        cursor.execute(
            f"SELECT FROM usability_streampartition WHERE partition = %s AND ({_is_leased()}"
            " OR cursor_received_at BETWEEN clock_timestamp() - %s AND clock_timestamp() + %s)",
            [partition, judged_within, CLOCK_AHEAD],
        )
        return cursor.rowcount > 0


def _is_leased() -> str:
    """SQL for whether a row's lease runs. One that ends later than any can is from before the clock was set back."""
    # Twice its length, so that a small correction of the clock costs nobody a partition.
    longest_s = 2 * LEASE.total_seconds()
    return f"coalesce(until - clock_timestamp() BETWEEN '0 s' AND '{longest_s} s', false)"


@contextmanager
def _transaction() -> Iterator[None]:
    """One that PostgreSQL ends if its worker hangs: nobody can take a partition whose row is locked."""
    is_its_own = not connection.in_atomic_block
    with transaction.atomic(), connection.cursor() as cursor:
        if is_its_own:
            cursor.execute(
                "SELECT set_config('idle_in_transaction_session_timeout', %s, true)", [HANGS_AFTER]
            )
        yield


def _make_rows() -> None:
    if StreamPartition.objects.count() < PARTITIONS:
        StreamPartition.objects.bulk_create(
            [StreamPartition(partition=number) for number in range(PARTITIONS)], ignore_conflicts=True
        )


def _release_disconnected() -> None:
    """Let go what other workers hold whose connection has ended, as it does with their process: nobody waits for the lease.

    One that is taken for dead by mistake is fenced like any other, and takes its share again.
    """
    with connection.cursor() as cursor:
        cursor.execute(
            f"SELECT name FROM usability_detectionworker WHERE {_is_leased()}"  # noqa: S608 - constants
            " AND backend_pid NOT IN (SELECT pid FROM pg_stat_activity) FOR UPDATE SKIP LOCKED"
        )
        for (other,) in cursor.fetchall():
            release(other)


def _live_on(name: str, now: dt.datetime) -> None:
    """A pooler tells its clients another process id than the server's, which it may end at any time: then none is noted."""
    with connection.cursor() as cursor:
        cursor.execute(
            "INSERT INTO usability_detectionworker (name, started_at, until, backlog_s, backend_pid)"
            " VALUES (%s, %s, clock_timestamp() + %s, 0, CASE pg_backend_pid() WHEN %s THEN pg_backend_pid() END)"
            " ON CONFLICT (name) DO UPDATE SET until = excluded.until, backend_pid = excluded.backend_pid",
            [name, now, LEASE, connection.connection.info.backend_pid],
        )


def _share() -> int:
    """How many partitions fall to each worker that lives, rounded up."""
    with connection.cursor() as cursor:
        # A row from before the clock was set back would come alive when its time came. A locked one is being renewed.
        cursor.execute(
            "DELETE FROM usability_detectionworker WHERE name IN (SELECT name FROM usability_detectionworker"  # noqa: S608 - constants
            f" WHERE NOT {_is_leased()} FOR UPDATE SKIP LOCKED)"
        )
        cursor.execute(f"SELECT count(*) FROM usability_detectionworker WHERE {_is_leased()}")  # noqa: S608 - constants
        alive = cursor.fetchone()[0]
    return -(-PARTITIONS // max(1, alive))


def _keep(name: str, partitions: list[int]) -> list[Holding]:
    return _update(
        "UPDATE usability_streampartition SET until = clock_timestamp() + %s"
        " WHERE partition = ANY(%s) AND owner = %s RETURNING partition, epoch, cursor_received_at",
        [LEASE, partitions, name],
    )


def _let_go(name: str, *, but: list[int]) -> None:
    StreamPartition.objects.filter(owner=name).exclude(partition__in=but).update(owner="", until=None)


def _take(name: str, count: int) -> list[Holding]:
    """Free partitions, and those this name held in an earlier life, up to `count`."""
    if count <= 0:
        return []
    return _update(
        "UPDATE usability_streampartition SET owner = %s, epoch = epoch + 1, until = clock_timestamp() + %s"  # noqa: S608 - constants
        " WHERE partition IN (SELECT partition FROM usability_streampartition"
        f"   WHERE NOT {_is_leased()} ORDER BY partition LIMIT %s FOR UPDATE SKIP LOCKED)"
        " RETURNING partition, epoch, cursor_received_at",
        [name, LEASE, count],
    )


def _update(sql: str, parameters: list[object]) -> list[Holding]:
    with connection.cursor() as cursor:
        cursor.execute(sql, parameters)
        return [Holding(*row) for row in cursor.fetchall()]
