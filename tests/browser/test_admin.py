"""The admin and the API documentation in a real browser: accessibility, layout and operator actions."""

import re
import uuid
from collections.abc import Iterator
from typing import Any

import pytest
import urllib3
from playwright.sync_api import Browser, Page, expect

from tests.browser.conftest import TIMEOUT_MS, Demo
from tests.browser.test_accessibility import broken_rules
from tests.browser.test_live_class import held_back
from tests.polling import eventually

ADMIN = "/admin/coordination/"
DOCUMENTATION = "/api/docs"
PAGES = [
    "/admin/",
    f"{ADMIN}claudesession/",
    f"{ADMIN}distributedtask/",
    f"{ADMIN}distributedtask/?status__exact=pending",
    f"{ADMIN}distributedlock/",
    f"{ADMIN}lesson/",
    f"{ADMIN}projectionstate/",
    f"{ADMIN}projectionstate/events/",
    "/admin/usability/teacherdashboardalert/",
    "/admin/usability/usabilitymetric/",
    "/admin/usability/student/",
    "/admin/gaia_site/apikey/",
    DOCUMENTATION,
]
ONE_CALL_OPEN = """document.querySelectorAll("main details").forEach((call, at) => {
  if (at) call.replaceChildren(call.querySelector("summary")); else call.open = true;
})"""
"""Keeps the body of one API call only.

The others look the same, and axe-core would take minutes for their 19,000 elements.
"""


@pytest.fixture(scope="module")
def cookies(chromium: Browser, demo: Demo) -> list[Any]:
    """Sign in as an operator through the admin's form, and return the cookies for this module's tests to share."""
    context = chromium.new_context(base_url=demo.url)
    page = context.new_page()
    page.goto("/admin/login/?next=/admin/")
    page.get_by_label("Username").fill(demo.logins["admin"]["username"])
    page.get_by_label("Password").fill(demo.logins["admin"]["password"])
    page.get_by_role("button", name="Log in").click()
    page.wait_for_url(f"{demo.url}/admin/")
    found = context.cookies()
    context.close()
    return found


@pytest.fixture(params=["light", "dark"])
def page(request: Any, chromium: Browser, demo: Demo, cookies: list[Any]) -> Iterator[Page]:
    """Provide an operator's page on a tablet, in each colour scheme."""
    yield from opened(chromium, demo, cookies, scheme=request.param, width=820, height=1180)


@pytest.fixture
def desk(chromium: Browser, demo: Demo, cookies: list[Any]) -> Iterator[Page]:
    """Provide an operator's page on a desktop screen."""
    yield from opened(chromium, demo, cookies, scheme="light", width=1366, height=900)


@pytest.fixture
def phone(chromium: Browser, demo: Demo, cookies: list[Any]) -> Iterator[Page]:
    """Provide an operator's page on a phone, in dark mode."""
    yield from opened(chromium, demo, cookies, scheme="dark", width=390, height=844)


def opened(
    chromium: Browser, demo: Demo, cookies: list[Any], *, scheme: Any, width: int, height: int
) -> Iterator[Page]:
    context = chromium.new_context(
        base_url=demo.url,
        color_scheme=scheme,
        viewport={"width": width, "height": height},
        reduced_motion="reduce",
    )
    context.set_default_timeout(TIMEOUT_MS)
    context.add_cookies(cookies)
    yield context.new_page()
    context.close()


def answer(demo: Demo, path: str) -> tuple[int, dict[str, Any]]:
    """GET a path of the public API with the agent's key, and return the status and body."""
    got = urllib3.request(
        "GET",
        f"{demo.url}/api/v1/{path}",
        headers={"Authorization": f"Bearer {demo.keys['agent']}"},
        timeout=15.0,
        retries=False,
    )
    return got.status, got.json()


def a_name() -> str:
    return uuid.uuid4().hex[:12]


def a_session(demo: Demo) -> str:
    name = f"browser-{a_name()}"
    demo.post("sessions", {"session_name": name, "tier": "worker", "provider": "claude"}, key="agent")
    return name


def a_task(demo: Demo) -> str:
    made = demo.post(
        "tasks",
        {
            "task_type": "survey",
            "idempotency_key": f"browser-{a_name()}",
            "required_capabilities": ["nobody"],
        },
        key="agent",
    )
    return made["id"]


def choose(page: Page, model: str, asked: str, action: str) -> None:
    """Search a change list, tick its only row, run the action and wait for the next page."""
    eventually(lambda: is_listed(page, model, asked))
    page.locator("input.action-select").check()
    page.get_by_label("Action:").select_option(action)
    with page.expect_navigation():
        page.get_by_role("button", name="Run", exact=True).click()


