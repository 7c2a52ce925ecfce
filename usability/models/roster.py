"""The roster: schools, classrooms, their students and their teachers."""

from datetime import datetime

from django.core.validators import RegexValidator
from django.db import models
from django.db.models import Q

from usability import querysets
from usability.kinds import TeacherRole
from usability.models.fields import ID_PATTERN_SQL, USER, Stamped, one_of, valid_id

SEAT_PATTERN = r"^[A-Z]{1,2}[1-9][0-9]?\Z"
SEAT_PATTERN_SQL = r"^([A-Z]{1,2}[1-9][0-9]?)?$"
valid_seat = RegexValidator(SEAT_PATTERN, "A seat is a column letter and a row number, such as C2.")


class School(Stamped):
    """A school, whose time zone defines the days and quiet hours of its classrooms."""

    name = models.CharField(max_length=200)
    time_zone = models.CharField(
        max_length=64,
        default="UTC",
        help_text=(
            "An IANA time zone name, such as Europe/London. It defines the school's days and quiet hours."
        ),
    )
    sourced_id = models.CharField(
        max_length=255,
        null=True,
        blank=True,
        unique=True,
        help_text="The school's sourcedId in OneRoster (orgs.csv). Empty if no roster has listed it.",
    )

    class Meta:
        ordering = ["name", "id"]

    def __str__(self) -> str:
        return self.name


class Classroom(Stamped):
    """A class of students. `alert_seq` is the counter that numbers the changes to its alerts."""

    school = models.ForeignKey(School, on_delete=models.PROTECT, related_name="classrooms")
    name = models.CharField(max_length=200)
    subject = models.CharField(max_length=100, blank=True, default="")
    sourced_id = models.CharField(
        max_length=255,
        null=True,
        blank=True,
        unique=True,
        help_text="The class's sourcedId in OneRoster (classes.csv). Empty if no roster has listed it.",
    )
    term_ids = models.TextField(
        default="",
        db_default="",
        editable=False,
        help_text="The sourcedIds of the class's terms, sorted and separated by commas.",
    )
    starts_on = models.DateField(
        null=True,
        editable=False,
        help_text="The first day of the class's first term, if a roster has given it.",
    )
    app_names = models.JSONField(
        default=list,
        blank=True,
        help_text=(
            "The apps that this class uses. Outside a lesson, the metrics of a pupil in several classes "
            "count in the class that lists the app."
        ),
    )
    alert_seq = models.BigIntegerField(
        default=0,
        editable=False,
        help_text="The last sequence number given to a change in this class or its alerts.",
    )
    paused_until = models.DateTimeField(
        null=True,
        blank=True,
        help_text=(
            "Until this time, only help requests interrupt the teacher; other alerts are just listed. Empty "
            "if no pause is set."
        ),
    )
    lesson_begun_at = models.DateTimeField(
        null=True,
        blank=True,
        help_text=(
            "When the latest lesson began, or empty if none has. During a lesson, the pupils' activity "
            "counts in this class rather than in their other classes."
        ),
    )
    lesson_ends_at = models.DateTimeField(null=True, blank=True)
    is_archived = models.BooleanField(default=False)

    objects = querysets.ClassroomQuerySet.as_manager()

    class Meta:
        ordering = ["name", "id"]
        indexes = [models.Index(fields=["lesson_ends_at"], name="classroom_by_lesson_end")]
        constraints = [
            models.CheckConstraint(condition=Q(alert_seq__gte=0), name="classroom_alert_seq_not_negative"),
        ]

    def __str__(self) -> str:
        return self.name

    def lesson_until(self, now: datetime) -> datetime | None:
        """Return when the lesson that a teacher started will end, or None if none is running at `now`."""
        begun_at, ends_at = self.lesson_begun_at, self.lesson_ends_at
        return ends_at if begun_at and ends_at and begun_at <= now < ends_at else None


