"""Leases follow the leader's monotonic clock: neither a paused leader nor a wall-clock jump expires one."""

import os
import signal
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Self

import pytest

from coordination.errors import CoordinationError
from coordination.log.client import NodeClient
from coordination.machine import codec, commands
from coordination.machine.commands import Tick
from coordination.machine.outcomes import Accepted
from coordination.machine.state import Snapshot
from coordination.node.duties.delays import DELAY_PAUSE_S, UNCOUNTED_MS_MIN
from tests.cluster import Cluster
from tests.machine.driver import STAMP_MS, MachineDriver
from tests.polling import eventually

HOUR_MS = 3_600_000
LEASE_S = 3.0
STOPPED_S = float(os.environ.get("GAIA_STOPPED_S", 2 * LEASE_S))
"""How long nodes are paused. `make soak` sets it to a minute."""
NODE_WITH_SETTABLE_CLOCK = """
import os, pathlib, runpy, sys, time

def set_time_ns(time_ns=time.time_ns):
    return time_ns() + int(pathlib.Path(os.environ["OFFSET_MS_FILE"]).read_text()) * 1_000_000

time.time_ns, time.time = set_time_ns, lambda: set_time_ns() / 1e9
sys.argv = ["manage.py", "raft_node"]
runpy.run_path("manage.py", run_name="__main__")
"""


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    """Three nodes with a tenth of the default lease."""
    settings = {"SESSION_LEASE_TIMEOUT": f"{LEASE_S:.0f}s", "SESSION_HEARTBEAT_INTERVAL": "1s"}
    cluster = Cluster(3, database_url=None, extra=settings)
    try:
        cluster.start()
        yield cluster
    finally:
        cluster.close()


def register(client: NodeClient, name: str) -> int:
    (outcome,) = client.submit(
        [commands.SessionRegister(session_name=name, session_id=f"id-{name}", request_id=name.encode()[:16])]
    )
    assert isinstance(outcome, Accepted), outcome
    return outcome.value.lease_token


def status_of(client: NodeClient, name: str) -> str:
    found = codec.decode_snapshot(client.state()).sessions
    # The responding node may lag slightly behind the one that accepted the registration.
    return next((str(session.status) for session in found if session.session_name == name), "not seen yet")


