"""Trends, settings, back-tests and profiles in a real browser: accessibility, keyboard, live updates."""

import re
from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from django.template.loader import render_to_string
from playwright.sync_api import Browser, Page, Route, expect

from tests.browser.conftest import Demo, sign_in, signed_in
from tests.browser.pages import click_in_time, until
from tests.browser.test_accessibility import broken_rules
from tests.browser.test_live_class import held_back
from tests.polling import eventually
from tests.portal.test_charts import trends
from usability.portal.trend_charts import charts_of
from usability.portal.words import FAMILIES, HELP_KINDS
from usability.proportions import Share
from usability.selectors.shapes import Effect
from usability.selectors.trends import HelpKind, Ratings, SignalFamily, Unhelped

WIDTHS = {"light": 820, "dark": 1280}


def opened(chromium: Browser, demo: Demo, scheme: Any) -> Any:
    context = chromium.new_context(
        base_url=demo.url,
        color_scheme=scheme,
        viewport={"width": WIDTHS[scheme], "height": 1180},
        reduced_motion="reduce",
    )
    context.set_default_timeout(30_000)
    return context


@pytest.fixture(params=["light", "dark"])
def as_teacher(request: Any, chromium: Browser, demo: Demo) -> Iterator[Page]:
    context = opened(chromium, demo, request.param)
    yield signed_in(context, demo, "teacher")
    context.close()


@pytest.fixture(params=["light", "dark"])
def as_admin(request: Any, chromium: Browser, demo: Demo) -> Iterator[Page]:
    context = opened(chromium, demo, request.param)
    yield signed_in(context, demo, "admin")
    context.close()


def refusals(page: Page) -> list[str]:
    """Collect console errors from now on. Check them before running axe-core, which adds inline styles."""
    heard: list[str] = []
    page.on("console", lambda message: heard.append(message.text) if message.type == "error" else None)
    return heard


def fits(page: Page) -> bool:
    return page.evaluate("document.documentElement.scrollWidth <= innerWidth")


# ---------------------------------------------------------------- the teacher's pages


def test_trends_page_switches_period_passes_axe_and_fits_the_screen(as_teacher: Page, demo: Demo) -> None:
    heard = refusals(as_teacher)
    as_teacher.goto(f"{demo.live_path}trends/")
    as_teacher.get_by_role("link", name="2 weeks, by day").click()
    expect(as_teacher.locator("[aria-current=page]", has_text="2 weeks")).to_be_visible()
    for more in as_teacher.locator("details.more > summary").all():
        more.click()

    assert heard == []
    assert broken_rules(as_teacher) == []
    assert as_teacher.url.endswith("?period=days")
    assert fits(as_teacher)


def test_chosen_trends_period_keeps_the_keyboard_focus(teacher: Page, demo: Demo) -> None:
    teacher.goto(f"{demo.live_path}trends/")
    year = teacher.get_by_role("link", name="School year")

    year.press("Enter")

    expect(year).to_have_attribute("aria-current", "page")
    expect(year).to_be_focused()


def test_folded_tables_of_the_trends_are_open_only_while_printing(teacher: Page, demo: Demo) -> None:
    teacher.goto(f"{demo.live_path}trends/")
    folded = teacher.locator("details.more:not([open])")
    before = folded.count()
    assert before

    teacher.evaluate("dispatchEvent(new Event('beforeprint'))")
    expect(folded).to_have_count(0)
    teacher.evaluate("dispatchEvent(new Event('afterprint'))")
    expect(folded).to_have_count(before)


def test_back_to_the_previous_trends_period_shows_the_whole_page(teacher: Page, demo: Demo) -> None:
    teacher.goto(f"{demo.live_path}trends/")
    year = teacher.get_by_role("link", name="School year")
    year.click()
    expect(year).to_have_attribute("aria-current", "page")

    teacher.go_back()

    expect(teacher.get_by_role("link", name="8 weeks")).to_have_attribute("aria-current", "page")
    expect(teacher.get_by_role("link", name="Live class")).to_be_visible()


