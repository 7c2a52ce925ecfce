"""The site itself as an application: API keys, second factors, idempotency records, the API's documentation page."""

from __future__ import annotations

from django.apps import AppConfig
from django.contrib.admin import apps as admin_apps


class SiteConfig(AppConfig):
    """No work at start-up; models and templates only."""

    name = "gaia_site"
    label = "gaia_site"
    verbose_name = "Access"
    default_auto_field = "django.db.models.BigAutoField"

    def ready(self) -> None:
        """Register the system checks."""
        from gaia_site import checks  # noqa: F401, PLC0415  registration is the import's effect


class AdminConfig(admin_apps.SimpleAdminConfig):
    """Django's admin with our site."""

    default = False  # this module's own application is the one above
    default_site = "gaia_site.admin_site.AdminSite"
