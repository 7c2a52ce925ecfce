"""How soon a process notices that PostgreSQL has gone, and that it is back."""

import time
from collections.abc import Iterator
from typing import Any

import pytest
from django.db import Error as DatabaseError
from django.db.utils import ConnectionHandler

from gaia_site.embedded.servers import Servers, servers_in
from gaia_site.settings import _database
from tests.folders import server_folder
from tests.polling import eventually


@pytest.fixture
def servers() -> Iterator[Servers]:
    with server_folder("gaia-d-") as folder:
        found = servers_in(folder, overrides={"shared_buffers": "16MB"})
        found.start()
        yield found
        found.stop()


@pytest.fixture
def pooled_connection(servers: Servers, django_db_blocker: Any) -> Iterator[Any]:
    """A pooled Django connection to `servers`, which waits at most 1 s for a connection from the pool."""
    database: dict[str, Any] = _database(servers.postgres.url)
    database["OPTIONS"]["pool"] = database["OPTIONS"]["pool"] | {"timeout": 1}
    connection = ConnectionHandler({"default": {}, "own": database})["own"]
    with django_db_blocker.unblock():
        yield connection
        connection.close_pool()


def is_reachable(connection: Any) -> bool:
    try:
        with connection.cursor() as cursor:
            cursor.execute("SELECT 1")
    except DatabaseError:
        return False
    finally:
        connection.close()
    return True


def test_pool_reconnects_promptly_after_a_long_postgresql_outage(
    servers: Servers, pooled_connection: Any
) -> None:
    assert is_reachable(pooled_connection)
    servers.stop()
    # The pool's own back-off doubles: after an attempt at about 15 s, the next would come at about 31 s.
    outage_ends_s = time.monotonic() + 20
    eventually(
        lambda: is_reachable(pooled_connection) or time.monotonic() >= outage_ends_s, "the outage to end", 40
    )
    assert not is_reachable(pooled_connection)

    servers.start()
    back_s = time.monotonic()
    eventually(lambda: is_reachable(pooled_connection), "PostgreSQL to be used again", 40)

    assert time.monotonic() - back_s < 8


def test_tcp_keepalives_detect_a_vanished_host_within_30_seconds() -> None:
    options: dict[str, Any] = _database("postgresql://gaia@db.example/gaia?connect_timeout=3")["OPTIONS"]
    wait_s = int(options["keepalives_idle"]) + int(options["keepalives_interval"]) * int(
        options["keepalives_count"]
    )

    assert wait_s <= 30
    assert int(options["tcp_user_timeout"]) <= 30_000
    assert options["connect_timeout"] == "3"  # an option in DATABASE_URL overrides the default
