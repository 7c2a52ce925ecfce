"""The admin pages for coordination and API keys: lists, detail pages, confirmations and actions."""

import re
import uuid
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest
from django.contrib.auth import get_user_model
from django.contrib.auth.models import Permission
from django.contrib.messages import get_messages
from django.db import OperationalError, connection
from django.template.loader import render_to_string
from django.test.utils import CaptureQueriesContext
from django.urls import reverse
from django.utils import timezone

from coordination import services
from coordination.admin import audit
from coordination.admin.cluster import sentence_of
from coordination.admin.tasks import _first_retryable, answer_of
from coordination.errors import NotAvailable, OutcomeUnknown
from coordination.machine.events import AnyEvent
from coordination.models import (
    ClaudeSession,
    CoordinationEvent,
    DistributedLock,
    DistributedTask,
    Lesson,
    Project,
    SessionAffinity,
    TaskAttempt,
)
from coordination.services.cluster import ClusterMember
from gaia_site.admin_site.needs_now import summary_context
from gaia_site.keys import issue_key, principal_of, revoke_key
from gaia_site.models import ApiKey
from gaia_site.problems import Problem
from tests.cluster import empty_tables
from tests.losing import lost_at
from tests.plans import execute, most_read, use_scratch_table

pytestmark = pytest.mark.django_db

WINDOWS = [
    "claudesession",
    "distributedtask",
    "taskattempt",
    "distributedlock",
    "lesson",
    "project",
    "sessionaffinity",
]


@pytest.fixture
def operator(client):
    user = get_user_model().objects.create_superuser("ops")
    client.force_login(user)
    return user


@pytest.fixture
def fleet(db):
    empty_tables()  # Remove the rows that a running node has projected. The test's rollback restores them.
    project = Project.objects.create(name="gaia")
    lesson = Lesson.objects.create(title="Docs", project=project, tasks_total=2, tasks_completed=1)
    soon = timezone.now() + timedelta(seconds=20)
    sessions = [
        ClaudeSession.objects.create(
            session_name=f"east/{number}",
            tier="worker",
            provider="claude",
            status=status,
            lesson=lesson,
            lease_expires_at=soon,
            current_task_count=1,
        )
        for number, status in enumerate(("idle", "busy", "failed", "paused"))
    ]
    task = DistributedTask.objects.create(
        idempotency_key="k1",
        task_type="bug_fix",
        lesson=lesson,
        claimed_by=sessions[1],
        status="in_progress",
        claim_expires_at=soon,
        claim_token=7,
    )
    TaskAttempt.objects.create(
        task=task, session=sessions[1], attempt_number=1, claim_token=7, started_at=timezone.now()
    )
    DistributedLock.objects.create(
        lock_key="deploy", owner_id="east/1", acquired_at=timezone.now(), expires_at=soon, fencing_token=9
    )
    CoordinationEvent.objects.create(
        raft_index=3,
        sequence=0,
        kind="session_failed",
        subject="east/2",
        actor="key:x",
        occurred_at=timezone.now(),
    )
    return sessions


def way(answer, words):
    return next(one.address for one in answer.context["related_links"] if one.words == words)


def page(client, name, *args, **query):
    answer = client.get(reverse(f"admin:{name}", args=args), query)
    assert answer.status_code == 200, answer
    return answer.content.decode()


@pytest.mark.parametrize("model", WINDOWS)
def test_changelist_renders_and_does_not_allow_adding_rows(client, operator, fleet, model):
    text = page(client, f"coordination_{model}_changelist")

    assert "look/admin.css" in text
    assert 'class="addlink"' not in text.split('id="content-main"')[1]
    assert client.get(reverse(f"admin:coordination_{model}_add")).status_code == 403


@pytest.mark.parametrize("model", WINDOWS)
def test_changelist_makes_a_bounded_number_of_queries(
    client, operator, fleet, model, django_assert_max_num_queries
):
    now = timezone.now()
    for name in map(str, range(25)):  # more rows than queries allowed, so that one query per row fails
        lesson = Lesson.objects.create(title=name, project=Project.objects.create(name=name))
        session = ClaudeSession.objects.create(
            session_name=name, tier="worker", provider="claude", lesson=lesson, user=operator
        )
        task = DistributedTask.objects.create(
            idempotency_key=name,
            lesson=lesson,
            target_session=session,
            claimed_by=session,
            status="assigned",
        )
        TaskAttempt.objects.create(
            task=task, session=session, attempt_number=1, claim_token=7, started_at=now
        )
        SessionAffinity.objects.create(session=session, lesson=lesson)
        DistributedLock.objects.create(
            lock_key=name,
            owner_id=name,
            acquired_at=now,
            expires_at=now + timedelta(minutes=1),
            fencing_token=9,
        )

    with django_assert_max_num_queries(22):
        page(client, f"coordination_{model}_changelist")


@pytest.mark.parametrize(
    ("windows", "words"),
    [
        ([], "always"),
        (
            [{"days": 5, "from_minute": 570}, {"to_minute": 360}],
            "mon, wed 09:30–24:00; every day 00:00–06:00",
        ),
        ([{"start_ms": 86_400_000}], "every day 00:00–24:00 from 2 Jan 1970 00:00:00"),
        ([{"end_ms": 86_400_000}], "every day 00:00–24:00 until 2 Jan 1970 00:00:00"),
    ],
)
def test_session_time_windows_are_shown_in_words(client, operator, fleet, windows, words):
    always = {"start_ms": 0, "end_ms": 0, "days": 0, "from_minute": 0, "to_minute": 1440}
    ClaudeSession.objects.update(time_windows=[always | window for window in windows])

    assert f">{words}<" in page(client, "coordination_claudesession_change", fleet[0].pk)


