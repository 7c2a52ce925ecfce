"""`manage.py up` end to end: first start, kills, restarts, shutdown and several systems side by side."""

import dataclasses
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import psycopg
import pytest
import urllib3

from gaia_site import env
from gaia_site.demo.setting import APP_NAME
from gaia_site.embedded import processes
from gaia_site.embedded.console import Console
from gaia_site.embedded.data_folder import DataFolder
from gaia_site.embedded.servers import servers_in
from gaia_site.embedded.system import System
from tests import monitoring
from tests.folders import server_folder
from tests.polling import eventually
from tests.running import (
    GIVEN_BY_THE_TESTS,
    ROOT,
    START_TIMEOUT_S,
    STOP_TIMEOUT_S,
    UNMEASURED,
    Up,
    free_port,
    inherited,
    status_of,
)

pytestmark = pytest.mark.timeout(240)


@pytest.fixture
def data() -> Iterator[Path]:
    """A data folder with a space in its path, as a checkout may have."""
    with server_folder("gaia up ") as parent:
        yield parent / ".gaia"


@pytest.fixture
def up(data: Path) -> Iterator[Callable[..., Up]]:
    """A function that starts `manage.py up`. Systems that are still running are stopped after the test."""
    started: list[Up] = []

    def start(folder: Path = data, **settings: str) -> Up:
        started.append(Up(folder, without=UNMEASURED, **settings))
        return started[-1]

    yield start
    for one in started:
        if one.process.poll() is None:
            one.send(signal.SIGTERM)
            try:
                one.wait_for_end()
            except subprocess.TimeoutExpired:
                one.process.kill()
                one.process.wait()


@pytest.mark.usefixtures("hears_of_the_terminal")
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGHUP])
def test_up_exits_0_on_sigint_and_sighup(up: Callable[..., Up], number: signal.Signals) -> None:
    system = up()
    eventually(
        lambda: any("ready to accept connections" in line for line in system.lines),
        "postgres",
        START_TIMEOUT_S,
    )

    system.send(number)

    assert system.wait_for_end() == 0


def test_up_starts_fresh_recovers_from_kill_9_and_stops_cleanly(data: Path, up: Callable[..., Up]) -> None:
    """This is one long test because each start takes seconds, and each step builds on the previous one."""
    first = up().wait_until_ready()
    run, pids = first.run_file(), first.pids()
    assert status_of(f"{first.url}/readyz") == 200
    assert run["url"] == first.url
    assert sorted(one["role"] for one in run["processes"]) == [
        "node",
        "postgres",
        "redis",
        "up",
        "web",
        "worker",
    ]
    assert all(map(processes.is_alive, pids))
    for name in ("run.json", "secrets.json"):
        assert oct((data / name).stat().st_mode & 0o777) == "0o600"
    with psycopg.connect(run["database_url"], autocommit=True) as connection:
        connection.execute("CREATE TABLE kept (word text)")
        connection.execute("INSERT INTO kept VALUES ('before')")

    with socket.create_connection(("127.0.0.1", first.port)) as client:
        # An unfinished request makes the web process hold on to the port for a while during its shutdown.
        client.sendall(b"POST /sign-in/ HTTP/1.1\r\nHost: localhost\r\nContent-Length: 9\r\n\r\n")
        assert status_of(f"{first.url}/healthz") == 200
        first.send(signal.SIGKILL)
        first.process.wait()
        second = up(PORT=str(first.port), NODES="2", DEMO="1").wait_until_ready()

    assert not any(map(processes.is_alive, pids))
    pids = second.pids()
    assert [one["role"] for one in second.run_file()["others"]] == ["demo"]
    # The existing cluster continues, whatever NODES says, so the second node is not a member yet.
    assert len(second.pids("node")) == 2
    eventually(
        lambda: "node-2 is running but is not a member yet" in "\n".join(second.lines),
        "that",
        5,
        second.lines,
    )
    with psycopg.connect(second.run_file()["database_url"]) as connection:
        assert connection.execute("SELECT word FROM kept").fetchall() == [("before",)]

    second.send(signal.SIGTERM)

    assert second.wait_for_end() == 0
    assert not any(map(processes.is_alive, pids))
    assert not (data / "run.json").exists()
    assert not any("is killed" in line for line in second.lines), "\n".join(second.lines)


