"""Validating activities and their definitions, and merging two definitions of one activity.

xAPI 1.0.3, part two, section 2.4.4; IEEE 9274.1.1, section 4.2.2.3.
"""

from typing import Any

from usability.xapi import values
from usability.xapi.values import InvalidValue, Place, list_at, object_at

# The interaction types, each with the component lists that it may have.
COMPONENTS: dict[str, tuple[str, ...]] = {
    "true-false": (),
    "choice": ("choices",),
    "fill-in": (),
    "long-fill-in": (),
    "matching": ("source", "target"),
    "performance": ("steps",),
    "sequencing": ("choices",),
    "likert": ("scale",),
    "numeric": (),
    "other": (),
}
_LISTS = ("choices", "scale", "source", "target", "steps")
_MAPS = ("name", "description")
_DEFINITION = (
    *("name", "description", "type", "moreInfo", "extensions", "interactionType", "correctResponsesPattern"),
    *_LISTS,
)


def activity(value: Any, loc: Place) -> dict[str, Any]:
    """Validate and return an activity, which has an id and optionally a definition."""
    found = object_at(value, loc, ("objectType", "id", "definition"), ("id",))
    if found.get("objectType", "Activity") != "Activity":
        raise InvalidValue((*loc, "objectType"), "must be Activity")
    values.iri(found["id"], (*loc, "id"))
    if "definition" in found:
        definition(found["definition"], (*loc, "definition"))
    return found


def definition(value: Any, loc: Place) -> dict[str, Any]:
    """Validate and return an activity definition."""
    found = object_at(value, loc, _DEFINITION)
    for name in _MAPS:
        if name in found:
            values.language_map(found[name], (*loc, name))
    if "type" in found:
        values.iri(found["type"], (*loc, "type"))
    if "moreInfo" in found:
        values.irl(found["moreInfo"], (*loc, "moreInfo"))
    if "extensions" in found:
        values.extensions(found["extensions"], (*loc, "extensions"))
    _check_interaction(found, loc)
    return found


def _check_interaction(found: dict[str, Any], loc: Place) -> None:
    """Validate the interaction properties of a definition, which describe a question."""
    kind = found.get("interactionType")
    if kind is not None and (not isinstance(kind, str) or kind not in COMPONENTS):
        raise InvalidValue((*loc, "interactionType"), f"must be one of {', '.join(COMPONENTS)}")
    if "correctResponsesPattern" in found:
        place = (*loc, "correctResponsesPattern")
        for index, pattern in enumerate(list_at(found["correctResponsesPattern"], place)):
            values.string(pattern, (*place, index))
    allowed = COMPONENTS.get(kind or "", ())
    for name in _LISTS:
        if name in found:
            if name not in allowed:
                raise InvalidValue((*loc, name), "not allowed for this interactionType")
            _check_components(found[name], (*loc, name))
    if kind is None and "correctResponsesPattern" in found:
        raise InvalidValue((*loc, "interactionType"), "required when correctResponsesPattern is given")


def _check_components(value: Any, loc: Place) -> None:
    seen: set[str] = set()
    for index, component in enumerate(list_at(value, loc)):
        place = (*loc, index)
        found = object_at(component, place, ("id", "description"), ("id",))
        name = values.string(found["id"], (*place, "id"))
        if not name or name in seen:
            raise InvalidValue((*place, "id"), "must be a non-empty string that is unique in this list")
        seen.add(name)
        if "description" in found:
            values.language_map(found["description"], (*place, "description"))


def merge_definition(known: dict[str, Any], newer: dict[str, Any]) -> None:
    """Merge the definition `newer` into `known` in place.

    Newer properties replace older ones, while language maps and extensions are merged key by key. `known`
    must have started as an empty dict, because its nested maps are modified.
    """
    for name, value in newer.items():
        if name in (*_MAPS, "extensions"):
            known.setdefault(name, {}).update(value)
        else:
            known[name] = value
