"""Exporting and permanently erasing everything that is stored about one student.

Both work by pseudonym, which is all that apps, metrics and xAPI statements know. Aggregates (class snapshots,
baselines, app health counts) identify nobody and are not erased. The access log and the admin's change log
are kept for legal reasons, with the pseudonym only.
"""

import datetime as dt
import uuid
from collections.abc import Generator, Iterator
from typing import Any

import msgspec
from django.contrib.admin.models import LogEntry
from django.contrib.contenttypes.models import ContentType
from django.db import connection, transaction
from django.db.models import Exists, Min, Model, OuterRef, Q, QuerySet
from django.utils import timezone

from usability.errors import NotFound
from usability.models import (
    AlertStep,
    BackTest,
    Classroom,
    Enrollment,
    FrustrationEvent,
    HelpRequest,
    Intervention,
    RoomCheckpoint,
    SatisfactionRating,
    Student,
    StudentAccess,
    TeacherDashboardAlert,
    UnhelpedMoment,
    UsabilityMetric,
)
from usability.services.access_log import log_access
from usability.storage import hours
from usability.xapi.models import XapiAttachment, XapiDocument, XapiStatement
from usability.xapi.store import attachments_of_student, delete_student

ROWS_A_STEP = 1_000
ROWS_A_READ = 2_000
GONE_A_CALL = 200
DAY = dt.timedelta(days=1)


def export_pupil(student_id: str, *, who: Any) -> Generator[bytes]:
    """Log the access and return the student's data as JSON lines. Raises `NotFound`.

    Each line is one stored row, such as `{"record": "metric", …}`. Rows are read in batches, so memory use
    does not grow with the amount of data.
    """
    if not is_known(student_id):
        raise NotFound
    log_access(who, student_id=student_id, action="export")
    return _export_lines(student_id)


def erase_pupil(student_id: str, *, who: Any) -> Iterator[tuple[str, int]]:
    """Return an iterator that erases the student in short transactions. Raises `NotFound`.

    After each step it yields the kind of record erased and the number of rows. Nothing is left once it is
    exhausted. If it is interrupted, calling this again resumes the erasure.

    A detection worker forgets the student two hours after their last metric. An app that keeps reporting
    creates the student again, so stop it first.
    """
    if not is_known(student_id):
        raise NotFound
    log_access(who, student_id=student_id, action="erase")
    return _erase_in_steps(student_id)


def erase_gone(*, since: dt.datetime) -> int:
    """Delete a batch of `Student` rows that have been in no class since `since`, and return how many.

    A student is kept as long as an alert, event, help request or rating refers to them, because a teacher may
    still need the name.
    """
    in_use = Q(classroom__is_archived=False) | Q(classroom__updated_at__gte=since)
    recent = Enrollment.objects.filter(Q(ended_on__gte=since.date()) | Q(in_use, ended_on=None))
    unreferenced = {"alerts": None, "frustration_events": None, "help_requests": None, "ratings": None}
    rows = Student.objects.filter(
        ~Exists(recent.filter(student=OuterRef("student_id"))), created_at__lt=since, **unreferenced
    )
    with transaction.atomic():
        free = rows.select_for_update(of=["self"], skip_locked=True)
        locked = list(free.values_list("pk", flat=True)[:GONE_A_CALL])
        # Check again, because a student may have been enrolled before the row was locked.
        gone = list(rows.filter(pk__in=locked).values_list("student_id", flat=True))
        for student_id in gone:
            _erase_log_names(student_id)
        Student.objects.filter(student_id__in=gone).delete()
    return len(gone)


def erase_late_examples(result: dict[str, Any]) -> None:
    """Remove from a just-stored back-test the examples of students who were erased while it ran.

    Erasure deletes metrics before examples. If a student still has metrics, an erasure in progress will
    therefore find these examples itself.
    """
    for student_id in {one["student_id"] for shown in result["examples"].values() for one in shown}:
        if student_id and not UsabilityMetric.objects.filter(student_id=student_id).exists():
            list(_erase_examples(student_id))


def is_known(student_id: str) -> bool:
    """Return whether anything is stored about the student, even a mention in a class alert or back-test."""
    # In the xAPI store and in back-tests, an empty id marks rows that belong to the app and to no student.
    if not student_id:
        return False
    return (
        any(rows.exists() for _, rows in _querysets_of(student_id))
        or _cards_naming(student_id).exists()
        or _backtests_naming(student_id).exists()
    )


