"""The worker loop and lock commands of `gaia-agent`, against a scripted stub server."""

import io
import json
import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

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
    """Return a command that writes its pid to `path` and then sleeps."""
    program = (
        "import os, pathlib, sys, time; new = pathlib.Path(sys.argv[1] + '.new'); new.write_text(str(os.getpid()));"
        # The rename is atomic, because some tests stop the command as soon as the file exists.
        f" new.rename(sys.argv[1]); time.sleep({seconds})"
    )
    return [sys.executable, "-c", program, str(path)]


def waits_for_file(path):
    return ["sh", "-c", f"until [ -e {path} ]; do sleep 0.05; done"]


def kinds(events):
    return [event["event"] for event in events]


def running_pid(path):
    """Wait until the command has written its pid to `path`, and return that pid."""
    return int(eventually(lambda: path.exists() and path.read_text(), "a command that runs"))


class Clock:
    """A stand-in for the `time` module, in which only sleeping takes time."""

    now_s = 0.0

    def monotonic(self):
        return self.now_s

    time = monotonic

    def sleep(self, seconds):
        self.now_s += seconds


@pytest.fixture
def clock(monkeypatch):
    """Put the client in this process on a `Clock`, and make each of its random pauses the longest."""
    monkeypatch.setattr(gaia_agent, "time", Clock())
    monkeypatch.setattr(gaia_agent, "random", Mock(uniform=max))
    return gaia_agent.time


def patient_client(server):
    return gaia_agent.Client(server.url, "secret", retry_s=60.0, log=Mock())


def test_run_completes_max_tasks_and_signs_off(server, agent):
    server.with_tasks(task(1), task(2))

    events = agent.begin("run", "--json", "--max-tasks", "2", "--", *ECHO).events()

    assert kinds(events) == ["registered", "claimed", "completed", "claimed", "completed", "goodbye"]
    for number in (1, 2):
        (start,), (complete,) = (
            server.received(f"POST tasks/t{number}/start"),
            server.received(f"POST tasks/t{number}/complete"),
        )
        assert start.body == {"claim_token": 100 + number}
        assert complete.body == {"claim_token": 100 + number, "result": {"n": number}}
    assert server.received("DELETE sessions/ann")[0].body == {"lease_token": 7}


def test_command_gets_a_non_ascii_task_type_in_the_c_locale(server, agent):
    server.with_tasks(task(1, task_type="обзор"))
    agent.environment |= {"LC_ALL": "C", "PYTHONUTF8": "0"}

    agent.begin("run", "--json", "--max-tasks", "1", "--", "printenv", "GAIA_TASK_TYPE").events()

    assert server.received("POST tasks/t1/complete")[0].body["result"] == {"output": "обзор\n"}


def test_run_fetches_missing_task_data_before_starting_the_command(server, agent):
    server.with_tasks(task(1, task_data=None)).on("GET tasks/t1", problem(503, "overloaded"), task(1))

    agent.begin("run", "--json", "--max-tasks", "1", "--", *ECHO).events()

    assert [request.body["result"] for request in server.received("POST tasks/t1/complete")] == [{"n": 1}]


def test_command_gets_its_task_details_in_the_environment(server, agent):
    server.with_tasks(task(1, lesson_id="L"))
    program = (
        "import json, os; print(json.dumps({k: v for k, v in os.environ.items() if k.startswith('GAIA_')}))"
    )

    agent.begin("run", "--json", "--max-tasks", "1", "--", sys.executable, "-c", program).events()

    told = server.received("POST tasks/t1/complete")[0].body["result"]
    assert told["GAIA_TASK_ID"] == "t1"
    assert told["GAIA_TASK_TYPE"] == "work"
    assert told["GAIA_TASK_ATTEMPT"] == "1"
    assert told["GAIA_CLAIM_TOKEN"] == "101"
    assert told["GAIA_LESSON_ID"] == "L"
    assert told["GAIA_SESSION"] == "ann"
    assert told["GAIA_PROGRESS_FILE"]


def test_run_tolerates_extra_files_next_to_the_progress_file(server, agent):
    server.with_tasks(task(1))

    done = agent("run", "--max-tasks", "1", "--", "sh", "-c", 'mkdir "$GAIA_PROGRESS_FILE.parts"')

    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize(("status", "retryable"), [(3, True), (100, False)])
def test_failing_command_fails_its_task_with_its_status_and_stderr(server, agent, status, retryable):
    server.with_tasks(task(1))
    program = f"import sys; print('what went wrong', file=sys.stderr); sys.exit({status})"

    events = agent.begin("run", "--json", "--max-tasks", "1", "--", sys.executable, "-c", program).events()

    (failed,) = server.received("POST tasks/t1/fail")
    assert failed.body == {
        "claim_token": 101,
        "error_message": f"exit status {status}: what went wrong",
        "retryable": retryable,
    }
    assert "failed" in kinds(events)


NOT_NOW = ("sh", "-c", "echo 'rate limit' >&2; exit 75")


def test_exit_75_reruns_the_command_under_the_same_claim(server, agent, tmp_path):
    server.with_tasks(task(1))
    third_time = f"echo >> {tmp_path}/runs; [ $(wc -l < {tmp_path}/runs) = 3 ] && cat || exit 75"

    events = agent.begin("run", "--json", "--max-tasks", "1", "--", "sh", "-c", third_time).events()

    assert kinds(events) == ["registered", "claimed", "waits", "waits", "completed", "goodbye"]
    (complete,) = server.received("POST tasks/t1/complete")
    assert (complete.body["claim_token"], complete.body["result"]["id"]) == (101, "t1")


def test_exit_75_past_the_outage_limit_fails_the_task_with_a_retry(server, agent):
    server.with_tasks(task(1))

    agent.begin("run", "--json", "--max-tasks", "1", "--outage-s", "0.5", "--", *NOT_NOW).events()

    (failed,) = server.received("POST tasks/t1/fail")
    assert (failed.body["error_message"], failed.body["retryable"]) == ("exit status 75: rate limit", True)


def test_waiting_task_reports_why_and_is_handed_back_on_shutdown(server, agent):
    server.with_tasks(task(1))
    worker = agent.begin("run", "--json", "--drain-s", "600", "--", *NOT_NOW)

    def notes():
        beats = server.received("POST sessions/ann/heartbeat")
        return [step.get("note") for beat in beats for step in beat.body["progress"]]

    eventually(lambda: "waits: rate limit" in notes(), "a heartbeat that says why")
    worker.process.send_signal(signal.SIGTERM)

    assert kinds(worker.events())[-2:] == ["handed_back", "goodbye"]
    assert not server.received("POST tasks/t1/fail")


def test_waiting_task_keeps_its_claim_while_a_draining_worker_finishes_another(server, agent, tmp_path):
    """Only the goodbye hands it back. Until then, a claim that is not renewed would expire and count as a failure."""
    server.with_tasks(task(1), task(2))
    script = f"[ $GAIA_TASK_ID = t1 ] && exit 75; until [ -e {tmp_path}/go ]; do sleep 0.05; done"
    worker = agent.begin("run", "--json", "--parallel", "2", "--", "sh", "-c", script)
    eventually(
        lambda: server.received("POST tasks/t1/start") and server.received("POST tasks/t2/start"), "both"
    )
    server.on("POST sessions/ann/heartbeat", ALIVE | {"status": "draining"})
    before = len(server.received("POST sessions/ann/heartbeat"))

    later = eventually(
        lambda: server.received("POST sessions/ann/heartbeat")[before + 3 :], "more heartbeats"
    )
    (tmp_path / "go").touch()

    assert {step["task_id"] for step in later[0].body["progress"]} == {"t1", "t2"}
    assert kinds(worker.events())[-1] == "goodbye"
    assert not server.received("POST tasks/t1/fail")


def test_cancelling_an_old_attempt_spares_the_new_attempt_at_the_same_task(server, agent, tmp_path):
    """After `timeout_s`, a free thread can claim the task again before the first claim's end is reported."""

    def beat(request):
        cancel = {"kind": "cancel_task", "task_id": "t1", "claim_token": 101}
        both_run = (tmp_path / "101").exists() and (tmp_path / "150").exists()
        return 200, {}, ALIVE | {"directives": [cancel] if both_run else []}

    def renewed():
        return [
            step["claim_token"]
            for step in server.received("POST sessions/ann/heartbeat")[-1].body["progress"]
        ]

    server.with_tasks(task(1), task(1, claim_token=150)).on("POST sessions/ann/heartbeat", beat)
    script = f"echo $$ > {tmp_path}/$GAIA_CLAIM_TOKEN; exec sleep 30"
    worker = agent.begin("run", "--json", "--parallel", "2", "--drain-s", "0", "--", "sh", "-c", script)
    first, second = running_pid(tmp_path / "101"), running_pid(tmp_path / "150")

    eventually(lambda: not gaia_agent.is_running(first), "an end of the first command", timeout_s=5)
    eventually(lambda: renewed() == [150], "a heartbeat for the second claim alone")
    worker.signal()

    assert kinds(worker.events())[-4:] == ["cancelled", "stopped", "handed_back", "goodbye"]
    assert not gaia_agent.is_running(second)


def test_rerun_replaces_the_waiting_note_in_the_tasks_progress(server, agent, tmp_path):
    server.with_tasks(task(1))
    script = f"cd {tmp_path}; mkdir ran 2>&- && echo 529 && exit 75; until [ -e go ]; do sleep 0.05; done"
    worker = agent.begin("run", "--json", "--max-tasks", "1", "--", "sh", "-c", script)

    def notes():
        beats = server.received("POST sessions/ann/heartbeat")
        return [step.get("note") for beat in beats for step in beat.body["progress"]]

    try:
        eventually(lambda: "runs again after: 529" in notes(), "a note in place of the last, which stays")
    finally:
        (tmp_path / "go").touch()
        worker.events()


def test_missing_command_stops_the_worker_without_failing_the_task(server, agent):
    server.with_tasks(task(1))

    status, _, err = agent.begin("run", "--", "/does/not/exist").end()

    assert status == gaia_agent.USAGE
    assert "cannot run /does/not/exist" in err
    assert not server.received("POST tasks/t1/fail")
    assert server.received("DELETE sessions/ann")


def test_rejected_result_fails_the_task_without_a_retry(server, agent):
    server.with_tasks(task(1)).on("POST tasks/t1/complete", problem(400, "validation-error"))

    agent.begin("run", "--json", "--max-tasks", "1", "--", *ECHO).events()

    (failed,) = server.received("POST tasks/t1/fail")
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
def test_oversized_json_output_fails_the_task_instead_of_becoming_text(server, agent, written, is_json):
    """The server rejects 2 MiB of JSON, so 5 MiB must not complete the task with a truncated fragment."""
    server.with_tasks(task(1))
    command = [sys.executable, "-c", f"import json; print({written})"]

    agent.begin("run", "--json", "--max-tasks", "1", "--", *command).events()

    failures = [
        (one.body["error_message"], one.body["retryable"]) for one in server.received("POST tasks/t1/fail")
    ]
    lengths = [len(one.body["result"]["output"]) for one in server.received("POST tasks/t1/complete")]
    refused = ("the result was refused: the output is JSON of more than 4 MiB", False)
    assert (failures, lengths) == (([refused], []) if is_json else ([], [64_000]))


def test_result_over_the_body_limit_fails_the_task_without_being_sent(server, agent):
    """The server hangs up on a slow upload that it has refused, so its 413 may never be read."""
    server.with_tasks(task(1))
    program = "import sys; sys.stdout.buffer.write(b'\"' + chr(0x44F).encode() * 1_000_000 + b'\"')"

    agent.begin("run", "--json", "--max-tasks", "1", "--", sys.executable, "-c", program).events()

    assert len(server.received("POST tasks/t1/complete")) == 0
    (failed,) = server.received("POST tasks/t1/fail")
    assert "larger than 5 MiB" in failed.body["error_message"]
    assert failed.body["retryable"] is False


def test_body_limit_is_that_of_the_api(settings):
    assert gaia_agent.BODY_BYTES_MAX == settings.DATA_UPLOAD_MAX_MEMORY_SIZE


def test_task_is_skipped_if_its_claim_is_stale_at_start(server, agent):
    server.with_tasks(task(1)).on("POST tasks/t1/start", problem(412, "stale-token"))

    events = agent.begin("run", "--json", "--max-tasks", "1", "--", *ECHO).events()

    assert "report_refused" in kinds(events)
    assert not server.received("POST tasks/t1/complete") + server.received("POST tasks/t1/fail")


def test_claim_that_arrives_nearly_expired_is_renewed_at_the_pace_of_its_full_length(server, agent):
    server.with_tasks(task(1, claim_expires_in_s=0.1))
    server.on("POST sessions", (201, {}, GRANTED | {"heartbeat_interval_s": 3600}))
    server.on("POST tasks/t1/renew", {"claim_expires_in_s": 600.0})
    slow_echo = (sys.executable, "-c", "import time; time.sleep(1); print(input())")

    agent.begin("run", "--json", "--max-tasks", "1", "--", *slow_echo).events()

    (completion,) = server.received("POST tasks/t1/complete")
    assert completion.body["result"]["claim_expires_in_s"] == 600
    after_renewal = server.requests[server.requests.index(*server.received("POST tasks/t1/renew")) :]
    assert sum(request.verb.endswith("/heartbeat") for request in after_renewal) < 10


def test_claim_shorter_than_the_heartbeat_interval_is_renewed_in_time(server, agent, tmp_path):
    server.with_tasks(task(1, claim_expires_in_s=0.5))
    server.on("POST sessions", (201, {}, GRANTED | {"heartbeat_interval_s": 3600}))
    worker = agent.begin("run", "--json", "--max-tasks", "1", "--", *waits_for_file(tmp_path / "go"))

    try:
        (beat, *_) = eventually(lambda: server.received("POST sessions/ann/heartbeat")[1:], "two heartbeats")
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
def test_progress_line_is_split_into_percent_and_note(tmp_path, line, told):
    work = gaia_agent.Work(task(1), tmp_path)
    Path(work.environment("ann", is_alone=True)["GAIA_PROGRESS_FILE"]).write_text(line, encoding="utf-8")

    progress = work.progress()

    assert (progress["percent"], progress["note"]) == told


