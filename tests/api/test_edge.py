"""Behaviour common to all API endpoints: routing, methods, authentication, bodies, filters and limits."""

import gzip
import re
import uuid
from unittest.mock import Mock

import pytest
from django.core.handlers.asgi import ASGIHandler
from django.utils.deprecation import MiddlewareMixin

from coordination import selectors, services
from coordination.errors import NotAvailable, OutcomeUnknown
from coordination.log.client import NodeClient
from coordination.models import DistributedTask, Lesson
from gaia_site.api import cors, docs
from gaia_site.api.bodies import LIMIT_BYTES
from gaia_site.api.docs import schema
from tests.coordination import rows

pytestmark = pytest.mark.django_db


def is_problem(answer, status, slug):
    assert answer.status_code == status, answer.content
    assert answer["Content-Type"] == "application/problem+json"
    body = answer.json()
    assert body["type"] == slug
    assert body["status"] == status
    assert body["title"]
    assert body["detail"]
    assert body["instance"].startswith("/api/")
    return body


@pytest.mark.parametrize("method", ["GET", "POST", "DELETE", "PUT"])
def test_unknown_path_is_a_404_problem_for_every_method(api, method):
    assert "/api/docs" in is_problem(api()(method, "nothing/here"), 404, "not-found")["detail"]


def test_problem_instance_is_percent_encoded(api):
    body = is_problem(api("agent")("GET", "nothing/ä%20b"), 404, "not-found")

    assert body["instance"] == "/api/v1/nothing/%C3%A4%20b"


@pytest.mark.parametrize("error", [OutcomeUnknown("no answer"), NotAvailable("no node answers")])
def test_503_for_a_read_does_not_mention_changes(api, monkeypatch, error):
    monkeypatch.setattr(selectors, "linearizable_revision", Mock(side_effect=error))

    answer = api("agent")("GET", "sessions?consistency=linearizable")

    assert is_problem(answer, 503, "no-leader")["detail"] == f"The cluster did not answer: {error.detail}."
    assert answer["Retry-After"] == "1"


@pytest.mark.parametrize("path", ["locks/free", "sessions/nobody", f"tasks/{uuid.UUID(int=1)}"])
def test_read_that_finds_nothing_gives_the_revision_at_which_that_was_true(api, monkeypatch, path):
    monkeypatch.setattr(selectors, "projected_revision", lambda: 41)

    answer = api("agent")("GET", path)

    is_problem(answer, 404, "not-found")
    assert answer["X-Raft-Index"] == "41"


def test_lesson_patch_changes_nothing_if_archiving_fails(api, monkeypatch):
    lesson = services.create_lesson("A")
    monkeypatch.setattr(services, "archive_lesson", Mock(side_effect=NotAvailable("no node answers")))

    answer = api("agent")("PATCH", f"lessons/{lesson.pk}", {"title": "B", "archived": True})

    assert is_problem(answer, 503, "no-leader")["detail"].startswith("Nothing was changed")
    assert selectors.lesson(lesson.pk).title == "A"


def test_project_name_may_consist_of_32_hex_digits(api):
    """An MD5 digest of a path is such a name, and Python reads it as a UUID."""
    digest = "9e107d9d372bb6826bd81d3542a419d6"

    def create(project):
        return api("agent")("POST", "lessons", {"title": "A", "project": project})

    first = create(digest).json()
    project_id = uuid.UUID(first["project_id"])

    assert first["project"] == digest
    for same in (digest, str(project_id), project_id.hex):
        assert create(same).json()["project_id"] == first["project_id"]
    is_problem(create(str(uuid.UUID(digest)).upper()), 400, "validation-error")


