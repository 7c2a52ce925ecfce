"""GAIA's MCP tools, called with the protocol's own client over HTTP and through `gaia-agent mcp`."""

import asyncio
import json
import subprocess
import sys
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from unittest.mock import AsyncMock

import httpx2
import pytest
from mcp import Client, StdioServerParameters
from mcp.client.stdio import stdio_client
from mcp.client.streamable_http import streamable_http_client

from coordination.agent.gaia_agent import MCP_CALLS_MAX
from coordination.agent.mcp import _reason, claim_tasks
from coordination.api.refusals import problem_of
from coordination.errors import OutcomeUnknown
from gaia_site.api.bodies import VALUES_LIMIT
from tests.agent.server import CLIENT, problem
from tests.api.live import Caller, Web, gauge, waiting
from tests.cluster import clear, projected
from tests.polling import eventually

TIMEOUT_S = 60.0
ENVELOPE = {
    "io.modelcontextprotocol/protocolVersion": "2026-07-28",
    "io.modelcontextprotocol/clientCapabilities": {},
}


@asynccontextmanager
async def over_http(site, key):
    async with httpx2.AsyncClient(headers={"Authorization": f"Bearer {key}"}, timeout=TIMEOUT_S) as http:
        yield streamable_http_client(f"{site.url}/mcp", http_client=http)


@asynccontextmanager
async def over_stdio(site, key):
    yield stdio_client(
        StdioServerParameters(
            command=sys.executable, args=[str(CLIENT), "mcp"], env={"GAIA_URL": site.url, "GAIA_KEY": key}
        )
    )


class Assistant:
    """A caller of MCP tools. Calling it expects success; `refusal` expects an error and returns its text."""

    def __init__(self, client):
        self._client = client

    async def __call__(self, tool, **arguments):
        answer = await self._client.call_tool(tool, arguments)
        assert not answer.is_error, answer.content[0].text
        return answer.structured_content

    async def refusal(self, tool, **arguments):
        answer = await self._client.call_tool(tool, arguments)
        assert answer.is_error
        return answer.content[0].text


def converse(site, conversation, *, over=over_http, mode="auto", key=None):
    async def whole():
        async with (
            asyncio.timeout(TIMEOUT_S),
            over(site, key or site.secrets["agent"]) as transport,
            Client(transport, mode=mode) as client,
        ):
            return await conversation(Assistant(client), client)

    return asyncio.run(whole())


def send(site, tool, arguments, **how):
    return message_for(site, tool, arguments, **how)["result"]


def message_for(site, tool, arguments, *, is_modern=True, timeout_s=TIMEOUT_S, **headers):
    """Post a raw `tools/call` and return the JSON-RPC response, for cases that the official client cannot send."""
    params = {"name": tool, "arguments": arguments}
    named = {
        "Authorization": f"Bearer {site.secrets['agent']}",
        "Accept": "application/json, text/event-stream",
        "Content-Type": "application/json",
    }
    if is_modern:
        params["_meta"] = ENVELOPE
        named |= {"Mcp-Protocol-Version": "2026-07-28", "Mcp-Method": "tools/call", "Mcp-Name": tool}
    asked = json.dumps({"jsonrpc": "2.0", "id": 1, "method": "tools/call", "params": params})
    answer = httpx2.post(f"{site.url}/mcp", content=asked, headers=named | headers, timeout=timeout_s)
    return answer.json()


@pytest.mark.parametrize("over", [over_http, over_stdio])
@pytest.mark.parametrize("mode", ["auto", "legacy"])
def test_assistant_adds_claims_and_completes_a_task(site, name, over, mode):
    unique = uuid.uuid4().hex[:8]
    me, kind = name(f"mcp/{unique}"), f"mcp-{unique}"

    async def conversation(call, _):
        added = await call("add_task", idempotency_key=unique, task_type=kind, task_data={"path": "a.py"})
        lease = await call("register_session", session_name=me, provider="claude")
        held = {"session_name": me, "lease_token": lease["lease_token"]}
        claimed = await call("claim_tasks", **held, wait_s=10, task_types=[kind])
        (task,) = claimed["tasks"]
        proof = {"task_id": task["id"], "claim_token": task["claim_token"]}
        progress = await call("report_progress", **held, **proof, percent=50, note="half")
        done = await call("complete_task", **proof, result={"lines": 3})
        again = await call.refusal("fail_task", **proof, error_message="no")
        left = await call("leave", **held)
        return added, lease, task, progress, done, again, left

    added, lease, task, progress, done, again, left = converse(site, conversation, over=over, mode=mode)

    assert (task["id"], task["task_data"]) == (added["id"], {"path": "a.py"})
    assert lease["heartbeat_interval_s"] == 300  # a model that thinks for minutes keeps its session
    assert progress["directives"] == []
    assert done["status"] == "completed"
    assert "stale-token" in again or "conflict" in again
    assert left["status"] == "offline"
    assert site.agent("GET", f"tasks/{task['id']}?consistency=linearizable").json()["result"] == {"lines": 3}


