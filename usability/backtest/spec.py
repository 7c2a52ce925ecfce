"""The specification of a back-test, and its validation before any metric is read."""

import datetime as dt
import uuid
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import msgspec
from django.utils import timezone

from usability.detection.policy import InvalidProfile, Profile, from_dict, to_dict
from usability.detection.registry import DETECTORS
from usability.models import Classroom, DetectorProfile
from usability.policies import (
    PRESETS,
    WINDOW_S,
    effective_profile,
    parameters_to_inherit,
    profile_of,
    room_policies,
    with_preset,
)

LONGEST = dt.timedelta(days=92)
CLASSES_MAX = 500
CHANGES_MAX = 100
# The profile sections other than detectors that a change may name. Those in OF_CLASS apply to a whole
# classroom, whatever the app.
PARTS = ("episodes", "budget", "class_stuck")
OF_CLASS = ("budget", "class_stuck")

type Change = tuple[str, Any]
"""A dotted name such as `error_streak.warn`, and its value."""


class SpecError(ValueError):
    """An invalid back-test request. `errors` holds (field, message) pairs."""

    def __init__(self, errors: Sequence[tuple[str, str]]) -> None:
        super().__init__(errors)  # unchanged, so that the exception can be pickled between processes
        self.errors = tuple(errors)

    def __str__(self) -> str:
        return "; ".join(f"{field}: {message}" for field, message in self.errors)


@dataclass(frozen=True, slots=True)
class BackTestSpec:
    """A back-test request: which metrics to replay, and the candidate parameters.

    The candidate is `profile` (a preset, a stored profile's id, or "" for the current settings) with
    `changes` applied.
    """

    classroom_ids: tuple[uuid.UUID, ...]
    since: dt.datetime
    until: dt.datetime
    app_name: str = ""
    profile: str = ""
    changes: tuple[Change, ...] = ()

    @property
    def has_stored_profile(self) -> bool:
        """Whether `profile` is the id of a stored profile."""
        return bool(self.profile) and self.profile not in PRESETS

    def as_json(self) -> dict[str, Any]:
        """Return the stored form, which `from_json` reads."""
        return {
            "classrooms": [str(one) for one in self.classroom_ids],
            "since": self.since.isoformat(),
            "until": self.until.isoformat(),
            "app_name": self.app_name,
            "profile": self.profile,
            "changes": [list(change) for change in self.changes],
        }


def from_json(stored: Mapping[str, Any]) -> BackTestSpec:
    """Read a spec that `BackTestSpec.as_json` wrote."""
    return BackTestSpec(
        classroom_ids=tuple(uuid.UUID(one) for one in stored["classrooms"]),
        since=dt.datetime.fromisoformat(stored["since"]),
        until=dt.datetime.fromisoformat(stored["until"]),
        app_name=stored["app_name"],
        profile=stored["profile"],
        changes=tuple((name, value) for name, value in stored["changes"]),
    )


def make_spec(
    *,
    classrooms: Iterable[str],
    since: dt.datetime,
    until: dt.datetime,
    app_name: str = "",
    profile: str = "",
    changes: Iterable[str] = (),
) -> BackTestSpec:
    """Validate user input and return a spec.

    `changes` are lines such as `error_streak.warn=4`. Raises `SpecError`.
    """
    errors: list[tuple[str, str]] = []
    rooms = _parse_classrooms(classrooms, errors)
    if since >= until:
        errors.append(("until", f"must be after since ({since.isoformat()}), not {until.isoformat()}"))
    elif since > timezone.now():
        errors.append(("since", f"must be in the past, not {since.isoformat()}"))
    elif until - since > LONGEST:
        errors.append(
            ("since", f"must be at most {LONGEST.days} days before the end: metrics are not kept longer")
        )
    stored = _stored_profile(profile, errors) if profile and profile not in PRESETS else None
    parsed = _parse_changes(changes, errors)
    if app_name:
        errors += [
            ("set", f"{name}: applies to a whole class and cannot be set for one app")
            for name, _ in parsed
            if name.partition(".")[0] in OF_CLASS
        ]
    if not errors:
        try:
            for base in _base_profiles(profile, stored, rooms, app_name):
                apply_changes(base, parsed)
        except SpecError as wrong:
            errors += wrong.errors
        except InvalidProfile as invalid:
            errors.append(("profile", f"detection does not accept it: {invalid}"))
    if errors:
        raise SpecError(errors)
    # Replaying the future would report everybody who is working now as idle.
    until = min(until, timezone.now())
    return BackTestSpec(tuple(rooms), since, until, app_name, profile, parsed)


