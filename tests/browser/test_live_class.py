"""The live class page in a real browser: alerts appear without a reload, and co-teachers see each tap."""

from __future__ import annotations

import re
import time
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from urllib.parse import urlsplit

import psycopg
import pytest
from playwright.sync_api import Browser, Locator, Page, Route, WebSocketRoute, expect

from tests.browser.conftest import Demo, signed_in
from tests.browser.pages import click_in_time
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
    """Each test has a class of its own."""
    with demo.with_new_class() as own:
        yield own


def card_of(page: Page, name: str):
    return page.locator("[data-card]").filter(has_text=name).first


def name_of(page: Page, demo: Demo, student_id: str) -> str:
    """The short name on the seat of a pupil, as this teacher's page has it."""
    return page.locator(f'#map a[href$="/students/{student_id}/"] span').first.inner_text()


def asking(page: Page, demo: Demo, student_id: str) -> str:
    """The short name of a pupil who asks for help, once the card on the page says so."""
    name = name_of(page, demo, student_id)
    demo.asks_for_help(student_id)
    expect(card_of(page, name)).to_contain_text("Asked for help")
    return name


def opened(page: Page, demo: Demo) -> Page:
    page.goto(demo.live_path)
    expect(page.locator("#fresh")).to_have_attribute("data-state", "live", timeout=10 * SECONDS)
    return page


