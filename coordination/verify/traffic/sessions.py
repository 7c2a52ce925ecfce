"""Clients that compete for a session's name, and the session calls that other clients make too."""

from typing import Any

from coordination.verify.api import Answer
from coordination.verify.traffic.clients import Client, Traffic


def _session_body(traffic: Traffic, name: str) -> dict[str, Any]:
    return {
        "session_name": name,
        "tier": "worker",
        "provider": "claude",
        "capabilities": [traffic.names.capability],
        "max_concurrent_tasks": 5,
    }


async def register_session(client: Client, name: str, lease_token: int = 0) -> int:
    """Register a session and return its lease token, or 0 on failure."""
    body = _session_body(client.traffic, name) | ({"lease_token": lease_token} if lease_token else {})
    answer = await client.do("session.register", name, "POST", "sessions", body)
    if answer is None or not answer.is_ok:
        return 0
    client.traffic.live_sessions[name] = answer.body["lease_token"]
    return int(answer.body["lease_token"])


async def send_heartbeat(client: Client, name: str, token: int) -> Answer | None:
    """Send a heartbeat. Return None if its outcome is unknown."""
    return await client.do(
        "session.heartbeat", name, "POST", f"sessions/{name}/heartbeat", {"lease_token": token}
    )


async def contend(client: Client, number: int) -> None:
    """Compete for a shared session name: hold its lease for a while, then go silent to be taken over.

    Each takeover is followed by a heartbeat with the superseded token, as if its holder had woken up.
    """
    traffic, rng = client.traffic, client.rng
    name = traffic.names.session("shared", number)
    while not client.is_over():
        superseded = traffic.live_sessions.get(name, 0)
        token = await register_session(client, name)
        if not token:
            await traffic.pause(rng.uniform(0.2, 0.8))
            continue
        if 0 < superseded < token:
            await send_heartbeat(client, name, superseded)
        for _ in range(rng.randint(2, 8)):
            await traffic.pause(traffic.lease_s * rng.uniform(0.1, 0.6))
            if client.is_over():
                return
            if rng.random() < 0.15:
                await register_session(client, name, token)
            heartbeat = await send_heartbeat(client, name, token)
            if heartbeat is not None and not heartbeat.is_ok and heartbeat.status < 429:
                break


async def lease_of_new_session(traffic: Traffic, role: str) -> dict[str, Any]:
    """Register an unrecorded session, and return its name and lease token as a claim needs them. Raises Refused.

    It sends no heartbeats, so the caller replaces it when its lease has expired.
    """
    name = traffic.names.session(role, traffic.next(f"{role} session"))
    body = {"session_name": name, "tier": "worker", "provider": "claude"}
    answer = await traffic.api.ask("POST", "sessions", body)
    return {"session_name": name, "lease_token": answer.body["lease_token"]} if answer.is_ok else {}
