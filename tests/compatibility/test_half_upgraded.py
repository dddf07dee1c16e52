"""Tests this version's commands in a cluster in which two of three nodes still run release 0.2.0."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from rocinante.agents.conntrack.remote_flows import RemoteFlows
from rocinante.client import Client, EventKind, FlowSelection, RestClient
from rocinante.errors import FailedPrecondition, InvalidArgument
from rocinante.flows import FlowRecord, FlowTuple, TcpState
from rocinante.stick_tables import TYPES, Column, KeyType, StickTable, encode_data
from rocinante.stick_tables.batch import StickEntry
from tests.compatibility.released import extract_release
from tests.integration.node.helpers import FAST_TIMERS
from tests.support.cluster import Cluster
from tests.support.node_versions import select_version

pytestmark = pytest.mark.slow

OLD, NEW = 1, 3
"""Numbers of a node that runs 0.2.0 and of the node that runs this version."""
WEB = StickTable("web", KeyType.INT, 4, 3_600_000, (Column(TYPES[4]), Column(TYPES[19])))


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    old_release = extract_release("0.2.0")
    with Cluster(tmp_path_factory.mktemp("cluster"), nodes=3, timers=FAST_TIMERS) as cluster:
        for number in (1, 2):
            select_version(cluster, number, old_release)
        cluster.start()
        cluster.wait_cluster_version(2)
        cluster.wait_voting()  # 0.2.0 loses a leadership transfer to a node that is catching up
        yield cluster


def test_stick_clear_drains_server_in_mixed_cluster(cluster: Cluster) -> None:
    data = [encode_data(WEB, {"conn_cnt": 300, "server_key": f"s{number}"}) for number in range(2)]
    with Client(cluster.endpoint(NEW), discover=False) as client:
        client.sticks.put(WEB, [StickEntry(number.to_bytes(4), data[number % 2]) for number in range(1_500)])
        assert client.sticks.clear("web", server="s1").cleared == 750
        assert client.sticks.clear("web", "2").cleared == 1
    with Client(cluster.endpoint(OLD), discover=False) as client:
        assert {entry.key[3] % 2 for entry in client.sticks.list("web", server="s0")} == {0}
        assert len(list(client.sticks.list("web"))) == 749
    cluster.wait_equal_digests()


def test_hostname_member_is_rejected_in_mixed_cluster(cluster: Cluster) -> None:
    """0.2.0 rejects log entries that contain a hostname, so such a node would be disconnected from its leader."""
    node_ids = {number: int(str(status["id"]), 16) for number, status in cluster.statuses().items()}
    for number, error, message in (
        (
            NEW,
            FailedPrecondition,
            r"cannot use the hostname node4\.example, because node\d runs version [\d.]+, "
            r"which supports only IP addresses",
        ),
        (OLD, InvalidArgument, r"'node4\.example' is not an IP address"),
    ):
        with Client(cluster.endpoint(number), discover=False) as client:
            client.cluster.transfer(node_ids[number])
            with pytest.raises(error, match=message):
                client.cluster.add("node4.example", 35001)
            assert len(client.cluster.members().members) == 3


def make_connection(port: int) -> FlowRecord:
    """Builds the flow record that a gateway writes for an established connection from this port."""
    flow = FlowTuple(0, 6, bytes((192, 0, 2, 7)), port, bytes((198, 51, 100, 7)), 443)
    return FlowRecord(flow, reply=flow.turned(), tcp_state=TcpState.ESTABLISHED)


def watch_cut_ports(client: Client) -> set[int]:
    """Returns the source ports of the connections that a gateway must cut if it watches this client's node."""
    remote_flows = RemoteFlows()
    with client.flows.watch(snapshot=True, batches=True) as changes:
        for change in changes:
            if change.kind is EventKind.PUT:
                remote_flows.apply_batch(change.origin, change.batch, 0)
            elif change.kind is EventKind.SYNCED:
                break
    entries = client.flows.get(remote_flows.get_cut_keys())
    return {entry.record.original.source_port for entry in entries if entry is not None}


def test_flow_cut_command_works_in_mixed_version_cluster(cluster: Cluster) -> None:
    with (
        Client(cluster.endpoint(OLD), discover=False) as old,
        Client(cluster.endpoint(NEW), discover=False) as new,
        RestClient(cluster.url(OLD), discover=False) as old_rest,
        RestClient(cluster.url(NEW), discover=False) as new_rest,
        RestClient([cluster.url(OLD), cluster.url(NEW)], discover=False) as both_rest,
    ):
        old.flows.put([make_connection(port) for port in range(1_001, 1_008)])
        assert old.flows.cut(FlowSelection(port=[1_001, 1_002])).cut == 2
        assert new.flows.cut(FlowSelection(port=1_003)).cut == 1
        assert new_rest.flows.cut([make_connection(1_004)]).cut == 1
        with pytest.raises(FailedPrecondition, match="POST is not a method of /v1/flows/cut"):
            old_rest.flows.cut([make_connection(1_005)])
        assert both_rest.flows.cut([make_connection(1_005)]).cut == 1, "the client falls back to the new node"
        cluster.wait_equal_digests()  # a watch starts from the state that its node has applied
        assert watch_cut_ports(old) == watch_cut_ports(new) == {1_001, 1_002, 1_003, 1_004, 1_005}


@pytest.mark.parametrize(("writer_node", "watcher_node"), [(OLD, NEW), (NEW, OLD), (OLD, OLD), (NEW, NEW)])
def test_uncommitted_flow_watch_gets_writes_in_mixed_version_cluster(
    cluster: Cluster, writer_node: int, watcher_node: int
) -> None:
    """The old release does not support uncommitted flows and ignores the related fields."""
    port = 2_000 + 10 * writer_node + watcher_node
    with (
        Client(cluster.endpoint(writer_node), discover=False) as writer_client,
        Client(cluster.endpoint(watcher_node), discover=False) as watcher_client,
        writer_client.flows.writer(early=True) as writer,
        watcher_client.flows.watch(FlowSelection(port=port), snapshot=True, early=True) as changes,
    ):
        while next(changes).kind is not EventKind.SYNCED:
            pass
        index = writer.submit(make_connection(port)).result().index
        events = [next(changes)]
        while events[-1].is_early:
            events.append(next(changes))
        assert (events[-1].index, events[-1].kind) == (index, EventKind.PUT)
        assert len(events) == 1 or (writer_node, watcher_node) == (NEW, NEW)
