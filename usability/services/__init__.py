"""The write operations behind the usability half's API, portal and admin.

Conventions shared by the services:

- `who` is a signed-in `User` or an API `Principal` (`gaia_site.keys`). It determines which objects are
  visible; somebody else's object raises `NotFound`.
- `now` is an aware datetime and defaults to the current time.
- A service runs in one transaction unless it says otherwise. Each change to an alert takes the next `seq` of
  its classroom and is pushed to dashboards after the commit.
- Errors are the exceptions in `usability.errors`.
"""

from usability.services.access_log import log_access, log_accesses, log_continued_access
from usability.services.alerts import (
    acknowledge_alert,
    dismiss_alert,
    expire_alerts,
    helped,
    on_my_way,
    raise_alert,
    record_intervention,
    resolve_alert,
    snooze_alert,
    step_with_each,
    take_tap,
    undo,
)
from usability.services.class_settings import (
    SubmittedSettings,
    begin_lesson,
    end_lesson,
    free_seats,
    note_help,
    pause_class,
    resume_class,
    save_settings,
    set_seats,
)
from usability.services.events import acknowledge_event, record_event, resolve_event
from usability.services.metrics import record_metrics
from usability.services.pupil_data import erase_pupil, export_name, export_pupil
from usability.services.ratings import issue_session_token, record_rating
from usability.snapshots import take_snapshot

__all__ = [
    "SubmittedSettings",
    "acknowledge_alert",
    "acknowledge_event",
    "begin_lesson",
    "dismiss_alert",
    "end_lesson",
    "erase_pupil",
    "expire_alerts",
    "export_name",
    "export_pupil",
    "free_seats",
    "helped",
    "issue_session_token",
    "log_access",
    "log_accesses",
    "log_continued_access",
    "note_help",
    "on_my_way",
    "pause_class",
    "raise_alert",
    "record_event",
    "record_intervention",
    "record_metrics",
    "record_rating",
    "resolve_alert",
    "resolve_event",
    "resume_class",
    "save_settings",
    "set_seats",
    "snooze_alert",
    "step_with_each",
    "take_snapshot",
    "take_tap",
    "undo",
]
