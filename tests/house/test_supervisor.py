"""The supervisor, with small shell commands as children: merged log, restart backoff, orderly shutdown."""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from gaia_site.embedded import processes
from gaia_site.embedded.supervisor import LINE_BYTES_MAX, Part, PartFailed, Stopped, Supervisor
from tests.polling import eventually
from tests.running import ROOT, inherited


class RecordingLog:
    """A log that records its lines in memory."""

    def __init__(self) -> None:
        self.kept: list[tuple[str, str]] = []

    def write(self, source: str, line: str) -> None:
        self.kept.append((source, line))

    def of(self, source: str) -> list[str]:
        return [line for name, line in self.kept if name == source]


@pytest.fixture
def log() -> RecordingLog:
    return RecordingLog()


@pytest.fixture
def supervisor(log: RecordingLog) -> Iterator[Supervisor]:
    made = Supervisor(log, lambda: None)
    yield made
    made.ask_to_stop()
    made.stop(())


def shell(name: str, script: str, **more: object) -> Part:
    return Part(
        name, name, ("/bin/sh", "-c", script), {"PATH": os.defpath}, **{"restart_delay_s": 0.01, **more}
    )


def step_until(supervisor: Supervisor, condition: Callable[[], object], timeout_s: float = 20.0) -> None:
    deadline = time.monotonic() + timeout_s
    while not condition():
        assert time.monotonic() < deadline
        supervisor.step(0.02)


def test_each_output_line_is_labelled_with_its_child(supervisor: Supervisor, log: RecordingLog) -> None:
    supervisor.run_to_end(shell("a", "echo one; echo two >&2"), shell("b", "printf 'no end'"), timeout_s=10)

    assert log.of("a") == ["one", "two"]
    assert log.of("b") == ["no end"]


def test_endless_output_line_is_cut_at_the_size_limit(supervisor: Supervisor, log: RecordingLog) -> None:
    supervisor.run_to_end(shell("a", f"head -c {5 * LINE_BYTES_MAX} /dev/zero | tr '\\0' x"), timeout_s=10)

    assert max(map(len, log.of("a"))) == LINE_BYTES_MAX


def test_invalid_utf_8_output_is_replaced(supervisor: Supervisor, log: RecordingLog) -> None:
    supervisor.run_to_end(shell("a", r"printf '\377\n'"), timeout_s=10)

    assert log.of("a") == ["\ufffd"]


def test_killed_child_is_restarted_and_its_signal_is_logged(
    supervisor: Supervisor, log: RecordingLog
) -> None:
    supervisor.start(shell("a", "exec sleep 600"))
    first = supervisor.running()[0].pid

    os.kill(first, signal.SIGKILL)
    step_until(supervisor, lambda: [one.pid for one in supervisor.running()] not in ([], [first]))

    assert "SIGKILL" in log.of("up")[0]


def test_child_killed_by_an_unnamed_signal_is_restarted(supervisor: Supervisor, log: RecordingLog) -> None:
    supervisor.start(shell("odd", "kill -40 $$"))

    step_until(supervisor, lambda: "ended by signal 40; restarting" in str(log.of("up")))


def test_children_keep_running_if_the_run_file_cannot_be_written(log: RecordingLog) -> None:
    supervisor = Supervisor(log, lambda: Path("/dev/full").write_text("parts"))
    try:
        supervisor.start(shell("web", "exec sleep 60"))

        assert [one.part.name for one in supervisor.running()] == ["web"]
        assert "No space left on device" in str(log.of("up"))
    finally:
        supervisor.stop(())


def test_before_restart_hook_runs_at_each_restart(supervisor: Supervisor) -> None:
    done = []
    supervisor.start(shell("a", "exit 3", before_restart=lambda: done.append(len(done))))

    step_until(supervisor, lambda: len(done) == 2)


def test_fifth_death_within_a_minute_stops_the_supervisor_with_the_reason(
    supervisor: Supervisor, log: RecordingLog
) -> None:
    supervisor.start(shell("a", "exit 3"))

    with pytest.raises(PartFailed, match="a died 5 times within a minute, the last time by code 3"):
        step_until(supervisor, lambda: False)
    assert len(log.of("up")) == 4


def test_optional_child_that_keeps_dying_is_given_up_and_the_others_keep_running(
    supervisor: Supervisor, log: RecordingLog
) -> None:
    supervisor.start(shell("needed", "exec sleep 600"))
    supervisor.start(shell("a", "exit 3", is_optional=True))

    step_until(supervisor, lambda: len(log.of("up")) == 5)

    assert log.of("up")[-1] == "a died 5 times within a minute, the last time by code 3. It stays off."
    assert [one.part.name for one in supervisor.running()] == ["needed"]
    assert not supervisor._due


def test_restart_delay_doubles_each_time(supervisor: Supervisor, log: RecordingLog) -> None:
    supervisor.start(shell("a", "exit 1"))

    with pytest.raises(PartFailed):
        step_until(supervisor, lambda: False)
    pauses = [float(line.split()[-2]) for line in log.of("up")]
    assert pauses == [0.01, 0.02, 0.04, 0.08]


def test_failed_startup_step_reports_its_exit_code(supervisor: Supervisor) -> None:
    with pytest.raises(PartFailed, match="migrate ended with code 7"):
        supervisor.run_to_end(shell("migrate", "exit 7"), timeout_s=10)


def test_startup_step_that_hangs_times_out(supervisor: Supervisor) -> None:
    with pytest.raises(PartFailed, match="did not end within 0 s"):
        supervisor.run_to_end(shell("migrate", "exec sleep 600"), timeout_s=0.1)


