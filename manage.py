#!/usr/bin/env python
"""The command line of the site."""

import os
import signal
import sys

from django.core.management import execute_from_command_line

from gaia_site.env import WrongSetting

if __name__ == "__main__":
    os.environ.setdefault("DJANGO_SETTINGS_MODULE", "gaia_site.settings")
    try:
        execute_from_command_line(sys.argv)
    except WrongSetting as error:
        sys.exit(str(error))
    except KeyboardInterrupt:  # the way to end a replay or a back-test, and no defect
        sys.exit(128 + signal.SIGINT)
