"""`manage.py prepare`: set up the database, in one process, before `up` starts the site."""

from typing import Any

from django.core.management import call_command
from django.core.management.base import BaseCommand, CommandParser
from django.utils import timezone

from usability.storage.partitions import ensure_partitions


class Command(BaseCommand):
    """Creates only what is missing, so running it twice changes nothing."""

    help = (
        "Prepare the database: apply the migrations and create the daily partitions for metrics. Safe to run again."
        " `manage.py up` runs this for you."
    )
    requires_system_checks: list[str] = []

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument(
            "--demo-url", default="", metavar="URL", help="also run demo_setup, for a site at this address"
        )

    def handle(self, *args: Any, **options: Any) -> None:
        call_command("migrate", interactive=False, verbosity=0)
        # After a long shutdown, the partitions that the worker created in advance have run out, and metrics
        # may arrive before it creates new ones.
        ensure_partitions(timezone.now().date())
        if options["demo_url"]:
            call_command("demo_setup", url=options["demo_url"])
