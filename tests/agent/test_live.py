"""`gaia-agent` end to end, against a real web process, node and database."""

import json
import os
import shlex
import subprocess
import sys
import time
import uuid

import pytest
import urllib3

from coordination.agent import gaia_agent
from tests.agent.server import CLIENT, Agent
from tests.polling import eventually


@pytest.fixture
def live(site, name, tmp_path):
    """An agent on the live site, with its own session name and a task type that no other test uses."""
    unique = uuid.uuid4().hex[:8]
    agent = Agent(site.url, tmp_path, name=name(f"agent/{unique}"), key=site.secrets["agent"])
    agent.task_type = f"type-{unique}"
    agent.site = site
    yield agent
    agent("goodbye", "--retry-s", "2")


def enqueue(live, number, **more):
    return live.site.task(f"{live.task_type}-{number}", **({"task_type": live.task_type} | more))["id"]


def seen(live, task_id):
    return live.site.agent("GET", f"tasks/{task_id}?consistency=linearizable").json()


def test_the_site_serves_the_client(site):
    served = urllib3.request("GET", f"{site.url}/agent/gaia_agent.py", timeout=10.0)

    assert served.status == 200
    assert served.data == CLIENT.read_bytes()


def test_register_claim_heartbeat_and_complete_work_end_to_end(live):
    task_id = enqueue(live, 1, task_data={"path": "a"})

    registered = live("register", "--json", "--capability", "python")
    again = live("register", "--json")
    claimed = live("claim", "--json", "--wait", "10", "--task-type", live.task_type)
    beat = live("heartbeat", "--json", "--progress", f"{task_id}:50:half")
    status = live("status", "--json")
    completed = live("complete", task_id, "--json", "--result", '{"lines": 3}')
    nothing = live("claim", "--task-type", live.task_type)

    assert registered.returncode == 0, registered.stdout
    assert json.loads(again.stdout)["lease_token"] == json.loads(registered.stdout)["lease_token"]
    (task,) = json.loads(claimed.stdout)["tasks"]
    assert (task["id"], task["task_data"]) == (task_id, {"path": "a"})
    assert json.loads(beat.stdout)["status"] == "busy"
    assert json.loads(status.stdout)["session_name"] == live.environment["GAIA_SESSION"]
    assert json.loads(completed.stdout)["status"] == "completed"
    assert nothing.returncode == gaia_agent.NOTHING
    assert seen(live, task_id)["result"] == {"lines": 3}


def test_worker_claims_nothing_outside_its_time_windows(live):
    task_id = enqueue(live, 1)
    work = ("run", "--task-type", live.task_type, "--max-tasks", "1", "--time-windows")

    early = live(*work, '[{"start": "2100-01-01T00:00:00Z"}]', "--idle-exit", "0", "--", "true")
    waiting = seen(live, task_id)["status"]
    wrong = live(*work, '[{"from_time": "22:00", "to_time": "06:00"}]', "--", "true")
    always = live(*work, '[{"from_time": "06:00"}, {"to_time": "06:00"}]', "--", "true")

    assert (early.returncode, waiting) == (0, "pending")
    assert (wrong.returncode, "two windows" in wrong.stderr) == (gaia_agent.INVALID, True)
    assert (always.returncode, seen(live, task_id)["status"]) == (0, "completed")


def test_claim_reports_its_lifetime_as_a_duration(live):
    enqueue(live, 1, claim_ttl_s=45)
    live.register()

    claimed = live("claim", "--json", "--wait", "10", "--task-type", live.task_type)

    assert 40 < json.loads(claimed.stdout)["tasks"][0]["claim_expires_in_s"] <= 45


