"""The check of races: a task's end must agree with what its worker and the admin were told."""

import pytest

from coordination.verify.races import Race, check

GONE = None


def findings(told: dict[str, int | None], status: str | None, **changes: object) -> list[str]:
    """Return the findings for one task whose calls got these statuses. `changes` falsify its row or counters."""
    race = Race()
    for verb, answer in told.items():
        race.note(verb, answer)
    row = {"id": "t", "status": status, "result": "t" if status == "completed" else None} | changes
    counters = {"tasks_total": status not in (GONE, "cancelled"), "tasks_completed": status == "completed"}
    result = check({"t": race}, {"t": row} if status else {}, counters | changes)
    return [finding.detail for finding in result.findings]


@pytest.mark.parametrize(
    ("told", "possible"),
    [
        ({}, {"pending"}),
        ({"complete": 200, "cancel": 409}, {"completed"}),
        ({"complete": 412, "cancel": 200}, {"cancelled"}),
        ({"complete": 503, "cancel": 503}, {"pending"}),
        ({"complete": None, "cancel": 200}, {"cancelled"}),
        ({"complete": None, "cancel": None}, {"pending", "completed", "cancelled"}),
        ({"complete": 200, "delete": 409}, {"completed"}),
        ({"complete": 200, "delete": 204}, {GONE}),
        ({"complete": 200, "delete": None}, {"completed", GONE}),
        ({"complete": 200, "cancel": 200}, set()),
        ({"complete": 200, "cancel": 200, "delete": 204}, set()),
    ],
)
def test_only_the_ends_that_the_responses_allow_pass(told, possible):
    ends = ("pending", "completed", "cancelled", GONE)

    assert {end for end in ends if not findings(told, end)} == possible


@pytest.mark.parametrize(
    ("verb", "status", "changes", "expected"),
    [
        ("complete", "completed", {"result": None}, "it is completed and has the result None"),
        ("cancel", "cancelled", {"result": "t"}, "it is cancelled and has the result 't'"),
        ("cancel", "cancelled", {"tasks_total": 1}, "tasks_total is 1, but the tasks add up to 0"),
        ("delete", GONE, {"tasks_completed": 1}, "tasks_completed is 1, but the tasks add up to 0"),
    ],
)
def test_wrong_result_or_lesson_counter_is_found(verb, status, changes, expected):
    assert findings({verb: 200}, status, **changes) == [expected]


def test_claim_whose_repeat_got_another_answer_is_found():
    rows = {"t": {"id": "t", "status": "pending", "result": None}}

    result = check({"t": Race(differs_on_repeat=True)}, rows, {"tasks_total": 1, "tasks_completed": 0})

    assert ["its repeat" in finding.detail for finding in result.findings] == [True]