def test_claim_omits_the_cancel_directive_for_a_task_it_grants_again(site, name):
    kind, me = name("again"), name("mcp")
    again, gone = (site.task(name("t"), task_type=kind)["id"] for _ in range(2))

    async def conversation(call, _):
        lease = await call("register_session", session_name=me, provider="claude")
        held = {"session_name": me, "lease_token": lease["lease_token"]}
        await call("claim_tasks", **held, max=2, task_types=[kind])
        for path in (f"{again}/cancel", f"{gone}/cancel", f"{again}/retry"):
            assert site.admin("POST", f"tasks/{path}", {}).status == 200
        claimed = await call("claim_tasks", **held, task_types=[kind])
        await call("leave", **held)
        return claimed

    claimed = converse(site, conversation)

    assert [task["id"] for task in claimed["tasks"]] == [again]
    assert [(one["kind"], one["task_id"]) for one in claimed["directives"]] == [("cancel_task", gone)]


def test_progress_report_omits_the_cancel_directive_for_an_older_claim_on_its_task(site, name):
    """A claim can expire while `claim_tasks` waits, after its heartbeat, and the same call takes the task again."""
    kind, me = name("again"), name("mcp")
    again, gone = (site.task(name("t"), task_type=kind)["id"] for _ in range(2))

    async def conversation(call, _):
        lease = await call("register_session", session_name=me, provider="claude")
        held = {"session_name": me, "lease_token": lease["lease_token"]}
        await call("claim_tasks", **held, max=2, task_types=[kind])
        for path in (f"{again}/cancel", f"{gone}/cancel", f"{again}/retry"):
            assert site.admin("POST", f"tasks/{path}", {}).status == 200
        (task,) = site.agent("POST", "tasks/claim", held | {"task_types": [kind]}).json()["tasks"]
        report = held | {"task_id": again, "claim_token": task["claim_token"], "percent": 10}
        first = await call("report_progress", **report)
        assert site.admin("POST", f"tasks/{again}/cancel", {}).status == 200
        second = await call("report_progress", **report)
        await call("leave", **held)
        return first, second

    first, second = converse(site, conversation)

    assert [(one["kind"], one["task_id"]) for one in first["directives"]] == [("cancel_task", gone)]
    assert [(one["kind"], one["task_id"]) for one in second["directives"]] == [("cancel_task", again)]


def test_add_task_passes_on_capabilities_lesson_and_target_session(site, name):
    target = site.session(name("s"))["session_name"]
    lesson = site.agent("POST", "lessons", {"title": "Parser"}).json()["id"]
    projected(site.cluster.client())
    whom = {"required_capabilities": ["gpu"], "lesson_id": lesson, "target_session": target}

    async def conversation(call, _):
        added = await call("add_task", idempotency_key=name("t"), task_type=name("for"), task_data={}, **whom)
        return await call("get_task", task_id=added["id"])

    task = converse(site, conversation)

    assert {field: task[field] for field in whom} == whom


def test_claim_by_a_failed_session_explains_how_to_recover(site, name):
    kind, me = name("back"), name("mcp")
    made = site.task(name("t"), task_type=kind)

    async def conversation(call, _):
        async def begin():
            lease = await call("register_session", session_name=me, provider="claude")
            return {"session_name": me, "lease_token": lease["lease_token"]}

        held = await begin()
        assert site.admin("POST", f"sessions/{me}/fail", {}).status == 200
        stopped = await call("claim_tasks", **held, task_types=[kind])
        await call("leave", **held)
        held = await begin()
        again = await call("claim_tasks", **held, task_types=[kind])
        await call("leave", **held)
        return stopped, again

    stopped, again = converse(site, conversation)

    assert "leave, and then register_session" in stopped["advice"]
    assert [task["id"] for task in again["tasks"]] == [made["id"]]
    assert "advice" not in again


