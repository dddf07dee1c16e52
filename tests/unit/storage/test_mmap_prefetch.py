"""Tests of SSTable prefetching, observed through /proc/self/smaps."""

from __future__ import annotations

import mmap
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from rocinante.storage import mmap_prefetch
from rocinante.storage.mmap_prefetch import MappedFiles

SMAPS = Path("/proc/self/smaps")
SIZE = 3 * (1 << 20) + 4096
pytestmark = pytest.mark.skipif(not SMAPS.exists(), reason="/proc/self/smaps is not available")


@pytest.fixture
def keys(tmp_path: Path) -> Iterator[Path]:
    """Provides a directory with two memory-mapped files. A third one of the same size is in a sibling directory."""
    held = []
    for name in ("keys [1]/values/9.ldb", "keys [1]/10.ldb", "keys [1].old/11.ldb"):
        path = tmp_path / name
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("wb+") as file:
            file.truncate(SIZE)
            held.append(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ))
    yield tmp_path / "keys [1]"
    for each in held:
        each.close()


def state(path: Path) -> tuple[int, bool]:
    """Returns the resident size of the file's mapping in bytes, and whether it is advised for random access."""
    found = re.search(re.escape(str(path)) + r"\n((?:\w+:.*\n)+)", SMAPS.read_text())
    assert found is not None
    size = re.search(r"^Rss: +(\d+) kB", found[1], re.MULTILINE)
    assert size is not None
    return int(size[1]) * 1024, " rr" in found[1].rpartition("VmFlags:")[2]


def test_the_newest_files_are_read_as_far_as_there_is_room_and_others_page_by_page(
    keys: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    room = 2 * SIZE - 4096
    monkeypatch.setattr(mmap_prefetch, "available_bytes", lambda: room / mmap_prefetch._ROOM_SHARE)
    now_s = 100.0
    monkeypatch.setattr(mmap_prefetch, "monotonic", lambda: now_s)
    files = MappedFiles(keys)
    files.care()
    assert (state(keys / "10.ldb"), state(keys / "values/9.ldb")) == ((SIZE, False), (0, True))
    assert state(keys.with_name("keys [1].old") / "11.ldb") == (0, False)
    room += 4096
    files.care()
    assert state(keys / "values/9.ldb") == (SIZE, False)


def test_a_thread_cares_for_them_once_a_look_up_had_to_wait(keys: Path) -> None:
    files = MappedFiles(keys)
    files.has_read(0.0)
    assert not files._working.locked()
    files.has_read(1.0)
    with files._working:  # wait for the prefetch to finish
        assert state(keys / "10.ldb") == (SIZE, False)


def test_the_memory_for_files_is_known() -> None:
    assert mmap_prefetch.available_bytes() > 1 << 20
