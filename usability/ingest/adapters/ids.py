"""Conversion of IRIs and account names into valid GAIA ids."""

import re
from hashlib import sha256
from itertools import islice

from usability.ingest.decode import METADATA_ID_LIMIT, STUDENT_ID_LIMIT, can_be_linked, is_id

_SCHEMES = ("https://", "http://", "urn:uuid:")
_NUMBERED = re.compile(r"(?:^|[?&])((?:cm|chapter|page|question|item)?id)=([0-9]{1,20})(?=[?&]|$)")


def item_id(iri: str) -> str:
    """Return the id for an activity or item: its IRI without the scheme if that is valid, else with a digest.

    Teachers read these ids, so the address is kept in front of the digest where possible. A query string may
    contain typed text or identify a person, so only its numeric content ids are kept.
    """
    short = iri
    for scheme in _SCHEMES:
        short = short.removeprefix(scheme)
    if is_id(short, METADATA_ID_LIMIT):
        return short
    digest = sha256(iri.encode()).hexdigest()
    rest, _, fragment = short.partition("#")
    address, _, query = rest.partition("?")
    numbered = islice(_NUMBERED.finditer(query), METADATA_ID_LIMIT)  # any more would not fit in an id
    parts = [address, *("-".join(found.groups()) for found in numbered), fragment]
    readable = "/".join(part.strip("/") for part in parts if part) + ":" + digest[:8]
    return readable if is_id(readable, METADATA_ID_LIMIT) else "iri:" + digest[:32]


def last_part(iri: str) -> str:
    """Return the part of `iri` after the last slash, hash or colon."""
    return iri.rstrip("/").replace("#", "/").rpartition("/")[2].rpartition(":")[2]


def student_id(text: str) -> str:
    """Return `text` if it is a valid student id, otherwise ""."""
    return text if is_id(text, STUDENT_ID_LIMIT) and can_be_linked(text) else ""


def erasure_id_of(name: str) -> str:
    """Return the id under which the record store exports and erases an account's rows, or "" if invalid.

    Unlike `student_id`, this also accepts ids with `.` or `..` segments, which no metric may have.
    """
    return name if is_id(name, STUDENT_ID_LIMIT) else ""
