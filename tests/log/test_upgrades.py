"""Members of two releases in one simulated cluster: upgrades in any order, rollbacks, and the cluster version."""

from collections import defaultdict
from dataclasses import replace

import pytest

from coordination.log.contract import MemberSettings
from coordination.log.identity import WrongIdentity
from coordination.log.replica import Replica
from coordination.machine.versions import DATA_VERSION as NEW
from tests.log.directed import add_voters, begin, elect
from tests.log.faults import hurt_disks
from tests.log.world import Violation, World

OLD = NEW - 1
SEEDS = range(30)


class Upgrading(World):
    """A cluster that starts on the old release. Each command uses the newest version that its proposer allows."""

    def __init__(self, seed: int, size: int = 3, *, quiet: bool = False) -> None:
        self.releases: defaultdict[str, int] = defaultdict(lambda: OLD)
        self.needs: dict[int, int] = {}
        super().__init__(seed, size, quiet=quiet)

    def settings(self, name: str) -> MemberSettings:
        return replace(super().settings(name), data_version=self.releases[name])

    def install(self, release: int, *names: str) -> None:
        for name in names:
            self.kill(name)
            self.releases[name] = release
            self.restart(name)
            self.run(2.0 if self.quiet else 0.0)

    def versions(self) -> list[int]:
        return [self.members[name].live.identity.version for name in self.alive()]

    def propose(self, name: str) -> int:
        self.needs[self.next_value] = self.members[name].live.identity.version
        return super().propose(name)

    def applied(self, name: str, history: list[int]) -> None:
        self._check_readable(name, history[-1:])
        super().applied(name, history)

    def restored(self, name: str, history: list[int]) -> None:
        self._check_readable(name, history)
        super().restored(name, history)

    def step(self, name: str) -> None:
        super().step(name)
        if (replica := self.members[name].replica) and replica.identity.version < NEW:
            held = [int(command[1:]) for command, _, _ in replica.journal[:] if command[1:].isdigit()]
            if any(self.needs[value] == NEW for value in held):
                raise Violation(f"the old release could open the directory of {name}, which has a new entry")

    def _check_readable(self, name: str, values: list[int]) -> None:
        if any(self.needs[value] > self.releases[name] for value in values):
            raise Violation(f"{name} applied an entry that its release cannot read")


class Wavering(Upgrading):
    """Its operator mostly upgrades, sometimes rolls back, and upgrades again if the old release does not start."""

    def start(self, name: str, *, crash_in: int | None = None) -> None:
        try:
            super().start(name, crash_in=crash_in)
        except WrongIdentity:
            self.releases[name] = NEW
            super().start(name, crash_in=crash_in)

    def install_any(self) -> None:
        self.install(NEW if self.rng.random() < 0.8 else OLD, self.rng.choice(self.names))


def play(seed: int) -> bool:
    """Change releases at random amid all other faults. Return whether new entries were written meanwhile."""
    with Wavering(seed) as world:
        world.until(lambda: world.leader() is not None)
        for _ in range(10):
            world.at(world.now + world.rng.uniform(0.0, 6.0), world.install_any)
        hurt_disks(world, seconds=8.0)
        has_risen = NEW in world.needs.values()

        world.install(NEW, *world.names)
        world.releases = defaultdict(lambda: NEW)
        world.judge()

        assert {world.members[one.id].live.identity.version for one in world.membership().configs} == {NEW}
        return has_risen


@pytest.fixture
def world():
    with Upgrading(1, quiet=True) as upgrading:
        begin(upgrading)
        yield upgrading


@pytest.mark.no_cover
def test_no_release_meets_an_entry_that_it_cannot_read() -> None:
    has_risen = {seed: play(seed) for seed in SEEDS}

    assert set(has_risen.values()) == {True, False}, "the seeds cover finished and unfinished upgrades"


@pytest.mark.no_cover
def test_simulation_notices_a_version_that_is_not_announced(monkeypatch) -> None:
    announce = Replica._announce_identity
    monkeypatch.setattr(
        Replica, "_announce_identity", lambda self: self.identity.version < NEW and announce(self)
    )

    with pytest.raises(Violation, match=r"cannot read|could open"):
        list(map(play, SEEDS))


def test_cluster_version_rises_with_the_last_member_even_if_the_leader_goes_first(world) -> None:
    *first, last = sorted(world.names, key=lambda name: name != world.leader())

    world.install(NEW, *first)
    assert world.versions() == [OLD, OLD, OLD]

    world.install(NEW, last)
    assert world.versions() == [NEW, NEW, NEW]


def test_upgrade_can_be_undone_until_the_last_member_has_it(world) -> None:
    world.install(NEW, "n1", "n2")
    world.install(OLD, "n2", "n1")
    world.judge()

    world.install(NEW, *world.names)
    with pytest.raises(WrongIdentity, match="a newer GAIA"):
        world.install(OLD, "n1")


def test_member_rolled_back_just_as_the_others_raise_the_version_gets_no_new_entry(world) -> None:
    world.install(NEW, "n1", "n2")
    world.block("n1", "n3")
    world.block("n2", "n3")
    world.install(NEW, "n3")
    assert world.versions() == [NEW, NEW, OLD]
    world.kill("n3")
    world.heal("n3", "n1", "n2")

    world.install(OLD, "n3")
    written = world.propose("n1")
    world.run(2.0)

    assert written in world.acked
    assert written not in world.members["n3"].machine.history


@pytest.mark.parametrize("cure", ["upgrade", "remove"])
def test_member_that_is_down_holds_the_cluster_version_back(world, cure: str) -> None:
    world.install(NEW, "n1", "n2")
    world.kill("n3")
    world.run(3.0)
    assert world.versions() == [OLD, OLD]
    assert [view.data_version for view in world.members["n1"].live.views()] == [NEW, NEW, None]

    if cure == "upgrade":
        world.install(NEW, "n3")
    else:
        world.change("remove", "n3")
        world.run(2.0)

    assert set(world.versions()) == {NEW}


@pytest.mark.parametrize("absence", ["removed", "down"])
def test_member_that_has_not_heard_of_a_newcomer_does_not_raise_the_version(world, absence: str) -> None:
    elect(world, "n1")
    if absence == "removed":
        world.change("remove", "n3")
    else:
        world.kill("n3")
    world.run(2.0)
    add_voters(world, "n4")

    world.install(NEW, "n1", "n2", "n3")

    assert world.versions() == [OLD] * 4


def test_cluster_version_outlasts_a_restart_without_one_member(world) -> None:
    world.install(NEW, *world.names)
    for name in world.names:
        world.kill(name, power=True)

    world.install(NEW, "n1", "n2")

    assert world.versions() == [NEW, NEW]


@pytest.mark.parametrize("release", [OLD, NEW])
def test_wiped_member_of_either_release_rejoins_during_an_upgrade(world, release: int) -> None:
    world.install(NEW, "n1")
    world.wipe("n3")

    world.install(release, "n3")

    world.judge()
    assert world.versions() == [OLD, OLD, OLD]


def test_wiped_member_of_the_old_release_is_refused_after_the_upgrade(world) -> None:
    world.install(NEW, *world.names)
    world.wipe("n3")

    world.install(OLD, "n3")

    assert not world.is_admitted("n3")
    assert world.members["n1"].live.counters["refused_older_version"]
    assert world.members["n3"].live.counters["refused_newer_version"]
