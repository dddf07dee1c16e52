"""Conflict resolution for keys that are replicated between datacenters.

For each key, every datacenter keeps the write with the greatest stamp. Deletions are writes too, but only a limited
number of tombstones is retained. This is safe because each cluster tracks, for every other writer, the sequence number
up to which it has merged that writer's writes (K2 in docs/internals/links.md). If an older write arrives again and its
key is missing locally, the key has since been deleted. The write is therefore ignored, whichever datacenter sends
it."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from rocinante import limits
from rocinante.state import constants
from rocinante.state.cluster_versions import ClusterVersion
from rocinante.state.events import KvRevisionChanges
from rocinante.state.kv.mvcc import KvStore
from rocinante.state.kv.versions import VERSION_OVERHEAD_BYTES, KeySpan, Version, read_all_versions
from rocinante.state.replicated_keys.keys import DELETED_SIZE, ConflictingWrite, ReplicatedKeys, WriteConflict
from rocinante.state.replicated_keys.prefix_versions import ReplicatedPrefixState
from rocinante.state.replicated_keys.writes import (
    ReplicatedKeyEntry,
    ReplicatedKeyFrame,
    ReplicatedKeyFrameKind,
    ReplicatedKeyWrites,
    VersionStamp,
    last_writer_wins_key,
    next_version_stamp,
)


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


class KeyMerger:
    """Applies one link command to the replicated keys. Each public method commits its changes to the store."""

    def __init__(self, keys: ReplicatedKeys, store: KvStore) -> None:
        self._keys = keys
        self._store = store
        self._pending_deletes: dict[bytes, None] = {}
        """Keys deleted by remote writes but not yet removed from the store. Deleting them in one batch is faster."""

    def import_frames(
        self, frames: Sequence[ReplicatedKeyFrame], cluster_version: ClusterVersion, now_ms: int, conditions: KeyImport
    ) -> tuple[int, list[KvRevisionChanges]]:
        """Merges writes from other datacenters according to the conflict resolution rules. Returns the number of
        rejected (invalid or oversized) writes, and the events of each frame that changed something."""
        rejected = 0
        events: list[KvRevisionChanges] = []
        for frame in frames:
            prefix_state = self._keys.prefix_states.get(frame.prefix)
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
            self._flush_deletes()
            if is_listing:
                self._delete_keys_missing_in_sync(prefix_state, frame, is_repair=conditions.is_repair)
                self._flush_deletes()
            changes = self._store.commit()
            if changes is not None:
                events.append(changes)
            self._forward_accepted_writes(prefix_state, accepted, frame.floor)
        if conditions.skipped_bytes:
            return rejected, events  # progress past a skipped write would declare its key deleted, in all datacenters
        for frame in frames:
            if frame.kind is ReplicatedKeyFrameKind.SEEN and frame.prefix in self._keys.prefix_states:
                self._merge_writer_progress(self._keys.prefix_states[frame.prefix], frame)
        return rejected, events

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
        events: list[KvRevisionChanges] = []
        for frame in frames:
            prefix_state = self._keys.prefix_states.get(frame.prefix)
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
                self._flush_deletes()
            if (changes := self._store.commit()) is not None:
                events.append(changes)
            self._forward_accepted_writes(prefix_state, accepted, frame.floor)
        return events

    def expire_remote_keys(self, datacenter: str, keys: Iterable[bytes]) -> KvRevisionChanges | None:
        """Deletes those of `keys` whose leases still belong to `datacenter`. Like any expiry, each deletion is as old
        as the write that it deletes. Returns the events."""
        for key in dict.fromkeys(key for key in keys if key and key.startswith(self._keys.prefixes)):
            prefix_state = self._keys.find_prefix_state(key)
            (current,) = self._store.keys.get_latest_many([key], skip_values=True)
            stamp = prefix_state.get_live_version_stamp(key)
            if current is None or current.lease or self._keys.get_lease_owner(stamp) != datacenter:
                continue
            self._keys.write_sequence += 1
            tombstone = next_version_stamp(stamp, 0, self._keys.writer, self._keys.write_sequence)
            entry = ReplicatedKeyEntry(key, tombstone._replace(lease=stamp.lease), None)
            self._apply_entry(prefix_state, entry)
            self._keys.export_own_write(prefix_state, entry)
        self._flush_deletes()
        return self._store.commit()

    def _register_writers(self, names: Mapping[int, str]) -> bool:
        """Registers the IDs of new writing clusters and their datacenters. Returns False if that would exceed the limit
        on such IDs."""
        new = {writer: name for writer, name in names.items() if writer not in self._keys.writer_datacenters}
        if len(self._keys.writer_datacenters) + len(new) > constants.LINK_WRITERS_MAX:
            return False
        self._keys.writer_datacenters |= new
        return True

    def _has_capacity(self, size: int, conditions: KeyImport) -> bool:
        return conditions.ceiling_bytes is None or self._keys.imported_bytes + size <= conditions.ceiling_bytes

    def _reserve_capacity(self, entry: ReplicatedKeyEntry, conditions: KeyImport, *, is_full: bool) -> bool:
        """Counts a write against the capacity, or as skipped. Returns whether it fits, as a deletion always does."""
        if entry.value is None or conditions.ceiling_bytes is None:
            return True
        size = _get_stored_bytes(entry)
        if is_full or not self._has_capacity(size, conditions):
            conditions.skipped_bytes += size
            return False
        self._keys.imported_bytes += size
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
        key, stamp, value = entry
        if key in self._pending_deletes:
            self._flush_deletes()
        (current,) = self._store.keys.get_latest_many([key])
        local_value = None if current is None else current.value
        local_stamp = self._keys.get_version_stamp(prefix_state, key, is_live=current is not None)
        if local_stamp is not None and local_stamp.write_id == stamp.write_id:
            local = ReplicatedKeyEntry(key, local_stamp, local_value)
            return self._merge_same_write(prefix_state, entry, local, conditions)
        if stamp.writer == self._keys.writer or prefix_state.seen.get(stamp.writer, 0) >= stamp.sequence:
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
                # Another datacenter regards this one as absent, but the lease is alive.
                self._keys.reissue_write(prefix_state, local, stamp, max(stamp.ms, local_stamp.ms))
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
                    self._keys.reissue_write(prefix_state, local._replace(stamp=local_stamp), stamp, stamp.ms)
                return False
            superseded = None if is_later else local_stamp
            only_stamp = is_later and value == local_value and not self._changes_lease(stamp, local_stamp, current)
        entry = ReplicatedKeyEntry(key, stamp, value)
        self._apply_entry(prefix_state, entry, only_stamp=only_stamp)
        if superseded is not None:
            self._keys.reissue_write(prefix_state, entry, superseded, superseded.ms)
        elif value is not None and current is None and stamp.ms <= prefix_state.floor:
            # The tombstone of a later deletion may have been discarded. Reissuing the write makes it win everywhere.
            self._keys.reissue_write(prefix_state, entry, None, prefix_state.floor)
        return True

    def _is_later(self, stamp: VersionStamp, other: VersionStamp) -> bool:
        names = self._keys.writer_datacenters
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
            writer = self._keys.writer_datacenters[entry.stamp.writer]
            # No source is authoritative for a retired writer, so the greater one wins, as for stick entries.
            is_trusted = (conditions.trusts_source or {}).get(writer, entry.value > local.value)
            is_better = conditions.is_repair and writer != self._keys.local_datacenter and is_trusted
        if not (is_better and self._reserve_capacity(entry, conditions, is_full=False)):
            return False
        self._apply_entry(prefix_state, entry)
        return True

    def _changes_lease(self, stamp: VersionStamp, local_stamp: VersionStamp, current: Version | None) -> bool:
        """Returns whether an imported write attaches its key to another local lease, or detaches it."""
        if not self._keys.replicates_leases or current is None:
            return False
        if stamp.lease is not None and self._keys.get_lease_owner(stamp) == self._keys.local_datacenter:
            return stamp.lease.id != current.lease
        return bool(current.lease) and stamp.original_id != local_stamp.original_id

    def _reissue_lost_write(self, prefix_state: ReplicatedPrefixState, entry: ReplicatedKeyEntry) -> None:
        (current,) = self._store.keys.get_latest_many([entry.key])
        local_stamp = self._keys.get_version_stamp(prefix_state, entry.key, is_live=current is not None)
        if local_stamp is None or self._is_later(entry.stamp, local_stamp):
            self._apply_entry(prefix_state, entry)
            self._keys.reissue_write(prefix_state, entry, local_stamp, entry.stamp.ms)

    def _apply_entry(
        self, prefix_state: ReplicatedPrefixState, entry: ReplicatedKeyEntry, *, only_stamp: bool = False
    ) -> None:
        key, stamp, value = entry
        if value is None:
            self._pending_deletes[key] = None
        elif not only_stamp:
            self._flush_deletes()
            self._store.put(key, value, self._keys.restore_own_lease(stamp))
        self._keys.record_version_stamp(prefix_state, key, stamp, is_live=value is not None)

    def _flush_deletes(self) -> None:
        if self._pending_deletes:
            keys, self._pending_deletes = self._pending_deletes, {}
            self._store.delete_if_present(list(keys))

    def _record_conflict(
        self, remote: ReplicatedKeyEntry, local: ReplicatedKeyEntry, now_ms: int, *, remote_wins: bool
    ) -> None:
        theirs = self._describe_conflicting_write(remote.stamp, remote.value)
        ours = self._describe_conflicting_write(local.stamp, local.value)
        won, lost = (theirs, ours) if remote_wins else (ours, theirs)
        self._keys.conflicts.append(WriteConflict(remote.key, now_ms, won, lost))
        self._keys.conflict_counts[theirs.datacenter] = self._keys.conflict_counts.get(theirs.datacenter, 0) + 1

    def _describe_conflicting_write(self, stamp: VersionStamp, value: bytes | None) -> ConflictingWrite:
        size = DELETED_SIZE if value is None else len(value)
        return ConflictingWrite(
            self._keys.writer_datacenters[stamp.writer],
            stamp.ms,
            (value or b"")[: constants.LINK_CONFLICT_VALUE_BYTES_MAX],
            size,
        )

    def _delete_keys_missing_in_sync(
        self, prefix_state: ReplicatedPrefixState, frame: ReplicatedKeyFrame, *, is_repair: bool
    ) -> None:
        """Deletes the keys that are missing from a full key listing even though the sending datacenter had seen them.

        The deletions are exported as changes of this datacenter, not of each key's writer. Otherwise, a writer that
        uses this datacenter as a hub would never receive them."""
        listed = {entry.key for entry in frame.entries}
        deleted: list[ReplicatedKeyEntry] = []
        for key in read_all_versions(self._store.keys, KeySpan(frame.first, frame.stop), self._store.read_revision)[0]:
            local_stamp = None if key in listed else prefix_state.get_version_stamp(key, is_live=True)
            if local_stamp is None or (is_repair and _would_have_tombstone(local_stamp, frame.floor)):
                continue
            if frame.seen.get(local_stamp.writer, 0) >= local_stamp.sequence:
                deleted.append(ReplicatedKeyEntry(key, local_stamp.as_inferred_deletion(frame.seen), None))
                self._apply_entry(prefix_state, deleted[-1])
            elif local_stamp.ms <= frame.floor:
                (current,) = self._store.keys.get_latest_many([key])
                self._keys.reissue_write(
                    prefix_state, ReplicatedKeyEntry(key, local_stamp, current and current.value), None, frame.floor
                )
        if deleted:
            self._keys.outbox.append(
                ReplicatedKeyWrites(self._keys.local_datacenter, prefix_state.prefix, deleted, floor=prefix_state.floor)
            )

    def _merge_writer_progress(self, prefix_state: ReplicatedPrefixState, frame: ReplicatedKeyFrame) -> None:
        advanced = {
            writer: sequence
            for writer, sequence in frame.seen.items()
            if writer != self._keys.writer
            and sequence > prefix_state.seen.get(writer, 0)
            and writer in self._keys.writer_datacenters
        }
        prefix_state.seen |= advanced
        self._keys.outbox += [
            ReplicatedKeyWrites(
                self._keys.writer_datacenters[writer], prefix_state.prefix, (), {writer: advanced[writer]}
            )
            for writer in advanced
        ]

    def _forward_accepted_writes(
        self, prefix_state: ReplicatedPrefixState, accepted: list[ReplicatedKeyEntry], floor: int
    ) -> None:
        """Queues accepted remote writes for export under their originating datacenters, so that a datacenter that
        replicates through this one receives them in their original form."""
        by_datacenter: dict[str, list[ReplicatedKeyEntry]] = {}
        for entry in accepted:
            by_datacenter.setdefault(self._keys.writer_datacenters[entry.stamp.writer], []).append(entry)
        self._keys.outbox += [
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
