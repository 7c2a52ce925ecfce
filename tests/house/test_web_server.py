"""The web server's handling of slow, oversized and misbehaving HTTP and WebSocket clients."""

import http.client
import os
import resource
import signal
import socket
import subprocess
import sys
import textwrap
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import aiohttp
import pytest
import urllib3
from websockets.frames import Frame, Opcode

from gaia_site.runtime import raise_open_file_limit
from tests.polling import eventually
from tests.running import free_port, status_of

ROOT = Path(__file__).resolve().parents[2]
SERVER = """
    import asyncio
    import collections
    import gc
    import os
    import socket
    import sys
    import time
    import uvloop
    from twisted.internet import asyncioreactor

    loop, errors = uvloop.new_event_loop(), []
    loop.set_exception_handler(lambda _, about: errors.append(about) or loop.default_exception_handler(about))
    asyncioreactor.install(loop)

    from gaia_site.web import frames, http as web_http, server as web_server

    if "hasty" in sys.argv:
        web_http.REQUEST_TIMEOUT_S = 1.0
        web_server.KEEP_ALIVE_S = web_http.UNREAD_TIMEOUT_S = 2
        web_http.LINGER_S = 0.5
    limits = frames.UNREAD_MAX, frames.MESSAGE_BYTES_MAX
    web_server.patch_daphne()
    steps, turns, ending = collections.Counter(), 0, asyncio.Event()

    async def application(scope, receive, send):
        await {"http": http, "websocket": echo}[scope["type"]](scope, receive, send)

    async def http(scope, receive, send):
        global turns
        body = b""
        if scope["path"] == "/refused":
            status = 413
        elif scope["path"] == "/steps":
            status, body = 200, str(steps[int(scope["query_string"])]).encode()
        else:
            status = 200
            more = True
            while more:
                message = await receive()
                if message["type"] == "http.disconnect":
                    steps[scope["client"][1]] += 1
                    return
                body += message["body"]
                more = message["more_body"]
            body = f"{len(body)} {scope['client'][0]} {scope['query_string'].decode()}".encode()
        if scope["path"] == "/headers":
            body = b",".join(name for name, _ in scope["headers"])
        if scope["path"] == "/wait":
            await receive()
            steps[scope["client"][1]] += 1
            return
        if scope["path"] == "/busy":
            await send({"type": "http.response.start", "status": status, "headers": []})
            gone = asyncio.ensure_future(receive())
            while not gone.done():
                time.sleep(0.02)  # the load itself: each turn of the loop is long
                turns += 1
                await asyncio.sleep(0)
            return
        if scope["path"] == "/drain":
            ending.set()
        if scope["path"] == "/pid":
            body = str(os.getpid()).encode()
        if scope["path"] == "/errors":
            body = str(len(errors)).encode()
        if scope["path"] == "/kept":
            gc.collect()
            lost = [one for one in gc.get_objects() if type(one) is web_http.Http and one not in one.connections]
            body = " ".join(str(one.client[1]) for one in lost if one.client).encode()
        if scope["path"] == "/turns":
            body = str(turns).encode()
        if scope["path"] == "/large":
            await send({"type": "http.response.start", "status": status, "headers": []})
            for more in (True, False):
                await send({"type": "http.response.body", "body": b"x" * 10_000_000, "more_body": more})
            steps[scope["client"][1]] += 1
            return
        headers = [(b"content-length", str(len(body)).encode())]
        await send({"type": "http.response.start", "status": status, "headers": headers})
        await send({"type": "http.response.body", "body": body})

    async def echo(scope, receive, send):
        await receive()
        # An echo must miss nothing, and have long frames.
        frames.UNREAD_MAX, frames.MESSAGE_BYTES_MAX = limits if scope["path"] == "/deaf" else (10_000, 2**20)
        protocol = scope["send_texts"].__self__
        if scope["path"] == "/no" or scope["root_path"]:
            await send({"type": "websocket.close", "code": 4403})
            if scope["query_string"] == b"forget":  # as daphne does each second with those that are over
                del protocol.server.connections[protocol]
            return
        if scope["path"] == "/dropped":  # as at the end of its time, or for a second handshake
            protocol.dropConnection()
        await send({"type": "websocket.accept"})
        await send({"type": "websocket.send", "text": scope["query_string"].decode() + " " + scope["client"][0]})
        if scope["path"] == "/many":
            scope["send_texts"](tuple(b"x" * int(size) for size in scope["query_string"].split(b",")))
            await send({"type": "websocket.close"})
            scope["send_texts"]((b"too late",))
        if scope["path"] == "/large":
            await send({"type": "websocket.send", "text": "x" * 2**21})
        if scope["path"] == "/deaf":
            while protocol.state == protocol.STATE_OPEN:
                await asyncio.sleep(0.01)
            while (await receive())["type"] == "websocket.receive":
                steps[scope["client"][1]] += 1
            return
        if scope["query_string"] == b"flood":
            while scope["has_room"].is_set():
                await send({"type": "websocket.send", "text": "x" * 100_000})
            steps[scope["client"][1]] += 1
            await scope["has_room"].wait()
            steps[scope["client"][1]] += 1
        while (message := await receive())["type"] == "websocket.receive":
            if message.get("text") == "end":
                await send({"type": "websocket.close", "code": 4403})
                return
            await send({"type": "websocket.send", "text": message.get("text")})
        steps[scope["client"][1]] += 1

    listener = socket.create_server(("127.0.0.1", int(sys.argv[1])))
    web_server.WebServer(application, listener, ending).run()
"""
HEAD = b"POST /any?q=1 HTTP/1.1\r\nHost: x\r\n"
LAST = b"GET / HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n"
UPGRADE = (
    b"GET / HTTP/1.1\r\nHost: x\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
    b"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: MTIzNDU2Nzg5MDEyMzQ1Ng==\r\n\r\n"
)


