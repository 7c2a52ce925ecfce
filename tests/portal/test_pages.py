"""The portal's pages: each renders correctly and shows only the signed-in teacher's own classes."""

import datetime as dt
import json
import re
import shutil
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import contextmanager, suppress
from dataclasses import replace
from itertools import islice
from threading import Barrier, BrokenBarrierError, Event, Semaphore
from zoneinfo import ZoneInfo

import pytest
from asgiref.sync import async_to_sync
from axes.models import AccessAttempt
from django.contrib.auth.hashers import PBKDF2PasswordHasher
from django.core.exceptions import PermissionDenied
from django.db import connection, connections
from django.test import Client
from django.urls import reverse
from django.utils import timezone

from gaia_site import passwords, problems, sign_in
from gaia_site.account import factors
from gaia_site.passwords import Backend
from gaia_site.settings import PASSWORD_HASHERS
from usability import services
from usability.consumers import card_html
from usability.models import (
    Classroom,
    ClassroomTeacher,
    DetectorProfile,
    Enrollment,
    StreamPartition,
    Student,
    StudentAccess,
    UsabilityMetric,
)
from usability.selectors import live_signal
from usability.services.access_log import VISIT
from usability.stream_partition import partition_of

pytestmark = pytest.mark.django_db


def test_an_address_that_is_cut_short_leads_to_the_page_above(as_alice, classroom):
    of_class = f"/classes/{classroom.pk}/"
    cut = ("/classes", "/classes/", of_class[:-1], f"{of_class}students", f"{of_class}students/")

    led_to = [as_alice.get(address, follow=True).redirect_chain[-1][0] for address in cut]

    assert led_to == ["/", "/", of_class, of_class, of_class]


@pytest.mark.parametrize(
    ("address", "led_to"),
    [
        ("/admin", "/admin/"),
        ("/sign-in?next=/x", "/sign-in/?next=/x"),
        ("/nothing", None),
        ("/%2Felsewhere.example", None),
    ],
)
def test_a_page_is_found_without_its_last_slash(client, address, led_to):
    answer = client.get(address)

    assert (answer.status_code, answer.get("Location")) == (302 if led_to else 404, led_to)


def test_it_asks_for_a_sign_in(client):
    answer = client.get("/")

    assert answer.status_code == 302
    assert answer["Location"].startswith("/sign-in/")


def test_it_signs_a_teacher_in_for_eight_hours(client, alice, classroom):
    answer = client.post("/sign-in/", {"username": "alice", "password": "a-long-password-1"}, follow=True)

    assert answer.redirect_chain[-1][0] == "/"
    assert b"7B Maths" in answer.content
    assert client.session.get_expiry_age() == 8 * 3600
    assert (client.cookies["sessionid"]["httponly"], client.cookies["sessionid"]["samesite"]) == (True, "Lax")


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("name", ["nobody", "alice"])
def test_a_sign_in_leaves_the_database_to_others_while_the_password_is_hashed(
    client, alice, settings, monkeypatch, name
):
    settings.PASSWORD_HASHERS = PASSWORD_HASHERS
    alice.set_password("another-password")
    alice.save()
    held = []
    monkeypatch.setattr(
        passwords, "_turns", contextmanager(lambda: (yield held.append(connection.connection)))()
    )

    answer = client.post("/sign-in/", {"username": name, "password": "a-long-password-1"})

    assert b"sign-in-error" in answer.content
    assert held == [None]


@pytest.mark.parametrize("asks", [Backend().authenticate, async_to_sync(Backend().aauthenticate)])
def test_a_hash_that_is_made_anew_undoes_no_lock_out_of_that_moment(alice, settings, asks):
    settings.PASSWORD_HASHERS = PASSWORD_HASHERS
    alice.password = PBKDF2PasswordHasher().encode("a-long-password-1", "some-salt", iterations=1)
    alice.save()
    lock_outs = [lambda: factors.lock_out(alice, by=alice)]

    def locked_out_before_a_write(execute, sql, *more):
        if sql.startswith("UPDATE") and lock_outs:
            lock_outs.pop()()
        return execute(sql, *more)

    with connection.execute_wrapper(locked_out_before_a_write):
        asks(None, username="alice", password="a-long-password-1")

    alice.refresh_from_db()
    assert not alice.has_usable_password()


