"""Tests of `until="applied:dc2"`, which makes a write wait until another datacenter has applied it."""

import threading
from collections.abc import Iterator
from concurrent.futures import Future

import pytest

from rocinante.client import Client, RestClient
from rocinante.errors import InvalidArgument, NotApplied, Unavailable
from rocinante.server.interfaces import LinkView, ReadPoint
from tests.integration.client.servers import WAIT_TIMEOUT_S, InProcessCluster
from tests.integration.client.writer_helpers import make_record, stored_counts
from tests.support.local_links import LocalLinks

LOCAL_DC = "dc1"
REMOTE_DC = "dc2"


class SlowLinks(LocalLinks):
    """Fake links whose remote datacenter responds only when the test resolves `reached`."""

    def __init__(self) -> None:
        super().__init__()
        self.link_views = (LinkView(REMOTE_DC, REMOTE_DC),)
        self.wait_started = threading.Event()
        self.reached: Future[ReadPoint] = Future()

    def wait_remote_applied(self, datacenter: str, index: int, *, timeout_s: float | None = None) -> Future[ReadPoint]:
        super().wait_remote_applied(datacenter, index, timeout_s=timeout_s)
        if len(self.wait_calls) > 1:  # the first call only checks that the datacenter exists
            self.wait_started.set()
        return self.reached


@pytest.fixture
def links(single_node: InProcessCluster) -> LocalLinks:
    single_node.node.links.link_views = (LinkView(REMOTE_DC, REMOTE_DC),)
    return single_node.node.links


@pytest.fixture
def slow_links(single_node: InProcessCluster) -> Iterator[SlowLinks]:
    single_node.node.links = links = SlowLinks()
    yield links
    if not links.reached.done():
        links.reached.set_result(ReadPoint(1, 0))


def test_write_waits_until_remote_datacenter_applies_its_index(client: Client, links: LocalLinks) -> None:
    first = client.flows.put(make_record(1), until=f"applied:{REMOTE_DC}")
    with client.flows.writer() as writer:
        second = writer.put(make_record(2), until=f"applied:{REMOTE_DC}")
        assert second is not None
        third = writer.barrier(f"applied:{REMOTE_DC}")
    existence_check, *waited = links.wait_calls
    assert existence_check == (REMOTE_DC, 1), "the first call checks that the datacenter exists"
    assert waited == [(REMOTE_DC, first.index), (REMOTE_DC, second.index), (REMOTE_DC, third.index)]


def test_wait_for_local_datacenter_does_not_use_link(client: Client, links: LocalLinks) -> None:
    client.flows.put(make_record(1), until=f"applied:{LOCAL_DC}")
    assert links.wait_calls == []


def test_member_name_takes_precedence_over_datacenter(client: Client, links: LocalLinks) -> None:
    links.link_views = (LinkView("node1", "node1"),)
    client.flows.put(make_record(1), until="applied:node1")
    assert links.wait_calls == []


def test_datacenter_wait_fails_fast_after_commit_if_link_is_down(three_nodes: InProcessCluster) -> None:
    three_nodes.node.links.link_views = (LinkView(REMOTE_DC, REMOTE_DC),)
    three_nodes.node.links.error = Unavailable("the link to dc2 is down: connection refused")
    message = (
        r"^committed at log index \d+, but not known to be applied by dc2 \(the link to dc2 is down: connection refused"
    )
    with Client(three_nodes.endpoints, timeout_s=10 * WAIT_TIMEOUT_S) as client, client.flows.writer() as writer:
        with pytest.raises(NotApplied, match=message) as caught:
            client.flows.put(make_record(1), until="applied:dc2")
        assert list(caught.value.missing) == [REMOTE_DC]
        with pytest.raises(NotApplied, match=message):
            writer.put(make_record(2), until="applied:dc2")
        assert stored_counts(client) == {1: 1, 2: 1}


def test_datacenter_wait_fails_over_to_other_node(three_nodes: InProcessCluster) -> None:
    three_nodes.node.links.link_views = (LinkView(REMOTE_DC, REMOTE_DC),)
    with Client(three_nodes.endpoints, timeout_s=WAIT_TIMEOUT_S) as client:
        client.flows.put(make_record(1))
        three_nodes.stop_server(0)
        index = client.flows.put(make_record(2), until="applied:dc2").index
    assert three_nodes.node.links.wait_calls[1:] == [(REMOTE_DC, index)]


def test_datacenter_wait_does_not_block_other_records(client: Client, slow_links: SlowLinks) -> None:
    with client.flows.writer() as writer:
        waiting = threading.Thread(target=writer.put, args=(make_record(1),), kwargs={"until": "applied:dc2"})
        waiting.start()
        assert slow_links.wait_started.wait(WAIT_TIMEOUT_S)
        for count in range(2, 12):
            writer.put(make_record(1, count), until="committed")
            writer.put(make_record(2, count), until="committed")
        assert stored_counts(client) == {1: 11, 2: 11}
        assert waiting.is_alive()
        slow_links.reached.set_result(ReadPoint(1, 0))
        waiting.join(WAIT_TIMEOUT_S)
        assert not waiting.is_alive()


@pytest.mark.slow
def test_timeout_error_names_lagging_datacenter(client: Client, slow_links: SlowLinks) -> None:
    with pytest.raises(NotApplied) as caught:
        client.flows.put(make_record(1), until="applied:dc2", timeout_s=1)
    assert list(caught.value.missing) == [REMOTE_DC]
    assert stored_counts(client) == {1: 1}


@pytest.mark.slow
def test_rest_put_waits_until_remote_datacenter_applies_it(rest: RestClient, rest_cluster: InProcessCluster) -> None:
    links = rest_cluster.node.links
    links.link_views = (LinkView(REMOTE_DC, REMOTE_DC),)
    index = rest.flows.put(make_record(1), until="applied:dc2").index
    assert links.wait_calls == [(REMOTE_DC, 1), (REMOTE_DC, index)], "the first call checks that the datacenter exists"
    for until in ("applied:node1", "applied:node2", "all", "applied:dc1"):
        rest.flows.put(make_record(1), until=until)
    assert len(links.wait_calls) == 2
    with pytest.raises(InvalidArgument, match="until"):
        rest.flows.put(make_record(2), until="dc2")
    with pytest.raises(
        InvalidArgument, match=r"'dc9' is neither a member \(node1, node2\) nor a configured datacenter"
    ):
        rest.flows.put(make_record(2), until="applied:dc9")
    assert rest.flows.get(make_record(2)) is None, "the request must be rejected before the write"
    links.error = Unavailable("the link to dc2 is down")
    with pytest.raises(NotApplied, match=r"dc2 \(the link to dc2 is down") as caught:
        rest.flows.put(make_record(3), until="applied:dc2")
    assert list(caught.value.missing) == [REMOTE_DC]
    rest_cluster.rest.pop(1).stop()
    with pytest.raises(NotApplied) as caught:
        rest.flows.put(make_record(4), until="all", timeout_s=1)
    assert list(caught.value.missing) == ["node2"]
