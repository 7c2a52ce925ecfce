"""Invalid API requests: each gets a precise error and has no partial effect."""

import gzip
import json

import pytest
import urllib3

from gaia_site.api.bodies import DEPTH_LIMIT

NUL = "\u0000"
LONG = "x" * 256
# An id that matches no row. It is fixed so that every xdist worker collects the same tests.
NOBODY = "0192f0c1-5a3e-7c44-9b7a-6d1f0e2b3c4d"

TASK = {"idempotency_key": "bad-input", "task_type": "t"}
SESSION = {"session_name": "bad-input", "tier": "worker", "provider": "claude"}


def raw(text):
    return text.encode("utf-8", "surrogatepass")


BROKEN = {
    "broken JSON": b'{"idempotency_key": ',
    "not JSON": b"hello",
    "empty": b"",
    "trailing": b"{} {}",
    "NaN": b'{"idempotency_key":"k","task_type":"t","priority":NaN}',
    "infinity": b'{"idempotency_key":"k","task_type":"t","claim_ttl_s":Infinity}',
    "1e400": b'{"idempotency_key":"k","task_type":"t","claim_ttl_s":1e400}',
    "deep": b'{"idempotency_key":"k","task_type":"t","task_data":'
    + b'{"a":' * 100_000
    + b"1"
    + b"}" * 100_000
    + b"}",
    "deep list": b"[" * 100_000 + b"]" * 100_000,
    "NUL": b'{"idempotency_key":"k\\u0000","task_type":"t"}',
    "NUL inside": b'{"idempotency_key":"k","task_type":"t","task_data":{"a":["\\u0000"]}}',
    "NUL beside bad UTF-8": b'{"completions":["\\u0000","\xff"]}',
    "NUL beside 1e400": b'{"heartbeats":["\\u0000",1e400]}',
    "lone surrogate": b'{"idempotency_key":"k","task_type":"t","task_data":{"a":"\\ud800"}}',
    "raw surrogate": b'{"idempotency_key":"\xed\xa0\x80","task_type":"t"}',
    "bad UTF-8": b'{"idempotency_key":"\xff","task_type":"t"}',
    "number": b"7",
    "text": b'"text"',
    "null": b"null",
    "key like a place": b'{"x - at `$[' + b"9" * 5_000 + b']": 1}',
}


@pytest.mark.parametrize("body", BROKEN.values(), ids=BROKEN)
@pytest.mark.parametrize("path", ["tasks", "tasks/claim", "tasks/complete", "heartbeats"])
def test_unparsable_or_unstorable_body_is_400(site, path, body):
    answer = site.agent("POST", path, body)

    assert answer.status == 400, answer.body
    problem = answer.json()
    assert problem["type"] == "validation-error"
    assert problem["errors"][0]["loc"][0] == "body"
    assert site.agent("GET", "tasks?limit=1").json()["results"] == []


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
@pytest.mark.parametrize("path", ["tasks", "tasks/claim", "lessons"])
def test_error_for_a_body_with_a_byte_order_mark_names_the_mark(site, path, encoding):
    answer = site.agent("POST", path, "{}".encode(encoding))

    assert (answer.status, "byte order mark" in answer.json()["detail"]) == (400, True)


WRONG_TASKS = [
    ({"task_type": "t"}, ["idempotency_key"]),
    ({"idempotency_key": "k"}, ["task_type"]),
    (TASK | {"idempotency_key": 7}, ["idempotency_key"]),
    (TASK | {"idempotency_key": ""}, ["idempotency_key"]),
    (TASK | {"idempotency_key": LONG}, ["idempotency_key"]),
    (TASK | {"task_type": None}, ["task_type"]),
    (TASK | {"task_type": "x" * 101}, ["task_type"]),
    (TASK | {"task_data": []}, ["task_data"]),
    (TASK | {"task_data": "text"}, ["task_data"]),
    (TASK | {"task_data": {"a": "x" * (256 * 1024)}}, ["task_data"]),
    (TASK | {"priority": "high"}, ["priority"]),
    (TASK | {"priority": True}, ["priority"]),
    (TASK | {"priority": 1.5}, ["priority"]),
    (TASK | {"priority": 10**30}, ["priority"]),
    (TASK | {"lesson_id": "seven"}, ["lesson_id"]),
    (TASK | {"lesson_id": NOBODY}, ["lesson_id"]),
    (TASK | {"target_session": "no such session"}, ["target_session"]),
    (TASK | {"target_session": "nobody"}, ["target_session"]),
    (TASK | {"required_capabilities": "python"}, ["required_capabilities"]),
    (TASK | {"required_capabilities": [7]}, ["required_capabilities", 0]),
    (TASK | {"depends_on": ["seven"]}, ["depends_on", 0]),
    (TASK | {"depends_on": [NOBODY]}, ["depends_on"]),
    (TASK | {"run_after": "tomorrow"}, ["run_after"]),
    (TASK | {"run_after": "2026-01-01T00:00:00"}, ["run_after"]),
    (TASK | {"run_after": "0001-01-01T00:00:00Z"}, ["run_after"]),
    (TASK | {"run_after": "9999-12-31T23:59:59Z"}, ["run_after"]),
    (TASK | {"run_after": 7}, ["run_after"]),
    (TASK | {"max_retries": -1}, ["max_retries"]),
    (TASK | {"claim_ttl_s": 0}, ["claim_ttl_s"]),
    (TASK | {"claim_ttl_s": "10"}, ["claim_ttl_s"]),
    (TASK | {"timeout_s": -5}, ["timeout_s"]),
    (TASK | {"colour": "red"}, ["colour"]),
]


