"""The client for threads: commands, reads and the operator's requests, one request for each call."""

import contextlib
import time
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any
from urllib.parse import quote, unquote

import urllib3

from coordination.errors import NotAvailable, NotFound, OutcomeUnknown, RejectedError, after_a_change
from coordination.log import protocol
from coordination.log.client.attempts import (
    ATTEMPT_TIMEOUT_S,
    CONFIRM_S,
    DEADLINE_S,
    PAUSE_S,
    Nodes,
    Signer,
    attempt_timeout_s,
    body_builder,
    body_or_raise,
)
from coordination.log.client.lanes import Outcomes, is_safe_to_retry
from coordination.log.client.links import CONNECT_TIMEOUT_S, LOOK_PATH, LOOK_TIMEOUT_S, SILENT_S
from coordination.log.contract import CONFLICT, MISSING
from coordination.machine.commands import AnyCommand

CONNECTIONS_MAX = 64


class _Silent(OutcomeUnknown):
    """The request was sent, but timed out without a response."""


class NodeClient:
    """The synchronous client. It is thread-safe, and a process needs only one."""

    def __init__(self, urls: Sequence[str], secret: str) -> None:
        self._nodes = Nodes(urls)
        self._signer = Signer(secret)
        self._pool = urllib3.PoolManager(maxsize=CONNECTIONS_MAX, block=False, retries=False)

    def submit(
        self,
        commands: Sequence[AnyCommand],
        *,
        owner: str = "",
        wait_s: float = 0.0,
        deadline_s: float = DEADLINE_S,
    ) -> Outcomes:
        """Submit `commands`, and return one outcome per command, in order.

        With an `owner`, they cannot affect another user's sessions or claims. `wait_s` turns a single claim
        or lock request into a long poll. No attempt starts after `deadline_s + wait_s`, and the last may end
        up to ATTEMPT_MIN_S later.

        Raises NotAvailable (certainly not applied) or OutcomeUnknown (may have been applied, or may still
        be).
        """
        if not commands:
            return []
        may_repeat = is_safe_to_retry(commands)
        answer = self._ask(
            "POST",
            "/commands",
            body_builder(commands, owner, wait_s),
            wait_s=wait_s,
            deadline_s=deadline_s,
            may_repeat=may_repeat,
            may_leave=may_repeat,
        )
        return protocol.decode_submitted(answer).outcomes

    def status(self) -> dict[str, Any]:
        """Return one node's status: its `MemberStatus`, and the revisions of its state machine and the projection."""
        return protocol.decode_plain(self._ask("GET", "/status", may_leave=True))

    def status_of_each(self, timeout_s: float = 1.0) -> dict[str, dict[str, Any] | None]:
        """Return the status of every known node by URL, with None for those that do not respond."""
        by_url: dict[str, dict[str, Any] | None] = dict.fromkeys(self._nodes.urls)
        with contextlib.suppress(NotAvailable):
            by_url |= self.statuses(timeout_s)
        return by_url

    def statuses(self, timeout_s: float = 1.0) -> dict[str, dict[str, Any]]:
        """Return the status of each responding node by URL. Raises NotAvailable, with every reason, if none responds."""
        return self._ask_each("GET", "/status", timeout_s)

    def read_index(self, deadline_s: float = DEADLINE_S) -> int:
        """Return a revision that covers every write acknowledged before this call (linearizable)."""
        answer = self._ask("GET", "/read-index", deadline_s=deadline_s, may_leave=True)
        return protocol.decode_read_index(answer).revision

    def latest_revision(self) -> int:
        """Return `read_index`, or without a leader the revision of any node. Raises NotAvailable if none responds.

        A node's own revision may not yet cover a write that another node has acknowledged.
        """
        try:
            return self.read_index(CONFIRM_S)
        except NotAvailable:
            return int(self.status()["revision"])

    def explain(self, task_id: str) -> dict[str, Any] | None:
        """Return why a task is or is not assigned, or None if the state machine does not hold it."""
        with contextlib.suppress(NotAvailable):
            self.read_index(CONFIRM_S)  # the node catches up with the leader, or is left for the next one
        answer = self._ask("GET", f"/explain/{quote(task_id, safe='')}", none_at_404=True)
        return protocol.decode_plain(answer) if answer else None

    def state(self) -> bytes:
        """Return a snapshot of the whole state, for a backup."""
        return self._ask("GET", "/state", deadline_s=60.0, attempt_s=60.0)

    def transfer(self, node_id: str) -> None:
        """Transfer leadership to `node_id`. Only the leader can, so try each node until one succeeds."""
        failures = []
        for url in self._nodes.urls:
            try:
                self._ask_if_alive(
                    url, "POST", f"/transfer/{quote(node_id, safe='')}", b"", ATTEMPT_TIMEOUT_S
                )
            except (NotAvailable, OutcomeUnknown) as failure:
                failures.append(f"{url}: {failure.detail}")
            else:
                return
        raise NotAvailable("; ".join(failures))

    def add_member(self, node_id: str, address: str, deadline_s: float = DEADLINE_S) -> None:
        """Add a member. Raises the same errors as `remove_member`."""
        body = protocol.encode(protocol.NewMember(node_id, address))
        self._change("POST", "/members", body, deadline_s)

    def remove_member(self, node_id: str, deadline_s: float = DEADLINE_S) -> None:
        """Remove a member.

        Raises NotFound, RejectedError (impossible in the current state), NotAvailable (no leader, or another
        change was in progress until the deadline) or OutcomeUnknown (safe to retry).
        """
        # Quote before signing, because the node verifies the signature against the path as sent.
        # That includes dots, or urllib3 would resolve the ids `.` and `..` as parts of the path.
        segment = quote(node_id, safe="").replace(".", "%2E")
        self._change("DELETE", f"/members/{segment}", b"", deadline_s)

    def snapshot(self) -> list[dict[str, Any]]:
        """Ask every node to take a snapshot, and return the responses. Raises NotAvailable if there are none."""
        return list(self._ask_each("POST", "/snapshot", 5.0).values())

    def _ask_each(self, method: str, path: str, timeout_s: float) -> dict[str, dict[str, Any]]:
        by_url, failures = {}, []
        for url in self._nodes.urls:
            try:
                by_url[url] = protocol.decode_plain(self._ask_one(url, method, path, b"", timeout_s))
            except (NotAvailable, OutcomeUnknown) as failure:
                failures.append(f"{url}: {failure.detail}")
        if not by_url:
            raise NotAvailable("; ".join(failures))
        return by_url

    def _change(self, method: str, path: str, body: bytes, deadline_s: float) -> None:
        """Try the nodes in rotation until the leader makes the membership change, retrying while it is busy."""
        ends_s = time.monotonic() + deadline_s
        reasons: deque[str] = deque(maxlen=len(self._nodes.urls))
        for url in self._nodes.in_turn():
            left_s = ends_s - time.monotonic()
            if left_s <= 0:
                break
            try:
                answer = protocol.decode_changed(
                    self._ask_if_alive(
                        url, method, path, body, attempt_timeout_s(left_s, ATTEMPT_TIMEOUT_S + 1.0)
                    )
                )
            except NotAvailable as failure:
                reasons.append(f"{url}: {failure.detail}")
            else:
                if not answer.code:
                    return
                if answer.code == MISSING:
                    raise NotFound("member", unquote(path.rpartition("/")[2]))
                if answer.code == CONFLICT:
                    raise RejectedError("conflict", answer.reason)
                reasons.append(f"{url}: {answer.reason}")
            time.sleep(min(PAUSE_S, max(0.0, ends_s - time.monotonic())))
        raise NotAvailable("; ".join(reasons) or "no answer in time")

    def _ask(
        self,
        method: str,
        path: str,
        body_for: Callable[[str], bytes] = lambda _: b"",
        *,
        wait_s: float = 0.0,
        deadline_s: float = DEADLINE_S,
        attempt_s: float = ATTEMPT_TIMEOUT_S,
        may_repeat: bool = True,
        may_leave: bool = False,
        none_at_404: bool = False,
    ) -> bytes:
        ends_s = time.monotonic() + deadline_s + wait_s
        was_unknown = False
        reasons: deque[str] = deque(maxlen=len(self._nodes.urls))
        for url in self._nodes.in_turn():
            left_s = ends_s - time.monotonic()
            if left_s <= 0:
                break
            body, began_s = body_for(url), time.monotonic()
            try:
                ask = self._ask_unless_hung if may_leave else self._ask_one
                answer = ask(
                    url,
                    method,
                    path,
                    body,
                    attempt_timeout_s(left_s, attempt_s + wait_s),
                    none_at_404=none_at_404,
                )
            except (NotAvailable, OutcomeUnknown) as failure:
                reasons.append(f"{url}: {failure.detail}")
                self._nodes.note_failure(url, failure, time.monotonic() - began_s)
                if isinstance(failure, OutcomeUnknown):
                    was_unknown = True
                    if not may_repeat:
                        break
            else:
                self._nodes.prefer(url)
                return answer
            time.sleep(min(PAUSE_S, max(0.0, ends_s - time.monotonic())))
        failure_kind = OutcomeUnknown if was_unknown and method != "GET" else NotAvailable
        raise failure_kind("; ".join(reasons) or "no answer in time")

    def _ask_unless_hung(
        self, url: str, method: str, path: str, body: bytes, timeout_s: float, *, none_at_404: bool = False
    ) -> bytes:
        """Send a request, and fail early if the node is hung.

        The first try has a short timeout. If it expires but the node responds to a probe, the request is sent
        again, which is as safe as retrying on another node. A long poll would lose its place in the queue
        that way, so its node is probed beforehand instead.
        """
        if timeout_s > ATTEMPT_TIMEOUT_S:
            return self._ask_if_alive(url, method, path, body, timeout_s, none_at_404=none_at_404)
        try:
            return self._ask_one(url, method, path, body, SILENT_S, none_at_404=none_at_404)
        except _Silent:
            if not self._is_alive(url):
                raise
        with after_a_change("no answer, then: "):  # the first request may already be in the log
            return self._ask_one(url, method, path, body, timeout_s - SILENT_S, none_at_404=none_at_404)

    def _ask_if_alive(
        self, url: str, method: str, path: str, body: bytes, timeout_s: float, *, none_at_404: bool = False
    ) -> bytes:
        """Probe the node, and send the request only if it responds. This is for requests that are sent only once."""
        if not self._is_alive(url):
            raise NotAvailable("the node is hung or down, so the request was not sent")
        return self._ask_one(url, method, path, body, timeout_s, none_at_404=none_at_404)

    def _is_alive(self, url: str) -> bool:
        """Return whether the node responds to a liveness probe."""
        try:
            self._pool.request("GET", url + LOOK_PATH, timeout=urllib3.Timeout(LOOK_TIMEOUT_S))
        except urllib3.exceptions.HTTPError:
            return False
        return True

    def _ask_one(
        self, url: str, method: str, path: str, body: bytes, timeout_s: float, *, none_at_404: bool = False
    ) -> bytes:
        signature = self._signer.sign(url, method, path, body)
        timeout = urllib3.Timeout(connect=min(CONNECT_TIMEOUT_S, timeout_s), read=timeout_s)
        try:
            response = self._pool.request(
                method, url + path, body=body or None, headers={"Authorization": signature}, timeout=timeout
            )
        except (urllib3.exceptions.NewConnectionError, urllib3.exceptions.ConnectTimeoutError) as error:
            raise NotAvailable(f"cannot connect ({type(error).__name__})") from error
        except urllib3.exceptions.ReadTimeoutError as error:
            raise _Silent("no answer (ReadTimeoutError)") from error
        except urllib3.exceptions.HTTPError as error:
            raise OutcomeUnknown(f"no answer ({type(error).__name__})") from error
        if not response.data and not response.headers.get("Content-Length"):
            # http.client takes the end of the connection for the end of the headers.
            raise OutcomeUnknown("no answer (it ended within its headers)")
        if self._signer.learn_clock_offset(url, signature, response.status, response.data):
            return self._ask_one(url, method, path, body, timeout_s, none_at_404=none_at_404)
        if none_at_404 and response.status == 404:
            return b""
        return body_or_raise(response.status, response.data)
