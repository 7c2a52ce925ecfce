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
    import uuid
    from collections.abc import Callable

log = logging.getLogger("gaia.push")

SEND_TIMEOUT_S = 1.0
REST_S = 10.0
HINTS = Counter("gaia_usability_hints_total", "Hints sent to classroom sockets", ["outcome"])

_rests_until_s = float("-inf")


def group_of(classroom_id: uuid.UUID | str) -> str:
    """The channel group of one classroom's sockets."""
    return f"classroom.{classroom_id}"


def hint_after_commit(classroom_id: uuid.UUID | str, seq: int, *, kind: str = "alert") -> None:
    """Tell the classroom's sockets, once the present transaction has committed, that rows up to `seq` exist."""
    transaction.on_commit(partial(send_hint, classroom_id, seq, kind=kind), robust=True)


def send_hint(classroom_id: uuid.UUID | str, seq: int, *, kind: str = "alert") -> None:
    """Send one hint now: `{type, classroom, seq, kind}`. Never raises: sockets find the rows without it."""
    global _rests_until_s  # noqa: PLW0603  one memory a process
    if time.monotonic() < _rests_until_s:
        HINTS.labels("left_out").inc()
        return
    message = {"type": "classroom.hint", "classroom": str(classroom_id), "seq": seq, "kind": kind}
    try:
        async_to_sync(_send)(group_of(classroom_id), message)
    except (OSError, TimeoutError, RuntimeError, RedisError) as error:
        _rests_until_s = time.monotonic() + REST_S
        HINTS.labels("failed").inc()
        log.warning("hint_not_sent", extra={"classroom": str(classroom_id), "error": type(error).__name__})
    else:
        HINTS.labels("sent").inc()


async def _send(group: str, message: dict[str, object]) -> None:
    async with asyncio.timeout(SEND_TIMEOUT_S):
        await get_channel_layer().group_send(group, message)


async def is_broker_there() -> bool:
    """Whether it takes a hint now, which is for nobody. Who listens is not told when the broker goes."""
    try:
        await _send(group_of("none"), {"type": "classroom.hint"})
    except (OSError, RedisError):
        return False
    return True


async def listen(classroom_id: uuid.UUID, heard: Callable[[], None], joined: asyncio.Event) -> None:
    """Until cancelled, call `heard` for each hint that comes once `joined` is set. A broker that is away is waited for."""
    layer, group = get_channel_layer(), group_of(classroom_id)
    channel = await _join(group)
    joined.set()
    try:
        while True:
            await layer.receive(channel)
            heard()
    finally:
        with suppress(OSError, RedisError):  # a broker that does not answer has forgotten it already
            async with asyncio.timeout(SEND_TIMEOUT_S):
                await layer.group_discard(group, channel)


async def _join(group: str) -> str:
    """A new channel in the group. All classrooms rest together."""
    global _rests_until_s  # noqa: PLW0603  one memory a process
    while True:
        if (left_s := _rests_until_s - time.monotonic()) > 0:
            await asyncio.sleep(left_s)
            continue
        try:
            return await new_channel_in(get_channel_layer(), group)
        except (OSError, RedisError):
            _rests_until_s = time.monotonic() + REST_S
