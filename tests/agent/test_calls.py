"""The single calls of `gaia-agent`: retries, idempotency, remembered tokens, output and exit statuses."""

import ast
import base64
import json
import os
import re
import resource
import stat
import subprocess
import sys
import time
import uuid
from contextlib import ExitStack
from unittest.mock import ANY

import pytest

from coordination.agent import gaia_agent
from coordination.api.refusals import REPEAT_ADVICE, problem_of
from coordination.errors import ResultKept
from tests.agent.server import CLIENT, GRANTED, Agent, Server, problem, task
from tests.running import free_port

SEEN = {"health_status": "healthy", "current_task_count": 1, "max_concurrent_tasks": 5}


def test_client_needs_only_the_python_3_9_standard_library():
    tree = ast.parse(CLIENT.read_text(), feature_version=(3, 9))

    imported = {
        name.partition(".")[0]
        for node in ast.walk(tree)
        if isinstance(node, ast.Import | ast.ImportFrom)
        for name in (
            [node.module or ""] if isinstance(node, ast.ImportFrom) else [one.name for one in node.names]
        )
    }

    assert imported <= sys.stdlib_module_names


def test_help_lists_every_command_and_exit_status():
    told = subprocess.run(
        [sys.executable, str(CLIENT), "--help"], capture_output=True, text=True, check=True
    ).stdout

    for word in [*gaia_agent.PERFORM, "run", "lock", "hook"]:
        assert re.search(rf"^    {word}\b", told, re.MULTILINE), word
    assert re.findall(r"^  (\d)  \w", told, re.MULTILINE) == [str(status) for status in range(10)]


def test_help_can_be_printed_on_an_ascii_terminal(agent):
    agent.environment["PYTHONIOENCODING"] = "ascii"

    assert "gaia-agent run -- CMD" in agent("--help").stdout


def test_retry_honours_retry_after_and_reuses_the_idempotency_key(server, agent):
    server.on(
        "POST sessions",
        problem(503, "no-leader", Retry_After="1"),
        problem(429, "rate-limited", Retry_After="1"),
        (201, {}, GRANTED),
    )
    begun = time.monotonic()

    done = agent("register")

    assert done.returncode == 0, done.stderr
    assert time.monotonic() - begun >= 2.0
    assert len({request.key for request in server.received("POST sessions")}) == 1
    assert server.received("POST sessions")[0].key
    assert server.received("POST sessions")[0].headers["Authorization"] == "Bearer secret"


def test_separate_calls_use_different_idempotency_keys(server, agent):
    server.on("POST sessions", (201, {}, GRANTED))

    agent("register")
    agent("register")

    assert len({request.key for request in server.received("POST sessions")}) == 2


def test_idempotency_key_is_a_uuid7_of_the_current_time(server, agent):
    server.on("POST sessions", (201, {}, GRANTED))
    before_ms = int(time.time() * 1000)

    agent("register")

    (request,) = server.received("POST sessions")
    key = uuid.UUID(request.key)
    assert (str(key), key.version) == (request.key, 7)
    assert before_ms <= key.int >> 80 <= time.time() * 1000


def test_client_retries_until_the_server_is_up(tmp_path):
    port = free_port()
    running = Agent(f"http://127.0.0.1:{port}", tmp_path).begin("register", "--json")
    assert "retrying" in running.process.stderr.readline()

    late = Server(port).on("POST sessions", (201, {}, GRANTED))

    status, out, _ = running.end()
    late.close()
    assert status == 0
    assert json.loads(out)["lease_token"] == 7


def test_client_exits_unreached_after_the_retry_deadline(tmp_path):
    done = Agent("http://127.0.0.1:9", tmp_path)("register", "--retry-s", "0.5")

    assert done.returncode == gaia_agent.UNREACHED
    assert "could not reach" in done.stderr


def test_500_is_retried_three_times(server, agent):
    server.on("POST sessions", problem(500, "internal-error"))

    done = agent("register")

    assert done.returncode == gaia_agent.UNEXPECTED
    assert len(server.received("POST sessions")) == 4


