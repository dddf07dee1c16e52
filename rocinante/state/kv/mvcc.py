"""The multi-version (MVCC) key-value store, equivalent to etcd's mvcc package. There is one writer at a time. Readers
either hold the state machine lock or use a view (`revision_reader.py`).

A store starts at revision 1. Every write that changes something (a put, a delete or a transaction) creates one new
revision `main`, whose changes are numbered by `sub`. Before `commit`, the changes are visible to reads at
`read_revision` and can be undone with `rollback`."""

from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager
from functools import partial
from itertools import groupby
from typing import Final, NamedTuple

from rocinante.state import constants
from rocinante.state.events import KvRevisionChanges, KvRevisionRange, RevisionEvents
from rocinante.state.kv import errors
from rocinante.state.kv.backend import KeyBackend
from rocinante.state.kv.lazy_delete import DeferredDeletion
from rocinante.state.kv.versions import (
    NO_LOCK,
    UNREAD,
    VERSION_OVERHEAD_BYTES,
    KeySpan,
    StateLock,
    Version,
    VersionChange,
    build_deletions,
    new_tuple,
    read_all_versions,
)

_DELETE_STEP_KEYS_MIN: Final = 16
"""Minimum number of keys of a deferred deletion that are deleted per applied log entry."""
NEVER_COMPACTED: Final = -1
"""Compaction revision of a store that has never been compacted. As in etcd (compactMainRev), it allows one compaction
at revision 0."""


class LeaseChange(NamedTuple):
    """A change to a key that was or is now attached to a lease. A lease ID of 0 means no lease."""

    key: bytes
    old_lease: int
    new_lease: int


class _PreparedDeletion(NamedTuple):
    """A deletion of multiple keys that has been prepared but not yet applied."""

    changes: list[VersionChange]
    size: int
    lease_changes: list[LeaseChange]


