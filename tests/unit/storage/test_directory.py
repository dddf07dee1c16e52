"""Tests of data directory ownership and initialization. A rejection must be one line, state what to do, and leave the
directory unchanged."""

import json
import os
from collections.abc import Callable
from pathlib import Path

import plyvel
import pytest

from rocinante.errors import DataDirectoryError
from rocinante.raft.types import EntryKind, RaftEntry
from rocinante.storage import (
    DirectoryUnavailableError,
    LogWrite,
    NodeIdentity,
    directory,
    open_disk_engine,
)
from rocinante.storage.directory import LockedDataDirectory
from rocinante.storage.migration import leveldb_log_format
from rocinante.storage.wal import SegmentLog
from rocinante.storage.wal_files import WalHighWaterMark
from tests.unit.storage.fixtures import populated_dir
from tests.unit.storage.helpers import NODE_IDENTITY, append_entries, index_range, open_and_load, reload_log
from tests.unit.storage.legacy_directory import create_legacy_directory, encode_format

__all__ = ["populated_dir"]


def list_tree(path: Path) -> list[str]:
    return sorted(str(child.relative_to(path)) for child in path.rglob("*"))


@pytest.mark.parametrize(
    ("other", "message"),
    [
        (
            NODE_IDENTITY._replace(cluster_id=7),
            "belongs to cluster 00000000000000c1, but this is cluster 0000000000000007",
        ),
        (NODE_IDENTITY._replace(node_id=7), "belongs to node ffffffffffffffff, but this is node 0000000000000007"),
        (NODE_IDENTITY._replace(datacenter="dc2"), "belongs to datacenter dc1, but this is datacenter dc2"),
    ],
)
@pytest.mark.parametrize("identity_intact", [True, False], ids=["identity.json", "WAL header"])
def test_foreign_directory_is_rejected(
    populated_dir: Path, other: NodeIdentity, message: str, identity_intact: bool
) -> None:
    if not identity_intact:
        # Even if identity.json was edited, the log still records its owner.
        content = json.loads((populated_dir / "identity.json").read_text())
        content |= {"cluster": f"{other.cluster_id:x}", "node": f"{other.node_id:x}", "datacenter": other.datacenter}
        (populated_dir / "identity.json").write_text(json.dumps(content))
    with pytest.raises(DataDirectoryError, match=message) as caught:
        open_disk_engine(populated_dir, other, cleanup_on_failure=True).log.load()
    assert "\n" not in str(caught.value)
    assert "check dataDir" in str(caught.value)
    assert "log" in list_tree(populated_dir)


def test_unsupported_old_format_is_rejected(populated_dir: Path) -> None:
    identity = populated_dir / "identity.json"
    identity.write_text(identity.read_text().replace('"format": 5', '"format": 1'))
    with pytest.raises(DataDirectoryError, match="is of data format 1, which this version no longer supports"):
        open_disk_engine(populated_dir, NODE_IDENTITY)


