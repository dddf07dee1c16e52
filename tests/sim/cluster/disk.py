"""A simulated disk for the real WAL, made of in-memory files that track their unsynced bytes
(tests/unit/storage/crash_fs.py).

A crash preserves everything that was synced, a prefix of the unacknowledged writes that were queued for the WAL writer,
and any part of the next write. The injectable faults are failed writes and syncs (EIO, ENOSPC), failed reads at
startup, a full disk, a slow disk, and a flipped bit in a WAL write or a snapshot."""

from __future__ import annotations

import errno
from collections.abc import Callable, Sequence
from hashlib import blake2b
from typing import TYPE_CHECKING, Final

from rocinante.errors import StorageError
from rocinante.raft.types import Entry, HardState, Ready, SnapshotMeta
from rocinante.runtime_env import Surroundings
from rocinante.server.node.persistence.wal_writer import Disk, Handover
from rocinante.storage import wal_format
from rocinante.storage.directory import unusable
from rocinante.storage.engine import Engine, LogStore, MemorySnapshots, SnapshotStore
from rocinante.storage.leveldb import OrderedStores
from rocinante.storage.leveldb_log_format import DamagedError
from rocinante.storage.types import Identity, Write
from rocinante.storage.wal import Placed, SegmentLog
from rocinante.storage.wal_format import HEADER_BYTES, State
from rocinante.storage.wal_replay import Replayed, replay
from tests.sim.scheduler import Place, World, current_host
from tests.support.memory_store import MemoryStores
from tests.unit.storage.crash_fs import MemoryFolder, MemoryMark, PowerCut

if TYPE_CHECKING:
    from tests.sim.cluster.host import Host

GIB = 1 << 30
KEYS_ON_DISK: Final = 0.7
"""Fraction of nodes that have a separate key store. The others keep their keys in snapshots."""
SEGMENT_BYTES: Final = 32 * 1024
"""Small enough that a WAL fills several segments and recycles them."""