@pytest.mark.parametrize("line", ["1234 rows read", "2026-01-31 begun"])
def test_progress_line_starting_with_a_long_number_is_ignored(tmp_path, line):
    work = gaia_agent.Work(task(1), tmp_path)
    Path(work.environment("ann", is_alone=True)["GAIA_PROGRESS_FILE"]).write_text(line, encoding="utf-8")

    assert work.progress() == {"task_id": "t1", "claim_token": 101}


def until_a_note_is_sent(server, folder):
    """Return Python code that blocks a command until the server has received a heartbeat with a note."""
    sent = folder / "sent"

    def beat(request):
        if any("note" in step for step in request.body["progress"]):
            sent.touch()
        return 200, {}, ALIVE

    server.on("POST sessions/ann/heartbeat", beat)
    return f"while not os.path.exists({str(sent)!r}): time.sleep(0.02)\n"


def test_heartbeats_report_the_last_line_of_the_progress_file(server, agent, tmp_path):
    server.with_tasks(task(1))
    program = (
        "import os, time\n"
        "open(os.environ['GAIA_PROGRESS_FILE'], 'w').write('10 begun\\n40% nearly half\\n')\n"
        f"{until_a_note_is_sent(server, tmp_path)}"
    )

    agent.begin("run", "--json", "--max-tasks", "1", "--", sys.executable, "-c", program).events()

    beats = [request.body["progress"] for request in server.received("POST sessions/ann/heartbeat")]
    assert [{"task_id": "t1", "claim_token": 101, "percent": 40, "note": "nearly half"}] in beats


@pytest.mark.parametrize(
    ("status", "verb", "field"), [(0, "complete", "result"), (3, "fail", "error_message")]
)
def test_nul_bytes_in_output_and_progress_are_replaced(server, agent, tmp_path, status, verb, field):
    """`find -print0` writes NULs. The server rejects them, and a rejected heartbeat would stop the worker."""
    server.with_tasks(task(1))
    program = (
        "import os, sys, time\n"
        "open(os.environ['GAIA_PROGRESS_FILE'], 'w').write('40 a\\0b')\n"
        "for stream in (sys.stdout, sys.stderr): stream.write('a\\0b')\n"
        f"{until_a_note_is_sent(server, tmp_path)}sys.exit({status})"
    )

    agent.begin("run", "--json", "--max-tasks", "1", "--", sys.executable, "-c", program).events()

    (report,) = server.received(f"POST tasks/t1/{verb}")
    notes = [
        one.get("note")
        for beat in server.received("POST sessions/ann/heartbeat")
        for one in beat.body["progress"]
    ]
    assert "a\ufffdb" in str(report.body[field])
    assert "a\ufffdb" in notes


@pytest.mark.parametrize(
    "script", ["echo API Error: 400", "seq 5000; echo API Error: 400", "(seq 5000; echo API Error: 400) >&2"]
)
def test_failure_message_ends_with_the_commands_last_output(server, agent, script):
    """`claude -p` reports its error on standard output, and `codex exec` at the end of a long transcript."""
    server.with_tasks(task(1))

    agent.begin("run", "--json", "--max-tasks", "1", "--", "sh", "-c", f"{script}; exit 1").events()

    told = server.received("POST tasks/t1/fail")[0].body["error_message"]
    assert told.startswith("exit status 1: ")
    assert told.endswith("API Error: 400")


def test_cancel_also_stops_descendants_in_other_process_groups(server, agent, tmp_path):
    """Gemini CLI runs its shell commands in their own groups, and may leave them running after SIGTERM."""
    written = tmp_path / "pid"
    cancel = ALIVE | {"directives": [{"kind": "cancel_task", "task_id": "t1", "claim_token": 101}]}
    server.with_tasks(task(1))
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


def test_watchdog_kills_watched_groups_and_spares_forgotten_ones(watchdog):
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
    """Start a stand-in assistant that runs the script `tool` over and over, each time in a new process group."""
    program = (
        f"import os, signal, subprocess; signal.signal(signal.SIGTERM, {at_sigterm})\n"
        f"while True: subprocess.run(['sh', '-c', {tool!r}, {str(written)!r}], start_new_session=True)"
    )
    return gaia_agent.Child([sys.executable, "-c", program], {}, None, watchdog)


def test_descendant_in_another_process_group_gets_the_grace_period_too(tmp_path, watchdog):
    written = tmp_path / "pid"
    tool = 'trap "sleep 0.3; rm $0; exit" TERM; echo $$ > $0; while :; do sleep 0.05; done'
    child = assistant_with_tool(tool, written, watchdog, at_sigterm="signal.SIG_DFL")
    running_pid(written)

    child.stop(grace_s=20)

    assert not written.exists()


@pytest.mark.parametrize(
    "words", [("run", "--drain-s", "0"), ("lock", "k", "--ttl", "600")], ids=["run", "lock"]
)
def test_program_started_by_a_wrapper_script_gets_the_grace_period_too(server, agent, tmp_path, words):
    """The wrapper's shell dies of SIGTERM at once, while the program in its process group is cleaning up."""
    written = tmp_path / "pid"
    program = 'trap "sleep 0.5; rm $0; exit" TERM; echo $$ > $0; while :; do sleep 0.05; done'
    wrapper = f"{shlex.join(['sh', '-c', program, str(written)])}; echo done"
    server.with_tasks(task(1))
    server.on("POST locks/k/acquire", HELD)
    running = agent.begin(*words, "--grace-s", "600", "--", "sh", "-c", wrapper)
    running_pid(written)

    running.signal()
    running.end()

    assert not written.exists()


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux lets a group of zombies be signalled")
def test_stop_does_not_wait_for_an_orphan_that_nobody_reaps(tmp_path):
    """In a container without an init process, `docker stop` would kill the worker before its goodbye."""
    program = (
        "import ctypes, pathlib, sys, time; from coordination.agent import gaia_agent\n"
        "ctypes.CDLL(None).prctl(36, 1, 0, 0, 0)  # PR_SET_CHILD_SUBREAPER: inherit orphans, as PID 1 does\n"
        "wrapper = ['sh', '-c', 'sleep 60 & touch $0; wait', sys.argv[1]]\n"
        "child = gaia_agent.Child(wrapper, {}, None, gaia_agent.Watchdog())\n"
        "while not pathlib.Path(sys.argv[1]).exists(): time.sleep(0.05)\n"
        "child.stop(grace_s=600)"
    )

    subprocess.run([sys.executable, "-c", program, tmp_path / "started"], check=True, timeout=20)


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_process_whose_main_thread_has_ended_is_not_taken_for_a_zombie():
    program = (
        "import ctypes, threading, time; threading.Thread(target=time.sleep, args=[60]).start()\n"
        "ctypes.CDLL(None).pthread_exit(None)"
    )
    with subprocess.Popen([sys.executable, "-c", program], start_new_session=True) as process:
        try:
            eventually(
                lambda: ") Z " in Path(f"/proc/{process.pid}/stat").read_text(), "the main thread to end"
            )
            assert process.pid not in gaia_agent.zombie_groups()
        finally:
            process.kill()


def test_subprocess_started_during_the_grace_period_is_also_stopped(tmp_path, monkeypatch, watchdog):
    def as_on_a_busy_machine(groups, number, tell=gaia_agent.signal_groups):
        time.sleep(0.2)  # long enough for the assistant to start another tool after the previous signal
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
def test_stop_signals_no_other_group_if_ps_does_not_list_the_command(tmp_path, monkeypatch, watchdog, listed):
    """This happens in a container whose `ps` shows the processes of its host."""
    child, told = gaia_agent.Child(["sleep", "60"], {}, None, watchdog), set()
    (tmp_path / "ps").write_text(f'#!/bin/sh\necho "{listed}"\n')
    (tmp_path / "ps").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("OWN", str(child._process.pid))
    monkeypatch.setattr(os, "killpg", lambda group, number: (told.add(group), os.kill(group, number)))

    child.stop(grace_s=5)

    assert told == {child._process.pid}


def test_run_completes_its_task_when_stderr_is_on_a_full_disk(server, agent):
    server.with_tasks(task(1))
    program = "import sys; sys.stderr.write('x' * 300_000); print(1)"
    command = [sys.executable, str(CLIENT), "run", "--max-tasks", "1", "--", sys.executable, "-c", program]

    subprocess.run(
        ["sh", "-c", 'exec "$@" 2>/dev/full', "sh", *command],
        env=agent.environment,
        timeout=20,
        check=False,
    )

    assert server.received("POST tasks/t1/complete")
    assert server.received("DELETE sessions/ann")


def test_run_exits_with_an_error_if_a_claim_cannot_be_saved(server, agent, tmp_path):
    server.with_tasks(task(1), task(2))
    state = tmp_path / "state"
    program = f"import pathlib, shutil; shutil.rmtree({str(state)!r}); pathlib.Path({str(state)!r}).touch()"

    status, _, err = agent.begin("run", "--", sys.executable, "-c", program).end()

    assert status == gaia_agent.UNEXPECTED
    assert f"cannot write in {state}" in err.splitlines()[-1]
    assert not server.received("POST tasks/t2/start")


def test_run_exits_after_the_idle_exit_time(server, agent):
    server.with_tasks()

    events = agent.begin("run", "--json", "--idle-exit", "0.5", "--", *ECHO).events()

    assert kinds(events) == ["registered", "idle", "goodbye"]


def test_cancelled_task_is_stopped_and_not_reported(server, agent, tmp_path):
    pid = tmp_path / "pid"

    def beat(request):
        cancel = {"kind": "cancel_task", "task_id": "t1", "claim_token": 101, "reason": "changed"}
        return 200, {}, ALIVE | {"directives": [cancel] if pid.exists() else []}

    server.with_tasks(task(1)).on("POST sessions/ann/heartbeat", beat)

    events = agent.begin("run", "--json", "--max-tasks", "1", "--", *slow(pid)).events()

    assert [kind for kind in kinds(events) if kind in ("cancelled", "stopped")] == ["cancelled", "stopped"]
    assert not gaia_agent.is_running(int(pid.read_text()))
    assert not server.received("POST tasks/t1/complete") + server.received("POST tasks/t1/fail")


@pytest.mark.parametrize(
    ("command", "verb", "told"), [("true", "complete", "completed"), ("false", "fail", "failed")]
)
def test_claim_ended_by_its_own_report_is_not_logged_as_cancelled(server, agent, command, verb, told):
    beat = "POST sessions/ann/heartbeat"

    def answered_after_a_heartbeat(request):
        over = {"kind": "cancel_task", "task_id": "t1", "claim_token": 101, "reason": "this claim is over"}
        server.on(beat, ALIVE | {"directives": [over]})
        before = len(server.received(beat))
        eventually(lambda: server.received(beat)[before + 1 :], "a heartbeat after that answer")
        return 200, {}, {"status": told}

    server.with_tasks(task(1)).on(f"POST tasks/t1/{verb}", answered_after_a_heartbeat)

    events = agent.begin("run", "--json", "--max-tasks", "1", "--", command).events()

    assert kinds(events) == ["registered", "claimed", told, "goodbye"]


def test_command_that_ignores_sigterm_is_killed_after_the_grace_period(server, agent, tmp_path):
    pid = tmp_path / "pid"
    program = (
        "import os, signal, subprocess, sys, time\n"
        "signal.signal(signal.SIGTERM, signal.SIG_IGN)\n"
        "child = subprocess.Popen([sys.executable, '-c', 'import time; time.sleep(30)'])\n"
        f"open({str(pid)!r}, 'w').write(f'{{os.getpid()}} {{child.pid}}')\n"
        "time.sleep(30)"
    )
    server.with_tasks(task(1))
    running = agent.begin("run", "--grace-s", "0.3", "--drain-s", "0", "--", sys.executable, "-c", program)
    eventually(lambda: pid.exists() and " " in pid.read_text(), "a command that runs")

    running.signal()

    assert running.end()[0] == 0
    assert eventually(
        lambda: not any(gaia_agent.is_running(int(one)) for one in pid.read_text().split()),
        "the whole group ended",
    )


def start_slow_to_stop(agent, folder, count):
    """Start a worker with `count` commands, and send it SIGTERM.

    Each command appends a line to its own file for every SIGTERM, and exits only once the file `go` exists.
    """
    program = (
        f"cd {folder}; trap 'echo >> asked-$GAIA_TASK_ID' TERM; : > runs-$GAIA_TASK_ID\n"
        "until [ -e go ]; do sleep 0.02; done"
    )
    options = ("--parallel", str(count), "--grace-s", "60", "--drain-s", "0")
    running = agent.begin("run", *options, "--", "sh", "-c", program)
    eventually(lambda: len(list(folder.glob("runs-*"))) == count, "commands that run")
    running.signal()
    return running


def test_shutdown_sends_each_command_one_sigterm_in_parallel(server, agent, tmp_path):
    server.with_tasks(*map(task, range(3)))
    running = start_slow_to_stop(agent, tmp_path, 3)
    try:
        eventually(lambda: len(list(tmp_path.glob("asked-*"))) == 3, "all asked while none has ended")
    finally:
        (tmp_path / "go").touch()
        status = running.end()[0]

    assert status == 0
    assert [path.read_text() for path in tmp_path.glob("asked-*")] == ["\n"] * 3


