"""A teacher's actions on an alert card and their undo, both without JavaScript and through htmx."""

import re
from datetime import timedelta
from zoneinfo import ZoneInfo

import pytest
from django.test import Client
from django.urls import reverse
from django.utils import timezone

from tests.portal.test_pages import at_work
from usability import services
from usability.models import Classroom, ClassroomTeacher, Intervention
from usability.portal.views import ALSO_MAX

pytestmark = pytest.mark.django_db
HTMX = {"HX-Request": "true"}


def tap(client, classroom, alert, verb, **more):
    return client.post(reverse("portal:act", args=[classroom.pk, alert.pk, verb]), more, headers=HTMX)


def state_of(alert):
    alert.refresh_from_db()
    return alert.state


def test_on_my_way_is_seen_by_co_teachers(as_alice, classroom, alert, bob, client):
    answer = tap(as_alice, classroom, alert, "on-my-way")
    client.force_login(bob)
    page = client.get(reverse("portal:live", args=[classroom.pk])).content.decode()

    assert answer.status_code == 200
    assert "You are on your way to" in answer.content.decode()
    assert state_of(alert) == "helping"
    assert "On the way: Alice" in page


@pytest.mark.parametrize(("name", "pupil"), [("live", ()), ("student", ("s-0",))])
def test_not_now_is_offered_to_who_is_on_the_way_alone(as_alice, alice, bob, classroom, alert, name, pupil):
    def is_offered_after(who):
        services.on_my_way(alert.pk, who=who)
        page = as_alice.get(reverse(f"portal:{name}", args=[classroom.pk, *pupil]))
        services.undo(alert.pk, who=who)
        return "Not now" in page.content.decode()

    assert is_offered_after(alice)
    assert not is_offered_after(bob)


def test_who_comes_second_is_told_who_is_on_the_way(as_alice, classroom, alert, bob):
    services.on_my_way(alert.pk, who=bob)

    toast = tap(as_alice, classroom, alert, "on-my-way").content.decode()

    assert "Bob is on the way to Bartek W. already" in toast
    assert "undo" not in toast


def test_i_helped_notes_how(as_alice, classroom, alert):
    tap(as_alice, classroom, alert, "helped", kind="explained")

    assert state_of(alert) == "resolved"
    assert Intervention.objects.get(alert=alert).kind == "explained"


def test_not_a_problem_is_kept_as_a_label(as_alice, classroom, alert):
    tap(as_alice, classroom, alert, "dismiss")

    assert state_of(alert) == "dismissed"


def test_a_snoozed_card_leaves_the_list(as_alice, classroom, alert):
    tap(as_alice, classroom, alert, "snooze")
    fragment = as_alice.get(reverse("portal:live-fragment", args=[classroom.pk])).content.decode()

    assert f'data-card="{alert.student_id}"' not in fragment
    assert "Snoozed: Bartek W." in fragment


def test_snoozed_student_is_counted_as_snoozed_and_not_as_working(as_alice, classroom, alert):
    for student_id in ("s-0", "s-1"):
        at_work(student_id, classroom)

    tap(as_alice, classroom, alert, "snooze")

    page = live(as_alice, classroom)
    assert "<dt>working</dt><dd>1</dd>" in page
    assert "<dt>snoozed</dt><dd>1</dd>" in page
    assert "1 of 3 are working" in page
    assert "seat B3, snoozed" in page
    assert "I helped Noor A." in page
    assert "I helped Bartek W." not in page


def test_snoozed_student_with_a_new_signal_is_counted_under_that_signal(as_alice, classroom, alert, other):
    tap(as_alice, classroom, alert, "snooze")

    page = live(as_alice, classroom)
    assert "<dt>rising</dt><dd>1</dd>" in page
    assert "<dt>snoozed</dt>" not in page


def test_undo_puts_it_back(as_alice, classroom, alert):
    tap(as_alice, classroom, alert, "dismiss")

    tap(as_alice, classroom, alert, "undo")

    assert state_of(alert) == "new"


