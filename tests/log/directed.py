"""Scripted scenarios for the simulated cluster, covering cases that random faults rarely or never reach.

Each scenario's docstring names the hazard it sets up. `play` runs one and checks the cluster's guarantees.
"""

import contextlib
from collections.abc import Callable

from coordination.log import wire
from coordination.log.contract import JOINING, REMOVED, Committed
from coordination.log.replica import Replica
from coordination.log.replication import FEED_BYTES
from tests.log.world import TICK_S, PowerLost, World

HELD_S = 1000.0


def begin(world: World) -> None:
    """Wait until there is a leader and all members are admitted.

    Also disable the timeout after which an isolated leader steps down, so that scenarios can use stale
    leaders.
    """
    world.until(lambda: world.leader() is not None and all(map(world.is_admitted, world.names)))
    world.run(0.5)
    for name in world.names:
        world.members[name].live.conf.leaderFallbackTimeout = HELD_S


def elect(world: World, wanted: str, settle: float = 0.5, silent: tuple[str, ...] = ()) -> None:
    """Make `wanted` the leader of a new term. Once it leads, its messages to `silent` are blocked."""
    replica = world.members[wanted].live
    replica.conf.leaderFallbackTimeout = HELD_S
    for attempt in range(200):
        if replica._isLeader():
            break
        suppress_elections(world, *(name for name in world.alive() if name != wanted))
        if attempt % 8 == 0:
            campaign(world, wanted)
        world.run(TICK_S)
    assert replica._isLeader(), f"{wanted} could not be elected"
    world.block(wanted, *silent)
    world.run(settle)


def campaign(world: World, name: str) -> None:
    """Make `name` start an election that the others do not refuse even though their leader is alive."""
    replica = world.members[name].live
    replica._transferring = replica.campaigns_by_transfer = True
    replica._campaign()


def suppress_elections(world: World, *names: str) -> None:
    """Keep these members from starting elections on their own."""
    for name in names:
        world.members[name].live._deadline = world.now + HELD_S


def expire_election_timers(world: World, *names: str) -> None:
    """Expire these members' election timeouts, so that they ask for votes on their next step."""
    for name in names:
        replica = world.members[name].live
        replica._heard = -HELD_S
        replica._deadline = -HELD_S


def propose(world: World, name: str, count: int) -> None:
    for _ in range(count):
        world.propose(name)


def step(world: World, *names: str) -> None:
    world.now += 0.001
    for name in names:
        world.step(name)


def messages(world: World, source: str, target: str) -> list[wire.Message]:
    return [wire.decode(frame).message for frame in world.pending(source, target)]


def compaction_window(world: World) -> None:
    """A follower loses power between storing a snapshot and compacting its journal.

    The entries after the snapshot must survive.
    """
    begin(world)
    elect(world, "n1")
    world.cut("n3", "n1", "n2")
    propose(world, "n1", 10)
    world.until(lambda: len(world.acked) == 10)
    world.run(0.3)
    propose(world, "n1", 10)  # acknowledged below, but n2 never learns that they are committed
    world.run(TICK_S)
    world.run(TICK_S)
    world.block("n1", "n2")
    world.until(lambda: len(world.acked) == 20)
    world.members["n2"].live.forceLogCompaction()
    world.members["n2"].disk.crash_in = 3  # the writes are: membership, snapshot, journal
    step(world, "n2")
    world.kill("n2")
    world.kill("n1")
    world.start("n2")
    world.heal("n3", "n1", "n2")
    world.run(4.0)
    world.restart("n1")


def stale_acknowledgement(world: World) -> None:
    """A long-delayed acknowledgement from an old term reaches the same leader after its re-election.

    Five members.
    """
    old, follower, rest = "n1", "n5", ("n2", "n3", "n4")
    begin(world)
    elect(world, old)
    world.block(old, *rest)
    world.block(follower, old)
    propose(world, old, 8)
    world.run(0.2)  # n5 has eight entries more than the rest; its acknowledgements are held back
    world.cut(old, *rest)
    elect(world, "n2")
    world.run(0.5)  # n5's tail is replaced
    world.heal(old, *rest)
    world.run(0.5)  # so is the old leader's
    world.block("n2", old)
    world.block(old, follower)
    elect(world, old, 0.0)
    world.cut(old, "n3", "n2")
    world.run(0.05)
    propose(world, old, 5)
    world.run(0.1)  # only n4 has them
    world.release(follower, old)
    world.run(0.1)
    world.kill(old)
    world.kill("n4")
    world.heal("n2", "n3", follower)
    world.heal("n3", follower)
    expire_election_timers(world, "n2", "n3", follower)
    world.run(4.0)
    world.restart(old)
    world.restart("n4")


