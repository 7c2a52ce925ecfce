"""The "Why no alert at 10:42?" section of a student's page, which works without JavaScript."""

import datetime as dt
import re
import uuid

import pytest
from django.contrib.auth.models import Permission
from django.urls import reverse
from django.utils import timezone

from tests.detection.lesson import START_MS, Pupil, run
from tests.portal.answers import store_answers
from usability import services
from usability.detection.explain import explain
from usability.errors import UsabilityError
from usability.models import (
    Classroom,
    DetectorProfile,
    Enrollment,
    FrustrationEvent,
    StudentAccess,
    UsabilityMetric,
)
from usability.portal import why
from usability.selectors.explain import ClassWhy, Recorded, Why
from usability.services.profiles import save_version

pytestmark = pytest.mark.django_db

MOMENT = dt.datetime(2026, 3, 2, 10, 42, tzinfo=dt.UTC)


@pytest.fixture
def lesson(classroom) -> dt.datetime:
    """Store five wrong answers by s-0 within one minute, ten minutes ago, and return the start of that minute."""
    begin = (timezone.now() - dt.timedelta(minutes=10)).replace(second=0, microsecond=0)
    times = [begin + dt.timedelta(seconds=5 + 8 * number) for number in range(5)]
    store_answers(classroom, times, metadata={"item": "8"})
    return begin


def asked(client, classroom, minute: dt.datetime | str | None, student_id: str = "s-0"):
    query = (
        {} if minute is None else {"why": minute if isinstance(minute, str) else f"{minute:%Y-%m-%dT%H:%M}"}
    )
    return client.get(reverse("portal:student", args=[classroom.pk, student_id]), query)


def words_of(found: why.Answers) -> str:
    return " ".join(sentence for one in found.answers for sentence in (one.title, *one.sentences))


def test_why_form_is_shown_without_computing_an_explanation(as_alice, classroom, monkeypatch):
    monkeypatch.setattr("usability.selectors.student_why", None)

    page = asked(as_alice, classroom, None).content.decode()

    assert 'name="why" type="datetime-local"' in page
    assert "At the end" not in page


def test_explanation_shows_the_rules_and_numbers_for_the_minute(as_alice, classroom, lesson):
    answer = asked(as_alice, classroom, lesson)

    page = answer.content.decode()
    assert "5 wrong answers in a row" in page
    assert "Under the rules, it would have interrupted you." in page
    assert "No alert had been stored" in page
    assert "Nothing typed or tapped for a while" in page
    assert "; threshold: " in page
    assert "does not record when alerts were paused" in page
    assert f'value="{lesson:%Y-%m-%dT%H:%M}"' in page


def test_rules_that_are_turned_off_are_named_unless_they_are_off_by_default(
    as_alice, alice, classroom, lesson
):
    off = {"error_streak": {"enabled": False}, "recovered": {"enabled": False}}
    save_version(who=alice, classroom=classroom, changes={"parameters": off})
    DetectorProfile.objects.update(state_at=lesson)

    answer = asked(as_alice, classroom, lesson)

    ((app_name, rules),) = answer.context["why"]["answers"].off.items()
    assert rules == ["Several wrong answers in a row"]
    assert f"Turned off for {app_name}" in answer.text


def test_work_from_before_the_enrolment_is_not_said_to_be_missing(as_alice, classroom, lesson):
    UsabilityMetric.objects.update(classroom=None)

    page = asked(as_alice, classroom, lesson).text

    assert "while the pupil was in no class" in page
    assert "No work had arrived" not in page


def test_student_who_went_on_in_another_app_is_said_to_have_left_only_the_first(as_alice, classroom, lesson):
    store_answers(classroom, [lesson - dt.timedelta(minutes=30)], app_name="warm-up", metric_value=1.0)

    said = words_of(asked(as_alice, classroom, lesson).context["why"]["answers"])

    assert "5 wrong answers in a row" in said
    assert "Not working in warm-up" in said
    assert "assumed the pupil had left that app" in said


def test_student_who_gave_up_is_not_said_to_have_got_going_again(as_alice, classroom, lesson):
    """A streak of wrong answers is forgotten five minutes after the last one, which was at second 37."""
    moment = lesson + dt.timedelta(minutes=5, seconds=45)

    found = asked(as_alice, classroom, f"{moment:%Y-%m-%dT%H:%M:%S}").context["why"]["answers"]

    assert "It was about to end" in words_of(found)
    assert "got going again" not in words_of(found)


def test_why_parameter_accepts_a_time_with_a_utc_offset(as_alice, classroom, lesson):
    page = asked(as_alice, classroom, f"{lesson:%Y-%m-%dT%H:%M}Z").content.decode()

    assert "5 wrong answers in a row" in page


