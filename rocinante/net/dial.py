"""Opens gRPC channels to other nodes. All outgoing node connections are created here.

The addresses of a host name are tried until one connects (`AddressRace`). An unresponsive address delays the next
attempt only by `ATTEMPT_DELAY_S`, as in RFC 8305, section 5. While no address responds, the name is resolved again, so
that a node that has just moved is found despite a stale DNS response."""

from __future__ import annotations

import asyncio
import errno
import random
import socket
import ssl
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final, Generic, TypeVar

from rocinante import limits
from rocinante.identity import is_ip, split_endpoint
from rocinante.net.client import CallFailed, ClientCarrier
from rocinante.net.client_connection import ClientConnection
from rocinante.net.keepalive import Keepalive
from rocinante.net.resolver import RESOLVER, Addresses, Resolver, why_unknown
from rocinante.net.tls import Tls, problem_of

__all__ = ["SILENT", "CallFailed", "Dial", "address_of", "dial", "of_it", "why"]

Dial = Callable[..., Awaitable[ClientCarrier]]
"""The type of `dial` or a replacement for it, with the TLS settings already bound. Takes the endpoint."""
_KEEPALIVE = Keepalive()
SILENT: Final = "cannot be reached"
"""The result of `describe_dial_error` if no specific cause is known."""


async def dial(
    endpoint: str,
    *,
    keepalive: Keepalive = _KEEPALIVE,
    message_bytes_max: int = limits.GRPC_MESSAGE_BYTES_MAX,
    tls: Tls | None = None,
    resolver: Resolver = RESOLVER,
) -> ClientCarrier:
    """Connects to `ADDRESS:PORT`. A host name is resolved, and all of its addresses are tried.

    Raises OSError, also for TLS errors. Use `describe_dial_error` to format it."""
    host, port = split_endpoint(endpoint)
    connect = partial(_connect, endpoint, port, keepalive, message_bytes_max, tls)
    if is_ip(host):
        return await connect(host)
    return await Race(host, resolver, connect, lambda late: late.close()).run()


async def _connect(
    endpoint: str, port: int, keepalive: Keepalive, message_bytes_max: int, tls: Tls | None, address: str
) -> ClientCarrier:
    """Connects to one IP address of the endpoint."""
    loop = asyncio.get_running_loop()

    async def connect(scheme: str, **options: Any) -> ClientCarrier:
        connection = ClientConnection(
            loop.time(),
            endpoint,
            scheme=scheme,
            keepalive=keepalive,
            message_bytes_max=message_bytes_max,
            has_direct_frames=True,
        )
        made = ClientCarrier(loop, connection)
        try:
            await loop.create_connection(lambda: made, address, port, **options)
        except BaseException as error:
            made.forsake(error)
            raise
        leave_port_to_servers(made)
        return made

    if tls is None:
        return await connect("http")
    try:
        return await connect("https", ssl=tls.client, server_hostname=split_endpoint(endpoint)[0])
    except (ssl.SSLError, ConnectionResetError, ConnectionAbortedError) as error:
        if not tls.plain or isinstance(error, ssl.SSLCertVerificationError):
            raise
    return await connect("http")  # the peer has not enabled TLS yet


def address_of(channel: ClientCarrier) -> str:
    """Returns the remote IP address of a new channel, or "" if it is already closed."""
    place = channel.transport.get_extra_info("peername") if channel.transport is not None else None
    return str(place[0]) if place else ""


def leave_port_to_servers(made: ClientCarrier) -> None:
    """Sets SO_REUSEADDR so that a node on this host can listen on the connection's ephemeral port.

    Otherwise, that node could not start until the kernel has dropped the connection's state. Raises
    ConnectionRefusedError after a TCP self-connect, which means that nothing was listening on the port."""
    transport = made.transport
    if transport is None:
        return  # already closed
    own = transport.get_extra_info("socket")
    own.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    if transport.get_extra_info("sockname") == transport.get_extra_info("peername"):
        transport.abort()
        raise ConnectionRefusedError(errno.ECONNREFUSED, "no process is listening on the port")