def new_leader_resends(world: World) -> None:
    """A new leader resends entries that were committed without the follower knowing. It must not truncate them."""
    begin(world)
    elect(world, "n1")
    suppress_elections(world, "n2", "n3")
    world.cut("n1", "n2", "n3")
    propose(world, "n1", 20)
    world.run(0.1)
    world.release("n1", "n2")
    step(world, "n2")
    world.release("n2", "n1")
    suppress_elections(world, "n2")
    propose(world, "n1", 1)  # n2 lacks this entry, so it will reject the next term's first message
    world.run(0.1)
    world.kill("n1")
    world.start("n1")
    world.cut("n3", "n2")
    world.heal("n1", "n2")
    suppress_elections(world, *world.names)
    elect(world, "n1", 0.0, silent=("n2",))
    world.release("n1", "n2")
    world.run(0.1)
    while not messages(world, "n1", "n2")[0].entries:
        world.release("n1", "n2", 1)
    world.release("n1", "n2", 1)  # the first of the resent messages
    step(world, "n2")
    world.kill("n1")
    world.heal("n3", "n2")
    expire_election_timers(world, "n2", "n3")
    world.run(4.0)
    world.heal("n1", "n2", "n3")
    world.restart("n1")


def answer_rolls_back(world: World) -> None:
    """An early acknowledgement must not make the leader resend entries in flight, nor a resend truncate any."""
    begin(world)
    elect(world, "n1")
    world.cut("n3", "n1", "n2")
    world.run(0.1)
    world.cut("n1", "n2")
    suppress_elections(world, "n2", "n3")
    world.release("n1", "n2")
    world.release("n2", "n1")
    for count in (2, 20):
        propose(world, "n1", count)
        world.run(0.06)
        world.release("n1", "n2")
        step(world, "n2")
    world.release("n2", "n1", 1)
    world.run(0.06)
    world.release("n1", "n2", 1)
    step(world, "n2")
    world.release("n2", "n1")
    world.run(0.1)
    world.kill("n1")
    world.heal("n3", "n2")
    expire_election_timers(world, "n2", "n3")
    world.run(4.0)
    world.heal("n1", "n2", "n3")
    world.restart("n1")


def chunk_commits(world: World) -> None:
    """A returning old leader must not apply a snapshot's commit index to its own divergent log tail."""
    begin(world)
    elect(world, "n1")
    world.cut("n1", "n2", "n3")
    propose(world, "n1", 6)
    world.run(0.1)
    elect(world, "n2")
    for _ in range(6):
        propose(world, "n2", 10)
        world.run(0.2)
    world.members["n2"].live.forceLogCompaction()
    world.run(0.3)
    world.reset(world.connection("n1", "n2"))
    world.block("n2", "n1")
    world.unblock("n1", "n2")
    world.heal("n1", "n3")
    world.run(0.4)
    for _ in range(300):  # deliver the new leader's messages singly, up to its first snapshot chunk
        waiting = messages(world, "n2", "n1")
        if waiting and isinstance(waiting[0], wire.SnapshotChunk):
            break
        world.release("n2", "n1", 1)
        world.run(0.01)
    world.release("n2", "n1", 1)
    world.run(0.02)
    world.unblock("n2", "n1")
    world.run(3.0)


def older_term_entry(world: World) -> None:
    """An entry of an older term must not be committed by counting replicas (Raft paper, figure 8).

    Five members.
    """
    begin(world)
    elect(world, "n1")
    world.block("n1", "n3", "n4", "n5")
    propose(world, "n1", 6)  # these reach only n2
    world.run(0.15)
    world.kill("n1")
    world.cut("n2", "n3", "n4", "n5")
    elect(world, "n5", 0.1, silent=("n3", "n4"))  # appends one entry, which only n5 has
    world.kill("n5")
    world.start("n1")
    world.heal("n2", "n3")
    world.heal("n1", "n3")
    world.members["n4"].is_paused = True
    world.run(0.3)
    elect(world, "n1", 0.1, silent=("n3",))  # its six entries are now from an older term
    for _ in range(60):  # give n3 the probes and the first old entries, but not the new term's entry
        waiting = messages(world, "n1", "n3")
        world.release("n1", "n3", 1)
        step(world, "n3")
        if waiting and isinstance(waiting[0], wire.AppendEntries) and len(waiting[0].entries) > 1:
            break
        suppress_elections(world, "n2", "n3")
        world.run(0.03)
    world.run(0.1)
    world.kill("n1")
    world.kill("n2")
    world.members["n4"].is_paused = False
    world.start("n5")
    world.heal("n5", "n3", "n4")
    suppress_elections(world, "n3", "n4")
    expire_election_timers(world, "n5")
    world.run(3.0)
    world.restart("n1")
    world.restart("n2")


