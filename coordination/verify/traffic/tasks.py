"""Clients that enqueue tasks and work on them, and the drain that finishes all tasks at the end."""

import time
import uuid
from contextlib import suppress
from typing import Any

from coordination.verify.api import ATTEMPT_TIMEOUT_S, Answer, Refused, all_tasks
from coordination.verify.traffic.clients import Client, Traffic
from coordination.verify.traffic.sessions import register_session, send_heartbeat

CLAIM_WAIT_S = 1.0
WORKER_WAIT_S = 2.5
"""Long enough for a lost wake-up to show: with shorter waits, another worker soon takes the task."""
MISTAKES_APART_S = 20.0
"""Minimum time between a worker's deliberate mistakes: three expired claims in a row fail its session."""


async def enqueue(client: Client) -> None:
    """Keep enqueuing tasks, some of them twice, and pause while too many are open."""
    traffic, rng = client.traffic, client.rng
    while not client.is_over():
        if traffic.has_backlog:
            await traffic.pause(0.2)
            continue
        name = traffic.names.task(traffic.next("task"))
        body = {
            "idempotency_key": name,
            "task_type": traffic.names.task_type,
            "task_data": {"name": name},
            "priority": rng.randint(0, 3),
            "required_capabilities": [traffic.names.capability],
            "max_retries": 100,
            "claim_ttl_s": traffic.load.claim_ttl_s,
        }
        answer = await _enqueue(client, body)
        if answer is None or rng.random() < 0.1:
            await client.think()
            await _enqueue(client, body)
        await client.think(2)


async def _enqueue(client: Client, body: dict[str, Any]) -> Answer | None:
    answer = await client.do(
        "task.enqueue",
        body["idempotency_key"],
        "POST",
        "tasks",
        body,
        key_of=lambda response: response.body["id"] if response.is_ok else body["idempotency_key"],
    )
    if answer is not None and answer.is_ok:
        client.traffic.note_enqueued(answer.body["id"])
    return answer


async def work(client: Client) -> None:
    """Act as a worker that claims and completes tasks, and sometimes abandons one or completes it late."""
    traffic = client.traffic
    while not client.is_over():
        name = traffic.names.session("worker", traffic.next("worker"))
        token = await register_session(client, name)
        if token:
            await _work_as(client, name, token)
        else:
            await client.think(4)


async def _work_as(client: Client, name: str, token: int) -> None:
    """Work as one session until it is rejected or can get no more tasks, or an outcome is unknown."""
    traffic, rng = client.traffic, client.rng
    heartbeat_at_s, mistake_at_s = time.monotonic(), float("-inf")
    number = client.number
    while not client.is_over() and client.number == number:
        if time.monotonic() - heartbeat_at_s > traffic.heartbeat_s * 0.8:
            heartbeat_at_s = time.monotonic()
            heartbeat = await send_heartbeat(client, name, token)
            if heartbeat is not None and not heartbeat.is_ok and heartbeat.status < 429:
                return
        # A claim that waits nearly always gets a task, which would leave few empty claims to check.
        claimed = await _claim(client, name, token, wait_s=rng.choice([0, WORKER_WAIT_S]))
        if claimed is None:
            continue
        if not claimed.is_ok:
            if claimed.status < 429:
                return
            continue
        if not claimed.body["tasks"]:
            if claimed.body.get("reason") != "nothing_pending":
                return
            await client.think()
            continue
        task = claimed.body["tasks"][0]
        # Stand in for the former holder. Its own late completion rarely arrives while the task is claimed again.
        if superseded := traffic.note_claimed(task["id"], task["claim_token"]):
            await _complete(client, task["id"], superseded)
        may_err = time.monotonic() - mistake_at_s > MISTAKES_APART_S
        fate = rng.random()
        if may_err and fate < 0.3:
            mistake_at_s = time.monotonic()
            if fate < 0.15:
                continue  # abandon the claim: it expires and the task is claimed again
            await traffic.pause(traffic.load.claim_ttl_s * rng.uniform(0.8, 2.5))
        else:
            await client.think()
        await _complete(client, task["id"], task["claim_token"])


async def _claim(client: Client, name: str, token: int, *, wait_s: float = CLAIM_WAIT_S) -> Answer | None:
    """Claim a task of the run's own type. Without the filter we could take a live system's real tasks."""
    body = {
        "session_name": name,
        "lease_token": token,
        "max": 1,
        "wait_s": wait_s,
        "task_types": [client.traffic.names.task_type],
    }
    if token % 2:  # about half of the sessions claim like the agent client, without an Idempotency-Key
        body["request_id"] = uuid.uuid4().hex
    return await client.do(
        "task.claim",
        None,
        "POST",
        "tasks/claim",
        body,
        key_of=_claimed_task,
        timeout_s=ATTEMPT_TIMEOUT_S + wait_s,
    )


def _claimed_task(answer: Answer) -> str | None:
    tasks = answer.body.get("tasks") if isinstance(answer.body, dict) else None
    return tasks[0]["id"] if tasks else None


async def _complete(client: Client, task: str, token: int) -> None:
    body = {"claim_token": token, "result": {"by": client.number}}
    answer = await client.do("task.complete", task, "POST", f"tasks/{task}/complete", body)
    if answer is None:
        client.traffic.note_in_doubt(task)
    elif answer.is_ok:
        client.traffic.note_completed(task)


async def drain(traffic: Traffic, deadline_s: float) -> bool:
    """Complete all remaining tasks with one client; return whether that finished in time."""
    # An enqueue with an unknown outcome may have stored its task, and no later session could claim it.
    with suppress(Refused):
        for task_id, row in (await all_tasks(traffic.api, traffic.names.task_type, "status")).items():
            if row["status"] != "completed":
                traffic.note_enqueued(task_id)
    client = traffic.client("drain")
    traffic.stopping.clear()
    ends_s = time.monotonic() + deadline_s
    name, token, heartbeat_at_s = "", 0, 0.0
    while traffic.open_tasks and time.monotonic() < ends_s:
        if not token:
            name = traffic.names.session("drain", traffic.next("drain"))
            token, heartbeat_at_s = await register_session(client, name), time.monotonic()
            continue
        if time.monotonic() - heartbeat_at_s > traffic.heartbeat_s * 0.8:
            heartbeat_at_s = time.monotonic()
            heartbeat = await send_heartbeat(client, name, token)
            if heartbeat is None or not heartbeat.is_ok:
                token = 0
                continue
        claimed = await _claim(client, name, token)
        if claimed is not None and claimed.is_ok and claimed.body["tasks"]:
            task = claimed.body["tasks"][0]
            await _complete(client, task["id"], task["claim_token"])
        elif claimed is None or not claimed.is_ok:
            token = 0
        else:
            await _settle_open(traffic)
    traffic.stopping.set()
    return not traffic.open_tasks


async def _settle_open(traffic: Traffic) -> None:
    """Look up the open tasks, because a completion whose response was lost may have succeeded."""
    for task in list(traffic._open):  # noqa: SLF001  the same module
        try:
            found = await traffic.api.ask("GET", f"tasks/{task}?consistency=linearizable", deadline_s=15.0)
        except Refused:
            return
        if found.is_ok and found.body["status"] == "completed":
            traffic.note_completed(task)
