"""Creating versions of detector profiles and moving them between states.

A version is validated before it is stored, and its settings never change afterwards. Only its state does:
draft, shadow, active or retired. Versions are numbered per scope, which is a classroom (or all of them) and
an app (or all of them). The worker reads the active versions every second.
"""

import datetime as dt
import uuid
from collections.abc import Mapping
from typing import Any

from django.core.exceptions import ValidationError
from django.db import connection, transaction
from django.utils import timezone

from usability.access import person
from usability.backtest.spec import BackTestSpec, SpecError, version_of
from usability.detection.policy import InvalidProfile
from usability.errors import Conflict, Invalid, NotFound
from usability.kinds import ProfileState
from usability.models import Classroom, DetectorProfile
from usability.policies import parameters_to_inherit, profile_of
from usability.push import hint_after_commit
from usability.services.numbering import take_seq

SETTING_FIELDS = ("parameters", "alerts_per_10_min", "alert_burst", "quiet_hours")
_STATE_FIELDS = ("state", "state_at", "state_by", "active_until", "active_periods", "updated_at")
# The advisory lock that serialises changes to profiles without a classroom: "gprf" in ASCII.
_LOCK = 0x67707266


def save_version(
    *,
    who: Any,
    classroom: Classroom | None,
    app_name: str = "",
    state: str = ProfileState.ACTIVE,
    note: str = "",
    changes: Mapping[str, Any],
    copied_from: DetectorProfile | None = None,
) -> DetectorProfile:
    """Create a new version for `classroom` and `app_name`, with `changes` applied.

    It starts from the scope's active version, else its newest version, else the active global profile. Raises
    `Invalid`, naming the parameter, if detection would not accept the result.

    `copied_from` is the version that the parameters in `changes` were taken from, if any.
    """
    if state not in (ProfileState.DRAFT, ProfileState.SHADOW, ProfileState.ACTIVE):
        raise Invalid("state", f"must be draft, shadow or active, not {state!r}")
    with transaction.atomic():
        _lock(classroom)
        here = DetectorProfile.objects.filter(classroom=classroom, app_name=app_name)
        newest = here.order_by("-version").first()
        active = here.filter(state=ProfileState.ACTIVE).first()
        common = DetectorProfile.objects.filter(
            classroom__isnull=True, app_name="", state=ProfileState.ACTIVE
        ).first()
        source = active or newest or common or DetectorProfile()
        row = DetectorProfile(
            classroom=classroom,
            app_name=app_name,
            version=newest.version + 1 if newest else 1,
            created_by=person(who),
            inherited_parameters=parameters_to_inherit(classroom, app_name, copied_from),
            note=note[:200],
            **{name: getattr(source, name) for name in SETTING_FIELDS} | dict(changes),
        )
        validate_profile(row)
        _enter_state(row, state, who, timezone.now())
        row.save(force_insert=True)
    return row


def set_state(profile_id: Any, state: str, *, who: Any) -> DetectorProfile:
    """Move a version to `state`, retiring any active or shadow version that it replaces.

    Raises `NotFound`, or `Conflict` if an active version would move to any state but retired.
    """
    if state not in ProfileState.values:
        raise Invalid("state", f"must be one of {', '.join(ProfileState.values)}, not {state!r}")
    with transaction.atomic():
        row = DetectorProfile.objects.select_related("classroom").filter(pk=profile_id).first()
        if row is None:
            raise NotFound
        _lock(row.classroom)
        row.refresh_from_db()
        if row.state == state:
            return row
        if row.state == ProfileState.ACTIVE and state != ProfileState.RETIRED:
            raise Conflict(f"{row} is active: retire it, or make another version active in its place.")
        # A version that is no longer valid (restored from a backup, or written for other detectors) can still
        # be retired.
        if state != ProfileState.RETIRED:
            validate_profile(row)
        now = timezone.now()
        if row.is_active:
            row.end_active_period(now)
        _enter_state(row, state, who, now)
        row.save(update_fields=_STATE_FIELDS)
    return row