def test_500_with_no_time_left_to_retry_counts_as_unreached(server, agent):
    """A heartbeat has a short deadline, and a final error would stop the worker."""
    server.on("POST sessions", problem(500, "internal-error"))

    assert agent("register", "--retry-s", "0").returncode == gaia_agent.UNREACHED


@pytest.mark.parametrize(
    ("status", "slug", "code"),
    [
        (400, "validation-error", gaia_agent.INVALID),
        (401, "not-authenticated", gaia_agent.DENIED),
        (403, "permission-denied", gaia_agent.DENIED),
        (404, "not-found", gaia_agent.MISSING),
        (409, "conflict", gaia_agent.REFUSED),
        (409, "lease-expired", gaia_agent.STALE),
        (412, "stale-token", gaia_agent.STALE),
        (422, "idempotency-mismatch", gaia_agent.INVALID),
    ],
)
def test_4xx_is_not_retried_and_maps_to_its_exit_status(server, agent, status, slug, code):
    server.on("POST sessions", problem(status, slug))

    done = agent("register", "--json")

    assert done.returncode == code
    assert len(server.received("POST sessions")) == 1
    assert json.loads(done.stdout)["error"]["type"] == slug


def test_validation_error_names_the_invalid_field(server, agent):
    body = {"detail": "invalid", "errors": [{"loc": ["body", "tier"], "msg": "unknown"}]}
    server.on("POST sessions", (400, {}, body))

    assert "body.tier: unknown" in agent("register").stderr


def test_non_json_error_page_is_shown(server, agent):
    server.on("POST sessions", (404, {}, b"<html>a proxy</html>"))

    assert "a proxy" in agent("register").stderr


@pytest.mark.parametrize(
    ("answer", "told"),
    [
        ((308, {"Location": "https://gaia.example/"}, b""), "redirects to https://gaia.example/"),
        ((200, {}, b"<title>Log in to the network</title>"), "the response is not from GAIA"),
    ],
)
def test_redirect_or_captive_portal_counts_as_unreached(server, agent, answer, told):
    server.on("POST sessions", answer)

    done = agent("register", "--retry-s", "0")

    assert done.returncode == gaia_agent.UNREACHED
    assert f"could not reach {server.url}: " in done.stderr
    assert told in done.stderr


@pytest.mark.parametrize("page", [b"404 page not found", {"message": "no Route matched with those values"}])
def test_gateway_404_is_retried_and_keeps_the_saved_claim(server, agent, page):
    server.with_tasks(task(1)).on("POST tasks/t1/complete", *[(404, {}, page)] * 2, {"status": "completed"})
    agent.register()
    agent("claim")

    hasty, patient = agent("complete", "t1", "--retry-s", "0"), agent("complete", "t1")

    assert (hasty.returncode, patient.returncode) == (gaia_agent.UNREACHED, gaia_agent.DONE)


def test_client_uses_the_proxy_from_the_environment(server, agent):
    server.on("GET http://gaia.example/api/v1/sessions/ann", {"status": "idle"} | SEEN)
    agent.environment |= {"GAIA_URL": "http://gaia.example/", "http_proxy": server.url, "no_proxy": ""}

    assert agent("status", "--retry-s", "0").stdout == "ann: idle, healthy, 1 of 5 tasks\n"


@pytest.mark.parametrize(
    ("scheme", "verb"),
    [("http", "GET http://gaia.example/api/v1/sessions/ann"), ("https", "CONNECT gaia.example:443")],
)
def test_proxy_gets_its_credentials_but_not_the_key_of_an_https_site(server, agent, scheme, verb):
    proxy = server.url.replace("//", "//ann:p%40ss@")
    server.on(verb, problem(403, "permission-denied"))
    agent.environment |= {"GAIA_URL": f"{scheme}://gaia.example", f"{scheme}_proxy": proxy, "no_proxy": ""}

    agent("status", "--retry-s", "0")

    (heard,) = server.received(verb)
    assert heard.headers["Proxy-Authorization"] == "Basic YW5uOnBAc3M="
    assert ("Authorization" in heard.headers) == (scheme == "http")


