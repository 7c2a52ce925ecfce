"""The identity of a data directory, stored beside the journal: its node, instance, cluster and standing.

The *instance* is a random id chosen when the directory is created. A wiped directory is a new instance with
the same node id. It has forgotten its votes and acknowledgements, so it must not count towards any majority
until it has caught up (see `standing`).
"""

import hashlib
import secrets
from collections.abc import Iterable
from pathlib import Path

import msgspec

from coordination.log.disk import Disk
from coordination.log.journal import WHAT_TO_DO

FILE_NAME = "identity.json"
NEW, JOINING, MEMBER = "new", "joining", "member"
ID_BYTES = 16
DATA_VERSION = 8
"""Incremented whenever an older version would replay the journal differently, so that it refuses the directory.

That is so for every new `handshake.PROTOCOL_VERSION`, and also for a new field of a command, which leaves the
protocol alone so that nodes can be upgraded one at a time. Up to 5: the protocol's version. 6: `lease_token`
in all session commands, and `reason` in `TaskRetry`. 7: `outdates_locks` in `RevisionRaise`.
8: `if_run_after_ms` in `TaskUpdate`, and `makes_room` in `AffinitySet`.
"""


class WrongIdentity(RuntimeError):
    """The data directory belongs to another node, cannot be read, or does not fit this version or configuration."""


class Identity(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The content of the identity file.

    `cluster_id` and `instance` are hexadecimal, and `cluster_id` is empty until the cluster is known.
    `version` is the newest DATA_VERSION that has written to this directory.
    """

    node_id: str
    instance: str
    cluster_id: str
    standing: str
    version: int = DATA_VERSION

    @property
    def votes(self) -> bool:
        """Whether this directory may take part in majorities."""
        return self.standing == MEMBER


def new_instance() -> str:
    """Return a random instance id, for a directory that has not voted or acknowledged anything yet."""
    return secrets.token_hex(ID_BYTES)


def bootstrap_cluster_id(instances: Iterable[str]) -> str:
    """Derive a new cluster's id from its founders' instance ids, so that every founder computes the same one."""
    return hashlib.sha256(b"gaia cluster\0" + "\0".join(sorted(instances)).encode()).hexdigest()[
        : 2 * ID_BYTES
    ]


def is_new(data_dir: Path) -> bool:
    """Return whether the directory belongs to no cluster yet, without opening or changing it."""
    try:
        return msgspec.json.decode((data_dir / FILE_NAME).read_bytes(), type=Identity).standing == NEW
    except FileNotFoundError:
        return True
    except (OSError, msgspec.MsgspecError, UnicodeDecodeError):
        return False  # the member refuses to start, and says why


def load(disk: Disk, node_id: str) -> Identity:
    """Return the directory's identity, creating one if the directory is empty."""
    names = disk.names()
    if FILE_NAME not in names:
        held = [name for name in names if name.startswith(("journal-", "snapshot-"))]
        if held:
            raise WrongIdentity(
                f"{FILE_NAME} is missing beside {held[0]}: restore it, or empty the directory"
            )
        identity = Identity(node_id, new_instance(), "", NEW)
        store(disk, identity)
        return identity
    try:
        identity = msgspec.json.decode(disk.read(FILE_NAME), type=Identity)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise WrongIdentity(
            f"{FILE_NAME} cannot be read ({error}): restore it, or empty the directory"
        ) from error
    if identity.node_id != node_id:
        raise WrongIdentity(
            f"this data directory belongs to node {identity.node_id!r}, not to {node_id!r}: check CLUSTER_NODE_ID"
        )
    if identity.standing != NEW and not any(name.startswith("journal-") for name in names):
        raise WrongIdentity(f"the journal is missing beside the identity. {WHAT_TO_DO}")
    return _with_our_version(identity, disk)


def _with_our_version(identity: Identity, disk: Disk) -> Identity:
    """Record our version in the directory, or raise WrongIdentity if a newer version has written to it.

    An older version must not start here, because it would skip the entries and fields it does not know.
    """
    if identity.version > DATA_VERSION:
        raise WrongIdentity(
            f"a newer GAIA has written to this data directory (format {identity.version}, this one reads "
            f"{DATA_VERSION}): run the newer version again, or restore a backup from before the upgrade on all "
            "nodes, or, if the other members run this older version, empty the directory"
        )
    if identity.version < DATA_VERSION:
        identity = msgspec.structs.replace(identity, version=DATA_VERSION)
        store(disk, identity)
    return identity


def store(disk: Disk, identity: Identity) -> None:
    """Write the identity file durably."""
    disk.replace(FILE_NAME, msgspec.json.encode(identity))
