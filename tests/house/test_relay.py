"""The proxy with which tests simulate a database outage."""

from __future__ import annotations

import socket
import threading
import time
from contextlib import closing
from urllib.parse import urlsplit

from tests.relay import Relay

CONNECTING_S = 0.3


def test_closing_the_relay_ends_a_connection_that_it_is_still_setting_up(monkeypatch):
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
        assert is_connecting.wait(5)

        relay.close()

        assert client.recv(1) == b""
