"""A workload of dependent tasks that fail and are retried, run one chain at a time beside the traffic.

Its calls are not in the history, which has a fixed set of operations, so chains are checked by their events.
It runs only on throw-away systems: a retry needs the scope `admin`, and a task that fails permanently alerts
an operator.
"""

import asyncio
from contextlib import suppress
from typing import Any

from coordination.verify.api import RETRY_PAUSE_S, Refused
from coordination.verify.traffic.clients import Traffic
from coordination.verify.traffic.sessions import lease_of_new_session
from coordination.verify.traffic.tasks import CLAIM_WAIT_S

LENGTH = 3
CHAIN_TIMEOUT_S = 90.0
"""A chain takes a few seconds, plus the duration of any faults that it runs into."""


async def run(traffic: Traffic) -> list[list[str]]:
    """Run chains until the traffic ends or one gets stuck; return each chain's task ids in order."""
    chains: list[list[str]] = []
    with suppress(Refused, TimeoutError):
        while not traffic.is_over:
            chain = Chain(traffic)
            chains.append(chain.tasks)
            async with asyncio.timeout(CHAIN_TIMEOUT_S):
                await chain.drive()
    return chains


class Chain:
    """A sequence of tasks, each depending on the previous one.

    The first task is failed until the whole chain has failed with it. Then all are retried and completed.
    """

    def __init__(self, traffic: Traffic) -> None:
        self.tasks: list[str] = []
        self._traffic, self._ask = traffic, traffic.api.ask
        self._type = f"{traffic.names.task_type}.chain"
        self._name = f"{self._type}-{traffic.next('chain')}"
        self._lease: dict[str, Any] = {}
        self._has_failed = False

    async def drive(self) -> None:
        """Drive the chain to completion. Raises Refused.

        Each step is chosen from the last task's current status, so a fault may interrupt any of them.
        """
        while len(self.tasks) < LENGTH:
            await self._enqueue()
        while (status := await self._status()) != "completed":
            if status == "failed":
                await self._retry()
            elif self._lease:
                await self._work()
            else:
                self._lease = await lease_of_new_session(self._traffic, "chain")
            await asyncio.sleep(RETRY_PAUSE_S)

    async def _enqueue(self) -> None:
        body = {
            "idempotency_key": f"{self._name}.{len(self.tasks)}",
            "task_type": self._type,
            "task_data": {},
            "depends_on": self.tasks[-1:],
            "priority": len(self.tasks),  # so that a task that skips its dependency is claimed first
            "max_retries": 1,
        }
        response = await self._ask("POST", "tasks", body)
        if response.is_ok:
            self.tasks.append(response.body["id"])

    async def _status(self) -> str:
        found = await self._ask("GET", f"tasks/{self.tasks[-1]}?consistency=linearizable")
        return found.body["status"] if found.is_ok else ""

    async def _retry(self) -> None:
        """Retry every task. The last one is also tried first, out of order, which the server must reject."""
        self._has_failed = True
        for task in (self.tasks[-1], *self.tasks):
            await self._ask("POST", f"tasks/{task}/retry", {})

    async def _work(self) -> None:
        request = self._lease | {"task_types": [self._type], "wait_s": CLAIM_WAIT_S}
        claimed = await self._ask("POST", "tasks/claim", request)
        if claimed.is_ok and claimed.body["tasks"]:
            (task,) = claimed.body["tasks"]
            verb, body = ("complete", {}) if self._has_failed else ("fail", {"error_message": "on purpose"})
            await self._ask("POST", f"tasks/{task['id']}/{verb}", body | {"claim_token": task["claim_token"]})
        elif not claimed.is_ok or claimed.body.get("reason") != "nothing_pending":
            self._lease = {}
