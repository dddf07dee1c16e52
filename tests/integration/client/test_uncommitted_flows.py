"""Tests of the delivery of uncommitted flows to watches."""

import pytest

from rocinante.client import Client, EventKind, FlowWatch
from rocinante.client.writer.writer import FlowWriter
from tests.integration.client.flow_helpers import source_ports, tcp_record
from tests.integration.client.servers import WAIT_TIMEOUT_S, InProcessCluster
from tests.support.polling import wait_until


def open_writer(client: Client, *, uncommitted: bool = False) -> FlowWriter:
    """Returns a writer whose session is already open, because opening one requires a commit."""
    writer = client.flows.writer(uncommitted=uncommitted)
    writer.put(tcp_record(0), until="committed")
    return writer


def skip_snapshot(watch: FlowWatch) -> FlowWatch:
    """Consumes the watch's initial snapshot and returns the watch."""
    while next(watch).kind is not EventKind.SYNCED:
        pass
    return watch


def test_uncommitted_flow_reaches_only_other_clients_that_opted_in(
    single_node: InProcessCluster, client: Client, other: Client
) -> None:
    with (
        open_writer(client, uncommitted=True) as writer,
        client.flows.watch(snapshot=True, uncommitted=True) as own_watch,
        other.flows.watch(snapshot=True, uncommitted=True) as uncommitted_watch,
        other.flows.watch(snapshot=True) as committed_watch,
        other.flows.mirror() as mirror,
    ):
        for watch in (own_watch, uncommitted_watch, committed_watch):
            skip_snapshot(watch)
        before = uncommitted_watch.index
        single_node.node.be_slow()
        written = writer.submit(tcp_record(1))
        change = next(uncommitted_watch)
        assert (change.kind, change.is_uncommitted, source_ports([change])) == (EventKind.PUT, True, [40001])
        assert (change.index, uncommitted_watch.index) == (before, before), (
            "the resume index must stay before the uncommitted write"
        )
        assert not written.done()
        single_node.node.be_normal()
        index = written.result(WAIT_TIMEOUT_S).index
        for watch in (own_watch, uncommitted_watch, committed_watch):
            change = next(watch)
            assert (change.index, change.is_uncommitted, source_ports([change])) == (index, False, [40001])
        wait_until(lambda: mirror.index >= index)
        assert mirror.get(tcp_record(1)) is not None


def test_writer_disables_delivery_before_commit_by_default(
    single_node: InProcessCluster, client: Client, other: Client
) -> None:
    with open_writer(client) as writer, other.flows.watch(snapshot=True, uncommitted=True) as uncommitted_watch:
        skip_snapshot(uncommitted_watch)
        single_node.node.be_slow()
        written = writer.submit(tcp_record(1))
        wait_until(lambda: writer.in_flight_count == 1)
        single_node.node.be_normal()
        written.result(WAIT_TIMEOUT_S)
        assert not next(uncommitted_watch).is_uncommitted


@pytest.mark.slow
def test_retried_batch_is_not_redelivered_before_commit(single_node: InProcessCluster, other: Client) -> None:
    """The batch may already be committed, and so may newer records of its flows."""
    with (
        Client(single_node.endpoints, timeout_s=WAIT_TIMEOUT_S, try_timeout_s=0.1) as client,
        open_writer(client, uncommitted=True) as writer,
        other.flows.watch(snapshot=True, uncommitted=True) as uncommitted_watch,
    ):
        skip_snapshot(uncommitted_watch)
        single_node.node.be_slow()
        written = writer.submit(tcp_record(1))
        assert next(uncommitted_watch).is_uncommitted
        wait_until(lambda: any(flight.tries > 2 for flight in writer._in_flight_batches))
        single_node.node.be_normal()
        written.result(WAIT_TIMEOUT_S)
        assert not next(uncommitted_watch).is_uncommitted
