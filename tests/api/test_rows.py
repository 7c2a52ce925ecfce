"""The fast path for serializing rows, which must produce the same JSON as the serializer's fields."""

from datetime import datetime

import msgspec
from hypothesis import given
from hypothesis import strategies as st
from rest_framework.serializers import ModelSerializer

from coordination.api.tasks import TaskSerializer
from coordination.models import ClaudeSession, DistributedTask, TaskStatus

MOMENTS = st.datetimes(datetime(1970, 1, 2), datetime(2999, 1, 1), timezones=st.timezones())  # noqa: DTZ001  bounds are naive
TASKS = st.builds(
    DistributedTask,
    task_type=st.text(),
    task_data=st.dictionaries(st.text(), st.integers() | st.text()),
    status=st.sampled_from(TaskStatus),
    priority=st.integers(),
    lesson_id=st.none() | st.uuids(),
    claimed_by=st.none() | st.builds(ClaudeSession, session_name=st.text()),
    run_after=st.none() | MOMENTS,
    created_at=MOMENTS,
    updated_at=MOMENTS,
    timeout_s=st.none() | st.floats(0, 1e6),
)


@given(TASKS)
def test_row_serializer_produces_the_same_json_as_drf(task):
    serializer = TaskSerializer()

    shown = serializer.to_representation(task)

    assert msgspec.json.encode(shown) == msgspec.json.encode(
        ModelSerializer.to_representation(serializer, task)
    )
