"""The demo: its users and keys, the tasks its agents run and its simulated class traffic."""

import dataclasses
import hashlib
import itertools
import json
import shlex
import stat
import subprocess
import sys
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest
import urllib3
from django.contrib.auth.models import User
from django.core.management import call_command

from gaia_site.demo import load, run_task, setting, workload
from gaia_site.demo.run_task import ROOT, InvalidTask
from gaia_site.env import SettingError
from gaia_site.keys import principal_of
from gaia_site.models import ApiKey
from gaia_site.problems import Problem
from usability.models import Classroom, Enrollment, Student

URL = "http://127.0.0.1:8000"


@pytest.fixture
def demo_info(db: None) -> dict[str, Any]:
    """The content of demo.json after setting up the demo in an empty database."""
    return setting.prepare({}, url=URL)


def test_demo_json_has_the_expected_fields(demo_info: dict[str, Any]) -> None:
    assert set(demo_info) == {"url", "logins", "keys", "classroom_id", "student_ids"}
    assert set(demo_info["logins"]) == {"admin", "teacher", "other_teacher"}
    assert all(set(login) == {"username", "password"} for login in demo_info["logins"].values())
    assert set(demo_info["keys"]) == {"agent", "metrics", "admin", "teacher"}
    assert len(demo_info["student_ids"]) == 28


def test_demo_logins_work_and_only_admin_is_staff(demo_info: dict[str, Any]) -> None:
    users = {user.username: user for user in User.objects.all()}

    assert all(
        users[login["username"]].check_password(login["password"]) for login in demo_info["logins"].values()
    )
    assert {name for name, user in users.items() if user.is_staff} == {"admin"}


def test_demo_keys_have_the_scopes_their_names_imply(demo_info: dict[str, Any]) -> None:
    scopes = {name: principal_of(secret).scopes for name, secret in demo_info["keys"].items()}

    assert scopes["agent"] == {"agent"}
    assert scopes["metrics"] == {"metrics:write", "metrics:read"}
    assert "admin" in scopes["admin"]
    assert scopes["teacher"] == {"teacher"}
    assert principal_of(demo_info["keys"]["teacher"]).user.get_username() == "teacher"


def test_each_demo_teacher_has_a_separate_class(demo_info: dict[str, Any]) -> None:
    taught = {
        name: set(Classroom.objects.filter(teachers__user__username=name).values_list("id", flat=True))
        for name in ("teacher", "other_teacher")
    }
    pupils = Enrollment.objects.filter(classroom_id=demo_info["classroom_id"])

    assert {str(one) for one in taught["teacher"]} == {demo_info["classroom_id"]}
    assert taught["teacher"].isdisjoint(taught["other_teacher"])
    assert set(pupils.values_list("student_id", flat=True)) == set(demo_info["student_ids"])
    assert "simulated" in Classroom.objects.get(pk=demo_info["classroom_id"]).name


def test_demo_setup_is_idempotent(demo_info: dict[str, Any]) -> None:
    counts = [model.objects.count() for model in (User, ApiKey, Classroom, Student, Enrollment)]

    again = setting.prepare(demo_info, url=URL)

    assert again == demo_info
    assert [model.objects.count() for model in (User, ApiKey, Classroom, Student, Enrollment)] == counts


def test_demo_setup_tolerates_a_second_class_with_the_same_name(demo_info: dict[str, Any]) -> None:
    first = Classroom.objects.get(pk=demo_info["classroom_id"])
    Classroom.objects.create(school=first.school, name=first.name)

    assert setting.prepare(demo_info, url=URL) == demo_info


def test_demo_setup_replaces_its_keys_if_demo_json_was_lost(demo_info: dict[str, Any]) -> None:
    again = setting.prepare({}, url=URL)

    assert again["student_ids"] == demo_info["student_ids"]
    assert ApiKey.objects.filter(revoked_at=None).count() == len(setting.KEYS)
    assert principal_of(again["keys"]["agent"]).scopes == {"agent"}
    with pytest.raises(Problem):
        principal_of(demo_info["keys"]["agent"])


@pytest.mark.django_db
def test_demo_setup_refuses_to_take_over_an_existing_user() -> None:
    """By default `up` sets up the demo and prints its passwords, even on a school's real database."""
    own = User.objects.create_user("admin", password="a-long-password-1", is_active=False)

    with pytest.raises(setting.UsernamesTaken, match="DEMO=0"):
        setting.prepare({}, url=URL)

    own.refresh_from_db()
    assert own.check_password("a-long-password-1")
    assert not own.is_active


