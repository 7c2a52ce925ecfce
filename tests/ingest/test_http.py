"""Metric ingest as education apps see it, over HTTP against a real web process."""

import gzip
import json
from collections.abc import Iterator
from contextlib import closing
from types import SimpleNamespace
from typing import Any

import pytest
from django.contrib.auth import get_user_model
from django.db import connections

from gaia_site.keys import forget_keys, issue_key, revoke_key
from tests.api.live import Caller, Web, is_refused_soon
from tests.ingest.senders import metric
from tests.polling import eventually
from usability.models import AppHealthCount, SatisfactionRating, UsabilityMetric

pytestmark = pytest.mark.django_db(transaction=True)

ORIGIN = "https://maths.example"


@pytest.fixture
def key(transactional_db: None) -> Iterator[Any]:
    """Provide a factory of keys for the app maths that may be used from ORIGIN."""
    forget_keys()
    owner = get_user_model().objects.create_user("apps")

    def make(*scopes: str, **more: Any) -> Any:
        return issue_key(
            name="maths",
            owner=owner,
            scopes=scopes,
            **{"app_name": "maths", "allowed_origins": [ORIGIN]} | more,
        )

    yield make
    connections.close_all()
    forget_keys()


@pytest.fixture
def app(site: Web, key: Any) -> Caller:
    return Caller(site.url, key("metrics:write")[1])


def counted(student_id: str = "stu-0001") -> int:
    return UsabilityMetric.objects.filter(student_id=student_id).count()


def test_single_list_envelope_ndjson_and_gzip_bodies_are_accepted(app: Caller) -> None:
    one = metric()
    lines = "\n".join(json.dumps(metric()) for _ in range(3)).encode()

    assert app("POST", "usability/metrics", one).json() == {"accepted": 1, "rejected": [], "duplicate": False}
    assert app("POST", "usability/metrics/", [one, one]).json()["accepted"] == 2
    assert app("POST", "usability/metrics", {"batch_id": "b-1", "metrics": [one]}).json()["accepted"] == 1
    assert (
        app("POST", "usability/metrics", lines, Content_Type="application/x-ndjson").json()["accepted"] == 3
    )
    assert (
        app("POST", "usability/metrics", lines, Content_Type="application/x-ndjson; charset=utf-8").status
        == 202
    )
    packed = gzip.compress(json.dumps([one] * 4).encode())
    assert app("POST", "usability/metrics", packed, Content_Encoding="gzip").json()["accepted"] == 4
    assert counted() == 14


def test_beacon_can_pass_its_key_in_the_query_string(site: Web, key: Any) -> None:
    secret = key("metrics:write")[1]
    nobody = Caller(site.url)
    body = json.dumps([metric()]).encode()

    sent = nobody(
        "POST",
        f"usability/metrics?key={secret}",
        body,
        Content_Type="text/plain;charset=UTF-8",
        Origin=ORIGIN,
    )

    assert (sent.status, sent.headers["Access-Control-Allow-Origin"]) == (202, ORIGIN)
    assert counted() == 1


def test_foreign_origin_is_403_and_preflight_is_204(site: Web, key: Any) -> None:
    app = Caller(site.url, key("metrics:write")[1])
    asks = {"Access_Control_Request_Method": "POST", "Access_Control_Request_Headers": "authorization"}

    allowed = Caller(site.url)("OPTIONS", "usability/metrics", Origin=ORIGIN, **asks)
    foreign = app("POST", "usability/metrics", [metric()], Origin="https://elsewhere.example")

    assert allowed.status == 204
    assert foreign.status == 403
    assert counted() == 0


@pytest.mark.parametrize(
    ("scopes", "status"),
    [(("metrics:read",), 403), (("teacher",), 403), (("agent",), 403), (("admin",), 403)],
)
def test_key_without_metrics_write_scope_is_403(
    site: Web, key: Any, scopes: tuple[str, ...], status: int
) -> None:
    assert (
        Caller(site.url, key(*scopes, app_name="")[1])("POST", "usability/metrics", [metric()]).status
        == status
    )


def test_missing_or_unknown_key_is_401(site: Web, key: Any) -> None:
    assert Caller(site.url)("POST", "usability/metrics", [metric()]).status == 401
    assert Caller(site.url, "gaia_000000000000_x")("POST", "usability/metrics", [metric()]).status == 401


def test_revoked_key_is_refused_within_a_second(site: Web, key: Any) -> None:
    row, secret = key("metrics:write")
    app = Caller(site.url, secret)
    assert app("POST", "usability/metrics", [metric()]).status == 202

    revoke_key(row)

    assert is_refused_soon(lambda: app("POST", "usability/metrics", [metric()]), within_s=1.5)


def test_metric_for_another_app_than_the_keys_is_rejected(app: Caller) -> None:
    answer = app("POST", "usability/metrics", [metric(app_name="piano"), metric()])

    assert answer.json()["accepted"] == 1
    assert answer.json()["rejected"][0]["loc"] == ["body", 0, "app_name"]


