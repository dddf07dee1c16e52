"""The gRPC transport between the nodes of a cluster, with append, heartbeat and snapshot channels."""

from rocinante.server.peers.codec import MalformedMessage, decode_message, encode_message
from rocinante.server.peers.transport import Transport

__all__ = [
    "MalformedMessage",
    "Transport",
    "decode_message",
    "encode_message",
]
