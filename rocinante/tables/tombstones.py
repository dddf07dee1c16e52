"""Tombstones of removed flows, retained for datacenters that reconnect after an outage.

A disconnected datacenter keeps its replicated records, and each expires at its own deadline, so expirations need not be
sent to it. It must be sent deletions, and flows whose deadline was moved earlier and that may have expired since. Both
create a *tombstone*: the key, the record's update time and the log index of the change (`mmap_array.py`). The
tombstones for one origin and key length form a *tombstone log*.

From cluster version 5 onward, the tombstone of a deleted flow stores the deletion timestamp, which is also used to
order writes (`state/flow_causal_order.py`). From cluster version 9, a cluster without links keeps those too, so that a
delayed write does not recreate a released flow (`state/flow_decisions.py`).

The number of tombstones is limited to a fraction of the number of flows, and the oldest are discarded first. A
datacenter that needs discarded tombstones gets a full sync, which is no more expensive at that point."""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from functools import cache
from typing import Any, Final, NamedTuple

import numpy as np

from rocinante import limits
from rocinante.flows.batch import Mask
from rocinante.tables import constants
from rocinante.tables.mmap_array import CHANGE_WINDOW_ENTRIES, I64, U64, CurrentLogEntry, changed_since
from rocinante.tables.rows import RawArray, RowStore

TombstoneLogId = tuple[str, int]
"""Identifier of a tombstone log: (origin, key length)."""
_EXPIRY_NOTES: Final = "@expired"
"""Replaces the origin in the names of the logs that hold expiry notes (`expiries.py`). No datacenter has this name."""
_GUESS_NOTES: Final = "@guessed"
"""The same for guess notes (`state/flow_guesses.py`). The key of such a note ends with the timestamp of its record."""
_NOTES: Final = _EXPIRY_NOTES, _GUESS_NOTES
_TIMESTAMP_BYTES: Final = 8


@cache
def _get_record_dtype(key_bytes: int) -> np.dtype[Any]:
    return np.dtype([("key", f"V{key_bytes}"), ("updated_ms", ">u8"), ("changed", ">u4")])


_INDEX_SLOT_DTYPE: Final = np.dtype([("last_piece", ">u8"), ("updated_ms", ">u8")])
"""Value layout in a tombstone log's index: the number of the chunk with the key's last tombstone, and that tombstone's
timestamp."""


class _TombstoneChunk:
    """A chunk of a tombstone log. Only the last chunk of a log is appended to."""

    __slots__ = ("last", "records")

    def __init__(self, last: int, records: bytes = b"") -> None:
        self.last = last
        """Log index of the last tombstone in the chunk."""
        self.records = bytearray(records)


class _TombstoneLog:
    """The tombstones of the flows of one datacenter and key length, in log order."""

    __slots__ = ("_index", "_indexed_position", "chunks", "count", "discarded_chunks", "newest_ms", "since")

    def __init__(self, since: int) -> None:
        self.since = since
        """Raft log index after which this tombstone log is complete."""
        self.count = 0
        self.discarded_chunks = 0
        """Number of chunks discarded since this process created or loaded the tombstone log."""
        self.chunks: deque[_TombstoneChunk] = deque()
        self.newest_ms = 0
        """Upper bound of the tombstones' timestamps."""
        self._index: RowStore | None = None
        """Index of the tombstones by key. It is derived from the chunks and updated lazily on lookup."""
        self._indexed_position = (0, 0)
        """The (chunk number, offset) up to which the index is up to date."""

    def find(self, keys: RawArray) -> tuple[I64, U64]:
        """Returns the positions of the keys that have a tombstone, and the timestamp of each key's last tombstone."""
        index = self._refresh_index(keys.dtype.itemsize)
        rows = index.find(keys)
        positions = np.flatnonzero(rows >= 0)
        slots = index.slots[rows[positions]].view(_INDEX_SLOT_DTYPE)
        is_retained = slots["last_piece"] >= self.discarded_chunks
        return positions[is_retained], slots["updated_ms"][is_retained].astype(np.uint64)

    def find_all(self, keys: RawArray) -> RawArray:
        """Returns all tombstones of these keys. It reads the whole log."""
        requested = RowStore(keys.dtype.itemsize, _TIMESTAMP_BYTES, len(keys))  # only its index is used
        requested.put(keys, np.zeros(len(keys), requested.slots.dtype))
        chunks = (self._parse_records(bytes(chunk.records), keys.dtype.itemsize) for chunk in self.chunks)
        return np.concatenate([chunk[requested.find(np.ascontiguousarray(chunk["key"])) >= 0] for chunk in chunks])

    def _refresh_index(self, key_bytes: int) -> RowStore:
        if self._index is None or self._index.live > 2 * max(self.count, constants.TOMBSTONES_MIN):
            self._index = RowStore(key_bytes, _INDEX_SLOT_DTYPE.itemsize, limits.FLOW_RECORDS_MAX)
            self._indexed_position = (0, 0)
        chunk_number, offset = max(self._indexed_position, (self.discarded_chunks, 0))
        for position in range(chunk_number - self.discarded_chunks, len(self.chunks)):
            chunk = self.chunks[position].records
            records = self._parse_records(bytes(chunk[offset:]), key_bytes)
            if records.size:
                slots = np.empty(len(records), _INDEX_SLOT_DTYPE)
                slots["last_piece"], slots["updated_ms"] = self.discarded_chunks + position, records["updated_ms"]
                self._index.put(np.ascontiguousarray(records["key"]), slots.view(f"V{_INDEX_SLOT_DTYPE.itemsize}"))
            self._indexed_position, offset = (self.discarded_chunks + position, len(chunk)), 0
        return self._index

    def _parse_records(self, data: bytes, key_bytes: int) -> RawArray:
        return np.frombuffer(data, _get_record_dtype(key_bytes))


