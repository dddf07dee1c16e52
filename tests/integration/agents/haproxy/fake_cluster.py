"""An in-memory cluster backend for the HAProxy agent, with fault injection."""

import threading
import time
from collections.abc import Sequence
from concurrent.futures import Future
from queue import SimpleQueue

from rocinante.agents.haproxy.cluster import AgedEntry, ChangeListener, StickWriteBatch, WatchedTableChange
from rocinante.client import EventKind
from rocinante.errors import RocinanteError, Unavailable
from rocinante.stick_tables import StickTable

Entries = dict[bytes, tuple[bytes, float]]


class MemoryCluster:
    """A stick table backend that stores entries in a dict.

    Tests inject faults through these attributes:

    - `reject_error`: every `put` fails with this error.
    - `lost_response_error`: every `put` is applied, but then fails with this error.
    - `writes_enabled`: no `put` completes while this event is cleared.
    - `watch_paused`: no change is delivered while this event is set.
    """

    def __init__(self) -> None:
        self.tables: dict[tuple[StickTable, str], Entries] = {}
        self.reject_error: RocinanteError | None = None
        self.lost_response_error: RocinanteError | None = None
        self.writes_enabled = threading.Event()
        self.writes_enabled.set()
        self.watch_paused = threading.Event()
        self.cleared: dict[tuple[StickTable, str], dict[bytes, None]] = {}
        self.batch_count = 0
        self.last_ttls_ms: Sequence[int | None] | None = None
        """Remaining TTLs of the entries in the last batch."""
        self._lock = threading.Lock()
        self._queues: list[SimpleQueue[WatchedTableChange | None]] = []
        self._threads: list[threading.Thread] = []

    def put(self, batch: StickWriteBatch) -> Future[None]:
        future: Future[None] = Future()
        self.last_ttls_ms = batch.ttls_ms
        change = WatchedTableChange(
            EventKind.PUT, batch.table, batch.source, list(batch.keys), list(batch.data), writer=batch.writer
        )
        if not self.writes_enabled.is_set():
            threading.Thread(target=self._write_when_enabled, args=(future, change), daemon=True).start()
        else:
            self._write(future, change)
        return future

    def read_entries(self, table: StickTable, keys: Sequence[bytes]) -> Future[dict[bytes, AgedEntry]]:
        future: Future[dict[bytes, AgedEntry]] = Future()
        if self.reject_error is not None:
            future.set_exception(self.reject_error)
            return future
        with self._lock:
            stored = self.tables.get((table, ""), {})
            found = {key: stored[key] for key in keys if key in stored}
        now_s = time.monotonic()
        future.set_result({key: AgedEntry(data, int((now_s - at_s) * 1000)) for key, (data, at_s) in found.items()})
        return future

    def _write_when_enabled(self, future: Future[None], change: WatchedTableChange) -> None:
        if self.writes_enabled.wait(10):
            self._write(future, change)
        else:
            future.set_exception(Unavailable("write timed out"))

    def _write(self, future: Future[None], change: WatchedTableChange) -> None:
        if self.reject_error is not None:
            future.set_exception(self.reject_error)
            return
        assert change.table is not None
        now, table_key = time.monotonic(), (change.table, change.source)
        with self._lock:
            self.batch_count += 1
            stored = self.tables.setdefault(table_key, {})
            stored.update((key, (entry_data, now)) for key, entry_data in zip(change.keys, change.data, strict=True))
            for key in change.keys:
                self.cleared.get(table_key, {}).pop(key, None)
            self.publish(change)
        if self.lost_response_error is not None:
            future.set_exception(self.lost_response_error)
        else:
            future.set_result(None)

    def write(self, table: StickTable, entries: dict[bytes, bytes | None], source: str = "") -> None:
        """Writes entries on behalf of another agent. A value of None clears the entry."""
        with self._lock:
            stored = self.tables.setdefault((table, source), {})
            for key, data in entries.items():
                if data is None:
                    stored.pop(key, None)
                    self.cleared.setdefault((table, source), {})[key] = None
                else:
                    stored[key] = data, time.monotonic()
            written = {key: data for key, data in entries.items() if data is not None}
            if written:
                self.publish(WatchedTableChange(EventKind.PUT, table, source, list(written), list(written.values())))
            if cleared_keys := [key for key in entries if key not in written]:
                self.publish(WatchedTableChange(EventKind.DELETE, table, source, cleared_keys))

    def clear_table(self, table: StickTable) -> None:
        """Clears the entire table for all load balancers."""
        with self._lock:
            self.tables[table, ""].clear()
            self.cleared[table, ""] = {}
            self.publish(WatchedTableChange(EventKind.DELETE, table))

    def publish(self, change: WatchedTableChange) -> None:
        for queue in self._queues:
            queue.put(change)

    @property
    def watch_problem(self) -> str:
        return ""

    def start_watch(self, listener: ChangeListener) -> None:
        queue: SimpleQueue[WatchedTableChange | None] = SimpleQueue()
        with self._lock:
            queue.put(WatchedTableChange(EventKind.RESET))
            now = time.monotonic()
            for (table, source), entries in self.tables.items():
                ages = [int((now - written_at) * 1000) for _, written_at in entries.values()]
                data = [data for data, _ in entries.values()]
                queue.put(WatchedTableChange(EventKind.PUT, table, source, list(entries), data, ages))
            for (table, source), keys in self.cleared.items():
                queue.put(WatchedTableChange(EventKind.DELETE, table, source, list(keys)))
            queue.put(WatchedTableChange(EventKind.SYNCED))
            self._queues.append(queue)

        def deliver_changes() -> None:
            while (change := queue.get()) is not None:
                while self.watch_paused.is_set():
                    time.sleep(0.005)
                listener(change)

        thread = threading.Thread(target=deliver_changes, name="memory-cluster", daemon=True)
        thread.start()
        self._threads.append(thread)

    def close(self) -> None:
        for queue in self._queues:
            queue.put(None)
        self._queues = []

    def join(self) -> None:
        """Waits for the watch threads to exit."""
        for thread in self._threads:
            thread.join(10)
            assert not thread.is_alive()
