"""`manage.py demo`: run the demo's traffic until stopped. Needs `demo_setup` first; `up` runs both."""

import os
import threading
from typing import Any
from uuid import UUID

from django.conf import settings
from django.contrib.auth.models import User
from django.core.management.base import BaseCommand, CommandError
from django.db import Error as DatabaseError
from django.db import connection
from django.utils import timezone

from gaia_site.demo import load, past
from gaia_site.embedded.console import Console
from gaia_site.embedded.data_folder import DataFolder
from gaia_site.embedded.supervisor import PartFailed, Supervisor

LAST_RUN = "demo-run.json"
ROUTINE = tuple(f"gaia-agent: {event} " for event in ("registered", "claimed", "completed", "goodbye"))


class _WithoutRoutine(Console):
    """A console that hides the agents' routine events, which the admin shows anyway.

    At a hundred lines a minute, they would scroll the demo's logins off the screen.
    """

    def write(self, source: str, line: str) -> None:
        if not line.startswith(ROUTINE):
            super().write(source, line)


class Command(BaseCommand):
    """Runs eight agents on small tasks in this checkout, and a simulated class, through the public API."""

    help = (
        "Run the demo's agents and simulated class against the running site, until Ctrl-C. Run `manage.py demo_setup`"
        " first. By default, `manage.py up` runs both for you."
    )
    requires_system_checks: list[str] = []

    def handle(self, *args: Any, **options: Any) -> None:
        folder = DataFolder(settings.GAIA.data_dir)
        folder.make()
        content = folder.read("demo.json")
        if not content:
            raise CommandError("There is no demo.json. Run `manage.py demo_setup` first.")
        environment = {
            "PATH": os.defpath,
            "PYTHONUNBUFFERED": "1",
            "GAIA_STATE_DIR": str(folder.path / "agents"),
        }
        supervisor = Supervisor(_WithoutRoutine(), lambda: None)
        supervisor.listen_to_signals()
        threading.Thread(target=_fill_in_the_past, args=(content,), name="gaia-past", daemon=True).start()
        try:
            load.run(content, supervisor, environment, ended_ms=folder.read(LAST_RUN).get("ended_ms", 0))
        except PartFailed as error:
            raise CommandError(str(error)) from error
        finally:
            supervisor.ask_to_stop()
            supervisor.stop(("agent",))
            folder.write(LAST_RUN, {"ended_ms": load.wall_clock_ms()})


def _fill_in_the_past(content: dict[str, Any]) -> None:
    """Simulate the past lessons in the background. The next start finishes whatever is left undone."""
    try:
        teacher = User.objects.get(username=content["logins"]["teacher"]["username"])
        past.fill_in(UUID(content["classroom_id"]), teacher, now=timezone.now())
    except DatabaseError as error:
        load.log.warning("demo_past_incomplete", reason=type(error).__name__)
    finally:
        connection.close()
