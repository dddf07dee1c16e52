"""Conflict resolution for keys that are replicated between datacenters.

For each key, every datacenter keeps the write with the greatest stamp. Deletions are writes too, but only a limited
number of tombstones is retained. This is safe because each cluster tracks, for every other writer, the sequence number
up to which it has merged that writer's writes (docs/internals/decisions.md). If an older write arrives again and its
key is missing locally, the key has since been deleted. The write is therefore ignored, whichever datacenter sends
it."""

from __future__ import annotations

import gc
from collections import Counter, deque
from collections.abc import Iterable, Mapping, Sequence
from copy import copy
from dataclasses import dataclass
from typing import Final, NamedTuple

from rocinante import limits
from rocinante.state import constants
from rocinante.state.cluster_versions import ClusterVersion
from rocinante.state.events import KvRevisionChanges
from rocinante.state.kv.lazy_delete import DeferredDeletion
from rocinante.state.kv.mvcc import KvStore
from rocinante.state.kv.versions import VERSION_OVERHEAD_BYTES, KeySpan, Version, VersionChange, read_all_versions
from rocinante.state.leases import LeaseTable
from rocinante.state.replicated_keys.prefix_versions import BulkDeletion, BulkDeletionPart, ReplicatedPrefixState
from rocinante.state.replicated_keys.writes import (
    ENTRY_OVERHEAD_BYTES,
    LEASE_TTL_S_MAX,
    DeferredTombstones,
    KeyLease,
    ReplicatedKeyEntry,
    ReplicatedKeyFrame,
    ReplicatedKeyFrameKind,
    ReplicatedKeyWrites,
    VersionStamp,
    decode_version_stamp,
    has_lease,
    last_writer_wins_key,
    next_version_stamp,
    reissued_version_stamp,
)
from rocinante.tables.mmap_array import CurrentLogEntry

_GC_FREEZE_ENTRIES: Final = 4096
"""`gc.freeze` is called after this many writes from other datacenters. Their objects are long-lived, and rescanning
them would pause the process for up to 150 ms during a large import."""
_LEASE_ID_MAX: Final = (1 << 63) - 1
DELETED_SIZE: Final = -1
"""Value of `ConflictingWrite.size` for a write that deleted the key."""


class ConflictingWrite(NamedTuple):
    """One of the two concurrent writes in a conflict."""

    datacenter: str
    ms: int
    value: bytes
    """The written value, truncated if it is long."""
    size: int
    """Size of the full value, or `DELETED_SIZE` if the write deleted the key."""


class WriteConflict(NamedTuple):
    """Two concurrent writes of different values to a replicated key, and which of them won."""

    key: bytes
    seen_ms: int
    """The time at which this cluster detected the conflict."""
    won: ConflictingWrite
    lost: ConflictingWrite


@dataclass(slots=True)
class KeyImport:
    """The conditions under which one command imports keys, and what it has skipped."""

    ceiling_bytes: int | None = None
    """The value that `ReplicatedKeys.imported_bytes` must not exceed, or None for no limit."""
    skipped_bytes: int = 0
    """Size of the writes that the link has skipped since its last full sync started."""
    is_repair: bool = False
    """Whether the frames belong to a full sync after a digest mismatch. The progress of writers is then not trusted to
    prove that a key was deleted."""
    trusts_source: Mapping[str, bool] | None = None
    """In a repair, whether the source is on the path from each linked datacenter, and so knows its values better."""