def test_demo_env_can_be_sourced_by_a_shell(demo_info: dict[str, Any], tmp_path: Path) -> None:
    file = tmp_path / "demo.env"
    file.write_text(setting.as_shell_variables(demo_info))

    script = (
        f'. {shlex.quote(str(file))}; echo "$GAIA_URL $GAIA_AGENT_KEY $GAIA_METRICS_KEY $GAIA_STUDENT_ID"'
    )
    said = subprocess.run(
        ["/bin/sh", "-c", script], capture_output=True, text=True, check=True, timeout=10
    ).stdout

    assert said.split() == [
        URL,
        demo_info["keys"]["agent"],
        demo_info["keys"]["metrics"],
        demo_info["student_ids"][0],
    ]


@pytest.mark.django_db
def test_demo_setup_writes_files_readable_only_by_their_owner(settings: Any, tmp_path: Path) -> None:
    settings.GAIA = dataclasses.replace(settings.GAIA, data_dir=tmp_path / "data")

    call_command("demo_setup", url=URL)

    for name in ("demo.json", "demo.env"):
        assert stat.S_IMODE((tmp_path / "data" / name).stat().st_mode) == 0o600
    assert json.loads((tmp_path / "data" / "demo.json").read_text())["url"] == URL


def run_script(task: Any) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, run_task.__file__],
        input=json.dumps(task),
        capture_output=True,
        text=True,
        timeout=30,
        check=False,
    )


def test_demo_task_reads_stdin_and_writes_its_result_to_stdout() -> None:
    done = run_script({"task_type": "checksum", "task_data": {"path": "LICENSE"}})

    expected = hashlib.sha256((ROOT / "LICENSE").read_bytes()).hexdigest()
    assert (done.returncode, json.loads(done.stdout)["sha256"]) == (0, expected)


def test_demo_task_outside_the_checkout_exits_1_with_the_reason() -> None:
    done = run_script({"task_type": "checksum", "task_data": {"path": "../../etc/passwd"}})

    assert done.returncode == 1
    assert "not a small file of the checkout" in done.stderr


