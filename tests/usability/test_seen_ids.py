"""The worker's set of seen ids for deduplication: exact, compact, and kept for the requested time."""

import datetime as dt
import random

from bench.detection import size_in_memory
from usability.worker.seen_ids import SeenIds

BEGIN = dt.datetime(2026, 3, 2, 8, tzinfo=dt.UTC)


def at(seconds: float) -> dt.datetime:
    return BEGIN + dt.timedelta(seconds=seconds)


def id_at(seconds: float) -> bytes:
    return int(at(seconds).timestamp() * 1000).to_bytes(6) + random.Random(seconds).randbytes(10)


def packed(ids: list[bytes]) -> SeenIds:
    seen = SeenIds()
    for one in ids:
        seen.slice_of(one).add(one)
    seen.pack(oldest=at(0), newest=at(60))
    return seen


def test_packed_id_is_found_and_an_id_one_bit_apart_is_not():
    known = id_at(1)
    other = known[:-1] + bytes([known[-1] ^ 1])

    seen = packed([known])

    assert known in seen.slice_of(known)
    assert other not in seen.slice_of(other)


def test_late_id_is_merged_into_an_already_packed_slice():
    first, late = id_at(1), id_at(1.001)
    seen = packed([first])

    seen.slice_of(late).add(late)
    seen.pack(oldest=at(0), newest=at(60))

    assert seen.since(at(0)) == {first, late}


def test_since_returns_both_packed_and_unpacked_ids():
    seen = packed([id_at(1), id_at(10), id_at(20)])
    for one in (id_at(2), id_at(30)):
        seen.slice_of(one).add(one)

    assert seen.since(at(10)) == {id_at(10), id_at(20), id_at(30)}


def test_unknown_in_caps_the_ids_of_each_series_separately():
    long, short = [id_at(n) for n in range(1, 7)], [id_at(n) for n in range(11, 17)]
    seen = packed([long[0], long[2], short[1]])
    series = [b"".join(short[:3]), b"".join(long), b"".join(short[3:])]

    unknown = seen.unknown_in(series, since=at(0), most=3)

    assert sorted(unknown) == [long[1], long[3], long[4], short[0], *short[2:]]


def test_pack_drops_ids_outside_the_window_and_keeps_its_bounds():
    seen = packed([id_at(-1), id_at(0), id_at(60), id_at(61)])

    assert seen.since(at(-10)) == {id_at(0), id_at(60)}


def test_a_packed_id_takes_little_more_than_its_sixteen_bytes():
    ids = [id_at(number / 200) for number in range(12_000)]

    assert 16 * len(ids) < size_in_memory(packed(ids)) < 20 * len(ids)
