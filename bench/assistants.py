"""End-to-end checks of the real Claude Code, Codex and Gemini CLI, set up as in docs/assistants.md.

Each assistant talks to a running system and to a scripted model. It gets a temporary home directory and
inherits only PATH from the environment, so no account is needed or used.

PATH (or the variable ASSISTANTS) is a folder in which `npm install @anthropic-ai/claude-code @openai/codex
@google/gemini-cli` has been run. Without it the benchmark is skipped. Failed checks are listed on standard
error and make the exit status 1.

Run: python -m bench.assistants PATH
"""

import itertools
import json
import os
import re
import subprocess
import sys
import tempfile
import time
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from http import HTTPStatus
from pathlib import Path
from typing import Any

from bench.figures import report
from bench.scripted_model import REFUSAL, Script, Step, scripted_model
from bench.system import running_system
from coordination.agent import gaia_agent
from tests.agent.server import CLIENT
from tests.polling import eventually
from tests.running import ROOT

LIMIT_S = 180
AGENT = f"python3 {CLIENT}"


@dataclass(frozen=True)
class Assistant:
    name: str
    unattended: str
    """The command line that runs one prompt, with permission to use GAIA's tools and a shell."""
    tool_prefix: str
    shell: tuple[str, str]
    """The name of the assistant's shell tool, and of the argument that takes the command."""
    hooks_file: str | None


ASSISTANTS = (
    Assistant(
        "claude",
        "claude -p Work. --allowedTools mcp__gaia Bash",
        "mcp__gaia__",
        ("Bash", "command"),
        ".claude/settings.json",
    ),
    Assistant(
        "codex",
        "codex exec --dangerously-bypass-hook-trust --add-dir ~/.local/state/gaia-agent"
        " -c sandbox_workspace_write.network_access=true Work.",
        "mcp__gaia.",
        ("exec_command", "cmd"),
        ".codex/hooks.json",
    ),
    Assistant("gemini", "gemini -p Work. --yolo", "mcp_gaia_", ("run_shell_command", "command"), None),
)
CODEX_SETTINGS = """\
model_provider = "script"
model_providers.script = {{ name = "script", base_url = "{model}", env_key = "DUMMY_KEY" }}
check_for_update_on_startup = false
analytics.enabled = false
features = {{ plugins = false, apps = false }}
sandbox_workspace_write.exclude_slash_tmp = true
projects."{project}".trust_level = "trusted"
"""
GEMINI_SETTINGS = {
    "security": {"auth": {"selectedType": "gemini-api-key"}, "folderTrust": {"enabled": False}},
    "privacy": {"usageStatisticsEnabled": False},
    "general": {"enableAutoUpdate": False, "enableAutoUpdateNotification": False},
    # Without a fixed model, Gemini CLI first asks a routing model which one to use.
    "model": {"name": "gemini-2.5-pro"},
}


class Trial:
    """One assistant with a fresh home directory and project, and one queued task."""

    def __init__(self, assistant: Assistant, programs: Path, facts: dict[str, Any], folder: Path) -> None:
        self.assistant, self.project, self._home = assistant, folder / "project", folder / "home"
        self.key = facts["keys"]["agent"]
        self.api = gaia_agent.Client(facts["url"], facts["keys"]["admin"], retry_s=10, log=print)
        self.kind = uuid.uuid4().hex
        body = {"idempotency_key": self.kind, "task_type": self.kind, "task_data": {}}
        self.task_id = self.api("POST", "tasks", body)["id"]
        self._environment = {
            "PATH": f"{programs}:{os.environ['PATH']}",
            "HOME": str(self._home),
            "TMPDIR": str(folder / "tmp"),
            "GAIA_URL": facts["url"],
            "GAIA_KEY": self.key,
            "CLAUDE_CODE_DISABLE_NONESSENTIAL_TRAFFIC": "1",
            **dict.fromkeys(("ANTHROPIC_AUTH_TOKEN", "DUMMY_KEY", "GEMINI_API_KEY"), "dummy"),
        }
        for place in ("project", "tmp", "home/.codex", "home/.gemini", "home/.local/state/gaia-agent"):
            (folder / place).mkdir(parents=True)
        (self._home / ".gemini/settings.json").write_text(json.dumps(GEMINI_SETTINGS))

    def run(self, lines: str, script: Script) -> None:
        """Run the shell commands `lines` in the project while the model follows `script`."""
        with scripted_model(script) as model:
            settings = CODEX_SETTINGS.format(model=model, project=self.project)
            (self._home / ".codex/config.toml").write_text(settings)
            done = subprocess.run(
                ["bash", "-ec", f"git init -q; {lines}"],
                cwd=self.project,
                env=self._environment | {"ANTHROPIC_BASE_URL": model, "GOOGLE_GEMINI_BASE_URL": model},
                input="",
                capture_output=True,
                text=True,
                timeout=LIMIT_S,
                check=False,
            )
        assert done.returncode == 0, done.stdout + done.stderr

    def work(self, script: Script) -> None:
        """Run the agent client as a worker that hands the task to the assistant."""
        options = f"--name {self.kind} --task-type {self.kind} --max-tasks 1"
        self.run(f"{AGENT} run {options} -- {self.assistant.unattended}", script)

    def shell(self, command: str) -> Step:
        tool, argument = self.assistant.shell
        return tool, {argument: command}

    def task(self) -> dict[str, Any]:
        return self.api("GET", f"tasks/{self.task_id}?consistency=linearizable")


def token_in(name: str, message: str) -> int:
    found = re.search(rf"{name}\W+(\d+)", message)
    assert found, message
    return int(found[1])


