"""Identifies the history of a datacenter's flows, like PostgreSQL's timelines or Couchbase's failover log.

A log index alone does not identify a state, because a cluster that returns with an older disk uses the same indexes and
terms again. So each leader starts an *epoch* with a random id, and a position is (epoch, index). A history lists the
epochs whose changes a table contains, each up to an index. It is a version vector: it *covers* the positions whose
changes it contains.

Every reader stores the source's history with its copy. If the source does not cover a reader's position, it has lost
changes that the reader has, and recovers them from that copy (`state/links/recovery.py`). A log without epochs,
as version 0.4.0 writes it, counts as one epoch whose id is the cluster's incarnation.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable
from typing import Final, NamedTuple

from rocinante.errors import InvalidArgument
from rocinante.native import crc32

EPOCHS_MAX: Final = 1024
"""The number of epochs that a history keeps. The oldest are dropped first."""
_COUNT: Final = struct.Struct(">H")
_POSITION: Final = struct.Struct(">QQ")
_EPOCH: Final = struct.Struct(">QQQQ?")
_ID: Final = struct.Struct(">Q")


class EpochPosition(NamedTuple):
    epoch: int = 0
    last: int = 0
    """The last log index that is included."""


class Epoch(NamedTuple):
    """An epoch that has ended."""

    id: int
    last: int
    writer: int = 0
    """The incarnation that wrote linked keys in it, …"""
    key_writes: int = 0
    """… and the number of its last such write."""
    is_local: bool = False
    """Whether it is a part of this cluster's log, and did not come with a backup or a copy."""


class Copy(NamedTuple):
    """Describes one datacenter's copy of another one's flows."""

    history: tuple[EpochPosition, ...] = ()
    """The last item is the position of the copy. Empty: there is no copy, or its position is unknown."""
    incomplete: bool = False
    """New flows were skipped because the table was full, so a missing flow has not necessarily ended."""
    holder: str = ""
    """The datacenter that has the copy."""

    def covers(self, position: EpochPosition) -> bool:
        return any(epoch == position.epoch and last >= position.last for epoch, last in self.history)

    @property
    def recovered_as(self) -> tuple[EpochPosition, ...]:
        """The positions that a source covers after it has recovered from this copy. An incomplete copy gets an epoch id
        of its own, so that other copies at the same position are still recovered."""
        if self.incomplete and self.history:
            epoch, last = self.history[-1]
            return (EpochPosition(epoch ^ (crc32(self.holder.encode()) | 1), last),)
        return self.history


class History(NamedTuple):
    """The history of this datacenter's own flows."""

    current: int = 0
    """The id of the present epoch; 0: the leader has not started it yet."""
    past: tuple[Epoch, ...] = ()
    inherited: tuple[EpochPosition, ...] = ()
    """The positions of the backup and of the copies from which the marked rows of the own table came."""

    @property
    def positions(self) -> tuple[EpochPosition, ...]:
        """The ends of all past epochs."""
        return tuple(EpochPosition(epoch.id, epoch.last) for epoch in self.past)

    def covers(self, position: EpochPosition, incarnation: int, applied: int) -> bool:
        """Checks whether the own table has all changes up to a position. `applied` is the last applied index."""
        if position.epoch in (self.current, incarnation) and position.last <= applied:
            return True
        if len(self.past) >= EPOCHS_MAX and position.last <= self.past[0].last:
            return True  # its epoch was dropped
        return any(epoch.id == position.epoch and epoch.last >= position.last for epoch in self.past)

    def fork(self, copy: Copy) -> Epoch | None:
        """Finds the last epoch of this cluster's log that a copy shares, cut at the last shared index."""
        known: dict[int, int] = {}
        for epoch_id, last in copy.history:
            known[epoch_id] = max(last, known.get(epoch_id, 0))
        shared = next((epoch for epoch in reversed(self.past) if epoch.is_local and epoch.id in known), None)
        return None if shared is None else shared._replace(last=min(shared.last, known[shared.id]))

    def extended(self, epochs: Iterable[Epoch]) -> History:
        return self._replace(past=(*self.past, *epochs)[-EPOCHS_MAX:])

    def merged(self, copy: Copy) -> History:
        """Returns the history after a recovery from a copy."""
        known = set(self.positions)
        merged = self.extended(Epoch(*each) for each in copy.recovered_as if each not in known)
        kept = [each for each in self.inherited if copy.incomplete or not copy.covers(each)]
        return merged._replace(inherited=(*kept, *copy.history[-1:])[-EPOCHS_MAX:])

    def restored(self, incarnation: int, applied: int) -> History:
        """Returns the history of a new cluster that starts from a backup of this state."""
        ends = [Epoch(epoch_id, applied) for epoch_id in (incarnation, self.current) if epoch_id]
        history = History(0, tuple(Epoch(epoch.id, epoch.last) for epoch in self.past)).extended(ends)
        return history._replace(inherited=history.positions[-1:])


def encode_positions(positions: Iterable[EpochPosition]) -> bytes:
    """Encodes `u16 count | (u64 epoch | u64 last)…`."""
    parts = [_POSITION.pack(*each) for each in positions]
    return _COUNT.pack(len(parts)) + b"".join(parts)


def read_positions(body: bytes | memoryview, at: int) -> tuple[tuple[EpochPosition, ...], int]:
    """Decodes positions, and returns them with the offset after them. Raises InvalidArgument."""
    begin = at + _COUNT.size
    end = begin + int.from_bytes(body[at:begin]) * _POSITION.size
    if end > len(body):
        raise InvalidArgument("history", "is truncated")
    return tuple(map(EpochPosition._make, _POSITION.iter_unpack(body[begin:end]))), end


def encode_history(history: History) -> bytes:
    past = [_EPOCH.pack(*epoch) for epoch in history.past]
    return b"".join((_ID.pack(history.current), encode_positions(history.inherited), *past))


def read_history(payload: bytes) -> History:
    """Decodes a history. Raises InvalidArgument, struct.error."""
    inherited, at = read_positions(payload, _ID.size)
    return History(_ID.unpack_from(payload)[0], tuple(map(Epoch._make, _EPOCH.iter_unpack(payload[at:]))), inherited)
