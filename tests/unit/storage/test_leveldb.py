"""Tests of the LevelDB key store on real files: crash recovery, corruption detection and error messages."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from time import monotonic
from types import SimpleNamespace
from typing import Final

import pytest

from rocinante import native
from rocinante.errors import DataDirectoryError, StorageError
from rocinante.storage import leveldb
from rocinante.storage.leveldb import OrderedStores

_NOBODY: Final = 65534


@pytest.fixture(autouse=True, params=["compiled", "plyvel"])
def database(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Runs each test with the C extension and with plyvel, which use the same file format."""
    if request.param == "plyvel":
        monkeypatch.delattr(native.compiled, "NativeLevelDb", raising=False)
    elif not native.in_use:
        pytest.skip("the C extension is not built")


def test_what_is_settled_is_there_without_a_clean_end(tmp_path: Path) -> None:
    """They survive even if LevelDB's own log, which is not synced, is lost."""
    stores = OrderedStores(tmp_path / "keys")
    store = stores.make()
    store.write([(b"a", b"1"), (b"b", b"2")])
    store.write([(b"c", b"3")], [b"a"])
    store.settle([])
    store.write([(b"d", b"4")])
    stores.close()
    for path in (tmp_path / "keys" / store.name).glob("*.log"):
        path.write_bytes(b"")
    again = OrderedStores(tmp_path / "keys").find(store.name)
    assert again.scan(b"a", b"l", 10) == ([(b"b", b"2"), (b"c", b"3")], True)


def test_large_items_come_in_parts(tmp_path: Path) -> None:
    store = OrderedStores(tmp_path / "keys").make()
    items = [(b"%03d" % number, os.urandom(100_000)) for number in range(40)]
    store.write(items)
    some, is_all = store.scan(b"0", b"1", 1_000)
    assert some == items[: len(some)]
    assert 0 < len(some) < 40
    assert not is_all
    assert store.seek_all([b"007", b"1", b"0071"], [b"1", b"2", b"008"]) == [items[7], None, None]
    assert store.get_all([b"003", b"x", b"039"]) == [items[3][1], None, items[39][1]]


def table_of(tmp_path: Path) -> tuple[str, Path, list[tuple[bytes, bytes]]]:
    """Creates and closes a store with one SSTable. Returns the store name, the SSTable path and the items."""
    stores = OrderedStores(tmp_path / "keys")
    store = stores.make()
    items = [(b"%05d" % number, os.urandom(100)) for number in range(1_000)]
    store.write(items)
    store.settle([])
    stores.close()
    (table,) = (tmp_path / "keys" / store.name).glob("*.ldb")
    return store.name, table, items


