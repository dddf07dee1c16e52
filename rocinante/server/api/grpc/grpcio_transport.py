"""The optional grpcio transport (`grpc: {transport: grpcio}`), which passes calls from a grpcio server to the router.
The default transport is `net/server.py`."""

import asyncio
import logging
from collections.abc import AsyncIterator, Sequence
from contextlib import closing
from functools import cached_property, partial
from typing import Any, Final
from urllib.parse import unquote

import grpc

from rocinante import limits
from rocinante.errors import Reason, ResourceExhausted
from rocinante.net import constants
from rocinante.net.codes import GrpcStatus
from rocinante.net.listen import create_listening_socket, format_listen_address
from rocinante.net.protocol_detect import AcceptPolicy
from rocinante.net.tls import TlsFileContents
from rocinante.net.tls_manager import TlsManager
from rocinante.server.api.grpc.constants import GRPCIO_BUFFERED_BYTES_MAX
from rocinante.server.api.grpc.local_transport import RecordingCall
from rocinante.server.api.grpc.router import GrpcRouter

GRPC_LOGGER_NAME: Final = grpc.aio.InternalError.__module__
"""The name of grpcio's logger, which is that of the private module that defines its errors."""


class _CancellationLogFilter(logging.Filter):
    """A log filter that drops the errors, with stack traces, that grpcio logs for calls canceled before their handler
    started.

    They only mean that the client disconnected or this node stopped at that moment. Nothing was executed, and no action
    is needed."""

    def filter(self, record: logging.LogRecord) -> bool:
        error_type = record.exc_info[0] if record.exc_info else None
        return error_type is None or not issubclass(error_type, asyncio.CancelledError)


_CANCELLATION_FILTER = _CancellationLogFilter()


def channel_options() -> list[tuple[str, int]]:
    """Returns grpcio's channel arguments: message size limits in both directions, keepalive settings, and no port
    sharing with another process."""
    return [
        ("grpc.so_reuseport", 0),
        ("grpc.max_receive_message_length", limits.GRPC_MESSAGE_BYTES_MAX),
        ("grpc.max_send_message_length", limits.GRPC_RESPONSE_BYTES_MAX),
        ("grpc.max_metadata_size", constants.METADATA_BYTES_MAX),
        ("grpc.max_concurrent_streams", constants.CALLS_MAX),
        ("grpc.keepalive_time_ms", int(constants.KEEPALIVE_IDLE_S * 1000)),
        ("grpc.keepalive_timeout_ms", int(constants.KEEPALIVE_TIMEOUT_S * 1000)),
        # Without this option the timeout is one minute, regardless of `keepalive_timeout_ms`.
        ("grpc.http2.ping_timeout_ms", int(constants.KEEPALIVE_TIMEOUT_S * 1000)),
        ("grpc.keepalive_permit_without_calls", 1),
        ("grpc.http2.max_pings_without_data", 0),
        ("grpc.http2.min_ping_interval_without_data_ms", int(constants.PING_INTERVAL_S_MIN * 1000)),
    ]


def _build_credentials(tls: TlsManager, *, requires_certificates: bool) -> Any:
    """Returns server credentials that fetch the current certificate for each connection. grpcio cannot make client
    certificates optional, so it requests them from every client or from none."""

    loaded: TlsFileContents | None = None

    def fetch_changed_config() -> Any:
        # For each configuration, grpcio frees the previous one, and crashes if another handshake is about to use that.
        nonlocal loaded
        if (parts := tls.parts) == loaded:
            return None
        loaded = parts
        return grpc.ssl_server_certificate_configuration([(parts.key, parts.certificate)], parts.authority)

    return grpc.dynamic_ssl_server_credentials(
        fetch_changed_config(), fetch_changed_config, require_client_authentication=requires_certificates
    )


