"""Back-tests and detector profiles in the admin: requesting, viewing, saving and form errors."""

import datetime as dt
import html
import json
import re
import runpy
from dataclasses import replace
from types import ModuleType

import pytest
from django.contrib.admin.models import LogEntry
from django.contrib.auth.models import Permission, User
from django.db import OperationalError
from django.test import Client
from django.urls import reverse
from django.utils import timezone

from gaia_site import urls
from tests.losing import lost_at
from tests.portal.answers import store_answers
from usability import services
from usability.backtest import queue
from usability.models import App, BackTest, DetectorProfile, FrustrationEvent, ShadowCount, StreamPartition
from usability.policies import effective_profile
from usability.services.profiles import save_version

pytestmark = pytest.mark.django_db
ADD = "admin:usability_backtest_add"


@pytest.fixture
def wrong_answers(classroom):
    """Store ten wrong answers by one student in the last four minutes, and return the current time."""
    now = timezone.now()
    begin = now - dt.timedelta(minutes=4)
    store_answers(classroom, [begin + dt.timedelta(seconds=15 * number) for number in range(10)])
    return now


def asked(classroom, now, **changed):
    return {
        "classrooms": [str(classroom.pk)],
        "app_name": "",
        "since": f"{now - dt.timedelta(hours=1):%Y-%m-%dT%H:%M}",
        "until": f"{now + dt.timedelta(minutes=2):%Y-%m-%dT%H:%M}",
        "profile": "",
        "changes": "error_streak.enabled=false\nlow_recent_success.enabled=false",
        "_save": "Run",
        **changed,
    }


def test_backtest_is_queued_run_and_its_result_shown(operator, classroom, wrong_answers):
    answer = operator.post(reverse(ADD), asked(classroom, wrong_answers))
    row = BackTest.objects.get()
    assert answer["Location"] == reverse("admin:usability_backtest_change", args=[row.pk])
    assert "Waiting for a worker" in operator.get(answer["Location"]).content.decode()

    queue.run_next(processes=1)

    page = operator.get(answer["Location"]).content.decode()
    assert "10 metrics from" in page
    assert "error_streak.enabled=false" in page
    assert reverse("portal:student", args=[classroom.pk, "s-0"]) in page
    fragment = operator.get(reverse("admin:usability_backtest_state", args=[row.pk])).content.decode()
    assert fragment.startswith('<div id="run"')
    assert "hx-trigger" not in fragment
    assert "1 lost" in operator.get(reverse("admin:usability_backtest_changelist")).content.decode()


@pytest.mark.parametrize(
    ("field", "value", "said"),
    [
        ("classrooms", [], "This field is required"),
        ("since", "yesterday", "Enter a valid date/time"),
        ("since", "2020-01-01T00:00", "must be at most 92 days before the end"),
        ("until", "2020-01-01T00:00", "must be after since"),
        ("changes", "error_streek.warn=4", "error_streek is not a detector"),
        ("changes", "error_streak.warn=-4", "error_streak.warn"),
        ("profile", "boldest", "boldest"),
    ],
)
def test_invalid_backtest_input_shows_an_error_at_its_field(
    operator, classroom, wrong_answers, field, value, said
):
    answer = operator.post(reverse(ADD), asked(classroom, wrong_answers, **{field: value}))

    assert answer.status_code == 200
    errors = answer.context["adminform"].form.errors
    assert list(errors) == [field]
    assert said in str(errors[field])
    assert not BackTest.objects.exists()


def test_backtest_result_describes_an_alert_that_would_come_earlier(operator, classroom, wrong_answers):
    operator.post(reverse(ADD), asked(classroom, wrong_answers))
    queue.run_next(processes=1)
    row = BackTest.objects.get()
    row.result["examples"]["moved"] = [row.result["examples"]["lost"][0] | {"shift_s": -137}]
    row.result["difference"]["starts_interrupting"] = 1
    row.save()

    page = operator.get(reverse("admin:usability_backtest_change", args=[row.pk])).content.decode()

    assert ">137 s earlier<" in page
    assert "both sides raise, 1 would start interrupting" in page


def test_backtest_of_the_future_is_refused(operator, classroom):
    answer = operator.post(reverse(ADD), asked(classroom, timezone.now() + dt.timedelta(days=1)))

    assert "must be in the past" in str(answer.context["adminform"].form.errors["since"])


def test_backtest_result_names_the_school_of_each_class_and_the_version_it_is_based_on(
    operator, classroom, alice, wrong_answers
):
    base = save_version(who=alice, classroom=classroom, state="draft", changes={"alert_burst": 8})
    address = operator.post(reverse(ADD), asked(classroom, wrong_answers, profile=str(base.pk)))["Location"]
    queue.run_next(processes=1)

    page = html.unescape(operator.get(address).text)

    assert (
        page.count(f">{classroom.name} ({classroom.school.name})<") == 3
    )  # the scope, the table and the choice
    assert f"<dd>{base}</dd>" in page


