"""Tablet and Safari behaviour, emulated in Chromium: sleep, touch, cached pages and old browsers."""

import re
import time
from collections.abc import Iterator

import pytest
from playwright.sync_api import Browser, BrowserContext, Page, Route, expect

from tests.browser.conftest import Demo, signed_in
from tests.browser.pages import click_in_time, until
from tests.browser.test_live_class import asking, card_of, opened, take_aim

# A socket marked `isDead` stays open but delivers no messages. Sockets opened later work normally.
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
  apply(isLive ? marked.outerHTML : theirs, []);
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
    """Give each test its own class."""
    with demo.with_new_class() as own:
        yield own


@pytest.fixture
def live(teacher: Page, demo: Demo) -> Page:
    """Open the live page and wait for the first fragment, which it fetches when its socket connects."""
    teacher.add_init_script(SOCKETS_CAN_DIE)
    with teacher.expect_response("**/fragment/"):
        return opened(teacher, demo)


def test_waking_tablet_replaces_its_socket(live: Page, demo: Demo) -> None:
    # Without fragments, a card can only arrive through the socket.
    live.route("**/fragment/", lambda picture: picture.fulfill(status=204))
    live.evaluate("socket.isDead = true")

    live.evaluate("document.dispatchEvent(new Event('visibilitychange'))")

    asking(live, demo, demo.student_ids[0])
    assert live.evaluate("sockets.map((one) => one.readyState === WebSocket.OPEN)") == [False, True]


@pytest.mark.parametrize(("is_dead", "sockets"), [(True, 2), (False, 1)])
def test_socket_is_replaced_only_if_it_stays_behind_the_fragment_cursor(
    live: Page, demo: Demo, *, is_dead: bool, sockets: int
) -> None:
    live.evaluate("(is) => { socket.isDead = is; }", is_dead)
    demo.asks_for_help(demo.student_ids[0])
    until(live, "refresh().then(() => document.querySelector('.tally__help') !== null)")
    # A fragment can briefly overtake a healthy socket too.
    until(live, "socket.isDead || socketCursor >= Number(cursor)")
    until(live, "!loading && timer === null")

    with live.expect_request("**/fragment/"):
        live.evaluate("window.passed = 15000")

    assert live.evaluate("sockets.length") == sockets


def test_dead_socket_is_replaced_even_while_polling_every_five_seconds(live: Page, demo: Demo) -> None:
    live.evaluate("window.stands = Date.now(), Date.now = () => stands, socket.isDead = true")
    demo.asks_for_help(demo.student_ids[0])
    until(live, "refresh().then(() => document.querySelector('.tally__help') !== null)")
    until(live, "!loading && timer === null")

    with live.expect_request("**/fragment/"):  # Pretend that the last fetch took half a second.
        live.evaluate("isBehind = true, pictureAt = requestedAt + 500, stands = requestedAt + POLL_MS")

    assert live.evaluate("sockets.length") == 2


@pytest.mark.parametrize("is_reworded", [True, False])
def test_reworded_alert_waits_for_the_next_routine_refresh(live: Page, *, is_reworded: bool) -> None:
    hearing = """(reworded) => {
      [timer, isBehind] = [null, false];
      const data = JSON.stringify({ type: "alert.updated", cursor: socketCursor, alert: { id: "a" }, reworded });
      socket.dispatchEvent(new MessageEvent("message", { data }));
      return { isAsking: timer !== null, isBehind };
    }"""

    assert live.evaluate(hearing, is_reworded) == {"isAsking": not is_reworded, "isBehind": is_reworded}


def test_silent_socket_triggers_polling_and_is_replaced_after_a_minute(live: Page) -> None:
    live.evaluate("socket.isDead = true")

    with live.expect_request("**/fragment/", timeout=5000):
        live.evaluate("window.passed = 7000")
    expect(live.locator("#fresh")).to_have_attribute("data-state", "polling")
    assert live.evaluate("sockets.length") == 1

    live.evaluate("window.passed = 60000")
    expect(live.locator("#fresh")).to_have_attribute("data-state", "live")
    assert live.evaluate("sockets.length") == 2


