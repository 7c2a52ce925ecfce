"""A TCP proxy to the tests' PostgreSQL or Redis that can freeze, leaving sockets open like a hung server."""

import ctypes
import socket
import struct
import threading
from contextlib import suppress

from django.conf import settings
from django.db import connection
from redis.connection import parse_url

KEY_DATA = b"K\0\0\0\x0c"
"""The start of PostgreSQL's BackendKeyData message, which carries the backend's process id."""
SO_ATTACH_FILTER = 26
DROP_ALL = ctypes.create_string_buffer(struct.pack("HBBI", 0x06, 0, 0, 0))
"""A one-instruction BPF socket filter, `return 0`, which drops every packet."""


class Relay:
    """A proxy to PostgreSQL that forwards bytes while `flowing` is set.

    With `is_pooler` it reports made-up backend process ids, as PgBouncer does.
    """

    def __init__(self) -> None:
        self.flowing = threading.Event()
        self.flowing.set()
        self.is_pooler = False
        self._sockets: list[socket.socket] = []
        # This is held while a connection is being set up, because it is not among the sockets yet.
        self._setting_up = threading.Lock()
        self._lost: set[socket.socket] = set()
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._to = parts = connection.settings_dict
        port = self._listener.getsockname()[1]
        self.url = f"postgresql://{parts['USER']}:{parts['PASSWORD']}@127.0.0.1:{port}/{parts['NAME']}"
        self._accepting = threading.Thread(target=self._accept, daemon=True)
        self._accepting.start()

    def lose_connections(self) -> None:
        """Silently discard all traffic on the existing connections. New connections still work."""
        self._lost.update(self._existing_sockets())

    def fail_over(self, host: str, port: int | str = "") -> None:
        """End the existing connections, and forward new ones to another server."""
        self._to = {"HOST": host, "PORT": port}
        for one in self._existing_sockets():
            with suppress(OSError):
                one.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        """Refuse new connections, and end the existing ones."""
        self.flowing.set()
        with suppress(OSError), self._listener:
            self._listener.shutdown(socket.SHUT_RDWR)
        self._accepting.join()  # a connection that is being set up is not among the sockets yet
        for one in self._sockets:
            with suppress(OSError), one:
                one.shutdown(socket.SHUT_RDWR)

    def _existing_sockets(self) -> list[socket.socket]:
        with self._setting_up:
            return list(self._sockets)

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                accepted = self._listener.accept()[0]
                with self._setting_up:
                    ends = accepted, self._connect()
                    self._sockets += ends
                for way in (ends, ends[::-1]):
                    threading.Thread(target=self._pass_on, args=way, daemon=True).start()

    def _connect(self) -> socket.socket:
        host, port = self._to["HOST"], self._to["PORT"] or 5432
        if not host.startswith("/"):
            return socket.create_connection((host, port))
        server = socket.socket(socket.AF_UNIX)
        server.connect(f"{host}/.s.PGSQL.{port}")
        return server

    def _pass_on(self, source: socket.socket, target: socket.socket) -> None:
        with suppress(OSError):
            while data := source.recv(65_536):
                self.flowing.wait()
                before, mark, after = data.partition(KEY_DATA)
                if mark and self.is_pooler:
                    data = before + mark + b"\x7f" + after[1:]
                if source not in self._lost:
                    target.sendall(data)
        with suppress(OSError):  # also after a reset, which is how a server closes with input unread
            target.shutdown(socket.SHUT_WR)


class RedisRelay(Relay):
    """A `Relay` to Redis."""

    def __init__(self) -> None:
        super().__init__()
        self._to = parse_url(settings.GAIA.redis_url)
        login = f"{self._to.get('username', '')}:{self._to.get('password', '')}"
        self.url = f"redis://{login}@127.0.0.1:{self._listener.getsockname()[1]}"

    def lose_power(self) -> None:
        """Drop all packets on the existing connections, so that not even TCP replies. New connections still work."""
        program = struct.pack("HP", 1, ctypes.addressof(DROP_ALL))
        for accepted in self._existing_sockets()[::2]:
            accepted.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, program)

    def _connect(self) -> socket.socket:
        if "path" not in self._to:
            return socket.create_connection((self._to["host"], self._to.get("port", 6379)))
        server = socket.socket(socket.AF_UNIX)
        server.connect(self._to["path"])
        return server
