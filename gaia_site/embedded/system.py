"""The whole system on one machine, as `manage.py up` runs it: its parts, and their start and stop order."""

import errno
import os
import signal
import socket
import sys
import time
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import urllib3

from coordination.log.client import NodeClient
from gaia_site.embedded import given, postgres, redis
from gaia_site.embedded.account import Account, choose_account, socket_folder
from gaia_site.embedded.binaries import EmbeddedServerError
from gaia_site.embedded.data_folder import AlreadyRunning, DataFolder, NodeAddresses
from gaia_site.embedded.processes import start_id
from gaia_site.embedded.supervisor import Part, PartFailed, Stopped, Supervisor
from gaia_site.env import Demo, Environment, SettingError

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from gaia_site.embedded.console import Console

STOP_ORDER = ("demo", "web", "worker", "node", "redis", "postgres")
"""Web stops before the parts that it depends on, so that it can finish its open requests."""

SERVER_TIMEOUT_S = 60.0
PREPARE_TIMEOUT_S = 3600.0
"""A migration that is cut off starts over at the next start, so this must cover one that rewrites a large table."""
READY_TIMEOUT_S = 90.0

COLLECT = (
    "collectstatic",
    "--noinput",
    "--verbosity=0",
    # No page uses these packages' static files, which would be hashed and compressed again at every start.
    "--ignore=rest_framework",
    "--ignore=django_htmx",
)

POOLS = {"web": "12", "worker": "6", "node": "4", "demo": "3"}
"""Database pool size per role. The embedded server allows 60, which leaves some for interactive use."""


class CannotRun(Exception):
    """The system cannot be started. The message says why and what to do."""


@dataclass(frozen=True, slots=True)
class _Addresses:
    """The URLs of the database and Redis in use."""

    database_url: str
    redis_url: str


