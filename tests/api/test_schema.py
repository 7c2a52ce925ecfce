"""The OpenAPI document: it is valid, complete and matches the site's real responses."""

import re
import uuid
from dataclasses import replace

import pytest
import schemathesis
from django.urls import URLPattern, URLResolver, get_resolver
from hypothesis import HealthCheck, Phase, given, settings

from coordination import services
from gaia_site.api.docs import schema, sections
from tests.described import undescribed_answer, undescribed_body, undescribed_headers

VERBS = {"get", "post", "put", "patch", "delete"}


def api_routes(patterns=None, prefix=""):
    """Yield every path under /api/v1/ with its endpoint class."""
    for pattern in patterns if patterns is not None else get_resolver().url_patterns:
        here = prefix + str(pattern.pattern)
        if isinstance(pattern, URLResolver):
            yield from api_routes(pattern.url_patterns, here)
        elif (
            isinstance(pattern, URLPattern)
            and here.startswith("api/v1/")
            and hasattr(pattern.callback, "view_class")
        ):
            yield "/" + re.sub(r"<(?:\w+:)?(\w+)>", r"{\1}", here), pattern.callback.view_class


def test_every_django_endpoint_is_in_the_schema():
    document = schema()

    missing = [
        (verb, path)
        for path, view in api_routes()
        for verb in VERBS
        if hasattr(view, verb) and verb not in document["paths"].get(path, {})
    ]

    assert not missing


def test_every_hot_route_is_in_the_schema():
    from gaia_site.api.routes import hot_routes

    described = {
        (verb.upper(), re.sub(r"\{\w+\}", "{}", path))
        for path, item in schema()["paths"].items()
        for verb in item
    }

    for route in hot_routes():
        if route.path == "/mcp":
            continue  # MCP is a separate, self-describing protocol
        assert (route.method, re.sub(r"\{\w+\}", "{}", route.path)) in described


def operations():
    return [
        (f"{verb} {path}", verb, operation)
        for path, item in schema()["paths"].items()
        for verb, operation in item.items()
        if verb in VERBS
    ]


def test_every_operation_has_a_unique_id_a_summary_and_error_responses():
    names = [operation["operationId"] for _, _, operation in operations()]

    assert len(names) == len(set(names))
    for where, _, operation in operations():
        assert operation.get("summary"), where
        assert {"401", "403", "429", "503"} <= set(operation["responses"]), where
        assert any(status.startswith("2") for status in operation["responses"]), where
        if "requestBody" in operation:
            assert {"400", "413", "415"} <= set(operation["responses"]), where
        if any(one["name"] == "Idempotency-Key" for one in operation.get("parameters", ())):
            assert {"400", "413", "415", "422"} <= set(operation["responses"]), where


def test_every_operation_parameter_and_request_field_has_a_description():
    shapes = schema()["components"]["schemas"]

    def description(field):
        """Return the field's description, or that of the enum or object it refers to."""
        return shapes.get(field.get("$ref", "").rpartition("/")[2], field).get("description")

    missing = [
        f"{name}.{field_name}"
        for name, shape in shapes.items()
        for field_name, field in shape.get("properties", {}).items()
        if name.endswith("Request") and not description(field)
    ]
    for where, _, operation in operations():
        if not operation["description"].partition("Requires the scope")[0].strip():
            missing.append(where)
        missing += [
            f"{where} {one['name']}" for one in operation.get("parameters", ()) if not one.get("description")
        ]

    assert missing == []


def test_schema_references_resolve():
    document = schema()

    def references(part):
        if isinstance(part, dict):
            if "$ref" in part:
                yield part["$ref"]
            for inner in part.values():
                yield from references(inner)
        elif isinstance(part, list):
            for inner in part:
                yield from references(inner)

    for reference in set(references(document)):
        name = reference.removeprefix("#/components/schemas/")
        assert name in document["components"]["schemas"], reference


def test_docs_page_shows_every_operation():
    shown = sum(len(section.operations) for section in sections(schema()))

    assert shown == len(operations())


METRIC = {"student_id": "p1", "app_name": "a", "metric_type": "answer", "metric_value": 1}
TASK = {"idempotency_key": "k", "task_type": "t"}
SESSION = {"session_name": "s", "tier": "worker", "provider": "claude"}
BODIES = [
    ("sessions", SESSION),
    ("sessions", [SESSION]),
    ("heartbeats", {"heartbeats": [{"session_name": "s", "lease_token": 1}]}),
    ("tasks", TASK),
    ("tasks", [TASK]),
    ("tasks/complete", {"completions": [{"id": str(uuid.UUID(int=1)), "claim_token": 1, "result": None}]}),
    ("usability/metrics", METRIC),
    ("usability/metrics", [METRIC]),
    ("usability/metrics", {"batch_id": "b", "sent_at": "2026-01-31T12:00:00Z", "metrics": [METRIC]}),
]


