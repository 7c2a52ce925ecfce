"""Setting up a second factor and signing in with it in a browser, with axe-core checks on each page."""

import psycopg
from playwright.sync_api import BrowserContext, Page, expect

from tests.account.phone import Phone
from tests.browser.conftest import Demo
from tests.browser.test_accessibility import broken_rules

# A separate account with the teacher's password. Enrolling the teacher would end the session that other tests
# share.
NEW_TEACHER = """
INSERT INTO auth_user (username, password, is_superuser, is_staff, is_active, first_name, last_name, email, date_joined)
SELECT 'grace', password, false, false, true, '', '', '', now() FROM auth_user WHERE username = %s
"""


def go_on(page: Page, button: str, **fields: str) -> None:
    for label, value in fields.items():
        page.get_by_label(label, exact=True).fill(value)
    page.get_by_role("button", name=button).click()


def check(page: Page, heading: str) -> None:
    expect(page.get_by_role("heading", level=1)).to_have_text(heading)
    page.wait_for_load_state()
    assert broken_rules(page) == []


def test_teacher_sets_up_a_second_factor_and_signs_in_with_it(tablet: BrowserContext, demo: Demo) -> None:
    teacher = demo.logins["teacher"]
    with psycopg.connect(demo.database_url) as connection:
        connection.execute(NEW_TEACHER, [teacher["username"]])
    login = {"User name": "grace", "Password": teacher["password"]}
    page = tablet.new_page()
    page.goto("/sign-in/")
    go_on(page, "Sign in", **login)

    page.locator("summary", has_text="grace").click()
    page.get_by_role("link", name="Second factor").click()
    page.get_by_role("link", name="Set up").click()
    check(page, "Set up a second factor")
    go_on(page, "Continue", Password=teacher["password"])
    go_on(page, "Cancel")
    check(page, "Second factor")
    page.go_back()
    check(page, "Second factor")  # and not the cancelled key
    page.get_by_role("link", name="Set up").click()
    go_on(page, "Continue", Password=teacher["password"])
    go_on(page, "Turn on", Code="wrong")
    page.get_by_role("alert").wait_for()
    check(page, "Scan with your app")
    assert page.locator("img.qr").evaluate("picture => picture.naturalWidth") > 0
    phone = Phone.typed(page.locator("#secret").inner_text())
    go_on(page, "Turn on", Code=phone.code())
    check(page, "Save your recovery codes")
    with page.expect_download() as saving:
        page.get_by_role("link", name="Download").click()
    assert saving.value.path().read_text().split() == page.locator("#recovery-codes li").all_inner_texts()

    tablet.clear_cookies()
    page.goto("/account/second-factor/")
    go_on(page, "Sign in", **login)
    check(page, "Enter your code")
    go_on(page, "Sign in", Code=phone.code(ahead_s=30))
    check(page, "Second factor")
    expect(page.get_by_text("10 recovery codes are left")).to_be_visible()
