"""Day first and a 24-hour clock, as on the other pages. Seconds are shown because a lease lasts only 30 s."""

DATE_FORMAT = "j M Y"
TIME_FORMAT = "H:i"
DATETIME_FORMAT = "j M Y H:i:s"
