"""`manage.py cluster` against real nodes and their files: status, members, backup, restore, inspection."""

import dataclasses
import errno
import json
import os
import subprocess
import sys
from io import StringIO
from unittest.mock import Mock

import pytest
from django.core.exceptions import ImproperlyConfigured
from django.core.management import CommandError, call_command
from django.db import OperationalError
from django.urls import reverse

from coordination import selectors, services
from coordination.admin.cluster import sentence_of
from coordination.errors import NotAvailable
from coordination.log.client import node_client
from coordination.log.disk import DataDirectory, DiskFull
from coordination.log.journal import Journal
from coordination.machine.codec import decode_snapshot
from coordination.machine.machine import Machine
from coordination.machine.versions import DATA_VERSION
from coordination.node.archive import packed, save
from tests.cluster import ROOT, Cluster
from tests.coordination.fleet import CALLER, claimed, registered


def run_cluster_command(*arguments: str) -> list[dict]:
    out = StringIO()
    call_command("cluster", *arguments, "--json", stdout=out)
    return [json.loads(line) for line in out.getvalue().splitlines()]


@pytest.mark.usefixtures("live_node")
def test_status_and_members_report_a_healthy_single_node_cluster():
    (status,) = run_cluster_command("status")

    assert (status["role"], status["healthy"]) == ("leader", True)
    assert [member["id"] for member in run_cluster_command("members")] == [status["node_id"]]
    out = StringIO()
    call_command("cluster", "status", stdout=out)
    assert "  healthy=True  " in out.getvalue()
    assert "members" not in out.getvalue()


@pytest.mark.usefixtures("live_node")
def test_status_shows_the_versions_unless_an_earlier_release_reports_it(monkeypatch):
    def versions() -> tuple[int | None, int | None]:
        (status,) = run_cluster_command("status")
        return status["cluster_version"], status["members"][0]["data_version"]

    assert versions() == (DATA_VERSION, DATA_VERSION)

    earlier = node_client().status()
    del earlier["cluster_version"], earlier["members"][0]["data_version"]
    monkeypatch.setattr(node_client(), "statuses", lambda: {"n0": earlier})
    assert versions() == (None, None)


@pytest.mark.usefixtures("live_node")
@pytest.mark.parametrize("failure", [OperationalError, ImproperlyConfigured], ids=["away", "not named"])
def test_status_works_without_postgresql(monkeypatch, failure):
    """`add` and `remove` end by reading the status, so they would otherwise fail after making their change."""
    monkeypatch.setattr(services.cluster, "projected_revision", Mock(side_effect=failure))

    (status,) = run_cluster_command("status")

    assert status["role"] == "leader"


@pytest.mark.usefixtures("live_node")
@pytest.mark.parametrize(("query", "status"), [("", 200), ("?min_index=1", 503)])
def test_api_gives_the_status_without_postgresql_unless_it_must_wait(
    monkeypatch, admin_client, query, status
):
    with monkeypatch.context() as outage:
        for module in (services.cluster, selectors):
            outage.setattr(module, "projected_revision", Mock(side_effect=OperationalError))
        answer = admin_client.get(f"/api/v1/cluster{query}")

    assert answer.status_code == status


@pytest.mark.usefixtures("live_node")
def test_status_of_two_leaders_is_that_of_the_later_term(monkeypatch):
    deposed = node_client().status()
    elected = deposed | {"term": deposed["term"] + 1, "applied_index": deposed["applied_index"] - 1}
    monkeypatch.setattr(node_client(), "statuses", lambda: {"n0": deposed, "n1": elected})

    assert services.cluster_status().term == elected["term"]


@pytest.mark.usefixtures("live_node")
def test_stalled_projection_is_unhealthy_however_small_its_lag(monkeypatch):
    seen = node_client().status()
    stuck = seen | {"stuck_s": seen["stuck_s"] + 3600}
    monkeypatch.setattr(node_client(), "statuses", lambda: {"n0": stuck})

    (status,) = run_cluster_command("status")

    assert not status["healthy"]
    assert status["trouble"].startswith("the projection has been stalled for 36")


@pytest.mark.usefixtures("live_node")
def test_cluster_is_unhealthy_while_postgresql_is_read_only(monkeypatch):
    monkeypatch.setattr(services.cluster, "database_takes_writes", lambda: False)

    status = services.cluster_status()

    assert not status.healthy
    assert sentence_of(status) == "Unhealthy: PostgreSQL is not accepting writes."


