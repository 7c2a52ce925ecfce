"""Startup tuning of the operating system and Python for GAIA's processes."""

import gc
import resource


def raise_open_file_limit() -> None:
    """Raise the limit on open files to the hard limit.

    The usual soft limit is 1,024. That is too few for a socket per teacher, or for a long poll per agent,
    which needs a socket in the web process and another in a node.
    """
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))


def collect_less_often() -> None:
    """Raise the garbage collector's thresholds.

    Little of what an import, a request or a step allocates becomes cyclic garbage. At the default thresholds,
    looking for it takes a fifth of the time that GAIA needs to start.
    """
    gc.set_threshold(20_000, 20, 20)


def tune_gc() -> None:
    """Make garbage collection cheaper. Call this once everything is loaded.

    Freezing the loaded objects saves each full collection tens of milliseconds.
    """
    gc.collect()
    gc.freeze()
    collect_less_often()
