"""Settings from the environment: every variable, its default and the error message for an invalid value."""

import json
import os
import stat
from pathlib import Path

import pytest

from gaia_site import env
from gaia_site.env import SettingError, load, split_address, variables

SPECIFIED = (
    *(
        "CLUSTER_ENABLED",
        "CLUSTER_NODE_ID",
        "CLUSTER_BIND_ADDR",
        "CLUSTER_ADVERTISE_ADDR",
        "CLUSTER_DATA_DIR",
    ),
    *("CLUSTER_DISCOVERY_TYPE", "CLUSTER_DISCOVERY_NODES", "CLUSTER_BOOTSTRAP", "CLUSTER_SECRET"),
    *("RAFT_HEARTBEAT_TIMEOUT", "RAFT_ELECTION_TIMEOUT", "RAFT_SNAPSHOT_INTERVAL", "RAFT_SNAPSHOT_RETAIN"),
    *("SESSION_LEASE_TIMEOUT", "SESSION_HEARTBEAT_INTERVAL", "TASK_MAX_RETRIES", "TASK_CLAIM_TIMEOUT"),
    *("USABILITY_METRICS_ENABLED", "FRUSTRATION_DETECTION_ENABLED", "TEACHER_DASHBOARD_ENABLED"),
    *("DATABASE_URL", "REDIS_URL", "SECRET_KEY", "ALLOWED_HOSTS"),
)


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An empty checkout, with none of GAIA's variables set in the environment."""
    for variable in variables():
        monkeypatch.delenv(variable.name, raising=False)
    return tmp_path


@pytest.mark.parametrize("name", SPECIFIED)
def test_every_specified_variable_is_declared(name: str) -> None:
    assert name in {variable.name for variable in variables()}


def test_every_variable_is_unique_and_has_a_purpose_and_allowed_values() -> None:
    names = [variable.name for variable in variables()]

    assert len(names) == len(set(names))
    assert all(variable.purpose.endswith(".") and variable.kind.allowed for variable in variables())


def test_an_empty_environment_gives_the_specified_defaults(folder: Path) -> None:
    found = load(folder)

    assert found.raft_heartbeat_timeout_ms == 150
    assert found.raft_election_timeout_ms == 300
    assert found.raft_snapshot_interval_ms == 120_000
    assert found.raft_snapshot_retain == 2
    assert found.session_lease_timeout_ms == 30_000
    assert found.session_heartbeat_interval_ms == 10_000
    assert found.task_max_retries == 3
    assert found.task_claim_timeout_ms == 600_000
    assert (found.cluster_enabled, found.usability_metrics_enabled, found.debug) == (False, True, False)
    assert (found.database_url, found.redis_url, found.secret_key) == (None, None, None)
    assert found.data_dir == folder / ".gaia"


INVALID_VALUES = {
    "SECRET_KEY": "short",
    "DEBUG": "maybe",
    "TRUSTED_ORIGINS": "gaia.example",
    "HTTPS_ONLY": "2",
    "TRUSTED_PROXIES": "10.0.0.1/24",
    "STAFF_SECOND_FACTOR": "required",
    "KEY_STALE_LIMIT": "2d",
    "HOST": "a host",
    "PORT": "80000",
    "LOG_LEVEL": "LOUD",
    "LOG_FORMAT": "xml",
    "METRICS_ADDR": "9100",
    "OTEL_EXPORTER_OTLP_ENDPOINT": "collector:4318",
    "ALLOWED_HOSTS": "https://gaia.example",
    "STATIC_HASHED": "perhaps",
    "DATABASE_URL": "mysql://root@localhost/gaia",
    "DATABASE_POOL_MAX": "2",
    "DATABASE_PREPARE": "sometimes",
    "REDIS_URL": "localhost:6379",
    "GAIA_DATA_DIR": "~/gaia",
    "NODES": "0",
    "WEB_PROCESSES": "5",
    "DEMO": "loud",
    "PG": "9",
    "CLUSTER_ENABLED": "da",
    "CLUSTER_NODE_ID": "node 1",
    "CLUSTER_BIND_ADDR": "127.0.0.1",
    "CLUSTER_ADVERTISE_ADDR": ":7400",
    "CLUSTER_HTTP_ADDR": "127.0.0.1:99999",
    "CLUSTER_NODE_URLS": "ftp://node-1",
    "CLUSTER_DATA_DIR": "~gaia/node",
    "CLUSTER_DISCOVERY_TYPE": "magic",
    "CLUSTER_DISCOVERY_NODES": "node 1=127.0.0.1:7400",
    "CLUSTER_BOOTSTRAP": "",
    "CLUSTER_SECRET": "with a space in the middle of thirty-two characters",
    "RAFT_HEARTBEAT_TIMEOUT": "150",
    "RAFT_ELECTION_TIMEOUT": "1us",
    "RAFT_SNAPSHOT_INTERVAL": "0s",
    "RAFT_SNAPSHOT_RETAIN": "none",
    "SESSION_LEASE_TIMEOUT": "-30s",
    "SESSION_HEARTBEAT_INTERVAL": "1.5s",
    "TASK_MAX_RETRIES": "-1",
    "TASK_CLAIM_TIMEOUT": "8d",
    "COORDINATION_KEPT": "0d",
    "USABILITY_METRICS_ENABLED": "enabled",
    "FRUSTRATION_DETECTION_ENABLED": "y",
    "TEACHER_DASHBOARD_ENABLED": "None",
    "XAPI_LRS_ENABLED": "sometimes",
    "XAPI_KEPT": "for ever",
}
REFUSED = {name: value for name, value in INVALID_VALUES.items() if value}


