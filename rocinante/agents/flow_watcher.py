"""Watches the cluster's flows on a separate thread and passes the changes to the agent's loop.

The thread (`flow-watch`) uses a bounded queue. While the agent is slow, the node buffers the changes. If too many
accumulate, or after a cluster outage, the node performs a full sync."""

import logging
import os
import queue
import threading
from collections.abc import Callable, Iterator
from typing import Protocol

from rocinante.agents.constants import WATCH_QUEUE_MAX, WATCH_RETRY_DELAY_S
from rocinante.agents.writer import FlowChangeStream
from rocinante.client import EventKind, FlowChange
from rocinante.errors import RocinanteError

log = logging.getLogger(__name__)
_ENQUEUE_TIMEOUT_S = 0.2
"""Interval at which the thread checks for shutdown while the queue is full."""


class Pollable(Protocol):
    """An object with a file descriptor that the agent's loop can poll."""

    def fileno(self) -> int:
        """Returns the file descriptor that becomes readable when input is available."""


class FlowChangeSource(Pollable, Protocol):
    """A pollable stream of changes to the cluster's flows: `ClusterFlowWatcher`, or a simulated equivalent."""

    is_live: bool
    """Whether the full sync has completed and changes are arriving as they happen."""

    @property
    def problem(self) -> str:
        """The reason why `is_live` is False, or why a live watch may be stale."""

    def read_changes(self, limit: int) -> Iterator[FlowChange]:
        """Yields up to `limit` received changes, in order."""


class ClusterFlowWatcher:
    """Watches the cluster's flows on a background thread. Its file descriptor is readable when `read_changes` has
    changes to yield."""

    def __init__(self, open_watch: Callable[[], FlowChangeStream]) -> None:
        self._open_watch = open_watch
        self._queue: queue.Queue[FlowChange] = queue.Queue(WATCH_QUEUE_MAX)
        self._event_fd = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
        self._stopped = threading.Event()
        self._watch: FlowChangeStream | None = None
        self._thread = threading.Thread(target=self._run_watch_loop, name="flow-watch", daemon=True)
        self.is_live = False
        """Whether the full sync has completed and changes are arriving as they happen."""
        self._error = ""

    @property
    def problem(self) -> str:
        """The reason why `is_live` is False, or why a live watch may be stale."""
        return self._watch.problem if self.is_live and self._watch is not None else self._error

    def start(self) -> None:
        self._thread.start()

    def fileno(self) -> int:
        return self._event_fd

    def read_changes(self, limit: int) -> Iterator[FlowChange]:
        """Yields up to `limit` received changes, in order."""
        try:
            os.eventfd_read(self._event_fd)
        except BlockingIOError:
            return
        for _ in range(limit):
            try:
                yield self._queue.get_nowait()
            except queue.Empty:
                return
        os.eventfd_write(self._event_fd, 1)

    def replace_cluster(self, open_watch: Callable[[], FlowChangeStream]) -> None:
        """Switches to a new cluster connection and restarts the watch."""
        self._open_watch = open_watch
        self._close_watch()

    def close(self) -> None:
        self._stopped.set()
        self._close_watch()
        if self._thread.is_alive():
            self._thread.join()
        os.close(self._event_fd)

    def _close_watch(self) -> None:
        if self._watch is not None:
            self._watch.close()

    def _run_watch_loop(self) -> None:
        while not self._stopped.is_set():
            try:
                self._watch = self._open_watch()
                for change in self._watch:
                    self.is_live = self.is_live or change.kind is EventKind.SYNCED
                    self._error = ""
                    self._enqueue_change(change)
            except RocinanteError as error:
                if not self._error:
                    log.warning(
                        "the flow watch failed, keeping the flows already received and retrying: %s", error.message
                    )
                self._error = error.message
            self.is_live = False
            self._stopped.wait(WATCH_RETRY_DELAY_S)

    def _enqueue_change(self, change: FlowChange) -> None:
        while not self._stopped.is_set():
            try:
                self._queue.put(change, timeout=_ENQUEUE_TIMEOUT_S)
            except queue.Full:
                continue
            os.eventfd_write(self._event_fd, 1)
            return
