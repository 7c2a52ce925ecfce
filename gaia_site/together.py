"""Group commit for the threads of requests; `background.Folded` is that of the event loop.

A transaction costs about as much for one row as for thirty. So who comes while one runs waits for its end, and the first of
those then writes for all of them: the writers' queue of LevelDB. Who comes alone waits for nobody.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Hashable, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from typing import Generic, TypeVar
from weakref import WeakValueDictionary

from django.db import InterfaceError, OperationalError, connection

from gaia_site.background import hand_back_connection

GROUP_MOST = 100
SHORT_BYTES = 32 * 1024
"""What is longer is worth a transaction of its own, and would keep the others waiting."""
PATIENCE_S = 0.5
"""Then the next group begins beside the one before, which may be waiting for a lock."""

Item = TypeVar("Item")
Result = TypeVar("Result")


@dataclass
class _Group(Generic[Item, Result]):
    common: tuple[Hashable, ...]
    members: list[tuple[Item, Future[Result]]] = field(default_factory=list)
    is_open: bool = True
    ended: threading.Event = field(default_factory=threading.Event)


class Together(Generic[Item, Result]):
    """One call of `write` for all items that wait with equal further arguments.

    `write` takes a list of them and those arguments, stores all or nothing, and returns as many results in order. Where it
    raises, each half is tried by itself, so that a bad item is refused alone. An outage is everybody's: the commit may have
    arrived.
    """

    def __init__(self, write: Callable[..., Sequence[Result]]) -> None:
        self._write = write
        self._guard = threading.Lock()
        self._latest: WeakValueDictionary[Hashable, _Group[Item, Result]] = WeakValueDictionary()

    def __call__(self, item: Item, *common: Hashable, size_bytes: int) -> Result:
        """The result for `item`. Within a transaction it is written alone, and in that one."""
        if size_bytes > SHORT_BYTES or connection.in_atomic_block:
            return self._write([item], *common)[0]
        promise: Future[Result] = Future()
        with self._guard:
            group = before = self._latest.get(common)
            if group is None or not group.is_open or len(group.members) >= GROUP_MOST:
                group = self._latest[common] = _Group(common)
            group.members.append((item, promise))
        if group is before:
            hand_back_connection()
        else:
            self._lead(group, before)
        return promise.result()

    def _lead(self, group: _Group[Item, Result], before: _Group[Item, Result] | None) -> None:
        try:
            if before is not None and not before.ended.is_set():
                hand_back_connection()
                before.ended.wait(PATIENCE_S)
            self._settle(self._closed(group), group.common)
        except BaseException as error:  # noqa: BLE001  the edge: nobody else would tell those who wait
            for _, promise in self._closed(group):
                if not promise.done():
                    promise.set_exception(error)
        finally:
            group.ended.set()

    def _closed(self, group: _Group[Item, Result]) -> list[tuple[Item, Future[Result]]]:
        with self._guard:
            group.is_open = False
        return group.members

    def _settle(self, members: list[tuple[Item, Future[Result]]], common: tuple[Hashable, ...]) -> None:
        try:
            results = self._write([item for item, _ in members], *common)
        except (OperationalError, InterfaceError):
            raise
        except Exception as error:  # noqa: BLE001  whoever waits gets it
            if len(members) == 1:
                members[0][1].set_exception(error)
                return
        else:
            for (_, promise), result in zip(members, results, strict=True):
                promise.set_result(result)
            return
        half = len(members) // 2
        self._settle(members[:half], common)
        self._settle(members[half:], common)
