"""The browser SDK gaia.js in Chromium, on cross-origin pages with a strict CSP, against the real system."""

import gzip
import hashlib
import itertools
import json
import os
import re
import signal
import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest
import urllib3
from playwright.sync_api import Browser, BrowserContext, Page, Request

from tests.api.live import gauge
from tests.browser.conftest import Demo
from tests.browser.pages import APP, AppSite, click_in_time, new_key, pupil, serve, until
from tests.polling import eventually
from tests.running import ROOT, status_of

FOLDER = ROOT / "static" / "usability"
STORED_S = 20


@pytest.fixture(scope="module")
def app(demo: Demo) -> Iterator[AppSite]:
    """Serve the sample app on its own origin, with a write-only key restricted to that origin."""
    server = serve(demo.url)
    origin = f"http://127.0.0.1:{server.server_port}"
    key = new_key(demo, "--scope", "metrics:write", "--app", APP, "--origin", origin)
    yield AppSite(demo, origin, key, demo.database_url)
    server.shutdown()
    server.server_close()


@pytest.fixture
def context(chromium: Browser) -> Iterator[BrowserContext]:
    made = chromium.new_context(viewport={"width": 1024, "height": 768})
    made.set_default_timeout(15_000)
    yield made
    made.close()


def comes_to(app: AppSite, student: str, expected: dict[str, float], within_s: float = STORED_S) -> None:
    """Poll the database until the student's metric sums equal `expected`. A missing type counts as 0."""
    deadline = time.monotonic() + within_s
    while True:
        found = {name: app.stored(student).get(name, 0) for name in expected}
        if found == expected:
            return
        assert time.monotonic() < deadline, (found, expected)
        time.sleep(0.1)


def posts(page: Page) -> list[Request]:
    """Return a list that collects the page's metrics requests from now on."""
    seen: list[Request] = []

    def note(request: Request) -> None:
        if request.method == "POST" and "/usability/metrics" in request.url:
            seen.append(request)

    page.on("request", note)
    return seen


def metric_types(requests: list[Request]) -> list[str]:
    """Return the types of the metrics in these requests, in order. A batch that was sent again counts once."""
    batches = {body["batch_id"]: body["metrics"] for body in (one.post_data_json or {} for one in requests)}
    return [metric["metric_type"] for metrics in batches.values() for metric in metrics]


def settled(page: Page) -> None:
    """Flush the SDK and wait until its queue is empty."""
    page.evaluate("GAIA.flush()")
    until(page, "GAIA.status().queued === 0")


# ---------------------------------------------------------------- the file


def test_built_sdk_is_under_5_kb_gzipped_and_matches_its_source() -> None:
    built = (FOLDER / "gaia.js").read_bytes()
    source = (FOLDER / "gaia.src.js").read_bytes()

    assert len(gzip.compress(built, 9)) <= 5_000
    assert hashlib.sha256(source).hexdigest()[:8].encode() in built.splitlines()[0], "run: sh .ci/sdk"
    version = re.search(rb'VERSION = "([\d.]+)"', source)
    assert version is not None
    assert b'"%s"' % version[1] in built


def test_sdk_source_reads_no_text_field_values_or_urls() -> None:
    source = (FOLDER / "gaia.src.js").read_text()

    for never in ("innerText", "innerHTML", ".value", "event.data", "event.code", "clipboardData", "location", "cookie",
                  "document.title", "userAgent", "eval(", "new Function", '"unload"', "beforeunload", ".message"):  # fmt: skip
        assert never not in source, never
    reads = re.findall(
        r'event\.key(?:\?\.length === 1| === "(?:Unidentified|Process|Backspace|Delete)")', source
    )
    assert len(reads) == source.count("event.key")
    # The one use compares a clicked button's label with a list of words.
    assert source.count("textContent") == 1


def test_unminified_sdk_source_sends_metrics(app: AppSite, context: BrowserContext) -> None:
    student = pupil()
    page = app.open(context, student, document="source.html")

    page.locator("#answer").press_sequentially("three")
    settled(page)

    comes_to(app, student, {"keypress": 5})


def test_es_module_exports_the_global_sdk_object(app: AppSite, context: BrowserContext) -> None:
    page = context.new_page()
    page.goto(f"{app.origin}/app.html")

    same = page.evaluate(
        f"import('{app.demo.url}/static/usability/gaia.mjs').then((m) => m.default === GAIA && m.attempt === GAIA.attempt)"
    )

    assert same is True


def test_type_declarations_name_every_export_and_detail() -> None:
    module, types, source = (
        (FOLDER / name).read_text() for name in ("gaia.mjs", "gaia.d.mts", "gaia.src.js")
    )
    (exported,) = re.findall(r"export const \{ (.*) \}", module)
    (details,) = re.findall(r"interface Details \{(.*?)\}", types, re.DOTALL)

    assert set(re.findall(r"export (?:function|const) (\w+)", types)) == set(exported.split(", "))
    assert re.findall(r"(\w+)\?:", details) == re.findall(r"(\w+): is(?:Id|Flag|Number)", source)


@pytest.mark.parametrize(
    ("options", "named"),
    [
        ({"url": "gaia"}, "url"),
        ({"app": "a b"}, "app"),
        ({"student": ""}, "student"),
        ({"student": "s" * 51}, "student"),
        ({"token": ""}, "token or key"),
        ({"token": {"token": "the whole response"}}, "token or key"),
    ],
)
def test_init_error_names_the_invalid_option(
    app: AppSite, context: BrowserContext, options: Any, named: str
) -> None:
    page = context.new_page()
    page.goto(f"{app.origin}/app.html")

    said = page.evaluate(
        "options => { try { GAIA.init(options); return ''; } catch (error) { return error.message; } }",
        app.options("ada", token="t") | options,
    )

    assert f"GAIA.init: {named}" in said


# ---------------------------------------------------------------- what is counted


def test_keys_are_counted_except_in_password_and_opted_out_fields(
    app: AppSite, context: BrowserContext
) -> None:
    student = pupil()
    page = app.open(context, student)

    page.locator("#answer").press_sequentially("one half")
    for _ in range(3):
        page.keyboard.press("Backspace")
    page.keyboard.press("Shift")
    page.keyboard.press("ArrowLeft")
    page.keyboard.press("Control+a")
    page.keyboard.press("Delete")
    page.locator("#password").press_sequentially("hunter2")
    page.locator("#private").press_sequentially("not watched")
    settled(page)

    comes_to(app, student, {"keypress": 8, "backspace": 4})


def test_password_and_switched_off_fields_in_a_web_component_are_not_counted(
    app: AppSite, context: BrowserContext
) -> None:
    student = pupil()
    page = app.open(context, student)
    page.evaluate(
        """() => {
          const host = document.body.appendChild(document.createElement("div"));
          host.attachShadow({ mode: "open" }).innerHTML =
            '<input id="inner-password" type="password"><p data-gaia-off><input id="inner-private"></p><input id="inner">';
        }"""
    )

    page.locator("#inner-password").press_sequentially("hunter2")
    page.locator("#inner-private").press_sequentially("not watched")
    page.locator("#inner").press_sequentially("abc")
    settled(page)

    assert app.stored(student)["keypress"] == 3


@pytest.mark.parametrize("is_decoration", [False, True])
def test_playing_video_counts_as_activity_unless_it_loops(
    app: AppSite, context: BrowserContext, is_decoration: bool
) -> None:
    student = pupil()
    page = app.open(context, student)

    page.evaluate(
        """async (loop) => {
          const [canvas, video] = ["canvas", "video"].map((name) => document.createElement(name));
          setInterval(() => canvas.getContext("2d").fillRect(0, 0, 9, 9), 50);
          document.body.append(Object.assign(video, { loop, muted: true, srcObject: canvas.captureStream() }));
          const played = new Promise((resolve) => { video.ontimeupdate = resolve; });
          await video.play();
          await played;
          video.pause();
          GAIA.attempt({ correct: true });
        }""",
        is_decoration,
    )
    settled(page)

    comes_to(app, student, {"answer": 1})
    assert ("navigation" in app.stored(student)) is not is_decoration


