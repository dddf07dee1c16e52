"""A damaged log, and a disk that is full: what was acknowledged is there, or the node is told that it is not."""

from __future__ import annotations

import contextlib
import os
import random
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from rocinante import limits
from rocinante.errors import DataDirectoryError, StorageError
from rocinante.raft.types import Entry, HardState
from rocinante.storage import DirectoryUnavailableError, Engine, Loaded, Write
from rocinante.storage.wal import SegmentLog
from rocinante.storage.wal_format import HEADER_BYTES
from tests.unit.storage.helpers import ME, append, data, entry, meta, opened, reloaded, snapshot, span
from tests.unit.storage.legacy_directory import make_older


def written(path: Path) -> Loaded:
    """Writes, a compaction, a restart and more writes; what is in the directory then."""
    engine, _ = opened(path)
    for start in range(1, 2000, 20):
        batch = [entry(i, data=data(i, 1)) for i in range(start, start + 20)]
        engine.log.persist([Write(HardState(1, 1, start - 1), batch)])
        if start == 1001:
            snapshot(engine, 1000)
            engine.log.compact(meta(1000), 151)
    engine.close()
    engine, _ = opened(path)
    for index in range(2001, 2011):
        append(engine, index, index, commit=index - 1)
    engine.close()
    found = reloaded_copy(path, path.with_name("first look"))
    assert isinstance(found, Loaded)
    assert span(found.entries) == (1001, 2010)
    return found


@pytest.fixture(scope="module")
def whole(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, Loaded]:
    """A data directory with a log of several files, and what is in it."""
    path = tmp_path_factory.mktemp("whole") / "data"
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(limits, "LOG_SEGMENT_BYTES", 256 * limits.KIB)
        found = written(path)
    assert len(list((path / "log").glob("*.seg"))) >= 4
    return path, found


@pytest.fixture(scope="module")
def older(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, Loaded]:
    """The same as version 0.1.0 made it: table files, and a write-ahead log."""
    path = tmp_path_factory.mktemp("older") / "data"
    log = [entry(index, data=data(index, 1)) for index in range(151, 2011)]
    make_older(path, log, HardState(1, 1, 2009), meta(1000))
    found = reloaded_copy(path, path.with_name("first look"))
    assert isinstance(found, Loaded)
    assert span(found.entries) == (1001, 2010)
    assert list((path / "log").glob("*.ldb"))  # how many there are LevelDB decides, which merges them when it likes
    assert sum(log.stat().st_size for log in (path / "log").glob("*.log")) > 500
    return path, found


def reloaded_copy(path: Path, copy: Path, damage: Callable[[Path], None] = lambda _: None) -> Loaded | str:
    """The log that a damaged copy of the directory loads, or the message of its refusal."""
    shutil.copytree(path, copy)
    damage(copy)
    try:
        return reloaded(copy)
    except DataDirectoryError as error:
        return str(error)
    finally:
        shutil.rmtree(copy)


def newest(path: Path, pattern: str) -> Path:
    return max(path.glob(pattern))


def cut(pattern: str, keep: float | int) -> Callable[[Path], None]:
    """Truncate the newest such file to a fraction, or by so many bytes where `keep` is negative."""

    def damage(path: Path) -> None:
        file = newest(path, pattern)
        size = file.stat().st_size
        os.truncate(file, size + int(keep) if keep < 0 else int(size * keep))

    return damage


def unlink(pattern: str) -> Callable[[Path], None]:
    return lambda path: newest(path, pattern).unlink()


def unlink_oldest(pattern: str) -> Callable[[Path], None]:
    return lambda path: min(path.glob(pattern)).unlink()


def unlink_all(pattern: str) -> Callable[[Path], None]:
    def damage(path: Path) -> None:
        for file in path.glob(pattern):
            file.unlink()

    return damage


def zeros(pattern: str) -> Callable[[Path], None]:
    def damage(path: Path) -> None:
        file = newest(path, pattern)
        file.write_bytes(bytes(file.stat().st_size))

    return damage


def end_of_the_log(path: Path) -> tuple[Path, int]:
    """The file that was written last, and where its last frame ends."""
    engine, _ = opened(path)
    assert isinstance(engine.log, SegmentLog)
    name, end = engine.log._segments[-1].name, engine.log._end
    engine.close()
    return path / "log" / name, end


def last_write(change: Callable[[bytes], bytes]) -> Callable[[Path], None]:
    """Change the last bytes of the last write."""

    def damage(path: Path) -> None:
        file, end = end_of_the_log(path)
        content = file.read_bytes()
        file.write_bytes(content[: end - 10] + change(content[end - 10 : end]) + content[end:])

    return damage


def cut_the_last_write(path: Path) -> None:
    file, end = end_of_the_log(path)
    os.truncate(file, end - 1)


DAMAGES = {
    "the last write cut": cut_the_last_write,
    "the last write in part": last_write(lambda _: bytes(10)),
    "the newest file without its writes": lambda path: os.truncate(end_of_the_log(path)[0], HEADER_BYTES),
    "the newest file emptied": cut("log/*.seg", 0),
    "the newest file gone": unlink("log/*.seg"),
    "the newest file zeroed": zeros("log/*.seg"),
    "the oldest file gone": unlink_oldest("log/*.seg"),
    "the mark emptied": cut("log/mark", 0),
    "half of the mark": cut("log/mark", 0.5),
    "the mark zeroed": zeros("log/mark"),
    "the mark gone": unlink("log/mark"),
    "the log emptied": unlink_all("log/*"),
}
DAMAGES_OLDER = {
    "write-ahead log cut by a byte: LevelDB drops the tail in silence": cut("log/*.log", -1),
    "write-ahead log emptied": cut("log/*.log", 0),
    "write-ahead log gone": unlink("log/*.log"),
    "newest table cut": cut("log/*.ldb", -1),
    "newest table zeroed": zeros("log/*.ldb"),
    "newest table gone": unlink("log/*.ldb"),
    "manifest gone": unlink("log/MANIFEST-*"),
    "CURRENT emptied": cut("log/CURRENT", 0),
    "the mark emptied": cut("mark", 0),
    "the mark gone": unlink("mark"),
    "the log emptied": unlink_all("log/*"),
}


