"""The contract of each coordination endpoint, over real HTTP."""

import uuid
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from urllib.parse import quote

import pytest

from coordination import services
from coordination.api.explanations import ExplanationSerializer
from coordination.errors import InvalidError
from tests.api.conftest import Api
from tests.api.live import waiting
from tests.coordination import rows
from tests.polling import eventually

PENDING = "pending"


def is_problem(answer, status, slug):
    assert answer.status == status, answer.body
    assert answer.headers["Content-Type"] == "application/problem+json"
    assert answer.json()["type"] == slug, answer.body
    return answer.json()


# Sessions


def test_registered_session_is_returned_with_defaults_and_can_be_read_back(site, name):
    session_name = name("east/claude")

    answer = site.agent(
        "POST",
        "sessions",
        {
            "session_name": session_name,
            "tier": "worker",
            "provider": "claude",
            "capabilities": ["python"],
            "metadata": {"host": "a"},
            "time_windows": [{"days": ["mon"], "from_time": "08:00", "to_time": "17:00"}],
        },
    )

    assert answer.status == 201, answer.body
    made = answer.json()
    assert made["status"] == "idle"
    assert made["health_status"] == "healthy"
    assert made["max_concurrent_tasks"] == 5
    assert made["lease_token"] > 0
    assert made["heartbeat_interval_s"] == 10
    assert made["lease_expires_at"].endswith("Z")
    assert answer.index > 0
    listed = site.agent("GET", f"sessions/{session_name}?min_index={answer.index}").json()
    assert listed["id"] == made["id"]
    assert listed["capabilities"] == ["python"]
    assert listed["time_windows"][0]["from_time"] == "08:00"
    assert "lease_token" not in listed


def test_registering_a_live_name_is_409_unless_its_lease_token_is_sent(site, name):
    session = site.session(name("s"))
    body = {key: session[key] for key in ("session_name", "tier", "provider")}

    taken = is_problem(site.agent("POST", "sessions", body), 409, "conflict")
    resumed = site.agent("POST", "sessions", body | {"lease_token": session["lease_token"]})

    assert taken["lease_expires_at"].endswith("Z")
    assert not [field for field in taken if field.endswith("_ms")]
    assert resumed.status == 201
    assert resumed.json()["id"] == session["id"]


def test_session_can_choose_its_lease_ttl_at_registration(site, name):
    def left_s(answer):
        return (datetime.fromisoformat(answer["lease_expires_at"]) - datetime.now(UTC)).total_seconds()

    body = {"session_name": name("s"), "tier": "worker", "provider": "claude"}

    chosen = site.agent("POST", "sessions", body | {"lease_ttl_s": 600}).json()
    token = {"lease_token": chosen["lease_token"]}
    renewed = site.agent("POST", f"sessions/{body['session_name']}/heartbeat", token).json()
    resumed = site.agent("POST", "sessions", body | token).json()
    in_a_batch = site.agent(
        "POST", "sessions", [body | {"session_name": name("s"), "lease_ttl_s": 7.5}]
    ).json()[0]

    assert [round(left_s(answer), -1) for answer in (chosen, renewed, resumed)] == [600, 600, 30]
    assert [one["heartbeat_interval_s"] for one in (chosen, resumed, in_a_batch)] == [200, 10, 2.5]


def test_session_batch_returns_one_result_per_item_in_order(site, name):
    known = site.session(name("s"))
    fresh = name("s")
    bodies = [
        {"session_name": fresh, "tier": "worker", "provider": "codex"},
        {"session_name": "not a name", "tier": "worker", "provider": "codex"},
        {"session_name": known["session_name"], "tier": "worker", "provider": "claude"},
    ]

    answer = site.agent("POST", "sessions", bodies)

    assert answer.status == 200
    first, second, third = answer.json()
    assert (first["status"], first["session_name"], first["state"]) == (201, fresh, "idle")
    assert (second["status"], second["type"]) == (400, "validation-error")
    assert second["errors"][0]["loc"] == ["body", 1, "session_name"]
    assert (third["status"], third["type"]) == (409, "conflict")


def test_heartbeat_renews_the_lease_and_a_wrong_token_is_409(site, name):
    session = site.session(name("s"))
    address = f"sessions/{session['session_name']}/heartbeat"

    good = site.agent("POST", address, {"lease_token": session["lease_token"], "load": 0.5})
    bad = site.agent("POST", address, {"lease_token": session["lease_token"] + 1})

    assert good.status == 200, good.body
    assert good.json()["lease_expires_at"] >= session["lease_expires_at"]
    assert good.json()["directives"] == []
    is_problem(bad, 409, "lease-expired")


def test_heartbeat_without_progress_values_keeps_the_last_progress(site, name):
    """An agent's hooks send such a heartbeat after each tool use."""
    session, kind = site.session(name("s")), name("t")
    site.task(kind)
    claimed = site.claimed(session, kind)
    claim = {"task_id": claimed["id"], "claim_token": claimed["claim_token"]}
    address = f"sessions/{session['session_name']}/heartbeat"

    for told in ({"percent": 100 * 2 / 3, "note": "the third file"}, {}):
        beat = site.agent(
            "POST", address, {"lease_token": session["lease_token"], "progress": [claim | told]}
        )
        assert beat.status == 200, beat.body

    seen = site.agent("GET", f"tasks/{claimed['id']}?min_index={beat.index}").json()
    assert (seen["progress"], seen["progress_note"]) == (66, "the third file")


def test_heartbeat_batch_returns_directives_per_session(site, name):
    sessions = [site.session(name("s")) for _ in range(2)]
    told = sessions[0]["session_name"]
    site.admin("POST", f"sessions/{told}/pause", {})
    beats = [{key: one[key] for key in ("session_name", "lease_token")} for one in sessions]

    directives = site.agent("POST", "heartbeats", {"heartbeats": beats}).json()["directives"]

    assert {name: [one["kind"] for one in some] for name, some in directives.items()} == {told: ["pause"]}


def test_heartbeat_batch_lists_the_rejected_sessions(site, name):
    one, other = site.session(name("s")), site.session(name("s"))

    answer = site.agent(
        "POST",
        "heartbeats",
        {
            "heartbeats": [
                {"session_name": one["session_name"], "lease_token": one["lease_token"]},
                {"session_name": other["session_name"], "lease_token": other["lease_token"] + 5},
                {"session_name": "nobody", "lease_token": 1},
                {"session_name": one["session_name"]},
                {"session_name": one["session_name"], "lease_token": one["lease_token"], "status": "tired"},
            ]
        },
    )

    assert answer.status == 200, answer.body
    body = answer.json()
    assert body["accepted"] == 1
    assert [(line["session_name"], line["type"]) for line in body["rejected"]] == [
        (other["session_name"], "lease-expired"),
        ("nobody", "not-found"),
        (one["session_name"], "validation-error"),
        (one["session_name"], "validation-error"),
    ]
    assert "idle, busy, paused" in body["rejected"][3]["detail"]


