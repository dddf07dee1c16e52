"""Rejects a move that cannot begin."""

from rocinante.backends.evacuation.fleet import Fleet
from rocinante.errors import FailedPrecondition, NotFound, Reason
from rocinante.formats.evacuation import MoveAction, MovePhase, TrafficMove


def check_request(move: TrafficMove, fleet: Fleet) -> None:
    """Raises NotFound for an unknown place, and FailedPrecondition if the state of the place forbids the move."""
    if not fleet.services:
        raise NotFound(f"no gateway or director with services is in {move.place!r}: check `rocinante failover status`")
    for recent in fleet.list_moves():
        if recent.phase is not MovePhase.FINISHED:
            message = f"a move of {recent.place} is running ({recent.action}): wait until it has finished"
            raise FailedPrecondition(message, reason=Reason.MOVE_IN_PROGRESS)
    if (stored := fleet.evacuation) and move.owner and stored.owner != move.owner:
        holder = f"the owner {stored.owner}" if stored.owner else "no owner"
        raise FailedPrecondition(
            f"{stored.place} is evacuated with {holder}{stored.message and f' ({stored.message})'}, so {move.owner} "
            "may not change that: wait until it has returned, or override the state with a request that has no owner",
            reason=Reason.EVACUATION_HAS_OTHER_OWNER,
        )
    other = fleet.other_evacuation
    if move.action is MoveAction.DRILL and (evacuated := stored or other):
        raise FailedPrecondition(f"{evacuated.place} is evacuated: return it before a drill")
    if move.action is MoveAction.RETURN and other and not stored:
        raise FailedPrecondition(f"{move.place} is evacuated as {other.place}: return {other.place} instead")
