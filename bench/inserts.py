"""GAIA's ingest compared with COPY, INSERT … unnest and Django REST framework, in one run.

All four write the same kind of rows into the same indexed table. GAIA's path is `POST usability/metrics` in
batches of 500, validated and acknowledged once durable. The others use one connection and no HTTP: COPY of
pre-encoded data and INSERT from arrays (both 5,000 rows per commit), and what a DRF view would do with a
request of 500 metrics (parse, validate with a serializer, `bulk_create`).

With --database-url, the rows go into that empty database and stay there. Use it to measure TimescaleDB.

Run: python -m bench.inserts [--seconds 4] [--runs 3] [--database-url URL]
"""

import argparse
import json
import os
import random
import time
from collections.abc import Callable

import django
import psycopg
from uuid_utils.compat import uuid7
lazy from rest_framework import serializers

from bench.figures import report
from bench.ingest import (
    MeasuredSystem,
    as_dict,
    as_json,
    random_batch,
    random_commit,
    raw_copy,
)
from bench.system import running_system
lazy from usability.models import UsabilityMetric

BENCH = "inserts"
INSERT = (
    "INSERT INTO usability_metrics (student_id, app_name, session_id, metric_type, metric_value, metadata, id,"
    ' "timestamp", received_at) SELECT *, now(), now() FROM unnest(%s::text[], %s::text[], %s::text[], %s::text[],'
    " %s::float8[], %s::text[]::jsonb[], %s::uuid[])"
)


def rows_per_second(seconds: float, store: Callable[[], int]) -> float:
    """Call `store` repeatedly for `seconds` and return rows per second."""
    rows, begun = 0, time.perf_counter()
    while time.perf_counter() < begun + seconds:
        rows += store()
    return rows / (time.perf_counter() - begun)


def by_unnest(database_url: str, seconds: float) -> float:
    """Return rows per second for INSERT from one array per column."""
    rng = random.Random(7)
    rows = [as_dict(one) for one in random_commit(rng)]
    names = ("student_id", "app_name", "session_id", "metric_type", "metric_value")
    columns = [[row[name] for row in rows] for name in names]
    details = [json.dumps(row["metadata"]) if row["metadata"] else None for row in rows]
    with psycopg.connect(database_url, autocommit=True) as connection:

        def store() -> int:
            ids = [uuid7() for _ in rows]
            return connection.execute(INSERT, [*columns, details, ids]).rowcount

        return rows_per_second(seconds, store)


def by_serializers(seconds: float) -> float:
    """Return rows per second for parsing a request body, validating it with DRF and `bulk_create`."""

    class MetricSerializer(serializers.Serializer):
        student_id = serializers.CharField(max_length=50)
        app_name = serializers.CharField(max_length=50)
        metric_type = serializers.CharField(max_length=100)
        metric_value = serializers.FloatField()
        timestamp = serializers.DateTimeField()
        session_id = serializers.CharField(max_length=100)
        metadata = serializers.DictField(required=False)

    body = as_json(random_batch(random.Random(7)))

    def store() -> int:
        serializer = MetricSerializer(data=json.loads(body), many=True)
        serializer.is_valid(raise_exception=True)
        return len(
            UsabilityMetric.objects.bulk_create(UsabilityMetric(**one) for one in serializer.validated_data)
        )

    return rows_per_second(seconds, store)


def main(seconds: float, runs: int, database_url: str) -> None:
    with running_system(FRUSTRATION_DETECTION_ENABLED="false", DATABASE_URL=database_url) as (system, demo):
        ours = MeasuredSystem(system, demo["keys"]["metrics"])
        facts = system.run_file()
        os.environ |= {
            "DJANGO_SETTINGS_MODULE": "gaia_site.settings",
            "GAIA_DATA_DIR": str(system.data),
            "DATABASE_URL": facts["database_url"],
            "REDIS_URL": facts["redis_url"],
        }
        django.setup()
        peers: dict[str, Callable[[], float]] = {
            "COPY alone": lambda: raw_copy(ours.database_url, seconds, 1),
            "INSERT unnest": lambda: by_unnest(ours.database_url, seconds),
            "DRF serializers and bulk_create": lambda: by_serializers(seconds),
        }
        rates: dict[str, list[float]] = {name: [] for name in peers}
        for _ in range(runs):
            ours.sustain(seconds)
            for name, measure in peers.items():
                rates[name].append(measure())
    report(BENCH, "through HTTP", ours.rates, "1/s", seconds=seconds)
    for name, found in rates.items():
        report(BENCH, name, found, "1/s", seconds=seconds)
        ratios = [mine / theirs for mine, theirs in zip(ours.rates, found, strict=True)]
        report(BENCH, f"through HTTP over {name}", ratios, "ratio")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=4)
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--database-url", default="")
    given = parser.parse_args()
    main(given.seconds, given.runs, given.database_url)