def test_session_list_counts_tasks_with_one_query(client, operator):
    with CaptureQueriesContext(connection) as asked:
        client.get(reverse("admin:coordination_claudesession_changelist"))

    counted = [
        one["sql"]
        for one in asked
        if "GROUP BY" in one["sql"] and 'FROM "coordination_distributedtask"' in one["sql"]
    ]
    assert len(counted) == 1


def test_session_list_shows_troubled_sessions_first_and_offline_ones_last(client, operator, fleet):
    for number, hours in ((4, 2), (5, 1)):
        heard = timezone.now() - timedelta(hours=hours)
        ClaudeSession.objects.create(
            session_name=f"east/{number}",
            tier="worker",
            provider="claude",
            status="offline",
            last_heartbeat=heard,
        )

    text = page(client, "coordination_claudesession_changelist")

    assert re.findall(r">east/(\d)</a>", text) == ["2", "3", "1", "0", "5", "4"]


def test_offline_session_shows_no_remaining_lease(client, operator, fleet):
    ClaudeSession.objects.update(lease_expires_at=timezone.now() + timedelta(days=1))
    ClaudeSession.objects.filter(pk=fleet[0].pk).update(status="offline")

    assert page(client, "coordination_claudesession_changelist").count(" h left") == 3


def test_only_sessions_that_are_not_offline_are_flagged_as_unhealthy(client, operator, fleet):
    ClaudeSession.objects.update(health_status="unhealthy")
    ClaudeSession.objects.exclude(pk=fleet[0].pk).update(status="offline")

    assert page(client, "coordination_claudesession_changelist").count("</svg>unhealthy</span>") == 1


def test_fleet_counts_give_the_oldest_waiting_tasks_age_since_creation(client, operator, fleet):
    DistributedTask.objects.create(idempotency_key="again", created_at=timezone.now() - timedelta(days=7))

    assert re.search(
        r"1 task waiting, the oldest created [^·]+ ago ·", page(client, "coordination_fleet_counts")
    )


@pytest.mark.parametrize("is_answered", [True, False])
def test_explain_page_reports_a_task_as_not_held_only_if_the_cluster_answered(
    client, operator, fleet, monkeypatch, is_answered
):
    def explain(_):
        if not is_answered:
            raise NotAvailable("no node answers")

    monkeypatch.setattr(services, "explain_task", explain)

    text = page(client, "coordination_task_explain", DistributedTask.objects.get().pk)

    assert ("not in the cluster's queue" in text) is is_answered


@pytest.mark.parametrize(("count", "is_cut"), [(99, False), (100, True)])
def test_explain_page_notes_when_the_candidate_list_may_be_truncated(
    client, operator, fleet, monkeypatch, count, is_cut
):
    candidates = [{"session_name": "ann", "reasons": ["no_room"], "score": None}] * count
    explained = {"session_name": "", "obstacles": [], "candidates": candidates}
    monkeypatch.setattr(services, "explain_task", lambda _: explained)

    text = page(client, "coordination_task_explain", DistributedTask.objects.get().pk)

    assert ("At most 100 sessions are listed" in text) is is_cut


def test_explain_page_warns_that_a_match_is_of_no_use_while_the_cluster_is_in_trouble(
    client, operator, fleet, monkeypatch
):
    def status():
        raise NotAvailable("no leader")

    explained = {
        "session_name": "",
        "obstacles": [],
        "candidates": [{"session_name": "ann", "reasons": [], "score": None}],
    }
    monkeypatch.setattr(services, "explain_task", lambda _: explained)
    monkeypatch.setattr(services, "cluster_status", status)

    text = page(client, "coordination_task_explain", DistributedTask.objects.get().pk)

    assert "This answer may not hold: no leader." in text


def test_session_status_counters_filter_the_list(client, operator, fleet):
    text = page(client, "coordination_claudesession_changelist", status__exact="failed")

    assert re.search(r'aria-current="page"[^>]*><b>1</b>failed', text)
    assert "east/2" in text
    assert "east/0" not in text.split("result_list")[1]


def test_fleet_counts_are_served_as_a_fragment_for_refreshing(client, operator, fleet):
    text = page(client, "coordination_fleet_counts")

    assert text.lstrip().startswith('<div id="fleet-counts"')
    assert "<b>4</b>all" in text


def test_session_page_lists_the_sessions_attempts(client, operator, fleet):
    text = page(client, "coordination_claudesession_change", fleet[1].pk)

    assert "bug_fix" in text


def test_task_search_matches_key_id_and_session_name(client, operator, fleet):
    task = DistributedTask.objects.get()

    for term in ("k1", str(task.pk), "east/1"):
        assert "k1</a>" in page(client, "coordination_distributedtask_changelist", q=term)
    assert "k1</a>" not in page(client, "coordination_distributedtask_changelist", q="nothing")


@pytest.mark.parametrize(("failed", "words"), [(0, "completed"), (5, "ended with failures")])
def test_lesson_is_shown_as_completed_only_if_no_task_failed(client, operator, failed, words):
    lesson = Lesson.objects.create(
        title="release", status="completed", tasks_total=5, tasks_completed=5 - failed, tasks_failed=failed
    )

    assert f"</svg>{words}</span>" in page(client, "coordination_lesson_changelist", q="release")
    assert f"</svg>{words}</span>" in page(client, "coordination_lesson_change", lesson.pk)