def test_on_screen_keyboard_is_counted_from_input_events(app: AppSite, context: BrowserContext) -> None:
    student = pupil()
    page = app.open(context, student)

    page.evaluate(
        """() => {
          const field = document.getElementById("answer");
          const changes = ["insertText", "insertCompositionText", "deleteContentBackward"];
          for (const inputType of changes) {
            field.dispatchEvent(new KeyboardEvent("keydown", { key: "Unidentified", bubbles: true }));
            field.dispatchEvent(new InputEvent("input", { inputType, data: "x", bubbles: true }));
          }
        }"""
    )
    settled(page)

    comes_to(app, student, {"keypress": 2, "backspace": 1})


@pytest.mark.parametrize(
    "keys",
    [
        [["insertCompositionText"], ["deleteCompositionText"], ["insertFromComposition"]],
        [["insertCompositionText"], ["insertCompositionText", "insertCompositionText", "insertText"]],
    ],
    ids=["as WebKit tells it", "as Firefox tells it"],
)
def test_composed_character_counts_as_two_keys_and_no_correction(
    app: AppSite, context: BrowserContext, keys: list[list[str]]
) -> None:
    student = pupil()
    page = app.open(context, student)

    page.locator("#answer").evaluate(
        """(field, keys) => {
          for (const changes of keys) {
            field.dispatchEvent(new KeyboardEvent("keydown", { key: "Unidentified" }));
            for (const inputType of changes) {
              // Chromium forgets the kinds that it does not make itself.
              field.dispatchEvent(Object.assign(new Event("input"), { inputType }));
            }
          }
        }""",
        keys,
    )
    settled(page)

    comes_to(app, student, {"keypress": 2, "backspace": 0})


@pytest.mark.parametrize("has_edit_context", [True, False])
def test_on_screen_key_without_an_input_event_counts_only_with_an_edit_context(
    app: AppSite, context: BrowserContext, has_edit_context: bool
) -> None:
    """An editor that uses EditContext, such as CodeMirror on Android, gets no input events."""
    student = pupil()
    page = app.open(context, student)

    page.locator("#text").evaluate(
        """(editor, hasEditContext) => {
          if (hasEditContext) editor.editContext = new EditContext();
          for (const type of ["keydown", "keyup"]) editor.dispatchEvent(new KeyboardEvent(type, { key: "Unidentified" }));
        }""",
        has_edit_context,
    )
    settled(page)

    assert app.stored(student).get("keypress", 0) == has_edit_context


def test_ten_thousand_keystrokes_are_batched_into_few_requests(app: AppSite, context: BrowserContext) -> None:
    student = pupil()
    page = app.open(context, student)
    seen = posts(page)

    page.evaluate(
        """async () => {
          const field = document.getElementById("essay");
          for (let round = 0; round < 100; round += 1) {
            for (let n = 0; n < 100; n += 1) field.dispatchEvent(new KeyboardEvent("keydown", { key: "e", bubbles: true }));
            await new Promise((resolve) => setTimeout(resolve, 40));
          }
        }"""
    )
    settled(page)

    comes_to(app, student, {"keypress": 10_000})
    assert len(seen) <= 8
    assert sum(len(request.post_data or "") for request in seen) < 16_000


def test_only_the_first_batch_needs_a_cors_preflight(app: AppSite, context: BrowserContext) -> None:
    page = app.open(context, pupil(), auto=False)
    preflights = set()

    for _ in range(3):
        page.evaluate("GAIA.attempt({ correct: true })")
        settled(page)
        preflights.add(gauge(app.demo.url, 'gaia_http_request_seconds_count{method="OPTIONS"}'))

    assert len(preflights) == 1


def test_mouse_movement_is_sent_as_distance_and_scrolling_as_a_count(
    app: AppSite, context: BrowserContext
) -> None:
    student = pupil()
    page = app.open(context, student)

    page.mouse.move(100, 100)
    page.mouse.move(400, 500, steps=20)
    page.mouse.wheel(0, 300)
    until(page, "scrollY > 200")
    settled(page)

    eventually(lambda: {"mouse_movement", "scrolling"} <= app.stored(student).keys(), "movement", STORED_S)
    found = app.stored(student)
    assert 400 <= found["mouse_movement"] <= 900
    assert 1 <= found["scrolling"] <= 20


def test_taps_on_a_game_that_cancels_their_clicks_count_as_movement(app: AppSite, chromium: Browser) -> None:
    student = pupil()
    with chromium.new_context(has_touch=True) as tablet:
        page = app.open(tablet, student)
        page.evaluate("addEventListener('touchstart', (event) => event.preventDefault(), { passive: false })")

        page.touchscreen.tap(100, 400)
        settled(page)
        # The first tap counts from where the browser believes the mouse to be.
        before = app.stored(student).get("mouse_movement", 0)

        page.touchscreen.tap(130, 440)

        comes_to(app, student, {"mouse_movement": before + 50, "click": 0})


def test_second_finger_adds_no_movement(app: AppSite, context: BrowserContext) -> None:
    student = pupil()
    page = app.open(context, pupil())

    page.evaluate(
        """(options) => {
          GAIA.init(options);
          for (const [isPrimary, clientX] of [[true, 0], [false, 500], [true, 10], [false, 490]]) {
            document.body.dispatchEvent(new PointerEvent("pointermove", { isPrimary, clientX }));
          }
          GAIA.stop();
        }""",
        app.options(student, token=app.token(student)),
    )

    comes_to(app, student, {"mouse_movement": 10})


def test_wheel_over_a_web_component_counts_as_scrolling(app: AppSite, context: BrowserContext) -> None:
    student = pupil()
    page = app.open(context, student)
    page.locator("#inner-nothing").hover()
    page.evaluate("addEventListener('wheel', (event) => event.preventDefault(), { passive: false })")

    page.mouse.wheel(0, 100)

    comes_to(app, student, {"scrolling": 1})


def test_app_events_are_stored_with_valid_known_metadata_only(app: AppSite, context: BrowserContext) -> None:
    student = pupil()
    page = app.open(context, student, auto=False)

    page.evaluate(
        """() => {
          GAIA.item("item-9", "ratios");
          GAIA.attempt({ correct: false, attempt: 1, duration_ms: 4200, note: "I hate this", skill: "not an id!" });
          GAIA.attempt({ correct: true, item: "item-10", similar: true });
          GAIA.attempt({});
          GAIA.hint({ level: 2, is_bottom: false });
          GAIA.track("completion");
          GAIA.track("no type!", 1);
        }"""
    )
    settled(page)

    eventually(lambda: len(app.stored(student)) >= 4, "the metrics", STORED_S)
    kept = {
        (kind, value, metadata.get("item")): {name: metadata[name] for name in metadata if name not in ("age_ms", "sdk", "item")}
        for kind, value, metadata in app.query(
            "SELECT metric_type, metric_value, metadata FROM usability_metrics WHERE student_id = %s"
            " AND metric_type <> 'focus'",
            student,
        )
    }  # fmt: skip
    assert kept == {
        ("answer", 0, "item-9"): {"attempt": 1, "duration_ms": 4200, "correct": False},
        ("answer", 1, "item-10"): {"correct": True, "similar": True, "skill": "ratios"},
        ("hint", 2, "item-9"): {"hint_level": 2, "is_bottom": False, "skill": "ratios"},
        ("completion", 1, "item-9"): {"skill": "ratios"},
    }


def test_item_that_is_set_before_init_applies_until_stop(app: AppSite, context: BrowserContext) -> None:
    """React runs the effect of an exercise before that of the app around it."""
    student = pupil()
    page = app.open(context, pupil(), auto=False)

    page.evaluate(
        """(options) => {
          GAIA.stop();
          GAIA.item("item-9", "decimals");
          GAIA.init(options);
          GAIA.attempt({ correct: true });
          GAIA.init(options);
          GAIA.attempt({ correct: false });
        }""",
        app.options(student, token=app.token(student), auto=False),
    )
    settled(page)

    assert app.query(
        "SELECT metadata->>'item', metadata->>'skill' FROM usability_metrics"
        " WHERE student_id = %s AND metric_type = 'answer' ORDER BY metric_value DESC",
        student,
    ) == [("item-9", "decimals"), (None, None)]


