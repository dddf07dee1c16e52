"""Tests of storage with real write failures from the kernel: a file size limit and a full disk."""

import contextlib
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from rocinante.errors import StorageError
from rocinante.raft.types import HardState, RaftEntry
from rocinante.storage import DirectoryUnavailableError, LogWrite, NodeStorage
from tests.unit.storage.helpers import (
    NODE_IDENTITY,
    append_entries,
    make_entry,
    open_and_load,
    reload_log,
    write_snapshot,
)

SIZE_LIMIT_PROGRAM = """
import resource, sys
from pathlib import Path
from rocinante.errors import StorageError
from rocinante.raft.types import HardState
from rocinante.storage import LogWrite
from tests.unit.storage.helpers import make_entry, make_snapshot_meta, open_and_load
engine, _ = open_and_load(Path(sys.argv[1]))
_, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
resource.setrlimit(resource.RLIMIT_FSIZE, (100_000, hard))
index = 0
try:
    while True:
        engine.log.persist([LogWrite(HardState(1, 1, 0), [make_entry(index + 1, data=bytes(1000))])])
        index += 1
except StorageError as error:
    print(index, error, sep="|")
resource.setrlimit(resource.RLIMIT_FSIZE, (hard, hard))
for attempt in (
    lambda: engine.log.persist([LogWrite(HardState(2, 2, 0))]),
    lambda: engine.log.persist([LogWrite(entries=[make_entry(index + 1)])]),
    lambda: engine.log.compact(make_snapshot_meta(1), 1),
):
    try:
        attempt()
        print("not rejected")
    except StorageError as error:
        print(error)
engine.close()
"""


def test_log_rejects_further_writes_after_io_error(tmp_path: Path) -> None:
    """A file size limit makes the kernel fail a real write (EFBIG) in the middle of a record."""
    path = tmp_path / "data"
    result = subprocess.run(
        [sys.executable, "-c", SIZE_LIMIT_PROGRAM, str(path)], capture_output=True, text=True, check=True
    )
    first, *later_errors = result.stdout.splitlines()
    acknowledged, message = first.split("|")
    assert 50 < int(acknowledged) < 100
    assert "cannot write to the log in" in message
    assert "File too large" in message
    assert len(later_errors) == 3
    assert all("rejects writes after an earlier failure" in later_error for later_error in later_errors)
    loaded = reload_log(path)
    assert loaded.entries[: int(acknowledged)] == [
        make_entry(i, data=bytes(1000)) for i in range(1, int(acknowledged) + 1)
    ]
    assert len(loaded.entries) <= int(acknowledged) + 1
    assert loaded.hard_state == HardState(1, 1, 0)


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """Mounts a 4 MiB file system."""
    if os.geteuid() != 0:
        pytest.skip("requires root to mount a file system")
    path = tmp_path / "disk"
    path.mkdir()
    mounted = subprocess.run(
        ["mount", "-t", "tmpfs", "-o", "size=4m", "tmpfs", str(path)], capture_output=True, text=True, check=False
    )
    if mounted.returncode:
        pytest.skip(f"cannot mount: {mounted.stderr.strip()}")
    yield path
    subprocess.run(["umount", str(path)], check=True)


def fill_disk(engine: NodeStorage) -> tuple[list[RaftEntry], str]:
    """Writes until the disk is full. Returns the acknowledged entries and the error message."""
    acknowledged_entries: list[RaftEntry] = []
    while True:
        batch = [make_entry(len(acknowledged_entries) + 1 + i, data=bytes(5000)) for i in range(3)]
        try:
            engine.log.persist([LogWrite(HardState(1, 1, 0), batch)])
        except StorageError as error:
            return acknowledged_entries, str(error)
        acknowledged_entries += batch


@pytest.mark.root
def test_full_disk_keeps_acknowledged_entries(small_disk: Path, tmp_path: Path) -> None:
    engine, _ = open_and_load(small_disk / "data")
    free = engine.disk_free_bytes()
    assert free is not None
    assert 3_000_000 < free < 4_200_000
    acknowledged_entries, message = fill_disk(engine)
    assert "No space left on device" in message
    free = engine.disk_free_bytes()
    assert free is not None
    assert free < 20_000
    with pytest.raises(StorageError, match="rejects writes after an earlier failure"):
        append_entries(engine, len(acknowledged_entries) + 1, len(acknowledged_entries) + 1)
    with pytest.raises(StorageError, match="No space left on device"):
        write_snapshot(engine, 1, bytes(1_000_000))
    assert list((small_disk / "data" / "snapshots").iterdir()) == []
    engine.close()
    with pytest.raises(
        DirectoryUnavailableError, match="No space left on device; free up disk space and restart the node"
    ):
        open_and_load(small_disk / "data")
    subprocess.run(["mount", "-o", "remount,size=64m", str(small_disk)], check=True)
    assert reload_log(small_disk / "data").entries[: len(acknowledged_entries)] == acknowledged_entries


@pytest.mark.root
def test_first_start_on_full_disk_fails_without_leaving_files(small_disk: Path) -> None:
    from rocinante.storage import open_disk_engine

    with (small_disk / "filler").open("wb", buffering=0) as file, contextlib.suppress(OSError):
        while True:
            file.write(bytes(4096))
    assert os.statvfs(small_disk).f_bavail == 0
    with pytest.raises(DirectoryUnavailableError, match="No space left on device"):
        open_disk_engine(small_disk / "data", NODE_IDENTITY, cleanup_on_failure=True)
    assert [child.name for child in small_disk.iterdir()] == ["filler"]
