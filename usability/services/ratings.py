"""Students' ratings of apps, and the session tokens with which their browsers send them."""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from django.conf import settings
from django.db import transaction
from django.utils import timezone

from gaia_site import keys
from gaia_site.database.group_commit import GroupCommit, transaction_of
from gaia_site.models import Scope
from usability.detection.kinds import MetricType
from usability.errors import Invalid, NotPermitted
from usability.ingest import direct, roster
from usability.ingest.decode import Rules, validate_values
from usability.models import Classroom, SatisfactionRating, Student

if TYPE_CHECKING:
    import datetime as dt
    from collections.abc import Sequence


FEEDBACK_LIMIT = 1000


def record_rating(
    *,
    student_id: str,
    app_name: str,
    session_id: str,
    rating: int,
    feedback_text: str = "",
    now: dt.datetime | None = None,
    committed: direct.Committed | None = None,
) -> SatisfactionRating:
    """Store a student's rating of an app session, replacing any earlier rating of the same session.

    A new or changed rating is also stored as a metric in the same transaction, so detection sees it exactly
    once. `committed` is called with that metric after the commit, as in `ingest.direct.store`. An unknown
    student is created without a class. Raises `Invalid` if the rating is outside 1..5 or the text is too
    long.
    """
    if isinstance(rating, bool) or not isinstance(rating, int) or not 1 <= rating <= 5:
        raise Invalid("rating", f"must be a whole number from 1 to 5, not {rating!r}")
    if len(feedback_text) > FEEDBACK_LIMIT or "\0" in feedback_text:
        raise Invalid("feedback_text", f"must be text of at most {FEEDBACK_LIMIT} characters, without NUL")
    row = SatisfactionRating(
        student_id=student_id,
        app_name=app_name,
        session_id=session_id,
        rating=rating,
        feedback_text=feedback_text,
    )
    return _record_group(row, app_name, now, committed, size_bytes=len(feedback_text))


@GroupCommit
def _record_group(
    ratings: list[SatisfactionRating],
    _app_name: str,
    now: dt.datetime | None,
    committed: direct.Committed | None,
) -> list[SatisfactionRating]:
    """Store concurrent ratings of one app in one transaction, since a whole school rates at the bell.

    Of two ratings for the same session, the later one wins.
    """
    now = now or timezone.now()
    for rating in ratings:
        rating.created_at = now
    with transaction_of(ratings):
        return record_ratings(ratings, now=now, committed=committed)


def record_ratings(
    ratings: Sequence[SatisfactionRating],
    *,
    now: dt.datetime,
    committed: direct.Committed | None = None,
) -> list[SatisfactionRating]:
    """Store many ratings like `record_rating`, in a constant number of queries, and return their rows.

    The ratings are applied, and their rows returned, in order of `created_at`, which is when each was given.
    A row carries the time of its current rating.
    """
    ratings = sorted(ratings, key=lambda rating: rating.created_at)
    apps = {rating.student_id: rating.app_name for rating in ratings}
    with transaction.atomic():
        Student.objects.hold(apps)
        places = roster.Roster(roster.places_of(apps))
        for rating in ratings:
            rating.classroom_id = places.classroom_of(rating.student_id, rating.app_name)
        classrooms = Classroom.objects.hold(rating.classroom_id for rating in ratings)
        for rating in ratings:
            if rating.classroom_id not in classrooms:
                rating.classroom_id = None
        rows = _insert_and_lock(ratings)
        # Retention may have deleted a session's earlier rating between the insert and the lock.
        if missing := [rating for rating in ratings if _session_key(rating) not in rows]:
            rows |= _insert_and_lock(missing)
        changed, replaced = {}, {}
        for rating in ratings:
            row = rows[_session_key(rating)]
            # A later rating arrived first. A rating that is given right now is never skipped.
            if rating.created_at < min(row.created_at, now):
                continue
            if row.pk == rating.pk or row.rating != rating.rating:
                changed[row.pk] = rating
            if (row.rating, row.feedback_text) != (rating.rating, rating.feedback_text):
                row.classroom_id = rating.classroom_id  # an app session may outlast a lesson
            if row.pk != rating.pk:
                row.rating, row.feedback_text = rating.rating, rating.feedback_text
                row.created_at = rating.created_at
                replaced[row.pk] = row
        # An upsert, because `bulk_update` builds a CASE per column, which takes quadratic time.
        SatisfactionRating.objects.bulk_create(
            replaced.values(),
            update_conflicts=True,
            unique_fields=["id"],
            update_fields=["rating", "feedback_text", "classroom", "created_at", "updated_at"],
        )
        _store_as_metrics(list(changed.values()), now, committed)
    return [rows[_session_key(rating)] for rating in ratings]


def _insert_and_lock(ratings: list[SatisfactionRating]) -> dict[tuple[str, str, str], SatisfactionRating]:
    """Insert the ratings of sessions that have none, and return the locked rows by `_session_key`."""
    # Insert in a fixed order, so that two requests cannot deadlock.
    SatisfactionRating.objects.bulk_create(sorted(ratings, key=_session_key), ignore_conflicts=True)
    stored = SatisfactionRating.objects.select_for_update().filter(
        student_id__in={rating.student_id for rating in ratings},
        session_id__in={rating.session_id for rating in ratings},
    )
    return {_session_key(row): row for row in stored.order_by("student_id", "app_name", "session_id")}


def _session_key(rating: SatisfactionRating) -> tuple[str, str, str]:
    """Return the key of the app session, which has at most one rating."""
    return rating.student_id, rating.app_name, rating.session_id


def _store_as_metrics(
    changed: list[SatisfactionRating], now: dt.datetime, committed: direct.Committed | None
) -> None:
    """Store the ratings as metrics, so that detection sees them.

    The metrics have no `session_id`: a rating given on leaving must not look like the start of a new session.
    """
    if not settings.GAIA.usability_metrics_enabled:
        return
    metrics = [
        {
            "student_id": one.student_id,
            "app_name": one.app_name,
            "metric_type": str(MetricType.RATING),
            "metric_value": float(one.rating),
            "timestamp": one.created_at.isoformat(),
        }
        for one in changed
    ]
    rules = Rules(own_types=lambda _app_name: (MetricType.RATING,))
    direct.store(validate_values(metrics, received_at=now, rules=rules), received_at=now, committed=committed)


@dataclass(frozen=True, slots=True)
class SessionToken:
    """A signed token that a student's browser may hold, and its expiry time."""

    token: str
    expires_at: dt.datetime


def issue_session_token(
    *, who: Any, student_id: str, app_name: str, ttl_s: int = 3600, now: dt.datetime | None = None
) -> SessionToken:
    """Issue a token for one student in one app, which the app's server passes to the browser.

    Raises `NotPermitted` if the key may not write metrics or belongs to another app, and `Invalid` if `ttl_s`
    is not between one second and one day.
    """
    if not isinstance(who, keys.Principal) or who.kind != "key" or not who.has_any(Scope.METRICS_WRITE):
        raise NotPermitted("Creating a session token requires an API key with the scope metrics:write.")
    if who.app_name and who.app_name != app_name:
        raise NotPermitted("The key belongs to another app.")
    if not 1 <= ttl_s <= keys.TOKEN_TTL_LIMIT_S:
        raise Invalid("ttl_s", f"must be from 1 to {keys.TOKEN_TTL_LIMIT_S}, not {ttl_s}")
    token, expires_at = keys.issue_session_token(
        who, student_id=student_id, app_name=app_name, ttl_s=ttl_s, now=now
    )
    return SessionToken(token, expires_at)