def test_choosing_a_trends_period_leaves_nothing_in_web_storage(teacher: Page, demo: Demo) -> None:
    teacher.goto(f"{demo.live_path}trends/")
    year = teacher.get_by_role("link", name="School year")

    year.click()

    expect(year).to_have_attribute("aria-current", "page")
    assert teacher.evaluate("({ ...localStorage, ...sessionStorage })") == {}


def test_trends_period_that_fails_to_load_changes_neither_page_nor_address(teacher: Page, demo: Demo) -> None:
    teacher.goto(f"{demo.live_path}trends/")
    teacher.route("**/trends/?*", lambda period: period.fulfill(status=502, body="<h1>A proxy's page</h1>"))
    teacher.evaluate("window.ended = 0; addEventListener('htmx:finally:request', () => { ended += 1; })")

    teacher.get_by_role("link", name="School year").click()
    until(teacher, "ended === 1")

    expect(teacher.get_by_role("link", name="8 weeks")).to_have_attribute("aria-current", "page")
    assert teacher.evaluate("location.search") == ""


def test_choosing_a_trends_period_aborts_the_request_for_the_previous_one(teacher: Page, demo: Demo) -> None:
    teacher.goto(f"{demo.live_path}trends/")
    teacher.route("**/trends/?period=days", held_back)
    year = teacher.get_by_role("link", name="School year")
    teacher.get_by_role("link", name="2 weeks, by day").click()

    with teacher.expect_event("requestfailed"):
        year.click()

    expect(year).to_have_attribute("aria-current", "page")


def a_full_year() -> str:
    """Render the trends of a class that has data for every chart, with the longest labels."""
    effect = Effect("better", 0.3, 50, 0.2, 0.45, 0.9, 50, 0.8, 1.0, 600)
    found = replace(
        trends(*range(16, 8, -1)),
        help_kinds=tuple(HelpKind(kind, 12, effect) for kind in HELP_KINDS),
        unhelped=(Unhelped("right_answers", 40, Share(30, 100), Share(50, 100)),),
        families=tuple(SignalFamily(name, 9, 12_000 / (1 + n), 3, 1) for n, name in enumerate(FAMILIES)),
        ratings=(Ratings("fractions-lab", 20, (0, 2, 4, 8, 6), 3.9),),
    )
    classroom = {"id": found.classroom_id, "name": found.name}
    return render_to_string(
        "portal/_trends.html", {"classroom": classroom, "found": found, **charts_of(found)}
    )


@pytest.mark.parametrize("width", [360, 1280])
def test_trend_charts_are_to_scale_and_uncropped_at_any_width(teacher: Page, demo: Demo, width: int) -> None:
    teacher.set_viewport_size({"width": width, "height": 9000})
    teacher.goto(f"{demo.live_path}trends/")

    teacher.locator("#trends").evaluate("(part, html) => { part.innerHTML = html; }", a_full_year())

    longest, second = (bar.bounding_box()["width"] for bar in teacher.locator(".bars rect").all()[:2])
    assert longest == pytest.approx(2 * second, abs=1)
    for mark in teacher.locator(".bars b, .pairs circle, .pairs text, .chart-scale text").all():
        expect(mark).to_be_in_viewport(ratio=0.99)
    expect(teacher.locator(".c-dot").last).to_be_in_viewport()
    assert fits(teacher)
    assert broken_rules(teacher) == []


def test_student_timeline_on_a_phone_shows_row_labels_and_the_newest_data(teacher: Page, demo: Demo) -> None:
    pupil = demo.student_ids[20]
    demo.answers(pupil, [1, 0, 1])
    teacher.set_viewport_size({"width": 390, "height": 844})
    teacher.goto(f"{demo.live_path}students/{pupil}/")

    chart = teacher.locator(".chart-room")

    # The labels must be outside the scrolling area, where WebKit would draw them over the newest data.
    expect(teacher.locator(":not(.chart-room) > .chart-names").get_by_text("Corrections")).to_be_in_viewport()
    expect(chart.locator(".c-now")).to_be_in_viewport()
    assert chart.evaluate("room => room.scrollWidth > room.clientWidth"), "it is drawn too small to read"
    assert fits(teacher)