def test_session_token_sends_metrics_and_ratings_only_for_its_student(site: Web, app: Caller) -> None:
    made = app("POST", "usability/sessions", {"student_id": "ada", "app_name": "maths", "ttl_s": 60})
    browser = Caller(site.url, made.json()["token"])

    answer = browser(
        "POST", "usability/metrics", [metric(student_id="ada"), metric(student_id="ben")], Origin=ORIGIN
    )

    assert (answer.status, answer.json()["accepted"]) == (202, 1)
    assert answer.json()["rejected"][0]["loc"] == ["body", 1, "student_id"]
    rating = {"student_id": "ada", "app_name": "maths", "session_id": "s-1", "rating": 5}
    assert browser("POST", "usability/ratings", rating, Origin=ORIGIN).status == 201
    assert SatisfactionRating.objects.get().student_id == "ada"


def test_help_request_can_be_polled_by_its_student_but_not_by_another(site: Web, app: Caller) -> None:
    tokens = {
        name: app("POST", "usability/sessions", {"student_id": name, "app_name": "maths"}).json()["token"]
        for name in ("ada", "ben")
    }
    asked = Caller(site.url, tokens["ada"])(
        "POST", "usability/metrics", metric(student_id="ada", metric_type="help_request", metric_value=1)
    )
    (help_id,) = asked.json()["help_requests"]

    assert Caller(site.url, tokens["ada"])("GET", f"usability/help-requests/{help_id}").json() == {
        "state": "sent",
        "unanswered": True,  # Ada is in no class
    }
    assert Caller(site.url, tokens["ben"])("GET", f"usability/help-requests/{help_id}").status == 404
    endings = (f"{help_id}/", f"{help_id}/more", "no-id", f"{help_id}?wait=1")
    assert [app("GET", f"usability/help-requests/{one}").status for one in endings] == [200, 404, 404, 400]


def test_too_many_metrics_oversized_body_and_gzip_bomb_are_413(app: Caller) -> None:
    bomb = gzip.compress(b"[" + b" " * 20_000_000 + b"]")

    assert app("POST", "usability/metrics", [metric()] * 5_001).status == 413
    assert app("POST", "usability/metrics", b" " * (5 * 1024 * 1024 + 1)).status == 413
    assert app("POST", "usability/metrics", bomb, Content_Encoding="gzip").status == 413
    assert counted() == 0


@pytest.mark.parametrize("body", [b"", b"{", b"\xff\xfe", b"[" * 60_000, b"7"])
def test_malformed_body_is_a_400_problem_with_its_location(app: Caller, body: bytes) -> None:
    answer = app("POST", "usability/metrics", body)

    assert (answer.status, answer.headers["Content-Type"]) == (400, "application/problem+json")
    assert answer.json()["errors"][0]["loc"][0] == "body"


def test_unsupported_media_type_is_415(app: Caller) -> None:
    assert app("POST", "usability/metrics", b"<a/>", Content_Type="text/xml").status == 415


def test_repeated_idempotency_key_replays_the_response_or_is_422_on_a_new_body(app: Caller) -> None:
    first = app("POST", "usability/metrics", [metric(metric_value=1)] * 2, key="k-1")
    again = app("POST", "usability/metrics", json.loads(json.dumps([metric(metric_value=1)] * 2)), key="k-2")
    body = json.dumps([metric()]).encode()
    replays = [app("POST", "usability/metrics", body, key="k-3") for _ in range(2)]

    assert (first.status, again.status) == (202, 202)
    assert replays[0].body == replays[1].body
    assert replays[1].headers["Idempotent-Replayed"] == "true"
    assert app("POST", "usability/metrics", [metric(metric_value=9)], key="k-3").status == 422
    assert counted() == 5


def test_app_health_reflects_accepted_and_rejected_metrics(site: Web, key: Any) -> None:
    app = Caller(site.url, key("metrics:write", "metrics:read", app_name="piano")[1])
    good = {"app_name": "piano"}
    clicks = metric(
        metric_type="dead_click", metric_value=3, metadata={"item": "item-7", "sdk": "1.2.0"}, **good
    )
    bad = [metric(student_id="a b", **good), metric(metric_type="feeling", **good)]
    app("POST", "usability/metrics", [clicks, metric(**good), *bad])

    eventually(AppHealthCount.objects.filter(app_name="piano", measure="rejected").exists, "the counts", 20)
    found = app("GET", "usability/apps/piano/health").json()

    assert (found["metrics"], found["rejected"]) == (2, {"bad_id": 1, "unknown_type": 1})
    assert (found["dead_clicks"], found["sdk_versions"]) == ([["item-7", 3]], {"1.2.0": 1})


def test_health_counts_are_stored_when_the_web_process_shuts_down(key: Any) -> None:
    accepted = AppHealthCount.objects.filter(app_name="leaving", measure="accepted")
    with closing(Web(SimpleNamespace(urls=["http://127.0.0.1:9"])).start()) as web:
        app = Caller(web.url, key("metrics:write", app_name="leaving")[1])
        app("POST", "usability/metrics", metric(app_name="leaving"))
        eventually(accepted.exists, "the first count, which is stored at once")
        app("POST", "usability/metrics", metric(app_name="leaving"))

        web.end()

    assert sum(accepted.values_list("count", flat=True)) == 2
