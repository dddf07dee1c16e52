"""Tests of SSTable prefetching, observed through /proc/self/smaps."""

import mmap
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from rocinante.storage import mmap_prefetch
from rocinante.storage.mmap_prefetch import SstablePrefetcher

SMAPS = Path("/proc/self/smaps")
SIZE = 3 * (1 << 20) + 4096
pytestmark = pytest.mark.skipif(not SMAPS.exists(), reason="/proc/self/smaps is not available")


@pytest.fixture
def keys_dir(tmp_path: Path) -> Iterator[Path]:
    """Provides a directory with two memory-mapped files. A third one of the same size is in a sibling directory."""
    mappings = []
    for name in ("keys [1]/values/9.ldb", "keys [1]/10.ldb", "keys [1].old/11.ldb"):
        path = tmp_path / name
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("wb+") as file:
            file.truncate(SIZE)
            mappings.append(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ))
    yield tmp_path / "keys [1]"
    for mapping in mappings:
        mapping.close()


def mapping_state(path: Path) -> tuple[int, bool]:
    """Returns the resident size of the file's mapping in bytes, and whether it is advised for random access."""
    match = re.search(re.escape(str(path)) + r"\n((?:\w+:.*\n)+)", SMAPS.read_text())
    assert match is not None
    size = re.search(r"^Rss: +(\d+) kB", match[1], re.MULTILINE)
    assert size is not None
    return int(size[1]) * 1024, " rr" in match[1].rpartition("VmFlags:")[2]


def test_newest_files_are_prefetched_within_memory_budget(keys_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    budget_bytes = 2 * SIZE - 4096
    monkeypatch.setattr(
        mmap_prefetch, "get_available_memory_bytes", lambda: budget_bytes / mmap_prefetch._MEMORY_FRACTION
    )
    now_s = 100.0
    monkeypatch.setattr(mmap_prefetch, "monotonic", lambda: now_s)
    prefetcher = SstablePrefetcher(keys_dir)
    prefetcher.prefetch_files()
    assert (mapping_state(keys_dir / "10.ldb"), mapping_state(keys_dir / "values/9.ldb")) == ((SIZE, False), (0, True))
    assert mapping_state(keys_dir.with_name("keys [1].old") / "11.ldb") == (0, False)
    budget_bytes += 4096
    prefetcher.prefetch_files()
    assert mapping_state(keys_dir / "values/9.ldb") == (SIZE, False)


def test_blocking_lookup_starts_background_prefetch(keys_dir: Path) -> None:
    prefetcher = SstablePrefetcher(keys_dir)
    prefetcher.maybe_prefetch(0.0)
    assert not prefetcher._pass_lock.locked()
    prefetcher.maybe_prefetch(1.0)
    with prefetcher._pass_lock:  # wait for the prefetch to finish
        assert mapping_state(keys_dir / "10.ldb") == (SIZE, False)


def test_available_memory_is_detected() -> None:
    assert mmap_prefetch.get_available_memory_bytes() > 1 << 20
