"""`manage.py cluster …`: operating the consensus from a terminal. `--json` prints one JSON object a line."""

import argparse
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
from coordination.services import (
    ClusterStatus,
    add_member,
    cluster_status,
    remove_member,
    take_snapshot,
    transfer_leadership,
)
from gaia_site.arguments import not_empty

OF_FILES = (BackupDamaged, NotEmpty, DirectoryInUse, DiskFull, DiskFailed, OSError)


class Command(BaseCommand):
    """One subcommand a task; each prints what it found or did, or fails with the reason."""

    help = "Look at the coordination cluster and operate it."
    requires_system_checks = ()

    def add_arguments(self, parser: argparse.ArgumentParser) -> None:
        """Declare the subcommands."""
        about = "print JSON, one object a line"
        parser.add_argument("--json", action="store_true", help=about)
        # A subcommand's default would take back what was said before it.
        json_flag = argparse.ArgumentParser(add_help=False, argument_default=argparse.SUPPRESS)
        json_flag.add_argument("--json", action="store_true", help=about)
        parts = parser.add_subparsers(dest="part", required=True)
        parts.add_parser("status", parents=[json_flag], help="what the leader believes")
        parts.add_parser("members", parents=[json_flag], help="each member, its role and lag")
        add = parts.add_parser("add", parents=[json_flag], help="take a member in; it learns before it votes")
        add.add_argument("node_id")
        add.add_argument("address", help="HOST:PORT at which it listens for the other members")
        remove = parts.add_parser("remove", parents=[json_flag], help="send a member away")
        remove.add_argument("node_id")
        parts.add_parser("snapshot", parents=[json_flag], help="each node that answers takes a snapshot")
        transfer = parts.add_parser("transfer", parents=[json_flag], help="hand leadership to a member")
        transfer.add_argument("node_id")
        backup = parts.add_parser("backup", parents=[json_flag], help="write the whole state to a file")
        backup.add_argument("file", type=Path)
        back = parts.add_parser(
            "restore", parents=[json_flag], help="fill this node's empty data directory from a backup"
        )
        back.add_argument("file", type=Path)
        back.add_argument(
            "--name",
            type=not_empty,
            help="the same on every node, and a new one each time this file is restored",
        )
        inspect = parts.add_parser("inspect-journal", parents=[json_flag], help="list a journal's records")
        inspect.add_argument("data_dir", type=Path, nargs="?")

    def handle(self, *args: Any, **options: Any) -> None:
        """Do it."""
        parts: dict[str, Callable[[dict[str, Any]], Iterable[dict[str, Any]]]] = {
            "status": _status,
            "members": _members,
            "add": _add,
            "remove": _remove,
            "snapshot": _snapshot,
            "transfer": _transfer,
            "backup": _backup,
            "restore": _restore,
            "inspect-journal": _inspect,
        }
        try:
            for found in parts[options["part"]](options):
                self.stdout.write(msgspec.json.encode(found).decode() if options["json"] else _as_text(found))
        except OutcomeUnknown as error:
            raise CommandError(f"it is not known whether this was done: {error}") from error
        except (CoordinationError, DatabaseError, *OF_FILES) as error:
            raise CommandError(str(error)) from error


def _as_text(found: dict[str, Any]) -> str:
    """One line, without what has lines of its own: the members of a status."""
    return "  ".join(f"{name}={value}" for name, value in found.items() if name != "members")


def _status(options: dict[str, Any]) -> list[dict[str, Any]]:
    return [asdict(cluster_status())]


def _members_of(status: ClusterStatus) -> list[dict[str, Any]]:
    """Only a leader knows how far they are: the 0 of another would read as "has caught up"."""
    unknown = {} if status.role == "leader" else {"match_index": None, "lag": None}
    return [asdict(member) | unknown for member in status.members]


def _members(options: dict[str, Any]) -> list[dict[str, Any]]:
    return _members_of(cluster_status())


def _add(options: dict[str, Any]) -> list[dict[str, Any]]:
    return _members_of(add_member(options["node_id"], options["address"]))


def _remove(options: dict[str, Any]) -> list[dict[str, Any]]:
    return _members_of(remove_member(options["node_id"]))


def _snapshot(options: dict[str, Any]) -> Iterable[dict[str, Any]]:
    taken = take_snapshot()
    yield from taken
    silent = {member.id for member in cluster_status().members} - {one["node_id"] for one in taken}
    if silent:
        raise CommandError(f"the snapshot was not confirmed by {', '.join(sorted(silent))}")


def _transfer(options: dict[str, Any]) -> list[dict[str, Any]]:
    return [{"leader": transfer_leadership(options["node_id"])}]


def _backup(options: dict[str, Any]) -> list[dict[str, Any]]:
    """Of the node that knows most: one that was removed, wiped or cut off answers too."""
    each = node_client().statuses(ATTEMPT_TIMEOUT_S)
    seen = {url: status for url, status in each.items() if status["revision"]}
    if not seen:
        raise NotAvailable("no node that has a state answers")
    best = max(seen, key=lambda url: (seen[url]["revision"], not seen[url]["stale"]))
    content = packed(NodeClient([best], settings.GAIA.cluster_secret).state())
    path: Path = options["file"]
    save(content, path)
    source = {name: seen[best][name] for name in ("node_id", "stale")}
    return [{"file": str(path), "size_bytes": len(content), **source}]


def _restore(options: dict[str, Any]) -> list[dict[str, Any]]:
    if not settings.GAIA.cluster_bootstrap:
        raise CommandError(
            "a restore begins a new cluster, which CLUSTER_BOOTSTRAP=false forbids. Give every node the same "
            "CLUSTER_DISCOVERY_NODES, with all members, and CLUSTER_BOOTSTRAP=true. Where the others still run, "
            "restore nothing: start this one empty"
        )
    data_dir = settings.GAIA.cluster_data_dir
    name = options["name"] or ""
    restored = restore(options["file"].read_bytes(), data_dir, settings.GAIA.cluster_node_id, name)
    return [
        {
            "data_dir": str(data_dir),
            "revision": restored.revision,
            "sessions": len(restored.sessions),
            "tasks": len(restored.tasks),
            "locks": len(restored.locks),
        }
    ]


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
        raise CommandError(f"the journal in {data_dir} is damaged: a node does not start on it")