def test_lesson_patch_writes_the_row_only_after_the_archive_command(api, monkeypatch):
    """Otherwise the projection would wait for the row lock, and delay all other rows with it."""
    lesson, titles = services.create_lesson("A"), []

    def archive(lesson_id, **_):
        titles.append(selectors.lesson(lesson_id).title)
        return "archived", 7

    monkeypatch.setattr(services, "archive_lesson", archive)
    patch = {"title": "B", "archived": True}

    refused = api("agent")("PATCH", f"lessons/{lesson.pk}", patch | {"project": str(lesson.pk)})
    answer = api("agent")("PATCH", f"lessons/{lesson.pk}", patch).json()

    assert refused.json()["errors"][0]["loc"] == ["body", "project"]
    assert titles == ["A"], "only the valid request archives, and before the row is written"
    assert (answer["title"], answer["status"]) == ("B", "archived")


def test_empty_form_patch_does_not_unarchive_a_lesson(secret_of, client):
    """`curl -X PATCH -d ''` sends an empty form, and DRF reads a boolean missing from a form as false."""
    lesson = services.create_lesson("A")
    Lesson.objects.update(status="archived")

    answer = client.patch(
        f"/api/v1/lessons/{lesson.pk}",
        headers={"Authorization": f"Bearer {secret_of('agent')}"},
        CONTENT_TYPE="application/x-www-form-urlencoded",
    )

    assert answer.json()["status"] == "archived"


def test_wrong_method_is_405_and_lists_the_allowed_methods(api):
    answer = api("agent")("PUT", "tasks")

    assert answer["Allow"] in is_problem(answer, 405, "method-not-allowed")["detail"]
    assert set(answer["Allow"].split(", ")) == {"GET", "HEAD", "POST", "OPTIONS"}


@pytest.mark.parametrize("path", ["tasks", "tasks/"])
def test_paths_work_with_and_without_a_trailing_slash(api, path):
    assert api("agent")("GET", path).status_code == 200


def test_upper_case_uuid_in_a_path_is_accepted(api):
    lesson = api("agent")("POST", "lessons", {"title": "A"}).json()

    assert api("agent")("GET", f"lessons/{lesson['id'].upper()}").json() == lesson


def test_missing_credential_is_401_with_a_bearer_challenge(api):
    answer = api()("GET", "tasks")

    is_problem(answer, 401, "not-authenticated")
    assert answer["WWW-Authenticate"].startswith("Bearer")


@pytest.mark.parametrize("header", ["Bearer", "Bearer nonsense", "Basic eDp5", "gaia_x"])
def test_a_bad_credential_is_401(api, header):
    is_problem(api()("GET", "tasks", Authorization=header), 401, "not-authenticated")


def test_a_missing_scope_is_403(api):
    body = is_problem(api("metrics:read")("GET", "tasks"), 403, "permission-denied")

    assert "agent" in body["detail"]


def test_head_requires_the_same_scope_as_get(api):
    assert api("agent")("HEAD", "tasks").status_code == 200
    assert api("metrics:write")("HEAD", "tasks").status_code == 403


def test_browser_login_can_read_but_needs_a_csrf_token_to_write(owner, client):
    owner.is_staff = owner.is_superuser = True
    owner.save()
    client.force_login(owner)
    client.handler.enforce_csrf_checks = True

    assert client.get("/api/v1/tasks").status_code == 200
    is_problem(client.post("/api/v1/tasks", "{}", content_type="application/json"), 403, "permission-denied")


@pytest.mark.parametrize(("token", "status"), [("c" * 32, 201), ("d" * 32, 403)], ids=["right", "wrong"])
def test_browser_login_can_post_json_with_its_csrf_token(admin_client, token, status):
    admin_client.cookies["csrftoken"] = "c" * 32
    admin_client.handler.enforce_csrf_checks = True

    answer = admin_client.post(
        "/api/v1/lessons", {"title": "Fractions"}, "application/json", headers={"X-CSRFToken": token}
    )

    assert answer.status_code == status, answer.content
    assert Lesson.objects.exists() == (status == 201)