@pytest.mark.parametrize("role", ["web", "worker", "node", "redis", "postgres"])
def test_up_restarts_a_killed_process(running: Up, role: str) -> None:
    (before,) = running.pids(role)

    os.kill(before, signal.SIGKILL)

    eventually(lambda: running.pids(role) not in ([], [before]), f"a new {role}", 30, running.lines)
    eventually(lambda: status_of(f"{running.url}/readyz") == 200, "readiness", 60, running.lines)


@pytest.fixture(scope="module")
def running() -> Iterator[Up]:
    """One running system, shared by the tests that leave it as they found it."""
    with server_folder("gaia-up-") as parent:
        system = Up(parent / ".gaia", DEMO="quiet")
        try:
            yield system.wait_until_ready()
        finally:  # stop it even if it was not ready in time
            system.send(signal.SIGTERM)
        assert system.wait_for_end() == 0


def test_copied_data_folder_does_not_affect_the_running_original(
    running: Up, data: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A start in the copy must not stop the original's processes, nor may a command there use its database."""
    data.mkdir()
    shutil.copy(running.data / "run.json", data)
    for name in GIVEN_BY_THE_TESTS:
        monkeypatch.delenv(name, raising=False)

    assert DataFolder(data).end_left_behind() == []
    monkeypatch.setenv("GAIA_DATA_DIR", str(data))
    assert env.load(data.parent).database_url is None
    monkeypatch.setenv("GAIA_DATA_DIR", str(running.data))
    assert env.load(data.parent).database_url == running.run_file()["database_url"]


def test_copied_data_folder_gets_a_cluster_secret_of_its_own(tmp_path: Path) -> None:
    """The copy's nodes remember the original's addresses, and must not be able to join its cluster."""
    original, copy = DataFolder(tmp_path / "original"), DataFolder(tmp_path / "copy")
    original.make()
    before = original.secrets()
    shutil.copytree(original.path, copy.path)

    copied = copy.secrets()

    assert copied.cluster_secret != before.cluster_secret
    assert copied.secret_key == before.secret_key
    assert (original.secrets(), copy.secrets()) == (before, copied)


@pytest.fixture
def demonstration(running: Up, tmp_path: Path) -> Iterator[Path]:
    """Run `manage.py demo`, as `up` does for DEMO=1, and give the file that receives its output.

    Only the demo's own tests use it, because its load would slow down the others.
    """
    environment = inherited(GIVEN_BY_THE_TESTS) | {"GAIA_DATA_DIR": str(running.data)}
    printed = tmp_path / "printed"
    with printed.open("w") as stdout:
        demo = subprocess.Popen(
            [sys.executable, "manage.py", "demo"], cwd=ROOT, env=environment, stdout=stdout
        )
    yield printed
    demo.send_signal(signal.SIGTERM)
    try:
        assert demo.wait(STOP_TIMEOUT_S) == 0
    finally:
        demo.kill()
        sys.stdout.write(printed.read_text())  # pytest shows it if the test failed


@pytest.mark.parametrize(
    ("role", "loops"), [("web", {"web"}), ("worker", {"detection", "duties"}), ("node", set())]
)
def test_each_process_exports_the_metrics_that_alerts_and_dashboard_query(
    running: Up, role: str, loops: set[str]
) -> None:
    (url,) = [one["metrics_url"] for one in running.run_file()["processes"] if one["role"] == role]
    eventually(lambda: status_of(url.replace("/metrics", "/healthz")) == 200, role, 60, running.lines)

    scraped = urllib3.request("GET", url, timeout=20.0).data.decode()

    asked = monitoring.metrics_asked_of(f"gaia-{role}")
    assert asked
    assert asked <= monitoring.names_in(scraped)
    assert set(re.findall(r'gaia_loop_hangs\{loop="(\w+)"\} 0', scraped)) == loops


def test_management_command_uses_the_servers_of_the_running_up(running: Up) -> None:
    environment = inherited(GIVEN_BY_THE_TESTS)
    program = (
        "from django.conf import settings; print(settings.GAIA.database_url, settings.GAIA.cluster_node_urls)"
    )

    done = subprocess.run(
        [sys.executable, "manage.py", "shell", "--no-imports", "-c", program],
        cwd=ROOT,
        env=environment | {"GAIA_DATA_DIR": str(running.data)},
        capture_output=True,
        text=True,
        timeout=60,
        check=True,
    )

    run = running.run_file()
    assert done.stdout.strip() == f"{run['database_url']} {tuple(run['node_urls'])}"


def test_demo_generates_tasks_and_metrics_without_flooding_the_console(
    running: Up, demonstration: Path
) -> None:
    demo = json.loads((running.data / "demo.json").read_text())
    began = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() + 1))

    def get(path: str, key: str) -> Any:
        headers = {"Authorization": f"Bearer {demo['keys'][key]}"}
        answer = urllib3.request("GET", f"{running.url}/api/v1/{path}", headers=headers, timeout=20.0)
        assert answer.status == 200, answer.data
        return answer.json()

    def this_one_is_at_work() -> bool:
        return bool(get(f"tasks?status=completed&created_after={began}", "agent")["results"])

    def an_agent_has_completed_a_survey() -> bool:
        return bool(get("tasks?status=completed&task_type=survey", "agent")["results"])

    def the_class_is_at_work() -> bool:
        metrics = get(f"usability/students/{demo['student_ids'][0]}/metrics?app_name={APP_NAME}", "metrics")
        return bool(metrics["results"])

    eventually(this_one_is_at_work, "a task that no earlier demo ran", 90, running.lines)
    eventually(an_agent_has_completed_a_survey, "a survey", 90, running.lines)
    eventually(the_class_is_at_work, "metrics of the class", 30, running.lines)
    assert not re.search("registered|claimed|completed", demonstration.read_text())


