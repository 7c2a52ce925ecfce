"""What a student's session token may do in the xAPI store. Ada holds the token, and Ben is a classmate."""

import base64
import datetime as dt
import json
import uuid
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any
from urllib.parse import urlencode

import pytest

from gaia_site.api import cors, throttling
from gaia_site.keys import issue_session_token, principal_of, revoke_key
from gaia_site.models import ApiKey
from tests.xapi.conftest import VERB, Store, statement
from tests.xapi.test_attachments import signed
from usability.models import UsabilityMetric
from usability.services.pupil_data import erase_pupil, export_pupil
from usability.xapi import pupils
from usability.xapi.models import XapiActivity, XapiDocument, XapiStatement

pytestmark = pytest.mark.django_db

ADA, BEN = statement("ada")["actor"], statement("ben")["actor"]
ADA_ELSEWHERE = {"account": {"homePage": "https://other.example", "name": "ada"}}
BY_ADDRESS = {"name": "ada", "mbox": "mailto:ada@school.example"}
CLASS = {"objectType": "Group", "member": [ADA, BEN]}
COURSE = "https://maths.example/course"
SOME_ID = "5b0e4c1e-6a53-4a0c-9a52-0d2f4a1b7c11"
POINTER = {"objectType": "StatementRef", "id": SOME_ID}
FILE = {
    "usageType": "https://maths.example/drawing",
    "display": {"en": "A drawing"},
    "contentType": "image/png",
    "length": 1,
    "sha2": "0" * 64,
    "fileUrl": "https://maths.example/a.png",
}
PAGE = {"Origin": "https://maths.example"}
STATE, PROFILE = "activities/state", "agents/profile"


def token_of(secret: str, **more: Any) -> str:
    told = {"student_id": "ada", "app_name": "maths", "ttl_s": 60} | more
    return issue_session_token(principal_of(secret), **told)[0]


def state(agent: dict[str, Any] = ADA, name: str | None = "place") -> dict[str, Any]:
    return {"activityId": COURSE, "agent": agent, "stateId": name}


def profile(agent: dict[str, Any] = ADA, name: str | None = "taste") -> dict[str, Any]:
    return {"agent": agent, "profileId": name}


@pytest.fixture(autouse=True)
def window(monkeypatch: pytest.MonkeyPatch) -> None:
    """Freeze the rate limiter's clock at a random time, so that each test has a window of its own."""
    now_s = uuid.uuid4().int % 10**12
    monkeypatch.setattr(
        throttling, "time", SimpleNamespace(time=lambda: now_s, monotonic=throttling.time.monotonic)
    )


@pytest.fixture
def ada(key: Callable[..., str]) -> Store:
    """Return a client that uses Ada's session token for the app "maths"."""
    return Store(token_of(key()), "2.0.0")


# ---------------------------------------------------------------- permitted requests

CALLS = {
    "asks what is spoken": ("GET", "about", {}, 200),
    "reads her state": ("GET", STATE, state(), 200),
    "lists her states": ("GET", STATE, state(name=None), 200),
    "makes a state": ("PUT", STATE, state(name="new"), 204),
    "adds to her state": ("POST", STATE, state(), 204),
    "deletes her state": ("DELETE", STATE, state(), 204),
    "keeps a state under another home page": ("PUT", STATE, state(ADA_ELSEWHERE), 204),
    "reads her launch data": ("GET", STATE, state(name="LMS.LaunchData"), 200),
    "reads her profile": ("GET", PROFILE, profile(), 200),
    "makes a profile": ("PUT", PROFILE, profile(name="new"), 204),
    "deletes her profile": ("DELETE", PROFILE, profile(), 204),
    "does not replace her launch data": ("PUT", STATE, state(name="LMS.LaunchData"), 403),
    "does not add to her launch data": ("POST", STATE, state(name="LMS.LaunchData"), 403),
    "does not delete her launch data": ("DELETE", STATE, state(name="LMS.LaunchData"), 403),
    "does not delete it with all her states": ("DELETE", STATE, state(name=None), 403),
    "does not read Ben's state": ("GET", STATE, state(BEN), 403),
    "does not learn that it is there": ("HEAD", STATE, state(BEN), 403),
    "does not learn that one is missing": ("GET", STATE, state(BEN, "none"), 403),
    "does not list Ben's states": ("GET", STATE, state(BEN, None), 403),
    "does not make a state of Ben": ("PUT", STATE, state(BEN, "new"), 403),
    "does not add to Ben's state": ("POST", STATE, state(BEN), 403),
    "does not delete Ben's state": ("DELETE", STATE, state(BEN), 403),
    "does not keep a state under an address": ("PUT", STATE, state(BY_ADDRESS), 403),
    "does not read Ben's profile": ("GET", PROFILE, profile(BEN), 403),
    "does not add to Ben's profile": ("POST", PROFILE, profile(BEN), 403),
    "does not read statements": ("GET", "statements", {}, 403),
    "does not read her own either": ("GET", "statements", {"agent": ADA}, 403),
    "does not ask for one by its id": ("HEAD", "statements", {"statementId": SOME_ID}, 403),
    "does not follow a link to more": ("GET", "statements", {"cursor": "MS4x"}, 403),
    "does not read definitions": ("GET", "activities", {"activityId": COURSE}, 403),
    "does not ask for persons": ("GET", "agents", {"agent": ADA}, 403),
    "does not read what all share": ("GET", "activities/profile", {"activityId": COURSE}, 403),
    "does not write what all share": (
        "PUT",
        "activities/profile",
        {"activityId": COURSE, "profileId": "p"},
        403,
    ),
}


