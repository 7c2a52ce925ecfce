"""One verification run, from start-up to verdict.

`on_ephemeral_system` starts its own cluster and injects faults. `on_running_system` sends the same traffic to a running system,
without faults. `recheck` checks the record of an earlier run again.
"""

import asyncio
import contextlib
import hashlib
import signal
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import msgspec

from coordination.verify import chains, expiry, promises, traffic, verdict, waits
from coordination.verify.api import Api, Refused, all_tasks
from coordination.verify.cluster import THIS_VERSION, Build, EphemeralSystem, NotStarted, Settings, Version
from coordination.verify.faults import KINDS, Faults, plan, recoveries
from coordination.verify.history import OPS, HistoryDamaged, Operation, Seen, read
from coordination.verify.network import Namespaces, Proxies
from coordination.verify.promises.record import Finding, Record, Result
from coordination.verify.races import Races
from coordination.verify.traffic.clients import Load, Names, Traffic
from coordination.verify.traffic.recorder import Recorder
from coordination.verify.traffic.tasks import drain
from coordination.verify.traffic.watchers import all_events, watch_pages, watch_stream
from coordination.verify.verdict import Verdict

LEASE_S, HEARTBEAT_S = 6.0, 2.0
"""The throw-away cluster's lease and heartbeat interval: short, so that leases expire during a run."""
SNAPSHOT_INTERVAL_S = 10
HEAL_TIMEOUT_S = 60.0
DRAIN_TIMEOUT_S = 90.0
CONVERGE_TIMEOUT_S = 45.0
CONVERGE_PAUSE_S = 0.5
DIFFERENCES_MIN = 5
"""How often nodes must be seen to differ at the same revision and clock before that counts as divergence."""
WATCH_TIMEOUT_S = 45.0
SLACK_S = 0.0
"""How early a lease, lock or claim may end before that counts as a violation. See docs/verify.md."""

type ProgressCallback = Callable[[str], None]


@dataclass(frozen=True, slots=True)
class Options:
    """The options of a run."""

    base: Path
    seed: int
    seconds: float
    nodes: int = 3
    postgres_version: int = 18
    in_namespaces: bool = False
    kinds: Sequence[str] = KINDS
    build: Build = field(default_factory=Build)
    bad_nodes: int = 0
    version: Version = THIS_VERSION
    load: Load = field(default_factory=Load)
    keep: bool = False


def _run_name(seed: int) -> str:
    return f"{time.strftime('%Y%m%dT%H%M%S', time.gmtime())}-{seed}"


# --- a throw-away cluster ------------------------------------------------------------------------


async def on_ephemeral_system(options: Options, on_progress: ProgressCallback) -> Verdict:
    """Start a system, run traffic and faults against it, heal it, and check the record.

    Raises NotStarted, NetworkFailed, EmbeddedServerError or Refused if there is nothing to check.
    """
    run = _run_name(options.seed)
    folder = options.base / run
    folder.mkdir(parents=True)
    settings = Settings(
        folder=folder,
        nodes=options.nodes,
        postgres_version=options.postgres_version,
        build=options.build,
        bad_nodes=options.bad_nodes,
        version=options.version,
        has_small_disk=options.in_namespaces and "disk-full" in options.kinds,
        environment={
            "SESSION_LEASE_TIMEOUT": f"{round(LEASE_S * 1000)}ms",
            "SESSION_HEARTBEAT_INTERVAL": f"{round(HEARTBEAT_S * 1000)}ms",
            "RAFT_SNAPSHOT_INTERVAL": f"{SNAPSHOT_INTERVAL_S}s",
        },
    )
    system = _system(settings, in_namespaces=options.in_namespaces)
    try:
        on_progress(
            f"run {run}: seed {options.seed}, {options.nodes} nodes, network by {system.network.kind}"
        )
        await system.start()
        on_progress("the system is up; traffic begins")
        found = await _observe(options, run, system, on_progress)
    finally:
        await system.close()
    if found.held and not options.keep:
        system.remove_data()
    return found


def _system(settings: Settings, *, in_namespaces: bool) -> EphemeralSystem:
    if in_namespaces:
        return EphemeralSystem(settings, Namespaces())
    network = Proxies()
    system = EphemeralSystem(settings, network)
    network.pids = system.pids
    return system