def is_listed(page: Page, model: str, asked: str) -> bool:
    page.goto(f"{ADMIN}{model}/?q={asked}")
    return page.locator("input.action-select").count() == 1


def give_reason(page: Page, verb: str) -> None:
    page.get_by_label("Reason (saved in the audit log)").fill("Said so in the browser")
    page.get_by_role("button", name=verb).click()
    page.locator(".messagelist .success").wait_for()


def test_admin_pages_load_cleanly_pass_axe_and_fit_a_tablet(page: Page, demo: Demo) -> None:
    name, task = a_session(demo), a_task(demo)
    demo.post(f"locks/{name}/acquire", {"owner_id": name, "ttl_s": 60}, key="agent")
    eventually(lambda: is_listed(page, "distributedtask", task))
    failures: list[str] = []
    page.on("console", lambda said: failures.append(said.text) if said.type == "error" else None)

    broken: dict[str, list[str]] = {}
    for address in [
        *PAGES,
        f"{ADMIN}distributedtask/{task}/change/",
        f"{ADMIN}distributedtask/{task}/explain/",
    ]:
        failures.clear()
        page.goto(address)
        if failures:  # Check before axe-core runs, because it does things that the CSP may block.
            broken[address] = list(failures)
        if address == DOCUMENTATION:
            page.evaluate(ONE_CALL_OPEN)
        if found := broken_rules(page):
            broken.setdefault(address, []).extend(found)
        if page.evaluate("document.documentElement.scrollWidth > innerWidth"):
            broken.setdefault(address, []).append("wider than the screen")

    assert broken == {}


def test_classroom_api_key_and_group_forms_have_no_axe_violations(desk: Page, demo: Demo) -> None:
    for address in (
        f"/admin/usability/classroom/{demo.classroom_id}/change/",
        "/admin/gaia_site/apikey/add/",
        "/admin/auth/group/add/",
    ):
        desk.goto(address)

        assert broken_rules(desk) == [], address


def test_admin_login_page_has_no_axe_violations(chromium: Browser, demo: Demo) -> None:
    for page in opened(chromium, demo, [], scheme="light", width=820, height=1180):
        page.goto("/admin/login/")

        assert broken_rules(page) == []


def test_admin_index_shows_no_answer_instead_of_healthy_while_polls_fail(desk: Page) -> None:
    desk.goto("/admin/")
    part = desk.locator("#needs-now")

    desk.route("**/needs-now/", lambda one: one.fulfill(status=503))
    expect(part).to_contain_text("Could not refresh")
    expect(part).not_to_contain_text("Healthy")

    desk.unroute("**/needs-now/")
    expect(part).to_contain_text(re.compile("tasks? waiting"))


def test_admin_index_shows_no_answer_when_a_poll_times_out(desk: Page) -> None:
    desk.clock.install()
    desk.route("**/needs-now/", held_back)
    with desk.expect_request("**/needs-now/"):
        desk.goto("/admin/")
        desk.clock.run_for(5_000)

    desk.clock.run_for(10_000)

    expect(desk.locator("#needs-now")).to_contain_text("Could not refresh")


def test_fleet_counts_show_no_answer_while_polls_fail(desk: Page) -> None:
    desk.goto(f"{ADMIN}claudesession/")
    part = desk.locator("#fleet-counts")

    desk.route("**/counts/", lambda one: one.fulfill(status=503))
    expect(part).to_contain_text("Could not refresh")
    expect(part).not_to_contain_text("idle")

    desk.unroute("**/counts/")
    expect(part).to_contain_text("idle")


def test_cluster_page_follows_the_cluster_without_moving_the_focus(desk: Page, demo: Demo) -> None:
    desk.goto(f"{ADMIN}projectionstate/")
    revision = desk.get_by_role("row", name=re.compile("^Revision")).get_by_role("cell")
    members = desk.get_by_role("region", name="Members")
    before = revision.inner_text()
    members.focus()

    a_session(demo)

    expect(revision).not_to_have_text(before)
    expect(members).to_be_focused()


def test_cluster_page_does_not_look_busy_while_it_refreshes(desk: Page) -> None:
    desk.route("**/status/", held_back)
    with desk.expect_request("**/status/"):
        desk.goto(f"{ADMIN}projectionstate/")

    expect(desk.locator(".htmx-request")).to_have_count(1)
    expect(desk.locator(".htmx-request table")).to_have_count(0)


