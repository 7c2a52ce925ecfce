"""Generation and verification of TOTP codes and recovery codes, without database access.

A TOTP secret must be read back, so it is stored encrypted ("sealed") with `SECRET_KEY`, and a copy of the
database alone yields no codes. A recovery code is stored as a salted hash that does not involve that key, so
it still works after the key is changed.
"""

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
# 16 characters of this alphabet give 80 bits, so a slow hash would add nothing. It omits look-alike
# characters.
RECOVERY_LETTERS = "abcdefghjkmnpqrstvwxyz0123456789"
RECOVERY_LENGTH = 16


def new_sealed_secret() -> str:
    """Return a new TOTP secret, encrypted for storage."""
    return _cipher().encrypt(secrets.token_bytes(SECRET_BYTES)).decode()


def secret_of(sealed: str) -> bytes | None:
    """Decrypt a secret, or return None if it was encrypted with a different `SECRET_KEY`."""
    try:
        return _cipher().decrypt(sealed)
    except InvalidToken:
        return None


def _cipher() -> Fernet:
    key = salted_hmac("gaia second factor", "seal", algorithm="sha256").digest()
    return Fernet(base64.urlsafe_b64encode(key))


def step_of(code: str, *, sealed: str, now_s: float, after: int = -1) -> int | None:
    """Return the time step of `code` if it is within DRIFT_STEPS of now and later than `after`, else None."""
    digits, secret = _normalized(code), secret_of(sealed)
    if secret is None or not (len(digits) == DIGITS and digits.isascii() and digits.isdigit()):
        return None
    totp = TOTP(secret, digits=DIGITS)
    totp.time = now_s
    return totp.t() if totp.verify(int(digits), tolerance=DRIFT_STEPS, min_t=after + 1) else None


def as_text(secret: bytes) -> str:
    """Format the secret for typing into an authenticator app."""
    return " ".join(_groups_of_four(base64.b32encode(secret).decode()))


def as_qr_code(secret: bytes, *, name: str) -> str:
    """Return the QR code as a `data:` URL.

    It is black on white in every theme, because some apps cannot scan the inverse.
    """
    query = urlencode({"secret": base64.b32encode(secret), "issuer": ISSUER})
    address = f"otpauth://totp/{ISSUER}:{quote(name, safe='@')}?{query}"
    return segno.make_qr(address, error="m").svg_data_uri(dark="#000", light="#fff", omitsize=True)


def new_recovery_codes() -> list[str]:
    """Return a new set of recovery codes, formatted for display."""
    return [
        "-".join(_groups_of_four("".join(secrets.choice(RECOVERY_LETTERS) for _ in range(RECOVERY_LENGTH))))
        for _ in range(RECOVERY_CODES)
    ]


def digest_of(code: str, *, salt: str) -> str:
    """Return the salted hash under which a recovery code is stored."""
    return hashlib.sha256(f"{salt}:{_normalized(code)}".encode()).hexdigest()


def _normalized(code: str) -> str:
    return "".join(code.lower().replace("-", "").split())


def _groups_of_four(text: str) -> list[str]:
    return [text[at : at + 4] for at in range(0, len(text), 4)]