@pytest.mark.parametrize("what", CALLS)
def test_session_token_reaches_only_its_own_students_documents(ada: Store, store: Store, what: str) -> None:
    method, resource, parameters, status = CALLS[what]
    for agent in (ADA, BEN):
        store("POST", STATE, {"page": 1}, **state(agent))
        store("POST", PROFILE, {"audio": "on"}, **profile(agent))
    store("POST", STATE, {"masteryScore": 0.8}, **state(name="LMS.LaunchData"))
    before = set(XapiDocument.objects.values_list("id", "etag"))

    answer = ada(method, resource, {"page": 2} if method in ("PUT", "POST") else None, **parameters)

    assert answer.status_code == status
    assert (set(XapiDocument.objects.values_list("id", "etag")) != before) == (status == 204)


BEYOND_HER = {
    "of Ben": ({"actor": BEN}, "actor"),
    "of Ben under her name": ({"actor": BEN | {"name": "ada"}}, "actor"),
    "of an address": ({"actor": BY_ADDRESS}, "actor"),
    "of a group she is in": ({"actor": CLASS}, "actor"),
    "of a group with her account": ({"actor": CLASS | ADA}, "actor"),
    "about Ben": ({"object": BEN | {"objectType": "Agent"}}, "object"),
    "about a group": ({"object": CLASS}, "object"),
    "with one of Ben inside": ({"object": statement("ben") | {"objectType": "SubStatement"}}, "object"),
    "that points to another": ({"object": POINTER}, "object"),
    "that voids another": ({"object": POINTER, "verb": {"id": VERB + "voided"}}, "object"),
    "with another as context": ({"context": {"statement": POINTER}}, "statement"),
    "with an instructor": ({"context": {"instructor": BEN}}, "instructor"),
    "with a team": ({"context": {"team": CLASS}}, "team"),
    "with agents around": (
        {"context": {"contextAgents": [{"objectType": "contextAgent", "agent": BEN}]}},
        "contextAgents",
    ),
    "with groups around": (
        {"context": {"contextGroups": [{"objectType": "contextGroup", "group": CLASS}]}},
        "contextGroups",
    ),
    "with an attachment": ({"attachments": [FILE]}, "attachments"),
}


@pytest.mark.parametrize("which", BEYOND_HER)
def test_batch_is_refused_if_one_statement_is_beyond_the_tokens_rights(ada: Store, which: str) -> None:
    fields, part = BEYOND_HER[which]

    answer = ada("POST", "statements", [statement(), statement(**fields)])

    assert answer.status_code == 403
    (loc,) = (error["loc"] for error in answer.json()["errors"])
    assert (loc[1], loc[-1]) == (1, part)
    assert not XapiStatement.objects.exists()


def test_signed_statement_from_a_token_gets_403_before_the_signature_is_checked(ada: Store) -> None:
    assert ada("POST", "statements", **signed(statement(), alg="none")).status_code == 403


# ---------------------------------------------------------------- statements


def test_token_statement_is_stored_and_yields_a_metric_in_the_tokens_app(ada: Store, store: Store) -> None:
    context = {
        "registration": SOME_ID,
        "contextActivities": {"grouping": [{"id": COURSE}]},
        "platform": "piano",
    }

    ids = ada.put(statement(context=context))

    assert store.ids() == ids
    assert list(UsabilityMetric.objects.values_list("student_id", "app_name")) == [("ada", "maths")]


def test_token_statement_gets_the_token_as_authority_whatever_it_claims(ada: Store) -> None:
    ada.put(statement(authority=BEN))

    assert XapiStatement.objects.get().body["authority"]["account"]["name"].startswith("token:")


def test_definitions_sent_with_a_token_do_not_change_the_activity(ada: Store, store: Store) -> None:
    hers = {"id": COURSE, "definition": {"name": {"en": "Boring"}}}
    store.put(statement("ben", object={"id": COURSE, "definition": {"name": {"en": "Fractions"}}}))

    (known,) = ada.put(statement(object=hers))

    assert XapiActivity.objects.get().definition == {"name": {"en": "Fractions"}}
    assert store("GET", "statements", statementId=known).json()["object"] == hers


