"""A fake language model that follows a script.

It implements just enough of the Anthropic, OpenAI and Google APIs for the assistants in `bench.assistants`.
"""

import json
import threading
import uuid
from collections.abc import Generator
from contextlib import contextmanager, suppress
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import Any

type Json = dict[str, Any]
Step = str | tuple[str, Json] | HTTPStatus
"""One turn of the model: a text reply, a tool call as (name, arguments), or an HTTP error status."""
type Script = Generator[Step, str]
"""A generator of steps. It is sent each step's result: the last message of the next request, as JSON."""

REFUSAL = "The script refuses."


def anthropic(step: Step) -> list[Json]:
    if isinstance(step, str):
        block, delta, reason = {"type": "text", "text": ""}, {"type": "text_delta", "text": step}, "end_turn"
    else:
        block = {"type": "tool_use", "id": f"toolu_{uuid.uuid4().hex}", "name": step[0], "input": {}}
        delta, reason = {"type": "input_json_delta", "partial_json": json.dumps(step[1])}, "tool_use"
    usage = {"input_tokens": 1, "output_tokens": 1}
    message = {"id": uuid.uuid4().hex, "role": "assistant", "model": "script", "content": [], "usage": usage}
    return [
        {"type": "message_start", "message": message},
        {"type": "content_block_start", "index": 0, "content_block": block},
        {"type": "content_block_delta", "index": 0, "delta": delta},
        {"type": "content_block_stop", "index": 0},
        {"type": "message_delta", "delta": {"stop_reason": reason}, "usage": usage},
        {"type": "message_stop"},
    ]


def openai(step: Step) -> list[Json]:
    if isinstance(step, str):
        item = {"type": "message", "role": "assistant", "content": [{"type": "output_text", "text": step}]}
    else:
        namespace, _, name = step[0].rpartition(".")
        item = {"type": "function_call", "call_id": uuid.uuid4().hex, "arguments": json.dumps(step[1])}
        item |= {"name": name, "namespace": namespace or None}
    return [
        {"type": "response.output_item.done", "item": item},
        {"type": "response.completed", "response": {"id": uuid.uuid4().hex}},
    ]


def google(step: Step) -> list[Json]:
    part = {"text": step} if isinstance(step, str) else {"functionCall": {"name": step[0], "args": step[1]}}
    return [{"candidates": [{"content": {"role": "model", "parts": [part]}, "finishReason": "STOP"}]}]


APIS = {"messages": anthropic, "input": openai, "contents": google}
"""The response builder for each API, keyed by the request field that holds the conversation."""


@contextmanager
def scripted_model(script: Script) -> Generator[str]:
    """Serve `script` and yield the server's URL. Once the script is exhausted, the model says "Done."."""
    is_begun = False

    def next_step(last_message: str) -> Step:
        nonlocal is_begun
        given, is_begun = last_message if is_begun else None, True
        try:
            return script.send(given)
        except StopIteration:
            return "Done."

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            (field,) = APIS.keys() & request.keys()
            last = next(one for one in reversed(request[field]) if one.get("role") != "system")
            step = next_step(json.dumps(last))
            if isinstance(step, HTTPStatus):
                self.answer(step, "application/json", json.dumps({"error": {"message": REFUSAL}}))
                return
            events = (
                (f"event: {event['type']}\n" if "type" in event else "") + f"data: {json.dumps(event)}\n\n"
                for event in APIS[field](step)
            )
            self.answer(HTTPStatus.OK, "text/event-stream", "".join(events))

        def answer(self, status: HTTPStatus, kind: str, body: str) -> None:
            with suppress(ConnectionError):  # the assistant may have been stopped
                self.send_response(status)
                self.send_header("Content-Type", kind)
                self.end_headers()
                self.wfile.write(body.encode())

        def log_message(self, *_: Any) -> None:
            pass

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
