"""Serializer fields shared by the coordination endpoints."""

from datetime import UTC, datetime, time
from typing import Any
from uuid import UUID

import msgspec
from django.core.validators import RegexValidator
from drf_spectacular.utils import extend_schema_field
from rest_framework import serializers

from coordination.machine.commands import TimeWindow
from coordination.models import SESSION_NAME_PATTERN
from coordination.services.submitting import as_json_text, end_unix_ms, unix_ms
from gaia_site.api.bodies import stored_bytes
from gaia_site.api.endpoint import StrictSerializer
from gaia_site.api.fields import BoundedListField, StrictCharField, StrictIntegerField
from gaia_site.api.timestamps import parse_rfc3339

DAYS = ("mon", "tue", "wed", "thu", "fri", "sat", "sun")
INTEGER_MAX = 2**63 - 1
CAPABILITY_PATTERN = r"\A[A-Za-z0-9._:/@#+-]+\Z"
MINUTES_A_DAY = 1440
PRIORITY_MAX = 1_000


class SessionNameField(StrictCharField):
    """The name of a session."""

    def __init__(self, **options: Any) -> None:
        validator = RegexValidator(
            SESSION_NAME_PATTERN.replace("$", r"\Z"), "Only letters, digits and . _ : / - are allowed."
        )
        super().__init__(max_length=255, validators=[validator], **options)


class StrictFloatField(serializers.FloatField):
    """A finite number that must come as a JSON number."""

    def to_internal_value(self, data: Any) -> float:
        """Reject strings and booleans."""
        if isinstance(data, bool) or not isinstance(data, int | float):
            self.fail("invalid")
        return super().to_internal_value(data)


class PercentField(StrictFloatField):
    """A percentage from 0 to 100, rounded down to an integer."""

    def __init__(self, **options: Any) -> None:
        super().__init__(min_value=0, max_value=100, **options)

    def run_validation(self, *data: Any) -> int | None:
        """Check the bounds first, then drop the fraction."""
        percent = super().run_validation(*data)
        return None if percent is None else int(percent)


class StrictUUIDField(serializers.UUIDField):
    """A UUID that must come as a JSON string."""

    def to_internal_value(self, data: Any) -> UUID:
        """Reject numbers and booleans, which `UUIDField` would take as the UUID's integer value."""
        if not isinstance(data, str):
            self.fail("invalid", value=data)
        return super().to_internal_value(data)


class StrictBooleanField(serializers.BooleanField):
    """A JSON boolean. Strings such as "true" are not accepted."""

    def to_internal_value(self, data: Any) -> bool:
        """Reject anything but a boolean."""
        if not isinstance(data, bool):
            self.fail("invalid", input=data)
        return data


class OneOfField(serializers.ChoiceField):
    """A choice field whose error message lists the choices, as the query filters do."""

    def __init__(self, choices: Any, **options: Any) -> None:
        super().__init__(choices, **options)
        self.error_messages["invalid_choice"] = f"Must be one of {', '.join(map(str, self.choices))}."


class MomentField(serializers.DateTimeField):
    """An RFC 3339 timestamp. One without a UTC offset is rejected rather than guessed at."""

    def to_internal_value(self, data: Any) -> datetime:
        """Return the time in UTC. It must be in the years 1970 to 2999, which all later code can represent."""
        try:
            return parse_rfc3339(data)
        except ValueError as error:
            raise serializers.ValidationError(str(error)) from None


@extend_schema_field({"type": "object", "additionalProperties": True})
class ObjectField(serializers.Field):
    """An arbitrary JSON object of at most `bytes_max` bytes as compact JSON."""

    default_error_messages = {
        "invalid": "Must be a JSON object.",
        "too_long": "Must be at most {most} bytes as JSON.",
    }

    def __init__(self, *, bytes_max: int, **options: Any) -> None:
        self.bytes_max = bytes_max
        super().__init__(**options)

    def to_internal_value(self, data: Any) -> dict[str, Any]:
        """Check the type and size, and return the object unchanged."""
        if not isinstance(data, dict):
            self.fail("invalid")
        if is_too_long(data, self.bytes_max):
            self.fail("too_long", most=self.bytes_max)
        return data

    def to_representation(self, value: Any) -> Any:
        """Return the stored object unchanged."""
        return value