def test_a_password_of_an_earlier_version_signs_in_and_is_hashed_anew(client, alice, settings):
    settings.PASSWORD_HASHERS = PASSWORD_HASHERS
    alice.password = PBKDF2PasswordHasher().encode("a-long-password-1", "some-salt", iterations=1)
    alice.save()

    answer = client.post("/sign-in/", {"username": "alice", "password": "a-long-password-1"}, follow=True)

    alice.refresh_from_db()
    assert answer.redirect_chain[-1][0] == "/"
    assert alice.password.startswith("argon2$argon2id$v=19$m=47104,t=1,p=1$")


def test_a_pupil_who_tries_passwords_shuts_no_teacher_out(alice, bob):
    """All in a school have one address."""
    hers, right = Client(), {"username": "alice", "password": "a-long-password-1"}
    hers.post("/sign-in/", right)
    hers.post("/sign-out/")
    answers = [Client().post("/sign-in/", right | {"password": "guess"}).status_code for _ in range(11)]

    assert answers[-1] == Client().post("/sign-in/", right).status_code == 429
    assert hers.post("/sign-in/", right).status_code == 302
    hers.post("/sign-out/")
    guesses = [hers.post("/sign-in/", {"username": "bob", "password": "guess"}) for _ in range(11)]
    assert guesses[-1].status_code == 429


def known_browser(name, password):
    """The cookie of a browser in which that name has signed in."""
    answer = Client().post("/sign-in/", {"username": name, "password": password})
    return answer.cookies[sign_in.BROWSER_COOKIE].value


def showing(cookie):
    client = Client()
    client.cookies[sign_in.BROWSER_COOKIE] = cookie
    return client


@pytest.mark.parametrize("cookie_is", ["another's", "made up"])
def test_no_cookie_but_one_of_her_own_sign_in_gives_more_tries_at_her_password(alice, bob, cookie_is):
    right = {"username": "alice", "password": "a-long-password-1"}
    cookie = {
        "another's": known_browser("bob", "a-long-password-2"),
        "made up": "0" + known_browser(*right.values()),
    }[cookie_is]
    for _ in range(10):
        Client().post("/sign-in/", right | {"password": "guess"})

    assert showing(cookie).post("/sign-in/", right).status_code == 429


def test_who_goes_on_trying_makes_no_row_longer(client):
    """Each try writes the row anew, and it stays for as long as they come."""
    sizes = set()
    for _ in range(12):
        client.post(
            "/sign-in/?more=" + "x" * 999, {"username": "nobody", "password": "guess", "more": "x" * 999}
        )
        row = AccessAttempt.objects.get()
        sizes.add(len(row.get_data + row.post_data))

    assert (len(sizes), row.failures_since_start) == (1, 12)


def test_nor_an_operator_out_of_the_admin(operator):
    theirs, right = Client(), {"username": "operator", "password": "a-long-password-9"}
    theirs.post("/admin/login/", right)
    theirs.post("/admin/logout/")
    answers = [Client().post("/admin/login/", right | {"password": "guess"}).status_code for _ in range(11)]

    assert answers[-1] == 429
    assert theirs.post("/admin/login/", right).status_code == 302


@pytest.mark.parametrize(
    ("addresses", "status"), [("2001:db8::{}", 429), ("2001:db8:{}::1", 200), ("::ffff:192.0.2.{}", 200)]
)
def test_the_addresses_of_one_ipv6_network_are_one_place_for_wrong_passwords(alice, addresses, status):
    guess = {"username": "alice", "password": "guess"}

    answers = [Client(REMOTE_ADDR=addresses.format(number)).post("/sign-in/", guess) for number in range(10)]

    assert answers[-1].status_code == status


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("page", ["/sign-in/", "/admin/login/"])
@pytest.mark.parametrize("is_known", [False, True])
def test_passwords_of_a_name_are_tried_one_after_the_other(alice, monkeypatch, page, is_known):
    """Those that are tried together are all tried before the first counts as wrong, however many are allowed."""
    both, met = Barrier(2), []
    cookie = known_browser("alice", "a-long-password-1") if is_known else ""
    monkeypatch.setattr(sign_in, "_strangers_cores", Semaphore(2))  # on two cores they take turns anyway

    def tried(*_arguments, **_given):
        with suppress(BrokenBarrierError):
            met.append(both.wait(0.5))

    def guess(password):
        try:
            return showing(cookie).post(page, {"username": "alice", "password": password}).status_code
        finally:
            connections.close_all()

    monkeypatch.setattr(Backend, "authenticate", tried)
    with ThreadPoolExecutor(2) as pool:
        assert list(pool.map(guess, ["one", "other"])) == [200, 200]

    assert met == []


