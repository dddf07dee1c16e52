"""The thread `disk`, which writes the log. It writes all waiting entries with a single sync (group commit).

It takes the Readys in order, writes them, and then tells the driver, which sends the messages that depend on them. A
Ready that changes nothing but the commit index comes once in an election timeout at most, and is synced like any other.
Suppose a node is the last voter, and restarts without knowing that the others were removed: it would wait for them for
ever.

Any failure of the disk ends the process at once, with a message and `EXIT_STORAGE`: no reply, no retry.
"""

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
    """Where the thread `disk` waits for work.

    While it rests, the driver prepares a write itself and hands it over. The thread then carries it out in C
    (`native/wal_writer.c`), without waiting for the interpreter's lock. The driver holds that until its turn has ended,
    which would delay each single entry by a tenth of a millisecond. Without the compiled module, `claim` always returns
    None."""

    def __init__(self) -> None:
        self._inner = native.compiled.NativeWalWriter()

    def ring(self) -> None:
        """Wakes the thread, or its next `wait` ends at once. Any thread may call it."""
        self._inner.wake()

    def claim(self) -> Handover | None:
        """Lets the thread rest until `hand` or `let_go` is called. Meanwhile the caller may use the log. None: the
        thread works, or takes no writes."""
        return self if self._inner.claim() else None

    def let_go(self) -> None:
        """Wakes the thread that was claimed."""
        self._inner.release()

    def hand(self, write: Placed) -> None:
        """The thread that was claimed carries out this write."""
        (frame,), mark = write.pieces, write.mark
        self._inner.submit(write.file.descriptor, write.at, frame, mark.descriptor, *mark.slot(write.sequence))

    def wait(self) -> float | None:
        """Called by the thread. Returns how many seconds a write took that was handed over; None: somebody rang. Raises
        OSError if the write has failed."""
        return self._inner.wait()


class Disk:
    """See the module. `put` never blocks, because the driver makes no Readys while the queue is `full`."""

    def __init__(self, log: LogStore, around: Surroundings = REAL, handover: Handover | None = None) -> None:
        self._log = log
        self._around = around
        self.on_written: Callable[[list[Ready]], None] = lambda _readys: None
        """Called with the Readys that are durable now. The node sets it."""
        self._queue: deque[Ready | Callable[[], None] | None] = deque()
        self._handover = handover or Handover()
        self._handed: tuple[Ready, Placed] | None = None
        """A Ready, and its write that was handed over."""
        self._thread = threading.Thread(target=or_die(self._run, "the disk thread"), name="disk", daemon=True)
        self._busy_since: float | None = None
        """When the present write or task began (monotonic seconds); None: there is none."""
        self.tasks = 0
        """Completed compactions and other calls between the writes."""
        self.writes = 0
        self.readys = 0
        self.entries = 0
        self.bytes = 0
        self.sync_seconds = Histogram(BUCKETS_S)

    def start(self) -> None:
        self._thread.start()

    def stop(self, timeout_s: float) -> None:
        """Stops the thread after everything that waits is written."""
        self._add(None)
        if self._thread.is_alive():
            self._thread.join(timeout_s)

    @property
    def held_bytes(self) -> int | None:
        """See `SegmentLog`."""
        return self._log.held_bytes

    @property
    def waiting(self) -> int:
        return len(self._queue)

    @property
    def pending_s(self) -> float:
        """The age of the oldest pending sync, which all queued writes wait for; 0: there is none. For any thread."""
        since = self._busy_since
        return 0.0 if since is None else self._around.monotonic() - since

    @property
    def full(self) -> bool:
        return len(self._queue) >= bounds.DISK_QUEUE_READYS_MAX

    def put(self, ready: Ready) -> None:
        """Called on the driver's thread."""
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
        """Drops the entries that `snapshot` replaces, after everything that waits now. The snapshot must be durable."""
        self._add(lambda: self._log.compact(snapshot, keep_from))

    def after(self, act: Callable[[], None]) -> None:
        """Calls `act` on the disk thread, after everything that waits now."""
        self._add(act)

    def _run(self) -> None:
        while self._turn():
            pass

    def _turn(self) -> bool:
        """Returns whether there may be more to do."""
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
            self.on_written([ready])  # first of all: a peer waits for the answer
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
        """`took_s`: how long they took to write; None: there was nothing to write."""
        self._busy_since = None
        self.readys += len(readys)
        if took_s is not None:
            self.sync_seconds.observe(took_s)
            self.writes += 1
        for ready in readys:
            self.entries += len(ready.entries)
            for entry in ready.entries:
                self.bytes += len(entry.data)
