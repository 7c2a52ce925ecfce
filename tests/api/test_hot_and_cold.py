"""Equivalence of the hot route, which serves small requests, and the Django view, which serves large ones."""

import json
import re
import uuid
from concurrent.futures import ThreadPoolExecutor, wait

import pytest
from django.db import connection, transaction

from coordination.models import ClaudeSession, DistributedTask, Lesson
from coordination.projection.watermark import lock_watermark
from coordination.services.results import RESULT_BYTES_MAX
from coordination.services.sessions import METADATA_BYTES_MAX
from gaia_site.api.hot import SHORT_BYTES
from tests.api.live import Caller
from tests.locks import run_concurrently, until_waited_for

NOBODY = str(uuid.UUID(int=7))
OF_THE_MOMENT = re.compile(
    r"[0-9a-f]{8}-[0-9a-f-]{27}|20\d\d-[\d-]+T[\d:.]+Z|(?<=oken.: )\d+|(?<=oken )\d+"
    r"|(?<=expires_in_s.: )(?:90\.0|8\d\.\d+)"  # what is left of the time limit in `task_life`
)


class Way:
    """A client that pads its bodies to take either the hot route or the Django view, and records the responses."""

    def __init__(self, site, *, is_hot: bool) -> None:
        self._site, self._is_hot = site, is_hot
        self.told: list[tuple[int, str]] = []

    def __call__(self, path: str, **body: object) -> dict:
        sent = json.dumps(body).encode().ljust(SHORT_BYTES if self._is_hot else SHORT_BYTES + 1)
        answer = self._site.agent("POST", path, sent)
        assert answer.headers["RateLimit"].startswith('"hot"') is self._is_hot
        assert answer.status >= 400 or int(answer.headers["X-Raft-Index"]) > 0
        self.told.append((answer.status, OF_THE_MOMENT.sub("…", json.dumps(answer.json(), sort_keys=True))))
        return answer.json()


def session_life(site, post, own):
    wish = {"session_name": own, "tier": "worker", "provider": "claude", "time_windows": [{"days": ["mon"]}]}
    post("sessions", **wish, lesson_id=NOBODY)
    post("sessions", **wish, lesson_id=True)
    post("sessions", **wish, colour="red", metadata=[])
    first = post("sessions", **wish, metadata={"é": [1]})
    post("sessions", **wish)
    assert post("sessions", **wish, lease_token=first["lease_token"])["id"] == first["id"]
    return [400, 400, 400, 201, 409, 201]


def task_life(site, post, own):
    wish = {"idempotency_key": own, "task_type": own, "task_data": {"b": "é\\", "a": None}, "timeout_s": 90}
    post("tasks", **wish, lesson_id=NOBODY)
    post("tasks", **wish, lesson_id=False)
    new = post("tasks", **wish)
    assert post("tasks", **wish) | {"updated_at": new["updated_at"]} == new
    post("tasks", **wish, priority=1)
    token, at = site.claimed(site.session(own), own)["claim_token"], f"tasks/{new['id']}"
    post(f"tasks/{NOBODY}/start", claim_token=token)
    post(f"{at}/start", claim_token=token + 1)
    post(f"{at}/start", claim_token=token)
    post(f"{at}/renew", claim_token=token, progress=None)
    post(f"{at}/renew", claim_token=token, progress={"percent": 100.5})
    post(f"{at}/renew", claim_token=token, progress={"percent": 12.5, "note": "so far"})
    assert site.agent("GET", f"{at}?consistency=linearizable").json()["progress_note"] == "so far"
    post(f"{at}/fail", claim_token=token)
    post(f"{at}/fail", claim_token=token, error_message="", retryable=False)
    return [400, 400, 201, 200, 409, 404, 412, 200, 200, 400, 200, 400, 200]


def dependent_life(site, post, own):
    first = post("tasks", idempotency_key=f"{own}-first", task_type=own)["id"]
    wish = {"idempotency_key": own, "task_type": own, "priority": 9}
    post("tasks", **wish, depends_on=[first, NOBODY])
    new = post("tasks", **wish, depends_on=[first, first])
    assert post("tasks", **wish, depends_on=[first, first])["id"] == new["id"]
    post("tasks", **wish)
    claimed = site.claimed(site.session(own), own)
    assert claimed["id"] == first
    post(f"tasks/{first}/fail", claim_token=claimed["claim_token"], error_message="", retryable=False)
    assert (
        post("tasks", idempotency_key=f"{own}-late", task_type=own, depends_on=[first])["status"] == "failed"
    )
    return [201, 400, 201, 200, 409, 200, 201]


def targeted_life(site, post, own):
    wish = {"task_type": own, "target_session": own}
    post("tasks", **wish, idempotency_key=own)
    with transaction.atomic(), connection.cursor() as cursor:
        lock_watermark(cursor)  # so that the session's row is not projected yet
        session = site.session(own)
        first = run_concurrently(lambda: post("tasks", **wish, idempotency_key=own))
        assert not wait([first], timeout=0.2).done
    made = [first.result(10), post("tasks", **wish, idempotency_key=f"{own}-second")]
    for task in made:
        assert (
            site.agent("GET", f"tasks/{task['id']}").json()["target_session"] == task["target_session"] == own
        )
    other = {"session_name": f"{own}-other", "lease_token": site.session(f"{own}-other")["lease_token"]}
    assert site.agent("POST", "tasks/claim", other | {"task_types": [own]}).json()["tasks"] == []
    assert site.claimed(session, own)["id"] == made[0]["id"]
    return [400, 201, 201]


