"""The replication state of the keys that are shared between datacenters, and the stamps of local writes. `merge.py`
resolves the writes of other datacenters against it."""

from collections import Counter, deque
from collections.abc import Iterable, Mapping
from copy import copy
from typing import Final, NamedTuple

from rocinante.state import constants
from rocinante.state.kv.lazy_delete import DeferredDeletion
from rocinante.state.kv.mvcc import KvStore
from rocinante.state.kv.versions import KeySpan, VersionChange
from rocinante.state.leases import LeaseTable
from rocinante.state.replicated_keys.prefix_versions import BulkDeletion, BulkDeletionPart, ReplicatedPrefixState
from rocinante.state.replicated_keys.writes import (
    ENTRY_OVERHEAD_BYTES,
    LEASE_TTL_S_MAX,
    DeferredTombstones,
    KeyLease,
    ReplicatedKeyEntry,
    ReplicatedKeyWrites,
    VersionStamp,
    decode_version_stamp,
    has_lease,
    next_version_stamp,
    reissued_version_stamp,
)
from rocinante.tables.mmap_array import CurrentLogEntry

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


class ReplicatedKeys:
    """Replication state of the keys shared between datacenters. Assigns version stamps (a timestamp and a version
    vector) to local writes."""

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
        self.outbox: list[ReplicatedKeyWrites] = []
        """The writes that the current log entry exports to other datacenters."""

    @property
    def spans(self) -> list[KeySpan]:
        """Returns the key range of each replicated prefix."""
        return [KeySpan(prefix_state.prefix, prefix_state.stop) for prefix_state in self.prefix_states.values()]

    def drain_outbox(self) -> tuple[ReplicatedKeyWrites, ...]:
        """Returns and clears the writes queued for other datacenters since the last call."""
        writes, self.outbox = tuple(self.outbox), []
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
                self.find_prefix_state(key).live_stamps.set(key, packed)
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

    def find_prefix_state(self, key: bytes) -> ReplicatedPrefixState:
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

    # --- leases

    def get_lease_owner(self, stamp: VersionStamp) -> str | None:
        """Returns the datacenter that expires the key of this write, or None if the key has no lease."""
        return None if stamp.lease is None else self.writer_datacenters.get(stamp.original_id[0])

    def restore_own_lease(self, stamp: VersionStamp) -> int:
        """Returns the local lease of an imported write, or 0. Only a write that this datacenter issued and lost has
        one. If the lease is lost too, it restarts with its old ID, so that its holder can keep it alive."""
        if stamp.lease is None or self.get_lease_owner(stamp) != self.local_datacenter:
            return 0
        self._leases.restore(stamp.lease.id, stamp.lease.ttl_s, self._entry.index)
        return stamp.lease.id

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
            self.outbox += self._assign_version_stamps(last_changes.values(), now_ms, {})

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
            [self.find_prefix_state(change.key).prefix for change in replicated if change.version.value is None]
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
        self.outbox += self._assign_version_stamps(last_changes.values(), now_ms, parts)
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

    def get_version_stamp(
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
            prefix_state = self.find_prefix_state(key)
            previous_stamp = self.get_version_stamp(prefix_state, key, is_live=previous is not None)
            if previous_stamp is None:
                stamp = VersionStamp(max(now_ms, prefix_state.floor + 1), self.writer, self.write_sequence)
            else:
                stamp = next_version_stamp(previous_stamp, now_ms, self.writer, self.write_sequence)
            if self.replicates_leases and version.lease and (lease := self._leases.all.get(version.lease)):
                stamp = stamp._replace(lease=KeyLease(version.lease, min(lease.ttl_s, LEASE_TTL_S_MAX)))
            if version.value is None and prefix_state.prefix in parts:
                prefix_state.add_bulk_tombstone(parts[prefix_state.prefix].bulk, key, stamp)
            else:
                self.record_version_stamp(prefix_state, key, stamp, is_live=version.value is not None)
            entries_by_prefix.setdefault(prefix_state.prefix, []).append(ReplicatedKeyEntry(key, stamp, version.value))
        seen = {self.writer: self.write_sequence}
        deferred = {prefix: part.exported for prefix, part in parts.items()}
        return [
            ReplicatedKeyWrites(self.local_datacenter, prefix, entries, seen, deferred=deferred.get(prefix))
            for prefix, entries in entries_by_prefix.items()
        ]

    def record_version_stamp(
        self, prefix_state: ReplicatedPrefixState, key: bytes, stamp: VersionStamp, *, is_live: bool
    ) -> None:
        self.latest_ms = max(self.latest_ms, stamp.ms)
        if is_live:
            prefix_state.put(key, stamp)
        else:
            prefix_state.add_tombstone(key, stamp, self._tombstones_max)

    def reissue_write(
        self, prefix_state: ReplicatedPrefixState, entry: ReplicatedKeyEntry, superseded: VersionStamp | None, ms: int
    ) -> None:
        """Reissues a write with a later timestamp and queues it for all datacenters. With its current timestamp, a
        write that lost the conflict here would win elsewhere."""
        self.write_sequence += 1
        stamp = reissued_version_stamp(entry.stamp, superseded, ms + 1, self.writer, self.write_sequence)
        self.record_version_stamp(prefix_state, entry.key, stamp, is_live=entry.value is not None)
        self.export_own_write(prefix_state, entry._replace(stamp=stamp))

    def export_own_write(self, prefix_state: ReplicatedPrefixState, entry: ReplicatedKeyEntry) -> None:
        self.outbox.append(
            ReplicatedKeyWrites(
                self.local_datacenter, prefix_state.prefix, (entry,), {self.writer: self.write_sequence}
            )
        )
