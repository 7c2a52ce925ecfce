"""Random fault injection for the simulated cluster, reproducible from a seed.

Under constant proposals and reads, it injects crashes, power losses, connection resets, slow links,
partitions, pauses, wiped directories, snapshots and leadership transfers.
"""

from coordination.log.journal import JournalDamaged, read_batches
from coordination.log.waiting import PendingRequest
from tests.log.world import Violation, World

CHANGES = ("add", "add", "remove", "remove_leader", "add_wiped", "old_configuration")
FAULTS = (
    "kill",
    "kill_leader",
    "reset",
    "slow",
    "partition",
    "oneway",
    "pause",
    "compact",
    "crash_at_write",
    "transfer",
    "wipe",
)
DISKS = ("full", "slow_disk", "misdirected")


def random_history(world: World, seconds: float = 10.0) -> None:
    run_with_faults(world, seconds, FAULTS)


def changing_history(world: World, seconds: float = 12.0) -> None:
    """Run a random history that also adds and removes members."""
    run_with_faults(world, seconds, FAULTS + CHANGES)


def hurt_disks(world: World, seconds: float = 12.0) -> None:
    """Run a random history with membership changes and disk faults: full, slow, and misdirected writes."""
    run_with_faults(world, seconds, FAULTS + CHANGES + 3 * DISKS)


def run_with_faults(world: World, seconds: float, faults: tuple[str, ...]) -> None:
    """Run random traffic for `seconds`, injecting faults drawn from `faults`."""
    world.until(lambda: world.leader() is not None)
    rng, end = world.rng, world.now + seconds
    while world.now < end:
        world.run(rng.uniform(0.01, 0.15))
        traffic(world)
        if rng.random() < 0.35:
            kind = rng.choice(faults)
            if kind in CHANGES:
                change(world, kind)
            elif kind in DISKS:
                inject_disk_fault(world, kind)
            else:
                fault(world, kind)


def traffic(world: World) -> None:
    rng, leader = world.rng, world.leader()
    for name in world.alive():
        if name == leader or rng.random() < 0.2:
            for _ in range(rng.randint(0, 6)):
                world.propose(name)
            if rng.random() < 0.2:
                world.read(name)


def fault(world: World, kind: str) -> None:
    rng, names = world.rng, world.names
    name = rng.choice(names)
    a, b = rng.sample(names, 2)
    others = [other for other in names if other != name]
    if kind == "kill_leader":
        kind, name = "kill", world.leader() or name
    is_up = world.members[name].replica is not None
    if kind == "kill" and is_up:
        kill(world, name)
    elif kind == "reset":
        world.reset(world.connection(a, b))
    elif kind == "slow":
        world.connection(a, b).slow[a] = rng.uniform(0.05, 0.8)
        world.at(world.now + rng.uniform(0.2, 2.0), lambda: world.connection(a, b).slow.__setitem__(a, 0.0))
    elif kind == "partition":
        world.cut(name, *others)
        world.at(world.now + rng.uniform(0.3, 2.5), lambda: world.heal(name, *others))
    elif kind == "oneway":
        world.block(a, b)
        world.at(world.now + rng.uniform(0.3, 2.0), lambda: world.unblock(a, b))
    elif kind == "pause" and is_up:
        world.members[name].is_paused = True
        world.at(world.now + rng.uniform(0.1, 1.2), lambda: setattr(world.members[name], "is_paused", False))
    elif kind == "compact" and is_up:
        world.members[name].live.forceLogCompaction()
    elif kind == "crash_at_write" and is_up:
        world.members[name].disk.crash_in = rng.randint(1, 8)
    elif kind == "transfer" and world.leader():
        transfer(world, name)
    elif kind == "wipe" and rng.random() < 0.5 and may_wipe(world, name):
        world.wipe(name)
        world.at(world.now + rng.uniform(0.1, 1.0), lambda: world.restart(name))


def inject_disk_fault(world: World, kind: str) -> None:
    rng = world.rng
    name = rng.choice([world.leader() or world.names[0], rng.choice(world.names)])
    disk, ends = world.members[name].disk, world.now + rng.uniform(0.2, 2.0)
    if kind == "full":
        disk.full = rng.choice([1.0, 0.5, 0.2])  # sometimes only some writes fail, as on a nearly full disk
        world.at(ends, lambda: setattr(disk, "full", 0.0))
    elif kind == "slow_disk":
        disk.sync_s = rng.uniform(0.01, 0.4)
        world.at(ends, lambda: setattr(disk, "sync_s", 0.0))
    elif may_wipe(world, name) and world.members[name].replica is not None:
        misdirect(world, name)


