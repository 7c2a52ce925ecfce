"""The event ring, which stores events encoded but must behave like a bounded deque."""

from collections import deque

from hypothesis import given
from hypothesis import strategies as st

from coordination.machine.events import Recorded, TaskReady
from coordination.machine.ring import CHUNK_EVENTS, Ring

sizes = st.sampled_from([0, 1, 5, CHUNK_EVENTS, 2 * CHUNK_EVENTS + 1])
steps = st.tuples(st.sampled_from(["record", "record", "resize"]), sizes)


def revision_of(events: int, revision: int) -> list[Recorded]:
    return [
        Recorded(revision=revision, sequence=number, stamp_ms=1, clock_ms=2, event=TaskReady(task_id="t"))
        for number in range(events)
    ]


@given(size=sizes, payloads=st.lists(st.lists(steps, max_size=4), max_size=6))
def test_ring_matches_a_bounded_deque_even_when_resized_mid_payload(size, payloads):
    ring, expected, revision = Ring(size), deque(maxlen=size), 0
    for payload in payloads:
        before, earlier, made = ring.copy(), list(expected), []
        for what, number in payload:
            if what == "resize":
                ring.resize(number)
                expected = deque(expected, number)
            elif number:
                revision += 1
                events = revision_of(number, revision)
                for kept in (ring.fresh, expected, made):
                    kept.extend(events)

        assert ring.pack() == made
        assert (len(ring), list(ring)) == (len(expected), list(expected))
        assert list(before) == earlier
        for after in range(revision):
            has_all = any((one.revision, one.sequence) == (after + 1, 0) for one in expected)
            found = ring.after(after)
            assert (found and list(found)) == (
                [one for one in expected if one.revision > after] if has_all else None
            )
