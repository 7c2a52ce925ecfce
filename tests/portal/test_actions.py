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
from usability.models import Classroom, ClassroomTeacher, Intervention, Student
from usability.portal.views import ALSO_MAX

pytestmark = pytest.mark.django_db
HTMX = {"HX-Request": "true"}


def tap(client, classroom, alert, verb, **more):
    return client.post(reverse("portal:act", args=[classroom.pk, alert.pk, verb]), more, headers=HTMX)


def snoozed_line(classroom):
    return f'Snoozed: <a href="{reverse("portal:student", args=[classroom.pk, "s-0"])}">Bartek W.</a>'


def state_of(alert):
    alert.refresh_from_db()
    return alert.state


@pytest.mark.parametrize("verb", ["dismiss", "helped"])
def test_toasts_of_a_double_tap_and_its_undo_are_about_the_same_card(as_alice, classroom, alert, verb):
    """The page keeps one toast per card."""
    toasts = [tap(as_alice, classroom, alert, one, seen=alert.seq) for one in (verb, verb, "undo")]

    assert [re.findall(r'data-about="(.*?)"', one.content.decode()) for one in toasts] == [["s-0"]] * 3


def test_name_that_is_written_right_to_left_is_isolated_in_a_toast(as_alice, classroom, alert):
    Student.objects.filter(student_id="s-0").update(display_name="נועה כהן")

    toast = tap(as_alice, classroom, alert, "snooze", seen=alert.seq).text

    assert "10 min: \N{FIRST STRONG ISOLATE}נועה כהן\N{POP DIRECTIONAL ISOLATE}<" in toast


@pytest.mark.parametrize(
    ("verb", "sentence"),
    [
        ("snooze", "Snoozed for 10 min: the Whole class card"),
        ("dismiss", "Noted as not a problem: the Whole class card"),
        ("on-my-way", "You are on your way to the class"),
        ("helped", "Noted: you helped the class"),
    ],
)
def test_toast_of_a_class_card_names_the_class_only_for_a_visit(
    as_alice, classroom, class_card, verb, sentence
):
    assert sentence in tap(as_alice, classroom, class_card, verb).text


def test_on_my_way_is_visible_to_co_teachers(as_alice, classroom, alert, bob, client):
    answer = tap(as_alice, classroom, alert, "on-my-way")
    client.force_login(bob)
    page = client.get(reverse("portal:live", args=[classroom.pk])).content.decode()

    assert answer.status_code == 200
    assert "You are on your way to" in answer.content.decode()
    assert state_of(alert) == "helping"
    assert "On the way: Alice" in page


@pytest.mark.parametrize(("name", "pupil"), [("live", ()), ("student", ("s-0",))])
def test_helper_whose_name_is_written_right_to_left_is_isolated_and_escaped_once(
    as_alice, alice, classroom, alert, name, pupil
):
    alice.first_name, alice.last_name = "ג'ני", ""
    alice.save()
    tap(as_alice, classroom, alert, "on-my-way")

    page = as_alice.get(reverse(f"portal:{name}", args=[classroom.pk, *pupil])).text

    assert "On the way: \N{FIRST STRONG ISOLATE}ג&#x27;ני\N{POP DIRECTIONAL ISOLATE}" in page


@pytest.mark.parametrize(("name", "pupil"), [("live", ()), ("student", ("s-0",))])
def test_not_now_is_offered_only_to_the_teacher_on_the_way(
    as_alice, alice, bob, classroom, alert, name, pupil
):
    def is_offered_after(who):
        services.on_my_way(alert.pk, who=who)
        page = as_alice.get(reverse(f"portal:{name}", args=[classroom.pk, *pupil]))
        services.undo(alert.pk, who=who)
        return "Not now" in page.content.decode()

    assert is_offered_after(alice)
    assert not is_offered_after(bob)


def test_second_on_my_way_names_the_first_teacher_and_offers_no_undo(as_alice, classroom, alert, bob):
    services.on_my_way(alert.pk, who=bob)

    toast = tap(as_alice, classroom, alert, "on-my-way").content.decode()

    assert "Bob is already on the way to Bartek W." in toast
    assert "undo" not in toast


def test_nobody_is_said_to_be_on_the_way_to_a_signal_that_has_ended(as_alice, classroom, alert, bob):
    services.on_my_way(alert.pk, who=bob)
    services.expire_alerts(now=timezone.now() + timedelta(hours=2))

    answer = tap(as_alice, classroom, alert, "on-my-way", seen=alert.seq)

    assert "on the way" not in answer.text
    assert "already expired" in answer["X-Toast"]


