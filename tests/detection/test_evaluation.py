"""`evaluate_detectors`: reading attempt sequences, scoring them and computing the area under the curve."""

import csv
import gzip
import json
import random
import re
from io import StringIO
from itertools import product
from math import isnan
from pathlib import Path

import pytest
from django.core.management import CommandError, call_command
from hypothesis import example, given
from hypothesis import strategies as st

from tests.detection.lesson import Pupil, signals_of
from usability.detection.practice import KEPT_SKILLS
from usability.detection.registry import BY_NAME
from usability.recordings.evaluation import Collector, Sample, Score, quality, scores
from usability.recordings.formats import (
    Attempt,
    RecordingError,
    Sequence,
    is_sequence_file,
    read_metrics,
    read_sequences,
)

OURS = Path(__file__).parent.parent / "data" / "sequences.txt"
SHARED = Path(__file__).parents[3] / "shared" / "data" / "assist2009" / "sequences.txt.gz"


def first_lines(path: Path, count: int) -> list[str]:
    raw = path.read_bytes()
    text = (gzip.decompress(raw) if path.suffix == ".gz" else raw).decode()
    return text.split("\n")[:count]


def plain_groups(path: Path, students: int):
    """Parse the file independently of the product, and yield (student index, skills, marks)."""
    lines = first_lines(path, 4 * students)
    for at in range(0, len(lines), 4):
        head, _, skills, marks = lines[at : at + 4]
        if head:
            yield head.split(",")[0], skills.split(","), [mark == "1" for mark in marks.split(",")]


def plain_decisions(path: Path, students: int):
    """Yield the expected score rows by the definition, with 0 or 1 if the outcome is decided and else None."""
    for student, skills, marks in plain_groups(path, students):
        history = {}
        for skill, mark in zip(skills, marks, strict=True):
            history[skill] = history.get(skill, "") + ("+" if mark else "-")
            tries = len(history[skill])
            is_mastered = "+++" in history[skill][:10]
            yield student, skill, tries, 0.0 if is_mastered else 1.0 if tries >= 10 else None


@pytest.mark.parametrize(
    ("path", "students"),
    [
        (OURS, 6),
        pytest.param(
            SHARED,
            40,
            marks=pytest.mark.skipif(not SHARED.exists(), reason="the shared development data is not here"),
        ),
    ],
    ids=["ours", "shared"],
)
def test_scores_file_has_a_row_per_attempt_with_0_or_1_once_decided(path, students, tmp_path):
    slice_path = tmp_path / "slice.txt"
    slice_path.write_text("\n".join(first_lines(path, 4 * students)) + "\n")
    out = StringIO()

    call_command("evaluate_detectors", slice_path, scores=tmp_path / "scores.csv", resamples=20, stdout=out)

    with (tmp_path / "scores.csv").open() as file:
        header, *rows = list(csv.reader(file))
    expected = list(plain_decisions(path, students))
    assert header == ["student", "skill", "k", "score"]
    assert [(row[0], row[1], int(row[2])) for row in rows] == [each[:3] for each in expected]
    for row, (*_, decided) in zip(rows, expected, strict=True):
        assert float(row[3]) == decided if decided is not None else 0 < float(row[3]) < 1
    assert [line.split(":")[0] for line in out.getvalue().splitlines()] == [
        f"after {k} attempts" for k in (4, 5, 6)
    ]


def test_a_gzipped_file_gives_the_same_scores(tmp_path):
    packed = tmp_path / "sequences.txt.gz"
    packed.write_bytes(gzip.compress(OURS.read_bytes()))

    assert list(scores(read_sequences(packed))) == list(scores(read_sequences(OURS)))


def test_score_does_not_depend_on_later_attempts():
    whole = list(scores(read_sequences(OURS)))
    sequences = list(read_sequences(OURS))
    cut = [sequences[0], sequences[1].__class__(sequences[1].student, sequences[1].attempts[:9])]

    assert list(scores(cut)) == whole[: len(sequences[0].attempts) + 9]


