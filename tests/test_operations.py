"""Each of the predecessor's 87 storage operations has an equivalent here and a test.

`operations.tsv` maps each operation to its equivalent. A test that covers one is marked
`@pytest.mark.operation(number)`. This file reads the marks from the source files, so it passes whichever
tests are selected.
"""

import ast
import csv
from importlib import import_module
from pathlib import Path

import pytest
from django.apps import apps

TESTS = Path(__file__).parent
OPERATIONS = list(csv.DictReader((TESTS / "operations.tsv").open(encoding="utf-8"), delimiter="\t"))


def resolved(name: str) -> object:
    """Return the manager method or module function that a dotted name in `operations.tsv` refers to."""
    if ".objects." in name:
        model_name, _, method = name.partition(".objects.")
        model = next(model for model in apps.get_models() if model.__name__ == model_name)
        return getattr(model.objects, method)
    module, _, function = name.rpartition(".")
    return getattr(import_module(module), function)


def marked_operations() -> set[int]:
    """Return the numbers in all `pytest.mark.operation(...)` marks of the test suite."""
    found: set[int] = set()
    for path in TESTS.rglob("test_*.py"):
        source = path.read_text(encoding="utf-8")
        # Parsing every file would cost each pytest process a second or two.
        if "mark.operation(" not in source:
            continue
        for node in ast.walk(ast.parse(source)):
            is_mark = isinstance(node, ast.Call) and ast.unparse(node.func) == "pytest.mark.operation"
            if is_mark:
                found.update(argument.value for argument in node.args)
    return found


def test_operations_are_numbered_1_to_87_without_gaps():
    assert [int(row["number"]) for row in OPERATIONS] == list(range(1, 88))


@pytest.mark.parametrize("row", OPERATIONS, ids=lambda row: f"{row['number']}-{row['name']}")
def test_every_operation_resolves_to_a_callable(row):
    assert callable(resolved(row["name"]))


@pytest.mark.parametrize("row", OPERATIONS, ids=lambda row: f"{row['number']}-{row['name']}")
def test_every_operation_has_a_marked_test(row):
    assert int(row["number"]) in MARKED


MARKED = marked_operations()
