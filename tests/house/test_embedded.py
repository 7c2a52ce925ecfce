"""The embedded PostgreSQL and Redis: awkward paths, different accounts and recovery from unclean exits."""

import os
import shutil
import signal
import subprocess
import sys
import textwrap
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import psycopg
import pytest
import redis as redis_client

from gaia_site.embedded import account as accounts
from gaia_site.embedded import binaries, processes
from gaia_site.embedded.account import choose_account, socket_folder
from gaia_site.embedded.binaries import EmbeddedServerError
from gaia_site.embedded.data_folder import DataFolder
from gaia_site.embedded.servers import Servers, servers_in
from tests.folders import server_folder
from tests.polling import eventually

ROOT = Path(__file__).resolve().parents[2]
SMALL = {"shared_buffers": "16MB"}
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root has to become somebody else")


@pytest.fixture
def folder() -> Iterator[Path]:
    """A folder with a space and a quote in its name, which every user can traverse."""
    with server_folder("ga ia's-") as made:
        yield made


@pytest.fixture
def start_servers(folder: Path) -> Iterator[Callable[[], Servers]]:
    """A function that starts servers in `folder`. They are stopped after the test."""
    running: list[Servers] = []

    def start() -> Servers:
        servers = servers_in(folder, overrides=SMALL)
        running.append(servers)
        servers.start()
        return servers

    yield start
    for servers in running:
        servers.stop()


def store_word(servers: Servers, word: str) -> None:
    with psycopg.connect(servers.postgres.url, autocommit=True) as connection:
        connection.execute("CREATE TABLE IF NOT EXISTS words (word text)")
        connection.execute("INSERT INTO words VALUES (%s)", [word])
    assert redis_client.from_url(servers.redis.url).ping()


def stored_words(servers: Servers) -> list[str]:
    with psycopg.connect(servers.postgres.url) as connection:
        return [row[0] for row in connection.execute("SELECT word FROM words").fetchall()]


def test_servers_keep_data_in_a_folder_with_spaces_and_quotes(
    start_servers: Callable[[], Servers],
) -> None:
    first = start_servers()
    store_word(first, "Ä")
    first.stop()

    second = start_servers()

    assert stored_words(second) == ["Ä"]


@pytest.mark.parametrize("earlier_file", ["appendonly.aof", "appendonlydir/appendonly.aof.1.incr.aof"])
def test_redis_leaves_no_data_on_disk(start_servers: Callable[[], Servers], earlier_file: str) -> None:
    first = start_servers()
    first.stop()
    (first.redis.data / earlier_file).parent.mkdir(exist_ok=True)
    (first.redis.data / earlier_file).write_text("ada-lovelace")

    second = start_servers()
    redis_client.from_url(second.redis.url).set("pupil", "ada-lovelace")
    second.stop()

    files = [path for path in second.redis.data.rglob("*") if path.is_file()]
    assert [path.name for path in files if b"ada-lovelace" in path.read_bytes()] == []


def test_servers_run_with_durable_settings_and_postgres_without_tcp(
    start_servers: Callable[[], Servers],
) -> None:
    servers = start_servers()

    with psycopg.connect(servers.postgres.url) as connection:
        found = [
            connection.execute(f"SHOW {name}").fetchone()
            for name in (
                "fsync",
                "full_page_writes",
                "synchronous_commit",
                "data_checksums",
                "listen_addresses",
            )
        ]
    broker = redis_client.from_url(servers.redis.url)

    assert found == [("on",), ("on",), ("on",), ("on",), ("",)]
    assert broker.config_get("maxmemory-policy")["maxmemory-policy"] == "noeviction"


def test_socket_folder_is_private_to_the_servers_account(start_servers: Callable[[], Servers]) -> None:
    found = start_servers().postgres.sockets.stat()

    assert oct(found.st_mode & 0o777) == "0o700"


def start_in_subprocess(folder: Path) -> subprocess.Popen[str]:
    """Start the servers from another process, which prints their pids on its first line and then waits."""
    program = """
        import sys, time
        from pathlib import Path
        from gaia_site.embedded.servers import servers_in
        servers = servers_in(Path(sys.argv[1]), overrides={"shared_buffers": "16MB"})
        servers.start()
        print(*servers.pids, flush=True)
        time.sleep(600)
    """
    return subprocess.Popen(
        [sys.executable, "-c", textwrap.dedent(program), str(folder)],
        cwd=ROOT,
        stdout=subprocess.PIPE,
        text=True,
    )


