"""Tells, through inotify, which files a program has modified and not closed yet. It needs only read permission.

Each file has two watches. The one on its directory also sees a file that a program has just created, and renames. The
one on the file also sees writes through a bind mount or another hard link, and works in an unreadable directory.

Nothing is known about writes before a watch began, or by another host on a network file system."""

import asyncio
import logging
import os
from collections.abc import Iterable
from contextlib import suppress
from enum import Enum, auto
from errno import ENOMEM, ENOSPC
from pathlib import Path
from typing import Final, NamedTuple

from inotify_simple import INotify, flags

from rocinante.agents.wakeup import wait_until_readable

log = logging.getLogger(__name__)
_FILE_EVENTS: Final = flags.MODIFY | flags.CLOSE_WRITE
_DIRECTORY_EVENTS: Final = _FILE_EVENTS | flags.MOVED_TO | flags.MOVED_FROM | flags.DELETE | flags.EXCL_UNLINK


class Write(Enum):
    """How a file got its content."""

    IN_PLACE = auto()
    RENAME = auto()


class _Source(NamedTuple):
    """A watch descriptor, and the name of an entry if that watches a directory."""

    watch: int
    name: str


class WriteMonitor:
    """Follows the writes to a set of files. Without inotify, it logs a warning and reports none. Not thread-safe."""

    def __init__(self) -> None:
        self._inotify: INotify | None = None
        self._sources: dict[Path, list[_Source]] = {}
        self._open: set[_Source] = set()
        self._writes: dict[_Source, Write] = {}
        self._has_warned = False
        try:
            self._inotify = INotify()
        except OSError as error:
            self._warn(error)

    def watch(self, files: Iterable[Path]) -> None:
        """Replaces the set of files. Call it again when a file or a symlink on its path has been replaced."""
        if self._inotify is None:
            return
        previous = self._list_watches()
        self._sources = {path: self._add_watches(self._inotify, path) for path in files}
        current = self._list_watches()
        self._open = {source for source in self._open if source.watch in current}
        for watch in previous - current:
            with suppress(OSError):  # the kernel has removed the watch of a deleted file
                self._inotify.rm_watch(watch)

    async def wait_for_event(self) -> None:
        """Returns when `read_events` has something to read, which is never without inotify."""
        await (wait_until_readable(self._inotify.fileno()) if self._inotify else asyncio.Event().wait())

    def read_events(self) -> None:
        """Reads the events since the previous call, for `get_last_write` and `is_open`. Never blocks."""
        self._writes.clear()
        for event in self._inotify.read(timeout=0) if self._inotify else ():
            source = _Source(event.wd, event.name)
            if event.mask & flags.MODIFY:
                self._open.add(source)
                self._writes[source] = Write.IN_PLACE
            elif event.mask & flags.MOVED_TO:
                self._open.discard(source)
                self._writes[source] = Write.RENAME
            elif source in self._open:  # it was closed or removed
                self._open.remove(source)
                self._writes[source] = Write.IN_PLACE

    def get_last_write(self, path: Path) -> Write | None:
        """Returns the last write to a file among the events of the last `read_events`."""
        return next(filter(None, map(self._writes.get, self._sources.get(path, ()))), None)

    def is_open(self, path: Path) -> bool:
        """Returns whether a program has modified a file, and no writer has closed it since."""
        return not self._open.isdisjoint(self._sources.get(path, ()))

    def close(self) -> None:
        if self._inotify is not None:
            self._inotify.close()
            self._inotify = None

    def _list_watches(self) -> set[int]:
        return {source.watch for sources in self._sources.values() for source in sources}

    def _add_watches(self, inotify: INotify, path: Path) -> list[_Source]:
        target = Path(os.path.realpath(path))
        sources = []
        for watched, name, events in ((target.parent, target.name, _DIRECTORY_EVENTS), (target, "", _FILE_EVENTS)):
            try:
                sources.append(_Source(inotify.add_watch(watched, events), name))
            except OSError as error:
                if error.errno in (ENOSPC, ENOMEM):  # loading the file reports that it is missing or unreadable
                    self._warn(error)
        return sources

    def _warn(self, error: OSError) -> None:
        if not self._has_warned:
            self._has_warned = True
            log.warning(
                "cannot detect half-written files, because inotify failed (%s): "
                "raise the limits in /proc/sys/fs/inotify, or replace the files by renaming",
                error.strerror,
            )