def serve(folder: Path, *options: str) -> Iterator[int]:
    (folder / "server.py").write_text(textwrap.dedent(SERVER))
    number = free_port()
    process = subprocess.Popen(
        [sys.executable, "server.py", str(number), *options],
        cwd=folder,
        env=os.environ | {"PYTHONPATH": str(ROOT)},
    )
    eventually(lambda: status_of(f"http://127.0.0.1:{number}/") == 200, "the server", 30)
    yield number
    process.kill()
    process.wait()


@pytest.fixture(scope="module")
def port(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    """The port of a web server whose application responds with the length of the request body."""
    yield from serve(tmp_path_factory.mktemp("web"))


@pytest.fixture(scope="module")
def impatient_port(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    """The port of the same server with timeouts of a second or two.

    Use it only to test those timeouts, because any other test might hit one by accident.
    """
    yield from serve(tmp_path_factory.mktemp("web"), "hasty")


@pytest.fixture
def own_port(tmp_path: Path) -> Iterator[int]:
    """The port of a server that the test may shut down."""
    yield from serve(tmp_path)


def exchange(port: int, *parts: bytes, pause_s: float = 0.0) -> bytes:
    """Send `parts`, and return everything that the server sends until it closes the connection."""
    with socket.create_connection(("127.0.0.1", port), 10) as client:
        try:
            for part in parts:
                client.sendall(part)
                time.sleep(pause_s)
        except BrokenPipeError, ConnectionResetError:
            pass  # the server closed the connection; its response is read below
        answer = b""
        try:
            while chunk := client.recv(65536):
                answer += chunk
        except ConnectionResetError:
            pass
        return answer


def get_body(port: int, target: str) -> bytes:
    with urllib3.PoolManager(timeout=10, retries=False) as anew:
        return anew.request("GET", f"http://127.0.0.1:{port}{target}").data


def resume_counter(client: socket.socket) -> Callable[[], int]:
    """Return a function that counts how often the application has resumed after waiting for this client.

    It still works after the client has disconnected.
    """
    (_, port), (_, own_port) = client.getpeername(), client.getsockname()
    return lambda: int(get_body(port, f"/steps?{own_port}"))


def test_large_body_reaches_the_application_in_full(port: int) -> None:
    answer = urllib3.request("POST", f"http://127.0.0.1:{port}/any?q=1", body=b"x" * 3_000_000, timeout=10)

    assert answer.data == b"3000000 127.0.0.1 q=1"
    assert "date" in answer.headers
    assert "server" not in answer.headers


def test_chunked_body_reaches_the_application(port: int) -> None:
    answer = exchange(
        port, HEAD + b"Transfer-Encoding: chunked\r\nConnection: close\r\n\r\n3\r\nabc\r\n", b"0\r\n\r\n"
    )

    assert answer.endswith(b"3 127.0.0.1 q=1")


@pytest.mark.parametrize(
    "more",
    [
        b"Content-Length: 3\r\nContent-Length: 4\r\n",
        b"Content-Length: 3\r\nTransfer-Encoding: chunked\r\n",
        b"Content-Length: -1\r\n",
        b"Content-Length: 3x\r\n",
        b"No colon\r\n",
        b"Host: another\r\nContent-Length: 3\r\n",
        b"Transfer-Encoding: chunked, identity\r\n",
    ],
)
def test_ambiguous_or_malformed_headers_get_400_and_a_close(port: int, more: bytes) -> None:
    assert exchange(port, HEAD + more + b"\r\nabc").startswith(b"HTTP/1.1 400")


def test_oversized_request_head_gets_400(port: int) -> None:
    for head in (
        HEAD + b"X: " + b"x" * 40_000 + b"\r\n\r\n",
        HEAD + b"".join(b"X%d: x\r\n" % number for number in range(1100)) + b"\r\n",
        b"GET /" + b"x" * 40_000 + b" HTTP/1.1\r\nHost: x\r\n\r\n",
    ):
        assert exchange(port, head).startswith(b"HTTP/1.1 400")


def test_endless_header_gets_400(port: int) -> None:
    assert exchange(port, HEAD + b"X: ", *[b"x" * 20_000] * 20).startswith(b"HTTP/1.1 400")


@pytest.mark.parametrize("begun", [b"0\r\nX: ", b"3;x="], ids=["trailer", "extension"])
def test_endless_trailer_or_chunk_extension_gets_400(port: int, begun: bytes) -> None:
    head = HEAD + b"Transfer-Encoding: chunked\r\n\r\n"

    assert exchange(port, head + begun, *[b"x" * 20_000] * 20).startswith(b"HTTP/1.1 400")


def one_byte_chunks(count: int, more: bytes = b"") -> bytes:
    return HEAD + more + b"Transfer-Encoding: chunked\r\n\r\n" + b"1\r\nx\r\n" * count + b"0\r\n\r\n"


def test_body_with_too_many_chunks_gets_400(port: int) -> None:
    assert exchange(port, one_byte_chunks(20_000, b"Connection: close\r\n")).startswith(b"HTTP/1.1 400")


def test_chunk_limit_applies_per_request_not_per_connection(port: int) -> None:
    answer = exchange(port, one_byte_chunks(19_999), one_byte_chunks(19_999, b"Connection: close\r\n"))

    assert answer.count(b"19999 127.0.0.1") == 2


def test_endless_blank_lines_after_a_request_close_the_connection(port: int) -> None:
    # `exchange` times out unless the server closes the connection.
    answer = exchange(port, HEAD + b"\r\n", *[b"\r\n" * 10_000] * 20)

    assert answer.count(b"HTTP/1.1 200") <= 1


@pytest.mark.parametrize("begun", [b"", HEAD, HEAD + b"Content-Length: 10\r\n\r\n123"])
def test_unfinished_request_times_out(impatient_port: int, begun: bytes) -> None:
    started_s = time.monotonic()

    assert exchange(impatient_port, begun) == b""
    assert 0.5 < time.monotonic() - started_s < 6


def test_trickled_body_does_not_extend_the_request_timeout(impatient_port: int) -> None:
    started_s = time.monotonic()

    exchange(impatient_port, HEAD + b"Content-Length: 100\r\n\r\n", *[b"x"] * 99, pause_s=0.1)

    assert time.monotonic() - started_s < 6


def test_rest_of_a_rejected_body_is_drained_only_for_a_limited_time(impatient_port: int) -> None:
    head = b"POST /refused HTTP/1.1\r\nHost: x\r\nContent-Length: 1000000000\r\n\r\n"
    started_s = time.monotonic()

    answer = exchange(impatient_port, head, *[b"x" * 1000] * 200, pause_s=0.05)

    assert answer.startswith(b"HTTP/1.1 413")
    assert time.monotonic() - started_s < 8


@pytest.mark.parametrize("connection", ["close", "keep-alive"])
def test_client_that_sends_its_whole_body_first_still_reads_the_413(port: int, connection: str) -> None:
    client = http.client.HTTPConnection("127.0.0.1", port, timeout=10)

    client.request("POST", "/refused", body=b"x" * 5_000_000, headers={"Connection": connection})

    assert client.getresponse().status == 413
    client.close()


def test_client_that_is_still_uploading_reads_the_413_of_a_draining_server(own_port: int) -> None:
    client = http.client.HTTPConnection("127.0.0.1", own_port, timeout=10)
    client.request("GET", "/drain")
    client.getresponse().read()

    client.request("POST", "/refused", body=b"x" * 20_000_000)

    answer = client.getresponse()
    assert (answer.status, answer.headers["Connection"]) == (413, "close")
    client.close()


@pytest.mark.parametrize(("path", "is_last"), [(b"/refused", True), (b"/any", False)])
def test_response_before_100_continue_closes_the_connection(port: int, path: bytes, is_last: bool) -> None:
    """The client may still send its body, or its next request, which would be mistaken for that body."""
    with socket.create_connection(("127.0.0.1", port), 10) as client, client.makefile("rb") as answers:
        client.sendall(HEAD.replace(b"/any", path) + b"Expect: 100-continue\r\nContent-Length: 3\r\n\r\n")
        if answers.readline().startswith(b"HTTP/1.1 100"):
            client.sendall(b"abc")
            assert (answers.readline(), answers.readline()) == (b"\r\n", b"HTTP/1.1 200 OK\r\n")

        assert (http.client.parse_headers(answers)["Connection"] == "close") is is_last


def test_connection_times_out_when_the_body_arrives_after_the_response(impatient_port: int) -> None:
    with socket.create_connection(("127.0.0.1", impatient_port), 10) as client:
        client.sendall(b"POST /refused HTTP/1.1\r\nHost: x\r\nContent-Length: 1\r\n\r\n")
        assert client.recv(1024).startswith(b"HTTP/1.1 413")

        client.sendall(b"x")

        with suppress(ConnectionResetError):  # a reset means that the byte arrived after LINGER_S
            assert client.recv(1024) == b""


def test_request_that_arrived_during_a_server_stall_is_not_timed_out(
    impatient_port: int,
) -> None:
    client = http.client.HTTPConnection("127.0.0.1", impatient_port, timeout=10)
    client.request("GET", "/pid")
    pid = int(client.getresponse().read())
    status = Path(f"/proc/{pid}/status")
    eventually(lambda: "(sleeping)" in status.read_text(), "the server to wait for its sockets again", 10)

    os.kill(pid, signal.SIGSTOP)
    try:
        eventually(lambda: "(stopped)" in status.read_text(), "the server to stand", 10)
        client.request("GET", "/any")
        time.sleep(2.0)  # the injected stall, as long as the keep-alive timeout
    finally:
        os.kill(pid, signal.SIGCONT)

    assert client.getresponse().status == 200
    client.close()


def test_pipelined_requests_are_answered_in_order(port: int) -> None:
    one = b"POST /any?q=%d HTTP/1.1\r\nHost: x\r\nContent-Length: 1\r\n%s\r\nx"

    answer = exchange(port, one % (1, b"") + one % (2, b"") + one % (3, b"Connection: close\r\n"))

    assert [answer.count(b"q=%d" % number) for number in (1, 2, 3)] == [1, 1, 1]
    assert answer.index(b"q=1") < answer.index(b"q=2") < answer.index(b"q=3")


def test_excess_pipelined_requests_close_the_connection_after_the_limit(
    port: int,
) -> None:
    answer = exchange(port, b"GET / HTTP/1.1\r\nHost: x\r\n\r\n" * 500)

    assert answer.count(b"HTTP/1.1 ") == answer.count(b"HTTP/1.1 200") == 101
    assert b"connection: close" in answer.rpartition(b"HTTP/1.1 ")[2]


def test_trailers_are_not_passed_on_as_headers(port: int) -> None:
    head = HEAD.replace(b"/any", b"/headers") + b"Transfer-Encoding: chunked\r\nConnection: close\r\n\r\n"

    answer = exchange(port, head + b"3\r\nabc\r\n0\r\nAuthorization: Bearer x\r\n\r\n")

    assert answer.startswith(b"HTTP/1.1 200")
    assert answer.endswith(b"host,transfer-encoding,connection")


@pytest.mark.parametrize("name", [b"Connection", b"Proxy-Connection"])
@pytest.mark.parametrize("is_answered_first", [False, True])
def test_a_trailer_that_says_close_ends_the_connection_instead_of_leaving_it_deaf(
    port: int, name: bytes, is_answered_first: bool
) -> None:
    """The parser ignores all that follows, so a proxy that reused the connection would wait in vain."""
    head = HEAD.replace(b"/any", b"/refused") if is_answered_first else HEAD
    with socket.create_connection(("127.0.0.1", port), 5) as client, client.makefile("rb") as answers:
        client.sendall(head + b"Transfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n")
        if is_answered_first:
            answers.peek()

        client.sendall(b"0\r\n%b: close\r\n\r\n" % name)

        assert answers.read().startswith(b"HTTP/1.1 413" if is_answered_first else b"HTTP/1.1 200")


def test_request_that_is_already_answered_gets_no_second_answer_for_a_bad_body(port: int) -> None:
    """The client would take it for the answer to its next request."""
    with socket.create_connection(("127.0.0.1", port), 5) as client, client.makefile("rb") as answers:
        client.sendall(HEAD.replace(b"/any", b"/refused") + b"Transfer-Encoding: chunked\r\n\r\n")
        answers.peek()

        client.sendall(b"no size\r\n")

        assert answers.read().count(b"HTTP/1.1 ") == 1


@pytest.mark.parametrize(
    "next_one",
    [
        b"no request\r\n\r\n",
        b"GET / HTTP/9.9\r\n\r\n",
        HEAD + b"Host: another\r\n\r\n",
        b"GET http://x:99999/ HTTP/1.1\r\nHost: x\r\n\r\n",
        UPGRADE,
    ],
)
def test_bad_pipelined_request_does_not_affect_the_previous_response(port: int, next_one: bytes) -> None:
    answer = exchange(port, HEAD + b"Content-Length: 3\r\n\r\nabc" + next_one)

    assert answer.startswith(b"HTTP/1.1 200")
    assert answer.endswith(b"3 127.0.0.1 q=1")


@pytest.mark.parametrize("connection", [b"Upgrade, HTTP2-Settings", b"Upgrade, close"])
@pytest.mark.parametrize(
    "rest", [b"Content-Length: 3\r\n\r\nabc", b"Transfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n0\r\n\r\n"]
)
def test_request_with_an_h2c_upgrade_offer_keeps_its_body(port: int, connection: bytes, rest: bytes) -> None:
    """Java's built-in HTTP client offers HTTP/2 this way by default."""
    offer = HEAD + b"Upgrade: h2c\r\nConnection: %b\r\n" % connection + rest

    answer = exchange(port, offer + LAST)

    assert b"\r\n\r\n3 127.0.0.1 q=1" in answer
    assert answer.count(b"HTTP/1.1 200") == (1 if b"close" in connection else 2)


def test_body_of_an_upgrade_offer_cannot_smuggle_a_request(port: int) -> None:
    more = b"Upgrade: other\r\nConnection: Upgrade\r\nExpect: 100-continue\r\nContent-Length: %d\r\n\r\n"
    with socket.create_connection(("127.0.0.1", port), 10) as client, client.makefile("rb") as answers:
        client.sendall(HEAD + more % len(LAST))
        assert answers.readline().startswith(b"HTTP/1.1 100")

        client.sendall(LAST + LAST)

        assert b"\r\n\r\n%d 127.0.0.1 q=1" % len(LAST) in answers.read()


def test_connect_request_gets_400(port: int) -> None:
    assert exchange(port, b"CONNECT / HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n").startswith(
        b"HTTP/1.1 400"
    )


def test_malformed_chunk_gets_400(port: int) -> None:
    assert exchange(port, HEAD + b"Transfer-Encoding: chunked\r\n\r\n", b"zz\r\n").startswith(b"HTTP/1.1 400")


def test_application_is_notified_of_a_client_disconnect(port: int) -> None:
    with socket.create_connection(("127.0.0.1", port), 10) as client:
        steps = resume_counter(client)
        client.sendall(b"GET /wait HTTP/1.1\r\nHost: x\r\n\r\n")
        time.sleep(0.2)  # let the application start waiting, which cannot be observed from outside

    eventually(lambda: steps() == 1, "the application to be told", 5)


@pytest.mark.parametrize("answered", [0, 1])
def test_disconnect_reaches_a_request_with_another_pipelined_behind_it(port: int, answered: int) -> None:
    """On its own, uvicorn notifies only the last request that it has read."""
    paths = [b"/any"] * answered + [b"/wait", b"/any"]
    with socket.create_connection(("127.0.0.1", port), 10) as client:
        steps = resume_counter(client)
        client.sendall(b"".join(b"GET %b HTTP/1.1\r\nHost: x\r\n\r\n" % path for path in paths))
        assert not answered or client.recv(1024).startswith(b"HTTP/1.1 200")

    eventually(lambda: steps() == 1, "the application to be told", 5)


def test_reset_connection_is_garbage_collected(port: int) -> None:
    """Uvicorn's keep-alive timer would otherwise retain the connection and its last request until it fires."""
    with socket.create_connection(("127.0.0.1", port), 10) as client:
        client.sendall(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
        client.recv(1)  # the rest stays unread, so closing sends a reset
        _, own_port = client.getsockname()

    assert b"%d" % own_port not in get_body(port, "/kept").split()


def request_large_response(port: int) -> socket.socket:
    """Return a client that has requested a 20 MB response and has not read any of it yet."""
    client = socket.create_connection(("127.0.0.1", port), 10)
    client.sendall(b"GET /large HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
    return client


def test_client_that_reads_nothing_does_not_block_the_application(impatient_port: int) -> None:
    with request_large_response(impatient_port) as client:
        steps = resume_counter(client)
        eventually(lambda: steps() == 1, "the application to go on", 10)


def test_slow_reader_receives_the_whole_response(impatient_port: int) -> None:
    started_s, size = time.monotonic(), 0
    with request_large_response(impatient_port) as client:
        while chunk := client.recv(100_000):
            size += len(chunk)
            time.sleep(0.02)

    assert size > 20_000_000
    assert time.monotonic() - started_s > 3  # longer than the timeout for an unread response


@pytest.mark.parametrize("size", [1, 200, 70_000, 500_000])
async def test_websocket_carries_messages_both_ways(port: int, size: int) -> None:
    async with (
        aiohttp.ClientSession() as http,
        http.ws_connect(f"http://127.0.0.1:{port}/?key=a%20b", max_msg_size=0) as link,
    ):
        assert await link.receive_str(timeout=5) == "key=a%20b 127.0.0.1"
        for text in ("é" * size, "x" * size):
            await link.send_str(text)
            assert await link.receive_str(timeout=5) == text
        await link.ping()
        await link.send_str("end")
        message = await link.receive(timeout=5)
        assert (message.type, link.close_code) == (aiohttp.WSMsgType.CLOSE, 4403)


def test_batched_messages_get_a_frame_each_and_none_follows_the_close(port: int) -> None:
    sizes = (0, 125, 126, 65_535, 65_536)
    frames = [*(Frame(Opcode.TEXT, b"x" * size) for size in sizes), Frame(Opcode.CLOSE, (1000).to_bytes(2))]

    answer = exchange(port, UPGRADE.replace(b"GET /", b"GET /many?%d,%d,%d,%d,%d" % sizes))

    assert answer.endswith(b"".join(frame.serialize(mask=False) for frame in frames))


async def test_oversized_websocket_message_closes_with_1009(port: int) -> None:
    async with aiohttp.ClientSession() as http, http.ws_connect(f"http://127.0.0.1:{port}/") as link:
        steps = resume_counter(link.get_extra_info("socket"))
        await link.receive_str(timeout=5)
        await link.send_str("x" * 1_100_000)
        assert (await link.receive(timeout=5)).type is aiohttp.WSMsgType.CLOSE
        assert link.close_code == 1009

    eventually(lambda: steps() == 1, "the application to be told", 10)


async def test_message_to_a_client_may_be_larger_than_daphne_allows(port: int) -> None:
    async with aiohttp.ClientSession() as http, http.ws_connect(f"http://127.0.0.1:{port}/large") as link:
        await link.receive_str(timeout=5)

        assert len(await link.receive_str(timeout=5)) == 2**21


async def test_messages_that_the_application_does_not_read_are_not_all_kept(port: int) -> None:
    async with aiohttp.ClientSession() as http, http.ws_connect(f"http://127.0.0.1:{port}/deaf") as link:
        steps = resume_counter(link.get_extra_info("socket"))
        await link.receive_str(timeout=5)
        for _ in range(100):
            await link.send_str("x")

    assert eventually(steps, "the application to read what was kept", 10) == 16


async def test_limit_on_a_clients_messages_does_not_apply_to_the_servers(port: int) -> None:
    async with (
        aiohttp.ClientSession() as http,
        http.ws_connect(f"http://127.0.0.1:{port}/deaf?{'x' * 8000}") as link,
    ):
        assert len(await link.receive_str(timeout=5)) > 8000
        await link.send_str("x" * 4097)
        assert (await link.receive(timeout=5)).type is aiohttp.WSMsgType.CLOSE
        assert link.close_code == 1009


async def test_invalid_websocket_frame_closes_with_1002(port: int) -> None:
    async with aiohttp.ClientSession() as http, http.ws_connect(f"http://127.0.0.1:{port}/") as link:
        await link.receive_str(timeout=5)
        link._writer.transport.write(b"\xff\x80\x00\x00\x00\x00")  # reserved bits and an unknown opcode
        assert (await link.receive(timeout=5)).type is aiohttp.WSMsgType.CLOSE
        assert link.close_code == 1002


@pytest.mark.parametrize("kind", [b"\x89", b"\x8a", b"\x00"], ids=["pings", "pongs", "parts of a message"])
def test_flood_of_frames_closes_the_websocket(port: int, kind: bytes) -> None:
    with socket.create_connection(("127.0.0.1", port), 10) as client:
        steps = resume_counter(client)
        client.sendall(UPGRADE)
        assert client.recv(1024).startswith(b"HTTP/1.1 101")

        client.sendall(b"\x01\x80\0\0\0\0" + (kind + b"\x80\0\0\0\0") * 5_000)

        eventually(lambda: steps() == 1, "the application to be told", 10)


def test_non_ascii_subprotocol_header_is_ignored(port: int) -> None:
    with socket.create_connection(("127.0.0.1", port), 10) as client:
        client.sendall(UPGRADE[:-2] + "Sec-WebSocket-Protocol: é\r\n\r\n".encode())

        assert client.recv(1024).startswith(b"HTTP/1.1 101")


def test_daphne_root_path_header_is_ignored(port: int) -> None:
    with socket.create_connection(("127.0.0.1", port), 10) as client:
        client.sendall(UPGRADE[:-2] + b"Daphne-Root-Path: /elsewhere\r\n\r\n")

        assert client.recv(1024).startswith(b"HTTP/1.1 101")


@pytest.mark.parametrize(
    ("handshake", "status"),
    [(UPGRADE[:-2] + b"Origin: http://[\r\n\r\n", 400), (UPGRADE.replace(b"GET /", b"GET /no?forget"), 403)],
    ids=["malformed", "refused and forgotten"],
)
def test_failed_websocket_handshake_raises_no_server_error(port: int, handshake: bytes, status: int) -> None:
    before = get_body(port, "/errors")

    assert exchange(port, handshake).startswith(b"HTTP/1.1 %d" % status)

    assert get_body(port, "/errors") == before


async def test_rejected_websocket_gets_403(port: int) -> None:
    async with aiohttp.ClientSession() as http:
        with pytest.raises(aiohttp.WSServerHandshakeError) as refused:
            await http.ws_connect(f"http://127.0.0.1:{port}/no")

    assert refused.value.status == 403


async def test_application_is_notified_when_a_websocket_client_vanishes(port: int) -> None:
    async with aiohttp.ClientSession() as http:
        link = await http.ws_connect(f"http://127.0.0.1:{port}/")
        steps = resume_counter(link.get_extra_info("socket"))
        await link.receive_str(timeout=5)
        link._response.connection.transport.abort()

    eventually(lambda: steps() == 1, "the application to be told", 10)


def test_application_is_notified_of_a_websocket_dropped_before_accept(port: int) -> None:
    """Accepting must not reopen the socket, or the application would wait for ever."""
    with socket.create_connection(("127.0.0.1", port), 10) as client:
        steps = resume_counter(client)
        client.sendall(UPGRADE.replace(b"GET /", b"GET /dropped"))

        eventually(lambda: steps() == 1, "the application to be told", 5)


def test_sending_to_a_closing_websocket_is_not_an_error(port: int) -> None:
    with socket.create_connection(("127.0.0.1", port), 10) as client:
        steps = resume_counter(client)
        client.sendall(UPGRADE)
        assert client.recv(1024).startswith(b"HTTP/1.1 101")

        last = (Frame(Opcode.TEXT, b"say this again"), Frame(Opcode.CLOSE, b""))
        client.sendall(b"".join(frame.serialize(mask=True) for frame in last))

        eventually(lambda: steps() == 1, "the application to be told", 10)


@pytest.mark.parametrize("does_read", [True, False])
def test_websocket_backpressure_lasts_until_the_client_reads_or_leaves(port: int, does_read: bool) -> None:
    with socket.create_connection(("127.0.0.1", port), 10) as client:
        steps = resume_counter(client)
        client.sendall(UPGRADE.replace(b"GET /", b"GET /?flood"))
        eventually(lambda: steps() > 0, "the socket to be full", 10)
        client.settimeout(0.05)
        eventually(lambda: not does_read or (read_available(client) and steps() == 2), "room", 10)

    eventually(lambda: steps() == 3, "the application to go on and end", 10)


def read_available(client: socket.socket) -> bool:
    """Read everything that has arrived, and return True."""
    with suppress(TimeoutError):
        while client.recv(1_000_000):
            pass
    return True


def test_server_stops_reading_a_websocket_whose_client_does_not_read(port: int) -> None:
    """Otherwise pongs would pile up, and each message would postpone the ping timeout of a client that answers none."""
    message = b"\x81\xfe\xff\xff\0\0\0\0" + b"x" * 0xFFFF
    with socket.create_connection(("127.0.0.1", port), 10) as client:
        steps = resume_counter(client)
        client.sendall(UPGRADE)
        assert client.recv(1024).startswith(b"HTTP/1.1 101")
        client.settimeout(1)
        with pytest.raises(TimeoutError):
            any(client.sendall(message) for _ in range(2_000))

    eventually(lambda: steps() == 1, "the application to be told", 10)


async def test_websocket_is_exempt_from_http_timeouts(impatient_port: int) -> None:
    async with (
        aiohttp.ClientSession() as http,
        http.ws_connect(f"http://127.0.0.1:{impatient_port}/") as link,
    ):
        await link.receive_str(timeout=5)
        with pytest.raises(TimeoutError):
            await link.receive(timeout=3)  # longer than all of this server's HTTP timeouts
        await link.send_str("still there")
        assert await link.receive_str(timeout=5) == "still there"


def test_open_file_limit_is_raised_to_the_hard_limit() -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(soft, hard - 1), hard))

    raise_open_file_limit()

    assert resource.getrlimit(resource.RLIMIT_NOFILE) == (hard, hard)


def test_busy_server_accepts_many_connections_per_loop_iteration(port: int) -> None:
    with ExitStack() as stack:

        def asking(path: str) -> socket.socket:
            client = stack.enter_context(socket.create_connection(("127.0.0.1", port), 10))
            client.sendall(f"GET {path} HTTP/1.1\r\nHost: x\r\n\r\n".encode())
            return client

        # The headers are sent without waiting for a late body.
        assert asking("/busy").recv(1024).startswith(b"HTTP/1.1 200")
        crowd = [asking("/turns") for _ in range(96)]
        turns = {int(client.recv(1024).partition(b"\r\n\r\n")[2]) for client in crowd}

    assert len(turns) < len(crowd) / 3


def test_web_reports_a_port_in_use_without_a_traceback():
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = str(other.getsockname()[1])
        command = [sys.executable, "manage.py", "web", "--host", "127.0.0.1", "--port", port]
        done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=60, check=False)

    assert done.returncode == 1
    assert f"cannot listen at --host 127.0.0.1 --port {port}" in done.stderr
    assert "Traceback" not in done.stderr
