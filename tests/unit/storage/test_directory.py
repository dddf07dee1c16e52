"""Tests of data directory ownership and initialization. A rejection must be one line, state what to do, and leave the
directory unchanged."""

from __future__ import annotations

import json
import os
from collections.abc import Callable
from pathlib import Path

import plyvel
import pytest

from rocinante.errors import DataDirectoryError
from rocinante.raft.types import Entry, EntryKind
from rocinante.storage import DirectoryUnavailableError, Identity, Write, directory, leveldb_log_format, open_disk
from rocinante.storage.directory import DataDirectory
from rocinante.storage.wal import SegmentLog
from rocinante.storage.wal_files import Mark
from tests.unit.storage.fixtures import used
from tests.unit.storage.helpers import ME, append, opened, reloaded, span
from tests.unit.storage.legacy_directory import encode_format, make_older

__all__ = ["used"]


def tree(path: Path) -> list[str]:
    return sorted(str(found.relative_to(path)) for found in path.rglob("*"))


@pytest.mark.parametrize(
    ("other", "message"),
    [
        (ME._replace(cluster_id=7), "belongs to cluster 00000000000000c1, but this is cluster 0000000000000007"),
        (ME._replace(node_id=7), "belongs to node ffffffffffffffff, but this is node 0000000000000007"),
        (ME._replace(datacenter="dc2"), "belongs to datacenter dc1, but this is datacenter dc2"),
    ],
)
@pytest.mark.parametrize("readable", [True, False], ids=["identity.json", "WAL header"])
def test_anothers_directory_is_refused(used: Path, other: Identity, message: str, readable: bool) -> None:
    if not readable:
        # Even if identity.json was edited, the log still records its owner.
        content = json.loads((used / "identity.json").read_text())
        content |= {"cluster": f"{other.cluster_id:x}", "node": f"{other.node_id:x}", "datacenter": other.datacenter}
        (used / "identity.json").write_text(json.dumps(content))
    with pytest.raises(DataDirectoryError, match=message) as caught:
        open_disk(used, other, cleanup_on_failure=True).log.load()
    assert "\n" not in str(caught.value)
    assert "check dataDir" in str(caught.value)
    assert "log" in tree(used)


def test_a_newer_format_is_refused(used: Path) -> None:
    identity = used / "identity.json"
    identity.write_text(identity.read_text().replace('"format": 5', '"format": 8'))
    with pytest.raises(DataDirectoryError, match="is of data format 8, but this version supports only formats up to 7: start the newer version"):
        open_disk(used, ME)


def test_an_older_format_that_is_not_read_any_more_is_refused(used: Path) -> None:
    identity = used / "identity.json"
    identity.write_text(identity.read_text().replace('"format": 5', '"format": 1'))
    with pytest.raises(DataDirectoryError, match="is of data format 1, which this version no longer supports"):
        open_disk(used, ME)


