"""`manage.py verify --against` on a system in use: it leaves other work alone and cleans up its own."""

import asyncio
import os
import select
import signal
import subprocess
import sys
from contextlib import closing
from unittest.mock import AsyncMock
from urllib.parse import quote

import pytest
from django.core.management import call_command

from coordination.verify import expiry, run, traffic, verdict
from coordination.verify.api import Api
from coordination.verify.traffic.clients import Load, Names, Traffic
from coordination.verify.traffic.recorder import Recorder
from tests.polling import eventually
from tests.running import ROOT


async def test_verify_against_leaves_other_tasks_alone(site, name, tmp_path):
    task = site.task(name("for-anybody"))

    options = run.Options(base=tmp_path, seed=1, seconds=2.0)
    await run.on_running_system(site.url, site.secrets["admin"], options, lambda line: None)

    found = site.agent("GET", f"tasks/{task['id']}?consistency=linearizable").json()
    assert found["status"] == "pending"


async def test_interrupted_verify_against_completes_its_own_tasks(site, tmp_path, monkeypatch):
    enqueued: asyncio.Queue[str] = asyncio.Queue()
    note = Traffic.note_enqueued

    def noting(load, task):
        note(load, task)
        enqueued.put_nowait(load.names.task_type)

    monkeypatch.setattr(Traffic, "note_enqueued", noting)
    options = run.Options(base=tmp_path, seed=2, seconds=600.0, load=Load(workers=0))
    running = asyncio.create_task(
        run.on_running_system(site.url, site.secrets["agent"], options, lambda line: None)
    )
    task_type = await asyncio.wait_for(enqueued.get(), 60)

    running.cancel()  # asyncio turns Ctrl-C into a cancellation
    with pytest.raises(asyncio.CancelledError):
        await running

    found = site.agent("GET", f"tasks?task_type={task_type}&consistency=linearizable").json()["results"]
    assert {task["status"] for task in found} == {"completed"}


@pytest.mark.parametrize("is_output_read", [True, False])
def test_sigterm_lets_verify_against_finish_its_tasks(site, tmp_path, is_output_read):
    """SIGINT is ignored, as in a script's background job. SIGTERM can come twice, and can kill a `tee` too."""
    command = ["sh", "-c", 'trap "" INT; exec "$@"', "sh", sys.executable, "manage.py", "verify"]
    command += ["--against", site.url, f"--key={site.secrets['agent']}", "--minutes", "10"]
    environment = {**os.environ, "GAIA_DATA_DIR": str(tmp_path), "PYTHONUNBUFFERED": ""}

    def statuses(names: Names) -> set[str]:
        path = f"tasks?task_type={names.task_type}&limit=500&consistency=linearizable"
        return {task["status"] for task in site.agent("GET", path).json()["results"]}

    with subprocess.Popen(
        command, cwd=ROOT, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as verify:
        try:
            assert select.select([verify.stdout], [], [], 60)[0], (
                "the first progress line is still in a buffer"
            )
            names = Names(verify.stdout.readline().removeprefix("run ").partition(":")[0])
            eventually(lambda: statuses(names), "a task of the run", 60)
            if is_output_read:
                verify.terminate()
                assert verify.stdout.readline().startswith("interrupted:")
            else:
                verify.stdout.close()
            verify.terminate()
            code = verify.wait(run.DRAIN_TIMEOUT_S)
        finally:
            verify.kill()

    assert statuses(names) == {"completed"}
    assert code == 128 + signal.SIGTERM


async def test_verify_against_completes_a_task_whose_enqueue_was_not_acknowledged(
    site, tmp_path, monkeypatch
):
    def enqueue_unrecorded(load):
        body = {
            "idempotency_key": load.names.task(1),
            "task_type": load.names.task_type,
            "required_capabilities": [load.names.capability],
        }
        return [load.api.ask("POST", "tasks", body)]

    monkeypatch.setattr(traffic, "roles", enqueue_unrecorded)
    options = run.Options(base=tmp_path, seed=7, seconds=0.2)

    found = await run.on_running_system(site.url, site.secrets["agent"], options, lambda line: None)

    path = f"tasks?task_type={Names(found.run).task_type}&consistency=linearizable"
    assert [task["status"] for task in site.agent("GET", path).json()["results"]] == ["completed"]


async def test_verify_against_paces_heartbeats_to_fit_a_short_run(site, tmp_path, monkeypatch):
    intervals_s = []
    monkeypatch.setattr(traffic, "roles", lambda load: intervals_s.append(load.heartbeat_s) or [])
    options = run.Options(base=tmp_path, seed=3, seconds=0.2)

    await run.on_running_system(site.url, site.secrets["agent"], options, lambda line: None)

    assert intervals_s[0] * verdict.SUCCESSES_MIN <= options.seconds


async def test_verify_seed_can_be_reused_against_the_same_system(site, tmp_path):
    async def first_enqueue(run_name):
        recorder = Recorder(tmp_path / run_name)
        async with Api([site.url], site.secrets["agent"]) as api:
            client = Traffic(api, recorder, Names(run_name), Load(), seed=4).client("e0")
            body = {"idempotency_key": run_name, "task_type": run_name, "required_capabilities": [run_name]}
            with closing(recorder):
                return await client.do("task.enqueue", run_name, "POST", "tasks", body)

    answers = [await first_enqueue(f"verify-again-{number}") for number in (1, 2)]

    assert [answer.status for answer in answers] == [201, 201]


async def test_lock_that_stays_held_is_reported_but_one_that_expires_is_not(
    site, name, tmp_path, monkeypatch
):
    for other_probe in ("_claim_expires", "_lease_expires"):  # this site's leases are too long for them
        monkeypatch.setattr(expiry, other_probe, AsyncMock())
    names = Names(name("stuck"))
    async with Api([site.url], site.secrets["agent"]) as api:
        for number, ttl_s in enumerate([0.3, 60.0]):
            path = f"locks/{quote(names.lock(number), safe='')}/acquire"
            assert (await api.ask("POST", path, {"owner_id": "gone", "ttl_s": ttl_s})).is_ok

        with closing(Recorder(tmp_path / "history.jsonl")) as recorder:
            troubles = await expiry.probe(Traffic(api, recorder, names, Load(), seed=6), timeout_s=6.0)

    assert troubles == [f"{names.lock(1)} did not expire within 6 s"]


async def test_verify_against_leaves_none_of_its_sessions_online(site, tmp_path):
    options = run.Options(base=tmp_path, seed=5, seconds=2.0)

    found = await run.on_running_system(site.url, site.secrets["agent"], options, lambda line: None)

    newest = site.agent("GET", "sessions?ordering=-created_at&limit=500&consistency=linearizable").json()
    assert {one["status"] for one in newest["results"] if found.run in one["session_name"]} == {"offline"}


def test_ctrl_c_ends_verify_with_exit_code_130_and_no_traceback(monkeypatch, capfd):
    def interrupted(folder):
        raise KeyboardInterrupt

    monkeypatch.setattr(run, "recheck", interrupted)

    with pytest.raises((SystemExit, KeyboardInterrupt)) as ended:
        call_command("verify", "--check", "anywhere")

    assert (ended.value.code, capfd.readouterr().err) == (130, "interrupted: no verdict\n")