def test_what_a_co_teacher_has_closed_is_told_by_the_school_s_clock(as_alice, classroom, alert, bob):
    classroom.school.time_zone = "Pacific/Auckland"
    classroom.school.save()
    closed = services.dismiss_alert(alert.pk, who=bob)

    answer = tap(as_alice, classroom, alert, "on-my-way")

    since = closed.closed_at.astimezone(ZoneInfo("Pacific/Auckland"))
    assert (answer.status_code, answer["X-Toast"]) == (
        409,
        f"The alert was already dismissed at {since:%H:%M %Z}.",
    )


def test_without_script_it_comes_back_to_the_page(as_alice, classroom, alert):
    answer = as_alice.post(reverse("portal:act", args=[classroom.pk, alert.pk, "on-my-way"]))

    assert answer.status_code == 302
    assert answer["Location"] == reverse("portal:live", args=[classroom.pk])


def test_somebody_elses_alert_is_not_found_and_unchanged(as_charlie, classroom, alert):
    assert tap(as_charlie, classroom, alert, "dismiss").status_code == 404
    assert state_of(alert) == "new"


def test_an_unknown_verb_is_not_found(as_alice, classroom, alert):
    assert tap(as_alice, classroom, alert, "promote").status_code == 404


def test_a_lesson_is_begun_by_a_form_of_its_own_teachers_alone(alice, charlie, classroom):
    where = reverse("portal:lesson", args=[classroom.pk])
    forged, stranger = Client(enforce_csrf_checks=True), Client()
    forged.force_login(alice)
    stranger.force_login(charlie)

    answers = [forged.post(where), forged.get(where), stranger.post(where), Client().post(where)]

    classroom.refresh_from_db()
    assert [answer.status_code for answer in answers] == [403, 405, 404, 302]
    assert classroom.lesson_begun_at is None


def test_pause_lets_alerts_rest_and_resume_wakes_them(as_alice, classroom):
    where = reverse("portal:pause", args=[classroom.pk])

    as_alice.post(where, {"minutes": "10"})
    classroom.refresh_from_db()
    paused = classroom.paused_until
    as_alice.post(where, {"minutes": "0"})
    classroom.refresh_from_db()

    assert paused is not None
    assert classroom.paused_until is None or classroom.paused_until < paused


@pytest.mark.parametrize("minutes", ["", "-5", "ten", "9" * 5_000])
def test_a_pause_of_what_is_no_number_of_minutes_is_none(as_alice, classroom, minutes):
    answer = as_alice.post(reverse("portal:pause", args=[classroom.pk]), {"minutes": minutes})

    classroom.refresh_from_db()
    assert answer.status_code == 302
    assert classroom.paused_until is None


def test_a_theme_is_remembered_and_a_foreign_address_is_not_followed(client):
    answer = client.post("/theme/", {"theme": "dark", "next": "https://elsewhere.example/"})

    assert answer["Location"] == "/"
    assert answer.cookies["theme"].value == "dark"


def test_the_menu_marks_the_theme_that_is_chosen(as_alice):
    as_alice.post("/theme/", {"theme": "dark"})

    page = as_alice.get("/").text

    assert re.findall(r'name="theme" value="(\w+)" aria-current', page) == ["dark"]


@pytest.fixture
def other(classroom):
    """Another signal about the pupil of `alert`."""
    return services.raise_alert(
        classroom=classroom,
        student_id="s-0",
        app_name="fractions-lab",
        alert_type="typing",
        severity="warning",
        details={"reason": "46 % of key presses are corrections, usual 9–18 %"},
    )


def live(client, classroom):
    return client.get(reverse("portal:live-fragment", args=[classroom.pk])).content.decode()


