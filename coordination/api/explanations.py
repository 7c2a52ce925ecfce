"""The API endpoint that explains why a task waits, and which sessions could take it."""

import uuid
from typing import Any

from rest_framework import serializers
from rest_framework.request import Request
from rest_framework.response import Response

from coordination import selectors, services
from coordination.api.endpoint import AGENTS, CoordinationEndpoint
from coordination.api.tasks import TAG
from coordination.machine.scoring import MAX_CANDIDATES
from coordination.models import DistributedTask, TaskStatus
from gaia_site.api.schema import NOT_FOUND, describes


class ScoreSerializer(serializers.Serializer):
    """How well a session suits a task. Each value is from 0 to 1,000, and higher is better."""

    total = serializers.IntegerField(help_text="The weighted mean of the other four values.")
    affinity = serializers.IntegerField(help_text="The session's effective affinity for the task's lesson.")
    same_lesson = serializers.IntegerField(
        help_text="1,000 if the session's `lesson_id` is the task's lesson, otherwise 0."
    )
    capacity = serializers.IntegerField(
        help_text="The share of the session's `max_concurrent_tasks` that is free."
    )
    reliability = serializers.IntegerField(
        help_text="The session's success rate, reduced for each consecutive failure."
    )


class CandidateSerializer(serializers.Serializer):
    """A session, assessed for one task."""

    session_name = serializers.CharField()
    reasons = serializers.ListField(
        child=serializers.CharField(), help_text="Why the session cannot get the task. Empty if it can."
    )
    score = ScoreSerializer(allow_null=True, help_text="Null if the session cannot get the task.")


class ExplanationSerializer(serializers.Serializer):
    """Why a task is or is not assigned."""

    task_id = serializers.UUIDField()
    status = serializers.ChoiceField(choices=TaskStatus.choices)
    obstacles = serializers.ListField(
        child=serializers.CharField(),
        help_text=(
            "Why no session can claim the task now, such as a dependency or a delay. Empty for a "
            "finished task."
        ),
    )
    session_name = serializers.CharField(
        help_text="The session that holds the claim. Empty if there is none."
    )
    waited_s = serializers.FloatField(
        allow_null=True,
        help_text="Seconds since the task was queued. Null if it is finished or not queued yet.",
    )
    candidates = CandidateSerializer(
        many=True,
        help_text=f"Up to {MAX_CANDIDATES} sessions that are online: the task's target first, then the best.",
    )


class Explain(CoordinationEndpoint):
    """The endpoint that explains why a task is or is not assigned."""

    scopes = {"GET": AGENTS}

    @describes(
        tag=TAG,
        summary="Explain a task's scheduling",
        about=(
            "Shows why a task is or is not assigned: what holds it back, which sessions could get it, "
            "and why the others cannot."
        ),
        answers={200: ExplanationSerializer},
        errors={404: NOT_FOUND},
        operation_id="explain_task",
    )
    def get(self, request: Request, task_id: uuid.UUID) -> Response:
        """Return what holds the task back, and how each candidate session scores for it."""
        self.only()
        task = selectors.task(task_id)
        live = services.explain_task(task_id)
        if live is None and not task.is_final():  # it may just have finished
            task = self.read_after_write(selectors.latest_revision(), lambda: selectors.task(task_id))
        return self.answer(_explanation(task, live), revision=self.index_of_rows())


def _explanation(task: DistributedTask, live: dict[str, Any] | None) -> dict[str, Any]:
    if live is None:
        obstacles = ["waits to be queued"] if task.status == TaskStatus.PENDING else []
        nobody: dict[str, Any] = {"session_name": "", "waited_s": None, "candidates": []}
        return {"task_id": task.pk, "status": task.status, "obstacles": obstacles} | nobody
    waited_ms = live.pop("waited_ms")
    return live | {"waited_s": waited_ms / 1000}