@pytest.mark.parametrize(("body", "loc"), WRONG_TASKS, ids=lambda value: json.dumps(value)[:60])
def test_invalid_task_error_locates_the_field_alone_and_in_a_batch(site, body, loc):
    alone = site.agent("POST", "tasks", body)
    line = site.agent("POST", "tasks", [body]).json()[0]

    assert alone.status == 400, alone.body
    assert alone.json()["type"] == "validation-error"
    assert alone.json()["errors"][0]["loc"] == ["body", *loc], alone.body
    assert line["status"] == 400
    assert line["errors"][0]["loc"] == ["body", 0, *loc]
    assert site.agent("GET", "tasks?limit=1&consistency=linearizable").json()["results"] == []


WRONG_SESSIONS = [
    ({"tier": "worker", "provider": "claude"}, ["session_name"]),
    (SESSION | {"session_name": "two words"}, ["session_name"]),
    (SESSION | {"session_name": LONG}, ["session_name"]),
    (SESSION | {"session_name": 7}, ["session_name"]),
    (SESSION | {"session_name": "line\n"}, ["session_name"]),
    (SESSION | {"session_name": "bad-input/"}, ["session_name"]),
    (SESSION | {"session_name": "."}, ["session_name"]),
    (SESSION | {"session_name": ".."}, ["session_name"]),
    (SESSION | {"tier": "boss"}, ["tier"]),
    (SESSION | {"provider": "abacus"}, ["provider"]),
    (SESSION | {"max_concurrent_tasks": 0}, ["max_concurrent_tasks"]),
    (SESSION | {"max_concurrent_tasks": "5"}, ["max_concurrent_tasks"]),
    (SESSION | {"metadata": []}, ["metadata"]),
    (SESSION | {"metadata": {"a": "x" * 20_000}}, ["metadata"]),
    (SESSION | {"time_windows": [{"from_time": "25:00"}]}, ["time_windows", 0, "from_time"]),
    (
        SESSION | {"time_windows": [{"from_time": "10:00", "to_time": "09:00"}]},
        ["time_windows", 0, "to_time"],
    ),
    (SESSION | {"lesson_id": NOBODY}, ["lesson_id"]),
    (SESSION | {"lease_token": 2**63}, ["lease_token"]),
    (SESSION | {"lease_ttl_s": 0}, ["lease_ttl_s"]),
    (SESSION | {"lease_ttl_s": 3_601}, ["lease_ttl_s"]),
    (SESSION | {"lease_ttl_s": "300"}, ["lease_ttl_s"]),
    (SESSION | {"lease_ttl_s": float("nan")}, []),  # NaN is not JSON, so the whole body is refused
]


@pytest.mark.parametrize(("body", "loc"), WRONG_SESSIONS, ids=lambda value: json.dumps(value)[:60])
def test_invalid_session_error_locates_the_field_and_nothing_is_registered(site, body, loc):
    answer = site.agent("POST", "sessions", body)

    assert answer.status == 400, answer.body
    assert answer.json()["errors"][0]["loc"] == ["body", *loc], answer.body
    assert site.agent("GET", "sessions/bad-input?consistency=linearizable").status == 404


