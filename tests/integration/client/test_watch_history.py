"""Tests that every kind of watcher starts again after its cluster lost data, even if the new log is already longer."""

import shutil
from contextlib import ExitStack, closing

import pytest

from rocinante.client import Client, EventKind
from rocinante.errors import InvalidArgument, OutOfRange
from rocinante.state.cluster_versions import LATEST_CLUSTER_VERSION
from tests.integration.client.flow_helpers import sorted_rows, tcp_record
from tests.integration.client.servers import WAIT_TIMEOUT_S
from tests.support.cluster import Cluster
from tests.support.forwarder import Network
from tests.support.polling import wait_until


def start_and_write(cluster, numbers):
    cluster.start()
    cluster.wait_cluster_version(LATEST_CLUSTER_VERSION.number)
    with Client(cluster.endpoints(), timeout_s=WAIT_TIMEOUT_S) as client:
        for number in numbers:
            client.flows.put(tcp_record(number), ttl=3600)
            client.kv.put(f"key{number}", "value")


def read_snapshot(watch):
    position = watch.index, watch.history
    assert next(watch).kind is EventKind.RESET
    assert (watch.index, watch.history) == position, "a position saved now must not skip the rest of the snapshot"
    while next(watch).kind is not EventKind.SYNCED:
        pass


@pytest.mark.slow
@pytest.mark.parametrize("event", ["restart", "wipe", "rollback"])
def test_watchers_reload_exactly_if_the_history_changed(tmp_path, event):
    with Cluster(tmp_path / "cluster", 1) as cluster, closing(Network()) as network, ExitStack() as stack:
        node = cluster.nodes[1]
        start_and_write(cluster, [0])
        cluster.kill(1)
        shutil.copytree(node.data, tmp_path / "copy")  # both histories then continue in the same term
        start_and_write(cluster, [1, 2])
        relay = network.forward(node.grpc)
        client = stack.enter_context(Client(f"127.0.0.1:{relay.port}", discover=False, timeout_s=WAIT_TIMEOUT_S))
        mirrors = [client.flows.mirror(), client.flows.mirror(shared=tmp_path), client.flows.mirror(shared=tmp_path)]
        keys = client.kv.mirror("key")
        watches = [client.flows.watch(snapshot=True), client.sticks.watch(snapshot=True)]
        for watch in watches:
            read_snapshot(watch)
        saved = client.flows.watch(from_index=watches[0].index, history=watches[0].history)

        network.cut([relay])
        mirrors.pop(1).close()  # the other shared mirror takes over the table
        cluster.kill(1)
        if event != "restart":
            cluster.wipe(1)
        if event == "rollback":
            shutil.copytree(tmp_path / "copy", node.data)
        start_and_write(cluster, range(10, 40))
        network.open([relay])

        wait_until(lambda: all(sorted_rows(mirror) == sorted_rows(client) for mirror in mirrors))
        wait_until(lambda: list(keys) == list(client.kv.prefix("key")))
        assert mirrors[0].history_changes == (event != "restart")
        if event == "restart":
            assert next(saved).kind is next(watches[0]).kind is EventKind.PUT
            return
        for watch in watches:
            read_snapshot(watch)
        with pytest.raises(OutOfRange, match="wiped, restored or rolled back"):
            next(saved)


@pytest.mark.parametrize(
    "options", [{"history": "xyz", "from_index": 1}, {"history": "ab", "from_index": 1}, {"history": 32 * "a"}], ids=str
)
def test_invalid_history_is_rejected(client, options):
    with pytest.raises(InvalidArgument, match="history"):
        next(client.flows.watch(**options))