class Files(MemoryFolder):
    """The in-memory files of one WAL, with fault injection and a record of which entries are durable."""

    def __init__(self, world: World) -> None:
        super().__init__(self._called)
        self._world = world
        self.fail_next = ""
        """The next operation to fail: `sync` or `write`. Either failure may leave any part of the data on disk."""
        self.no_space = False
        """If set, every write fails with ENOSPC."""
        self.unreadable = False
        """If set, every read fails with EIO."""
        self.cut = False
        """If set, the power fails before the next sync."""
        self._state = State(0)
        self._terms: dict[int, int] = {}
        """Index → term of the durable entry."""

    def _called(self, kind: str) -> None:
        if self.cut and kind == "sync":
            raise PowerCut
        if self.no_space and kind in ("write", "create"):
            raise OSError(errno.ENOSPC, "simulated: No space left on device")
        if kind == self.fail_next:
            self.fail_next = ""
            raise OSError(errno.EIO, "simulated: Input/output error")

    def read(self, name: str, bytes_max: int = -1, at: int = 0) -> bytes:
        if self.unreadable:
            raise OSError(errno.EIO, "simulated: Input/output error")
        return super().read(name, bytes_max, at)

    def found(self) -> Replayed:
        return replay(self, lambda *_: None, lambda *_: None)

    def crash(self) -> None:
        """Simulates a power loss, which keeps the synced bytes and a random part of the rest. Whatever remains is
        durable."""
        if any(inode.unsynced for inode in self.files.values()):
            self._world.count("crashes with unsynced writes")
        self.power_cut(self._world.random, self._world.random.choice((0.0, 0.5, 1.0)))
        self.fail_next = ""
        self.cut = False
        unreadable, self.unreadable = self.unreadable, False
        try:
            found = self.found()
        except DamagedError:
            return  # either the first start was interrupted, or the next start reports the corruption
        finally:
            self.unreadable = unreadable
        self._state, self._terms = found.state, {entry.index: entry.term for entry in found.entries}

    def synced(self, state: State, entries: Sequence[Entry]) -> None:
        """Records that the WAL has durably written this state and these entries."""
        start = state.last - len(entries) + 1
        for index in range(start, self._state.last + 1):
            self._terms.pop(index, None)
        for index in range(self._state.first, min(state.first, self._state.last + 1)):
            self._terms.pop(index, None)
        for entry in entries:
            self._terms[entry.index] = entry.term
        self._state = state

    def holds(self, index: int, term: int = 0) -> bool:
        """Returns whether an entry (with this term, if given) is durable or covered by a snapshot."""
        held = self._terms.get(index)
        return (held is not None and term in (0, held)) or self.snapshot_index() >= index

    def snapshot_index(self) -> int:
        return self._state.snapshot.index

    def knows(self, index: int) -> bool:
        """Returns whether the node would still know after a restart that this index is committed."""
        return max(self._state.hard.commit, self.snapshot_index()) >= index

    def hard_state(self) -> HardState:
        return self._state.hard

    def flip_a_bit(self, acknowledged: int) -> str:
        """Flips a bit in an acknowledged write that startup must read, and returns its location."""
        places = []
        for segment in self.found().segments:
            content = self.read(segment.name)
            at, sequence = HEADER_BYTES, segment.header.sequence
            while sequence <= acknowledged:
                frame = wal_format.frame_at(content, at, segment.header.use, sequence)
                if frame is None:
                    break
                places.append((segment.name, at, frame.end))
                at, sequence = frame.end, sequence + 1
        name, start, end = self._world.random.choice(places)
        at = self._world.random.randrange(start * 8, end * 8)
        self.files[name].data[at // 8] ^= 1 << at % 8
        return f"bit {at} of {name}"


class SimLog(SegmentLog):
    """The real WAL, extended to report each synced write to `WalFiles`."""

    held_bytes = SEGMENT_BYTES // 2
    _placed_entries: Sequence[Entry] = ()

    def _append(self, state: State, entries: Sequence[Entry]) -> None:
        super()._append(state, entries)
        self._tell(entries)

    def place(self, write: Write) -> Placed | None:
        self._placed_entries = write.entries
        return super().place(write)

    def carried_out(self) -> None:
        """Reports that the most recently prepared write is durable."""
        self._tell(self._placed_entries)

    def _tell(self, entries: Sequence[Entry]) -> None:
        files = self._folder
        assert isinstance(files, Files)
        assert self._state is not None
        files.synced(self._state, entries)


class SimSnapshots(MemorySnapshots):
    """An in-memory snapshot store. Completed snapshots survive a crash, as `storage/snapshots.py` guarantees, and
    incomplete ones are lost."""

    def __init__(self) -> None:
        super().__init__()
        self.recorded_index = 0

    def problem(self, meta: SnapshotMeta) -> str | None:
        held = self._held.get((meta.index, meta.term))
        if held is None:
            return f"snapshot {meta.index}: no such file"
        snapshot, content = held
        whole = blake2b(content, digest_size=len(snapshot.digest)).digest() == snapshot.digest
        return None if whole else f"snapshot {meta.index}: the content's digest is wrong"

    def flip_a_bit(self, world: World) -> str:
        """Flips a bit in the newest snapshot and returns its location."""
        key = max(self._held)
        snapshot, content = self._held[key]
        at = world.random.randrange(len(content) * 8)
        damaged = bytearray(content)
        damaged[at // 8] ^= 1 << at % 8
        self._held = {**self._held, key: (snapshot, bytes(damaged))}
        return f"bit {at} of snapshot {key[0]}"

    def remove_newer(self, index: int) -> None:
        self._held = {key: value for key, value in self._held.items() if key[0] <= index}

    def prune(self, keep: int) -> None:
        held = self._held
        surplus = {key for key in sorted(held)[: max(len(held) - keep, 0)] if key[0] < self.recorded_index}
        self._held = {key: value for key, value in held.items() if key not in surplus}


class SimMarker:
    """Implements the recovery marker file on the simulated disk."""

    def __init__(self, storage: Storage) -> None:
        self._storage = storage

    def exists(self) -> bool:
        return self._storage.catching_up

    def set(self, base: tuple[int, int] = (1, 1)) -> None:
        self._storage.catching_up, self._storage.base = True, base

    def clear(self) -> None:
        self._storage.catching_up = False

    def base(self) -> tuple[int, int]:
        return self._storage.base if self._storage.catching_up else (1, 1)


class Storage(Engine):
    """The contents of one host's disk, which also serve as the storage engine of its node."""

    name = "leveldb"

    def __init__(self, world: World) -> None:
        self._world = world
        self.files = Files(world)
        self.mark = MemoryMark()
        self.catching_up = False
        self.base = (1, 1)
        """Index and term at which the cluster was bootstrapped."""
        self.made = False
        self.full = False
        self.keys: OrderedStores | None = MemoryStores() if world.random.random() < KEYS_ON_DISK else None
        self._snapshots = SimSnapshots()
        self.snapshots: SnapshotStore = self._snapshots
        self.log: LogStore

    def flip_a_bit(self, *, of_snapshot: bool) -> tuple[str, int]:
        """Flips a bit in data that startup reads. Returns its location and the index of the corrupted snapshot, or 0 if
        the bit is in the WAL."""
        newest = self._snapshots.list()[-1:]
        if of_snapshot and newest and newest[0].meta.index == self.files.snapshot_index():
            return self._snapshots.flip_a_bit(self._world), newest[0].meta.index
        return self.files.flip_a_bit(self.mark.sequence), 0

    def heal(self) -> None:
        self.full = self.files.no_space = self.files.unreadable = False
        self.files.fail_next = ""

    def open(self, identity: Identity) -> Storage:
        """Opens the WAL on the existing files for a start of the node."""
        log = SimLog(self.files, self.mark, self._snapshots, identity, segment_bytes=SEGMENT_BYTES)
        if not self.made:
            self.files.files.clear()  # discard the files of a failed first start
            try:
                log.initialize()
            except OSError as error:
                raise unusable(self.files.path, error) from error
            self.made = True
        self.log = log
        return self

    def move_keys(self) -> None:
        """Does nothing, because the seed has already decided whether this node has a separate key store."""

    def disk_free_bytes(self) -> int | None:
        return 0 if self.full else 100 * GIB

    def disk_inodes(self) -> tuple[int, int] | None:
        return None

    def close(self) -> None:
        return

    def abandon(self) -> None:
        return


class SimHandover(Handover):
    """A simulated write handoff. The driver prepares a write whenever nothing else is queued, and the disk executes it
    one event later."""

    def __init__(self, log: LogStore) -> None:
        self._log = log
        self.write: Placed | None = None

    def ring(self) -> None:
        return

    def claim(self) -> SimHandover | None:
        return self if self.write is None else None

    def let_go(self) -> None:
        return

    def hand(self, write: Placed) -> None:
        self.write = write

    def wait(self) -> float | None:
        write, self.write = self.write, None
        if write is None:
            return None
        write.carry_out()
        if isinstance(self._log, SimLog):
            self._log.carried_out()
        return 0.0


HUNG_POLL_S: Final = 0.1


class SimDisk(Disk):
    """The real WAL writer, with each iteration run as one event. When the event ends, its writes are durable and
    acknowledged."""

    def __init__(self, log: LogStore, around: Surroundings) -> None:
        self._sim_handover = SimHandover(log)
        super().__init__(log, around, self._sim_handover)
        self.host: Host = current_host()
        self._turn_due = False

    def start(self) -> None:
        return

    @property
    def full(self) -> bool:
        full = super().full
        if full:
            self.host.world.count("backpressure from a full WAL queue")
        return full

    def put(self, ready: Ready) -> None:
        if ready.entries:
            self.host.oracle.matching.stored(self.host, ready.entries)
        super().put(ready)
        if self._handed is not None:
            self.host.world.count("writes prepared by the driver")
        self._schedule()
        if self.host.crash_in_write:
            self.host.crash_in_write = False
            self.host.world.at(self.host.disk_delay() / 2, self.host, "crash", self.host.power_fails)

    def compact(self, snapshot: SnapshotMeta, keep_from: int) -> None:
        super().compact(snapshot, keep_from)
        self._schedule()

    def after(self, act: Callable[[], None]) -> None:
        super().after(act)
        self._schedule()

    def _schedule(self) -> None:
        if not self._turn_due:
            self._turn_due = True
            place: Place = self.host
            self.host.world.at(self.host.disk_delay(), place, "disk", self._take_turn)

    def _take_turn(self) -> None:
        if self.host.world.now < self.host.hung_until:
            self.host.world.at(HUNG_POLL_S, self.host, "disk", self._take_turn)
            return
        self._turn_due = False
        try:
            if self._handed is not None:
                self._await_work()
            if self._queue:
                self._turn()
        except StorageError as error:
            self.host.disk_failed(error)
            return
        if self._queue:
            self._schedule()

    def crash(self) -> None:
        """Simulates a power loss: a random prefix of the queued writes becomes durable without being acknowledged, and
        the next write is torn."""
        self.on_written = lambda _readys: None
        waiting = len(self._queue) + (self._handed is not None)
        done = self.host.world.random.randint(0, waiting)
        if waiting > done:
            self.host.world.count("writes torn by a crash")
        try:
            for _ in range(done):
                self._take_one()
            if done < waiting:
                self.host.storage.files.cut = True
                self._take_one()
        except (OSError, StorageError, PowerCut):
            return  # the WAL had already failed, or the power is now off

    def _take_one(self) -> None:
        if self._handed is not None:
            self._handed = None
            self._sim_handover.wait()
            return
        item = self._queue.popleft()
        if isinstance(item, Ready):
            self._write([item])
        elif item is not None:
            item()
