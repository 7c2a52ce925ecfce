"""The database router of a process that has no DATABASE_URL."""

from typing import Any


class NoTables:
    """Keeps system checks from listing what Django's placeholder backend does not support.

    Commands such as `check` and `makemigrations` then work, and the first query says that the setting is missing.
    """

    def allow_migrate(self, db: str, app_label: str, **hints: Any) -> bool:
        """Return False: no model has a table."""
        return False
