"""`manage.py raft_node`: one node of the coordination cluster, configured by the environment."""

import sys
from typing import Any

from django.conf import settings
from django.core.management.base import BaseCommand, CommandError

from coordination.errors import NotAvailable
from coordination.log.disk import DirectoryInUse, DirectoryUnusable
from coordination.log.identity import WrongIdentity
from coordination.log.journal import JournalDamaged
from coordination.log.transport import CannotListen
from coordination.node.membership import NotAMember
from coordination.node.runner import run_node
from gaia_site.runtime import raise_open_file_limit, tune_gc

SWITCH_S = 0.0005
"""The GIL switch interval: how long the event loop and the member's thread can keep each other waiting.

Python's default of 5 ms is longer than a whole claim takes.
"""


class Command(BaseCommand):
    """The `raft_node` command. It runs until SIGTERM, and exits non-zero if a component fails."""

    help = (
        "Run one Raft node of the coordination cluster until SIGTERM. The node replicates the log and applies it to"
        " the state machine; the leader also projects the state into PostgreSQL. Configure it with the CLUSTER_* and"
        " RAFT_* environment variables (see docs/settings.md)."
    )
    requires_system_checks = ()

    def handle(self, *args: Any, **options: Any) -> None:
        """Run the node."""
        sys.setswitchinterval(SWITCH_S)
        raise_open_file_limit()
        tune_gc()
        try:
            code = run_node(settings.GAIA)
        except (
            NotAMember,
            NotAvailable,
            WrongIdentity,
            JournalDamaged,
            DirectoryInUse,
            CannotListen,
        ) as error:
            raise CommandError(str(error)) from error
        except DirectoryUnusable as error:
            raise CommandError(
                f"{error}: CLUSTER_DATA_DIR, or without it GAIA_DATA_DIR, must be a folder that this account may write"
            ) from error
        sys.exit(code)
