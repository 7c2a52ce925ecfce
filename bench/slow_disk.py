"""Elections and commits of three members with the default timeouts, while their syncs are delayed.

If all disks are slow, an election gains nothing and only interrupts requests. If the leader's alone is, one
election is the remedy. Each member keeps one command in flight.

Run: python -m bench.slow_disk [--seconds 20] [--runs 3]
"""

import argparse
import tempfile
import time
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

from bench.failover import elections_and_commits, settle
from bench.figures import report
from bench.log import Cluster


class Fault(NamedTuple):
    """The arguments of `bench.log.slow_down_disk`, and which members get them."""

    stall_s: float
    every_s: float = 0.0
    is_leader_only: bool = False


FAULTS = {
    "all disks stall for 0.5 s every 2 s": Fault(0.5, every_s=2.0),
    "every sync takes 0.2 s": Fault(0.2),
    "every sync takes 0.4 s": Fault(0.4),
    "the leader's syncs take 0.4 s": Fault(0.4, is_leader_only=True),
}


def measure(fault: Fault, seconds: float) -> tuple[int, int]:
    """Return the terms begun and the commands committed in `seconds` of `fault`."""
    with (
        tempfile.TemporaryDirectory(prefix="gaia-bench-") as folder,
        closing(Cluster(Path(folder), 3)) as cluster,
    ):
        leader = settle(cluster)
        term = cluster.highest("term")  # before the fault, which may cause an election at once
        for name in [leader] if fault.is_leader_only else cluster.running:
            cluster.running[name].ask(op="slow_down_disk", stall_s=fault.stall_s, every_s=fault.every_s)
        _, commits = elections_and_commits(cluster, lambda: time.sleep(seconds))
        return cluster.highest("term") - term, commits


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=20.0)
    parser.add_argument("--runs", type=int, default=3)
    options = parser.parse_args()
    for name, fault in FAULTS.items():
        elections, commits = zip(*(measure(fault, options.seconds) for _ in range(options.runs)), strict=True)
        report("slow_disk", f"elections, {name}", list(elections), f"in {options.seconds:g} s")
        report("slow_disk", f"commits, {name}", list(commits), f"in {options.seconds:g} s")


if __name__ == "__main__":
    main()
