"""The whole system for a benchmark: `manage.py up` with the demo data but without the demo's traffic."""

import json
import shutil
import signal
import tempfile
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tests.running import UNMEASURED, Up


@contextmanager
def running_system(**settings: str) -> Generator[tuple[Up, dict[str, Any]]]:
    """Start the system and yield it with its `demo.json` (empty if DEMO=0); then stop and delete it."""
    folder = Path(tempfile.mkdtemp(prefix="gaia-bench-", dir="/tmp"))
    folder.chmod(0o711)
    system = Up(
        folder / ".gaia", without=UNMEASURED, **({"DEMO": "quiet", "LOG_LEVEL": "WARNING"} | settings)
    )
    try:
        system.wait_until_ready()
        facts = folder / ".gaia" / "demo.json"
        yield system, json.loads(facts.read_text()) if facts.exists() else {}
    finally:
        if system.process.poll() is None:
            system.send(signal.SIGTERM)
            system.wait_for_end()
        shutil.rmtree(folder, ignore_errors=True)
