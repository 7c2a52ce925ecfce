"""An embedded Redis: its configuration, command line, readiness check and orphan cleanup."""

import shutil
import signal
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import quote

import redis

from gaia_site.embedded import processes
from gaia_site.embedded.account import Account, owned_folder
from gaia_site.embedded.binaries import EmbeddedServerError

STOP_SIGNAL = signal.SIGTERM
_PROBE_TIMEOUT_S = 2.0


@dataclass(frozen=True, slots=True)
class RedisServer:
    """Redis on a Unix socket in `sockets`, with its configuration in `account.folder/redis`.

    It saves nothing. Whatever it loses is recovered from PostgreSQL, and a file would keep the metrics of erased
    students. A second server would take over the socket, so the caller must hold a lock while this one runs.
    """

    account: Account
    sockets: Path

    @property
    def data(self) -> Path:
        """The data folder."""
        return self.account.folder / "redis"

    @property
    def socket(self) -> Path:
        """The Unix socket."""
        return self.sockets / "redis.sock"

    @property
    def url(self) -> str:
        """The REDIS_URL."""
        return f"unix://{quote(str(self.socket))}?db=0"

    @property
    def command(self) -> list[str]:
        """The command that starts the server."""
        return [str(self.account.binaries.redis), str(self.data / "redis.conf")]

    @property
    def _pid_file(self) -> Path:
        return self.data / "redis.pid"

    def prepare(self) -> None:
        """Create the folder, delete the data that earlier versions saved, and rewrite the configuration."""
        owned_folder(self.data, self.account.identity)
        (self.data / "appendonly.aof").unlink(missing_ok=True)  # before Redis 7
        shutil.rmtree(self.data / "appendonlydir", ignore_errors=True)
        lines = [
            "port 0",
            f"unixsocket {_quoted(self.socket)}",
            "unixsocketperm 700",
            "daemonize no",
            f"pidfile {_quoted(self._pid_file)}",
            f"dir {_quoted(self.data)}",
            'save ""',
            "maxmemory 512mb",
            "maxmemory-policy noeviction",  # any other policy may silently drop a stream or a consumer group
            "databases 16",
            "loglevel warning",
        ]
        configuration = self.data / "redis.conf"
        configuration.write_text("\n".join(["# Written at every start.", *lines, ""]))
        configuration.chmod(0o644)

    def end_orphan(self) -> int | None:
        """Stop a server that an earlier run left on this data, and return its pid. Requires the lock."""
        try:
            pid = int(self._pid_file.read_text())
        except FileNotFoundError, ValueError:
            return None
        program = processes.executable(pid)
        is_ours = (
            program is not None
            # On Debian, redis-server is a symlink to redis-check-rdb.
            and Path(program).name in ("redis-server", "redis-check-rdb")
            and processes.working_folder(pid) == self.data.resolve()
        )
        if not is_ours:
            self._pid_file.unlink(missing_ok=True)
            return None
        if not processes.end(pid, (STOP_SIGNAL, 30), (signal.SIGKILL, 5)):
            message = f"Could not stop the Redis (pid {pid}) that an earlier run left on {self.data}."
            raise EmbeddedServerError(message)
        return pid

    def answers(self) -> bool:
        """Return whether the server accepts commands."""
        client = redis.Redis(
            unix_socket_path=str(self.socket),
            socket_timeout=_PROBE_TIMEOUT_S,
            socket_connect_timeout=_PROBE_TIMEOUT_S,
            retry=None,  # type: ignore[arg-type]  # redis-py accepts None, which means no retries
        )
        try:
            return bool(client.ping())
        except redis.RedisError:
            return False
        finally:
            client.close()


def _quoted(path: Path) -> str:
    return '"' + str(path).replace("\\", "\\\\").replace('"', '\\"') + '"'
