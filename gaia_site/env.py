"""All settings that come from the environment, each declared once with its type, default and purpose.

`load()` takes each value from the first of: the process environment, `.env` next to manage.py, the files that
a running `manage.py up` keeps in its data folder (`run.json`, `secrets.json`), and the default. An invalid
value raises `SettingError`, naming the variable, the value and what is allowed. This module imports nothing
else from the project.
"""

import io
import ipaddress
import json
import os
import re
import sys
from dataclasses import dataclass, field, fields, replace
from enum import StrEnum
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import parse_qsl, urlsplit

import redis.asyncio
from dotenv import load_dotenv
from dotenv.parser import parse_stream
from psycopg import ProgrammingError
from psycopg.conninfo import conninfo_to_dict

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping


class SettingError(Exception):
    """A variable is missing or has a value that is not allowed. The message is for the operator."""


class Demo(StrEnum):
    """How much of the demo `up` provides: data and load, data only, or nothing."""

    ON = "1"
    QUIET = "quiet"
    OFF = "0"


class DiscoveryType(StrEnum):
    """How a node finds its peers: a list in CLUSTER_DISCOVERY_NODES, or the addresses of a DNS name."""

    STATIC = "static"
    DNS = "dns"


class LogFormat(StrEnum):
    """One JSON object a line for machines, or aligned text for people."""

    JSON = "json"
    CONSOLE = "console"


@dataclass(frozen=True, slots=True)
class Kind:
    """The type of a variable: a parser, and a description of the allowed values for error messages.

    `parse` raises ValueError for text that is not allowed.
    """

    parse: Callable[[str], Any]
    allowed: str


@dataclass(frozen=True, slots=True)
class Variable:
    """One environment variable. `default` is unparsed text, or None if there is none (see `Environment.require`)."""

    name: str
    kind: Kind
    default: str | None
    purpose: str
    secret: bool = False


def _one_of(values: type[StrEnum]) -> Kind:
    return Kind(values, " or ".join(repr(str(value)) for value in values))


def _boolean(text: str) -> bool:
    words = {
        "true": True,
        "1": True,
        "yes": True,
        "on": True,
        "false": False,
        "0": False,
        "no": False,
        "off": False,
    }
    if text.lower() not in words:
        raise ValueError(text)
    return words[text.lower()]


def _whole_number(least: int, most: int) -> Kind:
    def parse(text: str) -> int:
        value = int(text)
        if not least <= value <= most:
            raise ValueError(text)
        return value

    return Kind(parse, f"a whole number from {least} to {most}")


_MILLISECONDS = {"ms": 1, "s": 1_000, "m": 60_000, "h": 3_600_000, "d": 86_400_000}


def _duration(least: str, most: str) -> Kind:
    """Return the kind for a duration with a unit, parsed to whole milliseconds."""

    def in_ms(text: str) -> int:
        match = re.fullmatch(r"(\d{1,9})(ms|s|m|h|d)", text)
        if match is None:
            raise ValueError(text)
        return int(match[1]) * _MILLISECONDS[match[2]]

    def parse(text: str) -> int:
        value = in_ms(text)
        if not in_ms(least) <= value <= in_ms(most):
            raise ValueError(text)
        return value

    return Kind(parse, f"a duration from {least} to {most} with its unit (150ms, 30s, 10m, 2h, 7d)")


def split_address(address: str) -> tuple[str, int]:
    """Split HOST:PORT, removing the brackets of an IPv6 host as sockets expect. Raises ValueError."""
    host, _, port = address.rpartition(":")
    if not (_is_host(host) and re.fullmatch(r"[0-9]{1,5}", port) and 0 < int(port) < 65_536):
        raise ValueError(f"expected HOST:PORT, found {address!r}")
    return host.strip("[]"), int(port)


def _is_host(host: str) -> bool:
    """Return whether `host` is a host name (RFC 1123), an IPv4 address or an IPv6 address.

    An IPv6 address may lack its brackets, because a systemd unit writes `${HOST}:7611`.
    """
    if ":" not in host:
        labels = re.fullmatch(r"[A-Za-z0-9_-]{1,63}(\.[A-Za-z0-9_-]{1,63})*\.?", host)
        return len(host) <= 253 and labels is not None
    try:
        ipaddress.IPv6Address(host[1:-1] if host.startswith("[") and host.endswith("]") else host)
    except ValueError:
        return False
    return True


def _address(text: str) -> str:
    split_address(text)
    return text


