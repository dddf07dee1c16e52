"""Begins an evacuation, a return or a drill, and waits for its result."""

import secrets
import time
from collections.abc import Callable
from typing import Final

from rocinante.client.connection import Connection
from rocinante.client.methods import ClientMethod
from rocinante.errors import OutcomeUnknown, Unavailable
from rocinante.formats.dataclass_convert import message_to_dataclass
from rocinante.formats.evacuation import MovePhase, TrafficMove
from rocinante.formats.failover import FailoverStatus
from rocinante.pb.v1 import backend_pb2 as pb

_MOVE: Final = ClientMethod("/rocinante.v1.Backend/MoveTraffic", pb.MoveTrafficRequest, pb.TrafficMove)
_POLL_INTERVAL_S: Final = 0.25
_SILENCE_S: Final = 30.0
"""Time without news of a move after which the client gives up."""


def move_traffic(
    connection: Connection, request: pb.MoveTrafficRequest, read_status: Callable[[], FailoverStatus]
) -> TrafficMove:
    request.id = secrets.token_hex(8)
    move = message_to_dataclass(TrafficMove, connection.write(_MOVE, request, None))
    heard_s = time.monotonic()
    while move.phase is not MovePhase.FINISHED:
        connection.caller.sleep(_POLL_INTERVAL_S)
        try:
            latest = next((item for item in read_status().moves if item.id == move.id), move)
        except Unavailable, OutcomeUnknown:
            latest = move
        if latest != move:
            move, heard_s = latest, time.monotonic()
        elif time.monotonic() - heard_s > _SILENCE_S:
            raise OutcomeUnknown(
                f"the cluster no longer reports on the move of {move.place}. The balancers have ended it unless it was "
                "verified: check `rocinante failover status` when the cluster has recovered"
            )
    return move
