"""Deferred deletion: large deletions are acknowledged immediately and then applied in small steps.

Deleting 100,000 keys takes several hundred milliseconds, which would block all other writes. Instead, `mvcc.py` stacks
a `DeferredDeletion` on top of its backend, which hides the deleted keys right away. The deletions, followed by the
changes made since, are then applied to the backend step by step. The backend ends up in the same state as after an
immediate deletion, and is used directly again.

A transaction may delete several ranges and also write other keys. All of this forms one revision, whose changes are
applied to the backend in transaction order.

Only reads of the current state go through this layer. Snapshots and history reads complete the deletion first."""

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple, Protocol

from rocinante.state import constants
from rocinante.state.kv.backend import KeyBackend
from rocinante.state.kv.index import RecentKeyIndex
from rocinante.state.kv.overlay import KeyOverlay
from rocinante.state.kv.versions import (
    FROM_KEY,
    NO_LOCK,
    KeySpan,
    StateLock,
    Version,
    VersionChange,
    VersionPair,
    build_deletions,
    count_net_created,
    merge_storage_layers,
    read_all_versions,
    version_at,
)


class PendingDeletion(Protocol):
    """A set of keys that are logically deleted but still exist in the backend."""

    def contains(self, key: bytes) -> bool: ...

    def visible_spans(self, span: KeySpan) -> list[KeySpan]:
        """Returns the parts of `span` that may contain keys outside this deletion."""

    def count_hidden(self, span: KeySpan) -> int:
        """Returns the number of logically deleted keys inside the ranges that `visible_spans` returns for `span`."""

    def read_chunk(
        self, backend: KeyBackend, revision: int, keys_max: int, lock: StateLock
    ) -> tuple[list[VersionPair], PendingDeletion | None]:
        """Returns the first logically deleted keys with their versions at `revision`, and the remainder of the
        deletion. Values may be `UNREAD`."""


class PendingRangeDeletion(NamedTuple):
    """`PendingDeletion` of a contiguous key range."""

    span: KeySpan

    def contains(self, key: bytes) -> bool:
        return self.span.contains(key)

    def visible_spans(self, span: KeySpan) -> list[KeySpan]:
        start, stop, _ = self.span
        parts = []
        if span.start < start:
            end = start if span.end == FROM_KEY else min(start, span.end)
            parts.append(KeySpan(span.start, end, span.includes_start))
        if stop != FROM_KEY and (span.end == FROM_KEY or span.end > stop):
            parts.append(span if span.start >= stop else KeySpan(stop, span.end))
        return parts

    def count_hidden(self, span: KeySpan) -> int:  # noqa: ARG002  (the visible spans contain no hidden keys)
        return 0

    def read_chunk(
        self, backend: KeyBackend, revision: int, keys_max: int, lock: StateLock
    ) -> tuple[list[VersionPair], PendingDeletion | None]:
        pairs, rest = backend.get_chunk(self.span, revision, lock, skip_values=True, keys_max=keys_max)
        return pairs, None if rest is None else PendingRangeDeletion(KeySpan(rest.start + b"\0", rest.end))


class PendingKeyDeletion(NamedTuple):
    """`PendingDeletion` of a non-contiguous set of keys, such as the keys attached to a lease."""

    sorted_keys: list[bytes]
    """All keys to delete, in order."""
    offset: int = 0
    """Number of leading keys that have already been deleted from the backend."""

    def contains(self, key: bytes) -> bool:
        index = self._bisect_key(key)
        return index < len(self.sorted_keys) and self.sorted_keys[index] == key

    def _bisect_key(self, key: bytes) -> int:
        return bisect_left(self.sorted_keys, key, self.offset)

    def visible_spans(self, span: KeySpan) -> list[KeySpan]:
        return [span]

    def count_hidden(self, span: KeySpan) -> int:
        stop = len(self.sorted_keys) if span.end == FROM_KEY else self._bisect_key(span.end)
        return max(0, stop - self._bisect_key(span.start))

    def read_chunk(
        self,
        backend: KeyBackend,
        revision: int,  # noqa: ARG002  (the keys are unchanged since that revision)
        keys_max: int,
        lock: StateLock,
    ) -> tuple[list[VersionPair], PendingDeletion | None]:
        stop = self.offset + keys_max
        batch = self.sorted_keys[self.offset : stop]
        with lock:
            versions = backend.get_latest_many(batch, skip_values=True)
        pairs = [(key, version) for key, version in zip(batch, versions, strict=True) if version is not None]
        return pairs, PendingKeyDeletion(self.sorted_keys, stop) if stop < len(self.sorted_keys) else None


