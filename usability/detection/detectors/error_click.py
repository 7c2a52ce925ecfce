"""error_click: a click that causes an error.

Rule: the SDK counts a click followed by a script error within 100 ms. Each element is reported once as app
health. `repeated` (3) such clicks within `window_s` (120 s) also raise a weak signal about the student, which
is cleared by a completion or after `forget_s` (60 s) without another.
Source: the error click rule of Datadog RUM (an error at most 100 ms after the action).
"""

from usability.detection.click_detector import ClickDetector
from usability.detection.kinds import MetricType


class ErrorClick(ClickDetector):
    name = "error_click"
    version = 2
    listens = frozenset({MetricType.ERROR_CLICK, MetricType.COMPLETION})
    what = "Clicked and the app reported an error"


DETECTOR = ErrorClick()
