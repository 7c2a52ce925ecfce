"""Queries about apps: how their clients behave, and how students rate them."""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from django.db.models import Avg, Count, Sum, Window
from django.db.models.functions import RowNumber

from usability import access
from usability.errors import NotFound
from usability.kinds import HealthMeasure
from usability.models import App, AppHealthCount
from usability.selectors.shapes import AppHealth
from usability.storage.hours import hour_of

if TYPE_CHECKING:
    import datetime as dt

    from django.db.models import QuerySet

    from usability.models import SatisfactionRating

ITEMS_SHOWN = 20
APPS_SHOWN = 200
REFUSALS_SHOWN = 200
COUNTS_READ = 20_000
# The most labels read per app and measure. It exceeds the number of rejection reasons. The limit is needed
# because a student's page can invent any number of items and SDK versions.
LABELS_READ = 50


def app_health(app_name: str, *, who: Any, since: dt.datetime, until: dt.datetime) -> AppHealth:
    """Return the health report of one app. Raise `NotFound` if `who` may not see the app.

    Operators see every app, and an app's key sees that app. A teacher sees the apps that their classes list,
    and those that reported about their students between `since` and `until`.

    Counts are hourly, so the whole hour that contains `since` is included.
    """
    if not _may_see(app_name, who, since, until):
        raise NotFound
    counts: dict[str, list[tuple[str, int]]] = {}
    for measure, label, total in _totals(since, until, app_name=app_name).values_list(
        "measure", "label", "total"
    ):
        counts.setdefault(measure, []).append((label, total))
    return _health(app_name, since, until, counts)


def health_of_apps(*, who: Any, since: dt.datetime, until: dt.datetime) -> list[AppHealth]:
    """Return the health of every app that is registered or reported in the time range.

    Apps with the most rejected metrics come first. A faulty app may invent more names than are shown, so of the
    others, the registered and then the busiest ones are kept. The list is empty for anyone but an operator.
    """
    if not access.visibility_of(who).everything:
        return []
    names = set(App.objects.order_by("name").values_list("name", flat=True)[:APPS_SHOWN])
    counts: dict[str, dict[str, list[tuple[str, int]]]] = {name: {} for name in names}
    rows = _totals(since, until).values_list("app_name", "measure", "label", "total")
    for app_name, measure, label, total in rows[:COUNTS_READ]:
        counts.setdefault(app_name, {}).setdefault(measure, []).append((label, total))
    found = [_health(app_name, since, until, counted) for app_name, counted in counts.items()]
    found.sort(
        key=lambda one: (-sum(one.rejected.values()), one.app_name not in names, -one.metrics, one.app_name)
    )
    return sorted(found[:APPS_SHOWN], key=lambda one: (-sum(one.rejected.values()), one.app_name))


def refusals(
    app_name: str, *, who: Any, since: dt.datetime, until: dt.datetime
) -> list[tuple[dt.datetime, str, int]]:
    """Return an app's rejected metrics as (hour, reason, count), latest first. Empty for non-operators."""
    if not access.visibility_of(who).everything:
        return []
    rows = AppHealthCount.objects.filter(
        app_name=app_name, measure=HealthMeasure.REJECTED, hour__gte=hour_of(since), hour__lt=until
    )
    return list(
        rows.order_by("-hour", "-count", "label").values_list("hour", "label", "count")[:REFUSALS_SHOWN]
    )


def _totals(since: dt.datetime, until: dt.datetime, **which: str) -> Any:
    """Return the totals by app, measure and label, largest first."""
    rows = AppHealthCount.objects.filter(hour__gte=hour_of(since), hour__lt=until, **which)
    sums = rows.values("app_name", "measure", "label").annotate(total=Sum("count"))
    place = Window(RowNumber(), partition_by=["app_name", "measure"], order_by=["-total", "label"])
    return sums.annotate(place=place).filter(place__lte=LABELS_READ).order_by("-total", "label")


def _health(
    app_name: str, since: dt.datetime, until: dt.datetime, counts: dict[str, list[tuple[str, int]]]
) -> AppHealth:
    accepted = sum(total for _, total in counts.get(HealthMeasure.ACCEPTED, ()))
    late = sum(total for _, total in counts.get(HealthMeasure.LATE, ()))
    return AppHealth(
        app_name=app_name,
        since=since,
        until=until,
        metrics=accepted,
        rejected=dict(counts.get(HealthMeasure.REJECTED, ())),
        dead_clicks=tuple(counts.get(HealthMeasure.DEAD_CLICK, ())[:ITEMS_SHOWN]),
        rage_clicks=tuple(counts.get(HealthMeasure.RAGE_CLICK, ())[:ITEMS_SHOWN]),
        error_clicks=tuple(counts.get(HealthMeasure.ERROR_CLICK, ())[:ITEMS_SHOWN]),
        late_share=late / accepted if accepted else None,
        sdk_versions=dict(counts.get(HealthMeasure.SDK, ())),
    )


def _may_see(app_name: str, who: Any, since: dt.datetime, until: dt.datetime) -> bool:
    visibility = access.visibility_of(who)
    if visibility.everything:
        return (
            App.objects.filter(name=app_name).exists()
            or AppHealthCount.objects.filter(app_name=app_name).exists()
        )
    if visibility.app_name:
        return visibility.app_name == app_name
    if visibility.teacher_id is None:
        return False
    listed = access.visible_classrooms(who).values_list("app_names", flat=True)
    pupils = list(access.visible_students(who).values_list("student_id", flat=True))
    reported = access.visible_metrics(who).filter(
        student_id__in=pupils, app_name=app_name, timestamp__gte=since, timestamp__lt=until
    )
    return any(app_name in app_names for app_names in listed) or reported.exists()


@dataclass(frozen=True, slots=True)
class RatingsSummary:
    """The mean and distribution of ratings.

    `average` is None without ratings. `counts` maps each number of stars, 1 to 5, to its count.
    """

    app_name: str | None
    average: float | None
    count: int
    counts: dict[int, int]
    with_feedback: int


def ratings_summary(rows: QuerySet[SatisfactionRating], *, app_name: str | None = None) -> RatingsSummary:
    """Summarise `rows`, which come from `access.visible_ratings`. `app_name` is the app they are filtered by."""
    counted = dict(rows.order_by().values_list("rating").annotate(n=Count("id")))
    found = rows.aggregate(mean=Avg("rating"), n=Count("id"))
    return RatingsSummary(
        app_name=app_name,
        average=found["mean"],
        count=found["n"],
        counts={stars: counted.get(stars, 0) for stars in range(1, 6)},
        with_feedback=rows.exclude(feedback_text="").count(),
    )
