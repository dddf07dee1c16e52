"""An asyncio gRPC server: listening sockets, keepalive, limits and graceful shutdown.

The application is a function that receives each new `IncomingCall`. It either rejects the call immediately or installs
handlers for its messages."""

import asyncio
import logging
import socket
import ssl
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final

from rocinante import error_fragments
from rocinante.errors import Reason
from rocinante.net import constants
from rocinante.net.codes import GrpcStatus
from rocinante.net.connection import ConnectionDraining, ConnectionEvent, MessageReceived
from rocinante.net.keepalive import KeepaliveOptions, next_check_time
from rocinante.net.listen import SocketAcceptor, attach_protocol, create_listening_socket
from rocinante.net.metadata import reason_metadata
from rocinante.net.protocol_detect import AcceptPolicy, ProtocolDetector
from rocinante.net.server_call import IncomingCall
from rocinante.net.server_connection import FastMethods, FastPathConnection, ServerConnection
from rocinante.net.server_events import CallCanceled, CallStarted
from rocinante.net.tls import describe_tls_error, names_from_certificate
from rocinante.net.tls_manager import TlsManager
from rocinante.net.tls_mux import RelayEndpoint, TlsDetectingAcceptor, start_relay
from rocinante.net.transport import GrpcProtocol

logger = logging.getLogger(__name__)

Application = Callable[[IncomingCall], None]
Http1Handler = Callable[[socket.socket, tuple[Any, ...], Sequence[str] | None], None]
"""A callback that receives an HTTP/1 socket, the client's address, and the names in the client's certificate (None for
a plaintext connection)."""

TLS_REQUIRED_MESSAGE: Final = (
    f"this port speaks TLS, but the call used plaintext: "
    f"run the command as root on a node's host, or give it a token from `rocinante access token` (ROCINANTE_TOKEN) "
    f"or the CA certificate ({error_fragments.CACERT_OPTION})"
)
_TLS_REQUIRED_RESPONSE: Final = (
    b"HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain\r\nConnection: close\r\nContent-Length: 35\r\n"
    b"Rocinante-Reason: TLS_REQUIRED\r\n\r\nthis port speaks TLS: use https://\n"
)
TLS_HANDSHAKE_TIMEOUT_S: Final = 5.0

_CHECK_INTERVAL_S: Final = 1.0


