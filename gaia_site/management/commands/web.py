"""`manage.py web`: the web process, with HTTP and WebSockets at one address."""

import socket
import sys
from argparse import ArgumentParser
from typing import Any

import uvloop
from django.conf import settings
from django.core.management.base import BaseCommand, CommandError
from twisted.internet import asyncioreactor, task

from gaia_site import monitor
from gaia_site.arguments import not_empty
from gaia_site.runtime import raise_open_file_limit

SWITCH_S = 0.0005
"""The interpreter's thread switch interval: how long the event loop waits for the GIL after each poll.

With Python's default of 5 ms and a few threads querying the database, this wait was most of a hot call's
latency.
"""

BEAT_S = 5.0


class Command(BaseCommand):
    """Serves until SIGTERM, then finishes the open requests and exits."""

    help = "Run a web process, which serves the API, the pages and the WebSockets, until SIGTERM."
    requires_system_checks = ()

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Add the options that say where to listen."""
        parser.add_argument(
            "--host",
            type=not_empty,
            default=settings.GAIA.host,
            help="the address to listen on (default: $HOST, or else 127.0.0.1)",
        )
        parser.add_argument(
            "--port",
            default=settings.GAIA.port,
            type=int,
            help="the port to listen on (default: $PORT, or else 8000)",
        )
        parser.add_argument(
            "--fd",
            type=int,
            help="use the listening socket with this file descriptor, instead of --host and --port",
        )

    def handle(self, *args: Any, **options: Any) -> None:
        """Start the server and run until it is stopped."""
        sys.setswitchinterval(SWITCH_S)
        raise_open_file_limit()
        # Install the reactor first: the imports below would otherwise make Twisted choose its own.
        asyncioreactor.install(uvloop.new_event_loop())
        from gaia_site.asgi import application, ending  # noqa: PLC0415
        from gaia_site.web.server import WebServer  # noqa: PLC0415

        listener = _listener(options["host"], options["port"], options["fd"])
        watchdog = monitor.Watchdog("web")
        task.LoopingCall(watchdog.beat).start(BEAT_S)
        monitor.serve(settings.GAIA.metrics_addr, watchdog)
        WebServer(application, listener, ending).run()


def _listener(host: str, port: int, descriptor: int | None) -> socket.socket:
    try:
        if descriptor is not None:
            return socket.socket(fileno=descriptor)
        if ":" in host:  # dual stack, so that `::` means every address, as it does for `up`
            return socket.create_server((host, port), family=socket.AF_INET6, dualstack_ipv6=True)
        return socket.create_server((host, port))
    except (OSError, OverflowError, ValueError) as error:
        where = f"--host {host} --port {port}" if descriptor is None else f"--fd {descriptor}"
        raise CommandError(f"cannot listen at {where}: {error}") from error