@pytest.mark.parametrize(("interval_s", "claim_s"), [(0.2, 3600), (3600, 0.5)], ids=["lease", "claim"])
def test_lease_and_claims_are_renewed_during_the_grace_period(server, agent, tmp_path, interval_s, claim_s):
    server.with_tasks(task(0, claim_expires_in_s=claim_s))
    server.on("POST sessions", (201, {}, GRANTED | {"heartbeat_interval_s": interval_s}))
    running = start_slow_to_stop(agent, tmp_path, 1)
    try:
        eventually((tmp_path / "asked-t0").exists, "the request to end")
        before = len(server.received("POST sessions/ann/heartbeat"))
        eventually(
            lambda: len(server.received("POST sessions/ann/heartbeat")) > before + 1, "more heartbeats"
        )
    finally:
        (tmp_path / "go").touch()
        status = running.end()[0]

    assert status == 0


def events_if_stopped_at(agent, place, *, held_most_s):
    """Return the events of a worker that gets SIGTERM while a thread is held up just before the method `place`.

    The delay imitates a busy machine.
    """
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


def test_just_started_command_is_stopped_before_its_task_is_handed_back(server, agent):
    server.with_tasks(task(0))

    events = events_if_stopped_at(agent, "Watchdog.watch", held_most_s=1)

    assert events == ["registered", "claimed", "begun", "asked_to_end", "handed_back", "goodbye"]


@pytest.mark.parametrize("place", ["Work.__init__", "Work.environment"])
def test_no_command_starts_once_shutdown_has_begun(server, agent, place):
    server.with_tasks(task(0))

    events = events_if_stopped_at(agent, place, held_most_s=20)

    assert "begun" not in events
    assert events[-1] == "goodbye"


def test_draining_worker_finishes_its_task_and_signs_off(server, agent, tmp_path):
    beat = "POST sessions/ann/heartbeat"
    server.with_tasks(task(1), task(2))
    worker = agent.begin("run", "--json", "--", *waits_for_file(tmp_path / "go"))

    try:
        eventually(lambda: server.received("POST tasks/t1/start"), "a task that runs")
        server.on(beat, ALIVE | {"status": "draining"})
        before = len(server.received(beat))
        eventually(lambda: server.received(beat)[before + 1 :], "a heartbeat after that answer")
    finally:
        (tmp_path / "go").touch()

    assert kinds(worker.events()) == ["registered", "claimed", "draining", "completed", "goodbye"]


def test_draining_worker_keeps_working_after_a_resume(server, agent, tmp_path):
    beat = "POST sessions/ann/heartbeat"
    server.with_tasks(task(1), task(2))
    worker = agent.begin("run", "--json", "--max-tasks", "2", "--", *waits_for_file(tmp_path / "go"))

    try:
        eventually(lambda: server.received("POST tasks/t1/start"), "a task that runs")
        server.on(beat, ALIVE | {"status": "draining"}, ALIVE)
        before = len(server.received(beat))
        eventually(lambda: server.received(beat)[before + 2 :], "a heartbeat after both answers")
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


def test_draining_worker_stays_if_resumed_and_paused_between_heartbeats(server, agent, tmp_path):
    beat = "POST sessions/ann/heartbeat"
    server.with_tasks(task(1), task(2))
    worker = agent.begin("run", "--json", "--max-tasks", "2", "--", *waits_for_file(tmp_path / "go"))

    def after_heartbeats(count):
        before = len(server.received(beat))
        eventually(
            lambda: server.received(beat)[before + count :] or server.received("DELETE sessions/ann"),
            "heartbeats",
        )

    try:
        eventually(lambda: server.received("POST tasks/t1/start"), "a task that runs")
        server.on(beat, ALIVE | {"status": "draining"}, ALIVE | {"status": "paused"})
        after_heartbeats(2)
    finally:
        (tmp_path / "go").touch()
    eventually(lambda: server.received("POST tasks/t1/complete"), "the end of the task")
    after_heartbeats(3)
    server.on(beat, ALIVE)

    assert kinds(worker.events()).count("completed") == 2


def test_draining_worker_that_loses_its_lease_stops_its_task(server, agent, tmp_path):
    server.with_tasks(task(1))
    worker = agent.begin("run", "--json", "--", *slow(tmp_path / "pid"))
    running_pid(tmp_path / "pid")

    server.on("POST sessions/ann/heartbeat", ALIVE | {"status": "draining"}, problem(409, "lease-expired"))

    assert kinds(worker.events())[:5] == ["registered", "claimed", "draining", "lease_lost", "stopped"]
    assert len(server.received("POST sessions")) == 1


def test_worker_with_a_revoked_key_stops_its_task(server, agent, tmp_path):
    """Its lease expires unnoticed, so the command would otherwise run alongside that of the task's next holder."""
    pid = tmp_path / "pid"
    server.with_tasks(task(1))
    revoked = problem(401, "not-authenticated")
    server.on("POST sessions/ann/heartbeat", lambda _: revoked if pid.exists() else (200, {}, ALIVE))

    status, out, _ = agent.begin("run", "--json", "--", *slow(pid)).end()

    assert status == gaia_agent.DENIED
    assert "handed_back" in out
    assert not server.received("POST tasks/t1/complete")


def test_claim_for_a_failed_session_explains_how_to_recover(server, agent):
    server.with_tasks().on("POST tasks/claim", {"tasks": [], "reason": "failed"})
    agent.register()

    done = agent("claim")

    assert (done.returncode, done.stdout) == (gaia_agent.NOTHING, "nothing: failed\n")
    assert "`goodbye` and `register`" in done.stderr


def test_paused_worker_claims_nothing_until_it_is_resumed(server, agent):
    server.with_tasks(task(1)).on("POST sessions", (201, {}, GRANTED | {"status": "paused"}))
    server.on("POST sessions/ann/heartbeat", *[ALIVE | {"status": "paused"}] * 3, ALIVE | {"status": "idle"})

    events = agent.begin("run", "--json", "--max-tasks", "1", "--", *ECHO).events()

    assert kinds(events) == ["registered", "paused", "resumed", "claimed", "completed", "goodbye"]
    assert events[1]["until"] == "POST sessions/ann/resume"


@pytest.mark.parametrize(("status", "verb"), [("paused", "pause"), ("failed", "fail")])
def test_paused_or_failed_worker_stays_so_under_a_new_lease(server, agent, status, verb):
    """A lease can expire while a laptop sleeps, and the cluster starts every new lease as idle."""
    server.with_tasks(task(1))
    server.on(
        "POST sessions", (201, {}, GRANTED | {"status": status}), (201, {}, GRANTED | {"lease_token": 50})
    )
    server.on("POST sessions/ann/heartbeat", problem(409, "lease-expired"), ALIVE | {"status": status}, ALIVE)

    events = agent.begin("run", "--json", "--max-tasks", "1", "--", *ECHO).events()

    assert [request.body["lease_token"] for request in server.received(f"POST sessions/ann/{verb}")] == [50]
    assert kinds(events)[:6] == ["registered", "paused", "lease_lost", "registered", "resumed", "claimed"]


@pytest.mark.parametrize(
    ("command", "requests"),
    [
        ("heartbeat", ["pause", "heartbeat"]),
        ("claim", ["pause", "claim"]),
        ("register", ["sessions", "pause"]),
    ],
)
def test_pause_is_restored_by_the_next_command_if_that_failed_at_registration(
    server, agent, command, requests
):
    server.on(
        "POST sessions", (201, {}, GRANTED | {"status": "paused"}), (201, {}, GRANTED | {"lease_token": 50})
    )
    server.on("POST sessions/ann/pause", problem(503, "no-leader"), {})
    server.on("POST sessions/ann/heartbeat", ALIVE)
    server.on("POST tasks/claim", {"tasks": []})
    agent.register()
    agent("register", "--retry-s", "0")

    agent(command)

    assert [re.split("[ /]", request.verb)[-1] for request in server.requests[2:]] == ["pause", *requests]


def test_sigterm_lets_the_task_finish(server, agent, tmp_path):
    pid = tmp_path / "pid"
    server.with_tasks(task(1), task(2))
    running = agent.begin("run", "--json", "--", *slow(pid, 1))
    running_pid(pid)

    running.signal()

    assert kinds(running.events()) == ["registered", "claimed", "completed", "goodbye"]


def test_task_granted_to_an_open_long_poll_after_sigterm_is_run(server, agent, tmp_path):
    """Left unworked, it would be blocked until the other task ends, and its claim could expire."""

    def grant_after_sigterm(_request):
        eventually(lambda: server.received("POST tasks/t1/start"), "a task that runs")
        worker.signal()
        before = len(server.received("POST sessions/ann/heartbeat"))
        eventually(lambda: server.received("POST sessions/ann/heartbeat")[before + 2 :], "later heartbeats")
        return 200, {}, {"tasks": [task(2)]}

    server.with_tasks().on("POST tasks/claim", {"tasks": [task(1)]}, grant_after_sigterm, server.empty_claim)
    worker = agent.begin("run", "--json", "--parallel", "2", "--", *waits_for_file(tmp_path / "go"))

    try:
        eventually(lambda: server.received("POST tasks/t2/start"), "the late task to start", 10)
    finally:
        (tmp_path / "go").touch()

    assert kinds(worker.events()).count("completed") == 2
    assert len(server.received("POST tasks/claim")) == 2


def test_cancelled_task_is_not_called_handed_back_if_the_worker_ends_during_its_grace_period(
    server, agent, tmp_path
):
    cancel = {"kind": "cancel_task", "task_id": "t1", "claim_token": 101}
    script = f"trap 'echo $$ > {tmp_path}/asked' TERM; echo $$ > {tmp_path}/pid; while :; do sleep 0.1; done"
    server.with_tasks(task(1))
    worker = agent.begin("run", "--json", "--drain-s", "0", "--grace-s", "3", "--", "sh", "-c", script)
    running_pid(tmp_path / "pid")
    server.on("POST sessions/ann/heartbeat", ALIVE | {"directives": [cancel]})
    running_pid(tmp_path / "asked")

    worker.signal()

    assert kinds(worker.events())[-3:] == ["cancelled", "stopped", "goodbye"]


def test_task_that_outlasts_the_drain_time_is_handed_back(server, agent, tmp_path):
    pid = tmp_path / "pid"
    server.with_tasks(task(1))
    running = agent.begin("run", "--json", "--drain-s", "0.3", "--", *slow(pid))
    running_pid(pid)

    running.signal()

    assert kinds(running.events())[-2:] == ["handed_back", "goodbye"]
    assert not server.received("POST tasks/t1/complete") + server.received("POST tasks/t1/fail")
    assert not gaia_agent.is_running(int(pid.read_text()))


@pytest.mark.parametrize("trap", ["-", "exit 143"], ids=["dies", "exits with 143"])
def test_task_is_handed_back_if_worker_and_command_both_get_sigterm(server, agent, tmp_path, trap):
    """A command that handles SIGTERM, as the JVM does, conventionally exits with 128 + 15."""
    server.with_tasks(task(1))
    script = f"trap '{trap}' TERM; echo $$ > {tmp_path}/pid; sleep 30 & wait"
    running = agent.begin("run", "--", "sh", "-c", script)
    pid = running_pid(tmp_path / "pid")

    running.signal()
    os.kill(pid, signal.SIGTERM)
    _, _, err = running.end()

    assert "handed_back" in err
    assert not server.received("POST tasks/t1/fail")
    assert server.received("DELETE sessions/ann")


def test_task_is_handed_back_if_the_command_dies_of_sigterm_just_before_the_worker_gets_it(server, agent):
    """A service manager signals the processes of a service one after another, in any order."""
    script = """
import os, signal, time
worker, command = os.getppid(), os.getpid()
if sender := os.fork():
    os.setpgid(sender, sender)
    os.kill(command, signal.SIGTERM)
os.closerange(0, 3)
try:
    while True:
        os.kill(command, 0)
        time.sleep(0.02)
except ProcessLookupError:  # the worker has collected the command's exit status
    os.kill(worker, signal.SIGTERM)
"""
    server.with_tasks(task(1), task(2))

    running = agent.begin("run", "--json", "--", sys.executable, "-c", script)

    assert kinds(running.events()) == ["registered", "claimed", "handed_back", "goodbye"]
    assert len(server.received("POST tasks/claim")) == 1


@pytest.mark.usefixtures("hears_of_the_terminal")
def test_sighup_stops_the_command_and_signs_off(server, agent, tmp_path):
    server.with_tasks(task(1))
    running = agent.begin("run", "--drain-s", "0", "--", *slow(tmp_path / "pid"))
    pid = running_pid(tmp_path / "pid")

    running.signal(signal.SIGHUP)
    running.end()

    assert not gaia_agent.is_running(pid)
    assert server.received("DELETE sessions/ann")


def test_repeated_signals_skip_the_drain_time_without_deadlock(server, agent, tmp_path):
    pid = tmp_path / "pid"
    server.with_tasks(task(1))
    running = agent.begin("run", "--json", "--drain-s", "60", "--", *slow(pid))
    running_pid(pid)

    for _ in range(200):
        running.signal(signal.SIGINT)
        running.signal(signal.SIGTERM)

    assert kinds(running.events())[-2:] == ["handed_back", "goodbye"]


def test_idle_worker_exits_at_once_on_sigterm(server, agent):
    server.with_tasks()
    running = agent.begin("run", "--json", "--", *ECHO)
    eventually(lambda: server.received("POST tasks/claim"), "a claim")

    running.signal()

    assert kinds(running.events()) == ["registered", "goodbye"]


@pytest.mark.parametrize("call", ["POST sessions", "DELETE sessions/ann"])
def test_worker_still_waiting_for_the_server_at_start_up_exits_on_the_first_sigterm(server, agent, call):
    server.with_tasks()
    agent.register()  # as if a killed worker had left its session behind
    server.on(call, problem(503, "no-leader"))
    running = agent.begin("run", "--retry-s", "inf", "--", *ECHO)
    assert "retrying" in running.process.stderr.readline()

    running.signal()

    assert running.end(10)[0] == gaia_agent.UNREACHED


