"""Matching tasks to sessions: hard filters with their reasons, then scores, then ties by load and name."""

import random
from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordination.machine import commands, scoring
from coordination.machine.commands import AffinitySet, SessionTransition, TaskAssign, TaskClaim, TimeWindow
from coordination.machine.kinds import RejectionCode, SessionStatus
from coordination.machine.planning import plan_assignments
from coordination.machine.policy import Policy
from coordination.machine.queue import Bonuses, Queue, in_order
from coordination.machine.state import Affinity
from tests.machine.driver import STAMP_MS, MachineDriver

TUESDAY = 1 << 1
NOON = 12 * 60


@pytest.mark.parametrize(
    ("window", "is_open"),
    [
        (TimeWindow(), True),
        (TimeWindow(start_ms=STAMP_MS), True),
        (TimeWindow(start_ms=STAMP_MS + 1), False),
        (TimeWindow(end_ms=STAMP_MS), False),
        (TimeWindow(end_ms=STAMP_MS + 1), True),
        (TimeWindow(days=TUESDAY), True),
        (TimeWindow(days=127 - TUESDAY), False),
        (TimeWindow(from_minute=22 * 60, to_minute=23 * 60), True),
        (TimeWindow(to_minute=NOON), False),
        (TimeWindow(from_minute=22 * 60 + 13), True),
        (TimeWindow(from_minute=22 * 60 + 14), False),
        (TimeWindow(to_minute=22 * 60 + 13), False),
    ],
)
def test_time_window_includes_its_start_and_excludes_its_end(window, is_open):
    assert scoring.is_open(window, STAMP_MS) is is_open


def test_session_claims_tasks_only_while_one_of_its_time_windows_is_open():
    driver = MachineDriver()
    shut = TimeWindow(days=127 - TUESDAY)
    token = driver.register("ann", time_windows=(shut,))
    driver.enqueue("t")

    outside = driver.submit(TaskClaim(session_name="ann", lease_token=token))
    driver.submit(commands.SessionUpdate(session_name="ann", time_windows=(shut, TimeWindow(days=TUESDAY))))
    inside = driver.submit(TaskClaim(session_name="ann", lease_token=token))

    assert (outside.value.reason, len(outside.value.grants)) == ("outside_window", 0)
    assert len(inside.value.grants) == 1


def test_affinity_halves_with_each_half_life():
    policy = Policy(affinity_half_life_ms=1_000)
    affinity = Affinity(
        affinity_id="",
        session_id="s",
        lesson_id="L",
        score_milli=800,
        window_start_ms=0,
        window_end_ms=0,
        last_used_ms=0,
    )

    decayed = [scoring.affinity_now(affinity, clock_ms, policy) for clock_ms in (0, 500, 1_000, 2_000, 10**6)]

    assert decayed == [800, 600, 400, 200, 0]


def test_affinity_counts_only_while_its_window_is_open():
    driver = MachineDriver()
    driver.register("ann")
    session = driver.machine.state.sessions["id-ann"]
    driver.submit(
        AffinitySet(affinity_id="a", session_name="ann", lesson_id="L", window_end_ms=STAMP_MS + 1_000)
    )

    now = scoring.affinity_for(driver.machine.state, session, "L")
    driver.stamp_ms += 1_000
    driver.apply()

    assert (now, scoring.affinity_for(driver.machine.state, session, "L")) == (1_000, 0)


@pytest.mark.parametrize(("of_today", "counts"), [({"waits_for_window": True}, [1_000, 500]), ({}, [31, 15])])
def test_affinity_decays_from_when_its_window_opens_except_in_earlier_logs(of_today, counts):
    driver = MachineDriver(affinity_half_life_ms=1_000)
    token = driver.register("ann")
    state = driver.machine.state
    driver.submit(
        AffinitySet(
            affinity_id="a", session_name="ann", lesson_id="L", window_start_ms=STAMP_MS + 5_000, **of_today
        )
    )
    driver.enqueue("early", lesson_id="L")
    assert driver.submit(TaskClaim(session_name="ann", lease_token=token)).value.grants

    found = []
    for passed_ms in (5_000, 1_000):
        driver.stamp_ms += passed_ms
        driver.wait(passed_ms)
        found.append(scoring.affinity_for(state, state.sessions["id-ann"], "L"))

    assert found == counts


