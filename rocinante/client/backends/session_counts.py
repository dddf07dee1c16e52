"""Reads the number of each backend's sessions, for a balancer that spreads new ones by them."""

from typing import Final

from rocinante.client.connection import Connection
from rocinante.client.methods import ClientMethod
from rocinante.flows import Backend
from rocinante.formats.backends import SessionCounts
from rocinante.pb.v1 import backend_pb2 as pb

_COUNT_SESSIONS: Final = ClientMethod(
    "/rocinante.v1.Backend/CountSessions", pb.CountSessionsRequest, pb.CountSessionsResponse
)


def fetch_session_counts(connection: Connection, service: str, timeout_s: float) -> SessionCounts:
    """Queries one node, which is not the leader if possible. Raises RocinanteError."""
    endpoint = connection.router.pick_follower() or connection.router.seeds[0]
    response = connection.query_node(_COUNT_SESSIONS, pb.CountSessionsRequest(service=service), endpoint, timeout_s)
    counts = {Backend(item.address, item.port): item.sessions for item in response.backends}
    return SessionCounts(counts if response.is_known else None, response.refresh_after_ms / 1000)
