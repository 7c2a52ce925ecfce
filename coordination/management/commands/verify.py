"""`manage.py verify`: run traffic and faults against a throw-away cluster, and check every response."""

import argparse
import asyncio
import random
import signal
import sys
from collections.abc import Awaitable
from pathlib import Path
from textwrap import fill
from typing import Any, NoReturn

from django.conf import settings
from django.core.management.base import BaseCommand, CommandError

from coordination.verify import run, verdict
from coordination.verify.api import Refused
from coordination.verify.cluster import THIS_VERSION, NotStarted, Version
from coordination.verify.faults import KINDS
from coordination.verify.history import HistoryDamaged
from coordination.verify.network import NetworkFailed, enter_namespaces
from gaia_site.arguments import HELP_COLUMNS, add_notes, api_key, site_url
from gaia_site.embedded.binaries import EmbeddedServerError
from gaia_site.embedded.console import Console

NODES_MAX = 9
MINUTES_MAX = 4 * 60.0
"""The clients' think time allows under 300 calls a second, so a run of this length fits `history.LINES_MAX`."""

NOTES = f"""\
kinds of fault:
{fill(", ".join(KINDS), HELP_COLUMNS, initial_indent="  ", subsequent_indent="  ", break_on_hyphens=False)}

exit status:
  0    every check passed (the verdict is HELD)
  1    a check failed (the verdict is BROKEN), or the test could not be run
  2    incorrect usage
  130  interrupted, without a verdict
  143  ended by SIGTERM, without a verdict

Each run is recorded in GAIA_DATA_DIR/verify/RUN/. docs/verify.md describes
the faults and the checks.
"""


