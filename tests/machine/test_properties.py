"""Property tests: the state machine's invariants hold after every step of a random command sequence."""

import hashlib
from itertools import islice, pairwise

import msgspec
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from coordination.machine import codec, commands, events
from coordination.machine.capture import Capture
from coordination.machine.commands import AnyCommand, Batch, HeldTask, TaskProgress, TaskSpec
from coordination.machine.kinds import DependencyPolicy, Health, RejectionCode, SessionStatus, TaskStatus
from coordination.machine.machine import Applied, Machine
from coordination.machine.outcomes import Accepted, Outcome, Rejected
from coordination.machine.policy import Policy
from tests.machine.invariants import check_invariants
from tests.machine.rows import Rows, project, rows_of

SMALL = Policy(
    max_sessions=3,
    max_tasks=8,
    max_locks=3,
    max_waiters_per_lock=2,
    max_affinities=2,
    max_directives=2,
    max_expiries_per_tick=3,
    event_ring=50,
    claim_ttl_ms=20_000,
    max_elapsed_ms=40_000,
)
names = st.sampled_from(["ann", "ben", "cay", "dan"])
task_ids = st.sampled_from([f"t{n}" for n in range(12)])
picks = st.integers(0, 11)  # selects one of the claimed tasks
lessons = st.sampled_from(["", "L1", "L2", "L3"])
lock_keys = st.sampled_from(["k1", "k2", "k3", "k4"])
past = st.sampled_from([0] * 7 + [1, 2])  # how many grants ago a token was current; 0 is the current one


