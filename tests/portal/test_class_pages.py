"""A class's trends, settings and export pages: content, saving and access control."""

import csv
import datetime as dt
import html
import io
import re
import sys
from zoneinfo import ZoneInfo

import pytest
from django.db.models import F
from django.template.loader import render_to_string
from django.urls import reverse
from django.utils import timezone

from usability import selectors, services
from usability.detection.policy import to_dict
from usability.models import (
    ClassroomMetricsSnapshot,
    DetectorProfile,
    Enrollment,
    FrustrationEvent,
    Intervention,
    SatisfactionRating,
    Student,
    StudentAccess,
    TeacherDashboardAlert,
    UnhelpedMoment,
)
from usability.policies import LONGEST_INTERVAL_S, profile_of, quiet_until
from usability.portal.forms import OFFERED
from usability.selectors.settings import BudgetPreview
from usability.selectors.students import effect_of
from usability.services.profiles import save_version, set_state
from usability.templatetags.gaia import beside_unhelped, verdict

pytestmark = pytest.mark.django_db
HTMX = {"HX-Request": "true"}
DAY = dt.timedelta(days=1)
PAGES = ("trends", "signals-csv", "settings", "budget-preview")


def page_of(client, classroom, name, **query):
    return client.get(reverse(f"portal:{name}", args=[classroom.pk]), query)


def rows_of(answer):
    return list(csv.DictReader(io.StringIO(answer.content.decode("utf-8-sig"))))


@pytest.fixture
def history(classroom, alice):
    """Add four more students, and five weeks of signals, interventions with effects, ratings and snapshots."""
    for number in range(3, 7):
        pupil = Student.objects.create(student_id=f"s-{number}", display_name=f"Pupil {number}")
        Enrollment.objects.create(student=pupil, classroom=classroom)
    now = timezone.now()
    Enrollment.objects.update(created_at=now - 60 * DAY)
    for week in range(5):
        at = now - week * 7 * DAY - DAY
        ClassroomMetricsSnapshot.objects.create(
            classroom=classroom,
            app_name="fractions-lab",
            window_start=at,
            window_end=at + dt.timedelta(minutes=30),
            student_count=7,
            active_count=6,
            struggling_student_count=2,
            error_rate=0.3,
        )
        for number in range(3):
            event = FrustrationEvent.objects.create(
                student_id=f"s-{number}",
                classroom=classroom,
                app_name="fractions-lab",
                event_type="accuracy",
                severity="high",
                detected_at=at,
                ended_at=at + dt.timedelta(minutes=6),
                resolved_at=at + dt.timedelta(minutes=6),
            )
            alert = services.raise_alert(
                classroom=classroom,
                student_id=f"s-{number}",
                app_name="fractions-lab",
                alert_type="accuracy",
                severity="warning",
                details={"reason": "=5 wrong answers in a row"},
                event=event,
                detected_at=at,
                now=at,
            )
            if number == 0:
                services.record_intervention(
                    alert.pk, who=alice, kind="explained", now=at + dt.timedelta(minutes=2)
                )
            else:
                UnhelpedMoment.objects.create(
                    event=event,
                    classroom=classroom,
                    family="accuracy",
                    severity="high",
                    after_s=120,
                    at=at,
                    measure="right_answers",
                    before_good=4,
                    before_n=10,
                    after_good=5,
                    after_n=10,
                )
            SatisfactionRating.objects.create(
                student_id=f"s-{number}",
                classroom=classroom,
                app_name="fractions-lab",
                session_id=f"{week}",
                rating=3 + number % 2,
                created_at=at,
            )
    Intervention.objects.update(
        effect={
            "before": {"share": 0.2, "n": 20},
            "after": {"share": 0.8, "n": 20},
            "verdict": "better",
            "measure": "right_answers",
        }
    )


# ---------------------------------------------------------------- whose they are


@pytest.mark.parametrize("name", PAGES)
def test_class_pages_return_404_to_another_teacher(name, as_charlie, classroom):
    assert page_of(as_charlie, classroom, name).status_code == 404


@pytest.mark.parametrize("name", PAGES)
def test_class_pages_require_sign_in(name, client, classroom):
    assert page_of(client, classroom, name).status_code == 302


@pytest.mark.parametrize("name", PAGES)
def test_class_pages_open_for_teacher_and_co_teacher(name, client, classroom, alice, bob, history):
    for who in (alice, bob):
        client.force_login(who)
        assert page_of(client, classroom, name).status_code == 200


@pytest.mark.parametrize("part", ["rules", "seats", "pause"])
def test_settings_post_by_another_teacher_returns_404_and_changes_nothing(part, as_charlie, classroom):
    answer = as_charlie.post(
        reverse("portal:settings", args=[classroom.pk]), {"part": part, "minutes": "10", "seat:s-0": "A1"}
    )

    assert answer.status_code == 404
    assert not DetectorProfile.objects.exists()
    assert Enrollment.objects.get(student_id="s-0").seat == "B3"


# ---------------------------------------------------------------- trends


def test_trends_show_findings_with_caveats_and_name_no_teacher(as_alice, classroom, history):
    page = page_of(as_alice, classroom, "trends").content.decode()

    assert "No clear change in how many pupils had a signal" in page
    assert "Explained it" in page
    assert "More right answers after" in page
    assert "No help (similar moments)" in page
    assert "regression to the mean" in page
    assert "Nothing here compares teachers" in page
    assert "Alice" not in re.sub(r"<header.*?</header>", "", page, flags=re.DOTALL)


