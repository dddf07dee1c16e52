"""The `disk` thread, which writes the Raft log. It writes all queued entries with a single sync (group commit).

It persists each `Ready` in order and then notifies the driver, which sends the messages that depend on it. A `Ready`
that changes only the commit index occurs at most once per election timeout and is synced like any other. Otherwise the
last remaining voter could restart without knowing that the others were removed, and wait for them indefinitely.

Any disk failure terminates the process immediately with a log message and `EXIT_STORAGE`. The write is neither
acknowledged nor retried."""

import logging
import threading
from collections.abc import Callable
from queue import SimpleQueue
from typing import Final

from rocinante.formats.histogram import Histogram
from rocinante.raft.types import Ready, SnapshotMeta
from rocinante.runtime_env import SYSTEM_ENV, RuntimeEnv
from rocinante.server.node import constants
from rocinante.server.node.fatal import abort_on_error
from rocinante.storage.engine import LogStore
from rocinante.storage.types import LogWrite

logger = logging.getLogger(__name__)


LATENCY_BUCKETS_S: Final = (0.0005, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0)


class WalWriter:
    """Persists Raft `Ready` batches to the WAL on a dedicated thread. `put` never blocks, because the driver produces
    no batches while `is_full` is true."""

    def __init__(self, log: LogStore, env: RuntimeEnv = SYSTEM_ENV) -> None:
        self._log = log
        self._env = env
        self.on_written: Callable[[list[Ready]], None] = lambda _ready_batches: None
        """Callback that receives the `Ready` batches once they are durable. Set by the replica."""
        self._queue: SimpleQueue[Ready | Callable[[], None] | None] = SimpleQueue()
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
        self._queue.put(None)
        if self._thread.is_alive():
            self._thread.join(timeout_s)

    @property
    def entry_cache_bytes(self) -> int | None:
        """The number of entry bytes that the log store keeps in memory, or None if it keeps all of them."""
        return self._log.entry_cache_bytes

    @property
    def queue_length(self) -> int:
        return self._queue.qsize()

    @property
    def pending_sync_s(self) -> float:
        """Age of the oldest pending sync, which blocks all queued writes, or 0 if there is none. Thread-safe."""
        since = self._busy_since
        return 0.0 if since is None else self._env.monotonic() - since

    @property
    def is_full(self) -> bool:
        return self._queue.qsize() >= constants.WAL_QUEUE_LENGTH_MAX

    def put(self, ready: Ready) -> None:
        self._queue.put(ready)

    def compact(self, snapshot: SnapshotMeta, keep_from: int) -> None:
        """Discards the entries covered by `snapshot` after all currently queued items are processed. The snapshot must
        be durable."""
        self._queue.put(lambda: self._log.compact(snapshot, keep_from))

    def enqueue_callback(self, callback: Callable[[], None]) -> None:
        """Runs `callback` on the writer thread after all currently queued items are processed."""
        self._queue.put(callback)

    def _run(self) -> None:
        while self._process_queue():
            pass

    def _process_queue(self) -> bool:
        """Waits for work and processes one batch of queued items. Returns False when the thread should stop."""
        ready_batches: list[Ready] = []
        for _ in range(constants.WAL_QUEUE_LENGTH_MAX):
            item = self._queue.get()
            if isinstance(item, Ready):
                ready_batches.append(item)
            else:
                self._write_batch(ready_batches)
                ready_batches = []
                if item is None:
                    return False
                self._busy_since = self._env.monotonic()
                item()
                self._busy_since = None
                self.tasks_completed += 1
            if self._queue.empty():
                break
        self._write_batch(ready_batches)
        return True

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
