"""Keeps the index of the status records in step with the state machine.

The thread that applies the log only notes the keys of changed records. It finds them by looking at two bytes of each
IPv6 key, without Python code per flow. Each user of the index first reads the newest record of each noted key.

That takes as long as there are changes, so the event loop and the threads `apply` and `housekeeping` never use the
index. Reading the records locks the state machine for only one chunk at a time."""

import re
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final

from rocinante.backends.index import StatusIndex
from rocinante.flows import FlowFilter, iter_pairs
from rocinante.flows.batch import PAIRS, BatchInfo, BatchKind, peek_header
from rocinante.flows.columnar import PACKED_V6, ColumnarBatch
from rocinante.flows.layout import HEADER_BYTES, KEY_V6_BYTES, KIND_OFFSET, PROTOCOL_OFFSET
from rocinante.flows.session import (
    LISTING_PORT,
    SESSION_KEY_PREFIX,
    SESSION_PROTOCOL,
    SESSION_ZONE,
    StatusKind,
    is_status_key,
)
from rocinante.limits import FLOW_LIST_RECORDS_MAX
from rocinante.state.flow_preconditions import INCLUDE_EXPIRED
from rocinante.state.machine import StateMachine
from rocinante.tables.events import FlowChangeEvent
from rocinante.tables.flow_rows import StoredFlow

_RECORDS: Final = FlowFilter(
    zone=SESSION_ZONE,
    protocols=frozenset({SESSION_PROTOCOL}),
    ports=frozenset({LISTING_PORT, *StatusKind}),
)
_RECORD_PORT: Final = re.compile(b"[%c-%c]" % (LISTING_PORT, max(StatusKind)))
"""Matches the last byte of a record's key."""


class StatusFeed:
    """Owns the index. Thread-safe."""

    def __init__(self, state: StateMachine, now_ms: Callable[[], int]) -> None:
        self._state = state
        self._now_ms = now_ms
        self._index = StatusIndex()
        self._index_lock = threading.Lock()
        self._changes_lock = threading.Lock()
        self._changed_keys: dict[bytes, None] = {}
        self._is_outdated = False
        """Whether every indexed record must be read again."""
        self._stored_keys: set[bytes] = set()
        """The keys that have a record now. Only the thread that applies the log changes it."""
        self.on_change: Callable[[], None] = lambda: None
        """Callback invoked on that thread after a record has changed."""
        self.reload()

    @property
    def record_count(self) -> int:
        """The number of listings and status records. Takes no lock."""
        return len(self._stored_keys)

    def note_changes(self, changes: Sequence[FlowChangeEvent]) -> Sequence[bytes]:
        """Notes the records among a log entry's changes, and returns their keys."""
        changed: list[bytes] = []
        for change in changes:
            if keys := find_record_keys(change):
                changed += keys
                if not (change.raw_batch and self._stored_keys.issuperset(keys)):
                    self._stored_keys.difference_update(keys)
                    self._stored_keys.update(flow.key for flow in self._state.get_flows(keys, INCLUDE_EXPIRED) if flow)
        if changed:
            self._mark_changed(changed)
        return changed

    def note_time_correction(self) -> None:
        """Notes that the times of all records may have changed. The event loop may call it."""
        with self._changes_lock:
            self._is_outdated = True
        self.on_change()

    def reload(self) -> None:
        """Scans the flows, because the state has been replaced."""
        self._stored_keys = set(scan_record_keys(self._state))
        keys = dict.fromkeys(self._stored_keys)
        with self._changes_lock:
            self._changed_keys = keys
            self._is_outdated = True
        self.on_change()

    def _mark_changed(self, keys: Sequence[bytes]) -> None:
        with self._changes_lock:
            self._changed_keys.update(dict.fromkeys(keys))
        self.on_change()

    def read_intents(self) -> Iterator[tuple[bytes, StoredFlow | None]]:
        """Returns the records of the intents, without the index. Only the thread that applies the log may call it."""
        return self._read_records([key for key in self._stored_keys if key[-1] == StatusKind.INTENT])

    @contextmanager
    def open_index(self) -> Iterator[StatusIndex]:
        """Locks the index, and updates it with everything that the node has applied."""
        with self._index_lock:
            now_ms = self._now_ms()  # a report that arrives during the update must not count as missing
            with self._changes_lock:
                keys, self._changed_keys = self._changed_keys, {}
                is_outdated, self._is_outdated = self._is_outdated, False
            if is_outdated:
                keys.update(dict.fromkeys(self._index.record_keys))
            self._index.update(self._read_records(list(keys)), now_ms)
            yield self._index

    def _read_records(self, keys: Sequence[bytes]) -> Iterator[tuple[bytes, StoredFlow | None]]:
        return zip(keys, self._state.get_flows(keys, INCLUDE_EXPIRED) if keys else (), strict=True)


def scan_record_keys(state: StateMachine) -> Iterator[bytes]:
    """Yields the keys of all listings and status records."""
    cursor = b""
    while True:
        page = state.list_flows(_RECORDS, FLOW_LIST_RECORDS_MAX, cursor, INCLUDE_EXPIRED)
        yield from (flow.key for flow in page.flows if _is_record_key(flow.key))
        if not (cursor := page.cursor):
            return


def find_record_keys(change: FlowChangeEvent) -> Sequence[bytes]:
    """Returns the keys of the listings and status records that a change writes or removes."""
    if not (batch := change.raw_batch):
        return _select_keys(change.keys.packed, 0, KEY_V6_BYTES) if change.keys.key_bytes == KEY_V6_BYTES else ()
    kind = batch[KIND_OFFSET]
    if kind == BatchKind.V6:
        return _select_keys(bytes(batch), HEADER_BYTES, PAIRS[kind].size)
    if kind == PACKED_V6:
        return _select_keys(ColumnarBatch(batch).unpack_keys().tobytes(), 0, KEY_V6_BYTES)
    if kind == BatchKind.VARIABLE and SESSION_KEY_PREFIX in bytes(batch):
        pairs = iter_pairs(batch, BatchInfo(BatchKind.VARIABLE, peek_header(batch).count))
        return [key for key, _ in pairs if _is_record_key(key)]
    return ()


def _select_keys(records: bytes, start: int, stride: int) -> Sequence[bytes]:
    """Returns the matching keys of fixed-width records. Connections have another protocol, and sessions have port 0."""
    ports = records[start + KEY_V6_BYTES - 1 :: stride]
    if ports.count(0) == len(ports) or SESSION_PROTOCOL not in records[start + PROTOCOL_OFFSET :: stride]:
        return ()
    offsets = (start + match.start() * stride for match in _RECORD_PORT.finditer(ports))
    keys = (records[offset : offset + KEY_V6_BYTES] for offset in offsets)
    return [key for key in keys if _is_record_key(key)]


def _is_record_key(key: bytes) -> bool:
    return is_status_key(key, with_listings=True) and int.from_bytes(key[-2:]) in _RECORDS.ports
