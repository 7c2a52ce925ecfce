"""`manage.py verify` end to end: it passes on the real system and fails on deliberately broken nodes."""

import asyncio
import json
import os
import subprocess
import sys
import time
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from django.core.management import CommandError, call_command

from coordination.verify.cluster import THIS_VERSION, EphemeralSystem, Settings
from coordination.verify.faults import Faults, PlannedFault
from coordination.verify.history import OPS, encode, read
from coordination.verify.network import Proxies
from coordination.verify.promises.record import Finding, Record, Result
from coordination.verify.run import _check_convergence, _save_record, recheck
from coordination.verify.verdict import Verdict, as_json
from tests.running import ROOT, inherited
from tests.verify.histories import Script

TIMEOUT_S = 420
"""On a cluster that never recovers, several of the final checks each wait for a minute."""
SETTINGS = {"RAFT_HEARTBEAT_TIMEOUT": "300ms", "RAFT_ELECTION_TIMEOUT": "900ms"}
"""Longer timeouts: two cores are shared with other tests, and elections caused by load would only cost time."""
DETECTED_BY = {
    "stale_token": "lock tokens",
    "stale_lease": "lease tokens",
    "stale_claim": "completions",
    "short_claims": "claims last",
    "lost_update": "registers",
    "forget_requests": "races",
    "stuck_lock": "in the end",
    "stuck_claim": "in the end",
    "stuck_lease": "in the end",
    "revived_lease": "in the end",
    "short_leases": "leases last",
    "same_lease": "lease tokens",
    "hasty_retry": "dependencies",
    "blind_claim": "empty claims",
    "last_in_first_out": "lock order",
    "deaf_locks": "lock wake-ups",
    "deaf_claims": "claim wake-ups",
    "late_cancel": "races",
    "uncounted_delete": "races",
    "apply_twice": "convergence",
    "skip_sync": "facts",
    "stale_read": "fresh reads",
}
"""A check that fails for each broken build of `bad_node.py`, as docs/verify.md lists them."""


def run(*command: str, **settings: str) -> tuple[int, dict[str, Any], str]:
    """Run a Python command, and return its exit code, its verdict and all its output."""
    done = subprocess.run(
        [sys.executable, *command],
        cwd=ROOT,
        env=inherited() | SETTINGS | settings,
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
        check=False,
    )
    lines = [line for line in done.stdout.splitlines() if line.startswith("{")]
    assert lines, done.stdout + done.stderr
    return done.returncode, json.loads(lines[-1]), done.stdout + done.stderr


def broken(verdict: dict[str, Any]) -> set[str]:
    return {result["check"] for result in verdict["results"] if result["findings"]}


@pytest.mark.timeout(TIMEOUT_S)
def test_verify_passes_under_leader_kills_and_pauses(tmp_path: Path) -> None:
    code, verdict, output = run(
        *("manage.py", "verify", "--nodes", "3", "--minutes", "0.3", "--seed", "35", "--json"),
        *("--faults", "kill-leader,pause,rolling", "--network", "proxies"),
        GAIA_DATA_DIR=str(tmp_path),
    )

    assert (code, broken(verdict), verdict["held"]) == (0, set(), True), output
    assert {fault["kind"] for fault in verdict["faults"]} <= {"kill-leader", "pause"}
    assert verdict["faults"][0]["kind"] == "kill-leader"
    assert "rolling" in verdict["notes"][0], "there is no time left for it"
    assert all(fault["recovery_s"] is not None for fault in verdict["faults"])
    history = read(Path(verdict["folder"]) / "history.jsonl")
    assert {one.op for one in history} == set(OPS)
    assert sum(one.is_ok for one in history) > 100
    assert not {"dependencies", "races"} & set(verdict["unjudged"]), output
    assert "dependencies" in {result.check for result in recheck(Path(verdict["folder"])).results}


