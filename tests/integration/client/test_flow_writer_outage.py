"""Tests of the flow writer during outages that outlast its timeout."""

from __future__ import annotations

from concurrent.futures import Future
from typing import Any

import pytest

from rocinante.client import BatchReport, Client
from rocinante.errors import OutcomeUnknown, ResourceExhausted, RocinanteError
from rocinante.flows import decode_batch
from rocinante.server.interfaces import Outcome
from rocinante.state.command import Kind
from tests.integration.client.servers import PATIENCE_S, Cluster
from tests.integration.client.writer_helpers import batches, counts, record
from tests.support.polling import wait_until

SHORT_S = 0.3


@pytest.mark.parametrize("has_session", [True, False], ids=["later", "at startup"])
def test_writer_keeps_records_in_order(
    client: Client, one: Cluster, has_session: bool, caplog: pytest.LogCaptureFixture
) -> None:
    reports: list[BatchReport] = []
    writer = client.flows.writer(timeout_s=SHORT_S, batch_records=2, on_batch=reports.append)
    if has_session:
        writer.put(record(0), until="committed", timeout_s=PATIENCE_S)
    one.shut(0)
    for count in (1, 2):
        future = writer.submit([record(at, count) for at in range(30)])
        assert isinstance(future.exception(PATIENCE_S), OutcomeUnknown)
    with pytest.raises(OutcomeUnknown, match="keeps retrying"):
        writer.flush()
    assert "flow writer is buffering records" in caplog.text
    one.open(0)
    writer.close(timeout_s=PATIENCE_S)
    assert counts(client) == dict.fromkeys(range(30), 2)
    assert [report.error for report in reports if report.error] == []
    written = [flow for batch in batches(one) for flow in batch]
    for at in range(1, 30):
        assert [flow.packets_original for flow in written if flow.key == record(at).key] in ([1, 2], [2])


def test_writer_applies_batch_once_when_responses_are_lost(
    client: Client, one: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    propose = one.node.propose

    def lose_response(kind: Kind, body: bytes, **options: Any) -> Future[Outcome]:
        outcome = propose(kind, body, **options)
        return Future() if record(1).key in body else outcome

    writer = client.flows.writer(timeout_s=SHORT_S)
    monkeypatch.setattr(one.node, "propose", lose_response)
    assert isinstance(writer.submit(record(1)).exception(PATIENCE_S), OutcomeUnknown)
    wait_until(lambda: counts(client) == {1: 1})
    assert isinstance(writer.submit(record(1, 2)).exception(PATIENCE_S), OutcomeUnknown)
    monkeypatch.undo()
    writer.close(timeout_s=PATIENCE_S)
    assert [flow.packets_original for batch in batches(one) for flow in batch] == [1, 2]


def test_writer_stays_within_bounds_during_outage(client: Client, one: Cluster) -> None:
    one.shut(0)
    writer = client.flows.writer(timeout_s=SHORT_S, records_max=10, when_full="raise")
    assert writer.submit([record(at) for at in range(10)]).exception(PATIENCE_S)
    with pytest.raises(ResourceExhausted, match="the writer's buffer is full"):
        writer.put(record(10))
    one.open(0)
    writer.close(timeout_s=PATIENCE_S)
    assert counts(client) == dict.fromkeys(range(10), 1)


def test_writer_close_returns_all_unwritten_records_to_on_batch(client: Client, one: Cluster) -> None:
    one.shut(0)
    reports: list[BatchReport] = []
    writer = client.flows.writer(timeout_s=SHORT_S, batch_records=2, in_flight=2, on_batch=reports.append)
    writer.put([record(at) for at in range(30)])
    with pytest.raises(RocinanteError):
        writer.close()
    wait_until(lambda: sum(report.records for report in reports) == 30)
    returned = {flow.key for report in reports for flow in decode_batch(report.batch)}
    assert returned == {record(at).key for at in range(30)}
    assert writer.counters.failed_records == 30