class ReplicatedKeys:
    """Replication state of the keys shared between datacenters. Assigns version stamps (a timestamp and a version
    vector) to local writes and merges remote ones."""

    def __init__(self, store: KvStore, leases: LeaseTable, entry: CurrentLogEntry) -> None:
        self._store = store
        self._leases = leases
        self._entry = entry
        self.replicates_leases = False
        """Value of `ClusterVersion.replicates_leases`."""
        self.imported_bytes = 0
        """Total size of the puts imported under a limit. The size of the store differs between nodes, so the leader
        expresses its free capacity as a ceiling for this counter, which holds across all links and pending commands."""
        store.on_deleted = self._on_deletion_step
        self._bulk_deletions: dict[int, BulkDeletion] = {}
        """Large deletions whose stamps are still being generated, by revision."""
        self.latest_ms = 0
        """Upper bound on the time of every stamp ever stored here. Identical on all nodes from cluster version 3 on."""
        self.local_datacenter = ""
        """The name of this datacenter."""
        self.writer = 0
        """This cluster's incarnation. Until it has one, its writes use writer ID 0 and are reassigned later."""
        self.now_ms = 0
        """Time of the writes in the current log entry, as recorded in the entry by the leader."""
        self.write_sequence = 0
        """Sequence number of the last local write."""
        self.prefixes_changed_index = 0
        """Log index of the last change to the prefixes. A transfer cannot resume from an earlier position."""
        self.writer_datacenters: dict[int, str] = {}
        """The datacenter of each writer."""
        self.prefix_states: dict[bytes, ReplicatedPrefixState] = {}
        self.prefixes: tuple[bytes, ...] = ()
        """The replicated prefixes, sorted. None of them is a prefix of another."""
        self.conflicts: deque[WriteConflict] = deque(maxlen=constants.LINK_CONFLICTS_MAX)
        self.conflict_counts: dict[str, int] = {}
        """Total number of conflicts, by the datacenter of the incoming write."""
        self._outbox: list[ReplicatedKeyWrites] = []
        self._imports_since_freeze = 0
        """Number of writes imported from other datacenters since the last `gc.freeze`."""
        self._pending_deletes: dict[bytes, None] = {}
        """Keys deleted by remote writes but not yet removed from the store. Deleting them in one batch is faster."""

    @property
    def spans(self) -> list[KeySpan]:
        """Returns the key range of each replicated prefix."""
        return [KeySpan(prefix_state.prefix, prefix_state.stop) for prefix_state in self.prefix_states.values()]

    def drain_outbox(self) -> tuple[ReplicatedKeyWrites, ...]:
        """Returns and clears the writes queued for other datacenters since the last call."""
        writes, self._outbox = tuple(self._outbox), []
        return writes

    def freeze(self) -> ReplicatedKeys:
        """Returns an immutable copy that any thread may read."""
        frozen = copy(self)
        frozen.writer_datacenters, frozen.conflict_counts = dict(self.writer_datacenters), dict(self.conflict_counts)
        frozen.conflicts = self.conflicts.copy()
        frozen.prefix_states = {prefix: prefix_state.freeze() for prefix, prefix_state in self.prefix_states.items()}
        return frozen

    def get_datacenters(self, writers: Iterable[int]) -> dict[int, str]:
        return {writer: self.writer_datacenters[writer] for writer in writers}

    def init_latest_timestamp(self) -> None:
        """Computes `latest_ms`, the newest write timestamp of any replicated key, on upgrade to the cluster version
        that replicates it."""
        self.latest_ms = max(
            [prefix_state.max_timestamp_ms() for prefix_state in self.prefix_states.values()], default=0
        )

    # --- prefixes (callers must complete the store's deferred deletions first)

    def set_prefixes(self, local_datacenter: str, prefixes: tuple[bytes, ...], index: int) -> bool:
        """Sets the local datacenter name and the prefixes to replicate. Returns whether either changed. The caller
        must then commit the store's pending changes."""
        if (local_datacenter, prefixes) == (self.local_datacenter, self.prefixes):
            return False
        self.write_sequence += 1
        old_states, self.prefix_states = self.prefix_states, {}
        for prefix in prefixes:
            existing = old_states.pop(prefix) if prefix in old_states else None
            self.prefix_states[prefix] = existing or ReplicatedPrefixState(prefix, self.writer, self.write_sequence)
        self.local_datacenter = local_datacenter
        self.prefixes = prefixes
        self.prefixes_changed_index = index
        self.writer_datacenters[self.writer] = local_datacenter
        for prefix_state in old_states.values():  # keys keep their stamps if a prefix is lengthened or shortened
            self._migrate_version_stamps(prefix_state)
        return True

    def _migrate_version_stamps(self, old_state: ReplicatedPrefixState) -> None:
        for key, packed in old_state.live_stamps.items():
            if key.startswith(self.prefixes):
                self._find_prefix_state(key).live_stamps.set(key, packed)
            elif has_lease(packed):
                self._adopt_leased_key(key, decode_version_stamp(packed))

    def _adopt_leased_key(self, key: bytes, stamp: VersionStamp) -> None:
        """Gives a local lease to a key that is no longer replicated, because its writer's expiry cannot arrive."""
        (current,) = self._store.keys.get_latest_many([key])
        if stamp.lease is not None and current is not None and not current.lease:
            # Clients may choose lease IDs, so the same one can be in use here.
            lease_id = (stamp.lease.id ^ stamp.original_id[0]) % _LEASE_ID_MAX + 1
            self._leases.restore(lease_id, stamp.lease.ttl_s, self._entry.index)
            self._store.put(key, current.value or b"", lease_id)

    def _find_prefix_state(self, key: bytes) -> ReplicatedPrefixState:
        return next(prefix_state for prefix_state in self.prefix_states.values() if key.startswith(prefix_state.prefix))

    def set_writer_id(self, writer: int) -> None:
        """Sets the ID that identifies this cluster in version vectors to its incarnation, and reassigns its earlier
        writes to that ID."""
        self.writer_datacenters.pop(self.writer, None)
        for prefix_state in self.prefix_states.values():
            prefix_state.rename_writer(self.writer, writer)
        self.writer = writer
        if self.local_datacenter:
            self.writer_datacenters[writer] = self.local_datacenter

    def retire_writer_id(self) -> None:
        """Retires the ID that identifies this cluster in version vectors, so that a new cluster can start from this
        state.

        If this cluster has no incarnation yet, no other datacenter has read its writes, so they become writes of the
        new cluster."""
        if not self.writer:
            return
        for prefix_state in self.prefix_states.values():
            prefix_state.seen[self.writer] = self.write_sequence
        self.writer = 0
        if self.local_datacenter:
            self.writer_datacenters[0] = self.local_datacenter

    def switch_writer_after_rewind(self, writer: int, shared_writes: int) -> None:
        """Switches to a new ID for this cluster in version vectors after its log was rolled back.

        The lost part of the log also used the sequence numbers after `shared_writes`, so local writes with those
        numbers are reassigned to the new writer."""
        old_writer = self.writer
        self.retire_writer_id()
        self.set_writer_id(writer)
        self.write_sequence += 1
        self.latest_ms += 1

        def reassign_writer_id(stamp: VersionStamp) -> VersionStamp:
            is_ambiguous = stamp.writer == old_writer and stamp.sequence > shared_writes
            if not is_ambiguous:
                return stamp
            reassigned = next_version_stamp(stamp, 0, writer, self.write_sequence)
            return reassigned._replace(lease=stamp.lease, reissue_of=stamp.reissue_of) if stamp.lease else reassigned

        for prefix_state in self.prefix_states.values():
            prefix_state.transform_version_stamps(reassign_writer_id)

    def recover_lost_writes(
        self,
        frames: Sequence[ReplicatedKeyFrame],
        cluster_version: ClusterVersion,
        writer: int,
        shared_writes: int,
        now_ms: int,
    ) -> list[KvRevisionChanges]:
        """Reissues the writes from the lost part of the log, using another datacenter's full key listing, unless the
        key has a later local write. Returns the events.

        The other listed writes are imported as usual, because they may have replaced lost ones. Without them, this
        cluster's listings would report those keys as deleted."""
        store, events = self._store, list[KvRevisionChanges]()
        for frame in frames:
            prefix_state = self.prefix_states.get(frame.prefix)
            if prefix_state is None or not self._register_writers(frame.names):
                continue
            accepted: list[ReplicatedKeyEntry] = []
            for entry in frame.entries:
                if not _is_valid_entry(entry, prefix_state, cluster_version):
                    continue
                if entry.stamp.writer == writer and entry.stamp.sequence > shared_writes:
                    self._reissue_lost_write(prefix_state, entry)
                elif self._merge_entry(prefix_state, entry, now_ms, KeyImport()):
                    accepted.append(entry)
                self._flush_deletes(store)
            if (changes := store.commit()) is not None:
                events.append(changes)
            self._forward_accepted_writes(prefix_state, accepted, frame.floor)
        return events

    def _reissue_lost_write(self, prefix_state: ReplicatedPrefixState, entry: ReplicatedKeyEntry) -> None:
        (current,) = self._store.keys.get_latest_many([entry.key])
        local_stamp = self._get_version_stamp(prefix_state, entry.key, is_live=current is not None)
        if local_stamp is None or last_writer_wins_key(entry.stamp, self.writer_datacenters) > last_writer_wins_key(
            local_stamp, self.writer_datacenters
        ):
            self._apply_entry(prefix_state, entry, self._store)
            self._reissue_write(prefix_state, entry, local_stamp, entry.stamp.ms)

    # --- leases

    def get_lease_owner(self, stamp: VersionStamp) -> str | None:
        """Returns the datacenter that expires the key of this write, or None if the key has no lease."""
        return None if stamp.lease is None else self.writer_datacenters.get(stamp.original_id[0])

    def _restore_own_lease(self, stamp: VersionStamp) -> int:
        """Returns the local lease of an imported write, or 0. Only a write that this datacenter issued and lost has
        one. If the lease is lost too, it restarts with its old ID, so that its holder can keep it alive."""
        if stamp.lease is None or self.get_lease_owner(stamp) != self.local_datacenter:
            return 0
        self._leases.restore(stamp.lease.id, stamp.lease.ttl_s, self._entry.index)
        return stamp.lease.id

    def _changes_lease(self, stamp: VersionStamp, local_stamp: VersionStamp, current: Version | None) -> bool:
        """Returns whether an imported write attaches its key to another local lease, or detaches it."""
        if not self.replicates_leases or current is None:
            return False
        if stamp.lease is not None and self.get_lease_owner(stamp) == self.local_datacenter:
            return stamp.lease.id != current.lease
        return bool(current.lease) and stamp.original_id != local_stamp.original_id

    def expire_retired_keys(self, datacenter: str, keys: Iterable[bytes]) -> KvRevisionChanges | None:
        """Deletes those of `keys` whose leases still belong to `datacenter`. Like any expiry, each deletion is as old
        as the write that it deletes. Returns the events."""
        for key in dict.fromkeys(key for key in keys if key and key.startswith(self.prefixes)):
            prefix_state = self._find_prefix_state(key)
            (current,) = self._store.keys.get_latest_many([key], skip_values=True)
            stamp = prefix_state.get_live_version_stamp(key)
            if current is None or current.lease or self.get_lease_owner(stamp) != datacenter:
                continue
            self.write_sequence += 1
            tombstone = next_version_stamp(stamp, 0, self.writer, self.write_sequence)._replace(lease=stamp.lease)
            entry = ReplicatedKeyEntry(key, tombstone, None)
            self._apply_entry(prefix_state, entry, self._store)
            self._export_own_write(prefix_state, entry)
        self._flush_deletes(self._store)
        return self._store.commit()

    # --- local writes

    def record_local_writes(
        self, changes: Iterable[VersionChange], now_ms: int, *, is_lease_expiry: bool = False
    ) -> None:
        """Assigns a timestamp and a version vector to each local write of one revision, and queues the writes for other
        datacenters.

        `is_lease_expiry` marks the deletion of keys whose lease expired. Such a deletion is treated as being as old as
        the writes that it deletes, so it wins only over those and older writes."""
        now_ms = 0 if is_lease_expiry else max(now_ms, self.now_ms)
        last_changes = {change.key: change for change in changes if change.key.startswith(self.prefixes)}
        if last_changes:
            self.write_sequence += 1
            self._outbox += self._assign_version_stamps(last_changes.values(), now_ms, {})

    def record_bulk_writes(
        self, changes: Iterable[VersionChange], deletion: DeferredDeletion | None, now_ms: int
    ) -> None:
        """Assigns timestamps and version vectors to the writes of a local revision with more than `LINK_BULK_KEYS`
        changes.

        `changes` contains everything except the deletions deferred by `deletion`, which get their stamps as its steps
        run."""
        now_ms = max(now_ms, self.now_ms)
        replicated = [change for change in changes if change.key.startswith(self.prefixes)]
        delete_counts = Counter(
            [self._find_prefix_state(change.key).prefix for change in replicated if change.version.value is None]
        )
        parts: dict[bytes, BulkDeletionPart] = {}
        for prefix, prefix_state in self.prefix_states.items():
            deferred_count = 0 if deletion is None else deletion.count_deleted(KeySpan(prefix, prefix_state.stop))
            if count := delete_counts[prefix] + deferred_count:
                self.latest_ms = max(now_ms, self.latest_ms + 1, prefix_state.floor + 1)
                bulk = prefix_state.begin_bulk_deletion(count, self.latest_ms, self._tombstones_max)
                exported = DeferredTombstones(
                    deferred_count * (ENTRY_OVERHEAD_BYTES + len(prefix)), self._store.run_deletion_step
                )
                parts[prefix] = BulkDeletionPart(prefix_state, bulk, exported)
        if not replicated and not parts:
            return
        self.write_sequence += 1
        last_changes = {change.key: change for change in replicated}
        self._outbox += self._assign_version_stamps(last_changes.values(), now_ms, parts)
        bulk_deletion = BulkDeletion((self.writer, self.write_sequence), now_ms, parts, last_changes)
        if deletion is None:
            bulk_deletion.mark_complete()
        else:
            self._bulk_deletions[deletion.revision] = bulk_deletion

    def _on_deletion_step(self, revision: int, changes: list[VersionChange], is_last: bool) -> None:
        """Assigns timestamps and version vectors to the deletions in one batch of a large, incrementally applied
        deletion."""
        bulk = self._bulk_deletions.get(revision)
        if bulk is not None:
            bulk.tombstone_deleted_keys([change.key for change in changes])
            if is_last:
                bulk.mark_complete()
                del self._bulk_deletions[revision]

    def _get_version_stamp(
        self, prefix_state: ReplicatedPrefixState, key: bytes, *, is_live: bool
    ) -> VersionStamp | None:
        """Returns the timestamp and version vector of the last write to `key`, which may be a deferred deletion that
        has not reached the key yet."""
        if not is_live and self._bulk_deletions:
            bulk = self._bulk_deletions.get(self._store.get_deletion_revision(key))
            if bulk is not None:
                bulk.tombstone_key(key)
        return prefix_state.get_version_stamp(key, is_live=is_live)

    @property
    def _tombstones_max(self) -> int:
        return constants.LINK_TOMBSTONES_MAX // len(self.prefix_states)

    def _assign_version_stamps(
        self, last_changes: Iterable[VersionChange], now_ms: int, parts: Mapping[bytes, BulkDeletionPart]
    ) -> list[ReplicatedKeyWrites]:
        """Assigns a timestamp and a version vector to the last change of each key in a write, and returns the writes to
        export. For a large deletion, `parts` specifies where to store the tombstones of each prefix."""
        entries_by_prefix: dict[bytes, list[ReplicatedKeyEntry]] = {prefix: [] for prefix in parts}
        for key, version, previous in last_changes:
            prefix_state = self._find_prefix_state(key)
            previous_stamp = self._get_version_stamp(prefix_state, key, is_live=previous is not None)
            if previous_stamp is None:
                stamp = VersionStamp(max(now_ms, prefix_state.floor + 1), self.writer, self.write_sequence)
            else:
                stamp = next_version_stamp(previous_stamp, now_ms, self.writer, self.write_sequence)
            if self.replicates_leases and version.lease and (lease := self._leases.all.get(version.lease)):
                stamp = stamp._replace(lease=KeyLease(version.lease, min(lease.ttl_s, LEASE_TTL_S_MAX)))
            if version.value is None and prefix_state.prefix in parts:
                prefix_state.add_bulk_tombstone(parts[prefix_state.prefix].bulk, key, stamp)
            else:
                self._record_version_stamp(prefix_state, key, stamp, is_live=version.value is not None)
            entries_by_prefix.setdefault(prefix_state.prefix, []).append(ReplicatedKeyEntry(key, stamp, version.value))
        seen = {self.writer: self.write_sequence}
        deferred = {prefix: part.exported for prefix, part in parts.items()}
        return [
            ReplicatedKeyWrites(self.local_datacenter, prefix, entries, seen, deferred=deferred.get(prefix))
            for prefix, entries in entries_by_prefix.items()
        ]

    def _record_version_stamp(
        self, prefix_state: ReplicatedPrefixState, key: bytes, stamp: VersionStamp, *, is_live: bool
    ) -> None:
        self.latest_ms = max(self.latest_ms, stamp.ms)
        if is_live:
            prefix_state.put(key, stamp)
        else:
            prefix_state.add_tombstone(key, stamp, self._tombstones_max)

    def _reissue_write(
        self, prefix_state: ReplicatedPrefixState, entry: ReplicatedKeyEntry, superseded: VersionStamp | None, ms: int
    ) -> None:
        """Reissues a write with a later timestamp and queues it for all datacenters. With its current timestamp, a
        write that lost the conflict here would win elsewhere."""
        self.write_sequence += 1
        stamp = reissued_version_stamp(entry.stamp, superseded, ms + 1, self.writer, self.write_sequence)
        self._record_version_stamp(prefix_state, entry.key, stamp, is_live=entry.value is not None)
        self._export_own_write(prefix_state, entry._replace(stamp=stamp))

    def _export_own_write(self, prefix_state: ReplicatedPrefixState, entry: ReplicatedKeyEntry) -> None:
        self._outbox.append(
            ReplicatedKeyWrites(
                self.local_datacenter, prefix_state.prefix, (entry,), {self.writer: self.write_sequence}
            )
        )

    # --- remote writes

    def import_frames(
        self, frames: Sequence[ReplicatedKeyFrame], cluster_version: ClusterVersion, now_ms: int, conditions: KeyImport
    ) -> tuple[int, list[KvRevisionChanges]]:
        """Merges writes from other datacenters according to the conflict resolution rules. Returns the number of
        rejected (invalid or oversized) writes, and the events of each frame that changed something."""
        store = self._store
        rejected = 0
        events: list[KvRevisionChanges] = []
        for frame in frames:
            prefix_state = self.prefix_states.get(frame.prefix)
            if prefix_state is None:
                continue
            is_listing = frame.kind is ReplicatedKeyFrameKind.LISTING
            if not self._register_writers(frame.names) or (
                is_listing and not prefix_state.contains_range(frame.first, frame.stop)
            ):
                rejected += 1
                continue
            prefix_state.floor = max(prefix_state.floor, frame.floor)
            accepted: list[ReplicatedKeyEntry] = []
            # The puts of a transaction are skipped together.
            revision_bytes = 0 if is_listing else sum(map(_get_stored_bytes, frame.entries))
            is_full = not self._has_capacity(revision_bytes, conditions)
            for entry in frame.entries:
                if not _is_valid_entry(entry, prefix_state, cluster_version):
                    rejected += 1
                elif self._merge_entry(prefix_state, entry, now_ms, conditions, is_full=is_full):
                    accepted.append(entry)
            self._flush_deletes(store)
            if is_listing:
                self._delete_keys_missing_in_sync(prefix_state, frame, store, is_repair=conditions.is_repair)
                self._flush_deletes(store)
            changes = store.commit()
            if changes is not None:
                events.append(changes)
            self._forward_accepted_writes(prefix_state, accepted, frame.floor)
            self._imports_since_freeze += len(frame.entries)
        if self._imports_since_freeze >= _GC_FREEZE_ENTRIES:
            self._imports_since_freeze = 0
            gc.freeze()
        if conditions.skipped_bytes:
            return rejected, events  # progress past a skipped write would declare its key deleted, in all datacenters
        for frame in frames:
            if frame.kind is ReplicatedKeyFrameKind.SEEN and frame.prefix in self.prefix_states:
                self._merge_writer_progress(self.prefix_states[frame.prefix], frame)
        return rejected, events

    def _register_writers(self, names: Mapping[int, str]) -> bool:
        """Registers the IDs of new writing clusters and their datacenters. Returns False if that would exceed the limit
        on such IDs."""
        new = {writer: name for writer, name in names.items() if writer not in self.writer_datacenters}
        if len(self.writer_datacenters) + len(new) > constants.LINK_WRITERS_MAX:
            return False
        self.writer_datacenters |= new
        return True

    def _has_capacity(self, size: int, conditions: KeyImport) -> bool:
        return conditions.ceiling_bytes is None or self.imported_bytes + size <= conditions.ceiling_bytes

    def _reserve_capacity(self, entry: ReplicatedKeyEntry, conditions: KeyImport, *, is_full: bool) -> bool:
        """Counts a write against the capacity, or as skipped. Returns whether it fits, as a deletion always does."""
        if entry.value is None or conditions.ceiling_bytes is None:
            return True
        size = _get_stored_bytes(entry)
        if is_full or not self._has_capacity(size, conditions):
            conditions.skipped_bytes += size
            return False
        self.imported_bytes += size
        return True

    def _merge_entry(
        self,
        prefix_state: ReplicatedPrefixState,
        entry: ReplicatedKeyEntry,
        now_ms: int,
        conditions: KeyImport,
        *,
        is_full: bool = False,
    ) -> bool:
        """Resolves a remote write against the key's current write. Returns whether the remote write won and was
        applied."""
        store = self._store
        key, stamp, value = entry
        if key in self._pending_deletes:
            self._flush_deletes(store)
        (current,) = store.keys.get_latest_many([key])
        local_value = None if current is None else current.value
        local_stamp = self._get_version_stamp(prefix_state, key, is_live=current is not None)
        if local_stamp is not None and local_stamp.write_id == stamp.write_id:
            local = ReplicatedKeyEntry(key, local_stamp, local_value)
            return self._merge_same_write(prefix_state, entry, local, conditions)
        if stamp.writer == self.writer or prefix_state.seen.get(stamp.writer, 0) >= stamp.sequence:
            is_missing = (
                _would_have_tombstone(stamp, prefix_state.floor)
                if local_stamp is None
                else stamp.ms > local_stamp.ms and not local_stamp.has_seen(stamp)
            )
            if not (conditions.is_repair and is_missing):
                return False
        wins = local_stamp is None or self._wins_over(stamp, local_stamp)
        if wins and not self._reserve_capacity(entry, conditions, is_full=is_full):
            return False
        superseded = None
        only_stamp = False
        if local_stamp is not None:
            local = ReplicatedKeyEntry(key, local_stamp, local_value)
            if wins and value is None and stamp.lease and current is not None and current.lease == stamp.lease.id:
                # Another datacenter regards this one as retired, but the lease is alive.
                self._reissue_write(prefix_state, local, stamp, max(stamp.ms, local_stamp.ms))
                return False
            is_later = self._is_later(stamp, local_stamp)
            if not stamp.has_seen(local_stamp) and not local_stamp.has_seen(stamp):
                if local_value != value:
                    self._record_conflict(entry, local, now_ms, remote_wins=wins)
                stamp = stamp.with_concurrent_write(local.stamp)
                local_stamp = local_stamp.with_concurrent_write(entry.stamp)
            if not wins:
                prefix_state.update_version_stamp(key, local_stamp, is_live=current is not None)
                if is_later:
                    self._reissue_write(prefix_state, local._replace(stamp=local_stamp), stamp, stamp.ms)
                return False
            superseded = None if is_later else local_stamp
            only_stamp = is_later and value == local_value and not self._changes_lease(stamp, local_stamp, current)
        entry = ReplicatedKeyEntry(key, stamp, value)
        self._apply_entry(prefix_state, entry, store, only_stamp=only_stamp)
        if superseded is not None:
            self._reissue_write(prefix_state, entry, superseded, superseded.ms)
        elif value is not None and current is None and stamp.ms <= prefix_state.floor:
            # The tombstone of a later deletion may have been discarded. Reissuing the write makes it win everywhere.
            self._reissue_write(prefix_state, entry, None, prefix_state.floor)
        return True

    def _is_later(self, stamp: VersionStamp, other: VersionStamp) -> bool:
        names = self.writer_datacenters
        return last_writer_wins_key(stamp, names) > last_writer_wins_key(other, names)

    def _wins_over(self, stamp: VersionStamp, other: VersionStamp) -> bool:
        has_seen_other = stamp.has_seen(other)
        return has_seen_other if has_seen_other != other.has_seen(stamp) else self._is_later(stamp, other)

    def _merge_same_write(
        self,
        prefix_state: ReplicatedPrefixState,
        entry: ReplicatedKeyEntry,
        local: ReplicatedKeyEntry,
        conditions: KeyImport,
    ) -> bool:
        """Applies another copy of a key's current write if the source knows more: that the key was deleted, its lease
        (which older releases drop), or its correct value. Returns whether it did."""
        if local.value is None:
            return False
        if entry.value is None:
            is_better = True
        elif entry.value == local.value:
            is_better = entry.stamp.lease is not None and local.stamp.lease is None
        else:
            writer = self.writer_datacenters[entry.stamp.writer]
            # No source is authoritative for a retired writer, so the greater one wins, as for stick entries.
            is_trusted = (conditions.trusts_source or {}).get(writer, entry.value > local.value)
            is_better = conditions.is_repair and writer != self.local_datacenter and is_trusted
        if not (is_better and self._reserve_capacity(entry, conditions, is_full=False)):
            return False
        self._apply_entry(prefix_state, entry, self._store)
        return True

    def _apply_entry(
        self,
        prefix_state: ReplicatedPrefixState,
        entry: ReplicatedKeyEntry,
        store: KvStore,
        *,
        only_stamp: bool = False,
    ) -> None:
        key, stamp, value = entry
        if value is None:
            self._pending_deletes[key] = None
        elif not only_stamp:
            self._flush_deletes(store)
            store.put(key, value, self._restore_own_lease(stamp))
        self._record_version_stamp(prefix_state, key, stamp, is_live=value is not None)

    def _flush_deletes(self, store: KvStore) -> None:
        if self._pending_deletes:
            keys, self._pending_deletes = self._pending_deletes, {}
            store.delete_if_present(list(keys))

    def _record_conflict(
        self, remote: ReplicatedKeyEntry, local: ReplicatedKeyEntry, now_ms: int, *, remote_wins: bool
    ) -> None:
        theirs = self._describe_conflicting_write(remote.stamp, remote.value)
        ours = self._describe_conflicting_write(local.stamp, local.value)
        self.conflicts.append(WriteConflict(remote.key, now_ms, *((theirs, ours) if remote_wins else (ours, theirs))))
        self.conflict_counts[theirs.datacenter] = self.conflict_counts.get(theirs.datacenter, 0) + 1

    def _describe_conflicting_write(self, stamp: VersionStamp, value: bytes | None) -> ConflictingWrite:
        size = DELETED_SIZE if value is None else len(value)
        return ConflictingWrite(
            self.writer_datacenters[stamp.writer],
            stamp.ms,
            (value or b"")[: constants.LINK_CONFLICT_VALUE_BYTES_MAX],
            size,
        )

    def _delete_keys_missing_in_sync(
        self, prefix_state: ReplicatedPrefixState, frame: ReplicatedKeyFrame, store: KvStore, *, is_repair: bool
    ) -> None:
        """Deletes the keys that are missing from a full key listing even though the sending datacenter had seen them.

        The deletions are exported as changes of this datacenter, not of each key's writer. Otherwise, a writer that
        uses this datacenter as a hub would never receive them."""
        listed = {entry.key for entry in frame.entries}
        deleted: list[ReplicatedKeyEntry] = []
        for key in read_all_versions(store.keys, KeySpan(frame.first, frame.stop), store.read_revision)[0]:
            local_stamp = None if key in listed else prefix_state.get_version_stamp(key, is_live=True)
            if local_stamp is None or (is_repair and _would_have_tombstone(local_stamp, frame.floor)):
                continue
            if frame.seen.get(local_stamp.writer, 0) >= local_stamp.sequence:
                deleted.append(ReplicatedKeyEntry(key, local_stamp.as_inferred_deletion(frame.seen), None))
                self._apply_entry(prefix_state, deleted[-1], store)
            elif local_stamp.ms <= frame.floor:
                (current,) = store.keys.get_latest_many([key])
                self._reissue_write(
                    prefix_state, ReplicatedKeyEntry(key, local_stamp, current and current.value), None, frame.floor
                )
        if deleted:
            self._outbox.append(
                ReplicatedKeyWrites(self.local_datacenter, prefix_state.prefix, deleted, floor=prefix_state.floor)
            )

    def _merge_writer_progress(self, prefix_state: ReplicatedPrefixState, frame: ReplicatedKeyFrame) -> None:
        advanced = {
            writer: sequence
            for writer, sequence in frame.seen.items()
            if writer != self.writer
            and sequence > prefix_state.seen.get(writer, 0)
            and writer in self.writer_datacenters
        }
        prefix_state.seen |= advanced
        self._outbox += [
            ReplicatedKeyWrites(self.writer_datacenters[writer], prefix_state.prefix, (), {writer: advanced[writer]})
            for writer in advanced
        ]

    def _forward_accepted_writes(
        self, prefix_state: ReplicatedPrefixState, accepted: list[ReplicatedKeyEntry], floor: int
    ) -> None:
        """Queues accepted remote writes for export under their originating datacenters, so that a datacenter that
        replicates through this one receives them in their original form."""
        by_datacenter: dict[str, list[ReplicatedKeyEntry]] = {}
        for entry in accepted:
            by_datacenter.setdefault(self.writer_datacenters[entry.stamp.writer], []).append(entry)
        self._outbox += [
            ReplicatedKeyWrites(datacenter, prefix_state.prefix, entries, floor=floor)
            for datacenter, entries in by_datacenter.items()
        ]


def _get_stored_bytes(entry: ReplicatedKeyEntry) -> int:
    return 0 if entry.value is None else VERSION_OVERHEAD_BYTES + len(entry.key) + len(entry.value)


def _would_have_tombstone(stamp: VersionStamp, floor: int) -> bool:
    """Returns whether the tombstone of this write would still be retained if the key had been deleted."""
    return not floor or stamp.ms > floor


def _is_valid_entry(
    entry: ReplicatedKeyEntry, prefix_state: ReplicatedPrefixState, cluster_version: ClusterVersion
) -> bool:
    key, _, value = entry
    is_valid_key = 0 < len(key) <= limits.KEY_BYTES_MAX and key.startswith(prefix_state.prefix)
    return is_valid_key and len(value or b"") <= cluster_version.value_bytes_max
