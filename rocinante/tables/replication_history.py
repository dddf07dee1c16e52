"""Replication history of a datacenter's flows, similar to PostgreSQL's timelines or Couchbase's failover log.

A log index alone does not identify a state, because a cluster that restarts from an older disk reuses indexes and
terms. Each leader therefore starts an *epoch* with a random ID, and a position is (epoch, index). A history lists the
epochs whose changes a table contains, each up to an index. It is a version vector: it *covers* the positions whose
changes it contains.

Every subscriber stores the source's history with its replica. If the source does not cover a subscriber's position, it
has lost changes that the subscriber has, and it recovers them from that replica (`state/datacenter_links/recovery.py`).
A log without epochs, as written by version 0.4.0, counts as one epoch whose ID is the cluster's incarnation."""

import struct
from collections.abc import Iterable
from itertools import dropwhile
from typing import Final, NamedTuple
from zlib import crc32

from rocinante.errors import InvalidArgument

EPOCHS_MAX: Final = 1024
"""Maximum number of epochs in a history. The oldest are discarded first."""
_COUNT: Final = struct.Struct(">H")
_POSITION: Final = struct.Struct(">QQ")
_EPOCH: Final = struct.Struct(">QQQQ?")
_ID: Final = struct.Struct(">Q")


class EpochPosition(NamedTuple):
    """A position in a datacenter's replication history: an epoch ID and a log index."""

    epoch: int = 0
    last: int = 0
    """Last log index that the position includes."""


class Epoch(NamedTuple):
    """A completed epoch (one leader's tenure) in a datacenter's replication history."""

    id: int
    last: int
    writer: int = 0
    """Incarnation of the cluster that wrote replicated keys in this epoch."""
    key_writes: int = 0
    """Sequence number of that incarnation's last write to a replicated key."""
    is_local: bool = False
    """Whether the epoch is part of this cluster's own log, as opposed to inherited from a backup or a replica."""


class ReplicaInfo(NamedTuple):
    """Metadata of one datacenter's replica of another datacenter's flows."""

    history: tuple[EpochPosition, ...] = ()
    """The replica's epoch history, ending with its current position. Empty if there is no replica or its position is
    unknown."""
    incomplete: bool = False
    """Whether new flows were skipped because the table was full. If so, a missing flow has not necessarily ended."""
    datacenter: str = ""
    """Name of the datacenter that stores the replica."""
    sync_position: EpochPosition | None = None
    """How far an unfinished sync has come. The replica has some of the changes between its position and this one."""

    @property
    def known_positions(self) -> tuple[EpochPosition, ...]:
        """The positions up to which the replica has any changes."""
        return self.history if self.sync_position is None else (*self.history, self.sync_position)

    def covers_position(self, position: EpochPosition) -> bool:
        return any(epoch == position.epoch and last >= position.last for epoch, last in self.history)

    @property
    def recovered_positions(self) -> tuple[EpochPosition, ...]:
        """The version vector that a datacenter has after recovering its flows from this replica. An incomplete replica
        gets a distinct epoch ID, so that other replicas at the same position are still recovered."""
        if self.incomplete and self.history:
            return (self.mark_partial(self.history[-1]),)
        return self.history

    def mark_partial(self, position: EpochPosition) -> EpochPosition:
        """Returns the position that stands for this replica's share of the changes up to `position`."""
        return position._replace(epoch=position.epoch ^ (crc32(self.datacenter.encode()) | 1))