def test_settings_page_loads_cleanly_passes_axe_and_fits_the_screen(as_teacher: Page, demo: Demo) -> None:
    heard = refusals(as_teacher)
    as_teacher.goto(f"{demo.live_path}settings/")
    for more in as_teacher.locator("details.more > summary").all():
        more.click()

    assert heard == []
    assert broken_rules(as_teacher) == []
    assert fits(as_teacher)


def test_settings_page_with_errors_has_no_axe_violations(as_teacher: Page, demo: Demo) -> None:
    as_teacher.goto(f"{demo.live_path}settings/")
    as_teacher.get_by_label("Alerts", exact=True).fill("99")
    as_teacher.get_by_role("button", name="Save changes").click()

    expect(as_teacher.get_by_text("Enter a number from 0 to 20.").first).to_be_visible()
    assert broken_rules(as_teacher) == []


def test_why_no_alert_accepts_a_minute_after_the_page_was_loaded(teacher: Page, demo: Demo) -> None:
    teacher.goto(f"{demo.live_path}students/{demo.student_ids[0]}/")
    field = teacher.get_by_label("Date and time")
    later = datetime.fromisoformat(field.input_value()) + timedelta(minutes=10)

    field.fill(later.isoformat(timespec="minutes"))
    teacher.get_by_role("button", name="Explain").click()

    # Only the server knows how long the page has been open.
    expect(teacher.locator("#why-error")).to_contain_text("in the future")


def test_budget_preview_updates_while_typing(teacher: Page, demo: Demo) -> None:
    teacher.goto(f"{demo.live_path}settings/")

    teacher.get_by_label("at most at once").fill("")

    expect(teacher.locator("#budget-hint")).to_contain_text("Enter two numbers")


def test_budget_preview_catches_up_with_the_last_entry_on_a_slow_network(teacher: Page, demo: Demo) -> None:
    teacher.goto(f"{demo.live_path}settings/")
    held: list[Route] = []
    teacher.route("**/*burst=*", lambda preview: held.append(preview), times=1)  # noqa: PLW0108  Playwright marks its handlers
    burst = teacher.get_by_label("at most at once")
    for entry in ("7", "8", ""):
        burst.evaluate("(field, entry) => { field.value = entry; }", entry)
        burst.dispatch_event("change")
    eventually(lambda: teacher.evaluate("true") and held, "the first request", 15)

    held[0].continue_()

    expect(teacher.locator("#budget-hint")).to_contain_text("Enter two numbers")


def test_budget_preview_follows_an_entry_that_was_kept_over_a_pause(teacher: Page, demo: Demo) -> None:
    # As on a busy device, where a timer set while the page loads fires only after DOMContentLoaded.
    teacher.add_init_script("const real = setTimeout; window.setTimeout = (run, ms = 500) => real(run, ms)")
    with demo.with_new_class() as own:
        teacher.goto(f"{own.live_path}settings/")
        teacher.get_by_label("at most at once").fill("")

        with teacher.expect_navigation():
            teacher.locator("#pause-form button").click()

        expect(teacher.locator("#budget-hint")).to_contain_text("Enter two numbers")


def test_back_to_the_settings_shows_what_a_co_teacher_has_saved_since(teacher: Page, demo: Demo) -> None:
    with demo.with_new_class() as own:
        for page, burst in ((teacher, "5"), (teacher.context.new_page(), "9")):
            page.goto(f"{own.live_path}settings/")
            page.get_by_label("at most at once").fill(burst)
            save(page, "Save changes")

        teacher.go_back()

        expect(teacher.locator("[name=version]")).to_have_value("2")
        expect(teacher.get_by_label("at most at once")).to_have_value("9")


def test_saving_one_part_of_the_settings_keeps_what_was_entered_in_the_others(
    teacher: Page, demo: Demo
) -> None:
    burst, preset = teacher.get_by_label("at most at once"), teacher.get_by_label("Later and surer")
    reminders = teacher.locator("[data-unsaved]:visible")

    with demo.with_new_class() as own:
        teacher.goto(f"{own.live_path}settings/")
        burst.fill("7")
        preset.check()
        teacher.get_by_label("in every").select_option(index=0)
        teacher.get_by_label("Use quiet hours").check()
        teacher.get_by_label("Monday").uncheck()
        teacher.locator("[data-place]:not(.seat-empty)").first.press("Delete")
        entered = entries(teacher)

        save(teacher, "Pause alerts")
        assert entries(teacher) == entered
        expect(reminders).to_have_count(2)
        save(teacher, "Save changes")
        expect(reminders).to_have_text("Your changes to the seats are not saved yet.")
        expect(teacher.locator("#seat-changes")).to_contain_text("Changes not saved")
        save(teacher, "Save seats")

        expect(reminders).to_have_count(0)
        expect(burst).to_have_value("7")
        expect(preset).to_be_checked()
        assert entries(teacher)["seats"] == entered["seats"]