@pytest.mark.usefixtures("demonstration")
def test_demo_agents_do_not_claim_other_task_types(running: Up) -> None:
    key = json.loads((running.data / "demo.json").read_text())["keys"]["agent"]

    def ask(method: str, path: str, **more: Any) -> Any:
        headers = {"Authorization": f"Bearer {key}"}
        url = f"{running.url}/api/v1/{path}"
        return urllib3.request(method, url, headers=headers, timeout=20.0, **more).json()

    mine = ask("POST", "tasks", json={"idempotency_key": "mine", "task_type": "readme.count", "priority": 9})

    def a_later_one_is_done() -> bool:
        return bool(ask("GET", f"tasks?status=completed&created_after={mine['created_at']}")["results"])

    eventually(a_later_one_is_done, "a task that was enqueued later", 90, running.lines)
    assert ask("GET", f"tasks/{mine['id']}")["status"] == "pending"


def test_second_up_in_the_same_folder_names_the_running_process(running: Up) -> None:
    second = Up(running.data)

    assert second.wait_for_end() == 1
    eventually(lambda: second.lines, "its last words", 5)
    assert f"already running: process {running.process.pid}, at {running.url}" in "\n".join(second.lines)
    assert status_of(f"{running.url}/readyz") == 200


def test_second_system_runs_alongside_and_keeps_its_three_nodes_on_restart(
    running: Up, up: Callable[..., Up]
) -> None:
    other = up(NODES="3").wait_until_ready()

    assert status_of(f"{other.url}/readyz") == status_of(f"{running.url}/readyz") == 200
    assert set(other.pids()).isdisjoint(running.pids())
    assert len(other.pids("node")) == len(set(other.run_file()["node_urls"])) == 3

    other.send(signal.SIGTERM)
    assert other.wait_for_end() == 0
    other = up(NODES="1").wait_until_ready()
    assert len(other.pids("node")) == 3
    eventually(lambda: "3 nodes are running, not 1" in "\n".join(other.lines), "that", 5, other.lines)

    remove = [sys.executable, "manage.py", "cluster", "remove", "node-1"]
    subprocess.run(remove, cwd=ROOT, env=inherited() | {"GAIA_DATA_DIR": str(other.data)}, check=True)
    other.send(signal.SIGTERM)
    assert other.wait_for_end() == 0
    other = up(NODES="2").wait_until_ready()
    eventually(lambda: "Ctrl-C stops it" in "\n".join(other.lines), "the banner's end", 5, other.lines)
    assert "node-1 was removed from the cluster" in "\n".join(other.lines)
    assert "to remove one" not in "\n".join(other.lines)


