"""Three real nodes and a private PostgreSQL, with processes killed, paused, stopped and wiped."""

import os
import shutil
import signal
import subprocess
import sys
import threading
import uuid
from collections.abc import Callable, Generator, Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field

import psycopg
import pytest
import urllib3

from coordination.errors import CoordinationError
from coordination.log.client import NodeClient
from coordination.machine import commands
from coordination.machine.codec import decode_snapshot
from coordination.machine.commands import TaskSpec
from coordination.machine.outcomes import Accepted, ClaimAnswer, SessionAnswer
from gaia_site.embedded.servers import Servers, servers_in
from tests.api.live import gauge
from tests.cluster import ROOT, Cluster
from tests.folders import server_folder
from tests.polling import eventually

pytestmark = pytest.mark.timeout(240)


@contextmanager
def migrated_servers() -> Generator[Servers]:
    """Run a private, migrated PostgreSQL that tests may stop."""
    with server_folder("gaia-f-") as folder:
        found = servers_in(folder, overrides={"max_connections": "60"})
        found.start()
        environment = {**os.environ, "DATABASE_URL": found.postgres.url}
        subprocess.run(
            [
                sys.executable,
                str(ROOT / "manage.py"),
                "migrate",
                "coordination",
                "--skip-checks",
                "--verbosity",
                "0",
            ],
            env=environment,
            cwd=ROOT,
            check=True,
            timeout=120,
        )
        yield found
        found.stop()


@pytest.fixture(scope="module")
def servers() -> Iterator[Servers]:
    with migrated_servers() as started:
        yield started


@pytest.fixture(scope="module")
def cluster(servers: Servers) -> Iterator[Cluster]:
    """Three nodes that project into the private PostgreSQL. Each test must leave all of them running."""
    nodes = Cluster(3, database_url=servers.postgres.url)
    try:
        yield nodes.start()
    finally:
        nodes.close()


def query(servers: Servers, statement: str, *values: object) -> list[tuple]:
    with psycopg.connect(servers.postgres.url, autocommit=True) as connection:
        cursor = connection.execute(statement, values)
        return cursor.fetchall() if cursor.description else []


def insert_rows(servers: Servers, count: int, task_type: str) -> list[str]:
    """Insert task rows as the service stores them before it submits them to the state machine."""
    task_ids = [str(uuid.uuid4()) for _ in range(count)]
    query(
        servers,
        "INSERT INTO coordination_distributedtask (id, idempotency_key, body_digest, task_type, task_data,"
        " required_capabilities) SELECT id::uuid, id, '', %s, '{}', '[]' FROM unnest(%s::text[]) AS v (id)",
        task_type,
        task_ids,
    )
    return task_ids


@dataclass
class Worker:
    """A session that enqueues, claims and completes tasks in turn, and records the acknowledged completions.

    Its tasks have a unique type. The feeder may enqueue them first, so a claim may get any of them.
    """

    client: NodeClient
    name: str
    task_ids: list[str]
    completed: dict[str, int] = field(default_factory=dict)
    failures: list[BaseException] = field(default_factory=list)
    _thread: threading.Thread | None = None

    def start(self) -> Worker:
        self._thread = threading.Thread(target=self._run)
        self._thread.start()
        return self

    def join(self) -> Worker:
        assert self._thread is not None
        self._thread.join(120)
        assert not self._thread.is_alive()
        if self.failures:
            raise self.failures[0]
        return self

    def _run(self) -> None:
        try:
            lease = self._register()
            for task_id in self.task_ids:
                self._work_on(task_id, lease)
        except BaseException as failure:  # noqa: BLE001  handed to the test
            self.failures.append(failure)

    def ask(self, command: commands.AnyCommand) -> Accepted:
        """Return the command's accepted outcome, retrying with the same request id until a node responds."""

        def answered() -> Accepted | None:
            try:
                (outcome,) = self.client.submit([command])
            except CoordinationError:
                return None
            assert isinstance(outcome, Accepted), outcome
            return outcome

        return eventually(answered, f"an answer to {type(command).__name__}", 60.0, pause_s=0.05)

    def _register(self) -> int:
        answer = self.ask(
            commands.SessionRegister(
                request_id=os.urandom(16), session_id=str(uuid.uuid4()), session_name=self.name
            )
        ).value
        assert isinstance(answer, SessionAnswer)
        return answer.lease_token

    def _work_on(self, task_id: str, lease: int) -> None:
        spec = TaskSpec(task_type=self.name)
        self.ask(commands.TaskEnqueue(request_id=os.urandom(16), task_id=task_id, spec=spec))
        claimed = self.ask(
            commands.TaskClaim(
                request_id=os.urandom(16),
                session_name=self.name,
                lease_token=lease,
                task_types=(self.name,),
            )
        ).value
        assert isinstance(claimed, ClaimAnswer)
        assert len(claimed.grants) == 1, claimed.reason
        grant = claimed.grants[0]
        assert grant.task_id not in self.completed
        self.ask(
            commands.TaskComplete(
                request_id=os.urandom(16), task_id=grant.task_id, claim_token=grant.claim_token
            )
        )
        self.completed[grant.task_id] = grant.claim_token