def test_undefined_item_and_skill_leave_the_current_ones(app: AppSite, context: BrowserContext) -> None:
    """An app's wrapper passes on its optional arguments as `{ correct, item, skill }`."""
    student = pupil()
    page = app.open(context, student, auto=False)

    page.evaluate("GAIA.item('item-9', 'ratios')")
    page.evaluate("GAIA.attempt({ correct: true, item: undefined, skill: undefined })")
    settled(page)

    assert app.query(
        "SELECT metadata->>'item', metadata->>'skill' FROM usability_metrics"
        " WHERE student_id = %s AND metric_type = 'answer'",
        student,
    ) == [("item-9", "ratios")]


@pytest.mark.parametrize(
    "wish",
    [
        'Object.defineProperty(navigator, "globalPrivacyControl", { value: true })',
        'Object.defineProperty(navigator, "doNotTrack", { value: "1" })',
        'document.documentElement.setAttribute("data-gaia-off", "")',
    ],
)
def test_opt_out_disables_tracking_but_still_allows_help_requests(
    app: AppSite, context: BrowserContext, wish: str
) -> None:
    student = pupil()
    page = context.new_page()
    page.add_init_script(
        f"document.addEventListener('readystatechange', () => {{ {wish}; }}, {{ once: true }})"
    )
    app.open(context, student, page=page)

    page.locator("#answer").press_sequentially("abc")
    page.evaluate("GAIA.attempt({ correct: true })")
    page.evaluate("void GAIA.helpPlease()")
    settled(page)

    comes_to(app, student, {"help_request": 1})
    assert app.stored(student).keys() <= {"help_request", "focus"}
    assert "keypress" not in app.stored(student)


# ---------------------------------------------------------------- clicks

type Act = Callable[[Page], object]


def clicks(selector: str, times: int, delay_ms: int = 60) -> Act:
    return lambda page: click_in_time(page, *middle(page, selector), times=times, apart_ms=delay_ms)


def selecting(selector: str) -> Act:
    """Return an action that triple-clicks, which selects a paragraph or a whole field."""
    return lambda page: page.mouse.click(*middle(page, selector), click_count=3, delay=30)


def middle(page: Page, selector: str) -> tuple[float, float]:
    box = page.locator(selector).bounding_box()
    assert box is not None
    return box["x"] + min(box["width"], 60) / 2, box["y"] + box["height"] / 2


def apart(page: Page) -> None:
    for selector in ("#nothing", "#fails", "#scrolls"):
        page.mouse.click(*middle(page, selector))


def leafing(page: Page) -> None:
    """Click three times in one place, and scroll the page after each click."""
    at, began_s = middle(page, "#nothing"), time.time()
    for number in range(3):
        click_in_time(page, *at, times=1, apart_ms=0, began_s=began_s + number / 10)
        page.evaluate("new Promise((done) => { onscroll = () => done(); scrollBy(0, 1); })")


def by_itself(page: Page) -> None:
    page.evaluate("setTimeout(() => { throw new Error('by itself') }, 0)")


def too_late(page: Page) -> None:
    page.locator("#works").click()
    page.evaluate("setTimeout(() => { throw new Error('later') }, 300)")
    page.wait_for_timeout(400)


RAGE: dict[str, tuple[Act, int]] = {
    "three on one button": (clicks("#nothing", 3), 1),
    "seven in one burst": (clicks("#nothing", 7), 1),
    "on a button that answers": (clicks("#works", 4), 1),
    "two": (clicks("#nothing", 2), 0),
    "slow ones": (clicks("#nothing", 3, 700), 0),
    "far from each other": (apart, 0),
    "while the page scrolls": (leafing, 0),
    "next": (clicks("#next", 4), 0),
    "plus": (clicks("#plus", 4), 0),
    "a label that says previous": (clicks("#labelled", 4), 0),
    "a number field": (clicks("#number", 4), 0),
    "text being selected": (selecting("#text"), 0),
    "a field being selected": (selecting("#answer"), 0),
    "where repeating is expected": (clicks("#again", 5), 0),
    "where nothing is watched": (clicks("#unwatched", 5), 0),
    "a button in a web component": (clicks("#inner-nothing", 3), 1),
    "plus in a web component": (clicks("#inner-plus", 3), 0),
    "a web component that is labelled next": (clicks("#wrapped button", 3), 0),
    "a canvas in a web component": (clicks("#inner-game", 3), 0),
    "where a web component expects repeating": (clicks("#inner-again", 3), 0),
}
DEAD: dict[str, tuple[Act, int]] = {
    "nothing happens": (clicks("#nothing", 1), 1),
    "the page changes": (clicks("#works", 1), 0),
    "the page changes late": (clicks("#late", 1), 0),
    "the page changes on the press, before the click": (clicks("#key", 1), 0),
    "nothing happens on Enter": (lambda page: page.locator("#nothing").press("Enter"), 1),
    "a web component changes for its slotted content": (clicks("#slotted", 1), 0),
    "the page scrolls": (clicks("#scrolls", 1), 0),
    "text is selected": (clicks("#selects", 1), 0),
    "text is selected by the click itself": (selecting("#text"), 0),
    "a field": (clicks("#answer", 1), 0),
    "a link": (clicks("#link", 1), 0),
    "where it is expected": (clicks("#again", 1), 0),
    "where nothing is watched": (clicks("#unwatched", 1), 0),
    "an error, which is its own kind": (clicks("#fails", 1), 0),
}
ERRORS: dict[str, tuple[Act, int]] = {
    "thrown": (clicks("#fails", 1), 1),
    "rejected": (clicks("#rejects", 1), 1),
    "none": (clicks("#works", 1), 0),
    "without a click": (by_itself, 0),
    "too late": (too_late, 0),
}


@pytest.mark.parametrize(
    ("kind", "cases", "rest_ms"),
    [("rage_click", RAGE, 0), ("dead_click", DEAD, 2_700), ("error_click", ERRORS, 0)],
    ids=["rage", "dead", "error"],
)
def test_rage_dead_and_error_clicks_are_classified_correctly(
    app: AppSite, context: BrowserContext, kind: str, cases: dict[str, tuple[Act, int]], rest_ms: int
) -> None:
    students = {name: pupil() for name in cases}
    pages = {name: app.open(context, students[name]) for name in cases}
    for name, (act, _) in cases.items():
        pages[name].bring_to_front()
        act(pages[name])
    next(iter(pages.values())).wait_for_timeout(rest_ms)
    for page in pages.values():
        page.evaluate("GAIA.track('completion'); GAIA.flush()")
    for page in pages.values():
        settled(page)

    for name, (_, expected) in cases.items():
        comes_to(app, students[name], {"completion": 1, kind: expected})
        page = pages[name]
        page.close()


def test_element_named_matches_does_not_stop_the_counting(app: AppSite, context: BrowserContext) -> None:
    """It becomes `window.matches`, and hides the method of that name on its form."""
    student = pupil()
    page = app.open(context, student)
    page.locator("#answer").focus()  # first, because Playwright's selectors trip over the name too
    page.evaluate(
        """() => {
          const [field, form] = [document.activeElement, document.createElement("form")];
          field.replaceWith(form);
          form.append(Object.assign(field, { id: "matches" }));
          field.focus();
        }"""
    )

    page.keyboard.type("abc")

    comes_to(app, student, {"keypress": 3})


def test_dead_click_records_its_item_and_element(app: AppSite, context: BrowserContext) -> None:
    student = pupil()
    page = app.open(context, student)
    page.locator("#nothing").click()

    comes_to(app, student, {"dead_click": 1})
    assert app.query(
        "SELECT metadata->>'item', metadata->>'element' FROM usability_metrics"
        " WHERE student_id = %s AND metric_type = 'dead_click'",
        student,
    ) == [("item-8", "check")]


# ---------------------------------------------------------------- the network, the tab, the server, the clock


