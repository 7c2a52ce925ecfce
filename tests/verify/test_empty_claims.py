"""The check that a claim finds nothing only if no task is pending."""

import pytest

from coordination.verify.promises.record import Result
from tests.verify.histories import Script


def history(story: str) -> Script:
    """Return a history of the task "t", whose events are at the revisions 10, 20, 30 and so on."""
    script = Script()
    script.enqueue(0, 0.1, "T", "t")
    script.event(1, "term_started", "cluster")
    for number, kind in enumerate(story.split(), start=1):
        script.event(10 * number, kind, "t" if kind.startswith("task_") else "cluster")
    return script


def judged(script: Script) -> Result:
    return script.results(events=script.events)["empty claims"]


@pytest.mark.parametrize(
    ("revision", "is_held"), [(9, True), (10, False), (19, False), (20, True), (30, False), (40, True)]
)
def test_empty_claim_is_wrong_exactly_while_a_task_is_pending(revision: int, is_held: bool) -> None:
    script = history("task_enqueued task_claimed task_requeued task_claimed")
    script.claim_nothing(1, 2, revision)

    assert (judged(script).held, judged(script).looked_at) == (is_held, 1)


@pytest.mark.parametrize(("begin", "is_held"), [(1.5, True), (2.5, False)], ids=["overlapping", "later"])
def test_empty_claim_cannot_be_older_than_a_revision_seen_before_it_began(
    begin: float, is_held: bool
) -> None:
    script = history("task_enqueued")
    script.call((1, 2), "register.write", "r", {"value": 1}, {"status": 200}, revision=12)
    script.claim_nothing(begin, 3, 9)

    assert judged(script).held is is_held


@pytest.mark.parametrize("kind", ["task_cancelled", "task_deleted", "task_updated"])
def test_task_that_an_operator_changed_need_not_be_claimable(kind: str) -> None:
    script = history(f"task_enqueued {kind}")
    script.claim_nothing(1, 2, 25)

    assert judged(script).held


@pytest.mark.parametrize("reason", ["no_room", "unhealthy", "failed"])
def test_session_that_can_take_no_task_may_find_none(reason: str) -> None:
    script = history("task_enqueued")
    script.claim_nothing(1, 2, 15, reason)

    assert (judged(script).held, judged(script).looked_at) == (True, 0)


def test_pending_task_of_a_chain_or_of_other_work_is_no_finding() -> None:
    script = history("")
    script.event(10, "task_enqueued", "somebody else's")
    script.claim_nothing(1, 2, 15)

    assert judged(script).held


@pytest.mark.parametrize("marker", ["projection_reconciled", "events_forgotten"])
@pytest.mark.parametrize(("revision", "is_held"), [(15, True), (25, True), (35, False)])
def test_only_events_after_a_gap_show_that_a_task_is_pending(
    marker: str, revision: int, is_held: bool
) -> None:
    script = history(f"task_enqueued {marker} task_requeued")
    script.claim_nothing(1, 2, revision)

    assert judged(script).held is is_held


def test_empty_claim_recorded_without_a_revision_is_not_judged() -> None:
    script = history("task_enqueued")
    script.claim_nothing(1, 2, 0)

    assert (judged(script).held, judged(script).looked_at) == (True, 0)
