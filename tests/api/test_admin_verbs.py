"""Admin actions on sessions, tasks, locks, lessons and the cluster, checked against a real node."""

import html
import re
from dataclasses import replace
from unittest.mock import Mock
from urllib.parse import quote

import pytest
from django.contrib.admin.utils import quote as admin_quote
from django.contrib.auth import get_user_model
from django.urls import reverse

from coordination import services
from coordination.admin.tasks import TaskAdmin
from coordination.errors import NotAvailable
from coordination.log.client import NodeClient
from gaia_site.admin_site.needs_now import OLDEST_TASK_FIRST
from tests.polling import eventually


@pytest.fixture
def operator(site, client, name):
    user = get_user_model().objects.create_superuser(name("ops"))
    client.force_login(user)
    yield client
    user.delete()


@pytest.fixture
def posts(monkeypatch):
    """Record the number of commands in each submission that an admin action makes to the node."""
    sizes, submit = [], NodeClient.submit

    def counted(self, commands, **more):
        if commands and commands[0].actor.startswith("admin:"):
            sizes.append(len(commands))
        return submit(self, commands, **more)

    monkeypatch.setattr(NodeClient, "submit", counted)
    return sizes


def act(client, model, action, *keys, **more):
    answer = client.post(
        reverse(f"admin:coordination_{model}_changelist"),
        {"action": action, "_selected_action": [str(key) for key in keys], **more},
        follow=True,
    )
    return answer.content.decode()


def carried_by(page):
    """Return the hidden fields that a page passes on: its watermark and, on the form for a reason, the confirmation."""
    return dict(re.findall(r'type="hidden" name="(confirmed|seen)" value="(\d+)"', page))


def projected(site):
    site.agent("GET", "tasks?limit=1&consistency=linearizable")


def test_admin_actions_pause_resume_drain_and_fail_a_session(site, operator, name):
    session = site.session(name("s"))
    projected(site)

    def status():
        return site.agent("GET", f"sessions/{session['session_name']}?consistency=linearizable").json()[
            "status"
        ]

    for action, expected in (("pause", "paused"), ("resume", "idle"), ("drain", "draining")):
        assert "1 session was " in act(operator, "claudesession", action, session["id"])
        assert status() == expected
    act(operator, "claudesession", "mark_failed", session["id"], confirmed="1", reason="stuck")

    assert status() == "failed"
    events = operator.get(
        reverse("admin:coordination_events"), {"subject": session["session_name"]}
    ).content.decode()
    assert "stuck" in events
    assert "admin:ops" in events


def press(client, model, key, action):
    """Press an action button on a row's page, give a reason if asked, and return the resulting page."""
    address = reverse(f"admin:coordination_{model}_change", args=[admin_quote(str(key))])
    assert action in buttons(client.get(address))
    answer = client.post(address, {"action": action, "select_across": "1"}, follow=True)
    if not answer.redirect_chain:
        sent = {"action": action, "_selected_action": key, "confirmed": "1", "reason": "on its page"}
        answer = client.post(address, sent, follow=True)
    return answer


def buttons(page):
    return [verb.action for verb in page.context["verbs"]]


@pytest.mark.parametrize(
    "steps",
    [
        [("pause", "paused"), ("drain", "draining"), ("resume", "idle"), ("mark_failed", "failed")],
        [("drain", "draining"), ("mark_failed", "failed"), ("resume", "idle")],
        [("pause", "paused"), ("resume", "idle"), ("pause", "paused"), ("mark_failed", "failed")],
    ],
)
def test_session_page_buttons_change_the_status_and_the_next_page_shows_it(site, operator, name, steps):
    session = site.session(name("s"))
    projected(site)

    for action, status in steps:
        page = press(operator, "claudesession", session["id"], action)

        assert page.context["original"].status == status
        assert action not in buttons(page)


def test_task_page_buttons_cancel_and_requeue_only_that_task(site, operator, name):
    made, other = site.task(name("t")), site.task(name("t"))
    projected(site)

    for task in (made, other):
        assert buttons(press(operator, "distributedtask", task["id"], "cancel")) == ["requeue"]
    assert buttons(press(operator, "distributedtask", made["id"], "requeue")) == ["cancel"]

    assert site.agent("GET", f"tasks/{other['id']}?consistency=linearizable").json()["status"] == "cancelled"


def test_releasing_a_lock_from_its_page_redirects_to_the_lock_list(site, operator, name):
    key = name("a_file")
    site.agent("POST", f"locks/{key}/acquire", {"owner_id": "somebody", "ttl_s": 60})
    projected(site)

    page = press(operator, "distributedlock", key, "force_release")

    assert page.redirect_chain == [(reverse("admin:coordination_distributedlock_changelist"), 302)]
    assert "1 lock was released." in page.content.decode()


