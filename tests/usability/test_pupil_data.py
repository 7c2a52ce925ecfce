"""Export and permanent erasure of one student's data, by the command and in the admin."""

import datetime as dt
import io
import itertools
import json
import os

import pytest
from asgiref.sync import async_to_sync
from django.contrib.admin.models import CHANGE, LogEntry
from django.core.management import CommandError, call_command
from django.db import OperationalError, connection
from django.test import Client
from django.urls import reverse
from django.utils import timezone
from usability_lessons import Clock, Lesson, run_until, worker_at

from tests.losing import lost_at
from usability import services
from usability.models import (
    AlertStep,
    BackTest,
    Enrollment,
    FrustrationEvent,
    HelpRequest,
    Intervention,
    RoomCheckpoint,
    SatisfactionRating,
    Student,
    StudentAccess,
    TeacherDashboardAlert,
    UsabilityMetric,
)
from usability.services import pupil_data
from usability.worker import checkpoints
from usability.worker.duties import forget_old_rows
from usability.xapi.models import XapiDocument, XapiStatement

ABOUT_P0 = {
    "student": 1, "enrollment": 1, "metric": 6, "event": 1, "alert": 2, "alert_step": 1, "intervention": 1,
    "help_request": 1, "rating": 1, "unhelped_moment": 1, "statement": 1, "document": 1, "look": 1,
    "mention": 1,
}  # fmt: skip


def _alert(room, student_id, **details):
    return services.raise_alert(
        classroom=room,
        student_id=student_id,
        app_name="fractions-lab",
        alert_type="error_streak",
        severity="critical",
        details={"reason": "5 wrong answers in a row", **details},
    )


@pytest.fixture
def kept(room, alice, days):
    """Store rows of every kind about p0 and p1, and return a class card that names both."""
    now = timezone.now()
    for number, student_id in enumerate(("p0", "p1")):
        UsabilityMetric.objects.bulk_create(
            UsabilityMetric(
                student_id=student_id,
                app_name="fractions-lab",
                metric_type="answer",
                metric_value=0,
                timestamp=now - dt.timedelta(days=back),
                classroom=room,
            )
            for back in (0, 0, 0, 1, 2, 2)
        )
        event = FrustrationEvent.objects.create(
            student_id=student_id,
            app_name="fractions-lab",
            event_type="error_streak",
            severity="high",
            detected_at=now,
        )
        event.unhelped_moments.create(
            classroom=room, after_s=60, at=now, before_good=0, before_n=1, after_good=1, after_n=1
        )
        XapiStatement.objects.create(
            statement_id=event.pk,
            stored=now,
            student_id=student_id,
            body={},
            digest=b"",
            keys=[],
            size_bytes=2,
        )
        services.helped(_alert(room, student_id).pk, who=alice, category="hinted")
        _alert(room, student_id)
        HelpRequest.objects.create(student_id=student_id, app_name="fractions-lab")
        SatisfactionRating.objects.create(
            student_id=student_id, app_name="fractions-lab", session_id="s", rating=2, feedback_text="hard"
        )
        XapiDocument.objects.create(
            kind="state", owner_key=f"{number}" * 32, document_id="d", student_id=student_id,
            content=b"\x00\xff", etag="e", updated_at=now,
        )  # fmt: skip
    RoomCheckpoint.objects.create(classroom=room, clock_ms=0, state=b"p0")
    return _alert(room, None, students=["p0", "p1"])


def exported(student_id):
    out = io.StringIO()
    call_command("pupil", "export", student_id, stdout=out)
    return [json.loads(line) for line in out.getvalue().splitlines()]


def counted(lines):
    return {
        kind: sum(line["record"] == kind for line in lines)
        for kind in sorted({line["record"] for line in lines})
    }


def test_export_has_every_row_of_the_student_and_none_of_another(kept):
    lines = exported("p0")

    assert counted(lines) == dict(sorted(ABOUT_P0.items()))
    assert {line["student_id"] for line in lines if "student_id" in line} == {"p0"}
    assert next(line for line in lines if line["record"] == "rating")["feedback_text"] == "hard"
    assert next(line for line in lines if line["record"] == "student")["display_name"] == "Amara Obi"