def test_htmx_trends_request_returns_a_fragment_for_the_period(as_alice, classroom, history):
    fragment = as_alice.get(
        reverse("portal:trends", args=[classroom.pk]), {"period": "days"}, headers=HTMX
    ).content.decode()

    assert "<html" not in fragment
    assert 'aria-current="page">2 weeks, by day' in fragment
    assert "in a day" in fragment


def test_trends_without_data_show_no_check_mark_or_caveat(as_alice, classroom):
    page = page_of(as_alice, classroom, "trends").content.decode()

    assert "#i-check" not in page
    assert "with care" not in page


def test_trends_without_data_show_empty_state_messages(as_alice, classroom):
    page = page_of(as_alice, classroom, "trends").content.decode()

    assert "Nothing to show yet" in page
    assert "Too few ratings to show" in page


def test_trend_periods_of_an_archived_class_end_with_its_last_lesson(as_alice, classroom, history):
    long_ago = 320 * DAY
    ClassroomMetricsSnapshot.objects.update(
        window_start=F("window_start") - long_ago, window_end=F("window_end") - long_ago
    )
    classroom.alerts.update(detected_at=F("detected_at") - long_ago)
    classroom.is_archived = True
    classroom.save()

    found = page_of(as_alice, classroom, "trends", period="year").context["found"]
    lines = page_of(as_alice, classroom, "signals-csv", period="year").content.splitlines()

    assert (found.class_hours, len(lines)) == (2.5, 1 + 15)


def test_last_period_of_an_archived_class_is_shown_as_complete(as_alice, classroom, history):
    classroom.is_archived = True
    classroom.save()

    page = page_of(as_alice, classroom, "trends")

    assert page.context["found"].spans[-1].share is not None
    assert "% so far" not in page.text
    assert "not final" not in page.text


def test_trends_of_an_archived_class_do_not_add_a_day_for_work_until_midnight(as_alice, classroom):
    midnight = dt.datetime(2026, 6, 8, tzinfo=dt.UTC)
    ClassroomMetricsSnapshot.objects.create(
        classroom=classroom,
        app_name="fractions-lab",
        window_start=midnight - dt.timedelta(minutes=5),
        window_end=midnight,
        student_count=3,
        active_count=1,
        struggling_student_count=0,
    )
    classroom.is_archived = True
    classroom.save()

    found = page_of(as_alice, classroom, "trends", period="days").context["found"]

    assert found.spans[-1].starts_on == dt.date(2026, 6, 7)


def test_only_a_students_last_rating_of_a_day_counts(alice, classroom):
    Student.objects.bulk_create([Student(student_id=f"s-{n}") for n in (3, 4)])
    noon = (timezone.now() - 3 * DAY).replace(hour=12, minute=0)
    given = [("s-0", 1, 0)] * 30 + [("s-0", 2, 0), ("s-0", 4, 1), *((f"s-{n}", 5, 0) for n in (1, 2, 3, 4))]
    for number, (student_id, stars, day) in enumerate(given):
        SatisfactionRating.objects.create(
            classroom=classroom,
            student_id=student_id,
            app_name="maths",
            session_id=str(number),
            rating=stars,
            created_at=noon + dt.timedelta(days=day, seconds=number),
        )

    found = selectors.trends(classroom.pk, who=alice, since=noon - DAY, until=noon + 2 * DAY, step="day")

    assert [one.counts for one in found.ratings] == [(0, 1, 0, 1, 4)]
    assert [(one.ratings, one.average_rating) for one in found.spans if one.ratings] == [(5, 4.4), (1, None)]


def test_ratings_are_shown_only_when_there_are_enough(as_alice, classroom, history):
    assert "3.3 of 5 on average, 15 ratings" in page_of(as_alice, classroom, "trends").content.decode()

    SatisfactionRating.objects.exclude(session_id="0").delete()
    assert "Too few ratings to show" in page_of(as_alice, classroom, "trends").content.decode()


def test_trends_page_makes_at_most_20_queries(as_alice, classroom, history, django_assert_max_num_queries):
    with django_assert_max_num_queries(20):
        page_of(as_alice, classroom, "trends")


# ---------------------------------------------------------------- the signals as a table


def test_csv_export_lists_signals_and_logs_access_to_each_student(as_alice, classroom, history):
    classroom.alerts.update(state="resolved", closed_at=F("detected_at") + dt.timedelta(minutes=6))

    answer = page_of(as_alice, classroom, "signals-csv", period="weeks")
    rows = rows_of(answer)

    assert answer["Content-Type"].startswith("text/csv")
    assert "signals-7B-Maths-" in answer["Content-Disposition"]
    assert len(rows) == 15
    assert rows[0]["pupil"] in {"Bartek Wolski", "Noor Aziz", "Thandi Zulu"}
    assert {row["help"] for row in rows} == {"explained", ""}
    looks = StudentAccess.objects.filter(action="export_signals")
    assert set(looks.values_list("student_id", flat=True)) == {"s-0", "s-1", "s-2"}


