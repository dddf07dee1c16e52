"""Tests that the on-disk key store behaves like the in-memory one across writes, eviction, compaction and power
loss."""

from __future__ import annotations

import gc
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

import pytest

from rocinante import native
from rocinante.native.records import inverse
from rocinante.pb.etcd import rpc_pb2
from rocinante.server.node.persistence.key_writer import DiskSource, KeyWriter
from rocinante.state import bounds
from rocinante.state.command import Kind
from rocinante.state.kv import index, records
from rocinante.state.kv.disk import DiskKeys
from rocinante.state.kv.index import Fences, blocks_of
from rocinante.state.kv.records import Records
from rocinante.state.kv.versions import NO_LOCK, Change, Span, Version, versions_between
from rocinante.state.kv.view import PinnedView
from rocinante.state.leases import encode_lease
from rocinante.state.links.commands import encode_link_keys
from rocinante.state.machine import StateMachine
from rocinante.state.snapshot.encode import whole_content
from rocinante.state.versions import encode_rules
from rocinante.storage.leveldb import OrderedStores
from tests.support.memory_store import MemoryStores
from tests.support.native_backends import both, need_compiled
from tests.unit.state.harness import Between, Driver, digest
from tests.unit.state.two_stores import KEYS, Pair, begun

pytestmark = pytest.mark.usefixtures("small_pieces")


@pytest.fixture(params=["memory", "leveldb"])
def stores(request: pytest.FixtureRequest, tmp_path: Path) -> Any:
    return MemoryStores() if request.param == "memory" else OrderedStores(tmp_path / "keys")


@pytest.mark.parametrize("near", [0, 4000, 1 << 20])
@pytest.mark.parametrize("seed", range(3))
def test_it_answers_as_the_store_in_memory(stores: Any, near: int, seed: int) -> None:
    pair = Pair(stores, near, Random(seed))
    for number in range(400):
        pair.step()
        if number % 10 == 0:
            pair.compare()
    pair.compare()
    assert pair.keys.is_whole == (near > 4000)


def defer(pair: Pair) -> None:
    """Applies many random writes and checks that at least one deletion was deferred."""
    deferred = 0
    for number in range(400):
        pair.step()
        deferred += pair.disk.machine.is_deleting
        if number % 5 == 0:
            pair.compare()
    pair.compare()
    assert deferred


@pytest.mark.parametrize("seed", range(6))
def test_in_memory_a_deferred_deletion_answers_as_one_that_is_done(seed: int) -> None:
    defer(Pair(None, 0, Random(seed)))