def test_times_of_quiet_hours_can_be_entered_only_if_they_will_be_saved(teacher: Page, demo: Demo) -> None:
    start = teacher.get_by_label("From", exact=True)

    with demo.with_new_class() as own:
        teacher.goto(f"{own.live_path}settings/")
        assert start.is_hidden()
        assert teacher.get_by_label("Monday").is_hidden()

        teacher.get_by_label("Use quiet hours").check()
        start.fill("12:00")
        save(teacher, "Save changes")

        expect(start).to_be_visible()
        expect(start).to_have_value("12:00")


def test_entries_kept_over_a_pause_do_not_overwrite_a_co_teachers_changes(teacher: Page, demo: Demo) -> None:
    with demo.with_new_class() as own:
        other = teacher.context.new_page()
        for page, burst in ((teacher, "5"), (other, "9")):
            page.goto(f"{own.live_path}settings/")
            page.get_by_label("at most at once").fill(burst)
        save(other, "Save changes")
        save(teacher, "Pause alerts")

        teacher.get_by_role("button", name="Save changes").click()

        expect(teacher.get_by_text("The current settings are shown below.")).to_be_visible()
        expect(teacher.get_by_label("at most at once")).to_have_value("9")


@pytest.mark.parametrize(("field", "button"), [("#id_alerts", "Save changes"), ("[data-seat]", "Save seats")])
def test_entries_that_were_refused_are_kept_when_another_part_is_saved(
    teacher: Page, demo: Demo, field: str, button: str
) -> None:
    with demo.with_new_class() as own:
        teacher.goto(f"{own.live_path}settings/")
        teacher.get_by_text("Seats as a table").click()
        teacher.locator(field).first.fill("99")
        with teacher.expect_navigation():
            teacher.get_by_role("button", name=button).click()

        save(teacher, "Pause alerts")

        expect(teacher.locator("[data-unsaved]:visible")).to_have_count(1)
        expect(teacher.locator(field).first).to_have_value("99")


@pytest.mark.parametrize("is_undone", [False, True])
def test_leaving_after_a_refused_move_asks_unless_the_move_was_undone(
    teacher: Page, demo: Demo, is_undone: bool
) -> None:
    asked = []
    teacher.on("dialog", lambda dialog: (asked.append(dialog.type), dialog.accept()))
    with demo.with_new_class() as own:
        teacher.goto(f"{own.live_path}settings/")
        teacher.get_by_text("Seats as a table").click()
        seat = teacher.locator("[data-seat]").first
        stored = seat.input_value()
        seat.fill("99")
        with teacher.expect_navigation():
            teacher.get_by_role("button", name="Save seats").click()
        if is_undone:
            seat.fill(stored)

        teacher.get_by_role("link", name="Trends", exact=True).click()

        teacher.wait_for_url("**/trends/")
        assert asked == ([] if is_undone else ["beforeunload"])


@pytest.mark.parametrize(("apart_s", "taps"), [(0.3, 0), (0.6, 1)])
def test_double_tap_on_pause_alerts_does_not_resume_them(
    teacher: Page, demo: Demo, apart_s: float, taps: int
) -> None:
    with demo.with_new_class() as own:
        teacher.goto(f"{own.live_path}settings/")
        save(teacher, "Pause alerts")
        box = teacher.get_by_role("button", name="Resume alerts").bounding_box()
        teacher.evaluate("taps = 0; addEventListener('submit', (e) => { taps += 1; e.preventDefault(); })")
        began_s = teacher.evaluate("performance.timeOrigin") / 1000
        until(teacher, f"performance.now() > {apart_s * 1000}")

        click_in_time(teacher, box["x"] + 20, box["y"] + 20, times=1, apart_ms=0, began_s=began_s + apart_s)

        assert teacher.evaluate("taps") == taps