def sequence(student: str, marks: str) -> Sequence:
    return Sequence(student, tuple(Attempt("", "fractions", mark == "+") for mark in marks))


def test_scores_do_not_depend_on_who_a_student_is():
    named = list(read_sequences(OURS))
    anonymous = [Sequence("anybody", one.attempts) for one in named]

    assert [each.score for each in scores(anonymous)] == [each.score for each in scores(named)]


def test_scores_of_the_first_student_are_those_of_the_production_detector():
    marks = "-+--+---"
    always = {"from_try": 3, "score": 0.001, "score_clear": 0.001}

    signals = signals_of(BY_NAME["wheel_spin_risk"], Pupil().answers(marks, skill="fractions"), **always)

    assert [round(each.score, 3) for each in scores([sequence("0", marks)])][2:] == [
        signal.evidence.numbers["score"] for signal in signals
    ]


@given(st.text("+-", min_size=4, max_size=12))
@example("-----+")  # the score falls below the threshold, but the signal stays raised
def test_first_student_is_flagged_exactly_while_the_production_signal_is_raised(marks):
    signals = signals_of(BY_NAME["wheel_spin_risk"], Pupil().answers(marks, skill="fractions"))

    *_, last = scores([sequence("0", marks)])

    assert last.is_flagged is (bool(signals) and signals[-1].raised)


def test_signal_at_one_skill_does_not_lower_the_threshold_of_the_next():
    turns = [*[Attempt("", "ratios", correct=False)] * 3, *[Attempt("", "fractions", correct=False)] * 9]
    *_, raised, other = scores([Sequence("0", (*turns, Attempt("", "ratios", correct=True)))])

    assert 0.45 < other.score < 0.67
    assert (raised.is_flagged, other.is_flagged) == (True, False)


def test_score_is_higher_at_a_skill_that_earlier_students_found_hard():
    def score_after(earlier: str) -> float:
        *_, last = scores([*[sequence("earlier", earlier)] * 20, sequence("last", "-+--")])
        return last.score

    assert score_after("-" * 10) > score_after("+++")


def test_json_option_prints_the_figures_for_each_attempt_count(tmp_path):
    out = StringIO()

    call_command("evaluate_detectors", OURS, scores=tmp_path / "s.csv", resamples=10, json=True, stdout=out)

    found = [json.loads(line) for line in out.getvalue().splitlines()]
    assert [each["k"] for each in found] == [4, 5, 6]
    # Counted by hand, as (student, skill): (1,2), (2,3) and (4,1) never had three right in a row. (0,2),
    # (0,3), (1,1) and (2,1) had them at the 6th, 5th, 10th and 8th attempt. The others were mastered earlier
    # or had too few attempts.
    assert (found[0]["pairs"], found[0]["spinning"]) == (7, 3)


def test_undefined_figure_is_printed_as_not_defined(tmp_path):
    (tmp_path / "empty.txt").write_text("")
    out = StringIO()

    for path in (OURS, tmp_path / "empty.txt"):
        call_command("evaluate_detectors", path, scores=tmp_path / "s.csv", resamples=0, stdout=out)

    assert "nan" not in out.getvalue()
    assert "precision not defined" in out.getvalue()
    assert "after 4 attempts: no pupil-skill pair to evaluate" in out.getvalue()


def test_undefined_figure_is_null_in_json(tmp_path):
    nobody = tmp_path / "empty.txt"
    nobody.write_text("")
    out = StringIO()

    call_command("evaluate_detectors", nobody, scores=tmp_path / "s.csv", resamples=2, json=True, stdout=out)

    assert "NaN" not in out.getvalue()
    first = json.loads(out.getvalue().splitlines()[0])
    assert (first["pairs"], first["auc"], first["recall"]) == (0, None, [None, None, None])
    assert (tmp_path / "s.csv").read_text().split() == ["student,skill,k,score"]


@pytest.mark.parametrize("resamples", [-1, 100_001])
def test_resamples_out_of_range_is_a_command_error(tmp_path, resamples):
    with pytest.raises(CommandError, match="--resamples: must be from 0 to"):
        call_command("evaluate_detectors", OURS, scores=tmp_path / "s.csv", resamples=resamples)