def test_rules_in_the_log_keep_the_versions_out_that_do_not_know_them(
    used: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    identity = used / "identity.json"
    identity.write_text(identity.read_text().replace('"format": 5', '"format": 4'))  # as written by version 0.2.0
    for number, rules in ((11, 2), (12, 3)):
        engine, _ = opened(used)
        engine.log.persist([Write(entries=[Entry(number, 1, EntryKind.RULES, rules.to_bytes(4))])])
        engine.close()
        assert reloaded(used).entries[-1].index == number
        with monkeypatch.context() as older:
            older.setattr(directory, "DATA_FORMAT", 4)  # as in release 0.2.0, which supports cluster versions 1 and 2
            if rules == 2:
                assert reloaded(used).entries[-1].index == number
            else:
                with pytest.raises(DataDirectoryError, match="is of data format 5, but this version supports only formats up to 4"):
                    reloaded(used)


def test_a_newer_format_in_an_older_log_is_refused(tmp_path: Path) -> None:
    used = make_older(tmp_path / "data")
    with plyvel.DB(str(used / "log")) as db:
        db.put(leveldb_log_format.KEY_FORMAT, encode_format(8))
    with pytest.raises(DataDirectoryError, match="is of data format 8"):
        open_disk(used, ME)


def test_a_directory_of_something_else_is_left_alone(tmp_path: Path) -> None:
    (tmp_path / "photo.jpg").write_bytes(b"dear")
    with pytest.raises(
        DataDirectoryError, match=r"not empty and is not a Rocinante data directory \(it contains 'photo.jpg'"
    ):
        open_disk(tmp_path, ME, cleanup_on_failure=True)
    assert tree(tmp_path) == ["photo.jpg"]


def test_a_log_without_its_identity_is_not_taken_for_new(used: Path) -> None:
    (used / "identity.json").unlink()
    with pytest.raises(DataDirectoryError, match="a damaged node must not vote"):
        open_disk(used, ME, cleanup_on_failure=True)
    assert "log/000001.seg" in tree(used)


@pytest.mark.parametrize("content", ["", "{", "[]", '{"format": 1}', '{"format": "x"}', "\udcff"])
def test_an_identity_that_cannot_be_understood(used: Path, content: str) -> None:
    (used / "identity.json").write_bytes(content.encode(errors="surrogateescape"))
    with pytest.raises(DataDirectoryError, match=r"cannot parse .*identity.json; a damaged node must not vote"):
        open_disk(used, ME)


@pytest.mark.parametrize("name", ["log", "log/mark", "snapshots"])
def test_a_missing_part(used: Path, name: str) -> None:
    (used / name).rename(used.parent / "elsewhere")
    with pytest.raises(DataDirectoryError, match=f"damaged data directory: .*{name} is missing"):
        open_disk(used, ME)


def test_the_same_process_twice(used: Path) -> None:
    first, _ = opened(used)
    with pytest.raises(DirectoryUnavailableError, match="in use"):
        open_disk(used, ME)
    append(first, 11, 11)
    first.close()
    assert span(reloaded(used).entries) == (1, 11)


def below_a_file(path: Path) -> Path:
    (path / "file").write_bytes(b"")
    return path / "file" / "data"


def not_a_directory(path: Path) -> Path:
    (path / "data").write_bytes(b"")
    return path / "data"


@pytest.mark.parametrize("place", [below_a_file, not_a_directory])
def test_a_place_that_cannot_be_a_directory(tmp_path: Path, place: Callable[[Path], Path]) -> None:
    path = place(tmp_path)
    before = tree(tmp_path)
    with pytest.raises(DirectoryUnavailableError, match=r"cannot use .* as data directory: Not a directory") as caught:
        open_disk(path, ME, cleanup_on_failure=True)
    assert "\n" not in str(caught.value)
    assert tree(tmp_path) == before


def test_a_directory_that_may_not_be_written(tmp_path: Path) -> None:
    (tmp_path / "closed").mkdir()
    (tmp_path / "closed").chmod(0o500)
    root = os.geteuid() == 0
    if root:
        os.seteuid(65534)
    try:
        with pytest.raises(DirectoryUnavailableError, match=r"cannot use .* as data directory: Permission denied"):
            open_disk(tmp_path / "closed" / "data", ME, cleanup_on_failure=True)
    finally:
        if root:
            os.seteuid(0)
    assert tree(tmp_path) == ["closed"]


class Breaks(Exception):
    pass


FIRST_STARTS = {"missing parents": "a/b/data", "existing empty directory": "data"}


@pytest.mark.parametrize("name", FIRST_STARTS)
@pytest.mark.parametrize("step", ["HighWaterMark.advance", "SegmentLog.initialize", "LockedDataDirectory.mark_initialized"])
def test_a_first_start_that_fails_half_way(
    tmp_path: Path, name: str, step: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Injects the error of a full disk into one initialization step."""
    path = tmp_path / FIRST_STARTS[name]
    if name == "existing empty directory":
        path.mkdir()
    before = tree(tmp_path)

    def fail(*_args: object, **_options: object) -> None:
        raise OSError(28, "No space left on device")

    owner, attribute = step.split(".")
    with monkeypatch.context() as patch:
        patch.setattr({each.__name__: each for each in (Mark, SegmentLog, DataDirectory)}[owner], attribute, fail)
        with pytest.raises(DirectoryUnavailableError, match=r"No space left on device; free up disk space and restart the node$"):
            open_disk(path, ME, cleanup_on_failure=True)
        assert tree(tmp_path) == before
        with pytest.raises(DirectoryUnavailableError):
            open_disk(path, ME, cleanup_on_failure=False)
    assert "identity.json" in tree(path)
    # A partly initialized directory has never acknowledged a write, so it is safe to initialize it again.
    assert reloaded(path).fresh


def test_a_first_start_that_was_cut_off_before_it_claimed_the_directory(tmp_path: Path) -> None:
    """A first start can leave this file if it is killed before it claims the directory (see
    tests/faults/test_crash_points.py)."""
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / ".identity.json").write_text('{"form')
    engine, found = opened(tmp_path / "data")
    engine.close()
    assert found.fresh
    assert ".identity.json" not in tree(tmp_path / "data")


def test_a_half_made_directory_of_another_node_is_still_the_others(tmp_path: Path) -> None:
    opened(tmp_path)[0].close()
    identity = tmp_path / "identity.json"
    identity.write_text(identity.read_text().replace("true", "false"))
    with pytest.raises(DataDirectoryError, match="belongs to node"):
        open_disk(tmp_path, ME._replace(node_id=1))
    assert reloaded(tmp_path).fresh


@pytest.mark.parametrize("cleanup", [True, False])
def test_a_start_that_is_abandoned_after_the_open(tmp_path: Path, cleanup: bool) -> None:
    engine = open_disk(tmp_path / "data", ME, cleanup_on_failure=cleanup)
    engine.log.load()
    append(engine, 1, 1)
    # The node stores a file of its own in the directory.
    (tmp_path / "data" / "CATCHING-UP").write_bytes(b"")
    engine.abandon()
    assert (tmp_path / "data").exists() is not cleanup


def test_abandoning_never_removes_what_an_earlier_start_made(used: Path) -> None:
    engine = open_disk(used, ME, cleanup_on_failure=True)
    engine.log.load()
    engine.abandon()
    assert span(reloaded(used).entries) == (1, 10)