def test_proxy_password_may_contain_unescaped_special_characters(server, agent):
    server.on("GET http://gaia.example/api/v1/sessions/ann", {"status": "idle"} | SEEN)
    proxy = server.url.replace("//", "//ann:a/b#c?[d@")
    agent.environment |= {"GAIA_URL": "http://gaia.example", "http_proxy": proxy, "no_proxy": ""}

    assert agent("status", "--retry-s", "0").returncode == 0

    (heard,) = server.requests
    assert base64.b64decode(heard.headers["Proxy-Authorization"].split()[1]) == b"ann:a/b#c?[d"


def test_unreachable_proxy_is_named_without_its_password(server, agent):
    agent.environment |= {"http_proxy": "http://ann:a-password@127.0.0.1:9", "no_proxy": ""}

    done = agent("status", "--retry-s", "0")

    assert f"could not reach {server.url} through the proxy 127.0.0.1:9: " in done.stderr
    assert "a-password" not in done.stderr


def test_no_proxy_bypasses_the_proxy(server, agent):
    server.on("GET sessions/ann", {"status": "idle"} | SEEN)
    agent.environment |= {"http_proxy": "http://127.0.0.1:9", "no_proxy": "127.0.0.1"}

    assert agent("status", "--retry-s", "0").returncode == 0


def test_calls_share_a_connection_until_the_server_ends_it_or_it_is_old(server, monkeypatch):
    client = gaia_agent.Client(server.url, "secret", retry_s=0, log=print)

    client("GET", "a")
    client("GET", "a")
    server.hang_up()
    client("GET", "a")
    monkeypatch.setattr(gaia_agent, "CONNECTION_IDLE_MAX_S", 0)
    client("GET", "a")

    first, second, after_the_end, later = (request.connection for request in server.requests)
    assert first is second
    assert len({first, after_the_end, later}) == 3


def test_connection_is_reused_with_more_than_1024_open_files(server):
    """`run` has a connection and two pipes for each of up to 1,000 tasks."""
    client = gaia_agent.Client(server.url, "secret", retry_s=0, log=print)
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with ExitStack() as stack:
        stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, (soft, hard))
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, 2_048), hard))
        for _ in range(1_024):
            stack.callback(os.close, os.open(os.devnull, os.O_RDONLY))

        client("GET", "a")
        client("GET", "a")

    first, second = server.requests
    assert first.connection is second.connection


def test_site_url_may_have_a_path_prefix(server, agent):
    server.on("GET /team/gaia/api/v1/sessions/ann", {"status": "idle"} | SEEN)
    agent.environment["GAIA_URL"] = f"{server.url}/team/gaia/"

    assert agent("status").returncode == 0


def test_lease_token_is_saved_privately_and_resumed_on_register(server, agent):
    server.on("POST sessions", (201, {}, GRANTED))

    agent.register()
    agent.register()

    first, second = server.received("POST sessions")
    assert "lease_token" not in first.body
    assert second.body["lease_token"] == 7
    (kept,) = (agent.folder / "state").glob("*.json")
    assert stat.S_IMODE(kept.stat().st_mode) == 0o600
    assert stat.S_IMODE(kept.parent.stat().st_mode) == 0o700


@pytest.mark.parametrize("words", [["register"], ["run", "--", "true"]])
def test_unwritable_state_dir_is_named_in_the_error(server, agent, words):
    server.with_tasks()
    agent.environment["GAIA_STATE_DIR"] = "/dev/null/state"

    done = agent(*words)

    assert done.returncode == gaia_agent.UNEXPECTED
    assert done.stderr.startswith(
        "gaia-agent: cannot write in /dev/null/state: Not a directory; set GAIA_STATE_DIR"
    )


def test_corrupt_state_file_is_ignored(server, agent):
    server.on("POST sessions", (201, {}, GRANTED))
    agent.register()
    (kept,) = (agent.folder / "state").glob("*.json")
    kept.write_text("[1, 2")

    agent.register()

    assert "lease_token" not in server.received("POST sessions")[1].body