WRONG_HOT = [
    ("tasks/claim", {"session_name": "s", "lease_token": "1"}, ["lease_token"]),
    ("tasks/claim", {"session_name": "two words", "lease_token": 1}, ["session_name"]),
    ("tasks/claim", {"session_name": "s", "lease_token": 1, "wait_s": 31}, ["wait_s"]),
    ("tasks/claim", {"session_name": "s", "lease_token": 1, "max": 0}, ["max"]),
    ("tasks/claim", {"session_name": "s", "lease_token": 1, "task_types": [7]}, ["task_types", 0]),
    ("tasks/claim", {"session_name": "s", "lease_token": -1}, ["lease_token"]),
    ("tasks/claim", {"session_name": "s", "lease_token": 2**63}, ["lease_token"]),
    (f"tasks/{NOBODY}/complete", {"claim_token": True}, ["claim_token"]),
    ("sessions/s/heartbeat", {"lease_token": 1, "load": "high"}, ["load"]),
    (
        "sessions/s/heartbeat",
        {"lease_token": 1, "progress": [{"task_id": "x", "claim_token": 1}]},
        ["progress", 0, "task_id"],
    ),
    ("heartbeats", {"heartbeats": 7}, ["heartbeats"]),
    ("heartbeats", {}, ["heartbeats"]),
    ("tasks/claim", {"session_name": "s"}, ["lease_token"]),
    ("tasks/claim", {"session_name": "s", "lease_token": 1, "max_tasks": 1}, ["max_tasks"]),
    (f"tasks/{NOBODY}/complete", {}, ["claim_token"]),
    (
        "sessions/s/heartbeat",
        {"lease_token": 1, "progress": [{"task_id": NOBODY}]},
        ["progress", 0, "claim_token"],
    ),
    ("locks/k/acquire", {"owner_id": "o"}, ["ttl_s"]),
]


@pytest.mark.parametrize(("path", "body", "loc"), WRONG_HOT, ids=lambda value: json.dumps(value)[:50])
def test_hot_route_locates_the_invalid_field_with_or_without_an_idempotency_key(site, name, path, body, loc):
    hot = site.agent("POST", path, body)
    keyed = site.agent("POST", path, body, key=name("key"))

    for answer in (hot, keyed):
        assert answer.status == 400, answer.body
        assert answer.json()["type"] == "validation-error"
        assert answer.json()["errors"][0]["loc"] == ["body", *loc], answer.body


@pytest.mark.parametrize(
    ("path", "body"),
    [
        (f"tasks/{NOBODY}/complete", b'{"claim_token": 1, "result": %s}'),
        (
            "tasks/complete",
            b'{"completions": [{"id": "%s", "claim_token": 1, "result": %%s}]}' % NOBODY.encode(),
        ),
        ("locks/deep/acquire", b'{"owner_id": "o", "ttl_s": 1, "metadata": {"a": %s}}'),
    ],
    ids=["a result", "one of many", "a lock"],
)
def test_hot_routes_enforce_the_json_depth_limit(site, path, body):
    answer = site.agent("POST", path, body % (b"[" * DEPTH_LIMIT + b"]" * DEPTH_LIMIT))

    assert answer.status == 400, answer.body
    assert "Nested deeper" in answer.json()["detail"]


@pytest.mark.parametrize(("token", "status"), [(b"1.0", 409), (b"1e0", 409), (b"1.5", 400), (b"1e300", 400)])
def test_integer_field_accepts_whole_floats_but_not_fractions_or_huge_numbers(site, name, token, status):
    session = site.session(name("s"))
    body = b'{"lease_token": %s, "load": 0.5}' % token

    hot = site.agent("POST", f"sessions/{session['session_name']}/heartbeat", body)
    keyed = site.agent("POST", f"sessions/{session['session_name']}/heartbeat", body, key=name("key"))

    assert (hot.status, keyed.status) == (status, status), (hot.body, keyed.body)


@pytest.mark.parametrize(
    ("path", "field"),
    [("tasks", "priority_min"), ("usability/alerts", "after_seq"), ("usability/ratings", "rating")],
)
def test_integer_filter_refuses_a_fraction(site, path, field):
    answer = site.admin("GET", f"{path}?{field}=1.5")

    assert answer.status == 400, answer.body
    assert answer.json()["errors"] == [{"loc": ["query", field], "msg": "Enter a whole number."}]


