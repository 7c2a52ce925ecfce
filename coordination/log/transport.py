"""Encrypted TCP connections between members, polled by the member's thread. Only DNS lookups use other threads.

A frame is a 4-byte length, checked before anything is allocated, followed by that many bytes. Frames carry
the `handshake` until both sides are authenticated, and are encrypted from then on.

Each peer has one current connection. A newly authenticated connection replaces the old one, whose unread
bytes are discarded so that messages stay in order. But it is rejected if it comes from a different process,
because two processes with one node id would have two votes.

The member with the smaller id dials. The other dials only after waiting in vain, in case its own address has
changed. Each side sends something at least every `ping_s`, and disconnects a peer that is silent for
`silence_s`.
"""

import contextlib
import errno
import logging
import os
import random
import selectors
import socket
import struct
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Protocol

from coordination.log.contract import Peer
from coordination.log.handshake import (
    BAD_FRAME,
    ID_IN_USE,
    MAX_HELLO_BYTES,
    MIN_SECRET_CHARACTERS,
    TAG_BYTES,
    Handshake,
    Refused,
    Session,
)
from gaia_site.env import split_address

log = logging.getLogger(__name__)

LENGTH = struct.Struct("<I")
PING, MESSAGE, TAKEN = b"\x00", b"\x01", b"\x02"
MAX_FRAME_BYTES = 16 * 1024 * 1024
MAX_BACKLOG_BYTES = 64 * 1024 * 1024
READ_BYTES = 1024 * 1024
MAX_READ_PER_POLL_BYTES = 8 * 1024 * 1024
MAX_STRANGERS = 32
RESOLVERS = 16
"""Enough resolver threads for one per peer, because looking up a peer that is gone can block indefinitely."""
HANDSHAKE_S = 2.0
PARTIAL_S = 3.0
"""How long partial frames are reported while frames arrive back to back.

A backlog that lasts longer comes from a leader that cannot keep up, or has stepped down since. It must not keep
the others from electing another before their callers time out.
"""
FIRST_RETRY_S, LAST_RETRY_S = 0.05, 0.5
LATE_S = 1.0
"""How long the member with the greater id waits for the other to dial."""
ACCEPT_PAUSE_S = 0.5
LOG_EVERY_S = 10.0


class CannotListen(OSError):
    """A configured address is in use or does not belong to this machine. The message is for the operator."""

    @classmethod
    def on(cls, address: str, variable: str, error: OSError) -> CannotListen:
        """Describe `error`, which came from listening on the `address` set in `variable`."""
        return cls(f"cannot listen on {address} ({variable}): {error.strerror or error}")


class Listener(Protocol):
    """The receiver of connection events and messages. It is called in the polling thread."""

    def link_up(self, peer: str) -> None:
        """Handle a newly authenticated connection to `peer`."""

    def link_down(self, peer: str) -> None:
        """Handle the loss of the connection to `peer`."""

    def partial_frame(self, peer: str) -> None:
        """Note that more of a message from `peer` has arrived, but not all of it."""

    def frame(self, peer: str, data: bytes) -> None:
        """Handle one message from `peer`."""


@dataclass(slots=True, eq=False)
class _Link:
    """One TCP connection. `peer` is authenticated once `session` is set. `number` is a serial number."""

    number: int
    socket: socket.socket
    handshake: Handshake
    dialled: str
    since: float
    is_connecting: bool = False
    awaits_room: bool = False  # whether the selector is watching for the socket to become writable
    is_closed: bool = False
    session: Session | None = None
    peer: str = ""
    inbound: bytearray = field(default_factory=bytearray)
    outbound: bytearray = field(default_factory=bytearray)
    heard: float = 0.0
    busy_since: float = 0.0  # when `inbound` was last empty
    spoke: float = 0.0

    @property
    def frame_limit(self) -> int:
        return MAX_FRAME_BYTES if self.session else MAX_HELLO_BYTES


@dataclass(slots=True)
class _Dial:
    """The reconnection state of one peer: next attempt, backoff, and DNS lookup in progress.

    `is_late` means that the peer is expected to dial us, so we wait longer.
    """

    peer: Peer
    due: float
    is_late: bool
    wait_s: float = FIRST_RETRY_S
    tries: int = 0
    resolving: Future[tuple[int, object]] | None = None

    def note_lost(self, link: _Link, now: float) -> None:
        """Plan the reconnection after an authenticated connection has ended.

        One that ended at once counts as a failed attempt: a node of another cluster can know the secret, and is
        only turned away after its greeting.
        """
        if now - link.since >= LAST_RETRY_S:
            self.wait_s, self.tries = FIRST_RETRY_S, 0
        if self.is_late:
            self.due = now + LATE_S * random.uniform(1.0, 2.0)


