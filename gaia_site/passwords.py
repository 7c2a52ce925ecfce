"""Password hashing with limited concurrency, and without holding a database connection.

A hash deliberately takes a lot of CPU and memory. Without these limits, a whole staff room signing in at
once, or someone guessing passwords, would take every pooled connection and every core.

Do not move this module: every login stores the path of `Backend`, so everyone would be signed out.
"""

import os
import threading
from collections.abc import Generator
from contextlib import contextmanager
from functools import partial
from typing import Any

from django.contrib.auth.backends import BaseBackend, ModelBackend
from django.contrib.auth.hashers import (
    Argon2PasswordHasher,
    PBKDF2PasswordHasher,
    check_password,
    make_password,
)
from django.contrib.auth.models import User
from django.db.models import QuerySet
from django.http import HttpRequest

from gaia_site.database.background import release_connection
from gaia_site.database.compiled import Parameter, compiled_once

_turns = threading.Semaphore(os.process_cpu_count() or 1)


@contextmanager
def _hashing_slot() -> Generator[None]:
    release_connection()
    with _turns:
        yield


class Hasher(Argon2PasswordHasher):
    """Argon2id (RFC 9106) with the first parameter set in OWASP's Password Storage Cheat Sheet.

    It is memory-hard, so a sign-in is faster than with PBKDF2 at the same cost to an attacker.
    """

    memory_cost = 46 * 1024  # KiB
    time_cost = 1
    parallelism = 1

    encode = _hashing_slot()(Argon2PasswordHasher.encode)
    verify = _hashing_slot()(Argon2PasswordHasher.verify)


class EarlierHasher(PBKDF2PasswordHasher):
    """The hasher for existing PBKDF2 hashes, each of which is upgraded at its user's next sign-in."""

    encode = _hashing_slot()(PBKDF2PasswordHasher.encode)


class Backend(ModelBackend):
    """Django's `ModelBackend`, except that upgrading a hash cannot undo a concurrent lock-out or password change."""

    def authenticate(
        self, request: HttpRequest | None, username: str = "", password: str = "", **_more: Any
    ) -> User | None:
        """Return the active user with this username and password, or None."""
        user = User.objects.filter(username=username).first()
        if user is None:
            make_password(password)  # hash anyway, or the timing would reveal which usernames exist
            return None
        is_right = check_password(password, user.password, partial(_upgrade_hash, user))
        return user if is_right and self.user_can_authenticate(user) else None

    aauthenticate = BaseBackend.aauthenticate  # this delegates to `authenticate`, unlike ModelBackend's

    def get_user(self, user_id: int) -> User | None:
        """Return the active user with this id, or None. Every request and open socket of a login calls this."""
        return next(filter(self.user_can_authenticate, _user(user_id=user_id)), None)


@compiled_once
def _user(*, user_id: Parameter) -> QuerySet[User]:
    return User.objects.filter(pk=user_id)


def _upgrade_hash(user: User, password: str) -> None:
    """Upgrade the stored hash, unless it has changed meanwhile. If it has, the new login ends on first use."""
    new_hash = make_password(password)
    if User.objects.filter(pk=user.pk, password=user.password).update(password=new_hash):
        user.password = new_hash
