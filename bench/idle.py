"""What the system takes when nothing happens: memory of all its processes together, share of one core.

Memory is the proportional set size (PSS), so pages shared by PostgreSQL's processes count once. Goals: under
700 MiB and under 5 % of a core. Run: python -m bench.idle
"""

from __future__ import annotations

import os
import time
from pathlib import Path
from typing import Any

from bench.figures import report
from bench.system import running_system
from tests.running import Up

SETTLE_S = 20
WINDOW_S = 20
RUNS = 3
TICKS = os.sysconf("SC_CLK_TCK")


def family(pids: list[int]) -> set[int]:
    """The processes and all below them."""
    parents = {}
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit():
            try:
                stat = (entry / "stat").read_text().rpartition(") ")[2].split()
            except OSError:
                continue
            parents[int(entry.name)] = int(stat[1])
    found = set(pids)
    while True:
        more = {pid for pid, parent in parents.items() if parent in found} - found
        if not more:
            return found
        found |= more


def pss_mib(pid: int) -> float:
    try:
        lines = Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()
    except OSError:
        return 0.0
    return sum(int(line.split()[1]) for line in lines if line.startswith("Pss:")) / 1024


def stolen_s() -> float:
    """For how long the host of this virtual machine has kept a core from it (proc(5), steal)."""
    return int(Path("/proc/stat").read_text().split()[8]) / TICKS


def cpu_s(pids: set[int]) -> float:
    total = 0.0
    for pid in pids:
        try:
            stat = Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2].split()
        except OSError:
            continue
        total += sum(map(int, stat[11:15])) / TICKS  # with those of its children that have ended
    return total


def used_s(
    system: Up, roles: tuple[str, ...] = ("web", "worker", "node", "postgres", "redis")
) -> dict[str, float]:
    """Processor seconds so far of these parts, and of this client. PostgreSQL's processes come and go, so they are found anew."""
    return {role: cpu_s(family(system.pids(role))) for role in roles} | {"client": time.process_time()}


def memory_of(part: dict[str, Any]) -> int:
    """MiB of one part of the system with its children; `up` without the other parts, which are its."""
    pids = {part["pid"]} if part["role"] == "up" else family([part["pid"]])
    return round(sum(map(pss_mib, pids)))


def main() -> None:
    with running_system(DEMO="0") as (system, _):
        time.sleep(SETTLE_S)
        memory, share = [], []
        for _run in range(RUNS):
            pids = family(system.pids())
            before, started = cpu_s(pids), time.monotonic()
            time.sleep(WINDOW_S)
            share.append(100 * (cpu_s(pids) - before) / (time.monotonic() - started))
            memory.append(sum(map(pss_mib, family(system.pids()))))
            by_process = {one["name"]: memory_of(one) for one in system.run_file()["processes"]}
    report("idle", "memory of all processes (PSS)", memory, "MiB", by_process=by_process)
    report("idle", "processor", share, "% of one core")


if __name__ == "__main__":
    main()
