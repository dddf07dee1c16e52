"""Tests that readers load only a few values at a time, since the values on disk may not fit in memory."""

from __future__ import annotations

import pytest

from rocinante.errors import ResourceExhausted
from rocinante.pb.etcd import rpc_pb2
from rocinante.server.node.persistence.key_writer import DiskSource
from rocinante.state import bounds
from rocinante.state.kv.disk import DiskKeys
from rocinante.state.kv.versions import FROM_KEY, NO_LOCK, Span
from tests.support.memory_store import MemoryOrdered, MemoryStores
from tests.unit.state.harness import Driver
from tests.unit.state.two_stores import begun

KEYS = 200
VALUE_BYTES = 2_000
MOST_BYTES = 10 * VALUE_BYTES


def value_of(number: int) -> bytes:
    return bytes([number * 37 % 101]).ljust(VALUE_BYTES, b"-")


class Values:
    """On-disk table of large values that counts how many values are read."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.read = 0
        monkeypatch.setattr(bounds, "KV_CHUNK_BYTES", MOST_BYTES, raising=False)
        monkeypatch.setattr(bounds, "RANGE_RESPONSE_BYTES_MAX", MOST_BYTES)
        self.driver = Driver(begun(DiskSource(MemoryStores(), 0)))
        for number in range(KEYS):
            self.driver.put(b"k%03d" % number, value_of(number))
        while self.keys.backlog.write_some():
            pass
        for _ in range(3):
            self.driver.put(b"other", b"")
        get = MemoryOrdered.get

        def counted(store: MemoryOrdered, key: bytes) -> bytes | None:
            self.read += key.startswith(b"r")
            return get(store, key)

        monkeypatch.setattr(MemoryOrdered, "get", counted)

    @property
    def keys(self) -> DiskKeys:
        keys = self.driver.machine.stored_keys
        assert keys is not None
        return keys


@pytest.fixture
def values(monkeypatch: pytest.MonkeyPatch) -> Values:
    return Values(monkeypatch)


def test_a_range_that_is_too_large_for_an_answer_is_not_read_in_full(values: Values) -> None:
    with pytest.raises(ResourceExhausted):
        values.driver.machine.kv_range(rpc_pb2.RangeRequest(key=b"k", range_end=b"l"))
    with pytest.raises(ResourceExhausted):
        values.driver.delete(b"k", b"l", prev_kv=True)
    assert 0 < values.read <= 2 * 2 * MOST_BYTES // VALUE_BYTES, "the requests read more than twice the response size limit"


@pytest.mark.parametrize("order", [rpc_pb2.RangeRequest.ASCEND, rpc_pb2.RangeRequest.DESCEND])
def test_the_first_by_value_are_found_among_more_than_the_memory_holds(
    values: Values, order: rpc_pb2.RangeRequest.SortOrder
) -> None:
    request = rpc_pb2.RangeRequest(
        key=b"k", range_end=b"l", sort_target=rpc_pb2.RangeRequest.VALUE, sort_order=order, limit=3
    )
    found = values.driver.machine.kv_range(request)
    down = order == rpc_pb2.RangeRequest.DESCEND
    assert [pair.key for pair in found.kvs] == [
        b"k%03d" % number for number in sorted(range(KEYS), key=value_of, reverse=down)[:3]
    ]
    assert (found.more, found.count) == (True, KEYS)
    values.read = 0
    request.limit = 0
    with pytest.raises(ResourceExhausted):
        values.driver.machine.kv_range(request)
    assert values.read <= 2 * MOST_BYTES // VALUE_BYTES


def test_a_comparison_reads_no_values_that_it_does_not_compare(values: Values) -> None:
    request = rpc_pb2.TxnRequest()
    request.compare.add(key=b"k", range_end=b"l", target=rpc_pb2.Compare.VERSION, version=1)
    assert values.driver.txn(request).succeeded
    assert not values.read


def test_a_watch_that_goes_on_from_long_ago_gets_few_values_at_a_time(values: Values) -> None:
    since, found, machine = 2, 0, values.driver.machine
    while since <= machine.revision:
        page = machine.kv_events_since(since, b"k", b"l")
        events = [event for change in page.changes for event in change.events]
        assert sum(len(event.kv.value) for event in events) <= MOST_BYTES + VALUE_BYTES
        found, since = found + len(events), page.next_revision
    assert found == KEYS


def test_a_snapshot_for_others_reads_few_values_at_a_time(values: Values) -> None:
    found = 0
    span: Span | None = Span(b"\0", FROM_KEY)
    while span is not None:
        piece, span = values.keys.kept(span, 0, values.driver.machine.revision, NO_LOCK)
        size = sum(len(version.value or b"") for _, versions in piece for version in versions)
        assert size <= MOST_BYTES + VALUE_BYTES
        found += len(piece)
    assert found == KEYS + 1


def test_changes_that_a_node_keeps_for_watches_do_not_keep_values_from_the_disk(values: Values) -> None:
    """The accounted size of an event excludes these values, so thousands of events could exhaust memory."""
    for key, before, is_kept in ((b"k008", VALUE_BYTES, False), (b"other", 0, True)):
        values.driver.put(key, b"small")
        assert values.driver.events is not None
        (change,) = values.driver.events.kv
        assert len(change.events[0].prev_kv.value) == before
        assert change.events == change.events
        assert (change.events is change.events) == is_kept