def test_cluster_page_shows_no_answer_instead_of_healthy_while_polls_fail(desk: Page) -> None:
    desk.goto(f"{ADMIN}projectionstate/")
    part = desk.locator("#cluster-status")

    desk.route("**/status/", lambda one: one.fulfill(status=503))
    expect(part).to_contain_text("Could not refresh")
    expect(part).not_to_contain_text("Healthy")

    desk.unroute("**/status/")
    expect(part).to_contain_text("Healthy")
    expect(part).not_to_contain_text("Could not refresh")


def test_load_cell_in_the_session_list_does_not_overflow(desk: Page, demo: Demo) -> None:
    name = a_session(demo)
    eventually(lambda: is_listed(desk, "claudesession", name))
    desk.goto(f"{ADMIN}claudesession/")
    cell = desk.locator("td.field-load_now").first

    assert cell.evaluate("cell => cell.scrollWidth <= cell.clientWidth")


def test_long_names_do_not_overflow_the_task_tables(desk: Page, demo: Demo) -> None:
    key = a_name()
    demo.post("sessions", {"session_name": key * 20, "tier": "worker", "provider": "claude"}, key="agent")
    wish = {"task_type": key * 8, "idempotency_key": key, "required_capabilities": ["nobody"]}
    task = demo.post("tasks", wish, key="agent")
    fits = "table => table.scrollWidth <= table.clientWidth"

    desk.goto(f"{ADMIN}distributedtask/{task['id']}/explain/")
    assert desk.locator(".table-wrap").evaluate(fits)

    demo.post(f"tasks/{task['id']}/cancel", {"reason": key * 8}, key="admin")
    eventually(lambda: is_listed(desk, "distributedtask", f"{key}&status__exact=cancelled"))
    assert desk.locator(".results").evaluate(fits)


def test_admin_list_on_a_phone_is_above_the_fold_with_filters_collapsed(phone: Page) -> None:
    phone.goto(f"{ADMIN}distributedtask/?status__exact=pending")
    chosen = phone.get_by_role("link", name="pending", exact=True)
    other = phone.get_by_role("link", name="completed", exact=True)

    assert phone.locator("#toolbar").bounding_box()["y"] < 844
    assert (chosen.is_visible(), other.is_visible()) == (True, False)
    phone.get_by_label("Show filters").check()
    assert other.is_visible()
    assert broken_rules(phone) == []


def test_form_rows_fit_their_card_on_a_phone(phone: Page, demo: Demo) -> None:
    phone.goto(f"/admin/usability/classroom/{demo.classroom_id}/change/")

    cut_off = phone.locator(".aligned .form-row").evaluate_all(
        "rows => rows.filter(row => row.scrollWidth > row.clientWidth).map(row => row.className)"
    )

    assert cut_off == []


def test_filters_are_in_a_card_beside_the_list(desk: Page) -> None:
    desk.goto("/admin/auth/user/")
    table, filters = (desk.locator(part).bounding_box() for part in (".results", "#changelist-filter"))

    assert filters["x"] - (table["x"] + table["width"]) >= 16


def test_buttons_of_a_row_are_below_its_title(desk: Page) -> None:
    desk.goto("/admin/usability/student/")
    desk.locator("#result_list tbody a").first.click()
    title, buttons = (desk.locator(part).bounding_box() for part in (".titles", ".row-tools"))

    assert buttons["y"] >= title["y"] + title["height"]


def test_tabs_and_counters_are_not_underlined(desk: Page) -> None:
    desk.goto(f"{ADMIN}claudesession/")

    for links in (".tabs a", ".ops-counts a"):
        expect(desk.locator(links).first).to_have_css("text-decoration-line", "none")


def test_permission_date_and_time_pickers_have_enough_contrast_in_dark_mode(phone: Page) -> None:
    phone.goto("/admin/auth/group/add/")
    expect(phone.locator(".selector-chosen")).to_be_visible()
    assert broken_rules(phone) == []

    phone.goto("/admin/gaia_site/apikey/add/")
    for opener in ("#calendarlink0", "#clocklink0"):
        phone.locator(opener).click()
        assert broken_rules(phone) == []
        phone.keyboard.press("Escape")


def test_back_to_a_list_does_not_restore_ticks_by_position(desk: Page) -> None:
    desk.goto("/admin/gaia_site/apikey/")
    desk.locator("input.action-select").first.check()
    desk.goto("/admin/")

    desk.go_back()

    assert desk.locator("input.action-select:checked").count() == 0


