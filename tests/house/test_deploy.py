"""The files in deploy/ match the code: their settings load, and their commands and metrics exist."""

import importlib
import json
import os
import re
import runpy
import shlex
import socket
import subprocess
import sys
import venv
from dataclasses import dataclass
from pathlib import Path
from string import Template

import pytest
import yaml
from django.core.management import get_commands, load_command_class
from dotenv import dotenv_values
from prometheus_client import REGISTRY

from coordination.node.runner import settings_of
from gaia_site import env, monitor
from tests import monitoring
from tests.log.net import free_ports
from tests.running import ROOT
from usability.stream_partition import PARTITIONS

DEPLOY = ROOT / "deploy"
DECLARED = {variable.name for variable in env.variables()}
SECRETS = {"SECRET_KEY": "s" * 32, "CLUSTER_SECRET": "c" * 32}
METRIC_MODULES = (
    *("coordination.node.meters", "gaia_site.monitor", "usability.worker.loop", "usability.watching"),
    *("usability.worker.duties", "usability.ingest.buffer", "usability.portal.pacing"),
)


@dataclass(frozen=True)
class Process:
    """A deployed process: its arguments to `manage.py`, and its environment."""

    arguments: list[str]
    environment: dict[str, str]


def parse_assignments(words: list[str]) -> dict[str, str]:
    return dict(word.split("=", 1) for word in words if re.match(r"[A-Z_]+=", word))


def image_environment() -> dict[str, str]:
    (line,) = re.findall(r"^ENV (.*)", (DEPLOY / "Dockerfile").read_text().replace("\\\n", ""), re.MULTILINE)
    return parse_assignments(line.split())


def compose_processes() -> list[Process]:
    given = SECRETS | {"POSTGRES_PASSWORD": "p", "SITE": "gaia.example"}
    text = re.sub(r"\$\{(\w+):\?\}", lambda found: given[found[1]], (DEPLOY / "compose.yaml").read_text())
    services = [one for one in yaml.safe_load(text)["services"].values() if one["image"] == "gaia"]
    return [Process(one["command"], image_environment() | one["environment"]) for one in services]


def kubernetes_processes() -> list[Process]:
    items = yaml.safe_load((DEPLOY / "kubernetes" / "gaia.yaml").read_text())["items"]
    items.append(yaml.safe_load((DEPLOY / "kubernetes" / "migrate.yaml").read_text()))
    (config,) = [one["data"] for one in items if one["kind"] == "ConfigMap"]
    found = []
    for item in (one for one in items if "template" in one.get("spec", {})):
        (container,) = item["spec"]["template"]["spec"]["containers"]
        for number in range(item["spec"].get("replicas", 1)):
            environment = image_environment() | config | SECRETS | {"DATABASE_URL": "postgresql://db/gaia"}
            for one in container.get("env", ()):
                # Without a literal value, the variable is the pod's name.
                value = one.get("value", f"{item['metadata']['name']}-{number}")
                environment[one["name"]] = Template(re.sub(r"\((\w+)\)", r"{\1}", value)).substitute(
                    environment
                )
            found.append(Process(container["args"], environment))
    return found


def systemd_processes() -> list[Process]:
    """Return the processes on the first of the three machines."""
    given = dotenv_values(DEPLOY / "systemd" / "gaia.env.example") | SECRETS
    found = []
    for unit in (DEPLOY / "systemd").glob("*.service"):
        text = Template(unit.read_text().replace("%i", "1")).substitute(given, MAINPID=1)
        own = parse_assignments(" ".join(re.findall(r"^Environment=(.*)", text, re.MULTILINE)).split())
        for command in re.findall(r"^ExecStart(?:Pre)?=(.*)", text, re.MULTILINE):
            before, _, arguments = command.partition(" manage.py ")
            found.append(Process(arguments.split(), own | given | parse_assignments(before.split())))
    return found


@pytest.fixture(params=[compose_processes, kubernetes_processes, systemd_processes])
def processes(request: pytest.FixtureRequest) -> list[Process]:
    return request.param()


def load_settings(process: Process, folder: Path) -> env.Environment:
    with pytest.MonkeyPatch.context() as patch:
        for name in DECLARED:
            patch.setenv(name, process.environment.get(name, ""))
        return env.load(folder)


