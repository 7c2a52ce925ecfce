"""Take the README's screenshot from a running demo, as soon as the page shows enough signals.

Run: .venv/bin/python docs/screenshots.py   (while `make run` is running; needs Chromium)
"""

import argparse
import json
import shutil
import sys
import time
from pathlib import Path

from playwright.sync_api import Browser, Page, sync_playwright

ROOT = Path(__file__).resolve().parent.parent
PICTURE = ROOT / "docs" / "images" / "live-light.png"
SIZE = {"width": 1366, "height": 900}
SIGNALS_MIN = 4


def signed_in(browser: Browser, facts: dict) -> Page:
    context = browser.new_context(base_url=facts["url"], color_scheme="light", viewport=SIZE)
    page = context.new_page()
    page.goto("/sign-in/")
    page.get_by_label("User name").fill(facts["logins"]["teacher"]["username"])
    page.get_by_label("Password").fill(facts["logins"]["teacher"]["password"])
    page.get_by_role("button", name="Sign in").click()
    page.wait_for_url("**/")
    page.goto(f"/classes/{facts['classroom_id']}/")
    return page


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--data", type=Path, default=ROOT / ".gaia", help="the data folder of the running system"
    )
    parser.add_argument("--wait-s", type=float, default=900.0, help="how long to wait for signals")
    given = parser.parse_args()
    facts = json.loads((given.data / "demo.json").read_text())
    names = ("chromium", "google-chrome", "chromium-headless-shell")
    chromium = next(filter(None, map(shutil.which, names)), None)
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=chromium, args=["--no-sandbox"])
        page = signed_in(browser, facts)
        deadline = time.monotonic() + given.wait_s
        while page.locator("[data-card]").count() < SIGNALS_MIN:
            if time.monotonic() > deadline:
                print(f"Fewer than {SIGNALS_MIN} signals within {given.wait_s:.0f} s.", file=sys.stderr)
                return 1
            time.sleep(1)
        page.mouse.move(2, 2)
        page.wait_for_timeout(2500)
        page.screenshot(path=PICTURE)
        browser.close()
    return 0


if __name__ == "__main__":
    sys.exit(main())