def test_going_offline_and_back_loses_and_duplicates_no_metrics(
    app: AppSite, context: BrowserContext
) -> None:
    student = pupil()
    page = app.open(context, student)
    typed = 0
    for is_away in (False, True, False, True, False):
        context.set_offline(is_away)
        for _ in range(4):
            page.locator("#answer").press_sequentially("12345")
            page.evaluate("GAIA.attempt({ correct: false, item: 'item-8' })")
            page.wait_for_timeout(300)
            typed += 5
    settled(page)

    comes_to(app, student, {"keypress": typed, "answer": 0})
    ((answers,),) = app.query(
        "SELECT count(*) FROM usability_metrics WHERE student_id = %s AND metric_type = 'answer'", student
    )
    assert answers == 20
    assert page.evaluate("GAIA.status().dropped") == 0


def test_metrics_queued_offline_are_persisted_in_few_batches(app: AppSite, context: BrowserContext) -> None:
    student, page = pupil(), context.new_page()
    page.clock.install()
    settled(app.open(context, student, page=page, auto=False))
    context.set_offline(True)
    page.evaluate(
        "for (let n = 0; n < 60; n += 1) setTimeout(() => GAIA.attempt({ correct: true }), 2000 * n)"
    )

    page.clock.run_for(150_000)

    kept = page.evaluate("Object.values(localStorage).map((text) => JSON.parse(text).rows.length)")
    assert sum(kept) == 60, "after half a minute each outlives a crash"
    assert len(kept) <= 6
    context.set_offline(False)
    settled(page)
    comes_to(app, student, {"answer": 60})


def test_batch_with_a_lost_response_is_retried_and_stored_once(app: AppSite, context: BrowserContext) -> None:
    student = pupil()
    page = app.open(context, student)
    lost: list[str] = []

    def swallow(route: Any) -> None:
        if route.request.method == "POST" and len(lost) < 2:
            route.fetch()  # The request reaches the server, but the response is lost.
            lost.append(route.request.post_data or "")
            route.abort()
        else:
            route.continue_()

    page.route("**/usability/metrics*", swallow)
    page.locator("#answer").press_sequentially("seven..")
    settled(page)

    comes_to(app, student, {"keypress": 7})
    assert len(lost) == 2
    first, second = (re.search(r'"batch_id":"(\w+)"', body) for body in lost)
    assert first is not None
    assert second is not None
    assert first[1] == second[1]


def test_batch_id_begins_with_the_minute(app: AppSite, context: BrowserContext) -> None:
    first_minute = time.time() // 60
    page = app.open(context, pupil())

    with page.expect_request(lambda request: "batch_id" in (request.post_data or "")) as sent:
        page.evaluate("GAIA.hint()")

    batch_id = (sent.value.post_data_json or {})["batch_id"]
    assert first_minute <= int(batch_id[:8]) <= time.time() // 60


def test_hidden_tab_sends_its_metrics_immediately(app: AppSite, context: BrowserContext) -> None:
    student = pupil()
    page = app.open(context, student)
    settled(page)
    seen = posts(page)

    page.locator("#answer").press_sequentially("abcd")
    page.evaluate(
        """() => {
          Object.defineProperty(document, "hidden", { value: true, configurable: true });
          document.dispatchEvent(new Event("visibilitychange"));
          // What has not left by now never does, as in a tab that the browser freezes.
          window.awake = fetch;
          navigator.sendBeacon = () => true;
          window.fetch = async () => { throw new TypeError("frozen"); };
        }"""
    )

    comes_to(app, student, {"keypress": 4, "blur": 1})
    page.evaluate(
        """() => {
          window.fetch = awake;
          Object.defineProperty(document, "hidden", { value: false, configurable: true });
          document.dispatchEvent(new Event("visibilitychange"));
        }"""
    )
    settled(page)
    comes_to(app, student, {"keypress": 4, "blur": 1})
    assert any("?key=" in request.url for request in seen)


def test_blur_is_sent_after_pending_counts_and_focus_is_delayed(
    app: AppSite, context: BrowserContext
) -> None:
    """A count after the blur would mark the student as back, and another tab's blur must not overtake the focus."""
    student = pupil()
    page = app.open(context, student)
    settled(page)
    seen = posts(page)

    page.evaluate(
        """() => {
          document.body.dispatchEvent(new KeyboardEvent("keydown", { key: "e" }));
          for (const type of ["blur", "focus", "blur", "focus"]) {
            document.hasFocus = () => type === "focus";
            dispatchEvent(new Event(type));
          }
          GAIA.hint();
        }"""
    )
    eventually(lambda: app.stored(student).get("focus", 0) > 1, "the return", STORED_S)
    settled(page)

    assert metric_types(seen) == ["keypress", "blur", "blur", "hint", "focus"]


def test_focus_that_returns_without_an_event_is_reported(app: AppSite, context: BrowserContext) -> None:
    """That is how Firefox restores a page after Back from another site."""
    student = pupil()
    page = app.open(context, student)
    page.evaluate("document.hasFocus = () => false; dispatchEvent(new Event('blur'))")
    settled(page)
    seen = posts(page)

    page.evaluate("() => { document.hasFocus = () => true; }")

    eventually(lambda: app.stored(student).get("focus", 0) > 1, "the return", STORED_S)
    settled(page)
    assert metric_types(seen) == ["focus"]


def test_focus_that_leaves_without_an_event_is_not_reported_late(
    app: AppSite, context: BrowserContext
) -> None:
    """That happens from a nested frame. The blur could be dated after the next page's focus, and end that too."""
    student = pupil()
    page = app.open(context, student)
    settled(page)
    seen = posts(page)

    page.evaluate("() => { document.hasFocus = () => false; GAIA.hint(); }")
    eventually(lambda: app.stored(student).get("hint"), "the batch of a later tick", STORED_S)
    settled(page)

    assert metric_types(seen) == ["hint"]


def test_pointer_that_crosses_an_unfocused_page_is_followed_by_another_blur(
    app: AppSite, context: BrowserContext
) -> None:
    """Its movement counts as a return, so a student at work in the next window would otherwise seem idle."""
    student = pupil()
    page = app.open(context, student)
    settled(page)
    seen = posts(page)

    def cross() -> None:
        page.mouse.move(5, 5)
        page.locator("#answer").hover()
        page.mouse.move(2000, 5)

    cross()
    page.evaluate("document.hasFocus = () => false; dispatchEvent(new Event('blur'))")
    cross()
    settled(page)

    told = [kind for kind, _ in itertools.groupby(metric_types(seen))]
    assert told == ["mouse_movement", "blur", "mouse_movement", "blur"]


def test_pointer_that_leaves_a_frame_that_never_had_the_focus_sends_no_blur(
    app: AppSite, context: BrowserContext
) -> None:
    """A student who only reads and scrolls in a learning platform's frame has not left the app."""
    page = app.open(context, pupil())
    framed = f'<iframe src="{page.url}"></iframe>'
    page.goto(f"{app.origin}/platform")  # The error page has no policy against frames.
    page.set_content(framed)
    frame = page.frames[1]
    settled(frame)
    seen = posts(page)

    for x in (50, 150, 600):
        page.mouse.move(x, 50)
    settled(frame)

    assert set(metric_types(seen)) == {"mouse_movement"}


def test_leaving_a_page_sends_its_metrics_and_the_next_page_adds_no_duplicates(
    app: AppSite, context: BrowserContext
) -> None:
    student = pupil()
    page = app.open(context, student)
    page.locator("#answer").press_sequentially("abcdef")

    page.goto("about:blank")

    comes_to(app, student, {"keypress": 6})
    again = app.open(context, student)
    settled(again)
    comes_to(app, student, {"keypress": 6})


