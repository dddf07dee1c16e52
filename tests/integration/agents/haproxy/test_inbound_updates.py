"""Tests that updates pushed by HAProxy are written to the cluster and acknowledged only after they are committed."""

import threading
from concurrent.futures import Future

import pytest

from rocinante.agents.haproxy import constants
from rocinante.agents.haproxy.cluster import StickWriteBatch
from rocinante.agents.haproxy.protocol import RESYNC_REQUEST, StickFrameType, encode_frame, encode_table_definition
from rocinante.errors import InvalidArgument, OutcomeUnknown, PermissionDenied, ResourceExhausted, Unavailable
from rocinante.stick_tables import table_bytes
from tests.integration.agents.haproxy.fake_cluster import MemoryCluster
from tests.integration.agents.haproxy.fake_peer import COUNTERS, connect_haproxy
from tests.integration.agents.haproxy.processes import WAIT_S, AgentRunner, wait_until


def test_new_process_gets_no_acks_of_predecessor(agent: AgentRunner, cluster: MemoryCluster) -> None:
    """In a container, both processes have the same name and PID. A stale ack would make the new process treat its own
    updates as committed."""
    with connect_haproxy(agent) as old:
        cluster.writes_enabled.clear()
        old.push({1: 10}, first_id=34)
        wait_until(lambda: agent.metrics.waiting == 1, "the write is in flight")
    wait_until(lambda: agent.metrics.load_balancers == 0, "the peer disconnected")
    with connect_haproxy(agent) as new:
        new.send(RESYNC_REQUEST)
        new.push({2: 20})
        wait_until(lambda: agent.metrics.waiting == 2, "both updates are pending")
        cluster.writes_enabled.set()
        assert new.read_ack() == 1
    assert {key[3]: data for key, (data, _) in cluster.tables[COUNTERS, ""].items()} == {1: b"\x0a", 2: b"\x14"}


@pytest.mark.slow
@pytest.mark.parametrize(
    "change_arrives_first", [True, False], ids=["change arrives before the error", "change arrives after the error"]
)
def test_batch_with_lost_response_is_not_rewritten(
    agent: AgentRunner, cluster: MemoryCluster, monkeypatch: pytest.MonkeyPatch, change_arrives_first: bool
) -> None:
    """The cluster applied the batch and publishes its changes, and then another writer modifies the entry."""
    monkeypatch.setattr(constants, "WRITE_RETRY_DELAY_S", 0.5)
    cluster.lost_response_error = OutcomeUnknown("the leader failed")
    if not change_arrives_first:
        cluster.watch_paused.set()
    with connect_haproxy(agent) as lb1:
        lb1.push({1: 10})
        wait_until(lambda: cluster.batch_count == 1, "the batch is applied")
        if not change_arrives_first:
            wait_until(lambda: agent.metrics.failures == 1, "the write fails")
            cluster.watch_paused.clear()
        cluster.write(COUNTERS, {b"\0\0\0\1": b"\x14"})
        cluster.lost_response_error = None
        while lb1.read_ack() != 1:
            pass
        assert cluster.batch_count == 1
        assert cluster.tables[COUNTERS, ""][b"\0\0\0\1"][0] == b"\x14"


