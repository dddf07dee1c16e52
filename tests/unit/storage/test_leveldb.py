"""Tests of the LevelDB key store on real files: crash recovery, corruption detection and error messages."""

import os
from contextlib import suppress
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

import pytest

from rocinante.errors import DataDirectoryError, StorageError
from rocinante.storage import leveldb
from rocinante.storage.leveldb import KeyStoreManager

_NOBODY: Final = 65534


def test_synced_writes_survive_unclean_shutdown(tmp_path: Path) -> None:
    """They survive even if LevelDB's own log, which is not synced, is lost."""
    stores = KeyStoreManager(tmp_path / "keys")
    store = stores.create_store()
    store.write([(b"a", b"1"), (b"b", b"2")])
    store.write([(b"c", b"3")], [b"a"])
    store.sync([])
    store.write([(b"d", b"4")])
    stores.close()
    for path in (tmp_path / "keys" / store.name).glob("*.log"):
        path.write_bytes(b"")
    reopened = KeyStoreManager(tmp_path / "keys").open_store(store.name)
    assert reopened.scan(b"a", b"l", 10) == ([(b"b", b"2"), (b"c", b"3")], True)


def test_scan_returns_large_items_in_pages(tmp_path: Path) -> None:
    store = KeyStoreManager(tmp_path / "keys").create_store()
    items = [(b"%03d" % number, os.urandom(100_000)) for number in range(40)]
    store.write(items)
    page, is_complete = store.scan(b"0", b"1", 1_000)
    assert page == items[: len(page)]
    assert 0 < len(page) < 40
    assert not is_complete
    assert store.seek_all([b"007", b"1", b"0071"], [b"1", b"2", b"008"]) == [items[7], None, None]
    assert store.get_all([b"003", b"x", b"039"]) == [items[3][1], None, items[39][1]]


def create_single_sstable(tmp_path: Path) -> tuple[str, Path, list[tuple[bytes, bytes]]]:
    """Creates and closes a store with one SSTable. Returns the store name, the SSTable path and the items."""
    stores = KeyStoreManager(tmp_path / "keys")
    store = stores.create_store()
    items = [(b"%05d" % number, os.urandom(100)) for number in range(1_000)]
    store.write(items)
    store.sync([])
    stores.close()
    (table,) = (tmp_path / "keys" / store.name).glob("*.ldb")
    return store.name, table, items


