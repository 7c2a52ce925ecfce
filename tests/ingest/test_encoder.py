"""The COPY encoder looks up classes for exactly the students that `unplaced` lists, even with a full cache."""

from unittest.mock import patch

from hypothesis import given
from hypothesis import strategies as st

from usability.ingest.copy import Encoder, ids_from
from usability.ingest.decode import Decoded, Metric, Sitting

SITTINGS = st.tuples(
    st.sampled_from("abcd"), st.sampled_from(["maths", "piano"]), st.sampled_from([None, "s"])
)


@given(batches=st.lists(st.lists(SITTINGS)), limit=st.integers(0, 20))
def test_encoder_looks_up_exactly_the_unplaced_students_at_any_cache_size(
    batches: list[list[Sitting]], limit: int
) -> None:
    asked: set[str] = set()
    encoder = Encoder(lambda student_id, _: asked.add(student_id))
    for sittings in batches:
        metrics = [Metric(who, app, "keypress", 1.0, session_id=session) for who, app, session in sittings]
        unplaced = encoder.unplaced(sittings)
        asked.clear()

        with patch("usability.ingest.copy._CACHE_LIMIT", limit):
            encoder.encode(Decoded(metrics, sittings, [0] * len(metrics)), ids_from(0, len(metrics)), 0)

        assert asked == set(unplaced)