@pytest.mark.parametrize(("student_id", "left_at"), [("p0", None), ("p2", "2026-03-02T09:05:00Z")])
def test_export_has_class_cards_that_name_the_student_but_omits_classmates(kept, student_id, left_at):
    former = {"p2": "2026-03-02T09:05:00Z", "p3": "2026-03-02T09:06:00Z"}
    kept.details |= {"item": "8", "former_students": former}
    kept.note = "p1 explained it to p3"
    kept.save()

    (line,) = [line for line in exported(student_id) if line["record"] == "mention"]

    assert (line["alert_id"], line["item"], line["left_at"]) == (str(kept.pk), "8", left_at)
    assert "p1" not in str(line)
    assert "p3" not in str(line)


def test_export_does_not_depend_on_the_read_batch_size(kept, monkeypatch):
    rows = list(UsabilityMetric.objects.all())
    UsabilityMetric.objects.all().delete()  # A hypertable cannot move a row to another day.
    for row in rows:
        row.timestamp = max(one.timestamp for one in rows)
    UsabilityMetric.objects.bulk_create(rows)
    whole = [line for line in exported("p0") if line["record"] != "look"]
    monkeypatch.setattr("usability.services.pupil_data.ROWS_A_READ", 1)

    assert [line for line in exported("p0") if line["record"] != "look"] == whole


def test_export_file_is_owner_only_and_never_overwritten(kept, tmp_path):
    path = tmp_path / "p0.jsonl"

    call_command("pupil", "export", "p0", "--output", str(path))

    assert path.stat().st_mode & 0o777 == 0o600
    assert len(path.read_text().splitlines()) == sum(ABOUT_P0.values())
    with pytest.raises(CommandError, match="cannot be created"):
        call_command("pupil", "export", "p0", "--output", str(path))


def test_export_to_a_closed_pipe_exits_without_a_traceback(kept):
    reader, writer = os.pipe()
    os.close(reader)

    with os.fdopen(writer, "w") as pipe, pytest.raises(SystemExit, match="1"):
        call_command("pupil", "export", "p0", stdout=pipe)


def test_failed_export_leaves_no_partial_file(committed, kept, tmp_path):
    path = tmp_path / "p0.jsonl"

    with lost_at('SELECT "satisfaction_ratings"'), pytest.raises(OperationalError):
        call_command("pupil", "export", "p0", "--output", str(path))

    assert not path.exists()


def test_erasure_removes_all_data_of_the_student_and_none_of_another(kept, room):
    before = counted(exported("p1"))

    call_command("pupil", "erase", "p0", "--yes", stdout=io.StringIO())

    assert not pupil_data.is_known("p0")
    assert counted(exported("p1")) == before | {"look": 2}
    kept.refresh_from_db()
    assert kept.details["students"] == ["p1"]
    assert not RoomCheckpoint.objects.filter(classroom=room).exists()
    assert list(StudentAccess.objects.filter(student_id="p0").values_list("action", flat=True)) == ["erase"]


def test_planner_statistics_never_copy_names_or_free_text(kept, alice):
    """ANALYZE keeps sample values of a column, which neither erasure nor retention would remove."""
    secret = "a secret"
    for _ in range(2):  # a value that occurs twice is sampled
        LogEntry.objects.create(user=alice, action_flag=CHANGE)
    texts = {
        Student: {"display_name": secret},
        LogEntry: {"object_repr": secret},
        SatisfactionRating: {"feedback_text": secret},
        TeacherDashboardAlert: {"note": secret},
        AlertStep: {"before": {"note": secret}},
        Intervention: {"note": secret},
        XapiStatement: {"body": {"response": secret}},
        XapiDocument: {"content": secret.encode()},
    }

    with connection.cursor() as cursor:
        for model, columns in texts.items():
            model.objects.update(**columns)
            cursor.execute(f"ANALYZE {model._meta.db_table}")
        cursor.execute(
            "SELECT tablename, attname FROM pg_stats WHERE concat(most_common_vals, histogram_bounds) ~ %s",
            [f"{secret}|{secret.encode().hex()}"],
        )

        assert cursor.fetchall() == []


def test_erasure_removes_only_that_students_backtest_examples(kept):
    def examples(*student_ids):
        return [{"student_id": student_id, "family": "error_streak"} for student_id in student_ids]

    test = BackTest.objects.create(
        wish={}, result={"examples": {"new": examples("p0", "p1", ""), "lost": [], "moved": examples("p0")}}
    )
    for kind in ("lost", "moved"):
        BackTest.objects.create(wish={}, result={"examples": {kind: examples("p0")}})

    list(services.erase_pupil("p0", who=None))

    test.refresh_from_db()
    assert test.result == {"examples": {"new": examples("p1", ""), "lost": [], "moved": []}}
    assert "p0" not in str(list(BackTest.objects.values_list("result")))


