"""The invitation flow from the admin to a teacher's first sign-in, with axe-core checks on each page."""

import psycopg
import pytest
from playwright.sync_api import BrowserContext, expect

from tests.browser.conftest import Demo, signed_in
from tests.browser.test_second_factor import check, go_on

OF_A_ROSTER = """
INSERT INTO auth_user (username, password, is_superuser, is_staff, is_active, first_name, last_name, email, date_joined)
VALUES ('hedy', '!', false, false, true, '', '', '', now())
"""
CHOSEN = "a few unrelated words"


def test_invitation_sets_a_password_once_and_its_token_is_in_no_request_url(
    tablet: BrowserContext, demo: Demo
) -> None:
    with psycopg.connect(demo.database_url) as connection:
        connection.execute(OF_A_ROSTER)
    page = signed_in(tablet, demo, "admin")
    page.goto("/admin/auth/user/?q=hedy")
    page.locator("input.action-select").check()
    page.locator("select[name=action]").select_option("invite")
    page.locator("button[name=index]").click()
    link = page.locator("#secret").inner_text()
    tablet.clear_cookies()
    asked: list[str] = []
    page.on("request", lambda request: asked.append(f"{request.url} {request.headers.get('referer')}"))

    page.goto(link)
    check(page, "Choose your password")
    go_on(page, "Set password", **{"New password": CHOSEN, "New password again": CHOSEN})
    page.get_by_role("status").wait_for()
    check(page, "Choose your password")

    page.goto(link)
    expect(page.get_by_role("alert")).to_contain_text("This link has already been used")
    check(page, "Your invitation")
    page.get_by_role("link", name="Sign in with a password").click()
    go_on(page, "Sign in", **{"User name": "hedy", "Password": CHOSEN})
    check(page, "My classes")
    assert not any(link.partition("#")[2] in one for one in asked)


def test_skip_link_on_the_invitation_page_shows_no_used_link_error(tablet: BrowserContext) -> None:
    page = tablet.new_page()
    page.goto("/account/invitation/")
    # The page's own listener was added first, so it has run by the time this one does.
    page.evaluate("addEventListener('hashchange', () => { window.skippedTo = location.hash; })")

    page.get_by_role("link", name="Skip to content").press("Enter")

    page.wait_for_function("() => window.skippedTo === '#main'")
    expect(page.get_by_role("main")).to_be_focused()
    expect(page.get_by_role("alert")).to_have_count(0)


@pytest.mark.parametrize("path", ["/sign-in/", "/admin/login/", "/account/password/"])
def test_history_does_not_keep_a_password_that_was_sent(
    tablet: BrowserContext, demo: Demo, path: str
) -> None:
    page = signed_in(tablet, demo, "teacher") if "account" in path else tablet.new_page()
    page.goto(path)
    for field in page.locator("input[required]").all():
        field.fill(CHOSEN)
    with page.expect_navigation():
        page.keyboard.press("Enter")
    page.goto("/account/invitation/")
    methods: set[str] = set()
    page.on("request", lambda request: methods.add(request.method))

    page.go_back()
    page.reload()

    assert methods == {"GET"}


def test_history_does_not_keep_a_password_that_was_sent_from_an_outdated_page(tablet: BrowserContext) -> None:
    page = tablet.new_page()
    page.goto("/sign-in/")
    for field in page.locator("input[required]").all():
        field.fill(CHOSEN)
    tablet.clear_cookies(name="csrftoken")  # signing in in another tab replaces it
    with page.expect_navigation():
        page.keyboard.press("Enter")
    expect(page.get_by_role("heading")).to_have_text("This page is out of date")

    assert page.reload().request.method == "GET"