def test_claim_by_a_paused_session_explains_how_to_continue(site, name):
    kind, me = name("later"), name("mcp")
    made = site.task(name("t"), task_type=kind)

    async def conversation(call, _):
        lease = await call("register_session", session_name=me, provider="claude")
        held = {"session_name": me, "lease_token": lease["lease_token"]}
        claims = []
        for verb in ("pause", "resume"):
            assert site.admin("POST", f"sessions/{me}/{verb}", {}).status == 200
            claims.append(await call("claim_tasks", **held, task_types=[kind]))
        await call("leave", **held)
        return claims

    paused, resumed = converse(site, conversation)

    assert paused["tasks"] == []
    assert "Call claim_tasks again" in paused["advice"]
    assert [task["id"] for task in resumed["tasks"]] == [made["id"]]


def test_extending_a_session_that_has_ended_says_that_its_locks_are_gone(site, name):
    me, key = name("mcp"), name("file")

    async def conversation(call, _):
        who = {"session_name": me, "provider": "claude"}
        first = await call("register_session", **who)
        await call("acquire_lock", lock_key=key, owner_id=me)
        extended = await call("register_session", **who, lease_token=first["lease_token"])
        await call("leave", session_name=me, lease_token=first["lease_token"])
        await call("acquire_lock", lock_key=key, owner_id="ben", ttl_s=1)
        late = await call("register_session", **who, lease_token=first["lease_token"])
        await call("leave", session_name=me, lease_token=late["lease_token"])
        return first, extended, late

    first, extended, late = converse(site, conversation)

    assert "advice" not in first | extended
    assert "no longer hold" in late["advice"]


def test_model_is_told_that_failing_tasks_can_cost_it_its_locks(site, name):
    kind, me, key = name("bad"), name("mcp"), name("file")
    for _ in range(3):
        site.task(name("t"), task_type=kind)

    async def conversation(call, client):
        lease = await call("register_session", session_name=me, provider="claude")
        held = {"session_name": me, "lease_token": lease["lease_token"]}
        await call("acquire_lock", lock_key=key, owner_id=me)
        for task in (await call("claim_tasks", **held, max=3, task_types=[kind]))["tasks"]:
            proof = {"task_id": task["id"], "claim_token": task["claim_token"]}
            await call("fail_task", **proof, error_message="no", retryable=False)
        await call("acquire_lock", lock_key=key, owner_id="ben", ttl_s=1)
        await call("leave", **held)
        return {tool.name: tool for tool in (await client.list_tools()).tools}

    tools = converse(site, conversation)

    assert "locks" in tools["fail_task"].description
    assert "ends or fails" in tools["acquire_lock"].input_schema["properties"]["ttl_s"]["description"]


def test_model_is_told_to_report_in_time_for_a_short_claim(site, name):
    kind, me = name("short"), name("mcp")
    site.task(name("t"), task_type=kind, claim_ttl_s=60)

    async def conversation(call, client):
        lease = await call("register_session", session_name=me, provider="claude")
        held = {"session_name": me, "lease_token": lease["lease_token"]}
        (task,) = (await call("claim_tasks", **held, task_types=[kind]))["tasks"]
        await call("leave", **held)
        return task, {tool.name: tool for tool in (await client.list_tools()).tools}

    task, tools = converse(site, conversation)

    assert task["claim_expires_in_s"] <= 60
    assert "claim_expires_in_s" in tools["report_progress"].description


async def test_claim_without_task_data_advises_calling_get_task(monkeypatch):
    answers = [{"directives": []}, {"tasks": [{"id": "t1", "task_data": None}]}]
    monkeypatch.setattr("coordination.agent.mcp._call", AsyncMock(side_effect=answers))

    assert "get_task" in (await claim_tasks("ann", 7))["advice"]


