"""URLs of the coordination API. Session names and lock keys may contain slashes."""

from __future__ import annotations

from coordination.api import (
    affinities,
    claims,
    cluster,
    events,
    explanations,
    heartbeats,
    lessons,
    locks,
    sessions,
    tasks,
)
from gaia_site.api.addresses import address

urlpatterns = [
    address("sessions", sessions.Sessions),
    address("sessions/<path:name>/heartbeat", heartbeats.Heartbeat),
    address("sessions/<path:name>/pause", sessions.Pause),
    address("sessions/<path:name>/resume", sessions.Resume),
    address("sessions/<path:name>/drain", sessions.Drain),
    address("sessions/<path:name>/fail", sessions.Fail),
    address("sessions/<path:name>", sessions.Session),
    address("heartbeats", heartbeats.Heartbeats),
    address("lessons", lessons.Lessons),
    address("lessons/<uuid:lesson_id>", lessons.OneLesson),
    address("lessons/<uuid:lesson_id>/progress", lessons.Progress),
    address("tasks", tasks.Tasks),
    address("tasks/claim", claims.Claim),
    address("tasks/complete", claims.Completions),
    address("tasks/<uuid:task_id>", tasks.Task),
    address("tasks/<uuid:task_id>/start", claims.Start),
    address("tasks/<uuid:task_id>/renew", claims.Renew),
    address("tasks/<uuid:task_id>/complete", claims.Complete),
    address("tasks/<uuid:task_id>/fail", claims.Fail),
    address("tasks/<uuid:task_id>/cancel", tasks.Cancel),
    address("tasks/<uuid:task_id>/retry", tasks.Retry),
    address("tasks/<uuid:task_id>/explain", explanations.Explain),
    address("locks", locks.Locks),
    address("locks/<path:key>/acquire", locks.Acquire),
    address("locks/<path:key>/renew", locks.Renew),
    address("locks/<path:key>/release", locks.Release),
    address("locks/<path:key>", locks.Lock),
    address("affinities", affinities.Affinities),
    address("affinities/<uuid:affinity_id>", affinities.Affinity),
    address("cluster", cluster.Cluster),
    address("cluster/members", cluster.Members),
    address("cluster/members/<str:node_id>", cluster.Member),
    address("cluster/transfer-leadership", cluster.Transfer),
    address("events", events.Events),
]