def lock_life(site, post, own):
    at = f"locks/{own}/renew"  # a lock key may end in the name of an action
    held = site.agent("POST", f"{at}/acquire", {"owner_id": own, "ttl_s": 60}).json()
    holder = {"owner_id": own, "fencing_token": held["fencing_token"]}
    post("locks/a%09b/renew", **holder)
    post(f"{at}/renew", **holder, ttl_s=None)
    post(f"{at}/release?force=1", **holder)
    post(f"{at}/release", **holder)
    post(f"{at}/renew", **holder)
    return [400, 200, 400, 200, 412]


@pytest.mark.parametrize("life", [session_life, task_life, dependent_life, targeted_life, lock_life])
def test_hot_route_and_django_view_give_the_same_responses(site, name, life):
    bodies = []
    for is_hot in (True, False):
        way, own = Way(site, is_hot=is_hot), name("own")
        expected = life(site, way, own)
        assert [status for status, _ in way.told] == expected
        bodies.append([body.replace(own, "own") for _, body in way.told])

    assert bodies[0] == bodies[1]


def by_both_ways(site, path, body):
    """Return the status and body from the hot route (with a key) and from the Django view (with a login)."""
    hot = site.agent("POST", path, body)
    cold = site.signed_in().post(f"/api/v1/{path}", body, content_type="application/json")
    return [(hot.status, hot.json()), (cold.status_code, cold.json())]


def test_invalid_completion_fails_only_its_own_item_on_both_routes(site):
    completions = [{"id": NOBODY, "claim_token": 1}, {"id": NOBODY}, None]

    for status, lines in by_both_ways(site, "tasks/complete", {"completions": completions}):
        assert status == 200
        assert [line["status"] for line in lines] == [404, 400, 400]
        assert [line["errors"][0]["loc"] for line in lines[1:]] == [
            ["body", "completions", 1, "claim_token"],
            ["body", "completions", 2],
        ]


def test_null_heartbeat_does_not_fail_the_batch_on_either_route(site, name):
    session = site.session(name("s"))
    beat = {field: session[field] for field in ("session_name", "lease_token")}

    for status, answer in by_both_ways(site, "heartbeats", {"heartbeats": [None, beat]}):
        assert (status, answer.get("accepted")) == (200, 1)


def test_heartbeats_of_one_lease_are_merged_on_both_routes(site, name):
    session, kind = site.session(name("s"), max_concurrent_tasks=2), name("t")
    for _ in range(2):
        site.agent("POST", "tasks", {"idempotency_key": name("k"), "task_type": kind})
    first, second = (site.claimed(session, kind) for _ in range(2))
    beat = {field: session[field] for field in ("session_name", "lease_token")}

    def report(task, percent):
        return {"progress": [{"task_id": task["id"], "claim_token": task["claim_token"], "percent": percent}]}

    beats = [
        beat | report(first, 10) | {"status": "draining"},
        beat | report(second, 20) | {"status": "paused"},
        beat | report(first, 30),
        beat | {"lease_token": session["lease_token"] + 1} | report(first, 99),
    ]

    for _, answer in by_both_ways(site, "heartbeats", {"heartbeats": beats}):
        assert (answer["accepted"], [one["type"] for one in answer["rejected"]]) == (3, ["lease-expired"])
        assert answer["directives"] == {session["session_name"]: [{"kind": "drain"}]}
    stored = [
        site.agent("GET", f"tasks/{one['id']}?consistency=linearizable").json() for one in (first, second)
    ]
    assert [one["progress"] for one in stored] == [30, 20]