@pytest.mark.parametrize(
    "lack",
    [
        # In WebKit and Firefox, a page that withholds its referrer sends beacons with `Origin: null`, which
        # are refused.
        "navigator.sendBeacon = () => true;",
        "delete Request.prototype.keepalive; window.fetch = () => new Promise(() => {});",
    ],
    ids=["beacons are refused", "requests end with the page"],
)
def test_leaving_a_page_sends_metrics_if_either_beacon_or_keepalive_works(
    app: AppSite, context: BrowserContext, lack: str
) -> None:
    student = pupil()
    page = app.open(context, student)
    page.evaluate(f"() => {{ {lack} }}")

    page.evaluate("GAIA.attempt({ correct: true }); location.href = 'about:blank'")

    comes_to(app, student, {"answer": 1})


def test_hanging_request_is_retried_without_abort_signal_timeout(
    app: AppSite, context: BrowserContext
) -> None:
    student = pupil()
    page = context.new_page()
    page.clock.install()
    settled(app.open(context, student, page=page))
    # Delete it only now, because the fake clock installs its own.
    page.evaluate("delete AbortSignal.timeout")
    tries = itertools.count()
    page.route("**/usability/metrics", lambda route: route.continue_() if next(tries) else None)
    with page.expect_request("**/usability/metrics"):
        page.evaluate("GAIA.attempt({ correct: true }); GAIA.flush()")

    page.clock.run_for(21_000)

    settled(page)
    comes_to(app, student, {"answer": 1})


@pytest.mark.parametrize(
    "trouble",
    ["new Promise(() => {})", "'<html>\\n<h1>502 Bad Gateway</h1>'", "'Unauthorized'", "Promise.reject()"],
)
def test_no_metrics_are_lost_while_the_token_callback_fails(
    app: AppSite, context: BrowserContext, trouble: str
) -> None:
    student, page = pupil(), context.new_page()
    page.clock.install()
    settled(app.open(context, student, page=page))
    page.evaluate(
        f"""([options, token]) => {{
          let asked = 0;
          GAIA.init({{ ...options, token: () => (++asked <= 2 ? {trouble} : `${{token}}\\n`) }});
          GAIA.attempt({{ correct: true }});
          GAIA.flush();
        }}""",
        [app.options(student), app.token(student)],
    )

    page.clock.run_for(50_000)

    settled(page)
    comes_to(app, student, {"answer": 1})


def cut_off_for_good(page: Page) -> None:
    """Cut the network inside the page, because Chromium restores a closing page's network before it has gone."""
    page.evaluate(
        "() => { navigator.sendBeacon = () => true; window.fetch = async () => { throw new TypeError('away'); }; }"
    )


def test_metrics_of_a_page_closed_offline_are_sent_by_the_same_students_next_page(
    app: AppSite, context: BrowserContext
) -> None:
    student, other = pupil(), pupil()
    page = app.open(context, student)
    settled(page)
    cut_off_for_good(page)
    page.locator("#answer").press_sequentially("abcdef")
    page.evaluate("GAIA.attempt({ correct: true }); GAIA.flush()")
    page.close()

    somebody = app.open(context, other)
    settled(somebody)
    assert "keypress" not in app.stored(student)
    assert "keypress" not in app.stored(other)
    settled(app.open(context, student))

    comes_to(app, student, {"keypress": 6, "answer": 1})


@pytest.mark.parametrize(
    ("sleeper", "minutes"),
    [(0, 20), (0, 900), (1, 900)],
    ids=["stored after a break", "stored after a night", "sent after a night"],
)
def test_stored_metrics_keep_their_time_if_a_tab_has_slept(
    app: AppSite, context: BrowserContext, sleeper: int, minutes: int
) -> None:
    """The monotonic clock of an open tab stops while the lid is closed, and stays behind afterwards."""
    student = pupil()
    storing, sending = pages = context.new_page(), context.new_page()
    pages[sleeper].add_init_script(
        f'Object.defineProperty(performance, "timeOrigin", {{ value: performance.timeOrigin - {minutes * 60_000} }})'
    )
    settled(app.open(context, student, page=storing))
    cut_off_for_good(storing)
    storing.evaluate("GAIA.attempt({ correct: true }); GAIA.flush()")
    storing.close()

    settled(app.open(context, student, page=sending))

    comes_to(app, student, {"answer": 1})
    (age_s,) = app.times(student, "answer")
    assert age_s < 60


def test_corrupt_and_expired_stored_batches_are_discarded_without_blocking(
    app: AppSite, context: BrowserContext
) -> None:
    student = pupil()
    page = context.new_page()
    page.goto(f"{app.origin}/app.html")
    page.evaluate(
        """(prefix) => {
          const at = performance.timeOrigin;
          const left = ["{", "null", "7", `{"id": "b", "at": ${at}}`, `{"id": "c", "at": ${at - 4e6}, "rows": []}`];
          left.push(`{"id": "d", "at": ${at}, "rows": [{}]}`);
          left.forEach((text, number) => localStorage.setItem(`${prefix}${number}`, text));
        }""",
        f"gaia|{APP}|{student}|",
    )

    app.open(context, student, page=page)
    page.evaluate("GAIA.attempt({ correct: true })")
    settled(page)

    comes_to(app, student, {"answer": 1})
    assert page.evaluate("Object.keys(localStorage).filter((key) => key.startsWith('gaia|'))") == []


def test_offline_queue_is_bounded_and_counts_dropped_metrics(app: AppSite, context: BrowserContext) -> None:
    student = pupil()
    page = app.open(context, student, auto=False)
    page.route("**/usability/**", lambda route: route.abort())

    kept, dropped = page.evaluate(
        """() => {
          const item = "i".repeat(100), skill = "s".repeat(100);
          for (let n = 0; n < 5000; n += 1) GAIA.attempt({ correct: true, item, skill, attempt: n });
          GAIA.flush();
          const kept = Object.keys(localStorage).reduce((sum, key) => sum + localStorage[key].length, 0);
          return [kept, GAIA.status().dropped];
        }"""
    )

    assert 400_000 < kept <= 500_000
    assert 1_000 < dropped < 5_000


def test_metrics_are_delivered_once_after_the_server_is_killed_and_restarts(
    app: AppSite, demo: Demo, context: BrowserContext
) -> None:
    student = pupil()
    page = app.open(context, student)
    settled(page)
    (pid,) = (
        one["pid"]
        for one in json.loads((demo.data / "run.json").read_text())["processes"]
        if one["role"] == "web"
    )

    os.kill(pid, signal.SIGKILL)
    for _ in range(5):
        page.locator("#answer").press_sequentially("12345")
        page.wait_for_timeout(200)
    page.evaluate("GAIA.attempt({ correct: true })")
    page.evaluate("GAIA.flush()")

    # The retry delay is random, and can last up to a minute after the server is back.
    eventually(lambda: status_of(f"{demo.url}/healthz") == 200, "a new web process", 60)
    comes_to(app, student, {"keypress": 25, "answer": 1}, within_s=60)
    settled(page)
    comes_to(app, student, {"keypress": 25, "answer": 1})


@pytest.mark.parametrize("hours", [-5, 3])
def test_timestamps_are_correct_when_the_device_clock_is_hours_off(
    app: AppSite, context: BrowserContext, hours: int
) -> None:
    student = pupil()
    page = context.new_page()
    page.add_init_script(
        f"""{{
          const real = Date.now, off = {hours} * 3600000, origin = performance.timeOrigin;
          Date.now = () => real() + off;
          Object.defineProperty(performance, "timeOrigin", {{ get: () => origin + off }});
        }}"""
    )
    app.open(context, student, page=page)
    page.route("**/usability/metrics*", lambda route: route.abort())
    page.evaluate("GAIA.attempt({ correct: true })")
    page.wait_for_timeout(3_000)
    page.unroute("**/usability/metrics*")
    settled(page)

    comes_to(app, student, {"answer": 1})
    (age_s,) = app.times(student, "answer")
    assert 2.5 < age_s < 30