class KvStore:
    """MVCC key-value store with revisions, write transactions and compaction."""

    def __init__(self, keys: KeyBackend | None = None) -> None:
        self.revision = 1
        self.compacted = NEVER_COMPACTED
        self.keys: KeyBackend | DeferredDeletion = KeyBackend() if keys is None else keys
        self.locks: tuple[StateLock, StateLock] = (NO_LOCK, NO_LOCK)
        """The state machine lock, and the lock that is held while a log entry is applied."""
        self.on_deferred: Callable[[], None] = lambda: None
        """Callback invoked when a deferred deletion needs to be driven by `run_deletion_step`."""
        self.pins: list[int] = []
        """The compaction revision pinned by each open view and frozen state. Later compactions are postponed while a
        pin exists."""
        self.on_lease_changes: Callable[[list[LeaseChange]], None] = lambda _lease_changes: None
        """Callback invoked on commit with the changes to keys that were or are attached to a lease."""
        self.on_deleted: Callable[[int, list[VersionChange], bool], None] = lambda _revision, _changes, _is_last: None
        """Callback invoked after each step of a deferred deletion. Receives the revision, the deletions of that step,
        and whether all keys are now deleted."""
        self.snapshot_compacted = 0
        """The compaction revision in the latest snapshot. Recovery after a restart begins there."""
        self.committed_bytes = 0
        """Approximate size of the events of the last commit."""
        self.committed: list[VersionChange] = []
        """The changes of the last commit."""
        self._changes: list[VersionChange] = []
        self._previous_versions: dict[bytes, Version | None] = {}
        """The previous version of each key that the current write changes."""
        self._deferred_deletions: DeferredDeletion | None = None
        """The deferred deletion of the current write, if any."""
        self._changed_bytes = 0
        self._lease_changes: list[LeaseChange] = []
        self._changes_since_step = 0
        """Number of changes since the last `compact_step`."""

    @property
    def read_revision(self) -> int:
        """Returns the revision at which reads see the current state. Inside a write that has made changes, this is the
        next revision."""
        return self.revision + 1 if self._changes or self._deferred_deletions is not None else self.revision

    @property
    def next_sub_revision(self) -> int:
        """Returns the sub-revision for the next change of the current write."""
        return len(self._changes) if self._deferred_deletions is None else self._deferred_deletions.changes_count

    @property
    def deferred_deletions(self) -> list[DeferredDeletion]:
        """Returns the unfinished deferred deletions, newest first."""
        layers, layer = list[DeferredDeletion](), self.keys
        while isinstance(layer, DeferredDeletion):
            layers.append(layer)
            layer = layer.base
        return layers

    @property
    def base_backend(self) -> KeyBackend:
        """Returns the backend underneath all deferred deletions. It is up to date only after `finish_deletions`."""
        layer = self.keys
        while isinstance(layer, DeferredDeletion):
            layer = layer.base
        return layer

    def is_in_base_backend(self, revision: int) -> bool:
        """Returns whether all changes up to `revision` have reached the storage backend, rather than waiting behind a
        deferred deletion."""
        return all(revision < deletion.revision for deletion in self.deferred_deletions)

    # --- write transaction: any number of puts and deletes, then commit or rollback

    def put(self, key: bytes, value: bytes, lease: int) -> None:
        (previous,) = self.keys.get_latest_many([key], skip_values=True)
        self.append([build_put(key, value, lease, previous, self.revision + 1, self.next_sub_revision)])

    def append(self, changes: list[VersionChange]) -> None:
        """Adds changes to the current write. The `previous` of each must be the version that it replaces."""
        self._track_changes(changes)
        deletion, resolved = self._deferred_deletions, list[VersionChange]()
        for key, version, replaced in changes:
            # If a write changes a key twice, prev_kv of both events is the key's value at the previous revision.
            previous = replaced or (None if deletion is None else deletion.get_deleted_version(key))
            resolved.append(VersionChange(key, version, self._previous_versions.setdefault(key, previous)))
        self.keys.extend(resolved)
        self._changes += resolved

    def commit_revisions(self, changes: list[VersionChange]) -> KvRevisionRange:
        """Commits the changes of the next revisions, none of which changes a key twice. There must be no other
        uncommitted changes."""
        first, last = self.revision + 1, changes[-1].version.main
        self._track_changes(changes)
        self.keys.extend(changes)
        self.keys.commit(first, changes)
        self.revision = last
        self._record_commit(changes)
        return KvRevisionRange(partial(_build_revisions, changes, self.base_backend), last - first + 1)

    def delete_range(self, key: bytes, range_end: bytes, unlocked: AbstractContextManager[object] | None = None) -> int:
        """Deletes a range and returns the number of deleted keys.

        Deleting a large range is deferred, unless the current write has already put or deleted keys in it. For a
        smaller range, the context manager `unlocked` is entered while the tombstones are built, so that readers can
        proceed. It is passed only if the write changes nothing else."""
        span = KeySpan(key, range_end)
        if self.keys.count_upper_bound(span) > constants.KV_SYNC_DELETE_KEYS_MAX and self._can_defer_deletion(span):
            count = self.keys.count(span, self.read_revision, NO_LOCK)
            if count is not None and count > constants.KV_SYNC_DELETE_KEYS_MAX:
                self._begin_deferred_deletion(count).hide_range(span, count)
                return count
        with unlocked or NO_LOCK:
            prepared = self._prepare_deletion(*read_all_versions(self.keys, span, self.read_revision))
        return self._apply_deletion(prepared)

    def delete_if_present(self, keys: Sequence[bytes]) -> int:
        """Deletes the given distinct keys and returns how many of them existed."""
        return self._apply_deletion(self._prepare_delete_if_present(keys))

    def _prepare_delete_if_present(self, keys: Sequence[bytes]) -> _PreparedDeletion:
        """Prepares the deletion of those `keys` that exist."""
        pairs = zip(keys, self.keys.get_latest_many(keys, skip_values=True), strict=True)
        existing = [(key, previous) for key, previous in pairs if previous is not None]
        return self._prepare_deletion([key for key, _ in existing], [previous for _, previous in existing])

    def _can_defer_deletion(self, span: KeySpan) -> bool:
        """Returns whether the current write can defer the deletion of `span`."""
        if (
            self._deferred_deletions is not None
            and self._deferred_deletions.hidden_range_count >= constants.KV_DEFERRED_DELETIONS_MAX
        ):
            return False
        return not any(map(span.contains, self._previous_versions))

    def _begin_deferred_deletion(self, count: int) -> DeferredDeletion:
        """Prepares the current write to defer the deletion of `count` keys, and returns its deferred deletion."""
        self._changed_bytes += count * (2 * VERSION_OVERHEAD_BYTES + self.keys.size_bytes // len(self.keys))
        if self._deferred_deletions is None:
            if self._changes:  # these changes also reach the backend in steps
                self.keys.rollback(self._changes)
            while len(self.deferred_deletions) >= constants.KV_DEFERRED_DELETIONS_MAX:
                self._run_deletion_step(constants.KV_DELETE_STEP_KEYS, NO_LOCK, NO_LOCK)
            self.keys = self._deferred_deletions = DeferredDeletion(self.keys, self.revision + 1)
            if self._changes:
                self.keys.extend(self._changes)
                self._changes = []
        return self._deferred_deletions

    def delete_existing(self, keys: list[bytes], unlocked: AbstractContextManager[object] = NO_LOCK) -> int:
        """Deletes `keys`, which must exist and be sorted. The current write must not change anything else."""
        if len(keys) > constants.KV_SYNC_DELETE_KEYS_MAX:
            self._begin_deferred_deletion(len(keys)).hide_keys(keys)
            return len(keys)
        with unlocked:
            prepared = self._prepare_delete_if_present(keys)
        return self._apply_deletion(prepared)

    def _prepare_deletion(self, keys: list[bytes], latest: list[Version]) -> _PreparedDeletion:
        previous_versions = map(self._previous_versions.setdefault, keys, latest, strict=False)
        changes = build_deletions(keys, previous_versions, self.revision + 1, self.next_sub_revision)
        size = 2 * (sum(map(len, keys)) + VERSION_OVERHEAD_BYTES * len(keys))
        size += sum([len(version.value or b"") for version in latest])
        lease_changes = [
            LeaseChange(key, version.lease, 0) for key, version in zip(keys, latest, strict=True) if version.lease
        ]
        return _PreparedDeletion(changes, size, lease_changes)

    def _apply_deletion(self, prepared: _PreparedDeletion) -> int:
        if prepared.changes:
            self.keys.extend(prepared.changes)
        self._changes += prepared.changes
        self._lease_changes += prepared.lease_changes
        self._changes_since_step += len(prepared.changes)
        self._changed_bytes += prepared.size
        return len(prepared.changes)

    def commit(self) -> KvRevisionChanges | None:
        """Commits the pending changes as a new revision. Returns its events, or None if there were no changes."""
        if not self._changes and self._deferred_deletions is None:
            return None
        self.revision += 1
        changed = self._changes
        self._changes = []
        self._previous_versions = {}
        if self._deferred_deletions is not None:
            deletion, self._deferred_deletions = self._deferred_deletions, None
            return self._commit_deferred_deletion(deletion)
        self.keys.commit(self.revision, changed)
        self._record_commit(changed)
        return KvRevisionChanges(self.revision, partial(build_events, changed, self.base_backend), len(changed))

    def _record_commit(self, changes: list[VersionChange]) -> None:
        self.committed = changes
        self.committed_bytes = self._changed_bytes
        self._changed_bytes = 0
        if self._lease_changes:
            lease_changes, self._lease_changes = self._lease_changes, []
            self.on_lease_changes(lease_changes)

    def _commit_deferred_deletion(self, deletion: DeferredDeletion) -> KvRevisionChanges:
        changes, count = deletion.changes, deletion.changes_count
        self._record_commit(changes)
        build = partial(build_events, changes, self.base_backend)

        def finish_and_build_events() -> RevisionEvents:
            while len(changes) < count and self.run_deletion_step():
                pass
            return build()

        self.on_deferred()
        return KvRevisionChanges(self.revision, finish_and_build_events, count)

    @property
    def committed_deletion(self) -> DeferredDeletion | None:
        """Returns the deferred deletion of the last commit, if any. Its other changes are in `pending_changes`. Valid
        only until the next write."""
        keys = self.keys
        return keys if isinstance(keys, DeferredDeletion) and keys.changes is self.committed else None

    def get_committed_changes(self, spans: Iterable[KeySpan]) -> list[VersionChange]:
        """Returns the changes of the last commit, including at least those in `spans`. Valid only until the next write.

        If the commit deferred the deletion of keys in these ranges, the entire deletion is completed first."""
        deletion = self.committed_deletion
        if deletion is not None:
            if not any(map(deletion.may_have_deleted, spans)):
                return deletion.pending_changes
            self.finish_deletions()
        return self.committed

    def rollback(self) -> None:
        """Undoes all changes since the last commit."""
        if self._deferred_deletions is not None:
            self.keys, self._deferred_deletions = self._deferred_deletions.base, None
        else:
            self.keys.rollback(self._changes)
        self._changes = []
        self._lease_changes = []
        self._previous_versions = {}
        self._changed_bytes = 0

    def _track_changes(self, changes: list[VersionChange]) -> None:
        """Accumulates the size of `changes` and records the leases that they affect."""
        size = VERSION_OVERHEAD_BYTES * len(changes)
        for key, (_, _, _, _, value, lease), previous in changes:
            size += len(key) + len(value or b"")
            old_lease = 0
            if previous is not None:
                size += VERSION_OVERHEAD_BYTES + len(key) + len(previous.value or b"")
                old_lease = previous.lease
            if old_lease or lease:
                self._lease_changes.append(LeaseChange(key, old_lease, lease))
        self._changed_bytes += size
        self._changes_since_step += len(changes)

    # --- deferred deletions

    def run_deletion_step(self) -> bool:
        """Applies one step of a deferred deletion and returns whether one was pending.

        May be called from any thread that holds no state machine lock. Does not affect the result of any read."""
        return self._run_deletion_step(constants.KV_DELETE_STEP_KEYS, *self.locks)

    def finish_deletions(self) -> None:
        """Completes all deferred deletions so that `base_backend` is up to date. Must be called between writes."""
        while self._run_deletion_step(constants.KV_DELETE_STEP_KEYS, NO_LOCK, NO_LOCK):
            pass

    def _run_deletion_step(self, changes_max: int, lock: StateLock, apply_lock: StateLock) -> bool:
        if not (pending := self.deferred_deletions):
            return False
        deletion = pending[-1]  # deletions complete oldest first
        step = deletion.prepare_step(changes_max, lock)
        with apply_lock, lock:
            pending = self.deferred_deletions
            if not pending or pending[-1] is not deletion:
                return True  # a log entry completed or rolled it back concurrently
            deleted = deletion.apply_step(step, changes_max)
            lease_changes = [
                (key, previous.lease) for key, _, previous in deleted if previous is not None and previous.lease
            ]
            if lease_changes:  # a key may have been rewritten since
                latest = self.keys.get_latest_many([key for key, _ in lease_changes], skip_values=True)
                self.on_lease_changes(
                    [
                        LeaseChange(*pair, version.lease if version else 0)
                        for pair, version in zip(lease_changes, latest, strict=True)
                    ]
                )
            self.on_deleted(deletion.revision, deleted, not deletion.hidden_range_count)
            if deletion.is_done and len(pending) > 1:
                pending[-2].base = deletion.base
            elif deletion.is_done:
                self.keys = deletion.base
        return True

    def get_deletion_revision(self, key: bytes) -> int:
        """Returns the revision of the deferred deletion that has yet to remove `key`, or 0 if there is none."""
        return next(
            (
                deletion.revision
                for deletion in self.deferred_deletions
                if deletion.get_deleted_version(key) is not None
            ),
            0,
        )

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
        appended, self._changes_since_step = 2 * self._changes_since_step, 0
        if isinstance(self.keys, DeferredDeletion):
            pressure = self.keys.pending_bytes // constants.KV_WRITE_BATCH_BYTES  # large puts can outpace the deletion
            if not pressure and self.base_backend.may_block:
                return True  # `run_deletion_step` reads the keys without the lock
            return self._run_deletion_step(
                max(pressure * changes_max, _DELETE_STEP_KEYS_MIN, appended), NO_LOCK, NO_LOCK
            )
        self.keys.allow_compaction(self.safe_compact_revision)
        pinned = min(self.pins, default=self.compacted) < self.compacted
        return self.keys.run_maintenance(max(changes_max, appended), pinned=pinned)

    @property
    def safe_compact_revision(self) -> int:
        """Returns the revision up to which the disk can be compacted without affecting readers or crash recovery."""
        return min([self.snapshot_compacted, *self.pins])

    def pin(self, lock: StateLock) -> Callable[[], None]:
        """Prevents versions from being removed from disk, and returns an idempotent function that releases the pin. A
        compaction that is already in progress may still finish."""
        is_held = True
        with lock:
            pin = self.safe_compact_revision
            self.pins.append(pin)

        def release_pin() -> None:
            nonlocal is_held
            with lock:
                if is_held:
                    self.pins.remove(pin)
                is_held = False

        return release_pin

    def skip_revisions(self, revisions: int) -> None:
        """Advances the revision by `revisions` and compacts all earlier history.

        A watch waiting for a skipped revision fails with a compaction error. Must not be called while a reader is using
        an older revision."""
        if self.pins or self._changes:
            raise ValueError("cannot skip revisions while the store is being read or written")
        self.finish_deletions()
        self.revision += revisions
        if self.compacted < self.revision:
            self.compact(self.revision)
        while self.compact_step(constants.KV_COMPACT_STEP_CHANGES):
            pass


def split_by_revision(changes: list[VersionChange]) -> list[list[VersionChange]]:
    """Groups the changes of consecutive revisions."""
    if changes[-1].version.main - changes[0].version.main == len(changes) - 1:
        return [[change] for change in changes]
    return [list(group) for _, group in groupby(changes, lambda change: change[1][0])]


def _build_revisions(changes: list[VersionChange], backend: KeyBackend) -> list[KvRevisionChanges]:
    """Returns one group of watch events per revision."""
    return [
        KvRevisionChanges(group[0].version.main, partial(build_events, group, backend), len(group))
        for group in split_by_revision(changes)
    ]


def build_events(changes: list[VersionChange], backend: KeyBackend, with_previous: bool = True) -> RevisionEvents:
    """Builds the watch events for `changes`, loading previous values from disk if needed."""
    events, read_bytes = [], 0
    for key, version, old_version in changes:
        previous = old_version if with_previous else None
        if previous is not None and previous.value is UNREAD:
            (previous,) = backend.load_values([(key, previous)])
            read_bytes += 0 if previous is None else len(previous.value or b"")
        events.append(VersionChange(key, version, previous).to_event())
    return RevisionEvents(tuple(events), read_bytes)


def build_put(key: bytes, value: bytes, lease: int, previous: Version | None, main: int, sub: int) -> VersionChange:
    """Returns the change that a put makes on top of `previous`."""
    create, number = (main, 1) if previous is None else (previous.create, previous.version + 1)
    version = new_tuple(Version, (main, sub, create, number, value, lease))
    change: VersionChange = new_tuple(VersionChange, (key, version, previous))
    return change