def test_user_who_may_not_view_profiles_stays_on_the_backtest_after_saving_one(
    operator, classroom, wrong_answers
):
    address = operator.post(reverse(ADD), asked(classroom, wrong_answers))["Location"]
    queue.run_next(processes=1)
    user = User.objects.get(username="operator")
    User.objects.filter(pk=user.pk).update(is_superuser=False)
    user.user_permissions.set(
        Permission.objects.filter(codename__in=("view_backtest", "add_detectorprofile"))
    )
    save = reverse("admin:usability_backtest_save", args=[BackTest.objects.get().pk])

    answer = operator.post(save, {"classroom": str(classroom.pk)}, follow=True)

    assert answer.redirect_chain == [(address, 302)]
    assert "Saved: " in answer.text


def test_running_backtest_does_not_give_its_steps_as_a_number_of_metrics(operator, classroom, wrong_answers):
    address = operator.post(reverse(ADD), asked(classroom, wrong_answers))["Location"]
    BackTest.objects.update(state="running", metrics_done=5, metrics_total=20)  # ten metrics, two policies

    assert "25 % of the metrics replayed" in operator.get(address).text


def test_backtest_candidate_is_saved_as_a_profile_version(operator, classroom, wrong_answers):
    operator.post(reverse(ADD), asked(classroom, wrong_answers))
    queue.run_next(processes=1)
    row = BackTest.objects.get()

    answer = operator.post(
        reverse("admin:usability_backtest_save", args=[row.pk]),
        {"classroom": str(classroom.pk), "state": "shadow", "note": "quieter"},
    )

    made = DetectorProfile.objects.get()
    assert answer["Location"] == reverse("admin:usability_detectorprofile_change", args=[made.pk])
    assert (made.state, made.note, made.created_by.username) == ("shadow", "quieter", "operator")
    assert made.parameters["detectors"]["error_streak"] == {"enabled": False}


@pytest.mark.parametrize("state", ["draft", "shadow", "active"])
@pytest.mark.parametrize("based_on", ["", "later", "stored"])
def test_saving_a_candidate_twice_creates_one_version(
    operator, classroom, alice, wrong_answers, based_on, state
):
    stored = save_version(who=alice, classroom=classroom, changes={})
    profile = stored.pk if based_on == "stored" else based_on
    operator.post(reverse(ADD), asked(classroom, wrong_answers, profile=profile))
    address = reverse("admin:usability_backtest_save", args=[BackTest.objects.get().pk])

    for _ in range(2):
        page = operator.post(address, {"classroom": classroom.pk, "state": state}, follow=True)

    assert list(DetectorProfile.objects.exclude(pk=stored.pk).values_list("state", flat=True)) == [state]
    assert LogEntry.objects.filter(change_message__startswith="Saved as").count() == 1
    assert "Saved: " in page.text
    assert "The linked version is retired now" not in page.text


@pytest.mark.parametrize("changed", [{"state": "active"}, {"note": "for the test week"}])
def test_saving_a_candidate_again_in_another_way_creates_another_version(
    operator, classroom, wrong_answers, changed
):
    operator.post(reverse(ADD), asked(classroom, wrong_answers))
    address = reverse("admin:usability_backtest_save", args=[BackTest.objects.get().pk])

    for more in ({}, changed):
        operator.post(address, {"classroom": classroom.pk, "state": "draft"} | more)

    assert DetectorProfile.objects.count() == 2


@pytest.mark.parametrize("given", [" ", "7b"])
def test_saving_a_candidate_for_an_invalid_class_creates_no_version(
    operator, classroom, wrong_answers, given
):
    operator.post(reverse(ADD), asked(classroom, wrong_answers))
    address = reverse("admin:usability_backtest_save", args=[BackTest.objects.get().pk])

    page = operator.post(address, {"classroom": given, "state": "active"}, follow=True)

    assert "There is no such object" in page.text
    assert not DetectorProfile.objects.exists()


def test_saving_a_candidate_drops_nul_from_its_note(operator, classroom, wrong_answers):
    operator.post(reverse(ADD), asked(classroom, wrong_answers))
    address = reverse("admin:usability_backtest_save", args=[BackTest.objects.get().pk])

    operator.post(address, {"note": "quieter\0"})

    assert DetectorProfile.objects.get().note == "quieter"


def test_cancelled_backtest_is_not_run_and_its_open_pages_leave(operator, classroom, wrong_answers):
    address = operator.post(reverse(ADD), asked(classroom, wrong_answers))["Location"]
    key = BackTest.objects.get().pk
    cancel = reverse("admin:usability_backtest_cancel", args=[key])
    assert cancel in operator.get(address).text

    operator.post(cancel)  # a double click

    assert operator.post(cancel, follow=True).text.count("was cancelled") == 1
    assert not queue.run_next(processes=1)
    assert LogEntry.objects.latest("pk").is_deletion()
    polled = operator.get(reverse("admin:usability_backtest_state", args=[key]))
    assert polled["HX-Redirect"] == reverse("admin:usability_backtest_changelist")


