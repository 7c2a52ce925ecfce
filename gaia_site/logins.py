"""Django's sessions in the database (`SESSION_ENGINE`), with an outage told as one."""

from __future__ import annotations

from django.contrib.sessions.backends import db
from django.contrib.sessions.backends.base import UpdateError
from django.db import InterfaceError, OperationalError


class SessionStore(db.SessionStore):
    """Its name is part of what signs the rows: under another, everybody would be signed out."""

    def save(self, must_create: bool = False) -> None:  # noqa: FBT001, FBT002  as Django calls it
        """Django takes any failure for a row that was deleted: a 400, after the page has done its work."""
        try:
            super().save(must_create)
        except UpdateError as error:
            if isinstance(failure := error.__context__, OperationalError | InterfaceError):
                raise failure from failure.__cause__
            raise
