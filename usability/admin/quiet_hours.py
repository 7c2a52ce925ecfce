"""A form field for a profile's quiet hours, with one line per period: start, end and days."""

from itertools import zip_longest
from typing import Any

from django import forms
from django.template.loader import render_to_string
from django.utils.dates import WEEKDAYS_ABBR
from django.utils.safestring import SafeString

from usability.services.class_settings import CLOCK

DAYS = {day + 1: name for day, name in WEEKDAYS_ABBR.items()}
EMPTY_LINE = {"from": "", "until": "", "days": [1, 2, 3, 4, 5]}
EMPTY_LINES = 3

type Periods = list[dict[str, Any]]


class QuietHoursWidget(forms.Widget):
    """Shows the existing periods, followed by empty lines for new ones."""

    use_fieldset = True

    def render(self, name: str, value: Periods | None, *args: Any, **kwargs: Any) -> SafeString:
        """Render with the project's template engine, because the form renderer cannot find this template."""
        lines = [*(value or ()), *[EMPTY_LINE] * EMPTY_LINES]
        return render_to_string(
            "admin/usability/_quiet_hours.html", {"name": name, "lines": lines, "days": DAYS}
        )

    def value_from_datadict(self, data: Any, files: Any, name: str) -> Periods:
        """Return the lines in which at least one time was entered."""
        times = zip_longest(data.getlist(f"{name}_from"), data.getlist(f"{name}_until"), fillvalue="")
        return [
            {"days": [day for day in DAYS if f"{name}_{line}_{day}" in data], "from": start, "until": end}
            for line, (start, end) in enumerate(times, 1)
            if start or end
        ]


class QuietHoursField(forms.Field):
    """A field whose value has the format of `DetectorProfile.quiet_hours`."""

    widget = QuietHoursWidget

    def validate(self, value: Periods) -> None:
        """Require two valid times and at least one day on each line."""
        for line, period in enumerate(value, 1):
            if not (CLOCK.fullmatch(period["from"]) and CLOCK.fullmatch(period["until"])):
                raise forms.ValidationError(f"Line {line} needs two times, such as 12:00 and 13:00.")
            if not period["days"]:
                raise forms.ValidationError(f"Line {line} needs at least one day.")