def test_sdk_obeys_retry_after_and_does_not_retry_a_400(app: AppSite, context: BrowserContext) -> None:
    student = pupil()
    page = app.open(context, student, auto=False)
    settled(page)
    heard: list[float] = []
    answers = [503, 429, 400]

    def answer(route: Any) -> None:
        if route.request.method != "POST":
            return route.continue_()
        heard.append(time.monotonic())
        headers = {
            "Retry-After": "2",
            "Access-Control-Allow-Origin": "*",
            "Access-Control-Expose-Headers": "Retry-After",
        }
        return route.fulfill(status=answers[len(heard) - 1], headers=headers, json={})

    page.route("**/usability/metrics*", answer)
    page.evaluate("GAIA.attempt({ correct: true }); GAIA.flush()")
    until(page, "GAIA.status().rejected === 1", within_s=30)
    page.wait_for_timeout(1_500)

    assert len(heard) == 3
    assert all(later - earlier >= 1.9 for earlier, later in itertools.pairwise(heard))
    assert page.evaluate("GAIA.status()")["queued"] == 0


def test_expired_token_is_replaced_through_the_callback(app: AppSite, context: BrowserContext) -> None:
    student = pupil()
    tokens = [app.expired_token(student), app.token(student)]
    page = app.open(context, student, tokens=tokens)

    page.evaluate("GAIA.attempt({ correct: true })")
    settled(page)

    comes_to(app, student, {"answer": 1})
    assert page.evaluate("GAIA.status().rejected") == 0


def test_backlog_is_kept_while_the_callback_repeats_a_refused_token(
    app: AppSite, context: BrowserContext
) -> None:
    """An app that caches its tokens does so after their key has been revoked."""
    student = pupil()
    page = app.open(context, student, auto=False)
    page.evaluate(
        """(options) => {
          window.asked = 0;
          GAIA.init({ ...options, token: () => (asked += 1, window.fresh ?? "gaiat_000000000000_revoked") });
          for (const correct of [true, true, true]) { GAIA.attempt({ correct }); GAIA.flush(); }
        }""",
        app.options(student, auto=False),
    )
    until(page, "GAIA.flush(), asked > 2")

    page.evaluate("(token) => { window.fresh = token; }", app.token(student))
    settled(page)

    assert page.evaluate("GAIA.status().rejected") == 0
    comes_to(app, student, {"answer": 3})


def test_waiting_for_a_token_does_not_make_metrics_younger(app: AppSite, context: BrowserContext) -> None:
    student = pupil()
    page = app.open(context, student, auto=False)
    settled(page)
    page.evaluate(
        """(options) => {
          GAIA.init({ ...options, token: () => new Promise((give) => setTimeout(give, 3000, options.token)) });
          GAIA.attempt({ correct: true });
        }""",
        app.options(student, token=app.token(student), auto=False),
    )

    settled(page)

    assert app.times(student, "answer")[0] > 2.9


def test_stop_sends_pending_metrics_and_ends_tracking(app: AppSite, context: BrowserContext) -> None:
    student = pupil()
    page = app.open(context, student)
    page.locator("#answer").press_sequentially("abc")

    page.evaluate("GAIA.stop()")
    page.locator("#answer").press_sequentially("defgh")
    assert page.evaluate("GAIA.attempt({ correct: true }); GAIA.flush(); GAIA.status().queued") == 0

    comes_to(app, student, {"keypress": 3, "answer": 0})


def test_stop_reports_that_the_student_has_left_and_the_next_init_a_later_return(
    app: AppSite, context: BrowserContext
) -> None:
    """Without the blur, a student who has signed out would be reported as idle."""
    student = pupil()
    page = app.open(context, student)
    settled(page)
    seen = posts(page)

    page.evaluate(
        """(options) => {
          document.body.dispatchEvent(new KeyboardEvent("keydown", { key: "e" }));
          GAIA.stop();
          GAIA.init(options);
          GAIA.hint();
        }""",
        app.options(student, token=app.token(student)),
    )
    comes_to(app, student, {"focus": 2})
    settled(page)

    assert metric_types(seen) == ["keypress", "blur", "hint", "focus"]


def test_stop_in_a_page_that_is_not_in_front_sends_no_blur(app: AppSite, context: BrowserContext) -> None:
    """The student may be working in another frame or tab of the app, or reading a frame that was never clicked."""
    student = pupil()
    context.add_init_script("document.hasFocus = () => false")
    page = app.open(context, student)

    page.evaluate("GAIA.hint(); GAIA.stop()")

    comes_to(app, student, {"hint": 1, "blur": 0})


# ---------------------------------------------------------------- help and ratings


@pytest.fixture
def lesson(demo: Demo) -> Iterator[Demo]:
    with demo.with_new_class() as own:
        yield own


def test_help_request_reports_sent_seen_coming_done_and_an_undo_to_the_app(
    app: AppSite, demo: Demo, lesson: Demo, context: BrowserContext, teacher: Page
) -> None:
    student = lesson.student_ids[0]
    page = app.open(context, student)
    page.evaluate(
        """() => {
          window.told = [];
          GAIA.helpPlease((state) => told.push(state)).then((state) => { window.first = state; });
        }"""
    )
    until(page, "told.includes('sent')")
    teacher.goto(lesson.live_path)
    name = teacher.locator(f'#map a[href$="/students/{student}/"] span').first.inner_text()
    card = teacher.locator("[data-card]").filter(has=teacher.get_by_role("link", name=name, exact=True))
    assert page.evaluate("window.first") is None

    teachers = {"Authorization": f"Bearer {demo.keys['teacher']}"}
    alerts = f"{demo.url}/api/v1/usability/alerts"
    card.wait_for()
    (alert,) = urllib3.request(
        "GET", f"{alerts}?student_id={student}&alert_type=help&open=true", headers=teachers, timeout=15.0
    ).json()["results"]
    seen = urllib3.request("POST", f"{alerts}/{alert['id']}/acknowledge", headers=teachers, timeout=15.0)
    assert seen.status == 200
    until(page, "window.first === 'seen'", within_s=20)

    card.get_by_role("button", name="On my way").click()

    until(page, "told.at(-1) === 'coming'", within_s=20)
    card.get_by_text("I helped").click()
    card.get_by_role("button", name="Explained it").click()
    until(page, "told.at(-1) === 'done'", within_s=30)
    assert page.evaluate("told") == ["sent", "seen", "coming", "done"]

    # Polls are up to 12 s apart, so the toast's Undo may have expired by now. This is what it would lead to.
    page.route(
        "**/help-requests/*", lambda route: route.fulfill(response=route.fetch(), json={"state": "coming"})
    )
    until(page, "told.at(-1) === 'coming'", within_s=20)


def hang(page: Page, told: str) -> None:
    """Run the JavaScript `told`, and keep its batch in flight until the page calls `fail()`."""
    settled(page)
    page.evaluate(
        f"""() => {{
          const real = fetch;
          window.fetch = () => {{ window.fetch = real; return new Promise((_, fail) => {{ window.fail = fail; }}); }};
          {told};
          GAIA.flush();
        }}"""
    )
    until(page, "'fail' in window")


def test_help_request_does_not_wait_for_a_hanging_batch(app: AppSite, context: BrowserContext) -> None:
    student = pupil()
    page = app.open(context, student, auto=False)
    hang(page, "GAIA.attempt({ correct: true })")

    page.evaluate("window.told = []; void GAIA.helpPlease((state) => told.push(state))")

    until(page, "told[0] === 'sent'")
    comes_to(app, student, {"help_request": 1, "answer": 0})
    page.evaluate("fail()")
    comes_to(app, student, {"help_request": 1, "answer": 1})


@pytest.mark.parametrize("later_metrics", [0, 20_000], ids=["backlog", "overflow"])
def test_help_request_left_by_an_earlier_page_stays_first_in_the_queue(
    app: AppSite, context: BrowserContext, later_metrics: int
) -> None:
    student = pupil()
    page = app.open(context, student, auto=False)
    settled(page)

    first = page.evaluate(
        """async ([options, later]) => {
          const pause = () => new Promise((resume) => setTimeout(resume, 20));
          window.fetch = () => Promise.reject();
          GAIA.attempt({ correct: false });
          GAIA.flush();
          await pause();
          GAIA.helpPlease();
          GAIA.init(options);
          for (let count = 0; count < later; count += 1) GAIA.track("navigation");
          await pause();
          return new Promise((sent) => { window.fetch = (_, { body }) => sent(body); GAIA.flush(); });
        }""",
        [app.options(student, token=app.token(student), auto=False), later_metrics],
    )

    assert json.loads(first)["metrics"][0]["metric_type"] == "help_request"


