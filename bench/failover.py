"""Write downtime after `kill -9` of a loaded leader, and false elections on a busy machine.

Both timeout profiles are measured: *default* (150 to 300 ms) and *steady* (500 ms to 1 s). Three members run
as three processes, each keeping commands in flight. Downtime runs from the signal to the first command that a
survivor commits. A false election is a term that began while all cores were kept busy and no member was
killed.

Run: python -m bench.failover [--profile steady] [--trials 100] [--busy-s 60] [--jsonl FILE]
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from bench.figures import percentile, report
from bench.log import LIMIT_S, RUNS, Cluster, sync_ms

PROFILES = {
    "default": {"heartbeat_timeout_s": 0.15, "election_timeout_s": 0.3},
    "steady": {"heartbeat_timeout_s": 0.5, "election_timeout_s": 1.0},
}
WINDOW = 8
"""The number of commands that each member keeps in flight."""
BURN = "import sys, time\nends = time.monotonic() + float(sys.argv[1])\nwhile time.monotonic() < ends: pass"


def settle(cluster: Cluster) -> str:
    """Wait until there is a leader and every member can commit, and return the leader's name."""
    leader = cluster.leader()
    for process in cluster.running.values():
        process.ask(op="commit")
    return leader


def trial_ms(cluster: Cluster, window: int = WINDOW) -> float:
    """Kill the leader, and return the downtime in ms. It is restarted with `window` commands in flight."""
    leader = settle(cluster)
    killed = cluster.running.pop(leader).end()
    for process in cluster.running.values():
        process.send(op="commit")
    taken_ms = (min(process.hear() for process in cluster.running.values()) - killed) * 1000
    cluster.start(leader)
    cluster.running[leader].ask(op="commit")
    if window:
        cluster.running[leader].ask(op="load", window=window)
    return taken_ms


def elections_and_commits(cluster: Cluster, during: Callable[[], object]) -> tuple[int, int]:
    """Keep one command in flight at each member. Return the terms begun and the commits made while `during` runs."""
    term, applied = cluster.highest("term"), cluster.highest("applied")
    for member in cluster.running.values():
        member.ask(op="load", window=1)
    during()
    return cluster.highest("term") - term, cluster.highest("applied") - applied


def false_elections(cluster: Cluster, busy_s: float) -> int:
    """Keep all cores busy for `busy_s` and return the number of terms that began meanwhile."""
    settle(cluster)
    before = cluster.highest("term")
    burning = [
        subprocess.Popen([sys.executable, "-c", BURN, str(busy_s)])
        for _ in range(os.process_cpu_count() or 1)
    ]
    try:
        for process in burning:
            process.wait(busy_s + LIMIT_S)
    finally:
        for process in burning:
            process.kill()
            process.wait()
    return cluster.highest("term") - before


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--profile", choices=PROFILES, help="measure only this profile")
    parser.add_argument("--trials", type=int, default=30)
    parser.add_argument("--busy-s", type=float, default=30.0)
    parser.add_argument("--jsonl", type=Path, help="append the raw data to this file, one line per trial")
    options = parser.parse_args()
    raw: list[dict[str, object]] = []
    with tempfile.TemporaryDirectory(prefix="gaia-bench-") as folder:
        report("failover", "disk sync p50", [sync_ms(Path(folder)) for _ in range(RUNS)], "ms")
        for profile in [options.profile] if options.profile else PROFILES:
            cluster = Cluster(Path(folder) / profile, 3, **PROFILES[profile])
            try:
                settle(cluster)
                for process in cluster.running.values():
                    process.ask(op="load", window=WINDOW)
                taken = [trial_ms(cluster) for _ in range(options.trials)]
                load1 = round(os.getloadavg()[0], 1)
                report("failover", f"failover median, {profile}", taken, "ms", trials=len(taken), load1=load1)
                report("failover", f"failover p99, {profile}", [percentile(taken, 0.99)], "ms")
                raw += [
                    {"at": time.time(), "profile": profile, "failover_ms": round(ms, 1), "load1": load1}
                    for ms in taken
                ]
                if options.busy_s > 0:
                    count = false_elections(cluster, options.busy_s)
                    report("failover", f"false elections, {profile}", [count], f"in {options.busy_s:g} s")
                    raw.append(
                        {
                            "at": time.time(),
                            "profile": profile,
                            "false_elections": count,
                            "busy_s": options.busy_s,
                        }
                    )
            finally:
                cluster.close()
    if options.jsonl:
        options.jsonl.parent.mkdir(parents=True, exist_ok=True)
        with options.jsonl.open("a") as file:
            file.writelines(json.dumps(line) + "\n" for line in raw)


if __name__ == "__main__":
    main()
