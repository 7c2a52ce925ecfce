"""The worker's set of seen ids for deduplication: exact, compact, and kept for the requested time."""

import datetime as dt
import random
from unittest.mock import Mock

from hypothesis import given
from hypothesis import strategies as st

from bench.detection import size_in_memory
from usability.worker import seen_ids
from usability.worker.seen_ids import SeenIds

BEGIN = dt.datetime(2026, 3, 2, 8, tzinfo=dt.UTC)


def at(seconds: float) -> dt.datetime:
    return BEGIN + dt.timedelta(seconds=seconds)


def id_at(seconds: float) -> bytes:
    return int(at(seconds).timestamp() * 1000).to_bytes(6) + random.Random(seconds).randbytes(10)


def pack(seen: SeenIds) -> None:
    seen.pack(oldest=at(0), newest=at(60))


def packed(ids: list[bytes]) -> SeenIds:
    seen = SeenIds()
    for one in ids:
        seen.slice_of(one)[one] = None
    pack(seen)
    pack(seen)
    return seen


SOME_IDS = [id_at(number / 10) for number in range(12)]  # five slices


@given(st.lists(st.none() | st.sampled_from(SOME_IDS), max_size=40), st.sets(st.sampled_from(SOME_IDS)))
def test_seen_ids_behave_like_a_set_whenever_they_are_packed(additions_and_packs, stored):
    seen, model = SeenIds(), set()

    for one in additions_and_packs:
        if one is None:
            pack(seen)
        else:
            assert (one in seen.slice_of(one)) == (one in model)
            seen.slice_of(one)[one] = None
            model.add(one)

    assert seen.unknown_in(b"".join(sorted(stored))) == sorted(stored - model)
    assert seen.count_since(at(0)) == len(model)


def test_packed_id_is_found_and_an_id_one_bit_apart_is_not():
    known = id_at(1)
    other = known[:-1] + bytes([known[-1] ^ 1])

    seen = packed([known])

    assert seen.unknown_in(other) == [other]
    assert known in seen.slice_of(known)
    assert other not in seen.slice_of(other)


def test_count_since_leaves_out_earlier_ids_whether_or_not_they_are_packed():
    seen = packed([id_at(1), id_at(10), id_at(20)])
    for one in (id_at(2), id_at(30)):
        seen.slice_of(one)[one] = None

    assert seen.count_since(at(10)) == 3


def test_pack_drops_ids_outside_the_window_and_keeps_its_bounds():
    ids = [id_at(-1), id_at(0), id_at(60), id_at(61)]

    assert packed(ids).unknown_in(b"".join(ids)) == [id_at(-1), id_at(61)]


def test_sweep_that_finds_only_packed_ids_looks_at_no_single_id(monkeypatch):
    seen = packed(SOME_IDS)
    monkeypatch.setattr(seen_ids, "ids_in", Mock(side_effect=AssertionError))

    assert seen.unknown_in(b"".join(SOME_IDS)) == []


def test_slice_stays_unpacked_for_as_long_as_it_is_used():
    seen = packed(SOME_IDS)
    in_use = seen.slice_of(SOME_IDS[0])

    for _ in range(3):
        pack(seen)
        assert seen.slice_of(SOME_IDS[0]) is in_use


def test_a_packed_id_takes_little_more_than_its_sixteen_bytes():
    ids = [id_at(number / 200) for number in range(12_000)]

    assert 16 * len(ids) < size_in_memory(packed(ids)) < 20 * len(ids)