def test_deployment_runs_every_kind_of_process_with_valid_arguments(processes: list[Process]) -> None:
    assert {one.arguments[0] for one in processes} >= {"prepare", "web", "raft_node", "usability_worker"}
    for name, *options in (one.arguments for one in processes):
        load_command_class(get_commands()[name], name).create_parser("manage.py", name).parse_args(options)


def test_deployment_sets_only_declared_variables_with_valid_values(
    processes: list[Process], tmp_path: Path
) -> None:
    for process in processes:
        assert process.environment.keys() - DECLARED <= {"PYTHONUNBUFFERED"}
        settings = load_settings(process, tmp_path)
        settings.require("SECRET_KEY", "DATABASE_URL", "CLUSTER_SECRET")
        if process.arguments[0] in {"web", "usability_worker"}:
            settings.require("METRICS_ADDR")


def test_deployment_requires_a_second_factor_for_staff(processes: list[Process], tmp_path: Path) -> None:
    assert all(
        load_settings(one, tmp_path).staff_second_factor for one in processes if one.arguments[0] == "web"
    )


def test_health_check_of_the_image_ignores_an_http_proxy() -> None:
    """If Docker is configured with a proxy, it sets `http_proxy` in every container."""
    (command,) = re.findall(r"^ +CMD (.*)", (DEPLOY / "Dockerfile").read_text(), re.MULTILINE)
    port, unused = free_ports(2)
    _, *arguments = json.loads(command.replace(":7500", f":{port}"))
    environment = os.environ | {"http_proxy": f"http://127.0.0.1:{unused}", "no_proxy": "127.0.0.0/8"}
    server = monitor.serve(f"127.0.0.1:{port}")
    assert server is not None

    with server:
        done = subprocess.run([sys.executable, *arguments], env=environment, timeout=60, check=False)
        server.shutdown()

    assert done.returncode == 0


