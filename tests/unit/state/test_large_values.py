"""Tests that readers load only a few values at a time, since the values on disk may not fit in memory."""

import pytest

from rocinante.errors import ResourceExhausted
from rocinante.pb.etcd import rpc_pb2
from rocinante.server.node.persistence.key_writer import DiskKeyStoreFactory
from rocinante.state import constants
from rocinante.state.kv.disk import DiskBackend
from rocinante.state.kv.versions import FROM_KEY, NO_LOCK, KeySpan
from tests.support.memory_store import MemoryKeyStore, MemoryKeyStoreManager
from tests.unit.state.harness import Driver
from tests.unit.state.two_stores import new_disk_machine

KEY_COUNT = 200
VALUE_BYTES = 2_000
READ_BYTES_MAX = 10 * VALUE_BYTES


def make_value(number: int) -> bytes:
    return bytes([number * 37 % 101]).ljust(VALUE_BYTES, b"-")


class LargeValueTable:
    """On-disk table of large values that counts how many values are read."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.values_read = 0
        monkeypatch.setattr(constants, "KV_CHUNK_BYTES", READ_BYTES_MAX, raising=False)
        monkeypatch.setattr(constants, "RANGE_RESPONSE_BYTES_MAX", READ_BYTES_MAX)
        self.driver = Driver(new_disk_machine(DiskKeyStoreFactory(MemoryKeyStoreManager(), 0)))
        for number in range(KEY_COUNT):
            self.driver.put(b"k%03d" % number, make_value(number))
        while self.keys.flush_queue.flush_step():
            pass
        for _ in range(3):
            self.driver.put(b"other", b"")
        get = MemoryKeyStore.get

        def counting_get(store: MemoryKeyStore, key: bytes) -> bytes | None:
            self.values_read += key.startswith(b"r")
            return get(store, key)

        monkeypatch.setattr(MemoryKeyStore, "get", counting_get)

    @property
    def keys(self) -> DiskBackend:
        keys = self.driver.machine.disk_keys
        assert keys is not None
        return keys


@pytest.fixture
def table(monkeypatch: pytest.MonkeyPatch) -> LargeValueTable:
    return LargeValueTable(monkeypatch)


def test_oversized_range_is_not_fully_read(table: LargeValueTable) -> None:
    with pytest.raises(ResourceExhausted):
        table.driver.machine.kv_range(rpc_pb2.RangeRequest(key=b"k", range_end=b"l"))
    with pytest.raises(ResourceExhausted):
        table.driver.delete(b"k", b"l", prev_kv=True)
    assert 0 < table.values_read <= 2 * 2 * READ_BYTES_MAX // VALUE_BYTES, (
        "the requests read more than twice the response size limit"
    )


@pytest.mark.parametrize("order", [rpc_pb2.RangeRequest.ASCEND, rpc_pb2.RangeRequest.DESCEND])
def test_sort_by_value_with_limit_bounds_memory(table: LargeValueTable, order: rpc_pb2.RangeRequest.SortOrder) -> None:
    request = rpc_pb2.RangeRequest(
        key=b"k", range_end=b"l", sort_target=rpc_pb2.RangeRequest.VALUE, sort_order=order, limit=3
    )
    response = table.driver.machine.kv_range(request)
    descending = order == rpc_pb2.RangeRequest.DESCEND
    assert [pair.key for pair in response.kvs] == [
        b"k%03d" % number for number in sorted(range(KEY_COUNT), key=make_value, reverse=descending)[:3]
    ]
    assert (response.more, response.count) == (True, KEY_COUNT)
    table.values_read = 0
    request.limit = 0
    with pytest.raises(ResourceExhausted):
        table.driver.machine.kv_range(request)
    assert table.values_read <= 2 * READ_BYTES_MAX // VALUE_BYTES


def test_version_comparison_reads_no_values(table: LargeValueTable) -> None:
    request = rpc_pb2.TxnRequest()
    request.compare.add(key=b"k", range_end=b"l", target=rpc_pb2.Compare.VERSION, version=1)
    assert table.driver.txn(request).succeeded
    assert not table.values_read


def test_watch_from_old_revision_pages_values(table: LargeValueTable) -> None:
    since, total, machine = 2, 0, table.driver.machine
    while since <= machine.revision:
        page = machine.kv_events_since(since, b"k", b"l")
        events = [event for change in page.changes for event in change.events]
        assert sum(len(event.kv.value) for event in events) <= READ_BYTES_MAX + VALUE_BYTES
        total, since = total + len(events), page.next_revision
    assert total == KEY_COUNT


def test_snapshot_export_reads_values_in_chunks(table: LargeValueTable) -> None:
    total = 0
    span: KeySpan | None = KeySpan(b"\0", FROM_KEY)
    while span is not None:
        chunk, span = table.keys.read_retained_chunk(span, 0, table.driver.machine.revision, NO_LOCK)
        size = sum(len(version.value or b"") for _, versions in chunk for version in versions)
        assert size <= READ_BYTES_MAX + VALUE_BYTES
        total += len(chunk)
    assert total == KEY_COUNT + 1


def test_retained_events_do_not_cache_disk_values(table: LargeValueTable) -> None:
    """The accounted size of an event excludes these values, so thousands of events could exhaust memory."""
    for key, prev_bytes, is_cached in ((b"k008", VALUE_BYTES, False), (b"other", 0, True)):
        table.driver.put(key, b"small")
        assert table.driver.events is not None
        (change,) = table.driver.events.kv
        assert len(change.events[0].prev_kv.value) == prev_bytes
        assert change.events == change.events
        assert (change.events is change.events) == is_cached
