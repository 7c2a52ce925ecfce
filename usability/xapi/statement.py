"""Validating the structure of a statement. Anything that the specification does not define is rejected.

See xAPI 1.0.3, part two, sections 2.2 to 2.4; IEEE 9274.1.1, section 4.2.
"""

import re
from typing import Any

from usability.xapi import actors, values
from usability.xapi.activities import activity
from usability.xapi.values import InvalidValue, Place, list_at, object_at
from usability.xapi.versions import Version

VOIDED = "http://adlnet.gov/expapi/verbs/voided"
SIGNATURE = "http://adlnet.gov/expapi/attachments/signature"

_SUBSTATEMENT = ("objectType", "actor", "verb", "object", "result", "context", "timestamp", "attachments")
_STATEMENT = ("id", *_SUBSTATEMENT[1:], "stored", "authority", "version")
_CONTEXT = (
    *("registration", "instructor", "team", "contextActivities", "revision", "platform", "language"),
    *("statement", "extensions"),
)
_CONTEXT_2 = (*_CONTEXT, "contextAgents", "contextGroups")
CONTEXT_ACTIVITIES = ("parent", "grouping", "category", "other")
_ATTACHMENT = ("usageType", "display", "description", "contentType", "length", "sha2", "fileUrl")
_VERSION_1 = re.compile(r"1\.0(?:\.\d+)?")
_VERSION_2 = re.compile(r"(?:1\.0|2\.0)(?:\.\d+)?")


def statement(value: Any, loc: Place, version: Version) -> dict[str, Any]:
    """Validate and return a statement sent by a client. Raises `InvalidValue`."""
    found = object_at(value, loc, _STATEMENT, ("actor", "verb", "object"))
    if "id" in found:
        values.uuid(found["id"], (*loc, "id"))
    if "stored" in found:
        values.moment(found["stored"], (*loc, "stored"))
    if "authority" in found:
        actors.authority(found["authority"], (*loc, "authority"))
    if "version" in found:
        _version(found["version"], (*loc, "version"), version)
    _check_common(found, loc, version, is_inner=False)
    if found["verb"]["id"] == VOIDED and found["object"].get("objectType") != "StatementRef":
        raise InvalidValue((*loc, "object", "objectType"), "must be StatementRef when the verb is voided")
    return found


def _check_common(found: dict[str, Any], loc: Place, version: Version, *, is_inner: bool) -> None:
    """Validate the properties that statements and substatements have in common."""
    actors.actor(found["actor"], (*loc, "actor"))
    _verb(found["verb"], (*loc, "verb"))
    _object(found["object"], (*loc, "object"), version, is_inner=is_inner)
    if "result" in found:
        _result(found["result"], (*loc, "result"))
    if "context" in found:
        is_activity = found["object"].get("objectType", "Activity") == "Activity"
        _context(found["context"], (*loc, "context"), version, is_activity=is_activity)
    if "timestamp" in found:
        values.moment(found["timestamp"], (*loc, "timestamp"))
    if "attachments" in found:
        for index, attachment in enumerate(list_at(found["attachments"], (*loc, "attachments"))):
            _attachment(attachment, (*loc, "attachments", index))


def _version(value: Any, loc: Place, version: Version) -> None:
    pattern = _VERSION_1 if version is Version.V1 else _VERSION_2
    if not pattern.fullmatch(values.string(value, loc)):
        raise InvalidValue(loc, f"must be a supported xAPI version, such as {version.value}")


def _verb(value: Any, loc: Place) -> None:
    found = object_at(value, loc, ("id", "display"), ("id",))
    values.iri(found["id"], (*loc, "id"))
    if "display" in found:
        values.language_map(found["display"], (*loc, "display"))


def _object(value: Any, loc: Place, version: Version, *, is_inner: bool) -> None:
    kind = value.get("objectType", "Activity") if isinstance(value, dict) else "Activity"
    match kind:
        case "Activity":
            activity(value, loc)
        case "Agent" | "Group":
            actors.actor(value, loc)
        case "StatementRef":
            statement_ref(value, loc)
        case "SubStatement" if not is_inner:
            _check_common(
                object_at(value, loc, _SUBSTATEMENT, ("actor", "verb", "object")), loc, version, is_inner=True
            )
        case _:
            inner = "" if is_inner else ", SubStatement"
            raise InvalidValue(
                (*loc, "objectType"), f"must be one of Activity, Agent, Group, StatementRef{inner}"
            )


def statement_ref(value: Any, loc: Place) -> None:
    """Validate a reference to another statement."""
    found = object_at(value, loc, ("objectType", "id"), ("objectType", "id"))
    if found["objectType"] != "StatementRef":
        raise InvalidValue((*loc, "objectType"), "must be StatementRef")
    values.uuid(found["id"], (*loc, "id"))


