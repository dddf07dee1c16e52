"""Tests of corrupt logs: either all acknowledged writes are recovered, or loading fails with an error."""

import os
import random
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from rocinante import limits
from rocinante.errors import DataDirectoryError
from rocinante.raft.types import HardState
from rocinante.storage import LoadedLog, LogWrite
from rocinante.storage.wal import SegmentLog
from rocinante.storage.wal_format import HEADER_BYTES
from tests.support.seeds import SEED
from tests.unit.storage.helpers import (
    append_entries,
    index_range,
    make_entry,
    make_payload,
    make_snapshot_meta,
    open_and_load,
    reload_log,
    write_snapshot,
)
from tests.unit.storage.legacy_directory import create_legacy_directory


def populate_directory(path: Path) -> LoadedLog:
    """Writes entries, compacts the log, restarts and writes more entries. Returns the resulting log."""
    engine, _ = open_and_load(path)
    for start in range(1, 2000, 20):
        batch = [make_entry(i, data=make_payload(i, 1)) for i in range(start, start + 20)]
        engine.log.persist([LogWrite(HardState(1, 1, start - 1), batch)])
        if start == 1001:
            write_snapshot(engine, 1000)
            engine.log.compact(make_snapshot_meta(1000), 151)
    engine.close()
    engine, _ = open_and_load(path)
    for index in range(2001, 2011):
        append_entries(engine, index, index, commit=index - 1)
    engine.close()
    loaded = load_replica(path, path.with_name("intact copy"))
    assert isinstance(loaded, LoadedLog)
    assert index_range(loaded.entries) == (1001, 2010)
    return loaded


@pytest.fixture(scope="module")
def wal_directory(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, LoadedLog]:
    """Provides a data directory whose log spans several WAL segments, and the contents of that log."""
    path = tmp_path_factory.mktemp("whole") / "data"
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(limits, "LOG_SEGMENT_BYTES", 256 * limits.KIB)
        loaded = populate_directory(path)
    assert len(list((path / "log").glob("*.seg"))) >= 4
    return path, loaded


@pytest.fixture(scope="module")
def legacy_directory(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, LoadedLog]:
    """Provides a data directory in the format of version 0.1.0, with SSTables and a LevelDB write-ahead log, and the
    contents of its log."""
    path = tmp_path_factory.mktemp("older") / "data"
    log = [make_entry(index, data=make_payload(index, 1)) for index in range(151, 2011)]
    create_legacy_directory(path, log, HardState(1, 1, 2009), make_snapshot_meta(1000))
    loaded = load_replica(path, path.with_name("intact copy"))
    assert isinstance(loaded, LoadedLog)
    assert index_range(loaded.entries) == (1001, 2010)
    assert list((path / "log").glob("*.ldb"))  # the number of SSTables depends on when LevelDB compacts
    assert sum(log.stat().st_size for log in (path / "log").glob("*.log")) > 500
    return path, loaded


def load_replica(path: Path, copy: Path, corrupt: Callable[[Path], None] = lambda _: None) -> LoadedLog | str:
    """Copies the directory, corrupts the copy and loads it. Returns the log, or the error message if it is rejected."""
    shutil.copytree(path, copy)
    corrupt(copy)
    try:
        return reload_log(copy)
    except DataDirectoryError as error:
        return str(error)
    finally:
        shutil.rmtree(copy)


def newest_file(path: Path, pattern: str) -> Path:
    return max(path.glob(pattern))


def truncate_newest(pattern: str, keep: float | int) -> Callable[[Path], None]:
    """Returns a function that truncates the newest matching file to the fraction `keep`, or by `-keep` bytes if `keep`
    is negative."""

    def corrupt(path: Path) -> None:
        file = newest_file(path, pattern)
        size = file.stat().st_size
        os.truncate(file, size + int(keep) if keep < 0 else int(size * keep))

    return corrupt


def unlink_newest(pattern: str) -> Callable[[Path], None]:
    return lambda path: newest_file(path, pattern).unlink()


def unlink_oldest(pattern: str) -> Callable[[Path], None]:
    return lambda path: min(path.glob(pattern)).unlink()


def unlink_all(pattern: str) -> Callable[[Path], None]:
    def corrupt(path: Path) -> None:
        for file in path.glob(pattern):
            file.unlink()

    return corrupt


def zero_newest(pattern: str) -> Callable[[Path], None]:
    def corrupt(path: Path) -> None:
        file = newest_file(path, pattern)
        file.write_bytes(bytes(file.stat().st_size))

    return corrupt


def find_log_end(path: Path) -> tuple[Path, int]:
    """Returns the most recently written segment and the offset at which its last frame ends."""
    engine, _ = open_and_load(path)
    assert isinstance(engine.log, SegmentLog)
    name, end = engine.log._segments[-1].name, engine.log._write_offset
    engine.close()
    return path / "log" / name, end