class GrpcServerProtocol(GrpcProtocol[ServerConnection]):
    """The asyncio protocol for the server side of one gRPC connection."""

    def __init__(self, server: AsyncGrpcServer, detector: ProtocolDetector, *, has_http1: bool) -> None:
        """Takes over a connection from `detector`. Set `has_http1` if the port also serves non-gRPC requests over
        HTTP/1."""
        now_s = server.loop.time()
        uses_default_keepalive = detector.is_native_client or detector.rejection_reason
        keepalive = (
            None if uses_default_keepalive else KeepaliveOptions(timeout_s=constants.THIRD_PARTY_KEEPALIVE_TIMEOUT_S)
        )
        connection: ServerConnection
        if server.fast_methods and not detector.rejection_reason:
            connection = FastPathConnection(now_s, server.fast_methods, keepalive=keepalive, has_http1=has_http1)
        else:
            connection = ServerConnection(now_s, keepalive=keepalive, has_http1=has_http1)
        super().__init__(server.loop, connection)
        self._server = server
        self._rejection_reason = detector.rejection_reason
        self.certificate_names: tuple[str, ...] = ()
        """The names in the client's TLS certificate."""
        self.calls: dict[int, IncomingCall] = {}
        self.is_native_client = detector.is_native_client
        self.drained = asyncio.Event()
        """Set when no new calls can start on this connection."""
        self.closed = asyncio.Event()
        """Set when the connection has closed."""
        self.is_closed_by_client = False
        """Whether the client's host closed the connection, as it does when the process ends. False after a timeout."""
        self._eviction_reason = ""

    # --- event loop callbacks

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._server.connections.add(self)
        self.certificate_names = names_from_certificate(transport.get_extra_info("peercert"))
        super().connection_made(transport)

    def on_data_while_paused(self) -> None:
        if self.connection.unsent_bytes > constants.UNREAD_RESPONSE_BYTES_MAX and self.transport:
            # The client keeps sending requests but does not read the responses. If only its flow-control windows are
            # full, the server must keep reading in order to receive WINDOW_UPDATE frames.
            self.transport.pause_reading()

    def resume_writing(self) -> None:
        super().resume_writing()
        if self.transport is not None:
            self.transport.resume_reading()

    def connection_lost(self, error: Exception | None) -> None:
        was_closing = self._closed_at_s is not None or self.drained.is_set() or bool(self._eviction_reason)
        self.is_closed_by_client = not was_closing and (error is None or isinstance(error, ConnectionError))
        self._server.connections.discard(self)
        super().connection_lost(error)
        self.drained.set()
        self.closed.set()

    # --- calls

    def dispatch_events(self, events: list[ConnectionEvent]) -> None:
        calls = self.calls
        for event in events:
            if type(event) is MessageReceived:
                if (call := calls.get(event.stream)) is None:
                    continue
                if call.requests is None:
                    self._on_single_request(call, event)
                else:
                    call.requests.put(event)
            elif isinstance(event, CallStarted):
                self._start_call(event)
            elif isinstance(event, ConnectionDraining):
                self.drained.set()
                self._end_streaming_calls()
            elif (call := calls.get(event.stream)) is None:
                continue
            elif isinstance(event, CallCanceled):
                del calls[call.stream]
                self._server.open_call_count -= 1
                call.notify_canceled()
            else:
                self._on_half_close(call)

    def _start_call(self, event: CallStarted) -> None:
        server = self._server
        call = self.calls[event.stream] = IncomingCall(self, event, self.loop.time())
        server.open_call_count += 1
        if server.open_call_count > server.calls_max:
            call.finish(GrpcStatus.RESOURCE_EXHAUSTED, f"too many concurrent calls (the limit is {server.calls_max})")
        elif (
            self.is_write_paused or self.connection.backlog_bytes
        ) and self.connection.unsent_bytes > constants.UNSENT_BYTES_MAX:
            call.finish(GrpcStatus.RESOURCE_EXHAUSTED, "too many unread responses on this connection")
        elif self._rejection_reason:
            call.finish(GrpcStatus.UNAUTHENTICATED, self._rejection_reason, reason_metadata(Reason.TLS_REQUIRED))
        else:
            server.application(call)

    def _on_single_request(self, call: IncomingCall, event: MessageReceived) -> None:
        if event.held_bytes:
            # The call may run for a long time, and its request must not use up the flow-control window of other calls.
            self.release_window(event)
        if call.pending_request is not None:
            call.finish(GrpcStatus.UNIMPLEMENTED, "expected one request message, received several")
        elif not event.last:
            call.pending_request = event.message
        elif call.on_message is not None:
            call.on_message(call, event.message)

    def _on_half_close(self, call: IncomingCall) -> None:
        if call.requests is not None:
            call.requests.end()
        elif call.pending_request is None:
            call.finish(GrpcStatus.UNIMPLEMENTED, "expected one request message, received none")
        elif call.on_message is not None:
            call.on_message(call, call.pending_request)

    def remove_call(self, call: IncomingCall) -> None:
        """Removes a call after its status has been sent."""
        if self.calls.pop(call.stream, None) is not None:
            self._server.open_call_count -= 1
        self.flush_soon()

    # --- shutdown

    def report_error(self, reason: str) -> None:
        if self.transport is not None:
            self._server.log_connection_error(self.transport.get_extra_info("peername"), reason)

    def check_timeouts(self, now_s: float) -> None:
        for call in [call for call in self.calls.values() if call.deadline_s is not None and call.deadline_s < now_s]:
            # A client normally cancels the call at its deadline. This handles clients that have disappeared.
            self._abort_call(call, GrpcStatus.DEADLINE_EXCEEDED, "deadline exceeded")
        super().check_timeouts(now_s)

    def _abort_call(self, call: IncomingCall, status: GrpcStatus, text: str, reason: str = "") -> None:
        call.finish(status, text, reason_metadata(reason))
        call.notify_canceled()

    def drain(self) -> None:
        """Stops accepting calls, and closes the connection once the open calls have ended."""
        self.connection.drain()
        self.flush_soon()

    def evict(self, reason: str) -> None:
        """Drains the connection like `drain`, and also ends its streaming calls with `reason`.

        The streams end after the client has stopped starting calls here, so that it reopens them on another server."""
        self._eviction_reason = reason
        self.drain()

    def _end_streaming_calls(self) -> None:
        if self._eviction_reason:
            for call in [call for call in self.calls.values() if call.requests is not None or call.has_sent_headers]:
                self._abort_call(call, GrpcStatus.UNAVAILABLE, self._eviction_reason, Reason.NOT_READY)

    def refuse_new_calls(self) -> None:
        """Ignores new calls, even if the client has not yet processed the GOAWAY."""
        self.connection.refuse_new_calls()
        self.flush()

    def terminate(self) -> None:
        """Ends all open calls with UNAVAILABLE and closes the connection."""
        for call in list(self.calls.values()):
            self._abort_call(call, GrpcStatus.UNAVAILABLE, "the server is shutting down")
        self.is_write_paused = False
        self.flush()
        self.close_transport()


