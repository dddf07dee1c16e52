"""The cluster as the agent uses it: it stores entries of stick tables, and reports the writes of others.
`ClientCluster` does so through the client, in threads of its own."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Final, Protocol

import numpy as np

from rocinante.agents.haproxy import bounds
from rocinante.client import Client, EventKind
from rocinante.client.sticks import StickChange, StickWatch
from rocinante.errors import RocinanteError
from rocinante.limits import CLIENT_TIMEOUT_S
from rocinante.net.scheduler import give_way
from rocinante.sticks import StickTable
from rocinante.sticks.batch import AS_TABLE, encode_pairs


@dataclass(slots=True)
class Change:
    """Entries that were written together. Changes arrive in the order of the cluster's log."""

    kind: EventKind | None
    """As in `StickChange`. The tables after RESET include recently cleared entries, because a HAProxy may still have
    them. None: the cluster does not answer; `problem` has the reason."""
    table: StickTable | None = None
    source: str = ""
    keys: list[bytes] = field(default_factory=list)
    data: list[bytes] = field(default_factory=list)
    ages_ms: Sequence[int] | int = 0
    """The time since each entry was written."""
    writer: str = ""
    """The name that the writer gave to `put`."""
    stamp: int = 0
    """The greatest stamp that the cluster gave to this change. An early change has the `seen` of its batch."""
    is_early: bool = False
    """Only for PUT: the entries are not committed yet. If they are committed later, they arrive again."""
    problem: str = ""


@dataclass(frozen=True, slots=True)
class Batch:
    """Entries to write into one table."""

    table: StickTable
    source: str
    keys: Sequence[bytes]
    data: Sequence[bytes]
    left_ms: Sequence[int | None] | None
    """The remaining lives of the entries; None: the `expire` of the table."""
    writer: str
    seen: int
    """The greatest `Change.stamp` of this table that the writer knew. If an entry was cleared after this stamp, the
    cluster ignores its write and reports the clear again."""

    @property
    def is_early(self) -> bool:
        """Whether the entries are sent to the other agents before they are committed (`Change.is_early`)."""
        return not self.source and len(self.keys) <= bounds.EARLY_ENTRIES_MAX


Listener = Callable[[Change], None]
"""Receives the changes, on a thread of the cluster's client. It blocks that thread while the agent has no room."""


class Cluster(Protocol):
    """A cluster as the agent uses it. `put` and `follow` raise nothing; the futures raise RocinanteError."""

    def put(self, batch: Batch, /) -> Future[None]:
        """Writes entries. The future is done when they are committed."""

    def follow(self, listener: Listener) -> None:
        """Passes all tables to the listener, then every change, until `close`. It reconnects by itself."""

    def close(self) -> None: ...


log = logging.getLogger(__name__)
_NOT_HAPROXYS: Final = "rocinante/"
"""The prefix of tables for rate limits. HAProxys do not need them, and they change all the time."""


class ClientCluster:
    """A `Cluster` through a client, which it closes with itself. `timeout_s` is the limit for one batch with all its
    retries."""

    def __init__(self, client: Client, timeout_s: float) -> None:
        self._client, self._timeout_s = client, timeout_s
        self._writes = ThreadPoolExecutor(bounds.WRITES_MAX, thread_name_prefix="haproxy-write")
        self._stopped = threading.Event()
        self._watch: StickWatch | None = None
        self._thread: threading.Thread | None = None

    def put(self, batch: Batch) -> Future[None]:
        def write() -> None:
            self._client.sticks.put(
                batch.table,
                encode_pairs(batch.keys, batch.data, batch.left_ms),
                source=batch.source,
                writer=batch.writer,
                seen=max(batch.seen, 1),
                early=batch.is_early,
                timeout_s=self._timeout_s,
            )

        future = self._writes.submit(write)
        give_way()  # to that thread, because other HAProxys need its batch
        return future

    def follow(self, listener: Listener) -> None:
        self._thread = threading.Thread(target=self._follow, args=(listener,), name="haproxy-watch", daemon=True)
        self._thread.start()

    def _follow(self, listener: Listener) -> None:
        while not self._stopped.is_set():
            try:
                self._watch = self._client.sticks.watch(
                    snapshot=True, batches=True, cleared=True, early=True, timeout_s=CLIENT_TIMEOUT_S
                )
                for change in self._watch:
                    if change.table is None or not change.table.name.startswith(_NOT_HAPROXYS):
                        listener(_change(change))
            except RocinanteError as error:
                if not self._stopped.is_set():
                    listener(Change(None, problem=error.message))
            self._stopped.wait(bounds.FOLLOW_PAUSE_S)

    def close(self) -> None:
        self._stopped.set()
        if self._watch is not None:
            self._watch.close()
        self._writes.shutdown(wait=False, cancel_futures=True)
        self._client.close()
        if self._thread is not None:
            self._thread.join()


def _change(change: StickChange) -> Change:
    made = Change(change.kind, change.table, change.source, list(change.keys), writer=change.writer)
    made.stamp, made.is_early = change.stamp, change.is_early
    if change.table is None or change.kind is not EventKind.PUT:
        return made
    if change.batch is None:
        left_ms = np.array([AS_TABLE if entry.left_ms is None else entry.left_ms for entry in change.entries])
        made.keys, made.data = [entry.key for entry in change.entries], [entry.data for entry in change.entries]
    else:
        left_ms = change.batch.left_ms.astype(np.int64)
        made.keys, made.data = change.batch.pairs()
    # without expiry, the age follows from the life that the agents write
    lives_ms = change.table.expire_ms or bounds.ENDLESS_MS
    if (left_ms < lives_ms).any():
        made.ages_ms = np.maximum(lives_ms - left_ms, 0).tolist()
    return made
