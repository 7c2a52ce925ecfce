"""What every call of the coordination half shares: its errors, and how fresh its reads are."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any, ClassVar, TypeVar

from django.db.models import QuerySet
from django.http.response import HttpResponseBase
from django_filters import FilterSet
from rest_framework import serializers
from rest_framework.permissions import SAFE_METHODS
from rest_framework.request import Request
from rest_framework.response import Response

from coordination import access, selectors
from coordination.api.refusals import INDEX_HEADER, item, problem_of
from coordination.errors import NotAvailable, OutcomeUnknown
from gaia_site.api.endpoint import Endpoint, the_one
from gaia_site.pagination import READ_PARAMETERS, filtered, page, whole_number
from gaia_site.problems import Problem, field_errors, invalid, validation

AGENTS = ("agent", "admin")
"""The scopes that most calls ask for."""
MIN_INDEX_WAIT_S = 5.0

Row = TypeVar("Row")


class CoordinationEndpoint(Endpoint):
    """An address of the coordination half."""

    @property
    def by(self) -> access.Caller:
        """For whom a service acts in this request."""
        return access.caller_of(self.caller, self.command_id)

    def handle_exception(self, exc: Exception) -> HttpResponseBase:
        """Coordination's own errors become problems first. What only reads has nothing to repeat with a key."""
        if self.request.method in SAFE_METHODS and isinstance(exc, NotAvailable | OutcomeUnknown):
            exc = Problem("no-leader", f"The cluster did not answer: {exc.detail}.")
        return super().handle_exception(problem_of(exc))

    def read_index(self) -> int:
        """Waits until rows are as fresh as `consistency` and `min_index` ask; the index they cover.

        Raises no-leader where a linearizable read is not to be had, overloaded where the replica does not
        catch up in time.
        """
        query = self.request.query_params
        least = whole_number(query, "min_index") or 0
        consistency = query.get("consistency", "replica")
        if consistency not in ("replica", "linearizable"):
            raise invalid(("query", "consistency"), "Must be replica or linearizable.")
        if consistency == "linearizable":
            least = max(least, selectors.linearizable_revision())
        if not least:
            return selectors.projected_revision()
        try:
            return selectors.wait_until_projected(least, MIN_INDEX_WAIT_S)
        except NotAvailable as error:
            raise Problem("overloaded", f"Not caught up yet: {error.detail}.") from error

    def index_of_rows(self) -> int:
        """The index the rows cover now, for an answer that changed nothing in the log."""
        return selectors.projected_revision()

    def answer(self, body: Any, *, revision: int, status: int = 200) -> Response:
        """A body with the index it is about; revision 0 means that nothing reached the log."""
        return Response(body, status=status, headers={INDEX_HEADER: str(revision or self.index_of_rows())})

    def one_page(
        self,
        known: QuerySet[Any],
        filterset: type[FilterSet],
        orderings: Sequence[str],
        serializer: type[serializers.ModelSerializer],
        large: Sequence[str] = (),
    ) -> Response:
        """The page of the rows that the query asks for; `large` as in `pagination.page`."""
        rows = filtered(filterset, self.request.query_params, known, extra=READ_PARAMETERS)
        revision = self.read_index()
        found = page(self.request, rows, orderings=orderings, large=large)
        return self.answer(found.as_json(serializer(found.rows, many=True).data), revision=revision)

    def as_written(self, revision: int, read: Callable[[], Row]) -> Row:
        """What `read` gives once the rows show `revision`, or as it is after a moment where they lag."""
        with suppress(NotAvailable):  # The write itself is done: its answer does not hang on the rows.
            selectors.wait_until_projected(revision, selectors.WRITE_SHOWN_S)
        return read()

    def check_items(
        self, items: list[Any], serializer: type[serializers.Serializer], loc: tuple[str, ...] = ("body",)
    ) -> tuple[dict[int, Any], dict[int, dict[str, Any]]]:
        """The items of the batch at `loc` that are valid by their place, and the refusals of the others."""
        good: dict[int, Any] = {}
        bad: dict[int, dict[str, Any]] = {}
        for place, one in enumerate(items):
            if not isinstance(one, Mapping):
                bad[place] = item(invalid((*loc, place), "Must be a JSON object."))
                continue
            try:
                good[place] = the_one(serializer).run_validation(one)
            except serializers.ValidationError as error:
                bad[place] = item(validation(list(field_errors(error.detail, (*loc, place)))))
        return good, bad


class Step(CoordinationEndpoint):
    """Something done by POST with a `thing` whose name may hold slashes."""

    thing: ClassVar[type[CoordinationEndpoint]]

    def http_method_not_allowed(self, request: Request, *args: Any, **kwargs: Any) -> HttpResponseBase:
        """A name may end as this address does: whoever reads `locks/app/release` means that lock."""
        if {"HEAD": "GET"}.get(request.method, request.method) not in self.thing.scopes:
            return super().http_method_not_allowed(request, *args, **kwargs)
        ((part, name),) = kwargs.items()
        end = request.path.rstrip("/").rpartition("/")[2]
        return self.thing.as_view()(request._request, **{part: f"{name}/{end}"})  # noqa: SLF001  DRF has no other name


def in_order(*parts: Mapping[int, dict[str, Any]]) -> list[dict[str, Any]]:
    """The answers of a batch in the order of its items."""
    merged = {place: one for part in parts for place, one in part.items()}
    return [merged[place] for place in sorted(merged)]
