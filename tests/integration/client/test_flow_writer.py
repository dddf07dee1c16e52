"""Tests of the flow writer's batching, ordering and backpressure."""

import threading
from concurrent.futures import Future
from contextlib import closing
from typing import Any

import numpy as np
import pytest

from rocinante.client import BatchReport, Client, FlowWriter, session
from rocinante.errors import (
    InvalidArgument,
    NotApplied,
    OutcomeUnknown,
    ResourceExhausted,
    RocinanteError,
    Unavailable,
)
from rocinante.flows import (
    Backend,
    FlowColumns,
    FlowRecord,
    FlowTuple,
    encode_batch,
    encode_columns,
    packed,
)
from rocinante.identity import format_id
from rocinante.limits import WRITER_PACK_RECORDS_MIN
from rocinante.server.interfaces import ProposalOutcome, ReadPoint, SessionRequestId
from rocinante.state.command import CommandKind
from rocinante.tables.events import FlowChangeEvent
from tests.integration.client.chaos_proxy import ChaosProxy, DropPoint
from tests.integration.client.servers import SHORT_TIMEOUT_S, WAIT_TIMEOUT_S, InProcessCluster
from tests.integration.client.writer_helpers import make_record, stored_counts, written_batches
from tests.support.polling import wait_until

PUT_FORMS: list[tuple[str, Any, int]] = [
    ("one record", make_record(1), 1),
    ("several", [make_record(1), make_record(2)], 2),
    ("generator", lambda: (make_record(number) for number in range(3)), 3),
    ("none", [], 0),
    ("both families", [make_record(1), FlowRecord(FlowTuple.from_text("udp", "[::1]:1", "[::2]:2"))], 2),
    ("backend name", make_record(1, backend_name="web"), 1),
    ("encoded batch", encode_batch([make_record(1), make_record(2)])[0], 2),
    ("packed batch", bytes(packed(encode_batch([make_record(number) for number in range(9)])[0])), 9),
    ("columns", FlowColumns(source=[0x0A000001, 0x0A000002], destination="192.0.2.1", protocol=6), 2),
]


@pytest.mark.parametrize(("flows", "records"), [pytest.param(*rest, id=name) for name, *rest in PUT_FORMS])
def test_writer_accepts_all_input_forms(client: Client, flows: Any, records: int) -> None:
    with client.flows.writer() as writer:
        result = writer.put(flows() if callable(flows) else flows, until="committed")
        assert result is not None
        assert result.records == records
        assert len(list(client.flows.list())) == records
        assert writer.counters.acknowledged == records


def test_large_batch_is_compressed_and_decompressed_losslessly(client: Client, single_node: InProcessCluster) -> None:
    watch = single_node.node.watch()
    numbers = np.arange(WRITER_PACK_RECORDS_MIN)
    large = FlowColumns(
        source=numbers + 0x0A000000,
        destination="192.0.2.1",
        protocol=6,
        updated_ms=1,
        mark=numbers << 20,
        bytes_original=numbers << 20,
    )
    with client.flows.writer() as writer:
        for flows in (large, make_record(1)):
            writer.put(flows, until="committed", timeout_s=WAIT_TIMEOUT_S)
    changes: list[FlowChangeEvent] = []
    while len(changes) < 2:
        events = watch.get(WAIT_TIMEOUT_S)
        assert events is not None
        changes += events.flows
    assert [len(change.raw_batch) < len(change.batch) for change in changes] == [True, False]
    assert encode_columns(large) == [changes[0].batch]


def test_flush_and_close_write_buffered_records(client: Client) -> None:
    with client.flows.writer() as writer:
        for number in range(100):
            writer.put(make_record(number))
        writer.flush()
        assert stored_counts(client) == dict.fromkeys(range(100), 1)
        writer.put(make_record(7, 2))
    assert stored_counts(client)[7] == 2
    with pytest.raises(Unavailable, match="closed"):
        writer.put(make_record(1))
    writer.close()


