"""Requests with statements or events that are refused as a whole count in their app's health."""

from collections.abc import Callable
from typing import Any

import pytest

from tests.losing import lost_at
from tests.xapi.conftest import Store, statement
from tests.xapi.test_derived_metrics import SECRET, envelope
from tests.xapi.test_pupils import BY_ADDRESS, SOME_ID, state, token_of
from usability.models import AppHealthCount

ALIAS, CALIPER = "/api/v1/usability/xapi/statements", "/api/v1/usability/caliper"


def rejected() -> list[tuple[str, str, int]]:
    return list(AppHealthCount.objects.filter(measure="rejected").values_list("app_name", "label", "count"))


def post(secret: str, path: str, body: Any, version: str = "1.0.3", **more: Any) -> int:
    headers = {"Authorization": f"Bearer {secret}"}
    return Store(secret, version)("POST", path, body, headers=headers, **more).status_code


@pytest.mark.parametrize("path", ["statements", ALIAS, CALIPER])
@pytest.mark.parametrize(
    ("body", "more", "reason"),
    [
        (b"{", {}, "bad_body"),
        ([{SECRET: SECRET}, {}], {}, "bad_body"),
        (statement(), {"content_type": "text/csv"}, "wrong_content_type"),
        (statement(), {SECRET: SECRET}, "bad_parameter"),
    ],
)
def test_refused_request_counts_once_without_its_text(
    key: Callable[..., str], path: str, body: Any, more: dict[str, str], reason: str
) -> None:
    assert post(key(), path, body, **more) in (400, 415)
    assert rejected() == [("maths", reason, 1)]


@pytest.mark.parametrize(("path", "version"), [("statements", ""), ("statements", "0.95"), (ALIAS, "0.95")])
def test_missing_or_unsupported_version_counts(key: Callable[..., str], path: str, version: str) -> None:
    assert post(key(), path, statement(), version) == 400
    assert rejected() == [("maths", "bad_parameter", 1)]


@pytest.mark.parametrize("path", ["statements", ALIAS])
def test_reused_statement_id_counts(key: Callable[..., str], path: str) -> None:
    secret = key()

    assert [post(secret, path, statement(name, id=SOME_ID)) for name in ("ada", "ben")] == [200, 409]
    assert rejected() == [("maths", "id_taken", 1)]


def test_statement_that_a_token_may_not_send_counts(key: Callable[..., str]) -> None:
    assert post(token_of(key()), "statements", statement(actor=BY_ADDRESS)) == 403
    assert rejected() == [("maths", "not_for_a_token", 1)]


def test_refusal_counts_although_the_transaction_of_an_idempotency_key_is_rolled_back(
    key: Callable[..., str],
) -> None:
    headers = {"Authorization": f"Bearer {key()}", "Idempotency-Key": SOME_ID}

    assert Store("")("POST", CALIPER, envelope(sendTime="noon"), headers=headers).status_code == 400
    assert rejected() == [("maths", "bad_body", 1)]


@pytest.mark.parametrize("path", ["statements", ALIAS, CALIPER])
def test_refusal_does_not_count_without_a_key_that_writes_for_one_app(
    key: Callable[..., str], path: str
) -> None:
    secrets = ("wrong", key("metrics:read"), key(app_name=""))

    assert [post(secret, path, b"{") for secret in secrets] == [401, 403, 400]
    assert rejected() == []


def test_refused_queries_and_documents_do_not_count(store: Store) -> None:
    assert store("GET", "statements", limit="many").status_code == 400
    assert store("PUT", "activities/state", b"{}", **state(name=None)).status_code == 400
    assert rejected() == []


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("path", ["statements", CALIPER])
def test_refusal_is_still_a_400_if_it_cannot_be_counted(key: Callable[..., str], path: str) -> None:
    secret = key()

    with lost_at("INSERT INTO usability_apphealthcount"):
        assert post(secret, path, b"{") == 400
