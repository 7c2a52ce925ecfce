"""Small pieces of the sentences a teacher reads: behaviour and numbers, never a feeling."""

import re

from usability.detection.signals import Reason

ADDRESS_SHOWN = 32
_DIGEST = re.compile(r"[0-9a-f-]{24,}([0-9a-f]{8})", re.IGNORECASE)


def on_item(item: str) -> str:
    """Say " on item 8", or nothing where the app names no item."""
    return f" on {named_item(item)}" if item else ""


def named_item(item: str) -> str:
    """Say "item 8", and "item-8" where the id says already what it names."""
    return shortened(item) if item.casefold().startswith("item") else f"item {shortened(item)}"


def named_skill(skill: str) -> str:
    """Say "fractions", and "skill 311" where the id begins with no word."""
    short = shortened(skill)
    return short if short[:1].isalpha() else f"skill {short}"


def shortened(name: str) -> str:
    """Of a UUID or a long address the end, in which those of one app differ. Words stay whole."""
    name = _DIGEST.sub(r"…\1", name)
    parts = name.rstrip("/").split("/")
    if len(name) <= ADDRESS_SHOWN or len(parts) == 1:
        return name
    while len(parts) > 1 and len("/".join(parts)) >= ADDRESS_SHOWN:
        del parts[0]
    return "…/" + "/".join(parts)


def at_skill(skill: str) -> str:
    """Say " at fractions", or nothing where the app names no skill."""
    return f" at {named_skill(skill)}" if skill else ""


def duration(ms: int) -> str:
    """Say "40 s" under two minutes, then whole minutes: "4 min"."""
    seconds = ms // 1000
    return f"{seconds} s" if seconds < 120 else f"{seconds // 60} min"


def hints_opened(count: int) -> str:
    """Say ", 1 hint opened", ", 2 hints opened"; of none nothing, for the app may have no hints."""
    if count == 0:
        return ""
    return f", {count} hint opened" if count == 1 else f", {count} hints opened"


def percent(share: float) -> int:
    """A share of 0..1 in whole per cent."""
    return round(share * 100)


def say(key: str, template: str, **params: str | float) -> Reason:
    """The reason with this key: its English template filled with `params`, which keep a `skill` whole."""
    said = params | {"skill": named_skill(str(params["skill"]))} if "skill" in params else params
    return Reason(key=key, text=template.format(**said), params=params)
