"""The form of keys and session tokens, and of the Authorization headers that carry them."""

import base64
import hashlib
import re

from gaia_site.problems import Problem

KEY_MARK = "gaia"
TOKEN_MARK = "gaiat"  # noqa: S105  a prefix, not a secret
_PREFIX = re.compile(r"[0-9a-f]{12}")


def digest_of(secret: str) -> bytes:
    """Return the hash under which a key is stored."""
    return hashlib.sha256(secret.encode()).digest()


def prefix_of(secret: str) -> str:
    """Return the key prefix in a key or session token. Raises `not-authenticated` for anything else."""
    mark, _, rest = secret.partition("_")
    prefix, _, tail = rest.partition("_")
    if mark not in (KEY_MARK, TOKEN_MARK) or not _PREFIX.fullmatch(prefix) or not tail or len(secret) > 2_000:
        raise Problem("not-authenticated", "This is not an API key of this system.")
    return prefix


def bearer(authorization: str) -> str | None:
    """Return the Bearer credential of an Authorization header, or None if it is empty. Rejects other schemes."""
    if not authorization:
        return None
    scheme, _, credential = authorization.partition(" ")
    if scheme.lower() != "bearer" or not credential.strip():
        raise Problem("not-authenticated", "Send Authorization: Bearer <api key>.")
    return credential.strip()


def basic_or_bearer(authorization: str) -> str:
    """Return the Bearer credential, or the HTTP Basic password (RFC 7617) that the xAPI record store also accepts.

    Raises `not-authenticated` if there is neither.
    """
    scheme, _, rest = authorization.partition(" ")
    if scheme.lower() == "basic":
        # cmi5 content sends its auth-token after "Basic" unencoded. This is unambiguous: Base64 has no
        # underscore.
        if rest.strip().startswith(f"{TOKEN_MARK}_"):
            return rest.strip()
        try:
            _, colon, password = base64.b64decode(rest.strip(), validate=True).decode().partition(":")
        except ValueError as error:
            raise Problem(
                "not-authenticated", "The HTTP Basic credentials are not valid Base64 of UTF-8 text."
            ) from error
        if not colon:
            raise Problem("not-authenticated", "HTTP Basic needs a user name, a colon and an API key.")
        return password
    secret = bearer(authorization)
    if secret is None:
        raise Problem(
            "not-authenticated", "Send HTTP Basic with an API key as password, or the key as Bearer."
        )
    return secret