class _ExpiryNoteLog(_TombstoneLog):
    """The expiry notes of one key length. Several records of a flow can expire, in any order, and each can explain
    another origin's tombstone. The index therefore has a row for every note, with the timestamp in its key."""

    __slots__ = ()

    def _parse_records(self, data: bytes, key_bytes: int) -> RawArray:
        records = np.frombuffer(data, _get_record_dtype(key_bytes - _TIMESTAMP_BYTES))
        indexed = np.zeros(len(records), _get_record_dtype(key_bytes))
        indexed["key"] = _append_timestamps(records["key"], records["updated_ms"])
        return indexed


def _append_timestamps(keys: RawArray, times: RawArray) -> RawArray:
    pairs = np.empty(len(keys), [("key", keys.dtype), ("updated_ms", ">u8")])
    pairs["key"] = keys
    pairs["updated_ms"] = times
    return pairs.view(f"V{pairs.itemsize}")


def _create_log(name: TombstoneLogId, since: int) -> _TombstoneLog:
    return _ExpiryNoteLog(since) if name[0] == _EXPIRY_NOTES else _TombstoneLog(since)


def get_flow_key_bytes(name: TombstoneLogId) -> int:
    """Returns the key length of the flows in a log."""
    origin, key_bytes = name
    return key_bytes - _TIMESTAMP_BYTES if origin == _GUESS_NOTES else key_bytes


class TombstonePage(NamedTuple):
    """One page of tombstones. `next_chunk` is the number of the next chunk, or 0 on the last page."""

    keys: RawArray
    updated_ms: RawArray
    next_chunk: int


class FrozenTombstoneLog(NamedTuple):
    """A point-in-time copy of a tombstone log. Each chunk is (last log index, records)."""

    name: TombstoneLogId
    since: int
    chunks: tuple[tuple[int, bytes | bytearray], ...]


