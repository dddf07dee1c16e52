"""An in-memory cluster backend for the HAProxy agent, with fault injection."""

from __future__ import annotations

import threading
import time
from collections.abc import Sequence
from concurrent.futures import Future
from queue import SimpleQueue

from rocinante.agents.haproxy.cluster import Batch, Change, Listener
from rocinante.client import EventKind
from rocinante.errors import RocinanteError, Unavailable
from rocinante.sticks import StickTable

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
        self.refuses: RocinanteError | None = None
        self.loses: RocinanteError | None = None
        self.holds = threading.Event()
        self.holds.set()
        self.hides = threading.Event()
        self.cleared: dict[tuple[StickTable, str], dict[bytes, None]] = {}
        self.batches = 0
        self.left_ms: Sequence[int | None] | None = None
        """Remaining TTLs of the entries in the last batch."""
        self._lock = threading.Lock()
        self._queues: list[SimpleQueue[Change | None]] = []
        self._threads: list[threading.Thread] = []

    def put(self, batch: Batch) -> Future[None]:
        done: Future[None] = Future()
        self.left_ms = batch.left_ms
        change = Change(
            EventKind.PUT, batch.table, batch.source, list(batch.keys), list(batch.data), writer=batch.writer
        )
        if not self.holds.is_set():
            threading.Thread(target=self._later, args=(done, change), daemon=True).start()
        else:
            self._write(done, change)
        return done

    def _later(self, done: Future[None], change: Change) -> None:
        if self.holds.wait(10):
            self._write(done, change)
        else:
            done.set_exception(Unavailable("write timed out"))

    def _write(self, done: Future[None], change: Change) -> None:
        if self.refuses is not None:
            done.set_exception(self.refuses)
            return
        assert change.table is not None
        now, where = time.monotonic(), (change.table, change.source)
        with self._lock:
            self.batches += 1
            there = self.tables.setdefault(where, {})
            there.update((key, (each, now)) for key, each in zip(change.keys, change.data, strict=True))
            for key in change.keys:
                self.cleared.get(where, {}).pop(key, None)
            self.tell(change)
        if self.loses is not None:
            done.set_exception(self.loses)
        else:
            done.set_result(None)

    def write(self, table: StickTable, entries: dict[bytes, bytes | None], source: str = "") -> None:
        """Writes entries on behalf of another agent. A value of None clears the entry."""
        with self._lock:
            there = self.tables.setdefault((table, source), {})
            for key, data in entries.items():
                if data is None:
                    there.pop(key, None)
                    self.cleared.setdefault((table, source), {})[key] = None
                else:
                    there[key] = data, time.monotonic()
            written = {key: data for key, data in entries.items() if data is not None}
            if written:
                self.tell(Change(EventKind.PUT, table, source, list(written), list(written.values())))
            if gone := [key for key in entries if key not in written]:
                self.tell(Change(EventKind.DELETE, table, source, gone))

    def clear_table(self, table: StickTable) -> None:
        """Clears the entire table for all load balancers."""
        with self._lock:
            self.tables[table, ""].clear()
            self.cleared[table, ""] = {}
            self.tell(Change(EventKind.DELETE, table))

    def tell(self, change: Change) -> None:
        for queue in self._queues:
            queue.put(change)

    def follow(self, listener: Listener) -> None:
        queue: SimpleQueue[Change | None] = SimpleQueue()
        with self._lock:
            queue.put(Change(EventKind.RESET))
            now = time.monotonic()
            for (table, source), entries in self.tables.items():
                ages = [int((now - written) * 1000) for _, written in entries.values()]
                data = [data for data, _ in entries.values()]
                queue.put(Change(EventKind.PUT, table, source, list(entries), data, ages))
            for (table, source), keys in self.cleared.items():
                queue.put(Change(EventKind.DELETE, table, source, list(keys)))
            queue.put(Change(EventKind.SYNCED))
            self._queues.append(queue)

        def run() -> None:
            while (change := queue.get()) is not None:
                while self.hides.is_set():
                    time.sleep(0.005)
                listener(change)

        thread = threading.Thread(target=run, name="memory-cluster", daemon=True)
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
