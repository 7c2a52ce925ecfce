"""The base view of the usability API, and the query parameters that its endpoints share."""

import datetime as dt
from collections.abc import Sequence
from typing import Any

from django.utils import timezone
from drf_spectacular.types import OpenApiTypes
from drf_spectacular.utils import OpenApiParameter

from gaia_site.api.endpoint import Endpoint, StrictSerializer
from gaia_site.api.pagination import moment, whole_number
from gaia_site.problems import invalid
from usability import services

SPAN_DEFAULT = dt.timedelta(days=1)
SPAN_MAX = dt.timedelta(days=400)
TEXT_MAX = 100

SINCE = OpenApiParameter(
    "since",
    OpenApiTypes.DATETIME,
    description=(
        "The start of the period, inclusive. Unless the operation says otherwise, it defaults to "
        "a day before `until`, and can be at most 400 days before it."
    ),
)
UNTIL = OpenApiParameter(
    "until", OpenApiTypes.DATETIME, description="The end of the period, exclusive. Defaults to now."
)
TEXT = {"type": "string", "minLength": 1, "maxLength": TEXT_MAX}
APP_NAME = OpenApiParameter("app_name", TEXT, description="Only data from this app.")
METRIC_TYPE = OpenApiParameter("metric_type", TEXT, description="Only metrics of this type.")
BUCKET_S = OpenApiParameter(
    "bucket_s",
    {"type": "integer", "minimum": 1, "maximum": 86_400},
    description="The length of each time bucket, in seconds. The period can span at most 10,000 buckets.",
)


class EmptySerializer(StrictSerializer):
    """An empty object, or no body."""


class UsabilityEndpoint(Endpoint):
    """The base view for usability endpoints, with helpers for query parameters and the access log."""

    writes_rows_alone = True

    def span(self, default: dt.timedelta = SPAN_DEFAULT) -> tuple[dt.datetime, dt.datetime]:
        """Return the query's `since` and `until`, which default to a period of length `default` ending now.

        Raises validation-error if either is malformed, or if the period is empty or longer than `SPAN_MAX`.
        """
        until = self.moment("until") or timezone.now()
        since = self.moment("since") or until - default
        if not since < until:
            raise invalid(("query", "since"), "Must be before until.")
        if until - since > SPAN_MAX:
            raise invalid(("query", "since"), f"Must be at most {SPAN_MAX.days} days before until.")
        return since, until

    def moment(self, name: str) -> dt.datetime | None:
        """Return a query parameter as an aware datetime, or None if it is absent."""
        return moment(self.request.query_params, name)

    def text(self, name: str) -> str | None:
        """Return a query parameter of 1 to `TEXT_MAX` characters, or None if it is absent."""
        text = self.request.query_params.get(name)
        if text is not None and not 0 < len(text) <= TEXT_MAX:
            raise invalid(("query", name), f"Must have 1 to {TEXT_MAX} characters.")
        return text

    def number(self, name: str, *, least: int, most: int) -> int | None:
        """Return a query parameter as an integer from `least` to `most`, or None if it is absent."""
        return whole_number(self.request.query_params, name, least=least, most=most)

    def looked_at(self, action: str, *student_ids: str) -> None:
        """Record in the access log that the caller has seen these students' records."""
        services.log_accesses(self.caller, student_ids=student_ids, action=action)

    @property
    def sees_names(self) -> bool:
        """Whether the caller may see students' real names. Teachers and admins may, and apps may not."""
        return self.caller.has_any("teacher", "admin")


def results(found: Sequence[Any]) -> dict[str, Any]:
    """Wrap a complete list in the pagination envelope, as a single page."""
    return {"next": None, "previous": None, "results": list(found)}
