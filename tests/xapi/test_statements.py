"""The xAPI statements resource: storing, querying and paging."""

import datetime as dt
import time
import tracemalloc
import uuid
from typing import Any

import pytest
from django.db import connection

from tests.memory import taken_by
from tests.plans import execute, most_read
from tests.xapi.conftest import VERB, Store, statement
from usability.xapi import query, references
from usability.xapi import store as records
from usability.xapi.models import XapiActivity, XapiStatement
from usability.xapi.versions import Version

pytestmark = pytest.mark.django_db


def new_id() -> str:
    return str(uuid.uuid4())


def ref(statement_id: str) -> dict[str, str]:
    return {"objectType": "StatementRef", "id": statement_id}


def voiding(statement_id: str) -> dict[str, Any]:
    return statement("teacher", "voided", object=ref(statement_id), result=None)


def test_put_statement_is_returned_with_the_properties_the_lrs_adds(store: Store) -> None:
    statement_id = new_id()
    sent = statement(timestamp="2026-03-01T12:00:00+02:00")

    answer = store("PUT", "statements", sent, statementId=statement_id)
    found = store("GET", "statements", statementId=statement_id)

    assert answer.status_code == 204
    whole = found.json()
    assert whole["id"] == statement_id
    assert whole["timestamp"] == "2026-03-01T10:00:00.000Z"
    assert whole["version"] == "1.0.0"
    assert whole["authority"]["account"]["name"].startswith("key:")
    assert {name: whole[name] for name in ("actor", "verb", "object", "result")} == {
        name: sent[name] for name in ("actor", "verb", "object", "result")
    }
    assert found.headers["Last-Modified"]


def test_generated_statement_id_is_a_version_4_uuid(store: Store) -> None:
    (given,) = store.put(statement())

    assert uuid.UUID(given).version == 4


def test_resent_statement_gets_200_and_a_different_one_with_its_id_gets_409(store: Store) -> None:
    statement_id = new_id()
    sent = statement() | {"id": statement_id}
    store.put(sent)

    again = store("POST", "statements", sent)
    other = store(
        "POST", "statements", [statement("ben") | {"id": new_id()}, sent | {"result": {"success": True}}]
    )

    assert again.status_code == 200
    assert other.status_code == 409
    assert other.json()["errors"][0]["loc"] == ["body", 1, "id"]
    assert XapiStatement.objects.count() == 1


def test_resent_statement_conflicts_only_if_it_gives_a_different_timestamp(store: Store) -> None:
    sent = statement(timestamp="2026-03-01T12:00:00Z") | {"id": new_id()}
    store.put(sent)

    assert store("POST", "statements", sent | {"timestamp": "2026-03-01T13:00:00+01:00"}).status_code == 200
    assert store("POST", "statements", sent | {"timestamp": "2026-03-01T12:00:01Z"}).status_code == 409
    del sent["timestamp"]
    assert store("POST", "statements", sent).status_code == 200


@pytest.mark.parametrize("has_older_digest", [False, True])
def test_case_of_context_uuids_does_not_cause_a_conflict(store: Store, has_older_digest: bool) -> None:
    statement_id, named = new_id(), "ec531277-b57b-4c15-8d91-d292c5b2b8f7"

    def naming(text: str) -> dict[str, Any]:
        return statement(context={"registration": text, "statement": ref(text)}) | {"id": statement_id}

    store.put(naming(named.upper()))
    if has_older_digest:
        XapiStatement.objects.update(digest=bytes(32))

    answers = [store("POST", "statements", naming(text)) for text in (named.upper(), named, new_id())]

    assert [answer.status_code for answer in answers] == [200, 200, 409]


def test_invalid_batch_stores_nothing_and_reports_every_invalid_statement(store: Store) -> None:
    batch = [statement(), statement(verb={"id": "no iri"}), statement(), statement(actor={"name": "x"})]

    answer = store("POST", "statements", batch)

    assert answer.status_code == 400
    assert [error["loc"] for error in answer.json()["errors"]] == [
        ["body", 1, "verb", "id"],
        ["body", 3, "actor"],
    ]
    assert answer.headers["X-Experience-API-Consistent-Through"]
    assert not XapiStatement.objects.exists()


def test_two_statements_of_one_batch_may_not_share_an_id(store: Store) -> None:
    twice = statement() | {"id": new_id()}

    assert store("POST", "statements", [twice, twice]).json()["errors"][0]["loc"] == ["body", 1, "id"]


def test_batch_of_more_than_500_statements_is_refused(store: Store) -> None:
    assert store("POST", "statements", [statement()] * 501).status_code == 400


