"""A workload in which an admin cancels and deletes tasks while their worker completes them in a batch.

Each claim is also sent a second time, because faults rarely lose a response to a claim that was carried out.
The calls are not in the history, which has a fixed set of operations. Their responses are compared with the
tasks and their lesson as they are after healing. It needs the scope `admin`, so it runs only on throw-away
systems.
"""

import asyncio
import random
import uuid
from collections import Counter, defaultdict
from collections.abc import Awaitable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from coordination.verify.api import Answer, NotSent, Refused, all_tasks
from coordination.verify.promises.record import Finding, Findings, Result
from coordination.verify.traffic.clients import Traffic
from coordination.verify.traffic.sessions import lease_of_new_session

CHECK = "races"
PROMISE = "a task is completed or cancelled, not both; a deleted one stays gone; its lesson counts right"
BATCH = 4
PAUSE_S = 0.5
SPREAD_S = 0.03
"""The calls of a round begin within this time, which is about as long as one takes. So either side can win."""
RIVALS = (("cancel",), ("cancel",), ("delete",), ("cancel", "delete"))
"""What the admin does to a task, in order. One of these is chosen at random."""
RETRIES = 100
"""So many that no task fails because its claims expire, which could happen between the final reads."""


@dataclass(slots=True)
class Race:
    """What the clients were told about one task. The verbs are `complete`, `cancel` and `delete`."""

    accepted: set[str] = field(default_factory=set)
    unknown: set[str] = field(default_factory=set)
    differs_on_repeat: bool = False
    """Whether a claim and its repeat disagreed about the task or its token."""

    def note(self, verb: str, status: int | None) -> None:
        """Record the status of a call, which is None if its outcome is unknown."""
        if status is None:
            self.unknown.add(verb)
        elif status < 300:
            self.accepted.add(verb)


class Races:
    """The workload. Await `run` beside the traffic, and `judge` once the system has healed."""

    def __init__(self, traffic: Traffic) -> None:
        self._traffic = traffic
        self._rng = random.Random(f"{traffic.seed} races")
        self._type = f"{traffic.names.task_type}.race"
        self._lesson_id = ""
        self._lease: dict[str, Any] = {}
        self._races: defaultdict[str, Race] = defaultdict(Race)

    async def run(self) -> None:
        """Play rounds until the traffic ends. Raises Refused."""
        self._lesson_id = (await self._traffic.api.require("POST", "lessons", {"title": self._type}))["id"]
        while not self._traffic.is_over:
            self._lease = self._lease or await lease_of_new_session(self._traffic, "race")
            await self._enqueue()
            if claimed := await self._claim():
                await asyncio.gather(self._complete(claimed), *(self._rival(task["id"]) for task in claimed))
            await self._traffic.pause(PAUSE_S)

    async def judge(self, running: Awaitable[None]) -> Result:
        """Wait for `run` to end, then fetch the tasks and their lesson's counters, and check them."""
        try:
            await running
            rows = await all_tasks(self._traffic.api, self._type, "id", "status", "result")
            counters = await self._traffic.api.require("GET", f"lessons/{self._lesson_id}/progress")
        except Refused as trouble:
            return Result(CHECK, PROMISE, len(self._races), (Finding(CHECK, "", str(trouble)),))
        return check(self._races, rows, counters)

    async def _enqueue(self) -> None:
        task = {
            "task_type": self._type,
            "task_data": {},
            "lesson_id": self._lesson_id,
            "max_retries": RETRIES,
            "claim_ttl_s": self._traffic.load.claim_ttl_s,
        }
        keys = [f"{self._type}-{self._traffic.next('race')}" for _ in range(BATCH)]
        for line in await self._traffic.api.require(
            "POST", "tasks", [task | {"idempotency_key": key} for key in keys]
        ):
            if line["status"] < 300:
                self._races.setdefault(line["id"], Race())

    async def _claim(self) -> list[dict[str, Any]]:
        """Claim the new tasks and one left from earlier rounds. A session that gets none is replaced."""
        request = self._lease | {"task_types": [self._type], "max": BATCH + 1}
        request["request_id"] = uuid.uuid4().hex
        answer = await self._traffic.api.ask("POST", "tasks/claim", request)
        claimed: list[dict[str, Any]] = answer.body["tasks"] if answer.is_ok else []
        if not claimed:
            self._lease = {}
        elif (repeat := await self._send("POST", "tasks/claim", request)) and repeat.is_ok:
            for task_id, _ in _grants(claimed) ^ _grants(repeat.body["tasks"]):
                # A call from an earlier round may arrive only now, and a repeat omits a task that it removed.
                race = self._races[task_id]
                race.differs_on_repeat |= race.unknown.isdisjoint({"cancel", "delete"})
        return claimed

    async def _complete(self, claimed: list[dict[str, Any]]) -> None:
        completions = [
            {"id": task["id"], "claim_token": task["claim_token"], "result": task["id"]} for task in claimed
        ]
        answer = await self._send("POST", "tasks/complete", {"completions": completions})
        for place, task in enumerate(claimed):
            status = answer.body[place]["status"] if answer and answer.is_ok else _status_of(answer)
            self._races[task["id"]].note("complete", status)

    async def _rival(self, task_id: str) -> None:
        for verb in self._rng.choice(RIVALS):
            if verb == "delete":
                answer = await self._send("DELETE", f"tasks/{task_id}")
            else:
                answer = await self._send("POST", f"tasks/{task_id}/cancel", {})
            self._races[task_id].note(verb, _status_of(answer))

    async def _send(self, method: str, path: str, body: Any = None) -> Answer | None:
        """Send a request once, at a random moment and to a random web process."""
        await asyncio.sleep(self._rng.uniform(0, SPREAD_S))
        api = self._traffic.api
        with suppress(NotSent):
            return await api.attempt(method, path, body, at=self._rng.randrange(api.count))
        return None