def test_register_sends_all_session_options(server, agent):
    server.on("POST sessions", (201, {}, GRANTED))

    agent(
        "register", "--tier", "manager", "--provider", "codex", "--max-concurrent", "2",
        "--capability", "gpu", "--capability", "ssd", "--lesson", "L", "--metadata", '{"host": "a"}',
    )  # fmt: skip

    (request,) = server.received("POST sessions")
    assert request.body == {
        "session_name": "ann",
        "tier": "manager",
        "provider": "codex",
        "max_concurrent_tasks": 2,
        "capabilities": ["gpu", "ssd"],
        "lesson_id": "L",
        "metadata": {"host": "a"},
    }


def test_complete_and_fail_use_the_saved_claim_tokens(server, agent):
    server.on("POST sessions", (201, {}, GRANTED)).on("POST tasks/claim", {"tasks": [task(1), task(2)]})
    server.on("POST tasks/t2/fail", {"status": "failed", "retry_count": 0})
    agent.register()

    claimed = agent("claim", "--max", "2", "--task-type", "work")
    completed = agent("complete", "t1", "--result", "-", given='{"right": true}')
    failed = agent("fail", "t2", "--error", "boom", "--final")
    again = agent("complete", "t1")

    assert claimed.stdout.splitlines() == ['t1 work token=101 {"n": 1}', 't2 work token=102 {"n": 2}']
    assert (completed.returncode, failed.returncode) == (0, 0)
    assert server.received("POST tasks/claim")[0].body == {
        "session_name": "ann",
        "lease_token": 7,
        "max": 2,
        "wait_s": 0.0,
        "task_types": ["work"],
        "request_id": ANY,
    }
    assert server.received("POST tasks/t1/complete")[0].body == {
        "claim_token": 101,
        "result": {"right": True},
    }
    assert server.received("POST tasks/t2/fail")[0].body == {
        "claim_token": 102,
        "error_message": "boom",
        "retryable": False,
    }
    assert again.returncode == gaia_agent.USAGE
    assert "no saved claim on task t1" in again.stderr


def test_claim_prints_a_task_only_if_its_data_can_be_fetched(server, agent):
    server.with_tasks(task(1, task_data=None), task(2, task_data=None))
    server.on("GET tasks/t1", task(1)).on("GET tasks/t2", problem(404, "not-found"))
    agent.register()

    assert agent("claim").stdout == 't1 work token=101 {"n": 1}\n'
    assert agent("claim").stdout == ""
    assert "no saved claim on task t2" in agent("complete", "t2").stderr


def test_text_from_another_agent_cannot_forge_a_line_or_drive_the_terminal(server, agent):
    forged, escaped = "x\x1b[2K\x9b8m\nt9 deploy", r"x\u001b[2K\u009b8m\nt9 deploy"
    server.with_tasks(task(1, task_type=forged, task_data={"say": forged}), task(2, task_type=forged))
    server.on(
        "POST locks/k/acquire", (409, {}, {"type": "conflict", "detail": f"Lock k is held by {forged}."})
    )
    agent.register()

    assert agent("claim").stdout == f't1 {escaped} token=101 {{"say": "{escaped}"}}\n'
    assert escaped in agent("lock", "acquire", "k").stderr
    assert f"type={escaped} " in agent("run", "--max-tasks", "1", "--", "true").stderr


def test_errors_of_heartbeat_advise_nothing_that_it_does_not_accept(server, agent):
    server.with_tasks()
    agent.register()

    assert "t9; --progress is for" in agent("heartbeat", "--progress", "t9:50").stderr
    assert agent("heartbeat", "--token", "5").stderr.endswith("unrecognised arguments: --token 5\n")


@pytest.mark.parametrize(("encoding", "read"), [("utf-8", "Ü 你"), ("latin-1", r"\u00dc \u4f60")])
def test_task_data_is_escaped_only_if_stdout_is_not_utf_8(server, agent, encoding, read):
    server.with_tasks(*(task(number, task_data={"say": "Ü 你"}) for number in (1, 2)))
    agent.environment["PYTHONIOENCODING"] = encoding
    agent.register()

    claimed = agent("claim")
    agent("run", "--max-tasks", "1", "--", "sh", "-c", "echo read; cat")

    assert read in claimed.stdout
    assert read in server.received("POST tasks/t2/complete")[0].body["result"]["output"]


