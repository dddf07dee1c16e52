"""The replicated state machine: keys, leases, flows, stick tables, users and client sessions. PURE and deterministic:
equal entries give equal states, on every node.

One thread calls `apply`, in log order. All other methods are for any thread, and hold `lock` for a bounded time only. A
large read works in pieces, at one revision, and `apply` goes on in between. The caller owns the results of a reading
method. No clock is read in `state/`. Disks come in only through `KeySource`, and randomness only through the secrets of
the hash index; neither changes a result.
"""

from __future__ import annotations

import gc
from collections.abc import Callable, Iterable, Iterator, Sequence
from threading import Lock
from typing import Final, NamedTuple
from weakref import WeakSet

from rocinante.errors import InvalidArgument, ResourceExhausted
from rocinante.pb.etcd import rpc_pb2
from rocinante.state import bounds
from rocinante.state.applier import Applier
from rocinante.state.auth_store import Accounts
from rocinante.state.command import Applied
from rocinante.state.events import KvChanges
from rocinante.state.kv import errors
from rocinante.state.kv.backend import IN_MEMORY, KeySource
from rocinante.state.kv.disk import DiskKeys
from rocinante.state.kv.prev_kv import DeletedValues, Write, deletes_many
from rocinante.state.kv.validation import check_range, check_txn, txn_is_readonly
from rocinante.state.kv.versions import Version
from rocinante.state.kv.view import LargeRange, PinnedView, View, changes_since, read_range
from rocinante.state.kv.writer import check_chosen, choose, run
from rocinante.state.lease_reads import LeaseReads
from rocinante.state.links.digest import FlowDigest
from rocinante.state.links.reads import LinkReads
from rocinante.state.snapshot.encode import FrozenState
from rocinante.state.snapshot.restore import restore_state
from rocinante.state.state import Alarms, State
from rocinante.state.sticks.reads import StickReads
from rocinante.state.versions import Rules
from rocinante.tables import bounds as table_bounds
from rocinante.tables.flow_reads import FlowReads, Position


class EventPage(NamedTuple):
    """Events by revision, oldest first. Continue with `next_revision`. If that is `revision` + 1, there are no more
    events now."""

    changes: list[KvChanges]
    next_revision: int
    revision: int


_MANY_OBJECTS: Final = 200_000


class _Aside:
    """Releases the lock for a while, so that others may read, and stops the garbage collector. It is used while many
    objects are made: the collector would look at them again and again, which takes longer than making them."""

    def __init__(self, lock: Lock) -> None:
        self._lock = lock

    def __enter__(self) -> None:
        gc.disable()
        self._lock.release()

    def __exit__(self, *_: object) -> None:
        self._lock.acquire()
        if gc.get_count()[0] > _MANY_OBJECTS:
            gc.freeze()  # they stay for long; to look at all of them now would stop the process for 0.1 s
        gc.enable()


