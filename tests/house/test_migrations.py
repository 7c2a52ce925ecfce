"""The migrations match the models, and recover from an interruption."""

import contextlib
import os
from collections.abc import Iterator
from typing import Any

import psycopg
import pytest
from django.conf import settings
from django.core.management import call_command
from django.db import OperationalError, connections
from django.db.migrations.executor import MigrationExecutor
from django.db.utils import ConnectionHandler

from gaia_site.database import statistics
from usability.models import App


@pytest.fixture
def empty_database(django_db_blocker: Any) -> Iterator[Any]:
    """A connection to a new, empty database."""
    name, url = f"migrated_{os.getpid()}", os.environ["DATABASE_URL"]
    with psycopg.connect(url, autocommit=True) as server, django_db_blocker.unblock():
        server.execute(f"CREATE DATABASE {name}")
        wanted = settings.DATABASES["default"] | {"NAME": name}
        connections["own"] = ConnectionHandler({"default": {}, "own": wanted})["own"]
        yield connections["own"]
        connections["own"].close_pool()
        del connections["own"]
        server.execute(f"DROP DATABASE {name} WITH (FORCE)")


class Interrupted(Exception):
    """A simulated interruption: the process was killed, or PostgreSQL went away."""


def migrate(database: Any, *targets: tuple[str, str], statements_most: int | None = None) -> None:
    """Migrate to `targets`, raising Interrupted instead of running more than `statements_most` DDL statements."""
    left = statements_most

    def count(execute: Any, sql: str, *arguments: Any) -> Any:
        nonlocal left
        if left is not None and sql.startswith(("CREATE", "ALTER", "DROP")):
            if left == 0:
                raise Interrupted
            left -= 1
        return execute(sql, *arguments)

    with database.execute_wrapper(count):
        MigrationExecutor(database).migrate(list(targets))


def test_non_atomic_migration_can_be_rerun_after_an_interruption(empty_database: Any) -> None:
    """A rerun finds some of its tables already there, and must not fail on them at every start."""
    executor = MigrationExecutor(empty_database)
    plan = executor.migration_plan(executor.loader.graph.leaf_nodes())
    in_steps = [migration for migration, _ in plan if not migration.atomic]
    assert len(in_steps) >= 3

    for migration in in_steps:
        migrate(empty_database, *migration.dependencies)
        for statements in (1, 2, 3, None):
            with contextlib.suppress(Interrupted):
                migrate(empty_database, (migration.app_label, migration.name), statements_most=statements)


def test_discarding_statistics_gives_way_to_a_long_reader_and_can_be_rerun(
    empty_database: Any, monkeypatch
) -> None:
    def discard() -> None:
        with empty_database.schema_editor(atomic=False) as editor:
            editor.execute("SET lock_timeout = 0; SET statement_timeout = '20s'")
            statistics.without_statistics("notes", note="text").database_forwards("any", editor, None, None)

    monkeypatch.setattr(statistics, "LOCK_TIMEOUT", "50ms")
    sampled = "SELECT attname FROM pg_stats WHERE tablename = 'notes'"
    name = empty_database.settings_dict["NAME"]
    with psycopg.connect(os.environ["DATABASE_URL"], dbname=name, autocommit=True) as reader:
        reader.execute("CREATE TABLE notes AS SELECT 'private' AS note; ANALYZE notes")
        with reader.transaction():
            reader.execute("TABLE notes")
            with pytest.raises(OperationalError, match="lock timeout"):
                discard()
        assert reader.execute(sampled).fetchall() == [("note",)]

        discard()

        assert reader.execute(sampled).fetchall() == []


@pytest.mark.django_db
def test_code_from_before_the_removal_of_app_origins_can_read_a_new_app() -> None:
    """In a rolling upgrade, `migrate` runs while the older code, which selects the column, is still serving."""
    older = MigrationExecutor(connections["default"]).loader.project_state(
        ("usability", "0026_batch_rejections")
    )

    App.objects.create(name="maths")

    assert older.apps.get_model("usability", "App").objects.get().allowed_origins == []


@pytest.mark.django_db
def test_every_model_change_has_a_migration() -> None:
    call_command("makemigrations", "--check", "--dry-run")  # exits with 1 and prints what is missing