def test_admin_explains_cancels_and_requeues_a_task(site, operator, name):
    made = site.task(name("t"))
    projected(site)

    page = operator.get(reverse("admin:coordination_task_explain", args=[made["id"]]))
    act(operator, "distributedtask", "cancel", made["id"], confirmed="1", reason="not needed")
    cancelled = site.agent("GET", f"tasks/{made['id']}?consistency=linearizable").json()["status"]
    act(operator, "distributedtask", "requeue", made["id"])
    requeued = site.agent("GET", f"tasks/{made['id']}?consistency=linearizable").json()["status"]

    assert 'class="big"' in page.content.decode()
    assert (cancelled, requeued) == ("cancelled", "pending")


def test_failed_dependency_chain_is_requeued_in_one_action_and_runs_in_order(site, operator, name):
    kind, session = name("step"), site.session(name("s"))
    chain: list[str] = []
    for step in ("build", "test", "deploy"):
        chain.append(site.task(name(step), task_type=kind, depends_on=chain[-1:])["id"])
    broken = {"claim_token": site.claimed(session, kind)["claim_token"], "error_message": "529"}
    site.agent("POST", f"tasks/{chain[0]}/fail", broken | {"retryable": False})
    projected(site)

    text = act(operator, "distributedtask", "requeue", chain[0], _selected_action=chain)

    assert "3 tasks were requeued" in text
    wish = {"session_name": session["session_name"], "lease_token": session["lease_token"], "max": 3}
    for task_id in chain:
        tasks = site.agent("POST", "tasks/claim", wish | {"task_types": [kind]}).json()["tasks"]
        assert [task["id"] for task in tasks] == [task_id]
        site.agent("POST", f"tasks/{task_id}/complete", {"claim_token": tasks[0]["claim_token"]})


def test_requeuing_too_many_tasks_passes_over_those_that_would_be_rejected(site, operator, name, monkeypatch):
    """Cancelling a bad batch fails its dependants for good, and they stay the oldest of the failed tasks."""
    monkeypatch.setattr("coordination.admin.tasks.ROWS_MAX", 3)
    doomed, chain = [site.task(name("bad"))["id"]], [site.task(name("good"))["id"]]
    for _ in range(3):
        doomed.append(site.task(name("t"), depends_on=doomed[-1:])["id"])
    lenient = site.task(name("t"), depends_on=doomed[:1], on_dependency_failure="release")["id"]
    for _ in range(2):
        chain.append(site.task(name("t"), depends_on=chain[-1:])["id"])
    for task_id in (lenient, doomed[0], chain[0]):
        site.admin("POST", f"tasks/{task_id}/cancel", {})
    projected(site)
    selected = [*doomed[1:], lenient, *chain]

    texts = [act(operator, "distributedtask", "requeue", *selected) for _ in range(3)]

    assert "3 tasks were requeued" in texts[0]
    assert "1 task was requeued" in texts[1]
    assert "retry that first" in texts[2]


@pytest.mark.parametrize(
    ("model", "action"), [("distributedtask", "cancel"), ("claudesession", "mark_failed")]
)
def test_repeating_an_action_on_too_many_rows_reaches_the_rest(
    site, operator, name, monkeypatch, model, action
):
    monkeypatch.setattr("coordination.admin.window.ROWS_MAX", 2)
    create = site.task if model == "distributedtask" else site.session
    selected = [create(name("row"))["id"] for _ in range(5)]
    changed = []

    for _ in range(3):
        projected(site)
        asked = act(operator, model, action, *selected)
        offered = re.findall(r'name="_selected_action" value="([^"]+)"', asked)
        answer = act(operator, model, action, *offered, confirmed="1", reason="bad batch")
        changed += re.findall(r'<li class="success">(\d+) ', answer)

    assert changed == ["2", "2", "1"]


def test_dependency_chain_is_fully_cancelled_from_an_oldest_first_list(site, operator, name):
    chain: list[str] = []
    for step in ("build", "test", "deploy"):
        chain.append(site.task(name(step), depends_on=chain[-1:])["id"])
    projected(site)

    answer = operator.post(
        f"{reverse('admin:coordination_distributedtask_changelist')}?{OLDEST_TASK_FIRST}",
        {"action": "cancel", "_selected_action": chain, "confirmed": "1", "reason": "not needed"},
        follow=True,
    )

    assert "3 tasks were cancelled" in answer.text


