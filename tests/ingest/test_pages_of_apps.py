"""What an app's web page may do with a session token or a write-only key, over real HTTP."""

import base64
import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from types import SimpleNamespace
from typing import Any

import pytest
from django.contrib.auth import get_user_model
from django.db import connections

from gaia_site.keys import forget_keys, issue_key, revoke_key
from tests.api.live import Answer, Caller, Web, is_refused_soon
from tests.ingest.senders import metric
from tests.polling import eventually
from tests.relay import Relay
from usability.models import (
    AppHealthCount,
    HelpRequest,
    IngestBatch,
    SatisfactionRating,
    Student,
    UsabilityMetric,
)

pytestmark = pytest.mark.django_db(transaction=True)

ORIGIN = "https://maths.example"
ELSEWHERE = "https://elsewhere.example"


@pytest.fixture
def owner(transactional_db: None) -> Iterator[Any]:
    forget_keys()
    yield get_user_model().objects.create_user("apps")
    connections.close_all()
    forget_keys()


def a_key(owner: Any, *scopes: str, **more: Any) -> Any:
    told = {"app_name": "maths", "allowed_origins": [ORIGIN]} | more
    return issue_key(name="maths", owner=owner, scopes=scopes or ("metrics:write",), **told)


@pytest.fixture
def server(site: Web, owner: Any) -> Caller:
    """Provide a caller that acts as the app's own server."""
    return Caller(site.url, a_key(owner)[1])


def token_of(server: Caller, student_id: str = "ada", **more: Any) -> str:
    made = server("POST", "usability/sessions", {"student_id": student_id, "app_name": "maths", **more})
    assert made.status == 201, made.body
    return made.json()["token"]


def of_ada(**more: Any) -> dict[str, Any]:
    return metric(student_id="ada", **more)


# ---------------------------------------------------------------- tokens


def test_session_token_is_401_after_its_ttl(site: Web, server: Caller) -> None:
    page = Caller(site.url, token_of(server, ttl_s=3))
    assert page("POST", "usability/metrics", [of_ada()]).status == 202

    eventually(lambda: page("POST", "usability/metrics", [of_ada()]).status == 401, "the end", 10)
    assert page("POST", "usability/ratings", {}).status == 401


def test_session_token_is_refused_within_a_second_of_revoking_its_key(site: Web, owner: Any) -> None:
    row, secret = a_key(owner)
    page = Caller(site.url, token_of(Caller(site.url, secret)))
    assert page("POST", "usability/metrics", [of_ada()]).status == 202

    revoke_key(row)

    assert is_refused_soon(lambda: page("POST", "usability/metrics", [of_ada()]), within_s=1.5)


def test_session_token_with_tampered_claims_is_401(site: Web, server: Caller) -> None:
    mark, prefix, rest = token_of(server).split("_", 2)
    claims, _, signature = rest.rpartition(".")
    said = json.loads(base64.urlsafe_b64decode(claims + "=="))
    for index, value in ((0, "ben"), (1, "piano"), (2, said[2] + 9_999)):
        changed = [*said[:index], value, *said[index + 1 :]]
        forged = base64.urlsafe_b64encode(json.dumps(changed).encode()).rstrip(b"=").decode()
        page = Caller(site.url, f"{mark}_{prefix}_{forged}.{signature}")

        assert page("POST", "usability/metrics", [of_ada()]).status == 401


def test_session_token_cannot_read_data_or_issue_tokens(site: Web, server: Caller) -> None:
    page = Caller(site.url, token_of(server))
    page("POST", "usability/metrics", [of_ada()])

    for path in ("students/ada/metrics", "students/ada/timeline", "ratings", "ratings/summary", "apps/maths/health",
                 "classrooms", "alerts", "frustration-events"):  # fmt: skip
        assert page("GET", f"usability/{path}").status == 403, path
    assert page("POST", "usability/sessions", {"student_id": "ada", "app_name": "maths"}).status == 403
    assert page("GET", "sessions").status == 403


def test_session_token_cannot_store_data_for_another_app_or_student(site: Web, server: Caller) -> None:
    page = Caller(site.url, token_of(server))
    body = [of_ada(app_name="piano"), metric(student_id="ben"), of_ada()]

    answer = page("POST", "usability/metrics", body).json()

    assert [one["loc"][-1] for one in answer["rejected"]] == ["app_name", "student_id"]
    assert set(UsabilityMetric.objects.values_list("student_id", "app_name")) == {("ada", "maths")}
    rating = {"student_id": "ada", "app_name": "maths", "session_id": "s", "rating": 3}
    assert page("POST", "usability/ratings", rating | {"student_id": "ben"}).status == 403
    assert page("POST", "usability/ratings", rating | {"app_name": "piano"}).status == 403
    assert not SatisfactionRating.objects.exists()