def test_help_request_waits_for_a_pending_withdrawal_of_an_earlier_one(
    app: AppSite, context: BrowserContext
) -> None:
    page = app.open(context, pupil(), auto=False)
    hang(page, "GAIA.track('help_request', 0)")
    page.evaluate("() => { window.calls = 0; window.fetch = () => { calls += 1; }; }")

    page.evaluate("void GAIA.helpPlease()")

    assert page.evaluate("calls") == 0


@pytest.mark.parametrize("is_reloaded", [False, True])
@pytest.mark.parametrize(
    ("made", "sent"),
    [
        ("metric withdrawal", "metric withdrawal"),
        ("metric request withdrawal", "request metric withdrawal"),
        ("metric request withdrawal request", "request withdrawal request metric"),
    ],
)
def test_withdrawal_passes_other_metrics_only_ahead_of_a_later_request(
    app: AppSite, context: BrowserContext, made: str, sent: str, is_reloaded: bool
) -> None:
    student = pupil()
    page = app.open(context, student, auto=False)
    settled(page)

    page.evaluate(
        """async ([made, options]) => {
          const pause = () => new Promise((resume) => setTimeout(resume, 20));
          window.fetch = () => Promise.reject();
          for (const what of made) {
            if (what === "request") GAIA.helpPlease();
            else if (what === "withdrawal") GAIA.track("help_request", 0);
            else GAIA.hint();
            GAIA.flush();
            await pause();
          }
          if (options) GAIA.init(options);
          await pause();
          window.sent = [];
          window.fetch = async (_, { body }) => {
            for (const { metric_type, metric_value } of JSON.parse(body).metrics) {
              if (metric_type === "hint") sent.push("metric");
              if (metric_type === "help_request") sent.push(metric_value ? "request" : "withdrawal");
            }
            return new Response("{}");
          };
        }""",
        [made.split(), is_reloaded and app.options(student, token=app.token(student), auto=False)],
    )
    settled(page)

    assert page.evaluate("sent") == sent.split()


def test_slow_withdrawal_does_not_cancel_the_help_request_that_follows_it(
    app: AppSite, context: BrowserContext, demo: Demo
) -> None:
    with demo.with_new_class() as own:
        student = own.student_ids[0]
        page = app.open(context, student, auto=False)
        alerts = "SELECT state FROM teacher_dashboard_alerts WHERE student_id = %s AND closed_at IS NULL"
        page.evaluate("void GAIA.helpPlease()")
        eventually(lambda: app.query(alerts, student), "the first alert", STORED_S)

        page.evaluate(
            """() => {
              const real = fetch;
              window.fetch = async (to, request) => {
                const isWithdrawal = request.body?.includes('"help_request","metric_value":0');
                if (isWithdrawal) await new Promise((resume) => setTimeout(resume, 1500));
                return real(to, request);
              };
              window.told = [];
              GAIA.track("help_request", 0);
              GAIA.helpPlease((state) => told.push(state));
            }"""
        )
        settled(page)
        page.wait_for_timeout(4_000)  # Detection acts, and the page polls the request's state twice.

        assert page.evaluate("told") == ["sent"]
        eventually(lambda: app.query(alerts, student) == [("new",)], "an open alert", STORED_S)


def test_help_request_whose_response_is_cut_short_is_still_followed(
    app: AppSite, context: BrowserContext
) -> None:
    student = pupil()
    page = app.open(context, student, auto=False)
    settled(page)
    page.evaluate(
        """() => {
          const real = fetch;
          window.fetch = async (...request) => {
            window.fetch = real;
            return new Response('{"accep', await real(...request));
          };
        }"""
    )

    assert page.evaluate("new Promise((tell) => GAIA.helpPlease(tell))") == "sent"
    comes_to(app, student, {"help_request": 1})


def test_help_request_resolves_to_null_when_its_status_returns_404(
    app: AppSite, context: BrowserContext
) -> None:
    student = pupil()
    page = app.open(context, student)
    page.route("**/usability/help-requests/**", lambda route: route.fulfill(
        status=404, headers={"Access-Control-Allow-Origin": "*"}, json={}))  # fmt: skip

    assert page.evaluate("GAIA.helpPlease()") is None


def test_help_request_of_a_student_without_a_class_ends_as_null(
    app: AppSite, context: BrowserContext
) -> None:
    page = app.open(context, pupil())

    page.evaluate("window.told = []; void GAIA.helpPlease((state) => told.push(state))")

    until(page, "told.includes(null)", within_s=20)
    assert page.evaluate("told") == ["sent", None]


def test_sdk_keeps_sending_after_a_help_callback_throws(app: AppSite, context: BrowserContext) -> None:
    student = pupil()
    page = app.open(context, student)
    page.route("**/usability/metrics", lambda route: route.fulfill(
        status=400, headers={"Access-Control-Allow-Origin": "*"}, json={}), times=1)  # fmt: skip

    # The callback gets null (nobody will answer) and throws.
    page.evaluate("void GAIA.helpPlease((state) => state.length)")
    page.evaluate("GAIA.attempt({ correct: true })")

    settled(page)  # The 400 above is served during this wait.
    comes_to(app, student, {"answer": 1})


def test_second_rating_in_a_session_replaces_the_first(app: AppSite, context: BrowserContext) -> None:
    student = pupil()
    page = app.open(context, student)

    page.evaluate("GAIA.rate(6); GAIA.rate(2)")
    settled(page)
    page.evaluate("GAIA.rate(5)")
    settled(page)

    assert app.query("SELECT rating FROM satisfaction_ratings WHERE student_id = %s", student) == [(5,)]


# ---------------------------------------------------------------- a device that pupils share


def ratings_of(app: AppSite, student: str) -> list[int]:
    rows = app.query("SELECT rating FROM satisfaction_ratings WHERE student_id = %s ORDER BY rating", student)
    return [rating for (rating,) in rows]


def test_rating_given_just_before_stop_is_sent(app: AppSite, context: BrowserContext) -> None:
    student = pupil()
    page = app.open(context, student)

    page.evaluate("GAIA.attempt({ correct: true }); GAIA.flush(); GAIA.rate(2); GAIA.stop()")

    comes_to(app, student, {"answer": 1, "rating": 2})


def test_batch_left_by_stop_with_an_expired_token_waits_for_the_students_next_page(
    app: AppSite, context: BrowserContext
) -> None:
    student = pupil()
    page = app.open(context, student, token=app.expired_token(student), auto=False)

    with page.expect_response(lambda response: "?key=" in response.url and response.status == 401):
        page.evaluate("GAIA.attempt({ correct: true }); GAIA.stop()")

    assert "answer" not in app.stored(student)
    settled(app.open(context, student, page))
    comes_to(app, student, {"answer": 1})
    assert page.evaluate("localStorage.length") == 0


def test_only_the_later_of_two_queued_ratings_is_sent(app: AppSite, context: BrowserContext) -> None:
    """Otherwise both would be in flight when the page closes, and the earlier one might arrive last."""
    student = pupil()
    page = app.open(context, student)

    # Queue both in one turn, behind a request in flight, because a rating at the head of the queue is sent at
    # once.
    page.evaluate("GAIA.attempt({ correct: true }); GAIA.flush(); GAIA.rate(2); GAIA.rate(5)")
    settled(page)

    comes_to(app, student, {"answer": 1, "rating": 5})


def test_rating_that_another_tab_has_copied_does_not_overwrite_a_later_one(
    app: AppSite, context: BrowserContext
) -> None:
    student = pupil()
    first = app.open(context, student, auto=False)
    settled(first)
    context.route("**/usability/ratings", lambda route: route.abort())
    first.evaluate("GAIA.rate(2)")
    second = app.open(context, student, auto=False)
    second.route("**/usability/ratings", lambda route: route.abort())
    assert second.evaluate("GAIA.status().queued") > 0

    first.evaluate("GAIA.rate(5)")
    context.unroute("**/usability/ratings")
    for page in (first, second):
        page.evaluate("GAIA.flush()")
        settled(page)  # The second tab cannot deliver ratings, so it only gets here by dropping its copy.

    assert ratings_of(app, student) == [5]


