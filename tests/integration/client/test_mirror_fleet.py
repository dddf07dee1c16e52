"""Tests of the load that a fleet of flow mirrors puts on the nodes."""

import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from rocinante.client import Client, constants
from rocinante.client.channel import ClientChannel
from rocinante.client.connection import Connection
from rocinante.client.mirror.node_clock import NodeClock
from rocinante.client.placement import StreamPlacement
from rocinante.errors import ResourceExhausted
from rocinante.server.api.grpc import constants as grpc_constants
from rocinante.server.api.grpc.watch.stream import WatchPool
from tests.integration.client.flow_helpers import tcp_record
from tests.integration.client.servers import WAIT_TIMEOUT_S
from tests.support.polling import wait_until


def count_calls(cluster, method, metric="started_total"):
    name = f'grpc_requests_{metric}{{method="rocinante.v1.Flow/{method}"}}'
    return [server.metrics().get(name, 0) for server in cluster.grpc.values()]


def prefer_last_node(monkeypatch):
    monkeypatch.setattr("rocinante.client.endpoints.random.Random.choice", lambda _, choices: choices[-1])
    monkeypatch.setattr(StreamPlacement, "_rank_followers", lambda self: self._router.list_followers()[::-1])


@pytest.mark.slow
def test_mirrors_spread_over_the_followers_and_use_the_leader_last(three_nodes, monkeypatch):
    with Client(three_nodes.endpoints[0], timeout_s=WAIT_TIMEOUT_S) as client, ExitStack() as stack:
        mirrors = [stack.enter_context(client.flows.mirror()) for _ in range(24)]
        on_leader, *on_followers = count_calls(three_nodes, "Watch", "in_flight")
        assert not on_leader
        assert all(on_followers)
        three_nodes.stop_server(1)
        three_nodes.stop_server(2)
        written = client.flows.put(tcp_record(1))
        assert all(mirror.wait(written) and len(mirror) == 1 for mirror in mirrors)


@pytest.mark.parametrize("seed_count", [1, 3], ids=["first stream", "first contact"])
def test_stall_during_a_first_connection_does_not_divert_other_mirrors(three_nodes, monkeypatch, seed_count):
    """The cooldown lasts for the whole test, as it does for mirrors that are opened in quick succession."""
    stalled, connect = [three_nodes.endpoints[2]], ClientChannel.open

    def time_out_once(endpoint, timeout_s, *arguments):
        if endpoint in stalled:
            stalled.clear()
            assert timeout_s <= constants.CLIENT_FIRST_CONNECT_TIMEOUT_S
            raise TimeoutError
        return connect(endpoint, WAIT_TIMEOUT_S, *arguments)

    monkeypatch.setattr(ClientChannel, "open", time_out_once)
    monkeypatch.setattr(constants, "CLIENT_NODE_COOLDOWN_S", 1000)
    monkeypatch.setattr(constants, "CLIENT_NODE_COOLDOWN_S_MAX", 1000)
    monkeypatch.setattr(constants, "REBALANCE_INTERVAL_RANGE_S", (1000, 1000))
    prefer_last_node(monkeypatch)
    with Client(three_nodes.endpoints[:seed_count], timeout_s=WAIT_TIMEOUT_S) as client:
        client.flows.mirror()
        assert not stalled
        second = client.flows.mirror()
        assert second._stream.endpoint == three_nodes.endpoints[2]


def test_mirror_avoids_the_leader_while_another_thread_discovers_the_members(three_nodes, monkeypatch):
    is_discovering, is_loaded = threading.Event(), threading.Event()
    update_members = Connection.update_members

    def delay_first_update(connection, response):
        if not is_discovering.is_set():
            is_discovering.set()
            assert is_loaded.wait(WAIT_TIMEOUT_S)
        update_members(connection, response)

    monkeypatch.setattr(Connection, "update_members", delay_first_update)
    with Client(three_nodes.endpoints[0], timeout_s=WAIT_TIMEOUT_S) as client, ThreadPoolExecutor(1) as pool:
        request = pool.submit(client.kv.get, "key")
        assert is_discovering.wait(WAIT_TIMEOUT_S)
        with client.flows.mirror():
            is_loaded.set()
            on_leader, *on_followers = count_calls(three_nodes, "Watch")
        request.result()
    assert (on_leader, sum(on_followers)) == (0, 1)


