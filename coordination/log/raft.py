"""The log's entry point: `Member` runs a `Replica` in its own thread and gives it a thread-safe interface."""

import logging
import math
import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor

import pysyncobj.syncobj as core

from coordination.log.contract import (
    Answer,
    AppliedHook,
    Committed,
    Machine,
    MemberSettings,
    MemberStatus,
    NotApplied,
    SoftState,
    StoppedHook,
)
from coordination.log.disk import DataDirectory
from coordination.log.identity import WrongIdentity
from coordination.log.replica import Replica
from coordination.log.transport import PeerLinks
from coordination.log.waiting import PendingRequest

log = logging.getLogger(__name__)

STOP_S = 10.0
MIN_SILENCE_S = 0.3
"""A silent peer is disconnected after an election timeout, but never sooner than this."""
HAND_OVER_S = 3.0
"""The longest that a clean shutdown waits for another member to take over leadership."""


def _ignore_applied(index: int, term: int, result: object) -> None:
    """Do nothing. This is the default `on_applied` hook."""


def _ignore_stopped(error: BaseException | None) -> None:
    """Do nothing. This is the default `on_stopped` hook."""


class Member:
    """One member of the cluster. `propose`, `read_index`, `transfer` and `status` are thread-safe.

    Callbacks and hooks run in the member's thread, so they must return quickly and must not raise. If the
    thread dies (a disk failure or a bug), `on_stopped` receives the exception and the process should exit. A
    restart then recovers from what actually reached the disk.
    """

    def __init__(
        self,
        settings: MemberSettings,
        machine: Machine,
        on_applied: AppliedHook | None = None,
        on_stopped: StoppedHook | None = None,
    ) -> None:
        self._settings, self._machine = settings, machine
        self._on_applied, self._on_stopped = on_applied or _ignore_applied, on_stopped or _ignore_stopped
        self._work: deque[tuple[Callable[[PendingRequest], None], PendingRequest]] = deque()
        self._pending: deque[PendingRequest] = deque()
        self._lock = threading.Lock()
        self._is_running = self._is_woken = False
        self._turn_due_s = math.inf
        self._thread: threading.Thread | None = None
        self._snapshot_executor: ThreadPoolExecutor | None = None
        self._replica: Replica
        self._links: PeerLinks
        self._disk: DataDirectory

    # ---- any thread

    def start(self) -> None:
        """Recover from the data directory and start the thread. Raises if the directory is in use or damaged."""
        assert self._thread is None, "a member is started once"
        settings = self._settings
        self._disk = DataDirectory(settings.data_dir)
        try:
            self._links = self._make_links()
            self._snapshot_executor = ThreadPoolExecutor(1, "snapshot")
            self._replica = Replica(
                settings, self._disk, self._links, self._machine, self._on_applied, self._run_in_background
            )
        except BaseException:
            self._close()
            raise
        self._links.listener = self._replica
        if self._replica.members.configs[1:] and not settings.bind:
            self._close()
            raise WrongIdentity(
                f"{settings.data_dir} belongs to a cluster of {len(self._replica.members.configs)}: CLUSTER_ENABLED must be "
                "true"
            )
        self._is_running = True
        self._thread = threading.Thread(target=self._run, name=f"raft-{settings.node_id}", daemon=True)
        self._thread.start()

    def stop(self) -> None:
        """Stop the thread and close everything. Idempotent.

        Proposals still in flight end as `Unknown`. A leader first transfers leadership, so that the others do
        not have to detect that it is gone.
        """
        if self._is_running and self._thread is not threading.current_thread():
            self._transfer_before_stop()
        with self._lock:
            self._is_running = False
        if self._thread is not None and self._thread is not threading.current_thread():
            self._links.wake()
            self._thread.join(STOP_S)
            if self._thread.is_alive():
                raise RuntimeError(f"the member's thread did not end within {STOP_S} s")

    def propose(self, payload: bytes, callback: Answer) -> None:
        """Propose `payload` for replication. `callback` gets exactly one outcome, within the command timeout.

        Only a `hang` that begins afterwards delays it further.
        """
        if len(payload) > self._settings.max_payload_bytes:
            callback(
                NotApplied(f"{len(payload)} bytes are over the limit of {self._settings.max_payload_bytes}")
            )
            return
        self._ask(lambda waiting: self._replica.propose(payload, waiting), callback)

    def read_index(self, callback: Answer) -> None:
        """Request a linearizable read barrier.

        `callback` gets `Committed(index)` once the local state machine reflects every write that was
        acknowledged anywhere before this call, or `NotApplied` if that could not be confirmed in time.
        """
        self._ask(self._replica.read, callback, is_read=True)

    def transfer(self, node_id: str, callback: Answer) -> None:
        """Transfer leadership to `node_id`. Leader only.

        `callback` gets `Committed(node_id)` once this member sees the target as leader.
        """
        self._ask(lambda waiting: self._replica.transfer(node_id, waiting), callback, is_read=True)

    def _transfer_before_stop(self) -> None:
        """Try to transfer leadership, and wait until that succeeds, fails or times out."""
        done = threading.Event()
        self._ask(self._replica.transfer_to_best, lambda _: done.set(), is_read=True)
        done.wait(min(HAND_OVER_S, 5 * self._settings.election_timeout_s))

    def add_member(self, node_id: str, address: str, callback: Answer) -> None:
        """Add a member as a learner, to be promoted to voter automatically. Leader only; see `changes`."""
        self._ask(lambda waiting: self._replica.add_member(node_id, address, waiting), callback)

    def remove_member(self, node_id: str, callback: Answer) -> None:
        """Remove a member. Leader only; a leader asked to remove itself transfers leadership instead."""
        self._ask(lambda waiting: self._replica.remove_member(node_id, waiting), callback)

    def take_snapshot(self, callback: Answer) -> None:
        """Trigger a snapshot. `callback` gets `Committed(applied index)` without waiting for it to be written."""

        def ask(waiting: PendingRequest) -> None:
            self._replica.forceLogCompaction()
            waiting.settle(Committed(self._replica.raftLastApplied))

        self._ask(ask, callback, is_read=True)

    def status(self) -> MemberStatus:
        """Return the member's status. Fields are read without a lock, so they may be from different instants."""
        replica = self._replica
        return MemberStatus(
            node_id=self._settings.node_id,
            role=replica.role,
            leader=replica.leader_id,
            term=replica.raftCurrentTerm,
            commit_index=replica.raftCommitIndex,
            applied_index=replica.raftLastApplied,
            members=replica.views(),
            cluster_id=replica.identity.cluster_id,
            cluster_version=self.cluster_version,
            snapshot_index=replica.snapshot_index,
            counters={**self._links.counters, **replica.counters},
            stale=self.stale,
        )

    def soft_state(self) -> SoftState:
        """Return the member's role and term, at a fraction of the cost of `status`."""
        replica = self._replica
        return SoftState(
            self._settings.node_id,
            replica.role,
            replica.raftCurrentTerm,
            replica.identity.cluster_id,
            replica.members.voters,
        )

    @property
    def cluster_version(self) -> int:
        """The newest data version that a payload may use. It only rises."""
        return self._replica.identity.version

    @property
    def stale(self) -> str:
        """Why reads here may be stale (a hang, a full disk, or no known leader), or an empty string."""
        return self.hang or self._replica.full or ("" if self._replica.leader_id else "no leader is known")

    @property
    def hang(self) -> str:
        """A message if the member's thread has been blocked for a whole command timeout, or an empty string.

        A blocked thread can neither notice that it has lost its role nor time out its requests.
        """
        overdue_s = core.monotonicTime() - self._turn_due_s
        if overdue_s <= self._settings.command_timeout_s:
            return ""
        return f"the member has been blocked for {overdue_s:.0f} s, probably by its disk"

    def _ask(
        self, work: Callable[[PendingRequest], None], callback: Answer, *, is_read: bool = False
    ) -> None:
        """Queue `work` for the member's thread. `callback` gets its outcome within the command timeout."""
        waiting = PendingRequest(
            callback, core.monotonicTime() + self._settings.command_timeout_s, is_read=is_read
        )
        with self._lock:
            refusal = self.hang if self._is_running else "the member is not running"
            if not refusal and len(self._work) + len(self._pending) >= self._settings.max_waiting:
                refusal = f"{self._settings.max_waiting} callers are already waiting"
            if not refusal:
                self._work.append((work, waiting))
                is_first, self._is_woken = not self._is_woken, True
        if refusal:
            waiting.settle(NotApplied(refusal))
        elif is_first:
            self._links.wake()

    # ---- the member's thread

    def _run(self) -> None:
        failure: BaseException | None = None
        try:
            while self._is_running:
                pause_s = self._pause_s()
                self._turn_due_s = core.monotonicTime() + pause_s
                self._links.poll(pause_s)
                self._turn_due_s = core.monotonicTime()  # a poll that was woken early ends before it is due
                self._take_work()
                self._replica.step()
                self._expire(core.monotonicTime())
        except BaseException as error:
            failure = error
            log.critical("member_stopped", extra={"node": self._settings.node_id}, exc_info=True)
        finally:
            self._end(failure)

    def _pause_s(self) -> float:
        due = self._replica.next_wakeup()
        while self._pending and self._pending[0].is_settled:
            self._pending.popleft()
        if self._pending:
            due = min(due, self._pending[0].deadline)
        return 0.0 if self._work else max(0.0, due - core.monotonicTime())

    def _take_work(self) -> None:
        with self._lock:
            self._is_woken = False
            taken, self._work = self._work, deque()
            self._pending.extend(waiting for _, waiting in taken)
        for work, waiting in taken:
            work(waiting)

    def _expire(self, now: float) -> None:
        """Time out overdue requests. All have the same timeout, so the queue is in deadline order."""
        while self._pending and (self._pending[0].is_settled or self._pending[0].deadline <= now):
            self._pending.popleft().give_up("no answer within the time limit")

    def _end(self, failure: BaseException | None) -> None:
        with self._lock:
            self._is_running = False
            never_taken = [waiting for _, waiting in self._work]
            self._work.clear()
        for waiting in never_taken:
            waiting.settle(NotApplied("the member stopped"))
        while self._pending:
            self._pending.popleft().give_up("the member stopped")
        try:
            self._close()
        except OSError as error:  # a network file system reports a failed write again on close
            failure = failure or error
        self._on_stopped(failure)

    def _close(self) -> None:
        if self._snapshot_executor is not None:
            self._snapshot_executor.shutdown(wait=True)
        if hasattr(self, "_links"):
            self._links.close()
        if hasattr(self, "_replica"):
            self._replica.journal.close()
        self._disk.close()

    def _run_in_background(self, work: Callable[[], int]) -> Future[int]:
        assert self._snapshot_executor is not None, "the thread for snapshots lives as long as the replica"
        done = self._snapshot_executor.submit(work)
        done.add_done_callback(lambda _: self._links.wake())
        return done

    def _make_links(self) -> PeerLinks:
        settings = self._settings
        silence_s = max(MIN_SILENCE_S, settings.election_timeout_s)
        return PeerLinks(
            node_id=settings.node_id,
            secret=settings.secret,
            bind=settings.bind,
            peers=(),  # the replica adds its peers with `meet`
            ping_s=silence_s / 4,
            silence_s=silence_s,
            listed=settings.peers,
            clock=core.monotonicTime,
        )