@pytest.mark.django_db(transaction=True)
def test_a_flood_of_passwords_keeps_no_teacher_out(alice, monkeypatch):
    """Each takes a core for a while, also when its sender has hung up."""
    hers, right = Client(), {"username": "alice", "password": "a-long-password-1"}
    hers.post("/sign-in/", right)
    hers.post("/sign-out/")
    monkeypatch.setattr(sign_in, "_strangers", Semaphore(3))
    monkeypatch.setattr(sign_in, "_strangers_cores", Semaphore(1))
    hashing, is_over, check = [], Event(), Backend.authenticate

    def slowly(self, request, username=None, **given):
        if username != "alice":
            hashing.append(username)
            is_over.wait(20)
        return check(self, request, username, **given)

    def guess(number):
        try:
            return Client().post("/sign-in/", {"username": f"nobody-{number}", "password": "guess"}).content
        finally:
            connections.close_all()

    monkeypatch.setattr(Backend, "authenticate", slowly)
    with ThreadPoolExecutor(5) as pool:
        guesses = [pool.submit(guess, number) for number in range(5)]
        refused = [one.result() for one in islice(as_completed(guesses, 20), 2)]
        welcome = hers.post("/sign-in/", right)
        begun = len(hashing)
        is_over.set()

    assert all(b"Too many people" in page for page in refused)
    assert welcome.status_code == 302
    assert begun == 1


def test_an_operator_is_signed_in_for_no_longer(client, operator):
    client.post("/admin/login/", {"username": "operator", "password": "a-long-password-9"})

    assert client.session.get_expiry_age() == 8 * 3600


@pytest.mark.parametrize("page", ["/", "/admin/", "/account/second-factor/"])
def test_a_page_allows_nothing_inline_or_from_elsewhere_and_stands_in_no_frame(operator, page):
    policy = set(operator.get(page)["Content-Security-Policy"].split("; "))

    assert {"default-src 'self'", "script-src 'self'", "style-src 'self'", "frame-ancestors 'none'"} <= policy


def test_a_browser_keeps_no_page_of_a_class_for_who_goes_back_after_the_sign_out(as_alice, classroom):
    assert "no-store" in as_alice.get(f"/classes/{classroom.pk}/")["Cache-Control"]


def test_an_english_page_says_so_to_a_browser_that_prefers_german(as_alice, classroom):
    page = as_alice.get("/", headers={"Accept-Language": "de"})

    assert b'<html lang="en"' in page.content


def test_it_says_that_a_password_is_wrong_without_saying_which_part(client, alice):
    answer = client.post("/sign-in/", {"username": "alice", "password": "nope"})

    assert answer.status_code == 200
    assert b"sign-in-error" in answer.content


def test_no_report_of_a_pupil_hides_the_pupils_page(as_alice, classroom):
    """The longest pause that an app may report goes farther back than there were dates."""
    told = {"student_id": "s-0", "app_name": "fractions-lab", "metric_type": "pause", "metric_value": 1e15}
    assert services.record_metrics([told]).accepted == 1

    answer = as_alice.get(f"/classes/{classroom.pk}/students/s-0/")

    assert answer.status_code == 200


@pytest.fixture
def browser():
    """One that is asked for the token of its forms."""
    return Client(enforce_csrf_checks=True)


def token_of(page):
    return re.search(r'name="csrfmiddlewaretoken" value="([^"]+)"', page.content.decode())[1]


