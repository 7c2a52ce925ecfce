"""Assignment of stream partitions to detection workers: leases in PostgreSQL, fenced by an epoch.

A worker takes a partition with one UPDATE, which requires that the previous lease has expired and increments
the epoch. Every detection transaction locks the rows of its partitions and writes nothing unless owner and
epoch are unchanged, so a worker that was paused and wakes up later can do no harm. Each worker also renews a
liveness row. From the number of those rows, a worker computes its fair share of the partitions, and hands
over any surplus.
"""

import datetime as dt
import logging
from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from operator import attrgetter
from typing import TYPE_CHECKING

from django.db import connection, transaction
from django.utils import timezone

from gaia_site.telemetry import RetryLog
from usability.models import DetectionWorker, StreamPartition
from usability.stream_partition import PARTITIONS

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

_clock_warnings = RetryLog(logging.getLogger("gaia.detection"), "clock_differs")

# The difference from PostgreSQL's clock that is logged. It is the same as in the alert `GaiaClockWrong`.
CLOCK_WARNS_AT = dt.timedelta(seconds=2)
# The tolerated clock skew between components. A time further ahead than this means that a clock has been set
# back.
CLOCK_AHEAD = dt.timedelta(minutes=5)
# Leases are renewed every second. A worker that hangs or loses its host is replaced four seconds after its
# last renewal.
RENEW_EVERY_S = 1.0
# A worker without partitions asks more often, so that it takes over promptly when a lease expires.
ASK_EVERY_S = 0.25
LEASE = dt.timedelta(seconds=3.5)
# How long a worker may sit idle in a transaction before PostgreSQL ends it. This is longer than the lease,
# because it also hits a worker that is merely slow and has no replacement.
HANGS_AFTER = "10s"


class Fenced(Exception):
    """Another worker now owns the partition. Nothing was written."""


@dataclass(frozen=True, slots=True)
class Lease:
    """An owned partition, with its epoch and its watermark when the lease was taken or renewed.

    `is_surplus` means that it is beyond the worker's share.
    """

    partition: int
    epoch: int
    watermark: dt.datetime | None
    is_surplus: bool = False


def renew(name: str, held: Collection[int], *, now: dt.datetime) -> dict[int, Lease]:
    """Renew the worker's leases on `held`, take free partitions up to its share, and return all that it now owns.

    Its partitions that are not in `held` are released. Those beyond its share, highest number first, are only
    marked as surplus, so that it can save their classrooms before it leaves them out. Leases expire by
    PostgreSQL's clock, because the workers' clocks may disagree.
    """
    with _transaction():
        _ensure_partition_rows()
        _renew_liveness(name, now)
        _release_disconnected()
        share = _fair_share()
        kept = sorted(_renew_leases(name, list(held)), key=attrgetter("partition"))
        _release_others(name, keep=[lease.partition for lease in kept])
        taken = _acquire_leases(name, share - len(kept))
    surplus = (replace(lease, is_surplus=True) for lease in kept[share:])
    return {lease.partition: lease for lease in (*kept[:share], *surplus, *taken)}


def release(name: str) -> None:
    """Release all of a worker's partitions, so that the others need not wait for its leases to expire."""
    with transaction.atomic():
        DetectionWorker.objects.filter(name=name).delete()
        StreamPartition.objects.filter(owner=name).update(owner="", until=None)


@contextmanager
def fenced(name: str, leases: Collection[Lease]) -> Generator[None]:
    """Open a transaction during which the worker keeps these partitions. Raises `Fenced` if it has lost one."""
    with _transaction(), connection.cursor() as cursor:
        cursor.execute(
            "SELECT partition, epoch FROM usability_streampartition WHERE partition = ANY(%s) AND owner = %s"
            " ORDER BY partition FOR UPDATE",
            [[lease.partition for lease in leases], name],
        )
        epochs = dict(cursor.fetchall())
        for lease in leases:
            if epochs.get(lease.partition) != lease.epoch:
                raise Fenced(
                    f"partition {lease.partition} is no longer owned by {name} at epoch {lease.epoch}"
                )
        yield


def advance_watermarks(until: Mapping[int, dt.datetime]) -> None:
    """Advance the watermarks of these partitions. Call this inside `fenced`.

    A watermark only moves back if it is in the future, which happens when the clock has been set back.
    """
    with connection.cursor() as cursor:
        cursor.execute(
            "UPDATE usability_streampartition SET cursor_received_at = CASE"
            " WHEN cursor_received_at > clock_timestamp() + %s"
            " THEN moment ELSE greatest(cursor_received_at, moment) END"
            " FROM unnest(%s::int[], %s::timestamptz[]) AS judged (number, moment) WHERE partition = number",
            [CLOCK_AHEAD, list(until), list(until.values())],
        )


def served_among(partitions: Collection[int], *, max_lag: dt.timedelta) -> set[int]:
    """Return the partitions that a worker owns, or whose watermark is no older than `max_lag`."""
    with connection.cursor() as cursor:
        cursor.execute(
            f"SELECT partition FROM usability_streampartition WHERE partition = ANY(%s) AND ({_lease_is_valid_sql()}"  # noqa: S608 - constants alone
            " OR cursor_received_at BETWEEN clock_timestamp() - %s AND clock_timestamp() + %s)",
            [list(partitions), max_lag, CLOCK_AHEAD],
        )
        return {partition for (partition,) in cursor.fetchall()}