def test_servers_exit_with_their_killed_parent_and_keep_their_data(
    folder: Path, start_servers: Callable[[], Servers]
) -> None:
    with start_in_subprocess(folder) as parent:
        assert parent.stdout is not None
        pids = [int(word) for word in parent.stdout.readline().split()]
        store_word(servers_in(folder), "before")
        parent.kill()
    eventually(lambda: not any(map(processes.is_alive, pids)), "the servers to end", 20)

    assert stored_words(start_servers()) == ["before"]


def test_data_survives_kill_9_of_both_servers(folder: Path, start_servers: Callable[[], Servers]) -> None:
    with start_in_subprocess(folder) as parent:
        assert parent.stdout is not None
        pids = [int(word) for word in parent.stdout.readline().split()]
        store_word(servers_in(folder), "before")
        for pid in pids:
            os.kill(pid, signal.SIGKILL)
        parent.kill()
    eventually(lambda: not any(map(processes.is_alive, pids)), "the servers to end", 20)
    servers_in(folder).postgres.end_orphan()

    assert stored_words(start_servers()) == ["before"]


def test_orphaned_servers_are_stopped_before_a_new_start(
    folder: Path, start_servers: Callable[[], Servers]
) -> None:
    left_behind = start_servers()
    store_word(left_behind, "before")
    pids = left_behind.pids
    again = servers_in(folder)

    ended = {again.postgres.end_orphan(), again.redis.end_orphan()}

    assert ended == set(pids)
    left_behind.stop()
    assert stored_words(start_servers()) == ["before"]


def test_orphaned_servers_are_stopped_even_if_the_clock_was_set_since_their_start(
    folder: Path, start_servers: Callable[[], Servers]
) -> None:
    left_behind = start_servers()
    an_hour_ago = int(time.time()) - 3600
    lock_file = left_behind.postgres.data / "postmaster.pid"
    lines = lock_file.read_text().splitlines()
    lines[2] = str(an_hour_ago)
    lock_file.write_text("\n".join([*lines, ""]))
    os.utime(left_behind.redis.data / "redis.pid", (an_hour_ago, an_hour_ago))
    again = servers_in(folder)

    assert [again.postgres.end_orphan(), again.redis.end_orphan()] == left_behind.pids


@pytest.mark.parametrize("content", ["", "not a number\n", "{stranger}\n{data}\n1\n5432\n\n\n\nready\n"])
def test_stale_pid_file_does_not_block_a_start(
    folder: Path, start_servers: Callable[[], Servers], content: str
) -> None:
    start_servers().stop()
    data = servers_in(folder).postgres.data
    text = content.format(stranger=os.getpid(), data=data)  # a live process that is not PostgreSQL
    (data / "postmaster.pid").write_text(text)
    (folder / "redis" / "redis.pid").write_text(f"{os.getpid()}\n")
    again = servers_in(folder)

    assert (again.postgres.end_orphan(), again.redis.end_orphan()) == (None, None)
    start_servers()
    assert processes.is_alive(os.getpid())