@pytest.mark.timeout(TIMEOUT_S)
def test_upgrade_from_starts_the_earlier_version_once_and_never_again(tmp_path: Path) -> None:
    earlier = tmp_path / "earlier"
    python = earlier / ".venv" / "bin" / "python"
    python.parent.mkdir(parents=True)
    python.write_text(f'#!/bin/sh\necho "$2" >>started\ncd "{ROOT}"\nexec "{sys.executable}" "$@"\n')
    python.chmod(0o755)
    (earlier / "manage.py").touch()

    code, verdict, output = run(
        *("manage.py", "verify", "--nodes", "1", "--minutes", "0.2", "--seed", "5", "--json"),
        *("--faults", "", "--network", "proxies", "--upgrade-from", str(earlier)),
        GAIA_DATA_DIR=str(tmp_path),
    )

    assert (code, broken(verdict)) == (0, set()), output
    assert [fault["detail"].partition(":")[0] for fault in verdict["faults"]] == ["upgrade"]
    started = sorted((earlier / "started").read_text().split())
    assert started == ["coordination.verify.prepare", "raft_node", "web", "web"]


def test_checkouts_env_file_does_not_affect_the_ephemeral_system(tmp_path: Path) -> None:
    (tmp_path / ".env").write_text("ALLOWED_HOSTS=gaia.example\nMETRICS_ADDR=10.0.0.1:7611\n")
    system = EphemeralSystem(Settings(tmp_path, nodes=0), Proxies())
    system._database, system._broker = Mock(url=""), Mock(url="")
    program = f"""
import pathlib, gaia_site.env
found = gaia_site.env.load(pathlib.Path({str(tmp_path)!r}))
print("127.0.0.1" in found.allowed_hosts, found.metrics_addr)
"""

    said = subprocess.check_output([sys.executable, "-c", program], cwd=ROOT, env=system.environment("web"))

    assert said.split() == [b"True", b"None"]


def test_run_whose_record_would_be_too_long_to_check_is_refused(monkeypatch) -> None:
    monkeypatch.setattr("coordination.verify.run.on_ephemeral_system", Mock(side_effect=AssertionError))

    with pytest.raises(CommandError, match=r"--minutes.*at most 240"):
        call_command("verify", "--minutes=1440", "--network=proxies")


def test_upgrade_from_a_checkout_without_a_venv_is_refused(tmp_path: Path) -> None:
    with pytest.raises(CommandError, match=r"--upgrade-from.*make venv"):
        call_command("verify", "--upgrade-from", str(tmp_path))


@pytest.mark.timeout(TIMEOUT_S)
@pytest.mark.skipif(not os.environ.get("GAIA_BAD_BUILDS"), reason="takes twenty minutes; `make soak` runs it")
@pytest.mark.parametrize(("build", "check"), DETECTED_BY.items())
def test_verify_detects_each_broken_build(tmp_path: Path, build: str, check: str) -> None:
    _, verdict, output = run("-m", "tests.verify.bad", build, "--folder", str(tmp_path), "--seconds", "20")

    assert check in broken(verdict), output


@pytest.mark.timeout(TIMEOUT_S)
def test_verify_detects_nodes_that_grant_a_held_lock(tmp_path: Path) -> None:
    code, verdict, output = run("-m", "tests.verify.bad", "two_holders", "--folder", str(tmp_path))

    assert (code, verdict["held"]) == (1, False), output
    assert "lock holds" in broken(verdict), output
    witnesses = [finding for result in verdict["results"] for finding in result["findings"]]
    assert any(finding["operations"] for finding in witnesses)


@pytest.mark.parametrize(("polls_behind", "is_held"), [(0, True), (2, True), (100, False)])
async def test_nodes_have_diverged_only_if_they_keep_differing(monkeypatch, polls_behind, is_held) -> None:
    """A node that has yet to apply a rejected command has the same revision and clock, but other bytes."""
    monkeypatch.setattr("coordination.verify.run.CONVERGE_PAUSE_S", 0)
    polls = [
        {0: ((7, 900), b"newest"), 1: ((7, 900), content)}
        for content in [b"other"] * polls_behind + [b"newest"]
    ]
    system = Mock(settings=Mock(nodes=2), states=Mock(side_effect=polls))

    result = await _check_convergence(system, Mock(live_sessions={}))

    assert result.held is is_held


