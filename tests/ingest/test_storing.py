"""`Ingest` on a real database: stored rows, duplicate batches, idempotency keys, help requests, rosters."""

import asyncio
import datetime as dt
import math
from contextlib import suppress
from unittest.mock import AsyncMock

import msgspec
import psycopg
import pytest
from asgiref.sync import sync_to_async
from django.db.models import Sum
from uuid_utils.compat import uuid7

from gaia_site.api.hot import HotResponse
from gaia_site.problems import Problem
from tests.ingest.senders import app_key, metric, request, send_batch
from tests.polling import eventually
from usability.ingest.decode import BATCH_LIMIT
from usability.ingest.endpoint import Ingest, _conninfo
from usability.ingest.health import CLICKS_A_METRIC
from usability.models import (
    AppHealthCount,
    Classroom,
    Enrollment,
    HelpRequest,
    School,
    Student,
    UsabilityMetric,
)
from usability.querysets import moment_of
from usability.services.pupil_data import erase_pupil

pytestmark = pytest.mark.django_db(transaction=True)


@sync_to_async
def rows() -> list[UsabilityMetric]:
    return list(UsabilityMetric.objects.order_by("timestamp", "id"))


COUNTED = "counted"
"""An app used only in this file, because the shared web process writes other files' counts seconds late."""


@sync_to_async
def health_counts() -> dict[str, int]:
    """Return the health counts summed over all hours, because the hour may change between two requests."""
    return dict(AppHealthCount.objects.filter(app_name=COUNTED).values_list("measure").annotate(Sum("count")))


async def test_acknowledged_metric_is_stored_with_every_field(ingest: Ingest) -> None:
    at = dt.datetime.now(tz=dt.UTC) - dt.timedelta(seconds=30)
    details = {"item": "fractions/7", "correct": True, "attempt": 2, "sdk": "1.2.0"}

    answer = await send_batch(
        ingest, metric(metric_type="answer", metric_value=1, timestamp=at.isoformat(), metadata=details)
    )

    assert (answer.status, answer.body) == (202, {"accepted": 1, "rejected": [], "duplicate": False})
    (row,) = await rows()
    assert (row.student_id, row.app_name, row.metric_type, row.metric_value) == (
        "stu-0001",
        "maths",
        "answer",
        1,
    )
    assert (row.session_id, row.metadata, row.timestamp) == ("sitting-1", details, at)
    assert abs(row.received_at - dt.datetime.now(tz=dt.UTC)) < dt.timedelta(seconds=10)
    assert abs(moment_of(row.id) - row.received_at) < dt.timedelta(milliseconds=2)


async def test_a_stored_metric_is_found_by_its_id(ingest: Ingest) -> None:
    await send_batch(ingest, metric())
    (row,) = await rows()

    found = await sync_to_async(UsabilityMetric.objects.with_id)(row.id)

    assert found.student_id == "stu-0001"


async def test_valid_metrics_of_a_mixed_batch_are_stored(ingest: Ingest) -> None:
    answer = await send_batch(ingest, [metric(), metric(metric_type="nonsense"), metric(student_id="stu-2")])

    assert answer.body["accepted"] == 2
    assert [(r["index"], r["loc"]) for r in answer.body["rejected"]] == [(1, ["body", 1, "metric_type"])]
    assert sorted(row.student_id for row in await rows()) == ["stu-0001", "stu-2"]


async def test_ids_preserve_the_order_of_a_batch(ingest: Ingest) -> None:
    moment = dt.datetime.now(tz=dt.UTC).isoformat()
    await send_batch(ingest, [metric(metric_value=n, timestamp=moment) for n in range(200)])

    assert [row.metric_value for row in await rows()] == list(range(200))


async def test_duplicate_batch_id_is_acknowledged_and_not_stored_again(ingest: Ingest) -> None:
    caller = app_key("maths")
    batch = {"batch_id": "b-1", "metrics": [metric(), metric()]}

    first = await send_batch(ingest, batch, principal=caller)
    second = await send_batch(ingest, batch, principal=caller)

    assert (first.body["duplicate"], second.body["duplicate"]) == (False, True)
    assert second.body["accepted"] == 2
    assert len(await rows()) == 2