def test_stale_page_is_not_shown_as_live_even_with_a_live_socket(live: Page) -> None:
    live.evaluate("void (window.fetch = () => new Promise(() => { window.isAsking = true; }))")
    until(live, "void refresh(), window.isAsking")

    badge = live.evaluate(
        "window.passed = 15.5 * 3600000, lastMessageAt = Date.now(), showFreshness(), badge.innerText"
    )

    assert badge.startswith("polling · 15 h 3")


def test_offline_badge_shows_when_the_last_fragment_was_rendered(live: Page) -> None:
    picture = live.request.get(f"{live.url}fragment/").text()
    picture = re.sub(r'data-when="\d+ \w+ \d\d:\d\d"', 'data-when="3 Nov 15:40"', picture)
    live.route("**/fragment/", lambda one: one.abort())
    until(live, "refresh().then(() => badge.dataset.state === 'offline')")

    live.evaluate("(html) => { apply(html, []); window.passed = 15.5 * 3600000; }", picture)

    expect(live.locator("#fresh")).to_have_text("offline since 3 Nov 15:40")


@pytest.mark.parametrize("is_live", [True, False], ids=["live", "classes"])
def test_page_reloads_after_a_new_sign_in_so_that_sign_out_works(
    tablet: BrowserContext, demo: Demo, *, is_live: bool
) -> None:
    demo.cookies = {}  # Use separate sessions, because this test ends one.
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
def test_page_reloads_when_a_script_or_style_sheet_fails_to_load(
    teacher: Page, demo: Demo, file: str, *, is_live: bool
) -> None:
    teacher.route(f"**/static/*/{file}", lambda asked: asked.fulfill(status=404), times=1)
    teacher.clock.install(time=0)
    teacher.clock.pause_at(3_600)
    teacher.goto(demo.live_path if is_live else "/")

    with teacher.expect_response(lambda answer: answer.request.resource_type == "document"):
        teacher.clock.fast_forward(5_000)


def test_page_reloads_when_its_script_is_gone_after_an_upgrade(teacher: Page, demo: Demo) -> None:
    gone = f"{demo.url}/static/portal/gone.js"
    teacher.route("**/static/*/live.*.js", lambda asked: asked.continue_(url=gone))
    teacher.clock.install(time=0)
    teacher.clock.pause_at(3_600)
    teacher.goto(demo.live_path)

    with teacher.expect_response(lambda answer: answer.request.resource_type == "document"):
        teacher.clock.fast_forward(5_000)


@pytest.mark.parametrize("status", [404, 502])
def test_page_with_a_failed_script_does_not_reload_while_only_the_proxy_answers(
    teacher: Page, demo: Demo, status: int
) -> None:
    teacher.route("**/static/*/live.*.js", lambda asked: asked.fulfill(status=status))
    teacher.add_init_script(LEAVING_IS_NOTED)
    teacher.clock.install(time=0)
    teacher.clock.pause_at(3_600)
    teacher.goto(demo.live_path)

    teacher.clock.fast_forward(5_000)

    assert teacher.evaluate("fetched.then(() => {}).then(() => isLeaving)") is False


@pytest.mark.parametrize("is_live", [True, False])
def test_version_mismatch_reloads_the_page_at_most_once_a_minute(
    teacher: Page, demo: Demo, *, is_live: bool
) -> None:
    def is_leaving_at(age_ms: int) -> bool:
        teacher.evaluate(f"void (performance.now = () => {age_ms})")
        return teacher.evaluate(ANOTHER_VERSION_ANSWERS, is_live)

    teacher.goto(demo.live_path if is_live else "/")
    teacher.reload()
    teacher.evaluate(f"() => {{ {LEAVING_IS_NOTED} }}")

    assert [is_leaving_at(59_000), is_leaving_at(61_000)] == [False, True]


