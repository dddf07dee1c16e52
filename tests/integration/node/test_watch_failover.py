"""Tests watches whose node crashes, restarts without the events that they need, or lags behind the node that served
them before."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest

from rocinante.client import Client, EventKind, FlowChange
from rocinante.errors import OutOfRange
from rocinante.flows import FlowRecord, FlowTuple, format_address
from tests.integration.node.helpers import lead, metrics, others
from tests.integration.rest.event_stream import Event, parse_events
from tests.integration.rest.harness import NO_TLS
from tests.support.cluster import Cluster

MANY = 60_000
WRITES = 50
WAIT_S = 60


def record(number: int) -> FlowRecord:
    return FlowRecord(FlowTuple(0, 6, (10 << 24 | number).to_bytes(4, "big"), 7, b"\xc0\0\2\1", 443), updated_ms=1)


def watched(cluster: Cluster) -> int:
    """Waits until a node has a watcher and returns that node's number."""
    found: list[int] = []

    def is_there() -> bool:
        found.extend(node for node in cluster.running() if metrics(cluster, node)["watch_watchers"])
        return bool(found)

    cluster.wait_until(is_there, "a node has a watcher")
    return found[0]


def test_a_node_that_dies_within_a_batch_of_flows_leaves_the_rest_to_another(cluster: Cluster) -> None:
    records = [record(number) for number in range(MANY)]
    with (
        Client(cluster.endpoints(), timeout_s=WAIT_S) as client,
        client.flows.watch(from_index=client.flows.put([record(MANY)]).index) as changes,
    ):
        client.flows.put(records)
        found = list(next(changes).flows)
        dead = watched(cluster)
        cluster.kill(dead)
        while len(found) < MANY:
            found.extend(next(changes).flows)
    cluster.start(dead)
    assert [entry.record.original.source for entry in found] == [each.original.source for each in records]


def test_an_event_stream_that_ends_within_a_batch_is_taken_up_at_another_node(cluster: Cluster) -> None:
    dead = cluster.wait_leader()
    alive = others(cluster, dead)[0]
    seen: set[str] = set()

    def read(node: int, last_id: str, count: int) -> str:
        headers = {"Last-Event-ID": last_id} if last_id else {}
        with (
            httpx.Client(base_url=cluster.url(node), timeout=WAIT_S, verify=NO_TLS) as http,
            http.stream("GET", "/v1/events?types=role,flow", headers=headers) as answer,
        ):
            events = parse_events(answer.iter_lines())
            if not last_id:
                assert next(events).name == "role"
                with Client(cluster.endpoints(), timeout_s=WAIT_S) as client:
                    client.flows.put([record(number) for number in range(MANY)])
            while len(seen) < count:
                seen.update(flow["source"]["address"] for flow in next(events).data.get("flows", ()))
            if not last_id:
                cluster.kill(node)
            return events.last_id

    cut_at = read(dead, "", 1)
    assert 0 < len(seen) < MANY
    read(alive, cut_at, MANY)
    cluster.start(dead)
    assert seen == {format_address(record(number).original.source) for number in range(MANY)}


def test_a_node_that_has_no_past_any_more_is_not_the_last_that_is_asked(cluster: Cluster) -> None:
    with Client(cluster.endpoints(), timeout_s=WAIT_S) as client:
        index = client.flows.put([record(1)]).index
        written = client.flows.put([record(2)]).index
        young = others(cluster, cluster.wait_leader())[0]
        cluster.wait_applied(written)
        client.admin.snapshot(endpoint=cluster.endpoint(young))
        cluster.restart(young)
        lead(cluster, young)
        with (
            Client([cluster.endpoint(young)], discover=False, timeout_s=WAIT_S) as alone,
            alone.flows.watch(from_index=index) as changes,
            pytest.raises(OutOfRange),
        ):
            next(changes)
        with (
            Client([cluster.endpoint(young)], timeout_s=WAIT_S) as other,
            other.flows.watch(from_index=index) as changes,
        ):
            assert next(changes).index == written


def test_it_waits_for_the_node_and_misses_nothing(cluster: Cluster) -> None:
    """A lagging node must report neither that the events were compacted nor that the index is in the future."""
    leader = cluster.wait_leader()
    behind = others(cluster, leader)[0]
    asked = threading.Semaphore(0)

    def by_grpc(index: int) -> FlowChange:
        with (
            Client([cluster.endpoint(behind)], timeout_s=WAIT_S) as client,
            client.flows.watch(from_index=index) as watch,
        ):
            asked.release()
            return next(watch)

    def by_rest(index: int) -> Event:
        with httpx.Client(base_url=cluster.url(behind), timeout=WAIT_S, verify=NO_TLS) as http:
            asked.release()
            with http.stream("GET", f"/v1/events?types=flow&from_index={index}") as answer:
                assert answer.status_code == 200, answer.read()
                return next(parse_events(answer.iter_lines()))

    with Client([cluster.endpoint(leader)], timeout_s=WAIT_S) as client, ThreadPoolExecutor() as pool:
        client.flows.put([record(0)])
        cluster.pause(behind)
        try:
            for number in range(WRITES):
                read = client.flows.put([record(number)]).index
            by_calls, by_events = pool.submit(by_grpc, read), pool.submit(by_rest, read)
            assert all(asked.acquire(timeout=WAIT_S) for _ in range(2))
        finally:
            cluster.resume(behind)
        written = client.flows.put([record(WRITES)]).index
        change, event = by_calls.result(WAIT_S), by_events.result(WAIT_S)
    assert (change.kind, change.index) == (EventKind.PUT, written)
    assert (event.name, event.id) == ("flow", str(written))


def test_an_index_that_the_cluster_never_had_is_told_so(cluster: Cluster) -> None:
    """The index may come from an earlier cluster's log. A watch that waited for it would miss new writes."""
    follower = others(cluster, cluster.wait_leader())[0]
    with (
        httpx.Client(base_url=cluster.url(follower), timeout=WAIT_S, verify=NO_TLS) as http,
        http.stream("GET", "/v1/events?types=flow&from_index=1000000") as answer,
    ):
        event = next(parse_events(answer.iter_lines()))
    assert event.name == "fell-behind"
    assert "in the future" in event.data["message"]
    with (
        Client([cluster.endpoint(follower)], timeout_s=WAIT_S) as client,
        client.flows.watch(from_index=1_000_000) as watch,
        pytest.raises(OutOfRange),
    ):
        next(watch)