def test_empty_claim_has_its_own_exit_status(server, agent):
    server.with_tasks()
    agent.register()

    done = agent("claim", "--wait", "0.5")

    assert done.returncode == gaia_agent.NOTHING
    assert "nothing_pending" in done.stdout


def test_stale_claim_token_is_forgotten(server, agent):
    server.with_tasks(task(1)).on("POST tasks/t1/complete", problem(412, "stale-token"))
    agent.register()
    agent("claim")

    first, second = agent("complete", "t1"), agent("complete", "t1")

    assert (first.returncode, second.returncode) == (gaia_agent.STALE, gaia_agent.USAGE)


def test_rejected_explicit_token_does_not_discard_the_saved_one(server, agent):
    server.with_tasks(task(1)).on("POST tasks/t1/fail", problem(412, "stale-token"))
    agent.register()
    agent("claim")

    wrong, right = agent("fail", "t1", "--token", "987654"), agent("complete", "t1")

    assert (wrong.returncode, right.returncode) == (gaia_agent.STALE, gaia_agent.DONE)


def test_heartbeat_sends_progress_and_prints_directives(server, agent):
    server.with_tasks(task(1))
    server.on(
        "POST sessions/ann/heartbeat",
        {"status": "draining", "directives": [{"kind": "drain"}, {"kind": "cancel_task", "task_id": "t1"}]},
    )
    agent.register()
    agent("claim")

    done = agent("heartbeat", "--progress", "t1:40:half of it")

    assert done.stdout.splitlines() == ["ann: draining", "drain", "cancel_task t1"]
    (request,) = server.received("POST sessions/ann/heartbeat")
    assert request.body == {
        "lease_token": 7,
        "progress": [{"task_id": "t1", "claim_token": 101, "percent": 40, "note": "half of it"}],
    }
    assert agent("heartbeat", "--progress", "t1:much").returncode == gaia_agent.USAGE
    assert agent("heartbeat", "--progress", "t1:²").returncode == gaia_agent.USAGE


def test_status_prints_the_session_and_goodbye_forgets_its_lease(server, agent):
    server.with_tasks().on(
        "GET sessions/ann",
        {"status": "idle"} | SEEN,
    )
    agent.register()

    status, goodbye, after = agent("status"), agent("goodbye"), agent("heartbeat")

    assert status.stdout == "ann: idle, healthy, 1 of 5 tasks\n"
    assert goodbye.returncode == 0
    assert server.received("DELETE sessions/ann")[0].body == {"lease_token": 7}
    assert after.returncode == gaia_agent.USAGE


@pytest.mark.parametrize(
    ("status", "slug", "files"), [(409, "lease-expired", 0), (404, "not-found", 0), (503, "no-leader", 1)]
)
def test_failed_goodbye_keeps_the_state_file_only_if_the_lease_may_be_valid(
    server, agent, status, slug, files
):
    server.with_tasks().on("DELETE sessions/ann", problem(status, slug))
    agent.register()

    done = agent("goodbye", "--retry-s", "0")

    assert done.returncode != 0
    assert len(list((agent.folder / "state").glob("*.json"))) == files


