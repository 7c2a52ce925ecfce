"""Three members on slow, distant or lossy links: commits, a large entry, failover and catching up.

The member that catches up is needed for the majority, because the third is down. The links are
emulated by `bench.netem`, which needs root; without it, nothing is measured.

Run: python -m bench.slow_network [--profile default|steady] [--runs 3] [--link NAME ...]
"""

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
BACKLOGS = {"8 MB of journal": (200, 40_000), "a snapshot of 8 MB": (4 * SNAPSHOT_ENTRIES, 100)}
"""What a member has missed: the number of entries, and the bytes of each."""
IN_FLIGHT_BYTES = 200_000


class RemoteCluster(Cluster):
    bind_host, advertised_host = LOCAL, REMOTE


def elections_by_large_entry(cluster: Cluster) -> int:
    """Return the number of terms that begin while an entry of ENTRY_BYTES is replicated."""
    term = cluster.highest("term")
    cluster.running[cluster.leader()].ask(op="drive", count=1, window=1, payload_bytes=ENTRY_BYTES)
    settle(cluster)
    return cluster.highest("term") - term


def catch_up(cluster: Cluster, network: Network, entries: int, entry_bytes: int) -> tuple[float, float]:
    """Leave one follower `entries` behind, swap it for the other, and return the seconds and MB it needs."""
    behind = max(cluster.running.keys() - {cluster.leader()})
    cluster.running.pop(behind).end()
    one_run(cluster, entries, window=min(64, IN_FLIGHT_BYTES // entry_bytes), payload_bytes=entry_bytes)
    applied = cluster.highest("applied")
    (other,) = cluster.running.keys() - {cluster.leader()}
    cluster.running.pop(other).end()
    cluster.start(behind)
    began_s, began_bytes = time.monotonic(), network.carried_bytes
    while cluster.running[behind].ask(op="applied") < applied:
        assert time.monotonic() - began_s < LIMIT_S, "the member did not catch up"
        time.sleep(0.05)
    taken = time.monotonic() - began_s, (network.carried_bytes - began_bytes) / 1e6
    cluster.start(other)
    settle(cluster)
    return taken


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
            ("failover", "ms"): trial_ms(cluster, window=0),
        }
        for name, backlog in BACKLOGS.items():
            taken_s, traffic_mb = catch_up(cluster, network, *backlog)
            figures[f"catching up by {name}", "s"] = taken_s
            figures[f"traffic of catching up by {name}", "MB"] = traffic_mb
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
