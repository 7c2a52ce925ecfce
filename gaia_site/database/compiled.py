"""A cache of compiled querysets, for the small queries that pages, sockets and workers repeat all the time.

Building such a queryset and compiling it to SQL takes Django longer than running it, and holds the GIL throughout.
Raw SQL would avoid that too, but would be a second copy of the access rules. The idea is that of SQLAlchemy's "baked
queries". Django has no public interface for it, so this relies on `Query.get_compiler` and
`QuerySet._iterable_class`.
"""

from collections.abc import Callable, Hashable, Iterable, Mapping
from contextvars import ContextVar
from functools import lru_cache, wraps
from typing import Any

from django.core.exceptions import EmptyResultSet
from django.db import connection
from django.db.models import Expression, Field, QuerySet
from django.db.models.expressions import RawSQL

QUERIES_KEPT = 256
"""How many sets of positional arguments are kept for each function. Each takes some tens of kilobytes."""

_VALUES: ContextVar[Mapping[str, Any]] = ContextVar("parameter_values")


class Parameter(Expression):
    """A placeholder for a value that each call supplies. Use it in a comparison, or as a parameter of `RawSQL`."""

    def __init__(self, name: str) -> None:
        super().__init__(output_field=Field())
        self.name = name

    def as_sql(self, *_: object) -> tuple[str, list[Parameter]]:
        """Stand in for the value among the statement's parameters."""
        return "%s", [self]

    def as_uuids(self) -> RawSQL:
        """Return the right-hand side of an `__in` lookup, for a value that is a list of UUIDs."""
        # The inner SELECT hides the list's length. PostgreSQL would otherwise plan each call with a short list anew.
        return RawSQL("SELECT unnest((SELECT %s::uuid[]))", [self])

    def as_texts(self) -> RawSQL:
        """Like `as_uuids`, for a list of strings."""
        return RawSQL("SELECT unnest((SELECT %s::text[]))", [self])


def compiled_once(build: Callable[..., QuerySet]) -> Callable[..., list[Any]]:
    """Turn a function that builds a queryset into one that returns its rows. Every call reads them afresh.

    `build` runs once for each set of positional arguments, which must be hashable. For each keyword argument it gets
    a `Parameter`, and the call's value goes straight to psycopg, without a field's conversion. The queryset must depend
    on nothing else, such as the time. `prefetch_related` has no effect. The result is thread-safe.
    """

    @lru_cache(QUERIES_KEPT)
    def compiled(args: tuple[Hashable, ...], names: tuple[str, ...]) -> Iterable[Any]:
        return _compile(build(*args, **{name: Parameter(name) for name in names}))

    @wraps(build)
    def rows(*args: Hashable, **values: Any) -> list[Any]:
        token = _VALUES.set(values)
        try:
            return list(compiled(args, tuple(values)))
        finally:
            _VALUES.reset(token)

    return rows


def _value_of(param: object) -> object:
    return _VALUES.get()[param.name] if isinstance(param, Parameter) else param


def _compile(queryset: QuerySet) -> Iterable[Any]:
    """Return an iterable that runs the queryset's SQL each time it is iterated."""
    # `connection` is a proxy, so each run uses the connection and transaction of its own thread.
    compiler = queryset.all().query.get_compiler(connection=connection)
    try:
        sql, params = compiler.as_sql()
    except EmptyResultSet:
        return ()
    converters = compiler.get_converters([column for column, *_ in compiler.select])
    compiler.as_sql = lambda: (sql, tuple(map(_value_of, params)))
    compiler.get_converters = lambda _columns: converters
    # Another copy, because a cycle with the compiler would keep evicted entries alive until a full collection.
    own = queryset.all()
    own.query.get_compiler = lambda *_, **__: compiler
    return own._iterable_class(own)  # noqa: SLF001  see the module's docstring
