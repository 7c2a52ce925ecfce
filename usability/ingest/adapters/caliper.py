"""Translation of a Caliper 1.2 event into a metric, a rating, or the reason why it yields neither.

See 1EdTech Caliper Analytics 1.2, sections 3 (events) and 4 (envelope). An event is identified by its type
and action. Only ids, times, scores and selections are read, never responses, comments, names or extensions.
"""

import datetime as dt
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, TypeGuard

import msgspec

from usability.ingest.adapters.ids import item_id, last_part, student_id
from usability.ingest.adapters.xapi import LeftOut, Metric, is_good_enough
from usability.ingest.decode import APP_NAME_LIMIT, NUMBER_LIMIT, SESSION_ID_LIMIT, is_id
from usability.xapi.values import InvalidValue, Place, duration_s, list_at, moment, string

DATA_LIMIT = 5_000
VERSIONS = ("http://purl.imsglobal.org/ctx/caliper/v1p2", "http://purl.imsglobal.org/ctx/caliper/v1p1")
RATINGS = (1, 5)
POINTS_LIMIT = 101  # of a scale that lists its values
TYPE_PREFIX = "http://purl.imsglobal.org/caliper/"
"""An anonymous entity has the IRI of its type as its id, so all anonymous people share one."""
PROPERTY_BYTES = 1_024
"""The largest property of an entity that is read by reference. Thousands of events can refer to one entity."""
GRADED_LATE_AFTER = dt.timedelta(minutes=10)
"""A grade this long after the end of its attempt says nothing about what the student is doing now."""

_WHOLES = ("Assessment", "AssignableDigitalResource")  # their grade is a total, not an answer
# The properties that lead to entities of interest, and those of the entities that translation reads.
_LINKS = {
    *("actor", "object", "generated", "target"),
    *("attempt", "assignee", "assignable", "isPartOf", "question", "scale"),
}
_TIMES = ("startedAtTime", "endedAtTime", "duration")
_READ = {
    *_LINKS,
    *_TIMES,
    *("type", "count", "scoreGiven", "maxScore", "selections", "itemValues", "minValue", "maxValue"),
}
# A sensor may reuse the id of an attempt. It is another attempt if one of these has changed.
_OF_ONE_ATTEMPT = ("assignee", "assignable", "count")


@dataclass(frozen=True, slots=True)
class Rating:
    """A student's rating of an app session, from 1 to 5."""

    student_id: str
    app_name: str
    session_id: str
    rating: int
    created_at: dt.datetime


@dataclass(frozen=True, slots=True)
class Envelope:
    """Events with the sender's clock at the moment of sending."""

    sent_at: dt.datetime
    data: list[Any]


def envelope(value: Any, loc: Place = ("body",)) -> Envelope:
    """Validate and return the envelope in a body. Raises `InvalidValue` with the location of the error."""
    if not isinstance(value, dict):
        raise InvalidValue(loc, "must be an envelope: an object with sensor, sendTime, dataVersion and data")
    for name in ("sensor", "sendTime", "dataVersion", "data"):
        if value.get(name) is None:
            raise InvalidValue((*loc, name), "required")
    string(value["sensor"], (*loc, "sensor"))
    if value["dataVersion"] not in VERSIONS:
        raise InvalidValue((*loc, "dataVersion"), f"must be {VERSIONS[0]}")
    data = list_at(value["data"], (*loc, "data"))
    if len(data) > DATA_LIMIT:
        raise InvalidValue((*loc, "data"), f"at most {DATA_LIMIT:,} events at a time")
    return Envelope(moment(value["sendTime"], (*loc, "sendTime")), data)


def translate_events(
    data: list[Any], *, app_name: str, skew: dt.timedelta = dt.timedelta()
) -> Iterator[Metric | Rating | LeftOut]:
    """Translate each entry of an envelope's `data`, in order.

    `app_name` is the app that the API key is bound to, or "". `skew` is added to the event times.
    """
    entities = _Entities()
    for entry in data:
        entities.learn(entry)
        yield _translate(entry, entities, app_name, skew)


