"""Extreme numbers in commands must not crash a member or the projection.

Such a crash would recur on every restart. The commands come from the golden logs, which contain every command
type, so new types are covered automatically.
"""

from collections.abc import Iterator
from typing import Any

import msgspec
import pytest
from django.db import transaction

from coordination.machine.commands import AnyCommand, Batch, RevisionRaise, Tick
from coordination.machine.machine import Machine
from coordination.models import ProjectionState
from coordination.projection import project, read_watermark, reconcile
from tests.coordination.histories import BASE_MS, LESSONS, TASKS
from tests.coordination.test_projection import US, base_rows
from tests.machine.test_codec import GOLDEN

EXTREMES = (-(2**63), 2**31, 2**48, 2**63 - 1, 2**64 - 1)
AFTERWARDS = [Tick(elapsed_ms=2_000, term=1), Tick(elapsed_ms=2_000, term=2)]
IDS_OF_ROWS = {"t-1": TASKS[0], "t-2": TASKS[1], "L": LESSONS[0]}


def entries_of(log: list[AnyCommand]) -> list[Any]:
    """Return one log entry per command, as plain lists, with task and lesson ids replaced by ones that have rows."""

    def of_rows(value: Any) -> Any:
        return [of_rows(part) for part in value] if isinstance(value, list) else IDS_OF_ROWS.get(value, value)

    batches = [Batch(stamp_ms=BASE_MS, commands=[command]) for command in [*log, *AFTERWARDS]]
    return of_rows(msgspec.msgpack.decode(msgspec.msgpack.encode(batches)))


def with_each_number(value: Any, extreme: int) -> Iterator[Any]:
    """Yield copies of `value`, each with a different number or omitted field replaced by `extreme`."""
    if value is None or type(value) is int:
        yield extreme
    elif isinstance(value, list):
        for place, part in enumerate(value):
            for changed in with_each_number(part, extreme):
                yield [*value[:place], changed, *value[place + 1 :]]


@pytest.mark.parametrize("extreme", EXTREMES)
@pytest.mark.parametrize("name", GOLDEN)
def test_outcomes_and_snapshots_stay_encodable_with_extreme_numbers(name, extreme):
    for entries in with_each_number(entries_of(GOLDEN[name]), extreme):
        machine, restored = Machine(), Machine()

        outcomes = [machine.apply(msgspec.msgpack.encode(entry)).outcomes for entry in entries]

        assert msgspec.msgpack.encode(outcomes)
        restored.restore(machine.snapshot())
        assert restored.snapshot() == machine.snapshot()


@pytest.mark.django_db
@pytest.mark.parametrize("extreme", EXTREMES)
@pytest.mark.parametrize("name", GOLDEN)
def test_accepted_extreme_numbers_can_be_projected_and_reconciled(name, extreme):
    ProjectionState.objects.all().delete()
    base_rows()
    entries = entries_of([command for command in GOLDEN[name] if not isinstance(command, RevisionRaise)])
    for place, entry in enumerate(entries):
        for changed in with_each_number(entry, extreme):
            machine = Machine()
            applied = [machine.apply(msgspec.msgpack.encode(one)) for one in [*entries[:place], changed]]
            if not applied[-1].events:
                continue
            with transaction.atomic():
                project([recorded for one in applied for recorded in one.events], US)
                assert read_watermark().revision == machine.state.revision
                transaction.set_rollback(True)
            with transaction.atomic():
                assert reconcile(machine.state, US) == machine.state.revision
                transaction.set_rollback(True)
