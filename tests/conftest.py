"""Real servers for the tests: one embedded PostgreSQL and one Redis a run, on Unix sockets in a folder of their own.

They start here, before Django reads its settings, and only in the process that was called: workers of
pytest-xdist find the addresses in their environment. A DATABASE_URL or REDIS_URL given from outside is used
instead. Each worker has a database of its own in both. `PG=16` runs the tests on the other PostgreSQL.
"""

from __future__ import annotations

import os
import shutil
import signal
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import django
import hypothesis
import pytest
from django.conf import settings
from django.db import OperationalError, connection, transaction
from django.test import TransactionTestCase
from psycopg.errors import DeadlockDetected

from gaia_site import env
from gaia_site.embedded.servers import Servers, servers_in
from tests.broker import OwnRedis

_FOR_TESTS = {
    "wal_level": "minimal",
    "max_wal_senders": "0",
    "shared_buffers": "128MB",
    "max_connections": "120",  # several xdist workers, each with a pool and crash tests' processes
}
_SETTINGS = {
    "DJANGO_SETTINGS_MODULE": "gaia_site.settings",
    "SECRET_KEY": "a-key-for-tests-alone-0123456789abcdef",
    "CLUSTER_SECRET": "a-cluster-secret-for-tests-0123456789ab",
}


def _provide_servers() -> tuple[Servers, Path] | None:
    """Start what the environment does not name; the servers and the folder that have to go afterwards."""
    for name, value in _SETTINGS.items():
        os.environ.setdefault(name, value)
    env.forget_other_postgres()
    if os.environ.get("DATABASE_URL") and os.environ.get("REDIS_URL"):
        if worker := os.environ.get("PYTEST_XDIST_WORKER"):
            server, _, _ = os.environ["REDIS_URL"].partition("?")
            os.environ["REDIS_URL"] = f"{server}?db={1 + int(worker.removeprefix('gw'))}"
        return None
    folder = Path(tempfile.mkdtemp(prefix="gaia-", dir="/tmp"))
    folder.chmod(0o711)  # the servers may run under another account
    servers = servers_in(folder, postgres_version=int(os.environ.get("PG") or 18), overrides=_FOR_TESTS)
    servers.start()
    os.environ.setdefault("DATABASE_URL", servers.postgres.url)
    os.environ.setdefault("REDIS_URL", servers.redis.url)
    os.environ["GAIA_DATA_DIR"] = str(folder / "data")
    return servers, folder


def _forget_proxies() -> None:
    """All that tests call is on this machine, where no proxy finds it."""
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        del os.environ[name]


_forget_proxies()
# While this file is imported: pytest reads the conftest.py of every folder named on its command line before it
# calls pytest_configure, and those import models.
_provided = _provide_servers()
django.setup()
# Hashing a password is slow on purpose. The systems that tests start keep the real one.
settings.PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
# On a busy machine any example can take the 200 ms, and a first draw the second, after which Hypothesis fails a test.
hypothesis.settings.register_profile(
    "gaia", hypothesis.settings(), deadline=None, suppress_health_check=[hypothesis.HealthCheck.too_slow]
)
hypothesis.settings.load_profile("gaia")


KEPT = {
    "django_content_type",
    "auth_permission",
    "coordination_projectionstate",  # without its watermark a node that runs would write all rows of its state again
}
GROWS = "usability_metrics"
EMPTIED_MOST = 5


def empty_all_tables() -> None:
    """Instead of Django's flush, which takes thirty times as long.

    What a test set going may be writing still: PostgreSQL ends one of the two, perhaps this, which begins again.
    """
    tables = (
        set(connection.introspection.django_table_names(only_existing=True, include_views=False))
        - KEPT
        - {GROWS}
    )
    with connection.cursor() as cursor:
        cursor.execute(f"SELECT EXISTS (SELECT FROM {GROWS})")
        grown = f"TRUNCATE {GROWS}; " if cursor.fetchone()[0] else ""
    # In any order: references are judged when the transaction ends.
    statement = grown + "; ".join(f'DELETE FROM "{table}"' for table in sorted(tables))
    for left in reversed(range(EMPTIED_MOST)):
        try:
            with transaction.atomic(), connection.cursor() as cursor:
                cursor.execute(statement)
                return
        except OperationalError as error:
            if not left or not isinstance(error.__cause__, DeadlockDetected):
                raise