@pytest.mark.parametrize("step", ["save", "cancel"])
def test_signing_in_again_after_a_step_returns_to_the_backtest(operator, classroom, wrong_answers, step):
    address = operator.post(reverse(ADD), asked(classroom, wrong_answers))["Location"]
    target = reverse(f"admin:usability_backtest_{step}", args=[BackTest.objects.get().pk])

    page = operator.get(reverse("admin:login"), {"next": target}, follow=True)

    assert (page.request["PATH_INFO"], "Nothing was changed" in page.text) == (address, True)
    assert BackTest.objects.exists()


def test_backtest_that_has_ended_cannot_be_cancelled(operator, classroom, wrong_answers):
    operator.post(reverse(ADD), asked(classroom, wrong_answers))
    queue.run_next(processes=1)
    cancel = reverse("admin:usability_backtest_cancel", args=[BackTest.objects.get().pk])

    assert "has already ended" in operator.post(cancel, follow=True).text
    assert BackTest.objects.get().result


@pytest.mark.parametrize(
    ("is_own", "more", "status"), [(True, "add", 302), (False, "add", 403), (False, "delete", 302)]
)
def test_cancelling_somebody_elses_backtest_takes_the_delete_permission(
    operator, alice, classroom, wrong_answers, is_own, more, status
):
    address = operator.post(reverse(ADD), asked(classroom, wrong_answers))["Location"]
    user = User.objects.get(username="operator")
    User.objects.filter(pk=user.pk).update(is_superuser=False)
    user.user_permissions.set(Permission.objects.filter(codename__in=("view_backtest", f"{more}_backtest")))
    BackTest.objects.update(created_by=user if is_own else alice)
    cancel = reverse("admin:usability_backtest_cancel", args=[BackTest.objects.get().pk])

    assert (cancel in operator.get(address).text) is (status == 302)
    assert operator.post(cancel).status_code == status
    assert BackTest.objects.exists() is (status == 403)


def test_backtest_without_metrics_says_so_instead_of_finding_no_difference(operator, classroom):
    address = operator.post(reverse(ADD), asked(classroom, timezone.now()))["Location"]
    queue.run_next(processes=1)

    page = operator.get(address).text

    assert "No metrics to replay" in page
    assert "0 new" not in page + operator.get(reverse("admin:usability_backtest_changelist")).text
    assert "Save version" not in page


def test_backtest_whose_class_is_gone_does_not_offer_to_save_for_every_class(
    operator, classroom, wrong_answers
):
    address = operator.post(reverse(ADD), asked(classroom, wrong_answers))["Location"]
    queue.run_next(processes=1)
    assert "Save version" in operator.get(address).text

    classroom.delete()

    assert "Save version" not in operator.get(address).text


def test_teacher_cannot_open_or_request_a_backtest(as_alice, classroom, wrong_answers):
    assert as_alice.get(reverse(ADD)).status_code == 302
    assert as_alice.post(reverse(ADD), asked(classroom, wrong_answers)).status_code == 302
    assert not BackTest.objects.exists()


def test_backtest_is_refused_when_ten_are_already_queued(operator, classroom, wrong_answers):
    for _ in range(10):
        operator.post(reverse(ADD), asked(classroom, wrong_answers))

    page = operator.post(reverse(ADD), asked(classroom, wrong_answers), follow=True).content.decode()

    assert "10 back-tests are already queued" in page
    assert BackTest.objects.count() == 10


# ---------------------------------------------------------------- profiles


def a_profile(**changed):
    return {
        "classroom": "",
        "app_name": "",
        "state": "draft",
        "note": "",
        "alerts_per_10_min": "1",
        "alert_burst": "3",
        "parameters": '{"error_streak": {"warn": 4}}',
        **changed,
    }


def test_each_profile_save_creates_a_version_with_its_author(operator, classroom):
    for _ in range(2):
        operator.post(reverse("admin:usability_detectorprofile_add"), a_profile(classroom=str(classroom.pk)))

    versions = DetectorProfile.objects.order_by("version")
    assert [(row.version, row.state, row.created_by.username) for row in versions] == [
        (1, "draft", "operator"),
        (2, "draft", "operator"),
    ]


@pytest.mark.parametrize("state", ["active", "shadow"])
def test_new_version_retires_the_previous_one_in_the_same_state(operator, state):
    for _ in range(2):
        operator.post(reverse("admin:usability_detectorprofile_add"), a_profile(state=state))

    assert [row.state for row in DetectorProfile.objects.order_by("version")] == ["retired", state]


