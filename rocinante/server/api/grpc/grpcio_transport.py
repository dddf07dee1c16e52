"""The optional grpcio transport (`grpc: {transport: grpcio}`), which passes calls from a grpcio server to the router.
The default transport is `net/server.py`."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Sequence
from functools import partial
from typing import Any, Final
from urllib.parse import unquote

import grpc

from rocinante import limits
from rocinante.net import bounds
from rocinante.net.codes import Status
from rocinante.net.listen import bound_socket, described
from rocinante.net.protocol_detect import Door
from rocinante.net.tls import Tls
from rocinante.server.api.grpc.local_transport import AdaptedCall
from rocinante.server.api.grpc.router import Router

GRPC_LOGGER: Final = grpc.aio.InternalError.__module__
"""The name of grpcio's logger, which is that of the private module that defines its errors."""


class _Cancellations(logging.Filter):
    """A log filter that drops the errors, with stack traces, that grpcio logs for calls canceled before their handler
    started.

    They only mean that the client disconnected or this node stopped at that moment. Nothing was executed, and no action
    is needed."""

    def filter(self, record: logging.LogRecord) -> bool:
        kind = record.exc_info[0] if record.exc_info else None
        return kind is None or not issubclass(kind, asyncio.CancelledError)


_CANCELLATIONS = _Cancellations()


def options() -> list[tuple[str, int]]:
    """Returns grpcio's channel arguments: message size limits in both directions, keepalive settings, and no port
    sharing with another process."""
    return [
        ("grpc.so_reuseport", 0),
        ("grpc.max_receive_message_length", limits.GRPC_MESSAGE_BYTES_MAX),
        ("grpc.max_send_message_length", limits.GRPC_MESSAGE_BYTES_MAX),
        ("grpc.max_metadata_size", bounds.METADATA_BYTES_MAX),
        ("grpc.max_concurrent_streams", bounds.CALLS_MAX),
        ("grpc.keepalive_time_ms", int(bounds.KEEPALIVE_AFTER_S * 1000)),
        ("grpc.keepalive_timeout_ms", int(bounds.KEEPALIVE_TIMEOUT_S * 1000)),
        # Without this option the timeout is one minute, regardless of `keepalive_timeout_ms`.
        ("grpc.http2.ping_timeout_ms", int(bounds.KEEPALIVE_TIMEOUT_S * 1000)),
        ("grpc.keepalive_permit_without_calls", 1),
        ("grpc.http2.max_pings_without_data", 0),
        ("grpc.http2.min_ping_interval_without_data_ms", int(bounds.PINGED_EVERY_S_MIN * 1000)),
    ]


def _credentials(tls: Tls) -> Any:
    """Returns server credentials that fetch the current certificate for each connection. grpcio cannot make client
    certificates optional, so it does not request any."""

    def now() -> Any:
        parts = tls.parts
        return grpc.ssl_server_certificate_configuration([(parts.key, parts.certificate)])

    return grpc.dynamic_ssl_server_credentials(now(), now, require_client_authentication=False)


class _StockCall(AdaptedCall):
    """A call received through grpcio, which can only send complete messages. `send_outcome` sends its response and
    status."""

    names: Sequence[str] = ()
    """Always empty, because the grpcio transport does not request client certificates."""

    def __init__(self, path: str, context: Any) -> None:
        remaining_s = context.time_remaining()
        deadline_s = None if remaining_s is None else asyncio.get_running_loop().time() + remaining_s
        super().__init__(path, tuple(context.invocation_metadata() or ()), deadline_s)
        self._context = context

    @property
    def address(self) -> str:
        """The client's address and port, converted from grpcio's format `ipv4:10.1.0.7:40000` or
        `ipv6:%5B::1%5D:40000`."""
        return unquote(self._context.peer().removeprefix("ipv4:").removeprefix("ipv6:"))

    async def write(self, message: bytes) -> None:
        try:
            await self._context.write(message)
        except grpc.aio.InternalError:  # the client has disconnected
            raise asyncio.CancelledError from None

    def write_now(self, _message: bytes) -> bool:
        return False

    async def end(self) -> None:
        self._context.set_trailing_metadata(tuple(self.trailing))
        if self.message is not None:
            await self.write(self.message)
        if self.status is not Status.OK:
            try:
                await self._context.abort(grpc.StatusCode[self.status.name], self.text)
            except grpc.aio.InternalError:
                raise asyncio.CancelledError from None


class _Methods(grpc.GenericRpcHandler):  # type: ignore[misc]  # grpc has no types
    """A grpcio handler that serves every method as a bidirectional stream. Unary and streaming methods are identical on
    the wire."""

    def __init__(self, router: Router) -> None:
        self._router = router

    def service(self, details: Any) -> Any:
        return grpc.stream_stream_rpc_method_handler(partial(self._answer, details.method))

    async def _answer(self, path: str, requests: AsyncIterator[bytes], context: Any) -> None:
        call = _StockCall(path, context)
        served = self._router.find(call)
        if served is not None:
            if served.gives_many:
                # grpcio cannot send a status while the initial metadata is still in flight.
                await context.send_initial_metadata(())
            asked = requests if served.takes_many else await anext(requests, None)
            if asked is None:
                call.finish(Status.UNIMPLEMENTED, "expected one request message, received none")
            else:
                await self._router.carry_out(served, call, asked)
        await call.end()


class StockServer:
    """A gRPC server based on the grpcio library. Used on its event loop only."""

    def __init__(self, router: Router, *, calls_max: int, tls: Tls | None = None) -> None:
        self._tls = tls
        logging.getLogger(GRPC_LOGGER).addFilter(_CANCELLATIONS)  # the logger is shared, so reuse one filter instance
        self._server = grpc.aio.server(
            handlers=(_Methods(router),), options=options(), maximum_concurrent_rpcs=calls_max
        )

    def listen(self, host: str, port: int) -> int:
        """Binds the address and returns the bound port, which the OS chooses if `port` is 0. Raises OSError with a
        one-line message."""
        if port:
            # grpcio reports a port in use with a paragraph about its internals. An ordinary socket gives a concise
            # reason.
            bound_socket(host, port).close()
        try:
            bound: int
            if self._tls is None:
                bound = self._server.add_insecure_port(described(host, port))
            else:
                bound = self._server.add_secure_port(described(host, port), _credentials(self._tls))
        except RuntimeError:
            bound = 0
        if not bound:
            raise OSError(f"cannot listen on {described(host, port)}: the address is in use or does not belong to this host")
        return bound

    async def listen_also(self, host: str, port: int) -> None:
        """Always raises OSError, because grpcio cannot add a listening address while it runs."""
        raise OSError(f"the grpcio transport cannot start listening on {described(host, port)} while it is running: restart the node")

    async def start(self) -> None:
        await self._server.start()

    def set_door(self, _door: Door) -> None:
        """Ignores the accept policy, because grpcio accepts every connection immediately."""

    async def send_away(self, _why: str, *, notice_s: float, finish_s: float) -> None:
        """Skips draining, because grpcio can only drain connections when it stops, and then includes those of peers."""

    async def stop(self, grace_s: float) -> None:
        """Stops accepting calls, gives in-flight calls up to `grace_s` seconds to finish, cancels the rest, and closes
        the server."""
        await self._server.stop(grace_s)