def test_paused_session_gets_no_task_and_receives_a_pause_directive(site, name):
    session, kind = site.session(name("s")), name("t")
    site.task(kind)

    paused = site.admin("POST", f"sessions/{session['session_name']}/pause", {"reason": "lunch"})
    claim = site.agent(
        "POST",
        "tasks/claim",
        {"session_name": session["session_name"], "lease_token": session["lease_token"]},
    )
    beat = site.agent(
        "POST", f"sessions/{session['session_name']}/heartbeat", {"lease_token": session["lease_token"]}
    )
    resumed = site.admin("POST", f"sessions/{session['session_name']}/resume")

    assert paused.json()["status"] == "paused", paused.body
    assert claim.json() == {"tasks": [], "reason": "paused"}
    assert [directive["kind"] for directive in beat.json()["directives"]] == ["pause"]
    assert resumed.json()["status"] == "idle"


def test_failing_a_session_requeues_its_tasks_and_counts_a_retry(site, name):
    session, kind = site.session(name("s")), name("t")
    task = site.task(kind)
    site.claimed(session, kind)

    answer = site.agent("POST", f"sessions/{session['session_name']}/fail", {"reason": "out of memory"})

    assert answer.status == 200, answer.body
    assert answer.json()["requeued"] == 1
    seen = site.agent("GET", f"tasks/{task['id']}?min_index={answer.index}").json()
    assert seen["status"] == PENDING
    assert seen["retry_count"] == 1
    assert seen["attempts"][0]["outcome"] == "session_lost"


def test_deregistering_requeues_tasks_without_counting_a_retry(site, name):
    session, kind = site.session(name("s")), name("t")
    task = site.task(kind)
    site.claimed(session, kind)

    answer = site.agent("DELETE", f"sessions/{session['session_name']}")

    assert answer.status == 200, answer.body
    seen = site.agent("GET", f"tasks/{task['id']}?min_index={answer.index}").json()
    assert (seen["status"], seen["retry_count"]) == (PENDING, 0)


@pytest.mark.parametrize("end", ["heartbeat", "pause", "resume", "drain", "fail"])
def test_session_whose_name_ends_in_an_action_is_read_changed_and_deleted(site, name, end):
    session = site.session(f"{name('app')}/{end}")
    address, proof = f"sessions/{session['session_name']}", {"lease_token": session["lease_token"]}

    changed = site.agent("PATCH", address, proof | {"max_concurrent_tasks": 2})
    read = site.agent("GET", address)
    left = site.agent("DELETE", address, proof)

    assert (changed.status, read.json()["id"], left.status) == (200, session["id"], 200)
    assert site.nobody("GET", address).status == 401


def test_new_lease_token_works_before_it_is_projected(site, name):
    session_name = name("s")
    for _ in range(5):  # each time, the row may still show the previous lease
        lease_token = site.session(session_name)["lease_token"]

        changed = site.agent("PATCH", f"sessions/{session_name}", {"lease_token": lease_token})
        left = site.agent("DELETE", f"sessions/{session_name}", {"lease_token": lease_token})

        assert (changed.status, left.status) == (200, 200), changed.body + left.body


def test_patch_updates_a_sessions_capacity_and_capabilities(site, name):
    session = site.session(name("s"))

    answer = site.agent(
        "PATCH",
        f"sessions/{session['session_name']}",
        {"max_concurrent_tasks": 2, "capabilities": ["c#", "c++"]},
    )

    assert answer.status == 200, answer.body
    assert answer.json()["max_concurrent_tasks"] == 2
    seen = site.agent("GET", f"sessions/{session['session_name']}?min_index={answer.index}").json()
    assert (seen["max_concurrent_tasks"], seen["capabilities"]) == (2, ["c#", "c++"])


def test_session_list_filters_by_provider_tier_availability_and_status(site, name):
    session = site.session(name("s"), provider="gemini", tier="manager")
    index = site.agent("GET", "tasks?consistency=linearizable").index

    def names(query):
        found = site.agent("GET", f"sessions?limit=500&min_index={index}&{query}").json()
        return {one["session_name"] for one in found["results"]}

    assert session["session_name"] in names("provider=gemini&tier=manager&available=true&status=idle")
    assert session["session_name"] not in names("provider=claude")
    assert session["session_name"] not in names("available=false")


def test_an_unknown_session_is_404(site):
    is_problem(site.agent("GET", "sessions/nobody"), 404, "not-found")
    is_problem(site.admin("POST", "sessions/nobody/pause"), 404, "not-found")


# Tasks


def test_task_is_enqueued_claimed_started_renewed_and_completed(site, name):
    session, kind = site.session(name("s")), name("t")
    made = site.task(kind, task_data={"file": "a.py"}, priority=3)
    assert made["status"] == PENDING

    claimed = site.claimed(session, kind)
    started = site.agent("POST", f"tasks/{made['id']}/start", {"claim_token": claimed["claim_token"]})
    renewed = site.agent(
        "POST",
        f"tasks/{made['id']}/renew",
        {"claim_token": claimed["claim_token"], "progress": {"percent": 40, "note": "half"}},
    )
    done = site.agent(
        "POST",
        f"tasks/{made['id']}/complete",
        {"claim_token": claimed["claim_token"], "result": {"lines": 7}},
    )

    assert claimed["task_data"] == {"file": "a.py"}
    assert claimed["attempt"] == 1
    assert started.json()["status"] == "in_progress", started.body
    assert renewed.json()["claim_expires_at"] >= claimed["claim_expires_at"]
    assert done.json()["status"] == "completed", done.body
    seen = site.agent("GET", f"tasks/{made['id']}?min_index={done.index}").json()
    assert seen["status"] == "completed"
    assert seen["result"] == {"lines": 7}
    assert [(one["attempt_number"], one["outcome"]) for one in seen["attempts"]] == [(1, "completed")]


def test_task_detail_shows_a_running_claims_token_only_to_admins(site, name):
    session, kind = site.session(name("s")), name("t")
    made = site.task(kind)
    claimed = site.claimed(session, kind)
    address = f"tasks/{made['id']}?consistency=linearizable"

    running = [site.agent("GET", address).json(), site.admin("GET", address).json()]
    site.agent("POST", f"tasks/{made['id']}/complete", {"claim_token": claimed["claim_token"]})
    ended = site.agent("GET", address).json()

    assert "claim_token" not in running[0]["attempts"][0]
    for seen in (running[1], ended):
        assert seen["attempts"][0]["claim_token"] == claimed["claim_token"]


def test_enqueue_is_idempotent_by_key_and_a_different_body_is_409(site, name):
    key = name("t")
    made = site.task(key)

    again = site.agent("POST", "tasks", {"idempotency_key": key, "task_type": key})
    other = site.agent("POST", "tasks", {"idempotency_key": key, "task_type": key, "priority": 1})

    assert again.status == 200
    assert again.json()["id"] == made["id"]
    is_problem(other, 409, "conflict")


def test_call_without_fields_says_that_it_knows_none(site):
    answer = site.teacher("POST", f"usability/alerts/{uuid.uuid4()}/undo", {"note": "x"})

    assert answer.json()["errors"][0]["msg"] == "Unknown field. Known here: none."


def test_known_fields_are_listed_once_however_many_are_unknown(site):
    """Listing them for each unknown field would turn a 4 MB batch into a 129 MB response."""
    (line,) = site.agent("POST", "tasks", [{"idempotency_key": "k", "task_type": "t", "a": 1, "b": 2}]).json()

    first, second = line["errors"]
    assert first["msg"].startswith("Unknown field. Known here: idempotency_key, ")
    assert second == {"loc": ["body", 0, "b"], "msg": "Unknown field."}