def save(page: Page, button: str) -> None:
    with page.expect_navigation():
        page.get_by_role("button", name=button).click()
    expect(page.get_by_text("Saved at")).to_be_visible()


def entries(page: Page) -> dict[str, list[str]]:
    """Return what the settings page shows in its form of rules, and on its seat map."""
    return page.evaluate("""() => ({
        rules: [...new FormData(document.forms["rules-form"])].filter(([name]) => !name.startsWith("csrf")).map(String),
        seats: [...document.querySelectorAll("[data-place]")].map((seat) => seat.ariaLabel),
    })""")


def test_student_can_be_reseated_by_keyboard_with_each_step_announced(teacher: Page, demo: Demo) -> None:
    teacher.goto(f"{demo.live_path}settings/")
    seat = teacher.locator("[data-place=A1]")
    name = seat.get_attribute("title") or ""
    row = len(teacher.locator("[data-place^=A]").all())

    seat.focus()
    teacher.keyboard.press("Enter")
    expect(teacher.locator("#seat-status")).to_have_text(f"{name} picked up. Choose a place.")
    for _ in range(row - 1):
        teacher.keyboard.press("ArrowDown")
    teacher.keyboard.press("Enter")

    expect(teacher.locator("#seat-status")).to_have_text(f"{name} sits at A{row}.")
    expect(teacher.locator("#seat-changes")).to_contain_text("Changes not saved: 1")
    save(teacher, "Save seats")
    expect(teacher.locator(f"[data-place=A{row}]")).to_have_accessible_description(name)


def test_seat_is_named_by_its_visible_text_and_described_by_the_full_name(teacher: Page, demo: Demo) -> None:
    teacher.goto(f"{demo.live_path}settings/")
    seat = teacher.get_by_role("button").filter(has_text="Ada B.")

    expect(seat).to_have_accessible_name(f"Ada B., {seat.get_attribute('data-place')}")
    expect(seat).to_have_accessible_description("Ada Brandt")


def test_refusal_takes_the_focus_and_the_next_save_shows_its_confirmation(teacher: Page, demo: Demo) -> None:
    with demo.with_new_class() as own:
        teacher.goto(f"{own.live_path}settings/")
        burst = teacher.get_by_label("at most at once")
        burst.fill("50")
        burst.press("Enter")
        expect(teacher.get_by_role("alert").filter(has_text="Not saved yet")).to_be_focused()
        expect(burst).to_have_accessible_description(re.compile("from 0 to 20"))

        teacher.keyboard.press("Tab")
        teacher.keyboard.press("Enter")
        expect(burst).to_be_focused()
        burst.fill("2")
        burst.press("Enter")

        expect(teacher.get_by_text("Saved at")).to_be_in_viewport()


def test_dragging_swaps_seats_and_dropping_outside_the_map_changes_nothing(teacher: Page, demo: Demo) -> None:
    teacher.goto(f"{demo.live_path}settings/")
    one, other = teacher.locator("[data-place=B1]"), teacher.locator("[data-place=C1]")
    name = (one.get_attribute("aria-label") or "").split(",")[0]

    one.drag_to(other)
    expect(other).to_have_attribute("aria-label", f"{name}, C1")
    other.hover()
    teacher.mouse.down()
    teacher.mouse.move(5, 5, steps=5)
    teacher.mouse.up()
    one.click()

    expect(one).to_have_attribute("aria-pressed", "true")
    expect(other).to_have_attribute("aria-label", f"{name}, C1")


def test_escape_cancels_a_seat_move_and_delete_unseats_the_student(teacher: Page, demo: Demo) -> None:
    teacher.goto(f"{demo.live_path}settings/")
    seat = teacher.locator("[data-place=B1]")
    name = seat.get_attribute("title") or ""

    seat.focus()
    teacher.keyboard.press("Enter")
    teacher.keyboard.press("Escape")
    expect(teacher.locator("#seat-status")).to_have_text("Put back.")
    seat.focus()
    teacher.keyboard.press("Delete")

    expect(teacher.locator("#seat-status")).to_have_text(f"{name} is off the map.")
    expect(teacher.locator("#unseated button")).to_have_count(1)


