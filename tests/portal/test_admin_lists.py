"""Every admin list page: it renders, has a readable name and makes a bounded number of queries."""

import html
import re
from datetime import timedelta
from urllib.parse import parse_qs

import pytest
from django.apps import apps
from django.contrib import admin
from django.contrib.admin.templatetags.admin_urls import admin_urlname
from django.contrib.auth import get_user_model
from django.contrib.auth.models import Permission
from django.db import connection
from django.test import Client
from django.test.utils import CaptureQueriesContext
from django.urls import reverse
from django.utils import timezone

from coordination.models import (
    ClaudeSession,
    DistributedLock,
    DistributedTask,
    Lesson,
    Project,
    SessionAffinity,
    TaskAttempt,
)
from usability import services, snapshots
from usability.models import DetectorProfile, FrustrationEvent, Student, StudentAccess, TeacherDashboardAlert

pytestmark = pytest.mark.django_db

admin.autodiscover()

LISTS = sorted(model._meta.label_lower for model in admin.site._registry)
QUERIES_MAX = 25


def add_rows(classroom, user, number: int) -> None:
    """Add one row to each model whose list shows the names of related rows."""
    lesson = Lesson.objects.create(
        project=Project.objects.create(name=f"project {number}"), title=f"lesson {number}"
    )
    session = ClaudeSession.objects.create(
        session_name=f"east/{number}", user=user, tier="worker", provider="claude", lesson=lesson
    )
    SessionAffinity.objects.create(session=session, lesson=lesson, affinity_score=0.5)
    task = DistributedTask.objects.create(
        idempotency_key=f"key-{number}", task_type="survey", lesson=lesson, claimed_by=session
    )
    TaskAttempt.objects.create(
        task=task, session=session, attempt_number=1, claim_token=number + 1, started_at=timezone.now()
    )
    DistributedLock.objects.create(
        lock_key=f"lock-{number}",
        owner_id=session.session_name,
        fencing_token=number + 1,
        acquired_at=timezone.now(),
        expires_at=timezone.now(),
    )
    services.raise_alert(
        classroom=classroom,
        student_id=f"s-{number}",
        app_name="fractions-lab",
        alert_type="error_streak",
        severity="critical",
        details={"reason": "5 wrong answers in a row", "event_severity": "high"},
    )
    StudentAccess.objects.create(user=user, student_id=f"s-{number}", action="view_timeline")


def queries_of(client: Client, address: str) -> int:
    with CaptureQueriesContext(connection) as asked:
        assert client.get(address).status_code == 200
    return len(asked)


@pytest.mark.parametrize("label", LISTS)
def test_admin_list_query_count_is_bounded_and_independent_of_rows(label, operator, classroom, alice):
    address = reverse(f"admin:{label.replace('.', '_')}_changelist")
    add_rows(classroom, alice, 0)
    few = queries_of(operator, address)

    add_rows(classroom, alice, 1)
    add_rows(classroom, alice, 2)

    assert queries_of(operator, address) <= few
    assert few <= QUERIES_MAX


@pytest.mark.parametrize(
    ("label", "table"),
    [
        ("teacherdashboardalert", "teacher_dashboard_alerts"),
        ("frustrationevent", "frustration_events"),
        ("studentaccess", "usability_studentaccess"),
    ],
)
def test_lists_of_large_tables_run_no_unbounded_query(label, table, operator, classroom, alice, monkeypatch):
    monkeypatch.setattr("gaia_site.admin_site.window.Window.list_per_page", 1)
    for number in range(2):
        add_rows(classroom, alice, number)
        services.record_event(
            student_id=f"s-{number}",
            app_name="fractions-lab",
            event_type="accuracy",
            severity="high",
            details={},
            detected_at=timezone.now(),
        )

    with CaptureQueriesContext(connection) as asked:
        operator.get(reverse(f"admin:usability_{label}_changelist"))

    of_table = [one["sql"] for one in asked if f'FROM "{table}"' in one["sql"]]
    assert of_table
    assert not [sql for sql in of_table if "LIMIT" not in sql and not sql.startswith("WITH RECURSIVE steps")]


@pytest.mark.parametrize(
    ("label", "term", "number"),
    [
        ("teacherdashboardalert", "S-1", 1),
        ("teacherdashboardalert", "7b", 2),
        ("teacherdashboardalert", "nobody", 0),
        ("studentaccess", "s-1", 1),
        ("studentaccess", "alice", 2),
        ("xapistatement", "no-id-and-nobody", 0),
    ],
)
def test_lists_are_searchable_by_student_class_or_user(label, term, number, operator, classroom, alice):
    for one in range(2):
        add_rows(classroom, alice, one)

    page = operator.get(reverse(f"admin:usability_{label}_changelist"), {"q": term})

    assert page.context_data["cl"].result_count == number


