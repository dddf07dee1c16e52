"""Tests that mirrors and the agents' watches leave a lagging node, and report a problem while they cannot."""

import logging
import threading
from contextlib import ExitStack, closing, suppress

import pytest

from rocinante.agents.haproxy.cluster import ClientStickTableCluster
from rocinante.client import Client, channel, constants, lag_monitor, log_watch
from rocinante.errors import Unavailable
from rocinante.flows import FlowRecord
from rocinante.stick_tables.batch import StickEntry
from tests.integration.agents.haproxy.processes import AgentRunner
from tests.integration.client.readers import FLOW, NEW, OLD, READERS, TABLE
from tests.integration.client.servers import WAIT_TIMEOUT_S
from tests.sim.conntrack.gateway_pair import FAST_OPTIONS, get_metrics, start_gateway_pair
from tests.sim.conntrack.kernel.table import KernelSettings
from tests.support.forwarder import Network
from tests.support.polling import wait_until

pytestmark = pytest.mark.slow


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


@pytest.mark.parametrize("stale", [False, True])
def test_linearizable_lookups_replace_the_checks_of_their_node(three_nodes, monkeypatch, stale):
    monkeypatch.setattr(constants, "LAG_CHECK_TIMEOUT_S", WAIT_TIMEOUT_S)
    monkeypatch.setattr(constants, "LAG_CHECK_INTERVAL_RANGE_S", (0.01, 0.01))
    rounds, checks = [], []
    with Client(three_nodes.endpoints[0], discover=False) as client, client.flows.watch(snapshot=True) as watch:

        def look_up_after_each_round(_is_current):
            with suppress(Unavailable):  # the test has ended
                client.flows.get_many([FLOW], stale=stale)
            rounds.append(len(checks))

        monkeypatch.setattr(watch.stream, "rebalance", look_up_after_each_round)
        monkeypatch.setattr(lag_monitor.LagMonitor, "_check_node", lambda _: checks.append(None))
        log_watch.monitor_watch_lag(watch)
        threading.Thread(target=list, args=(watch,), daemon=True).start()
        wait_until(lambda: watch.index)
        first = len(rounds) + 1
        wait_until(lambda: len(rounds) > first + 5)
        assert rounds[first + 5] - rounds[first] == (5 if stale else 0)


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