def test_unknown_outcome_does_not_ask_the_model_for_a_header():
    reason = _reason(problem_of(OutcomeUnknown("no answer")).as_json())

    assert reason.endswith("may or may not have been applied: no answer. Call the tool again.")


@pytest.mark.parametrize("wait_s", [0, 0.2])
def test_lock_conflict_names_the_holder(site, wait_s):
    key = f"app/(shop)/[id]/100%25 Übung?#{uuid.uuid4().hex[:8]}.tsx"

    async def conversation(call, _):
        held = await call("acquire_lock", lock_key=key, owner_id="ann")
        refusal = await call.refusal("acquire_lock", lock_key=key, owner_id="ben", wait_s=wait_s)
        await call("release_lock", lock_key=key, owner_id="ann", fencing_token=held["fencing_token"])
        after = await call("acquire_lock", lock_key=key, owner_id="ben")
        return refusal, after

    refusal, after = converse(site, conversation)

    assert refusal.startswith("Error executing tool acquire_lock: conflict: ")
    assert "ann" in refusal
    assert (after["lock_key"], after["owner_id"]) == (key, "ben")


def test_tool_errors_carry_the_api_problem_type_or_field(site):
    async def conversation(call, _):
        return (
            await call.refusal("get_task", task_id=str(uuid.uuid4())),
            await call.refusal("add_task", idempotency_key="x", task_type="", task_data={}),
            await call.refusal("claim_tasks", session_name="nobody/here", lease_token=1),
        )

    missing, empty, expired = converse(site, conversation)

    assert "not-found" in missing
    assert "task_type: " in empty
    assert "lease-expired" in expired or "not-found" in expired


def test_every_tool_has_a_description_and_a_correct_read_only_hint(site):
    async def conversation(_, client):
        return (await client.list_tools()).tools

    tools = converse(site, conversation)

    reading = {tool.name for tool in tools if tool.annotations.read_only_hint}
    assert reading == {"find_tasks", "get_task", "find_sessions"}
    assert all(tool.description for tool in tools)


def test_acquire_lock_tells_the_model_to_extend_its_session_too(site):
    """A lock ends with its owner's session, which acquiring the lock again does not extend."""

    async def conversation(_, client):
        return {tool.name: tool.input_schema for tool in (await client.list_tools()).tools}

    ttl_s = converse(site, conversation)["acquire_lock"]["properties"]["ttl_s"]

    assert "register_session with your lease_token and the same capabilities" in ttl_s["description"]


def test_only_add_task_is_annotated_as_needing_approval(site):
    """This reads the hints as Codex does: a missing hint counts as true."""

    async def conversation(_, client):
        return {tool.name: tool.annotations for tool in (await client.list_tools()).tools}

    hints = converse(site, conversation)

    assert {
        name
        for name, hint in hints.items()
        if not hint.read_only_hint and (hint.destructive_hint, hint.open_world_hint) != (False, False)
    } == {"add_task"}


def test_first_line_of_the_instructions_is_a_complete_sentence(site):
    """Codex shows its model only this line until the model searches for the tools."""

    async def conversation(_, client):
        return client.instructions

    first, *_ = converse(site, conversation).splitlines()

    assert first.endswith(".")


@pytest.mark.parametrize("key", ["none", "metrics"])
def test_mcp_endpoint_requires_a_key_with_the_agent_scope(site, key):
    headers = {} if key == "none" else {"Authorization": f"Bearer {site.secrets[key]}"}
    answer = httpx2.post(f"{site.url}/mcp", json={}, headers=headers, timeout=TIMEOUT_S)

    assert answer.status_code == (401 if key == "none" else 403)
    assert answer.headers["content-type"] == "application/problem+json"


@pytest.mark.parametrize("method", ["GET", "DELETE"])
def test_mcp_endpoint_returns_405_for_get_and_delete(site, method):
    headers = {"Accept": "text/event-stream"}
    answer = httpx2.request(method, f"{site.url}/mcp", headers=headers, timeout=TIMEOUT_S)

    assert (answer.status_code, answer.headers["allow"]) == (405, "POST")


