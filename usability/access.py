"""Row-level access control. Every view, consumer and service starts from a queryset of this module.

`who` is a signed-in user, a `Principal` (gaia_site.keys) or the `Visibility` of either. Only these callers see
anything:

- An operator (staff who may operate, or a key with the admin scope) sees everything.
- A teacher (a login, or a key with the teacher scope) sees the classrooms they teach and the students
  enrolled in them, but not records attributed to another teacher's classroom.
- An app (a key with metrics:read that belongs to an app) sees that app's pseudonymous records.
- A key with metrics:read that belongs to no app sees the records of its owner's students.

The getters raise the same `NotFound` whether an object does not exist or belongs to somebody else.
"""

import uuid
from collections.abc import Iterable
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

from django.db.models import Exists, OuterRef, Q, QuerySet

from gaia_site.database.compiled import Parameter, compiled_once
from gaia_site.keys import Principal, principal_of_user
from gaia_site.models import Scope
from usability.errors import NotFound
from usability.models import (
    Classroom,
    ClassroomTeacher,
    Enrollment,
    FrustrationEvent,
    HelpRequest,
    Intervention,
    SatisfactionRating,
    Student,
    TeacherDashboardAlert,
    UsabilityMetric,
)

# How many teachers' subqueries are kept. Only the SQL expression is cached, never its result, so a change to
# the roster takes effect with the next query.
SUBQUERIES_KEPT = 1_024


@dataclass(frozen=True, slots=True)
class Visibility:
    """What a caller may see: everything, one teacher's classrooms, one app's records, or nothing.

    With `is_teacher`, the caller sees not only the students' records but also alerts and interventions, which
    name people.

    Use it as the caller in the key of a cache. A user is no such key, as it stays equal when its rights change.
    """

    everything: bool = False
    teacher_id: Any = None
    is_teacher: bool = False
    app_name: str = ""


def visibility_of(who: Any) -> Visibility:
    """Return what a user or principal may see. Anonymous callers and students' session tokens see nothing."""
    if isinstance(who, Visibility):
        return who
    principal = who if isinstance(who, Principal) else _principal_of(who)
    if principal is None or principal.kind == "student":
        return Visibility()
    if principal.is_admin:
        return Visibility(everything=True)
    if principal.app_name and principal.has_any(Scope.METRICS_READ) and not principal.has_any(Scope.TEACHER):
        return Visibility(app_name=principal.app_name)
    if principal.user is not None and principal.has_any(Scope.TEACHER, Scope.METRICS_READ):
        return Visibility(teacher_id=principal.user.pk, is_teacher=principal.has_any(Scope.TEACHER))
    return Visibility()


def _principal_of(user: Any) -> Principal | None:
    if user is None or not user.is_authenticated or not user.is_active:
        return None
    return principal_of_user(user)


def person(who: Any) -> Any:
    """Return the user behind a caller, to record who performed an action, or None if there is no user."""
    if isinstance(who, Principal):
        return who.user
    return who if who is not None and who.is_authenticated else None


# ---------------------------------------------------------------- querysets


def visible_classrooms(who: Any) -> QuerySet[Classroom]:
    """Return the classrooms that the caller teaches. An operator sees all of them, and an app none."""
    visibility = visibility_of(who)
    if visibility.everything:
        return Classroom.objects.all()
    if visibility.teacher_id is None:
        return Classroom.objects.none()
    return Classroom.objects.filter(_taught_by(visibility.teacher_id))


def visible_students(who: Any) -> QuerySet[Student]:
    """Return the students currently enrolled in a visible classroom. An app sees those it has reported on."""
    visibility = visibility_of(who)
    if visibility.everything:
        return Student.objects.all()
    if visibility.teacher_id is not None:
        return Student.objects.filter(_enrolled_with(visibility.teacher_id))
    if visibility.app_name:
        reported = UsabilityMetric.objects.filter(
            student_id=OuterRef("student_id"), app_name=visibility.app_name
        )
        return Student.objects.filter(Q(first_seen_app=visibility.app_name) | Exists(reported))
    return Student.objects.none()


def visible_metrics(who: Any) -> QuerySet[UsabilityMetric]:
    """Return the metrics of visible students. An app sees its own metrics."""
    return _of_students(UsabilityMetric.objects.all(), who)


def visible_events(who: Any) -> QuerySet[FrustrationEvent]:
    """Return the frustration events of visible students. An app sees its own events."""
    return _of_students(FrustrationEvent.objects.all(), who)


def visible_ratings(who: Any) -> QuerySet[SatisfactionRating]:
    """Return the ratings by visible students. An app sees its own ratings."""
    return _of_students(SatisfactionRating.objects.all(), who)


