"""The HAProxy agent's interface to the cluster: writing stick table entries and watching for changes.

`ClientStickTableCluster` implements it with the client library, on its own threads."""

import logging
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from typing import Final, NamedTuple, Protocol

import numpy as np

from rocinante.agents.haproxy import constants
from rocinante.client import Client, EventKind
from rocinante.client.catch_up import read_linked_sticks
from rocinante.client.log_watch import MonitoredWatch
from rocinante.client.stick_tables import STICK_INDEX_REQUEST, STICK_LIST, FoundStick, StickChange
from rocinante.errors import RocinanteError
from rocinante.limits import CLIENT_TIMEOUT_S
from rocinante.net.scheduler import yield_cpu
from rocinante.stick_tables import StickTable
from rocinante.stick_tables.batch import USE_TABLE_TTL, encode_pairs
from rocinante.stick_tables.constants import CLEAR_AHEAD_MS
from rocinante.stick_tables.packed_bytes import PackedBytes
from rocinante.tables.mmap_array import I64


@dataclass(slots=True)
class WatchedTableChange:
    """A change of a stick table, such as a set of entries that were written together. Changes arrive in log order."""

    kind: EventKind | None
    """Event type, as in `StickChange`, or None if the cluster is unreachable (see `problem`). The tables that follow a
    RESET include recently cleared entries, because a HAProxy may still hold them."""
    table: StickTable | None = None
    source: str = ""
    keys: Sequence[bytes] = ()
    data: Sequence[bytes] = ()
    ages_ms: I64 | Sequence[int] | int = 0
    """Time since each entry was written."""
    clear_age_ms: int = 0
    """For a DELETE, the minimum time since the clear was issued."""
    writer: str = ""
    """Writer name of the batch that was passed to `put`."""
    stamp: int = 0
    """Highest version stamp that the cluster assigned to this change. For an uncommitted change, it is the `seen_stamp`
    of the batch."""
    is_uncommitted: bool = False
    """Whether the entries of a PUT are still uncommitted. They are delivered again if they commit."""
    problem: str = ""


@dataclass(frozen=True, slots=True)
class StickWriteBatch:
    """Entries to write to one stick table in a single request."""

    table: StickTable
    source: str
    keys: Sequence[bytes]
    data: Sequence[bytes]
    ttls_ms: Sequence[int | None] | None
    """Remaining TTL of each entry. None selects the `expire` setting of the table."""
    writer: str
    seen_stamp: int
    """Highest `WatchedTableChange.stamp` of this table that the writer has received. If an entry was cleared after this
    stamp, the cluster ignores the write of that entry and reports the clear again."""

    @property
    def is_forwarded_uncommitted(self) -> bool:
        """Whether the entries are forwarded to other agents before they are committed (see
        `WatchedTableChange.is_uncommitted`)."""
        return not self.source and len(self.keys) <= constants.UNCOMMITTED_ENTRIES_MAX


class AgedEntry(NamedTuple):
    data: bytes
    age_ms: int
    """Time since a HAProxy wrote the entry."""


ChangeListener = Callable[[WatchedTableChange], None]
"""Callback that receives changes on a client thread. It blocks that thread while the agent's queue is full."""


class StickTableCluster(Protocol):
    """Cluster operations that the HAProxy agent needs. They never raise; the futures fail with
    RocinanteError."""

    def put(self, batch: StickWriteBatch, /) -> Future[None]:
        """Writes a batch of entries and returns a future that resolves when they are committed."""

    def read_entries(self, table: StickTable, keys: Sequence[bytes], /) -> Future[dict[bytes, AgedEntry]]:
        """Reads the shared entries that exist. After an outage, they include the writes of linked datacenters."""

    def start_watch(self, listener: ChangeListener) -> None:
        """Delivers all tables and then every change to `listener` until `close` is called. Reconnects automatically."""

    @property
    def watch_problem(self) -> str:
        """The reason why the watch may be stale although it has not failed, or ""."""

    def close(self) -> None: ...


log = logging.getLogger(__name__)
_INTERNAL_TABLE_PREFIX: Final = "rocinante/"
"""Name prefix of the rate limit tables, which HAProxy does not need and which change constantly."""