def test_i_helped_resolves_the_alert_and_records_the_kind_of_help(as_alice, classroom, alert):
    tap(as_alice, classroom, alert, "helped", kind="explained")

    assert state_of(alert) == "resolved"
    assert Intervention.objects.get(alert=alert).kind == "explained"


def test_not_a_problem_marks_the_alert_as_dismissed(as_alice, classroom, alert):
    tap(as_alice, classroom, alert, "dismiss")

    assert state_of(alert) == "dismissed"


def test_snoozed_card_moves_from_the_list_to_the_snoozed_line(as_alice, classroom, alert):
    tap(as_alice, classroom, alert, "snooze")
    fragment = as_alice.get(reverse("portal:live-fragment", args=[classroom.pk])).content.decode()

    assert f'data-card="{alert.student_id}"' not in fragment
    assert snoozed_line(classroom) in fragment


def test_student_page_says_until_when_a_card_is_snoozed(as_alice, classroom, alert):
    address = reverse("portal:student", args=[classroom.pk, "s-0"])
    assert "Snoozed until" not in as_alice.get(address).text

    tap(as_alice, classroom, alert, "snooze")

    alert.refresh_from_db()
    until = alert.snoozed_until.astimezone(ZoneInfo(classroom.school.time_zone))
    assert f"Snoozed until {until:%H:%M}" in as_alice.get(address).text


def test_student_page_does_not_mention_a_snooze_that_is_over(as_alice, classroom, alert):
    alert.snoozed_until = timezone.now() - timedelta(minutes=1)
    alert.save(update_fields=["snoozed_until"])

    assert "Snoozed until" not in as_alice.get(reverse("portal:student", args=[classroom.pk, "s-0"])).text


def test_list_with_only_snoozed_students_does_not_say_no_signals(as_alice, classroom, alert):
    at_work("s-0", classroom)

    tap(as_alice, classroom, alert, "snooze")

    page = live(as_alice, classroom)
    assert "<h3>All signals are snoozed</h3>" in page
    assert "No signals" not in page


def test_snoozed_student_is_counted_as_snoozed_and_not_as_working(as_alice, classroom, alert):
    for student_id in ("s-0", "s-1"):
        at_work(student_id, classroom)

    tap(as_alice, classroom, alert, "snooze")

    page = live(as_alice, classroom)
    assert "<dt>working</dt><dd>1</dd>" in page
    assert "<dt>snoozed</dt><dd>1</dd>" in page
    assert "2 of 3 are working" in page
    assert "seat B3, snoozed" in page
    assert "I helped Noor A." in page
    assert "I helped Bartek W." not in page


def test_snoozed_student_with_a_new_signal_is_counted_under_that_signal(as_alice, classroom, alert, other):
    tap(as_alice, classroom, alert, "snooze")

    page = live(as_alice, classroom)
    assert "<dt>rising</dt><dd>1</dd>" in page
    assert "<dt>snoozed</dt>" not in page


def test_undo_reopens_a_dismissed_alert(as_alice, classroom, alert):
    tap(as_alice, classroom, alert, "dismiss")

    tap(as_alice, classroom, alert, "undo")

    assert state_of(alert) == "new"


def test_action_on_a_closed_alert_returns_409_with_the_time_in_the_school_zone(
    as_alice, classroom, alert, bob
):
    classroom.school.time_zone = "Pacific/Auckland"
    classroom.school.save()
    closed = services.dismiss_alert(alert.pk, who=bob)

    answer = tap(as_alice, classroom, alert, "on-my-way")

    since = closed.closed_at.astimezone(ZoneInfo("Pacific/Auckland"))
    assert (answer.status_code, answer["X-Toast"]) == (
        409,
        f"The alert was already dismissed at {since:%H:%M %Z}.",
    )


def test_action_without_htmx_redirects_to_the_live_page(as_alice, classroom, alert):
    answer = as_alice.post(reverse("portal:act", args=[classroom.pk, alert.pk, "on-my-way"]))

    assert answer.status_code == 302
    assert answer["Location"] == reverse("portal:live", args=[classroom.pk])


def test_action_on_another_teachers_alert_returns_404_and_changes_nothing(as_charlie, classroom, alert):
    assert tap(as_charlie, classroom, alert, "dismiss").status_code == 404
    assert state_of(alert) == "new"


def test_unknown_action_verb_returns_404(as_alice, classroom, alert):
    assert tap(as_alice, classroom, alert, "promote").status_code == 404