@pytest.mark.parametrize(
    ("field", "value", "said"),
    [
        ("parameters", '{"error_streek": {"warn": 4}}', "is not a detector"),
        ("parameters", '{"error_streak": {"warn": "many"}}', "detectors.error_streak.warn"),
        ("parameters", '{"error_streak": {"worn": 4}}', "worn"),
        ("parameters", '{"episodes": {"hold_s": -1}}', "episodes.hold_s"),
        ("parameters", '{"episodes": {"hold_s": 40}, "budget": {"burst": 1}}', "fields above"),
        ("parameters", '{"episodes": {"hold_s": 40}, "quiet_hours": []}', "fields above"),
        ("parameters", '{"detectors": {}, "preset": NaN}', "Enter a valid JSON"),
        ("parameters", '{"detectors": {}, "preset": "later"}', "preset: is not a parameter"),
        ("parameters", '{"detectors": {}, "name": "ours"}', "name: is not a parameter"),
        ("parameters", '{"detectors": {}, "version": 7}', "version: is not a parameter"),
        ("app_name", "Fractions Lab", "Only letters, digits and"),
        ("parameters", "[1]", "Enter a JSON object, such as"),
        ("parameters", '{"error_streak": {"warn": 4,}}', "trailing comma in object (byte 28)"),
        ("parameters", '{"error_streak": {"warn": 4}, "episodes": {}}', "error_streak: is a detector"),
        ("parameters", "{", "Enter a valid JSON"),
        ("parameters", r'{"\ud800": {}}', "Enter a valid JSON"),
        ("parameters", r'{"error_streak": {"\ud800": 4}}', "Enter a valid JSON"),
        ("parameters", r'{"error_streak": {"warn": "\ud800"}}', "Enter a valid JSON"),
        pytest.param("parameters", "[" * 5_000, "Enter a valid JSON", id="too deep to parse"),
        pytest.param(
            "parameters", '{"a":' * 600 + "1" + "}" * 600, "Enter a valid JSON", id="too deep to copy"
        ),
        pytest.param(
            "parameters", f'{{"late_s": {"9" * 5_000}}}', "Enter a valid JSON", id="too long to parse"
        ),
        ("alert_burst", "-1", "greater than or equal to 0"),
        ("alert_burst", "21", "less than or equal to 20"),
        ("alerts_per_10_min", "20.5", "less than or equal to 20"),
    ],
)
def test_invalid_profile_shows_an_error_at_its_field(operator, field, value, said):
    answer = operator.post(reverse("admin:usability_detectorprofile_add"), a_profile(**{field: value}))

    assert answer.status_code == 200
    errors = answer.context["adminform"].form.errors
    assert list(errors) == [field]
    assert said in str(errors[field])
    assert not DetectorProfile.objects.exists()


def test_profile_form_lists_only_the_parameters_it_accepts(operator):
    page = operator.get(reverse("admin:usability_detectorprofile_add")).text

    assert "<code>episodes.hold_s</code>" in page
    assert "<code>budget." not in page


def quiet_lines(*lines):
    """Return the form data for lines of quiet hours, each given as (from, until, ticked days)."""
    ticked = {f"quiet_hours_{line}_{day}": "on" for line, one in enumerate(lines, 1) for day in one[2]}
    return {
        "quiet_hours_from": [one[0] for one in lines],
        "quiet_hours_until": [one[1] for one in lines],
        **ticked,
    }


def test_quiet_hours_are_saved_from_lines_of_times_and_days(operator):
    lines = quiet_lines(("12:00", "13:00", [1, 5]), ("", "", [1, 2]), ("22:00", "06:00", [7]))

    operator.post(reverse("admin:usability_detectorprofile_add"), a_profile(**lines))

    assert DetectorProfile.objects.get().quiet_hours == [
        {"days": [1, 5], "from": "12:00", "until": "13:00"},
        {"days": [7], "from": "22:00", "until": "06:00"},
    ]


@pytest.mark.parametrize(
    ("line", "said"),
    [
        (("12:00", "", [1]), "Line 2 needs two times"),
        (("noon", "13:00", [1]), "Line 2 needs two times"),
        (("12:00", "13:00", []), "Line 2 needs at least one day"),
        (("12:00", "13:00", [8]), "Line 2 needs at least one day"),
    ],
)
def test_incomplete_quiet_hours_line_shows_an_error_and_keeps_the_input(operator, line, said):
    lines = quiet_lines(("09:30", "09:50", [3]), line)

    answer = operator.post(reverse("admin:usability_detectorprofile_add"), a_profile(**lines))

    errors = answer.context["adminform"].form.errors
    assert list(errors) == ["quiet_hours"]
    assert said in str(errors["quiet_hours"])
    assert 'value="09:30"' in answer.content.decode()
    assert not DetectorProfile.objects.exists()


@pytest.mark.parametrize(
    ("days", "ticked"), [({"days": [2, 6]}, "26"), ({"days": []}, "1234567"), ({}, "1234567")]
)
def test_new_version_form_is_prefilled_with_the_source_quiet_hours(operator, days, ticked):
    row = DetectorProfile.objects.create(quiet_hours=[{"from": "12:00", "until": "13:00", **days}])

    page = link_on_the_page_of(operator, row, "New version from this one").content.decode()

    assert re.findall(r'name="quiet_hours_\w+" value="([^"]+)"', page) == ["12:00", "13:00"]
    assert "".join(re.findall(r'name="quiet_hours_1_(\d)" checked', page)) == ticked