def corrupt_last_write(change: Callable[[bytes], bytes]) -> Callable[[Path], None]:
    """Returns a function that applies `change` to the last 10 bytes of the last write."""

    def corrupt(path: Path) -> None:
        file, end = find_log_end(path)
        content = file.read_bytes()
        file.write_bytes(content[: end - 10] + change(content[end - 10 : end]) + content[end:])

    return corrupt


def truncate_last_write(path: Path) -> None:
    file, end = find_log_end(path)
    os.truncate(file, end - 1)


CORRUPTIONS = {
    "last write truncated": truncate_last_write,
    "last write torn": corrupt_last_write(lambda _: bytes(10)),
    "newest segment header only": lambda path: os.truncate(find_log_end(path)[0], HEADER_BYTES),
    "newest segment empty": truncate_newest("log/*.seg", 0),
    "newest segment deleted": unlink_newest("log/*.seg"),
    "newest segment zeroed": zero_newest("log/*.seg"),
    "oldest segment deleted": unlink_oldest("log/*.seg"),
    "mark empty": truncate_newest("log/mark", 0),
    "mark truncated": truncate_newest("log/mark", 0.5),
    "mark zeroed": zero_newest("log/mark"),
    "mark deleted": unlink_newest("log/mark"),
    "log directory empty": unlink_all("log/*"),
}
LEGACY_CORRUPTIONS = {
    "WAL truncated by one byte, which LevelDB ignores": truncate_newest("log/*.log", -1),
    "WAL empty": truncate_newest("log/*.log", 0),
    "WAL deleted": unlink_newest("log/*.log"),
    "newest SSTable truncated": truncate_newest("log/*.ldb", -1),
    "newest SSTable zeroed": zero_newest("log/*.ldb"),
    "newest SSTable deleted": unlink_newest("log/*.ldb"),
    "manifest deleted": unlink_newest("log/MANIFEST-*"),
    "CURRENT empty": truncate_newest("log/CURRENT", 0),
    "mark empty": truncate_newest("mark", 0),
    "mark deleted": unlink_newest("mark"),
    "log directory empty": unlink_all("log/*"),
}


@pytest.mark.parametrize(
    ("fixture_name", "name"),
    [*(("wal_directory", name) for name in CORRUPTIONS), *(("legacy_directory", name) for name in LEGACY_CORRUPTIONS)],
)
def test_corrupt_directory_is_rejected(
    request: pytest.FixtureRequest, tmp_path: Path, fixture_name: str, name: str
) -> None:
    corrupt = (CORRUPTIONS if fixture_name == "wal_directory" else LEGACY_CORRUPTIONS)[name]
    message = load_replica(request.getfixturevalue(fixture_name)[0], tmp_path / "copy", corrupt)
    assert isinstance(message, str), f"loaded {index_range(message.entries)}"
    assert "move its directory away and start it again" in message
    assert "\n" not in message
    assert "b'" not in message


@pytest.mark.slow
@pytest.mark.parametrize("pattern", ["*.ldb", "*.log"])
def test_legacy_log_bit_flip_is_rejected_or_harmless(
    legacy_directory: tuple[Path, LoadedLog], tmp_path: Path, pattern: str
) -> None:
    """Most bit flips are detected. If one hits unused bytes (padding, deleted entries), the log must load intact.
    test_power_loss.py runs the same check on the current log format."""
    path, intact_log = legacy_directory
    rng = random.Random(SEED)
    rejected = 0
    for trial in range(25):

        def flip(path: Path, trial: int = trial) -> None:
            files = sorted((path / "log").glob(pattern))
            file = rng.choices(files, [file.stat().st_size for file in files])[0]
            content = bytearray(file.read_bytes())
            content[rng.randrange(len(content))] ^= 1 << rng.randrange(8)
            file.write_bytes(content)

        loaded = load_replica(path, tmp_path / "copy", flip)
        rejected += isinstance(loaded, str)
        assert isinstance(loaded, str) or loaded == intact_log, (
            f"seed {SEED}, trial {trial}: a corrupt log was accepted"
        )
    assert rejected, f"seed {SEED}: none of the 25 bit flips was detected"


@pytest.mark.parametrize("index", [151, 1000, 1001, 1500])
@pytest.mark.parametrize(("fixture_name", "pattern"), [("wal_directory", "*.seg"), ("legacy_directory", "*.ldb")])
def test_corrupt_entry_is_rejected(
    request: pytest.FixtureRequest, tmp_path: Path, fixture_name: str, pattern: str, index: int
) -> None:
    """Corrupts every stored copy of the entry. Entries that are retained before the snapshot index must be verified
    too."""

    def corrupt_entry(path: Path) -> None:
        occurrences = 0
        for file in (path / "log").glob(pattern):
            content = file.read_bytes()
            occurrences += content.count(make_payload(index, 1))
            file.write_bytes(content.replace(make_payload(index, 1), make_payload(index, 1)[:-1] + b"!"))
        assert occurrences

    message = load_replica(request.getfixturevalue(fixture_name)[0], tmp_path / "copy", corrupt_entry)
    assert isinstance(message, str)
    assert "damaged log" in message
