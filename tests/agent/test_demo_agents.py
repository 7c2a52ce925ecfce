"""The start of the demo's agents, against a real web process, node and database."""

import pytest

from gaia_site.demo import load
from gaia_site.embedded.supervisor import Supervisor
from tests.polling import eventually


class Lines(list):
    """A supervisor's log that keeps its lines."""

    def write(self, _source, line):
        self.append(line)


@pytest.fixture
def first_line(site, tmp_path, monkeypatch):
    """Return a function that starts one agent of the demo, and returns the first line of its output."""
    monkeypatch.setattr(load, "AGENTS", 1)
    lines = Lines()
    supervisor = Supervisor(lines, lambda: None)

    def start():
        content = {"url": site.url, "keys": site.secrets}
        load.start_agents(content, supervisor, {"GAIA_STATE_DIR": str(tmp_path)})
        return eventually(lambda: supervisor.step(0) or lines, "the agent's output")[0]

    yield start
    supervisor.stop(("agent",))


def test_demo_agent_starts_although_a_restored_lease_holds_its_name(site, first_line):
    site.session("demo/agent-1")  # As after a restore, no state file has this lease's token.

    assert first_line().startswith("gaia-agent: registered ")


def test_demo_finds_its_session_behind_a_page_of_older_ones(site, first_line):
    for number in range(100):
        site.session(f"older-{number}")
    site.session("demo/agent-1")

    assert first_line().startswith("gaia-agent: registered ")


def status_after_another_start(site, folder, session_name):
    """End the old sessions as a starting demo does, and return the status of one session."""
    load.end_old_sessions({"url": site.url, "keys": site.secrets}, folder)
    return site.agent("GET", f"sessions/{session_name}?consistency=linearizable").json()["status"]


def test_demo_ends_an_old_session_although_an_earlier_agent_has_none(site, tmp_path):
    site.session("demo/agent-2")

    assert status_after_another_start(site, tmp_path, "demo/agent-2") == "offline"


def test_second_demo_leaves_the_agents_of_a_running_one_alone(site, tmp_path, first_line):
    first_line()

    assert status_after_another_start(site, tmp_path, "demo/agent-1") != "offline"


def test_demo_leaves_other_sessions_alone(site, first_line):
    other = site.session("demo/mine")

    first_line()

    beat = site.agent("POST", "sessions/demo/mine/heartbeat", {"lease_token": other["lease_token"]})
    assert beat.status == 200
