"""Random histories that each draw from only a few kinds of fault (Groce et al., "Swarm Testing", ISSTA 2012).

With every kind in every history, faults mask each other: a restart or a reset connection repairs what another
fault has left broken, and no kind strikes often enough to hit a narrow window twice. The seed also chooses the
cluster's size, the rate of faults, and whether they begin before the cluster is founded.
"""

import random
from collections.abc import Callable
from functools import partial
from itertools import permutations

from coordination.log.contract import JOINING
from coordination.log.replication import FEED_BYTES
from tests.log import faults
from tests.log.world import TICK_S, Violation, World

SECONDS = 10.0


def play_swarm(seed: int) -> None:
    """Play the swarm history of `seed` and check the cluster's guarantees."""
    rng = random.Random(f"swarm {seed}")
    kinds = rng.sample(sorted(KINDS), rng.randint(2, 7))
    if rng.random() < 0.5:  # changes need each other, or the membership soon stays as it is
        kinds += ["add", "hasty_change"]
    rate = rng.choice([0.15, 0.35, 0.7])
    with World(seed, rng.choice([2, 3, 3, 4, 5]), batch_bytes=rng.choice([4, 60, 1000])) as world:
        if rng.random() < 0.7:
            world.until(lambda: world.leader() is not None)
        end = world.now + SECONDS
        while world.now < end:
            world.run(rng.uniform(0.01, 0.15))
            faults.traffic(world)
            if rng.random() < rate:
                KINDS[rng.choice(kinds)](world)
        if rng.random() < 0.5:
            outlast_faults(world)
        world.judge()
        check_rest(world)


def outlast_faults(world: World) -> None:
    """Give lasting faults to all but a bare majority of the voters. The cluster must still make progress.

    Random faults end by themselves, which would hide a minority's ability to block the majority.
    """
    world.until(lambda: is_agreed(world))
    rng, voters = world.rng, sorted(world.membership().voters)
    core = rng.sample(voters, len(voters) // 2 + 1)
    others = [name for name in world.names if name not in core]
    blocked = [(a, b) for a, b in permutations(world.names, 2) if {a, b} - set(core) and rng.random() < 0.4]
    full = {name: rng.choice([0.0, 0.0, 0.3, 1.0]) for name in others}
    first = world.next_value

    def has_progressed() -> bool:
        for source, target in blocked:  # again and again, because earlier faults are still ending
            world.block(source, target)
        for name, share in full.items():
            world.members[name].disk.full = share
        for name in core:
            if name in world.alive():
                world.propose(name)
        world.run(0.2)
        return sum(value >= first for value in world.acked) >= 10

    world.until(has_progressed)


def is_agreed(world: World) -> bool:
    """Return whether no membership change is under way, and every voter knows the membership."""
    if not faults.is_calm(world):
        return False
    membership = world.membership()
    return not membership.learners and all(
        world.membership_of(name) == membership for name in membership.voters
    )


def check_rest(world: World) -> None:
    """Check that an idle, healed cluster holds no elections, does not spin, and keeps nothing of finished work."""
    terms = len(world.leaders)
    world.run(1.0)
    if len(world.leaders) > terms:
        raise Violation("there was an election without any fault")
    for name in world.names:
        replica = world.members[name].live
        if replica.role == JOINING:
            continue  # removed before it had caught up, so it still waits to be added
        left = {
            "an overdue timer": replica._next_due(world.now) < world.now - TICK_S,
            "callers": any(replica._waiting_commit.values()) or replica._waiting_reply,
            "reads": replica._reads or replica._reads_asked or replica._reads_ready,
            "an incoming snapshot": replica._incoming.data and not replica.is_removed,
            "an outgoing snapshot": replica._leader_state.outgoing,
        }
        if found := [what for what, held in left.items() if held]:
            raise Violation(f"{name}, a {replica.role} at rest, still has {' and '.join(found)}")


def kill_all(world: World) -> None:
    """Cut the power of every member at once, if the cluster has recovered from the last time."""
    if world.leader() is not None:
        for name in world.alive():
            world.kill(name, power=True)
            world.at(world.now + world.rng.uniform(0.05, 0.6), partial(world.restart, name))


def crash_in_recovery(world: World) -> None:
    """Cut a member's power, and again during its first writes."""
    name = world.rng.choice(world.names)
    world.kill(name, power=True)
    world.restart(name, crash_in=world.rng.randint(1, 3))


def cut_one_link(world: World) -> None:
    """Separate two members that can both still reach the others."""
    a, b = world.rng.sample(world.names, 2)
    world.cut(a, b)
    world.at(world.now + world.rng.uniform(0.3, 3.0), partial(world.heal, a, b))


def split(world: World) -> None:
    """Divide the members into two groups."""
    group = world.rng.sample(world.names, len(world.names) // 2)
    rest, ends = [name for name in world.names if name not in group], world.now + world.rng.uniform(0.3, 2.5)
    for name in group:
        world.cut(name, *rest)
        world.at(ends, partial(world.heal, name, *rest))


def congest(world: World) -> None:
    """Fill the leader's send buffer for one peer, so that it has room for few entries or none."""
    backlogs = world.members[world.leader() or world.names[0]].links.backlogs
    peer = world.rng.choice(world.names)
    backlogs[peer] = FEED_BYTES - world.rng.choice([0, 5])
    world.at(world.now + world.rng.uniform(0.2, 1.0), partial(backlogs.pop, peer, None))


def slow_snapshots(world: World) -> None:
    """Let a member carry on while its snapshots are written, as it does in production."""
    world.members[world.rng.choice(world.names)].snapshot_s = world.rng.uniform(0.02, 1.0)


def hasty_change(world: World) -> None:
    """Remove or add back a member without waiting for the previous change, down to a single voter."""
    if world.leader() is not None and all(map(world.is_admitted, world.membership().voters)):
        name = world.rng.choice(world.names)
        world.change("remove" if world.membership().find(name) else "add", name)


KINDS: dict[str, Callable[[World], None]] = {
    **{kind: partial(faults.fault, kind=kind) for kind in faults.FAULTS},
    **{kind: partial(faults.change, kind=kind) for kind in faults.CHANGES},
    **{kind: partial(faults.inject_disk_fault, kind=kind) for kind in faults.DISKS},
    **{
        inject.__name__: inject
        for inject in (
            kill_all,
            crash_in_recovery,
            cut_one_link,
            split,
            congest,
            slow_snapshots,
            hasty_change,
        )
    },
}
