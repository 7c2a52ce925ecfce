"""Deciding whether a resent statement equals the stored one, by a digest of its canonical form.

The canonical form ignores:

- what the store sets itself (id, stored, authority, version);
- what may differ without making it another statement (activity definitions, verb displays);
- the order of unordered lists (members, context activities);
- the case of UUIDs;
- the part of a duration beyond hundredths of a second.

The timestamp is compared separately, because the store sets it if the client omits it. See xAPI 1.0.3, part
two, section 2.3.1; IEEE 9274.1.1, sections 4.2.6 and 4.2.7.
"""

from hashlib import sha256
from typing import Any

import msgspec

from usability.xapi import values
from usability.xapi.actors import identifier_of
from usability.xapi.statement import CONTEXT_ACTIVITIES

_encode = msgspec.json.Encoder(order="deterministic").encode

_SET_BY_THE_STORE = frozenset({"id", "stored", "authority", "version", "timestamp"})


def digest(statement: dict[str, Any]) -> bytes:
    """Return the SHA-256 of the statement's canonical form, which equal statements share."""
    return sha256(_encode(_canonical_form(statement))).digest()


def _canonical_form(statement: dict[str, Any]) -> dict[str, Any]:
    form = {name: inner for name, inner in statement.items() if name not in _SET_BY_THE_STORE}
    form["actor"] = _actor(statement["actor"])
    form["verb"] = statement["verb"]["id"]
    form["object"] = _object(statement["object"])
    if "context" in form:
        form["context"] = _context(form["context"])
    if "duration" in form.get("result", {}):
        seconds = values.duration_s(form["result"]["duration"], ())
        form["result"] = form["result"] | {"duration": int(seconds * 100 + 1e-6)}
    return form


def _object(found: dict[str, Any]) -> dict[str, Any]:
    match found.get("objectType", "Activity"):
        case "Activity":
            return {"objectType": "Activity", "id": found["id"]}
        case "Agent" | "Group":
            return _actor(found)
        case "SubStatement":
            inner = _canonical_form(found)
            if "timestamp" in found:
                inner["timestamp"] = values.moment_text(values.moment(found["timestamp"], ()))
            return inner
        case _:
            return found | {"id": found["id"].lower()}


def _actor(found: dict[str, Any]) -> dict[str, Any]:
    form = found | {"objectType": found.get("objectType", "Agent")}
    if "member" in form:
        form["member"] = sorted((_actor(member) for member in form["member"]), key=identifier_of)
    return form


def _context(found: dict[str, Any]) -> dict[str, Any]:
    form = dict(found)
    context_activities = form.get("contextActivities", {})
    form["contextActivities"] = {
        name: sorted(one["id"] for one in (inner if isinstance(inner, list) else [inner]))
        for name in CONTEXT_ACTIVITIES
        if (inner := context_activities.get(name))
    }
    for name in ("instructor", "team"):
        if name in form:
            form[name] = _actor(form[name])
    for name, inner in (("contextAgents", "agent"), ("contextGroups", "group")):
        if name in form:
            form[name] = [one | {inner: _actor(one[inner])} for one in form[name]]
    if "registration" in form:
        form["registration"] = form["registration"].lower()
    if "statement" in form:
        form["statement"] = _object(form["statement"])
    return form
