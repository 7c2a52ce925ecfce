"""The single calls of `gaia-agent`: retries, idempotency, remembered tokens, output and exit statuses."""

from __future__ import annotations

import ast
import base64
import json
import os
import resource
import stat
import subprocess
import sys
import time
from contextlib import ExitStack

import pytest

from coordination.agent import gaia_agent
from tests.agent.server import CLIENT, GRANTED, Agent, Server, problem, task
from tests.running import free_port

SEEN = {"health_status": "healthy", "current_task_count": 1, "max_concurrent_tasks": 5}


def test_it_needs_nothing_but_python_3_9():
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


def test_its_help_names_every_command_and_exit_status():
    told = subprocess.run(
        [sys.executable, str(CLIENT), "--help"], capture_output=True, text=True, check=True
    ).stdout

    for word in [*gaia_agent.PERFORM, "run", "lock", "hook"]:
        assert word in told
    for status in range(10):
        assert f"{status} " in told


def test_its_help_can_be_read_where_the_terminal_knows_few_signs(agent):
    agent.environment["PYTHONIOENCODING"] = "ascii"

    assert "gaia-agent run -- CMD" in agent("--help").stdout


def test_it_waits_as_long_as_the_server_says_and_repeats_under_the_same_key(server, agent):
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
    assert len({request.key for request in server.heard("POST sessions")}) == 1
    assert server.heard("POST sessions")[0].key
    assert server.heard("POST sessions")[0].headers["Authorization"] == "Bearer secret"


def test_two_calls_have_two_keys(server, agent):
    server.on("POST sessions", (201, {}, GRANTED))

    agent("register")
    agent("register")

    assert len({request.key for request in server.heard("POST sessions")}) == 2


def test_it_waits_for_a_server_that_is_not_there_yet(tmp_path):
    port = free_port()
    running = Agent(f"http://127.0.0.1:{port}", tmp_path).begin("register", "--json")
    time.sleep(1.0)

    late = Server(port).on("POST sessions", (201, {}, GRANTED))

    status, out, _ = running.end()
    late.close()
    assert status == 0
    assert json.loads(out)["lease_token"] == 7


def test_it_gives_up_when_its_patience_is_over(tmp_path):
    done = Agent("http://127.0.0.1:9", tmp_path)("register", "--retry-s", "0.5")

    assert done.returncode == gaia_agent.UNREACHED
    assert "could not reach" in done.stderr


def test_a_server_error_is_repeated_a_few_times_only(server, agent):
    server.on("POST sessions", problem(500, "internal-error"))

    done = agent("register")

    assert done.returncode == gaia_agent.UNEXPECTED
    assert len(server.heard("POST sessions")) == 4


def test_a_server_error_for_whose_repetition_there_is_no_time_is_no_last_word(server, agent):
    """A heartbeat has little time, and a worker ends at a last word."""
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
def test_a_refusal_is_not_repeated_and_its_exit_status_says_what_it_was(server, agent, status, slug, code):
    server.on("POST sessions", problem(status, slug))

    done = agent("register", "--json")

    assert done.returncode == code
    assert len(server.heard("POST sessions")) == 1
    assert json.loads(done.stdout)["error"]["type"] == slug


def test_an_invalid_value_is_named(server, agent):
    body = {"detail": "invalid", "errors": [{"loc": ["body", "tier"], "msg": "unknown"}]}
    server.on("POST sessions", (400, {}, body))

    assert "body.tier: unknown" in agent("register").stderr


def test_a_page_that_is_no_json_is_shown(server, agent):
    server.on("POST sessions", (404, {}, b"<html>a proxy</html>"))

    assert "a proxy" in agent("register").stderr


@pytest.mark.parametrize(
    ("answer", "told"),
    [
        ((308, {"Location": "https://gaia.example/"}, b""), "redirects to https://gaia.example/"),
        ((200, {}, b"<title>Log in to the network</title>"), "the response is not from GAIA"),
    ],
)
def test_what_others_answer_in_place_of_gaia_is_no_answer(server, agent, answer, told):
    server.on("POST sessions", answer)

    done = agent("register", "--retry-s", "0")

    assert done.returncode == gaia_agent.UNREACHED
    assert f"could not reach {server.url}: " in done.stderr
    assert told in done.stderr


@pytest.mark.parametrize("page", [b"404 page not found", {"message": "no Route matched with those values"}])
def test_the_404_of_a_gateway_does_not_end_a_claim(server, agent, page):
    server.works(task(1)).on("POST tasks/t1/complete", *[(404, {}, page)] * 2, {"status": "completed"})
    agent.register()
    agent("claim")

    hasty, patient = agent("complete", "t1", "--retry-s", "0"), agent("complete", "t1")

    assert (hasty.returncode, patient.returncode) == (gaia_agent.UNREACHED, gaia_agent.DONE)


