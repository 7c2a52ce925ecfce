"""Tablet and Safari behaviour, emulated in Chromium: sleep, touch, cached pages and old browsers."""

from __future__ import annotations

import re
from collections.abc import Iterator

import pytest
from playwright.sync_api import Browser, BrowserContext, Page, Route, expect

from tests.browser.conftest import Demo, signed_in
from tests.browser.pages import until
from tests.browser.test_live_class import asking, card_of, opened

# The page's socket stays open and hears no more; those that it opens later are sound.
SOCKETS_CAN_DIE = """
window.sockets = [];
window.WebSocket = class extends WebSocket {
  constructor(url) {
    super(url);
    sockets.push(this);
    this.addEventListener("message", (event) => { if (this.isDead) event.stopImmediatePropagation(); });
  }
};
const real = Date.now;
Date.now = () => real() + (window.passed ?? 0);
"""
LEAVING_IS_NOTED = """
window.isLeaving = false;
navigation.addEventListener("navigate", (event) => { isLeaving = true; event.preventDefault(); });
const real = fetch;
window.fetch = (...given) => (window.fetched = real(...given));
"""
ANOTHER_VERSION_ANSWERS = """(isLive) => {
  const theirs = document.cloneNode(true);
  const marked = theirs.querySelector("[data-login]");
  marked.dataset.login = "another";
  apply(isLive ? marked.outerHTML : theirs, null);
  return isLeaving;
}"""
SCREEN_IS_LOCKED = """
window.locks = new Set();
WakeLock.prototype.request = async () => {
  const lock = { release: async () => locks.delete(lock) };
  locks.add(lock);
  return lock;
};
"""


@pytest.fixture
def demo(demo: Demo) -> Iterator[Demo]:
    """Each test has a class of its own."""
    with demo.with_new_class() as own:
        yield own


@pytest.fixture
def live(teacher: Page, demo: Demo) -> Page:
    """The live class, once its socket has had the first picture fetched."""
    teacher.add_init_script(SOCKETS_CAN_DIE)
    with teacher.expect_response("**/fragment/"):
        return opened(teacher, demo)


def test_a_tablet_that_wakes_does_not_trust_its_socket(live: Page, demo: Demo) -> None:
    live.route(
        "**/fragment/", lambda picture: picture.fulfill(status=204)
    )  # a card comes by a socket or not at all
    live.evaluate("socket.isDead = true")

    live.evaluate("document.dispatchEvent(new Event('visibilitychange'))")

    asking(live, demo, demo.student_ids[0])
    assert live.evaluate("sockets.map((one) => one.readyState === WebSocket.OPEN)") == [False, True]


@pytest.mark.parametrize(("is_dead", "sockets"), [(True, 2), (False, 1)])
def test_a_socket_is_replaced_where_a_picture_knows_more(
    live: Page, demo: Demo, *, is_dead: bool, sockets: int
) -> None:
    live.evaluate("(is) => { socket.isDead = is; }", is_dead)
    demo.asks_for_help(demo.student_ids[0])
    until(live, "refresh().then(() => document.querySelector('.tally__help') !== null)")
    until(live, "socket.isDead || socketCursor >= Number(cursor)")  # a picture may overtake a sound one too
    until(live, "!loading && timer === null")

    with live.expect_request("**/fragment/"):
        live.evaluate("window.passed = 15000")

    assert live.evaluate("sockets.length") == sockets


def test_a_dead_socket_is_replaced_though_a_picture_comes_every_five_seconds(live: Page, demo: Demo) -> None:
    live.evaluate("window.stands = Date.now(), Date.now = () => stands, socket.isDead = true")
    demo.asks_for_help(demo.student_ids[0])
    until(live, "refresh().then(() => document.querySelector('.tally__help') !== null)")
    until(live, "!loading && timer === null")

    with live.expect_request("**/fragment/"):  # the last one took half a second
        live.evaluate("isBehind = true, pictureAt = asked + 500, stands = asked + POLL_MS")

    assert live.evaluate("sockets.length") == 2


@pytest.mark.parametrize("is_reworded", [True, False])
def test_new_words_wait_for_the_next_routine_picture(live: Page, *, is_reworded: bool) -> None:
    hearing = """(reworded) => {
      [timer, isBehind] = [null, false];
      const data = JSON.stringify({ type: "alert.updated", cursor: socketCursor, alert: { id: "a" }, reworded });
      socket.dispatchEvent(new MessageEvent("message", { data }));
      return { isAsking: timer !== null, isBehind };
    }"""

    assert live.evaluate(hearing, is_reworded) == {"isAsking": not is_reworded, "isBehind": is_reworded}


