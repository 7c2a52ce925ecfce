"""Graceful shutdown of the web process: requests in progress are completed before it exits."""

import asyncio
import http.client
import os
import signal
import socket
import subprocess
import sys
import textwrap
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
import urllib3

from gaia_site.web.drain import Drain
from tests.polling import eventually
from tests.running import status_of

ROOT = Path(__file__).resolve().parents[2]
APPLICATION = """
    import asyncio
    import threading
    from pathlib import Path
    from gaia_site.web.drain import Drain

    async def slow(scope, receive, send):
        if scope["type"] == "http":
            if scope["path"] == "/held":
                Path("held").touch()
                while Path("held").exists():
                    await asyncio.sleep(0.01)
            answer = asyncio.sleep(float(scope["query_string"] or 0))
            if scope["path"] == "/in-a-thread":  # which waits for this loop, as Django's middleware does
                there = asyncio.run_coroutine_threadsafe(answer, asyncio.get_running_loop())
                answer = asyncio.to_thread(there.result)
            if scope["path"] == "/thread-left-behind":  # as by a request that came while the server stopped
                there = asyncio.run_coroutine_threadsafe(asyncio.sleep(60), asyncio.get_running_loop())
                threading.Thread(target=there.result).start()
            await answer
            await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"4")]})
            await send({"type": "http.response.body", "body": b"done"})

    ending = asyncio.Event()
    application = Drain(slow, ending)
    application.end_on_signals()
"""
OUR_SERVER = """
    import socket
    import sys
    import uvloop
    from twisted.internet import asyncioreactor

    asyncioreactor.install(uvloop.new_event_loop())

    from slow_site import application, ending
    from gaia_site.web.server import WebServer

    WebServer(application, socket.socket(fileno=int(sys.argv[2])), ending).run()
"""


@pytest.fixture(params=["our server", "daphne alone"])
def web(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[tuple[subprocess.Popen[bytes], str]]:
    """A server process and its URL. Each response takes as many seconds as the query string says.

    A request for `/held` creates a file named `held`, and is answered once that file is deleted.
    """
    (tmp_path / "slow_site.py").write_text(textwrap.dedent(APPLICATION))
    (tmp_path / "ours.py").write_text(textwrap.dedent(OUR_SERVER))
    command = {
        "our server": ["ours.py"],
        "daphne alone": ["-m", "daphne", "-v", "0", "slow_site:application"],
    }[request.param]
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        listener.listen()
        os.set_inheritable(listener.fileno(), True)
        process = subprocess.Popen(
            [sys.executable, *command, "--fd", str(listener.fileno())],
            cwd=tmp_path,
            env=os.environ | {"PYTHONPATH": str(ROOT)},
            pass_fds=[listener.fileno()],
        )
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"
    assert urllib3.request("GET", url, timeout=30.0).data == b"done"
    yield process, url
    if process.poll() is None:
        process.kill()
    process.wait()


def test_sigterm_lets_an_open_request_finish_before_exit(
    web: tuple[subprocess.Popen[bytes], str], tmp_path: Path
) -> None:
    process, url = web
    with ThreadPoolExecutor(1) as pool:
        asking = pool.submit(urllib3.request, "GET", f"{url}/held", timeout=40.0, retries=False)
        eventually((tmp_path / "held").exists, "the request to be open", 20)

        process.send_signal(signal.SIGTERM)
        eventually(lambda: status_of(f"{url}/readyz") != 200, "it to be ready no more", 10)
        (tmp_path / "held").unlink()

    assert asking.result().data == b"done"
    assert process.wait(10) == 0


@pytest.mark.parametrize("web", ["our server"], indirect=True)
def test_requests_during_shutdown_are_answered_or_refused_but_never_cut_off(
    web: tuple[subprocess.Popen[bytes], str],
) -> None:
    process, url = web
    answers = [0] * 8

    def ask_until_refused(number: int) -> None:
        with closing(http.client.HTTPConnection(url.removeprefix("http://"), timeout=20)) as kept:
            for _ in range(100_000):
                try:
                    kept.request("POST", "/?0.001")
                except ConnectionRefusedError:
                    return  # nothing was sent, so a proxy can safely retry elsewhere
                assert kept.getresponse().read() == b"done"
                answers[number] += 1

    with ThreadPoolExecutor(len(answers)) as pool:
        asking = pool.map(ask_until_refused, range(len(answers)))
        eventually(lambda: min(answers) > 10, "traffic", 20)

        process.send_signal(signal.SIGTERM)

        list(asking)
    assert process.wait(5) == 0


@pytest.mark.parametrize("web", ["our server"], indirect=True)
def test_shutdown_closes_old_idle_connections_and_still_serves_the_newest(
    web: tuple[subprocess.Popen[bytes], str], tmp_path: Path
) -> None:
    process, url = web
    with ExitStack() as stack:
        held, *idle = (
            stack.enter_context(closing(http.client.HTTPConnection(url.removeprefix("http://"), timeout=20)))
            for _ in range(40)
        )
        held.request("GET", "/held")
        eventually((tmp_path / "held").exists, "the request to be open", 20)
        for kept in idle:
            kept.request("GET", "/?0.002")
            kept.getresponse().read()

        process.send_signal(signal.SIGTERM)

        assert idle[0].sock.recv(1) == b""
        idle[-1].request("GET", "/")
        (tmp_path / "held").unlink()
        assert idle[-1].getresponse().read() == held.getresponse().read() == b"done"


def test_idle_server_exits_promptly_on_sigterm(web: tuple[subprocess.Popen[bytes], str]) -> None:
    process, _ = web
    began = time.monotonic()

    process.send_signal(signal.SIGTERM)

    assert process.wait(10) == 0
    assert time.monotonic() - began < 5


@pytest.mark.parametrize("web", ["our server"], indirect=True)
def test_thread_waiting_on_the_stopped_loop_does_not_block_exit(
    web: tuple[subprocess.Popen[bytes], str],
) -> None:
    process, url = web
    urllib3.request("GET", f"{url}/thread-left-behind", timeout=10.0)

    process.send_signal(signal.SIGTERM)

    assert process.wait(8) == 0


@pytest.mark.parametrize("path", ["/", "/in-a-thread"])
def test_second_sigterm_exits_without_waiting_for_open_requests(
    web: tuple[subprocess.Popen[bytes], str], path: str
) -> None:
    process, url = web
    address = url.removeprefix("http://").split(":")
    with socket.create_connection((address[0], int(address[1]))) as client:
        client.sendall(f"GET {path}?60 HTTP/1.1\r\nHost: x\r\n\r\n".encode())
        assert urllib3.request("GET", f"{url}/?0", timeout=5.0).status == 200
        process.send_signal(signal.SIGTERM)
        deadline = time.monotonic() + 8
        while process.poll() is None and time.monotonic() < deadline:
            process.send_signal(signal.SIGTERM)
            time.sleep(0.2)

    assert process.poll() is not None


@pytest.mark.parametrize(
    ("status", "is_draining", "is_logged"), [(503, False, True), (503, True, False), (500, True, True)]
)
async def test_requests_sent_away_during_shutdown_are_not_logged_as_failures(
    caplog: pytest.LogCaptureFixture, status: int, is_draining: bool, is_logged: bool
) -> None:
    async def failing(scope, receive, send) -> None:
        await send({"type": "http.response.start", "status": status})

    ending, messages = asyncio.Event(), asyncio.Queue()
    if is_draining:
        ending.set()

    await Drain(failing, ending)({"type": "http", "method": "POST", "path": "/"}, messages.get, messages.put)

    assert ("request_failed" in caplog.text) is is_logged