def test_session_token_has_a_smaller_body_limit_and_the_student_rate_limit(site: Web, server: Caller) -> None:
    page = Caller(site.url, token_of(server))
    metrics = [of_ada()] * 1_000
    rating = {"student_id": "ada", "app_name": "maths", "session_id": "s", "rating": 3}

    assert page("POST", "usability/metrics", metrics).status == 413
    assert page("POST", "usability/ratings", rating | {"feedback_text": "x" * 100_000}).status == 413
    assert server("POST", "usability/metrics", metrics).status == 202
    limits = [page("GET", OPEN[2][0]), page("POST", "usability/metrics", [of_ada()])]
    assert [one.headers["RateLimit-Policy"] for one in limits] == ['"pupil";q=100;w=10'] * 2


def test_write_only_key_cannot_read(site: Web, server: Caller) -> None:
    server("POST", "usability/metrics", [of_ada()])

    for path in ("students/ada/metrics", "ratings", "apps/maths/health", "alerts"):
        assert server("GET", f"usability/{path}").status == 403, path


# ---------------------------------------------------------------- origins


def asked(site: Web, path: str, method: str, origin: str) -> Answer:
    return Caller(site.url)(
        "OPTIONS",
        path,
        Origin=origin,
        Access_Control_Request_Method=method,
        Access_Control_Request_Headers="authorization,content-type",
    )


OPEN = [("usability/metrics", "POST"), ("usability/ratings", "POST"),
        ("usability/help-requests/01890000-0000-7000-8000-000000000000", "GET")]  # fmt: skip


@pytest.mark.parametrize(("path", "method"), OPEN, ids=["metrics", "ratings", "help"])
def test_preflight_of_a_page_endpoint_allows_only_registered_origins(
    site: Web, server: Caller, path: str, method: str
) -> None:
    def allowed() -> str | None:
        return asked(site, path, method, ORIGIN).headers.get("Access-Control-Allow-Origin")

    eventually(lambda: allowed() == ORIGIN, "the origin of a new key", 5)
    answer = asked(site, path, method, ORIGIN)
    assert answer.status == 204
    assert method in answer.headers["Access-Control-Allow-Methods"]
    assert {"Authorization", "Content-Type"} <= set(
        answer.headers["Access-Control-Allow-Headers"].split(", ")
    )
    assert "Access-Control-Allow-Origin" not in asked(site, path, method, ELSEWHERE).headers


def test_preflight_of_other_endpoints_allows_no_origin(site: Web, server: Caller) -> None:
    for path, method in (("usability/sessions", "POST"), ("usability/alerts", "GET"), ("tasks", "POST")):
        assert "Access-Control-Allow-Origin" not in asked(site, path, method, ORIGIN).headers, path


def test_session_token_works_only_from_the_origins_of_its_key(site: Web, server: Caller) -> None:
    page = Caller(site.url, token_of(server))
    rating = {"student_id": "ada", "app_name": "maths", "session_id": "s", "rating": 3}

    assert page("POST", "usability/metrics", [of_ada()], Origin=ELSEWHERE).status == 403
    assert page("POST", "usability/ratings", rating, Origin=ELSEWHERE).status == 403
    assert not UsabilityMetric.objects.exists()
    answer = page("POST", "usability/metrics", [of_ada()], Origin=ORIGIN)
    assert (answer.status, answer.headers["Access-Control-Allow-Origin"]) == (202, ORIGIN)
    assert answer.headers["Vary"] == "Origin"


def test_401_has_cors_headers_only_for_a_registered_origin(site: Web, server: Caller) -> None:
    page = Caller(site.url, "gaiat_000000000000_x.y")
    paths = (("POST", "usability/metrics", []), ("GET", OPEN[2][0], None), ("POST", "usability/ratings", {}))
    eventually(
        lambda: asked(site, "usability/metrics", "POST", ORIGIN).headers.get("Access-Control-Allow-Origin"),
        timeout_s=5,
    )

    for method, path, body in paths:
        known = page(method, path, body, Origin=ORIGIN)
        assert (known.status, known.headers.get("Access-Control-Allow-Origin")) == (401, ORIGIN), path
        other = page(method, path, body, Origin=ELSEWHERE)
        assert (other.status, other.headers.get("Access-Control-Allow-Origin")) == (401, None), path


def test_page_can_read_the_503_for_a_key_that_cannot_be_checked(owner: Any) -> None:
    with closing(Relay()) as relay:
        web = Web(SimpleNamespace(urls=["http://127.0.0.1:9"]), DATABASE_URL=relay.url)
        with closing(web.start()), ThreadPoolExecutor() as pool:
            page = Caller(web.url, a_key(owner)[1])
            relay.close()

            paths = ("usability/metrics", "usability/ratings", "usability/sessions")
            *of_pages, of_servers = pool.map(lambda path: page("POST", path, {}, Origin=ORIGIN), paths)

    for answer in of_pages:
        assert (answer.status, answer.headers.get("Access-Control-Allow-Origin")) == (503, "*")
        assert "Retry-After" in answer.headers
        assert "Retry-After" in answer.headers["Access-Control-Expose-Headers"]
    assert (of_servers.status, of_servers.headers.get("Access-Control-Allow-Origin")) == (503, None)