class Tombstones:
    """The tombstones of the deleted flows of all datacenters."""

    __slots__ = ("_logs", "ended_ms", "is_monotonic", "since")

    def __init__(self) -> None:
        self.since = 0
        """Log index up to which changes are not recorded."""
        self.ended_ms = 0
        """Latest deletion timestamp. A tombstone with a later timestamp only records that a deadline was moved
        earlier."""
        self.is_monotonic = False
        """Value of `ClusterVersion.monotonic_tombstones`."""
        self._logs: dict[TombstoneLogId, _TombstoneLog] = {}

    def clear(self) -> None:
        """Discards all tombstones. Used when a new cluster starts from this state, because no datacenter has a position
        in the new cluster's log."""
        self.since = self.ended_ms = 0
        self._logs = {}

    def is_complete_since(self, origin: str, since_index: int, index: int) -> bool:
        """Returns whether all of an origin's tombstones after log index `since_index` are still retained. `index` is
        the last applied index."""
        logs = [log for name, log in self._logs.items() if name[0] == origin]
        since = max(self.since, *(log.since for log in logs), 0)
        return since <= since_index and index - since_index <= CHANGE_WINDOW_ENTRIES

    def add_rows(self, origin: str, store: RowStore, rows: RawArray, entry: CurrentLogEntry) -> None:
        """Adds tombstones for rows whose deadline was moved earlier or, before cluster version 5, for rows that are
        being deleted."""
        self._append(origin, store.keys[rows], store.get_updated_ms(rows), entry, store.live)

    def add_deletions(
        self, origin: str, keys: RawArray, ended_ms: RawArray, entry: CurrentLogEntry, flow_count: int
    ) -> None:
        """Adds tombstones for deleted flows. `flow_count` is the number of the origin's flows with this key length."""
        if self.is_monotonic and len(keys):
            # Lookups and syncs use a flow's last tombstone, which must not hide a deletion with a later timestamp.
            for _, positions, previous_ms in self.find(keys, int(ended_ms.min()), lambda name: name == origin):
                ended_ms = ended_ms.astype(np.uint64)
                ended_ms[positions] = np.maximum(ended_ms[positions], np.minimum(previous_ms, self.ended_ms))
        self.ended_ms = max(self.ended_ms, int(ended_ms.max(initial=0)))
        self._append(origin, keys, ended_ms, entry, flow_count)

    def add_expiries(self, keys: RawArray, updated_ms: RawArray, entry: CurrentLogEntry, flow_count: int) -> None:
        """Adds expiry notes, which are retained like tombstones. `flow_count` is the number of all flows."""
        if (is_new := ~self.mask_expiries(keys, updated_ms)).any():
            self._append(_EXPIRY_NOTES, keys[is_new], updated_ms[is_new], entry, flow_count)

    def mask_expiries(self, keys: RawArray, ended_ms: RawArray) -> Mask:
        """Returns a mask of the deletions whose timestamp is that of an expiry note of their flow."""
        is_expiry = np.zeros(len(keys), np.bool_)
        log = self._logs.get((_EXPIRY_NOTES, keys.dtype.itemsize))
        if log is not None and log.newest_ms >= int(ended_ms.min()):
            positions, _ = log.find(_append_timestamps(keys, ended_ms))
            is_expiry[positions] = True
        return is_expiry

    def add_guesses(
        self, keys: RawArray, updated_ms: RawArray, decided_ms: U64, entry: CurrentLogEntry, flow_count: int
    ) -> None:
        """Adds guess notes for the records with these keys and timestamps. They are retained like tombstones."""
        self._append(_GUESS_NOTES, _append_timestamps(keys, updated_ms), decided_ms, entry, flow_count)

    def has_guesses(self, key_bytes: int) -> bool:
        return (_GUESS_NOTES, key_bytes + _TIMESTAMP_BYTES) in self._logs

    def find_guesses(self, keys: RawArray, updated_ms: RawArray) -> U64:
        """Returns the time in the guess note of each record, or 0. Requires `has_guesses`."""
        records = _append_timestamps(keys, updated_ms)
        positions, times_ms = self._logs[_GUESS_NOTES, records.dtype.itemsize].find(records)
        decided_ms = np.zeros(len(keys), np.uint64)
        decided_ms[positions] = times_ms
        return decided_ms

    def find_all(self, origin: str, keys: RawArray) -> tuple[RawArray, U64]:
        """Returns the keys and timestamps of all tombstones that an origin has for these flows, not only the last of
        each. It reads the origin's whole log."""
        records = self._logs[origin, keys.dtype.itemsize].find_all(keys)
        return np.ascontiguousarray(records["key"]), records["updated_ms"].astype(np.uint64)

    def _append(self, origin: str, keys: RawArray, times: RawArray, entry: CurrentLogEntry, flow_count: int) -> None:
        name = origin, keys.dtype.itemsize
        log = self._logs.get(name)
        if log is None:
            if len(self._logs) >= constants.TOMBSTONE_LOGS_MAX:  # discard all logs rather than guess which are obsolete
                self._logs, self.since = {}, entry.index
            log = self._logs[name] = _create_log(name, 0)
        records = np.empty(len(keys), _get_record_dtype(keys.dtype.itemsize))
        records["key"] = keys
        records["updated_ms"] = times
        records["changed"] = entry.change_index or 0
        log.newest_ms = max(log.newest_ms, int(records["updated_ms"].max(initial=0)))
        if not log.chunks or len(log.chunks[-1].records) >= constants.TOMBSTONE_CHUNK_BYTES:
            log.chunks.append(_TombstoneChunk(entry.index))
        chunk = log.chunks[-1]
        chunk.records += records.tobytes()
        chunk.last = entry.index
        log.count += len(keys)
        count_max = max(constants.TOMBSTONES_MIN, flow_count // constants.FLOWS_PER_TOMBSTONE)
        while log.count > count_max:
            oldest = log.chunks.popleft()
            log.discarded_chunks += 1
            log.count -= len(oldest.records) // records.itemsize
            log.since = oldest.last

    def list_logs(self) -> list[TombstoneLogId]:
        """Returns the logs that have tombstones of flows, in a fixed order."""
        return sorted(name for name in self._logs if name[0] not in _NOTES)

    def has_origin(self, origin: str) -> bool:
        return any(name[0] == origin for name in self._logs)

    def get_newest_ms(self, excluded_origin: str) -> int:
        """Returns an upper bound of the tombstone timestamps of all origins except `excluded_origin`, or 0 if there are
        no tombstones."""
        excluded = excluded_origin, *_NOTES
        return max((log.newest_ms for (origin, _), log in self._logs.items() if origin not in excluded), default=0)

    def find(self, keys: RawArray, after_ms: int, includes: Callable[[str], bool]) -> list[tuple[str, I64, U64]]:
        """Looks up keys in the tombstones of the origins selected by `includes`. Returns (origin, key positions,
        timestamps) for tombstones later than `after_ms`."""
        result = []
        for (origin, key_bytes), log in sorted(self._logs.items()):
            if (
                key_bytes == keys.dtype.itemsize
                and log.newest_ms > after_ms
                and origin not in _NOTES
                and includes(origin)
            ):
                positions, times = log.find(keys)
                if (is_later := times > np.uint64(after_ms)).any():
                    result.append((origin, positions[is_later], times[is_later]))
        return result

    def read_page(self, name: TombstoneLogId, since_index: int, index: int, first_chunk: int) -> TombstonePage:
        """Returns the tombstones after `since_index` from the first chunk that has any, starting at chunk
        `first_chunk`. The caller must check with `is_complete_since` that none have been discarded."""
        layout = _get_record_dtype(name[1])
        log = self._logs.get(name)
        if log is not None:
            for position in range(max(0, first_chunk - log.discarded_chunks), len(log.chunks)):
                chunk = log.chunks[position]
                if chunk.last > since_index:
                    records = np.frombuffer(bytes(chunk.records), layout)
                    selected = records[changed_since(records["changed"].astype(np.uint32), since_index, index)]
                    next_chunk = log.discarded_chunks + position + 1 if position + 1 < len(log.chunks) else 0
                    return TombstonePage(selected["key"], selected["updated_ms"], next_chunk)
        empty = np.zeros(0, layout)
        return TombstonePage(empty["key"], empty["updated_ms"], 0)

    # --- snapshots

    def freeze(self) -> list[FrozenTombstoneLog]:
        """Returns point-in-time copies of all tombstone logs. Only the last chunk of each is actually copied."""
        return [
            FrozenTombstoneLog(name, log.since, tuple(_freeze_chunks(log.chunks)))
            for name, log in sorted(self._logs.items())
        ]

    def load(self, name: TombstoneLogId, since: int, chunks: Iterable[tuple[int, bytes]]) -> None:
        """Appends chunks from a snapshot to a tombstone log, after those already loaded. Raises ValueError."""
        log = self._logs.setdefault(name, _create_log(name, since))
        for last, records in chunks:
            count, remainder = divmod(len(records), _get_record_dtype(name[1]).itemsize)
            if remainder or not count or log.since != since or last < (log.chunks[-1].last if log.chunks else since):
                raise ValueError(f"the tombstones of origin {name[0]!r} are malformed or out of order")
            log.chunks.append(_TombstoneChunk(last, records))
            log.count += count
            log.newest_ms = max(
                log.newest_ms, int(np.frombuffer(records, _get_record_dtype(name[1]))["updated_ms"].max())
            )


def _freeze_chunks(chunks: deque[_TombstoneChunk]) -> Iterator[tuple[int, bytes | bytearray]]:
    for chunk in chunks:
        yield chunk.last, bytes(chunk.records) if chunk is chunks[-1] else chunk.records