def it_works_off_a_task_by_tools(trial: Trial) -> None:
    name, prefix = trial.assistant.name, trial.assistant.tool_prefix
    (line,) = re.findall(rf"\| `({name} mcp add .*?)` \|", (ROOT / "docs/assistants.md").read_text())
    ordered = {"wait_for_previous": True} if name == "gemini" else {}
    waiting = " -c mcp_servers.gaia.required=true" if name == "codex" else ""

    def script() -> Script:
        message = yield f"{prefix}register_session", {"session_name": trial.kind, "provider": name}
        lease = {"session_name": trial.kind, "lease_token": token_in("lease_token", message)}
        message = yield f"{prefix}claim_tasks", lease | {"task_types": [trial.kind]}
        claim = {"task_id": trial.task_id, "claim_token": token_in("claim_token", message)}
        yield f"{prefix}complete_task", claim | {"result": {"jars": [1]}} | ordered

    trial.run(f"{line}; {trial.assistant.unattended}{waiting}", script())

    assert trial.task()["result"] == {"jars": [1]}, trial.task()
    files = [path for path in trial.project.rglob("*") if path.is_file()]
    assert not any(trial.key.encode() in path.read_bytes() for path in files), "the key is in the project"


def its_answer_is_the_result_of_a_worker(trial: Trial) -> None:
    def script() -> Script:
        yield '{"jars": 2}'

    trial.work(script())

    assert trial.task()["result"] == {"jars": 2}, trial.task()


def a_worker_tells_why_it_failed(trial: Trial) -> None:
    trial.work(status for status in itertools.repeat(HTTPStatus.BAD_REQUEST))

    assert REFUSAL in trial.task()["attempts"][0]["error"], trial.task()


def a_cancel_ends_its_commands(trial: Trial) -> None:
    work = f"time.sleep({LIMIT_S}) # {trial.kind}"

    def is_working() -> bool:
        return work in subprocess.check_output(["ps", "-A", "-ww", "-o", "args"], text=True)

    def script() -> Script:
        while True:  # Codex calls the model again while a command is still running
            yield trial.shell(f"python3 -c 'import time; {work}'")

    with ThreadPoolExecutor() as pool:
        worker = pool.submit(trial.work, script())
        eventually(is_working, "a command that runs", LIMIT_S)
        trial.api("POST", f"tasks/{trial.task_id}/cancel", {})
        worker.result()

    eventually(lambda: not is_working(), "an end of its command")


def its_hooks_complete_what_it_claimed(trial: Trial) -> None:
    name, file = trial.assistant.name, trial.assistant.hooks_file

    def script() -> Script:
        yield trial.shell(f"{AGENT} claim --task-type {trial.kind}")

    settings = f"mkdir .{name}; {AGENT} hook settings --provider {name} > {file}"
    trial.run(f"{settings}; {trial.assistant.unattended}", script())

    assert trial.task()["result"] == {"completed_by": "hook"}, trial.task()


def its_hooks_wait_until_it_has_seen_a_background_claim(trial: Trial) -> None:
    def script() -> Script:
        claim = f"until [ -e answering ]; do sleep 0.1; done; {AGENT} claim --task-type {trial.kind}"
        yield "Bash", {"command": claim, "run_in_background": True}
        (trial.project / "answering").touch()
        eventually(lambda: trial.task()["claimed_by"], "a claim")
        time.sleep(2)  # the command must also exit, and Claude Code notice that, before the model answers
        yield "I am waiting for a task."
        yield trial.shell(f"{AGENT} complete {trial.task_id} --result 3")

    settings = f"mkdir .claude; {AGENT} hook settings > {trial.assistant.hooks_file}"
    trial.run(f"{settings}; {trial.assistant.unattended}", script())

    assert trial.task()["result"] == 3, trial.task()


CHECKS = (
    it_works_off_a_task_by_tools,
    its_answer_is_the_result_of_a_worker,
    a_worker_tells_why_it_failed,
    a_cancel_ends_its_commands,
)


def run_check(
    check: Callable[[Trial], None], assistant: Assistant, programs: Path, facts: dict[str, Any]
) -> bool:
    with tempfile.TemporaryDirectory(prefix="gaia-assistant-", ignore_cleanup_errors=True) as folder:
        try:
            check(Trial(assistant, programs, facts, Path(folder).resolve()))
        except (AssertionError, subprocess.TimeoutExpired) as error:
            print(f"{assistant.name}: {check.__name__}: {error}", file=sys.stderr)
            return False
    return True


def main(arguments: list[str]) -> int:
    place = arguments[0] if arguments else os.environ.get("ASSISTANTS")
    if place is None:
        print(json.dumps({"bench": "assistants", "skipped": "no path was given and ASSISTANTS is not set"}))
        return 0
    programs = Path(place).resolve() / "node_modules" / ".bin"
    missing = [assistant.name for assistant in ASSISTANTS if not (programs / assistant.name).exists()]
    if missing:
        raise SystemExit(f"Not found in {programs}: {', '.join(missing)}. Run `npm install` first.")
    all_passed = True
    with running_system() as (_, facts):
        for assistant in ASSISTANTS:
            checks = [*CHECKS, its_hooks_complete_what_it_claimed] if assistant.hooks_file else CHECKS
            if assistant.name == "claude":
                checks = [*checks, its_hooks_wait_until_it_has_seen_a_background_claim]
            passed = sum(run_check(check, assistant, programs, facts) for check in checks)
            report("assistants", f"checks passed by {assistant.name}", [passed], f"of {len(checks)}")
            all_passed &= passed == len(checks)
    return 0 if all_passed else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
