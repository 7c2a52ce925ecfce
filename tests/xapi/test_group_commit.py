"""xAPI requests batched into one transaction: each gets its own response, and none can fail another."""

import uuid
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

import pytest
from django.db import connection, transaction

from gaia_site.keys import issue_session_token, principal_of
from tests.locks import in_one_group, run_concurrently, until_waited_for
from tests.polling import eventually
from tests.xapi.conftest import Store, statement
from tests.xapi.test_derived_metrics import envelope, graded
from usability.models import AppHealthCount, Student, UsabilityMetric
from usability.xapi import pupils

pytestmark = pytest.mark.django_db(transaction=True)


def answers(call: Callable[[Any], Any], items: list[Any]) -> list[Any]:
    return [one.result() for one in in_one_group(call, items)]


def metrics_and_transactions() -> tuple[int, int]:
    with connection.cursor() as cursor:
        cursor.execute("SELECT count(*), count(DISTINCT received_at) FROM usability_metrics")
        return cursor.fetchone()


def test_grouped_requests_each_get_their_own_ids_and_metrics_header(store: Store) -> None:
    sent = [statement("ada"), statement("ben", "liked", result=None), [statement("cem"), statement("dan")]]

    told = answers(partial(store, "POST", "statements"), sent)

    assert [one for answer in told for one in answer.json()] == store.ids(ascending="true")
    assert [one.headers["X-Gaia-Metrics"][:9] for one in told] == ["stored=1", "stored=0,", "stored=2"]
    assert metrics_and_transactions() == (3, 1)
    assert dict(AppHealthCount.objects.values_list("measure", "count")) == {"accepted": 3, "rejected": 1}


def test_grouped_duplicate_is_stored_once_and_a_conflict_fails_only_its_request(store: Store) -> None:
    (taken,) = store.put(statement("eva"))
    first = statement("ada", id=str(uuid.uuid4()))
    sent = [first, first, [statement("ben"), statement("cem", id=taken)], statement("dan")]

    told = answers(partial(store, "POST", "statements"), sent)

    assert [one.status_code for one in told] == [200, 200, 409, 200]
    assert told[2].json()["errors"][0]["loc"] == ["body", 1, "id"]
    assert sorted(UsabilityMetric.objects.values_list("student_id", flat=True)) == ["ada", "dan", "eva"]


def test_request_blocked_by_an_import_blocks_neither_its_group_nor_its_activity(store: Store) -> None:
    item = {"id": "https://maths.example/items/7", "definition": {"name": {"en": "Seven"}}}
    ada, ben = statement("ada", object=item), statement("ben", object=item)
    store.put(ben)

    with transaction.atomic():
        Student.objects.create(student_id="ada")
        group = run_concurrently(answers, store.put, [ada, ben])
        eventually(lambda: UsabilityMetric.objects.count() == 2, what="ben's second metric")
        until_waited_for()
        run_concurrently(store.put, ben).result(10)

    assert len(group.result()) == 2
    assert UsabilityMetric.objects.count() == 4


def test_with_the_lrs_disabled_a_grouped_duplicate_counts_once(store: Store, settings: Any) -> None:
    settings.GAIA = replace(settings.GAIA, xapi_lrs_enabled=False)
    first = statement(id=str(uuid.uuid4()))

    answers(partial(store, "POST", "statements"), [first, first, statement(), statement()])

    assert metrics_and_transactions() == (3, 1)


def test_students_daily_limit_fails_only_their_request_in_a_group(
    key: Callable[..., str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pupils, "DAY_LIMIT", 1)
    issuer = principal_of(key())

    def send(name: str) -> int:
        token, _ = issue_session_token(issuer, student_id=name, app_name="maths", ttl_s=60)
        return Store(token)("POST", "statements", statement(name)).status_code

    send("ben")

    assert answers(send, ["ada", "ben", "cem"]) == [200, 429, 200]


def test_grouped_caliper_envelopes_each_get_their_own_result(key: Callable[..., str]) -> None:
    bearer = {"Authorization": f"Bearer {key()}"}
    send = partial(Store(""), "POST", "/api/v1/usability/caliper", headers=bearer)
    first = envelope(graded())

    told = [one.json() for one in answers(send, [first, envelope(graded(), {}, graded()), first])]

    assert [(one["accepted"], len(one["rejected"]), one["duplicate"]) for one in told] == [
        (1, 0, False),
        (2, 1, False),
        (1, 0, True),
    ]
    assert metrics_and_transactions() == (3, 1)


def test_later_of_two_grouped_ratings_of_a_session_wins(key: Callable[..., str]) -> None:
    bearer = {"Authorization": f"Bearer {key()}"}
    send = partial(Store(""), "POST", "/api/v1/usability/ratings", headers=bearer)
    given = [("ada", 1), ("ben", 2), ("ada", 3)]
    sitting = {"app_name": "maths", "session_id": "s"}

    told = answers(send, [sitting | {"student_id": name, "rating": rating} for name, rating in given])

    assert [one.json()["rating"] for one in told] == [3, 2, 3]
    assert metrics_and_transactions() == (2, 1)