def _lease_is_valid_sql() -> str:
    """Return an SQL condition that is true while a row's lease is valid.

    A lease that ends implausibly far in the future dates from before the clock was set back, and counts as
    expired.
    """
    # Allow twice the lease length, so that a small clock correction does not cost a worker its partitions.
    longest_s = 2 * LEASE.total_seconds()
    return f"coalesce(until - clock_timestamp() BETWEEN '0 s' AND '{longest_s} s', false)"


@contextmanager
def _transaction() -> Generator[None]:
    """Open a transaction that PostgreSQL aborts if the worker hangs, since its row locks would block a takeover."""
    is_its_own = not connection.in_atomic_block
    with transaction.atomic(), connection.cursor() as cursor:
        if is_its_own:
            cursor.execute(
                "SELECT set_config('idle_in_transaction_session_timeout', %s, true)", [HANGS_AFTER]
            )
        yield


def _ensure_partition_rows() -> None:
    if StreamPartition.objects.count() < PARTITIONS:
        StreamPartition.objects.bulk_create(
            [StreamPartition(partition=number) for number in range(PARTITIONS)], ignore_conflicts=True
        )


def _release_disconnected() -> None:
    """Release the partitions of workers whose database connection has closed, as it does when a process dies.

    This avoids waiting for their leases to expire. A worker that is wrongly taken for dead is fenced like any
    other, and then takes its share again.
    """
    with connection.cursor() as cursor:
        cursor.execute(
            f"SELECT name FROM usability_detectionworker WHERE {_lease_is_valid_sql()}"  # noqa: S608 - constants
            " AND backend_pid NOT IN (SELECT pid FROM pg_stat_activity) FOR UPDATE SKIP LOCKED"
        )
        for (other,) in cursor.fetchall():
            release(other)


def _renew_liveness(name: str, now: dt.datetime) -> None:
    """Renew the worker's liveness row, recording the process id of its PostgreSQL backend.

    Behind a connection pooler, which may close a backend at any time, no id is recorded. A pooler is
    recognised by reporting a different process id to its client than the server has.
    """
    asked_at = timezone.now()
    with connection.cursor() as cursor:
        cursor.execute(
            "INSERT INTO usability_detectionworker (name, started_at, until, backlog_s, backend_pid)"
            " VALUES (%s, %s, clock_timestamp() + %s, 0, CASE pg_backend_pid() WHEN %s THEN pg_backend_pid() END)"
            " ON CONFLICT (name) DO UPDATE SET until = excluded.until, backend_pid = excluded.backend_pid"
            " RETURNING clock_timestamp()",
            [name, now, LEASE, connection.connection.info.backend_pid],
        )
        _warn_if_clocks_differ(cursor.fetchone()[0], asked_at=asked_at, answered_at=timezone.now())


def _warn_if_clocks_differ(theirs: dt.datetime, *, asked_at: dt.datetime, answered_at: dt.datetime) -> None:
    """Log a difference between PostgreSQL's clock and ours that a slow statement cannot explain."""
    ahead = min(max(theirs, asked_at), answered_at) - theirs
    if abs(ahead) > CLOCK_WARNS_AT:
        _clock_warnings.warn(ahead_s=str(round(ahead.total_seconds())))


def _fair_share() -> int:
    """Return the number of partitions per live worker, rounded up."""
    with connection.cursor() as cursor:
        # Delete expired rows, because one from before the clock was set back would become valid again when
        # its time came. A locked row is being renewed, and is skipped.
        cursor.execute(
            "DELETE FROM usability_detectionworker WHERE name IN (SELECT name FROM usability_detectionworker"  # noqa: S608 - constants
            f" WHERE NOT {_lease_is_valid_sql()} FOR UPDATE SKIP LOCKED)"
        )
        cursor.execute(f"SELECT count(*) FROM usability_detectionworker WHERE {_lease_is_valid_sql()}")  # noqa: S608 - constants
        alive = cursor.fetchone()[0]
    return -(-PARTITIONS // max(1, alive))


def _renew_leases(name: str, partitions: list[int]) -> list[Lease]:
    return _update_leases(
        "UPDATE usability_streampartition SET until = clock_timestamp() + %s"
        " WHERE partition = ANY(%s) AND owner = %s RETURNING partition, epoch, cursor_received_at",
        [LEASE, partitions, name],
    )


def _release_others(name: str, *, keep: list[int]) -> None:
    StreamPartition.objects.filter(owner=name).exclude(partition__in=keep).update(owner="", until=None)


def _acquire_leases(name: str, count: int) -> list[Lease]:
    """Take up to `count` partitions that have no valid lease, including any that this name held before a restart."""
    if count <= 0:
        return []
    return _update_leases(
        "UPDATE usability_streampartition SET owner = %s, epoch = epoch + 1, until = clock_timestamp() + %s"  # noqa: S608 - constants
        " WHERE partition IN (SELECT partition FROM usability_streampartition"
        f"   WHERE NOT {_lease_is_valid_sql()} ORDER BY partition LIMIT %s FOR UPDATE SKIP LOCKED)"
        " RETURNING partition, epoch, cursor_received_at",
        [name, LEASE, count],
    )


def _update_leases(sql: str, parameters: list[object]) -> list[Lease]:
    with connection.cursor() as cursor:
        cursor.execute(sql, parameters)
        return [Lease(*row) for row in cursor.fetchall()]
