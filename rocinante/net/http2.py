"""The interface of a sans-I/O HTTP/2 connection, and the selection of the library that implements it.

ngh2 (`http2_ngh2.py`) is fast, but is an alpha release for only two platforms. If it is not installed, or is
disabled, the pure Python h2 library is used (`http2_h2.py`). A disabled ngh2 is never imported, so that an operator can
see in a process's memory map that it is not in use.

Incoming frames are reported to an `Http2EventListener`. Outgoing data is buffered until `Http2Connection.data_to_send`
is called."""

import os
from collections.abc import Mapping, Sequence
from importlib import import_module
from typing import Any, Final, Protocol

from rocinante.errors import ConfigError
from rocinante.net import constants
from rocinante.net.codes import Http2ErrorCode
from rocinante.net.metadata import Headers

__all__ = [
    "H2_LIBRARY",
    "NGH2_LIBRARY",
    "FatalConnectionError",
    "Http2Connection",
    "Http2EventListener",
    "StreamClosed",
    "create_connection",
    "get_library_versions",
]

NGH2_LIBRARY: Final = "ngh2"
H2_LIBRARY: Final = "h2"
SETTINGS_ENABLE_PUSH: Final = 2
SETTINGS_MAX_CONCURRENT_STREAMS: Final = 3
SETTINGS_INITIAL_WINDOW_SIZE: Final = 4
SETTINGS_MAX_HEADER_LIST_SIZE: Final = 6
"""HTTP/2 setting identifiers (RFC 9113, section 6.5.2)."""

LIBRARY_ENV_VAR: Final = "ROCINANTE_HTTP2"
DISABLE_NGH2_FILE: Final = "/etc/rocinante/disable-ngh2"
"""Disables ngh2 for a whole host. No environment variable reaches all units, applications and commands under sudo."""


def select_library(environment: Mapping[str, str], disable_file: str) -> str:
    """Returns the name of the library to use. Imports ngh2 only if it is not disabled. Raises ConfigError."""
    requested = environment.get(LIBRARY_ENV_VAR) or NGH2_LIBRARY
    if requested not in (H2_LIBRARY, NGH2_LIBRARY):
        raise ConfigError([f"{LIBRARY_ENV_VAR}: expected {H2_LIBRARY} or {NGH2_LIBRARY}, got {requested!r}"])
    if requested == H2_LIBRARY or os.access(disable_file, os.F_OK):
        return H2_LIBRARY
    try:
        import_module(NGH2_LIBRARY)
    except ImportError:
        return H2_LIBRARY
    return NGH2_LIBRARY


library = select_library(os.environ, DISABLE_NGH2_FILE)
"""The HTTP/2 library that this process uses for new connections."""

if library == NGH2_LIBRARY:
    from ngh2 import NGH2Error as StreamClosed
else:

    class StreamClosed(Exception):  # type: ignore[no-redef]
        """The stream or its connection is closed, so nothing was sent."""


class FatalConnectionError(Exception):
    """The peer violated the HTTP/2 protocol or exceeded a limit. The connection must be closed."""


class Http2EventListener(Protocol):
    """Callbacks for the incoming frames of an `Http2Connection`. They must not raise."""

    def on_headers(self, stream: int, headers: Headers, ended: bool) -> None:
        """Handles the initial headers of a request or response. `ended` is the END_STREAM flag."""

    def on_data(self, stream: int, data: bytes, ended: bool) -> None:
        """Handles the payload of one or more DATA frames.

        The bytes must be acknowledged with `release_window`, even if the stream is no longer known."""

    def on_trailers(self, stream: int, headers: Headers) -> None:
        """Handles the trailers of a stream. No more data follows on it."""

    def on_closed(self, stream: int, code: int, text: str) -> None:
        """Handles a stream that has closed in both directions. This is always the stream's last event.

        `text` describes the local send error, if there was one."""

    def on_settings(self) -> None: ...

    def on_ping(self) -> None:
        """Handles a PING from the peer, which has already been acknowledged."""

    def on_ping_ack(self) -> None:
        """Handles the acknowledgment of a PING that was sent with `ping`."""

    def on_goaway(self, code: int, text: str) -> None:
        """Handles a GOAWAY: the peer accepts no new streams. Streams that it did not process close with
        REFUSED_STREAM."""