def test_a_tap_on_a_page_from_before_the_last_sign_in_loads_it_anew(browser, alice, classroom):
    browser.force_login(alice)

    answer = browser.post(f"/classes/{classroom.pk}/", headers={"HX-Request": "true"})

    assert (answer.status_code, answer["HX-Refresh"]) == (403, "true")


def test_a_second_tab_that_still_asks_for_a_sign_in_goes_on_as_well(browser, alice, classroom):
    fields = {"username": "alice", "password": "a-long-password-1", "next": f"/classes/{classroom.pk}/"}
    first, second = (token_of(browser.get("/sign-in/")) for _tab in range(2))
    browser.post("/sign-in/", fields | {"csrfmiddlewaretoken": first})

    answer = browser.post("/sign-in/", fields | {"csrfmiddlewaretoken": second})

    assert answer.status_code == 302
    assert answer["Location"] == f"/classes/{classroom.pk}/"


def test_a_sign_in_from_elsewhere_is_refused(browser, alice):
    answer = browser.post("/sign-in/", {"username": "alice", "password": "a-long-password-1"})

    assert answer.status_code == 403
    assert "_auth_user_id" not in browser.session


def test_a_form_from_before_the_last_sign_in_says_what_to_do(browser, alice, classroom):
    browser.force_login(alice)

    answer = browser.post(reverse("portal:settings", args=[classroom.pk]), {"part": "seats"})

    assert answer.status_code == 403
    assert "load the page again" in answer.content.decode()


@pytest.mark.parametrize(
    ("answer_of", "words"),
    [
        (problems.server_error, "if it stays, tell your admin"),
        (lambda request: problems.permission_denied(request, PermissionDenied()), "An admin can give it one"),
    ],
    ids=["500", "403"],
)
def test_a_failure_says_what_to_do(rf, answer_of, words):
    assert words in answer_of(rf.get("/")).content.decode()


def test_it_lists_my_classes_only(as_alice, as_charlie, classroom):
    assert b"7B Maths" in as_alice.get("/").content

    nothing = as_charlie.get("/")

    assert b"7B Maths" not in nothing.content
    assert b"No class is assigned to you" in nothing.content


def test_the_classes_of_a_city_come_a_page_at_a_time(operator, classroom, monkeypatch):
    """The page is read again every ten seconds, and of 1,500 classes that took four."""
    monkeypatch.setattr("usability.portal.views.CLASSES_A_PAGE", 1)
    Classroom.objects.create(school=classroom.school, name="9A Art")

    first, second = (operator.get("/", {"page": number}).content.decode() for number in (1, 2))

    assert "7B Maths" in first
    assert "9A Art" not in first
    assert 'href="?page=2"' in first
    assert "9A Art" in second


def test_the_trends_of_a_class_are_found_when_the_school_year_is_over(as_alice, classroom, operator):
    classroom.enrollments.update(ended_on=dt.date(2026, 7, 10))
    classroom.is_archived = True
    classroom.save()

    page = as_alice.get("/").content.decode()

    trends = reverse("portal:trends", args=[classroom.pk])
    assert f'<a href="{trends}?period=year">7B Maths (Jul 2026)</a>' in page
    assert "Trends of past classes" not in operator.get("/").content.decode()  # who taught none of them


def test_it_shows_who_needs_me_and_why(as_alice, classroom, alert):
    page = as_alice.get(reverse("portal:live", args=[classroom.pk])).content.decode()

    assert "5 wrong answers in a row on item 8" in page
    assert f'data-card="{alert.student_id}"' in page
    assert 'data-cursor="1"' in page


def test_good_news_asks_for_no_way_to_the_pupil(as_alice, classroom):
    services.raise_alert(
        classroom=classroom,
        student_id="s-0",
        app_name="fractions-lab",
        alert_type="recovered",
        severity="info",
        details={"reason": "8 of the last 10 answers right again", "family": "recovery", "severity": "low"},
    )

    page = as_alice.get(reverse("portal:live", args=[classroom.pk])).content.decode()

    assert "Back on track" in page
    assert 'data-verb="dismiss"' in page
    assert 'data-verb="on-my-way"' not in page