async def _observe(
    options: Options, run: str, system: EphemeralSystem, on_progress: ProgressCallback
) -> Verdict:
    recorder = Recorder(system.folder / "history.jsonl")
    try:
        async with Api(system.urls, system.key) as api:
            load = Traffic(
                api,
                recorder,
                Names(run),
                options.load,
                options.seed,
                lease_s=LEASE_S,
                heartbeat_s=HEARTBEAT_S,
            )
            begin_ns = time.monotonic_ns()
            faults = Faults(system, api, on_done=lambda fault: on_progress(f"  {_since(begin_ns)}  {fault}"))
            watching = _watch(load, 0)
            chaining = asyncio.ensure_future(chains.run(load))
            races = Races(load)
            racing = asyncio.ensure_future(races.run())
            planned = plan(options.seed, options.seconds, _applicable_faults(options.kinds, options.nodes))
            await _under_load(load, faults.run(planned, time.monotonic() + options.seconds), options.seconds)
            on_progress(f"  {_since(begin_ns)}  healed; finishing the remaining tasks")
            seconds = (time.monotonic_ns() - begin_ns) / 1e9
            troubles = [*faults.troubles, *await _settle(system)]
            chained = await chaining
            record, more = await _drain_and_fetch(load, watching, after=0)
            more += await expiry.probe(load, HEAL_TIMEOUT_S)
            raced = await races.judge(racing)
            converged = await _check_convergence(system, load)
    finally:
        recorder.close()
    record = replace(
        record,
        operations=read(system.folder / "history.jsonl"),
        chains=chained,
        faults_ns=[(fault.begin_ns, fault.end_ns) for fault in faults.done],
    )
    extra = [
        verdict.enough_traffic(record.operations, seconds),
        _recovery_result([*troubles, *more], len(faults.done)),
        raced,
        converged,
        _result_of("processes", "no process ends by itself", system.deaths, len(system.parts)),
    ]
    return _judge(
        record,
        extra,
        folder=system.folder,
        run=run,
        seed=options.seed,
        mode="throw-away",
        nodes=options.nodes,
        network=system.network.kind,
        seconds=seconds,
        faults=verdict.faults_of(faults.done, recoveries(faults.done, recorder.successes_ns), begin_ns),
        notes=verdict.untried(options.kinds, faults.done),
    )


def _applicable_faults(kinds: Sequence[str], nodes: int) -> tuple[str, ...]:
    """Return `kinds` without the faults that need a second node, if there is only one."""
    need_peers = ("partition", "partition-one-way", "transfer", "membership")
    return tuple(kind for kind in kinds if nodes > 1 or kind not in need_peers)


def _result_of(check: str, promise: str, troubles: Sequence[str], looked_at: int) -> Result:
    return Result(check, promise, looked_at, tuple(Finding(check, "", trouble) for trouble in troubles))


def _recovery_result(troubles: Sequence[str], faults: int) -> Result:
    promise = "everything that was disrupted recovers, the API responds, and all tasks finish"
    return _result_of("in the end", promise, troubles, faults + 1)  # the end of the run counts as one


def _since(begin_ns: int) -> str:
    return f"{(time.monotonic_ns() - begin_ns) / 1e9:6.1f} s"


def _watch(load: Traffic, after: int) -> list[asyncio.Task[None]]:
    return [
        asyncio.ensure_future(
            (watch_stream if number % 2 else watch_pages)(load, f"watcher-{number + 1}", after, number)
        )
        for number in range(load.load.watchers)
    ]


async def _under_load(load: Traffic, meanwhile: Awaitable[object], seconds: float) -> None:
    """Run the traffic while awaiting `meanwhile`, and for at least `seconds`."""
    async with asyncio.TaskGroup() as group:
        for role in traffic.roles(load):
            group.create_task(_as_coroutine(role))
        ends_s = time.monotonic() + seconds
        try:
            await meanwhile
            await asyncio.sleep(max(0.0, ends_s - time.monotonic()))
        finally:
            load.stopping.set()


async def _as_coroutine(work: Awaitable[None]) -> None:
    await work


