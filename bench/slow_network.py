"""Three members on slow, distant or lossy links: commits, a large entry, failover and a snapshot transfer.

The snapshot goes to a member that the majority needs, because the third is down. The links are emulated by
`bench.netem`, which needs root; without it, nothing is measured.

Run: python -m bench.slow_network [--profile default|steady] [--runs 3] [--link NAME ...]
"""

from __future__ import annotations

import argparse
import sys
import tempfile
import time
from contextlib import closing
from pathlib import Path

from bench.failover import PROFILES, settle, trial_ms
from bench.figures import report
from bench.log import LIMIT_S, Cluster, one_run
from bench.netem import LOCAL, REMOTE, Link, Network

LINKS = {
    "lossy": Link(0.002, 100e6, loss=0.02),
    "modest": Link(0.03, 20e6),
    "narrow": Link(0.03, 5e6),
    "distant": Link(0.08, 100e6),
}
COMMITS = 50
ENTRY_BYTES, STATE_BYTES = 1_000_000, 8_000_000
SNAPSHOT_ENTRIES = 500


class RemoteCluster(Cluster):
    bind_host, advertised_host = LOCAL, REMOTE


def elections_by_large_entry(cluster: Cluster) -> int:
    """Return the number of terms that begin while an entry of ENTRY_BYTES is replicated."""
    term = cluster.highest("term")
    cluster.running[cluster.leader()].ask(op="drive", count=1, window=1, payload_bytes=ENTRY_BYTES)
    settle(cluster)
    return cluster.highest("term") - term


def catch_up_s(cluster: Cluster) -> float:
    """Leave one follower behind, swap it for the other, and return how long it takes to catch up."""
    behind = max(cluster.running.keys() - {cluster.leader()})
    cluster.running.pop(behind).end()
    one_run(cluster, 4 * SNAPSHOT_ENTRIES, window=64)
    applied = cluster.highest("applied")
    (other,) = cluster.running.keys() - {cluster.leader()}
    cluster.running.pop(other).end()
    cluster.start(behind)
    began_s = time.monotonic()
    while cluster.running[behind].ask(op="applied") < applied:
        assert time.monotonic() - began_s < LIMIT_S, "the member did not catch up"
        time.sleep(0.05)
    return time.monotonic() - began_s


def measure(network: Network, profile: str) -> dict[tuple[str, str], float]:
    """Return one run's figures by name and unit."""
    settings = {"state_bytes": STATE_BYTES, "snapshot_entries": SNAPSHOT_ENTRIES, **PROFILES[profile]}
    with (
        tempfile.TemporaryDirectory(prefix="gaia-bench-") as folder,
        closing(RemoteCluster(Path(folder), 3, **settings)) as cluster,
    ):
        settle(cluster)
        figures = {
            ("commit p50", "ms"): one_run(cluster, COMMITS, window=1)["p50_ms"],
            ("elections caused by an entry of 1 MB", "terms"): elections_by_large_entry(cluster),
            ("failover", "ms"): trial_ms(cluster),
        }
        before = network.carried_bytes
        figures["catching up by a snapshot of 8 MB", "s"] = catch_up_s(cluster)
        figures["traffic of falling behind and catching up", "MB"] = (network.carried_bytes - before) / 1e6
        return figures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--profile", choices=PROFILES, default="default")
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--link", choices=LINKS, nargs="+", default=LINKS)
    options = parser.parse_args()
    try:
        network = Network()
    except OSError as error:
        print(f"slow_network is skipped: {error}", file=sys.stderr)
        return
    for name in options.link:
        network.link = LINKS[name]
        runs = [measure(network, options.profile) for _ in range(options.runs)]
        for figure, unit in runs[0]:
            values = [run[figure, unit] for run in runs]
            report("slow_network", figure, values, unit, profile=options.profile, **network.link._asdict())


if __name__ == "__main__":
    main()
