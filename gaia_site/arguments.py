"""What the commands of `manage.py` ask of their arguments."""

from argparse import ArgumentTypeError


def not_empty(text: str) -> str:
    """For an option whose absence means something: `--app "$APP"` without such a variable is not "every app"."""
    if not text:
        raise ArgumentTypeError("is empty: give a value, or leave the option out")
    return text
