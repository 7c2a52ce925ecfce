"""Tasks that wait for each other, fail, and are tried again: one chain after the other, beside the traffic.

The calls are not in the history, whose operations are fixed; what came of them is judged from the events. For throw-away
systems alone: a retry needs `admin`, and a task that fails for good calls an operator.
"""

import asyncio
from contextlib import suppress
from typing import Any

from coordination.verify.traffic import CLAIM_WAIT_S, RETRY_PAUSE_S, Refused, Traffic

LENGTH = 3
CHAIN_TIMEOUT_S = 90.0
"""It takes a few seconds, and whatever faults it meets."""


async def run(traffic: Traffic) -> list[list[str]]:
    """The ids of each chain's tasks in their order. Ends with the traffic, or with a chain that does not come to its end."""
    chains: list[list[str]] = []
    with suppress(Refused, TimeoutError):
        while not traffic.is_over:
            chain = Chain(traffic)
            chains.append(chain.tasks)
            async with asyncio.timeout(CHAIN_TIMEOUT_S):
                await chain.live()
    return chains


class Chain:
    """Its first task fails until all have failed with it; then all are tried again, and completed."""

    def __init__(self, traffic: Traffic) -> None:
        self.tasks: list[str] = []
        self._traffic, self._ask = traffic, traffic.api.ask
        self._type = f"{traffic.names.task_type}.chain"
        self._name = f"{self._type}-{traffic.next('chain')}"
        self._lease: dict[str, Any] = {}
        self._has_failed = False

    async def live(self) -> None:
        """Each step follows from how the last task stands, so a fault may cut any short. Raises Refused."""
        while len(self.tasks) < LENGTH:
            await self._enqueue()
        while (status := await self._status()) != "completed":
            if status == "failed":
                await self._retry()
            elif self._lease:
                await self._work()
            else:
                await self._register()
            await asyncio.sleep(RETRY_PAUSE_S)

    async def _enqueue(self) -> None:
        body = {
            "idempotency_key": f"{self._name}.{len(self.tasks)}",
            "task_type": self._type,
            "task_data": {},
            "depends_on": self.tasks[-1:],
            "priority": len(self.tasks),  # one that does not wait is taken first
            "max_retries": 1,
        }
        made = await self._ask("POST", "tasks", body)
        if made.is_ok:
            self.tasks.append(made.body["id"])

    async def _status(self) -> str:
        found = await self._ask("GET", f"tasks/{self.tasks[-1]}?consistency=linearizable")
        return found.body["status"] if found.is_ok else ""

    async def _retry(self) -> None:
        """The last is asked for first, too: that must be refused."""
        self._has_failed = True
        for task in (self.tasks[-1], *self.tasks):
            await self._ask("POST", f"tasks/{task}/retry", {})

    async def _register(self) -> None:
        """Without heartbeats: where the lease is too short, another session goes on."""
        name = self._traffic.names.session("chain", self._traffic.next("chain session"))
        body = {"session_name": name, "tier": "worker", "provider": "claude"}
        made = await self._ask("POST", "sessions", body)
        if made.is_ok:
            self._lease = {"session_name": name, "lease_token": made.body["lease_token"]}

    async def _work(self) -> None:
        wish = self._lease | {"task_types": [self._type], "wait_s": CLAIM_WAIT_S}
        claimed = await self._ask("POST", "tasks/claim", wish)
        if claimed.is_ok and claimed.body["tasks"]:
            (task,) = claimed.body["tasks"]
            verb, body = ("complete", {}) if self._has_failed else ("fail", {"error_message": "on purpose"})
            await self._ask("POST", f"tasks/{task['id']}/{verb}", body | {"claim_token": task["claim_token"]})
        elif not claimed.is_ok or claimed.body.get("reason") != "nothing_pending":
            self._lease = {}
