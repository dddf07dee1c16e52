"""Tests of the flow writer during outages that outlast its timeout."""

from concurrent.futures import Future
from typing import Any

import pytest

from rocinante.client import BatchReport, Client
from rocinante.error_fragments import Alarm
from rocinante.errors import FailedPrecondition, OutcomeUnknown, ResourceExhausted, RocinanteError
from rocinante.flows import decode_batch
from rocinante.server.interfaces import ProposalOutcome
from rocinante.state.command import CommandKind
from tests.integration.client.servers import WAIT_TIMEOUT_S, InProcessCluster
from tests.integration.client.writer_helpers import make_record, stored_counts, written_batches
from tests.support.polling import wait_until

pytestmark = pytest.mark.slow

SHORT_S = 0.3


@pytest.mark.parametrize("has_session", [True, False], ids=["later", "at startup"])
def test_writer_keeps_records_in_order(
    client: Client, single_node: InProcessCluster, has_session: bool, caplog: pytest.LogCaptureFixture
) -> None:
    reports: list[BatchReport] = []
    writer = client.flows.writer(timeout_s=SHORT_S, batch_records=2, on_batch=reports.append)
    if has_session:
        writer.put(make_record(0), until="committed", timeout_s=WAIT_TIMEOUT_S)
    single_node.stop_server(0)
    for count in (1, 2):
        future = writer.submit([make_record(number, count) for number in range(30)])
        assert isinstance(future.exception(WAIT_TIMEOUT_S), OutcomeUnknown)
    with pytest.raises(OutcomeUnknown, match="keeps retrying"):
        writer.flush()
    assert "flow writer is buffering records" in caplog.text
    single_node.start_server(0)
    writer.close(timeout_s=WAIT_TIMEOUT_S)
    assert stored_counts(client) == dict.fromkeys(range(30), 2)
    assert [report.error for report in reports if report.error] == []
    written = [flow for batch in written_batches(single_node) for flow in batch]
    for number in range(1, 30):
        assert [flow.packets_original for flow in written if flow.key == make_record(number).key] in ([1, 2], [2])


def test_writer_applies_batch_once_despite_lost_responses(
    client: Client, single_node: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    propose = single_node.node.propose

    def lose_response(kind: CommandKind, body: bytes, **options: Any) -> Future[ProposalOutcome]:
        outcome = propose(kind, body, **options)
        return Future() if make_record(1).key in body else outcome

    writer = client.flows.writer(timeout_s=SHORT_S)
    monkeypatch.setattr(single_node.node, "propose", lose_response)
    assert isinstance(writer.submit(make_record(1)).exception(WAIT_TIMEOUT_S), OutcomeUnknown)
    wait_until(lambda: stored_counts(client) == {1: 1})
    assert isinstance(writer.submit(make_record(1, 2)).exception(WAIT_TIMEOUT_S), OutcomeUnknown)
    monkeypatch.undo()
    writer.close(timeout_s=WAIT_TIMEOUT_S)
    assert [flow.packets_original for batch in written_batches(single_node) for flow in batch] == [1, 2]


def reject_writes(node: Any, monkeypatch: pytest.MonkeyPatch, error: RocinanteError) -> None:
    def reject(kind: CommandKind, body: bytes, **options: Any) -> Future[ProposalOutcome]:
        if make_record(1).key in body:
            raise error
        return propose(kind, body, **options)

    propose = node.propose
    monkeypatch.setattr(node, "propose", reject)


def test_writer_keeps_records_while_a_disk_is_low(
    client: Client, single_node: InProcessCluster, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    writer = client.flows.writer(timeout_s=SHORT_S)
    writer.put(make_record(0), until="committed", timeout_s=WAIT_TIMEOUT_S)
    reject_writes(single_node.node, monkeypatch, ResourceExhausted(f"{Alarm.DISK_FULL} on node1"))
    writer.put(make_record(1))
    wait_until(lambda: f"flow writer is buffering records ({Alarm.DISK_FULL}" in caplog.text)
    monkeypatch.undo()
    writer.close(timeout_s=WAIT_TIMEOUT_S)
    assert stored_counts(client) == {0: 1, 1: 1}


def test_writer_logs_a_drop_when_it_happens(
    client: Client, single_node: InProcessCluster, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    writer = client.flows.writer()
    reject_writes(single_node.node, monkeypatch, FailedPrecondition("refused"))
    writer.put(make_record(1))
    wait_until(lambda: "flow writer dropped 1 records: refused" in caplog.text)
    with pytest.raises(FailedPrecondition):
        writer.close(timeout_s=WAIT_TIMEOUT_S)


def test_writer_stays_within_bounds_during_outage(client: Client, single_node: InProcessCluster) -> None:
    single_node.stop_server(0)
    writer = client.flows.writer(timeout_s=SHORT_S, records_max=10, when_full="raise")
    assert writer.submit([make_record(number) for number in range(10)]).exception(WAIT_TIMEOUT_S)
    with pytest.raises(ResourceExhausted, match="the writer's buffer is full"):
        writer.put(make_record(10))
    single_node.start_server(0)
    writer.close(timeout_s=WAIT_TIMEOUT_S)
    assert stored_counts(client) == dict.fromkeys(range(10), 1)


def test_writer_close_reports_all_unwritten_records(client: Client, single_node: InProcessCluster) -> None:
    single_node.stop_server(0)
    reports: list[BatchReport] = []
    writer = client.flows.writer(timeout_s=SHORT_S, batch_records=2, in_flight=2, on_batch=reports.append)
    writer.put([make_record(number) for number in range(30)])
    with pytest.raises(RocinanteError):
        writer.close()
    wait_until(lambda: sum(report.records for report in reports) == 30)
    returned = {flow.key for report in reports for flow in decode_batch(report.batch)}
    assert returned == {make_record(number).key for number in range(30)}
    assert writer.counters.failed_records == 30


def test_close_counts_records_that_failed_earlier(client: Client, single_node: InProcessCluster) -> None:
    client.flows.put(make_record(0))
    single_node.node.be_refusing(FailedPrecondition("rejected"))
    writer = client.flows.writer()
    writer.put(make_record(1))
    wait_until(lambda: writer.counters.failed_records == 1)
    with pytest.raises(FailedPrecondition):
        writer.flush()  # reports that record
    with pytest.MonkeyPatch.context() as patch:  # so that the records share a batch
        patch.setattr(writer, "_wake_sender_thread", lambda: None)
        writer.put([make_record(2), make_record(3)])
    with pytest.raises(FailedPrecondition):
        writer.put(make_record(4), until="committed")
    with pytest.raises(FailedPrecondition, match=r"rejected; dropped 3 unacknowledged records$"):
        writer.close()
    writer.close()
