"""Admin forms: query counts independent of related rows, validation and concurrent edits."""

import datetime as dt
import re

import pytest
from django.db import transaction
from django.urls import reverse
from django.utils import timezone

from coordination.models import ClaudeSession, DistributedTask, Lesson, Project, SessionAffinity, TaskAttempt
from tests.locks import overtaken, run_concurrently, until_waited_for
from tests.portal.test_admin_lists import queries_of
from usability import services
from usability.models import (
    App,
    Classroom,
    ClassroomTeacher,
    Enrollment,
    Intervention,
    School,
    Student,
    TeacherDashboardAlert,
)

pytestmark = pytest.mark.django_db


def form_of(row) -> str:
    return reverse(f"admin:{row._meta.app_label}_{row._meta.model_name}_change", args=[row.pk])


def test_classroom_form_queries_do_not_grow_with_students_or_teachers(operator, classroom, django_user_model):
    def one_more(number: int) -> None:
        pupil = Student.objects.create(school=classroom.school, student_id=f"new-{number}")
        Enrollment.objects.create(classroom=classroom, student=pupil)
        ClassroomTeacher.objects.create(
            classroom=classroom, user=django_user_model.objects.create_user(f"new-{number}")
        )

    one_more(0)
    few = queries_of(operator, form_of(classroom))

    for number in range(1, 5):
        one_more(number)

    assert queries_of(operator, form_of(classroom)) <= few


@pytest.mark.parametrize("given", [" ", "alice"])
def test_invalid_teacher_id_shows_a_field_error(operator, classroom, given):
    rows = {"teachers-TOTAL_FORMS": 1, "teachers-INITIAL_FORMS": 0, "teachers-0-user": given}

    page = operator.post(form_of(classroom), rows)

    assert "Select a valid choice" in page.text


def test_session_page_lists_the_newest_attempt_first(operator):
    session = ClaudeSession.objects.create(session_name="east/1", tier="worker", provider="claude")
    task = DistributedTask.objects.create(idempotency_key="key", task_type="survey")
    for number in (1, 2):
        TaskAttempt.objects.create(
            task=task, session=session, attempt_number=number, claim_token=number, started_at=timezone.now()
        )

    page = operator.get(form_of(session))

    assert re.findall(r'field-attempt_number">\s*<p>(\d)', page.text) == ["2", "1"]


def test_session_form_queries_do_not_grow_with_attempts_or_lessons(operator):
    session = ClaudeSession.objects.create(session_name="east/1", tier="worker", provider="claude")
    project = Project.objects.create(name="gaia")

    def one_more(number: int) -> None:
        lesson = Lesson.objects.create(project=project, title=f"lesson {number}")
        SessionAffinity.objects.create(session=session, lesson=lesson, affinity_score=0.5)
        task = DistributedTask.objects.create(
            idempotency_key=f"key-{number}", task_type="survey", lesson=lesson
        )
        TaskAttempt.objects.create(
            task=task, session=session, attempt_number=1, claim_token=number + 1, started_at=timezone.now()
        )

    one_more(0)
    few = queries_of(operator, form_of(session))

    for number in range(1, 5):
        one_more(number)

    assert queries_of(operator, form_of(session)) <= few


def test_alert_form_queries_do_not_grow_with_interventions(operator, alert, django_user_model):
    def one_more(number: int) -> None:
        teacher = django_user_model.objects.create_user(f"new-{number}")
        Intervention.objects.create(alert=alert, teacher=teacher, kind="helped", at=timezone.now())

    one_more(0)
    few = queries_of(operator, form_of(alert))

    for number in range(1, 5):
        one_more(number)

    assert queries_of(operator, form_of(alert)) <= few


def chosen_pupils(answer) -> list[str]:
    rows = answer.context["inline_admin_formsets"][1].formset.initial_forms
    return [re.search(r'<option value="([^"]+)" selected>', str(row["student"]))[1] for row in rows]


def test_enrollment_rows_show_the_selected_student_after_a_validation_error(operator, classroom):
    Student.objects.create(school=classroom.school, student_id="new")
    first = classroom.enrollments.get(student_id="s-0")

    before = operator.get(form_of(classroom))
    after = operator.post(
        form_of(classroom),
        {
            "name": "",  # The name is invalid, so the form is shown again.
            "teachers-TOTAL_FORMS": 0,
            "teachers-INITIAL_FORMS": 0,
            "enrollments-TOTAL_FORMS": 1,
            "enrollments-INITIAL_FORMS": 1,
            "enrollments-0-id": first.pk,
            "enrollments-0-classroom": classroom.pk,
            "enrollments-0-student": "new",
        },
    )

    assert sorted(chosen_pupils(before)) == ["s-0", "s-1", "s-2"]
    assert chosen_pupils(after) == ["new"]