class System:
    """One embedded system. `run` starts it, keeps it running, and stops it."""

    def __init__(self, environment: Environment, *, folder: Path, console: Console) -> None:
        self._settings = environment
        self._folder = folder
        self._console = console
        self._data = DataFolder(environment.data_dir)
        self._supervisor = Supervisor(console, self._write_run_file)
        self._listener: socket.socket | None = None
        self._addresses: _Addresses | None = None
        self._nodes: list[NodeAddresses] = []
        self._old_members: set[str] = set()

    @property
    def _demo_url(self) -> str:
        """The site's URL for the demo; empty if the demo is off."""
        return "" if self._settings.demo is Demo.OFF else self.url

    @property
    def _host(self) -> str:
        """The host as written in a URL. The readiness check uses it, so it is added to ALLOWED_HOSTS."""
        host = "127.0.0.1" if self._settings.host in {"0.0.0.0", "::"} else self._settings.host  # noqa: S104
        return f"[{host}]" if ":" in host else host

    @property
    def url(self) -> str:
        """Where a browser reaches the site."""
        return f"http://{self._host}:{self._settings.port}"

    def run(self) -> None:
        """Start everything, supervise it until a signal arrives, and stop everything.

        Raises SettingError before anything is started. Raises CannotRun if the system fails to start or a
        part keeps dying, after stopping the other parts.
        """
        began = time.monotonic()
        self._supervisor.listen_to_signals()
        try:
            self._data.make()
            self._data.lock()
            self._end_left_behind()  # a leftover web process may still hold the port
            self._listener = self._listen()
            given.check_reachable(self._settings.database_url, self._settings.redis_url)
            self._start(began)
            self._supervisor.run()
        except Stopped:
            self._console.print_line("Asked to stop during the start.")
        except (PartFailed, EmbeddedServerError, AlreadyRunning, OSError) as error:
            raise CannotRun(str(error)) from error
        finally:
            self._stop()

    def _end_left_behind(self) -> None:
        ended = self._data.end_left_behind()
        if ended:
            self._console.write("up", f"ended what an earlier start left running: {', '.join(ended)}")

    def _start(self, began: float) -> None:
        self._addresses = self._start_servers()
        self._old_members = self._data.members()
        last = max((int(node_id.rpartition("-")[2]) for node_id in self._old_members), default=0)
        self._nodes = self._data.node_addresses(max(self._settings.nodes, last))
        environment = self._child_environment("web")
        self._supervisor.run_to_end(
            self._command("prepare", "up", environment, "prepare", f"--demo-url={self._demo_url}"),
            self._command("static", "up", environment, *COLLECT),
            timeout_s=PREPARE_TIMEOUT_S,
        )
        for node in self._nodes:
            self._supervisor.start(self._node(node))
        parts = [self._web(number) for number in range(1, self._settings.web_processes + 1)]
        parts.append(self._command("worker", "worker", self._child_environment("worker"), "usability_worker"))
        addresses = self._data.metrics_addresses([part.name for part in parts], self._nodes)
        for part in parts:
            self._supervisor.start(_with_metrics_at(addresses[part.name], part))
        self._supervisor.wait_until(self._is_ready, what=f"{self.url}/readyz", timeout_s=READY_TIMEOUT_S)
        if self._settings.demo is Demo.ON:
            self._start_demo()
        self._print_banner(time.monotonic() - began)

    def _start_demo(self) -> None:
        if self._settings.https_only:
            self._console.write(
                "up", "the demo's traffic stays off: it uses plain HTTP, which HTTPS_ONLY refuses"
            )
            return
        demo = self._command("demo", "demo", self._child_environment("demo"), "demo")
        self._supervisor.start(replace(demo, patience_s=25.0, is_optional=True))

    def _listen(self) -> socket.socket:
        """Open the site's listening socket. We hold it, so no connection is refused while web restarts."""
        host, port = self._settings.host, self._settings.port
        listener = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            listener.bind((host, port))
            listener.listen(1024)
        except OSError as error:
            listener.close()
            if error.errno not in {errno.EADDRINUSE, errno.EACCES}:
                raise SettingError(
                    f"HOST is {host}, where this machine cannot listen ({error.strerror}). "
                    "HOST=127.0.0.1 serves only this machine; HOST=0.0.0.0 serves all of its networks, "
                    "under the names in ALLOWED_HOSTS."
                ) from error
            raise CannotRun(
                f"Port {port} on {host} cannot be used ({error.strerror}). "
                f"Choose another, for example: make run PORT={_free_port_after(host, port)}"
            ) from error
        return listener

    def _start_servers(self) -> _Addresses:
        database_url, redis_url = self._settings.database_url, self._settings.redis_url
        if database_url and redis_url:
            return _Addresses(database_url, redis_url)
        account = choose_account(self._data.path, self._settings.postgres_version)
        if account.folder != self._data.path:
            self._console.write(
                "up",
                f"the servers' data is in {account.folder}: they cannot run as root, "
                "and no other user can reach both GAIA_DATA_DIR and their binaries",
            )
        sockets = socket_folder(account)
        if not database_url:
            server = postgres.Postgres(account, sockets, self._settings.postgres_version)
            self._start_server(server, account, "postgres", postgres.STOP_SIGNAL, restart_delay_s=1.0)
            # Recovery from a crash can take minutes, and would start over at the next start.
            self._supervisor.wait_until(
                server.answers, what="postgres", timeout_s=SERVER_TIMEOUT_S, is_busy=server.is_recovering
            )
            database_url = server.url
        if not redis_url:
            broker = redis.RedisServer(account, sockets)
            self._start_server(broker, account, "redis", redis.STOP_SIGNAL, restart_delay_s=0.25)
            self._supervisor.wait_until(broker.answers, what="redis", timeout_s=SERVER_TIMEOUT_S)
            redis_url = broker.url
        return _Addresses(database_url, redis_url)

    def _start_server(
        self,
        server: postgres.Postgres | redis.RedisServer,
        account: Account,
        role: str,
        stop_signal: signal.Signals,
        *,
        restart_delay_s: float,
    ) -> None:
        ended = server.end_orphan()
        if ended:
            self._console.write("up", f"ended {role} (pid {ended}), which an earlier start left running")
        server.prepare()
        self._supervisor.start(
            Part(
                name=role,
                role=role,
                command=tuple(server.command),
                environment={"LC_ALL": "C", "TZ": "UTC"},
                stop_signal=stop_signal,
                patience_s=30.0,
                identity=account.identity,
                address=str(server.sockets),
                before_restart=server.end_orphan,
                restart_delay_s=restart_delay_s,
            )
        )

    def _child_environment(self, role: str) -> dict[str, str]:
        assert self._addresses is not None
        own = self._data.secrets()
        return {
            **os.environ,
            # We have read .env already. A child that read it again would take its PGPORT for our server's.
            "PYTHON_DOTENV_DISABLED": "1",
            "PYTHONUNBUFFERED": "1",
            "DJANGO_SETTINGS_MODULE": "gaia_site.settings",
            "GAIA_DATA_DIR": str(self._data.path),
            "DATABASE_URL": self._addresses.database_url,
            "DATABASE_POOL_MAX": os.environ.get("DATABASE_POOL_MAX") or self._pool_of(role),
            "REDIS_URL": self._addresses.redis_url,
            "SECRET_KEY": self._settings.secret_key or own.secret_key,
            "CLUSTER_SECRET": self._settings.cluster_secret or own.cluster_secret,
            "CLUSTER_NODE_URLS": ",".join(node.url for node in self._nodes),
            "ALLOWED_HOSTS": ",".join((*self._settings.allowed_hosts, self._host)),
            "STATIC_HASHED": "true",
            "LOG_FORMAT": os.environ.get("LOG_FORMAT") or "console",
            "PORT": str(self._settings.port),
        }

    def _pool_of(self, role: str) -> str:
        """Return the pool size for one process of `role`. The web processes divide theirs among them."""
        most = int(POOLS[role])
        return str(max(4, most // self._settings.web_processes) if role == "web" else most)

    def _command(self, name: str, role: str, environment: dict[str, str], *arguments: str) -> Part:
        command = (sys.executable, str(self._folder / "manage.py"), *arguments)
        return Part(name, role, command, environment, cwd=str(self._folder))

    def _node(self, node: NodeAddresses) -> Part:
        node_environment = {
            "CLUSTER_ENABLED": "true" if len(self._nodes) > 1 else "false",
            "CLUSTER_NODE_ID": node.node_id,
            "CLUSTER_BIND_ADDR": node.raft,
            "CLUSTER_ADVERTISE_ADDR": node.raft,
            "CLUSTER_HTTP_ADDR": node.http,
            "CLUSTER_DATA_DIR": str(self._data.path / "nodes" / node.node_id),
            "CLUSTER_DISCOVERY_TYPE": "static",
            "CLUSTER_DISCOVERY_NODES": ",".join(f"{peer.node_id}={peer.raft}" for peer in self._nodes),
        }
        part = self._command(
            node.node_id, "node", self._child_environment("node") | node_environment, "raft_node"
        )
        return replace(part, address=node.raft, metrics_url=f"{node.url}/metrics")

    def _web(self, number: int) -> Part:
        """Return a web process. All of them accept connections from the same socket."""
        assert self._listener is not None
        descriptor = str(self._listener.fileno())
        command = (sys.executable, str(self._folder / "manage.py"), "web", "--fd", descriptor)
        return Part(
            "web" if number == 1 else f"web{number}",
            "web",
            command,
            self._child_environment("web"),
            cwd=str(self._folder),
            address=f"{self._settings.host}:{self._settings.port}",
            descriptors=(self._listener.fileno(),),
        )

    def _is_ready(self) -> bool:
        try:
            answer = urllib3.request(
                "GET", f"{self.url}/readyz", timeout=urllib3.Timeout(total=2.0), retries=False
            )
        except urllib3.exceptions.HTTPError:
            return False
        return bool(answer.status == 200)

    def _print_banner(self, took_s: float) -> None:
        print_line = self._console.print_line
        print_line()
        print_line(f"  GAIA is ready after {took_s:.1f} s:  {self.url}")
        logins = self._data.read("demo.json").get("logins", {}) if self._settings.demo is not Demo.OFF else {}
        for role, login in logins.items():
            print_line(f"    {role + ':':<15} {login['username']} / {login['password']}")
        if logins:
            print_line(f"    keys and ids of the demonstration: {self._data.path / 'demo.json'}")
        else:
            print_line("    no demonstration: make a login with `.venv/bin/python manage.py createsuperuser`")
        for line in self._membership_advice():
            print_line(f"    {line}")
        print_line("  Ctrl-C stops it.")
        print_line()

    def _membership_advice(self) -> Iterator[str]:
        """Yield instructions for the operator if the cluster's members do not match NODES."""
        members = self._members()
        if not members:
            return
        command = ".venv/bin/python manage.py cluster"
        if len(members) > self._settings.nodes:
            yield f"{len(self._nodes)} nodes are running, not {self._settings.nodes}: the existing cluster has {len(members)} members"
            last = max(members)
            yield f"    to remove one: run `{command} remove {last}`, stop GAIA, and delete {self._data.path / 'nodes' / last}"
        for node in self._nodes:
            if node.node_id not in members:
                was_member = node.node_id in self._old_members
                why = "was removed from the cluster" if was_member else "is running but is not a member yet"
                yield f"{node.node_id} {why}; to add it: `{command} add {node.node_id} {node.raft}`"

    def _members(self) -> set[str]:
        """Return the ids of the members as the leader knows them, or nothing if no leader responds.

        The data folders cannot tell, because a removed node's folder still looks like a member's.
        """
        secret = self._settings.cluster_secret or self._data.secrets().cluster_secret
        statuses = NodeClient([node.url for node in self._nodes], secret).status_of_each().values()
        leaders = [status for status in statuses if status and status["role"] == "leader"]
        return {member["id"] for leader in leaders for member in leader["members"]}

    def _write_run_file(self) -> None:
        """Write `run.json`, which lists the running parts for operators, tests and the next start."""
        if self._addresses is None:
            return
        running = [
            {
                "role": process.part.role,
                "name": process.part.name,
                "pid": process.pid,
                "address": process.part.address,
                "metrics_url": process.part.metrics_url,
                "start_id": process.start_id,
            }
            for process in self._supervisor.running()
        ]
        ourselves = {
            "role": "up",
            "name": "up",
            "pid": os.getpid(),
            "address": "",
            "metrics_url": "",
            "start_id": start_id(os.getpid()),
        }
        self._data.write(
            "run.json",
            {
                "url": self.url,
                "folder": str(self._data.path.resolve()),
                "database_url": self._addresses.database_url,
                "redis_url": self._addresses.redis_url,
                "node_urls": [node.url for node in self._nodes],
                "processes": [*(process for process in running if process["role"] != "demo"), ourselves],
                "others": [process for process in running if process["role"] == "demo"],
            },
        )

    def _stop(self) -> None:
        began = time.monotonic()
        had_children = bool(self._supervisor.running())
        self._supervisor.ask_to_stop()
        self._supervisor.stop(STOP_ORDER)
        if self._listener is not None:
            self._listener.close()
        if self._addresses is not None:
            self._data.remove("run.json")
        if had_children:
            self._console.print_line(f"Stopped everything in {time.monotonic() - began:.1f} s.")


def _with_metrics_at(address: str, part: Part) -> Part:
    environment = {**part.environment, "METRICS_ADDR": address}
    return replace(part, environment=environment, metrics_url=f"http://{address}/metrics")


def _free_port_after(host: str, port: int) -> int:
    for candidate in [*range(port + 1, min(port + 100, 65_536)), 8080]:
        with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as probe:
            try:
                probe.bind((host, candidate))
            except OSError:
                continue
            return candidate
    return 8080
