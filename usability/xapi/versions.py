"""xAPI version negotiation (xAPI 1.0.3, part three, section 3.3; IEEE 9274.1.1, section 4.1.3).

A response names the latest supported patch of the requested version. A request with a missing or unsupported
version is rejected. That response names the version that the caller last used, because 1.0 and 2.0 clients
each expect their own version there.
"""

import re
from collections import OrderedDict
from enum import Enum

HEADER = "X-Experience-API-Version"
CALLERS_REMEMBERED = 10_000

_VERSION_PATTERN = re.compile(r"(1|2)\.0(?:\.\d{1,3})?")


class Version(Enum):
    """The two supported major versions, each with its latest patch as the value."""

    V1 = "1.0.3"
    V2 = "2.0.0"


SUPPORTED = ("1.0.0", "1.0.1", "1.0.2", "1.0.3", "2.0.0")

_last: OrderedDict[str, Version] = OrderedDict()


def parse_version(text: str | None) -> Version | None:
    """Return the version that a header value requests, or None if it is missing or unsupported."""
    found = _VERSION_PATTERN.fullmatch(text or "")
    if found is None:
        return None
    return Version.V1 if found[1] == "1" else Version.V2


def remember(caller: str, version: Version) -> None:
    """Record the version that a caller used, in a per-process LRU cache."""
    _last[caller] = version
    _last.move_to_end(caller)
    while len(_last) > CALLERS_REMEMBERED:
        _last.popitem(last=False)


def last_of(caller: str) -> Version:
    """Return the version that a caller last used. The default is 1.0.3, which most clients use."""
    return _last.get(caller, Version.V1)
