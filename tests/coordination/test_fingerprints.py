"""State fingerprints, which running members compare to detect and name a member that has diverged."""

from collections.abc import Iterator

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordination import services
from coordination.machine import codec
from coordination.machine.commands import Batch, LockAcquire, SessionRegister, Tick
from coordination.machine.fingerprint import PERIOD_MS, Fingerprint, diverged_groups
from coordination.machine.policy import Policy
from coordination.node.replica import Replica
from tests.cluster import Cluster
from tests.polling import eventually


def entry(number: int, stamp_ms: int) -> bytes:
    """Return a log entry that registers a new session and changes a lock's expiry."""
    commands = [
        SessionRegister(session_id=f"s{number}", session_name=f"agent/{number}"),
        LockAcquire(lock_key="main", owner_id="me", ttl_ms=1_000 + number),
    ]
    return codec.encode_batch(Batch(stamp_ms=stamp_ms, commands=commands))


def compared() -> Replica:
    return Replica(Policy(), is_compared=True)


@given(st.lists(st.integers(0, 4 * PERIOD_MS), min_size=1, max_size=12), st.data())
def test_fingerprint_does_not_depend_on_timing_or_on_the_starting_snapshot(stamps, data):
    """Stamps can go backwards, because they come from several nodes' clocks."""
    log = [entry(number, PERIOD_MS + stamp_ms) for number, stamp_ms in enumerate(stamps)]
    restored_at = data.draw(st.integers(0, len(log)))
    prompt, late, restored = compared(), compared(), compared()

    for number, payload in enumerate(log):
        if number == restored_at:
            restored.restore(prompt.encoded())
        for replica in (prompt, late, *([restored] if number >= restored_at else [])):
            replica.apply(payload)
        prompt.take_fingerprint()
    late.take_fingerprint()
    restored.take_fingerprint()

    assert prompt.fingerprint is not None
    assert late.fingerprint == prompt.fingerprint
    assert restored.fingerprint in (None, prompt.fingerprint)
    assert late.read(lambda state: state.captures) == []


def test_diverged_state_is_detected_in_the_next_fingerprint_period():
    nodes = {node_id: compared() for node_id in ("n1", "n2", "n3")}

    def after(payload: bytes) -> list[list[str]]:
        for replica in nodes.values():
            replica.apply(payload)
            replica.take_fingerprint()
        return diverged_groups({node_id: replica.fingerprint for node_id, replica in nodes.items()})

    assert after(entry(0, PERIOD_MS)) == []
    with nodes["n1"].reading() as state:
        state.sessions["s0"].tasks_completed ^= 1

    assert after(entry(1, 2 * PERIOD_MS - 1)) == []
    assert after(entry(2, 2 * PERIOD_MS)) == [["n2", "n3"], ["n1"]]


def test_divergence_is_detected_while_stamps_are_frozen_after_a_clock_was_ahead():
    ahead, other = compared(), compared()
    tick = codec.encode_batch(Batch(stamp_ms=PERIOD_MS, commands=[Tick(elapsed_ms=500, term=1)]))
    for replica in (ahead, other):
        replica.apply(entry(0, 1_000 * PERIOD_MS))
        replica.take_fingerprint()
    before = ahead.fingerprint
    with other.reading() as state:
        state.sessions["s0"].tasks_completed ^= 1

    for replica in (ahead, other):
        while replica.read(lambda state: state.clock_ms) < PERIOD_MS:
            replica.apply(tick)
        replica.take_fingerprint()

    assert diverged_groups({"n1": ahead.fingerprint, "n2": other.fingerprint}) == [["n1"], ["n2"]]
    assert diverged_groups({"n1": ahead.fingerprint, "late": before}) == []


@pytest.mark.parametrize(
    ("other", "trouble"),
    [
        (Fingerprint("a", 5, 1), ""),
        (Fingerprint("a", 5, 2), "the nodes' states differ: n0 against n1"),
        (Fingerprint("a", 6, 2), ""),
        (Fingerprint("b", 5, 2), ""),
        (None, ""),
    ],
    ids=["equal", "different", "of a later entry", "of another version", "none yet"],
)
def test_status_reports_only_comparable_fingerprints_that_differ(live_node, monkeypatch, other, trouble):
    client = services.cluster.node_client()
    seen = client.status() | {"stuck_s": 0.0}
    first = seen | {"node_id": "n0", "fingerprint": ["a", 5, 1]}
    second = seen | {"node_id": "n1", "fingerprint": other and list(other)}
    monkeypatch.setattr(client, "statuses", lambda: {"n0": first, "n1": second})

    assert services.cluster_status().trouble == trouble


@pytest.fixture
def unlike() -> Iterator[Cluster]:
    """Three nodes, each configured with a different lease timeout."""
    cluster = Cluster(3, database_url=None)
    for number, node in enumerate(cluster.nodes):
        node.environment["SESSION_LEASE_TIMEOUT"] = f"{40 + number}s"
    try:
        yield cluster.start()
    finally:
        cluster.close()


def test_nodes_with_different_settings_reach_the_same_state(unlike):
    def comparable() -> dict[str, Fingerprint] | None:
        seen = [status["fingerprint"] for status in unlike.client().status_of_each().values() if status]
        is_whole = len(seen) == 3 and all(seen) and len({stamp_ms for _, stamp_ms, _ in seen}) == 1
        return {f"n{number}": Fingerprint(*one) for number, one in enumerate(seen)} if is_whole else None

    assert diverged_groups(eventually(comparable, what="a fingerprint of each")) == []