def test_begin_lesson_requires_a_post_with_csrf_token_by_the_class_teacher(alice, charlie, classroom):
    where = reverse("portal:lesson", args=[classroom.pk])
    forged, stranger = Client(enforce_csrf_checks=True), Client()
    forged.force_login(alice)
    stranger.force_login(charlie)

    answers = [forged.post(where), forged.get(where), stranger.post(where), Client().post(where)]

    classroom.refresh_from_db()
    assert [answer.status_code for answer in answers] == [403, 405, 404, 302]
    assert classroom.lesson_begun_at is None


@pytest.mark.parametrize(
    ("view", "posted", "sentence"),
    [
        ("pause", {"minutes": "10"}, "Alerts are paused."),
        ("pause", {"minutes": "0"}, "The pause has ended."),
        ("lesson", {"begin": ""}, "Your lesson has begun."),
        ("lesson", {"end": ""}, "Your lesson has ended."),
    ],
)
def test_pause_and_lesson_answer_the_live_page_with_a_toast(as_alice, classroom, view, posted, sentence):
    where = reverse(f"portal:{view}", args=[classroom.pk])

    answer = as_alice.post(where, posted, headers=HTMX)

    assert f"<span>{sentence}</span>" in answer.content.decode()


def test_pause_sets_paused_until_and_resume_clears_it(as_alice, classroom):
    where = reverse("portal:pause", args=[classroom.pk])

    as_alice.post(where, {"minutes": "10"})
    classroom.refresh_from_db()
    paused = classroom.paused_until
    as_alice.post(where, {"minutes": "0"})
    classroom.refresh_from_db()

    assert paused is not None
    assert classroom.paused_until is None


@pytest.mark.parametrize("minutes", ["", "-5", "ten", "9" * 5_000])
def test_pause_with_invalid_minutes_does_not_pause(as_alice, classroom, minutes):
    answer = as_alice.post(reverse("portal:pause", args=[classroom.pk]), {"minutes": minutes})

    classroom.refresh_from_db()
    assert answer.status_code == 302
    assert classroom.paused_until is None


def test_theme_is_stored_in_a_cookie_and_an_external_next_url_is_ignored(client):
    answer = client.post("/theme/", {"theme": "dark", "next": "https://elsewhere.example/"})

    assert answer["Location"] == "/"
    assert answer.cookies["theme"].value == "dark"


def test_menu_marks_the_chosen_theme(as_alice):
    as_alice.post("/theme/", {"theme": "dark"})

    page = as_alice.get("/").text

    assert re.findall(r'name="theme" value="(\w+)" aria-current', page) == ["dark"]


@pytest.fixture
def other(classroom):
    """Raise a second alert about the same student as `alert`."""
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


def test_range_on_a_card_cannot_break_across_lines(as_alice, classroom, other):
    assert "usual 9–\N{WORD JOINER}18\N{NO-BREAK SPACE}%" in live(as_alice, classroom)


def test_student_with_two_signals_has_one_card_with_both_reasons(as_alice, classroom, alert, other):
    page = live(as_alice, classroom)

    assert page.count("data-card=") == 1
    assert "5 wrong answers in a row on item 8" in page
    assert "46 % of key presses are corrections" in page


def test_card_counts_the_signals_beyond_its_first_few_and_its_buttons_cover_them(as_alice, classroom, alert):
    others = [
        services.raise_alert(
            classroom=classroom,
            student_id="s-0",
            app_name=f"invented-{number}",
            alert_type="typing",
            severity="warning",
            details={"reason": "Many corrections"},
        )
        for number in range(8)
    ]

    (card,) = re.findall(r"<article.*?</article>", live(as_alice, classroom), re.DOTALL)

    assert len(set(re.findall(r"in (invented-\d)", card))) == 5
    assert "and 3 more signals" in card.partition("signal__also")[2]
    assert re.search(r'aria-label="[^"]*\); and 3 more signals"', card)
    assert all(f'name="also" value="{one.pk}"' in card for one in others)


def test_card_version_changes_when_its_secondary_signal_changes(as_alice, bob, classroom, alert, other):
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
def test_action_and_undo_apply_to_all_signals_on_the_card(as_alice, classroom, alert, other, verb, states):
    toast = tap(as_alice, classroom, alert, verb, also=[other.pk]).content.decode()
    after = state_of(alert), state_of(other)
    tap(as_alice, classroom, alert, "undo", also=[other.pk])

    assert after == states
    assert f'name="also" value="{other.pk}"' in toast
    assert (state_of(alert), state_of(other)) == ("new", "new")


