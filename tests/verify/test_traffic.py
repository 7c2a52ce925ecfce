"""The traffic of `verify`: it provokes the cases being checked, and reports a watcher that got no events."""

import asyncio
from contextlib import closing, suppress
from unittest.mock import AsyncMock, Mock

import pytest

from coordination.verify import run
from coordination.verify.api import PAGE, PAGES_MAX, Answer, Api
from coordination.verify.history import read
from coordination.verify.traffic import clients, sessions, tasks, watchers
from coordination.verify.traffic.clients import Load, Names, Traffic
from coordination.verify.traffic.recorder import Recorder
from tests.verify.histories import seen


def quiet_traffic() -> Traffic:
    return Traffic(Mock(count=1), Mock(), Names("run"), Load(), seed=1)


@pytest.mark.parametrize(("granted", "late"), [(0, set()), (8, {7})], ids=["refused", "taken over"])
def test_contender_sends_an_old_lease_token_only_after_a_takeover(monkeypatch, granted, late) -> None:
    """Any earlier, its heartbeats would keep the lease alive and nobody would take over."""
    load = quiet_traffic()
    load.live_sessions[load.names.session("shared", 0)] = 7
    register, beat = AsyncMock(return_value=granted), AsyncMock()
    monkeypatch.setattr(sessions, "register_session", register)
    monkeypatch.setattr(sessions, "send_heartbeat", beat)
    monkeypatch.setattr(Traffic, "pause", AsyncMock())
    monkeypatch.setattr(Traffic, "is_over", property(lambda _: register.called))

    asyncio.run(sessions.contend(load.client("contender"), 0))

    assert {call.args[2] for call in beat.call_args_list} == late


def test_claim_supersedes_only_an_earlier_token_of_the_same_task() -> None:
    """A delayed response can bring an old token last. A completion with the newer one would then be accepted."""
    load, claims = quiet_traffic(), [("a", 5), ("b", 6), ("a", 9), ("a", 7), ("a", 12)]

    assert [load.note_claimed(task, token) for task, token in claims] == [0, 0, 5, 0, 9]


def test_record_has_the_revision_of_a_response_and_the_time_of_giving_up(tmp_path, monkeypatch) -> None:
    api = Mock(count=1, attempt=AsyncMock(side_effect=[Answer(200, {}, 41), None]))
    recorder = Recorder(tmp_path / "history.jsonl")
    client = Traffic(api, recorder, Names("run"), Load(), seed=1).client("worker")
    monkeypatch.setattr(clients, "OPERATION_DEADLINE_S", -1.0)

    for _ in range(2):
        asyncio.run(sessions.send_heartbeat(client, "s", 1))
    recorder.close()

    answered, lost = read(tmp_path / "history.jsonl")
    assert (answered.revision, answered.gave_up_ns) == (41, None)
    assert (lost.revision, lost.return_ns) == (0, None)
    assert (lost.gave_up_ns or 0) >= lost.invoke_ns


def test_watcher_that_received_only_empty_pages_is_reported(monkeypatch) -> None:
    """Such a watcher appears nowhere in the record, so no check of the record could notice its missing events."""
    load = quiet_traffic()
    load.watched_to |= {"told": 5, "untold": 5}
    load.seen.append(seen("told", 5, "lock_acquired", "l"))
    for module in (run, tasks):
        monkeypatch.setattr(module, "all_tasks", AsyncMock(return_value={}))
    monkeypatch.setattr(run, "all_events", AsyncMock(return_value=[seen("history", 5, "lock_acquired", "l")]))

    async def end() -> list[str]:
        _, troubles = await run._drain_and_fetch(load, [asyncio.ensure_future(asyncio.sleep(0))], after=0)
        return troubles

    assert asyncio.run(end()) == ["untold received no events"]


@pytest.mark.parametrize(("answer", "goes_on"), [(None, True), (Answer(412, {}, 0), False)])
def test_completions_with_unknown_outcomes_do_not_stop_the_enqueuers(answer, goes_on) -> None:
    load = quiet_traffic()
    client = Mock(
        traffic=load, do=AsyncMock(return_value=answer), think=AsyncMock(), rng=load.client("e").rng
    )
    client.is_over.side_effect = [False, True]
    for task in map(str, range(load.load.open_tasks_max)):
        load.note_enqueued(task)
        asyncio.run(tasks._complete(client, task, 1))

    asyncio.run(tasks.enqueue(client))

    assert (client.do.call_args.args[0] == "task.enqueue") is goes_on
    assert load.open_tasks == load.load.open_tasks_max


@pytest.mark.parametrize("method", ["PUT", "DELETE"])
async def test_attempt_whose_connection_breaks_is_unknown_and_not_sent_again(method) -> None:
    """The 404 of a silent retry would deny a deletion that a web process made just before it was killed."""
    requests: list[bytes] = []

    async def hang_up_on_the_second(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(asyncio.IncompleteReadError):
            while True:
                requests.append(await reader.readuntil(b"\r\n\r\n"))
                if len(requests) == 2:
                    return
                writer.write(b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n")

    server = await asyncio.start_server(hang_up_on_the_second, "127.0.0.1", 0)
    async with server, Api([f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"], "key") as api:
        await api.attempt("GET", "tasks/t")
        answer = await api.attempt(method, "tasks/t")

    assert (answer, len(requests)) == (None, 2)


def test_watchers_keep_as_many_events_as_the_history_can_have() -> None:
    """An event that is dropped from the record would be reported as one that the watcher did not receive."""
    load = quiet_traffic()
    load.seen = [seen("w", 1, "lock_acquired", "l")] * (load.load.watchers * PAGES_MAX * PAGE - 1)

    watchers._note(
        load, "w", [{"index": 2, "sequence": 0, "kind": "lock_expired", "subject": "l", "data": {}}]
    )

    assert load.seen[-1].index == 2
