"""The pysyncobj source is the one our overrides were written for, and pickle stays unreachable."""

import ast
import hashlib
from pathlib import Path

import pysyncobj.syncobj

from coordination.log.replica import Replica

COORDINATION = Path(__file__).parents[2] / "coordination"
SYNCOBJ_SHA256 = "e8bdf06797085d734df86e24ab4802fe87893dff77268565ec036f7ad4a1cfe4"


def our_names() -> set[str]:
    """Return the names that our own base classes of `Replica` define, as opposed to pysyncobj."""
    ours = [of for of in Replica.__mro__ if of.__module__.startswith("coordination.")]
    return {name for of in ours for name in vars(of)}


def test_pysyncobj_is_the_source_our_overrides_were_written_against() -> None:
    found = hashlib.sha256(Path(pysyncobj.syncobj.__file__).read_bytes()).hexdigest()

    assert found == SYNCOBJ_SHA256, (
        "reread the handlers in syncobj.py and run the directed histories before repinning"
    )


def test_every_override_matches_an_existing_pysyncobj_method() -> None:
    overrides = [name for name in our_names() if name.startswith("_SyncObj__")]

    assert len(overrides) >= 4
    assert not [name for name in overrides if not hasattr(pysyncobj.syncobj.SyncObj, name)]


def test_coordination_imports_no_pickle_like_module() -> None:
    forbidden = {"pickle", "cPickle", "_pickle", "dill", "shelve", "marshal", "cloudpickle"}
    found = []
    for path in sorted(COORDINATION.rglob("*.py")):
        for node in ast.walk(ast.parse(path.read_text())):
            names = [alias.name for alias in node.names] if isinstance(node, ast.Import) else []
            names += [node.module or ""] if isinstance(node, ast.ImportFrom) else []
            found += [f"{path.name}:{node.lineno}" for name in names if name.split(".")[0] in forbidden]

    assert found == []


def test_pysyncobj_methods_that_use_pickle_are_overridden() -> None:
    """We replace its handlers for entries, snapshots and commands. Entry kinds that it would unpickle are no-ops."""
    assert {
        "_SyncObj__doApplyCommand",
        "_SyncObj__applyLogEntries",
        "_SyncObj__sendAppendEntries",
    } <= our_names()
    assert {"_SyncObj__tryLogCompaction"} <= our_names()