def test_it_goes_through_the_proxy_of_the_environment(server, agent):
    server.on("GET http://gaia.example/api/v1/sessions/ann", {"status": "idle"} | SEEN)
    agent.environment |= {"GAIA_URL": "http://gaia.example/", "http_proxy": server.url, "no_proxy": ""}

    assert agent("status", "--retry-s", "0").stdout == "ann: idle, healthy, 1 of 5 tasks\n"


@pytest.mark.parametrize(
    ("scheme", "verb"),
    [("http", "GET http://gaia.example/api/v1/sessions/ann"), ("https", "CONNECT gaia.example:443")],
)
def test_a_proxy_is_told_its_password_and_of_a_secure_site_no_key(server, agent, scheme, verb):
    proxy = server.url.replace("//", "//ann:p%40ss@")
    server.on(verb, problem(403, "permission-denied"))
    agent.environment |= {"GAIA_URL": f"{scheme}://gaia.example", f"{scheme}_proxy": proxy, "no_proxy": ""}

    agent("status", "--retry-s", "0")

    (heard,) = server.heard(verb)
    assert heard.headers["Proxy-Authorization"] == "Basic YW5uOnBAc3M="
    assert ("Authorization" in heard.headers) == (scheme == "http")


def test_a_password_of_a_proxy_need_not_be_escaped(server, agent):
    server.on("GET http://gaia.example/api/v1/sessions/ann", {"status": "idle"} | SEEN)
    proxy = server.url.replace("//", "//ann:a/b#c?[d@")
    agent.environment |= {"GAIA_URL": "http://gaia.example", "http_proxy": proxy, "no_proxy": ""}

    assert agent("status", "--retry-s", "0").returncode == 0

    (heard,) = server.requests
    assert base64.b64decode(heard.headers["Proxy-Authorization"].split()[1]) == b"ann:a/b#c?[d"


def test_a_proxy_that_is_in_the_way_is_named_without_its_password(server, agent):
    agent.environment |= {"http_proxy": "http://ann:a-password@127.0.0.1:9", "no_proxy": ""}

    done = agent("status", "--retry-s", "0")

    assert f"could not reach {server.url} through the proxy 127.0.0.1:9: " in done.stderr
    assert "a-password" not in done.stderr


def test_a_site_that_is_exempt_is_reached_without_the_proxy(server, agent):
    server.on("GET sessions/ann", {"status": "idle"} | SEEN)
    agent.environment |= {"http_proxy": "http://127.0.0.1:9", "no_proxy": "127.0.0.1"}

    assert agent("status", "--retry-s", "0").returncode == 0


def test_calls_share_a_connection_until_the_server_ends_it_or_it_is_old(server, monkeypatch):
    client = gaia_agent.Client(server.url, "secret", retry_s=0, log=print)

    client("GET", "a")
    client("GET", "a")
    server.hang_up()
    client("GET", "a")
    monkeypatch.setattr(gaia_agent, "CONNECTION_KEPT_S", 0)
    client("GET", "a")

    first, second, after_the_end, later = (request.connection for request in server.requests)
    assert first is second
    assert len({first, after_the_end, later}) == 3


def test_a_connection_is_kept_beside_a_thousand_open_files(server):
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


def test_the_site_may_live_below_a_path(server, agent):
    server.on("GET /team/gaia/api/v1/sessions/ann", {"status": "idle"} | SEEN)
    agent.environment["GAIA_URL"] = f"{server.url}/team/gaia/"

    assert agent("status").returncode == 0


def test_the_lease_is_remembered_for_its_owner_only_and_resumed(server, agent):
    server.on("POST sessions", (201, {}, GRANTED))

    agent.register()
    agent.register()

    first, second = server.heard("POST sessions")
    assert "lease_token" not in first.body
    assert second.body["lease_token"] == 7
    (kept,) = (agent.folder / "state").glob("*.json")
    assert stat.S_IMODE(kept.stat().st_mode) == 0o600
    assert stat.S_IMODE(kept.parent.stat().st_mode) == 0o700


@pytest.mark.parametrize("words", [["register"], ["run", "--", "true"]])
def test_it_says_which_folder_it_cannot_write_in(server, agent, words):
    server.works()
    agent.environment["GAIA_STATE_DIR"] = "/dev/null/state"

    done = agent(*words)

    assert done.returncode == gaia_agent.UNEXPECTED
    assert done.stderr.startswith(
        "gaia-agent: cannot write in /dev/null/state: Not a directory; set GAIA_STATE_DIR"
    )


def test_a_damaged_memory_is_no_memory(server, agent):
    server.on("POST sessions", (201, {}, GRANTED))
    agent.register()
    (kept,) = (agent.folder / "state").glob("*.json")
    kept.write_text("[1, 2")

    agent.register()

    assert "lease_token" not in server.heard("POST sessions")[1].body