def second_vote(world: World) -> None:
    """A member that restarts must not vote again in a term in which it has voted."""
    begin(world)
    elect(world, "n1")
    world.cut("n3", "n1", "n2")
    suppress_elections(world, "n2", "n3")
    elect(world, "n2", 0.05, silent=("n1",))  # with n1's vote
    world.cut("n2", "n1")
    world.kill("n1")
    world.start("n1")
    suppress_elections(world, "n1")
    world.run(0.3)
    world.heal("n3", "n1")
    campaign(world, "n3")
    world.run(0.1)  # n3 asks for n1's vote in the same term
    suppress_elections(world, "n1", "n3")
    propose(world, "n2", 5)
    propose(world, "n3", 5)
    world.run(0.5)
    world.heal("n2", "n1", "n3")
    world.heal("n3", "n2")
    world.run(3.0)


def power_lost_after_answer(world: World) -> None:
    """A follower must not acknowledge entries before they are synced to its disk."""
    begin(world)
    elect(world, "n1")
    world.cut("n3", "n1", "n2")
    propose(world, "n1", 20)
    step(world, "n1")
    world.now += 0.02
    world.members["n2"].disk.crash_in = 1
    follower = world.members["n2"].live
    world._read("n2")
    answers = _answers_of_a_crash(world, follower)
    for frame in answers:
        world.members["n1"].live.frame("n2", frame)
    step(world, "n1")
    step(world, "n1")
    world.kill("n1")
    world.kill("n2", power=True)
    world.start("n2")
    world.heal("n3", "n1", "n2")
    expire_election_timers(world, "n2", "n3")
    world.run(3.0)
    world.restart("n1")


def _answers_of_a_crash(world: World, follower: Replica) -> list[bytes]:
    """Step the follower until it loses power, and return the frames it had already sent."""
    pipe = world.connection("n1", "n2").pipe["n2"]
    before = len(pipe)
    with contextlib.suppress(PowerLost):
        follower.step()
    return [frame for _, _, frame in pipe[before:]]


def leader_counts_itself(world: World) -> None:
    """A leader that sends entries before its own fsync, then loses power, must not have counted its own copy."""
    begin(world)
    elect(world, "n1")
    world.run(0.2)
    propose(world, "n1", 10)
    world.members["n1"].disk.crash_in = 1
    step(world, "n1")
    world.run(3.0)
    world.restart("n1")
    world.run(2.0)


def wiped_member_votes(world: World) -> None:
    """A wiped member must not vote: it could elect a candidate that lacks entries it had acknowledged."""
    begin(world)
    elect(world, "n1")
    world.cut("n3", "n1", "n2")
    propose(world, "n1", 10)
    world.until(lambda: len(world.acked) == 10)
    world.wipe("n2")
    world.kill("n1")
    world.heal("n3", "n2")
    world.start("n2")
    world.run(0.4)
    expire_election_timers(world, "n2", "n3")
    world.run(3.0)
    world.heal("n1", "n2", "n3")
    world.restart("n1")
    world.run(3.0)


def older_copy_put_back(world: World) -> None:
    """A member restored from an old backup has lost acknowledged entries, like a wiped one, but does not know it.

    The leader does know, and tells the member before crashing. The member must then not vote, because it
    could elect a candidate that lacks those entries.
    """
    begin(world)
    elect(world, "n1")
    copy = world.copy_of("n2")
    world.cut("n3", "n1", "n2")
    propose(world, "n1", 10)
    world.until(lambda: len(world.acked) == 10)
    world.restore_copy("n2", copy)
    world.run(0.1)
    world.start("n2")
    world.run(0.5)
    world.kill("n1")
    world.heal("n3", "n2")
    world.run(0.4)
    expire_election_timers(world, "n2", "n3")
    world.run(3.0)
    world.heal("n1", "n2", "n3")
    world.restart("n1")
    world.run(3.0)