def test_truncated_export_keeps_the_latest_signals_and_says_so_in_its_name(
    as_alice, classroom, history, monkeypatch
):
    whole = page_of(as_alice, classroom, "signals-csv")
    for module in ("usability.selectors.trends", "usability.portal.class_pages"):
        monkeypatch.setattr(sys.modules[module], "EXPORTED_MAX", 4)

    cut = page_of(as_alice, classroom, "signals-csv")

    rows = whole.content.splitlines()[1:]
    assert cut.content.splitlines()[1:] == rows[-4:]
    assert rows[0] < rows[-1]
    assert "latest" not in whole["Content-Disposition"]
    assert "signals-7B-Maths-latest-4-" in cut["Content-Disposition"]


def test_csv_export_gives_the_current_seat_of_a_student_who_left_and_came_back(as_alice, classroom, alert):
    # The earlier enrollment is written last, as when an admin corrects its end date.
    Enrollment.objects.create(student_id="s-0", classroom=classroom, seat="F1", ended_on=dt.date(2026, 1, 1))

    answer = page_of(as_alice, classroom, "signals-csv")

    (row,) = rows_of(answer)
    assert row["seat"] == "B3"


def test_csv_export_uses_the_school_time_zone(as_alice, classroom, history):
    classroom.school.time_zone = "Asia/Kolkata"
    classroom.school.save()
    today = timezone.localdate(timezone=ZoneInfo("Asia/Kolkata"))

    answer = page_of(as_alice, classroom, "signals-csv", period="weeks")

    (first, *_) = rows_of(answer)
    assert first["began"].endswith("+05:30")
    assert first["ended"].endswith("+05:30")
    assert f"-{today}.csv" in answer["Content-Disposition"]


@pytest.mark.parametrize(
    ("ending", "ended"),
    [
        ({}, ""),
        ({"closed_by": "evidence", "episode_closed_at": "2030-01-01T10:00:00Z"}, "2030-01-01T10:00:00+00:00"),
    ],
)
def test_csv_export_does_not_end_a_signal_of_the_whole_class_with_the_teachers_tap(
    as_alice, alice, classroom, class_card, ending, ended
):
    services.helped(class_card.pk, who=alice, category="explained")
    classroom.alerts.update(details=ending)

    answer = page_of(as_alice, classroom, "signals-csv")

    (row,) = rows_of(answer)
    assert row["ended"] == ended


def test_csv_export_ends_a_card_of_the_whole_class_that_detection_has_lost(as_alice, classroom, class_card):
    services.expire_alerts(now=timezone.now() + dt.timedelta(hours=2))

    answer = page_of(as_alice, classroom, "signals-csv")

    (row,) = rows_of(answer)
    assert (row["state"], bool(row["ended"])) == ("expired", True)


def test_csv_export_ends_a_signal_that_a_person_has_resolved(as_alice, classroom, history):
    FrustrationEvent.objects.update(ended_at=None)

    answer = page_of(as_alice, classroom, "signals-csv")

    rows = rows_of(answer)
    assert {bool(row["ended"]) for row in rows} == {True}


def test_csv_export_gives_the_time_of_the_first_of_several_interventions(as_alice, alice, classroom, alert):
    first = timezone.now()
    services.record_intervention(alert.pk, who=alice, kind="paired", now=first + dt.timedelta(minutes=5))
    services.record_intervention(alert.pk, who=alice, kind="hinted", now=first)

    answer = page_of(as_alice, classroom, "signals-csv")

    (row,) = rows_of(answer)
    assert (row["help"], row["helped_at"]) == ("hinted, paired", first.isoformat(timespec="seconds"))


@pytest.mark.parametrize(("student_id", "other_type"), [(None, "class_stuck"), ("s-0", "recovered")])
def test_csv_export_gives_no_visit_for_an_alert_that_was_not_on_the_card(
    as_alice, alice, classroom, student_id, other_type
):
    fields = {"student_id": student_id, "app_name": "fractions-lab", "severity": "warning", "details": {}}
    visited = services.raise_alert(
        classroom=classroom, alert_type="accuracy" if student_id else "class_stuck", **fields
    )
    services.raise_alert(classroom=classroom, alert_type=other_type, **fields)
    services.helped(visited.pk, who=alice, category="explained")

    answer = page_of(as_alice, classroom, "signals-csv")

    rows = rows_of(answer)
    assert [row["help"] for row in rows] == ["explained", ""]


def test_csv_export_gives_a_visit_for_each_signal_that_the_student_had_at_the_time(
    as_alice, alice, classroom, alert
):
    def pause_of(student_id):
        return services.raise_alert(
            classroom=classroom,
            student_id=student_id,
            app_name="fractions-lab",
            alert_type="pause",
            severity="warning",
            details={"reason": "Paused for 40 s"},
        )

    pause_of("s-0")
    pause_of("s-1")
    services.record_intervention(alert.pk, who=alice, kind="hinted")
    pause_of("s-0")

    answer = page_of(as_alice, classroom, "signals-csv")

    rows = rows_of(answer)
    assert [row["help"] for row in rows] == ["hinted", "hinted", "", ""]


@pytest.mark.parametrize("name", ["Wolski; Bartek", "Bartek\t=1+1"])
def test_csv_export_quotes_the_other_characters_at_which_libreoffice_splits(as_alice, classroom, alert, name):
    Student.objects.filter(student_id="s-0").update(display_name=name)

    assert f',"{name}",' in page_of(as_alice, classroom, "signals-csv").text


