"""Group commit for request threads. `background.Batcher` is the equivalent for the event loop.

A transaction costs about as much for one row as for thirty. So requests that arrive during a write wait for
it to end, and the first of them then writes for the whole group, as in LevelDB's writer queue. A lone request
does not wait.
"""

import threading
from collections.abc import Callable, Generator, Hashable, Sequence, Sized
from contextlib import contextmanager
from copy import copy
from dataclasses import dataclass, field
from typing import Concatenate
from weakref import WeakValueDictionary

from django.db import InterfaceError, OperationalError, connection, transaction
from psycopg.errors import DeadlockDetected, LockNotAvailable

from gaia_site.database.background import release_connection

GROUP_MAX = 100
SHORT_BYTES = 32 * 1024
"""A larger item gets its own transaction, so that it does not delay a group."""
LOCK_WAIT_MS = 250
"""A group's lock timeout. After it each item is written alone, so only those that need the lock wait for it."""
PREVIOUS_GROUP_WAIT_S = 0.5
"""How long a group waits for the previous one before it starts writing concurrently."""


class _Refused(Exception):
    """A group's transaction was rolled back because of some of its items."""


class _Blocked(Exception):
    """A group's transaction was rolled back because of a lock timeout or deadlock."""


@contextmanager
def transaction_of(items: Sized) -> Generator[None]:
    """Open the transaction in which the `write` function of a `GroupCommit` must store `items`.

    For several items, a rollback is reported as `_Blocked` or `_Refused`, so that the group can be split.
    """
    may_split = len(items) > 1

    def committed() -> None:
        nonlocal may_split
        may_split = False

    try:
        with transaction.atomic():
            if may_split:
                transaction.on_commit(committed)  # must be the first hook: a later one may raise
                with connection.cursor() as cursor:
                    cursor.execute(f"SET LOCAL lock_timeout = {LOCK_WAIT_MS}")
            yield
    except Exception as error:
        if may_split and isinstance(error.__cause__, LockNotAvailable | DeadlockDetected):
            raise _Blocked from error
        if may_split and not isinstance(error, OperationalError | InterfaceError):
            raise _Refused from error
        raise


@dataclass
class _Group[Item, Result]:
    """Items that are written together. One left with neither result nor failure is written by its own thread."""

    common: tuple[Hashable, ...]
    items: list[Item] = field(default_factory=list)
    is_open: bool = True
    results: dict[int, Result] = field(default_factory=dict)  # by index in `items`
    failure: Exception | None = None
    ended: threading.Event = field(default_factory=threading.Event)


class GroupCommit[Item, Result]:
    """A callable that batches concurrent items with equal extra arguments into one call of `write`.

    `write` takes a list of items and the extra arguments, stores the items inside `transaction_of`, and
    returns one result per item, in order. After a rollback the batch is bisected, so that a bad item fails
    only its own caller. An outage fails the whole batch without a retry, because the commit may have
    succeeded.
    """

    def __init__(self, write: Callable[Concatenate[list[Item], ...], Sequence[Result]]) -> None:
        self._write = write
        self._guard = threading.Lock()
        self._latest: WeakValueDictionary[Hashable, _Group[Item, Result]] = WeakValueDictionary()

    def __call__(self, item: Item, *common: Hashable, size_bytes: int) -> Result:
        """Write `item` and return its result. If the caller has a transaction open, it is written alone, in that."""
        if size_bytes <= SHORT_BYTES and not connection.in_atomic_block:
            group, index = self._join_group(item, common)
            if index in group.results:
                return group.results[index]
            if group.failure is not None:
                # Raise a copy, or every thread would add its frames to one shared traceback.
                raise copy(group.failure) from group.failure.__cause__ or group.failure
        return self._write([item], *common)[0]

    def _join_group(self, item: Item, common: tuple[Hashable, ...]) -> tuple[_Group[Item, Result], int]:
        """Join or lead a group, wait for it to finish, and return it with the item's index in it."""
        with self._guard:
            group = previous = self._latest.get(common)
            if group is None or not group.is_open or len(group.items) >= GROUP_MAX:
                group = self._latest[common] = _Group(common)
            index = len(group.items)
            group.items.append(item)
        if group is previous:
            release_connection()
            group.ended.wait()
        else:
            self._lead(group, previous)
        return group, index

    def _lead(self, group: _Group[Item, Result], previous: _Group[Item, Result] | None) -> None:
        try:
            if previous is not None and not previous.ended.is_set():
                release_connection()
                previous.ended.wait(PREVIOUS_GROUP_WAIT_S)
            with self._guard:
                group.is_open = False
            self._settle(group, range(len(group.items)))
        except Exception as error:
            if len(group.items) == 1:
                raise
            group.failure = error
        finally:
            group.is_open = False
            group.ended.set()

    def _settle(self, group: _Group[Item, Result], indexes: range) -> None:
        try:
            results = self._write([group.items[index] for index in indexes], *group.common)
        except _Blocked:
            return
        except _Refused:
            for half in (indexes[: len(indexes) // 2], indexes[len(indexes) // 2 :]):
                if len(half) > 1:
                    self._settle(group, half)
        else:
            group.results.update(zip(indexes, results, strict=True))
