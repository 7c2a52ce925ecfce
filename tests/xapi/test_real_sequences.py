"""What interrupts a teacher when statements come in the order in which real content sends them."""

from typing import Any

import pytest

from tests.detection.lesson import Pupil, run
from tests.xapi.conftest import statement
from usability.detection.decisions import EpisodeEscalated, EpisodeOpened
from usability.ingest.adapters import xapi

type Timed = tuple[float, dict[str, Any]]


def sent(at_s: float, did: str, *, by: str = "", **fields: Any) -> Timed:
    """Return a statement with its second in the lesson. `by` is the H5P content type that sends it."""
    if by:
        fields["context"] = {
            "contextActivities": {"category": [{"id": f"http://h5p.org/libraries/H5P.{by}-1.10"}]}
        }
    return at_s, statement(did=did, **{"result": None} | fields)


def wrong(at_s: float) -> Timed:
    return sent(at_s, "answered", result={"success": False})


def interruptions(*lesson: Timed, until_s: float) -> list[str]:
    """Return the reasons for which the teacher is interrupted."""
    pupil = Pupil()
    for at_s, one in lesson:
        if isinstance(made := xapi.metric_of(one, app_name="maths"), dict):
            pupil.does(at_s, made["metric_type"], made["metric_value"], **made["metadata"])
    _, decisions = run(pupil, until_s=until_s)
    return [
        decision.episode.reason.text
        for decision in decisions
        if isinstance(decision, EpisodeOpened | EpisodeEscalated) and decision.interrupts
    ]


def summary(marks: str) -> list[Timed]:
    """Return what an H5P Summary sends: the first choice in each set of statements, and then the total."""
    choice = {"id": "https://maths.example/1?subContentId=a", "definition": {"interactionType": "choice"}}
    choices = [
        sent(15 * place, "answered", object=choice, result={"score": {"raw": int(mark == "+"), "max": 1}})
        for place, mark in enumerate(marks, 1)
    ]
    total = {"score": {"raw": marks.count("+"), "max": len(marks)}}
    return [*choices, sent(15 * len(marks) + 3, "answered", by="Summary", result=total)]


@pytest.mark.parametrize("marks", ["-++++", "+++--"])
def test_total_of_an_h5p_summary_is_not_another_wrong_answer(marks: str) -> None:
    assert interruptions(*summary(marks), until_s=600) == []


def test_total_of_an_h5p_summary_does_not_end_a_run_of_wrong_answers() -> None:
    (reason,) = interruptions(*summary("+--"), wrong(60), until_s=90)

    assert reason == "3 wrong answers in a row"


def test_pupil_who_turns_slides_after_a_wrong_answer_is_not_idle() -> None:
    slides = [sent(at_s, "progressed", by="CoursePresentation") for at_s in range(15, 400, 40)]

    assert interruptions(wrong(10), *slides, until_s=400) == []


def test_pupil_who_has_finished_an_h5p_question_set_is_not_idle() -> None:
    finish = [sent(20, did, by="QuestionSet") for did in ("completed", "progressed")]

    assert interruptions(wrong(10), *finish, until_s=600) == []


@pytest.mark.parametrize("did", ["played", "seeked"])
def test_pupil_who_goes_back_to_a_video_after_a_wrong_answer_is_not_idle(did: str) -> None:
    assert interruptions(wrong(10), sent(15, did), sent(250, did), until_s=500) == []


def test_pupil_who_has_watched_a_video_to_its_end_is_not_idle() -> None:
    assert interruptions(sent(10, "played"), sent(100, "completed"), sent(100, "paused"), until_s=600) == []


def test_pupil_who_leaves_an_adapt_course_after_a_wrong_answer_is_away_and_not_idle() -> None:
    """Adapt sends these two whenever the tab of an unfinished course is hidden."""
    left = [wrong(10), sent(15, "suspended"), sent(15, "terminated")]

    assert interruptions(*left, sent(200, "resumed"), until_s=400) == []
    assert interruptions(*left, until_s=400) == ["The app has not been in front for 5 min"]


def test_pupil_who_closes_a_passed_course_is_not_away() -> None:
    assert interruptions(wrong(10), sent(20, "passed"), sent(25, "terminated"), until_s=600) == []


def test_pupil_who_fills_in_a_blank_every_35_seconds_is_not_hesitating() -> None:
    blanks = [sent(at_s, "interacted", by="Blanks") for at_s in range(20, 200, 35)]

    assert interruptions(*blanks, until_s=200) == []


def choice(at_s: float) -> list[Timed]:
    """Return a choice, and two seconds later its right answer, without a duration."""
    return [sent(at_s - 2, "interacted"), sent(at_s, "answered", result={"success": True})]


def test_time_of_an_answer_without_a_duration_does_not_run_from_the_last_interaction() -> None:
    chosen = [one for at_s in range(25, 375, 25) for one in choice(at_s)]
    typed = [sent(at_s, "answered", result={"success": True}) for at_s in range(375, 475, 25)]
    slowly = [one for at_s in range(460, 900, 110) for one in choice(at_s)]

    assert interruptions(*chosen, *typed, until_s=470) == []
    assert any("longer than usual" in reason for reason in interruptions(*chosen, *slowly, until_s=800))


