"""`manage.py demo_setup`: create the demo's users, classes and keys, and write demo.json and demo.env."""

from typing import Any

from django.conf import settings
from django.core.management.base import BaseCommand, CommandError, CommandParser

from gaia_site.demo import setting
from gaia_site.embedded.data_folder import DataFolder


class Command(BaseCommand):
    """Creates only what is missing, so running it twice changes nothing."""

    help = (
        "Create the demo's users, classes and API keys, and write their details to demo.json and demo.env in"
        " GAIA_DATA_DIR. Safe to run again: only what is missing is created."
    )
    requires_system_checks: list[str] = []

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument(
            "--url",
            help="the site's address (default: that of the system started by `up`, or else http://127.0.0.1:PORT)",
        )

    def handle(self, *args: Any, **options: Any) -> None:
        folder = DataFolder(settings.GAIA.data_dir)
        folder.make()
        url = options["url"] or folder.read("run.json").get("url", f"http://127.0.0.1:{settings.GAIA.port}")
        try:
            content = setting.prepare(folder.read("demo.json"), url=url)
        except setting.UsernamesTaken as error:
            raise CommandError(str(error)) from error
        folder.write("demo.json", content)
        folder.write_text("demo.env", setting.as_shell_variables(content))
