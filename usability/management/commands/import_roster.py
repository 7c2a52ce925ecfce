"""`manage.py import_roster FILE.zip`: import a OneRoster CSV roster and print the changes."""

import json
import re
from argparse import ArgumentParser
from pathlib import Path
from typing import Any, get_args

from django.core.management.base import BaseCommand, CommandError
from django.db import IntegrityError, InterfaceError, OperationalError
from django.utils import timezone

from usability.roster.apply import import_roster
from usability.roster.parse import RosterError, read_roster
from usability.roster.plan import Concern, Diff, Plan

LINES_SHOWN = 20
_CONTROL = re.compile(r"[\x00-\x1f\x7f-\x9f]")


class Command(BaseCommand):
    help = (
        "Import schools, classes, pupils and teachers from a OneRoster CSV zip, and print the changes. If the file is"
        " invalid, nothing is imported. See docs/rosters.md."
    )

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument(
            "file", type=Path, metavar="FILE", help="a OneRoster 1.2 or 1.1 CSV zip, bulk or delta"
        )
        parser.add_argument("--dry-run", action="store_true", help="print the changes without applying them")
        parser.add_argument("--json", action="store_true", help="print all the changes as one JSON object")

    def handle(self, *args: Any, **options: Any) -> None:
        path, is_dry_run = options["file"], options["dry_run"]
        try:
            roster = read_roster(path)
            plan = import_roster(roster, now=timezone.now(), is_dry_run=is_dry_run)
        except OSError as error:
            raise CommandError(f"{path}: cannot be read ({error.strerror}). Nothing was changed.") from error
        except RosterError as error:
            raise CommandError(_error_text(path, error)) from error
        except IntegrityError as error:
            raise CommandError(
                f"{path}: somebody else changed the roster during the import. Nothing was imported; try again."
            ) from error
        except (OperationalError, InterfaceError) as error:
            # If the connection was lost during the commit, the outcome is unknown.
            raise CommandError(
                f"{path}: the database is not available ({str(error).strip()}). An import is applied completely or"
                " not at all, so it is safe to run it again."
            ) from error
        if options["json"]:
            self.stdout.write(json.dumps(_as_json(plan, is_dry_run=is_dry_run)))
        else:
            self.stdout.write(_joined(_as_text(plan, is_dry_run=is_dry_run)))


def _joined(lines: list[str]) -> str:
    """Join lines, escaping their control characters. A name in the file could otherwise forge or hide a line."""
    return "\n".join(_CONTROL.sub(lambda found: ascii(found[0])[1:-1], line) for line in lines)


def _error_text(path: Path, error: RosterError) -> str:
    more = error.found - len(error.issues)
    return _joined(
        [
            f"{path} cannot be imported. Nothing was changed.",
            *(f"  {issue}" for issue in error.issues),
            *([f"  and {more} more"] if more else []),
        ]
    )


def _as_text(plan: Plan, *, is_dry_run: bool) -> list[str]:
    lines = [f"{'':10}{'added':>8}{'changed':>9}{'ended':>8}{'unchanged':>11}"]
    for table, diff in plan.tables().items():
        counts = f"{len(diff.added):8}{len(diff.changed):9}{len(diff.ended):8}{diff.unchanged:11}"
        lines.append(f"{table:10}{counts}")
    for table, diff in plan.tables().items():
        lines += _truncate_lines([f"  {verb} {table}: {what}" for verb, what in _changes(diff)])
    lines += _truncate_lines([f"  orphan {row}" for row in plan.orphans])
    for concern in get_args(Concern):  # separately, or the many routine rows would hide the others
        lines += _truncate_lines([f"  skipped {row}" for row in plan.skipped if row.concern == concern])
    if plan.schools.added:
        lines.append("A roster names no time zone: new schools have UTC until it is set in the admin.")
    if plan.accounts.added:
        lines.append("New accounts have no password: select them under Users in the admin, and Invite.")
    if day := plan.bulk_needed_on:
        lines.append(
            f"An enrolment or a class starts or ends on {day}. Import a bulk file on that day to apply this."
        )
    if plan.is_empty:
        return [*lines, "Nothing to change."]
    return [*lines, "Dry run: nothing was written." if is_dry_run else "Applied."]


def _truncate_lines(lines: list[str]) -> list[str]:
    more = len(lines) - LINES_SHOWN
    return [*lines[:LINES_SHOWN], *([f"  and {more} more (--json lists all)"] if more > 0 else [])]


def _changes(diff: Diff) -> list[tuple[str, str]]:
    return [
        *(("+", _name(row)) for row in diff.added),
        *(("~", f"{_name(change.row)} ({', '.join(change.fields)})") for change in diff.changed),
        *(("-", _name(ending.row)) for ending in diff.ended),
    ]


def _name(row: Any) -> str:
    return " ".join(map(str, _identifying_fields(row).values()))


def _identifying_fields(row: Any) -> dict[str, str]:
    """Return the fields that identify a row: ids and the names of schools and classes, but never a person's name."""
    fields = ("sourced_id", "student_id", "classroom", "username", "role", "name")
    return {name: str(getattr(row, name)) for name in fields if hasattr(row, name)}


def _as_json(plan: Plan, *, is_dry_run: bool) -> dict[str, Any]:
    tables = {
        table: {
            "added": [_identifying_fields(row) for row in diff.added],
            "changed": [
                _identifying_fields(change.row) | {"fields": list(change.fields)} for change in diff.changed
            ],
            "ended": [
                _identifying_fields(ending.row) | ({"on": ending.on.isoformat()} if ending.on else {})
                for ending in diff.ended
            ],
            "unchanged": diff.unchanged,
        }
        for table, diff in plan.tables().items()
    }
    passed_over = {
        name: [
            {"file": row.file, "line": row.line, "sourced_id": row.sourced_id, "reason": row.reason}
            for row in rows
        ]
        for name, rows in (("orphans", plan.orphans), ("skipped", plan.skipped))
    }
    done = {"applied": not is_dry_run and not plan.is_empty, "dry_run": is_dry_run}
    needed = {"bulk_needed_on": plan.bulk_needed_on and plan.bulk_needed_on.isoformat()}
    return tables | passed_over | done | needed
