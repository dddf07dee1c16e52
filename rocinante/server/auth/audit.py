"""The audit log: one JSON line per change, with the caller and the permission used. It is written to the node's log or
to a file.

    {"time": "2027-01-31T12:00:00.123Z", "by": "balancer", "shown_by": "token", "from": "10.1.0.7",
     "right": "keys: write /lb/", "did": "etcdserverpb.KV/Put", "what": "/lb/a", "count": 1, "outcome": "OK"}

It omits rejected requests, values, batch contents and tokens; a batch is one line with a count. A background thread
writes the lines, so requests never wait for the disk."""

import logging
import os
import threading
import time
from asyncio import CancelledError
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime
from json.encoder import encode_basestring_ascii
from logging.handlers import WatchedFileHandler
from pathlib import Path
from queue import SimpleQueue
from typing import Final, NamedTuple

from rocinante import log_queue
from rocinante.errors import ConfigError, OutcomeUnknown, RocinanteError
from rocinante.server.auth import constants
from rocinante.server.auth.principal import Principal

AUDIT_LOGGER_NAME: Final = __name__
"""Each line in a message of this logger is an entry of its own. Logging them one by one would double a claim's cost."""
logger = logging.getLogger(AUDIT_LOGGER_NAME)
_NO_FILE: Final = Path()


class AuditRecord(NamedTuple):
    """One change to record in the audit log."""

    principal: Principal
    address: str
    """The caller's network address."""
    permission: str
    operation: str
    """The gRPC method or REST route that was called."""
    subject: str = ""
    """The object that was changed, such as a key or a member."""
    item_count: int = 1
    outcome: str = "OK"
    """"OK", or an error code after which the change may still have taken effect, such as DEADLINE_EXCEEDED."""


class AuditLog:
    """Writes the audit log. It is disabled until `configure` enables it. Thread-safe."""

    def __init__(self) -> None:
        self.is_enabled = False
        self._queue: SimpleQueue[tuple[float, Sequence[AuditRecord]] | None] = SimpleQueue()
        self._lock = threading.Lock()
        self._queued = self._dropped = 0
        """Numbers of records, guarded by the lock."""
        self._thread: threading.Thread | None = None
        self._file, self._handler = _NO_FILE, logging.Handler()
        self._to_log = False

    def configure(self, *, to_log: bool, file: Path) -> None:
        """Directs the audit log to the node's log, to `file`, or to both. If the file is not writable, raises
        ConfigError and leaves the configuration unchanged."""
        if file != self._file:
            handler = logging.Handler() if file == _NO_FILE else _open_audit_file(file)
            old_handler = self._handler
            self._handler = handler
            self._file = file
            old_handler.close()
        self._to_log = to_log
        self.is_enabled = to_log or file != _NO_FILE
        if self.is_enabled and self._thread is None:
            self._thread = threading.Thread(target=self._run_writer_loop, name="audit", daemon=True)
            self._thread.start()

    @contextmanager
    def record_change(self, build_record: Callable[[], AuditRecord | None]) -> Iterator[None]:
        """Records the change made in the `with` block, even if its outcome is unknown: a change can still take effect
        after the client disconnects or times out. `build_record` is called at the end of the block, and returns None if
        nothing was changed."""

        def submit_outcome(outcome: str) -> None:
            if (record := build_record()) is not None:
                self.submit(record._replace(outcome=outcome))

        try:
            yield
        except (RocinanteError, CancelledError) as error:
            if isinstance(error, CancelledError) or error.may_have_happened:
                submit_outcome(OutcomeUnknown.code)
            raise
        submit_outcome("OK")

    def submit(self, record: AuditRecord) -> None:
        """Queues a record for the writer thread. If the queue is full, drops the record and counts it."""
        self.submit_all((record,))

    def submit_all(self, records: Sequence[AuditRecord]) -> None:
        """Like `submit`, for records that share their time and one write to the file."""
        with self._lock:
            accepted = records[: constants.AUDIT_LINES_MAX - self._queued]
            self._queued += len(accepted)
            self._dropped += len(records) - len(accepted)
            if accepted:
                self._queue.put((time.time(), accepted))

    @property
    def is_backlogged(self) -> bool:
        """Whether the writer thread has fallen so far behind that callers should slow down."""
        return self._queued >= constants.AUDIT_BACKLOG_LINES

    def close(self) -> None:
        """Flushes the queued records and stops the writer thread."""
        self.is_enabled = False
        if self._thread is not None:
            self._queue.put(None)
            self._thread.join(constants.AUDIT_CLOSE_TIMEOUT_S)
            self._thread = None
        self._handler.close()

    def _run_writer_loop(self) -> None:
        while (item := self._queue.get()) is not None:
            lines = _format_records(*item)
            with self._lock:
                self._queued -= len(lines)
                lost, self._dropped = self._dropped, 0
            if lost:
                logger.warning("dropped %d audit records because the audit log could not be written fast enough", lost)
            if self._file != _NO_FILE:
                self._handler.emit(_make_log_record(lines))
            if self._to_log:
                self._log_lines(lines)

    def _log_lines(self, lines: Sequence[str]) -> None:
        for first in range(0, len(lines), constants.AUDIT_LOG_RECORD_LINES):
            if self._file == _NO_FILE:  # a stalled log must not delay the file
                log_queue.wait_for_capacity()
            logger.handle(_make_log_record(lines[first : first + constants.AUDIT_LOG_RECORD_LINES]))