@pytest.mark.parametrize("label", ["distributedtask", "taskattempt"])
def test_task_lists_do_not_load_payloads_or_results(label, operator, classroom, alice):
    add_rows(classroom, alice, 0)

    with CaptureQueriesContext(connection) as asked:
        operator.get(reverse(f"admin:coordination_{label}_changelist"))

    assert not [one for one in asked if "task_data" in one["sql"] or '"result"' in one["sql"]]


def test_classroom_list_counts_students_and_alerts_without_joining_alerts(operator, classroom, alice):
    add_rows(classroom, alice, 0)
    add_rows(classroom, alice, 1)

    with CaptureQueriesContext(connection) as asked:
        page = operator.get(reverse("admin:usability_classroom_changelist")).content.decode()

    assert re.findall(r'field-(pupils|open_alerts)">(\d+)', page) == [("pupils", "3"), ("open_alerts", "2")]
    assert not [one for one in asked if 'JOIN "teacher_dashboard_alerts"' in one["sql"]]


def test_no_change_page_shows_a_missing_value_as_none(operator, classroom, alice):
    add_rows(classroom, alice, 0)
    snapshots.take_snapshot(classroom, "fractions-lab", *snapshots.window_before(timezone.now()))
    rows = [row for model in admin.site._registry if (row := model.objects.first())]

    pages = {
        row._meta.label: operator.get(reverse(admin_urlname(row._meta, "change"), args=[row.pk]))
        for row in rows
    }

    assert {page.status_code for page in pages.values()} == {200}
    assert [label for label, page in pages.items() if b">None<" in page.content] == []


@pytest.mark.parametrize("label", LISTS)
def test_model_verbose_names_are_readable(label):
    model = next(model for model in admin.site._registry if model._meta.label_lower == label)

    assert "claude" not in model._meta.verbose_name
    assert not str(model._meta.verbose_name_plural).endswith(("itys", "chs", "sss"))


def test_admin_index_counts_critical_alerts_and_waiting_tasks(operator, classroom, alice):
    add_rows(classroom, alice, 0)

    page = operator.get("/admin/").content.decode()

    assert "<b>1</b>critical alert open" in page
    assert "<b>1</b>task waiting" in page
    assert "<b>1</b>critical alert open" in operator.get("/admin/needs-now/").content.decode()


def test_admin_index_shows_each_list_once_in_a_short_section(operator):
    sections = {app["name"]: app["models"] for app in operator.get("/admin/").context["app_list"]}

    assert sorted(one["model"]._meta.label_lower for models in sections.values() for one in models) == LISTS
    assert max(map(len, sections.values())) <= 10
    assert "Usability" not in sections, "a new list needs a place in SECTIONS"
    assert operator.get("/admin/usability/").context["title"] == "Usability administration"


def test_admin_index_leaves_out_sections_that_the_user_may_not_see(client, alice):
    get_user_model().objects.filter(pk=alice.pk).update(is_staff=True)
    alice.user_permissions.add(Permission.objects.get(codename="view_school"))
    client.force_login(alice)

    assert [app["name"] for app in client.get("/admin/").context["app_list"]] == ["Usability: rosters"]


def test_student_list_shows_current_classes_without_a_query_per_student(operator, classroom):
    address = reverse("admin:usability_student_changelist")
    classroom.enrollments.filter(student_id="s-1").update(ended_on=timezone.localdate())

    cells = re.findall(r'<td class="field-classes">(?:<a .*?>)?([^<]+)', operator.get(address).text)

    assert sorted(cells) == ["7B Maths", "7B Maths", "none"]
    assert queries_of(operator, address) <= queries_of(operator, f"{address}?q=s-0")


def test_students_who_left_are_not_counted_as_on_no_roster(operator, classroom):
    """Otherwise one leaver would keep the counter red for a year and hide a wrong pseudonym among the rest."""
    Student.objects.ensure({"stranger": "maths"})
    Student.objects.create(student_id="without-maths", sourced_id="u1")
    classroom.enrollments.filter(student="s-0").update(ended_on=timezone.now().date())

    def listed(which: str) -> list[str]:
        shown = operator.get(reverse("admin:usability_student_changelist"), {"roster": which}).context["cl"]
        return [pupil.student_id for pupil in shown.result_list]

    needs = operator.get("/admin/needs-now/").content.decode()
    assert '?roster=unknown" class="is-bad"><b>1</b>pupil on no roster' in needs
    assert listed("unknown") == ["stranger"]
    assert listed("unassigned") == ["s-0", "stranger", "without-maths"]


