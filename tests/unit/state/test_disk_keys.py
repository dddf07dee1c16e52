"""Tests that the on-disk key store behaves like the in-memory one across writes, eviction, compaction and power
loss."""

import gc
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random
from typing import Any

import pytest

from rocinante.errors import StorageError
from rocinante.pb.etcd import rpc_pb2
from rocinante.server.node.persistence.key_writer import DiskKeyStoreFactory, KeyStoreWriter
from rocinante.state import constants
from rocinante.state.cluster_versions import encode_cluster_version
from rocinante.state.command import CommandKind
from rocinante.state.datacenter_links.commands import encode_replicated_prefixes
from rocinante.state.kv import disk_layout, index
from rocinante.state.kv.disk import DiskBackend
from rocinante.state.kv.disk_layout import RecordStore
from rocinante.state.kv.index import BlockKeyCounter, split_into_blocks
from rocinante.state.kv.records import POSITION
from rocinante.state.kv.revision_reader import PinnedKvView
from rocinante.state.kv.versions import NO_LOCK, KeySpan, Version, VersionChange, versions_between
from rocinante.state.leases import encode_lease_grant
from rocinante.state.machine import StateMachine
from rocinante.state.snapshot.encode import inline_key_versions
from rocinante.storage.leveldb import KeyStoreManager
from tests.support.memory_store import MemoryKeyStoreManager
from tests.support.seed_parameters import list_seeds
from tests.unit.state.harness import Driver, InterleavingLock, state_digest
from tests.unit.state.two_stores import MachinePair, new_disk_machine

pytestmark = pytest.mark.usefixtures("small_chunks")
OTHER_CHANGE = VersionChange(b"b", Version(2, 0, 2, 1, b"value", 0), None)


@pytest.fixture(params=["memory", "leveldb"])
def stores(request: pytest.FixtureRequest, tmp_path: Path) -> Any:
    return MemoryKeyStoreManager() if request.param == "memory" else KeyStoreManager(tmp_path / "keys")


@pytest.mark.slow
@pytest.mark.parametrize("cache_bytes", [0, 4000, 1 << 20])
@pytest.mark.parametrize("seed", list_seeds(3, in_ci=1))
def test_disk_store_matches_memory_store(stores: Any, cache_bytes: int, seed: int) -> None:
    pair = MachinePair(stores, cache_bytes, Random(seed))
    for number in range(400):
        pair.step()
        if number % 10 == 0:
            pair.compare()
    pair.compare()
    assert pair.keys.is_fully_in_memory == (cache_bytes > 4000)


def run_deferred_deletions(pair: MachinePair) -> None:
    """Applies many random writes and checks that at least one deletion was deferred."""
    deferred = 0
    for number in range(400):
        pair.step()
        deferred += pair.disk.machine.is_deleting
        if number % 5 == 0:
            pair.compare()
    pair.compare()
    assert deferred


@pytest.mark.slow
@pytest.mark.parametrize("seed", list_seeds(6, in_ci=2))
def test_deferred_deletion_matches_immediate_deletion_in_memory(seed: int) -> None:
    run_deferred_deletions(MachinePair(None, 0, Random(seed)))


