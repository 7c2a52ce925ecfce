"""The command that the demo's agents run for each task.

A task is a small piece of real work on this checkout's files, such as counting lines. The task arrives as
JSON on standard input, and the result goes to standard output. Each run is a new process, so this script
uses only the standard library.
"""

import ast
import hashlib
import json
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
BYTES_MAX = 2_000_000


class InvalidTask(Exception):
    """The task has an unknown type, or names a path that is not allowed."""


def file_of(task_data: dict[str, Any]) -> Path:
    """Return the task's file. Raises InvalidTask unless it is a small file inside the checkout."""
    path = (ROOT / str(task_data.get("path", ""))).resolve()
    if not path.is_relative_to(ROOT) or not path.is_file() or path.stat().st_size > BYTES_MAX:
        raise InvalidTask(f"not a small file of the checkout: {task_data.get('path')!r}")
    return path


def count_lines(path: Path) -> dict[str, Any]:
    """Count the file's total, blank, comment and code lines."""
    lines = path.read_text(errors="replace").splitlines()
    blank = sum(1 for line in lines if not line.strip())
    comments = sum(1 for line in lines if line.lstrip().startswith("#"))
    return {"lines": len(lines), "blank": blank, "comments": comments, "code": len(lines) - blank - comments}


def check_syntax(path: Path) -> dict[str, Any]:
    """Parse the file and count its functions and classes. Raises SyntaxError."""
    nodes = list(ast.walk(ast.parse(path.read_text(), filename=str(path))))
    functions = sum(isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) for node in nodes)
    return {"functions": functions, "classes": sum(isinstance(node, ast.ClassDef) for node in nodes)}


def checksum(path: Path) -> dict[str, Any]:
    """Return the file's SHA-256 and size."""
    content = path.read_bytes()
    return {"sha256": hashlib.sha256(content).hexdigest(), "size_bytes": len(content)}


def find_long_functions(path: Path) -> dict[str, Any]:
    """Return the five longest functions and their lengths in lines."""
    tree = ast.parse(path.read_text(), filename=str(path))
    lengths = [
        (node.end_lineno - node.lineno + 1, node.name)
        for node in ast.walk(tree)
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and node.end_lineno is not None
    ]
    return {
        "longest": [{"name": name, "lines": length} for length, name in sorted(lengths, reverse=True)[:5]]
    }


FILE_TASKS: dict[str, Callable[[Path], dict[str, Any]]] = {
    "count_lines": count_lines,
    "check_syntax": check_syntax,
    "checksum": checksum,
    "find_long_functions": find_long_functions,
}


def survey(task_data: dict[str, Any]) -> dict[str, Any]:
    """Count the Python files and lines in a folder. This is the last task of each lesson."""
    folder = (ROOT / str(task_data.get("folder", ""))).resolve()
    if not folder.is_relative_to(ROOT) or not folder.is_dir():
        raise InvalidTask(f"not a folder of the checkout: {task_data.get('folder')!r}")
    files = sorted(folder.rglob("*.py"))
    return {"files": len(files), "lines": sum(count_lines(path)["lines"] for path in files)}


SURVEY = "survey"
TASK_TYPES = (*FILE_TASKS, SURVEY)


def run(task: dict[str, Any]) -> dict[str, Any]:
    """Run `task` and return its result. Raises InvalidTask, SyntaxError or OSError."""
    task_type, task_data = task.get("task_type"), task.get("task_data") or {}
    if task_type == SURVEY:
        return survey(task_data)
    if task_type not in FILE_TASKS:
        raise InvalidTask(f"unknown task type: {task_type!r}")
    return FILE_TASKS[task_type](file_of(task_data))


def main() -> int:
    """Print the result and return 0, or print the error on standard error and return 1."""
    try:
        result = run(json.load(sys.stdin))
    except (InvalidTask, SyntaxError, OSError, ValueError) as error:
        sys.stderr.write(f"{type(error).__name__}: {error}\n")
        return 1
    json.dump(result, sys.stdout)
    return 0


if __name__ == "__main__":
    sys.exit(main())
