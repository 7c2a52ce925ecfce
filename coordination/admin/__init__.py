"""The Django admin for coordination: read-only views of the projection, with actions that call services."""

from coordination.admin import cluster, lessons, locks, sessions, tasks

__all__ = ["cluster", "lessons", "locks", "sessions", "tasks"]