@pytest.mark.parametrize(("second", "sent_as"), [("35", ":35"), ("00", "")])
def test_form_keeps_the_seconds_of_a_link_when_it_is_sent_again(as_alice, classroom, lesson, second, sent_as):
    """A browser leaves out the seconds of a `datetime-local` value if they are zero."""
    minute = f"{lesson:%Y-%m-%dT%H:%M}"
    linked = asked(as_alice, classroom, f"{minute}:{second}Z")
    form = linked.text.partition('id="why"')[2].partition("</form>")[0]
    hidden = dict(re.findall(r'type="hidden" name="(\w+)" value="([^"]*)"', form))

    again = as_alice.get(linked.request["PATH_INFO"], hidden | {"why": minute + sent_as})

    assert f'value="{minute}:{second}"' in form
    assert 'step="1"' in form
    assert again.context["why"]["at"] == lesson.replace(second=int(second))


def test_explanation_for_the_unix_epoch_returns_200(as_alice, classroom):
    assert asked(as_alice, classroom, "1970-01-01T00:00").status_code == 200


def test_page_does_not_call_a_minute_with_deleted_metrics_uneventful(as_alice, classroom):
    page = asked(as_alice, classroom, timezone.now() - dt.timedelta(days=120)).text

    assert "has been deleted" in page
    assert "Nothing stood out" not in page


def test_page_says_that_nothing_stood_out_if_every_rule_was_below_its_threshold(as_alice, classroom, lesson):
    page = asked(as_alice, classroom, f"{lesson:%Y-%m-%dT%H:%M}:10Z").text

    assert "Nothing stood out" in page


def test_page_does_not_claim_that_a_rule_that_is_off_was_below_its_threshold(as_alice, classroom, lesson):
    parameters = {"detectors": {"error_streak": {"enabled": False}}}
    save_version(who=None, classroom=classroom, changes={"parameters": parameters})
    DetectorProfile.objects.update(state_at=lesson)

    page = asked(as_alice, classroom, f"{lesson:%Y-%m-%dT%H:%M}:25Z").text

    assert "every rule that is turned on was below its threshold" in page


def test_current_minute_can_be_explained(as_alice, classroom, lesson):
    page = asked(as_alice, classroom, timezone.now()).content.decode()

    assert 'id="why-error"' not in page


def test_explanation_of_the_current_minute_mentions_an_active_pause(as_alice, classroom, lesson):
    Classroom.objects.filter(pk=classroom.pk).update(paused_until=timezone.now() + dt.timedelta(minutes=5))

    page = asked(as_alice, classroom, timezone.now()).content.decode()

    assert "The class’s alerts are paused" in page


@pytest.mark.parametrize("text", ["", "10:42", "tomorrow", "2026-13-40T99:99", "0001-01-01T00:00"])
def test_invalid_minute_shows_a_field_error(as_alice, classroom, text):
    page = asked(as_alice, classroom, text).content.decode()

    assert 'aria-invalid="true"' in page
    assert "Enter a date and time" in page


def test_future_minute_shows_a_field_error(as_alice, classroom):
    page = asked(as_alice, classroom, timezone.now() + dt.timedelta(minutes=5)).content.decode()

    assert "is in the future" in page


def test_overloaded_explanation_shows_a_retry_message_on_a_200_page(as_alice, classroom, monkeypatch):
    def too_long(*_args, **_kwargs):
        raise UsabilityError("overloaded", "too long")

    monkeypatch.setattr("usability.selectors.student_why", too_long)

    answer = asked(as_alice, classroom, timezone.now())

    assert answer.status_code == 200
    assert "Try again in a minute" in answer.content.decode()


def test_replay_that_takes_too_long_does_not_promise_that_waiting_helps(
    as_alice, classroom, lesson, monkeypatch
):
    monkeypatch.setattr("usability.selectors.explain.FOLD_LIMIT_S", -1.0)

    page = asked(as_alice, classroom, lesson).content.decode()

    assert "an app sent too much" in page
    assert "Try again in a minute" not in page


def test_explanation_is_recorded_in_the_access_log(as_alice, alice, as_charlie, classroom, lesson):
    asked(as_alice, classroom, lesson)
    assert asked(as_charlie, classroom, lesson).status_code == 404

    looks = StudentAccess.objects.order_by("id").values_list("user", "student_id", "action")
    assert list(looks) == [(alice.pk, "s-0", "view_timeline"), (alice.pk, "s-0", "view_explanation")]


