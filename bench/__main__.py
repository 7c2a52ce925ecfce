"""The runner behind `make bench`: describes the hardware, then runs each benchmark in its own process.

The slowest benchmarks run at a reduced size unless they are named on the command line or `--full` is given.

Run: python -m bench [--full] [NAME …]   (all benchmarks if no name is given)
"""

import json
import os
import platform
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

HERE = Path(__file__).resolve().parent
NOT_BENCHMARKS = {
    "__init__",
    "__main__",
    "figures",
    "system",
    "school",
    "scripted_model",
    "netem",
    "nodes",
    "connection",
    "fit_wheel_spin",
}
LIMIT_S = 1800
REDUCED_OPTIONS = {
    "backtest": ("--metrics", "300000", "--runs", "1"),
    "city": ("--seconds", "60"),
    "commands": ("--runs", "1"),
    "district": ("--classes", "1000"),
    "failover": ("--trials", "10", "--busy-s", "10"),
    "fleet": ("--seconds", "20"),
    "ingest": ("--seconds", "6"),
    "inserts": ("--runs", "1"),
    "pauses": ("--seconds", "10", "--runs", "1"),
    "peers": ("--seconds", "1"),
    "placebo": ("--lessons", "12", "--trials", "3"),
    "pressure": ("--seconds", "20"),
    "projection": ("--runs", "1"),
    "senders": ("--lessons", "2"),
    "slow_disk": ("--seconds", "10", "--runs", "1"),
    "slow_network": ("--runs", "1"),
    "snapshots": ("--replay", "200000"),
    "storage": ("--rows", "3000000"),
    "takeover": ("--classes", "200", "--runs", "1"),
    "workers": ("--metrics", "300000"),
}


def describe_machine() -> dict[str, object]:
    """Describe the hardware and software on which the figures are measured."""
    cpuinfo = Path("/proc/cpuinfo").read_text() if Path("/proc/cpuinfo").exists() else ""
    model = next(
        (line.partition(":")[2].strip() for line in cpuinfo.splitlines() if "model name" in line), "unknown"
    )
    pages, size = os.sysconf("SC_PHYS_PAGES"), os.sysconf("SC_PAGE_SIZE")
    return {
        "bench": "machine",
        "cpu": model,
        "cores": os.process_cpu_count(),
        "memory_gib": round(pages * size / 2**30, 1),
        "system": platform.platform(),
        "python": platform.python_version(),
        "load_1_min": round(os.getloadavg()[0], 2),
    }


def main(arguments: list[str]) -> int:
    names = [one for one in arguments if one != "--full"]
    reduced = {} if names or "--full" in arguments else REDUCED_OPTIONS
    known = sorted(path.stem for path in HERE.glob("*.py") if path.stem not in NOT_BENCHMARKS)
    unknown = [name for name in names if name not in known]
    if unknown:
        print(f"Unknown benchmark: {', '.join(unknown)}. Choose from: {', '.join(known)}.", file=sys.stderr)
        return 2
    print(json.dumps(describe_machine()), flush=True)
    failed = [name for name in names or known if not run_benchmark(name, reduced.get(name, ()))]
    if failed:
        print(f"Failed: {', '.join(failed)}.", file=sys.stderr)
    return 1 if failed else 0


def run_benchmark(name: str, options: Sequence[str]) -> bool:
    """Run one benchmark, passing its output through, print its duration and return whether it succeeded."""
    command = [sys.executable, "-m", f"bench.{name}", *options]
    began_s = time.monotonic()
    try:
        code = subprocess.run(command, check=False, cwd=HERE.parent, timeout=LIMIT_S).returncode
    except subprocess.TimeoutExpired:
        print(f"{name} took more than {LIMIT_S} s and was killed.", file=sys.stderr)
        return False
    took_s = round(time.monotonic() - began_s)
    print(json.dumps({"bench": name, "took_s": took_s, "options": " ".join(options)}), flush=True)
    return code == 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
