"""As on the other pages: the day first, 24 hours. With seconds, for a lease lasts thirty."""

DATE_FORMAT = "j M Y"
TIME_FORMAT = "H:i"
DATETIME_FORMAT = "j M Y H:i:s"
