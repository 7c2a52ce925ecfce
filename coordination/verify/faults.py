"""Fault injection: a seeded plan of faults, and the code that injects and heals each of them.

The plan is made before the run, and is the same for the same seed, node count and duration. "The leader"
means whichever node leads when the fault happens, so two runs of one plan are similar but not identical.
"""

import asyncio
import itertools
import random
import signal
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field

from coordination.verify.api import Api, Refused
from coordination.verify.cluster import THIS_VERSION, EphemeralSystem, NotStarted, Part

QUIET_S = (2.0, 5.0)
SETTLE_S = 8.0
READY_TIMEOUT_S = 45.0
JOIN_TIMEOUT_S = 60.0

KINDS = (
    "kill",
    "kill-leader",
    "pause",
    "pause-leader",
    "partition",
    "partition-one-way",
    "restart-all",
    "transfer",
    "postgres",
    "redis",
    "web",
    "rolling",
    "disk-full",
    "membership",
)
_LENGTHS_S = {
    "kill": (0.0, 4.0),
    "kill-leader": (0.0, 4.0),
    "pause": (0.3, 6.0),
    "pause-leader": (0.3, 6.0),
    "partition": (1.0, 6.0),
    "partition-one-way": (1.0, 6.0),
    "restart-all": (0.0, 2.0),
    "transfer": (0.0, 0.0),
    "postgres": (0.0, 0.0),
    "redis": (0.0, 0.0),
    "web": (0.0, 1.0),
    "rolling": (0.0, 0.0),
    "disk-full": (2.0, 6.0),
    "membership": (0.0, 2.0),
}
_TAKES_S = {"rolling": 30.0, "membership": 15.0, "postgres": 5.0}
"""Extra time that slow faults need. A fault must end before the traffic does, or its recovery is not seen."""
_WEIGHTS = {"kill-leader": 3, "pause-leader": 2, "partition": 2, "partition-one-way": 2, "rolling": 1}


@dataclass(frozen=True, slots=True)
class PlannedFault:
    """A planned fault, which lasts `length_s` after a pause of `quiet_s`. `chance` seeds its details."""

    kind: str
    quiet_s: float
    length_s: float
    chance: int


@dataclass(slots=True)
class FaultAttempt:
    """An attempted fault, timed on the history's clock. `skipped` is the reason if it could not run."""

    kind: str
    detail: str = ""
    begin_ns: int = 0
    end_ns: int = 0
    skipped: str = ""


def plan(seed: int, seconds: float, kinds: Sequence[str] = KINDS) -> list[PlannedFault]:
    """Plan the faults of a run: every kind once, in random order, and then weighted random repeats."""
    rng = random.Random(f"{seed} faults")
    found: list[PlannedFault] = []
    left_s = seconds - SETTLE_S
    fresh: list[str] = []
    while kinds:
        if not found or not fresh:
            fresh = (
                list(kinds)
                if not found
                else rng.choices(list(kinds), [_WEIGHTS.get(kind, 1) for kind in kinds], k=len(kinds))
            )
            rng.shuffle(fresh)
        kind = fresh.pop()
        planned = PlannedFault(
            kind, rng.uniform(*QUIET_S), rng.uniform(*_LENGTHS_S[kind]), rng.getrandbits(32)
        )
        left_s -= planned.quiet_s + planned.length_s
        if left_s < 0:
            break
        found.append(planned)
    return found


