"""Verifying signed statements, whose signature is a JWS attachment with the statement as its payload.

If the JWS header includes the signer's certificate (`x5c`), the signature must verify with its key. The
signer's identity is not verified: no chain is followed and no certificate is fetched.

See xAPI 1.0.3, part two, section 2.6; IEEE 9274.1.1, section 4.2.8; RFC 7515 (compact form); RFC 7518 (RS256,
RS384, RS512).
"""

import base64
from hashlib import sha256
from typing import Any

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import padding, rsa

from gaia_site.api.bodies import any_json, check_values
from usability.xapi import fingerprint
from usability.xapi.statement import SIGNATURE, statement
from usability.xapi.values import InvalidValue, Place, moment
from usability.xapi.versions import Version

ALGORITHMS: dict[str, type[hashes.HashAlgorithm]] = {
    "RS256": hashes.SHA256,
    "RS384": hashes.SHA384,
    "RS512": hashes.SHA512,
}
KEY_BITS_LIMIT = 8_192

type Claims = frozenset[tuple[str, object]]


def is_signature(attachment: dict[str, Any]) -> bool:
    """Return whether an attachment declares itself the signature of its statement."""
    return attachment["usageType"] == SIGNATURE


def check_type(attachment: dict[str, Any], loc: Place) -> None:
    """Raise `InvalidValue` unless the attachment has the media type of a signature."""
    if attachment["contentType"].partition(";")[0].strip().lower() != "application/octet-stream":
        raise InvalidValue((*loc, "contentType"), "a signature must have the type application/octet-stream")


def signed_claims(content: bytes, loc: Place, version: Version) -> Claims:
    """Verify the JWS in `content` and return the `claims_of` the statement that it signs.

    Raises `InvalidValue` if it is not a valid signature, or payload-too-large.
    """
    parts = content.split(b".")
    if len(parts) != 3:
        raise InvalidValue(loc, "a signature must be a JWS in compact form")
    header = _decode_json_part(parts[0], loc, "the header of the JWS")
    algorithm = header.get("alg")
    if not isinstance(algorithm, str) or algorithm not in ALGORITHMS:
        raise InvalidValue(loc, f"a signature needs one of the algorithms {', '.join(ALGORITHMS)}")
    payload = _decode_json_part(parts[1], loc, "the payload of the JWS")
    _verify_signature(header, parts, ALGORITHMS[algorithm](), loc)
    return claims_of(statement(payload, loc, version))


def claims_of(whole: dict[str, Any]) -> Claims:
    """Return what a statement asserts, apart from its signatures, as a set of comparable claims.

    A signature matches a statement if the signed claims are a subset of the statement's. The statement may
    have more, because a forwarding store adds an id and a timestamp, and some signers leave out attachments.
    """
    without_attachments = {name: inner for name, inner in whole.items() if name != "attachments"}
    claims: set[tuple[str, object]] = {("digest", fingerprint.digest(without_attachments))}
    if "id" in whole:
        claims.add(("id", whole["id"].lower()))
    if "timestamp" in whole:
        claims.add(("timestamp", moment(whole["timestamp"], ())))
    if attached := sorted(
        (one["sha2"].lower(), one["usageType"], one["contentType"])
        for one in whole.get("attachments", ())
        if not is_signature(one)
    ):
        claims.add(("attachments", sha256(repr(attached).encode()).digest()))
    return frozenset(claims)


def _decode_json_part(part: bytes, loc: Place, what: str) -> dict[str, Any]:
    try:
        raw = _decode_base64url(part)
        check_values(raw)
        found = any_json(raw)
    except (ValueError, RecursionError) as error:
        raise InvalidValue(loc, f"{what} must be base64url-encoded JSON") from error
    if not isinstance(found, dict):
        raise InvalidValue(loc, f"{what} must be an object")
    return found


def _decode_base64url(part: bytes) -> bytes:
    return base64.urlsafe_b64decode(part + b"=" * (-len(part) % 4))


def _verify_signature(
    header: dict[str, Any], parts: list[bytes], algorithm: hashes.HashAlgorithm, loc: Place
) -> None:
    """Verify the signature against the certificate in the JWS header, if there is one."""
    chain = header.get("x5c")
    if chain is None:
        return
    try:
        certificate = x509.load_der_x509_certificate(base64.b64decode(chain[0], validate=True))
        key = certificate.public_key()
    except (ValueError, TypeError, LookupError, x509.InvalidVersion, UnsupportedAlgorithm) as error:
        raise InvalidValue(loc, "x5c of the JWS must hold a certificate") from error
    if not isinstance(key, rsa.RSAPublicKey) or key.key_size > KEY_BITS_LIMIT:
        raise InvalidValue(loc, f"the certificate needs an RSA key of at most {KEY_BITS_LIMIT:,} bits")
    try:
        key.verify(_decode_base64url(parts[2]), parts[0] + b"." + parts[1], padding.PKCS1v15(), algorithm)
    except (InvalidSignature, ValueError) as error:
        raise InvalidValue(loc, "the signature was not made with the key of its certificate") from error
