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

from gaia_site import passwords, problems
from gaia_site.account import factors, sign_in
from gaia_site.passwords import Backend
from gaia_site.settings import PASSWORD_HASHERS
from usability import services
from usability.consumers import card_html
from usability.models import (
    Classroom,
    ClassroomTeacher,
    DetectorProfile,
    Enrollment,
    FrustrationEvent,
    School,
    StreamPartition,
    Student,
    StudentAccess,
    UsabilityMetric,
)
from usability.selectors import live_signal
from usability.services.access_log import VISIT
from usability.stream_partition import partition_of_classroom

pytestmark = pytest.mark.django_db


def test_truncated_url_redirects_to_the_parent_page(as_alice, classroom):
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
def test_known_url_without_trailing_slash_redirects_and_unknown_returns_404(client, address, led_to):
    answer = client.get(address)

    assert (answer.status_code, answer.get("Location")) == (302 if led_to else 404, led_to)


def test_home_page_redirects_anonymous_users_to_sign_in(client):
    answer = client.get("/")

    assert answer.status_code == 302
    assert answer["Location"].startswith("/sign-in/")


def test_teacher_sign_in_creates_an_eight_hour_http_only_session(client, alice, classroom):
    answer = client.post("/sign-in/", {"username": "alice", "password": "a-long-password-1"}, follow=True)

    assert answer.redirect_chain[-1][0] == "/"
    assert b"7B Maths" in answer.content
    assert client.session.get_expiry_age() == 8 * 3600
    assert (client.cookies["sessionid"]["httponly"], client.cookies["sessionid"]["samesite"]) == (True, "Lax")


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("name", ["nobody", "alice"])
def test_sign_in_releases_the_database_connection_while_hashing(client, alice, settings, monkeypatch, name):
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
def test_password_rehash_does_not_undo_a_concurrent_lock_out(alice, settings, asks):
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


def test_pbkdf2_password_signs_in_and_is_rehashed_with_argon2(client, alice, settings):
    settings.PASSWORD_HASHERS = PASSWORD_HASHERS
    alice.password = PBKDF2PasswordHasher().encode("a-long-password-1", "some-salt", iterations=1)
    alice.save()

    answer = client.post("/sign-in/", {"username": "alice", "password": "a-long-password-1"}, follow=True)

    alice.refresh_from_db()
    assert answer.redirect_chain[-1][0] == "/"
    assert alice.password.startswith("argon2$argon2id$v=19$m=47104,t=1,p=1$")


def test_password_guessing_does_not_lock_out_a_teachers_known_browser(alice, bob):
    """Everyone in a school shares one IP address."""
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
    """Sign in as `name` and return the resulting known-browser cookie."""
    answer = Client().post("/sign-in/", {"username": name, "password": password})
    return answer.cookies[sign_in.BROWSER_COOKIE].value


def showing(cookie):
    client = Client()
    client.cookies[sign_in.BROWSER_COOKIE] = cookie
    return client


@pytest.mark.parametrize("cookie_is", ["another's", "made up"])
def test_foreign_or_forged_browser_cookie_does_not_bypass_the_lockout(alice, bob, cookie_is):
    right = {"username": "alice", "password": "a-long-password-1"}
    cookie = {
        "another's": known_browser("bob", "a-long-password-2"),
        "made up": "0" + known_browser(*right.values()),
    }[cookie_is]
    for _ in range(10):
        Client().post("/sign-in/", right | {"password": "guess"})

    assert showing(cookie).post("/sign-in/", right).status_code == 429


def test_repeated_failed_sign_ins_do_not_grow_the_attempt_row(client):
    """Each attempt rewrites the row, which is kept for as long as attempts continue."""
    sizes = set()
    for _ in range(12):
        client.post(
            "/sign-in/?more=" + "x" * 999, {"username": "nobody", "password": "guess", "more": "x" * 999}
        )
        row = AccessAttempt.objects.get()
        sizes.add(len(row.get_data + row.post_data))

    assert (len(sizes), row.failures_since_start) == (1, 12)


def test_password_guessing_does_not_lock_out_an_operators_known_browser(operator):
    theirs, right = Client(), {"username": "operator", "password": "a-long-password-9"}
    theirs.post("/admin/login/", right)
    theirs.post("/admin/logout/")
    answers = [Client().post("/admin/login/", right | {"password": "guess"}).status_code for _ in range(11)]

    assert answers[-1] == 429
    assert theirs.post("/admin/login/", right).status_code == 302