def test_task_batch_enqueues_valid_items_and_rejects_the_rest(site, name):
    key = name("t")
    bodies = [
        {"idempotency_key": key, "task_type": "t"},
        {"task_type": "t"},
        {"idempotency_key": key, "task_type": "other"},
        {"idempotency_key": name("t"), "task_type": "t", "depends_on": [str(uuid.uuid4())]},
        7,
    ]

    lines = site.agent("POST", "tasks", bodies).json()

    assert [line["status"] for line in lines] == [201, 400, 409, 400, 400]
    assert lines[0]["state"] == PENDING
    assert lines[1]["errors"][0]["loc"] == ["body", 1, "idempotency_key"]
    assert lines[3]["errors"][0]["loc"] == ["body", 3, "depends_on"]


def test_task_batch_omits_payloads_of_existing_tasks_when_they_are_too_large(site, name):
    """5,000 items with a 1 MB result each, even of the same task, would exhaust the web process's memory."""
    session, key, result = site.session(name("s")), name("t"), "x" * 1_000_000
    known = {"idempotency_key": key, "task_type": key, "task_data": {"a": 1}}
    made = site.task(key, task_data={"a": 1})
    token = site.claimed(session, key)["claim_token"]
    done = site.agent("POST", f"tasks/{made['id']}/complete", {"claim_token": token, "result": result})
    assert site.agent("GET", f"tasks/{made['id']}?min_index={done.index}").status == 200

    few = site.agent("POST", "tasks", [known] * 2).json()
    *many, new = site.agent("POST", "tasks", [*[known] * 34, known | {"idempotency_key": name("t")}]).json()

    assert [(line["status"], line["task_data"], line["result"]) for line in few] == [
        (200, {"a": 1}, result)
    ] * 2
    assert all(line.keys() == few[0].keys() - {"task_data", "result", "error_message"} for line in many)
    assert [(line["status"], line["id"], line["state"]) for line in many] == [
        (200, made["id"], "completed")
    ] * 34
    assert (new["status"], new["task_data"]) == (201, {"a": 1})


def test_task_batch_may_name_more_dependencies_than_the_sql_parameter_limit(site, name):
    """With one parameter per id, the whole batch would get a 503, "the database is not available", on every retry."""
    known = site.task(name("t"))["id"]
    needs = [[known], *([str(uuid.uuid4()) for _ in range(100)] for _ in range(656))]
    bodies = [{"idempotency_key": name("t"), "task_type": name("t"), "depends_on": ids} for ids in needs]

    answer = site.agent("POST", "tasks", bodies)

    assert answer.status == 200, answer.body
    assert [line["status"] for line in answer.json()] == [201] + [400] * 656


def test_stale_claim_token_is_412_and_leaves_the_task_unchanged(site, name):
    session, kind = site.session(name("s")), name("t")
    made = site.task(kind)
    claimed = site.claimed(session, kind)
    wrong = {"claim_token": claimed["claim_token"] - 1}

    is_problem(site.agent("POST", f"tasks/{made['id']}/complete", wrong), 412, "stale-token")
    is_problem(site.agent("POST", f"tasks/{made['id']}/start", wrong), 412, "stale-token")
    is_problem(site.agent("POST", f"tasks/{made['id']}/renew", wrong), 412, "stale-token")
    is_problem(
        site.agent("POST", f"tasks/{made['id']}/fail", wrong | {"error_message": "x"}), 412, "stale-token"
    )

    assert site.agent("GET", f"tasks/{made['id']}?consistency=linearizable").json()["status"] == "assigned"


def test_repeated_completion_is_200(site, name):
    session, kind = site.session(name("s")), name("t")
    made = site.task(kind)
    claimed = site.claimed(session, kind)
    body = {"claim_token": claimed["claim_token"], "result": 1}

    first = site.agent("POST", f"tasks/{made['id']}/complete", body)
    second = site.agent("POST", f"tasks/{made['id']}/complete", body)

    assert (first.status, second.status) == (200, 200)


@pytest.mark.parametrize("way", ["hot", "django"])
def test_repeated_completion_is_200_after_the_state_machine_has_forgotten_the_task(site, name, way):
    call = site.agent if way == "hot" else Api(site.secrets["agent"])
    done, failed = (
        rows.task(idempotency_key=name(status), status=status, claim_token=7, retry_count=1, result="first")
        for status in ("completed", "failed")
    )
    body = {"claim_token": 7, "result": "second"}
    batch = [
        {"id": str(task.pk), "claim_token": token} for task, token in ((done, 6), (done, 7), (failed, 7))
    ]

    again = call("POST", f"tasks/{done.pk}/complete", body).json()
    items = call("POST", "tasks/complete", {"completions": batch}).json()

    assert (again["status"], again["retry_count"], again["claim_token"]) == ("completed", 1, 7)
    assert [item["status"] for item in items] == [404, 200, 404]
    assert call("POST", f"tasks/{failed.pk}/complete", body).json()["type"] == "not-found"
    assert call("GET", f"tasks/{done.pk}").json()["result"] == "first"


def test_failed_task_is_retried_until_max_retries_and_an_admin_can_requeue_it(site, name):
    session, kind = site.session(name("s")), name("t")
    made = site.task(kind, max_retries=1)
    claimed = site.claimed(session, kind)

    first = site.agent(
        "POST", f"tasks/{made['id']}/fail", {"claim_token": claimed["claim_token"], "error_message": "boom"}
    )
    assert first.status == 200, first.body
    assert (first.json()["status"], first.json()["retry_count"]) == (PENDING, 1)
    assert first.json()["run_after"]
    again = site.claimed(session, kind)
    last = site.agent(
        "POST", f"tasks/{made['id']}/fail", {"claim_token": again["claim_token"], "error_message": "boom"}
    )

    assert last.json()["status"] == "failed"
    retried = site.admin("POST", f"tasks/{made['id']}/retry")
    assert (retried.json()["status"], retried.json()["retry_count"]) == (PENDING, 0), retried.body


def test_reason_for_a_retry_is_recorded_in_the_event_history(site, name):
    task = site.task(name("t"))
    site.admin("POST", f"tasks/{task['id']}/cancel")

    index = site.admin("POST", f"tasks/{task['id']}/retry", {"reason": "the build is fixed"}).index

    (event,) = site.agent("GET", f"events?after_index={index - 1}&min_index={index}&limit=1").json()[
        "results"
    ]
    assert (event["kind"], event["data"]["reason"]) == ("task_retried", "the build is fixed")


def test_non_retryable_failure_fails_the_task_at_once(site, name):
    session, kind = site.session(name("s")), name("t")
    made = site.task(kind)
    claimed = site.claimed(session, kind)

    answer = site.agent(
        "POST",
        f"tasks/{made['id']}/fail",
        {"claim_token": claimed["claim_token"], "error_message": "never", "retryable": False},
    )

    assert answer.json()["status"] == "failed"


def test_a_cancelled_task_is_not_claimed(site, name):
    session, kind = site.session(name("s")), name("t")
    made = site.task(kind)

    answer = site.admin("POST", f"tasks/{made['id']}/cancel", {"reason": "not needed"})
    claim = site.agent(
        "POST",
        "tasks/claim",
        {
            "session_name": session["session_name"],
            "lease_token": session["lease_token"],
            "task_types": [kind],
        },
    )

    assert answer.json()["status"] == "cancelled", answer.body
    assert claim.json()["tasks"] == []