def test_heartbeat_response_slower_than_the_interval_is_still_received(server, agent):
    """The interval may be as short as 100 ms, and a distant worker must still receive its directives."""

    def from_afar(_request):
        time.sleep(1.5 * GRANTED["heartbeat_interval_s"])
        return 200, {}, ALIVE | {"status": "draining"}

    server.with_tasks().on("POST sessions/ann/heartbeat", from_afar)

    assert "draining" in kinds(agent.begin("run", "--json", "--", *ECHO).events())


@pytest.mark.parametrize("keeper", ["run", "heartbeat --while"])
@pytest.mark.parametrize(("failure_takes_s", "back_at_s"), [(10, 11), (0, 18), (0, 23)])
def test_heartbeat_arrives_within_the_lease_after_a_short_outage(
    server, clock, tmp_path, keeper, failure_takes_s, back_at_s
):
    """With the defaults, a heartbeat is due after 10 s and times out after 10 more. The lease ends at 30 s."""

    def reply(_request):
        if clock.now_s >= back_at_s:
            return 200, {}, {}  # the missing status ends the loop
        if clock.now_s < 10:
            return 200, {}, ALIVE
        clock.sleep(failure_takes_s)
        return page(504)

    server.on("POST sessions/ann/heartbeat", reply)
    session = gaia_agent.Session(patient_client(server), gaia_agent.StateFile(tmp_path, "", "ann"), "ann")
    session.state_file.change(lease_token=7)
    loops = {
        "run": gaia_agent.Worker(session, Mock(), Mock(), Mock())._keep_alive,
        "heartbeat --while": lambda: gaia_agent.heartbeat_while_running(session, os.getpid()),
    }

    with pytest.raises(KeyError, match="status"):
        loops[keeper]()

    assert clock.now_s < 29


@pytest.mark.parametrize("claim_s", [3, 6, 15])
def test_hung_heartbeat_is_repeated_within_a_short_claim_and_then_given_longer(clock, tmp_path, claim_s):
    sent = []

    def hangs(*_, timeout_s, **__):
        sent.append((clock.now_s, timeout_s))
        if len(sent) == 2:
            return {}  # the missing status ends the loop
        clock.sleep(timeout_s)
        raise gaia_agent.AgentError(gaia_agent.UNREACHED, "timed out")

    session = gaia_agent.Session(hangs, gaia_agent.StateFile(tmp_path, "", "ann"), "ann")
    session.state_file.change(lease_token=7)
    worker = gaia_agent.Worker(session, Mock(), Mock(), Mock())
    worker._running.append(gaia_agent.Work(task(1, claim_expires_in_s=claim_s), tmp_path))

    with pytest.raises(KeyError, match="status"):
        worker._keep_alive()

    repeated_at_s, timeout_s = sent[1]
    assert repeated_at_s < 0.8 * claim_s
    assert timeout_s == 10


def test_new_lease_uses_its_own_heartbeat_interval(server, agent):
    """If the operator has shortened the timeouts, the old interval would lose the new lease as well."""
    # The lease expires at the second claim, so that the wait under the old interval has already begun.
    server.with_tasks().on(
        "POST tasks/claim", server.empty_claim, problem(409, "lease-expired"), server.empty_claim
    )
    slow, quick = GRANTED | {"heartbeat_interval_s": 3600}, GRANTED | {"lease_token": 50}
    server.on("POST sessions", (201, {}, slow), (201, {}, quick))
    worker = agent.begin("run", "--", "true")

    try:
        (beat, *_) = eventually(lambda: server.received("POST sessions/ann/heartbeat"), "a heartbeat")
    finally:
        worker.signal()
        worker.end()

    assert beat.body["lease_token"] == 50