@pytest.mark.parametrize("blank", ["", "%20%0A"])
def test_blank_filter_value_is_refused_not_ignored(site, blank):
    answer = site.agent("GET", f"tasks?claimed_by={blank}")

    assert answer.status == 400, answer.body
    assert answer.json()["errors"] == [{"loc": ["query", "claimed_by"], "msg": "Must not be empty."}]


@pytest.mark.parametrize("path", ["tasks/claim", "tasks", "heartbeats"])
def test_oversized_body_is_413_plain_or_gzipped(site, path):
    big = b"[" + b" " * (6 * 1024 * 1024) + b"]"

    plain = site.agent("POST", path, big)
    packed = site.agent("POST", path, gzip.compress(big), Content_Encoding="gzip")

    assert (plain.status, packed.status) == (413, 413)
    assert plain.json()["type"] == packed.json()["type"] == "payload-too-large"


@pytest.mark.parametrize("path", ["/sign-in/", "/admin/login/", "/no/such/page"])
def test_oversized_body_is_413_for_html_pages_too(site, path):
    assert site.nobody("POST", path, b" " * (6 * 1024 * 1024)).status == 413


def test_oversized_chunked_body_is_413(site):
    def chunks():
        for _ in range(7):
            yield b" " * (1024 * 1024)

    answer = urllib3.request(
        "POST",
        f"{site.url}/api/v1/tasks",
        body=chunks(),
        headers={"Authorization": f"Bearer {site.secrets['agent']}", "Content-Type": "application/json"},
        retries=False,
        timeout=30,
    )

    assert answer.status == 413


def test_chunked_body_is_not_treated_as_empty(site, name):
    """Node's `http` sends chunks after `write`, and so does a proxy for an HTTP/2 body without a length."""
    session = site.session(name("s"))

    answer = urllib3.request(
        "PATCH",
        f"{site.url}/api/v1/sessions/{session['session_name']}",
        body=iter([b'{"max_concurrent', b'_tasks": 9}']),
        headers={"Authorization": f"Bearer {site.secrets['agent']}", "Content-Type": "application/json"},
        retries=False,
        timeout=30,
    )

    assert (answer.status, answer.json().get("max_concurrent_tasks")) == (200, 9)


@pytest.mark.parametrize("path", ["tasks/claim", "tasks", "lessons", "/sign-in/"])
def test_content_length_with_thousands_of_leading_zeros_is_accepted(site, path):
    padded = site.admin("POST", path, b"{}", Content_Length="2".zfill(5_000))

    assert padded.status == site.admin("POST", path, b"{}").status


@pytest.mark.parametrize("path", ["tasks/claim", "tasks"])
def test_gzip_body_is_decoded_and_other_encodings_are_refused(site, path):
    body = gzip.compress(json.dumps({"session_name": "s", "lease_token": "x"}).encode())

    plain = site.agent("POST", path, gzip.decompress(body))
    packed = site.agent("POST", path, body, Content_Encoding="gzip")
    damaged = site.agent("POST", path, b"not gzip", Content_Encoding="gzip")

    assert (packed.status, packed.json()) == (400, plain.json())
    assert (damaged.status, "Not valid gzip" in damaged.json()["detail"]) == (400, True)
    assert site.agent("POST", path, body, Content_Encoding="br").status == 415


@pytest.mark.parametrize("path", ["tasks/claim", "tasks", "heartbeats"])
def test_non_json_media_type_is_415_on_the_live_site(site, path):
    assert site.agent("POST", path, b"{}", Content_Type="text/csv").status == 415


@pytest.mark.parametrize(
    "path",
    [
        "tasks/seven",
        "tasks/seven/complete",
        "lessons/seven",
        "affinities/7",
        "tasks/%00",
        "sessions/%00",
        "locks/%00",
    ],
)
def test_malformed_id_or_nul_in_the_path_is_a_404_problem(site, path):
    answer = site.agent("GET", path)

    assert answer.status == 404, answer.body
    assert answer.headers["Content-Type"] == "application/problem+json"


def test_batch_item_that_is_not_an_object_is_refused_as_such(site):
    for path in ("tasks", "sessions"):
        for line in site.agent("POST", path, [None, 7]).json():
            assert line["errors"][0]["msg"] == "Must be a JSON object."


def test_batch_of_5001_items_is_413(site):
    assert site.agent("POST", "tasks", [{}] * 5001).status == 413
    assert site.agent("POST", "heartbeats", {"heartbeats": [{}] * 5001}).status == 413
    assert site.agent("POST", "tasks/complete", {"completions": [{}] * 5001}).status == 413