def _parse_classrooms(given: Iterable[str], errors: list[tuple[str, str]]) -> list[uuid.UUID]:
    requested = [one for one in given if one]
    if requested == ["all"]:
        found = Classroom.objects.filter(is_archived=False).order_by("pk").values_list("pk", flat=True)
        if found.count() > CLASSES_MAX:
            errors.append(("classroom", f"there are more than {CLASSES_MAX} classes: name the ones to test"))
        return list(found[:CLASSES_MAX])
    if not requested:
        errors.append(("classroom", "name at least one class, or all"))
    if len(requested) > CLASSES_MAX:
        errors.append(("classroom", f"at most {CLASSES_MAX} classes, not {len(requested)}"))
        return []
    keys = []
    for one in requested:
        try:
            keys.append(uuid.UUID(one))
        except ValueError:
            errors.append(("classroom", f"{one!r} is not the id of a class"))
    known = set(Classroom.objects.filter(pk__in=keys).values_list("pk", flat=True))
    errors += [("classroom", f"there is no class {key}") for key in keys if key not in known]
    return sorted(known)


def _stored_profile(profile: str, errors: list[tuple[str, str]]) -> DetectorProfile | None:
    expected = f"one of {', '.join(PRESETS)} or the id of a stored profile"
    try:
        row = DetectorProfile.objects.filter(pk=uuid.UUID(profile)).first()
    except ValueError:
        errors.append(("profile", f"{expected}, not {profile!r}"))
        return None
    if row is None:
        errors.append(("profile", f"{expected}; there is none with the id {profile}"))
    return row


def _parse_changes(lines: Iterable[str], errors: list[tuple[str, str]]) -> tuple[Change, ...]:
    found: list[Change] = []
    for line in lines:
        name, sign, value = (part.strip() for part in line.partition("="))
        if not name and not sign:
            continue
        if not sign or not name or not value:
            errors.append(("set", f"{line.strip()!r} is not of the form detector.parameter=value"))
            continue
        found.append((name, _parse_value(value)))
    if len(found) > CHANGES_MAX:
        errors.append(("set", f"at most {CHANGES_MAX} changes, not {len(found)}"))
    return tuple(found)


def _parse_value(text: str) -> Any:
    """Parse a JSON number, boolean or null, in any case. Anything else stays text, for validation to judge."""
    text = text.encode(errors="backslashreplace").decode()  # a command's argument may not be valid UTF-8
    try:
        return msgspec.json.decode(text.lower(), type=bool | int | float | None)
    except msgspec.DecodeError:
        return text


def apply_changes(profile: Profile, changes: Iterable[Change]) -> Profile:
    """Return `profile` with `changes` applied. Raises a `SpecError` that names every invalid change."""
    changes = tuple(changes)
    raw, errors = to_dict(profile), []
    for name, value in changes:
        where, message = _find_parameter(raw, name)
        if message:
            errors.append(("set", f"{name}: {message}"))
        else:
            where[name.rpartition(".")[2]] = value
    if errors:
        raise SpecError(errors)
    try:
        return from_dict(raw)
    except InvalidProfile as invalid:
        raise SpecError(
            [("set", _error_text(place, message, changes)) for place, message in invalid.errors]
        ) from invalid


def _find_parameter(raw: dict[str, Any], name: str) -> tuple[dict[str, Any], str]:
    """Return the dictionary that holds the parameter with the dotted `name`, and an error message if none does."""
    first, *inner = name.split(".")
    if not inner:
        return {}, "names a detector without a parameter: write detector.parameter=value"
    if first not in raw["detectors"] and first not in PARTS:
        return {}, f"{first} is not a detector (nor {', '.join(PARTS)})"
    where = raw["detectors"].get(first) or raw[first]
    for part in inner[:-1]:
        where = where.get(part)
        if not isinstance(where, dict):
            return {}, f"{first} has no parameter {'.'.join(inner)}"
    if inner[-1] not in where or isinstance(where[inner[-1]], dict):
        return {}, f"{first} has no parameter {'.'.join(inner)}; it has {', '.join(sorted(where))}"
    return where, ""


