"""The settings that select a node's gRPC transport, and ways to observe which one is really in use."""

import socket
from pathlib import Path
from typing import Final, NamedTuple

from tests.support.cluster import CALL_TIMEOUT_S, NodeProcess


class Transport(NamedTuple):
    environment: dict[str, str]
    options: dict[str, object]
    """Keys in the `cluster` section of the configuration file."""


TRANSPORTS: Final = {
    "ngh2": Transport({"ROCINANTE_HTTP2": "ngh2"}, {}),
    "h2": Transport({"ROCINANTE_HTTP2": "h2"}, {}),
    "grpcio": Transport({"ROCINANTE_HTTP2": "h2"}, {"grpc": {"transport": "grpcio"}}),
}
"""grpcio only serves. Its nodes connect to each other with h2, so that neither fallback depends on ngh2."""


def has_loaded_ngh2(pid: int) -> bool:
    return b"/ngh2/" in Path(f"/proc/{pid}/maps").read_bytes()


def is_served_by_grpcio(node: NodeProcess) -> bool:
    """Returns whether the node's gRPC port lacks HTTP/1, which only the built-in transport serves."""
    with socket.create_connection((node.address, node.grpc), CALL_TIMEOUT_S) as connection:
        try:
            connection.sendall(b"GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n")
            return not connection.recv(100).startswith(b"HTTP/1")
        except ConnectionError:
            return True
