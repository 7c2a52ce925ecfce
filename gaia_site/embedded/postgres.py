"""An embedded PostgreSQL: its data folder, command line, readiness check and orphan cleanup."""

import os
import shutil
import signal
import subprocess
import time
from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import quote

import psycopg

from gaia_site.embedded import processes
from gaia_site.embedded.account import Account, named, owned_folder
from gaia_site.embedded.binaries import EmbeddedServerError

DATABASE = "gaia"
USER = "gaia"
# "Fast" shutdown, which ends sessions and syncs. "Smart" (SIGTERM) would wait for clients forever.
STOP_SIGNAL = signal.SIGINT
INITDB_TIMEOUT_S = 120
CHILDREN_NOTICE_S = 10.0  # how long a dead server's children get to exit; measured about 10 ms

# Tuned for two cores and at least 4 GB. The durability settings (fsync, full_page_writes, synchronous_commit)
# are spelled out to leave no doubt. Never relax them: group commit gains more.
SETTINGS = {
    "listen_addresses": "",
    "unix_socket_permissions": "0700",
    "fsync": "on",
    "full_page_writes": "on",
    "synchronous_commit": "on",
    "shared_buffers": "512MB",
    "effective_cache_size": "2GB",
    "max_wal_size": "4GB",
    "checkpoint_timeout": "15min",
    "checkpoint_completion_target": "0.9",
    "wal_compression": "pglz",  # every build can replay this, whichever build wrote the data
    "max_connections": "60",  # each process's pool (10), the COPY connections, and 10 for interactive use
    "jit": "off",
    "max_parallel_workers_per_gather": "1",
    "random_page_cost": "1.1",
    "work_mem": "8MB",
    "maintenance_work_mem": "128MB",
    "autovacuum_max_workers": "2",
    "autovacuum_naptime": "20s",
    "timezone": "UTC",
    "log_timezone": "UTC",
    "log_line_prefix": "",  # `up` adds its own prefix
    "log_checkpoints": "off",
    "idle_in_transaction_session_timeout": "60s",
    "lock_timeout": "10s",
}
SMALL_MEMORY = {"shared_buffers": "128MB", "effective_cache_size": "512MB"}
SMALL_MEMORY_BYTES = 4 * 1024**3


