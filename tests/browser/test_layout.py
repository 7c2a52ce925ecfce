"""Alignment and spacing of the portal's pages on a tablet, in both orientations."""

from collections.abc import Iterator
from itertools import combinations

import pytest
from playwright.sync_api import Page, expect

from tests.browser.conftest import Demo
from tests.browser.pages import until
from tests.browser.test_live_class import asking, card_of, opened

UPRIGHT, ACROSS = {"width": 820, "height": 1180}, {"width": 1180, "height": 820}


@pytest.fixture
def demo(demo: Demo) -> Iterator[Demo]:
    """Give each test its own class."""
    with demo.with_new_class() as own:
        yield own


def edges(page: Page, selector: str, edge: str) -> list[float]:
    return page.locator(selector).evaluate_all(
        f"(all) => all.map((one) => one.getBoundingClientRect().{edge})"
    )


def test_count_labels_share_a_baseline_when_one_number_is_larger(teacher: Page, demo: Demo) -> None:
    teacher.set_viewport_size(UPRIGHT)
    page = opened(teacher, demo)

    bottoms = page.evaluate(
        """() => {
          document.querySelector("#tally > div").className = "tally__now";
          return [...document.querySelectorAll("#tally dt")].map((one) => one.getBoundingClientRect().bottom);
        }"""
    )

    assert len(set(bottoms)) == 1


@pytest.mark.parametrize("width", [768, 900, 1280])
def test_header_controls_do_not_squeeze_the_class_name(teacher: Page, demo: Demo, width: int) -> None:
    teacher.set_viewport_size({"width": width, "height": 900})
    page = opened(teacher, demo)

    name, subtitle, header = (
        page.locator(one).bounding_box() for one in ("h1", ".class-bar p", ".class-bar")
    )

    assert name["height"] < 40, "the name fits on one line"
    assert subtitle["width"] == header["width"]


def test_cards_and_controls_stay_in_place_whatever_the_badge_says(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)

    for width in (390, 700, 768, 1024, 1080, 1180):
        page.set_viewport_size({"width": width, "height": 900})
        places = page.evaluate(
            """() => ["live", "live · 12 s", "polling · 59 min", "offline since 28 Nov 20:40"].map((words) => {
              document.querySelector("#fresh [data-words]").textContent = words;
              return JSON.stringify(["signals", "sound"].map((id) => document.getElementById(id).getBoundingClientRect()));
            })"""
        )

        assert len(set(places)) == 1, width


# Each adds to the ones before it, as when a paused class goes offline.
CHANGES_ABOVE_THE_CARDS = """async () => {
  const byId = (id) => document.getElementById(id);
  const changes = {
    nothing() {},
    count() { byId("tally").firstElementChild.className = "tally__now"; },
    polling() { byId("note-polling").hidden = false; },
    paused() { byId("pause").hidden = false; byId("pause").dataset.why = "paused"; },
    quiet() { byId("pause").dataset.why = "quiet_hours"; },
    offline() { byId("note-offline").hidden = false; },
    halted() { byId("halted").hidden = false; },
  };
  const tops = Object.entries(changes).map(([name, change]) => [name, (change(), topOf("signals"))]);
  showFreshness();
  await refresh();
  return Object.fromEntries(tops);
}"""


def test_cards_stay_in_place_when_a_note_or_a_count_appears_above_them(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)

    for width in (390, 700, 768, 820, 1024, 1280):
        page.set_viewport_size({"width": width, "height": 900})
        until(page, "pause.hidden && halted.hidden")
        tops = page.evaluate(CHANGES_ABOVE_THE_CARDS)

        assert tops == pytest.approx(dict.fromkeys(tops, tops["nothing"]), abs=1), width


NOTES_WITH_TEXT_IN_VIEW = """(ids) => {
  const notes = [...document.querySelectorAll(".note-status")];
  for (const note of notes) note.hidden = !ids.includes(note.id);
  const isInView = (text) => {
    const { x, top, bottom } = text.getBoundingClientRect();
    return [top + 2, bottom - 2].some((y) => text.contains(document.elementFromPoint(x + 2, y)));
  };
  return notes.filter((note) => isInView(note.querySelector("p"))).map((note) => note.id);
}"""


@pytest.mark.parametrize("width", [260, 320])  # a phone with large text, and a laptop at 400 %
def test_only_the_most_serious_note_shows_however_the_notes_wrap(
    teacher: Page, demo: Demo, width: int
) -> None:
    page = opened(teacher, demo)
    page.set_viewport_size({"width": width, "height": 900})

    for lesser, serious in combinations(["note-polling", "pause", "note-offline", "halted"], 2):
        assert page.evaluate(NOTES_WITH_TEXT_IN_VIEW, [lesser, serious]) == [serious]
    page.evaluate("showFreshness = show = () => {}; document.getElementById('pause').hidden = false")
    expect(page.locator(".class-bar p")).to_have_css("opacity", "0")


def test_footer_is_left_aligned_with_the_page_heading(teacher: Page) -> None:
    teacher.set_viewport_size(UPRIGHT)

    assert edges(teacher, ".footer span", "left")[0] == edges(teacher, "h1", "left")[0]


def test_name_on_a_help_card_can_use_the_space_above_the_buttons(teacher: Page, demo: Demo) -> None:
    teacher.set_viewport_size(ACROSS)
    page = opened(teacher, demo)

    expect(card_of(page, asking(page, demo, demo.student_ids[0]))).to_be_visible()

    assert edges(page, ".signal__who", "right") > edges(page, "[data-verb=on-my-way]", "right")


def test_snoozed_line_is_spaced_from_the_last_card(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)

    apart = page.evaluate(
        """() => {
          const [list, line] = document.querySelectorAll("#signals, #snoozed");
          line.hidden = false;
          return line.getBoundingClientRect().top - list.getBoundingClientRect().bottom;
        }"""
    )

    assert apart >= 8


def test_key_to_the_strips_follows_the_cards_and_only_if_one_has_a_strip(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    key = page.locator(".key", has_text="extra corrections")
    assert key.is_hidden()

    demo.answers(demo.student_ids[0], [0] * 8)

    expect(page.locator("#signals .strip")).to_be_visible(timeout=60_000)
    assert key.bounding_box()["y"] < edges(page, "#map", "top")[0]


def test_names_in_the_seat_table_are_centred_on_their_fields(teacher: Page, demo: Demo) -> None:
    teacher.goto(f"{demo.live_path}settings/")

    teacher.get_by_text("Seats as a table").click()

    name, field = (teacher.locator(one).first.bounding_box() for one in ("th > label", "[data-seat]"))
    assert name["y"] + name["height"] / 2 == pytest.approx(field["y"] + field["height"] / 2, abs=2)


def test_only_the_current_tab_is_underlined_in_a_contrast_theme(teacher: Page, demo: Demo) -> None:
    teacher.emulate_media(forced_colors="active")
    teacher.goto(f"{demo.live_path}trends/")

    underlined = teacher.locator(".nav a, .tabs a").evaluate_all(
        """(all) => all.filter((one) => getComputedStyle(one).borderBottomWidth !== "0px")
          .map((one) => one.textContent.trim())"""
    )

    assert underlined == ["Trends", "8 weeks"]
