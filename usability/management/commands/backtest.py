"""`manage.py backtest`: replay stored metrics with other parameters, and compare with the current ones."""

import datetime as dt
import json
import os
from argparse import ArgumentParser
from typing import Any

from django.core.management.base import BaseCommand, CommandError
from django.template.defaultfilters import pluralize
from django.utils import timezone
from django.utils.dateparse import parse_date, parse_datetime

from gaia_site.arguments import add_notes, not_empty
from usability.backtest import queue, shadow
from usability.backtest.run import CANDIDATE, LIMIT_S, PRESENT, TooLongError, run
from usability.backtest.spec import LONGEST, BackTestSpec, SpecError, make_spec
from usability.errors import UsabilityError
from usability.services.profiles import classes_not_reached, save_candidate

PROCESSES_MAX = 32

NOTES = """\
reading the result (see docs/profiles.md):
  present, candidate     the current settings, and those with your changes
  class-hour             twelve five-minute periods in which a class sent
                         any metric
  precision              alerts that teachers treated as a real problem, out
                         of those they acted on or dismissed
  new, lost, moved       alerts that only the candidate raises, that it does
                         not raise, or that it raises at a different time

example:
  manage.py backtest --classroom all --set error_streak.warn=4
"""


class Command(BaseCommand):
    help = (
        "Replay stored metrics through the detectors twice, with the current settings and with a candidate, and"
        " compare the alerts. Nobody is alerted, and no setting changes unless you pass --save."
    )

    def add_arguments(self, parser: ArgumentParser) -> None:
        add_notes(parser, NOTES)
        parser.add_argument(
            "--classroom",
            action="append",
            default=[],
            metavar="ID",
            help="the id of a class (repeatable), or `all` for every class that is not archived; required except"
            " with --work",
        )
        parser.add_argument(
            "--app", type=not_empty, help="test the candidate for this app only (default: every app)"
        )
        parser.add_argument(
            "--since",
            type=not_empty,
            metavar="TIME",
            help=f"start of the period, at most {LONGEST.days} days before its end: an RFC 3339 time, or a date for"
            " 00:00 UTC on that day (default: a week before --until)",
        )
        parser.add_argument(
            "--until",
            type=not_empty,
            metavar="TIME",
            help="end of the period, in the same form (default: now)",
        )
        parser.add_argument(
            "--profile",
            type=not_empty,
            help="base the candidate on a stored profile, given by its id, or on a preset: balanced, later or earlier"
            " (default: the current settings)",
        )
        parser.add_argument(
            "--set",
            type=not_empty,
            action="append",
            default=[],
            dest="changes",
            metavar="NAME=VALUE",
            help="change a parameter of the candidate, such as error_streak.warn=4 or episodes.hold_s=40; repeatable",
        )
        parser.add_argument(
            "--processes",
            type=int,
            default=min(4, os.process_cpu_count() or 1),
            metavar="N",
            help=f"how many processes to use at most, from 1 to {PROCESSES_MAX} (default: one per CPU, up to 4)",
        )
        parser.add_argument(
            "--limit",
            type=float,
            default=LIMIT_S,
            metavar="SECONDS",
            help="give up after this long; with --work, the limit applies to each back-test and to the shadow counts"
            f" (default: {LIMIT_S:g})",
        )
        parser.add_argument(
            "--save",
            choices=["draft", "shadow", "active"],
            help="save the candidate as a new profile version in this state: draft has no effect, shadow counts alerts"
            " without raising them, and active is used by detection within seconds",
        )
        parser.add_argument("--json", action="store_true", help="print the whole result as one JSON object")
        parser.add_argument(
            "--work",
            action="store_true",
            help="run the back-tests queued in the admin, update the counts of profiles in shadow, and exit; a"
            " detection worker does this automatically",
        )

    def handle(self, *args: Any, **options: Any) -> None:
        if not 1 <= options["processes"] <= PROCESSES_MAX:
            raise CommandError(f"--processes: must be from 1 to {PROCESSES_MAX}, not {options['processes']}")
        if not options["limit"] > 0:
            raise CommandError(f"--limit: must be more than 0, not {options['limit']:g}")
        if options["work"]:
            self._work(options["processes"], options["limit"])
            return
        spec = _spec(options)
        try:
            result = run(spec, processes=options["processes"], limit_s=options["limit"])
        except TooLongError as late:
            raise CommandError(
                f"--limit: it took more than {options['limit']:g} s; choose a shorter period or fewer classes"
            ) from late
        except SpecError as wrong:
            raise CommandError(str(wrong)) from wrong
        if options["save"]:
            if spec.app_name and not result["metrics"]:
                raise CommandError(
                    f"--app: no metrics from {spec.app_name!r} in these classes and this period. Nothing was saved."
                )
            is_for_all = "all" in options["classroom"] and len(spec.classroom_ids) != 1
            result["saved"] = self._save(spec, options["save"], is_for_all=is_for_all)
            result["classes_not_reached"] = list(map(str, classes_not_reached(spec))) if is_for_all else []
        self.stdout.write(json.dumps(result) if options["json"] else in_words(result))

    def _work(self, processes: int, limit_s: float) -> None:
        """Run the queued back-tests and update the shadow counts, at a low priority to spare the detection worker."""
        os.nice(10)
        while queue.run_next(processes=processes, limit_s=limit_s):
            pass
        try:
            shadow.count_due(timezone.now(), limit_s=limit_s)
        except shadow.CountsMissing as missing:
            raise CommandError(str(missing)) from missing

    def _save(self, spec: BackTestSpec, state: str, *, is_for_all: bool) -> list[str]:
        classrooms = (None,) if is_for_all else spec.classroom_ids
        try:
            return [
                str(save_candidate(spec, who=None, classroom_id=one, state=state).pk) for one in classrooms
            ]
        except UsabilityError as refusal:
            raise CommandError(f"--save: {refusal.detail}") from refusal