@dataclass(frozen=True, slots=True)
class Postgres:
    """PostgreSQL on a Unix socket in `sockets`, with its data in `account.folder/postgres`.

    `overrides` replaces individual settings, for tests.
    """

    account: Account
    sockets: Path
    version: int = 18
    overrides: dict[str, str] = field(default_factory=dict)

    @property
    def data(self) -> Path:
        """The data folder."""
        return self.account.folder / "postgres"

    @property
    def url(self) -> str:
        """The DATABASE_URL of our own database."""
        return f"postgresql://{USER}@/{DATABASE}?host={quote(str(self.sockets), safe='')}"

    @property
    def command(self) -> list[str]:
        """The command that starts the server."""
        return [str(self.account.binaries.postgres / "postgres"), "-D", str(self.data)]

    def prepare(self) -> None:
        """Initialise the data folder if it is missing, and rewrite the settings.

        Raises EmbeddedServerError if the data belongs to another major version.
        """
        if not self.data.exists():
            self._initialise()
        found = (self.data / "PG_VERSION").read_text().strip()
        if found != str(self.version):
            message = (
                f"{self.data} holds data of PostgreSQL {found}, but the server is version {self.version}. "
                f"Start with PG={found}, or move the folder away to start with an empty database."
            )
            raise EmbeddedServerError(message)
        owned_folder(self.data, self.account.identity)
        self._write_settings()

    def _initialise(self) -> None:
        """Run initdb in a temporary folder and rename it, so that an interrupted run is never used."""
        unfinished = self.data.with_name("postgres.unfinished")
        shutil.rmtree(unfinished, ignore_errors=True)
        identity = named(self.account.identity)  # only for initdb; `prepare` then changes the owner
        owned_folder(unfinished, identity)
        command = [
            *identity.prefix,
            str(self.account.binaries.postgres / "initdb"),
            f"--pgdata={unfinished}",
            f"--username={USER}",
            "--auth-local=trust",  # safe because only one account and root can enter the socket folder
            "--auth-host=scram-sha-256",
            "--encoding=UTF8",
            *self._locale(),
            "--no-instructions",
        ]
        done = subprocess.run(
            command,
            cwd="/",
            env={"PATH": os.defpath, "LC_ALL": "C", "TZ": "UTC"},
            capture_output=True,
            text=True,
            timeout=INITDB_TIMEOUT_S,
            check=False,
            **identity.popen_arguments(),
        )
        if done.returncode != 0:
            message = f"initdb could not make {unfinished}: {(done.stderr or done.stdout).strip()}"
            if set(str(self.account.binaries.postgres)) & set('"$`'):
                message += (
                    '\ninitdb passes its own path to a shell. Move the checkout to a path without ", $ or `.'
                )
            raise EmbeddedServerError(message)
        unfinished.rename(self.data)

    def _locale(self) -> tuple[str, ...]:
        """Return initdb's locale options. The builtin provider (17 and later) sorts alike everywhere."""
        if self.version >= 17:
            return ("--locale=C", "--locale-provider=builtin", "--builtin-locale=C.UTF-8")
        return ("--locale=C", "--lc-ctype=C.UTF-8")

    def _write_settings(self) -> None:
        memory_bytes = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
        wanted = SETTINGS | (SMALL_MEMORY if memory_bytes < SMALL_MEMORY_BYTES else {}) | self.overrides
        wanted["unix_socket_directories"] = '"' + str(self.sockets).replace('"', '""') + '"'
        lines = [f"{name} = '{_quoted(value)}'\n" for name, value in sorted(wanted.items())]
        ours = self.data / "gaia.conf"
        ours.write_text("# Written at every start.\n" + "".join(lines))
        ours.chmod(0o644)  # the folder itself is private
        main = self.data / "postgresql.conf"
        include = f"include '{ours.name}'\n"
        if include not in main.read_text():
            with main.open("a") as opened:
                opened.write(include)

    def end_orphan(self) -> int | None:
        """Stop a server that an earlier run left on this data, or remove its stale lock file.

        Returns the pid that was stopped, if any. The caller must have exclusive use of the data folder.
        """
        lock_file = self.data / "postmaster.pid"
        try:
            lines = lock_file.read_text().splitlines()
        except FileNotFoundError, NotADirectoryError:
            return None
        if len(lines) < 3 or not lines[0].strip().lstrip("-").isdecimal():
            # Left by an interrupted start. PostgreSQL never starts while an empty lock file exists.
            self._remove_lock()
            return None
        pid = abs(int(lines[0]))
        if not processes.is_alive(pid):
            self._remove_lock_after_crash()
            return None
        if processes.executable(pid) is None and processes.name(pid) == "postgres":
            return None  # it may be working on our data, so leave the decision to PostgreSQL
        if not self._is_ours(pid):
            # The pid has been reused. If that process has the same user, PostgreSQL would refuse to start.
            self._remove_lock()
            return None
        if not processes.end(pid, (STOP_SIGNAL, 30), (signal.SIGQUIT, 10), (signal.SIGKILL, 5)):
            message = f"Could not stop the PostgreSQL (pid {pid}) that an earlier run left on {self.data}."
            raise EmbeddedServerError(message)
        return pid

    def _remove_lock_after_crash(self) -> None:
        """Remove a dead server's lock files, once its children have noticed its death and exited.

        An unreaped (zombie) server still has its pid, so PostgreSQL would take the files as live and refuse
        to start.
        """
        deadline = time.monotonic() + CHILDREN_NOTICE_S
        while processes.any_works_in(self.data.resolve()) and time.monotonic() < deadline:
            time.sleep(0.02)
        if not processes.any_works_in(self.data.resolve()):
            self._remove_lock()

    def _remove_lock(self) -> None:
        (self.data / "postmaster.pid").unlink(missing_ok=True)
        (self.sockets / ".s.PGSQL.5432.lock").unlink(missing_ok=True)

    def _is_ours(self, pid: int) -> bool:
        """Return whether `pid` is a PostgreSQL that works on our data.

        The lock file's start time and path are not compared: the clock may have been set since, and
        PostgreSQL may spell the path differently.
        """
        program = processes.executable(pid)
        return (
            program is not None
            and Path(program).name == "postgres"
            and processes.working_folder(pid) == self.data.resolve()
        )

    def answers(self) -> bool:
        """Return whether the server accepts connections, and create our database if it is missing."""
        if self._status() != "ready":
            return False  # connecting earlier would only fill its log with errors
        try:
            with psycopg.connect(
                host=str(self.sockets), user=USER, dbname="postgres", autocommit=True, connect_timeout=2
            ) as connection:
                exists = connection.execute(
                    "SELECT FROM pg_database WHERE datname = %s", [DATABASE]
                ).fetchone()
                if exists is None:
                    connection.execute(f'CREATE DATABASE "{DATABASE}"')
        except psycopg.OperationalError:
            return False
        return True

    def is_recovering(self) -> bool:
        """Return whether the server is running, but still replaying its write-ahead log."""
        return self._status() == "starting"

    def _status(self) -> str:
        try:
            lines = (self.data / "postmaster.pid").read_text().splitlines()
        except FileNotFoundError, NotADirectoryError:
            return ""
        return lines[7].strip() if len(lines) >= 8 else ""


def _quoted(value: str) -> str:
    return value.replace("\\", "\\\\").replace("'", "''")
