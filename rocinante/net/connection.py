"""gRPC connection logic shared by client and server: message framing, flow control, keepalive and flood protection.

`ServerConnection` and `ClientConnection` add the logic for each side. The owner of a connection receives the events of
its calls in order. `stream` is the HTTP/2 stream ID of a call."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from rocinante.net import bounds, http2
from rocinante.net.codes import Reset, Status
from rocinante.net.http2 import Broken, Listener, StreamGone
from rocinante.net.keepalive import Keepalive, Pulse, Sign
from rocinante.net.messages import CallFault, MessageReader, only_message
from rocinante.net.metadata import Metadata


class Stream:
    """The state of one call, kept while its stream is open in either direction."""

    __slots__ = ("encoding", "heard_all", "held", "owed", "reader", "said_all", "said_headers", "told", "unread")

    def __init__(self) -> None:
        self.encoding = "identity"
        """The compression algorithm of incoming messages."""
        self.reader: MessageReader | None = None
        """Buffers a partially received message until it is complete."""
        self.told = False
        """Whether the local application knows about the call and has not been notified of its end."""
        self.heard_all = False
        self.said_headers = False
        self.said_all = False
        self.unread = 0
        """Number of message batches that were delivered to the application and not yet released."""
        self.held = 0
        """Received bytes for which the sender has not yet been granted new flow-control credit."""
        self.owed = 0
        """The part of `held_bytes` that does not belong to a delivered message."""


class Connection(Listener):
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
        keepalive: Keepalive,
        streams_max: int,
        message_bytes_max: int,
        more_settings: Mapping[int, int] | None = None,
    ) -> None:
        self._http2 = http2.connect(self, is_client=is_client, streams_max=streams_max, more_settings=more_settings)
        self._message_bytes_max = message_bytes_max
        self._now_s = now_s
        self._pulse = Pulse(keepalive, now_s)
        self.moved = self._pulse.heard
        """Call this with the current time when the peer consumes data. It proves that the peer is alive, even if
        nothing arrives from it for a long time over a slow link."""
        self._streams: dict[int, Stream] = {}
        self._events: list[Event] = []
        self.unfinished_bytes = 0
        """Bytes of partially received messages."""
        self._broken = ""
        self._has_said = False
        """Whether any data was sent since the last `check_keepalive`."""
        self.left_bytes = 0
        """Message bytes that remained unsent after the last `data_to_send`."""

    # --- byte stream

    def receive(self, data: bytes | memoryview, now_s: float) -> None:
        """Processes data received from the peer. Raises `FatalConnectionError`."""
        self._now_s = now_s
        self._pulse.heard(now_s)
        self._http2.receive(data)
        if self._broken:
            raise Broken(self._broken)

    def events(self) -> list[Event]:
        """Returns and clears the pending events. Call this after `receive`, `data_to_send` and `handle_disconnect`."""
        events, self._events = self._events, []
        return events

    def take(self) -> bytes:
        """Returns the next chunk of outgoing data, up to about `bounds.SOCKET_HIGH_WATER_BYTES`, or b"" if there is
        none.

        Call this only while the transport is writable. Otherwise its buffer would grow without limit and delay
        pings."""
        data = self._http2.take()
        if data:
            self._has_said = True
        left_bytes = self._http2.unsent_bytes
        if left_bytes < self.left_bytes:
            self._pulse.sent()  # a large message spans many frames, and some clients ping after each one
        self.left_bytes = left_bytes
        return data

    @property
    def wants_take(self) -> bool:
        """Whether `data_to_send` should be called."""
        return self._http2.wants_write or self.is_over

    @property
    def is_over(self) -> bool:
        """Whether `data_to_send` has returned the final data, so that the transport should be closed.

        This happens after an error, or after a GOAWAY when all calls have ended."""
        return self._http2.is_over

    def look(self, now_s: float) -> None:
        """Sends a keepalive ping if the connection is idle. Raises `FatalConnectionError` if a ping has timed out."""
        sign, self._has_said = self._pulse.look(now_s, has_said=self._has_said), False
        if sign is Sign.ASK:
            self._http2.ping()
        elif sign is Sign.DEAD:
            raise Broken("keepalive ping timed out")

    # --- calls

    @property
    def calls(self) -> int:
        """The number of open calls."""
        return len(self._streams)

    def release(self, stream: int, held: int) -> None:
        """Grants the sender flow-control credit after a message was processed (`MessageReceived.held_bytes`).

        Bytes that a call still holds when it ends are released automatically."""
        state = self._streams.get(stream)
        if not held or state is None:
            return
        state.unread -= 1
        if not state.unread:
            held += state.owed
            state.owed = 0
        state.held -= held
        self._http2.release(stream, held)

    def unsent(self, stream: int) -> int:
        """Returns the bytes of a call that are blocked by flow control. A bulk sender should wait while this is
        high."""
        return self._http2.unsent(stream)

    @property
    def unsent_bytes(self) -> int:
        """Bytes of all calls that are blocked by flow control."""
        return self._http2.unsent_bytes

    def lose(self, text: str) -> None:
        """Ends all open calls after the transport has closed."""
        for number, stream in list(self._streams.items()):
            self._forget(number)
            self._over(number, stream, Reset.INTERNAL_ERROR, text, lost=True)
        self._http2.let_go()

    @abstractmethod
    def _fail(self, number: int, stream: Stream, fault: CallFault) -> None:
        """Fails a call whose incoming data is invalid."""

    @abstractmethod
    def _ended(self, number: int, stream: Stream) -> None:
        """Handles a half-close by the peer that arrived separately from its last message."""

    @abstractmethod
    def _over(self, number: int, stream: Stream, code: int, text: str, *, lost: bool = False) -> None:
        """Handles the closing of a stream. `lost` means that the connection was lost too."""

    def _stream(self, number: int) -> Stream:
        try:
            return self._streams[number]
        except KeyError:
            raise StreamGone("the call has ended") from None

    def _forget(self, number: int) -> Stream | None:
        stream = self._streams.pop(number, None)
        if stream is not None:
            if stream.reader is not None:
                self.unfinished_bytes -= stream.reader.unfinished
            if stream.held:
                self._http2.release(number, stream.held)
        return stream

    # --- HTTP/2 callbacks (`Http2Listener`)

    def on_data(self, number: int, parts: Sequence[bytes], ended: bool) -> None:
        stream = self._streams.get(number)
        size = len(parts[0]) if len(parts) == 1 else sum(map(len, parts))
        if stream is None or not stream.told:  # the call has ended for the local application
            self._http2.release(number, size)
            if stream is not None:
                stream.heard_all |= ended
            return
        if not size and not ended:
            self._count_idle("empty frames")
        only = only_message(parts, self._message_bytes_max) if stream.reader is None else None
        if only is not None:
            messages = [only]
        else:
            try:
                messages = self._read(stream, parts, ended)
            except CallFault as fault:
                self._http2.release(number, size)
                stream.heard_all = ended
                self._fail(number, stream, fault)
                return
        stream.heard_all = ended
        held = self._hold(number, stream, size, has_messages=bool(messages))
        if messages:
            final = messages.pop()
            for message in messages:
                self._events.append(MessageCame(number, message, 0, False))
            self._events.append(MessageCame(number, final, held, ended))
        elif ended:
            self._ended(number, stream)

    def _read(self, stream: Stream, parts: Sequence[bytes], ended: bool) -> list[bytes]:
        """Buffers received data and returns the messages that it completes. Raises `CallFault`."""
        reader = stream.reader
        if reader is None:
            reader = stream.reader = MessageReader(self._message_bytes_max, stream.encoding)
        self.unfinished_bytes -= reader.unfinished
        try:
            messages = reader.feed(*parts)
            if self.unfinished_bytes + reader.unfinished > bounds.UNFINISHED_BYTES_MAX:
                raise CallFault(Status.RESOURCE_EXHAUSTED, "too much data in partially received messages")
            if ended and not reader.is_between:
                raise CallFault(Status.INTERNAL, "the last message is truncated")
        except CallFault:
            stream.reader = None  # the rest of the stream is discarded
            raise
        self.unfinished_bytes += reader.unfinished
        if reader.is_between:
            stream.reader = None  # re-enables the fast path for unfragmented messages
        return messages

    def _hold(self, number: int, stream: Stream, size: int, *, has_messages: bool) -> int:
        """Accounts for received data in flow control. Returns the bytes that are held until the new messages are
        released."""
        if stream.heard_all or not (has_messages or stream.unread):
            # Backpressure is pointless after the last message. Also, a message may be larger than the window, so it
            # must be received in full if no earlier message is pending.
            self._http2.release(number, size)
            return 0
        stream.held += size
        if has_messages:
            stream.unread += 1
            return size
        stream.owed += size
        return 0

    def on_closed(self, number: int, code: int, text: str) -> None:
        if (stream := self._forget(number)) is not None:
            self._over(number, stream, code, text)

    def on_settings(self) -> None:
        self._count_idle("settings")

    def _count_idle(self, what: str) -> None:
        if self._pulse.is_flooded(self._now_s):
            self._break(Reset.ENHANCE_YOUR_CALM, f"too many {what}")

    def _break(self, code: Reset, text: str) -> None:
        if not self._broken:
            self._broken = text
            self._http2.leave(code, text)


@dataclass(slots=True)
class MessageCame:
    """Client or server event: a message was received.

    Pass `held_bytes` to `release_window` after processing the message. Only then does the sender get new flow-control
    credit. `last` means that the sender has half-closed the stream."""

    stream: int
    message: bytes
    held: int
    last: bool


@dataclass(slots=True)
class CallBegan:
    """Server event: a client started a call.

    `path` is `/package.Service/Method`. `timeout_s` is the client's timeout, or None if it set none."""

    stream: int
    path: str
    metadata: Metadata
    timeout_s: float | None


@dataclass(slots=True)
class MessagesEnded:
    """Server event: the client half-closed the stream separately from its last message."""

    stream: int


@dataclass(slots=True)
class CallGone:
    """Server event: the client canceled the call. Emitted only after `CallStarted` and before the server sends a
    status."""

    stream: int


@dataclass(slots=True)
class AnswerBegan:
    """Client event: the initial metadata arrived. Not emitted if the call ends without a message."""

    stream: int
    metadata: Metadata


@dataclass(slots=True)
class CallEnded:
    """Client event: the final status of a call, emitted once per call.

    `unprocessed` means that the server did not process the call, so it is safe to retry even if it is not
    idempotent."""

    stream: int
    status: Status
    text: str
    metadata: Metadata
    unseen: bool = False


@dataclass(slots=True)
class Leaving:
    """Event: no new calls will start on this connection. Calls that the server has already received continue.

    On a client, it means that the server sent GOAWAY. On a draining server, it means that the client has received
    it."""

    text: str


Event = MessageCame | CallBegan | MessagesEnded | CallGone | AnswerBegan | CallEnded | Leaving