def test_shadow_version_shows_its_changes_and_counts_and_can_be_activated(operator, classroom, alice):
    row = save_version(
        who=alice,
        classroom=classroom,
        state="shadow",
        changes={"parameters": {"error_streak": {"warn": 4}}},
    )
    begin = timezone.now()
    ShadowCount.objects.create(
        profile=row,
        classroom=classroom,
        window_start=begin,
        window_end=begin + dt.timedelta(minutes=15),
        raised=7,
        interrupting=2,
        present_raised=9,
        present_interrupting=3,
    )

    page = operator.get(reverse("admin:usability_detectorprofile_change", args=[row.pk])).content.decode()
    operator.post(
        reverse("admin:usability_detectorprofile_changelist"),
        {"action": "make_active", "_selected_action": [str(row.pk)]},
    )

    assert "error_streak.warn is 4 (default 3)" in page
    assert (
        "would have raised 7 (2 interrupting); the current parameters would have raised 9 (3 interrupting)"
        in page
    )
    row.refresh_from_db()
    assert (row.state, row.state_by.username) == ("active", "operator")
    history = operator.get(reverse("admin:usability_detectorprofile_history", args=[row.pk]))
    assert "State: active." in history.content.decode()


def test_profile_page_sums_the_last_two_weeks_of_its_time_in_shadow(operator, alice, classroom):
    row = save_version(who=alice, classroom=classroom, state="shadow", changes={"alert_burst": 2})
    for day, hour in ((1, 23), (2, 0), (2, 23), (15, 12)):
        start = dt.datetime(2026, 6, day, hour, tzinfo=dt.UTC)
        row.shadow_counts.create(
            classroom=classroom,
            window_start=start,
            window_end=start + dt.timedelta(hours=2),
            raised=1,
            interrupting=0,
            present_raised=0,
            present_interrupting=0,
        )

    page = operator.get(reverse("admin:usability_detectorprofile_change", args=[row.pk])).content.decode()

    assert re.findall(r"2026-06-(\d+): would have raised (\d)", page) == [("15", "1"), ("02", "2")]


def link_on_the_page_of(operator, row, words):
    page = operator.get(reverse("admin:usability_detectorprofile_change", args=[row.pk])).content.decode()
    return operator.get(html.unescape(re.search(f'href="([^"]+)">{words}', page)[1]))


@pytest.mark.parametrize("state", ["active", "retired"])
def test_backtest_link_preselects_the_class_app_and_version(operator, classroom, state):
    App.objects.create(name="piano")
    row = DetectorProfile.objects.create(classroom=classroom, app_name="piano", state=state)

    form = link_on_the_page_of(operator, row, "Run a back-test").content.decode()
    answer = operator.post(reverse(ADD), asked(classroom, timezone.now(), profile=str(row.pk)))

    assert re.findall(r'<option value="([^"]*)" selected', form) == [str(classroom.pk), "piano", str(row.pk)]
    assert answer.status_code == 302


def test_backtest_of_a_version_with_unknown_parameters_shows_an_error(operator, classroom):
    row = DetectorProfile.objects.create(state="retired", parameters={"error_streak": {"of_old": 1}})

    answer = operator.post(reverse(ADD), asked(classroom, timezone.now(), profile=str(row.pk)))

    assert "of_old" in str(answer.context["adminform"].form.errors["profile"])


def test_unregistered_app_that_a_class_has_used_can_be_backtested(operator, classroom):
    now = timezone.now()
    classroom.snapshots.create(app_name="piano", window_start=now - dt.timedelta(minutes=5), window_end=now)

    operator.post(reverse(ADD), asked(classroom, now, app_name="piano"))

    assert BackTest.objects.get().wish["app_name"] == "piano"


def test_version_for_an_unregistered_app_is_backtested_for_that_app(operator, classroom):
    row = DetectorProfile.objects.create(classroom=classroom, app_name="piano")

    form = link_on_the_page_of(operator, row, "Run a back-test").text
    operator.post(reverse(ADD), asked(classroom, timezone.now(), profile=str(row.pk), app_name="piano"))

    assert '<option value="piano" selected' in form
    assert BackTest.objects.get().wish["app_name"] == "piano"


def test_version_page_offers_the_state_changes_valid_for_each_state(operator, classroom):
    row = DetectorProfile.objects.create(classroom=classroom, state="draft")
    address = reverse("admin:usability_detectorprofile_change", args=[row.pk])

    for action, state, offered in (
        ("put_in_shadow", "shadow", ["make_active", "retire"]),
        ("make_active", "active", ["retire"]),
        ("retire", "retired", ["put_in_shadow", "make_active"]),
    ):
        page = operator.post(address, {"action": action, "select_across": "1"}, follow=True)

        assert page.context["original"].state == state
        assert [verb.action for verb in page.context["verbs"]] == offered


@pytest.mark.parametrize("action", ["put_in_shadow", "make_active", "retire"])
def test_repeated_state_change_is_neither_a_success_nor_in_the_history(operator, classroom, action):
    row = DetectorProfile.objects.create(classroom=classroom, state="draft")
    address = reverse("admin:usability_detectorprofile_change", args=[row.pk])

    pages = [operator.post(address, {"action": action, "select_across": "1"}, follow=True) for _ in range(2)]

    assert [[one.level_tag for one in page.context["messages"]] for page in pages] == [["success"], ["info"]]
    history = operator.get(reverse("admin:usability_detectorprofile_history", args=[row.pk]))
    assert history.text.count("State: ") == 1