@pytest.mark.slow
@pytest.mark.parametrize("bulk_keys", [1, 4096])
@pytest.mark.parametrize("seed", list_seeds(4, in_ci=1))
def test_deferred_deletion_replicates_like_immediate_deletion(
    seed: int, bulk_keys: int, stores: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only some of the keys are replicated. The digest covers their write stamps."""
    monkeypatch.setattr(constants, "LINK_BULK_KEYS", bulk_keys)
    pair = MachinePair(stores, 4000, Random(seed))
    pair.call_both("do", CommandKind.LINK_KEYS, encode_replicated_prefixes("here", (b"b", b"k39")))
    run_deferred_deletions(pair)


@contextmanager
def take_local_snapshot(machine: StateMachine) -> Iterator[bytes]:
    """Yields the snapshot that a node writes for its own use."""
    with machine.freeze() as frozen:
        assert frozen.key_store_name
        keys = machine._state.store.keys
        assert isinstance(keys, DiskBackend)
        yield b"".join(frozen.drain())


@pytest.mark.slow
@pytest.mark.parametrize("cache_bytes", [0, 4000, 1 << 20])
@pytest.mark.parametrize("seed", list_seeds(3, in_ci=1))
def test_log_replay_restores_state_after_power_loss(
    seed: int, cache_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Any subset of the unsynced writes may survive the power loss, even a non-contiguous one."""
    random, stores = Random(seed), MemoryKeyStoreManager()
    monkeypatch.setattr(constants, "LINK_BULK_KEYS", 1)
    pair = MachinePair(stores, cache_bytes, random)
    if seed:
        pair.call_both("do", CommandKind.LINK_KEYS, encode_replicated_prefixes("here", (b"b", b"k")))
    for _ in range(12):
        for _ in range(random.randint(0, 40)):
            pair.step()
        machine = pair.disk.machine
        with take_local_snapshot(machine) as local_snapshot:
            pair.keys.sync_to_disk(machine.revision)
            log_length, compacted = len(pair.disk.log), machine._state.store.compacted
        pair.compare_events()  # compaction may remove the events' previous values after this point
        machine._state.store.snapshot_compacted = compacted
        pair.compare()
        for _ in range(random.randint(0, 40)):
            pair.step()
        pair.compare_events()
        log, position = pair.disk.log[log_length:], machine.position
        stores.power_cut(random)
        restarted = StateMachine(DiskKeyStoreFactory(stores, cache_bytes))
        index = restarted.restore([local_snapshot]).index
        for data in log:
            index += 1
            restarted.apply(index, 1, data)
            if random.random() < 0.2:
                pair.disk.machine = restarted
                pair.keys.flush_queue.flush_step()
        pair.disk.machine = restarted
        assert restarted.position == position
        pair.compare()
        if random.random() < 0.5:
            run_background_work(pair)
            assert pair.keys.is_fully_in_memory or cache_bytes <= 4000
            pair.compare()


def run_background_work(pair: MachinePair) -> None:
    """Runs the idle work of the `keys` thread, interleaved with writes."""
    keys, machine = pair.keys, pair.disk.machine
    steps = 100
    while (
        (steps and keys.flush_queue.flush_step())
        or machine.run_deletion_step()
        or machine.verify_lease_keys()
        or keys.compact_step()
        or keys.run_key_reload_step()
    ):
        if keys.is_reload_ready:
            machine.finish_key_preload()
        if steps and pair.random.random() < 0.5:
            steps -= 1
            pair.step()


def test_cached_version_is_not_stale_after_keys_were_in_memory() -> None:
    """The cache is not updated while all keys are in memory."""
    pair = MachinePair(MemoryKeyStoreManager(), 4000, Random(1))
    for number in range(3):
        pair.call_both("put", b"key", b"%d" % number)
        for _ in range(20):
            pair.call_both("put", b"filler", bytes(400))
            pair.keys.flush_queue.flush_until(pair.disk.machine.revision)
        assert not pair.keys.is_fully_in_memory
        assert pair.disk.get(b"key") == b"%d" % number
        pair.call_both("compact", pair.disk.machine.revision)
        pair.compare_events()
        pair.disk.machine.mark_keys_saved(pair.keys.name, pair.disk.machine.revision)
        for _ in range(50):
            pair.disk.apply_entry()
            pair.memory.apply_entry()
            if not pair.keys.compact_step() and pair.keys.run_key_reload_step() and pair.keys.is_reload_ready:
                pair.disk.machine.finish_key_preload()
        assert pair.keys.is_fully_in_memory


@pytest.mark.parametrize("bad_record", [None, b"short", next(disk_layout.encode_batches([OTHER_CHANGE], 1))[0][1]])
def test_snapshot_rejects_missing_or_mismatched_value(bad_record: bytes | None, stores: Any) -> None:
    driver = Driver(new_disk_machine(DiskKeyStoreFactory(stores, 0)))
    driver.put(b"a", b"value")
    keys = driver.machine.disk_keys
    assert keys is not None
    keys.sync_to_disk(2)
    record_key = b"r" + POSITION.pack(2, 0)
    keys._disk_records.store.write([(record_key, bad_record)] if bad_record else [], [] if bad_record else [record_key])
    with pytest.raises(StorageError, match=r"change 2\.0"):
        state_digest(driver.machine)


def test_reload_into_memory_is_aborted_if_keys_outgrow_cache() -> None:
    """Otherwise, the reload could use unbounded memory before it completes."""
    cache_bytes = 20_000
    pair = MachinePair(MemoryKeyStoreManager(), cache_bytes, Random(9))
    for number in range(20):
        pair.call_both("put", b"%d" % number, b"")
    machine = pair.disk.machine
    with take_local_snapshot(machine) as local_snapshot:
        pair.keys.sync_to_disk(machine.revision)
    pair.disk.machine = StateMachine(pair.source)
    pair.disk.machine.restore([local_snapshot])
    assert not pair.keys.is_fully_in_memory
    assert pair.keys.run_key_reload_step()
    peak_bytes = 0
    for number in range(200):
        pair.call_both("put", b"%d" % number, bytes(100))
        while pair.keys.flush_queue.flush_step():
            pass
        pair.keys.run_key_reload_step()
        peak_bytes = max(peak_bytes, pair.keys._reloader.overlay.size_bytes if pair.keys._reloader else 0)
    assert cache_bytes / 2 < peak_bytes <= cache_bytes
    assert pair.keys._reloader is None
    assert not pair.keys.is_fully_in_memory
    pair.compare()


def test_local_snapshot_expands_to_self_contained_snapshot(stores: Any) -> None:
    pair = MachinePair(stores, 0, Random(5))
    for _ in range(200):
        pair.step()
    expected_digest = state_digest(pair.memory.machine)
    with take_local_snapshot(pair.disk.machine) as local_snapshot:
        pair.keys.sync_to_disk(pair.disk.machine.revision)
    for _ in range(50):
        pair.step()
    expanded = b"".join(inline_key_versions([local_snapshot], pair.keys, pair.disk.machine.lock))
    restored = StateMachine()
    restored.restore([expanded])
    assert state_digest(restored) == expected_digest
    assert b"".join(inline_key_versions([expanded], pair.keys, pair.disk.machine.lock)) == expanded


def test_keys_of_small_leases_are_verified_in_batches() -> None:
    """Otherwise, a node that starts with a million leases would spend an hour on them."""
    stores = MemoryKeyStoreManager()
    driver = Driver(new_disk_machine(DiskKeyStoreFactory(stores, 0)))
    driver.machine.upgrade_cluster_version(1, 1, encode_cluster_version(3))
    driver = Driver(driver.machine)
    for number in range(1, 51):
        grant = rpc_pb2.LeaseGrantRequest(ID=number, TTL=60)
        driver.do(CommandKind.LEASE_GRANT, encode_lease_grant(0, grant.SerializeToString()))
        driver.put(b"k%d" % number, lease=number)
    with take_local_snapshot(driver.machine) as local_snapshot:
        keys = driver.machine._state.store.keys
        assert isinstance(keys, DiskBackend)
        keys.sync_to_disk(driver.machine.revision)
    restarted = Driver(StateMachine(DiskKeyStoreFactory(stores, 0)))
    restarted.machine.restore([local_snapshot])
    assert not restarted.machine.verify_lease_keys()
    assert restarted.machine._state.leases.attached_keys(50) == [b"k50"]


@pytest.mark.parametrize("on_disk", [False, True])
def test_history_eviction_keeps_pace_with_writes(monkeypatch: pytest.MonkeyPatch, on_disk: bool) -> None:
    """This also holds if each entry has more changes than one step removes."""
    monkeypatch.setattr(constants, "KV_COMPACT_STEP_CHANGES", 4)
    driver = Driver(new_disk_machine(DiskKeyStoreFactory(MemoryKeyStoreManager(), 0)) if on_disk else None)
    request = rpc_pb2.TxnRequest()
    for number in range(20):
        request.success.add().request_put.key = b"k%d" % number
    for _ in range(50):
        driver.txn(request)
        if (keys := driver.machine.disk_keys) is None:
            driver.compact(driver.machine.revision)
        else:
            while keys.flush_queue.flush_step():
                pass
    kept = driver.machine.sizes()["kv_history"] if keys is None else len(keys.overlay.history)
    assert kept <= 200


@pytest.mark.parametrize("on_disk", [False, True])
def test_overlapping_readers_do_not_block_compaction(on_disk: bool) -> None:
    """A busy node always has at least one active reader."""
    driver = Driver(new_disk_machine(DiskKeyStoreFactory(MemoryKeyStoreManager(), 0)) if on_disk else None)
    machine, store = driver.machine, driver.machine._state.store
    readers = [PinnedKvView(store, machine.lock)]
    for number in range(200):
        driver.put(b"key", bytes(1000))
        if number == 100:
            driver.compact(machine.revision)
            store.snapshot_compacted = store.compacted
        readers.append(PinnedKvView(store, machine.lock))
        readers.pop(0).close()
        if (keys := machine.disk_keys) is not None:
            while keys.flush_queue.flush_step() or keys.compact_step():
                pass
    assert 100_000 < machine.sizes()["kv_bytes"] < 150_000


def test_replaced_store_is_removed_after_last_reader(tmp_path: Path) -> None:
    """Removal must not wait for the garbage collector, because the disk holds all keys twice until then."""
    pair = MachinePair(KeyStoreManager(tmp_path / "keys"), 0, Random(7))
    for _ in range(20):
        pair.step()
    machine = pair.disk.machine
    gc.collect()
    gc.disable()
    try:
        with machine.freeze() as reader, pair.memory.machine.freeze() as frozen:
            machine.restore(frozen.chunks())
            assert len(list((tmp_path / "keys").iterdir())) == 2
            assert len(reader.locate_versions(reader.revision, iter).mains)
        del reader
        pair.disk.events, pair.events = None, []  # events load their previous values lazily from the store
        assert [path.name for path in (tmp_path / "keys").iterdir()] == [pair.keys.name]
    finally:
        gc.enable()
    pair.compare()


def test_sparse_blocks_are_merged_only_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """A node checks for sparse blocks after each entry. If it found the same ones again, a large table that lost most
    of its keys would slow down every write."""
    monkeypatch.setattr(constants, "KV_BLOCK_KEYS", 64)
    keys = [b"%05d" % number for number in range(3200)]
    fences = BlockKeyCounter(split_into_blocks(keys))
    for number, key in enumerate(keys):
        if number % 32:
            fences.adjust_counts([key], -1)
    assert len(fences.get_block_counts().start_keys) == 100
    fences.merge_sparse_blocks()
    names, live = fences.get_block_counts()
    assert len(names) == 4
    assert sum(live) == len(fences) == 100
    for name, stop, count in zip(names, [*names[1:], b"\0"], live, strict=True):
        block = KeySpan(name or b"\0", stop)
        assert fences.count_blocks(block) == (count, block, [])
        assert count == sum(name <= key and (stop == b"\0" or key < stop) for key in keys[::32])


def test_pending_deletion_preserves_counts_at_older_revisions() -> None:
    driver = Driver(new_disk_machine(DiskKeyStoreFactory(MemoryKeyStoreManager(), 0)))
    machine = driver.machine
    for number in range(60):
        driver.put(b"k%02d" % number)
    before = machine.revision
    assert driver.delete(b"k", b"l").deleted == 60
    keys, lock = machine._state.store.keys, InterleavingLock(NO_LOCK, machine.run_deletion_step)
    while machine.is_deleting:
        assert keys.count(KeySpan(b"k05", b"k55"), before, lock) == 50


def test_space_reclaim_is_bounded_after_skipped_revisions() -> None:
    """`snapshot restore --skip` accepts any number."""
    steps = RecordStore(MemoryKeyStoreManager().create_store()).reclaim_space(1 << 62, [])
    assert 1 < sum(1 for _ in steps) < 20_000


def test_key_stays_deleted_if_crash_undoes_compaction_of_its_value() -> None:
    """Keys and values are in separate databases, which can lose different unsynced writes."""
    stored = MemoryKeyStoreManager().create_store()
    record_store, put = RecordStore(stored), Version(2, 0, 2, 1, b"value", 0)
    changes = [VersionChange(b"k", put, None), VersionChange(b"k", Version(3, 0, 0, 0, None, 0), put)]
    for items in disk_layout.encode_batches(changes, 10):
        stored.write(items)
    values, _ = stored.scan(b"r", b"s", 10)
    record_store.compact_batch(record_store.get_compaction_start(0), 4, 0, 10)
    stored.write([item for item in values if stored.get(item[0]) is None])
    assert len(list(record_store.iter_versions(1, 4))) == 2
    for tombstone_revision in (0, 4):  # as after a restart
        record_store.compact_batch(record_store.get_compaction_start(0), 4, tombstone_revision, 10)
        stored.sync([])
    assert not list(record_store.iter_versions(1, 4))


def test_snapshot_includes_deletion_evicted_before_flush() -> None:
    pair = MachinePair(MemoryKeyStoreManager(), 1 << 20, Random(0))
    pair.call_both("put", b"a")
    pair.keys.sync_to_disk(pair.memory.machine.revision)
    pair.call_both("delete", b"a")
    pair.call_both("put", b"b")
    pair.call_both("compact", pair.memory.machine.revision)
    pair.call_both("put", b"c")
    assert b"a" not in pair.keys.overlay.index.versions
    assert state_digest(pair.memory.machine) == state_digest(pair.disk.machine)


def test_flushing_large_deletion_causes_no_backpressure(monkeypatch: pytest.MonkeyPatch) -> None:
    """The deletion is a single revision, so it reaches the disk entirely or not at all."""
    monkeypatch.setattr(constants, "KV_UNWRITTEN_BYTES_MAX", 4_000)
    stores = MemoryKeyStoreManager()
    source = DiskKeyStoreFactory(stores, 0)
    driver = Driver(new_disk_machine(source))
    writer, keys = KeyStoreWriter(driver.machine, source), driver.machine.disk_keys
    assert keys is not None
    for number in range(100):
        driver.put(b"k%03d" % number)
        keys.flush_queue.flush_step()
    driver.delete(b"k", b"l")
    while driver.machine.run_deletion_step():
        pass
    assert writer.is_backlogged
    (stored,) = stores.stores.values()
    write, backlog_samples = stored.write, list[bool]()

    def recording_write(*args: Any) -> None:
        backlog_samples.append(writer.is_backlogged)
        write(*args)

    monkeypatch.setattr(stored, "write", recording_write)
    while keys.flush_queue.flush_step():
        pass
    assert len(backlog_samples) > 10
    assert not any(backlog_samples)
    assert not writer.is_backlogged


def test_snapshot_scans_only_new_key_versions() -> None:
    """The scan holds the state machine lock, and a key can have a million versions."""

    class NonIterableVersions(list[Version]):
        def __iter__(self) -> Iterator[Version]:
            raise AssertionError("iterated over all versions of the key")

    versions = NonIterableVersions(Version(main, 0, 1, main, b"", 0) for main in range(1, 1001))
    for after, until, numbers in ((990, 995, range(991, 996)), (1000, 2000, ()), (0, 1, (1,)), (5, 5, ())):
        assert [version.main for version in versions_between(versions, after, until)] == list(numbers)


def test_old_key_versions_are_evicted_in_bulk() -> None:
    """A frequently written key has hundreds of thousands of versions in memory, and each removal shifts the remaining
    ones."""
    removals = []

    class RecordingVersions(list[Version]):
        def __delitem__(self, position: Any) -> None:
            removals.append(position)
            super().__delitem__(position)

    changes = [VersionChange(b"counter", Version(main, 0, 2, main - 1, b"", 0), None) for main in range(2, 1002)]
    recent = index.RecentKeyIndex()
    recent.versions[b"counter"] = RecordingVersions()
    recent.extend(changes)
    recent.evict(changes[:400])
    assert removals == [slice(None, 400)]
    assert [version.main for version in recent.versions[b"counter"]] == list(range(402, 1002))
    recent.evict(changes[400:])
    assert not recent.versions