TransactionTestCase._fixture_teardown = staticmethod(empty_all_tables)


@pytest.fixture
def no_time_believed(db: None) -> None:
    """The test's first clock is believed. The shared node notes the real one each minute, and waits for the test's end."""
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute("LOCK gaia_site_believedtime IN EXCLUSIVE MODE; DELETE FROM gaia_site_believedtime")


@pytest.fixture
def own_redis() -> Iterator[OwnRedis]:
    """For who would disturb the others' Redis."""
    folder = Path(tempfile.mkdtemp(prefix="gr-", dir="/tmp"))
    server = OwnRedis(folder)
    server.start()
    yield server
    server.stop()
    shutil.rmtree(folder, ignore_errors=True)


@pytest.hookimpl(wrapper=True, trylast=True)
def pytest_runtest_call(item: pytest.Item) -> Iterator[None]:
    """For `no_cover` pytest-cov stops the newest of its measurements; a worker of xdist has another one below."""
    if item.get_closest_marker("no_cover") is None:
        return (yield)
    tracer = sys.gettrace()
    sys.settrace(None)
    try:
        return (yield)
    finally:
        sys.settrace(tracer)


# What takes longest, longest first: it starts first, so that no worker is left alone with it at the end.
LONGEST = (
    "browser",
    "house/test_up.py",
    "verify/test_run.py",
    "usability/test_workers_killed.py",
    "house/test_docs.py",
    "coordination/test_cluster_faults.py",
    "ingest/test_pressure.py",
    "coordination/test_cluster_members.py",
    "coordination/test_cluster_time.py",
)
# Histories of the simulated cluster stand on nothing shared: one by one they fill whatever time is left.
SINGLY = "log/test_simulation.py"


def _unit(nodeid: str) -> str:
    """What goes to one worker as a whole: a file, and the folder whose tests stand before one running system."""
    path = nodeid.split("::", 1)[0].removeprefix("tests/")
    if path == SINGLY:
        return nodeid
    return "browser" if path.startswith("browser/") else path


def _turn(item: pytest.Item) -> int:
    unit = _unit(item.nodeid)
    if unit in LONGEST:
        return LONGEST.index(unit)
    return len(LONGEST) + (unit == item.nodeid)


@pytest.hookimpl(trylast=True)  # after pytest-randomly and pytest-django have ordered what stays in one file
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Bring the tests of one unit together, in the order in which units start."""
    units: dict[str, list[pytest.Item]] = {}
    for item in items:
        units.setdefault(_unit(item.nodeid), []).append(item)
    items[:] = [item for unit in sorted(units.values(), key=lambda unit: _turn(unit[0])) for item in unit]


@pytest.hookimpl(optionalhook=True)  # `-p no:xdist` runs them in this process
def pytest_xdist_make_scheduler(config: pytest.Config, log: Any) -> Any:
    """Units by path. The marks of `--dist loadgroup` change the ids of tests, which pytest 9.2 no longer reads."""
    from xdist.scheduler import LoadScopeScheduling

    class Units(LoadScopeScheduling):
        def _split_scope(self, nodeid: str) -> str:
            return _unit(nodeid)

    config.option.loadscopereorder = False  # by their number of tests; `_turn` knows better
    return Units(config, log)


def pytest_unconfigure() -> None:
    """Stop the servers and remove their folder."""
    if _provided is not None:
        servers, folder = _provided
        servers.stop()
        shutil.rmtree(folder, ignore_errors=True)


@pytest.fixture
def hears_of_the_terminal() -> Iterator[None]:
    """Tests that run under nohup hand on that the end of a terminal is ignored."""
    before = signal.signal(signal.SIGHUP, signal.SIG_DFL)
    yield
    signal.signal(signal.SIGHUP, before)
