"""A fake node with scripted responses, for the tests of its clients."""

import threading
import time
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import Any

import pytest

from coordination.log import protocol
from coordination.machine.commands import TaskEnqueue, TaskSpec

SECRET = "a secret of at least thirty-two characters"


class Scripted:
    """A fake node that gives the next scripted response to each request, and repeats the last one.

    A response is a (status, body) pair, raw bytes, "hang up" or "silence".
    """

    def __init__(self, *answers: Any, takes_s: float = 0.0) -> None:
        self.answers = list(answers)
        self.bodies: list[bytes] = []
        outer = self

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                outer.bodies.append(self.rfile.read(int(self.headers.get("Content-Length", 0))))
                answer = outer.answers.pop(0) if len(outer.answers) > 1 else outer.answers[0]
                if answer == "hang up":
                    self.connection.close()
                    return
                if isinstance(answer, bytes):
                    self.wfile.write(answer)
                    return
                if answer == "silence":
                    self.rfile.read()  # until the client hangs up
                    return
                time.sleep(takes_s)
                code, message = answer
                body = protocol.encode(message)
                self.send_response(code)
                self.send_header("Content-Length", str(len(body)))
                self.end_headers()
                self.wfile.write(body)

            do_GET = do_POST  # noqa: N815

            def log_message(self, *arguments: Any) -> None:
                """Suppress the access log."""

        self._server = HTTPServer(("127.0.0.1", 0), Handler)
        threading.Thread(target=self._server.serve_forever, args=(0.02,), daemon=True).start()
        self.url = f"http://127.0.0.1:{self._server.server_port}"

    def close(self) -> None:
        self._server.shutdown()
        self._server.server_close()


@pytest.fixture
def scripted():
    made: list[Scripted] = []

    def make(*answers: Any, takes_s: float = 0.0) -> Scripted:
        made.append(Scripted(*answers, takes_s=takes_s))
        return made[-1]

    yield make
    for one in made:
        one.close()


NAMED = TaskEnqueue(request_id=b"x" * 16, task_id="t", spec=TaskSpec(task_type="x"))