def test_recheck_keeps_a_failed_convergence_result(tmp_path: Path) -> None:
    script = Script()
    for number in range(10):
        script.write(number / 10, number / 10 + 0.05, number)
    (tmp_path / "history.jsonl").write_bytes(b"".join(map(encode, script.operations)))
    assert recheck(tmp_path).held
    differ = Result("convergence", "the same state", 3, (Finding("convergence", "", "nodes differ"),))
    first = Verdict("run", 7, "throw-away", 3, "proxies", 1.0, str(tmp_path), {}, (), [differ])
    (tmp_path / "verdict.json").write_text(as_json(first))

    again = recheck(tmp_path)

    assert [result for result in again.results if not result.held] == [differ]
    assert (again.held, again.nodes) == (False, 3)


@pytest.mark.parametrize(("events", "held"), [(None, True), ([], False)], ids=["not fetched", "empty"])
def test_recheck_misses_events_only_if_they_were_fetched(tmp_path: Path, events, held: bool) -> None:
    script = Script()
    script.acquire(0, 1, "a", 5)
    (tmp_path / "history.jsonl").write_bytes(b"".join(map(encode, script.operations)))
    first = Verdict("run", 7, "throw-away", 3, "proxies", 1.0, str(tmp_path), {}, (), [])
    _save_record(tmp_path, script.record(events=events), first)

    again = {result.check: result for result in recheck(tmp_path).results}

    assert again["facts"] == script.results(events=events)["facts"]
    assert again["facts"].held is held


def test_single_node_run_notes_the_faults_it_did_not_try(tmp_path: Path, monkeypatch) -> None:
    """This runs the real command around a mocked system in which nothing happens."""
    system = Mock(folder=tmp_path, deaths=[], parts=[], start=AsyncMock(), close=AsyncMock())
    system.network.kind = "proxies"
    faults = Mock(done=[], troubles=[])
    stand_ins = {
        "_system": Mock(return_value=system),
        "Api": Mock(return_value=AsyncMock()),
        "Faults": Mock(return_value=faults),
        "_watch": Mock(),
        "chains.run": AsyncMock(return_value=()),
        "Races": Mock(
            return_value=Mock(run=AsyncMock(), judge=AsyncMock(return_value=Result("races", "", 0)))
        ),
        "_under_load": AsyncMock(),
        "_settle": AsyncMock(return_value=[]),
        "_drain_and_fetch": AsyncMock(return_value=(Record(operations=(), lease_s=6.0, slack_s=0.0), [])),
        "expiry.probe": AsyncMock(return_value=[]),
        "_check_convergence": AsyncMock(return_value=Result("convergence", "", 0)),
    }
    for name, stand_in in stand_ins.items():
        monkeypatch.setattr(f"coordination.verify.run.{name}", stand_in)
    monkeypatch.setattr(
        "coordination.management.commands.verify.settings", Mock(GAIA=Mock(data_dir=tmp_path))
    )

    with pytest.raises(SystemExit):
        call_command("verify", "--nodes=1", "--faults=kill,partition", "--network=proxies", "--json")

    assert {fault.kind for fault in faults.run.call_args.args[0]} == {"kill"}
    assert list(recheck(tmp_path).notes) == ["not tried in this run: kill, partition"]


def test_empty_history_fails_the_traffic_check(tmp_path: Path) -> None:
    (tmp_path / "history.jsonl").touch()

    assert [result.check for result in recheck(tmp_path).results if not result.held] == ["traffic"]


def test_added_node_that_never_catches_up_is_reported() -> None:
    system = Mock(version=THIS_VERSION, network=Mock(spec=["add", "address"]))
    system.joining_part.return_value = Mock(is_running=False, end=AsyncMock())
    faults = Faults(system, AsyncMock(), on_done=Mock())

    asyncio.run(faults.run([PlannedFault("membership", 0.0, 0.0, 0)], time.monotonic() + 3600))

    (trouble,) = faults.troubles
    assert "did not catch up" in trouble


def test_enter_namespaces_returns_false_without_the_ip_command(tmp_path: Path) -> None:
    asking = "from coordination.verify.network import enter_namespaces; print(enter_namespaces())"

    output = subprocess.check_output(
        [sys.executable, "-c", asking], cwd=ROOT, env={"PATH": str(tmp_path)}, timeout=TIMEOUT_S
    )

    assert output.strip() == b"False"
