"""Tests watches whose node crashes, restarts without the events that they need, or lags behind the node that served
them before."""

import threading
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest

from rocinante.client import Client, EventKind, FlowChange
from rocinante.errors import OutOfRange
from rocinante.flows import FlowRecord, FlowTuple, format_address
from tests.integration.node.helpers import get_metrics, make_leader, other_nodes
from tests.integration.rest.event_stream import ServerSentEvent, parse_events
from tests.integration.rest.harness import NO_TLS
from tests.support.cluster import Cluster

pytestmark = pytest.mark.slow

FLOW_COUNT = 60_000
WRITES = 50
WAIT_S = 60


def make_record(number: int) -> FlowRecord:
    return FlowRecord(FlowTuple(0, 6, (10 << 24 | number).to_bytes(4, "big"), 7, b"\xc0\0\2\1", 443), updated_ms=1)


def find_watched_node(cluster: Cluster) -> int:
    """Waits until a node has a watcher and returns that node's number."""
    watched_nodes: list[int] = []

    def has_watcher() -> bool:
        watched_nodes.extend(node for node in cluster.running() if get_metrics(cluster, node)["watch_watchers"])
        return bool(watched_nodes)

    cluster.wait_until(has_watcher, "a node has a watcher")
    return watched_nodes[0]


def test_flow_watch_resumes_mid_batch_after_crash(cluster: Cluster) -> None:
    records = [make_record(number) for number in range(FLOW_COUNT)]
    with (
        Client(cluster.endpoints(), timeout_s=WAIT_S) as client,
        client.flows.watch(from_index=client.flows.put([make_record(FLOW_COUNT)]).index) as changes,
    ):
        client.flows.put(records)
        received = list(next(changes).flows)
        dead = find_watched_node(cluster)
        cluster.kill(dead)
        while len(received) < FLOW_COUNT:
            received.extend(next(changes).flows)
    cluster.start(dead)
    assert [entry.record.original.source for entry in received] == [expected.original.source for expected in records]


def test_event_stream_resumes_mid_batch_after_crash(cluster: Cluster) -> None:
    dead = cluster.wait_leader()
    alive = other_nodes(cluster, dead)[0]
    addresses: set[str] = set()

    def read_events(node: int, last_id: str, count: int) -> str:
        headers = {"Last-Event-ID": last_id} if last_id else {}
        with (
            httpx.Client(base_url=cluster.url(node), timeout=WAIT_S, verify=NO_TLS) as http,
            http.stream("GET", "/v1/events?types=role,flow", headers=headers) as response,
        ):
            events = parse_events(response.iter_lines())
            if not last_id:
                assert next(events).name == "role"
                with Client(cluster.endpoints(), timeout_s=WAIT_S) as client:
                    client.flows.put([make_record(number) for number in range(FLOW_COUNT)])
            while len(addresses) < count:
                addresses.update(flow["source"]["address"] for flow in next(events).data.get("flows", ()))
            if not last_id:
                cluster.kill(node)
            return events.last_id

    last_event_id = read_events(dead, "", 1)
    assert 0 < len(addresses) < FLOW_COUNT
    read_events(alive, last_event_id, FLOW_COUNT)
    cluster.start(dead)
    assert addresses == {format_address(make_record(number).original.source) for number in range(FLOW_COUNT)}


def test_watch_fails_over_from_node_without_history(cluster: Cluster) -> None:
    with Client(cluster.endpoints(), timeout_s=WAIT_S) as client:
        index = client.flows.put([make_record(1)]).index
        written = client.flows.put([make_record(2)]).index
        restarted = other_nodes(cluster, cluster.wait_leader())[0]
        cluster.wait_applied(written)
        client.admin.snapshot(endpoint=cluster.endpoint(restarted))
        cluster.restart(restarted)
        make_leader(cluster, restarted)
        with (
            Client([cluster.endpoint(restarted)], discover=False, timeout_s=WAIT_S) as pinned_client,
            pinned_client.flows.watch(from_index=index) as changes,
            pytest.raises(OutOfRange),
        ):
            next(changes)
        with (
            Client([cluster.endpoint(restarted)], timeout_s=WAIT_S) as discovering_client,
            discovering_client.flows.watch(from_index=index) as changes,
        ):
            assert next(changes).index == written


def test_watch_waits_for_lagging_node(cluster: Cluster) -> None:
    """A lagging node must report neither that the events were compacted nor that the index is in the future."""
    leader = cluster.wait_leader()
    lagging = other_nodes(cluster, leader)[0]
    started = threading.Semaphore(0)

    def watch_over_grpc(index: int) -> FlowChange:
        with (
            Client([cluster.endpoint(lagging)], timeout_s=WAIT_S) as client,
            client.flows.watch(from_index=index) as watch,
        ):
            started.release()
            return next(watch)

    def watch_over_rest(index: int) -> ServerSentEvent:
        with httpx.Client(base_url=cluster.url(lagging), timeout=WAIT_S, verify=NO_TLS) as http:
            started.release()
            with http.stream("GET", f"/v1/events?types=flow&from_index={index}") as response:
                assert response.status_code == 200, response.read()
                return next(parse_events(response.iter_lines()))

    with Client([cluster.endpoint(leader)], timeout_s=WAIT_S) as client, ThreadPoolExecutor() as pool:
        client.flows.put([make_record(0)])
        cluster.pause(lagging)
        try:
            for number in range(WRITES):
                from_index = client.flows.put([make_record(number)]).index
            grpc_future, rest_future = (
                pool.submit(watch_over_grpc, from_index),
                pool.submit(watch_over_rest, from_index),
            )
            assert all(started.acquire(timeout=WAIT_S) for _ in range(2))
        finally:
            cluster.resume(lagging)
        written = client.flows.put([make_record(WRITES)]).index
        change, event = grpc_future.result(WAIT_S), rest_future.result(WAIT_S)
    assert (change.kind, change.index) == (EventKind.PUT, written)
    assert (event.name, event.id) == ("flow", str(written))


def test_watch_from_future_index_is_rejected(cluster: Cluster) -> None:
    """The index may come from an earlier cluster's log. A watch that waited for it would miss new writes."""
    follower = other_nodes(cluster, cluster.wait_leader())[0]
    with (
        httpx.Client(base_url=cluster.url(follower), timeout=WAIT_S, verify=NO_TLS) as http,
        http.stream("GET", "/v1/events?types=flow&from_index=1000000") as response,
    ):
        event = next(parse_events(response.iter_lines()))
    assert event.name == "fell-behind"
    assert "in the future" in event.data["message"]
    with (
        Client([cluster.endpoint(follower)], timeout_s=WAIT_S) as client,
        client.flows.watch(from_index=1_000_000) as watch,
        pytest.raises(OutOfRange),
    ):
        next(watch)
