"""Tombstones of removed flows, retained for datacenters that reconnect after an outage.

A disconnected datacenter keeps its replicated records, and each expires at its own deadline, so expirations need not be
sent to it. It must be sent deletions, and flows whose deadline was moved earlier and that may have expired since. Both
create a *tombstone*: the key, the record's update time and the log index of the change (`mmap_array.py`). The
tombstones for one origin and key length form a *tombstone log*.

From cluster version 5 onward, the tombstone of a deleted flow stores the deletion timestamp, which is also used to
order writes (`state/flow_order.py`).

The number of tombstones is limited to a fraction of the number of flows, and the oldest are discarded first. A
datacenter that needs discarded tombstones gets a full sync, which is no more expensive at that point."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from functools import cache
from typing import Any, Final, NamedTuple

import numpy as np

from rocinante import limits
from rocinante.tables import bounds
from rocinante.tables.mmap_array import ENTRIES_MAX, I64, U64, Entry, changed_since
from rocinante.tables.rows import Raw, RowStore

Name = tuple[str, int]
"""Identifier of a tombstone log: (origin, key length)."""


@cache
def _layout(key_bytes: int) -> np.dtype[Any]:
    return np.dtype([("key", f"V{key_bytes}"), ("updated_ms", ">u8"), ("changed", ">u4")])


_INDEXED: Final = np.dtype([("last_piece", ">u8"), ("updated_ms", ">u8")])
"""Value layout in a tombstone log's index: the number of the chunk with the key's last tombstone, and that tombstone's
timestamp."""


class _Piece:
    """A chunk of a tombstone log. Only the last chunk of a log is appended to."""

    __slots__ = ("last", "records")

    def __init__(self, last: int, records: bytes = b"") -> None:
        self.last = last
        """Log index of the last tombstone in the chunk."""
        self.records = bytearray(records)


class _Trail:
    """The tombstones for one origin and key length, in log order."""

    __slots__ = ("_index", "_indexed", "count", "dropped", "newest_ms", "pieces", "since")

    def __init__(self, since: int) -> None:
        self.since = since
        """Raft log index after which this tombstone log is complete."""
        self.count = 0
        self.dropped = 0
        """Number of chunks discarded since this process created or loaded the tombstone log."""
        self.pieces: deque[_Piece] = deque()
        self.newest_ms = 0
        """Upper bound of the tombstones' timestamps."""
        self._index: RowStore | None = None
        """Index of the tombstones by key. It is derived from the chunks and updated lazily on lookup."""
        self._indexed = (0, 0)
        """The (chunk number, offset) up to which the index is up to date."""

    def find(self, keys: Raw) -> tuple[I64, U64]:
        """Returns the positions of the keys that have a tombstone, and the timestamp of each key's last tombstone."""
        index = self._updated_index(keys.dtype.itemsize)
        rows = index.find(keys)
        found = np.flatnonzero(rows >= 0)
        slots = index.slots[rows[found]].view(_INDEXED)
        is_kept = slots["last_piece"] >= self.dropped
        return found[is_kept], slots["updated_ms"][is_kept].astype(np.uint64)

    def _updated_index(self, key_bytes: int) -> RowStore:
        if self._index is None or self._index.live > 2 * max(self.count, bounds.TRACES_MIN):
            self._index, self._indexed = RowStore(key_bytes, _INDEXED.itemsize, limits.FLOW_RECORDS_MAX), (0, 0)
        number, offset = max(self._indexed, (self.dropped, 0))
        for at in range(number - self.dropped, len(self.pieces)):
            piece = self.pieces[at].records
            records = np.frombuffer(bytes(piece[offset:]), _layout(key_bytes))
            if records.size:
                slots = np.empty(len(records), _INDEXED)
                slots["last_piece"], slots["updated_ms"] = self.dropped + at, records["updated_ms"]
                self._index.put(np.ascontiguousarray(records["key"]), slots.view(f"V{_INDEXED.itemsize}"))
            self._indexed, offset = (self.dropped + at, len(piece)), 0
        return self._index


class TracePage(NamedTuple):
    """One page of tombstones. `next_chunk` is the number of the next chunk, or 0 on the last page."""

    keys: Raw
    updated_ms: Raw
    following: int


class FrozenTrail(NamedTuple):
    """A point-in-time copy of a tombstone log. Each chunk is (last log index, records)."""

    name: Name
    since: int
    pieces: tuple[tuple[int, bytes | bytearray], ...]


