"""Encoding of the arrays and JSON in events, which must reach PostgreSQL unchanged."""

import json

import pytest
from django.db import connection
from hypothesis import example, given
from hypothesis import strategies as st

from coordination.projection.changes import json_text, text
from coordination.projection.tables import array_of

AWKWARD = st.lists(st.sampled_from([*'\\"{}, \n\0', "NULL", "u0000"]) | st.text(max_size=3)).map("".join)
VALUES = {
    "text": AWKWARD.map(text),
    "uuid": st.uuids(),
    "bigint": st.integers(-(2**63), 2**63 - 1),
    "float8": st.floats(allow_nan=False, allow_infinity=False),
    "bool": st.booleans(),
}


@pytest.mark.django_db
@pytest.mark.parametrize("kind", VALUES)
@given(data=st.data())
def test_array_literal_round_trips_through_postgresql(kind, data):
    values = data.draw(st.lists(st.none() | VALUES[kind]))

    with connection.cursor() as cursor:
        cursor.execute(f"SELECT %s::{kind}[]", [array_of(kind, values)])

        assert cursor.fetchone() == (values,)


@given(AWKWARD)
@example(r"C:\u0000")
def test_json_text_round_trips_except_for_nul(value):
    assert json.loads(json_text(value)) == value.replace("\0", "\ufffd")