def test_action_applies_to_selected_rows_that_no_longer_match_the_list_filter(site, operator, name):
    kind = name("taken")
    ticked = [site.task(name("t"), task_type=one)["id"] for one in (kind, name("waiting"))]
    session = site.session(name("s"))
    lease = {key: session[key] for key in ("session_name", "lease_token")}
    assert site.agent("POST", "tasks/claim", lease | {"task_types": [kind]}).json()["tasks"]
    projected(site)

    answer = operator.post(
        f"{reverse('admin:coordination_distributedtask_changelist')}?status__exact=pending",
        {"action": "cancel", "_selected_action": ticked, "confirmed": "1", "reason": "bad batch"},
        follow=True,
    )

    assert "2 tasks were cancelled" in answer.text


def test_action_on_a_page_that_the_list_no_longer_has_is_done_and_keeps_the_filter(
    site, operator, name, monkeypatch
):
    monkeypatch.setattr(TaskAdmin, "list_per_page", 1)
    kind = name("batch")
    oldest, *_, newest = (site.task(name("t"), task_type=kind)["id"] for _ in range(4))
    site.admin("POST", f"tasks/{newest}/cancel", {})
    projected(site)

    answer = operator.post(
        f"{reverse('admin:coordination_distributedtask_changelist')}?status__exact=pending&q={kind}&p=4",
        {"action": "cancel", "_selected_action": oldest, "confirmed": "1", "reason": "stuck"},
        follow=True,
    )

    assert "1 task was cancelled" in answer.text
    assert (answer.context["cl"].result_count, answer.context["cl"].page_num) == (2, 2)


def test_bulk_cancel_and_requeue_of_tasks_each_make_one_submission(site, operator, name, posts):
    made = [site.task(name("t"))["id"] for _ in range(5)]
    projected(site)

    cancelled = act(operator, "distributedtask", "cancel", *made[1:], confirmed="1", reason="bad batch")
    projected(site)
    requeued = act(operator, "distributedtask", "requeue", *made)

    assert "4 tasks were cancelled" in cancelled
    assert "4 tasks were requeued" in requeued
    assert f"task {made[0]} is pending" in requeued
    assert posts == [4, 5]


def test_bulk_actions_on_sessions_and_locks_each_make_one_submission(site, operator, name, posts):
    sessions, locks = [site.session(name("s"))["id"] for _ in range(3)], [name("lock") for _ in range(2)]
    for key in locks:
        site.agent("POST", f"locks/{key}/acquire", {"owner_id": "a", "ttl_s": 600})
    projected(site)
    why = {"confirmed": "1", "reason": "stuck"}

    assert "3 sessions were paused" in act(operator, "claudesession", "pause", *sessions)
    assert "3 sessions were marked" in act(operator, "claudesession", "mark_failed", *sessions, **why)
    assert "2 locks were released" in act(operator, "distributedlock", "force_release", *locks, **why)
    assert posts == [3, 3, 2]


@pytest.mark.parametrize(
    ("model", "actions"),
    [
        ("claudesession", ["pause", "resume", "drain", "mark_failed"]),
        ("distributedtask", ["cancel"]),
        ("lesson", ["archive", "open_again"]),
    ],
)
def test_repeated_action_counts_the_rows_that_were_already_so_apart(site, operator, name, model, actions):
    create = {
        "claudesession": site.session,
        "distributedtask": site.task,
        "lesson": lambda title: site.agent("POST", "lessons", {"title": title}).json(),
    }[model]
    first, second = (create(name("row"))["id"] for _ in range(2))
    projected(site)

    def messages_of(action, *keys):
        page = act(operator, model, action, *keys, confirmed="1", reason="stuck")
        projected(site)
        return re.findall(r'<li class="(\w+)">(\d+) \w+ (?:was|were) (already)?', page)

    for action in actions:
        assert messages_of(action, first) == [("success", "1", "")]
        assert messages_of(action, first, second) == [("success", "1", ""), ("info", "1", "already")]
        assert messages_of(action, first, second) == [("info", "2", "already")]


def test_refused_action_shows_a_warning(site, operator, name):
    made = site.task(name("t"))
    projected(site)

    text = act(operator, "distributedtask", "requeue", made["id"])

    assert 'class="warning"' in text


def test_bulk_action_shows_five_refusals_and_counts_the_rest(site, operator, name):
    made = [site.task(name("t"))["id"] for _ in range(8)]
    projected(site)

    text = act(operator, "distributedtask", "requeue", *made)

    assert text.count('class="warning"') == 6
    assert text.count("was not requeued: ") == 5
    assert "3 more could not be changed." in text