class Histories(RuleBasedStateMachine):
    """A machine, a replica that is sometimes restored from a snapshot, and a projection of the events."""

    @initialize(remembered_finals=st.sampled_from([0, 1, 100_000]))
    def begin(self, remembered_finals: int = SMALL.remembered_finals) -> None:
        policy = msgspec.structs.replace(SMALL, remembered_finals=remembered_finals)
        self.machine, self.replica = Machine(policy), Machine(policy)
        self.rows: Rows = {}
        self.term = 1
        self.requests = 0
        self.tokens: dict[tuple[str, str], list[int]] = {}  # all tokens granted, per session, task and lock
        self.completed: set[str] = set()
        self.renewed: dict[str, int] = {}
        self.submitted: list[tuple[AnyCommand, Outcome]] = []
        self.captured: list[tuple[Capture, list[bytes], bytes]] = []
        for name in ("ann", "ben"):
            self.register(name, 2, "L1", pushes=name == "ben", ago=0, lease_ms=0)
        for number in range(4):
            after = ["t0"] if number == 3 else []
            self.enqueue(f"t{number}", 0, "L1", after, 2, 0, DependencyPolicy.FAIL, "", 0)

    def submit(self, command: AnyCommand) -> Outcome:
        payload = codec.encode_batch(Batch(stamp_ms=1_700_000_000_000 + self.requests, commands=[command]))
        before = self.machine.state.revision
        applied = self.machine.apply(payload)
        assert self.replica.apply(payload) == applied, "every member answers the same"
        self._check_and_project(before, applied)
        self.submitted.append((command, applied.outcomes[0]))
        return applied.outcomes[0]

    def _check_and_project(self, before: int, applied: Applied) -> None:
        assert applied.first_revision == before + 1
        revisions = [(one.revision, one.sequence) for one in applied.events]
        assert all(later == (r, s + 1) or later == (r + 1, 0) for (r, s), later in pairwise(revisions))
        assert {r for r, _ in revisions} == set(range(before + 1, applied.last_revision + 1))
        for recorded in applied.events:
            project(self.rows, recorded)
            self._check_time(recorded)
            self._note_token(recorded.event)
        if self.machine.state.forgotten_revision:
            self._forget()

    def _forget(self) -> None:
        """Drop the finished tasks that the machine has forgotten, because it treats their ids as new."""
        for key in [("task", task_id) for kind, task_id in self.rows if kind == "task"]:
            if TaskStatus(self.rows[key]["status"]).is_final and key[1] not in self.machine.state.finals:
                del self.rows[key]
                self.completed.discard(key[1])

    def _note_token(self, event: events.AnyEvent) -> None:
        match event:
            case events.SessionRegistered():
                self._check_token_grows(
                    ("session", event.session_name), event.lease_token, resumed=event.how == "resumed"
                )
            case events.TaskClaimed():
                assert event.task_id not in self.completed, "a completed task never runs again"
                self._check_token_grows(("task", event.task_id), event.claim_token)
            case events.LockAcquired():
                self._check_token_grows(("lock", event.lock_key), event.fencing_token)
            case events.TaskCompleted():
                self.completed.add(event.task_id)
            case events.TaskDeleted():
                self.completed.discard(event.task_id)

    def _check_token_grows(self, key: tuple[str, str], token: int, *, resumed: bool = False) -> None:
        granted = self.tokens.setdefault(key, [])
        if resumed:
            assert token == granted[-1]
            return
        assert not granted or token > granted[-1], f"{key} was granted {token} after {granted[-1]}"
        granted.append(token)

    def _check_time(self, recorded: events.Recorded) -> None:
        """Check that no lease or lock expires earlier than promised."""
        match recorded.event:
            case events.SessionRegistered() | events.SessionRenewed() as event:
                lease_ms = self.rows["session", event.session_name]["lease_ms"] or SMALL.lease_ms
                self.renewed[f"session {event.session_name}"] = recorded.clock_ms + lease_ms
            case events.LockAcquired() | events.LockRenewed() as event:
                self.renewed[f"lock {event.lock_key}"] = recorded.clock_ms + event.ttl_ms
            case events.TermStarted() as event:
                self.renewed = {key: until + event.extended_ms for key, until in self.renewed.items()}
            case events.SessionExpired() as event:
                assert recorded.clock_ms >= self.renewed[f"session {event.session_name}"]
            case events.LockExpired() as event:
                assert recorded.clock_ms >= self.renewed[f"lock {event.lock_key}"]

    def token(self, kind: str, key: str, ago: int) -> int:
        granted = self.tokens.get((kind, key), [])
        return granted[-1 - ago] if ago < len(granted) else 0

    def granted_task(self, pick: int) -> str:
        """Return the id of a claimed task if there is one, otherwise any task id."""
        claimed = sorted(task.task_id for task in self.machine.state.tasks.values() if task.claim)
        return claimed[pick % len(claimed)] if claimed else f"t{pick}"

    def owner_of(self, key: str, owner: str, ago: int) -> str:
        """Return the lock's actual holder if the current token is to be used, otherwise `owner`."""
        lock = self.machine.state.locks.get(key)
        return owner if ago or lock is None else lock.owner_id

    def new_request_id(self) -> bytes:
        self.requests += 1
        return hashlib.blake2b(str(self.requests).encode(), digest_size=16).digest()

    # Sessions

    @rule(
        name=names,
        most=st.integers(1, 3),
        lesson=lessons,
        pushes=st.booleans(),
        ago=past,
        lease_ms=st.sampled_from([0, 0, 1, 9_000, 90_000]),
    )
    def register(self, name, most, lesson, pushes, ago, lease_ms):
        self.submit(
            commands.SessionRegister(
                request_id=self.new_request_id(),
                session_id=f"id-{name}",
                session_name=name,
                max_concurrent_tasks=most,
                lesson_id=lesson,
                accepts_push=pushes,
                lease_token=self.token("session", name, ago),
                lease_ms=lease_ms,
            )
        )

    @rule(
        name=names,
        ago=past,
        tasks=st.lists(task_ids, max_size=3, unique=True),
        status=st.sampled_from([None, *SessionStatus]),
    )
    def heartbeat(self, name, ago, tasks, status):
        progress = tuple(
            TaskProgress(task_id=task_id, claim_token=self.token("task", task_id, 0), percent=50)
            for task_id in tasks
        )
        lease = self.token("session", name, ago)
        before = self.machine.state.session_named(name)
        status_before = before.status if before else None
        outcome = self.submit(
            commands.SessionHeartbeat(session_name=name, lease_token=lease, progress=progress, status=status)
        )
        if isinstance(outcome, Accepted) and status not in (SessionStatus.PAUSED, SessionStatus.DRAINING):
            assert outcome.value.status == status_before, "a heartbeat leaves the status alone"

    @rule(
        name=names,
        most=st.none() | st.integers(0, 3),
        lesson=st.none() | lessons,
        health=st.none() | st.sampled_from(Health),
    )
    def update_session(self, name, most, lesson, health):
        self.submit(
            commands.SessionUpdate(
                session_name=name, max_concurrent_tasks=most, lesson_id=lesson, health=health
            )
        )

    @rule(name=names, to=st.sampled_from([SessionStatus.PAUSED, SessionStatus.DRAINING, SessionStatus.IDLE]))
    def transition(self, name, to):
        self.submit(commands.SessionTransition(session_name=name, to=to))

    @rule(name=names)
    def fail_session(self, name):
        self.submit(commands.SessionFailure(session_name=name, reason="test"))

    @rule(name=names, ago=past)
    def deregister(self, name, ago):
        self.submit(
            commands.SessionDeregister(session_name=name, lease_token=self.token("session", name, ago))
        )

    # Tasks

    @rule(
        task_id=task_ids,
        priority=st.integers(-2, 2),
        lesson=lessons,
        after=st.lists(task_ids, max_size=2, unique=True),
        most=st.integers(0, 2),
        delay_ms=st.sampled_from([0, 0, 5_000]),
        policy=st.sampled_from(DependencyPolicy),
        only=st.sampled_from(["", "", "ann"]),
        timeout_ms=st.sampled_from([0, 0, 25_000]),
    )
    def enqueue(self, task_id, priority, lesson, after, most, delay_ms, policy, only, timeout_ms):
        spec = TaskSpec(
            task_type="work",
            priority=priority,
            lesson_id=lesson,
            target_session=only,
            max_retries=most,
            timeout_ms=timeout_ms,
            on_dependency_failure=policy,
        )
        self.submit(
            commands.TaskEnqueue(
                request_id=self.new_request_id(),
                task_id=task_id,
                spec=spec,
                depends_on=tuple(after),
                delay_ms=delay_ms,
            )
        )

    @rule(name=names, ago=past, most=st.integers(1, 4))
    def claim(self, name, ago, most):
        outcome = self.submit(
            commands.TaskClaim(
                request_id=self.new_request_id(),
                session_name=name,
                lease_token=self.token("session", name, ago),
                max_tasks=most,
            )
        )
        if ago and self.token("session", name, ago):
            assert isinstance(outcome, Rejected), "a stale lease token claims nothing"

    @rule()
    def heartbeat_and_claim_with_all(self):
        for session in list(self.machine.state.sessions.values()):
            self.heartbeat(session.session_name, 0, [], None)
            self.claim(session.session_name, 0, 1)

    @rule(task_id=task_ids, name=st.just("") | names)
    def assign(self, task_id, name):
        self.submit(commands.TaskAssign(task_id=task_id, session_name=name))

    @rule(pick=picks, ago=past)
    def start(self, pick, ago):
        task_id = self.granted_task(pick)
        self._with_token(
            commands.TaskStart(task_id=task_id, claim_token=self.token("task", task_id, ago)), ago
        )

    @rule(pick=picks, ago=past, percent=st.integers(-1, 100))
    def renew(self, pick, ago, percent):
        task_id = self.granted_task(pick)
        token = self.token("task", task_id, ago)
        self._with_token(commands.TaskRenew(task_id=task_id, claim_token=token, percent=percent), ago)

    @rule(pick=picks, ago=past)
    def complete(self, pick, ago):
        task_id = self.granted_task(pick)
        token = self.token("task", task_id, ago)
        self._with_token(
            commands.TaskComplete(request_id=self.new_request_id(), task_id=task_id, claim_token=token), ago
        )

    @rule(held=st.lists(st.tuples(picks, past), min_size=1, max_size=5))
    def complete_many(self, held):
        """A batch completion must equal completing the tasks one by one, except for the revisions."""
        tasks = [(self.granted_task(pick), ago) for pick, ago in held]
        tasks = [(task_id, self.token("task", task_id, ago)) for task_id, ago in tasks]
        alone = Machine()
        alone.restore(self.machine.snapshot())
        stamp_ms = 1_700_000_000_000 + self.requests
        singles = [commands.TaskComplete(task_id=task_id, claim_token=token) for task_id, token in tasks]
        expected = alone.apply(codec.encode_batch(Batch(stamp_ms=stamp_ms, commands=singles))).outcomes

        answer = self.submit(
            commands.TasksComplete(
                request_id=self.new_request_id(),
                tasks=tuple(HeldTask(task_id=task_id, claim_token=token) for task_id, token in tasks),
            )
        ).value

        assert rows_of(self.machine.state) == rows_of(alone.state)
        refused = {one.place: (one.code, one.detail) for one in answer.refused}
        for place, (outcome, retry_count) in enumerate(zip(expected, answer.retry_counts, strict=True)):
            if isinstance(outcome, Rejected):
                assert refused[place] == (outcome.code, outcome.detail)
            else:
                assert place not in refused
                assert retry_count == outcome.value.retry_count

    @rule(pick=picks, ago=past, retryable=st.booleans())
    def fail(self, pick, ago, retryable):
        task_id = self.granted_task(pick)
        token = self.token("task", task_id, ago)
        self._with_token(
            commands.TaskFail(
                request_id=self.new_request_id(),
                task_id=task_id,
                claim_token=token,
                error="no",
                retryable=retryable,
            ),
            ago,
        )

    def _with_token(self, command: AnyCommand, ago: int) -> None:
        before = self.machine.state.revision
        outcome = self.submit(command)
        if ago:
            assert isinstance(outcome, Rejected)
            assert self.machine.state.revision == before, "a stale token changes nothing"

    @rule(task_id=task_ids)
    def cancel(self, task_id):
        self.submit(commands.TaskCancel(task_id=task_id, reason="test"))

    @rule(task_id=task_ids, lesson=lessons, after=st.lists(task_ids, max_size=2, unique=True))
    def retry(self, task_id, lesson, after):
        if task_id not in self.machine.state.finals:
            return
        spec = TaskSpec(task_type="work", lesson_id=self.machine.state.finals[task_id].lesson_id)
        self.submit(commands.TaskRetry(task_id=task_id, spec=spec, depends_on=tuple(after)))

    @rule(task_id=task_ids, priority=st.integers(-2, 2), delay_ms=st.sampled_from([None, 0, 3_000]))
    def update_task(self, task_id, priority, delay_ms):
        self.submit(commands.TaskUpdate(task_id=task_id, priority=priority, delay_ms=delay_ms))

    @rule(task_id=task_ids)
    def delete(self, task_id):
        self.submit(commands.TaskDelete(task_id=task_id))

    # Lessons, affinities, locks

    @rule(lesson=lessons, archived=st.booleans())
    def archive(self, lesson, archived):
        self.submit(commands.LessonArchive(lesson_id=lesson, archived=archived))

    @rule(lesson=st.sampled_from(["L3"]))
    def delete_lesson(self, lesson):
        self.submit(commands.LessonDelete(lesson_id=lesson))

    @rule(name=names, lesson=lessons | st.just(""), score=st.integers(-1, 1001), makes_room=st.booleans())
    def set_affinity(self, name, lesson, score, makes_room):
        self.submit(
            commands.AffinitySet(
                affinity_id="", session_name=name, lesson_id=lesson, score_milli=score, makes_room=makes_room
            )
        )

    @rule(name=names, lesson=lessons | st.just(""), score=st.none() | st.integers(-1, 1001))
    def update_affinity(self, name, lesson, score):
        self.submit(commands.AffinityUpdate(session_name=name, lesson_id=lesson, score_milli=score))

    @rule(name=names, lesson=lessons | st.just(""))
    def delete_affinity(self, name, lesson):
        self.submit(commands.AffinityDelete(session_name=name, lesson_id=lesson))

    @rule(
        key=lock_keys,
        owner=names,
        ttl_ms=st.sampled_from([0, 1, 5_000, 60_000]),
        wait_ms=st.sampled_from([0, 4_000, 60_000]),
    )
    def acquire(self, key, owner, ttl_ms, wait_ms):
        self.submit(
            commands.LockAcquire(
                request_id=self.new_request_id(), lock_key=key, owner_id=owner, ttl_ms=ttl_ms, wait_ms=wait_ms
            )
        )

    @rule(key=lock_keys, ago=past, owner=names)
    def renew_lock(self, key, ago, owner):
        owner = self.owner_of(key, owner, ago)
        self.submit(
            commands.LockRenew(lock_key=key, owner_id=owner, fencing_token=self.token("lock", key, ago))
        )

    @rule(key=lock_keys, ago=past, owner=names, force=st.booleans())
    def release(self, key, ago, owner, force):
        token = self.token("lock", key, ago)
        owner = self.owner_of(key, owner, ago)
        self.submit(
            commands.LockRelease(
                lock_key=key, owner_id=owner, fencing_token=token, force=force, reason="test"
            )
        )

    @rule(key=lock_keys, owner=names)
    def stop_waiting(self, key, owner):
        self.submit(commands.LockWaitCancel(lock_key=key, owner_id=owner))

    # Time, repetition, replacement

    @rule(
        elapsed_ms=st.sampled_from([0, 250, 250, 6_000, 16_000, 35_000]),
        new_term=st.sampled_from([False] * 9 + [True]),
    )
    def tick(self, elapsed_ms, new_term):
        self.term += new_term
        outcome = self.submit(commands.Tick(elapsed_ms=elapsed_ms, term=self.term))
        clock_ms = self.machine.state.clock_ms
        if not outcome.value.more:
            online = [session for session in self.machine.state.sessions.values() if session.is_online]
            assert all(session.lease_expires_ms > clock_ms for session in online), (
                "over at the first tick after"
            )
            assert all(lock.expires_ms > clock_ms for lock in self.machine.state.locks.values())
            due = [task.next_due_ms() for task in self.machine.state.tasks.values()]
            assert all(at is None or at > clock_ms for at in due)

    @rule(back=st.integers(1, 10))
    def repeat(self, back):
        """A repeated request must return its first result and never be applied twice."""
        if back > len(self.submitted):
            return
        command, first = self.submitted[-back]
        if not command.request_id or getattr(first, "code", None) is RejectionCode.OVERLOADED:
            return
        before = self.machine.snapshot()
        outcome = self.submit(command)
        self.submitted.pop()
        if isinstance(first, Accepted) and getattr(first.value, "state", "") == "queued":
            assert outcome.value.state in ("queued", "held", "expired")
        else:
            assert outcome == first
        after = self.machine.state.revision
        assert codec.decode_snapshot(before).revision == after

    @rule()
    def replace_the_replica(self):
        snapshot = self.machine.snapshot()
        self.replica = Machine()
        self.replica.restore(snapshot)

    @rule()
    def begin_a_snapshot_in_pieces(self):
        if len(self.captured) < 2:
            self.captured.append((self.machine.capture(), [], self.machine.snapshot()))

    @rule(pieces=st.integers(1, 12))
    def take_pieces_of_a_snapshot(self, pieces):
        for capture, taken, _ in self.captured:
            taken.extend(islice(capture, pieces))

    @rule()
    def end_a_snapshot_in_pieces(self):
        """A snapshot must describe the moment at which it began, whatever was applied since."""
        for capture, taken, whole in self.captured:
            assert b"".join([*taken, *capture]) == whole
        self.captured.clear()
        assert not self.machine.state.captures

    @invariant()
    def everything_holds(self):
        check_invariants(self.machine.state)

    @invariant()
    def every_member_holds_the_same_bytes(self):
        assert self.replica.snapshot() == self.machine.snapshot()

    @invariant()
    def projected_events_are_the_rows_of_the_state(self):
        assert self.rows == rows_of(self.machine.state)

    @invariant()
    def no_task_is_lost(self):
        state = self.machine.state
        for (kind, task_id), row in self.rows.items():
            if kind == "task":
                live = row["status"] in (TaskStatus.PENDING, TaskStatus.ASSIGNED, TaskStatus.IN_PROGRESS)
                assert (task_id in state.tasks) == live
                assert (task_id in state.finals) != live


TestHistories = Histories.TestCase
TestHistories.settings = settings(
    max_examples=30, stateful_step_count=50, suppress_health_check=list(HealthCheck)
)