def test_wake_lock_is_held_while_sound_is_on(teacher: Page, demo: Demo) -> None:
    teacher.add_init_script(SCREEN_IS_LOCKED)
    page = opened(teacher, demo)
    assert page.evaluate("locks.size") == 0

    page.get_by_role("switch", name="Sound").click()
    until(page, "locks.size === 1")

    # The tab was hidden.
    page.evaluate("locks.clear(), document.dispatchEvent(new Event('visibilitychange'))")
    until(page, "locks.size === 1")

    page.get_by_role("switch", name="Sound").click()
    until(page, "locks.size === 0")


def test_student_page_shows_sign_in_when_it_becomes_visible_after_sign_out(
    tablet: BrowserContext, demo: Demo
) -> None:
    page = signed_in(tablet, demo, "teacher")
    page.goto(f"{demo.live_path}students/{demo.student_ids[0]}/")
    tablet.clear_cookies()

    page.evaluate("document.dispatchEvent(new Event('visibilitychange'))")

    expect(page.get_by_label("Password")).to_be_visible()


def test_refreshes_continue_after_the_device_clock_is_set_back(live: Page, demo: Demo) -> None:
    until(live, "!loading && timer === null")
    live.evaluate("window.passed = -3600000")

    demo.asks_for_help(demo.student_ids[0])

    expect(live.locator(".tally__help")).to_be_visible()


def test_socket_is_replaced_when_the_network_returns(live: Page) -> None:
    live.route("**/fragment/", lambda picture: picture.abort())
    live.evaluate("void refresh()")
    expect(live.locator("#note-offline")).to_be_visible()
    live.unroute("**/fragment/")

    live.evaluate("void refresh()")

    expect(live.locator("#fresh")).to_have_attribute("data-state", "live")
    assert live.evaluate("sockets.length") == 2


def test_sockets_that_close_right_after_opening_count_towards_backoff(teacher: Page, demo: Demo) -> None:
    teacher.add_init_script(
        """window.WebSocket = class extends WebSocket {
          constructor(url) { super(url.replace("after=", "after=no")); }
        };"""
    )

    teacher.goto(demo.live_path)

    until(teacher, "attempts >= 3")