def test_escape_keeps_the_focus_on_a_student_who_is_not_on_the_map(teacher: Page, demo: Demo) -> None:
    teacher.goto(f"{demo.live_path}settings/")
    teacher.locator("[data-place=B1]").press("Delete")
    unseated = teacher.locator("#unseated button")
    unseated.press("Enter")

    teacher.keyboard.press("Escape")

    expect(teacher.locator("#seat-status")).to_have_text("Put back.")
    expect(unseated).to_be_focused()


@pytest.mark.parametrize(("theirs", "mine"), [("B1", "C1"), ("C1", "B1")])
def test_student_refused_a_seat_that_a_co_teacher_filled_is_listed_as_not_on_the_map(
    teacher: Page, demo: Demo, theirs: str, mine: str
) -> None:
    with demo.with_new_class() as own:
        other, names = teacher.context.new_page(), {}
        for page, place in ((other, theirs), (teacher, mine)):
            page.goto(f"{own.live_path}settings/")
            names[place] = page.locator(f"[data-place={place}]").inner_text()
            page.locator(f"[data-place={place}]").click()
            page.locator("[data-place]").last.click()
        wanted = teacher.locator("[data-place]").last.get_attribute("data-place")
        save(other, "Save seats")

        with teacher.expect_navigation():
            teacher.get_by_role("button", name="Save seats").click()

        expect(teacher.locator(f"[data-place={wanted}]")).to_have_text(names[theirs])
        expect(teacher.locator("#unseated button")).to_have_text(f"{names[mine]} ({wanted})")
        expect(teacher.locator("#seat-changes")).to_have_text("Changes not saved: 1")


def test_seat_editor_of_the_widest_room_fits_a_phone_with_seats_to_tap(teacher: Page, demo: Demo) -> None:
    teacher.set_viewport_size({"width": 360, "height": 740})
    with demo.with_new_class() as own:
        teacher.goto(f"{own.live_path}settings/")
        teacher.get_by_text("Seats as a table").click()
        teacher.locator("[data-seat]").first.fill("L1")

        save(teacher, "Save seats")

        assert teacher.locator("[data-place=L1]").bounding_box()["width"] >= 44
        assert fits(teacher)


def test_discarding_the_rules_keeps_unsaved_seats(teacher: Page, demo: Demo) -> None:
    teacher.goto(f"{demo.live_path}settings/")
    stored = entries(teacher)
    teacher.get_by_label("at most at once").fill("17")
    teacher.locator("[data-place=B1]").press("Delete")
    entered = entries(teacher)

    with teacher.expect_navigation():
        teacher.get_by_role("link", name="Discard").click()

    assert entries(teacher) == {"rules": stored["rules"], "seats": entered["seats"]}


def test_changing_the_theme_keeps_unsaved_entries_and_does_not_call_them_saved(
    teacher: Page, demo: Demo
) -> None:
    with demo.with_new_class() as own:
        teacher.goto(f"{own.live_path}settings/")
        save(teacher, "Save changes")
        teacher.get_by_label("at most at once").fill("17")
        teacher.locator("[data-place=B1]").press("Delete")
        entered = entries(teacher)
        teacher.locator("header .menu summary").click()

        with teacher.expect_navigation():
            teacher.get_by_role("button", name="Dark").click()

        assert (entries(teacher), teacher.get_by_text("Saved at").count()) == (entered, 0)
        expect(teacher.locator("[data-unsaved]:visible")).to_have_count(2)


def test_changing_the_theme_keeps_the_period_of_the_trends(teacher: Page, demo: Demo) -> None:
    teacher.goto(f"{demo.live_path}trends/")
    teacher.locator("#period-year").click()
    teacher.wait_for_url("**/?period=year")
    teacher.locator("header .menu summary").click()

    with teacher.expect_navigation():
        teacher.get_by_role("button", name="Dark").click()

    expect(teacher.locator("#period-year")).to_have_attribute("aria-current", "page")