class ClientStickTableCluster:
    """Implements `StickTableCluster` with a `Client`, and closes that client when it is closed. `timeout_s` applies to
    one batch, including all retries."""

    def __init__(self, client: Client, timeout_s: float) -> None:
        self.client, self._timeout_s = client, timeout_s
        self._write_executor = ThreadPoolExecutor(constants.CONCURRENT_WRITES_MAX, thread_name_prefix="haproxy-write")
        self._stopped = threading.Event()
        self._watch: MonitoredWatch[StickChange] | None = None
        self._thread: threading.Thread | None = None

    def put(self, batch: StickWriteBatch) -> Future[None]:
        def put_entries() -> None:
            self.client.sticks.put(
                batch.table,
                encode_pairs(batch.keys, batch.data, batch.ttls_ms),
                source=batch.source,
                writer=batch.writer,
                seen=max(batch.seen_stamp, 1),
                uncommitted=batch.is_forwarded_uncommitted,
                timeout_s=self._timeout_s,
            )

        future = self._write_executor.submit(put_entries)
        yield_cpu()  # let the write thread run, because other load balancers are waiting for this batch
        return future

    def read_entries(self, table: StickTable, keys: Sequence[bytes]) -> Future[dict[bytes, AgedEntry]]:
        def read_newest() -> dict[bytes, AgedEntry]:
            entries = read_linked_sticks(self.client, table, keys, self._timeout_s)
            writes = sorted((time.monotonic() - _get_age_ms(entry) / 1000, entry.key, entry.data) for entry in entries)
            now_s = time.monotonic()
            return {key: AgedEntry(data, int((now_s - written_s) * 1000)) for written_s, key, data in writes}

        return self._write_executor.submit(read_newest)

    def start_watch(self, listener: ChangeListener) -> None:
        self._thread = threading.Thread(target=self._run_watch, args=(listener,), name="haproxy-watch", daemon=True)
        self._thread.start()

    @property
    def watch_problem(self) -> str:
        return "" if self._watch is None else self._watch.problem

    def _run_watch(self, listener: ChangeListener) -> None:
        while not self._stopped.is_set():
            try:
                response = self.client._connection.read(STICK_LIST, STICK_INDEX_REQUEST, CLIENT_TIMEOUT_S)
                offset_ms = response.now_ms - _monotonic_ms()
                watch = self.client.sticks.watch(
                    snapshot=True, batches=True, cleared=True, uncommitted=True, timeout_s=CLIENT_TIMEOUT_S
                )
                self._watch = MonitoredWatch(watch)
                for change in self._watch:
                    if change.table is None or not change.table.name.startswith(_INTERNAL_TABLE_PREFIX):
                        listener(_to_table_change(change, offset_ms + _monotonic_ms()))
            except RocinanteError as error:
                if not self._stopped.is_set():
                    listener(WatchedTableChange(None, problem=error.message))
            self._stopped.wait(constants.WATCH_RETRY_DELAY_S)

    def close(self) -> None:
        self._stopped.set()
        if self._watch is not None:
            self._watch.close()
        self._write_executor.shutdown(wait=False, cancel_futures=True)
        self.client.close()
        if self._thread is not None:
            self._thread.join()


def _get_age_ms(entry: FoundStick) -> int:
    """Returns the time since HAProxy wrote an entry. If the write was delayed, only its shorter TTL shows that."""
    if entry.ttl_ms is None:
        return entry.age_ms
    return max((entry.table.expire_ms or constants.FALLBACK_TTL_MS) - entry.ttl_ms, 0)


def _monotonic_ms() -> int:
    return int(time.monotonic() * 1000)


def _to_table_change(change: StickChange, cluster_ms: int) -> WatchedTableChange:
    result = WatchedTableChange(change.kind, change.table, change.source, change.keys, writer=change.writer)
    result.stamp, result.is_uncommitted = change.stamp, change.is_uncommitted
    if change.kind is EventKind.DELETE:
        result.clear_age_ms = max(cluster_ms - (change.stamp // 1000 - CLEAR_AHEAD_MS), 0)
    if change.table is None or change.kind is not EventKind.PUT:
        return result
    if change.batch is None:
        ttls_ms = np.array(
            [USE_TABLE_TTL if entry.ttl_ms is None else entry.ttl_ms for entry in change.entries], np.uint32
        )
        result.keys, result.data = [entry.key for entry in change.entries], [entry.data for entry in change.entries]
    else:
        ttls_ms = change.batch.ttl_ms
        result.keys = PackedBytes.from_column(change.batch.key_bytes, change.batch.keys)
        result.data = PackedBytes.from_column(change.batch.data_bytes, change.batch.data)
    # If the table has no expiry, derive the age from the TTL that the agents write.
    full_ttl_ms = change.table.expire_ms or constants.FALLBACK_TTL_MS
    if ttls_ms.tobytes() != USE_TABLE_TTL.to_bytes(4) * len(ttls_ms):
        result.ages_ms = np.maximum(full_ttl_ms - ttls_ms.astype(np.int64), 0)
    return result