def test_csv_export_escapes_a_cell_that_starts_a_formula(as_alice, classroom, history):
    rows = rows_of(page_of(as_alice, classroom, "signals-csv"))

    assert {row["reason"] for row in rows} == {"'=5 wrong answers in a row"}


def test_csv_export_escapes_a_formula_after_a_semicolon(as_alice, classroom, history):
    Student.objects.filter(student_id="s-0").update(display_name="Bartek;=1+1;")

    text = page_of(as_alice, classroom, "signals-csv").content.decode()

    assert "Bartek;'=1+1;" in text


# ---------------------------------------------------------------- settings


def rules(**changed):
    return {
        "part": "rules",
        "version": "0",
        "alerts": "2",
        "per_minutes": "10",
        "burst": "4",
        "preset": "later",
        "detectors": [name for name in OFFERED if name != "idle"],
        "quiet": "on",
        "quiet_from": "15:30",
        "quiet_until": "07:45",
        "days": ["1", "5"],
        **changed,
    }


def save(client, classroom, **changed):
    return client.post(reverse("portal:settings", args=[classroom.pk]), rules(**changed))


def test_saving_settings_creates_one_version_and_shows_its_changes(as_alice, alice, classroom):
    answer = save(as_alice, classroom)

    assert answer.cookies["saved"].value == "rules"
    row = DetectorProfile.objects.get()
    assert (row.alerts_per_10_min, row.alert_burst, row.created_by) == (2.0, 4, alice)
    assert row.quiet_hours == [{"days": [1, 5], "from": "15:30", "until": "07:45"}]
    assert row.parameters["episodes"]["hold_s"] == 60
    assert row.parameters["detectors"] == {"idle": {"enabled": False}}
    page = as_alice.get(answer["Location"]).content.decode()
    assert "Budget: 2 in 10 min, 4 at once (was 1 in 10 min, 3 at once)" in page
    assert "Off: Nothing typed or tapped for a while" in page
    assert "Saved at" in page


@pytest.mark.parametrize("later", ["retired", "active"])
@pytest.mark.parametrize("state", ["draft", "shadow"])
def test_history_compares_with_what_was_in_force_and_not_with_a_trial(
    as_alice, alice, classroom, state, later
):
    trial = save_version(who=alice, classroom=classroom, state=state, changes={"alert_burst": 9})
    address = save(as_alice, classroom)["Location"]

    set_state(trial.pk, later, who=alice)

    assert "Budget: 2 in 10 min, 4 at once (was 1 in 10 min, 3 at once)" in as_alice.get(address).text


def test_resent_settings_save_is_idempotent(as_alice, classroom):
    answers = [save(as_alice, classroom).status_code for _ in range(2)]

    assert (answers, DetectorProfile.objects.count()) == ([302, 302], 1)


def test_saving_unchanged_settings_creates_no_version(as_alice, classroom):
    save(as_alice, classroom)
    save(as_alice, classroom, version="1")

    assert DetectorProfile.objects.count() == 1


def test_saving_the_inherited_global_settings_creates_no_class_profile(as_alice, classroom):
    save_version(who=None, classroom=None, changes={"parameters": {"error_streak": {"warn": 4}}})

    answer = save(as_alice, classroom, alerts="1", burst="3", preset="balanced", detectors=OFFERED, quiet="")

    assert answer.status_code == 302
    assert not classroom.profiles.exists()


def test_saving_the_built_in_defaults_creates_no_class_profile(as_alice, classroom):
    answer = save(as_alice, classroom, alerts="1", burst="3", preset="balanced", detectors=OFFERED, quiet="")

    assert answer.status_code == 302
    assert not classroom.profiles.exists()


@pytest.mark.parametrize(
    "changes",
    [
        {"alerts_per_10_min": 600 / 900},
        {"alerts_per_10_min": 600 / 70},
        {"parameters": {"idle": {"enabled": True}}},
        {"parameters": {"idle": {}}},
        {"parameters": {"episodes": {}}},
    ],
)
def test_saving_the_settings_form_as_displayed_creates_no_version(as_alice, classroom, changes):
    save_version(who=None, classroom=None, changes=changes)
    shown = page_of(as_alice, classroom, "settings").context["form"].initial

    assert save(as_alice, classroom, **shown).status_code == 302
    assert not classroom.profiles.exists()


def test_resubmitting_after_a_validation_error_still_detects_a_conflict(as_alice, classroom, bob):
    def version_on(answer):
        return re.search(r'name="version" value="(\d+)"', answer.content.decode())[1]

    save_version(who=bob, classroom=classroom, changes={"alerts_per_10_min": 3})
    mistyped = save(as_alice, classroom, alerts="many")

    corrected = save(as_alice, classroom, version=version_on(mistyped))

    assert (mistyped.status_code, corrected.status_code) == (422, 409)
    assert save(as_alice, classroom, version=version_on(corrected)).status_code == 302