def older_copy_catches_up(world: World) -> None:
    """A member restored from an old backup must catch up, although leaders never resend acknowledged entries."""
    begin(world)
    elect(world, "n1")
    copy = world.copy_of("n2")
    propose(world, "n1", 5)
    world.run(0.5)
    world.restore_copy("n2", copy)
    world.run(0.1)
    world.start("n2")


def two_wiped_at_once(world: World) -> None:
    """Two of five members are wiped at once. Neither's admission may wait for a confirmation from the other."""
    begin(world)
    elect(world, "n1")
    propose(world, "n1", 10)
    world.until(lambda: len(world.acked) == 10)
    for name in ("n4", "n5"):
        world.wipe(name)
    for name in ("n4", "n5"):
        world.start(name)
    world.until(lambda: world.is_admitted("n4") and world.is_admitted("n5"))
    world.kill("n2")
    world.kill("n3", power=True)
    propose(world, "n1", 5)
    world.until(lambda: len(world.acked) == 15)  # this majority needs n4 and n5
    world.restart("n2")
    world.restart("n3")


def wiped_majority(world: World) -> None:
    """Three of five members commit entries without the old leader and are then wiped.

    They must not be admitted as new members. Once their directories are restored, the acknowledged entries
    must be there again.
    """
    begin(world)
    elect(world, "n1")
    lost = ("n3", "n4", "n5")
    for name in lost:
        world.cut(name, "n1", "n2")
    elect(world, "n3")
    propose(world, "n3", 5)
    world.until(lambda: len(world.acked) == 5)
    directories = {name: dict(world.members[name].disk.files) for name in lost}
    for name in lost:
        world.wipe(name)
        world.start(name)
        world.heal(name, "n1", "n2")
    propose(world, "n1", 5)
    world.run(5.0)
    assert not any(map(world.is_admitted, lost)), "those that lost what was acknowledged were admitted"
    for name in lost:
        world.kill(name)
        world.members[name].disk.files = directories[name]
        world.start(name)


def elected_and_wiped(world: World) -> None:
    """A candidate is elected with the vote of a member wiped in the meantime, and is then wiped itself.

    Five members. A confirmation of the old leader from before the second wipe must not count towards
    admission, because the member that gave it has since voted in the new term.
    """
    begin(world)
    elect(world, "n1")
    world.cut("n4", "n1", "n2", "n3")
    world.cut("n5", "n1", "n2", "n3")
    world.run(0.2)
    suppress_elections(world, *world.names)
    campaign(world, "n4")  # starts the next term, with its own vote and n5's
    world.run(0.2)
    world.wipe("n5")
    world.cut("n5", "n4")
    world.heal("n5", "n1", "n2", "n3")
    world.start("n5")
    world.until(lambda: world.members["n5"].live.role == JOINING)
    world.run(0.2)  # n2 and n3 confirm n1
    world.cut("n2", "n1", "n3")
    world.heal("n4", "n2")  # n2 casts the third vote
    world.until(world.members["n4"].live._isLeader)
    world.run(0.2)
    world.wipe("n4")
    world.heal("n4", "n1", "n5")
    world.start("n4")
    world.run(2.0)
    assert not world.is_admitted("n5"), "its vote in the newer term is forgotten, and counts there"
    suppress_elections(world, *world.names)
    campaign(world, "n1")
    world.run(1.0)
    world.heal("n2", "n1", "n3")
    world.heal("n4", "n2", "n3")
    expire_election_timers(world, "n1", "n2", "n3")


def deposed_leader_reads(world: World) -> None:
    """A deposed leader must not serve reads from its stale state."""
    begin(world)
    elect(world, "n1")
    world.cut("n1", "n2", "n3")
    elect(world, "n2")
    propose(world, "n2", 5)
    world.until(lambda: len(world.acked) == 5)
    outcomes = world.read("n1")
    world.run(0.5)
    assert not any(isinstance(outcome, Committed) for outcome in outcomes)
    world.heal("n1", "n2", "n3")
    world.run(1.0)