def test_index_links_to_waiting_tasks_oldest_first_each_with_its_explain_page(client, operator, fleet):
    old, _ = (
        DistributedTask.objects.create(
            idempotency_key=key, task_type="bug_fix", created_at=timezone.now() - timedelta(minutes=age)
        )
        for key, age in (("old", 9), ("new", 1))
    )

    address = re.search(r'<a href="([^"]+)"[^>]*><b>2</b>tasks waiting', page(client, "index"))[1]
    waiting = client.get(address.replace("&amp;", "&")).content.decode()
    why = reverse("admin:coordination_task_explain", args=[old.pk])

    assert waiting.index("old</a>") < waiting.index(why) < waiting.index("new</a>")
    assert f'href="{why}">Why pending?</a>' in page(client, "coordination_distributedtask_change", old.pk)


def test_index_flags_waiting_tasks_only_if_no_session_is_working(client, operator, fleet):
    DistributedTask.objects.create(idempotency_key="waits", task_type="bug_fix")
    ClaudeSession.objects.update(max_concurrent_tasks=1)
    assert re.search(r'<a href="[^"]+"><b>1</b>task waiting, no session available', page(client, "index"))

    ClaudeSession.objects.update(status="failed")
    DistributedTask.objects.update(status="pending", claimed_by=None, claim_expires_at=None)
    assert 'class="is-bad"><b>2</b>tasks waiting, no session working' in page(client, "index")


def test_task_scheduled_for_later_is_not_counted_as_waiting(client, operator, fleet):
    ClaudeSession.objects.update(status="offline")
    DistributedTask.objects.update(
        status="pending", claimed_by=None, claim_expires_at=None, run_after=timezone.now() + timedelta(days=1)
    )

    assert "<b>0</b>tasks waiting</a>" in page(client, "index")
    assert "0 tasks waiting ·" in page(client, "coordination_fleet_counts")
    assert "k1</a>" not in page(client, "coordination_distributedtask_changelist", waiting="due")


def test_index_counts_and_links_the_tasks_that_suit_no_session(client, operator, fleet):
    idle, busy, failed, paused = fleet
    for session, tier, has in (
        (busy, "worker", "git"),
        (failed, "worker", "gpu"),
        (paused, "manager", "sql"),
    ):
        ClaudeSession.objects.filter(pk=session.pk).update(tier=tier, capabilities=[has, "sh"])
    suited = [
        {},
        {"required_capabilities": ["sh", "git"]},
        {"required_tier": "manager"},
        {"target_session": busy, "required_tier": "worker", "required_capabilities": ["git"]},
        {"required_capabilities": ["gpu"], "run_after": timezone.now() + timedelta(days=1)},
    ]
    unsuited = [
        {"required_capabilities": ["gpu"]},
        {"required_capabilities": ["git", "sql"]},
        {"required_tier": "high_level"},
        {"required_tier": "manager", "required_capabilities": ["git"]},
        {"target_session": failed},
        {"target_session": idle, "required_tier": "manager"},
        {"target_session": idle, "required_capabilities": ["git"]},
    ]
    for number, wish in enumerate(suited):
        DistributedTask.objects.create(idempotency_key=f"suited-{number}", **wish)
    assert "matching no session" not in page(client, "index")

    tasks = [
        DistributedTask.objects.create(idempotency_key=str(n), **wish) for n, wish in enumerate(unsuited)
    ]

    told = re.search(
        r'<a href="([^"]+)" class="is-bad"><b>7</b>tasks matching no session', page(client, "index")
    )
    assert set(client.get(told[1].replace("&amp;", "&")).context["cl"].result_list) == set(tasks)


def test_suiting_no_session_query_has_a_constant_number_of_parameters(fleet):
    """PostgreSQL accepts at most 65,535 parameters, so one per kind of task could break the admin index."""

    def parameters(*kinds):
        for kind in kinds:
            DistributedTask.objects.create(idempotency_key=kind, required_capabilities=[kind])
        return len(DistributedTask.objects.suiting_no_session().query.sql_with_params()[1])

    assert parameters("a") == parameters("b", "c")


@pytest.mark.parametrize(
    ("model", "action", "title"),
    [
        ("claudesession", "mark_failed", "Mark as failed?"),
        ("distributedtask", "cancel", "Cancel these tasks?"),
        ("distributedlock", "force_release", "Force release these locks"),
    ],
)
def test_irreversible_action_requires_confirmation_with_a_reason(
    client, operator, fleet, model, action, title
):
    from django.apps import apps

    row = apps.get_model("coordination", model).objects.first()
    address = reverse(f"admin:coordination_{model}_changelist")

    asked = client.post(address, {"action": action, "_selected_action": [str(row.pk)]})
    again = client.post(address, {"action": action, "_selected_action": [str(row.pk)], "confirmed": "1"})

    assert title in asked.content.decode()
    assert str(row) in asked.content.decode()
    assert 'aria-invalid="true"' in again.content.decode()


@pytest.mark.parametrize(("selected", "carried"), [(150, 150), (2_001, 2_000)])
def test_confirmation_page_carries_the_selection_and_reports_truncation(client, operator, selected, carried):
    first, *_ = DistributedTask.objects.bulk_create(
        DistributedTask(idempotency_key=f"bad-{number}", task_type="bad") for number in range(selected)
    )

    asked = client.post(
        reverse("admin:coordination_distributedtask_changelist") + "?task_type=bad",
        {"action": "cancel", "_selected_action": [str(first.pk)], "select_across": "1", "index": "0"},
    ).content.decode()

    assert asked.count('name="_selected_action"') == carried
    assert f"and {carried - 100} more" in asked
    assert (f"the first {carried} of {selected}" in asked) == (carried < selected)


