"""Tests that watches on a node that is partitioned from its peers move to another node, without gaps or duplicates."""

import logging
import threading
from collections.abc import Iterable, Iterator
from contextlib import closing
from typing import Final

import pytest

from rocinante.client import Client, streams
from rocinante.server.api.grpc import constants
from rocinante.stick_tables import TYPES, Column, KeyType, StickTable
from rocinante.stick_tables.batch import StickEntry
from tests.integration.client.flow_helpers import flow_number, tcp_record
from tests.integration.client.servers import SHORT_TIMEOUT_S
from tests.integration.client.servers import InProcessCluster as FakeCluster
from tests.integration.node.helpers import other_nodes
from tests.support.forwarder import Network
from tests.support.partitionable_cluster import PartitionableCluster
from tests.support.polling import wait_until

pytestmark = pytest.mark.slow

TIMEOUT_S: Final = 60.0
WRITES: Final = 20


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PartitionableCluster]:
    with closing(Network()) as network, PartitionableCluster(tmp_path_factory.mktemp("divided"), network) as cluster:
        cluster.start()
        cluster.wait_leader()
        yield cluster


def collect_in_background(changes: Iterable[int]) -> list[int]:
    """Returns a list that a background thread fills from `changes`."""
    collected: list[int] = []
    threading.Thread(target=lambda: collected.extend(changes), daemon=True).start()
    return collected


@pytest.mark.parametrize("role", ["leader", "follower"])
@pytest.mark.parametrize("fault", ["paused", "cut off"])
def test_watches_leave_isolated_node(
    cluster: PartitionableCluster, fault: str, role: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, streams.logger.name)
    leader = cluster.wait_leader()
    node = leader if role == "leader" else other_nodes(cluster, leader)[0]
    table = StickTable(f"{role}-{fault}", KeyType.INT, 4, 0, (Column(TYPES[0]),))
    with (
        Client(cluster.endpoints(), discover=False, timeout_s=TIMEOUT_S) as writer,
        Client(cluster.endpoints(), discover=False, timeout_s=TIMEOUT_S) as reader,
        reader.kv.watch(table.name) as keys,
        reader.flows.watch() as flows,
        reader.sticks.watch(table.name) as sticks,
    ):
        reader._connection.router.record_leader(cluster.endpoint(node))  # makes the watches start on this node
        received = [
            collect_in_background(int(event.item.value) for event in keys),
            collect_in_background(map(flow_number, flows)),
            collect_in_background(int.from_bytes(entry.key) for change in sticks for entry in change.entries),
        ]
        cluster.wait_until(lambda: bool(keys.next_revision and flows.index and sticks.index), "the watches start")
        assert {flows.endpoint, sticks.endpoint} == {cluster.endpoint(node)}
        written = list(range(WRITES))
        try:
            for number in written:
                if number == 1:
                    cluster.pause(node) if fault == "paused" else cluster.partition(node)
                writer.kv.put(table.name, str(number))
                writer.flows.put(tcp_record(number))
                writer.sticks.put(table, [StickEntry(number.to_bytes(4), b"\x01")])
            cluster.wait_until(
                lambda: all(len(values) >= WRITES for values in received), "the watches resume on another node"
            )
        finally:
            cluster.resume(node) if fault == "paused" else cluster.heal(node)
        assert received == [written] * len(received)
        reason = "timed out waiting for a response" if fault == "paused" else "no leader for 3 s"
        assert f"watch disconnected from {cluster.endpoint(node)}: {reason}" in caplog.text


def test_watch_waits_while_cluster_is_leaderless(three_nodes: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """The watch tries one node after another, beyond the client's timeout, and receives the changes that each node
    has."""
    monkeypatch.setattr(constants, "NO_LEADER_TIMEOUT_S", 0.3)
    monkeypatch.setattr(constants, "STREAM_CHECK_INTERVAL_S", 0.05)
    monkeypatch.setattr(streams, "_HEALTHY_AFTER_S", 0.1)
    opened: list[str] = []

    def open_and_record(endpoint: str) -> object:
        opened.append(endpoint)
        return changes._open_stream(endpoint)

    with Client(three_nodes.endpoints, timeout_s=SHORT_TIMEOUT_S) as client:
        client.flows.put([tcp_record(0)])
        three_nodes.node.leader = 0
        with client.flows.watch(snapshot=True) as changes:
            monkeypatch.setattr(changes.stream, "_open_call", open_and_record)
            received = collect_in_background(map(flow_number, filter(lambda change: change.flows, changes)))
            wait_until(lambda: len(opened) * 0.3 > 2 * SHORT_TIMEOUT_S)
            assert received == [0]
            three_nodes.node.be_normal()
            client.flows.put([tcp_record(1)])
            wait_until(lambda: len(received) > 1)
    assert (received, set(opened)) == ([0, 1], set(three_nodes.endpoints))
