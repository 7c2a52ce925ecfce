"""The usability models: the roster, what apps report, what was detected and what teachers did.

Apps know a student only by a pseudonym, `student_id`. The name is stored in `Student.display_name` and
nowhere else. Every relation states its delete behaviour, every state column has a check constraint, and every
query of the portal, the admin or the API has an index.
"""

from usability.models.bookkeeping import DetectionWorker, RoomCheckpoint, StreamPartition, StudentAccess
from usability.models.detected import (
    HELP_RUNS_OUT,
    AlertStep,
    ClassroomMetricsSnapshot,
    FrustrationEvent,
    HelpRequest,
    Intervention,
    TeacherDashboardAlert,
    UnhelpedMoment,
)
from usability.models.fields import ID_PATTERN, valid_id
from usability.models.profiles import BackTest, DetectorProfile, ShadowCount
from usability.models.reported import (
    App,
    AppHealthCount,
    IngestBatch,
    MetricHour,
    MetricHoursMark,
    SatisfactionRating,
    UsabilityMetric,
)
from usability.models.roster import SEAT_PATTERN, Classroom, ClassroomTeacher, Enrollment, School, Student
from usability.xapi import models as xapi_models  # noqa: F401  Django finds its tables through this module

__all__ = [
    "HELP_RUNS_OUT",
    "ID_PATTERN",
    "SEAT_PATTERN",
    "AlertStep",
    "App",
    "AppHealthCount",
    "BackTest",
    "Classroom",
    "ClassroomMetricsSnapshot",
    "ClassroomTeacher",
    "DetectionWorker",
    "DetectorProfile",
    "Enrollment",
    "FrustrationEvent",
    "HelpRequest",
    "IngestBatch",
    "Intervention",
    "MetricHour",
    "MetricHoursMark",
    "RoomCheckpoint",
    "SatisfactionRating",
    "School",
    "ShadowCount",
    "StreamPartition",
    "Student",
    "StudentAccess",
    "TeacherDashboardAlert",
    "UnhelpedMoment",
    "UsabilityMetric",
    "valid_id",
]