@pytest.mark.usefixtures("live_node")
def test_restored_backup_keeps_leases_tasks_and_locks(tmp_path):
    session = registered()
    task = claimed(session)
    services.acquire_lock("precious", "me", ttl_s=600, by=CALLER)
    file = tmp_path / "backup"
    run_cluster_command("backup", str(file))
    assert file.stat().st_mode & 0o777 == 0o600
    before = decode_snapshot(node_client().state())
    copy = Cluster(3, database_url=None)
    try:
        printed = [
            subprocess.check_output(
                [sys.executable, str(ROOT / "manage.py"), "cluster", "restore", str(file), "--json"],
                env=node.environment,
                cwd=ROOT,
                timeout=60,
            )
            for node in copy.nodes
        ]
        client = copy.start().client()
        after, cluster_id = decode_snapshot(client.state()), client.status()["cluster_id"]
    finally:
        copy.close()

    assert [json.loads(line)["cluster_id"] for line in printed] == [cluster_id] * 3
    assert [one.lease_token for one in after.sessions] == [one.lease_token for one in before.sessions]
    assert str(task.id) in {one.task_id for one in after.tasks}
    assert [lock.fencing_token for lock in after.locks] == [lock.fencing_token for lock in before.locks]
    assert after.revision > before.revision - 1


@pytest.mark.usefixtures("live_node")
@pytest.mark.parametrize("node_id", [".", ".."])
def test_removing_an_id_of_dots_reports_that_there_is_no_such_member(node_id):
    with pytest.raises(CommandError) as raised:
        run_cluster_command("remove", node_id)

    assert str(raised.value) == f"there is no member {node_id}"


@pytest.mark.usefixtures("live_node")
def test_wrong_secret_is_reported_as_such_and_not_as_an_outage(settings, tmp_path):
    settings.GAIA = dataclasses.replace(settings.GAIA, cluster_secret="another" * 6)

    with pytest.raises(CommandError, match="not signed with this cluster's secret"):
        run_cluster_command("backup", str(tmp_path / "backup"))
    with pytest.raises(CommandError, match="not signed with this cluster's secret"):
        run_cluster_command("status")


def test_backup_that_fails_to_fsync_leaves_no_file(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "fsync", Mock(side_effect=OSError(errno.ENOSPC, "No space left")))

    with pytest.raises(OSError, match="No space"):
        save(packed(Machine().snapshot()), tmp_path / "backup")

    assert not (tmp_path / "backup").exists()


def test_interrupted_backup_leaves_no_file(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "fsync", Mock(side_effect=KeyboardInterrupt))

    with pytest.raises(KeyboardInterrupt):
        save(packed(Machine().snapshot()), tmp_path / "backup")

    assert not (tmp_path / "backup").exists()


def test_restore_derives_the_cluster_id_from_the_name_option(tmp_path, settings):
    save(packed(Machine().snapshot()), tmp_path / "backup")

    def cluster_id(folder, *name):
        settings.GAIA = dataclasses.replace(settings.GAIA, cluster_data_dir=tmp_path / folder)
        run_cluster_command("restore", str(tmp_path / "backup"), *name)
        return json.loads((tmp_path / folder / "identity.json").read_text())["cluster_id"]

    assert cluster_id("left over") != cluster_id("a", "--name", "again") == cluster_id("b", "--name", "again")


def test_nodes_restored_with_different_members_are_different_clusters(tmp_path, settings):
    """Under one cluster id both groups would lead and use the database, and one would dismiss the other."""
    save(packed(Machine().snapshot()), tmp_path / "backup")

    def cluster_id(node_id, *listed):
        settings.GAIA = dataclasses.replace(
            settings.GAIA,
            cluster_enabled=True,
            cluster_node_id=node_id,
            cluster_advertise_addr=f"{node_id}:7400",
            cluster_data_dir=tmp_path / node_id,
            cluster_discovery_nodes=tuple(f"{member}={member}:7400" for member in listed),
        )
        run_cluster_command("restore", str(tmp_path / "backup"))
        return json.loads((tmp_path / node_id / "identity.json").read_text())["cluster_id"]

    assert cluster_id("a", "a") != cluster_id("b", "a", "b", "c") == cluster_id("c", "c", "b", "a")


def test_restore_writes_nothing_if_the_node_would_refuse_its_list_of_members(tmp_path, settings):
    """The list is part of the cluster id, so correcting it afterwards would be too late."""
    save(packed(Machine().snapshot()), tmp_path / "backup")
    settings.GAIA = dataclasses.replace(
        settings.GAIA,
        cluster_enabled=True,
        cluster_advertise_addr="a:7400",
        cluster_data_dir=tmp_path / "data",
        cluster_discovery_nodes=("a:7400", "b:7400"),
    )

    with pytest.raises(CommandError, match="has no id for b:7400"):
        run_cluster_command("restore", str(tmp_path / "backup"))

    assert not (tmp_path / "data").exists()


