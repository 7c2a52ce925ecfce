"""A member's data directory, and the few file operations whose durability the log relies on.

The journal, snapshots and identity use only the `Disk` interface, so the simulation can substitute a disk
that loses unsynced data. A failed sync is never retried, because the kernel may have dropped the dirty pages
("fsyncgate"). The only safe response is to stop and recover from what is actually on disk.
"""

import contextlib
import errno
import fcntl
import os
import shutil
from collections.abc import Generator
from pathlib import Path
from typing import Protocol

RESERVE_BYTES = 1024 * 1024
"""Files are preallocated in steps of this size. On ext4, a sync takes half as long if the length is unchanged."""


TEMPORARY_SUFFIX = ".new"


class DirectoryInUse(RuntimeError):
    """Another process has this data directory open."""


class DirectoryUnusable(OSError):
    """The data directory cannot be created or written to."""


class DiskFull(RuntimeError):
    """The disk is full. Synced data is intact and the failed write was rolled back, so it can be retried.

    `size_bytes` is the size of the file that `replace` could not write, or else 0.
    """

    def __init__(self, message: str, size_bytes: int = 0) -> None:
        super().__init__(message)
        self.size_bytes = size_bytes


class DiskFailed(RuntimeError):
    """An operation failed and cannot be retried. Only a restart can show what is durable."""


class AppendOnlyFile(Protocol):
    """An append-only file. `write` and `sync` raise DiskFull or DiskFailed."""

    size: int

    def write(self, data: bytes) -> None:
        """Append `data`. It is not durable until `sync`."""

    def sync(self) -> None:
        """Make everything written durable."""

    def close(self) -> None:
        """Close the file."""


class Disk(Protocol):
    """The file operations of a data directory. `replace`, `create` and `remove` are durable when they return."""

    def names(self) -> list[str]:
        """Return the sorted names of the files in the directory."""

    def read(self, name: str) -> bytes:
        """Return a file's content."""

    def append(self, name: str, size: int) -> AppendOnlyFile:
        """Truncate a file to `size` bytes and open it for appending."""

    def create(self, name: str, data: bytes) -> AppendOnlyFile:
        """Create a file with `data`, sync it, and return it open for appending."""

    def replace(self, name: str, data: bytes) -> None:
        """Replace a file's content atomically."""

    def remove(self, *names: str) -> None:
        """Delete the files in order, ignoring missing ones."""

    def has_room(self, size_bytes: int) -> bool:
        """Return whether a file of this size would fit, and a new journal segment beside it."""

    def close(self) -> None:
        """Release the directory for other processes."""


def _failure(error: OSError, what: str, size_bytes: int = 0) -> RuntimeError:
    if error.errno in (errno.ENOSPC, errno.EDQUOT):
        return DiskFull(
            f"{what}: the disk is full; free some space and the node resumes by itself", size_bytes
        )
    return _disk_failed(error, what)


def _disk_failed(error: OSError, what: str) -> DiskFailed:
    return DiskFailed(f"{what}: {error}; check the disk, then restart the node")


@contextlib.contextmanager
def _or_disk_failed(what: str) -> Generator[None]:
    """Turn an OSError into DiskFailed, even for lack of space, because nothing was rolled back for a retry."""
    try:
        yield
    except FileNotFoundError:
        raise  # the reader of a snapshot that has just been deleted goes on to the next
    except OSError as error:
        raise _disk_failed(error, what) from error


class OpenFile:
    """An append-only file with space preallocated ahead of the write position."""

    def __init__(self, path: Path, descriptor: int, size: int) -> None:
        self._path, self._descriptor, self.size, self._reserved = path, descriptor, size, size
        self._synced = size

    def write(self, data: bytes) -> None:
        """Append `data`. On failure, truncate the file to its previous length."""
        start = self.size
        try:
            self._reserve(start + len(data))
            view, at = memoryview(data), start
            while view:
                written = os.pwrite(self._descriptor, view, at)
                view, at = view[written:], at + written
        except OSError as error:
            with contextlib.suppress(OSError):
                os.ftruncate(self._descriptor, start)
            self._reserved = start
            raise _failure(error, f"writing {self._path.name}") from error
        self.size = at

    def _reserve(self, needed: int) -> None:
        if needed > self._reserved:
            step = max(RESERVE_BYTES, needed - self._reserved)
            os.posix_fallocate(self._descriptor, self._reserved, step)
            self._reserved += step

    def sync(self) -> None:
        """Make everything written durable, or cut it off and raise DiskFailed."""
        try:
            os.fdatasync(self._descriptor)
        except OSError as error:
            # Linux keeps the unwritten pages in its cache, marked as clean. A restart would read them back,
            # sync without an error, and append after a hole.
            with contextlib.suppress(OSError):
                os.ftruncate(self._descriptor, self._synced)
            raise _disk_failed(error, f"syncing {self._path.name}") from error
        self._synced = self.size

    def close(self) -> None:
        """Close the file."""
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1