@pytest.mark.parametrize("many", [1, 4096])
@pytest.mark.parametrize("seed", range(4))
def test_other_datacenters_hear_the_same_of_a_deferred_deletion(
    seed: int, many: int, stores: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only some of the keys are replicated. The digest covers their write stamps."""
    monkeypatch.setattr(bounds, "LINK_BULK_KEYS", many)
    pair = Pair(stores, 4000, Random(seed))
    pair.both("do", Kind.LINK_KEYS, encode_link_keys("here", (b"b", b"k39")))
    defer(pair)


@contextmanager
def snapshot(machine: StateMachine) -> Iterator[bytes]:
    """Yields the snapshot that a node writes for its own use."""
    with machine.freeze() as frozen:
        assert frozen.keys_name
        keys = machine._state.store.keys
        assert isinstance(keys, DiskKeys)
        yield b"".join(frozen.drain())


@pytest.mark.parametrize("near", [0, 4000, 1 << 20])
@pytest.mark.parametrize("seed", range(3))
def test_after_a_power_cut_the_log_behind_the_last_snapshot_brings_the_same_state(
    seed: int, near: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Any subset of the unsynced writes may survive the power loss, even a non-contiguous one."""
    random, stores = Random(seed), MemoryStores()
    monkeypatch.setattr(bounds, "LINK_BULK_KEYS", 1)
    pair = Pair(stores, near, random)
    if seed:
        pair.both("do", Kind.LINK_KEYS, encode_link_keys("here", (b"b", b"k")))
    for _ in range(12):
        for _ in range(random.randint(0, 40)):
            pair.step()
        machine = pair.disk.machine
        with snapshot(machine) as own:
            pair.keys.settle(machine.revision)
            at, compacted = len(pair.disk.log), machine._state.store.compacted
        pair.look()  # compaction may remove the events' previous values after this point
        machine._state.store.saved = compacted
        pair.compare()
        for _ in range(random.randint(0, 40)):
            pair.step()
        pair.look()
        log, position = pair.disk.log[at:], machine.position
        stores.power_cut(random)
        again = StateMachine(DiskSource(stores, near))
        index = again.restore([own]).index
        for data in log:
            index += 1
            again.apply(index, 1, data)
            if random.random() < 0.2:
                pair.disk.machine = again
                pair.keys.backlog.write_some()
        pair.disk.machine = again
        assert again.position == position
        pair.compare()
        if random.random() < 0.5:
            refill(pair)
            assert pair.keys.is_whole or near <= 4000
            pair.compare()


def refill(pair: Pair) -> None:
    """Runs the idle work of the `keys` thread, interleaved with writes."""
    keys, machine = pair.keys, pair.disk.machine
    steps = 100
    while (
        (steps and keys.backlog.write_some())
        or machine.delete_some()
        or machine.look_up_leased()
        or keys.sweep_some()
        or keys.refill_some()
        or recall(pair)
    ):
        if keys.is_refilled:
            machine.keys_refilled()
        if steps and pair.random.random() < 0.5:
            steps -= 1
            pair.step()


def recall(pair: Pair) -> bool:
    """Runs one cache warmup step, and applies entries between its read and apply phases."""
    if (found := pair.keys.recall_some()) is None:
        return False
    while pair.random.random() < 0.4:
        pair.step()
    pair.keys.recalled(found)
    return True


@pytest.mark.skipif(not native.in_use, reason=native.why_not)
def test_after_a_start_writes_soon_need_no_look_up_on_the_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    """Neither a key's previous version nor a nonexistent key requires a lookup."""
    stores = MemoryStores()
    pair = Pair(stores, 0, Random(1))
    names = [b"key/%03d" % number for number in range(100)]
    for name in names:
        pair.both("put", name, b"value")
    pair.both("delete", b"key/05", b"key/06")
    with snapshot(pair.disk.machine) as own:
        pair.keys.settle(pair.disk.machine.revision)
    again = StateMachine(DiskSource(stores, 0))
    again.restore([own])
    assert again.stored_keys is not None
    looked_up: list[bytes] = []
    heads_of = Records.heads_of

    def counted(self: Records, keys: Sequence[bytes], revision: int) -> list[Version | None]:
        looked_up.extend(keys)
        return heads_of(self, keys, revision)

    monkeypatch.setattr(Records, "heads_of", counted)
    pair.disk = Driver(again)
    pair.both("put", names[0], b"", prev_kv=True)
    assert looked_up == names[:1]
    while again.recall_keys():
        pass
    for name in (*names, b"never"):
        pair.both("put", name, b"again", prev_kv=True)
    assert looked_up == names[:1]


def test_a_table_that_grows_while_it_is_read_back_stays_on_the_disk() -> None:
    """Otherwise, the reload could use unbounded memory before it completes."""
    near = 20_000
    pair = Pair(MemoryStores(), near, Random(9))
    for number in range(20):
        pair.both("put", b"%d" % number, b"")
    machine = pair.disk.machine
    with snapshot(machine) as own:
        pair.keys.settle(machine.revision)
    pair.disk.machine = StateMachine(pair.source)
    pair.disk.machine.restore([own])
    assert not pair.keys.is_whole
    assert pair.keys.refill_some()
    most = 0
    for number in range(200):
        pair.both("put", b"%d" % number, bytes(100))
        while pair.keys.backlog.write_some():
            pass
        pair.keys.refill_some()
        most = max(most, pair.keys._refill.near.size_bytes if pair.keys._refill else 0)
    assert near / 2 < most <= near
    assert pair.keys._refill is None
    assert not pair.keys.is_whole
    pair.compare()


def test_both_modules_make_the_same_records() -> None:
    need_compiled()
    random = Random(8)
    versions: dict[bytes, Version] = {}
    changes = []
    for main in range(2, 200):
        before = versions.copy()
        for sub in range(random.randint(1, 4)):
            key = random.choice(KEYS)
            is_live = key in versions
            value = None if is_live and random.random() < 0.3 else random.randbytes(random.choice((0, 3, 300)))
            number = 0 if value is None else versions[key].version + 1 if is_live else 1
            version = Version(main, sub, main, number, value, random.choice((0, -5, 1 << 62)))
            changes.append(Change(key, version, before.get(key)))
            versions[key] = version
            if value is None:
                del versions[key]
    made = both(lambda: list(records.encoded(changes, 7)))
    heads = sorted(item for items in made for item in items if item[0].startswith(b"k"))
    for limit in map(inverse, (1, 50, 200)):
        for last in (b"", b"kab\0\0"):
            for most in (5, 99):
                newest = both(partial(records.newest_heads, heads, limit, last, most))
    assert len(newest) > 30


def test_the_whole_content_is_made_of_a_snapshot_that_names_its_keys(stores: Any) -> None:
    pair = Pair(stores, 0, Random(5))
    for _ in range(200):
        pair.step()
    whole = digest(pair.plain.machine)
    with snapshot(pair.disk.machine) as own:
        pair.keys.settle(pair.disk.machine.revision)
    for _ in range(50):
        pair.step()
    completed = b"".join(whole_content([own], pair.keys, pair.disk.machine.lock))
    made = StateMachine()
    made.restore([completed])
    assert digest(made) == whole
    assert b"".join(whole_content([completed], pair.keys, pair.disk.machine.lock)) == completed


def test_the_keys_of_many_small_leases_are_looked_up_together() -> None:
    """Otherwise, a node that starts with a million leases would spend an hour on them."""
    stores = MemoryStores()
    driver = Driver(begun(DiskSource(stores, 0)))
    driver.machine.move_on(1, 1, encode_rules(3))
    driver = Driver(driver.machine)
    for number in range(1, 51):
        grant = rpc_pb2.LeaseGrantRequest(ID=number, TTL=60)
        driver.do(Kind.LEASE_GRANT, encode_lease(0, grant.SerializeToString()))
        driver.put(b"k%d" % number, lease=number)
    with snapshot(driver.machine) as own:
        keys = driver.machine._state.store.keys
        assert isinstance(keys, DiskKeys)
        keys.settle(driver.machine.revision)
    again = Driver(StateMachine(DiskSource(stores, 0)))
    again.machine.restore([own])
    assert not again.machine.look_up_leased()
    assert again.machine._state.leases.keys_of(50) == [b"k50"]


@pytest.mark.parametrize("on_disk", [False, True])
def test_old_changes_leave_the_memory_as_fast_as_new_ones_come(monkeypatch: pytest.MonkeyPatch, on_disk: bool) -> None:
    """This also holds if each entry has more changes than one step removes."""
    monkeypatch.setattr(bounds, "KV_COMPACT_STEP_CHANGES", 4)
    driver = Driver(begun(DiskSource(MemoryStores(), 0)) if on_disk else None)
    request = rpc_pb2.TxnRequest()
    for number in range(20):
        request.success.add().request_put.key = b"k%d" % number
    for _ in range(50):
        driver.txn(request)
        if (keys := driver.machine.stored_keys) is None:
            driver.compact(driver.machine.revision)
        else:
            while keys.backlog.write_some():
                pass
    kept = driver.machine.sizes()["kv_history"] if keys is None else len(keys.near.history)
    assert kept <= 200


@pytest.mark.parametrize("on_disk", [False, True])
def test_readers_that_follow_on_each_other_do_not_hold_up_a_compaction(on_disk: bool) -> None:
    """A busy node always has at least one active reader."""
    driver = Driver(begun(DiskSource(MemoryStores(), 0)) if on_disk else None)
    machine, store = driver.machine, driver.machine._state.store
    readers = [PinnedView(store, machine.lock)]
    for number in range(200):
        driver.put(b"key", bytes(1000))
        if number == 100:
            driver.compact(machine.revision)
            store.saved = store.compacted
        readers.append(PinnedView(store, machine.lock))
        readers.pop(0).close()
        if (keys := machine.stored_keys) is not None:
            while keys.backlog.write_some() or keys.sweep_some():
                pass
    assert 100_000 < machine.sizes()["kv_bytes"] < 150_000


def test_a_replaced_store_is_removed_when_its_last_reader_ends(tmp_path: Path) -> None:
    """Removal must not wait for the garbage collector, because the disk holds all keys twice until then."""
    pair = Pair(OrderedStores(tmp_path / "keys"), 0, Random(7))
    for _ in range(20):
        pair.step()
    machine = pair.disk.machine
    gc.collect()
    gc.disable()
    try:
        with machine.freeze() as reader, pair.plain.machine.freeze() as frozen:
            machine.restore(frozen.chunks())
            assert len(list((tmp_path / "keys").iterdir())) == 2
            assert len(reader.located(reader.revision, iter).mains)
        del reader
        pair.disk.events, pair.events = None, []  # events load their previous values lazily from the store
        assert [path.name for path in (tmp_path / "keys").iterdir()] == [pair.keys.name]
    finally:
        gc.enable()
    pair.compare()


def test_blocks_that_lost_most_keys_are_merged_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """A node checks for sparse blocks after each entry. If it found the same ones again, a large table that lost most
    of its keys would slow down every write."""
    monkeypatch.setattr(bounds, "KV_BLOCK_KEYS", 64)
    keys = [b"%05d" % number for number in range(3200)]
    fences = Fences(blocks_of(keys))
    for number, key in enumerate(keys):
        if number % 32:
            fences.change_all([key], -1)
    assert len(fences.counts().names) == 100
    fences.tidy()
    names, live = fences.counts()
    assert len(names) == 4
    assert sum(live) == len(fences) == 100
    for name, stop, count in zip(names, [*names[1:], b"\0"], live, strict=True):
        block = Span(name or b"\0", stop)
        assert fences.about(block) == (count, block, [])
        assert count == sum(name <= key and (stop == b"\0" or key < stop) for key in keys[::32])


def test_a_deletion_that_goes_on_changes_no_count_at_an_older_revision() -> None:
    driver = Driver(begun(DiskSource(MemoryStores(), 0)))
    machine = driver.machine
    for number in range(60):
        driver.put(b"k%02d" % number)
    before = machine.revision
    assert driver.delete(b"k", b"l").deleted == 60
    keys, lock = machine._state.store.keys, Between(NO_LOCK, machine.delete_some)
    while machine.is_deleting:
        assert keys.count(Span(b"k05", b"k55"), before, lock) == 50


def test_room_comes_back_in_few_steps_however_many_revisions_were_left_out() -> None:
    """`snapshot restore --skip` accepts any number."""
    steps = Records(MemoryStores().make()).reclaim(1 << 62, [])
    assert 1 < sum(1 for _ in steps) < 20_000


def test_a_deleted_key_stays_away_if_a_crash_undoes_the_removal_of_its_value() -> None:
    """Keys and values are in separate databases, which can lose different unsynced writes."""
    stored = MemoryStores().make()
    found, put = Records(stored), Version(2, 0, 2, 1, b"value", 0)
    changes = [Change(b"k", put, None), Change(b"k", Version(3, 0, 0, 0, None, 0), put)]
    for items in records.encoded(changes, 10):
        stored.write(items)
    values, _ = stored.scan(b"r", b"s", 10)
    found.sweep(found.sweep_start(0), 4, 0, 10)
    stored.write([item for item in values if stored.get(item[0]) is None])
    assert len(list(found.everything(1, 4))) == 2
    for buried in (0, 4):  # as after a restart
        found.sweep(found.sweep_start(0), 4, buried, 10)
        stored.settle([])
    assert not list(found.everything(1, 4))


def test_a_deletion_that_left_memory_before_it_was_written_is_in_a_snapshot() -> None:
    pair = Pair(MemoryStores(), 1 << 20, Random(0))
    pair.both("put", b"a")
    pair.keys.settle(pair.plain.machine.revision)
    pair.both("delete", b"a")
    pair.both("put", b"b")
    pair.both("compact", pair.plain.machine.revision)
    pair.both("put", b"c")
    assert b"a" not in pair.keys.near.index.versions
    assert digest(pair.plain.machine) == digest(pair.disk.machine)


def test_nobody_waits_while_a_large_deletion_is_written(monkeypatch: pytest.MonkeyPatch) -> None:
    """The deletion is a single revision, so it reaches the disk entirely or not at all."""
    monkeypatch.setattr(bounds, "KV_UNWRITTEN_BYTES_MAX", 4_000)
    stores = MemoryStores()
    source = DiskSource(stores, 0)
    driver = Driver(begun(source))
    writer, keys = KeyWriter(driver.machine, source), driver.machine.stored_keys
    assert keys is not None
    for number in range(100):
        driver.put(b"k%03d" % number)
        keys.backlog.write_some()
    driver.delete(b"k", b"l")
    while driver.machine.delete_some():
        pass
    assert writer.is_behind
    (stored,) = stores.stores.values()
    write, were_behind = stored.write, list[bool]()

    def observed(*args: Any) -> None:
        were_behind.append(writer.is_behind)
        write(*args)

    monkeypatch.setattr(stored, "write", observed)
    while keys.backlog.write_some():
        pass
    assert len(were_behind) > 10
    assert not any(were_behind)
    assert not writer.is_behind


def test_only_the_new_versions_of_a_key_are_looked_at_for_a_snapshot() -> None:
    """The scan holds the state machine lock, and a key can have a million versions."""

    class Versions(list[Version]):
        def __iter__(self) -> Iterator[Version]:
            raise AssertionError("iterated over all versions of the key")

    versions = Versions(Version(main, 0, 1, main, b"", 0) for main in range(1, 1001))
    for after, until, numbers in ((990, 995, range(991, 996)), (1000, 2000, ()), (0, 1, (1,)), (5, 5, ())):
        assert [version.main for version in versions_between(versions, after, until)] == list(numbers)


def test_old_versions_of_a_key_leave_memory_together() -> None:
    """A frequently written key has hundreds of thousands of versions in memory, and each removal shifts the remaining
    ones."""
    removals = []

    class Versions(list[Version]):
        def __delitem__(self, at: Any) -> None:
            removals.append(at)
            super().__delitem__(at)

    changes = [Change(b"counter", Version(main, 0, 2, main - 1, b"", 0), None) for main in range(2, 1002)]
    known = index.RecentIndex()
    known.versions[b"counter"] = Versions()
    known.extend(changes)
    known.forget(changes[:400])
    assert removals == [slice(None, 400)]
    assert [version.main for version in known.versions[b"counter"]] == list(range(402, 1002))
    known.forget(changes[400:])
    assert not known.versions
