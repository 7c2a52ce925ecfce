"""Startup tuning of the operating system and Python for long-running server processes."""

import gc
import resource


def raise_open_file_limit() -> None:
    """Raise the limit on open files to the hard limit.

    The usual soft limit is 1,024. That is too few for a socket per teacher, or for a long poll per agent,
    which needs a socket in the web process and another in a node.
    """
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))


def tune_gc() -> None:
    """Make garbage collection cheaper. Call this once everything is loaded.

    Freezing the loaded objects saves each full collection tens of milliseconds. The threshold is raised
    because the objects of a request, command or step rarely form cycles, so collecting every 700 allocations
    finds nothing.
    """
    gc.collect()
    gc.freeze()
    gc.set_threshold(20_000, 20, 20)
