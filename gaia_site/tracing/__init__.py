"""Traces of web's requests, by OpenTelemetry. Nothing of this is loaded or in any call's way unless they are wanted.

A span says only what stands in our code (a route, a table, a command's name) and numbers. No text of a caller's gets
into one, nor an exception's message, which may quote it.
"""

from __future__ import annotations

from gaia_site.env import WrongSetting
from gaia_site.hot import Application


def traced(application: Application) -> Application:
    """The same HTTP application, whose requests are spans. Raises WrongSetting where the packages are missing."""
    try:
        from gaia_site.tracing import export, server, waits  # noqa: PLC0415
    except ModuleNotFoundError as error:
        raise WrongSetting(
            f"OTEL_EXPORTER_OTLP_ENDPOINT is set, but {error.name} is not installed. "
            "Install requirements-tracing.txt, or leave the variable out."
        ) from error
    waits.instrument()
    return server.Traced(application, export.start())
