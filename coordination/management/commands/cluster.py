"""`manage.py cluster …`: operate the Raft cluster from a terminal. `--json` prints one JSON object per line."""

import argparse
import os
import signal
import sys
from collections.abc import Callable, Iterable
from dataclasses import asdict
from pathlib import Path
from typing import Any

import msgspec
from django.conf import settings
from django.core.management.base import BaseCommand, CommandError
from django.db import Error as DatabaseError

from coordination.errors import CoordinationError, NotAvailable, OutcomeUnknown
from coordination.log.client import ATTEMPT_TIMEOUT_S, NodeClient, node_client
from coordination.log.disk import DirectoryInUse, DiskFailed, DiskFull
from coordination.node.archive import (
    DAMAGED,
    MISSING,
    BackupDamaged,
    NotEmpty,
    inspected,
    packed,
    restore,
    save,
)
from coordination.node.membership import NotAMember, listed_ids
from coordination.services import (
    ClusterStatus,
    add_member,
    cluster_status,
    remove_member,
    take_over_database,
    take_snapshot,
    transfer_leadership,
)
from gaia_site.arguments import add_notes, not_empty

FILE_ERRORS = (BackupDamaged, NotEmpty, DirectoryInUse, DiskFull, DiskFailed, OSError)
LEADER_HINT = "\nOnly the leader can do this. Check that CLUSTER_NODE_URLS lists every member's HTTP address."

# For each subcommand: its summary in the list of commands, and the description in its own help.
HELP = {
    "status": (
        "show the cluster's leader, term and health",
        "Show the cluster's status as the leader reports it. If no leader responds, the most up-to-date node reports.",
    ),
    "members": (
        "list the members with their roles and lag",
        (
            "List the members with their roles and lag: the number of log entries by which each is behind the leader."
            " The lag is unknown (None) if no leader responds."
        ),
    ),
    "add": (
        "add a node to the cluster",
        (
            "Add a node to the cluster. It joins as a learner, and becomes a voter automatically once it has caught up."
            " Start it first, with an empty data directory and CLUSTER_BOOTSTRAP=false, and afterwards add it to"
            " CLUSTER_NODE_URLS. See docs/cluster.md."
        ),
    ),
    "remove": (
        "remove a member from the cluster",
        (
            "Remove a member from the cluster. If it is the leader, it hands over first. The request is rejected if the"
            " member is the last voter, or if too few of the remaining voters are reachable."
        ),
    ),
    "snapshot": (
        "take a snapshot on every reachable node",
        (
            "Make every reachable node take a snapshot now. Exits with 1 if any member does not confirm it, or if the"
            " nodes that respond do not all belong to one cluster."
        ),
    ),
    "transfer": ("transfer leadership to another member", "Transfer leadership to another member."),
    "backup": (
        "save the cluster's state to a file",
        (
            "Save the cluster's whole state to a new file. It comes from the most up-to-date node that responds. If"
            " `stale` in the output is not empty, it says why that state may be out of date."
        ),
    ),
    "restore": (
        "restore a backup into this node's empty data directory",
        "Restore a backup into this node's data directory, which must be empty.",
    ),
    "take-over": (
        "take the database over from another cluster",
        (
            "Give the database to the cluster at CLUSTER_NODE_URLS, which is fenced because another cluster has written"
            " there. Stop the other one first. The leader then rewrites the projection from its own state: tasks that"
            " it still holds run again, even if the other cluster has finished them. See docs/cluster.md."
        ),
    ),
    "inspect-journal": (
        "list the records in a node's journal",
        (
            "List the records in a node's journal. This changes nothing, and is safe while the node is running. Exits"
            " with 1 if the journal is damaged or part of it is missing, so that the node would refuse to start."
        ),
    ),
}
NOTES = """\
environment variables (see docs/settings.md):
  CLUSTER_NODE_URLS  the HTTP addresses of the nodes
  CLUSTER_SECRET     the secret shared with the nodes
  CLUSTER_DATA_DIR   this node's data directory, for restore and
                     inspect-journal

Run `manage.py cluster COMMAND --help` for the details of a command.
"""
RESTORE_NOTES = """\
A restore creates a new cluster, so it involves every node:
  1. Stop all nodes.
  2. Give every node CLUSTER_BOOTSTRAP=true and the same
     CLUSTER_DISCOVERY_NODES, listing all members.
  3. Run this command on every node, with the same FILE and --name. Check
     that each prints the same cluster_id.
  4. Start the nodes. Keep CLUSTER_BOOTSTRAP=true until you have run
     `manage.py cluster snapshot`, which records the membership.

Never restore just one member of several. To replace one lost disk, start that
node with an empty data directory instead. See docs/cluster.md.
"""