def ask_the_bridge(*messages):
    """Send `messages` to `gaia-agent mcp` while no server is running, and return its error messages by id."""
    words = [
        sys.executable,
        str(CLIENT),
        "mcp",
        "--url",
        "http://127.0.0.1:9",
        "--key",
        "k",
        "--retry-s",
        "0",
    ]
    lines = "".join(json.dumps(message) + "\n" for message in messages)
    ended = subprocess.run(words, input=lines, capture_output=True, text=True, timeout=TIMEOUT_S, check=True)
    return {answer["id"]: answer["error"]["message"] for answer in map(json.loads, ended.stdout.splitlines())}


def test_bridge_returns_an_error_if_the_server_is_unreachable():
    told = ask_the_bridge({"jsonrpc": "2.0", "id": 1, "method": "tools/list"})

    assert "could not reach" in told[1]


def test_bridge_answers_even_malformed_requests():
    """That includes a made-up tool name that cannot be sent in a header."""
    asked = {"jsonrpc": "2.0", "method": "tools/call"}

    told = ask_the_bridge(
        asked | {"id": 1, "params": {"name": "\u5de5\u5177", "_meta": ENVELOPE}},
        asked | {"id": 2, "params": ["complete_task"]},
    )

    assert told.keys() == {1, 2}


@pytest.fixture
def bridge(agent):
    command = [sys.executable, str(CLIENT), "mcp"]
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen(command, env=agent.environment, text=True, **pipes) as process:
        yield process
        process.kill()


def tell(bridge, method, **fields):
    bridge.stdin.write(json.dumps({"jsonrpc": "2.0", "method": method, **fields}) + "\n")
    bridge.stdin.flush()


def relayed_ids(server):
    return [request.body["id"] for request in server.received("POST /mcp") if "id" in request.body]


def test_bridge_exits_at_once_when_its_assistant_is_killed(server, bridge):
    """Otherwise its pending long poll could claim a task that nobody works on."""
    is_over = threading.Event()
    server.on("POST /mcp", lambda _: (200, {}, {"waited": is_over.wait(TIMEOUT_S)}))
    try:
        tell(bridge, "tools/call", id=1)
        eventually(lambda: server.received("POST /mcp"))

        bridge.stdin.close()
        bridge.stdout.close()

        assert bridge.wait(5) == 0
    finally:
        is_over.set()


@pytest.mark.parametrize(("cancelled", "sent"), [(1, [1]), (2, [1, 1])])
def test_bridge_retries_a_call_unless_it_was_cancelled(server, bridge, cancelled, sent):
    """The server cannot cancel a claim between two attempts, and the next would take a task for nobody."""
    server.on("POST /mcp", problem(503, "overloaded", Retry_After="3"), {})
    tell(bridge, "tools/call", id=1)
    assert "retrying" in bridge.stderr.readline()

    tell(bridge, "notifications/cancelled", params={"requestId": cancelled})
    answer, _ = bridge.communicate(timeout=TIMEOUT_S)

    assert relayed_ids(server) == sent
    assert bool(answer) == (cancelled != 1)


def test_busy_bridge_passes_a_cancellation_on_and_drops_the_queued_call(server, bridge):
    is_over = threading.Event()
    server.on("POST /mcp", lambda _: (200, {}, {"waited": is_over.wait(TIMEOUT_S)}))
    for number in range(MCP_CALLS_MAX + 1):
        tell(bridge, "tools/call", id=number)

    tell(bridge, "notifications/cancelled", params={"requestId": MCP_CALLS_MAX})
    eventually(lambda: len(server.requests) > MCP_CALLS_MAX, what="the cancellation")
    is_over.set()
    bridge.communicate(timeout=TIMEOUT_S)

    assert sorted(relayed_ids(server)) == list(range(MCP_CALLS_MAX))


def registered(site, session_name):
    """Register a session, and return the arguments that identify it to the tools."""
    lease = site.session(session_name)
    return {"session_name": session_name, "lease_token": lease["lease_token"]}


def claimed_task(site, held, kind):
    """Enqueue and claim a task, and return the arguments that identify the claim to the tools."""
    site.task(kind, task_type=kind)
    (task,) = site.agent("POST", "tasks/claim", held | {"task_types": [kind]}).json()["tasks"]
    return {"task_id": task["id"], "claim_token": task["claim_token"]}


