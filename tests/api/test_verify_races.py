"""The repeated claims of the races workload, against a correct system."""

from contextlib import closing

import pytest

from coordination.verify.api import Api
from coordination.verify.races import Races
from coordination.verify.traffic.clients import Load, Names, Traffic
from coordination.verify.traffic.recorder import Recorder
from coordination.verify.traffic.sessions import lease_of_new_session


@pytest.mark.parametrize("is_in_doubt", [True, False])
async def test_repeated_claim_may_lack_only_a_task_whose_removal_was_still_under_way(
    site, name, tmp_path, monkeypatch, is_in_doubt
):
    """An admin's calls from an earlier round can be held up by a fault, and arrive just before the repeat."""
    async with Api([site.url], site.secrets["admin"]) as api:
        with closing(Recorder(tmp_path / "history.jsonl")) as recorder:
            traffic = Traffic(api, recorder, Names(name("late")), Load(), seed=1)
        traffic.stopping.set()
        races = Races(traffic)
        await races.run()
        races._lease = await lease_of_new_session(traffic, "race")
        await races._enqueue()
        task_id = next(iter(races._races))
        for verb in ("cancel", "delete") if is_in_doubt else ():
            races._races[task_id].note(verb, None)

        async def send_after_the_removal(*call):
            await api.require("POST", f"tasks/{task_id}/cancel", {})
            await api.require("DELETE", f"tasks/{task_id}")
            return await api.ask(*call)

        monkeypatch.setattr(races, "_send", send_after_the_removal)
        claimed = await races._claim()
        await api.require("DELETE", f"sessions/{races._lease.pop('session_name')}", races._lease)

    differing = [one for one, race in races._races.items() if race.differs_on_repeat]
    assert task_id in {task["id"] for task in claimed}
    assert differing == ([] if is_in_doubt else [task_id])
