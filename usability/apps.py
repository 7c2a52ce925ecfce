"""Django app configuration."""

from django.apps import AppConfig


class UsabilityConfig(AppConfig):
    """The `usability` app: metrics ingest, struggle detection and the teacher dashboard."""

    name = "usability"
    verbose_name = "Usability"