def test_lost_lease_stops_the_command_and_registers_again(server, agent, tmp_path):
    pid = tmp_path / "pid"
    server.with_tasks(task(1), task(2, task_data={"n": 2}))
    server.on("POST sessions", (201, {}, GRANTED), (201, {}, GRANTED | {"lease_token": 50}))
    lost = problem(409, "lease-expired")
    server.on(
        "POST sessions/ann/heartbeat",
        lambda _: lost if pid.exists() and len(server.received("POST sessions")) < 2 else (200, {}, ALIVE),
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
    assert not server.received("POST tasks/t1/complete")
    assert server.received("POST tasks/t2/complete")
    assert server.received("POST tasks/claim")[-1].body["lease_token"] == 50


def test_second_worker_with_the_same_name_is_refused(server, agent, tmp_path):
    server.with_tasks(task(1))
    first = agent.begin("run", "--drain-s", "0", "--", *slow(tmp_path / "pid"))
    running_pid(tmp_path / "pid")

    second = agent("run", "--", *ECHO)

    assert second.returncode == gaia_agent.REFUSED
    assert "give each worker its own --name" in second.stderr
    assert not server.received("DELETE sessions/ann")
    first.signal()
    first.end()


def test_workers_leave_no_state_files_after_exiting(server, agent, tmp_path):
    server.with_tasks()

    for name in ("ann", "bob"):
        assert agent("run", "--name", name, "--idle-exit", "0", "--", *ECHO).returncode == 0

    assert {path.name for path in (tmp_path / "state").iterdir()} == {"alive", "changing"}


def test_worker_first_ends_the_session_of_a_killed_predecessor(server, agent, tmp_path):
    server.with_tasks(task(1))
    killed = agent.begin("run", "--", *slow(tmp_path / "pid", seconds=3))
    running_pid(tmp_path / "pid")
    killed.signal(signal.SIGKILL)
    killed.end()

    agent("run", "--idle-exit", "0", "--", *ECHO)

    verbs = [request.verb for request in server.requests if request.verb.endswith(" sessions/ann")]
    registrations = server.received("POST sessions")
    assert verbs == ["DELETE sessions/ann"] * 2  # the killed worker's session, then its own
    assert "lease_token" not in registrations[-1].body


@pytest.mark.parametrize("words", [["run"], ["lock", "k", "--ttl", "6"]], ids=["run", "lock"])
def test_command_dies_when_the_agent_is_killed(server, agent, tmp_path, words):
    server.with_tasks(task(1)).on("POST locks/k/acquire", HELD)
    script = f"exec >&- 2>&-; sleep 30 & echo $! > {tmp_path}/pid; wait"
    killed = agent.begin(*words, "--", "sh", "-c", script)
    pid = running_pid(tmp_path / "pid")
    beats = len(server.requests)
    eventually(lambda: server.requests[beats:], "a sign that the agent has gone on")

    killed.signal(signal.SIGKILL)
    killed.end()

    eventually(lambda: not processes.is_alive(pid), "an end of the command's whole group")


@pytest.mark.parametrize("words", [["run", "--max-tasks", "1"], ["lock", "k"]], ids=["run", "lock"])
def test_run_and_lock_ignore_ctrl_z(server, agent, words):
    server.with_tasks(task(1)).on("POST locks/k/acquire", HELD)
    command = [sys.executable, str(CLIENT), *words, "--", "sh", "-c", "kill -TSTP $PPID"]

    # Use a new process group, as a shell does for a job: the kernel discards SIGTSTP in an orphaned group.
    done = subprocess.run(command, env=agent.environment, process_group=0, timeout=15, check=False)

    assert done.returncode == 0


def test_worker_exits_if_its_name_was_taken_after_a_lost_lease(server, agent):
    server.with_tasks().on("POST sessions", (201, {}, GRANTED), problem(409, "conflict"))
    server.on("POST sessions/ann/heartbeat", problem(409, "lease-expired"))

    status, _, err = agent.begin("run", "--", *ECHO).end()

    assert status == gaia_agent.REFUSED
    assert "conflict it is" in err


def test_worker_outlasts_its_own_earlier_lease_that_a_restored_backup_brought_back(server, agent):
    taken = [problem(409, "conflict")] * 2
    server.with_tasks(task(1)).on("POST tasks/claim", problem(409, "lease-expired"), {"tasks": [task(1)]})
    server.on("POST sessions", (201, {}, GRANTED), *taken, (201, {}, GRANTED | {"lease_token": 99}))

    events = agent.begin("run", "--json", "--max-tasks", "1", "--", *ECHO).events()

    assert kinds(events) == ["registered", "lease_lost", "registered", "claimed", "completed", "goodbye"]


def test_worker_that_waits_for_its_name_obeys_a_signal(server, agent):
    server.with_tasks().on("POST tasks/claim", problem(409, "lease-expired"))
    server.on("POST sessions", (201, {}, GRANTED | {"heartbeat_interval_s": 60}), problem(409, "conflict"))
    worker = agent.begin("run", "--json", "--", *ECHO)
    eventually(lambda: server.received("POST sessions")[1:], "a second registration")

    worker.signal()

    assert kinds(worker.events())[:2] == ["registered", "lease_lost"]


def test_run_retries_claim_and_complete_through_an_outage(server, agent):
    later = problem(503, "no-leader", Retry_After="1")
    server.with_tasks().on("POST tasks/claim", later, {"tasks": [task(1)]}).on(
        "POST tasks/t1/complete", later, {"status": "completed"}
    )

    events = agent.begin("run", "--json", "--max-tasks", "1", "--", *ECHO).events()

    assert kinds(events)[-2:] == ["completed", "goodbye"]
    assert [request.key for request in server.received("POST tasks/t1/complete")] == ["", ""]
    assert [request.key for request in server.received("POST tasks/t1/start")] == [""]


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
def test_run_keeps_working_while_a_gateway_returns_its_own_pages(server, agent, tmp_path, answer):
    server.with_tasks(task(1)).on("POST sessions/ann/heartbeat", *[answer] * 6, ALIVE)
    until_back = f"until [ -e {tmp_path}/back ]; do sleep 0.05; done"
    running = agent.begin("run", "--json", "--max-tasks", "1", "--", "sh", "-c", until_back)

    try:
        eventually(lambda: len(server.received("POST sessions/ann/heartbeat")) > 6, "heartbeats that go on")
    finally:
        (tmp_path / "back").touch()
        told = [kind for kind in kinds(running.events()) if kind != "unreached"]

    assert told == ["registered", "claimed", "completed", "goodbye"]


@pytest.mark.parametrize("verb", ["POST tasks/claim", "POST sessions/ann/heartbeat"])
def test_exception_in_a_worker_thread_signs_off_and_exits_1(server, agent, verb):
    server.with_tasks().on(verb, {"neither": "tasks nor a status"})

    status, _, said = agent.begin("run", "--", "true").end()

    assert status == gaia_agent.UNEXPECTED
    assert "KeyError" in said
    assert server.received("DELETE sessions/ann")


def test_result_is_retried_beyond_retry_s_while_the_claim_lasts(server, agent):
    away = problem(503, "no-leader", Retry_After="1")
    server.with_tasks(task(1)).on("POST tasks/t1/complete", away, away, {"status": "completed"})

    events = agent.begin("run", "--json", "--max-tasks", "1", "--retry-s", "0.1", "--", *ECHO).events()

    assert kinds(events)[-2:] == ["completed", "goodbye"]


@pytest.mark.parametrize("statuses", [(502, 502, 502, 500), (408,) * 4, (500,) * 4, (403,), (412,)], ids=str)
def test_result_is_retried_through_gateway_error_pages(server, agent, statuses):
    server.with_tasks(task(1)).on("POST tasks/t1/complete", *map(page, statuses), {"status": "completed"})

    events = agent.begin("run", "--json", "--max-tasks", "1", "--", *ECHO).events()

    assert kinds(events) == ["registered", "claimed", "completed", "goodbye"]


@pytest.mark.parametrize("refusal", [page(403), page(412), page(413), problem(500, "internal-error")])
def test_undeliverable_result_fails_the_task_with_a_retry(server, agent, refusal):
    server.with_tasks(task(1)).on("POST tasks/t1/complete", refusal)
    patience = ("--retry-s", "1") if refusal[0] == 500 else ()

    events = agent.begin("run", "--json", *patience, "--max-tasks", "1", "--", *ECHO).events()

    assert kinds(events)[2:] == ["report_refused", "failed", "goodbye"]
    assert [request.body for request in server.received("POST tasks/t1/fail")] == [
        {
            "claim_token": 101,
            "error_message": f"the worker gave up after HTTP {refusal[0]}",
            "retryable": True,
        }
    ]


@pytest.mark.parametrize("rest", [b"Content-Le", b'\r\n{"tasks": [{"id'], ids=["headers", "body"])
def test_response_cut_off_without_a_length_is_retried(server, agent, rest):
    def cut_off(request):
        request.connection.sendall(b"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\n" + rest)
        request.connection.shutdown(socket.SHUT_RDWR)
        raise ConnectionAbortedError

    server.with_tasks().on("POST tasks/claim", cut_off, {"tasks": [task(1)]})

    events = agent.begin("run", "--json", "--max-tasks", "1", "--", *ECHO).events()

    first, second = server.received("POST tasks/claim")
    assert kinds(events) == ["registered", "claimed", "completed", "goodbye"]
    assert first.body["request_id"] == second.body["request_id"]
    assert (first.key, second.key) == ("", "")


def test_worker_continues_if_both_complete_and_fail_are_blocked(server, agent):
    server.with_tasks(task(1), task(2)).on("POST tasks/t1/complete", page(403)).on(
        "POST tasks/t1/fail", page(403)
    )

    events = agent.begin("run", "--json", "--max-tasks", "2", "--", *ECHO).events()

    assert kinds(events)[-3:] == ["claimed", "completed", "goodbye"]


def test_outage_does_not_count_as_idle_and_retry_after_is_honoured(server, agent):
    away = problem(503, "no-leader", Retry_After="2")
    server.with_tasks(task(1)).on("POST tasks/claim", away, {"tasks": [task(1)]}, server.empty_claim)

    agent("run", "--idle-exit", "0.3", "--retry-s", "1", "--", *ECHO)

    assert server.received("POST tasks/t1/complete")
    assert len(server.received("POST tasks/claim")) <= 5


def test_parallel_runs_several_tasks_at_once(server, agent, tmp_path):
    server.with_tasks(task(1), task(2))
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

    assert server.received("POST tasks/t1/complete")
    assert server.received("POST tasks/t2/complete")


# Locks

HELD = {"lock_key": "k", "owner_id": "ann", "fencing_token": 33, "expires_at": "2030-01-01T00:00:00Z"}


def test_lock_acquire_renew_and_release_print_the_fencing_token(server, agent):
    server.on("POST locks/k/acquire", HELD).on("POST locks/k/renew", HELD).on(
        "POST locks/k/release", {"released": True}
    )

    for told, *words in (
        ["k: held, token 33\n", "acquire", "k", "--ttl", "5"],
        ["k: held, token 33\n", "renew", "k", "--token", "33"],
        ["k: released, token 33\n", "release", "k", "--token", "33"],
    ):
        assert agent("lock", *words).stdout == told

    assert server.received("POST locks/k/acquire")[0].body == {"owner_id": "ann", "ttl_s": 5.0, "wait_s": 0.0}
    assert server.received("POST locks/k/release")[0].body == {"owner_id": "ann", "fencing_token": 33}


@pytest.mark.parametrize(("parallel", "owners"), [("1", {"ann"}), ("2", {"ann/t1/1", "ann/t2/1"})])
def test_parallel_commands_get_distinct_lock_owners(server, agent, parallel, owners):
    server.with_tasks(task(1), task(2)).on("POST locks/k/acquire", HELD)
    program = shlex.join([sys.executable, str(CLIENT)])
    script = f"{program} lock acquire k; {program} lock release k --token 33"

    agent("run", "--parallel", parallel, "--max-tasks", "2", "--", "sh", "-c", script)

    for verb in ("acquire", "release"):
        assert {request.body["owner_id"] for request in server.received(f"POST locks/k/{verb}")} == owners


def test_lock_with_another_session_name_uses_that_name_as_owner(server, agent):
    server.with_tasks(task(1)).on("POST locks/k/acquire", HELD)
    command = [sys.executable, str(CLIENT), "lock", "acquire", "k", "--name", "ben"]

    agent("run", "--parallel", "2", "--max-tasks", "1", "--", *command)

    assert server.received("POST locks/k/acquire")[0].body["owner_id"] == "ben"


@pytest.mark.parametrize(
    ("other", "inherited"), [("ann/2", "ann/2"), ("ann/2", "ann/2/t1/1"), ("ann/gpu/2", "ann/gpu/2")]
)
def test_lock_owner_is_not_inherited_from_a_session_with_a_longer_name(server, agent, other, inherited):
    server.on("POST locks/k/acquire", HELD)
    agent.environment |= {"GAIA_SESSION": other, "GAIA_LOCK_OWNER": inherited}

    agent("lock", "acquire", "k", "--name", "ann")

    assert server.received("POST locks/k/acquire")[0].body["owner_id"] == "ann"


def test_lock_owner_is_not_inherited_if_the_command_changes_gaia_session(server, agent):
    server.with_tasks(task(1)).on("POST locks/k/acquire", HELD)
    server.on("DELETE sessions/ann/gpu/2", {})
    command = ["env", "GAIA_SESSION=ann", sys.executable, str(CLIENT), "lock", "acquire", "k"]

    agent("run", "--name", "ann/gpu/2", "--max-tasks", "1", "--", *command)

    assert server.received("POST locks/k/acquire")[0].body["owner_id"] == "ann"


def test_lock_owner_from_an_older_worker_version_is_honoured(server, agent):
    server.on("POST locks/k/acquire", HELD)
    agent.environment |= {"GAIA_SESSION": "ann", "GAIA_LOCK_OWNER": "ann/t1/1"}

    agent("lock", "acquire", "k")

    assert server.received("POST locks/k/acquire")[0].body["owner_id"] == "ann/t1/1"


def test_lock_passes_the_token_to_its_command_and_returns_its_exit_status(server, agent):
    server.on("POST locks/k/acquire", HELD)
    program = "import os, sys; sys.exit(int(os.environ['GAIA_FENCING_TOKEN']))"

    done = agent("lock", "k", "--", sys.executable, "-c", program)

    assert done.returncode == 33
    (acquired,), (released,) = (
        server.received("POST locks/k/acquire"),
        server.received("POST locks/k/release"),
    )
    assert released.body == {"owner_id": acquired.body["owner_id"], "fencing_token": 33}
    assert acquired.body["owner_id"].startswith("ann/")


def test_command_does_not_run_if_the_lock_is_held(server, agent, tmp_path):
    server.on("POST locks/k/acquire", problem(409, "conflict"))

    done = agent("lock", "k", "--json", "--", "touch", str(tmp_path / "ran"))

    assert done.returncode == gaia_agent.REFUSED
    assert json.loads(done.stdout)["problem"]["type"] == "conflict"
    assert not (tmp_path / "ran").exists()


@pytest.mark.parametrize("words", [["k", "--wait", "30", "--", "true"], ["acquire", "k", "--wait", "30"]])
def test_lock_queues_again_until_its_wait_time_is_over(server, agent, words):
    server.on("POST locks/k/acquire", problem(409, "conflict"), HELD)

    assert agent("lock", *words).returncode == 0
    assert server.received("POST locks/k/acquire")[0].body["wait_s"] == pytest.approx(20.0)


def test_unexpected_error_while_acquiring_a_lock_is_raised_and_not_retried():
    client = Mock(side_effect=[UnicodeError("a host name that cannot be encoded"), HELD])

    with pytest.raises(UnicodeError):
        gaia_agent.HeldLock(client, "k", "ann", 60.0).acquire(0.0)


def test_lock_wait_requests_overlap_to_keep_the_place_in_the_queue(server, monkeypatch):
    monkeypatch.setattr(gaia_agent, "LONG_POLL_S", 1.0)
    monkeypatch.setattr(gaia_agent, "LOCK_OVERLAP_S", 0.5)
    asked = []

    def wait_in_vain(request):
        time.sleep(request.body["wait_s"])
        asked.append(len(server.received("POST locks/k/acquire")))
        return problem(409, "conflict")

    server.on("POST locks/k/acquire", wait_in_vain, HELD)
    client = gaia_agent.Client(server.url, "secret", retry_s=1.0, log=print)

    held = gaia_agent.HeldLock(client, "k", "ann", 60.0).acquire(10.0)

    assert held == HELD
    eventually(lambda: asked == [2], "the end of the first wait")


def test_lock_wait_request_is_not_retried_once_the_next_one_has_been_sent(server, monkeypatch):
    """After an outage it would take over the place in the queue, and nobody would be waiting for its grant."""
    monkeypatch.setattr(gaia_agent, "LONG_POLL_S", 3.0)
    monkeypatch.setattr(gaia_agent, "LOCK_OVERLAP_S", 1.5)

    def outage(request):
        eventually(lambda: server.received("POST locks/k/acquire")[1:], "the next request")
        return problem(503, "no-leader")

    def grant(request):
        time.sleep(3 * gaia_agent.BACKOFF_FIRST_S)  # a retry of the first request would be due by then
        return 200, {}, HELD

    server.on("POST locks/k/acquire", outage, grant)
    client = gaia_agent.Client(server.url, "secret", retry_s=60.0, log=lambda *_, **__: None)

    gaia_agent.HeldLock(client, "k", "ann", 60.0).acquire(60.0)

    first, *later = [request.key for request in server.received("POST locks/k/acquire")]
    assert first not in later


STALE = problem(412, "stale-token")
LOST_ANSWER = problem(504, "timeout", Retry_After="1")


@pytest.mark.parametrize("words", [["acquire", "k"], ["k", "--", "printenv", "GAIA_FENCING_TOKEN"]])
def test_lock_that_expired_before_its_grant_arrived_is_acquired_again(server, agent, words):
    """A retried request returns the original response, however old."""
    anew = HELD | {"fencing_token": 44}
    server.on("POST locks/k/acquire", LOST_ANSWER, HELD, anew).on("POST locks/k/renew", STALE, anew)

    done = agent("lock", "--ttl", "3", *words)

    assert (done.returncode, done.stdout.split()[-1]) == (0, "44")
    assert len({request.key for request in server.received("POST locks/k/acquire")}) == 2


def test_late_lock_grant_is_renewed_before_it_is_printed(server, agent):
    renewed = HELD | {"expires_at": "2031-01-01T00:00:00Z"}
    server.on("POST locks/k/acquire", LOST_ANSWER, HELD).on("POST locks/k/renew", renewed)

    assert json.loads(agent("lock", "acquire", "k", "--ttl", "3", "--json").stdout) == renewed


def test_command_does_not_run_if_the_ttl_is_shorter_than_a_request(server, agent):
    server.on("POST locks/k/acquire", HELD).on("POST locks/k/renew", HELD)

    done = agent("lock", "k", "--ttl", "0.000001", "--", "echo", "ran")

    assert (done.returncode, done.stdout) == (gaia_agent.STALE, "")
    assert "longer --ttl" in done.stderr


def test_the_lock_is_renewed_while_the_command_runs(server, agent):
    server.on("POST locks/k/acquire", HELD)

    assert agent("lock", "k", "--ttl", "3", "--", "sleep", "3.5").returncode == 0
    assert len(server.received("POST locks/k/renew")) >= 2


AWAY = problem(503, "no-leader")


@pytest.mark.parametrize(
    ("renewals", "ttl_s", "work_s"), [((AWAY, AWAY, HELD), "3", "2.7"), ((AWAY,), "6", "2.4")]
)
def test_lock_survives_an_outage_for_most_of_its_ttl(server, agent, renewals, ttl_s, work_s):
    """The first renewal is due after a third of the TTL, and the lock counts as lost when a sixth is left."""
    server.on("POST locks/k/acquire", HELD).on("POST locks/k/renew", *renewals)

    assert agent("lock", "k", "--ttl", ttl_s, "--", "sleep", work_s).returncode == 0
    assert server.received("POST locks/k/renew")


def test_command_keeps_its_lock_through_a_burst_of_500s_while_time_is_left(server, agent, tmp_path):
    def renewed(_request):
        (tmp_path / "renewed").touch()
        return 200, {}, HELD

    burst = [page(500)] * (gaia_agent.UNEXPECTED_REPEATS_MAX + 1)
    server.on("POST locks/k/acquire", HELD).on("POST locks/k/renew", *burst, renewed)

    done = agent("lock", "k", "--ttl", "9", "--", *waits_for_file(tmp_path / "renewed"))

    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize(("renewals", "lost_at_s"), [((), 15), ((HELD,), 25.5)])
def test_lock_is_kept_until_its_last_sixth_despite_a_longer_retry_after(server, clock, renewals, lost_at_s):
    """The renewal is refused at 6 s and repeated at 10.5 s, halfway to the last sixth."""
    overloaded = problem(503, "overloaded", Retry_After="10")
    server.on("POST locks/k/acquire", HELD).on("POST locks/k/renew", overloaded, *renewals, overloaded)
    held = gaia_agent.HeldLock(patient_client(server), "k", "ann", 18.0)
    held.acquire(0.0)

    held._renew_loop()

    assert held.is_lost.is_set()
    assert clock.now_s == pytest.approx(lost_at_s, abs=gaia_agent.BACKOFF_FIRST_S)
    assert len(server.received("POST locks/k/renew")) < 10


def test_heartbeats_and_lock_renewals_send_no_idempotency_key(server, agent):
    server.with_tasks().on("POST locks/k/renew", HELD)
    agent.register()

    agent("heartbeat")
    agent("lock", "renew", "k", "--token", "33")

    (beat,), (renewal,) = (
        server.received("POST sessions/ann/heartbeat"),
        server.received("POST locks/k/renew"),
    )
    assert (beat.key, renewal.key) == ("", "")


def test_lost_lock_stops_the_command(server, agent, tmp_path):
    server.on("POST locks/k/acquire", HELD)
    running = agent.begin("lock", "k", "--ttl", "3", "--", *slow(tmp_path / "pid"))
    pid = running_pid(tmp_path / "pid")

    server.on("POST locks/k/renew", STALE)

    assert running.end()[0] == gaia_agent.STALE
    assert not gaia_agent.is_running(pid)


@pytest.mark.parametrize(("answer", "status"), [(STALE, gaia_agent.STALE), (page(412), 0)])
def test_stale_token_at_release_means_the_lock_was_lost(server, agent, answer, status):
    server.on("POST locks/k/acquire", HELD).on("POST locks/k/release", answer)

    assert agent("lock", "k", "--", "true").returncode == status


def test_stale_token_at_a_retry_with_the_same_idempotency_key_means_the_lock_was_lost(server, agent):
    server.on("POST locks/k/acquire", HELD).on("POST locks/k/release", LOST_ANSWER, STALE)

    assert agent("lock", "k", "--", "true").returncode == gaia_agent.STALE


def test_lock_that_could_not_be_released_is_reported(server, agent):
    server.on("POST locks/k/acquire", HELD)
    server.on("POST locks/k/release", problem(503, "no-leader", Retry_After="600"))

    events = agent.begin("lock", "--json", "k", "--", "true").events()

    assert kinds(events) == ["acquired", "release_failed"]


@pytest.mark.parametrize(
    ("ttl_s", "is_hurried", "tried_s"), [(600, False, 60), (20, False, 20), (600, True, 5)]
)
def test_release_is_retried_until_retry_s_or_expiry_but_briefly_after_a_signal(
    server, clock, ttl_s, is_hurried, tried_s
):
    server.on("POST locks/k/acquire", HELD).on("POST locks/k/release", AWAY)
    lock = gaia_agent.HeldLock(patient_client(server), "k", "ann", ttl_s)
    lock.acquire(0.0)

    lock.release(lambda: is_hurried)

    assert clock.now_s == pytest.approx(tried_s, abs=1)


def begin_stubborn_under_lock(agent, folder):
    """Start a command under a lock. On SIGTERM it creates the file `asked` and keeps running."""
    script = f"cd {folder}; trap ': > asked' TERM; echo $$ > pid; for _ in $(seq 300); do sleep 0.1; done"
    running = agent.begin("lock", "k", "--ttl", "3", "--grace-s", "600", "--", "sh", "-c", script)
    running_pid(folder / "pid")
    return running


@pytest.mark.parametrize("answer", [STALE, AWAY], ids=["gone", "runs out"])
def test_grace_period_does_not_outlast_the_lock(server, agent, tmp_path, answer):
    server.on("POST locks/k/acquire", HELD)
    running = begin_stubborn_under_lock(agent, tmp_path)

    server.on("POST locks/k/renew", answer)

    assert running.end()[0] == gaia_agent.STALE


def test_grace_period_after_a_signal_lasts_while_the_lock_is_renewed(server, agent, tmp_path):
    server.on("POST locks/k/acquire", HELD)
    running = begin_stubborn_under_lock(agent, tmp_path)
    running.signal()
    eventually((tmp_path / "asked").exists, "the request to end")
    before = len(server.received("POST locks/k/renew"))

    eventually(lambda: server.received("POST locks/k/renew")[before + 3 :], "renewals for more than its time")
    server.on("POST locks/k/renew", STALE)

    assert running.end()[0] == gaia_agent.STALE


@pytest.fixture
def lock(server):
    server.on("POST locks/k/acquire", HELD)
    client = gaia_agent.Client(server.url, "secret", retry_s=1.0, log=lambda *_, **__: None)
    held = gaia_agent.HeldLock(client, "k", "ann", 600.0)
    held.acquire(0.0)
    return held


def simulate_suspend(monkeypatch, seconds):
    """Simulate a suspended machine: the wall clock advances, and the monotonic clock does not."""
    monkeypatch.setattr(time, "time", lambda now=time.time: now() + seconds)


def test_a_lock_is_renewed_as_soon_as_the_machine_wakes(server, lock, monkeypatch):
    lock.keep()

    simulate_suspend(monkeypatch, 300)

    eventually(lambda: server.received("POST locks/k/renew"), "a renewal")
    lock.release()
    assert not lock.is_lost.is_set()


def test_lock_that_expired_during_suspend_counts_as_lost_without_the_server(server, lock, monkeypatch):
    server.on("POST locks/k/release", problem(503, "no-leader", Retry_After="60"))
    simulate_suspend(monkeypatch, 601)

    lock.release()

    assert lock.is_lost.is_set()


@pytest.mark.parametrize(("slept_s", "is_given_up"), [(490, False), (510, True)])
def test_lock_is_given_up_in_the_last_sixth_of_its_ttl(lock, monkeypatch, slept_s, is_given_up):
    simulate_suspend(monkeypatch, slept_s)

    assert lock.is_given_up() is is_given_up


def test_nearly_expired_grant_is_acquired_again(server, lock, monkeypatch):
    def late(_request):
        simulate_suspend(monkeypatch, 510)
        return 200, {}, HELD

    server.on("POST locks/k/acquire", late, HELD).on("POST locks/k/renew", late)

    lock.acquire(0.0)

    assert not lock.is_given_up()


def test_lock_that_expires_during_its_release_does_not_count_as_lost(server, lock, monkeypatch):
    def late(_request):
        simulate_suspend(monkeypatch, 601)
        return STALE

    server.on("POST locks/k/release", late)

    lock.release()

    assert not lock.is_lost.is_set()


def test_sigterm_stops_the_command_and_releases_the_lock(server, agent, tmp_path):
    server.on("POST locks/k/acquire", HELD)
    pid = tmp_path / "pid"
    running = agent.begin("lock", "k", "--", *slow(pid))
    running_pid(pid)

    running.signal()

    assert running.end()[0] == 128 + signal.SIGTERM
    assert server.received("POST locks/k/release")


def test_lock_is_released_if_the_command_cannot_be_started(server, agent):
    server.on("POST locks/k/acquire", HELD)

    assert agent("lock", "k", "--", "/does/not/exist").returncode == gaia_agent.USAGE
    assert server.received("POST locks/k/release")


# Hooks


def converse(agent, *calls, given="{}"):
    """Run `calls` from one shell, which the hooks take for the assistant, and return what each printed."""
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


def test_hook_settings_run_the_client_for_every_event(agent):
    settings = json.loads(agent("hook", "settings").stdout)

    assert set(settings["hooks"]) == set(gaia_agent.HOOK_EVENTS)
    for event, groups in settings["hooks"].items():
        (hook,) = groups[0]["hooks"]
        assert hook["command"].endswith(f"gaia_agent.py hook {event}")


def test_hook_settings_quote_a_path_with_special_characters(tmp_path):
    copy = tmp_path / "Ada's tools; new" / "gaia_agent.py"
    copy.parent.mkdir()
    shutil.copy(gaia_agent.__file__, copy)

    told = subprocess.run([sys.executable, copy, "hook", "settings"], capture_output=True, check=True).stdout

    command = json.loads(told)["hooks"]["Stop"][0]["hooks"][0]["command"]
    check, run = map(shlex.split, command.split(" && "))
    assert check == ["cat", str(copy), ">/dev/null"]
    assert run == ["exec", "python3", str(copy), "hook", "Stop"]


def test_hook_settings_keep_a_symbolic_link_that_an_upgrade_may_retarget(tmp_path):
    link = tmp_path / "gaia-agent"
    link.symlink_to(gaia_agent.__file__)

    told = subprocess.run([sys.executable, link, "hook", "settings"], capture_output=True, check=True).stdout

    assert json.loads(told)["hooks"]["Stop"][0]["hooks"][0]["command"].endswith(f"python3 {link} hook Stop")


def test_hook_settings_do_not_depend_on_the_folder_that_they_were_made_in(tmp_path):
    """It may be a work tree that is deleted later."""
    copy, folder = shutil.copy(gaia_agent.__file__, tmp_path / "client.py"), tmp_path / "work"
    folder.mkdir()

    told = subprocess.check_output([sys.executable, "../client.py", "hook", "settings"], cwd=folder)

    assert json.loads(told)["hooks"]["Stop"][0]["hooks"][0]["command"].endswith(f"python3 {copy} hook Stop")


def test_hooks_name_a_missing_client_without_blocking_the_assistant(tmp_path):
    """The settings may be committed, and then be used on a machine that has no such file."""
    copy = Path(shutil.copy(gaia_agent.__file__, tmp_path))
    told = subprocess.run([sys.executable, copy, "hook", "settings"], capture_output=True, check=True).stdout
    copy.unlink()

    for groups in json.loads(told)["hooks"].values():
        command = groups[0]["hooks"][0]["command"]
        done = subprocess.run(["sh", "-c", command], capture_output=True, text=True, check=False)

        assert done.returncode == 1  # 2 would be passed to the model, or keep it from stopping
        assert str(copy) in done.stderr


def test_hook_settings_include_the_session_options(agent):
    profile = ["--tier", "manager", "--capability", "go", "--capability", "c", "--lesson", "L"]
    profile += ["--time-windows", '[{"days": ["sat"]}]']
    told = agent("hook", "settings", *profile, "--max-concurrent", "2", "--metadata", '{"of": "Ada\'s"}')
    command = json.loads(told.stdout)["hooks"]["SessionStart"][0]["hooks"][0]["command"]

    arguments = gaia_agent.build_parser().parse_args(shlex.split(command.partition(" && ")[2])[3:])

    assert gaia_agent.session_options(arguments) == {
        "tier": "manager",
        "provider": "claude",
        "capabilities": ["go", "c"],
        "lesson_id": "L",
        "max_concurrent_tasks": 2,
        "metadata": {"of": "Ada's"},
        "time_windows": [{"days": ["sat"]}],
    }


def test_hook_settings_warn_that_url_and_key_are_left_out(agent):
    plain = agent("hook", "settings")
    told = agent("hook", "settings", "--url", "https://gaia.example", "--key", "hush")

    assert (told.stdout, plain.stderr) == (plain.stdout, "")
    assert re.findall(r"GAIA_\w+", told.stderr) == ["GAIA_URL", "GAIA_KEY"]


def test_hook_settings_reject_invalid_session_options(agent):
    told = agent("hook", "settings", "--metadata", "{of: Ada}")

    assert (told.returncode, told.stdout) == (gaia_agent.USAGE, "")
    assert "--metadata must be JSON" in told.stderr


def test_hook_settings_for_codex_have_its_events_provider_and_timeout(agent):
    hooks = json.loads(agent("hook", "settings", "--provider", "codex").stdout)["hooks"]

    assert list(hooks) == ["SessionStart", "PostToolUse", "Stop", "SessionEnd"]
    assert hooks["SessionStart"][0]["hooks"][0]["command"].endswith("hook SessionStart --provider codex")
    assert hooks["SessionEnd"][0]["hooks"][0]["timeout"] == 3


@pytest.mark.parametrize(
    "inherited",
    [{"GAIA_SESSION": ""}, {"GAIA_SESSION": "ann", "GAIA_CONVERSATION": "00893aaf"}],
    ids=["by itself", "begun by Claude Code"],
)
def test_commands_under_codex_use_the_session_of_its_hooks(server, agent, inherited):
    conversation = "01a2b0a4-3420-7cd1-b4d7-533da35f984e"
    server.with_tasks(task(1))
    agent.environment |= inherited
    agent("register", "--name", f"{gaia_agent.default_name()}/a35f984e")

    agent.environment["CODEX_SESSION_ID"] = conversation
    agent("claim")
    del agent.environment["CODEX_SESSION_ID"]
    agent("hook", "Stop", given=json.dumps({"session_id": conversation}))

    assert server.received("POST tasks/t1/complete")


IN_A_CODEX_BEGUN_BY_CLAUDE_CODE = {"GAIA_CONVERSATION": "00893aaf", "CODEX_SESSION_ID": "533da35f984e"}


def test_worker_started_by_codex_passes_its_own_session_to_its_command(server, agent):
    server.with_tasks(task(1))
    agent.environment |= IN_A_CODEX_BEGUN_BY_CLAUDE_CODE
    program = f"import runpy, os; print(runpy.run_path({str(CLIENT)!r})['session_name_of'](os.environ['GAIA_SESSION']))"

    agent("run", "--name", "bob", "--max-tasks", "1", "--", sys.executable, "-c", program)

    assert "bob" in json.dumps(server.received("POST tasks/t1/complete")[0].body["result"])


def test_conversation_started_by_codex_is_kept_alive_under_its_own_name(server, agent):
    server.with_tasks()
    agent.environment |= IN_A_CODEX_BEGUN_BY_CLAUDE_CODE

    converse(agent, "hook SessionStart", given='{"session_id": "2345-abcdef01"}')

    name = f"{gaia_agent.default_name()}/abcdef01"
    eventually(lambda: server.received(f"DELETE sessions/{name}"), "a goodbye of what the assistant left")


def test_hooks_register_heartbeat_complete_and_sign_off_a_conversation(server, agent):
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
    assert server.received("POST sessions")[0].body["session_name"] == name
    beats = [request.body["progress"] for request in server.received(f"POST sessions/{name}/heartbeat")]
    assert [{"task_id": "t1", "claim_token": 101}] in beats
    assert server.received("POST tasks/t1/complete")[0].body["claim_token"] == 101
    assert server.received(f"DELETE sessions/{name}")[0].body == {"lease_token": 7}


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ([], ["register", "claim"]),
        (["register", "claim"], []),
        (["register", "goodbye"], ["register", "claim"]),
        (["register", "claim", "hook SessionEnd"], ["hook SessionStart", "claim"]),
    ],
    ids=str,
)
def test_conversation_keeps_its_session_when_the_host_name_changes(server, agent, monkeypatch, before, after):
    """A Mac takes its host name from its network. This conversation begins offline, so it registers late."""
    server.with_tasks(task(1), task(1)).on("POST sessions", page(502), (201, {}, GRANTED))
    for name, value in (agent.environment | {"GAIA_SESSION": "", "CODEX_SESSION_ID": "abcdef01"}).items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(gaia_agent, "keep_alive", Mock())
    steps = {"home": ["hook SessionStart --retry-s 0", *before], "campus": [*after, "hook Stop"]}

    for host, calls in steps.items():
        monkeypatch.setattr(gaia_agent.socket, "gethostname", Mock(return_value=host))
        for call in calls:
            monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(b'{"session_id": "abcdef01"}')))
            gaia_agent.main(call.split())

    assert {request.body["session_name"] for request in server.received("POST sessions")} == {"home/abcdef01"}
    assert server.received("POST tasks/t1/complete")


