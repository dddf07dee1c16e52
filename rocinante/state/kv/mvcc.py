"""The multi-version store, which etcd calls mvcc. There is one writer at a time. Readers hold the machine's lock, or
use a view (`view.py`).

A store begins at revision 1; every write (a put, a delete that deletes something, a transaction that changes something)
makes one new revision `main`, its changes numbered by `sub`. Until `commit`, reads at `read_revision` see the changes,
and `rollback` undoes them.
"""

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
"""Makes named tuples without a call of Python code for each."""
_previous_of: Final = itemgetter(Change._fields.index("previous"))
_LITTLE: Final = 16
"""The keys of a deferred deletion that each entry deletes, at least."""
NEVER_COMPACTED: Final = -1
"""The value of a store that was never compacted. As in etcd (compactMainRev), it allows one compaction at 0."""


Put = tuple[bytes, bytes, int]
"""A key, its value and its lease (0: none)."""


class Leased(NamedTuple):
    """A change of a key that has a lease or had one (0: none)."""

    key: bytes
    before: int
    now: int


class _Burial(NamedTuple):
    """The prepared deletion of many keys. Nothing is changed yet."""

    changes: list[Change]
    size: int
    leased: list[Leased]


class KvStore:
    def __init__(self, keys: Keys | None = None) -> None:
        self.revision = 1
        self.compacted = NEVER_COMPACTED
        self.keys: Keys | DeferredDeletion = Keys() if keys is None else keys
        self.locks: tuple[Lock, Lock] = (NO_LOCK, NO_LOCK)
        """The machine's lock, and the one that is held while an entry is applied."""
        self.on_deferred: Callable[[], None] = lambda: None
        """Called when there is a deletion to carry out with `delete_some`."""
        self.pins: list[int] = []
        """For each view and frozen state, a compaction that it can do with. No later one is carried out meanwhile."""
        self.on_leased: Callable[[list[Leased]], None] = lambda _leased: None
        """Called at a commit, with the changes of keys that have a lease or had one."""
        self.on_deleted: Callable[[int, list[Change], bool], None] = lambda _revision, _changes, _is_last: None
        """Called after each step of a deferred deletion: with its revision, the deletions of this step, and whether all
        of its keys are deleted now."""
        self.saved = 0
        """The compaction as the newest snapshot has it. A restart begins there."""
        self.committed_bytes = 0
        """The approximate size of the events of the last commit."""
        self.committed: list[Change] = []
        """The changes of the last commit."""
        self._changes: list[Change] = []
        self._before: dict[bytes, Version | None] = {}
        """For each key that the present write changes, the version before it."""
        self._deferred: DeferredDeletion | None = None
        """The present write, if it has a deferred deletion."""
        self._changed_bytes = 0
        self._leased: list[Leased] = []
        self._appended = 0
        """The number of changes since the last `compact_step`."""

    @property
    def read_revision(self) -> int:
        """The revision at which a read sees the present state. Within a write that has changed something, that is the
        next revision."""
        return self.revision + 1 if self._changes or self._deferred is not None else self.revision

    @property
    def _sub(self) -> int:
        """The number of the next change of this write."""
        return len(self._changes) if self._deferred is None else self._deferred.changes_count

    @property
    def deferred(self) -> list[DeferredDeletion]:
        """The deferred deletions that are not carried out yet, the latest first."""
        found, keys = list[DeferredDeletion](), self.keys
        while isinstance(keys, DeferredDeletion):
            found.append(keys)
            keys = keys.below
        return found

    @property
    def stored(self) -> Keys:
        """The store below the deferred deletions. It has everything only after `finish`."""
        keys = self.keys
        while isinstance(keys, DeferredDeletion):
            keys = keys.below
        return keys

    def has_stored(self, revision: int) -> bool:
        """Whether `stored` has all changes up to this revision."""
        return all(revision < deletion.revision for deletion in self.deferred)

    # --- one write: any number of put and delete, then commit or rollback

    def put(self, key: bytes, value: bytes, lease: int) -> None:
        self.put_all([(key, value, lease)])

    def put_all(self, puts: Sequence[Put]) -> None:
        """Puts these keys, which are all different."""
        main, sub = self.revision + 1, self._sub
        newest = self.keys.newest_all([key for key, _, _ in puts], heads=True)
        versions = [
            next_version(previous, main, sub + number, value, lease)
            for number, ((_, value, lease), previous) in enumerate(zip(puts, newest, strict=True))
        ]
        self._extend([key for key, _, _ in puts], versions, newest)

    def commit_each(self, changes: list[Change]) -> KvRun:
        """Makes each of these changes a revision of its own, from the next one on. There must be no other changes."""
        self._count(changes, map(_previous_of, changes))
        self.keys.extend(changes)
        self.keys.commit(self.revision + 1, changes)
        self.revision += len(changes)
        self._commit(changes)
        return KvRun(partial(_revisions_of, changes, self.stored), len(changes))

    def delete(self, key: bytes, range_end: bytes, aside: AbstractContextManager[object] | None = None) -> int:
        """Deletes a key or a range. Returns the number of deleted keys.

        The deletion of a large range is deferred, unless this write has put or deleted some of its keys already. For a
        smaller one, `aside` is entered while the tombstones are made, so that others may read. It is given if this
        write changes nothing else.
        """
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
        """Deletes these keys, which are all different. Returns how many of them existed."""
        return self._bury(self._look_up(keys))

    def _look_up(self, keys: Sequence[bytes]) -> _Burial:
        """Prepares the deletion of those of these keys that exist."""
        found = zip(keys, self.keys.newest_all(keys, heads=True), strict=True)
        there = [(key, previous) for key, previous in found if previous is not None]
        return self._prepare([key for key, _ in there], [previous for _, previous in there])

    def _may_defer(self, span: Span) -> bool:
        """Whether this write can defer the deletion of one more range."""
        if self._deferred is not None and self._deferred.ranges >= bounds.KV_DEFERRED_MAX:
            return False
        return not any(map(span.has, self._before))

    def _defer(self, count: int) -> DeferredDeletion:
        """Prepares this write for the deferred deletion of so many keys."""
        self._changed_bytes += count * (2 * VERSION_BYTES_BESIDE + self.keys.size_bytes // len(self.keys))
        if self._deferred is None:
            if self._changes:  # the store below gets them in steps, too
                self.keys.rollback(self._changes)
            while len(self.deferred) >= bounds.KV_DEFERRED_MAX:
                self._delete_some(bounds.KV_DELETE_STEP_KEYS, NO_LOCK, NO_LOCK)
            self.keys = self._deferred = DeferredDeletion(self.keys, self.revision + 1)
            if self._changes:
                self.keys.extend(self._changes)
                self._changes = []
        return self._deferred

    def delete_keys(self, keys: list[bytes], aside: AbstractContextManager[object] = NO_LOCK) -> int:
        """Deletes these keys, which exist and are in order. This write changes nothing else."""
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
        """Makes the changes a revision, and returns its events; None if there were no changes."""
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
        """The deferred deletion of the last commit. Its other changes are in `due`. Asked before another write."""
        keys = self.keys
        return keys if isinstance(keys, DeferredDeletion) and keys.changes is self.committed else None

    def committed_in(self, spans: Iterable[Span]) -> list[Change]:
        """The changes of the last commit, at least those of keys in these ranges. Called before another write. If the
        commit has deferred the deletion of such keys, all of it is carried out now."""
        deletion = self.committed_deletion
        if deletion is not None:
            if not any(map(deletion.has_deleted, spans)):
                return deletion.due
            self.finish()
        return self.committed

    def rollback(self) -> None:
        """Undoes the changes since the last commit."""
        if self._deferred is not None:
            self.keys, self._deferred = self._deferred.below, None
        else:
            self.keys.rollback(self._changes)
        self._changes, self._leased, self._before = [], [], {}
        self._changed_bytes = 0

    def _extend(self, keys: Sequence[bytes], versions: list[Version], replaced: Sequence[Version | None]) -> None:
        # If one write changes a key twice, prev_kv of both events is the key's value at the revision before.
        known = replaced
        if (deletion := self._deferred) is not None:
            known = [previous or deletion.before(key) for key, previous in zip(keys, replaced, strict=True)]
        before = map(self._before.setdefault, keys, known)
        changes: list[Change] = list(map(_TUPLE, repeat(Change), zip(keys, versions, before, strict=True)))
        self.keys.extend(changes)
        self._changes += changes
        self._count(changes, replaced)

    def _count(self, changes: list[Change], replaced: Iterable[Version | None]) -> None:
        """Notes the size of changes, and the leases that they touch."""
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
        """Carries out a part of a deferred deletion. Returns whether there was any. For any thread that holds no lock
        of the machine. The results of all reads stay the same."""
        return self._delete_some(bounds.KV_DELETE_STEP_KEYS, *self.locks)

    def finish(self) -> None:
        """Carries out all deferred deletions, so that `stored` has everything. Called between two writes."""
        while self._delete_some(bounds.KV_DELETE_STEP_KEYS, NO_LOCK, NO_LOCK):
            pass

    def _delete_some(self, changes_max: int, lock: Lock, applying: Lock) -> bool:
        if not (deferred := self.deferred):
            return False
        deletion = deferred[-1]  # the others wait for the oldest one
        found = deletion.look(changes_max, lock)
        with applying, lock:
            deferred = self.deferred
            if not deferred or deferred[-1] is not deletion:
                return True  # meanwhile an entry has completed it, or taken it back
            deleted = deletion.carry_out(found, changes_max)
            leased = [(key, before.lease) for key, _, before in deleted if before is not None and before.lease]
            if leased:  # a key may have been written again since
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
        """The revision that has deleted a key, if a step still has to carry that out; 0: there is none."""
        return next((each.revision for each in self.deferred if each.before(key) is not None), 0)

    # --- compaction

    def compact(self, revision: int) -> None:
        """Begins to remove the versions that only reads before `revision` can see; `compact_step` does the work. Raises
        OutOfRange."""
        if revision <= self.compacted:
            raise errors.compacted()
        if revision > self.revision:
            raise errors.future_revision()
        self.keys.compact(self.compacted, revision)
        self.compacted = revision

    def compact_step(self, changes_max: int) -> bool:
        """Carries out a part of the last compaction. Returns whether there is more to do. Reads give the same results
        at any time.

        It removes more than `changes_max` changes if more were made since the last call. Otherwise a compaction would
        never end while each entry has thousands of them.
        """
        appended, self._appended = 2 * self._appended, 0
        if isinstance(self.keys, DeferredDeletion):
            pressure = self.keys.waiting_bytes // bounds.KV_TOGETHER_BYTES  # large values may come faster than it ends
            if not pressure and self.stored.may_wait:
                return True  # `delete_some` reads the deleted keys without the lock
            return self._delete_some(max(pressure * changes_max, _LITTLE, appended), NO_LOCK, NO_LOCK)
        self.keys.allow(self.removable)
        pinned = min(self.pins, default=self.compacted) < self.compacted
        return self.keys.step(max(changes_max, appended), pinned=pinned)

    @property
    def removable(self) -> int:
        """The compaction that may be carried out on the disk: neither a reader nor a restart needs older versions."""
        return min([self.saved, *self.pins])

    def pin(self, lock: Lock) -> Callable[[], None]:
        """No version is removed from the disk before what this returns is called: once, or more often. An outstanding
        compaction may still end."""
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
        """Leaves out this many revisions, and drops the history before them. A watch that waits for one of them gets
        the error that it was compacted. Call it only while nobody reads at an older revision."""
        if self.pins or self._changes:
            raise ValueError("the store is being read or written")
        self.finish()
        self.revision += revisions
        if self.compacted < self.revision:
            self.compact(self.revision)
        while self.compact_step(bounds.KV_COMPACT_STEP_CHANGES):
            pass


def _revisions_of(changes: list[Change], keys: Keys) -> list[KvChanges]:
    """The events of changes that are a revision each."""
    return [KvChanges(change.version.main, partial(events_of, [change], keys), 1) for change in changes]


def events_of(changes: list[Change], keys: Keys, with_previous: bool = True) -> Made:
    """The events of these changes. Reads the previous values that are on the disk."""
    events, read_bytes = [], 0
    for key, version, before in changes:
        previous = before if with_previous else None
        if previous is not None and previous.value is UNREAD:
            (previous,) = keys.read([(key, previous)])
            read_bytes += 0 if previous is None else len(previous.value or b"")
        events.append(Change(key, version, previous).event())
    return Made(tuple(events), read_bytes)


def next_version(previous: Version | None, main: int, sub: int, value: bytes, lease: int) -> Version:
    """The version that a put makes of the one before."""
    create, number = (main, 1) if previous is None else (previous.create, previous.version + 1)
    version: Version = _TUPLE(Version, (main, sub, create, number, value, lease))
    return version
