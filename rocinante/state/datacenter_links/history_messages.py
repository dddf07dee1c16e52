"""Converts replica descriptions and epoch positions (`tables/replication_history.py`) to and from protobuf messages."""

from collections.abc import Iterable, Sequence

from rocinante.pb.v1 import link_pb2 as pb
from rocinante.tables.replication_history import EPOCHS_MAX, EpochPosition, ReplicaInfo


def positions_to_messages(positions: Iterable[EpochPosition]) -> list[pb.LinkEpoch]:
    return [pb.LinkEpoch(id=epoch, index=last) for epoch, last in positions]


def positions_from_messages(messages: Sequence[pb.LinkEpoch]) -> tuple[EpochPosition, ...]:
    return tuple(EpochPosition(message.id, message.index) for message in messages[-EPOCHS_MAX - 1 :])


def replica_to_message(replica: ReplicaInfo) -> pb.LinkCopy:
    message = pb.LinkCopy(history=positions_to_messages(replica.history), incomplete=replica.incomplete)
    if replica.sync_position is not None:
        message.sync_position.id, message.sync_position.index = replica.sync_position
    return message


def sync_position_from_message(message: pb.LinkEpoch) -> EpochPosition | None:
    """Returns the position of an unfinished sync, or None if it is unset."""
    return EpochPosition(message.id, message.index) if message.id else None


def replica_from_message(message: pb.LinkCopy, datacenter: str) -> ReplicaInfo:
    sync_position = sync_position_from_message(message.sync_position) if message.history else None
    return ReplicaInfo(positions_from_messages(message.history), message.incomplete, datacenter, sync_position)
