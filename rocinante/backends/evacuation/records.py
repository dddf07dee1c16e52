"""Encodes the records of moves. Each service of the place gets a copy, because balancers follow only their services.

They have the kind of a backend's intent, so they are mirrored, linked, backed up and protected like a drain. They have
no backend address, so `decode_intent` ignores them."""

from dataclasses import replace
from enum import StrEnum
from typing import Any, Final, NamedTuple

from google.protobuf.message import DecodeError

from rocinante.backends.records import ENABLE_MARKER_LIFETIME_MS
from rocinante.flows import FlowRecord
from rocinante.flows.session import StatusKind, status_flow
from rocinante.flows.timeouts import NO_DEADLINE
from rocinante.formats.dataclass_convert import dataclass_to_message, message_to_dataclass
from rocinante.formats.evacuation import MoveAction, MoveOutcome, MovePhase, TrafficMove
from rocinante.pb.v1 import backend_pb2 as pb

LEASE_S: Final = 5.0
"""Time for which a balancer follows a move that its node has not renewed."""
TEXT_BYTES_MAX: Final = 680
"""Size of a message or a reason, with which the longest names still fit into a record."""
_ABANDONED_MS: Final = 15_000
_PROGRESS_LIFETIME_MS: Final = 600_000
_VERIFICATION_LIFETIME_MS: Final = 400 * 86_400_000


class RecordRole(StrEnum):
    PROGRESS = "progress"
    """One for each recent move."""
    STATE = "state"
    """The last successful evacuation or return of a place. Its message is the operator's reason."""
    VERIFICATION = "verification"
    """The last move of a place that its traffic has confirmed, refuted or put in doubt."""


class MoveRecord(NamedTuple):
    role: RecordRole
    move: TrafficMove
    sampling: int = 1
    """The balancers measure one of this many connections of the service."""
    held_phase: str = ""
    """The balancers to which this phase leads drop the service's SYNs until they have carried an older connection."""

    @property
    def is_progress(self) -> bool:
        return self.role is RecordRole.PROGRESS

    @property
    def name(self) -> str:
        """Identifies the record among those of its role."""
        return self.move.id if self.is_progress else self.move.place.lower()

    @property
    def is_evacuation(self) -> bool:
        return self.role is RecordRole.STATE and self.move.action is not MoveAction.RETURN


def names_host(place: str, host: str, datacenter: str) -> bool:
    return place.lower() in (host.lower(), datacenter.lower())


def encode_move_record(service: str, record: MoveRecord) -> FlowRecord:
    move = record.move
    lifetime_ms = {
        RecordRole.PROGRESS: _PROGRESS_LIFETIME_MS,
        RecordRole.STATE: ENABLE_MARKER_LIFETIME_MS,
        RecordRole.VERIFICATION: _VERIFICATION_LIFETIME_MS,
    }[record.role]
    message = move.message.encode()
    move = replace(
        move, message=message[:TEXT_BYTES_MAX].decode(errors="ignore") + "..." * (len(message) > TEXT_BYTES_MAX)
    )
    fields: dict[str, Any] = record._asdict() | {"move": dataclass_to_message(pb.TrafficMove, move)}
    stored = pb.MoveRecord(**fields)
    return FlowRecord(
        status_flow(service, StatusKind.INTENT, f"{record.role}/{record.name}"),
        deadline_ms=NO_DEADLINE if record.is_evacuation else move.updated_ms + lifetime_ms,
        application_data=pb.BackendIntent(move_record=stored).SerializeToString(),
    )


def decode_move_record(data: bytes) -> MoveRecord | None:
    """Returns None for a backend's intent, malformed data, or a record of a later release."""
    try:
        stored = pb.BackendIntent.FromString(data).move_record
        move = message_to_dataclass(TrafficMove, stored.move)
        return MoveRecord(RecordRole(stored.role), move, stored.sampling or 1, stored.held_phase)
    except DecodeError, ValueError:
        return None


def describe_progress(move: TrafficMove, now_ms: int) -> TrafficMove:
    """Returns the move, or its end if the node no longer renews it."""
    if move.phase is MovePhase.FINISHED or now_ms - move.updated_ms < _ABANDONED_MS:
        return move
    message = (
        "not verified: the node that ran the move has stopped or was cut off. The balancers have ended any move that "
        "was not verified by then. `rocinante failover status` shows their states"
    )
    return replace(move, phase=MovePhase.FINISHED, outcome=MoveOutcome.NOT_VERIFIED, message=message)
