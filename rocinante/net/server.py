"""An asyncio gRPC server: listening sockets, keepalive, limits and graceful shutdown.

The application is a function that receives each new `IncomingCall`. It either rejects the call immediately or installs
handlers for its messages."""

from __future__ import annotations

import asyncio
import logging
import socket
import ssl
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final

from rocinante import protocol_texts
from rocinante.net import bounds
from rocinante.net.codes import Status
from rocinante.net.connection import CallBegan, CallGone, Event, Leaving, MessageCame
from rocinante.net.direct_frames import LONG_BYTES_MAX, TYPE, Cutter, message_of
from rocinante.net.http2 import Broken
from rocinante.net.keepalive import Keepalive, next_look
from rocinante.net.listen import Port, bound_socket
from rocinante.net.protocol_detect import Door, Opening
from rocinante.net.server_call import IncomingCall
from rocinante.net.server_connection import QuickConnection, QuickMethods, ServerConnection
from rocinante.net.tls import Tls, names_in, problem_of
from rocinante.net.tls_mux import End, TlsPort, join
from rocinante.net.transport import Carrier

logger = logging.getLogger(__name__)

Application = Callable[[IncomingCall], None]
Http = Callable[[socket.socket, tuple[Any, ...], Sequence[str] | None], None]
"""A callback that receives an HTTP/1 socket, the client's address, and the names in the client's certificate (None for
a plaintext connection)."""

PLAIN_REFUSED: Final = (
    f"this port speaks TLS, but the call used plaintext: specify the CA certificate ({protocol_texts.CACERT_OPTION})"
)
_HTTP_REFUSED: Final = (
    b"HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain\r\nConnection: close\r\nContent-Length: 35\r\n\r\n"
    b"this port speaks TLS: use https://\n"
)
HANDSHAKE_S: Final = 5.0

_LOOK_EVERY_S: Final = 1.0


