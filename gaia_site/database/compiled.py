"""A cache of compiled querysets, for the small queries that open pages and sockets repeat every few seconds.

Building such a queryset and compiling it to SQL takes Django longer than running it, and holds the GIL throughout.
Raw SQL would avoid that too, but would be a second copy of the access rules. The idea is that of SQLAlchemy's "baked
queries". Django has no public interface for it, so this relies on `Query.get_compiler` and
`QuerySet._iterable_class`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import lru_cache, wraps
from typing import Any, ParamSpec

from django.core.exceptions import EmptyResultSet
from django.db import connection
from django.db.models import QuerySet

QUERIES_KEPT = 256
"""How many sets of arguments are kept for each function. Each takes some tens of kilobytes."""

P = ParamSpec("P")


def compiled_once(build: Callable[P, QuerySet]) -> Callable[P, list[Any]]:
    """Turn a function that builds a queryset into one that returns its rows. Every call reads them afresh.

    `build` runs once for each set of arguments, which must be hashable. The queryset must therefore depend on nothing
    else, such as the time. `prefetch_related` has no effect. The result is thread-safe.
    """

    @lru_cache(QUERIES_KEPT)
    def compiled(*args: Any, **kwargs: Any) -> Iterable[Any]:
        return _compile(build(*args, **kwargs))

    @wraps(build)
    def rows(*args: Any, **kwargs: Any) -> list[Any]:
        return list(compiled(*args, **kwargs))

    return rows


def _compile(queryset: QuerySet) -> Iterable[Any]:
    """Return an iterable that runs the queryset's SQL each time it is iterated."""
    # `connection` is a proxy, so each run uses the connection and transaction of its own thread.
    compiler = queryset.all().query.get_compiler(connection=connection)
    try:
        statement = compiler.as_sql()
    except EmptyResultSet:
        return ()
    converters = compiler.get_converters([column for column, *_ in compiler.select])
    compiler.as_sql = lambda: statement
    compiler.get_converters = lambda _columns: converters
    # Another copy, because a cycle with the compiler would keep evicted entries alive until a full collection.
    own = queryset.all()
    own.query.get_compiler = lambda *_, **__: compiler
    return own._iterable_class(own)  # noqa: SLF001  see the module's docstring
