"""The node's HTTP server: keep-alive, pipelining, backpressure and limits on unauthenticated clients."""

import asyncio
import gc
from collections.abc import AsyncIterator
from contextlib import suppress

import pytest
import uvloop

from coordination.node import server as node_server
from coordination.node.server import Request, Response, Server
from tests.log.net import free_ports

BODY_BYTES_MAX = 1_000
LARGE_BYTES = 1_000_000
"""The size of a large response. A few of them exceed the buffers of both sockets."""


class Answers:
    """A request handler that echoes, except for the paths /fail, /large and /wait."""

    def __init__(self) -> None:
        self.may_go_on = asyncio.Event()
        self.begun = asyncio.Event()
        self.was_cancelled = asyncio.Event()
        self.large = 0

    async def __call__(self, request: Request) -> Response:
        if request.target == "/fail":
            raise RuntimeError("as asked")
        if request.target == "/large":
            self.large += 1
            return Response(bytes(LARGE_BYTES))
        if request.target == "/wait":
            self.begun.set()
            try:
                await self.may_go_on.wait()
            except asyncio.CancelledError:
                self.was_cancelled.set()
                raise
        return Response(request.body or request.target.encode(), headers={"X-Method": request.method})


def has_authorization(request: Request) -> bool:
    return bool(request.authorization)


class Client:
    def __init__(self, port: int) -> None:
        self.port = port

    async def open(self) -> Client:
        self.reader, self.writer = await asyncio.open_connection("127.0.0.1", self.port)
        return self

    def send(self, method: str, target: str, body: bytes = b"", more: str = "") -> None:
        head = f"{method} {target} HTTP/1.1\r\nHost: node\r\nContent-Length: {len(body)}\r\n{more}\r\n"
        self.writer.write(head.encode() + body)

    async def answer(self, *, has_body: bool = True) -> tuple[int, bytes]:
        async with asyncio.timeout(5):
            head = (await self.reader.readuntil(b"\r\n\r\n")).lower()
            length = int(head.partition(b"content-length: ")[2].partition(b"\r")[0])
            return int(head[9:12]), await self.reader.readexactly(length) if has_body else b""

    async def is_ended(self) -> bool:
        async with asyncio.timeout(5):
            return await self.reader.read() == b""


@pytest.fixture
async def answers() -> Answers:
    return Answers()


@pytest.fixture
async def server(answers: Answers) -> AsyncIterator[Server]:
    (port,) = free_ports(1)
    server = Server(answers, BODY_BYTES_MAX, has_authorization)
    await server.listen("127.0.0.1", port)
    server.port = port
    yield server
    await server.close(0.1)


@pytest.fixture
async def client(server: Server) -> AsyncIterator[Client]:
    client = await Client(server.port).open()
    yield client
    client.writer.close()


async def test_connection_is_kept_alive_between_requests(client):
    client.send("GET", "/one")
    first = await client.answer()
    client.send("POST", "/two", b"body")

    assert (first, await client.answer()) == ((200, b"/one"), (200, b"body"))


async def test_pipelined_requests_are_answered_in_order(client):
    for number in range(20):
        client.send("GET", f"/{number}")

    assert [await client.answer() for _ in range(20)] == [(200, f"/{n}".encode()) for n in range(20)]


async def test_connection_close_header_ends_the_connection(client):
    client.send("GET", "/last", more="Connection: close\r\n")

    assert await client.answer() == (200, b"/last")
    assert await client.is_ended()


async def test_head_request_gets_no_body(client):
    client.send("HEAD", "/one")
    client.send("GET", "/two")

    assert await client.answer(has_body=False) == (200, b"")
    assert await client.answer() == (200, b"/two")


@pytest.mark.parametrize(
    ("sent", "status"),
    [
        (b"POST / HTTP/1.1\r\nContent-Length: 1001\r\n\r\n" + bytes(1001), 413),
        (b"GET /" + b"x" * node_server.HEAD_BYTES_MAX, 431),
        (b"GET / HTTP/1.1\r\nX: " + b"x" * node_server.HEAD_BYTES_MAX, 431),
        (b"no request at all\r\n\r\n", 400),
        (b"POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n0\r\nX: and so on", 411),
    ],
)
async def test_oversized_or_malformed_request_is_refused_and_disconnected(client, sent, status):
    client.writer.write(sent)

    assert (await client.answer())[0] == status
    assert await client.is_ended()


