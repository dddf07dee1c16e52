"""gRPC connection logic shared by client and server: message framing, flow control, keepalive and flood protection.

`ServerConnection` and `ClientConnection` add the logic for each side. The owner of a connection receives the events of
its calls in order. `stream` is the HTTP/2 stream ID of a call."""

from abc import abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass

from rocinante.net import constants, http2
from rocinante.net.codes import GrpcStatus, Http2ErrorCode
from rocinante.net.http2 import FatalConnectionError, Http2EventListener, StreamClosed
from rocinante.net.keepalive import KeepaliveAction, KeepaliveMonitor, KeepaliveOptions
from rocinante.net.messages import GrpcCallError, MessageReader, split_messages
from rocinante.net.metadata import Metadata
lazy from rocinante.net.server_events import CallCanceled, CallStarted, ClientHalfClosed


class GrpcStreamState:
    """The state of one call, kept while its stream is open in either direction."""

    __slots__ = (
        "encoding",
        "headers_sent",
        "held_bytes",
        "is_active",
        "local_closed",
        "reader",
        "remote_closed",
        "undelivered_bytes",
        "unreleased_batches",
    )

    def __init__(self) -> None:
        self.encoding = "identity"
        """The compression algorithm of incoming messages."""
        self.reader: MessageReader | None = None
        """Buffers a partially received message until it is complete."""
        self.is_active = False
        """Whether the local application knows about the call and has not been notified of its end."""
        self.remote_closed = False
        self.headers_sent = False
        self.local_closed = False
        self.unreleased_batches = 0
        """Number of message batches that were delivered to the application and not yet released."""
        self.held_bytes = 0
        """Received bytes for which the sender has not yet been granted new flow-control credit."""
        self.undelivered_bytes = 0
        """The part of `held_bytes` that has not been passed on with a message."""


