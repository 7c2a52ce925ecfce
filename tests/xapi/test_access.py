"""Access to the xAPI store: authentication, isolation of apps, versions and the alternate request syntax."""

import base64
import gzip
import json
import time
import uuid
from collections.abc import Callable
from typing import Any
from urllib.parse import parse_qsl, urlencode

import pytest
from django.test import Client
from hypothesis import given
from hypothesis import strategies as st

from gaia_site.api import cors
from tests.xapi.conftest import Store, statement
from usability.xapi.web import fields_of

pytestmark = pytest.mark.django_db

ABSENT: dict[str, Any] = {"headers": {"Authorization": ""}}


def test_request_without_credentials_gets_401_with_a_basic_challenge(store: Store) -> None:
    answer = store("GET", "statements", **ABSENT)

    assert answer.status_code == 401
    assert answer.headers["WWW-Authenticate"].startswith("Basic ")


@pytest.mark.parametrize(
    "wrong", ["Basic !!", "Basic " + base64.b64encode(b"no colon").decode(), "Bearer x", "Digest x"]
)
def test_malformed_or_unknown_credentials_get_401(store: Store, wrong: str) -> None:
    assert store("GET", "statements", headers={"Authorization": wrong}).status_code == 401


def test_unauthenticated_requests_are_rate_limited(store: Store, settings: Any) -> None:
    settings.RATE_LIMITS = {"anonymous": (0, 60)}

    assert store("GET", "statements", **ABSENT).status_code == 429


def test_api_key_is_accepted_as_a_bearer_token(key: Callable[..., str]) -> None:
    secret = key()

    assert (
        Store(secret)("GET", "statements", headers={"Authorization": f"Bearer {secret}"}).status_code == 200
    )


def test_reading_and_writing_each_need_their_own_scope(key: Callable[..., str]) -> None:
    writer, reader = Store(key("metrics:write")), Store(key("metrics:read"))

    assert writer("POST", "statements", statement()).status_code == 200
    assert writer("GET", "statements").status_code == 403
    assert reader("GET", "statements").status_code == 200
    assert reader("POST", "statements", statement()).status_code == 403
    assert (
        reader("DELETE", "activities/state", activityId="a:b", agent=statement()["actor"]).status_code == 403
    )
    assert Store(key("agent"))("GET", "statements").status_code == 403


def test_app_cannot_read_statements_documents_or_activities_of_another_app(
    store: Store, other: Store
) -> None:
    (known,) = store.put(statement(object={"id": "https://a.example/x", "definition": {"name": {"en": "X"}}}))
    place = {"activityId": "a:b", "agent": statement()["actor"], "stateId": "s"}
    store("PUT", "activities/state", {"a": 1}, **place)

    assert other("GET", "statements", statementId=known).status_code == 404
    assert other.ids() == []
    assert other("GET", "activities/state", **place).status_code == 404
    assert "definition" not in other("GET", "activities", activityId="https://a.example/x").json()
    # Each app has its own statement ids, so this is no conflict.
    assert other("PUT", "statements", statement("ben"), statementId=known).status_code == 204


def test_app_cannot_list_or_delete_documents_of_another_app(store: Store, other: Store) -> None:
    place = {"activityId": "a:b", "agent": statement()["actor"]}
    store("PUT", "activities/state", {"a": 1}, **place, stateId="s")

    listed = other("GET", "activities/state", **place).json()
    other("DELETE", "activities/state", **place)

    assert (listed, store("GET", "activities/state", **place).json()) == ([], ["s"])


def test_statement_ref_cannot_void_or_search_a_statement_of_another_app(store: Store, other: Store) -> None:
    (known,) = store.put(statement())

    other.put(statement("ben", "voided", object={"objectType": "StatementRef", "id": known}, result=None))

    assert store.ids() == [known]
    assert other.ids(agent=statement()["actor"]) == []


def test_keys_of_one_app_share_its_store(store: Store, key: Callable[..., str]) -> None:
    ids = store.put([statement()])

    assert Store(key()).ids() == ids


def test_about_lists_the_supported_versions_without_authentication(store: Store) -> None:
    answer = store("GET", "about", headers={"Authorization": "", "X-Experience-API-Version": ""})

    assert answer.status_code == 200
    assert {"1.0.3", "2.0.0"} <= set(answer.json()["version"])


