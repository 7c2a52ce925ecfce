"""Passwords are hashed in turns, and whoever waits for one holds no connection of the database.

A hash takes much of a core and of memory, on purpose. When a staff room signs in together, or somebody tries
passwords, requests with a hash to make would else keep every connection of the pool and every core from all others.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator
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
from django.http import HttpRequest

from gaia_site.background import hand_back_connection

_turns = threading.Semaphore(os.cpu_count() or 1)


@contextmanager
def _in_turn() -> Iterator[None]:
    hand_back_connection()
    with _turns:
        yield


class Hasher(Argon2PasswordHasher):
    """Argon2id (RFC 9106) with the first parameters of OWASP's Password Storage Cheat Sheet.

    It costs an attacker memory, and so a teacher less time than PBKDF2 would for the same.
    """

    memory_cost = 46 * 1024  # KiB
    time_cost = 1
    parallelism = 1

    encode = _in_turn()(Argon2PasswordHasher.encode)
    verify = _in_turn()(Argon2PasswordHasher.verify)


class EarlierHasher(PBKDF2PasswordHasher):
    """Reads the hashes of earlier versions, each of which is replaced at its next sign-in."""

    encode = _in_turn()(PBKDF2PasswordHasher.encode)


class Backend(ModelBackend):
    """Django's own, which would write a hash that it has made anew over a lock-out or another password of that moment."""

    def authenticate(
        self, request: HttpRequest | None, username: str = "", password: str = "", **_more: Any
    ) -> User | None:
        """Whose name and password these are, if they are active."""
        user = User.objects.filter(username=username).first()
        if user is None:
            make_password(password)  # or the time would tell which names there are
            return None
        is_right = check_password(password, user.password, partial(_hash_anew, user))
        return user if is_right and self.user_can_authenticate(user) else None

    aauthenticate = BaseBackend.aauthenticate  # calls the above; ModelBackend's does the work itself


def _hash_anew(user: User, password: str) -> None:
    """Unless it is another by now. Then the login that begins with the old one ends at its first use."""
    anew = make_password(password)
    if User.objects.filter(pk=user.pk, password=user.password).update(password=anew):
        user.password = anew