class AsyncGrpcServer:
    """An asyncio gRPC server that can share its ports with an HTTP/1 handler.

    Call `listen`, `start` and `stop`, in that order. Use it only on its event loop."""

    def __init__(
        self,
        application: Application,
        *,
        calls_max: int = constants.CALLS_MAX,
        tls: TlsManager | None = None,
        http: Http1Handler | None = None,
        fast_methods: FastMethods | None = None,
    ) -> None:
        """Creates a server that passes calls to `application` and HTTP/1 connections to `http`.

        `fast_methods` handles some methods on a fast path. Calls that it cannot handle go to the application."""
        self.application = application
        self.fast_methods = fast_methods
        self._http = http
        self.accept_policy = AcceptPolicy.ACCEPT
        self.detectors: set[ProtocolDetector] = set()
        self._relay_tasks: set[asyncio.Task[None]] = set()
        """One task for each HTTP/1 connection that is relayed to the REST server."""
        self.calls_max = calls_max
        self.open_call_count = 0
        """Number of open calls across all connections."""
        self.loop = asyncio.get_running_loop()
        self.connections: set[GrpcServerProtocol] = set()
        self._sockets: list[socket.socket] = []
        self._tls = tls
        self._acceptors: list[SocketAcceptor] = []
        self._check_timer: asyncio.TimerHandle | None = None
        self._logged_at_s = float("-inf")
        self._suppressed_log_count = 0

    @property
    def is_at_connection_limit(self) -> bool:
        return len(self.detectors) + len(self.connections) + len(self._relay_tasks) >= constants.CONNECTIONS_MAX

    def log_connection_error(self, peer: tuple[str, int] | None, reason: str) -> None:
        """Logs why a client's connection is being closed.

        The messages are rate-limited, because anyone who can reach the port can trigger them."""
        now_s = self.loop.time()
        if now_s - self._logged_at_s < constants.CLIENT_ERROR_LOG_INTERVAL_S:
            self._suppressed_log_count += 1
            return
        suffix = f" ({self._suppressed_log_count} similar messages suppressed)" if self._suppressed_log_count else ""
        logger.info("closing the connection from %s: %s%s", peer[0] if peer else "a client", reason, suffix)
        self._logged_at_s, self._suppressed_log_count = now_s, 0

    def listen(self, host: str, port: int) -> int:
        """Binds a listening socket and returns its port, which the kernel selects if `port` is 0.

        May be called for several addresses. Raises OSError with a one-line message that names the endpoint."""
        listener = create_listening_socket(host, port)
        self._sockets.append(listener)
        bound_port: int = listener.getsockname()[1]
        return bound_port

    def adopt(self, listener: socket.socket) -> None:
        """Takes over a listening socket before `start`."""
        self._sockets.append(listener)

    async def start(self) -> None:
        for listener in self._sockets:
            self._start_acceptor(listener)
        self._run_periodic_check()

    async def add_listener(self, host: str, port: int) -> None:
        """Starts listening on an additional address after `start`. Raises OSError."""
        self._start_acceptor(create_listening_socket(host, port))

    def _start_acceptor(self, listener: socket.socket) -> None:
        self._acceptors.append(
            (SocketAcceptor if self._tls is None else TlsDetectingAcceptor)(listener, self._on_accepted)
        )

    async def _on_accepted(self, connection: socket.socket, peer: Any, is_tls: bool) -> None:
        if connection.family != socket.AF_UNIX:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        tls = self._tls
        detector = ProtocolDetector(self, "" if tls is None or is_tls or tls.allow_plaintext else TLS_REQUIRED_MESSAGE)
        options: dict[str, Any] = (
            {"ssl": tls.server, "ssl_handshake_timeout": TLS_HANDSHAKE_TIMEOUT_S} if tls and is_tls else {}
        )
        try:
            await attach_protocol(connection, lambda: detector, **options)
        except ssl.SSLError as error:
            self.log_connection_error(peer, describe_tls_error(error))
            raise

    def on_protocol_detected(self, detector: ProtocolDetector, *, is_http1: bool) -> None:
        """Hands a connection to the gRPC or HTTP/1 handler after its protocol has been detected."""
        transport = detector.transport
        if not is_http1 or self._http is None:
            # A TLS client negotiates the protocol with ALPN, so it can retry with HTTP/1.
            has_http1 = self._http is not None and transport.get_extra_info("sslcontext") is not None
            protocol = GrpcServerProtocol(self, detector, has_http1=has_http1)
            transport.set_protocol(protocol)
            protocol.connection_made(transport)
            protocol.handle_data(detector.initial_data)
        elif detector.rejection_reason:
            transport.write(_TLS_REQUIRED_RESPONSE)
            transport.close()
        else:
            relay = RelayEndpoint()
            transport.set_protocol(relay)
            relay.connection_made(transport)
            task = self.loop.create_task(self._relay_http1(self._http, relay, detector.initial_data))
            self._relay_tasks.add(task)
            task.add_done_callback(self._relay_tasks.discard)

    async def _relay_http1(self, http: Http1Handler, relay: RelayEndpoint, initial_data: bytes) -> None:
        """Relays an HTTP/1 connection to `http`, and waits until it closes."""
        get_info = relay.transport.get_extra_info
        peer = get_info("peername")
        certificate_names = names_from_certificate(get_info("peercert")) if get_info("sslcontext") else None
        try:
            await start_relay(relay, lambda relay_socket: http(relay_socket, peer, certificate_names), initial_data)
            await relay.closed.wait()
        except OSError as error:
            self.log_connection_error(peer, f"cannot pass it to the HTTP server: {error.strerror}")
        finally:
            relay.transport.close()

    def _run_periodic_check(self) -> None:
        now_s = self.loop.time()
        for detector in list(self.detectors):
            if now_s - detector.accepted_at_s > constants.KEEPALIVE_IDLE_S and not detector.is_deferred:
                detector.transport.abort()
        for connection in list(self.connections):
            connection.check_timeouts(now_s)
        self._check_timer = self.loop.call_at(next_check_time(now_s, _CHECK_INTERVAL_S), self._run_periodic_check)

    def set_accept_policy(self, accept_policy: AcceptPolicy) -> None:
        """Sets whether new connections from third-party gRPC clients are accepted, deferred or closed, and applies this
        to the deferred connections."""
        self.accept_policy = accept_policy
        for detector in [detector for detector in self.detectors if detector.is_deferred]:
            detector.apply_accept_policy()

    async def evict_third_party_clients(self, reason: str, *, notice_s: float, finish_s: float) -> None:
        """Moves third-party gRPC clients to other servers and rejects new ones. Returns when their calls have
        completed.

        Clients get `notice_s` seconds to acknowledge the GOAWAY, and their calls get another `finish_s` seconds to
        complete."""
        self.set_accept_policy(AcceptPolicy.REJECT)
        evicted = [connection for connection in self.connections if not connection.is_native_client]
        for connection in evicted:
            connection.evict(reason)
        if not await _wait_for_events(notice_s, [connection.drained for connection in evicted]):
            for connection in evicted:
                connection.refuse_new_calls()
        await _wait_for_events(finish_s, [connection.closed for connection in evicted])

    async def stop(self, grace_s: float) -> None:
        """Stops accepting calls, waits up to `grace_s` seconds for open calls, ends the rest, and closes all
        connections."""
        for port in self._acceptors:
            await port.close()
        for detector in list(self.detectors):
            detector.transport.abort()
        for connection in list(self.connections):
            connection.drain()
        closed_events = [connection.closed for connection in self.connections]
        if not await _wait_for_events(grace_s, closed_events):
            for connection in list(self.connections):
                connection.terminate()
            if not await _wait_for_events(constants.CLOSE_TIMEOUT_S, closed_events):
                for connection in list(self.connections):
                    connection.abort()
                await _wait_for_events(constants.CLOSE_TIMEOUT_S, closed_events)
        if self._check_timer is not None:
            self._check_timer.cancel()
        for task in self._relay_tasks:
            task.cancel()
        await asyncio.gather(*self._relay_tasks, return_exceptions=True)


async def _wait_for_events(timeout_s: float, events: Iterable[asyncio.Event]) -> bool:
    """Waits until all events are set. Returns False if the timeout expires first."""
    try:
        async with asyncio.timeout(timeout_s):
            for event in events:
                await event.wait()
    except TimeoutError:
        return False
    return True
