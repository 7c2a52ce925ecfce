"""The site's own Django app: API keys, second factors, idempotency records and the API documentation page."""

from django.apps import AppConfig
from django.contrib.admin import apps as admin_apps
from django.contrib.postgres.signals import register_type_handlers
from django.db.backends.signals import connection_created


class SiteConfig(AppConfig):
    """The site's app, which provides models, templates and system checks."""

    name = "gaia_site"
    label = "gaia_site"
    verbose_name = "Access"

    def ready(self) -> None:
        """Register the system checks, and keep new connections from running queries of their own."""
        from gaia_site import checks  # noqa: F401, PLC0415  importing registers them

        # Array fields require django.contrib.postgres, whose receiver looks up hstore and citext. We use neither.
        connection_created.disconnect(register_type_handlers)


class AdminConfig(admin_apps.SimpleAdminConfig):
    """Django's admin, using our `AdminSite`."""

    default = False  # `SiteConfig` is this module's default
    default_site = "gaia_site.admin_site.site.AdminSite"
