"""The portal's menus: visible when opened, and closed by Escape, a tap outside or another menu."""

from collections.abc import Iterator

import pytest
from playwright.sync_api import Page, expect

from tests.browser.conftest import Demo
from tests.browser.test_live_class import asking, card_of, opened


@pytest.fixture
def demo(demo: Demo) -> Iterator[Demo]:
    """Give each test its own class."""
    with demo.with_new_class() as own:
        yield own


def test_tap_outside_a_menu_closes_it(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    card = card_of(page, asking(page, demo, demo.student_ids[0]))
    card.get_by_text("I helped").click()
    expect(card.get_by_role("button", name="Explained it")).to_be_visible()

    page.locator("h1").click()

    expect(card.get_by_role("button", name="Explained it")).to_be_hidden()


def test_escape_closes_the_account_menu_and_focuses_its_button(teacher: Page) -> None:
    teacher.locator(".masthead summary").press("Enter")

    teacher.get_by_role("button", name="Sign out").press("Escape")

    expect(teacher.get_by_role("button", name="Sign out")).to_be_hidden()
    expect(teacher.locator(".masthead summary")).to_be_focused()


def test_opening_a_menu_closes_the_previous_one(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    card = card_of(page, asking(page, demo, demo.student_ids[0]))
    page.locator(".masthead summary").press("Enter")

    card.get_by_text("I helped").press("Enter")

    expect(page.get_by_role("button", name="Sign out")).to_be_hidden()
    expect(card.get_by_role("button", name="Explained it")).to_be_visible()


def test_last_menu_stays_open_when_a_busy_device_handles_two_presses_at_once(
    teacher: Page, demo: Demo
) -> None:
    page = opened(teacher, demo)
    card = card_of(page, asking(page, demo, demo.student_ids[0]))

    page.locator(".masthead summary, [data-card] summary").evaluate_all(
        "(buttons) => buttons.forEach((button) => button.click())"
    )

    expect(page.get_by_role("button", name="Sign out")).to_be_hidden()
    expect(card.get_by_role("button", name="Explained it")).to_be_visible()


@pytest.mark.parametrize("room_below", [10, 400])
def test_i_helped_menu_opens_inside_the_viewport_without_moving_its_button(
    teacher: Page, demo: Demo, room_below: int
) -> None:
    page = opened(teacher, demo)
    card = card_of(page, asking(page, demo, demo.student_ids[0]))
    button = card.get_by_text("I helped")
    place = button.bounding_box()
    page.set_viewport_size({"width": 1024, "height": round(place["y"] + place["height"]) + room_below})

    page.mouse.click(place["x"] + 10, place["y"] + 10)  # A locator's click would scroll first.

    expect(card.locator(".menu__list")).to_be_in_viewport(ratio=1)
    assert button.bounding_box() == place, "nothing moves under a finger"


def test_i_helped_menu_names_the_pupil_whose_card_it_may_cover(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    name = asking(page, demo, demo.student_ids[0])

    card_of(page, name).get_by_text("I helped").click()

    expect(card_of(page, name).locator(".menu__list")).to_contain_text(name, use_inner_text=True)


def test_menu_closes_when_the_keyboard_focus_leaves_it(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    first, second = (card_of(page, asking(page, demo, pupil)) for pupil in demo.student_ids[:2])
    first.press("h")
    expect(first.locator(".menu__list")).to_be_visible()

    page.keyboard.press("j")

    expect(second).to_be_focused()
    assert first.locator(".menu__list").is_hidden()


def test_arrow_keys_move_through_an_open_menu_and_wrap_around(teacher: Page, demo: Demo) -> None:
    page = opened(teacher, demo)
    card = card_of(page, asking(page, demo, demo.student_ids[0]))
    card.get_by_text("I helped").press("Enter")

    for key, item in [("Down", 0), ("Down", 1), ("Up", 0), ("Up", -1), ("Down", 0)]:
        page.keyboard.press(f"Arrow{key}")
        expect(card.locator(".menu__list button").nth(item)).to_be_focused()