def test_student_returning_after_another_student_starts_a_new_session(
    app: AppSite, context: BrowserContext
) -> None:
    student, page = pupil(), context.new_page()

    for who, stars in ((student, 2), (pupil(), 3), (student, 5)):
        app.open(context, who, page).evaluate("(stars) => GAIA.rate(stars)", stars)
        settled(page)

    assert ratings_of(app, student) == [2, 5]


def start_with_callback(app: AppSite, page: Page, options: dict[str, Any], script: str) -> None:
    """Start the SDK with a token callback, and run `script` in the same turn.

    The callback counts its calls in `asked`. It returns `window.own` once that is set, else the token of `options`.
    """
    page.goto(f"{app.origin}/app.html")
    page.evaluate(
        f"""(options) => {{
          window.asked = 0;
          GAIA.init({{ ...options, token: () => (asked += 1, window.own ?? options.token) }});
          {script};
        }}""",
        options,
    )


@pytest.mark.parametrize(
    ("first", "stored"),
    [("GAIA.hint()", {"hint": 1}), ("GAIA.rate(4)", {"rating": 4})],
    ids=["metrics", "a rating"],
)
def test_backlog_is_kept_while_the_callback_returns_the_token_of_another_student(
    app: AppSite, context: BrowserContext, first: str, stored: dict[str, float]
) -> None:
    """The callback does so once another student has signed in from another tab."""
    student, other = pupil(), pupil()
    page = context.new_page()
    start_with_callback(
        app,
        page,
        app.options(student, token=app.token(other), auto=False),
        f"{first}; for (const correct of [true, true, true]) {{ GAIA.attempt({{ correct }}); GAIA.flush(); }}",
    )
    until(page, "GAIA.flush(), asked > 2")
    assert app.stored(student) == {}

    page.evaluate("(token) => { window.own = token; }", app.token(student))
    settled(page)

    assert page.evaluate("GAIA.status().rejected") == 0
    comes_to(app, student, {"answer": 3} | stored)
    assert app.stored(other) == {}


@pytest.mark.parametrize("is_reloaded", [False, True], ids=["in the same page", "in the next page"])
def test_what_another_student_does_in_a_forgotten_tab_is_not_stored_when_its_student_returns(
    app: AppSite, context: BrowserContext, is_reloaded: bool
) -> None:
    student, other = pupil(), pupil()
    page = context.new_page()
    start_with_callback(
        app,
        page,
        app.options(student, token=app.token(other)),
        "GAIA.attempt({ correct: true }); GAIA.rate(4)",
    )
    until(page, "GAIA.flush(), asked > 1")

    page.locator("#answer").press_sequentially("abc")
    page.evaluate("GAIA.hint(); GAIA.rate(1); void GAIA.helpPlease((state) => { window.told = state; })")
    page.evaluate("GAIA.flush()")
    if is_reloaded:
        app.open(context, student, page)
    else:
        page.evaluate("(token) => { window.own = token; }", app.token(student))
    settled(page)
    page.evaluate("GAIA.attempt({ correct: true })")
    settled(page)

    comes_to(app, student, {"answer": 2, "rating": 4, "keypress": 0, "hint": 0, "help_request": 0})
    assert is_reloaded or page.evaluate("window.told === null")
    assert app.stored(other) == {}


def test_tracking_resumes_when_the_batch_that_met_another_students_token_expires(
    app: AppSite, context: BrowserContext
) -> None:
    student, page = pupil(), context.new_page()
    page.clock.install()
    start_with_callback(app, page, app.options(student, token=app.token(pupil()), auto=False), "GAIA.hint()")
    until(page, "GAIA.flush(), asked > 1")
    page.clock.fast_forward(3_700_000)
    settled(page)

    page.evaluate("(token) => { window.own = token; GAIA.attempt({ correct: true }); }", app.token(student))
    settled(page)

    comes_to(app, student, {"answer": 1, "hint": 0})


def test_help_request_gets_through_while_a_proxy_refuses_an_earlier_batch(
    app: AppSite, context: BrowserContext
) -> None:
    """A proxy's 403 says nothing about whose token it is."""
    student, page = pupil(), context.new_page()
    page.route(
        "**/usability/metrics",
        lambda route: (
            route.fulfill(status=403, body="Blocked", headers={"Access-Control-Allow-Origin": "*"})
            if '"hint"' in (route.request.post_data or "")
            else route.continue_()
        ),
    )
    start_with_callback(app, page, app.options(student, token=app.token(student), auto=False), "GAIA.hint()")
    until(page, "GAIA.flush(), asked > 1")

    page.evaluate("void GAIA.helpPlease((state) => { window.told ??= state ?? 'nobody'; })")

    until(page, "GAIA.flush(), window.told")
    assert page.evaluate("told") == "sent"


def test_batches_sent_with_a_fixed_token_of_another_student_are_rejected_for_good(
    app: AppSite, context: BrowserContext
) -> None:
    student, other = pupil(), pupil()
    page = app.open(context, student, token=app.token(other), auto=False)

    page.evaluate("GAIA.attempt({ correct: true }); GAIA.rate(4)")
    settled(page)

    assert page.evaluate("GAIA.status().sent") == 0
    assert app.stored(student) == app.stored(other) == {}


# ---------------------------------------------------------------- origins


def test_page_on_an_origin_the_key_does_not_allow_stores_nothing(
    app: AppSite, demo: Demo, context: BrowserContext
) -> None:
    student = pupil()
    elsewhere = serve(demo.url)
    foreign = AppSite(demo, f"http://127.0.0.1:{elsewhere.server_port}", app.key, app.database_url)
    page = foreign.open(context, student, key=app.key)

    page.evaluate("GAIA.attempt({ correct: true }); GAIA.flush()")
    page.wait_for_timeout(1_000)
    page.goto("about:blank")  # Leaving sends a beacon, which has no preflight.
    here = app.open(context, student, key=app.key)
    here.evaluate("GAIA.attempt({ correct: true })")
    settled(here)

    comes_to(app, student, {"answer": 1})
    elsewhere.shutdown()
    elsewhere.server_close()


def test_sdk_causes_no_csp_violations(app: AppSite, context: BrowserContext) -> None:
    student = pupil()
    page = context.new_page()
    page.add_init_script(
        "window.broken = []; addEventListener('securitypolicyviolation', (event) => broken.push(event.violatedDirective))"
    )
    app.open(context, student, page=page)
    page.locator("#nothing").click()
    page.evaluate("void GAIA.helpPlease(); GAIA.rate(4)")
    settled(page)

    assert page.evaluate("broken") == []


# ---------------------------------------------------------------- the sample of the documentation


def test_documented_sample_page_works_unmodified(app: AppSite, lesson: Demo, context: BrowserContext) -> None:
    student = lesson.student_ids[0]
    page = context.new_page()
    page.add_init_script("addEventListener('securitypolicyviolation', () => { window.isBroken = true; })")
    told = f"url={app.demo.url}&student={student}&token={app.token(student)}"
    page.goto(f"{app.origin}/docs/sdk-sample.html#{told}")
    until(page, "typeof GAIA === 'object' && GAIA.status().queued !== undefined")

    page.locator("#answer").fill("three eighths")
    page.get_by_role("button", name="Check").click()
    page.locator("#answer").press_sequentially(" or half")
    page.get_by_role("button", name="Check").click()
    page.get_by_role("button", name="Hint").click()
    page.get_by_role("button", name="5", exact=True).click()
    page.get_by_role("button", name="Please help me").click()

    until(page, "document.getElementById('said').textContent === 'Your teacher has been told.'")
    settled(page)
    comes_to(app, student, {"answer": 1, "hint": 1, "help_request": 1, "keypress": 8})
    assert page.evaluate("[GAIA.status().rejected, window.isBroken]") == [0, None]
