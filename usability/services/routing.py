"""Choosing the classroom for an alert or event that names none, by the same rule as ingest."""

from usability.ingest.roster import Roster, look_up
from usability.models import Classroom


def classroom_of(student_id: str, app_name: str = "") -> Classroom | None:
    """Return the classroom in which the student's activity in the app counts now, or None."""
    classroom_id = Roster(look_up({student_id: app_name})).classroom_of(student_id, app_name)
    return None if classroom_id is None else Classroom.objects.filter(pk=classroom_id).first()