@pytest.mark.parametrize(
    ("made", "name"), [*(("whole", name) for name in DAMAGES), *(("older", name) for name in DAMAGES_OLDER)]
)
def test_a_damaged_directory_is_refused(request: pytest.FixtureRequest, tmp_path: Path, made: str, name: str) -> None:
    damage = (DAMAGES if made == "whole" else DAMAGES_OLDER)[name]
    message = reloaded_copy(request.getfixturevalue(made)[0], tmp_path / "copy", damage)
    assert isinstance(message, str), f"loaded {span(message.entries)}"
    assert "move its directory away and start it again" in message
    assert "\n" not in message
    assert "b'" not in message


@pytest.mark.parametrize("pattern", ["*.ldb", "*.log"])
def test_a_flipped_bit_in_an_older_log_is_refused_or_harmless(
    older: tuple[Path, Loaded], tmp_path: Path, pattern: str
) -> None:
    """Some bits do not matter (padding, deleted entries): then everything must be there. Most are refused. The tests of
    power cuts do the same with the log of this version."""
    path, sound = older
    seed = random.randrange(2**32)
    choose = random.Random(seed)
    refused = 0
    for trial in range(25):

        def flip(path: Path, trial: int = trial) -> None:
            files = sorted((path / "log").glob(pattern))
            file = choose.choices(files, [file.stat().st_size for file in files])[0]
            content = bytearray(file.read_bytes())
            content[choose.randrange(len(content))] ^= 1 << choose.randrange(8)
            file.write_bytes(content)

        found = reloaded_copy(path, tmp_path / "copy", flip)
        refused += isinstance(found, str)
        assert isinstance(found, str) or found == sound, f"seed {seed}, trial {trial}: a wrong log was taken"
    assert refused, f"seed {seed}: none of 25 refused"


@pytest.mark.parametrize("index", [151, 1000, 1001, 1500])
@pytest.mark.parametrize(("made", "pattern"), [("whole", "*.seg"), ("older", "*.ldb")])
def test_a_flipped_bit_in_an_entry_is_refused(
    request: pytest.FixtureRequest, tmp_path: Path, made: str, pattern: str, index: int
) -> None:
    """Every copy of it that the files hold is damaged; entries kept behind the snapshot count too."""

    def flip(path: Path) -> None:
        found = 0
        for file in (path / "log").glob(pattern):
            content = file.read_bytes()
            found += content.count(data(index, 1))
            file.write_bytes(content.replace(data(index, 1), data(index, 1)[:-1] + b"!"))
        assert found

    message = reloaded_copy(request.getfixturevalue(made)[0], tmp_path / "copy", flip)
    assert isinstance(message, str)
    assert "damaged log" in message


LIMITED = """
import resource, sys
from pathlib import Path
from rocinante.errors import StorageError
from rocinante.raft.types import HardState
from rocinante.storage import Write
from tests.unit.storage.helpers import entry, meta, opened, snapshot
engine, _ = opened(Path(sys.argv[1]))
_, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
resource.setrlimit(resource.RLIMIT_FSIZE, (100_000, hard))
index = 0
try:
    while True:
        engine.log.persist([Write(HardState(1, 1, 0), [entry(index + 1, data=bytes(1000))])])
        index += 1
except StorageError as error:
    print(index, error, sep="|")
resource.setrlimit(resource.RLIMIT_FSIZE, (hard, hard))
for attempt in (
    lambda: engine.log.persist([Write(HardState(2, 2, 0))]),
    lambda: engine.log.persist([Write(entries=[entry(index + 1)])]),
    lambda: engine.log.compact(meta(1), 1),
):
    try:
        attempt()
        print("not refused")
    except StorageError as error:
        print(error)
engine.close()
"""


def test_a_failed_write_is_final(tmp_path: Path) -> None:
    """A limit on the file's size makes the kernel fail a real write (EFBIG), in the middle of a record."""
    path = tmp_path / "data"
    done = subprocess.run([sys.executable, "-c", LIMITED, str(path)], capture_output=True, text=True, check=True)
    first, *refusals = done.stdout.splitlines()
    acknowledged, message = first.split("|")
    assert 50 < int(acknowledged) < 100
    assert "cannot write to the log in" in message
    assert "File too large" in message
    assert len(refusals) == 3
    assert all("failed before and takes nothing more" in refusal for refusal in refusals)
    found = reloaded(path)
    assert found.entries[: int(acknowledged)] == [entry(i, data=bytes(1000)) for i in range(1, int(acknowledged) + 1)]
    assert len(found.entries) <= int(acknowledged) + 1
    assert found.hard_state == HardState(1, 1, 0)


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """A file system of 4 MiB."""
    if os.geteuid() != 0:
        pytest.skip("needs root: mounts a file system")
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
    """Write until the disk is full; what was acknowledged, and what was said."""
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
    with pytest.raises(StorageError, match="takes nothing more"):
        append(engine, len(kept) + 1, len(kept) + 1)
    with pytest.raises(StorageError, match="No space left on device"):
        snapshot(engine, 1, bytes(1_000_000))
    assert list((small_disk / "data" / "snapshots").iterdir()) == []
    engine.close()
    with pytest.raises(DirectoryUnavailableError, match="No space left on device; make room and start again"):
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
