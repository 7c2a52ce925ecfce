"""Ownership: only the owner's keys and admins may act on a live session and its claims.

Knowing the tokens is not enough, because they are not secret.
"""

from dataclasses import dataclass

import pytest
from django.db import connection, transaction

from coordination.models import ClaudeSession
from coordination.projection.watermark import lock_watermark
from gaia_site.keys import principal_of
from tests.api.conftest import Api
from tests.api.live import Caller
from tests.cluster import projected

DONE = "done"


@dataclass(frozen=True)
class Work:
    """A session of the site's agent, with one claim."""

    name: str
    lease_token: int
    task_id: str
    claim_token: int

    @property
    def lease(self) -> dict:
        return {"lease_token": self.lease_token}

    @property
    def claim(self) -> dict:
        return {"claim_token": self.claim_token}

    @property
    def registration(self) -> dict:
        return {"session_name": self.name, "tier": "worker", "provider": "claude"}


def work_of(site, own: str) -> Work:
    site.task(own)
    session = site.session(own)
    task = site.claimed(session, own)
    return Work(own, session["lease_token"], task["id"], task["claim_token"])


def caller(site, who: str, way: str):
    """Return a client for `who`. "hot" calls the web process, and "django" calls only the views, in this process."""
    secret = {
        "own key": lambda: site.secrets["agent"],
        "other key of the owner": lambda: site.disposable_key("agent")[1],
        "admin": lambda: site.key_of_another("admin"),
        "stranger": lambda: site.key_of_another("agent"),
    }[who]()
    return Caller(site.url, secret) if way == "hot" else Api(secret)


def outcome_of(answer) -> str:
    """Return `DONE`, or the problem's status and type. For a batch, describe its only item."""
    body = answer.json()
    if isinstance(body, list):
        (body,) = body
    if body.get("rejected"):
        return body["rejected"][0]["type"]
    return f"{body['status']} {body['type'].rpartition('/')[2]}" if "type" in body else DONE


def calls(work: Work) -> dict[str, tuple[str, str, object, str]]:
    """Return each call's method, path, body and refusal for a stranger. Calls that end a claim or lease come last."""
    session, task = f"sessions/{work.name}", f"tasks/{work.task_id}"
    named, completion = {"session_name": work.name} | work.lease, {"id": work.task_id} | work.claim
    lease, claim, taken = "409 lease-expired", "412 stale-token", "409 conflict"
    return {
        "register": ("POST", "sessions", work.registration | work.lease, taken),
        "register many": ("POST", "sessions", [work.registration | work.lease], taken),
        "heartbeat": ("POST", f"{session}/heartbeat", work.lease, lease),
        "heartbeats": ("POST", "heartbeats", {"heartbeats": [named]}, "lease-expired"),
        "claim": ("POST", "tasks/claim", named | {"task_types": ["none"]}, lease),
        "wait": ("POST", "tasks/claim", named | {"task_types": ["none"], "wait_s": 0.001}, lease),
        "start": ("POST", f"{task}/start", work.claim, claim),
        "renew": ("POST", f"{task}/renew", work.claim, claim),
        "change": ("PATCH", session, work.lease | {"capabilities": ["x"]}, lease),
        "pause": ("POST", f"{session}/pause", work.lease, lease),
        "resume": ("POST", f"{session}/resume", work.lease, lease),
        "drain": ("POST", f"{session}/drain", work.lease, lease),
        "drain without a token": ("POST", f"{session}/drain", {}, "403 permission-denied"),
        "complete": ("POST", f"{task}/complete", work.claim, claim),
        "complete many": ("POST", "tasks/complete", {"completions": [completion]}, claim),
        "fail task": ("POST", f"{task}/fail", work.claim | {"error_message": "no"}, claim),
        "fail": ("POST", f"{session}/fail", work.lease, lease),
        "leave": ("DELETE", session, work.lease, lease),
        "leave without a token": ("DELETE", session, {}, "403 permission-denied"),
    }


NEED_NEW_WORK = ("complete many", "fail task", "leave without a token")


@pytest.mark.parametrize("way", ["hot", "django"])
@pytest.mark.parametrize("who", ["own key", "other key of the owner", "admin"])
def test_owner_and_admins_may_make_every_session_and_claim_call(site, name, who, way):
    call, work, answers = caller(site, who, way), work_of(site, name("own")), {}

    for what in calls(work):
        work = work_of(site, name("own")) if what in NEED_NEW_WORK else work
        answers[what] = outcome_of(call(*calls(work)[what][:3]))

    assert answers == dict.fromkeys(answers, DONE)


@pytest.mark.parametrize("way", ["hot", "django"])
def test_every_call_by_a_stranger_is_refused_and_changes_nothing(site, name, way):
    call, work = caller(site, "stranger", way), work_of(site, name("own"))

    answers = {what: outcome_of(call(*asked)) for what, (*asked, _) in calls(work).items()}

    assert answers == {what: refusal for what, (*_, refusal) in calls(work).items()}
    assert site.agent("GET", f"tasks/{work.task_id}?consistency=linearizable").json()["status"] == "assigned"
    assert call("GET", f"sessions/{work.name}").json()["status"] == "busy"


