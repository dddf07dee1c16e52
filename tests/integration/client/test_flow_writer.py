"""Tests of the flow writer's batching, ordering and backpressure."""

from __future__ import annotations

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
from rocinante.server.interfaces import Outcome, ReadPoint, SessionRef
from rocinante.state.command import Kind
from rocinante.tables.events import FlowChanges
from tests.integration.client.chaos_proxy import ChaosProxy, Cut
from tests.integration.client.servers import PATIENCE_S, WHILE_S, Cluster
from tests.integration.client.writer_helpers import batches, counts, record
from tests.support.polling import wait_until

WAYS: list[tuple[str, Any, int]] = [
    ("one record", record(1), 1),
    ("several", [record(1), record(2)], 2),
    ("generator", lambda: (record(at) for at in range(3)), 3),
    ("none", [], 0),
    ("both families", [record(1), FlowRecord(FlowTuple.from_text("udp", "[::1]:1", "[::2]:2"))], 2),
    ("backend name", record(1, backend_name="web"), 1),
    ("encoded batch", encode_batch([record(1), record(2)])[0], 2),
    ("packed batch", bytes(packed(encode_batch([record(at) for at in range(9)])[0])), 9),
    ("columns", FlowColumns(source=[0x0A000001, 0x0A000002], destination="192.0.2.1", protocol=6), 2),
]


@pytest.mark.parametrize(("flows", "records"), [pytest.param(*rest, id=name) for name, *rest in WAYS])
def test_the_ways_to_put(client: Client, flows: Any, records: int) -> None:
    with client.flows.writer() as writer:
        result = writer.put(flows() if callable(flows) else flows, until="committed")
        assert result is not None
        assert result.records == records
        assert len(list(client.flows.list())) == records
        assert writer.counters.acknowledged == records


def test_a_large_batch_travels_packed_and_is_told_as_it_was(client: Client, one: Cluster) -> None:
    watch = one.node.watch()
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
        for flows in (large, record(1)):
            writer.put(flows, until="committed", timeout_s=PATIENCE_S)
    changes: list[FlowChanges] = []
    while len(changes) < 2:
        events = watch.get(PATIENCE_S)
        assert events is not None
        changes += events.flows
    assert [len(change.written) < len(change.batch) for change in changes] == [True, False]
    assert encode_columns(large) == [changes[0].batch]


def test_what_is_put_is_there_after_a_flush_and_after_closing(client: Client) -> None:
    with client.flows.writer() as writer:
        for at in range(100):
            writer.put(record(at))
        writer.flush()
        assert counts(client) == dict.fromkeys(range(100), 1)
        writer.put(record(7, 2))
    assert counts(client)[7] == 2
    with pytest.raises(Unavailable, match="closed"):
        writer.put(record(1))
    writer.close()


def test_the_first_goes_at_once_and_the_next_are_collected(client: Client, one: Cluster) -> None:
    """With no batch in flight, the writer sends immediately. Otherwise it waits for `linger_s` or until a batch is
    full."""
    with client.flows.writer(linger_s=30, batch_records=10) as writer:
        writer.put(record(0), until="committed", timeout_s=PATIENCE_S)
        one.node.be_slow()
        writer.put(record(1))
        wait_until(lambda: writer.under_way == 1)
        for at in range(2, 11):
            writer.put(record(at))
        assert (writer.under_way, writer.waiting) == (1, 9), "the other records wait for a full batch"
        writer.put(record(11))
        wait_until(lambda: writer.under_way == 11)
        one.node.be_normal()
        writer.flush()
    assert [len(batch) for batch in batches(one)] == [1, 1, 10]


