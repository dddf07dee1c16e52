"""Tests of corrupt logs: either all acknowledged writes are recovered, or loading fails with an error."""

from __future__ import annotations

import os
import random
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from rocinante import limits
from rocinante.errors import DataDirectoryError
from rocinante.raft.types import HardState
from rocinante.storage import Loaded, Write
from rocinante.storage.wal import SegmentLog
from rocinante.storage.wal_format import HEADER_BYTES
from tests.support.seeds import SEED
from tests.unit.storage.helpers import append, data, entry, meta, opened, reloaded, snapshot, span
from tests.unit.storage.legacy_directory import make_older


def written(path: Path) -> Loaded:
    """Writes entries, compacts the log, restarts and writes more entries. Returns the resulting log."""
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
    found = reloaded_copy(path, path.with_name("intact copy"))
    assert isinstance(found, Loaded)
    assert span(found.entries) == (1001, 2010)
    return found


@pytest.fixture(scope="module")
def whole(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, Loaded]:
    """Provides a data directory whose log spans several WAL segments, and the contents of that log."""
    path = tmp_path_factory.mktemp("whole") / "data"
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(limits, "LOG_SEGMENT_BYTES", 256 * limits.KIB)
        found = written(path)
    assert len(list((path / "log").glob("*.seg"))) >= 4
    return path, found


@pytest.fixture(scope="module")
def older(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, Loaded]:
    """Provides a data directory in the format of version 0.1.0, with SSTables and a LevelDB write-ahead log, and the
    contents of its log."""
    path = tmp_path_factory.mktemp("older") / "data"
    log = [entry(index, data=data(index, 1)) for index in range(151, 2011)]
    make_older(path, log, HardState(1, 1, 2009), meta(1000))
    found = reloaded_copy(path, path.with_name("intact copy"))
    assert isinstance(found, Loaded)
    assert span(found.entries) == (1001, 2010)
    assert list((path / "log").glob("*.ldb"))  # the number of SSTables depends on when LevelDB compacts
    assert sum(log.stat().st_size for log in (path / "log").glob("*.log")) > 500
    return path, found


def reloaded_copy(path: Path, copy: Path, damage: Callable[[Path], None] = lambda _: None) -> Loaded | str:
    """Copies the directory, corrupts the copy and loads it. Returns the log, or the error message if it is rejected."""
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
    """Returns a function that truncates the newest matching file to the fraction `keep`, or by `-keep` bytes if `keep`
    is negative."""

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
    """Returns the most recently written segment and the offset at which its last frame ends."""
    engine, _ = opened(path)
    assert isinstance(engine.log, SegmentLog)
    name, end = engine.log._segments[-1].name, engine.log._end
    engine.close()
    return path / "log" / name, end


def last_write(change: Callable[[bytes], bytes]) -> Callable[[Path], None]:
    """Returns a function that applies `change` to the last 10 bytes of the last write."""

    def damage(path: Path) -> None:
        file, end = end_of_the_log(path)
        content = file.read_bytes()
        file.write_bytes(content[: end - 10] + change(content[end - 10 : end]) + content[end:])

    return damage


def cut_the_last_write(path: Path) -> None:
    file, end = end_of_the_log(path)
    os.truncate(file, end - 1)


DAMAGES = {
    "last write truncated": cut_the_last_write,
    "last write torn": last_write(lambda _: bytes(10)),
    "newest segment header only": lambda path: os.truncate(end_of_the_log(path)[0], HEADER_BYTES),
    "newest segment empty": cut("log/*.seg", 0),
    "newest segment deleted": unlink("log/*.seg"),
    "newest segment zeroed": zeros("log/*.seg"),
    "oldest segment deleted": unlink_oldest("log/*.seg"),
    "mark empty": cut("log/mark", 0),
    "mark truncated": cut("log/mark", 0.5),
    "mark zeroed": zeros("log/mark"),
    "mark deleted": unlink("log/mark"),
    "log directory empty": unlink_all("log/*"),
}
DAMAGES_OLDER = {
    "WAL truncated by one byte, which LevelDB ignores": cut("log/*.log", -1),
    "WAL empty": cut("log/*.log", 0),
    "WAL deleted": unlink("log/*.log"),
    "newest SSTable truncated": cut("log/*.ldb", -1),
    "newest SSTable zeroed": zeros("log/*.ldb"),
    "newest SSTable deleted": unlink("log/*.ldb"),
    "manifest deleted": unlink("log/MANIFEST-*"),
    "CURRENT empty": cut("log/CURRENT", 0),
    "mark empty": cut("mark", 0),
    "mark deleted": unlink("mark"),
    "log directory empty": unlink_all("log/*"),
}


@pytest.mark.parametrize(
    ("made", "name"), [*(("wal_directory", name) for name in DAMAGES), *(("legacy_directory", name) for name in DAMAGES_OLDER)]
)
def test_a_damaged_directory_is_refused(request: pytest.FixtureRequest, tmp_path: Path, made: str, name: str) -> None:
    damage = (DAMAGES if made == "wal_directory" else DAMAGES_OLDER)[name]
    message = reloaded_copy(request.getfixturevalue(made)[0], tmp_path / "copy", damage)
    assert isinstance(message, str), f"loaded {span(message.entries)}"
    assert "move its directory away and start it again" in message
    assert "\n" not in message
    assert "b'" not in message


@pytest.mark.parametrize("pattern", ["*.ldb", "*.log"])
def test_a_flipped_bit_in_an_older_log_is_refused_or_harmless(
    older: tuple[Path, Loaded], tmp_path: Path, pattern: str
) -> None:
    """Most bit flips are detected. If one hits unused bytes (padding, deleted entries), the log must load intact.
    test_power_loss.py runs the same check on the current log format."""
    path, sound = older
    choose = random.Random(SEED)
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
        assert isinstance(found, str) or found == sound, f"seed {SEED}, trial {trial}: a corrupt log was accepted"
    assert refused, f"seed {SEED}: none of the 25 bit flips was detected"


@pytest.mark.parametrize("index", [151, 1000, 1001, 1500])
@pytest.mark.parametrize(("made", "pattern"), [("wal_directory", "*.seg"), ("legacy_directory", "*.ldb")])
def test_a_flipped_bit_in_an_entry_is_refused(
    request: pytest.FixtureRequest, tmp_path: Path, made: str, pattern: str, index: int
) -> None:
    """Corrupts every stored copy of the entry. Entries that are retained before the snapshot index must be verified
    too."""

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