def test_a_pupil_with_two_signals_has_one_card_with_both_reasons(as_alice, classroom, alert, other):
    page = live(as_alice, classroom)

    assert page.count("data-card=") == 1
    assert "5 wrong answers in a row on item 8" in page
    assert "46 % of key presses are corrections" in page


def test_the_card_is_another_once_either_signal_changes(as_alice, bob, classroom, alert, other):
    def version():
        return live(as_alice, classroom).partition('data-version="')[2].partition('"')[0]

    before = version()
    services.acknowledge_alert(other.pk, who=bob)

    assert version() != before


@pytest.mark.parametrize(
    ("verb", "states"),
    [
        ("on-my-way", ("helping", "helping")),
        ("helped", ("resolved", "resolved")),
        ("dismiss", ("dismissed", "dismissed")),
    ],
)
def test_a_tap_is_about_all_that_the_card_says_and_so_is_its_undo(
    as_alice, classroom, alert, other, verb, states
):
    toast = tap(as_alice, classroom, alert, verb, also=[other.pk]).content.decode()
    after = state_of(alert), state_of(other)
    tap(as_alice, classroom, alert, "undo", also=[other.pk])

    assert after == states
    assert f'name="also" value="{other.pk}"' in toast
    assert (state_of(alert), state_of(other)) == ("new", "new")


def test_a_snoozed_card_wakes_whole(as_alice, classroom, alert, other):
    tap(as_alice, classroom, alert, "snooze", also=[other.pk])
    asleep = live(as_alice, classroom)
    tap(as_alice, classroom, alert, "undo", also=[other.pk])

    assert "data-card=" not in asleep
    assert "46 % of key presses are corrections" in live(as_alice, classroom)


def test_a_tap_is_about_no_more_alerts_than_a_card_can_say(as_alice, classroom, alert, other):
    tap(as_alice, classroom, alert, "dismiss", also=[alert.pk] * ALSO_MAX + [other.pk])

    assert (state_of(alert), state_of(other)) == ("dismissed", "new")


def test_one_visit_is_one_help_however_many_signals_it_was_about(as_alice, classroom, alert, other):
    tap(as_alice, classroom, alert, "helped", kind="explained", also=[other.pk])

    assert Intervention.objects.get().alert_id == alert.pk


def test_a_signal_that_came_in_since_the_card_was_drawn_stays(as_alice, classroom, alert, other):
    tap(as_alice, classroom, alert, "dismiss")

    assert (state_of(alert), state_of(other)) == ("dismissed", "new")


def test_a_signal_that_ended_meanwhile_does_not_hold_up_the_other(as_alice, bob, classroom, alert, other):
    services.resolve_alert(alert.pk, who=bob)

    answer = tap(as_alice, classroom, alert, "on-my-way", also=[other.pk])

    assert (state_of(alert), state_of(other)) == ("resolved", "helping")
    assert reverse("portal:act", args=[classroom.pk, other.pk, "undo"]) in answer.content.decode()


def test_undo_leaves_what_the_tap_did_not_change(as_alice, classroom, alert, other):
    tap(as_alice, classroom, other, "on-my-way")

    toast = tap(as_alice, classroom, alert, "on-my-way", also=[other.pk]).content.decode()

    assert reverse("portal:act", args=[classroom.pk, alert.pk, "undo"]) in toast
    assert str(other.pk) not in toast


def test_a_tap_is_about_one_pupil(as_alice, classroom, alert):
    neighbour = services.raise_alert(
        classroom=classroom,
        student_id="s-1",
        app_name="fractions-lab",
        alert_type="typing",
        severity="warning",
        details={},
    )

    assert tap(as_alice, classroom, alert, "dismiss", also=[neighbour.pk]).status_code == 404
    assert (state_of(alert), state_of(neighbour)) == ("new", "new")