def test_action_reports_that_nothing_was_changed_if_the_cluster_is_unreachable(
    client, operator, fleet, settings
):
    import dataclasses

    settings.GAIA = dataclasses.replace(settings.GAIA, cluster_node_urls=("http://127.0.0.1:9",))

    answer = client.post(
        reverse("admin:coordination_claudesession_changelist"),
        {"action": "pause", "_selected_action": [str(row.pk) for row in fleet]},
        follow=True,
    )

    assert "nothing more was changed" in answer.content.decode()


def test_view_only_user_sees_no_actions_in_the_session_list(client, fleet):
    user = get_user_model().objects.create_user("looker", is_staff=True)
    user.user_permissions.add(Permission.objects.get(codename="view_claudesession"))
    client.force_login(user)

    text = page(client, "coordination_claudesession_changelist")

    assert "mark_failed" not in text


def test_view_only_user_has_no_row_buttons_and_cannot_post_an_action(client, fleet):
    user = get_user_model().objects.create_user("looker", is_staff=True)
    user.user_permissions.add(Permission.objects.get(codename="view_claudesession"))
    client.force_login(user)
    address = reverse("admin:coordination_claudesession_change", args=[fleet[0].pk])

    assert "row-tools" not in client.get(address).content.decode()
    assert client.post(address, {"action": "pause", "select_across": "1"}).status_code == 403


def test_action_on_a_lock_that_is_already_gone_changes_nothing(client, operator, fleet):
    address = reverse("admin:coordination_distributedlock_change", args=["released"])

    answer = client.post(address, {"action": "force_release", "select_across": "1"}, follow=True)

    assert "That lock no longer exists. Nothing was changed." in answer.content.decode()


@pytest.mark.parametrize("form", [{"index": "0"}, {"confirmed": "1", "reason": "it hangs"}])
def test_list_action_on_locks_that_are_all_gone_says_so(client, operator, fleet, form):
    address = reverse("admin:coordination_distributedlock_changelist")

    answer = client.post(
        address, {"action": "force_release", "_selected_action": "released", **form}, follow=True
    )

    assert "The selected locks no longer exist. Nothing was changed." in answer.text


def test_lesson_page_links_to_its_tasks(client, operator, fleet):
    DistributedTask.objects.create(idempotency_key="of-no-lesson", task_type="survey")
    lesson = client.get(reverse("admin:coordination_lesson_change", args=[fleet[0].lesson_id]))

    tasks = client.get(way(lesson, "View tasks"))

    assert [task.idempotency_key for task in tasks.context["cl"].result_list] == ["k1"]


def test_task_page_shows_indented_escaped_data_and_a_false_result(client, operator, fleet):
    task = DistributedTask.objects.create(
        idempotency_key="k2", task_type="survey", task_data={"a": "<b>", "c": 1}, result=False
    )

    text = page(client, "coordination_distributedtask_change", task.pk)

    assert "<pre>{\n  &quot;a&quot;: &quot;&lt;b&gt;&quot;,\n  &quot;c&quot;: 1\n}</pre>" in text
    assert "<pre>false</pre>" in text


def test_task_page_links_dependencies_and_dependants_without_reading_payloads(
    client, operator, fleet, monkeypatch
):
    monkeypatch.setattr("coordination.admin.tasks.RELATED_SHOWN", 2)
    first, middle, *later = (
        DistributedTask.objects.create(idempotency_key=f"step-{number}", task_type="survey")
        for number in range(5)
    )
    middle.depends_on.add(first)
    middle.dependants.add(*later)

    with CaptureQueriesContext(connection) as asked:
        text = page(client, "coordination_distributedtask_change", middle.pk)

    assert re.findall(r'/change/">survey (step-.)</a></li>', text) == ["step-0", "step-2", "step-3"]
    assert "and 1 more" in text
    assert not [one for one in asked if "depends_on" in one["sql"] and "task_data" in one["sql"]]


def test_attempt_search_and_session_page_read_no_task_payloads(client, operator, fleet):
    """The search reads up to 1,000 tasks and the page 50, and each task may hold 1.25 MB."""
    with CaptureQueriesContext(connection) as asked:
        assert "k1" in page(client, "coordination_taskattempt_changelist", q="k")
        assert "k1" in page(client, "coordination_claudesession_change", fleet[1].pk)

    assert [one["sql"] for one in asked if '"task_data"' in one["sql"]] == []


def test_deeply_nested_payload_does_not_inflate_the_task_page(client, operator, fleet):
    nested = [0] * 100_000
    for _ in range(60):
        nested = [nested]
    task = DistributedTask.objects.create(idempotency_key="k2", task_type="survey", task_data={"a": nested})

    assert len(page(client, "coordination_distributedtask_change", task.pk)) < 400_000


JUST_JOINED_S = 0.0


