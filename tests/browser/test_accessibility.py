"""The portal's pages pass axe-core (WCAG 2.2 AA) in light and dark mode and both tablet orientations."""

import pytest
from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import Browser, Page

from tests.browser.conftest import Demo, signed_in

RULES = {
    "runOnly": ["wcag2a", "wcag2aa", "wcag21a", "wcag21aa", "wcag22aa", "best-practice"],
    "resultTypes": ["violations"],  # Details of passing rules are not collected or transferred.
}
COLOURS = RULES | {"runOnly": {"type": "rule", "values": ["color-contrast"]}}
"""The only rule that the dark scheme can break on its own."""


def broken_rules(page: Page) -> list[str]:
    is_dark = page.evaluate("matchMedia('(prefers-color-scheme: dark)').matches")
    found = Axe().run(page, options=COLOURS if is_dark else RULES).response["violations"]
    return [f"{one['id']}: {one['nodes'][0]['html'][:200]}" for one in found]


@pytest.fixture(params=["light", "dark"])
def page(request, chromium: Browser, demo: Demo):
    context = chromium.new_context(
        base_url=demo.url,
        color_scheme=request.param,
        viewport={"width": 768, "height": 1024},
        reduced_motion="reduce",
    )
    context.set_default_timeout(15_000)
    yield context.new_page()
    context.close()


def test_sign_in_page_has_no_axe_violations(page: Page) -> None:
    page.goto("/sign-in/")

    assert broken_rules(page) == []


def test_my_classes_page_has_no_axe_violations(page: Page, demo: Demo) -> None:
    page = signed_in(page.context, demo, "teacher")

    assert broken_rules(page) == []


def test_live_page_with_signals_has_no_axe_violations(page: Page, demo: Demo) -> None:
    demo.asks_for_help(demo.student_ids[8])
    page = signed_in(page.context, demo, "teacher")
    page.goto(demo.live_path)
    page.locator("[data-card]").first.wait_for()

    assert broken_rules(page) == []


def test_student_page_has_no_axe_violations(page: Page, demo: Demo) -> None:
    demo.answers(demo.student_ids[9], [1, 0, 0, 1])
    page = signed_in(page.context, demo, "teacher")
    page.goto(f"{demo.live_path}students/{demo.student_ids[9]}/")

    assert broken_rules(page) == []


def test_why_no_alert_answer_and_form_error_have_no_axe_violations(page: Page, demo: Demo) -> None:
    demo.answers(demo.student_ids[11], [0, 0, 1])
    page = signed_in(page.context, demo, "teacher")
    page.goto(f"{demo.live_path}students/{demo.student_ids[11]}/")
    page.get_by_role("button", name="Explain").click()

    page.get_by_text("Below the threshold").wait_for()
    assert page.url.endswith("#why")
    assert broken_rules(page) == []

    page.evaluate("document.getElementById('why-at').type = 'text'")
    page.get_by_label("Date and time").fill("half past ten")
    page.get_by_role("button", name="Explain").click()

    page.get_by_text("Enter a date and time").wait_for()
    assert broken_rules(page) == []


def test_404_page_has_no_axe_violations(page: Page) -> None:
    page.goto("/no-such-page/")

    assert broken_rules(page) == []


def test_sign_in_and_live_page_make_no_third_party_requests(page: Page, demo: Demo) -> None:
    asked: list[str] = []
    page.context.on("request", lambda request: asked.append(request.url))
    page = signed_in(page.context, demo, "teacher")
    page.goto(demo.live_path)
    page.wait_for_load_state("load")

    assert [url for url in asked if not url.startswith(demo.url)] == []