class ServerCarrier(Carrier[ServerConnection]):
    """The asyncio protocol for the server side of one gRPC connection."""

    def __init__(self, server: Server, opening: Opening, *, has_http1: bool) -> None:
        """Takes over a connection from `detector`. Set `has_http1` if the port also serves non-gRPC requests over
        HTTP/1."""
        now_s = server.loop.time()
        is_prompt = opening.is_of_rocinante or opening.refusal
        keepalive = None if is_prompt else Keepalive(timeout_s=bounds.THIRD_PARTY_KEEPALIVE_TIMEOUT_S)
        connection: ServerConnection
        if server.quick and not opening.refusal:
            connection = QuickConnection(now_s, server.quick, keepalive=keepalive, has_http1=has_http1)
        else:
            connection = ServerConnection(now_s, keepalive=keepalive, has_http1=has_http1)
        super().__init__(server.loop, connection)
        self._server = server
        self._refusal = opening.refusal
        self.names: tuple[str, ...] = ()
        """The names in the client's TLS certificate."""
        self.calls: dict[int, IncomingCall] = {}
        self.cutter = Cutter(TYPE, LONG_BYTES_MAX) if opening.has_direct_frames else None
        self.is_of_rocinante = opening.is_of_rocinante
        self.left = asyncio.Event()
        """Set when no new calls can start on this connection."""
        self.gone = asyncio.Event()
        """Set when the connection has closed."""
        self._why_away = ""

    # --- event loop callbacks

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._server.connections.add(self)
        self.names = names_in(transport.get_extra_info("peercert"))
        super().connection_made(transport)

    def received(self, data: bytes | memoryview) -> None:
        if self.cutter is None:
            self._receive(data)
            return
        self.connection.moved(self.loop.time())  # a partial direct frame also counts as activity
        try:
            for is_direct, part in self.cutter.cut(data):
                if self._closed_at_s is not None:
                    return
                if is_direct:
                    self._take_frame(*message_of(part))  # type: ignore[arg-type]  # frames are always bytes
                else:
                    self._receive(part)
        except Broken as error:
            self._give_up(str(error))

    def _take_frame(self, stream: int, message: bytes) -> None:
        """Delivers a message that arrived as a direct frame. Raises `FatalConnectionError`."""
        call = self.calls.get(stream)
        if call is None:
            return  # the call has just ended
        if call.requests is None or not call.requests.has_direct_frames:
            raise Broken(f"received a direct frame for {call.path}, which does not allow them")
        call.requests.pass_on(message)

    def _receive(self, data: bytes | memoryview) -> None:
        super().received(data)
        if self.is_full and self.connection.unsent_bytes > bounds.UNREAD_BYTES_MAX and self.transport:
            # The client keeps sending requests but does not read the responses. If only its flow-control windows are
            # full, the server must keep reading in order to receive WINDOW_UPDATE frames.
            self.transport.pause_reading()

    def resume_writing(self) -> None:
        super().resume_writing()
        if self.transport is not None:
            self.transport.resume_reading()

    def connection_lost(self, error: Exception | None) -> None:
        self._server.connections.discard(self)
        super().connection_lost(error)
        self.left.set()
        self.gone.set()

    # --- calls

    def tell(self, events: list[Event]) -> None:
        calls = self.calls
        for event in events:
            kind = type(event)
            if kind is CallBegan:
                self._begin(event)  # type: ignore[arg-type]  # narrowed by `kind`
                continue
            if kind is Leaving:
                self.left.set()
                self._end_streams()
                continue
            call = calls.get(event.stream)  # type: ignore[union-attr]  # all other events belong to a call
            if call is None:
                continue
            if kind is MessageCame:
                self._take_message(call, event)  # type: ignore[arg-type]
            elif kind is CallGone:
                del calls[call.stream]
                self._server.calls -= 1
                call.gone()
            else:
                self._end_messages(call)

    def _begin(self, event: CallBegan) -> None:
        server = self._server
        call = self.calls[event.stream] = IncomingCall(self, event, self.loop.time())
        server.calls += 1
        if server.calls > server.calls_max:
            call.finish(Status.RESOURCE_EXHAUSTED, f"too many concurrent calls (the limit is {server.calls_max})")
        elif (self.is_full or self.connection.left_bytes) and self.connection.unsent_bytes > bounds.UNSENT_BYTES_MAX:
            call.finish(Status.RESOURCE_EXHAUSTED, "too many unread responses on this connection")
        elif self._refusal:
            call.finish(Status.UNAUTHENTICATED, self._refusal)
        else:
            server.application(call)

    def _take_message(self, call: IncomingCall, event: MessageCame) -> None:
        if call.requests is not None:
            call.requests.put(event)
            return
        if event.held:
            # The call may run for a long time, and its request must not use up the flow-control window of other calls.
            self.release(event)
        if call.only is not None:
            call.finish(Status.UNIMPLEMENTED, "expected one request message, received several")
        elif not event.last:
            call.only = event.message
        elif call.on_message is not None:
            call.on_message(call, event.message)

    def _end_messages(self, call: IncomingCall) -> None:
        if call.requests is not None:
            call.requests.end()
        elif call.only is None:
            call.finish(Status.UNIMPLEMENTED, "expected one request message, received none")
        elif call.on_message is not None:
            call.on_message(call, call.only)

    def finished(self, call: IncomingCall) -> None:
        """Removes a call after its status has been sent."""
        if self.calls.pop(call.stream, None) is not None:
            self._server.calls -= 1
        self.flush_soon()

    # --- shutdown

    def complain(self, problem: str) -> None:
        if self.transport is not None:
            self._server.complain(self.transport.get_extra_info("peername"), problem)

    def look(self, now_s: float) -> None:
        for call in [call for call in self.calls.values() if call.deadline_s is not None and call.deadline_s < now_s]:
            # A client normally cancels the call at its deadline. This handles clients that have disappeared.
            self._end(call, Status.DEADLINE_EXCEEDED, "deadline exceeded")
        super().look(now_s)

    def _end(self, call: IncomingCall, status: Status, text: str) -> None:
        call.finish(status, text)
        call.gone()

    def leave(self) -> None:
        """Stops accepting calls, and closes the connection once the open calls have ended."""
        self.connection.leave()
        self.flush_soon()

    def send_away(self, why: str) -> None:
        """Drains the connection like `drain`, and also ends its streaming calls with `reason`.

        The streams end after the client has stopped starting calls here, so that it reopens them on another server."""
        self._why_away = why
        self.leave()

    def _end_streams(self) -> None:
        if self._why_away:
            for call in [call for call in self.calls.values() if call.requests is not None or call.has_begun]:
                self._end(call, Status.UNAVAILABLE, self._why_away)

    def refuse_more(self) -> None:
        """Ignores new calls, even if the client has not yet processed the GOAWAY."""
        self.connection.refuse_more()
        self.flush()

    def end(self) -> None:
        """Ends all open calls with UNAVAILABLE and closes the connection."""
        for call in list(self.calls.values()):
            self._end(call, Status.UNAVAILABLE, "the server is shutting down")
        self.is_full = False
        self.flush()
        self.shut()


