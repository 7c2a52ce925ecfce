"""`manage.py remove_second_factor`: the last resort for a user who lost their device and recovery codes."""

from argparse import ArgumentParser
from typing import Any

from django.contrib.auth.models import User
from django.core.management.base import BaseCommand, CommandError

from gaia_site.account.factors import remove_factor


class Command(BaseCommand):
    help = (
        "Remove a user's second factor and sign them out everywhere. They can then sign in with their password alone."
        " Use this when they have lost both their device and their recovery codes, and no other admin can help."
    )

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument("username", metavar="USERNAME", help="the name with which the user signs in")

    def handle(self, *, username: str, **options: Any) -> None:
        user = User.objects.filter(username=username).first()
        if user is None:
            raise CommandError(f"There is no user {username!r}.")
        if not remove_factor(user, by=None):
            raise CommandError(f"{username} has no second factor.")
        self.stdout.write(f"The second factor of {username} is removed, and they are signed out everywhere.")
