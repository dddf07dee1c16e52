"""Detects from its first bytes whether a new connection uses gRPC over HTTP/2, or HTTP/1 (etcd tools, Prometheus).

Until the protocol is known, nothing is sent and only those bytes are buffered. gRPC clients send their preface
immediately.

A gRPC client sends requests to a server only after receiving its SETTINGS frame, and uses its other endpoints until
then. A starting node therefore does not respond to etcd clients until it can serve them (`AcceptPolicy`). Rocinante's
own clients always get a response: startup depends on the other nodes, and the Python client, which also runs operator
commands, understands why a node is not ready. They are identified by their first SETTINGS frame
(`is_native_client`)."""

import asyncio
import re
from collections.abc import Mapping
from enum import Enum
from typing import TYPE_CHECKING, Final, cast

from rocinante.net import constants, http2_frames
from rocinante.net.http2 import SETTINGS_MAX_HEADER_LIST_SIZE
from rocinante.net.listen import DESCRIPTOR_BUDGET
from rocinante.net.transport import SharedBufferProtocol

if TYPE_CHECKING:
    from rocinante.net.server import AsyncGrpcServer

_HTTP1_METHOD: Final = re.compile(rb"(?!PRI )[A-Z]{1,20} ")
"""Matches the method at the start of an HTTP/1 request. HTTP/2 starts with `PRI * HTTP/2.0` instead."""
_PARTIAL_HTTP1_METHOD: Final = re.compile(rb"[A-Z]{0,20}\Z")


class AcceptPolicy(Enum):
    """Whether the server accepts, defers or closes new gRPC connections from third-party clients."""

    ACCEPT = "accept connections"
    DEFER = "defer connections until the policy changes"
    REJECT = "close connections immediately"


def is_rocinante_client(settings: Mapping[int, int]) -> bool:
    """Returns whether HTTP/2 settings identify a Rocinante node or Rocinante's Python client.

    grpcio cannot send custom settings, so clients that use it are identified by their maximum header list size."""
    is_native_grpcio = settings.get(SETTINGS_MAX_HEADER_LIST_SIZE) == constants.GRPCIO_HEADER_LIST_BYTES
    return http2_frames.NODE_SETTING_ID in settings or is_native_grpcio


class ProtocolDetector(SharedBufferProtocol):
    """Handles a new connection until its protocol is known.

    It then calls the server's `on_protocol_detected` once, and another asyncio protocol takes over the transport."""

    def __init__(self, server: AsyncGrpcServer, rejection_reason: str = "") -> None:
        """Creates the detector. If `rejection_reason` is not empty, every request on the connection is rejected with
        it."""
        super().__init__(server.loop)
        self.rejection_reason = rejection_reason
        self.accepted_at_s = server.loop.time()
        self.initial_data = b""
        """The bytes received so far."""
        self.has_reserved_fd = self.has_node_reserved_fd = False
        """Whether the file descriptor is in the reserved range, and in the part for nodes and HTTP only
        (`listen.py`)."""
        self.is_node = self.is_native_client = False
        self.is_deferred = False
        """Whether this is a gRPC client that is waiting for the accept policy to change."""
        self.transport: asyncio.Transport
        self._server = server

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)  # uvloop transports do not subclass it
        server = self._server
        if not server.is_at_connection_limit:
            fd = transport.get_extra_info("socket").fileno()
            self.has_reserved_fd = DESCRIPTOR_BUDGET.is_reserved(fd)
            self.has_node_reserved_fd = DESCRIPTOR_BUDGET.is_reserved_for_peers(fd)
            server.detectors.add(self)
            return
        server.log_connection_error(
            transport.get_extra_info("peername"), f"the limit of {constants.CONNECTIONS_MAX} connections was reached"
        )
        self.transport.abort()

    def handle_data(self, data: bytes | memoryview) -> None:
        self.initial_data += data
        if _HTTP1_METHOD.match(self.initial_data):
            self.hand_off(is_http1=True)
        elif _PARTIAL_HTTP1_METHOD.match(self.initial_data):
            return
        elif (settings := http2_frames.parse_client_settings(self.initial_data)) is not None:
            self.is_node = bool(settings.get(http2_frames.NODE_SETTING_ID))
            self.is_native_client = is_rocinante_client(settings)
            self.apply_accept_policy()

    def apply_accept_policy(self) -> None:
        """Accepts, defers or closes a gRPC connection according to the server's accept policy.

        A client that is disconnected before it receives a frame fails over to another node and retries this one after a
        backoff."""
        policy = AcceptPolicy.ACCEPT if self.is_native_client else self._server.accept_policy
        # Or any application that uses Rocinante's client.
        is_operator_allowed = self.is_native_client and not self.has_node_reserved_fd
        if self.has_reserved_fd and not (self.is_node or is_operator_allowed):
            DESCRIPTOR_BUDGET.record_rejection()
            self.transport.abort()
        elif policy is AcceptPolicy.ACCEPT:
            self.hand_off(is_http1=False)
        elif policy is AcceptPolicy.REJECT or len(self.initial_data) > constants.DEFERRED_CLIENT_BYTES_MAX:
            self.transport.abort()
        else:
            self.is_deferred = True

    def hand_off(self, *, is_http1: bool) -> None:
        self._server.detectors.discard(self)
        self._server.on_protocol_detected(self, is_http1=is_http1)

    def connection_lost(self, error: Exception | None) -> None:  # noqa: ARG002  (asyncio's interface)
        self._server.detectors.discard(self)
