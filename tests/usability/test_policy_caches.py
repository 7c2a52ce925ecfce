"""A worker's caches of profiles, rosters and lessons, which are needed every second: cheap, yet missing no change."""

import datetime as dt
import math

import pytest
from django.db import connection
from django.test.utils import CaptureQueriesContext
from django.utils import timezone
from usability_lessons import APP, Clock, Lesson, arriving, run_until, worker_at

from usability import services
from usability.detection import engine
from usability.detection.budget import LESSON_KNOWN_AFTER_MS, Interval
from usability.detection.policy import DEFAULT, Profile
from usability.models import DetectorProfile, Enrollment, School, Student
from usability.policies import CLASSES_KEPT, effective_profile, profile_of, room_policies, to_ms
from usability.worker.loop import LESSONS_EVERY_S

pytestmark = pytest.mark.usefixtures("days")


def policy_of(room, **more):
    return room_policies([room.pk], timezone.now(), **more)[room.pk]


@pytest.fixture
def tuned(room):
    """Create three detector profiles: a global one, one for the app and one for the class."""
    return DetectorProfile.objects.bulk_create(
        [
            DetectorProfile(parameters={"idle": {"warn_s": 100}}),
            DetectorProfile(app_name=APP, parameters={"away": {"away_s": 90}}),
            DetectorProfile(classroom=room, alert_burst=5),
        ]
    )


def test_unchanged_profiles_are_served_from_the_cache(room, other_room, tuned):
    for one in (room, other_room):
        first, again = policy_of(one), policy_of(one)

        assert again.profile is first.profile
        assert again.app_profiles[APP] is first.app_profiles[APP]


@pytest.mark.parametrize(
    "changed",
    [
        {"parameters": {"error_streak": {"warn": 2}}},
        {"alerts_per_10_min": 2.5},
        {"alert_burst": 1},
        {"quiet_hours": [{"from": "12:00", "until": "13:00"}]},
        {"version": 7},
        {"state": "retired"},
    ],
    ids=lambda changed: next(iter(changed)),
)
def test_profile_row_updated_in_place_takes_effect_at_once(room, other_room, tuned, changed):
    for row in tuned:
        before = [policy_of(room), policy_of(other_room)]

        DetectorProfile.objects.filter(pk=row.pk).update(**changed)

        assert [policy_of(room), policy_of(other_room)] != before


def test_cached_profiles_equal_those_built_from_the_rows(room, other_room, tuned):
    for one in (room, other_room):
        assert policy_of(one).profile == profile_of(effective_profile(one, ""))
        assert policy_of(one).app_profiles == {APP: profile_of(effective_profile(one, APP))}


def test_unusable_profile_falls_back_to_the_default_and_is_logged_once(room, caplog):
    row = DetectorProfile.objects.create(classroom=room, parameters={"no_such_detector": {}})

    assert [policy_of(room).profile for _ in range(3)] == [DEFAULT] * 3
    assert [one.profile for one in caplog.records if one.msg == "profile_unusable"] == [str(row.pk)]


def test_profile_with_an_infinite_budget_is_read_like_its_row(room):
    row = DetectorProfile.objects.create(classroom=room, alerts_per_10_min=math.inf)

    assert policy_of(room).profile == profile_of(row)


def test_unchanged_roster_is_served_from_the_cache(room):
    assert policy_of(room).roster is policy_of(room).roster


def test_enrollment_updated_in_place_takes_effect_at_once(room):
    newcomer = Student.objects.create(student_id="newcomer")
    before = policy_of(room).roster

    Enrollment.objects.filter(student="p1").update(student=newcomer)

    assert policy_of(room).roster == before - {"p1"} | {newcomer.student_id}


def test_unknown_time_zone_falls_back_to_utc_and_is_logged_once(room, caplog):
    name = f"Mars/{room.pk}"
    School.objects.update(time_zone=name)

    assert [policy_of(room).controls.utc_offset_minutes for _ in range(3)] == [0] * 3
    assert [one.time_zone for one in caplog.records if one.msg == "time_zone_unknown"] == [name]


def test_plan_cache_holds_a_plan_for_each_class_of_a_full_worker():
    first, *_ = [engine.compile_plan(Profile(name="own", version=n + 1)) for n in range(CLASSES_KEPT)]

    assert engine.compile_plan(Profile(name="own")) is first


def test_lessons_of_other_classes_are_polled_rarely_but_within_the_deadline(room, other_room, charlie):
    Enrollment.objects.create(student_id="p1", classroom=other_room)
    lesson = Lesson(room, (timezone.now() - dt.timedelta(minutes=20)).replace(microsecond=0))
    for second in range(40):
        lesson.does(second, "p2", "keypress")
    clock, known_after_s = Clock(lesson.begin), LESSON_KNOWN_AFTER_MS / 1000
    worker, stored = worker_at(clock), arriving(lesson.rows)
    run_until(worker, clock, lesson.at(1), step_s=1, before_step=stored)
    services.begin_lesson(other_room.pk, who=charlie, now=clock.now)

    with CaptureQueriesContext(connection) as asked:
        run_until(worker, clock, lesson.at(known_after_s), step_s=1, before_step=stored)

    assert worker.rooms[room.pk].policy.controls.elsewhere.keys() == {"p1"}
    assert sum('AS "learners"' in one["sql"] for one in asked) == known_after_s // LESSONS_EVERY_S


def test_own_lesson_brings_students_back_at_once_despite_cached_lessons(room, other_room, alice, charlie):
    Enrollment.objects.create(student_id="p1", classroom=other_room)
    left_at, back_at = (timezone.now() - dt.timedelta(seconds=ago_s) for ago_s in (60, 30))
    services.begin_lesson(other_room.pk, who=charlie, now=left_at)
    recent = {room.pk: policy_of(room).controls}

    services.begin_lesson(room.pk, who=alice, now=back_at)

    assert policy_of(room, recent=recent).controls.elsewhere == {
        "p1": [Interval(to_ms(left_at), to_ms(back_at))]
    }
