"""Remembers removed flows, for datacenters that were away.

A datacenter that was away still has its old copies, and each of them expires by its own deadline. So it need not be
told of expired flows. But it must be told of deleted flows, and of flows that got an earlier deadline and may have
expired since. Both leave a *trace* here: the key, the update time of the record, and the log index of the change
(`mmap_array.py`). The traces of one origin's flows with keys of one length are a *trail*.

From rules 5 on, traces also serve as tombstones (`state/flow_order.py`): they have the timestamp of the deletion.

The number of traces is limited to a part of the number of flows, and the oldest are dropped first. A datacenter that
was away for longer than the traces reach back gets the whole table, which costs no more then.
"""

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
"""The name of a trail: the origin, and the length of the keys."""


@cache
def _layout(key_bytes: int) -> np.dtype[Any]:
    return np.dtype([("key", f"V{key_bytes}"), ("updated_ms", ">u8"), ("changed", ">u4")])


_INDEXED: Final = np.dtype([("last_piece", ">u8"), ("updated_ms", ">u8")])
"""The slot of a key in the index of a trail: the number of the piece with its last trace, and that trace's time."""


class _Piece:
    """A part of a trail. Only the last piece of a trail grows."""

    __slots__ = ("last", "records")

    def __init__(self, last: int, records: bytes = b"") -> None:
        self.last = last
        """The log index of the last trace in the piece."""
        self.records = bytearray(records)


class _Trail:
    """The traces of one origin's flows whose keys have the same length."""

    __slots__ = ("_index", "_indexed", "count", "dropped", "newest_ms", "pieces", "since")

    def __init__(self, since: int) -> None:
        self.since = since
        """The trail has all traces after this log index."""
        self.count = 0
        self.dropped = 0
        """The number of pieces that were dropped since this process has the trail."""
        self.pieces: deque[_Piece] = deque()
        self.newest_ms = 0
        """No trace has a later time."""
        self._index: RowStore | None = None
        """The traces by key. It is derived from the pieces, and updated only when a look-up needs it."""
        self._indexed = (0, 0)
        """The number of the piece and the offset in it up to which the index is complete."""

    def find(self, keys: Raw) -> tuple[I64, U64]:
        """Returns the positions of the keys that have a trace, and the time of the last trace of each."""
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
    """`following` is the number of the next piece; 0: nothing follows."""

    keys: Raw
    updated_ms: Raw
    following: int


class FrozenTrail(NamedTuple):
    """A trail as it was. Each piece has its last log index and its records."""

    name: Name
    since: int
    pieces: tuple[tuple[int, bytes | bytearray], ...]


class Traces:
    """The trails of all origins."""

    __slots__ = ("_trails", "ended_ms", "since")

    def __init__(self) -> None:
        self.since = 0
        """Changes up to this log index are unknown."""
        self.ended_ms = 0
        """The latest timestamp of a tombstone. A trace with a later one only records an earlier deadline."""
        self._trails: dict[Name, _Trail] = {}

    def clear(self) -> None:
        """Drops everything. It is called when another cluster begins with this state, because no datacenter knows a
        place in its log."""
        self.since = self.ended_ms = 0
        self._trails = {}

    def reach(self, origin: str, place: int, index: int) -> bool:
        """Whether all changes of an origin after the log index `place` are known. `index` is the last applied one."""
        trails = [trail for name, trail in self._trails.items() if name[0] == origin]
        since = max(self.since, *(trail.since for trail in trails), 0)
        return since <= place and index - place <= ENTRIES_MAX

    def add(self, origin: str, store: RowStore, rows: Raw, entry: Entry) -> None:
        """Adds traces of rows that got an earlier deadline, or that are being removed before rules 5."""
        self._append(origin, store.keys[rows], store.updated_ms(rows), entry, store.live)

    def add_tombstones(self, origin: str, keys: Raw, ended_ms: Raw, entry: Entry, flows: int) -> None:
        """Adds traces of flows that have ended. `flows` is the number of the origin's flows with such keys."""
        self.ended_ms = max(self.ended_ms, int(ended_ms.max(initial=0)))
        self._append(origin, keys, ended_ms, entry, flows)

    def _append(self, origin: str, keys: Raw, times: Raw, entry: Entry, flows: int) -> None:
        name = origin, keys.dtype.itemsize
        trail = self._trails.get(name)
        if trail is None:
            if len(self._trails) >= bounds.TRAILS_MAX:  # drop all, rather than guess which are obsolete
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
        """Returns an upper bound of the times in the trails of all origins but one; 0: there are no traces."""
        return max((trail.newest_ms for (origin, _), trail in self._trails.items() if origin != besides), default=0)

    def find(self, keys: Raw, after_ms: int, includes: Callable[[str], bool]) -> list[tuple[str, I64, U64]]:
        """Looks keys up in the trails of the included origins. Returns (origin, positions of the keys, times) for the
        traces whose time is later than `after_ms`."""
        result = []
        for (origin, key_bytes), trail in sorted(self._trails.items()):
            if key_bytes == keys.dtype.itemsize and trail.newest_ms > after_ms and includes(origin):
                found, times = trail.find(keys)
                if (is_later := times > np.uint64(after_ms)).any():
                    result.append((origin, found[is_later], times[is_later]))
        return result

    def page(self, name: Name, place: int, index: int, number: int) -> TracePage:
        """The traces after `place` in the next piece that has any, beginning with piece `number`. The caller has to ask
        `reach` whether the traces reach back that far."""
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
        """The present trails. The cost is a copy of the last piece of each."""
        return [
            FrozenTrail(name, trail.since, tuple(_kept(trail.pieces))) for name, trail in sorted(self._trails.items())
        ]

    def load(self, name: Name, since: int, pieces: Iterable[tuple[int, bytes]]) -> None:
        """Adds a part of a trail after the parts that were loaded before. Raises ValueError."""
        trail = self._trails.setdefault(name, _Trail(since))
        for last, records in pieces:
            count, rest = divmod(len(records), _layout(name[1]).itemsize)
            if rest or not count or trail.since != since or last < (trail.pieces[-1].last if trail.pieces else since):
                raise ValueError(f"traces of {name[0]!r} do not belong here")
            trail.pieces.append(_Piece(last, records))
            trail.count += count
            trail.newest_ms = max(trail.newest_ms, int(np.frombuffer(records, _layout(name[1]))["updated_ms"].max()))


def _kept(pieces: deque[_Piece]) -> Iterator[tuple[int, bytes | bytearray]]:
    for piece in pieces:
        yield piece.last, bytes(piece.records) if piece is pieces[-1] else piece.records