def misdirect(world: World, name: str) -> None:
    """Overwrite a journal batch with a later one. The member must refuse to start, and is then wiped."""
    files = world.members[name].disk.files
    segment = max(file for file in files if file.startswith("journal-"))
    data = files[segment].durable
    places = [0, *(batch[-1].end for batch in read_batches(data))]
    if len(places) < 4:
        return
    wrong, right = sorted(world.rng.sample(range(len(places) - 1), 2))
    written = data[places[right] : places[right + 1]]
    world.kill(name)
    files[segment].durable = data[: places[wrong]] + written + data[places[wrong] + len(written) :]
    try:
        world.start(name)
    except JournalDamaged:
        world.wipe(name)
        world.restart(name)
    else:
        raise Violation(f"{name} did not notice that its disk had written in the wrong place")


def is_calm(world: World) -> bool:
    """Return whether there is a leader, no membership change is pending and all voters are admitted."""
    leader = world.leader()
    if leader is None:
        return False
    replica = world.members[leader].live
    return replica.members.index <= replica.raftCommitIndex and all(
        world.is_admitted(voter) for voter in replica.members.voters
    )


def may_wipe(world: World, name: str) -> bool:
    """Return whether wiping `name` stays within what the cluster tolerates.

    Only a minority of the voters may be wiped at once, and no membership change may be pending. That includes
    a change that a former leader failed to commit: a member that holds one may need one more voter than the
    others know of.
    """
    leader = world.leader()
    if leader is None:
        return False
    replica, voters = world.members[leader].live, world.membership().voters
    if name in replica.members.learners:  # an acknowledgement that is still in flight may get it promoted
        voters |= {name}
    gone = {voter for voter in voters if not world.is_admitted(voter)} | ({name} & voters)
    is_held_back = any(world.membership_of(other).place > replica.members.place for other in world.names)
    is_settled = replica.members.index <= replica.raftCommitIndex and not is_held_back
    return is_settled and len(gone) <= (len(voters) - 1) // 2


def change(world: World, kind: str) -> None:
    rng, leader = world.rng, world.leader()
    if leader is None or not is_calm(world):
        return
    membership = world.membership()
    outside = [name for name in world.members if membership.find(name) is None]
    if kind in ("add", "add_wiped") and outside and len(membership.configs) < 6:
        name = rng.choice(outside)
        if kind == "add_wiped" and name in world.names:
            world.wipe(name)
        contacts = rng.sample(world.names, rng.randint(1, len(world.names)))
        world.at(
            world.now + rng.uniform(0.0, 0.6),
            lambda: world.join(name, contacts=[other for other in contacts if other != name]),
        )
        world.change("add", name)
    elif kind == "remove" and len(membership.voters) > 2:
        world.change("remove", rng.choice([member.id for member in membership.configs]))
    elif kind == "remove_leader" and len(membership.voters) > 2:
        world.change("remove", leader)
    elif kind == "old_configuration":
        # The member restarts with a peer list of either the founders or everyone who was ever a member.
        name = rng.choice(world.names)
        world.members[name].founders = list(rng.choice([world.names, world.names[:3]]))
        world.kill(name)
        world.at(world.now + rng.uniform(0.1, 0.5), lambda: world.restart(name))


def kill(world: World, name: str) -> None:
    rng = world.rng
    down = len(world.names) - len(world.alive())
    is_minority = down < (len(world.names) - 1) // 2
    if is_minority or rng.random() < 0.3:
        world.kill(name, power=rng.random() < 0.6)
        world.at(world.now + rng.uniform(0.1, 2.0), lambda: world.restart(name))


def transfer(world: World, target: str) -> None:
    leader = world.leader()
    if leader is not None and leader != target:
        waiting = PendingRequest(lambda outcome: None, world.now + 4.0, is_read=True)
        world.waiting.append(waiting)
        world.members[leader].live.transfer(target, waiting)