def test_step_that_ended_while_the_supervisor_was_suspended_does_not_time_out(
    supervisor: Supervisor, log: RecordingLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    def until_it_has_ended(_wait_s: float) -> None:
        os.waitid(os.P_PID, spawned[0].pid, os.WEXITED | os.WNOWAIT)

    def spawn(*args: Any, **kwargs: Any) -> subprocess.Popen[bytes]:
        spawned.append(real_spawn(*args, **kwargs))
        return spawned[0]

    spawned: list[subprocess.Popen[bytes]] = []
    real_spawn = processes.spawn
    monkeypatch.setattr(processes, "spawn", spawn)
    monkeypatch.setattr(supervisor, "step", until_it_has_ended)

    supervisor.run_to_end(shell("migrate", "echo done"), timeout_s=0)

    assert log.of("migrate") == ["done"]


def test_stop_request_interrupts_startup_steps_and_waits(supervisor: Supervisor) -> None:
    supervisor.ask_to_stop()

    with pytest.raises(Stopped):
        supervisor.run_to_end(shell("migrate", "exec sleep 600"), timeout_s=10)
    with pytest.raises(Stopped):
        supervisor.wait_until(lambda: False, what="nothing", timeout_s=10)


def test_children_stop_in_the_given_order(supervisor: Supervisor, log: RecordingLog) -> None:
    for name in ("postgres", "node", "web"):
        script = "trap 'echo stopped; exit 0' TERM; echo ready; while :; do sleep 0.02; done"
        supervisor.start(shell(name, script))
    step_until(supervisor, lambda: sum(line == "ready" for _, line in log.kept) == 3)
    pids = [one.pid for one in supervisor.running()]

    supervisor.ask_to_stop()
    supervisor.stop(("web", "node", "postgres"))

    assert [name for name, line in log.kept if line == "stopped"] == ["web", "node", "postgres"]
    assert not any(map(processes.is_alive, pids))


def test_child_that_ignores_sigterm_is_killed_after_its_grace_period(
    supervisor: Supervisor, log: RecordingLog
) -> None:
    supervisor.start(shell("a", "trap '' TERM; echo ready; while :; do sleep 0.02; done", patience_s=0.2))
    step_until(supervisor, lambda: log.of("a"))
    pid = supervisor.running()[0].pid

    supervisor.ask_to_stop()
    supervisor.stop(("a",))

    assert not processes.is_alive(pid)
    assert "is killed" in log.of("up")[-1]


def test_children_run_in_their_own_session_so_ctrl_c_misses_them(supervisor: Supervisor) -> None:
    supervisor.start(shell("a", "exec sleep 600"))
    pid = supervisor.running()[0].pid

    assert os.getsid(pid) == pid != os.getsid(0)


def test_spawn_runs_no_python_in_the_forked_child() -> None:
    """It could wait forever for a lock that another thread held at the fork, and the parent would wait too."""
    program = """
import os, signal
from gaia_site.embedded import processes
os.register_at_fork(after_in_child=lambda: os._exit(1))
processes.spawn(["echo", "it ran"], death_signal=signal.SIGKILL).wait()
"""

    assert subprocess.check_output([sys.executable, "-c", program], cwd=ROOT, text=True) == "it ran\n"


def test_child_ends_when_its_parent_is_killed() -> None:
    program = """
import signal, subprocess
from gaia_site.embedded import processes
child = processes.spawn(["sh", "-c", "echo $$; exec sleep 60"], death_signal=signal.SIGTERM, output=subprocess.PIPE)
print(int(child.stdout.readline()), child.pid, flush=True)
signal.raise_signal(signal.SIGKILL)
"""

    done = subprocess.run([sys.executable, "-c", program], cwd=ROOT, capture_output=True, check=False)

    own_pid, pid = map(int, done.stdout.split())
    assert own_pid == pid
    eventually(lambda: not processes.is_alive(pid), "the child to end")


def test_child_does_not_start_if_its_parent_has_already_ended(monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patched:
        patched.setattr(os, "getpid", os.getppid)  # so the child finds itself under another parent
        child = processes.spawn(["echo", "it ran"], death_signal=signal.SIGKILL, output=subprocess.PIPE)

    assert (child.communicate(timeout=20)[0], child.returncode) == (b"", 1)


def test_missing_program_is_named_in_the_log(supervisor: Supervisor, log: RecordingLog) -> None:
    with pytest.raises(PartFailed, match="code 127"):
        supervisor.run_to_end(Part("migrate", "migrate", ("/no/such/program",), {"PATH": ""}), timeout_s=10)

    assert "/no/such/program" in log.of("migrate")[0]


@pytest.mark.parametrize(("before", "must_stop"), [("SIG_DFL", True), ("SIG_IGN", False)])
def test_sighup_requests_a_stop_except_under_nohup(before: str, must_stop: bool) -> None:
    program = f"""
import signal
from gaia_site.embedded.supervisor import Supervisor
signal.signal(signal.SIGHUP, signal.{before})
supervisor = Supervisor(None, lambda: None)
supervisor.listen_to_signals()
signal.raise_signal(signal.SIGHUP)
print(supervisor.must_stop)
"""

    told = subprocess.check_output([sys.executable, "-c", program], cwd=ROOT, text=True)

    assert told == f"{must_stop}\n"


def test_console_drops_lines_on_a_full_disk_and_resumes_afterwards() -> None:
    program = """
import os
from gaia_site.embedded.console import Console
console, room, full = Console(), os.dup(1), os.open("/dev/full", os.O_WRONLY)
for output, line in ((full, "lost"), (room, "kept"), (full, "lost at the end")):
    os.dup2(output, 1)
    console.print_line(line)
"""
    buffered = inherited(("PYTHONUNBUFFERED",))

    told = subprocess.check_output([sys.executable, "-c", program], cwd=ROOT, env=buffered, text=True)

    assert told == "kept\n"