def _peers(text: str) -> tuple[str, ...]:
    entries = _words(text)
    for entry in entries:
        node_id, equals, address = entry.rpartition("=")
        if equals and not re.fullmatch(r"[A-Za-z0-9._-]{1,64}", node_id):
            raise ValueError(text)
        _address(address)
    return entries


def _words(text: str) -> tuple[str, ...]:
    return tuple(word.strip() for word in text.split(",") if word.strip())


def _host_names(text: str) -> tuple[str, ...]:
    """Parse patterns for Django's `ALLOWED_HOSTS`, which accepts any text and then matches no request."""
    return tuple(map(_matching(r"\*|[\w.-]+|\[[0-9A-Fa-f:.]+\]"), _words(text)))


def _networks(text: str) -> tuple[str, ...]:
    return tuple(str(ipaddress.ip_network(word)) for word in _words(text))


def _http_urls(text: str) -> tuple[str, ...]:
    urls = _words(text)
    for url in urls:
        parts = urlsplit(url)
        if parts.scheme not in {"http", "https"} or not parts.hostname:
            raise ValueError(text)
    return tuple(url.rstrip("/") for url in urls)


def _url_with_scheme(*schemes: str) -> Callable[[str], str]:
    def parse(text: str) -> str:
        scheme, separator, rest = text.partition("://")
        if scheme not in schemes or not separator or not rest or "\0" in text:
            raise ValueError(text)
        return text

    return parse


def _database_url(text: str) -> str:
    """Validate a PostgreSQL URL.

    A password with an unencoded `@` or `/` is rejected, because part of it would be parsed as the host or
    port and then be quoted in error messages.
    """
    try:
        parts = conninfo_to_dict(_url_with_scheme("postgresql", "postgres")(text))
    except ProgrammingError as error:
        raise ValueError(text) from error
    # libpq ends the password at the first @, and sees no password if a / comes before that.
    hosts_and_name = re.sub(r"^[^:]*://([^/@]*@)?", "", text).partition("?")[0]
    if "@" in hosts_and_name or re.search(r"[^0-9,]", str(parts.get("port", ""))):
        raise ValueError(text)
    return text


def _broker_url(text: str) -> str:
    """Validate a Redis URL without connecting.

    redis-py passes the query's options to each new connection, where an unknown one raises a TypeError that
    no caller takes for an outage. Others change the types of its replies.
    """
    parts = urlsplit(text)
    _ = parts.port  # raises if part of an unencoded password was parsed as the port
    if parts.scheme != "unix" and "@" in parts.path + parts.fragment:
        raise ValueError(text)
    url = _url_with_scheme("redis", "rediss", "unix")(text)
    try:
        redis.ConnectionPool.from_url(url).make_connection()
        redis.asyncio.ConnectionPool.from_url(url).make_connection()  # type: ignore[no-untyped-call]
    except (TypeError, AttributeError, redis.RedisError) as error:
        raise ValueError(text) from error
    options = dict(parse_qsl(parts.query))
    if options.get("protocol", "2") != "2" or options.keys() & {"decode_responses", "legacy_responses"}:
        raise ValueError(text)
    return url


def _matching(pattern: str) -> Callable[[str], str]:
    def parse(text: str) -> str:
        if re.fullmatch(pattern, text) is None:
            raise ValueError(text)
        return text

    return parse


BOOLEAN = Kind(_boolean, "true or false")
ADDRESS = Kind(_address, "HOST:PORT")
# Only a shell expands `~`. Taken literally, it would put the data into a folder named `~` inside the checkout.
FOLDER = Kind(lambda text: Path(_matching(r"(?s)[^~].*")(text)), "a folder, written without `~`")
SECRET = Kind(_matching(r"[^\s]{32,}"), "at least 32 characters without a space")
DATABASE = Kind(_database_url, "postgresql://USER:PASSWORD@HOST:PORT/NAME, percent-encoded")
BROKER = Kind(
    _broker_url,
    "redis://HOST:PORT/0, rediss://… or unix:///SOCKET?db=0, percent-encoded, with redis-py's connection options "
    "(ssl_… only with rediss://; not protocol=3, decode_responses or legacy_responses)",
)


def _variable(name: str, kind: Kind, default: str | None, purpose: str, *, secret: bool = False) -> Any:
    """Declare a field of `Environment`. Like `dataclasses.field()`, it type-checks as any field type."""
    return field(metadata={"variable": Variable(name, kind, default, purpose, secret)})


