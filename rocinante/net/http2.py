"""One HTTP/2 connection without I/O, and the choice of the library that does it.

ngh2 (`http2_ngh2.py`) is quick, and an alpha version for two platforms. Where it is missing, and with
`ROCINANTE_HTTP2=h2`, connections use h2 (`http2_h2.py`), which is all Python. A `Listener` gets everything that
arrives, stream by stream. Everything that is sent waits until `Http2.take`.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from importlib import import_module
from typing import Any, Final, Protocol

from rocinante.net import bounds
from rocinante.net.codes import Reset
from rocinante.net.direct_frames import Broken
from rocinante.net.metadata import Headers

__all__ = ["PLAIN", "QUICK", "Broken", "Http2", "Listener", "StreamGone", "connect"]

QUICK: Final = "ngh2"
PLAIN: Final = "h2"
ENABLE_PUSH: Final = 2
STREAMS_MAX: Final = 3
WINDOW_BYTES: Final = 4
HEADER_LIST_BYTES: Final = 6
"""Numbers of settings (RFC 9113, section 6.5.2)."""

try:
    from ngh2 import NGH2Error as StreamGone
except ImportError:

    class StreamGone(Exception):  # type: ignore[no-redef]
        """The stream has ended, or its connection has; nothing was sent."""

    library = PLAIN
else:
    library = PLAIN if os.environ.get("ROCINANTE_HTTP2") == PLAIN else QUICK
"""The library that new connections of this process use."""


class Listener(Protocol):
    """`Http2` calls these methods for everything that comes in. None of them may raise."""

    def on_headers(self, stream: int, headers: Headers, ended: bool) -> None:
        """The headers at the beginning of a request or an answer. `ended`: nothing else comes in this stream."""

    def on_data(self, stream: int, parts: Sequence[bytes], ended: bool) -> None:
        """Data, in at least one part. It must be acknowledged with `release`, even if the stream is not known any
        more."""

    def on_trailers(self, stream: int, headers: Headers) -> None:
        """The headers at the end of a stream. Nothing else comes in it."""

    def on_closed(self, stream: int, code: int, text: str) -> None:
        """The stream has ended in both directions. This is always its last event. `text`: why this end could not
        send."""

    def on_settings(self) -> None: ...

    def on_ping(self) -> None:
        """A ping, which is answered already."""

    def on_pong(self) -> None:
        """The answer to a `ping`."""

    def on_goaway(self, code: int, text: str) -> None:
        """The other end takes no more streams. Streams that it did not look at are closed with REFUSED_STREAM."""


class Http2(Protocol):
    """A connection. One thread uses it at a time."""

    _listener: Listener | None
    is_over: bool = False
    """Nothing more is received or sent: `take` has just returned the last data."""

    def receive(self, data: bytes | memoryview) -> None:
        """Take data that came from the other end. Raises Broken; `take` then returns the last data for the other
        end."""

    def take(self) -> bytes:
        """A part of the data that may be sent now, which is as much as the other end's windows allow; empty: that was
        all."""

    @property
    def wants_write(self) -> bool:
        """Whether `take` would return anything."""

    def let_go(self) -> None:
        """Tell the listener nothing more, because the transport is gone. Otherwise the two would keep each other in
        memory until Python's garbage collector finds them, which may be never (`gc.freeze`)."""
        self._listener = None

    def release(self, stream: int, size: int) -> None:
        """Let the sender send as many more bytes, after this many bytes of `on_data` were used."""

    def unsent(self, stream: int) -> int:
        """Bytes of the stream's messages that wait for the other end's windows."""

    @property
    def unsent_bytes(self) -> int:
        """Bytes of all streams' messages that wait for the other end's windows."""

    def request(self, headers: Headers) -> int:
        """Begin a request, and return its stream. Raises StreamGone if this connection takes none."""

    def answer(self, stream: int, headers: Headers, *, ended: bool = False) -> None:
        """Send the headers of an answer. Raises StreamGone, as the next methods do."""

    def whole_answer(self, stream: int, headers: Headers, parts: Sequence[bytes], trailers: Headers) -> None:
        """Send an answer with its end. No `headers`: they were sent before."""
        if headers:
            self.answer(stream, headers)
        self.data(stream, *parts)
        self.trailers(stream, trailers)

    def data(self, stream: int, *parts: bytes, ended: bool = False) -> None:
        """Send these bytes, one part after the other."""

    def trailers(self, stream: int, headers: Headers) -> None:
        """Send the headers at the end of the stream."""

    def reset(self, stream: int, code: Reset) -> None:
        """End a stream at once, and drop its unsent data. No effect if it has ended."""

    def ping(self) -> None:
        """Send a ping. `Listener.on_pong` reports its answer."""

    def announce_end(self) -> None:
        """Ask a client to begin no more streams. Those that are on their way are still taken."""

    def refuse_more(self) -> None:
        """Ignore streams that have not come until now."""
        self.leave(Reset.NO_ERROR, "")

    def leave(self, code: Reset, text: str) -> None:
        """Tell the other end why the connection ends now. The caller then closes it."""


def connect(
    listener: Listener, *, is_client: bool, streams_max: int, more_settings: Mapping[int, int] | None = None
) -> Http2:
    """Make a connection with this process's library. `more_settings`: settings of extensions, by their numbers."""
    settings = {
        **(more_settings or {}),
        HEADER_LIST_BYTES: bounds.METADATA_BYTES_MAX,
        WINDOW_BYTES: bounds.STREAM_WINDOW_BYTES,
        **({ENABLE_PUSH: 0} if is_client else {STREAMS_MAX: streams_max}),
    }
    kind: Any = import_module(f"rocinante.net.http2_{library}").Connection
    made: Http2 = kind(listener, settings, is_client=is_client)
    return made


import_module(f"rocinante.net.http2_{library}")  # now, since a fork would leave it locked in the midst of a first call