def test_force_release_action_frees_a_held_lock(site, operator, name):
    key = name("lock")
    held = site.agent("POST", f"locks/{key}/acquire", {"owner_id": "a", "ttl_s": 60})
    site.agent("GET", f"locks?min_index={held.index}")

    act(operator, "distributedlock", "force_release", key, confirmed="1", reason="holder is gone")

    eventually(
        lambda: site.agent("POST", f"locks/{key}/acquire", {"owner_id": "b", "ttl_s": 1}).status == 200
    )


def test_force_release_skips_a_lock_reacquired_since_the_confirmation_page(site, operator, name):
    kept, passed = name("lock"), name("lock")
    site.agent("POST", f"locks/{kept}/acquire", {"owner_id": "a", "ttl_s": 600})
    held = site.agent("POST", f"locks/{passed}/acquire", {"owner_id": "a", "ttl_s": 600}).json()
    projected(site)
    asked = act(operator, "distributedlock", "force_release", kept, passed)
    form = carried_by(asked)
    site.agent("POST", f"locks/{passed}/release", {"owner_id": "a", "fencing_token": held["fencing_token"]})
    site.agent("POST", f"locks/{passed}/acquire", {"owner_id": "b", "ttl_s": 600})
    projected(site)

    text = act(operator, "distributedlock", "force_release", kept, passed, reason="a hangs", **form)

    assert "1 lock was released" in text
    assert ": it was acquired by b after you opened the page, so it was left unchanged." in text
    assert site.agent("GET", f"locks/{passed}?consistency=linearizable").json()["owner_id"] == "b"


@pytest.mark.parametrize("is_list", [True, False])
def test_force_release_from_a_stale_page_leaves_the_next_holder_alone(site, operator, name, is_list):
    key, listed = name("lock"), reverse("admin:coordination_distributedlock_changelist")
    address = listed if is_list else f"{listed}{admin_quote(key)}/change/"
    site.agent("POST", f"locks/{key}/acquire", {"owner_id": "a", "ttl_s": 600})
    projected(site)
    stale = operator.get(address).text
    act(operator, "distributedlock", "force_release", key, confirmed="1", reason="a colleague was faster")
    site.agent("POST", f"locks/{key}/acquire", {"owner_id": "b", "ttl_s": 600})
    projected(site)
    wish = {"action": "force_release", "_selected_action": key}

    asked = operator.post(address, wish | carried_by(stale)).text
    answer = operator.post(address, wish | {"reason": "a hangs"} | carried_by(asked), follow=True)

    assert ": it was acquired by b after" in answer.text
    assert site.agent("GET", f"locks/{key}?consistency=linearizable").json()["owner_id"] == "b"


def test_mark_failed_from_a_stale_list_leaves_a_restarted_session_alone(site, operator, name):
    stuck = site.session(name("s"))
    address = f"sessions/{stuck['session_name']}"
    projected(site)
    stale = operator.get(reverse("admin:coordination_claudesession_changelist")).text
    site.agent("DELETE", address, {"lease_token": stuck["lease_token"]})
    site.agent("POST", "sessions", {key: stuck[key] for key in ("session_name", "tier", "provider")})
    projected(site)

    asked = act(operator, "claudesession", "mark_failed", stuck["id"], **carried_by(stale))
    act(operator, "claudesession", "mark_failed", stuck["id"], reason="it hangs", **carried_by(asked))

    assert site.agent("GET", f"{address}?consistency=linearizable").json()["status"] == "idle"


def test_mark_failed_skips_a_session_reregistered_since_the_confirmation_page(site, operator, name):
    stuck, restarted = site.session(name("s")), site.session(name("s"))
    projected(site)
    ticked, address = (stuck["id"], restarted["id"]), f"sessions/{restarted['session_name']}"
    asked = act(operator, "claudesession", "mark_failed", *ticked)
    form = carried_by(asked)
    site.agent("DELETE", address, {"lease_token": restarted["lease_token"]})
    anew = site.agent(
        "POST", "sessions", {key: restarted[key] for key in ("session_name", "tier", "provider")}
    )
    assert anew.json()["lease_token"] > restarted["lease_token"]

    text = act(operator, "claudesession", "mark_failed", *ticked, reason="they hang", **form)

    assert "1 session was marked as failed" in text
    assert ": it registered again after you opened the page, so it was left unchanged." in text
    assert site.agent("GET", f"{address}?consistency=linearizable").json()["status"] == "idle"