def test_newest_of_several_versions_that_are_made_active_together_stays_active(operator, classroom, alice):
    drafts = [
        save_version(who=alice, classroom=classroom, state="draft", changes={"alert_burst": n})
        for n in (8, 9)
    ]

    operator.post(
        reverse("admin:usability_detectorprofile_changelist"),
        {"action": "make_active", "_selected_action": [one.pk for one in drafts]},
    )

    assert DetectorProfile.objects.get(state="active") == drafts[1]


def test_draft_page_lists_non_default_values_and_promises_no_shadow_counts(operator):
    row = DetectorProfile.objects.create(state="draft", parameters={"late_s": 60})

    page = operator.get(reverse("admin:usability_detectorprofile_change", args=[row.pk])).content.decode()

    assert "late_s is 60 (default 600)" in page
    assert "Counts are added at the end" not in page


def test_new_version_of_an_archived_class_profile_keeps_that_class(operator, classroom):
    row = DetectorProfile.objects.create(classroom=classroom)
    classroom.is_archived = True
    classroom.save()
    address = reverse("admin:usability_detectorprofile_add")

    form = link_on_the_page_of(operator, row, "New version from this one").text
    operator.post(address, a_profile(classroom=str(classroom.pk)))

    assert f'<option value="{classroom.pk}" selected' in form
    assert classroom.profiles.count() == 2
    assert str(classroom.pk) not in operator.get(address).text


def saved_from(operator, page, **changed):
    (opened,) = re.findall(r'name="opened_at" value="([^"]+)"', page.text) or [""]
    return operator.post(
        reverse("admin:usability_detectorprofile_add"), a_profile(opened_at=opened, **changed)
    )


@pytest.mark.parametrize("state", ["active", "draft"])
def test_new_version_warns_once_about_a_concurrent_change(operator, classroom, alice, state):
    page = operator.get(reverse("admin:usability_detectorprofile_add"))
    hers = save_version(who=alice, classroom=classroom, changes={"alert_burst": 1})

    warned = saved_from(operator, page, classroom=classroom.pk, state=state)

    assert list(classroom.profiles.all()) == [hers]
    assert "since this form was opened" in warned.text
    assert reverse("admin:usability_detectorprofile_change", args=[hers.pk]) in warned.text
    assert saved_from(operator, warned, classroom=classroom.pk, state=state).status_code == 302


def test_earlier_or_unrelated_versions_cause_no_concurrent_change_warning(operator, classroom, alice):
    save_version(who=alice, classroom=classroom, changes={})
    page = operator.get(reverse("admin:usability_detectorprofile_add"))
    save_version(who=alice, classroom=classroom, app_name="piano", changes={})
    save_version(who=alice, classroom=None, changes={})

    assert saved_from(operator, page, classroom=classroom.pk, state="active").status_code == 302


@pytest.mark.parametrize(
    ("copied", "state", "app_name", "is_warned"),
    [
        (0, "active", "", True),
        (1, "active", "", False),
        (0, "draft", "", False),
        (0, "active", "piano", False),
    ],
)
def test_copy_of_a_replaced_version_warns_if_it_retires_the_newer_one(
    operator, classroom, alice, copied, state, app_name, is_warned
):
    """This is where Back leads after a save: the form is opened anew, but filled from the old version."""
    rows = [save_version(who=alice, classroom=classroom, changes={}) for _ in range(2)]

    page = operator.post(
        f"{reverse('admin:usability_detectorprofile_add')}?from={rows[copied].pk}",
        a_profile(classroom=classroom.pk, state=state, app_name=app_name),
        follow=True,
    )

    assert classroom.profiles.count() == 3
    assert ("The linked version is retired now" in page.text) is is_warned


@pytest.mark.parametrize("states", [("draft", "active"), ("active", "draft")])
def test_activating_a_draft_warns_if_it_retires_a_newer_version(operator, classroom, alice, states):
    rows = {state: save_version(who=alice, classroom=classroom, state=state, changes={}) for state in states}

    page = operator.post(
        reverse("admin:usability_detectorprofile_changelist"),
        {"action": "make_active", "_selected_action": [rows["draft"].pk]},
        follow=True,
    )

    assert ("The linked version is retired now" in page.text) is (states[0] == "draft")


@pytest.mark.parametrize(
    ("based_on", "state", "is_warned"),
    [
        ("draft", "active", True),
        ("draft", "shadow", False),
        ("active", "active", False),
        ("", "active", False),
    ],
)
def test_saving_a_backtest_of_a_draft_warns_if_it_retires_a_newer_version(
    operator, classroom, alice, wrong_answers, based_on, state, is_warned
):
    rows = {
        one: save_version(who=alice, classroom=classroom, state=one, changes={})
        for one in ("draft", "active")
    }
    operator.post(
        reverse(ADD), asked(classroom, wrong_answers, profile=rows[based_on].pk if based_on else "")
    )

    page = operator.post(
        reverse("admin:usability_backtest_save", args=[BackTest.objects.get().pk]),
        {"classroom": classroom.pk, "state": state},
        follow=True,
    )

    assert "Saved: " in page.text
    assert ("The linked version is retired now" in page.text) is is_warned


