"""Structured logging and Prometheus metrics for all processes."""

import logging
import time
from collections.abc import Generator
from contextlib import contextmanager
from contextvars import ContextVar
from http.client import responses
from typing import Any

import structlog
from prometheus_client import CONTENT_TYPE_LATEST, REGISTRY, Counter, Gauge, Histogram, generate_latest
from psycopg_pool import PoolTimeout
from redis import RedisError

from gaia_site.database.watched import LoggedOutage
from gaia_site.env import LogFormat

REPEAT_WARNING_S = 60.0

REQUESTS = Counter("gaia_http_requests_total", "Answered HTTP requests", ["method", "status"])
REQUEST_SECONDS = Histogram(
    "gaia_http_request_seconds",
    "Time from the first byte of a request to the last of its answer",
    ["method"],
    buckets=(0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 10, 60),
)
REQUESTS_OPEN = Gauge("gaia_http_requests_open", "HTTP requests being answered")
REQUESTS_WAITING = Gauge("gaia_http_requests_waiting", "HTTP requests that wait for a seat", ["area"])
REQUESTS_SHED = Counter("gaia_http_requests_shed_total", "HTTP requests that found no seat", ["area"])
CLOCK = Gauge("gaia_clock_seconds", "The Unix time by the clock of this process")
CLOCK.set_function(time.time)


def exposition() -> tuple[bytes, str]:
    """Return this process's metrics in Prometheus' text format, and the content type."""
    return generate_latest(REGISTRY), CONTENT_TYPE_LATEST


@contextmanager
def timed(histogram: Histogram) -> Generator[None]:
    """Record the duration of the block in `histogram`, in seconds."""
    began = time.perf_counter()
    try:
        yield
    finally:
        histogram.observe(time.perf_counter() - began)


OF_REQUEST: ContextVar[dict[str, str]] = ContextVar("of_request")
"""Fields added to every log line of a request. Cleared at its end, as a task it started may go on to serve others."""


def _add_request_id(_logger: object, _level: str, line: structlog.typing.EventDict) -> dict[str, Any]:
    return {**line, **OF_REQUEST.get({})}


_SHARED: list[structlog.typing.Processor] = [
    _add_request_id,
    structlog.stdlib.add_log_level,
    structlog.stdlib.add_logger_name,
    structlog.stdlib.ExtraAdder(),
    structlog.processors.TimeStamper(fmt="iso", utc=True),
]


# Prefixes of Django's CSRF failure reasons. They stay in the log, because nothing else distinguishes a wrong
# TRUSTED_ORIGINS from a page that was left open too long.
_CSRF_REASONS = ("Origin checking failed", "Referer checking failed", "CSRF cookie", "CSRF token")


class RedactRequestFilter(logging.Filter):
    """A filter that removes client-supplied text (path, query, host, origin) from Django's own log records.

    A URL may contain a pseudonym, a beacon's API key or worse. The route tells an operator just as much.
    """

    def filter(self, record: logging.LogRecord) -> bool:
        """Redact the record. Drop only a 5xx without an exception, which `Drain` already logs."""
        if record.name.startswith("django.security"):
            # Both the message and the end of the traceback quote the rejected input.
            message = record.getMessage().removeprefix("Forbidden (")
            reason = next((f": {prefix}" for prefix in _CSRF_REASONS if message.startswith(prefix)), "")
            record.msg, record.args, record.exc_info = record.name.rpartition(".")[2] + reason, (), None
        elif record.name == "django.request":
            error = record.exc_info[1] if record.exc_info else None
            if record.levelno >= logging.ERROR and error is None:
                return False
            match = getattr(getattr(record, "request", None), "resolver_match", None)
            message = responses.get(getattr(record, "status_code", 0), "request")
            record.msg, record.args = "%s: %s", (message, match.route if match else "no such address")
            cause = error.__cause__ if error else None
            if isinstance(cause, PoolTimeout):
                record.reason = str(cause)
            if record.levelno < logging.ERROR or isinstance(cause, LoggedOutage | PoolTimeout):
                record.exc_info = None  # not a bug of ours, so the traceback would not help
        record.__dict__.pop("request", None)
        return True


class RetryLog:
    """The warnings of a loop that retries. A new reason is logged at once, and then only once a minute."""

    def __init__(self, log: logging.Logger, event: str) -> None:
        self._log = log
        self._event = event
        self._logged: list[dict[str, str]] = []
        self._forget_at_s = float("-inf")

    def warn(self, **fields: str) -> None:
        """Log the event with these fields, unless it has lately been logged with them."""
        if (now_s := time.monotonic()) >= self._forget_at_s:
            self._logged, self._forget_at_s = [], now_s + REPEAT_WARNING_S
        if fields not in self._logged:
            self._logged.append(fields)
            self._log.warning(self._event, extra=fields)


class BrokerOutageFilter(logging.Filter):
    """A filter that reduces channels_redis's traceback per second during a Redis outage to a warning per minute."""

    _quiet_until_s = float("-inf")

    def filter(self, record: logging.LogRecord) -> bool:
        """Suppress Redis and socket errors, and pass all other records unchanged."""
        error = record.exc_info[1] if record.exc_info else None
        if not isinstance(error, RedisError | OSError):
            return True
        if (now_s := time.monotonic()) >= self._quiet_until_s:
            self._quiet_until_s = now_s + REPEAT_WARNING_S
            logging.getLogger("gaia.push").warning("hints_not_heard", extra={"error": type(error).__name__})
        return False


def logging_config(*, level: str, log_format: LogFormat) -> dict[str, Any]:
    """Return the `logging` configuration of every process: one line per event, with fields, on stderr."""
    if log_format is LogFormat.JSON:
        rendering = [structlog.processors.format_exc_info, structlog.processors.JSONRenderer()]
    else:
        # Use plain tracebacks. Rich ones take seconds to render and show all locals, including keys and
        # bodies.
        rendering = [
            structlog.dev.ConsoleRenderer(
                colors=False, pad_event_to=28, exception_formatter=structlog.dev.plain_traceback
            )
        ]
    return {
        "version": 1,
        "disable_existing_loggers": False,
        "formatters": {
            "structured": {
                "()": structlog.stdlib.ProcessorFormatter,
                "foreign_pre_chain": _SHARED,
                "processors": [structlog.stdlib.ProcessorFormatter.remove_processors_meta, *rendering],
            }
        },
        "filters": {
            "without_address": {"()": RedactRequestFilter},
            "broker_away": {"()": BrokerOutageFilter},
        },
        "handlers": {
            "stderr": {
                "class": "logging.StreamHandler",
                "formatter": "structured",
                "filters": ["without_address"],
            }
        },
        "root": {"handlers": ["stderr"], "level": level},
        "loggers": {
            "django.server": {"handlers": [], "propagate": True},
            "django.channels.server": {"level": "WARNING"},
            "channels_redis.pubsub": {"filters": ["broker_away"]},
            "daphne": {"level": "WARNING"},
            "uvicorn": {"level": "ERROR"},  # it warns of malformed requests, which are the client's problem
            "axes": {"level": "WARNING"},
            "mcp": {"level": "ERROR"},  # lower levels log rejections along with the caller's input
        },
    }


structlog.configure(
    processors=[*_SHARED[:3], _SHARED[4], structlog.stdlib.ProcessorFormatter.wrap_for_formatter],
    logger_factory=structlog.stdlib.LoggerFactory(),
    wrapper_class=structlog.stdlib.BoundLogger,
    cache_logger_on_first_use=True,
)
