"""The detector profiles that were in force in a classroom at past moments."""

import datetime as dt
import uuid
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Self

from django.db.models import Q

from usability.kinds import ProfileState
from usability.models import DetectorProfile

_NEVER = dt.datetime.max.replace(tzinfo=dt.UTC)


@dataclass(frozen=True, slots=True)
class _Period:
    version: DetectorProfile
    since: dt.datetime
    until: dt.datetime
    is_inferred: bool


class ProfileHistory:
    """The periods in which some versions were active.

    If the start of a period was not recorded, it is inferred: the version took over from its predecessor, or
    became active when it was created, whichever is later.
    """

    def __init__(self, versions: Iterable[DetectorProfile]) -> None:
        periods = (
            _Period(version, span.lower or version.created_at, span.upper or _NEVER, span.lower is None)
            for version in versions
            for span in version.periods_active()
        )
        # Where two periods of one scope overlap, the one that ended first comes last, and so takes precedence.
        self._periods = sorted(periods, key=lambda one: one.until, reverse=True)

    @classmethod
    def of_classroom(cls, classroom_id: uuid.UUID, *, since: dt.datetime) -> Self:
        """Load the history from `since` on, of the classroom's own profiles and of those for every classroom."""
        return cls(
            DetectorProfile.objects.filter(
                Q(classroom=classroom_id) | Q(classroom=None),
                Q(state=ProfileState.ACTIVE) | Q(active_until__gt=since),
            )
        )

    def active_at(self, moment: dt.datetime) -> list[DetectorProfile]:
        """Return the versions that were active at `moment`, at most one for each classroom and app."""
        versions = (one.version for one in self._periods if one.since <= moment < one.until)
        return list({(one.classroom_id, one.app_name): one for one in versions}.values())

    def changes(self, since: dt.datetime, until: dt.datetime) -> list[dt.datetime]:
        """Return the moments after `since` and up to `until` at which a period began or ended, in order."""
        moments = {moment for one in self._periods for moment in (one.since, one.until)}
        return sorted(moment for moment in moments if since < moment <= until)

    def is_inferred(self, since: dt.datetime, until: dt.datetime) -> bool:
        """Return whether any of the history between the two moments was inferred."""
        return any(one.is_inferred and one.since <= until and since < one.until for one in self._periods)
