"""Fixtures for the API tests: users, keys, an in-process JSON client and the live site."""

import itertools
import time
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any

import pytest
from django.contrib.auth import get_user_model
from django.db import connections
from django.test import Client

from gaia_site.api import throttling
from gaia_site.keys import forget_keys, issue_key
from gaia_site.models import ApiKey
from tests.api.live import Caller, Web
from tests.cluster import Cluster, clear, committed_database, node_process, pointed_at
from tests.conftest import empty_all_tables

__all__ = ["committed_database", "node_process"]

SCOPES = {
    "agent": ("agent",),
    "admin": ("admin",),
    "teacher": ("teacher",),
    "metrics": ("metrics:write", "metrics:read"),
    "writer": ("metrics:write",),
    "reader": ("metrics:read",),
}


@pytest.fixture(autouse=True)
def _empty_key_cache():
    forget_keys()
    yield
    forget_keys()


@pytest.fixture
def frozen_rate_window(monkeypatch):
    """Freeze the rate limiter's clock so that no window ends during the test, and always count in Redis."""
    now_s = time.time()
    monkeypatch.setattr(throttling, "time", SimpleNamespace(time=lambda: now_s, monotonic=time.monotonic))
    monkeypatch.setattr(throttling, "_redis_paused_until_s", 0.0)
    # After a timeout this process would count from zero.
    monkeypatch.setattr(throttling, "REDIS_TIMEOUT_S", 10)
    with throttling._redis.__wrapped__() as patient:
        monkeypatch.setattr(throttling, "_redis", lambda: patient)
        yield


@pytest.fixture
def owner(db):
    """Create the user who owns the test's keys."""
    return get_user_model().objects.create_user("rosa")


@pytest.fixture
def secret_of(owner):
    """Return a function that issues a key with the given scopes and returns its secret."""

    def make(*scopes: str, **more: Any) -> str:
        return issue_key(name="-".join(scopes).replace(":", "-"), owner=owner, scopes=scopes, **more)[1]

    return make


class Api:
    """An in-process API client, built on Django's test client."""

    def __init__(self, secret: str | None = None) -> None:
        self._client = Client()
        self._secret = secret

    def __call__(self, method: str, path: str, body: Any = None, **headers: str) -> Any:
        if self._secret:
            headers.setdefault("Authorization", f"Bearer {self._secret}")
        data = {} if body is None else {"data": body, "content_type": "application/json"}
        if isinstance(body, bytes):
            data["content_type"] = headers.pop("Content_Type", "application/json")
        named = {name.replace("_", "-"): value for name, value in headers.items()}
        return self._client.generic(method, f"/api/v1/{path}", **_encoded(data), headers=named)


def _encoded(data: dict[str, Any]) -> dict[str, Any]:
    import json

    if "data" in data and not isinstance(data["data"], bytes):
        data["data"] = json.dumps(data["data"])
    return data


@pytest.fixture
def api(secret_of):
    """Return a function that makes a client with the given scopes, or an anonymous one without any."""

    def make(*scopes: str, **more: Any) -> Api:
        return Api(secret_of(*scopes, **more) if scopes else None)

    return make


# The live system -----------------------------------------------------------------------------------

_numbers = itertools.count(1)


@pytest.fixture
def name() -> Callable[[str], str]:
    """Return a function that generates names unique within this test run."""
    return lambda kind: f"{kind}-{next(_numbers)}-{id(_numbers)}"


@pytest.fixture(scope="session")
def web(node_process: Cluster, django_db_blocker: Any) -> Iterator[Web]:
    """Start one web process that is shared by all tests of this pytest process."""
    with django_db_blocker.unblock():
        process = Web(node_process).start()
    yield process
    process.close()


@pytest.fixture(scope="module")
def secrets(node_process: Cluster, django_db_blocker: Any) -> Iterator[dict[str, str]]:
    """Issue one key per entry of `SCOPES`, and empty the database after the module's tests.

    The user is deleted last, because a session that is not projected yet may still refer to them.
    """
    with django_db_blocker.unblock(), pointed_at(node_process):
        person = get_user_model().objects.create_user(f"rosa-{next(_numbers)}")
        yield {name: issue_key(name=name, owner=person, scopes=scopes)[1] for name, scopes in SCOPES.items()}
        clear(node_process.client())
        empty_all_tables()
        connections.close_all()


class Site:
    """The live site, with a client for each kind of key."""

    def __init__(self, web: Web, cluster: Cluster, secrets: dict[str, str]) -> None:
        self.web = web
        self.cluster = cluster
        self.url = web.url
        self.secrets = secrets
        self.nobody = Caller(web.url)
        self.agent, self.admin, self.teacher, self.metrics, self.writer, self.reader = (
            Caller(web.url, secrets[name]) for name in SCOPES
        )

    def disposable_key(self, *scopes: str, **more: Any) -> tuple[ApiKey, str]:
        """Issue a key for one test to revoke. The site caches keys briefly, so tests must not share it."""
        owner = ApiKey.objects.select_related("owner").get(prefix=self.secrets["agent"].split("_")[1]).owner
        return issue_key(name="passing", owner=owner, scopes=scopes, **more)

    def key_of_another(self, scope: str) -> str:
        """Issue a key to a new user, with the same name as the site's own key of that scope."""
        person = get_user_model().objects.create_user(f"another-{next(_numbers)}")
        return issue_key(name=scope, owner=person, scopes=[scope])[1]

    def signed_in(self) -> Client:
        """Return a Django test client signed in as a new superuser."""
        person = get_user_model().objects.create_superuser(f"operator-{next(_numbers)}")
        client = Client()
        client.force_login(person)
        return client

    def session(self, session_name: str, **more: Any) -> dict[str, Any]:
        """Register a session and return the response body."""
        body = {"session_name": session_name, "tier": "worker", "provider": "claude"} | more
        answer = self.agent("POST", "sessions", body)
        assert answer.status == 201, answer.body
        return answer.json()

    def task(self, key: str, **more: Any) -> dict[str, Any]:
        """Enqueue a task and return the response body."""
        answer = self.agent("POST", "tasks", {"idempotency_key": key, "task_type": key} | more)
        assert answer.status == 201, answer.body
        return answer.json()

    def claimed(self, session: dict[str, Any], task_type: str) -> dict[str, Any]:
        """Claim the only task of `task_type` for `session` and return it."""
        body = {
            "session_name": session["session_name"],
            "lease_token": session["lease_token"],
            "task_types": [task_type],
            "wait_s": 5,
        }
        answer = self.agent("POST", "tasks/claim", body)
        assert answer.status == 200, answer.body
        (task,) = answer.json()["tasks"]
        return task


@pytest.fixture
def site(web: Web, node_process: Cluster, secrets: dict[str, str], django_db_blocker: Any) -> Iterator[Site]:
    """Provide the live site, with a key of each kind."""
    with django_db_blocker.unblock(), pointed_at(node_process):
        yield Site(web, node_process, secrets)
        connections.close_all()