def prompts(page: Page) -> list[str]:
    """Accept the browser's dialogs from now on, and collect their types."""
    shown: list[str] = []
    page.on("dialog", lambda dialog: (shown.append(dialog.type), dialog.accept()))
    return shown


@pytest.mark.parametrize(
    ("key", "control", "expected"),
    [
        ("Delete", ".crumbs a", ["beforeunload"]),
        ("Escape", ".crumbs a", []),
        ("Delete", "text=Discard", []),
        ("Delete", "text=Save seats", []),
        ("Delete", "#pause-form button", []),
    ],
)
def test_browser_asks_before_leaving_the_settings_only_if_entries_would_be_lost(
    teacher: Page, demo: Demo, key: str, control: str, expected: list[str]
) -> None:
    shown = prompts(teacher)
    with demo.with_new_class() as own:
        teacher.goto(f"{own.live_path}settings/")
        teacher.locator("[data-place=B1]").press(key)

        with teacher.expect_navigation():
            teacher.locator(control).first.click()

        assert shown == expected


def test_settings_with_unsaved_entries_leave_without_asking_once_signed_out(
    teacher: Page, demo: Demo
) -> None:
    shown = prompts(teacher)
    teacher.goto(f"{demo.live_path}settings/")
    teacher.context.clear_cookies()

    teacher.get_by_label("at most at once").press("1")

    teacher.wait_for_url("**/sign-in/**")
    assert shown == []


@pytest.mark.parametrize("control", ["text=Save changes", "text=Save seats", "#id_burst"])
def test_entries_of_the_settings_outlast_an_expired_login(teacher: Page, demo: Demo, control: str) -> None:
    teacher.goto(f"{demo.live_path}settings/")
    teacher.get_by_label("Use quiet hours").click()
    teacher.locator("[data-place=B1]").press("Delete")
    entered = entries(teacher)
    teacher.context.clear_cookies(name="sessionid")

    with teacher.expect_navigation(url="**/sign-in/**"):
        teacher.locator(control).dispatch_event("input" if control == "#id_burst" else "click")
    sign_in(teacher, demo, "teacher")

    assert entries(teacher) == entered
    expect(teacher.locator("[data-unsaved]:visible")).to_have_count(2)


def test_entries_of_the_settings_are_not_passed_on_to_the_next_user(teacher: Page, demo: Demo) -> None:
    teacher.goto(f"{demo.live_path}settings/")
    stored = entries(teacher)
    teacher.locator("[data-place=B1]").press("Delete")
    teacher.context.clear_cookies(name="sessionid")

    teacher.get_by_role("button", name="Save changes").click()
    sign_in(teacher, demo, "admin")

    assert entries(teacher) == stored


def test_picked_student_is_named_on_screen_and_can_be_taken_off_the_map(teacher: Page, demo: Demo) -> None:
    teacher.goto(f"{demo.live_path}settings/")
    seat, take_off = (
        teacher.locator("[data-place=B1]"),
        teacher.get_by_role("button", name="Take off the map"),
    )
    name = seat.inner_text()
    expect(take_off).to_be_disabled()

    seat.click()
    assert teacher.locator("#seat-status").bounding_box()["width"] > 100
    take_off.click()

    expect(teacher.locator("#unseated button")).to_have_text(name)
    expect(teacher.locator("[data-place]:focus")).to_have_count(1)


def test_seating_a_student_on_a_taken_seat_says_who_is_now_off_the_map(teacher: Page, demo: Demo) -> None:
    teacher.goto(f"{demo.live_path}settings/")
    left, taken = teacher.locator("[data-place=B1]"), teacher.locator("[data-place=C1]")
    name, other = left.get_attribute("title"), taken.get_attribute("title")
    left.press("Delete")

    teacher.locator("#unseated button").click()
    taken.click()

    expect(teacher.locator("#seat-status")).to_have_text(f"{name} sits at C1. {other} is off the map.")


def test_saving_seats_returns_to_the_map_with_the_confirmation(teacher: Page, demo: Demo) -> None:
    teacher.goto(f"{demo.live_path}settings/")
    teacher.get_by_label("at most at once").fill("17")

    save(teacher, "Save seats")

    expect(teacher.get_by_text("Saved at")).to_be_in_viewport()
    expect(teacher.locator("[data-unsaved=rules-form]")).to_be_in_viewport()
    expect(teacher.locator("[data-place=A5]")).to_be_in_viewport()


