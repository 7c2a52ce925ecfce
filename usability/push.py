"""Hints: notifications to the web processes that a classroom has changed.

This is the only usability module that uses the channel layer. A hint is delivered at most once. It only says
where to look, and sockets also poll the database, so a lost hint loses no data. It is sent after the commit
that wrote the rows, and a failure is counted but not retried. After a failure, no hints are sent for
`BACKOFF_S`: a worker writes for many classrooms, and a hanging broker would delay it once for each.
"""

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

from gaia_site.broker import LayerParser, new_channel_in
from gaia_site.telemetry import RetryLog

if TYPE_CHECKING:
    from collections.abc import Callable

log = logging.getLogger("gaia.push")

GROUP = "classroom.hints"
"""The one group for all classrooms.

Hints are rare: changes to alerts and settings cause them, but metrics do not.
"""
PROBE_EVERY_S = 2.0
RENEW_AFTER_PROBES = 3
SEND_TIMEOUT_S = 1.0
BACKOFF_S = 10.0
HINTS = Counter("gaia_usability_hints_total", "Hints sent to classroom sockets", ["outcome"])

_backoff_until_s = float("-inf")


def hint_after_commit(classroom_id: uuid.UUID | str, seq: int, *, kind: str = "alert") -> None:
    """Notify the classroom's sockets that rows up to `seq` exist, once the current transaction has committed."""
    transaction.on_commit(partial(send_hint, classroom_id, seq, kind=kind), robust=True)


def send_hint(classroom_id: uuid.UUID | str, seq: int, *, kind: str = "alert") -> None:
    """Send the hint `{type, classroom, seq, kind}` now.

    Never raises, because sockets find the rows without it.
    """
    global _backoff_until_s  # noqa: PLW0603  the backoff is per process
    if time.monotonic() < _backoff_until_s:
        HINTS.labels("left_out").inc()
        return
    try:
        async_to_sync(_send)({"classroom": str(classroom_id), "seq": seq, "kind": kind})
    except (OSError, TimeoutError, RuntimeError, RedisError) as error:
        _backoff_until_s = time.monotonic() + BACKOFF_S
        HINTS.labels("failed").inc()
        log.warning("hint_not_sent", extra={"classroom": str(classroom_id), "error": type(error).__name__})
    else:
        HINTS.labels("sent").inc()


async def _send(hint: dict[str, object]) -> None:
    async with asyncio.timeout(SEND_TIMEOUT_S):
        await get_channel_layer().group_send(GROUP, {"type": "classroom.hint", **hint})


class HintSubscriber:
    """A subscriber that calls `on_hint` with the classroom id of each hint, for as long as its event loop runs.

    If the broker is down, it waits for it. One instance serves the whole process. The channel layer runs one
    operation at a time, each taking several turns of the event loop, so with one subscriber per classroom a
    busy process would fall behind on subscribing alone.
    """

    def __init__(self, on_hint: Callable[[uuid.UUID], None]) -> None:
        self._on_hint = on_hint
        self._channel = ""
        self._joined = asyncio.Event()
        self._missed_probes = 0
        self._tasks = [
            asyncio.create_task(coroutine, name="hints") for coroutine in (self._listen(), self._probe())
        ]

    @property
    def is_broker_down(self) -> bool:
        """Whether two probes have gone missing, not counting one that may still be in flight."""
        return self._missed_probes > 2

    async def wait_for_broker(self) -> None:
        """Wait until the subscription is in place, or time out soon if the broker has been down from the start."""
        with suppress(TimeoutError):
            async with asyncio.timeout(SEND_TIMEOUT_S):
                await self._joined.wait()

    async def _listen(self) -> None:
        layer = get_channel_layer()
        self._channel = await new_channel_in(layer, GROUP)
        self._joined.set()
        while True:
            with suppress(TypeError, ValueError):  # ignore foreign messages
                hint = await layer.receive(self._channel)
                self._missed_probes = 0
                if "classroom" in hint:
                    self._on_hint(uuid.UUID(str(hint["classroom"])))

    async def _probe(self) -> None:
        """Send empty hints to detect outages, since a subscriber is not told when the broker fails."""
        losses = RetryLog(log, "hints_lost")
        while True:
            await asyncio.sleep(PROBE_EVERY_S)
            self._missed_probes += 1
            if self.is_broker_down:
                # No command need have failed: a replica accepts a hint, but does not pass it to its primary.
                losses.warn()
                if self._missed_probes % RENEW_AFTER_PROBES == 0:
                    LayerParser.renew_connections()
            if self._joined.is_set():
                with suppress(OSError, RedisError):
                    # The in-memory layer expires group members after a day. With Redis, adding a member again
                    # costs no round trip.
                    await get_channel_layer().group_add(GROUP, self._channel)
                    await _send({})
