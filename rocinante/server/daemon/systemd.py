"""systemd integration: service notifications (sd_notify(3)) and structured logging to the journal."""

import logging
import os
import sys
import threading
import time
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final

import sdnotify
from logging_journald import JournaldTransport, check_journal_stream

from rocinante import log_queue
from rocinante.server.auth.audit import AUDIT_LOGGER_NAME
from rocinante.server.node import constants

SYSLOG_IDENTIFIER: Final = "rocinante"
_PRIORITY_BY_LEVEL: Final = ((logging.CRITICAL, 2), (logging.ERROR, 3), (logging.WARNING, 4), (logging.INFO, 6))
_DEBUG_PRIORITY: Final = 7
JournalFields = Mapping[str, str | int]


class SystemdNotifier:
    """Sends READY, STOPPING, STATUS, WATCHDOG, RELOADING and EXTEND_TIMEOUT_USEC notifications to systemd through the
    `sdnotify` package. Does nothing if `NOTIFY_SOCKET` is not set. Thread-safe.

    The `notify` thread pings the watchdog only while the driver is making progress and the node is live
    (`server/node/health.py`), so systemd kills and restarts a node with a persistent local stall."""

    def __init__(self) -> None:
        self._send = sdnotify.SystemdNotifier().notify
        self._status = ""
        self._stopped = threading.Event()
        watchdog = os.environ.get("WATCHDOG_USEC", "")
        pid = os.environ.get("WATCHDOG_PID", "")
        is_own_watchdog = not pid or pid == str(os.getpid())
        self._watchdog_s = int(watchdog) / 1_000_000 if watchdog.isdigit() and is_own_watchdog else 0.0

    def start(
        self,
        iteration_count: Callable[[], int],
        describe: Callable[[], str],
        is_live: Callable[[], bool] = lambda: True,
    ) -> None:
        """Starts the thread that sends watchdog pings and status updates. `iteration_count` returns the number of
        driver iterations, and `describe` returns the STATUS line."""
        if os.environ.get("NOTIFY_SOCKET"):
            threading.Thread(
                target=self._run, args=(iteration_count, describe, is_live), name="notify", daemon=True
            ).start()

    def notify_ready(self) -> None:
        self._send("READY=1")

    def notify_stopping(self) -> None:
        self._stopped.set()
        self._send("STOPPING=1")

    def notify_reloading(self) -> None:
        """Notifies systemd that a reload has started, with the timestamp that Type=notify-reload requires. READY=1 must
        follow when the reload is complete."""
        self._send(f"RELOADING=1\nMONOTONIC_USEC={time.monotonic_ns() // 1000}")

    def set_status(self, text: str) -> None:
        if text != self._status:
            self._status = text
            self._send(f"STATUS={text}")

    def extend_timeout(self, seconds: float) -> None:
        """Asks systemd to extend the startup or shutdown timeout to `seconds` from now."""
        self._send(f"EXTEND_TIMEOUT_USEC={int(seconds * 1_000_000)}")

    def _run(
        self, iteration_count: Callable[[], int], describe: Callable[[], str], is_live: Callable[[], bool]
    ) -> None:
        interval_s = (
            min(self._watchdog_s / 3, constants.NOTIFY_INTERVAL_S) if self._watchdog_s else constants.NOTIFY_INTERVAL_S
        )
        current_count = -1
        while not self._stopped.wait(interval_s):
            previous_count, current_count = current_count, iteration_count()
            if current_count != previous_count and self._watchdog_s and is_live():
                self._send("WATCHDOG=1")
            self.set_status(describe())


class JournalHandler(logging.Handler):
    """A logging handler that writes to the systemd journal with structured fields, for queries such as `journalctl
    NODE=node1 ROLE=leader -o json`.

    If stderr is connected to the journal (JOURNAL_STREAM in systemd.exec(5)), each record is sent in the journal's
    native protocol through the logging-journald package instead of as text. The record then has a priority (for colors
    and `journalctl -p warning`), its source location, and these fields:

        NODE, CLUSTER, DATACENTER      the node that logged the record
        ROLE, TERM, LEADER, COMMIT     its Raft state, once it is running
        LOGGER, THREAD_NAME, TRACEBACK

    A record falls back to stderr if the journal does not accept it (while journald restarts) or if it contains invalid
    UTF-8 (from a file name), so logging never fails. An unresponsive journal blocks only the `log` thread
    (`log_queue.py`).

    `fields` may be set at any time. The handler calls it for each record, on the thread that logs."""

    def __init__(self) -> None:
        super().__init__()
        # Use an unconnected socket, because journald creates a new socket when it restarts.
        self._transport = JournaldTransport(connected=False)
        self.fields: Callable[[], JournalFields] = dict

    def emit(self, record: logging.LogRecord) -> None:
        fields, prefix = self._build_fields(record), f"{record.levelname:7} {record.name}: "
        if record.name == AUDIT_LOGGER_NAME:
            entries = [(fields | {"MESSAGE": line}, prefix + line) for line in record.getMessage().split("\n")]
        else:
            entries = [(fields, prefix + self.format(record))]
        for pairs, text in entries:
            log_queue.submit_log_line(partial(self._send, pairs, text), 2 * len(text))

    def _send(self, pairs: JournalFields, text: str) -> None:
        try:
            self._transport.send(list(pairs.items()))
        except OSError, UnicodeError:
            print(text, file=sys.stderr)

    def _build_fields(self, record: logging.LogRecord) -> dict[str, str | int]:
        pairs: dict[str, str | int] = {
            "MESSAGE": record.getMessage(),
            "PRIORITY": next(
                (priority for level, priority in _PRIORITY_BY_LEVEL if record.levelno >= level), _DEBUG_PRIORITY
            ),
            "SYSLOG_IDENTIFIER": SYSLOG_IDENTIFIER,
            "LOGGER": record.name,
            "THREAD_NAME": record.threadName or "",
            "CODE_FILE": record.pathname,
            "CODE_LINE": record.lineno,
            "CODE_FUNC": record.funcName or "",
        }
        if record.exc_info and record.exc_info[0] is not None:
            pairs["TRACEBACK"] = logging.Formatter().formatException(record.exc_info)
            pairs["MESSAGE"] = f"{pairs['MESSAGE']}: {record.exc_info[0].__name__}: {record.exc_info[1]}"
        return pairs | dict(self.fields())


def create_journal_handler() -> JournalHandler | None:
    """Returns a `JournalHandler` if stderr is connected to the journal, and otherwise None."""
    try:
        return JournalHandler() if check_journal_stream() else None
    except OSError, ValueError:
        return None
