"""Starting child processes that die with their parent, and identifying any that survived. Linux only."""

import os
import shutil
import signal
import subprocess
import time
from dataclasses import dataclass
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

_SETPRIV = shutil.which("setpriv", path=os.defpath) or "setpriv"
"""A program of util-linux. A child's own PATH may not lead to it."""
_EXEC_UNLESS_ORPHANED = '[ "$PPID" = "$1" ] && shift && exec "$@"'
"""A shell script. A parent that ended before the death signal was set would never cause it to be sent."""


@dataclass(frozen=True, slots=True)
class Identity:
    """The user that a child runs as.

    `uid` is None for this process's user. `prefix` is a command that first enters a user namespace.
    """

    uid: int | None = None
    prefix: tuple[str, ...] = ()

    def popen_arguments(self) -> dict[str, Any]:
        """Return the arguments that make subprocess switch to `uid`."""
        return {} if self.uid is None else {"user": self.uid, "group": self.uid, "extra_groups": []}


OURSELVES = Identity()


def spawn(
    command: Sequence[str | Path],
    *,
    identity: Identity = OURSELVES,
    death_signal: signal.Signals,
    cwd: Path | str = "/",
    environment: Mapping[str, str] | None = None,
    output: int | IO[bytes] | None = None,
    descriptors: Sequence[int] = (),
) -> subprocess.Popen[bytes]:
    """Start a child that receives `death_signal` when this process exits, however it exits.

    Call this from the main thread: the kernel sends the signal when the *thread* that forked ends. The child
    gets its own session, so that Ctrl-C does not reach it and the children can be stopped in order. If
    `command` cannot be run, the child says why and exits with code 126 or 127.
    """
    # A `preexec_fn` would run Python in the forked child, where it can wait forever for a lock that another
    # thread held at the fork. Each program replaces the last, so the pid stays.
    tied_to_us = (_SETPRIV, "--pdeathsig", death_signal.name, "/bin/sh", "-c", _EXEC_UNLESS_ORPHANED, "gaia")
    return subprocess.Popen(
        [*tied_to_us, str(os.getpid()), *identity.prefix, *map(str, command)],
        stdin=subprocess.DEVNULL,
        stdout=output,
        stderr=subprocess.STDOUT if output is not None else None,
        cwd=cwd,
        env=environment,
        start_new_session=True,
        pass_fds=tuple(descriptors),
        **identity.popen_arguments(),
    )


def start_id(pid: int) -> str | None:
    """Return a value that tells a process from others with the same pid; None if it is gone or a zombie.

    It consists of the boot's id and the start time in ticks since boot, so setting the clock does not change it.
    """
    try:
        after_name = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except FileNotFoundError, ProcessLookupError:
        return None
    state, start_ticks = after_name[0], after_name[19]
    if state in "ZX":
        return None
    return f"{Path('/proc/sys/kernel/random/boot_id').read_text().strip()}/{start_ticks}"


def is_alive(pid: int) -> bool:
    """Return whether the process exists and is not a zombie."""
    return start_id(pid) is not None


def name(pid: int) -> str | None:
    """Return a process's short name, which is readable even if its executable is not; None if it is gone."""
    try:
        return Path(f"/proc/{pid}/comm").read_text(errors="replace").rstrip("\n")
    except OSError:
        return None


def executable(pid: int) -> str | None:
    """Return the path of a process's executable, without a " (deleted)" suffix; None if it is unreadable."""
    return _link(f"/proc/{pid}/exe")


def working_folder(pid: int) -> Path | None:
    """Return a process's working directory, or None if it is unreadable."""
    found = _link(f"/proc/{pid}/cwd")
    return Path(found) if found else None


def any_works_in(folder: Path) -> bool:
    """Return whether any process that we may inspect has `folder` as its working directory."""
    numbers = (int(entry.name) for entry in Path("/proc").iterdir() if entry.name.isdecimal())
    return any(working_folder(number) == folder for number in numbers)


def _link(path: str) -> str | None:
    try:
        return str(Path(path).readlink()).removesuffix(" (deleted)")
    except OSError:
        return None


def end(pid: int, *signals: tuple[signal.Signals, float]) -> bool:
    """Send each (signal, seconds to wait) in turn until the process exits; return whether it did.

    This is for processes that are not our children, which are waited for through their Popen.
    """
    for number, patience_s in signals:
        try:
            os.kill(pid, number)
        except ProcessLookupError:
            return True
        deadline = time.monotonic() + patience_s
        while time.monotonic() < deadline:
            if not is_alive(pid):
                return True
            time.sleep(0.02)
    return not is_alive(pid)
