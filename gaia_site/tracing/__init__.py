"""Optional OpenTelemetry tracing of web requests. Unless it is enabled, none of it is imported or called.

Spans contain only numbers and names from our code (a route, a table, a command). They never contain a
caller's text, or an exception's message, which might quote it.
"""

from gaia_site.api.hot import Application
from gaia_site.env import SettingError


def traced(application: Application) -> Application:
    """Wrap an HTTP application to trace its requests. Raises SettingError if the packages are not installed."""
    try:
        from gaia_site.tracing import export, server, waits  # noqa: PLC0415
    except ModuleNotFoundError as error:
        raise SettingError(
            f"OTEL_EXPORTER_OTLP_ENDPOINT is set, but {error.name} is not installed. "
            "Install requirements-tracing.txt, or leave the variable out."
        ) from error
    waits.instrument()
    return server.Traced(application, export.start())