def _querysets_of(student_id: str) -> list[tuple[str, QuerySet[Any]]]:
    """Return the querysets of the student's rows, each with its record name in the export."""
    of_alert = Q(alert__student_id=student_id)
    return [
        ("student", Student.objects.filter(student_id=student_id)),
        ("enrollment", Enrollment.objects.filter(student_id=student_id)),
        ("metric", UsabilityMetric.objects.filter(student_id=student_id).order_by("timestamp", "id")),
        ("event", FrustrationEvent.objects.filter(student_id=student_id).order_by("id")),
        ("alert", TeacherDashboardAlert.objects.filter(student_id=student_id).order_by("id")),
        ("alert_step", AlertStep.objects.filter(of_alert).order_by("id")),
        ("intervention", Intervention.objects.filter(of_alert).order_by("id")),
        ("unhelped_moment", UnhelpedMoment.objects.filter(event__student_id=student_id).order_by("id")),
        ("help_request", HelpRequest.objects.filter(student_id=student_id).order_by("id")),
        ("rating", SatisfactionRating.objects.filter(student_id=student_id).order_by("id")),
        ("statement", XapiStatement.objects.filter(student_id=student_id).order_by("id")),
        ("document", XapiDocument.objects.filter(student_id=student_id).order_by("id")),
    ]


def _export_lines(student_id: str) -> Generator[bytes]:
    looks = StudentAccess.objects.filter(student_id=student_id).order_by("at", "id")
    for kind, rows in [*_querysets_of(student_id), ("look", looks)]:
        for row in _iterate_in_batches(rows):
            yield msgspec.json.encode({"record": kind, **_columns_of(row)}) + b"\n"
    for row_id in attachments_of_student(student_id):  # one at a time, since each can be megabytes
        for row in XapiAttachment.objects.filter(pk=row_id):
            yield msgspec.json.encode({"record": "attachment", **_columns_of(row)}) + b"\n"
    for card in _iterate_in_batches(_cards_naming(student_id).order_by("id")):
        yield msgspec.json.encode({"record": "mention", **_mention(card, student_id)}) + b"\n"
    for test in _iterate_in_batches(_backtests_naming(student_id).order_by("id")):
        for example in _examples(test, student_id):
            yield msgspec.json.encode({"record": "example", **example}) + b"\n"


def _examples(test: Any, student_id: str) -> list[dict[str, Any]]:
    """Return the student's examples in a back-test: alerts that its parameters would add, lose or move."""
    return [
        {"back_test_id": test.pk, "change": change, **one}
        for change, shown in test.result["examples"].items()
        for one in shown
        if one["student_id"] == student_id
    ]


def _mention(card: Any, student_id: str) -> dict[str, Any]:
    """Return the exportable fields of a class alert. Its details and note may name other students."""
    columns = ("classroom_id", "app_name", "alert_type", "detected_at", "closed_at")
    return {
        "alert_id": card.pk,
        **{name: getattr(card, name) for name in columns},
        **{name: card.details.get(name) for name in ("item", "skill")},
        "left_at": card.details.get("former_students", {}).get(student_id),
    }


def _iterate_in_batches(rows: QuerySet[Any]) -> Iterator[Model]:
    """Yield `rows` in batches, using keyset pagination on their first ordering field and primary key.

    A server-side cursor would keep a transaction open for as long as the client takes to read.
    """
    by = str(next(iter(rows.query.order_by), "pk"))
    rows = left = rows.order_by(by, "pk")
    while part := list(left[:ROWS_A_READ]):
        yield from part
        reached = getattr(part[-1], by)
        left = rows.filter(**{f"{by}__gte": reached}).exclude(**{by: reached, "pk__lte": part[-1].pk})


def _columns_of(row: Model) -> dict[str, Any]:
    """Return the row's columns by attribute name, so foreign keys end in `_id`."""
    return {field.attname: getattr(row, field.attname) for field in row._meta.concrete_fields}  # noqa: SLF001


def _erase_in_steps(student_id: str) -> Iterator[tuple[str, int]]:
    classrooms = _classrooms_of(student_id)
    # One at a time, because a worker locks a batch of checkpoints in any order, and the two could deadlock.
    yield "checkpoint", sum(RoomCheckpoint.objects.filter(classroom=one).delete()[0] for one in classrooms)
    # Before the metrics, because a pending request is repeated as a new metric when another lesson begins.
    yield from _erase_rows("help_request", student_id, classrooms)
    yield from _erase_metrics(student_id)
    if not hours.is_aggregate():  # TimescaleDB's continuous aggregate catches up at its next refresh.
        yield "hour", hours.forget(student_id)
    yield "statement", delete_student(student_id)
    yield from _erase_examples(student_id)
    yield "log_name", _erase_log_names(student_id)
    # Delete alerts before events, each with its dependent rows. The student's row goes last, because a
    # resumed erasure finds the rest through it.
    for kind in ("alert", "event", "rating", "enrollment"):
        yield from _erase_rows(kind, student_id, classrooms)
    # After the enrollments, because detection would mention an enrolled student again.
    yield from _erase_mentions(student_id)
    yield from _erase_rows("student", student_id, classrooms)


def _classrooms_of(student_id: str) -> list[uuid.UUID]:
    enrolled = Enrollment.objects.filter(student_id=student_id).values_list("classroom_id", flat=True)
    alerted = TeacherDashboardAlert.objects.filter(student_id=student_id).values_list(
        "classroom_id", flat=True
    )
    return list(enrolled.union(alerted))