@pytest.fixture
def module(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A small Python module, the only file in a temporary checkout."""
    monkeypatch.setattr(run_task, "ROOT", tmp_path)
    (tmp_path / "module.py").write_text("# why\n\ndef f():\n    return 1\n\n\nclass C:\n    pass\n")
    return tmp_path / "module.py"


@pytest.mark.parametrize(
    ("task_type", "result"),
    [
        ("count_lines", {"lines": 8, "blank": 3, "comments": 1, "code": 4}),
        ("check_syntax", {"functions": 1, "classes": 1}),
        ("find_long_functions", {"longest": [{"name": "f", "lines": 2}]}),
    ],
)
def test_demo_tasks_compute_real_results_from_the_file(
    module: Path, task_type: str, result: dict[str, Any]
) -> None:
    assert run_task.run({"task_type": task_type, "task_data": {"path": module.name}}) == result


def test_survey_task_counts_the_files_and_lines_of_a_folder(module: Path) -> None:
    assert run_task.run({"task_type": "survey", "task_data": {"folder": "."}}) == {"files": 1, "lines": 8}


def test_syntax_check_task_fails_on_a_module_that_does_not_parse(module: Path) -> None:
    module.write_text("def f(:\n")

    with pytest.raises(SyntaxError):
        run_task.run({"task_type": "check_syntax", "task_data": {"path": module.name}})


@pytest.mark.parametrize(
    "task",
    [
        {"task_type": "delete", "task_data": {"path": "module.py"}},
        {"task_type": "count_lines", "task_data": {"path": "/etc/passwd"}},
        {"task_type": "count_lines", "task_data": {}},
        {"task_type": "survey", "task_data": {"folder": ".."}},
    ],
)
def test_unknown_task_type_or_invalid_path_is_rejected(module: Path, task: dict[str, Any]) -> None:
    with pytest.raises(InvalidTask):
        run_task.run(task)


def test_demo_lesson_plans_cover_each_file_once() -> None:
    paths = [path for one in workload.lesson_plans() for path in one.paths]

    assert len(paths) == len(set(paths)) > 50
    assert all((ROOT / path).is_file() for path in paths)


def test_demo_lesson_ends_with_a_survey_that_depends_on_its_other_tasks() -> None:
    first = next(workload.lesson_plans())
    tasks = first.tasks("lesson-1")

    survey = first.survey("lesson-1", ["a", "b"])

    assert (
        len({task["idempotency_key"] for task in tasks})
        == len(tasks)
        == len(first.paths) * len(run_task.FILE_TASKS)
    )
    assert survey["depends_on"] == ["a", "b"]
    assert {task["lesson_id"] for task in [*tasks, survey]} == {"lesson-1"}


def test_demo_agents_claim_exactly_the_demo_task_types() -> None:
    first = next(workload.lesson_plans())
    given = {task["task_type"] for task in [*first.tasks("lesson-1"), first.survey("lesson-1", [])]}

    command = load.agent(1, url=URL, key="key", environment={}).command

    assert {kind for flag, kind in itertools.pairwise(command) if flag == "--task-type"} == given


class StubApi:
    """A stub API client that records what is posted. While `refusing` is set, requests time out."""

    def __init__(self) -> None:
        self.posted: list[tuple[str, Any]] = []
        self.refusing = False
        self._bodies: dict[str, Any] = {}

    def post(self, path: str, body: Any, *, idempotency_key: str = "") -> Any:
        if idempotency_key and self._bodies.setdefault(idempotency_key, body) != body:
            raise load.Refused("422 idempotency-mismatch")
        if self.refusing:
            raise urllib3.exceptions.ConnectTimeoutError
        self.posted.append((path, body))
        return (
            {"id": "lesson"} if path == "lessons" else [{"id": f"task-{index}"} for index in range(len(body))]
        )


def test_simulated_class_sends_its_metrics_after_an_outage() -> None:
    answers = StubApi()
    lesson = load.SimulatedClass(answers, ["demo-01", "demo-02"], now_ms=load.wall_clock_ms())

    answers.refusing = True
    with pytest.raises(urllib3.exceptions.HTTPError):
        lesson.send()
    answers.refusing = False
    lesson.send()

    sent = [metric for _, body in answers.posted for metric in body["metrics"]]
    assert {metric["student_id"] for metric in sent} == {"demo-01", "demo-02"}
    assert len({body["batch_id"] for _, body in answers.posted}) == len(answers.posted)


def test_simulated_backlog_is_sent_student_by_student_to_avoid_false_pauses() -> None:
    answers = StubApi()
    pupils = [f"demo-{number:02}" for number in range(28)]

    load.SimulatedClass(answers, pupils, now_ms=load.wall_clock_ms()).send()

    sent = [metric["student_id"] for _, body in answers.posted for metric in body["metrics"]]
    assert len(answers.posted) > 1
    assert [student_id for student_id, _ in itertools.groupby(sent)] == pupils


def test_simulated_class_resumes_where_its_last_run_ended() -> None:
    answers, now_ms = StubApi(), load.wall_clock_ms()
    pupils = [f"demo-{number:02}" for number in range(28)]

    load.SimulatedClass(answers, pupils, now_ms=now_ms, ended_ms=now_ms - 60_000).send()

    first = min(metric["timestamp"] for _, body in answers.posted for metric in body["metrics"])
    assert now_ms - datetime.fromisoformat(first).timestamp() * 1000 < 61_000


def test_simulated_class_skips_the_hours_that_the_machine_slept() -> None:
    answers, now_ms = StubApi(), load.wall_clock_ms()

    load.SimulatedClass(answers, ["demo-01", "demo-02"], now_ms=now_ms - 3 * 3_600_000).send()

    first = min(metric["timestamp"] for _, body in answers.posted for metric in body["metrics"])
    assert now_ms - datetime.fromisoformat(first).timestamp() * 1000 < load.ALREADY_AT_WORK_MS + 1000


def test_producer_enqueues_a_lessons_tasks_before_its_survey() -> None:
    answers = StubApi()

    load.TaskProducer(answers).enqueue_lesson()

    (_, lesson), (_, tasks), (_, survey) = answers.posted
    assert lesson["project"] == workload.PROJECT
    assert survey["depends_on"] == [f"task-{index}" for index in range(len(tasks))]


def test_failed_demo_activity_is_retried_at_its_next_interval() -> None:
    tried = []

    def fail() -> None:
        tried.append(1)
        raise load.Refused("503")

    activity = load.Repeating("tasks", 20.0, fail)

    assert [activity.step(now) for now in (100.0, 101.0, 120.0)] == [True, False, True]
    assert len(tried) == 2


@pytest.mark.django_db
def test_demo_setup_takes_the_url_from_the_running_system(settings: Any, tmp_path: Path) -> None:
    settings.GAIA = dataclasses.replace(settings.GAIA, data_dir=tmp_path)
    (tmp_path / "run.json").write_text(json.dumps({"url": "http://127.0.0.1:8135"}))

    call_command("demo_setup")

    assert json.loads((tmp_path / "demo.json").read_text())["url"] == "http://127.0.0.1:8135"


def test_demo_command_reports_a_data_dir_that_is_a_file(settings: Any, tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    settings.GAIA = dataclasses.replace(settings.GAIA, data_dir=tmp_path / "file")

    with pytest.raises(SettingError, match="GAIA_DATA_DIR is"):
        call_command("demo")
