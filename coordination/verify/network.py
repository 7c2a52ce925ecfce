"""The network between the nodes, in which each direction of a link can be cut separately.

`Namespaces` needs root. This process enters its own network and mount namespaces before starting anything,
and each node gets a network namespace on a shared bridge. A direction is cut by giving the sender a wrong MAC
address for the receiver, so its packets are silently lost, as with a broken switch. The machine's own network
is not touched.

`Proxies` is the fallback. Each node advertises the port of a proxy that forwards to its real port. The proxy
identifies the connecting node by looking up the source port in /proc/net/tcp. A direction is cut by holding
back its bytes.
"""

import asyncio
import contextlib
import ctypes
import os
import re
import shutil
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Protocol

from gaia_site.embedded import processes

_CLONE_NEWNS, _CLONE_NEWNET = 0x00020000, 0x40000000
_MS_REC, _MS_PRIVATE = 0x4000, 0x40000
_libc = ctypes.CDLL(None, use_errno=True)

SUBNET = "10.213.0"
"""Used only inside our own namespace, so it cannot clash with the machine's network."""
RAFT_PORT, HTTP_PORT = 7400, 7500
FIRST_HOST = 11
NOWHERE = "02:00:00:00:de:ad"
COMMAND_TIMEOUT_S = 10.0
HOLDER_TIMEOUT_S = 5.0
CHUNK_BYTES = 65_536


class NetworkFailed(Exception):
    """The network could not be set up or changed. The message says which step failed."""


class Network(Protocol):
    """The addresses of the nodes, which are numbered from 0, and control over the links between them."""

    kind: str

    def add(self, number: int) -> None:
        """Set up the network for a node, before it starts."""

    def prefix(self, number: int) -> tuple[str, ...]:
        """Return the words to put before the node's command."""

    def bind(self, number: int) -> str:
        """Return the address on which the node listens for its peers."""

    def address(self, number: int) -> str:
        """Return the address at which its peers reach the node."""

    def http(self, number: int) -> str:
        """Return the address of the node's HTTP API, which the web processes use."""

    async def cut(self, sender: int, receiver: int) -> None:
        """Stop all traffic from `sender` to `receiver`."""

    async def heal(self) -> None:
        """Restore all links."""

    async def close(self) -> None:
        """Release the network's resources."""


def enter_namespaces() -> bool:
    """Move this process into its own network and mount namespaces; return whether that succeeded.

    Call this before starting any thread: it affects only the calling thread and those that it starts later.
    """
    if os.geteuid() != 0 or not shutil.which("ip") or _libc.unshare(_CLONE_NEWNET | _CLONE_NEWNS) != 0:
        return False
    _libc.mount(b"none", b"/", None, _MS_REC | _MS_PRIVATE, None)
    try:
        run_ip("link", "set", "lo", "up")
        run_ip("link", "add", "gaia0", "type", "bridge")
        run_ip("addr", "add", f"{SUBNET}.1/24", "dev", "gaia0")
        run_ip("link", "set", "gaia0", "up")
    except NetworkFailed:
        return False
    return True


def run_ip(*arguments: str, prefix: Sequence[str] = ()) -> str:
    """Run `ip`, under the command `prefix` if there is one, and return its output. Raises NetworkFailed."""
    done = subprocess.run(
        [*prefix, "ip", *arguments], capture_output=True, text=True, timeout=COMMAND_TIMEOUT_S, check=False
    )
    if done.returncode != 0:
        raise NetworkFailed(f"ip {' '.join(arguments)}: {done.stderr.strip()}")
    return done.stdout


class Namespaces:
    """A network with one namespace per node. Use it only after `enter_namespaces`."""

    kind = "namespaces"

    def __init__(self) -> None:
        self._holders: dict[int, subprocess.Popen[bytes]] = {}
        self._cut: set[tuple[int, int]] = set()

    def add(self, number: int) -> None:
        """Start an idle process to hold the node's namespace, and link it to the bridge with a veth pair."""
        if number in self._holders:
            return
        holder = processes.spawn(["unshare", "--net", "sleep", "infinity"], death_signal=signal.SIGKILL)
        self._holders[number] = holder
        ends_s = time.monotonic() + HOLDER_TIMEOUT_S
        while not _has_own_namespace(holder.pid):
            if holder.poll() is not None or time.monotonic() > ends_s:
                raise NetworkFailed("unshare --net made no namespace")
            time.sleep(0.01)
        inside, veth = self.prefix(number), f"gaia{number + 1}"
        run_ip("link", "add", veth, "type", "veth", "peer", "name", "eth0", "netns", str(holder.pid))
        run_ip("link", "set", veth, "master", "gaia0")
        run_ip("link", "set", veth, "up")
        run_ip("link", "set", "lo", "up", prefix=inside)
        run_ip("link", "set", "eth0", "address", _mac_address(number), prefix=inside)
        run_ip("addr", "add", f"{self._host(number)}/24", "dev", "eth0", prefix=inside)
        run_ip("link", "set", "eth0", "up", prefix=inside)

    def prefix(self, number: int) -> tuple[str, ...]:
        """Return the `nsenter` command, which execs the node and so keeps its process id."""
        return ("nsenter", f"--net=/proc/{self._holders[number].pid}/ns/net")

    def _host(self, number: int) -> str:
        return f"{SUBNET}.{FIRST_HOST + number}"

    def bind(self, number: int) -> str:
        """Return the node's Raft address."""
        return f"{self._host(number)}:{RAFT_PORT}"

    def address(self, number: int) -> str:
        """Return the bind address, because peers connect directly."""
        return self.bind(number)

    def http(self, number: int) -> str:
        """Return the node's HTTP address."""
        return f"{self._host(number)}:{HTTP_PORT}"

    async def cut(self, sender: int, receiver: int) -> None:
        """Point the sender's neighbour entry for the receiver at a MAC address that nobody has."""
        await asyncio.to_thread(self._set_neighbour, sender, receiver, NOWHERE)
        self._cut.add((sender, receiver))

    async def heal(self) -> None:
        """Restore the correct MAC addresses."""
        for sender, receiver in self._cut:
            await asyncio.to_thread(self._set_neighbour, sender, receiver, _mac_address(receiver))
        self._cut.clear()

    def _set_neighbour(self, sender: int, receiver: int, hardware: str) -> None:
        arguments = ("neigh", "replace", self._host(receiver), "lladdr", hardware, "nud", "permanent")
        run_ip(*arguments, "dev", "eth0", prefix=self.prefix(sender))

    async def close(self) -> None:
        """Kill the holder processes, which removes their namespaces."""
        for holder in self._holders.values():
            holder.kill()
            holder.wait()
        self._holders.clear()


