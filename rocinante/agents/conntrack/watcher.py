"""Passes the changes of the cluster's flows from a watch, which has its own thread, to the agent's loop.

The thread (`conntrack-watch`) uses a bounded queue. While the agent is slow, the cluster's node keeps the changes. If
there are too many, or after an outage of the cluster, the node sends the whole table again.
"""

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
"""Interval at which the thread checks whether it has to end, while the agent accepts no changes."""


class Source(Protocol):
    """A descriptor that the agent's loop waits for."""

    def fileno(self) -> int:
        """The descriptor that is readable when there is something to read."""


class Followed(Source, Protocol):
    """The cluster's flows as they change: `Following`, or those of a simulation."""

    live: bool
    """Whether the whole table has arrived, and changes arrive when they are made."""
    problem: str
    """The reason why `live` is False."""

    def changes(self, most: int) -> Iterator[FlowChange]:
        """Yields up to `most` changes that have arrived, in order."""


class Following:
    """Follows the cluster's flows. `fileno` is readable when `changes` has something."""

    def __init__(self, begin: Callable[[], Changes]) -> None:
        self._begin = begin
        self._queue: queue.Queue[FlowChange] = queue.Queue(FOLLOWED_CHANGES_MAX)
        self._wake = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
        self._stopped = threading.Event()
        self._watch: Changes | None = None
        self._thread = threading.Thread(target=self._run, name="conntrack-watch", daemon=True)
        self.live = False
        """Whether the whole table has arrived, and changes arrive when they are made."""
        self.problem = ""
        """The reason why `live` is False."""

    def start(self) -> None:
        self._thread.start()

    def fileno(self) -> int:
        return self._wake

    def changes(self, most: int) -> Iterator[FlowChange]:
        """Yields up to `most` changes that have arrived, in order."""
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
        """Replaces the connection to the cluster, and starts a new watch."""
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
                        "lost the watch of the cluster; this gateway keeps the flows that it has: %s", error.message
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
