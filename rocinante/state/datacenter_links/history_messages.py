"""Converts replica descriptions and epoch positions (`tables/replication_history.py`) to and from protobuf messages."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from rocinante.pb.v1 import link_pb2 as pb
from rocinante.tables.replication_history import EPOCHS_MAX, EpochPosition, ReplicaInfo


def positions_to_messages(positions: Iterable[EpochPosition]) -> list[pb.LinkEpoch]:
    return [pb.LinkEpoch(id=epoch, index=last) for epoch, last in positions]


def positions_from_messages(messages: Sequence[pb.LinkEpoch]) -> tuple[EpochPosition, ...]:
    return tuple(EpochPosition(message.id, message.index) for message in messages[-EPOCHS_MAX - 1 :])


def replica_to_message(replica: ReplicaInfo) -> pb.LinkCopy:
    return pb.LinkCopy(history=positions_to_messages(replica.history), incomplete=replica.incomplete)


def replica_from_message(message: pb.LinkCopy, datacenter: str) -> ReplicaInfo:
    return ReplicaInfo(positions_from_messages(message.history), message.incomplete, datacenter)
