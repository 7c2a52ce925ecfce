"""Every entry point refuses pseudonyms that are unsafe in a URL: `7b/../ada` would lead to Ada's page."""

import datetime as dt

import pytest

from tests.ingest.senders import metric
from usability.api.apps import NewSessionTokenSerializer
from usability.api.ratings import NewRatingSerializer
from usability.ingest.adapters import ids
from usability.ingest.decode import Rules, validate_values

pytestmark = pytest.mark.parametrize(
    ("student_id", "is_taken"),
    [(".", False), ("..", False), ("7b/../ada", False), ("ada/.", False), ("...", True), ("7b/.a..b", True)],
)


def test_metric_requires_a_url_safe_student_id(student_id: str, is_taken: bool) -> None:
    decoded = validate_values(
        [metric(student_id=student_id)], received_at=dt.datetime.now(dt.UTC), rules=Rules()
    )

    assert [(one.loc[-1], one.reason) for one in decoded.rejected] == (
        [] if is_taken else [("student_id", "bad_id")]
    )


def test_session_token_and_rating_require_a_url_safe_student_id(student_id: str, is_taken: bool) -> None:
    whose = {"student_id": student_id, "app_name": "maths"}

    assert NewSessionTokenSerializer(data=whose).is_valid() is is_taken
    assert NewRatingSerializer(data=whose | {"session_id": "s", "rating": 3}).is_valid() is is_taken


def test_xapi_and_caliper_actors_require_a_url_safe_student_id(student_id: str, is_taken: bool) -> None:
    assert ids.student_id(student_id) == (student_id if is_taken else "")