def test_general_affinity_applies_when_there_is_none_for_the_lesson():
    driver = MachineDriver()
    driver.register("ann")
    session = driver.machine.state.sessions["id-ann"]
    driver.submit(AffinitySet(affinity_id="a", session_name="ann", lesson_id="", score_milli=600))
    driver.submit(AffinitySet(affinity_id="b", session_name="ann", lesson_id="L", score_milli=100))

    counts = [scoring.affinity_for(driver.machine.state, session, lesson) for lesson in ("L", "M", "")]

    assert counts == [100, 600, 600]


def test_general_affinity_attracts_tasks_and_is_not_evicted_by_learning():
    driver = MachineDriver(max_affinities=1)
    for name in ("ann", "ben"):
        driver.register(name, accepts_push=True, max_concurrent_tasks=4)
    driver.submit(AffinitySet(affinity_id="a", session_name="ben", lesson_id=""))
    for number, lesson in enumerate(["", "L"]):
        driver.enqueue(f"t{number}", lesson_id=lesson)
        driver.submit(TaskAssign(task_id=f"t{number}"))

    assert [driver.machine.state.tasks[f"t{number}"].claim.session_name for number in (0, 1)] == [
        "ben",
        "ben",
    ]
    assert list(driver.machine.state.affinities["id-ben"]) == [""]


def test_claim_prefers_a_lesson_with_affinity_among_equally_old_tasks():
    driver = MachineDriver()
    token = driver.register("ann")
    driver.submit(AffinitySet(affinity_id="a", session_name="ann", lesson_id="known"))
    driver.enqueue("t1", lesson_id="other")
    driver.enqueue("t2", lesson_id="known")
    driver.enqueue("t3", priority=9)

    grants = driver.submit(TaskClaim(session_name="ann", lease_token=token, max_tasks=3)).value.grants

    assert [grant.task_id for grant in grants] == ["t3", "t2", "t1"]


@pytest.mark.parametrize(
    ("own_lesson", "window", "taken"),
    [
        ("L", {"window_end_ms": STAMP_MS}, "of the lesson"),
        ("", {"window_end_ms": STAMP_MS}, "older"),
        ("", {"window_end_ms": STAMP_MS + 1}, "of the lesson"),
        ("", {"window_start_ms": STAMP_MS + 1}, "older"),
        ("", {"window_start_ms": STAMP_MS}, "of the lesson"),
    ],
)
def test_claim_prefers_the_sessions_lesson_or_an_affinity_with_an_open_window(own_lesson, window, taken):
    driver = MachineDriver()
    token = driver.register("ann", lesson_id=own_lesson)
    driver.submit(AffinitySet(affinity_id="a", session_name="ann", lesson_id="L", **window))
    driver.enqueue("older")
    driver.enqueue("of the lesson", lesson_id="L")

    (grant,) = driver.submit(TaskClaim(session_name="ann", lease_token=token)).value.grants

    assert grant.task_id == taken


def test_using_an_affinity_keeps_its_id_and_window_and_evicts_no_other():
    driver = MachineDriver(max_affinities=2)
    token = driver.register("ann")
    window = {"window_start_ms": STAMP_MS - 1, "window_end_ms": STAMP_MS + 1}
    for lesson_id in "LM":
        driver.submit(AffinitySet(affinity_id=lesson_id, session_name="ann", lesson_id=lesson_id, **window))
    driver.enqueue("t", lesson_id="M")
    driver.wait(1_000)

    driver.submit(TaskClaim(session_name="ann", lease_token=token))

    assert [
        (one.affinity_id, one.window_start_ms, one.window_end_ms, one.last_used_ms)
        for one in driver.machine.state.affinities["id-ann"].values()
    ] == [("L", *window.values(), 0), ("M", *window.values(), 1_000)]


def test_affinity_score_rises_on_completion_and_falls_on_failure():
    driver = MachineDriver()
    token = driver.register("ann")
    scores = []
    for number, kind in enumerate(["complete", "complete", "fail"]):
        driver.enqueue(f"t{number}", lesson_id="L", max_retries=0)
        grant = driver.submit(TaskClaim(session_name="ann", lease_token=token)).value.grants[0]
        done = commands.TaskComplete if kind == "complete" else commands.TaskFail
        driver.submit(done(task_id=grant.task_id, claim_token=grant.claim_token))
        scores.append(driver.machine.state.affinities["id-ann"]["L"].score_milli)

    assert scores == [562, 616, 539]