def test_resending_a_statement_with_a_token_is_idempotent(ada: Store) -> None:
    told = [ada("PUT", "statements", statement(), statementId=SOME_ID).status_code for _ in range(2)]

    assert told == [204, 204]


def test_token_cannot_replace_or_probe_a_classmates_statement_by_its_id(ada: Store, store: Store) -> None:
    store.put(statement("ben", id=SOME_ID))

    def guesses(student: str) -> set[int]:
        tried = (statement(student, id=SOME_ID, result={"success": guess}) for guess in (True, False))
        return {ada("POST", "statements", one).status_code for one in tried}

    assert (guesses("ben"), guesses("ada")) == ({403}, {409})
    assert XapiStatement.objects.get().student_id == "ben"


def test_everything_written_with_a_token_is_exported_and_erased_with_the_student(
    ada: Store, admin_user: Any
) -> None:
    ada.put(statement(actor=ADA_ELSEWHERE, object={"id": COURSE, "definition": {"name": {"en": "Mine"}}}))
    ada("PUT", STATE, {"page": 1}, **state(ADA_ELSEWHERE))
    ada("PUT", PROFILE, {"audio": "on"}, **profile())

    exported = [json.loads(line)["record"] for line in export_pupil("ada", who=admin_user)]
    list(erase_pupil("ada", who=admin_user))

    assert (exported.count("statement"), exported.count("document")) == (1, 2)
    assert not any(table.objects.exists() for table in (XapiStatement, XapiDocument, XapiActivity))


# ---------------------------------------------------------------- the token and its key


@pytest.mark.parametrize("scheme", ["Bearer", "Basic"])
def test_token_is_accepted_verbatim_after_bearer_or_basic(key: Callable[..., str], scheme: str) -> None:
    headers = {"Authorization": f"{scheme} {token_of(key())}"}

    assert Store("")("POST", "statements", statement(), headers=headers).status_code == 200


def test_token_forged_for_another_student_gets_401(key: Callable[..., str]) -> None:
    secret = key()
    forged = token_of(secret, student_id="ben").partition(".")[0] + "." + token_of(secret).partition(".")[2]

    assert (
        Store("")("GET", STATE, headers={"Authorization": f"Basic {forged}"}, **state(BEN)).status_code == 401
    )


def test_token_cannot_read_if_its_key_cannot(key: Callable[..., str]) -> None:
    page = Store(token_of(key("metrics:write")))

    assert page("POST", "statements", statement()).status_code == 200
    assert page("GET", STATE, **state()).status_code == 403


def test_token_from_a_key_without_an_app_cannot_use_the_lrs(key: Callable[..., str]) -> None:
    page = Store(token_of(key(app_name="")))

    assert page("POST", "statements", statement()).status_code == 403
    assert page("GET", STATE, **state()).status_code == 403


def test_token_cannot_read_its_students_state_in_another_app(ada: Store, other: Store) -> None:
    other("PUT", STATE, {"page": 1}, **state())

    assert ada("GET", STATE, **state()).status_code == 404


def test_expired_token_gets_401_with_cors_headers_and_a_new_token_resumes(
    key: Callable[..., str], monkeypatch: pytest.MonkeyPatch
) -> None:
    secret = key(allowed_origins=PAGE.values())
    monkeypatch.setattr(cors, "_known", (float("-inf"), frozenset()))
    Store(token_of(secret))("PUT", STATE, {"page": 3}, **state())
    over = token_of(secret, now=dt.datetime.now(tz=dt.UTC) - dt.timedelta(hours=1))

    refused = Store(over)("GET", STATE, headers=PAGE, **state())

    assert (refused.status_code, refused.headers["Access-Control-Allow-Origin"]) == (401, PAGE["Origin"])
    assert Store(token_of(secret))("GET", STATE, headers=PAGE, **state()).json() == {"page": 3}


def test_revoking_a_key_invalidates_its_tokens(ada: Store) -> None:
    revoke_key(ApiKey.objects.get())

    assert ada("GET", STATE, **state()).status_code == 401


def test_token_is_refused_from_an_origin_its_key_does_not_list(ada: Store) -> None:
    assert ada("POST", "statements", statement(), headers=PAGE).status_code == 403


@pytest.mark.parametrize(
    ("address", "form", "status"),
    [
        ("activities/state?method=PUT", state() | {"content": "{}"}, 204),
        ("activities/state?method=GET", state(BEN), 403),
        ("activities/state?method=DELETE", state(name="LMS.LaunchData"), 403),
        ("statements?method=POST", {"content": statement("ben")}, 403),
        ("statements?method=GET", {}, 403),
    ],
)
def test_alternate_syntax_enforces_the_same_token_restrictions(
    key: Callable[..., str], address: str, form: dict[str, Any], status: int
) -> None:
    told = {name: json.dumps(value) if isinstance(value, dict) else value for name, value in form.items()}
    told["Authorization"] = "Basic " + base64.b64encode(f":{token_of(key())}".encode()).decode()

    answer = Store("")(
        "POST",
        f"/xapi/{address}",
        urlencode(told).encode(),
        content_type="application/x-www-form-urlencoded",
        headers={"Authorization": ""},
    )

    assert answer.status_code == status


