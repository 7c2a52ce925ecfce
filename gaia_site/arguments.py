"""Argument validation and help formatting for management commands."""

from argparse import ArgumentParser, ArgumentTypeError, RawDescriptionHelpFormatter
from textwrap import fill
from urllib.parse import urlsplit

from django.core.management.base import DjangoHelpFormatter

HELP_COLUMNS = 78


class _RawHelpFormatter(DjangoHelpFormatter, RawDescriptionHelpFormatter):
    """Django's help formatter, but preserving line breaks in the description and epilog."""


def add_notes(parser: ArgumentParser, notes: str) -> None:
    """Append `notes` to the help with its line breaks intact. argparse would reflow a list into one paragraph."""
    parser.formatter_class = _RawHelpFormatter
    parser.description = fill(parser.description or "", HELP_COLUMNS, break_on_hyphens=False)
    parser.epilog = notes


def not_empty(text: str) -> str:
    """Reject an empty argument, so that `--app "$APP"` with APP unset does not silently mean every app."""
    if not text:
        raise ArgumentTypeError("is empty: give a value, or leave the option out")
    return text


def api_key(text: str) -> str:
    """Strip white space from a key, and reject one that cannot go into a header. The error does not repeat it."""
    key = not_empty(text.strip())
    if not (key.isascii() and key.isprintable()):
        raise ArgumentTypeError("has a character that no API key has: copy the key again")
    return key


def site_url(text: str) -> str:
    """Reject an address without http(s) and a host. Guessing the scheme could send an API key unencrypted."""
    parts = urlsplit(not_empty(text))
    if parts.scheme not in ("http", "https") or not parts.hostname:
        raise ArgumentTypeError(
            f"expected an address such as https://gaia.example or http://127.0.0.1:8000, found {text!r}"
        )
    return text