@pytest.mark.parametrize(("sent", "stored"), [('{"a": 1}', {"a": 1}), ({"text": "[1]"}, {"text": "[1]"})])
def test_object_that_a_client_sends_as_a_string_is_stored_as_an_object(site, name, sent, stored):
    """Claude Code does that with every argument whose schema has no type."""
    proof = claimed_task(site, registered(site, name("mcp")), name("text"))

    send(site, "complete_task", proof | {"result": sent})

    task = site.agent("GET", f"tasks/{proof['task_id']}?consistency=linearizable").json()
    assert (task["status"], task["result"]) == ("completed", stored)


def test_retried_progress_report_repeats_the_cancellation_of_another_task(site, name):
    held, key = registered(site, name("mcp")), {"Idempotency-Key": uuid.uuid4().hex}
    kept, cancelled = (claimed_task(site, held, name(kind)) for kind in ("kept", "cancelled"))
    assert site.admin("POST", f"tasks/{cancelled['task_id']}/cancel", {}).status == 200
    report = held | kept | {"percent": 10}
    send(site, "report_progress", report, **key)

    again = send(site, "report_progress", report, **key)

    assert [one["task_id"] for one in again["structuredContent"]["directives"]] == [cancelled["task_id"]]


def test_retried_claim_with_the_same_idempotency_key_takes_no_second_task(site, name):
    unique = uuid.uuid4().hex[:8]
    for number in range(2):
        site.task(f"{unique}-{number}", task_type=f"mcp-{unique}")
    arguments = registered(site, name("mcp")) | {"task_types": [f"mcp-{unique}"]}

    first, again = (send(site, "claim_tasks", arguments, **{"Idempotency-Key": unique}) for _ in range(2))

    assert len(first["structuredContent"]["tasks"]) == 1
    assert again["structuredContent"]["tasks"] == first["structuredContent"]["tasks"]


@pytest.mark.parametrize("is_modern", [True, False])
@pytest.mark.parametrize("after_s", [0.1, 0.6])
def test_claim_of_a_disconnected_assistant_takes_no_task(site, name, is_modern, after_s):
    kind = name("mcp")
    arguments = registered(site, name("mcp")) | {"task_types": [kind]}
    # A warm-up, because the very first call is slow.
    send(site, "claim_tasks", arguments, is_modern=is_modern)
    with pytest.raises(httpx2.ReadTimeout):
        send(site, "claim_tasks", arguments | {"wait_s": 20}, is_modern=is_modern, timeout_s=after_s)
    eventually(
        lambda: gauge(site.url, "gaia_http_requests_open") == 1 and waiting(site, "claims") == 0,
        what="an end of the claim",
    )

    made = site.task(kind)

    claimed = send(site, "claim_tasks", arguments | {"wait_s": 2})
    assert [task["id"] for task in claimed["structuredContent"]["tasks"]] == [made["id"]]


@pytest.mark.parametrize("over", [over_http, over_stdio])
@pytest.mark.parametrize("mode", ["auto", "legacy"])
def test_cancelled_claim_takes_no_task(site, name, over, mode):
    """The connection stays open: protocol revisions before 2026 cancel with a separate message."""
    kind = name("mcp")
    arguments = registered(site, name("mcp")) | {"task_types": [kind]}

    async def conversation(call, _):
        await call("claim_tasks", **arguments)  # a warm-up, because the very first call is slow
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(1):
                await call("claim_tasks", **arguments, wait_s=20)
        await asyncio.to_thread(
            eventually, lambda: waiting(site, "claims") == 0, timeout_s=5, what="an end of the claim"
        )
        made = site.task(kind)
        return made, await call("claim_tasks", **arguments, wait_s=2)

    made, claimed = converse(site, conversation, over=over, mode=mode)

    assert [task["id"] for task in claimed["tasks"]] == [made["id"]]


def test_cancellation_ends_every_attempt_at_a_call(site, name):
    """A gateway may keep the first attempt open after the client has lost it and sent another."""
    headers = {"Accept": "application/json, text/event-stream", "Mcp-Session-Id": uuid.uuid4().hex}
    arguments = registered(site, name("mcp")) | {"task_types": [name("mcp")], "wait_s": 20}
    claim = {"id": 1, "method": "tools/call", "params": {"name": "claim_tasks", "arguments": arguments}}

    def post(message):
        return site.agent("POST", "/mcp", {"jsonrpc": "2.0"} | message, **headers)

    eventually(lambda: waiting(site, "claims") == 0, what="the end of other tests' claims", timeout_s=40)
    with ThreadPoolExecutor() as beside:
        attempts = [beside.submit(post, claim) for _ in range(2)]
        eventually(lambda: waiting(site, "claims") == 2, what="two claims that wait")

        post({"method": "notifications/cancelled", "params": {"requestId": 1}})

    assert [attempt.result().json().get("error", {}).get("code") for attempt in attempts] == [-32800] * 2


