"""dead_click: a click that has no effect.

Rule: the SDK counts a click after which nothing changes for 2.5 s, except on inputs and links. Each element
is reported once as app health. `repeated` (3) such clicks within `window_s` (120 s) also raise a weak signal
about the student, which is cleared by a completion or after `forget_s` (60 s) without another.
Source: the dead click rule of PostHog (2.5 s without a change of the page).
"""

from usability.detection.click_detector import ClickDetector
from usability.detection.kinds import MetricType


class DeadClick(ClickDetector):
    name = "dead_click"
    version = 2
    listens = frozenset({MetricType.DEAD_CLICK, MetricType.COMPLETION})
    what = "Clicked what does not answer"


DETECTOR = DeadClick()
