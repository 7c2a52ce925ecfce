"""A class's profile overrides an app's tuning only with what was changed for the class."""

import datetime as dt
from importlib import import_module

import pytest
from django.db import connection
from django.db.migrations.loader import MigrationLoader
from django.utils import timezone
from usability_lessons import APP, save_class_settings

from usability.backtest.spec import make_spec, version_of
from usability.detection.policy import DEFAULT, to_dict
from usability.models import DetectorProfile
from usability.policies import room_policies
from usability.services.profiles import save_candidate, save_version, set_state

MIGRATION = "0036_inherited_parameters"


@pytest.fixture
def tune(alice):
    """Return a function that saves a profile with these parameters of `error_streak`."""

    def save(app_name="", classroom=None, state="active", **streak):
        changes = {"parameters": {"error_streak": streak} if streak else {}}
        return save_version(who=alice, classroom=classroom, app_name=app_name, state=state, changes=changes)

    return save


def profile_in_app(room, **more):
    return room_policies([room.pk], timezone.now(), **more)[room.pk].app_profiles[APP]


def streak_in_app(room):
    found = to_dict(profile_in_app(room))["detectors"]["error_streak"]
    return found["enabled"], found["warn"]


def test_switching_a_detector_on_keeps_the_apps_thresholds(room, tune):
    tune(enabled=False, warn=4)
    tune(APP, enabled=False, warn=2)

    tune(classroom=room, warn=4)

    assert streak_in_app(room) == (True, 2)


def test_values_copied_after_the_classs_profile_was_retired_keep_the_apps_tuning(room, alice, tune):
    set_state(tune(classroom=room).pk, "retired", who=alice)
    tune(warn=4)
    tune(APP, warn=2)
    save_class_settings(room.pk, alice, burst=5)

    tune(warn=3)

    assert streak_in_app(room) == (True, 2)


def test_values_copied_while_an_older_draft_existed_keep_the_apps_tuning(room, alice, tune):
    draft = tune(state="draft", warn=3)
    tune(warn=4)
    tune(APP, warn=2)
    save_class_settings(room.pk, alice, burst=5)

    set_state(draft.pk, "retired", who=alice)
    tune()

    assert streak_in_app(room) == (True, 2)


def test_classs_own_change_still_wins_after_everybody_gets_the_same_value(room, tune):
    tune(APP, warn=2)
    tune(classroom=room, warn=4)

    tune(warn=4)

    assert streak_in_app(room) == (True, 4)


@pytest.mark.parametrize("streak", [{"warn": 4}, {}], ids=["set back", "left out"])
def test_apps_tuning_returns_when_the_class_gives_up_its_change(room, tune, streak):
    tune(warn=4)
    tune(APP, warn=2)
    tune(classroom=room, warn=3)

    tune(classroom=room, **streak)

    assert streak_in_app(room) == (True, 2)


def test_back_test_candidate_keeps_the_apps_tuning(room, alice, tune):
    tune(warn=4)
    tune(APP, warn=2)
    save_class_settings(room.pk, alice, burst=5)
    tune(warn=3)
    now = timezone.now()
    spec = make_spec(
        classrooms=[str(room.pk)], since=now - dt.timedelta(hours=1), until=now, changes=["budget.burst=1"]
    )

    tried = profile_in_app(room, trying=version_of(spec, room))

    assert tried.detectors == profile_in_app(room).detectors


@pytest.mark.parametrize("is_saved", [False, True], ids=["tried", "saved"])
def test_back_test_of_a_classs_draft_keeps_what_the_draft_copied(room, alice, tune, is_saved):
    tune(warn=4)
    tune(APP, warn=2)
    draft = tune(classroom=room, state="draft", warn=4)
    tune(warn=3)
    now = timezone.now()
    spec = make_spec(
        classrooms=[str(room.pk)], since=now - dt.timedelta(hours=1), until=now, profile=str(draft.pk)
    )

    candidate = (
        save_candidate(spec, who=alice, classroom_id=room.pk, state="shadow")
        if is_saved
        else version_of(spec, room)
    )

    assert profile_in_app(room, trying=candidate).detectors == profile_in_app(room, trying=draft).detectors


def test_back_test_of_a_global_draft_keeps_the_apps_tuning_as_activating_it_would(room, alice, tune):
    tune(warn=4)
    tune(APP, warn=2)
    draft = tune(state="draft", warn=3)
    now = timezone.now()
    spec = make_spec(
        classrooms=[str(room.pk)], since=now - dt.timedelta(hours=1), until=now, profile=str(draft.pk)
    )

    tried = profile_in_app(room, trying=version_of(spec, room))

    set_state(draft.pk, "active", who=alice)
    assert tried.detectors == profile_in_app(room).detectors


def test_malformed_detector_entry_falls_back_to_the_defaults(room, tune):
    tune(APP, enabled=False)

    DetectorProfile.objects.create(classroom=room, parameters={"error_streak": 4})

    assert profile_in_app(room) == DEFAULT


def test_version_saved_by_older_code_is_compared_with_the_global_profile(room, tune):
    older = MigrationLoader(connection).project_state(("usability", "0035_interventions_by_class")).apps
    tune(warn=4)
    tune(APP, warn=2)

    older.get_model("usability", "DetectorProfile").objects.create(
        classroom_id=room.pk, parameters={"error_streak": {"warn": 4, "enabled": False}}
    )

    assert streak_in_app(room) == (False, 2)


def test_migration_infers_what_saving_records(room, other_room, alice, tune):
    tune(classroom=other_room, warn=2)
    tune(warn=4)
    tune(state="shadow", warn=2)
    save_class_settings(room.pk, alice, burst=5)
    tune(state="shadow")
    tune(warn=3)
    set_state(tune(classroom=room, warn=2).pk, "retired", who=alice)
    save_class_settings(room.pk, alice, burst=6)
    stored = DetectorProfile.objects.values_list("pk", "inherited_parameters")
    recorded = dict(stored.all())
    DetectorProfile.objects.update(inherited_parameters=None)
    apps = MigrationLoader(connection).project_state(("usability", MIGRATION)).apps

    import_module(f"usability.migrations.{MIGRATION}").fill_in(apps, connection.schema_editor())

    assert dict(stored.all()) == recorded
