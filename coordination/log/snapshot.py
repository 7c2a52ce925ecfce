"""Snapshot files: the state machine's state as of one log entry, compressed and checksummed.

    file = header, zstd(state), CRC-32C of everything before it

A snapshot is written to a temporary file, synced and renamed before the journal drops any entry. The same
bytes are sent to a member that lags too far, which verifies them, then stores them, and only then uses them.
"""

import logging
import re
import struct
from collections.abc import Callable, Iterable
from compression import zstd
from dataclasses import dataclass, field

import google_crc32c

from coordination.log.disk import Disk

log = logging.getLogger(__name__)

MAGIC = b"GAIASNAP"
VERSION = 1
HEADER = struct.Struct("<8sH16sQQQQ")
CHECKSUM = struct.Struct("<I")
COMPRESSION_LEVEL = 3
MAX_STATE_BYTES = 1 << 32
FILE_NAME = re.compile(r"snapshot-([0-9]{20})-([0-9]{10,})")
BASE_INDEX, BASE_TERM = 2, 1
"""The index and term of the snapshot from which a cluster restored from a backup starts its log."""


class SnapshotDamaged(ValueError):
    """The bytes are not an intact snapshot of this cluster. The message says what is wrong."""


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The machine's state after the entry (index, term) was applied."""

    index: int
    term: int
    state: bytes


def encode(snapshot: Snapshot, cluster_id: bytes) -> bytes:
    """Return the content of a snapshot file."""
    return encode_pieces(snapshot.index, snapshot.term, [snapshot.state], cluster_id)


def encode_pieces(index: int, term: int, pieces: Iterable[bytes], cluster_id: bytes) -> bytes:
    """Return the content of a snapshot file for a state in `pieces`, never holding the whole state uncompressed."""
    packer = zstd.ZstdCompressor(level=COMPRESSION_LEVEL)
    packed, state_bytes = bytearray(), 0
    for piece in pieces:
        state_bytes += len(piece)
        packed += packer.compress(piece)
    packed += packer.flush()
    header = HEADER.pack(MAGIC, VERSION, cluster_id, index, term, state_bytes, len(packed))
    crc = google_crc32c.extend(google_crc32c.value(header), bytes(packed))
    return b"".join((header, packed, CHECKSUM.pack(crc)))


def check(data: bytes, cluster_id: bytes) -> tuple[int, int, int]:
    """Validate a snapshot file, and return its index, term and uncompressed size. Raises SnapshotDamaged."""
    if len(data) < HEADER.size + CHECKSUM.size:
        raise SnapshotDamaged(f"{len(data)} bytes are too few for a snapshot")
    magic, version, cluster, index, term, state_bytes, packed_bytes = HEADER.unpack_from(data)
    if magic != MAGIC or version != VERSION:
        raise SnapshotDamaged(f"expected format {MAGIC!r} {VERSION}, found {magic!r} {version}")
    if len(data) != HEADER.size + packed_bytes + CHECKSUM.size:
        raise SnapshotDamaged(
            f"{len(data)} bytes, but the header declares {packed_bytes} bytes of compressed state"
        )
    if (
        google_crc32c.value(data[: -CHECKSUM.size])
        != CHECKSUM.unpack_from(data, len(data) - CHECKSUM.size)[0]
    ):
        raise SnapshotDamaged("the checksum does not match")
    if cluster != cluster_id:
        raise SnapshotDamaged(f"it belongs to cluster {cluster.hex()}, not to {cluster_id.hex()}")
    if state_bytes > MAX_STATE_BYTES:
        raise SnapshotDamaged(f"a state of {state_bytes} bytes is over the limit of {MAX_STATE_BYTES}")
    return index, term, state_bytes


def decode(data: bytes, cluster_id: bytes) -> Snapshot:
    """Decode a snapshot file. Raises SnapshotDamaged unless it is intact and belongs to this cluster."""
    index, term, state_bytes = check(data, cluster_id)
    return Snapshot(index, term, _unpack(data[HEADER.size : -CHECKSUM.size], state_bytes))