@extend_schema_field({})
class AnyJSONField(serializers.Field):
    """Any JSON value of at most `bytes_max` bytes as compact JSON."""

    default_error_messages = {"too_long": "Must be at most {most} bytes as JSON."}

    def __init__(self, *, bytes_max: int, **options: Any) -> None:
        self.bytes_max = bytes_max
        super().__init__(**options)

    def to_internal_value(self, data: Any) -> Any:
        """Check the size, and return the value unchanged."""
        if is_too_long(data, self.bytes_max):
            self.fail("too_long", most=self.bytes_max)
        return data

    def to_representation(self, value: Any) -> Any:
        """Return the stored value unchanged."""
        return value


def is_too_long(value: Any, bytes_max: int) -> bool:
    """Return whether a service would reject `value` as too large, which would fail a whole batch.

    The services' encoder is slower than msgspec and writes some numbers differently (1e-05 for 0.00001). That
    can make a value count as longer, but never twice as long, so the slow encoder runs only for values above
    half the limit.
    """
    size_bytes = stored_bytes(msgspec.json.encode(value))
    if 2 * size_bytes <= bytes_max:
        return False
    return size_bytes > bytes_max or stored_bytes(as_json_text(value).encode()) > bytes_max


def capabilities(**options: Any) -> BoundedListField:
    """Return a field for a list of capability names."""
    word = StrictCharField(
        max_length=100,
        validators=[
            RegexValidator(CAPABILITY_PATTERN, "Only letters, digits and . _ : / @ # + - are allowed.")
        ],
    )
    return BoundedListField(child=word, max_length=100, **options)


def priority(**options: Any) -> StrictIntegerField:
    """Return a field for the priority of a lesson or task."""
    return StrictIntegerField(min_value=-PRIORITY_MAX, max_value=PRIORITY_MAX, **options)


class TimeWindowSerializer(StrictSerializer):
    """A time in which a session gets tasks: a fixed period, a weekly schedule, or both. Times are in UTC."""

    start = MomentField(
        required=False,
        allow_null=True,
        help_text="The window is closed before this time. Defaults to no limit.",
    )
    end = MomentField(
        required=False,
        allow_null=True,
        help_text="The window is closed from this time on. Defaults to no limit.",
    )
    days = BoundedListField(
        child=OneOfField(choices=DAYS),
        required=False,
        max_length=7,
        help_text="The days of the week on which the window opens. Empty or omitted for every day.",
    )
    from_time = serializers.RegexField(
        r"\A([01]\d|2[0-3]):[0-5]\d\Z",
        required=False,
        help_text="The time of day at which the window opens, as `HH:MM`. Defaults to `00:00`.",
    )
    to_time = serializers.RegexField(
        r"\A(([01]\d|2[0-3]):[0-5]\d|24:00)\Z",
        required=False,
        help_text=(
            "The time of day at which the window closes, as `HH:MM`. Defaults to `24:00`. It must be "
            "after `from_time`, so use two windows for a night."
        ),
    )

    def validate(self, attrs: dict[str, Any]) -> TimeWindow:
        """Return the `TimeWindow`. Its end must be after its start."""
        start, end = attrs.get("start"), attrs.get("end")
        if start and end and start >= end:
            raise serializers.ValidationError({"end": "Must be after start."})
        window = TimeWindow(
            start_ms=unix_ms(start),
            end_ms=end_unix_ms(end),
            days=sum(1 << DAYS.index(day) for day in set(attrs.get("days", ()))),
            from_minute=_parse_minute(attrs.get("from_time", "00:00")),
            to_minute=_parse_minute(attrs.get("to_time", "24:00")),
        )
        if window.from_minute >= window.to_minute:
            raise serializers.ValidationError(
                {
                    "to_time": "Must be after from_time. To span midnight, use two windows: one to 24:00 and one from 00:00."
                }
            )
        return window

    def to_representation(self, window: Any) -> dict[str, Any]:
        """Serialize a window from a row (a dict) or from a command (a `TimeWindow`)."""
        if isinstance(window, TimeWindow):
            window = {name: getattr(window, name) for name in window.__struct_fields__}
        return {
            "start": _datetime_of(window["start_ms"]),
            "end": _datetime_of(window["end_ms"]),
            "days": [day for bit, day in enumerate(DAYS) if window["days"] & 1 << bit],
            "from_time": _format_minute(window["from_minute"]),
            "to_time": _format_minute(window["to_minute"]),
        }


def _datetime_of(moment_ms: int) -> datetime | None:
    return datetime.fromtimestamp(moment_ms / 1000, UTC) if moment_ms else None


def _parse_minute(text: str) -> int:
    hours, minutes = text.split(":")
    return int(hours) * 60 + int(minutes)


def _format_minute(minute: int) -> str:
    return "24:00" if minute == MINUTES_A_DAY else time(minute // 60, minute % 60).strftime("%H:%M")