class GrpcConnection(Http2EventListener):
    """Base class for a sans-I/O gRPC connection. Not thread-safe.

    The owner passes incoming data to `receive`, handles the result of `pop_events`, sends messages, and writes the
    output of `data_to_send` to the transport.

    Call `check_keepalive` about once a second. If it or `receive` raises `FatalConnectionError`, write the output of
    `data_to_send` and close the transport. After the transport has closed, `handle_disconnect` ends the open calls."""

    def __init__(
        self,
        *,
        is_client: bool,
        now_s: float,
        keepalive: KeepaliveOptions,
        streams_max: int,
        message_bytes_max: int,
        extra_settings: Mapping[int, int] | None = None,
    ) -> None:
        self._http2 = http2.create_connection(
            self, is_client=is_client, streams_max=streams_max, extra_settings=extra_settings
        )
        self._message_bytes_max = message_bytes_max
        self._now_s = now_s
        self._keepalive = KeepaliveMonitor(keepalive, now_s)
        self.record_activity = self._keepalive.record_activity
        """Call this with the current time when the peer consumes data. It proves that the peer is alive, even if
        nothing arrives from it for a long time over a slow link."""
        self.stream_unsent_bytes = self._http2.stream_unsent_bytes
        """Returns the bytes of a call that are blocked by flow control. A bulk sender should wait while it is high."""
        self._streams: dict[int, GrpcStreamState] = {}
        self._events: list[ConnectionEvent] = []
        self.partial_message_bytes = 0
        """Bytes of partially received messages."""
        self._fatal_error = ""
        self._has_sent = False
        """Whether any data was sent since the last `check_keepalive`."""
        self.backlog_bytes = 0
        """Message bytes that remained unsent after the last `data_to_send`."""

    # --- byte stream

    def receive(self, data: bytes | memoryview, now_s: float) -> None:
        """Processes data received from the peer. Raises `FatalConnectionError`."""
        self._now_s = now_s
        self._keepalive.record_activity(now_s)
        self._http2.receive(data)
        if self._fatal_error:
            raise FatalConnectionError(self._fatal_error)

    def pop_events(self) -> list[ConnectionEvent]:
        """Returns and clears the pending events. Call this after `receive`, `data_to_send` and `handle_disconnect`."""
        events, self._events = self._events, []
        return events

    def data_to_send(self) -> bytes:
        """Returns the next chunk of outgoing data, up to about `constants.SOCKET_HIGH_WATER_BYTES`, or b"" if there is
        none.

        Call this only while the transport is writable. Otherwise its buffer would grow without limit and delay
        pings."""
        data = self._http2.data_to_send()
        if data:
            self._has_sent = True
        backlog_bytes = self._http2.unsent_bytes
        if backlog_bytes < self.backlog_bytes:
            # A large message spans many frames, and some clients ping after each one.
            self._keepalive.record_data_sent()
        self.backlog_bytes = backlog_bytes
        return data

    @property
    def needs_flush(self) -> bool:
        """Whether `data_to_send` should be called."""
        return self._http2.wants_write or self._http2.is_finished

    @property
    def is_finished(self) -> bool:
        """Whether `data_to_send` has returned the final data, so that the transport should be closed.

        This happens after an error, or after a GOAWAY when all calls have ended."""
        return self._http2.is_finished

    def check_keepalive(self, now_s: float) -> None:
        """Sends a keepalive ping if the connection is idle. Raises `FatalConnectionError` if a ping has timed out."""
        action, self._has_sent = self._keepalive.next_action(now_s, has_sent=self._has_sent), False
        if action is KeepaliveAction.SEND_PING:
            self._http2.ping()
        elif action is KeepaliveAction.CLOSE:
            raise FatalConnectionError("keepalive ping timed out")

    # --- calls

    @property
    def open_call_count(self) -> int:
        """The number of open calls."""
        return len(self._streams)

    def release_window(self, stream: int, held_bytes: int) -> None:
        """Grants the sender HTTP/2 flow-control credit for a message that has been processed.

        Bytes that a call still holds when it ends are released automatically."""
        state = self._streams.get(stream)
        if not held_bytes or state is None:
            return
        state.unreleased_batches -= 1
        if not state.unreleased_batches:
            held_bytes += state.undelivered_bytes
            state.undelivered_bytes = 0
        state.held_bytes -= held_bytes
        self._http2.release_window(stream, held_bytes)

    @property
    def unsent_bytes(self) -> int:
        """Bytes of all calls that are blocked by flow control."""
        return self._http2.unsent_bytes

    def handle_disconnect(self, reason: str) -> None:
        """Ends all open calls after the transport has closed."""
        for stream_id, stream in list(self._streams.items()):
            self._remove_stream(stream_id)
            self._on_stream_closed(stream_id, stream, Http2ErrorCode.INTERNAL_ERROR, reason, lost=True)
        self._http2.detach_listener()

    @abstractmethod
    def _fail_call(self, stream_id: int, stream: GrpcStreamState, fault: GrpcCallError) -> None:
        """Fails a call whose incoming data is invalid."""

    @abstractmethod
    def _on_remote_half_close(self, stream_id: int, stream: GrpcStreamState) -> None:
        """Handles a half-close by the peer that arrived separately from its last message."""

    @abstractmethod
    def _on_stream_closed(
        self, stream_id: int, stream: GrpcStreamState, code: int, text: str, *, lost: bool = False
    ) -> None:
        """Handles the closing of a stream. `lost` means that the connection was lost too."""

    def _get_stream(self, stream_id: int) -> GrpcStreamState:
        try:
            return self._streams[stream_id]
        except KeyError:
            raise StreamClosed("the call has ended") from None

    def _remove_stream(self, stream_id: int) -> GrpcStreamState | None:
        stream = self._streams.pop(stream_id, None)
        if stream is not None:
            if stream.reader is not None:
                self.partial_message_bytes -= stream.reader.buffered_bytes
            if stream.held_bytes:
                self._http2.release_window(stream_id, stream.held_bytes)
        return stream

    # --- HTTP/2 callbacks (`Http2EventListener`)

    def on_data(self, stream_id: int, data: bytes, ended: bool) -> None:
        stream = self._streams.get(stream_id)
        size = len(data)
        if stream is None or not stream.is_active:  # the call has ended for the local application
            self._http2.release_window(stream_id, size)
            if stream is not None:
                stream.remote_closed |= ended
            return
        if not size and not ended:
            self._count_overhead_frame("empty frames")
        messages = None if stream.reader else split_messages(data, self._message_bytes_max)
        if messages is None:
            try:
                messages = self._read_messages(stream, data, ended)
            except GrpcCallError as fault:
                self._http2.release_window(stream_id, size)
                stream.remote_closed = ended
                self._fail_call(stream_id, stream, fault)
                return
        stream.remote_closed = ended
        held_bytes = self._account_received_bytes(stream_id, stream, size, messages)
        if messages:
            last_message = messages.pop()
            for message in messages:
                self._events.append(MessageReceived(stream_id, message, 0, False))
            self._events.append(MessageReceived(stream_id, last_message, held_bytes, ended))
        elif ended:
            self._on_remote_half_close(stream_id, stream)

    def _read_messages(self, stream: GrpcStreamState, data: bytes, ended: bool) -> list[bytes]:
        """Buffers received data and returns the messages that it completes. Raises `GrpcCallError`."""
        reader = stream.reader
        if reader is None:
            reader = stream.reader = MessageReader(self._message_bytes_max, stream.encoding)
        self.partial_message_bytes -= reader.buffered_bytes
        try:
            messages = reader.feed(data)
            if self.partial_message_bytes + reader.buffered_bytes > constants.PARTIAL_MESSAGE_BYTES_MAX:
                raise GrpcCallError(GrpcStatus.RESOURCE_EXHAUSTED, "too much data in partially received messages")
            if ended and not reader.at_message_boundary:
                raise GrpcCallError(GrpcStatus.INTERNAL, "the last message is truncated")
        except GrpcCallError:
            stream.reader = None  # the rest of the stream is discarded
            raise
        self.partial_message_bytes += reader.buffered_bytes
        if reader.at_message_boundary:
            stream.reader = None  # re-enables the fast path for unfragmented messages
        return messages

    def _account_received_bytes(self, stream_id: int, stream: GrpcStreamState, size: int, messages: list[bytes]) -> int:
        """Accounts for received data in HTTP/2 flow control. Returns the number of bytes whose credit is withheld until
        the new messages have been processed."""
        if stream.remote_closed or not (messages or stream.unreleased_batches):
            # Backpressure is pointless after the last message. Also, a message may be larger than the window, so it
            # must be received in full if no earlier message is pending.
            self._http2.release_window(stream_id, size)
            return 0
        stream.held_bytes += size
        size += stream.undelivered_bytes
        # The first message may be large although its last fragment is small.
        if messages and (size >= constants.RELEASED_BYTES_MIN or len(messages[0]) >= constants.RELEASED_BYTES_MIN):
            stream.unreleased_batches += 1
            stream.undelivered_bytes = 0
            return size
        stream.undelivered_bytes = size
        return 0

    def on_closed(self, stream_id: int, code: int, text: str) -> None:
        if (stream := self._remove_stream(stream_id)) is not None:
            self._on_stream_closed(stream_id, stream, code, text)

    def on_settings(self) -> None:
        self._count_overhead_frame("settings")

    def _count_overhead_frame(self, frame_kind: str) -> None:
        if self._keepalive.is_frame_flood(self._now_s):
            self._fail_connection(Http2ErrorCode.ENHANCE_YOUR_CALM, f"too many {frame_kind}")

    def _fail_connection(self, code: Http2ErrorCode, text: str) -> None:
        if not self._fatal_error:
            self._fatal_error = text
            self._http2.send_goaway(code, text)


@dataclass(slots=True)
class MessageReceived:
    """Client or server event: a message was received.

    Pass `held_bytes` to `release_window` after processing the message. Only then does the sender get new flow-control
    credit. `last` means that the sender has half-closed the stream."""

    stream: int
    message: bytes
    held_bytes: int
    last: bool


@dataclass(slots=True)
class ResponseStarted:
    """Client event: the initial metadata arrived. Not emitted if the call ends without a message."""

    stream: int
    metadata: Metadata


@dataclass(slots=True)
class CallEnded:
    """Client event: the final status of a call, emitted once per call.

    `unprocessed` means that the server did not process the call, so it is safe to retry even if it is not
    idempotent."""

    stream: int
    status: GrpcStatus
    text: str
    metadata: Metadata
    unprocessed: bool = False


@dataclass(slots=True)
class ConnectionDraining:
    """Event: no new calls will start on this connection. Calls that the server has already received continue.

    On a client, it means that the server sent GOAWAY. On a draining server, it means that the client has received
    it."""

    text: str


type ConnectionEvent = (
    MessageReceived | CallStarted | ClientHalfClosed | CallCanceled | ResponseStarted | CallEnded | ConnectionDraining
)
