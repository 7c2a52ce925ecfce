"""Group commit for the threads of requests; `background.Folded` is that of the event loop.

A transaction costs about as much for one row as for thirty. So who comes while one runs waits for its end, and the first of
those then writes for all of them: the writers' queue of LevelDB. Who comes alone waits for nobody.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Hashable, Iterator, Sequence, Sized
from contextlib import contextmanager
from copy import copy
from dataclasses import dataclass, field
from typing import Generic, TypeVar
from weakref import WeakValueDictionary

from django.db import InterfaceError, OperationalError, connection, transaction
from psycopg.errors import DeadlockDetected, LockNotAvailable

from gaia_site.background import hand_back_connection

GROUP_MOST = 100
SHORT_BYTES = 32 * 1024
"""What is longer is worth a transaction of its own, and would keep the others waiting."""
LOCK_WAIT_MS = 250
"""Of a group. Then each writes alone, and only who needs that lock waits for it."""
PATIENCE_S = 0.5
"""Then the next group begins beside the one before."""

Item = TypeVar("Item")
Result = TypeVar("Result")


class _Refused(Exception):
    """Nothing of a group was stored, because of some of its items."""


class _Blocked(Exception):
    """Nothing of a group was stored, for want of a lock."""


@contextmanager
def transaction_of(items: Sized) -> Iterator[None]:
    """The transaction in which the `write` of a `Together` stores these."""
    may_part = len(items) > 1

    def committed() -> None:
        nonlocal may_part
        may_part = False

    try:
        with transaction.atomic():
            if may_part:
                transaction.on_commit(committed)  # first: a later hook may raise
                with connection.cursor() as cursor:
                    cursor.execute(f"SET LOCAL lock_timeout = {LOCK_WAIT_MS}")
            yield
    except Exception as error:
        if may_part and isinstance(error.__cause__, LockNotAvailable | DeadlockDetected):
            raise _Blocked from error
        if may_part and not isinstance(error, OperationalError | InterfaceError):
            raise _Refused from error
        raise


@dataclass
class _Group(Generic[Item, Result]):
    """Who has neither a result nor a failure when it has ended writes alone."""

    common: tuple[Hashable, ...]
    items: list[Item] = field(default_factory=list)
    is_open: bool = True
    results: dict[int, Result] = field(default_factory=dict)  # by place
    failure: Exception | None = None
    ended: threading.Event = field(default_factory=threading.Event)


class Together(Generic[Item, Result]):
    """One call of `write` for all items that wait with equal further arguments.

    `write` takes a list of them and those arguments, stores them in `transaction_of`, and returns as many results in order.
    Where that is rolled back, each half is tried by itself, so that a bad item is refused alone. An outage is everybody's,
    and nothing is tried again: the commit may have arrived.
    """

    def __init__(self, write: Callable[..., Sequence[Result]]) -> None:
        self._write = write
        self._guard = threading.Lock()
        self._latest: WeakValueDictionary[Hashable, _Group[Item, Result]] = WeakValueDictionary()

    def __call__(self, item: Item, *common: Hashable, size_bytes: int) -> Result:
        """The result for `item`. Within a transaction it is written alone, and in that one."""
        if size_bytes <= SHORT_BYTES and not connection.in_atomic_block:
            group, place = self._take_part(item, common)
            if place in group.results:
                return group.results[place]
            if group.failure is not None:
                # A copy, or each would add its frames to the traceback that all of them log.
                raise copy(group.failure) from group.failure.__cause__ or group.failure
        return self._write([item], *common)[0]

    def _take_part(self, item: Item, common: tuple[Hashable, ...]) -> tuple[_Group[Item, Result], int]:
        """The item's group once it has ended, and its place there."""
        with self._guard:
            group = before = self._latest.get(common)
            if group is None or not group.is_open or len(group.items) >= GROUP_MOST:
                group = self._latest[common] = _Group(common)
            place = len(group.items)
            group.items.append(item)
        if group is before:
            hand_back_connection()
            group.ended.wait()
        else:
            self._lead(group, before)
        return group, place

    def _lead(self, group: _Group[Item, Result], before: _Group[Item, Result] | None) -> None:
        try:
            if before is not None and not before.ended.is_set():
                hand_back_connection()
                before.ended.wait(PATIENCE_S)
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

    def _settle(self, group: _Group[Item, Result], places: range) -> None:
        try:
            results = self._write([group.items[place] for place in places], *group.common)
        except _Blocked:
            return
        except _Refused:
            for half in (places[: len(places) // 2], places[len(places) // 2 :]):
                if len(half) > 1:
                    self._settle(group, half)
        else:
            group.results.update(zip(places, results, strict=True))
