"""The forms of the class settings page."""

from typing import Any

from django import forms
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from usability.detection.kinds import SignalFamily
from usability.detection.registry import DETECTORS
from usability.policies import SHORTEST_INTERVAL_S
from usability.portal import words
from usability.selectors.settings import ClassSettings
from usability.services import SubmittedSettings

# Signal families that a teacher cannot turn off. Help requests always get through, and the others raise no
# signal about a struggling student.
NOT_OFFERED = {SignalFamily.HELP, SignalFamily.RECOVERY, SignalFamily.APP_HEALTH, SignalFamily.RATING}
# The page can only turn detectors off. A detector that is disabled by default is for an admin to enable.
OFFERED = tuple(
    detector.name
    for detector in DETECTORS
    if detector.family not in NOT_OFFERED and detector.Params().enabled
)
DAYS = (
    (1, gettext_lazy("Monday")),
    (2, gettext_lazy("Tuesday")),
    (3, gettext_lazy("Wednesday")),
    (4, gettext_lazy("Thursday")),
    (5, gettext_lazy("Friday")),
    (6, gettext_lazy("Saturday")),
    (7, gettext_lazy("Sunday")),
)
PER_MINUTES = ((5, gettext_lazy("5 min")), (10, gettext_lazy("10 min")), (20, gettext_lazy("20 min")))
CUSTOM = "custom"
WRONG_NUMBER = ("invalid", "required", "min_value", "max_value")
CLOCK = r"^([01]\d|2[0-3]):[0-5]\d$"


class BudgetForm(forms.Form):
    """The alert budget: how often signals may interrupt."""

    alerts = forms.FloatField(
        min_value=0,
        max_value=20,
        error_messages=dict.fromkeys(WRONG_NUMBER, gettext_lazy("Enter a number from 0 to 20.")),
    )
    per_minutes = forms.TypedChoiceField(choices=PER_MINUTES, coerce=int)
    burst = forms.IntegerField(
        min_value=0,
        max_value=20,
        error_messages=dict.fromkeys(WRONG_NUMBER, gettext_lazy("Enter a whole number from 0 to 20.")),
    )


class RulesForm(BudgetForm):
    """The budget, signals and quiet hours. `version` is the settings version that the page was rendered from."""

    version = forms.IntegerField(min_value=0, widget=forms.HiddenInput)
    preset = forms.ChoiceField()
    detectors = forms.MultipleChoiceField(required=False)
    quiet = forms.BooleanField(required=False)
    quiet_from = forms.RegexField(
        CLOCK, required=False, error_messages={"invalid": gettext_lazy("Enter a time such as 15:30.")}
    )
    quiet_until = forms.RegexField(
        CLOCK, required=False, error_messages={"invalid": gettext_lazy("Enter a time such as 07:45.")}
    )
    days = forms.TypedMultipleChoiceField(choices=DAYS, coerce=int, required=False)

    def __init__(self, *args: Any, settings: ClassSettings, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.settings = settings
        names = [*words.PRESETS, CUSTOM] if settings.preset == CUSTOM else [*words.PRESETS]
        self.fields["preset"].choices = [(name, name) for name in names]
        self.fields["detectors"].choices = [(name, words.detector(name)) for name in OFFERED]

    def clean(self) -> dict[str, Any]:
        """Check that quiet hours have both times and a day, and that the budget is at most one alert per 30 s."""
        data = super().clean() or self.cleaned_data
        if data.get("alerts", 0) * SHORTEST_INTERVAL_S > data.get("per_minutes", 10) * 60:
            self.add_error("alerts", _("The limit is 20 alerts in 10 min."))
        if data.get("quiet"):
            for name in ("quiet_from", "quiet_until"):
                if name not in self.errors and not data.get(name):
                    self.add_error(name, _("Enter a time such as 15:30."))
            if not data.get("days"):
                self.add_error("days", _("Choose at least one day."))
        return data

    def to_settings(self) -> SubmittedSettings:
        """Return the settings that a valid form asks for."""
        data = self.cleaned_data
        quiet = {"days": data["days"], "from": data["quiet_from"], "until": data["quiet_until"]}
        # The page edits only the first period of quiet hours, so keep any others that an admin has added. A
        # period stored without days applies on every day.
        others = tuple(
            {**period, "days": period.get("days") or range(1, 8)} for period in self.settings.quiet_hours[1:]
        )
        # The form shows the budget rounded, so keep the exact value unless the teacher has edited it.
        is_as_shown = data["alerts"] == float(initial_data(self.settings)["alerts"])
        return SubmittedSettings(
            alerts=self.settings.alerts_per_10_min if is_as_shown else data["alerts"],
            per_minutes=data["per_minutes"],
            burst=data["burst"],
            preset=None if data["preset"] == CUSTOM else data["preset"],
            off=frozenset(OFFERED) - set(data["detectors"]),
            quiet_hours=((quiet, *others) if data["quiet"] else others),
        )


def initial_data(settings: ClassSettings) -> dict[str, Any]:
    """Return the initial data of a `RulesForm`."""
    first = settings.quiet_hours[0] if settings.quiet_hours else None
    return {
        "alerts": f"{settings.alerts_per_10_min:g}",
        "per_minutes": 10,
        "burst": settings.alert_burst,
        "version": settings.active_version,
        "preset": settings.preset,
        "detectors": [name for name in OFFERED if name not in settings.off],
        "quiet": first is not None,
        "quiet_from": first["from"] if first else "15:30",
        "quiet_until": first["until"] if first else "07:45",
        "days": list(first.get("days") or range(1, 8)) if first else [1, 2, 3, 4, 5],
    }