@pytest.mark.parametrize(
    ("answered_by", "seen_s", "words"),
    [
        ("leader", [0.1, 0.1], "The cluster can tolerate the failure of 1 of its 3 voters"),
        (
            "leader",
            [0.1, 600.0],
            "n2 is unreachable or still joining. The cluster can tolerate no more failures",
        ),
        (
            "leader",
            [0.1, None, 0.1, 0.1],
            "n2 is unreachable or still joining. The cluster can tolerate 1 more failure",
        ),
        (
            "leader",
            [9.0, 9.0],
            "n1 and n2 are unreachable or still joining. The cluster can tolerate no more failures",
        ),
        (
            "leader",
            [0.1, JUST_JOINED_S],
            "n2 is unreachable or still joining. The cluster can tolerate no more failures",
        ),
        ("follower", [None, None], "Member status is unavailable"),
    ],
)
def test_cluster_summary_subtracts_absent_members_from_the_failure_tolerance(answered_by, seen_s, words):
    members = [
        ClusterMember("n0", "", "leader", 0, 0, None),
        ClusterMember("new", "", "learner", 0, 0, None),
        *(
            ClusterMember(f"n{number}", "", "joining" if ago_s == JUST_JOINED_S else "follower", 0, 0, ago_s)
            for number, ago_s in enumerate(seen_s, 1)
        ),
    ]
    status = SimpleNamespace(role=answered_by, leader="n0", trouble="", members=members)

    assert sentence_of(status) == f"Healthy: n0 is the leader. {words}."


@pytest.mark.parametrize(
    ("view", "service"),
    [("add", "add_member"), ("remove", "remove_member"), ("transfer", "transfer_leadership")],
)
def test_unanswered_cluster_change_is_reported_as_unknown_not_as_failed(
    client, operator, monkeypatch, view, service
):
    def unanswered(*_):
        raise OutcomeUnknown("no answer")

    monkeypatch.setattr(services, service, unanswered)
    wish = {"node_id": "n9", "address": "127.0.0.1:9", "confirmed": "1"}

    answer = client.post(reverse(f"admin:coordination_cluster_{view}"), wish)

    assert [str(message) for message in get_messages(answer.wsgi_request)] == [
        "It is not known whether this was done: no answer."
    ]


def test_audit_log_pages_through_the_events_of_a_single_log_entry(client, operator):
    CoordinationEvent.objects.bulk_create(
        CoordinationEvent(raft_index=7, sequence=n, kind="of_a_batch", occurred_at=timezone.now())
        for n in range(150)
    )

    first = page(client, "coordination_events", kind="of_a_batch")
    older = re.search(r"before=([0-9.]+)", first)[1]
    second = page(client, "coordination_events", kind="of_a_batch", before=older)

    assert re.findall(r">7\.([0-9]+)<", first + second) == [str(n) for n in reversed(range(150))]


@pytest.fixture
def history(fleet):
    """Create an event about one row of each model, and events whose subject has no row."""
    CoordinationEvent.objects.all().delete()
    task, lesson = DistributedTask.objects.get(), fleet[0].lesson
    DistributedLock.objects.update(lock_key="src/a_b?.py")
    happened = [
        ("task_claimed", task.pk),
        ("session_failed", "east/2"),
        ("affinity_changed", lesson.pk),
        ("lock_acquired", "src/a_b?.py"),
        ("task_deleted", "no-uuid"),
        ("lock_released", "east/2"),
        ("term_started", "cluster"),
    ]
    CoordinationEvent.objects.bulk_create(
        CoordinationEvent(
            raft_index=100 - place,
            sequence=0,
            kind=kind,
            subject=str(subject),
            data={"attempt": 2, "expires_ms": 122_394},
            occurred_at=timezone.now(),
        )
        for place, (kind, subject) in enumerate(happened)
    )


def test_audit_log_and_subject_pages_link_to_each_other(client, operator, history):
    lines = client.get(reverse("admin:coordination_events")).context["lines"]

    assert [line.subject for line in lines if line.address] == ["bug_fix k1", "east/2", "Docs", "src/a_b?.py"]
    assert [line.subject for line in lines if not line.address] == ["no-uuid", "east/2", "cluster"]
    assert {line.facts for line in lines} == {"attempt 2"}
    for line in lines[:4]:
        back = client.get(way(client.get(line.address), "History"))
        assert back.context["lines"][0] == line
        assert f">{line.event.subject}<" in back.text  # the value to search for


def test_audit_log_hides_every_event_field_that_holds_logical_clock_time():
    """A new `_ms` field must be listed here, as a duration or wall-clock time, or in `_LOGICAL_CLOCK_FIELDS`."""
    fields = {name for kind in AnyEvent.__args__ if kind.audited for name in kind.__struct_fields__}

    assert fields >= audit._LOGICAL_CLOCK_FIELDS
    assert {name for name in fields - audit._LOGICAL_CLOCK_FIELDS if name.endswith("_ms")} == {
        *("ahead_ms", "duration_ms", "extended_ms", "lease_ms", "ttl_ms"),
        *("stamp_ms", "window_end_ms", "window_start_ms"),
    }


def test_audit_log_does_not_name_or_link_rows_that_the_user_may_not_view(client, history):
    user = get_user_model().objects.create_user("looker", is_staff=True)
    user.user_permissions.add(Permission.objects.get(codename="view_projectionstate"))
    client.force_login(user)

    answer = client.get(reverse("admin:coordination_events"))

    assert not any(line.address for line in answer.context["lines"])
    assert "Docs" not in answer.content.decode()


def test_audit_log_filters_by_subject_and_kind_and_tolerates_bad_parameters(client, operator, fleet):
    assert "session_failed" in page(client, "coordination_events", subject="east/2")
    assert "No events found" in page(client, "coordination_events", kind="task_claimed")
    assert page(client, "coordination_events", before="x", actor="\0")


