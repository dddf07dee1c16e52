"""Tests how an affinity uses the write stream when connections break, stall or are refused."""

import asyncio
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any
from unittest import mock

import pytest

from rocinante import limits
from rocinante.client import Client, FlowAffinity, aio, flow_write_stream, pipeline
from rocinante.client.affinity.reconciler import AssignmentReconciler
from rocinante.client.flow_messages import FLOW_WATCH
from rocinante.client.pipeline import PipelineChannel
from rocinante.client.transport import ClientResponseStream
from rocinante.errors import Unavailable
from rocinante.flows import FlowRecord
from rocinante.pb.v1.flow_pb2 import WatchFlowsResponse, WriteFlowsRequest
from rocinante.state.command import CommandKind
from tests.integration.client.affinity_helpers import (
    A,
    B,
    C,
    claim_move_and_release,
    make_flow,
    stored_backend,
    unary_writes,
)
from tests.integration.client.chaos_proxy import ChaosProxy, DropPoint
from tests.integration.client.servers import WAIT_TIMEOUT_S, InProcessCluster
from tests.support.forwarder import Network
from tests.support.polling import wait_until

WARM_UP_FLOW = 9000


def open_affinity(client: Client, timeout_s: float = WAIT_TIMEOUT_S, **options: Any) -> FlowAffinity:
    """Returns a ready affinity whose stream is open."""
    affinity = client.flows.affinity(timeout_s=timeout_s, **options)
    assert affinity.wait(WAIT_TIMEOUT_S)
    affinity.release(make_flow(WARM_UP_FLOW))
    wait_until(lambda: not (affinity.stats.pending or affinity._table.is_degraded))
    return affinity


def count_calls(cluster: InProcessCluster, method: str, metric: str = "started_total", node: int = 0) -> float:
    return cluster.grpc[node].metrics()[f'grpc_requests_{metric}{{method="rocinante.v1.Flow/{method}"}}']


class SlowPath:
    """A client whose packets can be held back."""

    def __init__(self, network: Network, port: int) -> None:
        self._network = network
        self._forwarders = [network.forward(port)]
        endpoint = f"127.0.0.1:{self._forwarders[0].port}"
        self.client = Client(endpoint, discover=False, timeout_s=WAIT_TIMEOUT_S, try_timeout_s=WAIT_TIMEOUT_S)

    def stall(self) -> None:
        self._network.stall(self._forwarders)

    def resume(self) -> None:
        self._network.open(self._forwarders)


@pytest.fixture
def path(single_node: InProcessCluster) -> Iterator[SlowPath]:
    with closing(Network()) as network:
        path = SlowPath(network, single_node.grpc_ports[0])
        with path.client:
            yield path


def test_affinities_share_one_stream_and_close_it(client: Client, single_node: InProcessCluster) -> None:
    with unary_writes() as unary, open_affinity(client, ttl=2) as first, open_affinity(client, mirror=False) as second:
        claim_move_and_release(client, second, 1)
        wait_until(lambda: first.get_or_assign(make_flow(2), lambda: A) and first.stats.renewals)
        assert (unary, count_calls(single_node, "Write")) == ([], 1)
    wait_until(lambda: count_calls(single_node, "Write", "in_flight") == 0)


@pytest.mark.slow
def test_async_affinity_streams_small_and_large_batches(client: Client, single_node: InProcessCluster) -> None:
    async def assign() -> None:
        async with aio.Client(single_node.endpoints) as own, own.flows.affinity(timeout_s=WAIT_TIMEOUT_S) as affinity:
            for numbers in (range(1), range(1, 1500), range(1500, 1502)):
                await asyncio.gather(*(affinity.get_or_assign(make_flow(number), lambda: A) for number in numbers))
            await affinity.release(make_flow(0))

    with unary_writes() as unary:
        asyncio.run(assign())
    assert (unary, client.flows.count().flows) == ([], 1501)


@pytest.mark.slow
def test_concurrent_callers_get_their_own_responses(client: Client) -> None:
    client.flows.put([FlowRecord(make_flow(number), backend=f"10.1.0.1:{number + 1}") for number in range(0, 400, 2)])
    affinities = [open_affinity(client, mirror=False) for _ in range(3)]
    with ThreadPoolExecutor(8) as pool:
        backends = list(pool.map(lambda n: affinities[n % 3].get_or_assign(make_flow(n), lambda: A), range(400)))
    assert backends == [A if number % 2 else f"10.1.0.1:{number + 1}" for number in range(400)]


