"""Temporary folders for the data of embedded servers."""

import tempfile
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path


@contextmanager
def server_folder(prefix: str = "gaia-") -> Generator[Path]:
    """Yield a temporary folder that, unlike `tmp_path`, has a path short enough for Unix sockets."""
    with tempfile.TemporaryDirectory(prefix=prefix, dir="/tmp", ignore_cleanup_errors=True) as name:
        folder = Path(name)
        folder.chmod(0o711)  # the servers may run under another account
        yield folder
