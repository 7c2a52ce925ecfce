"""The data folder of an embedded system (`.gaia`): its lock, secrets, ports and process list."""

import fcntl
import json
import os
import random
import secrets
import signal
import socket
import stat
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import IO, Any

from gaia_site.embedded import processes
from gaia_site.env import SettingError, is_copied, split_address

NODE_PORTS = range(20_000, 30_000)
"""Below the kernel's ephemeral port range, so that a saved port is still free at the next start."""

_PORT_ATTEMPTS = 200


class AlreadyRunning(Exception):
    """Another `up` holds the lock, or no free port was found."""


@dataclass(frozen=True, slots=True)
class Secrets:
    """The keys that sign cookies and authenticate nodes, generated once per data folder."""

    secret_key: str
    cluster_secret: str


@dataclass(frozen=True, slots=True)
class NodeAddresses:
    """A Raft node's id and its two loopback addresses: `raft` for its peers, `http` for the web processes."""

    node_id: str
    raft: str
    http: str

    @property
    def url(self) -> str:
        """The base URL of the node's HTTP API."""
        return f"http://{self.http}"


class DataFolder:
    """The `.gaia` folder, created unreadable to others. Under root, the servers' account may traverse it."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._lock: IO[str] | None = None

    def make(self) -> None:
        """Create the folder. Raises SettingError if it cannot be created or written to."""
        try:
            self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
            if os.geteuid() == 0:
                # The servers run as another user, who must traverse the folder. Only add permissions, because
                # an existing folder may be shared, such as /tmp.
                self.path.chmod(stat.S_IMODE(self.path.stat().st_mode) | 0o011)
            (self.path / "lock").touch()
        except OSError as error:
            raise SettingError(
                f"GAIA_DATA_DIR is {self.path}, which cannot be written to ({error.strerror}). "
                "Choose a folder that this user can write to."
            ) from error

    def lock(self) -> None:
        """Lock the folder until this process exits, however it exits. Raises AlreadyRunning."""
        opened = (self.path / "lock").open("a+")
        try:
            fcntl.flock(opened, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            opened.seek(0)
            holder = opened.read().strip() or "unknown"
            opened.close()
            url = self.read("run.json").get("url")
            where = f"at {url}" if url else "still starting"
            raise AlreadyRunning(f"This system is already running: process {holder}, {where}.") from None
        opened.truncate(0)
        opened.write(f"{os.getpid()}\n")
        opened.flush()
        self._lock = opened

    def read(self, name: str) -> dict[str, Any]:
        """Return the JSON object in the file `name`; empty if the file is missing or corrupt."""
        try:
            found = json.loads((self.path / name).read_bytes())
        except FileNotFoundError, ValueError:
            return {}
        return found if isinstance(found, dict) else {}

    def write(self, name: str, content: dict[str, Any]) -> None:
        """Atomically replace a JSON file with one that only we can read."""
        self.write_text(name, json.dumps(content, indent=2) + "\n")

    def write_text(self, name: str, text: str) -> None:
        """Atomically replace a file with one that only we can read."""
        unfinished = self.path / f".{name}.{os.getpid()}"
        descriptor = os.open(unfinished, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
        with os.fdopen(descriptor, "w") as opened:
            opened.write(text)
            opened.flush()
            os.fsync(opened.fileno())
        unfinished.replace(self.path / name)

    def remove(self, name: str) -> None:
        """Remove a file if it is there."""
        (self.path / name).unlink(missing_ok=True)

    def secrets(self) -> Secrets:
        """Return the system's secrets, generating them on first use.

        A copied folder gets a new cluster secret. Its nodes have the ids of the original's nodes and remember
        their addresses, so with the same secret the two clusters could exchange members.
        """
        found = self.read("secrets.json")
        folder = str(self.path.resolve())
        if found.pop("folder", None) != folder:
            found.pop("cluster_secret", None)
        wanted = {
            name: found.get(name) or secrets.token_urlsafe(48) for name in ("secret_key", "cluster_secret")
        }
        if wanted != found:
            self.write("secrets.json", wanted | {"folder": folder})
        return Secrets(**wanted)

    def node_addresses(self, count: int) -> list[NodeAddresses]:
        """Return addresses for nodes 1 to `count`, reusing those of the last start if they are still free."""
        remembered = self.read("nodes.json").get("nodes", [])
        nodes = [NodeAddresses(**entry) for entry in remembered]
        taken = {split_address(address)[1] for node in nodes for address in (node.raft, node.http)}
        for index in range(max(count, len(nodes))):
            if index < len(nodes) and all(map(_is_free, (nodes[index].raft, nodes[index].http))):
                continue
            fresh = NodeAddresses(f"node-{index + 1}", _free_address(taken), _free_address(taken))
            nodes[index : index + 1] = [fresh]
        self.write("nodes.json", {"nodes": [asdict(node) for node in nodes]})
        return nodes[:count]

    def metrics_addresses(self, names: Sequence[str], nodes: Sequence[NodeAddresses]) -> dict[str, str]:
        """Return a metrics address for each of `names`, distinct from the addresses of `nodes`.

        The address from the last start is reused if it is still free, so that Prometheus finds it again.
        """
        remembered = self.read("metrics.json")
        of_nodes = {address for node in nodes for address in (node.raft, node.http)}
        taken = {split_address(address)[1] for address in (*of_nodes, *remembered.values())}
        for name in names:
            if name not in remembered or remembered[name] in of_nodes or not _is_free(remembered[name]):
                remembered[name] = _free_address(taken)
        self.write("metrics.json", remembered)
        return {name: remembered[name] for name in names}

    def members(self) -> set[str]:
        """Return the ids of the nodes stored here that are cluster members, or were until they were removed.

        The cluster needs a majority of them, whatever NODES says.
        """
        folders = self.path.glob("nodes/node-[1-9]")
        return {
            folder.name
            for folder in folders
            if self.read(f"nodes/{folder.name}/identity.json").get("standing") == "member"
        }

    def end_left_behind(self) -> list[str]:
        """Stop the processes left behind by a killed `up`, and return their names. Requires the lock.

        Process ids are reused, so a process counts as ours only if its `start_id` matches the one in
        `run.json`.
        """
        run = self.read("run.json")
        if is_copied(run, self.path):
            return []
        ended = []
        for entry in [*run.get("processes", []), *run.get("others", [])]:
            if entry.get("role") in {"up", "postgres", "redis"}:
                continue  # `up` is gone, and the servers have their own `end_orphan`
            start_id = processes.start_id(entry["pid"])
            if start_id is None or start_id != entry.get("start_id"):
                continue
            processes.end(entry["pid"], (signal.SIGTERM, 15), (signal.SIGKILL, 5))
            ended.append(entry["name"])
        return ended


def _free_address(taken: set[int]) -> str:
    """Return a loopback address with a free port that is not in `taken`, and add the port to `taken`."""
    for _ in range(_PORT_ATTEMPTS):
        port = random.choice(NODE_PORTS)
        address = f"127.0.0.1:{port}"
        if port not in taken and _is_free(address):
            taken.add(port)
            return address
    raise AlreadyRunning(f"No free port was found among {NODE_PORTS.start} to {NODE_PORTS.stop - 1}.")


def _is_free(address: str) -> bool:
    host, port = split_address(address)
    with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((host, port))
        except OSError:
            return False
    return True