def _spec(options: dict[str, Any]) -> BackTestSpec:
    errors: list[tuple[str, str]] = []
    until = _moment("until", options["until"], errors) or timezone.now()
    since = _moment("since", options["since"], errors) or until - dt.timedelta(days=7)
    try:
        spec = make_spec(
            classrooms=options["classroom"],
            since=since,
            until=until,
            app_name=options["app"] or "",
            profile=options["profile"] or "",
            changes=options["changes"],
        )
    except SpecError as wrong:
        errors += wrong.errors
    if errors:
        raise CommandError("\n".join(f"--{field}: {message}" for field, message in errors))
    return spec


def _moment(field: str, text: str | None, errors: list[tuple[str, str]]) -> dt.datetime | None:
    if not text:
        return None
    try:
        found = parse_datetime(text)
        day = parse_date(text) if found is None else None
    except ValueError:
        found = day = None
    if day is not None:
        found = dt.datetime.combine(day, dt.time(), dt.UTC)
    if found is None:
        errors.append((field, f"expected a time such as 2026-11-24T08:00:00Z or a date, not {text!r}"))
        return None
    return found if found.tzinfo else found.replace(tzinfo=dt.UTC)


def in_words(result: dict[str, Any]) -> str:
    """Format the result for a terminal."""
    classes = len(result["classes"])
    lines = [
        f"{result['metrics']} metrics of {classes} class{pluralize(classes, 'es')} in {result['elapsed_s']:g} s",
        f"{result['class_hours']:g} class-hours",
        "",
        f"{'':24}{'present':>12}{'candidate':>12}",
    ]
    for words, key in (
        ("alerts", "alerts"),
        ("  interrupting", "interrupting"),
        ("  in the list only", "listed"),
        ("alerts per class-hour", "alerts_per_class_hour"),
        ("  interrupting", "interrupting_per_class_hour"),
    ):
        lines.append(f"{words:24}{_cell(result[PRESENT][key])}{_cell(result[CANDIDATE][key])}")
    lines += [
        f"{'precision':24}"
        + "".join(f"{_precision(result[side]['against_teachers']):>12}" for side in (PRESENT, CANDIDATE)),
        "",
    ]
    found, labels = result["difference"], result["labels"]
    lines += [
        f"{found['kept']} kept, {found['moved']} moved, {found['new']} new, {found['lost']} lost",
        f"of those kept or moved, {found['starts_interrupting']} start interrupting and {found['stops_interrupting']} stop",
        f"{labels['problems_missed']} that teachers treated as a problem would be missed",
        f"{labels['dismissals_spared']} that teachers dismissed would not be raised",
        "Teachers' pauses and snoozes are not replayed.",
    ]
    for kind in ("new", "lost", "moved"):
        lines += [
            f"{kind:5} {one['at'][:16]} {one['student_id'] or 'class':20} {one['family']:12} {one['reason']}"
            for one in result["examples"][kind][:5]
        ]
    if apps := ", ".join(result["apps_not_reached"]):
        lines.append(
            f"The candidate does not apply where these apps have their own profile: {apps}. Test each with --app."
        )
    if "saved" in result:
        lines.append(f"saved as profile {', '.join(result['saved'])}")
    if own := result.get("classes_not_reached"):
        lines.append(
            "It does not apply in these classes, which have their own profile. Save it for each one:"
        )
        lines += [f"  --classroom {one}" for one in own]
    return "\n".join(lines)


def _cell(value: float | None) -> str:
    return f"{'-' if value is None else format(value, 'g'):>12}"


def _precision(found: dict[str, Any]) -> str:
    return f"{found['problems']}/{found['n']}"
