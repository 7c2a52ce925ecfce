"""How a process of a back-test begins. Knows no models: Django is not set up when it is imported."""

from __future__ import annotations

import gc
import multiprocessing
import os
import threading
from multiprocessing.sharedctypes import Synchronized
from typing import Any

import django
from django.db import connections

# The count of metrics folded by all processes of one run, set by `begin`.
counter: Synchronized[int] | None = None


def begin(database: str, shared: Any) -> None:
    """Set Django up in a fresh process, on the database the parent uses."""
    global counter  # noqa: PLW0603 - a process has one, given at its beginning
    threading.Thread(target=_end_with_parent, daemon=True).start()
    django.setup()
    connections["default"].settings_dict["NAME"] = database
    counter = shared
    # The fold makes no cycles; looking for them takes a tenth of its time.
    gc.disable()


def _end_with_parent() -> None:
    """A pool's process whose parent was stopped would fold for nobody, and then wait for more for ever."""
    parent = multiprocessing.parent_process()
    assert parent is not None, "this is a process of a pool"
    parent.join()
    os._exit(1)