def test_only_decided_pairs_are_evaluated_and_only_until_mastery():
    collector = Collector()
    for score in scores(read_sequences(OURS)):
        collector.add(score)

    at_four = {(each.student.split()[0], each.is_spinning) for each in collector.judged(4)}
    assert ("3", True) not in at_four  # eight attempts decide nothing
    assert ("1", True) in at_four
    assert len(collector.judged(6)) <= len(collector.judged(4))


def collected(students: int = 1, **marks_by_skill: str) -> Collector:
    """Return a collector of identical students, who are always flagged and whose score after attempt k is k / 100."""
    collector = Collector()
    for place, (skill, marks) in product(range(students), marks_by_skill.items()):
        for k, mark in enumerate(marks, start=1):
            collector.add(Score("0", skill, k, k / 100, mark == "+", place, is_flagged=True))
    return collector


@pytest.mark.parametrize(
    ("marks", "is_spinning"),
    [
        ("-+++", None),
        ("-++++", None),
        ("--+++", False),
        ("-------+++", False),
        ("--------+++", True),
        ("++-++-++-+", True),
        ("-" * 9, None),
    ],
)
def test_pair_is_judged_by_its_score_after_k_attempts_and_its_outcome_after_ten(marks, is_spinning):
    judged = collected(fractions=marks).judged(4)

    assert [(each.score, each.is_spinning) for each in judged] == (
        [] if is_spinning is None else [(0.04, is_spinning)]
    )


def test_skills_of_one_student_are_resampled_together():
    judged = collected(students=2, fractions="-" * 10, ratios="--+++").judged(4)

    found = quality(judged, k=4, resamples=30, seed=1)

    assert (found.pairs, found.students) == (4, 2)
    assert found.precision.low == found.precision.high == 0.5


def test_two_sequences_with_the_same_index_are_evaluated_separately(tmp_path):
    path = tmp_path / "joined.txt"
    spinning, mastered = "0\n\n" + "3," * 10 + "\n" + "0," * 10 + "\n", "0\n\n3,3,3,3,3\n0,0,1,1,1\n"
    path.write_text(spinning + mastered)
    collector = Collector()

    for score in scores(read_sequences(path)):
        collector.add(score)

    assert [each.is_spinning for each in collector.judged(4)] == [True, False]
    assert quality(collector.judged(4), k=4, resamples=0, seed=1).students == 2


def test_attempt_count_continues_for_a_skill_that_the_detector_has_evicted(tmp_path):
    path = tmp_path / "many.txt"
    skills = ["first", *map(str, range(KEPT_SKILLS)), "first"]
    path.write_text(f"0\n\n{','.join(skills)}\n{'0,' * len(skills)}\n")

    assert [score.k for score in scores(read_sequences(path)) if score.skill == "first"] == [1, 2]


def naive_auc(judged):
    spinning = [each.score for each in judged if each.is_spinning]
    others = [each.score for each in judged if not each.is_spinning]
    wins = sum((high > low) + (high == low) / 2 for high in spinning for low in others)
    return wins / (len(spinning) * len(others))


def test_auc_is_the_share_of_correctly_ordered_pairs():
    rng = random.Random(3)
    judged = [
        Sample(f"{index % 23}", round(rng.random(), 1) + 0.1 * (index % 3 == 0), index % 3 == 0)
        for index in range(200)
    ]

    found = quality(judged, k=4, resamples=100, seed=1)

    assert found.auc.value == pytest.approx(naive_auc(judged))
    assert found.auc.low < found.auc.value < found.auc.high
    assert (found.students, found.pairs, found.spinning) == (23, 200, 67)


@pytest.mark.parametrize("judged", [[], [Sample("1", 0.4, True)]])
def test_auc_is_nan_without_both_outcomes(judged):
    found = quality(judged, k=4, resamples=5, seed=1)

    assert found.auc.value != found.auc.value
    assert found.auc.low != found.auc.low


