"""The enumerations of coordination, shared by the models, the API and the machine."""

from enum import StrEnum


class Tier(StrEnum):
    """What kind of work a session is for."""

    HIGH_LEVEL = "high_level"
    MANAGER = "manager"
    WORKER = "worker"


class Provider(StrEnum):
    """The provider of the model that a session runs."""

    CLAUDE = "claude"
    CODEX = "codex"
    OLLAMA = "ollama"
    OPENAI = "openai"
    GEMINI = "gemini"


class SessionStatus(StrEnum):
    """A session's status. Idle and busy follow from its claims; the others from commands or a lost lease."""

    IDLE = "idle"
    BUSY = "busy"
    PAUSED = "paused"
    DRAINING = "draining"
    FAILED = "failed"
    OFFLINE = "offline"


WORKING = frozenset({SessionStatus.IDLE, SessionStatus.BUSY})


class Health(StrEnum):
    """How regularly a session's heartbeats arrive."""

    HEALTHY = "healthy"
    DEGRADED = "degraded"
    UNHEALTHY = "unhealthy"


class TaskStatus(StrEnum):
    """Pending, claimed (assigned, in_progress), or final."""

    PENDING = "pending"
    ASSIGNED = "assigned"
    IN_PROGRESS = "in_progress"
    COMPLETED = "completed"
    FAILED = "failed"
    CANCELLED = "cancelled"

    @property
    def is_final(self) -> bool:
        """Whether the task has completed, failed or been cancelled."""
        return self in FINAL

    @property
    def is_claimed(self) -> bool:
        """Whether a session holds the task."""
        return self in CLAIMED


FINAL = frozenset({TaskStatus.COMPLETED, TaskStatus.FAILED, TaskStatus.CANCELLED})
CLAIMED = frozenset({TaskStatus.ASSIGNED, TaskStatus.IN_PROGRESS})


class LessonStatus(StrEnum):
    """A lesson's status. Archived is set by a command; the others follow from the lesson's tasks."""

    PENDING = "pending"
    IN_PROGRESS = "in_progress"
    COMPLETED = "completed"
    ARCHIVED = "archived"


class DependencyPolicy(StrEnum):
    """What a failed or cancelled dependency does to a task that waits for it."""

    FAIL = "fail"
    RELEASE = "release"


class AttemptOutcome(StrEnum):
    """How one claim of a task ended."""

    COMPLETED = "completed"
    FAILED = "failed"
    EXPIRED = "expired"  # the claim expired while its session was alive
    SESSION_LOST = "session_lost"  # the session's lease expired, or the session was failed
    HANDED_BACK = "handed_back"  # the session deregistered
    CANCELLED = "cancelled"
    NONE = ""  # no attempt was running


class DirectiveKind(StrEnum):
    """What a heartbeat's answer can tell a session to do."""

    DRAIN = "drain"
    PAUSE = "pause"
    RESUME = "resume"
    CANCEL_TASK = "cancel_task"
    ASSIGNED = "assigned"


class RejectionCode(StrEnum):
    """Why a rule rejected a command. The first seven are also problem types of the HTTP API."""

    VALIDATION = "validation-error"
    NOT_FOUND = "not-found"
    CONFLICT = "conflict"
    LEASE_EXPIRED = "lease-expired"
    STALE_TOKEN = "stale-token"  # noqa: S105  a code, not a secret
    OVERLOADED = "overloaded"
    PERMISSION = "permission-denied"
    UNKNOWN_DEPENDENCY = "unknown-dependency"
    DEPENDENCY_CYCLE = "dependency-cycle"
    UNDECODABLE = "undecodable"
