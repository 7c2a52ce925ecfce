"""Setup for the whole test run: real database servers, fast cleanup and the scheduling of tests.

One embedded PostgreSQL and one Redis are started per run, on Unix sockets in a temporary folder. They start
before Django reads its settings, and only in the main pytest process; pytest-xdist workers inherit the
addresses through the environment. Each worker has its own database in both servers.

Set DATABASE_URL or REDIS_URL to use an external server instead, and `PG=16` to test on PostgreSQL 16.
"""

import os
import shutil
import signal
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack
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
from gaia_site.embedded.servers import servers_in
from gaia_site.runtime import tune_gc
from tests.broker import OwnRedis
from tests.folders import server_folder

_POSTGRES_OVERRIDES = {
    "wal_level": "minimal",
    "max_wal_senders": "0",
    "shared_buffers": "128MB",
    "max_connections": "120",  # for several xdist workers, each with a pool and subprocesses
}
_SETTINGS = {
    "DJANGO_SETTINGS_MODULE": "gaia_site.settings",
    "SECRET_KEY": "a-key-for-tests-alone-0123456789abcdef",
    "CLUSTER_SECRET": "a-cluster-secret-for-tests-0123456789ab",
}


def _provide_servers(cleanup: ExitStack) -> None:
    """Start the servers unless the environment names both. They run until `cleanup` is closed."""
    for name, value in _SETTINGS.items():
        os.environ.setdefault(name, value)
    env.clear_libpq_variables()
    if os.environ.get("DATABASE_URL") and os.environ.get("REDIS_URL"):
        return
    folder = cleanup.enter_context(server_folder())
    servers = servers_in(
        folder, postgres_version=int(os.environ.get("PG") or 18), overrides=_POSTGRES_OVERRIDES
    )
    servers.start()
    cleanup.callback(servers.stop)
    os.environ.setdefault("DATABASE_URL", servers.postgres.url)
    os.environ.setdefault("REDIS_URL", servers.redis.url)
    os.environ["GAIA_DATA_DIR"] = str(folder / "data")


def _forget_proxies() -> None:
    """Unset the proxy variables. Tests call only this machine, which a proxy could not reach."""
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        del os.environ[name]


_cleanup = ExitStack()
_forget_proxies()
# This must happen at import time. Before it calls pytest_configure, pytest loads the conftest.py of every
# folder named on its command line, and those files import models.
_provide_servers(_cleanup)
django.setup()
# Real password hashing is deliberately slow. Systems that tests start as subprocesses still use it.
settings.PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
# By default Hypothesis fails a test if an example takes 200 ms or the first draw takes a second. On a busy
# machine that can happen to any test.
hypothesis.settings.register_profile(
    "gaia", hypothesis.settings(), deadline=None, suppress_health_check=[hypothesis.HealthCheck.too_slow]
)
hypothesis.settings.load_profile("gaia")


KEPT_TABLES = {
    "django_content_type",
    "auth_permission",
    "coordination_projectionstate",  # without its watermark, a running node would rewrite all its rows
}
METRICS_TABLE = "usability_metrics"
EMPTY_ATTEMPTS_MAX = 5


def empty_all_tables() -> None:
    """Empty the tables, in place of Django's flush, which takes thirty times as long.

    Background work started by a test may still be writing. If that causes a deadlock and PostgreSQL aborts
    this transaction, it is retried.
    """
    tables = (
        set(connection.introspection.django_table_names(only_existing=True, include_views=False))
        - KEPT_TABLES
        - {METRICS_TABLE}
    )
    with connection.cursor() as cursor:
        cursor.execute(f"SELECT EXISTS (SELECT FROM {METRICS_TABLE})")
        truncate = f"TRUNCATE {METRICS_TABLE}; " if cursor.fetchone()[0] else ""
    # The order does not matter, because foreign keys are checked at commit.
    statement = truncate + "; ".join(f'DELETE FROM "{table}"' for table in sorted(tables))
    for left in reversed(range(EMPTY_ATTEMPTS_MAX)):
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
    """Delete the last trusted time (see `gaia_site.clock`), so that the test's first clock reading is trusted.

    The shared node checks the real time every minute. The table lock makes it wait until the test ends.
    """
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute("LOCK gaia_site_believedtime IN EXCLUSIVE MODE; DELETE FROM gaia_site_believedtime")


