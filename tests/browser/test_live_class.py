"""The live class page in a real browser: alerts appear without a reload, and co-teachers see each tap."""

import re
import time
import uuid
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from urllib.parse import urlsplit

import psycopg
import pytest
from playwright.sync_api import Browser, Locator, Page, Route, WebSocketRoute, expect

from tests.browser.conftest import Demo, signed_in
from tests.browser.pages import click_in_time, until
from tests.polling import eventually

SECONDS = 1000
IS_CUT = "(one) => one.scrollWidth > one.clientWidth || one.scrollHeight > one.clientHeight"
CALLS_ARE_COUNTED = """
for (const [count, { prototype }, name] of [["tones", OscillatorNode, "start"], ["lit", Element, "animate"]]) {
  const real = prototype[name];
  window[count] = 0;
  prototype[name] = function (...given) { window[count] += 1; return real.apply(this, given); };
}
"""


@pytest.fixture
def demo(demo: Demo) -> Iterator[Demo]:
    """Give each test its own class."""
    with demo.with_new_class() as own:
        yield own


def card_of(page: Page, name: str):
    return page.locator("[data-card]").filter(has_text=name).first


def name_of(page: Page, demo: Demo, student_id: str) -> str:
    """Return the student's short name as the seat map shows it."""
    return page.locator(f'#map a[href$="/students/{student_id}/"] span').first.inner_text()


def asking(page: Page, demo: Demo, student_id: str) -> str:
    """Send a help request, wait for its card and return the student's short name."""
    name = name_of(page, demo, student_id)
    demo.asks_for_help(student_id)
    expect(card_of(page, name)).to_contain_text("Asked for help")
    return name


def opened(page: Page, demo: Demo) -> Page:
    page.goto(demo.live_path)
    expect(page.locator("#fresh")).to_have_attribute("data-state", "live", timeout=10 * SECONDS)
    return page


def take_aim(page: Page) -> None:
    """Wait until "I helped" accepts taps on the rows that have just moved."""
    until(page, f"performance.now() > {page.evaluate('performance.now()')} + AIMING_MS")


