"""The ten-second quota of a student's token, which allows all that gaia.js sends but stops a flood."""

import datetime as dt
import json
import time
from types import SimpleNamespace
from typing import Any

import pytest
from django.test import Client

from gaia_site.api import throttling
from gaia_site.keys import issue_key, issue_session_token, principal_of
from gaia_site.problems import Problem
from tests.ingest.senders import metric
from usability.ingest.decode import Metadata, Rules
from usability.ingest.endpoint import decode_body

ADA = Rules("maths", "stu-0001")
JSON, LINES = "application/json", "application/x-ndjson"


@pytest.fixture(autouse=True)
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """Provide empty rate-limit counters and a clock that the test controls."""
    found = SimpleNamespace(time=lambda: 1_003, monotonic=time.monotonic)
    monkeypatch.setattr(throttling, "time", found)
    monkeypatch.setattr(throttling, "_local", throttling.LocalCounters())
    return found


def refusal(body: Any, rules: Rules = ADA, content_type: str = JSON) -> Problem | None:
    raw = body if isinstance(body, bytes) else json.dumps(body).encode()
    try:
        decode_body(content_type, raw, received_at=dt.datetime.now(tz=dt.UTC), rules=rules)
    except Problem as problem:
        return problem
    return None


def times_read(body: Any, rules: Rules = ADA, content_type: str = JSON) -> int:
    """Send `body` 100 times, the request limit of one window, and count how often it is not refused with 429."""
    return sum(getattr(refusal(body, rules, content_type), "status", 0) != 429 for _ in range(100))


@pytest.mark.parametrize(("metric_type", "rows"), [("answer", 50), ("help_request", 1)])
def test_quota_allows_100_full_gaia_js_batches_per_window(metric_type: str, rows: int) -> None:
    details = dict.fromkeys(set(Metadata.__struct_fields__) - {"late", "seq"}, 1)
    details |= dict.fromkeys(("item", "skill", "element", "sdk"), "1")
    details |= dict.fromkeys(("correct", "similar", "is_bottom"), True)
    one = metric(metric_type=metric_type, metric_value=1, metadata=details, timestamp=None)

    assert times_read({"batch_id": "b", "metrics": [one] * rows}) == 100


@pytest.mark.parametrize(
    ("body", "content_type", "times"),
    [
        pytest.param([metric()] * 500, JSON, 10, id="taken"),
        pytest.param([metric(metric_type="help_request")] * 100, JSON, 1, id="requests for help"),
        pytest.param([0] * 5_000, JSON, 1, id="refused"),
        pytest.param(b"x\n" * 5_001, LINES, 1, id="too many"),
        pytest.param(b"[" * 60_000, JSON, 1, id="unreadable"),
        pytest.param((b"[" * 1_100 + b"\n") * 59, LINES, 2, id="few and deep"),
    ],
)
def test_flood_from_a_student_token_is_cut_off_with_429(body: Any, content_type: str, times: int) -> None:
    assert times_read(body, ADA, content_type) == times


def test_flood_blocks_only_its_student_and_only_until_the_window_ends(clock: SimpleNamespace) -> None:
    refusal([0] * 5_000)

    assert refusal([metric()]).retry_after_s == 7
    assert refusal([metric()], Rules("maths", "ben")) is None
    assert times_read([metric()] * 500, Rules("maths")) == 100
    clock.time = lambda: 1_010
    assert refusal([metric()]) is None


@pytest.mark.django_db
def test_flood_of_ratings_is_429_and_leaves_the_metrics_quota_alone(client: Client, admin_user: Any) -> None:
    _, secret = issue_key(name="maths", owner=admin_user, scopes=["metrics:write"])
    token, _ = issue_session_token(principal_of(secret), student_id="ada", app_name="maths", ttl_s=60)
    told = {"content_type": JSON, "headers": {"Authorization": f"Bearer {token}"}}

    answers = [client.post("/api/v1/usability/ratings", b"[" * 60_000, **told) for _ in range(3)]

    assert [answer.status_code for answer in answers] == [400, 400, 429]
    assert refusal([metric()], Rules("maths", "ada")) is None