class Traces:
    """The flow tombstones of all origins."""

    __slots__ = ("_trails", "ended_ms", "since")

    def __init__(self) -> None:
        self.since = 0
        """Log index up to which changes are not recorded."""
        self.ended_ms = 0
        """Latest deletion timestamp. A tombstone with a later timestamp only records that a deadline was moved
        earlier."""
        self._trails: dict[Name, _Trail] = {}

    def clear(self) -> None:
        """Discards all tombstones. Used when a new cluster starts from this state, because no datacenter has a position
        in the new cluster's log."""
        self.since = self.ended_ms = 0
        self._trails = {}

    def reach(self, origin: str, place: int, index: int) -> bool:
        """Returns whether all of an origin's tombstones after log index `since_index` are still retained. `index` is
        the last applied index."""
        trails = [trail for name, trail in self._trails.items() if name[0] == origin]
        since = max(self.since, *(trail.since for trail in trails), 0)
        return since <= place and index - place <= ENTRIES_MAX

    def add(self, origin: str, store: RowStore, rows: Raw, entry: Entry) -> None:
        """Adds tombstones for rows whose deadline was moved earlier or, before cluster version 5, for rows that are
        being deleted."""
        self._append(origin, store.keys[rows], store.updated_ms(rows), entry, store.live)

    def add_tombstones(self, origin: str, keys: Raw, ended_ms: Raw, entry: Entry, flows: int) -> None:
        """Adds tombstones for deleted flows. `flow_count` is the number of the origin's flows with this key length."""
        self.ended_ms = max(self.ended_ms, int(ended_ms.max(initial=0)))
        self._append(origin, keys, ended_ms, entry, flows)

    def _append(self, origin: str, keys: Raw, times: Raw, entry: Entry, flows: int) -> None:
        name = origin, keys.dtype.itemsize
        trail = self._trails.get(name)
        if trail is None:
            if len(self._trails) >= bounds.TRAILS_MAX:  # discard all logs rather than guess which are obsolete
                self._trails, self.since = {}, entry.index
            trail = self._trails[name] = _Trail(0)
        records = np.empty(len(keys), _layout(keys.dtype.itemsize))
        records["key"], records["updated_ms"], records["changed"] = keys, times, entry.change
        trail.newest_ms = max(trail.newest_ms, int(records["updated_ms"].max(initial=0)))
        if not trail.pieces or len(trail.pieces[-1].records) >= bounds.TRACE_PIECE_BYTES:
            trail.pieces.append(_Piece(entry.index))
        piece = trail.pieces[-1]
        piece.records += records.tobytes()
        piece.last = entry.index
        trail.count += len(keys)
        most = max(bounds.TRACES_MIN, flows // bounds.TRACES_SHARE)
        while trail.count > most:
            gone = trail.pieces.popleft()
            trail.dropped += 1
            trail.count -= len(gone.records) // records.itemsize
            trail.since = gone.last

    def has(self, origin: str) -> bool:
        return any(name[0] == origin for name in self._trails)

    def newest_ms(self, besides: str) -> int:
        """Returns an upper bound of the tombstone timestamps of all origins except `excluded_origin`, or 0 if there are
        no tombstones."""
        return max((trail.newest_ms for (origin, _), trail in self._trails.items() if origin != besides), default=0)

    def find(self, keys: Raw, after_ms: int, includes: Callable[[str], bool]) -> list[tuple[str, I64, U64]]:
        """Looks up keys in the tombstones of the origins selected by `includes`. Returns (origin, key positions,
        timestamps) for tombstones later than `after_ms`."""
        result = []
        for (origin, key_bytes), trail in sorted(self._trails.items()):
            if key_bytes == keys.dtype.itemsize and trail.newest_ms > after_ms and includes(origin):
                found, times = trail.find(keys)
                if (is_later := times > np.uint64(after_ms)).any():
                    result.append((origin, found[is_later], times[is_later]))
        return result

    def page(self, name: Name, place: int, index: int, number: int) -> TracePage:
        """Returns the tombstones after `since_index` from the first chunk that has any, starting at chunk
        `first_chunk`. The caller must check with `is_complete_since` that none have been discarded."""
        layout = _layout(name[1])
        trail = self._trails.get(name)
        if trail is not None:
            for at in range(max(0, number - trail.dropped), len(trail.pieces)):
                piece = trail.pieces[at]
                if piece.last > place:
                    records = np.frombuffer(bytes(piece.records), layout)
                    found = records[changed_since(records["changed"].astype(np.uint32), place, index)]
                    following = trail.dropped + at + 1 if at + 1 < len(trail.pieces) else 0
                    return TracePage(found["key"], found["updated_ms"], following)
        nothing = np.zeros(0, layout)
        return TracePage(nothing["key"], nothing["updated_ms"], 0)

    # --- snapshots

    def freeze(self) -> list[FrozenTrail]:
        """Returns point-in-time copies of all tombstone logs. Only the last chunk of each is actually copied."""
        return [
            FrozenTrail(name, trail.since, tuple(_kept(trail.pieces))) for name, trail in sorted(self._trails.items())
        ]

    def load(self, name: Name, since: int, pieces: Iterable[tuple[int, bytes]]) -> None:
        """Appends chunks from a snapshot to a tombstone log, after those already loaded. Raises ValueError."""
        trail = self._trails.setdefault(name, _Trail(since))
        for last, records in pieces:
            count, rest = divmod(len(records), _layout(name[1]).itemsize)
            if rest or not count or trail.since != since or last < (trail.pieces[-1].last if trail.pieces else since):
                raise ValueError(f"the tombstones of origin {name[0]!r} are malformed or out of order")
            trail.pieces.append(_Piece(last, records))
            trail.count += count
            trail.newest_ms = max(trail.newest_ms, int(np.frombuffer(records, _layout(name[1]))["updated_ms"].max()))


def _kept(pieces: deque[_Piece]) -> Iterator[tuple[int, bytes | bytearray]]:
    for piece in pieces:
        yield piece.last, bytes(piece.records) if piece is pieces[-1] else piece.records