def test_a_hand_that_is_up_is_not_called_calm(as_alice, classroom):
    services.raise_alert(
        classroom=classroom,
        student_id="s-0",
        app_name="fractions-lab",
        alert_type="help",
        severity="info",
        details={"reason": "Asked for help", "family": "help", "severity": "medium"},
    )

    live = as_alice.get(reverse("portal:live", args=[classroom.pk])).content.decode()
    classes = as_alice.get("/").content.decode()

    assert 'class="tally__help"' in live
    assert "tally__none" not in live
    assert "class-card-help" in classes


def test_a_class_without_data_is_unknown_and_not_calm(as_alice, classroom):
    live = as_alice.get(reverse("portal:live", args=[classroom.pk])).content.decode()

    assert "No app has sent anything in the last hour" in live
    assert "tally__none" not in live
    assert "0 of 3 are working" in live


def test_a_class_without_pupils_and_seats_says_what_to_do(as_alice, classroom):
    classroom.enrollments.all().delete()

    live = as_alice.get(reverse("portal:live", args=[classroom.pk])).content.decode()

    assert "No pupils in this class" in live
    assert f'href="{reverse("portal:settings", args=[classroom.pk])}#seats-form"' in live


def test_quiet_hours_of_a_whole_day_say_that_a_request_for_help_waits_too(as_alice, classroom):
    always = {"days": [1, 2, 3, 4, 5, 6, 7], "from": "00:00", "until": "00:00"}
    DetectorProfile.objects.create(classroom=classroom, quiet_hours=[always])

    page = as_alice.get(reverse("portal:live", args=[classroom.pk])).content.decode()

    assert "Alerts rest until 00:00." in page
    assert "everything waits in the list, help requests too" in page
    assert "help requests still call you" not in page


def test_a_class_that_is_archived_says_so_also_where_its_page_is_open(as_alice, classroom):
    said = re.compile(r'id="archived"( hidden)?>')
    fragment = reverse("portal:live-fragment", args=[classroom.pk])

    before = as_alice.get(fragment).content.decode()
    classroom.is_archived = True
    classroom.save()
    after = as_alice.get(fragment).content.decode()

    assert (said.search(before)[1], said.search(after)[1]) == (" hidden", None)
    assert "This class is archived." in after


@pytest.mark.parametrize(
    "changed", ["static/portal/live.js", "static/look/portal.css", "templates/portal/_signal.html"]
)
def test_an_open_page_is_told_of_another_version_and_not_of_another_server(
    as_alice, classroom, settings, tmp_path, changed
):
    def mark_of(project):
        settings.BASE_DIR = project
        fragment = as_alice.get(reverse("portal:live-fragment", args=[classroom.pk])).content.decode()
        return re.search(r'data-login="(\w+)"', fragment)[1]

    ours, same, newer = settings.BASE_DIR, tmp_path / "same", tmp_path / "newer"
    for copy in (same, newer):
        for folder in ("static", "templates"):
            shutil.copytree(ours / folder, copy / folder)
    (newer / changed).write_text("newer")

    assert mark_of(ours) == mark_of(same) != mark_of(newer)


def test_the_keyboard_reaches_the_seats_where_nobody_sits_in_the_first(as_alice, classroom):
    page = as_alice.get(reverse("portal:live", args=[classroom.pk])).content.decode()

    reached = re.findall(r'<a class="seat[^>]*tabindex="0"><span>([^<]+)', page)

    assert reached == ["Noor A."]  # C2, the first that is taken


def said(client, classroom):
    calls = client.get(reverse("portal:live", args=[classroom.pk])).context["calls"]
    return [one["words"] for one in json.loads(calls)]


def test_a_pupil_is_announced_with_a_seat_only_where_there_is_one(as_alice, classroom, alert):
    seated = said(as_alice, classroom)
    classroom.enrollments.update(seat="")

    assert seated == ["Bartek W., seat B3: 5 wrong answers in a row on item 8."]
    assert said(as_alice, classroom) == ["Bartek W.: 5 wrong answers in a row on item 8."]


def test_what_waits_in_the_list_is_not_announced(as_alice, classroom, alert):
    alert.is_interrupting = False
    alert.save()

    assert said(as_alice, classroom) == []