def test_long_poll_claim_receives_a_task_enqueued_meanwhile(site, name):
    session, kind = site.session(name("s")), name("t")
    with ThreadPoolExecutor(1) as pool:
        claiming = pool.submit(site.claimed, session, kind)
        eventually(lambda: waiting(site, "claims") == 1, what="the claim to wait")
        site.task(kind)

        assert claiming.result(20)["task_type"] == kind


def test_empty_claim_gives_the_reason(site, name):
    session = site.session(name("s"))
    body = {
        "session_name": session["session_name"],
        "lease_token": session["lease_token"],
        "task_types": [name("t")],
    }

    answer = site.agent("POST", "tasks/claim", body | {"wait_s": 0.2})

    assert answer.json() == {"tasks": [], "reason": "nothing_pending"}


def test_completion_batch_returns_a_status_per_item(site, name):
    session, kind = site.session(name("s")), name("t")
    made = site.task(kind)
    claimed = site.claimed(session, kind)

    lines = site.agent(
        "POST",
        "tasks/complete",
        {
            "completions": [
                {"id": made["id"], "claim_token": claimed["claim_token"], "result": [1]},
                {"id": made["id"], "claim_token": claimed["claim_token"] + 1},
                {"id": "seven", "claim_token": 1},
                {"id": str(uuid.uuid4()), "claim_token": 1},
            ]
        },
    ).json()

    assert [line["status"] for line in lines] == [200, 412, 400, 404]
    assert lines[0]["state"] == "completed"
    assert lines[2]["errors"][0]["loc"] == ["body", "completions", 2, "id"]


def test_oversized_result_fails_only_its_own_item_in_a_completion_batch(site, name):
    session = site.session(name("s"))
    kinds = [name("t"), name("t")]
    done = [site.task(kind) and site.claimed(session, kind) for kind in kinds]
    results = ["x" * (1024 * 1024), "я" * (512 * 1024 - 1)]  # two bytes per letter, plus the quotes

    lines = site.agent(
        "POST",
        "tasks/complete",
        {
            "completions": [
                {"id": task["id"], "claim_token": task["claim_token"], "result": result}
                for task, result in zip(done, results, strict=True)
            ]
        },
    ).json()

    assert [line["status"] for line in lines] == [400, 200]
    assert lines[0]["errors"][0]["loc"] == ["body", "completions", 0, "result"]


@pytest.mark.parametrize("number", [1e308, 5e-324])
def test_size_limits_count_numbers_with_their_exponents_written_out(site, name, number):
    """PostgreSQL returns them written out, so a 1 MB result could become a 43 MB response."""
    swelling, kind = {"a": [number] * 4000}, name("t")
    task = site.task(kind) and site.claimed(site.session(name("s")), kind)
    done = {"claim_token": task["claim_token"], "result": swelling}
    few = {"a": [number] * 100}
    calls = [
        ("tasks", {"idempotency_key": name("k"), "task_type": kind, "task_data": swelling}),
        (f"tasks/{task['id']}/complete", done),
        ("sessions", {"session_name": name("s"), "tier": "worker", "provider": "claude", "metadata": few}),
        ("lessons", {"title": "a lesson", "metadata": few}),
        (f"locks/{name('l')}/acquire", {"owner_id": "me", "ttl_s": 5, "metadata": few}),
    ]

    assert [site.agent("POST", path, body).status for path, body in calls] == [400] * len(calls)
    (line,) = site.agent("POST", "tasks/complete", {"completions": [{"id": task["id"], **done}]}).json()
    assert line["errors"][0]["loc"] == ["body", "completions", 0, "result"]


def test_exponents_inside_strings_do_not_count_against_size_limits(site, name):
    data = {"1e308": ['\\"1e308'] * 4000, "rate": 1e-5, "most": 1e308}

    made = site.task(name("t"), task_data=data)

    assert site.agent("GET", f"tasks/{made['id']}").json()["task_data"] == data | {"most": 10**308}


def test_literal_backslash_u0000_in_task_data_is_accepted(site, name):
    """An agent's code may mention the escape for NUL without containing the character."""
    code = {"pattern": r"[\u0000-\u001f]"}
    made = site.task(name("t"), task_data=code)

    assert site.agent("GET", f"tasks/{made['id']}").json()["task_data"] == code


def test_task_is_claimable_only_after_its_dependency_completes(site, name):
    session, first, second = site.session(name("s")), name("t"), name("t")
    one = site.task(first)
    site.task(second, depends_on=[one["id"]])
    body = {
        "session_name": session["session_name"],
        "lease_token": session["lease_token"],
        "task_types": [second],
    }

    assert site.agent("POST", "tasks/claim", body).json()["tasks"] == []
    claimed = site.claimed(session, first)
    site.agent("POST", f"tasks/{one['id']}/complete", {"claim_token": claimed["claim_token"]})

    assert site.claimed(session, second)["task_type"] == second


@pytest.mark.parametrize(("policy", "status"), [("fail", "failed"), ("release", PENDING)])
def test_enqueue_with_a_cancelled_dependency_returns_the_status_its_policy_gives(site, name, policy, status):
    gone = site.task(name("t"))["id"]
    site.admin("POST", f"tasks/{gone}/cancel", {})

    made = site.task(name("t"), depends_on=[gone], on_dependency_failure=policy)

    assert site.agent("GET", f"tasks/{made['id']}?consistency=linearizable").json()["status"] == status
    assert made["status"] == status


def test_task_patch_refuses_an_unknown_target_session_or_a_far_future_run_after(site, name):
    made = site.task(name("t"))

    for field, value in (("target_session", name("nobody")), ("run_after", "2999-01-01T00:00:00Z")):
        answer = site.admin("PATCH", f"tasks/{made['id']}", {field: value})
        assert is_problem(answer, 400, "validation-error")["errors"][0]["loc"] == ["body", field]


def test_explain_returns_the_same_fields_for_waiting_and_finished_tasks(site, name):
    made = site.task(name("t"))

    pending = site.agent("GET", f"tasks/{made['id']}/explain").json()
    site.admin("POST", f"tasks/{made['id']}/cancel", {})
    finished = site.agent("GET", f"tasks/{made['id']}/explain").json()

    assert (pending["status"], finished["status"]) == ("pending", "cancelled")
    assert pending["waited_s"] >= 0
    assert finished["waited_s"] is None
    assert pending.keys() == finished.keys() == ExplanationSerializer().fields.keys()


def test_task_list_is_filtered_ordered_and_paged_in_both_directions(site, name):
    kind = name("t")
    keys = [name("k") for _ in range(5)]
    site.agent(
        "POST",
        "tasks",
        [{"idempotency_key": key, "task_type": kind, "priority": place} for place, key in enumerate(keys)],
    )

    page = site.agent("GET", f"tasks?task_type={kind}&limit=2&ordering=priority").json()
    seen = [task["idempotency_key"] for task in page["results"]]
    assert page["previous"] is None
    while page["next"]:
        page = site.agent("GET", page["next"]).json()
        seen += [task["idempotency_key"] for task in page["results"]]
    back = site.agent("GET", page["previous"]).json()

    assert seen == keys
    assert [task["idempotency_key"] for task in back["results"]] == keys[2:4]
    high = site.agent("GET", f"tasks?task_type={kind}&priority_min=3&status=pending").json()
    assert {task["idempotency_key"] for task in high["results"]} == set(keys[3:])
    assert (
        site.agent("GET", f"tasks?task_type={kind}&created_after=2999-01-01T00:00:00Z").json()["results"]
        == []
    )


