"""`manage.py web`: the web process, with HTTP and WebSockets at one address."""

from __future__ import annotations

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
from gaia_site.runtime import allow_all_files

SWITCH_S = 0.0005
"""How long the event loop waits for a thread that computes, after each look at its sockets. Python's own 5 ms, for each of
a few threads that ask the database, are what hot calls took most of their time with."""

BEAT_S = 5.0


class Command(BaseCommand):
    """Serves until SIGTERM, then answers what is open and ends."""

    help = "Run a web process, which serves the API, the pages and the WebSockets, until SIGTERM."
    requires_system_checks = ()

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Where to listen."""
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
        """Serve."""
        sys.setswitchinterval(SWITCH_S)
        allow_all_files()
        # Twisted takes the loop it finds when it is first imported, which the next imports do.
        asyncioreactor.install(uvloop.new_event_loop())
        from gaia_site.asgi import application, ending  # noqa: PLC0415
        from gaia_site.web_server import WebServer  # noqa: PLC0415

        listener = _listener(options["host"], options["port"], options["fd"])
        pulse = monitor.Pulse("web")
        task.LoopingCall(pulse.beat).start(BEAT_S)
        monitor.serve(settings.GAIA.metrics_addr, pulse)
        WebServer(application, listener, ending).run()


def _listener(host: str, port: int, descriptor: int | None) -> socket.socket:
    try:
        if descriptor is not None:
            return socket.socket(fileno=descriptor)
        if ":" in host:  # `::` is every address, as for `up`
            return socket.create_server((host, port), family=socket.AF_INET6, dualstack_ipv6=True)
        return socket.create_server((host, port))
    except (OSError, OverflowError, ValueError) as error:
        where = f"--host {host} --port {port}" if descriptor is None else f"--fd {descriptor}"
        raise CommandError(f"cannot listen at {where}: {error}") from error
