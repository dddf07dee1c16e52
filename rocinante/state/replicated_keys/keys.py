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
from typing import Final, NamedTuple

from rocinante import limits
from rocinante.state import constants
from rocinante.state.cluster_versions import ClusterVersion
from rocinante.state.events import KvRevisionChanges
from rocinante.state.kv.lazy_delete import DeferredDeletion
from rocinante.state.kv.mvcc import KvStore
from rocinante.state.kv.versions import KeySpan, VersionChange, read_all_versions
from rocinante.state.replicated_keys.prefix_versions import BulkDeletion, BulkDeletionPart, ReplicatedPrefixState
from rocinante.state.replicated_keys.writes import (
    ENTRY_OVERHEAD_BYTES,
    DeferredTombstones,
    ReplicatedKeyEntry,
    ReplicatedKeyFrame,
    ReplicatedKeyFrameKind,
    ReplicatedKeyWrites,
    VersionStamp,
    last_writer_wins_key,
    next_version_stamp,
    reissued_version_stamp,
)

_GC_FREEZE_ENTRIES: Final = 4096
"""`gc.freeze` is called after this many writes from other datacenters. Their objects are long-lived, and rescanning
them would pause the process for up to 150 ms during a large import."""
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


class ReplicatedKeys:
    """Replication state of the keys shared between datacenters. Assigns version stamps (a timestamp and a version
    vector) to local writes and merges remote ones."""

    def __init__(self, store: KvStore) -> None:
        self._store = store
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
        """Sets the local datacenter name and the prefixes to replicate. Returns whether either changed."""
        if (local_datacenter, prefixes) == (self.local_datacenter, self.prefixes):
            return False
        self.write_sequence += 1
        old_states, self.prefix_states = self.prefix_states, {}
        for prefix in prefixes:
            existing = old_states.pop(prefix) if prefix in old_states else None
            self.prefix_states[prefix] = existing or ReplicatedPrefixState(prefix, self.writer, self.write_sequence)
        self.local_datacenter, self.prefixes, self.prefixes_changed_index = local_datacenter, prefixes, index
        self.writer_datacenters[self.writer] = local_datacenter
        for prefix_state in old_states.values():  # keys keep their stamps if a prefix is lengthened or shortened
            self._migrate_version_stamps(prefix_state)
        return True

    def _migrate_version_stamps(self, old_state: ReplicatedPrefixState) -> None:
        for key, packed in old_state.live_stamps.items():
            if key.startswith(self.prefixes):
                self._find_prefix_state(key).live_stamps.set(key, packed)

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
            return next_version_stamp(stamp, 0, writer, self.write_sequence) if is_ambiguous else stamp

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
                elif self._merge_entry(prefix_state, entry, store, now_ms):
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
        reissued = entry._replace(stamp=stamp)
        self._outbox.append(
            ReplicatedKeyWrites(
                self.local_datacenter, prefix_state.prefix, (reissued,), {self.writer: self.write_sequence}
            )
        )

    # --- remote writes

    def import_frames(
        self, frames: Sequence[ReplicatedKeyFrame], store: KvStore, cluster_version: ClusterVersion, now_ms: int
    ) -> tuple[int, list[KvRevisionChanges]]:
        """Merges writes from other datacenters according to the conflict resolution rules. Returns the number of
        rejected (invalid or oversized) writes, and the events of each frame that changed something."""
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
            for entry in frame.entries:
                if not _is_valid_entry(entry, prefix_state, cluster_version):
                    rejected += 1
                elif self._merge_entry(prefix_state, entry, store, now_ms):
                    accepted.append(entry)
            self._flush_deletes(store)
            if is_listing:
                self._delete_keys_missing_in_sync(prefix_state, frame, store)
                self._flush_deletes(store)
            changes = store.commit()
            if changes is not None:
                events.append(changes)
            self._forward_accepted_writes(prefix_state, accepted, frame.floor)
            self._imports_since_freeze += len(frame.entries)
        if self._imports_since_freeze >= _GC_FREEZE_ENTRIES:
            self._imports_since_freeze = 0
            gc.freeze()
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

    def _merge_entry(
        self, prefix_state: ReplicatedPrefixState, entry: ReplicatedKeyEntry, store: KvStore, now_ms: int
    ) -> bool:
        """Resolves a remote write against the key's current write. Returns whether the remote write won and was
        applied."""
        key, stamp, value = entry
        if key in self._pending_deletes:
            self._flush_deletes(store)
        (current,) = store.keys.get_latest_many([key])
        local_value = None if current is None else current.value
        local_stamp = self._get_version_stamp(prefix_state, key, is_live=current is not None)
        if local_stamp is not None and local_stamp.write_id == stamp.write_id:
            if value is not None or current is None:
                return False
            self._apply_entry(prefix_state, entry, store)  # same write, but the source knows that it was deleted
            return True
        if stamp.writer == self.writer or prefix_state.seen.get(stamp.writer, 0) >= stamp.sequence:
            return False
        superseded = None
        if local_stamp is not None:
            remote_saw_local, local_saw_remote = stamp.has_seen(local_stamp), local_stamp.has_seen(stamp)
            is_later = last_writer_wins_key(stamp, self.writer_datacenters) > last_writer_wins_key(
                local_stamp, self.writer_datacenters
            )
            wins = remote_saw_local if remote_saw_local != local_saw_remote else is_later
            if not remote_saw_local and not local_saw_remote:
                if local_value != value:
                    sides = (
                        self._describe_conflicting_write(stamp, value),
                        self._describe_conflicting_write(local_stamp, local_value),
                    )
                    self._record_conflict(
                        WriteConflict(key, now_ms, *(sides if wins else sides[::-1])), sides[0].datacenter
                    )
                stamp, local_stamp = stamp.with_concurrent_write(local_stamp), local_stamp.with_concurrent_write(stamp)
            if not wins:
                prefix_state.update_version_stamp(key, local_stamp, is_live=current is not None)
                if is_later:
                    self._reissue_write(
                        prefix_state, ReplicatedKeyEntry(key, local_stamp, local_value), stamp, stamp.ms
                    )
                return False
            superseded = None if is_later else local_stamp
        entry = ReplicatedKeyEntry(key, stamp, value)
        self._apply_entry(
            prefix_state,
            entry,
            store,
            only_stamp=value == local_value and superseded is None and local_stamp is not None,
        )
        if superseded is not None:
            self._reissue_write(prefix_state, entry, superseded, superseded.ms)
        elif value is not None and current is None and stamp.ms <= prefix_state.floor:
            # The tombstone of a later deletion may have been discarded. Reissuing the write makes it win everywhere.
            self._reissue_write(prefix_state, entry, None, prefix_state.floor)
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
            store.put(key, value, 0)
        self._record_version_stamp(prefix_state, key, stamp, is_live=value is not None)

    def _flush_deletes(self, store: KvStore) -> None:
        if self._pending_deletes:
            keys, self._pending_deletes = self._pending_deletes, {}
            store.delete_if_present(list(keys))

    def _record_conflict(self, conflict: WriteConflict, source_datacenter: str) -> None:
        self.conflicts.append(conflict)
        self.conflict_counts[source_datacenter] = self.conflict_counts.get(source_datacenter, 0) + 1

    def _describe_conflicting_write(self, stamp: VersionStamp, value: bytes | None) -> ConflictingWrite:
        size = DELETED_SIZE if value is None else len(value)
        return ConflictingWrite(
            self.writer_datacenters[stamp.writer],
            stamp.ms,
            (value or b"")[: constants.LINK_CONFLICT_VALUE_BYTES_MAX],
            size,
        )

    def _delete_keys_missing_in_sync(
        self, prefix_state: ReplicatedPrefixState, frame: ReplicatedKeyFrame, store: KvStore
    ) -> None:
        """Deletes the keys that are missing from a full key listing even though the sending datacenter had seen them.

        The deletions are exported as changes of this datacenter, not of each key's writer. Otherwise, a writer that
        uses this datacenter as a hub would never receive them."""
        listed = {entry.key for entry in frame.entries}
        deleted: list[ReplicatedKeyEntry] = []
        for key in read_all_versions(store.keys, KeySpan(frame.first, frame.stop), store.read_revision)[0]:
            local_stamp = None if key in listed else prefix_state.get_version_stamp(key, is_live=True)
            if local_stamp is None:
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


def _is_valid_entry(
    entry: ReplicatedKeyEntry, prefix_state: ReplicatedPrefixState, cluster_version: ClusterVersion
) -> bool:
    key, _, value = entry
    is_valid_key = 0 < len(key) <= limits.KEY_BYTES_MAX and key.startswith(prefix_state.prefix)
    return is_valid_key and len(value or b"") <= cluster_version.value_bytes_max
