"""The code shared by the two endpoints that accept statements: /xapi/ and its alias in the API.

It converts errors to problems, passes new metrics to detection, and reports the outcome in response headers.
"""

from asgiref.sync import async_to_sync
from django.core.handlers.asgi import ASGIRequest
from django.db import DataError
from django.db import Error as DatabaseError
from django.http import HttpRequest
from django.utils import timezone
from rest_framework.exceptions import APIException

from gaia_site.keys import KeysUnavailable, Principal
from gaia_site.problems import FieldError, Problem, from_exception, validation
from usability.ingest import health
from usability.ingest.buffer import FAILURES
from usability.ingest.copy import Encoded
from usability.ingest.direct import Committed
from usability.ingest.endpoint import hand_over
from usability.xapi import processing, pupils, store
from usability.xapi.processing import Body, InvalidStatements, Receipt, Sender
from usability.xapi.values import InvalidValue
from usability.xapi.versions import Version

METRICS = "X-Gaia-Metrics"

_FAILED = FAILURES.labels("xapi_or_caliper")


def sender_of(caller: Principal, base_url: str, version: Version) -> Sender:
    """Return the `Sender` for a caller. Its authority names the key and shows whether a token was used."""
    account = f"{'token' if caller.is_pupil else 'key'}:{caller.key_id}"
    return Sender(caller.app_name, base_url, account, version, caller.student_id)


def receive(body: Body, sender: Sender, request: HttpRequest) -> Receipt:
    """Validate and store a request's statements. Raises a `Problem` that lists the invalid locations."""
    if sender.student_id:
        pupils.check_no_attachments(body.contents)
    try:
        arrivals = processing.validate_statements(body, sender.version)
        if sender.student_id:
            pupils.check_statements(body.statements, body.place, student_id=sender.student_id)
        return processing.store_request(arrivals, body, sender, publisher_for(request))
    except InvalidStatements as several:
        raise validation([FieldError(error.loc, error.msg) for error in several.errors]) from several
    except InvalidValue as error:
        raise validation([FieldError(error.loc, error.msg)]) from error
    except store.Conflict as conflict:
        place = (*body.place(conflict.index), "id")
        raise Problem(
            "conflict",
            "A different statement with this id already exists. Nothing in this request was stored.",
            errors=[FieldError(place, "already used by a different statement")],
        ) from conflict


def count_failure(error: Exception, caller: Principal | None) -> None:
    """Count the error that ended a request with statements or events: for the alarm, or in the app's health.

    A `DataError` is the sender's fault, and must not let a sender raise the alarm.
    """
    if isinstance(error, DatabaseError | KeysUnavailable) and not isinstance(error, DataError):
        _FAILED.inc()
    elif caller is not None and isinstance(error, Problem | APIException):
        health.count_standard_refusal(from_exception(error), caller.app_name, timezone.now())


def publisher_for(request: HttpRequest) -> Committed | None:
    """Return the callback that publishes committed metrics to detection at once.

    Return None if there is no event loop; detection then finds the metrics in the table.
    """
    return _hand_over if isinstance(request, ASGIRequest) else None


def _hand_over(encoded: Encoded) -> None:
    """Publish committed metrics to detection.

    All requests must use this one function object, because only calls with equal arguments share a
    transaction.
    """
    async_to_sync(hand_over)(encoded)


def headers_of(receipt: Receipt) -> dict[str, str]:
    """Return the header that says how many new statements became metrics, and why the others did not."""
    left_out = [f"{reason}={count}" for reason, count in sorted(receipt.left_out.items())]
    return {METRICS: ", ".join([f"stored={receipt.metrics}", *left_out])}