def test_beacon_can_pass_a_session_token_in_the_query_string(site: Web, server: Caller) -> None:
    token = token_of(server)
    body = json.dumps({"batch_id": "b-1", "metrics": [of_ada()]}).encode()

    sent = [
        Caller(site.url)(
            "POST",
            f"usability/metrics?key={token}",
            body,
            Content_Type="text/plain;charset=UTF-8",
            Origin=origin,
        ).status
        for origin in (ORIGIN, ORIGIN, ELSEWHERE)
    ]

    assert sent == [202, 202, 403]
    assert UsabilityMetric.objects.count() == 1


# ---------------------------------------------------------------- validate_only


def test_validate_only_stores_no_rows_counts_students_or_batch_id(site: Web, owner: Any) -> None:
    # This test uses its own app, because the web process may still hold counts from other tests.
    server = Caller(site.url, a_key(owner, app_name="harps")[1])
    counts = AppHealthCount.objects.filter(app_name="harps")
    body = {
        "batch_id": "b-1",
        "metrics": [
            of_ada(app_name="harps"),
            of_ada(app_name="harps", metric_type="help_request", metric_value=1),
            of_ada(app_name="harps", metric_type="feeling"),
        ],
    }

    answers = [server("POST", "usability/metrics?validate_only=1", body) for _ in range(2)]
    late = server("POST", "usability/metrics", [metric(app_name="harps", student_id="bo")])

    for answer in answers:
        assert (answer.status, answer.json()["accepted"], answer.json()["duplicate"]) == (200, 2, False)
        assert [one["loc"] for one in answer.json()["rejected"]] == [["body", "metrics", 2, "metric_type"]]
        assert "help_requests" not in answer.json()
    assert late.status == 202
    eventually(counts.filter(measure="accepted").exists, "the counts", 20)
    assert list(UsabilityMetric.objects.values_list("student_id", flat=True)) == ["bo"]
    assert not counts.filter(measure="rejected").exists()
    assert not IngestBatch.objects.filter(batch_id="b-1").exists()
    assert not HelpRequest.objects.exists()
    assert not Student.objects.filter(student_id="ada").exists()
    assert server("POST", "usability/metrics", body).json()["duplicate"] is False


# ---------------------------------------------------------------- health


def test_app_health_reports_clicks_rejections_lateness_and_sdk_for_a_period(site: Web, owner: Any) -> None:
    def of_drums(**more: Any) -> dict[str, Any]:
        return of_ada(app_name="drums", **more)

    # This test uses its own app, because the web process may still hold counts from other tests.
    app = Caller(site.url, a_key(owner, "metrics:write", "metrics:read", app_name="drums")[1])
    clicks = [
        of_drums(metric_type=kind, metric_value=count, metadata={"item": item, "sdk": "1.0.0"})
        for kind, count, item in (("dead_click", 2, "item-7"), ("dead_click", 1, "item-7"), ("rage_click", 1, "item-8"), ("error_click", 4, "item-9"))
    ]  # fmt: skip
    late = {"student_id": "ada", "app_name": "drums", "metric_type": "answer", "metric_value": 1,
            "metadata": {"age_ms": 600_000}}  # fmt: skip
    app(
        "POST",
        "usability/metrics",
        [*clicks, late, of_drums(note="x"), of_drums(metric_value="x"), of_drums(metric_value=-1)],
    )

    def health(query: str = "") -> dict[str, Any]:
        return app("GET", f"usability/apps/drums/health{query}").json()

    eventually(lambda: health()["metrics"] == 5, "the counts", 20)
    found = health()
    assert found["rejected"] == {"unknown_key": 1, "wrong_type": 1, "bad_value": 1}
    assert found["dead_clicks"] == [["item-7", 3]]
    assert (found["rage_clicks"], found["error_clicks"]) == ([["item-8", 1]], [["item-9", 4]])
    assert (found["late_share"], found["sdk_versions"]) == (0.2, {"1.0.0": 4})
    assert health("?until=2020-01-01T00:00:00Z")["metrics"] == 0
    assert app("GET", "usability/apps/drums/health?since=yesterday").status == 400
    assert app("GET", "usability/apps/piano/health").status == 404


def test_ambiguous_validate_only_value_is_400(server: Any) -> None:
    answer = server("POST", "usability/metrics?validate_only=yes", {"metrics": []})

    assert answer.status == 400


def test_rejections_count_for_the_app_they_name_when_the_key_has_no_app(site: Web, owner: Any) -> None:
    # The key has no app, as on a server that hosts several, so only the rejected metrics name the app.
    anyone = Caller(site.url, a_key(owner, app_name="", allowed_origins=[])[1])
    reader = Caller(site.url, a_key(owner, "metrics:read", app_name="flutes")[1])

    answer = anyone(
        "POST",
        "usability/metrics",
        [
            of_ada(app_name="flutes", metric_value=9, metric_type="answer"),
            of_ada(app_name="flutes", note="x"),
        ],
    )

    assert answer.json()["accepted"] == 0

    def refused() -> Any:
        return reader("GET", "usability/apps/flutes/health").json().get("rejected")

    eventually(lambda: refused() == {"bad_value": 1, "unknown_key": 1}, "the counts", 20)
