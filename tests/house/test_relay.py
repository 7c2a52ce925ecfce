"""The proxy with which tests simulate a database outage."""

import socket
import threading
import time
from contextlib import closing
from urllib.parse import urlsplit

import pytest

from tests.relay import Relay

CONNECTING_S = 0.3


@pytest.fixture
def half_set_up(monkeypatch):
    """Provide a relay, with the client and the server of a connection that it is still setting up."""
    is_connecting = threading.Event()
    near, server = socket.socketpair()

    def connect_slowly(_relay):
        is_connecting.set()
        time.sleep(CONNECTING_S)
        return near

    monkeypatch.setattr(Relay, "_connect", connect_slowly)
    with (
        near,
        server,
        closing(Relay()) as relay,
        socket.create_connection(("127.0.0.1", urlsplit(relay.url).port), timeout=5) as client,
    ):
        server.settimeout(5)
        assert is_connecting.wait(5)
        yield relay, client, server


def test_closing_the_relay_ends_a_connection_that_it_is_still_setting_up(half_set_up):
    relay, client, _ = half_set_up

    relay.close()

    assert client.recv(1) == b""


def test_failing_over_ends_a_connection_that_is_still_being_set_up(half_set_up):
    relay, client, _ = half_set_up

    relay.fail_over("127.0.0.1", 9)

    assert client.recv(1) == b""


def test_connection_that_is_still_being_set_up_is_lost_with_the_others(half_set_up):
    relay, client, server = half_set_up

    relay.lose_connections()
    client.sendall(b"lost")
    client.shutdown(socket.SHUT_WR)

    assert server.recv(4) == b""
