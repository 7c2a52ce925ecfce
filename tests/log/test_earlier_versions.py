"""Data directory compatibility: those of earlier versions load, and those of newer versions are refused."""

import shutil
from pathlib import Path
from typing import get_args

import msgspec
import pytest

from coordination.log.contract import MemberSettings
from coordination.log.identity import FILE_NAME, WrongIdentity
from coordination.log.raft import Member
from coordination.machine.commands import AnyCommand, RevisionRaise, TaskUpdate, Tick
from coordination.machine.machine import Machine
from coordination.machine.versions import ADDED_FIELDS, DATA_VERSION, OLDEST_VERSION, as_of
from tests.polling import eventually

# This archive was written by commit f016335. `node` is the data directory after the history of
# tests/machine/test_long_histories.py with seed 11 and 300 steps. It has snapshots from the middle of that
# history, and its first journal segment has been deleted. `state` is the machine's snapshot at the end.
NOVEMBER = Path(__file__).parent / "earlier" / "2026-11-24.zip"


@pytest.fixture
def november(tmp_path) -> Path:
    shutil.unpack_archive(NOVEMBER, tmp_path)
    return tmp_path


def test_log_of_an_earlier_version_replays_to_the_same_state(november) -> None:
    machine, then = Machine(), Machine()
    member = Member(MemberSettings("node-1", november / "node"), machine)

    member.start()
    eventually(lambda: member.status().applied_index > 312, "the journal replayed")
    member.stop()

    then.restore((november / "state").read_bytes())
    assert machine.snapshot() == then.snapshot()
    assert machine.state.tasks["t-zoe"].claim.token == 154, "a claim goes on under its token"


def test_directory_written_by_a_newer_version_is_refused(november) -> None:
    """The directory may hold entries that this version would skip, so completed work would be done again."""
    member = Member(MemberSettings("node-1", november / "node"), Machine())
    member.start()
    eventually(lambda: member.status().leader, "the member has taken a step")
    member.stop()
    file = november / "node" / FILE_NAME
    identity = msgspec.json.decode(file.read_bytes())
    assert identity["version"] == DATA_VERSION, "from now on, to earlier versions, this is a newer one's"

    file.write_bytes(msgspec.json.encode(identity | {"version": DATA_VERSION + 1}))

    with pytest.raises(WrongIdentity, match="a newer GAIA has written to this"):
        Member(MemberSettings("node-1", november / "node"), Machine()).start()


def test_data_version_is_raised_whenever_a_command_gains_a_field() -> None:
    """An older version ignores the field, so after a downgrade it would replay the journal to another state."""
    fields = sum(len(command.__struct_fields__) for command in get_args(AnyCommand))

    assert (DATA_VERSION, fields) == (9, 187), "raise DATA_VERSION, then update both numbers"
    added = sum(map(len, ADDED_FIELDS.values()))
    assert (OLDEST_VERSION, fields - added) == (6, 182), "list a new field in ADDED_FIELDS"


def test_commands_keep_exactly_the_fields_that_a_version_knows() -> None:
    tick = Tick(elapsed_ms=1, term=2)
    update = TaskUpdate(task_id="t", delay_ms=5, if_run_after_ms=9)
    jump = RevisionRaise(revision=7, outdates_locks=True)
    commands: list[AnyCommand] = [Tick(elapsed_ms=1, term=2, names_timeouts=True), update, jump]

    assert as_of(9, commands) == commands
    assert as_of(8, commands) == [tick, update, jump]
    assert as_of(7, commands) == [tick, TaskUpdate(task_id="t", delay_ms=5), jump]
    assert as_of(6, commands) == [tick, TaskUpdate(task_id="t", delay_ms=5), RevisionRaise(revision=7)]
