"""Opens gRPC channels to other nodes. All outgoing node connections are created here.

The addresses of a host name are tried until one connects (`HappyEyeballsConnector`). An unresponsive address delays the
next attempt only by `ATTEMPT_DELAY_S`, as in RFC 8305, section 5. While no address responds, the name is resolved
again, so that a node that has just moved is found despite a stale DNS response."""

import asyncio
import errno
import random
import socket
import ssl
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final

from rocinante import limits
from rocinante.identity import is_ip, split_endpoint
from rocinante.net.client import CallFailed, GrpcClientProtocol
from rocinante.net.client_connection import ClientConnection
from rocinante.net.keepalive import KeepaliveOptions
from rocinante.net.resolver import RESOLVER, HostResolver, IpAddresses, describe_lookup_error
from rocinante.net.tls import describe_tls_error
from rocinante.net.tls_manager import TlsManager

__all__ = [
    "UNREACHABLE",
    "CallFailed",
    "DialFunction",
    "describe_dial_error",
    "dial",
    "format_dial_error_clause",
    "peer_address",
]

DialFunction = Callable[..., Awaitable[GrpcClientProtocol]]
"""The type of `dial` or a replacement for it, with the TLS settings already bound. Takes the endpoint."""
_DEFAULT_KEEPALIVE = KeepaliveOptions()
UNREACHABLE: Final = "cannot be reached"
"""The result of `describe_dial_error` if no specific cause is known."""


async def dial(
    endpoint: str,
    *,
    keepalive: KeepaliveOptions = _DEFAULT_KEEPALIVE,
    message_bytes_max: int = limits.GRPC_MESSAGE_BYTES_MAX,
    tls: TlsManager | None = None,
    resolver: HostResolver = RESOLVER,
) -> GrpcClientProtocol:
    """Connects to `ADDRESS:PORT`. A host name is resolved, and all of its addresses are tried.

    Raises OSError, also for TLS errors. Use `describe_dial_error` to format it."""
    host, port = split_endpoint(endpoint)
    connect = partial(_connect_to_address, endpoint, port, keepalive, message_bytes_max, tls)
    if is_ip(host):
        return await connect(host)
    return await HappyEyeballsConnector(host, resolver, connect, lambda loser: loser.close()).connect_first()


async def _connect_to_address(
    endpoint: str, port: int, keepalive: KeepaliveOptions, message_bytes_max: int, tls: TlsManager | None, address: str
) -> GrpcClientProtocol:
    """Connects to one IP address of the endpoint."""
    loop = asyncio.get_running_loop()

    async def open_connection(scheme: str, *, sends_token: bool = True, **options: Any) -> GrpcClientProtocol:
        connection = ClientConnection(
            loop.time(),
            endpoint,
            scheme=scheme,
            keepalive=keepalive,
            message_bytes_max=message_bytes_max,
            is_node=True,
            sends_token=sends_token,
        )
        channel = GrpcClientProtocol(loop, connection)
        try:
            await loop.create_connection(lambda: channel, address, port, **options)
        except BaseException as error:
            channel.abort_connection_attempt(error)
            raise
        allow_local_port_reuse(channel)
        return channel

    if tls is None:
        return await open_connection("http")
    try:
        return await open_connection("https", ssl=tls.client, server_hostname=split_endpoint(endpoint)[0])
    except (ssl.SSLError, ConnectionResetError, ConnectionAbortedError) as error:
        if not tls.allow_plaintext or isinstance(error, ssl.SSLCertVerificationError):
            raise
    # The peer has not enabled TLS yet.
    return await open_connection("http", sends_token=not tls.withholds_token_in_plaintext)


def peer_address(channel: GrpcClientProtocol) -> str:
    """Returns the remote IP address of a new channel, or "" if it is already closed."""
    peername = channel.transport.get_extra_info("peername") if channel.transport is not None else None
    return str(peername[0]) if peername else ""


def allow_local_port_reuse(channel: GrpcClientProtocol) -> None:
    """Sets SO_REUSEADDR so that a node on this host can listen on the connection's ephemeral port.

    Otherwise, that node could not start until the kernel has dropped the connection's state. Raises
    ConnectionRefusedError after a TCP self-connect, which means that nothing was listening on the port."""
    transport = channel.transport
    if transport is None:
        return  # already closed
    sock = transport.get_extra_info("socket")
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    if transport.get_extra_info("sockname") == transport.get_extra_info("peername"):
        transport.abort()
        raise ConnectionRefusedError(errno.ECONNREFUSED, "no process is listening on the port")