class StateMachine(FlowReads, LeaseReads, LinkReads, StickReads):
    def __init__(self, keys: KeySource | None = None) -> None:
        """`keys` makes the stores for the keys of loaded snapshots. By default, all keys are in memory; those of an
        empty machine always are."""
        self.lock: Lock = Lock()
        self._source = keys or IN_MEMORY
        self._between = Lock()
        """Held while an entry is applied, since `lock` may be released in the middle of one."""
        self._aside = _Aside(self.lock)
        self.on_deferred: Callable[[], None] = lambda: None
        """Called when a deletion of many keys has begun, which `delete_some` carries out."""
        self.write_keys: Callable[[int], object] = lambda _revision: None
        """Returns when the disk has all changes up to a revision, if the keys are on a disk. Call it before a long walk
        over all keys, which then holds up nobody. Raises StorageError."""
        self._begin(State())
        self._position = Position(0, 0)
        self._frozen: WeakSet[FrozenState] = WeakSet()

    def _begin(self, state: State) -> None:
        state.store.locks = self.lock, self._between
        state.store.on_deferred = lambda: self.on_deferred()  # noqa: PLW0108  (it is set later)
        self._state, self._applier = state, Applier(state, self._aside)
        self._tables = state.tables

    def apply(self, index: int, term: int, data: bytes) -> Applied:
        """Applies one entry. Empty data moves only the position. Bad data gives an outcome with an error, never an
        exception, and changes nothing.

        Raises ValueError if the entry does not come after the last one, which is a mistake of the caller.
        """
        with self._between, self.lock:
            if index <= self._state.index:
                raise ValueError(f"entry {index} cannot be applied after entry {self._state.index}")
            applied = self._applier.apply(index, term, data)
            self._position = Position(index, term)
            return applied

    def move_on(self, index: int, term: int, data: bytes) -> None:
        """Applies one RULES entry. Raises ValueError if this version does not know the rules, or if the entry does not
        come after the last one. The node must stop then."""
        with self.lock:
            if index <= self._state.index:
                raise ValueError(f"entry {index} cannot be applied after entry {self._state.index}")
            self._applier.move_on(index, term, data)
            self._position = Position(index, term)

    # --- values that are read at once, without the lock

    @property
    def position(self) -> Position:
        return self._position

    @property
    def rules(self) -> Rules:
        """The rules by which commands are applied now."""
        return self._state.rules

    @property
    def accounts(self) -> Accounts:
        """The users and roles. Each change replaces the object."""
        return self._state.accounts

    @property
    def etcd_alarms(self) -> Alarms:
        """The alarms that etcd's clients have activated."""
        return self._state.alarms

    @property
    def revision(self) -> int:
        """The KV store's revision; 1 for an empty store, as in etcd."""
        return self._state.store.revision

    @property
    def compacted_revision(self) -> int:
        """The last compacted revision; 0 if there was no compaction."""
        return max(0, self._state.store.compacted)

    @property
    def now_ms(self) -> int:
        """The cluster's time as of the last CLOCK (unix ms); 0 before the first."""
        return self._state.now_ms

    @property
    def time_corrections(self) -> int:
        """The number of times that the cluster's time was corrected (`time_correction.py`)."""
        return self._state.time_corrections

    @property
    def uptime_ms(self) -> int:
        """The time for which the cluster has had a leader, as of the last UPTIME."""
        return self._state.uptime_ms

    @property
    def stored_keys(self) -> DiskKeys | None:
        """The store of the keys, if it is on the disk. Each `restore` replaces the object."""
        keys = self._state.store.stored
        return keys if isinstance(keys, DiskKeys) else None

    def keys_saved(self, name: str, compacted: int, *, is_named: bool = True) -> None:
        """Called when a snapshot of the state with this store of keys is durable, so that a restart begins with it.
        `compacted` is the last compaction that the snapshot has. `is_named` is False if the snapshot does not refer to
        the store, but contains the keys."""
        with self.lock:
            store, keys = self._state.store, self.stored_keys
            if keys is not None and keys.name == name:
                store.saved, keys.is_saved = max(store.saved, compacted), keys.is_saved or is_named
                keys.allow(store.removable)

    @property
    def is_deleting(self) -> bool:
        """Whether there is something to do for `delete_some`. `freeze` does all of it first."""
        store = self._state.store
        return store.keys is not store.stored

    @property
    def deletions(self) -> int:
        """The number of large deletions that are not carried out yet."""
        return len(self._state.store.deferred)

    def delete_some(self) -> bool:
        """Carries out a part of a large deletion that was answered already. Returns whether there was any. The results
        of all reads stay the same, so it may be called at any time."""
        return self._state.store.delete_some()

    def keys_refilled(self) -> None:
        """Called when all keys on the disk were read into memory (`DiskKeys.take_refilled`)."""
        with self._between, self.lock:
            if (keys := self.stored_keys) is not None:
                keys.take_refilled()

    def recall_keys(self) -> bool:
        """Reads some of what a write has to know of the keys on the disk. Returns whether there was anything left."""
        if (keys := self.stored_keys) is None or (found := keys.recall_some()) is None:
            return False
        with self._between, self.lock:
            keys.recalled(found)
        return True

    @property
    def keys_await_snapshot(self) -> bool:
        """Whether a compaction waits for the next snapshot before it can free disk space."""
        store = self._state.store
        return self.stored_keys is not None and store.compacted > store.saved

    def pin_keys(self) -> Callable[[], None]:
        """Keeps all versions of keys on the disk until the returned function is called."""
        return self._state.store.pin(self.lock)

    def keys_count(self) -> int:
        return len(self._state.store.keys)

    def sessions_count(self) -> int:
        return len(self._state.sessions)

    def has_session(self, session: int) -> bool:
        return session in self._state.sessions

    @property
    def flow_records_written(self) -> int:
        """The number of flow records that were applied since the process began, or since it last loaded a snapshot from
        a leader."""
        return self._applier.flow_records

    @property
    def stick_entries_written(self) -> int:
        """The number of stick table entries that were applied since then."""
        return self._state.sticks.written

    def sizes(self) -> dict[str, int]:
        """Figures for metrics: keys, kv_history (changes kept), kv_bytes (about), leases, sessions, session_results,
        session_result_bytes, flows, flow_bytes (about), flow_origins, stick_entries, stick_bytes (about),
        stick_tables."""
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
        """Gives the memory of emptied stores back to the kernel, in steps of FLOW_RELEASE_STEP_BYTES (each under half a
        millisecond). Yields the bytes of each step. Stores that a snapshot still reads wait for the next call."""
        with self.lock:
            tables, sticks = self._state.tables, self._state.sticks
            dropped, sticks.dropped = [*tables.dropped, *sticks.dropped], []
            stores = [store for store in dropped if not store.frozen]
            tables.dropped = [store for store in dropped if store.frozen]
        while stores:
            yield from stores.pop().give_back(table_bounds.FLOW_RELEASE_STEP_BYTES)

    # --- keys. No method holds the lock while it waits for the disk.

    def keys_may_wait(self) -> bool:
        """Whether a read of keys may have to wait for the disk now."""
        return self._state.store.stored.may_wait

    def prepare_keys(self, keys: Sequence[bytes]) -> None:
        """Has the system read what is needed to look up these keys with the lock."""
        if (stored := self.stored_keys) is not None:
            stored.prepare(keys)

    def kv_range(self, request: rpc_pb2.RangeRequest, *, may_cut: bool = False) -> rpc_pb2.RangeResponse:
        """Answers a range request. Raises InvalidArgument, OutOfRange (a compacted or future revision),
        ResourceExhausted (more than RANGE_RESPONSE_BYTES_MAX). `may_cut`: it has fewer keys instead, and `more`."""
        check_range(request)
        if not request.range_end and not self.keys_may_wait():
            with self.lock:
                return read_range(View(self._state.store), request)
        view = PinnedView(self._state.store, self.lock)
        try:
            return read_range(view, request, may_cut=may_cut)
        finally:
            view.close()

    def kv_large_range(self, request: rpc_pb2.RangeRequest) -> LargeRange:
        """The answer to a range request in pieces, whatever its size."""
        check_range(request)
        return LargeRange(self._state.store, self.lock, request)

    def kv_newest(self, keys: Sequence[bytes]) -> tuple[int, list[Version | None]]:
        """Returns the present revision, and the newest version of each of these keys."""
        self.prepare_keys(keys)
        with self.lock:
            store = self._state.store
            revision, stored = store.read_revision, store.keys
            found = stored.newest_all(keys, heads=True)
        read = stored.read(list(zip(keys, found, strict=True)))
        if read.count(None) > found.count(None):  # a compaction has removed the old version of a key that changed
            return self.kv_newest(keys)
        return revision, read

    def kv_deletes_many(self, request: Write) -> bool:
        """Whether the values that this write deletes and asks for are to be read by `kv_deleted`."""
        with self.lock:
            return deletes_many(self._state.store, request)

    def kv_deleted(self, request: Write) -> DeletedValues:
        """The values that this write deletes. Close what this returns."""
        return DeletedValues(self._state.store, self.lock, request)

    def kv_txn_read(self, request: rpc_pb2.TxnRequest) -> rpc_pb2.TxnResponse:
        """Answers a transaction that only reads (`rocinante.state.kv.txn_is_readonly`). Raises the same errors as
        `kv_range`."""
        check_txn(request, self.rules)
        if not txn_is_readonly(request):
            raise InvalidArgument("request_txn", "writes: it has to be proposed")
        view = PinnedView(self._state.store, self.lock)
        try:
            chosen = choose(view, request)
            check_chosen(view, chosen)
            response = run(view, chosen, None, None)
            response.header.revision = view.revision
            return response
        finally:
            view.close()

    def kv_events_since(
        self,
        start_revision: int,
        key: bytes = b"\0",
        range_end: bytes = b"\0",
        limit: int = bounds.KV_EVENTS_PAGE_CHANGES_MAX,
    ) -> EventPage:
        """The events from `start_revision` on, of one key (empty `range_end`) or a range; by default of all keys.

        Looks at about `limit` changes, at most KV_EVENTS_PAGE_CHANGES_MAX. Raises InvalidArgument. Raises OutOfRange if
        the revision is below the compacted one; then a watcher has to read the keys first.
        """
        if not key:
            raise errors.empty_key()
        if limit < 1:
            raise InvalidArgument("limit", f"{limit} is not positive")
        limit = min(limit, bounds.KV_EVENTS_PAGE_CHANGES_MAX)
        while (page := changes_since(self._state.store, start_revision, key, range_end, limit)) is None:
            while self.delete_some():
                pass
        return EventPage(*page)

    # --- snapshots

    def freeze(self) -> FrozenState:
        """Freezes the present state, so that it can be read later. Raises ResourceExhausted if there are
        STATE_FREEZES_MAX frozen states already.

        It takes a few milliseconds at most, after the present entry is applied. Close the frozen state as soon as it is
        no longer needed.
        """
        while self.delete_some():  # in small steps, if this is not the thread that applies entries
            pass
        with self._between, self.lock:
            self._state.store.finish()
            if sum([not held.closed for held in self._frozen]) >= bounds.STATE_FREEZES_MAX:
                raise ResourceExhausted(f"{bounds.STATE_FREEZES_MAX} snapshots of the state are under way already")
            frozen = FrozenState(self._state, self.lock)
            self._frozen.add(frozen)
            return frozen

    def flows_digest(self, origin: str, after_ms: int) -> FlowDigest:
        """Freezes the flows of an origin for a digest, after the present entry is applied. The caller closes it."""
        with self._between, self.lock:
            return FlowDigest(self._state.tables.stores(origin), self._state.index, after_ms, self.lock)

    def skip(self, entries: int, revisions: int) -> Position:
        """Leaves out log indexes and revisions. It is used when another cluster begins with this state, after the
        cluster that it came from has gone on: so no number is used for two things. A client that watches from one of
        the old numbers is told that its events are gone, and begins with the present state. For linked datacenters it
        is a new cluster, so its incarnation is cleared, and a more advanced copy may replace its flows."""
        with self.lock:
            state = self._state
            state.store.skip(revisions)
            state.keys.leave()
            links = state.tables.links
            if links.tracks_changes:
                links.history = links.history.restored(links.incarnation, state.index)
                for origin in state.tables.tables.keys() - links.imports.keys():
                    state.tables.mark(origin)
            state.index += entries
            links.incarnation = 0
            state.forget_changes()
            self._position = Position(state.index, state.term)
            return self._position

    def restore(self, chunks: Iterable[bytes]) -> Position:
        """Replaces the whole state by a snapshot's content. Raises SnapshotError, a ValueError that says what is wrong;
        then nothing has changed.

        Frozen states are not affected.
        """
        state, replaced = restore_state(chunks, self._source), self._state.store.stored
        with self.lock:
            before, links = self._state.tables, state.tables.links
            links.hold_ms, links.began_ms = before.links.hold_ms, before.links.began_ms
            state.tables.dropped = [*before.all_rows(), *self._state.sticks.all_rows()]
            self._applier.end()
            self._begin(state)
            self._position = Position(state.index, state.term)
        self._source.forget(replaced)
        return self._position
