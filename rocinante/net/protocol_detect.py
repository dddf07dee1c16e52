"""Detects from its first bytes whether a new connection uses gRPC over HTTP/2, or HTTP/1 (etcd tools, Prometheus).

Until the protocol is known, nothing is sent and only those bytes are buffered. gRPC clients send their preface
immediately.

A gRPC client sends requests to a server only after receiving its SETTINGS frame, and uses its other endpoints until
then. A starting node therefore does not respond to etcd clients until it can serve them (`AcceptPolicy`). Rocinante's
own clients always get a response: startup depends on the other nodes, and the Python client, which also runs operator
commands, understands why a node is not ready. They are identified by their first SETTINGS frame
(`is_native_client`)."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Mapping
from enum import Enum
from typing import TYPE_CHECKING, Final, cast

from rocinante.net import bounds, direct_frames
from rocinante.net.http2 import ENABLE_PUSH, HEADER_LIST_BYTES, WINDOW_BYTES
from rocinante.net.listen import DESCRIPTORS
from rocinante.net.transport import Receiver

if TYPE_CHECKING:
    from rocinante.net.server import Server

_METHOD: Final = re.compile(rb"(?!PRI )[A-Z]{1,20} ")
"""Matches the method at the start of an HTTP/1 request. HTTP/2 starts with `PRI * HTTP/2.0` instead."""
_PART_OF_METHOD: Final = re.compile(rb"[A-Z]{0,20}\Z")
_OLDER: Final = {
    ENABLE_PUSH: 0,
    WINDOW_BYTES: bounds.STREAM_WINDOW_BYTES,
    HEADER_LIST_BYTES: bounds.METADATA_BYTES_MAX,
}
"""The exact settings sent by nodes of version 0.2.0, and by Python clients up to version 0.3.0."""


class Door(Enum):
    """How the server treats new gRPC connections from third-party clients."""

    OPEN = "accept connections"
    WAITS = "defer connections until the policy changes"
    SHUT = "close connections immediately"


def is_of_rocinante(settings: Mapping[int, int]) -> bool:
    """Returns whether HTTP/2 settings identify a Rocinante node or Rocinante's Python client.

    grpcio cannot send custom settings, so clients that use it are identified by their maximum header list size."""
    by_library = settings.get(HEADER_LIST_BYTES) == bounds.LIBRARY_HEADERS_BYTES
    return direct_frames.SETTING in settings or by_library or settings == _OLDER


class Opening(Receiver):
    """Handles a new connection until its protocol is known.

    It then calls the server's `on_protocol_detected` once, and another asyncio protocol takes over the transport."""

    def __init__(self, server: Server, refusal: str = "") -> None:
        """Creates the detector. If `rejection_reason` is not empty, every request on the connection is rejected with
        it."""
        super().__init__(server.loop)
        self.refusal = refusal
        self.began_s = server.loop.time()
        self.begun = b""
        """The bytes received so far."""
        self.is_crowded = self.is_last = False
        """Whether the file descriptor is in the reserved range, and in the part for nodes and HTTP only
        (`listen.py`)."""
        self.has_direct_frames = self.is_of_rocinante = False
        self.waits = False
        """Whether this is a gRPC client that is waiting for the accept policy to change."""
        self.transport: asyncio.Transport
        self.protocol: asyncio.BaseProtocol = self
        """The asyncio protocol that currently owns the transport."""
        self._server = server

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)  # uvloop transports do not subclass it
        server = self._server
        if not server.is_full:
            number = transport.get_extra_info("socket").fileno()
            self.is_crowded, self.is_last = DESCRIPTORS.is_crowded(number), DESCRIPTORS.is_last(number)
            server.openings.add(self)
            return
        server.complain(transport.get_extra_info("peername"), f"the limit of {bounds.CONNECTIONS_MAX} connections was reached")
        self.transport.abort()

    def received(self, data: bytes | memoryview) -> None:
        self.begun += data
        if _METHOD.match(self.begun):
            self.pass_on(is_http1=True)
        elif _PART_OF_METHOD.match(self.begun):
            return
        elif (settings := direct_frames.settings_of(self.begun)) is not None:
            self.has_direct_frames, self.is_of_rocinante = (
                bool(settings.get(direct_frames.SETTING)),
                is_of_rocinante(settings),
            )
            self.look_at_door()

    def look_at_door(self) -> None:
        """Accepts, defers or closes a gRPC connection according to the server's accept policy.

        A client that is disconnected before it receives a frame fails over to another node and retries this one after a
        backoff."""
        door = Door.OPEN if self.is_of_rocinante else self._server.door
        is_of_operator = self.is_of_rocinante and not self.is_last  # or any application that uses Rocinante's client
        if self.is_crowded and not (self.has_direct_frames or is_of_operator):
            DESCRIPTORS.refuse()
            self.transport.abort()
        elif door is Door.OPEN:
            self.pass_on(is_http1=False)
        elif door is Door.SHUT or len(self.begun) > bounds.WAITING_BYTES_MAX:
            self.transport.abort()
        else:
            self.waits = True

    def pass_on(self, *, is_http1: bool) -> None:
        self._server.openings.discard(self)
        self._server.opened(self, is_http1=is_http1)

    def connection_lost(self, error: Exception | None) -> None:  # noqa: ARG002  (asyncio's interface)
        self._server.openings.discard(self)
