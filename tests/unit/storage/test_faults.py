"""A damaged log: what was acknowledged is there, or the node is told that it is not."""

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
        assert isinstance(found, str) or found == sound, f"seed {SEED}, trial {trial}: a wrong log was taken"
    assert refused, f"seed {SEED}: none of 25 refused"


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
