"""Alignment and spacing of the portal's pages on a tablet, in both orientations."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from playwright.sync_api import Page, expect

from tests.browser.conftest import Demo
from tests.browser.test_live_class import asking, card_of, opened

UPRIGHT, ACROSS = {"width": 820, "height": 1180}, {"width": 1180, "height": 820}


@pytest.fixture
def demo(demo: Demo) -> Iterator[Demo]:
    """Each test has a class of its own."""
    with demo.with_new_class() as own:
        yield own


def edges(page: Page, selector: str, edge: str) -> list[float]:
    return page.locator(selector).evaluate_all(
        f"(all) => all.map((one) => one.getBoundingClientRect().{edge})"
    )


def test_the_words_of_the_counts_stand_in_one_line_though_one_number_is_larger(
    teacher: Page, demo: Demo
) -> None:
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


def test_the_foot_of_a_page_begins_where_the_page_does(teacher: Page) -> None:
    teacher.set_viewport_size(UPRIGHT)

    assert edges(teacher, ".footer span", "left")[0] == edges(teacher, "h1", "left")[0]


def test_the_name_on_a_request_for_help_has_the_room_above_its_buttons(teacher: Page, demo: Demo) -> None:
    teacher.set_viewport_size(ACROSS)
    page = opened(teacher, demo)

    expect(card_of(page, asking(page, demo, demo.student_ids[0]))).to_be_visible()

    assert edges(page, ".signal__who", "right") > edges(page, "[data-verb=on-my-way]", "right")


def test_who_is_snoozed_stands_apart_from_the_last_card(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)

    apart = page.evaluate(
        """() => {
          const [list, line] = document.querySelectorAll("#signals, #snoozed");
          line.hidden = false;
          return line.getBoundingClientRect().top - list.getBoundingClientRect().bottom;
        }"""
    )

    assert apart >= 8


def test_in_the_table_of_seats_a_name_is_level_with_its_field(teacher: Page, demo: Demo) -> None:
    teacher.goto(f"{demo.live_path}settings/")

    teacher.get_by_text("Seats as a table").click()

    name, field = (teacher.locator(one).first.bounding_box() for one in ("th > label", "[data-seat]"))
    assert name["y"] + name["height"] / 2 == pytest.approx(field["y"] + field["height"] / 2, abs=2)
