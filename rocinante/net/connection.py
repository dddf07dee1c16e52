"""The part of a gRPC connection that both ends share: messages, flow control, keepalive, protection from floods.

`ServerConnection` and `ClientConnection` add the parts that only one end has. The owner of a connection gets events of
its calls, in their order; `stream` is the number of the call."""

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
    """One call, as long as something may come or go in it."""

    __slots__ = ("encoding", "heard_all", "held", "owed", "reader", "said_all", "said_headers", "told", "unread")

    def __init__(self) -> None:
        self.encoding = "identity"
        """The compression of incoming messages."""
        self.reader: MessageReader | None = None
        """Holds the beginning of a message until its end has come."""
        self.told = False
        """This end's application knows of the call, and has not been told its end."""
        self.heard_all = False
        self.said_headers = False
        self.said_all = False
        self.unread = 0
        """Times that messages were handed over and not released."""
        self.held = 0
        """Bytes for which the sender has not got new room, …"""
        self.owed = 0
        """… and those of them that do not belong to messages handed over."""


class Connection(Listener):
    """A connection without I/O, for one thread. The owner passes received data to `receive`, handles the `events`,
    sends messages, and writes the data from `take` to the transport.

    `look` is to be called about once a second. If it or `receive` raises Broken, write the data from `take`, and close.
    When the transport has closed, `lose` ends the calls that are open.
    """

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
        """To be called with the time when the other end takes data. This shows that it lives, even if nothing comes
        from it for long over a slow line."""
        self._streams: dict[int, Stream] = {}
        self._events: list[Event] = []
        self.unfinished_bytes = 0
        """Bytes of messages whose end has not come."""
        self._broken = ""
        self._has_said = False
        """This end has sent something since the last `look`."""
        self.left_bytes = 0
        """Unsent bytes of messages after the last `take`."""

    # --- bytes

    def receive(self, data: bytes | memoryview, now_s: float) -> None:
        """Take data that came from the other end. Raises Broken."""
        self._now_s = now_s
        self._pulse.heard(now_s)
        self._http2.receive(data)
        if self._broken:
            raise Broken(self._broken)

    def events(self) -> list[Event]:
        """The events since the last call. Ask after `receive`, `take` and `lose`."""
        events, self._events = self._events, []
        return events

    def take(self) -> bytes:
        """The data to send now, about `bounds.SOCKET_BYTES` at a time; empty: that was all. Call this only while the
        transport takes data. Otherwise the data would wait there without a limit, and pings would wait behind it."""
        data = self._http2.take()
        if data:
            self._has_said = True
        left_bytes = self._http2.unsent_bytes
        if left_bytes < self.left_bytes:
            self._pulse.sent()  # one large message is many frames, and some clients ping for each of them
        self.left_bytes = left_bytes
        return data

    @property
    def wants_take(self) -> bool:
        """Whether `take` has anything to do."""
        return self._http2.wants_write or self.is_over

    @property
    def is_over(self) -> bool:
        """Whether the transport is to be closed, because `take` has just returned the last data: after an error, or
        when one end leaves and all calls have ended."""
        return self._http2.is_over

    def look(self, now_s: float) -> None:
        """Ask a silent connection for a sign of life, and give one; raises Broken when none comes."""
        sign, self._has_said = self._pulse.look(now_s, has_said=self._has_said), False
        if sign is Sign.ASK:
            self._http2.ping()
        elif sign is Sign.DEAD:
            raise Broken("no answer to a ping")

    # --- calls

    @property
    def calls(self) -> int:
        """The number of open calls."""
        return len(self._streams)

    def release(self, stream: int, held: int) -> None:
        """Give the sender new room after a message was used (`MessageCame.held`). When a call ends, the bytes that it
        still held are released by themselves."""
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
        """Bytes of the call that wait until the other end has room. A caller that sends much should wait while they are
        many."""
        return self._http2.unsent(stream)

    @property
    def unsent_bytes(self) -> int:
        """Bytes of all calls that wait until the other end has room."""
        return self._http2.unsent_bytes

    def lose(self, text: str) -> None:
        """The transport is gone: every call that is open ends."""
        for number, stream in list(self._streams.items()):
            self._forget(number)
            self._over(number, stream, Reset.INTERNAL_ERROR, text, lost=True)
        self._http2.let_go()

    @abstractmethod
    def _fail(self, number: int, stream: Stream, fault: CallFault) -> None:
        """End a call whose incoming data cannot be used."""

    @abstractmethod
    def _ended(self, number: int, stream: Stream) -> None:
        """The other end has sent everything, and has not said so with its last message."""

    @abstractmethod
    def _over(self, number: int, stream: Stream, code: int, text: str, *, lost: bool = False) -> None:
        """The stream has ended. `lost`: the connection has, too."""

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

    # --- called by HTTP/2 (`Listener`)

    def on_data(self, number: int, parts: Sequence[bytes], ended: bool) -> None:
        stream = self._streams.get(number)
        size = len(parts[0]) if len(parts) == 1 else sum(map(len, parts))
        if stream is None or not stream.told:  # it has ended for this end's application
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
        """The messages that are complete now. Raises CallFault."""
        reader = stream.reader
        if reader is None:
            reader = stream.reader = MessageReader(self._message_bytes_max, stream.encoding)
        self.unfinished_bytes -= reader.unfinished
        try:
            messages = reader.feed(*parts)
            if self.unfinished_bytes + reader.unfinished > bounds.UNFINISHED_BYTES_MAX:
                raise CallFault(Status.RESOURCE_EXHAUSTED, "too many messages at once that do not come to their end")
            if ended and not reader.is_between:
                raise CallFault(Status.INTERNAL, "the last message is cut off")
        except CallFault:
            stream.reader = None  # nothing more of it is read
            raise
        self.unfinished_bytes += reader.unfinished
        if reader.is_between:
            stream.reader = None  # the next message may come as one piece again
        return messages

    def _hold(self, number: int, stream: Stream, size: int, *, has_messages: bool) -> int:
        """Note the bytes of new data. Returns how many are held until the messages that have just come are released."""
        if stream.heard_all or not (has_messages or stream.unread):
            # After the last message there is nothing to hold back. A message may also be larger than the window. So if
            # none waits before it, all of it must be let in.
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
    """A message has come, at either end. Give `held` to `release` when the message has been used: only then does the
    sender get room for as many new bytes. `last`: nothing else comes in this direction."""

    stream: int
    message: bytes
    held: int
    last: bool


