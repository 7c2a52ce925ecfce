"""Compact encodings for the state that is kept in memory."""

from compression import zstd
from hashlib import blake2b

import msgspec

BUFFER_BYTES = 4096  # initial size of the encoding buffer, which grows if needed
# Zstandard's default. On a record of a few KiB it is 2.5 times as fast as zlib's fast levels, and a little smaller.
COMPRESSION_LEVEL = 3
# For large records, with about four open episodes. It takes twice as long and saves another 3 %.
THOROUGH_LEVEL = 5
THOROUGH_FROM_BYTES = 15_000
_ENCODER = msgspec.msgpack.Encoder()


def encoded(value: object) -> bytes:
    """Encode `value` as MessagePack, in a bytes object without spare capacity.

    The result of `msgspec.msgpack.encode` keeps its whole buffer, which is up to 50 % larger than the data,
    although `sys.getsizeof` does not show that.
    """
    buffer = bytearray(BUFFER_BYTES)
    _ENCODER.encode_into(value, buffer)
    return bytes(buffer)


def compressed(payload: bytes, *, dictionary: zstd.ZstdDict) -> bytes:
    """Compress `payload` with Zstandard, as if it followed the text of `dictionary` (RFC 8878, section 5)."""
    level = THOROUGH_LEVEL if len(dictionary) + len(payload) > THOROUGH_FROM_BYTES else COMPRESSION_LEVEL
    return zstd.compress(payload, level, zstd_dict=dictionary.as_prefix)


def decompressed(packed: bytes, *, dictionary: zstd.ZstdDict) -> bytes:
    """Reverse `compressed`, given the same dictionary. Raises `zstd.ZstdError` if `packed` is malformed."""
    return zstd.decompress(packed, zstd_dict=dictionary.as_prefix)


def as_dictionary(text: bytes) -> zstd.ZstdDict:
    """Return a dictionary whose content is `text`, which must have at least eight bytes."""
    return zstd.ZstdDict(text, is_raw=True)


def digest(*names: str) -> int:
    """Return a 64-bit hash of `names`, to save memory where they are only compared. They must have no spaces."""
    return int.from_bytes(blake2b(" ".join(names).encode(), digest_size=8).digest())
