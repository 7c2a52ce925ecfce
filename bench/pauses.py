"""Elections and commits of three members whose processes keep pausing, as under a CPU limit or on a busy host.

Each member is paused with SIGSTOP, independently of the others, and keeps one command in flight.

Run: python -m bench.pauses [--profile default|steady] [--seconds 20] [--runs 3]
"""

import argparse
import random
import signal
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import NamedTuple

from bench.failover import PROFILES, elections_and_commits, settle
from bench.figures import report
from bench.log import Cluster, Process


class Pauses(NamedTuple):
    """The longest that a member is paused and that it runs in between. The shortest are half of that."""

    paused_s: float
    running_s: float
    is_one_down: bool = False


FAULTS = {
    "a quarter of a core, pauses up to 0.09 s": Pauses(0.09, 0.03),
    "pauses up to 0.22 s": Pauses(0.22, 0.4),
    "pauses up to 0.22 s, one member down": Pauses(0.22, 0.4, is_one_down=True),
}


def keep_pausing(member: Process, fault: Pauses, seconds: float) -> None:
    ends_s = time.monotonic() + seconds
    while time.monotonic() < ends_s:
        time.sleep(fault.running_s * random.uniform(0.5, 1.0))
        member.process.send_signal(signal.SIGSTOP)
        time.sleep(fault.paused_s * random.uniform(0.5, 1.0))
        member.process.send_signal(signal.SIGCONT)


def measure(fault: Pauses, profile: str, seconds: float) -> tuple[int, int]:
    """Return the terms begun and the commands committed in `seconds` of `fault`."""
    with (
        tempfile.TemporaryDirectory(prefix="gaia-bench-") as folder,
        closing(Cluster(Path(folder), 3, **PROFILES[profile])) as cluster,
        ThreadPoolExecutor(3) as pool,
    ):
        leader = settle(cluster)
        if fault.is_one_down:
            cluster.running.pop(max(cluster.running.keys() - {leader})).end()
        pause = partial(keep_pausing, fault=fault, seconds=seconds)
        return elections_and_commits(cluster, lambda: list(pool.map(pause, cluster.running.values())))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--profile", choices=PROFILES, default="default")
    parser.add_argument("--seconds", type=float, default=20.0)
    parser.add_argument("--runs", type=int, default=3)
    options = parser.parse_args()
    unit = f"in {options.seconds:g} s"
    for name, fault in FAULTS.items():
        runs = [measure(fault, options.profile, options.seconds) for _ in range(options.runs)]
        for figure, values in zip(("elections", "commits"), zip(*runs, strict=True), strict=True):
            report("pauses", f"{figure}, {name}", list(values), unit, profile=options.profile)


if __name__ == "__main__":
    main()