@dataclass(frozen=True, slots=True, kw_only=True)
class Environment:
    """The validated settings of one process. Durations are in whole milliseconds (`_ms`)."""

    # The site
    secret_key: str | None = _variable(
        "SECRET_KEY",
        SECRET,
        None,
        "Signs cookies and tokens, encrypts second factors; the same on every web process.",
        secret=True,
    )
    debug: bool = _variable("DEBUG", BOOLEAN, "false", "Django's debug pages. Never in production.")
    allowed_hosts: tuple[str, ...] = _variable(
        "ALLOWED_HOSTS",
        Kind(
            _host_names,
            "names such as gaia.example, .gaia.example (with subdomains) or [::1], separated by commas; no ports",
        ),
        "localhost,127.0.0.1,[::1]",
        "Host names the site answers to; `up` adds its own address.",
    )
    trusted_origins: tuple[str, ...] = _variable(
        "TRUSTED_ORIGINS",
        Kind(_http_urls, "origins such as https://gaia.example, separated by commas"),
        "",
        "Further origins from which a browser may post and open sockets.",
    )
    https_only: bool = _variable(
        "HTTPS_ONLY",
        BOOLEAN,
        "false",
        "Redirects to HTTPS, secure cookies and HSTS behind a proxy that ends TLS and sets X-Forwarded-Proto.",
    )
    trusted_proxies: tuple[str, ...] = _variable(
        "TRUSTED_PROXIES",
        Kind(_networks, "addresses or networks such as 10.0.0.0/24, separated by commas"),
        "",
        "Proxies whose X-Forwarded-For names the client, for the limits on wrong passwords and keys.",
    )
    staff_second_factor: bool = _variable(
        "STAFF_SECOND_FACTOR",
        BOOLEAN,
        "false",
        "Staff without a second factor reach nothing but the page that sets one up.",
    )
    key_stale_limit_ms: int = _variable(
        "KEY_STALE_LIMIT",
        _duration("10s", "24h"),
        "10m",
        "While PostgreSQL is down, how long after its last check an API key is still accepted.",
    )
    host: str = _variable(
        "HOST",
        Kind(_matching(r"[A-Za-z0-9.:_-]{1,253}"), "an address or a host name"),
        "127.0.0.1",
        "Where `up` lets web listen.",
    )
    port: int = _variable("PORT", _whole_number(1, 65_535), "8000", "The port of web under `up`.")
    static_hashed: bool = _variable(
        "STATIC_HASHED",
        BOOLEAN,
        "false",
        "Serve what `collectstatic` gathered under hashed names, cached for ever; otherwise straight from the sources.",
    )
    log_level: str = _variable(
        "LOG_LEVEL",
        Kind(_matching("DEBUG|INFO|WARNING|ERROR"), "DEBUG, INFO, WARNING or ERROR"),
        "INFO",
        "The least important log line that is written.",
    )
    log_format: LogFormat = _variable("LOG_FORMAT", _one_of(LogFormat), "json", "How a log line looks.")
    metrics_addr: str | None = _variable(
        "METRICS_ADDR",
        ADDRESS,
        None,
        "Where this web process or worker answers /metrics and /healthz by itself, on a private network.",
    )
    otlp_endpoint: str | None = _variable(
        "OTEL_EXPORTER_OTLP_ENDPOINT",
        Kind(_url_with_scheme("http", "https"), "http://HOST:PORT or https://…"),
        None,
        "The OpenTelemetry collector to which web sends traces; without it there are none.",
    )

    # Servers
    database_url: str | None = _variable(
        "DATABASE_URL",
        DATABASE,
        None,
        "PostgreSQL 15 to 18; without it `up` starts an embedded one.",
        secret=True,
    )
    database_pool_max: int = _variable(
        "DATABASE_POOL_MAX", _whole_number(3, 200), "10", "Most pooled connections of one process."
    )
    database_prepare: bool = _variable(
        "DATABASE_PREPARE",
        BOOLEAN,
        "true",
        "Have PostgreSQL keep the plans of repeated queries. false behind a pooler that gives each transaction another"
        " connection and cannot keep them (PgBouncer before 1.21).",
    )
    redis_url: str | None = _variable(
        "REDIS_URL", BROKER, None, "Redis 6.2 to 8; without it `up` starts an embedded one.", secret=True
    )

    # `up`
    data_dir: Path = _variable(
        "GAIA_DATA_DIR", FOLDER, ".gaia", "Where `up` keeps all data of the embedded system."
    )
    nodes: int = _variable("NODES", _whole_number(1, 7), "1", "How many Raft nodes `up` runs.")
    web_processes: int = _variable(
        "WEB_PROCESSES", _whole_number(1, 4), "1", "How many web processes `up` runs at the one port."
    )
    demo: Demo = _variable("DEMO", _one_of(Demo), "1", "Demonstration data and load, data alone, or neither.")
    postgres_version: int = _variable("PG", _whole_number(15, 18), "18", "Which embedded PostgreSQL is run.")

    # The cluster
    cluster_enabled: bool = _variable(
        "CLUSTER_ENABLED",
        BOOLEAN,
        "false",
        "With peers; otherwise a single durable node, everything else the same.",
    )
    cluster_node_id: str = _variable(
        "CLUSTER_NODE_ID",
        Kind(_matching(r"[A-Za-z0-9._-]{1,64}"), "1 to 64 of A-Z a-z 0-9 . _ -"),
        "node-1",
        "The name of this node, the same for its whole life.",
    )
    cluster_bind_addr: str = _variable(
        "CLUSTER_BIND_ADDR", ADDRESS, "127.0.0.1:7400", "Where this node listens for its peers."
    )
    cluster_advertise_addr: str = _variable(
        "CLUSTER_ADVERTISE_ADDR",
        ADDRESS,
        None,
        "The address peers reach this node at; CLUSTER_BIND_ADDR where unset.",
    )
    cluster_http_addr: str = _variable(
        "CLUSTER_HTTP_ADDR",
        ADDRESS,
        "127.0.0.1:7500",
        "Where this node takes commands from web, on a private network.",
    )
    cluster_node_urls: tuple[str, ...] = _variable(
        "CLUSTER_NODE_URLS",
        Kind(_http_urls, "http://HOST:PORT of each node, separated by commas"),
        None,
        "Where web reaches the nodes; http://CLUSTER_HTTP_ADDR where unset.",
    )
    cluster_data_dir: Path = _variable(
        "CLUSTER_DATA_DIR",
        FOLDER,
        None,
        "This node's journal and snapshots; GAIA_DATA_DIR/nodes/ID where unset.",
    )
    cluster_discovery_type: DiscoveryType = _variable(
        "CLUSTER_DISCOVERY_TYPE", _one_of(DiscoveryType), "static", "How peers are found."
    )
    cluster_discovery_nodes: tuple[str, ...] = _variable(
        "CLUSTER_DISCOVERY_NODES",
        Kind(_peers, "[ID=]HOST:PORT of each member, separated by commas"),
        "",
        "The members (static), or the name and port whose addresses are the members (dns).",
    )
    cluster_bootstrap: bool = _variable(
        "CLUSTER_BOOTSTRAP",
        BOOLEAN,
        "true",
        "Whether this node, with an empty data folder, may begin a new cluster.",
    )
    cluster_secret: str | None = _variable(
        "CLUSTER_SECRET", SECRET, None, "Authenticates nodes to one another and web to nodes.", secret=True
    )
    raft_heartbeat_timeout_ms: int = _variable(
        "RAFT_HEARTBEAT_TIMEOUT",
        _duration("10ms", "10s"),
        "150ms",
        "Silence after which a follower may stand for election. A leader steps down after twice that.",
    )
    raft_election_timeout_ms: int = _variable(
        "RAFT_ELECTION_TIMEOUT",
        _duration("50ms", "60s"),
        "300ms",
        "Silence after which a follower stands for election at the latest.",
    )
    raft_snapshot_interval_ms: int = _variable(
        "RAFT_SNAPSHOT_INTERVAL",
        _duration("1s", "1d"),
        "120s",
        "How often a node with new entries takes a snapshot.",
    )
    raft_snapshot_retain: int = _variable(
        "RAFT_SNAPSHOT_RETAIN", _whole_number(1, 100), "2", "How many snapshots a node keeps."
    )

    # Sessions and tasks
    session_lease_timeout_ms: int = _variable(
        "SESSION_LEASE_TIMEOUT",
        _duration("1s", "1d"),
        "30s",
        "A session that is silent this long is offline, unless it chose another time.",
    )
    session_heartbeat_interval_ms: int = _variable(
        "SESSION_HEARTBEAT_INTERVAL",
        _duration("100ms", "1h"),
        "10s",
        "How often a session is asked to send a heartbeat.",
    )
    task_max_retries: int = _variable(
        "TASK_MAX_RETRIES", _whole_number(0, 100), "3", "Retries of a task that does not say otherwise."
    )
    task_claim_timeout_ms: int = _variable(
        "TASK_CLAIM_TIMEOUT",
        _duration("1s", "7d"),
        "10m",
        "A claim expires if it is not renewed for this long.",
    )
    coordination_kept_ms: int = _variable(
        "COORDINATION_KEPT",
        _duration("1d", "3650d"),
        "90d",
        "How long finished tasks, with attempts and results, sessions that left, and coordination events are kept.",
    )

    # Optional parts of usability
    usability_metrics_enabled: bool = _variable(
        "USABILITY_METRICS_ENABLED", BOOLEAN, "true", "Take metrics in. Off: the ingest calls do not exist."
    )
    frustration_detection_enabled: bool = _variable(
        "FRUSTRATION_DETECTION_ENABLED",
        BOOLEAN,
        "true",
        "Run the detectors. Off: metrics are stored and nothing more.",
    )
    teacher_dashboard_enabled: bool = _variable(
        "TEACHER_DASHBOARD_ENABLED", BOOLEAN, "true", "Serve the teachers' pages and sockets."
    )
    xapi_lrs_enabled: bool = _variable(
        "XAPI_LRS_ENABLED",
        BOOLEAN,
        "true",
        "Keep xAPI statements and serve them at /xapi/. Off: they become metrics and nothing of them is kept.",
    )
    xapi_kept_ms: int = _variable(
        "XAPI_KEPT",
        _duration("1d", "3650d"),
        "365d",
        "How long xAPI statements, documents and attachments are kept.",
    )

    def require(self, *names: str) -> None:
        """Raise SettingError if one of the named variables is not set. Servers call this at startup."""
        for declared in fields(self):
            variable = declared.metadata["variable"]
            if variable.name in names and getattr(self, declared.name) is None:
                message = f"{variable.name} is not set. {variable.purpose} Allowed: {variable.kind.allowed}."
                raise SettingError(message)


