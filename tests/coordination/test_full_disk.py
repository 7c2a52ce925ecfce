"""A node on a real full file system: what callers, probes and readers see, and how it recovers."""

import time
from typing import Any

import pytest
import urllib3
from django.conf import settings

from coordination.errors import NotAvailable, OutcomeUnknown
from coordination.log import protocol
from coordination.machine.commands import SessionRegister
from tests.api.live import gauge
from tests.cluster import Cluster
from tests.log.small_disk import small_disk
from tests.polling import eventually

SETTINGS = {"RAFT_HEARTBEAT_TIMEOUT": "150ms", "RAFT_ELECTION_TIMEOUT": "300ms"}


def register(name: str, padding: int = 0) -> SessionRegister:
    """Return a registration. With `padding` it is rejected, but still takes up space in the journal."""
    return SessionRegister(
        request_id=b"" if padding else name.encode().ljust(16),
        session_id=name,
        session_name=name,
        metadata=f'"{"x" * padding}"' if padding else "{}",
    )


def answer_of(url: str, path: str) -> tuple[int, Any, str | None]:
    response = urllib3.request("GET", url + path, timeout=2.0, retries=False)
    return response.status, response.json(), response.headers.get(protocol.STALE_HEADER)


@pytest.mark.timeout(120)
def test_node_on_a_full_disk_refuses_writes_serves_reads_and_recovers() -> None:
    cluster = Cluster(1, database_url=None, extra=SETTINGS)
    try:
        with small_disk(cluster.folder / "n0", mebibytes=8) as disk:
            cluster.start()
            client, url = cluster.client(), cluster.urls[0]
            client.submit([register("kept")])
            assert answer_of(url, "/readyz")[0] == 200
            assert gauge(url, "gaia_node_ready") == 1
            disk.fill()

            def is_refused() -> bool:
                try:
                    client.submit([register("filler", padding=100_000)], deadline_s=0.5)
                except NotAvailable as refusal:
                    return "the disk is full" in refusal.detail
                except OutcomeUnknown:
                    return False  # it was in flight when the disk filled up, and may still be written
                return False

            eventually(is_refused, "the refusal", 30.0)
            status, body, _ = answer_of(url, "/readyz")
            assert (status, body["status"]) == (503, "stale")
            assert "the disk is full" in body["reason"]
            assert gauge(url, "gaia_node_ready") == 0
            seen = client.status()
            assert seen["revision"] >= 1
            assert "the disk is full" in seen["stale"]
            assert _stale_header(cluster) == "true"
            assert cluster.nodes[0].process is not None
            assert cluster.nodes[0].process.poll() is None, "it did not stop"

            disk.free()
            eventually(lambda: answer_of(url, "/readyz")[0] == 200, what="readiness")
            (outcome,) = client.submit([register("after")])
            assert outcome.value.how == "new"
            assert client.submit([register("kept")])[0].value.how == "new", "the first answer again"
            assert _stale_header(cluster) is None
    finally:
        cluster.close()


def _stale_header(cluster: Cluster) -> str | None:
    key = protocol.derive_key(settings.GAIA.cluster_secret)
    signature = protocol.sign(key, "GET", "/status", b"", time.time_ns() // 1_000_000)
    headers = {"Authorization": signature}
    return urllib3.request("GET", f"{cluster.urls[0]}/status", headers=headers).headers.get(
        protocol.STALE_HEADER
    )