@pytest.fixture
def own_redis() -> Iterator[OwnRedis]:
    """Provide a private Redis, for tests that would disturb the shared one."""
    folder = Path(tempfile.mkdtemp(prefix="gr-", dir="/tmp"))
    server = OwnRedis(folder)
    server.start()
    yield server
    server.stop()
    shutil.rmtree(folder, ignore_errors=True)


@pytest.hookimpl(wrapper=True, trylast=True)
def pytest_runtest_call(item: pytest.Item) -> Iterator[None]:
    """Turn tracing off entirely for tests marked `no_cover`.

    pytest-cov stops only its most recent measurement, and an xdist worker has a second one underneath.
    """
    if item.get_closest_marker("no_cover") is None:
        return (yield)
    tracer = sys.gettrace()
    sys.settrace(None)
    try:
        return (yield)
    finally:
        sys.settrace(tracer)


# The slowest units, slowest first. They start first, so that the run does not end with one busy worker.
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
# The cluster simulation's tests share nothing, so they are scheduled one by one to fill the remaining time.
SCHEDULED_PER_TEST = "log/test_simulation.py"


def _unit(nodeid: str) -> str:
    """Return the unit that is sent to one worker: usually a file, but all browser tests share one system."""
    path = nodeid.split("::", 1)[0].removeprefix("tests/")
    if path == SCHEDULED_PER_TEST:
        return nodeid
    return "browser" if path.startswith("browser/") else path


def _start_rank(item: pytest.Item) -> int:
    unit = _unit(item.nodeid)
    if unit in LONGEST:
        return LONGEST.index(unit)
    return len(LONGEST) + (unit == item.nodeid)


@pytest.hookimpl(trylast=True)  # after pytest-randomly and pytest-django have ordered the tests
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Group the tests by unit and sort the units into their starting order."""
    units: dict[str, list[pytest.Item]] = {}
    for item in items:
        units.setdefault(_unit(item.nodeid), []).append(item)
    items[:] = [
        item for unit in sorted(units.values(), key=lambda unit: _start_rank(unit[0])) for item in unit
    ]


def pytest_collection_finish() -> None:
    """Keep the collected tests and their modules out of the garbage collector's way."""
    tune_gc()


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_setupnodes(specs: list[Any]) -> None:
    """Give each worker its own Redis database.

    A worker cannot choose it itself, because pytest-django loads its settings before this file is imported.
    """
    server, _, _ = os.environ["REDIS_URL"].partition("?")
    for database, spec in enumerate(specs, start=1):
        spec.env["REDIS_URL"] = f"{server}?db={database}"


@pytest.hookimpl(optionalhook=True)  # optional, so that `-p no:xdist` works
def pytest_xdist_make_scheduler(config: pytest.Config, log: Any) -> Any:
    """Schedule tests by `_unit`.

    `--dist loadgroup` is no alternative: it works by changing test ids, and pytest 9.2 no longer reads the
    change.
    """
    from xdist.scheduler import LoadScopeScheduling

    class Units(LoadScopeScheduling):
        def _split_scope(self, nodeid: str) -> str:
            return _unit(nodeid)

    config.option.loadscopereorder = (
        False  # xdist would sort by number of tests; keep the order of `_start_rank`
    )
    return Units(config, log)


def pytest_unconfigure() -> None:
    """Stop the servers and remove their folder."""
    _cleanup.close()


@pytest.fixture
def hears_of_the_terminal() -> Iterator[None]:
    """Restore the default SIGHUP action. Under nohup, child processes would inherit that it is ignored."""
    before = signal.signal(signal.SIGHUP, signal.SIG_DFL)
    yield
    signal.signal(signal.SIGHUP, before)
