"""The simulated cluster under random faults, scripted scenarios and deliberate bugs (mutations).

Every run plays 300 new seeds, derived from the run's id, or from the date without pytest-xdist. Set
GAIA_SIMULATION_SEEDS=0-9999 to choose a range instead. A failing seed is reported and replays exactly; add it
to SEEDS_THAT_FAILED once the bug is fixed.

Odd seeds include membership changes. Every tenth seed also runs a second history with the real coordination
state machine, on disks that are full, slow or write to the wrong place. Every third seed also runs a swarm
history (see `swarm`).
"""

import datetime as dt
import hashlib
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from coordination.log.journal import JournalDamaged
from tests.log.coordination import Coordinated
from tests.log.directed import DIRECTED, play
from tests.log.faults import changing_history, hurt_disks, random_history
from tests.log.mutations import MUTATIONS
from tests.log.swarm import play_swarm
from tests.log.world import Call, Violation, World, out_of_order

FRESH_SEEDS = 300
SEEDS_THAT_FAILED = (
    14,
    18,
    317,
    409,
    573,
    1155,
    2244,
    2380,
    7717,
    62073810205,
    868415101045,
    4271756897161,
    1914508897141,
    1732604923090,
)
SWARM_SEEDS_THAT_FAILED = (
    6,
    19,
    38,
    153,
    200,
    414,
    433,
    558,
    11430,
    11865,
    31463,
    702059,
    707619,
    77000013,
    88000703,
)
SEEDS_TOLD = ("7", "15", "4271756897161")
CHUNK = 20
SEEDS_OF_MUTATIONS = 40

# The scripted history that catches each mutation. The other mutations are tried on consecutive seeds, with
# the list machine or, if named below, with the real one.
CAUGHT_BY_HISTORY = {
    "answer_before_sync": "power_lost_after_answer",
    "forget_vote": "second_vote",
    "forget_term": "second_vote",
    "keep_conflicts": "older_term_entry",
    "cut_always": "new_leader_resends",
    "commit_old_term": "older_term_entry",
    "stale_answer": "stale_acknowledgement",
    "trust_chunk_commit": "chunk_commits",
    "clear_tail": "compaction_window",
    "vote_without_log_check": "compaction_window",
    "count_the_wiped": "wiped_member_votes",
    "trust_older_copy": "older_copy_put_back",
    "admit_at_once": "wiped_member_votes",
    "admit_a_majority": "wiped_majority",
    "confirm_for_one": "elected_and_wiped",
    "apply_twice": "chunk_commits",
    "read_without_round": "deposed_leader_reads",
    "call_discarded_applied": "replaced_entry",
    "count_uncounted": "wiped_member_votes",
    "count_learners": "learners_alone",
    "change_before_own_entry": "two_changes_raced",
    "two_changes_at_once": "changes_at_once",
    "forget_members_at_restart": "grown_then_restarted",
    "forget_members_in_snapshots": "members_in_a_snapshot",
    "keep_cut_members": "changes_at_once",
    "hear_strangers": "removed_member_campaigns",
    "later_by_index": "removed_with_a_change_of_its_own",
    "remove_oneself": "leader_removed",
}

CAUGHT_BY_THE_REAL_MACHINE = ("accept_stale_token", "grant_held_lock")


def size_of(seed: int) -> int:
    return (3, 3, 5)[seed % 3]


def play_seed(seed: int) -> None:
    with World(seed, size_of(seed)) as world:
        (changing_history if seed % 2 else random_history)(world)
        world.judge()


def play_coordination(seed: int) -> None:
    with Coordinated(seed, size_of(seed)) as world:
        hurt_disks(world)
        world.judge()


def play_each(seeds: list[int], play_one: Callable[[int], None]) -> None:
    """Play each seed, and name the seed in any failure."""
    for seed in seeds:
        try:
            play_one(seed)
        except BaseException as error:
            raise AssertionError(f"seed {seed}: {error!r}") from error


def chosen_seeds() -> list[int]:
    asked = os.environ.get("GAIA_SIMULATION_SEEDS")
    if asked:
        first, last = (int(number) for number in asked.split("-"))
    else:
        run = os.environ.get("PYTEST_XDIST_TESTRUNUID") or dt.datetime.now(dt.UTC).date().isoformat()
        first = int.from_bytes(hashlib.sha256(run.encode()).digest()[:4]) * 1000
        last = first + FRESH_SEEDS - 1
    return [*SEEDS_THAT_FAILED, *range(first, last + 1)]


