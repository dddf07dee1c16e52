"""Holds the result of a move against what the clients saw. It applies if no fault has begun or ended during it."""

import re
from typing import TYPE_CHECKING

from rocinante.formats.evacuation import MoveAction, MoveOutcome
from tests.sim.conntrack.kernel.packet import TCP
from tests.sim.scheduler import SimulationFailure

from .invariants import HANG_S
from .traffic import FlowState

if TYPE_CHECKING:
    from .moves import Move
    from .world import World


def check_verdict(world: World, move: Move) -> None:
    if move.legs_at and (problem := _find_problem(world, move)):
        raise SimulationFailure(f"verdict: {move} {problem}: {move.result.message!r}")


def _find_problem(world: World, move: Move) -> str:
    result, start_at = move.result, move.legs_at[0]
    world.scheduler.count("verdicts checked")
    connections = [flow for flow in world.traffic.flows if flow.protocol == TCP]
    # The connections that an earlier fault has harmed can hang for this long.
    is_healthy = not world.faults and not 0 < world.changed_at > move.started_at - HANG_S
    if is_healthy and (result.has_interrupted or result.outcome is MoveOutcome.UNDONE):
        return "has found a fault in a healthy network"
    if is_healthy and result.action is MoveAction.DRILL and move.stored:
        return "has not ended where it began"
    for line, leg_at in zip(result.message.splitlines(), (start_at, move.legs_at[-1]), strict=False):
        claim = re.search(r"(\d+) of \d+ connections continue", line)
        if claim and int(claim[1]) > (
            responses := sum(flow.started_at < leg_at < flow.answered_at for flow in connections)
        ):
            return f"claims more than the {responses} older connections that got a response"
    interrupted = [flow for flow in connections if flow.hung_at > start_at or flow.rejected_at < move.ended_at]
    interrupted += [flow for flow in connections if flow.state is FlowState.RESET and flow.ended_at > start_at]
    if result.broken_connections > len(set(interrupted)):
        return f"counts more than the {len(set(interrupted))} connections that were reset or have hung"
    reset = [flow for flow in move.steady if start_at < flow.rejected_at < move.ended_at]
    world.scheduler.count("moves that reset connections", bool(reset))
    if reset and result.outcome is MoveOutcome.MOVED and len(move.legs_at) == 1:
        return f"is verified, although it has reset {reset}"
    return ""