def test_one_batch_that_takes_long_stops_no_others_answers(
    client: Client, one: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Later batches complete until the session window is full. The next one then waits for the slow batch."""
    monkeypatch.setattr(session, "SESSION_WINDOW_MAX", 4)
    propose = one.node.propose
    held: list[tuple[Future[Outcome], Future[Outcome]]] = []

    def hold(kind: Kind, body: bytes, **options: Any) -> Future[Outcome]:
        made = propose(kind, body, **options)
        if record(0).key not in body:
            return made
        held.append((Future(), made))
        return held[-1][0]

    monkeypatch.setattr(one.node, "propose", hold)
    with client.flows.writer(timeout_s=PATIENCE_S, linger_s=0) as writer:
        slow = writer.submit(record(0))
        wait_until(lambda: bool(held))
        for at in range(1, 4):
            writer.put(record(at), until="committed")
        with pytest.raises(OutcomeUnknown, match="keeps retrying"):
            writer.put(record(4), until="committed", timeout_s=0.2)
        assert not slow.done()
        monkeypatch.undo()
        for late, made in held:
            if late.set_running_or_notify_cancel():
                late.set_result(made.result(PATIENCE_S))
        writer.flush()
        assert slow.result().records == 1
    assert counts(client) == dict.fromkeys(range(5), 1)


def test_updates_of_a_flow_coalesce_and_the_last_one_counts(client: Client, one: Cluster) -> None:
    with client.flows.writer(linger_s=0) as writer:
        writer.put(record(0), until="committed")
        one.node.be_slow()
        writer.put(record(1))
        wait_until(lambda: writer.under_way == 1)
        for count in range(1, 50):
            writer.put([record(1, count), record(2, count)])
        wait_until(lambda: writer.under_way == 2)
        # The second flow was sent at some point in the loop. Its later updates wait, like those of the first flow.
        assert writer.waiting in (1, 2), "an update must wait while its flow is in flight"
        for count in range(50, 100):
            writer.put([record(2, count), record(1, count, backend_name="web")])
        assert writer.waiting == 2
        one.node.be_normal()
        writer.flush()
        assert writer.counters.coalesced == writer.counters.records - writer.counters.acknowledged > 100
    assert counts(client) == {0: 1, 1: 99, 2: 99}
    assert sum(map(len, batches(one))) < 10
    for at in (1, 2):
        seen = [flow.packets_original for batch in batches(one) for flow in batch if flow.key == record(at).key]
        assert seen == sorted(seen)


def test_a_flow_that_gets_or_loses_its_name_is_one_flow(client: Client, one: Cluster) -> None:
    """The backend name changes the record's kind and thus its batch, but the latest record still wins."""
    with client.flows.writer(linger_s=0) as writer:
        writer.put(record(0), until="committed")
        one.node.be_slow()
        kinds: list[dict[str, Any]] = [{}, {"backend_name": "web"}, {"backend": Backend(bytes(16), 1)}, {}]
        for at, first in enumerate(kinds, 1):
            for other in kinds:
                writer.put(record(100 + at, 1, **first))
                writer.put(record(100 + at, 2, **other))
        one.node.be_normal()
    assert counts(client) == {0: 1, **dict.fromkeys(range(101, 105), 2)}


def test_a_waiter_is_served_by_the_record_that_replaced_its_own(client: Client, one: Cluster) -> None:
    with client.flows.writer(linger_s=0) as writer:
        writer.put(record(1), until="committed")
        one.node.be_slow()
        writer.put(record(1, 2))
        wait_until(lambda: writer.under_way == 1)
        early = writer.submit([record(1, 3), record(2, 3)])
        late = writer.submit(record(1, 4))
        assert not early.done()
        one.node.be_normal()
        assert early.result(PATIENCE_S).index == late.result(PATIENCE_S).index
        assert counts(client)[1] == 4


def test_reports_of_each_batch(client: Client) -> None:
    reports: list[BatchReport] = []
    with client.flows.writer(on_batch=reports.append) as writer:
        result = writer.put([record(at) for at in range(10)], until="committed")
    assert result is not None
    (report,) = reports
    assert (report.records, report.index, report.error, report.tries) == (10, result.index, None, 1)
    assert report.size_bytes == 12 + 10 * 90
    assert 0 < report.latency_s < PATIENCE_S
    assert writer.metrics()["flow_writer_acknowledged_total"] == 10


BAD: list[tuple[Any, str]] = [
    (FlowRecord(FlowTuple(0, 6, b"123", 1, b"4567", 2)), r"flows\[0\]\.original\.source"),
    ([record(1), record(2, application_data=bytes(2000))], r"flows\[1\]\.application_data: has 2000 bytes, the maximum is 1024"),
    (b"RFB1", "batch"),
    (FlowColumns(source=[1, 2], destination=[3, 4], protocol=[6, 300]), r"flows\[1\]\.protocol"),
]


@pytest.mark.parametrize(("flows", "told"), BAD)
def test_a_bad_record_is_refused_alone(client: Client, flows: Any, told: str) -> None:
    """An invalid record never enters a batch with other callers' records."""
    with client.flows.writer() as writer:
        writer.put(record(7))
        with pytest.raises(InvalidArgument, match=told):
            writer.put(flows)
    assert counts(client) == {7: 1}


def test_a_full_writer_blocks_or_refuses(client: Client, one: Cluster) -> None:
    with client.flows.writer(records_max=10, linger_s=0) as writer:
        writer.put(record(0), until="committed")
        one.node.be_slow()
        writer.put([record(at) for at in range(10)])
        with pytest.raises(ResourceExhausted, match="the writer's buffer is full"):
            writer.put(record(10), timeout_s=0.05)
        waiting = threading.Thread(target=writer.put, args=(record(11),))
        waiting.start()
        one.node.be_normal()
        waiting.join(PATIENCE_S)
        assert not waiting.is_alive(), "the put must return once there is capacity"
        assert writer.counters.blocked_s > 0.04
    with client.flows.writer(records_max=1, when_full="raise") as writer:
        one.node.be_slow()
        writer.put(record(12))
        with pytest.raises(ResourceExhausted):
            writer.put(record(13))
        one.node.be_normal()
    assert set(counts(client)) == {*range(10), 11, 12}


def test_a_busy_cluster_slows_it_down_and_fails_nothing(client: Client, one: Cluster) -> None:
    with client.flows.writer(linger_s=0, batch_records=5, timeout_s=PATIENCE_S) as writer:
        writer.put(record(0), until="committed")
        one.node.be_refusing(ResourceExhausted("too many requests wait"))
        for at in range(100):
            writer.put(record(at))
        wait_until(lambda: any(flight.throttled_attempts > 3 for flight in writer._in_flight_batches))
        one.node.be_normal()
        writer.flush()
        assert (writer.counters.failed_batches, writer.counters.slowed > 3) == (0, True)
    assert counts(client) == dict.fromkeys(range(100), 1)


def test_what_is_refused_for_good_is_reported(client: Client, one: Cluster) -> None:
    """The writer retries until its timeout, then reports the batch so that the caller can put it again."""
    reports: list[BatchReport] = []
    with client.flows.writer(timeout_s=WHILE_S, on_batch=reports.append) as writer:
        writer.put(record(0), until="committed")
        one.node.be_refusing(ResourceExhausted("the table is full"))
        with pytest.raises(ResourceExhausted, match="the table is full"):
            writer.put(record(1), until="committed", timeout_s=PATIENCE_S)
        one.node.be_normal()
        failed = reports[-1]
        assert isinstance(failed.error, ResourceExhausted)
        writer.put(failed.batch, until="committed")
    assert counts(client) == {0: 1, 1: 1}


def test_a_failure_that_nobody_was_told_of_is_raised_by_the_next_flush(client: Client, one: Cluster) -> None:
    writer = client.flows.writer(timeout_s=WHILE_S, when_unavailable="fail")
    writer.put(record(0), until="committed")
    one.node.be_without_leader()
    writer.put(record(1))
    wait_until(lambda: writer.counters.failed_batches == 1)
    one.node.be_normal()
    with pytest.raises(Unavailable):
        writer.flush()
    writer.put(record(2))
    writer.close()
    assert counts(client) == {0: 1, 2: 1}


def test_closing_a_writer_whose_cluster_is_away_ends_in_time(one: Cluster) -> None:
    with Client(one.endpoints, timeout_s=WHILE_S) as client:
        writer = client.flows.writer()
        writer.put(record(0), until="committed")
        one.node.be_slow()
        sent = writer.submit(record(1))
        wait_until(lambda: writer.under_way == 1)
        waits = writer.submit(record(1, 2))
        with pytest.raises(RocinanteError):
            writer.close(timeout_s=0.2)
        assert type(sent.exception(PATIENCE_S)) is OutcomeUnknown, "the record may still be written"
        assert type(waits.exception(PATIENCE_S)) is Unavailable
        one.node.be_normal()


def test_a_client_closes_its_writer_and_says_what_it_could_not_write(one: Cluster) -> None:
    client = Client(one.endpoints, timeout_s=WHILE_S)
    writer = client.flows.writer()
    writer.put(record(0), until="committed")
    one.node.be_slow()
    writer.put(record(1))
    wait_until(lambda: writer.under_way == 1)
    with pytest.raises(OutcomeUnknown):
        client.close()
    with pytest.raises(Unavailable, match="closed"):
        writer.put(record(2))
    client.close()  # the second close raises nothing
    one.node.be_normal()


def test_a_function_of_the_application_that_fails_costs_nobody_his_records(client: Client) -> None:
    def fail(_report: BatchReport) -> None:
        raise RuntimeError("bug in the application's callback")

    with client.flows.writer(on_batch=fail) as writer:
        for at in range(2):
            writer.put(record(at), until="committed")
    assert counts(client) == {0: 1, 1: 1}


def test_the_application_hears_of_one_batch_at_a_time(client: Client) -> None:
    inside, reports = threading.Lock(), []

    def note(_report: BatchReport) -> None:
        reports.append(inside.acquire(blocking=False))
        threading.Event().wait(0.001)
        inside.release()

    with client.flows.writer(linger_s=0, on_batch=note) as writer:
        for at in range(200):
            writer.put(record(at))
    assert all(reports)
    assert len(counts(client)) == 200


def test_who_was_refused_a_part_waits_for_nothing(client: Client, one: Cluster) -> None:
    """A put with two kinds of records has two parts. If the second is rejected, no waiter may be left waiting for
    it."""
    other_kind = FlowRecord(FlowTuple.from_text("udp", "[::1]:1", "[::2]:2"))
    with client.flows.writer(records_max=2, when_full="raise", linger_s=0) as writer:
        writer.put(record(0), until="committed")
        one.node.be_slow()
        writer.put(record(1))
        with pytest.raises(ResourceExhausted, match="1 records of this put were accepted"):
            writer.submit([record(2), other_kind])
        assert getattr(writer, "_wrapped", writer)._waiters == []  # unwraps the asyncio writer
        one.node.be_normal()
    assert counts(client).keys() == {0, 1, 2}


@pytest.mark.parametrize("how", list(Cut))
def test_a_lost_connection_applies_once(how: Cut, one: Cluster) -> None:
    with (
        closing(ChaosProxy(one.grpc_ports[0])) as proxy,
        Client(proxy.endpoint, discover=False, timeout_s=PATIENCE_S) as client,
        client.flows.writer() as writer,
    ):
        writer.put(record(0), until="committed")
        proxy.cut(record(1).key, how, lambda: one.node.state_machine.flows_count() == 2)
        writer.put(record(1), until="committed")
        assert (writer.counters.retries, proxy.made) == (1, [how])
    assert [len(batch) for batch in batches(one)] == [1, 1]


def test_a_session_that_the_cluster_forgot_is_opened_again(client: Client, one: Cluster) -> None:
    with client.flows.writer() as writer:
        writer.put(record(0), until="committed")
        client.flows.put([record(9)])
        session = writer._sender._last_session
        one.node.propose(Kind.SESSION_CLOSE, b"", session=SessionRef(session, 1)).result(PATIENCE_S)
        writer.put(record(1), until="committed")
        assert writer._sender._last_session != session
    assert counts(client) == {0: 1, 1: 1, 9: 1}


def test_a_batch_that_arrives_late_never_overtakes(
    client: Client, one: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A batch that was abandoned without a response reaches the node after a newer update of the same flow."""
    held: list[tuple[Any, ...]] = []
    propose = one.node.propose

    def lose(kind: Kind, body: bytes, **more: Any) -> Future[Outcome]:
        if record(1).key in body and not held:
            held.append((kind, body, more))
            return Future()
        return propose(kind, body, **more)

    with client.flows.writer(timeout_s=WHILE_S, linger_s=0, when_unavailable="fail") as writer:
        writer.put(record(0), until="committed")
        monkeypatch.setattr(one.node, "propose", lose)
        with pytest.raises(OutcomeUnknown):
            writer.put(record(1, 1), until="committed", timeout_s=PATIENCE_S)
        monkeypatch.undo()
        writer.put(record(1, 2), until="committed", timeout_s=PATIENCE_S)
        kind, body, more = held[0]
        late = propose(kind, body, session=more["session"], timeout_s=PATIENCE_S)
        assert "no longer kept" in str(late.exception(PATIENCE_S)), "the cluster must reject the delayed batch"
    assert [flow.packets_original for batch in batches(one) for flow in batch if flow.key == record(1).key] == [2]


def test_many_threads_and_many_writers_on_one_client(client: Client) -> None:
    def work(writer: FlowWriter, base: int) -> None:
        for count in range(1, 21):
            for at in range(base, base + 20):
                writer.put(record(at, count))

    writers = [client.flows.writer(linger_s=0.001) for _ in range(3)]
    threads = [threading.Thread(target=work, args=(writers[at % 3], at * 20)) for at in range(9)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    for writer in writers:
        writer.close()
    assert counts(client) == dict.fromkeys(range(180), 20)


# --- until


@pytest.mark.parametrize("where", ["committed", "all", "applied:node1"])
def test_until(client: Client, where: str) -> None:
    with client.flows.writer() as writer:
        writer.put(record(1), until=where)
        writer.barrier(where)
    assert counts(client) == {1: 1}


def test_until_by_id_and_endpoint(client: Client, one: Cluster) -> None:
    with client.flows.writer() as writer:
        writer.put(record(1), until=f"applied:{format_id(one.node.member.id)}")
        writer.put(record(2), until=f"applied:{one.endpoints[0]}")
        assert counts(client) == {1: 1, 2: 1}, "the records must be visible when the call returns"


@pytest.mark.parametrize("where", ["", "applied", "applied:", "everywhere"])
def test_an_until_that_is_none_writes_nothing(client: Client, where: str) -> None:
    with client.flows.writer() as writer:
        with pytest.raises(InvalidArgument, match="until: "):
            writer.put(record(1), until=where)
        with pytest.raises(InvalidArgument, match="until: "):
            writer.barrier(where)
    assert not counts(client)


def test_a_member_that_there_is_not_or_that_does_not_answer_is_named(three: Cluster) -> None:
    with Client(three.endpoints, timeout_s=PATIENCE_S) as client, client.flows.writer() as writer:
        with pytest.raises(InvalidArgument, match=r"until: 'node9' is neither a member \(node1, node2"):
            writer.put(record(1), until="applied:node9")
        assert counts(client) == {}, "an unknown member is rejected before the write"
        writer.put(record(1))
        three.shut(2)
        with pytest.raises(NotApplied) as caught:
            writer.put(record(2), until="all", timeout_s=WHILE_S)
        assert list(caught.value.missing) == ["node3"]
        three.open(2)
        writer.barrier("all")
    with Client(three.endpoints) as client:
        assert counts(client) == {1: 1, 2: 1}


def test_all_members_are_asked_at_the_same_time(three: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """If they were queried in turn, an unresponsive member would use up the timeout of the others."""
    node, asked = three.node, threading.Barrier(3)
    wait_applied = node.wait_applied

    def together(index: int, *, timeout_s: float | None = None) -> Future[ReadPoint]:
        asked.wait(PATIENCE_S)
        return wait_applied(index, timeout_s=timeout_s)

    monkeypatch.setattr(node, "wait_applied", together)
    with Client(three.endpoints, timeout_s=PATIENCE_S) as client:
        client.flows.put(record(1), until="all")


def test_a_barrier_after_everything_was_acknowledged_still_waits_for_the_members(three: Cluster) -> None:
    with Client(three.endpoints, timeout_s=PATIENCE_S) as client, client.flows.writer() as writer:
        writer.put(record(1), until="committed")
        three.shut(1)
        with pytest.raises(NotApplied):
            writer.barrier("all", timeout_s=WHILE_S)


@pytest.mark.parametrize(
    "options",
    [
        {"batch_records": 0},
        {"batch_records": 65_537},
        {"batch_bytes": 9 << 20},
        {"in_flight": 0},
        {"linger_s": -1},
        {"when_full": "drop"},
        {"when_unavailable": "drop"},
        {"timeout_s": 0},
    ],
)
def test_options_that_cannot_be(client: Client, options: dict[str, Any]) -> None:
    with pytest.raises(InvalidArgument, match=next(iter(options))):
        client.flows.writer(**options)
