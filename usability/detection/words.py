"""Fragments of the sentences that teachers read. They describe behaviour and numbers, never feelings."""

import re
from math import ceil

from usability.detection.signals import Reason

PATH_CHARS_MAX = 32
_DIGEST = re.compile(r"[0-9a-f-]{24,}([0-9a-f]{8})", re.IGNORECASE)


def on_item(item: str) -> str:
    """Return " on item 8", or "" if the app names no item."""
    return f" on {named_item(item)}" if item else ""


def named_item(item: str) -> str:
    """Return "item 8", or just the id if it already starts with "item", as in "item-8"."""
    return shortened(item) if item.casefold().startswith("item") else f"item {shortened(item)}"


def named_skill(skill: str) -> str:
    """Return "fractions", or "skill 311" if the id does not start with a letter."""
    short = shortened(skill)
    return short if short[:1].isalpha() else f"skill {short}"


def shortened(name: str) -> str:
    """Shorten a UUID or a long path to its end, where one app's ids differ. Path segments are never split."""
    name = _DIGEST.sub(r"…\1", name)
    parts = name.rstrip("/").split("/")
    if len(name) <= PATH_CHARS_MAX or len(parts) == 1:
        return name
    while len(parts) > 1 and len("/".join(parts)) >= PATH_CHARS_MAX:
        del parts[0]
    return "…/" + "/".join(parts)


def at_skill(skill: str) -> str:
    """Return " at fractions", or "" if the app names no skill."""
    return f" at {named_skill(skill)}" if skill else ""


def duration(ms: int) -> str:
    """Return "40 s" below two minutes, and whole minutes such as "4 min" from then on."""
    seconds = ms // 1000
    return f"{seconds} s" if seconds < 120 else f"{seconds // 60} min"


def duration_at_most(ms: int) -> str:
    """Return a `duration` that is rounded up, for a sentence that states an upper bound."""
    unit_ms = 1000 if ms < 120_000 else 60_000
    return duration(ceil(ms / unit_ms) * unit_ms)


def hints_opened(count: int) -> str:
    """Return ", 1 hint opened" or ", 2 hints opened", but "" for none, since the app may have no hints."""
    if count == 0:
        return ""
    return f", {count} hint opened" if count == 1 else f", {count} hints opened"


def percent(share: float) -> int:
    """Convert a share from 0 to 1 into a whole percentage."""
    return round(share * 100)


def say(key: str, template: str, **params: str | float) -> Reason:
    """Build a `Reason` from an English template. A `skill` is shortened in the text but not in `params`."""
    shown_params = params | {"skill": named_skill(str(params["skill"]))} if "skill" in params else params
    return Reason(key=key, text=template.format(**shown_params), params=params)
