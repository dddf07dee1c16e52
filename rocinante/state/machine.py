"""The replicated state machine, which holds keys, leases, flows, stick tables, users and client sessions. It performs
no I/O and is deterministic: the same log entries produce the same state on every node.

A single thread calls `apply`, in log order. All other methods can be called from any thread, and hold `lock` only for a
bounded time. A large read proceeds in chunks at a fixed revision, and `apply` can run between the chunks. The caller
owns the results of a read. No code in `state/` reads a clock. Disk access goes only through `BackendFactory`, and the
only randomness is the secrets of the hash index. Neither affects a result."""

import gc
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing
from threading import Lock
from typing import Final, NamedTuple
from weakref import WeakSet

from rocinante.errors import InvalidArgument, ResourceExhausted
from rocinante.flows import BatchKind, FlowFilter
from rocinante.flows.matching import may_match_kind
from rocinante.pb.etcd import rpc_pb2
from rocinante.state import constants
from rocinante.state.applier import CommandApplier
from rocinante.state.auth_store import AuthStore
from rocinante.state.cluster_versions import ClusterVersion
from rocinante.state.command import AppliedEntry
from rocinante.state.datacenter_links.digest import FlowDigest
from rocinante.state.datacenter_links.export import LinkExportReads
from rocinante.state.events import KvRevisionChanges
from rocinante.state.kv import errors
from rocinante.state.kv.backend import IN_MEMORY, BackendFactory
from rocinante.state.kv.disk import DiskBackend
from rocinante.state.kv.folders import FolderPage, read_folders
from rocinante.state.kv.prev_kv import DeletingRequest, PrevKvReader, should_defer_prev_kv
from rocinante.state.kv.revision_reader import KvView, LargeRangeReader, PinnedKvView, read_events_since, read_range
from rocinante.state.kv.validation import check_range_request, check_txn_request, txn_is_readonly
from rocinante.state.kv.versions import Version
from rocinante.state.kv.writer import check_txn_branch, execute_txn_branch, select_txn_branch
from rocinante.state.lease_reads import LeaseReads
from rocinante.state.log_epochs import HistoryToken, LogEpochs
from rocinante.state.replicated_state import Alarms, ReplicatedState
from rocinante.state.snapshot.encode import FrozenState
from rocinante.state.snapshot.restore import restore_state
from rocinante.state.stick_tables.reads import StickTableReads
from rocinante.tables import constants as table_constants
from rocinante.tables.events import FlowChangeEvent
from rocinante.tables.flow_reads import AppliedPosition, FlowReadMixin


class KvEventPage(NamedTuple):
    """A page of key events grouped by revision, oldest first. The next page starts at `next_revision`. If that equals
    `revision` + 1, there are currently no more events."""

    changes: list[KvRevisionChanges]
    next_revision: int
    revision: int


_GC_FREEZE_OBJECTS_MIN: Final = 200_000


class _UnlockedSection:
    """Context manager that temporarily releases the state lock for readers and disables the garbage collector. It is
    used while many objects are allocated, because repeated collections would take longer than the allocations."""

    def __init__(self, lock: Lock) -> None:
        self._lock = lock

    def __enter__(self) -> None:
        gc.disable()
        self._lock.release()

    def __exit__(self, *_: object) -> None:
        self._lock.acquire()
        if gc.get_count()[0] > _GC_FREEZE_OBJECTS_MIN:
            gc.freeze()  # the objects are long-lived, and scanning them now would pause the process for 0.1 s
        gc.enable()