@dataclass(slots=True)
class Faults:
    """The injector that carries out a plan of faults on a system."""

    system: EphemeralSystem
    api: Api
    on_done: Callable[[str], None]
    joined: int = 0
    done: list[FaultAttempt] = field(default_factory=list)
    troubles: list[str] = field(default_factory=list)
    """Messages about the parts that did not recover after being started."""

    async def run(self, planned: Sequence[PlannedFault], ends_s: float) -> None:
        """Inject and heal the faults one at a time, skipping any that would not finish by `ends_s`."""
        for fault in planned:
            await self._watch(min(fault.quiet_s, ends_s - time.monotonic()))
            if time.monotonic() >= ends_s - fault.length_s - _TAKES_S.get(fault.kind, 0.0):
                continue
            await self._carry_out(fault)
        if self.system.version != THIS_VERSION:  # a requested upgrade runs even if the plan had none
            await self._watch((ends_s - time.monotonic()) / 2)
            await self._carry_out(PlannedFault("rolling", quiet_s=0.0, length_s=0.0, chance=0))
            await self._watch(SETTLE_S)

    async def _watch(self, seconds: float) -> None:
        """Wait `seconds` without faults, recording and restarting any part that crashes."""
        ends_s = time.monotonic() + seconds
        while time.monotonic() < ends_s:
            for part in self.system.note_deaths():
                part.start()
            await asyncio.sleep(0.1)

    async def _carry_out(self, fault: PlannedFault) -> None:
        rng = random.Random(fault.chance)
        done = FaultAttempt(fault.kind, begin_ns=time.monotonic_ns())
        self.done.append(done)
        act: Callable[[FaultAttempt, random.Random, float], Awaitable[None]] = {
            "kill": self._kill,
            "kill-leader": self._kill,
            "pause": self._pause,
            "pause-leader": self._pause,
            "partition": self._partition,
            "partition-one-way": self._partition,
            "restart-all": self._restart_all,
            "transfer": self._transfer,
            "postgres": self._postgres,
            "redis": self._redis,
            "web": self._web,
            "rolling": self._rolling,
            "disk-full": self._disk_full,
            "membership": self._membership,
        }[fault.kind]
        try:
            await act(done, rng, fault.length_s)
        except NotStarted as trouble:
            self.troubles.append(str(trouble))
        finally:
            done.end_ns = time.monotonic_ns()
            self.on_done(f"{done.kind}: {done.skipped or done.detail}")

    # ---- choosing

    async def _victim(self, done: FaultAttempt, rng: random.Random) -> Part:
        nodes = self.system.nodes
        number = None
        if done.kind.endswith("-leader"):
            number = await asyncio.to_thread(self.system.leader)
        if number is None:
            number = rng.randrange(len(nodes))
        return nodes[number]

    # ---- the faults

    async def _kill(self, done: FaultAttempt, rng: random.Random, length_s: float) -> None:
        node = await self._victim(done, rng)
        done.detail = f"kill -9 {node.name}, {length_s:.1f} s down"
        done.begin_ns = time.monotonic_ns()
        await node.end(signal.SIGKILL)
        await asyncio.sleep(length_s)
        node.start()

    async def _pause(self, done: FaultAttempt, rng: random.Random, length_s: float) -> None:
        node = await self._victim(done, rng)
        done.detail = f"SIGSTOP {node.name} for {length_s:.1f} s"
        done.begin_ns = time.monotonic_ns()
        node.send(signal.SIGSTOP)
        try:
            await asyncio.sleep(length_s)
        finally:
            node.send(signal.SIGCONT)

    async def _partition(self, done: FaultAttempt, rng: random.Random, length_s: float) -> None:
        """Cut a minority off from the rest, in both directions or in only one."""
        count = len(self.system.nodes)
        numbers = list(range(count))
        rng.shuffle(numbers)
        size = rng.randint(1, max(1, (count - 1) // 2))
        leader = await asyncio.to_thread(self.system.leader)
        if leader is not None and rng.random() < 0.5:
            numbers.remove(leader)
            numbers.insert(0, leader)
        apart, rest = numbers[:size], numbers[size:]
        outward = [(node, other) for node in apart for other in rest]
        inward = [(other, node) for node, other in outward]
        if done.kind == "partition":
            cuts, how = outward + inward, "cut off from"
        elif rng.random() < 0.5:
            cuts, how = outward, "cannot send to"
        else:
            cuts, how = inward, "cannot receive from"
        names = [self.system.nodes[number].name for number in apart]
        others = [self.system.nodes[number].name for number in rest]
        done.detail = f"{'+'.join(names)} {how} {'+'.join(others)} for {length_s:.1f} s"
        done.begin_ns = time.monotonic_ns()
        try:
            for sender, receiver in cuts:
                await self.system.network.cut(sender, receiver)
            await asyncio.sleep(length_s)
        finally:
            await self.system.network.heal()

    async def _restart_all(self, done: FaultAttempt, rng: random.Random, length_s: float) -> None:
        done.detail = f"kill -9 of every node, {length_s:.1f} s down"
        for node in self.system.nodes:
            node.is_meant_to_run = False
            node.send(signal.SIGKILL)
        for node in self.system.nodes:
            await node.end(signal.SIGKILL)
        await asyncio.sleep(length_s)
        for node in rng.sample(self.system.nodes, len(self.system.nodes)):
            node.start()

    async def _transfer(self, done: FaultAttempt, rng: random.Random, length_s: float) -> None:
        leader = await asyncio.to_thread(self.system.leader)
        others = [node.name for number, node in enumerate(self.system.nodes) if number != leader]
        target = rng.choice(others)
        done.detail = f"leadership to {target}"
        try:
            answer = await self.api.ask(
                "POST", "cluster/transfer-leadership", {"node_id": target}, deadline_s=10.0
            )
            done.detail += f": {answer.status}"
        except Refused:
            done.detail += ": no response"

    async def _postgres(self, done: FaultAttempt, rng: random.Random, length_s: float) -> None:
        number = rng.choice([signal.SIGINT, signal.SIGQUIT, signal.SIGKILL])
        done.detail = f"PostgreSQL ended with {number.name} and started again"
        await self.system.restart_server("postgres", number)

    async def _redis(self, done: FaultAttempt, rng: random.Random, length_s: float) -> None:
        number = rng.choice([signal.SIGTERM, signal.SIGKILL])
        done.detail = f"Redis ended with {number.name} and started again"
        await self.system.restart_server("redis", number)

    async def _web(self, done: FaultAttempt, rng: random.Random, length_s: float) -> None:
        web = rng.choice(self.system.web)
        done.detail = f"kill -9 {web.name}, {length_s:.1f} s down"
        await web.end(signal.SIGKILL)
        await asyncio.sleep(length_s)
        web.start()

    async def _rolling(self, done: FaultAttempt, rng: random.Random, length_s: float) -> None:
        """Restart each node and web process cleanly in turn, upgrading first if that was requested."""
        done.detail = "rolling restart of nodes and web, one after the other"
        if self.system.version != THIS_VERSION:
            done.detail = "upgrade: the tables, then nodes and web, one after the other"
            await self.system.upgrade()
        for part in [*self.system.nodes, *self.system.web]:
            await part.end(signal.SIGTERM)
            part.start()
            is_back = self.system.web_answers if part in self.system.web else self.system.is_ready
            await self.system.until(is_back, READY_TIMEOUT_S, f"{part.name} after its restart")

    async def _disk_full(self, done: FaultAttempt, rng: random.Random, length_s: float) -> None:
        """Fill the last node's disk for a while. The node is allowed to exit, and is then restarted."""
        if self.system.small_disk is None:
            done.skipped = "cannot mount a small file system here (needs root and namespaces)"
            return
        node = self.system.nodes[-1]
        done.detail = f"the disk of {node.name} full for {length_s:.1f} s"
        node.is_meant_to_run = False
        await asyncio.to_thread(self.system.fill_small_disk)
        try:
            await asyncio.sleep(length_s)
        finally:
            await asyncio.to_thread(self.system.empty_small_disk)
        if not node.is_running:
            done.detail += "; it stopped and was started again"
            node.start()
        node.is_meant_to_run = True

    async def _membership(self, done: FaultAttempt, rng: random.Random, length_s: float) -> None:
        """Add a node, keep it for a while, and remove it."""
        number = self.system.settings.nodes
        network = self.system.network
        await asyncio.to_thread(network.add, number)
        if hasattr(network, "serve"):
            await network.serve()
        self.joined += 1
        name = f"{self.system.member_name(number)}-{self.joined}"
        body = {"id": name, "address": network.address(number)}
        try:
            added = await self.api.ask("POST", "cluster/members", body, deadline_s=15.0)
        except Refused as refused:
            done.skipped = str(refused)
            return
        if not added.is_ok:
            done.skipped = f"POST cluster/members answers {added.status}: {_detail(added.body)}"
            return
        done.detail = f"{name} was added and removed"
        spare = self.system.joining_part(number, name)
        spare.start()
        try:
            await self._await_member(spare, number)
            await asyncio.sleep(length_s)
        finally:
            try:
                removed = await self.api.ask("DELETE", f"cluster/members/{name}", deadline_s=JOIN_TIMEOUT_S)
                done.detail += f": {added.status}, {removed.status}"
            except Refused:
                done.detail += ": the removal was not answered"
            await spare.end(signal.SIGTERM)
            await asyncio.to_thread(self.system.forget_member, name)

    async def _await_member(self, spare: Part, number: int) -> None:
        """Wait until the new node has caught up. Raises NotStarted."""
        ends_s = time.monotonic() + JOIN_TIMEOUT_S
        while time.monotonic() < ends_s and spare.is_running:
            if await asyncio.to_thread(self.system.has_caught_up, number):
                return
            await asyncio.sleep(0.2)
        raise NotStarted(
            f"{spare.name} was added, but exited or did not catch up within {JOIN_TIMEOUT_S:.0f} s"
        )


def _detail(body: object) -> str:
    return str(body.get("detail", ""))[:160] if isinstance(body, dict) else ""


def recoveries(
    done: Sequence[FaultAttempt], successes_ns: Sequence[tuple[int, int]]
) -> list[tuple[float | None, float | None]]:
    """Return (recovery, longest gap) in seconds for each fault, or (None, None) if it never recovered.

    Recovery is the time from the end of the fault to the first success of a call invoked after that. The
    longest gap is the longest time without a success between the start of the fault and that recovery.
    `successes_ns` holds the invocation and return times of the successful calls.
    """
    by_return = sorted(successes_ns, key=lambda call: call[1])
    found: list[tuple[float | None, float | None]] = []
    for fault in done:
        after = next((returned for begun, returned in by_return if begun >= fault.end_ns), None)
        if after is None:
            found.append((None, None))
            continue
        before = max(
            (returned for _, returned in by_return if returned < fault.begin_ns), default=fault.begin_ns
        )
        times = [before, *(returned for _, returned in by_return if fault.begin_ns <= returned <= after)]
        longest = max((late - early for early, late in itertools.pairwise(times)), default=0)
        found.append(((after - fault.end_ns) / 1e9, longest / 1e9))
    return found
