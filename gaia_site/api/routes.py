"""The registry of fast-path routes (see `gaia_site.api.hot`)."""

from coordination.api import hot as coordination
from gaia_site.api.hot import Route
from usability.api import hot as usability


def hot_routes() -> tuple[Route, ...]:
    """Return the routes of both halves. A disabled part has none."""
    return (*coordination.routes(), *usability.routes())