def test_reloading_the_page_of_a_new_key_creates_no_second_key(desk: Page) -> None:
    name = f"reloaded-{uuid.uuid4().hex[:8]}"
    desk.goto("/admin/gaia_site/apikey/add/")
    desk.locator("#id_name").fill(name)
    desk.locator("#id_owner").select_option(label="admin")
    desk.locator("[name=scopes][value=agent]").check()
    desk.locator("[name=_save]").click()
    expect(desk.locator("#secret")).to_be_visible()
    desk.wait_for_url("**/apikey/")

    desk.reload()

    expect(desk.locator("#result_list").get_by_role("link", name=name)).to_have_count(1)


def test_operator_pauses_and_resumes_a_session(desk: Page, demo: Demo) -> None:
    name = a_session(demo)

    choose(desk, "claudesession", name, "pause")
    desk.locator(".messagelist .success").wait_for()
    eventually(lambda: answer(demo, f"sessions/{name}")[1]["status"] == "paused")

    choose(desk, "claudesession", name, "resume")
    desk.locator(".messagelist .success").wait_for()
    eventually(lambda: answer(demo, f"sessions/{name}")[1]["status"] == "idle")


def test_operator_cancels_a_task_with_a_reason_and_requeues_it(desk: Page, demo: Demo) -> None:
    task = a_task(demo)

    choose(desk, "distributedtask", task, "cancel")
    assert broken_rules(desk) == []
    expect(desk.locator("ol.breadcrumbs [aria-current=page]")).to_have_text("Cancel these tasks?")
    give_reason(desk, "Cancel tasks")
    eventually(lambda: answer(demo, f"tasks/{task}")[1]["status"] == "cancelled")

    choose(desk, "distributedtask", task, "requeue")
    desk.locator(".messagelist .success").wait_for()
    eventually(lambda: answer(demo, f"tasks/{task}")[1]["status"] == "pending")


def test_cancelling_a_task_on_its_page_records_the_reason_in_its_history(desk: Page, demo: Demo) -> None:
    task = a_task(demo)
    eventually(lambda: is_listed(desk, "distributedtask", task))
    desk.goto(f"{ADMIN}distributedtask/{task}/change/")

    desk.get_by_role("button", name="Cancel").click()
    give_reason(desk, "Cancel tasks")

    assert desk.url.endswith(f"{task}/change/")
    eventually(lambda: answer(demo, f"tasks/{task}")[1]["status"] == "cancelled")
    desk.get_by_role("link", name="History").click()
    expect(desk.get_by_role("row", name="task_cancelled")).to_contain_text("Said so in the browser")


def test_operator_force_releases_a_lock_with_a_reason(desk: Page, demo: Demo) -> None:
    key = f"browser-{a_name()}"
    demo.post(f"locks/{key}/acquire", {"owner_id": "somebody", "ttl_s": 120}, key="agent")

    choose(desk, "distributedlock", key, "force_release")
    give_reason(desk, "Force release")

    eventually(lambda: answer(demo, f"locks/{key}")[0] == 404)


def test_back_to_a_user_does_not_tick_what_a_colleague_has_revoked_since(desk: Page) -> None:
    desk.goto("/admin/auth/user/add/")
    desk.get_by_label("Username").fill(a_name())
    for field in desk.locator("[type=password]").all():
        field.fill("a long phrase for nobody")
    desk.get_by_role("button", name="Save and continue editing").click()
    desk.wait_for_url("**/change/")
    colleague, address = desk.context.new_page(), desk.url
    for page, is_staff in ((desk, True), (colleague, False)):
        page.goto(address)
        page.get_by_label("Staff status").set_checked(is_staff)
        page.locator(f"#id_user_permissions_{'from' if is_staff else 'to'} option").first.dblclick()
        page.get_by_role("button", name="Save", exact=True).click()
        page.wait_for_url("**/auth/user/")

    desk.go_back()

    expect(desk.get_by_label("Staff status")).not_to_be_checked()
    expect(desk.locator("#id_user_permissions_from option").first).to_be_attached()
    expect(desk.locator("#id_user_permissions_to option")).to_have_count(0)


def test_search_icon_does_not_touch_its_label(desk: Page) -> None:
    desk.goto("/admin/usability/student/")

    gap_px = desk.locator("label[for=searchbar] svg").evaluate("""icon => {
      const words = document.createRange();
      words.selectNode(icon.nextSibling);
      return words.getBoundingClientRect().left - icon.getBoundingClientRect().right;
    }""")

    assert gap_px >= 3


def test_field_for_a_school_does_not_offer_to_delete_the_school(desk: Page) -> None:
    desk.goto("/admin/usability/student/add/")

    expect(desk.get_by_title("Add another school")).to_be_visible()
    expect(desk.get_by_title("Delete selected school")).to_be_hidden()
