"""Lets the small messages of one stream bypass the HTTP/2 library, in standard DATA frames. The peer needs no support.

While a bypass runs, the library is *suspended*: it has nothing to send, and is given no input. `DataFrameCodec` (see
`native/_compiled.pyi`) encodes and decodes the stream's messages, within the flow-control windows that the library had.
It also takes the WINDOW_UPDATE and PING frames with which gRPC clients react to each response.

The invariant is that **the library is never used while its windows are out of date**. `SuspendedLibrary` takes its
place, and ends the bypass at the first use. `replay` then passes as many bytes through the library as the codec has
sent and received. Its windows are correct again, and it grants the peer new credit as usual.

The library therefore handles everything unusual: other streams, padding, compression, partial frames and messages,
exhausted windows, resets, and all errors. For example:

    connection.start_bypass(stream)                 # the send window is 65,535
    connection.codec.encode(stream, [message], 63)  # 100 bytes; the library still believes 65,535
    connection.send(other_stream, message)          # first replays 100 bytes, whose frames are discarded"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple, cast

from rocinante.limits import KIB
from rocinante.net.http2 import Http2Connection, Http2EventListener

FRAME_BYTES_MAX: Final = 16 * KIB
"""The frame size that every HTTP/2 endpoint accepts."""
BYPASS_BYTES_MAX: Final = 256 * KIB
"""Maximum bytes in each direction after which a bypass ends. This bounds the duration of a replay."""
BACKOFF_SENDS: Final = 8
"""Number of a server's sends that use the library after a bypass has ended without a request. On a connection that is
busy with other calls, a bypass for each send would cost a fifth more than the library."""
WINDOW_BYTES_MAX: Final = 2**31 - 1
_DATA_FRAME_TYPE: Final = 0
_WINDOW_UPDATE_FRAME_TYPE: Final = 8
_FILLER: Final = b"\xff"
"""Not a valid start of a message. If an interrupted replay let it reach the peer, the call would fail."""


class BypassUsage(NamedTuple):
    """The result of `DataFrameCodec.stop`."""

    received_bytes: int
    sent_bytes: int
    connection_increment: int
    stream_increment: int


class SuspendedLibrary:
    """Replaces an `Http2Connection` that has nothing to send. Any use, except to query that fact, calls `resume`,
    which returns the library."""

    __slots__ = ("_resume",)
    wants_write = False
    is_finished = False
    unsent_bytes = 0

    def __init__(self, resume: Callable[[], Http2Connection]) -> None:
        self._resume = resume

    def stream_unsent_bytes(self, _stream: int) -> int:
        return 0

    def __getattr__(self, name: str) -> Any:
        return getattr(self._resume(), name)


class _ReplayListener:
    """Consumes replayed DATA frames. A replay causes no other event."""

    def __init__(self, library: Http2Connection) -> None:
        self._library = library

    def on_data(self, stream: int, parts: Sequence[bytes], _ended: bool) -> None:
        self._library.release_window(stream, sum(map(len, parts)))


def replay(library: Http2Connection, stream: int, usage: BypassUsage) -> None:
    """Updates the windows of a suspended library. It may then have WINDOW_UPDATE frames to send."""
    if usage.sent_bytes:  # first, because the increments alone could exceed the maximum window
        library.send_data(stream, _FILLER * usage.sent_bytes)
        while library.data_to_send():
            pass
    frames = [
        _encode_frame(_WINDOW_UPDATE_FRAME_TYPE, target, increment.to_bytes(4))
        for target, increment in ((0, usage.connection_increment), (stream, usage.stream_increment))
        if increment
    ]
    frames += [
        _encode_frame(_DATA_FRAME_TYPE, stream, _FILLER * min(remaining_bytes, FRAME_BYTES_MAX))
        for remaining_bytes in range(usage.received_bytes, 0, -FRAME_BYTES_MAX)
    ]
    if frames:
        library.receive_with(cast(Http2EventListener, _ReplayListener(library)), b"".join(frames))


def _encode_frame(frame_type: int, stream: int, payload: bytes) -> bytes:
    return (len(payload) << 16 | frame_type << 8).to_bytes(5) + stream.to_bytes(4) + payload
