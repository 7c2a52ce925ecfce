"""The worker loop and lock commands of `gaia-agent`, against a scripted stub server."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path

import pytest

from coordination.agent import gaia_agent
from gaia_site.embedded import processes
from tests.agent.server import ALIVE, CLIENT, GRANTED, Running, page, problem, task
from tests.polling import eventually

ECHO = [
    sys.executable,
    "-c",
    "import json, sys; t = json.load(sys.stdin); print(json.dumps({'n': t['task_data']['n']}))",
]


def slow(path, seconds=30):
    """A command that writes its process id, then works for long."""
    program = (
        "import os, pathlib, sys, time; new = pathlib.Path(sys.argv[1] + '.new'); new.write_text(str(os.getpid()));"
        f" new.rename(sys.argv[1]); time.sleep({seconds})"  # some tests stop it as soon as the file is there
    )
    return [sys.executable, "-c", program, str(path)]


def until_there_is(path):
    return ["sh", "-c", f"until [ -e {path} ]; do sleep 0.05; done"]


def kinds(events):
    return [event["event"] for event in events]


def running_pid(path):
    """The process id that the command of `slow` has written, once it has."""
    return int(eventually(lambda: path.exists() and path.read_text(), "a command that runs"))


def test_it_works_off_tasks_and_leaves(server, agent):
    server.works(task(1), task(2))

    events = agent.begin("run", "--json", "--max-tasks", "2", "--", *ECHO).events()

    assert kinds(events) == ["registered", "claimed", "completed", "claimed", "completed", "goodbye"]
    for number in (1, 2):
        (start,), (complete,) = (
            server.heard(f"POST tasks/t{number}/start"),
            server.heard(f"POST tasks/t{number}/complete"),
        )
        assert start.body == {"claim_token": 100 + number}
        assert complete.body == {"claim_token": 100 + number, "result": {"n": number}}
    assert server.heard("DELETE sessions/ann")[0].body == {"lease_token": 7}


def test_a_command_is_told_a_type_that_the_locale_cannot_spell(server, agent):
    server.works(task(1, task_type="обзор"))
    agent.environment |= {"LC_ALL": "C", "PYTHONUTF8": "0"}

    agent.begin("run", "--json", "--max-tasks", "1", "--", "printenv", "GAIA_TASK_TYPE").events()

    assert server.heard("POST tasks/t1/complete")[0].body["result"] == {"output": "обзор\n"}


def test_a_task_that_came_without_its_data_waits_for_it(server, agent):
    server.works(task(1, task_data=None)).on("GET tasks/t1", problem(503, "overloaded"), task(1))

    agent.begin("run", "--json", "--max-tasks", "1", "--", *ECHO).events()

    assert [request.body["result"] for request in server.heard("POST tasks/t1/complete")] == [{"n": 1}]


def test_the_command_finds_its_task_in_the_environment(server, agent):
    server.works(task(1, lesson_id="L"))
    program = (
        "import json, os; print(json.dumps({k: v for k, v in os.environ.items() if k.startswith('GAIA_')}))"
    )

    agent.begin("run", "--json", "--max-tasks", "1", "--", sys.executable, "-c", program).events()

    told = server.heard("POST tasks/t1/complete")[0].body["result"]
    assert told["GAIA_TASK_ID"] == "t1"
    assert told["GAIA_TASK_TYPE"] == "work"
    assert told["GAIA_TASK_ATTEMPT"] == "1"
    assert told["GAIA_CLAIM_TOKEN"] == "101"
    assert told["GAIA_LESSON_ID"] == "L"
    assert told["GAIA_SESSION"] == "ann"
    assert told["GAIA_PROGRESS_FILE"]


def test_a_command_may_leave_something_beside_its_progress(server, agent):
    server.works(task(1))

    done = agent("run", "--max-tasks", "1", "--", "sh", "-c", 'mkdir "$GAIA_PROGRESS_FILE.parts"')

    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize(("status", "retryable"), [(3, True), (100, False)])
def test_a_command_that_fails_fails_its_task_with_its_words(server, agent, status, retryable):
    server.works(task(1))
    program = f"import sys; print('what went wrong', file=sys.stderr); sys.exit({status})"

    events = agent.begin("run", "--json", "--max-tasks", "1", "--", sys.executable, "-c", program).events()

    (failed,) = server.heard("POST tasks/t1/fail")
    assert failed.body == {
        "claim_token": 101,
        "error_message": f"exit status {status}: what went wrong",
        "retryable": retryable,
    }
    assert "failed" in kinds(events)


NOT_NOW = ("sh", "-c", "echo 'rate limit' >&2; exit 75")


def test_a_command_that_says_not_now_runs_again_under_the_same_claim(server, agent, tmp_path):
    server.works(task(1))
    third_time = f"echo >> {tmp_path}/runs; [ $(wc -l < {tmp_path}/runs) = 3 ] && cat || exit 75"

    events = agent.begin("run", "--json", "--max-tasks", "1", "--", "sh", "-c", third_time).events()

    assert kinds(events) == ["registered", "claimed", "waits", "waits", "completed", "goodbye"]
    (complete,) = server.heard("POST tasks/t1/complete")
    assert (complete.body["claim_token"], complete.body["result"]["id"]) == (101, "t1")


def test_an_outage_that_does_not_end_fails_the_task_with_a_retry(server, agent):
    server.works(task(1))

    agent.begin("run", "--json", "--max-tasks", "1", "--outage-s", "0.5", "--", *NOT_NOW).events()

    (failed,) = server.heard("POST tasks/t1/fail")
    assert (failed.body["error_message"], failed.body["retryable"]) == ("exit status 75: rate limit", True)


def test_a_task_that_waits_says_why_and_is_handed_back_when_the_worker_ends(server, agent):
    server.works(task(1))
    worker = agent.begin("run", "--json", "--drain-s", "600", "--", *NOT_NOW)

    def notes():
        beats = server.heard("POST sessions/ann/heartbeat")
        return [step.get("note") for beat in beats for step in beat.body["progress"]]

    eventually(lambda: "waits: rate limit" in notes(), "a heartbeat that says why")
    worker.process.send_signal(signal.SIGTERM)

    assert kinds(worker.events())[-2:] == ["handed_back", "goodbye"]
    assert not server.heard("POST tasks/t1/fail")


def test_a_task_that_waits_keeps_its_claim_while_a_draining_worker_finishes_another(server, agent, tmp_path):
    """Only the goodbye hands it back. Before that, a claim that is not renewed runs out and counts as a failure."""
    server.works(task(1), task(2))
    script = f"[ $GAIA_TASK_ID = t1 ] && exit 75; until [ -e {tmp_path}/go ]; do sleep 0.05; done"
    worker = agent.begin("run", "--json", "--parallel", "2", "--", "sh", "-c", script)
    eventually(lambda: server.heard("POST tasks/t1/start") and server.heard("POST tasks/t2/start"), "both")
    server.on("POST sessions/ann/heartbeat", ALIVE | {"status": "draining"})
    before = len(server.heard("POST sessions/ann/heartbeat"))

    later = eventually(lambda: server.heard("POST sessions/ann/heartbeat")[before + 3 :], "more heartbeats")
    (tmp_path / "go").touch()

    assert {step["task_id"] for step in later[0].body["progress"]} == {"t1", "t2"}
    assert kinds(worker.events())[-1] == "goodbye"
    assert not server.heard("POST tasks/t1/fail")


def test_a_task_that_comes_again_while_its_last_attempt_runs_is_another_work(server, agent, tmp_path):
    """As after `timeout_s`: a free thread has it anew before a heartbeat tells that the first claim is over."""

    def beat(request):
        cancel = {"kind": "cancel_task", "task_id": "t1", "claim_token": 101}
        both_run = (tmp_path / "101").exists() and (tmp_path / "150").exists()
        return 200, {}, ALIVE | {"directives": [cancel] if both_run else []}

    def renewed():
        return [
            step["claim_token"] for step in server.heard("POST sessions/ann/heartbeat")[-1].body["progress"]
        ]

    server.works(task(1), task(1, claim_token=150)).on("POST sessions/ann/heartbeat", beat)
    script = f"echo $$ > {tmp_path}/$GAIA_CLAIM_TOKEN; exec sleep 30"
    worker = agent.begin("run", "--json", "--parallel", "2", "--drain-s", "0", "--", "sh", "-c", script)
    first, second = running_pid(tmp_path / "101"), running_pid(tmp_path / "150")

    eventually(lambda: not gaia_agent.is_running(first), "an end of the first command", timeout_s=5)
    eventually(lambda: renewed() == [150], "a heartbeat for the second claim alone")
    worker.signal()

    assert kinds(worker.events())[-4:] == ["cancelled", "stopped", "handed_back", "goodbye"]
    assert not gaia_agent.is_running(second)


def test_a_task_that_runs_again_no_longer_says_that_it_waits(server, agent, tmp_path):
    server.works(task(1))
    script = f"cd {tmp_path}; mkdir ran 2>&- && echo 529 && exit 75; until [ -e go ]; do sleep 0.05; done"
    worker = agent.begin("run", "--json", "--max-tasks", "1", "--", "sh", "-c", script)

    def notes():
        beats = server.heard("POST sessions/ann/heartbeat")
        return [step.get("note") for beat in beats for step in beat.body["progress"]]

    try:
        eventually(lambda: "runs again after: 529" in notes(), "a note in place of the last, which stays")
    finally:
        (tmp_path / "go").touch()
        worker.events()


def test_a_command_that_does_not_exist_ends_the_worker_and_not_the_task(server, agent):
    server.works(task(1))

    status, _, err = agent.begin("run", "--", "/does/not/exist").end()

    assert status == gaia_agent.USAGE
    assert "cannot run /does/not/exist" in err
    assert not server.heard("POST tasks/t1/fail")
    assert server.heard("DELETE sessions/ann")


def test_a_result_the_server_refuses_fails_the_task(server, agent):
    server.works(task(1)).on("POST tasks/t1/complete", problem(400, "validation-error"))

    agent.begin("run", "--json", "--max-tasks", "1", "--", *ECHO).events()

    (failed,) = server.heard("POST tasks/t1/fail")
    assert "the result was refused" in failed.body["error_message"]
    assert failed.body["retryable"] is False


@pytest.mark.parametrize(
    ("written", "is_json"),
    [
        ("json.dumps({'text': 'x' * 5_000_000})", True),
        ("json.dumps([{'is': False, 'n': -1.5e-9}] * 200_000, indent=1)", True),
        ("'{\"line\": 1}\\n' * 500_000", False),
        ("'[info] done\\n' * 500_000", False),
    ],
)
def test_json_too_long_to_be_kept_fails_the_task_and_is_not_taken_for_text(server, agent, written, is_json):
    """One of 2 MiB was refused by the server, and one of 5 MiB completed its task with a scrap of itself."""
    server.works(task(1))
    command = [sys.executable, "-c", f"import json; print({written})"]

    agent.begin("run", "--json", "--max-tasks", "1", "--", *command).events()

    failures = [
        (one.body["error_message"], one.body["retryable"]) for one in server.heard("POST tasks/t1/fail")
    ]
    lengths = [len(one.body["result"]["output"]) for one in server.heard("POST tasks/t1/complete")]
    refused = ("the result was refused: the output is JSON of more than 4 MiB", False)
    assert (failures, lengths) == (([refused], []) if is_json else ([], [64_000]))


def test_a_claim_that_became_void_is_not_worked_on(server, agent):
    server.works(task(1)).on("POST tasks/t1/start", problem(412, "stale-token"))

    events = agent.begin("run", "--json", "--max-tasks", "1", "--", *ECHO).events()

    assert "report_refused" in kinds(events)
    assert not server.heard("POST tasks/t1/complete") + server.heard("POST tasks/t1/fail")


def test_a_claim_that_is_shorter_than_the_pause_between_heartbeats_is_renewed(server, agent, tmp_path):
    server.works(task(1, claim_expires_in_s=0.5))
    server.on("POST sessions", (201, {}, GRANTED | {"heartbeat_interval_s": 3600}))
    worker = agent.begin("run", "--json", "--max-tasks", "1", "--", *until_there_is(tmp_path / "go"))

    try:
        (beat, *_) = eventually(lambda: server.heard("POST sessions/ann/heartbeat")[1:], "two heartbeats")
    finally:
        (tmp_path / "go").touch()

    assert beat.body["progress"] == [{"task_id": "t1", "claim_token": 101}]
    assert "completed" in kinds(worker.events())


@pytest.mark.parametrize(
    ("line", "told"),
    [
        ("33.333 a third", (33, "a third")),
        ("99,9% nearly", (99, "nearly")),
        ("40 % of them", (40, "of them")),
        ("40 3.5 MB left", (40, "3.5 MB left")),
    ],
)
def test_no_part_of_a_percentage_becomes_its_note(tmp_path, line, told):
    work = gaia_agent.Work(task(1), tmp_path)
    Path(work.environment("ann", is_alone=True)["GAIA_PROGRESS_FILE"]).write_text(line, encoding="utf-8")

    progress = work.progress()

    assert (progress["percent"], progress["note"]) == told


@pytest.mark.parametrize("line", ["1234 rows read", "2026-01-31 begun"])
def test_a_longer_number_is_no_percentage(tmp_path, line):
    work = gaia_agent.Work(task(1), tmp_path)
    Path(work.environment("ann", is_alone=True)["GAIA_PROGRESS_FILE"]).write_text(line, encoding="utf-8")

    assert work.progress() == {"task_id": "t1", "claim_token": 101}


def test_it_beats_with_progress_while_a_command_works(server, agent):
    server.works(task(1))
    program = (
        "import os, time\n"
        "open(os.environ['GAIA_PROGRESS_FILE'], 'w').write('10 begun\\n40% nearly half\\n')\n"
        "time.sleep(1.0)"
    )

    agent.begin("run", "--json", "--max-tasks", "1", "--", sys.executable, "-c", program).events()

    beats = [request.body["progress"] for request in server.heard("POST sessions/ann/heartbeat")]
    assert [{"task_id": "t1", "claim_token": 101, "percent": 40, "note": "nearly half"}] in beats


@pytest.mark.parametrize(
    ("status", "verb", "field"), [(0, "complete", "result"), (3, "fail", "error_message")]
)
def test_a_command_may_write_what_no_server_takes(server, agent, status, verb, field):
    """As `find -print0` does: the report was refused for a NUL, and a heartbeat that was ended the worker."""
    server.works(task(1))
    program = (
        "import os, sys, time\n"
        "open(os.environ['GAIA_PROGRESS_FILE'], 'w').write('40 a\\0b')\n"
        "for stream in (sys.stdout, sys.stderr): stream.write('a\\0b')\n"
        f"time.sleep(1.0); sys.exit({status})"
    )

    agent.begin("run", "--json", "--max-tasks", "1", "--", sys.executable, "-c", program).events()

    (report,) = server.heard(f"POST tasks/t1/{verb}")
    notes = [
        one.get("note")
        for beat in server.heard("POST sessions/ann/heartbeat")
        for one in beat.body["progress"]
    ]
    assert "a\ufffdb" in str(report.body[field])
    assert "a\ufffdb" in notes


@pytest.mark.parametrize(
    "script", ["echo API Error: 400", "seq 5000; echo API Error: 400", "(seq 5000; echo API Error: 400) >&2"]
)
def test_the_last_words_of_a_command_that_fails_are_reported(server, agent, script):
    """`claude -p` says on standard output why it failed; `codex exec` at the end of all that it did."""
    server.works(task(1))

    agent.begin("run", "--json", "--max-tasks", "1", "--", "sh", "-c", f"{script}; exit 1").events()

    told = server.heard("POST tasks/t1/fail")[0].body["error_message"]
    assert told.startswith("exit status 1: ")
    assert told.endswith("API Error: 400")


def test_a_cancelled_task_ends_what_its_command_runs_in_other_process_groups(server, agent, tmp_path):
    """As Gemini CLI runs its shell commands, which it may leave behind on SIGTERM."""
    written = tmp_path / "pid"
    cancel = ALIVE | {"directives": [{"kind": "cancel_task", "task_id": "t1", "claim_token": 101}]}
    server.works(task(1))
    assistant = f"import subprocess; subprocess.run({slow(written)!r}, start_new_session=True)"
    running = agent.begin("run", "--json", "--max-tasks", "1", "--", sys.executable, "-c", assistant)
    pid = running_pid(written)

    server.on("POST sessions/ann/heartbeat", cancel)

    assert "stopped" in kinds(running.events())
    eventually(lambda: not gaia_agent.is_running(pid), "an end of the shell command", timeout_s=5)


@pytest.fixture
def watchdog():
    with closing(gaia_agent.Watchdog()) as started:
        yield started


def test_a_watchdog_spares_the_groups_it_was_told_to_forget(watchdog):
    watched, forgotten = (subprocess.Popen(["sleep", "30"], start_new_session=True) for _ in range(2))
    watchdog.watch(watched.pid)
    watchdog.watch(forgotten.pid)
    watchdog.forget(forgotten.pid)

    watchdog.close()
    forgotten.terminate()

    assert (watched.wait(), forgotten.wait()) == (-signal.SIGKILL, -signal.SIGTERM)


def assistant_with_tool(
    tool: str, written: Path, watchdog: gaia_agent.Watchdog, *, at_sigterm: str
) -> gaia_agent.Child:
    """It runs the script in a group of its own, again and again."""
    program = (
        f"import os, signal, subprocess; signal.signal(signal.SIGTERM, {at_sigterm})\n"
        f"while True: subprocess.run(['sh', '-c', {tool!r}, {str(written)!r}], start_new_session=True)"
    )
    return gaia_agent.Child([sys.executable, "-c", program], {}, None, watchdog)


def test_what_a_command_leaves_in_another_group_has_the_grace_too(tmp_path, watchdog):
    written = tmp_path / "pid"
    tool = 'trap "sleep 0.3; rm $0; exit" TERM; echo $$ > $0; while :; do sleep 0.05; done'
    child = assistant_with_tool(tool, written, watchdog, at_sigterm="signal.SIG_DFL")
    running_pid(written)

    child.stop(grace_s=20)

    assert not written.exists()


def test_what_a_command_begins_during_the_grace_ends_with_it(tmp_path, monkeypatch, watchdog):
    def as_on_a_busy_machine(groups, number, tell=gaia_agent.signal_groups):
        time.sleep(0.2)  # enough to answer the signal before with another tool
        return tell(groups, number)

    monkeypatch.setattr(gaia_agent, "signal_groups", as_on_a_busy_machine)
    written = tmp_path / "pid"
    end_tool = f"lambda *_: os.kill(int(open({str(written)!r}).read()), signal.SIGKILL)"
    child = assistant_with_tool("echo $$ > $0; exec sleep 60", written, watchdog, at_sigterm=end_tool)
    first = running_pid(written)

    child.stop(grace_s=3)

    pid = running_pid(written)
    assert pid != first
    eventually(lambda: not gaia_agent.is_running(pid), "an end of the second tool", timeout_s=5)


@pytest.mark.parametrize("listed", ["PID USER TIME COMMAND", "$OWN 1 0\n77777777 $OWN 77777777"])
def test_a_ps_that_does_not_know_the_command_names_nobody_to_be_stopped(
    tmp_path, monkeypatch, watchdog, listed
):
    """As in a container that sees the processes of its host."""
    child, told = gaia_agent.Child(["sleep", "60"], {}, None, watchdog), set()
    (tmp_path / "ps").write_text(f'#!/bin/sh\necho "{listed}"\n')
    (tmp_path / "ps").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("OWN", str(child._process.pid))
    monkeypatch.setattr(os, "killpg", lambda group, number: (told.add(group), os.kill(group, number)))

    child.stop(grace_s=5)

    assert told == {child._process.pid}


def test_a_log_on_a_full_disk_stops_nobody(server, agent):
    server.works(task(1))
    program = "import sys; sys.stderr.write('x' * 300_000); print(1)"
    command = [sys.executable, str(CLIENT), "run", "--max-tasks", "1", "--", sys.executable, "-c", program]

    subprocess.run(
        ["sh", "-c", 'exec "$@" 2>/dev/full', "sh", *command],
        env=agent.environment,
        timeout=20,
        check=False,
    )

    assert server.heard("POST tasks/t1/complete")
    assert server.heard("DELETE sessions/ann")


def test_a_worker_that_cannot_remember_a_claim_hands_it_back_and_says_so(server, agent, tmp_path):
    server.works(task(1), task(2))
    state = tmp_path / "state"
    program = f"import pathlib, shutil; shutil.rmtree({str(state)!r}); pathlib.Path({str(state)!r}).touch()"

    status, _, err = agent.begin("run", "--", sys.executable, "-c", program).end()

    assert status == gaia_agent.UNEXPECTED
    assert f"cannot write in {state}" in err.splitlines()[-1]
    assert not server.heard("POST tasks/t2/start")


def test_it_ends_when_idle_for_long(server, agent):
    server.works()

    events = agent.begin("run", "--json", "--idle-exit", "0.5", "--", *ECHO).events()

    assert kinds(events) == ["registered", "idle", "goodbye"]


def test_a_cancelled_task_is_stopped_and_not_reported(server, agent, tmp_path):
    pid = tmp_path / "pid"

    def beat(request):
        cancel = {"kind": "cancel_task", "task_id": "t1", "claim_token": 101, "reason": "changed"}
        return 200, {}, ALIVE | {"directives": [cancel] if pid.exists() else []}

    server.works(task(1)).on("POST sessions/ann/heartbeat", beat)

    events = agent.begin("run", "--json", "--max-tasks", "1", "--", *slow(pid)).events()

    assert [kind for kind in kinds(events) if kind in ("cancelled", "stopped")] == ["cancelled", "stopped"]
    assert not gaia_agent.is_running(int(pid.read_text()))
    assert not server.heard("POST tasks/t1/complete") + server.heard("POST tasks/t1/fail")


@pytest.mark.parametrize(
    ("command", "verb", "told"), [("true", "complete", "completed"), ("false", "fail", "failed")]
)
def test_a_claim_that_its_own_report_has_ended_is_not_told_as_cancelled(server, agent, command, verb, told):
    beat = "POST sessions/ann/heartbeat"

    def answered_after_a_heartbeat(request):
        over = {"kind": "cancel_task", "task_id": "t1", "claim_token": 101, "reason": "this claim is over"}
        server.on(beat, ALIVE | {"directives": [over]})
        before = len(server.heard(beat))
        eventually(lambda: server.heard(beat)[before + 1 :], "a heartbeat after that answer")
        return 200, {}, {"status": told}

    server.works(task(1)).on(f"POST tasks/t1/{verb}", answered_after_a_heartbeat)

    events = agent.begin("run", "--json", "--max-tasks", "1", "--", command).events()

    assert kinds(events) == ["registered", "claimed", told, "goodbye"]


def test_a_command_that_ignores_the_request_to_end_is_ended_after_the_grace(server, agent, tmp_path):
    pid = tmp_path / "pid"
    program = (
        "import os, signal, subprocess, sys, time\n"
        "signal.signal(signal.SIGTERM, signal.SIG_IGN)\n"
        "child = subprocess.Popen([sys.executable, '-c', 'import time; time.sleep(30)'])\n"
        f"open({str(pid)!r}, 'w').write(f'{{os.getpid()}} {{child.pid}}')\n"
        "time.sleep(30)"
    )
    server.works(task(1))
    running = agent.begin("run", "--grace-s", "0.3", "--drain-s", "0", "--", sys.executable, "-c", program)
    eventually(lambda: pid.exists() and " " in pid.read_text(), "a command that runs")

    running.signal()

    assert running.end()[0] == 0
    assert eventually(
        lambda: not any(gaia_agent.is_running(int(one)) for one in pid.read_text().split()),
        "the whole group ended",
    )


def begin_slow_to_end(agent, folder, count):
    """A worker that was told to end, whose commands note each request in a file of their own and wait for `go`."""
    program = (
        f"cd {folder}; trap 'echo >> asked-$GAIA_TASK_ID' TERM; : > runs-$GAIA_TASK_ID\n"
        "until [ -e go ]; do sleep 0.02; done"
    )
    options = ("--parallel", str(count), "--grace-s", "60", "--drain-s", "0")
    running = agent.begin("run", *options, "--", "sh", "-c", program)
    eventually(lambda: len(list(folder.glob("runs-*"))) == count, "commands that run")
    running.signal()
    return running


def test_all_commands_have_the_same_grace_and_are_asked_once(server, agent, tmp_path):
    server.works(*map(task, range(3)))
    running = begin_slow_to_end(agent, tmp_path, 3)
    try:
        eventually(lambda: len(list(tmp_path.glob("asked-*"))) == 3, "all asked while none has ended")
    finally:
        (tmp_path / "go").touch()
        status = running.end()[0]

    assert status == 0
    assert [path.read_text() for path in tmp_path.glob("asked-*")] == ["\n"] * 3


@pytest.mark.parametrize(("interval_s", "claim_s"), [(0.2, 3600), (3600, 0.5)], ids=["lease", "claim"])
def test_what_runs_out_first_is_kept_during_the_grace(server, agent, tmp_path, interval_s, claim_s):
    server.works(task(0, claim_expires_in_s=claim_s))
    server.on("POST sessions", (201, {}, GRANTED | {"heartbeat_interval_s": interval_s}))
    running = begin_slow_to_end(agent, tmp_path, 1)
    try:
        eventually((tmp_path / "asked-t0").exists, "the request to end")
        before = len(server.heard("POST sessions/ann/heartbeat"))
        eventually(lambda: len(server.heard("POST sessions/ann/heartbeat")) > before + 1, "more heartbeats")
    finally:
        (tmp_path / "go").touch()
        status = running.end()[0]

    assert status == 0


def ended_within(agent, place, *, held_most_s):
    """The events of a worker that is told to end while a thread of it is held up before `place`, as on a busy machine."""
    program = f"""
