"""What `gaia-agent` and its MCP bridge can do while web cannot reach PostgreSQL."""

import uuid
from contextlib import closing, suppress

import pytest

from coordination import services
from coordination.access import Caller as Operator
from coordination.agent.gaia_agent import AgentError, Client, HeldLock
from tests.agent.server import Agent
from tests.agent.test_mcp import claimed_task, converse, over_stdio, registered, send
from tests.api.live import Caller, Web
from tests.polling import eventually
from tests.relay import Relay


@pytest.fixture
def cut_off(site):
    """A web process that has checked the agents' key and then lost PostgreSQL."""
    with closing(Relay()) as relay, closing(Web(site.cluster, DATABASE_URL=relay.url).start()) as web:
        agent = Caller(web.url, site.secrets["agent"])
        assert agent("GET", "tasks").status == 200
        relay.close()
        eventually(lambda: agent("GET", "tasks").status == 503)
        yield web


def test_commands_take_turns_under_a_lock(site, cut_off, name, tmp_path):
    agent, lock = Agent(cut_off.url, tmp_path, key=site.secrets["agent"]), name("deploy")

    turns = [agent("lock", "--retry-s", "0", lock, "--", "printenv", "GAIA_FENCING_TOKEN") for _ in range(2)]

    assert [turn.returncode for turn in turns] == [0, 0], turns
    assert int(turns[0].stdout) < int(turns[1].stdout)


@pytest.mark.parametrize("is_forced", [False, True], ids=["response is lost", "lock is lost"])
def test_release_tells_a_lost_response_from_a_lost_lock(site, cut_off, name, monkeypatch, is_forced):
    client, key = Client(cut_off.url, site.secrets["agent"], retry_s=60, log=lambda *_, **__: None), name("k")
    lock, send_once = HeldLock(client, key, "ann", 600.0), client._send_once
    lock.acquire(0.0)
    if is_forced:
        services.force_release_lock(key, "stuck", by=Operator(actor="user:admin", owner=""))

    def lose_success(*request):
        if (answer := send_once(*request))[0] == 200:
            raise ConnectionResetError
        return answer

    monkeypatch.setattr(client, "_send_once", lose_success)

    assert lock.release() is None
    assert lock.is_lost.is_set() is is_forced


@pytest.mark.parametrize(("verb", "expected"), [("release", [True, False]), ("acquire", [True])])
def test_only_a_release_is_resent_without_its_key_after_the_caller_has_given_up(verb, expected, monkeypatch):
    client, had_key = Client("http://gaia.test", "key", retry_s=60, log=print), []

    def send_once(_method, _path, _data, headers, _timeout_s):
        had_key.append("Idempotency-Key" in headers)
        return (503, 1.0, {"missing": ["database"]}) if had_key[-1] else (200, 0.0, {})

    monkeypatch.setattr(client, "_send_once", send_once)

    with suppress(AgentError):
        client("POST", f"locks/deploy/{verb}", {}, stop=lambda: True)

    assert had_key == expected


def test_batch_completes_a_live_task_although_an_unknown_one_cannot_be_looked_up(site, cut_off, name):
    live = claimed_task(site, registered(site, name("batch")), name("live"))
    completions = [
        {"id": live["task_id"], "claim_token": live["claim_token"]},
        {"id": str(uuid.uuid4()), "claim_token": 1},
    ]

    answer = Caller(cut_off.url, site.secrets["agent"])(
        "POST", "tasks/complete", {"completions": completions}
    )

    assert [item["status"] for item in answer.json()] == [200, 503]


def test_claim_like_the_agents_takes_no_task_whose_payload_cannot_be_read(site, cut_off, name):
    """Otherwise idle workers would take turns at a task with a time limit, until its attempts are used up."""
    kind, agent = name("kind"), Caller(cut_off.url, site.secrets["agent"])
    made, body = site.task(kind), registered(site, name("idle")) | {"task_types": [kind]}

    refused = agent("POST", "tasks/claim", body | {"request_id": "first"})

    assert (refused.status, refused.json()["missing"]) == (503, ["database"])
    (task,) = site.agent("POST", "tasks/claim", body | {"request_id": "second"}).json()["tasks"]
    assert (task["id"], task["attempt"]) == (made["id"], 1)
    assert "Traceback" not in cut_off.log.rpartition("database_away")[2]


def test_assistant_keeps_its_claim_and_lock_but_cannot_claim_more(site, cut_off, name):
    held = registered(site, name("mcp"))
    proof = claimed_task(site, held, name("long"))
    lock = {"lock_key": name("file"), "owner_id": held["session_name"]}
    granted = send(site, "acquire_lock", lock)["structuredContent"]

    async def conversation(call, _):
        await call("report_progress", **held, **proof, percent=50)
        renewed = await call("acquire_lock", **lock)
        await call("release_lock", **lock, fencing_token=renewed["fencing_token"])
        return renewed, await call.refusal("claim_tasks", **held)

    renewed, refusal = converse(cut_off, conversation, over=over_stdio, key=site.secrets["agent"])

    assert renewed["fencing_token"] == granted["fencing_token"]
    assert "database is not available" in refusal