def variables() -> tuple[Variable, ...]:
    """Return all variables in declaration order. The table in the documentation is generated from this."""
    return tuple(declared.metadata["variable"] for declared in fields(Environment))


def load(folder: Path, *, after_up: bool = True) -> Environment:
    """Load this process's settings. `folder` contains manage.py and is the base for relative paths.

    `after_up=False` ignores the files written by `up`. `up` itself uses this to avoid the stale addresses of
    an earlier run. Raises SettingError.
    """
    # `up` sets dotenv's own switch for its children, which must restart even if the file is broken by then.
    if os.environ.get("PYTHON_DOTENV_DISABLED") != "1":
        _load_file(folder / ".env")
    clear_libpq_variables()
    data_dir = folder / (os.environ.get("GAIA_DATA_DIR") or ".gaia")
    left_by_up = _settings_from_up(data_dir) if after_up else {}
    values: dict[str, Any] = {}
    for declared in fields(Environment):
        variable = declared.metadata["variable"]
        text = os.environ.get(variable.name) or left_by_up.get(variable.name) or variable.default
        values[declared.name] = None if text is None else _parsed(variable, text)
    return _completed(Environment(**values), folder)


def clear_libpq_variables() -> None:
    """Remove PGPORT, PGSERVICE and similar variables from the environment, unless DATABASE_URL is set.

    They are meant for another server, and libpq would use them for whatever the embedded server's URL leaves
    unspecified.
    """
    if not os.environ.get("DATABASE_URL"):
        for name in [name for name in os.environ if re.fullmatch(r"PG[A-Z_]+", name)]:
            del os.environ[name]


