"""Architecture rules: the imports allowed between layers, pure packages, and who may write rows."""

import ast
import importlib
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
OURS = ("gaia_site", "coordination", "usability")
PURE = ("coordination.machine", "usability.detection")
PURE_MAY_IMPORT = frozenset({"msgspec"})

IMPURE_MODULES = frozenset(
    {
        *("time", "random", "secrets", "os", "io", "socket", "ssl", "subprocess", "threading", "asyncio"),
        *(
            "logging",
            "pathlib",
            "tempfile",
            "shutil",
            "urllib",
            "http",
            "sqlite3",
            "multiprocessing",
            "signal",
        ),
        *("select", "selectors", "sys", "platform", "locale", "warnings"),
    }
)
"""Standard library modules that a pure package must not import."""

IMPURE_FUNCTIONS = frozenset(
    {"open", "print", "input", "exec", "eval", "hash", "id", "globals", "__import__", "uuid1", "uuid4"}
)
"""Functions whose effect or result depends on more than their arguments, such as `hash` of a string or `id`."""

IMPURE_METHODS = frozenset({"now", "utcnow", "today", "uuid1", "uuid4"})

VIEWS = tuple(
    f"{half}.{layer}"
    for half in ("coordination", "usability")
    for layer in ("api", "portal", "admin", "consumers")
)
WRITES_ROWS = frozenset(
    {
        *("save", "create", "update", "delete", "bulk_create", "bulk_update"),
        *("get_or_create", "update_or_create"),
    }
)
"""Django's methods that write rows. Each also has an async variant, prefixed with `a`."""
SAVES_A_FORM = "save_changed"
"""The only function in a view layer that may write rows: it saves a changed roster form or one of its inline rows."""

# Each rule has the importing modules, the modules they must not import, and the message for a violation.
FORBIDDEN = [
    (("coordination",), ("usability",), "coordination never imports usability"),
    (("usability",), ("coordination",), "usability never imports coordination"),
    (
        ("coordination.models", "usability.models"),
        (
            *("coordination.machine", "coordination.log", "coordination.node", "coordination.services"),
            *("coordination.projection", "coordination.selectors", "coordination.api", "usability.detection"),
            *(
                "usability.services",
                "usability.selectors",
                "usability.api",
                "usability.portal",
                "usability.ingest",
            ),
        ),
        "models know nothing of what is built on them (of the pure packages only kinds)",
    ),
    (
        ("coordination.projection",),
        (
            *("coordination.machine.rules", "coordination.machine.machine", "coordination.machine.scoring"),
            *("coordination.log", "coordination.node", "coordination.services", "coordination.api"),
        ),
        "the projector knows events, state and models, and no rules",
    ),
    (
        ("coordination.services", "coordination.selectors", "usability.services", "usability.selectors"),
        (
            *("coordination.api", "coordination.node", "coordination.consumers", "pysyncobj"),
            *("usability.api", "usability.portal", "usability.consumers", "rest_framework"),
        ),
        "services and selectors know no api, no node and no pysyncobj",
    ),
    (
        (
            *("coordination.api", "coordination.admin", "coordination.consumers"),
            *("usability.api", "usability.portal", "usability.admin", "usability.consumers"),
        ),
        (
            *(
                "coordination.log",
                "coordination.node",
                "coordination.projection",
                "coordination.machine.rules",
            ),
            *("coordination.machine.machine", "pysyncobj"),
        ),
        "api, portal, admin and consumers know services, selectors and access, and no log, rules or projection",
    ),
    (
        ("coordination.node", "usability.worker"),
        ("coordination.api", "usability.api", "usability.portal", "rest_framework"),
        "node and worker know no api and no views",
    ),
    (("gaia_site.env",), OURS, "env knows nothing of ours"),
]
EXEMPTIONS = frozenset(
    {
        ("coordination.models", "coordination.machine.kinds"),
        ("usability.models", "usability.detection.kinds"),
        ("gaia_site.env", "gaia_site.env"),
    }
)
CONFINED_LIBRARIES = [
    ("pysyncobj", ("coordination.log",), "pysyncobj is known to coordination.log alone"),
    ("opentelemetry", ("gaia_site.tracing",), "OpenTelemetry may be missing, and is known to tracing alone"),
    (
        "channels.layers",
        ("coordination.push", "usability.push"),
        "the channel layer is touched by the two push modules alone",
    ),
]


def modules() -> list[tuple[str, Path]]:
    """Return the dotted name and path of each of our modules, except migrations."""
    found = []
    for package in OURS:
        for path in sorted((ROOT / package).rglob("*.py")):
            parts = path.relative_to(ROOT).with_suffix("").parts
            if "migrations" not in parts:
                found.append((".".join(parts).removesuffix(".__init__"), path))
    return found


