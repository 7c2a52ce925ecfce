"""The Django admin of the usability half. Rosters and settings are editable; measured data is read-only."""

from usability.admin import apps, backtests, bookkeeping, detected, profiles, reported, roster, xapi

__all__ = ["apps", "backtests", "bookkeeping", "detected", "profiles", "reported", "roster", "xapi"]
