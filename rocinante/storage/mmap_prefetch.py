"""Prefetches LevelDB's memory-mapped SSTables into the page cache, as far as memory allows.

On a page fault, the kernel reads a full readahead window, often 128 or 512 KiB. For a single value this takes many
times longer than reading one page. So after a lookup has waited for disk I/O, a background thread prefetches the files,
newest first. Once they fill most of the memory available for the page cache, it disables readahead for the remaining
files."""

import ctypes
import mmap
import os
import re
import threading
from contextlib import suppress
from pathlib import Path
from time import monotonic, sleep
from typing import Any, Final

from rocinante.limits import MIB

_PROC_MAPS: Final = Path("/proc/self/maps")
_POPULATE_READ: Final = 22
"""Value of MADV_POPULATE_READ (Linux 5.14 and later), which reads and maps pages. Python has no constant for it."""
_MEMORY_FRACTION: Final = 0.75
"""Fraction of the memory available for the page cache that prefetched files may use."""
_SLEEP_RATIO: Final = 3
"""Ratio of sleep time to read time in the prefetch thread, which leaves disk bandwidth for other I/O."""
_PASS_INTERVAL_S: Final = 1.0
"""Minimum interval between prefetch passes. It is short because LevelDB opens files lazily, so new ones appear soon."""
_REFRESH_INTERVAL_S: Final = 60.0
"""Interval after which files are prefetched again, because the kernel may have evicted their pages."""


class SstablePrefetcher:
    """Prefetches the memory-mapped SSTables under a directory. Does nothing on systems without /proc."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._pass_lock = threading.Lock()
        self._next_pass_s = self._next_refresh_s = 0.0
        self._is_prefetched: dict[tuple[int, int], bool] = {}
        """Whether each file was prefetched, keyed by the address range of its mapping."""

    def maybe_prefetch(self, last_io_wait_s: float) -> None:
        """Starts a prefetch pass unless one ran recently. Call it with the time at which a lookup waited for disk
        I/O."""
        if last_io_wait_s > self._next_pass_s and self._pass_lock.acquire(blocking=False):
            try:
                threading.Thread(target=self._run_prefetch_pass, name="keys-files", daemon=True).start()
            except RuntimeError:  # thread limit reached; an optimization must not fail the lookup
                self._next_pass_s = monotonic() + _PASS_INTERVAL_S
                self._pass_lock.release()

    def _run_prefetch_pass(self) -> None:
        try:
            with suppress(OSError):  # an unreadable /proc only costs performance
                self.prefetch_files()
        finally:
            self._next_pass_s = monotonic() + _PASS_INTERVAL_S
            self._pass_lock.release()

    def prefetch_files(self) -> None:
        """Prefetches the files that fit in memory and disables readahead for the rest. Raises OSError."""
        if monotonic() > self._next_refresh_s:
            self._is_prefetched, self._next_refresh_s = {}, monotonic() + _REFRESH_INTERVAL_S
        budget_bytes = int(_MEMORY_FRACTION * get_available_memory_bytes())
        for start, stop in self._list_mappings():
            budget_bytes -= stop - start
            if self._is_prefetched.get((start, stop)) is not (budget_bytes >= 0):
                self._is_prefetched[start, stop] = budget_bytes >= 0
                _madvise(start, stop, mmap.MADV_NORMAL if budget_bytes >= 0 else mmap.MADV_RANDOM)
                if budget_bytes >= 0:
                    _prefetch_range(start, stop)

    def _list_mappings(self) -> list[tuple[int, int]]:
        """Returns the address ranges of the mapped SSTables, newest first. If a file is closed concurrently and its
        range is reused, the advice is harmless to the new mapping."""
        # The parent path differs if the files are symlinks (`temporary_writable_view`).
        name = Path(*self._directory.parts[-2:])
        pattern = rb"^(\w+)-(\w+) .*/" + re.escape(os.fsencode(name)) + rb"/.*?(\d+)\.ldb$"
        mappings = re.findall(pattern, _PROC_MAPS.read_bytes() if _PROC_MAPS.exists() else b"", re.MULTILINE)
        return [
            (int(start, 16), int(stop, 16)) for start, stop, _ in sorted(mappings, key=lambda mapping: -int(mapping[2]))
        ]


def _madvise(start: int, stop: int, advice: int) -> bool:
    advise: Any = ctypes.CDLL(None).madvise
    return int(advise(ctypes.c_void_p(start), ctypes.c_size_t(stop - start), advice)) == 0


def _prefetch_range(start: int, stop: int) -> None:
    for address in range(start, stop, MIB):
        started_s = monotonic()
        if not _madvise(address, min(address + MIB, stop), _POPULATE_READ):
            return
        sleep(_SLEEP_RATIO * (monotonic() - started_s))


def get_available_memory_bytes() -> int:
    """Returns the number of bytes of memory available for caching this process's files."""
    match = re.search(r"^MemAvailable: +(\d+) kB$", Path("/proc/meminfo").read_text(encoding="ascii"), re.MULTILINE)
    available = int(match[1]) * 1024 if match else 0
    cgroup = Path("/proc/self/cgroup").read_text(encoding="utf-8").rpartition("0::")[2].strip()
    limit_path = Path(f"/sys/fs/cgroup{cgroup}/memory.max")  # cgroup limit of a container or service
    limit_text = limit_path.read_text(encoding="ascii").strip() if limit_path.exists() else "max"
    return min(available, int(limit_text)) if limit_text.isdecimal() else available
