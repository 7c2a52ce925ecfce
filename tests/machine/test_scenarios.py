"""The text scenarios in `scenarios/*.txt` produce their recorded output (see `scenario_runner.py`)."""

from pathlib import Path

import pytest

from tests.machine.scenario_runner import run

SCENARIOS = sorted((Path(__file__).parent / "scenarios").glob("*.txt"))


@pytest.mark.parametrize("path", SCENARIOS, ids=lambda path: path.stem)
def test_scenario_produces_its_recorded_output(path):
    run(path)