def test_https_only_restricts_the_session_cookie_to_its_host(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HTTPS_ONLY", "true")

    found = runpy.run_path(str(ROOT / "gaia_site" / "settings.py"))

    assert found["SESSION_COOKIE_NAME"].startswith("__Host-")
    # Browsers reject a `__Host-` cookie that is not Secure, or that has a Domain or another Path.
    assert found["SESSION_COOKIE_SECURE"]
    assert not found.keys() & {"SESSION_COOKIE_DOMAIN", "SESSION_COOKIE_PATH"}


def test_each_node_is_one_of_three_founders_and_is_listed_in_node_urls(
    processes: list[Process], tmp_path: Path
) -> None:
    (web, *_) = [load_settings(one, tmp_path) for one in processes if one.arguments[0] == "web"]
    nodes = [
        settings_of(load_settings(one, tmp_path)) for one in processes if one.arguments[0] == "raft_node"
    ]

    assert len({node.member.node_id for node in nodes}) == len(nodes)
    for node in nodes:
        host, port = node.member.advertise.partition(":")[0], node.http_address.partition(":")[2]
        assert len(node.member.peers) == 2
        assert f"http://{host}:{port}" in web.cluster_node_urls


def test_documented_systemd_run_command_uses_the_nodes_data_dir() -> None:
    """Otherwise a backup would be restored into a folder that no node reads."""
    unit = (DEPLOY / "systemd" / "gaia-node.service").read_text()
    (command,) = re.findall(
        r"^systemd-run .*?manage\.py", (ROOT / "docs/deploying.md").read_text(), re.MULTILINE | re.DOTALL
    )

    assert set(re.findall(r"^(?:Environment|StateDirectory).*", unit, re.MULTILINE)) <= set(command.split())


@pytest.mark.parametrize("unit", ["gaia-migrate", "gaia-node", "gaia-web@", "gaia-worker@"])
def test_systemd_unit_starts_python_by_the_path_of_its_release_and_not_of_the_link(
    unit: str, tmp_path: Path
) -> None:
    """Otherwise a running process would load the next release's libraries once the link is switched."""
    release, link = tmp_path.resolve() / "1.0.0", tmp_path / "gaia"
    venv.create(release / ".venv", symlinks=True)
    (release / "manage.py").write_text("import sys; print(sys.executable, sys.prefix, sys.path[0])")
    link.symlink_to(release)
    text = (DEPLOY / "systemd" / f"{unit}.service").read_text().replace("/opt/gaia", str(link))
    commands = re.findall(r"^ExecStart(?:Pre)?=(.*)", text, re.MULTILINE)

    told = {subprocess.check_output(one.split(), cwd=link, text=True, timeout=60) for one in commands}

    assert told == {f"{release}/.venv/bin/python {release}/.venv {release}\n"}


def run_start_check(unit: str, main_pid: int, **settings: str) -> int:
    """Run the `ExecStartPost` of a unit's first instance as systemd expands it, and return the exit code."""
    text = (DEPLOY / "systemd" / f"{unit}.service").read_text().replace("\\\n", " ")
    (line,) = re.findall(r"^ExecStartPost=(.*)", text, re.MULTILINE)
    line = Template(line.replace("%i", "1").replace("%%", "%")).substitute(settings, MAINPID=main_pid)
    return subprocess.run(shlex.split(line), env=settings, timeout=60, check=False).returncode


@pytest.mark.parametrize("unit", ["gaia-node", "gaia-web@", "gaia-worker@"])
def test_start_check_fails_when_the_process_has_exited_without_listening(unit: str) -> None:
    with subprocess.Popen(["/bin/true"]) as exited:
        pass
    host = "127.0.0.77"  # Nothing listens here, whereas a developer may use the units' ports on 127.0.0.1.

    assert run_start_check(unit, exited.pid, HOST=host, CLUSTER_HTTP_ADDR=f"{host}:7500") != 0


def test_start_check_of_the_node_passes_when_its_http_address_is_open() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = f"127.0.0.1:{server.getsockname()[1]}"

        assert run_start_check("gaia-node", os.getpid(), CLUSTER_HTTP_ADDR=address) == 0


def test_documented_nginx_block_skips_a_lost_machine_but_never_the_last_web_process() -> None:
    """By default nginx tries to connect for 60 s, which is twice an agent's lease."""
    (block,) = re.findall(r"```nginx\n(.*?)```", (ROOT / "docs/deploying.md").read_text(), re.DOTALL)

    skipped_after_a_failure = re.findall(r"server (\S+);", block)
    never_skipped = re.findall(r"server (\S+) backup max_fails=0;", block)

    assert "proxy_connect_timeout 1s;" in block
    assert skipped_after_a_failure == never_skipped != []


def test_every_monitoring_query_selects_a_scraped_job() -> None:
    scraped = yaml.safe_load((monitoring.FOLDER / "prometheus.yml").read_text())["scrape_configs"]

    assert {one["job_name"] for one in scraped} == {"gaia-web", "gaia-node", "gaia-worker"}
    for expression, _ in monitoring.queries():
        assert not re.search(r"gaia_\w+\b(?!\{)", expression), expression
        for _, matchers in monitoring.SELECTOR.findall(expression):
            assert any(re.fullmatch(monitoring.job_of(matchers), one["job_name"]) for one in scraped), (
                expression
            )


def test_monitoring_queries_use_only_labels_that_their_metrics_have() -> None:
    """That each process exports these metrics is checked on a running system, in test_up.py."""
    for module in METRIC_MODULES:
        importlib.import_module(module)

    def labels_of(name: str) -> set[str]:
        declared = getattr(REGISTRY._names_to_collectors.get(name), "_labelnames", ())
        return {"job", "instance", *declared, *(["le"] if name.endswith("_bucket") else [])}

    for expression, text in monitoring.queries():
        selectors = monitoring.SELECTOR.findall(expression)
        named = re.findall(r"by \((\w+)\)", expression) + re.findall(r"\{\{(?: \$labels\.)?(\w+)", text)
        for name, matchers in selectors:
            for label, _, value in monitoring.MATCHER.findall(matchers):
                assert label in labels_of(name), expression
                assert label != "le" or REGISTRY.get_sample_value(name, {"le": value}) is not None, expression
        assert set(named) <= set().union(*(labels_of(name) for name, _ in selectors)), expression


def test_unowned_partitions_alert_uses_the_real_partition_count() -> None:
    (rule,) = [one for one in monitoring.rules() if one["alert"] == "GaiaPartitionsUnowned"]

    assert rule["expr"].endswith(f"< {PARTITIONS}")


@pytest.mark.parametrize("path", ["docs/monitoring.md", "deploy/monitoring/alerts.test.yml"])
def test_every_alert_rule_has_a_runbook_entry_and_a_promtool_test(path: str) -> None:
    named = set(re.findall(r"\bGaia[A-Z]\w+", (ROOT / path).read_text()))

    assert named == {rule["alert"] for rule in monitoring.rules()}
