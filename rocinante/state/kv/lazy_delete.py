"""Deferred deletion: large deletions are acknowledged immediately and then applied in small steps.

Deleting 100,000 keys takes several hundred milliseconds, which would block all other writes. Instead, `mvcc.py` stacks
a `DeferredDeletion` on top of its backend, which hides the deleted keys right away. The deletions, followed by the
changes made since, are then applied to the backend step by step. The backend ends up in the same state as after an
immediate deletion, and is used directly again.

A transaction may delete several ranges and also write other keys. All of this forms one revision, whose changes are
applied to the backend in transaction order.

Only reads of the current state go through this layer. Snapshots and history reads complete the deletion first."""

from __future__ import annotations

import gc
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple, Protocol

from rocinante.state import bounds
from rocinante.state.kv.backend import Keys
from rocinante.state.kv.index import RecentIndex
from rocinante.state.kv.overlay import Overlay
from rocinante.state.kv.versions import (
    FROM_KEY,
    NO_LOCK,
    Change,
    Lock,
    Pair,
    Span,
    Version,
    all_heads,
    births,
    deletions,
    laid_over,
    version_at,
)

_FROZEN_KEYS: Final = 8192
"""`gc.freeze` is called after this many deletions. The tombstones are long-lived, and rescanning them would pause the
process for 50 ms."""


class Hidden(Protocol):
    """A set of keys that are logically deleted but still exist in the backend."""
    def has(self, key: bytes) -> bool: ...

    def around(self, span: Span) -> list[Span]:
        """Returns the parts of `span` that may contain keys outside this deletion."""

    def within(self, span: Span) -> int:
        """Returns the number of hidden keys inside the ranges that `visible_spans` returns for `span`."""

    def first(self, keys: Keys, revision: int, keys_max: int, lock: Lock) -> tuple[list[Pair], Hidden | None]:
        """Returns the first hidden keys with their versions at `revision`, and the remainder of the deletion. Values
        may be `UNREAD`."""


class HiddenRange(NamedTuple):
    """`PendingDeletion` of a contiguous key range."""

    span: Span

    def has(self, key: bytes) -> bool:
        return self.span.has(key)

    def around(self, span: Span) -> list[Span]:
        first, stop, _ = self.span
        parts = []
        if span.start < first:
            end = first if span.end == FROM_KEY else min(first, span.end)
            parts.append(Span(span.start, end, span.includes_start))
        if stop != FROM_KEY and (span.end == FROM_KEY or span.end > stop):
            parts.append(span if span.start >= stop else Span(stop, span.end))
        return parts

    def within(self, span: Span) -> int:  # noqa: ARG002  (the visible spans contain no hidden keys)
        return 0

    def first(self, keys: Keys, revision: int, keys_max: int, lock: Lock) -> tuple[list[Pair], Hidden | None]:
        pairs, rest = keys.piece(self.span, revision, lock, heads=True, keys_max=keys_max)
        return pairs, None if rest is None else HiddenRange(Span(rest.start + b"\0", rest.end))


class HiddenKeys(NamedTuple):
    """`PendingDeletion` of a non-contiguous set of keys, such as the keys attached to a lease."""

    names: list[bytes]
    """All keys to delete, in order."""
    done: int = 0
    """Number of leading keys that have already been deleted from the backend."""

    def has(self, key: bytes) -> bool:
        at = self._place(key)
        return at < len(self.names) and self.names[at] == key

    def _place(self, key: bytes) -> int:
        return bisect_left(self.names, key, self.done)

    def around(self, span: Span) -> list[Span]:
        return [span]

    def within(self, span: Span) -> int:
        stop = len(self.names) if span.end == FROM_KEY else self._place(span.end)
        return max(0, stop - self._place(span.start))

    def first(
        self,
        keys: Keys,
        revision: int,  # noqa: ARG002  (the keys are unchanged since that revision)
        keys_max: int,
        lock: Lock,
    ) -> tuple[list[Pair], Hidden | None]:
        stop = self.done + keys_max
        some = self.names[self.done : stop]
        with lock:
            found = keys.newest_all(some, heads=True)
        pairs = [(key, version) for key, version in zip(some, found, strict=True) if version is not None]
        return pairs, HiddenKeys(self.names, stop) if stop < len(self.names) else None


class Next(NamedTuple):
    """One prepared step of a deferred deletion, not yet applied."""

    hidden: Hidden
    """The pending deletion as it was when this step was prepared."""
    changes: list[Change]
    rest: Hidden | None


Part = Hidden | list[Change]
"""One part of a revision: either keys to delete or a list of other changes."""