def test_session_start_hook_exports_the_session_name_to_commands(server, agent, tmp_path):
    agent.environment |= {"GAIA_SESSION": "", "CLAUDE_ENV_FILE": str(tmp_path / "variables")}
    # Commands need the name even if the session only registers later.
    server.on("POST sessions", problem(403, "permission-denied"))

    converse(agent, "hook SessionStart", given='{"session_id": "2345-abcdef01"}')

    name = f"{gaia_agent.default_name()}/abcdef01"
    told = (tmp_path / "variables").read_text()
    assert told == f"export GAIA_SESSION={name} GAIA_CONVERSATION=abcdef01\nunset CODEX_SESSION_ID\n"


def test_nested_conversation_gets_its_own_session(server, agent):
    server.with_tasks()
    agent.environment["GAIA_CONVERSATION"] = "00893aaf"

    converse(agent, "hook SessionStart", given='{"session_id": "2345-abcdef01"}')

    name = f"{gaia_agent.default_name()}/abcdef01"
    assert server.received("POST sessions")[0].body["session_name"] == name


def test_lease_is_renewed_between_hooks_and_ends_with_the_assistant(server, agent, tmp_path):
    def beat(_request):
        (tmp_path / "heard").touch()
        return 200, {}, ALIVE

    server.with_tasks().on("POST sessions/ann/heartbeat", beat)

    converse(agent, f"hook SessionStart; {shlex.join(waits_for_file(tmp_path / 'heard'))}")

    assert server.received("POST sessions/ann/heartbeat")
    eventually(lambda: server.received("DELETE sessions/ann"), "a goodbye of what the assistant left")


