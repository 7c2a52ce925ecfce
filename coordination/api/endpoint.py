"""Base classes for the coordination views: error translation, read consistency and batch validation."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any, ClassVar

from django.db.models import QuerySet
from django.http.response import HttpResponseBase
from django_filters import FilterSet
from rest_framework import serializers
from rest_framework.permissions import SAFE_METHODS
from rest_framework.request import Request
from rest_framework.response import Response

from coordination import access, selectors
from coordination.api.refusals import INDEX_HEADER, item, problem_of
from coordination.errors import NotAvailable, NotFound, OutcomeUnknown
from gaia_site.api.endpoint import Endpoint, shared_serializer
from gaia_site.api.pagination import READ_PARAMETERS, filtered, page, whole_number
from gaia_site.problems import Problem, field_errors, invalid, validation

AGENTS = ("agent", "admin")
"""The scopes that most endpoints accept. Either one is enough."""
MIN_INDEX_WAIT_S = 5.0


class CoordinationEndpoint(Endpoint):
    """The base class of all coordination views."""

    _read_revision: int | None = None

    @property
    def by(self) -> access.Caller:
        """The caller to pass to services for this request."""
        return access.caller_of(self.caller, self.command_id)

    def handle_exception(self, exc: Exception) -> HttpResponseBase:
        """Convert coordination errors to problems.

        Reads get a message of their own, because they change nothing and need no idempotency key to retry.
        A read that finds nothing may be out of date like any other, so it also gives its revision.
        """
        if self.request.method in SAFE_METHODS and isinstance(exc, NotAvailable | OutcomeUnknown):
            exc = Problem("no-leader", f"The cluster did not answer: {exc.detail}.")
        response = super().handle_exception(problem_of(exc))
        if isinstance(exc, NotFound) and self._read_revision is not None:
            response.headers[INDEX_HEADER] = str(self._read_revision)
        return response

    def read_index(self) -> int:
        """Wait until the projection satisfies `consistency` and `min_index`, and return its revision.

        The request fails with `no-leader` if a linearizable read is impossible, and with `overloaded` if the
        projection does not catch up in time.
        """
        self._read_revision = self._wait_for_consistency()
        return self._read_revision

    def _wait_for_consistency(self) -> int:
        query = self.request.query_params
        min_index = whole_number(query, "min_index") or 0
        consistency = query.get("consistency", "replica")
        if consistency not in ("replica", "linearizable"):
            raise invalid(("query", "consistency"), "Must be replica or linearizable.")
        if consistency == "linearizable":
            min_index = max(min_index, selectors.linearizable_revision())
        if not min_index:
            return selectors.projected_revision()
        try:
            return selectors.wait_until_projected(min_index, MIN_INDEX_WAIT_S)
        except NotAvailable as error:
            raise Problem("overloaded", f"The read timed out: {error.detail}. Try again shortly.") from error

    def index_of_rows(self) -> int:
        """Return the watermark, for a response to a request that wrote nothing to the log."""
        return selectors.projected_revision()

    def answer(self, body: Any, *, revision: int, status: int = 200) -> Response:
        """Return a response with `revision` in `X-Raft-Index`.

        A `revision` of 0 means that nothing reached the log, and the watermark is sent instead.
        """
        return Response(body, status=status, headers={INDEX_HEADER: str(revision or self.index_of_rows())})

    def one_page(
        self,
        queryset: QuerySet[Any],
        filterset: type[FilterSet],
        orderings: Sequence[str],
        serializer: type[serializers.ModelSerializer],
        large: Sequence[str] = (),
    ) -> Response:
        """Return the page of `queryset` that the query string selects. For `large`, see `pagination.page`."""
        rows = filtered(filterset, self.request.query_params, queryset, extra=READ_PARAMETERS)
        revision = self.read_index()
        found = page(self.request, rows, orderings=orderings, large=large)
        return self.answer(found.as_json(serializer(found.rows, many=True).data), revision=revision)

    def read_after_write[Row](self, revision: int, read: Callable[[], Row]) -> Row:
        """Wait briefly for the projection to reach `revision`, then return `read()` even if it has not."""
        with suppress(NotAvailable):  # The write has succeeded, so a lagging projection must not fail it.
            selectors.wait_until_projected(revision, selectors.WRITE_SHOWN_S)
        return read()

    def check_items(
        self, items: list[Any], serializer: type[serializers.Serializer], loc: tuple[str, ...] = ("body",)
    ) -> tuple[dict[int, Any], dict[int, dict[str, Any]]]:
        """Validate each item of the batch at `loc`. Return the valid items and the errors, by position."""
        valid: dict[int, Any] = {}
        errors: dict[int, dict[str, Any]] = {}
        for index, entry in enumerate(items):
            if not isinstance(entry, Mapping):
                errors[index] = item(invalid((*loc, index), "Must be a JSON object."))
                continue
            try:
                valid[index] = shared_serializer(serializer).run_validation(entry)
            except serializers.ValidationError as error:
                errors[index] = item(validation(list(field_errors(error.detail, (*loc, index)))))
        return valid, errors


class Step(CoordinationEndpoint):
    """A POST action on a resource whose name may contain slashes. `resource_view` is the resource's own view."""

    resource_view: ClassVar[type[CoordinationEndpoint]]

    def http_method_not_allowed(self, request: Request, *args: Any, **kwargs: Any) -> HttpResponseBase:
        """Pass other methods to the resource's view, treating the action as part of its name.

        For example, `GET locks/app/release` reads the lock `app/release`.
        """
        if {"HEAD": "GET"}.get(request.method, request.method) not in self.resource_view.scopes:
            return super().http_method_not_allowed(request, *args, **kwargs)
        ((part, name),) = kwargs.items()
        end = request.path.rstrip("/").rpartition("/")[2]
        return self.resource_view.as_view()(request._request, **{part: f"{name}/{end}"})  # noqa: SLF001  DRF has no other name


def in_order(*parts: Mapping[int, dict[str, Any]]) -> list[dict[str, Any]]:
    """Merge results that are keyed by position into one list, in the order of the batch."""
    merged = {index: result for part in parts for index, result in part.items()}
    return [merged[index] for index in sorted(merged)]