def test_unknown_query_parameter_is_400_on_every_kind_of_endpoint(site):
    for method, path, body in (
        ("GET", "sessions?color=red", None),
        ("GET", "events?color=red", None),
        ("GET", "cluster?color=red", None),
        ("POST", "tasks?color=red", TASK),
        ("POST", "tasks/claim?color=red", {}),
        ("POST", "usability/metrics?color=red", []),
    ):
        answer = (site.metrics if "usability" in path else site.agent)(method, path, body)
        assert answer.status == 400, answer.body
        assert answer.json()["errors"][0]["loc"] == ["query", "color"]


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("sessions", [{"session_name": "two words"}]),
        ("tasks", [{}]),
        ("tasks/complete", {"completions": [{"id": "seven", "claim_token": 1}]}),
        ("heartbeats", {"heartbeats": []}),
    ],
)
def test_batch_that_submits_no_command_still_returns_a_raft_index(site, name, path, body):
    site.session(name("s"))  # so that the index is above 0

    hot = site.agent("POST", path, body)
    keyed = site.agent("POST", path, body, key=name("key"))

    assert (hot.status, keyed.status) == (200, 200)
    assert hot.index > 0
    assert keyed.index > 0


def test_batch_item_error_has_its_location_in_the_detail_too(site):
    (line,) = site.agent(
        "POST", "tasks/complete", {"completions": [{"id": "seven", "claim_token": 1}]}
    ).json()

    assert line["errors"][0]["loc"] == ["body", "completions", 0, "id"]
    assert line["detail"].startswith("body.completions.0.id: ")


@pytest.mark.parametrize(
    ("path", "body", "loc"),
    [
        ("sessions", rb'{"session_name": "a", "metadata": {"x": ["\ud800"]}}', ["metadata", "x", 0]),
        ("tasks/claim", rb'{"session_name": "a\uDC00"}', ["session_name"]),
        ("tasks", rb'{"task_data": {"\udfff": 1}}', ["task_data"]),
        ("tasks", rb'{"task_type": "\ud83d\ude00", "nonsense', []),
    ],
)
def test_lone_surrogate_error_gives_its_location(site, path, body, loc):
    answer = site.agent("POST", path, body)

    assert answer.status == 400, answer.body
    assert answer.json()["errors"][0]["loc"] == ["body", *loc], answer.body


@pytest.mark.parametrize(
    ("path", "body", "place", "known"),
    [
        ("sessions", SESSION | {"tier": "boss"}, ["body", "tier"], "high_level, manager, worker"),
        (
            "sessions",
            SESSION | {"provider": "x"},
            ["body", "provider"],
            "claude, codex, ollama, openai, gemini",
        ),
        ("tasks", TASK | {"on_dependency_failure": "x"}, ["body", "on_dependency_failure"], "fail, release"),
        (
            "sessions/nobody/heartbeat",
            {"lease_token": 1, "status": "x"},
            ["body", "status"],
            "idle, busy, paused, draining, failed, offline",
        ),
    ],
)
def test_invalid_choice_error_lists_the_allowed_values(site, path, body, place, known):
    answer = site.agent("POST", path, body)

    assert answer.status == 400
    assert answer.json()["errors"] == [{"loc": place, "msg": f"Must be one of {known}."}]


def test_only_the_first_20_unknown_fields_are_reported(site):
    answer = site.agent("POST", "tasks", TASK | {f"field-{number}": 1 for number in range(10_000)})

    assert [error["loc"][1] for error in answer.json()["errors"]] == [f"field-{n}" for n in range(20)]


@pytest.mark.parametrize("name", ["required_capabilities", "depends_on"])
def test_overlong_list_is_refused_without_validating_its_items(site, name):
    wish = {"idempotency_key": "k", "task_type": "t", name: [0] * 5_000}

    (error,) = site.agent("POST", "tasks", wish).json()["errors"]

    assert error["loc"] == ["body", name]
    assert "no more than" in error["msg"]


@pytest.mark.parametrize(
    ("body", "msg"),
    [
        ({"session_name": "a b", "lease_token": 1}, "Only characters of A-Za-z0-9._:/- are allowed."),
        (
            {"session": "a", "lease_token": 1},
            "Unknown field. Known here: session_name, lease_token, max, wait_s, task_types, request_id.",
        ),
    ],
)
def test_invalid_claim_error_says_what_is_allowed(site, body, msg):
    assert site.agent("POST", "tasks/claim", body).json()["errors"][0]["msg"] == msg