def test_writer_lingers_only_while_batch_in_flight(client: Client, single_node: InProcessCluster) -> None:
    """With no batch in flight, the writer sends immediately. Otherwise it waits for `linger_s` or until a batch is
    full."""
    with client.flows.writer(linger_s=30, batch_records=10) as writer:
        writer.put(make_record(0), until="committed", timeout_s=WAIT_TIMEOUT_S)
        single_node.node.be_slow()
        writer.put(make_record(1))
        wait_until(lambda: writer.in_flight_count == 1)
        for number in range(2, 11):
            writer.put(make_record(number))
        assert (writer.in_flight_count, writer.waiting) == (1, 9), "the other records wait for a full batch"
        writer.put(make_record(11))
        wait_until(lambda: writer.in_flight_count == 11)
        single_node.node.be_normal()
        writer.flush()
    assert [len(batch) for batch in written_batches(single_node)] == [1, 1, 10]


def test_slow_batch_does_not_block_other_responses(
    client: Client, single_node: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Later batches complete until the session window is full. The next one then waits for the slow batch."""
    monkeypatch.setattr(session, "SESSION_WINDOW_MAX", 4)
    propose = single_node.node.propose
    held: list[tuple[Future[ProposalOutcome], Future[ProposalOutcome]]] = []

    def hold_first_batch(kind: CommandKind, body: bytes, **options: Any) -> Future[ProposalOutcome]:
        outcome = propose(kind, body, **options)
        if make_record(0).key not in body:
            return outcome
        held.append((Future(), outcome))
        return held[-1][0]

    monkeypatch.setattr(single_node.node, "propose", hold_first_batch)
    with client.flows.writer(timeout_s=WAIT_TIMEOUT_S, linger_s=0) as writer:
        slow = writer.submit(make_record(0))
        wait_until(lambda: bool(held))
        for number in range(1, 4):
            writer.put(make_record(number), until="committed")
        with pytest.raises(OutcomeUnknown, match="keeps retrying"):
            writer.put(make_record(4), until="committed", timeout_s=0.2)
        assert not slow.done()
        monkeypatch.undo()
        for late, outcome in held:
            if late.set_running_or_notify_cancel():
                late.set_result(outcome.result(WAIT_TIMEOUT_S))
        writer.flush()
        assert slow.result().records == 1
    assert stored_counts(client) == dict.fromkeys(range(5), 1)


@pytest.mark.slow
def test_writer_coalesces_updates_of_same_flow(client: Client, single_node: InProcessCluster) -> None:
    with client.flows.writer(linger_s=0) as writer:
        writer.put(make_record(0), until="committed")
        single_node.node.be_slow()
        writer.put(make_record(1))
        wait_until(lambda: writer.in_flight_count == 1)
        for count in range(1, 50):
            writer.put([make_record(1, count), make_record(2, count)])
        wait_until(lambda: writer.in_flight_count == 2)
        # The second flow was sent at some point in the loop. Its later updates wait, like those of the first flow.
        assert writer.waiting in (1, 2), "an update must wait while its flow is in flight"
        for count in range(50, 100):
            writer.put([make_record(2, count), make_record(1, count, backend_name="web")])
        assert writer.waiting == 2
        single_node.node.be_normal()
        writer.flush()
        assert writer.counters.coalesced == writer.counters.records - writer.counters.acknowledged > 100
    assert stored_counts(client) == {0: 1, 1: 99, 2: 99}
    assert sum(map(len, written_batches(single_node))) < 10
    for number in (1, 2):
        seen = [
            flow.packets_original
            for batch in written_batches(single_node)
            for flow in batch
            if flow.key == make_record(number).key
        ]
        assert seen == sorted(seen)


def test_writer_keeps_latest_update_of_flow_across_record_formats(
    client: Client, single_node: InProcessCluster
) -> None:
    """The backend name changes the record's kind and thus its batch, but the latest record still wins."""
    with client.flows.writer(linger_s=0) as writer:
        writer.put(make_record(0), until="committed")
        single_node.node.be_slow()
        kinds: list[dict[str, Any]] = [{}, {"backend_name": "web"}, {"backend": Backend(bytes(16), 1)}, {}]
        for number, first in enumerate(kinds, 1):
            for other in kinds:
                writer.put(make_record(100 + number, 1, **first))
                writer.put(make_record(100 + number, 2, **other))
        single_node.node.be_normal()
    assert stored_counts(client) == {0: 1, **dict.fromkeys(range(101, 105), 2)}


def test_superseded_record_resolves_with_its_replacement(client: Client, single_node: InProcessCluster) -> None:
    with client.flows.writer(linger_s=0) as writer:
        writer.put(make_record(1), until="committed")
        single_node.node.be_slow()
        writer.put(make_record(1, 2))
        wait_until(lambda: writer.in_flight_count == 1)
        early = writer.submit([make_record(1, 3), make_record(2, 3)])
        late = writer.submit(make_record(1, 4))
        assert not early.done()
        single_node.node.be_normal()
        assert early.result(WAIT_TIMEOUT_S).index == late.result(WAIT_TIMEOUT_S).index
        assert stored_counts(client)[1] == 4


def test_on_batch_receives_batch_report(client: Client) -> None:
    reports: list[BatchReport] = []
    with client.flows.writer(on_batch=reports.append) as writer:
        result = writer.put([make_record(number) for number in range(10)], until="committed")
    assert result is not None
    (report,) = reports
    assert (report.records, report.index, report.error, report.tries) == (10, result.index, None, 1)
    assert report.size_bytes == 12 + 10 * 90
    assert 0 < report.latency_s < WAIT_TIMEOUT_S
    assert writer.metrics()["flow_writer_acknowledged_total"] == 10


INVALID_FLOWS: list[tuple[Any, str]] = [
    (FlowRecord(FlowTuple(0, 6, b"123", 1, b"4567", 2)), r"flows\[0\]\.original\.source"),
    (
        [make_record(1), make_record(2, application_data=bytes(2000))],
        r"flows\[1\]\.application_data: has 2000 bytes, the maximum is 1024",
    ),
    (b"RFB1", "batch"),
    (FlowColumns(source=[1, 2], destination=[3, 4], protocol=[6, 300]), r"flows\[1\]\.protocol"),
]


@pytest.mark.parametrize(("flows", "message"), INVALID_FLOWS)
def test_invalid_record_does_not_affect_others(client: Client, flows: Any, message: str) -> None:
    """An invalid record never enters a batch with other callers' records."""
    with client.flows.writer() as writer:
        writer.put(make_record(7))
        with pytest.raises(InvalidArgument, match=message):
            writer.put(flows)
    assert stored_counts(client) == {7: 1}


def test_full_writer_blocks_or_raises(client: Client, single_node: InProcessCluster) -> None:
    with client.flows.writer(records_max=10, linger_s=0) as writer:
        writer.put(make_record(0), until="committed")
        single_node.node.be_slow()
        writer.put([make_record(number) for number in range(10)])
        with pytest.raises(ResourceExhausted, match="the writer's buffer is full"):
            writer.put(make_record(10), timeout_s=0.05)
        blocked_put = threading.Thread(target=writer.put, args=(make_record(11),))
        blocked_put.start()
        single_node.node.be_normal()
        blocked_put.join(WAIT_TIMEOUT_S)
        assert not blocked_put.is_alive(), "the put must return once there is capacity"
        assert writer.counters.blocked_s > 0.04
    with client.flows.writer(records_max=1, when_full="raise") as writer:
        single_node.node.be_slow()
        writer.put(make_record(12))
        with pytest.raises(ResourceExhausted):
            writer.put(make_record(13))
        single_node.node.be_normal()
    assert set(stored_counts(client)) == {*range(10), 11, 12}


def test_writer_backs_off_from_busy_cluster(client: Client, single_node: InProcessCluster) -> None:
    with client.flows.writer(linger_s=0, batch_records=5, timeout_s=WAIT_TIMEOUT_S) as writer:
        writer.put(make_record(0), until="committed")
        single_node.node.be_refusing(ResourceExhausted("too many requests wait"))
        for number in range(100):
            writer.put(make_record(number))
        wait_until(lambda: any(flight.throttled_attempts > 3 for flight in writer._in_flight_batches))
        single_node.node.be_normal()
        writer.flush()
        assert (writer.counters.failed_batches, writer.counters.slowed > 3) == (0, True)
    assert stored_counts(client) == dict.fromkeys(range(100), 1)


@pytest.mark.slow
def test_writer_reports_permanently_rejected_batch(client: Client, single_node: InProcessCluster) -> None:
    """The writer retries until its timeout, then reports the batch so that the caller can put it again."""
    reports: list[BatchReport] = []
    with client.flows.writer(timeout_s=SHORT_TIMEOUT_S, on_batch=reports.append) as writer:
        writer.put(make_record(0), until="committed")
        single_node.node.be_refusing(ResourceExhausted("the table is full"))
        with pytest.raises(ResourceExhausted, match="the table is full"):
            writer.put(make_record(1), until="committed", timeout_s=WAIT_TIMEOUT_S)
        single_node.node.be_normal()
        failed = reports[-1]
        assert isinstance(failed.error, ResourceExhausted)
        writer.put(failed.batch, until="committed")
    assert stored_counts(client) == {0: 1, 1: 1}


@pytest.mark.slow
def test_flush_raises_unreported_failure(client: Client, single_node: InProcessCluster) -> None:
    writer = client.flows.writer(timeout_s=SHORT_TIMEOUT_S, when_unavailable="fail")
    writer.put(make_record(0), until="committed")
    single_node.node.be_without_leader()
    writer.put(make_record(1))
    wait_until(lambda: writer.counters.failed_batches == 1)
    single_node.node.be_normal()
    with pytest.raises((Unavailable, OutcomeUnknown)):  # the last attempt can time out on a busy host
        writer.flush()
    writer.put(make_record(2))
    writer.close()
    assert stored_counts(client) == {0: 1, 2: 1}


@pytest.mark.slow
def test_writer_close_times_out_during_outage(single_node: InProcessCluster) -> None:
    with Client(single_node.endpoints, timeout_s=SHORT_TIMEOUT_S) as client:
        writer = client.flows.writer()
        writer.put(make_record(0), until="committed")
        single_node.node.be_slow()
        sent = writer.submit(make_record(1))
        wait_until(lambda: writer.in_flight_count == 1)
        queued = writer.submit(make_record(1, 2))
        with pytest.raises(RocinanteError):
            writer.close(timeout_s=0.2)
        assert type(sent.exception(WAIT_TIMEOUT_S)) is OutcomeUnknown, "the record may still be written"
        assert type(queued.exception(WAIT_TIMEOUT_S)) is Unavailable
        single_node.node.be_normal()


@pytest.mark.slow
def test_client_close_reports_unwritten_records(single_node: InProcessCluster) -> None:
    client = Client(single_node.endpoints, timeout_s=SHORT_TIMEOUT_S)
    writer = client.flows.writer()
    writer.put(make_record(0), until="committed")
    single_node.node.be_slow()
    writer.put(make_record(1))
    wait_until(lambda: writer.in_flight_count == 1)
    with pytest.raises(OutcomeUnknown):
        client.close()
    with pytest.raises(Unavailable, match="closed"):
        writer.put(make_record(2))
    client.close()  # the second close raises nothing
    single_node.node.be_normal()


def test_writer_survives_on_batch_exception(client: Client) -> None:
    def fail(_report: BatchReport) -> None:
        raise RuntimeError("bug in the application's callback")

    with client.flows.writer(on_batch=fail) as writer:
        for number in range(2):
            writer.put(make_record(number), until="committed")
    assert stored_counts(client) == {0: 1, 1: 1}


def test_on_batch_calls_are_serialized(client: Client) -> None:
    callback_lock, reports = threading.Lock(), []

    def check_exclusive(_report: BatchReport) -> None:
        reports.append(callback_lock.acquire(blocking=False))
        threading.Event().wait(0.001)
        callback_lock.release()

    with client.flows.writer(linger_s=0, on_batch=check_exclusive) as writer:
        for number in range(200):
            writer.put(make_record(number))
    assert all(reports)
    assert len(stored_counts(client)) == 200


def test_partially_rejected_put_leaves_no_waiter(client: Client, single_node: InProcessCluster) -> None:
    """A put with two kinds of records has two parts. If the second is rejected, no waiter may be left waiting for
    it."""
    other_kind = FlowRecord(FlowTuple.from_text("udp", "[::1]:1", "[::2]:2"))
    with client.flows.writer(records_max=2, when_full="raise", linger_s=0) as writer:
        writer.put(make_record(0), until="committed")
        single_node.node.be_slow()
        writer.put(make_record(1))
        with pytest.raises(ResourceExhausted, match="1 records of this put were accepted"):
            writer.submit([make_record(2), other_kind])
        assert getattr(writer, "_wrapped", writer)._waiters == []  # unwraps the asyncio writer
        single_node.node.be_normal()
    assert stored_counts(client).keys() == {0, 1, 2}


@pytest.mark.slow
@pytest.mark.parametrize("drop_point", list(DropPoint))
def test_batch_applies_once_after_lost_connection(drop_point: DropPoint, single_node: InProcessCluster) -> None:
    with (
        closing(ChaosProxy(single_node.grpc_ports[0])) as proxy,
        Client(proxy.endpoint, discover=False, timeout_s=WAIT_TIMEOUT_S) as client,
        client.flows.writer() as writer,
    ):
        writer.put(make_record(0), until="committed")
        proxy.drop_on(make_record(1).key, drop_point, lambda: single_node.node.state_machine.count_flow_records() == 2)
        writer.put(make_record(1), until="committed")
        assert (writer.counters.retries, proxy.injected) == (1, [drop_point])
    assert [len(batch) for batch in written_batches(single_node)] == [1, 1]


def test_writer_reopens_evicted_session(client: Client, single_node: InProcessCluster) -> None:
    with client.flows.writer() as writer:
        writer.put(make_record(0), until="committed")
        client.flows.put([make_record(9)])
        session = writer._sender._last_session
        single_node.node.propose(CommandKind.SESSION_CLOSE, b"", session=SessionRequestId(session, 1)).result(
            WAIT_TIMEOUT_S
        )
        writer.put(make_record(1), until="committed")
        assert writer._sender._last_session != session
    assert stored_counts(client) == {0: 1, 1: 1, 9: 1}


@pytest.mark.slow
def test_delayed_batch_never_overwrites_newer_update(
    client: Client, single_node: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A batch that was abandoned without a response reaches the node after a newer update of the same flow."""
    held: list[tuple[Any, ...]] = []
    propose = single_node.node.propose

    def lose_first_attempt(kind: CommandKind, body: bytes, **options: Any) -> Future[ProposalOutcome]:
        if make_record(1).key in body and not held:
            held.append((kind, body, options))
            return Future()
        return propose(kind, body, **options)

    with client.flows.writer(timeout_s=SHORT_TIMEOUT_S, linger_s=0, when_unavailable="fail") as writer:
        writer.put(make_record(0), until="committed")
        monkeypatch.setattr(single_node.node, "propose", lose_first_attempt)
        with pytest.raises(OutcomeUnknown):
            writer.put(make_record(1, 1), until="committed", timeout_s=WAIT_TIMEOUT_S)
        monkeypatch.undo()
        writer.put(make_record(1, 2), until="committed", timeout_s=WAIT_TIMEOUT_S)
        kind, body, options = held[0]
        late = propose(kind, body, session=options["session"], timeout_s=WAIT_TIMEOUT_S)
        assert "no longer kept" in str(late.exception(WAIT_TIMEOUT_S)), "the cluster must reject the delayed batch"
    assert [
        flow.packets_original
        for batch in written_batches(single_node)
        for flow in batch
        if flow.key == make_record(1).key
    ] == [2]


@pytest.mark.slow
def test_concurrent_threads_share_writers(client: Client) -> None:
    def work(writer: FlowWriter, base: int) -> None:
        for count in range(1, 21):
            for number in range(base, base + 20):
                writer.put(make_record(number, count))

    writers = [client.flows.writer(linger_s=0.001) for _ in range(3)]
    threads = [threading.Thread(target=work, args=(writers[number % 3], number * 20)) for number in range(9)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    for writer in writers:
        writer.close()
    assert stored_counts(client) == dict.fromkeys(range(180), 20)


# --- until


@pytest.mark.parametrize("until", ["committed", "all", "applied:node1"])
def test_put_and_barrier_accept_each_acknowledgment_level(client: Client, until: str) -> None:
    with client.flows.writer() as writer:
        writer.put(make_record(1), until=until)
        writer.barrier(until)
    assert stored_counts(client) == {1: 1}


def test_put_waits_for_apply_on_member_given_by_id_or_endpoint(client: Client, single_node: InProcessCluster) -> None:
    with client.flows.writer() as writer:
        writer.put(make_record(1), until=f"applied:{format_id(single_node.node.member.id)}")
        writer.put(make_record(2), until=f"applied:{single_node.endpoints[0]}")
        assert stored_counts(client) == {1: 1, 2: 1}, "the records must be visible when the call returns"


@pytest.mark.parametrize("until", ["", "applied", "applied:", "everywhere"])
def test_put_with_invalid_acknowledgment_level_writes_nothing(client: Client, until: str) -> None:
    with client.flows.writer() as writer:
        with pytest.raises(InvalidArgument, match="until: "):
            writer.put(make_record(1), until=until)
        with pytest.raises(InvalidArgument, match="until: "):
            writer.barrier(until)
    assert not stored_counts(client)


@pytest.mark.slow
def test_wait_for_apply_error_names_unknown_or_unreachable_member(three_nodes: InProcessCluster) -> None:
    with Client(three_nodes.endpoints, timeout_s=WAIT_TIMEOUT_S) as client, client.flows.writer() as writer:
        with pytest.raises(InvalidArgument, match=r"until: 'node9' is neither a member \(node1, node2"):
            writer.put(make_record(1), until="applied:node9")
        assert stored_counts(client) == {}, "an unknown member is rejected before the write"
        writer.put(make_record(1))
        three_nodes.stop_server(2)
        with pytest.raises(NotApplied) as caught:
            writer.put(make_record(2), until="all", timeout_s=SHORT_TIMEOUT_S)
        assert list(caught.value.missing) == ["node3"]
        three_nodes.start_server(2)
        writer.barrier("all")
    with Client(three_nodes.endpoints) as client:
        assert stored_counts(client) == {1: 1, 2: 1}


def test_wait_for_apply_on_all_members_queries_them_concurrently(
    three_nodes: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If they were queried in turn, an unresponsive member would use up the timeout of the others."""
    node, all_queried = three_nodes.node, threading.Barrier(3)
    wait_applied = node.wait_applied

    def wait_applied_together(index: int, *, timeout_s: float | None = None) -> Future[ReadPoint]:
        all_queried.wait(WAIT_TIMEOUT_S)
        return wait_applied(index, timeout_s=timeout_s)

    monkeypatch.setattr(node, "wait_applied", wait_applied_together)
    with Client(three_nodes.endpoints, timeout_s=WAIT_TIMEOUT_S) as client:
        client.flows.put(make_record(1), until="all")


@pytest.mark.slow
def test_barrier_on_all_members_fails_if_one_is_down_despite_commit(three_nodes: InProcessCluster) -> None:
    with Client(three_nodes.endpoints, timeout_s=WAIT_TIMEOUT_S) as client, client.flows.writer() as writer:
        writer.put(make_record(1), until="committed")
        three_nodes.stop_server(1)
        with pytest.raises(NotApplied):
            writer.barrier("all", timeout_s=SHORT_TIMEOUT_S)


@pytest.mark.parametrize(
    "options",
    [
        {"batch_records": 0},
        {"batch_records": 65_537},
        {"batch_bytes": 9 << 20},
        {"in_flight": 0},
        {"linger_s": -1},
        {"records_max": 0},
        {"bytes_max": 0},
        {"when_full": "drop"},
        {"when_unavailable": "drop"},
        {"timeout_s": 0},
    ],
)
def test_writer_rejects_invalid_options(client: Client, options: dict[str, Any]) -> None:
    with pytest.raises(InvalidArgument, match=f"^{next(iter(options))}: "):
        client.flows.writer(**options)