def test_in_a_pause_nothing_calls_but_a_request_for_help(as_alice, classroom, alert):
    services.raise_alert(
        student_id="s-1", app_name="maths", alert_type="help", severity="warning", details={"reason": "Asked"}
    )

    as_alice.post(reverse("portal:pause", args=[classroom.pk]), {"minutes": 10})

    assert said(as_alice, classroom) == ["Noor A., seat C2: Asked."]


def at_work(student_id, counts_in):
    UsabilityMetric.objects.create(
        student_id=student_id,
        classroom=counts_in,
        app_name="fractions-lab",
        metric_type="keypress",
        metric_value=1,
        timestamp=timezone.now(),
    )


def test_the_page_names_pupils_whose_work_counts_in_another_class(as_alice, classroom):
    science = Classroom.objects.create(school=classroom.school, name="7B Science")
    for student_id, counts_in in (("s-0", science), ("s-1", classroom)):
        at_work(student_id, counts_in)

    page = as_alice.get(reverse("portal:live", args=[classroom.pk])).content.decode()

    assert "go to another of their classes: Bartek W.</b>" in page


def test_a_class_whose_work_all_counts_in_another_is_not_called_well(as_alice, classroom):
    at_work("s-0", Classroom.objects.create(school=classroom.school, name="7B Science"))

    page = as_alice.get(reverse("portal:live", args=[classroom.pk])).content.decode()

    assert "Unknown, not “all well”" in page
    assert "tally__none" not in page


def test_a_lesson_can_be_ended_while_a_pupil_is_in_another(as_alice, alice, classroom):
    services.begin_lesson(classroom.pk, who=alice, now=timezone.now() - dt.timedelta(minutes=10))
    at_work("s-0", Classroom.objects.create(school=classroom.school, name="7B Science"))

    page = as_alice.get(reverse("portal:live", args=[classroom.pk])).content.decode()

    assert 'id="elsewhere">' in page
    assert 'id="lesson">' in page
    assert "All signals come here" not in page


def test_of_more_than_five_such_pupils_it_says_how_many(as_alice, classroom):
    science = Classroom.objects.create(school=classroom.school, name="7B Science")
    for number in range(6):
        pupil = Student.objects.create(student_id=f"more-{number}")
        Enrollment.objects.create(student=pupil, classroom=classroom)
        at_work(pupil.student_id, science)

    page = as_alice.get(reverse("portal:live", args=[classroom.pk])).content.decode()

    assert "of 6 pupils go to another of their classes.</b>" in page


@pytest.mark.parametrize(
    ("lease_s", "judged_s", "is_said"),
    [
        (600, None, False),
        (None, 120, False),  # being taken over
        (86_400, 86_400, True),  # the clock was set back
        (-3600, -3600, True),
        (None, -3600, True),
        (None, None, True),
    ],
)
def test_a_class_that_no_worker_has_says_so(as_alice, classroom, monkeypatch, lease_s, judged_s, is_said):
    monkeypatch.setattr("usability.ownership.LEASE", dt.timedelta(minutes=10))
    until, judged = (one and timezone.now() + dt.timedelta(seconds=one) for one in (lease_s, judged_s))
    partition = partition_of(classroom_id=str(classroom.pk), student_id="")
    StreamPartition.objects.create(partition=partition, until=until, cursor_received_at=judged)

    page = as_alice.get(reverse("portal:live", args=[classroom.pk])).content.decode()

    assert ('id="halted" role="alert">' in page) is is_said


def test_where_detection_is_switched_off_the_live_class_says_that_nothing_comes(
    as_alice, classroom, settings
):
    settings.GAIA = replace(settings.GAIA, frustration_detection_enabled=False)

    page = as_alice.get(reverse("portal:live", args=[classroom.pk])).content.decode()

    assert 'id="halted" role="alert">' in page


def test_the_fragment_is_what_the_page_shows(as_alice, classroom, alert):
    page = as_alice.get(reverse("portal:live", args=[classroom.pk])).content.decode()

    fragment = as_alice.get(reverse("portal:live-fragment", args=[classroom.pk])).content.decode()

    assert fragment.startswith('<div id="live-root"')
    card = f'data-card="{alert.student_id}" data-version="1"'
    assert card in fragment
    assert card in page


