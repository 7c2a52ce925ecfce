"""Snapshots in a running member: when they are taken, how they are sent, and what the receiver keeps."""

from dataclasses import replace
from functools import partial
from unittest.mock import Mock

import pytest

from coordination.log import identity, members, snapshot, wire
from coordination.log.contract import Unknown
from coordination.log.replica import Replica
from tests.log.machines import Items
from tests.log.test_quorum import entry
from tests.log.test_refusals import FOUNDERS, Wire
from tests.log.test_step import LAST, Following, Leading
from tests.log.world import PowerLost

WITHOUT_N3 = FOUNDERS.without(LAST + 2, "n3")


def with_a_tail(monkeypatch: pytest.MonkeyPatch) -> Following:
    """Return a follower with two acknowledged but uncommitted entries: a command and a membership change."""
    following = Following(monkeypatch)
    tail = [(b"\0open", LAST + 1, 1), entry(WITHOUT_N3)]
    following.hear("n2", 1, wire.AppendEntries(1, LAST, LAST, 1, 2, tail))
    return following


def whole_snapshot(following: Following, index: int, term: int) -> wire.SnapshotChunk:
    """Return a complete snapshot in one chunk, sent by the leader of the term in which the snapshot ends."""
    state = snapshot.Snapshot(index, term, Items().snapshot())
    data = snapshot.encode(state, bytes.fromhex(following.replica.identity.cluster_id))
    return wire.SnapshotChunk(term, index, term, len(data), 0, 3, data, members.encode(FOUNDERS))


@pytest.mark.parametrize(
    ("term", "last_index", "voters"),
    [(1, LAST + 2, {"n2"}), (2, LAST + 1, {"n2", "n3"})],
    ids=["matching tail", "conflicting tail"],
)
def test_installing_a_snapshot_keeps_the_log_tail_only_if_it_matches(
    monkeypatch, term, last_index, voters
) -> None:
    following = with_a_tail(monkeypatch)

    messages = following.hear("n2", term, whole_snapshot(following, LAST + 1, term))

    assert wire.AppendAnswer(LAST + 2, True, 3, True, "") in messages
    assert (following.replica.journal.last_index, set(following.replica._voters)) == (last_index, voters)


def test_restart_discards_a_journal_that_contradicts_the_stored_snapshot(monkeypatch) -> None:
    following = with_a_tail(monkeypatch)
    monkeypatch.setattr(following.replica.journal, "reset", Mock(side_effect=PowerLost))
    with pytest.raises(PowerLost):
        following.hear("n2", 2, whole_snapshot(following, LAST + 1, 2))

    following.restart()

    assert [kept[1:] for kept in following.replica.journal] == [(LAST + 1, 2)]


def test_snapshot_from_a_deposed_leader_is_not_installed(monkeypatch) -> None:
    following = Following(monkeypatch)
    following.hear("n3", 2, wire.AppendEntries(2, LAST, LAST, 1, 1, []))
    before = following.facts()

    following.hear("n2", 1, whole_snapshot(following, 9, 1))

    assert following.facts() == before


def test_proposal_covered_by_an_installed_snapshot_ends_as_unknown(monkeypatch) -> None:
    following = Following(monkeypatch)
    outcomes = following.ask(partial(following.replica.propose, b"ours"))
    following.hear("n2", 1, wire.ForwardAnswer(following.sent_to("n2")[-1].request_id, 0, 9, 1))

    following.hear("n2", 1, whole_snapshot(following, 9, 1))

    assert [type(outcome) for outcome in outcomes] == [Unknown]


def test_snapshot_does_not_persist_an_uncommitted_membership(monkeypatch) -> None:
    following = with_a_tail(monkeypatch)
    following.replica.forceLogCompaction()
    following.replica.step()

    following.hear("n3", 2, wire.AppendEntries(2, LAST, LAST, 1, 1, [(b"\0other", LAST + 1, 2)]))
    following.restart()

    assert following.replica.members.voters == FOUNDERS.voters


def test_snapshot_persists_the_membership_as_of_its_last_entry(monkeypatch) -> None:
    following = with_a_tail(monkeypatch)
    following.hear("n2", 1, wire.AppendEntries(1, LAST + 2, LAST + 2, 1, 3, []))
    following.replica.forceLogCompaction()
    following.replica.step()
    following.replica.journal.reset(LAST + 2, 1)  # as if the segment with that entry had been deleted

    following.restart()

    assert following.replica.members == WITHOUT_N3


@pytest.mark.parametrize(
    ("standing", "term", "is_confirmed"),
    [(identity.MEMBER, 2, True), (identity.JOINING, 2, False), (identity.MEMBER, 1, False)],
    ids=["a member", "a wiped member", "an earlier term"],
)
def test_chunk_request_confirms_the_leader_for_reads_only_from_a_current_voter(
    monkeypatch, standing, term, is_confirmed
) -> None:
    leading = Leading(monkeypatch)
    leading.greeted("n3", standing)
    outcomes = leading.ask(leading.replica.read)

    leading.hear("n3", term, wire.ChunkWanted(LAST, 1, 0, leading.replica._round))

    assert bool(outcomes) is is_confirmed


@pytest.mark.parametrize("has_older", [False, True], ids=["the only one", "the other predates the journal"])
def test_idle_leader_replaces_a_damaged_snapshot_that_a_follower_needs(monkeypatch, has_older) -> None:
    leading = Leading(monkeypatch)
    replica = leading.replica
    for _ in range(1 + has_older):
        leading.ask(partial(replica.propose, b"ours"))
        leading.have_all()
        replica.forceLogCompaction()
        replica.step()
    last = replica.journal.last_index
    replica.journal.reset(last, 2)  # as after installing that snapshot
    leading.disk.files[snapshot.file_name(last, 2)].durable = b"damaged"
    leading.answered("n3", success=False, next_index=2)

    for _ in range(2):
        leading.have_all()
        messages = leading.pass_time(leading.settings.append_period_s * 1.1)

    assert [chunk.index for chunk in messages] == [last]
    (chunk,) = leading.hear("n3", 2, wire.ChunkWanted(last, 2, 0, messages[0].round))
    assert snapshot.decode(chunk.data, replica._cluster_id()).state == leading.machine.snapshot()


def test_journal_growth_past_snapshot_bytes_triggers_one_snapshot(monkeypatch) -> None:
    following = Following(monkeypatch)
    following.replica._settings = replace(following.settings, snapshot_bytes=1000)

    for index, payload in enumerate([bytes(1000), b"small"], start=LAST + 1):
        following.hear("n2", 1, wire.AppendEntries(1, index, index - 1, 1, 2, [(b"\0" + payload, index, 1)]))
        following.replica.step()

        assert following.replica.snapshot_index == LAST + 1


def test_journal_bytes_since_the_snapshot_survive_a_restart(monkeypatch) -> None:
    following = Following(monkeypatch)
    following.replica._settings = replace(following.settings, snapshot_bytes=1000)
    for index, size in enumerate([1000, 1000, 600], start=LAST + 1):
        following.hear("n2", 1, wire.AppendEntries(1, index, index - 1, 1, 2, [(bytes(size), index, 1)]))
        following.replica.step()

    again = Replica(following.settings, following.disk, Wire(), Items(), lambda *_: None)

    assert 600 <= again.journal.bytes_since_compaction <= following.replica.journal.bytes_since_compaction