def test_keep_alive_repeats_an_unanswered_heartbeat_long_before_the_usual_timeout(server, agent):
    """The usual timeout is as long as a default lease, so one dead connection would cost the lease."""
    is_over = threading.Event()
    server.with_tasks().on(
        "POST sessions/ann/heartbeat", lambda _: (200, {}, {"waited": is_over.wait()}), ALIVE
    )
    agent.register()
    keeper = agent.begin("heartbeat", "--while", str(os.getpid()))

    try:
        eventually(
            lambda: server.received("POST sessions/ann/heartbeat")[1:],
            "a second heartbeat",
            timeout_s=gaia_agent.CALL_TIMEOUT_S / 2,
        )
    finally:
        is_over.set()
        keeper.signal()
        keeper.end()


def test_keep_alive_outlasts_a_burst_of_500s_but_not_its_lease(server, clock, tmp_path):
    burst = [page(500)] * (gaia_agent.UNEXPECTED_REPEATS_MAX + 1)
    server.on("POST sessions/ann/heartbeat", *burst, ALIVE, problem(412, "lease-expired"))
    session = gaia_agent.Session(patient_client(server), gaia_agent.StateFile(tmp_path, "", "ann"), "ann")
    session.state_file.change(lease_token=7)

    with pytest.raises(gaia_agent.AgentError, match="lease-expired"):
        gaia_agent.heartbeat_while_running(session, os.getpid())


@pytest.mark.parametrize("call", ["register", "hook SessionStart", "run --idle-exit 0 -- true"])
def test_session_begins_only_after_the_keep_alive_of_an_exited_process_has_signed_off(server, agent, call):
    server.with_tasks().on("POST sessions", (201, {}, GRANTED | {"heartbeat_interval_s": 10.0}))
    agent.register()
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as script:
        keep_alive = agent.begin("heartbeat", "--while", str(script.pid))
        eventually(lambda: server.received("POST sessions/ann/heartbeat"), what="a heartbeat")

    converse(agent, call)
    keep_alive.end()

    calls = [one.verb for one in server.requests if one.verb in ("POST sessions", "DELETE sessions/ann")]
    assert calls[:3] == ["POST sessions", "DELETE sessions/ann", "POST sessions"]


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_keep_alive_signs_off_before_its_script_is_reaped(server, agent):
    """A caller that captures the script's output reaps it only after the keep-alive has closed that output."""
    server.with_tasks()
    agent.register()
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as script:
        keep_alive = agent.begin("heartbeat", "--while", str(script.pid))

        script.stdin.close()

        eventually(lambda: server.received("DELETE sessions/ann"), "a goodbye")
    keep_alive.end()


def test_keep_alive_signs_off_if_the_assistant_exits_between_two_attempts(server, agent):
    server.with_tasks().on("POST sessions/ann/heartbeat", problem(503, "overloaded", Retry_After="5"))
    agent.register()
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as assistant:
        keep_alive = agent.begin("heartbeat", "--while", str(assistant.pid))
        eventually(lambda: server.received("POST sessions/ann/heartbeat"), what="a heartbeat")

    keep_alive.end()

    assert server.received("DELETE sessions/ann")


@pytest.mark.parametrize(
    ("then", "is_renewed"),
    [([], False), (["hook SessionStart"], True), (["register"], True), (["claim"], True)],
    ids=str,
)
def test_lease_is_left_to_expire_after_a_failed_session_end_unless_it_is_resumed(
    server, agent, clock, monkeypatch, then, is_renewed
):
    """After /clear the assistant's process lives on, and so does the old conversation's keep-alive."""
    server.with_tasks(task(1)).on("DELETE sessions/ann", page(502), {})
    state_file = gaia_agent.StateFile(agent.folder / "state", server.url, "ann")
    with state_file.kept_alive():
        converse(agent, "hook SessionStart", "hook SessionEnd --retry-s 0", *then)
    monkeypatch.setattr(gaia_agent, "is_running", lambda _: clock.now_s < 1)

    gaia_agent.heartbeat_while_running(gaia_agent.Session(patient_client(server), state_file, "ann"), 1)

    assert bool(server.received("POST sessions/ann/heartbeat")) == is_renewed
    assert len(server.received("DELETE sessions/ann")) == 2


def test_next_conversation_of_that_name_completes_no_task_after_a_failed_session_end(
    server, agent, cancelled
):
    server.on("DELETE sessions/ann", page(502))

    converse(agent, "hook SessionEnd --retry-s 0", "hook SessionStart", "hook Stop")

    assert not server.received("POST tasks/t1/complete")


def test_conversation_resumed_after_a_failed_session_end_is_told_of_its_lost_claims(server, agent, cancelled):
    server.on("DELETE sessions/ann", page(502)).on("POST sessions", (201, {}, GRANTED | {"lease_token": 99}))

    told = converse(agent, "hook SessionEnd --retry-s 0", "hook SessionStart", *["hook PostToolUse"] * 2)

    assert "".join(told).count("claim on task t1 has ended") == 1


def test_conversation_resumed_after_a_clean_exit_is_told_at_once_of_its_lost_claims(agent, cancelled):
    told = converse(agent, "hook SessionEnd", "hook SessionStart", "hook PostToolUse")

    assert [one.count("claim on task t1 has ended") for one in told] == [0, 1, 0]


def test_notice_of_lost_claims_survives_a_resume_that_could_not_register(server, agent, cancelled):
    server.on("POST sessions", page(504), (201, {}, GRANTED))

    told = converse(agent, *["hook SessionEnd", "hook SessionStart --retry-s 0"] * 2)

    assert [one.count("claim on task t1 has ended") for one in told] == [0, 0, 0, 1]


def test_new_conversation_is_not_told_of_the_claims_of_an_earlier_one_with_its_name(agent, cancelled):
    converse(agent, "hook SessionEnd")

    told = converse(agent, "hook SessionStart", given='{"source": "startup"}') + converse(
        agent, "hook PostToolUse"
    )

    assert told == ["", ""]


def test_forked_conversation_is_told_that_it_holds_none_of_the_earlier_claims(server, agent):
    """`/bg` ends the conversation in the middle of its work, and carries on with that work under a new id."""
    server.with_tasks()
    agent.environment["GAIA_SESSION"] = ""

    (told,) = converse(agent, "hook SessionStart", given='{"session_id": "abcdef01", "source": "fork"}')

    assert "claimed before the fork" in json.loads(told)["hookSpecificOutput"]["additionalContext"]


def test_fork_is_told_that_it_holds_no_claims_even_if_it_cannot_register(server, agent):
    """No later hook knows that the conversation is a fork."""
    server.on("POST sessions", page(502))

    (told,) = converse(agent, "hook SessionStart --retry-s 0", given='{"source": "fork"}')

    assert "claimed before the fork" in json.loads(told)["hookSpecificOutput"]["additionalContext"]
    assert json.loads(told)["systemMessage"].startswith("GAIA: ")


def test_fork_that_shares_a_named_session_is_not_told_to_drop_its_claims(agent, cancelled):
    assert converse(agent, "hook SessionStart", given='{"source": "fork"}') == [""]


def test_conversation_resumed_after_it_was_killed_is_told_of_its_lost_claims(server, agent):
    server.with_tasks(task(1))
    state_file = gaia_agent.StateFile(agent.folder / "state", server.url, "ann")
    with state_file.kept_alive():
        converse(agent, "hook SessionStart", "claim")
    agent("heartbeat", "--while", str(gaia_agent.PROCESS_ID_MAX))

    with state_file.kept_alive():
        (told,) = converse(agent, "hook SessionStart")

    assert "claim on task t1 has ended" in told


def test_session_start_removes_only_the_files_of_conversations_that_ended_long_ago(server, agent):
    def left(name, age_days, **state):
        file = gaia_agent.StateFile(agent.folder / "state", server.url, name)
        file.change(**state)
        os.utime(file.path, (time.time() - age_days * 86_400,) * 2)
        return file

    server.with_tasks()
    gone = [left("ended", 31, untold=["t2"]), left("rebooted", 31, hook_options={}, lease_token=7)]
    idle = left("idle", 31, hook_options={}, lease_token=7)
    kept = [idle, left("recent", 29, untold=["t2"]), left("script", 31, lease_token=7)]
    left("ann", 31, untold=["t1"])

    with idle.kept_alive():
        (told,) = converse(agent, "hook SessionStart")

    assert [file for file in gone + kept if file.path.exists()] == kept
    assert "claim on task t1 has ended" in told


def test_conversation_repeats_only_an_unanswered_registration_with_the_same_key(server, agent):
    server.on("POST sessions", page(504), problem(409, "conflict"))

    converse(agent, "hook SessionStart --retry-s 0", "hook PostToolUse", "register")

    unanswered, refused, new = (one.headers["Idempotency-Key"] for one in server.received("POST sessions"))
    assert unanswered == refused != new


def test_tool_hook_starts_the_keep_alive_for_a_manually_registered_session(server, agent):
    server.with_tasks()

    converse(agent, "register; sleep 0.1", "hook PostToolUse")

    eventually(lambda: server.received("DELETE sessions/ann"), "a goodbye of what the assistant left")


def test_keep_alive_starts_right_after_the_tool_call_that_registered(server, agent):
    """The next tool call may end only after the lease has."""
    server.on("POST sessions", (201, {}, GRANTED | {"heartbeat_interval_s": 3600}))

    converse(agent, "register", "hook PostToolUse")

    eventually(lambda: server.received("DELETE sessions/ann"), "a goodbye of what the assistant left")


def test_tool_hook_sends_no_heartbeat_before_one_is_due(server, agent):
    server.with_tasks(task(1)).on("POST sessions", (201, {}, GRANTED | {"heartbeat_interval_s": 60}))

    converse(agent, "hook SessionStart", "claim", "hook PostToolUse")

    assert all(request.body["progress"] == [] for request in server.received("POST sessions/ann/heartbeat"))


def test_tool_hooks_renew_claims_every_minute_however_long_the_heartbeat_interval(server, agent, monkeypatch):
    server.with_tasks(task(1)).on("POST sessions", (201, {}, GRANTED | {"heartbeat_interval_s": 3600}))
    for name, value in agent.environment.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(gaia_agent, "keep_alive", Mock())
    monkeypatch.setattr(sys, "stdin", Mock(isatty=lambda: True))
    gaia_agent.main(["hook", "SessionStart"])
    agent("claim")
    now_s = time.time

    for passed_s in (61, 122):
        monkeypatch.setattr(gaia_agent, "time", Mock(wraps=time, time=lambda s=passed_s: now_s() + s))
        gaia_agent.main(["hook", "PostToolUse"])

    renewals = [request.body["progress"] for request in server.received("POST sessions/ann/heartbeat")]
    assert renewals == [[{"task_id": "t1", "claim_token": 101}]] * 2


def test_tool_hook_reports_an_ended_claim_only_once(server, agent):
    cancel = {"kind": "cancel_task", "task_id": "t1", "claim_token": 101}
    server.with_tasks(task(1)).on("POST sessions/ann/heartbeat", ALIVE | {"directives": [cancel]})
    agent.register()

    _, first, second = converse(agent, "claim; sleep 0.1", "hook PostToolUse; sleep 0.1", "hook PostToolUse")

    output = json.loads(first)["hookSpecificOutput"]
    assert output["hookEventName"] == "PostToolUse"
    assert "claim on task t1 has ended" in output["additionalContext"]
    assert second == ""


@pytest.fixture
def cancelled(server, agent):
    """A session with a claim on t1, whose next heartbeat will report that the claim has ended."""
    cancel = {"kind": "cancel_task", "task_id": "t1", "claim_token": 101}
    server.with_tasks(task(1)).on("POST sessions/ann/heartbeat", ALIVE | {"directives": [cancel]})
    # A heartbeat is always due.
    server.on("POST sessions", (201, {}, GRANTED | {"heartbeat_interval_s": 0.0}))
    agent.register()
    agent("claim")
    # Hold the keep-alive lock, so that no hook starts a background heartbeat.
    with gaia_agent.StateFile(agent.folder / "state", server.url, "ann").kept_alive():
        yield


def kill_hook(agent, event, *, once):
    """Run a hook, and kill it as soon as it has changed its state file so that `once`, about `state`, is true."""
    program = f"""
import os, runpy, sys
client = runpy.run_path({str(CLIENT)!r})
state_file = client["StateFile"](client["state_folder"](), os.environ["GAIA_URL"], "ann")
def watch(_frame, event, called):
    if event == "c_return" and called in (os.replace, os.unlink):
        state = state_file.read()
        if {once}:
            os.kill(os.getpid(), 9)
sys.setprofile(watch)
client["main"](["hook", {event!r}])
"""
    done = subprocess.run(
        [sys.executable, "-c", program], env=agent.environment, input=b"{}", capture_output=True, check=False
    )
    assert done.returncode == -signal.SIGKILL, done.stderr
    return done.stdout.decode()


@pytest.mark.parametrize(
    ("event", "once"),
    [
        ("PostToolUse", "not state['claims']"),
        ("PostToolUse", "not state['claims'] and not state.get('untold')"),
        ("SessionStart", "not state['claims']"),
        ("SessionEnd", "'lease_token' not in state"),
    ],
)
def test_notice_of_an_ended_claim_survives_a_killed_hook(server, agent, cancelled, event, once):
    server.on("POST sessions", (201, {}, GRANTED | {"lease_token": 50}))

    told = [kill_hook(agent, event, once=once), *converse(agent, *["hook PostToolUse"] * 2)]

    assert "".join(told).count("claim on task t1 has ended") == 1


