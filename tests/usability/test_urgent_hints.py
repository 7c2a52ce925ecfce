"""Only urgent changes to a card wake the sockets. A mere change of wording waits for their next poll."""

import datetime as dt

import pytest
from django.utils import timezone
from usability_lessons import Clock, Lesson, arriving, run_until, worker_at

from usability.models import TeacherDashboardAlert

pytestmark = pytest.mark.usefixtures("days")


def test_hint_is_sent_only_when_a_card_opens_escalates_or_closes(
    room, monkeypatch, django_capture_on_commit_callbacks
):
    hinted = []
    monkeypatch.setattr("usability.push.send_hint", lambda classroom, seq, **_: hinted.append(seq))
    lesson = Lesson(room, (timezone.now() - dt.timedelta(minutes=20)).replace(microsecond=0))
    for number, is_right in enumerate([False] * 12 + [True] * 12):
        lesson.does(15 * number, "p1", "answer", float(is_right), item=str(number))
    clock, store, first_seqs, seqs = Clock(lesson.begin), arriving(lesson.rows), {}, set()

    def look(now):
        store(now)
        for card in TeacherDashboardAlert.objects.filter(alert_type="accuracy"):
            first_seqs.setdefault((card.state, card.details["severity"]), card.seq)
            seqs.add(card.seq)

    with django_capture_on_commit_callbacks(execute=True):
        run_until(worker_at(clock), clock, lesson.at(400), before_step=look)

    assert [state for state, _ in first_seqs][-3:] == ["new", "new", "resolved"]
    assert seqs.intersection(hinted) == set(first_seqs.values())
    assert len(seqs) > 2 * len(first_seqs)
