"""What both clients need for an attempt: which node to try, its timeout, body and signature, and what a status means."""

import contextlib
import itertools
import time
from collections.abc import Callable, Sequence

import msgspec

from coordination.errors import NotAvailable, OutcomeUnknown
from coordination.log import protocol
from coordination.log.client.lanes import body_of
from coordination.machine.commands import AnyCommand, LockAcquire

DEADLINE_S = 10.0
ATTEMPT_TIMEOUT_S = 6.0
ATTEMPT_MIN_S = 0.5
"""The minimum timeout of an attempt, even just before the deadline.

An attempt with no time to receive a refusal would leave the outcome unknown.
"""
PAUSE_S = 0.05
SLOW_REFUSAL_S = 0.3
CONFIRM_S = 0.5
"""How long a caller that can do without a leader waits for one to confirm the latest revision."""
LEADER_FAILED_S = 30.0
"""How long not to search after the leader has failed a request. It may report its status and still fail commands."""


class Nodes:
    """The nodes' URLs, tried in rotation.

    The rotation starts with `leader` if that is set, or else with the node that last responded, until it fails.
    The two are kept apart because long polls go on responding from a node that the client has left.
    """

    def __init__(self, urls: Sequence[str]) -> None:
        if not urls:
            raise ValueError("no node is known: set CLUSTER_NODE_URLS")
        self.urls = tuple(url.rstrip("/") for url in urls)
        self._preferred = 0
        self.leader = ""
        self.next_search_s = self.no_leader_until_s = 0.0

    def in_turn(self) -> itertools.cycle[str]:
        """Return the URLs in an endless cycle, from the one to try first."""
        first = self.urls.index(self.leader) if self.leader else self._preferred
        return itertools.cycle(self.urls[first:] + self.urls[:first])

    def prefer(self, url: str) -> None:
        """Note that this node responded."""
        self._preferred = self.urls.index(url)

    def note_failure(self, url: str, failure: NotAvailable | OutcomeUnknown, took_s: float) -> None:
        """Stop starting with a node whose failure was costly. Two such would use up the deadline of every call.

        A prompt refusal costs nothing, and the next node may be a hung one.
        """
        if url == self.leader:
            self.leader = ""
            self.next_search_s = self.no_leader_until_s = time.monotonic() + LEADER_FAILED_S
        first = self._preferred
        if self.urls[first] == url and (isinstance(failure, OutcomeUnknown) or took_s >= SLOW_REFUSAL_S):
            self._preferred = (first + 1) % len(self.urls)


class Signer:
    """A request signer that corrects for the known clock offset of each node."""

    def __init__(self, secret: str) -> None:
        self._key = protocol.derive_key(secret)
        self._ahead_ms: dict[str, int] = {}

    def sign(self, url: str, method: str, path: str, body: bytes) -> str:
        """Return the Authorization header for a request to this node."""
        now_ms = time.time_ns() // 1_000_000 + self._ahead_ms.get(url, 0)
        return protocol.sign(self._key, method, path, body, now_ms)

    def learn_clock_offset(self, url: str, signature: str, status: int, answer: bytes) -> bool:
        """Return whether the request was rejected only for clock skew. If so, record the node's offset for the retry."""
        if status != 401:
            return False
        clock_ms = protocol.clock_in(self._key, signature, answer.decode(errors="replace"))
        if clock_ms is not None:
            self._ahead_ms[url] = clock_ms - time.time_ns() // 1_000_000
        return clock_ms is not None


def body_builder(commands: Sequence[AnyCommand], owner: str, wait_s: float) -> Callable[[str], bytes]:
    """Return a function that builds the request body for each attempt.

    A long poll asks only for its remaining time. If a retry asked for the full wait, the node would respond
    after the deadline.
    """
    owners, ends_s = [owner] * len(commands), time.monotonic() + wait_s

    def body_for(_: str) -> bytes:
        if wait_s <= 0:
            return body_of(commands, owners, 0.0)
        # Never 0, because only for a long poll does a node check what an earlier attempt was granted.
        left_ms = max(1, round((ends_s - time.monotonic()) * 1000))
        return body_of([_waiting_at_most(left_ms, command) for command in commands], owners, left_ms / 1000)

    return body_for


def _waiting_at_most(wait_ms: int, command: AnyCommand) -> AnyCommand:
    if isinstance(command, LockAcquire) and command.wait_ms > wait_ms:
        return msgspec.structs.replace(command, wait_ms=wait_ms)
    return command


def attempt_timeout_s(left_s: float, max_s: float) -> float:
    """Return the timeout of an attempt that starts `left_s` before the deadline."""
    return min(max(left_s, ATTEMPT_MIN_S), max_s)


def body_or_raise(status: int, body: bytes) -> bytes:
    """Return the body of a 200 response. Raise NotAvailable or OutcomeUnknown for any other status."""
    if status == 200:
        return body
    if status == 503:
        with contextlib.suppress(msgspec.MsgspecError):  # an undecodable 503 is from a proxy
            refusal = protocol.decode_refusal(body)
            raise OutcomeUnknown(refusal.reason) if refusal.unknown else NotAvailable(refusal.reason)
    text = body[:200].decode(errors="replace")
    if status in (400, 401, 404, 413):
        raise NotAvailable(f"the node answered {status}: {text}")
    raise OutcomeUnknown(f"the node answered {status}: {text}")
