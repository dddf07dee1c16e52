"""The evacuation, return or drill of a host or datacenter, as the API returns it."""

from dataclasses import dataclass
from enum import StrEnum
from typing import Annotated, NamedTuple


class MoveAction(StrEnum):
    EVACUATE = "evacuate"
    RETURN = "return"
    DRILL = "drill"
    """An evacuation, and then a return."""


class MovePhase(StrEnum):
    PREPARING = "preparing"
    """The balancers share their flows, and measure the traffic."""
    WITHDRAWING = "withdrawing"
    RETURNING = "returning"
    """In these two, the place deviates from its stored state for as long as the node renews the move."""
    SETTLING = "settling"
    """The balancers follow the stored state again, which has changed if the move was verified."""
    FINISHED = "finished"

    @classmethod
    def _missing_(cls, _value: object) -> MovePhase:
        return cls.SETTLING


class MoveOutcome(StrEnum):
    RUNNING = "running"
    MOVED = "moved"
    """The traffic has moved, and continues."""
    UNCHANGED = "unchanged"
    """The place already had the requested state."""
    NOT_VERIFIED = "not_verified"
    """The connections were too few, were silent or could not be seen, or the result is unknown."""
    UNDONE = "undone"
    REFUSED = "refused"

    @classmethod
    def _missing_(cls, _value: object) -> MoveOutcome:
        return cls.NOT_VERIFIED


@dataclass(frozen=True, slots=True)
class TrafficMove:
    """One evacuation, return or drill."""

    id: str
    action: MoveAction
    place: Annotated[str, "A host or a datacenter"]
    phase: MovePhase = MovePhase.PREPARING
    outcome: MoveOutcome = MoveOutcome.RUNNING
    has_succeeded: Annotated[bool, "Whether it has finished, and the place has the requested state"] = False
    has_interrupted: Annotated[bool, "Whether connections were reset or stalled on the new path"] = False
    message: Annotated[str, "The progress or the result, for display"] = ""
    owner: str = ""
    requested_by: Annotated[str, "The caller; empty without authentication"] = ""
    started_ms: Annotated[int, "The cluster time (Unix ms)"] = 0
    updated_ms: Annotated[int, "The cluster time of its last change (Unix ms)"] = 0
    broken_connections: Annotated[int, "The connections that it has reset, or that did not resume after its fault"] = 0


class MoveRequest(NamedTuple):
    move: TrafficMove
    reason: str = ""
    force: bool = False