def misspelt(body):
    """Return `body` with an unknown field added to its innermost object."""
    if isinstance(body, list):
        return [misspelt(body[0])]
    inner = next((name for name, value in body.items() if isinstance(value, list)), None)
    return body | ({inner: misspelt(body[inner])} if inner else {"colour": "red"})


@pytest.mark.parametrize(("path", "body"), BODIES)
def test_schema_accepts_every_body_shape_and_rejects_unknown_fields(path, body):
    assert undescribed_body("POST", path, body) == []
    assert undescribed_body("POST", path, misspelt(body))


def parameter(operation_id, name):
    return next(
        one["schema"]
        for _, _, operation in operations()
        if operation["operationId"] == operation_id
        for one in operation["parameters"]
        if one["name"] == name
    )


def test_schema_parameters_declare_their_constraints():
    key = parameter("create_lesson", "Idempotency-Key")

    assert (key["minLength"], key["maxLength"], key["pattern"]) == (1, 255, "^[!-~]+$")
    assert parameter("list_tasks", "task_type")["minLength"] == 1
    assert parameter("list_alerts", "app_name")["maxLength"] == 100
    assert parameter("list_alerts", "open") == {"type": "boolean"}
    assert parameter("list_ratings", "rating") == {"type": "integer", "minimum": 1, "maximum": 5}
    assert parameter("acquire_lock", "key")["pattern"] == r"^[^\x00-\x1f\x7f-\x9f\ufffd]+$"


def test_task_with_only_defaults_matches_the_schema(site, name):
    task = site.task(name("t"))

    for path in ("tasks", f"tasks/{task['id']}"):
        answer = site.agent("GET", f"{path}?consistency=linearizable")
        assert undescribed_answer("GET", path, answer.status, answer.json()) == []
    assert undescribed_answer("POST", "tasks", 201, task) == []


def test_empty_required_tier_of_a_response_can_be_sent_back(site, name):
    tier = site.task(name("t"))["required_tier"]

    assert site.task(name("copy"), required_tier=tier)["required_tier"] == tier == ""


@pytest.mark.parametrize(
    ("answer", "member", "kind"),
    [
        ("Session", "capabilities", "array"),
        ("Session", "metadata", "object"),
        ("Task", "required_capabilities", "array"),
        ("Lesson", "metadata", "object"),
        ("Lock", "metadata", "object"),
    ],
)
def test_json_fields_of_responses_are_typed_as_arrays_or_objects(answer, member, kind):
    assert schema()["components"]["schemas"][answer]["properties"][member]["type"] == kind


def test_problem_schema_has_the_members_that_clients_are_told_to_act_on():
    members = schema()["components"]["schemas"]["Problem"]["properties"]

    assert {"outcome", "task_ids", "missing", "task_id", "session_id", "depends_on"} <= members.keys()


def test_lock_conflict_schema_includes_the_holder():
    document = schema()
    refusal = document["paths"]["/api/v1/locks/{key}/acquire"]["post"]["responses"]["409"]
    name = refusal["content"]["application/problem+json"]["schema"]["$ref"].rpartition("/")[2]

    assert {"type", "owner_id", "expires_at"} <= document["components"]["schemas"][name]["properties"].keys()


def test_deregister_description_mentions_the_lease_token():
    assert "`lease_token`" in schema()["paths"]["/api/v1/sessions/{name}"]["delete"]["description"]


def calls():
    """Return each operation with its method and a concrete path whose ids match nothing."""
    return [
        (verb.upper(), re.sub(r"\{\w+\}", str(uuid.UUID(int=1)), where.split()[1]), operation)
        for where, verb, operation in operations()
    ]


def known_here(answer):
    """Return the known names listed in the error about `colour`, or None if there is no such error."""
    errors = answer.json()["errors"] if answer.status == 400 else []
    for error in errors:
        if error["loc"][-1] == "colour":
            return set(error["msg"].partition("Known here: ")[2].removesuffix(".").split(", ")) - {"none"}
    return None


def test_delete_has_a_request_body_in_the_schema_only_if_the_view_reads_one(site):
    for verb, path, operation in calls():
        if verb == "DELETE":
            known = known_here(site.admin(verb, path, {"colour": "red"}))

            assert (known is not None) == ("requestBody" in operation), path


def test_patch_of_an_affinity_without_an_id_requires_its_session_in_the_schema():
    assert undescribed_body("PATCH", "affinities", {"session_name": "s"}) == []
    assert undescribed_body("PATCH", "affinities", {"affinity_score": 1})


def test_deregister_body_is_optional_in_the_schema():
    assert undescribed_body("DELETE", "sessions/s", {"lease_token": 1, "reason": "done"}) == []
    assert "required" not in schema()["paths"]["/api/v1/sessions/{name}"]["delete"]["requestBody"]