def damage(table: Path) -> None:
    content = bytearray(table.read_bytes())
    content[len(content) // 3] ^= 1
    table.write_bytes(content)


def test_damage_is_reported_when_it_is_read(tmp_path: Path) -> None:
    name, table, _ = table_of(tmp_path)
    damage(table)
    stores = OrderedStores(tmp_path / "keys")
    reported: list[StorageError] = []
    stores.on_failure = reported.append
    damaged = stores.find(name)
    with pytest.raises(StorageError, match=r"cannot read the keys in .*orrupt"):
        damaged.scan(b"0", b"1", 1_000)
    assert len(reported) == 1


def test_damage_never_hides_an_item(tmp_path: Path) -> None:
    """Corrupts the data blocks, the bloom filter and the index of an SSTable in turn."""
    name, table, items = table_of(tmp_path)
    content = table.read_bytes()
    for at in range(len(content) - 2_500, len(content), 250):
        table.write_bytes(content[:at] + bytes(8) + content[at + 8 :])
        stores = OrderedStores(tmp_path / "keys")
        with suppress(StorageError, DataDirectoryError):
            damaged = stores.find(name)
            for key, value in items[::5]:
                assert damaged.get(key) == value
                assert damaged.seek_all([key], [b"1"]) == [(key, value)]
        stores.close()


def test_damage_is_still_reported_after_tables_were_merged(tmp_path: Path) -> None:
    name, table, items = table_of(tmp_path)
    damage(table)
    merged = OrderedStores(tmp_path / "keys").find(name)
    merged.write(items[:1])
    merged.settle([])
    merged.reclaim(b"0", b"1")
    reported = 0
    for key, value in items:
        try:
            assert merged.get(key) == value
        except StorageError:
            reported += 1
    assert reported
    with pytest.raises(StorageError, match="orrupt"):
        merged.write(items[:1])


def test_what_a_power_cut_left_of_unsettled_writes_stops_no_start(tmp_path: Path) -> None:
    stores = OrderedStores(tmp_path / "keys")
    store = stores.make()
    store.write([(b"a", b"1")])
    store.settle([])
    for number in range(100):
        store.write([(b"b%d" % number, os.urandom(1_000))])
    stores.close()
    for path in (tmp_path / "keys" / store.name).glob("*.log"):
        content = path.read_bytes()
        path.write_bytes(content[:40_000] + bytes(10_000) + content[50_000:])
    again = OrderedStores(tmp_path / "keys").find(store.name)
    assert again.get(b"a") == b"1"


def test_a_store_opens_after_root_has_read_it() -> None:
    """`snapshot save --data-dir` opens the stores of a stopped node, which makes LevelDB create a new log file owned by
    that user."""
    is_root = os.geteuid() == 0
    with TemporaryDirectory() as place:  # other users cannot access pytest's directories
        path = Path(place) / "keys"
        stores = OrderedStores(path)
        store = stores.make()
        store.write([(b"a", b"1")])
        store.settle([])
        stores.close()
        for log in (path / store.name).glob("*.log"):
            log.chmod(0o444)
        if is_root:
            for each in (Path(place), *Path(place).rglob("*")):
                os.chown(each, _NOBODY, _NOBODY)
            os.seteuid(_NOBODY)
        try:
            again = OrderedStores(path)
            assert again.find(store.name).get(b"a") == b"1"
            again.close()
        finally:
            if is_root:
                os.seteuid(0)


def test_a_store_that_is_missing_is_damage(tmp_path: Path) -> None:
    stores = OrderedStores(tmp_path / "keys")
    first, second = stores.make(), stores.make()
    stores.keep_only(second.name)
    with pytest.raises(DataDirectoryError, match="is missing"):
        stores.find(first.name)
    assert stores.make().name not in (first.name, second.name)


def test_reclaiming_costs_nothing_where_there_is_nothing(tmp_path: Path) -> None:
    """Otherwise each call would flush and sync LevelDB's memtable. A restored cluster skips a billion revisions, which
    results in thousands of empty ranges."""
    store = OrderedStores(tmp_path / "keys").make()

    def files() -> dict[str, int]:
        return {path.name: path.stat().st_size for path in (tmp_path / "keys" / store.name).iterdir()}

    names = [b"b%05d" % number for number in range(1_000)]
    store.write([(name, os.urandom(1_000)) for name in names])
    store.settle([])
    store.write([], names)
    before = files()
    store.reclaim(b"a", b"b")
    store.reclaim(b"c", b"d")
    assert files() == before
    store.reclaim(b"b", b"c")
    assert sum(files().values()) < sum(before.values()) // 2


def test_what_one_way_wrote_the_other_reads(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A node can switch between the C extension and plyvel when a C compiler is installed or removed."""
    stores = OrderedStores(tmp_path / "keys")
    store = stores.make()
    items = [(b"%05d" % number, os.urandom(100)) for number in range(2_000)]
    store.write(items)
    store.settle([])
    stores.close()
    if hasattr(native.compiled, "NativeLevelDb"):
        monkeypatch.delattr(native.compiled, "NativeLevelDb")
    else:
        monkeypatch.undo()
    stores = OrderedStores(tmp_path / "keys")
    again = stores.find(store.name)
    assert again.scan(b"0", b"1", 3_000) == (items, True)
    assert again.get_all([key for key, _ in items]) == [value for _, value in items]
    stores.close()


def test_each_way_of_reading_tells_when_it_was(tmp_path: Path) -> None:
    store = OrderedStores(tmp_path / "keys").make()
    store.write([(b"a", b"1"), (b"r", b"2")])
    for database, key in ((store._db, b"a"), (store._values, b"r")):
        for read in (
            lambda: database.get(key),  # noqa: B023  # (called immediately)
            lambda: database.get_all([key]),  # noqa: B023
            lambda: database.seek_all([key], [b"z"]),  # noqa: B023
            lambda: database.scan(key, b"z", 1, 1),  # noqa: B023
        ):
            before = database.lookup_times()
            assert read()
            looked_s, waited_s = database.lookup_times()
            assert before[0] < looked_s <= monotonic()
            assert waited_s in (before[1], looked_s)


@pytest.mark.parametrize(
    ("looked_s", "waited_s", "is_quick"),
    [(0.0, 0.0, False), (99.5, 0.0, True), (99.5, 98.0, True), (99.5, 99.5, False), (98.0, 0.0, False)],
)
def test_the_disk_counts_as_quick_while_reads_do_not_wait_for_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, looked_s: float, waited_s: float, is_quick: bool
) -> None:
    store = OrderedStores(tmp_path / "keys").make()
    monkeypatch.setattr(leveldb, "monotonic", lambda: 100.0)
    store._db = SimpleNamespace(lookup_times=lambda: (looked_s, waited_s))  # type: ignore[assignment]
    assert store.is_quick is is_quick


def test_a_table_that_was_copied_while_it_was_written_is_refused(tmp_path: Path) -> None:
    stores = OrderedStores(tmp_path / "keys")
    store = stores.make()
    store.write([(b"a%05d" % number, os.urandom(100)) for number in range(1_000)])
    store.write([(b"r%05d" % number, os.urandom(100)) for number in range(1_000)])
    store.settle([])
    stores.close()
    for table in (tmp_path / "keys").rglob("*.ldb"):
        size = table.stat().st_size
        os.truncate(table, 64 * 1024)
        with pytest.raises(StorageError, match=f"have 65536 bytes instead of {size}"):
            OrderedStores(tmp_path / "keys").find(store.name)
        os.truncate(table, size)


def test_the_text_that_leveldb_writes_of_its_work_does_not_grow(tmp_path: Path) -> None:
    """Version 0.3.0 leaves an info log file behind, and may open the store again after a downgrade."""
    stores = OrderedStores(tmp_path / "keys")
    name = stores.make().name
    stores.close()
    place = tmp_path / "keys" / name
    (place / "LOG").rmdir()
    (place / "LOG").write_text("before")

    def texts() -> int:
        return sum(path.stat().st_size for path in place.rglob("LOG*") if path.is_file())

    for _ in range(2):
        stores = OrderedStores(tmp_path / "keys")
        store = stores.find(name)
        for number in range(5):
            store.write([(b"a%d" % number, b"1"), (b"r%d" % number, b"1")])
            store.settle([])
        stores.close()
        assert texts() == len("before")
