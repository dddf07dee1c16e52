"""The audit log: a line of JSON for each change, with its caller and the right. It goes to the node's log or a file.

    {"time": "2027-01-31T12:00:00.123Z", "by": "balancer", "shown_by": "token", "from": "10.1.0.7",
     "right": "keys: write /lb/", "did": "etcdserverpb.KV/Put", "what": "/lb/a", "count": 1, "outcome": "OK"}

Refused requests are not in it, nor are values, batches and tokens; a batch is one line with a count. A thread writes
the lines, so that no request waits for the disk.
"""

from __future__ import annotations

import json
import logging
import os
import threading
from asyncio import CancelledError
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from logging.handlers import WatchedFileHandler
from pathlib import Path
from queue import SimpleQueue
from typing import Final, NamedTuple

from rocinante.errors import ConfigError, OutcomeUnknown, RocinanteError
from rocinante.server.auth import bounds
from rocinante.server.auth.principal import Holder

logger = logging.getLogger(__name__)
_NO_FILE: Final = Path()


class Change(NamedTuple):
    by: Holder
    address: str
    """The address of the caller."""
    right: str
    did: str
    """The method or route."""
    what: str = ""
    """The key or member that was changed, and the like."""
    number: int = 1
    outcome: str = "OK"
    """OK, or an error after which the change may have been made all the same, such as DEADLINE_EXCEEDED."""


class Audit:
    """Writes the audit log. It is off until `adopt` turns it on. Any thread may use it."""

    def __init__(self) -> None:
        self.is_on = False
        self._queue: SimpleQueue[tuple[datetime, Change] | None] = SimpleQueue()
        self._lost = 0
        self._thread: threading.Thread | None = None
        self._file, self._handler = _NO_FILE, logging.Handler()
        self._to_log = False

    def adopt(self, *, to_log: bool, file: Path) -> None:
        """Writes to the node's log, to `file`, or to both from now on. Raises ConfigError, and changes nothing, if the
        file cannot be written."""
        if file != self._file:
            handler = logging.Handler() if file == _NO_FILE else _opened(file)
            old, self._handler, self._file = self._handler, handler, file
            old.close()
        self._to_log = to_log
        self.is_on = to_log or file != _NO_FILE
        if self.is_on and self._thread is None:
            self._thread = threading.Thread(target=self._run, name="audit", daemon=True)
            self._thread.start()

    @contextmanager
    def noting(self, change: Callable[[], Change | None]) -> Iterator[None]:
        """Notes the change that is made within the `with` block, also if its outcome is unknown: it may go on after its
        client has hung up, or its time was over. `change` describes it at the end; None: nothing was changed."""

        def note(outcome: str) -> None:
            if (made := change()) is not None:
                self.note(made._replace(outcome=outcome))

        try:
            yield
        except (RocinanteError, CancelledError) as error:
            if isinstance(error, CancelledError) or error.may_have_happened:
                note(OutcomeUnknown.code)
            raise
        note("OK")

    def note(self, change: Change) -> None:
        """Queues a change for the thread that writes. Drops and counts it if too many are waiting."""
        if self._queue.qsize() < bounds.AUDIT_LINES_MAX:
            self._queue.put((datetime.now(UTC), change))
        else:
            self._lost += 1

    def close(self) -> None:
        """Writes the queued changes and ends the thread."""
        self.is_on = False
        if self._thread is not None:
            self._queue.put(None)
            self._thread.join(bounds.AUDIT_CLOSE_S)
            self._thread = None
        self._handler.close()

    def _run(self) -> None:
        while (noted := self._queue.get()) is not None:
            if self._lost:
                lost, self._lost = self._lost, 0
                logger.warning("%d changes are missing in the audit log: it is written too slowly", lost)
            self._write(_line(*noted))

    def _write(self, line: str) -> None:
        record = logger.makeRecord(logger.name, logging.INFO, __file__, 0, line, (), None)
        if self._file != _NO_FILE:
            self._handler.emit(record)
        if self._to_log:
            logger.handle(record)


class _File(WatchedFileHandler):
    """A log file that is opened again after logrotate has moved it. A failing disk is reported once in the node's
    log."""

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
                logger.error("the audit log cannot be written: %s", error)  # noqa: TRY400  (it says it all)
            self._is_broken = True


def _opened(file: Path) -> logging.Handler:
    """Opens the audit log. Raises ConfigError."""
    try:
        os.close(os.open(file, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o640))
        return _File(file, encoding="utf-8")
    except OSError as error:
        raise ConfigError([f"{file}: the audit log cannot be written: {error.strerror}"]) from None


def _line(at: datetime, change: Change) -> str:
    by = change.by
    content = {
        "time": at.isoformat(timespec="milliseconds").replace("+00:00", "Z"),
        "by": by.name,
        "shown_by": by.how,
        "from": change.address,
        "right": change.right,
        "did": change.did,
        "what": change.what[: bounds.AUDIT_CHARACTERS_MAX],
        "count": change.number,
        "outcome": change.outcome,
    }
    return json.dumps(content, ensure_ascii=False).encode(errors="backslashreplace").decode()
