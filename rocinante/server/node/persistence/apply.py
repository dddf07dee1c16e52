"""The thread `apply`, which runs the state machine. The driver does small pieces of this work itself.

It takes committed entries in log order, applies them, completes the futures of this node's own clients, publishes the
events, and tells the driver how far it is. It also freezes the state for snapshots (the thread `snapshot` writes
them) and replaces the state by one that came from the leader.
"""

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
    """Entries to apply. For each CONFIG entry among them, `configs` has the configuration and the members after it."""

    entries: tuple[Entry, ...]
    size_bytes: int
    configs: dict[int, tuple[Config, dict[int, Member]]] = field(default_factory=dict)


@dataclass(slots=True)
class Restore:
    """Replaces the state by a snapshot, which is durable already."""

    meta: SnapshotMeta
    content: Iterable[bytes]
    members: dict[int, Member]


@dataclass(slots=True)
class Act:
    """A function to call between two entries."""

    run: Callable[[], None]


class Apply:
    """See the module. `on_applied` is called with the applied index, and with the term of the last CLOCK among the
    entries (0: there was none)."""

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
        """The configuration as of the applied index."""
        self.members = members
        self.applied, self.applied_term = state.position
        self.on_entries: Callable[[int, int], None] = lambda _entries, _size: None
        """Called with the number and the size of the applied entries. The snapshotter decides by them when a snapshot
        is due."""
        self._thread = threading.Thread(target=or_die(self._run, "the apply thread"), name="apply", daemon=True)
        self.keys: KeyWriter | None = None
        """Delays entries while too many changes of keys wait to be written to the disk. The node sets it."""
        self._lock = threading.Lock()
        self._waiting = 0
        self._busy = threading.Lock()
        """Held while an entry is applied, so that a freeze finds an index, a configuration and a state that belong
        together."""
        self.is_starting = True
        """The node applies entries again that were committed before its start. Clients wait for the end of that."""
        self.is_restoring = False
        """Whether the state is being replaced by a snapshot."""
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
        """Applies the entries at once, on the caller's thread, if that is little work and nothing waits. Otherwise they
        go into the queue.

        Only the driver calls this, so that the entries stay in log order.
        """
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
        """Whether the driver can apply the entries. The leader is silent meanwhile, so they must not take long. A
        command of a few bytes may delete a million keys. A few puts take next to no time, however large their values
        are. A comparison that fails may read one value from the disk."""
        if item.size_bytes <= bounds.APPLY_INLINE_BYTES:
            return self.state.keys_count() <= _INLINE_DELETE_KEYS_MAX or _DELETING.isdisjoint(_kinds(item))
        if item.size_bytes > bounds.APPLY_INLINE_VALUES_BYTES:
            return False
        kinds = list(islice(_kinds(item), _INLINE_PUTS_MAX + 1))
        return len(kinds) <= _INLINE_PUTS_MAX and _PUTS.issuperset(kinds)

    @property
    def is_awaited(self) -> bool:
        """Whether a client of this node waits for the next entries."""
        return bool(self._proposer.open or len(self._waits) or self._hub.count)

    @property
    def waiting(self) -> int:
        """The number of items in the queue, with the present one."""
        return self._waiting

    def digest(self, at_index: int, deadline: float) -> Future[tuple[int, bytes, int]]:
        """Returns (index, BLAKE2b-256 of the whole state, revision) once `at_index` is applied. `index` is at least
        that. The state is frozen between two entries, and a thread of its own computes the hash. Fails with
        RocinanteError."""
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
                threading.Thread(target=or_die(compute, "a digest"), name="digest", daemon=True).start()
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
            # Whatever the reason is, answers from such a state would be wrong, and the replicas would differ.
            raise ValueError(f"entry {item.entries[0].index} was to be applied after entry {self.applied}")
        size = clock_term = 0
        now_ms, compacted = self.state.now_ms, self.state.compacted_revision
        corrections = self.state.time_corrections
        gives_way = not (self.is_starting or self.is_awaited)
        for entry in item.entries:
            if gives_way:  # others on this host may wait for a processor, and nobody waits for this
                os.sched_yield()
            if entry.kind is EntryKind.CONFIG:
                self.config, self.members = item.configs[entry.index]
                self.state.apply(entry.index, entry.term, b"")
            elif entry.kind is EntryKind.RULES:
                self.state.move_on(entry.index, entry.term, entry.data)
                logger.info("the cluster applies by rules %d now", self.state.rules.number)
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
                    self._hub.reset(entry.index)  # the times of all flows changed without events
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
        logger.info("replacing the state by the snapshot at %d", item.meta.index)
        _, content = split_snapshot(item.content)
        self.is_restoring = True
        self.state.restore(content)
        self.is_restoring = False
        self.config, self.members = item.meta.config, item.members
        self._hub.reset(item.meta.index)
        self._advance(item.meta.index, item.meta.term)


def _kinds(item: Committed) -> Iterator[int]:
    """The kinds of the commands in these entries. A transaction or a deletion that writes a single key
    (`state/kv/single_key.py`) counts as a put, because it is as little work."""
    for entry in item.entries:
        if entry.kind is EntryKind.NORMAL:
            writes, end = native.compiled.count_writes(entry.data)
            yield from repeat(Kind.KV_PUT, writes)
            yield from command.kinds(entry.data, end)
