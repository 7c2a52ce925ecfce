"""Conversion of a stored metric into an observation."""

import pytest

from usability.detection.observations import from_metric


def observation(metric_type="answer", metric_value=1.0, **metadata):
    return from_metric(
        id="1",
        student_id="pupil-1",
        app_name="maths",
        metric_type=metric_type,
        metric_value=metric_value,
        at_ms=1000,
        received_ms=2000,
        metadata=metadata,
    )


@pytest.mark.parametrize(
    ("value", "metadata", "correct"),
    [(1, {}, True), (0, {}, False), (0, {"correct": True}, True), (1, {"correct": False}, False)],
)
def test_answer_is_correct_by_its_metadata_or_else_by_its_value(value, metadata, correct):
    assert observation(metric_value=value, **metadata).correct is correct


def test_value_sets_correct_only_for_an_answer():
    assert observation("keypress").correct is None


def test_metadata_fields_are_copied_to_the_observation():
    found = observation(
        item="8",
        skill="s",
        element="e",
        similar=True,
        is_bottom=False,
        hint_level=2,
        attempt=3,
        duration_ms=1500.0,
    )

    assert (found.item, found.skill, found.element) == ("8", "s", "e")
    assert (found.similar, found.is_bottom) == (True, False)
    assert (found.hint_level, found.attempt, found.duration_ms) == (2, 3, 1500)
    assert not found.late


def test_metadata_of_the_wrong_type_is_ignored():
    found = observation(item=8, correct=1, hint_level="2", attempt=True, late="yes")

    assert (found.item, found.correct, found.hint_level, found.attempt, found.late) == (
        "",
        True,
        None,
        None,
        False,
    )


def test_metric_without_metadata_gets_default_fields():
    found = from_metric(
        id="1", student_id="p", app_name="a", metric_type="click", metric_value=2, at_ms=1, received_ms=1
    )

    assert (found.value, found.item, found.session_id) == (2.0, "", "")


def test_event_time_is_capped_at_the_receipt_time():
    found = from_metric(
        id="1", student_id="p", app_name="a", metric_type="click", metric_value=2, at_ms=9, received_ms=5
    )

    assert found.at_ms == 5
