"""The `disk` thread, which writes the Raft log. It writes all queued entries with a single sync (group commit).

It persists each `Ready` in order and then notifies the driver, which sends the messages that depend on it. A `Ready`
that changes only the commit index occurs at most once per election timeout and is synced like any other. Otherwise the
last remaining voter could restart without knowing that the others were removed, and wait for them indefinitely.

Any disk failure terminates the process immediately with a log message and `EXIT_STORAGE`. The write is neither
acknowledged nor retried."""

from __future__ import annotations

import logging
import threading
from collections import deque
from collections.abc import Callable
from typing import Final

from rocinante import native
from rocinante.formats.histogram import Histogram
from rocinante.raft.types import Ready, SnapshotMeta
from rocinante.runtime_env import REAL, Surroundings
from rocinante.server.node import bounds
from rocinante.server.node.fatal import or_die
from rocinante.storage.engine import LogStore
from rocinante.storage.types import Write
from rocinante.storage.wal import Placed

logger = logging.getLogger(__name__)


BUCKETS_S: Final = (0.0005, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0)


class Handover:
    """The point at which the WAL writer thread waits for work, with a fast path for handing it a prepared write.

    While the thread is idle, the driver prepares a write itself and submits it. The thread then executes it in C
    (`native/wal_writer.c`) without waiting for the GIL. The driver holds the GIL until the end of its iteration, which
    would delay each single entry by 0.1 ms. Without the C extension, `claim` always returns None."""

    def __init__(self) -> None:
        self._inner = native.compiled.NativeWalWriter()

    def ring(self) -> None:
        """Wakes the writer thread, or makes its next `wait` return immediately. Thread-safe."""
        self._inner.wake()

    def claim(self) -> Handover | None:
        """Reserves the idle writer thread until `submit` or `release` is called, during which the caller may use the
        log. Returns None if the thread is busy or does not accept direct writes."""
        return self if self._inner.claim() else None

    def let_go(self) -> None:
        """Releases the claimed writer thread and wakes it."""
        self._inner.release()

    def hand(self, write: Placed) -> None:
        """Passes a prepared write to the claimed writer thread for execution."""
        (frame,), mark = write.pieces, write.mark
        self._inner.submit(write.file.descriptor, write.at, frame, mark.descriptor, *mark.slot(write.sequence))

    def wait(self) -> float | None:
        """Blocks the writer thread until there is work. Returns the duration of a submitted write in seconds, or None
        if `wake` was called. Raises `OSError` if the write failed."""
        return self._inner.wait()


class Disk:
    """Persists Raft `Ready` batches to the WAL on a dedicated thread. `put` never blocks, because the driver produces
    no batches while `is_full` is true."""

    def __init__(self, log: LogStore, around: Surroundings = REAL, handover: Handover | None = None) -> None:
        self._log = log
        self._around = around
        self.on_written: Callable[[list[Ready]], None] = lambda _readys: None
        """Callback that receives the `Ready` batches once they are durable. Set by the replica."""
        self._queue: deque[Ready | Callable[[], None] | None] = deque()
        self._handover = handover or Handover()
        self._handed: tuple[Ready, Placed] | None = None
        """The `Ready` and the prepared write that were submitted through the handoff."""
        self._thread = threading.Thread(target=or_die(self._run, "WAL writer thread"), name="disk", daemon=True)
        self._busy_since: float | None = None
        """Start time of the current write or task in monotonic seconds, or None when idle."""
        self.tasks = 0
        """Number of completed compactions and other callbacks that ran between writes."""
        self.writes = 0
        self.readys = 0
        self.entries = 0
        self.bytes = 0
        self.sync_seconds = Histogram(BUCKETS_S)

    def start(self) -> None:
        self._thread.start()

    def stop(self, timeout_s: float) -> None:
        """Stops the writer thread after all queued items are written."""
        self._add(None)
        if self._thread.is_alive():
            self._thread.join(timeout_s)

    @property
    def held_bytes(self) -> int | None:
        """The `held_bytes` value of the underlying log store. See `SegmentLog`."""
        return self._log.held_bytes

    @property
    def waiting(self) -> int:
        return len(self._queue)

    @property
    def pending_s(self) -> float:
        """Age of the oldest pending sync, which blocks all queued writes, or 0 if there is none. Thread-safe."""
        since = self._busy_since
        return 0.0 if since is None else self._around.monotonic() - since

    @property
    def full(self) -> bool:
        return len(self._queue) >= bounds.DISK_QUEUE_READYS_MAX

    def put(self, ready: Ready) -> None:
        """Queues a `Ready` for writing, or hands it directly to the idle writer thread. Runs on the driver thread."""
        claim = self._handover.claim()
        if claim is None:
            self._add(ready)
            return
        write = None
        if not self._queue and ready.entries:
            write = self._log.place(Write(ready.hard_state, ready.entries, ready.snapshot))
        if write is None:
            self._queue.append(ready)
            claim.let_go()
        else:
            self._handed, self._busy_since = (ready, write), self._around.monotonic()
            claim.hand(write)

    def _add(self, item: Ready | Callable[[], None] | None) -> None:
        self._queue.append(item)
        self._handover.ring()

    def compact(self, snapshot: SnapshotMeta, keep_from: int) -> None:
        """Discards the entries covered by `snapshot` after all currently queued items are processed. The snapshot must
        be durable."""
        self._add(lambda: self._log.compact(snapshot, keep_from))

    def after(self, act: Callable[[], None]) -> None:
        """Runs `callback` on the writer thread after all currently queued items are processed."""
        self._add(act)

    def _run(self) -> None:
        while self._turn():
            pass

    def _turn(self) -> bool:
        """Waits for work and processes one batch of queued items. Returns False when the thread should stop."""
        if not self._queue:
            self._await_work()
        readys: list[Ready] = []
        while self._queue and len(readys) < bounds.DISK_QUEUE_READYS_MAX:
            item = self._queue.popleft()
            if isinstance(item, Ready):
                readys.append(item)
                continue
            self._write(readys)
            readys = []
            if item is None:
                return False
            self._busy_since = self._around.monotonic()
            item()
            self._busy_since = None
            self.tasks += 1
        self._write(readys)
        return True

    def _await_work(self) -> None:
        try:
            took_s = self._handover.wait()
        except OSError as error:
            assert self._handed is not None
            raise self._handed[1].failed(error) from error
        if took_s is not None and self._handed is not None:
            (ready, _), self._handed = self._handed, None
            self.on_written([ready])  # notify first, because a peer is waiting for the acknowledgment
            self._count([ready], took_s)

    def _write(self, readys: list[Ready]) -> None:
        if not readys:
            return
        writes = [Write(ready.hard_state, ready.entries, ready.snapshot) for ready in readys if ready.must_persist]
        took_s = None
        if writes:
            began = self._busy_since = self._around.monotonic()
            self._log.persist(writes)
            took_s = self._around.monotonic() - began
        self.on_written(readys)
        self._count(readys, took_s)

    def _count(self, readys: list[Ready], took_s: float | None) -> None:
        """Updates the write metrics. `duration_s` is the write time, or None if there was nothing to write."""
        self._busy_since = None
        self.readys += len(readys)
        if took_s is not None:
            self.sync_seconds.observe(took_s)
            self.writes += 1
        for ready in readys:
            self.entries += len(ready.entries)
            for entry in ready.entries:
                self.bytes += len(entry.data)
