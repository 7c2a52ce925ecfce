"""System checks of the site."""

from typing import Any

from django.conf import settings
from django.core.checks import CheckMessage, Tags, Warning, register  # noqa: A004  Django's own name


@register(Tags.security, deploy=True)
def check_second_factor(app_configs: Any, **kwargs: Any) -> list[CheckMessage]:
    """Warn if staff can reach every student's data with a password alone."""
    if settings.GAIA.staff_second_factor:
        return []
    hint = "Set STAFF_SECOND_FACTOR=true."
    return [Warning("Staff may sign in by a password alone.", hint=hint, id="gaia_site.W001")]
