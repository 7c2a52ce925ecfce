"""The xAPI document resources: states, activity profiles and agent profiles."""

import json
import threading
from typing import Any

import pytest
from django.db import connections

from tests.xapi.conftest import Store, statement
from usability.xapi import documents
from usability.xapi.models import XapiDocument

pytestmark = pytest.mark.django_db

ADA = statement("ada")["actor"]
STATE = {"activityId": "https://maths.example/items/7", "agent": ADA, "stateId": "place"}
RESOURCES = {
    "activities/state": STATE,
    "activities/profile": {"activityId": "https://maths.example/items/7", "profileId": "place"},
    "agents/profile": {"agent": ADA, "profileId": "place"},
}
NEW = {"If-None-Match": "*"}


@pytest.mark.parametrize("resource", RESOURCES)
def test_document_can_be_created_read_and_conditionally_deleted(store: Store, resource: str) -> None:
    name = RESOURCES[resource]
    assert store("GET", resource, **name).status_code == 404

    assert (
        store("PUT", resource, b"\0any bytes", content_type="image/png", headers=NEW, **name).status_code
        == 204
    )
    found = store("GET", resource, **name)
    assert found.content == b"\0any bytes"
    assert found.headers["Content-Type"] == "image/png"
    assert found.headers["Last-Modified"]

    assert store("PUT", resource, {"x": 1}, headers={"If-Match": '"no"'}, **name).status_code == 412
    assert store("DELETE", resource, headers={"If-Match": found.headers["ETag"]}, **name).status_code == 204
    assert store("GET", resource, **name).status_code == 404


@pytest.mark.parametrize("resource", RESOURCES)
def test_post_merges_only_the_top_level_keys_of_json_objects(store: Store, resource: str) -> None:
    name = RESOURCES[resource]
    store("POST", resource, {"a": {"x": 1}, "b": 2}, **name)

    assert store("POST", resource, {"a": {"y": 1}, "c": 3}, **name).status_code == 204
    assert store("GET", resource, **name).json() == {"a": {"y": 1}, "b": 2, "c": 3}

    assert store("POST", resource, [1], **name).status_code == 400
    assert store("POST", resource, b"text", content_type="text/plain", **name).status_code == 400
    assert store("GET", resource, **name).json() == {"a": {"y": 1}, "b": 2, "c": 3}


@pytest.mark.parametrize("resource", RESOURCES)
def test_post_creates_a_document_from_json_that_is_not_an_object(store: Store, resource: str) -> None:
    name = RESOURCES[resource]

    assert store("POST", resource, [1, 2], **name).status_code == 204
    assert store("POST", resource, {"a": 1}, **name).status_code == 400
    assert store("GET", resource, **name).json() == [1, 2]


def test_merge_preserves_the_text_of_json_numbers(store: Store) -> None:
    for part in (b'{"pi":3.14159265358979323846}', b'{"far":[1E3]}'):
        store("POST", "activities/state", part, content_type="application/json", **STATE)

    assert store("GET", "activities/state", **STATE).content == b'{"pi":3.14159265358979323846,"far":[1E3]}'


def test_overlong_content_type_is_refused_instead_of_truncated(store: Store) -> None:
    told = "application/json" + " " * 300 + "x"

    answer = store("PUT", "activities/state", b"no JSON", content_type=told, **STATE)

    assert (answer.status_code, answer.json()["errors"][0]["loc"]) == (400, ["header", "content-type"])


def test_merge_that_exceeds_the_body_limit_gets_413(store: Store) -> None:
    half = "x" * (3 * 1024 * 1024)
    store("POST", "activities/state", {"a": half}, **STATE)

    assert store("POST", "activities/state", {"b": half}, **STATE).status_code == 413
    assert list(store("GET", "activities/state", **STATE).json()) == ["a"]


def test_replacing_a_profile_requires_if_match(store: Store) -> None:
    for resource in ("activities/profile", "agents/profile"):
        name = RESOURCES[resource]
        store("PUT", resource, {"a": 1}, headers=NEW, **name)

        answer = store("PUT", resource, {"a": 2}, **name)

        assert answer.status_code == 409
        assert "If-Match" in answer.json()["detail"]
        assert store("PUT", resource, {"a": 2}, headers=NEW, **name).status_code == 412


def test_replacing_a_state_requires_if_match_in_2_0_but_not_in_1_0_3(key: Any) -> None:
    first, second = Store(key(), "1.0.3"), Store(key(), "2.0.0")
    assert first("PUT", "activities/state", {"a": 1}, **STATE).status_code == 204

    assert first("PUT", "activities/state", {"a": 2}, **STATE).status_code == 204
    assert second("PUT", "activities/state", {"a": 3}, **STATE).status_code == 409


def test_states_are_listed_and_deleted_by_registration(store: Store) -> None:
    registration = "ec531277-b57b-4c15-8d91-d292c5b2b8f7"
    for name, more in (("a", {}), ("b", {"registration": registration})):
        store("PUT", "activities/state", {"x": 1}, **(STATE | {"stateId": name}), **more)
    of_learner = {one: STATE[one] for one in ("activityId", "agent")}

    assert sorted(store("GET", "activities/state", **of_learner).json()) == ["a", "b"]
    assert store("GET", "activities/state", registration=registration, **of_learner).json() == ["b"]
    assert store("GET", "activities/state", since="2999-01-01T00:00:00Z", **of_learner).json() == []
    assert store("DELETE", "activities/state", registration=registration, **of_learner).status_code == 204
    assert store("GET", "activities/state", **of_learner).json() == ["a"]


