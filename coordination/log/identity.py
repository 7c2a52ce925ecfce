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
from coordination.machine.versions import DATA_VERSION, OLDEST_VERSION

FILE_NAME = "identity.json"
NEW, JOINING, MEMBER = "new", "joining", "member"
ID_BYTES = 16


class WrongIdentity(RuntimeError):
    """The data directory belongs to another node, cannot be read, or does not fit this version or configuration."""


class Identity(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The content of the identity file.

    `cluster_id` and `instance` are hexadecimal, and `cluster_id` is empty until the cluster is known.
    `version` is the cluster version as far as this member knows. Nothing in the directory needs a newer one.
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
    except OSError, msgspec.MsgspecError, UnicodeDecodeError:
        return False  # the member refuses to start, and says why


def load(disk: Disk, node_id: str, data_version: int = DATA_VERSION) -> Identity:
    """Return the directory's identity for a release of `data_version`, creating one if the directory is empty."""
    names = disk.names()
    if FILE_NAME not in names:
        held = [name for name in names if name.startswith(("journal-", "snapshot-"))]
        if held:
            raise WrongIdentity(
                f"{FILE_NAME} is missing beside {held[0]}: restore it, or empty the directory"
            )
        identity = Identity(node_id, new_instance(), "", NEW, OLDEST_VERSION)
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
    if identity.version > data_version:  # we would skip the entries and fields that we do not know
        raise WrongIdentity(
            f"a newer GAIA has written to this data directory (data version {identity.version}, this one reads "
            f"{data_version}): run the newer version again, or restore a backup from before the upgrade on all "
            "nodes, or, if the other members run this older version, empty the directory"
        )
    if identity.version < OLDEST_VERSION:
        identity = msgspec.structs.replace(identity, version=OLDEST_VERSION)
        store(disk, identity)
    return identity


def store(disk: Disk, identity: Identity) -> None:
    """Write the identity file durably."""
    disk.replace(FILE_NAME, msgspec.json.encode(identity))