class _ResponseBudget:
    """The memory that all calls of a server share for assembling large responses."""

    def __init__(self) -> None:
        self._used_bytes = 0

    def reserve(self, size: int) -> None:
        """Reserves `size` bytes until `release` is called. Raises ResourceExhausted."""
        if size > GRPCIO_BUFFERED_BYTES_MAX:
            raise ResourceExhausted(
                f"the response would be {size} bytes, but the grpcio transport sends at most "
                f"{GRPCIO_BUFFERED_BYTES_MAX}: set a limit",
                reason=Reason.RESPONSE_TOO_LARGE,
            )
        if self._used_bytes + size > GRPCIO_BUFFERED_BYTES_MAX:
            raise ResourceExhausted("other large responses are still being sent: retry later, or set a limit")
        self._used_bytes += size

    def release(self, size: int) -> None:
        self._used_bytes -= size


class _GrpcioCall(RecordingCall):
    """A call received through grpcio, which sends only complete messages, and only one at a time. `send_outcome` sends
    its response and status."""

    supports_chunks = True

    def __init__(self, path: str, context: Any, budget: _ResponseBudget) -> None:
        remaining_s = context.time_remaining()
        deadline_s = None if remaining_s is None else asyncio.get_running_loop().time() + remaining_s
        super().__init__(path, tuple(context.invocation_metadata() or ()), deadline_s)
        self._context = context
        self._budget = budget
        self._reserved_bytes = 0
        self._chunks: list[bytes] = []
        self._unfinished_writes = 0
        """Includes failed and canceled writes, after which grpcio accepts no further message."""
        self._background_write: asyncio.Task[None] | None = None
        self._has_ended = False

    @cached_property
    def certificate_names(self) -> Sequence[str]:
        """The common name and then the subject alternative names of the client's verified certificate, if any."""
        properties = self._context.auth_context()
        names = (*properties.get("x509_common_name", ()), *properties.get("x509_subject_alternative_name", ()))
        return tuple(dict.fromkeys(name.decode(errors="replace") for name in names))

    @property
    def address(self) -> str:
        """The client's address and port, converted from grpcio's format `ipv4:10.1.0.7:40000` or
        `ipv6:%5B::1%5D:40000`."""
        return unquote(self._context.peer().removeprefix("ipv4:").removeprefix("ipv6:"))

    def start_message(self, size: int) -> None:
        self._budget.reserve(size)
        self._reserved_bytes = size

    async def write_part(self, part: bytes) -> None:
        self._chunks.append(part)

    def try_write(self, *messages: bytes, is_urgent: bool = False) -> bool:  # noqa: ARG002  (grpcio cannot flush)
        """Starts to send a single message in the background, unless an earlier one is still in flight."""
        if self._unfinished_writes or self._has_ended or len(messages) > 1:
            return False
        self._unfinished_writes += 1
        self._background_write = asyncio.create_task(self._send(messages[0]))
        return True

    async def write(self, message: bytes) -> None:
        self._unfinished_writes += 1
        await self._wait_for_background_write()
        await self._send(message)

    async def _wait_for_background_write(self) -> None:
        if self._background_write is not None:
            await asyncio.shield(self._background_write)

    async def _send(self, message: bytes) -> None:
        try:
            await self._context.write(message)
        except grpc.aio.InternalError:  # the client has disconnected
            raise asyncio.CancelledError from None
        self._unfinished_writes -= 1

    def close(self) -> None:
        """Releases the call's resources, whether or not its outcome was sent."""
        self._has_ended = True
        self._chunks.clear()
        self.message = None
        self._budget.release(self._reserved_bytes)
        if self._background_write is not None:
            self._background_write.cancel()

    async def send_outcome(self) -> None:
        self._has_ended = True
        await self._wait_for_background_write()
        if self._chunks and self.status is GrpcStatus.OK:
            self.message = b"".join(self._chunks)
            self._chunks.clear()
        self._context.set_trailing_metadata(tuple(self.trailing_metadata))
        if self.message is not None:
            await self.write(self.message)
        if self.status is not GrpcStatus.OK:
            try:
                await self._context.abort(grpc.StatusCode[self.status.name], self.text)
            except grpc.aio.InternalError:
                raise asyncio.CancelledError from None


