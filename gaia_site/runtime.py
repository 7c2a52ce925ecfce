"""What a process that serves for long asks of the system and of Python before it begins."""

import gc
import resource


def allow_all_files() -> None:
    """As many open files as this process may have. Most systems give it 1,024 until it asks: as many sockets as a school
    has teachers, or as a fleet has agents that wait for a task, at web and again at a node.
    """
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))


def spare_the_collector() -> None:
    """Call it when all is loaded, which then stays for good: each full collection would walk it for tens of milliseconds.

    What a request, a command or a step makes is gone with it, mostly without a cycle: a look every 700 objects finds nothing.
    """
    gc.collect()
    gc.freeze()
    gc.set_threshold(20_000, 20, 20)
