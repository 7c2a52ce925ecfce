"""The two kinds of code, an app's and those for recovery, and how what makes them is kept. Asks no database.

An app's secret has to be read again, so it is sealed under `SECRET_KEY`: a copy of the database makes no codes. Of a
recovery code only a salted hash is kept, without that key: it still opens after the key was changed.
"""

from __future__ import annotations

import base64
import hashlib
import secrets
from urllib.parse import quote, urlencode

import segno
from cryptography.fernet import Fernet, InvalidToken
from django.utils.crypto import salted_hmac
from django_otp.oath import TOTP

ISSUER = "GAIA"
SECRET_BYTES = 20  # RFC 4226, section 4
DIGITS = 6
DRIFT_STEPS = 1  # RFC 6238, section 5.2: a step is 30 s
RECOVERY_CODES = 10
# 80 bits, so a slow hash would protect nothing; and none that is taken for another on paper.
RECOVERY_LETTERS = "abcdefghjkmnpqrstvwxyz0123456789"
RECOVERY_LENGTH = 16


def new_sealed_secret() -> str:
    """A secret for an app, as it is kept."""
    return _seal().encrypt(secrets.token_bytes(SECRET_BYTES)).decode()


def secret_of(sealed: str) -> bytes | None:
    """The secret; None where it was sealed under another `SECRET_KEY`."""
    try:
        return _seal().decrypt(sealed)
    except InvalidToken:
        return None


def _seal() -> Fernet:
    key = salted_hmac("gaia second factor", "seal", algorithm="sha256").digest()
    return Fernet(base64.urlsafe_b64encode(key))


def step_of(code: str, *, sealed: str, now_s: float, after: int = -1) -> int | None:
    """The time step whose code this is, if it is about now and later than `after`; else None."""
    digits, secret = _bare(code), secret_of(sealed)
    if secret is None or not (len(digits) == DIGITS and digits.isascii() and digits.isdigit()):
        return None
    totp = TOTP(secret, digits=DIGITS)
    totp.time = now_s
    return totp.t() if totp.verify(int(digits), tolerance=DRIFT_STEPS, min_t=after + 1) else None


def as_text(secret: bytes) -> str:
    """The secret for whoever types it into an app."""
    return " ".join(_fours(base64.b32encode(secret).decode()))


def as_picture(secret: bytes, *, name: str) -> str:
    """The QR code as a `data:` address. Black on white in every theme: not all apps read it the other way round."""
    query = urlencode({"secret": base64.b32encode(secret), "issuer": ISSUER})
    address = f"otpauth://totp/{ISSUER}:{quote(name, safe='@')}?{query}"
    return segno.make_qr(address, error="m").svg_data_uri(dark="#000", light="#fff", omitsize=True)


def new_recovery_codes() -> list[str]:
    """A set of them, as they are shown."""
    return [
        "-".join(_fours("".join(secrets.choice(RECOVERY_LETTERS) for _ in range(RECOVERY_LENGTH))))
        for _ in range(RECOVERY_CODES)
    ]


def digest_of(code: str, *, salt: str) -> str:
    """What is kept of a recovery code."""
    return hashlib.sha256(f"{salt}:{_bare(code)}".encode()).hexdigest()


def _bare(code: str) -> str:
    return "".join(code.lower().replace("-", "").split())


def _fours(text: str) -> list[str]:
    return [text[at : at + 4] for at in range(0, len(text), 4)]
