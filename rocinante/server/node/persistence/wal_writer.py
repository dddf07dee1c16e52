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
from rocinante.runtime_env import SYSTEM_ENV, RuntimeEnv
from rocinante.server.node import constants
from rocinante.server.node.fatal import abort_on_error
from rocinante.storage.engine import LogStore
from rocinante.storage.types import LogWrite
from rocinante.storage.wal import PreparedWalWrite

logger = logging.getLogger(__name__)


LATENCY_BUCKETS_S: Final = (0.0005, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0)


class WalWriteHandoff:
    """The point at which the WAL writer thread waits for work, with a fast path for handing it a prepared write.

    While the thread is idle, the driver prepares a write itself and submits it. The thread then executes it in C
    (`native/wal_writer.c`) without waiting for the GIL. The driver holds the GIL until the end of its iteration, which
    would delay each single entry by 0.1 ms. Without the C extension, `claim` always returns None."""

    def __init__(self) -> None:
        self._native = native.compiled.NativeWalWriter()

    def wake(self) -> None:
        """Wakes the writer thread, or makes its next `wait` return immediately. Thread-safe."""
        self._native.wake()

    def claim(self) -> WalWriteHandoff | None:
        """Reserves the idle WAL writer thread until `submit` or `release` is called, during which the caller may use
        the log. Returns None if the thread is busy or cannot accept writes that bypass its queue."""
        return self if self._native.claim() else None

    def release(self) -> None:
        """Releases the claimed writer thread and wakes it."""
        self._native.release()

    def submit(self, write: PreparedWalWrite) -> None:
        """Passes a prepared write to the claimed writer thread for execution."""
        (frame,), mark = write.buffers, write.mark
        self._native.submit(
            write.file.descriptor, write.offset, frame, mark.descriptor, *mark.encode_slot(write.sequence)
        )

    def wait(self) -> float | None:
        """Blocks the writer thread until there is work. Returns the duration of a submitted write in seconds, or None
        if `wake` was called. Raises `OSError` if the write failed."""
        return self._native.wait()


class WalWriter:
    """Persists Raft `Ready` batches to the WAL on a dedicated thread. `put` never blocks, because the driver produces
    no batches while `is_full` is true."""

    def __init__(self, log: LogStore, env: RuntimeEnv = SYSTEM_ENV, handoff: WalWriteHandoff | None = None) -> None:
        self._log = log
        self._env = env
        self.on_written: Callable[[list[Ready]], None] = lambda _ready_batches: None
        """Callback that receives the `Ready` batches once they are durable. Set by the replica."""
        self._queue: deque[Ready | Callable[[], None] | None] = deque()
        self._handoff = handoff or WalWriteHandoff()
        self._submitted_write: tuple[Ready, PreparedWalWrite] | None = None
        """The `Ready` and the prepared write that were submitted through the handoff."""
        self._thread = threading.Thread(target=abort_on_error(self._run, "WAL writer thread"), name="disk", daemon=True)
        self._busy_since: float | None = None
        """Start time of the current write or task in monotonic seconds, or None when idle."""
        self.tasks_completed = 0
        """Number of completed compactions and other callbacks that ran between writes."""
        self.write_count = 0
        self.batches_written = 0
        self.entries_written = 0
        self.bytes_written = 0
        self.sync_seconds = Histogram(LATENCY_BUCKETS_S)

    def start(self) -> None:
        self._thread.start()

    def stop(self, timeout_s: float) -> None:
        """Stops the writer thread after all queued items are written."""
        self._enqueue(None)
        if self._thread.is_alive():
            self._thread.join(timeout_s)

    @property
    def entry_cache_bytes(self) -> int | None:
        """The number of entry bytes that the log store keeps in memory, or None if it keeps all of them."""
        return self._log.entry_cache_bytes

    @property
    def queue_length(self) -> int:
        return len(self._queue)

    @property
    def pending_sync_s(self) -> float:
        """Age of the oldest pending sync, which blocks all queued writes, or 0 if there is none. Thread-safe."""
        since = self._busy_since
        return 0.0 if since is None else self._env.monotonic() - since

    @property
    def is_full(self) -> bool:
        return len(self._queue) >= constants.WAL_QUEUE_LENGTH_MAX

    def put(self, ready: Ready) -> None:
        """Queues a `Ready` for writing, or hands it directly to the idle writer thread. Runs on the driver thread."""
        claim = self._handoff.claim()
        if claim is None:
            self._enqueue(ready)
            return
        write = None
        if not self._queue and ready.entries:
            write = self._log.prepare_write(LogWrite(ready.hard_state, ready.entries, ready.snapshot))
        if write is None:
            self._queue.append(ready)
            claim.release()
        else:
            self._submitted_write, self._busy_since = (ready, write), self._env.monotonic()
            claim.submit(write)

    def _enqueue(self, item: Ready | Callable[[], None] | None) -> None:
        self._queue.append(item)
        self._handoff.wake()

    def compact(self, snapshot: SnapshotMeta, keep_from: int) -> None:
        """Discards the entries covered by `snapshot` after all currently queued items are processed. The snapshot must
        be durable."""
        self._enqueue(lambda: self._log.compact(snapshot, keep_from))

    def enqueue_callback(self, callback: Callable[[], None]) -> None:
        """Runs `callback` on the writer thread after all currently queued items are processed."""
        self._enqueue(callback)

    def _run(self) -> None:
        while self._process_queue():
            pass

    def _process_queue(self) -> bool:
        """Waits for work and processes one batch of queued items. Returns False when the thread should stop."""
        if not self._queue:
            self._wait_for_work()
        ready_batches: list[Ready] = []
        while self._queue and len(ready_batches) < constants.WAL_QUEUE_LENGTH_MAX:
            item = self._queue.popleft()
            if isinstance(item, Ready):
                ready_batches.append(item)
                continue
            self._write_batch(ready_batches)
            ready_batches = []
            if item is None:
                return False
            self._busy_since = self._env.monotonic()
            item()
            self._busy_since = None
            self.tasks_completed += 1
        self._write_batch(ready_batches)
        return True

    def _wait_for_work(self) -> None:
        try:
            duration_s = self._handoff.wait()
        except OSError as error:
            assert self._submitted_write is not None
            raise self._submitted_write[1].on_failure(error) from error
        if duration_s is not None and self._submitted_write is not None:
            (ready, _), self._submitted_write = self._submitted_write, None
            self.on_written([ready])  # notify first, because a peer is waiting for the acknowledgment
            self._record_metrics([ready], duration_s)

    def _write_batch(self, ready_batches: list[Ready]) -> None:
        if not ready_batches:
            return
        writes = [
            LogWrite(ready.hard_state, ready.entries, ready.snapshot) for ready in ready_batches if ready.must_persist
        ]
        duration_s = None
        if writes:
            started_at = self._busy_since = self._env.monotonic()
            self._log.persist(writes)
            duration_s = self._env.monotonic() - started_at
        self.on_written(ready_batches)
        self._record_metrics(ready_batches, duration_s)

    def _record_metrics(self, ready_batches: list[Ready], duration_s: float | None) -> None:
        """Updates the write metrics. `duration_s` is the write time, or None if there was nothing to write."""
        self._busy_since = None
        self.batches_written += len(ready_batches)
        if duration_s is not None:
            self.sync_seconds.observe(duration_s)
            self.write_count += 1
        for ready in ready_batches:
            self.entries_written += len(ready.entries)
            for entry in ready.entries:
                self.bytes_written += len(entry.data)
