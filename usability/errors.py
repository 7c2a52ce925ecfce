"""The errors of the usability app, each a `Problem` that can be shown to the caller.

Services, selectors and `access` raise them, and views let them propagate. HTML pages render the two that
Django knows (404 and 403) as error pages. The API renders all of them as problem responses.
"""

from django.core.exceptions import PermissionDenied
from django.http import Http404

from gaia_site.problems import FieldError, Problem


class UsabilityError(Problem):
    """Base class for rejected calls, which have changed nothing. Has `slug`, `status` and `detail`."""


class NotFound(UsabilityError, Http404):
    """The object does not exist or belongs to somebody else. The two cases are deliberately indistinguishable."""

    def __init__(self, detail: str = "There is no such object, or it is not yours.") -> None:
        super().__init__("not-found", detail)


class NotPermitted(UsabilityError, PermissionDenied):
    """The caller is authenticated, but its key or role does not permit this action on any object."""

    def __init__(self, detail: str) -> None:
        super().__init__("permission-denied", detail)


class Invalid(UsabilityError):
    """A value is not allowed. The message names the field, what was expected and what was found.

    `place` is the part of the API request that holds the field: "body", or "query" for a read.
    """

    def __init__(self, field: str, msg: str, *, place: str = "body") -> None:
        super().__init__("validation-error", f"{field}: {msg}", errors=[FieldError((place, field), msg)])


class ReplayTooSlow(UsabilityError):
    """Metrics could not be read or replayed in time. A retry helps only if the machine was busy."""

    def __init__(self) -> None:
        super().__init__(
            "overloaded",
            "The pupil's metrics could not be replayed in time. If a retry fails too, an app sent too much in the"
            " two hours before that moment.",
        )


class Conflict(UsabilityError):
    """The object's current state does not allow this action. Retrying will not help."""

    def __init__(self, detail: str) -> None:
        super().__init__("conflict", detail)


class SeatsChanged(Conflict):
    """Somebody else has moved students whom the caller wants to move. `seats` maps each to their stored seat."""

    def __init__(self, seats: dict[str, str]) -> None:
        super().__init__(
            f"The seats of {', '.join(seats)} have changed since you read them. Read them again."
        )
        self.seats = seats
