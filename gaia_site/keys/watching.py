"""Noticing that a key has ended while a request or connection that it opened is still waiting."""

import asyncio
from contextlib import suppress
from contextvars import Context

from django.db import Error as DatabaseError
from django.db.models import TextField
from django.db.models.expressions import RawSQL
from django.db.models.functions import Cast

from gaia_site.database.background import in_database_urgent
from gaia_site.models import ApiKey

WATCH_EVERY_S = 0.5
type _Ends = dict[asyncio.Future[None], str]
"""Maps each future returned by `end_of_key` to the id of its key."""
_watches: dict[asyncio.AbstractEventLoop, tuple[asyncio.Task[None], _Ends]] = {}


def end_of_key(key_id: str) -> asyncio.Future[None]:
    """Return a future that completes when the key is revoked or expires. Cancel it to stop watching.

    One query polls for all watchers, which may be a whole fleet with a key each.
    """
    loop = asyncio.get_running_loop()
    if loop not in _watches:
        # Use an empty context, or the queries for all watchers would appear in the first request's trace.
        _watches[loop] = loop.create_task(_watch(), context=Context()), {}
    end, (_, ends) = loop.create_future(), _watches[loop]
    ends[end] = key_id
    end.add_done_callback(ends.pop)
    return end


async def _watch() -> None:
    loop = asyncio.get_running_loop()
    _, ends = _watches[loop]
    try:
        while ends:
            with suppress(DatabaseError):  # keys stay valid while the database is down
                ended = await in_database_urgent(ended_among, set(ends.values()))
                for end, key_id in ends.items():
                    if key_id in ended and not end.done():
                        end.set_result(None)
            await asyncio.sleep(WATCH_EVERY_S)
    finally:
        del _watches[loop]


def ended_among(key_ids: set[str]) -> set[str]:
    """Return the ids of those keys that are revoked, expired or deleted, or whose owner is inactive."""
    # Pass ids as text in both directions. Otherwise each is converted to a UUID twice, and each number of ids
    # is a different statement.
    ids = RawSQL("SELECT unnest(string_to_array(%s, ',')::uuid[])", [",".join(key_ids)])
    usable = ApiKey.objects.usable().filter(pk__in=ids, owner__is_active=True).order_by()
    return key_ids - set(usable.values_list(Cast("pk", TextField()), flat=True))