def test_what_a_session_says_of_itself_is_sent(server, agent):
    server.on("POST sessions", (201, {}, GRANTED))

    agent(
        "register", "--tier", "manager", "--provider", "codex", "--max-concurrent", "2",
        "--capability", "gpu", "--capability", "ssd", "--lesson", "L", "--metadata", '{"host": "a"}',
    )  # fmt: skip

    (request,) = server.heard("POST sessions")
    assert request.body == {
        "session_name": "ann",
        "tier": "manager",
        "provider": "codex",
        "max_concurrent_tasks": 2,
        "capabilities": ["gpu", "ssd"],
        "lesson_id": "L",
        "metadata": {"host": "a"},
    }


def test_claimed_tasks_are_completed_and_failed_with_their_remembered_tokens(server, agent):
    server.on("POST sessions", (201, {}, GRANTED)).on("POST tasks/claim", {"tasks": [task(1), task(2)]})
    server.on("POST tasks/t2/fail", {"status": "failed", "retry_count": 0})
    agent.register()

    claimed = agent("claim", "--max", "2", "--task-type", "work")
    completed = agent("complete", "t1", "--result", "-", given='{"right": true}')
    failed = agent("fail", "t2", "--error", "boom", "--final")
    again = agent("complete", "t1")

    assert claimed.stdout.splitlines() == ['t1 work token=101 {"n": 1}', 't2 work token=102 {"n": 2}']
    assert (completed.returncode, failed.returncode) == (0, 0)
    assert server.heard("POST tasks/claim")[0].body == {
        "session_name": "ann",
        "lease_token": 7,
        "max": 2,
        "wait_s": 0.0,
        "task_types": ["work"],
    }
    assert server.heard("POST tasks/t1/complete")[0].body == {"claim_token": 101, "result": {"right": True}}
    assert server.heard("POST tasks/t2/fail")[0].body == {
        "claim_token": 102,
        "error_message": "boom",
        "retryable": False,
    }
    assert again.returncode == gaia_agent.USAGE
    assert "no saved claim on task t1" in again.stderr


def test_a_task_is_printed_with_its_data_or_not_at_all(server, agent):
    server.works(task(1, task_data=None), task(2, task_data=None))
    server.on("GET tasks/t1", task(1)).on("GET tasks/t2", problem(404, "not-found"))
    agent.register()

    assert agent("claim").stdout == 't1 work token=101 {"n": 1}\n'
    assert agent("claim").stdout == ""
    assert "no saved claim on task t2" in agent("complete", "t2").stderr


@pytest.mark.parametrize(("encoding", "read"), [("utf-8", "Ü 你"), ("latin-1", r"\u00dc \u4f60")])
def test_an_assistant_reads_a_task_in_its_own_letters_where_none_is_lost(server, agent, encoding, read):
    server.works(*(task(number, task_data={"say": "Ü 你"}) for number in (1, 2)))
    agent.environment["PYTHONIOENCODING"] = encoding
    agent.register()

    claimed = agent("claim")
    agent("run", "--max-tasks", "1", "--", "sh", "-c", "echo read; cat")

    assert read in claimed.stdout
    assert read in server.heard("POST tasks/t2/complete")[0].body["result"]["output"]


def test_nothing_to_claim_has_its_own_exit_status(server, agent):
    server.works()
    agent.register()

    done = agent("claim", "--wait", "0.5")

    assert done.returncode == gaia_agent.NOTHING
    assert "nothing_pending" in done.stdout


def test_a_void_claim_is_forgotten(server, agent):
    server.works(task(1)).on("POST tasks/t1/complete", problem(412, "stale-token"))
    agent.register()
    agent("claim")

    first, second = agent("complete", "t1"), agent("complete", "t1")

    assert (first.returncode, second.returncode) == (gaia_agent.STALE, gaia_agent.USAGE)


def test_a_wrong_token_does_not_cost_the_remembered_one(server, agent):
    server.works(task(1)).on("POST tasks/t1/fail", problem(412, "stale-token"))
    agent.register()
    agent("claim")

    wrong, right = agent("fail", "t1", "--token", "987654"), agent("complete", "t1")

    assert (wrong.returncode, right.returncode) == (gaia_agent.STALE, gaia_agent.DONE)