def test_result_oversized_only_as_stored_fails_only_its_own_item_on_both_routes(site):
    """0.00001 is stored as 1e-05, which counts as ten bytes."""
    small = {"id": NOBODY, "claim_token": 1}
    completions = [small | {"result": [0.00001] * (RESULT_BYTES_MAX // 10)}, small]

    for status, lines in by_both_ways(site, "tasks/complete", {"completions": completions}):
        assert status == 200
        assert [line["status"] for line in lines] == [400, 404]


def test_metadata_oversized_only_as_stored_fails_only_its_own_session_in_a_batch(site, name):
    plain = {"session_name": name("s"), "tier": "worker", "provider": "claude"}
    long = plain | {"metadata": {"rates": [0.00001] * (METADATA_BYTES_MAX // 10)}}

    answer = site.agent("POST", "sessions", [long, plain])

    assert answer.status == 200
    assert [line["status"] for line in answer.json()] == [400, 201]


@pytest.mark.parametrize(
    ("more", "status"),
    [({}, 201), ({"ttl_s": 0}, 400), ({"colour": "red"}, 400), ({"app_name": "other"}, 403)],
)
def test_both_routes_issue_student_tokens_alike(site, name, more, status):
    server = Caller(site.url, site.disposable_key("metrics:write", app_name="maths")[1])
    wish, told = json.dumps({"student_id": "ada", "app_name": "maths"} | more).encode(), []
    for size in (SHORT_BYTES, SHORT_BYTES + 1):
        key = name("key")
        first, again = (server("POST", "usability/sessions", wish.ljust(size), key=key) for _ in range(2))
        assert (first.status, first.json()) == (status, again.json())
        assert ("Allow" in first.headers) is (size > SHORT_BYTES)  # only Django views send Allow
        told.append(re.sub(r"\d", "0", json.dumps(first.json() | {"token": ""}, sort_keys=True)))

    assert told[0] == told[1]


@pytest.mark.parametrize("size", [SHORT_BYTES, SHORT_BYTES + 1])
def test_student_token_cannot_issue_tokens_on_either_route(site, name, size):
    made = site.writer("POST", "usability/sessions", {"student_id": "ada", "app_name": "maths"}).json()

    answer = Caller(site.url, made["token"])("POST", "usability/sessions", b"{}".ljust(size), key=name("key"))

    assert answer.status == 403


def test_concurrent_identical_enqueues_on_both_routes_create_one_task(site, name):
    ways, own = [Way(site, is_hot=number % 4 > 0) for number in range(16)], name("own")

    with ThreadPoolExecutor(len(ways)) as pool:
        ids = set(pool.map(lambda post: post("tasks", idempotency_key=own, task_type=own)["id"], ways))

    assert sorted(way.told[0][0] for way in ways) == [200] * 15 + [201]
    assert {site.claimed(site.session(own), own)["id"]} == ids


@pytest.mark.parametrize("is_hot", [True, False], ids=["hot", "view"])
@pytest.mark.parametrize("deleted", ["lessons", "tasks"])
def test_repeated_enqueue_returns_its_task_after_a_reference_was_deleted(site, name, deleted, is_hot):
    post, lesson = Way(site, is_hot=is_hot), site.agent("POST", "lessons", {"title": name("lesson")}).json()
    ids = {"lessons": lesson["id"], "tasks": site.task(name("before"))["id"]}
    wish = {"idempotency_key": name("own"), "task_type": name("type"), "on_dependency_failure": "release"}
    wish |= {"lesson_id": ids["lessons"], "depends_on": [ids["tasks"]]}
    first = post("tasks", **wish)
    assert site.admin("DELETE", f"{deleted}/{ids[deleted]}").status == 204

    again = post("tasks", **wish)
    post("tasks", **wish, priority=1)
    post("tasks", **wish | {"idempotency_key": name("new")})

    assert [status for status, _ in post.told] == [201, 200, 409, 400]
    assert again["id"] == first["id"]


@pytest.mark.parametrize("model", [Lesson, ClaudeSession, DistributedTask])
def test_enqueue_that_references_a_locked_row_does_not_block_other_enqueues(site, name, model):
    lesson, session = site.admin("POST", "lessons", {"title": name("lesson")}).json(), site.session(name("s"))
    named = {"lesson_id": lesson["id"], "target_session": session["session_name"]}
    before = site.task(name("before"), **named)
    # Let the projection catch up first, so that it is not the one that waits for the lock.
    site.agent("GET", f"tasks/{before['id']}?consistency=linearizable")

    with transaction.atomic():
        model.objects.select_for_update().get(pk__in=[one["id"] for one in (lesson, session, before)])
        waiting = run_concurrently(lambda: site.task(name("during"), **named, depends_on=[before["id"]]))
        until_waited_for()
        site.task(name("other"))
        assert not waiting.done()

    assert waiting.result(10).items() >= named.items()


@pytest.mark.parametrize(
    ("spelling", "is_an_id"),
    [(str.upper, True), (lambda one: one.replace("-", ""), False), ("urn:uuid:{}".format, False)],
)
def test_both_routes_accept_the_same_uuid_spellings(site, name, spelling, is_an_id):
    path = f"tasks/{spelling(site.task(name('t'))['id'])}/start"

    hot, cold = (site.agent("POST", path, b'{"claim_token": 1}'.ljust(SHORT_BYTES + more)) for more in (0, 1))

    assert (hot.status, hot.json()) == (cold.status, cold.json())
    assert (hot.status != 404) is is_an_id


@pytest.mark.parametrize(
    ("key", "status", "policies"), [("none", 401, ["anonymous"] * 2), ("reader", 403, ["hot", "default"])]
)
def test_both_routes_send_rate_limit_headers_with_401_and_403(site, key, status, policies):
    caller = Caller(site.url, site.secrets.get(key, key))

    answers = [caller("POST", "tasks", b"{}".ljust(SHORT_BYTES + more)) for more in (0, 1)]

    assert [answer.status for answer in answers] == [status] * 2
    for header in ("RateLimit", "RateLimit-Policy"):
        assert [answer.headers[header].split('"')[1] for answer in answers] == policies
