"""System checks of the site."""

from typing import Any

from django.conf import settings
from django.core.checks import CheckMessage, Tags, Warning, register  # noqa: A004  Django's own name
from django.core.exceptions import ImproperlyConfigured


@register(Tags.database)
def check_database_is_set(app_configs: Any, databases: Any = None, **kwargs: Any) -> list[CheckMessage]:
    """Raise what a query would raise if a command such as `migrate` checks a database and none is configured.

    Django would otherwise check the models against its placeholder backend, and list what that does not support.
    """
    if databases and not settings.GAIA.database_url:
        raise ImproperlyConfigured("settings.DATABASES is empty, because DATABASE_URL is not set.")
    return []


@register(Tags.security, deploy=True)
def check_second_factor(app_configs: Any, **kwargs: Any) -> list[CheckMessage]:
    """Warn if staff can reach every student's data with a password alone."""
    if settings.GAIA.staff_second_factor:
        return []
    hint = "Set STAFF_SECOND_FACTOR=true."
    return [Warning("Staff may sign in by a password alone.", hint=hint, id="gaia_site.W001")]