def test_new_key_secret_is_shown_once_and_never_again(client, operator):
    answer = client.post(
        reverse("admin:gaia_site_apikey_add"),
        {"name": "ci", "owner": operator.pk, "scopes": ["agent"], "app_name": "", "allowed_origins": ""},
    )

    assert answer.status_code == 200
    assert "no-store" in answer["Cache-Control"]
    secret = re.search(r"gaia_[0-9a-f]{12}_[\w-]+", answer.content.decode()).group()
    assert principal_of(secret).name == "ci"
    assert secret not in str(answer.cookies)
    assert secret not in page(client, "gaia_site_apikey_changelist")
    assert secret not in page(client, "gaia_site_apikey_change", ApiKey.objects.get().pk)


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("scopes", []),
        ("scopes", ["root"]),
        ("app_name", "two words"),
        ("name", ""),
        ("allowed_origins", "app.example"),
    ],
)
def test_key_form_with_an_invalid_field_creates_no_key(client, operator, field, value):
    body = {"name": "ci", "owner": operator.pk, "scopes": ["agent"], "app_name": "", "allowed_origins": ""}

    client.post(reverse("admin:gaia_site_apikey_add"), body | {field: value})

    assert not ApiKey.objects.exists()


def test_key_form_refuses_an_inactive_owner(client, operator, django_user_model):
    gone = django_user_model.objects.create_user("gone", is_active=False)

    answer = client.post(
        reverse("admin:gaia_site_apikey_add"), {"name": "ci", "owner": gone.pk, "scopes": ["agent"]}
    )

    assert not ApiKey.objects.exists()
    assert "is not active" in answer.text


def test_key_form_refuses_an_expiry_in_the_past(client, operator):
    past = datetime(2020, 1, 1, tzinfo=UTC)

    client.post(
        reverse("admin:gaia_site_apikey_add"),
        {
            "name": "ci",
            "owner": operator.pk,
            "scopes": ["agent"],
            "expires_at_0": past.date(),
            "expires_at_1": past.time(),
        },
    )

    assert not ApiKey.objects.exists()


def test_index_counts_expiring_and_recently_expired_keys_unless_revoked(client, operator):
    def key(name, days):
        expires_at = None if days is None else timezone.now() + timedelta(days=days)
        return issue_key(name=name, owner=operator, scopes=["agent"], expires_at=expires_at)[0]

    def counters():
        return [need for need in summary_context(operator)["needs"] if "keys" in need.word]

    key("for good", None)
    key("next year", 365)
    key("long ago", -365)
    revoke_key(key("replaced", 3))
    assert not counters()

    key("soon", 13)
    key("this morning", -0.1)

    (need,) = counters()
    assert (need.number, need.is_bad) == (2, True)
    assert {one.name for one in client.get(need.address).context["cl"].result_list} == {
        "soon",
        "this morning",
    }


def test_key_of_an_inactive_owner_is_not_listed_as_alive(client, operator):
    gone = get_user_model().objects.create_user("gone")
    issue_key(name="app", owner=gone, scopes=["metrics:write"])
    gone.is_active = False
    gone.save()

    assert '<td class="field-is_alive"><img src="/static/admin/img/icon-no' in page(
        client, "gaia_site_apikey_changelist"
    )


def test_revoke_action_in_the_key_list_revokes_the_key(client, operator, secret_of):
    secret = secret_of("agent")
    key = ApiKey.objects.get()
    principal_of(secret)

    client.post(
        reverse("admin:gaia_site_apikey_changelist"), {"action": "revoke", "_selected_action": [str(key.pk)]}
    )

    with pytest.raises(Problem):
        principal_of(secret)


def test_revoking_a_revoked_key_reports_no_success(client, operator, secret_of):
    secret_of("agent")
    wish = {"action": "revoke", "_selected_action": ApiKey.objects.get().pk}

    pages = [client.post(reverse("admin:gaia_site_apikey_changelist"), wish, follow=True) for _ in range(2)]

    assert [[str(message) for message in one.context["messages"]] for one in pages] == [
        ["1 API key was revoked."],
        ["1 API key was already in that state."],
    ]


def test_key_page_asks_for_confirmation_then_shows_the_key_as_revoked(client, operator, secret_of):
    secret = secret_of("agent")
    key = ApiKey.objects.get()
    address = reverse("admin:gaia_site_apikey_change", args=[key.pk])

    assert "never used" in client.post(address, {"action": "revoke", "select_across": "1"}).text
    assert principal_of(secret)
    after = client.post(
        address, {"action": "revoke", "_selected_action": key.pk, "confirmed": "1"}, follow=True
    )

    with pytest.raises(Problem):
        principal_of(secret)
    assert (after.context["verbs"], "icon-no" in after.text) == ([], True)


def test_key_page_does_not_revoke_a_selected_key_without_confirmation(client, operator, secret_of):
    secret = secret_of("agent")
    key = ApiKey.objects.get()

    client.post(
        reverse("admin:gaia_site_apikey_change", args=[key.pk]),
        {"action": "revoke", "_selected_action": key.pk},
    )

    assert principal_of(secret)


def test_revocation_is_recorded_in_the_keys_admin_history(client, operator, secret_of):
    secret_of("agent")
    key = ApiKey.objects.get()

    client.post(
        reverse("admin:gaia_site_apikey_changelist"), {"action": "revoke", "_selected_action": [str(key.pk)]}
    )

    assert "Revoked." in client.get(reverse("admin:gaia_site_apikey_history", args=[key.pk])).text