async def _settle(system: EphemeralSystem) -> list[str]:
    """Undo all faults and wait for a complete cluster with one leader; return what failed to recover."""
    await system.network.heal()
    system.note_deaths()
    for part in system.parts:
        part.send(signal.SIGCONT)
        if not part.is_running:
            part.start()
    try:
        await system.until(system.is_ready, HEAL_TIMEOUT_S, "the system to recover")
        await system.until(system.is_whole, HEAL_TIMEOUT_S, "every node to be a voting member")
    except NotStarted as trouble:
        return [str(trouble)]
    return []


async def _drain_and_fetch(
    load: Traffic, watching: Sequence[asyncio.Task[None]], *, after: int
) -> tuple[Record, list[str]]:
    """Finish the remaining tasks and fetch the final tasks and events; return the record and any problems."""
    troubles: list[str] = []
    final: dict[str, dict[str, Any]] | None = None
    events: list[Seen] | None = None
    try:
        if not await drain(load, DRAIN_TIMEOUT_S):
            troubles.append(f"{load.open_tasks} tasks were not completed in time")
        final = await all_tasks(load.api, load.names.task_type, "status", "idempotency_key")
        events = await all_events(load.api, after)
        load.watch_until = events[-1].index if events else after
        await asyncio.wait(watching, timeout=WATCH_TIMEOUT_S)
    except Refused as trouble:
        troubles.append(str(trouble))
    finally:
        for watcher in watching:
            watcher.cancel()
        await asyncio.gather(*watching, return_exceptions=True)
    until = load.watch_until or after
    troubles += [
        f"{name} received events up to index {received_to}, but the history goes up to {until}"
        for name, received_to in load.watched_to.items()
        if received_to < until
    ]
    active_watchers = {seen.watcher for seen in load.seen}
    troubles += [
        f"{name} received no events" for name in load.watched_to if events and name not in active_watchers
    ]
    record = Record(
        operations=(),
        lease_s=load.lease_s,
        slack_s=SLACK_S,
        final=final,
        events=events,
        watched=[seen for seen in load.seen if seen.index <= until],
        is_drained=True,
    )
    return record, troubles


async def _check_convergence(system: EphemeralSystem, load: Traffic) -> Result:
    """Check that all nodes reach the same revision and clock with byte-identical state.

    An entry without events leaves both as they are, but changes the stamp and the remembered outcomes. So a node
    that is one entry behind can differ for a moment, and only a repeated difference counts.
    """
    check, promise = "convergence", "after healing all nodes come to the same state, byte for byte"
    await _end_sessions(load)
    seen: dict[tuple[int, int], dict[int, str]] = {}
    ends_s = time.monotonic() + CONVERGE_TIMEOUT_S
    looked_at = differences = 0
    while time.monotonic() < ends_s:
        states = await asyncio.to_thread(system.states)
        looked_at += len(states)
        for number, (place, content) in states.items():
            seen.setdefault(place, {})[number] = hashlib.sha256(content).hexdigest()
        for place in {place for place, _ in states.values()}:
            if len(set(seen[place].values())) > 1:
                differences += 1
                if differences == DIFFERENCES_MIN:
                    where = f"revision {place[0]}, clock {place[1]} ms"
                    detail = f"at {where} nodes differ: {_digests(system, seen[place])}"
                    return Result(check, promise, looked_at, (Finding(check, "", detail),))
            elif len(seen[place]) == system.settings.nodes:
                return Result(check, promise, looked_at)
        await asyncio.sleep(CONVERGE_PAUSE_S)
    places = {system.member_name(number): place for place, nodes in seen.items() for number in nodes}
    detail = f"not within {CONVERGE_TIMEOUT_S:.0f} s; last seen at {places}"
    return Result(check, promise, looked_at, (Finding(check, "", detail),))


def _digests(system: EphemeralSystem, digests: dict[int, str]) -> str:
    return ", ".join(f"{system.member_name(number)} {digest[:12]}" for number, digest in digests.items())


async def _end_sessions(load: Traffic) -> int:
    """End all sessions of the run, and return how many were ended."""
    ended = 0
    with contextlib.suppress(Refused):
        for name, token in load.live_sessions.items():
            gone = await load.api.ask("DELETE", f"sessions/{name}", {"lease_token": token}, deadline_s=10.0)
            ended += gone.is_ok
    return ended


