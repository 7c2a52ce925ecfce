"""Two teachers act on one student from arbitrarily stale pages, and any request may be resent later.

They submit only forms that the portal rendered for them.
"""

import datetime as dt
import re
from dataclasses import dataclass, field
from html import unescape

import pytest
from django.db import transaction
from django.test import Client
from django.utils import timezone
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)

from tests.portal.test_actions import HTMX, live
from usability import services
from usability.models import AlertStep, Enrollment, FrustrationEvent, Intervention, TeacherDashboardAlert

pytestmark = pytest.mark.django_db
SNOOZE = dt.timedelta(minutes=10)
ANY = st.integers(0, 11)
VERBS = {
    "on-my-way": ["on_my_way"],
    "helped": ["helped", "resolve"],
    "dismiss": ["dismiss"],
    "snooze": ["snooze"],
}


@dataclass
class Form:
    """A rendered form. `left` holds the steps that its tap created, and an undo form inherits them.

    An undo may take back only the steps in `meant`.
    """

    teacher: int
    address: str
    fields: dict[str, list[str]]
    meant: set = field(default_factory=set)
    left: set = field(default_factory=set)

    @property
    def is_undo(self):
        return self.address.endswith("/undo/")


def forms_on(page, teacher, meant, left=()):
    found = []
    for address, inner in re.findall(
        r'<form[^>]* action="([^"]+/alerts/[^"]+)"(.*?)</form>', page, re.DOTALL
    ):
        fields = {}
        for name, value in re.findall(r'name="(\w+)" value="([^"]*)"', inner):
            fields.setdefault(name, []).append(unescape(value))
        found.append(Form(teacher, address, fields, meant, set(left)))
    return found


def standing(**which):
    return set(AlertStep.objects.filter(undone_at=None, **which))


def one_of(some, number):
    """Pick an item, counting from the end, so that a failing example shrinks towards the latest one."""
    return some[-1 - number % len(some)]