def test_up_becomes_ready_with_custom_allowed_hosts(up: Callable[..., Up]) -> None:
    system = up(ALLOWED_HOSTS="gaia.example").wait_until_ready()

    assert status_of(f"{system.url}/readyz") == 200


def test_up_with_https_only_leaves_out_the_demo_traffic_and_says_so(up: Callable[..., Up]) -> None:
    system = up(HTTPS_ONLY="true", DEMO="1").wait_until_ready()

    assert system.run_file()["others"] == []
    assert any("HTTPS_ONLY" in line for line in system.lines)


def test_up_ignores_inherited_libpq_variables(up: Callable[..., Up]) -> None:
    system = up(PGPORT="5433", PGSERVICE="shop", PGOPTIONS="--search_path=shop").wait_until_ready()

    assert status_of(f"{system.url}/readyz") == 200


def test_libpq_variables_in_the_env_file_reach_neither_up_nor_its_children(tmp_path: Path) -> None:
    """The children are given the embedded server's address as DATABASE_URL, which makes such variables apply."""
    (tmp_path / ".env").write_text("PGPORT=5433\nXAPI_KEPT=2d\n")
    load = f"""
import os, pathlib, gaia_site.env
found = gaia_site.env.load(pathlib.Path({str(tmp_path)!r}))
print(os.environ.get("PGPORT"), found.xapi_kept_ms // 86_400_000, flush=True)
"""
    start_a_child = f"""
import subprocess, sys
from gaia_site.embedded import system
up = system.System(found, folder=pathlib.Path.cwd(), console=None)
up._data.make()
up._addresses = system._Addresses("postgresql:///gaia", "redis://127.0.0.1:9/0")
subprocess.run([sys.executable, "-c", {load!r}], env=up._child_environment("web"), check=True)
"""

    said = subprocess.check_output([sys.executable, "-c", load + start_a_child], cwd=ROOT, env=inherited())

    assert said.splitlines() == [b"None 2", b"None 2"]


