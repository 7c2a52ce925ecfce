"""What the commands of `manage.py` ask of their arguments, and how their help is laid out."""

from argparse import ArgumentParser, ArgumentTypeError, RawDescriptionHelpFormatter
from textwrap import fill

from django.core.management.base import DjangoHelpFormatter

HELP_COLUMNS = 78


class _KeepsLines(DjangoHelpFormatter, RawDescriptionHelpFormatter):
    """Django's order of options, with the texts above and below them left as they are."""


def add_notes(parser: ArgumentParser, notes: str) -> None:
    """End the help with `notes`, line for line: argparse would run a list together into one paragraph."""
    parser.formatter_class = _KeepsLines
    parser.description = fill(parser.description or "", HELP_COLUMNS, break_on_hyphens=False)
    parser.epilog = notes


def not_empty(text: str) -> str:
    """For an option whose absence means something: `--app "$APP"` without such a variable is not "every app"."""
    if not text:
        raise ArgumentTypeError("is empty: give a value, or leave the option out")
    return text
