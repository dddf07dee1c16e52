"""Tests that `client.kv.watch` delivers every event once and in order, even when its node fails."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from rocinante.client import Client, EventKind
from rocinante.client.txn import put
from tests.integration.client.servers import WAIT_TIMEOUT_S, InProcessCluster
from tests.support.polling import wait_until


def test_key_watch_delivers_changes_in_order(client: Client) -> None:
    client.kv.put("a/1", "old")
    with client.kv.watch("a/", prefix=True, from_revision=2, previous=True) as events:
        client.kv.put("a/2", "x")
        client.kv.put("b", "not watched")
        client.kv.delete("a/1")
        received = [next(events) for _ in range(3)]
    assert [(event.kind, event.item.key, event.item.mod_revision) for event in received] == [
        (EventKind.PUT, b"a/1", 2),
        (EventKind.PUT, b"a/2", 3),
        (EventKind.DELETE, b"a/1", 5),
    ]
    assert received[2].previous.value == b"old"
    assert list(events) == [], "a closed watch yields nothing"


def test_key_watch_can_omit_puts(client: Client) -> None:
    with client.kv.watch("a", from_revision=1, puts=False) as events:
        client.kv.put("a", "1")
        client.kv.delete("a")
        assert next(events).kind is EventKind.DELETE


@pytest.mark.slow
def test_slow_watch_reader_loses_no_events(client: Client, single_node: InProcessCluster) -> None:
    with client.kv.watch("k", from_revision=1) as events:
        client.kv.put("k", "0")
        assert next(events).item.version == 1
        for number in range(300):
            client.kv.put("k", bytes([number % 256]) * 60_000)
        assert [next(events).item.version for _ in range(300)] == list(range(2, 302))


@pytest.mark.slow
def test_node_failure_within_revision_loses_no_events(three_nodes: InProcessCluster) -> None:
    """One revision has 3 MB of deletions, which is more than can be in flight at once."""
    keys = [f"k{number:04}{'-' * 1000}" for number in range(3_000)]
    with (
        Client(three_nodes.endpoints) as client,
        client.kv.watch("k", prefix=True, from_revision=1, puts=False) as events,
    ):
        client.kv.put("k", "0")
        client.kv.delete("k")
        assert next(events).item.key == b"k"
        for first in range(0, len(keys), 100):
            client.kv.txn().then(*(put(key, "") for key in keys[first : first + 100])).commit()
        revision = client.kv.delete("k", prefix=True).revision
        received = [next(events) for _ in range(10)]
        assert events.next_revision == revision, "the revision has not been fully read"
        for node_index in (0, 1, 2):
            three_nodes.stop_server(node_index)
            three_nodes.start_server(node_index)
            received += [next(events) for _ in range(500)]
        received += [next(events) for _ in range(len(keys) - len(received))]
        assert [event.item.key.decode() for event in received] == keys
        client.kv.put("k", "0")
        client.kv.delete("k")
        assert next(events).item.key == b"k", "no event may be repeated"


@pytest.mark.slow
def test_idle_key_watch_resumes_after_compaction(three_nodes: InProcessCluster) -> None:
    with Client(three_nodes.endpoints) as client, ThreadPoolExecutor() as threads:
        events = client.kv.watch("quiet")
        received = threads.submit(next, events)
        wait_until(lambda: events.next_revision == 2)
        last = [client.kv.put("other", "").revision for _ in range(5)][-1]
        client.kv.compact(last)
        wait_until(lambda: events.next_revision == last + 1)
        for node_index in (0, 1, 2):
            three_nodes.stop_server(node_index)
            three_nodes.start_server(node_index)
        client.kv.put("quiet", "at last")
        assert received.result(WAIT_TIMEOUT_S).item.value == b"at last"


def test_streams_that_share_encoded_events_keep_their_own_selection(client: Client, single_node) -> None:
    start = client.kv.put("a1", "old").revision + 1
    options = [("a", 0, False), ("a", 0, False), ("b", 0, False), ("a", 1, False), ("a", 0, True)]

    def read_first(option):
        prefix, skipped, previous = option
        with client.kv.watch(prefix, prefix=True, from_revision=start + skipped, previous=previous) as watch:
            event = next(watch)
        return event.item.key, event.previous is not None

    with ThreadPoolExecutor(len(options)) as pool:
        results = pool.map(read_first, options)
        wait_until(lambda: single_node.node.watchers == len(options))
        for key in ("a1", "b1", "a2"):
            client.kv.put(key, "new")
        assert list(results) == [(b"a1", False), (b"a1", False), (b"b1", False), (b"a2", False), (b"a1", True)]
