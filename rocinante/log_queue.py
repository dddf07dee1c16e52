"""Non-blocking log output: a bounded queue that the background thread `log` writes out.

    with queued_output("stderr"):
        ...

Inside the block, everything that Python writes to the stream goes through the queue, in order: log handlers, `print`,
warnings and tracebacks. If the reader stalls, the queue drops and counts its *oldest* lines, so the last lines before
an exit are preserved. Leaving the block waits for the queue to drain, with a timeout."""

import io
import os
import select
import stat
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final, Literal, NamedTuple

from rocinante.limits import KIB, MIB

QUEUE_BYTES_MAX: Final = 2 * MIB
LINE_OVERHEAD_BYTES: Final = 256
"""Memory used by a queued line in addition to its text."""
WRITE_BYTES_MAX: Final = 64 * KIB
"""Consecutive lines are batched into one write, up to this size."""
DRAIN_TIMEOUT_S: Final = 3.0
"""Maximum time that an exiting process waits for its queued log output to be read."""
FILE_WAIT_S: Final = 0.02
"""Time that the caller waits for a write to a regular file, unless there is a backlog. Such a write normally takes
microseconds, and waiting keeps the file complete if the process is killed."""


class _LogQueueItem(NamedTuple):
    content: bytes | Callable[[], None]
    """Bytes to write to the descriptor, or a function that sends one line to another destination."""
    size_bytes: int

    @property
    def line_count(self) -> int:
        return self.content.count(b"\n") if isinstance(self.content, bytes) else 1


class LogQueue:
    """A bounded queue that writes to a file descriptor in a background thread. Safe for threads and signal handlers."""

    def __init__(self, descriptor: int) -> None:
        self.descriptor = descriptor
        self.dropped = 0
        """Number of lines that were dropped because the queue was full or a write failed."""
        self._reported_drops = 0
        self._is_file = stat.S_ISREG(os.fstat(descriptor).st_mode)
        self._items: deque[_LogQueueItem] = deque()
        self._size_bytes = 0
        self._is_writing = self._is_closed = self._is_stalled = False
        self._changed = threading.Condition()
        self._thread = threading.Thread(target=self._run_writer_thread, name="log", daemon=True)
        self._thread.start()

    def put(self, content: bytes | Callable[[], None], size_bytes: int) -> None:
        """Queues bytes to write, or a function that sends one log line of `size_bytes`."""
        with self._changed:
            may_wait = self._is_file and self._is_idle() and isinstance(content, bytes)
            self._items.append(_LogQueueItem(content, size_bytes + LINE_OVERHEAD_BYTES))
            self._size_bytes += size_bytes + LINE_OVERHEAD_BYTES
            while self._size_bytes > QUEUE_BYTES_MAX and len(self._items) > 1:
                self.dropped += self._pop_item().line_count
            self._changed.notify_all()
            if may_wait:
                self._changed.wait_for(self._is_idle, FILE_WAIT_S)

    def drain(self, timeout_s: float) -> bool:
        """Waits until all queued output has been written. Returns False on timeout."""
        with self._changed:
            return self._changed.wait_for(self._is_idle, timeout_s)

    def wait_for_capacity(self, timeout_s: float) -> None:
        """Waits for the queue to drain if it is half full. Does not wait again for a reader that has stalled."""
        if self._size_bytes < QUEUE_BYTES_MAX // 2:
            self._is_stalled = False
        elif not self._is_stalled:
            self._is_stalled = not self.drain(timeout_s)

    def close(self, timeout_s: float) -> None:
        """Stops the writer thread after it has drained the queue, waiting at most `timeout_s`."""
        with self._changed:
            self._is_closed = True
            self._changed.notify_all()
        self._thread.join(timeout_s)

    def _is_idle(self) -> bool:
        return not (self._items or self._is_writing)

    def _pop_item(self) -> _LogQueueItem:
        item = self._items.popleft()
        self._size_bytes -= item.size_bytes
        return item

    def _run_writer_thread(self) -> None:
        while (item := self._next_batch()) is not None:
            try:
                self._report_dropped_lines()
                if isinstance(item.content, bytes):
                    self._write(item.content)
                else:
                    item.content()
            except OSError, ValueError:  # the reader has exited, the disk is full, or the stream is closed
                with self._changed:
                    self.dropped += item.line_count

    def _next_batch(self) -> _LogQueueItem | None:
        """Waits for the next item, merging consecutive text. Returns None when the queue is closed and empty."""
        with self._changed:
            self._is_writing = False
            self._changed.notify_all()
            self._changed.wait_for(lambda: self._items or self._is_closed)
            if not self._items:
                return None
            self._is_writing = True
            text = bytearray()
            while self._items and isinstance(content := self._items[0].content, bytes):
                if text and len(text) + len(content) > WRITE_BYTES_MAX:
                    break
                text += content
                self._pop_item()
            return _LogQueueItem(bytes(text), len(text)) if text else self._pop_item()

    def _report_dropped_lines(self) -> None:
        if count := self.dropped - self._reported_drops:
            self._write(f"rocinante: {count} log lines were dropped because the log could not be written\n".encode())
            self._reported_drops += count

    def _write(self, text: bytes) -> None:
        """Writes directly to the descriptor. A blocked write to Python's buffered file would still hold its lock at
        exit."""
        remaining = memoryview(text)
        while remaining:
            try:
                remaining = remaining[os.write(self.descriptor, remaining) :]
            except BlockingIOError:  # another process has made the shared descriptor non-blocking
                poll = select.poll()
                poll.register(self.descriptor, select.POLLOUT)
                poll.poll()