def test_assignment_prefers_affinity_then_free_capacity_then_name():
    driver = MachineDriver()
    for name in ("cay", "ben", "ann"):
        driver.register(name, accepts_push=True, max_concurrent_tasks=4)
    driver.submit(AffinitySet(affinity_id="a", session_name="cay", lesson_id="L"))
    for number, lesson in enumerate(["L", "", "", ""]):
        driver.enqueue(f"t{number}", lesson_id=lesson)
        driver.submit(TaskAssign(task_id=f"t{number}"))

    holders = [driver.machine.state.tasks[f"t{number}"].claim.session_name for number in range(4)]

    assert holders == ["cay", "ann", "ben", "ann"]


def test_reliability_falls_with_failures():
    driver = MachineDriver()
    token = driver.register("ann")
    session = driver.machine.state.sessions["id-ann"]
    seen = [scoring.reliability(session)]
    for number in range(2):
        driver.enqueue(f"t{number}", max_retries=0)
        grant = driver.submit(TaskClaim(session_name="ann", lease_token=token)).value.grants[0]
        driver.submit(commands.TaskFail(task_id=grant.task_id, claim_token=grant.claim_token))
        seen.append(scoring.reliability(session))

    assert seen == [1_000, 333, 111]


def test_plan_assigns_each_push_session_the_task_it_would_claim_next():
    driver = MachineDriver()
    driver.register("puller")
    driver.register("ann", accepts_push=True, capabilities=("gpu",))
    driver.register("ben", accepts_push=True)
    driver.register("cay", accepts_push=True)
    driver.enqueue("plain")
    driver.enqueue("chip", required_capabilities=("gpu",), priority=5)
    driver.submit(SessionTransition(session_name="cay", to=SessionStatus.PAUSED))

    assert plan_assignments(driver.machine.state, 10) == {"chip": "ann", "plain": "ben"}
    assert plan_assignments(driver.machine.state, 1) == {"chip": "ann"}


def test_plan_gives_identical_sessions_one_task_each_and_leaves_the_queue_intact():
    driver = MachineDriver()
    for name in ("ann", "ben", "cay"):
        driver.register(name, accepts_push=True)
    token = driver.register("puller")
    for number in range(5):
        driver.enqueue(f"t{number}", priority=number % 2, lesson_id="L")

    planned = plan_assignments(driver.machine.state, 10)
    grants = driver.submit(TaskClaim(session_name="puller", lease_token=token, max_tasks=5)).value.grants

    assert list(planned) == ["t1", "t3", "t0"]
    assert [grant.task_id for grant in grants] == [*planned, "t2", "t4"]


def test_plan_is_empty_without_tasks():
    driver = MachineDriver()
    driver.register("ann", accepts_push=True)

    assert plan_assignments(driver.machine.state, 10) == {}


def test_assigning_to_an_ineligible_session_lists_the_reasons():
    driver = MachineDriver()
    driver.register("ann", accepts_push=True)
    driver.enqueue("t", required_capabilities=("gpu",), tier="manager", target_session="ben")

    refused = driver.submit(TaskAssign(task_id="t", session_name="ann"))

    assert refused.code is RejectionCode.CONFLICT
    assert refused.detail == "session ann: task is for session ben, task asks for tier manager, lacks gpu"


def test_explain_reports_a_degraded_session_as_degraded():
    driver = MachineDriver()
    driver.register("ann")
    driver.enqueue("t")
    driver.wait(16_000)

    (ann,) = scoring.explain(driver.machine.state, "t").candidates

    assert ann.reasons == ("degraded",)


def test_explain_lists_the_target_session_despite_the_candidate_limit():
    driver = MachineDriver()
    for name in [*(f"ann-{number}" for number in range(scoring.MAX_CANDIDATES)), "zoe"]:
        driver.register(name)
    driver.submit(SessionTransition(session_name="zoe", to=SessionStatus.PAUSED))
    driver.enqueue("t", target_session="zoe")

    first = scoring.explain(driver.machine.state, "t").candidates[0]

    assert (first.session_name, first.reasons) == ("zoe", ("paused",))


def test_explain_lists_a_matching_session_that_is_unavailable_despite_the_candidate_limit():
    driver = MachineDriver()
    for number in range(scoring.MAX_CANDIDATES):
        driver.register(f"ann-{number}")
    driver.register("zoe", capabilities=("gpu",))
    driver.submit(SessionTransition(session_name="zoe", to=SessionStatus.PAUSED))
    driver.enqueue("t", required_capabilities=("gpu",))

    first = scoring.explain(driver.machine.state, "t").candidates[0]

    assert (first.session_name, first.reasons) == ("zoe", ("paused",))