@pytest.mark.parametrize("name", ["live", "live-fragment"])
def test_somebody_elses_class_is_not_found(as_charlie, classroom, name):
    assert as_charlie.get(reverse(f"portal:{name}", args=[classroom.pk])).status_code == 404


def test_somebody_elses_pupil_is_not_found(as_charlie, classroom):
    assert as_charlie.get(reverse("portal:student", args=[classroom.pk, "s-0"])).status_code == 404


def test_it_shows_one_pupil(as_alice, classroom, alert):
    page = as_alice.get(reverse("portal:student", args=[classroom.pk, "s-0"])).content.decode()

    assert "Bartek Wolski" in page
    assert "5 wrong answers in a row on item 8" in page


def test_help_is_called_the_same_in_the_table_as_beside_it(as_alice, alice, classroom, alert):
    services.helped(alert.pk, who=alice, category="technical")

    page = as_alice.get(reverse("portal:student", args=[classroom.pk, "s-0"])).content.decode()

    assert "Device or app, Alice" in page


def test_a_pupil_of_two_classes_has_the_seat_of_the_class_one_looks_at(as_alice, alice, classroom):
    science = Classroom.objects.create(school=classroom.school, name="7B Science")
    ClassroomTeacher.objects.create(classroom=science, user=alice)
    Enrollment.objects.create(classroom=science, student_id="s-0", seat="E5")

    pages = [as_alice.get(reverse("portal:student", args=[one.pk, "s-0"])) for one in (classroom, science)]

    assert [page.context["page"].pupil.seat for page in pages] == ["B3", "E5"]


def test_a_pupil_is_not_found_under_another_class_of_the_same_teacher(as_alice, alice, classroom):
    science = Classroom.objects.create(school=classroom.school, name="8C Science")
    ClassroomTeacher.objects.create(classroom=science, user=alice)

    assert as_alice.get(reverse("portal:student", args=[science.pk, "s-0"])).status_code == 404


def test_a_pupil_of_no_class_is_not_found(as_alice, classroom):
    assert as_alice.get(reverse("portal:student", args=[classroom.pk, "s-99"])).status_code == 404


def test_what_can_be_no_pupils_id_is_not_found(as_alice, classroom):
    """PostgreSQL takes no NUL character."""
    address = reverse("portal:student", args=[classroom.pk, "s-0"])

    assert as_alice.get(address.replace("s-0", "%00")).status_code == 404


def test_the_live_page_asks_the_database_a_fixed_number_of_times(
    as_alice, classroom, alert, django_assert_max_num_queries
):
    with django_assert_max_num_queries(25):
        as_alice.get(reverse("portal:live", args=[classroom.pk]))


def test_what_a_pupil_wrote_to_a_rating_is_on_the_pupils_page(as_alice, classroom):
    services.record_rating(
        student_id="s-0", app_name="fractions-lab", session_id="s", rating=2, feedback_text="<b>Too fast"
    )

    page = as_alice.get(reverse("portal:student", args=[classroom.pk, "s-0"])).content.decode()

    assert "&lt;b&gt;Too fast" in page


def test_a_look_at_a_pupil_is_recorded_and_the_page_says_so(as_alice, alice, classroom):
    page = as_alice.get(reverse("portal:student", args=[classroom.pk, "s-0"])).content.decode()

    assert "Views of this page are recorded" in page
    look = StudentAccess.objects.get()
    assert (look.user, look.student_id, look.action) == (alice, "s-0", "view_timeline")


@pytest.mark.parametrize("until", ["0001-01-01T00:00:00Z", "9999-12-31T23:59:59-14:00", "2026-02-30", "x"])
def test_a_moment_that_is_none_is_now(as_alice, classroom, until):
    page = as_alice.get(reverse("portal:student", args=[classroom.pk, "s-0"]), {"until": until})

    assert page.status_code == 200
    assert b"Up to now" not in page.content


def test_a_look_that_was_refused_is_no_look(as_charlie, classroom):
    as_charlie.get(reverse("portal:student", args=[classroom.pk, "s-0"]))

    assert not StudentAccess.objects.exists()