def test_a_hand_comes_before_what_is_under_way_and_good_news_after_all_else(
    as_alice, alice, classroom, alert, other
):
    services.on_my_way(alert.pk, who=alice)
    on_the_way = live(as_alice, classroom)
    news = {"reason": "8 of the last 10 answers right again", "family": "recovery"}
    for kind, details in (("recovered", news), ("help", {"reason": "Asked for help on item 8"})):
        services.raise_alert(
            classroom=classroom,
            student_id="s-0",
            app_name="fractions-lab",
            alert_type=kind,
            severity="info",
            details=details,
        )
    page = live(as_alice, classroom)

    assert "On the way: Alice" in on_the_way
    assert page.count("data-card=") == 1
    assert "signal-help " in page
    assert "right again" not in page


def test_a_help_card_says_what_the_pupil_was_working_on(as_alice, classroom):
    services.raise_alert(
        classroom=classroom,
        student_id="s-0",
        app_name="fractions-lab",
        alert_type="help",
        severity="critical",
        details={"reason": "Asked for help 2 times on item 8"},
    )

    assert ">Asked for help 2 times on item 8. The pupil’s screen says" in live(as_alice, classroom)


def test_the_page_of_a_pupil_acts_on_a_signal_from_another_class_of_the_teacher(
    as_alice, alice, classroom, alert
):
    club = Classroom.objects.create(school=classroom.school, name="Maths club")
    ClassroomTeacher.objects.create(classroom=club, user=alice)

    tap(as_alice, club, alert, "on-my-way")

    assert state_of(alert) == "helping"


def test_the_page_of_a_pupil_says_all_there_is_in_one_note(as_alice, classroom, alert, other):
    page = as_alice.get(reverse("portal:student", args=[classroom.pk, "s-0"])).content.decode()

    assert page.count("Struggle signal for") == 1
    assert "46 % of key presses are corrections" in page
    assert page.count(f'name="also" value="{other.pk}"') == page.count("/alerts/") // 2


@pytest.mark.parametrize(
    ("alert_type", "family", "reason", "words"),
    [
        ("recovered", "recovery", "8 of the last 10 answers right again", "Back on track"),
        ("help", "help", "Asked for help", r"Hand up for \d+\ss"),
    ],
)
def test_good_news_or_a_raised_hand_on_the_page_of_a_pupil_is_no_struggle(
    as_alice, classroom, alert_type, family, reason, words
):
    services.raise_alert(
        classroom=classroom,
        student_id="s-0",
        app_name="fractions-lab",
        alert_type=alert_type,
        severity="info",
        details={"reason": reason, "family": family},
    )

    page = as_alice.get(reverse("portal:student", args=[classroom.pk, "s-0"])).content.decode()

    assert re.search(f"{words}: {reason}", page)
    assert "Struggle signal for" not in page


def test_a_tap_after_the_login_is_over_loads_the_page_anew(client, classroom, alert):
    answer = tap(client, classroom, alert, "on-my-way")

    assert answer.status_code == 401
    assert answer["HX-Refresh"] == "true"
    assert state_of(alert) == "new"


def test_a_form_sent_after_the_login_is_over_leads_back_to_its_page(client, classroom):
    page = reverse("portal:live", args=[classroom.pk])

    answer = client.post(
        reverse("portal:pause", args=[classroom.pk]),
        {"minutes": "10"},
        headers={"Referer": f"http://testserver{page}"},
    )

    assert answer["Location"] == f"/sign-in/?next={page}"


def test_a_tap_on_a_class_that_is_no_longer_mine_loads_the_page_anew(as_charlie, classroom, alert):
    answer = tap(as_charlie, classroom, alert, "on-my-way")

    assert answer.status_code == 404
    assert answer["HX-Refresh"] == "true"
    assert state_of(alert) == "new"


def form_with(page, words):
    """Address and fields of the form whose button says so, for `client.post`."""
    form = next(one for one in page.split("<form")[1:] if f"{words}</button></form>" in one)
    fields = {}
    for name, value in re.findall(r'name="(\w+)" value="([^"]*)"', form.partition("</form>")[0]):
        fields.setdefault(name, []).append(value)
    return re.search(r'action="([^"]+)"', form)[1], fields