@pytest.mark.parametrize(("is_activated", "status"), [(True, 409), (False, 302)])
def test_draft_conflicts_with_a_save_only_once_it_is_activated(
    as_alice, bob, classroom, is_activated, status
):
    draft = save_version(who=None, classroom=classroom, state="draft", changes={"alert_burst": 9})
    version = page_of(as_alice, classroom, "settings").context["form"].initial["version"]
    if is_activated:
        services.profiles.set_state(draft.pk, "active", who=bob)
    else:
        save_version(who=bob, classroom=classroom, state="draft", changes={})

    answer = save(as_alice, classroom, version=version)

    assert answer.status_code == status
    assert ("Bob has changed these settings" in answer.content.decode()) == is_activated


def test_settings_changed_by_a_co_teacher_meanwhile_return_409(as_alice, classroom, bob):
    services.profiles.save_version(who=bob, classroom=classroom, changes={"alerts_per_10_min": 3})

    answer = save(as_alice, classroom)

    assert answer.status_code == 409
    assert "Bob has changed these settings in the meantime" in answer.content.decode()
    assert DetectorProfile.objects.get().alerts_per_10_min == 3


@pytest.mark.parametrize(
    ("field", "value", "said"),
    [
        ("alerts", "many", "Enter a number from 0 to 20."),
        ("alerts", "21", "Enter a number from 0 to 20."),
        ("burst", "-1", "Enter a whole number from 0 to 20."),
        ("quiet_from", "25:00", "Enter a time such as 15:30."),
        ("quiet_until", "", "Enter a time such as 15:30."),
        ("days", [], "Choose at least one day."),
        ("preset", "wild", "wild"),
        ("detectors", ["mood"], "mood"),
    ],
)
def test_invalid_setting_returns_422_and_saves_nothing(as_alice, classroom, field, value, said):
    answer = save(as_alice, classroom, **{field: value})

    assert answer.status_code == 422
    assert said in answer.content.decode()
    assert not DetectorProfile.objects.exists()


def test_teacher_save_keeps_parameters_tuned_by_an_admin(as_alice, alice, classroom):
    services.profiles.save_version(
        who=alice,
        classroom=classroom,
        changes={"parameters": {"detectors": {"error_streak": {"warn": 4}}, "episodes": {"hold_s": 33}}},
    )
    page = page_of(as_alice, classroom, "settings").content.decode()
    assert "As set by an admin" in page

    save(as_alice, classroom, version="1", preset="custom")

    row = DetectorProfile.objects.get(version=2)
    assert row.parameters["episodes"] == {"hold_s": 33}
    assert row.parameters["detectors"] == {"error_streak": {"warn": 4}, "idle": {"enabled": False}}


def test_ticked_detectors_are_enabled_in_the_default_profile(as_alice, classroom):
    ticked = re.findall(
        r'name="detectors" value="(\w+)" checked', page_of(as_alice, classroom, "settings").text
    )

    assert "idle" in ticked
    assert set(ticked) <= signals_on(DetectorProfile())


def test_teacher_save_keeps_a_detector_enabled_by_an_admin(as_alice, classroom):
    save_version(who=None, classroom=None, changes={"parameters": {"shift": {"enabled": True}}})

    save(as_alice, classroom)

    assert "shift" in signals_on(DetectorProfile.objects.get(classroom=classroom))


def signals_on(row):
    return {name for name, one in to_dict(profile_of(row))["detectors"].items() if one["enabled"]}


def told(client, classroom):
    """Return the changes that the settings page lists for each version, newest first."""
    return [changes for _version, changes in page_of(client, classroom, "settings").context["history"]]


@pytest.mark.parametrize("state", ["draft", "shadow"])
def test_history_compares_with_the_last_active_version_and_not_a_draft_or_shadow(
    as_alice, bob, classroom, state
):
    save(as_alice, classroom)
    for burst in (8, 9):
        services.profiles.save_version(
            who=bob, classroom=classroom, state=state, changes={"alert_burst": burst}
        )

    save(as_alice, classroom, version="1", preset="earlier")

    assert told(as_alice, classroom)[0] == ["Signals: Earlier"]
    states = re.findall(r"version \d,\s*([a-z ]+)", page_of(as_alice, classroom, "settings").text)
    assert states == ["active", "never in use", "never in use", "retired"]


@pytest.mark.parametrize(("state", "is_named"), [("active", True), ("shadow", False)])
def test_settings_name_an_app_that_the_classs_choice_of_signals_does_not_reach(
    as_alice, bob, classroom, state, is_named
):
    save_version(who=bob, classroom=classroom, app_name="fractions-lab", state=state, changes={})
    save_version(who=bob, classroom=None, app_name="essay-pad", changes={})

    page = page_of(as_alice, classroom, "settings").text

    assert ("do not apply in fractions-lab," in page) is is_named
    assert "essay-pad" not in page


@pytest.mark.parametrize(("is_ticked", "is_named"), [(True, True), (False, False)])
def test_settings_name_a_ticked_signal_that_an_apps_profile_for_everybody_turns_off(
    as_alice, bob, classroom, is_ticked, is_named
):
    off = {"parameters": {"detectors": {"idle": {"enabled": False}}}}
    save_version(who=bob, classroom=None, app_name="essay-pad", changes=off)
    save_version(who=bob, classroom=classroom, changes={} if is_ticked else off)

    page = page_of(as_alice, classroom, "settings").text

    assert ("In essay-pad, an admin has turned off: Nothing typed or tapped for a while." in page) is is_named


