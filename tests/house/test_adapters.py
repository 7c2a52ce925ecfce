"""The fast database adapters for timestamps and JSON arrays, which must give the same values as Django's."""

import datetime as dt
import json

import pytest
from django.db import DataError, connection
from hypothesis import given
from hypothesis import strategies as st
from psycopg.adapt import PyFormat, Transformer
from psycopg.pq import Format
from psycopg.types.json import Jsonb

from gaia_site.database.adapters import TimestamptzLoader

pytestmark = pytest.mark.django_db

TEXTS = st.text('a"\\{},é \n😀', max_size=6)
DOCUMENTS = (
    st.none() | TEXTS | st.integers() | st.dictionaries(TEXTS, st.lists(TEXTS, max_size=2), max_size=2)
)


def query_value(sql, *parameters):
    with connection.cursor() as cursor:
        cursor.execute(sql, parameters or None)
        return cursor.fetchone()[0]


@given(st.datetimes(timezones=st.just(dt.UTC)))
def test_timestamp_round_trips_unchanged_and_in_utc(moment):
    found = query_value("SELECT %s", moment)

    assert (found, found.tzinfo) == (moment, dt.UTC)
    assert query_value("SELECT %s", [moment]) == [moment]


@pytest.mark.parametrize("text", ["infinity", "10000-01-01", "0044-03-15 BC"])
def test_timestamp_outside_pythons_range_raises_data_error(text):
    with pytest.raises(DataError):
        query_value("SELECT %s::timestamptz", text)


@given(st.lists(DOCUMENTS, max_size=4))
def test_jsonb_array_is_the_same_bound_as_a_parameter_or_inlined_in_sql(documents):
    sql, array = "SELECT to_jsonb(%s::jsonb[])", [None, *map(Jsonb, documents)]

    assert json.loads(query_value(sql, array)) == [None, *documents]
    assert json.loads(query_value(connection.ops.compose_sql(sql, [array]))) == [None, *documents]


def test_django_cursors_use_the_fast_adapters():
    with connection.cursor() as cursor:
        transformer, oid = Transformer(cursor.cursor), cursor.adapters.types["timestamptz"].oid

        assert transformer.get_dumper([Jsonb({})], PyFormat.AUTO).format == Format.BINARY
        assert transformer.get_dumper(["text"], PyFormat.AUTO).format == Format.TEXT
        assert isinstance(transformer.get_loader(oid, Format.TEXT), TimestamptzLoader)
