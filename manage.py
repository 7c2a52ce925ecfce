#!/usr/bin/env python
"""The entry point for management commands."""

import os
import signal
import sys

from django.core.exceptions import ImproperlyConfigured
from django.core.management import execute_from_command_line
from django.db import InterfaceError, OperationalError

from gaia_site.env import SettingError
from gaia_site.runtime import collect_less_often

NO_DATABASE = (
    "This command needs the database. Start `make run` in another terminal, with the same GAIA_DATA_DIR if you set"
    " one, and leave it running. Or set DATABASE_URL."
)


def check_command_line(arguments: list[str]) -> None:
    """Exit with advice if the command could only end in a traceback."""
    if arguments[:1] == ["generateschema"]:  # REST framework's own command cannot read our views' schemas.
        sys.exit("GAIA does not support generateschema. Run `manage.py spectacular` for the OpenAPI schema.")
    for number, argument in enumerate(arguments, start=1):
        try:
            argument.encode()
        except UnicodeEncodeError:  # The message leaves the argument out, since it may be a key.
            sys.exit(
                f"Argument {number} is not valid UTF-8. Check the terminal's encoding, or rename the file."
            )


if __name__ == "__main__":
    collect_less_often()
    check_command_line(sys.argv[1:])
    os.environ.setdefault("DJANGO_SETTINGS_MODULE", "gaia_site.settings")
    if os.getpid() == 1:
        # A container's first process ignores signals that have no handler. Servers replace this one once they run.
        signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    try:
        execute_from_command_line(sys.argv)
    except SettingError as error:
        sys.exit(str(error))
    except ImproperlyConfigured as error:
        if "settings.DATABASES" not in str(error):
            raise
        sys.exit(NO_DATABASE)
    except (OperationalError, InterfaceError) as error:
        if "--traceback" in sys.argv:
            raise
        sys.exit(f"Database error: {str(error).strip()}")
    except KeyboardInterrupt:  # the normal way to stop a replay or a back-test, so no traceback
        sys.exit(128 + signal.SIGINT)
