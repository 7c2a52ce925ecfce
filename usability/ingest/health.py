"""Hourly health counts for each app: accepted, rejected and late metrics, problem clicks and SDK versions.

The write buffer stores the endpoint's counts with its commits. Other ingest paths call `count`, which uses
Django's connection.
"""

import datetime as dt
import logging
from collections import Counter
from collections.abc import Mapping
from typing import Any

from django.db import DatabaseError, connection

from gaia_site.database.causes import cause_of
from gaia_site.problems import Problem
from usability.ingest.decode import CLICK_TYPES, Decoded
from usability.kinds import HealthMeasure
from usability.storage.hours import hour_of

log = logging.getLogger("gaia.ingest")

# A metric older than this on receipt counts as late.
LATE_AFTER = dt.timedelta(seconds=60)
# The most that one metric can add to a count, whatever the browser reports. A count that overflowed its
# column would fail the commit, including the metrics in it.
CLICKS_A_METRIC = 1_000
# On a shared device, gaia.js keeps a batch that this reason rejects, and sends it again with the right token.
# It also keeps one for `foreign_app`, but there the right token may never come, so every attempt counts.
_NOT_LOST = "foreign_student"
# The reason under which a request counts whose body is refused as a whole, by the type of its problem.
REFUSALS = {
    "validation-error": "bad_body",
    "payload-too-large": "too_many_metrics",
    "unsupported-media-type": "wrong_content_type",
}

type CountKey = tuple[str, dt.datetime, str, str]
"""The key of an `AppHealthCount`: (app, hour, measure, label)."""

ADD_COUNTS = (
    "INSERT INTO usability_apphealthcount AS a (app_name, hour, measure, label, count)"
    " SELECT * FROM unnest(%s::text[], %s::timestamptz[], %s::text[], %s::text[], %s::bigint[])"
    " ON CONFLICT (app_name, hour, measure, label) DO UPDATE SET count = a.count + excluded.count"
)


def columns_of(counts: Mapping[CountKey, int]) -> list[list[Any]]:
    """Return the parameters of `ADD_COUNTS`, sorted so that two writers cannot deadlock."""
    rows = sorted((*key, amount) for key, amount in counts.items())
    return [list(column) for column in zip(*rows, strict=True)]


def counts_of(decoded: Decoded, caller_app: str, received_at: dt.datetime) -> Counter[CountKey]:
    """Return the health counts of one batch."""
    hour = hour_of(received_at)
    counts: Counter[CountKey] = Counter()
    for metric in decoded.metrics:
        metadata = metric.metadata
        if metric.metric_type in CLICK_TYPES and metric.metric_value:
            place = "" if metadata is None else metadata.item or metadata.element or ""
            clicks = min(CLICKS_A_METRIC, max(1, round(metric.metric_value)))
            counts[metric.app_name, hour, metric.metric_type, place] += clicks
        if metadata is not None and metadata.sdk is not None:
            counts[metric.app_name, hour, HealthMeasure.SDK, metadata.sdk] += 1
    for app_name, amount in Counter([app_name for _, app_name, _ in decoded.sittings]).items():
        counts[app_name, hour, HealthMeasure.ACCEPTED, ""] += amount
    fallback_app = caller_app or (decoded.metrics[0].app_name if decoded.metrics else "")
    late_us = round((received_at - LATE_AFTER).timestamp() * 1e6)
    if min(decoded.at_us, default=late_us) < late_us:
        timed = zip(decoded.metrics, decoded.at_us, strict=True)
        for app_name, amount in Counter([one.app_name for one, at_us in timed if at_us < late_us]).items():
            counts[app_name, hour, HealthMeasure.LATE, ""] += amount
    for rejection in decoded.rejected:
        app_name = caller_app or rejection.app_name or fallback_app
        if app_name and rejection.reason != _NOT_LOST:
            counts[app_name, hour, HealthMeasure.REJECTED, rejection.reason] += 1
    return counts


def key_of_refusal(problem: Problem, caller_app: str, received_at: dt.datetime) -> CountKey | None:
    """Return the count of a body that `problem` refused, or None if the body is not at fault or has no known app."""
    reason = REFUSALS.get(problem.slug)
    return (
        (caller_app, hour_of(received_at), HealthMeasure.REJECTED, reason) if caller_app and reason else None
    )


def count(decoded: Decoded, left_out: Mapping[str, int], *, app_name: str, received_at: dt.datetime) -> None:
    """Store the health counts of a batch. `left_out` counts, by reason, the input that produced no metric.

    Outside a transaction the metrics are already committed, so a database error only loses the counts.
    Failing the request would make the client send the metrics again.
    """
    counts = counts_of(decoded, app_name, received_at)
    if app_name:
        hour = hour_of(received_at)
        counts.update({(app_name, hour, HealthMeasure.REJECTED, reason): n for reason, n in left_out.items()})
    if counts:
        _store(counts)


def count_standard_refusal(problem: Problem, caller_app: str, received_at: dt.datetime) -> None:
    """Count a refused request with xAPI statements or Caliper events, if it is at fault and has a known app."""
    if caller_app and (reason := _standard_reason(problem)):
        _store({(caller_app, hour_of(received_at), HealthMeasure.REJECTED, reason): 1})


def _standard_reason(problem: Problem) -> str | None:
    """Return a fixed word for the problem. Its message and locations may quote the sender, so they are never stored."""
    match problem.slug, problem.errors[0].loc if problem.errors else ():
        case ("unsupported-media-type", _) | ("validation-error", ("header", "content-type")):
            return "wrong_content_type"
        case "validation-error", ("header" | "query", *_):
            return "bad_parameter"
        case "validation-error", _:
            return "bad_body"
        case "conflict", _:
            return "id_taken"
        case "permission-denied", ("body", *_):
            return "not_for_a_token"
    return None


def _store(counts: Mapping[CountKey, int]) -> None:
    try:
        with connection.cursor() as cursor:
            cursor.execute(ADD_COUNTS, columns_of(counts))
    except DatabaseError as error:
        if connection.in_atomic_block:
            raise
        log.warning("app_health_not_counted", extra=cause_of(error))
