"""`manage.py replay_metrics FILE`: play recorded metrics or attempt sequences through the API, or import them."""

import json
import time
from argparse import ArgumentParser
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import urllib3
from django.conf import settings
from django.core.exceptions import ValidationError
from django.core.management.base import BaseCommand, CommandError
from django.utils import timezone

from gaia_site.arguments import api_key, not_empty, site_url
from usability.models import Enrollment
from usability.policies import from_ms, to_ms
from usability.querysets import TIMESTAMP_AFTER_RECEIPT
from usability.recordings.formats import RecordingError, is_sequence_file
from usability.recordings.importing import Imported, import_metrics
from usability.recordings.replay import (
    Answer,
    Post,
    ReplayRefusedError,
    Tally,
    Timed,
    load,
    play,
    rfc3339,
    with_students,
)
from usability.snapshots import take_imported
from usability.storage.partitions import RETENTION_DAYS, oldest_kept

TIMEOUT_S = 15.0


class Command(BaseCommand):
    help = (
        "Send a recording of metrics through the API as if it began now. Teachers get the alerts that it raises. With"
        " --import, store the metrics at their original times instead, and alert nobody. See docs/profiles.md for"
        " the file formats."
    )

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument(
            "file",
            type=Path,
            metavar="FILE",
            help="metrics (one JSON object per line) or attempt sequences, plain or .gz",
        )
        parser.add_argument(
            "--speed",
            type=float,
            default=1.0,
            metavar="FACTOR",
            help="playback speed; 10 is ten times as fast as recorded, to the detectors too (default: 1)",
        )
        parser.add_argument(
            "--import",
            action="store_true",
            dest="is_import",
            help="store the metrics directly in the database instead of playing them; attempt sequences have no"
            " times, so they are placed to end with yesterday (UTC)",
        )
        parser.add_argument(
            "--url",
            type=site_url,
            help="the site's address (default: the system started by `make run` in this checkout)",
        )
        parser.add_argument(
            "--key", type=api_key, help="an API key with the scope metrics:write (default: the demo's key)"
        )
        parser.add_argument(
            "--class",
            type=not_empty,
            dest="classroom",
            metavar="ID",
            help="replace the recorded pupils with those of this class; if it has too few, the rest are omitted",
        )
        sequences = parser.add_argument_group("options for attempt sequences")
        sequences.add_argument("--app", default="replay", help="the app name to report (default: replay)")
        sequences.add_argument(
            "--every",
            type=float,
            default=20.0,
            metavar="SECONDS",
            help="time between a pupil's attempts, before --speed is applied (default: 20)",
        )
        sequences.add_argument(
            "--students", type=int, metavar="N", help="use only the first N pupils (default: all)"
        )

    def handle(self, *args: Any, **options: Any) -> None:
        if not 0.001 < options["speed"] <= 10_000:
            raise CommandError(f"--speed {options['speed']}: must be over 0.001 and at most 10000")
        if not 0 < options["every"] <= 86_400:
            raise CommandError(f"--every {options['every']}: must be over 0 and at most 86400")
        if options["students"] is not None and options["students"] < 1:
            raise CommandError(f"--students {options['students']}: must be at least 1")
        try:
            timed = load(
                options["file"],
                app_name=options["app"],
                every_s=options["every"],
                students=options["students"],
            )
            if options["classroom"]:
                timed = with_students(timed, _pupils(options["classroom"]))
            if options["is_import"]:
                self._import(_shift_to_last_midnight(timed) if is_sequence_file(options["file"]) else timed)
            else:
                self._play(timed, options)
        except (OSError, RecordingError, ReplayRefusedError) as error:
            raise CommandError(f"{options['file']}: {error}") from error

    def _import(self, timed: list[Timed]) -> None:
        now, imported = timezone.now(), Imported()
        latest_ms = to_ms(now + TIMESTAMP_AFTER_RECEIPT)
        if wrong := next((metric for at_ms, metric in timed if not 0 <= at_ms <= latest_ms), None):
            raise RecordingError(f"expected a timestamp between 1970 and now, found {wrong['timestamp']}")
        for commits, imported in enumerate(import_metrics(timed), start=1):
            if commits % 5 == 0:
                self.stdout.write(f"{imported.stored + imported.known} of {len(timed)} metrics stored so far")
        self.stdout.write(
            f"{imported.stored} metrics stored at their original times, {imported.rejected} rejected,"
            f" {imported.known} there already"
        )
        take_imported(imported.windows)
        if timed:
            classes = len({window.classroom_id for window in imported.windows})
            self.stdout.write(f"from {rfc3339(timed[0][0])} to {rfc3339(timed[-1][0])}; classes: {classes}")
        kept_from = oldest_kept(now.date())
        if old := sum(from_ms(at_ms).date() < kept_from for at_ms, _ in timed):
            self.stderr.write(
                f"{old} of the file's metrics are over {RETENTION_DAYS} days old: the next clean-up deletes them"
            )
        for refusal in imported.refusals:
            self.stderr.write(_reason(refusal.loc, refusal.msg))
        if imported.rejected and not imported.stored + imported.known:
            raise RecordingError("every metric was rejected")

    def _play(self, timed: list[Timed], options: dict[str, Any]) -> None:
        url = options["url"] or _read_run_value("run.json", "url")
        key = options["key"] or _read_run_value("demo.json", "keys", "metrics")
        tally = Tally()
        for tally in play(
            timed,
            speed=options["speed"],
            post=_make_post(url, key),
            clock_ms=lambda: time.time_ns() // 1_000_000,
            sleep=time.sleep,
        ):
            if tally.batches % 20 == 0:
                self.stdout.write(f"{tally.accepted} of {len(timed)} metrics accepted")
        self.stdout.write(
            f"{tally.accepted} metrics accepted, {tally.rejected} rejected, "
            f"{tally.batches} batches, {tally.retries} sent again"
        )
        for refusal in tally.refusals:
            self.stderr.write(_reason(refusal["loc"], refusal["msg"]))
        if tally.rejected and not tally.accepted:
            raise RecordingError("every metric was rejected")


