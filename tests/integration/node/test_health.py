"""Tests that readiness and liveness reflect a node's progress, and that all health probes agree."""

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Final

import grpc
import httpx
import pytest
from grpc_health.v1 import health_pb2

from rocinante.pb.etcd import rpc_pb2
from rocinante.raft.types import MessageType, RaftRole
from rocinante.server.api.rest.health import _run_node_checks
from rocinante.server.api.rest.server import RestServer
from rocinante.server.interfaces import NodeStatus
from rocinante.server.monitoring.health_reports import decode_report
from rocinante.server.node.health import MonitoredActivity, ProgressPrerequisite, StallDetector
from rocinante.server.node.persistence.apply import ApplyCallback
from rocinante.state.command import CommandKind
from tests.faults.preload import FaultyDisk, Operation
from tests.fuzz.manual_node import ManualNode
from tests.fuzz.samples import raft_message
from tests.integration.node.helpers import FAST_TIMERS, get_metrics, log_since, run_cli, send_rest
from tests.support.cluster import WAIT_TIMEOUT_S, Cluster
from tests.support.local_node import LocalNode
from tests.support.tools import requires

STALL_LIMIT_S: Final = 5
HEALTH_SERVICE: Final = "/grpc.health.v1.Health/"
SERVING, NOT_SERVING = health_pb2.HealthCheckResponse.SERVING, health_pb2.HealthCheckResponse.NOT_SERVING
PUT_REQUEST: Final = rpc_pb2.PutRequest(key=b"key").SerializeToString()


@pytest.mark.parametrize(
    ("samples", "expected"),
    [
        pytest.param("..........", "..........", id="idle"),
        pytest.param("cccccccccc", "..........", id="busy"),
        pytest.param("wwwwcwwwwcwwwwc", "...............", id="slow"),
        pytest.param("wwwwwww.", ".....SS.", id="stalled until nothing is pending"),
        pytest.param("wwwwwwcwwc", ".....SSSS.", id="stalled until the second completion"),
        pytest.param("wwwwwwcwwwwwwcwwwwwwc", ".....SSSSSSSSSSSSSSSS", id="always too slow"),
    ],
)
def test_stall_detector_reports_work_without_progress(samples: str, expected: str) -> None:
    """Each letter is one second: `.` idle, `w` work is pending, `c` some work completed and more is pending. In
    `expected`, `S` means stalled."""
    history: list[str] = []
    detector = StallDetector(
        MonitoredActivity("", ProgressPrerequisite.PROCESS, lambda: history.count("c"), lambda: history[-1] != ".")
    )
    verdicts = ""
    for sample in samples:
        history.append(sample)
        detector.sample(1.0, STALL_LIMIT_S)
        verdicts += "S" if detector.is_stalled else "."
    assert verdicts == expected


class ManualLeader:
    """A manually driven leader with a virtual clock. The test controls which responses its peer sends."""

    def __init__(self, driven: ManualNode) -> None:
        self.driven, self.node = driven, driven.node
        self.confirms_reads = self.stores_entries = self.housekeeping_runs = True
        replica, health = self.node.replica, self.node.health
        for component in (
            replica.admission,
            replica.proposer,
            replica.reader,
            health,
            health._read_canary,
            health._write_canary,
        ):
            component._monotonic = lambda: driven.now
        replica.proposer.node_session.is_open = False
        health._checked_at = health._synced_at = driven.now
        health.register_activities("/data")
        self.run(1)

    def run(self, seconds: int, step: Callable[[], object] | None = None) -> NodeStatus:
        """Advances the clock by `seconds` and returns the node's status. `step` replaces the work of the node's
        threads."""
        for _ in range(seconds):
            for _ in range(4):
                self.driven.now += 0.25
                (step or self._step)()
            self.node._housekeeping.steps += self.housekeeping_runs
            self.node.health.check()
        return self.node.status()

    def step_without_apply(self) -> None:
        replica = self.node.replica
        replica.driver._run_iteration()
        if replica.wal_writer.queue_length:
            replica.wal_writer._process_queue()

    def _step(self) -> None:
        self.driven.settle()
        core = self.driven.core
        if core.role is RaftRole.LEADER:
            context = core.role_state.reads.current_round if self.confirms_reads else 0  # type: ignore[attr-defined]
            self.driven.feed(raft_message(MessageType.HEARTBEAT_RESPONSE, term=core.term, context=context))
            if self.stores_entries:
                self.driven.feed(raft_message(MessageType.APPEND_RESPONSE, term=2, log_index=core.log.last_index))


@pytest.fixture
def leader() -> Iterator[ManualLeader]:
    with ManualNode.leader() as driven:
        yield ManualLeader(driven)


def test_idle_node_stays_ready_without_writing_entries(leader: ManualLeader) -> None:
    before, syncs = leader.run(2).last_index, leader.node.replica.wal_writer.write_count
    for _ in range(30):
        assert leader.run(1).unavailable_reason == ""
    assert leader.node.status().last_index == before
    assert leader.node.replica.wal_writer.write_count - syncs == 2