class Server:
    """An asyncio gRPC server that can share its ports with an HTTP/1 handler.

    Call `listen`, `start` and `stop`, in that order. Use it only on its event loop."""

    def __init__(
        self,
        application: Application,
        *,
        calls_max: int = bounds.CALLS_MAX,
        tls: Tls | None = None,
        http: Http | None = None,
        quick: QuickMethods | None = None,
    ) -> None:
        """Creates a server that passes calls to `application` and HTTP/1 connections to `http`.

        `fast_methods` handles some methods on a fast path. Calls that it cannot handle go to the application."""
        self.application = application
        self.quick = quick
        self._http = http
        self.door = Door.OPEN
        self.openings: set[Opening] = set()
        self._joined: set[asyncio.Task[None]] = set()
        """One task for each HTTP/1 connection that is relayed to the REST server."""
        self.calls_max = calls_max
        self.calls = 0
        """Number of open calls across all connections."""
        self.loop = asyncio.get_running_loop()
        self.connections: set[ServerCarrier] = set()
        self._sockets: list[socket.socket] = []
        self._tls = tls
        self._listening: list[Port] = []
        self._look: asyncio.TimerHandle | None = None
        self._complained_at_s = float("-inf")
        self._unsaid = 0

    @property
    def is_full(self) -> bool:
        return len(self.openings) + len(self.connections) + len(self._joined) >= bounds.CONNECTIONS_MAX

    def complain(self, peer: tuple[str, int] | None, problem: str) -> None:
        """Logs why a client's connection is being closed.

        The messages are rate-limited, because anyone who can reach the port can trigger them."""
        now_s = self.loop.time()
        if now_s - self._complained_at_s < bounds.COMPLAIN_EVERY_S:
            self._unsaid += 1
            return
        more = f" ({self._unsaid} similar messages suppressed)" if self._unsaid else ""
        logger.info("closing the connection from %s: %s%s", peer[0] if peer else "a client", problem, more)
        self._complained_at_s, self._unsaid = now_s, 0

    def listen(self, host: str, port: int) -> int:
        """Binds a listening socket and returns its port, which the kernel selects if `port` is 0.

        May be called for several addresses. Raises OSError with a one-line message that names the endpoint."""
        made = bound_socket(host, port)
        self._sockets.append(made)
        bound: int = made.getsockname()[1]
        return bound

    async def start(self) -> None:
        for made in self._sockets:
            self._open(made)
        self._look_again()

    async def listen_also(self, host: str, port: int) -> None:
        """Starts listening on an additional address after `start`. Raises OSError."""
        self._open(bound_socket(host, port))

    def _open(self, made: socket.socket) -> None:
        self._listening.append((Port if self._tls is None else TlsPort)(made, self._take))

    async def _take(self, connection: socket.socket, peer: Any, is_tls: bool) -> None:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        tls = self._tls
        opening = Opening(self, "" if tls is None or is_tls or tls.plain else PLAIN_REFUSED)
        options: dict[str, Any] = {"ssl": tls.server, "ssl_handshake_timeout": HANDSHAKE_S} if tls and is_tls else {}
        try:
            await self.loop.connect_accepted_socket(lambda: opening, connection, **options)
        except ssl.SSLError as error:
            self.complain(peer, problem_of(error))
            raise
        except asyncio.CancelledError:  # on shutdown, uvloop closes the transport without notifying its protocol
            opening.protocol.connection_lost(None)
            raise

    def opened(self, opening: Opening, *, is_http1: bool) -> None:
        """Hands a connection to the gRPC or HTTP/1 handler after its protocol has been detected."""
        transport = opening.transport
        if not is_http1 or self._http is None:
            # A TLS client negotiates the protocol with ALPN, so it can retry with HTTP/1.
            has_http1 = self._http is not None and transport.get_extra_info("sslcontext") is not None
            carrier = opening.protocol = ServerCarrier(self, opening, has_http1=has_http1)
            transport.set_protocol(carrier)
            carrier.connection_made(transport)
            carrier.received(opening.begun)
        elif opening.refusal:
            transport.write(_HTTP_REFUSED)
            transport.close()
        else:
            end = opening.protocol = End()
            transport.set_protocol(end)
            end.connection_made(transport)
            task = self.loop.create_task(self._hand_on(self._http, end, opening.begun))
            self._joined.add(task)
            task.add_done_callback(self._joined.discard)

    async def _hand_on(self, http: Http, end: End, begun: bytes) -> None:
        """Relays an HTTP/1 connection to `http`, and waits until it closes."""
        told = end.transport.get_extra_info
        peer, names = told("peername"), names_in(told("peercert")) if told("sslcontext") else None
        try:
            await join(end, lambda plain: http(plain, peer, names), begun)
            await end.gone.wait()
        except OSError as error:
            self.complain(peer, f"cannot pass it to the HTTP server: {error.strerror}")
        finally:
            end.transport.close()

    def _look_again(self) -> None:
        now_s = self.loop.time()
        for opening in list(self.openings):
            if now_s - opening.began_s > bounds.KEEPALIVE_AFTER_S and not opening.waits:
                opening.transport.abort()
        for connection in list(self.connections):
            connection.look(now_s)
        self._look = self.loop.call_at(next_look(now_s, _LOOK_EVERY_S), self._look_again)

    def set_door(self, door: Door) -> None:
        """Sets the accept policy for third-party gRPC clients, and applies it to deferred connections."""
        self.door = door
        for opening in [opening for opening in self.openings if opening.waits]:
            opening.look_at_door()

    async def send_away(self, why: str, *, notice_s: float, finish_s: float) -> None:
        """Moves third-party gRPC clients to other servers and rejects new ones. Returns when their calls have
        completed.

        Clients get `notice_s` seconds to acknowledge the GOAWAY, and their calls get another `finish_s` seconds to
        complete."""
        self.set_door(Door.SHUT)
        leaving = [connection for connection in self.connections if not connection.is_of_rocinante]
        for connection in leaving:
            connection.send_away(why)
        if not await _all_set(notice_s, [connection.left for connection in leaving]):
            for connection in leaving:
                connection.refuse_more()
        await _all_set(finish_s, [connection.gone for connection in leaving])

    async def stop(self, grace_s: float) -> None:
        """Stops accepting calls, waits up to `grace_s` seconds for open calls, ends the rest, and closes all
        connections."""
        for port in self._listening:
            port.close()
        for opening in list(self.openings):
            opening.transport.abort()
        for connection in list(self.connections):
            connection.leave()
        gone = [connection.gone for connection in self.connections]
        if not await _all_set(grace_s, gone):
            for connection in list(self.connections):
                connection.end()
            if not await _all_set(bounds.CLOSE_S, gone):
                for connection in list(self.connections):
                    connection.abort()
                await _all_set(bounds.CLOSE_S, gone)
        if self._look is not None:
            self._look.cancel()
        for task in self._joined:
            task.cancel()
        await asyncio.gather(*self._joined, return_exceptions=True)


async def _all_set(timeout_s: float, events: Iterable[asyncio.Event]) -> bool:
    """Waits until all events are set. Returns False if the timeout expires first."""
    try:
        async with asyncio.timeout(timeout_s):
            for event in events:
                await event.wait()
    except TimeoutError:
        return False
    return True
