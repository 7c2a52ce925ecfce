"""The HTTP client of `verify`, which tells a call that had no effect from one whose outcome is unknown."""

import asyncio
import time
import uuid
from dataclasses import dataclass
from typing import Any, Self

import aiohttp
import msgspec

ATTEMPT_TIMEOUT_S = 8.0
RETRY_PAUSE_S = 0.25
STREAM_READ_S = 40.0
PAGE = 500
PAGES_MAX = 10_000


@dataclass(frozen=True, slots=True)
class Answer:
    """An API response: its status, its body, and the revision from its X-Raft-Index header."""

    status: int
    body: Any
    index: int

    @property
    def is_ok(self) -> bool:
        """Whether the call succeeded."""
        return 200 <= self.status < 300


class NotSent(Exception):
    """The connection failed, so the request was never sent."""


class Refused(Exception):
    """The system under test gave no usable response to a setup or inspection call."""


class Api:
    """A client for the HTTP API at one or more addresses. Retries rotate through the addresses."""

    def __init__(self, urls: list[str], key: str) -> None:
        self._urls = [f"{url.rstrip('/')}/api/v1/" for url in urls]
        self._key = key
        self._session: aiohttp.ClientSession | None = None

    async def __aenter__(self) -> Self:
        connector = aiohttp.TCPConnector(limit=0, force_close=False)
        self._session = aiohttp.ClientSession(
            connector=connector, headers={"Authorization": f"Bearer {self._key}"}, trust_env=False
        )
        # aiohttp silently repeats a PUT or DELETE whose connection breaks, which would hide that the first may
        # have been applied. It has no public switch for that.
        self._session._retry_connection = False  # noqa: SLF001
        return self

    async def __aexit__(self, *error: object) -> None:
        if self._session is not None:
            await self._session.close()

    @property
    def count(self) -> int:
        """The number of addresses."""
        return len(self._urls)

    async def attempt(
        self,
        method: str,
        path: str,
        body: Any = None,
        *,
        at: int = 0,
        idempotency_key: str = "",
        timeout_s: float = ATTEMPT_TIMEOUT_S,
    ) -> Answer | None:
        """Send one request to address number `at`; return None if the outcome is unknown. Raises NotSent."""
        assert self._session is not None, "use it as a context manager"
        headers = {"Idempotency-Key": idempotency_key} if idempotency_key else {}
        try:
            async with self._session.request(
                method,
                self._urls[at % len(self._urls)] + path,
                json=body,
                headers=headers,
                timeout=aiohttp.ClientTimeout(total=timeout_s),
            ) as response:
                content = await response.read()
                index = int(response.headers.get("X-Raft-Index") or 0)
                return _parse_answer(response.status, content, index)
        except aiohttp.ClientConnectorError as error:
            raise NotSent(str(error)) from error
        except aiohttp.ClientError, TimeoutError:
            return None

    async def events(self, after: int, at: int) -> aiohttp.ClientResponse:
        """Open the event stream after an index; the caller closes it. Raises ClientError and TimeoutError."""
        assert self._session is not None
        return await self._session.get(
            f"{self._urls[at % len(self._urls)]}events",
            headers={"Accept": "text/event-stream", "Last-Event-ID": str(after)},
            timeout=aiohttp.ClientTimeout(total=None, sock_connect=5.0, sock_read=STREAM_READ_S),
        )

    async def ask(self, method: str, path: str, body: Any = None, *, deadline_s: float = 60.0) -> Answer:
        """Make an unrecorded setup or inspection call, retrying until the status is below 500 and not 429.

        Raises Refused after `deadline_s`.
        """
        ends_s, at, key = time.monotonic() + deadline_s, 0, uuid.uuid4().hex if method != "GET" else ""
        answer: Answer | None = None
        while time.monotonic() < ends_s:
            try:
                answer = await self.attempt(method, path, body, at=at, idempotency_key=key)
            except NotSent:
                answer = None
            if answer is not None and answer.status < 500 and answer.status != 429:
                return answer
            at += 1
            await asyncio.sleep(RETRY_PAUSE_S)
        raise Refused(f"{method} {path}: no answer within {deadline_s:.0f} s (the last one: {answer})")

    async def require(self, method: str, path: str, body: Any = None) -> Any:
        """Like `ask`, but return the body, and raise Refused unless the call succeeded."""
        answer = await self.ask(method, path, body)
        if not answer.is_ok:
            raise Refused(f"{method} {path}: {answer.status} {answer.body}")
        return answer.body


def _parse_answer(status: int, content: bytes, index: int) -> Answer | None:
    """Parse a response; return None if it leaves open whether the request took effect."""
    try:
        body = msgspec.json.decode(content) if content else None
    except msgspec.MsgspecError:
        return None
    if status < 500 and status != 408:
        return Answer(status, body, index)
    is_certain = status == 503 and isinstance(body, dict) and _slug(body) == "no-leader"
    return Answer(status, body, index) if is_certain else None


def _slug(body: dict[str, Any]) -> str:
    return str(body.get("type", "")).rpartition("/")[2]


async def all_tasks(api: Api, task_type: str, *fields: str) -> dict[str, dict[str, Any]]:
    """Fetch the current `fields` of all tasks of a type, by id. Raises Refused."""
    found: dict[str, dict[str, Any]] = {}
    path = f"tasks?task_type={task_type}&limit={PAGE}&consistency=linearizable"
    for _ in range(PAGES_MAX):
        page = await api.require("GET", path)
        for row in page["results"]:
            found[row["id"]] = {name: row[name] for name in fields}
        if page["next"] is None:
            return found
        path = page["next"].partition("/api/v1/")[2]
    raise Refused(f"more than {PAGES_MAX} pages of tasks")
