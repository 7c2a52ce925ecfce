"""A process's private monitoring port: its metrics, and a probe that fails while a loop hangs."""

import socket
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
import urllib3
from django.db import OperationalError

from gaia_site import monitor
from gaia_site.embedded.data_folder import DataFolder, NodeAddresses
from gaia_site.env import SettingError
from tests.running import free_port
from usability.management.commands import usability_worker


@dataclass
class Watched:
    """A loop's watchdog and monitoring address, with a clock that the test advances."""

    address: str
    now_s: float = 0.0

    def __post_init__(self) -> None:
        self.watchdog = monitor.Watchdog("watched", hangs_after_s=60, monotonic_s=lambda: self.now_s)

    def get(self, path: str) -> urllib3.BaseHTTPResponse:
        return urllib3.request("GET", f"http://{self.address}{path}", timeout=20.0, retries=False)


@pytest.fixture(scope="module")
def watched() -> Iterator[Watched]:
    one = Watched(f"127.0.0.1:{free_port()}")
    server = monitor.serve(one.address, one.watchdog)
    assert server is not None
    yield one
    server.shutdown()
    server.server_close()
    monitor.HANGS.remove("watched")


def test_healthz_is_503_while_a_loop_hangs_and_recovers_with_it(watched: Watched) -> None:
    watched.watchdog.beat()
    watched.now_s += 60
    assert watched.get("/healthz").status == 200

    watched.now_s += 1

    answer = watched.get("/healthz")
    assert (answer.status, answer.json()["hanging"]) == (503, ["watched"])
    assert b'gaia_loop_hangs{loop="watched"} 1.0' in watched.get("/metrics").data
    watched.watchdog.beat()
    assert watched.get("/healthz").status == 200


def test_worker_retrying_its_database_does_not_count_as_hung(
    watched: Watched, monkeypatch: pytest.MonkeyPatch
) -> None:
    stopping, seen = threading.Event(), []
    monkeypatch.setattr(usability_worker, "RETRY_S", 0)

    def step() -> bool:
        seen.append(watched.watchdog.has_stopped())
        watched.now_s += 45
        if len(seen) == 4:
            stopping.set()
        raise OperationalError

    usability_worker._repeat(step, "worker", watched.watchdog, stopping, rest_s=0)

    assert seen == [False] * 4


def test_monitoring_port_returns_404_for_other_paths(watched: Watched) -> None:
    assert watched.get("/admin/").status == 404


def test_no_monitoring_server_starts_without_metrics_addr() -> None:
    assert monitor.serve(None) is None


def test_metrics_addr_in_use_stops_the_start_and_is_named(watched: Watched) -> None:
    with pytest.raises(SettingError, match=f"METRICS_ADDR is {watched.address}"):
        monitor.serve(watched.address)


def test_up_reuses_metrics_addresses_unless_they_are_now_taken(tmp_path: Path) -> None:
    folder = DataFolder(tmp_path)
    with socket.create_server(("127.0.0.1", 0)) as stranger:
        before = {name: f"127.0.0.1:{free_port()}" for name in ("web", "web2")}
        before["worker"] = f"127.0.0.1:{stranger.getsockname()[1]}"
        folder.write("metrics.json", before)
        node = NodeAddresses("node-1", "127.0.0.1:1", before["web2"])

        after = folder.metrics_addresses(["web", "web2", "web3", "worker"], [node])

    assert {name for name in before if after[name] == before[name]} == {"web"}
    assert len(set(after.values())) == 4
    assert folder.read("metrics.json") == after
