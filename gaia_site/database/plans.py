"""For the few statements whose one plan for all values is a bad one."""

from collections.abc import Iterator
from contextlib import contextmanager

from django.db import connection


@contextmanager
def planned_anew() -> Iterator[None]:
    """Within it no statement of this thread is prepared, so each is planned for its values."""
    connection.ensure_connection()
    own = connection.connection
    threshold, own.prepare_threshold = own.prepare_threshold, None
    try:
        yield
    finally:
        own.prepare_threshold = threshold
