"""Handles a new connection until its first bytes tell the protocol: gRPC over HTTP/2, or HTTP/1, as etcd's tools and
Prometheus speak it. Until then nothing is sent, and only these bytes are kept. gRPC's clients begin at once.

A gRPC client sends requests to a server only after it has got the server's SETTINGS. Before that it uses its other
servers. So a node that starts leaves etcd's clients without an answer until it can serve them (`Door`). Programs of
Rocinante get an answer at any time: other nodes are needed for the start, and the Python client, which also carries the
commands of operators, understands why a node is not ready. Their first SETTINGS show what they are (`is_of_rocinante`).
"""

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
"""A request of HTTP/1 begins with a method, and HTTP/2 with `PRI * HTTP/2.0`."""
_PART_OF_METHOD: Final = re.compile(rb"[A-Z]{0,20}\Z")
_OLDER: Final = {
    ENABLE_PUSH: 0,
    WINDOW_BYTES: bounds.STREAM_WINDOW_BYTES,
    HEADER_LIST_BYTES: bounds.METADATA_BYTES_MAX,
}
"""All settings of nodes of version 0.2.0, and of Python clients until version 0.3.0."""


class Door(Enum):
    """The treatment of new gRPC connections from programs other than Rocinante's."""

    OPEN = "serves them"
    WAITS = "leaves them without an answer until it serves them or refuses them"
    SHUT = "closes them at once"


def is_of_rocinante(settings: Mapping[int, int]) -> bool:
    """Whether the client is a node or a Python client of Rocinante. With gRPC's own library, which sends no settings of
    its users, they show themselves by the size of their headers."""
    by_library = settings.get(HEADER_LIST_BYTES) == bounds.LIBRARY_HEADERS_BYTES
    return direct_frames.SETTING in settings or by_library or settings == _OLDER


class Opening(Receiver):
    """A connection whose protocol is not known yet. It calls the server's `opened` once; then another protocol takes
    over."""

    def __init__(self, server: Server, refusal: str = "") -> None:
        """`refusal`: why every request on this connection is refused; "": they are served."""
        super().__init__(server.loop)
        self.refusal = refusal
        self.began_s = server.loop.time()
        self.begun = b""
        """The first bytes of the connection."""
        self.is_crowded = self.is_last = False
        """The connection has a reserved descriptor, or one of the last (`listen.py`)."""
        self.has_direct_frames = self.is_of_rocinante = False
        self.waits = False
        """It is a gRPC client that waits until the server serves it."""
        self.transport: asyncio.Transport
        self.protocol: asyncio.BaseProtocol = self
        """The protocol that has the transport now."""
        self._server = server

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)  # uvloop's are none by their class
        server = self._server
        if not server.is_full:
            number = transport.get_extra_info("socket").fileno()
            self.is_crowded, self.is_last = DESCRIPTORS.is_crowded(number), DESCRIPTORS.is_last(number)
            server.openings.add(self)
            return
        server.complain(transport.get_extra_info("peername"), f"there are {bounds.CONNECTIONS_MAX} already")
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
        """Handles a gRPC client as the server's door says. A client that is closed before it got a frame uses another
        node, and tries this one again after a pause."""
        door = Door.OPEN if self.is_of_rocinante else self._server.door
        is_of_operator = self.is_of_rocinante and not self.is_last  # or of another program with Rocinante's client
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
