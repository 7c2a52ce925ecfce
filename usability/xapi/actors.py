"""Validating and identifying agents and groups.

xAPI 1.0.3, part two, section 2.4.2; IEEE 9274.1.1, section 4.2.2.1.
"""

from collections.abc import Iterator
from typing import Any

from usability.xapi import values
from usability.xapi.values import InvalidValue, Place, list_at, object_at

IDENTIFIERS = ("mbox", "mbox_sha1sum", "openid", "account")
_AGENT = ("objectType", "name", *IDENTIFIERS)
_GROUP = (*_AGENT, "member")


def actor(value: Any, loc: Place) -> dict[str, Any]:
    """Validate and return an agent or a group."""
    return (
        group(value, loc)
        if isinstance(value, dict) and value.get("objectType") == "Group"
        else agent(value, loc)
    )


def agent(value: Any, loc: Place) -> dict[str, Any]:
    """Validate and return an agent, which has exactly one identifier."""
    found = object_at(value, loc, _AGENT)
    if found.get("objectType", "Agent") != "Agent":
        raise InvalidValue((*loc, "objectType"), "must be Agent")
    _check_name(found, loc)
    if _check_identifier(found, loc) is None:
        raise InvalidValue(loc, f"needs exactly one of {', '.join(IDENTIFIERS)}")
    return found


def group(value: Any, loc: Place) -> dict[str, Any]:
    """Validate and return a group, which has an identifier, members (all agents) or both."""
    found = object_at(value, loc, _GROUP)
    if found.get("objectType") != "Group":
        raise InvalidValue((*loc, "objectType"), "must be Group")
    _check_name(found, loc)
    members = list_at(found.get("member", []), (*loc, "member"))
    for index, member in enumerate(members):
        agent(member, (*loc, "member", index))
    if _check_identifier(found, loc) is None and not members:
        raise InvalidValue((*loc, "member"), "an anonymous group needs at least one member")
    return found


def authority(value: Any, loc: Place) -> dict[str, Any]:
    """Validate and return an authority: an agent, or an anonymous group of OAuth consumer and user."""
    found = actor(value, loc)
    if found.get("objectType") == "Group" and (identifier_of(found) or len(found.get("member", ())) != 2):
        raise InvalidValue(loc, "must be an agent, or an anonymous group of two agents")
    return found


def _check_name(found: dict[str, Any], loc: Place) -> None:
    if "name" in found:
        values.string(found["name"], (*loc, "name"))


def _check_identifier(found: dict[str, Any], loc: Place) -> str | None:
    """Validate the actor's identifier and return its property name, or None if it has none."""
    present = [name for name in IDENTIFIERS if name in found]
    if len(present) > 1:
        raise InvalidValue(loc, f"needs exactly one of {', '.join(IDENTIFIERS)}")
    if not present:
        return None
    name = present[0]
    place = (*loc, name)
    if name == "mbox":
        values.mbox(found[name], place)
    elif name == "mbox_sha1sum":
        values.sha1(found[name], place)
    elif name == "openid":
        values.irl(found[name], place)
    else:
        account = object_at(found[name], place, ("homePage", "name"), ("homePage", "name"))
        values.irl(account["homePage"], (*place, "homePage"))
        values.string(account["name"], (*place, "name"))
    return name


def identifier_of(found: dict[str, Any]) -> str:
    """Return the string by which agents and groups are compared, or "" for an anonymous group."""
    if "account" in found:
        return f"account {found['account']['homePage']} {found['account']['name']}"
    if "mbox" in found:
        return f"mbox {found['mbox'].lower()}"
    if "mbox_sha1sum" in found:
        return f"mbox_sha1sum {found['mbox_sha1sum'].lower()}"
    return f"openid {found['openid']}" if "openid" in found else ""


def identifiers_of(found: dict[str, Any]) -> Iterator[str]:
    """Yield the actor's own identifier and those of its members."""
    yield from filter(None, (identifier_of(one) for one in (found, *found.get("member", ()))))


def as_ids(found: dict[str, Any]) -> dict[str, Any]:
    """Reduce an actor to its identifier (`format=ids`), or an anonymous group to its members' identifiers."""
    kept = {name: found[name] for name in ("objectType", *IDENTIFIERS) if name in found}
    if found.get("objectType") == "Group" and not identifier_of(found):
        kept["member"] = [as_ids(member) for member in found["member"]]
    return kept


def person(found: dict[str, Any]) -> dict[str, Any]:
    """Return the Person object for an agent, built only from the values in the request.

    Nothing is collected from stored statements, because names and addresses in them would link the pseudonym
    to a real person.
    """
    listed = {name: [found[name]] for name in ("name", *IDENTIFIERS) if name in found}
    return {"objectType": "Person", **listed}


def pseudonym_of(found: dict[str, Any]) -> str:
    """Return an agent's account name, which is the student's pseudonym, or "" if there is none."""
    if found.get("objectType", "Agent") != "Agent" or "account" not in found:
        return ""
    return found["account"]["name"]