def wait_until_projected(servers: Servers, client: NodeClient) -> int:
    """Wait until every acknowledged write is projected, and return the watermark."""
    revision = client.read_index()

    def shown() -> int:
        found = query(servers, "SELECT revision FROM coordination_projectionstate")
        return found and found[0][0] >= revision and found[0][0]

    return eventually(shown, f"revision {revision} in the rows", 40.0, pause_s=0.05)


def check_rows(servers: Servers, workers: list[Worker]) -> None:
    """Assert that every acknowledged completion was projected exactly once."""
    expected = {task_id: token for worker in workers for task_id, token in worker.completed.items()}
    task_ids = list(expected)
    rows = query(
        servers,
        "SELECT id::text, status, claim_token FROM coordination_distributedtask WHERE id::text = ANY(%s)",
        task_ids,
    )
    assert {task_id: token for task_id, status, token in rows if status == "completed"} == expected
    attempts = query(
        servers,
        "SELECT task_id::text, count(*), count(*) FILTER (WHERE outcome = 'completed')"
        " FROM coordination_taskattempt WHERE task_id::text = ANY(%s) GROUP BY 1",
        task_ids,
    )
    assert sorted(attempts) == sorted((task_id, 1, 1) for task_id in task_ids)
    history = query(
        servers,
        "SELECT kind, count(*), count(DISTINCT subject) FROM coordination_coordinationevent"
        " WHERE subject = ANY(%s) GROUP BY 1 ORDER BY 1",
        task_ids,
    )
    count = len(task_ids)
    assert history == [(kind, count, count) for kind in ("task_claimed", "task_completed", "task_enqueued")]


def worker_on(cluster: Cluster, servers: Servers, tasks: int) -> Worker:
    """Return an unstarted worker, after inserting the rows of its tasks."""
    name = f"worker-{uuid.uuid4().hex[:8]}"
    return Worker(cluster.client(), name, insert_rows(servers, tasks, name))


def all_completed(workers: list[Worker]) -> int:
    """Return the number of acknowledged completions so far. Re-raises any exception that stopped a worker."""
    for worker in workers:
        if worker.failures:
            raise worker.failures[0]
    return sum(len(worker.completed) for worker in workers)


def run_workers_through(fault: Callable[[], object], cluster: Cluster, servers: Servers) -> list[Worker]:
    """Run three workers through `fault` and a fourth after it, and return them once they have finished."""
    *early, late = (worker_on(cluster, servers, tasks) for tasks in (25, 25, 25, 10))
    for worker in early:
        worker.start()
    eventually(lambda: all_completed(early) > 10, "traffic", 60)
    fault()
    return [worker.join() for worker in (late.start(), *early)]


def test_no_acknowledged_write_is_lost_or_doubled_when_the_leader_dies_or_hangs(servers, cluster):
    gaps_before = query(servers, GAPS)
    killed = cluster.leader()
    workers = run_workers_through(killed.kill, cluster, servers)
    killed.start()
    cluster.wait_until_ready()
    paused = cluster.leader()
    workers += run_workers_through(lambda: paused.signal(signal.SIGSTOP), cluster, servers)
    paused.signal(signal.SIGCONT)
    cluster.wait_until_ready()

    wait_until_projected(servers, cluster.client())
    check_rows(servers, workers)
    assert query(servers, GAPS) == gaps_before, "every event was projected by somebody"
    states = eventually(lambda: same_states(cluster), "equal states", 20, pause_s=0.2)
    assert len(states) == 1


GAPS = (
    "SELECT data FROM coordination_coordinationevent WHERE kind = 'projection_reconciled' ORDER BY raft_index"
)


def tasks_of(cluster: Cluster) -> set[str]:
    """Return the ids of the live tasks, according to whichever node responds."""
    return {task.task_id for task in decode_snapshot(cluster.client().state()).tasks}


def same_states(cluster: Cluster) -> set[bytes] | None:
    """Return the set of the nodes' states if they are all equal, else None."""
    try:
        states = {cluster.client(node).state() for node in cluster.nodes}
    except CoordinationError:
        return None
    return states if len(states) == 1 else None


def test_claims_continue_through_a_postgresql_outage_and_are_projected_once(servers, cluster):
    def is_projection_failing() -> bool:
        return any(gauge(url, 'gaia_node_duty_failing{duty="project"}') for url in cluster.urls)

    before = worker_on(cluster, servers, 5).start().join()
    during = worker_on(cluster, servers, 30)
    wait_until_projected(servers, cluster.client())

    servers.stop()
    during.start().join()
    eventually(is_projection_failing, "the gauge to show the outage")
    servers.start()

    wait_until_projected(servers, cluster.client())
    eventually(lambda: not is_projection_failing(), "the gauge to clear")
    check_rows(servers, [before, during])
    (left,) = insert_rows(servers, 1, "left")
    eventually(lambda: left in tasks_of(cluster), what="the feeder, whose connection was cut too")