class Lesson(RuleBasedStateMachine):
    def __init__(self, classroom, clients, monkeypatch):
        super().__init__()
        self.classroom, self.clients, self.clock = classroom, clients, Clock()
        monkeypatch.setattr(timezone, "now", self.clock)
        self.pages, self.sent, self.toasts = {}, [], []
        self.start = transaction.savepoint_create()

    def teardown(self):
        transaction.savepoint_rollback(self.start)

    @initialize(signals=st.integers(1, 2))
    def begins(self, signals):
        for _ in range(signals):
            self.a_signal_comes("error_streak")
        for teacher in range(2):
            self.looks(teacher)

    @precondition(lambda _: TeacherDashboardAlert.objects.count() < 3)
    @rule(kind=st.sampled_from(["error_streak", "help"]))
    def a_signal_comes(self, kind):
        app_name = f"app-{FrustrationEvent.objects.count()}"
        about = {"student_id": "s-0", "app_name": app_name, "details": {"severity": "high"}}
        event = FrustrationEvent.objects.create(
            **about, event_type=kind, severity="high", detected_at=timezone.now()
        )
        services.raise_alert(
            **about, classroom=self.classroom, event=event, alert_type=kind, severity="critical"
        )

    @rule(number=ANY, is_over=st.booleans())
    def an_episode_ends_or_goes_on(self, number, is_over):
        """Write what `decisions` would: close an open alert, or reopen one that a teacher has resolved."""
        alert = one_of(list(TeacherDashboardAlert.objects.order_by("first_seq")), number)
        row, now = TeacherDashboardAlert.objects.filter(pk=alert.pk), timezone.now()
        if alert.event.ended_at is not None:
            return
        if is_over:
            FrustrationEvent.objects.filter(pk=alert.event_id).update(ended_at=now)
            row.open().update(state="resolved", closed_at=now)
        elif alert.state == "resolved":
            row.update(state="new", closed_at=None, closed_by=None, helping_at=None, helping_by=None)
        row.update(seq=services.numbering.take_seq(self.classroom.pk))

    @rule(seconds=st.sampled_from([20, 700]))
    def time_passes(self, seconds):
        self.clock.now += dt.timedelta(seconds=seconds)

    @rule(teacher=st.integers(0, 1))
    def looks(self, teacher):
        who, client = self.clients[teacher]
        page = live(client, self.classroom)
        self.pages[teacher] = forms_on(page, teacher, standing(actor=who, verb="on_my_way"))

    @rule(teacher=st.integers(0, 1), number=ANY, looks_first=st.booleans())
    def taps(self, teacher, number, looks_first):
        if looks_first:
            self.looks(teacher)
        if self.pages[teacher]:
            self.send(one_of(self.pages[teacher], number))

    @precondition(lambda self: self.toasts)
    @rule(number=ANY)
    def undoes(self, number):
        self.send(one_of(self.toasts, number))

    @precondition(lambda self: self.sent)
    @rule(number=ANY)
    def sends_again(self, number):
        self.send(one_of(self.sent, number))

    def send(self, form):
        who, client = self.clients[form.teacher]
        steps, alerts = standing(), list(TeacherDashboardAlert.objects.all())
        newest = AlertStep.objects.order_by("at").last()

        answer = client.post(form.address, form.fields, headers=HTMX)

        self.sent.append(form)
        taken, undone = standing() - steps, steps - standing()
        assert answer.status_code in {200, 409}
        if form.is_undo:
            assert not taken
            assert undone <= form.meant, "an undo takes back the steps that it is for"
            if newest in steps & form.left:
                assert newest in undone or timezone.now() - newest.at > dt.timedelta(seconds=15)
            for before in alerts:
                self.check_undo(who, before)
            return
        assert not undone
        twice = {one.alert_id for one in taken} & {one.alert_id for one in form.left & steps}
        assert not twice, "a tap that is sent again counts once"
        form.left |= taken
        # The same tap from another tab counts as this tap too.
        meant = standing(actor=who, verb__in=VERBS[form.address.split("/")[-2]])
        undos = forms_on(answer.content.decode(), form.teacher, meant, form.left & standing())
        assert undos or not taken
        self.toasts += undos

    def check_undo(self, who, before):
        after = TeacherDashboardAlert.objects.get(pk=before.pk)
        for name in ("helping_by", "closed_by", "snoozed_by"):
            if getattr(before, name) not in {None, who}:
                assert getattr(after, name) == getattr(before, name), "a colleague's step stays"
        assert after.is_open or not before.is_open, "an undo closes nothing"
        assert before.state != "new" or after.state == "new", "who waits anew goes on waiting"

    @invariant()
    def each_help_is_kept_once(self):
        kept = Intervention.objects.values_list("alert", "teacher", "at")
        assert sorted(kept) == sorted((one.alert_id, one.actor_id, one.at) for one in standing(verb="helped"))

    @invariant()
    def the_pupil_rests_for_as_long_as_a_snooze_stands(self):
        until = max((one.at + SNOOZE for one in standing(verb="snooze")), default=None)
        assert Enrollment.objects.get(student="s-0").snoozed_until == until

    @invariant()
    def no_card_outlives_its_episode(self):
        assert not TeacherDashboardAlert.objects.open().exclude(event__ended_at=None).exists()


class Clock:
    """A clock that advances on every read, so that no two steps have the same time."""

    def __init__(self):
        self.now = dt.datetime.now(dt.UTC)

    def __call__(self):
        self.now += dt.timedelta(microseconds=1)
        return self.now


def test_invariants_hold_for_any_taps_undos_and_resends_by_two_teachers(alice, bob, classroom, monkeypatch):
    clients = [(alice, Client()), (bob, Client())]
    for who, client in clients:
        client.force_login(who)

    run_state_machine_as_test(
        lambda: Lesson(classroom, clients, monkeypatch),
        settings=settings(max_examples=20, stateful_step_count=25, derandomize=True),
    )