async def test_time_that_a_body_took_to_arrive_is_not_taken_for_clock_skew(ingest: Ingest) -> None:
    sent_at = dt.datetime.now(tz=dt.UTC) - dt.timedelta(seconds=8)
    slow = request({"sent_at": sent_at.isoformat(), "metrics": [metric(timestamp=sent_at.isoformat())]})

    await ingest.take(msgspec.structs.replace(slow, began_s=sent_at.timestamp()))

    (row,) = await rows()
    assert abs(row.timestamp - sent_at) < dt.timedelta(milliseconds=1)


async def test_retry_with_a_new_sent_at_is_a_duplicate(ingest: Ingest) -> None:
    caller, batch = app_key("maths"), {"batch_id": "b-1", "metrics": [metric(timestamp=None)]}
    await send_batch(ingest, batch | {"sent_at": "2026-11-24T12:00:00Z"}, principal=caller)

    retry = await send_batch(ingest, batch | {"sent_at": "2026-11-24T12:00:02Z"}, principal=caller)

    assert retry.body["duplicate"] is True
    assert len(await rows()) == 1


async def test_concurrent_copies_of_a_batch_are_stored_once(ingest: Ingest, settings) -> None:
    caller = app_key("maths")
    other = Ingest(ingest._buffer._conninfo, None)
    batch = {"batch_id": f"b-{uuid7()}", "metrics": [metric(metric_value=n) for n in range(5)]}

    answers = await asyncio.gather(
        *(send_batch((ingest, other)[n % 2], batch, principal=caller) for n in range(20))
    )
    await other.close()

    assert sorted(answer.body["duplicate"] for answer in answers) == [False] + [True] * 19
    assert len(await rows()) == 5


async def test_batch_ids_are_scoped_per_app(ingest: Ingest) -> None:
    for app_name in ("maths", "piano"):
        batch = {"batch_id": "b-1", "metrics": [metric(app_name=app_name)]}
        answer = await send_batch(ingest, batch, principal=app_key(app_name))
        assert answer.body["duplicate"] is False

    assert len(await rows()) == 2


@pytest.mark.parametrize("name", ["batch_id", "idempotency_key"])
async def test_batch_ids_and_idempotency_keys_are_scoped_per_student_and_appless_key(
    ingest: Ingest, name: str
) -> None:
    """Otherwise a student could claim a classmate's batch ids, and those batches would be acknowledged but lost."""
    callers = [app_key("maths", student_id="ada"), app_key("maths", student_id="ben"), app_key(), app_key()]

    for caller in callers:
        body, named = {"metrics": [metric(student_id=caller.student_id or "cleo")]}, {name: "b-1"}
        if name == "batch_id":
            await send_batch(ingest, body | named, principal=caller)
        else:
            await send_batch(ingest, body, principal=caller, **named)

    assert len(await rows()) == len(callers)


async def test_repeated_idempotency_key_replays_the_first_response(ingest: Ingest) -> None:
    caller = app_key("maths")
    body = [metric()]

    first = await send_batch(ingest, body, principal=caller, idempotency_key="once")
    second = await send_batch(ingest, body, principal=caller, idempotency_key="once")

    assert first.body == second.body
    assert second.headers["Idempotent-Replayed"] == "true"
    assert "Idempotent-Replayed" not in first.headers
    assert len(await rows()) == 1


async def test_an_idempotency_key_with_another_body_is_refused(ingest: Ingest) -> None:
    caller = app_key("maths")
    await send_batch(ingest, [metric()], principal=caller, idempotency_key="once")

    with pytest.raises(Problem) as refused:
        await send_batch(ingest, [metric(metric_value=9)], principal=caller, idempotency_key="once")

    assert refused.value.slug == "idempotency-mismatch"
    assert len(await rows()) == 1


