"""The peer transport over real sockets: authentication, limits and message order across connections."""

import errno
import os
import pickle
import socket
import struct
import threading
import time
from collections.abc import Generator
from contextlib import ExitStack, closing, contextmanager
from unittest.mock import Mock

import pytest

from coordination.log import handshake, transport, wire
from coordination.log.contract import Peer
from coordination.log.handshake import MAX_HELLO_BYTES, Handshake
from coordination.log.transport import MAX_FRAME_BYTES, MESSAGE, PeerLinks, resolve
from tests.log.net import free_ports

SECRET = "a secret that all members share"


class Heard:
    """A listener that records the connections and frames that the links report."""

    def __init__(self) -> None:
        self.up: list[str] = []
        self.down: list[str] = []
        self.partial: list[str] = []
        self.frames: list[bytes] = []

    def link_up(self, peer: str) -> None:
        self.up.append(peer)

    def link_down(self, peer: str) -> None:
        self.down.append(peer)

    def partial_frame(self, peer: str) -> None:
        self.partial.append(peer)

    def frame(self, peer: str, data: bytes) -> None:
        self.frames.append(data)


class End:
    def __init__(
        self,
        node_id: str,
        ports: dict[str, int],
        secret: str = SECRET,
        silence_s: float = 5.0,
        others: tuple[Peer, ...] = (),
        listed: tuple[Peer, ...] = (),
    ) -> None:
        peers = tuple(Peer(other, f"127.0.0.1:{port}") for other, port in ports.items() if other != node_id)
        peers += others
        self.heard = Heard()
        self.links = PeerLinks(
            node_id=node_id,
            secret=secret,
            bind=f"127.0.0.1:{ports[node_id]}",
            peers=peers,
            listed=listed,
            ping_s=silence_s / 4,
            silence_s=silence_s,
        )
        self.links.listener = self.heard


def poll_until(condition, *ends: End, limit_s: float = 10.0) -> None:
    deadline = time.monotonic() + limit_s
    while not condition():
        assert time.monotonic() < deadline, [
            (end.heard.up, end.heard.down, end.links.counters) for end in ends
        ]
        for end in ends:
            end.links.poll(0.005)


@contextmanager
def two(secret: str = SECRET, silence_s: float = 5.0) -> Generator[tuple[End, End]]:
    ports = dict(zip(("n1", "n2"), free_ports(2), strict=True))
    first, second = End("n1", ports, silence_s=silence_s), End("n2", ports, secret, silence_s=silence_s)
    try:
        yield first, second
    finally:
        first.links.close()
        second.links.close()


@contextmanager
def stranger(end: End) -> Generator[socket.socket]:
    """Open a raw, unauthenticated connection to this end."""
    with socket.create_connection(end.links._listening.getsockname(), timeout=5) as connection:
        connection.setblocking(False)
        yield connection


def is_closed(connection: socket.socket) -> bool:
    try:
        return connection.recv(1) == b""
    except BlockingIOError:
        return False
    except ConnectionResetError:
        return True


def test_partial_frames_are_reported_only_for_members_and_not_through_a_long_backlog() -> None:
    with two(silence_s=60) as (first, second), stranger(second) as unknown:
        poll_until(lambda: first.heard.up and second.heard.up, first, second)
        link = first.links._current["n2"]
        sealed = [link.session.seal(MESSAGE) for _ in range(3)]
        one, another, later = (transport.LENGTH.pack(len(frame)) + frame for frame in sealed)

        def reported(connection: socket.socket, data: bytes, *, buffered: int) -> list[str]:
            second.heard.partial.clear()
            connection.sendall(data)
            poll_until(lambda: sum(len(each.inbound) for each in second.links._links) == buffered, second)
            return second.heard.partial

        assert reported(link.socket, one[:5], buffered=5) == ["n1"]
        assert reported(unknown, b"x", buffered=6) == []
        unknown.close()
        second.links._clock = lambda: time.monotonic() + transport.PARTIAL_S
        assert reported(link.socket, one[5:] + another[:8], buffered=8) == []
        assert reported(link.socket, another[8:], buffered=0) == []
        assert reported(link.socket, later[:5], buffered=5) == ["n1"]


def test_peers_connect_and_deliver_frames_in_order() -> None:
    with two() as (first, second):
        poll_until(lambda: first.heard.up and second.heard.up, first, second)

        for number in range(300):
            assert first.links.send("n2", b"%d" % number * 50)
        poll_until(lambda: len(second.heard.frames) == 300, first, second)

        assert second.heard.frames == [b"%d" % number * 50 for number in range(300)]