@pytest.mark.parametrize("path", ["tasks", "usability/metrics", "usability/xapi/statements"])
def test_a_form_from_a_signed_in_browser_is_415(owner, client, path):
    client.force_login(owner)
    client.cookies["csrftoken"] = "c" * 32
    client.handler.enforce_csrf_checks = True

    is_problem(client.post(f"/api/v1/{path}", {"a": "b"}), 415, "unsupported-media-type")


def test_unknown_filter_is_400_and_named(api):
    body = is_problem(api("agent")("GET", "tasks?colour=red&status=pending"), 400, "validation-error")

    assert [error["loc"] for error in body["errors"]] == [["query", "colour"]]


@pytest.mark.parametrize(
    ("query", "name"),
    [
        ("status=sleeping", "status"),
        ("lesson_id=7", "lesson_id"),
        ("priority_min=high", "priority_min"),
        ("created_after=yesterday", "created_after"),
        ("created_after=2026-01-01T00:00:00", "created_after"),
        ("claimed_by=", "claimed_by"),
        ("limit=0", "limit"),
        ("limit=501", "limit"),
        ("limit=ten", "limit"),
        ("ordering=colour", "ordering"),
        ("cursor=nonsense", "cursor"),
        ("min_index=-1", "min_index"),
        ("consistency=strong", "consistency"),
        ("status=pending&status=failed", "status"),
        ("task_type=%00", "task_type"),
    ],
)
def test_invalid_filter_value_is_400_and_named(api, query, name):
    body = is_problem(api("agent")("GET", f"tasks?{query}"), 400, "validation-error")

    assert body["errors"][0]["loc"] == ["query", name]


def test_a_body_over_the_limit_is_413(api):
    is_problem(api("agent")("POST", "tasks", b" " * (LIMIT_BYTES + 1)), 413, "payload-too-large")


def test_gzip_bomb_is_413(api):
    bomb = gzip.compress(b" " * (20 * 1024 * 1024))

    is_problem(api("agent")("POST", "tasks", bomb, Content_Encoding="gzip"), 413, "payload-too-large")


def test_oversized_batch_is_413(api):
    is_problem(api("agent")("POST", "tasks", [{}] * 5001), 413, "payload-too-large")


@pytest.mark.parametrize("kind", ["text/plain", "application/xml", "multipart/form-data; boundary=x"])
def test_non_json_media_type_is_415_and_asks_for_json(api, kind):
    answer = api("agent")("POST", "tasks", b"{}", Content_Type=kind)

    assert "Send application/json." in is_problem(answer, 415, "unsupported-media-type")["detail"]


@pytest.mark.parametrize(
    "body", [b"", b"{", b"NaN", b"null", b"3", b'"text"', b'{"a":"\\u0000"}', b"[" * 100_000]
)
def test_body_that_is_not_a_json_object_is_400(api, body):
    is_problem(api("agent")("POST", "tasks/claim", body), 400, "validation-error")


def test_unknown_fields_are_reported_first_along_with_other_errors(api):
    answer = api("agent")("POST", "tasks", {"idempotency_key": "k", "type": "t", "priority": "high"})

    body = is_problem(answer, 400, "validation-error")
    wrong = [error["loc"] for error in body["errors"]]
    assert wrong[0] == ["body", "type"]
    assert sorted(wrong) == [["body", "priority"], ["body", "task_type"], ["body", "type"]]


def test_validation_errors_ignore_accept_language(api):
    answer = api("agent")("POST", "tasks", {"task_type": "t"}, Accept_Language="de")

    body = is_problem(answer, 400, "validation-error")
    assert body["errors"] == [{"loc": ["body", "idempotency_key"], "msg": "This field is required."}]


def test_response_has_rate_limit_headers(api):
    answer = api("agent")("GET", "tasks")

    assert answer["RateLimit-Policy"] == '"default";q=60000;w=60'
    assert answer["RateLimit"].startswith('"default";r=')