def test_saving_does_not_promise_that_open_signals_of_a_kind_turned_off_stay(as_alice, classroom):
    page = as_alice.get(save(as_alice, classroom)["Location"]).text

    assert "Open signals stay, unless you have turned their kind off." in page


def test_history_entry_is_unaffected_by_later_global_profile_changes(as_alice, bob, classroom):
    services.profiles.save_version(
        who=bob, classroom=None, changes={"alerts_per_10_min": 2, "alert_burst": 4}
    )
    save(as_alice, classroom, detectors=OFFERED, quiet="")

    services.profiles.save_version(who=bob, classroom=None, changes={"alert_burst": 9})

    assert told(as_alice, classroom) == [["Signals: Later and surer"]]


def test_settings_page_shows_the_active_version_despite_many_drafts(as_alice, bob, classroom):
    save(as_alice, classroom)
    for _ in range(9):
        services.profiles.save_version(who=bob, classroom=classroom, state="draft", changes={})

    page = page_of(as_alice, classroom, "settings")

    assert page.context["form"].initial["burst"] == 4
    assert "This class is on version 1" in page.content.decode()


def test_preset_is_shown_and_saved_alongside_a_tuned_detector(as_alice, bob, classroom):
    tuned = {"detectors": {"error_streak": {"warn": 4}}}
    services.profiles.save_version(who=bob, classroom=classroom, changes={"parameters": tuned})

    save(as_alice, classroom, version="1", alerts="1", burst="3", detectors=OFFERED, quiet="")

    assert page_of(as_alice, classroom, "settings").context["form"].initial["preset"] == "later"
    assert told(as_alice, classroom) == [["Signals: Later and surer"], ["Signals: as set by an admin"]]
    assert DetectorProfile.objects.get(version=2).parameters["detectors"] == tuned["detectors"]


@pytest.mark.parametrize(("alerts", "status"), [("10", 302), ("11", 422)])
def test_budget_above_the_detection_limit_is_refused(as_alice, classroom, alerts, status):
    answer = save(as_alice, classroom, alerts=alerts, per_minutes="5")

    assert answer.status_code == status
    assert ("The limit is 20 alerts in 10 min." in answer.content.decode()) == (status == 422)


def test_quiet_hours_are_described_with_their_days(as_alice, operator, classroom):
    save(as_alice, classroom)
    save(as_alice, classroom, version="1", days=list("1234567"))

    first = DetectorProfile.objects.get(version=1)
    in_admin = operator.get(reverse("admin:usability_detectorprofile_change", args=[first.pk]))

    newer, older = told(as_alice, classroom)
    assert newer == ["Quiet hours: 15:30–07:45"]
    assert "Quiet hours: 15:30–07:45 (Mon, Fri)" in older
    assert "15:30–07:45 (Mon, Fri)" in in_admin.content.decode()


def test_advice_for_whole_quiet_days_silences_only_the_ticked_days(as_alice, classroom):
    page = as_alice.get(reverse("portal:settings", args=[classroom.pk])).content.decode()
    (clock,) = re.findall(r"For whole days, enter (\d\d:\d\d) twice", page)
    saturday = dt.datetime(2027, 2, 6, tzinfo=dt.UTC)

    save(as_alice, classroom, quiet_from=clock, quiet_until=clock, days=["6", "7"])

    assert quiet_until(DetectorProfile.objects.get(), "UTC", saturday) == saturday + dt.timedelta(days=2)


@pytest.mark.parametrize("days", [{}, {"days": []}, {"days": None}])
def test_teacher_save_keeps_every_day_quiet_hours_added_by_an_admin(as_alice, alice, classroom, days):
    stretches = [{"from": "12:00", "until": "13:00"}, {"from": "16:00", "until": "07:00", **days}]
    save_version(who=alice, classroom=None, changes={"quiet_hours": stretches})

    assert save(as_alice, classroom).status_code == 302
    kept = DetectorProfile.objects.get(classroom=classroom).quiet_hours[1]
    assert kept == {"days": [1, 2, 3, 4, 5, 6, 7], "from": "16:00", "until": "07:00"}


def test_settings_page_lists_additional_quiet_hours_set_by_an_admin(as_alice, alice, classroom):
    address = reverse("portal:settings", args=[classroom.pk])
    stretches = [{"from": "12:00", "until": "13:00"}, {"days": [1, 5], "from": "16:00", "until": "07:00"}]
    without = as_alice.get(address).content.decode()

    save_version(who=alice, classroom=None, changes={"quiet_hours": stretches})

    assert "Other quiet hours" not in without
    assert (
        "Other quiet hours, set by an admin: 16:00–07:00 (Mon, Fri)."
        in as_alice.get(address).content.decode()
    )


def test_tiny_budget_is_clamped_to_the_longest_interval(as_alice, classroom):
    assert save(as_alice, classroom, alerts="1e-310").status_code == 302
    assert profile_of(DetectorProfile.objects.get()).budget.interval_s == LONGEST_INTERVAL_S


def test_seat_editor_uses_full_names_when_short_names_collide(as_alice, classroom):
    Student.objects.filter(student_id="s-1").update(display_name="Bartek Wozniak")

    page = page_of(as_alice, classroom, "settings").content.decode()

    assert re.findall(r'data-short="([^"]+)"', page) == ["Bartek Wolski", "Bartek Wozniak", "Thandi Z."]


