"""Access control for coordination: who may read and change which rows.

All agents share one fleet, so anyone who may use coordination can read all of it. A live session and its
claims can be changed by their owner, using their tokens, and by operators, who need the `admin` scope. The
projected rows lag behind the log, so this module only identifies the caller. The node checks ownership
against its own state (`node.owners`).
"""

from typing import Protocol

import msgspec
from django.contrib.auth.base_user import AbstractBaseUser

from coordination.models import (
    ClaudeSession,
    ClaudeSessionQuerySet,
    DistributedLock,
    DistributedLockQuerySet,
    DistributedTask,
    DistributedTaskQuerySet,
    Lesson,
    LessonQuerySet,
    SessionAffinity,
    SessionAffinityQuerySet,
)

ADMIN = "admin"
AGENT = "agent"


class Requester(Protocol):
    """The authenticated party behind a request. The site's `Principal` implements this protocol."""

    @property
    def actor(self) -> str:
        """The name recorded in the event history."""
        ...

    @property
    def scopes(self) -> frozenset[str]:
        """The scopes granted to the API key or login."""
        ...

    @property
    def user(self) -> AbstractBaseUser | None:
        """The user that the key or login belongs to, if any."""
        ...


class Caller(msgspec.Struct, frozen=True, kw_only=True):
    """The identity on whose behalf a service acts. Build one with `caller_of` or `caller_in_admin`.

    - `actor` is the name recorded in the event history.
    - `owner` is the id of the user whose sessions and claims may be changed, or "" for those of any user.
    - `request_id` is 16 bytes that stay the same across retries of a request. A caller that has one is good
      for only one service call, because the log would deduplicate a second call as a retry.
    """

    actor: str
    owner: str
    request_id: bytes = b""


def may_use(requester: Requester) -> bool:
    """Return whether `requester` may read and request sessions, tasks and locks at all."""
    return bool(requester.scopes & {AGENT, ADMIN})


def may_operate(requester: Requester) -> bool:
    """Return whether `requester` may change other users' sessions, tasks and locks without their tokens."""
    return ADMIN in requester.scopes


def caller_of(requester: Requester, request_id: bytes = b"") -> Caller:
    """Return the caller for an API request."""
    if may_operate(requester):
        return Caller(actor=requester.actor, owner="", request_id=request_id)
    assert requester.user is not None, "whoever may use coordination acts for a user"
    return Caller(actor=requester.actor, owner=str(requester.user.pk), request_id=request_id)


def caller_in_admin(user: AbstractBaseUser) -> Caller:
    """Return the caller for an admin action. The admin has already checked the user's permission."""
    return Caller(actor=f"admin:{user.get_username()}", owner="")


def sessions(requester: Requester) -> ClaudeSessionQuerySet:
    """Return the sessions that `requester` may see."""
    return ClaudeSession.objects.all() if may_use(requester) else ClaudeSession.objects.none()


def tasks(requester: Requester) -> DistributedTaskQuerySet:
    """Return the tasks that `requester` may see."""
    return DistributedTask.objects.all() if may_use(requester) else DistributedTask.objects.none()


def lessons(requester: Requester) -> LessonQuerySet:
    """Return the lessons that `requester` may see."""
    return Lesson.objects.all() if may_use(requester) else Lesson.objects.none()


def locks(requester: Requester) -> DistributedLockQuerySet:
    """Return the locks that `requester` may see."""
    return DistributedLock.objects.all() if may_use(requester) else DistributedLock.objects.none()


def affinities(requester: Requester) -> SessionAffinityQuerySet:
    """Return the affinities that `requester` may see."""
    return SessionAffinity.objects.all() if may_use(requester) else SessionAffinity.objects.none()
