"""Detector profiles: all parameters of detection, as versioned data that can be validated and compared."""

from collections.abc import Mapping
from typing import Annotated, Any

import msgspec

from usability.detection.detector import Params
from usability.detection.kinds import SignalFamily
from usability.detection.registry import BY_NAME, DETECTORS

ALERTS_LIMIT = 20  # upper bound for both a budget's alerts per ten minutes and its burst

Seconds = Annotated[int, msgspec.Meta(ge=0, le=86_400)]
Weight = Annotated[float, msgspec.Meta(ge=0, le=10)]
Clock = Annotated[str, msgspec.Meta(pattern=r"\A([01][0-9]|2[0-3]):[0-5][0-9]\Z")]


class InvalidProfile(ValueError):
    """A profile that failed validation. `errors` holds a (location, message) pair for each problem."""

    def __init__(self, errors: list[tuple[tuple[str, ...], str]]) -> None:
        super().__init__("; ".join(f"{'.'.join(loc) or 'profile'}: {msg}" for loc, msg in errors))
        self.errors = errors


class Weights(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Each family's factor in severity. Idle and away weigh least, as alone they do not indicate struggle."""

    help: Weight = 2.0
    accuracy: Weight = 2.0
    progress: Weight = 2.0
    typing: Weight = 1.5
    pace: Weight = 1.5
    pause: Weight = 1.0
    away: Weight = 0.5
    guessing: Weight = 1.5
    reference: Weight = 2.0

    def of(self, family: SignalFamily) -> float:
        """Return the weight of `family`, or 0 if it opens no episodes."""
        return float(getattr(self, family.value, 0.0))


class EpisodePolicy(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """When signals open an episode and when it closes. `hold_s` follows Lumilo, which waits 25 s."""

    hold_s: Seconds = 25
    clear_s: Seconds = 10  # an episode closes after this long without a raised signal
    cooldown_s: Seconds = 300
    # After this long without metrics, the student counts as having left.
    left_s: Annotated[int, msgspec.Meta(ge=60, le=86_400)] = 900
    # The fewest students who must stop together to make a lull; see lull.py.
    lull_minimum: Annotated[int, msgspec.Meta(ge=2, le=10_000)] = 5
    lull_share: Annotated[float, msgspec.Meta(gt=0, le=1)] = 0.66
    weights: Weights = Weights()


class BudgetPolicy(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A classroom's interruption rate: one per `interval_s` sustained, `burst` at once (after EEMUA 191)."""

    interval_s: Annotated[int, msgspec.Meta(ge=30, le=86_400)] = 600
    burst: Annotated[int, msgspec.Meta(ge=0, le=ALERTS_LIMIT)] = 3


class ClassStuckPolicy(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """How many active students must be stuck on one item or skill within `window_s` to open a class card."""

    minimum: Annotated[int, msgspec.Meta(ge=2, le=100)] = 4
    share: Annotated[float, msgspec.Meta(gt=0, le=1)] = 0.25
    window_s: Annotated[int, msgspec.Meta(ge=30, le=3600)] = 300


class QuietHours(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A period of local time in which nothing interrupts.

    If `end` is not after `start`, the period ends on the next day. In `days`, Monday is 0.
    """

    start: Clock
    end: Clock
    days: tuple[Annotated[int, msgspec.Meta(ge=0, le=6)], ...] = (0, 1, 2, 3, 4, 5, 6)


class Profile(msgspec.Struct, frozen=True, kw_only=True, cache_hash=True):
    """The complete configuration of detection. `detectors` holds their parameters in registry order.

    The hash is cached because every step uses it to look up the profile's plan.
    """

    name: str = "default"
    version: int = 1
    detectors: tuple[Params, ...] = tuple(detector.Params() for detector in DETECTORS)
    late_s: Annotated[int, msgspec.Meta(ge=30, le=604_800)] = 600
    episodes: EpisodePolicy = EpisodePolicy()
    budget: BudgetPolicy = BudgetPolicy()
    class_stuck: ClassStuckPolicy = ClassStuckPolicy()
    quiet_hours: tuple[QuietHours, ...] = ()


DEFAULT = Profile()

_PARTS: dict[str, Any] = {
    "name": Annotated[str, msgspec.Meta(min_length=1, max_length=100)],
    "version": Annotated[int, msgspec.Meta(ge=1)],
    "late_s": Annotated[int, msgspec.Meta(ge=30, le=604_800)],
    "episodes": EpisodePolicy,
    "budget": BudgetPolicy,
    "class_stuck": ClassStuckPolicy,
    "quiet_hours": tuple[QuietHours, ...],
}


def from_dict(raw: Mapping[str, object]) -> Profile:
    """Build a profile from a stored or submitted mapping, with defaults for whatever is absent.

    Raises `InvalidProfile` with the location of every error found.
    """
    errors: list[tuple[tuple[str, ...], str]] = []
    parts: dict[str, Any] = {}
    for name, value in raw.items():
        if name == "detectors":
            parts[name] = _detectors(value, errors)
        elif name in _PARTS:
            parts[name] = _converted(value, _PARTS[name], (name,), errors)
        elif name in BY_NAME:
            errors.append(((name,), 'is a detector: beside other sections, it belongs inside "detectors"'))
        else:
            errors.append(((name,), "is not part of a profile"))
    if errors:
        raise InvalidProfile(errors)
    return Profile(**parts)


def to_dict(profile: Profile) -> dict[str, Any]:
    """Return `profile` as a complete mapping, including defaults. `from_dict` is the inverse."""
    raw: dict[str, Any] = {name: msgspec.to_builtins(getattr(profile, name)) for name in _PARTS}
    raw["detectors"] = {
        detector.name: msgspec.to_builtins(params)
        for detector, params in zip(DETECTORS, profile.detectors, strict=True)
    }
    return raw


def only(name: str, *detectors: str) -> Profile:
    """Return a default profile called `name` in which only `detectors` are enabled."""
    chosen = {detector.name: {"enabled": detector.name in detectors} for detector in DETECTORS}
    return from_dict({"name": name, "detectors": chosen})


def _detectors(value: object, errors: list[tuple[tuple[str, ...], str]]) -> tuple[Params, ...]:
    if not isinstance(value, Mapping):
        errors.append((("detectors",), "must be an object whose keys are detector names"))
        return ()
    errors.extend((("detectors", str(name)), "is not a detector") for name in value if name not in BY_NAME)
    return tuple(
        _converted(value[detector.name], detector.Params, ("detectors", detector.name), errors)
        if detector.name in value
        else default
        for detector, default in zip(DETECTORS, DEFAULT.detectors, strict=True)
    )


def _converted(
    value: object, kind: Any, loc: tuple[str, ...], errors: list[tuple[tuple[str, ...], str]]
) -> Any:
    try:
        return msgspec.convert(value, kind)
    except msgspec.ValidationError as invalid:
        # msgspec appends the location within the value: "Expected `int` - at `$.warn`".
        message, _, place = str(invalid).partition(" - at `")
        inner = tuple(
            part
            for part in place.rstrip("`").lstrip("$").replace("[", ".").replace("]", "").split(".")
            if part
        )
        errors.append(((*loc, *inner), message))
        return None


# Only the reference engine's thresholds, for comparison. It records events but raises no alerts.
REFERENCE = only("reference", "reference")