@pytest.mark.slow
def test_rejected_write_is_retried_after_delay(cluster: MemoryCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(constants, "WRITE_RETRY_DELAY_S", WAIT_S)
    monkeypatch.setattr("rocinante.agents.haproxy.constants.FINAL_FLUSH_S", 0.0)
    cluster.reject_error = PermissionDenied("access denied")
    with AgentRunner(cluster) as agent, connect_haproxy(agent) as lb1:

        def push(number: int) -> None:
            lb1.push({number: 1}, first_id=number)
            wait_until(lambda: agent.metrics.waiting == number, "the update is pending")

        for number in range(1, 51):
            push(number)
        assert agent.metrics.failures == 1


def test_agent_is_not_ready_while_it_may_not_write(agent: AgentRunner, cluster: MemoryCluster) -> None:
    cluster.reject_error = PermissionDenied("lb lacks the required permission `sticks: write`")
    with connect_haproxy(agent) as lb1:
        lb1.push({1: 1})
        wait_until(lambda: "`sticks: write`" in agent.metrics.why, "the agent names the permission")
        assert not agent.metrics.ready
        cluster.reject_error = None
        wait_until(lambda: agent.metrics.ready, "the agent is ready again")


def test_permanently_rejected_entry_does_not_block_others(
    agent: AgentRunner, cluster: MemoryCluster, monkeypatch: pytest.MonkeyPatch, log_lines: list[str]
) -> None:
    put = cluster.put

    def put_rejecting_key(batch: StickWriteBatch) -> Future[None]:
        cluster.reject_error = InvalidArgument("key", "is not allowed") if b"\0\0\0\7" in batch.keys else None
        return put(batch)

    monkeypatch.setattr(cluster, "put", put_rejecting_key)
    with connect_haproxy(agent) as lb1:
        lb1.push(dict.fromkeys(range(1, 11), 1))
        assert lb1.read_ack() == 10
    assert len(cluster.tables[COUNTERS, ""]) == 9
    assert agent.metrics.refused == 1
    assert any("is not allowed" in line for line in log_lines)


@pytest.mark.parametrize("retry_delay_s", [600.0, 0.0])
def test_table_over_quota_does_not_block_others(
    agent: AgentRunner,
    cluster: MemoryCluster,
    monkeypatch: pytest.MonkeyPatch,
    log_lines: list[str],
    retry_delay_s: float,
) -> None:
    """The agent skips the table and retries it after a delay."""
    monkeypatch.setattr(constants, "QUOTA_RETRY_DELAY_S", retry_delay_s)
    surplus = COUNTERS._replace(name="surplus")
    put, rejected_batches = cluster.put, list[StickWriteBatch]()

    def put_over_quota(batch: StickWriteBatch) -> Future[None]:
        if batch.table != surplus:
            return put(batch)
        rejected_batches.append(batch)
        future: Future[None] = Future()
        future.set_exception(ResourceExhausted("table: the limit of 1000 is reached"))
        return future

    monkeypatch.setattr(cluster, "put", put_over_quota)
    with connect_haproxy(agent) as lb1, connect_haproxy(agent, "lb2") as lb2:
        lb1.push({1: 1})
        assert lb1.read_ack() == 1
        for update in range(2, 7):
            lb2.push({1: update}, first_id=update, table=surplus)
            lb1.push({1: update}, first_id=update)
            assert lb2.read_ack() == lb1.read_ack() == update
    assert len(rejected_batches) == (1 if retry_delay_s else 5)
    assert (
        len([line for line in log_lines if "table surplus is not shared: the cluster's stick table quota" in line]) == 1
    )


@pytest.mark.slow
def test_pending_entries_are_bounded(
    agent: AgentRunner, cluster: MemoryCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(constants, "PENDING_ENTRIES_MAX", 1_000)
    cluster.reject_error = Unavailable("no node is reachable")
    with connect_haproxy(agent) as lb1:

        def push() -> None:
            for first in BATCH_STARTS:
                lb1.push(dict.fromkeys(range(first, first + 500), 1), first)

        push_thread = threading.Thread(target=push)
        push_thread.start()
        wait_until(lambda: agent.metrics.waiting > 1_000, "the agent stops reading")
        pending_max = 1_000 + READ_BYTES // 15
        assert lb1.receives_nothing(0.5)
        assert agent.metrics.waiting <= pending_max
        cluster.reject_error = None
        while lb1.read_ack() != BATCH_STARTS[-1] + 499:
            pass
        push_thread.join()
    assert len(cluster.tables[COUNTERS, ""]) == len(BATCH_STARTS) * 500


BATCH_STARTS = range(1, 80_000, 500)
READ_BYTES = 256 * 1024


def test_entries_without_expiry_get_one_week_ttl(agent: AgentRunner, cluster: MemoryCluster) -> None:
    no_expiry_table = COUNTERS._replace(expire_ms=0)
    with connect_haproxy(agent) as lb1, connect_haproxy(agent, "lb2") as lb2:
        update = encode_frame(StickFrameType.TIMED_UPDATE, bytes((0, 0, 0, 1)) + bytes(4) + bytes((0, 0, 0, 5, 9)))
        lb1.send(encode_table_definition(7, table_bytes(no_expiry_table)) + update)
        assert lb1.read_ack() == 1
        assert lb2.read_updates() == {5: 9}
    assert cluster.last_ttls_ms == [constants.FALLBACK_TTL_MS]