def read_answered_after_restart(world: World) -> None:
    """A deposed leader's reply to a read from before a restart must not be matched to a new read."""
    begin(world)
    elect(world, "n1")
    world.block("n3", "n1")
    world.read("n2")
    step(world, "n2")
    world.run(TICK_S)
    world.kill("n2")
    world.run(0.1)  # n3 confirms the leader, but the message is held back
    world.block("n1", "n3")
    world.restart("n2")
    world.members["n1"].is_paused = True
    world.run(0.5)
    world.cut("n1", "n2")
    step(world, "n1")
    world.release("n1", "n2", 1)  # n1's greeting
    elect(world, "n3")
    world.propose("n3")
    step(world, "n3")
    world.block("n3", "n2")
    world.release("n3", "n2")
    world.until(lambda: len(world.acked) == 1)
    outcomes = world.read("n2")
    world.release("n3", "n1", 1)
    step(world, "n1")
    assert wire.ReadAnswer in map(type, messages(world, "n1", "n2"))
    world.release("n1", "n2")
    world.run(TICK_S)
    assert outcomes == []


def replaced_entry(world: World) -> None:
    """A command is forwarded to a leader that dies, and the next leader's entry takes its index.

    Five members. The caller must be told that the command was not applied.
    """
    begin(world)
    elect(world, "n1")
    world.cut("n1", "n3", "n4", "n5")
    forwarded = world.propose("n2")
    world.run(0.1)
    world.kill("n1")
    world.cut("n2", "n3", "n4", "n5")
    elect(world, "n3")
    propose(world, "n3", 5)
    world.until(lambda: len(world.acked) == 5)
    world.heal("n2", "n3", "n4", "n5")
    world.run(1.0)
    assert forwarded in world.not_applied
    world.restart("n1")


# ---- membership changes


def change(world: World, action: str, name: str) -> None:
    """Retry a membership change until it commits. A leader's own removal is committed by its successor."""

    def is_done() -> bool:
        outcomes = world.change(action, name)
        world.run(0.1)
        return bool(outcomes) and isinstance(outcomes[0], Committed)

    world.until(is_done)


def add_voters(world: World, *names: str) -> None:
    """Add these members and wait until they have caught up and become voters."""
    for name in names:
        world.join(name, contacts=["n1"])
        change(world, "add", name)
        world.until(lambda name=name: name in world.membership().voters)
        world.until(lambda name=name: world.is_admitted(name))


def member_added_during_partition(world: World) -> None:
    """A member is added and the leader dies while n3 is partitioned. Then n3 must use the new membership."""
    begin(world)
    elect(world, "n1")
    world.cut("n3", "n1", "n2")
    world.join("n4", contacts=["n2"])
    change(world, "add", "n4")
    world.until(lambda: "n4" in world.membership().voters)
    propose(world, "n1", 10)
    world.until(lambda: len(world.acked) == 10)
    world.kill("n1")
    world.run(0.5)
    world.heal("n3", "n1", "n2", "n4")
    world.until(lambda: world.leader() is not None)
    propose(world, world.leader() or "", 5)
    world.until(lambda: len(world.acked) == 15)
    world.restart("n1")


def leader_removed(world: World) -> None:
    """A leader being removed transfers leadership, and its successor removes it. No acknowledged entry is lost."""
    begin(world)
    elect(world, "n1")
    propose(world, "n1", 10)
    world.until(lambda: len(world.acked) == 10)
    change(world, "remove", "n1")
    assert world.leader() != "n1"
    world.until(lambda: world.members["n1"].live.role == REMOVED)
    successor = world.leader()
    assert successor is not None, "the removal left the cluster without a leader"
    propose(world, successor, 5)
    world.until(lambda: len(world.acked) == 15)


def removal_beside_a_wiped_voter(world: World) -> None:
    """A new leader must not remove the only other voter that has data, while the third is still catching up.

    It would step down for lack of a majority. Nobody could be elected then, so nobody could admit the third.
    """
    begin(world)
    elect(world, "n1")
    world.wipe("n3")
    backlogs = [world.members[name].links.backlogs for name in ("n1", "n2")]
    for backlog in backlogs:
        backlog["n3"] = FEED_BYTES
    world.restart("n3")
    world.until(lambda: world.members["n3"].live.identity.cluster_id != "")
    elect(world, "n2", 0.1)
    world.members["n2"].live.conf.leaderFallbackTimeout = 0.6
    world.change("remove", "n1")
    world.run(1.0)
    for backlog in backlogs:
        backlog.clear()


