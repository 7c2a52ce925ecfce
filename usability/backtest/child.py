"""Start-up of a back-test's child process. It must import no models, because Django is not set up yet."""

import gc
import multiprocessing
import os
import threading
from multiprocessing.sharedctypes import Synchronized
from typing import Any

import django
from django.db import connections

# The number of metrics replayed by all processes of one run. `begin` sets it.
counter: Synchronized[int] | None = None


def begin(database: str, shared: Any) -> None:
    """Set up Django in a new process, on the same database as the parent."""
    global counter  # noqa: PLW0603 - one per process, set at start-up
    threading.Thread(target=_end_with_parent, daemon=True).start()
    django.setup()
    connections["default"].settings_dict["NAME"] = database
    counter = shared
    # Detection creates no reference cycles, and looking for them takes a tenth of its time.
    gc.disable()


def _end_with_parent() -> None:
    """Exit when the parent does. An orphaned pool process would finish useless work and then wait forever."""
    parent = multiprocessing.parent_process()
    assert parent is not None, "this is a process of a pool"
    parent.join()
    os._exit(1)