class DeletionStep(NamedTuple):
    """One prepared step of a deferred deletion, not yet applied."""

    hidden: PendingDeletion
    """The pending deletion as it was when this step was prepared."""
    changes: list[VersionChange]
    rest: PendingDeletion | None


RevisionPart = PendingDeletion | list[VersionChange]
"""One part of a revision: either keys to delete or a list of other changes."""


class DeferredDeletion:
    """Layer over a key backend that hides the keys of a large deletion until they are removed. Implements the subset of
    `KeyBackend` needed for the current state."""

    def __init__(self, base: KeyBackend | DeferredDeletion, revision: int) -> None:
        """Initializes the deferred deletion. `base`, the underlying key backend, must not contain any change of
        `revision` yet."""
        self.base = base
        self.changes_count = 0
        """Total number of changes in the revision."""
        self.changes: list[VersionChange] = []
        """The changes of the revision that have been applied to `base` so far."""
        self.is_done = False
        """Whether `base` has all changes. If so, it must replace this layer before the next log entry is applied."""
        self.revision = revision
        self._parts: tuple[RevisionPart, ...] = ()
        """The parts of the revision that have not been applied to `base` yet, in order."""
        self._hidden: tuple[PendingDeletion, ...] = ()
        """The deleted keys that still exist in `base`."""
        self._hidden_count = 0
        self._overlay = KeyOverlay(RecentKeyIndex())
        """Changes of later revisions, plus the changes of this revision that are not in `_hidden`."""
        self._overlay.last_revision = revision
        self._applied_revision = revision
        """Later changes up to this revision have been applied to `base`."""
        self._net_created = 0
        """Net number of keys created by the changes that have not been applied to `base` yet."""
        self._compaction: tuple[int, int] | None = None

    @property
    def hidden_range_count(self) -> int:
        """Returns the number of logically deleted key ranges that reads must skip."""
        return len(self._hidden)

    @property
    def size_bytes(self) -> int:
        return self.base.size_bytes + self.pending_bytes

    @property
    def pending_bytes(self) -> int:
        """Returns the size of the changes buffered on top of the deletion."""
        return self._overlay.size_bytes

    @property
    def history_size(self) -> int:
        return self.base.history_size + len(self._overlay.history)

    def __len__(self) -> int:
        """Returns the number of live keys, clamped to zero.

        A caller without the lock may see a step that has updated only one of the counters. While all keys are being
        deleted, the sum could then be negative."""
        return max(0, len(self.base) - self._hidden_count + self._net_created)

    # --- reading

    def get_latest_many(self, keys: Sequence[bytes], *, skip_values: bool = False) -> list[Version | None]:
        changed = self._overlay.index.versions
        base_keys = [key for key in keys if key not in changed and not self._is_hidden(key)]
        base_versions = dict(zip(base_keys, self.base.get_latest_many(base_keys, skip_values=skip_values), strict=True))
        return [self._overlay.index.get_latest(key) if key in changed else base_versions.get(key) for key in keys]

    def load_values(self, pairs: Sequence[tuple[bytes, Version | None]]) -> list[Version | None]:
        return self.base.load_values(pairs)

    def iter_with_values(self, pairs: Iterable[VersionPair]) -> Iterator[VersionPair]:
        return self.base.iter_with_values(pairs)

    def get_at(self, key: bytes, revision: int, lock: StateLock, *, skip_values: bool = False) -> Version | None:
        if revision >= self.revision:
            with lock:
                versions = self._overlay.index.versions.get(key)
                if versions is not None and versions[0].main <= revision:
                    return version_at(versions, revision)
                if self._is_hidden(key):
                    return None
        return self.base.get_at(key, revision, lock, skip_values=skip_values)

    def get_chunk(
        self, span: KeySpan, revision: int, lock: StateLock, *, skip_values: bool = False, keys_max: int = 0
    ) -> tuple[list[VersionPair], KeySpan | None]:
        if revision < self.revision:
            return self.base.get_chunk(span, revision, lock, skip_values=skip_values, keys_max=keys_max)
        with lock:
            recent, last_key = self._overlay.read_chunk(span, revision, keys_max or constants.KV_CHUNK_KEYS)
            hidden, parts = self._hidden, self._visible_spans(span)
        older: list[VersionPair] = []
        for part in parts:
            pairs, rest = self.base.get_chunk(part, revision, lock, skip_values=skip_values, keys_max=keys_max)
            older += pairs
            if rest is not None:
                last_key = rest.start if last_key is None else min(last_key, rest.start)
                break
        for deletion in hidden:
            if deletion.count_hidden(span):
                older = [pair for pair in older if not deletion.contains(pair[0])]
        return merge_storage_layers(older, recent, last_key), None if last_key is None else KeySpan(
            last_key, span.end, includes_start=False
        )

    def count(self, span: KeySpan, revision: int, lock: StateLock) -> int | None:
        if revision < self.revision:
            return self.base.count(span, revision, lock)
        with lock:
            unapplied_created = self._overlay.count_net_created_since(span, self._applied_revision)
            later_created = self._overlay.count_net_created_since(span, revision)
            counts = [self.base.count(part, self._overlay.last_revision, NO_LOCK) for part in self._visible_spans(span)]
            hidden = self._count_hidden(span)
            pending_created = count_net_created(change for change in self.pending_changes if span.contains(change.key))
        if unapplied_created is None or later_created is None:
            return None
        known_counts = [count for count in counts if count is not None]
        return (
            sum(known_counts) - hidden + pending_created + unapplied_created - later_created
            if len(known_counts) == len(counts)
            else None
        )

    def count_upper_bound(self, span: KeySpan) -> int:
        upper_bound = sum([self.base.count_upper_bound(part) for part in self._visible_spans(span)])
        return upper_bound - self._count_hidden(span) + len(self._overlay.index)

    def get_deleted_version(self, key: bytes) -> Version | None:
        """Returns the version of `key` that this revision deleted, or None if the key is not awaiting removal. Its
        value may be `UNREAD`."""
        return self.base.get_latest_many([key], skip_values=True)[0] if self._is_hidden(key) else None

    def count_deleted(self, span: KeySpan) -> int:
        """Returns the number of keys in a range whose deletion this revision defers. Must be called before the first
        step."""
        if not self.may_have_deleted(span):
            return 0
        remaining = sum([self._count_in_backend(part) for part in self._visible_spans(span)]) - self._count_hidden(span)
        return self._count_in_backend(span) - remaining

    def _count_in_backend(self, span: KeySpan) -> int:
        count = self.base.count(span, self.revision - 1, NO_LOCK)
        return len(read_all_versions(self.base, span, self.revision - 1)[0]) if count is None else count

    def may_have_deleted(self, span: KeySpan) -> bool:
        """Returns whether the deferred deletion may include keys in `span`."""
        return self._visible_spans(span) != [span] or self._count_hidden(span) > 0

    @property
    def pending_changes(self) -> list[VersionChange]:
        """Returns the changes of this revision that have not been applied to the underlying backend yet, excluding the
        deferred deletions."""
        return [change for part in self._parts if isinstance(part, list) for change in part]

    def _is_hidden(self, key: bytes) -> bool:
        return any(hidden.contains(key) for hidden in self._hidden)

    def _visible_spans(self, span: KeySpan) -> list[KeySpan]:
        """Returns the parts of `span` that may contain visible keys."""
        parts = [span]
        for hidden in self._hidden:
            parts = [part for outer in parts for part in hidden.visible_spans(outer)]
        return parts

    def _count_hidden(self, span: KeySpan) -> int:
        """Returns the number of logically deleted keys inside the ranges that `_visible_spans` returns for `span`."""
        return sum([hidden.count_hidden(span) for hidden in self._hidden])

    # --- writing

    def hide_range(self, span: KeySpan, count: int) -> None:
        """Marks the `count` keys in a range as deleted. This revision must not have changed any of them yet."""
        self._add_hidden([PendingRangeDeletion(part) for part in self._visible_spans(span)], count)

    def hide_keys(self, keys: list[bytes]) -> None:
        """Marks `keys` as deleted. They must exist and be sorted."""
        self._add_hidden([PendingKeyDeletion(keys)], len(keys))

    def _add_hidden(self, hidden: Sequence[PendingDeletion], count: int) -> None:
        self._set_revision_parts((*self._parts, *hidden))
        self._hidden_count += count
        self.changes_count += count

    def _set_revision_parts(self, parts: tuple[RevisionPart, ...]) -> None:
        self._parts = parts
        self._hidden = tuple([part for part in parts if not isinstance(part, list)])

    def extend(self, changes: list[VersionChange]) -> None:
        """Buffers key changes. Those of the deletion's revision are applied to the underlying backend in order with its
        deletions, and those of later revisions afterward."""
        self._overlay.extend(changes)
        if changes[0].version.main == self.revision:
            self._parts += (changes,)
            self._net_created += count_net_created(changes)
            self.changes_count += len(changes)

    # (each change carries its revision).
    def commit(self, revision: int, changes: list[VersionChange]) -> None:  # noqa: ARG002
        self._net_created += count_net_created(changes)

    def rollback(self, changes: Sequence[VersionChange]) -> None:
        """Undoes changes of a later revision. To undo the deletion's own revision, the caller discards this layer and
        uses the underlying backend."""
        self._overlay.rollback(changes)

    def compact(self, previous_revision: int, revision: int) -> None:
        """Postpones a compaction until the deletion completes, because the underlying backend still needs the deleted
        keys."""
        self._compaction = (previous_revision if self._compaction is None else self._compaction[0], revision)

    # --- applying the deletion (`base` must not be a deferred deletion itself)

    def prepare_step(self, changes_max: int, lock: StateLock) -> DeletionStep | None:
        """Reads the next batch of keys to delete, or returns None if other changes come next.

        May be called from any thread while log entries are applied: `apply_step` detects a stale result."""
        parts = self._parts
        if not parts or isinstance(parts[0], list):
            return None
        hidden = parts[0]
        assert not isinstance(self.base, DeferredDeletion)
        pairs, rest = hidden.read_chunk(self.base, self.revision - 1, changes_max, lock)
        keys = [key for key, _ in pairs]
        return DeletionStep(
            hidden, build_deletions(keys, [version for _, version in pairs], self.revision, len(self.changes)), rest
        )

    def apply_step(self, step: DeletionStep | None, changes_max: int) -> list[VersionChange]:
        """Removes one batch of keys between log entries and returns the deletions that it made. Does nothing if another
        thread has already applied that batch."""
        base, parts = self.base, self._parts
        assert not isinstance(base, DeferredDeletion)
        if not parts:
            self._apply_later_changes(base, changes_max)
            return []
        part = parts[0]
        if isinstance(part, list):
            batch = part[:changes_max]
            base.extend(batch)
            self._net_created -= count_net_created(batch)
            self._record_applied(base, batch, part[changes_max:])
            return []
        if step is None or step.hidden is not part:
            return []
        _, changes, rest = step
        if changes:
            base.extend(changes)
        self._hidden_count -= len(changes)
        self._record_applied(base, changes, rest)
        return changes

    def _record_applied(self, base: KeyBackend, changes: list[VersionChange], rest: RevisionPart | None) -> None:
        """Records that `changes`, from the head of the queue of pending work, were applied, and that `rest` of that
        item is still pending."""
        self.changes += changes
        later_parts = self._parts[1:]
        self._set_revision_parts((rest, *later_parts) if rest else later_parts)
        if not self._parts:
            base.commit(self.revision, self.changes)

    def _apply_later_changes(self, base: KeyBackend, changes_max: int) -> None:
        """Applies a batch of the buffered later revisions to the underlying backend."""
        revisions, has_more = self._overlay.read_changes(self._applied_revision + 1, changes_max)
        for revision, changes in revisions:
            base.extend(changes)
            base.commit(revision, changes)
            self._net_created -= count_net_created(changes)
            self._applied_revision = revision
        if not has_more:
            if self._compaction is not None:
                base.compact(*self._compaction)
            self.is_done = True
