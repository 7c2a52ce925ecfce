"""Whether a worker would run the back-tests and shadow counts that the admin's pages are waiting for."""

from django.conf import settings

from usability.selectors.live import HALTED_AFTER
from usability.worker import ownership
from usability.worker.duties import FIRST


def why_nothing_runs() -> str:
    """Return why no worker starts back-tests and shadow counts now, or "" if one does."""
    if not settings.GAIA.frustration_detection_enabled:
        return "Detection is off"
    if not ownership.served_among([FIRST], max_lag=HALTED_AFTER):
        return "No detection worker is running"
    return ""
