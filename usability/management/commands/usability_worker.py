"""`manage.py usability_worker`: run one detection worker until it is stopped."""

import asyncio
import logging
import os
import signal
import socket
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

from asgiref.sync import sync_to_async
from django.conf import settings
from django.core.management.base import BaseCommand, CommandParser
from django.db import Error as DatabaseError
from django.db import connections
from django.utils import timezone

from gaia_site import monitor
from gaia_site.database.causes import cause_of
from gaia_site.runtime import tune_gc
from gaia_site.telemetry import RetryLog
from usability.worker.duties import FIRST, SNAPSHOTS_FOR_S, Duties
from usability.worker.loop import Worker

log = logging.getLogger("gaia.detection")

REST_S = 0.05
DUTIES_REST_S = 0.15
RETRY_S = 1.0
# This is generous because a duty may count or delete for minutes, and no alert waits for it.
DUTIES_HANG_AFTER_S = 900.0


class Command(BaseCommand):
    help = (
        "Run one detection worker until SIGTERM or Ctrl-C. It reads the metrics that apps report, raises signals and"
        " alerts, takes snapshots, measures the effects of help and deletes expired data."
    )

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument(
            "--name",
            default="",
            help="the worker's name, unique among running workers (default: HOSTNAME-PID)",
        )

    def handle(self, *args: Any, **options: Any) -> None:
        name = options["name"] or f"{socket.gethostname()}-{os.getpid()}"
        duties = monitor.Watchdog("duties", hangs_after_s=DUTIES_HANG_AFTER_S)
        if not settings.GAIA.frustration_detection_enabled:
            self.stdout.write(
                "FRUSTRATION_DETECTION_ENABLED is off: nothing is detected. This worker only maintains the daily"
                " partitions and the hourly rollup, and cleans up old data."
            )
            monitor.serve(settings.GAIA.metrics_addr, duties)
            asyncio.run(_run_in_threads(partial(_run_upkeep, name, duties)))
            return
        sweeper = ThreadPoolExecutor(1, "sweep")
        worker = Worker(name, redis_url=settings.GAIA.redis_url, clock=timezone.now, sweeper=sweeper)
        tune_gc()
        detection = monitor.Watchdog("detection")
        monitor.serve(settings.GAIA.metrics_addr, detection, duties)
        asyncio.run(
            _run_in_threads(partial(_run_detection, worker, detection), partial(_run_duties, worker, duties))
        )


async def _run_in_threads(*loops: Callable[[threading.Event], None]) -> None:
    """Run each loop in its own thread, until a signal arrives or one of them ends.

    Their hints are sent through this event loop, which keeps its Redis connection open between hints.
    """
    stopping = threading.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, stopping.set)

    @sync_to_async(thread_sensitive=False)
    def run(loop: Callable[[threading.Event], None]) -> None:
        try:
            loop(stopping)
        finally:
            stopping.set()
            connections.close_all()

    for failure in await asyncio.gather(*map(run, loops), return_exceptions=True):
        if failure:
            raise failure


def _run_upkeep(name: str, watchdog: monitor.Watchdog, stopping: threading.Event) -> None:
    """Run the duties that are needed even while detection is disabled. Nobody owns a partition then."""
    duties = Duties(timezone.now(), is_detecting=False)

    def step() -> bool:
        return duties.step(held=[FIRST], classroom_ids=[], now=timezone.now())

    _repeat(step, name, watchdog, stopping, rest_s=DUTIES_REST_S)


def _run_detection(worker: Worker, watchdog: monitor.Watchdog, stopping: threading.Event) -> None:
    log.info("worker_started", extra={"worker": worker.name})
    _repeat(worker.step, worker.name, watchdog, stopping, rest_s=REST_S)
    try:
        worker.stop()
    except DatabaseError as error:
        # This is harmless: the leases expire by themselves, and the stored rows are unchanged.
        log.warning("worker_ended_without_saving", extra={"error": type(error).__name__})


def _run_duties(worker: Worker, watchdog: monitor.Watchdog, stopping: threading.Event) -> None:
    """Run the duties in their own thread, so that detection never waits for their queries."""
    duties = Duties(timezone.now())

    def step() -> bool:
        held = worker.held.copy()  # an atomic copy, because the detection thread keeps changing it
        return duties.step(
            held=held, classroom_ids=worker.active_classrooms(SNAPSHOTS_FOR_S), now=timezone.now()
        )

    try:
        _repeat(step, worker.name, watchdog, stopping, rest_s=DUTIES_REST_S)
    finally:
        duties.stop()


def _repeat(
    step: Callable[[], bool],
    name: str,
    watchdog: monitor.Watchdog,
    stopping: threading.Event,
    *,
    rest_s: float,
) -> None:
    """Call `step` until stopped, resting `rest_s` after a step without work and retrying on database errors."""
    retries = RetryLog(log, "worker_waits_for_database")
    while not stopping.is_set():
        watchdog.beat()
        try:
            if not step():
                stopping.wait(rest_s)
        except DatabaseError as error:
            retries.warn(worker=name, **cause_of(error))
            connections.close_all()
            stopping.wait(RETRY_S)