def test_seats_can_be_swapped_and_a_taken_seat_error_names_its_occupant(as_alice, classroom):
    where = reverse("portal:settings", args=[classroom.pk])

    swapped = as_alice.post(where, {"part": "seats", "seat:s-0": "c2", "seat:s-1": "B3"})
    taken = as_alice.post(where, {"part": "seats", "seat:s-0": "D4"})

    assert swapped.cookies["saved"].value == "seats"
    assert Enrollment.objects.get(student_id="s-0").seat == "C2"
    assert taken.status_code == 422
    assert taken.context["seat_error"] == ("s-0", "Seat of Bartek Wolski: seat D4 is taken by Thandi Zulu")


@pytest.mark.parametrize("part", ["rules", "seats", "pause"])
def test_save_is_confirmed_only_once(as_alice, classroom, part):
    """The address is loaded again by a reload, a change of theme, and signing in after the login has expired."""
    where = reverse("portal:settings", args=[classroom.pk])
    after_a_save = as_alice.post(where, rules() | {"part": part}).url

    assert ["Saved at" in as_alice.get(after_a_save).text for _ in range(2)] == [True, False]


@pytest.mark.parametrize("part", ["rules", "seats"])
def test_refused_save_is_reported_above_the_forms_without_the_previous_success(as_alice, classroom, part):
    after_a_save = save(as_alice, classroom, burst="5").url
    assert "Saved at" in as_alice.get(after_a_save).text

    answer = as_alice.post(after_a_save, rules(burst="44") | {"part": part, "seat:s-0": "1A"})

    assert answer.status_code == 422
    assert "Saved at" not in answer.text
    above_the_forms = answer.text.partition('id="pause-form"')[0]
    assert "Not saved yet" in above_the_forms
    assert ("Seat of Bartek Wolski: must be" in above_the_forms) == (part == "seats")


def test_saving_seats_keeps_a_co_teachers_concurrent_change(as_alice, classroom, bob):
    page = page_of(as_alice, classroom, "settings").content.decode()
    table = dict(re.findall(r'name="((?:seat|was):[^"]+)" value="([^"]*)"', page))
    services.set_seats(classroom.pk, who=bob, seats={"s-0": "A1"})

    as_alice.post(
        reverse("portal:settings", args=[classroom.pk]), table | {"part": "seats", "seat:s-1": "E5"}
    )

    seats = dict(classroom.enrollments.values_list("student_id", "seat"))
    assert seats == {"s-0": "A1", "s-1": "E5", "s-2": "D4"}


def seat_table(page):
    """Return what the seats form of a settings page would submit."""
    return dict(re.findall(r'name="((?:seat|was):[^"]+)"\s+value="([^"]*)"', page.text)) | {"part": "seats"}


@pytest.mark.parametrize("third_seat", ["D4", "typo"])
def test_moving_students_whom_a_co_teacher_has_moved_is_refused_and_names_them_all(
    as_alice, classroom, bob, third_seat
):
    table = seat_table(page_of(as_alice, classroom, "settings"))
    services.set_seats(classroom.pk, who=bob, seats={"s-0": "A5", "s-1": ""})

    answer = as_alice.post(
        reverse("portal:settings", args=[classroom.pk]),
        table | {"seat:s-0": "H5", "seat:s-1": "H6", "seat:s-2": third_seat},
    )

    assert answer.status_code == 409
    assert "somebody else moved Bartek Wolski (A5), Noor Aziz (no seat)." in answer.text
    assert dict(classroom.enrollments.values_list("student_id", "seat")) == {
        "s-0": "A5",
        "s-1": "",
        "s-2": "D4",
    }


def test_saving_seats_again_after_the_warning_replaces_a_co_teachers_move(as_alice, classroom, bob):
    where = reverse("portal:settings", args=[classroom.pk])
    table = seat_table(as_alice.get(where))
    services.set_seats(classroom.pk, who=bob, seats={"s-0": "A5"})
    warning = as_alice.post(where, table | {"seat:s-0": "H5"})

    answer = as_alice.post(where, seat_table(warning))

    assert (warning.status_code, answer.status_code) == (409, 302)
    assert Enrollment.objects.get(student_id="s-0").seat == "H5"


def test_making_the_same_move_as_a_co_teacher_is_not_refused(as_alice, classroom, bob):
    where = reverse("portal:settings", args=[classroom.pk])
    table = seat_table(as_alice.get(where))
    services.set_seats(classroom.pk, who=bob, seats={"s-0": "A5"})

    assert as_alice.post(where, table | {"seat:s-0": "A5"}).status_code == 302


@pytest.mark.parametrize(
    ("pupils", "seat", "last_place"),
    [(3, "", "F4"), (32, "", "G7"), (32, "H4", "I5"), (3, "L12", "L12"), (150, "", "L12")],
)
def test_seat_editor_has_a_place_for_everybody_and_a_spare_row_and_column(
    as_alice, classroom, pupils, seat, last_place
):
    for number in range(3, pupils):
        pupil = Student.objects.create(student_id=f"s-{number}", school=classroom.school)
        Enrollment.objects.create(student=pupil, classroom=classroom)
    classroom.enrollments.update(seat="")
    classroom.enrollments.filter(student_id="s-0").update(seat=seat)

    assert page_of(as_alice, classroom, "settings").context["places"][-1] == last_place