@pytest.mark.parametrize(("wall_ms", "waited_ms"), [(60_000, 60_000), (-60_000, 0)])
def test_explain_counts_the_wait_while_the_logical_clock_stands_still(wall_ms, waited_ms):
    driver = MachineDriver()
    driver.enqueue("t")
    state = driver.machine.state

    assert scoring.explain(state, "t", now_ms=state.stamp_ms + wall_ms).waited_ms == waited_ms


def test_explain_gives_reasons_and_score_components_per_candidate():
    driver = MachineDriver()
    driver.register("ann", lesson_id="L")
    driver.register("ben")
    driver.submit(SessionTransition(session_name="ben", to=SessionStatus.PAUSED))
    driver.enqueue("t", lesson_id="L")

    explained = scoring.explain(driver.machine.state, "t")

    best, other = explained.candidates
    assert (best.session_name, best.reasons, best.score.total) == ("ann", (), 600)
    assert (best.score.same_lesson, best.score.capacity, best.score.reliability) == (1_000, 1_000, 1_000)
    assert (other.session_name, other.reasons, other.score) == ("ben", ("paused",), None)
    assert scoring.explain(driver.machine.state, "gone") is None


@pytest.mark.parametrize("step", [1, -1])  # each task sorts after, or before, the previous one
def test_queue_frees_the_memory_of_discarded_tasks(step):
    from coordination.machine.commands import TaskSpec

    queue = Queue()
    spec = TaskSpec(task_type="work", lesson_id="L")
    for number in range(400):
        queue.add(f"t{number}", spec, step * number, number)
    for number in range(1, 400):
        queue.discard(f"t{number}")
    queue.discard("t1")

    (lane,) = queue.lanes_for("ann", "", (), ())
    assert len(queue) == 1
    assert len(lane.run) + len(lane.out_of_order) < 100
    assert len(lane.lessons["L"]) < 100
    queue.discard("t0")
    assert not queue._lanes


def test_lesson_index_frees_discarded_tasks_behind_an_unclaimed_one():
    """This must hold however many tasks outside the lesson are waiting."""
    queue = Queue()
    queue.add("stuck", commands.TaskSpec(task_type="unwanted", lesson_id="L"), 0, 0)
    for number in range(1_000):
        queue.add(f"other{number}", commands.TaskSpec(task_type="work"), 1, number)
    for number in range(1_000):
        queue.add(f"t{number}", commands.TaskSpec(task_type="work", lesson_id="L"), 1, number)
        queue.discard(f"t{number}")

    assert sum(len(lane.lessons.get("L", ())) for lane in queue.lanes_for("ann", "", (), ())) < 100
    queue.discard("stuck")
    assert not queue.lessons


def test_task_of_a_deleted_lesson_loses_its_lesson_preference():
    driver = MachineDriver()
    token = driver.register("ann", lesson_id="L")
    driver.enqueue("first", lesson_id="M")
    driver.enqueue("moved", lesson_id="L")
    driver.enqueue("stays", lesson_id="M")
    driver.submit(commands.LessonDelete(lesson_id="L"))
    driver.submit(commands.SessionUpdate(session_name="ann", lesson_id="L"))
    driver.enqueue("new", lesson_id="L", priority=-1)

    grants = driver.submit(TaskClaim(session_name="ann", lease_token=token, max_tasks=4)).value.grants

    assert [grant.task_id for grant in grants] == ["first", "moved", "stays", "new"]


def test_batch_claim_grants_the_last_task_of_each_type_only_once():
    driver = MachineDriver()
    token = driver.register("ann", lesson_id="L")
    driver.enqueue("t1", task_type="read", lesson_id="L")
    driver.enqueue("t2", task_type="write", lesson_id="L")

    grants = driver.submit(TaskClaim(session_name="ann", lease_token=token, max_tasks=3)).value.grants

    assert [grant.task_id for grant in grants] == ["t1", "t2"]


def test_claim_honours_updated_target_and_priority():
    driver = MachineDriver()
    token = driver.register("ann")
    driver.enqueue("hers but beyond her", target_session="ann", required_capabilities=("gpu",))
    driver.enqueue("of another type", task_type="read")
    for task_id in ("given away", "old", "urgent"):
        driver.enqueue(task_id)
    driver.submit(commands.TaskUpdate(task_id="given away", target_session="ben"))
    driver.submit(commands.TaskUpdate(task_id="urgent", priority=1))

    answer = driver.submit(
        TaskClaim(session_name="ann", lease_token=token, max_tasks=5, task_types=("work",))
    )

    assert [grant.task_id for grant in answer.value.grants] == ["urgent", "old"]