def _result(value: Any, loc: Place) -> None:
    known = ("score", "success", "completion", "response", "duration", "extensions")
    found = object_at(value, loc, known)
    if "score" in found:
        _score(found["score"], (*loc, "score"))
    for name in ("success", "completion"):
        if name in found:
            values.boolean(found[name], (*loc, name))
    if "response" in found:
        values.string(found["response"], (*loc, "response"))
    if "duration" in found:
        values.duration_s(found["duration"], (*loc, "duration"))
    if "extensions" in found:
        values.extensions(found["extensions"], (*loc, "extensions"))


def _score(value: Any, loc: Place) -> None:
    found = object_at(value, loc, ("scaled", "raw", "min", "max"))
    scores = {name: values.number(inner, (*loc, name)) for name, inner in found.items()}
    if not -1 <= scores.get("scaled", 0) <= 1:
        raise InvalidValue((*loc, "scaled"), "must lie between -1 and 1")
    least, most = scores.get("min", float("-inf")), scores.get("max", float("inf"))
    if "min" in scores and "max" in scores and least >= most:
        raise InvalidValue((*loc, "max"), "must be greater than min")
    if not least <= scores.get("raw", least if "min" in scores else most) <= most:
        raise InvalidValue((*loc, "raw"), "must lie between min and max")


def _context(value: Any, loc: Place, version: Version, *, is_activity: bool) -> None:
    found = object_at(value, loc, _CONTEXT if version is Version.V1 else _CONTEXT_2)
    if "registration" in found:
        values.uuid(found["registration"], (*loc, "registration"))
    if "instructor" in found:
        actors.actor(found["instructor"], (*loc, "instructor"))
    if "team" in found:
        actors.group(found["team"], (*loc, "team"))
    if "contextActivities" in found:
        _context_activities(found["contextActivities"], (*loc, "contextActivities"))
    for name in ("revision", "platform"):
        if name in found:
            values.string(found[name], (*loc, name))
            if not is_activity:
                raise InvalidValue((*loc, name), "allowed only if the object is an activity")
    if "language" in found:
        values.language(found["language"], (*loc, "language"))
    if "statement" in found:
        statement_ref(found["statement"], (*loc, "statement"))
    if "extensions" in found:
        values.extensions(found["extensions"], (*loc, "extensions"))
    _context_actors(found, loc, "contextAgents", "agent")
    _context_actors(found, loc, "contextGroups", "group")


def _context_activities(value: Any, loc: Place) -> None:
    found = object_at(value, loc, CONTEXT_ACTIVITIES)
    for name, inner in found.items():
        if isinstance(inner, list):
            for index, item in enumerate(inner):
                activity(item, (*loc, name, index))
        else:
            activity(inner, (*loc, name))


def _context_actors(context: dict[str, Any], loc: Place, name: str, inner: str) -> None:
    """Validate `contextAgents` or `contextGroups`, including their `relevantTypes` (xAPI 2.0)."""
    if name not in context:
        return
    for index, entry in enumerate(list_at(context[name], (*loc, name))):
        place = (*loc, name, index)
        found = object_at(entry, place, ("objectType", inner, "relevantTypes"), ("objectType", inner))
        kind = f"context{inner.title()}"
        if found["objectType"] != kind:
            raise InvalidValue((*place, "objectType"), f"must be {kind}")
        (actors.agent if inner == "agent" else actors.group)(found[inner], (*place, inner))
        if "relevantTypes" in found:
            types = list_at(found["relevantTypes"], (*place, "relevantTypes"))
            if not types:
                raise InvalidValue((*place, "relevantTypes"), "must not be empty")
            for number, one_type in enumerate(types):
                values.iri(one_type, (*place, "relevantTypes", number))


def _attachment(value: Any, loc: Place) -> None:
    found = object_at(value, loc, _ATTACHMENT, ("usageType", "display", "contentType", "length", "sha2"))
    values.iri(found["usageType"], (*loc, "usageType"))
    values.language_map(found["display"], (*loc, "display"))
    if "description" in found:
        values.language_map(found["description"], (*loc, "description"))
    values.media_type(found["contentType"], (*loc, "contentType"))
    length = found["length"]
    if isinstance(length, bool) or not isinstance(length, int) or length < 0:
        raise InvalidValue((*loc, "length"), "must be a number of bytes")
    values.sha2(found["sha2"], (*loc, "sha2"))
    if "fileUrl" in found:
        values.irl(found["fileUrl"], (*loc, "fileUrl"))


def attachments_of(found: dict[str, Any]) -> list[dict[str, Any]]:
    """Return the attachments that a statement declares, including those of its substatement."""
    inner = found["object"] if found["object"].get("objectType") == "SubStatement" else {}
    return [*found.get("attachments", ()), *inner.get("attachments", ())]