@pytest.mark.usefixtures("frozen_rate_window")
def test_exceeding_the_rate_limit_is_429_with_retry_after(api, settings):
    settings.RATE_LIMITS = {"default": (2, 60)}
    call = api("agent")
    for _ in range(2):
        assert call("GET", "tasks").status_code == 200

    answer = call("GET", "tasks")

    is_problem(answer, 429, "rate-limited")
    assert 1 <= int(answer["Retry-After"]) <= 60
    assert answer["RateLimit"].startswith('"default";r=0')


@pytest.mark.parametrize(
    ("origin", "is_listed"), [("https://app.example", True), ("https://evil.example", False)]
)
def test_429_for_wrong_keys_has_cors_headers_only_for_a_listed_origin(
    api, settings, monkeypatch, origin, is_listed
):
    settings.RATE_LIMITS = {"anonymous": (0, 60)}
    monkeypatch.setattr(cors, "_origins", lambda: frozenset({"https://app.example"}))

    answer = api()("POST", "usability/ratings", {}, Authorization="Bearer wrong", Origin=origin)

    is_problem(answer, 429, "rate-limited")
    assert answer.get("Access-Control-Allow-Origin") == (origin if is_listed else None)


def test_rate_limit_is_counted_per_key(api, settings):
    settings.RATE_LIMITS = {"default": (1, 60)}

    assert api("agent")("GET", "tasks").status_code == 200
    assert api("agent")("GET", "tasks").status_code == 200


def test_openapi_schema_is_generated_without_warnings(capsys):
    schema.cache_clear()

    document = schema()

    assert document["openapi"].startswith("3.1")
    assert capsys.readouterr().err == ""


def test_docs_page_has_no_scripts_inline_styles_or_external_resources(client):
    answer = client.get("/api/docs")

    assert answer.status_code == 200
    text = answer.content.decode()
    assert "/api/v1/tasks/claim" in text
    assert "<script" not in text
    assert "style=" not in text
    linked = re.findall(r'(?:src|href|action)="([^"]*)"|url\(([^)]*)\)', text)
    assert [one for pair in linked for one in pair if "//" in one and "//testserver" not in one] == []


def test_openapi_tags_in_use_equal_the_declared_tags():
    document = docs.schema()

    used = {tag for item in document["paths"].values() for call in item.values() for tag in call["tags"]}

    assert used == {tag["name"] for tag in document["tags"]}


def test_docs_page_is_rendered_once_and_cached(client, monkeypatch):
    first = client.get("/api/docs").content
    monkeypatch.setattr(docs, "sections", None)

    assert client.get("/api/docs").content == first


def test_the_schema_is_served_as_json_and_yaml(client):
    assert client.get("/api/schema").json()["openapi"].startswith("3.1")
    assert client.get("/api/schema/?format=yaml").content.startswith(b"openapi: 3.1")


def test_explain_of_a_just_finished_task_does_not_use_its_stale_row(api, monkeypatch):
    """The stale row would be explained as still waiting to be enqueued."""
    task = rows.task()
    monkeypatch.setattr(services, "explain_task", Mock(return_value=None))
    monkeypatch.setattr(NodeClient, "read_index", Mock(return_value=2))
    monkeypatch.setattr(
        selectors, "wait_until_projected", lambda *_: DistributedTask.objects.update(status="cancelled")
    )

    told = api("agent")("GET", f"tasks/{task.pk}/explain").json()

    assert (told["status"], told["obstacles"]) == ("cancelled", [])


def test_all_middleware_runs_synchronously(monkeypatch):
    """Each async middleware waits twice for the event loop, which is busiest when a lesson begins."""
    made, make = [], MiddlewareMixin.__init__
    monkeypatch.setattr(MiddlewareMixin, "__init__", lambda one, inner: made.append(one) or make(one, inner))

    ASGIHandler()

    assert {one.async_mode for one in made} == {False}