class Command(BaseCommand):
    """The `cluster` command. Each subcommand prints its result, or fails with the reason."""

    help = "Inspect and manage the coordination cluster: its Raft nodes, members and backups."
    requires_system_checks = ()

    def add_arguments(self, parser: argparse.ArgumentParser) -> None:
        """Declare the subcommands."""
        add_notes(parser, NOTES)
        about = "print JSON, one object per line"
        parser.add_argument("--json", action="store_true", help=about)
        # SUPPRESS, because a subcommand's default would override a `--json` given before the subcommand.
        json_flag = argparse.ArgumentParser(add_help=False, argument_default=argparse.SUPPRESS)
        json_flag.add_argument("--json", action="store_true", help=about)
        parts = parser.add_subparsers(title="commands", dest="part", required=True, metavar="COMMAND")

        def part(name: str) -> argparse.ArgumentParser:
            summary, description = HELP[name]
            return parts.add_parser(name, parents=[json_flag], help=summary, description=description)

        part("status")
        part("members")
        add = part("add")
        add.add_argument("node_id", metavar="NODE_ID", help="the new node's CLUSTER_NODE_ID")
        add.add_argument(
            "address", metavar="HOST:PORT", help="the address at which the other members reach it"
        )
        part("remove").add_argument("node_id", metavar="NODE_ID", help="the member to remove")
        part("snapshot")
        part("transfer").add_argument("node_id", metavar="NODE_ID", help="the voting member to make leader")
        part("backup").add_argument(
            "file", type=Path, metavar="FILE", help="the file to create; it must not exist"
        )
        restore_parser = part("restore")
        add_notes(restore_parser, RESTORE_NOTES)
        restore_parser.add_argument(
            "file", type=Path, metavar="FILE", help="a file written by `cluster backup`"
        )
        restore_parser.add_argument(
            "--name",
            type=not_empty,
            help="a name for this restore, from which the new cluster's id is derived; use the same name on every"
            " node, and a new one each time you restore the same file",
        )
        part("take-over")
        part("inspect-journal").add_argument(
            "data_dir",
            type=Path,
            nargs="?",
            metavar="DATA_DIR",
            help="a node's data directory (default: this node's)",
        )

    def handle(self, *args: Any, **options: Any) -> None:
        """Run the subcommand and print its results."""
        parts: dict[str, Callable[[dict[str, Any]], Iterable[dict[str, Any]]]] = {
            "status": _status,
            "members": _members,
            "add": _add,
            "remove": _remove,
            "snapshot": _snapshot,
            "transfer": _transfer,
            "backup": _backup,
            "restore": _restore,
            "take-over": _take_over,
            "inspect-journal": _inspect,
        }
        hint = LEADER_HINT if options["part"] in ("add", "remove", "transfer") else ""
        try:
            for result in parts[options["part"]](options):
                self._print(msgspec.json.encode(result).decode() if options["json"] else _as_text(result))
        except OutcomeUnknown as error:
            raise CommandError(f"it is not known whether this was done: {error}{hint}") from error
        except NotAvailable as error:
            raise CommandError(f"{error}{hint}") from error
        except (CoordinationError, DatabaseError, NotAMember, *FILE_ERRORS) as error:
            raise CommandError(str(error)) from error

    def _print(self, line: str) -> None:
        """Print one line. If the reader has gone, as with `| head`, exit quietly with the status of SIGPIPE."""
        try:
            self.stdout.write(line)
            self.stdout.flush()
        except BrokenPipeError:
            # Redirect the output, or flushing the buffer would fail again at exit.
            os.dup2(os.open(os.devnull, os.O_WRONLY), self.stdout.fileno())
            sys.exit(128 + signal.SIGPIPE)


def _as_text(result: dict[str, Any]) -> str:
    """Format a result as one line, leaving out a status's members, which have their own subcommand."""
    return "  ".join(f"{name}={value}" for name, value in result.items() if name != "members")


def _status(options: dict[str, Any]) -> list[dict[str, Any]]:
    return [asdict(cluster_status())]


