"""Fixtures of the coordination tests."""

import pytest

from coordination.log.client import ATTEMPT_TIMEOUT_S
from tests.cluster import async_client, committed_database, live_node, node_process
from tests.coordination.scripted_node import scripted

__all__ = ["async_client", "committed_database", "live_node", "node_process", "scripted"]


@pytest.fixture
def refusals_are_heard(monkeypatch):
    """Lengthen the probe timeouts, so that a busy machine cannot make a refusal look like a hung node."""
    for name in ("blocking.SILENT_S", "blocking.LOOK_TIMEOUT_S", "batching.LOOK_TIMEOUT_S", "links.SILENT_S"):
        monkeypatch.setattr(f"coordination.log.client.{name}", ATTEMPT_TIMEOUT_S)
