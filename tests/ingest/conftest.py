"""Fixtures for the ingest tests: a running `Ingest` and a web process.

Modules that need Django are imported inside the fixtures, after Django has been set up.
"""

import datetime as dt
from collections.abc import AsyncIterator, Iterator
from types import SimpleNamespace
from typing import Any

import pytest

from tests.conftest import empty_all_tables


@pytest.fixture
async def stored(transactional_db: None) -> AsyncIterator[None]:
    """Provide a database that really commits, with the daily partitions for metrics."""
    from asgiref.sync import sync_to_async
    from django.db import connections

    from usability.storage.partitions import ensure_partitions

    await sync_to_async(ensure_partitions)(dt.datetime.now(tz=dt.UTC).date())
    yield
    # Otherwise the thread that ran the test's queries keeps its connection, and the database cannot be
    # dropped.
    await sync_to_async(connections.close_all)()


@pytest.fixture
async def ingest(stored: None, settings: Any) -> AsyncIterator[Any]:
    """Provide a running `Ingest` on the test database and the test Redis."""
    from usability.ingest import endpoint

    running = endpoint.Ingest(endpoint._conninfo(), settings.GAIA.redis_url)
    yield running
    await running.close()


@pytest.fixture(scope="module")
def site_settings() -> dict[str, str]:
    """Return the settings of `site`. A module overrides this fixture to change them."""
    return {}


@pytest.fixture(scope="module")
def site(django_db_setup: None, django_db_blocker: Any, site_settings: dict[str, str]) -> Iterator[Any]:
    """Start a web process without a node, which the calls of education apps do not need."""
    from tests.api.live import Web

    with django_db_blocker.unblock():
        process = Web(SimpleNamespace(urls=["http://127.0.0.1:9"]), **site_settings).start()
    yield process
    process.close()
    with django_db_blocker.unblock():
        empty_all_tables()  # a process stores its last health counts when it stops, after the last test's cleanup
