"""`manage.py up`: run the whole system on this machine, with no prior setup. `make run` calls it."""

from typing import Any

from django.conf import settings
from django.core.management.base import BaseCommand, CommandError, CommandParser

from gaia_site import env
from gaia_site.arguments import add_notes
from gaia_site.embedded.console import Console
from gaia_site.embedded.system import CannotRun, System

NOTES = """\
environment variables (docs/settings.md lists them all):
  HOST, PORT     where web listens (default: 127.0.0.1 and 8000)
  GAIA_DATA_DIR  where all data is kept (default: .gaia)
  NODES          number of Raft nodes, from 1 to 7 (default: 1)
  WEB_PROCESSES  number of web processes, from 1 to 4 (default: 1)
  DEMO           1 for demo data and simulated traffic, quiet for the data
                 only, 0 for neither (default: 1)
  DATABASE_URL   the PostgreSQL server (default: start an embedded one)
  REDIS_URL      the Redis server (default: start an embedded one)
"""


class Command(BaseCommand):
    """Starts PostgreSQL and Redis unless they are configured, then the nodes, web, worker and demo."""

    help = (
        "Run the whole system on this machine until Ctrl-C: PostgreSQL, Redis, the Raft nodes, web, a detection worker"
        " and the demo. This is what `make run` calls."
    )
    requires_system_checks: list[str] = []  # there is no database to check yet

    def add_arguments(self, parser: CommandParser) -> None:
        add_notes(parser, NOTES)

    def handle(self, *args: Any, **options: Any) -> None:
        try:
            environment = env.load(settings.BASE_DIR, after_up=False)
            System(environment, folder=settings.BASE_DIR, console=Console()).run()
        except (CannotRun, env.SettingError) as error:
            raise CommandError(str(error)) from error