@pytest.mark.parametrize(("right", "reasons"), [(9, []), (5, ["3 wrong answers in a row"])])
def test_tasks_of_ten_blanks_are_wrong_answers_only_if_several_blanks_are(
    right: int, reasons: list[str]
) -> None:
    score = {"score": {"raw": right, "max": 10}}
    tasks = [sent(at_s, "answered", by="Blanks", result=score) for at_s in (20, 45, 70)]

    assert [one.split(" on ")[0] for one in interruptions(*tasks, until_s=100)] == reasons


def checked(at_s: float, *, is_right: bool = True, after_s: float = 1, **result: Any) -> list[Timed]:
    """Return a choice in an H5P Multiple Choice, and its check `after_s` later. In a Column, it has no duration."""
    return [
        sent(at_s - after_s, "interacted", by="MultiChoice"),
        sent(at_s, "answered", by="MultiChoice", result={"success": is_right, **result}),
    ]


@pytest.mark.parametrize("later", [{"after_s": 8}, {"duration": "PT19S"}])
def test_steady_pupil_is_not_slow_compared_with_the_time_from_an_h5p_choice_to_its_check(
    later: dict[str, Any],
) -> None:
    column = [one for at_s in range(20, 180, 20) for one in checked(at_s)]
    afterwards = [one for at_s in range(180, 280, 20) for one in checked(at_s, **later)]

    assert interruptions(*column, *afterwards, until_s=300) == []


def test_pupil_who_is_stuck_on_the_last_task_of_an_h5p_column_is_reported() -> None:
    """Once all its tasks were tried, a Column sends its total after every answer."""
    total = {"score": {"raw": 4, "max": 5}}
    tries = [
        one
        for at_s in (20, 35, 50)
        for one in (*checked(at_s, is_right=False), sent(at_s, "completed", by="Column", result=total))
    ]

    assert [one.split(" on ")[0] for one in interruptions(*tries, until_s=90)] == ["3 wrong answers in a row"]


def next_question(at_s: float, number: int = 2) -> Timed:
    """Return what a question in an H5P Question Set sends when it is first shown."""
    activities = {
        "category": [{"id": "http://h5p.org/libraries/H5P.MultiChoice-1.16"}],
        "parent": [{"id": "https://maths.example/set"}],
    }
    extensions = {"http://id.tincanapi.com/extension/ending-point": number}
    return sent(at_s, "attempted", context={"contextActivities": activities, "extensions": extensions})


def test_pupil_who_reads_the_next_h5p_question_has_not_stopped_after_a_wrong_answer() -> None:
    assert interruptions(wrong(10), next_question(13), *checked(150), until_s=200) == []


def test_pupil_who_never_answers_the_next_h5p_question_is_idle() -> None:
    reasons = interruptions(*checked(10), next_question(13), until_s=400)

    assert reasons == ["Nothing typed or tapped for 5 min"]


def test_pupil_who_reads_a_page_with_an_h5p_task_on_it_is_not_idle() -> None:
    assert interruptions(sent(1, "attempted", by="MultiChoice"), until_s=600) == []


def test_pupil_who_reads_a_page_with_an_h5p_question_set_on_it_is_not_idle() -> None:
    assert interruptions(sent(1, "attempted", by="QuestionSet"), next_question(1, 1), until_s=600) == []


def is_guessing(*answers: tuple[float, float]) -> bool:
    """Return whether wrong answers, given as (second, reported duration), are reported as guesses."""
    tries = [
        sent(at_s, "answered", result={"success": False, "duration": f"PT{took_s}S"})
        for at_s, took_s in answers
    ]
    return any("wrong and fast" in reason for reason in interruptions(*tries, until_s=120))


def test_quick_retries_are_guesses_although_the_duration_of_h5p_runs_on() -> None:
    assert is_guessing((20, 12), (23.2, 15), (26, 18), (29.4, 21), (32, 24))
    assert not is_guessing((20, 12), (30, 22), (40, 32), (50, 42), (60, 52))


@pytest.mark.parametrize("gap_s", [0.01, 0.3, 2])
def test_slow_answers_that_arrive_in_quick_succession_are_not_guesses(gap_s: float) -> None:
    assert not is_guessing(*((20 + place * gap_s, 15) for place in range(5)))


def test_tasks_of_one_page_that_are_filled_in_first_and_then_checked_are_not_guesses() -> None:
    """Their durations all run from when the page was loaded."""
    checks = [
        sent(
            at_s,
            "answered",
            object={"id": f"https://maths.example/task/{at_s}"},
            result={"success": mark == "+", "duration": f"PT{at_s}S"},
        )
        for at_s, mark in zip(range(180, 190, 2), "+----", strict=True)
    ]

    assert interruptions(*checks, until_s=220) == ["4 wrong answers in a row"]