def _reason(loc: Iterable[str | int], msg: str) -> str:
    """Format a rejection. Its index is left out, because it counts within a batch and not within the file."""
    fields = [part for part in loc if isinstance(part, str) and part not in ("body", "metrics")]
    return f"  {'.'.join(fields) or 'metric'}: {msg}"


def _shift_to_last_midnight(timed: list[Timed]) -> list[Timed]:
    """Shift attempt sequences, which have no times of their own, to end just before last midnight (UTC).

    A second import on the same day then produces the same timestamps.
    """
    midnight = timezone.now().replace(hour=0, minute=0, second=0, microsecond=0)
    return [(to_ms(midnight) - 1000 - timed[-1][0] + at_ms, metric) for at_ms, metric in timed]


def _pupils(classroom: str) -> list[str]:
    """Return the pseudonyms of a classroom's students. Raises CommandError if it does not exist or is empty."""
    try:
        found = list(
            Enrollment.objects.filter(classroom_id=classroom, ended_on=None)
            .order_by("student__student_id")
            .values_list("student__student_id", flat=True)
        )
    except ValidationError as error:
        raise CommandError(f"--class {classroom}: is not the id of a class") from error
    if not found:
        raise CommandError(f"--class {classroom}: no pupil is enrolled in a class of that id")
    return found


def _read_run_value(name: str, *keys: str) -> str:
    """Return the string under the nested `keys` of a JSON file that `make run` wrote. Raises CommandError."""
    path = Path(settings.GAIA.data_dir) / name
    advice = "give --url and --key"
    try:
        found: Any = json.loads(path.read_text())
    except FileNotFoundError as error:
        raise CommandError(f"{path}: not found; start the system (make run) or {advice}") from error
    except OSError as error:
        raise CommandError(f"{path}: cannot be read ({error.strerror}); {advice}") from error
    except ValueError as error:
        raise CommandError(f"{path}: not valid JSON ({error}); {advice}") from error
    for key in keys:
        found = found.get(key) if isinstance(found, dict) else None
    if not isinstance(found, str):
        raise CommandError(f"{path}: expected a string at {'.'.join(keys)}; {advice}")
    return found


def _make_post(url: str, key: str) -> Post:
    pool = urllib3.PoolManager(timeout=urllib3.Timeout(TIMEOUT_S), retries=False)
    address = f"{url.rstrip('/')}/api/v1/usability/metrics"
    headers = {"Authorization": f"Bearer {key}", "Content-Type": "application/json"}

    def post(body: dict[str, Any]) -> Answer:
        try:
            answer = pool.request("POST", address, body=json.dumps(body).encode(), headers=headers)
        except urllib3.exceptions.HTTPError as error:
            # No response is not a rejection. Retrying is safe, because the batch id stays the same.
            return Answer(503, {"detail": f"no answer from {address}: {type(error).__name__}"})
        return Answer(answer.status, _body(answer), _retry_after_s(answer))

    return post


def _body(answer: urllib3.BaseHTTPResponse) -> dict[str, Any]:
    try:
        found = answer.json()
    except ValueError:
        found = None
    return found if isinstance(found, dict) else {"detail": "the answer is not a JSON object"}


def _retry_after_s(answer: urllib3.BaseHTTPResponse) -> float:
    try:
        return float(answer.headers.get("Retry-After", "1"))
    except ValueError:
        return 1.0