@pytest.mark.parametrize("may_operate", [True, False])
def test_admin_event_page_links_to_the_explanation_only_for_operators(
    classroom, client, django_user_model, may_operate
):
    clerk = django_user_model.objects.create_user("clerk", is_staff=True)
    codenames = ["view_frustrationevent", *(["operate"] if may_operate else [])]
    clerk.user_permissions.set(Permission.objects.filter(codename__in=codenames))
    client.force_login(clerk)
    event = services.record_event(
        student_id="s-0",
        app_name="fractions-lab",
        event_type="accuracy",
        severity="high",
        details={},
        detected_at=timezone.now(),
    )
    FrustrationEvent.objects.filter(pk=event.pk).update(classroom=classroom)

    page = client.get(reverse("admin:usability_frustrationevent_change", args=[event.pk])).content.decode()

    link = reverse("portal:student", args=[classroom.pk, "s-0"])
    assert "fractions-lab" in page
    assert (f"{link}?why=" in page) == may_operate


def test_admin_link_explains_a_signal_that_was_stored_late_and_ended_within_its_minute(
    classroom, admin_client, lesson
):
    UsabilityMetric.objects.filter(timestamp__gt=lesson + dt.timedelta(seconds=35)).update(metric_value=1.0)
    event = FrustrationEvent.objects.create(
        student_id="s-0",
        classroom=classroom,
        app_name="fractions-lab",
        event_type="accuracy",
        severity="high",
        details={"opened_at": f"{lesson:%Y-%m-%dT%H:%M}:30Z"},
        detected_at=lesson,
        ended_at=lesson + dt.timedelta(seconds=37),
    )
    page = admin_client.get(reverse("admin:usability_frustrationevent_change", args=[event.pk])).text

    explanation = admin_client.get(re.search(r'href="([^"]+)">Explain this signal', page)[1]).text

    assert "4 wrong answers in a row" in explanation
    assert f"{lesson:%H:%M}:31" in explanation


def test_admin_event_page_has_no_link_for_a_reference_signal(classroom, admin_client):
    event = FrustrationEvent.objects.create(
        student_id="s-0", classroom=classroom, event_type="reference", severity="low", detected_at=MOMENT
    )

    page = admin_client.get(reverse("admin:usability_frustrationevent_change", args=[event.pk])).text

    assert "Explain this signal" not in page


def test_explanation_works_after_the_student_has_left_the_class(classroom, admin_client, lesson):
    Enrollment.objects.filter(student_id="s-0").update(ended_on=timezone.now().date())

    page = asked(admin_client, classroom, lesson)

    assert page.status_code == 200
    assert "5 wrong answers in a row" in page.content.decode()


def test_work_in_the_class_is_explained_although_the_enrollment_was_ended_with_an_earlier_date(
    classroom, admin_client, lesson
):
    Enrollment.objects.filter(student_id="s-0").update(ended_on=lesson.date() - dt.timedelta(days=2))

    page = asked(admin_client, classroom, lesson).text

    assert "had left this class" not in page
    assert "it would have interrupted you" in page


def test_minute_after_the_student_left_the_class_is_explained_as_such(classroom, admin_client, lesson):
    Enrollment.objects.filter(student_id="s-0").update(ended_on=lesson.date() - dt.timedelta(days=2))

    page = asked(admin_client, classroom, lesson - dt.timedelta(days=1))

    assert "had left this class" in page.content.decode()


# ---------------------------------------------------------------- words


def explained(status: str, **changed) -> why.Answers:
    fields = {
        "status": status,
        "app_name": "maths",
        "family": "accuracy",
        "detector": "error_streak",
        "held_back": "",
        "since": MOMENT,
        "until": MOMENT + dt.timedelta(seconds=25),
        "reason": "3 wrong answers in a row",
        "numbers": {},
        "thresholds": {},
        **changed,
    }
    found = ClassWhy(uuid.uuid4(), MOMENT, 1, (), (), (Why(**fields),))
    return why.answers_of(found)


@pytest.mark.parametrize(
    ("status", "held_back", "said"),
    [
        ("interrupted", "", "would have interrupted you. It began at 10:42:00."),
        ("listed", "budget", "alert budget was used up"),
        ("listed", "quiet_hours", "It came during quiet hours"),
        ("listed", "snoozed", "snoozed"),
        ("listed", "paused", "The class’s alerts were paused"),
        ("listed", "class_card", "one class card"),
        ("listed", "info", "marked Low, and a Low signal never interrupts"),
        ("listed", "already_told", "already been alerted"),
        ("listed", "", "would have been in the list"),
        ("delayed", "", "only later, so it was not on your screen yet. It began at 10:42:00."),
        ("held", "", "not lasted long enough yet. It would have appeared at 10:42:25"),
        ("cooldown", "", "held back until 10:42:25"),
        ("closing", "", "about to end, at 10:42:25"),
        ("lull", "", "Most of the class had stopped"),
        ("gone", "", "No activity after 10:42:00"),
        ("unknown", "", "had not started, was offline, or was working on paper or in another class"),
    ],
)
def test_every_status_and_held_back_reason_has_a_sentence(status, held_back, said):
    assert said in words_of(explained(status, held_back=held_back))