@pytest.mark.parametrize("verb", ["helped", "dismiss", "snooze"])
def test_an_undo_that_is_sent_again_leaves_the_step_before(as_alice, classroom, alert, other, verb):
    tap(as_alice, classroom, alert, "on-my-way", also=[other.pk])
    undo = form_with(tap(as_alice, classroom, alert, verb, also=[other.pk]).content.decode(), "Undo")

    answers = [as_alice.post(*undo, headers=HTMX) for _ in range(2)]

    assert all("Undone" in one.content.decode() for one in answers)
    assert (state_of(alert), state_of(other), alert.snoozed_until) == ("helping", "helping", None)


def test_an_undo_that_is_too_late_for_a_snooze_leaves_the_visit(as_alice, classroom, alert, monkeypatch):
    tap(as_alice, classroom, alert, "on-my-way")
    undo = form_with(tap(as_alice, classroom, alert, "snooze").content.decode(), "Undo")
    later = timezone.now() + timedelta(minutes=1)
    monkeypatch.setattr(timezone, "now", lambda: later)

    answer = as_alice.post(*undo, headers=HTMX)

    assert (answer.status_code, state_of(alert)) == (409, "helping")


def test_a_snooze_that_was_sent_twice_is_undone_at_once(as_alice, classroom, alert):
    snooze = form_with(live(as_alice, classroom), "Snooze 10 min")
    as_alice.post(*snooze, headers=HTMX)
    undo = form_with(as_alice.post(*snooze, headers=HTMX).content.decode(), "Undo")

    as_alice.post(*undo, headers=HTMX)

    assert "Snoozed: Bartek W." not in live(as_alice, classroom)
    assert not classroom.enrollments.exclude(snoozed_until=None).exists()


def test_not_now_that_is_sent_again_is_done(as_alice, classroom, alert):
    tap(as_alice, classroom, alert, "on-my-way")
    not_now = form_with(live(as_alice, classroom), "Not now")

    answers = [as_alice.post(*not_now, headers=HTMX).status_code for _ in range(2)]

    assert (answers, state_of(alert)) == ([200, 200], "new")


def test_help_that_is_sent_again_after_a_co_teachers_counts_once(as_alice, alice, bob, classroom, alert):
    address, fields = form_with(live(as_alice, classroom), "Something else")
    as_alice.post(address, fields, headers=HTMX)
    services.helped(alert.pk, who=bob, category="hinted")

    as_alice.post(address, fields, headers=HTMX)

    assert [one.teacher for one in Intervention.objects.order_by("at")] == [alice, bob]


def test_the_undo_of_a_tap_that_was_sent_again_leaves_an_earlier_visit(as_alice, classroom, alert, other):
    tap(as_alice, classroom, other, "on-my-way")
    other.refresh_from_db()
    seen = f"{alert.seq}.{other.seq}"
    toasts = [tap(as_alice, classroom, alert, "on-my-way", also=other.pk, seen=seen) for _ in range(2)]

    as_alice.post(*form_with(toasts[1].content.decode(), "Undo"), headers=HTMX)

    assert (state_of(alert), state_of(other)) == ("new", "helping")


def test_not_now_that_comes_late_leaves_a_later_visit(as_alice, classroom, alert):
    tap(as_alice, classroom, alert, "on-my-way")
    not_now = form_with(live(as_alice, classroom), "Not now")
    as_alice.post(*not_now, headers=HTMX)
    tap(as_alice, classroom, alert, "on-my-way")

    as_alice.post(*not_now, headers=HTMX)

    assert state_of(alert) == "helping"


def test_who_finds_it_done_by_a_co_teacher_is_offered_no_undo(as_alice, bob, classroom, alert):
    services.dismiss_alert(alert.pk, who=bob)

    assert "Undo" not in tap(as_alice, classroom, alert, "dismiss").content.decode()