# --- beside a running system ---------------------------------------------------------------------


async def on_running_system(url: str, key: str, options: Options, on_progress: ProgressCallback) -> Verdict:
    """Run the traffic against a running system, under unique names and without faults, then clean up.

    Raises Refused.
    """
    run = _run_name(options.seed)
    folder = options.base / run
    folder.mkdir(parents=True)
    recorder = Recorder(folder / "history.jsonl")
    try:
        async with Api([url], key) as api:
            probe = await api.ask("GET", "cluster?consistency=linearizable", deadline_s=15.0)
            if not probe.is_ok:
                raise Refused(f"GET cluster answers {probe.status}: {probe.body}")
            on_progress(f"run {run}: seed {options.seed}, against {url}")
            names = Names(run)
            interval_s = await _heartbeat_interval(api, names)
            # Heartbeat often enough for even a short run to reach SUCCESSES_MIN, or a healthy system would
            # fail the traffic check.
            beat_s = min(interval_s, options.seconds / (2 * verdict.SUCCESSES_MIN))
            load = Traffic(
                api, recorder, names, options.load, options.seed, lease_s=interval_s, heartbeat_s=beat_s
            )
            begin = probe.body["projected_index"]
            watching = _watch(load, begin)
            timer = asyncio.create_task(asyncio.sleep(options.seconds))
            working = asyncio.create_task(_run_and_drain(load, timer, watching, after=begin))
            try:
                seconds, record, troubles = await asyncio.shield(working)
            except asyncio.CancelledError:
                # No other session can claim the run's tasks, so they would stay in the queue forever.
                on_progress(
                    "interrupted: finishing the run's tasks; press Ctrl-C again to leave them in the queue"
                )
                timer.cancel()
                await working
                raise
            finally:
                notes = await _clean_up(load)
    finally:
        recorder.close()
    record = replace(record, operations=read(folder / "history.jsonl"))
    return _judge(
        record,
        [verdict.enough_traffic(record.operations, seconds), _recovery_result(troubles, 0)],
        folder=folder,
        run=run,
        seed=options.seed,
        mode=f"against {url}",
        nodes=len(probe.body["members"]),
        network="the running system",
        seconds=seconds,
        faults=(),
        notes=notes,
    )


async def _run_and_drain(
    load: Traffic, timer: asyncio.Task[None], watching: Sequence[asyncio.Task[None]], *, after: int
) -> tuple[float, Record, list[str]]:
    """Run the traffic until `timer` ends or is cancelled; return its duration and `_drain_and_fetch`'s results."""
    began_s = time.monotonic()
    await _under_load(load, asyncio.wait([timer]), 0.0)
    return time.monotonic() - began_s, *await _drain_and_fetch(load, watching, after=after)


async def _heartbeat_interval(api: Api, names: Names) -> float:
    """Return the system's heartbeat interval, which is a safe lower bound on its lease duration."""
    name = names.session("probe", 1)
    body = {"session_name": name, "tier": "worker", "provider": "claude"}
    registered = await api.ask("POST", "sessions", body, deadline_s=15.0)
    if not registered.is_ok:
        raise Refused(f"POST sessions answers {registered.status}: {registered.body}")
    await api.ask("GET", f"sessions/{name}?min_index={registered.index}", deadline_s=15.0)
    gone = {"lease_token": registered.body["lease_token"]}
    await api.ask("DELETE", f"sessions/{name}", gone, deadline_s=15.0)
    return float(registered.body["heartbeat_interval_s"])


async def _clean_up(load: Traffic) -> list[str]:
    """End the run's sessions and delete its finished tasks; return a note with the counts.

    The tasks remain if the key lacks the scope `admin`.
    """
    ended = await _end_sessions(load)
    rows = deleted = 0
    with contextlib.suppress(Refused):
        tasks = await all_tasks(load.api, load.names.task_type)
        rows = len(tasks)
        for task in tasks:
            gone = await load.api.ask("DELETE", f"tasks/{task}", deadline_s=10.0)
            deleted += gone.is_ok
            if gone.status == 403:
                break
    return [f"cleaned up: {ended} sessions ended, {deleted} of {rows} finished tasks deleted"]


