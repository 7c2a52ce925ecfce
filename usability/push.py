"""Hints to open sockets that a classroom has news. The only module of usability that touches the channel layer.

A hint is at most once and may be lost: it says where to look and nothing else, and every socket also asks
the rows on its own. It leaves after the commit that wrote the rows, and its failure is counted and forgotten.
After one that failed none is tried for a while: a worker writes for many classes, and a broker that hangs would hold
it up for each of them.
"""

from __future__ import annotations

import asyncio
import logging
import time
import uuid
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from asgiref.sync import async_to_sync
from channels.layers import get_channel_layer
from django.db import transaction
from prometheus_client import Counter
from redis.exceptions import RedisError

from gaia_site.broker import new_channel_in

if TYPE_CHECKING:
    from collections.abc import Callable

log = logging.getLogger("gaia.push")

GROUP = "classroom.hints"
"""Of all classrooms. Hints are few: changes of alerts and settings cause them, metrics do not."""
PROBE_EVERY_S = 2.0
SEND_TIMEOUT_S = 1.0
REST_S = 10.0
HINTS = Counter("gaia_usability_hints_total", "Hints sent to classroom sockets", ["outcome"])

_rests_until_s = float("-inf")


def hint_after_commit(classroom_id: uuid.UUID | str, seq: int, *, kind: str = "alert") -> None:
    """Tell the classroom's sockets, once the present transaction has committed, that rows up to `seq` exist."""
    transaction.on_commit(partial(send_hint, classroom_id, seq, kind=kind), robust=True)


def send_hint(classroom_id: uuid.UUID | str, seq: int, *, kind: str = "alert") -> None:
    """Send one hint now: `{type, classroom, seq, kind}`. Never raises: sockets find the rows without it."""
    global _rests_until_s  # noqa: PLW0603  one memory a process
    if time.monotonic() < _rests_until_s:
        HINTS.labels("left_out").inc()
        return
    try:
        async_to_sync(_send)({"classroom": str(classroom_id), "seq": seq, "kind": kind})
    except (OSError, TimeoutError, RuntimeError, RedisError) as error:
        _rests_until_s = time.monotonic() + REST_S
        HINTS.labels("failed").inc()
        log.warning("hint_not_sent", extra={"classroom": str(classroom_id), "error": type(error).__name__})
    else:
        HINTS.labels("sent").inc()


async def _send(hint: dict[str, object]) -> None:
    async with asyncio.timeout(SEND_TIMEOUT_S):
        await get_channel_layer().group_send(GROUP, {"type": "classroom.hint", **hint})


class Ear:
    """Calls `heard` with the classroom of each hint, for as long as its event loop runs. A broker that is away is waited for.

    One serves a process. The channel layer does one thing at a time, each over several turns of the loop: if classrooms
    had their own, a busy process would fall behind with subscribing alone.
    """

    def __init__(self, heard: Callable[[uuid.UUID], None]) -> None:
        self._heard = heard
        self._channel = ""
        self._joined = asyncio.Event()
        self._probes_unheard = 0
        self._tasks = [asyncio.create_task(duty, name="hints") for duty in (self._listen(), self._probe())]

    @property
    def is_deaf(self) -> bool:
        """Whether it has missed two probes, besides the one that may be on its way."""
        return self._probes_unheard > 2

    async def wait_for_broker(self) -> None:
        """Until hints are heard, or for a moment where the broker has been away from the beginning."""
        with suppress(TimeoutError):
            async with asyncio.timeout(SEND_TIMEOUT_S):
                await self._joined.wait()

    async def _listen(self) -> None:
        layer = get_channel_layer()
        self._channel = await new_channel_in(layer, GROUP)
        self._joined.set()
        while not _is_cancelled():
            with suppress(TypeError, ValueError):  # not of our sending
                hint = await layer.receive(self._channel)
                self._probes_unheard = 0
                if "classroom" in hint:
                    self._heard(uuid.UUID(str(hint["classroom"])))

    async def _probe(self) -> None:
        """Send hints for no classroom: who listens is not told when the broker goes."""
        while not _is_cancelled():
            await asyncio.sleep(PROBE_EVERY_S)
            self._probes_unheard += 1
            if self._joined.is_set():
                with suppress(OSError, RedisError):
                    # The layer without Redis forgets a member after a day; with it this is no call.
                    await get_channel_layer().group_add(GROUP, self._channel)
                    await _send({})


def _is_cancelled() -> bool:
    """redis-py uses `wait_for`, which before Python 3.12 may lose a cancellation."""
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0