@pytest.mark.parametrize("has_capacity", [0, 1, 2])
def test_refused_watch_tries_the_next_node(three_nodes, monkeypatch, has_capacity):
    serve = WatchPool.serve

    async def serve_on_one_node(pool, *arguments):
        if pool.shared.metrics is not three_nodes.grpc[has_capacity]._metrics:
            raise ResourceExhausted("too many watchers")
        await serve(pool, *arguments)

    monkeypatch.setattr(WatchPool, "serve", serve_on_one_node)
    with Client(three_nodes.endpoints, timeout_s=WAIT_TIMEOUT_S) as client:
        with client.flows.mirror(), client.flows.watch(snapshot=True) as watch:
            next(watch)
            assert watch.endpoint == three_nodes.endpoints[has_capacity]
        assert max(count_calls(three_nodes, "Watch")) == 2


@pytest.mark.slow
def test_idle_mirror_stays_fresh_without_polling(single_node, client, monkeypatch):
    monkeypatch.setattr(constants, "MIRROR_POLL_INTERVAL_S", 0.01)
    monkeypatch.setattr(constants, "MIRROR_HEARTBEAT_TIMEOUT_S", 1000)
    monkeypatch.setattr(grpc_constants, "WATCH_IDLE_PROGRESS_S", 0.05)
    client.flows.put(tcp_record(1))
    with client.flows.mirror() as mirror:
        (polls,) = count_calls(single_node, "Get")
        later_s = time.monotonic() + 0.3
        wait_until(lambda: time.monotonic() - mirror.age_s > later_s)
        assert count_calls(single_node, "Get")[0] <= polls + 1  # one may have been in flight


@pytest.mark.slow
def test_mirror_ages_and_reports_a_problem_when_heartbeats_stop(single_node, client):
    client.flows.put(tcp_record(1))
    with client.flows.mirror() as mirror:
        single_node.node.be_without_leader()
        lost_s = time.monotonic()
        wait_until(lambda: mirror.problem)
        assert time.monotonic() - mirror.age_s <= lost_s
        single_node.node.be_normal()
        wait_until(lambda: mirror.problem is None and time.monotonic() - mirror.age_s > lost_s)


@pytest.mark.slow
@pytest.mark.parametrize("is_shared", [False, True], ids=["local", "shared"])
def test_oversized_table_is_downloaded_again_only_after_it_shrank(
    single_node, client, monkeypatch, tmp_path, is_shared
):
    monkeypatch.setattr(constants, "MIRROR_OVERFLOW_RETRY_S", 0.002)
    monkeypatch.setattr(constants, "MIRROR_OVERFLOW_CHECKS_MAX", 10_000)
    records = [tcp_record(number, application_data=bytes(1000)) for number in range(6000)]
    client.flows.put(records)
    with client.flows.mirror(bytes_max=5_000_000, shared=is_shared and tmp_path, timeout_s=0) as mirror:
        wait_until(lambda: count_calls(single_node, "Count") >= [5], timeout_s=20)
        assert isinstance(mirror.problem, ResourceExhausted)
        assert count_calls(single_node, "Watch") == [1]
        wait_until(lambda: not single_node.node.watchers)
        client.flows.delete(records[1:])
        wait_until(lambda: mirror.problem is None, timeout_s=20)
        assert len(mirror) == 1


def test_buffered_heartbeat_keeps_its_own_time():
    clock = NodeClock()
    clock.to_local_s(7_000_000, received_s=100.001)
    assert 100.8 < clock.to_local_s(7_001_000, received_s=130.0) <= 101.0


@pytest.mark.parametrize("rate", [0.9995, 1.0005])
def test_clock_drift_does_not_accumulate(rate):
    clock = NodeClock()
    for now_s in range(10_000):
        assert now_s - 0.2 < clock.to_local_s(int((5000 + now_s * rate) * 1000), now_s + 0.002) <= now_s


@pytest.mark.slow
def test_dead_node_does_not_cost_a_new_client_the_connect_timeout(three_nodes, monkeypatch):
    """The dead node accepts connections and never responds. A client that waited for it would time out."""
    monkeypatch.setattr("rocinante.client.transport.CLIENT_CONNECT_TIMEOUT_S", 1000)
    monkeypatch.setattr("rocinante.client.transport.CLIENT_CONNECT_TIMEOUT_S_MAX", 1000)
    prefer_last_node(monkeypatch)
    three_nodes.stop_server(2)
    with socket.create_server(("127.0.0.1", three_nodes.grpc_ports[2])):
        with Client(three_nodes.endpoints, timeout_s=WAIT_TIMEOUT_S, try_timeout_s=1000, discover=False) as client:
            client.flows.put(tcp_record(1))
        with Client(three_nodes.endpoints[0], timeout_s=WAIT_TIMEOUT_S) as client, client.flows.mirror() as mirror:
            assert len(mirror) == 1
