"""Deliberate bugs for mutation testing of the cluster simulation.

Each function patches the production code to break one guarantee. A mutation that goes unnoticed shows a blind
spot in the simulation.
"""

from collections.abc import Callable

import pytest
from pysyncobj.node import Node

from coordination.log import identity, journal, reads, wire
from coordination.log.journal import CHECKED, OVERHEAD_BYTES, PREFIX, Journal, Record
from coordination.log.members import Members
from coordination.log.outbox import Outbox
from coordination.log.replica import Replica
from coordination.log.waiting import PendingRequest
from coordination.machine.rules import locks, tasks
from coordination.machine.state import State
from tests.log.world import SimFile

type Mutation = Callable[[pytest.MonkeyPatch], None]


def skip_sync(patch: pytest.MonkeyPatch) -> None:
    """Make a sync leave its data volatile."""
    patch.setattr(SimFile, "sync", lambda self: self._disk.operation())


def answer_before_sync(patch: pytest.MonkeyPatch) -> None:
    """Send messages that must wait for the journal's sync before that sync."""
    patch.setattr(Outbox, "flush_early", lambda self: Outbox.flush(self) if self._late else None)

    def flush(self: Outbox) -> None:
        waiting, self._early, self._late = self._early + self._late, [], []
        self._transmit(waiting)

    patch.setattr(Outbox, "flush", flush)


def _after_recovery(patch: pytest.MonkeyPatch, forget: Callable[[Journal], None]) -> None:
    recover = Journal._recover

    def recover_and_forget(self: Journal) -> None:
        recover(self)
        forget(self)

    patch.setattr(Journal, "_recover", recover_and_forget)


def forget_vote(patch: pytest.MonkeyPatch) -> None:
    _after_recovery(patch, lambda found: setattr(found, "_voted_for", None))


def forget_term(patch: pytest.MonkeyPatch) -> None:
    def forget(found: Journal) -> None:
        found._term, found._voted_for = 0, None

    _after_recovery(patch, forget)


def ignore_crc(patch: pytest.MonkeyPatch) -> None:
    """Accept journal records with bad checksums, and unfinished batches, during recovery."""

    def read_anything(data: bytes, at: int) -> Record | None:
        if len(data) - at < OVERHEAD_BYTES:
            return None
        _, body_bytes, _ = PREFIX.unpack_from(data, at)
        batch, kind, index, term = CHECKED.unpack_from(data, at + PREFIX.size)
        end = at + OVERHEAD_BYTES + body_bytes
        return Record(
            batch,
            kind,
            index,
            term,
            data[at + OVERHEAD_BYTES : end].ljust(body_bytes, b"0"),
            min(end, len(data)),
        )

    def take_unfinished(data: bytes) -> list[list[Record]]:
        batches: list[list[Record]] = [[]]
        at = 0
        while (record := read_anything(data, at)) is not None:
            batches[-1].append(record)
            at = record.end
            if record.kind == journal.END:
                batches.append([])
        return [batch for batch in batches if batch]

    patch.setattr(journal, "read_batches", take_unfinished)


def keep_conflicts(patch: pytest.MonkeyPatch) -> None:
    """Make a follower keep entries that conflict with its leader's."""

    def take(self: Replica, entries: list[tuple[bytes, int, int]], matched: int) -> int:
        for command, index, term in entries:
            if index > self.journal.last_index:
                self.journal.add(command, index, term)
            matched = max(matched, index)
        return matched

    patch.setattr(Replica, "_take", take)


def cut_always(patch: pytest.MonkeyPatch) -> None:
    """Make a follower truncate its log on every append, even without a conflict."""
    take = Replica._take

    def cut_and_take(self: Replica, entries: list[tuple[bytes, int, int]], matched: int) -> int:
        if matched < self.journal.last_index:
            self.journal.cut_from(matched + 1)
        return take(self, entries, matched)

    patch.setattr(Replica, "_take", cut_and_take)