@pytest.mark.parametrize(
    ("addresses", "status"), [("2001:db8::{}", 429), ("2001:db8:{}::1", 200), ("::ffff:192.0.2.{}", 200)]
)
def test_failed_sign_ins_from_one_ipv6_network_share_a_limit(alice, addresses, status):
    guess = {"username": "alice", "password": "guess"}

    answers = [Client(REMOTE_ADDR=addresses.format(number)).post("/sign-in/", guess) for number in range(10)]

    assert answers[-1].status_code == status


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("page", ["/sign-in/", "/admin/login/"])
@pytest.mark.parametrize("is_known", [False, True])
def test_password_checks_for_one_username_are_serialised(alice, monkeypatch, page, is_known):
    """Concurrent guesses would all be checked before the first counts as a failure, whatever the limit."""
    both, met = Barrier(2), []
    cookie = known_browser("alice", "a-long-password-1") if is_known else ""
    # With two cores they would be serialised anyway.
    monkeypatch.setattr(sign_in, "_strangers_cores", Semaphore(2))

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
def test_sign_in_flood_does_not_block_a_teachers_known_browser(alice, monkeypatch):
    """Each password check occupies a core for a while, even if its sender has disconnected."""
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


@pytest.mark.django_db(transaction=True)
def test_sign_in_flood_from_one_address_leaves_room_for_other_addresses(alice, monkeypatch):
    monkeypatch.setattr(sign_in, "_strangers", Semaphore(3))
    monkeypatch.setattr(sign_in, "_strangers_cores", Semaphore(3))
    monkeypatch.setattr(sign_in, "STRANGERS_AN_ADDRESS", 2)
    is_over, check = Event(), Backend.authenticate

    def slowly(self, request, username=None, **given):
        if username != "alice":
            is_over.wait(20)
        return check(self, request, username, **given)

    def guess(number):
        try:
            flooder = Client(REMOTE_ADDR=f"2001:db8::{number}")
            return flooder.post("/sign-in/", {"username": f"nobody-{number}", "password": "guess"}).content
        finally:
            connections.close_all()

    monkeypatch.setattr(Backend, "authenticate", slowly)
    with ThreadPoolExecutor(4) as pool:
        refused = next(as_completed([pool.submit(guess, number) for number in range(4)], 20)).result()
        welcome = Client().post("/sign-in/", {"username": "alice", "password": "a-long-password-1"})
        is_over.set()

    assert b"Too many people" in refused
    assert welcome.status_code == 302


def test_admin_session_lasts_eight_hours(client, operator):
    client.post("/admin/login/", {"username": "operator", "password": "a-long-password-9"})

    assert client.session.get_expiry_age() == 8 * 3600


@pytest.mark.parametrize("page", ["/", "/admin/", "/account/second-factor/"])
def test_csp_forbids_inline_and_external_content_and_framing(operator, page):
    policy = set(operator.get(page)["Content-Security-Policy"].split("; "))

    assert {"default-src 'self'", "script-src 'self'", "style-src 'self'", "frame-ancestors 'none'"} <= policy


def test_live_page_is_sent_with_cache_control_no_store(as_alice, classroom):
    assert "no-store" in as_alice.get(f"/classes/{classroom.pk}/")["Cache-Control"]


def test_page_declares_english_to_a_browser_that_prefers_german(as_alice, classroom):
    page = as_alice.get("/", headers={"Accept-Language": "de"})

    assert b'<html lang="en"' in page.content


@pytest.mark.parametrize("name", ["alice", "nobody"])
def test_sign_in_error_is_the_same_for_wrong_password_and_unknown_user(client, alice, name):
    answer = client.post("/sign-in/", {"username": name, "password": "nope"})

    assert answer.status_code == 200
    assert "sign-in-error" in answer.text
    assert "Wrong user name or password." in answer.text


def test_student_page_renders_after_an_extremely_long_reported_pause(as_alice, classroom):
    """The longest pause that an app may report would begin before the earliest representable date."""
    told = {"student_id": "s-0", "app_name": "fractions-lab", "metric_type": "pause", "metric_value": 1e15}
    assert services.record_metrics([told]).accepted == 1

    answer = as_alice.get(f"/classes/{classroom.pk}/students/s-0/")

    assert answer.status_code == 200


@pytest.fixture
def browser():
    """Provide a client that enforces CSRF checks."""
    return Client(enforce_csrf_checks=True)


def token_of(page):
    return re.search(r'name="csrfmiddlewaretoken" value="([^"]+)"', page.content.decode())[1]


def test_htmx_csrf_failure_returns_403_and_reloads(browser, alice, classroom):
    browser.force_login(alice)

    answer = browser.post(f"/classes/{classroom.pk}/", headers={"HX-Request": "true"})

    assert (answer.status_code, answer["HX-Refresh"]) == (403, "true")