def test_bootstrap_resamples_whole_students():
    """With identical students, every resample is the original data, so the interval has no width."""
    judged = [Sample(student, index % 7, index % 3 == 0) for student in "12" for index in range(40)]

    auc = quality(judged, k=4, resamples=30, seed=5).auc

    assert auc.low == pytest.approx(auc.value) == auc.high


def test_a_single_student_gives_no_interval():
    judged = [Sample("1", index % 7, index % 3 == 0) for index in range(40)]

    auc = quality(judged, k=4, resamples=30, seed=5).auc

    assert (isnan(auc.low), isnan(auc.value), isnan(auc.high)) == (True, False, True)


def test_bootstrap_interval_of_a_share_is_the_binomial_95_percent_interval():
    """Of 100 fair draws, 40 to 60 succeed with a probability of 95 %."""
    judged = [Sample(f"{index}", 0, is_spinning=True, is_flagged=index % 2 == 1) for index in range(100)]

    flagged = quality(judged, k=4, resamples=4000, seed=1).flagged

    assert (flagged.low, flagged.value, flagged.high) == pytest.approx((0.4, 0.5, 0.6), abs=0.011)


def test_resamples_without_both_outcomes_are_left_out_of_the_interval():
    judged = [Sample("1", 0.9, is_spinning=True), Sample("2", 0.1, is_spinning=False)]

    intervals = [quality(judged, k=4, resamples=30, seed=seed).auc for seed in range(5)]

    assert {(each.low, each.high) for each in intervals} == {(1, 1)}


def test_sequence_without_problem_ids_is_read_as_a_spreadsheet_pads_it(tmp_path):
    path = tmp_path / "padded.csv"
    path.write_text("7,1000,\n,,\n3,3,4\n1,0,1\n")

    (found,) = read_sequences(path)

    assert found.student == "7"
    assert [(one.item, one.skill) for one in found.attempts] == [("", "3"), ("", "3"), ("", "4")]


def test_attempts_without_a_skill_are_not_scored_as_one_skill(tmp_path):
    with_gaps, without = tmp_path / "with.csv", tmp_path / "without.csv"
    with_gaps.write_text("7\n\n,3,,3\n0,1,0,0\n")
    without.write_text("7\n\n3,3\n1,0\n")

    assert list(scores(read_sequences(with_gaps))) == list(scores(read_sequences(without)))


def test_quotes_around_a_field_are_not_part_of_it(tmp_path):
    path = tmp_path / "quoted.csv"
    path.write_text('"7",1000\n"p1","p2"\n"area", "Angles - obtuse, acute"\n"1",0\n')

    (found,) = read_sequences(path)

    assert found.student == "7"
    assert [(one.item, one.skill, one.correct) for one in found.attempts] == [
        ("p1", "area", True),
        ("p2", "Angles - obtuse, acute", False),
    ]


def test_bootstrap_is_repeatable_for_a_seed():
    judged = [Sample(f"{index // 4}", index % 7, index % 3 == 0, index % 7 > 0) for index in range(80)]

    assert quality(judged, k=4, resamples=30, seed=5) == quality(judged, k=4, resamples=30, seed=5)
    assert quality(judged, k=4, resamples=30, seed=5) != quality(judged, k=4, resamples=30, seed=6)


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("1,2\n3\n4\n", "line 1: expected four lines"),
        ("1\n1,2\n3\n1\n", "expected equal numbers of problems, skills and results, found 2, 1 and 1"),
        ("1\n\n3\n7\n", "line 4: expected only results 0 and 1, found '7'"),
        pytest.param("1\n\n" + "3;" * 70_000 + "\n1\n", "line 3: expected comma-separated values", id="long"),
        (",1000\n1\n3\n1\n", "expected the index of a student"),
        ("\n1\n3\n1\n", "expected the index of a student"),
    ],
)
def test_malformed_sequence_is_reported_with_its_line(text, words, tmp_path):
    path = tmp_path / "broken.txt"
    path.write_text(text)

    with pytest.raises(RecordingError, match=re.escape(words)):
        list(read_sequences(path))
    with pytest.raises(CommandError, match=r"broken\.txt"):
        call_command("evaluate_detectors", path, scores=tmp_path / "s.csv")


