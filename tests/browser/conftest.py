"""Fixtures that run a real Chromium against the whole system.

The system is started by `manage.py up`, with the demo's data but without its simulated traffic.
"""

import copy
import json
import shutil
import signal
import uuid
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import psycopg
import pytest
import urllib3
from playwright.sync_api import Browser, BrowserContext, Page, expect, sync_playwright

from tests.folders import server_folder
from tests.polling import eventually
from tests.running import UNMEASURED, Up

# The headless shell is preferred: it opens a page in a new context with a fifth of the CPU time of the
# others.
CHROMIUMS = ("chromium-headless-shell", "chromium", "chromium-browser", "google-chrome")
CHROMIUM = next((path for name in CHROMIUMS if (path := shutil.which(name))), None)
TIMEOUT_MS = 15_000
"""The default timeout, generous because other tests share the machine. Tests of speed set their own."""
CHROMIUM_FLAGS = [
    "--no-sandbox",
    "--disable-gpu",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
]
COPY_OF_CLASS = """
WITH room AS (
    INSERT INTO usability_classroom (id, school_id, name, subject, app_names, alert_seq, is_archived, updated_at)
    SELECT %(new)s, school_id, name, subject, app_names, 0, false, now() FROM usability_classroom WHERE id = %(old)s
), teachers AS (
    INSERT INTO usability_classroomteacher (id, classroom_id, user_id, role, updated_at)
    SELECT gen_random_uuid(), %(new)s, user_id, role, now() FROM usability_classroomteacher WHERE classroom_id = %(old)s
), pupils AS (
    INSERT INTO usability_student (id, student_id, display_name, school_id, first_seen_app, updated_at)
    SELECT gen_random_uuid(), student_id || %(mark)s, display_name, school_id, '', now()
    FROM usability_student JOIN usability_enrollment USING (student_id) WHERE classroom_id = %(old)s
)
INSERT INTO usability_enrollment (id, classroom_id, student_id, seat, updated_at)
SELECT gen_random_uuid(), %(new)s, student_id || %(mark)s, seat, now()
FROM usability_enrollment WHERE classroom_id = %(old)s
"""


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark the tests in this folder as browser tests and give them a longer timeout."""
    here = Path(__file__).parent
    for item in items:
        if here in item.path.parents:
            item.add_marker(pytest.mark.browser)
            item.add_marker(pytest.mark.timeout(240))


class Demo:
    """The running system, with the contents of its `.gaia/demo.json` and its live log lines."""

    def __init__(self, facts: dict[str, Any], data: Path, logged: list[str]) -> None:
        self.data = data
        self.logged = logged
        self.url: str = facts["url"]
        self.logins: dict[str, dict[str, str]] = facts["logins"]
        self.keys: dict[str, str] = facts["keys"]
        self.classroom_id: str = facts["classroom_id"]
        self.student_ids: list[str] = facts["student_ids"]
        self.database_url: str = json.loads((data / "run.json").read_text())["database_url"]
        self.cookies: dict[str, list[Any]] = {}

    @property
    def live_path(self) -> str:
        return f"/classes/{self.classroom_id}/"

    @contextmanager
    def with_new_class(self) -> Generator[Demo]:
        """Yield a copy of the demo class, with the same teacher, names and seats but no activity.

        A shared class would leak state between tests: cards stay as they were left, and a student who asked
        for help is reported as idle two minutes later.
        """
        new = uuid.uuid4()
        mark = f"-{new.hex[:8]}"
        own = copy.copy(self)
        own.classroom_id, own.student_ids = str(new), [one + mark for one in self.student_ids]
        with psycopg.connect(self.database_url, autocommit=True) as connection:
            connection.execute(COPY_OF_CLASS, {"old": self.classroom_id, "new": new, "mark": mark})
            yield own
            connection.execute("UPDATE usability_classroom SET is_archived = true WHERE id = %s", [new])
            connection.execute("DELETE FROM usability_classroomteacher WHERE classroom_id = %s", [new])

    def post(self, path: str, body: Any, key: str = "metrics") -> dict[str, Any]:
        """POST to the public API, assert success and return the response body."""
        answer = urllib3.request(
            "POST",
            f"{self.url}/api/v1/{path}",
            json=body,
            headers={"Authorization": f"Bearer {self.keys[key]}"},
            timeout=15.0,
            retries=False,
        )
        assert answer.status < 300, answer.data
        return answer.json()

    def answers(self, student_id: str, values: list[int], item: str = "item-8") -> None:
        """Send a sequence of answers for a student: 1 is right and 0 is wrong."""
        metrics = [
            {
                "student_id": student_id,
                "app_name": "fractions-lab",
                "metric_type": "answer",
                "metric_value": value,
                "metadata": {"item": item, "skill": "fractions"},
            }
            for value in values
        ]
        self.post("usability/metrics", metrics)

    def asks_for_help(self, student_id: str, *, takes_back: bool = False) -> None:
        metric = {
            "student_id": student_id,
            "app_name": "fractions-lab",
            "metric_type": "help_request",
            "metric_value": int(not takes_back),
        }
        self.post("usability/metrics", metric)


@pytest.fixture(scope="package")
def demo() -> Iterator[Demo]:
    with server_folder("gaia-b-") as folder:
        system = Up(folder / ".gaia", without=UNMEASURED, DEMO="quiet")
        try:
            system.wait_until_ready()
            # Until a worker runs, the live class page shows a notice whose removal would shift the layout.
            eventually(lambda: any("partitions_taken" in line for line in system.lines), "a worker", 60)
            facts = json.loads((folder / ".gaia" / "demo.json").read_text())
            yield Demo(facts, folder / ".gaia", system.lines)
        finally:
            if system.process.poll() is None:
                system.send(signal.SIGTERM)
                system.wait_for_end()


@pytest.fixture(scope="package")
def chromium() -> Iterator[Browser]:
    """Launch Chromium for this package only.

    While Playwright runs, this thread has a running event loop, and Django refuses synchronous queries in
    one.
    """
    if CHROMIUM is None:
        pytest.skip("no Chromium on this machine: apt-get install chromium")
    expect.set_options(timeout=TIMEOUT_MS)
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=CHROMIUM, args=CHROMIUM_FLAGS)
        yield browser
        browser.close()


@pytest.fixture
def tablet(chromium: Browser, demo: Demo) -> Iterator[BrowserContext]:
    """Provide a fresh tablet-sized browser context that shares no cookies or storage with other tests."""
    context = chromium.new_context(
        base_url=demo.url,
        viewport={"width": 1024, "height": 768},
        reduced_motion="reduce",  # a pulsing indicator would be redrawn 60 times a second
    )
    context.set_default_timeout(TIMEOUT_MS)
    yield context
    context.close()


def sign_in(page: Page, demo: Demo, who: str) -> None:
    """Send the sign-in form that `page` shows, and wait for the page that follows."""
    page.get_by_label("User name").fill(demo.logins[who]["username"])
    page.get_by_label("Password").fill(demo.logins[who]["password"])
    with page.expect_navigation():
        page.get_by_role("button", name="Sign in").click()


def signed_in(context: BrowserContext, demo: Demo, who: str) -> Page:
    """Open a page signed in as `who`. Cookies are reused after the first time, as password checks are slow."""
    page = context.new_page()
    if who in demo.cookies:
        context.add_cookies(demo.cookies[who])
        page.goto("/")
        return page
    page.goto("/sign-in/")
    sign_in(page, demo, who)
    page.wait_for_url(f"{demo.url}/")
    demo.cookies[who] = context.cookies()
    return page


@pytest.fixture
def teacher(tablet: BrowserContext, demo: Demo) -> Page:
    return signed_in(tablet, demo, "teacher")
