"""The `apply` thread, which runs the state machine. The driver applies small batches inline.

The thread applies committed entries in log order, resolves the futures of this node's clients, publishes the watch
events, and reports its progress to the driver. It also freezes the state for snapshots, which the `snapshot` thread
writes, and restores the state from snapshots sent by the leader."""

from __future__ import annotations

import logging
import os
import threading
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future
from dataclasses import dataclass, field
from itertools import islice, repeat
from queue import SimpleQueue
from typing import Final

from rocinante import native
from rocinante.errors import RocinanteError, Unavailable
from rocinante.raft.types import Config, Entry, EntryKind, SnapshotMeta
from rocinante.server.interfaces import Member, ReadPoint
from rocinante.server.node import bounds
from rocinante.server.node.fatal import or_die
from rocinante.server.node.persistence.key_writer import KeyWriter
from rocinante.server.node.persistence.snapshot_stream import split_snapshot
from rocinante.server.node.persistence.watch import WatchHub
from rocinante.server.node.requests.admission import Promise
from rocinante.server.node.requests.proposer import Proposer
from rocinante.server.node.requests.read_index import AppliedIndex
from rocinante.state import command
from rocinante.state.command import Kind
from rocinante.state.machine import StateMachine

logger = logging.getLogger(__name__)

_INLINE_DELETE_KEYS_MAX: Final = 4096
_INLINE_PUTS_MAX: Final = 128
_PUTS: Final = frozenset({Kind.KV_PUT})
_DELETING: Final = frozenset(
    {Kind.KV_DELETE, Kind.KV_TXN, Kind.LEASE_REVOKE, Kind.LEASE_EXPIRE, Kind.UPTIME, Kind.AS_OF}
)


@dataclass(slots=True)
class Committed:
    """A batch of committed entries to apply. For each CONFIG entry, `configs` holds the resulting configuration and
    members."""

    entries: tuple[Entry, ...]
    size_bytes: int
    configs: dict[int, tuple[Config, dict[int, Member]]] = field(default_factory=dict)


@dataclass(slots=True)
class Restore:
    """A request to replace the state with a snapshot that is already durable."""

    meta: SnapshotMeta
    content: Iterable[bytes]
    members: dict[int, Member]


@dataclass(slots=True)
class Act:
    """A callback that the apply thread runs between two entries."""

    run: Callable[[], None]