def test_a_batch_of_500_is_stored_in_a_handful_of_queries(
    store: Store, django_assert_max_num_queries: Any
) -> None:
    with django_assert_max_num_queries(30):
        ids = store.put([statement(did="saw") for _ in range(500)])

    assert len(set(ids)) == 500


def test_statements_are_stored_in_batch_order(store: Store) -> None:
    ids = store.put([statement() for _ in range(20)])

    assert store.ids(ascending="true") == ids
    assert store.ids() == ids[::-1]


@pytest.mark.parametrize("ascending", ["true", "false"])
def test_paging_returns_every_statement_once_despite_new_writes(store: Store, ascending: str) -> None:
    ids = store.put([statement() for _ in range(23)])
    seen: list[str] = []
    answer = store("GET", "statements", limit="5", ascending=ascending)
    while True:
        page = answer.json()
        seen += [one["id"] for one in page["statements"]]
        assert len(page["statements"]) <= 5
        if not page["more"]:
            break
        store.put(statement("late"))  # A statement stored between two pages must not shift them.
        answer = store("GET", page["more"])

    wanted = ids if ascending == "true" else ids[::-1]
    assert [one for one in seen if one in ids] == wanted
    assert len(seen) == len(set(seen))


def test_page_ends_at_its_byte_limit(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(query, "PAGE_BYTES", 6_000)
    store.put([statement(result={"response": "x" * 2_000}) for _ in range(5)])
    store.put(statement(result={"response": "x" * 9_000}))

    first = store("GET", "statements").json()

    assert len(first["statements"]) == 1  # A single statement may exceed the limit.
    assert len(store("GET", first["more"]).json()["statements"]) == 2


def test_page_byte_limit_counts_numbers_as_they_are_returned(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    """PostgreSQL returns 1e308 with all its digits."""
    monkeypatch.setattr(query, "PAGE_BYTES", 50_000)
    store.put([statement(result={"extensions": {"a:b": [1e308] * 100}})] * 10)

    assert len(store("GET", "statements").content) <= 50_000


@pytest.mark.parametrize("number", [1e308, 5e-324])
def test_numbers_that_expand_beyond_the_body_limit_get_413(store: Store, number: float) -> None:
    answer = store("POST", "statements", [statement(result={"extensions": {"a:b": [number] * 10_000}})] * 2)

    assert answer.status_code == 413
    assert not XapiStatement.objects.exists()


def test_statements_beyond_the_page_byte_limit_are_not_fetched(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(query, "PAGE_BYTES", 1)
    for _ in range(6):
        store.put([statement(result={"response": "x" * 100_000})] * 15)

    tracemalloc.start()
    try:
        query.page("maths", query.Filter())
        _, most_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert most_bytes < 3_000_000  # The statements total 9 MB. Other threads are traced too.


def compute_many_search_keys() -> None:
    for number in range(2_000):
        references.keys_of(statement(object={"id": f"a:{number:03000}"}))


def test_computing_search_keys_does_not_retain_the_iris_in_memory() -> None:
    assert taken_by(compute_many_search_keys).kept_bytes < 1_000_000  # The IRIs total 6 MB.


def test_long_urls_invalid_at_their_end_are_refused_in_linear_time(store: Store) -> None:
    """A regular expression blocks the whole process while it backtracks."""
    actor = {"account": {"homePage": "https://" + "a" * 3_990 + " ", "name": "ada"}}
    store.put(statement())
    begun_s = time.process_time()

    assert store("POST", "statements", [statement(actor=actor)] * 20).status_code == 400
    assert time.process_time() - begun_s < 1  # Quadratic matching takes several seconds.


def test_many_definitions_of_one_activity_are_merged_in_linear_time() -> None:
    told = [{"id": "a:b", "definition": {"name": {f"x-{number}": ""}}} for number in range(50_000)]
    one = records.make_arrival(statement(context={"contextActivities": {"other": told}}), uuid.uuid4())
    begun_s = time.process_time()

    records.store([one], {}, app_name="maths", authority=statement()["actor"], version=Version.V1)

    assert time.process_time() - begun_s < 4  # Quadratic merging takes ten seconds.
    assert len(XapiActivity.objects.get().definition["name"]) == len(told)


def test_batch_refused_for_an_id_conflict_does_not_grow_the_key_index(store: Store) -> None:
    """Rolled-back rows count towards no limit, and vacuum never removes a key from this index."""

    def index_bytes() -> int:
        with connection.cursor() as cursor:
            cursor.execute("SELECT pg_relation_size('statement_by_key')")
            return cursor.fetchone()[0]

    (taken,) = store.put(statement())
    many = {"contextActivities": {"other": [{"id": f"a:{new_id()}"} for _ in range(10_000)]}}
    before = index_bytes()

    answer = store("POST", "statements", [statement(context=many), statement(did="passed", id=taken)])

    assert (answer.status_code, index_bytes()) == (409, before)


FILTERS = {
    "agent": (
        {"agent": {"account": {"homePage": "https://school.example", "name": "ada"}}},
        {"ada", "group", "about"},
    ),
    "verb": ({"verb": VERB + "completed"}, {"done"}),
    "activity": ({"activity": "https://maths.example/items/9"}, {"nine"}),
    "registration": ({"registration": "ec531277-b57b-4c15-8d91-d292c5b2b8f7"}, {"registered"}),
    "related activities": (
        {"activity": "https://maths.example/items/9", "related_activities": "true"},
        {"nine", "beside", "inner"},
    ),
    "related agents": (
        {"agent": {"mbox": "mailto:t@school.example"}, "related_agents": "true"},
        {"taught", "inner"},
    ),
    "both": ({"verb": VERB + "answered", "activity": "https://maths.example/items/9"}, {"nine"}),
}


def various() -> dict[str, dict[str, Any]]:
    teacher = {"mbox": "mailto:t@school.example"}
    ada = statement()["actor"]
    nine = {"id": "https://maths.example/items/9"}
    group = {"objectType": "Group", "member": [ada, teacher]}
    inner = {"objectType": "SubStatement"} | statement("ben", object=nine, context={"instructor": teacher})
    return {
        "ada": statement(),
        "group": statement(actor=group | {"member": [ada]}),
        "about": statement("ben", "met", object=ada | {"objectType": "Agent"}, result=None),
        "done": statement("ben", "completed"),
        "nine": statement("ben", object=nine),
        "registered": statement("ben", context={"registration": "EC531277-b57b-4c15-8d91-d292c5b2b8f7"}),
        "beside": statement("ben", context={"contextActivities": {"grouping": nine}}),
        "taught": statement("ben", context={"instructor": teacher}),
        "inner": statement("ben", "planned", object=inner, result=None),
    }


@pytest.mark.parametrize("named", FILTERS)
def test_statement_filter_returns_exactly_the_matching_statements(store: Store, named: str) -> None:
    filters, expected = FILTERS[named]
    told = various()
    names = dict(zip(store.put(list(told.values())), told, strict=True))

    assert {names[found] for found in store.ids(**filters)} == expected


def test_since_is_exclusive_and_until_is_inclusive(store: Store) -> None:
    ids = store.put([statement() for _ in range(3)])
    stored = store("GET", "statements", statementId=ids[1]).json()["stored"]

    assert store.ids(since=stored) == [ids[2]]
    assert store.ids(until=stored) == [ids[1], ids[0]]


def test_voided_statement_is_returned_only_by_voided_statement_id(store: Store) -> None:
    (wrong,) = store.put([statement()])
    (void,) = store.put([voiding(wrong)])

    assert store("GET", "statements", statementId=wrong).status_code == 404
    assert store("GET", "statements", voidedStatementId=wrong).json()["id"] == wrong
    assert store("GET", "statements", voidedStatementId=void).status_code == 404
    assert store.ids() == [void]
    # The voiding statement matches through its target.
    assert store.ids(agent=statement()["actor"]) == [void]


def test_statement_is_voided_even_if_the_voiding_statement_arrived_first(store: Store) -> None:
    later = new_id()
    store.put(voiding(later))
    store.put(statement() | {"id": later})

    assert store("GET", "statements", statementId=later).status_code == 404


def test_a_voiding_statement_cannot_be_voided(store: Store) -> None:
    (wrong,) = store.put([statement()])
    (void,) = store.put([voiding(wrong)])
    store.put(voiding(void))

    assert store("GET", "statements", statementId=void).status_code == 200
    assert store("GET", "statements", statementId=wrong).status_code == 404


@pytest.mark.parametrize("order", [(0, 1, 2), (2, 1, 0), (1, 0, 2), (1, 2, 0)])
def test_filters_follow_a_chain_of_statement_refs_stored_in_any_order(
    store: Store, order: tuple[int, ...]
) -> None:
    ids = [new_id() for _ in range(3)]
    chain = [
        statement(did="scored") | {"id": ids[0]},
        statement("x", "liked", object=ref(ids[0]), result=None) | {"id": ids[1]},
        statement("y", "shared", object=ref(ids[1]), result=None) | {"id": ids[2]},
    ]
    for place in order:
        store.put(chain[place])

    assert set(store.ids(verb=VERB + "scored")) == set(ids)
    assert set(store.ids(verb=VERB + "liked")) == {ids[1], ids[2]}


def naming(activities: int) -> dict[str, Any]:
    others = [{"id": f"https://maths.example/items/{n}"} for n in range(activities)]
    return statement() | {"context": {"contextActivities": {"other": others}}}


def test_statement_with_many_search_keys_does_not_pass_them_to_its_referrers(store: Store) -> None:
    (wide,) = store.put([naming(1_000)])
    store.put([statement("x", "liked", object=ref(wide), result=None) for _ in range(3)])

    assert store.ids(activity="https://maths.example/items/999", related_activities="true") == [wide]
    assert max(len(one.keys) for one in XapiStatement.objects.exclude(statement_id=wide)) < 20


def test_request_naming_over_50000_agents_activities_and_verbs_gets_413(store: Store) -> None:
    answer = store("POST", "statements", [naming(20_000) for _ in range(3)])

    assert answer.status_code == 413
    assert "50,000" in answer.json()["detail"]
    assert not XapiStatement.objects.exists()


def test_cycle_of_statement_refs_terminates(store: Store) -> None:
    ids = [new_id(), new_id()]
    store.put([statement("x", f"v{n}", object=ref(ids[1 - n]), result=None) | {"id": ids[n]} for n in (0, 1)])

    assert set(store.ids(verb=VERB + "v0")) == set(ids)


def test_activity_definitions_are_merged_across_statements(store: Store) -> None:
    item = "https://maths.example/items/7"
    for definition in (
        {"name": {"en": "Seven"}, "type": "a:b"},
        {"name": {"de": "Sieben"}},
        {"name": {"en": "No 7"}},
    ):
        store.put(statement(object={"id": item, "definition": definition}))

    known = store("GET", "activities", activityId=item).json()
    canonical = store(
        "GET", "statements", limit="1", format="canonical", headers={"Accept-Language": "de"}
    ).json()

    assert known["definition"] == {"name": {"en": "No 7", "de": "Sieben"}, "type": "a:b"}
    assert canonical["statements"][0]["object"]["definition"]["name"] == {"de": "Sieben"}


@pytest.mark.parametrize(
    "newer",
    [
        {"correctResponsesPattern": ["a"]},
        {"choices": [{"id": "a"}]},
        {"choices": [{"id": "b"}, {"id": "a"}]},
        {"extensions": {"a:b": {"points": 1}}},
    ],
)
def test_newer_definition_wins_even_if_it_only_removes_or_reorders_values(
    store: Store, newer: dict[str, Any]
) -> None:
    item = "https://maths.example/items/7"
    first = {
        "interactionType": "choice",
        "correctResponsesPattern": ["a", "b"],
        "choices": [{"id": "a"}, {"id": "b"}],
        "extensions": {"a:b": {"points": 1, "is_optional": True}},
    }

    for definition in (first, first | newer):
        store.put(statement(object={"id": item, "definition": definition}))

    assert store("GET", "activities", activityId=item).json()["definition"] == first | newer


def test_canonical_format_does_not_repeat_a_large_definition_without_bound(store: Store) -> None:
    item, question = "https://maths.example/items/7", {"format": "canonical", "ascending": "true"}
    long = {"extensions": {"a:b": "x" * 1_000_000}}
    store.put(statement(object={"id": item, "definition": long}))
    store.put(
        statement("ben", object={"id": item}, context={"contextActivities": {"other": [{"id": item}] * 60}})
    )

    first, second = store("GET", "statements", **question).json()["statements"]

    assert first["object"]["definition"] == long
    assert second["object"] == {"id": item}


def test_merged_activity_definition_stops_growing_at_the_page_byte_limit(store: Store) -> None:
    item = "https://maths.example/items/7"
    for name in "abc":
        definition = {"extensions": {f"a:{name}": "x" * 4_000_000}}
        store.put(statement(object={"id": item, "definition": definition}))

    known = store("GET", "activities", activityId=item).json()

    assert list(known["definition"]["extensions"]) == ["a:a", "a:b"]


def test_agents_resource_returns_only_what_the_request_supplied(store: Store) -> None:
    store.put(statement(actor=statement()["actor"] | {"name": "Ada Lovelace"}))

    person = store("GET", "agents", agent=statement()["actor"]).json()

    assert person == {"objectType": "Person", "account": [statement()["actor"]["account"]]}


@pytest.mark.parametrize(
    "wrong",
    [
        {"foo": "bar"},
        {"StatementId": "fd41c918-b88b-4b20-a0a5-a4c32391aaa0"},
        {"limit": "-1"},
        {"format": "short"},
        {"ascending": "yes"},
        {"agent": "ada"},
        {"since": "yesterday"},
        {"cursor": "x"},
        {"statementId": "fd41c918-b88b-4b20-a0a5-a4c32391aaa0", "verb": "a:b"},
    ],
)
def test_invalid_query_parameter_gets_400(store: Store, wrong: dict[str, str]) -> None:
    answer = store("GET", "statements", **wrong)

    assert answer.status_code == 400
    assert answer.json()["errors"][0]["loc"] == ["query", list(wrong)[-1]]


def test_head_is_get_without_a_body(store: Store) -> None:
    store.put(statement())

    answer = store("HEAD", "statements")

    assert answer.status_code == 200
    assert answer.content == b""
    assert int(answer.headers["Content-Length"]) > 100


def test_retention_deletes_only_statements_older_than_the_cutoff(store: Store) -> None:
    from usability.xapi.store import delete_older_than

    ids = store.put([statement(), statement()])
    now = dt.datetime.now(tz=dt.UTC)
    XapiStatement.objects.filter(statement_id=ids[0]).update(stored=now - dt.timedelta(days=400))

    assert delete_older_than(now - dt.timedelta(days=365)) == 1
    assert store.ids() == [ids[1]]


def defined(iri: str) -> dict[str, Any]:
    return {"id": iri, "definition": {"name": {"en": "What a pupil wrote"}}}


def activities() -> set[tuple[str, str]]:
    return set(XapiActivity.objects.values_list("app_name", "iri"))


def test_activity_is_deleted_with_the_last_statement_of_its_app_that_names_it(
    store: Store, other: Store
) -> None:
    around = {"contextActivities": {"parent": [defined("a:forum")], "other": [defined("a:thread")]}}
    store.put(statement(object=defined("a:post"), context=around))
    moment = dt.datetime.now(tz=dt.UTC)
    store.put(statement(context={"contextActivities": {"grouping": [{"id": "a:forum"}]}}))
    other.put(statement(object=defined("a:post")))

    records.delete_older_than(moment)

    assert activities() == {("maths", "a:forum"), ("piano", "a:post")}


def test_erasure_deletes_activities_that_only_that_student_named(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(records, "ERASED_AT_ONCE", 1)
    post, _ = store.put([statement("ada", object=defined(iri)) for iri in ("a:post", "a:item")])
    store.put(statement("ben", object={"id": "a:item"}))
    store.put(statement("ben", "liked", object={"objectType": "StatementRef", "id": post}))

    assert records.delete_student("ada") == 2
    assert activities() == {("maths", "a:item")}


def test_erasure_checks_for_unused_activities_without_scanning_all_statements(store: Store) -> None:
    for _ in range(4):
        store.put([statement("ben", object=defined("a:course")) for _ in range(500)])
    execute("ANALYZE xapi_statement")

    def come_and_go() -> None:
        around = {"contextActivities": {"parent": [{"id": "a:course"}]}}
        store.put(statement("ada", object=defined("a:post"), context=around))
        records.delete_student("ada")

    assert most_read("xapi_statement", come_and_go) < 100
    assert activities() == {("maths", "a:course")}


def test_erasure_deletes_a_students_statements_and_documents_by_pseudonym(store: Store) -> None:
    from usability.xapi.store import delete_student

    store.put([statement("ada"), statement("ben")])
    store(
        "PUT", "activities/state", {"at": 3}, activityId="a:b", agent=statement("ada")["actor"], stateId="s"
    )

    assert delete_student("ada") == 2
    assert len(store.ids()) == 1


def test_statement_stays_voided_after_the_voiding_actor_is_erased(store: Store) -> None:
    from usability.xapi.store import delete_student

    wrong, right, void = store.put(
        [statement("ada"), statement("ada"), voiding(new_id()) | {"actor": statement("ada")["actor"]}]
    )
    store.put([voiding(wrong), voiding(void), statement("teacher", object=ref(right))])

    assert delete_student("teacher") == 3

    assert set(store.ids()) == {right, void}
    assert store("GET", "statements", voidedStatementId=wrong).json()["id"] == wrong


def test_account_name_that_is_no_valid_student_id_can_still_be_erased(store: Store) -> None:
    from usability.xapi.store import delete_student

    store.put([statement("..")])
    store("PUT", "activities/state", {"at": 3}, activityId="a:b", agent=statement("..")["actor"], stateId="s")

    assert delete_student("..") == 2
