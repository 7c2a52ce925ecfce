"""The restricted alphabet of ids, and the length that each kind of id may have."""

import re
from typing import Any

STUDENT_ID_LIMIT = 50
APP_NAME_LIMIT = 50
TYPE_LIMIT = 100
SESSION_ID_LIMIT = 100
BATCH_ID_LIMIT = 100
METADATA_ID_LIMIT = 100
LINK_RULE = "The id must not be . or .., or contain either between slashes."

_ID = re.compile(r"[A-Za-z0-9._:/-]+")
# Cache of ids that passed validation, keyed by length limit, since most ids recur at once. A set is emptied
# when it is full. Student ids and app names share one set; session ids and items share another.
_KNOWN_LIMIT = 50_000
_known: dict[int, set[str]] = {}


def is_id(text: str, limit: int) -> bool:
    """Return whether `text` is a valid id of at most `limit` characters."""
    known = _known.setdefault(limit, set())
    if text in known:
        return True
    if len(text) > limit or not _ID.fullmatch(text):
        return False
    if len(known) >= _KNOWN_LIMIT:
        known.clear()
    known.add(text)
    return True


def id_rule(limit: int) -> str:
    """Return the message for an id that `is_id` rejects."""
    return f"expected 1 to {limit} characters: ASCII letters, digits and . _ : / -"


def can_be_linked(student_id: str) -> bool:
    """Return whether the id is safe in a URL path, where a browser would resolve `.` and `..` segments."""
    return {".", ".."}.isdisjoint(student_id.split("/"))


def valid_app_name(name: Any) -> str:
    """Return the app name of a rejected metric for the health counts, or "" if it is not a valid name."""
    return name if isinstance(name, str) and is_id(name, APP_NAME_LIMIT) else ""