def test_up_waits_as_long_as_postgres_is_recovering(data: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Replaying the log after a power cut can take minutes, and an interrupted replay starts over."""
    DataFolder(data).make()
    earlier = servers_in(data, postgres_version=env.load(ROOT).postgres_version)
    earlier.start()
    earlier.stop()
    (earlier.postgres.data / "recovery.signal").touch()
    slow_once = "mkdir waited && /bin/sleep 6; exit 1"
    (earlier.postgres.data / "postgresql.auto.conf").write_text(
        f"hot_standby = off\nrestore_command = '{slow_once}'\n"
    )
    monkeypatch.setattr("gaia_site.embedded.system.SERVER_TIMEOUT_S", 4.0)
    environment = dataclasses.replace(env.load(ROOT), data_dir=data, database_url=None)
    system = System(environment, folder=ROOT, console=Mock())

    try:
        psycopg.connect(system._start_servers().database_url).close()
    finally:
        system._stop()

    assert (earlier.postgres.data / "waited").exists()


def test_ipv6_host_is_bracketed_in_the_site_url() -> None:
    environment = dataclasses.replace(env.load(ROOT), host="::1", port=8000)

    assert System(environment, folder=ROOT, console=Console()).url == "http://[::1]:8000"


def test_ctrl_c_exits_a_command_with_130_and_no_traceback() -> None:
    command = [sys.executable, "manage.py", "shell", "-c", "raise KeyboardInterrupt"]

    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=120, check=False)

    assert (done.returncode, "Traceback" in done.stderr) == (130, False)


@pytest.mark.parametrize("options", [(), ("--traceback",)])
def test_command_that_loses_its_database_shows_a_traceback_only_on_request(options: tuple[str, ...]) -> None:
    code = "from django.db import connection as c; c.cursor().execute('SELECT pg_terminate_backend(pg_backend_pid())')"
    command = [sys.executable, "manage.py", "shell", "-c", code, *options]

    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=120, check=False)

    assert (done.returncode, "Traceback" in done.stderr) == (1, bool(options))
    assert "terminating connection" in done.stderr


@pytest.mark.parametrize("arguments", ["createsuperuser --noinput --username=ada", "migrate"])
def test_command_without_a_database_says_to_start_the_system(data: Path, arguments: str) -> None:
    """`up` advises `createsuperuser`, and people stop `up` to get their terminal back for it."""
    command = [sys.executable, "manage.py", *arguments.split()]
    environment = inherited() | {"GAIA_DATA_DIR": str(data)}

    done = subprocess.run(
        command, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=120, check=False
    )

    assert (done.returncode, "Traceback" in done.stderr) == (1, False)
    assert "`make run` in another terminal" in done.stderr


@pytest.mark.parametrize("database", ["not set", "down"])
def test_system_checks_need_no_database(data: Path, database: str) -> None:
    """They precede most commands, among them the worker, which has to start during an outage."""
    url = f"postgresql://127.0.0.1:{free_port()}/gaia" if database == "down" else ""
    environment = inherited() | {"GAIA_DATA_DIR": str(data), "DATABASE_URL": url, "SECRET_KEY": "k" * 50}

    done = subprocess.run(
        [sys.executable, "manage.py", "check"],
        cwd=ROOT,
        env=environment,
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )

    assert (done.returncode, done.stderr) == (0, "")


def test_up_reports_a_port_in_use_and_suggests_another(up: Callable[..., Up]) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        port = taken.getsockname()[1]

        system = up(PORT=str(port))

        assert system.wait_for_end() == 1
        eventually(lambda: system.lines, "its last words", 5)
        assert f"Port {port} on 127.0.0.1 cannot be used" in "\n".join(system.lines)
        assert "make run PORT=" in "\n".join(system.lines)


def test_stale_lock_and_state_files_do_not_block_up(data: Path, up: Callable[..., Up]) -> None:
    data.mkdir()
    (data / "lock").write_text("1\n")
    stranger = {"role": "web", "name": "web", "pid": os.getpid(), "address": "", "start_id": "another"}
    (data / "run.json").write_text(json.dumps({"processes": [stranger]}))
    (data / "nodes.json").write_text("{ cut short")

    system = up()

    # `up` reads nodes.json last of the three. Had it taken this process for a leftover, it would have killed it.
    eventually(lambda: DataFolder(data).read("nodes.json"), "a new nodes.json", START_TIMEOUT_S, system.lines)
    assert system.process.poll() is None


def test_up_rejects_an_invalid_setting_before_starting_anything(data: Path, up: Callable[..., Up]) -> None:
    system = up(NODES="many")

    assert system.wait_for_end() == 1
    eventually(lambda: system.lines, "its last words", 5)
    assert system.lines == ["NODES is 'many'. Allowed: a whole number from 1 to 7."]
    assert not data.exists()


@pytest.mark.parametrize(
    ("name", "value", "advice"),
    [
        ("GAIA_DATA_DIR", "/dev/null", "Choose a folder that this user can write to."),
        ("GAIA_DATA_DIR", "/proc/gaia", "Choose a folder that this user can write to."),
        ("DATABASE_URL", "postgresql://gaia:a-password@127.0.0.1:9/gaia", "to have `up` start its own"),
        ("REDIS_URL", "redis://:a-password@127.0.0.1:9/0", "to have `up` start its own"),
        ("REDIS_URL", "redis://:a-password@broker..example/0", "to have `up` start its own"),
        ("HOST", "192.0.2.1", "HOST=127.0.0.1 serves only this machine"),
        ("HOST", "no-such-host.invalid", "HOST=127.0.0.1 serves only this machine"),
    ],
)
def test_up_names_an_unusable_setting_and_gives_advice(
    up: Callable[..., Up], name: str, value: str, advice: str
) -> None:
    system = up(**{name: value})

    assert system.wait_for_end() == 1
    eventually(lambda: system.lines, "its last words", 5)
    (said,) = system.lines
    assert said.startswith(f"CommandError: {name} ")
    assert advice in said
    assert "a-password" not in said