class DataDirectory:
    """A data directory on a real file system, locked until `close`."""

    def __init__(self, path: Path) -> None:
        self._path = path
        try:
            path.mkdir(parents=True, exist_ok=True, mode=0o700)
            self._lock = os.open(path / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        except OSError as error:
            raise DirectoryUnusable(f"cannot create or write to {path} ({error.strerror})") from error
        try:
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            os.close(self._lock)
            self._lock = -1
            raise DirectoryInUse(
                f"{path} is in use by another process: stop it, or give this node a directory of its own"
            ) from error
        for unfinished in path.glob(f"*{TEMPORARY_SUFFIX}"):
            unfinished.unlink()  # left by a crash during `replace`

    def names(self) -> list[str]:
        """Return the sorted names of the files in the directory, except the lock file."""
        with _or_disk_failed(f"listing {self._path}"):
            return sorted(
                entry.name for entry in self._path.iterdir() if entry.is_file() and entry.name != "lock"
            )

    def read(self, name: str) -> bytes:
        """Return a file's content."""
        with _or_disk_failed(f"reading {name}"):
            return (self._path / name).read_bytes()

    def append(self, name: str, size: int) -> OpenFile:
        """Truncate a file to `size` bytes and open it for appending."""
        path = self._path / name
        with _or_disk_failed(f"opening {name}"):
            descriptor = os.open(path, os.O_RDWR | os.O_CLOEXEC)
            os.ftruncate(descriptor, size)
            os.fsync(descriptor)
        return OpenFile(path, descriptor, size)

    def create(self, name: str, data: bytes) -> OpenFile:
        """Create a file with `data`, sync it, and return it open for appending."""
        path = self._path / name
        try:
            descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
        except OSError as error:
            raise _failure(error, f"creating {name}") from error
        created = OpenFile(path, descriptor, 0)
        try:
            created.write(data)
            created.sync()
        except DiskFull:
            created.close()
            with _or_disk_failed(f"removing {name}"):
                path.unlink(missing_ok=True)
            raise
        self._sync_names()
        return created

    def replace(self, name: str, data: bytes) -> None:
        """Replace a file's content atomically: write a temporary file, sync, rename, and sync the directory."""
        temporary = self._path / f"{name}{TEMPORARY_SUFFIX}"
        try:
            temporary.touch(0o600)
            with temporary.open("wb") as file:
                file.write(data)
                file.flush()
                os.fsync(file.fileno())
            temporary.rename(self._path / name)
        except OSError as error:
            with contextlib.suppress(OSError):
                temporary.unlink()
            raise _failure(error, f"replacing {name}", len(data)) from error
        self._sync_names()

    def remove(self, *names: str) -> None:
        """Delete the files in order, ignoring missing ones."""
        for name in names:
            with _or_disk_failed(f"removing {name}"):
                (self._path / name).unlink(missing_ok=True)
        if names:
            self._sync_names()

    def has_room(self, size_bytes: int) -> bool:
        """Return whether a file of this size would fit, and a new journal segment beside it.

        It does not see a user's quota. Writing a file to find out would fill the disk for other programs.
        """
        with _or_disk_failed(f"measuring the free space of {self._path}"):
            return shutil.disk_usage(self._path).free >= size_bytes + RESERVE_BYTES

    def _sync_names(self) -> None:
        with _or_disk_failed(f"syncing the folder {self._path}"):
            descriptor = os.open(self._path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
            try:
                os.fsync(descriptor)
            finally:
                os.close(descriptor)

    def close(self) -> None:
        """Release the directory for other processes."""
        if self._lock >= 0:
            os.close(self._lock)
            self._lock = -1