@pytest.mark.parametrize("seed", range(10))
@pytest.mark.parametrize("task_types", [(), ("a",), ("a", "b", "a", "none")])
@pytest.mark.parametrize("bonus_ms", [{}, {"L": 3, "M": 1}])
def test_queue_order_equals_sorted_order_whatever_its_history(seed, task_types, bonus_ms):
    """A restored member's queue has another history, but must grant the same. The second type appears late or never."""
    chance, queue, expected = random.Random(seed), Queue(), {}
    queue.add("anchor", commands.TaskSpec(task_type="a"), -9, 0)
    for number in range(1, 700):
        task_id, order_ms = f"t{chance.randrange(60)}", chance.randrange(9)
        lesson_id = chance.choice(["", "L", "M"])
        queue.discard(task_id)
        spec = commands.TaskSpec(
            task_type=chance.choice("ab" if number > 80 * seed else "a"), lesson_id=lesson_id
        )
        queue.add(task_id, spec, order_ms, number)
        expected[task_id] = (order_ms - bonus_ms.get(lesson_id, 0), order_ms, number)
        if task_types and spec.task_type not in task_types:
            del expected[task_id]

    given, lanes = [], queue.lanes_for("ann", "", (), task_types)
    bonuses = Bonuses(list(bonus_ms), max(bonus_ms.values()), bonus_ms.__getitem__) if bonus_ms else None
    for best in in_order(lanes, bonuses):
        given.append(best[0])
        queue.discard(best[0])

    assert given == ["anchor", *sorted(expected, key=expected.get)]


@pytest.mark.parametrize("task_types", [(), ("review:7",)])
def test_claim_scans_one_lane_even_if_every_task_has_its_own_type(task_types):
    queue = Queue()
    for number in range(1_000):
        queue.add(f"t{number}", commands.TaskSpec(task_type=f"review:{number}"), 0, number)

    assert len(queue.lanes_for("ann", "", (), task_types)) == 1


WORDS = st.sampled_from(["ann", "ben", "gpu"])
"""Used for both names and capabilities, which the queue's index does not tell apart."""
TIERS = st.sampled_from(["", "worker", "manager"])
CAPABILITIES = st.lists(WORDS, max_size=3).map(tuple)
SPECS = st.builds(
    commands.TaskSpec,
    task_type=st.sampled_from("ab"),
    target_session=st.just("") | WORDS,
    tier=TIERS,
    required_capabilities=CAPABILITIES,
)


@given(
    st.lists(st.tuples(st.sampled_from("stuvwxyz"), SPECS), max_size=30),
    st.tuples(WORDS, TIERS, CAPABILITIES, st.lists(st.sampled_from("abc")).map(tuple)),
)
@pytest.mark.parametrize("bits", [1, 256], ids=["signatures collide", "signatures differ"])
def test_queue_offers_a_session_each_task_that_it_suits_once(bits, changes, session):
    name, tier, capabilities, task_types = session
    queue, specs = Queue(), dict(changes)
    with patch("coordination.machine.queue.SIGNATURE_BITS", bits):
        for number, (task_id, spec) in enumerate(changes):
            queue.discard(task_id)
            queue.add(task_id, spec, 0, number)
        lanes = queue.lanes_for(*session)

    offered = [place.task_id for lane in lanes for place in lane.run if place.is_current]

    assert sorted(offered) == sorted(
        task_id
        for task_id, spec in specs.items()
        if spec.target_session in ("", name)
        and spec.tier in ("", tier)
        and set(spec.required_capabilities) <= set(capabilities)
        and spec.task_type in (task_types or "ab")
    )
    for task_id in specs:
        queue.discard(task_id)
    assert (queue._lanes, queue._by_keyword) == ({}, {})


def test_search_passes_over_tasks_for_other_capabilities_even_if_they_share_one():
    """The scheduler searches for every idle session, while the node applies nothing."""
    examined = set()

    class Needs(tuple):
        __slots__ = ()

        def __iter__(self):
            examined.add(self)
            return super().__iter__()

    queue = Queue()
    for number in range(1_000):
        spec = commands.TaskSpec(task_type="work", required_capabilities=Needs(("python", f"repo:{number}")))
        queue.add(f"t{number}", spec, 0, number)
    examined.clear()

    (lane,) = queue.lanes_for("ann", "", ("python", "repo:7"), ())

    assert lane.first.task_id == "t7"
    assert 1 <= len(examined) <= 2