def test_needs_now_fragment_requires_sign_in(client):
    assert client.get("/admin/needs-now/").status_code == 302


def test_admin_fragment_after_session_expiry_returns_401_and_reloads(client):
    answer = client.get("/admin/needs-now/", headers={"HX-Request": "true"}, follow=True)

    assert (answer.status_code, answer["HX-Refresh"]) == (401, "true")


def test_alert_list_shows_interruption_in_words_instead_of_an_icon(admin_client, alert):
    page = admin_client.get(reverse("admin:usability_teacherdashboardalert_changelist")).content.decode()

    assert "interrupts the teacher" in page
    assert "icon-no" not in page
    assert "Times are UTC." in page


@pytest.mark.parametrize(
    ("label", "look", "listed"),
    [
        ("usability_student", "view_student", []),
        ("usability_teacherdashboardalert", "view_alert", []),
        ("usability_intervention", "view_intervention", ["s-0", "s-1"]),
        ("usability_satisfactionrating", "view_ratings", ["s-0", "s-1"]),
    ],
)
def test_viewing_one_student_is_logged_but_listing_many_is_only_if_it_shows_free_text(
    label, look, listed, operator, classroom, alice
):
    for number in (0, 1):
        about = {"student_id": f"s-{number}", "app_name": "fractions-lab"}
        services.record_rating(**about, session_id="s", rating=2, feedback_text="It went too fast")
        alert = services.raise_alert(**about, alert_type="help", severity="warning", details={})
        services.record_intervention(alert.pk, who=alice, kind="talked")
    row = apps.get_model(*label.split("_")).objects.first()

    def logged_by(page: str, *args: object, **query: str) -> list[str]:
        before = list(StudentAccess.objects.values_list("pk", flat=True))
        assert operator.get(reverse(f"admin:{label}_{page}", args=args), query).status_code == 200
        added = StudentAccess.objects.exclude(pk__in=before).filter(user__username="operator", action=look)
        return sorted(added.values_list("student_id", flat=True))

    assert logged_by("changelist") == listed
    assert logged_by("changelist", q="s-1") == ["s-1"]
    assert len(logged_by("change", row.pk)) == len(logged_by("history", row.pk)) == 1


def test_search_is_logged_for_every_student_that_it_finds(operator, classroom):
    Student.objects.filter(student_id__in=["s-0", "s-2"]).update(display_name="One of the Quorn twins")

    operator.get(reverse("admin:usability_student_changelist"), {"q": "Quorn"})

    assert sorted(StudentAccess.objects.values_list("student_id", flat=True)) == ["s-0", "s-2"]


def test_question_before_an_erasure_is_logged_because_it_names_the_students(operator, classroom):
    pupil = Student.objects.get(student_id="s-1")

    operator.post(
        reverse("admin:usability_student_changelist"),
        {"action": "erase_data", "_selected_action": [pupil.pk]},
    )

    assert list(StudentAccess.objects.values_list("student_id", "action")) == [("s-1", "view_student")]


@pytest.mark.parametrize(
    "address",
    [
        "usability/xapidocument/?content__regex=^.x7b",
        "usability/xapidocument/?content__gte=a",
        "usability/xapistatement/?body__result__response__icontains=dad",
        "usability/satisfactionrating/?student_id__in=s-0,s-1",
        "usability/satisfactionrating/?app_name__regex=(",
        "usability/classroom/?name__regex=(",
        "gaia_site/apikey/?digest__startswith=a",
    ],
)
def test_list_refuses_a_filter_that_it_does_not_offer(operator, address):
    assert operator.get(f"/admin/{address}").status_code == 400


@pytest.mark.parametrize("label", LISTS)
def test_list_accepts_every_filter_and_order_that_it_links_to(label, operator, classroom, alice):
    for number in range(2):
        add_rows(classroom, alice, number)
    address = reverse(f"admin:{label.replace('.', '_')}_changelist")

    queries = set(map(html.unescape, re.findall(r'href="(\?[^"]+)"', operator.get(address).text)))

    by_names = {frozenset(parse_qs(query[1:], keep_blank_values=True)): query for query in sorted(queries)}
    assert [query for query in by_names.values() if operator.get(address + query).status_code != 200] == []