def _members_of(status: ClusterStatus) -> list[dict[str, Any]]:
    """Return the members. Only a leader knows their lag, so otherwise give None: 0 would read as "caught up"."""
    unknown = {} if status.role == "leader" else {"match_index": None, "lag": None}
    return [asdict(member) | unknown for member in status.members]


def _members(options: dict[str, Any]) -> list[dict[str, Any]]:
    return _members_of(cluster_status())


def _add(options: dict[str, Any]) -> list[dict[str, Any]]:
    return _members_of(add_member(options["node_id"], options["address"]))


def _remove(options: dict[str, Any]) -> list[dict[str, Any]]:
    return _members_of(remove_member(options["node_id"]))


def _require_one_cluster(cluster_ids: set[str]) -> None:
    """Raise CommandError if there are several. Node ids do not show that, as they repeat from cluster to cluster."""
    if len(cluster_ids) > 1:
        raise CommandError(
            f"the nodes do not all belong to one cluster: their cluster ids are {sorted(cluster_ids)}. "
            "Check that CLUSTER_NODE_URLS lists only this cluster's members."
        )


def _snapshot(options: dict[str, Any]) -> Iterable[dict[str, Any]]:
    taken = take_snapshot()
    yield from taken
    status = cluster_status()
    # A node of an earlier release does not name its cluster, and one that has yet to join knows of none.
    _require_one_cluster({status.cluster_id, *(one.get("cluster_id") or status.cluster_id for one in taken)})
    silent = {member.id for member in status.members} - {snapshot["node_id"] for snapshot in taken}
    if silent:
        raise CommandError(
            f"the snapshot was not confirmed by {', '.join(sorted(silent))}. "
            "Check that every member is running and listed in CLUSTER_NODE_URLS."
        )


def _transfer(options: dict[str, Any]) -> list[dict[str, Any]]:
    return [{"leader": transfer_leadership(options["node_id"])}]


def _backup(options: dict[str, Any]) -> list[dict[str, Any]]:
    """Back up the most up-to-date node, since a node that was removed, wiped or cut off also responds."""
    statuses = node_client().statuses(ATTEMPT_TIMEOUT_S)
    seen = {url: status for url, status in statuses.items() if status["revision"]}
    if not seen:
        raise NotAvailable("nothing to back up: no node that holds any state responded")
    _require_one_cluster({status["cluster_id"] for status in seen.values()})
    best = max(seen, key=lambda url: (seen[url]["revision"], not seen[url]["stale"]))
    content = packed(NodeClient([best], settings.GAIA.cluster_secret).state())
    path: Path = options["file"]
    save(content, path)
    source = {name: seen[best][name] for name in ("node_id", "stale")}
    return [{"file": str(path), "size_bytes": len(content), **source}]


def _restore(options: dict[str, Any]) -> list[dict[str, Any]]:
    if not settings.GAIA.cluster_bootstrap:
        raise CommandError(
            "a restore creates a new cluster, which CLUSTER_BOOTSTRAP=false forbids. Give every node "
            "CLUSTER_BOOTSTRAP=true and the same CLUSTER_DISCOVERY_NODES, listing all members. If the other nodes "
            "are still running, do not restore: start this node with an empty data directory"
        )
    data_dir = settings.GAIA.cluster_data_dir
    name = options["name"] or ""
    member_ids = listed_ids(settings.GAIA)
    restored, cluster_id = restore(
        options["file"].read_bytes(), data_dir, settings.GAIA.cluster_node_id, name, member_ids
    )
    return [
        {
            "data_dir": str(data_dir),
            "cluster_id": cluster_id,
            "revision": restored.revision,
            "sessions": len(restored.sessions),
            "tasks": len(restored.tasks),
            "locks": len(restored.locks),
        }
    ]


def _take_over(options: dict[str, Any]) -> list[dict[str, Any]]:
    return [{"reserved_for": take_over_database()}]


def _inspect(options: dict[str, Any]) -> Iterable[dict[str, Any]]:
    data_dir: Path = options["data_dir"] or settings.GAIA.cluster_data_dir
    if not data_dir.is_dir():
        raise CommandError(f"there is no folder {data_dir}")
    if not any(data_dir.glob("journal-*")):
        raise CommandError(f"there is no journal in {data_dir}: name a node's CLUSTER_DATA_DIR")
    kinds = set()
    for line in inspected(data_dir):
        kinds.add(line.kind)
        yield asdict(line)
    if kinds & {DAMAGED, MISSING}:
        raise CommandError(f"the journal in {data_dir} is damaged: the node will refuse to start")