async def test_pipelining_pauses_while_the_client_does_not_read(client, server, answers):
    many = 50
    for _ in range(many):
        client.send("GET", "/large")
    other = await Client(server.port).open()
    for _ in range(many):
        other.send("GET", "/small")
        await other.answer()
    other.writer.close()

    assert answers.large < many
    assert [len((await client.answer())[1]) for _ in range(many)] == [LARGE_BYTES] * many


async def test_malformed_request_during_a_large_response_ends_the_connection(client, monkeypatch):
    monkeypatch.setattr(f"{__name__}.LARGE_BYTES", 20_000_000)
    client.send("GET", "/large")
    await client.reader.readexactly(1)
    client.writer.write(b"no request at all\r\n\r\n")

    async with asyncio.timeout(5):
        assert len(await client.reader.read()) > LARGE_BYTES


async def test_handler_exception_gives_500_and_keeps_the_connection(client):
    client.send("GET", "/fail")
    client.send("GET", "/next")

    assert await client.answer() == (500, b"")
    assert await client.answer() == (200, b"/next")


async def test_client_disconnect_cancels_its_handler(client, answers):
    client.send("POST", "/wait")
    await asyncio.wait_for(answers.begun.wait(), 5)

    client.writer.close()

    await asyncio.wait_for(answers.was_cancelled.wait(), 5)


def test_response_to_a_client_that_just_disconnected_logs_no_error():
    """`wait_for` returns a result that arrives together with its cancellation, and uvloop refuses to write it."""

    async def ask() -> list[dict]:
        failures: list[dict] = []
        asyncio.get_running_loop().set_exception_handler(lambda _, failure: failures.append(failure))

        async def after_the_end(request: Request) -> Response:
            client.writer.close()
            with suppress(asyncio.CancelledError):
                await asyncio.Future()
            is_over.set()
            return Response(b"late")

        server, (port,), is_over = (
            Server(after_the_end, 1_000, has_authorization),
            free_ports(1),
            asyncio.Event(),
        )
        await server.listen("127.0.0.1", port)
        client = await Client(port).open()
        client.send("GET", "/")
        await asyncio.wait_for(is_over.wait(), 20)
        await server.close(5)
        gc.collect()  # a task's exception is reported when the task is collected
        return failures

    assert uvloop.run(ask()) == []


async def test_shutdown_lets_requests_in_progress_finish(client, server, answers):
    idle = await Client(server.port).open()
    client.send("POST", "/wait", b"done")
    await asyncio.wait_for(answers.begun.wait(), 5)

    closing = asyncio.ensure_future(server.close(5))
    assert await idle.is_ended()
    answers.may_go_on.set()

    assert await client.answer() == (200, b"done")
    await closing
    assert await client.is_ended()


async def test_unfinished_bodies_are_evicted_to_bound_memory_and_admit_new_requests(
    client, server, monkeypatch
):
    """The sender can be authenticated only once the whole body has arrived."""
    monkeypatch.setattr(node_server, "ARRIVING_BYTES_MAX", 2_500)
    strangers = [await Client(server.port).open() for _ in range(4)]
    for stranger in strangers:
        stranger.writer.write(b"POST / HTTP/1.1\r\nContent-Length: 1000\r\n\r\n" + bytes(900))
        await asyncio.sleep(0.05)

    client.send("POST", "/", bytes(900))

    assert await client.answer() == (200, bytes(900))
    assert [await stranger.is_ended() for stranger in strangers[:3]] == [True] * 3
    assert server.arriving_bytes == 900
    strangers[3].writer.write(bytes(100))
    assert await strangers[3].answer() == (200, bytes(1_000))
    assert server.arriving_bytes == 0


async def test_oldest_stranger_is_dropped_but_not_an_authenticated_long_poll(
    client, server, answers, monkeypatch
):
    monkeypatch.setattr(node_server, "STRANGERS_MAX", 1)
    client.send("GET", "/wait", more="Authorization: signed\r\n")
    await asyncio.wait_for(answers.begun.wait(), 5)

    older, newer = await Client(server.port).open(), await Client(server.port).open()

    assert await older.is_ended()
    answers.may_go_on.set()
    newer.send("GET", "/new")
    assert (await client.answer(), await newer.answer()) == ((200, b"/wait"), (200, b"/new"))
    older.writer.close()
    newer.writer.close()


async def test_idle_connection_is_closed(client, server, monkeypatch):
    monkeypatch.setattr(node_server, "IDLE_S", 0.0)
    client.send("GET", "/one")
    await client.answer()

    server._end_idle()

    assert await client.is_ended()