def test_cancellation_works_through_another_web_process(site, node_process, name):
    cancelled = {"method": "notifications/cancelled", "params": {"requestId": 1}}
    conversation = uuid.uuid4().hex

    def post(url, message):
        headers = {"Accept": "application/json, text/event-stream", "Mcp-Session-Id": conversation}
        return Caller(url, site.secrets["agent"])("POST", "/mcp", {"jsonrpc": "2.0"} | message, **headers)

    other = Web(node_process).start()
    try:
        # Do everything slow before the lease begins, including the first call, which loads the MCP server.
        send(site, "find_tasks", {"task_type": name("mcp")})
        eventually(lambda: waiting(site, "claims") == 0, what="the end of other tests' claims", timeout_s=40)
        arguments = registered(site, name("mcp")) | {"task_types": [name("mcp")], "wait_s": 20}
        claim = {"id": 1, "method": "tools/call", "params": {"name": "claim_tasks", "arguments": arguments}}
        with ThreadPoolExecutor() as beside:
            claiming = beside.submit(post, site.url, claim)
            eventually(lambda: claiming.done() or waiting(site, "claims") == 1, what="a claim that waits")
            assert not claiming.done(), claiming.result().body

            told = post(other.url, cancelled)

            assert told.status == 202
            assert claiming.result(timeout=10).json()["error"]["code"] == -32800
    finally:
        other.close()


def test_find_tasks_fills_its_limit_even_with_large_task_data(site):
    kind = f"mcp-{uuid.uuid4().hex[:8]}"

    async def conversation(call, _):
        wish = {"task_type": kind, "task_data": {"text": "x" * 250_000}}
        for number in range(35):
            await call("add_task", idempotency_key=f"{kind}-{number}", **wish)
        return await call("find_tasks", task_type=kind, limit=35)

    assert len(converse(site, conversation)["results"]) == 35


def test_list_tools_omit_large_fields(site):
    unique = uuid.uuid4().hex[:8]

    async def conversation(call, _):
        wish = {"task_type": f"mcp-{unique}", "task_data": {"text": "x" * 100_000}}
        added = [await call("add_task", idempotency_key=f"{unique}-{number}", **wish) for number in range(2)]
        found = await call("find_tasks", task_type=f"mcp-{unique}", limit=1)
        sessions = await call("find_sessions")
        whole = await call("get_task", task_id=added[0]["id"])
        return added, found, sessions, whole

    added, found, sessions, whole = converse(site, conversation)

    assert (found["results"], found["has_more"]) == ([added[1]], True)
    assert len(json.dumps(found)) < 1_000
    assert all("metadata" not in session for session in sessions["results"])
    assert len(whole["task_data"]["text"]) == 100_000


def test_find_sessions_lists_the_most_recently_active_first(site, name):
    """Most session names are used only once, so the oldest sessions left long ago."""
    clear(site.cluster.client())  # sessions of other tests change when they miss their heartbeats
    _, last, _ = (registered(site, name("mcp")) for _ in range(3))
    projected(site.cluster.client())  # rows written in one transaction share a timestamp
    heard = site.agent(
        "POST", f"sessions/{last['session_name']}/heartbeat", {"lease_token": last["lease_token"]}
    )
    site.agent("GET", f"sessions?min_index={heard.index}")

    async def conversation(call, _):
        return await call("find_sessions", limit=1)

    (found,) = converse(site, conversation)["results"]
    assert found["session_name"] == last["session_name"]


def test_unknown_tool_arguments_are_rejected(site):
    """The API rejects unknown fields too. If `ttl` were ignored, the lock would last for ten minutes."""

    async def conversation(call, _):
        return await call.refusal("acquire_lock", lock_key="mcp", owner_id="ann", ttl=30)

    assert "ttl\n  Extra inputs are not permitted" in converse(site, conversation)