def _error_text(place: tuple[str, ...], message: str, changes: tuple[Change, ...]) -> str:
    """Format a validation error under its dotted name. For a value that the user supplied, say what is allowed."""
    name = ".".join(part for part in place if part != "detectors")
    given, allowed = dict(changes), {one.name: one.allowed for one in parameters()}
    if name in given and name in allowed:
        message = f"expected {allowed[name]}, found {given[name]!r}"
    return f"{name}: {message}"


def _base_profiles(
    preset: str, stored: DetectorProfile | None, rooms: list[uuid.UUID], app_name: str
) -> set[Profile]:
    """Return the profiles to apply the changes to: `stored`, or else each classroom's with `preset`."""
    if stored is not None:
        return {profile_of(stored)}
    policies = room_policies(rooms, timezone.now()).values()
    current = {one.app_profiles.get(app_name, one.profile) for one in policies} or {Profile()}
    return {from_dict(with_preset(to_dict(one), preset)) for one in current}


def version_of(spec: BackTestSpec, classroom: Classroom | None) -> DetectorProfile:
    """Return the candidate as an unsaved profile for the spec's app and `classroom` (None for every classroom).

    Raises `SpecError` if the changes are not valid on top of the profile that applies there.
    """
    errors: list[tuple[str, str]] = []
    current = effective_profile(classroom, spec.app_name)
    source = _stored_profile(spec.profile, errors) if spec.has_stored_profile else current
    if source is None:
        raise SpecError(errors)
    limits = source if _would_set_budget(source, classroom, current) else current
    row = DetectorProfile(
        classroom=classroom,
        app_name=spec.app_name,
        parameters=with_preset(source.parameters, spec.profile),
        inherited_parameters=parameters_to_inherit(classroom, spec.app_name, source),
        alerts_per_10_min=limits.alerts_per_10_min,
        alert_burst=limits.alert_burst,
        quiet_hours=limits.quiet_hours,
    )
    for name, value in spec.changes:
        _set_parameter(row, name, value)
    try:
        profile_of(row)
    except InvalidProfile as invalid:
        raise SpecError(
            [("set", _error_text(place, message, spec.changes)) for place, message in invalid.errors]
        ) from invalid
    return row


def _would_set_budget(row: DetectorProfile, classroom: Classroom | None, current: DetectorProfile) -> bool:
    """Return whether activating `row` would set the budget and quiet hours of `classroom`, where `current` applies."""
    return not row.app_name and row.classroom_id in (classroom and classroom.pk, current.classroom_id)


def _set_parameter(row: DetectorProfile, name: str, value: Any) -> None:
    first, *inner = name.split(".")
    if name == "budget.burst":
        row.alert_burst = value
    elif first == "budget":
        row.alerts_per_10_min = WINDOW_S / value
    else:
        where = row.parameters if first in PARTS else row.parameters["detectors"]
        for part in (first, *inner[:-1]):
            where = where.setdefault(part, {})
        where[inner[-1]] = value


@dataclass(frozen=True, slots=True)
class Parameter:
    """A parameter that a change may name, with its default and a readable description of the allowed values."""

    name: str
    default: Any
    allowed: str


def parameters() -> list[Parameter]:
    """Return every parameter of every detector and profile section, sorted by detector or section."""
    named = {detector.name: params for detector, params in zip(DETECTORS, Profile().detectors, strict=True)}
    named |= {part: getattr(Profile(), part) for part in PARTS}
    return [one for name in sorted(named) for one in _parameters_of(name, named[name])]


def _parameters_of(prefix: str, struct: Any) -> list[Parameter]:
    found = []
    info = msgspec.inspect.type_info(type(struct))
    assert isinstance(info, msgspec.inspect.StructType)
    for field in info.fields:
        value = getattr(struct, field.name)
        if isinstance(value, msgspec.Struct):
            found += _parameters_of(f"{prefix}.{field.name}", value)
        else:
            found.append(Parameter(f"{prefix}.{field.name}", value, _describe_allowed(field.type)))
    return found


def _describe_allowed(kind: Any) -> str:
    """Describe a parameter's type and bounds in words."""
    if isinstance(kind, msgspec.inspect.BoolType):
        return "true or false"
    words = "whole number" if isinstance(kind, msgspec.inspect.IntType) else "number"
    if not isinstance(kind, msgspec.inspect.IntType | msgspec.inspect.FloatType):
        return type(kind).__name__.removesuffix("Type").lower()
    bounds = [
        f"{word} {value:g}"
        for word, value in (("over", kind.gt), ("from", kind.ge), ("under", kind.lt), ("to", kind.le))
        if value is not None
    ]
    return " ".join([words, *bounds])
