"""The response formats of a statement: `exact` (as stored), `canonical` and `ids`.

See xAPI 1.0.3, part three, section 2.1.3 (format), and part two, section 4.2 (language maps).
"""

from collections.abc import Mapping
from typing import Any

from usability.xapi.actors import as_ids
from usability.xapi.statement import CONTEXT_ACTIVITIES

FORMATS = ("ids", "exact", "canonical")
LANGUAGES_LIMIT = 10
TAG_LIMIT = 35
"""The maximum length of a requested language tag. All tags in use fit (RFC 5646, section 4.4.1)."""


def normalise(statement: dict[str, Any]) -> dict[str, Any]:
    """Return a copy of the statement in its stored form, where context activities are always lists."""
    whole = dict(statement)
    if whole["object"].get("objectType") == "SubStatement":
        whole["object"] = normalise(whole["object"])
    context_activities = whole.get("context", {}).get("contextActivities")
    if context_activities:
        listed = {
            name: inner if isinstance(inner, list) else [inner] for name, inner in context_activities.items()
        }
        whole["context"] = whole["context"] | {"contextActivities": listed}
    return whole


def ids_only(statement: dict[str, Any]) -> dict[str, Any]:
    """Return the statement with its agents, groups, activities and verbs reduced to their identifiers."""
    reduced = dict(statement)
    reduced["actor"] = as_ids(statement["actor"])
    reduced["verb"] = {"id": statement["verb"]["id"]}
    found = statement["object"]
    match found.get("objectType", "Activity"):
        case "Activity":
            reduced["object"] = _activity_ids(found)
        case "Agent" | "Group":
            reduced["object"] = as_ids(found)
        case "SubStatement":
            reduced["object"] = ids_only(found)
    if "authority" in reduced:
        reduced["authority"] = as_ids(reduced["authority"])
    if "context" in reduced:
        reduced["context"] = _context_ids(reduced["context"])
    return reduced


def _activity_ids(found: dict[str, Any]) -> dict[str, Any]:
    return {"id": found["id"]}


def _context_ids(context: dict[str, Any]) -> dict[str, Any]:
    reduced = dict(context)
    for name in ("instructor", "team"):
        if name in reduced:
            reduced[name] = as_ids(reduced[name])
    if "contextActivities" in reduced:
        context_activities = reduced["contextActivities"]
        reduced["contextActivities"] = {
            name: [_activity_ids(one) for one in context_activities[name]] for name in context_activities
        }
    for name, inner in (("contextAgents", "agent"), ("contextGroups", "group")):
        if name in reduced:
            reduced[name] = [one | {inner: as_ids(one[inner])} for one in reduced[name]]
    return reduced


def canonical(
    statement: dict[str, Any], definitions: Mapping[str, dict[str, Any]], languages: list[str]
) -> dict[str, Any]:
    """Return the statement with the store's `definitions`, and only the best entry of each language map."""
    whole = dict(statement)
    if "display" in whole["verb"]:
        whole["verb"] = whole["verb"] | {"display": _best_language_entry(whole["verb"]["display"], languages)}
    found = whole["object"]
    match found.get("objectType", "Activity"):
        case "Activity":
            whole["object"] = _activity(found, definitions, languages)
        case "SubStatement":
            whole["object"] = canonical(found, definitions, languages)
    context_activities = whole.get("context", {}).get("contextActivities", {})
    if context_activities:
        listed = {
            name: [_activity(one, definitions, languages) for one in context_activities[name]]
            for name in CONTEXT_ACTIVITIES
            if name in context_activities
        }
        whole["context"] = whole["context"] | {"contextActivities": listed}
    if "attachments" in whole:
        whole["attachments"] = [
            _in_one_language(one, ("display", "description"), languages) for one in whole["attachments"]
        ]
    return whole


def _activity(
    found: dict[str, Any], definitions: Mapping[str, dict[str, Any]], languages: list[str]
) -> dict[str, Any]:
    known = definitions.get(found["id"]) or found.get("definition")
    return found if known is None else found | {"definition": canonical_definition(known, languages)}


def canonical_definition(known: dict[str, Any], languages: list[str]) -> dict[str, Any]:
    """Return the definition with each language map reduced to its best entry."""
    form = _in_one_language(known, ("name", "description"), languages)
    for name in ("choices", "scale", "source", "target", "steps"):
        if name in form:
            form[name] = [_in_one_language(one, ("description",), languages) for one in form[name]]
    return form


def _in_one_language(found: dict[str, Any], names: tuple[str, ...], languages: list[str]) -> dict[str, Any]:
    return found | {name: _best_language_entry(found[name], languages) for name in names if name in found}


def _best_language_entry(language_map: dict[str, str], languages: list[str]) -> dict[str, str]:
    """Return the entry that best matches `languages` (RFC 4647, section 3.4), or else the first entry."""
    by_tag = {tag.lower(): tag for tag in language_map}
    for wanted in languages:
        prefix = wanted
        while prefix:
            near = by_tag.get(prefix) or next((by_tag[t] for t in by_tag if t.startswith(prefix + "-")), None)
            if near is not None:
                return {near: language_map[near]}
            prefix = prefix.rpartition("-")[0]
    return dict(list(language_map.items())[:1])


def languages_of(header: str) -> list[str]:
    """Return up to `LANGUAGES_LIMIT` lower-case tags from an Accept-Language header, best first.

    The limit matters because every prefix of every tag is compared with every language map on a page.
    """
    weighed: list[tuple[float, int, str]] = []
    for place, entry in enumerate(header[:1_000].split(",")):
        tag, _, weight = entry.strip().partition(";")
        try:
            quality = float(weight.strip().removeprefix("q=") or 1) if weight else 1.0
        except ValueError:
            quality = 0.0
        if 0 < len(tag.strip()) <= TAG_LIMIT and quality > 0:
            weighed.append((-quality, place, tag.strip().lower()))
    return [tag for _, _, tag in sorted(weighed) if tag != "*"][:LANGUAGES_LIMIT]
