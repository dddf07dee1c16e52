"""Tests of storage with real write failures from the kernel: a file size limit and a full disk."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from rocinante.errors import StorageError
from rocinante.raft.types import Entry, HardState
from rocinante.storage import DirectoryUnavailableError, Engine, Write
from tests.unit.storage.helpers import ME, append, entry, opened, reloaded, snapshot

LIMITED = """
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


def test_a_failed_write_is_final(tmp_path: Path) -> None:
    """A file size limit makes the kernel fail a real write (EFBIG) in the middle of a record."""
    path = tmp_path / "data"
    done = subprocess.run([sys.executable, "-c", LIMITED, str(path)], capture_output=True, text=True, check=True)
    first, *refusals = done.stdout.splitlines()
    acknowledged, message = first.split("|")
    assert 50 < int(acknowledged) < 100
    assert "cannot write to the log in" in message
    assert "File too large" in message
    assert len(refusals) == 3
    assert all("rejects writes after an earlier failure" in refusal for refusal in refusals)
    found = reloaded(path)
    assert found.entries[: int(acknowledged)] == [entry(i, data=bytes(1000)) for i in range(1, int(acknowledged) + 1)]
    assert len(found.entries) <= int(acknowledged) + 1
    assert found.hard_state == HardState(1, 1, 0)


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


def fill(engine: Engine) -> tuple[list[Entry], str]:
    """Writes until the disk is full. Returns the acknowledged entries and the error message."""
    kept: list[Entry] = []
    while True:
        more = [entry(len(kept) + 1 + i, data=bytes(5000)) for i in range(3)]
        try:
            engine.log.persist([Write(HardState(1, 1, 0), more)])
        except StorageError as error:
            return kept, str(error)
        kept += more


@pytest.mark.root
def test_a_full_disk(small_disk: Path, tmp_path: Path) -> None:
    engine, _ = opened(small_disk / "data")
    free = engine.disk_free_bytes()
    assert free is not None
    assert 3_000_000 < free < 4_200_000
    kept, message = fill(engine)
    assert "No space left on device" in message
    free = engine.disk_free_bytes()
    assert free is not None
    assert free < 20_000
    with pytest.raises(StorageError, match="rejects writes after an earlier failure"):
        append(engine, len(kept) + 1, len(kept) + 1)
    with pytest.raises(StorageError, match="No space left on device"):
        snapshot(engine, 1, bytes(1_000_000))
    assert list((small_disk / "data" / "snapshots").iterdir()) == []
    engine.close()
    with pytest.raises(DirectoryUnavailableError, match="No space left on device; free up disk space and restart the node"):
        opened(small_disk / "data")
    subprocess.run(["mount", "-o", "remount,size=64m", str(small_disk)], check=True)
    assert reloaded(small_disk / "data").entries[: len(kept)] == kept


@pytest.mark.root
def test_a_first_start_on_a_full_disk_leaves_nothing(small_disk: Path) -> None:
    from rocinante.storage import open_disk

    with (small_disk / "filler").open("wb", buffering=0) as file, contextlib.suppress(OSError):
        while True:
            file.write(bytes(4096))
    assert os.statvfs(small_disk).f_bavail == 0
    with pytest.raises(DirectoryUnavailableError, match="No space left on device"):
        open_disk(small_disk / "data", ME, cleanup_on_failure=True)
    assert [found.name for found in small_disk.iterdir()] == ["filler"]
