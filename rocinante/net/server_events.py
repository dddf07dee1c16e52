"""The events that only the server side of a gRPC connection emits. The others are in `connection.py`."""

from dataclasses import dataclass

from rocinante.net.metadata import Metadata


@dataclass(slots=True)
class CallStarted:
    """Server event: a client started a call.

    `path` is `/package.Service/Method`. `timeout_s` is the client's timeout, or None if it set none."""

    stream: int
    path: str
    metadata: Metadata
    timeout_s: float | None


@dataclass(slots=True)
class ClientHalfClosed:
    """Server event: the client half-closed the stream separately from its last message."""

    stream: int


@dataclass(slots=True)
class CallCanceled:
    """Server event: the client canceled the call. Emitted only after `CallStarted` and before the server sends a
    status."""

    stream: int
