"""The coordination tables: a projection of the replicated log, which serves all reads.

The state machine makes the decisions, and `coordination.projection` alone writes them here. The exceptions
are the descriptions of lessons and projects and the payloads and results of tasks, which never enter the log
and exist only in these tables.
"""

from coordination.models.choices import (
    LIVE,
    LIVE_CLAIM,
    AttemptOutcome,
    Health,
    LessonStatus,
    Provider,
    SessionStatus,
    TaskStatus,
    Tier,
)
from coordination.models.fields import new_id
from coordination.models.history import CoordinationEvent, CoordinationEventQuerySet, ProjectionState
from coordination.models.lessons import Lesson, LessonQuerySet, Project
from coordination.models.locks import DistributedLock, DistributedLockQuerySet
from coordination.models.sessions import (
    SESSION_NAME_PATTERN,
    ClaudeSession,
    ClaudeSessionQuerySet,
    SessionAffinity,
    SessionAffinityQuerySet,
)
from coordination.models.tasks import (
    TASK_DATA_BYTES_MAX,
    DistributedTask,
    DistributedTaskQuerySet,
    FeedPosition,
    TaskAttempt,
    TaskResult,
)

__all__ = [
    "LIVE",
    "LIVE_CLAIM",
    "SESSION_NAME_PATTERN",
    "TASK_DATA_BYTES_MAX",
    "AttemptOutcome",
    "ClaudeSession",
    "ClaudeSessionQuerySet",
    "CoordinationEvent",
    "CoordinationEventQuerySet",
    "DistributedLock",
    "DistributedLockQuerySet",
    "DistributedTask",
    "DistributedTaskQuerySet",
    "FeedPosition",
    "Health",
    "Lesson",
    "LessonQuerySet",
    "LessonStatus",
    "Project",
    "ProjectionState",
    "Provider",
    "SessionAffinity",
    "SessionAffinityQuerySet",
    "SessionStatus",
    "TaskAttempt",
    "TaskResult",
    "TaskStatus",
    "Tier",
    "new_id",
]