def _load_file(path: Path) -> None:
    """Load a `.env` file, failing on a line that would be ignored: it might be the one that sets HTTPS_ONLY."""
    if not path.exists() or path.is_dir():  # a virtual environment is sometimes named .env
        return
    try:
        text = path.read_text(encoding="utf-8-sig")
    except UnicodeDecodeError:
        raise SettingError(f"{path} is not UTF-8.") from None  # the cause contains the file's secrets
    except OSError as error:
        raise SettingError(f"{path} cannot be read ({error.strerror}).") from error
    names = {declared.metadata["variable"].name for declared in fields(Environment)}
    bindings = list(parse_stream(io.StringIO(text)))
    # Beside the setting itself, a similar name is taken to be another program's.
    unset = names - {binding.key for binding in bindings}
    for binding in bindings:
        written, name = binding.original.string, binding.key or ""
        line = binding.original.line + written[: -len(written.lstrip())].count("\n")
        if binding.error or (name and binding.value is None):
            raise SettingError(f"{path}, line {line}: expected NAME=value, with its quotes closed.")
        if name not in names and name.upper() in names:
            raise SettingError(f"{path}, line {line}: expected {name.upper()} in capitals, found {name}.")
        if name not in names and (meant := _similar_name(name.upper(), unset)):
            _warn_once(f"{path}, line {line}: {name} is not a setting of GAIA. Did you mean {meant}?")
    load_dotenv(stream=io.StringIO(text))