def commit_old_term(patch: pytest.MonkeyPatch) -> None:
    """Commit any entry that a majority holds, even one from an older term."""
    tick = Replica._onTick

    def commit_and_tick(self: Replica, wait_s: float = 0.0) -> None:
        if self._isLeader():
            held = sorted([self._match[node] for node in self._nodes.values()] + [self.journal.last_index])
            self._commit = max(self._commit, held[(len(held) - 1) // 2])
        tick(self, wait_s)

    patch.setattr(Replica, "_onTick", commit_and_tick)


def commit_alone(patch: pytest.MonkeyPatch) -> None:
    """Make the leader commit entries without waiting for a majority."""
    tick = Replica._onTick

    def commit_and_tick(self: Replica, wait_s: float = 0.0) -> None:
        if self._isLeader():
            self._commit = self.journal.last_index
        tick(self, wait_s)

    patch.setattr(Replica, "_onTick", commit_and_tick)


def stale_answer(patch: pytest.MonkeyPatch) -> None:
    """Treat an acknowledgement from an old term as current."""
    on_answer = Replica._on_append_answer
    patch.setattr(
        Replica,
        "_on_append_answer",
        lambda self, node, _, message: on_answer(self, node, self.raftCurrentTerm, message),
    )


def trust_chunk_commit(patch: pytest.MonkeyPatch) -> None:
    """Advance the commit index to that of an incoming snapshot before it is installed."""
    on_chunk = Replica._on_chunk

    def trust(self: Replica, node: object, term: int, message: wire.SnapshotChunk) -> None:
        self._commit = max(self._commit, min(message.index, self.journal.last_index))
        on_chunk(self, node, term, message)

    patch.setattr(Replica, "_on_chunk", trust)


def clear_tail(patch: pytest.MonkeyPatch) -> None:
    """Discard the journal entries after the snapshot on restart."""
    recover = Replica._recover_snapshot

    def recover_and_clear(self: Replica) -> object:
        newest = recover(self)
        if newest is not None:
            self.journal.reset(newest.index, newest.term)
        return newest

    patch.setattr(Replica, "_recover_snapshot", recover_and_clear)


def vote_without_log_check(patch: pytest.MonkeyPatch) -> None:
    """Grant votes without checking that the candidate's log is up to date."""

    def ignoring_log_position(handler: Callable[..., None]) -> Callable[..., None]:
        def handle(self: Replica, node: object, term: int, message: wire.RequestVote | wire.PreVote) -> None:
            if isinstance(message, wire.RequestVote):
                better: wire.Message = wire.RequestVote(message.term, 1 << 40, 1 << 40, message.transfer)
            else:
                better = wire.PreVote(message.term, 1 << 40, 1 << 40)
            handler(self, node, term, better)

        return handle

    patch.setattr(Replica, "_on_request_vote", ignoring_log_position(Replica._on_request_vote))
    patch.setattr(Replica, "_on_pre_vote", ignoring_log_position(Replica._on_pre_vote))


def count_the_wiped(patch: pytest.MonkeyPatch) -> None:
    """Let a wiped member vote before it has been admitted again."""
    patch.setattr(identity.Identity, "votes", property(lambda self: self.standing != identity.NEW))


def trust_older_copy(patch: pytest.MonkeyPatch) -> None:
    """Ignore the leader's evidence that this directory has lost acknowledged entries."""
    patch.setattr(Replica, "_rejoin_if_entries_lost", lambda *_: None)


def admit_at_once(patch: pytest.MonkeyPatch) -> None:
    """Make a wiped member act as a founder although its peers already have a history."""
    find = Replica._bootstrap_or_join

    def found(self: Replica) -> None:
        find(self)
        if self.identity.standing == identity.JOINING:
            self._become(identity.MEMBER, self.identity.cluster_id)

    patch.setattr(Replica, "_bootstrap_or_join", found)


def admit_a_majority(patch: pytest.MonkeyPatch) -> None:
    """Leave wiped members out of the confirmation for an admission, even if they are a majority."""
    is_confirmed = Replica._is_confirmed

    def confirmed(self: Replica, joining: Node) -> bool:
        joiners = self._leader_state.joiners
        asked = max(joiner.asked_round for joiner in joiners.values())
        rest = self._others - joiners.keys()
        return is_confirmed(self, joining) or all(
            self._leader_state.acked_round.get(o, 0) >= asked for o in rest
        )

    patch.setattr(Replica, "_is_confirmed", confirmed)


def confirm_for_one(patch: pytest.MonkeyPatch) -> None:
    """Accept confirmations from after this joiner arrived, instead of after the last joiner arrived."""

    def confirmed(self: Replica, joining: Node) -> bool:
        joiners = self._leader_state.joiners
        rest = self._others - joiners.keys()
        is_minority = 2 * len(joiners.keys() & self._others) <= len(self._voters) + 1
        return is_minority and all(
            self._leader_state.acked_round.get(o, 0) >= joiners[joining].asked_round for o in rest
        )

    patch.setattr(Replica, "_is_confirmed", confirmed)


def apply_twice(patch: pytest.MonkeyPatch) -> None:
    apply = Replica._SyncObj__doApplyCommand

    def apply_again(self: Replica, command: bytes) -> object:
        result = apply(self, command)
        return apply(self, command) if self._applied % 50 == 49 else result

    patch.setattr(Replica, "_SyncObj__doApplyCommand", apply_again)


def read_without_round(patch: pytest.MonkeyPatch) -> None:
    """Serve linearizable reads without confirming leadership with a majority."""
    make = reads.Read
    patch.setattr(reads, "Read", lambda _, *rest: make(0, *rest))


def call_discarded_applied(patch: pytest.MonkeyPatch) -> None:
    """Report a command as committed when another leader's entry took its index."""

    class Same(int):
        def __eq__(self, other: object) -> bool:
            return True

        def __hash__(self) -> int:
            return int.__hash__(self)

    apply = Replica._apply_committed

    def confuse(self: Replica) -> None:
        for at, callbacks in self._waiting_commit.items():
            self._waiting_commit[at] = [(Same(term), callback) for term, callback in callbacks]
        apply(self)

    patch.setattr(Replica, "_apply_committed", confuse)


def forget_snapshot_before_journal(patch: pytest.MonkeyPatch) -> None:
    """Compact the journal before the snapshot that replaces it is stored."""
    compact = Replica._compact

    def cut_first(self: Replica, index: int) -> None:
        self.journal.drop_before(index)
        compact(self, index)

    patch.setattr(Replica, "_compact", cut_first)


def count_uncounted(patch: pytest.MonkeyPatch) -> None:
    """Make the leader count acknowledgements from members that have not been admitted."""
    on_answer = Replica._on_append_answer

    def count(self: Replica, node: object, term: int, message: wire.AppendAnswer) -> None:
        on_answer(
            self, node, term, wire.AppendAnswer(message.next_index, message.success, message.round, True, "")
        )

    patch.setattr(Replica, "_on_append_answer", count)


def count_learners(patch: pytest.MonkeyPatch) -> None:
    """Let learners vote and count towards majorities."""
    patch.setattr(Members, "voters", property(lambda self: frozenset(member.id for member in self.configs)))
    count_the_wiped(patch)


def change_before_own_entry(patch: pytest.MonkeyPatch) -> None:
    """Let a new leader change the membership before it has committed an entry of its own term."""
    why_blocked = Replica._why_change_blocked

    def without_own_entry(self: Replica) -> str:
        noop, self._noop = self._noop, 0
        try:
            return why_blocked(self)
        finally:
            self._noop = noop

    patch.setattr(Replica, "_why_change_blocked", without_own_entry)


def two_changes_at_once(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Replica, "_why_change_blocked", lambda self: "")


def forget_members_at_restart(patch: pytest.MonkeyPatch) -> None:
    """Ignore the journal's membership entries after a restart."""
    recover = Replica._recover_members

    def recover_and_forget(self: Replica) -> None:
        recover(self)
        del self._memberships[1:]

    patch.setattr(Replica, "_recover_members", recover_and_forget)


def forget_members_in_snapshots(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Replica, "_persist_members_at", lambda self, index: None)


def keep_cut_members(patch: pytest.MonkeyPatch) -> None:
    """Keep a membership in effect after its entry was truncated from the journal."""
    patch.setattr(Replica, "_truncate_memberships", lambda self, index: None)


def hear_strangers(patch: pytest.MonkeyPatch) -> None:
    """Accept messages from any peer that has sent a greeting, member or not."""
    patch.setattr(Replica, "_accepts", lambda self, node: node in self._greeted)


def later_by_index(patch: pytest.MonkeyPatch) -> None:
    """Order memberships by log index alone, ignoring their terms."""
    patch.setattr(Members, "place", property(lambda self: (0, self.index)))


def remove_oneself(patch: pytest.MonkeyPatch) -> None:
    """Make a leader remove itself without transferring leadership, while still counting itself."""

    def leave(self: Replica, waiting: PendingRequest) -> None:
        held = self.members.without(self.journal.last_index + 1, self.identity.node_id)
        self._propose_members(held, waiting)

    patch.setattr(Replica, "_transfer_and_leave", leave)


def accept_stale_token(patch: pytest.MonkeyPatch) -> None:
    """Accept any claim token for a claimed task, including a stale one."""
    held = tasks._claimed_task

    def held_with_any_token(state: State, task_id: str, claim_token: int) -> object:
        task = state.tasks.get(task_id)
        return task if task is not None and task.claim is not None else held(state, task_id, claim_token)

    patch.setattr(tasks, "_claimed_task", held_with_any_token)


def grant_held_lock(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(locks, "_is_left_over", lambda state, lock: True)


MUTATIONS: dict[str, Mutation] = {
    mutation.__name__: mutation
    for mutation in (
        skip_sync,
        answer_before_sync,
        forget_vote,
        forget_term,
        ignore_crc,
        keep_conflicts,
        cut_always,
        commit_old_term,
        commit_alone,
        stale_answer,
        trust_chunk_commit,
        clear_tail,
        vote_without_log_check,
        count_the_wiped,
        trust_older_copy,
        admit_at_once,
        admit_a_majority,
        confirm_for_one,
        apply_twice,
        read_without_round,
        call_discarded_applied,
        forget_snapshot_before_journal,
        count_uncounted,
        count_learners,
        change_before_own_entry,
        two_changes_at_once,
        forget_members_at_restart,
        forget_members_in_snapshots,
        keep_cut_members,
        hear_strangers,
        later_by_index,
        remove_oneself,
        accept_stale_token,
        grant_held_lock,
    )
}
