"""Small real file systems for tests of a full disk, and of one whose writes fail."""

import contextlib
import os
import subprocess
from collections.abc import Generator
from pathlib import Path

import pytest


class SmallDisk:
    """A mounted folder that can be filled up and freed again."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._ballast = path / "ballast"

    def fill(self) -> None:
        """Use up all free space with one ballast file."""
        with self._ballast.open("ab", buffering=0) as file, contextlib.suppress(OSError):
            while True:
                for size in (1 << 16, 1 << 12):
                    with contextlib.suppress(OSError):
                        while file.write(bytes(size)):
                            pass
                break

    def free(self) -> None:
        """Delete the ballast file."""
        self._ballast.unlink()


@contextlib.contextmanager
def small_disk(path: Path, mebibytes: int = 12) -> Generator[SmallDisk]:
    """Mount a tmpfs at `path`, or skip the test if mounting is not possible."""
    path.mkdir(parents=True, exist_ok=True)
    mount = ["mount", "-t", "tmpfs", "-o", f"size={mebibytes}m,mode=0700", "tmpfs", str(path)]
    if os.geteuid() != 0:
        pytest.skip("only root may mount the small file system")
    try:
        done = subprocess.run(mount, capture_output=True, text=True, timeout=10, check=False)
    except FileNotFoundError:
        pytest.skip("there is no mount command to make the small file system with")
    if done.returncode != 0:
        pytest.skip(f"the small file system cannot be mounted: {done.stderr.strip()}")
    try:
        yield SmallDisk(path)
    finally:
        subprocess.run(["umount", "--lazy", str(path)], check=False, timeout=10)


@contextlib.contextmanager
def thin_volume(path: Path, pool: SmallDisk) -> Generator[None]:
    """Mount an ext4 at `path` whose blocks come from `pool`, or skip the test if that is not possible.

    While the pool is full, a write to new blocks succeeds and only its sync fails, as on a failing disk.
    """
    path.mkdir()
    image = str(pool.path / "image")
    try:
        for command in (
            ["mkfs.ext4", "-q", "-b", "4096", "-O", "^has_journal", image, "32m"],
            ["mount", "-o", "loop", image, str(path)],
        ):
            subprocess.run(command, capture_output=True, timeout=30, check=True)
    except (FileNotFoundError, subprocess.CalledProcessError) as error:
        pytest.skip(f"the volume cannot be mounted: {error}")
    try:
        yield
    finally:
        subprocess.run(["umount", "--lazy", str(path)], check=False, timeout=10)