class LogFormatter(logging.Formatter):
    """Formats the node's log, and gives each audit record its own prefix. The format must end with the message."""

    def formatMessage(self, record: logging.LogRecord) -> str:  # noqa: N802
        text = super().formatMessage(record)
        if record.name != AUDIT_LOGGER_NAME:
            return text
        return text.replace("\n", "\n" + text.removesuffix(record.message))


class _AuditFileHandler(WatchedFileHandler):
    """A log handler for the audit file that reopens it after logrotate has moved it. A write failure is reported once
    in the node's log."""

    _is_broken = False

    def emit(self, record: logging.LogRecord) -> None:
        try:
            self.reopenIfNeeded()
            if self.stream is not None:
                self.stream.write(f"{record.getMessage()}\n")
                self.stream.flush()
            self._is_broken = False
        except OSError as error:
            if not self._is_broken:
                logger.error("cannot write the audit log: %s", error)  # noqa: TRY400  # no traceback needed
            self._is_broken = True


def _open_audit_file(file: Path) -> logging.Handler:
    """Opens the audit log file and returns its log handler. Raises ConfigError."""
    try:
        os.close(os.open(file, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o640))
        return _AuditFileHandler(file, encoding="utf-8")
    except OSError as error:
        raise ConfigError([f"{file}: cannot write the audit log: {error.strerror}"]) from None


def _make_log_record(lines: Sequence[str]) -> logging.LogRecord:
    return logger.makeRecord(logger.name, logging.INFO, __file__, 0, "\n".join(lines), (), None)


def _format_records(time_s: float, records: Sequence[AuditRecord]) -> list[str]:
    """Formats each record as a JSON object, at a fraction of the cost of `json.dumps`."""
    timestamp = datetime.fromtimestamp(time_s, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
    quote = encode_basestring_ascii  # a character such as U+202E would change how the rest of the line is displayed
    return [
        f'{{"time": "{timestamp}", "by": {quote(principal.name)}, "shown_by": {quote(principal.auth_method)}, '
        f'"from": {quote(address)}, "right": {quote(permission)}, "did": {quote(operation)}, '
        f'"what": {quote(subject[: constants.AUDIT_CHARACTERS_MAX])}, "count": {count:d}, "outcome": {quote(outcome)}}}'
        for principal, address, permission, operation, subject, count, outcome in records
    ]
