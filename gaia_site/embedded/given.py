"""A start-up check that the external servers named by DATABASE_URL and REDIS_URL are usable."""

import psycopg
import redis

from gaia_site import broker
from gaia_site.env import SettingError

PROBE_TIMEOUT_S = 5


def check_reachable(database_url: str | None, redis_url: str | None) -> None:
    """Connect to each URL that is set. Raises SettingError if its server is unreachable or rejects us."""
    if database_url:
        try:
            psycopg.connect(database_url, connect_timeout=PROBE_TIMEOUT_S).close()
        except psycopg.Error as error:
            raise _not_reached("DATABASE_URL", "PostgreSQL", error) from error
    if redis_url:
        try:
            with redis.Redis.from_url(
                redis_url, socket_timeout=PROBE_TIMEOUT_S, socket_connect_timeout=PROBE_TIMEOUT_S
            ) as client:
                broker.check_writable(client)
        except (redis.RedisError, ValueError) as error:  # a malformed host name raises ValueError
            raise _not_reached("REDIS_URL", "Redis", error) from error


def _not_reached(name: str, server: str, error: Exception) -> SettingError:
    reason = str(error).strip().partition("\n")[0].rstrip(".")
    return SettingError(
        f"{name} names a {server} that cannot be used ({reason}). "
        f"Start the server or correct the address, or unset {name} to have `up` start its own."
    )