def two_changes_raced(world: World) -> None:
    """An old leader's uncommitted membership change races with a change by the new leader.

    Four members. The majorities of the two memberships might not overlap, so a leader must commit an entry of
    its own term before it changes the membership.
    """
    begin(world)
    elect(world, "n1")
    change(world, "add", "n5")
    world.run(0.5)
    world.block("n1", "n2", "n3", "n4")
    world.join("n5", contacts=["n1"])
    # Only n1 and n5 know of the promotion.
    world.until(lambda: "n5" in world.members["n5"].live.members.voters)
    world.cut("n1", "n2", "n3", "n4")
    world.cut("n5", "n2", "n3", "n4")
    elect(world, "n2", 0.0, silent=("n4",))
    world.until(lambda: world.members["n2"].live._leader_state.acked_round != {})  # from n3 alone
    world.change("remove", "n1")
    propose(world, "n2", 5)
    world.run(0.5)
    world.cut("n2", "n3", "n4", "n1", "n5")
    world.cut("n3", "n4", "n1", "n5")
    world.kill("n1")
    world.start("n1")
    world.heal("n4", "n1", "n5")
    world.run(0.5)
    elect(world, "n1")
    propose(world, "n1", 5)
    world.run(1.0)


def changes_at_once(world: World) -> None:
    """Three uncommitted removals in a row must not leave two of five members able to commit on their own."""
    begin(world)
    elect(world, "n1")
    for name in ("n1", "n2"):
        world.cut(name, "n3", "n4", "n5")
    for name in ("n3", "n4", "n5"):
        world.change("remove", name)
    propose(world, "n1", 5)
    world.run(0.5)
    elect(world, "n3")
    propose(world, "n3", 5)
    world.run(0.5)
    for name in ("n1", "n2"):
        world.heal(name, "n3", "n4", "n5")
    world.run(1.0)


def learners_alone(world: World) -> None:
    """Two learners and a leader cut off from the other voters must not form a majority."""
    begin(world)
    elect(world, "n1")
    for name in ("n4", "n5"):
        change(world, "add", name)
    world.run(0.3)
    world.cut("n1", "n2", "n3")
    for name in ("n4", "n5"):
        world.join(name, contacts=["n1"])
        world.cut(name, "n2", "n3")
    world.run(0.7)
    propose(world, "n1", 5)
    world.run(0.7)
    assert not world.acked, "learners made a majority"
    for name in ("n1", "n4", "n5"):
        world.kill(name)
    elect(world, "n2")
    propose(world, "n2", 5)
    world.run(0.5)
    for name in ("n1", "n4", "n5"):
        world.restart(name)
        world.heal(name, "n2", "n3")
    world.run(1.0)


def grown_then_restarted(world: World) -> None:
    """After growing from three members to five, two founders restarted with the old settings are no majority."""
    begin(world)
    elect(world, "n1")
    add_voters(world, "n4", "n5")
    world.run(0.5)
    for name in ("n2", "n3"):
        world.kill(name)
        world.cut(name, "n1", "n4", "n5")
        world.start(name)
    expire_election_timers(world, "n2", "n3")
    world.run(2.0)
    for name in ("n2", "n3"):
        if world.members[name].live._isLeader():
            propose(world, name, 5)
    propose(world, "n1", 5)
    world.run(1.0)
    for name in ("n2", "n3"):
        world.heal(name, "n1", "n4", "n5")
    world.run(1.0)


def members_in_a_snapshot(world: World) -> None:
    """The membership must survive the compaction of the journal entries that defined it."""
    begin(world)
    elect(world, "n1")
    add_voters(world, "n4")
    for _ in range(4):
        propose(world, "n1", 20)
        world.run(0.5)
    for name in world.names:
        world.members[name].live.forceLogCompaction()
    world.run(0.3)
    for name in world.names:
        world.kill(name, power=True)
    for name in world.names:
        world.start(name)


def removed_member_campaigns(world: World) -> None:
    """A member removed during a partition returns and campaigns. It must be ignored and learn of its removal."""
    begin(world)
    elect(world, "n1")
    world.cut("n3", "n1", "n2")
    change(world, "remove", "n3")
    world.run(0.5)
    term = world.members["n1"].live.raftCurrentTerm
    campaign(world, "n3")
    world.run(0.3)
    for _ in range(3):
        campaign(world, "n3")
        world.run(0.05)
    world.heal("n3", "n1", "n2")
    campaign(world, "n3")
    world.run(1.0)
    assert world.leader() == "n1", "the leader was disturbed"
    assert world.members["n1"].live.raftCurrentTerm == term, "the term was raised from outside"
    world.kill("n3")
    world.restart("n3")
    world.until(lambda: world.members["n3"].live.role == REMOVED)