def test_restore_is_refused_when_bootstrap_is_disabled(tmp_path, settings):
    """Discovery lists differ in a cluster that has grown, and each node would use its own."""
    save(packed(Machine().snapshot()), tmp_path / "backup")
    settings.GAIA = dataclasses.replace(
        settings.GAIA, cluster_data_dir=tmp_path / "data", cluster_bootstrap=False
    )

    with pytest.raises(CommandError, match="the same CLUSTER_DISCOVERY_NODES"):
        run_cluster_command("restore", str(tmp_path / "backup"))

    assert not (tmp_path / "data").exists()


def test_restore_refuses_a_damaged_backup(tmp_path):
    file = tmp_path / "backup"
    file.write_bytes(os.urandom(100))

    with pytest.raises(CommandError, match="not a cluster backup"):
        run_cluster_command("restore", str(file))


def test_restore_refuses_a_non_empty_data_directory(tmp_path, settings):
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / "journal-0").write_bytes(b"precious")
    (tmp_path / "backup").write_bytes(packed(Machine().snapshot()))
    settings.GAIA = dataclasses.replace(settings.GAIA, cluster_data_dir=tmp_path / "data")

    with pytest.raises(CommandError, match="not empty"):
        run_cluster_command("restore", str(tmp_path / "backup"))


def test_restore_on_a_full_disk_reports_it_and_can_be_repeated(tmp_path, settings, monkeypatch):
    (tmp_path / "backup").write_bytes(packed(Machine().snapshot()))
    settings.GAIA = dataclasses.replace(settings.GAIA, cluster_data_dir=tmp_path / "data")

    with monkeypatch.context() as full:
        full.setattr(DataDirectory, "create", Mock(side_effect=DiskFull("no room")))
        with pytest.raises(CommandError, match="no room"):
            run_cluster_command("restore", str(tmp_path / "backup"))

    assert run_cluster_command("restore", str(tmp_path / "backup"))


def test_restore_accepts_a_directory_with_only_lost_and_found(tmp_path, settings):
    (tmp_path / "data" / "lost+found").mkdir(parents=True)
    (tmp_path / "backup").write_bytes(packed(Machine().snapshot()))
    settings.GAIA = dataclasses.replace(settings.GAIA, cluster_data_dir=tmp_path / "data")

    run_cluster_command("restore", str(tmp_path / "backup"))

    assert (tmp_path / "data" / "identity.json").exists()


@pytest.mark.usefixtures("live_node")
def test_inspect_journal_reads_the_journal_of_a_running_node(live_node):
    registered()

    lines = run_cluster_command("inspect-journal", str(live_node.folder / "n0"))

    assert any("SessionRegister" in line["commands"] for line in lines)
    assert not any("undecodable" in line["commands"] for line in lines)
    assert {line["kind"] for line in lines} <= {"entry", "cut", "vote", "reset", "segment"}


def test_inspect_journal_fails_without_a_folder_or_a_journal(tmp_path):
    with pytest.raises(CommandError, match="there is no folder"):
        run_cluster_command("inspect-journal", str(tmp_path / "mistyped"))
    with pytest.raises(CommandError, match="there is no journal"):
        run_cluster_command("inspect-journal", str(tmp_path))


def journal_in(folder, *, changed_vote):
    """Write a journal of three separately synced votes, and corrupt the vote of term `changed_vote`, if any."""
    disk = DataDirectory(folder)
    journal = Journal(disk)
    journal.reset(2, 1)
    for term in (1, 2, 3):
        journal.setCurrentTerm(term, f"candidate-{term}")
        journal.sync()
    journal.close()
    disk.close()
    (file,) = folder.glob("journal-*")
    file.write_bytes(file.read_bytes().replace(b"candidate-%d" % changed_vote, b"candidate-0"))
    return str(folder)


def test_inspect_journal_lists_a_damaged_record_and_fails(tmp_path):
    out = StringIO()

    with pytest.raises(CommandError, match="will refuse to start"):
        call_command("cluster", "inspect-journal", journal_in(tmp_path, changed_vote=2), stdout=out)

    assert "kind=damaged" in out.getvalue()


def test_json_flag_is_accepted_before_the_subcommand(tmp_path):
    folder, out = journal_in(tmp_path, changed_vote=9), StringIO()

    call_command("cluster", "--json", "inspect-journal", folder, stdout=out)

    assert [json.loads(line) for line in out.getvalue().splitlines()] == run_cluster_command(
        "inspect-journal", folder
    )


