"""On-disk key backend. Also keeps recent keys in memory, or all keys while they fit.

Each change is applied in memory first and flushed to disk later by the write-behind queue (`write_behind.py`). While
all keys fit in memory, reads never access the disk. Once they no longer fit, memory holds only the unflushed and the
most recent changes. Other keys are read from disk, and `version_cache.py` caches their positions. When all keys fit
again, including after a restart, `reload_step` loads them back.

Threading: the apply thread modifies the backend while holding the state machine lock. One other thread at a time
performs disk I/O without the lock."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Final

import numpy as np
from numpy.typing import NDArray

from rocinante.limits import MIB
from rocinante.native.ordered_store import KeyStore, Walks
from rocinante.state import bounds
from rocinante.state.kv.backend import NOTHING, Keys, Recoverable
from rocinante.state.kv.index import Fences, RecentIndex
from rocinante.state.kv.overlay import Overlay
from rocinante.state.kv.records import BYTES_BESIDE, size_on_disk
from rocinante.state.kv.revision_scan import InOrder, Located, Places, order_of
from rocinante.state.kv.version_cache import Heads, Recall, Recalled, Refill
from rocinante.state.kv.versions import Change, Lock, Pair, Version, all_heads, version_at
from rocinante.state.kv.write_behind import Backlog, Sweeper

_REFILL_SHARE: Final = 2
"""All keys are reloaded into memory when their size is at most the memory limit divided by this value."""
_SOON_LOADED_BYTES: Final = 16 * MIB
"""Amount of data that can be loaded into a new store within a second or two."""


class DiskKeys(Keys):
    """Key backend that persists versions in an on-disk ordered store, behind an in-memory overlay."""
    def __init__(self, stored: KeyStore, near_bytes_max: int, wake: Callable[[], None] = lambda: None) -> None:
        """Initializes the backend with a memory budget.

        All keys stay in memory while they need at most `overlay_bytes_max`. Beyond that, the most recent keys may use
        half of that amount, and the version cache 1.5 times that amount. `wake` is called when disk work is pending."""
        self._heads = Heads(stored, near_bytes_max * 3 // 2)
        super().__init__(self._heads)
        self.backlog = Backlog(self._heads, wake)
        self.sweeper = Sweeper(self._heads, wake)
        self._near_bytes_max = near_bytes_max
        self._recall: Recall | None = None
        self._left: Overlay | None = None
        """The overlay that `overlay` replaced. Its memory is freed incrementally."""
        self._fences = Fences()
        """Counts the keys while `overlay` does not hold all of them."""
        self._uncommitted_bytes = self._compacted = 0
        self._refill: Refill | None = None
        self.is_refilled = False
        """Whether `finish_reload` may be called."""
        self.is_saved = True
        """False while no snapshot refers to this store, in which case a restart would have to load all of its keys into
        a new store."""

    @property
    def name(self) -> str:
        """Returns the name of the on-disk ordered store."""
        return self._heads.stored.name

    @property
    def written(self) -> int:
        return self.backlog.written

    @property
    def is_whole(self) -> bool:
        """Returns whether all keys are in memory."""
        return self._below is NOTHING

    @property
    def size_bytes(self) -> int:
        return self.backlog.added_bytes - self.sweeper.freed_bytes

    @property
    def history_size(self) -> int:
        return len(self.near.history) if self.is_whole else max(0, self.near.changed - max(0, self._compacted))

    # --- reading

    def read(self, pairs: Sequence[tuple[bytes, Version | None]]) -> list[Version | None]:
        return self._heads.read(pairs)

    def whole(self, pairs: Iterable[Pair]) -> Iterator[Pair]:
        return self._heads.whole(pairs)

    def walks(self, revision: int) -> Walks | None:
        return self._heads.stored.walks if revision <= self.backlog.written else None

    def in_order(self, found: Located, chosen: NDArray[np.bool_] | None) -> InOrder:
        places = Places(found, order_of(found, chosen))
        walks = self.walks(places.ends[1])
        return InOrder(
            places,
            lambda: places.pick(self.backlog.versions(*places.ends)),
            None if walks is None else partial(walks.written, places.mains, places.subs),
        )

    def changes(self, revision: int, changes_max: int, lock: Lock) -> tuple[list[tuple[int, list[Change]]], bool]:
        with lock:
            known_from = self._known_from
            if revision > known_from:
                return self.near.changes(revision, changes_max)
        found, is_all = self._heads.changes(revision, known_from, changes_max)
        left = changes_max - sum([len(changes) for _, changes in found])
        with lock:
            if not is_all or self._known_from > known_from or (left <= 0 and self.near.changed > known_from):
                return found, True
            recent, goes_on = self.near.changes(known_from + 1, left)
        return found + recent, goes_on

    # --- writing

    def extend(self, changes: list[Change]) -> None:
        self.near.extend(changes)
        self._heads.note(changes)
        self._counted.note(changes)
        content_bytes = sum([2 * len(key) + len(version[4] or b"") for key, version, _ in changes])
        self._uncommitted_bytes += content_bytes + BYTES_BESIDE * len(changes)

    def commit(self, revision: int, changes: list[Change]) -> None:
        size, self._uncommitted_bytes = self._uncommitted_bytes, 0
        self.backlog.add(revision, changes, size)

    def rollback(self, changes: Sequence[Change]) -> None:
        self.near.rollback(changes)
        self._heads.doubt([change.key for change in changes])
        self._counted.note(changes, -1)
        self._uncommitted_bytes = 0

    # --- compaction and in-memory maintenance

    def compact(self, before: int, revision: int) -> None:
        self._compacted = revision
        self.near.compact(before, revision)

    def allow(self, compacted: int) -> None:
        self.sweeper.allow(compacted)

    def step(self, changes_max: int, *, pinned: bool) -> bool:
        if self._left is not None and not self._left.shrink(changes_max):
            self._left = None
        near, most = self.near, self._near_bytes_max
        if self.is_whole:
            # Switching to the disk is slow while many changes are unflushed, for example after a large deletion.
            if near.size_bytes <= most or (near.size_bytes <= 2 * most and self.is_write_due):
                return near.step(changes_max, pinned=pinned)
            self._left, self._fences, self._known_from = near, Fences(near.index.counts()), near.changed
            self._leave_to_disk(near.changed)
            for revision, changes, _ in self.backlog.waiting():
                self._known_from = min(self._known_from, revision - 1)
                self.near.extend(changes)
        elif near.size_bytes > most // 2:
            self._known_from = max(self._known_from, near.forget(self.backlog.written, changes_max))
        if (block := self._fences.large()) is not None:
            self._fences.split(block, all_heads(self, block, self.near.changed)[0])
        self._fences.tidy()
        return False

    def _leave_to_disk(self, changed: int) -> None:
        """Replaces the full in-memory overlay with one that holds only recent changes."""
        self.near = Overlay(RecentIndex())
        self.near.changed = changed
        self._below, self._counted = self._heads, self._fences

    # --- disk I/O

    @property
    def is_write_due(self) -> bool:
        """Returns whether enough changes are queued to justify a flush. A small batch costs almost as much as a large
        one."""
        return self.backlog.size_bytes >= bounds.KV_TOGETHER_BYTES // 4 or self._refill is not None

    def sweep_some(self) -> bool:
        """Runs one step of the on-disk compaction. Returns whether there was any work."""
        return self._refill is None and self.sweeper.sweep_some()

    def reclaim(self) -> Iterator[None]:
        """Incrementally frees the disk space of compacted versions. Run it in a dedicated thread, because it may take
        minutes."""
        return self.sweeper.reclaim(self._fences.counts().names)

    def settle(self, revision: int) -> None:
        """Blocks until all changes up to `revision` are written and synced to disk."""
        self.backlog.write_until(revision)
        self.sweeper.settle(revision)

    # --- reloading all keys into memory

    def refill_some(self) -> bool:
        """Loads a batch of keys from disk back into memory if all keys fit there. Returns whether there was any
        work."""
        if self._refill is None:
            if self.is_whole or self._left is not None or _REFILL_SHARE * self.size_bytes > self._near_bytes_max:
                return False
            self._refill = Refill(self._heads, self.sweeper.swept)
        self.is_refilled = not self._refill.step(self.backlog.written)
        if self._refill.near.size_bytes > self._near_bytes_max:  # the data grew during the reload
            self._left, self._refill, self.is_refilled = self._refill.near, None, False
        return True

    def take_refilled(self) -> None:
        """Switches to the reloaded overlay that holds all keys, unless changes were flushed since the last
        `reload_step`. Must be called between log entries, with the state machine lock held."""
        self.is_refilled = False
        if self._uncommitted_bytes:  # a deferred deletion is in progress
            return
        if self._refill is not None and self._refill.finish(self.backlog.waiting(), self.backlog.written):
            near, self._refill, self._recall = self._refill.near, None, None
            near.changed = self.near.changed
            if self._compacted > 0:
                near.compact(0, self._compacted)
            if len(near.index) != len(self._fences):
                found = f"it contains {len(near.index)} keys, expected {len(self._fences)}"
                raise self._heads.stored.damaged(found)
            self._left, self.near, self._known_from = self.near, near, near.swept - 1
            self._below, self._counted = NOTHING, near.index

    def recall_some(self) -> Recalled | None:
        """Reads the latest versions of the next batch of keys to warm the version cache after a restart. Returns None
        if there is nothing to read. Pass the result to `apply_warmup_batch`."""
        if self._recall is None or self._refill is not None:
            return None
        return self._recall.read(self.backlog.written)

    def recalled(self, found: Recalled) -> None:
        """Adds a batch from `read_warmup_batch` to the version cache. Must be called between log entries, with the
        state machine lock held."""
        if self._recall is not None:
            self._recall.take(found, self._known_from, self.near.index.versions)
            if self._recall.is_done:
                self._recall = None

    # --- snapshots

    def load(self, key: bytes, versions: list[Version], compacted: int) -> None:
        changes = [Change(key, version, version_at(versions, version.main - 1)) for version in versions]
        self._heads.note(changes[-1:])
        self.backlog.load(changes, sum([size_on_disk(key, len(version.value or b"")) for version in versions]))
        if versions[-1].value is not None:
            self._fences.add_last(key)
        if self.is_whole:
            self.near.load(key, versions, compacted)
            if self.near.size_bytes > self._near_bytes_max:
                self._left = self.near
                self._leave_to_disk(0)

    def loaded(self, revision: int, compacted: int) -> None:
        self.backlog.loaded()
        self.is_saved = self.size_bytes < _SOON_LOADED_BYTES
        self._begin(revision, compacted, self.size_bytes)

    def _begin(self, revision: int, compacted: int, size_bytes: int) -> None:
        self.backlog.begin(revision, size_bytes)
        self.sweeper.begin(compacted)
        self._known_from, self._compacted = revision, compacted
        if self.is_whole:
            self._known_from = compacted - 1
            self.near.loaded(revision, compacted)
        self.near.changed = revision

    def recoverable(self) -> Recoverable | None:
        return Recoverable(self.name, self.backlog.added_bytes, self._counted.counts())

    def recover(self, found: Recoverable, revision: int, compacted: int) -> None:
        """Restores the backend from the existing on-disk store as of `revision`. Raises ValueError if the store does
        not match the snapshot."""
        if (end := self._heads.end()) < revision:
            raise ValueError(f"the key store keys/{found.name} ends at revision {end}, but the snapshot requires revision {revision}")
        if self._heads.swept() > max(0, compacted):
            raise ValueError(f"key versions required by the snapshot have been compacted in keys/{found.name}")
        self._heads.begin(is_empty=False)
        self._recall = Recall(self._heads)
        self._fences = Fences(found.counts)
        if found.size_bytes > self._heads.freed_bytes():
            self._leave_to_disk(revision)
        self._begin(revision, compacted, found.size_bytes)