@dataclass(slots=True)
class CallBegan:
    """For a server: a client begins a call. `path` is `/package.Service/Method`. `timeout_s` is the client's time
    limit; None: it has none."""

    stream: int
    path: str
    metadata: Metadata
    timeout_s: float | None


@dataclass(slots=True)
class MessagesEnded:
    """For a server: the client has no more messages, and did not say so with the last one."""

    stream: int


@dataclass(slots=True)
class CallGone:
    """For a server: the client has given the call up. This comes only after `CallBegan`, and before the server has sent
    a status."""

    stream: int


@dataclass(slots=True)
class AnswerBegan:
    """For a client: the initial metadata. This does not come if a call ends without a message."""

    stream: int
    metadata: Metadata


@dataclass(slots=True)
class CallEnded:
    """For a client, once for each call: its status. `unseen`: the server did not look at the call, so it may be sent
    again, whatever it does."""

    stream: int
    status: Status
    text: str
    metadata: Metadata
    unseen: bool = False


@dataclass(slots=True)
class Leaving:
    """For a client: the server takes no more calls on this connection. For a server that leaves: the client knows it.
    Calls that the server has seen go on."""

    text: str


Event = MessageCame | CallBegan | MessagesEnded | CallGone | AnswerBegan | CallEnded | Leaving