def why(error: OSError, endpoint: str = "", resolver: Resolver = RESOLVER) -> str:
    """Returns a human-readable reason why `dial` failed for the endpoint."""
    if isinstance(error, socket.gaierror):
        return f"cannot be resolved yet ({why_unknown(error)})"
    if isinstance(error, TimeoutError) and endpoint and resolver.is_asking(split_endpoint(endpoint)[0]):
        return "cannot be resolved yet (the DNS resolver is not responding)"
    return problem_of(error) or SILENT


def of_it(error: OSError, said: str) -> str:
    """Turns the result of `describe_dial_error` into a full clause, such as `it cannot be reached`."""
    return said if problem_of(error) else f"it {said}"


C = TypeVar("C")

NEXT_S: Final = 0.25
"""Time to wait for a connection attempt before also trying the next address."""
AGAIN_S: Final = 0.5
"""Time without a response from any address after which the host name is resolved again."""


class Race(Generic[C]):
    """Connects to a host name by racing its IP addresses (Happy Eyeballs). Each instance is used once.

    `connect` connects to an IP address. `close` closes a connection that lost the race."""

    def __init__(
        self, host: str, resolver: Resolver, connect: Callable[[str], Awaitable[C]], close: Callable[[C], object]
    ) -> None:
        self._host, self._resolver = host, resolver
        self._connect, self._close = connect, close
        self._tries: set[asyncio.Task[C]] = set()
        self._looking: asyncio.Task[Addresses] | None = None
        self._waiting: list[str] = []
        """Addresses that have not been tried yet."""
        self._known: set[str] = set()
        self._problem: OSError | None = None

    async def run(self) -> C:
        """Returns the first connection that succeeds. Raises OSError if all addresses fail."""
        try:
            self._look()
            while True:
                if self._waiting:
                    self._tries.add(asyncio.ensure_future(self._try(self._waiting.pop())))
                won = await self._wait()
                if won is not None:
                    return won
        finally:
            self._end()

    async def _try(self, address: str) -> C:
        return await self._connect(address)

    def _look(self) -> None:
        self._looking = asyncio.ensure_future(self._resolver.resolve(self._host))

    async def _wait(self) -> C | None:
        """Waits until an attempt or lookup completes or the next step is due. Returns the connection if one
        succeeded."""
        running: set[asyncio.Task[C] | asyncio.Task[Addresses]] = {*self._tries}
        if self._looking is not None:
            running.add(self._looking)
        if not running:
            if self._waiting:
                return None
            raise self._problem or OSError(f"host name {self._host} has no IP address")
        pause_s = NEXT_S if self._waiting else AGAIN_S
        done, _ = await asyncio.wait(running, timeout=pause_s, return_when=asyncio.FIRST_COMPLETED)
        if self._looking in done:
            self._learn()
        for each in self._tries & done:
            self._tries.discard(each)
            try:
                return each.result()
            except OSError as error:
                self._problem = error
        if not done and self._looking is None and not self._waiting:
            self._look()
        return None

    def _learn(self) -> None:
        """Queues the new addresses from a completed DNS lookup."""
        assert self._looking is not None
        looked, self._looking = self._looking, None
        try:
            found = looked.result()
        except OSError as error:
            self._problem = self._problem or error
            return
        new = [address for address in found if address not in self._known]
        self._known.update(new)
        # Shuffle, so that a stale address that accepts connections is not tried first on every dial.
        self._waiting += random.sample(new, len(new))

    def _end(self) -> None:
        """Cancels the pending lookup and attempts, and closes connections that completed together with the winner."""
        if self._looking is not None:
            self._looking.cancel()
            self._looking.add_done_callback(_seen)
        for each in self._tries:
            each.cancel()
            each.add_done_callback(self._let_go)

    def _let_go(self, late: asyncio.Task[C]) -> None:
        if not late.cancelled() and late.exception() is None:
            self._close(late.result())


def _seen(looked: asyncio.Task[Addresses]) -> None:
    """Retrieves a lookup's exception so that asyncio does not log it as never retrieved."""
    if not looked.cancelled():
        looked.exception()
