"""Compact encodings for the state that is kept in memory."""

import zlib
from hashlib import blake2b

import msgspec

BUFFER_BYTES = 4096  # initial size of the encoding buffer, which grows if needed
# The highest of zlib's fast levels. On a few KiB it is as fast as level 1, and the result is 4 % smaller.
COMPRESSION_LEVEL = 3
# For large records, with about four open episodes. It takes twice as long and saves another 5 %.
THOROUGH_LEVEL = 6
THOROUGH_FROM_BYTES = 15_000
# The zlib headers that have the FDICT flag set, one for each of the four level classes (RFC 1950, 2.2).
_HEADERS_WITH_DICTIONARY = (b"\x78\x3f", b"\x78\x7d", b"\x78\xbb", b"\x78\xf9")
_ENCODER = msgspec.msgpack.Encoder()


def encoded(value: object) -> bytes:
    """Encode `value` as MessagePack, in a bytes object without spare capacity.

    The result of `msgspec.msgpack.encode` keeps its whole buffer, which is up to 50 % larger than the data,
    although `sys.getsizeof` does not show that.
    """
    buffer = bytearray(BUFFER_BYTES)
    _ENCODER.encode_into(value, buffer)
    return bytes(buffer)


def compressed(payload: bytes, *, dictionary: bytes = b"") -> bytes:
    """Compress `payload` with zlib, using `dictionary` as the preset dictionary if given (RFC 1950, 2.2)."""
    if not dictionary:
        return zlib.compress(payload, COMPRESSION_LEVEL)
    level = THOROUGH_LEVEL if len(dictionary) + len(payload) > THOROUGH_FROM_BYTES else COMPRESSION_LEVEL
    compressor = zlib.compressobj(level, zdict=dictionary)
    return compressor.compress(payload) + compressor.flush()


def decompressed(packed: bytes, *, dictionary: bytes = b"") -> bytes:
    """Reverse `compressed`, given the same dictionary if it used one. Raises `zlib.error` for other input."""
    if needs_dictionary(packed):
        return zlib.decompressobj(zdict=dictionary).decompress(packed)
    return zlib.decompress(packed)


def needs_dictionary(packed: bytes) -> bool:
    """Return whether `packed` needs a preset dictionary to be decompressed."""
    return packed.startswith(_HEADERS_WITH_DICTIONARY)


def digest(*names: str) -> int:
    """Return a 64-bit hash of `names`, to save memory where they are only compared. They must have no spaces."""
    return int.from_bytes(blake2b(" ".join(names).encode(), digest_size=8).digest())