def describe_dial_error(error: OSError, endpoint: str = "", resolver: HostResolver = RESOLVER) -> str:
    """Returns a human-readable reason why `dial` failed for the endpoint."""
    if isinstance(error, socket.gaierror):
        return f"cannot be resolved yet ({describe_lookup_error(error)})"
    if isinstance(error, TimeoutError) and endpoint and resolver.is_resolving(split_endpoint(endpoint)[0]):
        return "cannot be resolved yet (the DNS resolver is not responding)"
    return describe_tls_error(error) or UNREACHABLE


def format_dial_error_clause(error: OSError, description: str) -> str:
    """Turns the result of `describe_dial_error` into a full clause, such as `it cannot be reached`."""
    return description if describe_tls_error(error) else f"it {description}"


ATTEMPT_DELAY_S: Final = 0.25
"""Time to wait for a connection attempt before also trying the next address."""
RESOLVE_RETRY_S: Final = 0.5
"""Time without a response from any address after which the host name is resolved again."""


class HappyEyeballsConnector[C]:
    """Connects to a host name by racing its IP addresses (Happy Eyeballs). Each instance is used once.

    `connect` connects to an IP address. `close` closes a connection that lost the race."""

    def __init__(
        self, host: str, resolver: HostResolver, connect: Callable[[str], Awaitable[C]], close: Callable[[C], object]
    ) -> None:
        self._host, self._resolver = host, resolver
        self._connect, self._close = connect, close
        self._attempts: set[asyncio.Task[C]] = set()
        self._lookup: asyncio.Task[IpAddresses] | None = None
        self._untried: list[str] = []
        """Addresses that have not been tried yet."""
        self._known_addresses: set[str] = set()
        self._last_error: OSError | None = None

    async def connect_first(self) -> C:
        """Returns the first connection that succeeds. Raises OSError if all addresses fail."""
        try:
            self._start_lookup()
            while True:
                if self._untried:
                    self._attempts.add(asyncio.ensure_future(self._attempt_connection(self._untried.pop())))
                winner = await self._wait_for_progress()
                if winner is not None:
                    return winner
        finally:
            self._cancel_pending()

    async def _attempt_connection(self, address: str) -> C:
        return await self._connect(address)

    def _start_lookup(self) -> None:
        self._lookup = asyncio.ensure_future(self._resolver.resolve(self._host))

    async def _wait_for_progress(self) -> C | None:
        """Waits until an attempt or lookup completes or the next step is due. Returns the connection if one
        succeeded."""
        running: set[asyncio.Task[C] | asyncio.Task[IpAddresses]] = {*self._attempts}
        if self._lookup is not None:
            running.add(self._lookup)
        if not running:
            if self._untried:
                return None
            raise self._last_error or OSError(f"host name {self._host} has no IP address")
        timeout_s = ATTEMPT_DELAY_S if self._untried else RESOLVE_RETRY_S
        done, _ = await asyncio.wait(running, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
        if self._lookup in done:
            self._handle_lookup_result()
        for attempt in self._attempts & done:
            self._attempts.discard(attempt)
            try:
                return attempt.result()
            except OSError as error:
                self._last_error = error
        if not done and self._lookup is None and not self._untried:
            self._start_lookup()
        return None

    def _handle_lookup_result(self) -> None:
        """Queues the new addresses from a completed DNS lookup."""
        assert self._lookup is not None
        lookup, self._lookup = self._lookup, None
        try:
            addresses = lookup.result()
        except OSError as error:
            self._last_error = self._last_error or error
            return
        new_addresses = [address for address in addresses if address not in self._known_addresses]
        self._known_addresses.update(new_addresses)
        # Shuffle, so that a stale address that accepts connections is not tried first on every dial.
        self._untried += random.sample(new_addresses, len(new_addresses))

    def _cancel_pending(self) -> None:
        """Cancels the pending lookup and attempts, and closes connections that completed together with the winner."""
        if self._lookup is not None:
            self._lookup.cancel()
            self._lookup.add_done_callback(_consume_exception)
        for attempt in self._attempts:
            attempt.cancel()
            attempt.add_done_callback(self._close_unused_connection)

    def _close_unused_connection(self, loser: asyncio.Task[C]) -> None:
        if not loser.cancelled() and loser.exception() is None:
            self._close(loser.result())


def _consume_exception(lookup: asyncio.Task[IpAddresses]) -> None:
    """Retrieves a lookup's exception so that asyncio does not log it as never retrieved."""
    if not lookup.cancelled():
        lookup.exception()
