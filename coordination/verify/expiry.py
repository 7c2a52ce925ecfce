"""Probes, made after healing, that a lock, a claim and a lease end once their holder is silent.

The history cannot show this, because every change of leader extends deadlines, so that no wait is too long.
The probes are not recorded, and run only on throw-away systems.
"""

import asyncio
from collections.abc import Awaitable
from typing import Any
from urllib.parse import quote

from coordination.verify.api import RETRY_PAUSE_S, Refused
from coordination.verify.traffic.clients import Traffic
from coordination.verify.traffic.sessions import lease_of_new_session

TTL_S = 1.0


async def probe(traffic: Traffic, timeout_s: float) -> list[str]:
    """Run all probes side by side, and return a message for each one that failed or took over `timeout_s`.

    A lock of the traffic may have its TTL and EXTENDED_LEASES_MAX leases left, so allow for that.
    """

    async def judged(what: str, trying: Awaitable[None]) -> str:
        try:
            async with asyncio.timeout(timeout_s):
                await trying
        except TimeoutError:
            return f"{what} did not expire within {timeout_s:.0f} s"
        except Refused as refused:
            return f"{what}: {refused}"
        return ""

    locks = map(traffic.names.lock, range(traffic.load.locks))
    found = await asyncio.gather(
        *(judged(key, _lock_expires(traffic, key)) for key in locks),
        judged("an abandoned claim", _claim_expires(traffic)),
        judged("the lease of a silent session", _lease_expires(traffic)),
    )
    return [trouble for trouble in found if trouble]


async def _lock_expires(traffic: Traffic, key: str) -> None:
    """Acquire the lock as two new owners in turn, neither of which releases it."""
    path = f"locks/{quote(key, safe='')}/acquire"
    for owner in ("probe-1", "probe-2"):
        while not (await traffic.api.ask("POST", path, {"owner_id": owner, "ttl_s": TTL_S})).is_ok:  # noqa: ASYNC110  polls a server
            await asyncio.sleep(RETRY_PAUSE_S)


async def _claim_expires(traffic: Traffic) -> None:
    """Claim one task twice, as a session that stays alive but never reports on it."""
    task_type = f"{traffic.names.task_type}.expiry"
    task = {"task_type": task_type, "task_data": {}, "claim_ttl_s": TTL_S, "max_retries": 100}
    await traffic.api.require("POST", "tasks", task | {"idempotency_key": task_type})
    lease: dict[str, Any] = {}
    claims = 0
    while claims < 2:
        if not (lease and await _is_renewed(traffic, lease)):
            # A session's expiry would free the task too, so the count starts again.
            lease, claims = await lease_of_new_session(traffic, "abandoning"), 0
        claimed = await traffic.api.ask("POST", "tasks/claim", lease | {"task_types": [task_type]})
        claims += claimed.is_ok and bool(claimed.body["tasks"])
        await asyncio.sleep(RETRY_PAUSE_S)


async def _lease_expires(traffic: Traffic) -> None:
    """Wait until a new session without heartbeats is offline. Raises Refused if its token still works then."""
    if not (lease := await lease_of_new_session(traffic, "silent")):
        raise Refused("it could not be registered")
    path = f"sessions/{lease['session_name']}?consistency=linearizable"
    while (await traffic.api.require("GET", path))["status"] != "offline":  # noqa: ASYNC110  polls a server
        await asyncio.sleep(RETRY_PAUSE_S)
    if await _is_renewed(traffic, lease):
        raise Refused("a heartbeat renewed it after it had expired")


async def _is_renewed(traffic: Traffic, lease: dict[str, Any]) -> bool:
    path = f"sessions/{lease['session_name']}/heartbeat"
    return (await traffic.api.ask("POST", path, {"lease_token": lease["lease_token"]})).is_ok