class StateMachine(FlowReadMixin, LeaseReads, LinkExportReads, StickTableReads):
    """Applies committed log entries to the replicated state, and serves reads and snapshots of it."""

    def __init__(self, keys: BackendFactory | None = None) -> None:
        """Creates an empty state machine, whose keys are in memory. `keys` creates the key stores for restored
        snapshots, which by default are also in memory."""
        self.lock: Lock = Lock()
        self._key_source = keys or IN_MEMORY
        self._apply_lock = Lock()
        """Held for the entire application of an entry, because `lock` may be released partway through."""
        self._unlocked = _UnlockedSection(self.lock)
        self.on_deferred_deletion: Callable[[], None] = lambda: None
        """Callback invoked when a large deletion has been deferred and must be completed with `run_deletion_step`."""
        self.on_flow_changes: Callable[[Sequence[FlowChangeEvent] | None], None] = lambda _changes: None
        """Callback that receives an entry's flow changes before the next entry is applied, or None after a snapshot has
        replaced the state. It may read the state."""
        self.on_time_correction: Callable[[], None] = lambda: None
        """Callback invoked after an entry has shifted the times of the flows, which causes no event."""
        self.flush_keys: Callable[[int], object] = lambda _revision: None
        """Callback that blocks until all key changes up to a revision are on disk, if keys are stored on disk. Call it
        before a long scan of all keys, so that the scan does not block other threads. Raises StorageError."""
        self._install_state(ReplicatedState())
        self._position = AppliedPosition(0, 0)
        self._frozen_states: WeakSet[FrozenState] = WeakSet()

    def _install_state(self, state: ReplicatedState) -> None:
        state.store.locks = self.lock, self._apply_lock
        # (the callback is assigned later).
        state.store.on_deferred = lambda: self.on_deferred_deletion()  # noqa: PLW0108
        self._state, self._applier = state, CommandApplier(state, self._unlocked)
        self._tables = state.tables

    def apply(self, index: int, term: int, data: bytes) -> AppliedEntry:
        """Applies one committed log entry. Empty data only advances the position. Invalid data changes nothing and
        produces an error outcome, never an exception.

        Raises ValueError if `index` is not greater than the last applied index, which is a bug in the caller."""
        with self._apply_lock, self.lock:
            if index <= self._state.index:
                raise ValueError(f"entry {index} cannot be applied after entry {self._state.index}")
            corrections = self._state.time_corrections
            applied = self._applier.apply(index, term, data)
            self._position = AppliedPosition(index, term)
        if applied.events is not None and applied.events.flows:
            self.on_flow_changes(applied.events.flows)
        if self._state.time_corrections != corrections:
            self.on_time_correction()
        return applied

    def upgrade_cluster_version(self, index: int, term: int, data: bytes) -> None:
        """Applies a RULES log entry, which upgrades the cluster version. Raises ValueError if this release does not
        support the version or the entry is out of order, in which case the node must stop."""
        with self.lock:
            if index <= self._state.index:
                raise ValueError(f"entry {index} cannot be applied after entry {self._state.index}")
            self._applier.upgrade_cluster_version(index, term, data)
            self._position = AppliedPosition(index, term)

    def track_reassignments(self, flow_filter: FlowFilter) -> None:
        """Sets `FlowChangeEvent.reassigned` in all later PUT events that may match a filter, which costs a lookup per
        written record."""
        kinds = {kind for kind in BatchKind if may_match_kind(flow_filter, kind)}
        if not kinds <= self._tables.reassignment_kinds:
            with self.lock:
                self._tables.reassignment_kinds |= kinds

    def track_holders(self) -> None:
        """Sets `FlowChangeEvent.holders` in all later DELETE events, which takes 8 bytes per flow."""
        if self._tables.holders is None:
            with self.lock:
                self._tables.track_holders()

    # --- Values that are read without the lock

    @property
    def position(self) -> AppliedPosition:
        return self._position

    def history_token(self, index: int) -> bytes:
        """Returns the token that identifies the log up to an applied index (`log_epochs.py`), or empty bytes."""
        return self._state.log_epochs.get_token(index)

    def is_in_history(self, token: bytes) -> bool:
        """Returns whether this node has applied the position of a history token. Raises InvalidArgument."""
        applied_index = self._position.index  # read first, because an entry updates its epoch before the position
        return self._state.log_epochs.contains(HistoryToken.decode(token), applied_index)

    @property
    def cluster_version(self) -> ClusterVersion:
        """The cluster version under which commands are currently applied."""
        return self._state.cluster_version

    @property
    def auth_store(self) -> AuthStore:
        """The etcd users and roles. The object is immutable and is replaced on every change."""
        return self._state.auth_store

    @property
    def etcd_alarms(self) -> Alarms:
        """The alarms that clients have activated through the etcd API."""
        return self._state.alarms

    @property
    def revision(self) -> int:
        """The current revision of the key-value store. As in etcd, an empty store has revision 1."""
        return self._state.store.revision

    @property
    def compacted_revision(self) -> int:
        """The revision of the last compaction, or 0 if there has been none."""
        return max(0, self._state.store.compacted)

    @property
    def now_ms(self) -> int:
        """The cluster time in Unix milliseconds as of the last CLOCK command, or 0 before the first one."""
        return self._state.now_ms

    @property
    def time_corrections(self) -> int:
        """The number of times that the cluster time has been corrected (`time_correction.py`)."""
        return self._state.time_corrections

    @property
    def uptime_ms(self) -> int:
        """The total time for which the cluster has had a leader, as of the last UPTIME command."""
        return self._state.uptime_ms

    @property
    def disk_keys(self) -> DiskBackend | None:
        """The on-disk key store, or None if keys are in memory. Every `restore` replaces the object."""
        keys = self._state.store.base_backend
        return keys if isinstance(keys, DiskBackend) else None

    def mark_keys_saved(self, name: str, compacted: int, *, is_referenced: bool = True) -> None:
        """Records that a snapshot of the state with the key store `name` is durable, so that a restart begins from it.
        `compacted` is the snapshot's compacted revision. `is_referenced` is False if the snapshot contains the keys
        instead of referring to the store."""
        with self.lock:
            store, keys = self._state.store, self.disk_keys
            if keys is not None and keys.name == name:
                store.snapshot_compacted = max(store.snapshot_compacted, compacted)
                keys.is_in_snapshot = keys.is_in_snapshot or is_referenced
                keys.allow_compaction(store.safe_compact_revision)

    @property
    def is_deleting(self) -> bool:
        """Whether a large key deletion is still being applied incrementally by `run_deletion_step`. `freeze` completes
        that work first."""
        store = self._state.store
        return store.keys is not store.base_backend

    @property
    def pending_deletions(self) -> int:
        """The number of deferred large key deletions that have not completed yet."""
        return len(self._state.store.deferred_deletions)

    def run_deletion_step(self) -> bool:
        """Executes one step of a large deletion that has already been acknowledged. Returns whether there was any work.
        It does not affect read results, so it can be called at any time."""
        return self._state.store.run_deletion_step()

    def finish_key_preload(self) -> None:
        """Switches reads to memory after all keys on disk have been loaded (`DiskBackend.finish_reload`)."""
        with self._apply_lock, self.lock:
            if (keys := self.disk_keys) is not None:
                keys.finish_key_reload()

    @property
    def compaction_awaits_snapshot(self) -> bool:
        """Whether a compaction must wait for the next snapshot before it can free disk space."""
        store = self._state.store
        return self.disk_keys is not None and store.compacted > store.snapshot_compacted

    def pin_keys(self) -> Callable[[], None]:
        """Prevents the removal of key versions from disk until the returned function is called."""
        return self._state.store.pin(self.lock)

    def keys_count(self) -> int:
        return len(self._state.store.keys)

    def sessions_count(self) -> int:
        return len(self._state.sessions)

    def has_session(self, session: int) -> bool:
        return session in self._state.sessions

    @property
    def flow_records_written(self) -> int:
        """The number of flow records applied since the process started or last installed a snapshot from the leader."""
        return self._applier.flow_records

    @property
    def stick_entries_written(self) -> int:
        """The number of stick table entries applied since the process started or last installed a snapshot from the
        leader."""
        return self._state.sticks.entries_written

    def sizes(self) -> dict[str, int]:
        """Returns the object counts and memory sizes of the state, for metrics. `kv_history` is the number of retained
        key changes. `kv_bytes`, `flow_bytes` and `stick_bytes` are approximate."""
        with self.lock:
            state = self._state
            return {
                "keys": len(state.store.keys),
                "kv_history": state.store.keys.history_size,
                "kv_bytes": state.store.keys.size_bytes,
                "leases": len(state.leases),
                "sessions": len(state.sessions),
                "session_results": state.sessions.outcomes_count,
                "session_result_bytes": state.sessions.outcome_bytes,
                "flows": state.tables.count(),
                "flow_bytes": state.tables.size_bytes(),
                "flow_origins": len(state.tables.tables),
                "stick_entries": state.sticks.count(),
                "stick_bytes": state.sticks.size_bytes(),
                "stick_tables": len(state.sticks.stores),
            }

    def release_memory(self) -> Iterator[int]:
        """Returns the memory of emptied stores to the kernel in steps of `FLOW_RELEASE_STEP_BYTES` (under 0.5 ms each),
        and yields the bytes released per step. Stores that a snapshot is still reading are left for the next call."""
        with self.lock:
            tables, sticks = self._state.tables, self._state.sticks
            dropped, sticks.retired_rows = [*tables.retired_stores, *sticks.retired_rows], []
            stores = [store for store in dropped if not store.frozen_views]
            tables.retired_stores = [store for store in dropped if store.frozen_views]
        while stores:
            yield from stores.pop().release_memory(table_constants.FLOW_RELEASE_STEP_BYTES)

    # --- Keys. No method holds the lock while it waits for disk I/O.

    def key_reads_may_block(self) -> bool:
        """Returns whether reading keys may currently block on disk I/O."""
        return self._state.store.base_backend.may_block

    def prefetch_keys(self, keys: Sequence[bytes]) -> None:
        """Prefetches the disk data for these keys, so that a later lookup under the lock does not block."""
        if (stored := self.disk_keys) is not None:
            stored.prefetch(keys)

    def kv_range(self, request: rpc_pb2.RangeRequest, *, may_truncate: bool = False) -> rpc_pb2.RangeResponse:
        """Executes an etcd range request.

        Raises InvalidArgument, OutOfRange for a compacted or future revision, or ResourceExhausted if the response
        exceeds `RANGE_RESPONSE_BYTES_MAX`. With `may_truncate`, an oversized response is truncated and has `more` set
        instead."""
        check_range_request(request)
        if not request.range_end and not self.key_reads_may_block():
            with self.lock:
                return read_range(KvView(self._state.store), request)
        view = PinnedKvView(self._state.store, self.lock)
        try:
            return read_range(view, request, allow_truncation=may_truncate)
        finally:
            view.close()

    def kv_folders(self, request: rpc_pb2.RangeRequest, prefix: bytes, delimiter: str) -> FolderPage:
        """Returns a page of the keys and folders in a range under `prefix`. Raises InvalidArgument or OutOfRange."""
        check_range_request(request)
        with closing(PinnedKvView(self._state.store, self.lock)) as view:
            return read_folders(view, request, prefix, delimiter)

    def kv_large_range(self, request: rpc_pb2.RangeRequest) -> LargeRangeReader:
        """Returns a reader that produces the response to a range request of any size in chunks."""
        check_range_request(request)
        return LargeRangeReader(self._state.store, self.lock, request)

    def kv_latest_versions(self, keys: Sequence[bytes]) -> tuple[int, list[Version | None]]:
        """Returns the current revision and the latest version of each of these keys."""
        self.prefetch_keys(keys)
        with self.lock:
            store = self._state.store
            revision, stored = store.read_revision, store.keys
            latest = stored.get_latest_many(keys, skip_values=True)
        versions = stored.load_values(list(zip(keys, latest, strict=True)))
        if versions.count(None) > latest.count(None):  # a key changed and a compaction removed its old version
            return self.kv_latest_versions(keys)
        return revision, versions

    def kv_has_large_prev_kvs(self, request: DeletingRequest) -> bool:
        """Returns whether a write requests so many previous values that they must be read with `kv_deleted_values`."""
        with self.lock:
            return should_defer_prev_kv(self._state.store, request)

    def kv_deleted_values(self, request: DeletingRequest) -> PrevKvReader:
        """Returns a reader for the values that a write deletes. The caller must close it."""
        return PrevKvReader(self._state.store, self.lock, request)

    def kv_txn_read(self, request: rpc_pb2.TxnRequest) -> rpc_pb2.TxnResponse:
        """Executes a read-only transaction (see `txn_is_readonly`). Raises the same errors as `kv_range`."""
        txn = check_txn_request(request, self.cluster_version)
        if not txn_is_readonly(request):
            raise InvalidArgument(
                "request_txn", "contains writes, so it must be proposed instead of executed as a read"
            )
        view = PinnedKvView(self._state.store, self.lock)
        try:
            branch = select_txn_branch(view, txn)
            check_txn_branch(view, branch)
            response = rpc_pb2.TxnResponse()
            execute_txn_branch(view, branch, response)
            response.header.revision = view.revision
            return response
        finally:
            view.close()

    def kv_events_since(
        self,
        start_revision: int,
        key: bytes = b"\0",
        range_end: bytes = b"\0",
        limit: int = constants.KV_EVENTS_PAGE_CHANGES_MAX,
    ) -> KvEventPage:
        """Returns a page of events starting at `start_revision`, for one key (empty `range_end`), a range, or by
        default all keys.

        Scans about `limit` changes, at most `KV_EVENTS_PAGE_CHANGES_MAX`. Raises InvalidArgument. Raises OutOfRange if
        the revision has been compacted, in which case the watcher must first read the current keys."""
        if not key:
            raise errors.empty_key()
        if limit < 1:
            raise InvalidArgument("limit", f"must be positive, got {limit}")
        limit = min(limit, constants.KV_EVENTS_PAGE_CHANGES_MAX)
        while (page := read_events_since(self._state.store, start_revision, key, range_end, limit)) is None:
            while self.run_deletion_step():
                pass
        return KvEventPage(*page)

    # --- Snapshots

    def freeze(self) -> FrozenState:
        """Captures a point-in-time view of the state that can be read later. Raises ResourceExhausted if
        `FROZEN_STATES_MAX` views are already open.

        It waits for the entry that is being applied and then takes at most a few milliseconds. Close the view as soon
        as it is no longer needed."""
        while self.run_deletion_step():  # in small steps, in case this is not the apply thread
            pass
        with self._apply_lock, self.lock:
            self._state.store.finish_deletions()
            if sum([not existing.closed for existing in self._frozen_states]) >= constants.FROZEN_STATES_MAX:
                raise ResourceExhausted(
                    f"cannot snapshot the state: {constants.FROZEN_STATES_MAX} snapshots are already in progress"
                )
            frozen = FrozenState(self._state, self.lock)
            self._frozen_states.add(frozen)
            return frozen

    def flows_digest(self, origin: str, after_ms: int) -> FlowDigest:
        """Takes a point-in-time view of one datacenter's flows between two log entries, and returns an object that
        computes their digest incrementally. The caller must close it."""
        with self._apply_lock, self.lock:
            return FlowDigest(self._state.tables.get_stores(origin), self._state.index, after_ms, self.lock)

    def advance_index_and_revision(self, entries: int, revisions: int) -> AppliedPosition:
        """Advances the log index and revision to start a new cluster from this state, so that no number that the
        original cluster has used since is reused.

        A client that watches from one of the old numbers is notified that its events are no longer available, and
        restarts from the current state. Linked datacenters see a new cluster: the incarnation is cleared, and a more
        recent replica may replace its flows."""
        with self.lock:
            state = self._state
            state.store.skip_revisions(revisions)
            state.replicated_keys.retire_writer_id()
            links = state.tables.links
            if links.tracks_changes:
                links.history = links.history.for_restored_cluster(links.incarnation, state.index)
                for origin in state.tables.tables.keys() - links.imports.keys():
                    state.tables.mark_origin_for_sweep(origin)
            state.index += entries
            state.log_epochs = LogEpochs()
            links.incarnation = 0
            state.reset_change_tracking()
            self._position = AppliedPosition(state.index, state.term)
            return self._position

    def restore(self, chunks: Iterable[bytes]) -> AppliedPosition:
        """Replaces the entire state with the content of a snapshot. If the snapshot is invalid, raises `SnapshotError`
        (a ValueError) and leaves the state unchanged.

        Frozen states are not affected."""
        state, old_keys = restore_state(chunks, self._key_source), self._state.store.base_backend
        with self.lock:
            old_tables, links = self._state.tables, state.tables.links
            links.hold_ms, links.started_ms = old_tables.links.hold_ms, old_tables.links.started_ms
            state.tables.retired_stores = [*old_tables.get_all_stores(), *self._state.sticks.all_row_stores()]
            state.tables.reassignment_kinds = old_tables.reassignment_kinds
            if old_tables.holders is not None:
                state.tables.track_holders()
            self._applier.close()
            self._install_state(state)
            self._position = AppliedPosition(state.index, state.term)
        self._key_source.release(old_keys)
        self.on_flow_changes(None)
        return self._position