async def test_validate_only_stores_no_metrics_or_students(ingest: Ingest) -> None:
    answer = await send_batch(ingest, [metric(), metric(metric_value=-1)], query={"validate_only": "1"})

    assert (answer.status, answer.body["accepted"], len(answer.body["rejected"])) == (200, 1, 1)
    assert await rows() == []
    assert not await Student.objects.aexists()


async def test_unknown_student_is_created_as_unassigned(ingest: Ingest) -> None:
    await send_batch(ingest, metric(student_id="stranger"))

    (row,) = await rows()
    assert row.classroom_id is None
    assert [student.student_id async for student in Student.objects.unassigned()] == ["stranger"]
    assert (await Student.objects.aget()).first_seen_app == "maths"


async def test_help_request_gets_a_row_and_an_id_shared_with_its_metric(ingest: Ingest) -> None:
    answer = await send_batch(ingest, [metric(), metric(metric_type="help_request", metric_value=1)])

    (help_id,) = answer.body["help_requests"]
    asked = await HelpRequest.objects.select_related("alert").aget(id=help_id)
    assert (asked.student_id, asked.app_name, asked.state) == ("stu-0001", "maths", "sent")
    assert (await sync_to_async(UsabilityMetric.objects.with_id)(asked.id)).metric_type == "help_request"


async def test_help_request_withdrawal_is_stored_as_done(ingest: Ingest) -> None:
    answer = await send_batch(ingest, metric(metric_type="help_request", metric_value=0))

    (help_id,) = answer.body["help_requests"]
    taken_back = await HelpRequest.objects.aget(id=help_id)
    assert (taken_back.state, taken_back.is_unanswered) == ("done", False)


async def test_retried_help_request_returns_the_same_id(ingest: Ingest) -> None:
    caller = app_key("maths")
    batch = {"batch_id": "h-1", "metrics": [metric(metric_type="help_request", metric_value=1)]}

    first = await send_batch(ingest, batch, principal=caller)
    second = await send_batch(ingest, batch, principal=caller)

    assert first.body["help_requests"] == second.body["help_requests"]
    assert await HelpRequest.objects.acount() == 1


@pytest.mark.parametrize(("batch_id", "key"), [("h-1", None), (None, "k-1"), ("h-1", "k-1")])
async def test_retried_batch_returns_only_its_own_help_request_ids(
    ingest: Ingest, batch_id: str | None, key: str | None
) -> None:
    asking = metric(metric_type="help_request", metric_value=1)
    batch = {"batch_id": batch_id, "metrics": [metric(), asking, metric(), asking]}
    how = {"principal": app_key("maths")} | ({"idempotency_key": key} if key else {})
    first = await send_batch(ingest, batch, **how)
    await send_batch(ingest, metric(metric_type="help_request", metric_value=0))

    again = await send_batch(ingest, batch, **how)

    assert again.body["help_requests"] == first.body["help_requests"]


async def test_concurrent_requests_each_get_their_own_response(
    ingest: Ingest,
) -> None:
    await send_batch(ingest, metric())
    bodies = [[metric(student_id=f"s-{n}", metric_value=n) for _ in range(n % 4 + 1)] for n in range(40)]

    answers = await asyncio.gather(*(send_batch(ingest, body) for body in bodies))

    assert [answer.body["accepted"] for answer in answers] == [len(body) for body in bodies]
    assert len(await rows()) == 1 + sum(map(len, bodies))


async def test_idempotency_key_is_bound_to_one_body_independently_of_the_batch_id(ingest: Ingest) -> None:
    caller = app_key()

    async def call(batch_id: str, value: int, key: str) -> HotResponse:
        body = {"batch_id": batch_id, "metrics": [metric(metric_value=value, timestamp=None)]}
        return await send_batch(ingest, body, principal=caller, idempotency_key=key)

    first = await call("b-1", 1, "k-1")
    again = await call("b-1", 1, "k-1")
    known_batch = [await call("b-1", 1, "k-2") for _ in range(2)]
    with pytest.raises(Problem) as refusal:
        await call("b-2", 1, "k-1")

    assert (first.headers, first.body["duplicate"]) == ({}, False)
    assert (again.headers, again.body) == ({"Idempotent-Replayed": "true"}, first.body)
    assert [answer.body["duplicate"] for answer in known_batch] == [True, True]
    assert [bool(answer.headers) for answer in known_batch] == [False, True]
    assert refusal.value.slug == "idempotency-mismatch"
    assert len(await rows()) == 1