def test_stale_sign_in_form_in_a_second_tab_redirects_to_next(browser, alice, classroom):
    fields = {"username": "alice", "password": "a-long-password-1", "next": f"/classes/{classroom.pk}/"}
    first, second = (token_of(browser.get("/sign-in/")) for _tab in range(2))
    browser.post("/sign-in/", fields | {"csrfmiddlewaretoken": first})

    answer = browser.post("/sign-in/", fields | {"csrfmiddlewaretoken": second})

    assert answer.status_code == 302
    assert answer["Location"] == f"/classes/{classroom.pk}/"


def test_sign_in_without_csrf_token_is_refused(browser, alice):
    answer = browser.post("/sign-in/", {"username": "alice", "password": "a-long-password-1"})

    assert answer.status_code == 403
    assert "_auth_user_id" not in browser.session


def test_csrf_failure_page_tells_the_user_to_reload(browser, alice, classroom):
    browser.force_login(alice)

    answer = browser.post(reverse("portal:settings", args=[classroom.pk]), {"part": "seats"})

    assert answer.status_code == 403
    assert "reload the page" in answer.content.decode()


@pytest.mark.parametrize(
    ("answer_of", "words"),
    [
        (problems.server_error, "If it keeps happening, tell your admin"),
        (
            lambda request: problems.permission_denied(request, PermissionDenied()),
            "Ask your admin if you need access",
        ),
    ],
    ids=["500", "403"],
)
def test_error_pages_tell_the_user_what_to_do(rf, answer_of, words):
    assert words in answer_of(rf.get("/")).content.decode()


@pytest.mark.parametrize(
    ("method", "page", "args", "is_cleared"),
    [
        ("post", "portal:sign-in", [], True),
        ("post", "admin:login", [], True),
        ("post", "account:password", [], True),
        ("post", "account:invitation", [], True),
        ("post", "account:set-up", [], True),
        ("post", "account:new-codes", [], True),
        ("post", "account:turn-off", [], True),
        ("post", "admin:password_change", [], True),
        ("post", "admin:auth_user_add", [], True),
        ("post", "admin:auth_user_password_change", [7], True),
        ("get", "portal:sign-in", [], False),
        ("post", "portal:sign-out", [], False),
        ("post", "admin:auth_user_change", [7], False),
    ],
)
def test_500_page_clears_only_a_password_form_from_the_history(rf, method, page, args, is_cleared):
    """The page says to reload it, which must still send any other form again."""
    request = getattr(rf, method)(reverse(page, args=args))

    assert ("password_sent.js" in problems.server_error(request).text) is is_cleared
    assert not hasattr(request, "_post")


def test_my_classes_says_of_an_empty_class_that_it_has_no_pupils(as_alice, classroom):
    filled = as_alice.get(reverse("portal:classes")).text
    classroom.enrollments.all().delete()

    empty = as_alice.get(reverse("portal:classes")).text

    assert "3 pupils. Some may still need help." in filled
    assert "No pupils yet." not in filled
    assert "No pupils yet." in empty
    assert "may still need help" not in empty


def test_my_classes_lists_only_the_teachers_own_classes(as_alice, as_charlie, classroom):
    assert b"7B Maths" in as_alice.get("/").content

    nothing = as_charlie.get("/")

    assert b"7B Maths" not in nothing.content
    assert b"No class is assigned to you" in nothing.content


def test_my_classes_page_is_paginated(operator, classroom, monkeypatch):
    """The page refreshes every ten seconds, and rendering 1,500 classes takes four."""
    monkeypatch.setattr("usability.portal.views.CLASSES_A_PAGE", 1)
    Classroom.objects.create(school=classroom.school, name="9A Art")

    first, second = (operator.get("/", {"page": number}).content.decode() for number in (1, 2))

    assert "7B Maths" in first
    assert "9A Art" not in first
    assert 'href="?page=2"' in first
    assert "9A Art" in second


def test_my_classes_links_to_the_trends_of_archived_classes(as_alice, classroom, operator):
    classroom.enrollments.update(ended_on=dt.date(2026, 7, 10))
    classroom.is_archived = True
    classroom.save()

    page = as_alice.get("/").content.decode()

    trends = reverse("portal:trends", args=[classroom.pk])
    assert f'<a href="{trends}?period=year">7B Maths (Jul 2026)</a>' in page
    assert "Trends of past classes" not in operator.get("/").content.decode()  # The operator taught none.


def test_live_page_shows_a_card_with_its_reason_and_the_cursor(as_alice, classroom, alert):
    page = as_alice.get(reverse("portal:live", args=[classroom.pk])).content.decode()

    assert "5 wrong answers in a row on item 8" in page
    assert f'data-card="{alert.student_id}"' in page
    assert 'data-cursor="1"' in page


