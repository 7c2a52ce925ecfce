"""Foreign ids as ids of ours."""

from __future__ import annotations

import re
from hashlib import sha256
from itertools import islice

from usability.ingest.decode import METADATA_ID_LIMIT, STUDENT_ID_LIMIT, can_be_linked, is_id

_SCHEMES = ("https://", "http://", "urn:uuid:")
_NUMBERED = re.compile(r"(?:^|[?&])((?:cm|chapter|page|question|item)?id)=([0-9]{1,20})(?=[?&]|$)")


def item_id(iri: str) -> str:
    """An activity or an item by its IRI: without the scheme where that is an id, else with a digest of it.

    Teachers read it, so the address stays before the digest where it can. A query may hold what somebody typed,
    or who that was: of it only the numbers of content stay.
    """
    short = iri
    for scheme in _SCHEMES:
        short = short.removeprefix(scheme)
    if is_id(short, METADATA_ID_LIMIT):
        return short
    digest = sha256(iri.encode()).hexdigest()
    rest, _, fragment = short.partition("#")
    address, _, query = rest.partition("?")
    numbered = islice(_NUMBERED.finditer(query), METADATA_ID_LIMIT)  # so many are no id any more
    parts = [address, *("-".join(found.groups()) for found in numbered), fragment]
    readable = "/".join(part.strip("/") for part in parts if part) + ":" + digest[:8]
    return readable if is_id(readable, METADATA_ID_LIMIT) else "iri:" + digest[:32]


def last_part(iri: str) -> str:
    """What stands behind the last slash, hash or colon of an IRI."""
    return iri.rstrip("/").replace("#", "/").rpartition("/")[2].rpartition(":")[2]


def student_id(text: str) -> str:
    """A pseudonym; "" where it is none."""
    return text if is_id(text, STUDENT_ID_LIMIT) and can_be_linked(text) else ""


def kept_under(name: str) -> str:
    """By what the record store exports and erases an account's rows: any id, also one that no metric may have; else ""."""
    return name if is_id(name, STUDENT_ID_LIMIT) else ""