@pytest.mark.parametrize(
    ("words", "told"),
    [
        (["heartbeat"], "run `gaia-agent register` first"),
        (["run"], "give the command to run after --"),
        (["run", "wc", "-l"], "unrecognised arguments: wc -l; put the command to run after --"),
        (["lock", "k"], "expected `lock acquire|renew|release KEY`"),
        (["lock", "renew", "k"], "needs --token, the fencing token"),
        (["lock", "", "--", "true"], "KEY of a lock is empty"),
        (["lock", "a", "b", "--", "true"], "give one KEY"),
        (["register", "--metadata", "{"], "--metadata must be JSON"),
        (["register", "--url", "ftp://x"], "must be http"),
        (["register", "--url", "http://x:80o", "--retry-s", "0"], "must be http"),
        (["register", "--url", "https://.example"], "must be http"),
        (["claim", "--max", "0"], "must be at least 1"),
        (["run", "--max-tasks", "0"], "must be at least 1"),
        (["claim", "--wait", "nan"], "--wait: must be a number of seconds, 0 or more"),
        (["claim", "--wait", "soon"], "--wait: must be a number of seconds, 0 or more"),
        (["status", "--retry-s", "-1"], "--retry-s: must be a number of seconds"),
        *(
            (["run", f"--{name}", "nan"], f"--{name}: must be a number of seconds")
            for name in ("idle-exit", "grace-s", "drain-s", "outage-s")
        ),
        *(
            (["lock", "k", f"--{name}", "nan"], f"--{name}: must be a number of seconds")
            for name in ("wait", "grace-s")
        ),
        *((["lock", "k", "--ttl", ttl], "--ttl: must be") for ttl in ("nan", "inf", "0", "-1")),
        (["lock", "release", "k", "--token", "-1"], "--token: must be at least 1"),
        (["complete", "t1", "--token", "0"], "--token: must be at least 1"),
        (["claim", "--max", "inf"], "--max: must be a whole number"),
        *((["heartbeat", "--while", pid], "--while: must be") for pid in ("-1", "0", str(2**31))),
        (["heartbeat", "--while", "1", "--progress", "t1:50"], "--progress: not allowed with"),
        (["goodbye", "--name", ""], "--name is empty"),
        (["lock", "acquire", "k", "--owner", ""], "--owner is empty"),
    ],
)
def test_usage_error_exits_2_with_an_explanation(agent, words, told):
    done = agent(*words)

    assert done.returncode == gaia_agent.USAGE
    assert told in done.stderr


def test_wait_and_retry_durations_accept_inf(server, agent):
    server.with_tasks(task(1))
    agent.register()

    assert agent("claim", "--wait", "inf", "--retry-s", "inf").returncode == gaia_agent.DONE


@pytest.mark.parametrize("key", ["“gaia_secret”", "made:\ngaia_secret"])
def test_key_that_is_invalid_in_a_header_is_rejected_and_not_shown(agent, key):
    agent.environment["GAIA_KEY"] = key

    done = agent("status")

    assert done.returncode == gaia_agent.DENIED
    assert "gaia_secret" not in done.stderr


@pytest.mark.parametrize(
    ("variable", "code"), [("GAIA_URL", gaia_agent.USAGE), ("GAIA_KEY", gaia_agent.DENIED)]
)
def test_missing_url_or_key_error_names_the_variable(agent, variable, code):
    agent.environment[variable] = ""

    done = agent("register")

    assert (done.returncode, f"set {variable}, or give --" in done.stderr) == (code, True)


NO_LEADER = (503, {}, {"type": "no-leader", "detail": "Nothing was changed: no leader."})
KEPT = (503, {}, {"type": "no-leader", "detail": problem_of(ResultKept("no leader")).detail})
MAYBE_DETAIL = f"The request may or may not have been applied: no answer. {REPEAT_ADVICE}"
MAYBE = (503, {}, {"type": "overloaded", "detail": MAYBE_DETAIL, "outcome": "unknown"})


@pytest.mark.parametrize(
    ("first", "is_in_doubt"), [(MAYBE, True), ((504, {}, b""), True), (NO_LEADER, False)]
)
def test_last_refusal_does_not_deny_what_an_earlier_attempt_may_have_done(server, agent, first, is_in_doubt):
    server.on("POST locks/k/acquire", first, NO_LEADER)

    done = agent("lock", "acquire", "k", "--retry-s", "2")

    last = done.stderr.splitlines()[-1]
    assert (done.returncode, "Nothing was changed" in last) == (7, not is_in_doubt)
    assert ("an earlier attempt may have taken effect" in last) is is_in_doubt