# --- the judgement -------------------------------------------------------------------------------


def _judge(record: Record, extra: Sequence[Result], *, folder: Path, **about: Any) -> Verdict:
    """Run the checks, and save the record and the verdict in `folder`."""
    found = Verdict(
        folder=str(folder),
        counts=verdict.counted(record.operations),
        results=[*_check_record(record), *extra],
        **about,
    )
    _save_record(folder, record, found)
    return found


def _check_record(record: Record) -> list[Result]:
    """Run the checks that need only the record, and that `recheck` can therefore repeat."""
    return [*promises.check(record), *waits.check(record)]


def _save_record(folder: Path, record: Record, found: Verdict) -> None:
    if record.events is not None:  # an empty file would tell `recheck` that every event was lost
        with (folder / "watchers.jsonl").open("wb") as lines:
            for seen in (*record.events, *record.watched):
                lines.write(msgspec.json.encode(seen) + b"\n")
    final = {"lease_s": record.lease_s, "slack_s": record.slack_s, "is_drained": record.is_drained}
    (folder / "final.json").write_bytes(
        msgspec.json.encode(
            final | {"tasks": record.final, "chains": record.chains, "faults_ns": record.faults_ns}
        )
    )
    (folder / "verdict.json").write_text(verdict.as_json(found) + "\n")
    (folder / "verdict.txt").write_text(verdict.as_text(found) + "\n")


def recheck(folder: Path) -> Verdict:
    """Check the record of an earlier run again. Raises HistoryDamaged and OSError."""
    operations = read(folder / "history.jsonl")
    final = _read_final(folder)
    record = Record(
        operations=operations,
        lease_s=final.get("lease_s", LEASE_S),
        slack_s=final.get("slack_s", SLACK_S),
        final=final.get("tasks"),
        is_drained=final.get("is_drained", False),
        chains=final.get("chains", ()),
        faults_ns=final.get("faults_ns"),
        **_read_events(folder),
    )
    span_s = _span_s(operations)
    results = _check_record(record)
    earlier = _read_verdict(folder)
    if earlier is not None:
        # Some checks observed the live system and cannot be repeated from the record. Keep their results, so
        # that a failure is not forgotten.
        judged = {result.check for result in results}
        results += [result for result in earlier.results if result.check not in judged]
        return replace(
            earlier,
            mode="checked again",
            folder=str(folder),
            counts=verdict.counted(operations),
            results=results,
        )
    ops = [op for op in OPS if _has(operations, op)] or OPS
    return Verdict(
        run=folder.name,
        seed=int(folder.name.rpartition("-")[2]) if folder.name.rpartition("-")[2].isdecimal() else 0,
        mode="checked again",
        nodes=0,
        network="none",
        seconds=span_s,
        folder=str(folder),
        counts=verdict.counted(operations),
        faults=(),
        results=[*results, verdict.enough_traffic(operations, span_s, ops)],
        notes=["the run left no verdict, so the system's final state was not checked"],
    )


def _read_verdict(folder: Path) -> Verdict | None:
    path = folder / "verdict.json"
    try:
        return msgspec.json.decode(path.read_bytes(), type=Verdict) if path.exists() else None
    except msgspec.MsgspecError as error:
        raise HistoryDamaged(f"{path.name}: {error}") from error


def _has(operations: Sequence[Operation], op: str) -> bool:
    return any(operation.op == op for operation in operations)


def _read_final(folder: Path) -> dict[str, Any]:
    path = folder / "final.json"
    return msgspec.json.decode(path.read_bytes(), type=dict[str, Any]) if path.exists() else {}


def _read_events(folder: Path) -> dict[str, Any]:
    path = folder / "watchers.jsonl"
    if not path.exists():
        return {}
    lines = [msgspec.json.decode(line, type=Seen) for line in path.read_bytes().splitlines()]
    return {
        "events": [seen for seen in lines if seen.watcher == "history"],
        "watched": [seen for seen in lines if seen.watcher != "history"],
    }


def _span_s(operations: Sequence[Operation]) -> float:
    if not operations:
        return 0.0
    last = max(operation.return_ns or operation.invoke_ns for operation in operations)
    return (last - operations[0].invoke_ns) / 1e9
