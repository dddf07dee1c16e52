"""The `apply` thread, which runs the state machine. The driver applies small batches inline.

The thread applies committed entries in log order, resolves the futures of this node's clients, publishes the watch
events, and reports its progress to the driver. It also freezes the state for snapshots, which the `snapshot` thread
writes, and restores the state from snapshots sent by the leader."""

import logging
import os
import threading
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future
from dataclasses import dataclass, field
from itertools import islice
from queue import SimpleQueue
from typing import Final

from rocinante.errors import RocinanteError, Unavailable
from rocinante.raft.types import EntryKind, LostEntries, MembershipConfig, RaftEntry, SnapshotMeta
from rocinante.server.interfaces import ClusterMember, ReadPoint
from rocinante.server.node import constants
from rocinante.server.node.fatal import abort_on_error
from rocinante.server.node.persistence.key_writer import KeyStoreWriter
from rocinante.server.node.persistence.snapshot_stream import split_snapshot
from rocinante.server.node.persistence.watch_dispatcher import WatchDispatcher
from rocinante.server.node.requests.admission import LightweightFuture
from rocinante.server.node.requests.proposer import Proposer
from rocinante.server.node.requests.read_index import AppliedIndexTracker
from rocinante.state import command
from rocinante.state.command import CommandKind
from rocinante.state.kv.validation import WRITE_REQUESTS, Footprint, check_write, parse_request
from rocinante.state.machine import StateMachine

logger = logging.getLogger(__name__)

_INLINE_DELETE_KEYS_MAX: Final = 4096
_INLINE_WRITES_MAX: Final = 128
_INSPECTED_MAX: Final = 16
"""Parsing more commands to learn whether they are cheap would take longer than handing them to the apply thread."""
_RANGE_KINDS: Final = frozenset({CommandKind.KV_DELETE, CommandKind.KV_TXN})
"""The commands that are cheap unless they have a key range."""
_DELETE_KINDS: Final = frozenset(
    {
        CommandKind.LEASE_REVOKE,
        CommandKind.LEASE_EXPIRE,
        CommandKind.UPTIME,
        CommandKind.AS_OF,
    }
)


@dataclass(slots=True)
class CommittedEntries:
    """A batch of committed entries to apply. For each CONFIG entry, `configs` holds the resulting configuration and
    members."""

    entries: tuple[RaftEntry, ...]
    size_bytes: int
    configs: dict[int, tuple[MembershipConfig, dict[int, ClusterMember]]] = field(default_factory=dict)


@dataclass(slots=True)
class RestoreRequest:
    """A request to replace the state with a snapshot that is already durable."""

    meta: SnapshotMeta
    content: Iterable[bytes]
    members: dict[int, ClusterMember]


@dataclass(slots=True)
class ApplyCallback:
    """A callback that the apply thread runs between two entries."""

    run: Callable[[], None]