def test_failing_reads_fail_readiness_not_liveness(leader: ManualLeader) -> None:
    leader.confirms_reads = False
    assert "no linearizable read has completed" in leader.run(8).unavailable_reason
    assert leader.run(30).local_stall == ""
    report = decode_report(leader.node.monitor.report)
    assert report is not None
    assert "not-serving" in [alert.kind for alert in report.alerts]
    leader.confirms_reads = True
    assert leader.run(3).unavailable_reason == ""


def test_failing_writes_fail_readiness_after_client_timeout(leader: ManualLeader) -> None:
    """The peer confirms reads but stores no entries, as with a hung disk. The node must recover without client
    traffic."""
    leader.stores_entries, revision = False, leader.node.status().revision
    write = leader.node.propose(CommandKind.KV_PUT, PUT_REQUEST, timeout_s=0.5)
    assert "no write has completed" in leader.run(8).unavailable_reason
    assert write.exception(0) is not None
    for _ in range(20):
        status = leader.run(1)
        assert (bool(status.stall), status.local_stall) == (True, "")
    leader.stores_entries = True
    status = leader.run(3)
    assert (status.unavailable_reason, status.revision) == ("", revision + 1)


def test_quorum_loss_does_not_fail_liveness(leader: ManualLeader) -> None:
    status = leader.run(60, leader.driven.settle)
    assert (status.unavailable_reason, status.stall, status.local_stall) == ("no leader is known", "", "")


def test_node_with_new_leader_stays_unready_until_a_read_completes(leader: ManualLeader) -> None:
    """Under packet loss, a node may occasionally receive a heartbeat and still be unable to serve requests."""
    leader.run(8, leader.driven.settle)
    leader.driven.feed(raft_message(MessageType.HEARTBEAT, term=3))
    leader.node.health.check()  # the randomized election timeout may expire before the next check
    status = leader.node.status()
    assert status.leader
    assert "no linearizable read has completed" in status.unavailable_reason
    status = leader.run(8, leader.driven.settle)
    assert (status.leader, status.stall in status.alarms) == (0, True), (
        "the alarm should remain after the leader is lost"
    )


def test_node_not_ready_before_first_read(leader: ManualLeader) -> None:
    """A node that knows the leader may still be waiting for a snapshot."""
    admission, leader.confirms_reads = leader.node.replica.admission, False
    admission.enabled = False
    leader.run(1)
    admission.enabled = True
    status = leader.run(2)
    assert (status.leader, status.alarms) == (status.id, ())
    assert status.unavailable_reason.startswith("starting")
    assert [check.name for check in _run_node_checks(status) if check.critical and not check.ok] == ["node"]
    assert "starting" in [alert.kind for alert in leader.node.monitor.health_summary().concerns]
    leader.confirms_reads = True
    assert leader.run(2).unavailable_reason == ""


def test_paused_process_stays_live_and_recovers_readiness(leader: ManualLeader) -> None:
    leader.driven.now += 3600
    before_check = leader.node.status()
    leader.node.health.check()
    for status in (before_check, leader.node.status()):
        assert ("no linearizable read" in status.unavailable_reason, status.local_stall) == (True, "")
    assert leader.run(2).unavailable_reason == ""


@pytest.mark.parametrize("part", ["the event loop", "the apply thread", "the housekeeping thread", "/data"])
def test_local_stall_is_reported_and_fails_liveness(leader: ManualLeader, part: str) -> None:
    replica = leader.node.replica

    steps = {"the event loop": lambda: None, "the apply thread": leader.step_without_apply}
    step = (steps | {"/data": replica.driver._run_iteration}).get(part)
    leader.housekeeping_runs = part != "the housekeeping thread"
    if part == "the apply thread":
        replica.apply_worker.enqueue(ApplyCallback(lambda: None))
    elif part == "/data":
        leader.driven.core.request_sync()
    status = leader.run(7, step)
    assert (part in status.stall, status.stall in status.alarms, status.local_stall) == (True, True, "")
    assert part in leader.run(5, step).local_stall
    leader.housekeeping_runs = True
    status = leader.run(3)
    assert (status.stall, status.local_stall) == ("", "")


def test_long_batch_of_entries_does_not_fail_liveness(leader: ManualLeader) -> None:
    def apply_one_entry_of_the_batch() -> None:
        leader.step_without_apply()
        state.apply(state.position.index + 1, state.position.term, b"")

    state = leader.node.replica.apply_worker.state
    leader.node.replica.apply_worker.enqueue(ApplyCallback(lambda: None))
    status = leader.run(15, apply_one_entry_of_the_batch)
    assert "the apply thread" not in status.stall + status.local_stall