@pytest.mark.parametrize(("action", "state"), [("resolve", "resolved"), ("dismiss", "dismissed")])
def test_closing_an_alert_on_its_page_affects_no_other_alert(action, state, operator, classroom, alice):
    for number in range(2):
        add_rows(classroom, alice, number)
    alert, other = classroom.alerts.order_by("student_id")
    address = reverse("admin:usability_teacherdashboardalert_change", args=[alert.pk])

    before = operator.get(address)
    after = operator.post(address, {"action": action, "select_across": "1"}, follow=True)

    assert action in [verb.action for verb in before.context["verbs"]]
    assert (after.context["original"].state, after.context["verbs"]) == (state, [])
    other.refresh_from_db()
    assert other.is_open


@pytest.mark.parametrize(
    ("permission", "label", "action"),
    [
        ("delete_student", "usability.student", "export_data"),
        ("add_detectorprofile", "usability.detectorprofile", "make_active"),
        ("delete_user", "auth.user", "delete_selected"),
    ],
)
def test_row_action_returns_403_without_view_permission(permission, label, action, client, classroom, alice):
    DetectorProfile.objects.create(classroom=classroom, state="draft")
    Student.objects.get_or_create(student_id="s-0")
    row = apps.get_model(label).objects.first()
    blind = get_user_model().objects.create_user("blind", is_staff=True)
    blind.user_permissions.add(Permission.objects.get(codename=permission))
    client.force_login(blind)

    answer = client.post(
        reverse(admin_urlname(row._meta, "change"), args=[row.pk]),
        {"action": action, "select_across": "1", "post": "yes"},
    )

    assert answer.status_code == 403


@pytest.mark.parametrize(("field", "status"), [("student_id", 200), ("display_name", 403)])
def test_row_action_accepts_to_field_for_the_pseudonym_but_not_the_name(field, status, operator):
    pupil = Student.objects.create(student_id="by-pseudonym", display_name="Named")
    address = reverse("admin:usability_student_change", args=[getattr(pupil, field)])

    answer = operator.post(f"{address}?_to_field={field}", {"action": "erase_data", "select_across": "1"})

    assert answer.status_code == status
    assert status == 403 or answer.context["rows"] == [pupil]


def test_user_page_offers_only_the_applicable_actions(operator, alice):
    def buttons(user):
        page = operator.get(reverse("admin:auth_user_change", args=[user.pk]))
        return [verb.action for verb in page.context["verbs"]]

    assert buttons(alice) == ["invite", "lock_out"]
    assert buttons(get_user_model().objects.create_user("gone", is_active=False)) == ["lock_out"]
    assert buttons(get_user_model().objects.get(username="operator")) == []


@pytest.mark.parametrize(("lasted_s", "words"), [(42, "42 s"), (3 * 86_400, "3\N{NO-BREAK SPACE}days")])
def test_event_can_be_acknowledged_and_resolved_on_its_page(lasted_s, words, operator, classroom):
    now = timezone.now()
    event = services.record_event(
        student_id="s-0",
        app_name="fractions-lab",
        event_type="accuracy",
        severity="high",
        details={},
        detected_at=now - timedelta(seconds=lasted_s),
    )
    FrustrationEvent.objects.filter(pk=event.pk).update(ended_at=now)
    address = reverse("admin:usability_frustrationevent_change", args=[event.pk])

    for action, left in (("acknowledge", ["resolve"]), ("resolve", [])):
        page = operator.post(address, {"action": action, "select_across": "1"}, follow=True)

        assert [verb.action for verb in page.context["verbs"]] == left
    assert f">{words}<" in page.text


def levels_after(client: Client, action: str, *rows) -> list[tuple[str, int]]:
    """Run an action on `rows`, and return the level of each message with the number that it starts with."""
    address = reverse(admin_urlname(rows[0]._meta, "changelist"))
    page = client.post(address, {"action": action, "_selected_action": [row.pk for row in rows]}, follow=True)
    return [(message.level_tag, int(str(message).split()[0])) for message in page.context["messages"]]


def event_of(student_id: str) -> FrustrationEvent:
    return services.record_event(
        student_id=student_id,
        app_name="fractions-lab",
        event_type="accuracy",
        severity="high",
        details={},
        detected_at=timezone.now(),
    )