class _Entities:
    """The entities that an envelope has described so far. A sensor may then refer to one by its id alone."""

    def __init__(self) -> None:
        self._by_id: dict[str, dict[str, Any]] = {}

    def learn(self, entry: Any) -> None:
        """Note the entities in an entry of the envelope. A later description adds to an earlier one."""
        unread = [entry]
        while unread:
            if not isinstance(entity := unread.pop(), dict):
                continue
            unread += [linked for name, linked in entity.items() if name in _LINKS]
            if isinstance(items := entity.get("items"), list):
                unread += items
            if (entity_id := _id(entity)) and "eventTime" not in entity:
                _update(self._by_id.setdefault(entity_id, {}), entity)

    def properties(self, entity: Any) -> dict[str, Any]:
        """Return the properties of an entity, which is described in place or referred to.

        A reference is a bare id, or an object with only an id and a type. An unknown id has no properties.
        """
        given = entity if isinstance(entity, dict) else {}
        return self._by_id.get(_id(entity), {}) | given if given.keys() <= {"id", "type"} else given

    def student_of(self, agent: Any) -> str:
        """Return the student id of a person, or "" if `agent` is software or has no valid one."""
        is_software = self.properties(agent).get("type") == "SoftwareApplication"
        return "" if is_software else student_id(last_part(_id(agent)))


def _update(known: dict[str, Any], entity: dict[str, Any]) -> None:
    """Add the properties of `entity` that translation reads to what is `known` about it."""
    added = {}
    for name in _READ & entity.keys():
        value = _id(entity[name]) if name in _LINKS else entity[name]
        added[name] = value if len(msgspec.json.encode(value)) <= PROPERTY_BYTES else None
    if any(known.get(name) and added.get(name) and known[name] != added[name] for name in _OF_ONE_ATTEMPT):
        known |= dict.fromkeys(("count", *_TIMES))
    known |= added


def _translate(
    event: Any, entities: _Entities, app_name: str, skew: dt.timedelta
) -> Metric | Rating | LeftOut:
    if not isinstance(event, dict) or not isinstance(event.get("type"), str):
        return LeftOut("wrong_type", "expected an object with a string as its type")
    if "eventTime" not in event:
        return LeftOut("no_event", "not an event: it has no eventTime")
    translator = _TRANSLATORS.get((event["type"], str(event.get("action"))))
    if translator is None:
        return LeftOut("unknown_event", "detection does not use events with this type and action")
    try:
        at = moment(event["eventTime"], ("eventTime",)) + skew
    except InvalidValue, OverflowError:
        return LeftOut("bad_time", "eventTime is not an RFC 3339 timestamp")
    learner = entities.student_of(event.get("actor"))
    app = app_name or _app_of(event)
    translated = translator(_Event(event, entities, learner, app, at))
    if not isinstance(translated, LeftOut) and not (
        translated.student_id if isinstance(translated, Rating) else translated["student_id"]
    ):
        return LeftOut(
            "no_pseudonym", "actor is anonymous or software, or its id does not end in a valid student id"
        )
    return translated


@dataclass(frozen=True, slots=True)
class _Event:
    """An event with the student, app and time that every `Translator` needs."""

    raw: dict[str, Any]
    entities: _Entities
    learner: str
    app_name: str
    at: dt.datetime

    def part(self, *path: str) -> dict[str, Any]:
        """Return the properties of the entity at `path`, which are empty if it is absent or unknown."""
        found = self.raw
        for name in path:
            found = self.entities.properties(found.get(name))
        return found

    @property
    def session_id(self) -> str | None:
        """The id of the event's session, or None if it has no valid one."""
        name = last_part(_id(self.raw.get("session")))
        return name if name and is_id(name, SESSION_ID_LIMIT) else None

    def metric(
        self, metric_type: str, value: float, item: str = "", learner: str = "", **metadata: Any
    ) -> Metric:
        """Build a metric for `learner`, who defaults to the event's actor."""
        place = {"item": item_id(item)} if item else {}
        return {
            "student_id": learner or self.learner,
            "app_name": self.app_name,
            "metric_type": metric_type,
            "metric_value": value,
            "timestamp": self.at.isoformat(),
            "session_id": self.session_id,
            "metadata": (place | metadata) or None,
        }