def test_listing_has_every_id_even_beyond_the_document_limit(store: Store) -> None:
    store("PUT", "activities/state", {}, **STATE)
    fields = XapiDocument.objects.values().get() | {"id": None}
    names = [str(number) for number in range(5_000)]
    XapiDocument.objects.bulk_create(XapiDocument(**fields | {"document_id": name}) for name in names)

    listed = store("GET", "activities/state", **STATE | {"stateId": None}).json()

    assert sorted(listed) == sorted([*names, "place"])


@pytest.mark.parametrize("method", ["PUT", "POST"])
@pytest.mark.parametrize("resource", RESOURCES)
def test_full_scope_refuses_new_documents_but_allows_changes(
    store: Store, monkeypatch: pytest.MonkeyPatch, resource: str, method: str
) -> None:
    monkeypatch.setattr(documents, "SCOPE_LIMIT", 2)
    id_name = "stateId" if resource == "activities/state" else "profileId"

    def send(method: str, name: str | None, body: Any = None, **more: Any) -> Any:
        return store(method, resource, body, **RESOURCES[resource] | {id_name: name}, **more)

    first, second, third = (send(method, name, {}, headers=NEW) for name in "abc")

    assert (first.status_code, second.status_code, third.status_code) == (204, 204, 403)
    assert "At most 2 documents" in third.json()["detail"]
    assert sorted(send("GET", None).json()) == ["a", "b"]
    assert send(method, "a", {"x": 1}, headers={"If-Match": "*"}).status_code == 204
    send("DELETE", "b")
    assert send(method, "c", {}, headers=NEW).status_code == 204


def test_document_limit_spans_registrations_but_not_other_scopes(
    store: Store, other: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(documents, "SCOPE_LIMIT", 1)
    store("PUT", "activities/state", {}, **STATE)

    def status(client: Store, **changed: Any) -> int:
        return client("PUT", "activities/state", {}, **STATE | changed).status_code

    assert status(store, registration="ec531277-b57b-4c15-8d91-d292c5b2b8f7") == 403
    assert status(store, agent=statement("ben")["actor"]) == 204
    assert status(store, activityId="a:b") == 204
    assert status(other) == 204


@pytest.mark.parametrize("content", [b"index.html#/lessons/3", b"2m2~271a9101", b"", b'{"cut": "\\ud83d"}'])
def test_put_stores_a_document_that_is_only_labelled_as_json(store: Store, content: bytes) -> None:
    """Rise, Storyline and Captivate save a pupil's place as plain text with the type application/json."""
    headers = {"Content-Type": "application/json"}

    saved = store("PUT", "activities/state", content, headers=headers, **STATE)

    assert saved.status_code == 204
    assert store("GET", "activities/state", **STATE).content == content


def test_post_needs_valid_json_in_the_body_and_in_the_stored_document(store: Store) -> None:
    assert store("POST", "activities/state", b"{", **STATE).status_code == 400
    store("PUT", "activities/state", b"{", **STATE)

    assert store("POST", "activities/state", {"page": 3}, **STATE).status_code == 400
    assert store("GET", "activities/state", **STATE).content == b"{"


def test_deleting_a_profile_requires_a_profile_id(store: Store) -> None:
    assert store("DELETE", "agents/profile", agent=ADA).status_code == 400


def test_state_of_one_agent_is_not_found_under_another_agent(store: Store) -> None:
    store("PUT", "activities/state", {"x": 1}, **STATE)

    assert (
        store("GET", "activities/state", **(STATE | {"agent": statement("ben")["actor"]})).status_code == 404
    )


def test_html_document_is_served_sandboxed_and_with_nosniff(store: Store) -> None:
    store("PUT", "activities/state", b"<script>alert(1)</script>", content_type="text/html", **STATE)

    answer = store("GET", "activities/state", **STATE)

    assert answer.headers["X-Content-Type-Options"] == "nosniff"
    assert "sandbox" in answer.headers["Content-Security-Policy"]


@pytest.mark.django_db(transaction=True)
def test_concurrent_creates_have_one_winner_and_concurrent_merges_lose_nothing(store: Store) -> None:
    statuses: list[int] = []

    def send(number: int) -> None:
        made = store("PUT", "agents/profile", {"n": number}, headers=NEW, agent=ADA, profileId="one")
        joined = store("POST", "agents/profile", {f"n{number}": 1}, agent=ADA, profileId="all")
        statuses.extend([made.status_code, joined.status_code])
        connections.close_all()

    threads = [threading.Thread(target=send, args=(number,)) for number in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(30)

    assert sorted(statuses) == [204] * 9 + [412] * 7
    kept = json.loads(bytes(XapiDocument.objects.get(document_id="all").content))
    assert kept == {f"n{number}": 1 for number in range(8)}
