"""The coordination app: sessions, tasks, locks and lessons, agreed by the replicated log."""

from django.apps import AppConfig


class CoordinationConfig(AppConfig):
    """The app's configuration. It starts no background work: loops run in management commands."""

    name = "coordination"
    verbose_name = "Coordination"

    def ready(self) -> None:
        """Register the system checks."""
        from coordination import checks  # noqa: F401, PLC0415  registration is the import's effect
