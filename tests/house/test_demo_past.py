"""The demo's generated history: it fills the trends once and does not affect today's lesson."""

from datetime import datetime, timedelta

import pytest
from django.contrib.auth.models import User
from django.utils import timezone

from gaia_site.demo import past, setting
from usability import selectors
from usability.models import (
    Classroom,
    ClassroomMetricsSnapshot,
    FrustrationEvent,
    Intervention,
    SatisfactionRating,
    TeacherDashboardAlert,
    UsabilityMetric,
)

KINDS_OF_ROWS = (UsabilityMetric, FrustrationEvent, TeacherDashboardAlert, Intervention, SatisfactionRating)


@pytest.fixture
def classroom(db: None, monkeypatch: pytest.MonkeyPatch) -> Classroom:
    """The demo's smaller class, with the generated history limited to three weeks."""
    monkeypatch.setattr(past, "STRUGGLES", (6, 5, 4))
    setting.prepare({}, url="http://127.0.0.1:8000")
    return Classroom.objects.get(name=setting.OTHER_CLASS)


@pytest.fixture
def teacher(classroom: Classroom) -> User:
    return User.objects.get(username="other_teacher")


def test_history_gives_each_past_week_a_trend_and_each_intervention_an_effect(
    classroom: Classroom, teacher: User
) -> None:
    now = timezone.now()

    past.fill_in(classroom.pk, teacher, now=now)

    found = selectors.trends(
        classroom.pk, who=teacher, since=now - timedelta(weeks=3, days=now.weekday()), until=now
    )
    assert [bool(week.share) for week in found.spans] == [True, True, True, False]
    assert found.class_hours == 3 * 0.75
    assert found.ratings
    assert found.help_times == Intervention.objects.filter(effect__isnull=False).count() > 0


def test_history_leaves_no_open_alert_and_closes_none_of_todays_episodes(
    classroom: Classroom, teacher: User
) -> None:
    todays = FrustrationEvent.objects.bulk_create(
        FrustrationEvent(
            student_id=student_id,
            classroom=classroom,
            app_name=setting.APP_NAME,
            event_type="accuracy",
            severity="high",
            detected_at=timezone.now(),
        )
        for student_id in classroom.enrollments.values_list("student_id", flat=True)
    )

    past.fill_in(classroom.pk, teacher, now=timezone.now())

    assert FrustrationEvent.objects.filter(app_name=past.APP_NAME, event_type="accuracy").exists()
    assert set(FrustrationEvent.objects.open()) == set(todays)
    assert selectors.live_class(classroom.pk, who=teacher).signals == ()


def test_history_dates_each_alert_as_a_worker_would_have(classroom: Classroom, teacher: User) -> None:
    past.play(classroom.pk, timezone.now() - timedelta(days=1), seed=0, struggles=6)

    alerts = TeacherDashboardAlert.objects.filter(event__isnull=False)
    escalated = alerts.filter(details__has_key="interrupted_at")
    assert all(one.created_at == datetime.fromisoformat(one.details["opened_at"]) for one in alerts)
    assert escalated
    for one in escalated:
        assert one.created_at <= datetime.fromisoformat(one.details["interrupted_at"]) <= one.closed_at


def test_interrupted_history_is_completed_without_duplicates(classroom: Classroom, teacher: User) -> None:
    past.fill_in(classroom.pk, teacher, now=timezone.now())
    whole = [model.objects.count() for model in KINDS_OF_ROWS]
    ClassroomMetricsSnapshot.objects.all().delete()
    last = UsabilityMetric.objects.latest("timestamp").timestamp
    UsabilityMetric.objects.filter(timestamp__gt=last - timedelta(minutes=10)).delete()

    past.fill_in(classroom.pk, teacher, now=timezone.now())

    assert [model.objects.count() for model in KINDS_OF_ROWS] == whole


def test_no_history_is_generated_for_an_old_class(classroom: Classroom, teacher: User) -> None:
    past.fill_in(classroom.pk, teacher, now=timezone.now() + timedelta(days=400))

    assert not UsabilityMetric.objects.exists()
