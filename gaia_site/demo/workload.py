"""The tasks that the demo enqueues, grouped into lessons of a few files of this checkout each."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from gaia_site.demo.run_task import FILE_TASKS, ROOT

PROJECT = "This checkout"
FOLDERS = ("coordination", "usability", "gaia_site", "tests")
FILES_A_LESSON = 4
PRIORITIES = 3


@dataclass(frozen=True, slots=True)
class LessonPlan:
    """One lesson: tasks on a few files of a folder, then a survey of the folder that depends on them."""

    folder: str
    paths: tuple[str, ...]

    @property
    def lesson(self) -> dict[str, Any]:
        """The body of `POST lessons`."""
        return {
            "project": PROJECT,
            "title": f"Look through {self.folder}",
            "description": f"{len(self.paths)} files, then the whole folder.",
        }

    def tasks(self, lesson_id: str) -> list[dict[str, Any]]:
        """Return the body of `POST tasks` for the files. Keys derive from the lesson, so retries are safe."""
        return [
            {
                "idempotency_key": f"{lesson_id[-8:]}:{task_type}:{path}",
                "task_type": task_type,
                "task_data": {"path": path},
                "lesson_id": lesson_id,
                "priority": index % PRIORITIES,
                "timeout_s": 60,
            }
            for path in self.paths
            for index, task_type in enumerate(FILE_TASKS)
        ]

    def survey(self, lesson_id: str, depends_on: list[str]) -> dict[str, Any]:
        """Return the body of `POST tasks` for the survey, which waits for the tasks in `depends_on`."""
        return {
            "idempotency_key": f"{lesson_id[-8:]}:survey",
            "task_type": "survey",
            "task_data": {"folder": self.folder},
            "lesson_id": lesson_id,
            "depends_on": depends_on,
            "timeout_s": 60,
        }


def lesson_plans() -> Iterator[LessonPlan]:
    """Yield lessons that together cover every non-empty Python file in FOLDERS once."""
    for top in FOLDERS:
        folders = sorted({path.parent for path in (ROOT / top).rglob("*.py")})
        for folder in folders:
            paths = sorted(str(path.relative_to(ROOT)) for path in folder.glob("*.py") if path.stat().st_size)
            for start in range(0, len(paths), FILES_A_LESSON):
                yield LessonPlan(str(folder.relative_to(ROOT)), tuple(paths[start : start + FILES_A_LESSON]))