def test_new_version_form_copies_its_source_and_ignores_an_invalid_id(operator, classroom, alice):
    row = save_version(
        who=alice,
        classroom=classroom,
        changes={"parameters": {"error_streak": {"warn": 4}}, "alert_burst": 1},
    )

    page = operator.get(reverse("admin:usability_detectorprofile_add"), {"from": str(row.pk)})

    initial = page.context["adminform"].form.initial
    assert (initial["alert_burst"], initial["parameters"]) == (1, {"error_streak": {"warn": 4}})
    for no_id in ("x", "z" * 36):
        assert (
            operator.get(reverse("admin:usability_detectorprofile_add"), {"from": no_id}).status_code == 200
        )


def test_new_version_from_a_classs_draft_keeps_an_apps_tuning(operator, classroom, alice):
    def tune(warn, **scope):
        changes = {"parameters": {"error_streak": {"warn": warn}}}
        return save_version(who=alice, changes=changes, **{"classroom": None} | scope)

    tune(4)
    tune(2, app_name="piano")
    draft = tune(4, classroom=classroom, state="draft")
    tune(3)

    operator.post(
        f"{reverse('admin:usability_detectorprofile_add')}?from={draft.pk}",
        a_profile(classroom=classroom.pk, state="active", alert_burst="1"),
    )

    found = effective_profile(classroom, "piano")
    assert (found.alert_burst, found.parameters["detectors"]) == (1, {"error_streak": {"warn": 2}})


def test_global_profile_copied_over_a_classs_own_keeps_an_apps_tuning(operator, classroom, alice):
    def tune(warn, **scope):
        changes = {"parameters": {"error_streak": {"warn": warn}}}
        return save_version(who=alice, changes=changes, **{"classroom": None} | scope)

    tune(3)
    tune(2, app_name="piano")
    tune(3, classroom=classroom)
    for_everybody = tune(4)

    operator.post(
        f"{reverse('admin:usability_detectorprofile_add')}?from={for_everybody.pk}",
        a_profile(classroom=classroom.pk, state="active", alert_burst="1"),
    )

    found = effective_profile(classroom, "piano")
    assert (found.alert_burst, found.parameters["detectors"]) == (1, {"error_streak": {"warn": 2}})


# ---------------------------------------------------------------- pages of single rows


def test_alert_and_intervention_pages_describe_reason_and_effect_in_words(operator, classroom, alert, alice):
    given = services.record_intervention(alert.pk, who=alice, kind="explained")
    given.effect = {
        "before": {"share": 0.2, "n": 10},
        "after": {"share": 0.9, "n": 10},
        "verdict": "better",
        "measure": "right_answers",
    }
    given.save()

    of_alert = operator.get(reverse("admin:usability_teacherdashboardalert_change", args=[alert.pk]))
    of_help = operator.get(reverse("admin:usability_intervention_change", args=[given.pk]))

    assert ">Response<" in of_alert.content.decode()
    assert "5 wrong answers in a row on item 8" in of_alert.content.decode()
    assert (
        "more right answers after: 20 % right before (10 answers), 90 % after (10)"
        in of_help.content.decode()
    )
    assert "does not prove that the help worked" in of_help.content.decode()


def test_page_of_an_interrupting_alert_shows_no_held_back_reason(operator, alert):
    alert.details["held_back"] = "already_told"  # Detection sets this after each further wrong answer.
    alert.save()

    page = operator.get(reverse("admin:usability_teacherdashboardalert_change", args=[alert.pk]))

    assert "interrupts the teacher" in page.content.decode()
    assert "already told" not in page.content.decode()


def test_event_page_shows_findings_with_their_thresholds(operator, classroom):
    event = services.record_event(
        student_id="s-0",
        app_name="fractions-lab",
        event_type="accuracy",
        severity="high",
        details={
            "reason": "5 wrong answers in a row",
            "findings": [
                {
                    "detector": "error_streak",
                    "reason": "5 in a row",
                    "numbers": {"in_a_row": 5},
                    "thresholds": {"in_a_row": 3},
                }
            ],
        },
        detected_at=timezone.now(),
    )

    page = operator.get(reverse("admin:usability_frustrationevent_change", args=[event.pk])).content.decode()

    assert "error streak: 5 in a row – in a row 5 (threshold 3)" in page
    assert json.dumps("error_streak") not in page.split("Technical details")[0]


def test_profile_filter_labels_the_empty_app_name_as_every_app(admin_client: Client) -> None:
    for version, app_name in enumerate(("", "fractions-lab"), start=1):
        DetectorProfile.objects.create(app_name=app_name, version=version, parameters={})

    page = admin_client.get("/admin/usability/detectorprofile/").content.decode()

    assert re.search(r'href="\?app_name="[^>]*>\s*every app', page)


@pytest.mark.django_db(transaction=True)
def test_profile_state_change_rolls_back_if_its_history_entry_fails(operator, classroom):
    row = save_version(who=None, classroom=classroom, state="draft", changes={})

    with lost_at('INSERT INTO "django_admin_log"'), pytest.raises(OperationalError):
        operator.post(
            reverse("admin:usability_detectorprofile_changelist"),
            {"action": "make_active", "_selected_action": [row.pk]},
        )

    assert DetectorProfile.objects.get().state == "draft"


