"""CPU time of each stage of one claim in a three-member cluster, each stage measured in isolation.

    client    sends the request and reads the response
    node      reads the request and writes the response, with a stub member that commits at once
    frame     one message between two members: sealed, sent, read and opened
    leader    journals the entry and sends it to both followers
    follower  receives the entry, journals it and acknowledges
    commit    the leader receives the first acknowledgement, applies the entry and answers the caller

Everything runs in one process and waits for disk and network are not counted, so other load on the machine
has little effect. A claim needs two frames. Its real latency is the sum of the stages plus the disk and six
wake-ups.

Run: python -m bench.hops
"""

import asyncio
import itertools
import os
import tempfile
import threading
import time
from collections import defaultdict, deque
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pysyncobj.syncobj as core
import uvloop

from bench.figures import percentile, report
from bench.log import sync_ms
from bench.nodes import SECRET
from coordination.log import protocol
from coordination.log.client import AsyncNodeClient
from coordination.log.contract import LEADER, Answer, Committed, MemberSettings, Outcome, Peer, SoftState
from coordination.log.disk import DataDirectory
from coordination.log.replica import Replica as Log
from coordination.log.transport import PeerLinks
from coordination.log.waiting import PendingRequest
from coordination.machine.codec import encode_batch
from coordination.machine.commands import (
    AnyCommand,
    Batch,
    SessionRegister,
    TaskClaim,
    TaskEnqueue,
    TaskSpec,
    Tick,
)
from coordination.machine.machine import Applied
from coordination.machine.outcomes import Accepted, ClaimAnswer
from coordination.machine.policy import Policy
from coordination.machine.versions import DATA_VERSION
from coordination.node.http import NodeInterface, serve
from coordination.node.proposer import Proposer
from coordination.node.replica import Replica
from tests.log.net import free_ports

RUNS = 3
CLAIMS = 300
SESSIONS = 64
"""Enough for all the claims, as each session may hold five tasks."""
FRAME_BYTES = 130
LIMIT_S = 30.0
MEMBERS = ("n0", "n1", "n2")


def step_until(is_done: Callable[[], Any], turn: Callable[[], object]) -> None:
    """Call `turn` until `is_done()` is true, for at most `LIMIT_S`."""
    ends_s = time.monotonic() + LIMIT_S
    while not is_done():
        assert time.monotonic() < ends_s, f"not done within {LIMIT_S} s"
        turn()


# Client and node


class InstantMember:
    """A stub for the member and its state machine that commits every proposal immediately."""

    stale = hang = ""
    cluster_version = DATA_VERSION
    applied = Applied(
        first_revision=1,
        last_revision=1,
        outcomes=[Accepted(revision=1, value=ClaimAnswer(session_id="s"))],
        events=[],
    )

    def propose(self, payload: bytes, answer: Answer) -> None:
        answer(Committed(self.applied))

    def read(self, question: object) -> int:
        return 1

    def reading(self) -> AbstractContextManager[None]:
        return nullcontext()

    def soft_state(self) -> SoftState:
        return SoftState("n0", LEADER, term=1, cluster_id="bench")


async def serve_forever(port: int, is_ready: threading.Event) -> None:
    member: Any = InstantMember()
    interface = NodeInterface(
        member=member,
        replica=member,
        proposer=Proposer(member, asyncio.get_running_loop()),
        claims=member,
        locks=member,
        key=protocol.derive_key(SECRET),
        projected_revision=lambda: 0,
    )
    await serve(interface, f"127.0.0.1:{port}")
    is_ready.set()
    await asyncio.Event().wait()


async def client_and_node(port: int, node: threading.Thread) -> tuple[float, float]:
    """Return the CPU seconds per claim in the client and in the node's event loop."""
    client = AsyncNodeClient([f"http://127.0.0.1:{port}"], SECRET)
    assert node.ident is not None, "the node's thread has been started"
    clock = time.pthread_getcpuclockid(node.ident)
    mine, its = time.thread_time(), time.clock_gettime(clock)
    for _ in range(CLAIMS):
        await client.submit([TaskClaim(request_id=os.urandom(16), session_name="s", lease_token=1)])
    taken = time.thread_time() - mine, time.clock_gettime(clock) - its
    await client.close()
    return taken[0] / CLAIMS, taken[1] / CLAIMS


# Links


class FrameCounter:
    """A link listener that tracks the connected peers and counts the frames received."""

    def __init__(self) -> None:
        self.peers: set[str] = set()
        self.frames = 0

    def link_up(self, peer: str) -> None:
        self.peers.add(peer)

    def link_down(self, peer: str) -> None:
        self.peers.discard(peer)

    def partial_frame(self, peer: str) -> None:
        pass

    def frame(self, peer: str, data: bytes) -> None:
        self.frames += 1


def frame_cpu_s() -> float:
    """Return the CPU seconds per frame, for sender and receiver together."""
    addresses = {name: f"127.0.0.1:{port}" for name, port in zip(MEMBERS, free_ports(3), strict=True)}
    links, listeners = [], [FrameCounter() for _ in MEMBERS]
    for name, listener in zip(MEMBERS, listeners, strict=True):
        peers = tuple(Peer(other, addresses[other]) for other in MEMBERS if other != name)
        links.append(
            PeerLinks(
                node_id=name, secret=SECRET, bind=addresses[name], peers=peers, ping_s=0.25, silence_s=LIMIT_S
            )
        )
        links[-1].listener = listener
    step_until(
        lambda: all(len(each.peers) == 2 for each in listeners),
        lambda: [link.poll(0.01) for link in links],
    )
    started = time.thread_time()
    for number in range(1, CLAIMS + 1):
        links[0].send(MEMBERS[1], bytes(FRAME_BYTES))
        while listeners[1].frames < number:
            links[1].poll(1.0)
    taken = time.thread_time() - started
    for link in links:
        link.close()
    return taken / CLAIMS