import json, os, signal, sys, threading, time
sys.path.insert(0, {str(CLIENT.parent)!r})
from gaia_agent import Child, Session, Watchdog, Work, main

def before(method, first):
    return lambda *given, **named: (first(), method(*given, **named))[1]

def held_up():
    os.kill(os.getpid(), signal.SIGTERM)
    leaves.wait({held_most_s})

def tell(event):
    return lambda: print(json.dumps(dict(event=event)), flush=True)

leaves = threading.Event()
{place} = before({place}, held_up)
Session.goodbye = before(Session.goodbye, lambda: (leaves.set(), time.sleep(0.3)))
Child.__init__ = before(Child.__init__, tell("begun"))
Child._stop = before(Child._stop, tell("asked_to_end"))
sys.exit(main())
"""
    words = ["run", "--json", "--drain-s", "0", "--", "sleep", "30"]
    return kinds(Running([sys.executable, "-c", program, *words], agent.environment).events())


def test_a_command_that_has_only_just_begun_is_asked_to_end_before_its_task_is_handed_back(server, agent):
    server.works(task(0))

    events = ended_within(agent, "Watchdog.watch", held_most_s=1)

    assert events == ["registered", "claimed", "begun", "asked_to_end", "handed_back", "goodbye"]


@pytest.mark.parametrize("place", ["Work.__init__", "Work.environment"])
def test_no_command_begins_while_its_task_is_handed_back(server, agent, place):
    server.works(task(0))

    events = ended_within(agent, place, held_most_s=20)

    assert "begun" not in events
    assert events[-1] == "goodbye"


def test_a_draining_session_finishes_its_task_and_leaves(server, agent, tmp_path):
    beat = "POST sessions/ann/heartbeat"
    server.works(task(1), task(2))
    worker = agent.begin("run", "--json", "--", *until_there_is(tmp_path / "go"))

    try:
        eventually(lambda: server.heard("POST tasks/t1/start"), "a task that runs")
        server.on(beat, ALIVE | {"status": "draining"})
        before = len(server.heard(beat))
        eventually(lambda: server.heard(beat)[before + 1 :], "a heartbeat after that answer")
    finally:
        (tmp_path / "go").touch()

    assert kinds(worker.events()) == ["registered", "claimed", "draining", "completed", "goodbye"]


def test_a_draining_session_that_is_resumed_works_on(server, agent, tmp_path):
    beat = "POST sessions/ann/heartbeat"
    server.works(task(1), task(2))
    worker = agent.begin("run", "--json", "--max-tasks", "2", "--", *until_there_is(tmp_path / "go"))

    try:
        eventually(lambda: server.heard("POST tasks/t1/start"), "a task that runs")
        server.on(beat, ALIVE | {"status": "draining"}, ALIVE)
        before = len(server.heard(beat))
        eventually(lambda: server.heard(beat)[before + 2 :], "a heartbeat after both answers")
    finally:
        (tmp_path / "go").touch()

    assert kinds(worker.events())[2:] == [
        "draining",
        "resumed",
        "completed",
        "claimed",
        "completed",
        "goodbye",
    ]


def test_a_draining_session_that_is_resumed_and_paused_between_two_heartbeats_stays(server, agent, tmp_path):
    beat = "POST sessions/ann/heartbeat"
    server.works(task(1), task(2))
    worker = agent.begin("run", "--json", "--max-tasks", "2", "--", *until_there_is(tmp_path / "go"))

    def after_heartbeats(count):
        before = len(server.heard(beat))
        eventually(
            lambda: server.heard(beat)[before + count :] or server.heard("DELETE sessions/ann"), "heartbeats"
        )

    try:
        eventually(lambda: server.heard("POST tasks/t1/start"), "a task that runs")
        server.on(beat, ALIVE | {"status": "draining"}, ALIVE | {"status": "paused"})
        after_heartbeats(2)
    finally:
        (tmp_path / "go").touch()
    eventually(lambda: server.heard("POST tasks/t1/complete"), "the end of the task")
    after_heartbeats(3)
    server.on(beat, ALIVE)

    assert kinds(worker.events()).count("completed") == 2


def test_a_draining_session_that_loses_its_lease_stops_its_task(server, agent, tmp_path):
    server.works(task(1))
    worker = agent.begin("run", "--json", "--", *slow(tmp_path / "pid"))
    running_pid(tmp_path / "pid")

    server.on("POST sessions/ann/heartbeat", ALIVE | {"status": "draining"}, problem(409, "lease-expired"))

    assert kinds(worker.events())[:5] == ["registered", "claimed", "draining", "lease_lost", "stopped"]
    assert len(server.heard("POST sessions")) == 1


def test_a_worker_whose_key_is_revoked_stops_its_task(server, agent, tmp_path):
    """Its lease runs out unseen: the command worked on beside the one of whoever got the task next."""
    pid = tmp_path / "pid"
    server.works(task(1))
    revoked = problem(401, "not-authenticated")
    server.on("POST sessions/ann/heartbeat", lambda _: revoked if pid.exists() else (200, {}, ALIVE))

    status, out, _ = agent.begin("run", "--json", "--", *slow(pid)).end()

    assert status == gaia_agent.DENIED
    assert "handed_back" in out
    assert not server.heard("POST tasks/t1/complete")


def test_who_claims_by_hand_for_a_failed_session_reads_the_way_back(server, agent):
    server.works().on("POST tasks/claim", {"tasks": [], "reason": "failed"})
    agent.register()

    done = agent("claim")

    assert (done.returncode, done.stdout) == (gaia_agent.NOTHING, "nothing: failed\n")
    assert "`goodbye` and `register`" in done.stderr


def test_a_paused_session_claims_nothing_until_it_is_resumed(server, agent):
    server.works(task(1)).on("POST sessions", (201, {}, GRANTED | {"status": "paused"}))
    server.on("POST sessions/ann/heartbeat", *[ALIVE | {"status": "paused"}] * 3, ALIVE | {"status": "idle"})

    events = agent.begin("run", "--json", "--max-tasks", "1", "--", *ECHO).events()

    assert kinds(events) == ["registered", "paused", "resumed", "claimed", "completed", "goodbye"]
    assert events[1]["until"] == "POST sessions/ann/resume"


@pytest.mark.parametrize(("status", "verb"), [("paused", "pause"), ("failed", "fail")])
def test_a_worker_that_was_stood_down_stays_so_under_its_next_lease(server, agent, status, verb):
    """As a laptop that slept: to the cluster a new lease is a new beginning."""
    server.works(task(1))
    server.on(
        "POST sessions", (201, {}, GRANTED | {"status": status}), (201, {}, GRANTED | {"lease_token": 50})
    )
    server.on("POST sessions/ann/heartbeat", problem(409, "lease-expired"), ALIVE | {"status": status}, ALIVE)

    events = agent.begin("run", "--json", "--max-tasks", "1", "--", *ECHO).events()

    assert [request.body["lease_token"] for request in server.heard(f"POST sessions/ann/{verb}")] == [50]
    assert kinds(events)[:6] == ["registered", "paused", "lease_lost", "registered", "resumed", "claimed"]


def test_sigterm_lets_the_task_finish(server, agent, tmp_path):
    pid = tmp_path / "pid"
    server.works(task(1), task(2))
    running = agent.begin("run", "--json", "--", *slow(pid, 1))
    running_pid(pid)

    running.signal()

    assert kinds(running.events()) == ["registered", "claimed", "completed", "goodbye"]


def test_a_task_that_does_not_finish_in_time_is_handed_back(server, agent, tmp_path):
    pid = tmp_path / "pid"
    server.works(task(1))
    running = agent.begin("run", "--json", "--drain-s", "0.3", "--", *slow(pid))
    running_pid(pid)

    running.signal()

    assert kinds(running.events())[-2:] == ["handed_back", "goodbye"]
    assert not server.heard("POST tasks/t1/complete") + server.heard("POST tasks/t1/fail")
    assert not gaia_agent.is_running(int(pid.read_text()))


def test_a_service_whose_processes_are_all_asked_to_end_hands_its_task_back(server, agent, tmp_path):
    server.works(task(1))
    running = agent.begin("run", "--", *slow(tmp_path / "pid"))
    pid = running_pid(tmp_path / "pid")

    running.signal()
    os.kill(pid, signal.SIGTERM)
    _, _, err = running.end()

    assert "handed_back" in err
    assert not server.heard("POST tasks/t1/fail")
    assert server.heard("DELETE sessions/ann")


@pytest.mark.usefixtures("hears_of_the_terminal")
def test_a_terminal_that_closes_leaves_no_command_behind(server, agent, tmp_path):
    server.works(task(1))
    running = agent.begin("run", "--drain-s", "0", "--", *slow(tmp_path / "pid"))
    pid = running_pid(tmp_path / "pid")

    running.signal(signal.SIGHUP)
    running.end()

    assert not gaia_agent.is_running(pid)
    assert server.heard("DELETE sessions/ann")


def test_a_second_signal_does_not_wait_however_many_come_at_once(server, agent, tmp_path):
    pid = tmp_path / "pid"
    server.works(task(1))
    running = agent.begin("run", "--json", "--drain-s", "60", "--", *slow(pid))
    running_pid(pid)

    for _ in range(200):
        running.signal(signal.SIGINT)
        running.signal(signal.SIGTERM)

    assert kinds(running.events())[-2:] == ["handed_back", "goodbye"]


def test_a_worker_that_waits_for_a_task_ends_at_once(server, agent):
    server.works()
    running = agent.begin("run", "--json", "--", *ECHO)
    eventually(lambda: server.heard("POST tasks/claim"), "a claim")

    running.signal()

    assert kinds(running.events()) == ["registered", "goodbye"]


def test_an_answer_that_takes_longer_than_the_pause_between_heartbeats_is_heard(server, agent):
    """With a pause of 100 ms, which may be set, a worker far from its site was never told anything."""

    def from_afar(_request):
        time.sleep(1.5 * GRANTED["heartbeat_interval_s"])
        return 200, {}, ALIVE | {"status": "draining"}

    server.works().on("POST sessions/ann/heartbeat", from_afar)

    assert "draining" in kinds(agent.begin("run", "--json", "--", *ECHO).events())


def test_a_new_lease_is_renewed_at_its_own_pace(server, agent):
    """The operator has shortened the times: at the old pace this lease would be lost as well."""
    # Not at the first claim: the old pause shall have begun.
    server.works().on("POST tasks/claim", server.nothing, problem(409, "lease-expired"), server.nothing)
    slow, quick = GRANTED | {"heartbeat_interval_s": 3600}, GRANTED | {"lease_token": 50}
    server.on("POST sessions", (201, {}, slow), (201, {}, quick))
    worker = agent.begin("run", "--", "true")

    try:
        (beat, *_) = eventually(lambda: server.heard("POST sessions/ann/heartbeat"), "a heartbeat")
    finally:
        worker.signal()
        worker.end()

    assert beat.body["lease_token"] == 50


def test_a_lost_lease_stops_the_work_and_registers_anew(server, agent, tmp_path):
    pid = tmp_path / "pid"
    server.works(task(1), task(2, task_data={"n": 2}))
    server.on("POST sessions", (201, {}, GRANTED), (201, {}, GRANTED | {"lease_token": 50}))
    lost = problem(409, "lease-expired")
    server.on(
        "POST sessions/ann/heartbeat",
        lambda _: lost if pid.exists() and len(server.heard("POST sessions")) < 2 else (200, {}, ALIVE),
    )
    program = (
        "import json, os, sys, time\n"
        "task = json.load(sys.stdin)\n"
        f"open({str(pid)!r}, 'w').write(str(os.getpid()))\n"
        "time.sleep(30 if task['id'] == 't1' else 0)"
    )

    events = agent.begin("run", "--json", "--max-tasks", "2", "--", sys.executable, "-c", program).events()

    assert [event["lease_token"] for event in events if event["event"] == "registered"] == [7, 50]
    assert "lease_lost" in kinds(events)
    assert not server.heard("POST tasks/t1/complete")
    assert server.heard("POST tasks/t2/complete")
    assert server.heard("POST tasks/claim")[-1].body["lease_token"] == 50


def test_a_second_worker_of_the_same_name_does_not_share_its_lease(server, agent, tmp_path):
    server.works(task(1))
    first = agent.begin("run", "--drain-s", "0", "--", *slow(tmp_path / "pid"))
    running_pid(tmp_path / "pid")

    second = agent("run", "--", *ECHO)

    assert second.returncode == gaia_agent.REFUSED
    assert "give each worker its own --name" in second.stderr
    assert not server.heard("DELETE sessions/ann")
    first.signal()
    first.end()


def test_workers_that_ended_leave_no_files(server, agent, tmp_path):
    server.works()

    for name in ("ann", "bob"):
        assert agent("run", "--name", name, "--idle-exit", "0", "--", *ECHO).returncode == 0

    assert {path.name for path in (tmp_path / "state").iterdir()} == {"alive", "changing"}


def test_a_worker_that_was_killed_is_followed_by_one_that_begins_free(server, agent, tmp_path):
    server.works(task(1))
    killed = agent.begin("run", "--", *slow(tmp_path / "pid", seconds=3))
    running_pid(tmp_path / "pid")
    killed.signal(signal.SIGKILL)
    killed.end()

    agent("run", "--idle-exit", "0", "--", *ECHO)

    verbs = [request.verb for request in server.requests if request.verb.endswith(" sessions/ann")]
    registrations = server.heard("POST sessions")
    assert verbs == ["DELETE sessions/ann"] * 2  # what was left, then its own goodbye
    assert "lease_token" not in registrations[-1].body


@pytest.mark.parametrize("words", [["run"], ["lock", "k", "--ttl", "6"]], ids=["run", "lock"])
def test_a_command_ends_with_an_agent_that_is_killed(server, agent, tmp_path, words):
    server.works(task(1)).on("POST locks/k/acquire", HELD)
    script = f"exec >&- 2>&-; sleep 30 & echo $! > {tmp_path}/pid; wait"
    killed = agent.begin(*words, "--", "sh", "-c", script)
    pid = running_pid(tmp_path / "pid")
    beats = len(server.requests)
    eventually(lambda: server.requests[beats:], "a sign that the agent has gone on")

    killed.signal(signal.SIGKILL)
    killed.end()

    eventually(lambda: not processes.is_alive(pid), "an end of the command's whole group")


@pytest.mark.parametrize("words", [["run", "--max-tasks", "1"], ["lock", "k"]], ids=["run", "lock"])
def test_ctrl_z_does_not_suspend_an_agent_whose_command_would_work_on(server, agent, words):
    server.works(task(1)).on("POST locks/k/acquire", HELD)
    command = [sys.executable, str(CLIENT), *words, "--", "sh", "-c", "kill -TSTP $PPID"]

    # A group of its own, as a shell gives to a job: the kernel drops this signal in a group without a parent.
    done = subprocess.run(command, env=agent.environment, process_group=0, timeout=15, check=False)

    assert done.returncode == 0


def test_a_name_somebody_else_took_ends_the_worker(server, agent):
    server.works().on("POST sessions", (201, {}, GRANTED), problem(409, "conflict"))
    server.on("POST sessions/ann/heartbeat", problem(409, "lease-expired"))

    status, _, err = agent.begin("run", "--", *ECHO).end()

    assert status == gaia_agent.REFUSED
    assert "conflict it is" in err


def test_it_survives_a_server_that_is_away_for_a_while(server, agent):
    later = problem(503, "no-leader", Retry_After="1")
    server.works().on("POST tasks/claim", later, {"tasks": [task(1)]}).on(
        "POST tasks/t1/complete", later, {"status": "completed"}
    )

    events = agent.begin("run", "--json", "--max-tasks", "1", "--", *ECHO).events()

    assert kinds(events)[-2:] == ["completed", "goodbye"]
    keys = {request.key for request in server.heard("POST tasks/t1/complete")}
    assert len(keys) == 1
    assert [request.key for request in server.heard("POST tasks/t1/start")] == [""]


@pytest.mark.parametrize(
    "answer",
    [
        (202, {}, b"<title>Are you human?</title>"),
        (404, {}, b"404 page not found"),
        (404, {}, {"message": "no Route matched with those values"}),
        (521, {}, b"<title>Web server is down</title>"),
        (502, {}, {"errors": ["no upstream"]}),
        page(408),
    ],
)
def test_it_works_on_while_a_gateway_answers_in_place_of_the_server(server, agent, tmp_path, answer):
    server.works(task(1)).on("POST sessions/ann/heartbeat", *[answer] * 6, ALIVE)
    until_back = f"until [ -e {tmp_path}/back ]; do sleep 0.05; done"
    running = agent.begin("run", "--json", "--max-tasks", "1", "--", "sh", "-c", until_back)

    try:
        eventually(lambda: len(server.heard("POST sessions/ann/heartbeat")) > 6, "heartbeats that go on")
    finally:
        (tmp_path / "back").touch()
        told = [kind for kind in kinds(running.events()) if kind != "unreached"]

    assert told == ["registered", "claimed", "completed", "goodbye"]


@pytest.mark.parametrize("verb", ["POST tasks/claim", "POST sessions/ann/heartbeat"])
def test_a_worker_one_of_whose_threads_fails_leaves_and_does_not_call_that_done(server, agent, verb):
    server.works().on(verb, {"neither": "tasks nor a status"})

    status, _, said = agent.begin("run", "--", "true").end()

    assert status == gaia_agent.UNEXPECTED
    assert "KeyError" in said
    assert server.heard("DELETE sessions/ann")


def test_a_result_waits_for_the_server_as_long_as_the_claim_lives(server, agent):
    away = problem(503, "no-leader", Retry_After="1")
    server.works(task(1)).on("POST tasks/t1/complete", away, away, {"status": "completed"})

    events = agent.begin("run", "--json", "--max-tasks", "1", "--retry-s", "0.1", "--", *ECHO).events()

    assert kinds(events)[-2:] == ["completed", "goodbye"]


@pytest.mark.parametrize("statuses", [(502, 502, 502, 500), (408,) * 4, (403,), (412,)], ids=str)
def test_a_result_outlasts_error_pages(server, agent, statuses):
    server.works(task(1)).on("POST tasks/t1/complete", *map(page, statuses), {"status": "completed"})

    events = agent.begin("run", "--json", "--max-tasks", "1", "--", *ECHO).events()

    assert kinds(events) == ["registered", "claimed", "completed", "goodbye"]


@pytest.mark.parametrize("refusal", [page(403), page(412), page(413), problem(500, "internal-error")])
def test_a_task_whose_result_does_not_get_through_is_failed_with_a_retry(server, agent, refusal):
    server.works(task(1)).on("POST tasks/t1/complete", refusal)

    events = agent.begin("run", "--json", "--max-tasks", "1", "--", *ECHO).events()

    assert kinds(events)[2:] == ["report_refused", "failed", "goodbye"]
    assert [request.body for request in server.heard("POST tasks/t1/fail")] == [
        {
            "claim_token": 101,
            "error_message": f"the worker gave up after HTTP {refusal[0]}",
            "retryable": True,
        }
    ]


def test_a_worker_goes_on_where_a_task_cannot_be_failed_either(server, agent):
    server.works(task(1), task(2)).on("POST tasks/t1/complete", page(403)).on("POST tasks/t1/fail", page(403))

    events = agent.begin("run", "--json", "--max-tasks", "2", "--", *ECHO).events()

    assert kinds(events)[-3:] == ["claimed", "completed", "goodbye"]


def test_a_server_that_cannot_answer_is_not_an_empty_queue_and_asked_no_sooner_than_it_says(server, agent):
    away = problem(503, "no-leader", Retry_After="2")
    server.works(task(1)).on("POST tasks/claim", away, {"tasks": [task(1)]}, server.nothing)

    agent("run", "--idle-exit", "0.3", "--retry-s", "1", "--", *ECHO)

    assert server.heard("POST tasks/t1/complete")
    assert len(server.heard("POST tasks/claim")) <= 5


def test_several_tasks_at_once(server, agent, tmp_path):
    server.works(task(1), task(2))
    program = (
        "import json, os, sys, time\n"
        "mine = json.load(sys.stdin)['id']\n"
        f"folder = {str(tmp_path)!r}\n"
        "open(os.path.join(folder, mine), 'w').close()\n"
        "until = time.time() + 10\n"
        "while not all(os.path.exists(os.path.join(folder, one)) for one in ('t1', 't2')):\n"
        "    assert time.time() < until\n"
        "    time.sleep(0.02)\n"
    )

    agent.begin(
        "run", "--json", "--parallel", "2", "--max-tasks", "2", "--", sys.executable, "-c", program
    ).events()

    assert server.heard("POST tasks/t1/complete")
    assert server.heard("POST tasks/t2/complete")


# Locks

HELD = {"lock_key": "k", "owner_id": "ann", "fencing_token": 33, "expires_at": "2030-01-01T00:00:00Z"}


def test_a_lock_by_hand(server, agent):
    server.on("POST locks/k/acquire", HELD).on("POST locks/k/renew", HELD).on(
        "POST locks/k/release", {"released": True}
    )

    for told, *words in (
        ["k: held, token 33\n", "acquire", "k", "--ttl", "5"],
        ["k: held, token 33\n", "renew", "k", "--token", "33"],
        ["k: released, token 33\n", "release", "k", "--token", "33"],
    ):
        assert agent("lock", *words).stdout == told

    assert server.heard("POST locks/k/acquire")[0].body == {"owner_id": "ann", "ttl_s": 5.0, "wait_s": 0.0}
    assert server.heard("POST locks/k/release")[0].body == {"owner_id": "ann", "fencing_token": 33}


@pytest.mark.parametrize(("parallel", "owners"), [("1", {"ann"}), ("2", {"ann/t1/1", "ann/t2/1"})])
def test_commands_that_may_run_side_by_side_lock_as_owners_of_their_own(server, agent, parallel, owners):
    server.works(task(1), task(2)).on("POST locks/k/acquire", HELD)
    program = shlex.join([sys.executable, str(CLIENT)])
    script = f"{program} lock acquire k; {program} lock release k --token 33"

    agent("run", "--parallel", parallel, "--max-tasks", "2", "--", "sh", "-c", script)

    for verb in ("acquire", "release"):
        assert {request.body["owner_id"] for request in server.heard(f"POST locks/k/{verb}")} == owners


def test_a_command_that_names_another_session_locks_as_that(server, agent):
    server.works(task(1)).on("POST locks/k/acquire", HELD)
    command = [sys.executable, str(CLIENT), "lock", "acquire", "k", "--name", "ben"]

    agent("run", "--parallel", "2", "--max-tasks", "1", "--", *command)

    assert server.heard("POST locks/k/acquire")[0].body["owner_id"] == "ben"


@pytest.mark.parametrize(
    ("other", "inherited"), [("ann/2", "ann/2"), ("ann/2", "ann/2/t1/1"), ("ann/gpu/2", "ann/gpu/2")]
)
def test_a_session_inherits_no_owner_from_one_whose_name_begins_with_its_own(server, agent, other, inherited):
    server.on("POST locks/k/acquire", HELD)
    agent.environment |= {"GAIA_SESSION": other, "GAIA_LOCK_OWNER": inherited}

    agent("lock", "acquire", "k", "--name", "ann")

    assert server.heard("POST locks/k/acquire")[0].body["owner_id"] == "ann"


def test_nor_where_the_command_names_its_session_by_the_variable(server, agent):
    server.works(task(1)).on("POST locks/k/acquire", HELD)
    server.on("DELETE sessions/ann/gpu/2", {})
    command = ["env", "GAIA_SESSION=ann", sys.executable, str(CLIENT), "lock", "acquire", "k"]

    agent("run", "--name", "ann/gpu/2", "--max-tasks", "1", "--", *command)

    assert server.heard("POST locks/k/acquire")[0].body["owner_id"] == "ann"


def test_the_command_of_a_worker_of_an_earlier_version_keeps_its_own_owner(server, agent):
    server.on("POST locks/k/acquire", HELD)
    agent.environment |= {"GAIA_SESSION": "ann", "GAIA_LOCK_OWNER": "ann/t1/1"}

    agent("lock", "acquire", "k")

    assert server.heard("POST locks/k/acquire")[0].body["owner_id"] == "ann/t1/1"


def test_a_command_runs_under_a_lock_and_its_exit_status_is_ours(server, agent):
    server.on("POST locks/k/acquire", HELD)
    program = "import os, sys; sys.exit(int(os.environ['GAIA_FENCING_TOKEN']))"

    done = agent("lock", "k", "--", sys.executable, "-c", program)

    assert done.returncode == 33
    (acquired,), (released,) = server.heard("POST locks/k/acquire"), server.heard("POST locks/k/release")
    assert released.body == {"owner_id": acquired.body["owner_id"], "fencing_token": 33}
    assert acquired.body["owner_id"].startswith("ann/")


def test_a_held_lock_is_refused_and_the_command_does_not_run(server, agent, tmp_path):
    server.on("POST locks/k/acquire", problem(409, "conflict"))

    done = agent("lock", "k", "--json", "--", "touch", str(tmp_path / "ran"))

    assert done.returncode == gaia_agent.REFUSED
    assert json.loads(done.stdout)["problem"]["type"] == "conflict"
    assert not (tmp_path / "ran").exists()


@pytest.mark.parametrize("words", [["k", "--wait", "30", "--", "true"], ["acquire", "k", "--wait", "30"]])
def test_it_queues_again_while_it_may_wait(server, agent, words):
    server.on("POST locks/k/acquire", problem(409, "conflict"), HELD)

    assert agent("lock", *words).returncode == 0
    assert server.heard("POST locks/k/acquire")[0].body["wait_s"] == pytest.approx(20.0)


def test_it_asks_again_before_its_place_in_the_queue_is_lost(server, monkeypatch):
    monkeypatch.setattr(gaia_agent, "LONG_POLL_S", 1.0)
    monkeypatch.setattr(gaia_agent, "LOCK_OVERLAP_S", 0.5)
    asked = []

    def wait_in_vain(request):
        time.sleep(request.body["wait_s"])
        asked.append(len(server.heard("POST locks/k/acquire")))
        return problem(409, "conflict")

    server.on("POST locks/k/acquire", wait_in_vain, HELD)
    client = gaia_agent.Client(server.url, "secret", retry_s=1.0, log=print)

    held = gaia_agent.HeldLock(client, "k", "ann", 60.0).acquire(10.0)

    assert held == HELD
    eventually(lambda: asked == [2], "the end of the first wait")


STALE = problem(412, "stale-token")
LOST_ANSWER = problem(504, "timeout", Retry_After="1")


@pytest.mark.parametrize("words", [["acquire", "k"], ["k", "--", "printenv", "GAIA_FENCING_TOKEN"]])
def test_a_lock_that_was_over_when_its_grant_came_is_acquired_anew(server, agent, words):
    """A call that is repeated gets the first answer, however old that is."""
    anew = HELD | {"fencing_token": 44}
    server.on("POST locks/k/acquire", LOST_ANSWER, HELD, anew).on("POST locks/k/renew", STALE, anew)

    done = agent("lock", "--ttl", "3", *words)

    assert (done.returncode, done.stdout.split()[-1]) == (0, "44")
    assert len({request.key for request in server.heard("POST locks/k/acquire")}) == 2


def test_a_lock_whose_grant_came_late_is_renewed_before_it_is_told(server, agent):
    renewed = HELD | {"expires_at": "2031-01-01T00:00:00Z"}
    server.on("POST locks/k/acquire", LOST_ANSWER, HELD).on("POST locks/k/renew", renewed)

    assert json.loads(agent("lock", "acquire", "k", "--ttl", "3", "--json").stdout) == renewed


def test_no_command_runs_under_a_lock_that_is_shorter_than_a_call(server, agent):
    server.on("POST locks/k/acquire", HELD).on("POST locks/k/renew", HELD)

    done = agent("lock", "k", "--ttl", "0.000001", "--", "echo", "ran")

    assert (done.returncode, done.stdout) == (gaia_agent.STALE, "")
    assert "longer --ttl" in done.stderr


def test_the_lock_is_renewed_while_the_command_runs(server, agent):
    server.on("POST locks/k/acquire", HELD)

    assert agent("lock", "k", "--ttl", "3", "--", "sleep", "3.5").returncode == 0
    assert len(server.heard("POST locks/k/renew")) >= 2


AWAY = problem(503, "no-leader")


@pytest.mark.parametrize(
    ("renewals", "ttl_s", "work_s"), [((AWAY, AWAY, HELD), "3", "2.7"), ((AWAY,), "6", "2.4")]
)
def test_a_lock_outlives_a_server_that_is_away_for_most_of_its_time(server, agent, renewals, ttl_s, work_s):
    """Its first renewal is due after a third of its time, and it counts as lost when a sixth is left."""
    server.on("POST locks/k/acquire", HELD).on("POST locks/k/renew", *renewals)

    assert agent("lock", "k", "--ttl", ttl_s, "--", "sleep", work_s).returncode == 0
    assert server.heard("POST locks/k/renew")


def test_what_renews_has_no_key_that_the_server_must_note_in_its_database_first(server, agent):
    server.works().on("POST locks/k/renew", HELD)
    agent.register()

    agent("heartbeat")
    agent("lock", "renew", "k", "--token", "33")

    (beat,), (renewal,) = server.heard("POST sessions/ann/heartbeat"), server.heard("POST locks/k/renew")
    assert (beat.key, renewal.key) == ("", "")


def test_a_lock_that_is_lost_stops_the_command(server, agent, tmp_path):
    server.on("POST locks/k/acquire", HELD)
    running = agent.begin("lock", "k", "--ttl", "3", "--", *slow(tmp_path / "pid"))
    pid = running_pid(tmp_path / "pid")

    server.on("POST locks/k/renew", STALE)

    assert running.end()[0] == gaia_agent.STALE
    assert not gaia_agent.is_running(pid)


@pytest.mark.parametrize(("answer", "status"), [(STALE, gaia_agent.STALE), (page(412), 0)])
def test_a_lock_that_turns_out_at_its_release_to_be_gone_was_lost(server, agent, answer, status):
    server.on("POST locks/k/acquire", HELD).on("POST locks/k/release", answer)

    assert agent("lock", "k", "--", "true").returncode == status


def begin_stubborn_under_lock(agent, folder):
    """A command that notes a request to end, and goes on."""
    script = f"cd {folder}; trap ': > asked' TERM; echo $$ > pid; for _ in $(seq 300); do sleep 0.1; done"
    running = agent.begin("lock", "k", "--ttl", "3", "--grace-s", "600", "--", "sh", "-c", script)
    running_pid(folder / "pid")
    return running


@pytest.mark.parametrize("answer", [STALE, AWAY], ids=["gone", "runs out"])
def test_the_grace_does_not_outlast_the_lock(server, agent, tmp_path, answer):
    server.on("POST locks/k/acquire", HELD)
    running = begin_stubborn_under_lock(agent, tmp_path)

    server.on("POST locks/k/renew", answer)

    assert running.end()[0] == gaia_agent.STALE


def test_the_grace_after_a_signal_lasts_while_the_lock_is_renewed(server, agent, tmp_path):
    server.on("POST locks/k/acquire", HELD)
    running = begin_stubborn_under_lock(agent, tmp_path)
    running.signal()
    eventually((tmp_path / "asked").exists, "the request to end")
    before = len(server.heard("POST locks/k/renew"))

    eventually(lambda: server.heard("POST locks/k/renew")[before + 3 :], "renewals for more than its time")
    server.on("POST locks/k/renew", STALE)

    assert running.end()[0] == gaia_agent.STALE


@pytest.fixture
def lock(server):
    server.on("POST locks/k/acquire", HELD)
    client = gaia_agent.Client(server.url, "secret", retry_s=1.0, log=lambda *_, **__: None)
    held = gaia_agent.HeldLock(client, "k", "ann", 600.0)
    held.acquire(0.0)
    return held


def sleep_the_machine(monkeypatch, seconds):
    """The wall clock goes on meanwhile, and the monotonic one does not."""
    monkeypatch.setattr(time, "time", lambda now=time.time: now() + seconds)


def test_a_lock_is_renewed_as_soon_as_the_machine_wakes(server, lock, monkeypatch):
    lock.keep()

    sleep_the_machine(monkeypatch, 300)

    eventually(lambda: server.heard("POST locks/k/renew"), "a renewal")
    lock.release()
    assert not lock.is_lost.is_set()


def test_a_lock_that_ran_out_while_the_machine_slept_was_lost_though_no_server_says_so(
    server, lock, monkeypatch
):
    server.on("POST locks/k/release", problem(503, "no-leader", Retry_After="60"))
    sleep_the_machine(monkeypatch, 601)

    lock.release()

    assert lock.is_lost.is_set()


@pytest.mark.parametrize(("slept_s", "is_given_up"), [(490, False), (510, True)])
def test_a_lock_is_given_up_in_its_last_sixth_though_no_renewal_has_failed(
    lock, monkeypatch, slept_s, is_given_up
):
    sleep_the_machine(monkeypatch, slept_s)

    assert lock.is_given_up() is is_given_up


def test_no_command_begins_under_a_lock_that_would_be_given_up_at_once(server, lock, monkeypatch):
    def late(_request):
        sleep_the_machine(monkeypatch, 510)
        return 200, {}, HELD

    server.on("POST locks/k/acquire", late, HELD).on("POST locks/k/renew", late)

    lock.acquire(0.0)

    assert not lock.is_given_up()


def test_a_lock_that_runs_out_while_it_is_given_back_was_not_lost(server, lock, monkeypatch):
    def late(_request):
        sleep_the_machine(monkeypatch, 601)
        return STALE

    server.on("POST locks/k/release", late)

    lock.release()

    assert not lock.is_lost.is_set()


def test_a_signal_ends_the_command_and_frees_the_lock(server, agent, tmp_path):
    server.on("POST locks/k/acquire", HELD)
    pid = tmp_path / "pid"
    running = agent.begin("lock", "k", "--", *slow(pid))
    running_pid(pid)

    running.signal()

    assert running.end()[0] == 128 + signal.SIGTERM
    assert server.heard("POST locks/k/release")


def test_a_command_that_cannot_be_run_frees_the_lock(server, agent):
    server.on("POST locks/k/acquire", HELD)

    assert agent("lock", "k", "--", "/does/not/exist").returncode == gaia_agent.USAGE
    assert server.heard("POST locks/k/release")


# Hooks


def converse(agent, *calls, given="{}"):
    """What each call printed, all of them made by one shell: the assistant, to the hooks."""
    program = shlex.join([sys.executable, str(CLIENT)])
    script = "\n".join(
        f"printf %s {shlex.quote(given)} | {program} {call}; echo; echo ====" for call in calls
    )
    done = subprocess.run(
        ["sh", "-c", script],
        env=agent.environment,
        capture_output=True,
        text=True,
        timeout=40,
        check=True,
    )
    return [told.strip() for told in done.stdout.split("====\n")][:-1]


def test_the_settings_call_this_file_at_each_event(agent):
    settings = json.loads(agent("hook", "settings").stdout)

    assert set(settings["hooks"]) == set(gaia_agent.HOOK_EVENTS)
    for event, groups in settings["hooks"].items():
        (hook,) = groups[0]["hooks"]
        assert hook["command"].endswith(f"gaia_agent.py hook {event}")


def test_the_settings_are_right_in_a_folder_with_a_name_of_two_words(tmp_path):
    copy = tmp_path / "Ada's tools; new" / "gaia_agent.py"
    copy.parent.mkdir()
    shutil.copy(gaia_agent.__file__, copy)

    told = subprocess.run([sys.executable, copy, "hook", "settings"], capture_output=True, check=True).stdout

    command = json.loads(told)["hooks"]["Stop"][0]["hooks"][0]["command"]
    assert shlex.split(command) == ["exec", "python3", str(copy), "hook", "Stop"]


def test_the_settings_keep_what_they_were_told_of_the_session(agent):
    profile = ["--tier", "manager", "--capability", "go", "--capability", "c", "--lesson", "L"]
    profile += ["--time-windows", '[{"days": ["sat"]}]']
    told = agent("hook", "settings", *profile, "--max-concurrent", "2", "--metadata", '{"of": "Ada\'s"}')
    command = json.loads(told.stdout)["hooks"]["SessionStart"][0]["hooks"][0]["command"]

    arguments = gaia_agent.build_parser().parse_args(shlex.split(command)[3:])

    assert gaia_agent.session_options(arguments) == {
        "tier": "manager",
        "provider": "claude",
        "capabilities": ["go", "c"],
        "lesson_id": "L",
        "max_concurrent_tasks": 2,
        "metadata": {"of": "Ada's"},
        "time_windows": [{"days": ["sat"]}],
    }


def test_the_settings_say_which_options_they_leave_out(agent):
    plain = agent("hook", "settings")
    told = agent("hook", "settings", "--url", "https://gaia.example", "--key", "hush")

    assert (told.stdout, plain.stderr) == (plain.stdout, "")
    assert re.findall(r"GAIA_\w+", told.stderr) == ["GAIA_URL", "GAIA_KEY"]


def test_no_settings_are_printed_with_which_no_session_could_register(agent):
    told = agent("hook", "settings", "--metadata", "{of: Ada}")

    assert (told.returncode, told.stdout) == (gaia_agent.USAGE, "")
    assert "--metadata must be JSON" in told.stderr


def test_the_settings_for_codex_have_its_events_and_its_name(agent):
    hooks = json.loads(agent("hook", "settings", "--provider", "codex").stdout)["hooks"]

    assert list(hooks) == ["SessionStart", "PostToolUse", "Stop", "SessionEnd"]
    assert hooks["SessionStart"][0]["hooks"][0]["command"].endswith("hook SessionStart --provider codex")
    assert hooks["SessionEnd"][0]["hooks"][0]["timeout"] == 3


@pytest.mark.parametrize(
    "inherited",
    [{"GAIA_SESSION": ""}, {"GAIA_SESSION": "ann", "GAIA_CONVERSATION": "00893aaf"}],
    ids=["by itself", "begun by Claude Code"],
)
def test_the_commands_of_codex_claim_for_the_session_of_its_hooks(server, agent, inherited):
    conversation = "01a2b0a4-3420-7cd1-b4d7-533da35f984e"
    server.works(task(1))
    agent.environment |= inherited
    agent("register", "--name", f"{gaia_agent.default_name()}/a35f984e")

    agent.environment["CODEX_SESSION_ID"] = conversation
    agent("claim")
    del agent.environment["CODEX_SESSION_ID"]
    agent("hook", "Stop", given=json.dumps({"session_id": conversation}))

    assert server.heard("POST tasks/t1/complete")


IN_A_CODEX_BEGUN_BY_CLAUDE_CODE = {"GAIA_CONVERSATION": "00893aaf", "CODEX_SESSION_ID": "533da35f984e"}


def test_the_command_of_a_worker_that_codex_began_speaks_for_that_worker(server, agent):
    server.works(task(1))
    agent.environment |= IN_A_CODEX_BEGUN_BY_CLAUDE_CODE
    program = (
        f"import runpy, os; print(runpy.run_path({str(CLIENT)!r})['own_name'](os.environ['GAIA_SESSION']))"
    )

    agent("run", "--name", "bob", "--max-tasks", "1", "--", sys.executable, "-c", program)

    assert "bob" in json.dumps(server.heard("POST tasks/t1/complete")[0].body["result"])


def test_a_conversation_that_codex_began_is_kept_alive_under_its_own_name(server, agent):
    server.works()
    agent.environment |= IN_A_CODEX_BEGUN_BY_CLAUDE_CODE

    converse(agent, "hook SessionStart", given='{"session_id": "2345-abcdef01"}')

    name = f"{gaia_agent.default_name()}/abcdef01"
    eventually(lambda: server.heard(f"DELETE sessions/{name}"), "a goodbye of what the assistant left")


def test_a_conversation_registers_lives_completes_and_leaves(server, agent):
    agent.environment["GAIA_SESSION"] = ""
    told = json.dumps({"session_id": "2345-abcdef01", "hook_event_name": "any"})
    name = f"{gaia_agent.default_name()}/abcdef01"
    server.on("POST sessions", (201, {}, GRANTED)).on("POST tasks/claim", {"tasks": [task(1)]})
    server.on(f"POST sessions/{name}/heartbeat", ALIVE)

    printed = converse(
        agent,
        "hook SessionStart",
        f"claim --name {name}; sleep 0.1",
        *("hook PostToolUse", "hook Stop", "hook SessionEnd"),
        given=told,
    )

    assert [printed[0], *printed[2:]] == [""] * 4
    assert server.heard("POST sessions")[0].body["session_name"] == name
    beats = [request.body["progress"] for request in server.heard(f"POST sessions/{name}/heartbeat")]
    assert [{"task_id": "t1", "claim_token": 101}] in beats
    assert server.heard("POST tasks/t1/complete")[0].body["claim_token"] == 101
    assert server.heard(f"DELETE sessions/{name}")[0].body == {"lease_token": 7}


def test_the_commands_of_a_conversation_know_its_name(server, agent, tmp_path):
    agent.environment |= {"GAIA_SESSION": "", "CLAUDE_ENV_FILE": str(tmp_path / "variables")}
    server.on(
        "POST sessions", problem(403, "permission-denied")
    )  # they need it also where it registers later

    converse(agent, "hook SessionStart", given='{"session_id": "2345-abcdef01"}')

    name = f"{gaia_agent.default_name()}/abcdef01"
    told = (tmp_path / "variables").read_text()
    assert told == f"export GAIA_SESSION={name} GAIA_CONVERSATION=abcdef01\nunset CODEX_SESSION_ID\n"


def test_a_conversation_that_another_one_begins_is_a_session_of_its_own(server, agent):
    server.works()
    agent.environment["GAIA_CONVERSATION"] = "00893aaf"

    converse(agent, "hook SessionStart", given='{"session_id": "2345-abcdef01"}')

    name = f"{gaia_agent.default_name()}/abcdef01"
    assert server.heard("POST sessions")[0].body["session_name"] == name


def test_a_conversation_lives_while_no_hook_runs_and_ends_with_its_assistant(server, agent, tmp_path):
    def beat(_request):
        (tmp_path / "heard").touch()
        return 200, {}, ALIVE

    server.works().on("POST sessions/ann/heartbeat", beat)

    converse(agent, f"hook SessionStart; {shlex.join(until_there_is(tmp_path / 'heard'))}")

    assert server.heard("POST sessions/ann/heartbeat")
    eventually(lambda: server.heard("DELETE sessions/ann"), "a goodbye of what the assistant left")


def test_a_conversation_that_registered_by_hand_lives_while_no_hook_runs(server, agent):
    server.works()

    converse(agent, "register; sleep 0.1", "hook PostToolUse")

    eventually(lambda: server.heard("DELETE sessions/ann"), "a goodbye of what the assistant left")


def test_heartbeats_of_hooks_are_not_sent_more_often_than_needed(server, agent):
    server.works(task(1)).on("POST sessions", (201, {}, GRANTED | {"heartbeat_interval_s": 60}))

    converse(agent, "hook SessionStart", "claim", "hook PostToolUse")

    assert all(request.body["progress"] == [] for request in server.heard("POST sessions/ann/heartbeat"))


def test_an_assistant_is_told_once_that_a_claim_is_over(server, agent):
    cancel = {"kind": "cancel_task", "task_id": "t1", "claim_token": 101}
    server.works(task(1)).on("POST sessions/ann/heartbeat", ALIVE | {"directives": [cancel]})
    agent.register()

    _, first, second = converse(agent, "claim; sleep 0.1", "hook PostToolUse; sleep 0.1", "hook PostToolUse")

    output = json.loads(first)["hookSpecificOutput"]
    assert output["hookEventName"] == "PostToolUse"
    assert "claim on task t1 has ended" in output["additionalContext"]
    assert second == ""


@pytest.fixture
def cancelled(server, agent):
    """A session whose next hook will hear that its claim is over."""
    cancel = {"kind": "cancel_task", "task_id": "t1", "claim_token": 101}
    server.works(task(1)).on("POST sessions/ann/heartbeat", ALIVE | {"directives": [cancel]})
    server.on("POST sessions", (201, {}, GRANTED | {"heartbeat_interval_s": 0.0}))  # the next one is due
    agent.register()
    agent("claim")
    with gaia_agent.Memory(agent.folder / "state", server.url, "ann").kept_alive():  # so no hook begins to
        yield


def test_a_tool_that_failed_renews_claims_and_tells_of_them_too(agent, cancelled):
    (told,) = converse(agent, "hook PostToolUseFailure", given='{"error": "Exit code 1"}')

    output = json.loads(told)["hookSpecificOutput"]
    assert output["hookEventName"] == "PostToolUseFailure"
    assert "claim on task t1 has ended" in output["additionalContext"]


def test_what_a_subagent_is_told_the_assistant_is_told_as_well(agent, cancelled):
    subagent = '{"agent_id": "a3bfcc2fc4b22036d", "agent_type": "general-purpose"}'

    told = [converse(agent, "hook PostToolUse", given=given)[0] for given in (subagent, subagent, "{}", "{}")]

    assert ["claim on task t1 has ended" in one for one in told] == [True, False, True, False]


def test_the_assistant_is_not_told_to_stop_a_task_that_was_claimed_again(server, agent, cancelled):
    converse(agent, "hook PostToolUse", given='{"agent_id": "a3bfcc2fc4b22036d"}')
    server.works(task(1, claim_token=202)).on("POST sessions/ann/heartbeat", ALIVE)
    agent("claim")

    assert converse(agent, "hook PostToolUse", given="{}") == [""]


@pytest.mark.parametrize("step", ["hook PostToolUse", "heartbeat"])
def test_the_end_of_an_earlier_claim_does_not_end_the_next_on_the_same_task(server, agent, cancelled, step):
    server.on("POST tasks/claim", {"tasks": [task(1, claim_token=202)]})
    agent("claim")

    (told,) = converse(agent, step)
    agent("complete", "t1")

    assert server.heard("POST sessions/ann/heartbeat")
    assert "t1" not in told
    assert [request.body["claim_token"] for request in server.heard("POST tasks/t1/complete")] == [202]


def test_a_hook_whose_lease_is_over_registers_again_and_says_what_was_lost(server, agent):
    server.works(task(1)).on("POST sessions/ann/heartbeat", problem(409, "lease-expired"))
    agent.register()

    _, told = converse(agent, "claim; sleep 0.1", "hook PostToolUse")

    assert "claim on task t1 has ended" in told
    assert len(server.heard("POST sessions")) == 2


@pytest.mark.parametrize(
    ("steps", "profile"),
    [
        (["register"], ("manager", ["gpu"])),
        (["goodbye", "register"], ("manager", ["gpu"])),
        (["register --capability ssd"], ("worker", ["ssd"])),
        (["register --tier worker"], ("worker", [])),
        (["hook SessionEnd", "register"], ("worker", [])),
        (["goodbye", "hook SessionEnd", "register"], ("worker", [])),
    ],
    ids=str,
)
def test_register_without_options_says_of_a_conversation_what_its_hooks_said(server, agent, steps, profile):
    """An assistant is advised to do so after a lost lease, and after `goodbye` where its session has failed."""
    server.works()

    with gaia_agent.Memory(agent.folder / "state", server.url, "ann").kept_alive():
        converse(agent, "hook SessionStart --tier manager --capability gpu", *steps)

    _, again = server.heard("POST sessions")
    assert (again.body["tier"], again.body["capabilities"]) == profile


def test_the_hooks_of_an_assistant_that_a_worker_runs_leave_its_task_alone(server, agent):
    server.works(task(1))
    program = shlex.join([sys.executable, str(CLIENT)])
    assistant = (
        "; ".join(f"{program} hook {event} < /dev/null" for event in gaia_agent.HOOK_EVENTS) + "; echo 1"
    )

    events = agent.begin("run", "--json", "--max-tasks", "1", "--", "sh", "-c", assistant).events()

    assert kinds(events) == ["registered", "claimed", "completed", "goodbye"]
    assert [request.body["result"] for request in server.heard("POST tasks/t1/complete")] == [1]
    assert len(server.heard("DELETE sessions/ann")) == 1


def test_a_stop_with_a_void_claim_forgets_it(server, agent):
    server.works(task(1)).on("POST tasks/t1/complete", problem(412, "stale-token"))
    agent.register()
    agent("claim")

    assert [agent("hook", "Stop").stdout for _ in range(2)] == ["", ""]
    assert len(server.heard("POST tasks/t1/complete")) == 1


def test_a_turn_that_ends_while_work_goes_on_in_the_background_completes_nothing(server, agent):
    server.works(task(1))
    agent.register()
    agent("claim")
    build = {"id": "b1", "type": "shell", "status": "running", "description": "build", "command": "make"}

    agent("hook", "Stop", given=json.dumps({"background_tasks": [build]}))
    waited = server.heard("POST tasks/t1/complete")
    agent("hook", "Stop", given='{"background_tasks": []}')

    assert waited == []
    assert server.heard("POST tasks/t1/complete")


@pytest.mark.parametrize(("is_recurring", "completions"), [(False, 0), (True, 1)])
def test_a_turn_that_ends_until_a_wake_up_completes_nothing(server, agent, is_recurring, completions):
    """What recurs is always there, and says nothing of this turn."""
    server.works(task(1))
    agent.register()
    agent("claim")
    wake_up = {"id": "d3b994ef", "schedule": "51 4 * * *", "recurring": is_recurring, "prompt": "look at CI"}

    agent("hook", "Stop", given=json.dumps({"background_tasks": [], "session_crons": [wake_up]}))

    assert len(server.heard("POST tasks/t1/complete")) == completions


def test_a_hook_never_stands_in_the_way_and_the_user_is_told(server, agent):
    server.on("POST sessions", problem(403, "permission-denied"))

    done = agent("hook", "SessionStart", given="not json")

    assert done.returncode == 0
    assert json.loads(done.stdout) == {"systemMessage": "GAIA: permission-denied it is"}


def test_a_server_that_hangs_holds_up_a_tool_for_seconds_and_the_next_ones_not_at_all(server, agent):
    def hangs(request):
        time.sleep(30)

    server.works().on("POST sessions/ann/heartbeat", hangs)
    server.on("POST sessions", (201, {}, GRANTED | {"heartbeat_interval_s": 0.0}))  # the next one is due
    agent.register()

    told, took_s = [], []
    for _ in range(3):
        begun = time.monotonic()
        told.append(agent("hook", "PostToolUse").stdout)
        took_s.append(time.monotonic() - begun)

    assert sum(took_s) - 3 * min(took_s) < 9  # the quickest shows what a start takes on this machine
    assert told == ["", "", ""]
    assert len(server.heard("POST sessions/ann/heartbeat")) <= 2
