"""What a class takes in a worker's memory, and that keeping it small changes nothing."""

import gc
import tracemalloc
import zlib

import msgspec
import pytest
from msgspec.structs import replace

from bench import detection as bench
from tests.detection.lesson import START_MS, Pupil, run
from usability.detection import classroom
from usability.detection.answer_times import ITEMS_KEPT, times_of, with_time
from usability.detection.policy import DEFAULT
from usability.simulator import KINDS

PUPIL_BYTES = 4096
ALL_DETECTORS = replace(DEFAULT, detectors=tuple(replace(one, enabled=True) for one in DEFAULT.detectors))


@pytest.fixture(scope="module")
def lesson():
    return bench.lesson(seed=1, struggles=len(KINDS))[0]


@pytest.mark.no_cover
@pytest.mark.parametrize("name_chars", [None, 100])
def test_no_pupil_of_a_lesson_ever_takes_more_than_four_kibibytes(lesson, name_chars):
    in_memory, encoded, one_desk = bench.largest_sizes(bench.as_stored(lesson, name_chars))

    assert one_desk <= PUPIL_BYTES
    assert encoded <= in_memory <= PUPIL_BYTES * len(bench.PUPILS)


@pytest.mark.no_cover
def test_the_process_holds_no_more_of_a_class_than_is_counted(lesson):
    before, _ = classroom.rebuild("room-1", lesson[:-1000], now_ms=lesson[-1001].received_ms)

    tracemalloc.start()
    states = [classroom.step(before, lesson[-1000:], now_ms=lesson[-1].received_ms)[0] for _ in range(5)]
    gc.collect()
    held, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()

    assert held <= 1.05 * sum(map(bench.size_in_memory, states))


@pytest.mark.no_cover
def test_what_is_packed_between_steps_comes_back_as_it_was(lesson):
    """As JSON, in which evidence is stored: to Python 3 and 3.0 are equal."""
    steps = bench.by_step(lesson, 5000)
    state, decisions = classroom.start("room-1"), []
    for now_ms, received in steps:
        state, more = classroom.step(state, received, now_ms=now_ms, profile=ALL_DETECTORS)
        decisions += more

    _, whole = classroom.rebuild("room-1", lesson, now_ms=state.clock_ms, profile=ALL_DETECTORS)

    assert msgspec.json.encode(decisions) == msgspec.json.encode(whole)


def test_a_desk_that_is_compressed_for_its_size_comes_back_as_it_was(monkeypatch):
    pupil = Pupil().answers("---").does(60, "keypress")
    (usual,) = run(pupil, until_s=60)[0].desks.values()
    monkeypatch.setattr(classroom, "LARGE_BYTES", 0)

    (large,) = run(pupil, until_s=60)[0].desks.values()

    assert (usual.is_compressed, large.is_compressed) == (False, True)
    assert large.unpacked() == usual.unpacked()


def test_strokes_leave_the_record_compressed(monkeypatch):
    pupil = Pupil().answers("+-+")
    state, _ = run(pupil, until_s=100)
    strokes = pupil.does(101, "keypress", 3).does(102, "backspace").observations[-2:]
    monkeypatch.delattr(zlib, "decompress")

    after, decisions = classroom.step(state, strokes, now_ms=START_MS + 105_000)

    assert decisions == []
    assert after.desks["pupil-1", "maths"].unpacked().student.watermark_ms == START_MS + 102_000


def test_open_episodes_are_looked_for_in_no_record_that_has_none(monkeypatch):
    state, _ = run(Pupil().answers("+-+"), until_s=100)
    monkeypatch.delattr(zlib, "decompress")

    assert classroom.open_episodes(state) == []


def test_an_app_too_many_is_refused_without_opening_the_records_of_the_others(monkeypatch):
    pupil = Pupil()
    for number in range(classroom.APPS_A_PUPIL):
        pupil.app_name = f"activity-{number}"
        pupil.does(1, "help_request")
    state, _ = run(pupil, until_s=10)
    pupil.app_name = "one-more"
    monkeypatch.delattr(zlib, "decompress")

    after, _ = classroom.step(state, pupil.does(10, "keypress").observations[-1:], now_ms=START_MS + 12_000)

    assert after.desks == state.desks


@pytest.mark.parametrize("part", ["kept_notes", "kept_record"])
def test_a_snapshot_with_a_part_that_cannot_be_read_is_refused(part):
    state, _ = run(Pupil().answers("---"), until_s=60)
    ((key, packed),) = state.desks.items()
    desk = packed.unpacked()
    setattr(desk.student, part, b"nonsense")

    assert classroom.decode(classroom.encode(replace(state, desks={key: desk.packed(key)}))) is None


def test_a_snapshot_whose_desks_are_not_packed_is_refused():
    state, _ = run(Pupil().answers("---"), until_s=60)
    stored = msgspec.msgpack.decode(classroom.encode(state))
    desks = [msgspec.msgpack.decode(desk.payload) for desk in state.desks.values()]

    assert classroom.decode(msgspec.msgpack.encode(stored | {"format": 7, "desks": desks})) is None


def test_of_too_many_items_the_one_answered_longest_ago_loses_its_times():
    times = {}
    for item in (*range(ITEMS_KEPT), 0, ITEMS_KEPT):
        times = with_time(times, "maths", str(item), 1000)

    assert [times_of(times, "maths", item) for item in "012"] == [(1000, 1000), (), (1000,)]
    assert times_of(times, "reading", "0") == ()