def test_inspect_journal_succeeds_on_a_torn_tail(tmp_path):
    assert run_cluster_command("inspect-journal", journal_in(tmp_path, changed_vote=3))[-1]["kind"] == "torn"


@pytest.mark.parametrize("changed_vote", [9, 2], ids=["intact", "damaged"])
def test_inspect_journal_exits_quietly_on_a_broken_pipe(tmp_path, changed_vote):
    folder = journal_in(tmp_path, changed_vote=changed_vote)
    reading, writing = os.pipe()
    os.close(reading)

    with os.fdopen(writing, "wb") as pipe:
        done = subprocess.run(
            [sys.executable, str(ROOT / "manage.py"), "cluster", "inspect-journal", folder],
            stdout=pipe,
            stderr=subprocess.PIPE,
            text=True,
            timeout=60,
            check=False,
        )

    assert (done.returncode, done.stderr) == (141, "")


@pytest.fixture
def fake_status(live_node, monkeypatch):
    """A function that fakes the status of n0, the only node that responds.

    It takes n0's role, and a (role, seconds since last seen) pair for each other member.
    """
    seen = node_client().status()

    def set_status(role, *others):
        members = [
            {"id": f"n{number}", "address": "", "role": its, "match_index": 0, "lag": 0, "last_seen_s": ago_s}
            for number, (its, ago_s) in enumerate([(role, 0.0), *others])
        ]
        leader = next((member["id"] for member in members if member["role"] == "leader"), "")
        status = seen | {"node_id": "n0", "role": role, "leader": leader, "members": members, "stuck_s": 0.0}
        monkeypatch.setattr(node_client(), "statuses", lambda: {"n0": status})

    return set_status


@pytest.mark.parametrize("other_id", ["theirs", ""], ids=["of another cluster", "that has yet to join"])
def test_status_is_unhealthy_only_if_a_node_names_another_cluster(live_node, monkeypatch, other_id):
    ours = node_client().status() | {"stuck_s": 0.0}
    other = ours | {"role": "follower", "cluster_id": other_id}
    monkeypatch.setattr(node_client(), "statuses", lambda: {"ours": ours, "other": other})

    (status,) = run_cluster_command("status")

    assert status["healthy"] == (not other_id)
    assert ("different clusters" in status["trouble"]) == bool(other_id)


def test_snapshot_fails_if_a_member_does_not_confirm_it(fake_status, monkeypatch):
    monkeypatch.setattr(node_client(), "snapshot", lambda: [{"node_id": "n0", "applied_index": 7}])
    fake_status("leader")
    assert len(run_cluster_command("snapshot")) == 1
    fake_status("leader", ("follower", 600.0))
    out = StringIO()

    with pytest.raises(CommandError, match=r"not confirmed by n1\b.*CLUSTER_NODE_URLS"):
        call_command("cluster", "snapshot", stdout=out)

    assert "node_id=n0" in out.getvalue()


@pytest.mark.usefixtures("live_node")
def test_snapshot_fails_if_a_node_of_another_cluster_has_a_members_name(monkeypatch):
    ours = node_client().status()
    other = Cluster(1, database_url=None)
    try:
        stranger = other.start().client()
        theirs = stranger.status()
        ours["members"][0]["id"] = theirs["node_id"]
        monkeypatch.setattr(node_client(), "statuses", lambda: {"ours": ours})
        monkeypatch.setattr(node_client(), "snapshot", stranger.snapshot)

        with pytest.raises(CommandError, match=f"{theirs['cluster_id']}.*CLUSTER_NODE_URLS"):
            run_cluster_command("snapshot")
    finally:
        other.close()


@pytest.mark.parametrize(("target", "is_unknown"), [("n1", True), ("n2", False), ("nobody", False)])
def test_unanswered_transfer_is_unknown_only_if_the_target_could_lead(
    fake_status, monkeypatch, target, is_unknown
):
    fake_status("leader", ("follower", 0.1), ("follower", 600.0))
    monkeypatch.setattr(node_client(), "transfer", Mock(side_effect=NotAvailable("no answer")))

    with pytest.raises(CommandError) as failed:
        run_cluster_command("transfer", target)

    assert ("not known whether" in str(failed.value)) is is_unknown


@pytest.mark.parametrize(
    "arguments", [("transfer", "n0"), ("remove", "n0"), ("add", "n2", "host:1")], ids=str
)
def test_change_that_cannot_reach_the_leader_points_to_the_node_urls(fake_status, monkeypatch, arguments):
    fake_status("follower", ("leader", None))
    for change in ("transfer", "remove_member", "add_member"):
        monkeypatch.setattr(node_client(), change, Mock(side_effect=NotAvailable("not the leader")))

    with pytest.raises(CommandError, match=r"not the leader\n.*CLUSTER_NODE_URLS"):
        run_cluster_command(*arguments)