def test_swapped_paths_do_not_overwrite_the_sequence_file(tmp_path):
    path = tmp_path / "sequences.txt"
    path.write_bytes(OURS.read_bytes())

    with pytest.raises(CommandError, match=r"No such file.*scores\.csv"):
        call_command("evaluate_detectors", tmp_path / "scores.csv", scores=path)

    assert path.read_bytes() == OURS.read_bytes()


def test_scores_path_must_differ_from_the_sequence_file(tmp_path):
    path = tmp_path / "sequences.txt"
    path.write_bytes(OURS.read_bytes())

    with pytest.raises(CommandError, match="name another file"):
        call_command("evaluate_detectors", path, "--scores", path)

    assert path.read_bytes() == OURS.read_bytes()


def test_sequence_file_may_have_a_bom_no_problem_ids_and_trailing_blank_lines(tmp_path):
    path = tmp_path / "few.txt"
    path.write_text("7\n\n3,3,\n1,0,\n\n\n\n\n  \n", encoding="utf-8-sig")

    (sequence,) = read_sequences(path)

    assert sequence.student == "7"
    assert [(each.item, each.skill, each.correct) for each in sequence.attempts] == [
        ("", "3", True),
        ("", "3", False),
    ]


@pytest.mark.parametrize(("name", "encode"), [("A.GZ", gzip.compress), ("unpacked.gz", bytes)])
def test_gzip_is_recognised_by_content_and_not_by_name(name, encode, tmp_path):
    path = tmp_path / name
    path.write_bytes(encode(OURS.read_bytes()))

    assert list(read_sequences(path)) == list(read_sequences(OURS))


def test_students_after_a_blank_group_are_read(tmp_path):
    path = tmp_path / "gap.txt"
    path.write_text("7\n\n3\n1\n" + "\n" * 4 + "8\n\n3\n0\n")

    assert [each.student for each in read_sequences(path)] == ["7", "8"]


def test_read_metrics_parses_ndjson_and_reports_broken_lines_by_number(tmp_path):
    path = tmp_path / "metrics.ndjson"
    path.write_text('{"a": 1}\n\n{"a": 2}\n')
    assert list(read_metrics(path)) == [{"a": 1}, {"a": 2}]
    assert not is_sequence_file(path)
    assert is_sequence_file(OURS)

    path.write_text('{"a": 1}\n[]\n')
    with pytest.raises(RecordingError, match="line 2: expected a JSON object, found list"):
        list(read_metrics(path))
    path.write_text('{"student_id": []}\n')
    with pytest.raises(RecordingError, match="line 1: expected a string as student_id"):
        list(read_metrics(path))
    for broken in ("{\n", "[" * 100_000):
        path.write_text(broken)
        with pytest.raises(RecordingError, match="line 1: expected a metric as JSON"):
            list(read_metrics(path))


def test_json_list_is_not_mistaken_for_a_sequence_file(tmp_path):
    path = tmp_path / "metrics.json"
    path.write_text('[\n{"a": 1}\n]\n')

    assert not is_sequence_file(path)
    with pytest.raises(RecordingError, match="line 1: expected a metric as JSON, one per line"):
        list(read_metrics(path))


def test_precision_and_recall_are_those_of_the_flagged_pairs():
    judged = [Sample(f"{index}", index / 10, index in {4, 5, 8, 9}, index >= 7) for index in range(10)]

    found = quality(judged, k=4, resamples=50, seed=1)

    assert found.precision.value == pytest.approx(2 / 3)
    assert found.recall.value == pytest.approx(2 / 4)
    assert found.flagged.value == pytest.approx(0.3)
    assert found.precision.low <= found.precision.value <= found.precision.high


def test_scores_do_not_depend_on_students_later_in_the_file():
    sequences = list(read_sequences(OURS))

    backwards = list(scores(sequences[:3][::-1]))

    assert backwards[: len(sequences[2].attempts)] == list(scores([sequences[2]]))