def renamed(classroom) -> dict[str, object]:
    """Return the form data of a classroom in which only the name has changed."""
    inlines = {
        f"{rows}-{forms}_FORMS": 0 for rows in ("teachers", "enrollments") for forms in ("TOTAL", "INITIAL")
    }
    return {"name": "7C Maths", "school": classroom.school_id, "app_names": "", **inlines}


def end_enrollment(operator, place, last):
    row = {"id": place.pk, "classroom": place.classroom_id, "student": "s-0", "seat": "B3", "ended_on": last}
    return operator.post(
        form_of(place.classroom),
        renamed(place.classroom)
        | {"enrollments-TOTAL_FORMS": 1, "enrollments-INITIAL_FORMS": 1}
        | {f"enrollments-0-{name}": value for name, value in row.items()},
    )


@pytest.mark.django_db(transaction=True)
def test_class_form_locks_enrollments_in_the_same_order_as_an_import(operator, classroom):
    first, second, _ = classroom.enrollments.order_by("pk")
    data = renamed(classroom) | {"enrollments-TOTAL_FORMS": 2, "enrollments-INITIAL_FORMS": 2}
    for number, place in enumerate((second, first)):
        row = {"id": place.pk, "classroom": classroom.pk, "student": place.student_id, "seat": place.seat}
        row["ended_on"] = timezone.localdate() - dt.timedelta(days=1)
        data |= {f"enrollments-{number}-{name}": value for name, value in row.items()}
        data[f"initial-enrollments-{number}-seat"] = place.seat

    with transaction.atomic():
        Enrollment.objects.select_for_update().get(pk=first.pk)
        saving = run_concurrently(operator.post, form_of(classroom), data)
        until_waited_for()

        Enrollment.objects.select_for_update(nowait=True).get(pk=second.pk)

    assert saving.result(20).status_code == 302


@pytest.mark.parametrize(("days", "status"), [(0, 302), (1, 200)])
def test_enrollment_cannot_end_on_a_future_date(operator, classroom, days, status):
    place = classroom.enrollments.get(student_id="s-0")
    last = timezone.localdate() + dt.timedelta(days=days)

    answer = end_enrollment(operator, place, last)

    assert answer.status_code == status
    place.refresh_from_db()
    assert place.ended_on == (last if status == 302 else None)


def test_end_date_that_is_today_only_in_utc_is_rejected_with_the_schools_date(
    operator, classroom, monkeypatch
):
    School.objects.update(time_zone="Pacific/Honolulu")
    monkeypatch.setattr(timezone, "now", lambda: dt.datetime(2026, 6, 2, 1, tzinfo=dt.UTC))

    answer = end_enrollment(operator, classroom.enrollments.get(student_id="s-0"), "2026-06-02")

    assert "At this school, today is 2026-06-01." in answer.content.decode()


def test_classroom_can_be_added_with_its_students(operator, classroom):
    answer = operator.post(
        reverse("admin:usability_classroom_add"),
        renamed(classroom) | {"enrollments-TOTAL_FORMS": 1, "enrollments-0-student": "s-0"},
    )

    assert answer.status_code == 302
    assert Enrollment.objects.filter(classroom__name="7C Maths", student_id="s-0").exists()


def test_classroom_apps_are_entered_one_per_line_and_validated(operator, classroom):
    sent = [
        operator.post(form_of(classroom), renamed(classroom) | {"app_names": names})
        for names in ("fractions-lab\r\nreading", '["fractions-lab"]', "Fractions Lab", "x" * 51)
    ]
    classroom.refresh_from_db()

    assert classroom.app_names == ["fractions-lab", "reading"]
    assert all("must be 1 to 50 letters, digits or" in answer.text for answer in sent[1:])
    assert "fractions-lab\nreading</textarea>" in operator.get(form_of(classroom)).content.decode()


def test_school_counts_each_pupil_of_its_classes_once_even_if_no_roster_named_their_school(
    operator, classroom
):
    Student.objects.update(school=None)
    other = type(classroom).objects.create(school=classroom.school, name="8A")
    Enrollment.objects.create(classroom=other, student_id="s-0")

    schools = operator.get(reverse("admin:usability_school_changelist")).context["cl"].result_list

    assert [school.pupil_count for school in schools] == [classroom.enrollments.count()]


def test_stale_classroom_form_does_not_end_a_pause(operator, classroom, alice):
    services.pause_class(classroom.pk, who=alice, minutes=45)

    answer = operator.post(
        form_of(classroom), renamed(classroom) | {"paused_until_0": "", "paused_until_1": ""}
    )

    assert answer.status_code == 302
    classroom.refresh_from_db()
    assert (classroom.name, classroom.paused_until is None) == ("7C Maths", False)