def test_recovery_card_offers_dismiss_but_not_on_my_way(as_alice, classroom):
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


def test_class_with_a_help_request_is_not_shown_as_calm(as_alice, classroom):
    at_work("s-1", classroom)
    assert "tally__none" in as_alice.get(reverse("portal:live", args=[classroom.pk])).text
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


@pytest.mark.parametrize(
    ("family", "severity"), [("help", "medium"), ("accuracy", "medium"), ("accuracy", "high")]
)
def test_projector_count_does_not_change_with_a_signal_or_help(as_alice, alice, classroom, family, severity):
    address = reverse("portal:live", args=[classroom.pk])
    for student_id in ("s-0", "s-1"):
        at_work(student_id, classroom)
    pages = [as_alice.get(address).text]

    alert = services.raise_alert(
        classroom=classroom,
        student_id="s-0",
        app_name="fractions-lab",
        alert_type="help" if family == "help" else "error_streak",
        severity="info",
        details={"reason": "A reason", "family": family, "severity": severity},
    )
    pages.append(as_alice.get(address).text)
    services.on_my_way(alert.pk, who=alice)
    pages.append(as_alice.get(address).text)

    assert [re.findall(r"\d of 3 are working", page) for page in pages] == [["2 of 3 are working"]] * 3


def test_projector_does_not_count_an_absent_student_who_has_a_signal(as_alice, classroom, alert):
    at_work("s-1", classroom)  # The alert is about s-0.

    assert "1 of 3 are working" in as_alice.get(reverse("portal:live", args=[classroom.pk])).text


def test_class_without_data_is_shown_as_unknown_and_not_calm(as_alice, classroom):
    live = as_alice.get(reverse("portal:live", args=[classroom.pk])).content.decode()

    assert "No app has sent anything in the last hour" in live
    assert "tally__none" not in live
    assert "0 of 3 are working" in live


def test_live_page_of_an_empty_class_says_what_to_do(as_alice, classroom):
    classroom.enrollments.all().delete()

    live = as_alice.get(reverse("portal:live", args=[classroom.pk])).content.decode()

    assert "No pupils in this class" in live
    assert f'href="{reverse("portal:settings", args=[classroom.pk])}#seats-form"' in live


def test_all_day_quiet_hours_note_says_that_help_requests_wait_too(as_alice, classroom):
    always = {"days": [1, 2, 3, 4, 5, 6, 7], "from": "00:00", "until": "00:00"}
    DetectorProfile.objects.create(classroom=classroom, quiet_hours=[always])

    page = as_alice.get(reverse("portal:live", args=[classroom.pk])).content.decode()

    assert "Alerts paused all week." in page
    assert "everything waits in the list, even help requests" in page
    assert "help requests still alert you" not in page


@pytest.mark.parametrize(("day", "until"), [(6, "Monday 07:45"), (7, "07:45")])
def test_pages_name_the_day_if_quiet_hours_last_another_day(as_alice, classroom, monkeypatch, day, until):
    nights = {"from": "15:30", "until": "07:45"}
    weekend = {"days": [6, 7], "from": "00:00", "until": "00:00"}
    DetectorProfile.objects.create(classroom=classroom, quiet_hours=[nights, weekend])
    monkeypatch.setattr(timezone, "now", lambda: dt.datetime(2026, 6, day, 12, tzinfo=dt.UTC))

    live = as_alice.get(reverse("portal:live", args=[classroom.pk])).content.decode()
    classes = as_alice.get(reverse("portal:classes")).content.decode()

    assert f"Alerts paused until {until}." in live
    assert f"alerts paused until {until}" in classes


