"""The access log: who has looked at which student. The law or parents may require this record."""

import datetime as dt
from collections.abc import Iterable
from typing import Any

from django.utils import timezone

from gaia_site.keys import Principal
from usability.access import person
from usability.models import StudentAccess

VISIT = dt.timedelta(hours=1)
"""For this long after a page is opened, refreshing a part of it is not logged as another access."""


def log_access(who: Any, *, student_id: str, action: str) -> None:
    """Log that the caller has viewed or acted on a student's records. Entries are never changed."""
    log_accesses(who, student_ids=[student_id], action=action)


def log_continued_access(who: Any, *, student_id: str, action: str) -> None:
    """Log an access, unless this user's same `action` on the student was logged within the last `VISIT`."""
    recent = StudentAccess.objects.filter(student_id=student_id, at__gt=timezone.now() - VISIT)
    if not recent.filter(user=person(who), action=action).exists():
        log_access(who, student_id=student_id, action=action)


def log_accesses(who: Any, *, student_ids: Iterable[str], action: str) -> None:
    """Log one access for each of several students, such as those in a list."""
    key_name = who.name if isinstance(who, Principal) and who.kind == "key" else ""
    user = person(who)
    StudentAccess.objects.bulk_create(
        StudentAccess(user=user, key_name=key_name, student_id=student_id, action=action)
        for student_id in sorted(set(student_ids))
    )