@pytest.mark.django_db(transaction=True)
def test_renaming_a_class_during_an_alert_does_not_reset_the_alert_sequence(operator, classroom):
    """Writing back the whole row as it was read would give the next alert a number that is already taken."""

    def raised() -> TeacherDashboardAlert:
        about = {
            "student_id": "s-0",
            "app_name": "maths",
            "alert_type": "error_streak",
            "severity": "warning",
        }
        return services.raise_alert(classroom=classroom, details={}, **about)

    with transaction.atomic():
        first = raised()
        renaming = run_concurrently(operator.post, form_of(classroom), renamed(classroom))
        until_waited_for()

    assert renaming.result().status_code == 302
    assert raised().seq == first.seq + 1


def as_opened(client, row) -> dict[str, str]:
    """Return the data that a browser would submit for the row's unchanged form."""
    page = re.sub(r"<[^>]*__prefix__[^>]*>", "", client.get(form_of(row)).text)
    inputs = [dict(re.findall(r'(\w+)(?:="([^"]*)")?', tag)) for tag in re.findall(r"<input[^>]*>", page)]
    sent = [one for one in inputs if one["type"] in ("text", "hidden")]
    chosen = re.findall(
        r'<select name="([^"]+)"(?:(?!</select>).)*?value="([^"]*)" selected', page, re.DOTALL
    )
    return {one["name"]: one.get("value", "") for one in sent} | dict(chosen)


def row_of(sent: dict[str, str], chosen: object) -> str:
    """Return the field name prefix of the inline row for `chosen`, an enrollment or a teacher."""
    return next(name.removesuffix("id") for name, value in sent.items() if value == str(chosen.pk))


def test_stale_classroom_form_keeps_concurrent_changes_to_other_fields(operator, classroom, alice):
    sent = as_opened(operator, classroom)
    left = classroom.enrollments.get(student_id="s-0")
    classroom.enrollments.filter(pk=left.pk).update(ended_on=dt.date(2026, 1, 1))
    services.set_seats(classroom.pk, who=alice, seats={"s-1": "F6"})
    type(classroom).objects.update(subject="Logic")

    operator.post(form_of(classroom), sent | {"name": "7C", f"{row_of(sent, left)}seat": "E5"})

    classroom.refresh_from_db()
    left.refresh_from_db()
    assert (classroom.name, classroom.subject) == ("7C", "Logic")
    assert (left.seat, left.ended_on) == ("E5", dt.date(2026, 1, 1))
    assert classroom.enrollments.get(student_id="s-1").seat == "F6"


def test_stale_classroom_form_does_not_bring_back_a_replaced_teacher(operator, classroom, alice, charlie):
    sent = as_opened(operator, classroom)
    classroom.teachers.filter(user=alice).update(user=charlie)

    answer = operator.post(form_of(classroom), sent | {"name": "7C"})

    assert answer.status_code == 302
    assert set(classroom.teachers.values_list("user__username", flat=True)) == {"bob", "charlie"}


def test_stale_classroom_form_says_that_a_row_was_removed_meanwhile(operator, classroom, alice):
    sent = as_opened(operator, classroom)
    classroom.teachers.filter(user=alice).delete()

    answer = operator.post(form_of(classroom), sent | {"name": "7C"})

    assert "has been removed in the meantime" in answer.text
    assert not classroom.teachers.filter(user=alice).exists()


def test_stale_forms_keep_concurrent_changes_to_apps_and_time_zone(operator, classroom):
    school = classroom.school
    opened = {row: as_opened(operator, row) for row in (classroom, school)}
    type(classroom).objects.update(app_names=["fractions-lab"])
    type(school).objects.update(time_zone="Asia/Tokyo")

    for row, sent in opened.items():
        operator.post(form_of(row), sent | {"name": "New"})
        row.refresh_from_db()

    assert (classroom.name, classroom.app_names) == ("New", ["fractions-lab"])
    assert (school.name, school.time_zone) == ("New", "Asia/Tokyo")


def test_stale_app_form_keeps_concurrent_changes_to_metric_types(operator):
    app = App.objects.create(name="lab")
    sent = as_opened(operator, app)
    App.objects.update(metric_types=["drag"])

    operator.post(form_of(app), sent | {"title": "Lab"})

    app.refresh_from_db()
    assert (app.title, app.metric_types) == ("Lab", ["drag"])


def test_stale_classroom_form_is_refused_if_the_seat_was_taken_meanwhile(operator, classroom, alice):
    sent = as_opened(operator, classroom)
    services.set_seats(classroom.pk, who=alice, seats={"s-1": "F6"})
    seat = row_of(sent, classroom.enrollments.get(student_id="s-0")) + "seat"

    answer = operator.post(form_of(classroom), sent | {seat: "F6"}, follow=True)

    assert "Nothing was saved" in answer.text
    assert classroom.enrollments.get(seat="F6").student_id == "s-1"