@pytest.mark.parametrize(("sessions", "lessons", "planned"), [(50, 50, 50), (1_000, 1, 50), (1_000, 50, 10)])
def test_plan_gets_shorter_when_it_needs_many_scores(sessions, lessons, planned):
    driver = MachineDriver()
    for number in range(sessions):
        driver.register(f"s{number}", accepts_push=True)
    for number in range(50):
        driver.enqueue(f"t{number}", lesson_id=f"L{number % lessons}")

    assert len(plan_assignments(driver.machine.state, 100)) == planned


@given(st.randoms(use_true_random=True))
def test_plan_matches_assigning_the_tasks_one_by_one(chance):
    driver, names, lessons, needs = MachineDriver(), "abcdefgh", ["", "K", "L", "M"], [(), ("gpu",)]
    for name in names:
        driver.register(
            name,
            accepts_push=chance.random() < 0.9,
            max_concurrent_tasks=chance.randint(1, 6),
            capabilities=chance.choice(needs),
            lesson_id=chance.choice(lessons[:2]),
        )
        driver.submit(
            AffinitySet(
                affinity_id=name,
                session_name=name,
                lesson_id=chance.choice(lessons[:3]),
                score_milli=chance.randrange(1000),
            )
        )
    for number in range(30):
        target = chance.choice(names) if chance.random() < 0.2 else ""
        driver.enqueue(
            f"t{number}",
            lesson_id=chance.choice(lessons),
            required_capabilities=chance.choice(needs),
            target_session=target,
        )
    state = driver.machine.state

    while plan := plan_assignments(state, 100):
        for task_id, name in plan.items():
            driver.submit(TaskAssign(task_id=task_id))
            assert state.tasks[task_id].claim.session_name == name

    assert all(driver.submit(TaskAssign(task_id=one)).code is RejectionCode.CONFLICT for one in state.tasks)


def test_short_plans_rotate_through_all_sessions():
    driver = MachineDriver()
    for name in "abc":
        driver.register(name, accepts_push=True)
        driver.enqueue(name, target_session=name)

    assert [plan_assignments(driver.machine.state, 1, before) for before in range(4)] == [
        {name: name} for name in "abca"
    ]
    assert plan_assignments(driver.machine.state, 2, 2).keys() == {"c", "a"}


@pytest.mark.parametrize("planned_before", [0, 1])
def test_plan_does_not_fill_the_only_session_for_an_urgent_task_with_a_later_one(planned_before):
    """Sessions that finish together are planned in the same order every time, so the task would starve."""
    driver = MachineDriver()
    driver.register("ann", accepts_push=True, max_concurrent_tasks=1)
    driver.register("ben", accepts_push=True, max_concurrent_tasks=1, capabilities=("gpu",), lesson_id="L")
    driver.enqueue("urgent", priority=1_000, required_capabilities=("gpu",))
    driver.enqueue("plain", lesson_id="L")

    assert plan_assignments(driver.machine.state, 10, planned_before) == {"urgent": "ben", "plain": "ann"}


@given(st.randoms(use_true_random=True))
def test_skipping_bonuses_that_cannot_win_does_not_change_the_claim_order(chance):
    driver, lessons = MachineDriver(), ["", *"KLMNOP"]
    own = chance.choice(lessons)
    token = driver.register("ann", lesson_id=own, max_concurrent_tasks=40)
    scores = {lesson: chance.choice([0, 499, 500, 1000]) for lesson in chance.sample(lessons[1:], 4)}
    for lesson, score in scores.items():
        driver.submit(
            AffinitySet(affinity_id=lesson, session_name="ann", lesson_id=lesson, score_milli=score)
        )
    policy, expected = driver.machine.state.policy, {}
    for number in range(40):
        lesson, priority = chance.choice(lessons), chance.randrange(6)
        driver.enqueue(f"t{number}", lesson_id=lesson, priority=priority)
        bonus_ms = scores.get(lesson, 0) * policy.affinity_bonus_ms // 1000
        if lesson and lesson == own:
            bonus_ms += policy.lesson_bonus_ms
        expected[f"t{number}"] = (-priority * policy.priority_step_ms - bonus_ms, -priority, number)

    grants = driver.submit(TaskClaim(session_name="ann", lease_token=token, max_tasks=40)).value.grants

    assert [grant.task_id for grant in grants] == sorted(expected, key=expected.get)
