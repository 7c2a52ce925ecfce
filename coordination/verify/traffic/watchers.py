"""Clients that follow the event history, by pages or as a stream."""

import asyncio
import hashlib
import json
from typing import Any

import aiohttp

from coordination.verify.api import PAGE, PAGES_MAX, Api, NotSent, Refused
from coordination.verify.history import Seen
from coordination.verify.traffic.clients import Traffic

WATCH_PAUSE_S = 0.3


async def watch_pages(traffic: Traffic, name: str, after: int, at: int) -> None:
    """Watch the events by polling for pages, until all up to `watch_until` have arrived."""
    traffic.watched_to[name] = after
    while not _has_seen_all(traffic, name):
        answer = None
        try:
            path = f"events?after_index={traffic.watched_to[name]}&limit={PAGE}"
            answer = await traffic.api.attempt("GET", path, at=at)
        except NotSent:
            at += 1
        if answer is None or not answer.is_ok:
            await asyncio.sleep(WATCH_PAUSE_S)
            continue
        _note(traffic, name, answer.body["results"])
        traffic.watched_to[name] = max(traffic.watched_to[name], answer.body["last_index"])
        if answer.body["next"] is None:
            await asyncio.sleep(WATCH_PAUSE_S)


async def watch_stream(traffic: Traffic, name: str, after: int, at: int) -> None:
    """Watch the live event stream, and reconnect after the last event if the connection is lost."""
    traffic.watched_to[name] = after
    while not _has_seen_all(traffic, name):
        at += 1
        try:
            response = await traffic.api.events(traffic.watched_to[name], at)
            async with response:
                await _read_stream(traffic, name, response)
        except aiohttp.ClientError, TimeoutError:
            await asyncio.sleep(WATCH_PAUSE_S)


async def _read_stream(traffic: Traffic, name: str, response: aiohttp.ClientResponse) -> None:
    """Record server-sent events until the connection closes or the watcher has seen everything.

    The events of one index may arrive in several reads. So an index counts as seen only when the next one
    begins or the stream is quiet for a second: resuming after a partly read index would skip the rest of it.
    """
    if response.status != 200:
        await asyncio.sleep(WATCH_PAUSE_S)
        return
    waiting: list[dict[str, Any]] = []
    reading = asyncio.ensure_future(response.content.readline())
    try:
        while not _has_seen_all(traffic, name):
            await asyncio.wait({reading}, timeout=1.0)
            if not reading.done():
                _flush(traffic, name, waiting)
                continue
            line = reading.result()
            if not line:
                return
            reading = asyncio.ensure_future(response.content.readline())
            if line.startswith(b"data: "):
                event = json.loads(line[6:])
                if waiting and event["index"] != waiting[0]["index"]:
                    _flush(traffic, name, waiting)
                waiting.append(event)
    finally:
        reading.cancel()


def _flush(traffic: Traffic, name: str, waiting: list[dict[str, Any]]) -> None:
    if waiting:
        _note(traffic, name, waiting)
        traffic.watched_to[name] = waiting[-1]["index"]
        waiting.clear()


def _has_seen_all(traffic: Traffic, name: str) -> bool:
    return traffic.watch_until is not None and traffic.watched_to[name] >= traffic.watch_until


def _note(traffic: Traffic, name: str, events: list[dict[str, Any]]) -> None:
    """Record the events, up to as many for each watcher as `all_events` can fetch to compare them with."""
    if len(traffic.seen) < traffic.load.watchers * PAGES_MAX * PAGE:
        traffic.seen.extend(seen_of(name, event) for event in events)


def seen_of(name: str, event: dict[str, Any]) -> Seen:
    """Return the record of `event` as the watcher `name` received it."""
    content = json.dumps(event, sort_keys=True).encode()
    return Seen(
        watcher=name,
        index=event["index"],
        sequence=event["sequence"],
        kind=event["kind"],
        subject=event["subject"],
        digest=hashlib.sha256(content).hexdigest()[:16],
        owner=event["data"].get("owner_id", ""),
    )


async def all_events(api: Api, after: int) -> list[Seen]:
    """Fetch the current event history after index `after`. Raises Refused."""
    found: list[Seen] = []
    fresh = "&consistency=linearizable"
    for _ in range(PAGES_MAX):
        page = await api.require("GET", f"events?after_index={after}&limit={PAGE}{fresh}")
        found.extend(seen_of("history", event) for event in page["results"])
        after, fresh = page["last_index"], ""
        if page["next"] is None:
            return found
    raise Refused(f"more than {PAGES_MAX} pages of events")