@pytest.mark.parametrize("scheme", ["Bearer", "Basic"])
@pytest.mark.parametrize("method", ["GET", "POST"])
def test_api_alias_enforces_the_same_token_restrictions(
    key: Callable[..., str], method: str, scheme: str
) -> None:
    headers = {"Authorization": f"{scheme} {token_of(key())}"}

    answer = Store("")(method, "/api/v1/usability/xapi/statements", statement("ben"), headers=headers)

    assert answer.status_code == 403


# ---------------------------------------------------------------- limits


def test_rate_limited_token_gets_429_with_retry_after_exposed_by_cors(
    key: Callable[..., str], settings: Any
) -> None:
    settings.RATE_LIMITS = {"pupil": (1, 10)}
    secret = key(allowed_origins=PAGE.values())

    first, second = (Store(token_of(secret))("GET", "about", headers=PAGE) for _ in range(2))

    assert (first.status_code, second.status_code) == (200, 429)
    assert "Retry-After" in second.headers["Access-Control-Expose-Headers"]


def test_exhausted_json_value_budget_blocks_lrs_writes_but_not_reads_or_metrics(ada: Store) -> None:
    many = statement(result={"extensions": {"a:b": [0] * 50_000}})

    assert ada("POST", "statements", many).status_code == 200
    assert ada("PUT", STATE, many, **state()).status_code == 204

    assert ada("POST", "statements", statement()).status_code == 429
    assert ada("PUT", STATE, {}, **state(name="next")).status_code == 429
    assert ada("GET", STATE, **state()).status_code == 200
    # This would raise if the budget for metrics, such as help requests, were spent too.
    throttling.StudentBudget("metrics", app_name="maths", student_id="ada")


def test_non_json_documents_do_not_spend_the_json_value_budget(ada: Store) -> None:
    packed = b"123," * 16_000  # The most suspend data that SCORM 2004 allows.

    saved = [
        ada("PUT", STATE, packed, content_type="application/octet-stream", **state(name=str(page)))
        for page in range(10)
    ]

    assert {answer.status_code for answer in saved} == {204}
    assert ada("POST", "statements", statement(did="completed")).status_code == 200


def test_token_request_over_the_body_limit_gets_413(ada: Store) -> None:
    long = statement(result={"response": "x" * pupils.BODY_LIMIT_BYTES})

    assert ada("POST", "statements", long).status_code == 413


@pytest.mark.parametrize(("bound", "most"), [("DAY_LIMIT", 1), ("DAY_LIMIT_BYTES", 100)])
def test_token_gets_429_at_the_students_daily_statement_limit(
    ada: Store, store: Store, monkeypatch: pytest.MonkeyPatch, bound: str, most: int
) -> None:
    monkeypatch.setattr(pupils, bound, most)
    store.put(statement())
    XapiStatement.objects.update(stored=dt.datetime.now(tz=dt.UTC) - dt.timedelta(hours=25))
    store.put(statement("ben"))

    assert [ada("POST", "statements", statement()).status_code for _ in range(2)] == [200, 429]


@pytest.mark.parametrize(("bound", "most"), [("DOCUMENTS_LIMIT", 1), ("DOCUMENTS_LIMIT_BYTES", 15)])
def test_students_document_limits_apply_across_home_pages(
    ada: Store, store: Store, monkeypatch: pytest.MonkeyPatch, bound: str, most: int
) -> None:
    monkeypatch.setattr(pupils, bound, most)
    store("PUT", STATE, {"page": 1}, **state(BEN))

    told = [ada("PUT", STATE, {"page": 1}, **state(agent)).status_code for agent in (ADA, ADA_ELSEWHERE)]

    assert told == [204, 403]
    assert XapiDocument.objects.filter(student_id="ada").count() == 1


def test_token_cannot_grow_a_document_past_the_body_limit_by_merging(ada: Store) -> None:
    half = "x" * (pupils.BODY_LIMIT_BYTES // 2)

    assert [ada("POST", STATE, {name: half}, **state()).status_code for name in "ab"] == [204, 403]


def test_student_at_the_document_limit_can_still_update_a_document(
    ada: Store, store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pupils, "DOCUMENTS_LIMIT", 0)
    store("PUT", STATE, {"page": 1}, **state())

    assert ada("POST", STATE, {"page": 2}, **state()).status_code == 204
