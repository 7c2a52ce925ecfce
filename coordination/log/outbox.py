"""The queue between pysyncobj and the network, which holds a step's messages until it is safe to send them.

Votes and acknowledgements vouch for what is on our disk, so they are sent after the journal is synced. New
entries vouch for nothing and are sent before the sync, so that the followers' disks work in parallel with
ours.
"""

from typing import Any, Protocol

from pysyncobj.node import Node
from pysyncobj.transport import Transport

from coordination.log import wire

EARLY = (wire.Greeting, wire.AppendEntries)


class Links(Protocol):
    """Ordered, authenticated connections to the peers, addressed by node id."""

    def send(self, peer: str, frame: bytes) -> bool:
        """Queue one frame for a peer. Return False if no connection can take it."""

    def backlog(self, peer: str) -> int:
        """Return the number of bytes queued for this peer that the socket has not accepted yet."""

    def drop(self, peer: str, reason: str) -> None:
        """Close the connection with this peer."""

    def meet(self, peer: str, address: str) -> None:
        """Stay connected to this peer, or update its address."""

    def forget(self, peer: str) -> None:
        """Stop dialling this peer. An open connection is left open."""


class Sender(Protocol):
    """The part of the replica that the outbox uses."""

    @property
    def raftCurrentTerm(self) -> int:  # noqa: N802
        """The term that goes into the envelope."""

    @property
    def campaigns_by_transfer(self) -> bool:
        """Whether the leader asked for the current election, as part of a leadership transfer."""

    def refuse_forward(self, request_id: int) -> None:
        """Fail a forwarded payload that could not be sent."""


def translate(message: dict[str, Any], *, by_transfer: bool) -> wire.Message:
    """Convert one of pysyncobj's messages to our schema. With the replica's overrides, it sends only these four."""
    match message["type"]:
        case "request_vote":
            return wire.RequestVote(
                message["term"], message["last_log_index"], message["last_log_term"], by_transfer
            )
        case "response_vote":
            return wire.VoteGranted(message["term"])
        case "apply_command":
            return wire.Forward(message["request_id"], message["command"][1:])
        case "apply_command_response":
            return wire.ForwardAnswer(
                message["request_id"],
                message.get("error", 0),
                message.get("log_idx", 0),
                message.get("log_term", 0),
            )
    raise AssertionError(f"pysyncobj sends {message['type']!r}, which the wire does not know")


class Outbox(Transport):
    """The transport given to pysyncobj, which queues messages until the step flushes them."""

    def __init__(self, links: Links) -> None:
        super().__init__(None, None, [])
        self._links = links
        self._early: list[tuple[str, int, wire.Message]] = []
        self._late: list[tuple[str, int, wire.Message]] = []
        self.sender: Sender

    @property
    def ready(self) -> bool:
        """Always True: connections are made independently, so pysyncobj need not wait for them."""
        return True

    def send(self, node: Node, message: dict[str, Any] | wire.Message) -> bool:
        """Queue a message, either pysyncobj's or ours, with the current term."""
        if isinstance(message, dict):
            message = translate(message, by_transfer=self.sender.campaigns_by_transfer)
        queue = self._early if isinstance(message, EARLY) else self._late
        queue.append((node.id, self.sender.raftCurrentTerm, message))
        return True

    def send_now(self, node: Node, message: wire.Message) -> None:
        """Send a message that vouches for nothing, without releasing those that wait for the journal's sync."""
        self._early.append((node.id, self.sender.raftCurrentTerm, message))
        self.flush_early()

    def flush_early(self) -> None:
        """Send the messages that need not wait for the journal's sync: greetings and AppendEntries."""
        waiting, self._early = self._early, []
        self._transmit(waiting)

    def flush(self) -> None:
        """Send all queued messages. Call this only after the journal's sync."""
        self.flush_early()
        waiting, self._late = self._late, []
        self._transmit(waiting)

    def discard(self) -> None:
        """Drop the queued messages, because the state they vouch for is not durable.

        Greetings and dismissals are kept, since they would not be repeated.
        """
        waiting = self._early + self._late
        self._late = [late for late in self._late if isinstance(late[2], wire.Dismissal)]
        self._early = [early for early in self._early if isinstance(early[2], wire.Greeting)]
        for _, _, message in waiting:
            if isinstance(message, wire.Forward):
                self.sender.refuse_forward(message.request_id)

    def _transmit(self, waiting: list[tuple[str, int, wire.Message]]) -> None:
        for peer, term, message in waiting:
            if not self._links.send(peer, wire.encode(term, message)) and isinstance(message, wire.Forward):
                self.sender.refuse_forward(message.request_id)

    def connected(self, node: Node) -> None:
        """Tell pysyncobj that a peer is connected. Called once the peer has greeted."""
        self._onNodeConnected(node)

    def disconnected(self, node: Node) -> None:
        """Drop the messages queued for a peer, and tell pysyncobj that it is disconnected."""
        self._early = [waiting for waiting in self._early if waiting[0] != node.id]
        self._late = [waiting for waiting in self._late if waiting[0] != node.id]
        self._onNodeDisconnected(node)