def _unpack(packed: bytes, state_bytes: int) -> bytes:
    unpacker = zstd.ZstdDecompressor()
    try:
        state = unpacker.decompress(packed, max_length=state_bytes + 1)
    except zstd.ZstdError as error:
        raise SnapshotDamaged(f"it cannot be unpacked: {error}") from error
    if not unpacker.eof:
        raise SnapshotDamaged(f"it does not end after the {state_bytes} bytes that the header declares")
    if len(state) != state_bytes:
        raise SnapshotDamaged(f"unpacked {len(state)} bytes, but the header declares {state_bytes}")
    return state


def file_name(index: int, term: int) -> str:
    """Return the file name of a snapshot. The names sort by index."""
    return f"snapshot-{index:020d}-{term:010d}"


class Snapshots:
    """The snapshot files in one data directory, of which the newest `retain` are kept.

    A background thread may be storing one snapshot while the member's thread installs or sends another, and
    there is no lock because the member must not block. So the directory may hold an unfinished file, and a
    listed file may have been deleted by the time it is read.
    """

    def __init__(self, disk: Disk, cluster_id: bytes, retain: int) -> None:
        assert retain >= 1, "at least one snapshot must be kept"
        self._disk, self._cluster_id, self._retain = disk, cluster_id, retain
        self._damaged: set[tuple[int, int]] = set()

    def positions(self) -> list[tuple[int, int]]:
        """Return the (index, term) of each snapshot, oldest first."""
        matches = map(FILE_NAME.fullmatch, self._disk.names())
        return sorted((int(match[1]), int(match[2])) for match in matches if match)

    def newest(self) -> Snapshot | None:
        """Return the newest intact snapshot. Damaged ones are logged, skipped and left for inspection."""
        return self._newest(lambda data: decode(data, self._cluster_id))

    def newest_bytes(self) -> tuple[tuple[int, int], bytes] | None:
        """Return the (index, term) and file content of the newest intact snapshot, for sending to a peer."""

        def checked(data: bytes) -> tuple[tuple[int, int], bytes]:
            index, term, _ = check(data, self._cluster_id)
            return (index, term), data

        return self._newest(checked)

    def _newest[Found](self, read: Callable[[bytes], Found]) -> Found | None:
        for position in reversed(self.positions()):
            try:
                return read(self._disk.read(file_name(*position)))
            except FileNotFoundError:
                continue
            except SnapshotDamaged as error:
                self._damaged.add(position)
                log.warning(
                    "snapshot_damaged", extra={"snapshot": file_name(*position), "reason": str(error)}
                )
        return None

    def store(self, index: int, term: int, data: bytes) -> None:
        """Store a snapshot durably, then delete the older ones that exceed `retain`.

        Damaged snapshots do not count towards `retain`. Nor does one with a later index, which is left over
        from an installation that ran out of space before the journal was reset.
        """
        self._disk.replace(file_name(index, term), data)
        self._damaged.discard((index, term))
        positions = self.positions()
        intact = [one for one in positions if one <= (index, term) and one not in self._damaged]
        oldest_kept = min(intact[-self._retain :], default=(index, term))
        self._disk.remove(*(file_name(*position) for position in positions if position < oldest_kept))


@dataclass(slots=True)
class IncomingSnapshot:
    """A snapshot being received from the leader, one chunk at a time and in order."""

    position: tuple[int, int] = (0, 0)
    total: int = 0
    data: bytearray = field(default_factory=bytearray)

    def add(self, position: tuple[int, int], total: int, offset: int, chunk: bytes) -> bool:
        """Append `chunk` if it is the next one, and return whether the snapshot is complete.

        A chunk of a different snapshot restarts the transfer, and a chunk out of order is ignored. So
        `len(data)` is always the offset to ask for next.
        """
        if position != self.position or total != self.total:
            self.position, self.total, self.data = position, total, bytearray()
        if offset == len(self.data) and offset + len(chunk) <= total:
            self.data += chunk
        return len(self.data) == total
