"""A simulated disk for the real WAL, made of in-memory files that track their unsynced bytes
(tests/unit/storage/crash_fs.py).

A crash preserves everything that was synced, a prefix of the unacknowledged writes that were queued for the WAL writer,
and any part of the next write. The injectable faults are failed writes and syncs (EIO, ENOSPC), failed reads at
startup, a full disk, a slow disk, and a flipped bit in a WAL write or a snapshot."""

import errno
from collections.abc import Callable, Sequence
from hashlib import blake2b
from typing import TYPE_CHECKING, Final

from rocinante.errors import StorageError
from rocinante.raft.types import HardState, RaftEntry, Ready, SnapshotMeta
from rocinante.runtime_env import RuntimeEnv
from rocinante.server.node.persistence.wal_writer import WalWriter
from rocinante.storage import wal_format
from rocinante.storage.directory import classify_startup_error
from rocinante.storage.engine import LogStore, MemorySnapshotStore, NodeStorage, SnapshotStore
from rocinante.storage.leveldb import KeyStoreManager
from rocinante.storage.record_format import CorruptionError
from rocinante.storage.types import NodeIdentity
from rocinante.storage.wal import SegmentLog
from rocinante.storage.wal_format import HEADER_BYTES, WalState
from rocinante.storage.wal_replay import WalReplayResult, replay_wal
from tests.sim.scheduler import ScheduledHost, Scheduler, current_host
from tests.support.memory_store import MemoryKeyStoreManager
from tests.unit.storage.crash_fs import MemoryDirectory, MemoryHighWaterMark, PowerLoss

if TYPE_CHECKING:
    from tests.sim.cluster.host import Host

GIB = 1 << 30
KEY_STORE_PROBABILITY: Final = 0.7
"""Fraction of nodes that have a separate key store. The others keep their keys in snapshots."""
SEGMENT_BYTES: Final = 32 * 1024
"""Small enough that a WAL fills several segments and recycles them."""