def test_pause_can_be_set_and_ended_on_the_settings_page(as_alice, classroom):
    where = reverse("portal:settings", args=[classroom.pk])

    as_alice.post(where, {"part": "pause", "minutes": "45"})
    classroom.refresh_from_db()
    assert classroom.paused_until > timezone.now() + dt.timedelta(minutes=40)
    assert "Alerts paused until" in as_alice.get(where).content.decode()

    as_alice.post(where, {"part": "pause", "minutes": "0"})
    classroom.refresh_from_db()
    assert classroom.paused_until is None


def test_budget_preview_replays_the_last_two_weeks(as_alice, classroom, history):
    little = page_of(as_alice, classroom, "budget-preview", alerts="0", per_minutes="10", burst="0")
    much = page_of(as_alice, classroom, "budget-preview", alerts="20", per_minutes="5", burst="20")
    wrong = page_of(as_alice, classroom, "budget-preview", alerts="x", per_minutes="10", burst="0")

    assert "0 would have interrupted you" in little.content.decode()
    assert "6 would have interrupted you" in much.content.decode()
    assert "Enter two numbers" in wrong.content.decode()


@pytest.mark.parametrize(("class_hours", "rate"), [(1 / 12, None), (2.0, 1.5)])
def test_budget_preview_omits_the_hourly_rate_for_minutes_of_data(class_hours, rate):
    preview = BudgetPreview(interrupting=3, waiting=1, class_hours=class_hours)

    page = render_to_string("portal/_budget_preview.html", {"preview": preview})

    assert preview.per_hour == rate
    assert ("an hour" in page) == (rate is not None)


# ---------------------------------------------------------------- the pupil's page


def test_timeline_and_export_keep_a_finding_that_ended_before_its_episode(as_alice, classroom, history):
    streak, share = "14 wrong answers in a row", "4 of the last 10 answers right"
    details = {"reason": share, "findings": [{"reason": streak}, {"reason": share}, "not a finding"]}
    FrustrationEvent.objects.update(details=details)
    TeacherDashboardAlert.objects.update(details=details)

    timeline = as_alice.get(reverse("portal:student", args=[classroom.pk, "s-0"]), {"span": "week"})
    export = page_of(as_alice, classroom, "signals-csv", period="weeks")

    assert f">{share}; {streak}<" in timeline.text
    assert next(csv.DictReader(io.StringIO(export.text)))["reason"] == f"{share}; {streak}"


def test_student_page_neither_repeats_nor_counts_a_finding_that_was_retracted(as_alice, classroom, history):
    details = {"reason": "Taken back", "closed_by": "late", "findings": [{"reason": "Nothing typed"}]}
    FrustrationEvent.objects.update(details=details)

    timeline = as_alice.get(reverse("portal:student", args=[classroom.pk, "s-0"]), {"span": "week"})

    assert "Taken back" in timeline.text
    assert "Nothing typed" not in timeline.text
    assert "<dt>Signals</dt><dd>0</dd>" in timeline.text


def test_student_page_describes_the_effect_of_help(as_alice, classroom, history):
    page = as_alice.get(
        reverse("portal:student", args=[classroom.pk, "s-0"]), {"span": "week"}
    ).content.decode()

    assert "More right answers after: 20 % right before (20 answers), 80 % after (20)." in page
    assert "Too few moments without help to compare with." in page


def test_student_page_shows_history_up_to_the_until_parameter(as_alice, classroom, history):
    where = reverse("portal:student", args=[classroom.pk, "s-0"])
    then = (timezone.now() - 29 * DAY + dt.timedelta(minutes=20)).isoformat()

    assert "Explained it" in as_alice.get(where, {"until": then}).content.decode()
    assert as_alice.get(where, {"until": "whenever"}).status_code == 200


def test_student_fragment_url_keeps_the_until_parameter(as_alice, classroom, history):
    then = (timezone.now() - 29 * DAY + dt.timedelta(minutes=20)).isoformat()
    page = as_alice.get(reverse("portal:student", args=[classroom.pk, "s-0"]), {"until": then})

    again = html.unescape(page.content.decode().partition('hx-get="')[2].partition('"')[0])

    assert again.startswith(reverse("portal:student-fragment", args=[classroom.pk, "s-0"]))
    assert "Explained it</p>" in as_alice.get(again).content.decode()
    assert "Explained it</p>" not in as_alice.get(again.partition("?")[0]).content.decode()


@pytest.mark.parametrize(
    ("after", "found", "compared", "words"),
    [
        (0.9, "better", "more_than_without_help", "fewer corrections after. A better change than in 8"),
        (0.3, "worse", "less_than_without_help", "more corrections after. A worse change than in 8"),
    ],
)
def test_comparison_with_no_help_does_not_read_as_a_number_of_corrections(after, found, compared, words):
    stored = {
        "measure": "uncorrected_typing",
        "verdict": found,
        "compared": compared,
        "before": {"share": 0.6, "n": 20},
        "after": {"share": after, "n": 20},
        "unhelped": {"before": {"share": 0.6}, "after": {"share": 0.6}, "episodes": 8},
    }

    effect = effect_of(Intervention(effect=stored))

    assert f"{verdict(effect)}. {beside_unhelped(effect)}".startswith(words)
