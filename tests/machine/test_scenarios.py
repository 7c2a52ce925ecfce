"""The text scenarios in `scenarios/*.txt` produce their recorded output (see `story.py`)."""

from pathlib import Path

import pytest

from tests.machine.story import run

STORIES = sorted((Path(__file__).parent / "scenarios").glob("*.txt"))


@pytest.mark.parametrize("path", STORIES, ids=lambda path: path.stem)
def test_scenario_produces_its_recorded_output(path):
    run(path)