def test_cluster_version_entry_locks_out_older_releases(populated_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    identity = populated_dir / "identity.json"
    identity.write_text(identity.read_text().replace('"format": 5', '"format": 4'))  # as written by version 0.2.0
    for index, cluster_version in ((11, 2), (12, 3)):
        engine, _ = open_and_load(populated_dir)
        engine.log.persist([LogWrite(entries=[RaftEntry(index, 1, EntryKind.RULES, cluster_version.to_bytes(4))])])
        engine.close()
        assert reload_log(populated_dir).entries[-1].index == index
        with monkeypatch.context() as old_release:
            # As in release 0.2.0, which supports cluster versions 1 and 2.
            old_release.setattr(directory, "DATA_FORMAT", 4)
            if cluster_version == 2:
                assert reload_log(populated_dir).entries[-1].index == index
            else:
                with pytest.raises(
                    DataDirectoryError, match="is of data format 5, but this version supports only formats up to 4"
                ):
                    reload_log(populated_dir)


def test_newer_format_in_legacy_log_is_rejected(tmp_path: Path) -> None:
    legacy_dir = create_legacy_directory(tmp_path / "data")
    with plyvel.DB(str(legacy_dir / "log")) as db:
        db.put(leveldb_log_format.KEY_FORMAT, encode_format(12))
    with pytest.raises(DataDirectoryError, match="is of data format 12"):
        open_disk_engine(legacy_dir, NODE_IDENTITY)


def test_unrelated_directory_is_left_unchanged(tmp_path: Path) -> None:
    (tmp_path / "photo.jpg").write_bytes(b"dear")
    with pytest.raises(
        DataDirectoryError, match=r"not empty and is not a Rocinante data directory \(it contains 'photo.jpg'"
    ):
        open_disk_engine(tmp_path, NODE_IDENTITY, cleanup_on_failure=True)
    assert list_tree(tmp_path) == ["photo.jpg"]


def test_log_without_identity_file_is_rejected(populated_dir: Path) -> None:
    (populated_dir / "identity.json").unlink()
    with pytest.raises(DataDirectoryError, match="a damaged node must not vote"):
        open_disk_engine(populated_dir, NODE_IDENTITY, cleanup_on_failure=True)
    assert "log/000001.seg" in list_tree(populated_dir)


@pytest.mark.parametrize("content", ["", "{", "[]", '{"format": 1}', '{"format": "x"}', "\udcff"])
def test_unparsable_identity_file_is_rejected(populated_dir: Path, content: str) -> None:
    (populated_dir / "identity.json").write_bytes(content.encode(errors="surrogateescape"))
    with pytest.raises(DataDirectoryError, match=r"cannot parse .*identity.json; a damaged node must not vote"):
        open_disk_engine(populated_dir, NODE_IDENTITY)


@pytest.mark.parametrize("name", ["log", "log/mark", "snapshots"])
def test_directory_with_missing_component_is_rejected(populated_dir: Path, name: str) -> None:
    (populated_dir / name).rename(populated_dir.parent / "elsewhere")
    with pytest.raises(DataDirectoryError, match=f"damaged data directory: .*{name} is missing"):
        open_disk_engine(populated_dir, NODE_IDENTITY)


def test_second_open_in_same_process_fails(populated_dir: Path) -> None:
    first, _ = open_and_load(populated_dir)
    with pytest.raises(DirectoryUnavailableError, match="in use"):
        open_disk_engine(populated_dir, NODE_IDENTITY)
    append_entries(first, 11, 11)
    first.close()
    assert index_range(reload_log(populated_dir).entries) == (1, 11)


def path_below_file(path: Path) -> Path:
    (path / "file").write_bytes(b"")
    return path / "file" / "data"


def path_to_file(path: Path) -> Path:
    (path / "data").write_bytes(b"")
    return path / "data"


@pytest.mark.parametrize("make_path", [path_below_file, path_to_file])
def test_open_fails_if_path_is_not_directory(tmp_path: Path, make_path: Callable[[Path], Path]) -> None:
    path = make_path(tmp_path)
    before = list_tree(tmp_path)
    with pytest.raises(DirectoryUnavailableError, match=r"cannot use .* as data directory: Not a directory") as caught:
        open_disk_engine(path, NODE_IDENTITY, cleanup_on_failure=True)
    assert "\n" not in str(caught.value)
    assert list_tree(tmp_path) == before


def test_open_fails_without_write_permission(tmp_path: Path) -> None:
    (tmp_path / "closed").mkdir()
    (tmp_path / "closed").chmod(0o500)
    root = os.geteuid() == 0
    if root:
        os.seteuid(65534)
    try:
        with pytest.raises(DirectoryUnavailableError, match=r"cannot use .* as data directory: Permission denied"):
            open_disk_engine(tmp_path / "closed" / "data", NODE_IDENTITY, cleanup_on_failure=True)
    finally:
        if root:
            os.seteuid(0)
    assert list_tree(tmp_path) == ["closed"]


FIRST_START_PATHS = {"missing parents": "a/b/data", "existing empty directory": "data"}


@pytest.mark.parametrize("name", FIRST_START_PATHS)
@pytest.mark.parametrize(
    "step", ["WalHighWaterMark.advance", "SegmentLog.initialize", "LockedDataDirectory.mark_initialized"]
)
def test_failed_first_start_is_recoverable(
    tmp_path: Path, name: str, step: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Injects the error of a full disk into one initialization step."""
    path = tmp_path / FIRST_START_PATHS[name]
    if name == "existing empty directory":
        path.mkdir()
    before = list_tree(tmp_path)

    def fail(*_args: object, **_options: object) -> None:
        raise OSError(28, "No space left on device")

    owner, attribute = step.split(".")
    with monkeypatch.context() as patch:
        patch.setattr(
            {cls.__name__: cls for cls in (WalHighWaterMark, SegmentLog, LockedDataDirectory)}[owner], attribute, fail
        )
        with pytest.raises(
            DirectoryUnavailableError, match=r"No space left on device; free up disk space and restart the node$"
        ):
            open_disk_engine(path, NODE_IDENTITY, cleanup_on_failure=True)
        assert list_tree(tmp_path) == before
        with pytest.raises(DirectoryUnavailableError):
            open_disk_engine(path, NODE_IDENTITY, cleanup_on_failure=False)
    assert "identity.json" in list_tree(path)
    # A partly initialized directory has never acknowledged a write, so it is safe to initialize it again.
    assert reload_log(path).is_new


def test_leftover_temporary_identity_file_is_removed(tmp_path: Path) -> None:
    """A first start can leave this file if it is killed before it claims the directory (see
    tests/faults/test_crash_points.py)."""
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / ".identity.json").write_text('{"form')
    engine, loaded = open_and_load(tmp_path / "data")
    engine.close()
    assert loaded.is_new
    assert ".identity.json" not in list_tree(tmp_path / "data")


def test_partly_initialized_foreign_directory_is_rejected(tmp_path: Path) -> None:
    open_and_load(tmp_path)[0].close()
    identity = tmp_path / "identity.json"
    identity.write_text(identity.read_text().replace("true", "false"))
    with pytest.raises(DataDirectoryError, match="belongs to node"):
        open_disk_engine(tmp_path, NODE_IDENTITY._replace(node_id=1))
    assert reload_log(tmp_path).is_new


@pytest.mark.parametrize("cleanup", [True, False])
def test_aborted_first_start_removes_directory_only_if_cleanup_is_enabled(tmp_path: Path, cleanup: bool) -> None:
    engine = open_disk_engine(tmp_path / "data", NODE_IDENTITY, cleanup_on_failure=cleanup)
    engine.log.load()
    append_entries(engine, 1, 1)
    # The node stores a file of its own in the directory.
    (tmp_path / "data" / "CATCHING-UP").write_bytes(b"")
    engine.abort_startup()
    assert (tmp_path / "data").exists() is not cleanup


def test_abandoned_start_keeps_existing_data(populated_dir: Path) -> None:
    engine = open_disk_engine(populated_dir, NODE_IDENTITY, cleanup_on_failure=True)
    engine.log.load()
    engine.abort_startup()
    assert index_range(reload_log(populated_dir).entries) == (1, 10)