def test_a_help_request_comes_up_without_a_reload_and_within_two_seconds(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    asking(page, demo, demo.student_ids[1])  # the worker has found the class
    pupil = demo.student_ids[0]
    name = name_of(page, demo, pupil)

    demo.asks_for_help(pupil)

    expect(card_of(page, name)).to_contain_text("Asked for help", timeout=4 * SECONDS)


def test_a_pupil_whose_signals_go_to_another_class_is_called_by_beginning_the_lesson(
    teacher: Page, demo: Demo
) -> None:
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
        asking(page, demo, pupil)

        page.get_by_role("button", name="End lesson").click()
        expect(page.locator("#lesson")).to_be_hidden()


def test_who_is_elsewhere_is_spoken_and_is_projected_without_a_name(teacher: Page, demo: Demo) -> None:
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
        expect(page.locator("#announcer")).to_contain_text("go to another of their classes")

        page.get_by_role("switch", name="Projector mode").click()
        expect(page.locator("#elsewhere")).to_contain_text("of 1 pupil go", use_inner_text=True)
        assert name not in page.locator("body").inner_text()
        page.get_by_role("button", name="Begin lesson").click()
        expect(page.get_by_role("button", name="End lesson")).to_be_visible()
        expect(page.locator("#without-names")).to_be_visible()


def test_a_single_pause_is_not_headed_as_a_pupil_who_needs_the_teacher(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    heading = page.locator("#now-h")
    ended = datetime.now(UTC) - timedelta(seconds=25)
    pause = {"metric_type": "hesitation", "metric_value": 40, "timestamp": ended.isoformat()}

    demo.post("usability/metrics", {"student_id": demo.student_ids[0], "app_name": "fractions-lab"} | pause)
    expect(heading).to_have_accessible_name("Worth a look", timeout=10 * SECONDS)

    asking(page, demo, demo.student_ids[1])
    expect(heading).to_have_accessible_name("Needs you now")


def test_a_card_does_not_wait_for_its_picture_and_stays_in_one_that_is_older(
    teacher: Page, demo: Demo
) -> None:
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
    """The socket brings a card like this one, of a pupil's alert that is in no picture yet."""
    page.evaluate(
        """([html, cursor, rank]) => {
          const card = parsed(html);
          Object.assign(card.dataset, { rank, version: cursor });
          card.className = "signal";
          showEarly({ cursor, alert: { id: "new", kind: "student" }, html: card.outerHTML });
        }""",
        [card.evaluate("(one) => one.outerHTML"), cursor, rank],
    )


def test_a_card_stays_in_an_older_picture_though_its_alert_has_changed_again(
    teacher: Page, demo: Demo
) -> None:
    page = opened(teacher, demo)
    older = page.request.get(f"{demo.live_path}fragment/").text()
    card = card_of(page, asking(page, demo, demo.student_ids[0]))
    page.route("**/fragment/", lambda one: one.abort())
    told(page, card, cursor=1000, rank=-1)
    told(page, card, cursor=1001, rank=-1)

    page.evaluate("(html) => apply(html, null)", older)

    expect(card).to_be_visible()


def test_a_card_goes_whose_alert_a_failover_has_lost(teacher: Page, demo: Demo) -> None:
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


def test_a_graver_card_does_not_hide_that_somebody_is_on_the_way(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    card = card_of(page, asking(page, demo, demo.student_ids[0]))
    card.locator("[data-verb=on-my-way]").dispatch_event("click")
    expect(card).to_contain_class("signal-helping")
    page.route("**/fragment/", lambda one: one.abort())

    told(page, card, cursor=1000, rank=-1)

    expect(card).to_contain_class("signal-helping")


def test_my_classes_follow_without_a_reload_and_an_old_picture_is_not_called_live(
    teacher: Page, demo: Demo
) -> None:
    card = teacher.locator(f"#class-{demo.classroom_id}")
    count = card.locator(".class-card__now")
    before = count.inner_text()
    card.get_by_role("link").focus()

    demo.asks_for_help(demo.student_ids[10])

    expect(count).not_to_have_text(before)
    expect(card.get_by_role("link")).to_be_focused()
    expect(card.locator(".fresh-live")).to_be_visible()
    teacher.context.set_offline(True)
    expect(card.locator(".fresh-live")).to_be_hidden()
    teacher.context.set_offline(False)
    expect(card.locator(".fresh-live")).to_be_visible()


@pytest.mark.parametrize("minutes", [-10, 10])
def test_a_tablet_whose_clock_is_wrong_tells_how_long_it_has_been(
    teacher: Page, demo: Demo, minutes: int
) -> None:
    teacher.add_init_script(f"const real = Date.now; Date.now = () => real() + {minutes} * 60000;")
    page = opened(teacher, demo)

    name = asking(page, demo, demo.student_ids[0])

    since = card_of(page, name).locator(".signal__since b")
    expect(since).to_have_text(re.compile(r"^([1-9]\d? s|[1-5] min)$"))


def test_two_browsers_see_the_same_step(chromium: Browser, demo: Demo, teacher: Page) -> None:
    one = opened(teacher, demo)
    context = chromium.new_context(base_url=demo.url, reduced_motion="reduce")
    two = opened(signed_in(context, demo, "teacher"), demo)
    pupil = demo.student_ids[1]
    name = name_of(one, demo, pupil)
    demo.asks_for_help(pupil)
    expect(card_of(two, name)).to_contain_text("Asked for help")

    card_of(one, name).get_by_role("button", name="On my way").click()

    expect(one.locator("#toasts")).to_contain_text("You are on your way")  # first: it goes after some seconds
    expect(card_of(two, name)).to_contain_text("Helping")
    context.close()


def test_undo_takes_a_step_back(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    pupil = demo.student_ids[2]
    name = asking(page, demo, pupil)
    card_of(page, name).get_by_role("button", name="On my way").click()
    expect(card_of(page, name)).to_contain_text("Helping")

    page.locator("#toasts").get_by_role("button", name="Undo").click()

    expect(card_of(page, name)).to_contain_text("Asked for help")


def test_undo_shows_on_the_card_while_the_pointer_rests_on_the_list(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    pupil = demo.student_ids[9]
    name = asking(page, demo, pupil)
    card_of(page, name).get_by_role("button", name="On my way").click()
    expect(card_of(page, name)).to_contain_text("Helping")

    card_of(page, name).hover()
    page.locator("#toasts").get_by_role("button", name="Undo").dispatch_event("click")

    expect(card_of(page, name)).to_contain_text("Asked for help")


def test_help_that_worked_can_be_noted_though_its_signal_is_over(teacher: Page, demo: Demo) -> None:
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


def test_help_without_a_signal_is_noted_by_one_tap_and_undone_by_another(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    names = page.locator("#rest .strong")
    name = names.first.inner_text()

    page.get_by_role("button", name=f"I helped {name}").click()
    expect(names.last).to_have_text(name)

    page.get_by_role("button", name="Undo").click()
    expect(names.first).to_have_text(name)


def test_a_double_tap_notes_no_help_for_the_pupil_who_moves_up(teacher: Page, demo: Demo) -> None:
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
    assert sum("/helped/" in url for url in asked) == 2  # the tap and its undo


def test_the_focus_stays_with_the_pupil_whose_signal_ends_in_a_visit(teacher: Page, demo: Demo) -> None:
    page, pupil = opened(teacher, demo), demo.student_ids[0]
    card = card_of(page, asking(page, demo, pupil))
    asking(page, demo, demo.student_ids[1])
    card.press("w")
    expect(card).to_contain_text("On the way")
    page.evaluate("movedAt = 0")  # the teacher has left the keyboard

    demo.answers(pupil, [1, 1, 1])

    expect(card).to_contain_text("Did you help?")
    expect(card).to_be_focused()


def test_i_helped_closes_the_card_and_is_on_the_pupils_page(teacher: Page, demo: Demo) -> None:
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


def test_a_tap_on_the_page_of_a_pupil_shows_there(teacher: Page, demo: Demo) -> None:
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
    """The page of a pupil who has just asked for help."""
    pupil = demo.student_ids[10]
    name = name_of(opened(teacher, demo), demo, pupil)
    demo.asks_for_help(pupil)
    expect(card_of(teacher, name)).to_contain_text("Asked for help")
    teacher.goto(f"{demo.live_path}students/{pupil}/")
    return teacher


def held_back(request: Route) -> None:
    """Waits, as a request does on a slow network, until `unroute` lets it go on."""


def test_an_undo_on_the_page_of_a_pupil_replaces_a_picture_that_is_still_on_its_way(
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


def test_a_menu_on_the_page_of_a_pupil_stays_open_while_the_card_is_drawn_anew(page_of_pupil: Page) -> None:
    page = page_of_pupil
    page.route("**/fragment/**", held_back)
    with page.expect_request("**/fragment/**"):
        page.get_by_role("button", name="On my way").click()

    page.locator("#now").get_by_text("I helped").click()
    page.unroute("**/fragment/**")

    expect(page.locator("#now")).to_contain_text("On the way:")
    expect(page.locator("#now").get_by_role("button", name="Explained it")).to_be_visible()
    expect(page.locator("#now summary")).to_be_focused()


def test_a_tap_after_the_login_is_over_leads_to_the_sign_in_and_back(page_of_pupil: Page) -> None:
    page = page_of_pupil
    path = urlsplit(page.url).path
    page.context.clear_cookies(name="sessionid")

    page.get_by_role("button", name="On my way").click()

    page.wait_for_url(f"**/sign-in/?next={path}")


def test_a_tap_on_a_card_that_is_drawn_anew_before_its_answer_shows_too(page_of_pupil: Page) -> None:
    page = page_of_pupil
    page.route("**/dismiss/", held_back)
    page.get_by_role("button", name="Not a problem").click()
    page.get_by_role("button", name="On my way").click()
    expect(page.locator("#now")).to_contain_text("On the way:")

    page.unroute("**/dismiss/")

    expect(page.locator("#now")).to_be_empty()


def test_the_keyboard_stays_at_the_card_of_a_pupil(page_of_pupil: Page) -> None:
    page = page_of_pupil

    page.get_by_role("button", name="On my way").press("Enter")

    expect(page.locator("#now")).to_contain_text("On the way:")
    expect(page.locator("#now")).to_be_focused()
    page.keyboard.press("Tab")
    expect(page.locator("#now summary")).to_be_focused()


def ways_of_helping(part: Locator) -> tuple[float, float]:
    """Where the menu below "I helped" begins and ends, from the left edge of the screen."""
    part.get_by_text("I helped").click()
    menu = part.locator(".menu__list").bounding_box()
    return menu["x"], menu["x"] + menu["width"]


@pytest.mark.parametrize("width", [1024, 390])
def test_the_ways_of_helping_are_on_the_screen(page_of_pupil: Page, demo: Demo, width: int) -> None:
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


def test_a_card_that_a_co_teacher_closed_goes_with_the_refused_tap(page_of_pupil: Page) -> None:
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


def test_a_refusal_is_said_where_the_card_has_gone_before_it(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    pupil = demo.student_ids[10]
    name = name_of(page, demo, pupil)
    demo.asks_for_help(pupil)
    page.route("**/on-my-way/", held_back)
    # Without a pointer or the focus on the list, as after a tap in Safari on a tablet.
    card_of(page, name).get_by_role("button", name="On my way").dispatch_event("click")
    other = page.context.new_page()
    other.goto(f"{demo.live_path}students/{pupil}/")
    other.get_by_role("button", name="Not a problem").click()
    expect(page.locator("#signals")).not_to_contain_text(name)

    page.unroute("**/on-my-way/")

    expect(page.locator("#toasts")).to_contain_text("The alert was already dismissed")


def test_a_tap_that_worked_is_not_called_failed_where_only_the_new_picture_is_missing(
    page_of_pupil: Page,
) -> None:
    page = page_of_pupil
    page.route("**/fragment/**", lambda picture: picture.fulfill(status=503))

    with page.expect_response("**/fragment/**"):
        page.get_by_role("button", name="On my way").click()

    expect(page.locator("#toasts .toast")).to_have_count(1)
    expect(page.locator("#toasts")).to_contain_text("You are on your way")


def test_nothing_moves_under_a_finger(teacher: Page, demo: Demo) -> None:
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


def test_a_note_above_the_list_waits_for_the_finger_too(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    card = card_of(page, asking(page, demo, demo.student_ids[0]))
    card.hover()
    before = card.bounding_box()
    noted = page.request.get(f"{demo.live_path}fragment/").text().replace('"elsewhere" hidden', '"elsewhere"')
    page.route("**/fragment/", lambda one: one.fulfill(body=noted))

    page.evaluate("(html) => apply(html, null)", noted)

    assert card.bounding_box() == before
    page.mouse.move(0, 0)
    page.evaluate("refresh()")
    expect(page.locator("#elsewhere")).to_be_visible()


def test_the_list_goes_on_once_nobody_touches_it(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    newcomer = demo.student_ids[10]
    name = name_of(page, demo, newcomer)
    page.locator("#signals").hover()
    demo.asks_for_help(newcomer)
    expect(page.locator("#updates")).to_be_visible()

    page.evaluate("movedAt -= ASIDE_MS")  # as on a tablet that was put down

    expect(page.locator("#signals")).to_contain_text(name)
    card_of(page, name).get_by_role("button", name="On my way").click()
    expect(card_of(page, name)).to_contain_text("Helping")
    page.mouse.move(5, 5)  # the focus stays where the click was
    assert page.evaluate("frozen()") is False


def test_news_does_not_move_who_reads_further_down_nor_take_the_focus(teacher: Page, demo: Demo) -> None:
    teacher.set_viewport_size({"width": 820, "height": 600})
    page = opened(teacher, demo)
    newcomer = name_of(page, demo, demo.student_ids[10])
    page.locator("#rest a").filter(has_not_text=newcomer).last.focus()
    # At one stroke: each picture replaces the element.
    focused = "[document.activeElement.innerText, document.activeElement.getBoundingClientRect().y]"
    told, y = page.evaluate(focused)

    demo.asks_for_help(page.locator("#map a").filter(has_text=newcomer).get_attribute("href").split("/")[-2])
    expect(page.locator("#signals")).to_contain_text(newcomer)

    assert page.evaluate(focused) == [told, pytest.approx(y, abs=2)]


def test_by_keyboard_the_updates_are_reached_and_lead_back_to_the_cards(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    asking(page, demo, demo.student_ids[11])
    newcomer = demo.student_ids[10]
    name = name_of(page, demo, newcomer)
    page.locator("#signals [data-card]").first.focus()
    demo.asks_for_help(newcomer)
    expect(page.locator("#updates")).to_be_visible()

    page.keyboard.press("Shift+Tab")
    expect(page.locator("#updates")).to_be_focused()
    page.keyboard.press("Enter")

    expect(card_of(page, name)).to_be_visible()
    expect(page.locator("#signals [data-card]").first).to_be_focused()


def drawn_anew_after_a_while(page: Page, demo: Demo) -> None:
    """As for somebody who listens or thinks, and presses no key. Whatever takes the focus meanwhile is read out."""
    page.evaluate("movedAt -= ASIDE_MS; window.readOut = 0; addEventListener('focusin', () => readOut++)")
    asking(page, demo, demo.student_ids[20])
    expect(page.locator("#map .seat-help")).to_have_count(2)


def test_a_new_picture_leaves_the_focus_where_it_is_in_a_card(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    card = card_of(page, asking(page, demo, demo.student_ids[0]))
    card.focus()
    page.keyboard.press("h")
    page.keyboard.press("Tab")

    drawn_anew_after_a_while(page, demo)

    expect(card.get_by_role("button", name="Gave a hint")).to_be_focused()
    assert page.evaluate("readOut") == 0


def test_a_new_picture_leaves_the_focus_on_its_seat_and_the_map_one_stop(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    asking(page, demo, demo.student_ids[5])
    page.locator("#map a").first.focus()
    page.keyboard.press("ArrowRight")

    drawn_anew_after_a_while(page, demo)

    expect(page.locator("#map a[tabindex='0']")).to_be_focused()
    assert page.evaluate("readOut") == 0


def test_a_card_that_changes_its_place_keeps_the_focus(teacher: Page, demo: Demo) -> None:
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


def test_a_menu_opened_while_an_answer_is_on_its_way_stays_open(teacher: Page, demo: Demo) -> None:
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


def test_a_lost_connection_is_said_and_made_good(teacher: Page, demo: Demo) -> None:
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


def test_a_pause_that_a_co_teacher_begins_and_ends_is_said_without_a_reload(
    teacher: Page, demo: Demo
) -> None:
    page = opened(teacher, demo)
    other = opened(teacher.context.new_page(), demo)

    other.get_by_role("button", name="Pause alerts").click()
    expect(other.get_by_role("button", name="Resume alerts")).to_be_visible()
    page.evaluate("void refresh()")  # as it does by itself within some seconds
    expect(page.locator("#pause")).to_contain_text("Alerts rest until")
    expect(page.locator("#pause")).to_be_visible()
    expect(page.get_by_role("button", name="Pause alerts")).to_be_hidden()
    expect(page.get_by_role("button", name="Resume alerts")).to_be_visible()
    other.get_by_role("button", name="Resume alerts").click()
    expect(other.get_by_role("button", name="Pause alerts")).to_be_visible()
    page.evaluate("void refresh()")

    expect(page.locator("#pause")).to_be_hidden()


def test_who_is_snoozed_is_named_without_a_reload(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    expect(page.locator("#snoozed")).to_be_hidden()

    def with_one(picture: Route) -> None:
        answer = picture.fetch()
        text = answer.text().replace('id="snoozed" hidden>Snoozed:', 'id="snoozed">Snoozed: Ada B.')
        picture.fulfill(response=answer, body=text)

    page.route("**/fragment/", with_one)
    page.evaluate("void refresh()")

    expect(page.locator("#snoozed")).to_have_text("Snoozed: Ada B.")
    page.unroute_all(behavior="ignoreErrors")  # a picture still on its way would fail the next test


def test_a_class_that_no_worker_has_does_not_look_live(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    expect(page.locator("#halted")).to_be_hidden()
    picture = page.request.get(f"{demo.live_path}fragment/").text()
    halted = picture.replace('id="halted" role="alert" hidden', 'id="halted" role="alert"')

    page.route("**/fragment/", lambda one: one.fulfill(body=halted))
    page.evaluate("void refresh()")

    expect(page.locator("#halted")).to_be_visible()
    expect(page.locator(".fresh-live")).to_be_hidden()
    expect(page.locator("#signals .empty")).to_be_hidden()


def test_a_socket_that_is_still_open_does_not_hide_that_nobody_answers(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    page.route("**/fragment/", lambda picture: picture.abort())

    page.evaluate("void refresh()")

    expect(page.locator("#note-offline")).to_be_visible()
    expect(page.locator("#fresh")).to_contain_text("offline since")
    page.unroute("**/fragment/")
    expect(page.locator("#fresh")).to_have_attribute("data-state", "live")


def test_a_tap_that_nobody_answers_is_told(page_of_pupil: Page) -> None:
    page = page_of_pupil
    page.evaluate("htmx.config.timeout = 100")
    page.route("**/on-my-way/", held_back)

    page.get_by_role("button", name="On my way").click()

    expect(page.locator("#toasts")).to_contain_text("has not answered")


@pytest.mark.parametrize("status", [None, 504], ids=["lost", "proxy"])
def test_a_tap_whose_answer_is_lost_may_have_been_taken(page_of_pupil: Page, status: int | None) -> None:
    page = page_of_pupil
    page.route("**/on-my-way/", lambda tap: tap.fulfill(status=status) if status else tap.abort())

    page.get_by_role("button", name="On my way").click()

    expect(page.locator("#toasts")).to_contain_text("has not answered")


def test_a_tap_is_no_longer_called_unanswered_once_it_is_tried_again(page_of_pupil: Page) -> None:
    page, said = page_of_pupil, page_of_pupil.locator("#toasts .toast")
    page.route("**/on-my-way/", lambda tap: tap.abort(), times=1)
    page.route("**/fragment/**", held_back)
    page.get_by_role("button", name="On my way").click()
    expect(said).to_contain_text("has not answered")

    page.get_by_role("button", name="On my way").click()

    expect(said.last).to_contain_text("You are on your way")
    assert said.count() == 1


def on_its_way(button: Locator, address: str) -> Route:
    """The request of a tap on the button, which the network keeps for as long as the test likes."""
    page, kept = button.page, []
    page.evaluate("htmx.config.timeout = 0")
    page.route(address, lambda request: kept.append(request))  # noqa: PLW0108  Playwright marks its handlers
    button.dispatch_event("click")  # without the focus, as after a tap in Safari on a tablet
    eventually(lambda: page.evaluate("true") and kept, address, 15)
    return kept[0]


def test_a_lost_tap_is_told_though_its_card_has_gone(teacher: Page, demo: Demo) -> None:
    page, pupil = opened(teacher, demo), demo.student_ids[0]
    card = card_of(page, asking(page, demo, pupil))
    tap = on_its_way(card.locator("[name=kind]").first, "**/helped/")
    demo.answers(pupil, [1, 1, 1])
    expect(page.locator("#signals")).not_to_contain_text("Asked for help")

    tap.abort()

    expect(page.locator("#toasts")).to_contain_text("has not answered")


def test_a_toast_waits_for_the_answer_to_its_undo(page_of_pupil: Page) -> None:
    page = page_of_pupil
    page.clock.install()
    page.get_by_role("button", name="On my way").click()
    undo = on_its_way(page.locator("#toasts").get_by_role("button", name="Undo"), "**/undo/")

    page.clock.run_for(11_000)
    undo.continue_()

    expect(page.locator("#toasts")).to_contain_text("Undone")


def test_an_answer_that_was_overtaken_leaves_the_toast_of_the_later_step(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    card = card_of(page, asking(page, demo, demo.student_ids[0]))
    tap = on_its_way(card.get_by_role("button", name="On my way"), "**/on-my-way/")
    answer = tap.fetch()
    expect(card).to_contain_text("On the way")
    card.locator("[name=kind]").first.dispatch_event("click")
    page.locator(".toast").hover()  # it stays
    page.evaluate("toasts.addEventListener('told', () => { window.isTold = true; })")

    tap.fulfill(response=answer)

    page.wait_for_function("() => window.isTold")
    expect(page.locator(".toast")).to_have_text([re.compile("you helped")])


def test_without_scripts_it_says_how_old_it_is_and_loads_anew(chromium: Browser, demo: Demo) -> None:
    context = chromium.new_context(base_url=demo.url, java_script_enabled=False)
    page = signed_in(context, demo, "teacher")

    page.goto(demo.live_path)

    expect(page.locator("noscript .note")).to_contain_text("As it was at")
    expect(page.locator('meta[http-equiv="refresh"]')).to_have_attribute("content", "30")
    expect(page.locator("#fresh")).to_be_hidden()
    expect(page.locator("#projector")).to_be_hidden()
    context.close()


def test_a_class_that_is_no_longer_mine_does_not_stay_on_the_screen(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    page.route("**/fragment/", lambda picture: picture.fulfill(status=404), times=1)

    with page.expect_event("load"):
        page.evaluate("void refresh()")


def test_it_can_be_worked_by_keyboard_alone(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    pupil = demo.student_ids[7]
    name = asking(page, demo, pupil)

    card_of(page, name).focus()
    page.keyboard.press("w")

    expect(page.locator("#toasts")).to_contain_text("You are on your way")
    page.keyboard.press("u")
    expect(page.locator("#toasts")).to_contain_text("Undone")


def test_by_keyboard_the_next_card_follows_the_one_that_was_dealt_with(teacher: Page, demo: Demo) -> None:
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


def test_a_key_that_is_still_held_down_does_nothing_to_the_next_card(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    name = asking(page, demo, demo.student_ids[0])
    page.evaluate("window.taps = 0; addEventListener('click', () => { taps += 1; })")
    page.keyboard.down("w")
    card_of(page, name).focus()  # as when the card before it has gone

    page.keyboard.down("w")  # the keyboard repeats it

    assert page.evaluate("taps") == 0


def test_each_request_for_help_is_said_by_name_and_once(teacher: Page, demo: Demo) -> None:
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
    # Other tests change the seating of this class.
    said = [re.sub(r"seat [A-Z]\d+", "seat N", one) for one in page.evaluate("said")]
    assert said == ["Ada B., seat N: Asked for help.", "Ben O., seat N: Asked for help."]


def test_what_interrupts_is_heard_and_seen_and_counts_in_the_title_until_it_is_answered(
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
def test_a_hand_is_heard_with_its_card_and_not_again_with_its_picture(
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


def test_a_late_picture_does_not_call_again_for_a_hand_that_is_down(teacher: Page, demo: Demo) -> None:
    teacher.add_init_script(CALLS_ARE_COUNTED)
    teacher.route("**/fragment/", lambda picture: picture.fulfill(status=204))
    page, pupil = opened(teacher, demo), demo.student_ids[0]
    asking(page, demo, pupil)
    expect(page).to_have_title(re.compile(r"^\(1\) "))
    late = page.request.get(f"{page.url}fragment/").text()
    demo.asks_for_help(pupil, takes_back=True)
    expect(page).not_to_have_title(re.compile(r"^\("))

    page.evaluate("(html) => apply(html, null)", late)

    assert page.evaluate("[calls.length, lit, document.title === TITLE]") == [1, 1, True]


def test_a_hand_that_is_raised_again_and_again_is_seen_each_time_and_heard_once_a_minute(
    teacher: Page, demo: Demo
) -> None:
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
    page.evaluate("for (const [card, at] of rungAt) rungAt.set(card, at - RUNG_MS)")
    assert tones_and_lights_after_a_hand() == [8, 3]


def test_a_card_that_waited_behind_a_frozen_list_lights_up_when_it_is_shown(
    teacher: Page, demo: Demo
) -> None:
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


def test_a_signal_soon_after_another_is_said_later(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    expect(page.locator("#announcer")).to_contain_text(asking(page, demo, demo.student_ids[0]))
    page.route("**/fragment/", lambda one: one.abort())
    page.wait_for_function("() => !loading")  # a picture on its way would bring its own calls

    page.evaluate("calls = [{ id: 'new', isHelp: false, words: 'Ben O.: 5 wrong answers.' }]; announce()")

    assert "Ben O." not in page.locator("#announcer").inner_text()
    expect(page.locator("#announcer")).to_have_text("Ben O.: 5 wrong answers.")


def test_after_an_undo_the_keyboard_is_at_the_card_again(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    card = card_of(page, asking(page, demo, demo.student_ids[0]))
    card.press("h")
    page.keyboard.press("Enter")
    expect(card).to_be_hidden()

    page.locator("#toasts").get_by_role("button", name="Undo").press("Enter")

    expect(card).to_be_focused()


def test_at_four_times_the_size_no_toast_covers_what_has_the_focus(teacher: Page, demo: Demo) -> None:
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


def test_a_phone_shows_every_count(teacher: Page, demo: Demo) -> None:
    teacher.set_viewport_size({"width": 390, "height": 844})
    page = opened(teacher, demo)
    tally = page.locator("#tally").bounding_box()
    counts = [count.bounding_box() for count in page.locator("#tally dt").all()]

    assert len(counts) >= 6
    assert all(one["x"] + one["width"] <= tally["x"] + tally["width"] for one in counts)


def test_on_a_small_phone_the_rest_stays_within_its_card(teacher: Page, demo: Demo) -> None:
    teacher.set_viewport_size({"width": 320, "height": 640})

    assert not opened(teacher, demo).locator("#rest ul").evaluate(IS_CUT)


def test_a_phone_cuts_neither_names_nor_minutes_on_the_seats(teacher: Page, demo: Demo) -> None:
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


def test_projector_mode_hides_every_name_also_when_the_page_is_loaded_anew(teacher: Page, demo: Demo) -> None:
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


def test_a_browser_that_forbids_storage_has_alerts_sound_and_projector_mode(
    teacher: Page, demo: Demo
) -> None:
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
def test_projector_mode_without_storage_outlasts_links(teacher: Page, demo: Demo, links: list[str]) -> None:
    teacher.add_init_script(WITHOUT_STORAGE)
    page = opened(teacher, demo)
    page.get_by_role("switch", name="Projector mode").click()

    for link in links:
        with page.expect_navigation():
            page.get_by_role("link", name=link, exact=True).press("Enter")
    page.reload()

    expect(page.get_by_role("switch", name="Projector mode")).to_be_checked()


def test_sound_that_was_switched_on_while_storage_was_full_can_be_switched_off(
    teacher: Page, demo: Demo
) -> None:
    page = opened(teacher, demo)
    sound = page.get_by_role("switch", name="Sound")
    page.evaluate("() => { window.set = Storage.prototype.setItem; Storage.prototype.setItem = null; }")
    sound.click()
    expect(sound).to_be_checked()
    page.evaluate("() => { Storage.prototype.setItem = window.set; }")

    sound.click()

    expect(sound).not_to_be_checked()


def test_projector_mode_shows_no_name_before_the_pages_script_has_come(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    name = name_of(page, demo, demo.student_ids[0])
    page.get_by_role("switch", name="Projector mode").click()
    page.route("**/portal/live*.js", lambda route: route.fulfill(content_type="text/javascript", body=""))

    page.reload()

    assert name not in page.locator("body").inner_text()


def test_projector_mode_hides_who_needs_help_also_without_the_style_sheet(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    page.get_by_role("switch", name="Projector mode").click()
    page.route("**/look/portal*.css", lambda route: route.fulfill(content_type="text/css", body=""))

    page.reload()

    expect(page.locator("#without-names")).to_be_visible()
    expect(page.locator("#with-names")).to_be_hidden()


def test_projector_mode_speaks_no_name_and_tells_afterwards_who_waits(teacher: Page, demo: Demo) -> None:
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


def test_projector_mode_hides_the_toast_of_the_last_tap(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    name = asking(page, demo, demo.student_ids[0])
    card_of(page, name).get_by_role("button", name="On my way").click()
    expect(page.locator("#toasts")).to_contain_text(name)

    page.get_by_role("switch", name="Projector mode").click()

    assert name not in page.locator("body").inner_text()


def test_another_teacher_sees_nothing_of_it(tablet, demo: Demo) -> None:
    page = signed_in(tablet, demo, "other_teacher")

    answer = page.goto(demo.live_path)

    assert answer is not None
    assert answer.status == 404


def test_a_busy_server_may_put_off_a_picture_but_none_with_an_alert(teacher: Page, demo: Demo) -> None:
    teacher.add_init_script("const real = Date.now; Date.now = () => real() + (window.passed ?? 0);")
    teacher.route(
        "**/fragment/",
        lambda one: one.fulfill(status=204) if "prefer" in one.request.headers else one.continue_(),
    )
    page = opened(teacher, demo)
    counts = page.locator("#tally").text_content()

    asking(page, demo, demo.student_ids[0])

    expect(page.locator("#tally")).not_to_have_text(counts)  # the card alone comes by the socket
    with page.expect_response(lambda answer: answer.status == 204):
        page.evaluate("window.passed = 15000")
    expect(page.locator("#note-offline")).to_be_hidden()
    with page.expect_response(lambda answer: answer.status == 200 and answer.url.endswith("/fragment/")):
        page.evaluate("window.passed += 30000")


def test_a_page_whose_socket_is_late_says_so(teacher: Page, demo: Demo) -> None:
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