def test_os_error_in_the_listener_is_not_mistaken_for_a_lost_connection() -> None:
    """The member must stop, because it may have handled half of the message."""

    def broken(_peer: str, _data: bytes) -> None:
        raise OSError("not from the socket")

    with two() as (first, second):
        poll_until(lambda: first.heard.up and second.heard.up, first, second)
        second.heard.frame = broken
        first.links.send("n2", b"any")

        with pytest.raises(OSError, match="not from the socket"):
            poll_until(lambda: second.heard.down, first, second)


def test_hanging_name_lookup_does_not_delay_other_peers(monkeypatch) -> None:
    is_over = threading.Event()

    def resolve_but_one(address: str, turn: int = 0) -> tuple[int, object]:
        if address == "gone:1":
            is_over.wait()
        return resolve(address)

    monkeypatch.setattr(transport, "resolve", resolve_but_one)
    with two() as (first, second), ExitStack() as stack:
        stack.callback(is_over.set)
        first.links.forget("n2")
        second.links.forget("n1")
        first.links.meet("n3", "gone:1")
        first.links.meet("n2", f"127.0.0.1:{second.links._listening.getsockname()[1]}")

        poll_until(lambda: first.heard.up, first, second)


def test_peer_is_dialled_as_soon_as_its_name_resolves(monkeypatch) -> None:
    is_known = threading.Event()

    def resolve_slowly(address: str, turn: int = 0) -> tuple[int, object]:
        is_known.wait(10)
        return resolve(address)

    with two() as (first, second):
        monkeypatch.setattr(transport, "resolve", resolve_slowly)
        stands_still = time.monotonic()
        first.links._clock = second.links._clock = lambda: stands_still  # no timer ever expires
        first.links.poll(0)
        is_known.set()

        poll_until(lambda: first.heard.up, first, second)


def test_peer_that_listens_only_on_the_second_address_of_its_name_is_reached(monkeypatch) -> None:
    """On a dual-stack network, a name's IPv6 address comes first, and a node bound to 0.0.0.0 is not there."""
    look_up = socket.getaddrinfo

    def two_addresses(host: str, port: int, **options: int) -> list:
        return look_up("127.0.0.2", port, **options) + look_up(host, port, **options)

    with two() as (first, second):
        monkeypatch.setattr(socket, "getaddrinfo", two_addresses)

        poll_until(lambda: first.heard.up and second.heard.up, first, second)


def test_frame_near_the_size_limit_is_delivered() -> None:
    with two() as (first, second):
        poll_until(lambda: first.heard.up and second.heard.up, first, second)
        big = os.urandom(MAX_FRAME_BYTES - 100)

        first.links.send("n2", big)
        poll_until(lambda: bool(second.heard.frames), first, second)

        assert second.heard.frames == [big]


def test_peer_with_a_wrong_secret_is_refused_and_counted() -> None:
    with two(secret="not the secret of the others") as (first, second):
        poll_until(lambda: first.links.counters.get("wrong_secret", 0) >= 2, first, second)

        assert first.heard.up == second.heard.up == []
        assert not first.links.send("n2", b"nothing leaves")


def test_pickle_bomb_is_refused_without_being_unpickled(tmp_path) -> None:
    trace = tmp_path / "exploded"

    class Bomb:
        def __reduce__(self):
            return os.system, (f"touch {trace}",)

    bomb = pickle.dumps(Bomb())
    with two() as (first, _), stranger(first) as connection:
        connection.send(struct.pack("<I", len(bomb)) + bomb)
        poll_until(lambda: is_closed(connection), first)

        assert first.links.counters["bad_frame"] == 1
        assert first.heard.frames == []
    with pytest.raises(wire.Malformed):
        wire.decode(bomb)
    assert not trace.exists()


def test_oversized_frame_is_refused_by_its_length_prefix() -> None:
    with two() as (first, _), stranger(first) as connection:
        connection.send(struct.pack("<I", MAX_HELLO_BYTES + 1))
        poll_until(lambda: is_closed(connection), first)

        assert first.links.counters["bad_frame"] == 1


def test_tampered_sealed_frame_closes_the_connection() -> None:
    ports = dict(zip(("n1", "n2"), free_ports(2), strict=True))
    acceptor = End("n2", ports)
    try:
        with stranger(acceptor) as connection:
            dialer = Handshake(SECRET, "n1", dials="n2")
            _prove(connection, dialer, acceptor)
            sealed = bytearray(dialer.session.seal(MESSAGE + b"true"))
            sealed[3] ^= 1

            connection.send(struct.pack("<I", len(sealed)) + sealed)
            poll_until(lambda: is_closed(connection), acceptor)

            assert acceptor.links.counters["bad_frame"] == 1
            assert (acceptor.heard.frames, acceptor.heard.down) == ([], ["n1"])
    finally:
        acceptor.links.close()