class Heartbeater:
    """A thread that sends one session's heartbeats to whichever node responds, as an agent does."""

    def __init__(self, client: NodeClient, name: str, token: int) -> None:
        self._client, self._name, self._token = client, name, token
        self._is_over = threading.Event()
        self.refused: list[object] = []
        self.accepted = 0
        self._thread = threading.Thread(target=self._beat, daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._is_over.set()
        self._thread.join(20)

    def _beat(self) -> None:
        while not self._is_over.wait(0.5):
            try:
                (outcome,) = self._client.submit(
                    [commands.SessionHeartbeat(session_name=self._name, lease_token=self._token)]
                )
            except CoordinationError:
                continue
            if isinstance(outcome, Accepted):
                self.accepted += 1
            else:
                self.refused.append(outcome)


def test_leader_paused_for_longer_than_a_lease_expires_no_healthy_session(cluster):
    leader = cluster.leader()
    others = [node for node in cluster.nodes if node is not leader]
    name = "through-the-stop"
    token = register(cluster.client(), name)
    with Heartbeater(cluster.client(*others), name, token) as heartbeater:
        leader.signal(signal.SIGSTOP)
        try:
            eventually(lambda: _leads(cluster, others), "another leader", 20)
            until = time.monotonic() + STOPPED_S
            eventually(lambda: time.monotonic() > until, "the end of the stop", STOPPED_S + 5)
        finally:
            leader.signal(signal.SIGCONT)
        cluster.wait_until_ready()
        eventually(lambda: status_of(cluster.client(leader), name) == "idle", what="it at the old leader")
        assert heartbeater.refused == []

    assert status_of(cluster.client(*others), name) == "idle"


def _leads(cluster: Cluster, nodes: list) -> bool:
    seen = cluster.client(*nodes).status_of_each()
    return any(status and status["role"] == "leader" for status in seen.values())


def test_whole_cluster_paused_for_longer_than_a_lease_expires_no_session(cluster):
    name = "all-stood-still"
    token = register(cluster.client(), name)
    for node in cluster.nodes:
        node.signal(signal.SIGSTOP)
    until = time.monotonic() + STOPPED_S
    try:
        eventually(lambda: time.monotonic() > until, "the end of the stop", STOPPED_S + 5)
    finally:
        for node in cluster.nodes:
            node.signal(signal.SIGCONT)

    with Heartbeater(cluster.client(), name, token) as heartbeater:
        cluster.wait_until_ready()
        eventually(lambda: heartbeater.accepted >= 2 or heartbeater.refused, "heartbeats after the pause", 30)
        eventually(lambda: status_of(cluster.client(), name) == "idle", what="its session")
        assert heartbeater.refused == []


def test_pause_of_a_leader_that_keeps_its_term_is_taken_off_a_delayed_task():
    lone = Cluster(1, database_url=None)

    def clock_and_due_ms() -> tuple[int, int]:
        snapshot = codec.decode_snapshot(lone.client().state())
        return snapshot.clock_ms, snapshot.tasks[0].run_after_ms

    try:
        lone.start()
        spec = commands.TaskSpec(task_type="nightly")
        lone.client().submit([commands.TaskEnqueue(task_id="t", spec=spec, delay_ms=HOUR_MS)])
        enqueued_ms, due_ms = clock_and_due_ms()
        eventually(lambda: clock_and_due_ms()[0] > enqueued_ms + 3_000 * DELAY_PAUSE_S, "the duty's reading")
        lone.leader().signal(signal.SIGSTOP)
        until = time.monotonic() + UNCOUNTED_MS_MIN / 1000 + 2
        try:
            eventually(lambda: time.monotonic() > until, "the end of the stop", 20)
        finally:
            lone.nodes[0].signal(signal.SIGCONT)

        eventually(lambda: clock_and_due_ms()[1] <= due_ms - UNCOUNTED_MS_MIN, "a shorter wait")
    finally:
        lone.close()


def test_session_without_heartbeats_expires(cluster):
    name = "silent"
    register(cluster.client(), name)

    eventually(lambda: status_of(cluster.client(), name) == "offline", "its end", 10 * LEASE_S)


def test_leader_whose_wall_clock_jumps_by_hours_keeps_logical_time_at_its_pace(tmp_path: Path):
    offset = tmp_path / "offset"
    offset.write_text("0")
    lone = Cluster(1, database_url=None, extra={"OFFSET_MS_FILE": str(offset), "SESSION_LEASE_TIMEOUT": "5m"})
    lone.nodes[0].arguments = ("-c", NODE_WITH_SETTABLE_CLOCK)

    def state() -> Snapshot:
        return codec.decode_snapshot(lone.client().state())

    try:
        lone.start()
        register(lone.client(), "ann")
        for offset_ms in (5 * HOUR_MS, -9 * HOUR_MS):
            before_ms = state().clock_ms
            (tmp_path / "next").write_text(str(offset_ms))
            (tmp_path / "next").rename(offset)

            eventually(lambda since_ms=before_ms: state().clock_ms > since_ms + 1_500, "further ticks", 30)

        assert state().stamp_ms > time.time() * 1000 + 4 * HOUR_MS, "the node has read the clock that was set"
        assert status_of(lone.client(), "ann") == "idle"
    finally:
        lone.close()


def test_wall_clock_jumps_of_hours_change_no_deadline():
    """Stamps are only for display. The state machine's clock advances by ticks alone."""
    driver = MachineDriver(max_elapsed_ms=60_000)
    driver.submit(Tick(elapsed_ms=0, term=1))
    token = driver.register("ann")
    driver.submit(commands.LockAcquire(lock_key="k", owner_id="me", ttl_ms=25_000))
    before = driver.machine.state.clock_ms
    for jump_ms in (5 * HOUR_MS, -9 * HOUR_MS, 100 * HOUR_MS):
        driver.stamp_ms = STAMP_MS + jump_ms
        driver.submit(Tick(elapsed_ms=1_000, term=1))

    state = driver.machine.state
    assert state.clock_ms == before + 3_000
    assert str(state.sessions["id-ann"].status) == "idle"
    assert state.sessions["id-ann"].lease_token == token
    assert "k" in state.locks
    driver.submit(Tick(elapsed_ms=23_000, term=1))
    assert "k" not in driver.machine.state.locks