def test_second_cluster_on_the_same_database_does_not_take_over_the_projection(servers, cluster):
    """This happens when CLUSTER_ENABLED is forgotten. A takeover would hand out tasks that are being worked on."""
    wait_until_projected(servers, cluster.client())
    stray = Cluster(1, database_url=servers.postgres.url)
    (node,) = stray.nodes
    try:
        node.start()
        eventually(lambda: "another cluster has written" in node.log, "its refusal", 60.0)
        worker = worker_on(cluster, servers, 3).start().join()
        wait_until_projected(servers, cluster.client())

        check_rows(servers, [worker])
        assert stray.client().status()["revision"] == 0
    finally:
        stray.close()


LAPSE = "UPDATE coordination_projectionstate SET updated_at = now() - interval '10 s'"
"""Saves waiting for a stopped cluster's reservation of the database to lapse."""


def lock_token(cluster: Cluster, key: str) -> int | None:
    """Acquire the lock `key` and return its token, or None if the cluster does not accept the command."""
    with suppress(CoordinationError):
        acquire = commands.LockAcquire(lock_key=key, owner_id="owner", ttl_ms=60_000)
        return cluster.client().submit([acquire])[0].value.fencing_token
    return None


def take_over(cluster: Cluster) -> str:
    """Run `cluster take-over`, and return its error output."""
    return subprocess.run(
        [sys.executable, str(ROOT / "manage.py"), "cluster", "take-over"],
        env=cluster.nodes[0].environment | {"CLUSTER_NODE_URLS": ",".join(cluster.urls)},
        capture_output=True,
        text=True,
        check=False,
        timeout=60,
    ).stderr


def test_replaced_cluster_grants_nothing_until_it_has_its_database_back(servers, cluster):
    eventually(lambda: lock_token(cluster, "kept"), "a lock, which keeps the logical clock running")
    wait_until_projected(servers, cluster.client())
    assert "no other cluster" in take_over(cluster)
    for node in cluster.nodes:
        node.stop()
    query(servers, LAPSE)
    with closing(Cluster(1, database_url=servers.postgres.url)) as replacement:
        replacement.start()
        token = eventually(lambda: lock_token(replacement, "deploy"), "the replacement's lock", 30)

        cluster.start()

        assert lock_token(cluster, "deploy") is None
        clock_ms = cluster.client().status()["clock_ms"]
        with pytest.raises(CoordinationError):
            cluster.client().read_index(deadline_s=1)
        for node in cluster.nodes:
            readiness = urllib3.request("GET", f"{node.url}/readyz", timeout=10)
            assert (readiness.status, readiness.json()["status"]) == (503, "missing")
            assert gauge(node.url, "gaia_node_ready") == 0
        assert "stop it" in take_over(cluster)
    assert cluster.client().status()["clock_ms"] == clock_ms, "nothing expires while it cannot be renewed"
    query(servers, LAPSE)
    with psycopg.connect(servers.postgres.url) as hung_leader:
        hung_leader.execute("SELECT FROM coordination_projectionstate FOR UPDATE")
        assert "hung" in take_over(cluster)

    assert not take_over(cluster)

    assert eventually(lambda: lock_token(cluster, "deploy"), "the first cluster's lock", 60) > token


def test_wiped_cluster_issues_higher_tokens_and_requeues_pending_tasks(servers, cluster):
    worker = worker_on(cluster, servers, 5).start().join()
    (left,) = insert_rows(servers, 1, "left")
    wait_until_projected(servers, cluster.client())
    highest = max(worker.completed.values())
    eventually(
        lambda: left in tasks_of(cluster),
        what="the feeder",
    )

    for node in cluster.nodes:
        node.stop()
        shutil.rmtree(cluster.folder / node.node_id)
    for node in cluster.nodes:
        node.start()
    cluster.wait_until_ready()

    after = worker_on(cluster, servers, 3).start().join()
    wait_until_projected(servers, cluster.client())
    assert min(after.completed.values()) > highest + 100_000
    check_rows(servers, [after])
    completed = query(
        servers,
        "SELECT count(*) FROM coordination_distributedtask WHERE status = 'completed' AND id::text = ANY(%s)",
        list(worker.completed),
    )
    assert completed == [(5,)]
    eventually(
        lambda: left in tasks_of(cluster),
        what="the task that was left comes back to the queue",
    )


def test_node_exits_0_on_a_graceful_stop_and_rejoins(cluster):
    follower = next(node for node in cluster.nodes if node is not cluster.leader())

    assert follower.stop() == 0
    follower.start()
    cluster.wait_until_ready()


def test_leadership_can_be_transferred_to_a_follower(cluster):
    leader = cluster.leader()
    other = next(node for node in cluster.nodes if node is not leader)

    cluster.client().transfer(other.node_id)

    eventually(lambda: cluster.leader() is other, what="the new leader")