async def test_concurrent_requests_with_one_idempotency_key_get_the_same_response(ingest: Ingest) -> None:
    caller = app_key()
    body = {"batch_id": "b-1", "metrics": [metric(timestamp=None)]}

    answers = await asyncio.gather(
        *(send_batch(ingest, body, principal=caller, idempotency_key="k") for _ in range(12))
    )

    assert all(answer.body == answers[0].body for answer in answers)
    assert [answer.headers for answer in answers].count({}) == 1
    assert len(await rows()) == 1


@pytest.mark.parametrize("other", [{"batch_id": "b-2"}, {}])
async def test_batch_that_loses_the_race_for_an_idempotency_key_is_not_stored(
    ingest: Ingest, other: dict[str, str]
) -> None:
    caller = app_key()
    bodies = [{"batch_id": "b-1", "metrics": [metric()]}, {**other, "metrics": [metric()]}]

    answers = await asyncio.gather(
        *(send_batch(ingest, body, principal=caller, idempotency_key="k") for body in bodies),
        return_exceptions=True,
    )

    assert [one.slug for one in answers if isinstance(one, Problem)] == ["idempotency-mismatch"]
    assert len(await rows()) == 1


async def test_retry_stores_a_batch_that_failed_after_reserving_its_idempotency_key(
    ingest: Ingest, monkeypatch: pytest.MonkeyPatch
) -> None:
    caller = app_key()
    body = {"batch_id": "b-1", "metrics": [metric()]}
    with monkeypatch.context() as patch:
        patch.setattr(ingest, "_store_metrics", AsyncMock(side_effect=TimeoutError))
        with pytest.raises(Problem):
            await send_batch(ingest, body, principal=caller, idempotency_key="k")

    retry = await send_batch(ingest, body, principal=caller, idempotency_key="k")

    assert (retry.headers, retry.body["duplicate"]) == ({}, False)
    assert len(await rows()) == 1


async def test_idempotency_key_is_recorded_even_if_every_metric_is_rejected(ingest: Ingest) -> None:
    caller = app_key()
    refused = [metric(metric_type="feeling", timestamp=None)]

    answers = [await send_batch(ingest, refused, principal=caller, idempotency_key="k") for _ in range(2)]
    with pytest.raises(Problem) as refusal:
        await send_batch(ingest, [metric()], principal=caller, idempotency_key="k")

    assert answers[0].body == answers[1].body
    assert [bool(answer.headers) for answer in answers] == [False, True]
    assert refusal.value.slug == "idempotency-mismatch"
    assert await rows() == []


async def test_retried_batch_is_counted_once_in_app_health(
    ingest: Ingest,
) -> None:
    caller = app_key(COUNTED)
    body = {
        "batch_id": "b-1",
        "metrics": [metric(app_name=COUNTED, metric_type=kind) for kind in ("dead_click", "feeling")],
    }

    for _ in range(3):
        await send_batch(ingest, body, principal=caller)
    await ingest.close()

    counts = await health_counts()
    assert counts == {"accepted": 1, "dead_click": 3, "rejected": 1}


