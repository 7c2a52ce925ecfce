"""The memory that a class's state takes in a worker, and that its compact encoding loses nothing."""

import gc
import tracemalloc
from compression import zstd
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from bench import detection as bench
from tests.detection.lesson import START_MS, Pupil, comparable, run
from usability.detection import classroom
from usability.detection.answer_times import ITEMS_KEPT, times_of, with_time
from usability.detection.phrases import PHRASES
from usability.detection.policy import DEFAULT
from usability.detection.state import current_desk
from usability.simulator import KINDS

PUPIL_BYTES = 4096
ALL_DETECTORS = replace(DEFAULT, detectors=tuple(replace(one, enabled=True) for one in DEFAULT.detectors))


@pytest.fixture(scope="module")
def lesson():
    return bench.lesson(seed=1, struggles=len(KINDS))[0]


def all_wrong(observations):
    wrong = bench.ANSWERS["all wrong"]
    return [replace(one, **wrong) if one.metric_type == "answer" else one for one in observations]


def forbid_decompressing(monkeypatch):
    monkeypatch.delattr(zstd, "decompress")


@pytest.fixture
def crowded(monkeypatch):
    """Provide a state with one open episode, whose desk is packed as if it were among the very largest."""
    monkeypatch.setattr("usability.detection.desk.LARGE_BYTES", 0)
    return run(Pupil().answers("-----").does(100, "keypress"), until_s=110)[0]


@pytest.mark.no_cover
@pytest.mark.parametrize("name_chars", [None, 100])
def test_no_student_state_exceeds_4_kib_during_a_lesson(lesson, name_chars):
    in_memory, encoded, one_desk = bench.largest_sizes(bench.as_stored(lesson, name_chars))

    assert one_desk <= PUPIL_BYTES
    assert encoded <= in_memory <= PUPIL_BYTES * len(bench.PUPILS)


@pytest.mark.no_cover
@pytest.mark.parametrize(("seed", "name_chars"), [(1, None), (1, 100), (2, 100)])
def test_no_student_state_exceeds_4_kib_even_if_all_answers_are_wrong(seed, name_chars):
    """Of the first three seeds, seed 2 gives the largest student state."""
    observations = all_wrong(bench.lesson(seed=seed, struggles=len(KINDS))[0])

    in_memory, encoded, one_desk = bench.largest_sizes(bench.as_stored(observations, name_chars))

    assert one_desk <= PUPIL_BYTES
    assert encoded <= in_memory <= PUPIL_BYTES * len(bench.PUPILS)


@pytest.mark.no_cover
def test_size_in_memory_accounts_for_what_the_process_allocates(lesson):
    before, _ = classroom.rebuild("room-1", lesson[:-1000], now_ms=lesson[-1001].received_ms)

    tracemalloc.start()
    states = [classroom.step(before, lesson[-1000:], now_ms=lesson[-1].received_ms)[0] for _ in range(5)]
    gc.collect()
    held, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()

    assert held <= 1.05 * sum(map(bench.size_in_memory, states))


@pytest.mark.no_cover
def test_packing_state_between_steps_does_not_change_decisions(lesson):
    """Decisions are compared as JSON, in which evidence is stored, because Python treats 3 and 3.0 as equal."""
    steps = bench.by_step(lesson, 5000)
    state, decisions = classroom.start("room-1"), []
    for now_ms, received in steps:
        state, more = classroom.step(state, received, now_ms=now_ms, profile=ALL_DETECTORS)
        decisions += more

    _, whole = classroom.rebuild("room-1", lesson, now_ms=state.clock_ms, profile=ALL_DETECTORS)

    assert msgspec.json.encode(decisions) == msgspec.json.encode(whole)


def test_compressed_desk_unpacks_unchanged(monkeypatch):
    pupil = Pupil().answers("---").does(60, "keypress")
    usual, _ = run(pupil, until_s=60)
    monkeypatch.setattr("usability.detection.desk.LARGE_BYTES", 0)

    large, _ = run(pupil, until_s=60)

    assert [desk.is_compressed for state in (usual, large) for desk in state.desks.values()] == [False, True]
    assert comparable(large) == comparable(usual)