def flip_bit(table: Path) -> None:
    content = bytearray(table.read_bytes())
    content[len(content) // 3] ^= 1
    table.write_bytes(content)


def test_corruption_is_reported_on_read(tmp_path: Path) -> None:
    name, table, _ = create_single_sstable(tmp_path)
    flip_bit(table)
    stores = KeyStoreManager(tmp_path / "keys")
    reported: list[StorageError] = []
    stores.on_failure = reported.append
    corrupt_store = stores.open_store(name)
    with pytest.raises(StorageError, match=r"cannot read the keys in .*orrupt"):
        corrupt_store.scan(b"0", b"1", 1_000)
    assert len(reported) == 1


def test_corruption_of_last_block_is_not_end_of_scan(tmp_path: Path) -> None:
    name, table, items = create_single_sstable(tmp_path)
    key, value = items[-1]
    table.write_bytes(table.read_bytes().replace(value, bytes(len(value))))
    store = KeyStoreManager(tmp_path / "keys").open_store(name)
    with pytest.raises(StorageError, match="orrupt"):
        store.scan(b"0", b"1", 2_000)
    with pytest.raises(StorageError, match="orrupt"):
        store.seek_all([key], [b"1"])


def test_corruption_never_hides_item(tmp_path: Path) -> None:
    """Corrupts the data blocks, the bloom filter and the index of an SSTable in turn."""
    name, table, items = create_single_sstable(tmp_path)
    content = table.read_bytes()
    for offset in range(len(content) - 2_500, len(content), 250):
        table.write_bytes(content[:offset] + bytes(8) + content[offset + 8 :])
        stores = KeyStoreManager(tmp_path / "keys")
        with suppress(StorageError, DataDirectoryError):
            corrupt_store = stores.open_store(name)
            for key, value in items[::5]:
                assert corrupt_store.get(key) == value
                assert corrupt_store.seek_all([key], [b"1"]) == [(key, value)]
        stores.close()


def test_corruption_is_reported_after_compaction(tmp_path: Path) -> None:
    name, table, items = create_single_sstable(tmp_path)
    flip_bit(table)
    merged = KeyStoreManager(tmp_path / "keys").open_store(name)
    merged.write(items[:1])
    merged.sync([])
    merged.reclaim_space(b"0", b"1")
    reported = 0
    for key, value in items:
        try:
            assert merged.get(key) == value
        except StorageError:
            reported += 1
    assert reported
    with pytest.raises(StorageError, match="orrupt"):
        merged.write(items[:1])


def test_store_opens_with_torn_unsynced_writes(tmp_path: Path) -> None:
    stores = KeyStoreManager(tmp_path / "keys")
    store = stores.create_store()
    store.write([(b"a", b"1")])
    store.sync([])
    for number in range(100):
        store.write([(b"b%d" % number, os.urandom(1_000))])
    stores.close()
    for path in (tmp_path / "keys" / store.name).glob("*.log"):
        content = path.read_bytes()
        path.write_bytes(content[:40_000] + bytes(10_000) + content[50_000:])
    reopened = KeyStoreManager(tmp_path / "keys").open_store(store.name)
    assert reopened.get(b"a") == b"1"


def test_store_opens_after_root_opened_it() -> None:
    """`snapshot save --data-dir` opens the stores of a stopped node, which makes LevelDB create a new log file owned by
    that user."""
    is_root = os.geteuid() == 0
    with TemporaryDirectory() as directory:  # other users cannot access pytest's directories
        path = Path(directory) / "keys"
        stores = KeyStoreManager(path)
        store = stores.create_store()
        store.write([(b"a", b"1")])
        store.sync([])
        stores.close()
        for log in (path / store.name).glob("*.log"):
            log.chmod(0o444)
        if is_root:
            for child in (Path(directory), *Path(directory).rglob("*")):
                os.chown(child, _NOBODY, _NOBODY)
            os.seteuid(_NOBODY)
        try:
            reopened = KeyStoreManager(path)
            assert reopened.open_store(store.name).get(b"a") == b"1"
            reopened.close()
        finally:
            if is_root:
                os.seteuid(0)


def test_missing_store_is_reported_as_damage(tmp_path: Path) -> None:
    stores = KeyStoreManager(tmp_path / "keys")
    first, second = stores.create_store(), stores.create_store()
    stores.remove_all_except(second.name)
    with pytest.raises(DataDirectoryError, match="is missing"):
        stores.open_store(first.name)
    assert stores.create_store().name not in (first.name, second.name)


def test_reclaiming_empty_range_does_no_io(tmp_path: Path) -> None:
    """Otherwise each call would flush and sync LevelDB's memtable. A restored cluster skips a billion revisions, which
    results in thousands of empty ranges."""
    store = KeyStoreManager(tmp_path / "keys").create_store()

    def file_sizes() -> dict[str, int]:
        return {path.name: path.stat().st_size for path in (tmp_path / "keys" / store.name).iterdir()}

    names = [b"b%05d" % number for number in range(1_000)]
    store.write([(name, os.urandom(1_000)) for name in names])
    store.sync([])
    store.write([], names)
    before = file_sizes()
    store.reclaim_space(b"a", b"b")
    store.reclaim_space(b"c", b"d")
    assert file_sizes() == before
    store.reclaim_space(b"b", b"c")
    assert sum(file_sizes().values()) < sum(before.values()) // 2


def test_reads_are_fast_only_after_recent_lookup_without_disk_io(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each lookup takes 10 ms, as when it waits for the GIL."""
    store = KeyStoreManager(tmp_path / "keys").create_store()
    clock = count(100, 0.01)
    monkeypatch.setattr(leveldb, "monotonic", lambda: next(clock))
    for read in (lambda: store.get(b"r"), lambda: store.seek_all([b"a"], [b"z"]), lambda: store.scan(b"a", b"z", 1)):
        assert not store.has_fast_reads
        monkeypatch.setattr(leveldb, "_count_disk_reads", lambda: 0)
        read()
        assert store.has_fast_reads
        monkeypatch.setattr(leveldb, "_count_disk_reads", count().__next__)
        read()
        assert not store.has_fast_reads
        clock = count(next(clock) + 1, 0.01)


def test_read_of_uncached_sstable_counts_as_disk_io(tmp_path: Path) -> None:
    name, table, items = create_single_sstable(tmp_path)
    if not os.major(table.stat().st_dev):
        pytest.skip("the temporary directory is not on a block device")
    with table.open("rb") as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    counts = [leveldb._count_disk_reads()]
    store = KeyStoreManager(tmp_path / "keys").open_store(name)
    for _ in range(2):
        assert store.scan(b"0", b"1", len(items))[0] == items
        counts.append(leveldb._count_disk_reads())
    assert counts[0] < counts[1] == counts[2]


def test_truncated_sstable_is_rejected(tmp_path: Path) -> None:
    stores = KeyStoreManager(tmp_path / "keys")
    store = stores.create_store()
    store.write([(b"a%05d" % number, os.urandom(100)) for number in range(1_000)])
    store.write([(b"r%05d" % number, os.urandom(100)) for number in range(1_000)])
    store.sync([])
    stores.close()
    for table in (tmp_path / "keys").rglob("*.ldb"):
        size = table.stat().st_size
        os.truncate(table, 64 * 1024)
        with pytest.raises(StorageError, match=f"have 65536 bytes instead of {size}"):
            KeyStoreManager(tmp_path / "keys").open_store(store.name)
        os.truncate(table, size)


def test_leveldb_info_log_does_not_grow(tmp_path: Path) -> None:
    """A store that version 0.3.0 has written contains an info log file."""
    stores = KeyStoreManager(tmp_path / "keys")
    name = stores.create_store().name
    stores.close()
    store_path = tmp_path / "keys" / name
    (store_path / "LOG").rmdir()
    (store_path / "LOG").write_text("before")

    def info_log_bytes() -> int:
        return sum(path.stat().st_size for path in store_path.rglob("LOG*") if path.is_file())

    for _ in range(2):
        stores = KeyStoreManager(tmp_path / "keys")
        store = stores.open_store(name)
        for number in range(5):
            store.write([(b"a%d" % number, b"1"), (b"r%d" % number, b"1")])
            store.sync([])
        stores.close()
        assert info_log_bytes() == len("before")