@pytest.mark.parametrize(
    ("body", "more", "counted"),
    [
        (b'[{"student_id": ', {}, {"bad_body": 1}),
        ([metric(app_name=COUNTED)] * (BATCH_LIMIT + 1), {}, {"too_many_metrics": 1}),
        (b"student_id=p1", {"content_type": "application/x-www-form-urlencoded"}, {"wrong_content_type": 1}),
        ([metric(app_name="Counted")] * 2, {}, {"foreign_app": 2}),
        (b'[{"student_id": ', {"query": {"validate_only": "1"}}, {}),
    ],
    ids=["cut off", "too long", "a form", "a misspelt app", "only validated"],
)
async def test_app_health_shows_why_an_app_has_stored_nothing(
    ingest: Ingest, body: object, more: dict[str, object], counted: dict[str, int]
) -> None:
    with suppress(Problem):
        await send_batch(ingest, body, principal=app_key(COUNTED), **more)
    await ingest.close()

    rejected = AppHealthCount.objects.filter(app_name=COUNTED).values_list("label", "count")
    assert await sync_to_async(dict)(rejected) == counted


async def test_click_metric_with_value_0_adds_no_clicks_to_app_health(ingest: Ingest) -> None:
    await send_batch(ingest, metric(app_name=COUNTED, metric_type="dead_click", metric_value=0))
    await ingest.close()

    assert await health_counts() == {"accepted": 1}


async def test_absurd_click_counts_are_capped_in_app_health(ingest: Ingest) -> None:
    absurd = [metric(app_name=COUNTED, metric_type="dead_click", metric_value=1e15)] * 5_000

    for _ in range(2):
        assert (await send_batch(ingest, absurd)).status == 202
    await ingest.close()

    counts = await health_counts()
    assert counts == {"accepted": 10_000, "dead_click": 10_000 * CLICKS_A_METRIC}


