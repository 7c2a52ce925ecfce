"""An option that is empty, as from a variable that a script has not set, is not one that was left out."""

from __future__ import annotations

import pytest
from django.core.management import CommandError, get_commands, load_command_class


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
def test_an_empty_option_is_refused_where_leaving_it_out_does_something_else(line: str) -> None:
    name, *words = line.split()
    parser = load_command_class(get_commands()[name], name).create_parser("manage.py", name)

    parser.parse_args([*words, "something"])
    with pytest.raises(CommandError, match=f"{words[-1]}: is empty"):
        parser.parse_args([*words, ""])