class ApplyWorker:
    """Applies committed entries to the state machine in log order.

    `on_applied` is called with the applied index and the term of the last CLOCK command in the batch, or 0 if there was
    none."""

    def __init__(
        self,
        state: StateMachine,
        proposer: Proposer,
        applied_waiters: AppliedIndexTracker,
        watch_hub: WatchDispatcher,
        *,
        config: MembershipConfig,
        members: dict[int, ClusterMember],
        on_applied: Callable[[int, int], None],
    ) -> None:
        self.state = state
        self._proposer = proposer
        self._applied_waiters = applied_waiters
        self._watch_hub = watch_hub
        self._on_applied = on_applied
        self._queue: SimpleQueue[CommittedEntries | RestoreRequest | ApplyCallback | None] = SimpleQueue()
        self.config = config
        """The Raft configuration as of the applied index."""
        self.members = members
        self.applied, self.applied_term = state.position
        self.on_entries: Callable[[int, int], None] = lambda _entries_applied, _size: None
        """Callback that receives the count and total size of the applied entries. The snapshotter uses them to decide
        when a snapshot is due."""
        self._thread = threading.Thread(target=abort_on_error(self._run, "apply thread"), name="apply", daemon=True)
        self.key_writer: KeyStoreWriter | None = None
        """Provides backpressure while too many key changes are waiting to be written to disk. Set by the replica."""
        self._lock = threading.Lock()
        self._queue_length = 0
        self._apply_lock = threading.Lock()
        """Held while an entry is applied, so that a freeze sees a consistent index, configuration and state."""
        self.is_starting = True
        """Whether the node is replaying entries that were committed before it started. Clients wait until the replay
        has finished."""
        self.first_new_index = 0
        """The index after the end of the log at startup. Set by the replica."""
        self.is_restoring = False
        """Whether the state is being restored from a snapshot."""
        self.entries_applied = 0
        self.commands_applied = 0

    def start(self) -> None:
        self._thread.start()

    def stop(self, timeout_s: float) -> None:
        self._queue.put(None)
        if self._thread.is_alive():
            self._thread.join(timeout_s)

    def enqueue(self, item: CommittedEntries | RestoreRequest | ApplyCallback) -> None:
        with self._lock:
            self._queue_length += 1
        self._queue.put(item)

    def submit(self, item: CommittedEntries) -> None:
        """Applies the entries inline on the caller's thread if they are cheap and the queue is empty. Otherwise queues
        them.

        Only the driver may call this, so that the entries stay in log order."""
        can_inline = self._can_apply_inline(item) and not (
            self.key_writer is not None and self.key_writer.is_backlogged
        )
        if can_inline and not self._queue_length and self._apply_lock.acquire(blocking=False):
            try:
                if not self._queue_length:
                    self._apply_entries(item)
                    return
            finally:
                self._apply_lock.release()
        self.enqueue(item)

    def _can_apply_inline(self, item: CommittedEntries) -> bool:
        """Returns whether the entries are cheap enough for the driver to apply inline.

        The leader sends nothing while it applies them, so they must be fast. A command of a few bytes may delete a
        million keys, whereas a few puts take negligible time regardless of their value size. A failed comparison may
        read one value from disk."""
        is_small = item.size_bytes <= constants.APPLY_INLINE_BYTES
        if is_small and self.state.keys_count() <= _INLINE_DELETE_KEYS_MAX:
            return True
        if item.size_bytes > constants.APPLY_INLINE_VALUES_BYTES:
            return False
        kinds = list(_command_kinds(item) if is_small else islice(_command_kinds(item), _INLINE_WRITES_MAX + 1))
        if is_small:
            is_cheap = _DELETE_KINDS.isdisjoint(kinds)
        else:
            is_cheap = len(kinds) <= _INLINE_WRITES_MAX and WRITE_REQUESTS.keys() >= set(kinds)
        unknown_count = sum(map(kinds.count, _RANGE_KINDS))
        return is_cheap and (not unknown_count or (unknown_count <= _INSPECTED_MAX and _writes_few_keys(item)))

    @property
    def has_waiters(self) -> bool:
        """Whether a client of this node is waiting for the next entries to be applied."""
        return bool(self._proposer.pending_count or len(self._applied_waiters) or self._watch_hub.watcher_count)

    @property
    def queue_length(self) -> int:
        """Number of queued items, including the one being processed."""
        return self._queue_length

    def digest(self, at_index: int, deadline: float) -> Future[tuple[int, bytes, int]]:
        """Returns a future for (index, BLAKE2b-256 digest of the entire state, revision), computed once `at_index` is
        applied.

        The returned index is at least `at_index`. The state is frozen between two entries and hashed on a separate
        thread. The future fails with `RocinanteError`."""
        result: Future[tuple[int, bytes, int]] = LightweightFuture()

        def freeze_state() -> None:
            try:
                frozen = self.state.freeze()
            except RocinanteError as error:
                result.set_exception(error)
                return

            def compute_digest() -> None:
                with frozen:
                    self.state.flush_keys(frozen.revision)
                    result.set_result((frozen.index, frozen.digest(), frozen.revision))

            try:
                threading.Thread(
                    target=abort_on_error(compute_digest, "digest computation"), name="digest", daemon=True
                ).start()
            except RuntimeError:
                with frozen:
                    result.set_exception(Unavailable("cannot compute a digest: the process is at its thread limit"))

        def on_index_applied(point: Future[ReadPoint]) -> None:
            if error := point.exception():
                result.set_exception(error)
            else:
                self.enqueue(ApplyCallback(freeze_state))

        self._applied_waiters.wait(at_index, deadline).add_done_callback(on_index_applied)
        return result

    def _run(self) -> None:
        while (item := self._queue.get()) is not None:
            if self.key_writer is not None:
                self.key_writer.apply_backpressure(item.size_bytes if isinstance(item, CommittedEntries) else 0)
            with self._apply_lock:
                self._process_queue_item(item)
            with self._lock:
                self._queue_length -= 1

    def _process_queue_item(self, item: CommittedEntries | RestoreRequest | ApplyCallback) -> None:
        if isinstance(item, CommittedEntries):
            self._apply_entries(item)
        elif isinstance(item, RestoreRequest):
            self._restore_snapshot(item)
        else:
            item.run()

    def _apply_entries(self, item: CommittedEntries) -> None:
        if item.entries[0].index != self.applied + 1:
            # Applying out of order would produce incorrect responses and make the replicas diverge.
            raise ValueError(
                f"cannot apply entry {item.entries[0].index} out of order: the last applied entry is {self.applied}"
            )
        size = clock_term = 0
        now_ms, compacted = self.state.now_ms, self.state.compacted_revision
        corrections = self.state.time_corrections
        should_yield = not (self.is_starting or self.has_waiters)
        for entry in item.entries:
            if should_yield:  # no client is waiting, so yield the CPU to other work on this host
                os.sched_yield()
            if entry.index == self.first_new_index:
                self._check_keys_end_with_log()
            if entry.kind is EntryKind.CONFIG:
                self.config, self.members = item.configs[entry.index]
                self.state.apply(entry.index, entry.term, b"")
            elif entry.kind is EntryKind.RULES:
                self.state.upgrade_cluster_version(entry.index, entry.term, entry.data)
                logger.info("cluster version upgraded to %d", self.state.cluster_version.number)
            else:
                size += len(entry.data)
                applied = self.state.apply(entry.index, entry.term, entry.data)
                self.commands_applied += len(applied.outcomes)
                self._proposer.resolve(entry.index, entry.term, applied.outcomes)
                if applied.events is not None:
                    self._watch_hub.publish(applied.events)
                if self.state.now_ms != now_ms:
                    now_ms, clock_term = self.state.now_ms, entry.term
                if self.state.time_corrections != corrections:
                    corrections = self.state.time_corrections
                    self._watch_hub.reset(entry.index)  # the timestamps of all flows changed without generating events
        if self.state.compacted_revision != compacted:
            self._watch_hub.wake_all()
        last = item.entries[-1]
        self.entries_applied += len(item.entries)
        self._advance_applied_index(last.index, last.term, clock_term)
        self.on_entries(len(item.entries), size)

    def _check_keys_end_with_log(self) -> None:
        """Raises `LostEntries` if the key store has revisions that replaying the log did not produce.

        Entries are applied only after they are on disk, so the log must be older than the keys. New writes could reuse
        those revisions, and would be mixed with the stored ones."""
        keys, revision = self.state.disk_keys, self.state.revision
        if keys is not None and keys.has_revisions_after(revision):
            raise LostEntries(f"the log ends at revision {revision}, but keys/{keys.name} has later revisions")

    def _advance_applied_index(self, index: int, term: int, clock_term: int = 0) -> None:
        self.applied, self.applied_term = index, term
        self._watch_hub.advance_published_index(index)
        self._on_applied(index, clock_term)
        self._applied_waiters.advance(index)

    def _restore_snapshot(self, item: RestoreRequest) -> None:
        logger.info("restoring state from the snapshot at index %d", item.meta.index)
        _, content = split_snapshot(item.content)
        self.is_restoring = True
        self.state.restore(content)
        self.is_restoring = False
        self.config, self.members = item.meta.config, item.members
        self._watch_hub.reset(item.meta.index)
        self._advance_applied_index(item.meta.index, item.meta.term)


def _command_kinds(item: CommittedEntries) -> Iterator[int]:
    """Yields the kind of each command in the entries."""
    for entry in item.entries:
        if entry.kind is EntryKind.NORMAL:
            yield from command.iter_command_kinds(entry.data)


def _writes_few_keys(item: CommittedEntries) -> bool:
    """Returns whether the transactions and deletions in the entries are valid and write only a few single keys."""
    footprint = Footprint()
    try:
        for entry in item.entries:
            for kind, _, _, _, body in command.unpack_commands(entry.data) if entry.kind is EntryKind.NORMAL else ():
                if kind in _RANGE_KINDS:
                    check_write(parse_request(WRITE_REQUESTS[kind], body), footprint)
    except RocinanteError, command.CommandError:
        return False
    return not footprint.has_ranges and footprint.write_count <= _INLINE_WRITES_MAX
