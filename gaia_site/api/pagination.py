"""API list endpoints: keyset pagination, strict filters and a fixed set of orderings.

A cursor holds the sort key of a page's last row rather than an offset, so concurrent inserts cause no skipped
or repeated rows. Cursors are opaque to clients but not secret, and are validated like any other input.
"""

import base64
import binascii
import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from typing import Any

import msgspec
from django.core.exceptions import EmptyResultSet, ValidationError
from django.db import connection, models
from django.db.models import F, Q, QuerySet
from django.http import QueryDict
from django.utils.dateparse import parse_datetime
from django_filters import FilterSet, IsoDateTimeFilter
from rest_framework.request import Request

from gaia_site.api.timestamps import parse_rfc3339
from gaia_site.problems import FieldError, invalid, validation

LIMIT_DEFAULT = 100
LIMIT_MAX = 500
PAGE_CHARACTERS = 8 * 1024 * 1024
"""Size limit for the large columns of a page's rows together. A page of a single row may exceed it."""
LIST_PARAMETERS = frozenset({"limit", "cursor", "ordering"})
READ_PARAMETERS = frozenset({"consistency", "min_index"})


@dataclass(frozen=True, slots=True)
class Page:
    """One page of rows, with the URLs of the adjacent pages."""

    rows: list[Any]
    next: str | None
    previous: str | None

    def as_json(self, results: Any) -> dict[str, Any]:
        """Return the response body, given the serialized rows in `results`."""
        return {"next": self.next, "previous": self.previous, "results": results}