class DeferredDeletion:
    """Layer over a key backend that hides the keys of a large deletion until they are removed. Implements the subset of
    `KeyBackend` needed for the current state."""

    def __init__(self, below: Keys | DeferredDeletion, revision: int) -> None:
        """Initializes the layer. `base` must not contain any change of `revision` yet."""
        self.below = below
        self.changes_count = 0
        """Total number of changes in the revision."""
        self.changes: list[Change] = []
        """The changes of the revision that have been applied to `base` so far."""
        self.is_done = False
        """Whether `base` has all changes. If so, it must replace this layer before the next log entry is applied."""
        self.revision = revision
        self._parts: tuple[Part, ...] = ()
        """The parts of the revision that have not been applied to `base` yet, in order."""
        self._hidden: tuple[Hidden, ...] = ()
        """The deleted keys that still exist in `base`."""
        self._hidden_count = 0
        self._since = Overlay(RecentIndex())
        """Changes of later revisions, plus the changes of this revision that are not in `_hidden`."""
        self._since.changed = revision
        self._reached = revision
        """Later changes up to this revision have been applied to `base`."""
        self._born = 0
        """Net number of keys created by the changes that have not been applied to `base` yet."""
        self._compaction: tuple[int, int] | None = None

    @property
    def ranges(self) -> int:
        """Returns the number of hidden ranges that reads must skip."""
        return len(self._hidden)

    @property
    def size_bytes(self) -> int:
        return self.below.size_bytes + self.waiting_bytes

    @property
    def waiting_bytes(self) -> int:
        """Returns the size of the changes buffered on top of the deletion."""
        return self._since.size_bytes

    @property
    def history_size(self) -> int:
        return self.below.history_size + len(self._since.history)

    def __len__(self) -> int:
        """Returns the number of live keys, clamped to zero.

        A caller without the lock may see a step that has updated only one of the counters. While all keys are being
        deleted, the sum could then be negative."""
        return max(0, len(self.below) - self._hidden_count + self._born)

    # --- reading

    def newest_all(self, keys: Sequence[bytes], *, heads: bool = False) -> list[Version | None]:
        changed = self._since.index.versions
        others = [key for key in keys if key not in changed and not self._hides(key)]
        found = dict(zip(others, self.below.newest_all(others, heads=heads), strict=True))
        return [self._since.index.newest(key) if key in changed else found.get(key) for key in keys]

    def read(self, pairs: Sequence[tuple[bytes, Version | None]]) -> list[Version | None]:
        return self.below.read(pairs)

    def whole(self, pairs: Iterable[Pair]) -> Iterator[Pair]:
        return self.below.whole(pairs)

    def at(self, key: bytes, revision: int, lock: Lock, *, heads: bool = False) -> Version | None:
        if revision >= self.revision:
            with lock:
                versions = self._since.index.versions.get(key)
                if versions is not None and versions[0].main <= revision:
                    return version_at(versions, revision)
                if self._hides(key):
                    return None
        return self.below.at(key, revision, lock, heads=heads)

    def piece(
        self, span: Span, revision: int, lock: Lock, *, heads: bool = False, keys_max: int = 0
    ) -> tuple[list[Pair], Span | None]:
        if revision < self.revision:
            return self.below.piece(span, revision, lock, heads=heads, keys_max=keys_max)
        with lock:
            recent, last = self._since.first(span, revision, keys_max or bounds.KV_PIECE_KEYS)
            hidden, parts = self._hidden, self._visible(span)
        older: list[Pair] = []
        for part in parts:
            found, rest = self.below.piece(part, revision, lock, heads=heads, keys_max=keys_max)
            older += found
            if rest is not None:
                last = rest.start if last is None else min(last, rest.start)
                break
        for each in hidden:
            if each.within(span):
                older = [pair for pair in older if not each.has(pair[0])]
        return laid_over(older, recent, last), None if last is None else Span(last, span.end, includes_start=False)

    def count(self, span: Span, revision: int, lock: Lock) -> int | None:
        if revision < self.revision:
            return self.below.count(span, revision, lock)
        with lock:
            missing, later = self._since.born_since(span, self._reached), self._since.born_since(span, revision)
            counts = [self.below.count(part, self._since.changed, NO_LOCK) for part in self._visible(span)]
            hidden = self._within(span)
            due = births(change for change in self.due if span.has(change.key))
        if missing is None or later is None:
            return None
        known = [count for count in counts if count is not None]
        return sum(known) - hidden + due + missing - later if len(known) == len(counts) else None

    def count_at_most(self, span: Span) -> int:
        most = sum([self.below.count_at_most(part) for part in self._visible(span)])
        return most - self._within(span) + len(self._since.index)

    def before(self, key: bytes) -> Version | None:
        """Returns the version of `key` that this revision deleted, or None if the key is not hidden. Its value may be
        `UNREAD`."""
        return self.below.newest_all([key], heads=True)[0] if self._hides(key) else None

    def deleted_in(self, span: Span) -> int:
        """Returns the number of keys in a range whose deletion this revision defers. Must be called before the first
        step."""
        if not self.has_deleted(span):
            return 0
        left = sum([self._count_below(part) for part in self._visible(span)]) - self._within(span)
        return self._count_below(span) - left

    def _count_below(self, span: Span) -> int:
        count = self.below.count(span, self.revision - 1, NO_LOCK)
        return len(all_heads(self.below, span, self.revision - 1)[0]) if count is None else count

    def has_deleted(self, span: Span) -> bool:
        """Returns whether the deferred deletion may include keys in `span`."""
        return self._visible(span) != [span] or self._within(span) > 0

    @property
    def due(self) -> list[Change]:
        """Returns the changes of this revision that have not been applied to `base` yet, excluding the deferred
        deletions."""
        return [change for part in self._parts if isinstance(part, list) for change in part]

    def _hides(self, key: bytes) -> bool:
        return any(hidden.has(key) for hidden in self._hidden)

    def _visible(self, span: Span) -> list[Span]:
        """Returns the parts of `span` that may contain visible keys."""
        parts = [span]
        for hidden in self._hidden:
            parts = [part for whole in parts for part in hidden.around(whole)]
        return parts

    def _within(self, span: Span) -> int:
        """Returns the number of hidden keys inside the ranges that `_visible_spans` returns for `span`."""
        return sum([hidden.within(span) for hidden in self._hidden])

    # --- writing

    def hide(self, span: Span, count: int) -> None:
        """Marks the `count` keys in a range as deleted. This revision must not have changed any of them yet."""
        self._hide([HiddenRange(part) for part in self._visible(span)], count)

    def hide_keys(self, keys: list[bytes]) -> None:
        """Marks `keys` as deleted. They must exist and be sorted."""
        self._hide([HiddenKeys(keys)], len(keys))

    def _hide(self, hidden: Sequence[Hidden], count: int) -> None:
        self._set_parts((*self._parts, *hidden))
        self._hidden_count += count
        self.changes_count += count

    def _set_parts(self, parts: tuple[Part, ...]) -> None:
        self._parts = parts
        self._hidden = tuple([part for part in parts if not isinstance(part, list)])

    def extend(self, changes: list[Change]) -> None:
        """Buffers changes. Those of this revision are applied to `base` in order with its deletions, and those of later
        revisions afterward."""
        self._since.extend(changes)
        if changes[0].version.main == self.revision:
            self._parts += (changes,)
            self._born += births(changes)
            self.changes_count += len(changes)

    def commit(self, revision: int, changes: list[Change]) -> None:  # noqa: ARG002  (each change carries its revision)
        self._born += births(changes)

    def rollback(self, changes: Sequence[Change]) -> None:
        """Undoes changes of a later revision. To undo the deletion's own revision, the caller discards this layer and
        uses `base`."""
        self._since.rollback(changes)

    def compact(self, before: int, revision: int) -> None:
        """Postpones a compaction until the deletion completes, because `base` still needs the deleted keys."""
        self._compaction = (before if self._compaction is None else self._compaction[0], revision)

    # --- applying the deletion (`base` must not be a deferred deletion itself)

    def look(self, changes_max: int, lock: Lock) -> Next | None:
        """Reads the next batch of keys to delete, or returns None if other changes come next.

        May be called from any thread while log entries are applied: `apply_step` detects a stale result."""
        parts = self._parts
        if not parts or isinstance(parts[0], list):
            return None
        hidden = parts[0]
        assert not isinstance(self.below, DeferredDeletion)
        pairs, rest = hidden.first(self.below, self.revision - 1, changes_max, lock)
        keys = [key for key, _ in pairs]
        return Next(hidden, deletions(keys, [version for _, version in pairs], self.revision, len(self.changes)), rest)

    def carry_out(self, found: Next | None, changes_max: int) -> list[Change]:
        """Applies one step between log entries and returns the deletions that it made. Does nothing if another thread
        has already applied the step."""
        below, parts = self.below, self._parts
        assert not isinstance(below, DeferredDeletion)
        if not parts:
            self._pass_on(below, changes_max)
            return []
        part = parts[0]
        if isinstance(part, list):
            some = part[:changes_max]
            below.extend(some)
            self._born -= births(some)
            self._made(below, some, part[changes_max:])
            return []
        if found is None or found.hidden is not part:
            return []
        _, changes, rest = found
        if changes:
            below.extend(changes)
        self._hidden_count -= len(changes)
        self._made(below, changes, rest)
        if len(self.changes) % _FROZEN_KEYS < len(changes):
            gc.freeze()
        return changes

    def _made(self, below: Keys, changes: list[Change], rest: Part | None) -> None:
        """Records that `changes` from the first pending part were applied, and that `rest` of it is still pending."""
        self.changes += changes
        others = self._parts[1:]
        self._set_parts((rest, *others) if rest else others)
        if not self._parts:
            below.commit(self.revision, self.changes)

    def _pass_on(self, below: Keys, changes_max: int) -> None:
        """Applies a batch of the buffered later revisions to the base backend."""
        found, goes_on = self._since.changes(self._reached + 1, changes_max)
        for revision, changes in found:
            below.extend(changes)
            below.commit(revision, changes)
            self._born -= births(changes)
            self._reached = revision
        if not goes_on:
            if self._compaction is not None:
                below.compact(*self._compaction)
            self.is_done = True