def _prove(connection: socket.socket, dialer: Handshake, acceptor: End) -> None:
    hello, got = dialer.hello(), bytearray()
    connection.send(struct.pack("<I", len(hello)) + hello)

    def answered() -> bool:
        try:
            got.extend(connection.recv(4096))
        except BlockingIOError:
            return False
        return len(got) >= 4 and len(got) >= 4 + struct.unpack_from("<I", got)[0]

    poll_until(answered, acceptor)
    proof = dialer.receive(bytes(got[4:]))
    connection.send(struct.pack("<I", len(proof)) + proof)
    poll_until(lambda: bool(acceptor.heard.up), acceptor)


def test_new_connection_from_a_peer_replaces_its_old_one() -> None:
    ports = dict(zip(("n1", "n2"), free_ports(2), strict=True))
    acceptor = End("n2", ports, silence_s=60)  # so that the old connection does not time out
    try:
        with stranger(acceptor) as old, stranger(acceptor) as new:
            _prove(old, Handshake(SECRET, "n1", dials="n2"), acceptor)
            acceptor.heard.up.clear()

            _prove(new, Handshake(SECRET, "n1", dials="n2"), acceptor)
            poll_until(lambda: is_closed(old), acceptor)

            assert (acceptor.heard.down, acceptor.heard.up) == (["n1"], ["n1"])
    finally:
        acceptor.links.close()


def test_second_process_with_the_same_id_is_refused_until_the_first_is_gone(monkeypatch, caplog) -> None:
    ports = dict(zip(("n1", "n2", "elsewhere"), free_ports(3), strict=True))
    elsewhere = ports.pop("elsewhere")
    first, second = End("n1", ports, silence_s=60), End("n1", ports | {"n1": elsewhere})
    peer = End("n2", ports, silence_s=60)
    peer.links.forget("n1")  # so that the two ends do not dial each other at once
    try:
        poll_until(lambda: first.heard.up and peer.heard.up, first, peer)
        monkeypatch.setattr(handshake, "THIS_PROCESS", b"another process.")

        poll_until(lambda: "id_in_use" in second.links.counters, first, peer, second)

        assert "id_in_use" in peer.links.counters
        assert any("it is at 127.0.0.1" in getattr(one, "detail", "") for one in caplog.records)
        assert (peer.heard.up, peer.heard.down, peer.heard.frames) == (["n1"], [], [])
        first.links.forget("n2")
        first.links.drop("n2", "it ends")
        poll_until(lambda: len(peer.heard.up) == 2, peer, second)
    finally:
        for end in (first, peer, second):
            end.links.close()


def test_peers_reconnect_after_a_dropped_connection() -> None:
    with two() as (first, second):
        poll_until(lambda: first.heard.up and second.heard.up, first, second)

        second.links.drop("n1", "for the test")
        poll_until(lambda: len(first.heard.up) == len(second.heard.up) == 2, first, second)

        assert (first.heard.down, second.heard.down) == (["n2"], ["n1"])


def test_peer_that_is_turned_away_after_the_handshake_backs_off() -> None:
    with two() as (first, second):
        second.links.forget("n1")
        second.heard.link_up = lambda peer: second.links.drop(peer, "it is of another cluster")
        began = time.monotonic()

        poll_until(lambda: len(second.heard.down) >= 8, first, second, limit_s=30)

        assert time.monotonic() - began > 2 * transport.LAST_RETRY_S


def test_listed_address_is_tried_if_the_node_at_the_last_known_one_turns_us_away() -> None:
    """The peer has moved, and its namesake in a replaced cluster still runs at the old address."""
    ours, old, new = free_ports(3)
    dialling = End("n1", {"n1": ours, "n2": old}, listed=(Peer("n2", f"127.0.0.1:{new}"),))
    namesake, moved = End("n2", {"n2": old}), End("n2", {"n2": new})
    namesake.heard.link_up = lambda peer: namesake.links.drop(peer, "it is of another cluster")

    with closing(dialling.links), closing(namesake.links), closing(moved.links):
        poll_until(lambda: moved.heard.up, dialling, namesake, moved)