def removed_with_a_change_of_its_own(world: World) -> None:
    """A deposed leader must accept its removal despite its own change at a higher index but an earlier term."""
    begin(world)
    elect(world, "n1")
    world.cut("n1", "n2", "n3")
    propose(world, "n1", 20)
    world.run(0.05)
    world.change("add", "n4")
    world.run(0.05)
    assert world.members["n1"].live.members.find("n4"), "it has begun no change"
    elect(world, "n2")
    change(world, "remove", "n1")
    removed, own = world.members["n2"].live.members, world.members["n1"].live.members
    assert removed.find("n1") is None
    assert removed.index < own.index
    world.kill("n1")
    world.restart("n1")
    world.heal("n1", "n2", "n3")
    world.until(lambda: world.members["n1"].live.role == REMOVED)


def added_in_vain(world: World) -> None:
    """A leader starts to re-add a removed member, then crashes before the other members learn of the change."""
    begin(world)
    elect(world, "n1")
    change(world, "remove", "n4")
    removed = world.members["n4"].live
    world.until(lambda: removed.role == REMOVED)
    propose(world, "n1", 10)
    world.until(lambda: len(world.acked) == 10)
    world.cut("n1", "n2", "n3", "n4")
    world.change("add", "n4")
    world.run(0.1)
    while removed.leader_id != "n1":
        world.release("n1", "n4", 1)
    world.kill("n1")
    elect(world, "n2")
    world.heal("n1", "n2", "n3", "n4")
    world.restart("n1")
    world.run(1.0)
    assert removed.role == REMOVED


def replaced_member(world: World) -> None:
    """A member whose disk is lost is removed, then added again under the same name with an empty directory."""
    begin(world)
    elect(world, "n1")
    propose(world, "n1", 10)
    world.until(lambda: len(world.acked) == 10)
    world.wipe("n3")
    change(world, "remove", "n3")
    world.join("n3", contacts=["n1", "n2"])
    world.run(0.5)
    assert world.members["n3"].live.role == JOINING
    add_voters(world, "n3")
    world.kill("n2")
    propose(world, "n1", 5)
    world.until(lambda: len(world.acked) == 15)  # this majority needs the new n3
    world.restart("n2")


def promoted_unheard(world: World) -> None:
    """A cluster grows from one to two, and the leader crashes before n2 learns that it is a voter.

    The restarted n1 now needs n2's vote.
    """
    begin(world)
    change(world, "add", "n2")
    world.join("n2", contacts=["n1"])
    first, second = world.members["n1"], world.members["n2"]
    world.until(lambda: second.live.journal.last_index == first.live.journal.last_index)
    world.block("n1", "n2")
    world.until(lambda: "n2" in first.live.members.voters)
    world.kill("n1")
    world.start("n1")
    world.unblock("n1", "n2")
    assert "n2" not in second.live.members.voters


def removed_on_a_full_disk(world: World) -> None:
    """The leader's disk fills up in the step that commits a removal, and nobody else can tell the member."""
    begin(world)
    elect(world, "n1")
    world.cut("n2", "n3")
    world.block("n2", "n1")
    world.change("remove", "n3")
    world.run(0.1)
    world.members["n1"].disk.full = 1.0
    world.propose("n1")
    world.unblock("n2", "n1")
    world.until(lambda: bool(world.members["n1"].live.full))
    world.members["n1"].disk.full = 0.0
    world.until(lambda: world.members["n3"].live.role == REMOVED)


def removed_with_callers(world: World) -> None:
    """A follower has forwarded commands that come after its own removal, so it will never apply them."""
    begin(world)
    elect(world, "n1")
    world.block("n2", "n1")
    world.change("remove", "n3")
    propose(world, "n3", 3)
    world.run(0.1)
    world.unblock("n2", "n1")
    world.until(lambda: world.members["n3"].live.role == REMOVED)
    assert all(waiting.is_settled for waiting in world.waiting)


def removed_with_a_confirmed_read(world: World) -> None:
    """A lagging follower is removed while a read waits for entries that it will never receive."""
    begin(world)
    elect(world, "n1")
    world.members["n1"].links.backlogs["n3"] = FEED_BYTES
    propose(world, "n1", 3)
    world.run(0.1)
    outcomes = world.read("n3")
    world.run(0.1)
    assert not outcomes
    world.change("remove", "n3")
    world.until(lambda: world.members["n3"].live.role == REMOVED)
    assert outcomes