@pytest.mark.parametrize("way", ["hot", "django"])
def test_stranger_cannot_report_progress_through_their_own_session(site, name, way):
    call, work, own = caller(site, "stranger", way), work_of(site, name("own")), name("stranger")
    lease_token = call("POST", "sessions", work.registration | {"session_name": own}).json()["lease_token"]
    progress = [{"task_id": work.task_id, "percent": 50} | work.claim]

    answer = call("POST", f"sessions/{own}/heartbeat", {"lease_token": lease_token, "progress": progress})

    (directive,) = answer.json()["directives"]
    assert (directive["kind"], directive["claim_token"]) == ("cancel_task", work.claim_token)
    assert site.agent("GET", f"tasks/{work.task_id}?consistency=linearizable").json()["progress"] == 0


def test_stale_token_error_for_a_stranger_quotes_the_token_as_sent(site, name):
    work = work_of(site, name("own"))

    answer = caller(site, "stranger", "hot")("POST", f"tasks/{work.task_id}/start", work.claim)

    assert answer.json()["detail"].startswith(f"Token {work.claim_token} is not")


def test_session_resumed_by_an_admin_keeps_its_owner(site, name):
    work = work_of(site, name("own"))

    caller(site, "admin", "hot")("POST", "sessions", work.registration | work.lease)

    assert outcome_of(site.agent("POST", f"sessions/{work.name}/heartbeat", work.lease)) == DONE


def test_name_of_an_ended_session_passes_to_whoever_registers_it_next(site, name):
    call, work = caller(site, "stranger", "hot"), work_of(site, name("own"))
    site.agent("DELETE", f"sessions/{work.name}")

    lease = {"lease_token": call("POST", "sessions", work.registration).json()["lease_token"]}

    assert outcome_of(call("POST", f"sessions/{work.name}/heartbeat", lease)) == DONE
    assert outcome_of(site.agent("POST", f"sessions/{work.name}/heartbeat", lease)) == "409 lease-expired"


@pytest.mark.parametrize(("method", "step"), [("PATCH", ""), ("POST", "/fail"), ("DELETE", "")])
def test_stale_row_showing_a_previous_owner_grants_them_no_access(site, name, method, step):
    earlier, work = site.key_of_another("agent"), work_of(site, name("own"))
    projected(site.cluster.client())
    ClaudeSession.objects.filter(session_name=work.name).update(user=principal_of(earlier).user)

    answer = Api(earlier)(method, f"sessions/{work.name}{step}", {})

    assert outcome_of(answer) == "409 lease-expired"


@pytest.mark.parametrize("way", ["hot", "django"])
@pytest.mark.parametrize(("who", "result"), [("own key", "right"), ("own key", None), ("admin", "right")])
def test_strangers_result_is_never_stored_as_the_tasks_result(site, name, way, who, result):
    """Results are stored before the command is submitted, so the first one stored for a claim must not win."""
    stranger, work = caller(site, "stranger", way), work_of(site, name("own"))
    forged = work.claim | {"result": "forged"}
    stranger("POST", f"tasks/{work.task_id}/complete", forged)
    stranger("POST", "tasks/complete", {"completions": [forged | {"id": work.task_id}]})

    caller(site, who, way)("POST", f"tasks/{work.task_id}/complete", work.claim | {"result": result})

    task = site.agent("GET", f"tasks/{work.task_id}?consistency=linearizable").json()
    assert (task["status"], task["result"]) == ("completed", result)


@pytest.mark.parametrize(("method", "step"), [("PATCH", ""), ("POST", "/pause"), ("POST", "/fail")])
def test_superseded_lease_token_is_refused_while_the_projection_lags(site, name, method, step):
    old = site.session(name("own"))
    address, stale = f"sessions/{old['session_name']}", {"lease_token": old["lease_token"]}
    projected(site.cluster.client())

    with transaction.atomic(), connection.cursor() as cursor:
        lock_watermark(cursor)  # so that the row keeps showing the old lease
        site.agent("DELETE", address, stale)
        site.session(old["session_name"])
        late = site.agent(method, address + step, stale)

    assert outcome_of(late) == "409 lease-expired"
    assert site.agent("GET", f"{address}?consistency=linearizable").json()["status"] == "idle"


def test_change_to_a_session_that_is_not_projected_yet_is_a_retryable_503(site, name):
    with transaction.atomic(), connection.cursor() as cursor:
        lock_watermark(cursor)
        pause = f"sessions/{site.session(name('own'))['session_name']}/pause"
        early = site.agent("POST", pause, key="pause")

    assert early.status == 503
    assert site.agent("POST", pause, key="pause").json()["status"] == "paused"


@pytest.mark.parametrize(
    ("method", "step"), [("PATCH", ""), ("POST", "/pause"), ("POST", "/fail"), ("DELETE", "")]
)
def test_token_of_a_new_lease_is_accepted_while_the_projection_lags(site, name, method, step):
    session_name = site.session(name("own"))["session_name"]
    address = f"sessions/{session_name}"
    projected(site.cluster.client())

    with transaction.atomic(), connection.cursor() as cursor:
        lock_watermark(cursor)  # so that the row keeps showing the old lease
        site.agent("DELETE", address)
        current = {"lease_token": site.session(session_name)["lease_token"]}
        answer = site.agent(method, address + step, current)

    assert outcome_of(answer) == DONE


def test_changing_an_offline_session_is_a_conflict_only_for_an_admin(site, name):
    path = f"sessions/{site.session(name('gone'))['session_name']}"
    site.agent("DELETE", path)

    for verb in ("pause", "drain", "resume", "fail"):
        refusals = [caller("POST", f"{path}/{verb}").json()["type"] for caller in (site.agent, site.admin)]
        assert refusals == ["lease-expired", "conflict"]
    assert site.agent("PATCH", path, {"max_concurrent_tasks": 2}).json()["type"] == "lease-expired"
