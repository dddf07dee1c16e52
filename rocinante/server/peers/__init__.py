"""The gRPC transport between the nodes of a cluster, with append, heartbeat and snapshot channels."""

from rocinante.server.peers.codec import MalformedPeerMessage, decode_message, encode_message
from rocinante.server.peers.transport import PeerTransport

__all__ = [
    "MalformedPeerMessage",
    "PeerTransport",
    "decode_message",
    "encode_message",
]
