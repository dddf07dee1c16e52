"""Keeps the files in memory that LevelDB has mapped, as far as there is room.

Around each missing page, the system reads as much as its read-ahead is long, often 128 or 512 KiB. For a single value
that takes many times as long as the page alone. So once a look-up had to wait for the disk, a thread reads the files,
the newest ones first. When they take most of the memory that is free for files, it tells the system to read only the
needed pages of the others.
"""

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
"""Reads the pages and maps them, from Linux 5.14 on (MADV_POPULATE_READ, which Python does not name)."""
_ROOM_SHARE: Final = 0.75
"""The files may take this part of the memory that is free for files."""
_RESTS: Final = 3
"""The thread rests so many times as long as it reads, so that others get the disk."""
_PAUSE_S: Final = 1.0
"""LevelDB opens a file when it needs it first. So there is more to do soon after …"""
_AGAIN_S: Final = 60.0
"""… and after a longer time the system may have dropped what was read."""


class MappedFiles:
    """The mapped files of one directory and of those in it. Does nothing where the system has no /proc."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._working = threading.Lock()
        self._next_s = self._again_s = 0.0
        self._is_read: dict[tuple[int, int], bool] = {}
        """For each file, by its place, whether it was read."""

    def has_read(self, waited_s: float) -> None:
        """Called after each look-up. `waited_s` is the time of the last one that had to wait for the disk."""
        if waited_s > self._next_s and self._working.acquire(blocking=False):
            try:
                threading.Thread(target=self._work, name="keys-files", daemon=True).start()
            except RuntimeError:  # at the thread limit: the lookup must not fail for an optimization
                self._next_s = monotonic() + _PAUSE_S
                self._working.release()

    def _work(self) -> None:
        try:
            with suppress(OSError):  # /proc cannot be read here: the node is only slower
                self.care()
        finally:
            self._next_s = monotonic() + _PAUSE_S
            self._working.release()

    def care(self) -> None:
        """Reads files, and has the others read page by page. Raises OSError."""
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
        """Where the files are now, the newest one first. One that is closed meanwhile may leave its place to something
        else, to which what is done here does no harm."""
        name = Path(*self._directory.parts[-2:])  # the rest is another path where the files are links (`files.linked`)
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
    """The memory that the files of this process may take."""
    found = re.search(r"^MemAvailable: +(\d+) kB$", Path("/proc/meminfo").read_text(encoding="ascii"), re.MULTILINE)
    available = int(found[1]) * 1024 if found else 0
    group = Path("/proc/self/cgroup").read_text(encoding="utf-8").rpartition("0::")[2].strip()
    limit = Path(f"/sys/fs/cgroup{group}/memory.max")  # of a container, or of a service
    most = limit.read_text(encoding="ascii").strip() if limit.exists() else "max"
    return min(available, int(most)) if most.isdecimal() else available