def _grants(tasks: list[dict[str, Any]]) -> set[tuple[str, int]]:
    return {(task["id"], task["claim_token"]) for task in tasks}


def _status_of(answer: Answer | None) -> int | None:
    return None if answer is None else answer.status


def check(
    races: Mapping[str, Race], rows: Mapping[str, Mapping[str, Any]], counters: Mapping[str, Any]
) -> Result:
    """Check that the tasks, by id, and their lesson's counters agree with what the clients were told."""
    findings = Findings(CHECK)
    for task_id, race in races.items():
        for detail in _contradictions(race, rows.get(task_id)):
            findings.add(task_id, detail)
    statuses = Counter(row["status"] for row in rows.values())
    expected = {"tasks_total": len(rows) - statuses["cancelled"], "tasks_completed": statuses["completed"]}
    for name, count in expected.items():
        if counters[name] != count:
            findings.add("lesson", f"{name} is {counters[name]}, but the tasks add up to {count}")
    return findings.result(PROMISE, len(races))


def _contradictions(race: Race, row: Mapping[str, Any] | None) -> Iterator[str]:
    possible = race.accepted | race.unknown
    if race.differs_on_repeat:
        yield "a claim and its repeat with the same request_id did not both return it with one token"
    if {"complete", "cancel"} <= race.accepted:
        yield "both its completion and its cancellation were accepted"
    if row is None:
        if "delete" not in possible:
            yield "it is gone, although nobody deleted it"
        return
    if "delete" in race.accepted:
        yield "it exists, although its deletion was accepted"
    for verb, status in (("complete", "completed"), ("cancel", "cancelled")):
        if verb in race.accepted and row["status"] != status:
            yield f"it is {row['status']}, although a call to {verb} it was accepted"
        elif verb not in possible and row["status"] == status:
            yield f"it is {status}, although no call to {verb} it was accepted"
    if row["result"] != (row["id"] if row["status"] == "completed" else None):
        yield f"it is {row['status']} and has the result {row['result']!r}"
