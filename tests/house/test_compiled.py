"""`compiled_once` caches a queryset's SQL and nothing else. These tests also guard its use of Django's internals."""

import gc
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
from django.contrib.auth.models import User
from django.contrib.contenttypes.models import ContentType
from django.db import connection
from django.db.models import F
from django.db.models.sql.compiler import SQLCompiler

from gaia_site.database.background import run_and_release_connection
from gaia_site.database.compiled import QUERIES_KEPT, compiled_once
from tests.plans import execute, most_read
from usability.models import Classroom, School

pytestmark = pytest.mark.django_db


@compiled_once
def users(*names):
    return User.objects.filter(username__in=names)


def test_later_calls_read_fresh_rows_without_compiling(monkeypatch):
    Classroom.objects.create(school=School.objects.create(name="Oak Road"), name="7B")
    classes = compiled_once(lambda: Classroom.objects.select_related("school"))
    (before,) = classes()
    Classroom.objects.update(app_names=["fractions-lab"])
    monkeypatch.delattr(SQLCompiler, "as_sql")

    (after,) = classes()

    assert (before.app_names, after.app_names, after.school.name) == ([], ["fractions-lab"], "Oak Road")


def test_each_set_of_arguments_has_its_own_query():
    alice, bob = (User.objects.create(username=name) for name in ("alice", "bob"))

    assert [users("alice"), users("bob"), users(), users("alice")] == [[alice], [bob], [], [alice]]


def test_keyword_arguments_are_parameters_of_one_query(monkeypatch):
    oak, elm = (School.objects.create(name=name) for name in ("Oak Road", "Elm Lane"))
    schools = compiled_once(lambda *, keys, name: School.objects.filter(pk__in=keys.as_uuids(), name=name))
    assert schools(keys=[], name="Oak Road") == []
    monkeypatch.delattr(SQLCompiler, "as_sql")

    assert schools(keys=[oak.pk, oak.pk, elm.pk], name="Oak Road") == [oak]
    assert schools(keys=[oak.pk, elm.pk], name="Elm Lane") == [elm]
    assert schools(keys=[oak.pk], name="Elm Lane") == []
    assert schools(keys=[oak.pk], name="' OR true --") == []


def test_query_with_a_short_list_keeps_its_plan():
    first, *_ = School.objects.bulk_create(School(name=str(number)) for number in range(10_000))
    execute("ANALYZE usability_school")
    names = compiled_once(
        lambda *, keys: School.objects.filter(pk__in=keys.as_uuids()).values(short_list=F("name"))
    )

    assert most_read("usability_school", lambda: names(keys=[first.pk])) < 10
    with connection.cursor() as cursor:
        cursor.execute("SELECT generic_plans FROM pg_prepared_statements WHERE statement ~ 'short_list'")
        assert cursor.fetchone()[0] > 0


def test_concurrent_calls_do_not_see_each_others_values(monkeypatch):
    echo = compiled_once(
        lambda *, word: ContentType.objects.annotate(word=word).values_list("word", flat=True)[:1]
    )
    echo(word="compiles it")
    both_have_begun, execute_sql = threading.Barrier(2, timeout=10), SQLCompiler.execute_sql

    def execute_together(*args, **kwargs):
        both_have_begun.wait()
        return execute_sql(*args, **kwargs)

    monkeypatch.setattr(SQLCompiler, "execute_sql", execute_together)
    with ThreadPoolExecutor(2) as threads:
        heard = threads.map(run_and_release_connection, [partial(echo, word=word) for word in ("one", "two")])
        assert list(heard) == [["one"], ["two"]]


def test_each_thread_reads_in_its_own_transaction():
    uncommitted = User.objects.create(username="alice")

    assert users("alice") == [uncommitted]
    with ThreadPoolExecutor(1) as other:
        assert other.submit(run_and_release_connection, lambda: users("alice")).result() == []


def test_evicted_query_is_freed_without_the_garbage_collector():
    class Name(str):
        __slots__ = ("__weakref__",)

    name = Name("evicted")
    kept = weakref.ref(name)
    gc.disable()
    try:
        users(name)
        del name
        for number in range(QUERIES_KEPT):
            users(str(number))

        assert kept() is None
    finally:
        gc.enable()