def test_export_works_for_a_student_who_appears_only_in_a_backtest_example(db):
    mine, other = ({"student_id": student_id, "family": "error_streak"} for student_id in ("p0", "p1"))
    test = BackTest.objects.create(wish={}, result={"examples": {"new": [other], "lost": [other, mine]}})

    lines = [line for line in exported("p0") if line["record"] != "look"]

    assert lines == [{"record": "example", "back_test_id": str(test.pk), "change": "lost", **mine}]


@pytest.mark.parametrize("words", [["export", ""], ["erase", "", "--yes"]])
def test_export_and_erasure_reject_an_empty_student_id(db, words):
    XapiDocument.objects.create(
        kind="activity_profile", owner_key="0" * 32, document_id="d", content=b"", updated_at=timezone.now()
    )

    with pytest.raises(CommandError, match="No data is stored"):
        call_command("pupil", *words)

    assert XapiDocument.objects.exists()


def test_erasure_deletes_the_checkpoint_of_a_class_the_student_was_removed_from(kept):
    Enrollment.objects.filter(student_id="p0").delete()

    list(services.erase_pupil("p0", who=None))

    assert not RoomCheckpoint.objects.exists()


def test_erasure_replaces_the_name_in_the_admin_log_with_the_pseudonym(kept, operator):
    pupils = Student.objects.filter(student_id__in=("p0", "p1"))
    LogEntry.objects.log_actions(operator.pk, pupils, CHANGE, "seat")
    names = set(LogEntry.objects.values_list("object_repr", flat=True))
    assert "Amara Obi" in names

    list(services.erase_pupil("p0", who=None))

    assert set(LogEntry.objects.values_list("object_repr", flat=True)) == names - {"Amara Obi"} | {"p0"}


def test_second_erasure_clears_a_class_card_that_names_the_student_again(kept):
    list(services.erase_pupil("p0", who=None))
    kept.details["students"] = ["p0", "p1"]
    kept.save()

    list(services.erase_pupil("p0", who=None))

    kept.refresh_from_db()
    assert kept.details["students"] == ["p1"]


def test_checkpoint_saved_after_erasure_is_deleted_for_an_archived_class(room, days):
    lesson = Lesson(room, timezone.now() - dt.timedelta(minutes=15))
    lesson.answers("p0", "+-------").store()
    clock = Clock(lesson.at(100))
    worker = worker_at(clock)
    worker.step()
    room.is_archived = True
    room.save()
    list(services.erase_pupil("p0", who=None))
    worker.stop()
    forget_old_rows(clock.now)
    assert ("p0", "fractions-lab") in checkpoints.load(room.pk, clock.now).state.desks

    run_until(worker, clock, lesson.at(3 * 3600), step_s=3600)
    forget_old_rows(clock.now)

    assert not RoomCheckpoint.objects.exists()


def test_erasure_step_does_not_reach_into_the_next_day(days):
    midnight = dt.datetime.combine(timezone.now().date() - dt.timedelta(days=2), dt.time(), tzinfo=dt.UTC)
    for hour in (9, 10, 24, 32, 33):
        at = midnight + dt.timedelta(hours=hour)
        UsabilityMetric.objects.create(
            timestamp=at, student_id="p0", app_name="maths", metric_type="click", metric_value=1
        )

    steps = list(services.erase_pupil("p0", who=None))

    assert [rows for kind, rows in steps if kind == "metric"] == [2, 3]


@pytest.mark.parametrize("steps", range(1, 15))
def test_erasure_interrupted_at_any_step_can_be_resumed(kept, monkeypatch, steps):
    monkeypatch.setattr(pupil_data, "ROWS_A_STEP", 1)
    list(itertools.islice(services.erase_pupil("p0", who=None), steps))

    if pupil_data.is_known("p0"):
        list(services.erase_pupil("p0", who=None))

    assert not pupil_data.is_known("p0")
    for model in (AlertStep, Intervention):
        assert model.objects.count() == 1  # The other student's row.
    assert (TeacherDashboardAlert.objects.count(), Student.objects.filter(student_id="p1").count()) == (3, 1)