def test_desk_compressed_against_its_record_unpacks_unchanged(crowded, monkeypatch):
    (large,) = crowded.desks.values()
    monkeypatch.undo()

    (usual,) = run(Pupil().answers("-----").does(100, "keypress"), until_s=110)[0].desks.values()

    assert large.is_compressed
    assert large.unpacked() == usual.unpacked()


def test_snapshot_made_with_other_phrases_is_refused(crowded, monkeypatch):
    snapshot = classroom.encode(crowded)
    monkeypatch.setattr("usability.detection.snapshot._PHRASES_CRC", 1)

    assert classroom.decode(snapshot) is None


def test_desk_restored_from_a_snapshot_is_no_larger_than_before(crowded):
    (desk,) = crowded.desks.values()

    (restored,) = classroom.decode(classroom.encode(crowded)).desks.values()

    assert len(restored.payload) + len(restored.record) <= len(desk.payload) + len(desk.record)


def test_every_preset_phrase_occurs_in_the_detection_source():
    files = Path(classroom.__file__).parent.rglob("*.py")
    source = "".join(file.read_text() for file in files if file.name != "phrases.py")

    assert [phrase for phrase in msgspec.msgpack.decode(PHRASES.dict_content) if phrase not in source] == []


def test_keystrokes_are_folded_without_decompressing_the_record(monkeypatch):
    pupil = Pupil().answers("+-+")
    state, _ = run(pupil, until_s=100)
    strokes = pupil.does(101, "keypress", 3).does(102, "backspace").observations[-2:]
    forbid_decompressing(monkeypatch)

    after, decisions = classroom.step(state, strokes, now_ms=START_MS + 105_000)

    assert decisions == []
    assert current_desk(after, ("pupil-1", "maths")).student.watermark_ms == START_MS + 102_000


def test_open_episodes_decompresses_no_record_without_an_episode(monkeypatch):
    state, _ = run(Pupil().answers("+-+"), until_s=100)
    forbid_decompressing(monkeypatch)

    assert classroom.open_episodes(state) == []


def test_app_over_the_limit_is_refused_without_decompressing_records(monkeypatch):
    pupil = Pupil()
    for number in range(classroom.APPS_A_PUPIL):
        pupil.app_name = f"activity-{number}"
        pupil.does(1, "help_request")
    state, _ = run(pupil, until_s=10)
    pupil.app_name = "one-more"
    forbid_decompressing(monkeypatch)

    after, _ = classroom.step(state, pupil.does(10, "keypress").observations[-1:], now_ms=START_MS + 12_000)

    assert after.desks == state.desks


@pytest.mark.parametrize("part", ["kept_notes", "kept_record"])
def test_snapshot_with_unreadable_notes_or_record_is_refused(part):
    state, _ = run(Pupil().answers("---"), until_s=60)
    ((key, packed),) = state.desks.items()
    desk = packed.unpacked()
    setattr(desk.student, part, b"nonsense")

    assert classroom.decode(classroom.encode(replace(state, desks={key: desk.packed(key)}))) is None


def test_snapshot_with_unpacked_desks_is_refused():
    state, _ = run(Pupil().answers("---"), until_s=60)
    stored = msgspec.msgpack.decode(classroom.encode(state))
    desks = [msgspec.msgpack.decode(desk.payload) for desk in state.desks.values()]

    assert classroom.decode(msgspec.msgpack.encode(stored | {"format": 7, "desks": desks})) is None


def test_item_times_evict_the_least_recently_answered_item():
    times = {}
    for item in (*range(ITEMS_KEPT), 0, ITEMS_KEPT):
        times = with_time(times, "maths", str(item), 1000)

    assert [times_of(times, "maths", item) for item in "012"] == [(1000, 1000), (), (1000,)]
    assert times_of(times, "reading", "0") == ()


def test_step_does_not_modify_the_containers_it_shares_with_the_earlier_state(lesson):
    """A worker folds the earlier state again if it could not write the decisions."""
    end_of_day = (START_MS + 86_400_000, [])
    state = classroom.start("room-1")
    for now_ms, received in [*bench.by_step(all_wrong(lesson[:4000]), 10_000), end_of_day]:
        earlier, snapshot = state, classroom.encode(state)

        state, _ = classroom.step(earlier, received, now_ms=now_ms)

        assert classroom.encode(earlier) == snapshot
    assert state.norms