class _GrpcioHandler(grpc.GenericRpcHandler):  # type: ignore[misc]  # grpc has no types
    """A grpcio handler that serves every method as a bidirectional stream. Unary and streaming methods are identical on
    the wire."""

    def __init__(self, router: GrpcRouter) -> None:
        self._router = router
        self._budget = _ResponseBudget()

    def service(self, details: Any) -> Any:
        return grpc.stream_stream_rpc_method_handler(partial(self._handle_call, details.method))

    async def _handle_call(self, path: str, requests: AsyncIterator[bytes], context: Any) -> None:
        with closing(_GrpcioCall(path, context, self._budget)) as call:
            await self._serve(call, requests, context)

    async def _serve(self, call: _GrpcioCall, requests: AsyncIterator[bytes], context: Any) -> None:
        route = self._router.admit(call)
        if route is not None:
            if route.is_server_streaming:
                # grpcio cannot send a status while the initial metadata is still in flight.
                await context.send_initial_metadata(())
            payload = requests if route.is_client_streaming else await anext(requests, None)
            if payload is None:
                call.finish(GrpcStatus.UNIMPLEMENTED, "expected one request message, received none")
            else:
                await self._router.dispatch(route, call, payload)
        await call.send_outcome()


class GrpcioServer:
    """A gRPC server based on the grpcio library. Used on its event loop only."""

    def __init__(
        self, router: GrpcRouter, *, calls_max: int, tls: TlsManager | None = None, has_peers: bool = False
    ) -> None:
        self._tls = tls
        self._has_peers = has_peers
        # The logger is shared, so reuse one filter instance.
        logging.getLogger(GRPC_LOGGER_NAME).addFilter(_CANCELLATION_FILTER)
        self._server = grpc.aio.server(
            handlers=(_GrpcioHandler(router),), options=channel_options(), maximum_concurrent_rpcs=calls_max
        )

    def listen(self, host: str, port: int) -> int:
        """Binds the address and returns the bound port, which the OS chooses if `port` is 0. Raises OSError with a
        one-line message."""
        if port:
            # grpcio reports a port in use with a paragraph about its internals. An ordinary socket gives a concise
            # reason.
            create_listening_socket(host, port).close()
        try:
            bound_port: int
            if self._tls is None:
                bound_port = self._server.add_insecure_port(format_listen_address(host, port))
            else:
                bound_port = self._server.add_secure_port(
                    format_listen_address(host, port),
                    _build_credentials(
                        self._tls, requires_certificates=self._has_peers and self._tls.files.requires_peer_certificates
                    ),
                )
        except RuntimeError:
            bound_port = 0
        if not bound_port:
            raise OSError(
                f"cannot listen on {format_listen_address(host, port)}: the address is in use or does not "
                "belong to this host"
            )
        return bound_port

    async def add_listener(self, host: str, port: int) -> None:
        """Always raises OSError, because grpcio cannot add a listening address while it runs."""
        raise OSError(
            f"the grpcio transport cannot start listening on {format_listen_address(host, port)} while it is running: "
            "restart the node"
        )

    async def start(self) -> None:
        await self._server.start()

    def set_accept_policy(self, _policy: AcceptPolicy) -> None:
        """Ignores the policy for accepting or deferring new connections, because grpcio accepts every connection
        immediately."""

    async def evict_third_party_clients(self, _reason: str, *, notice_s: float, finish_s: float) -> None:
        """Does nothing, because grpcio cannot drain only some clients: it drains connections only when it stops, and
        then includes those of peer nodes."""

    async def stop(self, grace_s: float) -> None:
        """Stops accepting calls, gives in-flight calls up to `grace_s` seconds to finish, cancels the rest, and closes
        the server."""
        await self._server.stop(grace_s)