def test_invalid_value_cases_cover_every_variable() -> None:
    assert set(INVALID_VALUES) == {variable.name for variable in variables()}


@pytest.mark.parametrize(("name", "value"), REFUSED.items(), ids=REFUSED)
def test_invalid_value_error_names_the_variable_and_allowed_values(
    folder: Path, monkeypatch: pytest.MonkeyPatch, name: str, value: str
) -> None:
    monkeypatch.setenv(name, value)

    with pytest.raises(SettingError) as refusal:
        load(folder)

    declared = next(variable for variable in variables() if variable.name == name)
    assert str(refusal.value).startswith(f"{name} is ")
    assert f"Allowed: {declared.kind.allowed}." in str(refusal.value)
    assert (value in str(refusal.value)) is not declared.secret


def test_allowed_hosts_may_be_any_of_djangos_patterns(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ALLOWED_HOSTS", "gaia.example, .school.example,10.0.0.1,[::1],*")

    assert load(folder).allowed_hosts == ("gaia.example", ".school.example", "10.0.0.1", "[::1]", "*")


def test_an_empty_value_counts_as_not_set(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CLUSTER_BOOTSTRAP", "")

    assert load(folder).cluster_bootstrap is True


@pytest.mark.parametrize(
    ("text", "milliseconds"),
    [("150ms", 150), ("2s", 2_000), ("10m", 600_000), ("1h", 3_600_000), ("7d", 604_800_000)],
)
def test_durations_are_parsed_to_milliseconds(
    folder: Path, monkeypatch: pytest.MonkeyPatch, text: str, milliseconds: int
) -> None:
    if milliseconds >= 1_000:
        monkeypatch.setenv("TASK_CLAIM_TIMEOUT", text)
        assert load(folder).task_claim_timeout_ms == milliseconds
    else:
        monkeypatch.setenv("RAFT_HEARTBEAT_TIMEOUT", text)
        assert load(folder).raft_heartbeat_timeout_ms == milliseconds


@pytest.mark.parametrize("text", ["true", "1", "yes", "on", "TRUE"])
def test_boolean_setting_accepts_the_usual_words_for_true(
    folder: Path, monkeypatch: pytest.MonkeyPatch, text: str
) -> None:
    monkeypatch.setenv("CLUSTER_ENABLED", text)

    assert load(folder).cluster_enabled is True


def test_lists_are_separated_by_commas(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CLUSTER_DISCOVERY_NODES", "node-1=10.0.0.1:7400, node-2=10.0.0.2:7400,")

    assert load(folder).cluster_discovery_nodes == ("node-1=10.0.0.1:7400", "node-2=10.0.0.2:7400")


@pytest.mark.parametrize(
    ("address", "parts"),
    [
        ("10.0.0.1:7400", ("10.0.0.1", 7400)),
        ("node_2.example.:1", ("node_2.example.", 1)),
        ("[fd00::1]:65535", ("fd00::1", 65_535)),
        (":::7611", ("::", 7611)),
    ],
)
def test_split_address_returns_an_unbracketed_host_and_a_port(address: str, parts: tuple[str, int]) -> None:
    assert split_address(address) == parts


@pytest.mark.parametrize(
    "address", ["::1", "[::1]", "[::1:7400", "[]:7400", "[a]:7400", "a..b:7400", "a:٧٤", "a:0"]
)
def test_malformed_host_port_setting_is_rejected(
    folder: Path, monkeypatch: pytest.MonkeyPatch, address: str
) -> None:
    monkeypatch.setenv("CLUSTER_BIND_ADDR", address)

    with pytest.raises(SettingError, match="HOST:PORT"):
        load(folder)


def test_election_timeout_must_be_at_least_twice_the_heartbeat_timeout(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RAFT_ELECTION_TIMEOUT", "299ms")

    with pytest.raises(SettingError, match=r"RAFT_ELECTION_TIMEOUT is 299ms.*RAFT_HEARTBEAT_TIMEOUT"):
        load(folder)


def test_lease_timeout_must_be_at_least_twice_the_heartbeat_interval(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SESSION_LEASE_TIMEOUT", "19s")

    with pytest.raises(SettingError, match=r"SESSION_LEASE_TIMEOUT is 19000ms.*SESSION_HEARTBEAT_INTERVAL"):
        load(folder)


def test_defaults_follow_the_settings_they_depend_on(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CLUSTER_BIND_ADDR", "10.0.0.7:7400")
    monkeypatch.setenv("CLUSTER_HTTP_ADDR", "10.0.0.7:7500")
    monkeypatch.setenv("CLUSTER_NODE_ID", "seven")

    found = load(folder)

    assert found.cluster_advertise_addr == "10.0.0.7:7400"
    assert found.cluster_node_urls == ("http://10.0.0.7:7500",)
    assert found.cluster_data_dir == folder / ".gaia" / "nodes" / "seven"


def test_dotenv_file_is_read_and_the_environment_overrides_it(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (folder / ".env").write_text("PORT=8123\nNODES=3\n")
    monkeypatch.setenv("NODES", "5")

    found = load(folder)

    assert (found.port, found.nodes) == (8123, 5)


@pytest.mark.parametrize("line", ["HTTPS_ONLY: true", "HTTPS_ONLY true", "HTTPS_ONLY", 'SECRET_KEY="hush'])
def test_malformed_dotenv_line_is_rejected_by_number_without_its_content(folder: Path, line: str) -> None:
    (folder / ".env").write_text(f"# ours\nPORT=8123\n\n\n{line}\n")

    with pytest.raises(SettingError, match=r"\.env, line 5: expected NAME=value") as refused:
        load(folder)

    assert "hush" not in str(refused.value)


def test_setting_in_lower_case_is_rejected_but_the_variable_of_another_program_is_not(folder: Path) -> None:
    (folder / ".env").write_text("no_proxy=127.0.0.1\nhttps_only=true\n")

    with pytest.raises(SettingError, match="line 2: expected HTTPS_ONLY in capitals, found https_only"):
        load(folder)


@pytest.mark.parametrize(
    ("written", "meant"),
    [
        ("DATABSE_URL", "DATABASE_URL"),
        ("HTTPS_ONLLY", "HTTPS_ONLY"),
        ("REDIS_URI", "REDIS_URL"),
        ("PROT", "PORT"),
        ("allowed_host", "ALLOWED_HOSTS"),
    ],
)
def test_misspelt_setting_is_reported_once_without_its_value(
    folder: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    written: str,
    meant: str,
) -> None:
    monkeypatch.setattr(os, "environ", os.environ.copy())
    (folder / ".env").write_text(f"NODES=3\n{written}=hush\n")

    load(folder)
    found = load(folder, after_up=False)

    assert found.nodes == 3
    assert capsys.readouterr() == (
        "",
        f"{folder / '.env'}, line 2: {written} is not a setting of GAIA. Did you mean {meant}?\n",
    )


@pytest.mark.parametrize(
    "text",
    [
        "DATABASE_USER=gaia",
        "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT=http://collector",
        "COMPOSE_PROFILES=all",
        "PW=hush",
        "REDIS_URI=redis://theirs\nREDIS_URL=redis://ours",
    ],
)
def test_variable_of_another_program_is_not_reported(
    folder: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, text: str
) -> None:
    monkeypatch.setattr(os, "environ", os.environ.copy())
    (folder / ".env").write_text(text)

    load(folder)

    assert capsys.readouterr().err == ""


def test_dotenv_is_not_read_by_a_process_that_has_inherited_its_settings(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (folder / ".env").write_text('PORT=8123\nSECRET_KEY="half\n')
    monkeypatch.setenv("PYTHON_DOTENV_DISABLED", "1")

    assert load(folder).port == 8000


def test_dotenv_that_is_a_directory_or_symlink_loop_is_ignored(folder: Path) -> None:
    (folder / ".env").symlink_to(".env")
    assert load(folder).port == 8000

    (folder / ".env").unlink()
    (folder / ".env").mkdir()
    assert load(folder).port == 8000


def test_dotenv_must_be_utf_8_and_may_have_a_bom(folder: Path) -> None:
    (folder / ".env").write_text("PORT=8123\n", encoding="utf-16")
    with pytest.raises(SettingError, match="is not UTF-8"):
        load(folder)

    (folder / ".env").write_text("PORT=8123\r\n", encoding="utf-8-sig")
    assert load(folder).port == 8123


def write_run_files(folder: Path) -> None:
    (folder / ".gaia").mkdir()
    run = {
        "database_url": "postgresql://gaia@/gaia?host=%2Frun",
        "redis_url": "unix:///r",
        "node_urls": ["http://h:1"],
    }
    (folder / ".gaia" / "run.json").write_text(json.dumps(run))
    secrets = {"secret_key": "s" * 40, "cluster_secret": "c" * 40}
    (folder / ".gaia" / "secrets.json").write_text(json.dumps(secrets))


def test_settings_default_to_the_servers_and_secrets_of_a_running_up(folder: Path) -> None:
    write_run_files(folder)

    found = load(folder)

    assert found.database_url == "postgresql://gaia@/gaia?host=%2Frun"
    assert found.redis_url == "unix:///r"
    assert found.cluster_node_urls == ("http://h:1",)
    assert (found.secret_key, found.cluster_secret) == ("s" * 40, "c" * 40)


def test_up_ignores_the_run_file_of_an_earlier_start(folder: Path) -> None:
    write_run_files(folder)

    assert load(folder, after_up=False).database_url is None


@pytest.mark.parametrize(
    ("given", "left"),
    [({}, {"PG"}), ({"DATABASE_URL": "postgresql://db/gaia"}, {"PG", "PGPASSWORD", "DATABASE_URL"})],
)
def test_libpq_variables_are_cleared_unless_database_url_is_set(
    monkeypatch: pytest.MonkeyPatch, given: dict[str, str], left: set[str]
) -> None:
    monkeypatch.setattr(os, "environ", {"PG": "16", "PGPASSWORD": "a-password", **given})

    env.clear_libpq_variables()

    assert set(os.environ) == left


def test_corrupt_run_file_is_named_in_the_error(folder: Path) -> None:
    (folder / ".gaia").mkdir()
    (folder / ".gaia" / "run.json").write_text("{")

    with pytest.raises(SettingError, match=r"run\.json does not hold JSON"):
        load(folder)


def test_data_dir_that_is_a_symlink_loop_is_named_in_the_error(folder: Path) -> None:
    (folder / ".gaia").symlink_to(".gaia")

    with pytest.raises(SettingError, match=r"GAIA_DATA_DIR is .*\.gaia, where nothing can be read"):
        load(folder)


def test_unreadable_dotenv_is_named_in_the_error(folder: Path) -> None:
    # A socket cannot be opened even by root, which ignores file modes and may be running the tests.
    os.mknod(folder / ".env", stat.S_IFSOCK | 0o600)

    with pytest.raises(SettingError, match=r"\.env cannot be read"):
        load(folder)


def test_require_names_the_variable_that_is_not_set(folder: Path) -> None:
    found = load(folder)

    with pytest.raises(SettingError, match="DATABASE_URL is not set"):
        found.require("PORT", "DATABASE_URL")
    found.require("PORT")


def test_only_the_settings_modules_read_the_environment() -> None:
    root = Path(env.__file__).resolve().parents[1]
    own_affairs = {
        "gaia_site/asgi.py",
        "gaia_site/embedded/system.py",
        "gaia_site/embedded/console.py",
        "coordination/verify/cluster.py",  # passes the environment on to its throw-away processes
        "coordination/verify/prepare.py",
    }
    apart = ("coordination/agent/",)  # a standalone file that runs on other machines
    reading = {
        str(path.relative_to(root))
        for package in ("gaia_site", "coordination", "usability")
        for path in (root / package).rglob("*.py")
        if "os.environ" in path.read_text() or "os.getenv" in path.read_text()
    }

    found = {path for path in reading - own_affairs if not path.startswith(apart)}
    assert found <= {"gaia_site/env.py", "gaia_site/settings.py"}