def test_snooze_and_undo_apply_to_all_signals_on_the_card(as_alice, classroom, alert, other):
    tap(as_alice, classroom, alert, "snooze", also=[other.pk])
    asleep = live(as_alice, classroom)
    tap(as_alice, classroom, alert, "undo", also=[other.pk])

    assert "data-card=" not in asleep
    assert "46 % of key presses are corrections" in live(as_alice, classroom)


def test_action_ignores_alerts_beyond_the_also_limit(as_alice, classroom, alert, other):
    tap(as_alice, classroom, alert, "dismiss", also=[alert.pk] * ALSO_MAX + [other.pk])

    assert (state_of(alert), state_of(other)) == ("dismissed", "new")


def test_helping_with_several_signals_records_one_intervention(as_alice, classroom, alert, other):
    tap(as_alice, classroom, alert, "helped", kind="explained", also=[other.pk])

    assert Intervention.objects.get().alert_id == alert.pk


def test_action_leaves_a_signal_raised_after_the_card_was_rendered(as_alice, classroom, alert, other):
    tap(as_alice, classroom, alert, "dismiss")

    assert (state_of(alert), state_of(other)) == ("dismissed", "new")


def test_action_skips_a_closed_signal_and_applies_to_the_rest(as_alice, bob, classroom, alert, other):
    services.resolve_alert(alert.pk, who=bob)

    answer = tap(as_alice, classroom, alert, "on-my-way", also=[other.pk])

    assert (state_of(alert), state_of(other)) == ("resolved", "helping")
    assert reverse("portal:act", args=[classroom.pk, other.pk, "undo"]) in answer.content.decode()


def test_undo_covers_only_the_alerts_that_the_action_changed(as_alice, classroom, alert, other):
    tap(as_alice, classroom, other, "on-my-way")

    toast = tap(as_alice, classroom, alert, "on-my-way", also=[other.pk]).content.decode()

    assert reverse("portal:act", args=[classroom.pk, alert.pk, "undo"]) in toast
    assert str(other.pk) not in toast


def test_action_on_alerts_of_two_students_returns_404(as_alice, classroom, alert):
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


