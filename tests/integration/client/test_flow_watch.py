"""Tests that a flow watch neither loses nor repeats changes when its node fails."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from rocinante.client import Client, FlowChange, FlowSelection, FlowWatch, log_watch
from rocinante.flows import FlowRecord, FlowTuple
from rocinante.server.api.grpc import constants
from tests.integration.client.flow_helpers import flow_number, source_ports, tcp_record, write_to_node
from tests.integration.client.servers import WAIT_TIMEOUT_S, InProcessCluster
from tests.support.polling import wait_until

pytestmark = pytest.mark.slow

LARGE_WRITE_FLOWS = 60_000


@contextmanager
def read_in_background(changes: FlowWatch, count: int) -> Iterator[list[FlowChange]]:
    """Reads `count` changes on a background thread. The yielded list is complete when the context exits."""
    received: list[FlowChange] = []
    reader = threading.Thread(target=lambda: received.extend(next(changes) for _ in range(count)))
    reader.start()
    yield received
    reader.join(WAIT_TIMEOUT_S)
    assert len(received) == count


def test_flow_watch_resumes_before_first_change(single_node: InProcessCluster, client: Client) -> None:
    before = write_to_node(single_node, tcp_record(0))
    with client.flows.watch() as changes, read_in_background(changes, 10) as received:
        wait_until(lambda: changes.index >= before)
        single_node.stop_server(0)
        for number in range(1, 11):
            write_to_node(single_node, tcp_record(number))
        single_node.start_server(0)
    assert source_ports(received) == [40000 + number for number in range(1, 11)]


def test_idle_flow_watch_resumes_from_progress_index(single_node: InProcessCluster, client: Client) -> None:
    with client.flows.watch(FlowSelection(port=[40002])) as changes, read_in_background(changes, 1) as received:
        for _ in range(20):
            last = write_to_node(single_node, tcp_record(1))
        wait_until(lambda: changes.index >= last)
        single_node.stop_server(0)
        single_node.node.clear_watch_history()
        write_to_node(single_node, tcp_record(1), tcp_record(2))
        single_node.start_server(0)
    assert source_ports(received) == [40002]


@pytest.mark.parametrize(
    "records_max", [constants.FLOW_WATCH_RECORDS_MAX, 700], ids=["same chunk size", "different chunk size"]
)
def test_flow_watch_resumes_in_middle_of_multi_response_write(
    single_node: InProcessCluster, client: Client, monkeypatch: pytest.MonkeyPatch, records_max: int
) -> None:
    sources = [(10 << 24 | number).to_bytes(4, "big") for number in range(LARGE_WRITE_FLOWS)]
    records = [FlowRecord(FlowTuple(0, 6, source, 7, b"\xc0\0\2\1", 443), updated_ms=1) for source in sources]
    with client.flows.watch(from_index=write_to_node(single_node, tcp_record(1))) as changes:
        index = write_to_node(single_node, *records)
        received = [next(changes)]
        assert changes.index < index
        single_node.stop_server(0)
        monkeypatch.setattr(constants, "FLOW_WATCH_RECORDS_MAX", records_max)
        single_node.start_server(0)
        while sum(len(change.flows) for change in received) < LARGE_WRITE_FLOWS:
            received.append(next(changes))
        write_to_node(single_node, tcp_record(2))
        last = next(changes)
        assert changes.index == index
    assert [entry.record.original.source for change in received for entry in change.flows] == sources
    assert source_ports([last]) == [40002]


def test_watch_resume_index_does_not_skip_partially_received_write(
    single_node: InProcessCluster, client: Client
) -> None:
    records = [tcp_record(number) for number in range(3 * constants.FLOW_WATCH_RECORDS_MAX)]
    with client.flows.watch(from_index=write_to_node(single_node, tcp_record(1))) as changes:
        write_to_node(single_node, *records)
        assert len(next(changes).flows) < len(records)
        index = changes.index
    seen_ports: set[int] = set()
    with client.flows.watch(from_index=index) as changes:
        while len(seen_ports) < len(records):
            seen_ports.update(source_ports([next(changes)]))


def test_uncommitted_flow_watch_follows_leader_without_gaps(
    three_nodes: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The second round's leader is stopped; the others only transfer leadership."""
    monkeypatch.setattr(log_watch, "LEADER_MOVE_INTERVAL_S", 0.0)
    numbers: list[int] = []
    with (
        Client(three_nodes.endpoints, timeout_s=WAIT_TIMEOUT_S) as client,
        client.flows.watch(uncommitted=True) as changes,
    ):
        threading.Thread(target=lambda: numbers.extend(map(flow_number, changes)), daemon=True).start()
        wait_until(lambda: changes.index)
        written = 0

        def watch_is_on_node(node_index: int) -> bool:
            nonlocal written
            client.flows.put([tcp_record(written)])
            written += 1
            return changes.endpoint == three_nodes.endpoints[node_index]

        for node_index in (1, 2, 0, 1):
            three_nodes.transfer_leadership(node_index)
            wait_until(lambda: watch_is_on_node(node_index))  # noqa: B023  # called before the next iteration
            if node_index == 2:
                three_nodes.stop_server(node_index)
                three_nodes.transfer_leadership(0)
                three_nodes.start_server(node_index)
        wait_until(lambda: len(numbers) >= written)
    assert numbers == list(range(written))


def test_uncommitted_flow_watch_throttles_reconnects_to_new_leader(
    three_nodes: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log_watch, "LEADER_MOVE_INTERVAL_S", float("inf"))
    before = write_to_node(three_nodes, tcp_record(0))
    with (
        Client(three_nodes.endpoints, timeout_s=WAIT_TIMEOUT_S) as client,
        client.flows.watch(from_index=before, uncommitted=True) as changes,
    ):
        nodes, number = [], 0
        for node_index in (0, 1, 2, 0, 1, 2):
            three_nodes.transfer_leadership(node_index)
            while client.leader != three_nodes.endpoints[node_index]:
                client.flows.put([tcp_record(number)])
                assert flow_number(next(changes)) == number
                number += 1
            nodes.append(changes.endpoint)
    assert len([node for node, last in zip(nodes[1:], nodes, strict=False) if node != last]) == 1
