"""The write operations of coordination. Every change to its state goes through one of these.

A service takes plain arguments, submits commands to the log, and returns either the log's answer, with its
`revision`, or a row. It raises the exceptions in `coordination.errors`:

- RejectedError: a rule rejected the command.
- InvalidError: an argument is invalid.
- NotFound: the object does not exist.
- NotAvailable: the command was not applied.
- OutcomeUnknown: the command may have been applied. Retry with the same `request_id`.

`by` is the `access.Caller` on whose behalf the service acts. A command on another user's session or claim is
rejected as if its token were wrong.
"""

from coordination.services.affinities import (
    delete_affinity,
    mark_affinity_used,
    set_affinity,
    update_affinity,
)
from coordination.services.claims import ClaimedTask, ClaimedTasks, claim, claim_async, renew, start
from coordination.services.cluster import (
    ClusterMember,
    ClusterStatus,
    add_member,
    cluster_status,
    explain_task,
    remove_member,
    status_after_change,
    take_over_database,
    take_snapshot,
    transfer_leadership,
)
from coordination.services.enqueueing import Enqueued, NewTask, enqueue, enqueue_async, enqueue_many
from coordination.services.lessons import (
    archive_lesson,
    checked_lesson_changes,
    create_lesson,
    delete_lesson,
    update_lesson,
)
from coordination.services.locks import (
    HeldLock,
    acquire_lock,
    acquire_lock_async,
    force_release_lock,
    release_lock,
    renew_lock,
)
from coordination.services.results import (
    Completion,
    complete,
    complete_async,
    complete_many,
    complete_many_async,
    fail,
)
from coordination.services.sessions import (
    Heartbeat,
    HeartbeatDone,
    NewSession,
    Progress,
    Released,
    SessionGrant,
    deregister_session,
    fail_session,
    fail_sessions,
    record_heartbeat,
    record_heartbeats,
    record_heartbeats_async,
    register_session,
    register_session_async,
    register_sessions,
    requeue_session_tasks,
    set_session_health,
    set_session_status,
    update_session,
)
from coordination.services.tasks import (
    TaskChange,
    cancel,
    cancel_many,
    delete_task,
    retry,
    retry_many,
    update_task,
)

__all__ = [
    "ClaimedTask",
    "ClaimedTasks",
    "ClusterMember",
    "ClusterStatus",
    "Completion",
    "Enqueued",
    "Heartbeat",
    "HeartbeatDone",
    "HeldLock",
    "NewSession",
    "NewTask",
    "Progress",
    "Released",
    "SessionGrant",
    "TaskChange",
    "acquire_lock",
    "acquire_lock_async",
    "add_member",
    "archive_lesson",
    "cancel",
    "cancel_many",
    "checked_lesson_changes",
    "claim",
    "claim_async",
    "cluster_status",
    "complete",
    "complete_async",
    "complete_many",
    "complete_many_async",
    "create_lesson",
    "delete_affinity",
    "delete_lesson",
    "delete_task",
    "deregister_session",
    "enqueue",
    "enqueue_async",
    "enqueue_many",
    "explain_task",
    "fail",
    "fail_session",
    "fail_sessions",
    "force_release_lock",
    "mark_affinity_used",
    "record_heartbeat",
    "record_heartbeats",
    "record_heartbeats_async",
    "register_session",
    "register_session_async",
    "register_sessions",
    "release_lock",
    "remove_member",
    "renew",
    "renew_lock",
    "requeue_session_tasks",
    "retry",
    "retry_many",
    "set_affinity",
    "set_session_health",
    "set_session_status",
    "start",
    "status_after_change",
    "take_over_database",
    "take_snapshot",
    "transfer_leadership",
    "update_affinity",
    "update_lesson",
    "update_session",
    "update_task",
]