def test_command_rejects_an_unknown_student_and_erasure_without_yes(kept):
    with pytest.raises(CommandError, match="nobody"):
        exported("nobody")
    with pytest.raises(CommandError, match="--yes"):
        call_command("pupil", "erase", "p0")
    assert Enrollment.objects.filter(student_id="p0").exists()


# ---------------------------------------------------------------- in the admin


def act(client, action, *student_ids, **more):
    pks = [str(pk) for pk in Student.objects.filter(student_id__in=student_ids).values_list("pk", flat=True)]
    return client.post(
        reverse("admin:usability_student_changelist"), {"action": action, "_selected_action": pks, **more}
    )


@pytest.fixture
def as_operator(operator):
    client = Client()
    client.force_login(operator)
    return client


async def whole(answer):
    """Return the body of a streaming response. It must be async, or the server would buffer all of it first."""
    assert answer.is_async
    return b"".join([part async for part in answer.streaming_content])


def test_admin_exports_the_data_of_exactly_one_student(kept, as_operator, operator):
    answer = act(as_operator, "export_data", "p0")
    lines = [json.loads(line) for line in async_to_sync(whole)(answer).splitlines()]

    assert counted(lines) == dict(sorted(ABOUT_P0.items()))
    assert "pupil-p0-" in answer["Content-Disposition"]
    assert StudentAccess.objects.get(student_id="p0").user == operator
    assert act(as_operator, "export_data", "p0", "p1").status_code == 302


def test_admin_erases_students_after_confirmation(kept, as_operator):
    asked = act(as_operator, "erase_data", "p0", "p1")
    assert b"Erase permanently" in asked.content
    assert Student.objects.filter(student_id="p0").exists()

    act(as_operator, "erase_data", "p0", "p1", confirmed="1")

    assert not pupil_data.is_known("p0")
    assert not pupil_data.is_known("p1")
    assert pupil_data.is_known("p2")


def test_admin_erasure_continues_past_a_student_erased_concurrently(kept, as_operator, monkeypatch):
    erase_pupil = services.erase_pupil

    def erased_by_another_request_first(student_id, *, who):
        list(erase_pupil(student_id, who=None))
        return erase_pupil(student_id, who=who)

    monkeypatch.setattr(services, "erase_pupil", erased_by_another_request_first)

    answer = act(as_operator, "erase_data", "p0", "p1", confirmed="1")

    assert (answer.status_code, pupil_data.is_known("p0"), pupil_data.is_known("p1")) == (302, False, False)


def test_student_admin_page_names_the_class_and_erases_only_that_student(kept, as_operator):
    pupil, other = (Student.objects.get(student_id=student_id) for student_id in ("p0", "p1"))
    address = reverse("admin:usability_student_change", args=[pupil.pk])

    assert f">{pupil.enrollments.get().classroom.name}</a>" in as_operator.get(address).text
    assert (
        "Erase permanently" in as_operator.post(address, {"action": "erase_data", "select_across": "1"}).text
    )
    answer = as_operator.post(
        address, {"action": "erase_data", "_selected_action": [pupil.pk, other.pk], "confirmed": "1"}
    )

    assert answer["Location"] == reverse("admin:usability_student_changelist")
    assert (pupil_data.is_known("p0"), pupil_data.is_known("p1")) == (False, True)


def test_erasing_too_many_students_at_once_warns_that_only_the_first_are_erased(
    kept, as_operator, monkeypatch
):
    monkeypatch.setattr("usability.admin.roster.PUPILS_AT_ONCE", 2)

    assert b"the first" not in act(as_operator, "erase_data", "p0", "p1").content
    assert b"the first 2 of 3 selected" in act(as_operator, "erase_data", "p0", "p1", "p2").content


def test_admin_cannot_delete_a_student_row_without_erasure(kept, as_operator):
    pk = Student.objects.get(student_id="p0").pk

    assert as_operator.get(reverse("admin:usability_student_delete", args=[pk])).status_code == 403
    assert act(as_operator, "delete_selected", "p0", post="yes").status_code == 302
    assert Student.objects.filter(pk=pk).exists()


def test_account_cannot_be_deleted_while_the_access_log_names_it(client, room, alice, bob, operator):
    services.log_access(alice, student_id="p1", action="view_timeline")
    client.force_login(operator)

    for teacher in (alice, bob):
        client.post(f"/admin/auth/user/{teacher.pk}/delete/", {"post": "yes"})

    assert StudentAccess.objects.get().user == alice
    assert [one.user for one in room.teachers.all()] == [alice]
