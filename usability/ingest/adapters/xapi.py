"""Translation of an xAPI statement into one metric, or the reason why it yields none.

A verb is identified by the last part of its IRI, whichever vocabulary it comes from. `result.response`,
names and descriptions are never read. Of the extensions, only `_PLACE_IN_SET` is, and its value is not kept.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any
from urllib.parse import urlsplit

from usability.detection.kinds import WITHIN_ITEM
from usability.ingest.adapters.ids import item_id, last_part, student_id
from usability.ingest.decode import APP_NAME_LIMIT, NUMBER_LIMIT, is_id
from usability.xapi import values

type Metric = dict[str, Any]


@dataclass(frozen=True, slots=True)
class LeftOut:
    """Why a statement or event yields no metric: a reason code and a message."""

    reason: str
    msg: str


# Verbs for work on an item. They yield an answer if the result says whether it was right.
ANSWERS = frozenset({"answered", "responded"})
# Verbs that give the outcome of a whole unit without needing a result.
PASSES = frozenset({"passed", "mastered"})
HINTS = frozenset({"hinted", "requested-hint", "viewed-hint", "used-hint", "hint"})
HELP = frozenset({"requested-help", "asked-for-help", "requested-assistance"})
FOCUS = frozenset({"initialized", "launched", "resumed"})
NAVIGATION = frozenset({"experienced", "viewed", "accessed", "visited", "navigated-to"})
# A player also sends "paused" when a video ends, which would open it again after its completion.
PLAYBACK = frozenset({"played", "seeked"})

RIGHT_FROM_PERCENT = 80
"""The score from which work without a verdict counts as right: the usual criterion of mastery learning.

