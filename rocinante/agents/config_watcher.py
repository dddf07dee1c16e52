"""Decides when an agent reloads its files.

The first half of a YAML file is often valid, and loading it would remove whatever the second half lists. A changed file
is therefore loaded only when its writer has finished:

1. A file that a program has modified and not closed is never loaded, not even on request.
2. A file that was renamed into place is complete, and is loaded at once.
3. After any other change, the file must stay unchanged for `SETTLE_S`, unless a reload is requested. This covers a
   script that writes in steps (`>` and then `>>`), and file systems without events.
4. A file that is written while it is being loaded is loaded again, and the first result is discarded.

For example, a program truncates a file at 0 s, writes half of it, and closes it at 60 s. The agent keeps its previous
configuration, reports a problem from 5 s on, and loads the file at 62 s."""

import asyncio
import threading
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final

from rocinante.agents.write_monitor import Write, WriteMonitor

SETTLE_S: Final = 2.0
"""Time for which a file that was not renamed into place must stay unchanged."""
PROBLEM_DELAY_S: Final = 5.0
"""Time after which a change that cannot be loaded yet is a problem."""

_Signature = tuple[int, ...]


class ConfigWatcher:
    """Watches the files that `list_files` returns. Create it before they are first loaded, and close it. Thread-safe.

    Without `monitor`, only rules 3 and 4 apply, as on a file system without events."""

    def __init__(self, list_files: Callable[[], Iterable[Path]], monitor: WriteMonitor | None) -> None:
        self._list_files = list_files
        self._monitor = monitor
        self._lock = threading.Lock()
        self._signatures = self._stat_files()
        self._changed_since_s: float | None = None
        """Time of the first change that has not been loaded."""
        self._unsettled: dict[Path, float] = {}
        """Time of the last change of each file to which rule 3 applies."""
        self._is_requested = False
        self.problem = ""
        """Why a change has not been loaded for `PROBLEM_DELAY_S`, or ""."""
        if monitor is not None:
            monitor.watch(self._signatures)

    def request_reload(self) -> None:
        """Requests a reload, even if the files appear unchanged. Safe in a signal handler."""
        self._is_requested = True

    @property
    def has_change(self) -> bool:
        """Whether `should_load` has seen a change that must still settle."""
        return self._changed_since_s is not None

    async def wait_for_event(self) -> None:
        """Returns when a file may have been written. Only `should_load` finds the changes that cause no event."""
        await (self._monitor.wait_for_event() if self._monitor else asyncio.Event().wait())

    def should_load(self, now_s: float) -> bool:
        """Returns whether to load the files now. Call it periodically, and `is_load_valid` after each load."""
        with self._lock:
            is_requested = self._is_requested
            if is_requested:
                self._is_requested = False
            self._detect_changes(now_s)
            if is_requested:
                self._note_change(now_s)
                self._unsettled.clear()
            if self._changed_since_s is None:
                return False
            if obstacle := self._find_obstacle(now_s):
                self.problem = obstacle if now_s - self._changed_since_s >= PROBLEM_DELAY_S else ""
                return False
            self._changed_since_s = None
            self._unsettled.clear()
            self.problem = ""
            return True

    def is_load_valid(self, now_s: float) -> bool:
        """Returns whether no file was written in place since `should_load`. Otherwise, discard what was loaded."""
        with self._lock:
            return not self._detect_changes(now_s)

    def close(self) -> None:
        with self._lock:
            if self._monitor is not None:
                self._monitor.close()

    def _detect_changes(self, now_s: float) -> bool:
        """Notes the changes since the previous call, and returns whether there is one other than a rename."""
        monitor = self._monitor
        if monitor is not None:
            monitor.read_events()
        previous = self._signatures
        self._signatures = current = self._stat_files()
        if monitor is not None and current != previous:
            monitor.watch(current)
        has_write_in_place = False
        for path in previous.keys() | current.keys():
            write = None if monitor is None else monitor.get_last_write(path)
            if write is None and previous.get(path) == current.get(path):
                continue
            self._note_change(now_s)
            if write is Write.RENAME:
                self._unsettled.pop(path, None)
            else:
                self._unsettled[path] = now_s
                has_write_in_place = True
        return has_write_in_place

    def _note_change(self, now_s: float) -> None:
        if self._changed_since_s is None:
            self._changed_since_s = now_s

    def _find_obstacle(self, now_s: float) -> str:
        """Returns why the files must not be loaded yet, or ""."""
        for path in self._signatures:
            if self._monitor is not None and self._monitor.is_open(path):
                return f"{path} is still open for writing: let the program finish, or replace the file by renaming"
        for path, changed_s in self._unsettled.items():
            if now_s - changed_s < SETTLE_S:
                return f"{path} is still changing: leave it unchanged for {SETTLE_S:g} s, or replace it by renaming"
        return ""

    def _stat_files(self) -> dict[Path, _Signature]:
        return {path: _stat_file(path) for path in self._list_files()}


def _stat_file(path: Path) -> _Signature:
    """Returns a value that changes when a file is modified, replaced or made readable."""
    try:
        stat = path.stat()
    except OSError:
        return ()
    return stat.st_ino, stat.st_size, stat.st_ctime_ns
