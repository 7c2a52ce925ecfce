"""Data versions, which let members run different releases without applying a command differently.

A release ignores the fields of a command that it does not know. So a cluster uses a new field only once all its
members know it. The newest data version that all of them know is the *cluster version* (see `log.standing`).
"""

from collections.abc import Iterable

import msgspec

from .commands import AffinitySet, AnyCommand, RevisionRaise, TaskAssign, TaskUpdate, Tick

DATA_VERSION = 9
"""The newest version that this release knows. Increment it whenever an older release would replay a log differently."""

OLDEST_VERSION = 6
"""The oldest version that this release can write, and therefore share a cluster with.

Only a new field can be left out, by listing it in `ADDED_FIELDS`. After any other change, such as a new command
or a new `BATCH_VERSION`, set this to DATA_VERSION.
"""

ADDED_FIELDS: dict[type, dict[str, int]] = {
    RevisionRaise: {"outdates_locks": 7},
    TaskUpdate: {"if_run_after_ms": 8},
    AffinitySet: {"makes_room": 8},
    TaskAssign: {"allows_for_delivery": 9},
    Tick: {"names_timeouts": 9},
}
"""The version that added each field since OLDEST_VERSION. A field's default must select the earlier behaviour."""


def as_of(version: int, commands: Iterable[AnyCommand]) -> list[AnyCommand]:
    """Return the commands as a release of that data version reads them: with defaults in all later fields."""
    return [
        _without_later_fields(version, command) if type(command) in ADDED_FIELDS else command
        for command in commands
    ]


def _without_later_fields(version: int, command: AnyCommand) -> AnyCommand:
    added = ADDED_FIELDS[type(command)]
    defaults = {
        field.name: field.default
        for field in msgspec.structs.fields(command)
        if added.get(field.name, OLDEST_VERSION) > version
    }
    return msgspec.structs.replace(command, **defaults)