def _mac_address(number: int) -> str:
    return f"02:00:00:00:00:{FIRST_HOST + number:02x}"


def _has_own_namespace(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/ns/net").readlink() != Path("/proc/self/ns/net").readlink()
    except OSError:
        return False


class Proxies:
    """A network with a TCP proxy in front of each node."""

    kind = "proxies"

    def __init__(self) -> None:
        self.pids: Callable[[], dict[int, int]] = dict
        """Returns the nodes' process ids by node number."""
        self._sockets: dict[int, socket.socket] = {}
        self._ports: dict[int, tuple[int, int]] = {}
        self._servers: list[asyncio.Server] = []
        self._cut: set[tuple[int, int]] = set()
        self._open = asyncio.Event()
        self._open.set()
        self._pipes: set[asyncio.Task[None]] = set()

    def add(self, number: int) -> None:
        """Open the node's proxy socket, and pick free ports for the node itself."""
        if number in self._sockets:
            return
        listener = socket.create_server(("127.0.0.1", 0), backlog=64)
        self._sockets[number] = listener
        raft, http = (socket.create_server(("127.0.0.1", 0)) for _ in range(2))
        self._ports[number] = (raft.getsockname()[1], http.getsockname()[1])
        raft.close()
        http.close()

    async def serve(self) -> None:
        """Start the proxies of the nodes added since the last call."""
        for number in range(len(self._servers), len(self._sockets)):
            self._servers.append(await asyncio.start_server(self._accept(number), sock=self._sockets[number]))

    def _accept(
        self, number: int
    ) -> Callable[[asyncio.StreamReader, asyncio.StreamWriter], asyncio.Future[None]]:
        def accepted(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> asyncio.Future[None]:
            task = asyncio.ensure_future(self._forward(number, reader, writer))
            self._pipes.add(task)
            task.add_done_callback(self._pipes.discard)
            return task

        return accepted

    async def _forward(self, number: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer):
            port = writer.get_extra_info("peername")[1]
            dialler = await asyncio.to_thread(owner_of_port, port, self.pids())
            if dialler is None:
                return
            try:
                node = await asyncio.open_connection("127.0.0.1", self._ports[number][0])
            except OSError:
                return
            with contextlib.closing(node[1]):
                pipes = [
                    asyncio.ensure_future(self._pipe(dialler, number, reader, node[1])),
                    asyncio.ensure_future(self._pipe(number, dialler, node[0], writer)),
                ]
                try:
                    await asyncio.wait(pipes, return_when=asyncio.FIRST_COMPLETED)
                finally:
                    for pipe in pipes:
                        pipe.cancel()

    async def _pipe(
        self, sender: int, receiver: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        with contextlib.suppress(OSError):
            while chunk := await reader.read(CHUNK_BYTES):
                while (sender, receiver) in self._cut:
                    self._open.clear()
                    await self._open.wait()
                writer.write(chunk)
                await writer.drain()

    def prefix(self, number: int) -> tuple[str, ...]:
        """Return no prefix: the nodes share our network."""
        return ()

    def bind(self, number: int) -> str:
        """Return the node's real Raft address, behind the proxy."""
        return f"127.0.0.1:{self._ports[number][0]}"

    def address(self, number: int) -> str:
        """Return the address of the node's proxy."""
        return f"127.0.0.1:{self._sockets[number].getsockname()[1]}"

    def http(self, number: int) -> str:
        """Return the node's HTTP address, which is not proxied."""
        return f"127.0.0.1:{self._ports[number][1]}"

    async def cut(self, sender: int, receiver: int) -> None:
        """Hold back the bytes from `sender` to `receiver`."""
        self._cut.add((sender, receiver))

    async def heal(self) -> None:
        """Deliver the held bytes, as TCP retransmission eventually would."""
        self._cut.clear()
        self._open.set()

    async def close(self) -> None:
        """Stop listening, and end every connection."""
        for server in self._servers:
            server.close()
        for pipe in list(self._pipes):
            pipe.cancel()
        await asyncio.gather(*self._pipes, return_exceptions=True)
        for listener in self._sockets.values():
            listener.close()


def owner_of_port(port: int, pids: dict[int, int]) -> int | None:
    """Return the number of the node whose process owns the connection from local `port`."""
    inode = _inode_of(port)
    if inode is None:
        return None
    wanted = f"socket:[{inode}]"
    for number, pid in pids.items():
        try:
            if any(str(entry.readlink()) == wanted for entry in Path(f"/proc/{pid}/fd").iterdir()):
                return number
        except OSError:
            continue
    return None


def _inode_of(port: int) -> str | None:
    for line in Path("/proc/net/tcp").read_text().splitlines()[1:]:
        parts = line.split()
        if re.fullmatch(f"[0-9A-F]{{8}}:{port:04X}", parts[1]):
            return parts[9]
    return None