def test_live_fragment_shows_a_note_once_the_class_is_archived(as_alice, classroom):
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
def test_page_fingerprint_depends_on_file_contents_and_not_their_location(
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


def test_card_label_says_the_seat_the_severity_and_who_is_on_the_way(as_alice, bob, classroom, alert):
    def label():
        page = as_alice.get(reverse("portal:live", args=[classroom.pk])).content.decode()
        return " ".join(re.search(r'<article[^>]*aria-label="([^"]*)"', page)[1].split())

    waiting = label()
    services.on_my_way(alert.pk, who=bob)

    assert waiting == "Bartek W., seat B3. Critical: 5 wrong answers in a row on item 8"
    assert label() == "Bartek W., seat B3. On the way: Bob. 5 wrong answers in a row on item 8"


@pytest.mark.parametrize(("name", "pupil"), [("live", []), ("student", ["s-0"])])
def test_screen_reader_is_told_only_the_newest_toast(as_alice, classroom, name, pupil):
    page = as_alice.get(reverse(f"portal:{name}", args=[classroom.pk, *pupil])).content.decode()

    assert 'id="toasts" role="status" aria-atomic="false"' in page


def test_first_occupied_seat_is_the_tab_stop_of_the_seat_map(as_alice, classroom):
    page = as_alice.get(reverse("portal:live", args=[classroom.pk])).content.decode()

    reached = re.findall(r'<a class="seat[^>]*tabindex="0"><span>([^<]+)', page)

    assert reached == ["Noor A."]  # C2 is the first occupied seat.


@pytest.mark.parametrize("severity", ["low", "medium", "high", "critical"])
def test_seat_has_the_icon_of_its_most_serious_signal(as_alice, classroom, severity):
    for alert_type, event_severity in [("hesitation", "low"), ("error_streak", severity)]:
        services.raise_alert(
            classroom=classroom,
            student_id="s-0",
            app_name="fractions-lab",
            alert_type=alert_type,
            severity="warning",
            details={"reason": "The reason", "severity": event_severity},
        )

    page = as_alice.get(reverse("portal:live", args=[classroom.pk])).content.decode()

    assert re.findall(r'<a class="seat seat-(?:needs|warn).*?#i-(\w+)', page, re.DOTALL) == [severity]


def said(client, classroom):
    calls = client.get(reverse("portal:live", args=[classroom.pk])).context["calls"]
    return [one["words"] for one in json.loads(calls)]


def test_announcement_includes_the_seat_only_if_the_student_has_one(as_alice, classroom, alert):
    seated = said(as_alice, classroom)
    classroom.enrollments.update(seat="")

    assert seated == ["Bartek W., seat B3: 5 wrong answers in a row on item 8."]
    assert said(as_alice, classroom) == ["Bartek W.: 5 wrong answers in a row on item 8."]


def test_non_interrupting_alert_is_not_announced(as_alice, classroom, alert):
    alert.is_interrupting = False
    alert.save()

    assert said(as_alice, classroom) == []


def test_only_help_requests_are_announced_during_a_pause(as_alice, classroom, alert):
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


def test_live_page_names_students_whose_work_counts_in_another_class(as_alice, classroom):
    science = Classroom.objects.create(school=classroom.school, name="7B Science")
    for student_id, counts_in in (("s-0", science), ("s-1", classroom)):
        at_work(student_id, counts_in)

    page = as_alice.get(reverse("portal:live", args=[classroom.pk])).content.decode()

    assert "are going to another class: Bartek W.</b>" in page


def test_class_whose_activity_all_counts_elsewhere_is_not_shown_as_calm(as_alice, classroom):
    at_work("s-0", Classroom.objects.create(school=classroom.school, name="7B Science"))

    page = as_alice.get(reverse("portal:live", args=[classroom.pk])).content.decode()

    assert "Pupils may still need help" in page
    assert "tally__none" not in page


def test_end_lesson_is_offered_while_a_student_works_in_another_class(as_alice, alice, classroom):
    services.begin_lesson(classroom.pk, who=alice, now=timezone.now() - dt.timedelta(minutes=10))
    at_work("s-0", Classroom.objects.create(school=classroom.school, name="7B Science"))

    page = as_alice.get(reverse("portal:live", args=[classroom.pk])).content.decode()

    assert 'id="elsewhere">' in page
    assert 'id="lesson">' in page
    assert "All signals come here" not in page


def test_archived_class_promises_no_lesson_because_nothing_can_count_in_it(as_alice, alice, classroom):
    services.begin_lesson(classroom.pk, who=alice, now=timezone.now() - dt.timedelta(minutes=10))
    Classroom.objects.update(is_archived=True)
    at_work("s-0", Classroom.objects.create(school=classroom.school, name="8B Maths"))

    page = as_alice.get(reverse("portal:live", args=[classroom.pk])).text
    begun = as_alice.post(reverse("portal:lesson", args=[classroom.pk]), headers={"HX-Request": "true"})

    assert "Your lesson has begun" not in begun.text
    assert (begun.status_code, "archived" in begun["X-Toast"]) == (409, True)
    assert 'id="elsewhere" hidden>' in page
    assert 'id="lesson" hidden>' in page


def test_student_who_works_in_another_class_is_not_said_to_have_not_started(as_alice, classroom):
    at_work("s-0", Classroom.objects.create(school=classroom.school, name="7B Science"))

    page = as_alice.get(reverse("portal:student", args=[classroom.pk, "s-0"])).text

    assert "No data from Bartek W." in page
    assert "working on paper or in another class" in page


def test_more_than_five_students_in_another_class_are_counted_and_not_named(as_alice, classroom):
    science = Classroom.objects.create(school=classroom.school, name="7B Science")
    for number in range(6):
        pupil = Student.objects.create(student_id=f"more-{number}")
        Enrollment.objects.create(student=pupil, classroom=classroom)
        at_work(pupil.student_id, science)

    page = as_alice.get(reverse("portal:live", args=[classroom.pk])).content.decode()

    assert "from 6 pupils are going to another class.</b>" in page


@pytest.mark.parametrize(
    ("lease_s", "judged_s", "is_said"),
    [
        (600, None, False),
        (None, 120, False),  # The partition is being taken over.
        (86_400, 86_400, True),  # The clock was set back.
        (-3600, -3600, True),
        (None, -3600, True),
        (None, None, True),
    ],
)
def test_halted_note_is_shown_when_no_worker_owns_the_class(
    as_alice, classroom, monkeypatch, lease_s, judged_s, is_said
):
    monkeypatch.setattr("usability.worker.ownership.LEASE", dt.timedelta(minutes=10))
    until, judged = (one and timezone.now() + dt.timedelta(seconds=one) for one in (lease_s, judged_s))
    partition = partition_of_classroom(classroom.pk)
    StreamPartition.objects.create(partition=partition, until=until, cursor_received_at=judged)

    page = as_alice.get(reverse("portal:live", args=[classroom.pk])).content.decode()

    assert ('id="halted" role="alert">' in page) is is_said


def test_halted_note_is_shown_when_detection_is_disabled(as_alice, classroom, settings):
    partition = partition_of_classroom(classroom.pk)
    StreamPartition.objects.create(partition=partition, cursor_received_at=timezone.now())
    address = reverse("portal:live", args=[classroom.pk])
    assert 'id="halted" role="alert" hidden>' in as_alice.get(address).text

    settings.GAIA = replace(settings.GAIA, frustration_detection_enabled=False)

    assert 'id="halted" role="alert">' in as_alice.get(address).text


@pytest.mark.parametrize(
    ("is_served", "is_enabled"), [(True, True), (False, True), (True, False)], ids=["well", "halted", "off"]
)
def test_my_classes_does_not_call_a_class_live_while_detection_is_halted(
    as_alice, classroom, settings, is_served, is_enabled
):
    settings.GAIA = replace(settings.GAIA, frustration_detection_enabled=is_enabled)
    judged = timezone.now() - dt.timedelta(hours=0 if is_served else 1)
    StreamPartition.objects.create(partition=partition_of_classroom(classroom.pk), cursor_received_at=judged)
    at_work("s-0", classroom)

    page = as_alice.get(reverse("portal:classes")).text

    is_well = is_served and is_enabled
    assert ("fresh-live" in page, "not getting through" in page) == (is_well, not is_well)


def test_live_fragment_and_page_show_the_same_card(as_alice, classroom, alert):
    page = as_alice.get(reverse("portal:live", args=[classroom.pk])).content.decode()

    fragment = as_alice.get(reverse("portal:live-fragment", args=[classroom.pk])).content.decode()

    assert fragment.startswith('<div id="live-root"')
    card = f'data-card="{alert.student_id}" data-version="1"'
    assert card in fragment
    assert card in page


@pytest.mark.parametrize("name", ["live", "live-fragment"])
def test_live_page_and_fragment_return_404_to_another_teacher(as_charlie, classroom, name):
    assert as_charlie.get(reverse(f"portal:{name}", args=[classroom.pk])).status_code == 404


def test_settings_offer_the_presets_from_early_to_late(as_alice, classroom):
    page = as_alice.get(reverse("portal:settings", args=[classroom.pk])).text

    assert re.findall(r'name="preset" value="(\w+)"', page) == ["earlier", "balanced", "later"]


def test_student_page_returns_404_to_another_teacher(as_charlie, classroom):
    assert as_charlie.get(reverse("portal:student", args=[classroom.pk, "s-0"])).status_code == 404


def test_student_page_shows_the_name_and_open_signal(as_alice, classroom, alert):
    page = as_alice.get(reverse("portal:student", args=[classroom.pk, "s-0"])).content.decode()

    assert "Bartek Wolski" in page
    assert "5 wrong answers in a row on item 8" in page


def test_student_timeline_table_uses_the_portal_label_for_the_kind_of_help(as_alice, alice, classroom, alert):
    services.helped(alert.pk, who=alice, category="technical")

    page = as_alice.get(reverse("portal:student", args=[classroom.pk, "s-0"])).content.decode()

    assert "Device or app, Alice" in page


@pytest.mark.parametrize(("family", "is_graded"), [("accuracy", True), ("help", False)])
def test_timeline_names_a_signal_as_its_card_does(as_alice, classroom, family, is_graded):
    FrustrationEvent.objects.create(
        student_id="s-0",
        classroom=classroom,
        app_name="fractions-lab",
        event_type=family,
        severity="high",
        detected_at=timezone.now() - dt.timedelta(minutes=5),
        details={"reason": "The reason"},
    )

    page = as_alice.get(reverse("portal:student", args=[classroom.pk, "s-0"])).content.decode()

    assert "episode" not in page.lower()
    assert "<title>The reason</title>" in page
    assert ("sev-high" in page) == is_graded
    assert ('class="c-ep"' in page, 'class="c-asked"' in page) == (is_graded, not is_graded)


@pytest.mark.parametrize("severities", [("high", "low"), ("low", "high")], ids="-".join)
def test_timeline_draws_the_more_serious_of_two_signals_on_top(as_alice, classroom, severities):
    for minutes, family, severity in zip((5, 4), ("accuracy", "hints"), severities, strict=True):
        FrustrationEvent.objects.create(
            student_id="s-0",
            classroom=classroom,
            app_name="fractions-lab",
            event_type=family,
            severity=severity,
            detected_at=timezone.now() - dt.timedelta(minutes=minutes),
            details={"reason": severity},
        )

    page = as_alice.get(reverse("portal:student", args=[classroom.pk, "s-0"])).content.decode()

    assert re.findall(r"<title>(low|high)</title>", page) == ["low", "high"]


def test_timeline_title_names_the_day_on_which_it_ends(as_alice, alice, classroom, alert):
    services.helped(alert.pk, who=alice, category="technical", now=dt.datetime(2025, 12, 31, tzinfo=dt.UTC))
    address = reverse("portal:student", args=[classroom.pk, "s-0"])

    page = as_alice.get(address, {"until": "2026-01-02T10:52:00Z", "span": "week"}).content.decode()

    assert "26 Dec 10:52 – 2 Jan 10:52" in page


def test_student_in_two_classes_shows_the_seat_of_the_viewed_class(as_alice, alice, classroom):
    science = Classroom.objects.create(school=classroom.school, name="7B Science")
    ClassroomTeacher.objects.create(classroom=science, user=alice)
    Enrollment.objects.create(classroom=science, student_id="s-0", seat="E5")

    pages = [as_alice.get(reverse("portal:student", args=[one.pk, "s-0"])) for one in (classroom, science)]

    assert [page.context["page"].pupil.seat for page in pages] == ["B3", "E5"]


def test_student_page_returns_404_under_a_class_the_student_is_not_in(as_alice, alice, classroom):
    science = Classroom.objects.create(school=classroom.school, name="8C Science")
    ClassroomTeacher.objects.create(classroom=science, user=alice)

    assert as_alice.get(reverse("portal:student", args=[science.pk, "s-0"])).status_code == 404


def test_student_page_returns_404_for_an_unknown_student(as_alice, classroom):
    assert as_alice.get(reverse("portal:student", args=[classroom.pk, "s-99"])).status_code == 404


def test_student_id_with_a_nul_character_returns_404(as_alice, classroom):
    """PostgreSQL does not accept NUL characters."""
    address = reverse("portal:student", args=[classroom.pk, "s-0"])

    assert as_alice.get(address.replace("s-0", "%00")).status_code == 404


def test_live_page_makes_at_most_25_queries(as_alice, classroom, alert, django_assert_max_num_queries):
    with django_assert_max_num_queries(25):
        as_alice.get(reverse("portal:live", args=[classroom.pk]))


def test_student_page_shows_rating_feedback_escaped(as_alice, classroom):
    services.record_rating(
        student_id="s-0", app_name="fractions-lab", session_id="s", rating=2, feedback_text="<b>Too fast"
    )

    page = as_alice.get(reverse("portal:student", args=[classroom.pk, "s-0"])).content.decode()

    assert "&lt;b&gt;Too fast" in page


def test_student_page_view_is_logged_and_the_page_says_so(as_alice, alice, classroom):
    page = as_alice.get(reverse("portal:student", args=[classroom.pk, "s-0"])).content.decode()

    assert "Views of this page are recorded" in page
    look = StudentAccess.objects.get()
    assert (look.user, look.student_id, look.action) == (alice, "s-0", "view_timeline")


@pytest.mark.parametrize("until", ["0001-01-01T00:00:00Z", "9999-12-31T23:59:59-14:00", "2026-02-30", "x"])
def test_invalid_or_out_of_range_until_parameter_defaults_to_now(as_alice, classroom, until):
    page = as_alice.get(reverse("portal:student", args=[classroom.pk, "s-0"]), {"until": until})

    assert page.status_code == 200
    assert b"Up to now" not in page.content


def test_refused_student_page_view_is_not_logged(as_charlie, classroom):
    as_charlie.get(reverse("portal:student", args=[classroom.pk, "s-0"]))

    assert not StudentAccess.objects.exists()


def test_student_fragment_after_the_page_adds_no_access_log_entry(as_alice, classroom, alert):
    as_alice.get(reverse("portal:student", args=[classroom.pk, "s-0"]))

    part = as_alice.get(reverse("portal:student-fragment", args=[classroom.pk, "s-0"])).content.decode()

    assert "5 wrong answers in a row on item 8" in part
    assert 'id="facts"' in part
    assert 'id="given"' in part
    assert "Ratings" not in part
    assert StudentAccess.objects.count() == 1


def test_student_fragment_without_a_recent_page_view_is_logged_once(as_alice, alice, bob, classroom):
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


def test_student_fragment_returns_404_to_another_teacher_or_for_unknown_student(
    as_alice, as_charlie, classroom
):
    assert as_charlie.get(reverse("portal:student-fragment", args=[classroom.pk, "s-0"])).status_code == 404
    assert as_alice.get(reverse("portal:student-fragment", args=[classroom.pk, "s-99"])).status_code == 404


def test_live_page_uses_and_names_the_school_time_zone(as_alice, alice, classroom, alert):
    classroom.school.time_zone = "Pacific/Auckland"
    classroom.school.save()
    there = alert.detected_at.astimezone(ZoneInfo("Pacific/Auckland"))

    page = as_alice.get(f"/classes/{classroom.pk}/").content.decode()

    assert f">{there:%H:%M}</time>" in page
    assert "Time zone: Pacific/Auckland." in page
    assert f">{there:%H:%M}</time>" in card_html(classroom, live_signal(alert.pk, who=alice))


def test_my_classes_does_not_use_the_time_zone_of_an_archived_class(as_alice, alice, classroom):
    School.objects.update(time_zone="Pacific/Auckland")
    former = School.objects.create(name="Elm Street School", time_zone="Europe/Lisbon")
    past = Classroom.objects.create(school=former, name="1A Maths", is_archived=True)
    ClassroomTeacher.objects.create(classroom=past, user=alice)
    until = services.pause_class(classroom.pk, who=alice, minutes=10).paused_until

    page = as_alice.get("/").content.decode()

    assert f"{until.astimezone(ZoneInfo('Pacific/Auckland')):%H:%M}" in page
    assert "Europe/Lisbon" not in page


def test_my_classes_shows_each_pause_in_the_time_zone_of_its_school(as_alice, alice, classroom):
    school = School.objects.create(name="Elm Street School", time_zone="Asia/Tokyo")
    abroad = Classroom.objects.create(school=school, name="Zoology")
    ClassroomTeacher.objects.create(classroom=abroad, user=alice)
    here = services.pause_class(classroom.pk, who=alice, minutes=10).paused_until
    there = services.pause_class(abroad.pk, who=alice, minutes=10).paused_until

    page = as_alice.get("/").content.decode()

    assert [words.split() for words in re.findall(r"alerts paused until([^<]*)", page)] == [
        [f"{here:%H:%M}"],
        [f"{there.astimezone(ZoneInfo('Asia/Tokyo')):%H:%M}", "(Asia/Tokyo)"],
    ]


def test_school_form_accepts_only_known_time_zones(client, django_user_model, classroom):
    client.force_login(django_user_model.objects.create_superuser("olga"))
    address = reverse("admin:usability_school_change", args=[classroom.school_id])

    refused = client.post(address, {"name": "Oak Road School", "time_zone": "Mars/Olympus"})
    client.post(address, {"name": "Oak Road School", "time_zone": "Europe/Zurich"})

    assert refused.status_code == 200
    classroom.school.refresh_from_db()
    assert classroom.school.time_zone == "Europe/Zurich"


def test_span_links_and_why_form_keep_the_until_parameter(as_alice, classroom):
    address = reverse("portal:student", args=[classroom.pk, "s-0"])

    page = as_alice.get(
        address, {"until": "2026-03-02T10:52:00Z", "why": "2026-03-02T10:42"}
    ).content.decode()

    assert 'href="?until=2026-03-02T10%3A52%3A00Z&amp;span=week"' in page
    assert 'name="until" value="2026-03-02T10:52:00+00:00"' in page
    assert "Up to 2 Mar 10:52" in page
    assert 'href="?span=hour"' in page


def test_student_with_only_clicks_is_not_shown_as_not_started(as_alice, classroom):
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


def test_student_page_for_the_present_has_no_until_field_or_label(as_alice, classroom):
    page = as_alice.get(reverse("portal:student", args=[classroom.pk, "s-0"])).content.decode()

    assert 'name="until"' not in page
    assert "Up to" not in page