def test_help_request_leads_the_card_and_recovery_is_hidden_by_other_signals(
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


def test_help_card_shows_the_item_the_student_was_working_on(as_alice, classroom):
    services.raise_alert(
        classroom=classroom,
        student_id="s-0",
        app_name="fractions-lab",
        alert_type="help",
        severity="critical",
        details={"reason": "Asked for help 2 times, last on item 8"},
    )

    assert ">Asked for help 2 times, last on item 8. The pupil’s app can show" in live(as_alice, classroom)


def test_action_works_on_an_alert_from_another_class_of_the_same_teacher(as_alice, alice, classroom, alert):
    club = Classroom.objects.create(school=classroom.school, name="Maths club")
    ClassroomTeacher.objects.create(classroom=club, user=alice)

    tap(as_alice, club, alert, "on-my-way")

    assert state_of(alert) == "helping"


def test_student_page_combines_all_signals_in_one_note(as_alice, classroom, alert, other):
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
def test_student_page_does_not_label_recovery_or_help_request_as_struggle(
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


def test_htmx_action_after_session_expiry_returns_401_and_reloads(client, classroom, alert):
    answer = tap(client, classroom, alert, "on-my-way")

    assert answer.status_code == 401
    assert answer["HX-Refresh"] == "true"
    assert state_of(alert) == "new"


def test_form_post_after_session_expiry_returns_to_its_page_after_sign_in(client, classroom):
    page = reverse("portal:live", args=[classroom.pk])

    answer = client.post(
        reverse("portal:pause", args=[classroom.pk]),
        {"minutes": "10"},
        headers={"Referer": f"http://testserver{page}"},
    )

    assert answer["Location"] == f"/sign-in/?next={page}"


def test_form_post_after_session_expiry_ignores_a_malformed_referer(client, classroom):
    answer = client.post(reverse("portal:pause", args=[classroom.pk]), headers={"Referer": "http://["})

    assert answer["Location"] == "/sign-in/?next=/"


def test_htmx_action_on_an_inaccessible_class_returns_404_and_reloads(as_charlie, classroom, alert):
    answer = tap(as_charlie, classroom, alert, "on-my-way")

    assert answer.status_code == 404
    assert answer["HX-Refresh"] == "true"
    assert state_of(alert) == "new"


def form_with(page, words):
    """Return the URL and fields of the form whose button reads `words`, as arguments for `client.post`."""
    form = next(one for one in page.split("<form")[1:] if f"{words}</button></form>" in one)
    fields = {}
    for name, value in re.findall(r'name="(\w+)" value="([^"]*)"', form.partition("</form>")[0]):
        fields.setdefault(name, []).append(value)
    return re.search(r'action="([^"]+)"', form)[1], fields


@pytest.mark.parametrize("verb", ["helped", "dismiss", "snooze"])
def test_resent_undo_does_not_undo_the_previous_step(as_alice, classroom, alert, other, verb):
    tap(as_alice, classroom, alert, "on-my-way", also=[other.pk])
    undo = form_with(tap(as_alice, classroom, alert, verb, also=[other.pk]).content.decode(), "Undo")

    answers = [as_alice.post(*undo, headers=HTMX) for _ in range(2)]

    assert all("Undone" in one.content.decode() for one in answers)
    assert (state_of(alert), state_of(other), alert.snoozed_until) == ("helping", "helping", None)


def test_late_undo_of_a_snooze_returns_409_and_keeps_on_my_way(as_alice, classroom, alert, monkeypatch):
    tap(as_alice, classroom, alert, "on-my-way")
    undo = form_with(tap(as_alice, classroom, alert, "snooze").content.decode(), "Undo")
    later = timezone.now() + timedelta(minutes=1)
    monkeypatch.setattr(timezone, "now", lambda: later)

    answer = as_alice.post(*undo, headers=HTMX)

    assert (answer.status_code, state_of(alert)) == (409, "helping")


def test_one_undo_reverts_a_snooze_that_was_sent_twice(as_alice, classroom, alert):
    snooze = form_with(live(as_alice, classroom), "Snooze 10 min")
    as_alice.post(*snooze, headers=HTMX)
    undo = form_with(as_alice.post(*snooze, headers=HTMX).content.decode(), "Undo")

    as_alice.post(*undo, headers=HTMX)

    assert snoozed_line(classroom) not in live(as_alice, classroom)
    assert not classroom.enrollments.exclude(snoozed_until=None).exists()


def test_not_now_is_idempotent(as_alice, classroom, alert):
    tap(as_alice, classroom, alert, "on-my-way")
    not_now = form_with(live(as_alice, classroom), "Not now")

    answers = [as_alice.post(*not_now, headers=HTMX).status_code for _ in range(2)]

    assert (answers, state_of(alert)) == ([200, 200], "new")


def test_resent_help_counts_once_even_after_a_co_teacher_helped(as_alice, alice, bob, classroom, alert):
    address, fields = form_with(live(as_alice, classroom), "Something else")
    as_alice.post(address, fields, headers=HTMX)
    services.helped(alert.pk, who=bob, category="hinted")

    as_alice.post(address, fields, headers=HTMX)

    assert [one.teacher for one in Intervention.objects.order_by("at")] == [alice, bob]


def test_undo_of_a_resent_action_keeps_an_earlier_on_my_way(as_alice, classroom, alert, other):
    tap(as_alice, classroom, other, "on-my-way")
    other.refresh_from_db()
    seen = f"{alert.seq}.{other.seq}"
    toasts = [tap(as_alice, classroom, alert, "on-my-way", also=other.pk, seen=seen) for _ in range(2)]

    as_alice.post(*form_with(toasts[1].content.decode(), "Undo"), headers=HTMX)

    assert (state_of(alert), state_of(other)) == ("new", "helping")


def test_delayed_not_now_does_not_undo_a_later_on_my_way(as_alice, classroom, alert):
    tap(as_alice, classroom, alert, "on-my-way")
    not_now = form_with(live(as_alice, classroom), "Not now")
    as_alice.post(*not_now, headers=HTMX)
    tap(as_alice, classroom, alert, "on-my-way")

    as_alice.post(*not_now, headers=HTMX)

    assert state_of(alert) == "helping"


def test_no_undo_is_offered_if_a_co_teacher_already_took_the_action(as_alice, bob, classroom, alert):
    services.dismiss_alert(alert.pk, who=bob)

    assert "Undo" not in tap(as_alice, classroom, alert, "dismiss").content.decode()


def test_toast_of_seen_does_not_call_back_on_track_a_false_alarm(as_alice, classroom, alert):
    alert.alert_type = "recovered"
    alert.save()

    assert "Seen: Bartek W." in tap(as_alice, classroom, alert, "dismiss").text


def test_student_page_does_not_call_a_help_request_snoozed(as_alice, alice, classroom, alert):
    alert.alert_type = "help"
    alert.save()
    services.snooze_alert(alert.pk, who=alice)

    assert "Snoozed until" not in as_alice.get(reverse("portal:student", args=[classroom.pk, "s-0"])).text