@pytest.mark.parametrize("path", ["", "settings/"])
@pytest.mark.parametrize(("has_touch", "opacity"), [(True, "0"), (False, "1")])
def test_keyboard_hints_show_on_a_touch_screen_only_once_a_key_is_used(
    chromium: Browser, demo: Demo, path: str, has_touch: bool, opacity: str
) -> None:
    with chromium.new_context(base_url=demo.url, has_touch=has_touch) as context:
        page = signed_in(context, demo, "teacher")
        page.goto(demo.live_path + path)
        hint = page.locator(".by-keyboard").first
        expect(hint).to_have_css("opacity", opacity)

        page.keyboard.press("Tab")

        expect(hint).to_have_css("opacity", "1")


# ---------------------------------------------------------------- the operator's pages


@pytest.mark.parametrize(
    "path",
    [
        "/admin/usability/backtest/",
        "/admin/usability/backtest/add/",
        "/admin/usability/detectorprofile/",
        "/admin/usability/detectorprofile/add/",
    ],
)
def test_backtest_and_profile_admin_pages_load_cleanly_and_pass_axe(path: str, as_admin: Page) -> None:
    heard = refusals(as_admin)
    as_admin.goto(path, wait_until="load")

    assert heard == []
    assert broken_rules(as_admin) == []


def test_back_to_a_saved_class_does_not_remove_the_next_students(as_admin: Page, demo: Demo) -> None:
    with demo.with_new_class() as own:
        as_admin.goto(f"/admin/usability/classroom/{own.classroom_id}/change/")
        as_admin.locator("[name=enrollments-3-DELETE]").check()
        as_admin.locator("[name=enrollments-5-ended_on]").fill("2020-01-09")
        with as_admin.expect_navigation(url="**/classroom/"):
            as_admin.locator("[name=_save]").click()

        as_admin.go_back()

        assert not as_admin.locator("[name=enrollments-3-DELETE]").is_checked()
        assert as_admin.locator("[name=enrollments-5-ended_on]").input_value() == ""


def test_back_to_a_saved_class_shows_what_somebody_else_has_saved_since(as_admin: Page, demo: Demo) -> None:
    with demo.with_new_class() as own:
        for page, subject in ((as_admin, "Mine"), (as_admin.context.new_page(), "Theirs")):
            page.goto(f"/admin/usability/classroom/{own.classroom_id}/change/")
            page.locator("[name=subject]").fill(subject)
            with page.expect_navigation(url="**/classroom/"):
                page.locator("[name=_save]").click()

        as_admin.go_back()

        assert as_admin.locator("[name=subject]").input_value() == "Theirs"


def test_backtest_is_requested_run_by_a_worker_and_saved_as_a_profile(as_admin: Page, demo: Demo) -> None:
    heard = refusals(as_admin)
    demo.answers(demo.student_ids[10], [0, 0, 0, 0, 0, 1])
    as_admin.goto("/admin/usability/backtest/add/")
    as_admin.get_by_label("Classes").select_option(demo.classroom_id)
    # The period that the form offers ends with the last whole minute, which is before these answers.
    as_admin.get_by_label("Until").fill(f"{datetime.now(UTC) + timedelta(minutes=5):%Y-%m-%dT%H:%M}")
    as_admin.get_by_label("Changes").fill("error_streak.enabled=false")

    as_admin.get_by_role("button", name="Run the back-test").click()
    as_admin.get_by_role("heading", name="Alert volume and teacher feedback").wait_for(timeout=120_000)

    expect(as_admin.get_by_role("button", name="Cancel the back-test")).to_be_hidden()
    assert heard == []
    assert broken_rules(as_admin) == []
    as_admin.locator("select[name=state]").select_option("draft")
    as_admin.get_by_role("button", name="Save version").click()
    as_admin.wait_for_url("**/detectorprofile/**")
    expect(as_admin.get_by_text("error_streak.enabled is false (default true)")).to_be_visible()
    assert broken_rules(as_admin) == []
