"""Tests that `client.kv.watch` delivers every event once and in order, even when its node fails."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

from rocinante.client import Client, EventKind
from rocinante.client.txn import put
from tests.integration.client.servers import PATIENCE_S, Cluster
from tests.support.polling import wait_until


def test_a_watch_sees_every_change_in_order(client: Client) -> None:
    client.kv.put("a/1", "old")
    with client.kv.watch("a/", prefix=True, from_revision=2, previous=True) as events:
        client.kv.put("a/2", "x")
        client.kv.put("b", "not watched")
        client.kv.delete("a/1")
        found = [next(events) for _ in range(3)]
    assert [(event.kind, event.item.key, event.item.mod_revision) for event in found] == [
        (EventKind.PUT, b"a/1", 2),
        (EventKind.PUT, b"a/2", 3),
        (EventKind.DELETE, b"a/1", 5),
    ]
    assert found[2].previous.value == b"old"
    assert list(events) == [], "a closed watch yields nothing"


def test_a_watch_can_leave_puts_out(client: Client) -> None:
    with client.kv.watch("a", from_revision=1, puts=False) as events:
        client.kv.put("a", "1")
        client.kv.delete("a")
        assert next(events).kind is EventKind.DELETE


def test_a_slow_reader_of_a_watch_gets_everything_all_the_same(client: Client, one: Cluster) -> None:
    with client.kv.watch("k", from_revision=1) as events:
        client.kv.put("k", "0")
        assert next(events).item.version == 1
        for number in range(300):
            client.kv.put("k", bytes([number % 256]) * 60_000)
        assert [next(events).item.version for _ in range(300)] == list(range(2, 302))


def test_a_node_that_dies_within_a_revision_costs_no_event(three: Cluster) -> None:
    """One revision has 3 MB of deletions, which is more than can be in flight at once."""
    keys = [f"k{number:04}{'-' * 1000}" for number in range(3_000)]
    with Client(three.endpoints) as client, client.kv.watch("k", prefix=True, from_revision=1, puts=False) as events:
        client.kv.put("k", "0")
        client.kv.delete("k")
        assert next(events).item.key == b"k"
        for first in range(0, len(keys), 100):
            client.kv.txn().then(*(put(key, "") for key in keys[first : first + 100])).commit()
        revision = client.kv.delete("k", prefix=True).revision
        found = [next(events) for _ in range(10)]
        assert events.next_revision == revision, "the revision has not been fully read"
        for door in (0, 1, 2):
            three.shut(door)
            three.open(door)
            found += [next(events) for _ in range(500)]
        found += [next(events) for _ in range(len(keys) - len(found))]
        assert [event.item.key.decode() for event in found] == keys
        client.kv.put("k", "0")
        client.kv.delete("k")
        assert next(events).item.key == b"k", "no event may be repeated"


def test_a_watch_without_events_goes_on_behind_a_compaction(three: Cluster) -> None:
    with Client(three.endpoints) as client, ThreadPoolExecutor() as threads:
        events = client.kv.watch("quiet")
        found = threads.submit(next, events)
        wait_until(lambda: events.next_revision == 2)
        last = [client.kv.put("other", "").revision for _ in range(5)][-1]
        client.kv.compact(last)
        wait_until(lambda: events.next_revision == last + 1)
        for door in (0, 1, 2):
            three.shut(door)
            three.open(door)
        client.kv.put("quiet", "at last")
        assert found.result(PATIENCE_S).item.value == b"at last"