def test_lock_with_special_characters_in_its_key_is_shown_and_released(site, operator, name):
    key = f"{name('repo')}/[id]/50%25_3F <b>Übung?#.tsx"
    site.agent("POST", f"locks/{quote(key)}/acquire", {"owner_id": "a", "ttl_s": 600})
    projected(site)

    listed = operator.get("/admin/coordination/distributedlock/", {"q": key.partition("/")[0]})
    (link,) = re.findall(r'field-lock_key"><a href="([^"]+)"', listed.content.decode())

    assert html.escape(key) in operator.get(html.unescape(link)).content.decode()
    assert "1 lock was released" in act(
        operator, "distributedlock", "force_release", key, reason="a", confirmed="1"
    )


def test_admin_actions_archive_a_lesson_and_delete_an_affinity(site, operator, name):
    lesson = site.agent("POST", "lessons", {"title": name("lesson")}).json()
    session = site.session(name("s"))
    made = site.agent(
        "POST", "affinities", {"session_name": session["session_name"], "lesson_id": lesson["id"]}
    )
    site.agent("GET", f"affinities?min_index={made.index}")

    act(operator, "lesson", "archive", lesson["id"])
    act(operator, "sessionaffinity", "forget", made.json()["id"])

    seen = site.agent("GET", f"lessons/{lesson['id']}?consistency=linearizable").json()
    assert seen["status"] == "archived"
    assert site.agent("GET", f"affinities/{made.json()['id']}?consistency=linearizable").status == 404


def test_cluster_page_summarizes_health_in_one_sentence(site, operator):
    text = operator.get(reverse("admin:coordination_projectionstate_changelist")).content.decode()

    assert "Healthy: n0 is the leader. A single node cannot tolerate a failure." in text


def test_refreshed_cluster_status_says_why_no_node_responds(site, operator, monkeypatch):
    monkeypatch.setattr(services, "cluster_status", Mock(side_effect=NotAvailable("n0: no answer")))

    text = operator.get(reverse("admin:coordination_cluster_status")).text

    assert "No node is responding" in text
    assert "No response from the cluster: n0: no answer." in text


def test_fleet_counts_warn_of_stale_data_when_the_cluster_is_in_trouble(site, operator, monkeypatch):
    well = replace(services.cluster_status(), trouble="")
    statuses = [well, replace(well, trouble="no leader is known"), NotAvailable("no node answers")]
    monkeypatch.setattr(services, "cluster_status", Mock(side_effect=statuses))

    pages = [operator.get(reverse("admin:coordination_fleet_counts")).text for _ in statuses]

    told = [re.findall("may be out of date: (.*?)[.]", page) for page in pages]
    assert told == [[], ["no leader is known"], ["no node answers"]]


def test_leadership_transfer_to_a_non_member_is_refused(site, operator):
    answer = operator.post(reverse("admin:coordination_cluster_transfer"), {"node_id": "nobody"}, follow=True)

    assert "Leadership was not transferred" in answer.content.decode()


def test_standalone_cluster_page_explains_clustering_instead_of_offering_to_add_members(site, operator):
    text = operator.get(reverse("admin:coordination_projectionstate_changelist")).content.decode()

    assert "Add a member" not in text
    assert "restart it with <code>CLUSTER_ENABLED=true</code>" in text


def test_cluster_page_offers_to_add_a_member_when_clustering_is_enabled(site, operator, monkeypatch):
    alone = services.cluster_status()
    members = tuple(replace(member, address="127.0.0.1:9") for member in alone.members)
    monkeypatch.setattr(services, "cluster_status", lambda: replace(alone, members=members))

    text = operator.get(reverse("admin:coordination_projectionstate_changelist")).content.decode()

    assert "Add a member" in text


def test_refused_membership_changes_show_the_reason_on_the_cluster_page(site, operator):
    """The test node runs standalone, so the leader refuses every change and the page relays its reason."""
    for wish in ({"node_id": "no way", "address": "host:1"}, {"node_id": "n9", "address": "nowhere"}):
        answer = operator.post(reverse("admin:coordination_cluster_add"), wish, follow=True)
        assert "The id may contain only" in answer.content.decode()
    answer = operator.post(
        reverse("admin:coordination_cluster_add"), {"node_id": "n9", "address": "127.0.0.1:9"}, follow=True
    )
    assert "CLUSTER_ENABLED is false" in answer.content.decode()

    asked = operator.post(reverse("admin:coordination_cluster_remove"), {"node_id": "n0"}).content.decode()
    assert "Remove n0?" in asked
    answer = operator.post(
        reverse("admin:coordination_cluster_remove"), {"node_id": "n0", "confirmed": "1"}, follow=True
    )
    assert "the only voting member" in answer.content.decode()