def test_a_page_asks_while_its_socket_is_silent_and_takes_another_in_the_end(live: Page) -> None:
    live.evaluate("socket.isDead = true")

    with live.expect_request("**/fragment/", timeout=5000):
        live.evaluate("window.passed = 7000")
    expect(live.locator("#fresh")).to_have_attribute("data-state", "polling")
    assert live.evaluate("sockets.length") == 1

    live.evaluate("window.passed = 60000")
    expect(live.locator("#fresh")).to_have_attribute("data-state", "live")
    assert live.evaluate("sockets.length") == 2


def test_last_nights_picture_is_not_live_though_a_socket_is(live: Page) -> None:
    live.evaluate("void (window.fetch = () => new Promise(() => { window.isAsking = true; }))")
    until(live, "void refresh(), window.isAsking")

    badge = live.evaluate(
        "window.passed = 15.5 * 3600000, heardAt = Date.now(), showFreshness(), badge.innerText"
    )

    assert badge.startswith("polling · 15 h 3")


def test_a_tablet_that_wakes_without_network_says_when_its_picture_was_made(live: Page) -> None:
    picture = live.request.get(f"{live.url}fragment/").text()
    picture = re.sub(r'data-when="\d+ \w+ \d\d:\d\d"', 'data-when="3 Nov 15:40"', picture)
    live.route("**/fragment/", lambda one: one.abort())
    until(live, "refresh().then(() => badge.dataset.state === 'offline')")

    live.evaluate("(html) => { apply(html, null); window.passed = 15.5 * 3600000; }", picture)

    expect(live.locator("#fresh")).to_have_text("offline since 3 Nov 15:40")


@pytest.mark.parametrize("is_live", [True, False], ids=["live", "classes"])
def test_a_page_that_slept_through_a_new_sign_in_can_sign_out(
    tablet: BrowserContext, demo: Demo, *, is_live: bool
) -> None:
    demo.cookies = {}  # logins of its own, for one is ended
    page = signed_in(tablet, demo, "teacher")
    page.add_init_script(
        "const real = fetch; window.fetch = (...wish) => window.isAwake ? real(...wish) : Promise.reject();"
    )
    page.goto(demo.live_path if is_live else "/")
    tablet.clear_cookies()
    demo.cookies = {}
    signed_in(tablet, demo, "teacher")

    with page.expect_event("load"):
        page.evaluate("window.isAwake = true, void refresh()")
    page.locator(".masthead summary").click()
    page.get_by_role("button", name="Sign out").click()

    expect(page.get_by_label("Password")).to_be_visible()


@pytest.mark.parametrize(
    ("is_live", "file"), [(True, "live.*.js"), (True, "tokens.*.css"), (False, "classes.*.js")]
)
def test_a_page_that_lacks_one_of_its_files_loads_anew(
    teacher: Page, demo: Demo, file: str, *, is_live: bool
) -> None:
    teacher.route(f"**/static/*/{file}", lambda asked: asked.fulfill(status=404), times=1)
    teacher.clock.install(time=0)
    teacher.clock.pause_at(3_600)
    teacher.goto(demo.live_path if is_live else "/")

    with teacher.expect_response(lambda answer: answer.request.resource_type == "document"):
        teacher.clock.fast_forward(5_000)


def test_a_page_that_lacks_a_file_is_not_given_up_for_a_proxys_page_of_errors(
    teacher: Page, demo: Demo
) -> None:
    teacher.route("**/static/*/live.*.js", lambda asked: asked.fulfill(status=502))
    teacher.add_init_script(LEAVING_IS_NOTED)
    teacher.clock.install(time=0)
    teacher.clock.pause_at(3_600)
    teacher.goto(demo.live_path)

    teacher.clock.fast_forward(5_000)

    assert teacher.evaluate("fetched.then(() => {}).then(() => isLeaving)") is False


@pytest.mark.parametrize("is_live", [True, False])
def test_between_servers_of_two_versions_a_page_loads_anew_once_a_minute(
    teacher: Page, demo: Demo, *, is_live: bool
) -> None:
    def is_leaving_at(age_ms: int) -> bool:
        teacher.evaluate(f"void (performance.now = () => {age_ms})")
        return teacher.evaluate(ANOTHER_VERSION_ANSWERS, is_live)

    teacher.goto(demo.live_path if is_live else "/")
    teacher.reload()
    teacher.evaluate(f"() => {{ {LEAVING_IS_NOTED} }}")

    assert [is_leaving_at(59_000), is_leaving_at(61_000)] == [False, True]


def test_the_screen_stays_on_for_as_long_as_the_sound_is(teacher: Page, demo: Demo) -> None:
    teacher.add_init_script(SCREEN_IS_LOCKED)
    page = opened(teacher, demo)
    assert page.evaluate("locks.size") == 0

    page.get_by_role("switch", name="Sound").click()
    until(page, "locks.size === 1")

    page.evaluate("locks.clear(), document.dispatchEvent(new Event('visibilitychange'))")  # was out of sight
    until(page, "locks.size === 1")

    page.get_by_role("switch", name="Sound").click()
    until(page, "locks.size === 0")


