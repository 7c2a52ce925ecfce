"""`manage.py pupil export|erase STUDENT_ID`: everything that is kept about one pupil, as JSON lines, or gone."""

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
        "export: every row about one pupil as JSON lines, each saying what it records. erase: all of it for good, in short"
        " steps; stopped anywhere, the same command goes on. Both are recorded among the looks at pupils."
    )

    def add_arguments(self, parser: ArgumentParser) -> None:
        verbs = parser.add_subparsers(dest="verb", required=True)
        export = verbs.add_parser("export", help="write what is kept")
        export.add_argument("student_id")
        export.add_argument(
            "--output", type=Path, help="a new file, readable to you alone; standard output without"
        )
        erase = verbs.add_parser("erase", help="erase what is kept")
        erase.add_argument("student_id")
        erase.add_argument("--yes", action="store_true", help="erase without asking")

    def handle(self, *args: Any, **options: Any) -> None:
        try:
            if options["verb"] == "export":
                self._export(options["student_id"], options["output"])
            else:
                self._erase(options["student_id"], is_sure=options["yes"])
        except NotFound as error:
            raise CommandError(f"Nothing is kept about a pupil {options['student_id']!r}.") from error

    def _export(self, student_id: str, output: Path | None) -> None:
        lines = services.export_pupil(student_id, who=None)
        if output is None:
            try:
                for line in lines:
                    self.stdout.write(line.decode(), ending="")
                self.stdout.flush()
            except BrokenPipeError:  # as with `| head`; what is left in the buffer would fail again at exit
                os.dup2(os.open(os.devnull, os.O_WRONLY), self.stdout.fileno())
                sys.exit(1)
            return
        try:
            output.touch(mode=0o600, exist_ok=False)
        except OSError as error:
            raise CommandError(f"{output}: cannot be made ({error.strerror}).") from error
        try:
            with output.open("wb") as file:
                file.writelines(lines)
        except BaseException:
            output.unlink()  # a part looks like the whole, and would be in the way of the next try
            raise

    def _erase(self, student_id: str, *, is_sure: bool) -> None:
        if not is_sure:
            if not sys.stdin.isatty():
                raise CommandError("Say --yes to erase without being asked. Nothing was changed.")
            if input(f"Type {student_id} to erase all that is kept about this pupil: ") != student_id:
                raise CommandError("Nothing was changed.")
        erased: Counter[str] = Counter()
        for kind, count in services.erase_pupil(student_id, who=None):
            erased[kind] += count
        self.stdout.write(
            ", ".join(f"{kind} {count}" for kind, count in erased.items() if count) or "nothing left"
        )