@pytest.mark.parametrize(
    ("asked", "status", "told"),
    [
        ("1.0", 200, "1.0.3"),
        ("1.0.1", 200, "1.0.3"),
        ("2.0", 200, "2.0.0"),
        ("2.0.1", 200, "2.0.0"),
        ("", 400, "1.0.3"),
        ("0.95", 400, "1.0.3"),
        ("3.0.0", 400, "1.0.3"),
    ],
)
def test_response_uses_the_requested_version_and_unsupported_ones_get_400(
    store: Store, asked: str, status: int, told: str
) -> None:
    answer = store("GET", "statements", headers={"X-Experience-API-Version": asked})

    assert answer.status_code == status
    assert answer.headers["X-Experience-API-Version"] == told


def test_missing_version_header_gets_400_in_the_version_the_key_last_used(store: Store) -> None:
    store("GET", "statements", headers={"X-Experience-API-Version": "2.0.0"})

    answer = store("GET", "statements", headers={"X-Experience-API-Version": ""})

    assert answer.status_code == 400
    assert answer.headers["X-Experience-API-Version"] == "2.0.0"


@pytest.mark.parametrize("told", ["application/x-www-form-urlencoded", "text/plain;charset=UTF-8", ""])
def test_alternate_syntax_takes_headers_parameters_and_body_from_the_form(
    key: Callable[..., str], told: str
) -> None:
    """The form's content type is only recommended (xAPI 1.0.3, part three, section 1.3)."""
    secret, statement_id = key(), str(uuid.uuid4())

    form = {
        "statementId": statement_id,
        "content": json.dumps(statement()),
        "X-Experience-API-Version": "1.0.3",
        "Authorization": "Basic " + base64.b64encode(f"x:{secret}".encode()).decode(),
    }
    answer = Store(secret)(
        "POST",
        "/xapi/statements?method=PUT",
        urlencode(form).encode(),
        content_type=told,
        headers={"Authorization": "", "X-Experience-API-Version": ""},
    )

    assert answer.status_code == 204
    assert Store(secret)("GET", "statements", statementId=statement_id).status_code == 200


def test_alternate_syntax_refuses_a_body_that_is_declared_as_json(store: Store) -> None:
    answer = store("POST", "/xapi/statements?method=GET", b"limit=1", content_type="application/json")

    assert answer.json()["errors"][0]["loc"] == ["header", "content-type"]


def test_alternate_syntax_refuses_a_header_field_with_a_line_break(store: Store) -> None:
    """A document stored with such a content type could never be read back."""
    agent = '{"account": {"homePage": "https://school.example", "name": "ada"}}'
    form = {"activityId": "https://maths.example/a", "agent": agent, "stateId": "s", "content": "x"}
    answer = store(
        "POST",
        "/xapi/activities/state?method=PUT",
        urlencode(form | {"Content-Type": "text/html\r\nSet-Cookie: a=b"}).encode(),
        content_type="application/x-www-form-urlencoded",
    )

    assert answer.status_code == 400