@pytest.mark.django_db(transaction=True)
def test_revocation_retried_after_a_database_failure_is_recorded_in_the_history(client, operator, secret_of):
    secret_of("agent")
    key = ApiKey.objects.get()
    page, wish = (
        reverse("admin:gaia_site_apikey_changelist"),
        {"action": "revoke", "_selected_action": [key.pk]},
    )
    with lost_at('INSERT INTO "django_admin_log"'), pytest.raises(OperationalError):
        client.post(page, wish)

    client.post(page, wish)

    assert "Revoked." in client.get(reverse("admin:gaia_site_apikey_history", args=[key.pk])).text


def test_cluster_page_offers_leadership_transfer_only_to_followers():
    roles = {"a": "leader", "b": "follower", "c": "learner", "d": "joining", "e": "removed"}
    members = [
        (services.ClusterMember(name, f"{name}:1", role, 1, 0, None), role) for name, role in roles.items()
    ]
    context = {"status": {"leader": "a"}, "members": members, "may_act": True}

    page = render_to_string("admin/coordination/_cluster_status.html", context)

    assert [name for name in roles if f'aria-label="Make leader: {name}"' in page] == ["b"]
    assert [name for name in roles if f'aria-label="Remove {name}"' in page] == list(roles)


def test_task_list_filters_by_task_type(client, operator, fleet):
    DistributedTask.objects.create(idempotency_key="k2", task_type="review")

    text = page(client, "coordination_distributedtask_changelist", task_type="review")

    assert 'href="?task_type=bug_fix"' in text
    assert "k2</a>" in text
    assert "k1</a>" not in text


def test_task_type_filter_lists_the_first_200_types_and_search_finds_the_rest(client, operator, fleet):
    DistributedTask.objects.bulk_create(
        DistributedTask(idempotency_key=f"own-{number}", task_type=f"audit:{number:03}")
        for number in range(300)
    )
    address = reverse("admin:coordination_distributedtask_changelist")

    page = client.get(address).text
    found = client.get(address, {"q": "audit:299"}).context["cl"].result_list

    assert page.count('href="?task_type=') == 200
    assert "task type (the first 200)" in page
    assert [task.idempotency_key for task in found] == ["own-299"]


@pytest.mark.parametrize("key", [str(uuid.UUID(int=7)), uuid.UUID(int=7).hex])
def test_task_search_matches_an_id_and_a_key_that_looks_like_a_uuid(client, operator, fleet, key):
    task = DistributedTask.objects.create(idempotency_key=key)
    address = reverse("admin:coordination_distributedtask_changelist")

    for term in (task.pk, key):
        assert list(client.get(address, {"q": term}).context["cl"].result_list) == [task]


def test_task_type_filter_is_shown_below_the_other_filters(client, operator, fleet):
    text = page(client, "coordination_distributedtask_changelist")

    assert text.index("By task type") > max(text.index("By created at"), text.index("By project"))


def test_session_list_user_filter_offers_only_session_owners(client, operator, fleet):
    owner, teacher = (get_user_model().objects.create_user(name) for name in ("owner", "teacher"))
    ClaudeSession.objects.filter(pk=fleet[0].pk).update(user=owner)

    text = page(client, "coordination_claudesession_changelist")

    assert f'user__id__exact={owner.pk}"' in text
    assert f'user__id__exact={teacher.pk}"' not in text


def test_requeuing_a_claimed_task_explains_how_to_free_it(client, operator, fleet):
    task = DistributedTask.objects.get()

    answer = client.post(
        reverse("admin:coordination_distributedtask_changelist"),
        {"action": "requeue", "_selected_action": [str(task.pk)]},
        follow=True,
    )

    assert "Task k1 is claimed by east/1. To free it, mark that session as failed" in answer.content.decode()


def test_requeuing_many_claimed_tasks_names_five_and_counts_the_rest(client, operator, fleet):
    tasks = DistributedTask.objects.bulk_create(
        DistributedTask(idempotency_key=f"held-{number}", status="assigned", claimed_by=fleet[1])
        for number in range(8)
    )

    answer = client.post(
        reverse("admin:coordination_distributedtask_changelist"),
        {"action": "requeue", "_selected_action": [str(task.pk) for task in tasks]},
        follow=True,
    )

    assert answer.text.count("is claimed by east/1") == 5
    assert "3 more could not be changed." in answer.text


def test_requeuing_too_many_tasks_takes_the_oldest(client, operator, fleet, monkeypatch):
    DistributedTask.objects.all().delete()
    tasks = [DistributedTask.objects.create(idempotency_key=key, status="failed") for key in "abc"]
    retried = []
    monkeypatch.setattr(
        services, "retry_many", lambda task_ids, by: [retried.append(one) for one in task_ids]
    )
    monkeypatch.setattr("coordination.admin.tasks.ROWS_MAX", 2)

    answer = client.post(
        reverse("admin:coordination_distributedtask_changelist"),
        {"action": "requeue", "select_across": "1", "_selected_action": [str(tasks[2].pk)]},
        follow=True,
    )

    assert retried == [tasks[0].pk, tasks[1].pk]
    assert "the oldest 2 of 3" in answer.text


