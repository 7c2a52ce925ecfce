"""The README and docs/: commands work when pasted in order, links resolve, and settings are documented."""

import json
import os
import re
import signal
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass, fields
from pathlib import Path

import pytest

from gaia_site.env import Environment
from tests.folders import server_folder
from tests.running import ROOT, UNMEASURED, Up, inherited

PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").glob("*.md"))]
BLOCK = re.compile(r"^```sh\n(.*?)^```$", re.MULTILINE | re.DOTALL)
# These blocks are not run here: test_up.py covers `manage.py up`, and the other targets are whole runs of
# their own.
RUN_ELSEWHERE = {"make run", "make test", "make bench", "make check"}
LIMIT_S = 240  # Only a guard against hangs: `bench machine` computes for 20 s, on a share of one core.

pytestmark = pytest.mark.timeout(300)


@dataclass(frozen=True)
class Reader:
    """A reader who pastes the documentation's commands into a shell, next to a running system."""

    data: Path
    home: Path

    def paste(self, block: str) -> subprocess.CompletedProcess[str]:
        """Run the block as written, except that `.gaia/` is replaced with the test's data folder."""
        commands = block.replace(" .gaia/", f" {self.data}/")
        script = f"set -eu\ntest -f '{self.data}/demo.env' && . '{self.data}/demo.env'\n{commands}"
        environment = inherited()
        environment |= {"GAIA_DATA_DIR": str(self.data), "HOME": str(self.home)}
        command = ["sh", "-c", script]
        return subprocess.run(
            command, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=LIMIT_S, check=False
        )


@pytest.fixture(scope="module")
def reader() -> Iterator[Reader]:
    with server_folder("gaia-d-") as folder:
        system = Up(folder / ".gaia", without=UNMEASURED, DEMO="quiet")
        try:
            system.wait_until_ready()
            yield Reader(folder / ".gaia", folder)
        finally:
            if system.process.poll() is None:
                system.send(signal.SIGTERM)
                system.wait_for_end()
            (ROOT / "scores.csv").unlink(missing_ok=True)


def blocks_of(page: Path) -> list[str]:
    return [block for block in BLOCK.findall(page.read_text()) if block.strip() not in RUN_ELSEWHERE]


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_every_sh_block_in_the_docs_works_when_pasted(page: Path, reader: Reader) -> None:
    for block in blocks_of(page):
        done = reader.paste(block)

        assert done.returncode == 0, f"{block}\n{done.stdout}\n{done.stderr}"
        for answer in filter(None, [done.stdout.strip()]):
            problem = (
                answer.startswith("{")
                and "errors" not in answer
                and json.loads(answer.splitlines()[0]).get("status", 0)
            )
            assert not (isinstance(problem, int) and problem >= 400), f"{block}\n{answer}"


def test_readme_starts_with_make_run_and_make_test() -> None:
    commands = [block.strip() for block in BLOCK.findall((ROOT / "README.md").read_text())]

    assert commands[:2] == ["make run", "make test"]


def test_make_run_calls_manage_py_up() -> None:
    shown = subprocess.run(["make", "-n", "run"], cwd=ROOT, capture_output=True, text=True, check=True).stdout

    assert "manage.py up" in shown


def test_make_run_exports_only_the_settings_it_is_given(tmp_path: Path) -> None:
    (tmp_path / "python").write_text("#!/bin/sh\nenv\n")
    (tmp_path / "python").chmod(0o700)
    command = ["make", "-o", "venv", "run", f"BIN={tmp_path}", "NODES=3"]

    done = subprocess.run(
        command, cwd=ROOT, env={"PATH": os.environ["PATH"]}, capture_output=True, text=True, check=True
    )

    assert re.findall(r"^(?:PORT|NODES|DEMO|PG)=.*", done.stdout, re.MULTILINE) == ["NODES=3"]


def test_make_run_drops_an_inherited_django_settings_module(tmp_path: Path) -> None:
    (tmp_path / "python").write_text("#!/bin/sh\nenv\n")
    (tmp_path / "python").chmod(0o700)
    command = ["make", "-o", "venv", "run", f"BIN={tmp_path}"]
    shell = {"PATH": os.environ["PATH"], "DJANGO_SETTINGS_MODULE": "shop.settings"}

    done = subprocess.run(command, cwd=ROOT, env=shell, capture_output=True, text=True, check=True)

    assert "shop.settings" not in done.stdout


def test_every_setting_is_documented_with_its_default() -> None:
    table = (ROOT / "docs" / "settings.md").read_text()

    for declared in fields(Environment):
        variable = declared.metadata["variable"]
        row = next(
            (
                line
                for line in table.splitlines()
                if line.startswith(f"| `{variable.name}` |") and line.count("|") > 4
            ),
            None,
        )
        assert row is not None, f"{variable.name} is not in docs/settings.md"
        assert not variable.default or f"`{variable.default}`" in row, row


def anchors_of(page: Path) -> set[str]:
    """Return the anchors that GitHub generates for the page's headings."""
    prose = re.sub(r"^```.*?^```$", "", page.read_text(), flags=re.MULTILINE | re.DOTALL)
    headings = re.findall(r"^#+ (.*)", prose, re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


@pytest.mark.parametrize(
    "page", sorted([*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md")]), ids=lambda page: page.name
)
def test_every_relative_link_resolves_to_a_file_and_heading(page: Path) -> None:
    def leads_somewhere(link: str) -> bool:
        path, _, anchor = link.partition("#")
        target = page.parent / (path or page.name)
        return target.exists() and (not anchor or anchor in anchors_of(target))

    links = re.findall(r"\]\((?!https?:)([^)\s]+)\)", page.read_text())

    assert [link for link in links if not leads_somewhere(link)] == []


def test_readme_links_to_every_docs_page() -> None:
    readme = (ROOT / "README.md").read_text()

    assert [page.name for page in ROOT.glob("docs/*.md") if f"(docs/{page.name})" not in readme] == []
