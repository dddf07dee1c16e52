"""Tests that mirrors and the agents' watches leave a lagging node, and report a problem while they cannot."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from contextlib import ExitStack, closing
from typing import NamedTuple

import pytest

from rocinante.agents.conntrack.cluster_view import UngroupedGatewayConnection
from rocinante.agents.flow_watcher import ClusterFlowWatcher
from rocinante.agents.haproxy.cluster import ClientStickTableCluster
from rocinante.agents.writer import ClientFlowCluster
from rocinante.client import Client, EventKind, channel, constants, lag_monitor, log_watch
from rocinante.errors import Unavailable
from rocinante.flows import FlowRecord
from rocinante.stick_tables import TYPES, Column, KeyType, StickTable
from rocinante.stick_tables.batch import StickEntry
from tests.integration.agents.haproxy.processes import AgentRunner
from tests.integration.client.servers import WAIT_TIMEOUT_S
from tests.sim.conntrack.gateway_pair import FAST_OPTIONS, get_metrics, start_gateway_pair
from tests.sim.conntrack.kernel.table import KernelSettings
from tests.support.forwarder import Network
from tests.support.polling import wait_until

pytestmark = pytest.mark.slow

FLOW = "tcp 192.0.2.1:0 > 198.51.100.7:443"
OLD, NEW = "10.0.0.5:80", "10.0.0.6:80"
TABLE = StickTable("web", KeyType.INT, 4, 0, (Column(TYPES[0]),))


class Reader(NamedTuple):
    get_problem: Callable[[], object]
    has_change: Callable[[], bool]


def open_flow_mirror(client, _stack, **options):
    mirror = client.flows.mirror(**options)
    return Reader(lambda: mirror.problem, lambda: mirror.get(FLOW).backend == NEW)


def open_key_mirror(client, _stack):
    mirror = client.kv.mirror("pool")
    return Reader(lambda: mirror.problem, lambda: "pool" in mirror)


def open_affinity(client, _stack, *, mirror):
    affinity = client.flows.affinity(mirror=mirror, ttl="1h")
    wait_until(lambda: affinity.ready and affinity.get_or_assign(FLOW, lambda: OLD) == OLD)
    return Reader(lambda: affinity.problem, lambda: affinity.get(FLOW) == NEW)


def open_rate_limits(client, _stack):
    client.limits.wait()
    reader = client.limits.exchange.reader
    index = reader.watch.index
    return Reader(lambda: client.limits.problem, lambda: reader.watch.index > index and reader.age_s < 2)


def open_flow_agent_watch(client, stack, *, cluster_class):
    watcher = stack.enter_context(closing(ClusterFlowWatcher(cluster_class(client, WAIT_TIMEOUT_S).watch)))
    watcher.start()
    wait_until(lambda: EventKind.SYNCED in [change.kind for change in watcher.read_changes(100)])
    return Reader(lambda: watcher.problem, lambda: {c.kind for c in watcher.read_changes(100)} == {EventKind.PUT})


def open_haproxy_watch(client, stack):
    cluster = stack.enter_context(closing(ClientStickTableCluster(client, WAIT_TIMEOUT_S)))
    kinds = []
    cluster.start_watch(lambda change: kinds.append(change.kind))
    wait_until(lambda: EventKind.SYNCED in kinds)
    return Reader(lambda: cluster.watch_problem, lambda: kinds == [EventKind.RESET, EventKind.SYNCED, EventKind.PUT])


READERS = {
    "flow mirror": (open_flow_mirror, {}),
    "shared mirror": (open_flow_mirror, {"shared": True}),
    "key mirror": (open_key_mirror, {}),
    "affinity": (open_affinity, {"mirror": True}),
    "affinity without a mirror": (open_affinity, {"mirror": False}),
    "rate limits": (open_rate_limits, {}),
    "conntrack": (open_flow_agent_watch, {"cluster_class": UngroupedGatewayConnection}),
    "IPVS": (open_flow_agent_watch, {"cluster_class": ClientFlowCluster}),
    "HAProxy": (open_haproxy_watch, {}),
}


@pytest.fixture(autouse=True)
def keep_stalled_connections(monkeypatch):
    """Makes a stalled connection look like a lagging node, which still acknowledges pings."""
    monkeypatch.setattr(channel, "_KEEPALIVE", channel.KeepaliveOptions(600.0, 600.0))


@pytest.fixture(autouse=True)
def disable_rebalancing(monkeypatch):
    monkeypatch.setattr(constants, "REBALANCE_INTERVAL_RANGE_S", (600.0, 600.0))


@pytest.fixture
def list_moves(caplog):
    caplog.set_level(logging.INFO, lag_monitor.__name__)
    return lambda: [record for record in caplog.records if record.name == lag_monitor.__name__]


def test_readers_report_a_lagging_node_and_leave_it_for_a_current_one(three_nodes, list_moves):
    with closing(Network()) as network, ExitStack() as stack:
        writer = stack.enter_context(Client(three_nodes.endpoints))
        writer.flows.put(FlowRecord(FLOW, backend=OLD), ttl="1h")
        lagging, current = (network.forward(port) for port in three_nodes.grpc_ports[1:])
        endpoints = [f"127.0.0.1:{forwarder.port}" for forwarder in (lagging, current)]
        network.cut([current])
        readers = {
            name: open_reader(stack.enter_context(Client(endpoints, discover=False)), stack, **options)
            for name, (open_reader, options) in READERS.items()
        }
        stack.callback(network.cut, [lagging])

        network.stall([lagging])
        for name, reader in readers.items():
            wait_until(reader.get_problem, f"{name} reports a problem")
        assert not list_moves()

        writer.flows.put(FlowRecord(FLOW, backend=NEW), ttl="1h")
        writer.kv.put("pool", NEW)
        writer.sticks.put(TABLE, [StickEntry(bytes(4), b"\x01")])
        network.open([current])
        for name, reader in readers.items():
            wait_until(reader.has_change, f"{name} has the change")
            wait_until(lambda reader=reader: not reader.get_problem(), f"{name} reports no problem")
        assert len({move.thread for move in list_moves()}) == len(readers)
    wait_until(lambda: "watch-lag" not in [thread.name for thread in threading.enumerate()], "the monitors end")


def test_idle_mirrors_leave_a_lagging_node_at_different_times(three_nodes, list_moves):
    with closing(Network()) as network, ExitStack() as stack:
        lagging, current = (network.forward(port) for port in three_nodes.grpc_ports[1:])
        client = stack.enter_context(Client([f"127.0.0.1:{f.port}" for f in (lagging, current)], discover=False))
        network.cut([current])
        mirrors = [client.flows.mirror() for _ in range(16)]
        network.open([current])
        network.stall([lagging])
        wait_until(lambda: len(list_moves()) >= len(mirrors), "all mirrors move")
        times_s = [move.created for move in list_moves()]
        assert max(times_s) - min(times_s) > 0.1
        written = client.flows.put(FlowRecord(FLOW))
        assert all(mirror.wait(written) and len(mirror) == 1 for mirror in mirrors)


def test_mirror_leaves_a_node_that_does_not_send_its_snapshot(three_nodes, list_moves, monkeypatch):
    router = three_nodes.grpc[1].running.router
    admit = router.admit
    ignored = []

    def ignore_reads(call):
        return ignored.append(call.path) if call.path.endswith(("/Get", "/Watch")) else admit(call)

    monkeypatch.setattr(router, "admit", ignore_reads)
    with closing(Network()) as network, ExitStack() as stack:
        lagging, current = (network.forward(port) for port in three_nodes.grpc_ports[1:])
        client = stack.enter_context(Client([f"127.0.0.1:{f.port}" for f in (lagging, current)], discover=False))
        network.cut([current])
        affinity = client.flows.affinity()
        wait_until(lambda: "/rocinante.v1.Flow/Watch" in ignored)
        network.open([current])
        assert affinity.wait(WAIT_TIMEOUT_S)
        assert list_moves()


def test_mirror_with_a_blocked_callback_reports_a_problem_and_keeps_its_node(three_nodes, list_moves, monkeypatch):
    monkeypatch.setattr(constants, "LAG_CHECK_TIMEOUT_S", WAIT_TIMEOUT_S)
    is_blocked, may_continue = threading.Event(), threading.Event()
    with Client(three_nodes.endpoints) as client:
        mirror = client.kv.mirror("", on_change=lambda _: (is_blocked.set(), may_continue.wait(WAIT_TIMEOUT_S)))
        client.kv.put("first", "1")
        assert is_blocked.wait(WAIT_TIMEOUT_S)
        client.kv.put("second", "2")
        wait_until(lambda: "behind the cluster" in str(mirror.problem))
        assert isinstance(mirror.problem, Unavailable)
        may_continue.set()
        wait_until(lambda: mirror.problem is None and "second" in mirror)
        assert not list_moves()


def test_watch_returns_to_a_lagging_leader_only_after_it_has_recovered(three_nodes, monkeypatch):
    monkeypatch.setattr(constants, "LAG_CHECK_INTERVAL_RANGE_S", (0.05, 0.1))
    monkeypatch.setattr(log_watch, "LEADER_MOVE_INTERVAL_S", 0)
    leader, router = three_nodes.endpoints[0], three_nodes.grpc[0].running.router
    with Client(three_nodes.endpoints) as client, client.flows.watch(snapshot=True, uncommitted=True) as watch:
        log_watch.monitor_watch_lag(watch)
        threading.Thread(target=list, args=(watch,), daemon=True).start()

        def is_on_leader_after_write():
            with Client(three_nodes.endpoints[1], discover=False) as writer:
                for _ in range(2):  # the second one arrives after any move that the first one causes
                    index = writer.flows.put(FlowRecord(FLOW)).index
                    wait_until(lambda index=index: watch.index >= index)
            return watch.endpoint == leader

        wait_until(is_on_leader_after_write)
        with monkeypatch.context() as patch:
            admit = router.admit
            patch.setattr(router, "admit", lambda call: None if call.path.endswith("/Get") else admit(call))
            wait_until(lambda: watch.endpoint != leader)
            assert not is_on_leader_after_write()
        wait_until(is_on_leader_after_write)


def test_haproxy_agent_reports_a_stale_watch(three_nodes, monkeypatch):
    with AgentRunner(ClientStickTableCluster(Client(three_nodes.endpoints), WAIT_TIMEOUT_S)) as haproxy:
        with monkeypatch.context() as patch:
            patch.setattr(lag_monitor.LagMonitor, "problem", "stale")
            wait_until(lambda: (haproxy.metrics.ready, haproxy.metrics.why) == (False, "stale"))
        wait_until(lambda: haproxy.metrics.ready)


def test_standby_gateway_reports_a_stale_watch():
    scheduler, injector, _ = start_gateway_pair(KernelSettings(), FAST_OPTIONS)
    standby = injector.hosts[1]
    scheduler.run_until(3.0)
    assert get_metrics(standby).ready
    standby.agent.client.problem = "stale"
    assert (get_metrics(standby).ready, get_metrics(standby).why) == (False, "stale")