@pytest.mark.parametrize(
    ("target", "status", "reason"),
    [
        ("n1", 409, "n1 cannot lead: it does not vote yet"),
        ("n2", 409, "n2 cannot lead: the leader cannot reach it"),
        ("nobody", 404, "is no member nobody"),
    ],
)
def test_transfer_to_an_ineligible_member_is_refused_with_the_reason(
    fake_status, monkeypatch, admin_client, target, status, reason
):
    fake_status("leader", ("learner", 0.1), ("follower", 600.0))
    monkeypatch.setattr(node_client(), "transfer", Mock(side_effect=NotAvailable("what each node said")))

    answer = admin_client.post("/api/v1/cluster/transfer-leadership", {"node_id": target}, "application/json")

    assert answer.status_code == status
    assert reason in answer.json()["detail"]
    with pytest.raises(CommandError, match=reason):
        run_cluster_command("transfer", target)


@pytest.mark.parametrize(
    ("method", "path", "body", "change"),
    [
        ("POST", "members", {"id": "n2", "address": "host:1"}, "add_member"),
        ("DELETE", "members/n1", {}, "remove_member"),
        ("POST", "transfer-leadership", {}, "transfer"),
    ],
)
def test_outage_right_after_a_cluster_change_gives_an_unknown_outcome(
    fake_status, monkeypatch, admin_client, method, path, body, change
):
    fake_status("leader", ("follower", 0.1))
    silent = Mock(side_effect=NotAvailable("no answer"))
    monkeypatch.setattr(
        node_client(), change, lambda *_: monkeypatch.setattr(node_client(), "statuses", silent)
    )

    answer = admin_client.generic(method, f"/api/v1/cluster/{path}", json.dumps(body), "application/json")

    assert answer.status_code == 503
    assert "Nothing was changed" not in answer.json()["detail"]
    assert answer.json()["outcome"] == "unknown"


@pytest.mark.parametrize(
    ("method", "path", "body"),
    [
        ("DELETE", "members/n1", {}),
        ("POST", "transfer-leadership", {"node_id": "n1"}),
        ("POST", "transfer-leadership", {}),
    ],
)
def test_member_that_a_node_without_a_leader_does_not_list_is_not_reported_as_gone(
    fake_status, monkeypatch, admin_client, method, path, body
):
    """The node may have an empty directory, or hold a removal that is never committed."""
    fake_status("candidate")
    monkeypatch.setattr(node_client(), "remove_member", Mock(side_effect=NotAvailable("not the leader")))

    answer = admin_client.generic(method, f"/api/v1/cluster/{path}", json.dumps(body), "application/json")

    assert answer.status_code == 503
    assert answer.json()["detail"].startswith("Nothing was changed")


def test_removal_of_an_overlong_id_is_404(live_node, admin_client):
    assert admin_client.delete(f"/api/v1/cluster/members/{'n' * 100_000}").status_code == 404


def test_transfer_without_a_target_picks_a_reachable_follower(fake_status, monkeypatch, admin_client):
    fake_status("leader", ("follower", 600.0), ("follower", 0.1))
    monkeypatch.setattr(node_client(), "transfer", transfer := Mock())

    admin_client.post("/api/v1/cluster/transfer-leadership", {}, "application/json")

    transfer.assert_called_once_with("n2")


def test_member_lag_is_shown_only_when_a_leader_reports_it(fake_status, admin_client):
    page, zero = reverse("admin:coordination_projectionstate_changelist"), '<td class="end num">0</td>'
    fake_status("leader", ("follower", 0.1))
    assert [member["lag"] for member in run_cluster_command("members")] == [0, 0]
    assert zero in admin_client.get(page).text

    fake_status("candidate", ("follower", None))

    assert [(member["match_index"], member["lag"]) for member in run_cluster_command("members")] == [
        (None, None)
    ] * 2
    assert zero not in admin_client.get(page).text


def test_only_the_leader_reports_an_unreachable_majority(fake_status):
    """A follower is only ever in contact with the leader."""
    fake_status("follower", ("leader", None), *[("follower", None)] * 3)
    assert (
        sentence_of(services.cluster_status()) == "Healthy: n1 is the leader. Member status is unavailable."
    )

    fake_status("leader", ("follower", 0.1), *[("follower", None)] * 3)
    assert services.cluster_status().trouble == "the leader cannot reach a majority of the nodes"
