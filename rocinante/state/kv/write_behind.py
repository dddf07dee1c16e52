"""The work on the disk, behind the log: changes of keys are written in large batches, and versions are removed after a
compaction.

The thread that applies entries adds changes. One other thread at a time does the work, without a lock. Each number is
changed by only one of the two."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import Final, NamedTuple

from rocinante.limits import MIB
from rocinante.native.ordered_store import Item
from rocinante.state import bounds
from rocinante.state.kv.records import Records, encoded
from rocinante.state.kv.versions import Change, Pair

_RECLAIM_BYTES: Final = 64 * MIB
_RECLAIM_SHARE: Final = 4
"""Disk space of removed versions is given back once they took _RECLAIM_BYTES, and at least the size of all keys divided
by this."""
_BLOCKS_TOGETHER: Final = 256
"""The blocks of keys whose disk space is given back in one step."""


class _Taken(NamedTuple):
    """Whole revisions that are being written in several parts."""

    items: int
    last: int
    size_bytes: int
    parts: Iterator[list[Item]]
    parts_count: int


class Backlog:
    """Changes of keys that are not written yet."""

    def __init__(self, records: Records, wake: Callable[[], None]) -> None:
        """`wake` is called when there is enough to write."""
        self._records, self._wake = records, wake
        self.written = 1
        """The disk has everything up to this revision. It may also have records of later revisions, which are being
        written or are left from before a restart. Nobody reads those."""
        self._waiting: deque[tuple[int, list[Change], int]] = deque()
        """(first revision, the changes of it and of the next ones, their size) in order."""
        self.added_bytes = self._written_bytes = 0
        """The size of all versions that ever came here, and of those that are on the disk."""
        self._taken_bytes = 0
        """The size of those that are being written."""
        self._taken: _Taken | None = None
        self._parts_written = 0
        self._loading: list[Change] = []

    @property
    def size_bytes(self) -> int:
        return self.added_bytes - self._written_bytes

    @property
    def waiting_bytes(self) -> int:
        """The size of the changes that are not being written yet. A revision that deleted a million keys is written for
        seconds, and nothing is gained if others wait for that."""
        return self.size_bytes - self._taken_bytes

    def waiting(self) -> deque[tuple[int, list[Change], int]]:
        """The changes that are not written yet, and maybe some that are: a copy, because the other thread takes changes
        out. Read it before `written`."""
        return self._waiting.copy()

    def add(self, revision: int, changes: list[Change], size_bytes: int) -> None:
        self.added_bytes += size_bytes
        self._waiting.append((revision, changes, size_bytes))
        if self.size_bytes >= bounds.KV_TOGETHER_BYTES:
            self._wake()

    def write_some(self) -> bool:
        """Writes a part of the changes to the disk (about 5 ms). Returns whether there were any."""
        taken, self._taken = self._taken or self._take(), None
        if taken is None:
            return False
        self._records.stored.write(next(taken.parts, []))  # after a failure, the next call begins with the first part
        self._parts_written += 1
        if self._parts_written < taken.parts_count:
            self._taken = taken
            return True
        self.written = taken.last  # set before the changes leave the queue: see `waiting`
        for _ in range(taken.items):
            self._waiting.popleft()
        self._written_bytes += taken.size_bytes
        self._taken_bytes = 0
        return True

    def _take(self) -> _Taken | None:
        """Takes the next revisions to write. A large one may be a million changes."""
        waiting = self._waiting
        together: list[Change] = []
        items = size = 0
        while items < len(waiting) and len(together) < bounds.KV_WRITE_CHANGES and size < bounds.KV_TOGETHER_BYTES:
            _, changes, more = waiting[items]
            together += changes
            size += more
            items += 1
        if not items:
            return None
        self._taken_bytes, self._parts_written = size, 0
        last, parts_max = together[-1].version.main, bounds.KV_WRITE_CHANGES
        return _Taken(items, last, size, encoded(together, parts_max), -(-len(together) // parts_max))

    def _write(self, changes: Sequence[Change]) -> None:
        for items in encoded(changes, bounds.KV_WRITE_CHANGES):
            self._records.stored.write(items)

    def awaits(self, revision: int) -> bool:
        """Whether there are changes up to this revision that are not written yet."""
        return self.written < revision and bool(self._waiting) and self._waiting[0][0] <= revision

    def write_until(self, revision: int) -> None:
        while self.awaits(revision):
            self.write_some()

    def versions(self, first: int, last: int) -> Iterator[Pair]:
        """All versions of these revisions in order, those too that still wait."""
        while first <= last:
            waiting = self.waiting()
            written = min(self.written, last)
            if first <= written:
                del waiting
                yield from self._records.everything(first, written)
                first = written + 1
                continue
            for _, changes, _ in waiting:
                yield from ((key, version) for key, version, _ in changes if first <= version.main <= last)
            return

    # --- loading a snapshot

    def load(self, changes: list[Change], size_bytes: int) -> None:
        """Writes changes of any revisions, many at a time."""
        self._loading += changes
        self.added_bytes += size_bytes
        if self.size_bytes >= bounds.KV_TOGETHER_BYTES or len(self._loading) >= bounds.KV_WRITE_CHANGES:
            self.loaded()

    def loaded(self) -> None:
        """Writes the rest."""
        self._write(self._loading)
        self._loading, self._written_bytes = [], self.added_bytes

    def begin(self, revision: int, size_bytes: int) -> None:
        """The disk has everything up to this revision, with this size."""
        self.written = revision
        self.added_bytes = self._written_bytes = size_bytes


class Sweeper:
    """Removes versions of keys from the disk after a compaction, and gives their space back."""

    def __init__(self, records: Records, wake: Callable[[], None]) -> None:
        """`wake` is called when there is something to remove."""
        self._records, self._wake = records, wake
        self.swept = 0
        """The last compaction that was carried out."""
        self._buried = self._may_bury = 0
        """Deletions are removed up to the first revision; they may be removed up to the second one."""
        self._following = Records.sweep_start(0)
        self._limits: tuple[int, int] | None = None
        """The limits of the present sweep. It removes the versions that this compaction made unreachable, and the
        deletions before this revision."""
        self.freed_bytes = self._reclaimed_bytes = 0
        """The size of all versions that were ever removed, and of those whose space was given back."""

    @property
    def allowed(self) -> int:
        """The compaction that may be carried out on the disk: nobody reads older revisions, not even after a
        restart."""
        return self._records.compacted

    def begin(self, compacted: int) -> None:
        """Continues with what is on the disk."""
        self._records.compacted = max(0, compacted)
        self.freed_bytes = self._reclaimed_bytes = self._records.freed_bytes()

    def allow(self, compacted: int) -> None:
        if compacted > self.allowed:
            self._records.compacted = compacted
            self._wake()

    def sweep_some(self) -> bool:
        """Carries out a part of the last allowed compaction. Returns whether there was anything to do."""
        allowed, may_bury = self._limits or (self.allowed, self._may_bury)
        if self.swept >= allowed and self._buried >= may_bury:
            return False
        self._limits = (allowed, may_bury)
        self._following = self._records.sweep(self._following, allowed, may_bury, bounds.KV_SWEEP_CHANGES)
        self.freed_bytes = self._records.freed_bytes()
        if not self._following:
            self.swept, self._buried, self._limits = allowed, may_bury, None
            self._following = Records.sweep_start(may_bury)
        return True

    @property
    def is_behind(self) -> bool:
        """Whether another compaction waits for the present one."""
        return self._limits is not None and self._limits[0] < self.allowed

    def settle(self, revision: int) -> None:
        """Returns when everything up to this revision, and every removal, is synced."""
        swept = self.swept
        self._records.settle(revision)
        self._may_bury = swept

    def is_reclaimable(self, size_bytes: int) -> bool:
        """Whether enough was removed to call `reclaim`. `size_bytes` is the size of all keys."""
        freed = self.freed_bytes - self._reclaimed_bytes
        return freed >= _RECLAIM_BYTES and freed >= size_bytes // _RECLAIM_SHARE

    def reclaim(self, blocks: Sequence[bytes]) -> Iterator[None]:
        """Gives back the disk space of removed versions, in steps. `blocks` are the names of the blocks of keys."""
        self._reclaimed_bytes = self.freed_bytes
        return self._records.reclaim(self.swept, blocks[_BLOCKS_TOGETHER::_BLOCKS_TOGETHER])
