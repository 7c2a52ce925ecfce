"""`manage.py create_api_key`: create an API key and print it once."""

import json
from argparse import ArgumentParser
from datetime import timedelta
from typing import Any

from django.contrib.auth import get_user_model
from django.core.exceptions import ValidationError
from django.core.management.base import BaseCommand, CommandError
from django.utils import timezone

from gaia_site.arguments import add_notes, not_empty
from gaia_site.keys import issue_key
from gaia_site.models import Scope

NOTES = "scopes:\n" + "\n".join(f"  {scope.value:15}{scope.label}" for scope in Scope)


class Command(BaseCommand):
    """Creates a key, prints its secret and stores only the hash."""

    help = "Create an API key and print it. Only its hash is stored, so it cannot be shown again."

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Add the options that describe the key."""
        add_notes(parser, NOTES)
        parser.add_argument("--name", required=True, help="a name that says who or what uses the key")
        parser.add_argument(
            "--scope",
            required=True,
            action="extend",
            nargs="+",
            choices=Scope.values,
            metavar="SCOPE",
            help="what the key may do: one or more of the scopes listed below",
        )
        parser.add_argument(
            "--owner",
            metavar="USERNAME",
            help="the user for whom the key acts (default: the first active superuser)",
        )
        parser.add_argument(
            "--app",
            type=not_empty,
            help="the only app whose data the key may write with metrics:write, or read with metrics:read (default: not tied to an app)",
        )
        parser.add_argument(
            "--origin",
            action="extend",
            nargs="*",
            default=[],
            help="origins of web pages that may use the key from a browser, such as https://app.example, or * for any (default: none)",
        )
        parser.add_argument(
            "--days", type=int, help="days until the key expires, from 1 to 36500 (default: it never expires)"
        )
        parser.add_argument(
            "--json",
            action="store_true",
            help="print the key with its id, name and scopes as one JSON object",
        )

    def handle(self, **options: Any) -> None:
        """Create the key and print only it on standard output, so that a script can capture it."""
        days = options["days"]
        if days is not None and not 1 <= days <= 36_500:
            raise CommandError(f"--days must be from 1 to 36500, not {days}")
        try:
            key, secret = issue_key(
                name=options["name"],
                owner=_owner(options["owner"]),
                scopes=options["scope"],
                app_name=options["app"] or "",
                allowed_origins=options["origin"],
                expires_at=timezone.now() + timedelta(days=days) if days else None,
            )
        except ValidationError as error:
            raise CommandError("; ".join(error.messages)) from error
        if options["json"]:
            described = {"id": str(key.pk), "name": key.name, "scopes": key.scopes, "key": secret}
            self.stdout.write(json.dumps(described))
        else:
            self.stdout.write(secret)
            self.stderr.write("Save this key now: it cannot be shown again.")


def _owner(username: str | None) -> Any:
    users = get_user_model().objects
    if username is None:
        owner = users.filter(is_superuser=True, is_active=True).order_by("pk").first()
        if owner is None:
            raise CommandError(
                "There is no superuser to own the key: name a user with --owner, or run createsuperuser."
            )
        return owner
    owner = users.filter(username=username).first()
    if owner is None:
        raise CommandError(f"There is no user {username!r}.")
    return owner