@pytest.mark.parametrize(
    ("first", "last", "is_in_doubt"),
    [(MAYBE, KEPT, True), (KEPT, NO_LEADER, True), (KEPT, KEPT, False), (NO_LEADER, KEPT, False)],
)
def test_refused_completion_does_not_deny_what_an_earlier_attempt_may_have_done(
    server, agent, first, last, is_in_doubt
):
    server.on("POST tasks/t/complete", first, last)

    done = agent("complete", "t", "--token", "1", "--retry-s", "2")

    said = done.stderr.splitlines()[-1]
    assert (done.returncode, last[2]["detail"] in said) == (7, not is_in_doubt)
    assert ("an earlier attempt may have taken effect" in said) is is_in_doubt


def test_unknown_outcome_does_not_ask_the_user_for_a_header(server, agent):
    server.on("POST locks/k/acquire", MAYBE)

    done = agent("lock", "acquire", "k", "--retry-s", "0")

    assert done.stderr == "gaia-agent: The request may or may not have been applied: no answer.\n"


def test_expired_lease_error_advises_registering_again(server, agent):
    server.with_tasks().on("POST tasks/claim", problem(409, "lease-expired"))
    agent.register()

    assert "Its claims have ended. Run `gaia-agent register`" in agent("claim").stderr


@pytest.mark.parametrize(
    ("output", "result"),
    [
        (b'{"a": 1}\n', {"a": 1}),
        (b"42\n", 42),
        (b"done\n", {"output": "done\n"}),
        (b"", {"output": ""}),
        (b"\xff", {"output": "\ufffd"}),
        (b'{"loss": NaN}', {"output": '{"loss": NaN}'}),
        (b"[" * 20_000, {"output": "[" * 20_000}),
        (b"x" * 100_000, {"output": "x" * 64_000}),
    ],
)
def test_result_is_parsed_json_or_else_the_tail_of_the_output(output, result):
    assert gaia_agent.result_of(output) == result


def test_a_tail_keeps_the_last_bytes():
    tail = gaia_agent.Tail(5)
    for chunk in (b"abc", b"def", b"gh"):
        tail.add(chunk)

    assert tail.content == b"defgh"


def test_backoff_doubles_honours_retry_after_and_has_a_deadline():
    patience = gaia_agent.Backoff(100.0)

    pauses = [patience.next_pause_s(0.0) for _ in range(12)]

    assert all(0 <= pause <= min(15.0, 0.2 * 2**n) for n, pause in enumerate(pauses))
    assert patience.next_pause_s(20.0) >= 20.0
    assert patience.next_pause_s(101.0) is None


def test_backoff_shortens_pauses_to_fit_the_deadline():
    """Giving up at the first random pause that is too long would count a 60 s lock as lost with 25 s left."""
    patience = gaia_agent.Backoff(5.0)

    pauses = [patience.next_pause_s(0.0) for _ in range(100)]

    assert None not in pauses
    assert max(pauses) <= 5.0


def test_unlimited_backoff_does_not_overflow_after_many_retries():
    patience = gaia_agent.Backoff(float("inf"))

    assert max(patience.next_pause_s(0.0) for _ in range(6_000)) <= gaia_agent.BACKOFF_MAX_S


def test_codex_sandbox_without_network_fails_at_once_with_advice(monkeypatch):
    """Otherwise the model would read a minute of retries, and nothing that helps it."""

    def refuse(*_):
        raise PermissionError(1, "Operation not permitted")

    monkeypatch.setattr("socket.create_connection", refuse)
    monkeypatch.setenv("CODEX_SANDBOX_NETWORK_DISABLED", "1")
    repeated = []
    client = gaia_agent.Client(
        "http://127.0.0.1:9", "k", retry_s=1, log=lambda *_, **told: repeated.append(told)
    )

    with pytest.raises(gaia_agent.AgentError, match="network_access") as refused:
        client("GET", "tasks")

    assert (refused.value.code, repeated) == (gaia_agent.UNREACHED, [])


def test_claim_is_not_sent_if_the_state_dir_is_unwritable(server, agent):
    """This happens in Codex's sandbox, where the lease that a hook saved is read-only."""
    server.with_tasks(task(1))
    agent.register()
    changing = agent.folder / "state" / "changing"
    changing.unlink()
    changing.mkdir()  # root would ignore a read-only mode

    done = agent("claim")

    assert "cannot write in" in done.stderr
    assert not server.received("POST tasks/claim")