class _QueuedFile(io.RawIOBase):
    """The raw binary file underneath a queued text stream."""

    def __init__(self, queue: LogQueue) -> None:
        self._queue = queue
        self.is_direct = False
        """Whether writes bypass the queue because it was closed. A log handler may still refer to the stream."""

    def writable(self) -> bool:
        return True

    def fileno(self) -> int:
        return self._queue.descriptor

    def isatty(self) -> bool:
        return os.isatty(self._queue.descriptor)

    def write(self, data: Any) -> int:
        if self.is_direct:
            return os.write(self._queue.descriptor, data)
        if text := bytes(data):
            self._queue.put(text, len(text))
        return len(text)


_active_queues: Final[list[LogQueue]] = []


@contextmanager
def queued_output(name: Literal["stdout", "stderr"]) -> Iterator[None]:
    """Routes stdout or stderr through a `LogQueue` for the duration of the block.

    A stream without a file descriptor cannot block, and is left unchanged."""
    original = getattr(sys, name)
    try:
        original.flush()
        queue = LogQueue(original.fileno())
    except AttributeError, OSError, ValueError:
        queue = None
    if queue is None:
        yield
        return
    file = _QueuedFile(queue)
    stream = io.TextIOWrapper(file, original.encoding, "backslashreplace", line_buffering=True)  # type: ignore[type-var]
    setattr(sys, name, stream)
    _active_queues.append(queue)
    try:
        yield
    finally:
        stream.flush()
        is_drained = queue.drain(DRAIN_TIMEOUT_S)
        _active_queues.remove(queue)
        if is_drained:  # otherwise a later line, such as a fatal error, would block the exit
            file.is_direct = True
            setattr(sys, name, original)
            queue.close(DRAIN_TIMEOUT_S)


def submit_log_line(send: Callable[[], None], size_bytes: int) -> None:
    """Runs `send`, which emits one log line of `size_bytes`, on the log thread. Runs it immediately if no queue is
    active."""
    if _active_queues:
        _active_queues[-1].put(send, size_bytes)
    else:
        send()


def drain_log_queues() -> None:
    """Waits, with a timeout, until the queued log lines are written. Call this before `os._exit`."""
    for queue in _active_queues:
        queue.drain(DRAIN_TIMEOUT_S)


def wait_for_capacity() -> None:
    """Slows a background thread that logs faster than the output is written, so that no lines are dropped."""
    for queue in _active_queues:
        queue.wait_for_capacity(DRAIN_TIMEOUT_S)


def dropped_lines() -> int:
    """Returns the number of log lines that this process has dropped."""
    return sum(queue.dropped for queue in _active_queues)