def visible_alerts(who: Any) -> QuerySet[TeacherDashboardAlert]:
    """Return the alerts of visible classrooms, except those addressed to another teacher. An app sees none."""
    visibility = visibility_of(who)
    if visibility.everything:
        return TeacherDashboardAlert.objects.all()
    if not visibility.is_teacher:
        return TeacherDashboardAlert.objects.none()
    mine = Q(teacher__isnull=True) | Q(teacher_id=visibility.teacher_id)
    return TeacherDashboardAlert.objects.filter(_taught_by(visibility.teacher_id, "classroom_id"), mine)


def visible_interventions(who: Any) -> QuerySet[Intervention]:
    """Return the interventions on visible alerts."""
    return Intervention.objects.filter(alert__in=visible_alerts(who))


def visible_help_requests(who: Any) -> QuerySet[HelpRequest]:
    """Return the help requests that the caller may see.

    A student's session token sees its own. An app's key sees the app's, even if it only has the write scope.
    """
    if isinstance(who, Principal) and who.kind == "student":
        return HelpRequest.objects.filter(student_id=who.student_id, app_name=who.app_name)
    if visibility_of(who).everything:
        return HelpRequest.objects.all()
    if isinstance(who, Principal) and who.app_name and who.has_any(Scope.METRICS_WRITE, Scope.METRICS_READ):
        return HelpRequest.objects.filter(app_name=who.app_name)
    if isinstance(who, Principal) and who.has_any(Scope.METRICS_WRITE):
        # This key writes for every app and can issue a session token for any student.
        return HelpRequest.objects.all()
    return _of_students(HelpRequest.objects.all(), who)


def classes_within(who: Any) -> list[uuid.UUID] | None:
    """Return the ids of the classrooms whose metrics a teacher's totals may include, or None for other callers."""
    if visibility_of(who).teacher_id is None:
        return None
    return list(visible_classrooms(who).values_list("pk", flat=True))


@lru_cache(SUBQUERIES_KEPT)
def _taught_by(teacher_id: Any, classroom: str = "pk") -> Exists:
    return Exists(ClassroomTeacher.objects.filter(classroom_id=OuterRef(classroom), user_id=teacher_id))


@lru_cache(SUBQUERIES_KEPT)
def _enrolled_with(teacher_id: Any) -> Exists:
    return Exists(
        Enrollment.objects.current().filter(
            student_id=OuterRef("student_id"), classroom__teachers__user_id=teacher_id
        )
    )


def _of_students(rows: QuerySet, who: Any) -> QuerySet:
    visibility = visibility_of(who)
    if visibility.everything:
        return rows
    if visibility.teacher_id is not None:
        mine = Q(classroom=None) | _taught_by(visibility.teacher_id, "classroom_id")
        return rows.filter(_enrolled_with(visibility.teacher_id), mine)
    if visibility.app_name:
        return rows.filter(app_name=visibility.app_name)
    return rows.none()


# ---------------------------------------------------------------- getters


def get_classroom(who: Any, classroom_id: Any) -> Classroom:
    """Return the classroom, with its school loaded. Raises `NotFound` unless the caller may see it."""
    return _first_or_not_found(_classroom(visibility_of(who), classroom_id=_parse_uuid(classroom_id)))


@compiled_once
def _classroom(who: Visibility, *, classroom_id: Parameter) -> QuerySet[Classroom]:
    return visible_classrooms(who).filter(id=classroom_id).select_related("school").order_by()


def get_student(who: Any, student_id: str) -> Student:
    """Return the student with this pseudonym. Raises `NotFound` unless the caller may see the student."""
    return _first_or_not_found(visible_students(who).filter(student_id=student_id).order_by())


def get_alert(who: Any, alert_id: Any) -> TeacherDashboardAlert:
    """Return the alert. Raises `NotFound` unless the caller may see it."""
    return _first_or_not_found(visible_alerts(who).filter(id=_parse_uuid(alert_id)).order_by())


def get_event(who: Any, event_id: Any) -> FrustrationEvent:
    """Return the frustration event. Raises `NotFound` unless the caller may see it."""
    return _first_or_not_found(visible_events(who).filter(id=_parse_uuid(event_id)).order_by())


def get_help_request(who: Any, request_id: Any) -> HelpRequest:
    """Return the help request. Raises `NotFound` unless the caller may see it."""
    # Keys and session tokens see help requests that their `Visibility` does not cover.
    caller = who if isinstance(who, Principal) else visibility_of(who)
    return _first_or_not_found(_help_request(caller, request_id=_parse_uuid(request_id)))


@compiled_once
def _help_request(who: Principal | Visibility, *, request_id: Parameter) -> QuerySet[HelpRequest]:
    return visible_help_requests(who).filter(id=request_id).select_related("alert").defer("alert__details")


def _first_or_not_found(rows: Iterable[Any]) -> Any:
    for row in rows:
        return row
    raise NotFound


def _parse_uuid(value: Any) -> uuid.UUID:
    if isinstance(value, uuid.UUID):
        return value
    try:
        return uuid.UUID(str(value))
    except ValueError:
        raise NotFound from None