def test_heartbeat_tells_progress_and_prints_directives(server, agent):
    server.works(task(1))
    server.on(
        "POST sessions/ann/heartbeat",
        {"status": "draining", "directives": [{"kind": "drain"}, {"kind": "cancel_task", "task_id": "t1"}]},
    )
    agent.register()
    agent("claim")

    done = agent("heartbeat", "--progress", "t1:40:half of it")

    assert done.stdout.splitlines() == ["ann: draining", "drain", "cancel_task t1"]
    (request,) = server.heard("POST sessions/ann/heartbeat")
    assert request.body == {
        "lease_token": 7,
        "progress": [{"task_id": "t1", "claim_token": 101, "percent": 40, "note": "half of it"}],
    }
    assert agent("heartbeat", "--progress", "t1:much").returncode == gaia_agent.USAGE
    assert agent("heartbeat", "--progress", "t1:²").returncode == gaia_agent.USAGE


def test_status_and_goodbye(server, agent):
    server.works().on(
        "GET sessions/ann",
        {"status": "idle"} | SEEN,
    )
    agent.register()

    status, goodbye, after = agent("status"), agent("goodbye"), agent("heartbeat")

    assert status.stdout == "ann: idle, healthy, 1 of 5 tasks\n"
    assert goodbye.returncode == 0
    assert server.heard("DELETE sessions/ann")[0].body == {"lease_token": 7}
    assert after.returncode == gaia_agent.USAGE


@pytest.mark.parametrize(
    ("status", "slug", "files"), [(409, "lease-expired", 0), (404, "not-found", 0), (503, "no-leader", 1)]
)
def test_a_goodbye_that_fails_keeps_only_tokens_that_may_still_hold(server, agent, status, slug, files):
    server.works().on("DELETE sessions/ann", problem(status, slug))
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
def test_wrong_usage_is_explained(agent, words, told):
    done = agent(*words)

    assert done.returncode == gaia_agent.USAGE
    assert told in done.stderr


def test_a_wait_may_be_without_end(server, agent):
    server.works(task(1))
    agent.register()

    assert agent("claim", "--wait", "inf", "--retry-s", "inf").returncode == gaia_agent.DONE


@pytest.mark.parametrize("key", ["“gaia_secret”", "made:\ngaia_secret"])
def test_a_key_that_no_header_can_hold_is_refused_and_not_shown(agent, key):
    agent.environment["GAIA_KEY"] = key

    done = agent("status")

    assert done.returncode == gaia_agent.DENIED
    assert "gaia_secret" not in done.stderr


@pytest.mark.parametrize(
    ("variable", "code"), [("GAIA_URL", gaia_agent.USAGE), ("GAIA_KEY", gaia_agent.DENIED)]
)
def test_it_says_where_url_and_key_belong(agent, variable, code):
    agent.environment[variable] = ""

    done = agent("register")

    assert (done.returncode, f"set {variable}, or give --" in done.stderr) == (code, True)


def test_it_says_what_to_do_about_a_lease_that_is_over(server, agent):
    server.works().on("POST tasks/claim", problem(409, "lease-expired"))
    agent.register()

    assert "Its tasks return to the queue. Run `gaia-agent register`" in agent("claim").stderr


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
def test_output_is_json_if_it_parses_else_the_end_of_the_text(output, result):
    assert gaia_agent.result_of(output) == result


def test_a_tail_keeps_the_last_bytes():
    tail = gaia_agent.Tail(5)
    for chunk in (b"abc", b"def", b"gh"):
        tail.add(chunk)

    assert tail.content == b"defgh"


def test_patience_doubles_heeds_the_server_and_ends():
    patience = gaia_agent.Patience(100.0)

    pauses = [patience.next_pause_s(0.0) for _ in range(12)]

    assert all(0 <= pause <= min(15.0, 0.2 * 2**n) for n, pause in enumerate(pauses))
    assert patience.next_pause_s(20.0) >= 20.0
    assert patience.next_pause_s(101.0) is None


def test_patience_lasts_for_as_long_as_a_pause_fits():
    """It ended with the first pause that was drawn too long: a lock of a minute counted as lost with 25 s left."""
    patience = gaia_agent.Patience(5.0)

    pauses = [patience.next_pause_s(0.0) for _ in range(100)]

    assert None not in pauses
    assert max(pauses) <= 5.0


def test_who_waits_for_ever_still_does_after_a_night_without_a_server():
    patience = gaia_agent.Patience(float("inf"))

    assert max(patience.next_pause_s(0.0) for _ in range(6_000)) <= gaia_agent.BACKOFF_MAX_S


def test_a_sandbox_without_network_is_told_of_at_once(monkeypatch):
    """Codex's: the model read a minute of repetitions, and nothing of what would help."""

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


def test_who_cannot_remember_a_claim_makes_none(server, agent):
    """As in Codex's sandbox, where the lease that a hook wrote down can only be read."""
    server.works(task(1))
    agent.register()
    changing = agent.folder / "state" / "changing"
    changing.unlink()
    changing.mkdir()  # root writes in spite of modes

    done = agent("claim")

    assert "cannot write in" in done.stderr
    assert not server.heard("POST tasks/claim")
