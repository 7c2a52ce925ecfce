"""The versioned encoding of log payloads and snapshots: msgpack arrays with integer tags.

A batch that does not decode as a whole is decoded command by command, so an unknown command or a mistyped
field rejects only that command. The decoders raise `Undecodable` and nothing else.
"""

import msgspec

from .commands import BATCH_VERSION, AnyCommand, Batch
from .state import Snapshot

SNAPSHOT_VERSION = 1


class Undecodable(ValueError):
    """The bytes cannot be decoded by this version; the message says why."""


class _RawBatch(msgspec.Struct, array_like=True):
    version: int
    stamp_ms: int
    commands: list[msgspec.Raw]


_encoder = msgspec.msgpack.Encoder()
_batch_decoder = msgspec.msgpack.Decoder(Batch)
_raw_batch_decoder = msgspec.msgpack.Decoder(_RawBatch)
_command_decoder: msgspec.msgpack.Decoder[AnyCommand] = msgspec.msgpack.Decoder(AnyCommand)
_snapshot_decoder = msgspec.msgpack.Decoder(Snapshot)


def encode_batch(batch: Batch) -> bytes:
    """Return the payload of a log entry."""
    return _encoder.encode(batch)


def decode_batch(payload: bytes) -> Batch:
    """Decode a whole batch. Every command in it must be known to this version."""
    return _decode_versioned(_batch_decoder, payload, newest=BATCH_VERSION)


def decode_commands(payload: bytes) -> tuple[int, int, list[AnyCommand | Undecodable]]:
    """Return a batch's version, stamp and commands, with an error in place of each undecodable command."""
    try:
        batch = decode_batch(payload)
    except Undecodable:
        return _decode_one_by_one(payload)
    return batch.version, batch.stamp_ms, list(batch.commands)


def _decode_one_by_one(payload: bytes) -> tuple[int, int, list[AnyCommand | Undecodable]]:
    raw = _decode_versioned(_raw_batch_decoder, payload, newest=BATCH_VERSION)
    return raw.version, raw.stamp_ms, [_command_or_reason(command) for command in raw.commands]


def encode_snapshot(snapshot: Snapshot) -> bytes:
    """Encode a snapshot. Members with the same state produce the same bytes."""
    return _encoder.encode(snapshot)


def decode_snapshot(payload: bytes) -> Snapshot:
    """Decode a snapshot written by `encode_snapshot`."""
    return _decode_versioned(_snapshot_decoder, payload, newest=SNAPSHOT_VERSION)


def _command_or_reason(raw: msgspec.Raw) -> AnyCommand | Undecodable:
    try:
        return _decode(_command_decoder, raw)
    except Undecodable as reason:
        return reason


def _decode[Decoded](decoder: msgspec.msgpack.Decoder[Decoded], payload: bytes | msgspec.Raw) -> Decoded:
    # RecursionError: deeply nested arrays; UnicodeDecodeError (a ValueError): text that is not UTF-8.
    try:
        return decoder.decode(payload)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise Undecodable(f"{type(error).__name__}: {error}") from error


def _decode_versioned[Decoded](
    decoder: msgspec.msgpack.Decoder[Decoded], payload: bytes, *, newest: int
) -> Decoded:
    decoded = _decode(decoder, payload)
    version = getattr(decoded, "version", None)
    if version not in range(1, newest + 1):
        raise Undecodable(f"version 1 to {newest} expected, {version} found")
    return decoded