class Http2Connection(Protocol):
    """A sans-I/O HTTP/2 connection. Not thread-safe."""

    _listener: Http2EventListener | None
    is_finished: bool = False
    """Whether the connection is finished: `data_to_send` has returned the final data, and nothing more is received."""

    def receive(self, data: bytes | memoryview) -> None:
        """Processes data received from the peer.

        Raises `FatalConnectionError`, after which `data_to_send` returns the final data for the peer."""

    def data_to_send(self) -> bytes:
        """Returns the next chunk of outgoing data that the peer's flow-control windows allow, or b"" if there is
        none."""

    @property
    def wants_write(self) -> bool:
        """Whether `data_to_send` would return any data."""

    def detach_listener(self) -> None:
        """Drops the reference to the listener after the transport has closed.

        This breaks a reference cycle that the garbage collector might never free (`gc.freeze`)."""
        self._listener = None

    def release_window(self, stream: int, size: int) -> None:
        """Returns flow-control credit to the sender for `size` bytes from `on_data` that have been processed."""

    def stream_unsent_bytes(self, stream: int) -> int:
        """Returns the number of bytes of a stream that are blocked by the peer's flow-control windows."""

    @property
    def unsent_bytes(self) -> int:
        """Bytes of all streams that are blocked by the peer's flow-control windows."""

    def send_request(self, headers: Headers) -> int:
        """Starts a request and returns its stream ID. Raises `StreamClosed` if the connection accepts no new
        streams."""

    def send_response_headers(self, stream: int, headers: Headers, *, ended: bool = False) -> None:
        """Sends the headers of a response.

        Like the methods that send data or trailers, this raises `StreamClosed` if the stream is closed."""

    def send_full_response(self, stream: int, headers: Headers, parts: Sequence[bytes], trailers: Headers) -> None:
        """Sends the headers, body and trailers of a response. Pass empty `headers` if they were already sent."""
        if headers:
            self.send_response_headers(stream, headers)
        self.send_data(stream, *parts)
        self.send_trailers(stream, trailers)

    def send_data(self, stream: int, *parts: bytes, ended: bool = False) -> None:
        """Queues the given chunks, in order, as DATA frames on a stream."""

    def send_trailers(self, stream: int, headers: Headers) -> None:
        """Sends the trailers, which end the stream."""

    def reset_stream(self, stream: int, code: Http2ErrorCode) -> None:
        """Resets a stream and discards its unsent data. Does nothing if the stream is closed."""

    def ping(self) -> None:
        """Sends a PING. Its acknowledgment is reported to `Http2EventListener.on_ping_ack`."""

    def send_shutdown_notice(self) -> None:
        """Sends a graceful GOAWAY that asks the client to open no new streams. Streams in flight are still accepted."""

    def refuse_new_streams(self) -> None:
        """Sends the final GOAWAY. Streams that have not arrived yet are ignored."""
        self.send_goaway(Http2ErrorCode.NO_ERROR, "")

    def send_goaway(self, code: Http2ErrorCode, text: str) -> None:
        """Sends a GOAWAY with the reason for closing the connection. The caller then closes the transport."""


def create_connection(
    listener: Http2EventListener, *, is_client: bool, streams_max: int, extra_settings: Mapping[int, int] | None = None
) -> Http2Connection:
    """Creates an HTTP/2 connection with the selected library. `extra_settings` maps extension setting IDs to values."""
    settings = {
        **(extra_settings or {}),
        SETTINGS_MAX_HEADER_LIST_SIZE: constants.METADATA_BYTES_MAX,
        SETTINGS_INITIAL_WINDOW_SIZE: constants.STREAM_WINDOW_BYTES,
        **({SETTINGS_ENABLE_PUSH: 0} if is_client else {SETTINGS_MAX_CONCURRENT_STREAMS: streams_max}),
    }
    backend_class: Any = import_module(f"rocinante.net.http2_{library}").BACKEND_CLASS
    connection: Http2Connection = backend_class(listener, settings, is_client=is_client)
    return connection


def get_library_versions() -> dict[str, str | None]:
    """Returns the versions of the selected library and of what it bundles, by name. An unknown version is None."""
    return dict(import_module(f"rocinante.net.http2_{library}").VERSIONS)


# Import eagerly: a fork during a lazy import would leave the module locked.
import_module(f"rocinante.net.http2_{library}")
