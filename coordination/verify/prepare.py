"""`python -m coordination.verify.prepare`: the one-time setup of a new system, in a single process.

It applies the migrations, creates a user that nobody signs in as, and prints an API key as one JSON object.
Run it only with the settings of a throw-away system.
"""

import os
import sys

import django
from django.core.management import call_command

USER = "verify"


def main() -> int:
    """Run the setup and return the exit code."""
    os.environ.setdefault("DJANGO_SETTINGS_MODULE", "gaia_site.settings")
    django.setup()
    call_command("migrate", interactive=False, verbosity=0)
    call_command(
        "createsuperuser", interactive=False, verbosity=0, username=USER, email=f"{USER}@localhost.invalid"
    )
    call_command("create_api_key", name=USER, scope=["agent", "admin"], json=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
