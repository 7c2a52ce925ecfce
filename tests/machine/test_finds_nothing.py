"""`finds_nothing` must predict an empty claim correctly, since it keeps waiting claims out of the log."""

import pytest

from coordination.machine import codec
from coordination.machine.commands import Batch, TaskClaim
from coordination.machine.outcomes import Accepted
from coordination.machine.rules.tasks import finds_nothing
from tests.machine.scenario_runner import ScenarioRunner


@pytest.mark.parametrize(
    ("lines", "is_nothing"),
    [
        ([], True),
        (["enqueue t1"], False),
        (["enqueue t1 task_type=other"], True),
        (["enqueue t1 required_capabilities=rare"], True),
        (["enqueue t1", "enqueue t2", "claim ann"], True),
        (["enqueue t1", "ask ann paused"], True),
        (["enqueue t1", "assign t1 ann"], False),
        (["goodbye ann token=1"], False),
    ],
    ids=["no task", "a task", "of another type", "unfit", "no room", "paused", "pushed", "refused"],
)
def test_finds_nothing_predicts_whether_a_claim_comes_back_empty(
    lines: list[str], *, is_nothing: bool
) -> None:
    runner = ScenarioRunner()
    runner.run_line("register ann max=1 accepts_push=true")
    token = runner.machine.state.sessions["id-ann"].lease_token
    for line in lines:
        runner.run_line(line)
    claim = TaskClaim(session_name="ann", lease_token=token, task_types=("work",))

    predicted = finds_nothing(runner.machine.state, claim)

    (outcome,) = runner.machine.apply(
        codec.encode_batch(Batch(stamp_ms=runner.stamp_ms, commands=[claim]))
    ).outcomes
    assert predicted == (isinstance(outcome, Accepted) and not outcome.value.grants) == is_nothing
