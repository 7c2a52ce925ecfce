"""A link on which one message takes longer than the timeouts causes neither elections nor copies of the message."""

import pytest

from coordination.log import identity, wire
from coordination.log.contract import LEADER
from tests.log.test_step import LAST, Following, Leading, propose

PARTS, PART_S = 100, 0.01


def trickle(harness: Following, peer: str) -> list[wire.Message]:
    """Deliver parts of a message from `peer` for a second, and return what was sent back."""
    sent = []
    for _ in range(PARTS):
        harness.replica.partial_frame(peer)
        harness.pass_time(PART_S)
        sent += harness.sent_to(peer)
    return sent


def test_follower_responds_at_the_pace_of_heartbeats_while_a_large_message_arrives(monkeypatch) -> None:
    following = Following(monkeypatch)

    sent = trickle(following, "n2")

    assert {type(message) for message in sent} == {wire.AppendAnswer}
    assert len(sent) == pytest.approx(PARTS * PART_S / following.settings.append_period_s, rel=0.2)


def test_those_responses_keep_the_leader_but_confirm_no_write_and_no_read(monkeypatch) -> None:
    responses = trickle(Following(monkeypatch), "n2")
    leading = Leading(monkeypatch)
    written, read = propose(leading), leading.ask(leading.replica.read)

    for response in responses:
        leading.pass_time(leading.settings.append_period_s)
        leading.hear("n2", 2, response)

    assert (leading.replica.role, written, read) == (LEADER, [], [])


def test_large_message_from_another_follower_postpones_no_election(monkeypatch) -> None:
    assert {type(message) for message in trickle(Following(monkeypatch), "n3")} == {wire.PreVote}


@pytest.mark.parametrize(("standing", "stays"), [(identity.MEMBER, True), (identity.JOINING, False)])
def test_large_message_keeps_a_leader_only_if_its_sender_counts(monkeypatch, standing, stays) -> None:
    leading = Leading(monkeypatch)
    leading.greeted("n3", standing)

    trickle(leading, "n3")

    assert (leading.replica.role == LEADER) is stays


def entries_sent(leading: Leading) -> list[int]:
    """Let a round pass, and return the indexes of the entries that it sends to n3."""
    sent = leading.pass_time(leading.settings.append_period_s * 1.1)
    return [index for message in sent for _, index, _ in message.entries]


def test_rejections_of_messages_in_flight_cause_one_resend_and_a_later_one_another(monkeypatch) -> None:
    leading = Leading(monkeypatch)
    rejection = {"success": False, "next_index": LAST}
    in_flight = leading.replica._round

    leading.answered("n3", round=in_flight - 1, **rejection)
    resent = entries_sent(leading)
    assert resent[0] == LAST

    leading.answered("n3", round=in_flight, **rejection)
    assert entries_sent(leading) == []

    leading.answered("n3", **rejection)
    assert entries_sent(leading) == resent


def test_entries_in_flight_are_resent_on_a_new_connection_but_not_for_another_greeting(monkeypatch) -> None:
    """A follower greets again whenever its membership changes, as it does while it catches up."""
    leading = Leading(monkeypatch)
    leading.answered("n3")
    propose(leading)

    leading.greeted("n3")
    assert entries_sent(leading) == []

    leading.replica.link_down("n3")
    leading.greeted("n3")
    assert entries_sent(leading) == [leading.replica.journal.last_index]


@pytest.mark.parametrize("has_acknowledged", [False, True])
def test_returning_follower_is_offered_the_journal_before_a_snapshot(monkeypatch, has_acknowledged) -> None:
    leading = Leading(monkeypatch)
    journal = leading.replica.journal
    if has_acknowledged:
        leading.answered("n3")
    propose(leading)
    leading.answered("n2")
    journal.reset(journal.last_index, 2)
    propose(leading)

    leading.replica.link_down("n3")
    leading.greeted("n3")

    assert entries_sent(leading) == [journal.last_index]


class Offering(Leading):
    """A leader whose follower n3 needs a snapshot."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        super().__init__(monkeypatch)
        self.replica.forceLogCompaction()
        self.replica.step()
        self.replica.journal.reset(self.replica.snapshot_index, 2)
        self.answered("n3", success=False, next_index=2)

    def heartbeat(self) -> wire.SnapshotChunk:
        self.answered("n2")
        (chunk,) = self.pass_time(self.settings.append_period_s * 1.1)
        return chunk

    def wants(self, offset: int, *, after: wire.SnapshotChunk) -> list[int]:
        """Have n3 respond to the chunk `after`, and return the offsets of the data that it gets."""
        wanted = wire.ChunkWanted(after.index, after.snapshot_term, offset, after.round)
        return [chunk.offset for chunk in self.hear("n3", 2, wanted) if chunk.data]


def test_chunk_in_flight_is_not_sent_again_however_long_it_takes(monkeypatch) -> None:
    offering = Offering(monkeypatch)
    first, second = offering.heartbeat(), offering.heartbeat()

    assert offering.wants(0, after=first) == [0]
    assert offering.wants(0, after=second) == []
    assert not any(offering.heartbeat().data for _ in range(100))


def test_chunk_is_sent_again_if_it_is_still_wanted_after_a_later_heartbeat(monkeypatch) -> None:
    """A follower drops messages while its disk is full."""
    offering = Offering(monkeypatch)
    offering.wants(0, after=offering.heartbeat())

    assert offering.wants(0, after=offering.heartbeat()) == [0]


def test_transfer_resumes_where_the_follower_is_without_sending_the_beginning(monkeypatch) -> None:
    offering = Offering(monkeypatch)
    offer = offering.heartbeat()

    assert (offer.data, offering.wants(10, after=offer)) == (b"", [10])