type Translator = Callable[[_Event], Metric | Rating | LeftOut]


def _id(entity: Any) -> str:
    """Return the id of an entity, given as an object or as a bare id, or "" if it is anonymous."""
    found = entity.get("id") if isinstance(entity, dict) else entity
    return found if isinstance(found, str) and not found.startswith(TYPE_PREFIX) else ""


def _app_of(event: dict[str, Any]) -> str:
    name = last_part(_id(event.get("edApp")))
    return name if name and is_id(name, APP_NAME_LIMIT) else "caliper"


def _metric_for_object(metric_type: str) -> Translator:
    return lambda event: event.metric(metric_type, 1.0, _id(event.raw.get("object")))


def _translate_grade(event: _Event) -> Metric | LeftOut:
    """Translate a graded attempt at an item into an answer, which is right if its score is good enough.

    The student is the attempt's assignee, because the event's actor is the grader.
    """
    attempt, score = event.part("object"), event.part("generated")
    given, most = score.get("scoreGiven"), score.get("maxScore")
    if not _is_number(given) or not _is_number(most) or most <= 0:
        return LeftOut("no_score", "generated must have a numeric scoreGiven and a positive maxScore")
    learner = event.entities.student_of(attempt.get("assignee"))
    if not learner:
        return LeftOut(
            "no_pseudonym",
            "object.assignee is missing or anonymous, or its id does not end in a valid student id",
        )
    assignable, item = attempt.get("assignable"), event.part("object", "assignable")
    # A reference may lead to the item's other type: a sensor can describe one address as a WebPage too.
    kind = item.get("type")
    if kind in _WHOLES or (isinstance(assignable, dict) and kind != "AssessmentItem"):
        return LeftOut("no_item", "object.assignable is not an AssessmentItem")
    is_right = is_good_enough(given, most)
    metadata = {"correct": is_right} | _attempt_metadata(attempt, item)
    with suppress(InvalidValue):
        if moment(event.raw["eventTime"], ()) - moment(attempt.get("endedAtTime"), ()) > GRADED_LATE_AFTER:
            metadata["late"] = True
    return event.metric("answer", float(is_right), _id(assignable), learner, **metadata)


def _attempt_metadata(attempt: dict[str, Any], item: dict[str, Any]) -> dict[str, Any]:
    """Return an attempt's metadata: its number, its item's parent as the skill, and its duration.

    The duration comes from the attempt, because the time between two grades reflects the grader, not the
    student.
    """
    found: dict[str, Any] = {}
    if _is_number(count := attempt.get("count")) and count >= 0:
        found["attempt"] = count
    if whole := _id(item.get("isPartOf")):
        found["skill"] = item_id(whole)
    if (took_s := _took_s(attempt)) > 0:
        found["duration_ms"] = min(NUMBER_LIMIT, round(took_s * 1000))
    return found


def _took_s(attempt: dict[str, Any]) -> float:
    """Return the time from an attempt's start to its end, or else its `duration`, or else 0."""
    with suppress(InvalidValue):
        took = moment(attempt.get("endedAtTime"), ()) - moment(attempt.get("startedAtTime"), ())
        return took.total_seconds()
    with suppress(InvalidValue):
        return duration_s(attempt.get("duration"), ())
    return 0.0


