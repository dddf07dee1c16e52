"""The multi-version (MVCC) key-value store, equivalent to etcd's mvcc package. There is one writer at a time. Readers
either hold the state machine lock or use a view (`view.py`).

A store starts at revision 1. Every write that changes something (a put, a delete or a transaction) creates one new
revision `main`, whose changes are numbered by `sub`. Before `commit`, the changes are visible to reads at
`read_revision` and can be undone with `rollback`."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager
from functools import partial
from itertools import repeat
from operator import itemgetter
from typing import Any, Final, NamedTuple

from rocinante.state import bounds
from rocinante.state.events import KvChanges, KvRun, Made
from rocinante.state.kv import errors
from rocinante.state.kv.backend import Keys
from rocinante.state.kv.lazy_delete import DeferredDeletion
from rocinante.state.kv.versions import (
    NO_LOCK,
    UNREAD,
    VERSION_BYTES_BESIDE,
    Change,
    Lock,
    Span,
    Version,
    all_heads,
    deletions,
)

_TUPLE: Final[Any] = tuple.__new__
"""Constructs named tuples without running Python code for each one."""
_previous_of: Final = itemgetter(Change._fields.index("previous"))
_LITTLE: Final = 16
"""Minimum number of keys of a deferred deletion that are deleted per applied log entry."""
NEVER_COMPACTED: Final = -1
"""Compaction revision of a store that has never been compacted. As in etcd (compactMainRev), it allows one compaction
at revision 0."""


Put = tuple[bytes, bytes, int]
"""A key, its value and its lease ID (0 for no lease)."""


class Leased(NamedTuple):
    """A change to a key that was or is now attached to a lease. A lease ID of 0 means no lease."""

    key: bytes
    before: int
    now: int


class _Burial(NamedTuple):
    """A deletion of multiple keys that has been prepared but not yet applied."""

    changes: list[Change]
    size: int
    leased: list[Leased]


class KvStore:
    """MVCC key-value store with revisions, write transactions and compaction."""
    def __init__(self, keys: Keys | None = None) -> None:
        self.revision = 1
        self.compacted = NEVER_COMPACTED
        self.keys: Keys | DeferredDeletion = Keys() if keys is None else keys
        self.locks: tuple[Lock, Lock] = (NO_LOCK, NO_LOCK)
        """The state machine lock, and the lock that is held while a log entry is applied."""
        self.on_deferred: Callable[[], None] = lambda: None
        """Callback invoked when a deferred deletion needs to be driven by `run_deletion_step`."""
        self.pins: list[int] = []
        """The compaction revision pinned by each open view and frozen state. Later compactions are postponed while a
        pin exists."""
        self.on_leased: Callable[[list[Leased]], None] = lambda _leased: None
        """Callback invoked on commit with the changes to keys that were or are attached to a lease."""
        self.on_deleted: Callable[[int, list[Change], bool], None] = lambda _revision, _changes, _is_last: None
        """Callback invoked after each step of a deferred deletion. Receives the revision, the deletions of that step,
        and whether all keys are now deleted."""
        self.saved = 0
        """The compaction revision in the latest snapshot. Recovery after a restart begins there."""
        self.committed_bytes = 0
        """Approximate size of the events of the last commit."""
        self.committed: list[Change] = []
        """The changes of the last commit."""
        self._changes: list[Change] = []
        self._before: dict[bytes, Version | None] = {}
        """The previous version of each key that the current write changes."""
        self._deferred: DeferredDeletion | None = None
        """The deferred deletion of the current write, if any."""
        self._changed_bytes = 0
        self._leased: list[Leased] = []
        self._appended = 0
        """Number of changes since the last `compact_step`."""

    @property
    def read_revision(self) -> int:
        """Returns the revision at which reads see the current state. Inside a write that has made changes, this is the
        next revision."""
        return self.revision + 1 if self._changes or self._deferred is not None else self.revision

    @property
    def _sub(self) -> int:
        """Returns the sub-revision for the next change of the current write."""
        return len(self._changes) if self._deferred is None else self._deferred.changes_count

    @property
    def deferred(self) -> list[DeferredDeletion]:
        """Returns the unfinished deferred deletions, newest first."""
        found, keys = list[DeferredDeletion](), self.keys
        while isinstance(keys, DeferredDeletion):
            found.append(keys)
            keys = keys.below
        return found

    @property
    def stored(self) -> Keys:
        """Returns the backend underneath all deferred deletions. It is up to date only after `finish_deletions`."""
        keys = self.keys
        while isinstance(keys, DeferredDeletion):
            keys = keys.below
        return keys

    def has_stored(self, revision: int) -> bool:
        """Returns whether `base_backend` contains all changes up to `revision`."""
        return all(revision < deletion.revision for deletion in self.deferred)

    # --- write transaction: any number of puts and deletes, then commit or rollback

    def put(self, key: bytes, value: bytes, lease: int) -> None:
        self.put_all([(key, value, lease)])

    def put_all(self, puts: Sequence[Put]) -> None:
        """Adds puts of distinct keys to the current write."""
        main, sub = self.revision + 1, self._sub
        newest = self.keys.newest_all([key for key, _, _ in puts], heads=True)
        versions = [
            next_version(previous, main, sub + number, value, lease)
            for number, ((_, value, lease), previous) in enumerate(zip(puts, newest, strict=True))
        ]
        self._extend([key for key, _, _ in puts], versions, newest)

    def commit_each(self, changes: list[Change]) -> KvRun:
        """Commits each change as its own revision, starting at the next revision. There must be no other uncommitted
        changes."""
        self._count(changes, map(_previous_of, changes))
        self.keys.extend(changes)
        self.keys.commit(self.revision + 1, changes)
        self.revision += len(changes)
        self._commit(changes)
        return KvRun(partial(_revisions_of, changes, self.stored), len(changes))

    def delete(self, key: bytes, range_end: bytes, aside: AbstractContextManager[object] | None = None) -> int:
        """Deletes a key or range and returns the number of deleted keys.

        Deleting a large range is deferred, unless the current write has already put or deleted keys in it. For a
        smaller range, the context manager `unlocked` is entered while the tombstones are built, so that readers can
        proceed. It is passed only if the write changes nothing else."""
        if not range_end:
            return self.delete_each([key])
        span = Span(key, range_end)
        if self.keys.count_at_most(span) > bounds.KV_DELETE_AT_ONCE_KEYS and self._may_defer(span):
            count = self.keys.count(span, self.read_revision, NO_LOCK)
            if count is not None and count > bounds.KV_DELETE_AT_ONCE_KEYS:
                self._defer(count).hide(span, count)
                return count
        with aside or NO_LOCK:
            prepared = self._prepare(*all_heads(self.keys, span, self.read_revision))
        return self._bury(prepared)

    def delete_each(self, keys: Sequence[bytes]) -> int:
        """Deletes the given distinct keys and returns how many of them existed."""
        return self._bury(self._look_up(keys))

    def _look_up(self, keys: Sequence[bytes]) -> _Burial:
        """Prepares the deletion of those `keys` that exist."""
        found = zip(keys, self.keys.newest_all(keys, heads=True), strict=True)
        there = [(key, previous) for key, previous in found if previous is not None]
        return self._prepare([key for key, _ in there], [previous for _, previous in there])

    def _may_defer(self, span: Span) -> bool:
        """Returns whether the current write can defer the deletion of `span`."""
        if self._deferred is not None and self._deferred.ranges >= bounds.KV_DEFERRED_MAX:
            return False
        return not any(map(span.has, self._before))

    def _defer(self, count: int) -> DeferredDeletion:
        """Prepares the current write to defer the deletion of `count` keys, and returns its deferred deletion."""
        self._changed_bytes += count * (2 * VERSION_BYTES_BESIDE + self.keys.size_bytes // len(self.keys))
        if self._deferred is None:
            if self._changes:  # these changes also reach the backend in steps
                self.keys.rollback(self._changes)
            while len(self.deferred) >= bounds.KV_DEFERRED_MAX:
                self._delete_some(bounds.KV_DELETE_STEP_KEYS, NO_LOCK, NO_LOCK)
            self.keys = self._deferred = DeferredDeletion(self.keys, self.revision + 1)
            if self._changes:
                self.keys.extend(self._changes)
                self._changes = []
        return self._deferred

    def delete_keys(self, keys: list[bytes], aside: AbstractContextManager[object] = NO_LOCK) -> int:
        """Deletes `keys`, which must exist and be sorted. The current write must not change anything else."""
        if len(keys) > bounds.KV_DELETE_AT_ONCE_KEYS:
            self._defer(len(keys)).hide_keys(keys)
            return len(keys)
        with aside:
            prepared = self._look_up(keys)
        return self._bury(prepared)

    def _prepare(self, keys: list[bytes], newest: list[Version]) -> _Burial:
        known = map(self._before.setdefault, keys, newest)
        changes = deletions(keys, known, self.revision + 1, self._sub)
        size = 2 * (sum(map(len, keys)) + VERSION_BYTES_BESIDE * len(keys))
        size += sum([len(version.value or b"") for version in newest])
        leased = [Leased(key, version.lease, 0) for key, version in zip(keys, newest, strict=True) if version.lease]
        return _Burial(changes, size, leased)

    def _bury(self, made: _Burial) -> int:
        if made.changes:
            self.keys.extend(made.changes)
        self._changes += made.changes
        self._leased += made.leased
        self._appended += len(made.changes)
        self._changed_bytes += made.size
        return len(made.changes)

    def commit(self) -> KvChanges | None:
        """Commits the pending changes as a new revision. Returns its events, or None if there were no changes."""
        if not self._changes and self._deferred is None:
            return None
        self.revision += 1
        changed, self._changes, self._before = self._changes, [], {}
        if self._deferred is not None:
            deletion, self._deferred = self._deferred, None
            return self._commit_deferred(deletion)
        self.keys.commit(self.revision, changed)
        self._commit(changed)
        return KvChanges(self.revision, partial(events_of, changed, self.stored), len(changed))

    def _commit(self, changes: list[Change]) -> None:
        self.committed, self.committed_bytes, self._changed_bytes = changes, self._changed_bytes, 0
        if self._leased:
            leased, self._leased = self._leased, []
            self.on_leased(leased)

    def _commit_deferred(self, deletion: DeferredDeletion) -> KvChanges:
        changes, count = deletion.changes, deletion.changes_count
        self._commit(changes)
        make = partial(events_of, changes, self.stored)

        def complete() -> Made:
            while len(changes) < count and self.delete_some():
                pass
            return make()

        self.on_deferred()
        return KvChanges(self.revision, complete, count)

    @property
    def committed_deletion(self) -> DeferredDeletion | None:
        """Returns the deferred deletion of the last commit, if any. Its other changes are in `pending_changes`. Valid
        only until the next write."""
        keys = self.keys
        return keys if isinstance(keys, DeferredDeletion) and keys.changes is self.committed else None

    def committed_in(self, spans: Iterable[Span]) -> list[Change]:
        """Returns the changes of the last commit, including at least those in `spans`. Valid only until the next write.

        If the commit deferred the deletion of keys in these ranges, the entire deletion is completed first."""
        deletion = self.committed_deletion
        if deletion is not None:
            if not any(map(deletion.has_deleted, spans)):
                return deletion.due
            self.finish()
        return self.committed

    def rollback(self) -> None:
        """Undoes all changes since the last commit."""
        if self._deferred is not None:
            self.keys, self._deferred = self._deferred.below, None
        else:
            self.keys.rollback(self._changes)
        self._changes, self._leased, self._before = [], [], {}
        self._changed_bytes = 0

    def _extend(self, keys: Sequence[bytes], versions: list[Version], replaced: Sequence[Version | None]) -> None:
        # If a write changes a key twice, prev_kv of both events is the key's value at the previous revision.
        known = replaced
        if (deletion := self._deferred) is not None:
            known = [previous or deletion.before(key) for key, previous in zip(keys, replaced, strict=True)]
        before = map(self._before.setdefault, keys, known)
        changes: list[Change] = list(map(_TUPLE, repeat(Change), zip(keys, versions, before, strict=True)))
        self.keys.extend(changes)
        self._changes += changes
        self._count(changes, replaced)

    def _count(self, changes: list[Change], replaced: Iterable[Version | None]) -> None:
        """Accumulates the size of `changes` and records the leases that they affect."""
        size = VERSION_BYTES_BESIDE * len(changes)
        for (key, (_, _, _, _, value, lease), _), previous in zip(changes, replaced, strict=True):
            size += len(key) + len(value or b"")
            before = 0
            if previous is not None:
                size += VERSION_BYTES_BESIDE + len(key) + len(previous.value or b"")
                before = previous.lease
            if before or lease:
                self._leased.append(Leased(key, before, lease))
        self._changed_bytes += size
        self._appended += len(changes)

    # --- deferred deletions

    def delete_some(self) -> bool:
        """Applies one step of a deferred deletion and returns whether one was pending.

        May be called from any thread that holds no state machine lock. Does not affect the result of any read."""
        return self._delete_some(bounds.KV_DELETE_STEP_KEYS, *self.locks)

    def finish(self) -> None:
        """Completes all deferred deletions so that `base_backend` is up to date. Must be called between writes."""
        while self._delete_some(bounds.KV_DELETE_STEP_KEYS, NO_LOCK, NO_LOCK):
            pass

    def _delete_some(self, changes_max: int, lock: Lock, applying: Lock) -> bool:
        if not (deferred := self.deferred):
            return False
        deletion = deferred[-1]  # deletions complete oldest first
        found = deletion.look(changes_max, lock)
        with applying, lock:
            deferred = self.deferred
            if not deferred or deferred[-1] is not deletion:
                return True  # a log entry completed or rolled it back concurrently
            deleted = deletion.carry_out(found, changes_max)
            leased = [(key, before.lease) for key, _, before in deleted if before is not None and before.lease]
            if leased:  # a key may have been rewritten since
                now = self.keys.newest_all([key for key, _ in leased], heads=True)
                self.on_leased(
                    [Leased(*pair, version.lease if version else 0) for pair, version in zip(leased, now, strict=True)]
                )
            self.on_deleted(deletion.revision, deleted, not deletion.ranges)
            if deletion.is_done and len(deferred) > 1:
                deferred[-2].below = deletion.below
            elif deletion.is_done:
                self.keys = deletion.below
        return True

    def deleting(self, key: bytes) -> int:
        """Returns the revision of the deferred deletion that has yet to remove `key`, or 0 if there is none."""
        return next((each.revision for each in self.deferred if each.before(key) is not None), 0)

    # --- compaction

    def compact(self, revision: int) -> None:
        """Starts a compaction that removes the versions visible only to reads before `revision`. `compact_step` does
        the actual work. Raises OutOfRange for a compacted or future revision."""
        if revision <= self.compacted:
            raise errors.compacted()
        if revision > self.revision:
            raise errors.future_revision()
        self.keys.compact(self.compacted, revision)
        self.compacted = revision

    def compact_step(self, changes_max: int) -> bool:
        """Runs one step of the latest compaction and returns whether more work remains. Does not affect the result of
        any read.

        Removes more than `changes_max` changes if more were made since the last call. Otherwise, a compaction would
        never finish while each log entry makes thousands of changes."""
        appended, self._appended = 2 * self._appended, 0
        if isinstance(self.keys, DeferredDeletion):
            pressure = self.keys.waiting_bytes // bounds.KV_TOGETHER_BYTES  # large puts can outpace the deletion
            if not pressure and self.stored.may_wait:
                return True  # `run_deletion_step` reads the keys without the lock
            return self._delete_some(max(pressure * changes_max, _LITTLE, appended), NO_LOCK, NO_LOCK)
        self.keys.allow(self.removable)
        pinned = min(self.pins, default=self.compacted) < self.compacted
        return self.keys.step(max(changes_max, appended), pinned=pinned)

    @property
    def removable(self) -> int:
        """Returns the revision up to which the disk can be compacted without affecting readers or crash recovery."""
        return min([self.saved, *self.pins])

    def pin(self, lock: Lock) -> Callable[[], None]:
        """Prevents versions from being removed from disk, and returns an idempotent function that releases the pin. A
        compaction that is already in progress may still finish."""
        is_held = True
        with lock:
            pin = self.removable
            self.pins.append(pin)

        def release() -> None:
            nonlocal is_held
            with lock:
                if is_held:
                    self.pins.remove(pin)
                is_held = False

        return release

    def skip(self, revisions: int) -> None:
        """Advances the revision by `revisions` and compacts all earlier history.

        A watch waiting for a skipped revision fails with a compaction error. Must not be called while a reader is using
        an older revision."""
        if self.pins or self._changes:
            raise ValueError("cannot skip revisions while the store is being read or written")
        self.finish()
        self.revision += revisions
        if self.compacted < self.revision:
            self.compact(self.revision)
        while self.compact_step(bounds.KV_COMPACT_STEP_CHANGES):
            pass


def _revisions_of(changes: list[Change], keys: Keys) -> list[KvChanges]:
    """Returns one group of watch events per change, for changes that each have their own revision."""
    return [KvChanges(change.version.main, partial(events_of, [change], keys), 1) for change in changes]


def events_of(changes: list[Change], keys: Keys, with_previous: bool = True) -> Made:
    """Builds the watch events for `changes`, loading previous values from disk if needed."""
    events, read_bytes = [], 0
    for key, version, before in changes:
        previous = before if with_previous else None
        if previous is not None and previous.value is UNREAD:
            (previous,) = keys.read([(key, previous)])
            read_bytes += 0 if previous is None else len(previous.value or b"")
        events.append(Change(key, version, previous).event())
    return Made(tuple(events), read_bytes)


def next_version(previous: Version | None, main: int, sub: int, value: bytes, lease: int) -> Version:
    """Returns the version that a put creates on top of `previous`."""
    create, number = (main, 1) if previous is None else (previous.create, previous.version + 1)
    version: Version = _TUPLE(Version, (main, sub, create, number, value, lease))
    return version