class WalFiles(MemoryDirectory):
    """The in-memory files of one WAL, with fault injection and a record of which entries are durable."""

    def __init__(self, scheduler: Scheduler) -> None:
        super().__init__(self._inject_fault)
        self._scheduler = scheduler
        self.fail_next = ""
        """The next operation to fail: `sync` or `write`. Either failure may leave any part of the data on disk."""
        self.no_space = False
        """If set, every write fails with ENOSPC."""
        self.unreadable = False
        """If set, every read fails with EIO."""
        self.lose_power_on_sync = False
        """If set, the power fails before the next sync."""
        self._state = WalState(0)
        self._terms: dict[int, int] = {}
        """Index → term of the durable entry."""

    def _inject_fault(self, kind: str) -> None:
        if self.lose_power_on_sync and kind == "sync":
            raise PowerLoss
        if self.no_space and kind in ("write", "create"):
            raise OSError(errno.ENOSPC, "simulated: No space left on device")
        if kind == self.fail_next:
            self.fail_next = ""
            raise OSError(errno.EIO, "simulated: Input/output error")

    def read(self, name: str, bytes_max: int = -1, offset: int = 0) -> bytes:
        if self.unreadable:
            raise OSError(errno.EIO, "simulated: Input/output error")
        return super().read(name, bytes_max, offset)

    def replay_files(self) -> WalReplayResult:
        return replay_wal(self, lambda *_: None, lambda *_: None)

    def crash(self) -> None:
        """Simulates a power loss, which keeps the synced bytes and a random part of the rest. Whatever remains is
        durable."""
        if any(inode.unsynced for inode in self.files.values()):
            self._scheduler.count("crashes with unsynced writes")
        self.lose_power(self._scheduler.random, self._scheduler.random.choice((0.0, 0.5, 1.0)))
        self.fail_next = ""
        self.lose_power_on_sync = False
        unreadable, self.unreadable = self.unreadable, False
        try:
            replayed = self.replay_files()
        except CorruptionError:
            return  # either the first start was interrupted, or the next start reports the corruption
        finally:
            self.unreadable = unreadable
        self._state, self._terms = replayed.state, {entry.index: entry.term for entry in replayed.entries}

    def record_durable(self, state: WalState, entries: Sequence[RaftEntry]) -> None:
        """Records that the WAL has durably written this state and these entries."""
        start = state.last - len(entries) + 1
        for index in range(start, self._state.last + 1):
            self._terms.pop(index, None)
        for index in range(self._state.first, min(state.first, self._state.last + 1)):
            self._terms.pop(index, None)
        for entry in entries:
            self._terms[entry.index] = entry.term
        self._state = state

    def is_durable(self, index: int, term: int = 0) -> bool:
        """Returns whether an entry (with this term, if given) is durable or covered by a snapshot."""
        durable_term = self._terms.get(index)
        return (durable_term is not None and term in (0, durable_term)) or self.snapshot_index() >= index

    def snapshot_index(self) -> int:
        return self._state.snapshot.index

    def is_commit_durable(self, index: int) -> bool:
        """Returns whether the node would still know after a restart that this index is committed."""
        return max(self._state.hard_state.commit, self.snapshot_index()) >= index

    def hard_state(self) -> HardState:
        return self._state.hard_state

    def flip_bit(self, acknowledged: int) -> str:
        """Flips a bit in an acknowledged write that startup must read, and returns its location."""
        frames = []
        for segment in self.replay_files().segments:
            content = self.read(segment.name)
            offset, sequence = HEADER_BYTES, segment.header.sequence
            while sequence <= acknowledged:
                frame = wal_format.decode_frame(content, offset, segment.header.salt, sequence)
                if frame is None:
                    break
                frames.append((segment.name, offset, frame.end))
                offset, sequence = frame.end, sequence + 1
        name, start, end = self._scheduler.random.choice(frames)
        offset = self._scheduler.random.randrange(start * 8, end * 8)
        self.files[name].data[offset // 8] ^= 1 << offset % 8
        return f"bit {offset} of {name}"


class SimWal(SegmentLog):
    """The real WAL, extended to report each synced write to `WalFiles`."""

    entry_cache_bytes = SEGMENT_BYTES // 2

    def _append_frame(self, state: WalState, entries: Sequence[RaftEntry]) -> None:
        super()._append_frame(state, entries)
        files = self._directory
        assert isinstance(files, WalFiles)
        assert self._state is not None
        files.record_durable(self._state, entries)


class SimSnapshotStore(MemorySnapshotStore):
    """An in-memory snapshot store. Completed snapshots survive a crash, as `storage/snapshots.py` guarantees, and
    incomplete ones are lost."""

    def __init__(self) -> None:
        super().__init__()
        self.recorded_index = 0

    def check_integrity(self, meta: SnapshotMeta) -> str | None:
        held = self._snapshots.get((meta.index, meta.term))
        if held is None:
            return f"snapshot {meta.index}: no such file"
        snapshot, content = held
        is_intact = blake2b(content, digest_size=len(snapshot.digest)).digest() == snapshot.digest
        return None if is_intact else f"snapshot {meta.index}: the content's digest is wrong"

    def flip_bit(self, scheduler: Scheduler) -> str:
        """Flips a bit in the newest snapshot and returns its location."""
        key = max(self._snapshots)
        snapshot, content = self._snapshots[key]
        bit = scheduler.random.randrange(len(content) * 8)
        damaged = bytearray(content)
        damaged[bit // 8] ^= 1 << bit % 8
        self._snapshots = {**self._snapshots, key: (snapshot, bytes(damaged))}
        return f"bit {bit} of snapshot {key[0]}"

    def remove_newer(self, index: int) -> None:
        self._snapshots = {key: value for key, value in self._snapshots.items() if key[0] <= index}

    def prune(self, keep: int) -> None:
        held = self._snapshots
        surplus = {key for key in sorted(held)[: max(len(held) - keep, 0)] if key[0] < self.recorded_index}
        self._snapshots = {key: value for key, value in held.items() if key not in surplus}


class SimRecoveryMarker:
    """Implements the recovery marker file on the simulated disk."""

    def __init__(self, storage: SimStorage) -> None:
        self._storage = storage

    def exists(self) -> bool:
        return self._storage.catching_up

    def write(self, base: tuple[int, int] = (1, 1)) -> None:
        self._storage.catching_up, self._storage.bootstrap_position = True, base

    def remove(self) -> None:
        self._storage.catching_up = False

    def read_initial_snapshot_meta(self) -> tuple[int, int]:
        return self._storage.bootstrap_position if self._storage.catching_up else (1, 1)


class SimHistoryFile:
    """Implements the file of the history ID on the simulated disk."""

    def __init__(self, storage: SimStorage) -> None:
        self._storage = storage

    def read(self) -> int:
        return self._storage.history

    def write(self, history: int) -> None:
        self._storage.history = history


class SimStorage(NodeStorage):
    """The contents of one host's disk, which also serve as the storage engine of its node."""

    name = "leveldb"

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self.files = WalFiles(scheduler)
        self.mark = MemoryHighWaterMark()
        self.catching_up = False
        self.history = 0
        self.bootstrap_position = (1, 1)
        """Index and term at which the cluster was bootstrapped."""
        self.is_initialized = False
        self.full = False
        self.keys: KeyStoreManager | None = (
            MemoryKeyStoreManager() if scheduler.random.random() < KEY_STORE_PROBABILITY else None
        )
        self._snapshots = SimSnapshotStore()
        self.snapshots: SnapshotStore = self._snapshots
        self.log: LogStore

    @property
    def lacks_data(self) -> bool:
        """Whether the node has never started with this disk, or has not caught up since."""
        return self.catching_up or not self.is_initialized

    def flip_bit(self, *, in_snapshot: bool) -> tuple[str, int]:
        """Flips a bit in data that startup reads. Returns its location and the index of the corrupted snapshot, or 0 if
        the bit is in the WAL."""
        newest = self._snapshots.list()[-1:]
        if in_snapshot and newest and newest[0].meta.index == self.files.snapshot_index():
            return self._snapshots.flip_bit(self._scheduler), newest[0].meta.index
        return self.files.flip_bit(self.mark.sequence), 0

    def heal(self) -> None:
        self.full = self.files.no_space = self.files.unreadable = False
        self.files.fail_next = ""

    def open(self, identity: NodeIdentity) -> SimStorage:
        """Opens the WAL on the existing files for a start of the node."""
        log = SimWal(self.files, self.mark, self._snapshots, identity, segment_bytes=SEGMENT_BYTES)
        if not self.is_initialized:
            self.files.files.clear()  # discard the files of a failed first start
            try:
                log.initialize()
            except OSError as error:
                raise classify_startup_error(self.files.path, error) from error
            self.is_initialized = True
        self.log = log
        return self

    def enable_key_store(self) -> None:
        """Does nothing, because the seed has already decided whether this node has a separate key store."""

    def disk_free_bytes(self) -> int | None:
        return 0 if self.full else 100 * GIB

    def disk_inodes(self) -> tuple[int, int] | None:
        return None

    def close(self) -> None:
        return

    def abort_startup(self) -> None:
        return


HUNG_DISK_POLL_INTERVAL_S: Final = 0.1


class SimWalWriter(WalWriter):
    """The real WAL writer, with each iteration run as one event. When the event ends, its writes are durable and
    acknowledged."""

    def __init__(self, log: LogStore, env: RuntimeEnv) -> None:
        super().__init__(log, env)
        self.host: Host = current_host()
        self._is_iteration_scheduled = False

    def start(self) -> None:
        return

    @property
    def is_full(self) -> bool:
        full = super().is_full
        if full:
            self.host.scheduler.count("backpressure from a full WAL queue")
        return full

    def put(self, ready: Ready) -> None:
        if ready.entries:
            self.host.oracle.log_matching.check_appended_entries(self.host, ready.entries)
        super().put(ready)
        self._schedule_iteration()
        if self.host.crash_in_write:
            self.host.crash_in_write = False
            self.host.scheduler.schedule(
                self.host.disk_delay() / 2, self.host, "crash", self.host.lose_power_during_write
            )

    def compact(self, snapshot: SnapshotMeta, keep_from: int) -> None:
        super().compact(snapshot, keep_from)
        self._schedule_iteration()

    def enqueue_callback(self, callback: Callable[[], None]) -> None:
        super().enqueue_callback(callback)
        self._schedule_iteration()

    def _schedule_iteration(self) -> None:
        if not self._is_iteration_scheduled:
            self._is_iteration_scheduled = True
            host: ScheduledHost = self.host
            self.host.scheduler.schedule(self.host.disk_delay(), host, "disk", self._run_iteration)

    def _run_iteration(self) -> None:
        if self.host.scheduler.now < self.host.hung_until:
            self.host.scheduler.schedule(HUNG_DISK_POLL_INTERVAL_S, self.host, "disk", self._run_iteration)
            return
        self._is_iteration_scheduled = False
        try:
            if self.queue_length:
                self._process_queue()
        except StorageError as error:
            self.host.on_disk_failure(error)
            return
        if self.queue_length:
            self._schedule_iteration()

    def crash(self) -> None:
        """Simulates a power loss: a random prefix of the queued writes becomes durable without being acknowledged, and
        the next write is torn."""
        self.on_written = lambda _readys: None
        queued = self.queue_length
        completed = self.host.scheduler.random.randint(0, queued)
        if queued > completed:
            self.host.scheduler.count("writes torn by a crash")
        try:
            for _ in range(completed):
                self._execute_next_write()
            if completed < queued:
                self.host.storage.files.lose_power_on_sync = True
                self._execute_next_write()
        except OSError, StorageError, PowerLoss:
            return  # the WAL had already failed, or the power is now off

    def _execute_next_write(self) -> None:
        item = self._queue.get_nowait()
        if isinstance(item, Ready):
            self._write_batch([item])
        elif item is not None:
            item()