def _erase_metrics(student_id: str) -> Iterator[tuple[str, int]]:
    """Delete the student's metrics one UTC day at a time: a few thousand rows, found by the table's key.

    TimescaleDB may recompute everybody's hours from the first to the last row that a transaction deletes, so a
    step must not reach into the next day's lesson.
    """
    rows = UsabilityMetric.objects.filter(student_id=student_id)
    while (first := rows.aggregate(first=Min("timestamp"))["first"]) is not None:
        midnight = hours.hour_of(first).replace(hour=0)
        with transaction.atomic(), connection.cursor() as cursor:
            # TimescaleDB would refuse a compressed day with over 100,000 of them. Plain PostgreSQL ignores this.
            cursor.execute("SET LOCAL timescaledb.max_tuples_decompressed_per_dml_transaction = 0")
            cursor.execute(
                'DELETE FROM usability_metrics WHERE student_id = %s AND "timestamp" >= %s AND "timestamp" < %s',
                [student_id, midnight, midnight + DAY],
            )
            deleted = cursor.rowcount
        yield "metric", deleted


def _cards_naming(student_id: str) -> QuerySet[TeacherDashboardAlert]:
    is_named = Q(details__students__contains=[student_id]) | Q(details__former_students__has_key=student_id)
    return TeacherDashboardAlert.objects.filter(is_named, student_id=None)


def _erase_mentions(student_id: str) -> Iterator[tuple[str, int]]:
    """Remove the student from alerts about a whole class. The alerts remain for the other students.

    Each alert is locked while it is edited, because detection also updates open alerts.
    """
    cards = _cards_naming(student_id)
    while keys := list(cards.values_list("pk", flat=True)[:ROWS_A_STEP]):
        for key in keys:
            with transaction.atomic():
                card = cards.select_for_update(no_key=True).filter(pk=key).first()
                if card is not None:
                    card.details["students"] = [one for one in card.details["students"] if one != student_id]
                    card.details.get("former_students", {}).pop(student_id, None)
                    card.save(update_fields=["details"])
        yield "mention", len(keys)


def _backtests_naming(student_id: str) -> QuerySet[BackTest]:
    of_pupil = Q()
    for kind in ("new", "lost", "moved"):
        of_pupil |= Q(**{f"result__examples__{kind}__contains": [{"student_id": student_id}]})
    return BackTest.objects.filter(of_pupil)


def _erase_examples(student_id: str) -> Iterator[tuple[str, int]]:
    """Remove the student's examples from back-tests. Their counts identify nobody and are kept."""
    tests = _backtests_naming(student_id)
    for key in list(tests.values_list("pk", flat=True)):
        with transaction.atomic():
            test = tests.select_for_update().filter(pk=key).first()
            if test is not None:
                examples = test.result["examples"]
                test.result["examples"] = {
                    kind: [one for one in shown if one["student_id"] != student_id]
                    for kind, shown in examples.items()
                }
                test.save(update_fields=["result"])
        yield "example", 1


def _erase_log_names(student_id: str) -> int:
    """Replace the student's name with the pseudonym in the admin's change log, and return the count."""
    keys = [str(key) for key in Student.objects.filter(student_id=student_id).values_list("pk", flat=True)]
    entries = LogEntry.objects.filter(
        content_type=ContentType.objects.get_for_model(Student), object_id__in=keys
    ).exclude(object_repr=student_id)
    return entries.update(object_repr=student_id)


def _erase_rows(kind: str, student_id: str, classrooms: list[uuid.UUID]) -> Iterator[tuple[str, int]]:
    """Delete the student's rows of one `kind` in batches, each with the classrooms locked.

    Workers and teachers lock the classroom first, so during a batch they neither hold these rows nor add to
    them.
    """
    rows = dict(_querysets_of(student_id))[kind]
    while keys := list(rows.values_list("pk", flat=True)[:ROWS_A_STEP]):
        with transaction.atomic():
            list(Classroom.objects.select_for_update(no_key=True).filter(pk__in=classrooms).order_by("pk"))
            if rows.model is SatisfactionRating:  # wait for a request that is replacing one of them
                list(Student.objects.select_for_update().filter(student_id=student_id).values("pk"))
            step = rows.model.objects.filter(pk__in=keys)
            # Lock the rows too. Other writers add rows that reference them, and one added after Django has
            # collected the cascade would fail the commit.
            list(step.select_for_update().order_by("pk").values("pk"))
            if rows.model is Student:  # an admin may have saved the row since the first pass
                _erase_log_names(student_id)
            deleted = step.delete()[1]
        yield kind, deleted.get(rows.model._meta.label, 0)  # noqa: SLF001


def export_name(student_id: str) -> str:
    """Return the file name for the student's export."""
    return f"pupil-{student_id.replace('/', '_')}-{timezone.now():%Y-%m-%d}.jsonl"