def removal_never_written(world: World) -> None:
    """In one step, a leader commits a removal on its own, promotes a successor, and finds its disk full."""
    begin(world)
    elect(world, "n1")
    change(world, "remove", "n2")
    world.run(0.5)
    world.block("n2", "n1")
    world.change("add", "n2")
    world.run(0.15)
    world.release("n2", "n1")
    world.change("remove", "n3")
    world.members["n1"].disk.full = 1.0
    world.run(0.1)
    assert world.members["n1"].live.members.voters == {"n1", "n2"}
    world.kill("n1")
    assert world.members["n3"].live.role != REMOVED


def proposed_beyond_the_new_log(world: World) -> None:
    """A follower's commands got their indexes from a leader that failed, and the next leader's log is shorter."""
    begin(world)
    elect(world, "n1")
    world.cut("n1", "n2")
    world.members["n1"].links.backlogs["n3"] = FEED_BYTES
    lost = {world.propose("n3") for _ in range(5)}
    world.run(0.1)
    world.kill("n1")
    elect(world, "n2")
    assert world.not_applied == lost


def proposed_beyond_the_snapshot(world: World) -> None:
    """As above, but the follower never applies the new term's first entry, because a snapshot covers it."""
    begin(world)
    elect(world, "n1")
    world.cut("n1", "n2", "n4", "n5")
    world.cut("n3", "n2", "n4", "n5")
    world.members["n1"].links.backlogs["n3"] = FEED_BYTES
    *_, last = (world.propose("n3") for _ in range(200))
    world.run(0.1)
    world.kill("n1")
    elect(world, "n2")
    for _ in range(4):
        propose(world, "n2", 35)
        world.run(0.3)
    world.reset(world.connection("n2", "n3"))
    world.heal("n3", "n2", "n4", "n5")
    world.until(lambda: world.members["n3"].live.counters.get("snapshots_installed", 0) > 0)
    assert last in world.not_applied


DIRECTED: dict[str, tuple[Callable[[World], None], int]] = {
    "compaction_window": (compaction_window, 3),
    "stale_acknowledgement": (stale_acknowledgement, 5),
    "new_leader_resends": (new_leader_resends, 3),
    "answer_rolls_back": (answer_rolls_back, 3),
    "chunk_commits": (chunk_commits, 3),
    "older_term_entry": (older_term_entry, 5),
    "second_vote": (second_vote, 3),
    "power_lost_after_answer": (power_lost_after_answer, 3),
    "leader_counts_itself": (leader_counts_itself, 3),
    "wiped_member_votes": (wiped_member_votes, 3),
    "older_copy_put_back": (older_copy_put_back, 3),
    "older_copy_catches_up": (older_copy_catches_up, 3),
    "two_wiped_at_once": (two_wiped_at_once, 5),
    "wiped_majority": (wiped_majority, 5),
    "elected_and_wiped": (elected_and_wiped, 5),
    "deposed_leader_reads": (deposed_leader_reads, 3),
    "read_answered_after_restart": (read_answered_after_restart, 3),
    "replaced_entry": (replaced_entry, 5),
    "member_added_during_partition": (member_added_during_partition, 3),
    "leader_removed": (leader_removed, 3),
    "removal_beside_a_wiped_voter": (removal_beside_a_wiped_voter, 3),
    "two_changes_raced": (two_changes_raced, 4),
    "changes_at_once": (changes_at_once, 5),
    "learners_alone": (learners_alone, 3),
    "grown_then_restarted": (grown_then_restarted, 3),
    "members_in_a_snapshot": (members_in_a_snapshot, 3),
    "removed_with_a_change_of_its_own": (removed_with_a_change_of_its_own, 3),
    "removed_member_campaigns": (removed_member_campaigns, 3),
    "added_in_vain": (added_in_vain, 4),
    "replaced_member": (replaced_member, 3),
    "promoted_unheard": (promoted_unheard, 1),
    "removed_on_a_full_disk": (removed_on_a_full_disk, 3),
    "removed_with_callers": (removed_with_callers, 3),
    "removed_with_a_confirmed_read": (removed_with_a_confirmed_read, 3),
    "removal_never_written": (removal_never_written, 3),
    "proposed_beyond_the_new_log": (proposed_beyond_the_new_log, 3),
    "proposed_beyond_the_snapshot": (proposed_beyond_the_snapshot, 5),
}


def play(name: str) -> World:
    """Run the scenario `name` and check the cluster's guarantees."""
    history, size = DIRECTED[name]
    with World(1, size, quiet=True, retain=1, batch_bytes=12) as world:
        history(world)
        world.judge()
        return world
