"""Many open live pages: rendering is scheduled fairly, and unchanged parts are not rendered again."""

import asyncio
import datetime as dt
import math
import time
import uuid
from concurrent.futures import ThreadPoolExecutor, as_completed
from threading import Event

import pytest
from asgiref.sync import sync_to_async
from django.contrib.auth.models import AnonymousUser, User
from django.http import HttpResponse
from django.template import Context, Template
from django.urls import reverse
from django.utils import timezone

from usability import priority
from usability.models import Student
from usability.portal import pacing
from usability.selectors.signals import pupil_of

SOON_S = 10
ROUTINE = {"Prefer": "wait=0"}


class Pages:
    """Sends requests to one paced view, in which rendering `/slow` blocks until `may_end` is set."""

    def __init__(self, rf, threads):
        self._rf, self._threads = rf, threads
        self._view = pacing.one_at_a_time(self._draw)
        self._has_begun, self.may_end = Event(), Event()

    def _draw(self, request):
        if request.path == "/slow":
            self._has_begun.set()
            self.may_end.wait(3 * SOON_S)
            raise LookupError
        return HttpResponse("after" if self.may_end.is_set() else "beside")

    def ask(self, path="/", headers=None, who=User):
        request = self._rf.get(path, headers=headers)
        request.user = who()
        return self._threads.submit(self._view, request)

    def keep_busy(self, who=User):
        self.ask("/slow", who=who)
        assert self._has_begun.wait(SOON_S)


@pytest.fixture
def pages(rf, monkeypatch):
    monkeypatch.setattr(pacing, "TURN_S", 2 * SOON_S)
    with ThreadPoolExecutor(4) as threads:
        made = Pages(rf, threads)
        yield made
        made.may_end.set()


def test_busy_server_queues_urgent_fragments_and_defers_routine_ones_with_204(pages):
    pages.keep_busy()

    urgent = pages.ask()
    assert pages.ask(headers=ROUTINE).result(SOON_S).status_code == 204
    pages.may_end.set()

    assert urgent.result(SOON_S).content == b"after"
    assert pages.ask(headers=ROUTINE).result(SOON_S).status_code == 200


def test_slow_fragment_does_not_block_other_classes(pages, monkeypatch):
    monkeypatch.setattr(pacing, "TURN_S", 0.05)
    monkeypatch.setattr(pacing, "BUSY_TURN_S", 2 * SOON_S)
    pages.keep_busy()

    assert pages.ask().result(SOON_S).content == b"beside"


@pytest.mark.parametrize(("busy_turn_s", "wait_s", "status"), [(2 * SOON_S, 0.3, 204), (0.3, SOON_S, 200)])
def test_busy_process_extends_a_turn_for_a_bounded_time(pages, monkeypatch, busy_turn_s, wait_s, status):
    monkeypatch.setattr(time, "process_time", time.monotonic)  # a whole core
    monkeypatch.setattr(pacing, "TURN_S", 0.05)
    monkeypatch.setattr(pacing, "BUSY_TURN_S", busy_turn_s)
    monkeypatch.setattr(pacing, "WAIT_S", wait_s)
    pages.keep_busy()

    assert pages.ask().result(SOON_S).status_code == status


@pytest.mark.parametrize(("backlog", "is_first"), [(20, True), (math.inf, False)])
async def test_rendering_yields_to_a_busy_event_loop_for_a_bounded_time(rf, monkeypatch, backlog, is_first):
    monkeypatch.setattr(pacing, "IDLE_WAIT_S", SOON_S if is_first else 0.05)
    request, done = rf.get("/"), []
    request.user = User()

    async def work():
        while len(done) < backlog:
            ends_s = time.monotonic() + 4 * pacing.IDLE_TURN_S
            while time.monotonic() < ends_s:
                pass
            done.append(None)
            await asyncio.sleep(0)

    working = asyncio.create_task(work())
    done_before = await sync_to_async(pacing.one_at_a_time(lambda _: len(done)))(request)
    working.cancel()

    assert (done_before == backlog) is is_first


async def test_queued_renderings_give_way_to_a_stuck_alert_together(rf):
    """If each waited anew when its turn came, half of them would time out."""
    count = 2 * math.ceil(pacing.WAIT_S / priority.GIVE_WAY_S)
    view, request = pacing.one_at_a_time(lambda _: HttpResponse(time.monotonic())), rf.get("/")
    request.user = User()
    began_s = time.monotonic()

    with priority.urgent(), ThreadPoolExecutor(count) as threads:
        in_thread = sync_to_async(view, thread_sensitive=False, executor=threads)
        responses = await asyncio.gather(*(in_thread(request) for _ in range(count)))

    assert {response.status_code for response in responses} == {200}
    assert min(float(response.content) for response in responses) > began_s + 0.9 * priority.GIVE_WAY_S


def test_anonymous_requests_take_no_rendering_slot(pages):
    pages.keep_busy(AnonymousUser)

    assert pages.ask(headers=ROUTINE).result(SOON_S).status_code == 200


def test_fragment_that_waits_too_long_is_put_off_without_an_error(pages, monkeypatch):
    monkeypatch.setattr(pacing, "WAIT_S", 0.05)
    pages.keep_busy()

    refused = next(as_completed([pages.ask(), pages.ask()], SOON_S)).result()

    assert refused.status_code == 204


@pytest.mark.django_db
def test_only_the_changed_student_is_rendered_again(as_alice, classroom):
    path = reverse("portal:live-fragment", args=[classroom.pk])
    as_alice.get(path)
    seated = classroom.enrollments.exclude(seat="").first()
    Student.objects.filter(student_id=seated.student_id).update(display_name="<Renamed>")

    again = as_alice.get(path)

    assert [one.name for one in again.templates[1:]] == ["portal/_seat.html", "portal/_working.html"]
    assert again.text.count("&lt;Renamed&gt;") == 3  # The seat, the list entry and its button.


def test_cached_template_part_is_rendered_again_for_another_time_zone():
    page = Template(
        '{% load gaia %}{% part "portal/_working.html" classroom_id=id pupil=pupil last_helped=at %}'
    )
    given = {"id": uuid.uuid4(), "pupil": pupil_of("p1", ""), "at": dt.datetime(2026, 1, 5, 9, tzinfo=dt.UTC)}

    for zone, shown in (("UTC", "09:00"), ("Asia/Tokyo", "18:00")):
        with timezone.override(zone):
            assert shown in page.render(Context(given))
