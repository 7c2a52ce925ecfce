"""Small forms of what is kept in memory."""

import zlib
from hashlib import blake2b

import msgspec

USUAL_BYTES = 4096  # what is longer makes the buffer grow
# This is the last of zlib's fast levels. On a few KiB it is as quick as the first, and the result is 4 % smaller.
COMPRESSION_LEVEL = 3
_ENCODER = msgspec.msgpack.Encoder()


def encoded(value: object) -> bytes:
    """MessagePack that holds no more memory than its length.

    What `msgspec.msgpack.encode` returns holds on to the buffer it grew in, up to half as much again, and
    `sys.getsizeof` does not show it.
    """
    buffer = bytearray(USUAL_BYTES)
    _ENCODER.encode_into(value, buffer)
    return bytes(buffer)


def compressed(payload: bytes) -> bytes:
    """What `zlib.decompress` reads."""
    return zlib.compress(payload, COMPRESSION_LEVEL)


def digest(*names: str) -> int:
    """64 bits that stand for names without spaces, where these are only compared."""
    return int.from_bytes(blake2b(" ".join(names).encode(), digest_size=8).digest())