@pytest.mark.parametrize("field", ["session_name", "id"])
def test_task_list_filters_by_the_name_or_id_of_the_claiming_session(site, name, field):
    session, other = site.session(name("s")), site.session(name("s"))
    task = site.task(name("t"))
    site.claimed(session, task["task_type"])
    site.claimed(other, site.task(name("t"))["task_type"])

    found = site.agent("GET", f"tasks?claimed_by={session[field]}&consistency=linearizable").json()

    assert [one["id"] for one in found["results"]] == [task["id"]]


def test_claimed_by_takes_an_id_in_upper_case(site, name):
    session, task = site.session(name("s")), site.task(name("t"))
    site.claimed(session, task["task_type"])

    found = site.agent("GET", f"tasks?claimed_by={session['id'].upper()}&consistency=linearizable").json()

    assert [one["id"] for one in found["results"]] == [task["id"]]


@pytest.mark.parametrize("spelling", [str.lower, str.upper])
def test_target_session_may_be_given_by_its_id(site, name, spelling):
    session = site.session(name("s"))
    target = {"target_session": spelling(session["id"])}

    alone = site.task(name("t"), **target)
    (listed,) = site.agent(
        "POST", "tasks", [{"idempotency_key": name("k"), "task_type": name("t")} | target]
    ).json()
    moved = site.task(name("t"))
    changed = site.admin("PATCH", f"tasks/{moved['id']}", target)

    for task in (alone, listed, moved):
        stored = site.agent("GET", f"tasks/{task['id']}?min_index={changed.index}").json()
        assert stored["target_session"] == session["session_name"]
        assert site.claimed(session, task["task_type"])["id"] == task["id"]


def test_path_of_a_session_does_not_take_its_id(site, name):
    session = site.session(name("s"))

    answer = site.agent("POST", f"sessions/{session['id']}/pause", {"lease_token": 1})

    is_problem(answer, 404, "not-found")


def test_target_session_is_a_name_before_it_is_an_id(site, name):
    lookalike = site.session(site.session(name("s"))["id"])["session_name"]
    site.agent("GET", "sessions?limit=1&consistency=linearizable")

    assert site.task(name("t"), target_session=lookalike)["target_session"] == lookalike


def test_failure_with_a_long_message_is_accepted_and_the_message_is_cut(site, name):
    task = site.task(name("t"), max_retries=0)
    claim = site.claimed(site.session(name("s")), task["task_type"])

    failed = site.agent(
        "POST",
        f"tasks/{task['id']}/fail",
        {"claim_token": claim["claim_token"], "error_message": "x" * 20_000},
    )

    assert failed.status == 200, failed.body
    stored = site.agent("GET", f"tasks/{task['id']}?min_index={failed.index}").json()
    assert (stored["status"], stored["error_message"]) == ("failed", "x" * 4_000)


def test_time_filter_accepts_any_utc_offset(site, name):
    task = site.task(name("t"))

    for offset in ("Z", "%2B05:30", "%2B23:59", "-23:59"):
        answer = site.agent(
            "GET", f"tasks?created_after=2026-01-01T00:00:00{offset}&consistency=linearizable"
        )
        assert task["id"] in {one["id"] for one in answer.json()["results"]}, answer.body


def test_time_filter_with_an_unescaped_plus_is_told_how_to_write_it(site):
    answer = site.agent("GET", "tasks?created_after=2026-01-01T00:00:00+01:00")

    assert "write + as %2B" in answer.json()["errors"][0]["msg"]


def test_timestamps_may_use_lower_case_t_and_z(site, name):
    task = site.task(name("t"), run_after="2026-01-01t00:00:00z")

    listed = site.agent("GET", f"tasks?task_type={task['task_type']}&created_after=2026-01-01t00:00:00z")

    assert task["run_after"] == "2026-01-01T00:00:00Z"
    assert [one["id"] for one in listed.json()["results"]] == [task["id"]]


def test_filters_preserve_trailing_spaces_in_values(site, name):
    word = name("w")
    for one in (word, f"{word} "):
        site.task(one)
        site.agent("POST", f"locks/{name('l')}/acquire", {"owner_id": one, "ttl_s": 600})
        site.agent("POST", "lessons", {"project": one, "title": "t"})

    for noun, field in (("tasks", "task_type"), ("locks", "owner_id"), ("lessons", "project")):
        found = site.agent("GET", f"{noun}?{field}={word}%20&consistency=linearizable").json()["results"]
        assert [row[field] for row in found] == [f"{word} "]


# Locks


def test_lock_is_reentrant_for_its_holder_and_409_for_others(site, name):
    key = name("deploy/main")

    held = site.agent("POST", f"locks/{key}/acquire", {"owner_id": "a", "ttl_s": 30})
    other = site.agent("POST", f"locks/{key}/acquire", {"owner_id": "b", "ttl_s": 30})
    again = site.agent("POST", f"locks/{key}/acquire", {"owner_id": "a", "ttl_s": 30})

    assert held.status == 200, held.body
    assert held.json()["fencing_token"] > 0
    body = is_problem(other, 409, "conflict")
    assert body["owner_id"] == "a"
    assert body["expires_at"]
    assert again.json()["fencing_token"] == held.json()["fencing_token"]
    assert again.json()["renewed_count"] == 1
    listed = site.agent("GET", f"locks/{key}?min_index={again.index}").json()
    assert listed["owner_id"] == "a"


def test_reacquiring_a_lock_keeps_its_metadata_unless_new_metadata_is_sent(site, name):
    address = f"locks/{name('deploy')}"
    wish = {"owner_id": "a", "ttl_s": 30}
    site.agent("POST", f"{address}/acquire", wish | {"metadata": {"build": 7}})

    def metadata_after(**more):
        index = site.agent("POST", f"{address}/acquire", wish | more).index
        return site.agent("GET", f"{address}?min_index={index}").json()["metadata"]

    assert metadata_after() == {"build": 7}
    assert metadata_after(metadata={"build": 8}) == {"build": 8}
    assert metadata_after(metadata={}) == {}


def test_only_the_holder_can_renew_or_release_a_lock(site, name):
    key = name("lock")
    held = site.agent("POST", f"locks/{key}/acquire", {"owner_id": "a", "ttl_s": 30}).json()
    token = held["fencing_token"]

    is_problem(
        site.agent("POST", f"locks/{key}/renew", {"owner_id": "b", "fencing_token": token}),
        412,
        "stale-token",
    )
    is_problem(
        site.agent("POST", f"locks/{key}/release", {"owner_id": "a", "fencing_token": token + 1}),
        412,
        "stale-token",
    )
    renewed = site.agent("POST", f"locks/{key}/renew", {"owner_id": "a", "fencing_token": token})
    released = site.agent("POST", f"locks/{key}/release", {"owner_id": "a", "fencing_token": token})

    assert renewed.json()["renewed_count"] == 1, renewed.body
    assert released.status == 200
    is_problem(site.agent("GET", f"locks/{key}?min_index={released.index}"), 404, "not-found")


