"""Helpers that store a scripted lesson as ingest would, and step a detection worker on a fake clock."""

import datetime as dt
import math
import uuid
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import msgspec
from django.utils import timezone

from usability import services
from usability.detection.classroom import Decision, rebuild
from usability.detection.observations import Observation
from usability.ingest.copy import ids_from
from usability.ingest.stream import FIELD, VERSION, key_of
from usability.models import DetectorProfile, UsabilityMetric
from usability.policies import to_ms
from usability.worker.loop import Worker

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    import redis

APP = "fractions-lab"


@dataclass
class Lesson:
    """A builder of students' metrics, timed in seconds from `begin`. `store` writes them to the database."""

    classroom: Any
    begin: dt.datetime
    rows: list[UsabilityMetric] = field(default_factory=list)

    def at(self, seconds: float) -> dt.datetime:
        return self.begin + dt.timedelta(seconds=seconds)

    def does(
        self,
        seconds: float,
        student_id: str,
        metric_type: str,
        value: float = 1.0,
        *,
        delay_s: float = 0.05,
        app_name: str = APP,
        **metadata: Any,
    ) -> UsabilityMetric:
        received = self.at(seconds + delay_s)
        key = ids_from(int(received.timestamp() * 1_000_000), 1)[0]
        row = UsabilityMetric(
            id=uuid.UUID(int=key),
            timestamp=self.at(seconds),
            received_at=received,
            metric_value=value,
            classroom=self.classroom,
            student_id=student_id,
            app_name=app_name,
            metric_type=metric_type,
            metadata=metadata or None,
        )
        self.rows.append(row)
        return row

    def answers(
        self, student_id: str, marks: str, *, begin_s: float = 5, every_s: float = 8, **metadata: Any
    ) -> Lesson:
        """Add one answer per character of `marks`: "+" is right and "-" is wrong."""
        for number, mark in enumerate(marks):
            self.does(
                begin_s + number * every_s, student_id, "answer", 1.0 if mark == "+" else 0.0, **metadata
            )
        return self

    def store(self) -> None:
        UsabilityMetric.objects.bulk_create(self.rows)
        self.rows = []


class Clock:
    """A fake clock that moves only when the test sets `now`."""

    def __init__(self, now: dt.datetime) -> None:
        self.now = now

    def __call__(self) -> dt.datetime:
        return self.now

    def monotonic_s(self) -> float:
        return self.now.timestamp()


def save_class_settings(classroom_id: Any, who: Any, **chosen: Any) -> None:
    """Save the class's settings with the defaults of a new class, overridden by `chosen`."""
    page = {"alerts": 1, "per_minutes": 10, "burst": 3, "preset": None, "off": frozenset(), "quiet_hours": ()}
    active = DetectorProfile.objects.filter(classroom=classroom_id, app_name="", state="active").first()
    services.save_settings(
        classroom_id,
        who=who,
        wanted=services.SubmittedSettings(**page | chosen),
        known_version=active.version if active else 0,
        offered=chosen.get("off", ()),
    )


def quiet(begin: str, end: str, *days: int) -> tuple[dict[str, Any]]:
    """Return quiet hours for `days` (1 is Monday), or for every day if none are given."""
    return ({"days": days or range(1, 8), "from": begin, "until": end},)


def worker_at(clock: Clock, name: str = "w1", redis_url: str | None = None) -> Worker:
    """Return a worker on `clock` that keeps its in-memory state however far the clock jumps between steps."""
    return Worker(
        name,
        redis_url=redis_url,
        clock=clock,
        monotonic_s=clock.monotonic_s,
        block_ms=1,
        stall_s=math.inf,
    )


def run_until(
    worker: Worker,
    clock: Clock,
    end: dt.datetime,
    *,
    step_s: float = 5.0,
    before_step: Callable[[dt.datetime], object] = lambda _now: None,
) -> None:
    """Advance the clock to `end`, stepping the worker every `step_s`. The step size does not affect decisions."""
    while clock.now < end:
        clock.now += dt.timedelta(seconds=step_s)
        before_step(clock.now)
        worker.step()


def arriving(rows: Iterable[UsabilityMetric]) -> Callable[[dt.datetime], list[UsabilityMetric]]:
    """Return a callback that stores the rows received by the given time and returns the newly stored ones."""
    waiting = sorted(rows, key=lambda row: row.received_at)

    def store(now: dt.datetime) -> list[UsabilityMetric]:
        due = [row for row in waiting if row.received_at <= now]
        if due:
            UsabilityMetric.objects.bulk_create(due)
            del waiting[: len(due)]
        return due

    return store


def opened(classroom: Any, student_id: str, app_name: str = APP, *, ago_s: int = 0) -> Decision:
    """Return detection's decision to open an episode for a help request."""
    at_ms = to_ms(timezone.now()) - ago_s * 1000
    asked = Observation(
        id=str(uuid.UUID(int=ids_from(at_ms * 1000, 1)[0])),
        student_id=student_id,
        app_name=app_name,
        metric_type="help_request",
        value=1,
        at_ms=at_ms,
        received_ms=at_ms,
    )
    _, (decision,) = rebuild(str(classroom.pk), [asked], now_ms=at_ms)
    return decision


def publish_rows(
    client: redis.Redis,
    rows: list[UsabilityMetric],
    number: int,
    partition: int = 3,
    *,
    origin: bytes = b"web",
) -> None:
    """Publish `rows` to the Redis stream, as a web process does after its commit."""
    packed = [
        (
            row.id.bytes,
            row.classroom_id.bytes,
            row.student_id,
            row.app_name,
            row.metric_type,
            row.metric_value,
            int(row.timestamp.timestamp() * 1_000_000),
            None,
            row.metadata,
        )
        for row in rows
    ]
    payload = msgspec.msgpack.encode((VERSION, origin, number, packed))
    client.xadd(key_of(partition), {FIELD: payload})
