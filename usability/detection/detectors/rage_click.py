"""rage_click: rapid clicks on one spot.

Rule: the SDK counts three clicks within a second and at most 30 px apart, unless they select, scroll or work
a stepper. Each element is reported once as app health. `repeated` (3) such bursts within `window_s` (120 s)
also raise a weak signal about the student, which is cleared by a completion or after `forget_s` (60 s)
without another.
Source: the click rules of PostHog (3 clicks, 1 s, 30 px) and Datadog RUM (no selection, no scroll).
"""

from usability.detection.click_detector import ClickDetector
from usability.detection.kinds import MetricType


class RageClick(ClickDetector):
    name = "rage_click"
    version = 2
    listens = frozenset({MetricType.RAGE_CLICK, MetricType.COMPLETION})
    what = "Clicked one place quickly"


DETECTOR = RageClick()