A task of ten blanks is one answer, so demanding full marks would report a pupil with 9 of 10 as struggling.
"""

_SKILL_TYPES = frozenset({"objective", "skill", "competency"})
# The extension in which H5P gives the number of the question or slide.
_PLACE_IN_SET = "http://id.tincanapi.com/extension/ending-point"


def metric_of(statement: dict[str, Any], *, app_name: str) -> Metric | LeftOut:
    """Translate a validated statement. `app_name` is the app that the API key is bound to, or ""."""
    verb = last_part(statement["verb"]["id"]).lower().replace("_", "-")
    translator = _TRANSLATORS.get(verb)
    if translator is None:
        return LeftOut("unknown_verb", "detection does not use this verb")
    if statement["object"].get("objectType", "Activity") != "Activity":
        return LeftOut("no_activity", "the object is not an Activity")
    learner = _student_id_of(statement["actor"])
    if not learner:
        return LeftOut("no_pseudonym", "the actor must be an Agent whose account.name is a valid student id")
    parts = translator(statement)
    if isinstance(parts, LeftOut):
        return parts
    metric_type, value, metadata = parts
    return {
        "student_id": learner,
        "app_name": app_name or _app_of(statement),
        "metric_type": metric_type,
        "metric_value": value,
        "timestamp": statement.get("timestamp"),
        "session_id": statement.get("context", {}).get("registration"),
        "metadata": _item_and_skill(statement) | metadata,
    }


def is_good_enough(score: float, most: float) -> bool:
    """Return whether `score` out of `most` counts as a right answer."""
    return round(100 * score, 6) >= round(RIGHT_FROM_PERCENT * most, 6)  # 100 * 9.2 is just under 920


type MetricParts = tuple[str, float, dict[str, Any]]


def _answer(statement: dict[str, Any]) -> MetricParts | LeftOut:
    result = statement.get("result", {})
    is_right = _is_right(result)
    if is_right is None:
        return LeftOut("no_success", "an answer needs result.success or a score that shows if it was right")
    metadata: dict[str, Any] = {"correct": is_right}
    if "duration" in result:
        metadata["duration_ms"] = min(NUMBER_LIMIT, round(values.duration_s(result["duration"], ()) * 1000))
    return "answer", float(is_right), metadata


def _answer_or_total(statement: dict[str, Any]) -> MetricParts | LeftOut:
    """Translate one of `ANSWERS`. An H5P Summary follows its answers with their total, under the same verb."""
    is_question = "interactionType" in statement["object"].get("definition", {})
    is_total = not is_question and _is_from_h5p(statement, "Summary")
    return _completion(statement) if is_total else _answer(statement)


def _attempt(statement: dict[str, Any]) -> MetricParts | LeftOut:
    """Translate "attempted", which is an answer only if `result.success` is set.

    Courses also send this verb when they start, sometimes with the score so far. H5P sends it when a set shows
    its next question. A task without a parent and a set's first question send it when the page has loaded, even if
    they are far down that page.
    """
    if "success" in statement.get("result", {}):
        return _answer(statement)
    context = statement.get("context", {})
    is_first = context.get("extensions", {}).get(_PLACE_IN_SET) == 1
    if _is_from_h5p(statement) and context["contextActivities"].get("parent") and not is_first:
        return "navigation", 1.0, {}
    return LeftOut("no_success", "this verb counts as an answer only with result.success")


def _completion(statement: dict[str, Any]) -> MetricParts:
    """Translate "completed", which means that all the content was attempted, successfully or not.

    An H5P Column repeats it after every further answer, so it needs full marks: the tasks that are already right
    would otherwise end each run of wrong answers on the last one.
    """
    result = statement.get("result", {})
    is_right = _is_right(result)
    if is_right and _is_from_h5p(statement, "Column"):
        score = result.get("score", {})
        is_right = score.get("raw", 0) >= score.get("max", 0)
    return "completion", 1.0, {} if is_right is None else {"correct": is_right}


def _slide(statement: dict[str, Any]) -> MetricParts | LeftOut:
    """Translate "progressed", which is all that an H5P Course Presentation sends for a new slide.

    Other content, such as a Question Set, also sends it after its completion, and would then look open again.
    """
    if not _is_from_h5p(statement, "CoursePresentation"):
        return LeftOut("unknown_verb", "detection uses this verb only from an H5P Course Presentation")
    return "navigation", 1.0, {}


def _interaction(statement: dict[str, Any]) -> MetricParts:
    """Translate "interacted". H5P sends it when a part is done, with no keys before it, so it must not end a pause.

    Nor may an answer without a duration be timed from it, as it is from other navigation. From other content it is
    a click.
    """
    return ("navigation", 1.0, {"element": WITHIN_ITEM}) if _is_from_h5p(statement) else ("click", 1.0, {})


def _is_right(result: dict[str, Any]) -> bool | None:
    """Return `success` if present, else whether the score is good enough, or None if there is neither."""
    if "success" in result:
        return result["success"]
    score = result.get("score", {})
    if "raw" in score and score.get("max", 0) > 0:
        return is_good_enough(score["raw"], score["max"])
    return is_good_enough(score["scaled"], 1) if "scaled" in score else None


def _constant_metric(metric_type: str, **metadata: Any) -> Callable[[dict[str, Any]], MetricParts]:
    return lambda _statement: (metric_type, 1.0, dict(metadata))


_TRANSLATORS: dict[str, Callable[[dict[str, Any]], MetricParts | LeftOut]] = {
    **dict.fromkeys(ANSWERS, _answer_or_total),
    "attempted": _attempt,
    "completed": _completion,
    **dict.fromkeys(PASSES, _constant_metric("completion")),
    "failed": _constant_metric("completion", correct=False),
    **dict.fromkeys(HINTS, _constant_metric("hint")),
    **dict.fromkeys(HELP, _constant_metric("help_request")),
    **dict.fromkeys(FOCUS, _constant_metric("focus")),
    # Not "terminated": it also follows finished work, and the student would be reported as away.
    "suspended": _constant_metric("blur"),
    **dict.fromkeys(NAVIGATION | PLAYBACK, _constant_metric("navigation")),
    "progressed": _slide,
    "interacted": _interaction,
}


def _student_id_of(actor: dict[str, Any]) -> str:
    """Return the actor's account name as the student id, or "".

    An email address, its hash or an OpenID could identify a person, so none of them is accepted as a
    pseudonym.
    """
    if actor.get("objectType", "Agent") != "Agent" or "account" not in actor:
        return ""
    return student_id(actor["account"]["name"])


def _app_of(statement: dict[str, Any]) -> str:
    """Return the app name to use if the API key has none: the platform, else the activity's host."""
    platform = statement.get("context", {}).get("platform", "")
    if platform and is_id(platform, APP_NAME_LIMIT):
        return platform
    try:
        host = urlsplit(statement["object"]["id"]).hostname or ""
    except ValueError:  # an IRI may contain brackets that are invalid in a URL
        host = ""
    return host if host and is_id(host, APP_NAME_LIMIT) else "xapi"


def _item_and_skill(statement: dict[str, Any]) -> dict[str, str]:
    """Return the item and skill. The skill is an objective in the context, or else the item's parent."""
    found = {"item": item_id(statement["object"]["id"])}
    context_activities = statement.get("context", {}).get("contextActivities", {})
    related = [
        one
        for name in ("parent", "grouping", "category", "other")
        for one in _as_list(context_activities.get(name))
    ]
    skills = [one for one in related if _type_of(one) in _SKILL_TYPES]
    # An attempt belongs to one student and ends with the quiz, so as a skill it would never accumulate tries.
    parents = [one for one in _as_list(context_activities.get("parent")) if _type_of(one) != "attempt"]
    nearest = [*skills, *parents]
    if nearest:
        found["skill"] = item_id(nearest[0]["id"])
    return found


def _is_from_h5p(statement: dict[str, Any], content_type: str = "") -> bool:
    """Return whether this H5P content type, or any, sent the statement. H5P names its library as a category."""
    categories = _as_list(statement.get("context", {}).get("contextActivities", {}).get("category"))
    library = f"H5P.{content_type}-" if content_type else ""
    return any(one["id"].startswith(f"http://h5p.org/libraries/{library}") for one in categories)


def _type_of(activity: dict[str, Any]) -> str:
    return last_part(activity.get("definition", {}).get("type", ""))


def _as_list(inner: Any) -> list[dict[str, Any]]:
    if inner is None:
        return []
    return inner if isinstance(inner, list) else [inner]