def test_batch_is_pipelined_and_keeps_flow_order_when_its_release_fails(
    path: SlowPath, client: Client, single_node: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    propose, send = single_node.node.propose, PipelineChannel.send
    sent: list[list[str]] = []

    def record(channel: PipelineChannel, requests: list[bytes], timeout_s: float) -> Any:
        sent.append([WriteFlowsRequest.FromString(request).WhichOneof("request") for request in requests])
        return send(channel, requests, timeout_s)

    def reject_first_release(kind: CommandKind, *arguments: Any, **options: Any) -> Any:
        if kind is not CommandKind.FLOW_UPDATE and len(sent) == 1:
            raise Unavailable("injected")
        return propose(kind, *arguments, **options)

    with open_affinity(path.client) as affinity, ThreadPoolExecutor(4) as pool:
        affinity.get_or_assign(make_flow(0), lambda: A)
        monkeypatch.setattr(PipelineChannel, "send", record)
        monkeypatch.setattr(single_node.node, "propose", reject_first_release)
        path.stall()
        pool.submit(affinity.get_or_assign, make_flow(1), lambda: A)
        wait_until(lambda: affinity._table._in_flight)
        pool.submit(affinity.release, make_flow(0))
        wait_until(lambda: affinity.stats.pending == 2)
        claims = [pool.submit(affinity.get_or_assign, make_flow(number), lambda: B) for number in (0, 2)]
        wait_until(lambda: affinity.stats.pending == 3 and affinity._touch_flow(make_flow(0).key()))
        path.resume()
        assert [claim.result() for claim in claims] == [B, B]
    assert sent == [["delete", "update"], ["delete"], ["update"]]
    assert [stored_backend(client, number) for number in range(3)] == [B, A, B]


@pytest.mark.parametrize("streams_max", [limits.FLOW_STREAMS_MAX, 0], ids=["streamed retry", "unary retry"])
def test_retried_release_spares_newer_claim(
    client: Client, single_node: InProcessCluster, monkeypatch: pytest.MonkeyPatch, streams_max: int
) -> None:
    def claim_once_released() -> bool:
        return client.flows.put(FlowRecord(make_flow(), backend=C), if_absent=True).backend == C

    with closing(ChaosProxy(single_node.grpc_ports[0])) as proxy, Client(proxy.endpoint, discover=False) as proxied:
        affinity = open_affinity(proxied)
        affinity.get_or_assign(make_flow(), lambda: A)
        monkeypatch.setattr(limits, "FLOW_STREAMS_MAX", streams_max)
        proxy.drop_on(make_flow().key(), DropPoint.AFTER, claim_once_released)
        with unary_writes() as unary:
            affinity.release(make_flow())
        assert (proxy.injected, "Delete" in unary) == ([DropPoint.AFTER], not streams_max)
        assert (stored_backend(client), affinity.stats.errors) == (C, 0)


def test_caller_falls_back_and_its_request_completes_in_background(path: SlowPath, client: Client) -> None:
    client.flows.put(FlowRecord(make_flow(), backend=B))
    with open_affinity(path.client, timeout_s=0.2, mirror=False) as affinity:
        path.stall()
        assert affinity.get_or_assign(make_flow(), lambda: A) == A
        assert (affinity.stats.fallbacks, affinity.stats.pending) == (1, 1)
        path.resume()
        wait_until(lambda: affinity.get(make_flow()) == B)
        assert (affinity.stats.claims, affinity.stats.conflicts, affinity.stats.errors) == (1, 1, 0)


def test_interrupted_caller_leaves_affinity_working(client: Client) -> None:
    with open_affinity(client) as affinity:
        interrupt = mock.patch.object(PipelineChannel, "poll_in_thread", side_effect=KeyboardInterrupt)
        with interrupt, pytest.raises(KeyboardInterrupt):
            affinity.get_or_assign(make_flow(), lambda: A)
        assert affinity.get_or_assign(make_flow(), lambda: B) == stored_backend(client) == A
        claim_move_and_release(client, affinity, 1)


def test_refused_stream_is_retried_later(client: Client, single_node: InProcessCluster) -> None:
    with unary_writes() as unary, client.flows.affinity(timeout_s=WAIT_TIMEOUT_S) as affinity:
        with mock.patch.object(limits, "FLOW_STREAMS_MAX", 0):
            claim_move_and_release(client, affinity)
        assert (unary, count_calls(single_node, "Write")) == (["Update", "Update", "Delete"], 1)
        caller = client._connection.caller
        clock = caller.clock
        caller.clock = lambda: clock() + flow_write_stream.CLIENT_PIPELINE_RETRY_S
        claim_move_and_release(client, affinity)
        assert (len(unary), count_calls(single_node, "Write"), affinity.stats.errors) == (3, 2, 0)


def test_stream_follows_leader(three_nodes: InProcessCluster) -> None:
    with Client(three_nodes.endpoints) as client, open_affinity(client) as affinity:
        three_nodes.transfer_leadership(2)
        wait_until(lambda: affinity.release(make_flow()) or count_calls(three_nodes, "Write", node=2))


@pytest.mark.slow
def test_idle_stream_to_dead_host_is_replaced(path: SlowPath, client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pipeline, "CLIENT_PIPELINE_PING_S", 0.0)
    with open_affinity(path.client) as affinity:
        path.stall()
        wait_until(lambda: not path.client._connection.transport.pipelines)
        path.resume()
        claim_move_and_release(client, affinity)


@pytest.mark.parametrize("mirror", [True, False])
def test_lone_claim_leaves_same_entry_as_general_path(client: Client, mirror: bool) -> None:
    with open_affinity(client, mirror=mirror) as affinity:
        with mock.patch.object(AssignmentReconciler, "on_written", side_effect=AssertionError):
            affinity.get_or_assign(make_flow(0), lambda: A)
        with mock.patch.object(AssignmentReconciler, "try_confirm_claim", return_value=False):
            affinity.get_or_assign(make_flow(1), lambda: A)
        table = affinity._table
        for flow in map(make_flow, range(2)):
            held, entry = table.assignments[flow.key()], client.flows.get(flow)
            assert (held.backend, held.state.known_ms, held.state.origin) == (A, entry.record.updated_ms, entry.origin)
            assert held.expires_s == pytest.approx(table.cluster_time.to_monotonic_s(entry.record.deadline_ms), abs=5)
            assert held.check_s == held.expires_s - table.lifetimes.check_before_s
        assert (affinity.stats.claims, affinity.stats.pending) == (2, 0)


def test_merged_responses_keep_their_order_and_heartbeats() -> None:
    responses = [WatchFlowsResponse(index=index, events=[{"index": index}]) for index in range(1, 9)]
    responses[5].heartbeat.index = 6
    first, *rest = (response.SerializeToString() for response in responses)
    call = mock.Mock(receive=lambda: first, receive_buffered=lambda _: rest)
    stream = ClientResponseStream(mock.Mock(), FLOW_WATCH, call, None)
    stream.is_valid_merge = lambda response: not response.HasField("heartbeat")
    merged = [next(stream) for _ in range(4)]
    assert [[event.index for event in response.events] for response in merged] == [[1, 2, 3, 4], [5], [6], [7, 8]]
    assert [response.index for response in merged] == [4, 5, 6, 8]


def test_busy_affinity_sees_foreign_changes_among_its_echoes(client: Client) -> None:
    numbers = iter(range(WARM_UP_FLOW))
    with open_affinity(client) as affinity:
        for _ in range(20):
            affinity.get_or_assign(make_flow(next(numbers)), lambda: A)
        kept, moved, released = (make_flow(next(numbers)) for _ in range(3))
        for flow in (kept, moved, released):
            affinity.get_or_assign(flow, lambda: A)
        client.flows.put(FlowRecord(moved, backend=B))
        client.flows.delete(released)
        wait_until(lambda: [affinity.get(flow) for flow in (kept, moved, released)] == [A, B, None])
        assert affinity._table.find_in_mirror(kept.key()).backend == A
