"""Django's sessions in the database (`SESSION_ENGINE`), with an outage told as one."""

from __future__ import annotations

import threading
from collections import OrderedDict
from typing import Any

from django.contrib.auth import SESSION_KEY
from django.contrib.sessions.backends import db
from django.contrib.sessions.backends.base import UpdateError
from django.db import InterfaceError, OperationalError

LOGINS_REMEMBERED = 10_000

_known: OrderedDict[str, None] = OrderedDict()
_guard = threading.Lock()


def is_known_login(session_key: str) -> bool:
    """Whether somebody was signed in under it when this process last looked, however long ago. Opens nothing."""
    return session_key in _known


class SessionStore(db.SessionStore):
    """Its name is part of what signs the rows: under another, everybody would be signed out."""

    def _validate_session_key(self, key: str | None) -> bool:
        """A cookie can spell NUL, for which PostgreSQL cannot be asked."""
        return bool(super()._validate_session_key(key)) and "\0" not in str(key)

    def load(self) -> dict[str, Any]:
        """Also notes whether somebody is signed in."""
        session_key = self.session_key  # Django drops one that has no row
        data: dict[str, Any] = super().load()
        with _guard:
            if SESSION_KEY in data:
                _known[session_key] = None
                _known.move_to_end(session_key)
            else:
                _known.pop(session_key, None)
            if len(_known) > LOGINS_REMEMBERED:
                _known.popitem(last=False)
        return data

    def save(self, must_create: bool = False) -> None:  # noqa: FBT001, FBT002  as Django calls it
        """Django takes any failure for a row that was deleted: a 400, after the page has done its work."""
        try:
            super().save(must_create)
        except UpdateError as error:
            if isinstance(failure := error.__context__, OperationalError | InterfaceError):
                raise failure from failure.__cause__
            raise