@pytest.mark.parametrize("ttl_s", ["nan", "inf"])
def test_nan_or_infinite_ttl_is_rejected_by_name(site, ttl_s):
    answer = send(site, "acquire_lock", {"lock_key": "mcp", "owner_id": "ann", "ttl_s": ttl_s})

    assert answer["isError"]
    assert "ttl_s" in answer["content"][0]["text"]


def test_geminis_wait_for_previous_argument_is_accepted(site, name):
    wish = {"lock_key": name("mcp"), "owner_id": "ann", "wait_for_previous": True}

    answer = send(site, "acquire_lock", wish, is_modern=False)

    assert not answer["isError"], answer["content"]


@pytest.mark.parametrize("over", [over_http, over_stdio])
def test_null_for_an_optional_argument_counts_as_omitted(site, name, over):
    me, kind = name("mcp"), name("type")

    async def conversation(call, client):
        known = {tool.name: tool.input_schema["properties"] for tool in (await client.list_tools()).tools}

        def strictly(tool, **given):
            return call(tool, **dict.fromkeys(known[tool]) | given)

        lease = await strictly("register_session", session_name=me, provider="codex")
        held = {"session_name": me, "lease_token": lease["lease_token"]}
        await strictly("add_task", idempotency_key=kind, task_type=kind, task_data={"kept": None})
        (task,) = (await strictly("claim_tasks", **held, task_types=[kind]))["tasks"]
        proof = {"task_id": task["id"], "claim_token": task["claim_token"]}
        await strictly("report_progress", **held, **proof, percent=50)
        failed = await strictly("fail_task", **proof, error_message="no")
        await strictly("acquire_lock", lock_key=kind, owner_id=me)
        await strictly("find_tasks")
        await strictly("find_sessions")
        return task, failed, await call.refusal("leave", session_name=me, lease_token=None)

    task, failed, refusal = converse(site, conversation, over=over)

    assert task["task_data"] == {"kept": None}
    assert failed["status"] == "pending"  # retryable by default
    assert "lease_token\n  Field required" in refusal


def test_tool_arguments_cannot_redirect_to_other_api_paths(site):
    async def conversation(call, _):
        return (
            await call.refusal("get_task", task_id=""),  # would list all tasks
            await call.refusal("get_task", task_id=f"{uuid.uuid4()}/explain"),
            # Longer than any URL.
            await call.refusal("claim_tasks", session_name="x" * 100_000, lease_token=1),
        )

    everything, explanation, endless = converse(site, conversation)

    assert "task_id\n  Input should be a valid UUID" in everything
    assert "task_id\n  Input should be a valid UUID" in explanation
    assert "session_name\n  String should have at most 255 characters" in endless


def test_nan_in_task_data_is_rejected_with_the_reason(site):
    wish = {"idempotency_key": "x", "task_type": "x", "task_data": {"text": float("nan")}}

    answer = send(site, "add_task", wish)

    assert answer["isError"]
    assert "Not valid JSON" in answer["content"][0]["text"]


@pytest.mark.parametrize("is_modern", [True, False])
def test_lone_surrogate_is_rejected_with_its_location(site, is_modern):
    wish = {"idempotency_key": "x", "task_type": "x", "task_data": {"text": "\ud83d"}}

    answer = message_for(site, "add_task", wish, is_modern=is_modern)

    reason = "body.params.arguments.task_data.text: Must not contain half of a surrogate pair."
    assert (answer["id"], answer["error"]) == (1, {"code": -32700, "message": reason})


def test_mcp_message_with_too_many_json_values_gets_413(site):
    assert site.agent("POST", "/mcp", [[]] * VALUES_LIMIT, Accept="application/json").status == 413


def test_another_owners_key_cannot_use_a_session_even_with_its_token(site, name):
    session = site.session(name("own"))
    lease = {"session_name": session["session_name"], "lease_token": session["lease_token"]}

    async def conversation(call, client):
        return await call.refusal("claim_tasks", **lease), await call.refusal("leave", **lease)

    refusals = converse(site, conversation, key=site.key_of_another("agent"))

    assert all("lease-expired" in refusal for refusal in refusals)
