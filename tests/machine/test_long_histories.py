"""The invariants hold through seeded histories of thousands of steps, weighted towards completing work."""

import random

import pytest

from coordination.machine.kinds import DependencyPolicy, SessionStatus
from tests.machine.test_properties import Histories

NAMES = ["ann", "ben", "cay", "dan"]
KEYS = ["k1", "k2", "k3"]
LESSONS = ["", "L1", "L2"]
STEPS = 1_500


@pytest.mark.parametrize("seed", [1, 2, 3, 4])
def test_invariants_hold_through_a_long_random_history(seed):
    rng = random.Random(seed)
    history = Histories()
    history.begin()

    for step in range(STEPS):
        _step(history, rng)
        history.projected_events_are_the_rows_of_the_state()
        if step % 10 == 0:
            history.everything_holds()
            history.every_member_holds_the_same_bytes()
            history.no_task_is_lost()

    assert len(history.completed) > 10, "this history gets work done"
    history.everything_holds()


def _step(history: Histories, rng: random.Random) -> None:
    name, task_id, key = rng.choice(NAMES), f"t{rng.randrange(400)}", rng.choice(KEYS)
    ago, pick, lesson = rng.choice([0] * 12 + [1, 2]), rng.randrange(12), rng.choice(LESSONS)
    live = sorted(history.machine.state.tasks) or [task_id]
    steps = {
        lambda: history.register(
            name,
            rng.randint(1, 3),
            lesson,
            rng.random() < 0.5,
            ago,
            rng.choice([0, 0, 9_000, 90_000]),
        ): 4,
        lambda: history.heartbeat(name, ago, rng.sample(live, min(2, len(live))), None): 6,
        lambda: history.enqueue(
            task_id,
            rng.randint(-2, 2),
            lesson,
            rng.sample(live, min(rng.choice([0, 0, 1, 2]), len(live))),
            rng.randint(0, 2),
            rng.choice([0, 0, 4_000]),
            rng.choice(list(DependencyPolicy)),
            rng.choice(["", "", "", "ann"]),
            rng.choice([0, 0, 25_000]),
        ): 10,
        lambda: history.claim(name, ago, rng.randint(1, 3)): 8,
        history.heartbeat_and_claim_with_all: 2,
        lambda: history.assign(rng.choice(live), rng.choice(["", name])): 3,
        lambda: history.start(pick, ago): 3,
        lambda: history.renew(pick, ago, rng.randint(-1, 100)): 3,
        lambda: history.complete(pick, ago): 8,
        lambda: history.complete_many([(rng.randrange(12), ago) for _ in range(3)]): 2,
        lambda: history.fail(pick, ago, rng.random() < 0.8): 3,
        lambda: history.tick(rng.choice([250] * 6 + [1_000] * 6 + [6_000, 35_000]), rng.random() < 0.03): 8,
        lambda: history.acquire(key, name, rng.choice([1_000, 60_000]), rng.choice([0, 4_000, 90_000])): 5,
        lambda: history.renew_lock(key, ago, name): 1,
        lambda: history.release(key, ago, name, force=rng.random() < 0.1): 3,
        lambda: history.stop_waiting(key, name): 1,
        lambda: history.cancel(rng.choice(live)): 1,
        lambda: history.retry(task_id, lesson, rng.sample(live, rng.randint(0, 1))): 2,
        lambda: history.delete(task_id): 1,
        lambda: history.update_task(rng.choice(live), rng.randint(-2, 2), rng.choice([None, 0, 3_000])): 1,
        lambda: history.update_session(name, rng.choice([None, 1, 3]), rng.choice([None, *LESSONS]), None): 1,
        lambda: history.transition(name, rng.choice([SessionStatus.PAUSED, SessionStatus.DRAINING])): 1,
        lambda: history.transition(name, SessionStatus.IDLE): 4,
        lambda: history.fail_session(name): 0.2,
        lambda: history.deregister(name, ago): 0.5,
        lambda: history.archive(lesson, archived=rng.random() < 0.3): 0.5,
        lambda: history.delete_lesson("L2"): 0.2,
        lambda: history.set_affinity(name, lesson, rng.randint(0, 1_000), makes_room=True): 1,
        lambda: history.repeat(rng.randint(1, 10)): 3,
        history.replace_the_replica: 0.3,
    }
    rng.choices(list(steps), weights=list(steps.values()))[0]()