def test_waiter_gets_the_released_lock_with_a_greater_fencing_token(site, name):
    key = name("lock")
    held = site.agent("POST", f"locks/{key}/acquire", {"owner_id": "a", "ttl_s": 30}).json()
    with ThreadPoolExecutor(1) as pool:
        acquiring = pool.submit(
            site.agent, "POST", f"locks/{key}/acquire", {"owner_id": "b", "ttl_s": 30, "wait_s": 15}
        )
        eventually(lambda: waiting(site, "locks") == 1, what="the request to wait")
        site.agent("POST", f"locks/{key}/release", {"owner_id": "a", "fencing_token": held["fencing_token"]})
        got = acquiring.result(30)

    assert got.status == 200, got.body
    assert got.json()["owner_id"] == "b"
    assert got.json()["fencing_token"] > held["fencing_token"]


@pytest.mark.parametrize("end", ["acquire", "renew", "release"])
def test_lock_whose_key_ends_in_an_action_can_be_read(site, name, end):
    key = f"{name('app')}/{end}"
    held = site.agent("POST", f"locks/{key}/acquire", {"owner_id": "a", "ttl_s": 30})

    assert site.agent("GET", f"locks/{key}?min_index={held.index}").json()["lock_key"] == key
    assert site.nobody("GET", f"locks/{key}").status == 401


@pytest.mark.parametrize("last", ["src", "release"])
def test_lock_key_with_a_trailing_slash_is_read_and_released_apart_from_the_key_without(site, name, last):
    bare = f"{name('repo')}/{last}"
    site.agent("POST", f"locks/{bare}/acquire", {"owner_id": "a", "ttl_s": 30})
    held = site.agent("POST", f"locks/{bare}//acquire", {"owner_id": "a", "ttl_s": 30})

    def key_at(end):
        return site.agent("GET", f"locks/{bare}{end}?consistency=linearizable").json().get("lock_key")

    assert [key_at(end) for end in ("", "/")] == [bare] * 2
    assert [key_at(end) for end in ("//", "%2F/", "%2F", "%2f")] == [f"{bare}/"] * 4

    proof = {"owner_id": "a", "fencing_token": held.json()["fencing_token"]}
    assert site.agent("POST", f"locks/{bare}//release", proof).status == 200
    assert [key_at(end) for end in ("", "%2F")] == [bare, None]


def test_lock_on_the_root_path_is_read_like_any_key_with_a_trailing_slash(site):
    held = site.agent("POST", "locks///acquire", {"owner_id": "a", "ttl_s": 30})

    def key_at(end):
        return site.agent("GET", f"locks/{end}?min_index={held.index}").json().get("lock_key")

    assert [key_at(end) for end in ("/", "//", "%2F", "%2F/")] == ["/"] * 4
    assert key_at("%2F%2F") is None


@pytest.mark.parametrize(
    "file", ["app/(shop)/[id]/page.tsx", "$id.tsx", "My notes #2?.md", "50%25 <b>.txt", "Übung/課題🙂.py"]
)
def test_lock_key_may_be_any_file_path(site, name, file):
    key = f"{name('repo')}/{file}"
    at = f"locks/{quote(key)}"

    held = site.agent("POST", f"{at}/acquire", {"owner_id": "a", "ttl_s": 30}, Idempotency_Key=name("k"))
    other = site.agent("POST", f"{at}/acquire", {"owner_id": "b", "ttl_s": 30})
    shown = site.agent("GET", f"{at}?min_index={held.index}").json()
    proof = {"owner_id": "a", "fencing_token": shown["fencing_token"]}

    assert held.json()["lock_key"] == shown["lock_key"] == key
    is_problem(other, 409, "conflict")
    assert site.agent("POST", f"{at}/release", proof).json() == {"lock_key": key, "released": True}


@pytest.mark.parametrize("key", ["a%09b", "a%1B%5B2J", "a%C2%85b", "%DCbung", "x" * 256])
def test_lock_key_with_control_characters_bad_utf_8_or_excess_length_is_400(site, key):
    answer = site.agent("POST", f"locks/{key}/acquire", {"owner_id": "a", "ttl_s": 30})

    assert (answer.status, answer.json()["errors"][0]["loc"]) == (400, ["path", "key"])


def test_lock_wait_that_times_out_is_409(site, name):
    key = name("lock")
    site.agent("POST", f"locks/{key}/acquire", {"owner_id": "a", "ttl_s": 30})

    answer = site.agent("POST", f"locks/{key}/acquire", {"owner_id": "b", "ttl_s": 30, "wait_s": 0.3})

    assert is_problem(answer, 409, "conflict")["owner_id"] == "a"


def test_404_for_a_free_lock_does_not_suggest_another_owner(site, name):
    key = name("lock")

    answer = site.agent("GET", f"locks/{key}")

    assert is_problem(answer, 404, "not-found")["detail"] == f"There is no lock {key}."


def test_lock_list_filters_by_owner(site, name):
    key = name("lock")
    held = site.agent("POST", f"locks/{key}/acquire", {"owner_id": key, "ttl_s": 30})

    listed = site.agent("GET", f"locks?owner_id={key}&min_index={held.index}").json()

    assert [lock["lock_key"] for lock in listed["results"]] == [key]


# Lessons and affinities


def test_lesson_progress_counts_total_and_completed_tasks(site, name):
    lesson = site.agent("POST", "lessons", {"project": "gaia", "title": "Docs", "priority": 2}).json()
    session, kind = site.session(name("s")), name("t")
    one = site.task(kind, lesson_id=lesson["id"])
    site.task(name("t"), lesson_id=lesson["id"])
    claimed = site.claimed(session, kind)
    done = site.agent("POST", f"tasks/{one['id']}/complete", {"claim_token": claimed["claim_token"]})

    progress = site.agent("GET", f"lessons/{lesson['id']}/progress?min_index={done.index}").json()

    assert (progress["tasks_total"], progress["tasks_completed"], progress["percent"]) == (2, 1, 50.0)
    assert progress["eta_s"] is not None
    seen = site.agent("GET", f"lessons/{lesson['id']}").json()
    assert (seen["project"], seen["status"]) == ("gaia", "in_progress")


def test_lesson_is_patched_and_deleted_but_its_counters_are_read_only(site, name):
    made = site.agent("POST", "lessons", {"title": "A"})
    assert made.status == 201, made.body
    address = f"lessons/{made.json()['id']}"

    changed = site.agent("PATCH", address, {"title": "B", "metadata": {"a": 1}})
    assert changed.json()["title"] == "B", changed.body
    is_problem(site.agent("PATCH", address, {"tasks_completed": 9}), 400, "validation-error")
    assert site.agent("DELETE", address).status == 204
    is_problem(site.agent("GET", address), 404, "not-found")


def test_lesson_list_filters_by_project_and_status(site, name):
    project = name("project")
    made = site.agent("POST", "lessons", {"title": "A", "project": project}).json()

    found = site.agent("GET", f"lessons?project={project}&status=pending").json()["results"]

    assert [lesson["id"] for lesson in found] == [made["id"]]


