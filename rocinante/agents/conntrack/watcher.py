"""Watches the cluster's flows on a separate thread and passes the changes to the agent's loop.

The thread (`conntrack-watch`) uses a bounded queue. While the agent is slow, the node buffers the changes. If too many
accumulate, or after a cluster outage, the node performs a full sync."""

from __future__ import annotations

import logging
import os
import queue
import threading
from collections.abc import Callable, Iterator
from typing import Protocol

from rocinante.agents.conntrack.bounds import FOLLOW_PAUSE_S, FOLLOWED_CHANGES_MAX
from rocinante.agents.writer import Changes
from rocinante.client import EventKind, FlowChange
from rocinante.errors import RocinanteError

log = logging.getLogger(__name__)
_PUT_S = 0.2
"""Interval at which the thread checks for shutdown while the queue is full."""


class Source(Protocol):
    """An object with a file descriptor that the agent's loop can poll."""

    def fileno(self) -> int:
        """Returns the file descriptor that becomes readable when input is available."""


class Followed(Source, Protocol):
    """A pollable stream of changes to the cluster's flows: `ClusterFlowWatcher`, or a simulated equivalent."""

    live: bool
    """Whether the full sync has completed and changes are arriving as they happen."""
    problem: str
    """The reason why `is_live` is False."""

    def changes(self, most: int) -> Iterator[FlowChange]:
        """Yields up to `limit` received changes, in order."""


class Following:
    """Watches the cluster's flows on a background thread. Its file descriptor is readable when `read_changes` has
    changes to yield."""

    def __init__(self, begin: Callable[[], Changes]) -> None:
        self._begin = begin
        self._queue: queue.Queue[FlowChange] = queue.Queue(FOLLOWED_CHANGES_MAX)
        self._wake = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
        self._stopped = threading.Event()
        self._watch: Changes | None = None
        self._thread = threading.Thread(target=self._run, name="conntrack-watch", daemon=True)
        self.live = False
        """Whether the full sync has completed and changes are arriving as they happen."""
        self.problem = ""
        """The reason why `is_live` is False."""

    def start(self) -> None:
        self._thread.start()

    def fileno(self) -> int:
        return self._wake

    def changes(self, most: int) -> Iterator[FlowChange]:
        """Yields up to `limit` received changes, in order."""
        try:
            os.eventfd_read(self._wake)
        except BlockingIOError:
            return
        for _ in range(most):
            try:
                yield self._queue.get_nowait()
            except queue.Empty:
                return
        os.eventfd_write(self._wake, 1)

    def exchange(self, begin: Callable[[], Changes]) -> None:
        """Switches to a new cluster connection and restarts the watch."""
        self._begin = begin
        self._end_watch()

    def close(self) -> None:
        self._stopped.set()
        self._end_watch()
        if self._thread.is_alive():
            self._thread.join()
        os.close(self._wake)

    def _end_watch(self) -> None:
        if self._watch is not None:
            self._watch.close()

    def _run(self) -> None:
        while not self._stopped.is_set():
            try:
                self._watch = self._begin()
                for change in self._watch:
                    self.live = self.live or change.kind is EventKind.SYNCED
                    self.problem = ""
                    self._hand_over(change)
            except RocinanteError as error:
                if not self.problem:
                    log.warning(
                        "the flow watch failed, keeping the flows already received and retrying: %s", error.message
                    )
                self.problem = error.message
            self.live = False
            self._stopped.wait(FOLLOW_PAUSE_S)

    def _hand_over(self, change: FlowChange) -> None:
        while not self._stopped.is_set():
            try:
                self._queue.put(change, timeout=_PUT_S)
            except queue.Full:
                continue
            os.eventfd_write(self._wake, 1)
            return