# Members


class Members:
    """Three replicas that exchange frames through in-memory queues, so that each step can be timed alone."""

    def __init__(self, folder: Path) -> None:
        self.taken: dict[str, list[float]] = defaultdict(list)
        self._frames: dict[str, deque[tuple[str, bytes]]] = {name: deque() for name in MEMBERS}
        self._logs = {name: self._log(name, folder / name) for name in MEMBERS}
        for name, other in itertools.permutations(MEMBERS, 2):
            self._logs[name].link_up(other)
        step_until(lambda: self._logs["n0"].role == "leader", self._turn)

    def _log(self, name: str, folder: Path) -> Log:
        # Only n0 times out soon enough to stand for election.
        patience_s = 0.5 if name == "n0" else LIMIT_S
        settings = MemberSettings(
            name,
            folder,
            bind="127.0.0.1:1",
            peers=tuple(Peer(other, "127.0.0.1:1") for other in MEMBERS if other != name),
            heartbeat_timeout_s=patience_s,
            election_timeout_s=2 * patience_s,
        )

        def send(peer: str, frame: bytes) -> bool:
            self._frames[peer].append((name, frame))
            return True

        def nothing(*_: str) -> None:
            """Do nothing: the in-memory links never change."""

        links: Any = SimpleNamespace(
            send=send, backlog=lambda _: 0, drop=nothing, meet=nothing, forget=nothing
        )
        return Log(settings, DataDirectory(folder), links, Replica(Policy()), lambda *_: None)

    def _deliver(self, name: str, most: int = 1_000) -> None:
        for _ in range(min(most, len(self._frames[name]))):
            self._logs[name].frame(*self._frames[name].popleft())

    def _step(self, name: str, hears: int = 1_000) -> None:
        self._logs[name].next_wakeup()
        self._deliver(name, hears)
        self._logs[name].step()

    def _turn(self) -> None:
        for name in MEMBERS:
            self._step(name)

    def _propose(self, commands: list[AnyCommand]) -> list[Outcome]:
        answers: list[Outcome] = []
        payload = encode_batch(Batch(stamp_ms=time.time_ns() // 1_000_000, commands=commands))
        self._logs["n0"].propose(payload, PendingRequest(answers.append, core.monotonicTime() + LIMIT_S))
        return answers

    def ask(self, *commands: AnyCommand) -> list[Any]:
        """Commit `commands` without timing them, and return their outcomes."""
        answers = self._propose(list(commands))
        step_until(lambda: answers, self._turn)
        return answers[0].result.outcomes  # type: ignore[union-attr, attr-defined]

    def claim(self, command: TaskClaim) -> None:
        """Commit one claim, timing each step."""
        step_until(lambda: not any(self._frames.values()), self._turn)
        answers = self._propose([command])
        for hop, name, hears in (("leader", "n0", 0), ("follower", "n1", 1_000), ("commit", "n0", 1)):
            started = time.thread_time()
            self._step(name, hears)
            self.taken[hop].append(time.thread_time() - started)
        step_until(lambda: answers, self._turn)


def measure_members(folder: Path) -> dict[str, float]:
    members = Members(folder)
    members.ask(Tick(elapsed_ms=0, term=1, actor="bench"))
    names = [f"agent/{number}" for number in range(SESSIONS)]
    registers = [SessionRegister(session_id=name, session_name=name) for name in names]
    tokens = [outcome.value.lease_token for outcome in members.ask(*registers)]
    spec = TaskSpec(task_type="bench")
    members.ask(*(TaskEnqueue(task_id=os.urandom(16).hex(), spec=spec) for _ in range(CLAIMS)))
    for _, (name, token) in zip(
        range(CLAIMS), itertools.cycle(zip(names, tokens, strict=True)), strict=False
    ):
        members.claim(TaskClaim(request_id=os.urandom(16), session_name=name, lease_token=token))
    return {hop: percentile(values, 0.5) for hop, values in members.taken.items()}


def main() -> None:
    (port,), is_ready = free_ports(1), threading.Event()
    node = threading.Thread(target=lambda: uvloop.run(serve_forever(port, is_ready)), daemon=True)
    node.start()
    assert is_ready.wait(LIMIT_S), "the node's interface did not start"
    hops: dict[str, list[float]] = defaultdict(list)
    with tempfile.TemporaryDirectory(prefix="gaia-bench-") as folder:
        for run in range(RUNS):
            client_s, node_s = uvloop.run(client_and_node(port, node))
            found = {"client": client_s, "node": node_s, "frame": frame_cpu_s()}
            for hop, seconds in (found | measure_members(Path(folder) / str(run))).items():
                hops[hop].append(seconds)
        report("hops", "disk sync p50", [sync_ms(Path(folder)) * 1000], "us")
    for hop, values in hops.items():
        report("hops", hop, [value * 1e6 for value in values], "us", load1=round(os.getloadavg()[0], 1))


if __name__ == "__main__":
    main()
