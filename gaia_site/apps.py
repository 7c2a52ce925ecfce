"""The site itself as an application: API keys, second factors, idempotency records, the API's documentation page."""

from __future__ import annotations

from django.apps import AppConfig


class SiteConfig(AppConfig):
    """No work at start-up; models and templates only."""

    name = "gaia_site"
    label = "gaia_site"
    verbose_name = "Access"
    default_auto_field = "django.db.models.BigAutoField"

    def ready(self) -> None:
        """Register the system checks."""
        from gaia_site import checks  # noqa: F401, PLC0415  registration is the import's effect