class Apply:
    """Applies committed entries to the state machine in log order.

    `on_applied` is called with the applied index and the term of the last CLOCK command in the batch, or 0 if there was
    none."""

    def __init__(
        self,
        state: StateMachine,
        proposer: Proposer,
        waits: AppliedIndex,
        hub: WatchHub,
        *,
        config: Config,
        members: dict[int, Member],
        on_applied: Callable[[int, int], None],
    ) -> None:
        self.state = state
        self._proposer = proposer
        self._waits = waits
        self._hub = hub
        self._on_applied = on_applied
        self._queue: SimpleQueue[Committed | Restore | Act | None] = SimpleQueue()
        self.config = config
        """The Raft configuration as of the applied index."""
        self.members = members
        self.applied, self.applied_term = state.position
        self.on_entries: Callable[[int, int], None] = lambda _entries, _size: None
        """Callback that receives the count and total size of the applied entries. The snapshotter uses them to decide
        when a snapshot is due."""
        self._thread = threading.Thread(target=or_die(self._run, "apply thread"), name="apply", daemon=True)
        self.keys: KeyWriter | None = None
        """Provides backpressure while too many key changes are waiting to be written to disk. Set by the replica."""
        self._lock = threading.Lock()
        self._waiting = 0
        self._busy = threading.Lock()
        """Held while an entry is applied, so that a freeze sees a consistent index, configuration and state."""
        self.is_starting = True
        """Whether the node is replaying entries that were committed before it started. Clients wait until the replay
        has finished."""
        self.is_restoring = False
        """Whether the state is being restored from a snapshot."""
        self.entries = 0
        self.commands = 0

    def start(self) -> None:
        self._thread.start()

    def stop(self, timeout_s: float) -> None:
        self._queue.put(None)
        if self._thread.is_alive():
            self._thread.join(timeout_s)

    def put(self, item: Committed | Restore | Act) -> None:
        with self._lock:
            self._waiting += 1
        self._queue.put(item)

    def submit(self, item: Committed) -> None:
        """Applies the entries inline on the caller's thread if they are cheap and the queue is empty. Otherwise queues
        them.

        Only the driver may call this, so that the entries stay in log order."""
        little = self._is_little(item) and not (self.keys is not None and self.keys.is_behind)
        if little and not self._waiting and self._busy.acquire(blocking=False):
            try:
                if not self._waiting:
                    self._apply(item)
                    return
            finally:
                self._busy.release()
        self.put(item)

    def _is_little(self, item: Committed) -> bool:
        """Returns whether the entries are cheap enough for the driver to apply inline.

        The leader sends nothing while it applies them, so they must be fast. A command of a few bytes may delete a
        million keys, whereas a few puts take negligible time regardless of their value size. A failed comparison may
        read one value from disk."""
        if item.size_bytes <= bounds.APPLY_INLINE_BYTES:
            return self.state.keys_count() <= _INLINE_DELETE_KEYS_MAX or _DELETING.isdisjoint(_kinds(item))
        if item.size_bytes > bounds.APPLY_INLINE_VALUES_BYTES:
            return False
        kinds = list(islice(_kinds(item), _INLINE_PUTS_MAX + 1))
        return len(kinds) <= _INLINE_PUTS_MAX and _PUTS.issuperset(kinds)

    @property
    def is_awaited(self) -> bool:
        """Whether a client of this node is waiting for the next entries to be applied."""
        return bool(self._proposer.open or len(self._waits) or self._hub.count)

    @property
    def waiting(self) -> int:
        """Number of queued items, including the one being processed."""
        return self._waiting

    def digest(self, at_index: int, deadline: float) -> Future[tuple[int, bytes, int]]:
        """Returns a future for (index, BLAKE2b-256 digest of the entire state, revision), computed once `at_index` is
        applied.

        The returned index is at least `at_index`. The state is frozen between two entries and hashed on a separate
        thread. The future fails with `RocinanteError`."""
        result: Future[tuple[int, bytes, int]] = Promise()

        def freeze() -> None:
            try:
                frozen = self.state.freeze()
            except RocinanteError as error:
                result.set_exception(error)
                return

            def compute() -> None:
                with frozen:
                    self.state.write_keys(frozen.revision)
                    result.set_result((frozen.index, frozen.digest(), frozen.revision))

            try:
                threading.Thread(target=or_die(compute, "digest computation"), name="digest", daemon=True).start()
            except RuntimeError:
                with frozen:
                    result.set_exception(Unavailable("cannot compute a digest: the process is at its thread limit"))

        def reached(point: Future[ReadPoint]) -> None:
            if error := point.exception():
                result.set_exception(error)
            else:
                self.put(Act(freeze))

        self._waits.wait(at_index, deadline).add_done_callback(reached)
        return result

    def _run(self) -> None:
        while (item := self._queue.get()) is not None:
            if self.keys is not None:
                self.keys.wait_for_room(item.size_bytes if isinstance(item, Committed) else 0)
            with self._busy:
                self._handle(item)
            with self._lock:
                self._waiting -= 1

    def _handle(self, item: Committed | Restore | Act) -> None:
        if isinstance(item, Committed):
            self._apply(item)
        elif isinstance(item, Restore):
            self._restore(item)
        else:
            item.run()

    def _apply(self, item: Committed) -> None:
        if item.entries[0].index != self.applied + 1:
            # Applying out of order would produce incorrect responses and make the replicas diverge.
            raise ValueError(f"cannot apply entry {item.entries[0].index} out of order: the last applied entry is {self.applied}")
        size = clock_term = 0
        now_ms, compacted = self.state.now_ms, self.state.compacted_revision
        corrections = self.state.time_corrections
        gives_way = not (self.is_starting or self.is_awaited)
        for entry in item.entries:
            if gives_way:  # no client is waiting, so yield the CPU to other work on this host
                os.sched_yield()
            if entry.kind is EntryKind.CONFIG:
                self.config, self.members = item.configs[entry.index]
                self.state.apply(entry.index, entry.term, b"")
            elif entry.kind is EntryKind.RULES:
                self.state.move_on(entry.index, entry.term, entry.data)
                logger.info("cluster version upgraded to %d", self.state.rules.number)
            else:
                size += len(entry.data)
                applied = self.state.apply(entry.index, entry.term, entry.data)
                self.commands += len(applied.outcomes)
                self._proposer.resolve(entry.index, entry.term, applied.outcomes)
                if applied.events is not None:
                    self._hub.publish(applied.events)
                if self.state.now_ms != now_ms:
                    now_ms, clock_term = self.state.now_ms, entry.term
                if self.state.time_corrections != corrections:
                    corrections = self.state.time_corrections
                    self._hub.reset(entry.index)  # the timestamps of all flows changed without generating events
        if self.state.compacted_revision != compacted:
            self._hub.nudge()
        last = item.entries[-1]
        self.entries += len(item.entries)
        self._advance(last.index, last.term, clock_term)
        self.on_entries(len(item.entries), size)

    def _advance(self, index: int, term: int, clock_term: int = 0) -> None:
        self.applied, self.applied_term = index, term
        self._hub.advance(index)
        self._on_applied(index, clock_term)
        self._waits.advance(index)

    def _restore(self, item: Restore) -> None:
        logger.info("restoring state from the snapshot at index %d", item.meta.index)
        _, content = split_snapshot(item.content)
        self.is_restoring = True
        self.state.restore(content)
        self.is_restoring = False
        self.config, self.members = item.meta.config, item.members
        self._hub.reset(item.meta.index)
        self._advance(item.meta.index, item.meta.term)


def _kinds(item: Committed) -> Iterator[int]:
    """Yields the kind of each command in the entries. A transaction or delete that writes a single key
    (`state/kv/single_key.py`) counts as a put, because it is equally cheap."""
    for entry in item.entries:
        if entry.kind is EntryKind.NORMAL:
            writes, end = native.compiled.count_writes(entry.data)
            yield from repeat(Kind.KV_PUT, writes)
            yield from command.kinds(entry.data, end)