@pytest.mark.parametrize(("is_over", "status"), [(True, gaia_agent.STALE), (False, gaia_agent.DONE)])
def test_late_claim_response_is_printed_only_if_the_claim_is_still_valid(
    live, monkeypatch, capsys, is_over, status
):
    """A retried request returns the original response, however old. A claim also ends with its lease."""
    task_id, claim = enqueue(live, 1), gaia_agent.Session.claim
    live.register()

    def late(session, *given):
        answer = claim(session, *given)
        if is_over:
            live.site.admin("DELETE", f"sessions/{session.name}")
        monkeypatch.setattr(time, "time", lambda now=time.time: now() + 60)
        return answer

    monkeypatch.setattr(gaia_agent.Session, "claim", late)
    monkeypatch.setattr(os, "environ", live.environment)

    assert gaia_agent.main(["claim", "--wait", "10", "--task-type", live.task_type]) == status
    assert (task_id in capsys.readouterr().out) is not is_over


def test_register_suggests_another_name_only_if_the_name_is_taken(live, tmp_path):
    live.register()
    for number in range(2):
        enqueue(live, number)
    live("claim", "--max", "2", "--task-type", live.task_type)
    other = Agent(
        live.site.url,
        tmp_path / "other",
        name=live.environment["GAIA_SESSION"],
        key=live.site.secrets["agent"],
    )

    smaller, taken = live("register", "--max-concurrent", "1"), other("register")

    assert "has 2 tasks" in smaller.stderr
    assert "--name" not in smaller.stderr
    assert "a different --name" in taken.stderr


@pytest.mark.parametrize("ending", ["true", "agent goodbye"])
def test_script_that_is_run_again_at_once_is_not_signed_off_by_its_earlier_run(live, ending):
    """A keep-alive takes up to a second to notice that its script has ended."""
    task_id = enqueue(live, 1)
    begin = f"""agent() {{ {shlex.join([sys.executable, str(CLIENT)])} "$@"; }}
        agent register; agent heartbeat --while $$ >/dev/null 2>&1 &"""
    work = f"agent claim --wait 10 --task-type {live.task_type}; sleep 1.5; agent complete {task_id}"

    for rest in (f"sleep 0.4; {ending}", work):
        subprocess.run(["sh", "-c", f"{begin}\n{rest}"], env=live.environment, timeout=40, check=False)

    task = seen(live, task_id)
    assert (task["status"], len(task["attempts"])) == ("completed", 1)


def test_heartbeat_while_without_a_lease_is_a_usage_error(live):
    done = live("heartbeat", "--while", "1")

    assert done.returncode == gaia_agent.USAGE
    assert "register" in done.stderr


def test_worker_completes_the_queued_tasks_and_signs_off(live):
    ids = [enqueue(live, number, task_data={"n": number}) for number in range(3)]
    program = "import json, sys; print(json.dumps({'twice': 2 * json.load(sys.stdin)['task_data']['n']}))"

    status, _, err = live.begin(
        "run", "--task-type", live.task_type, "--max-tasks", "3", "--", sys.executable, "-c", program
    ).end(40)

    assert status == 0, err
    assert [seen(live, task_id)["result"] for task_id in ids] == [{"twice": 0}, {"twice": 2}, {"twice": 4}]
    session = live.site.agent("GET", f"sessions/{live.environment['GAIA_SESSION']}?consistency=linearizable")
    assert session.json()["status"] == "offline"


def test_a_failing_command_fails_its_task(live):
    task_id = enqueue(live, 1, max_retries=0)
    program = "import sys; print('no such file', file=sys.stderr); sys.exit(2)"

    live.begin(
        "run", "--task-type", live.task_type, "--max-tasks", "1", "--", sys.executable, "-c", program
    ).end(40)

    task = seen(live, task_id)
    assert task["status"] == "failed"
    assert "no such file" in task["error_message"]


def test_stopped_worker_hands_its_task_back_without_a_retry(live, tmp_path):
    task_id = enqueue(live, 1)
    started = tmp_path / "started"
    program = f"import time; open({str(started)!r}, 'w').close(); time.sleep(60)"
    running = live.begin(
        "run", "--task-type", live.task_type, "--drain-s", "0", "--", sys.executable, "-c", program
    )
    eventually(started.exists, "a command that runs", 30)

    running.signal()
    status, _, err = running.end(30)

    assert status == 0, err
    task = seen(live, task_id)
    assert (task["status"], task["retry_count"]) == ("pending", 0)


