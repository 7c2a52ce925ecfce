"""Who may see and change which rows of coordination: the one place that decides.

Agents share one fleet: whoever may use coordination at all reads all of it. A live session and its claims are
changed by their owner, with their tokens, and by operators, who need `admin`. Rows lag, so here it is only said who asks:
the node holds that against its state (`node.owners`).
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


class Asker(Protocol):
    """Whoever asks: the site's Principal."""

    @property
    def actor(self) -> str:
        """How the history names it."""
        ...

    @property
    def scopes(self) -> frozenset[str]:
        """What the key or login may do."""
        ...

    @property
    def user(self) -> AbstractBaseUser | None:
        """Whom it acts for."""
        ...


class Caller(msgspec.Struct, frozen=True, kw_only=True):
    """For whom a service acts; made by `caller_of` or `caller_in_admin`.

    `actor` is its name in the history. `owner` is whose sessions and claims it may change, as the machine names users;
    "" for everybody's. `request_id` is 16 bytes, the same for every repetition of a request: with one it is good for one
    call of a service, for a second would be taken for a repetition.
    """

    actor: str
    owner: str
    request_id: bytes = b""


def may_use(asker: Asker) -> bool:
    """Whether sessions, tasks and locks may be read and asked for at all."""
    return bool(asker.scopes & {AGENT, ADMIN})


def may_operate(asker: Asker) -> bool:
    """Whether others' sessions, tasks and locks may be changed without their tokens."""
    return ADMIN in asker.scopes


def caller_of(asker: Asker, request_id: bytes = b"") -> Caller:
    """The caller behind a request to the API."""
    if may_operate(asker):
        return Caller(actor=asker.actor, owner="", request_id=request_id)
    assert asker.user is not None, "whoever may use coordination acts for a user"
    return Caller(actor=asker.actor, owner=str(asker.user.pk), request_id=request_id)


def caller_in_admin(user: AbstractBaseUser) -> Caller:
    """The operator behind an action of the admin, which has checked their permission."""
    return Caller(actor=f"admin:{user.get_username()}", owner="")


def sessions(asker: Asker) -> ClaudeSessionQuerySet:
    """The sessions the asker may see."""
    return ClaudeSession.objects.all() if may_use(asker) else ClaudeSession.objects.none()


def tasks(asker: Asker) -> DistributedTaskQuerySet:
    """The tasks the asker may see."""
    return DistributedTask.objects.all() if may_use(asker) else DistributedTask.objects.none()


def lessons(asker: Asker) -> LessonQuerySet:
    """The lessons the asker may see."""
    return Lesson.objects.all() if may_use(asker) else Lesson.objects.none()


def locks(asker: Asker) -> DistributedLockQuerySet:
    """The locks the asker may see."""
    return DistributedLock.objects.all() if may_use(asker) else DistributedLock.objects.none()


def affinities(asker: Asker) -> SessionAffinityQuerySet:
    """The affinities the asker may see."""
    return SessionAffinity.objects.all() if may_use(asker) else SessionAffinity.objects.none()
