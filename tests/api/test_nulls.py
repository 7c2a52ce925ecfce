"""JSON null for an optional field, which Go sends for a nil slice or map, and Python for None."""

import msgspec
import pytest

from coordination.api import hot
from gaia_site.api.docs import schema
from tests.api.test_hot_and_cold import by_both_ways
from tests.described import undescribed_body


def with_nulls(component: str, **given: object) -> dict:
    """Return a body with the `given` values, and null for every other field that the schema lists."""
    return dict.fromkeys(schema()["components"]["schemas"][f"{component}Request"]["properties"]) | given


def accepted_both_ways(site, path: str, body: dict) -> list[dict]:
    assert undescribed_body("POST", path, body) == []
    answers = by_both_ways(site, path, body)
    assert all(status < 300 for status, _ in answers), answers
    return [answer for _, answer in answers]


def test_task_with_nulls_is_the_same_task_as_one_without_those_fields(site, name):
    required = {"idempotency_key": name("key"), "task_type": name("type")}
    plain = site.agent("POST", "tasks", required).json()

    again = accepted_both_ways(site, "tasks", with_nulls("NewTask", **required))

    assert [task["id"] for task in again] == [plain["id"]] * 2


def test_session_with_nulls_gets_the_defaults(site, name):
    required = {"tier": "worker", "provider": "claude"}
    wish = with_nulls("NewSession", **required, session_name=name("s"))
    listed = wish | {"session_name": name("listed"), "time_windows": [with_nulls("TimeWindow")]}

    alone, (line,) = (site.agent("POST", "sessions", body).json() for body in (wish, [listed]))

    assert undescribed_body("POST", "sessions", [wish, listed]) == []
    assert [answer.get("max_concurrent_tasks") for answer in (alone, line)] == [5, 5]


def test_claim_with_nulls_takes_one_task_of_any_type(site, name):
    session = site.session(name("s"))
    holder = {field: session[field] for field in ("session_name", "lease_token")}
    for _ in range(3):
        site.task(name("type"), target_session=session["session_name"])

    answers = accepted_both_ways(site, "tasks/claim", with_nulls("Claim", **holder))

    assert [len(answer["tasks"]) for answer in answers] == [1, 1]


def test_claim_still_accepts_a_whole_float_as_max(site, name):
    session = site.session(name("s"))
    holder = {field: session[field] for field in ("session_name", "lease_token")}

    accepted_both_ways(site, "tasks/claim", holder | {"max": 2.0, "task_types": [name("type")]})


def test_heartbeat_accepts_nulls_also_in_its_progress(site, name):
    session, task = site.session(name("s")), site.task(kind := name("type"))
    step = with_nulls("Progress", task_id=task["id"], claim_token=site.claimed(session, kind)["claim_token"])
    beat = with_nulls("Heartbeat", lease_token=session["lease_token"])

    for body in (beat, beat | {"progress": [step]}):
        answers = accepted_both_ways(site, f"sessions/{session['session_name']}/heartbeat", body)
        assert [answer["directives"] for answer in answers] == [[], []]


def test_lock_is_acquired_with_nulls(site, name):
    accepted_both_ways(site, f"locks/{name('l')}/acquire", with_nulls("Acquire", owner_id="o", ttl_s=5))


@pytest.mark.parametrize("struct", [hot.Claim, hot.Completion, hot.Progress, hot.NamedHeartbeat, hot.Acquire])
def test_every_optional_field_of_a_hot_body_accepts_null(struct):
    for field in msgspec.structs.fields(struct):
        if not field.required:
            assert msgspec.convert(None, field.type) is None


def test_null_is_rejected_for_required_and_unknown_fields(site):
    for status, answer in by_both_ways(site, "tasks", {"idempotency_key": "k", "task_type": None, "x": None}):
        assert (status, [error["loc"][1] for error in answer["errors"]]) == (400, ["x", "task_type"])


def test_patch_rejects_a_null_that_could_mean_keep_or_clear(site, name):
    session, task = site.session(name("s"))["session_name"], site.task(name("type"))["id"]
    lesson = site.agent("POST", "lessons", with_nulls("NewLesson", title="t")).json()["id"]
    affinity = site.agent("POST", "affinities", with_nulls("NewAffinity", session_name=session)).json()["id"]

    for path, body in [
        (f"sessions/{session}", {"capabilities": None}),
        (f"tasks/{task}", {"run_after": None}),
        (f"lessons/{lesson}", {"metadata": None}),
        (f"affinities/{affinity}", {"affinity_score": None}),
        ("affinities", {"session_name": session, "affinity_score": None}),
    ]:
        assert site.admin("PATCH", path, body).status == 400
        assert undescribed_body("PATCH", path, body)