def made_active_since(
    moment: dt.datetime, classroom: Classroom | None, app_name: str
) -> DetectorProfile | None:
    """Return the scope's active version if it was activated after `moment`, else None.

    Call this in a transaction. No other version can be activated in the scope until that ends.
    """
    _lock(classroom)
    here = DetectorProfile.objects.filter(classroom=classroom, app_name=app_name)
    return here.filter(state=ProfileState.ACTIVE, state_at__gt=moment).first()


def validate_profile(row: DetectorProfile) -> None:
    """Raise `Invalid`, naming the parameter, if detection would not accept the profile."""
    try:
        profile_of(row)
    except InvalidProfile as wrong:
        place, message = wrong.errors[0]
        raise Invalid(".".join(place) or "profile", message) from wrong
    except (KeyError, TypeError, AttributeError) as wrong:
        raise Invalid(
            "quiet_hours", 'must be a list of {"days": [1..7], "from": "12:00", "until": "13:00"}'
        ) from wrong


def _enter_state(row: DetectorProfile, state: str, who: Any, now: dt.datetime) -> None:
    """Set the state of `row` without saving it, and retire the active or shadow version it replaces."""
    row.state, row.state_at, row.state_by = state, now, person(who)
    if state in (ProfileState.ACTIVE, ProfileState.SHADOW):
        others = DetectorProfile.objects.filter(
            classroom=row.classroom, app_name=row.app_name, state=state
        ).exclude(pk=row.pk)
        if replaced := others.first():
            if replaced.is_active:
                replaced.end_active_period(now)
            replaced.state, replaced.state_at, replaced.state_by = ProfileState.RETIRED, now, row.state_by
            replaced.save(update_fields=_STATE_FIELDS)
    if state != ProfileState.DRAFT and row.classroom is not None:
        hint_after_commit(row.classroom.pk, take_seq(row.classroom.pk), kind="class")


def _lock(classroom: Classroom | None) -> None:
    """Serialise changes to a scope's versions: lock the classroom's row, or `_LOCK` if there is none."""
    if classroom is not None:
        Classroom.objects.select_for_update(no_key=True).get(pk=classroom.pk)
        return
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_advisory_xact_lock(%s)", [_LOCK])


def save_candidate(
    spec: BackTestSpec, *, who: Any, classroom_id: Any, state: str, note: str = ""
) -> DetectorProfile:
    """Save the parameters that a back-test tried as a new version for its app.

    A `classroom_id` of None saves them for all classrooms. If the newest version there already has these
    settings, this state and this note, as after a double click, it is returned instead.
    """
    try:
        classroom = Classroom.objects.get(pk=classroom_id) if classroom_id else None
    except (Classroom.DoesNotExist, ValidationError) as error:
        raise NotFound from error
    note = (note or "from a back-test")[:200]
    with transaction.atomic():
        _lock(classroom)
        try:
            tried = version_of(spec, classroom)
        except SpecError as wrong:
            raise Conflict(str(wrong)) from wrong
        here = DetectorProfile.objects.filter(classroom=classroom, app_name=spec.app_name)
        newest = here.order_by("-version").first()
        if newest and (newest.state, newest.note) == (state, note) and _has_same_settings(newest, tried):
            return newest
        return save_version(
            who=who,
            classroom=classroom,
            app_name=spec.app_name,
            state=state,
            note=note,
            changes={name: getattr(tried, name) for name in SETTING_FIELDS},
            copied_from=tried,
        )


def classes_not_reached(spec: BackTestSpec) -> list[uuid.UUID]:
    """Return the ids of the tested classes whose own profile overrides the candidate if it is saved for every class."""
    own = DetectorProfile.objects.filter(
        state=ProfileState.ACTIVE, app_name=spec.app_name, classroom__in=spec.classroom_ids
    )
    return sorted(own.values_list("classroom_id", flat=True))


def _has_same_settings(one: DetectorProfile, other: DetectorProfile) -> bool:
    names = (*SETTING_FIELDS, "inherited_parameters")
    return all(getattr(one, name) == getattr(other, name) for name in names)
