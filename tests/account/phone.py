"""A simulated authenticator app, and helpers that set it up and sign in with it.

Its codes come from a different TOTP library than the site's.
"""

import base64
import re
import time
from dataclasses import dataclass, field
from typing import Any, Self

from cryptography.hazmat.primitives.hashes import SHA1
from cryptography.hazmat.primitives.twofactor.totp import TOTP
from django.test import Client

PASSWORD = "a-long-password-1"
RIGHT = {"username": "ada", "password": PASSWORD}
CODE = "/account/code/"
FACTOR = "/account/second-factor/"


@dataclass
class Phone:
    secret: bytes
    recovery: list[str] = field(default_factory=list)

    @classmethod
    def typed(cls, text: str) -> Self:
        return cls(base64.b32decode(text.replace(" ", "")))

    def code(self, ahead_s: int = 0) -> str:
        return TOTP(self.secret, 6, SHA1(), 30).generate(time.time() + ahead_s).decode()


def is_signed_in(client: Client) -> bool:
    return client.get("/").status_code == 200


def halfway(password: str = PASSWORD) -> Client:
    """Return a client that has submitted the password but no code yet."""
    client = Client()
    client.post("/sign-in/", RIGHT | {"password": password})
    return client


def signed_in_with(code: str) -> Client:
    client = halfway()
    client.post(CODE, {"code": code})
    return client


def recovery_codes_on(page: Any) -> list[str]:
    return re.findall(r"<li>([a-z0-9-]{19})</li>", page.text)


def scan(client: Client, **given: str) -> Phone:
    """Start the setup and return a phone that holds the offered secret."""
    page = client.post(f"{FACTOR}set-up/", {"password": PASSWORD, **given}, follow=True)
    return Phone.typed(re.search(r'id="secret"[^>]*>([^<]+)', page.text)[1])


def set_up(client: Client, **given: str) -> Phone:
    phone = scan(client, **given)
    phone.recovery = recovery_codes_on(client.post(f"{FACTOR}scan/", {"code": phone.code()}))
    return phone