def test_affinity_is_created_read_patched_listed_and_deleted(site, name):
    session = site.session(name("s"))
    lesson = site.agent("POST", "lessons", {"title": "A"}).json()
    body = {"session_name": session["session_name"], "lesson_id": lesson["id"], "affinity_score": 0.7}

    made = site.agent("POST", "affinities", body)
    assert made.status == 201, made.body
    address = f"affinities/{made.json()['id']}"
    seen = site.agent("GET", f"{address}?min_index={made.index}").json()
    assert (seen["session_name"], seen["affinity_score"]) == (session["session_name"], 0.7)
    changed = site.agent("PATCH", address, {"affinity_score": 0.2004})  # stored in thousandths
    assert changed.json()["affinity_score"] == 0.2, changed.body
    listed = site.agent(
        "GET", f"affinities?session_name={session['session_name']}&min_index={changed.index}"
    ).json()
    assert [one["affinity_score"] for one in listed["results"]] == [0.2]
    gone = site.agent("DELETE", address)
    assert gone.status == 204
    is_problem(site.agent("GET", f"{address}?min_index={gone.index}"), 404, "not-found")


def test_affinity_window_is_echoed_as_it_is_stored(site, name):
    body = {"session_name": site.session(name("s"))["session_name"]}

    made = site.agent("POST", "affinities", body | {"time_window_start": "2099-01-01T00:00:00.123456Z"})
    address = f"affinities/{made.json()['id']}"
    changed = site.agent("PATCH", address, {"time_window_end": "2099-01-01T00:00:01.999999Z"})

    seen = site.agent("GET", f"{address}?min_index={changed.index}").json()
    assert made.json()["time_window_start"] == seen["time_window_start"]
    assert changed.json()["time_window_end"] == seen["time_window_end"]


def test_affinity_is_patched_and_deleted_by_its_session_and_lesson(site, name):
    general = {"session_name": site.session(name("s"))["session_name"]}
    pair = general | {"lesson_id": site.agent("POST", "lessons", {"title": "A"}).json()["id"]}
    kept, made = (site.agent("POST", "affinities", body).json() for body in (general, pair))

    changed = site.agent("PATCH", "affinities", pair | {"affinity_score": 0.2}).json()
    gone = site.agent("DELETE", "affinities", pair | {"affinity_score": 0.2})

    assert (changed["id"], changed["affinity_score"], gone.status) == (made["id"], 0.2, 204)
    left = site.agent("GET", f"affinities?session_name={pair['session_name']}&min_index={gone.index}").json()
    assert [(one["id"], one["affinity_score"]) for one in left["results"]] == [(kept["id"], 1.0)]
    is_problem(site.agent("PATCH", "affinities", pair), 404, "not-found")
    is_problem(site.agent("DELETE", "affinities", pair), 404, "not-found")


def test_affinity_patch_may_repeat_its_session_and_lesson_but_not_change_them(site, name):
    lesson = site.agent("POST", "lessons", {"title": "A"}).json()
    pair = {"session_name": site.session(name("s"))["session_name"], "lesson_id": lesson["id"]}
    address = f"affinities/{site.agent('POST', 'affinities', pair).json()['id']}"

    assert site.agent("PATCH", address, pair | {"affinity_score": 0.2}).json()["affinity_score"] == 0.2
    for field, other in (("session_name", name("s")), ("lesson_id", None)):
        refused = site.agent("PATCH", address, pair | {field: other})
        assert (refused.status, refused.json()["errors"][0]["loc"]) == (400, ["body", field])


def test_concurrent_creations_of_the_same_affinity_return_one_id(site, name):
    body = {"session_name": site.session(name("s"))["session_name"], "affinity_score": 0.7}

    with ThreadPoolExecutor(4) as pool:
        made = {pool.submit(site.agent, "POST", "affinities", body) for _ in range(4)}
        (one,) = {answer.result().json()["id"] for answer in made}

    assert site.agent("GET", f"affinities/{one}").status == 200


def test_concurrent_patches_of_an_affinity_all_take_effect(site, name):
    made = site.agent("POST", "affinities", {"session_name": site.session(name("s"))["session_name"]})
    address = f"affinities/{made.json()['id']}"
    changes = {
        "affinity_score": 0.2,
        "time_window_start": "2026-01-01T00:00:00Z",
        "time_window_end": "2099-01-01T00:00:00Z",
    }

    with ThreadPoolExecutor(3) as pool:
        answers = list(pool.map(lambda one: site.agent("PATCH", address, dict([one])), changes.items()))

    assert [answer.status for answer in answers] == [200, 200, 200]
    assert changes.items() <= site.agent("GET", f"{address}?consistency=linearizable").json().items()
    assert site.agent("PATCH", address, {"time_window_end": None}).json()["time_window_end"] is None


def test_affinity_patch_returns_the_new_updated_at(site, name):
    body = {"session_name": site.session(name("s"))["session_name"], "affinity_score": 0.7}
    made = site.agent("POST", "affinities", body)
    address = f"affinities/{made.json()['id']}"
    before = site.agent("GET", f"{address}?min_index={made.index}").json()

    changed = site.agent("PATCH", address, {"affinity_score": 0.2})

    after = site.agent("GET", f"{address}?min_index={changed.index}").json()
    assert changed.json() == after
    assert after["updated_at"] > before["updated_at"]


@pytest.mark.parametrize("end", ["1970-01-01T00:00:00Z", "1970-01-01T00:00:00.0004Z"])
def test_session_whose_time_window_ended_at_the_epoch_gets_no_task(site, name, end):
    """The state machine reads an end of 0 ms as no limit."""
    session, kind = site.session(name("s"), time_windows=[{"end": end}]), name("t")
    site.task(kind)
    lease = {key: session[key] for key in ("session_name", "lease_token")}

    answer = site.agent("POST", "tasks/claim", lease | {"task_types": [kind]})

    assert answer.json() == {"tasks": [], "reason": "outside_window"}


def test_affinity_window_ending_at_the_epoch_is_not_treated_as_unlimited(site, name):
    ended = {"time_window_end": "1970-01-01T00:00:00Z"}
    session_name = site.session(name("s"))["session_name"]
    address = (
        f"affinities/{site.agent('POST', 'affinities', {'session_name': session_name} | ended).json()['id']}"
    )
    when_set = site.agent("GET", f"{address}?consistency=linearizable").json()

    assert site.agent("PATCH", address, ended).status == 200

    when_changed = site.agent("GET", f"{address}?consistency=linearizable").json()
    assert when_set["time_window_end"] == when_changed["time_window_end"] == "1970-01-01T00:00:00.001000Z"


def test_affinity_window_that_ends_before_it_starts_is_400_at_its_end_field(site, name):
    window = {"time_window_start": "2026-01-02T00:00:00Z", "time_window_end": "2026-01-01T00:00:00Z"}

    answer = site.agent("POST", "affinities", {"session_name": name("s")} | window)

    body = is_problem(answer, 400, "validation-error")
    assert body["errors"][0]["loc"] == ["body", "time_window_end"]
    assert body["detail"].startswith("body.time_window_end: ")


def test_affinity_may_omit_the_lesson(site, name):
    session = site.session(name("s"))
    body = {"session_name": session["session_name"], "affinity_score": 0.4}

    made = site.agent("POST", "affinities", body)
    assert (made.status, made.json()["lesson_id"]) == (201, None), made.body
    address = f"affinities/{made.json()['id']}"
    seen = site.agent("GET", f"{address}?consistency=linearizable")
    assert (seen.json()["lesson_id"], seen.json()["affinity_score"]) == (None, 0.4), seen.body
    gone = site.agent("DELETE", address)
    assert gone.status == 204
    is_problem(site.agent("GET", f"{address}?min_index={gone.index}"), 404, "not-found")


