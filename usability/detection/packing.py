"""Small forms of what is kept in memory."""

import zlib
from hashlib import blake2b

import msgspec

USUAL_BYTES = 4096  # what is longer makes the buffer grow
# This is the last of zlib's fast levels. On a few KiB it is as quick as the first, and the result is 4 % smaller.
COMPRESSION_LEVEL = 3
# For the record of a pupil with four open episodes or so. It takes twice as long, and the result is 5 % smaller again.
THOROUGH_LEVEL = 6
THOROUGH_FROM_BYTES = 15_000
# The first two bytes where the flag FDICT is set, by the four classes of level (RFC 1950, 2.2).
_HEADS_WITH_DICTIONARY = (b"\x78\x3f", b"\x78\x7d", b"\x78\xbb", b"\x78\xf9")
_ENCODER = msgspec.msgpack.Encoder()


def encoded(value: object) -> bytes:
    """MessagePack that holds no more memory than its length.

    What `msgspec.msgpack.encode` returns holds on to the buffer it grew in, up to half as much again, and
    `sys.getsizeof` does not show it.
    """
    buffer = bytearray(USUAL_BYTES)
    _ENCODER.encode_into(value, buffer)
    return bytes(buffer)


def compressed(payload: bytes, *, beside: bytes = b"") -> bytes:
    """In zlib's format. What also stands in `beside`, its preset dictionary (RFC 1950, 2.2), is only referred to."""
    if not beside:
        return zlib.compress(payload, COMPRESSION_LEVEL)
    level = THOROUGH_LEVEL if len(beside) + len(payload) > THOROUGH_FROM_BYTES else COMPRESSION_LEVEL
    compressor = zlib.compressobj(level, zdict=beside)
    return compressor.compress(payload) + compressor.flush()


def decompressed(packed: bytes, *, beside: bytes = b"") -> bytes:
    """What was `compressed` beside the same, or beside nothing. Raises zlib.error for other bytes."""
    if has_references(packed):
        return zlib.decompressobj(zdict=beside).decompress(packed)
    return zlib.decompress(packed)


def has_references(packed: bytes) -> bool:
    """Whether it was compressed beside something, without which it cannot be read."""
    return packed.startswith(_HEADS_WITH_DICTIONARY)


def digest(*names: str) -> int:
    """64 bits that stand for names without spaces, where these are only compared."""
    return int.from_bytes(blake2b(" ".join(names).encode(), digest_size=8).digest())