def test_stale_pid_file_is_removed_if_its_pid_now_belongs_to_a_process_that_hides_its_program(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Kernel threads and ssh-agent hide theirs, even from the same user, and PostgreSQL takes them for a server."""
    server = servers_in(folder).postgres
    server.data.mkdir()
    lock_file = server.data / "postmaster.pid"
    lock_file.write_text(f"{os.getpid()}\n{server.data}\n1\n")
    monkeypatch.setattr(processes, "executable", lambda _: None)

    assert server.end_orphan() is None
    assert not lock_file.exists()


def test_pid_file_of_a_running_postgres_that_we_may_not_inspect_is_kept(
    start_servers: Callable[[], Servers], monkeypatch: pytest.MonkeyPatch
) -> None:
    """By default, root in a container cannot see the program of another user's process."""
    server = start_servers().postgres
    monkeypatch.setattr(processes, "executable", lambda _: None)

    assert server.end_orphan() is None
    assert server.answers()


def test_data_of_another_postgres_major_version_is_refused_with_advice(folder: Path) -> None:
    servers = servers_in(folder)
    servers.postgres.prepare()
    (servers.postgres.data / "PG_VERSION").write_text("15\n")

    with pytest.raises(EmbeddedServerError, match=r"holds data of PostgreSQL 15.*PG=15"):
        servers.postgres.prepare()


@pytest.mark.parametrize("name", ['the "new" one', "$HOME", "`"])
def test_binaries_path_with_shell_metacharacters_is_refused_with_advice(
    folder: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    in_checkout = accounts._copied(binaries.wheel_binaries(18), folder / name)
    monkeypatch.setattr(accounts, "find_binaries", lambda _: in_checkout)

    with pytest.raises(EmbeddedServerError, match="Move the checkout"):
        servers_in(folder).postgres.prepare()


def test_interrupted_initdb_is_started_again(folder: Path, start_servers: Callable[[], Servers]) -> None:
    (folder / "postgres.unfinished").mkdir()
    (folder / "postgres.unfinished" / "PG_VERSION").write_text("18\n")

    assert start_servers().postgres.answers()


@needs_root
def test_root_runs_servers_under_an_unused_uid_if_the_folder_is_reachable(folder: Path) -> None:
    chosen = choose_account(folder, 18)

    assert chosen.identity.uid == accounts.SERVER_UID
    assert chosen.folder == folder


@needs_root
def test_root_uses_a_user_namespace_if_a_parent_folder_is_private(
    folder: Path, start_servers: Callable[[], Servers]
) -> None:
    if subprocess.run(["unshare", "--user", "true"], capture_output=True, check=False).returncode != 0:
        pytest.skip("this machine allows no user namespaces")
    inner = folder / "checkout"
    inner.mkdir(mode=0o711)
    folder.chmod(0o700)
    servers = servers_in(inner, overrides=SMALL)

    servers.start()
    try:
        store_word(servers, "inside")
        assert servers.postgres.account.identity.prefix[0] == "unshare"
        assert stored_words(servers) == ["inside"]
        assert oct(folder.stat().st_mode & 0o777) == "0o700", "rights above our folder were changed"
    finally:
        servers.stop()


@pytest.fixture(params=[0o022, 0o077], ids=oct)
def any_umask(request: pytest.FixtureRequest) -> Iterator[None]:
    before = os.umask(request.param)
    yield
    os.umask(before)


@pytest.fixture
def dummy_binaries(folder: Path) -> binaries.Binaries:
    """Two dummy server binaries that only their owner can read."""
    programs = binaries.Binaries(folder / "wheel" / "pginstall" / "bin", folder / "redis-server")
    programs.postgres.mkdir(mode=0o700, parents=True)
    for program in (programs.postgres / "postgres", programs.redis):
        program.write_text("#!/bin/sh\n")
        program.chmod(0o700)
    return programs


def test_copied_binaries_are_refreshed_after_an_upgrade(
    dummy_binaries: binaries.Binaries, folder: Path
) -> None:
    accounts._copied(dummy_binaries, folder)
    (dummy_binaries.postgres / "postgres").write_text("#!/bin/sh\n# a later release\n")

    copied = accounts._copied(dummy_binaries, folder)

    assert "a later release" in (copied.postgres / "postgres").read_text()


def test_interrupted_copy_of_the_binaries_is_redone(
    dummy_binaries: binaries.Binaries, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def copy_half(source: Path, target: Path) -> None:
        target.write_text("#!/b")
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(accounts.shutil, "copy2", copy_half)
        with pytest.raises(KeyboardInterrupt):
            accounts._copied(dummy_binaries, folder)

    assert accounts._copied(dummy_binaries, folder).redis.read_text() == dummy_binaries.redis.read_text()


@needs_root
def test_root_only_binaries_are_copied_so_the_server_uid_can_run_them(
    dummy_binaries: binaries.Binaries, folder: Path
) -> None:
    copied = accounts._copied(dummy_binaries, folder)

    for program in (copied.postgres / "postgres", copied.redis):
        subprocess.run([program], check=True, **processes.Identity(accounts.SERVER_UID).popen_arguments())


@needs_root
@pytest.mark.usefixtures("any_umask")
def test_root_falls_back_to_another_folder_without_user_namespaces(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder.chmod(0o700)
    inner = folder / "checkout"
    inner.mkdir()
    monkeypatch.setattr(accounts, "_in_a_namespace", lambda *_: None)
    servers = servers_in(inner, overrides=SMALL)
    there = servers.postgres.account.folder

    try:
        servers.start()
        assert servers.postgres.answers()
        assert there != inner
        assert (inner / "elsewhere").read_text().strip() == str(there)
    finally:
        servers.stop()
        shutil.rmtree(there)


@pytest.mark.parametrize("was_elsewhere", [False, True])
def test_start_is_refused_if_existing_data_is_in_the_other_location(
    folder: Path, monkeypatch: pytest.MonkeyPatch, was_elsewhere: bool
) -> None:
    here, there = folder / "here", folder / "there"
    here.mkdir()
    (here / "elsewhere").write_text(f"{there}\n")
    before, now = (there, here) if was_elsewhere else (here, there)
    (before / "postgres").mkdir(parents=True)
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(
        accounts, "_as_plain_number", lambda _, found: accounts.Account(processes.OURSELVES, now, found)
    )

    with pytest.raises(EmbeddedServerError, match=f"Move {before / 'postgres'} to {now}"):
        choose_account(here, 18)
    now.mkdir(exist_ok=True)
    (before / "postgres").rename(now / "postgres")
    assert choose_account(here, 18).folder == now


@needs_root
def test_root_gets_advice_if_servers_cannot_run_as_another_user(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for way in ("_as_plain_number", "_in_a_namespace", "_elsewhere"):
        monkeypatch.setattr(accounts, way, lambda *_: None)

    with pytest.raises(EmbeddedServerError, match=r"refuses to run as root.*DATABASE_URL"):
        choose_account(folder, 18)


@pytest.fixture
def uid_without_name(folder: Path) -> Iterator[None]:
    """Run the test as a uid without a passwd entry, as under a container's `--user`. That uid owns the folder."""
    if choose_account(folder, 18).identity.uid is None:
        pytest.skip("nobody but root can reach the programs here")
    os.chown(folder, accounts.SERVER_UID, accounts.SERVER_UID)
    os.setresuid(accounts.SERVER_UID, accounts.SERVER_UID, 0)
    yield
    os.setresuid(0, 0, 0)


@needs_root
@pytest.mark.usefixtures("uid_without_name")
def test_servers_start_for_a_uid_without_a_passwd_entry(start_servers: Callable[[], Servers]) -> None:
    if subprocess.run(["unshare", "--user", "true"], capture_output=True, check=False).returncode != 0:
        pytest.skip("this machine allows no user namespaces")

    assert start_servers().postgres.answers()


@needs_root
@pytest.mark.usefixtures("uid_without_name")
def test_uid_without_a_passwd_entry_or_namespaces_gets_advice(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(accounts, "_namespace", lambda: None)

    with pytest.raises(EmbeddedServerError, match=r"has no name on this machine.*DATABASE_URL"):
        servers_in(folder).postgres.prepare()


@pytest.fixture
def deep_folder(folder: Path) -> Path:
    """A folder whose path is too long for a Unix socket inside it."""
    made = folder / ("d" * 60) / ("e" * 40)
    made.mkdir(parents=True)
    for parent in (made, made.parent):
        parent.chmod(0o711)
    return made


def test_comma_in_the_data_path_moves_the_sockets_to_tmp(folder: Path) -> None:
    checkout = folder / "Acme, Inc"
    checkout.mkdir(mode=0o711)

    sockets = socket_folder(choose_account(checkout, 18))
    sockets.rmdir()

    assert sockets.parent == Path("/tmp")


def test_data_path_too_long_for_a_socket_moves_the_sockets_to_tmp(deep_folder: Path) -> None:
    servers = servers_in(deep_folder, overrides=SMALL)
    servers.start()
    try:
        store_word(servers, "deep")
        assert servers.postgres.sockets.parent == Path("/tmp")
        assert stored_words(servers) == ["deep"]
    finally:
        servers.stop()
        shutil.rmtree(servers.postgres.sockets)


def test_socket_folder_with_wrong_permissions_is_refused(deep_folder: Path) -> None:
    chosen = choose_account(deep_folder, 18)
    sockets = socket_folder(chosen)
    try:
        sockets.chmod(0o755)
        with pytest.raises(EmbeddedServerError, match="wrong owner or permissions"):
            socket_folder(chosen)
    finally:
        sockets.rmdir()


def test_embedded_postgres_16_starts(folder: Path) -> None:
    servers = servers_in(folder, postgres_version=16, overrides=SMALL)
    servers.start()
    try:
        with psycopg.connect(servers.postgres.url) as connection:
            assert connection.execute(
                "SELECT current_setting('server_version_num')::int / 10000"
            ).fetchone() == (16,)
    finally:
        servers.stop()


def test_binaries_are_preferred_in_the_order_conda_debian_wheel(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def install(*names: str) -> binaries.Binaries:
        for name in names:
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).touch()
        return binaries.find_binaries(18)

    monkeypatch.setattr(binaries, "CONDA", tmp_path / "conda")
    monkeypatch.setattr(binaries, "DEBIAN", tmp_path / "usr")
    debians = binaries.Binaries(tmp_path / "usr/lib/postgresql/18/bin", tmp_path / "usr/bin/redis-server")
    condas = binaries.Binaries(tmp_path / "conda/18/bin", tmp_path / "conda/18/bin/redis-server")
    cut_short = ("conda/18/bin/postgres", "conda/18/bin/redis-server")

    assert install("usr/lib/postgresql/15/bin/postgres") == binaries.wheel_binaries(18)
    assert install("usr/lib/postgresql/18/bin/postgres", "usr/bin/redis-server") == debians
    assert install(*cut_short) == debians
    (tmp_path / "conda/18/.installed").write_text("/where/it/was/before")
    assert install() == debians
    (tmp_path / "conda/18/.installed").write_text(str(tmp_path / "conda/18"))
    assert install() == condas
    assert binaries.find_binaries(16).postgres == binaries.wheel_binaries(16).postgres


def test_postgres_version_that_no_wheel_has_is_refused_with_advice_until_it_is_installed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(binaries, "CONDA", tmp_path / "conda")
    monkeypatch.setattr(binaries, "DEBIAN", tmp_path / "usr")
    with pytest.raises(EmbeddedServerError, match=r"postgresql-15.*sh \.ci/servers 15"):
        binaries.find_binaries(15)

    debians = tmp_path / "usr/lib/postgresql/15/bin"
    debians.mkdir(parents=True)
    (debians / "postgres").touch()

    assert binaries.find_binaries(15) == binaries.Binaries(debians, binaries.wheel_binaries(18).redis)


def test_postgres_data_survives_switching_between_wheel_and_distribution_builds(
    start_servers: Callable[[], Servers], monkeypatch: pytest.MonkeyPatch
) -> None:
    builds = {"1": binaries.wheel_binaries, "2": binaries.find_binaries, "3": binaries.wheel_binaries}
    for word, build in builds.items():
        monkeypatch.setattr(accounts, "find_binaries", build)
        servers = start_servers()
        store_word(servers, word)
        in_postgres = stored_words(servers)
        servers.stop()

    assert in_postgres == list(builds)


def test_existing_data_folder_keeps_its_permissions(tmp_path: Path) -> None:
    tmp_path.chmod(0o1777)

    DataFolder(tmp_path).make()

    assert oct(tmp_path.stat().st_mode & 0o7777) == "0o1777"


def test_start_id_is_known_only_for_a_live_pid() -> None:
    assert processes.start_id(os.getpid()) is not None
    assert processes.start_id(2**22 + 1) is None


def test_leftover_process_is_recognised_after_a_clock_step(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A step of the wall clock changes the boot time that the kernel reports."""
    data, read_text = DataFolder(tmp_path), Path.read_text
    with subprocess.Popen(["sleep", "10"]) as leftover:
        entry = {
            "role": "web",
            "name": "web",
            "pid": leftover.pid,
            "start_id": processes.start_id(leftover.pid),
        }
        data.write("run.json", {"processes": [entry]})
        monkeypatch.setattr(Path, "read_text", lambda path: read_text(path).replace("btime ", "btime 1"))

        assert data.end_left_behind() == ["web"]