def resolve(address: str, turn: int = 0) -> tuple[int, object]:
    """Return the (address family, socket address) for `host:port`. This can block indefinitely.

    `turn` rotates through the host's addresses, because a peer may listen on only one, such as its IPv4 address.
    """
    host, port = split_address(address)
    choices = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    family, _, _, _, found = choices[turn % len(choices)]
    return family, found


def _two_processes(node_id: str) -> str:
    return f"another process is connected as {node_id!r}: each node needs a CLUSTER_NODE_ID of its own"


class PeerLinks:
    """All connections of one member. Only `wake` may be called from another thread.

    `listed` holds the peers' configured addresses, which every second attempt uses instead of the last known
    one. If two members have both moved, neither can tell the other its new address.
    """

    def __init__(
        self,
        *,
        node_id: str,
        secret: str,
        bind: str,
        peers: tuple[Peer, ...],
        ping_s: float,
        silence_s: float,
        listed: tuple[Peer, ...] = (),
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        if bind and len(secret) < MIN_SECRET_CHARACTERS:
            raise ValueError(f"CLUSTER_SECRET must have at least {MIN_SECRET_CHARACTERS} characters")
        if any(peer.node_id == node_id for peer in peers) or len({p.node_id for p in peers}) != len(peers):
            raise ValueError("peers must have distinct node ids, different from this member's")
        self._node_id, self._secret, self._clock = node_id, secret, clock
        self._ping_s, self._silence_s = ping_s, silence_s
        self._polled_at = clock()
        self._listed = {peer.node_id: peer for peer in listed}
        self._dials: dict[str, _Dial] = {}
        self._links: set[_Link] = set()
        self._current: dict[str, _Link] = {}
        # All reads share this buffer. Allocating one of this size from the kernel takes longer than a whole
        # step.
        self._incoming = memoryview(bytearray(READ_BYTES))
        self._count = 0
        self.counters: dict[str, int] = {}
        self._logged: dict[tuple[str, str], float] = {}
        self.listener: Listener
        self._selector = selectors.DefaultSelector()
        self._wake_lock = threading.Lock()
        self._wake = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._selector.register(self._wake, selectors.EVENT_READ, None)
        self._resolver: ThreadPoolExecutor | None = None
        self._is_resolving = False
        try:
            self._listening: socket.socket | None = self._listen(bind) if bind else None
        except OSError as error:
            raise CannotListen.on(bind, "CLUSTER_BIND_ADDR", error) from error
        self._accept_from = 0.0
        # No timer expires before this time, and 0 means that it must be recomputed. Traffic only postpones a
        # connection's timers, so the value can be cached instead of recomputed for every frame.
        self._quiet_until = 0.0
        for peer in peers:
            self.meet(peer.node_id, peer.address)

    def _listen(self, bind: str) -> socket.socket:
        family, address = resolve(bind)
        listening = socket.socket(family, socket.SOCK_STREAM)
        listening.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listening.setblocking(False)
        listening.bind(address)  # type: ignore[arg-type]
        listening.listen(64)
        self._selector.register(listening, selectors.EVENT_READ, None)
        return listening

    # ---- the interface for the outbox and the replica

    def meet(self, peer: str, address: str) -> None:
        """Stay connected to `peer` from now on, using `address` when we dial."""
        if self._listening is None or not address:
            return
        dial = self._dials.get(peer)
        if dial is not None:
            dial.peer = Peer(peer, address)
            return
        is_late = peer < self._node_id
        due = self._clock() + (LATE_S * random.uniform(1.0, 2.0) if is_late else 0.0)
        self._dials[peer] = _Dial(Peer(peer, address), due, is_late)
        self._quiet_until = 0.0

    def forget(self, peer: str) -> None:
        """Stop dialling `peer`. An open connection stays open, so that the peer can still be notified."""
        self._dials.pop(peer, None)

    def send(self, peer: str, frame: bytes) -> bool:
        """Encrypt and queue a frame. Return False if there is no connection, or it had to be closed."""
        link = self._current.get(peer)
        if link is None or link.session is None:
            return False
        if len(frame) + 1 + TAG_BYTES > MAX_FRAME_BYTES:
            raise AssertionError(f"a frame of {len(frame)} bytes is over the limit of {MAX_FRAME_BYTES}")
        self._queue_frame(link, link.session.seal(MESSAGE + frame))
        if len(link.outbound) > MAX_BACKLOG_BYTES:
            self._close(link, "it does not read what it is sent")
        return not link.is_closed

    def backlog(self, peer: str) -> int:
        """Return the number of bytes queued for `peer` that the socket has not accepted yet."""
        link = self._current.get(peer)
        return len(link.outbound) if link else 0

    def drop(self, peer: str, reason: str) -> None:
        """Close the current connection with this peer."""
        link = self._current.get(peer)
        if link is not None:
            self._close(link, reason)

    def wake(self) -> None:
        """Interrupt a `poll` in progress. Safe from any thread, even after `close`."""
        with self._wake_lock:
            if self._wake >= 0:
                os.eventfd_write(self._wake, 1)

    # ---- the poll

    def poll(self, timeout_s: float) -> None:
        """Wait for I/O, a wake-up or the timeout, deliver what arrived, and then run the timers that are due."""
        if not self._quiet_until:
            self._quiet_until = self._next_timer()
        timeout_s = max(0.0, min(timeout_s, self._quiet_until - self._clock()))
        for key, events in self._selector.select(timeout_s):
            if key.fileobj is self._listening:
                self._accept()
            elif key.fd == self._wake:
                with contextlib.suppress(BlockingIOError):
                    os.eventfd_read(self._wake)
                if self._is_resolving:
                    self._quiet_until = 0.0
            elif not key.data.is_closed:
                self._on_socket_event(key.data, events)
        now = self._clock()
        self._excuse_own_stall(now)
        if self._quiet_until <= now:
            self._run_timers(now)
            self._quiet_until = 0.0

    def _excuse_own_stall(self, now: float) -> None:
        """Count the time since the last poll as at most `ping_s` of silence.

        A longer gap means that we were stalled, and peers on the same machine or disk probably were too.
        """
        stalled_s, self._polled_at = now - self._polled_at - self._ping_s, now
        if stalled_s > 0:
            for link in self._links:
                link.heard = min(now, link.heard + stalled_s)

    def _on_socket_event(self, link: _Link, events: int) -> None:
        # Socket errors are caught where they arise. An OSError from the listener must stop the member.
        try:
            if link.is_connecting and not self._connected(link):
                return
            if events & selectors.EVENT_WRITE:
                self._write(link)
            if events & selectors.EVENT_READ and not link.is_closed:
                self._read(link)
        except Refused as refused:
            self._refuse(link, refused)

    def _next_timer(self) -> float:
        timers = [dial.due for dial in self._dials.values() if self._needs_dial(dial)]
        for link in self._links:
            if link.session is None:
                timers.append(link.since + HANDSHAKE_S)
            else:
                timers.append(min(link.spoke + self._ping_s, link.heard + self._silence_s))
        if self._accept_from:
            timers.append(self._accept_from)
        return min(timers, default=float("inf"))

    def _run_timers(self, now: float) -> None:
        """Run the timers: timeouts, pings and dialling.

        Call this after reading, or unread data would look like silence.
        """
        for link in list(self._links):
            if link.session is None:
                if now - link.since > HANDSHAKE_S:
                    self._close(link, "it did not authenticate in time")
            elif now - link.heard > self._silence_s:
                self._close(link, "silent for too long")
            elif now - link.spoke >= self._ping_s:
                self._queue_frame(link, link.session.seal(PING))
        for dial in self._dials.values():
            is_known = dial.resolving is not None and dial.resolving.done()
            if self._needs_dial(dial) and (is_known or dial.due <= now):
                self._dial(dial, now)
        self._is_resolving = any(dial.resolving is not None for dial in self._dials.values())
        if self._accept_from and self._accept_from <= now and self._listening is not None:
            self._accept_from = 0.0
            self._selector.register(self._listening, selectors.EVENT_READ, None)

    # ---- connecting

    def _needs_dial(self, dial: _Dial) -> bool:
        is_trying = any(link.dialled == dial.peer.node_id for link in self._links)
        return not is_trying and dial.peer.node_id not in self._current

    def _dial(self, dial: _Dial, now: float) -> None:
        """Resolve the address in the background, then connect. Retries use exponential backoff with jitter."""
        if self._resolver is None:
            self._resolver = ThreadPoolExecutor(RESOLVERS, "resolver")
        if dial.resolving is None:
            peer = self._listed.get(dial.peer.node_id, dial.peer) if dial.tries % 2 else dial.peer
            dial.resolving = self._resolver.submit(resolve, peer.address, dial.tries // 2)
            dial.tries += 1
            dial.resolving.add_done_callback(lambda _: self.wake())
        if not dial.resolving.done():
            dial.due = now + LAST_RETRY_S
            return
        resolving, dial.resolving = dial.resolving, None
        dial.due = now + (LATE_S if dial.is_late else dial.wait_s) * random.uniform(0.5, 1.0)
        dial.wait_s = min(dial.wait_s * 2, LAST_RETRY_S)
        try:
            family, address = resolving.result()
            self._connect(dial.peer.node_id, family, address, now)
        except (OSError, ValueError) as error:
            # A malformed host name raises ValueError. The log may contain such an address, so it must not
            # crash the member.
            self._record_failure("unreachable", dial.peer.node_id, str(error))

    def _connect(self, peer: str, family: int, address: object, now: float) -> None:
        connecting = socket.socket(family, socket.SOCK_STREAM)
        connecting.setblocking(False)
        code = connecting.connect_ex(address)  # type: ignore[arg-type]
        if code not in (0, errno.EINPROGRESS):
            connecting.close()
            raise OSError(code, os.strerror(code))
        handshake = Handshake(self._secret, self._node_id, dials=peer)
        link = self._add(connecting, handshake, peer, now)
        link.is_connecting = True
        self._selector.modify(connecting, selectors.EVENT_WRITE, link)

    def _connected(self, link: _Link) -> bool:
        code = link.socket.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        if code:
            self._close(link, os.strerror(code))
            return False
        link.is_connecting = False
        self._selector.modify(link.socket, selectors.EVENT_READ, link)
        self._queue_frame(link, link.handshake.hello())
        return True

    def _accept(self) -> None:
        """Accept one connection. Accepting until none is left would let a flood keep the member from its step."""
        assert self._listening is not None, "only a listening member accepts"
        try:
            accepted, _ = self._listening.accept()
            strangers = [link for link in self._links if link.session is None and not link.dialled]
            if len(strangers) >= MAX_STRANGERS:
                # Evict the oldest. If we rejected the newest, a client that held every slot could lock
                # the members out.
                detail = f"{len(strangers)} connections have not authenticated yet"
                self._record_failure("too_many_strangers", "", detail)
                self._close(
                    min(strangers, key=lambda link: link.number),
                    "evicted for a newer unauthenticated connection",
                )
            accepted.setblocking(False)
            self._add(accepted, Handshake(self._secret, self._node_id), "", self._clock())
        except BlockingIOError:
            return
        except OSError as error:
            # For example, we are out of file descriptors. The listening socket stays readable, so pause
            # accepting to avoid a busy loop.
            self._record_failure("accept_failed", "", str(error))
            self._selector.unregister(self._listening)
            self._accept_from = self._clock() + ACCEPT_PAUSE_S
            self._quiet_until = 0.0

    def _add(self, connection: socket.socket, handshake: Handshake, dialled: str, now: float) -> _Link:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._count += 1
        link = _Link(self._count, connection, handshake, dialled, now)
        self._links.add(link)
        self._quiet_until = 0.0
        self._selector.register(connection, selectors.EVENT_READ, link)
        return link

    # ---- bytes

    def _queue_frame(self, link: _Link, frame: bytes) -> None:
        link.spoke = self._clock()
        was_empty = not link.outbound
        link.outbound += LENGTH.pack(len(frame)) + frame
        if was_empty:
            self._write(link)

    def _write(self, link: _Link) -> None:
        if link.outbound:
            try:
                sent = link.socket.send(link.outbound)
            except BlockingIOError:
                sent = 0
            except OSError as error:
                self._close(link, str(error))
                return
            del link.outbound[:sent]
        if link.awaits_room != bool(link.outbound):
            link.awaits_room = not link.awaits_room
            wanted = selectors.EVENT_READ | (selectors.EVENT_WRITE if link.awaits_room else 0)
            self._selector.modify(link.socket, wanted, link)

    def _read(self, link: _Link) -> None:
        taken = 0
        while taken < MAX_READ_PER_POLL_BYTES and not link.is_closed:
            try:
                size = link.socket.recv_into(self._incoming)
            except BlockingIOError:
                return
            except OSError as error:
                self._close(link, str(error))
                return
            if not size:
                self._close(link, "it closed the connection")
                return
            link.heard = self._clock()
            if not link.inbound:
                link.busy_since = link.heard
            link.inbound += self._incoming[:size]
            taken += size
            self._take_frames(link)
            if size < READ_BYTES:
                return

    def _take_frames(self, link: _Link) -> None:
        at = 0
        while not link.is_closed and len(link.inbound) - at >= LENGTH.size:
            (size,) = LENGTH.unpack_from(link.inbound, at)
            if size > link.frame_limit:
                raise Refused(BAD_FRAME, f"a frame of {size} bytes is over the limit of {link.frame_limit}")
            if len(link.inbound) - at < LENGTH.size + size:
                break
            frame = bytes(link.inbound[at + LENGTH.size : at + LENGTH.size + size])
            at += LENGTH.size + size
            self._handle_frame(link, frame)
        del link.inbound[:at]
        is_partial = link.inbound and self._current.get(link.peer) is link
        if is_partial and link.heard - link.busy_since < PARTIAL_S:
            self.listener.partial_frame(link.peer)

    def _handle_frame(self, link: _Link, frame: bytes) -> None:
        if link.session is None:
            answer = link.handshake.receive(frame)
            if answer is not None:
                self._queue_frame(link, answer)
            if link.handshake.session is not None and not link.is_closed:
                self._open(link)
            return
        plain = link.session.open(frame)
        if plain[:1] == MESSAGE:
            self.listener.frame(link.peer, plain[1:])
        elif plain == TAKEN:
            if link.peer in self._dials:
                self._dials[link.peer].due = self._clock() + LATE_S
            raise Refused(ID_IN_USE, _two_processes(self._node_id))
        elif plain != PING:
            raise Refused(BAD_FRAME, f"unknown kind of frame {plain[:1]!r}")

    # ---- opening and closing links

    def _open(self, link: _Link) -> None:
        link.session, link.peer = link.handshake.session, link.handshake.peer
        old = self._current.get(link.peer)
        if old is not None and old.handshake.peer_process != link.handshake.peer_process:
            assert link.session is not None, "a link is opened when it is proved"
            host = "an unknown address"
            with contextlib.suppress(OSError):  # it may have reset the connection already
                host = link.socket.getpeername()[0]
            self._queue_frame(link, link.session.seal(TAKEN))
            raise Refused(ID_IN_USE, f"it is at {host}, and {_two_processes(link.peer)}")
        if old is not None:
            self._close(old, "a newer connection took its place")
        self._current[link.peer] = link
        link.heard = self._clock()
        self._quiet_until = 0.0
        log.info("peer_connected", extra={"peer": link.peer, "connection": link.number})
        self.listener.link_up(link.peer)

    def _refuse(self, link: _Link, refused: Refused) -> None:
        self._record_failure(refused.reason, link.peer or link.handshake.peer, refused.detail)
        self._close(link, str(refused))

    def _record_failure(self, reason: str, peer: str, detail: str) -> None:
        """Count a failure. Logging is throttled, because a misconfigured peer retries constantly."""
        self.counters[reason] = self.counters.get(reason, 0) + 1
        now = self._clock()
        key = reason, peer if peer in self._dials else ""  # a stranger can give a new name each time
        if now - self._logged.get(key, float("-inf")) >= LOG_EVERY_S:
            self._logged[key] = now
            log.warning("peer_refused", extra={"reason": reason, "peer": peer, "detail": detail})

    def _close(self, link: _Link, reason: str) -> None:
        if link.is_closed:
            return
        link.is_closed = True
        self._links.discard(link)
        self._quiet_until = 0.0
        self._selector.unregister(link.socket)
        link.socket.close()
        if link.session is None and link.handshake.peer and not link.dialled:
            # A dialer with a different secret detects the mismatch first, from our proof, and hangs up.
            # Report it on this side too.
            self._record_failure(
                "unproved", link.handshake.peer, f"it left without proving that it holds the secret: {reason}"
            )
        if self._current.get(link.peer) is link:
            del self._current[link.peer]
            log.info(
                "peer_disconnected", extra={"peer": link.peer, "connection": link.number, "reason": reason}
            )
            if dial := self._dials.get(link.peer):
                dial.note_lost(link, self._clock())
            self.listener.link_down(link.peer)

    def close(self) -> None:
        """Close all sockets without notifying the listener."""
        for link in self._links:
            link.socket.close()
        self._links.clear()
        self._current.clear()
        if self._listening is not None:
            self._listening.close()
        if self._resolver is not None:
            self._resolver.shutdown(wait=False, cancel_futures=True)
        self._selector.close()
        with self._wake_lock:
            os.close(self._wake)
            self._wake = -1