class Command(BaseCommand):
    """The `verify` command. It exits with 0 only if every check passes."""

    help = (
        "Test the cluster's guarantees: start a throw-away system, send traffic through its API, inject faults, and"
        " check every response. With --against, check a running system instead, without faults."
    )
    requires_system_checks = ()

    def add_arguments(self, parser: argparse.ArgumentParser) -> None:
        """Declare the options."""
        add_notes(parser, NOTES)
        parser.add_argument(
            "--nodes",
            type=int,
            default=3,
            metavar="N",
            help=f"number of nodes in the throw-away cluster, from 1 to {NODES_MAX} (default: 3)",
        )
        parser.add_argument(
            "--minutes",
            type=float,
            default=1.0,
            help="how long the traffic lasts, not counting start-up and the final checks; at most"
            f" {MINUTES_MAX:.0f} (default: 1)",
        )
        parser.add_argument(
            "--seed", type=int, help="seed for the traffic and the faults, to repeat a run (default: random)"
        )
        parser.add_argument(
            "--faults",
            default=",".join(KINDS),
            metavar="KIND,...",
            help="kinds of fault to inject, separated by commas, or '' for none (default: all, as listed below)",
        )
        parser.add_argument(
            "--network",
            choices=("auto", "namespaces", "proxies"),
            default="auto",
            help="how to partition the network: with network namespaces (needs root and iproute2) or with local"
            " proxies (default: auto, which uses namespaces where permitted)",
        )
        parser.add_argument(
            "--upgrade-from",
            metavar="CHECKOUT",
            type=Path,
            help="rehearse an upgrade: start on the version in this directory, which needs its own .venv, and"
            " upgrade to this version under traffic",
        )
        parser.add_argument(
            "--keep",
            action="store_true",
            help="keep the throw-away system's data even if every check passes (default: only if one fails)",
        )
        parser.add_argument(
            "--against",
            metavar="URL",
            type=site_url,
            help="check the running system at this address; injects no faults, and uses only its own sessions, tasks"
            " and locks; needs --key",
        )
        parser.add_argument("--key", type=api_key, help="an API key with the scope agent, for --against")
        parser.add_argument(
            "--check",
            metavar="FOLDER",
            type=Path,
            help="check the record of an earlier run again, without starting a new run",
        )
        parser.add_argument("--json", action="store_true", help="print only the verdict, as one JSON object")

    def handle(self, *args: Any, **options: Any) -> None:
        """Run the test, print the verdict, and exit with its status."""
        try:
            found = self._run_verification(options)
        except (NotStarted, NetworkFailed, EmbeddedServerError, Refused, HistoryDamaged, OSError) as error:
            raise CommandError(str(error)) from error
        except KeyboardInterrupt:
            _exit_on(signal.SIGINT, "interrupted: no verdict")
        except asyncio.CancelledError:
            _exit_on(signal.SIGTERM, "terminated: no verdict")
        self.stdout.write(verdict.as_json(found) if options["json"] else verdict.as_text(found))
        sys.exit(0 if found.held else 1)

    def _run_verification(self, options: dict[str, Any]) -> verdict.Verdict:
        if options["check"] is not None:
            return run.recheck(options["check"])
        run_options = self._options(options)
        if options["against"]:
            if not options["key"]:
                raise CommandError("--against needs --key: an API key with the scope agent")
            checking = run.on_running_system(
                options["against"], options["key"], run_options, self._progress_printer(options)
            )
            return asyncio.run(_cancelled_by_sigterm(checking))
        return asyncio.run(run.on_ephemeral_system(run_options, self._progress_printer(options)))

    def _progress_printer(self, options: dict[str, Any]) -> run.ProgressCallback:
        return _say_nothing if options["json"] else Console().print_line

    def _options(self, options: dict[str, Any]) -> run.Options:
        nodes, minutes = options["nodes"], options["minutes"]
        if not 1 <= nodes <= NODES_MAX:
            raise CommandError(f"--nodes must be from 1 to {NODES_MAX}, not {nodes}")
        if not 0 < minutes <= MINUTES_MAX:
            raise CommandError(f"--minutes must be above 0 and at most {MINUTES_MAX:.0f}, not {minutes}")
        kinds = tuple(kind for kind in options["faults"].split(",") if kind)
        unknown = sorted(set(kinds) - set(KINDS))
        if unknown:
            raise CommandError(f"--faults: {', '.join(unknown)} is not one of {', '.join(KINDS)}")
        if options["upgrade_from"] and options["against"]:
            raise CommandError("--upgrade-from needs a throw-away system: leave --against out")
        version = _version_in(options["upgrade_from"]) if options["upgrade_from"] else THIS_VERSION
        seed = options["seed"] if options["seed"] is not None else random.randrange(1_000_000)
        is_inside = not options["against"] and options["network"] != "proxies" and enter_namespaces()
        if options["network"] == "namespaces" and not is_inside:
            raise CommandError(
                "--network namespaces: this account may not create network namespaces, or iproute2 is missing"
            )
        return run.Options(
            base=Path(settings.GAIA.data_dir) / "verify",
            postgres_version=settings.GAIA.postgres_version,
            seed=seed,
            seconds=minutes * 60.0,
            nodes=nodes,
            in_namespaces=is_inside,
            kinds=kinds,
            version=version,
            keep=options["keep"],
        )


async def _cancelled_by_sigterm(checking: Awaitable[verdict.Verdict]) -> verdict.Verdict:
    """Await `checking`, and cancel it on SIGTERM, as asyncio does on Ctrl-C.

    A second SIGTERM does not cut the clean-up short, because `timeout` signals both the process and its group.
    """
    task = asyncio.current_task()
    assert task is not None, "a coroutine runs in a task"
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, lambda: task.cancelling() or task.cancel())
    return await checking


def _exit_on(received: signal.Signals, message: str) -> NoReturn:
    """Exit with the signal's status, even if the same signal has ended the `tee` that would show `message`."""
    Console(sys.stderr).print_line(message)
    sys.exit(128 + received)


def _version_in(checkout: Path) -> Version:
    checkout = checkout.resolve()
    python = checkout / ".venv" / "bin" / "python"
    if not python.exists() or not (checkout / "manage.py").exists():
        raise CommandError(
            f"--upgrade-from: {checkout} is not a checkout of GAIA in which `make venv` has been run"
        )
    return Version(str(checkout), str(python))


def _say_nothing(line: str) -> None:
    """Discard a progress line, for when only the verdict is wanted."""