@pytest.mark.parametrize("field", ["seat", "student"])
def test_duplicate_in_a_classroom_form_is_shown_on_its_row_with_the_other_entries(
    operator, classroom, alice, field
):
    edited, other = classroom.enrollments.order_by("pk")[:2]
    services.set_seats(classroom.pk, who=alice, seats={other.student_id: "F2"})
    sent = as_opened(operator, classroom)
    typo = {row_of(sent, edited) + field: sent[row_of(sent, other) + field]}

    answer = operator.post(form_of(classroom), sent | typo | {"name": "7C"})

    rows = answer.context["inline_admin_formsets"][1].formset
    assert [(form.instance.pk, *form.errors) for form in rows if form.errors] == [(edited.pk, field)]
    assert 'value="7C"' in answer.text


@pytest.mark.parametrize(
    ("field", "value", "seats_left"),
    [("seat", "F1", ["F1"]), ("ended_on", "2020-01-01", ["F2"]), ("DELETE", "on", [])],
    ids=["swapped", "ended", "deleted"],
)
def test_student_can_take_a_seat_that_the_same_form_frees(
    operator, classroom, alice, field, value, seats_left
):
    first, later = classroom.enrollments.order_by("pk")[:2]
    services.set_seats(classroom.pk, who=alice, seats={first.student_id: "F1", later.student_id: "F2"})
    sent = as_opened(operator, classroom)

    operator.post(
        form_of(classroom), sent | {f"{row_of(sent, first)}seat": "F2", row_of(sent, later) + field: value}
    )

    assert classroom.enrollments.current().get(seat="F2") == first
    assert [place.seat for place in classroom.enrollments.filter(pk=later.pk)] == seats_left


@pytest.mark.django_db(transaction=True)
def test_saving_a_role_does_not_restore_a_concurrently_removed_teacher(operator, classroom, alice):
    sent, teaching = as_opened(operator, classroom), classroom.teachers.get(user=alice)
    sent[f"{row_of(sent, teaching)}role"] = "co_teacher"

    with overtaken(teaching.delete, after='UPDATE "usability_classroom"'):
        answer = operator.post(form_of(classroom), sent, follow=True)

    assert "Nothing was saved" in answer.text
    assert not classroom.teachers.filter(user=alice).exists()


def test_new_school_form_defaults_to_utc(admin_client) -> None:
    page = admin_client.get("/admin/usability/school/add/")

    assert '<option value="UTC" selected>' in page.text


def test_student_pseudonym_cannot_be_changed_after_creation(operator, classroom):
    """A change would cause a 500, or leave the student's data where no export or erasure finds it."""
    operator.post(reverse("admin:usability_student_add"), {"student_id": "new-1"})

    for student_id in ("s-0", "new-1"):
        pupil = Student.objects.get(student_id=student_id)
        operator.post(form_of(pupil), {"student_id": "other", "display_name": "Ada"})

        pupil.refresh_from_db()
        assert (pupil.student_id, pupil.display_name) == (student_id, "Ada")


@pytest.mark.parametrize("student_id", [".", "..", "7b/../s-0"])
def test_pseudonym_with_dot_path_segments_is_refused(operator, student_id):
    answer = operator.post(reverse("admin:usability_student_add"), {"student_id": student_id})

    assert not Student.objects.exists()
    assert list(answer.context["adminform"].form.errors) == ["student_id"]


def test_roster_id_of_another_student_is_refused_at_its_field(operator, classroom):
    Student.objects.filter(student_id="s-0").update(sourced_id="r-1")

    answer = operator.post("/admin/usability/student/add/", {"student_id": "new", "sourced_id": "r-1"})

    assert answer.context["adminform"].form.errors == {"sourced_id": ["Another pupil has this id."]}


@pytest.mark.parametrize("model", ["detectorprofile", "backtest"])
def test_classes_of_one_name_are_offered_with_their_schools(operator, classroom, model):
    Classroom.objects.create(name=classroom.name, school=School.objects.create(name="Uphill"))

    page = operator.get(f"/admin/usability/{model}/add/").content.decode()

    assert f">{classroom.name} ({classroom.school.name})</option>" in page
    assert f">{classroom.name} (Uphill)</option>" in page


@pytest.mark.parametrize("source", ["usability.classroom", "usability.frustrationevent", "classroom"])
def test_popup_saves_whatever_model_it_names_as_its_source(operator, source):
    form = {"name": "Hillside", "time_zone": "UTC", "_popup": 1, "_source_model": source}

    answer = operator.post(reverse("admin:usability_school_add"), form)

    assert str(School.objects.get(name="Hillside").pk) in answer.context["popup_response_data"]
