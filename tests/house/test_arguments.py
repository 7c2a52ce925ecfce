"""Management command arguments: the help prints, and an empty option is not treated as an omitted one.

An empty option typically comes from an unset variable in a script.
"""

import subprocess
import sys

import pytest
from django.core.management import CommandError, get_commands, load_command_class

from tests.cluster import ROOT


@pytest.mark.parametrize(
    "line",
    [
        "create_api_key --name ci --scope metrics:write --app",
        "web --host",
        "verify --against",
        "cluster restore backup --name",
        *(f"backtest --classroom all --{name}" for name in ("app", "since", "until", "profile", "set")),
        *(f"replay_metrics recording --{name}" for name in ("url", "key", "class")),
    ],
)
def test_empty_option_is_rejected_instead_of_treated_as_omitted(line: str) -> None:
    name, *words = line.split()
    parser = load_command_class(get_commands()[name], name).create_parser("manage.py", name)

    parser.parse_args([*words, "http://something"])
    with pytest.raises(CommandError, match=f"{words[-1]}: is empty"):
        parser.parse_args([*words, ""])


@pytest.mark.parametrize(
    "name",
    sorted(name for name, app in get_commands().items() if app in ("gaia_site", "coordination", "usability")),
)
def test_help_of_every_command_can_be_printed(name: str) -> None:
    """Argparse treats a % in a help text as a format specifier, and fails only when the help is printed."""
    parser = load_command_class(get_commands()[name], name).create_parser("manage.py", name)

    assert f"manage.py {name}" in parser.format_help()


@pytest.mark.parametrize("line", ["verify --against", "replay_metrics recording --url"])
@pytest.mark.parametrize("url", ["gaia.example", "localhost:8000", "ftp://gaia.example", "https://"])
def test_site_address_needs_an_http_scheme_and_a_host(line: str, url: str) -> None:
    name, *words = line.split()
    parser = load_command_class(get_commands()[name], name).create_parser("manage.py", name)

    with pytest.raises(CommandError, match="expected an address such as https://"):
        parser.parse_args([*words, url])


def test_lists_in_help_text_keep_their_line_breaks() -> None:
    parser = load_command_class("coordination", "verify").create_parser("manage.py", "verify")

    assert "\nexit status:\n  0 " in parser.format_help()


@pytest.mark.parametrize(
    ("arguments", "advice"),
    [
        (["generateschema"], "manage.py spectacular"),
        (["remove_second_factor", b"Ren\xe9"], "Argument 2 is not valid UTF-8"),
    ],
)
def test_command_line_that_cannot_work_gets_advice_and_no_traceback(
    arguments: list[str | bytes], advice: str
) -> None:
    done = subprocess.run(
        [sys.executable, ROOT / "manage.py", *arguments], capture_output=True, text=True, check=False
    )

    assert done.returncode == 1
    assert advice in done.stderr
    assert "Traceback" not in done.stderr
