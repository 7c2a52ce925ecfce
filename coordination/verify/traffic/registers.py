"""Clients that write and read registers, for the check of linearizability."""

import asyncio
import time
from typing import Any

from coordination.verify.api import Answer, Refused
from coordination.verify.traffic.clients import Client, Traffic, fields_of


class Register:
    """A register for the linearizability check: a session's `metadata.value`.

    It is written with PATCH and read with a linearizable GET. The session sends no heartbeats, because its
    metadata outlives its lease and its owner may still change it. The session is replaced every
    `generation_s`, which keeps each history short enough to search.
    """

    def __init__(self, traffic: Traffic, number: int) -> None:
        self._traffic, self._number = traffic, number
        self._name, self._until_s = "", 0.0
        self._turn = asyncio.Lock()

    async def _current(self) -> str:
        """Return the current session's name, replacing the session if it is due. May be empty at shutdown."""
        async with self._turn:
            while time.monotonic() >= self._until_s and not self._traffic.is_over:
                await self._make_next()
            return self._name

    async def _make_next(self) -> None:
        api, names = self._traffic.api, self._traffic.names
        name = names.session(f"register-{self._number}", self._traffic.next("register"))
        body = {"session_name": name, "tier": "worker", "provider": "claude"}
        try:
            registered = await api.ask("POST", "sessions", body, deadline_s=15.0)
            if not registered.is_ok:
                return
            self._traffic.live_sessions[name] = registered.body["lease_token"]
            await api.ask("GET", f"sessions/{name}?min_index={registered.index}", deadline_s=15.0)
        except Refused:
            return
        self._name = name
        self._until_s = time.monotonic() + self._traffic.load.generation_s

    async def write(self, client: Client) -> None:
        """Keep writing values, each of them unique."""
        while not client.is_over():
            name = await self._current()
            value = self._traffic.next("value")
            if name and not client.is_over():
                await client.do(
                    "register.write",
                    name,
                    "PATCH",
                    f"sessions/{name}",
                    {"metadata": {"value": value}},
                    recorded_input={"value": value},
                    output_of=_refusal,
                )
            await client.think()

    async def read(self, client: Client) -> None:
        """Keep reading the register."""
        while not client.is_over():
            name = await self._current()
            if name and not client.is_over():
                await client.do(
                    "register.read",
                    name,
                    "GET",
                    f"sessions/{name}?consistency=linearizable",
                    recorded_input={},
                    output_of=_value,
                )
            await client.think()


def _value(answer: Answer) -> dict[str, Any]:
    return {"value": answer.body["metadata"].get("value")} if answer.is_ok else _refusal(answer)


def _refusal(answer: Answer) -> dict[str, Any]:
    return {} if answer.is_ok else fields_of(answer)