def test_idle_links_stay_open_and_a_silent_peer_is_disconnected() -> None:
    with two(silence_s=0.3) as (first, second):
        poll_until(lambda: first.heard.up and second.heard.up, first, second)
        idle_until = time.monotonic() + 0.8
        poll_until(lambda: time.monotonic() > idle_until, first, second)
        assert (first.heard.down, second.heard.down) == ([], [])

        poll_until(lambda: first.heard.down == ["n2"], first)  # `second` is not polled, so it is silent


def test_own_stall_is_not_taken_for_the_silence_of_a_peer() -> None:
    with two(silence_s=5.0) as (first, second):
        poll_until(lambda: first.heard.up and second.heard.up, first, second)
        first.links.poll(0)

        first.links._clock = lambda: time.monotonic() + 60
        first.links.poll(0)

        assert first.heard.down == []


def test_peer_that_does_not_read_is_dropped_when_the_send_buffer_fills() -> None:
    with two() as (first, second):
        poll_until(lambda: first.heard.up and second.heard.up, first, second)
        frame = bytes(8 * 1024 * 1024)

        taken = [first.links.send("n2", frame) for _ in range(12)]

        assert taken[0]
        assert not taken[-1]
        assert first.heard.down == ["n2"]


def test_unauthenticated_connections_are_limited_in_number_and_time(monkeypatch) -> None:
    monkeypatch.setattr("coordination.log.transport.HANDSHAKE_S", 0.3)
    monkeypatch.setattr("coordination.log.transport.MAX_STRANGERS", 2)
    with two() as (first, _), stranger(first) as a, stranger(first) as b, stranger(first) as c:
        poll_until(lambda: is_closed(a), first)
        assert first.links.counters["too_many_strangers"] == 1

        poll_until(lambda: is_closed(b) and is_closed(c), first)


def test_unauthenticated_connections_cannot_lock_out_a_member(monkeypatch) -> None:
    monkeypatch.setattr("coordination.log.transport.HANDSHAKE_S", 60.0)
    monkeypatch.setattr("coordination.log.transport.MAX_STRANGERS", 2)
    with two() as (first, second), ExitStack() as strangers:
        for end in (first, first, second, second):
            strangers.enter_context(stranger(end))
        poll_until(lambda: first.heard.up and second.heard.up, first, second, limit_s=5.0)


def test_flood_of_connections_does_not_keep_a_member_from_its_step(monkeypatch) -> None:
    with two() as (first, _), ExitStack() as strangers:
        accepted = []

        def connect_again(*args: str, **named: str) -> Handshake:
            accepted.append(args)
            if len(accepted) < 100:
                strangers.enter_context(stranger(first))
            return Handshake(*args, **named)

        monkeypatch.setattr(transport, "Handshake", connect_again)
        strangers.enter_context(stranger(first))

        poll_until(lambda: accepted, first)

        assert len(accepted) < transport.MAX_STRANGERS


def test_member_accepts_connections_again_after_running_out_of_descriptors(monkeypatch) -> None:
    with closing((end := End("n1", {"n1": free_ports(1)[0]})).links), stranger(end):
        with monkeypatch.context() as patch:
            patch.setattr(socket.socket, "accept", Mock(side_effect=OSError(errno.EMFILE, "Too many files")))
            poll_until(lambda: "accept_failed" in end.links.counters, end)

        poll_until(lambda: end.links._links, end)


def test_stranger_cannot_flood_the_log_by_changing_its_name(caplog) -> None:
    with closing((end := End("n1", {"n1": free_ports(1)[0]})).links):
        for number in range(5):
            with stranger(end) as connection:
                hello = Handshake("not the secret", f"name-{number}", dials="n1").hello()
                connection.sendall(transport.LENGTH.pack(len(hello)) + hello)
        poll_until(lambda: end.links.counters.get("unproved") == 5, end)

    assert caplog.messages == ["peer_refused"]


@pytest.mark.parametrize("address", ["nonsense", "a..b:7400", "127.0.0.1:99999", "127.0.0.1:²", ":7400"])
def test_invalid_peer_address_counts_as_unreachable_without_crashing(address: str) -> None:
    # The smaller id dials, so n1 dials the invalid address of n9.
    end = End("n1", {"n1": free_ports(1)[0]}, others=(Peer("n9", address),))
    try:
        poll_until(lambda: end.links.counters.get("unreachable", 0) >= 2, end)
    finally:
        end.links.close()


def test_short_secret_is_refused_at_startup() -> None:
    with pytest.raises(ValueError, match="at least 16 characters"):
        End("n1", {"n1": 1, "n2": 2}, secret="short")