def test_query_parameters_in_the_schema_equal_those_the_site_accepts(site):
    differing = {}
    for verb, path, operation in calls():
        caller = site.metrics if "`admin`" not in operation["description"].rpartition("\n")[2] else site.admin
        known = known_here(caller(verb, f"{path}?colour=red", None if verb == "GET" else {}))
        declared = {one["name"] for one in operation.get("parameters", ()) if one["in"] == "query"}
        if known != declared:
            differing[operation["operationId"]] = (known, declared)

    assert differing == {}


def test_headers_of_first_and_replayed_responses_are_in_the_schema(site, name):
    for verb, path, _ in calls():
        key, body = name("k"), None if verb == "GET" else {"owner_id": "o", "fencing_token": 1}
        for _ in range(2):
            answer = site.admin(verb, path, body, key=key)

            assert not undescribed_headers(
                verb, path.removeprefix("/api/v1/"), answer.status, answer.headers
            ), path


def test_xapi_statement_response_headers_are_in_the_schema(site):
    path = "usability/xapi/statements"
    statement = {
        "actor": {"account": {"homePage": "https://app.example", "name": "p1"}},
        "verb": {"id": "https://app.example/did"},
        "object": {"id": "https://app.example/this"},
    }

    answer = site.writer("POST", path, statement)

    assert "X-Gaia-Metrics" in answer.headers
    assert not undescribed_headers("POST", path, answer.status, answer.headers)


def test_x_raft_stale_header_is_in_the_schema(site, monkeypatch):
    stale = replace(services.cluster_status(), stale="no leader is known")
    monkeypatch.setattr(services, "cluster_status", lambda: stale)

    answer = site.signed_in().get("/api/v1/cluster")

    assert answer.headers["X-Raft-Stale"] == "true"
    assert not undescribed_headers("GET", "cluster", answer.status_code, answer.headers)


def test_registration_outcomes_equal_the_how_enum_in_the_schema(site, name):
    wish = SESSION | {"session_name": name("s")}
    new = site.session(**wish)
    resumed = site.session(**wish, lease_token=new["lease_token"])
    site.agent("DELETE", f"sessions/{wish['session_name']}")
    taken_over = site.session(**wish)

    assert [one["how"] for one in (new, resumed, taken_over)] == schema()["components"]["schemas"]["HowEnum"][
        "enum"
    ]


@pytest.mark.parametrize(("length", "is_taken"), [(64, True), (65, False)])
def test_member_id_length_limit_in_the_schema_matches_the_site(site, length, is_taken):
    wish = {"id": "n" * length, "address": "127.0.0.1:9"}

    assert (site.admin("POST", "cluster/members", wish).status != 400) == is_taken
    assert (undescribed_body("POST", "cluster/members", wish) == []) == is_taken


def test_schema_declares_its_server_url():
    assert schema()["servers"] == [{"url": "/"}]


def test_every_field_of_a_batch_result_is_in_the_schema(site, name):
    described = schema()["components"]["schemas"]
    one = {"session_name": name("s"), "tier": "worker", "provider": "claude"}
    done = {"id": site.task(name("t"))["id"], "claim_token": 1}

    for path, batch, line_name in (
        ("sessions", [one, {}], "GrantedSessionLine"),
        ("tasks", [{"idempotency_key": name("k"), "task_type": "t"}, {}], "TaskLine"),
        ("tasks/complete", {"completions": [done, {}]}, "TaskChangeLine"),
    ):
        for line in site.agent("POST", path, batch).json():
            assert line.keys() <= described[line_name]["properties"].keys()


OPERATIONS = [
    operation["operationId"]
    for path, item in schema()["paths"].items()
    for verb, operation in item.items()
    if verb in VERBS and not path.startswith("/api/v1/usability")
]


@pytest.mark.parametrize("operation_id", OPERATIONS)
def test_fuzzed_responses_conform_to_the_schema(site, operation_id):
    loaded = schemathesis.openapi.from_dict(schema())
    selected = loaded.include(operation_id=operation_id)
    checks = [
        schemathesis.specs.openapi.checks.response_schema_conformance,
        schemathesis.specs.openapi.checks.status_code_conformance,
        schemathesis.specs.openapi.checks.content_type_conformance,
    ]
    for result in selected.get_all_operations():
        operation = result.ok()
        _fuzz(operation, site, checks)


def _fuzz(operation, site, checks):
    @settings(
        max_examples=6,
        database=None,
        derandomize=True,
        phases=[Phase.explicit, Phase.generate],
        suppress_health_check=list(HealthCheck),
    )
    @given(case=operation.as_strategy())
    def answers_as_described(case):
        case.query.pop("min_index", None)  # each index far ahead would wait for 5 s
        answer = case.call(
            base_url=site.url, headers={"Authorization": f"Bearer {site.secrets['admin']}"}, timeout=40
        )
        case.validate_response(answer, checks=checks)

    answers_as_described()
