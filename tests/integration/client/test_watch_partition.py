"""Tests that watches on a node that is partitioned from its peers move to another node, without gaps or duplicates."""

from __future__ import annotations

import logging
import threading
from collections.abc import Iterable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Final

import pytest

from rocinante.client import Client, streams
from rocinante.server.api.grpc import bounds
from rocinante.sticks import TYPES, Column, KeyType, StickTable
from rocinante.sticks.batch import StickEntry
from tests.integration.client.flow_helpers import number_of, tcp
from tests.integration.client.servers import WHILE_S
from tests.integration.client.servers import Cluster as Doors
from tests.integration.node.helpers import others
from tests.support.cluster import Cluster, NodeProcess
from tests.support.forwarder import Forwarder, Network
from tests.support.polling import wait_until
from tests.support.ports import free_port

BEHIND: Final = "127.0.0.2"
"""The address on which the nodes listen. Each node has a forwarder on 127.0.0.1, which is the address that its peers
use."""
TIMEOUT_S: Final = 60.0
WRITES: Final = 20


class Divided(Cluster):
    """A cluster whose nodes can be partitioned from their peers while clients can still reach them."""

    def __init__(self, directory: Path, network: Network) -> None:
        self._network = network
        self._ways: dict[int, Forwarder] = {}
        super().__init__(directory)

    def place(self, number: int) -> NodeProcess:
        way = self._ways[number] = self._network.forward(host=BEHIND)
        return NodeProcess(number, self.directory, way.port, free_port(BEHIND), BEHIND)

    def controller(self, node: NodeProcess) -> dict[str, object]:
        return {**super().controller(node), "address": "127.0.0.1", "listen": BEHIND}

    def cut_off(self, number: int) -> None:
        """Blocks the peers' connections to the node."""
        self._network.silence([self._ways[number]])

    def join(self, number: int) -> None:
        self._network.open([self._ways[number]])


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Divided]:
    with closing(Network()) as network, Divided(tmp_path_factory.mktemp("divided"), network) as cluster:
        cluster.start()
        cluster.wait_leader()
        yield cluster


def numbers(changes: Iterable[int]) -> list[int]:
    """Returns a list that a background thread fills from `changes`."""
    found: list[int] = []
    threading.Thread(target=lambda: found.extend(changes), daemon=True).start()
    return found


@pytest.mark.parametrize("role", ["leader", "follower"])
@pytest.mark.parametrize("fault", ["paused", "cut off"])
def test_watches_leave_a_node_that_hears_no_others(
    cluster: Divided, fault: str, role: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, streams.logger.name)
    leader = cluster.wait_leader()
    node = leader if role == "leader" else others(cluster, leader)[0]
    table = StickTable(f"{role}-{fault}", KeyType.INT, 4, 0, (Column(TYPES[0]),))
    with (
        Client(cluster.endpoints(), discover=False, timeout_s=TIMEOUT_S) as writer,
        Client(cluster.endpoints(), discover=False, timeout_s=TIMEOUT_S) as reader,
        reader.kv.watch(table.name) as keys,
        reader.flows.watch() as flows,
        reader.sticks.watch(table.name) as sticks,
    ):
        reader._connection.router.saw_leader(cluster.endpoint(node))  # makes the watches start on this node
        read = [
            numbers(int(event.item.value) for event in keys),
            numbers(map(number_of, flows)),
            numbers(int.from_bytes(entry.key) for change in sticks for entry in change.entries),
        ]
        cluster.wait_until(lambda: bool(keys.next_revision and flows.index and sticks.index), "the watches start")
        assert {flows.endpoint, sticks.endpoint} == {cluster.endpoint(node)}
        written = list(range(WRITES))
        try:
            for number in written:
                if number == 1:
                    cluster.pause(node) if fault == "paused" else cluster.cut_off(node)
                writer.kv.put(table.name, str(number))
                writer.flows.put(tcp(number))
                writer.sticks.put(table, [StickEntry(number.to_bytes(4), b"\x01")])
            cluster.wait_until(lambda: all(len(each) >= WRITES for each in read), "the watches resume on another node")
        finally:
            cluster.resume(node) if fault == "paused" else cluster.join(node)
        assert read == [written] * len(read)
        reason = "timed out waiting for a response" if fault == "paused" else "no leader for 3 s"
        assert f"watch disconnected from {cluster.endpoint(node)}: {reason}" in caplog.text


def test_a_watch_waits_while_no_node_has_a_leader(three: Doors, monkeypatch: pytest.MonkeyPatch) -> None:
    """The watch tries one node after another, beyond the client's timeout, and receives the changes that each node
    has."""
    monkeypatch.setattr(bounds, "LEADERLESS_S", 0.3)
    monkeypatch.setattr(bounds, "STREAMS_LOOK_S", 0.05)
    monkeypatch.setattr(streams, "_HEALTHY_S", 0.1)
    begun: list[str] = []

    def begin(endpoint: str) -> object:
        begun.append(endpoint)
        return changes._open(endpoint)

    with Client(three.endpoints, timeout_s=WHILE_S) as client:
        client.flows.put([tcp(0)])
        three.node.leader = 0
        with client.flows.watch(snapshot=True) as changes:
            monkeypatch.setattr(changes.stream, "_open_call", begin)
            read = numbers(map(number_of, filter(lambda change: change.flows, changes)))
            wait_until(lambda: len(begun) * 0.3 > 2 * WHILE_S)
            assert read == [0]
            three.node.be_normal()
            client.flows.put([tcp(1)])
            wait_until(lambda: len(read) > 1)
    assert (read, set(begun)) == ([0, 1], set(three.endpoints))