@pytest.mark.parametrize(("piece", "status"), [("%", 400), ("é%", 400), ("%41", 401), ("é%41", 401)])
def test_large_unauthenticated_form_is_parsed_in_linear_time(store: Store, piece: str, status: int) -> None:
    form = b"content=" + piece.encode() * (5_000_000 // len(piece.encode()))
    store("GET", "about")  # Warm up: the first request loads the site.
    begun_s = time.process_time()

    answer = store(
        "POST",
        "/xapi/statements?method=POST",
        form,
        content_type="application/x-www-form-urlencoded",
        headers={"Authorization": ""},
    )

    assert time.process_time() - begun_s < 2  # Decoding one escape at a time takes up to 14 s and a gigabyte.
    assert answer.status_code == status


def test_alternate_syntax_refuses_a_gzipped_form(store: Store) -> None:
    """The form is parsed before authentication, so a few kilobytes from anyone would cost 0.4 s."""
    answer = store(
        "POST",
        "/xapi/statements?method=GET",
        gzip.compress(b"limit=1"),
        content_type="application/x-www-form-urlencoded",
        headers={"Content-Encoding": "gzip"},
    )

    assert answer.status_code == 400
    assert "uncompressed" in answer.json()["errors"][0]["msg"]


def test_gzipped_body_is_decompressed_only_after_authentication(store: Store) -> None:
    packed = {"Content-Encoding": "gzip"}

    known = store("POST", "statements", gzip.compress(json.dumps(statement()).encode()), headers=packed)
    stranger = store("POST", "statements", b"no gzip", headers=packed | {"Authorization": ""})

    assert (known.status_code, stranger.status_code) == (200, 401)


@given(
    st.lists(st.sampled_from([*"&==%+\\xuNa0é😀\n", "%41", "%c3", "%A9", "%ff", "%25", "%5C"])).map("".join)
)
def test_form_parser_agrees_with_parse_qsl(text: str) -> None:
    try:
        expected = parse_qsl(text, keep_blank_values=True, strict_parsing=bool(text), max_num_fields=50)
    except ValueError:
        with pytest.raises(ValueError, match="field"):
            fields_of(text)
    else:
        assert fields_of(text) == expected


def test_version_2_has_no_alternate_syntax(key: Callable[..., str]) -> None:
    store = Store(key(), "2.0.0")

    form = "application/x-www-form-urlencoded"
    assert store("POST", "/xapi/statements?method=GET", b"limit=1", content_type=form).status_code == 400


def test_unsupported_method_gets_405_with_an_allow_header(store: Store) -> None:
    answer = store("DELETE", "statements")

    assert answer.status_code == 405
    assert answer.headers["Allow"] == "PUT, POST, GET"


def test_too_many_parameters_are_refused(store: Store) -> None:
    answer = store("GET", "/xapi/statements?" + "&".join(f"p{n}=1" for n in range(100)))

    assert answer.status_code == 400
    assert "at most 50 parameters" in answer.json()["errors"][0]["msg"]


def test_cors_allows_only_the_origins_that_the_key_lists(key: Callable[..., str]) -> None:
    store = Store(key(allowed_origins=["https://maths.example"]))
    asked = {"Origin": "https://maths.example", "Access-Control-Request-Method": "POST"}

    before = store("OPTIONS", "statements", headers={"Authorization": "", **asked})
    answer = store("POST", "statements", statement(), headers={"Origin": "https://maths.example"})
    stranger = store("POST", "statements", statement(), headers={"Origin": "https://evil.example"})

    assert "X-Experience-API-Version" in before.headers["Access-Control-Allow-Headers"]
    assert answer.headers["Access-Control-Allow-Origin"] == "https://maths.example"
    assert stranger.status_code == 403


@pytest.mark.parametrize(
    ("resource", "authorization", "status"),
    [("statements", "Bearer revoked", 401), ("statements?method=GET", "", 400), ("about", None, 200)],
)
def test_listed_origin_gets_cors_headers_even_when_no_key_is_identified(
    key: Callable[..., str],
    monkeypatch: pytest.MonkeyPatch,
    resource: str,
    authorization: str | None,
    status: int,
) -> None:
    key(allowed_origins=["https://maths.example"])
    monkeypatch.setattr(cors, "_known", (float("-inf"), frozenset()))
    told = {} if authorization is None else {"Authorization": authorization}

    listed, stranger = (
        Client().get(f"/xapi/{resource}", headers={"Origin": origin, **told})
        for origin in ("https://maths.example", "https://evil.example")
    )

    assert listed.status_code == status
    assert listed.headers["Access-Control-Allow-Origin"] == "https://maths.example"
    assert "Access-Control-Allow-Origin" not in stranger.headers


def test_admin_shows_statements_read_only_and_logs_access_to_the_student(
    store: Store, admin_client: Any
) -> None:
    from usability.models import Student, StudentAccess
    from usability.xapi.models import XapiStatement

    Student.objects.get_or_create(student_id="ada")
    store.put(statement(result={"response": "what she typed"}))
    row = XapiStatement.objects.get()

    listed = admin_client.get("/admin/usability/xapistatement/")
    shown = admin_client.get(f"/admin/usability/xapistatement/{row.pk}/change/")
    posted = admin_client.post(f"/admin/usability/xapistatement/{row.pk}/change/", {})

    assert b"what she typed" not in listed.content
    assert b"what she typed" in shown.content
    assert posted.status_code == 403
    assert StudentAccess.objects.filter(student_id="ada", action="view_xapi").exists()
    assert admin_client.get("/admin/usability/xapidocument/").status_code == 200
    assert admin_client.get("/admin/usability/xapiactivity/").status_code == 200