# Cluster, events, consistency


def test_cluster_status_reports_role_health_members_and_indexes(site):
    answer = site.agent("GET", "cluster").json()

    assert answer["role"] == "leader"
    assert answer["healthy"] is True
    assert answer["stale"] == ""
    assert answer["members"][0]["id"] == answer["node_id"]
    for field in ("term", "commit_index", "applied_index", "projected_index"):
        assert isinstance(answer[field], int)


def test_refused_membership_change_gives_the_reason(site):
    wish = {"id": "n9", "address": "127.0.0.1:9"}

    alone = is_problem(site.admin("POST", "cluster/members", wish), 409, "conflict")
    assert "CLUSTER_ENABLED is false" in alone["detail"]
    is_problem(site.admin("DELETE", "cluster/members/nobody"), 404, "not-found")
    last = is_problem(site.admin("DELETE", "cluster/members/n0"), 409, "conflict")
    assert last["detail"] == "n0 is the only voting member."


@pytest.mark.parametrize(
    ("node_id", "address", "field"),
    [
        ("n9", "nowhere", "address"),
        ("n9", "a..b:7400", "address"),
        ("n9", "x" * 64 + ".example:7400", "address"),
        ("n9", "127.0.0.1:0", "address"),
        ("n9", "127.0.0.1:65536", "address"),
        ("n9", "[::1:7400", "address"),
        ("n9", "[::x]:7400", "address"),
        ("n9", "fd00::1:7400", "address"),
        ("n9", ":7400", "address"),
        ("two words", "127.0.0.1:9", "id"),
        ("n" * 65, "127.0.0.1:9", "id"),
    ],
)
def test_invalid_member_id_or_address_is_refused_by_api_and_service(site, node_id, address, field):
    answer = site.admin("POST", "cluster/members", {"id": node_id, "address": address})

    assert is_problem(answer, 400, "validation-error")["errors"][0]["loc"] == ["body", field]
    with pytest.raises(InvalidError, match=rf"^{field}: must be"):
        services.add_member(node_id, address)


@pytest.mark.parametrize("address", ["10.0.0.1:7400", "gaia-2.example.:1", "node_2:65535", "[::1]:7400"])
def test_member_address_may_be_a_host_name_ipv4_or_ipv6(site, address):
    answer = site.admin("POST", "cluster/members", {"id": "n9", "address": address})

    assert "CLUSTER_ENABLED is false" in is_problem(answer, 409, "conflict")["detail"]


def test_event_pages_are_ordered_without_gaps_or_duplicates(site, name):
    start = site.agent("GET", "events?limit=1&consistency=linearizable").index
    session_name = name("s")
    site.session(session_name)
    index = site.agent("DELETE", f"sessions/{session_name}").index

    page = site.agent("GET", f"events?after_index={start}&limit=1&min_index={index}").json()
    seen = page["results"]
    while page["next"]:
        page = site.agent("GET", page["next"]).json()
        seen += page["results"]

    mine = [event for event in seen if event["subject"] == session_name]
    assert mine[0]["kind"] == "session_registered"
    assert mine[-1]["kind"] == "session_deregistered"
    assert mine[0]["actor"] == "key:agent"
    places = [(event["index"], event["sequence"]) for event in seen]
    assert places == sorted(set(places))


def test_events_show_lease_and_claim_tokens_only_to_admins(site, name):
    task_type = name("t")
    site.task(task_type)
    session = site.session(name("s"))
    claimed = site.claimed(session, task_type)

    def told(caller):
        start = (
            f"events?after_index={session['lease_token'] - 1}&min_index={claimed['claim_token']}&limit=500"
        )
        about = {event["kind"]: event["data"] for event in caller("GET", start).json()["results"]}
        return about["session_registered"], about["task_claimed"]

    agents, operators = told(site.agent), told(site.admin)

    assert operators[0]["lease_token"] == session["lease_token"]
    assert operators[1]["claim_token"] == claimed["claim_token"]
    assert not {"lease_token", "claim_token"} & {name for data in agents for name in data}
    assert agents[1]["task_id"] == claimed["id"]


def test_min_index_read_waits_for_the_write_or_times_out_with_503(site, name):
    session = site.agent(
        "POST", "sessions", {"session_name": name("s"), "tier": "worker", "provider": "claude"}
    )

    seen = site.agent("GET", f"sessions?min_index={session.index}")
    never = site.agent("GET", f"sessions?min_index={session.index + 10**9}")

    assert seen.index >= session.index
    is_problem(never, 503, "overloaded")
    assert int(never.headers["Retry-After"]) >= 1


def test_agent_client_script_is_served_without_authentication(site):
    from coordination.api.agent import CLIENT

    answer = site.nobody("GET", "/agent/gaia_agent.py")

    assert answer.status == 200
    assert answer.body == CLIENT.read_bytes()


@pytest.mark.parametrize("body", [b"null", b"false", b"0", b'""', b"[]"])
def test_optional_body_must_be_an_object_if_sent(site, name, body):
    session = site.session(name("s"))
    task = site.task(name("t"))

    answers = [
        site.admin(method, path, body)
        for method, path in (
            ("POST", f"sessions/{session['session_name']}/pause"),
            ("DELETE", f"sessions/{session['session_name']}"),
            ("POST", f"tasks/{task['id']}/cancel"),
            ("POST", f"tasks/{task['id']}/retry"),
            ("POST", "cluster/transfer-leadership"),
        )
    ]

    assert [answer.status for answer in answers] == [400] * 5
    assert answers[0].json()["errors"] == [{"loc": ["body"], "msg": "Must be a JSON object."}]


def test_page_of_large_tasks_is_cut_short_without_skipping_any(site, name):
    kind, keys = name("large"), [name("key") for _ in range(40)]
    for some in (keys[:19], keys[19:38], keys[38:]):
        large = {"task_type": kind, "task_data": {"text": "x" * 250_000}}
        site.agent("POST", "tasks", [{"idempotency_key": key} | large for key in some])

    first = site.agent("GET", f"tasks?task_type={kind}&limit=500").json()
    second = site.agent("GET", first["next"]).json()

    assert len(first["results"]) < 40
    assert [task["idempotency_key"] for task in first["results"] + second["results"]] == keys[::-1]
    assert second["next"] is None


def test_failed_mcp_claim_still_delivers_a_pending_directive_once(site, name):
    session = site.session(name("s"))
    lease = {key: session[key] for key in ("session_name", "lease_token")}
    for verb in ("pause", "resume"):
        assert site.agent("POST", f"sessions/{lease['session_name']}/{verb}", {}).status == 200
    call = {"name": "claim_tasks", "arguments": lease | {"task_types": ["x" * 1000]}}
    body = {"jsonrpc": "2.0", "id": 1, "method": "tools/call", "params": call}

    first, again = (
        site.agent("POST", "/mcp", body, Accept="application/json, text/event-stream").json()["result"]
        for _ in range(2)
    )

    assert (first["isError"], again["isError"]) == (True, True)
    assert '"kind": "resume"' in first["content"][0]["text"]
    assert "directives" not in again["content"][0]["text"]
