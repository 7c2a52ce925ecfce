"""Django's database session backend (`SESSION_ENGINE`), changed to report a database outage as such."""

import threading
from collections import OrderedDict
from typing import Any

from django.contrib.auth import SESSION_KEY
from django.contrib.sessions.backends import db
from django.contrib.sessions.backends.base import UpdateError
from django.db import InterfaceError, OperationalError
from django.db.models import QuerySet
from django.utils import timezone

from gaia_site.database.compiled import Parameter, compiled_once

LOGINS_REMEMBERED = 10_000
KEY_LENGTH_MAX = 40  # that of the column

_known: OrderedDict[str, None] = OrderedDict()
_guard = threading.Lock()


def is_known_login(session_key: str) -> bool:
    """Return whether this session was signed in when last loaded, however long ago. Never use it to grant access."""
    return session_key in _known


@compiled_once
def _session(*, session_key: Parameter) -> QuerySet:
    return db.SessionStore.get_model_class().objects.filter(session_key=session_key)


class SessionStore(db.SessionStore):
    """The session store. Do not rename it: the class name salts the signature, so everyone would be signed out."""

    def _validate_session_key(self, key: str | None) -> bool:
        """Also reject a key that is too long to exist, or has a NUL, for which PostgreSQL cannot be queried."""
        return (
            bool(super()._validate_session_key(key))
            and "\0" not in str(key)
            and len(str(key)) <= KEY_LENGTH_MAX
        )

    def _get_session_from_db(self) -> Any:
        """Return the session's row. If it is missing or has expired, forget the key and return None, as Django does."""
        for row in _session(session_key=self.session_key):
            if row.expire_date > timezone.now():
                return row
        self._session_key = None
        return None

    def load(self) -> dict[str, Any]:
        """Load the session, and record for `is_known_login` whether it is signed in."""
        session_key = self.session_key  # loading clears the key if it has no row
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
        """Save the session, re-raising a database outage.

        Django would treat any failure as a deleted session, and return 400 after the view has done its work.
        """
        try:
            super().save(must_create)
        except UpdateError as error:
            if isinstance(failure := error.__context__, OperationalError | InterfaceError):
                raise failure from failure.__cause__
            raise