def test_finding_retryable_tasks_is_linear_while_the_statistics_know_of_no_failures():
    tasks, edges = "coordination_distributedtask", "coordination_distributedtask_depends_on"
    use_scratch_table(tasks)
    use_scratch_table(edges)
    execute(
        f"INSERT INTO {tasks} (id, status) SELECT gen_random_uuid(), 'pending' FROM generate_series(1, 500)"
    )
    execute(
        f"INSERT INTO {edges} (from_distributedtask_id, to_distributedtask_id)"
        f" SELECT later.id, earlier.id FROM {tasks} later, LATERAL"
        f" (SELECT id FROM {tasks} WHERE id < later.id ORDER BY id DESC LIMIT 10) earlier"
    )
    execute(f"ANALYZE {tasks}, {edges}")
    execute(f"UPDATE {tasks} SET status = 'failed'")
    in_order = DistributedTask.objects.order_by("id")

    assert most_read(tasks, lambda: _first_retryable(in_order), times=1) < 20_000
    assert len(_first_retryable(in_order)) == 500


@pytest.mark.parametrize("where", ["list", "task", "session"])
def test_table_of_attempts_shows_both_ends_of_a_long_error_and_links_to_all(client, operator, fleet, where):
    error = f"exit status 1: {'frame ' * 600}KeyError: path"
    TaskAttempt.objects.update(error=error)

    attempt = TaskAttempt.objects.first()
    address = {
        "list": reverse("admin:coordination_taskattempt_changelist"),
        "task": reverse("admin:coordination_distributedtask_change", args=[attempt.task_id]),
        "session": reverse("admin:coordination_claudesession_change", args=[attempt.session_id]),
    }[where]

    shown = re.search(
        r'exit status 1: [frame …]{100,300}KeyError: path <a href="(.+?)"', client.get(address).text
    )

    assert error in client.get(shown[1]).text


def test_page_of_a_task_shows_only_its_latest_attempts(client, operator, fleet, monkeypatch):
    monkeypatch.setattr("coordination.admin.attempts.ATTEMPTS_SHOWN", 2)
    attempt = TaskAttempt.objects.first()
    for number in (11, 12, 13):
        attempt.pk, attempt.claim_token, attempt.error = None, 1_000 + number, f"error {number}"
        attempt.started_at = attempt.ended_at = attempt.started_at + timedelta(minutes=1)
        attempt.outcome = "failed"
        attempt.save(force_insert=True)

    page = client.get(reverse("admin:coordination_distributedtask_change", args=[attempt.task_id])).text

    assert re.findall(r"error (1\d)", page) == ["12", "13"]


def judged(name, *reasons):
    return {"session_name": name, "reasons": reasons}


@pytest.mark.parametrize(
    ("holder", "obstacles", "candidates", "sentence"),
    [
        ("a", ["claimed by a"], [judged("a")], "This task is claimed by a."),
        ("", ["waits for task 7"], [judged("a")], "This task cannot be claimed yet: waits for task 7."),
        (
            "",
            [],
            [judged("b"), judged("a", "failed")],
            "b is the best match. Any eligible session can claim this task when its turn comes.",
        ),
        ("", [], [], "No session is online."),
        (
            "",
            [],
            [judged("a", "no_room"), judged("b", "failed", "lacks gpu"), judged("c", "lacks gpu")],
            "No session can claim this task now: no room (1 of 1 that match it).",
        ),
        (
            "",
            [],
            [judged("a", "no_room", "lacks gpu"), judged("b", "no_room", "lacks gpu")],
            "No session matches this task: lacks gpu (2 of 2 sessions).",
        ),
        (
            "",
            [],
            [judged("a", "no_room")],
            "No session can claim this task now: no room (1 of 1 that match it).",
        ),
        (
            "",
            [],
            [judged("a", "lacks cuda_12")],
            "No session matches this task: lacks cuda_12 (1 of 1 sessions).",
        ),
    ],
)
def test_task_explanation_is_summarized_in_one_sentence(holder, obstacles, candidates, sentence):
    explained = {"session_name": holder, "obstacles": obstacles, "candidates": candidates}

    assert answer_of(explained) == sentence


@pytest.mark.parametrize(
    ("target", "why"), [([judged("zoe", "no_room", "lacks gpu")], "no room, lacks gpu"), ([], "offline")]
)
def test_explanation_of_a_targeted_task_gives_the_reasons_of_its_target(target, why):
    others = [judged(name, "task is for session zoe") for name in ("ann", "ben")]
    explained = {"session_name": "", "obstacles": [], "candidates": target + others}

    assert answer_of(explained, "zoe") == f"This task is for zoe, which cannot claim it: {why}."


def test_attempt_search_matches_session_name_and_task_key(client, operator, fleet):
    for term in ("east/1", "k1"):
        assert "bug_fix" in page(client, "coordination_taskattempt_changelist", q=term)
    assert "bug_fix" not in page(client, "coordination_taskattempt_changelist", q="east/2")


@pytest.mark.parametrize("label", ["distributedtask", "taskattempt"])
def test_admin_search_does_not_scan_the_whole_table(client, operator, fleet, label):
    execute(
        "INSERT INTO coordination_distributedtask (id, idempotency_key, body_digest, task_type, task_data,"
        " required_capabilities, status) SELECT gen_random_uuid(), 'many-' || n, '', 't', '{}', '[]', 'completed'"
        " FROM generate_series(1, 20000) n"
    )
    execute(
        "INSERT INTO coordination_taskattempt (id, task_id, attempt_number, claim_token, started_at)"
        " SELECT id, id, 1, 1, now() FROM coordination_distributedtask WHERE task_type = 't'"
    )
    execute(
        "ANALYZE coordination_distributedtask, coordination_taskattempt, coordination_claudesession, coordination_lesson"
    )

    def search() -> None:
        assert "many-12345" in page(client, f"coordination_{label}_changelist", q="many-12345")

    assert most_read(f"coordination_{label}", search) < 1_000