def test_worker_stops_a_cancelled_task_and_exits_when_drained(live, tmp_path):
    task_id = enqueue(live, 1)
    started = tmp_path / "started"
    program = f"import time; open({str(started)!r}, 'w').close(); time.sleep(60)"
    running = live.begin("run", "--json", "--task-type", live.task_type, "--", sys.executable, "-c", program)
    eventually(started.exists, "a command that runs", 30)

    assert live.site.admin("POST", f"tasks/{task_id}/cancel", {}).status == 200
    assert live.site.admin("POST", f"sessions/{live.environment['GAIA_SESSION']}/drain", {}).status == 200

    events = [event["event"] for event in running.events()]
    assert {"cancelled", "stopped", "draining", "goodbye"} <= set(events)
    assert seen(live, task_id)["status"] == "cancelled"


def test_deleted_lesson_stops_only_a_session_that_never_had_it(live):
    lesson_id = live.site.admin("POST", "lessons", {"title": live.task_type}).json()["id"]
    session = f"sessions/{live.environment['GAIA_SESSION']}"
    assert live("register", "--lesson", lesson_id).returncode == 0
    assert live.site.admin("DELETE", f"lessons/{lesson_id}").status == 204

    for _ in range(2):
        assert live.site.admin("DELETE", session).status == 200  # as if its lease had expired
        again = live("register", "--json", "--lesson", lesson_id)
        assert (again.returncode, json.loads(again.stdout)["lesson_id"]) == (0, None)

    assert live("register", "--lesson", str(uuid.uuid4())).returncode == gaia_agent.INVALID


def test_two_commands_under_one_lock_do_not_overlap(live, tmp_path):
    key, log = f"lock-{uuid.uuid4().hex}", tmp_path / "log"
    program = (
        "import os, time\n"
        f"log = open({str(log)!r}, 'a')\n"
        "token = os.environ['GAIA_FENCING_TOKEN']\n"
        "print('in', token, file=log, flush=True); time.sleep(0.5); print('out', token, file=log, flush=True)"
    )

    both = [live.begin("lock", key, "--wait", "20", "--", sys.executable, "-c", program) for _ in range(2)]
    ended = [one.end(40) for one in both]

    assert [status for status, _, _ in ended] == [0, 0], ended
    lines = [line.split() for line in log.read_text().splitlines()]
    assert [word for word, _ in lines] == ["in", "out", "in", "out"]
    first, second = int(lines[0][1]), int(lines[2][1])
    assert first < second
    assert live.site.agent("GET", f"locks/{key}?consistency=linearizable").status == 404


def test_lock_acquire_renew_and_release_work_end_to_end(live):
    key = f"app/[id]/Übung #2 at 50%?{uuid.uuid4().hex}"

    held = json.loads(live("lock", "acquire", key, "--ttl", "3600", "--json").stdout)
    other = live("lock", "acquire", key, "--owner", "somebody-else")
    token = str(held["fencing_token"])
    renewed = json.loads(live("lock", "renew", key, "--token", token, "--json").stdout)
    released, again = (
        live("lock", "release", key, "--token", token),
        live("lock", "release", key, "--token", token),
    )

    assert other.returncode == gaia_agent.REFUSED
    assert (renewed["fencing_token"], renewed["renewed_count"]) == (held["fencing_token"], 1)
    assert renewed["expires_at"] >= held["expires_at"]
    assert (released.returncode, again.returncode) == (0, gaia_agent.STALE)


def test_key_without_the_agent_scope_is_denied(live):
    live.environment["GAIA_KEY"] = live.site.secrets["teacher"]

    assert live("register").returncode == gaia_agent.DENIED