def test_snapshot_restore_does_not_fail_liveness(leader: ManualLeader) -> None:
    replica = leader.node.replica
    replica.apply_worker.enqueue(ApplyCallback(lambda: None))
    replica.apply_worker.is_restoring, leader.housekeeping_runs = True, False
    assert leader.run(60, leader.step_without_apply).local_stall == ""


def test_probes_respond_while_rest_workers_are_saturated(monkeypatch: pytest.MonkeyPatch) -> None:
    release, entered = threading.Event(), threading.Semaphore(0)

    def blocking_log(*_: object, **__: object) -> list[object]:
        entered.release()
        release.wait(WAIT_TIMEOUT_S)
        return []

    with LocalNode() as node, ThreadPoolExecutor(64) as pool:
        monkeypatch.setattr(node, "log", blocking_log)
        server = RestServer(node, host="127.0.0.1", port=0, threads=2)
        server.start()
        try:
            url = f"http://127.0.0.1:{server.port}"
            requests = []
            while not server.is_saturated():
                requests.append(pool.submit(httpx.get, f"{url}/v1/log", timeout=WAIT_TIMEOUT_S))
                assert entered.acquire(timeout=WAIT_TIMEOUT_S)
            assert server.requests_finished() == 0
            assert [httpx.get(url + path).status_code for path in ("/readyz", "/health")] == [200, 200]
            release.set()
            assert {request.result().status_code for request in requests} == {200}
            assert (server.is_saturated(), server.requests_finished()) == (False, len(requests))
        finally:
            release.set()
            server.stop()


def get_probe_statuses(cluster: Cluster, number: int) -> tuple[int, int, int]:
    """Returns the statuses of `/readyz`, `/health` and the gRPC health check."""
    check = cluster.call(
        number, HEALTH_SERVICE + "Check", health_pb2.HealthCheckRequest(), health_pb2.HealthCheckResponse
    )
    return (
        send_rest(cluster, number, "GET", "/readyz").status,
        send_rest(cluster, number, "GET", "/health").status,
        check.status,
    )


def get_health_summary(cluster: Cluster, number: int) -> str:
    return str(cluster.status(number)["headline"])


@pytest.mark.slow
@requires("gcc", "/usr/include/dlfcn.h")
def test_hung_disk_deposes_leader_and_fails_probes(tmp_path: Path) -> None:
    with Cluster(tmp_path, timers=FAST_TIMERS) as cluster, ExitStack() as stack:
        disks = {}
        for number, node in cluster.nodes.items():
            disks[number] = stack.enter_context(closing(FaultyDisk(node.data, node.log.with_suffix(".control"))))
            node.environment.update(disks[number].environment())
        cluster.start()
        cluster.wait_until(
            lambda: not any(each["alarms"] for each in cluster.statuses().values()), "all nodes can vote"
        )
        hung = cluster.wait_leader()
        other = hung % 3 + 1
        channel = stack.enter_context(grpc.insecure_channel(cluster.endpoint(hung)))
        watch = channel.unary_stream(HEALTH_SERVICE + "Watch", bytes, health_pb2.HealthCheckResponse.FromString)
        changes = (each.status for each in watch(b"", timeout=3 * WAIT_TIMEOUT_S))
        assert SERVING in changes

        disks[hung].slow(Operation.SYNC, 3600)
        cluster.wait_until(
            lambda: send_rest(cluster, other, "POST", "/v3/lease/grant", {"TTL": 2}).status == 200, "a lease is granted"
        )
        cluster.wait_leader(other_than=hung)
        cluster.wait_until(lambda: get_metrics(cluster, other)["state_leases"] == 0, "the lease expires")

        alarm = f"node{hung}: the disk has stalled: a sync of the log in {cluster.nodes[hung].data}"
        cluster.wait_until(
            lambda: all(alarm in get_health_summary(cluster, each) for each in cluster.nodes),
            "all nodes report the stalled disk",
        )
        assert get_probe_statuses(cluster, hung) == (503, 503, NOT_SERVING)
        assert NOT_SERVING in changes
        assert get_metrics(cluster, hung)["storage_sync_pending_seconds"] > STALL_LIMIT_S - 1
        assert "stepped down as leader: a WAL sync" in log_since(cluster, hung)
        result = run_cli("status", "--check", "-c", cluster.endpoint(other))
        assert (result.returncode, "the disk has stalled" in result.stdout) == (1, True), result
        cluster.wait_until(lambda: send_rest(cluster, hung, "GET", "/livez").status == 503, "the liveness probe fails")
        assert send_rest(cluster, other, "GET", "/livez").status == 200

        disks[hung].clear()
        cluster.wait_until(lambda: get_probe_statuses(cluster, hung) == (200, 200, SERVING), "the node is ready again")
        assert SERVING in changes
        assert send_rest(cluster, hung, "GET", "/livez").status == 200
        cluster.wait_until(lambda: alarm not in get_health_summary(cluster, other), "the alarm is cleared")
