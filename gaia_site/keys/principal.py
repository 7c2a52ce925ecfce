"""The authenticated caller of a request, whichever credential it presented."""

from dataclasses import dataclass

from django.contrib.auth.models import AbstractBaseUser

from gaia_site.models import Scope
from gaia_site.problems import Problem


@dataclass(frozen=True, slots=True)
class Principal:
    """The authenticated caller of a request.

    - `kind`: "key", "browser", or "student" for a session token, which is limited to one student and app.
    - `subject`: a unique, permanent id. Idempotency keys and rate limits are scoped to it.
    - `app_name`: the app that the caller is bound to, or "" for none.
    - `origins`: the origins whose pages may use this credential.
    - `issuer`: for a session token, the current state of the key that issued it.
    """

    kind: str
    subject: str
    name: str
    scopes: frozenset[str]
    user: AbstractBaseUser | None
    key_id: str = ""
    app_name: str = ""
    student_id: str = ""
    origins: tuple[str, ...] = ()
    issuer: Principal | None = None

    @property
    def actor(self) -> str:
        """The caller's name in the audit log."""
        return f"{self.kind}:{self.name}"

    @property
    def is_admin(self) -> bool:
        """Whether the caller may operate the system."""
        return Scope.ADMIN in self.scopes

    @property
    def is_pupil(self) -> bool:
        """Whether the caller is a student's browser, which gets tight limits because any token holder can abuse it."""
        return self.kind == "student"

    def has_any(self, *scopes: str) -> bool:
        """Return whether the caller has one of `scopes`, directly or implied by `admin`."""
        return not self.scopes.isdisjoint(scopes)

    def demand_no_pupil(self) -> None:
        """Raise `permission-denied` for a session token, which has its key's scope but may use fewer endpoints."""
        if self.is_pupil:
            raise Problem("permission-denied", "A session token only writes its own student's metrics.")

    def demand(self, *scopes: str) -> None:
        """Raise `permission-denied` unless the caller has one of `scopes`."""
        if not self.has_any(*scopes):
            raise Problem("permission-denied", f"This needs the scope {' or '.join(map(str, scopes))}.")
