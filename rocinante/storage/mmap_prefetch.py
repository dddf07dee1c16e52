"""Prefetches LevelDB's memory-mapped SSTables into the page cache, as far as memory allows.

On a page fault, the kernel reads a full readahead window, often 128 or 512 KiB. For a single value this takes many
times longer than reading one page. So after a lookup has waited for disk I/O, a background thread prefetches the files,
newest first. Once they fill most of the memory available for the page cache, it disables readahead for the remaining
files."""

from __future__ import annotations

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

_MAPS: Final = Path("/proc/self/maps")
_POPULATE_READ: Final = 22
"""Value of MADV_POPULATE_READ (Linux 5.14 and later), which reads and maps pages. Python has no constant for it."""
_ROOM_SHARE: Final = 0.75
"""Fraction of the memory available for the page cache that prefetched files may use."""
_RESTS: Final = 3
"""Ratio of sleep time to read time in the prefetch thread, which leaves disk bandwidth for other I/O."""
_PAUSE_S: Final = 1.0
"""Minimum interval between prefetch passes. It is short because LevelDB opens files lazily, so new ones appear soon."""
_AGAIN_S: Final = 60.0
"""Interval after which files are prefetched again, because the kernel may have evicted their pages."""


class MappedFiles:
    """Prefetches the memory-mapped SSTables under a directory. Does nothing on systems without /proc."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._working = threading.Lock()
        self._next_s = self._again_s = 0.0
        self._is_read: dict[tuple[int, int], bool] = {}
        """Whether each file was prefetched, keyed by the address range of its mapping."""

    def has_read(self, waited_s: float) -> None:
        """Starts a prefetch pass if a lookup has recently waited for disk I/O. Call it after each lookup, with the time
        of the last such wait."""
        if waited_s > self._next_s and self._working.acquire(blocking=False):
            try:
                threading.Thread(target=self._work, name="keys-files", daemon=True).start()
            except RuntimeError:  # thread limit reached; an optimization must not fail the lookup
                self._next_s = monotonic() + _PAUSE_S
                self._working.release()

    def _work(self) -> None:
        try:
            with suppress(OSError):  # an unreadable /proc only costs performance
                self.care()
        finally:
            self._next_s = monotonic() + _PAUSE_S
            self._working.release()

    def care(self) -> None:
        """Prefetches the files that fit in memory and disables readahead for the rest. Raises OSError."""
        if monotonic() > self._again_s:
            self._is_read, self._again_s = {}, monotonic() + _AGAIN_S
        room = int(_ROOM_SHARE * available_bytes())
        for start, stop in self._mapped():
            room -= stop - start
            if self._is_read.get((start, stop)) is not (room >= 0):
                self._is_read[start, stop] = room >= 0
                _advise(start, stop, mmap.MADV_NORMAL if room >= 0 else mmap.MADV_RANDOM)
                if room >= 0:
                    _read(start, stop)

    def _mapped(self) -> list[tuple[int, int]]:
        """Returns the address ranges of the mapped SSTables, newest first. If a file is closed concurrently and its
        range is reused, the advice is harmless to the new mapping."""
        name = Path(*self._directory.parts[-2:])  # the parent path differs if the files are symlinks (`shadow_directory`)
        file = rb"^(\w+)-(\w+) .*/" + re.escape(os.fsencode(name)) + rb"/.*?(\d+)\.ldb$"
        found = re.findall(file, _MAPS.read_bytes() if _MAPS.exists() else b"", re.MULTILINE)
        return [(int(start, 16), int(stop, 16)) for start, stop, _ in sorted(found, key=lambda each: -int(each[2]))]


def _advise(start: int, stop: int, advice: int) -> bool:
    advise: Any = ctypes.CDLL(None).madvise
    return int(advise(ctypes.c_void_p(start), ctypes.c_size_t(stop - start), advice)) == 0


def _read(start: int, stop: int) -> None:
    for at in range(start, stop, MIB):
        began_s = monotonic()
        if not _advise(at, min(at + MIB, stop), _POPULATE_READ):
            return
        sleep(_RESTS * (monotonic() - began_s))


def available_bytes() -> int:
    """Returns the number of bytes of memory available for caching this process's files."""
    found = re.search(r"^MemAvailable: +(\d+) kB$", Path("/proc/meminfo").read_text(encoding="ascii"), re.MULTILINE)
    available = int(found[1]) * 1024 if found else 0
    group = Path("/proc/self/cgroup").read_text(encoding="utf-8").rpartition("0::")[2].strip()
    limit = Path(f"/sys/fs/cgroup{group}/memory.max")  # cgroup limit of a container or service
    most = limit.read_text(encoding="ascii").strip() if limit.exists() else "max"
    return min(available, int(most)) if most.isdecimal() else available
