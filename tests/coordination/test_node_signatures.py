"""The signatures on requests from a web process to a node."""

import time

import pytest
import urllib3
from hypothesis import example, given
from hypothesis import strategies as st

from coordination.errors import NotAvailable
from coordination.log import protocol
from coordination.log.client import AsyncNodeClient, NodeClient
from tests.coordination.scripted_node import NAMED, SECRET

KEY = protocol.derive_key(SECRET)


@given(st.sampled_from(["GET", "POST"]), st.text(min_size=1), st.binary(), st.integers(0, 10**12))
def test_signature_covers_the_method_path_body_time_and_key(method, path, body, at_ms):
    header = protocol.sign(KEY, method, path, body, at_ms)

    assert protocol.signed_at(KEY, header, method, path, body) == at_ms
    assert protocol.signed_at(KEY, header, method, path, body + b"x") is None
    assert protocol.signed_at(KEY, header, method, path + "x", body) is None
    assert protocol.signed_at(KEY, header, "DELETE", path, body) is None
    assert protocol.signed_at(KEY, header.replace(f" {at_ms}.", f" {at_ms + 1}."), method, path, body) is None
    assert protocol.signed_at(protocol.derive_key(SECRET + "x"), header, method, path, body) is None


@given(st.text())
@example("GAIA 0.é")
def test_arbitrary_authorization_header_is_rejected_without_an_exception(header):
    assert protocol.signed_at(KEY, header, "GET", "/status", b"") is None


@pytest.mark.parametrize("hours", [-9, 5])
async def test_client_with_hours_of_clock_skew_corrects_it_and_is_accepted(
    live_node, settings, monkeypatch, hours
):
    own = time.time_ns
    monkeypatch.setattr(time, "time_ns", lambda: own() + hours * 3_600 * 10**9)
    url, secret = live_node.nodes[0].url, settings.GAIA.cluster_secret

    assert NodeClient([url], secret).status()["role"] == "leader"
    client = AsyncNodeClient([url], secret)
    assert (await client.status())["role"] == "leader"
    await client.close()


@pytest.mark.parametrize("off_ms", [-protocol.CLOCK_SKEW_MS_MAX - 1_000, 2 * protocol.CLOCK_SKEW_MS_MAX])
def test_request_signed_too_far_from_the_nodes_clock_gets_401(live_node, settings, off_ms):
    """A recorded request cannot be replayed later, and the clock in the response is valid only for that request."""
    now_ms = time.time_ns() // 1_000_000
    url, key = live_node.nodes[0].url, protocol.derive_key(settings.GAIA.cluster_secret)
    header = protocol.sign(key, "GET", "/status", b"", now_ms + off_ms)

    answer = urllib3.request("GET", url + "/status", headers={"Authorization": header})

    assert answer.status == 401
    assert protocol.clock_in(key, header, answer.data.decode()) >= now_ms
    assert protocol.clock_in(key, header + "0", answer.data.decode()) is None


def test_unsigned_or_wrongly_signed_request_gets_401(live_node, refusals_are_heard):
    answer = urllib3.request(
        "POST", f"{live_node.urls[0]}/commands", body=protocol.encode(protocol.Submit([])), timeout=15.0
    )
    stranger = NodeClient(live_node.urls, "another secret of at least thirty-two")

    assert answer.status == 401
    with pytest.raises(NotAvailable, match="401"):
        stranger.submit([NAMED], deadline_s=2)