@pytest.mark.parametrize("action", ["acknowledge", "resolve"])
def test_repeated_action_on_events_counts_those_that_were_already_so_apart(action, operator, classroom):
    first, second = event_of("s-0"), event_of("s-1")

    assert levels_after(operator, action, first) == [("success", 1)]
    assert levels_after(operator, action, first, second) == [("success", 1), ("info", 1)]
    assert levels_after(operator, action, first, second) == [("info", 2)]


def test_resolving_an_event_that_detection_has_ended_records_nothing(operator, classroom):
    event, now = event_of("s-0"), timezone.now()
    FrustrationEvent.objects.update(ended_at=now, resolved_at=now)

    assert levels_after(operator, "resolve", event) == [("info", 1)]
    assert FrustrationEvent.objects.get().acknowledged_by is None


@pytest.mark.parametrize("action", ["resolve", "dismiss"])
def test_closing_a_closed_alert_again_reports_no_success(action, operator, alert):
    assert levels_after(operator, action, alert) == [("success", 1)]
    assert levels_after(operator, action, alert) == [("info", 1)]


def test_action_applies_to_a_selected_alert_that_has_left_the_list_filter(operator, classroom, alice):
    add_rows(classroom, alice, 0)
    alert = classroom.alerts.get()
    services.acknowledge_alert(alert.pk, who=alice)

    operator.post(
        f"{reverse('admin:usability_teacherdashboardalert_changelist')}?state__exact=new",
        {"action": "resolve", "index": 0, "_selected_action": [alert.pk]},
    )

    assert classroom.alerts.get().state == "resolved"


@pytest.mark.parametrize("key", ["", " ", "no-key", "\0"])
@pytest.mark.parametrize(
    ("page", "action"),
    [
        ("usability_teacherdashboardalert", "resolve"),
        ("auth_user", "lock_out"),
        ("auth_group", "delete_selected"),
    ],
)
def test_action_with_a_malformed_primary_key_returns_400(operator, page, action, key):
    answer = operator.post(reverse(f"admin:{page}_changelist"), {"action": action, "_selected_action": [key]})

    assert answer.status_code == 400


@pytest.mark.parametrize(
    ("across", "status", "resolved"), [(" ", 400, 0), ("", 302, 1), ("0", 302, 1), ("1", 302, 2)]
)
def test_action_applies_to_all_rows_only_when_select_across_is_1(
    operator, classroom, alice, across, status, resolved
):
    for number in range(2):
        add_rows(classroom, alice, number)
    alerts = TeacherDashboardAlert.objects

    answer = operator.post(
        reverse("admin:usability_teacherdashboardalert_changelist"),
        {"action": "resolve", "index": 0, "select_across": across, "_selected_action": [alerts.first().pk]},
    )

    assert (answer.status_code, alerts.filter(state="resolved").count()) == (status, resolved)


@pytest.mark.parametrize(
    "address",
    [
        "auth/user/?q=a%00",
        "usability/detectorprofile/?app_name=%00&app_name=maths",
        "coordination/distributedtask/?task_type=%00",
        "autocomplete/?app_label=usability&model_name=enrollment&field_name=student&term=%00",
    ],
)
def test_nul_character_in_a_search_or_filter_returns_200(operator, address):
    assert operator.get(f"/admin/{address}").status_code == 200


def test_search_with_a_nul_character_finds_nothing(operator):
    pages = [operator.get("/admin/auth/user/", {"q": text}) for text in ("operator", "operator\0", "\0")]

    assert [page.context["cl"].result_count for page in pages] == [1, 0, 0]


@pytest.mark.parametrize(
    ("label", "query", "status"),
    [
        ("axes_accesslog", "attempt_time__year=2026&attempt_time__month=12&attempt_time__day=31", 200),
        ("axes_accesslog", "attempt_time__year=9999", 400),
        ("axes_accesslog", f"attempt_time__year={10**30}", 400),
        ("axes_accesslog", f"attempt_time__year=2026&attempt_time__month={10**30}", 400),
        ("usability_backtest", "created_at__year=2026", 200),
        ("usability_backtest", "created_at__year=0", 400),
        ("usability_backtest", "created_at__iso_year__gte=99999", 400),
    ],
)
def test_list_filtered_by_a_date_out_of_range_is_400(operator, label, query, status):
    assert operator.get(f"{reverse(f'admin:{label}_changelist')}?{query}").status_code == status


def test_models_and_fields_are_labelled_pupil_except_for_the_student_id():
    models = [*admin.site._registry, apps.get_model("usability.Enrollment")]
    labels = {str(one.verbose_name) for model in models for one in (model._meta, *model._meta.fields)}

    assert {label for label in labels if "student" in label} == {"student id"}
