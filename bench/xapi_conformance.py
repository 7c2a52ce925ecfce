"""The public LRS conformance suite, run against the record store at /xapi/.

PATH (or the variable XAPI_SUITE) is a checkout of github.com/adlnet/lrs-conformance-test-suite in which
`npm install --ignore-scripts` has been run. Without it the benchmark is skipped. Failed tests are listed on
standard error and make the exit status 1.

Run: python -m bench.xapi_conformance PATH
"""

import json
import os
import subprocess
import sys
from pathlib import Path

from bench.figures import report
from bench.system import running_system

VERSIONS = ("1.0.3", "2.0.0")
LIMIT_S = 400


def run_suite(suite: Path, endpoint: str, key: str, version: str) -> tuple[int, int]:
    """Run the suite for one xAPI version and return (tests passed, total tests)."""
    options = ["-e", endpoint, "-a", "-u", "suite", "-p", key, "-x", version, "-z"]
    done = subprocess.run(
        ["node", "bin/console_runner.js", *options],
        cwd=suite,
        capture_output=True,
        text=True,
        timeout=LIMIT_S,
        check=False,
    )
    lines = [line for line in done.stdout.splitlines() if line.startswith('{"total"')]
    if not lines:
        raise SystemExit(
            f"The suite printed no summary. Its output: {done.stdout[-2000:]}{done.stderr[-2000:]}"
        )
    summary = json.loads(lines[-1])
    if summary["passed"] != summary["total"]:
        print(done.stdout[-20_000:], file=sys.stderr)
    return summary["passed"], summary["total"]


def main(arguments: list[str]) -> int:
    place = arguments[0] if arguments else os.environ.get("XAPI_SUITE")
    if place is None:
        print(
            json.dumps(
                {"bench": "xapi_conformance", "skipped": "no path was given and XAPI_SUITE is not set"}
            )
        )
        return 0
    all_passed = True
    with running_system() as (system, facts):
        for version in VERSIONS:
            passed, total = run_suite(
                Path(place).resolve(), f"{facts['url']}/xapi", facts["keys"]["metrics"], version
            )
            report("xapi_conformance", f"tests passed of {version}", [passed], f"of {total}")
            all_passed &= passed == total
        assert system.process.poll() is None
    return 0 if all_passed else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
