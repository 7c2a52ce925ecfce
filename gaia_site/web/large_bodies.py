"""A bound on the memory that large request bodies take, from their first byte until the response has been sent.

Bytes count as they arrive, so that announcing a large body reserves nothing. A gzipped body counts with its
decompressed size. Each kind of known-good credential has its own budget, which other requests cannot use up.
"""

from collections import defaultdict
from collections.abc import Hashable
from functools import cached_property, partial
from typing import Any

from gaia_site.api.bodies import LIMIT_BYTES, PUPIL_LIMIT_BYTES, is_gzip, too_large
from gaia_site.api.byte_budget import ByteBudget
from gaia_site.api.hot import Application, Receive, Scope, Send
from gaia_site.keys import basic_or_bearer
from gaia_site.problems import Problem
from gaia_site.telemetry import REQUESTS_SHED
from gaia_site.web.admission import area_of, credential_kind

BUDGET_BYTES = 32 * 1024 * 1024
"""The limit for each kind of credential. A decoded body takes many times its size."""
FREE_BYTES = PUPIL_LIMIT_BYTES
"""A body up to this size is not counted, so pupils' pages are never refused here."""
HEARTBEATS = "/api/v1/heartbeats"
"""A fleet's batch of heartbeats may be large. These have a budget of their own, or uploads could make the leases expire."""


class LargeBodies:
    """ASGI middleware whose `receive` raises the Problem `overloaded` for a large body that there is no room for."""

    def __init__(self, application: Application) -> None:
        self._application = application
        self._budgets: dict[str, ByteBudget] = defaultdict(partial(ByteBudget, BUDGET_BYTES))

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve one request."""
        body = _CountedBody(scope, receive, self._budgets)
        try:
            await self._application(scope, body.receive, send)
        finally:
            body.release()


class _CountedBody:
    """The body of one request, and what it holds of its sender's budget."""

    def __init__(self, scope: Scope, receive: Receive, budgets: dict[str, ByteBudget]) -> None:
        self._scope = scope
        self._receive = receive
        self._budgets = budgets
        self._received_bytes = self._held_bytes = 0
        self._last_bytes = b""

    async def receive(self) -> dict[str, Any]:
        message = await self._receive()
        if message["type"] == "http.request":
            part = message.get("body", b"")
            self._received_bytes += len(part)
            self._last_bytes = (self._last_bytes + part[-4:])[-4:]
            self._hold(self._received_bytes if message.get("more_body") else self._decompressed_bytes())
        return message

    def release(self) -> None:
        if self._held_bytes:
            budget, sender = self._account
            budget.give_back(self._held_bytes, sender)

    def _decompressed_bytes(self) -> int:
        """Return the size of the whole body. Gzip ends with it (RFC 1952, ISIZE), and zlib rejects a false one."""
        for name, value in self._scope["headers"]:
            if name == b"content-encoding" and is_gzip(value.decode("latin-1")):
                return max(self._received_bytes, int.from_bytes(self._last_bytes, "little"))
        return self._received_bytes

    def _hold(self, size_bytes: int) -> None:
        size_bytes = min(size_bytes, LIMIT_BYTES)  # a larger body is about to be rejected for that
        if size_bytes <= max(FREE_BYTES, self._held_bytes):
            return
        # No view reads the body of a GET, and an event stream would hold it for an hour.
        if self._scope["method"] == "GET":
            raise too_large(limit=f"{FREE_BYTES // 1024} KiB")
        budget, sender = self._account
        if not budget.take(size_bytes - self._held_bytes, sender):
            REQUESTS_SHED.labels(area_of(self._scope["path"])).inc()
            detail = "Too many large requests are in progress. This one was not processed. Try again."
            raise Problem("overloaded", detail, retry_after_s=2)
        self._held_bytes = size_bytes

    @cached_property
    def _account(self) -> tuple[ByteBudget, Hashable]:
        """The budget, and the sender in it: a known key or token, or else the client's address."""
        kind = credential_kind(self._scope, accepts_keys=True)
        if kind in ("agent", "key", "token"):
            authorization = dict(self._scope["headers"])[b"authorization"].decode("latin-1")
            if kind == "agent" and self._scope["path"].removesuffix("/") == HEARTBEATS:
                kind = "heartbeats"
            return self._budgets[kind], basic_or_bearer(authorization)
        return self._budgets[kind], (self._scope.get("client") or ("",))[0]