class _Cursor(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    """The start of a page: after the row with this sort value and primary key, or before it if `is_backward`."""

    ordering: str
    is_backward: bool
    value: str
    key: str


def check_parameters(query: QueryDict, allowed: Iterable[str]) -> None:
    """Reject query parameters that are unknown, repeated or contain NUL, naming each."""
    known = set(allowed)
    errors = [
        FieldError(("query", name), f"Unknown parameter. Known here: {', '.join(sorted(known)) or 'none'}.")
        for name in query
        if name not in known
    ]
    errors += [
        FieldError(("query", name), "Given more than once.")
        for name in query
        if name in known and len(query.getlist(name)) > 1
    ]
    errors += [
        FieldError(("query", name), "Must not contain the NUL character.")
        for name, value in query.items()
        if "\0" in value
    ]
    if errors:
        raise validation(errors)


def filtered(
    filterset: type[FilterSet], query: QueryDict, rows: QuerySet[Any], *, extra: Iterable[str] = ()
) -> QuerySet[Any]:
    """Return `rows` narrowed by the query's filters. Unknown filters and bad values are validation errors.

    So are blank values and times without an offset, which django-filter would silently treat as no filter and
    as UTC. Times are converted to UTC, because PostgreSQL rejects offsets of 16 hours or more.
    """
    check_parameters(query, {*filterset.base_filters, *LIST_PARAMETERS, *extra})
    values = query.dict()
    for name, filter_ in filterset.base_filters.items():
        if name in query and not query[name].strip():
            raise invalid(("query", name), "Must not be empty.")
        if isinstance(filter_, IsoDateTimeFilter) and (at := moment(query, name)):
            values[name] = at.isoformat()
    bound = filterset(data=values, queryset=rows)
    if not bound.is_valid():
        raise validation(
            [
                FieldError(("query", name), str(message))
                for name, messages in bound.errors.items()
                for message in messages
            ]
        )
    return bound.qs


def page(
    request: Request,
    rows: QuerySet[Any],
    *,
    orderings: Sequence[str],
    large: Sequence[str] = (),
    until: datetime | None = None,
) -> Page:
    """Return the page of `rows` that the query's `limit`, `ordering` and `cursor` select.

    `orderings` lists the allowed sort fields, none of which may be nullable. The first is the default, and
    may have a minus sign. The primary key breaks ties. `large` names JSON columns that may be large: the page
    is cut short to keep them within PAGE_CHARACTERS.

    Pass `until` for a list whose period ends now by default. The links repeat it, or the period would move on
    between pages and leave out the rows at its start.
    """
    limit = _limit(request.query_params)
    ordering = _ordering(request.query_params, orderings)
    cursor = _read_cursor(request.query_params.get("cursor"), ordering)
    field, is_descending = ordering.lstrip("-"), ordering.startswith("-")
    is_backward = cursor is not None and cursor.is_backward
    if cursor is not None:
        rows = rows.filter(_past_cursor(rows.model, field, cursor, is_downward=is_descending != is_backward))
    order = [F(name).desc() if is_descending != is_backward else F(name).asc() for name in (field, "pk")]
    rows = rows.order_by(*order)
    if large:
        limit = _rows_that_fit(rows, limit, large)
    found = list(rows[: limit + 1])
    has_more, found = len(found) > limit, found[:limit]
    if is_backward:
        found.reverse()
    has_next = bool(found) and (has_more or is_backward)
    has_previous = bool(found) and (has_more if is_backward else cursor is not None)
    link = partial(_link, request, until)
    return Page(
        found,
        link(_cursor_at(found[-1], ordering, field, is_backward=False)) if has_next else None,
        link(_cursor_at(found[0], ordering, field, is_backward=True)) if has_previous else None,
    )


def _rows_that_fit(rows: QuerySet[Any], limit: int, large: Sequence[str]) -> int:
    """Return how many of the first rows fit within PAGE_CHARACTERS, from 1 to `limit`.

    Sizes are measured in an outer query, which stops once the page is full. The inner query would measure
    every row that it sorts.
    """
    try:
        first, parameters = rows.values(*large)[:limit].query.sql_with_params()
    except EmptyResultSet:
        return limit
    length = " + ".join(f'coalesce(length("{name}"::text), 0)' for name in large)
    with connection.cursor() as cursor:
        cursor.execute(
            f"SELECT place FROM (SELECT count(*) OVER so_far AS place, sum({length}) OVER so_far AS total"  # noqa: S608  our own names
            f" FROM ({first}) AS listed WINDOW so_far AS (ROWS UNBOUNDED PRECEDING)) AS measured"
            " WHERE total > %s LIMIT 1",
            [*parameters, PAGE_CHARACTERS],
        )
        beyond = cursor.fetchone()
    return max(1, beyond[0] - 1) if beyond else limit


def _limit(query: Mapping[str, str]) -> int:
    text = query.get("limit")
    if text is None:
        return LIMIT_DEFAULT
    if not (text.isascii() and text.isdigit() and len(text) < 7 and 1 <= int(text) <= LIMIT_MAX):
        raise invalid(("query", "limit"), f"Must be a whole number from 1 to {LIMIT_MAX}.")
    return int(text)


def _ordering(query: Mapping[str, str], orderings: Sequence[str]) -> str:
    ordering = query.get("ordering")
    if ordering is None:
        return orderings[0]
    known = {name.lstrip("-") for name in orderings}
    if ordering.removeprefix("-") not in known:
        raise invalid(
            ("query", "ordering"), f"Must be one of {', '.join(sorted(known))}, with - for descending."
        )
    return ordering


def _cursor_at(row: Any, ordering: str, field: str, *, is_backward: bool) -> _Cursor:
    value = getattr(row, field)
    return _Cursor(
        ordering,
        is_backward,
        value.isoformat() if isinstance(value, datetime) else str(value),
        str(row.pk),
    )


def _read_cursor(text: str | None, ordering: str) -> _Cursor | None:
    if text is None:
        return None
    try:
        cursor = msgspec.json.decode(base64.urlsafe_b64decode(text.encode() + b"=="), type=_Cursor)
    except (binascii.Error, msgspec.MsgspecError, UnicodeError, ValueError) as error:
        raise invalid(("query", "cursor"), "Not a cursor of this list.") from error
    if cursor.ordering != ordering:
        raise invalid(("query", "cursor"), "Belongs to another ordering.")
    if "\0" in cursor.value + cursor.key:
        raise invalid(("query", "cursor"), "Not a cursor of this list.")
    return cursor


def _past_cursor(model: type[models.Model], field: str, cursor: _Cursor, *, is_downward: bool) -> Q:
    """Return the condition for rows past the cursor in the direction of paging."""
    side = "lt" if is_downward else "gt"
    try:
        value = _typed(model, field, cursor.value)
        key_value = _typed(model, "pk", cursor.key)
    except (ValidationError, ValueError, TypeError) as error:
        raise invalid(("query", "cursor"), "Not a cursor of this list.") from error
    if field in ("pk", model._meta.pk.name):  # noqa: SLF001  Django documents it
        return Q(**{f"{field}__{side}": value})
    past = Q(**{f"{field}__{side}": value}) | Q(**{f"pk__{side}": key_value})
    # The inclusive bound lets an index scan start at the cursor. With only an OR, it would start at the
    # beginning.
    return Q(**{f"{field}__{side}e": value}) & past


def _typed(model: type[models.Model], name: str, text: str) -> Any:
    column = model._meta.pk if name == "pk" else model._meta.get_field(name)  # noqa: SLF001  Django documents it
    if isinstance(column, models.DateTimeField):
        value = parse_datetime(text)
        if value is None or value.tzinfo is None:
            raise ValueError(f"not a time: {text!r}")
        return value
    value = column.to_python(text)
    if isinstance(column, models.FloatField) and math.isnan(value):
        raise ValueError("not a number")
    if isinstance(column, models.IntegerField) and abs(value) >= 2**63:
        raise ValueError("out of range")
    return value


def _link(request: Request, until: datetime | None, cursor: _Cursor) -> str:
    query = request.query_params.copy()
    if until is not None:
        query.setdefault("until", until.isoformat().replace("+00:00", "Z"))
    query["cursor"] = base64.urlsafe_b64encode(msgspec.json.encode(cursor)).rstrip(b"=").decode()
    return request.build_absolute_uri(f"{request.path}?{query.urlencode()}")


def moment(query: Mapping[str, str], name: str) -> datetime | None:
    """Return the time parameter `name` in UTC, or None if it is absent. A time without an offset is rejected."""
    text = query.get(name)
    if text is None:
        return None
    try:
        return parse_rfc3339(text)
    except ValueError as error:
        advice = " In a URL, write + as %2B: a plain + arrives as a space." if " " in text else ""
        raise invalid(("query", name), f"{error}{advice}") from None


def whole_number(query: Mapping[str, str], name: str, *, least: int = 0, most: int = 2**63 - 1) -> int | None:
    """Return the integer parameter `name`, or None if it is absent."""
    text = query.get(name)
    if text is None:
        return None
    if not (text.isascii() and text.isdigit() and len(text) < 20 and least <= int(text) <= most):
        raise invalid(("query", name), f"Must be a whole number from {least} to {most}.")
    return int(text)