def chunks(every: int = 1) -> list[list[int]]:
    seeds = [seed for seed in chosen_seeds() if seed % every == 0]
    return [seeds[at : at + CHUNK] for at in range(0, len(seeds), CHUNK)]


@pytest.mark.no_cover  # the scripted histories below provide the coverage; here it would triple the time
@pytest.mark.parametrize("seeds", chunks(), ids=lambda seeds: f"{seeds[0]}-{seeds[-1]}")
def test_random_faults_lose_no_acknowledged_write_and_members_agree(seeds: list[int]) -> None:
    play_each(seeds, play_seed)


@pytest.mark.no_cover
@pytest.mark.parametrize("seeds", chunks(every=10), ids=lambda seeds: f"{seeds[0]}-{seeds[-1]}")
def test_real_machine_keeps_its_invariants_under_disk_faults(seeds: list[int]) -> None:
    """All members must also emit the same events in the same order."""
    play_each(seeds, play_coordination)


@pytest.mark.no_cover
@pytest.mark.parametrize(
    "seeds", [list(SWARM_SEEDS_THAT_FAILED), *chunks(every=3)], ids=lambda seeds: f"{seeds[0]}-{seeds[-1]}"
)
def test_majority_outlasts_repeated_and_lasting_faults_and_comes_to_rest(seeds: list[int]) -> None:
    play_each(seeds, play_swarm)


@pytest.mark.parametrize("name", DIRECTED)
def test_scripted_history_keeps_all_guarantees(name: str) -> None:
    play(name)


def test_seed_replays_identically_across_processes() -> None:
    """The two processes have different hash seeds, so their sets of strings iterate in different orders."""
    messages = [
        subprocess.run(
            [sys.executable, "-m", "tests.log.test_simulation", *SEEDS_TOLD],
            env=os.environ | {"PYTHONHASHSEED": order},
            cwd=Path(__file__).parents[2],
            check=True,
            capture_output=True,
            timeout=100,
        ).stdout
        for order in ("1", "2")
    ]

    assert messages[0] == messages[1]
    assert len(messages[0].split()) == len(SEEDS_TOLD)


def trace_of(seed: int) -> str:
    """Play a seed and return a digest of everything that happened."""
    with World(seed, size_of(seed)) as world:
        (changing_history if seed % 2 else random_history)(world)
        world.judge()
        found = (world.now, world.history, sorted(world.acked), world.writes, world.rng.random())
    return hashlib.sha256(repr(found).encode()).hexdigest()


@pytest.mark.no_cover
@pytest.mark.parametrize("name", MUTATIONS)
def test_simulation_catches_the_mutation(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    MUTATIONS[name](monkeypatch)

    assert is_caught(name), f"{name} went unnoticed"


def is_caught(name: str) -> bool:
    try:
        if name in CAUGHT_BY_HISTORY:
            play(CAUGHT_BY_HISTORY[name])
        else:
            tell = play_coordination if name in CAUGHT_BY_THE_REAL_MACHINE else play_seed
            for seed in range(SEEDS_OF_MUTATIONS):
                tell(seed)
    except AssertionError, JournalDamaged:  # any other error means that the mutation itself is broken
        return True
    return False


def test_leader_that_lacks_a_committed_entry_is_caught_when_it_is_elected(monkeypatch) -> None:
    MUTATIONS["vote_without_log_check"](monkeypatch)

    with pytest.raises(Violation, match="leads without entry"):
        play("compaction_window")


def test_out_of_order_detects_non_linearizable_calls() -> None:
    write, later = Call(0.0, 1.0, 0.5), Call(2.0, 3.0, 1.5)
    stale, fresh, overlapping = Call(4.0, 5.0, 1.0), Call(4.0, 5.0, 2.0), Call(0.5, 2.5, 0.0)

    assert out_of_order([write, later, fresh, overlapping]) is None
    assert out_of_order([write, later, stale]) == (later, stale)
    assert out_of_order([Call(2.0, 3.0, 0.5), Call(0.0, 1.0, 1.5)]) == (
        Call(0.0, 1.0, 1.5),
        Call(2.0, 3.0, 0.5),
    )


if __name__ == "__main__":
    sys.stdout.write(" ".join(trace_of(int(seed)) for seed in sys.argv[1:]))