class EpochHistory(NamedTuple):
    """The replication history of this datacenter's own flows, as a sequence of epochs (leader tenures)."""

    current: int = 0
    """ID of the current epoch, or 0 if the leader has not started it yet."""
    past: tuple[Epoch, ...] = ()
    inherited: tuple[EpochPosition, ...] = ()
    """Positions of the backup and the replicas that supplied the marked rows of this datacenter's own table."""

    @property
    def positions(self) -> tuple[EpochPosition, ...]:
        """The end position of each past epoch."""
        return tuple(EpochPosition(epoch.id, epoch.last) for epoch in self.past)

    def covers_position(self, position: EpochPosition, incarnation: int, applied: int) -> bool:
        """Returns whether this datacenter's own table contains all changes up to `position`. `applied` is the last
        applied log index."""
        if position.epoch in (self.current, incarnation) and position.last <= applied:
            return True
        if len(self.past) >= EPOCHS_MAX and position.last <= self.past[0].last:
            return True  # its epoch has been pruned from the history
        return any(epoch.id == position.epoch and epoch.last >= position.last for epoch in self.past)

    def find_fork_point(self, replica: ReplicaInfo) -> Epoch | None:
        """Returns the last epoch of this cluster's log that a replica shares, truncated to the last shared index, or
        None."""
        known: dict[int, int] = {}
        for epoch_id, last in replica.known_positions:
            known[epoch_id] = max(last, known.get(epoch_id, 0))
        shared = next((epoch for epoch in reversed(self.past) if epoch.is_local and epoch.id in known), None)
        return None if shared is None else shared._replace(last=min(shared.last, known[shared.id]))

    def has_recovered_since(self, replica: ReplicaInfo) -> bool:
        """Returns whether flows may have come from a backup or another replica after the position of `replica`."""
        if not replica.history:
            return bool(self.inherited)
        later = dropwhile(lambda epoch: epoch.id != replica.history[-1].epoch, self.past)
        return any(not epoch.is_local for epoch in later)

    def with_epochs(self, epochs: Iterable[Epoch]) -> EpochHistory:
        return self._replace(past=(*self.past, *epochs)[-EPOCHS_MAX:])

    def merge_replica(self, replica: ReplicaInfo) -> EpochHistory:
        """Returns the history that results from recovering from a replica."""
        known = set(self.positions)
        unfinished = () if replica.sync_position is None else (replica.sync_position,)
        recovered = (*replica.recovered_positions, *map(replica.mark_partial, unfinished))
        merged = self.with_epochs(
            Epoch(position.epoch, position.last) for position in recovered if position not in known
        )
        retained = [
            position for position in self.inherited if replica.incomplete or not replica.covers_position(position)
        ]
        return merged._replace(inherited=(*retained, *replica.history[-1:], *unfinished)[-EPOCHS_MAX:])

    def for_restored_cluster(self, incarnation: int, applied: int) -> EpochHistory:
        """Returns the history of a new cluster that is restored from a backup of this state."""
        ends = [Epoch(epoch_id, applied) for epoch_id in (incarnation, self.current) if epoch_id]
        history = EpochHistory(0, tuple(Epoch(epoch.id, epoch.last) for epoch in self.past)).with_epochs(ends)
        return history._replace(inherited=history.positions[-1:])


def encode_positions(positions: Iterable[EpochPosition]) -> bytes:
    """Encodes epoch positions as `u16 count | (u64 epoch | u64 last)…`."""
    parts = [_POSITION.pack(*position) for position in positions]
    return _COUNT.pack(len(parts)) + b"".join(parts)


def decode_positions(body: bytes | memoryview, offset: int) -> tuple[tuple[EpochPosition, ...], int]:
    """Decodes the epoch positions at `offset` and returns them with the next offset. Raises InvalidArgument."""
    start = offset + _COUNT.size
    end = start + int.from_bytes(body[offset:start]) * _POSITION.size
    if end > len(body):
        raise InvalidArgument("history", "is truncated")
    return tuple(map(EpochPosition._make, _POSITION.iter_unpack(body[start:end]))), end


def encode_history(history: EpochHistory) -> bytes:
    past = [_EPOCH.pack(*epoch) for epoch in history.past]
    return b"".join((_ID.pack(history.current), encode_positions(history.inherited), *past))


def decode_history(payload: bytes) -> EpochHistory:
    """Decodes an epoch history. Raises InvalidArgument or struct.error."""
    inherited, offset = decode_positions(payload, _ID.size)
    return EpochHistory(
        _ID.unpack_from(payload)[0], tuple(map(Epoch._make, _EPOCH.iter_unpack(payload[offset:]))), inherited
    )