def test_what_a_tap_changes_is_drawn_anew_within_the_same_look(as_alice, classroom, alert):
    as_alice.get(reverse("portal:student", args=[classroom.pk, "s-0"]))

    part = as_alice.get(reverse("portal:student-fragment", args=[classroom.pk, "s-0"])).content.decode()

    assert "5 wrong answers in a row on item 8" in part
    assert 'id="facts"' in part
    assert 'id="given"' in part
    assert "Ratings" not in part
    assert StudentAccess.objects.count() == 1


def test_asked_for_without_the_page_it_is_a_look_of_its_own(as_alice, alice, bob, classroom):
    earlier = {"user": alice, "student_id": "s-0", "action": "view_timeline"}
    for other in (
        {"user": bob},
        {"student_id": "s-1"},
        {"action": "begin_lesson"},
        {"at": timezone.now() - VISIT},
    ):
        StudentAccess.objects.create(**earlier | other)

    for _ in range(2):
        as_alice.get(reverse("portal:student-fragment", args=[classroom.pk, "s-0"]))

    assert StudentAccess.objects.filter(**earlier).count() == 2


def test_the_part_that_is_drawn_anew_is_for_those_who_may_see_the_pupil(as_alice, as_charlie, classroom):
    assert as_charlie.get(reverse("portal:student-fragment", args=[classroom.pk, "s-0"])).status_code == 404
    assert as_alice.get(reverse("portal:student-fragment", args=[classroom.pk, "s-99"])).status_code == 404


def test_times_are_those_of_the_school_and_the_page_names_its_zone(as_alice, alice, classroom, alert):
    classroom.school.time_zone = "Pacific/Auckland"
    classroom.school.save()
    there = alert.detected_at.astimezone(ZoneInfo("Pacific/Auckland"))

    page = as_alice.get(f"/classes/{classroom.pk}/").content.decode()

    assert f">{there:%H:%M}</time>" in page
    assert "Times: Pacific/Auckland." in page
    assert f">{there:%H:%M}</time>" in card_html(classroom, live_signal(alert.pk, who=alice))


def test_an_operator_sets_a_schools_zone_from_those_there_are(client, django_user_model, classroom):
    client.force_login(django_user_model.objects.create_superuser("olga"))
    address = reverse("admin:usability_school_change", args=[classroom.school_id])

    refused = client.post(address, {"name": "Oak Road School", "time_zone": "Mars/Olympus"})
    client.post(address, {"name": "Oak Road School", "time_zone": "Europe/Zurich"})

    assert refused.status_code == 200
    classroom.school.refresh_from_db()
    assert classroom.school.time_zone == "Europe/Zurich"


def test_every_span_of_an_earlier_moment_ends_there(as_alice, classroom):
    address = reverse("portal:student", args=[classroom.pk, "s-0"])

    page = as_alice.get(
        address, {"until": "2026-03-02T10:52:00Z", "why": "2026-03-02T10:42"}
    ).content.decode()

    assert 'href="?until=2026-03-02T10%3A52%3A00Z&amp;span=week"' in page
    assert 'name="until" value="2026-03-02T10:52:00+00:00"' in page
    assert "Up to 2 Mar 10:52" in page
    assert 'href="?span=hour"' in page


def test_a_pupil_who_has_only_clicked_is_not_said_to_have_not_started(as_alice, classroom):
    address = reverse("portal:student", args=[classroom.pk, "s-0"])
    before = as_alice.get(address).content.decode()
    at = timezone.now() - dt.timedelta(minutes=2)
    UsabilityMetric.objects.create(
        student_id="s-0", app_name="maths", metric_type="click", metric_value=1, timestamp=at, received_at=at
    )

    page = as_alice.get(address).content.decode()

    assert "Not started" in before
    assert "Not started" not in page
    assert "The app was open" in page


def test_a_pupils_page_of_now_names_no_moment(as_alice, classroom):
    page = as_alice.get(reverse("portal:student", args=[classroom.pk, "s-0"])).content.decode()

    assert 'name="until"' not in page
    assert "Up to" not in page