def test_help_request_appears_within_four_seconds_without_a_reload(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    asking(page, demo, demo.student_ids[1])  # Warm up, so that the worker has found the class.
    pupil = demo.student_ids[0]
    name = name_of(page, demo, pupil)

    demo.asks_for_help(pupil)

    expect(card_of(page, name)).to_contain_text("Asked for help", timeout=4 * SECONDS)


def test_begin_lesson_brings_in_help_requests_that_went_to_another_class(teacher: Page, demo: Demo) -> None:
    pupil = demo.student_ids[0]
    with demo.with_new_class() as newer, psycopg.connect(demo.database_url, autocommit=True) as connection:
        connection.execute(
            "UPDATE usability_enrollment SET student_id = %s WHERE student_id = %s",
            [pupil, newer.student_ids[0]],
        )
        demo.answers(pupil, [1])
        page = opened(teacher, demo)
        expect(page.locator("#elsewhere")).to_contain_text(name_of(page, demo, pupil))

        page.get_by_role("button", name="Begin lesson").click()
        expect(page.locator("#lesson")).to_be_visible()
        expect(page.get_by_role("button", name="End lesson")).to_be_focused()
        asking(page, demo, pupil)

        until(page, "performance.now() > lastPress.at + DOUBLE_TAP_MS")
        page.get_by_role("button", name="End lesson").click()
        expect(page.locator("#lesson")).to_be_hidden()


def test_other_class_note_is_announced_and_has_no_name_in_projector_mode(teacher: Page, demo: Demo) -> None:
    pupil = demo.student_ids[0]
    with demo.with_new_class() as newer, psycopg.connect(demo.database_url, autocommit=True) as connection:
        connection.execute(
            "UPDATE usability_enrollment SET student_id = %s WHERE student_id = %s",
            [pupil, newer.student_ids[0]],
        )
        page = opened(teacher, demo)
        name = name_of(page, demo, pupil)
        demo.answers(pupil, [1])
        page.evaluate("refresh()")
        expect(page.locator("#announcer")).to_contain_text("are going to another class")

        page.get_by_role("switch", name="Projector mode").click()
        expect(page.locator("#elsewhere")).to_contain_text("from 1 pupil are going", use_inner_text=True)
        assert name not in page.locator("body").inner_text()
        page.get_by_role("button", name="Begin lesson").click()
        expect(page.get_by_role("button", name="End lesson")).to_be_visible()
        expect(page.locator("#without-names")).to_be_visible()


def test_list_is_not_headed_with_the_name_of_a_count_that_leaves_its_cards_out(
    teacher: Page, demo: Demo
) -> None:
    page = opened(teacher, demo)
    heading = page.locator("#now-h")
    ended = datetime.now(UTC) - timedelta(seconds=25)
    pause = {"metric_type": "hesitation", "metric_value": 40, "timestamp": ended.isoformat()}

    demo.post("usability/metrics", {"student_id": demo.student_ids[0], "app_name": "fractions-lab"} | pause)
    expect(page.locator(".signal-compact")).to_be_visible()
    expect(heading).to_have_accessible_name("Who may need help")

    asking(page, demo, demo.student_ids[1])
    expect(page.locator("#tally > div").first).to_have_text("need you now0")
    expect(heading).to_have_accessible_name("Who may need help")


def test_card_names_the_apps_only_of_a_signal_that_is_in_several(teacher: Page, demo: Demo) -> None:
    page, pupil = opened(teacher, demo), demo.student_ids[0]
    ended = datetime.now(UTC) - timedelta(seconds=25)
    pause = {"metric_type": "hesitation", "metric_value": 40, "timestamp": ended.isoformat()}

    for app in ("fractions-lab", "reader"):
        demo.post("usability/metrics", {"student_id": pupil, "app_name": app} | pause)
    card = card_of(page, asking(page, demo, pupil))  # last, or detection may skip the older pause as late

    expect(card).to_contain_text("then went on (in fractions-lab)")
    expect(card).to_contain_text("then went on (in reader)")
    expect(card).not_to_contain_text("Asked for help (in")


def test_pushed_card_shows_at_once_and_survives_an_older_fragment(teacher: Page, demo: Demo) -> None:
    pictures: list[Route] = []
    teacher.route("**/fragment/", lambda one: pictures.append(one))  # noqa: PLW0108  a builtin cannot be a handler
    with teacher.expect_request("**/fragment/"):
        page = opened(teacher, demo)
    first = asking(page, demo, demo.student_ids[0])
    expect(page.locator("#signals > li")).to_have_count(1)
    older = page.request.get(f"{demo.live_path}fragment/").text()
    second = asking(page, demo, demo.student_ids[1])
    names = page.locator("#signals .signal__name")
    expect(names).to_have_text([first, second])

    pictures[0].fulfill(body=re.sub(r'data-rank="\d+"', 'data-rank="99"', older))

    expect(names).to_have_text([second, first])
    card_of(page, second).get_by_text("I helped").click()
    card_of(page, second).get_by_role("button", name="Explained it").click()
    expect(page.locator("#toasts").get_by_role("button", name="Undo")).to_be_visible()


def told(page: Page, card: Locator, *, cursor: int, rank: int) -> None:
    """Simulate a socket message with a copy of `card`, for a student's alert that no fragment includes yet."""
    page.evaluate(
        """([html, cursor, rank]) => {
          const card = parsed(html);
          Object.assign(card.dataset, { rank, version: cursor });
          card.className = "signal";
          showPushed({ cursor, alert: { id: "new", kind: "student" }, html: card.outerHTML });
        }""",
        [card.evaluate("(one) => one.outerHTML"), cursor, rank],
    )


def test_pushed_card_survives_an_older_fragment_after_a_second_update(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    older = page.request.get(f"{demo.live_path}fragment/").text()
    card = card_of(page, asking(page, demo, demo.student_ids[0]))
    page.route("**/fragment/", lambda one: one.abort())
    told(page, card, cursor=1000, rank=-1)
    told(page, card, cursor=1001, rank=-1)

    page.evaluate("(html) => apply(html, [])", older)

    expect(card).to_be_visible()


def test_pushed_card_is_removed_when_a_failover_has_lost_its_alert(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    page.route("**/fragment/", lambda one: one.abort())
    card = card_of(page, asking(page, demo, demo.student_ids[0]))

    with psycopg.connect(demo.database_url) as connection:
        where = [demo.classroom_id]
        connection.execute("DELETE FROM usability_helprequest WHERE classroom_id = %s", where)
        connection.execute("DELETE FROM teacher_dashboard_alerts WHERE classroom_id = %s", where)
        connection.execute("UPDATE usability_classroom SET alert_seq = 0 WHERE id = %s", where)
    page.unroute("**/fragment/")

    expect(card).to_be_hidden()


def test_more_severe_pushed_card_does_not_replace_a_helping_card(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    card = card_of(page, asking(page, demo, demo.student_ids[0]))
    card.locator("[data-verb=on-my-way]").dispatch_event("click")
    expect(card).to_contain_class("signal-helping")
    page.route("**/fragment/", lambda one: one.abort())

    told(page, card, cursor=1000, rank=-1)

    expect(card).to_contain_class("signal-helping")


def test_my_classes_page_refreshes_itself_and_hides_live_badge_when_offline(
    teacher: Page, demo: Demo
) -> None:
    card = teacher.locator(f"#class-{demo.classroom_id}")
    count = card.locator(".class-card__now")
    before = count.inner_text()
    link = card.get_by_role("link").element_handle()
    link.focus()

    demo.asks_for_help(demo.student_ids[10])

    expect(count).not_to_have_text(before)
    assert link.evaluate("link => link === document.activeElement"), "a screen reader would read a new link"
    expect(card.locator(".fresh-live")).to_be_visible()
    teacher.context.set_offline(True)
    expect(card.locator(".fresh-live")).to_be_hidden()
    teacher.context.set_offline(False)
    expect(card.locator(".fresh-live")).to_be_visible()


@pytest.mark.parametrize("minutes", [-10, 10])
def test_signal_age_is_correct_when_the_device_clock_is_wrong(
    teacher: Page, demo: Demo, minutes: int
) -> None:
    teacher.add_init_script(f"const real = Date.now; Date.now = () => real() + {minutes} * 60000;")
    page = opened(teacher, demo)

    name = asking(page, demo, demo.student_ids[0])

    since = card_of(page, name).locator(".signal__since b")
    expect(since).to_have_text(re.compile(r"^([1-9]\d? s|[1-5] min)$"))


def test_on_my_way_appears_in_a_second_browser(chromium: Browser, demo: Demo, teacher: Page) -> None:
    one = opened(teacher, demo)
    context = chromium.new_context(base_url=demo.url, reduced_motion="reduce")
    two = opened(signed_in(context, demo, "teacher"), demo)
    pupil = demo.student_ids[1]
    name = name_of(one, demo, pupil)
    demo.asks_for_help(pupil)
    expect(card_of(two, name)).to_contain_text("Asked for help")

    card_of(one, name).get_by_role("button", name="On my way").click()

    # Check the toast first, because it expires.
    expect(one.locator("#toasts")).to_contain_text("You are on your way")
    expect(card_of(two, name)).to_contain_text("Helping")
    context.close()


def test_undo_reverts_on_my_way(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    pupil = demo.student_ids[2]
    name = asking(page, demo, pupil)
    card_of(page, name).get_by_role("button", name="On my way").click()
    expect(card_of(page, name)).to_contain_text("Helping")

    page.locator("#toasts").get_by_role("button", name="Undo").click()

    expect(card_of(page, name)).to_contain_text("Asked for help")


def test_undo_updates_the_card_while_the_pointer_is_over_the_list(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    pupil = demo.student_ids[9]
    name = asking(page, demo, pupil)
    card_of(page, name).get_by_role("button", name="On my way").click()
    expect(card_of(page, name)).to_contain_text("Helping")

    card_of(page, name).hover()
    page.locator("#toasts").get_by_role("button", name="Undo").dispatch_event("click")

    expect(card_of(page, name)).to_contain_text("Asked for help")


def test_every_card_tapped_during_one_slow_refresh_updates_in_a_frozen_list(
    teacher: Page, demo: Demo
) -> None:
    page = opened(teacher, demo)
    names = [asking(page, demo, pupil) for pupil in demo.student_ids[:3]]
    held: list[Route] | None = []
    page.route("**/fragment/", lambda picture: picture.continue_() if held is None else held.append(picture))

    for name in names:
        card_of(page, name).press("w")
        expect(page.locator("#toasts")).to_contain_text(name)
    late, held = held, None
    for picture in late:
        picture.continue_()

    expect(card_of(page, names[-1])).to_contain_text("Helping")
    assert page.locator("#signals .signal-helping").count() == 3


def test_help_can_be_recorded_after_the_signal_has_ended(teacher: Page, demo: Demo) -> None:
    page, pupil = opened(teacher, demo), demo.student_ids[0]
    card = card_of(page, asking(page, demo, pupil))
    card.get_by_role("button", name="On my way").click()
    expect(card).to_contain_text("On the way")
    page.mouse.move(0, 0)

    demo.answers(pupil, [1, 1, 1])
    expect(card).to_contain_text("Did you help?")
    card.get_by_text("I helped").click()
    card.get_by_role("button", name="Explained it").click()

    expect(page.locator("#signals [data-card]")).to_have_count(0)
    expect(page.locator("#rest li").filter(has_not_text="not helped yet")).to_have_count(1)


def test_help_without_a_signal_moves_the_student_last_and_undo_reverts_it(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    names = page.locator("#rest .strong")
    name = names.first.inner_text()

    page.get_by_role("button", name=f"I helped {name}").click()
    expect(names.last).to_have_text(name)

    page.get_by_role("button", name="Undo").click()
    expect(names.first).to_have_text(name)


def test_double_tap_on_i_helped_does_not_also_mark_the_next_student(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    names, button = page.locator("#rest .strong"), page.locator("#rest button").first
    name, asked = names.first.inner_text(), []
    page.on("request", lambda one: asked.append(one.url))
    button.scroll_into_view_if_needed()
    box, began_s = button.bounding_box(), time.time()

    for after_s in (0, 0.2):
        click_in_time(page, box["x"] + 20, box["y"] + 20, times=1, apart_ms=0, began_s=began_s + after_s)
        expect(names.first).not_to_have_text(name)
    page.get_by_role("button", name="Undo").first.click()

    expect(names.first).to_have_text(name)
    assert sum("/helped/" in url for url in asked) == 2  # One request is the tap, and the other is its undo.


def test_one_undo_reverts_i_helped_that_was_tapped_again_on_a_slow_network(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    names = page.locator("#rest .strong")
    name = names.first.inner_text()
    button = page.get_by_role("button", name=f"I helped {name}")
    tap = on_its_way(button, "**/helped/*/")
    page.route("**/helped/*/", lambda later: later.continue_())
    until(page, "performance.now() - lastPress.at > DOUBLE_TAP_MS")

    button.click()
    tap.continue_()
    expect(names.last).to_have_text(name)
    page.get_by_role("button", name="Undo").click()

    expect(names.first).to_have_text(name)


@pytest.mark.parametrize(("apart_s", "taps"), [(0.3, 1), (0.6, 2)])
def test_double_tap_that_closes_a_card_does_not_act_on_the_next(
    teacher: Page, demo: Demo, apart_s: float, taps: int
) -> None:
    page = opened(teacher, demo)
    ended = datetime.now(UTC) - timedelta(seconds=25)
    pause = {"metric_type": "hesitation", "metric_value": 40, "timestamp": ended.isoformat()}
    for pupil in demo.student_ids[:2]:
        demo.post("usability/metrics", {"student_id": pupil, "app_name": "fractions-lab"} | pause)
    buttons = page.locator("#signals [data-verb=dismiss]")
    expect(buttons).to_have_count(2)
    expect(page.locator("#rest li")).to_have_count(len(demo.student_ids) - 2)
    page.evaluate("window.taps = 0; addEventListener('htmx:before:request', () => { taps += 1; })")
    buttons.first.hover()
    box, began_s = buttons.first.bounding_box(), time.time()

    click_in_time(page, box["x"] + 20, box["y"] + 20, times=1, apart_ms=0, began_s=began_s)
    expect(buttons).to_have_count(1)
    click_in_time(page, box["x"] + 20, box["y"] + 20, times=1, apart_ms=0, began_s=began_s + apart_s)

    assert page.evaluate("taps") == taps


def test_double_tap_on_i_helped_does_not_act_on_a_card(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    asking(page, demo, demo.student_ids[0])
    expect(page.locator("#rest li")).to_have_count(len(demo.student_ids) - 1)
    page.evaluate(
        "window.taps = 0; addEventListener('htmx:config:request', (e) => { taps += 1; e.preventDefault(); })"
    )
    take_aim(page)
    began_s = time.time()

    for after_s, button in ((0, "#rest button"), (0.2, "#signals [data-verb=on-my-way]")):
        page.locator(button).first.hover()
        box = page.locator(button).first.bounding_box()
        click_in_time(page, box["x"] + 20, box["y"] + 20, times=1, apart_ms=0, began_s=began_s + after_s)

    assert page.evaluate("taps") == 1


def test_focus_moves_to_the_did_you_help_card_when_the_signal_ends(teacher: Page, demo: Demo) -> None:
    page, pupil = opened(teacher, demo), demo.student_ids[0]
    card = card_of(page, asking(page, demo, pupil))
    asking(page, demo, demo.student_ids[1])
    card.press("w")
    expect(card).to_contain_text("On the way")
    page.evaluate("movedAt = 0")  # The teacher has stopped using the keyboard.

    demo.answers(pupil, [1, 1, 1])

    expect(card).to_contain_text("Did you help?")
    expect(card).to_be_focused()


def test_i_helped_closes_the_card_and_appears_on_the_student_page(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    pupil = demo.student_ids[3]
    name = name_of(page, demo, pupil)
    demo.asks_for_help(pupil)
    card = card_of(page, name)
    expect(card).to_contain_text("Asked for help")

    card.get_by_text("I helped").click()
    card.get_by_role("button", name="Explained it").click()

    expect(page.locator("#signals")).not_to_contain_text(name)
    page.goto(f"{demo.live_path}students/{pupil}/")
    expect(page.get_by_role("heading", name="Help given")).to_be_visible()
    expect(page.locator("main")).to_contain_text("Explained")


def test_actions_on_the_student_page_update_it_without_a_reload(teacher: Page, demo: Demo) -> None:
    pupil = demo.student_ids[8]
    name = name_of(opened(teacher, demo), demo, pupil)
    demo.asks_for_help(pupil)
    expect(card_of(teacher, name)).to_contain_text("Asked for help")
    teacher.goto(f"{demo.live_path}students/{pupil}/")

    teacher.get_by_role("button", name="On my way").click()
    expect(teacher.locator("#now")).to_contain_text("On the way:")
    teacher.locator("#now").get_by_text("I helped").click()
    teacher.get_by_role("button", name="Explained it").click()

    expect(teacher.locator("#now")).to_be_empty()
    expect(teacher.locator("#given")).to_contain_text("Explained it")


@pytest.fixture
def page_of_pupil(teacher: Page, demo: Demo) -> Page:
    """Open the page of a student who has just asked for help."""
    pupil = demo.student_ids[10]
    name = name_of(opened(teacher, demo), demo, pupil)
    demo.asks_for_help(pupil)
    expect(card_of(teacher, name)).to_contain_text("Asked for help")
    teacher.goto(f"{demo.live_path}students/{pupil}/")
    return teacher


def held_back(request: Route) -> None:
    """Leave the request pending, as on a slow network, until `unroute` releases it."""


def test_undo_on_the_student_page_aborts_a_pending_fragment_request(
    page_of_pupil: Page,
) -> None:
    page = page_of_pupil
    page.route("**/fragment/**", held_back, times=1)
    page.get_by_role("button", name="On my way").click()
    undo = page.locator("#toasts").get_by_role("button", name="Undo")
    expect(undo).to_be_visible()

    with page.expect_event("requestfailed"), page.expect_response("**/fragment/**"):
        undo.click()

    expect(page.locator("#now").get_by_role("button", name="On my way")).to_be_visible()


def test_help_given_on_the_student_page_appears_in_its_timeline_without_a_reload(page_of_pupil: Page) -> None:
    page = page_of_pupil
    table = page.locator("#timeline .table-wrap")
    page.get_by_text("The same as a table").click()
    table.evaluate("region => { region.isOriginal = true; }")

    page.locator("#now").get_by_text("I helped").click()
    page.get_by_role("button", name="Explained it").click()

    expect(table).to_contain_text("Help given")
    expect(page.locator("#timeline .c-mark")).to_have_count(1)
    expect(table).to_be_hidden()
    assert table.evaluate("region => region.isOriginal"), (
        "a new element would lose its focus and scroll position"
    )


def test_menu_on_the_student_page_stays_open_when_the_card_refreshes(page_of_pupil: Page) -> None:
    page = page_of_pupil
    page.route("**/fragment/**", held_back)
    with page.expect_request("**/fragment/**"):
        page.get_by_role("button", name="On my way").click()

    page.locator("#now").get_by_text("I helped").click()
    page.unroute("**/fragment/**")

    expect(page.locator("#now")).to_contain_text("On the way:")
    expect(page.locator("#now").get_by_role("button", name="Explained it")).to_be_visible()
    expect(page.locator("#now summary")).to_be_focused()


def test_tap_after_session_expiry_redirects_to_sign_in_with_next_url(page_of_pupil: Page) -> None:
    page = page_of_pupil
    path = urlsplit(page.url).path
    page.context.clear_cookies(name="sessionid")

    page.get_by_role("button", name="On my way").click()

    page.wait_for_url(f"**/sign-in/?next={path}")


def test_student_page_shows_a_tap_whose_card_refreshed_before_the_response(page_of_pupil: Page) -> None:
    page = page_of_pupil
    page.route("**/dismiss/", held_back)
    page.get_by_role("button", name="Not a problem").click()
    page.get_by_role("button", name="On my way").click()
    expect(page.locator("#now")).to_contain_text("On the way:")

    page.unroute("**/dismiss/")

    expect(page.locator("#now")).to_be_empty()


def test_focus_stays_on_the_student_page_card_after_an_action(page_of_pupil: Page) -> None:
    page = page_of_pupil

    page.get_by_role("button", name="On my way").press("Enter")

    expect(page.locator("#now")).to_contain_text("On the way:")
    expect(page.locator("#now")).to_be_focused()
    page.keyboard.press("Tab")
    expect(page.locator("#now summary")).to_be_focused()
    page.get_by_role("button", name="Not now").press("Tab")
    expect(page.get_by_role("button", name="Undo")).to_be_focused()


def test_alt_u_undoes_on_the_student_page(page_of_pupil: Page) -> None:
    page = page_of_pupil
    page.get_by_role("button", name="On my way").press("Enter")
    expect(page.locator("#now")).to_contain_text("On the way:")

    page.keyboard.press("Alt+u")

    expect(page.locator("#toasts")).to_contain_text("Undone")
    expect(page.get_by_role("button", name="On my way")).to_be_visible()


def ways_of_helping(part: Locator) -> tuple[float, float]:
    """Open the "I helped" menu and return the x coordinates of its left and right edges."""
    part.get_by_text("I helped").click()
    menu = part.locator(".menu__list").bounding_box()
    return menu["x"], menu["x"] + menu["width"]


@pytest.mark.parametrize("width", [1024, 390])
def test_i_helped_menu_fits_within_the_screen_width(page_of_pupil: Page, demo: Demo, width: int) -> None:
    page = page_of_pupil
    page.set_viewport_size({"width": width, "height": 900})
    name = page.locator(".crumbs [aria-current]").inner_text()
    places = [ways_of_helping(page.locator("#now"))]

    page.get_by_role("button", name="On my way").click()
    expect(page.locator("#now")).to_contain_text("On the way:")
    places.append(ways_of_helping(page.locator("#now")))
    page.goto(demo.live_path)
    places.append(ways_of_helping(card_of(page, name)))

    assert min(left for left, _ in places) >= 0
    assert max(right for _, right in places) <= width


def test_tap_on_a_card_closed_elsewhere_shows_the_409_and_removes_the_card(page_of_pupil: Page) -> None:
    page = page_of_pupil
    other = page.context.new_page()
    other.goto(page.url)
    other.get_by_role("button", name="Not a problem").click()
    expect(other.locator("#now")).to_be_empty()

    with page.expect_response("**/on-my-way/") as refused:
        page.get_by_role("button", name="On my way").click()

    assert refused.value.status == 409
    expect(page.locator("#toasts")).to_contain_text(refused.value.headers["x-toast"])
    expect(page.locator("#now")).to_be_empty()


def test_conflict_toast_appears_even_if_the_card_has_already_gone(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    pupil = demo.student_ids[10]
    name = name_of(page, demo, pupil)
    demo.asks_for_help(pupil)
    page.route("**/on-my-way/", held_back)
    # Leave neither the pointer nor the focus on the list, as after a tap in Safari on a tablet.
    card_of(page, name).get_by_role("button", name="On my way").dispatch_event("click")
    other = page.context.new_page()
    other.goto(f"{demo.live_path}students/{pupil}/")
    other.get_by_role("button", name="Not a problem").click()
    expect(page.locator("#signals")).not_to_contain_text(name)

    page.unroute("**/on-my-way/")

    expect(page.locator("#toasts")).to_contain_text("The alert was already dismissed")


def test_successful_tap_shows_no_error_when_only_the_refresh_fails(
    page_of_pupil: Page,
) -> None:
    page = page_of_pupil
    page.route("**/fragment/**", lambda picture: picture.fulfill(status=503))

    with page.expect_response("**/fragment/**"):
        page.get_by_role("button", name="On my way").click()

    expect(page.locator("#toasts .toast")).to_have_count(1)
    expect(page.locator("#toasts")).to_contain_text("You are on your way")


def test_list_is_frozen_while_the_pointer_is_over_it(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    first, second = demo.student_ids[4], demo.student_ids[5]
    names = [name_of(page, demo, pupil) for pupil in (first, second)]
    demo.asks_for_help(first)
    expect(card_of(page, names[0])).to_contain_text("Asked for help")
    card_of(page, names[0]).hover()

    demo.asks_for_help(second)

    expect(page.locator("#updates")).to_be_visible()
    expect(page.locator("#signals")).not_to_contain_text(names[1])
    page.mouse.move(5, 5)
    expect(page.locator("#signals")).to_contain_text(names[1])


def test_note_above_the_list_is_held_back_while_the_list_is_frozen(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    card = card_of(page, asking(page, demo, demo.student_ids[0]))
    card.hover()
    before = card.bounding_box()
    noted = page.request.get(f"{demo.live_path}fragment/").text().replace('"elsewhere" hidden', '"elsewhere"')
    page.route("**/fragment/", lambda one: one.fulfill(status=204))
    until(page, "!loading")

    page.evaluate("(html) => apply(html, [])", noted)

    assert card.bounding_box() == before
    page.mouse.move(0, 0)
    expect(page.locator("#elsewhere")).to_be_visible()


def test_list_unfreezes_after_inactivity_or_when_the_pointer_leaves(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    newcomer = demo.student_ids[10]
    name = name_of(page, demo, newcomer)
    page.locator("#signals").hover()
    demo.asks_for_help(newcomer)
    expect(page.locator("#updates")).to_be_visible()

    page.evaluate("movedAt -= INACTIVE_MS")  # Simulate a tablet that has been put down.

    expect(page.locator("#signals")).to_contain_text(name)
    card_of(page, name).get_by_role("button", name="On my way").click()
    expect(card_of(page, name)).to_contain_text("Helping")
    page.mouse.move(5, 5)  # The focus stays on the clicked element.
    assert page.evaluate("frozen()") is False


def test_new_card_keeps_scroll_position_and_focus_below_the_list(teacher: Page, demo: Demo) -> None:
    teacher.set_viewport_size({"width": 820, "height": 600})
    page = opened(teacher, demo)
    newcomer = name_of(page, demo, demo.student_ids[10])
    page.locator("#rest a").filter(has_not_text=newcomer).last.focus()
    # Read both in one call, because a refresh may replace the element.
    focused = "[document.activeElement.innerText, document.activeElement.getBoundingClientRect().y]"
    told, y = page.evaluate(focused)

    demo.asks_for_help(page.locator("#map a").filter(has_text=newcomer).get_attribute("href").split("/")[-2])
    expect(page.locator("#signals")).to_contain_text(newcomer)

    assert page.evaluate(focused) == [told, pytest.approx(y, abs=2)]


def test_updates_button_is_keyboard_reachable_and_returns_focus_to_the_cards(
    teacher: Page, demo: Demo
) -> None:
    page = opened(teacher, demo)
    asking(page, demo, demo.student_ids[11])
    newcomer = demo.student_ids[10]
    name = name_of(page, demo, newcomer)
    page.locator("#signals [data-card]").first.focus()
    demo.asks_for_help(newcomer)
    expect(page.locator("#updates")).to_be_visible()
    expect(page.locator("#announcer")).to_contain_text("press the updates button")

    page.keyboard.press("Shift+Tab")
    expect(page.locator("#updates")).to_be_focused()
    page.keyboard.press("Enter")

    expect(card_of(page, name)).to_be_visible()
    expect(page.locator("#signals [data-card]").first).to_be_focused()


def drawn_anew_after_a_while(page: Page, demo: Demo) -> None:
    """Refresh the page while the user presses no key. `readOut` counts focus changes, which a screen reader speaks."""
    page.evaluate("movedAt -= INACTIVE_MS; window.readOut = 0; addEventListener('focusin', () => readOut++)")
    asking(page, demo, demo.student_ids[20])
    expect(page.locator("#map .seat-help")).to_have_count(2)


def test_refresh_keeps_the_focus_inside_an_open_card_menu(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    card = card_of(page, asking(page, demo, demo.student_ids[0]))
    card.focus()
    page.keyboard.press("h")
    page.keyboard.press("Tab")

    drawn_anew_after_a_while(page, demo)

    expect(card.get_by_role("button", name="Gave a hint")).to_be_focused()
    assert page.evaluate("readOut") == 0


def test_refresh_keeps_the_focused_seat_as_the_only_tab_stop_of_the_map(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    asking(page, demo, demo.student_ids[5])
    page.locator("#map a").first.focus()
    page.keyboard.press("ArrowRight")

    drawn_anew_after_a_while(page, demo)

    expect(page.locator("#map a[tabindex='0']")).to_be_focused()
    assert page.evaluate("readOut") == 0


def test_card_keeps_the_focus_when_the_list_is_reordered(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    first, second = (asking(page, demo, pupil) for pupil in demo.student_ids[:2])
    expect(page.locator("#map .seat-help")).to_have_count(2)
    page.route("**/fragment/", lambda one: one.abort())
    link = card_of(page, second).get_by_role("link")
    link.focus()

    page.evaluate(
        """() => {
          const fresh = root.cloneNode(true);
          fresh.querySelector("#signals").append(fresh.querySelector("#signals > li"));
          release(fresh);
        }"""
    )

    expect(page.locator("#signals .signal__name")).to_have_text([second, first])
    expect(link).to_be_focused()


def test_menu_opened_during_a_pending_refresh_stays_open(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    pupil = demo.student_ids[13]
    name = asking(page, demo, pupil)
    held: list[Route] | None = []
    page.route("**/fragment/", lambda picture: picture.continue_() if held is None else held.append(picture))

    card_of(page, name).get_by_role("button", name="On my way").click()
    expect(page.locator("#toasts")).to_contain_text("You are on your way")
    card_of(page, name).get_by_text("I helped").click()
    late, held = held, None
    for picture in late:
        picture.continue_()

    expect(card_of(page, name)).to_contain_text("Helping")
    expect(card_of(page, name).get_by_role("button", name="Explained it")).to_be_visible()


def test_page_shows_offline_note_and_catches_up_after_reconnecting(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    pupil = demo.student_ids[6]
    name = name_of(page, demo, pupil)

    page.context.set_offline(True)
    page.evaluate("socket.close()")
    expect(page.locator("#note-offline")).to_be_visible(timeout=20 * SECONDS)
    demo.asks_for_help(pupil)
    page.context.set_offline(False)

    expect(card_of(page, name)).to_contain_text("Asked for help", timeout=20 * SECONDS)
    expect(page.locator("#note-offline")).to_be_hidden()


@pytest.mark.parametrize("note", ["#note-offline", "#halted"])
def test_warning_that_the_page_is_out_of_date_stays_in_view_at_the_seat_map(
    teacher: Page, demo: Demo, note: str
) -> None:
    page = opened(teacher, demo)
    page.route("**/fragment/", lambda picture: picture.abort())
    page.evaluate("void refresh()")
    expect(page.locator("#note-offline")).to_be_visible()
    page.locator(note).evaluate("(one) => { one.hidden = false; }")

    page.locator("#map").evaluate("(one) => one.scrollIntoView()")

    expect(page.locator("#fresh")).not_to_be_in_viewport()
    expect(page.locator(note)).to_be_in_viewport(ratio=1, timeout=2 * SECONDS)
    warning, seats = (page.locator(one).bounding_box() for one in (note, "#map"))
    assert warning["y"] + warning["height"] <= seats["y"], "it covers nothing that is scrolled into view"


def test_pause_and_resume_by_a_co_teacher_appear_without_a_reload(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    other = opened(teacher.context.new_page(), demo)

    other.get_by_role("button", name="Pause alerts").click()
    expect(other.get_by_role("button", name="Resume alerts")).to_be_visible()
    expect(other.get_by_role("button", name="Resume alerts")).to_be_focused()
    page.evaluate("void refresh()")  # The page would do this by itself within seconds.
    expect(page.locator("#pause")).to_contain_text("Alerts paused until")
    expect(page.locator("#pause")).to_be_visible()
    expect(page.get_by_role("button", name="Pause alerts")).to_be_hidden()
    expect(page.get_by_role("button", name="Resume alerts")).to_be_visible()
    until(other, "performance.now() > lastPress.at + DOUBLE_TAP_MS")
    other.get_by_role("button", name="Resume alerts").click()
    expect(other.get_by_role("button", name="Pause alerts")).to_be_visible()
    page.evaluate("void refresh()")

    expect(page.locator("#pause")).to_be_hidden()


@pytest.mark.parametrize(("apart_s", "taps"), [(0.3, 0), (0.6, 1)])
@pytest.mark.parametrize(("first", "second"), [("minutes", "Resume alerts"), ("begin", "End lesson")])
def test_double_tap_on_a_pause_or_a_lesson_does_not_take_itself_back(
    teacher: Page, demo: Demo, first: str, second: str, apart_s: float, taps: int
) -> None:
    page = opened(teacher, demo)
    page.evaluate("addEventListener('click', (e) => { window.began ??= e.timeStamp; }, true)")
    page.locator(f"button[name={first}]").first.dispatch_event("click")
    page.evaluate("window.taps = 0; addEventListener('submit', () => { taps += 1; })")
    expect(page.get_by_role("button", name=second)).to_be_visible()
    box = page.get_by_role("button", name=second).bounding_box()
    began_s = page.evaluate("performance.timeOrigin + began") / 1000
    until(page, f"performance.now() > began + {apart_s * SECONDS}")

    click_in_time(page, box["x"] + 20, box["y"] + 20, times=1, apart_ms=0, began_s=began_s + apart_s)

    assert page.evaluate("taps") == taps


@pytest.mark.parametrize("name", ["minutes", "begin"])
def test_pause_or_lesson_while_offline_shows_a_toast_and_keeps_the_class(
    teacher: Page, demo: Demo, name: str
) -> None:
    page = opened(teacher, demo)
    page.context.set_offline(True)

    page.locator(f"button[name={name}]").first.dispatch_event("click")

    expect(page.locator(".toast[data-failed]")).to_contain_text("No response from the server")
    expect(page.locator("#map")).to_be_visible()


def test_snoozed_line_appears_without_a_reload(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    expect(page.locator("#snoozed")).to_be_hidden()

    def with_one(picture: Route) -> None:
        answer = picture.fetch()
        text = answer.text().replace('id="snoozed" hidden>Snoozed:', 'id="snoozed">Snoozed: Ada B.')
        picture.fulfill(response=answer, body=text)

    page.route("**/fragment/", with_one)
    page.evaluate("void refresh()")

    expect(page.locator("#snoozed")).to_have_text("Snoozed: Ada B.")
    page.unroute_all(behavior="ignoreErrors")  # A fragment request still in flight would fail the next test.


def test_halted_detection_hides_the_live_badge_and_the_empty_list_message(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    expect(page.locator("#halted")).to_be_hidden()
    picture = page.request.get(f"{demo.live_path}fragment/").text()
    halted = picture.replace('id="halted" role="alert" hidden', 'id="halted" role="alert"')

    page.route("**/fragment/", lambda one: one.fulfill(body=halted))
    page.evaluate("void refresh()")

    expect(page.locator("#halted")).to_be_visible()
    expect(page.locator(".fresh-live")).to_be_hidden()
    expect(page.locator("#signals .empty")).to_be_hidden()


def test_failed_refresh_shows_offline_even_while_the_socket_is_open(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    page.route("**/fragment/", lambda picture: picture.abort())

    page.evaluate("void refresh()")

    expect(page.locator("#note-offline")).to_be_visible()
    expect(page.locator("#fresh")).to_contain_text("offline since")
    page.unroute("**/fragment/")
    expect(page.locator("#fresh")).to_have_attribute("data-state", "live")


def test_tap_that_times_out_shows_a_no_answer_toast(page_of_pupil: Page) -> None:
    page = page_of_pupil
    page.evaluate("htmx.config.defaultTimeout = 100")
    page.route("**/on-my-way/", held_back)

    page.get_by_role("button", name="On my way").click()

    expect(page.locator("#toasts")).to_contain_text("No response from the server")


@pytest.mark.parametrize("status", [None, 504], ids=["lost", "proxy"])
def test_tap_with_a_lost_response_or_504_shows_a_no_answer_toast(
    page_of_pupil: Page, status: int | None
) -> None:
    page = page_of_pupil
    page.route("**/on-my-way/", lambda tap: tap.fulfill(status=status) if status else tap.abort())

    page.get_by_role("button", name="On my way").click()

    expect(page.locator("#toasts")).to_contain_text("No response from the server")


@pytest.mark.parametrize("status", [429, 502])
def test_error_page_of_a_tap_is_not_shown_among_the_toasts(page_of_pupil: Page, status: int) -> None:
    page = page_of_pupil
    page.route("**/on-my-way/", lambda tap: tap.fulfill(status=status, body="<h1>A proxy's page</h1>"))

    with page.expect_response("**/fragment/**"):
        page.get_by_role("button", name="On my way").click()

    expect(page.locator("#toasts > *")).to_have_text([re.compile("No response from the server")])


def test_error_page_of_a_refresh_changes_neither_the_cards_nor_the_focus(page_of_pupil: Page) -> None:
    page = page_of_pupil
    page.route("**/fragment/**", lambda refresh: refresh.fulfill(status=502, body="<h1>A proxy's page</h1>"))
    page.evaluate("window.ended = 0; addEventListener('htmx:finally:request', () => { ended += 1; })")

    page.evaluate("document.dispatchEvent(new Event('visibilitychange'))")
    until(page, "ended === 1")

    expect(page.locator("#now")).to_contain_text("Asked for help")
    expect(page.locator("#now")).not_to_be_focused()


@pytest.mark.parametrize("address", ["", "students/{}/"], ids=["live", "student"])
def test_menu_closes_even_if_its_tap_is_lost(teacher: Page, demo: Demo, address: str) -> None:
    page, pupil = opened(teacher, demo), demo.student_ids[0]
    asking(page, demo, pupil)
    page.goto(demo.live_path + address.format(pupil))
    page.route("**/helped/", lambda tap: tap.abort())
    page.locator("[data-card]").get_by_text("I helped").click()

    page.get_by_role("button", name="Explained it").click()

    expect(page.locator("#toasts")).to_contain_text("No response from the server")
    expect(page.get_by_role("button", name="Explained it")).to_be_hidden()


def test_toast_of_a_failed_tap_has_another_colour_than_a_confirmation(page_of_pupil: Page) -> None:
    page, toast = page_of_pupil, page_of_pupil.locator("#toasts .toast")
    page.route("**/on-my-way/", lambda tap: tap.abort(), times=1)
    page.get_by_role("button", name="On my way").click()
    failed = toast.evaluate("(one) => getComputedStyle(one).backgroundColor")

    page.get_by_role("button", name="On my way").click()

    expect(toast).to_contain_text("You are on your way")
    expect(toast).not_to_have_css("background-color", failed, timeout=2 * SECONDS)


def test_successful_retry_replaces_the_no_answer_toast(page_of_pupil: Page) -> None:
    page, said = page_of_pupil, page_of_pupil.locator("#toasts .toast")
    page.route("**/on-my-way/", lambda tap: tap.abort(), times=1)
    page.route("**/fragment/**", held_back)
    page.get_by_role("button", name="On my way").click()
    expect(said).to_contain_text("No response from the server")

    page.get_by_role("button", name="On my way").click()

    expect(said.last).to_contain_text("You are on your way")
    assert said.count() == 1


def on_its_way(button: Locator, address: str) -> Route:
    """Tap the button and return its request, which stays pending until the test releases it."""
    page, kept = button.page, []
    page.evaluate("htmx.config.defaultTimeout = 0")
    page.route(address, lambda request: kept.append(request))  # noqa: PLW0108  Playwright marks its handlers
    button.dispatch_event("click")  # This does not move the focus, like a tap in Safari on a tablet.
    eventually(lambda: page.evaluate("true") and kept, address, 15)
    return kept[0]


def test_lost_tap_shows_a_toast_even_if_its_card_has_gone(teacher: Page, demo: Demo) -> None:
    page, pupil = opened(teacher, demo), demo.student_ids[0]
    card = card_of(page, asking(page, demo, pupil))
    tap = on_its_way(card.locator("[name=kind]").first, "**/helped/")
    demo.answers(pupil, [1, 1, 1])
    expect(page.locator("#signals")).not_to_contain_text("Asked for help")

    tap.abort()

    expect(page.locator("#toasts")).to_contain_text("No response from the server")


def test_second_tap_on_a_pending_undo_is_not_sent(page_of_pupil: Page) -> None:
    page = page_of_pupil
    page.get_by_role("button", name="On my way").click()
    button = page.locator("#toasts").get_by_role("button", name="Undo")
    undo = on_its_way(button, "**/undo/")
    page.evaluate("""() => {
        const real = fetch;
        window.undos = 0;
        window.fetch = (address, options) => { undos += address.endsWith("/undo/"); return real(address, options); };
    }""")

    button.dispatch_event("click")
    undo.continue_()

    expect(page.locator("#toasts > *")).to_have_text([re.compile("Undone")])
    assert page.evaluate("undos") == 0


def test_last_of_the_choices_made_during_a_pending_tap_is_sent_next(page_of_pupil: Page) -> None:
    page, kinds = page_of_pupil, page_of_pupil.locator("#now [name=kind]")
    tap, last = on_its_way(kinds.nth(0), "**/helped/"), kinds.nth(2).get_attribute("value")
    kinds.nth(1).dispatch_event("click")
    kinds.nth(2).dispatch_event("click")

    with page.expect_request("**/helped/") as sent:
        tap.continue_()

    assert sent.value.post_data_json["kind"] == last


def test_toast_does_not_expire_while_its_undo_is_pending(page_of_pupil: Page) -> None:
    page = page_of_pupil
    page.clock.install()
    page.get_by_role("button", name="On my way").click()
    undo = on_its_way(page.locator("#toasts").get_by_role("button", name="Undo"), "**/undo/")

    page.clock.run_for(11_000)
    undo.continue_()

    expect(page.locator("#toasts")).to_contain_text("Undone")


def test_late_response_does_not_replace_the_toast_of_a_later_action(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    card = card_of(page, asking(page, demo, demo.student_ids[0]))
    tap = on_its_way(card.get_by_role("button", name="On my way"), "**/on-my-way/")
    answer = tap.fetch()
    expect(card).to_contain_text("On the way")
    card.locator("[name=kind]").first.dispatch_event("click")
    page.locator(".toast").hover()  # Hovering keeps the toast from expiring.
    page.evaluate("toasts.addEventListener('told', () => { window.isTold = true; })")

    tap.fulfill(response=answer)

    page.wait_for_function("() => window.isTold")
    expect(page.locator(".toast")).to_have_text([re.compile("you helped")])


def test_live_page_without_javascript_shows_its_time_and_reloads_itself(
    chromium: Browser, demo: Demo
) -> None:
    context = chromium.new_context(base_url=demo.url, java_script_enabled=False)
    page = signed_in(context, demo, "teacher")

    page.goto(demo.live_path)

    expect(page.locator("noscript .note")).to_contain_text("Last updated at")
    expect(page.locator('meta[http-equiv="refresh"]')).to_have_attribute("content", "30")
    expect(page.locator("#fresh")).to_be_hidden()
    expect(page.locator("#projector")).to_be_hidden()
    context.close()


def test_live_page_reloads_when_its_fragment_returns_404(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    of_no_class = f"{demo.url}/classes/{uuid.uuid4()}/fragment/"
    page.route("**/fragment/", lambda picture: picture.continue_(url=of_no_class), times=1)

    with page.expect_event("load"):
        page.evaluate("void refresh()")


@pytest.mark.parametrize("status", [403, 404])
def test_live_page_waits_out_a_proxys_refusal_as_offline(teacher: Page, demo: Demo, status: int) -> None:
    page = opened(teacher, demo)

    page.route("**/classes/**", lambda asked: asked.fulfill(status=status, body="The proxy's own page"))
    page.evaluate("void refresh()")
    expect(page.locator("#note-offline")).to_be_visible()

    page.unroute("**/classes/**")
    page.evaluate("void refresh()")
    expect(page.locator("#fresh")).to_have_attribute("data-state", "live")


@pytest.mark.parametrize("undo", ["u", "Alt+u"])
def test_w_key_sets_on_my_way_and_u_key_undoes_it(teacher: Page, demo: Demo, undo: str) -> None:
    page = opened(teacher, demo)
    pupil = demo.student_ids[7]
    name = asking(page, demo, pupil)

    card_of(page, name).focus()
    page.keyboard.press("w")

    expect(page.locator("#toasts")).to_contain_text("You are on your way")
    page.keyboard.press(undo)
    expect(page.locator("#toasts")).to_contain_text("Undone")


def test_every_button_of_a_card_names_its_student(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    name = asking(page, demo, demo.student_ids[7])

    for verb in ("On my way", "I helped"):
        expect(card_of(page, name).locator(".btn", has_text=verb)).to_have_accessible_name(f"{verb}: {name}")


def test_focus_moves_to_the_next_row_when_its_student_gets_a_card(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    own, following = (page.locator("#rest a").nth(row).get_attribute("href") or "" for row in (5, 6))
    page.locator("#rest button").nth(5).focus()

    demo.asks_for_help(own.split("/")[-2])

    expect(page.locator(f'#rest a[href="{following}"]')).to_be_focused()


@pytest.mark.parametrize(("is_asking", "spoken"), [(False, "Connected again."), (True, "Asked for help")])
def test_return_of_the_connection_is_announced_but_replaces_no_help_request(
    teacher: Page, demo: Demo, is_asking: bool, spoken: str
) -> None:
    page = opened(teacher, demo)
    page.route("**/fragment/", lambda picture: picture.abort())
    page.evaluate("void refresh()")
    expect(page.locator("#note-offline")).to_be_visible()
    if is_asking:
        asking(page, demo, demo.student_ids[3])
        expect(page.locator("#announcer")).to_contain_text(spoken)

    page.unroute("**/fragment/")
    page.evaluate("void refresh()")

    expect(page.locator("#note-offline")).to_be_hidden()
    expect(page.locator("#announcer")).to_contain_text(spoken)


def test_focus_stays_in_the_page_after_closing_a_card_by_keyboard(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    name = asking(page, demo, demo.student_ids[10])
    card_of(page, name).focus()

    page.keyboard.press("w")
    expect(card_of(page, name)).to_contain_text("Helping")
    page.keyboard.press("h")
    page.keyboard.press("Enter")

    expect(page.locator("#signals")).not_to_contain_text(name)
    expect(page.locator("#signals [data-card], main").and_(page.locator(":focus"))).to_be_visible()
    expect(page.locator("#toasts .toast")).to_have_text([re.compile(f"you helped {re.escape(name)}")])


def test_key_auto_repeat_does_not_act_on_the_next_card(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    name = asking(page, demo, demo.student_ids[0])
    page.evaluate("window.taps = 0; addEventListener('click', () => { taps += 1; })")
    page.keyboard.down("w")
    card_of(page, name).focus()  # The focus moves like this when the previous card closes.

    page.keyboard.down("w")  # This is the keyboard's auto-repeat.

    assert page.evaluate("taps") == 0


def test_each_help_request_is_announced_once_with_the_student_name(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    page.evaluate(
        """() => {
          window.said = [];
          new MutationObserver(() => said.push(announcer.textContent)).observe(announcer, { childList: true });
        }"""
    )
    for pupil in demo.student_ids[:2]:
        expect(page.locator("#announcer")).to_contain_text(name := asking(page, demo, pupil))

    page.evaluate("lastAnnounced = 0")
    card_of(page, name).get_by_role("button", name="On my way").click()

    expect(card_of(page, name)).to_contain_text("Helping")
    # Other tests change the seating of the demo class, of which this class is a copy.
    said = [re.sub(r"seat [A-Z]\d+", "seat N", one) for one in page.evaluate("said")]
    assert said == ["Ada B., seat N: Asked for help.", "Ben O., seat N: Asked for help."]


def test_interrupting_alert_chimes_flashes_and_counts_in_title_until_answered(
    teacher: Page, demo: Demo
) -> None:
    teacher.add_init_script(CALLS_ARE_COUNTED)
    page = opened(teacher, demo)
    sound = page.get_by_role("switch", name="Sound")
    asking(page, demo, demo.student_ids[0])
    expect(page).to_have_title(re.compile(r"^\(1\) "))
    assert page.evaluate("[tones, lit]") == [0, 1]

    sound.click()
    expect(sound).to_be_checked()
    page.reload()
    page.locator("h1").click()
    expect(sound).to_be_checked()
    card = card_of(page, asking(page, demo, demo.student_ids[1]))
    expect(page).to_have_title(re.compile(r"^\(2\) "))
    assert page.evaluate("[tones, lit]") == [3, 1]

    card.get_by_role("button", name="On my way").click()
    expect(page).to_have_title(re.compile(r"^\(1\) "))


@pytest.mark.parametrize(("rest", "before_the_picture"), [("paused", [5, 1]), ("quiet_hours", [2, 0])])
def test_help_request_chimes_once_across_its_pushed_card_and_the_refresh(
    teacher: Page, demo: Demo, rest: str, before_the_picture: list[int]
) -> None:
    teacher.add_init_script(CALLS_ARE_COUNTED)
    teacher.route("**/fragment/", lambda picture: picture.fulfill(status=204))
    page = opened(teacher, demo)
    page.get_by_role("switch", name="Sound").click()
    page.wait_for_function("() => tones === 2")
    page.locator("#pause").evaluate("(note, why) => { note.dataset.why = why; }", rest)

    asking(page, demo, demo.student_ids[0])
    assert page.evaluate("announce(); [tones, lit]") == before_the_picture

    page.unroute("**/fragment/")
    page.evaluate("refresh()")
    expect(page.locator("#map .seat-help")).to_have_count(1)
    assert page.evaluate("[tones, lit]") == [5, 1]


def test_pushed_struggle_is_announced_without_a_refresh_but_not_in_a_pause(teacher: Page, demo: Demo) -> None:
    teacher.route("**/fragment/", lambda picture: picture.fulfill(status=204))
    page, pupil = opened(teacher, demo), demo.student_ids[0]
    now = datetime.now(UTC)
    wrong = {"student_id": pupil, "app_name": "fractions-lab", "metric_type": "answer", "metric_value": 0}
    about = {"metadata": {"item": "item-8", "skill": "adding"}}
    times = [{"timestamp": (now - timedelta(seconds=age_s)).isoformat()} for age_s in range(100, 0, -8)]

    demo.post("usability/metrics", {"metrics": [wrong | about | at for at in times]})

    expect(page.locator("#announcer")).to_contain_text(name_of(page, demo, pupil), timeout=20 * SECONDS)
    expect(page).to_have_title(re.compile(r"^\(1\) "))
    page.locator("#pause").evaluate("(note) => { note.dataset.why = 'paused'; }")
    expect(page).not_to_have_title(re.compile(r"^\("))


def test_stale_fragment_does_not_announce_a_withdrawn_help_request_again(teacher: Page, demo: Demo) -> None:
    teacher.add_init_script(CALLS_ARE_COUNTED)
    teacher.route("**/fragment/", lambda picture: picture.fulfill(status=204))
    page, pupil = opened(teacher, demo), demo.student_ids[0]
    asking(page, demo, pupil)
    expect(page).to_have_title(re.compile(r"^\(1\) "))
    late = page.request.get(f"{page.url}fragment/").text()
    demo.asks_for_help(pupil, takes_back=True)
    expect(page).not_to_have_title(re.compile(r"^\("))

    page.evaluate("(html) => apply(html, [])", late)

    assert page.evaluate("[calls.length, lit, document.title === TITLE]") == [1, 1, True]


def test_pushed_help_request_is_not_announced_again_after_a_reconnect(teacher: Page, demo: Demo) -> None:
    teacher.add_init_script(CALLS_ARE_COUNTED)
    teacher.route("**/fragment/", lambda picture: picture.fulfill(status=204))
    page = opened(teacher, demo)
    asking(page, demo, demo.student_ids[0])
    expect(page).to_have_title(re.compile(r"^\(1\) "))

    page.evaluate("connect(); announce()")  # The page's timer may fire before the new socket has replayed.

    until(page, "socketCursor > Number(cursor)")
    assert page.evaluate("announce(); lit") == 1


def test_repeated_help_requests_flash_each_time_but_chime_once_a_minute(teacher: Page, demo: Demo) -> None:
    teacher.add_init_script(CALLS_ARE_COUNTED)
    page, pupil = opened(teacher, demo), demo.student_ids[0]
    page.get_by_role("switch", name="Sound").click()
    page.wait_for_function("() => tones === 2")

    def tones_and_lights_after_a_hand() -> list[int]:
        asking(page, demo, pupil)
        expect(page).to_have_title(re.compile(r"^\(1\) "))
        demo.asks_for_help(pupil, takes_back=True)
        expect(page).not_to_have_title(re.compile(r"^\("))
        return page.evaluate("[tones, lit]")

    assert tones_and_lights_after_a_hand() == [5, 1]
    assert tones_and_lights_after_a_hand() == [5, 2]
    page.evaluate("for (const [card, at] of chimedAt) chimedAt.set(card, at - CHIME_EVERY_MS)")
    assert tones_and_lights_after_a_hand() == [8, 3]


def test_card_held_back_by_a_frozen_list_flashes_when_it_appears(teacher: Page, demo: Demo) -> None:
    teacher.add_init_script(CALLS_ARE_COUNTED)
    page = opened(teacher, demo)
    card = card_of(page, asking(page, demo, demo.student_ids[0]))
    expect(page).to_have_title(re.compile(r"^\(1\) "))
    card.hover()
    demo.asks_for_help(demo.student_ids[1])
    expect(page).to_have_title(re.compile(r"^\(2\) "))

    page.mouse.move(0, 0)

    expect(page.locator("#signals [data-card]")).to_have_count(2)
    assert page.evaluate("lit") == 2


def test_signal_soon_after_an_announcement_is_announced_later(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    expect(page.locator("#announcer")).to_contain_text(asking(page, demo, demo.student_ids[0]))
    page.route("**/fragment/", lambda one: one.abort())
    page.wait_for_function("() => !loading")  # A fragment in flight would overwrite `calls`.

    page.evaluate("calls = [{ id: 'new', isHelp: false, words: 'Ben O.: 5 wrong answers.' }]; announce()")

    assert "Ben O." not in page.locator("#announcer").inner_text()
    expect(page.locator("#announcer")).to_have_text("Ben O.: 5 wrong answers.")


def test_undo_by_keyboard_returns_the_focus_to_the_card(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    card = card_of(page, asking(page, demo, demo.student_ids[0]))
    card.press("h")
    page.keyboard.press("Enter")
    expect(card).to_be_hidden()

    page.locator("#toasts").get_by_role("button", name="Undo").press("Enter")

    expect(card).to_be_focused()


@pytest.mark.parametrize("place", [0, 1], ids=["first", "last"])
def test_u_key_restores_a_closed_card_in_its_place_while_other_updates_wait(
    teacher: Page, demo: Demo, place: int
) -> None:
    page = opened(teacher, demo)
    names = [asking(page, demo, pupil) for pupil in demo.student_ids[:2]]
    closed, other = card_of(page, names[place]), card_of(page, names[1 - place])
    closed.press("h")
    page.keyboard.press("Enter")
    expect(other).to_be_focused()
    demo.asks_for_help(demo.student_ids[2])
    expect(page.locator("#updates")).to_have_text("1 update")

    page.keyboard.press("u")

    expect(page.locator("#signals .signal__name")).to_have_text(names, timeout=8 * SECONDS)
    expect(page.locator("#updates")).to_have_text("1 update")
    expect(closed).to_be_focused()
    page.keyboard.press("w")
    expect(closed).to_contain_text("Helping")


def test_first_tab_stop_leads_to_the_first_card_where_the_keys_work(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    names = [asking(page, demo, pupil) for pupil in demo.student_ids[:2]]

    for key in ("Tab", "Enter", "j"):
        page.keyboard.press(key)

    expect(card_of(page, names[1])).to_be_focused()


def test_u_key_puts_the_focus_on_the_restored_card_if_it_was_the_only_one(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    card = card_of(page, asking(page, demo, demo.student_ids[0]))
    card.press("h")
    page.keyboard.press("Enter")
    expect(card).to_be_hidden()

    page.keyboard.press("u")

    expect(card).to_be_focused()


def test_u_key_does_not_push_a_card_under_the_pointer(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    closed, other = (card_of(page, asking(page, demo, pupil)) for pupil in demo.student_ids[:2])
    closed.press("h")
    page.keyboard.press("Enter")
    expect(other).to_be_focused()
    other.hover()

    page.keyboard.press("u")

    expect(page.locator("#updates")).to_have_text("1 update")
    expect(closed).to_be_hidden()


def test_toast_does_not_cover_the_focused_element_at_400_percent_zoom(teacher: Page, demo: Demo) -> None:
    teacher.set_viewport_size({"width": 320, "height": 200})
    page = opened(teacher, demo)
    card = card_of(page, asking(page, demo, demo.student_ids[0]))
    card.press("w")
    expect(card).to_contain_text("Helping")
    page.keyboard.press("h")

    for _ in range(6):
        page.keyboard.press("Tab")
        focused, toast = (page.locator(one).bounding_box() for one in (":focus", ".toast"))
        assert focused["y"] + focused["height"] / 2 < toast["y"]


def test_every_count_is_visible_on_a_phone(teacher: Page, demo: Demo) -> None:
    teacher.set_viewport_size({"width": 390, "height": 844})
    page = opened(teacher, demo)
    tally = page.locator("#tally").bounding_box()
    counts = [count.bounding_box() for count in page.locator("#tally dt").all()]

    assert len(counts) >= 6
    assert all(one["x"] + one["width"] <= tally["x"] + tally["width"] for one in counts)


def test_without_a_signal_list_does_not_overflow_on_a_small_phone(teacher: Page, demo: Demo) -> None:
    teacher.set_viewport_size({"width": 320, "height": 640})

    assert not opened(teacher, demo).locator("#rest ul").evaluate(IS_CUT)


def test_seat_names_and_durations_are_not_clipped_on_a_phone(teacher: Page, demo: Demo) -> None:
    teacher.set_viewport_size({"width": 390, "height": 844})
    page = opened(teacher, demo)
    asking(page, demo, demo.student_ids[9])

    names = page.locator("#map .seat > span:first-child")
    minutes = page.locator("#map .seat b")

    assert names.evaluate_all(f"all => all.filter({IS_CUT})") == []
    assert (
        minutes.evaluate_all(
            f"all => all.filter((one) => {{ one.lastChild.textContent = '13 min'; return ({IS_CUT})(one); }})"
        )
        == []
    )


def reseat(demo: Demo, *, old: str, new: str) -> None:
    with psycopg.connect(demo.database_url) as connection:
        connection.execute(
            "UPDATE usability_enrollment SET seat = %s WHERE classroom_id = %s AND seat = %s",
            [new, demo.classroom_id, old],
        )


@pytest.mark.parametrize(("last_seat", "shape"), [("H7", 8 / 7), ("L7", 12 / 7), ("G12", 7 / 12)])
def test_seat_locator_takes_the_new_shape_of_the_room_and_marks_its_last_seat_in_the_corner(
    teacher: Page, demo: Demo, last_seat: str, shape: float
) -> None:
    page = opened(teacher, demo)
    reseat(demo, old="B1", new=last_seat)

    card = card_of(page, asking(page, demo, demo.student_ids[1]))

    expect(card).to_contain_text(f"Seat {last_seat}")
    expect(page.locator("#map")).to_contain_text(f"seat {last_seat}")
    room, seat = (card.locator(part).bounding_box() for part in (".locator", ".l-here"))
    assert room["width"] / room["height"] == pytest.approx(shape, rel=0.04)
    assert seat["x"] + seat["width"] == pytest.approx(room["x"] + room["width"], abs=0.5)
    assert seat["y"] + seat["height"] == pytest.approx(room["y"] + room["height"], abs=0.5)
    assert room["height"] < 32


BROKEN_WORDS = """(names) => names.flatMap(({ firstChild: text }) => [...text.data.matchAll(/\\p{L}+/gu)].filter((word) => {
  const range = new Range();
  range.setStart(text, word.index);
  range.setEnd(text, word.index + word[0].length);
  return new Set([...range.getClientRects()].map((line) => line.top)).size > 1;
}).map(String))"""


@pytest.mark.parametrize("width", [390, 1180])
def test_seat_map_of_eight_columns_breaks_no_name_within_a_word(
    teacher: Page, demo: Demo, width: int
) -> None:
    teacher.set_viewport_size({"width": width, "height": 820})
    reseat(demo, old="B1", new="H1")

    names = opened(teacher, demo).locator("#map .seat > span:first-child")

    assert names.count() == len(demo.student_ids)
    assert names.evaluate_all(BROKEN_WORDS) == []


def test_projector_mode_hides_names_and_survives_a_reload(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    name = name_of(page, demo, demo.student_ids[0])

    page.get_by_role("switch", name="Projector mode").click()
    page.reload()

    expect(page.locator("#without-names")).to_be_visible()
    expect(page.locator("#without-names")).not_to_contain_text(name)
    expect(page.locator("#with-names")).to_be_hidden()


WITHOUT_STORAGE = """
for (const name of ["localStorage", "sessionStorage"]) {
  Object.defineProperty(window, name, { get() { throw new DOMException("forbidden", "SecurityError"); } });
}"""


def test_alerts_sound_and_projector_mode_work_without_web_storage(teacher: Page, demo: Demo) -> None:
    teacher.add_init_script(WITHOUT_STORAGE)
    page = opened(teacher, demo)
    name = asking(page, demo, demo.student_ids[0])
    page.get_by_role("switch", name="Sound").click()
    expect(page.get_by_role("switch", name="Sound")).to_be_checked()
    page.get_by_role("switch", name="Projector mode").click()

    page.reload()

    expect(page.locator("#without-names")).to_be_visible()
    assert name not in page.locator("body").inner_text()


@pytest.mark.parametrize("links", [["Skip to content"], ["Trends", "Live class"]], ids=", ".join)
def test_projector_mode_survives_navigation_without_web_storage(
    teacher: Page, demo: Demo, links: list[str]
) -> None:
    teacher.add_init_script(WITHOUT_STORAGE)
    page = opened(teacher, demo)
    page.get_by_role("switch", name="Projector mode").click()

    for link in links:
        with page.expect_navigation():
            page.get_by_role("link", name=link, exact=True).press("Enter")
    page.reload()

    expect(page.get_by_role("switch", name="Projector mode")).to_be_checked()


def test_sound_switched_on_while_storage_fails_can_be_switched_off(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    sound = page.get_by_role("switch", name="Sound")
    page.evaluate("() => { window.set = Storage.prototype.setItem; Storage.prototype.setItem = null; }")
    sound.click()
    expect(sound).to_be_checked()
    page.evaluate("() => { Storage.prototype.setItem = window.set; }")

    sound.click()

    expect(sound).not_to_be_checked()


def test_projector_mode_hides_names_before_the_live_script_loads(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    name = name_of(page, demo, demo.student_ids[0])
    page.get_by_role("switch", name="Projector mode").click()
    page.route("**/portal/live*.js", lambda route: route.fulfill(content_type="text/javascript", body=""))

    page.reload()

    assert name not in page.locator("body").inner_text()


def test_projector_mode_hides_names_without_the_style_sheet(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    page.get_by_role("switch", name="Projector mode").click()
    page.route("**/look/portal*.css", lambda route: route.fulfill(content_type="text/css", body=""))

    page.reload()

    expect(page.locator("#without-names")).to_be_visible()
    expect(page.locator("#with-names")).to_be_hidden()


def test_projector_mode_defers_announcements_until_it_is_switched_off(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    expect(page.locator("#announcer")).to_contain_text(asking(page, demo, demo.student_ids[0]))
    name = name_of(page, demo, demo.student_ids[1])
    switch = page.get_by_role("switch", name="Projector mode")

    switch.click()
    demo.asks_for_help(demo.student_ids[1])

    expect(page.locator("#map .seat-help")).to_have_count(2)
    assert page.locator("#announcer").text_content() == ""
    switch.click()
    expect(page.locator("#announcer")).to_contain_text(name)


def test_projector_mode_hides_the_help_request_count_on_page_and_in_title(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    asking(page, demo, demo.student_ids[0])
    expect(page).to_have_title(re.compile(r"^\(1\) "))
    switch = page.get_by_role("switch", name="Projector mode")

    switch.click()
    demo.asks_for_help(demo.student_ids[1])

    expect(page.locator(".tally__help dd")).to_have_text("2")
    assert "asked for help" not in page.locator("body").inner_text()
    assert not page.title().startswith("(")
    switch.click()
    expect(page.locator(".tally__help")).to_be_visible()
    expect(page).to_have_title(re.compile(r"^\(2\) "))


def test_projector_mode_hides_toasts_that_name_a_student_but_shows_a_failure(
    teacher: Page, demo: Demo
) -> None:
    page = opened(teacher, demo)
    name = asking(page, demo, demo.student_ids[0])
    card_of(page, name).get_by_role("button", name="On my way").click()
    expect(page.locator("#toasts")).to_contain_text(name)

    page.get_by_role("switch", name="Projector mode").click()

    assert name not in page.locator("body").inner_text()
    page.route("**/pause/", lambda tap: tap.abort())
    until(page, "performance.now() > lastPress.at + DOUBLE_TAP_MS")
    page.get_by_role("button", name="Pause alerts").dispatch_event("click")
    expect(page.locator(".toast:visible")).to_contain_text("No response from the server")
    page.evaluate("(name) => void showToast(name)", name)  # A slow response to a tap before the switch.
    assert name not in page.locator("body").inner_text()


def test_u_key_does_nothing_in_projector_mode(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    card_of(page, asking(page, demo, demo.student_ids[0])).press("w")
    expect(page.locator("#toasts")).to_contain_text("You are on your way")
    page.get_by_role("switch", name="Projector mode").click()
    page.evaluate("window.taps = 0; addEventListener('click', () => { taps += 1; })")

    page.keyboard.press("u")

    assert page.evaluate("taps") == 0


def test_live_page_of_another_teachers_class_returns_404(tablet, demo: Demo) -> None:
    page = signed_in(tablet, demo, "other_teacher")

    answer = page.goto(demo.live_path)

    assert answer is not None
    assert answer.status == 404


def test_page_whose_refresh_got_no_turn_insists_and_shows_its_age(teacher: Page, demo: Demo) -> None:
    teacher.add_init_script("const real = Date.now; Date.now = () => real() + (window.passed ?? 0);")
    teacher.route("**/fragment/", lambda picture: picture.fulfill(status=204))
    page = opened(teacher, demo)
    page.wait_for_function("() => isOwed")
    page.route("**/fragment/", lambda _: None)  # The next refresh waits in the queue.

    with page.expect_request("**/fragment/") as again:
        page.evaluate("window.passed = POLL_MS + 1000")

    assert "prefer" not in again.value.headers
    after_a_heartbeat = "lastMessageAt = pictureAt = Date.now(); showFreshness(); badge.textContent"
    assert re.search(r"live · \d+ s", page.evaluate(after_a_heartbeat))


def test_routine_refreshes_may_be_deferred_but_alert_refreshes_may_not(teacher: Page, demo: Demo) -> None:
    teacher.add_init_script("const real = Date.now; Date.now = () => real() + (window.passed ?? 0);")
    teacher.route(
        "**/fragment/",
        lambda one: one.fulfill(status=204) if "prefer" in one.request.headers else one.continue_(),
    )
    page = opened(teacher, demo)
    counts = page.locator("#tally").text_content()

    asking(page, demo, demo.student_ids[0])

    # The counts need a fragment: the socket sends only the card.
    expect(page.locator("#tally")).not_to_have_text(counts)
    with page.expect_response(lambda answer: answer.status == 204):
        page.evaluate("window.passed = 15000")
    expect(page.locator("#note-offline")).to_be_hidden()
    with page.expect_response(lambda answer: answer.status == 200 and answer.url.endswith("/fragment/")):
        page.evaluate("window.passed += 30000")


def test_page_shows_polling_while_the_server_reports_delayed_delivery(teacher: Page, demo: Demo) -> None:
    polling = ["true"]

    def late(one: WebSocketRoute) -> None:
        told = one.connect_to_server()
        told.on_message(lambda text: one.send(re.sub(r'(?<="polling":) ?false', polling[0], text)))

    teacher.route_web_socket("**/ws/**", late)
    page = teacher
    page.goto(demo.live_path)

    expect(page.locator("#note-polling")).to_be_visible()
    expect(page.locator("#fresh")).to_have_attribute("data-state", "polling")

    polling[0] = "false"
    expect(page.locator("#note-polling")).to_be_hidden()
