"""Passwords are hashed in turns, and whoever waits for one holds no connection of the database.

A hash takes much of a core and of memory, on purpose. When a staff room signs in together, or somebody tries
passwords, requests with a hash to make would else keep every connection of the pool and every core from all others.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager

from django.contrib.auth.hashers import Argon2PasswordHasher, PBKDF2PasswordHasher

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
    """Reads the hashes of earlier versions, each of which Django replaces at its next sign-in."""

    encode = _in_turn()(PBKDF2PasswordHasher.encode)