def imports_of(module: str, tree: ast.AST, *, is_package: bool) -> Iterator[tuple[str, int]]:
    """Yield the absolute name and line number of each import.

    `from a import b` yields `a.b`, and also `a` unless `b` is one of our modules.
    """
    package = module if is_package else module.rpartition(".")[0]
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from ((alias.name, node.lineno) for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            above = package.split(".")[: len(package.split(".")) - node.level + 1] if node.level else []
            source = ".".join([*above, *filter(None, [node.module])])
            for alias in node.names:
                yield f"{source}.{alias.name}", node.lineno
                if not is_module_of_ours(f"{source}.{alias.name}"):
                    yield source, node.lineno


def is_module_of_ours(name: str) -> bool:
    path = ROOT.joinpath(*name.split("."))
    return path.with_suffix(".py").is_file() or path.is_dir()


def is_within(name: str, layer: str) -> bool:
    return name == layer or name.startswith(f"{layer}.")


def violations(name: str, imported: str) -> Iterator[str]:
    """Yield the message of each rule that this import violates."""
    allowed = any(is_within(name, a) and is_within(imported, b) for a, b in EXEMPTIONS)
    for layers, closed, message in FORBIDDEN:
        is_inside, is_closed = (
            any(is_within(name, layer) for layer in layers),
            any(is_within(imported, one) for one in closed),
        )
        if is_inside and is_closed and not allowed:
            yield message
    for library, layers, message in CONFINED_LIBRARIES:
        if is_within(imported, library) and not any(is_within(name, layer) for layer in layers):
            yield message


def test_every_module_can_be_imported() -> None:
    for name, _ in modules():
        importlib.import_module(name)


@pytest.mark.parametrize("package", OURS)
def test_no_module_violates_the_import_rules(package: str) -> None:
    wrong = []
    for name, path in modules():
        if not is_within(name, package):
            continue
        tree = ast.parse(path.read_text())
        for imported, line in imports_of(name, tree, is_package=path.name == "__init__.py"):
            wrong += [
                f"{path.relative_to(ROOT)}:{line} imports {imported}: {why}"
                for why in violations(name, imported)
            ]

    assert not wrong, "\n".join(sorted(set(wrong)))


@pytest.mark.parametrize("package", PURE)
def test_pure_packages_import_only_themselves_pure_stdlib_and_msgspec(package: str) -> None:
    wrong = []
    for name, path in modules():
        if not is_within(name, package):
            continue
        tree = ast.parse(path.read_text())
        for imported, line in imports_of(name, tree, is_package=path.name == "__init__.py"):
            top = imported.partition(".")[0]
            is_pure = top in sys.stdlib_module_names and top not in IMPURE_MODULES
            if not (
                is_within(imported, package)
                or top in PURE_MAY_IMPORT
                or is_pure
                or imported == package.partition(".")[0]
            ):
                wrong.append(f"{path.relative_to(ROOT)}:{line} imports {imported}")

    assert not wrong, "\n".join(wrong)


@pytest.mark.parametrize("package", PURE)
def test_pure_packages_use_no_clock_randomness_or_io(package: str) -> None:
    wrong = []
    for name, path in modules():
        if not is_within(name, package):
            continue
        for node in ast.walk(ast.parse(path.read_text())):
            if not isinstance(node, ast.Call):
                continue
            called = node.func
            if isinstance(called, ast.Name) and called.id in IMPURE_FUNCTIONS:
                wrong.append(f"{path.relative_to(ROOT)}:{node.lineno} calls {called.id}()")
            if isinstance(called, ast.Attribute) and called.attr in IMPURE_METHODS:
                wrong.append(f"{path.relative_to(ROOT)}:{node.lineno} calls .{called.attr}()")

    assert not wrong, "\n".join(wrong)


def writes_of_rows(tree: ast.AST) -> list[int]:
    """Return the lines that call a write method of a model or queryset."""
    allowed = {
        call
        for function in ast.walk(tree)
        if isinstance(function, ast.FunctionDef) and function.name == SAVES_A_FORM
        for call in ast.walk(function)
    }
    return [
        node.lineno
        for node in ast.walk(tree)
        if isinstance(node, ast.Call)
        and isinstance(node.func, ast.Attribute)
        and (node.func.attr in WRITES_ROWS or node.func.attr.removeprefix("a") in WRITES_ROWS)
        and node not in allowed
    ]


def test_api_portal_admin_and_consumers_write_no_rows() -> None:
    wrong = [
        f"{path.relative_to(ROOT)}:{line}"
        for name, path in modules()
        if any(is_within(name, layer) for layer in VIEWS)
        for line in writes_of_rows(ast.parse(path.read_text()))
    ]

    assert not wrong, "\n".join(wrong)


def test_row_write_check_detects_a_queryset_update() -> None:
    assert writes_of_rows(ast.parse("def pause(self, request, rows):\n    rows.update(status='paused')")) == [
        2
    ]


@pytest.mark.parametrize(
    ("name", "imported"),
    [
        ("coordination.api.tasks", "coordination.log.client"),
        ("usability.services.alerts", "rest_framework.response"),
        ("coordination.services", "pysyncobj"),
        ("usability.worker.loop", "channels.layers.get_channel_layer"),
        ("coordination.models", "coordination.machine.state"),
        ("coordination.agent.gaia_agent", "usability.models"),
    ],
)
def test_import_check_detects_a_forbidden_import(name: str, imported: str) -> None:
    assert list(violations(name, imported))


@pytest.mark.parametrize(
    ("name", "imported"),
    [
        ("coordination.models", "coordination.machine.kinds.TaskStatus"),
        ("coordination.log.raft", "pysyncobj.SyncObj"),
        ("usability.push", "channels.layers.get_channel_layer"),
        ("coordination.services", "coordination.log.client"),
        ("coordination.api.tasks", "coordination.services"),
    ],
)
def test_import_check_accepts_an_allowed_import(name: str, imported: str) -> None:
    assert not list(violations(name, imported))


def test_import_check_resolves_relative_imports() -> None:
    tree = ast.parse("from ..machine import kinds\nfrom .endpoints import listing")

    found = {imported for imported, _ in imports_of("coordination.api.tasks", tree, is_package=False)}

    assert found == {
        "coordination.machine.kinds",
        "coordination.api.endpoints",
        "coordination.api.endpoints.listing",
    }
