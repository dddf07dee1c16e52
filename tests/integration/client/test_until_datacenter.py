"""Tests of `until="applied:dc2"`, which makes a write wait until another datacenter has applied it."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from concurrent.futures import Future

import pytest

from rocinante.client import Client, RestClient
from rocinante.errors import InvalidArgument, NotApplied, Unavailable
from rocinante.pb.v1 import flow_pb2
from rocinante.server.interfaces import LinkView, ReadPoint
from tests.integration.client.servers import PATIENCE_S, Cluster
from tests.integration.client.writer_helpers import counts, record
from tests.support.local_links import LocalLinks

HERE = "dc1"
THERE = "dc2"


class SlowLinks(LocalLinks):
    """Fake links whose remote datacenter responds only when the test resolves `reached`."""

    def __init__(self) -> None:
        super().__init__()
        self.shown = (LinkView(THERE, THERE),)
        self.asked_for = threading.Event()
        self.reached: Future[ReadPoint] = Future()

    def wait_reached(self, datacenter: str, index: int, *, timeout_s: float | None = None) -> Future[ReadPoint]:
        super().wait_reached(datacenter, index, timeout_s=timeout_s)
        if len(self.waited) > 1:  # the first call only checks that the datacenter exists
            self.asked_for.set()
        return self.reached


@pytest.fixture
def links(one: Cluster) -> LocalLinks:
    one.node.links.shown = (LinkView(THERE, THERE),)
    return one.node.links


@pytest.fixture
def slow(one: Cluster) -> Iterator[SlowLinks]:
    one.node.links = links = SlowLinks()
    yield links
    if not links.reached.done():
        links.reached.set_result(ReadPoint(1, 0))


def test_a_write_waits_for_the_index_that_it_has(client: Client, links: LocalLinks) -> None:
    first = client.flows.put(record(1), until=f"applied:{THERE}")
    with client.flows.writer() as writer:
        second = writer.put(record(2), until=f"applied:{THERE}")
        assert second is not None
        third = writer.barrier(f"applied:{THERE}")
    asked_before, *waited = links.waited
    assert asked_before == (THERE, 1), "the first call checks that the datacenter exists"
    assert waited == [(THERE, first.index), (THERE, second.index), (THERE, third.index)]


def test_ones_own_datacenter_has_it_when_it_is_applied_here(client: Client, links: LocalLinks) -> None:
    client.flows.put(record(1), until=f"applied:{HERE}")
    assert links.waited == []


def test_a_member_is_meant_before_a_datacenter_of_the_same_name(client: Client, links: LocalLinks) -> None:
    links.shown = (LinkView("node1", "node1"),)
    client.flows.put(record(1), until="applied:node1")
    assert links.waited == []


def test_while_the_link_is_down_the_write_is_done_and_that_is_said_at_once(three: Cluster) -> None:
    three.node.links.shown = (LinkView(THERE, THERE),)
    three.node.links.refusal = Unavailable("the link to dc2 is down: connection refused")
    said = (
        r"^committed at log index \d+, but not known to be applied by dc2 \(the link to dc2 is down: connection refused"
    )
    with Client(three.endpoints, timeout_s=10 * PATIENCE_S) as client, client.flows.writer() as writer:
        with pytest.raises(NotApplied, match=said) as caught:
            client.flows.put(record(1), until="applied:dc2")
        assert list(caught.value.missing) == [THERE]
        with pytest.raises(NotApplied, match=said):
            writer.put(record(2), until="applied:dc2")
        assert counts(client) == {1: 1, 2: 1}


def test_another_node_is_asked_where_the_first_has_gone(three: Cluster) -> None:
    three.node.links.shown = (LinkView(THERE, THERE),)
    with Client(three.endpoints, timeout_s=PATIENCE_S) as client:
        client.flows.put(record(1))
        three.shut(0)
        index = client.flows.put(record(2), until="applied:dc2").index
    assert three.node.links.waited[1:] == [(THERE, index)]


def test_who_waits_for_another_datacenter_holds_up_no_other_record(client: Client, slow: SlowLinks) -> None:
    with client.flows.writer() as writer:
        waiting = threading.Thread(target=writer.put, args=(record(1),), kwargs={"until": "applied:dc2"})
        waiting.start()
        assert slow.asked_for.wait(PATIENCE_S)
        for count in range(2, 12):
            writer.put(record(1, count), until="committed")
            writer.put(record(2, count), until="committed")
        assert counts(client) == {1: 11, 2: 11}
        assert waiting.is_alive()
        slow.reached.set_result(ReadPoint(1, 0))
        waiting.join(PATIENCE_S)
        assert not waiting.is_alive()


def test_a_datacenter_that_does_not_come_so_far_in_time_is_named(client: Client, slow: SlowLinks) -> None:
    with pytest.raises(NotApplied) as caught:
        client.flows.put(record(1), until="applied:dc2", timeout_s=1)
    assert list(caught.value.missing) == [THERE]
    assert counts(client) == {1: 1}


def test_a_node_that_knows_of_no_datacenters_is_not_believed(
    client: Client, links: LocalLinks, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An older node ignores the unknown field and waits only for its own apply."""
    answer = flow_pb2.WaitAppliedResponse
    monkeypatch.setattr(flow_pb2, "WaitAppliedResponse", lambda index, datacenter: answer(index=index))
    with pytest.raises(NotApplied, match="older version"):
        client.flows.put(record(1), until="applied:dc2")


def test_over_rest_it_is_the_same(rest: RestClient, rest_cluster: Cluster) -> None:
    links = rest_cluster.node.links
    links.shown = (LinkView(THERE, THERE),)
    index = rest.flows.put(record(1), until="applied:dc2").index
    assert links.waited == [(THERE, 1), (THERE, index)], "the first call checks that the datacenter exists"
    for until in ("applied:node1", "applied:node2", "all", "applied:dc1"):
        rest.flows.put(record(1), until=until)
    assert len(links.waited) == 2
    with pytest.raises(InvalidArgument, match="until"):
        rest.flows.put(record(2), until="dc2")
    with pytest.raises(InvalidArgument, match=r"'dc9' is neither a member \(node1, node2\) nor a configured datacenter"):
        rest.flows.put(record(2), until="applied:dc9")
    assert rest.flows.get(record(2)) is None, "the request must be rejected before the write"
    links.refusal = Unavailable("the link to dc2 is down")
    with pytest.raises(NotApplied, match=r"dc2 \(the link to dc2 is down") as caught:
        rest.flows.put(record(3), until="applied:dc2")
    assert list(caught.value.missing) == [THERE]
    rest_cluster.rest.pop(1).stop()
    with pytest.raises(NotApplied) as caught:
        rest.flows.put(record(4), until="all", timeout_s=1)
    assert list(caught.value.missing) == ["node2"]