def test_another_lesson_is_mentioned_once_however_many_apps_the_student_used():
    in_apps = tuple(Why("elsewhere", app, "", "", "", MOMENT, None, "", {}, {}) for app in ("one", "two"))

    found = why.answers_of(ClassWhy(uuid.uuid4(), MOMENT, 0, (), (), in_apps))

    assert [one.title for one in found.answers] == ["In another lesson"]


def test_minute_with_deleted_metrics_gives_no_guessed_answer():
    unknown = Why("unknown", "", "", "", "", None, None, "", {}, {})

    found = why.answers_of(ClassWhy(uuid.uuid4(), MOMENT, 0, (), ("deleted_rows",), (unknown,)))

    assert found.answers == ()
    assert "has been deleted" in found.not_known[0]


def test_minute_whose_metrics_came_too_late_does_not_say_that_nothing_arrived():
    unknown = Why("unknown", "", "", "", "", None, None, "", {}, {})

    found = why.answers_of(ClassWhy(uuid.uuid4(), MOMENT, 0, (), ("ignored_rows",), (unknown,)))

    assert found.answers == ()
    assert "too late" in found.not_known[0]


def test_explanation_mentions_the_stored_alert_and_its_dismissal():
    recorded = Recorded(uuid.uuid4(), MOMENT, interrupted=False, held_back="budget", closed_as="dismissed")

    said = words_of(explained("listed", held_back="budget", recorded=recorded))

    assert "was in the list, but did not interrupt" in said
    assert "Stored as an alert at 10:42:00." in said
    assert "not a problem" in said


@pytest.mark.parametrize("is_last_wording", [True, False])
def test_reason_from_a_stored_alert_is_not_passed_off_as_that_of_the_moment(is_last_wording):
    said = words_of(explained("listed", is_last_wording=is_last_wording))

    assert ("perhaps later: 3 wrong answers in a row" in said) == is_last_wording


def test_only_a_stored_alert_is_said_to_have_interrupted():
    recorded = Recorded(uuid.uuid4(), MOMENT, interrupted=True, held_back="", closed_as="")

    assert "It interrupted you. It began at 10:42:00." in words_of(
        explained("interrupted", recorded=recorded)
    )
    assert "It interrupted" not in words_of(explained("interrupted"))


def test_reference_signals_are_omitted_from_explanations():
    assert explained("listed", family="reference", held_back="comparison").answers == ()


def below_after(pupil: Pupil) -> dict[str, str]:
    """Return the page's sentence for each rule below its threshold, ten seconds after the last observation."""
    until_s = (pupil.observations[-1].at_ms - START_MS) / 1000 + 10
    state, _ = run(pupil, until_s=until_s)
    return {
        one.detector: explained(
            "below", detector=one.detector, numbers=one.evidence.numbers, thresholds=one.evidence.thresholds
        )
        .below[0]
        .found
        for one in explain(state, pupil.student_id, now_ms=START_MS + round(until_s * 1000))
        if one.status == "below"
    }


def test_each_below_threshold_sentence_is_filled_with_its_numbers():
    pupil = Pupil().does(1, "hint")
    for click in ("dead_click", "error_click", "rage_click"):
        pupil.does(395, click)
    for at_s in range(2, 400, 5):
        pupil.does(at_s, "keypress", 20)
    pupil.answers("++-++-++-++-++-", every_s=26).does(399, "answer", 0, skill="ratios")
    pupil.observations.sort(key=lambda one: one.at_ms)

    found = below_after(pupil)

    assert found.keys() == why.BELOW.keys()
    for name, sentence in why.BELOW.items():
        assert re.fullmatch(re.sub(r"%\(\w+\)s", "[0-9.]+", str(sentence)), found[name])


@pytest.mark.parametrize(
    ("marks", "rule", "said"),
    [
        ("----", "low_recent_success", "0 of the last 4 right"),
        ("----", "hint_avoid", "the app may have none"),
        ("----", "pace_drop", "needs 8 answers to learn the usual pace; 3 so far"),
        ("----", "correction_burst", "needs 6 half minutes of typing to learn what is usual; 0 so far"),
        ("---+", "idle", "no item was open"),
        ("+++-+-+-+-+-", "wheel_spinning", "already three right in a row on this skill"),
        ("+++-+-", "wheel_spin_risk", "already three right in a row on this skill"),
    ],
)
def test_rule_below_its_threshold_gives_the_actual_reason(marks, rule, said):
    assert said in below_after(Pupil().answers(marks, item="7", skill="ratios"))[rule]


def test_rule_without_a_sentence_falls_back_to_its_raw_numbers():
    found = explained("below", detector="brand_new", numbers={"odd_things": 2.0}, thresholds={"most": 3.0})

    assert found.below[0].found == "odd things 2; thresholds: most 3"
