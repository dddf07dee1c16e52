"""Tests of the delivery of uncommitted flows to watches."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from rocinante.client import Client, EventKind, FlowWatch
from rocinante.client.writer.writer import FlowWriter
from tests.integration.client.flow_helpers import ports, tcp
from tests.integration.client.servers import PATIENCE_S, Cluster
from tests.support.polling import wait_until


@pytest.fixture
def other(one: Cluster) -> Iterator[Client]:
    with Client(one.endpoints, timeout_s=PATIENCE_S) as client:
        yield client


def writing(client: Client, *, early: bool = False) -> FlowWriter:
    """Returns a writer whose session is already open, because opening one requires a commit."""
    writer = client.flows.writer(early=early)
    writer.put(tcp(0), until="committed")
    return writer


def begun(watch: FlowWatch) -> FlowWatch:
    """Consumes the watch's initial snapshot and returns the watch."""
    while next(watch).kind is not EventKind.SYNCED:
        pass
    return watch


def test_a_flow_comes_early_only_to_other_clients_that_ask(one: Cluster, client: Client, other: Client) -> None:
    with (
        writing(client, early=True) as writer,
        client.flows.watch(snapshot=True, early=True) as own,
        other.flows.watch(snapshot=True, early=True) as asks,
        other.flows.watch(snapshot=True) as does_not,
        other.flows.mirror() as mirror,
    ):
        for watch in (own, asks, does_not):
            begun(watch)
        before = asks.index
        one.node.be_slow()
        written = writer.submit(tcp(1))
        change = next(asks)
        assert (change.kind, change.is_early, ports([change])) == (EventKind.PUT, True, [40001])
        assert (change.index, asks.index) == (before, before), "the resume index must stay before the uncommitted write"
        assert not written.done()
        one.node.be_normal()
        index = written.result(PATIENCE_S).index
        for watch in (own, asks, does_not):
            change = next(watch)
            assert (change.index, change.is_early, ports([change])) == (index, False, [40001])
        wait_until(lambda: mirror.index >= index)
        assert mirror.get(tcp(1)) is not None


def test_writers_pass_nothing_on_unless_they_are_told_to(one: Cluster, client: Client, other: Client) -> None:
    with writing(client) as writer, other.flows.watch(snapshot=True, early=True) as asks:
        begun(asks)
        one.node.be_slow()
        written = writer.submit(tcp(1))
        wait_until(lambda: writer.under_way == 1)
        one.node.be_normal()
        written.result(PATIENCE_S)
        assert not next(asks).is_early


def test_a_batch_that_is_sent_again_is_not_passed_on_again(one: Cluster, other: Client) -> None:
    """The batch may already be committed, and so may newer records of its flows."""
    with (
        Client(one.endpoints, timeout_s=PATIENCE_S, try_timeout_s=0.1) as client,
        writing(client, early=True) as writer,
        other.flows.watch(snapshot=True, early=True) as asks,
    ):
        begun(asks)
        one.node.be_slow()
        written = writer.submit(tcp(1))
        assert next(asks).is_early
        wait_until(lambda: any(flight.tries > 2 for flight in writer._flights))
        one.node.be_normal()
        written.result(PATIENCE_S)
        assert not next(asks).is_early