class Student(Stamped):
    """A student. Apps, metrics and logs use only the pseudonym, `student_id`."""

    student_id = models.CharField(max_length=50, unique=True, validators=[valid_id])
    display_name = models.CharField(max_length=200, blank=True, default="")
    school = models.ForeignKey(
        School, null=True, blank=True, on_delete=models.SET_NULL, related_name="students"
    )
    sourced_id = models.CharField(  # noqa: DJ001  nullable like the other roster ids
        max_length=255,
        null=True,
        blank=True,
        help_text="The pupil's sourcedId in OneRoster (users.csv). Empty if no roster has listed the pupil.",
    )
    first_seen_app = models.CharField(
        max_length=50,
        blank=True,
        default="",
        help_text=(
            "The app that reported this pupil before they were on any roster. Empty if the pupil was added "
            "in another way."
        ),
    )

    objects = querysets.StudentQuerySet.as_manager()

    class Meta:
        verbose_name = "pupil"
        ordering = ["student_id"]
        indexes = [models.Index(fields=["school", "student_id"], name="student_of_school")]
        constraints = [
            models.CheckConstraint(condition=Q(student_id__regex=ID_PATTERN_SQL), name="student_id_is_an_id"),
            # A partial unique index cannot be the target of a foreign key, so PostgreSQL takes a weaker row
            # lock to update the column. An import that sets it therefore does not block writers of rows that
            # reference the student.
            models.UniqueConstraint(
                fields=["sourced_id"], condition=Q(sourced_id__isnull=False), name="student_of_roster_once"
            ),
        ]

    def __str__(self) -> str:
        return self.display_name or self.student_id


class Enrollment(Stamped):
    """A student's membership of a classroom, with their seat. It has ended once `ended_on` is set."""

    student = models.ForeignKey(
        Student,
        verbose_name="pupil",
        to_field="student_id",
        on_delete=models.CASCADE,
        related_name="enrollments",
    )
    classroom = models.ForeignKey(Classroom, on_delete=models.CASCADE, related_name="enrollments")
    seat = models.CharField(max_length=4, blank=True, default="", validators=[valid_seat])
    sourced_id = models.CharField(
        max_length=255,
        null=True,
        blank=True,
        unique=True,
        help_text=(
            "The enrollment's sourcedId in OneRoster (enrollments.csv). Empty if no roster has listed it."
        ),
    )
    snoozed_until = models.DateTimeField(
        null=True,
        blank=True,
        help_text=(
            "Until this time, only help requests and critical alerts about this pupil interrupt the "
            "teacher. Empty if no snooze is set."
        ),
    )
    helped_at = models.DateTimeField(
        null=True,
        blank=True,
        help_text="When a teacher last noted helping this pupil without an alert. Empty if none has.",
    )
    ended_on = models.DateField(null=True, blank=True)

    objects = querysets.EnrollmentQuerySet.as_manager()

    class Meta:
        constraints = [
            models.UniqueConstraint(
                fields=["classroom", "student"], condition=Q(ended_on__isnull=True), name="enrolled_once"
            ),
            models.UniqueConstraint(
                fields=["classroom", "seat"],
                condition=Q(ended_on__isnull=True) & ~Q(seat=""),
                name="seat_taken_once",
            ),
            models.CheckConstraint(condition=Q(seat__regex=SEAT_PATTERN_SQL), name="seat_is_a_place"),
        ]

    def __str__(self) -> str:
        return f"{self.student_id} in {self.classroom_id}"


class ClassroomTeacher(Stamped):
    """A teacher's assignment to a classroom, which grants access to it."""

    Role = TeacherRole

    classroom = models.ForeignKey(Classroom, on_delete=models.CASCADE, related_name="teachers")
    user = models.ForeignKey(USER, on_delete=models.CASCADE, related_name="taught_classrooms")
    role = models.CharField(max_length=20, choices=Role.choices, default=Role.LEAD)
    sourced_id = models.CharField(  # noqa: DJ001
        max_length=255,
        null=True,
        blank=True,
        help_text=(
            "The sourcedId of the teacher's enrollment in OneRoster (enrollments.csv). Empty if no roster "
            "has listed it."
        ),
    )
    user_sourced_id = models.CharField(  # noqa: DJ001
        max_length=255,
        null=True,
        blank=True,
        help_text=(
            "The teacher's sourcedId in OneRoster (users.csv). Empty if no roster has listed this assignment."
        ),
    )

    class Meta:
        constraints = [
            models.UniqueConstraint(fields=["classroom", "user"], name="teaches_once"),
            one_of("role", TeacherRole, "classroom_teacher_role_known"),
        ]

    def __str__(self) -> str:
        return f"{self.user} of {self.classroom}"
