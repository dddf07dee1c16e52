"""Passes calls from a grpcio server to the router (`grpc: {transport: grpcio}`). The default is `net/server.py`."""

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
"""The library logs by the name of the module that has its errors, which is a private one."""


class _Cancellations(logging.Filter):
    """Drops the errors that gRPC logs, with a stack, for calls that are cancelled before their handler has begun.

    In that moment the client left, or this node stopped. Nothing was done, and nobody has to do anything.
    """

    def filter(self, record: logging.LogRecord) -> bool:
        kind = record.exc_info[0] if record.exc_info else None
        return kind is None or not issubclass(kind, asyncio.CancelledError)


_CANCELLATIONS = _Cancellations()


def options() -> list[tuple[str, int]]:
    """gRPC's channel arguments: sizes both ways, keepalive, and no second process on the same port."""
    return [
        ("grpc.so_reuseport", 0),
        ("grpc.max_receive_message_length", limits.GRPC_MESSAGE_BYTES_MAX),
        ("grpc.max_send_message_length", limits.GRPC_MESSAGE_BYTES_MAX),
        ("grpc.max_metadata_size", bounds.METADATA_BYTES_MAX),
        ("grpc.max_concurrent_streams", bounds.CALLS_MAX),
        ("grpc.keepalive_time_ms", int(bounds.KEEPALIVE_AFTER_S * 1000)),
        ("grpc.keepalive_timeout_ms", int(bounds.KEEPALIVE_TIMEOUT_S * 1000)),
        # Without this it is a minute, whatever the line above says.
        ("grpc.http2.ping_timeout_ms", int(bounds.KEEPALIVE_TIMEOUT_S * 1000)),
        ("grpc.keepalive_permit_without_calls", 1),
        ("grpc.http2.max_pings_without_data", 0),
        ("grpc.http2.min_ping_interval_without_data_ms", int(bounds.PINGED_EVERY_S_MIN * 1000)),
    ]


def _credentials(tls: Tls) -> Any:
    """The library asks for the certificate again for each connection. It cannot make a client's certificate optional,
    so it asks clients for none."""

    def now() -> Any:
        parts = tls.parts
        return grpc.ssl_server_certificate_configuration([(parts.key, parts.certificate)])

    return grpc.dynamic_ssl_server_credentials(now(), now, require_client_authentication=False)


class _StockCall(AdaptedCall):
    """A call of the library, which takes messages only whole. `end` sends its outcome."""

    names: Sequence[str] = ()
    """The library does not ask clients for a certificate."""

    def __init__(self, path: str, context: Any) -> None:
        remaining_s = context.time_remaining()
        deadline_s = None if remaining_s is None else asyncio.get_running_loop().time() + remaining_s
        super().__init__(path, tuple(context.invocation_metadata() or ()), deadline_s)
        self._context = context

    @property
    def address(self) -> str:
        """The library says `ipv4:10.1.0.7:40000`, or `ipv6:%5B::1%5D:40000`."""
        return unquote(self._context.peer().removeprefix("ipv4:").removeprefix("ipv6:"))

    async def write(self, message: bytes) -> None:
        try:
            await self._context.write(message)
        except grpc.aio.InternalError:  # the client went away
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
    """On the wire all methods look the same, whatever they take and give, so one kind of handler serves all."""

    def __init__(self, router: Router) -> None:
        self._router = router

    def service(self, details: Any) -> Any:
        return grpc.stream_stream_rpc_method_handler(partial(self._answer, details.method))

    async def _answer(self, path: str, requests: AsyncIterator[bytes], context: Any) -> None:
        call = _StockCall(path, context)
        served = self._router.find(call)
        if served is not None:
            if served.gives_many:
                # The library cannot end a call with a status while its initial metadata are on their way.
                await context.send_initial_metadata(())
            asked = requests if served.takes_many else await anext(requests, None)
            if asked is None:
                call.finish(Status.UNIMPLEMENTED, "no request, expected one")
            else:
                await self._router.carry_out(served, call, asked)
        await call.end()


class StockServer:
    """Used on its event loop only."""

    def __init__(self, router: Router, *, calls_max: int, tls: Tls | None = None) -> None:
        self._tls = tls
        logging.getLogger(GRPC_LOGGER).addFilter(_CANCELLATIONS)  # always the same filter: the logger is shared
        self._server = grpc.aio.server(
            handlers=(_Methods(router),), options=options(), maximum_concurrent_rpcs=calls_max
        )

    def listen(self, host: str, port: int) -> int:
        """Bind, and return the port, also if `port` was 0. Raises OSError with one clear line."""
        if port:
            # gRPC reports a taken port as a paragraph about its internals; a plain socket knows the reason in one word.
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
            raise OSError(f"cannot listen on {described(host, port)}: the address is taken or not of this host")
        return bound

    async def listen_also(self, host: str, port: int) -> None:
        """Raises OSError always."""
        raise OSError(f"gRPC's own library cannot listen on {described(host, port)} while it runs: restart the node")

    async def start(self) -> None:
        await self._server.start()

    def set_door(self, _door: Door) -> None:
        """Does nothing: the library answers each connection at once."""

    async def send_away(self, _why: str, *, notice_s: float, finish_s: float) -> None:
        """Does nothing: the library can send clients away only when it stops, other nodes too."""

    async def stop(self, grace_s: float) -> None:
        """Take no more calls, give open calls up to `grace_s` seconds, end them, and close."""
        await self._server.stop(grace_s)