def _translate_ranking(event: _Event) -> Rating | LeftOut:
    """Translate a selection on a scale into a rating from 1 to 5."""
    scale = event.part("generated", "question", "scale")
    selections = event.part("generated").get("selections")
    if not scale or not isinstance(selections, list) or len(selections) != 1:
        return LeftOut("no_scale", "generated must have a question.scale and exactly one selection")
    share = _scale_position(scale, selections[0])
    if share is None:
        return LeftOut("no_scale", "the selection is not a value of the scale")
    least, most = RATINGS
    session = event.session_id or last_part(_id(event.raw))
    if not is_id(session, SESSION_ID_LIMIT):
        return LeftOut("no_session", "a rating needs a valid session id or event id")
    return Rating(event.learner, event.app_name, session, round(least + share * (most - least)), event.at)


def _scale_position(scale: dict[str, Any], selection: Any) -> float | None:
    """Return the position of `selection` on its scale from 0 to 1, or None if it is not on the scale."""
    points, chosen = scale.get("itemValues"), _as_number(selection)
    if isinstance(points, list) and 1 < len(points) <= POINTS_LIMIT:
        numbers = [number for number in map(_as_number, points) if number is not None]
        if len(numbers) == len(points) and chosen in numbers:  # sort, because many scales list the best first
            return sorted(numbers).index(chosen) / (len(points) - 1)
        # The options of a MultiselectScale have no order.
        if selection in points and scale.get("type") != "MultiselectScale":
            return points.index(selection) / (len(points) - 1)
    least, most = scale.get("minValue"), scale.get("maxValue")
    if chosen is None or not _is_number(least) or not _is_number(most):
        return None
    return (chosen - least) / (most - least) if least <= chosen <= most and least < most else None


def _as_number(value: Any) -> float | None:
    """Parse a scale value, or return None. Caliper specifies strings, but some sensors send numbers."""
    try:
        number = float(value)
    except TypeError, ValueError, OverflowError:
        return None
    return number if _is_number(number) else None


def _is_number(value: Any) -> TypeGuard[float]:
    is_number = isinstance(value, int | float) and not isinstance(value, bool)
    return is_number and abs(value) <= NUMBER_LIMIT


_TRANSLATORS: dict[tuple[str, str], Translator] = {
    ("GradeEvent", "Graded"): _translate_grade,
    ("FeedbackEvent", "Ranked"): _translate_ranking,
    ("AssessmentItemEvent", "Started"): _metric_for_object("navigation"),
    ("AssessmentItemEvent", "Skipped"): _metric_for_object("navigation"),
    # This only says that a response was submitted, right or wrong. As a completion, it would end every streak
    # of wrong answers before the grade arrives.
    ("AssessmentItemEvent", "Completed"): _metric_for_object("navigation"),
    ("AssessmentEvent", "Started"): _metric_for_object("focus"),
    ("AssessmentEvent", "Resumed"): _metric_for_object("focus"),
    ("AssessmentEvent", "Paused"): _metric_for_object("blur"),
    ("AssessmentEvent", "Submitted"): _metric_for_object("completion"),
    ("AssignableEvent", "Started"): _metric_for_object("focus"),
    ("AssignableEvent", "Completed"): _metric_for_object("completion"),
    ("AssignableEvent", "Submitted"): _metric_for_object("completion"),
    **{
        ("MediaEvent", action): _metric_for_object("navigation")
        for action in ("Started", "Resumed", "Restarted", "JumpedTo", "ForwardedTo")
    },
    ("NavigationEvent", "NavigatedTo"): _metric_for_object("navigation"),
    ("ViewEvent", "Viewed"): _metric_for_object("navigation"),
    ("ToolUseEvent", "Used"): _metric_for_object("navigation"),
    ("ToolLaunchEvent", "Launched"): _metric_for_object("focus"),
    ("SessionEvent", "LoggedIn"): _metric_for_object("focus"),
}
