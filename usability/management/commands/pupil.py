"""`manage.py pupil export|erase STUDENT_ID`: export one student's data as JSON lines, or erase it."""

import os
import sys
from argparse import ArgumentParser
from collections import Counter
from pathlib import Path
from typing import Any

from django.core.management.base import BaseCommand, CommandError

from usability import services
from usability.errors import NotFound


class Command(BaseCommand):
    help = (
        "Export or erase all the data stored about one pupil. Both are recorded in the access log."
        " See docs/privacy.md."
    )

    def add_arguments(self, parser: ArgumentParser) -> None:
        verbs = parser.add_subparsers(title="commands", dest="verb", required=True, metavar="COMMAND")
        export = verbs.add_parser(
            "export",
            help="export a pupil's data as JSON lines",
            description="Export all the data stored about a pupil as JSON lines. The `record` field of each line"
            " names its kind.",
        )
        erase = verbs.add_parser(
            "erase",
            help="permanently erase a pupil's data",
            description="Permanently erase the data stored about a pupil, in short transactions. If the command is"
            " interrupted, run it again and it continues. docs/privacy.md says what to do first, and what remains.",
        )
        for verb in (export, erase):
            verb.add_argument("student_id", metavar="STUDENT_ID", help="the pupil's id, as apps report it")
        export.add_argument(
            "--output",
            type=Path,
            metavar="FILE",
            help="write to this new file, readable only by you (default: standard output)",
        )
        erase.add_argument("--yes", action="store_true", help="do not ask for confirmation")

    def handle(self, *args: Any, **options: Any) -> None:
        try:
            if options["verb"] == "export":
                self._export(options["student_id"], options["output"])
            else:
                self._erase(options["student_id"], is_sure=options["yes"])
        except NotFound as error:
            raise CommandError(f"No data is stored about pupil {options['student_id']!r}.") from error

    def _export(self, student_id: str, output: Path | None) -> None:
        lines = services.export_pupil(student_id, who=None)
        if output is None:
            try:
                for line in lines:
                    self.stdout.write(line.decode(), ending="")
                self.stdout.flush()
            except BrokenPipeError:
                # This happens with `| head`. Redirect the output, or flushing the buffer would fail again at
                # exit.
                os.dup2(os.open(os.devnull, os.O_WRONLY), self.stdout.fileno())
                sys.exit(1)
            return
        try:
            output.touch(mode=0o600, exist_ok=False)
        except OSError as error:
            raise CommandError(f"{output}: cannot be created ({error.strerror}).") from error
        try:
            with output.open("wb") as file:
                file.writelines(lines)
        except BaseException:
            output.unlink()  # a partial export would look complete, and would block the next attempt
            raise

    def _erase(self, student_id: str, *, is_sure: bool) -> None:
        if not is_sure:
            if not sys.stdin.isatty():
                raise CommandError(
                    "Cannot ask for confirmation without a terminal: pass --yes. Nothing was changed."
                )
            if input(f"Type {student_id} to erase all the data stored about this pupil: ") != student_id:
                raise CommandError("That is not the pupil's id. Nothing was changed.")
        erased: Counter[str] = Counter()
        for kind, count in services.erase_pupil(student_id, who=None):
            erased[kind] += count
        self.stdout.write(
            ", ".join(f"{kind} {count}" for kind, count in erased.items() if count) or "nothing left to erase"
        )