def test_task_that_was_claimed_again_and_completed_is_not_reported_as_lost(server, agent):
    server.with_tasks(task(1), task(1) | {"claim_token": 200})
    with gaia_agent.StateFile(agent.folder / "state", server.url, "ann").kept_alive():
        converse(agent, "hook SessionStart", "claim")
        server.on("POST sessions", (201, {}, GRANTED | {"lease_token": 50}))

        *_, told = converse(agent, "register", "claim", "complete t1", "hook PostToolUse")

    assert told == ""


def test_lease_is_forgotten_even_if_the_disk_has_no_room_for_the_untold_claims(tmp_path):
    state_file = gaia_agent.StateFile(tmp_path, "http://gaia", "ann")
    state_file.change(lease_token=7, untold=["t1"])
    state_file.path.with_suffix(".new").symlink_to("/dev/full")

    state_file.forget()

    assert state_file.read() == {}


def test_failed_tool_hook_also_reports_an_ended_claim(agent, cancelled):
    (told,) = converse(agent, "hook PostToolUseFailure", given='{"error": "Exit code 1"}')

    output = json.loads(told)["hookSpecificOutput"]
    assert output["hookEventName"] == "PostToolUseFailure"
    assert "claim on task t1 has ended" in output["additionalContext"]


def test_ended_claim_seen_by_a_subagent_is_also_reported_to_the_assistant(agent, cancelled):
    subagent = '{"agent_id": "a3bfcc2fc4b22036d", "agent_type": "general-purpose"}'

    told = [converse(agent, "hook PostToolUse", given=given)[0] for given in (subagent, subagent, "{}", "{}")]

    assert ["claim on task t1 has ended" in one for one in told] == [True, False, True, False]


def test_ended_claim_is_not_reported_if_the_task_was_claimed_again(server, agent, cancelled):
    converse(agent, "hook PostToolUse", given='{"agent_id": "a3bfcc2fc4b22036d"}')
    server.with_tasks(task(1, claim_token=202)).on("POST sessions/ann/heartbeat", ALIVE)
    agent("claim")

    assert converse(agent, "hook PostToolUse", given="{}") == [""]


@pytest.mark.parametrize("step", ["hook PostToolUse", "heartbeat"])
def test_directive_for_an_old_claim_does_not_end_a_new_claim_on_the_task(server, agent, cancelled, step):
    server.on("POST tasks/claim", {"tasks": [task(1, claim_token=202)]})
    agent("claim")

    (told,) = converse(agent, step)
    agent("complete", "t1")

    assert server.received("POST sessions/ann/heartbeat")
    assert "t1" not in told
    assert [request.body["claim_token"] for request in server.received("POST tasks/t1/complete")] == [202]


def test_tool_hook_registers_again_after_lease_expiry_and_reports_lost_claims(server, agent):
    server.with_tasks(task(1)).on("POST sessions/ann/heartbeat", problem(409, "lease-expired"))
    agent.register()

    _, told = converse(agent, "claim; sleep 0.1", "hook PostToolUse")

    assert "claim on task t1 has ended" in told
    assert len(server.received("POST sessions")) == 2


def test_tool_hook_reports_lost_claims_even_if_another_agent_has_taken_the_name(server, agent, cancelled):
    server.on("POST sessions/ann/heartbeat", problem(409, "lease-expired"))
    server.on("POST sessions", problem(409, "conflict"))

    first, second = converse(agent, "hook PostToolUse", "hook PostToolUse")

    assert "claim on task t1 has ended" in first
    assert "choose a different --name" in json.loads(second)["systemMessage"]


def test_tool_hook_shows_the_user_a_refused_key_but_not_at_every_call(server, agent, cancelled):
    server.on("POST sessions/ann/heartbeat", problem(403, "permission-denied"))

    told = [agent("hook", "PostToolUse").stdout for _ in range(2)]

    assert ["systemMessage" in one for one in told] == [True, False]


@pytest.mark.parametrize(
    ("steps", "paused_leases"),
    [
        (["hook PostToolUse"], [50]),
        (["hook SessionStart"], [50]),
        (["register"], [50]),
        (["goodbye", "register"], []),
    ],
    ids=str,
)
def test_paused_conversation_stays_paused_under_a_new_lease(server, agent, steps, paused_leases):
    granted = GRANTED | {"heartbeat_interval_s": 0.0}
    server.on("POST sessions", (201, {}, granted), (201, {}, granted | {"lease_token": 50}))
    server.on("POST sessions/ann/heartbeat", ALIVE | {"status": "paused"}, problem(409, "lease-expired"))

    with gaia_agent.StateFile(agent.folder / "state", server.url, "ann").kept_alive():
        converse(agent, "register", "heartbeat", *steps)

    assert [
        request.body["lease_token"] for request in server.received("POST sessions/ann/pause")
    ] == paused_leases


@pytest.mark.parametrize(
    ("lease_token", "is_reported"), [(7, False), (50, True)], ids=["resumed", "new lease"]
)
def test_session_start_hook_reports_the_claims_of_an_expired_lease(
    server, agent, cancelled, lease_token, is_reported
):
    server.on("POST sessions", (201, {}, GRANTED | {"lease_token": lease_token}))

    (output,) = converse(agent, "hook SessionStart")

    assert ("claim on task t1 has ended" in output) == is_reported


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
def test_register_without_options_reuses_the_options_of_the_hooks(server, agent, steps, profile):
    """An assistant is advised to register after a lost lease, and after `goodbye` if its session has failed."""
    server.with_tasks()

    with gaia_agent.StateFile(agent.folder / "state", server.url, "ann").kept_alive():
        converse(agent, "hook SessionStart --tier manager --capability gpu", *steps)

    _, again = server.received("POST sessions")
    assert (again.body["tier"], again.body["capabilities"]) == profile


def test_claims_that_change_while_a_lease_is_being_resumed_stay_changed(server, agent, cancelled):
    """SessionStart also runs after a compaction, while subagents and background commands carry on."""

    def resumed_late(_request):
        converse(agent, "complete t1", "claim")
        return 200, {}, GRANTED

    server.with_tasks(task(2)).on("POST sessions", resumed_late)

    converse(agent, "register", "hook Stop")

    assert [len(server.received(f"POST tasks/{one}/complete")) for one in ("t1", "t2")] == [1, 1]


def test_hooks_do_nothing_in_an_assistant_started_by_a_worker(server, agent):
    server.with_tasks(task(1))
    program = shlex.join([sys.executable, str(CLIENT)])
    assistant = (
        "; ".join(f"{program} hook {event} < /dev/null" for event in gaia_agent.HOOK_EVENTS) + "; echo 1"
    )

    events = agent.begin("run", "--json", "--max-tasks", "1", "--", "sh", "-c", assistant).events()

    assert kinds(events) == ["registered", "claimed", "completed", "goodbye"]
    assert [request.body["result"] for request in server.received("POST tasks/t1/complete")] == [1]
    assert len(server.received("DELETE sessions/ann")) == 1


def test_stop_hook_tells_the_user_once_of_a_claim_that_had_ended(server, agent):
    server.with_tasks(task(1)).on("POST tasks/t1/complete", problem(412, "stale-token"))
    agent.register()
    agent("claim")

    first, second = (agent("hook", "Stop").stdout for _ in range(2))

    assert "task t1 was left as it is" in json.loads(first)["systemMessage"]
    assert (second, len(server.received("POST tasks/t1/complete"))) == ("", 1)


def test_stop_hook_names_the_task_that_it_could_not_complete_and_tries_again(server, agent):
    away = problem(503, "no-leader", Retry_After="60")
    server.with_tasks(task(1)).on("POST tasks/t1/complete", away, {"status": "completed"})
    agent.register()
    agent("claim")

    first, second = (agent("hook", "Stop").stdout for _ in range(2))

    assert "task t1 may not be recorded as completed" in json.loads(first)["systemMessage"]
    assert (second, len(server.received("POST tasks/t1/complete"))) == ("", 2)


@pytest.mark.parametrize("report", ["fail t1 --error broken --final", "complete t1 --result 42"])
def test_stop_hook_repeats_the_assistants_undelivered_report_instead_of_its_own(
    server, agent, cancelled, report
):
    call = f"POST tasks/t1/{report.split()[0]}"
    server.on(call, page(502), {})

    converse(agent, "hook SessionStart", f"{report} --retry-s 0", "hook Stop", "hook Stop")

    first, second = (request for request in server.requests if request.verb.endswith(("/complete", "/fail")))
    assert (second.verb, second.body) == (call, first.body)


def test_undelivered_report_does_not_apply_to_a_new_claim_on_the_task(server, agent, cancelled):
    server.with_tasks(task(1, claim_token=202)).on("POST tasks/t1/fail", page(502))

    converse(agent, "hook SessionStart", "fail t1 --retry-s 0", "claim", "hook Stop")

    assert [request.body["claim_token"] for request in server.received("POST tasks/t1/complete")] == [202]


def test_undelivered_report_does_not_hold_up_the_other_tasks(server, agent, cancelled):
    server.with_tasks(task(2)).on("POST tasks/t1/complete", problem(422, "validation-error"))

    *_, told = converse(agent, "hook SessionStart", "claim", "complete t1", "hook Stop")

    assert "task t1 may not be recorded" in told
    assert server.received("POST tasks/t2/complete")


def test_rejected_report_does_not_hold_up_an_undelivered_one(server, agent, cancelled):
    server.with_tasks(task(2)).on("POST tasks/t2/complete", page(502), {})
    rejected = problem(422, "validation-error")
    server.on("POST tasks/t1/complete", lambda sent: rejected if sent.body["result"] == 42 else (200, {}, {}))

    converse(
        agent, "hook SessionStart", "claim", "complete t1 --result 42", "complete t2 --retry-s 0", "hook Stop"
    )

    assert len(server.received("POST tasks/t2/complete")) == 2


def test_stop_hook_completes_nothing_while_background_tasks_run(server, agent):
    server.with_tasks(task(1))
    agent.register()
    agent("claim")
    build = {"id": "b1", "type": "shell", "status": "running", "description": "build", "command": "make"}

    agent("hook", "Stop", given=json.dumps({"background_tasks": [build]}))
    waited = server.received("POST tasks/t1/complete")
    agent("hook", "Stop", given='{"background_tasks": []}')

    assert waited == []
    assert server.received("POST tasks/t1/complete")


TOOL_RESULT = {"type": "user", "message": {"role": "user", "content": [{"type": "tool_result"}]}}
QUEUED = {"type": "queue-operation", "operation": "enqueue", "content": "<task-notification>\n<task-id>b1"}
TYPED = QUEUED | {"content": "How is it going?"}


def delivery_of(queued):
    message = {"role": "user", "content": queued["content"]}
    return [{"type": "queue-operation", "operation": "dequeue"}, {"type": "user", "message": message}]


@pytest.mark.parametrize(
    ("entries", "completions"),
    [
        pytest.param([TOOL_RESULT, QUEUED], 0, id="ended during the answer"),
        pytest.param([TOOL_RESULT, QUEUED, QUEUED | {"operation": "remove"}], 1, id="delivered"),
        pytest.param([QUEUED, TOOL_RESULT], 1, id="lost earlier"),
        pytest.param([TOOL_RESULT, QUEUED | {"content": "/exit"}], 1, id="typed by the user"),
        pytest.param([TYPED, QUEUED, *delivery_of(TYPED)], 0, id="behind a question"),
        pytest.param([TYPED, QUEUED, *delivery_of(TYPED), *delivery_of(QUEUED)], 1, id="after a question"),
        pytest.param([QUEUED, QUEUED, TYPED, *delivery_of(TYPED)], 1, id="lost before a question"),
    ],
)
def test_stop_hook_completes_nothing_before_the_assistant_hears_that_background_work_ended(
    server, agent, tmp_path, entries, completions
):
    """That work may be a failed build, or the very `claim` that took the task."""
    state_file = gaia_agent.StateFile(agent.folder / "state", server.url, "ann")
    state_file.change(lease_token=7, claims={"t1": 101})
    transcript = tmp_path / "transcript.jsonl"
    transcript.write_text("".join(json.dumps(entry) + "\n" for entry in [*entries, {"type": "assistant"}]))

    agent("hook", "Stop", given=json.dumps({"background_tasks": [], "transcript_path": str(transcript)}))

    assert len(server.received("POST tasks/t1/complete")) == completions


@pytest.mark.parametrize(("is_recurring", "completions"), [(False, 0), (True, 1)])
def test_stop_hook_completes_nothing_before_a_one_off_wake_up(server, agent, is_recurring, completions):
    """A recurring wake-up is always listed, so it says nothing about this turn."""
    server.with_tasks(task(1))
    agent.register()
    agent("claim")
    wake_up = {"id": "d3b994ef", "schedule": "51 4 * * *", "recurring": is_recurring, "prompt": "look at CI"}

    agent("hook", "Stop", given=json.dumps({"background_tasks": [], "session_crons": [wake_up]}))

    assert len(server.received("POST tasks/t1/complete")) == completions


def test_failed_hook_exits_0_and_shows_the_user_a_message(server, agent):
    server.on("POST sessions", problem(403, "permission-denied"))

    done = agent("hook", "SessionStart", given="not json")

    assert done.returncode == 0
    assert json.loads(done.stdout) == {"systemMessage": "GAIA: permission-denied it is"}


def test_hung_server_delays_one_tool_hook_briefly_and_later_ones_not_at_all(server, agent):
    def hangs(request):
        time.sleep(30)

    server.with_tasks().on("POST sessions/ann/heartbeat", hangs)
    # A heartbeat is always due.
    server.on("POST sessions", (201, {}, GRANTED | {"heartbeat_interval_s": 0.0}))
    agent.register()

    told, took_s = [], []
    for _ in range(3):
        begun = time.monotonic()
        told.append(agent("hook", "PostToolUse").stdout)
        took_s.append(time.monotonic() - begun)

    assert sum(took_s) - 3 * min(took_s) < 9  # the fastest run measures the start-up time on this machine
    assert told == ["", "", ""]
    assert len(server.received("POST sessions/ann/heartbeat")) <= 2