@pytest.mark.parametrize(("who", "path"), [("teacher", "/"), ("admin", "/admin/")])
def test_page_restored_from_bfcache_is_hidden_after_sign_out(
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


def test_toast_expires_even_after_being_touched(chromium: Browser, demo: Demo) -> None:
    with chromium.new_context(base_url=demo.url, has_touch=True, reduced_motion="reduce") as context:
        page = opened(signed_in(context, demo, "teacher"), demo)
        page.clock.install()
        page.evaluate("showToast('Noted')")
        page.locator(".toast").tap()
        expect(page.locator(".toast:hover")).to_be_visible()

        page.clock.run_for(11_000)

        expect(page.locator(".toast")).to_have_count(0, timeout=1000)


def test_touch_below_a_frozen_list_hits_the_student_it_was_aimed_at(live: Page, demo: Demo) -> None:
    live.set_viewport_size({"width": 768, "height": 2400})
    card_of(live, asking(live, demo, demo.student_ids[0])).hover()
    demo.asks_for_help(demo.student_ids[1])
    expect(live.locator("#rest li")).to_have_count(len(demo.student_ids) - 2)
    expect(live.locator("#updates")).to_be_visible()
    take_aim(live)
    row = live.locator("#rest li").last
    name, box = row.locator(".strong").inner_text(), row.get_by_role("button").bounding_box()
    browser, finger = live.context.new_cdp_session(live), {"x": box["x"] + 20, "y": box["y"] + 20}

    browser.send("Input.dispatchTouchEvent", {"type": "touchStart", "touchPoints": [finger]})
    browser.send("Input.dispatchTouchEvent", {"type": "touchEnd", "touchPoints": []})

    expect(live.locator("#toasts")).to_contain_text(f"you helped {name}")


@pytest.mark.parametrize(("apart_s", "taps"), [(0.3, 1), (0.6, 2)])
def test_double_tap_does_not_hit_the_undo_that_appears_under_the_finger(
    live: Page, apart_s: float, taps: int
) -> None:
    button, undo = live.locator("#rest button").nth(1), live.get_by_role("button", name="Undo")
    button.evaluate("(one) => scrollBy(0, one.getBoundingClientRect().y - (innerHeight - 68))")
    live.evaluate("window.taps = 0; addEventListener('htmx:before:request', () => { taps += 1; })")
    box, began_s = button.bounding_box(), time.time()
    x, y = box["x"] + 40, box["y"] + 20

    click_in_time(live, x, y, times=1, apart_ms=0, began_s=began_s)
    expect(undo).to_be_visible()
    assert live.evaluate("([x, y]) => document.elementFromPoint(x, y).dataset.verb", [x, y]) == "undo"
    click_in_time(live, x, y, times=1, apart_ms=0, began_s=began_s + apart_s)

    assert live.evaluate("taps") == taps


def cover_a_button_with_undo(live: Page) -> tuple[float, float]:
    """Bring up an undo button, scroll another student's button behind it, and return a point on both."""
    live.route("**/fragment/", lambda picture: picture.fulfill(status=204))
    live.locator("#rest button").first.dispatch_event("click")
    box = live.get_by_role("button", name="Undo").bounding_box()
    until(live, "performance.now() - lastPress.at > DOUBLE_TAP_MS")
    live.locator("#rest button").nth(1).evaluate(
        f"(one) => scrollBy(0, one.getBoundingClientRect().y - {box['y']})"
    )
    return box["x"] + box["width"] - 10, box["y"] + 20


def test_double_tap_on_undo_does_not_hit_the_button_that_its_toast_covered(live: Page) -> None:
    x, y = cover_a_button_with_undo(live)
    live.evaluate("window.taps = 0; addEventListener('htmx:before:request', () => { taps += 1; })")
    began_s = time.time()

    click_in_time(live, x, y, times=1, apart_ms=0, began_s=began_s)
    expect(live.locator("#toasts")).to_contain_text("Undone")
    assert live.evaluate("([x, y]) => document.elementFromPoint(x, y).matches('#rest button')", [x, y])
    click_in_time(live, x, y, times=1, apart_ms=0, began_s=began_s + 0.3)

    assert live.evaluate("taps") == 1


@pytest.mark.parametrize(("after_s", "taps"), [(0.1, 0), (0.9, 1)])
def test_tap_that_just_misses_an_expiring_toast_does_not_hit_the_button_behind_it(
    live: Page, after_s: float, taps: int
) -> None:
    live.evaluate(
        """window.taps = 0; addEventListener("htmx:before:request", () => { taps += 1; });
        new MutationObserver(() => { window.changedAt = performance.timeOrigin + performance.now(); })
          .observe(toasts, { childList: true })"""
    )
    x, y = cover_a_button_with_undo(live)
    expect(live.locator(".toast")).to_have_count(0, timeout=20_000)
    assert live.evaluate("([x, y]) => document.elementFromPoint(x, y).matches('#rest button')", [x, y])

    click_in_time(live, x, y, times=1, apart_ms=0, began_s=live.evaluate("changedAt") / 1000 + after_s)

    assert live.evaluate("taps") == 1 + taps


@pytest.mark.parametrize(("row", "after_s", "taps"), [(5, 0.1, 0), (5, 0.6, 1), (1, 0.1, 1)])
def test_i_helped_ignores_a_tap_only_if_its_row_has_just_moved(
    live: Page, demo: Demo, row: int, after_s: float, taps: int
) -> None:
    rows = live.locator("#rest li")
    live.evaluate("document.body.style.paddingBottom = '100vh'; scrollBy(0, topOf('rest'))")
    live.evaluate(
        """window.taps = 0; addEventListener("htmx:before:request", () => { taps += 1; });
        new MutationObserver(() => { window.redrawnAt ??= performance.timeOrigin + performance.now(); })
          .observe(document.querySelector(".rest"), { childList: true })"""
    )
    box = rows.nth(row).get_by_role("button").bounding_box()
    demo.asks_for_help(rows.nth(3).get_by_role("link").get_attribute("href").split("/")[-2])
    expect(rows).to_have_count(len(demo.student_ids) - 1)
    began_s = live.evaluate("redrawnAt") / 1000 + after_s
    until(live, f"Date.now() > {began_s * 1000}")

    click_in_time(live, box["x"] + 20, box["y"] + 20, times=1, apart_ms=0, began_s=began_s)

    assert live.evaluate("taps") == taps


def test_touch_on_a_card_is_ignored_only_if_the_card_has_just_moved(live: Page, demo: Demo) -> None:
    cards = [card_of(live, asking(live, demo, pupil)) for pupil in demo.student_ids[:2]]
    box = cards[0].get_by_role("button", name="On my way").bounding_box()
    live.evaluate(
        """window.taps = 0; addEventListener("htmx:before:request", () => { taps += 1; });
        new MutationObserver(() => { window.redrawnAt ??= performance.timeOrigin + performance.now(); })
          .observe(document.getElementById("signals"), { childList: true })"""
    )
    demo.asks_for_help(demo.student_ids[0], takes_back=True)
    expect(cards[0]).to_be_hidden()
    browser, finger = live.context.new_cdp_session(live), {"x": box["x"] + 20, "y": box["y"] + 20}

    for after_s, taps in [(0.1, 0), (0.7, 1)]:
        at_s = live.evaluate("redrawnAt") / 1000 + after_s
        until(live, f"Date.now() > {at_s * 1000}")
        for kind, points in [("touchStart", [finger]), ("touchEnd", [])]:
            browser.send("Input.dispatchTouchEvent", {"type": kind, "touchPoints": points, "timestamp": at_s})

        assert live.evaluate("taps") == taps


def test_held_card_does_not_move_a_page_that_is_scrolled_past_the_list(chromium: Browser, demo: Demo) -> None:
    with chromium.new_context(
        base_url=demo.url, has_touch=True, reduced_motion="reduce", viewport={"width": 820, "height": 600}
    ) as context:
        page = opened(signed_in(context, demo, "teacher"), demo)
        asking(page, demo, demo.student_ids[0])
        # Safari has no scroll anchoring.
        page.evaluate(
            "document.documentElement.style.overflowAnchor = document.body.style.overflowAnchor = 'none'"
        )
        page.evaluate("scrollBy(0, topOf('rest') - 200); window.now = Date.now(); Date.now = () => now")
        page.locator("#rest-h").tap()
        demo.asks_for_help(demo.student_ids[1])
        expect(page.locator("#updates")).to_be_visible()

        page.evaluate("now += TAPPED_MS")

        expect(page.locator("#signals [data-card]")).to_have_count(2)
        assert page.evaluate("topOf('rest')") == pytest.approx(200, abs=3)


def test_touch_freezes_the_list_only_briefly(chromium: Browser, demo: Demo) -> None:
    with chromium.new_context(base_url=demo.url, has_touch=True, reduced_motion="reduce") as context:
        page = opened(signed_in(context, demo, "teacher"), demo)
        page.evaluate("window.now = Date.now(); Date.now = () => now")
        page.locator("#signals").tap()
        demo.asks_for_help(demo.student_ids[0])
        expect(page.locator("#updates")).to_be_visible()

        page.evaluate("now += 2500")

        expect(page.locator("#signals")).to_contain_text("Asked for help")


@pytest.mark.parametrize("moved_px", [0, 60], ids=["resting", "scrolling"])
def test_list_stays_frozen_until_the_finger_lifts(chromium: Browser, demo: Demo, moved_px: int) -> None:
    with chromium.new_context(base_url=demo.url, has_touch=True, reduced_motion="reduce") as context:
        page = opened(signed_in(context, demo, "teacher"), demo)
        page.evaluate("window.now = Date.now(); Date.now = () => now")
        box, browser = page.locator("#signals").bounding_box(), context.new_cdp_session(page)
        for kind, up_px in [("touchStart", 0), ("touchMove", moved_px)]:
            finger = {"x": box["x"] + 20, "y": box["y"] + 20 - up_px}
            browser.send("Input.dispatchTouchEvent", {"type": kind, "touchPoints": [finger]})
        demo.asks_for_help(demo.student_ids[0])
        expect(page.locator("#updates")).to_be_visible()

        page.evaluate("now += 2500; releaseIfUnfrozen()")
        expect(page.locator("#signals")).not_to_contain_text("Asked for help")

        browser.send("Input.dispatchTouchEvent", {"type": "touchEnd", "touchPoints": []})
        until(page, "!isFingerDown")
        page.evaluate("now += 2500")
        expect(page.locator("#signals")).to_contain_text("Asked for help")


def test_pages_fit_a_phone_with_text_at_twice_its_size(live: Page, demo: Demo) -> None:
    """A page that is wider than the screen also moves the toasts, with their undo button, below its edge."""
    pupil = demo.student_ids[0]
    asking(live, demo, pupil)
    demo.answers(demo.student_ids[1], [0] * 7)
    expect(live.get_by_role("button", name="Snooze")).to_be_visible(timeout=40_000)
    live.set_viewport_size({"width": 390, "height": 844})
    browser = live.context.new_cdp_session(live)

    for path in ("", f"students/{pupil}/", "trends/", "settings/"):
        live.goto(demo.live_path + path)
        browser.send("Page.setFontSizes", {"fontSizes": {"standard": 32}})
        until(live, "getComputedStyle(document.documentElement).fontSize === '32px'")
        for menu in live.locator("main .menu").all()[:3]:
            menu.evaluate("(one) => { one.open = true; }")
            assert live.evaluate("document.documentElement.scrollWidth") == 390, path
        assert live.evaluate("document.documentElement.scrollWidth") == 390, path
        for heading in live.locator(".signal__who").all():
            assert heading.evaluate("(one) => one.scrollWidth <= one.clientWidth"), heading.inner_text()


def test_live_page_works_without_abort_signal_timeout_as_in_safari_15(teacher: Page, demo: Demo) -> None:
    teacher.add_init_script("delete AbortSignal.timeout")
    page = opened(teacher, demo)

    demo.asks_for_help(demo.student_ids[0])

    expect(page.locator(".tally__help dd")).to_have_text("1")
    expect(page.locator("#note-offline")).to_be_hidden()


def test_trends_period_and_back_work_without_newer_apis_as_in_safari_15(teacher: Page, demo: Demo) -> None:
    teacher.add_init_script(
        """delete window.navigation; delete Document.parseHTMLUnsafe; delete Document.prototype.adoptedStyleSheets;
        delete Document.prototype.startViewTransition; delete Element.prototype.moveBefore"""
    )
    teacher.goto(f"{demo.live_path}trends/")
    year = teacher.get_by_role("link", name="School year")
    year.click()
    expect(year).to_have_attribute("aria-current", "page")

    teacher.go_back()

    expect(teacher.get_by_role("link", name="8 weeks")).to_have_attribute("aria-current", "page")
    expect(teacher.get_by_role("link", name="Live class")).to_be_visible()


def as_safari_15(sheet: Route) -> None:
    """Serve a style sheet without what Safari 15 lacks: container queries and alternative text in `content`."""
    text = sheet.fetch().text().replace("@container", "@unknown")
    sheet.fulfill(content_type="text/css", body=re.sub(r'content: "[^"]*" / ""', "content: unknown", text))


def test_cards_and_breadcrumbs_lay_out_correctly_in_safari_15_on_a_phone(teacher: Page, demo: Demo) -> None:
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
