"""Memory and CPU use of the whole system while it is idle.

Memory is the proportional set size (PSS) of all processes, so pages that PostgreSQL's processes share count
once. Goals: under 700 MiB and under 5 % of a core.

Run: python -m bench.idle
"""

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


def process_tree(pids: list[int]) -> set[int]:
    """Return `pids` and all their descendants."""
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
    """Return the CPU seconds that the hypervisor has withheld from this VM ("steal" in proc(5))."""
    return int(Path("/proc/stat").read_text().split()[8]) / TICKS


def cpu_s(pids: set[int]) -> float:
    total = 0.0
    for pid in pids:
        try:
            stat = Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2].split()
        except OSError:
            continue
        total += sum(map(int, stat[11:15])) / TICKS  # includes its finished children
    return total


def cpu_s_by_role(
    system: Up, roles: tuple[str, ...] = ("web", "worker", "node", "postgres", "redis")
) -> dict[str, float]:
    """Return the CPU seconds used so far by each of `roles` and by this client.

    The processes are looked up on every call, because PostgreSQL's come and go. A role that `up` does not
    run, such as an external database, is left out.
    """
    used = {role: cpu_s(process_tree(pids)) for role in roles if (pids := system.pids(role))}
    return used | {"client": time.process_time()}


def memory_of(part: dict[str, Any]) -> int:
    """Return the MiB used by a process and its children. `up`, the parent of all others, counts alone."""
    pids = {part["pid"]} if part["role"] == "up" else process_tree([part["pid"]])
    return round(sum(map(pss_mib, pids)))


def main() -> None:
    with running_system(DEMO="0") as (system, _):
        time.sleep(SETTLE_S)
        memory, share = [], []
        for _run in range(RUNS):
            pids = process_tree(system.pids())
            before, started = cpu_s(pids), time.monotonic()
            time.sleep(WINDOW_S)
            share.append(100 * (cpu_s(pids) - before) / (time.monotonic() - started))
            memory.append(sum(map(pss_mib, process_tree(system.pids()))))
            by_process = {one["name"]: memory_of(one) for one in system.run_file()["processes"]}
    report("idle", "memory of all processes (PSS)", memory, "MiB", by_process=by_process)
    report("idle", "processor", share, "% of one core")


if __name__ == "__main__":
    main()