async def test_health_counts_with_ever_new_labels_do_not_pile_up_beyond_the_limit(
    ingest: Ingest, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("usability.ingest.buffer.COUNTS_LIMIT", 10)
    clicks = [
        metric(app_name=COUNTED, metric_type="dead_click", metric_value=1, metadata={"element": f"e-{n}"})
        for n in range(50)
    ]

    await send_batch(ingest, clicks)
    await ingest.close()

    assert len(await rows()) == 50
    assert sum((await health_counts()).values()) == 10


async def test_student_keeps_the_class_when_the_roster_is_refreshed_mid_request(ingest: Ingest) -> None:
    def enroll() -> Classroom:
        school = School.objects.create(name="A school")
        room = Classroom.objects.create(school=school, name="7b", app_names=["maths"])
        student = Student.objects.create(student_id="ada", display_name="Ada")
        Enrollment.objects.create(student=student, classroom=room)
        return room

    room = await sync_to_async(enroll)()
    await send_batch(ingest, metric(student_id="ada"))

    # One of the two students must be looked up. Meanwhile, a refresh evicts the other from the cache.
    under_way = asyncio.create_task(
        send_batch(ingest, [metric(student_id="ada"), metric(student_id="nobody-yet")])
    )
    await asyncio.sleep(0)
    ingest._sent.clear()
    await ingest._read_roster()
    await under_way

    assert {row.classroom_id for row in await rows() if row.student_id == "ada"} == {room.pk}


async def test_concurrent_batches_with_more_students_than_the_roster_cache_holds_are_stored(
    ingest: Ingest, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("usability.ingest.roster.CACHE_LIMIT", 1)
    ingest._roster_read_s = math.inf  # no refresh
    ingest._roster.learn({f"cached-{n}": () for n in range(4)})
    bodies = [[metric(student_id=f"cached-{n}"), metric(student_id=f"new-{n}")] for n in range(4)]

    await asyncio.gather(*(send_batch(ingest, body) for body in bodies))

    assert len(await rows()) == 8


async def test_roster_refresh_evicts_students_who_have_stopped_sending(ingest: Ingest) -> None:
    for names in (["ada", "ben"], ["ada"], ["ada"]):
        await send_batch(ingest, [metric(student_id=name) for name in names])
        await ingest._read_roster()

    assert ingest._roster.unknown({"ada": "maths", "ben": "maths"}) == {"ben": "maths"}


@pytest.mark.parametrize("sends_again", [False, True])
async def test_erased_student_gets_a_row_again_only_with_a_metric_from_after_the_erasure(
    ingest: Ingest, sends_again: bool
) -> None:
    await send_batch(ingest, metric(student_id="ada"))
    await sync_to_async(lambda: list(erase_pupil("ada", who=None)))()
    if sends_again:
        await send_batch(ingest, metric(student_id="ada"))

    await ingest._read_roster()

    assert await Student.objects.acount() == len(await rows()) == sends_again


async def test_help_request_of_a_just_moved_student_goes_to_the_new_class(ingest: Ingest) -> None:
    """The old class raises no alerts about a student who has left it."""
    school = await School.objects.acreate(name="A school")
    old, new = [await Classroom.objects.acreate(school=school, name=name) for name in ("7a", "7b")]
    await Enrollment.objects.acreate(student=await Student.objects.acreate(student_id="ada"), classroom=old)
    await send_batch(ingest, metric(student_id="ada"))
    await Enrollment.objects.aupdate(classroom=new)

    await send_batch(ingest, metric(student_id="ada", metric_type="help_request", metric_value=1))

    assert [row.classroom_id for row in await rows()] == [old.pk, new.pk]
    assert (await HelpRequest.objects.aget()).classroom_id == new.pk


async def test_help_request_does_not_wait_for_an_import_that_locks_the_student(ingest: Ingest) -> None:
    """Otherwise every batch in the same commit would wait too, until it timed out."""
    await sync_to_async(Student.objects.create)(student_id="ada")
    with psycopg.connect(_conninfo()) as importing:
        importing.execute("UPDATE usability_student SET display_name = 'Ada', sourced_id = 'u1'")

        answer = await send_batch(
            ingest, metric(student_id="ada", metric_type="help_request", metric_value=1)
        )

        assert answer.status == 202


async def test_help_request_during_the_last_erasure_step_creates_the_student_again(ingest: Ingest) -> None:
    await Student.objects.acreate(student_id="ada")

    with psycopg.connect(_conninfo()) as erasing:
        erasing.execute("DELETE FROM usability_student")
        asked = metric(student_id="ada", metric_type="help_request", metric_value=1)
        sending = asyncio.create_task(send_batch(ingest, asked))
        waiting = "SELECT 1 FROM pg_locks WHERE pg_backend_pid() = ANY(pg_blocking_pids(pid))"
        await asyncio.to_thread(eventually, lambda: erasing.execute(waiting).fetchone())

    assert (await sending).status == 202
    assert (await HelpRequest.objects.aget()).student_id == "ada"


async def test_help_request_while_its_class_is_being_deleted_is_stored_without_a_class(
    ingest: Ingest,
) -> None:
    room = await Classroom.objects.acreate(school=await School.objects.acreate(name="A school"), name="7b")
    await Enrollment.objects.acreate(student=await Student.objects.acreate(student_id="ada"), classroom=room)

    with psycopg.connect(_conninfo()) as deleting:
        deleting.execute("DELETE FROM usability_enrollment; DELETE FROM usability_classroom")
        asked = metric(student_id="ada", metric_type="help_request", metric_value=1)
        sending = asyncio.create_task(send_batch(ingest, asked))
        waiting = "SELECT 1 FROM pg_locks WHERE pg_backend_pid() = ANY(pg_blocking_pids(pid))"
        await asyncio.to_thread(eventually, lambda: deleting.execute(waiting).fetchone())

    assert (await sending).status == 202
    assert (await HelpRequest.objects.aget()).classroom_id is None


async def test_metrics_do_not_wait_for_an_import_that_is_inserting_the_student(ingest: Ingest) -> None:
    with psycopg.connect(_conninfo()) as importing:
        importing.execute(
            "INSERT INTO usability_student (id, student_id, display_name, first_seen_app, updated_at)"
            " VALUES (gen_random_uuid(), 'ada', 'Ada', '', now())"
        )

        answers = await asyncio.gather(
            *(send_batch(ingest, metric(student_id=name)) for name in ("ada", "ben"))
        )

        assert [answer.status for answer in answers] == [202, 202]