def test_a_pupils_page_that_comes_into_sight_after_a_sign_out_is_gone(
    tablet: BrowserContext, demo: Demo
) -> None:
    page = signed_in(tablet, demo, "teacher")
    page.goto(f"{demo.live_path}students/{demo.student_ids[0]}/")
    tablet.clear_cookies()

    page.evaluate("document.dispatchEvent(new Event('visibilitychange'))")

    expect(page.get_by_label("Password")).to_be_visible()


def test_pictures_go_on_when_the_clock_of_the_tablet_is_set_back(live: Page, demo: Demo) -> None:
    until(live, "!loading && timer === null")
    live.evaluate("window.passed = -3600000")

    demo.asks_for_help(demo.student_ids[0])

    expect(live.locator(".tally__help")).to_be_visible()


def test_a_socket_is_replaced_when_the_network_is_back(live: Page) -> None:
    live.route("**/fragment/", lambda picture: picture.abort())
    live.evaluate("void refresh()")
    expect(live.locator("#note-offline")).to_be_visible()
    live.unroute("**/fragment/")

    live.evaluate("void refresh()")

    expect(live.locator("#fresh")).to_have_attribute("data-state", "live")
    assert live.evaluate("sockets.length") == 2


def test_sockets_that_open_and_close_at_once_are_tried_ever_more_slowly(teacher: Page, demo: Demo) -> None:
    teacher.add_init_script(
        """window.WebSocket = class extends WebSocket {
          constructor(url) { super(url.replace("after=", "after=no")); }
        };"""
    )

    teacher.goto(demo.live_path)

    until(teacher, "attempts >= 3")


@pytest.mark.parametrize(("who", "path"), [("teacher", "/"), ("admin", "/admin/")])
def test_a_page_that_the_browser_kept_is_not_shown_after_the_sign_out(
    tablet: BrowserContext, demo: Demo, who: str, path: str
) -> None:
    page = signed_in(tablet, demo, who)
    page.goto(path)
    tablet.clear_cookies(name="sessionid")

    is_shown = page.evaluate(
        "dispatchEvent(new PageTransitionEvent('pageshow', { persisted: true })), document.body.checkVisibility()"
    )

    assert not is_shown
    expect(page.get_by_label("Password")).to_be_visible()


def test_a_toast_goes_though_a_finger_has_touched_it(chromium: Browser, demo: Demo) -> None:
    with chromium.new_context(base_url=demo.url, has_touch=True, reduced_motion="reduce") as context:
        page = opened(signed_in(context, demo, "teacher"), demo)
        page.clock.install()
        page.evaluate("say('Noted')")
        page.locator(".toast").tap()
        expect(page.locator(".toast:hover")).to_be_visible()

        page.clock.run_for(11_000)

        expect(page.locator(".toast")).to_have_count(0, timeout=1000)


def test_the_list_stands_for_a_second_tap_and_not_until_the_tablet_is_put_down(
    chromium: Browser, demo: Demo
) -> None:
    with chromium.new_context(base_url=demo.url, has_touch=True, reduced_motion="reduce") as context:
        page = opened(signed_in(context, demo, "teacher"), demo)
        page.evaluate("window.now = Date.now(); Date.now = () => now")
        page.locator("#signals").tap()
        demo.asks_for_help(demo.student_ids[0])
        expect(page.locator("#updates")).to_be_visible()

        page.evaluate("now += 2500")

        expect(page.locator("#signals")).to_contain_text("Asked for help")


def test_the_live_class_needs_no_timeout_that_safari_15_lacks(teacher: Page, demo: Demo) -> None:
    teacher.add_init_script("delete AbortSignal.timeout")
    page = opened(teacher, demo)

    demo.asks_for_help(demo.student_ids[0])

    expect(page.locator(".tally__help dd")).to_have_text("1")
    expect(page.locator("#note-offline")).to_be_hidden()


def as_safari_15(sheet: Route) -> None:
    """What it does not know is made unknown: container queries, and words for a reader beside `content`."""
    text = sheet.fetch().text().replace("@container", "@unknown")
    sheet.fulfill(content_type="text/css", body=re.sub(r'content: "[^"]*" / ""', "content: unknown", text))


def test_safari_15_on_a_phone_has_room_for_a_card_and_parts_the_crumbs(teacher: Page, demo: Demo) -> None:
    teacher.route("**/static/look/*.css", as_safari_15)
    teacher.set_viewport_size({"width": 375, "height": 667})
    page = opened(teacher, demo)

    card = card_of(page, asking(page, demo, demo.student_ids[0]))

    expect(card.locator(".signal__body")).to_have_css("grid-column-end", "-1")
    page.goto(f"{demo.live_path}trends/")
    assert (
        page.locator(".crumbs li").last.evaluate("(one) => getComputedStyle(one, '::before').content")
        == '"/"'
    )