@pytest.mark.django_db(transaction=True)
def test_saving_a_candidate_rolls_back_if_its_history_entry_fails(operator, classroom, wrong_answers):
    operator.post(reverse(ADD), asked(classroom, wrong_answers))
    address = reverse("admin:usability_backtest_save", args=[BackTest.objects.get().pk])

    with lost_at('INSERT INTO "django_admin_log"'), pytest.raises(OperationalError):
        operator.post(address, {"classroom": classroom.pk})

    assert not DetectorProfile.objects.exists()


def test_backtest_page_names_the_command_to_run_when_detection_is_off(operator, classroom, settings):
    settings.GAIA = replace(settings.GAIA, frustration_detection_enabled=False)

    page = operator.post(reverse(ADD), asked(classroom, timezone.now()), follow=True).content.decode()

    assert "manage.py backtest --work" in page
    assert "within seconds" not in page


def test_backtest_and_event_pages_render_with_the_teacher_dashboard_off(
    operator, classroom, wrong_answers, settings
):
    result = operator.post(reverse(ADD), asked(classroom, wrong_answers))["Location"]
    queue.run_next(processes=1)
    event = services.record_event(
        student_id="s-0",
        app_name="fractions-lab",
        event_type="accuracy",
        severity="high",
        details={},
        detected_at=wrong_answers,
    )
    FrustrationEvent.objects.filter(pk=event.pk).update(classroom=classroom)
    settings.GAIA = replace(settings.GAIA, teacher_dashboard_enabled=False)
    without = ModuleType("urls")
    # The setting is read only when the URLconf is loaded.
    vars(without).update(runpy.run_path(urls.__file__))
    settings.ROOT_URLCONF = without

    for address in (result, reverse("admin:usability_frustrationevent_change", args=[event.pk])):
        page = operator.get(address).content.decode()

        assert "s-0" in page
        assert "#why" not in page


def profile_page(operator, row):
    return operator.get(reverse("admin:usability_detectorprofile_change", args=[row.pk])).text


@pytest.mark.parametrize(
    ("is_served", "is_enabled", "said"),
    [(True, True, None), (False, True, "No detection worker is running"), (True, False, "Detection is off")],
    ids=["well", "halted", "off"],
)
def test_backtest_and_shadow_counts_are_promised_only_while_a_worker_would_run_them(
    operator, alice, classroom, settings, is_served, is_enabled, said
):
    settings.GAIA = replace(settings.GAIA, frustration_detection_enabled=is_enabled)
    judged = timezone.now() - dt.timedelta(hours=0 if is_served else 1)
    StreamPartition.objects.create(partition=0, cursor_received_at=judged)
    row = save_version(who=alice, classroom=classroom, state="shadow", changes={})

    queued = operator.post(reverse(ADD), asked(classroom, timezone.now()), follow=True).text
    in_shadow = profile_page(operator, row)

    assert ("starts within seconds" in queued) == ("Counts are added" in in_shadow) == (said is None)
    assert said is None or (said in queued and said in in_shadow)


@pytest.mark.parametrize("is_archived", [True, False], ids=["archived", "own profile"])
def test_shadow_version_that_applies_in_no_class_promises_no_counts(operator, alice, classroom, is_archived):
    classroom.is_archived = is_archived
    classroom.save()
    save_version(who=alice, classroom=classroom, changes={})
    row = save_version(who=alice, classroom=classroom if is_archived else None, state="shadow", changes={})

    assert "applies in no class" in profile_page(operator, row)


def test_profile_page_shows_only_a_budget_and_quiet_hours_that_take_effect(operator, alice, classroom):
    quiet = {"quiet_hours": [{"days": [1], "from": "12:00", "until": "13:00"}], "alert_burst": 7}
    of_app = save_version(who=alice, classroom=classroom, app_name="maths", changes=quiet)
    silent = save_version(who=alice, classroom=classroom, changes={"alerts_per_10_min": 0, "alert_burst": 7})

    page = profile_page(operator, of_app)

    assert "7 at once" not in page
    assert page.count("as set for the class") == 2
    assert "0 in 10 min, 0 at once" in profile_page(operator, silent)


@pytest.mark.parametrize("has_own", [True, False])
def test_saving_for_every_class_names_the_tested_classes_that_it_does_not_reach(
    operator, alice, classroom, wrong_answers, has_own
):
    if has_own:  # as soon as a teacher sets a budget
        save_version(who=alice, classroom=classroom, changes={"alert_burst": 2})
    operator.post(reverse(ADD), asked(classroom, wrong_answers))
    queue.run_next(processes=1)
    address = reverse("admin:usability_backtest_save", args=[BackTest.objects.get().pk])

    page = operator.post(address, {"classroom": "", "state": "active"}, follow=True).text

    assert (effective_profile(classroom, "").parameters == {}) == has_own
    assert (f"own profile: {classroom.name}" in page) == has_own