_SIMILAR_LENGTH_MIN = 4  # a shorter name is one character away from too many others


def _similar_name(written: str, names: Collection[str]) -> str:
    """Return the name from which `written` differs by one added, dropped, changed or moved character, or ""."""

    def shortened(name: str) -> set[str]:
        return {name[:place] + name[place + 1 :] for place in range(len(name) + 1)}

    variants = shortened(written)
    similar = (name for name in names if len(name) >= _SIMILAR_LENGTH_MIN and variants & shortened(name))
    return min(similar, default="")


@cache
def _warn_once(message: str) -> None:
    """Write to standard error, because logging is not set up yet. `up` loads the settings twice."""
    sys.stderr.write(f"{message}\n")


def _parsed(variable: Variable, text: str) -> Any:
    try:
        return variable.kind.parse(text)
    except ValueError, KeyError:
        shown = f"a secret of {len(text)} characters" if variable.secret else repr(text)
        message = f"{variable.name} is {shown}. Allowed: {variable.kind.allowed}."
        raise SettingError(message) from None  # the cause quotes the value


def _completed(environment: Environment, folder: Path) -> Environment:
    """Fill in the defaults that depend on other settings, and check the constraints between settings."""
    data_dir = folder / environment.data_dir
    cluster_data_dir = environment.cluster_data_dir or data_dir / "nodes" / environment.cluster_node_id
    if environment.raft_election_timeout_ms < 2 * environment.raft_heartbeat_timeout_ms:
        message = (
            f"RAFT_ELECTION_TIMEOUT is {environment.raft_election_timeout_ms}ms. Allowed: at least twice "
            f"RAFT_HEARTBEAT_TIMEOUT ({environment.raft_heartbeat_timeout_ms}ms)."
        )
        raise SettingError(message)
    if environment.session_lease_timeout_ms < 2 * environment.session_heartbeat_interval_ms:
        message = (
            f"SESSION_LEASE_TIMEOUT is {environment.session_lease_timeout_ms}ms. Allowed: at least twice "
            f"SESSION_HEARTBEAT_INTERVAL ({environment.session_heartbeat_interval_ms}ms)."
        )
        raise SettingError(message)
    return replace(
        environment,
        data_dir=data_dir,
        cluster_data_dir=folder / cluster_data_dir,
        cluster_advertise_addr=environment.cluster_advertise_addr or environment.cluster_bind_addr,
        cluster_node_urls=environment.cluster_node_urls or (f"http://{environment.cluster_http_addr}",),
    )


def _settings_from_up(data_dir: Path) -> Mapping[str, str]:
    """Return the settings that `up` has saved for other processes of this checkout, if any."""
    secrets, run = _json_object(data_dir / "secrets.json"), _json_object(data_dir / "run.json")
    if is_copied(run, data_dir):
        run = {}
    found = {
        "SECRET_KEY": secrets.get("secret_key"),
        "CLUSTER_SECRET": secrets.get("cluster_secret"),
        "DATABASE_URL": run.get("database_url"),
        "REDIS_URL": run.get("redis_url"),
        "CLUSTER_NODE_URLS": ",".join(run.get("node_urls", ())),
    }
    return {name: text for name, text in found.items() if text}


def is_copied(run: Mapping[str, Any], data_dir: Path) -> bool:
    """Return whether `run.json` was copied from another folder, and so names that folder's servers and processes."""
    return run.get("folder") not in {None, str(data_dir.resolve())}


def _json_object(path: Path) -> dict[str, Any]:
    try:
        content = path.read_bytes()
    except FileNotFoundError, NotADirectoryError, PermissionError:
        return {}
    except OSError as error:
        message = (
            f"GAIA_DATA_DIR is {path.parent}, where nothing can be read ({error.strerror}: {path.name})."
        )
        raise SettingError(message) from error
    try:
        found = json.loads(content)
    except ValueError as error:
        message = f"{path} does not hold JSON ({error}). Remove it and start `manage.py up` again."
        raise SettingError(message) from error
    return found if isinstance(found, dict) else {}
