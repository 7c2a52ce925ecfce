"""`manage.py usability_worker`: one detection worker, until it is told to end."""

from __future__ import annotations

import gc
import logging
import os
import signal
import socket
import threading
from queue import SimpleQueue
from typing import Any

from django.conf import settings
from django.core.management.base import BaseCommand, CommandParser
from django.db import Error as DatabaseError
from django.db import connections
from django.utils import timezone

from usability.duties import UPKEEP_EVERY, Duties, forget_batch_ids, forget_old_rows, upkeep
from usability.worker import Worker

log = logging.getLogger("gaia.detection")

REST_S = 0.05
RETRY_S = 1.0


class Command(BaseCommand):
    help = "Runs one detection worker: reads what apps report, raises signals, keeps snapshots and effects."

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument(
            "--name", default="", help="unique among live workers; host and process by default"
        )

    def handle(self, *args: Any, **options: Any) -> None:
        stopping = threading.Event()
        _set_by_signals(stopping)
        if not settings.GAIA.frustration_detection_enabled:
            self.stdout.write(
                "FRUSTRATION_DETECTION_ENABLED is off: nothing is detected, the days are kept up."
            )
            _keep_up_days(stopping)
            return
        name = options["name"] or f"{socket.gethostname()}-{os.getpid()}"
        worker = Worker(name, redis_url=settings.GAIA.redis_url, clock=timezone.now)
        duties = Duties(timezone.now())
        # As in web: what is loaded stays, and what a step makes is gone without a cycle.
        gc.freeze()
        gc.set_threshold(20_000, 20, 20)
        log.info("worker_started", extra={"worker": name})
        while not stopping.is_set():
            if not _turn(worker, duties, stopping):
                stopping.wait(REST_S)
        duties.stop()
        _end(worker)


def _set_by_signals(stopping: threading.Event) -> None:
    """By a thread of its own: a handler interrupts code that may hold the event's lock, and would wait for it for ever."""
    signals: SimpleQueue[int] = SimpleQueue()
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda number, _: signals.put(number))

    def heed() -> None:
        signals.get()
        stopping.set()

    threading.Thread(target=heed, name="signals", daemon=True).start()


def _keep_up_days(stopping: threading.Event) -> None:
    """Ingest goes on without detection, so tomorrow's partition is still somebody's duty."""
    while not stopping.is_set():
        rest_s = UPKEEP_EVERY.total_seconds()
        try:
            now = timezone.now()
            upkeep(now)
            # Nobody waits for this process. What grows old meanwhile waits for the next time, or there were no end.
            while not stopping.is_set() and (forget_batch_ids(now) or forget_old_rows(now)):
                pass
        except DatabaseError as error:
            log.warning("upkeep_waits_for_database", extra={"error": type(error).__name__})
            connections.close_all()
            rest_s = RETRY_S
        stopping.wait(rest_s)


def _turn(worker: Worker, duties: Duties, stopping: threading.Event) -> bool:
    """One step of each loop; whether there was work. A database that is away is waited for."""
    try:
        had_work = worker.step()
        return duties.step(held=worker.held, classroom_ids=worker.rooms, now=timezone.now()) or had_work
    except DatabaseError as error:
        log.warning("worker_waits_for_database", extra={"worker": worker.name, "error": type(error).__name__})
        connections.close_all()
        stopping.wait(RETRY_S)
        return False


def _end(worker: Worker) -> None:
    try:
        worker.stop()
    except DatabaseError as error:
        # The leases pass by themselves, and the rows are as they were.
        log.warning("worker_ended_without_saving", extra={"error": type(error).__name__})
    connections.close_all()
