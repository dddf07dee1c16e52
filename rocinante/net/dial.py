"""The one place that opens a channel to another node.

All addresses of a host name are tried until one answers (`Race`). A silent address holds up the others only for
`NEXT_S` (RFC 8305, section 5, has the same delay). While no address answers, the name is looked up again, so that a
node that has just moved is found although the first answer was old."""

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
"""`dial`, or a function in its place. Its TLS is set already, the endpoint is not."""
_KEEPALIVE = Keepalive()
SILENT: Final = "cannot be reached"
"""The answer of `why` where nothing more is known."""


async def dial(
    endpoint: str,
    *,
    keepalive: Keepalive = _KEEPALIVE,
    message_bytes_max: int = limits.GRPC_MESSAGE_BYTES_MAX,
    tls: Tls | None = None,
    resolver: Resolver = RESOLVER,
) -> ClientCarrier:
    """Connect to `ADDRESS:PORT`. A host name is looked up, and all of its addresses are tried. Raises OSError, which
    `why` describes, also for errors of TLS."""
    host, port = split_endpoint(endpoint)
    connect = partial(_connect, endpoint, port, keepalive, message_bytes_max, tls)
    if is_ip(host):
        return await connect(host)
    return await Race(host, resolver, connect, lambda late: late.close()).run()


async def _connect(
    endpoint: str, port: int, keepalive: Keepalive, message_bytes_max: int, tls: Tls | None, address: str
) -> ClientCarrier:
    """Connects to an IP address of the endpoint."""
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
    return await connect("http")  # the other node has not changed over to TLS yet


def address_of(channel: ClientCarrier) -> str:
    """The IP address to which a new channel leads; "" if it is closed already."""
    place = channel.transport.get_extra_info("peername") if channel.transport is not None else None
    return str(place[0]) if place else ""


def leave_port_to_servers(made: ClientCarrier) -> None:
    """Let a node of this host listen on the port that the kernel chose for this end. Otherwise the node could not start
    until the kernel has forgotten the connection. Raises ConnectionRefusedError if the kernel connected the port to
    itself, because nobody listened there."""
    transport = made.transport
    if transport is None:
        return  # it is closed already
    own = transport.get_extra_info("socket")
    own.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    if transport.get_extra_info("sockname") == transport.get_extra_info("peername"):
        transport.abort()
        raise ConnectionRefusedError(errno.ECONNREFUSED, "nobody listens there")


def why(error: OSError, endpoint: str = "", resolver: Resolver = RESOLVER) -> str:
    """Why `dial` to this endpoint failed, for people."""
    if isinstance(error, socket.gaierror):
        return f"has no address yet ({why_unknown(error)})"
    if isinstance(error, TimeoutError) and endpoint and resolver.is_asking(split_endpoint(endpoint)[0]):
        return "has no address yet (the resolver does not answer)"
    return problem_of(error) or SILENT


def of_it(error: OSError, said: str) -> str:
    """What `why` said, as a clause: `it cannot be reached`."""
    return said if problem_of(error) else f"it {said}"


C = TypeVar("C")

NEXT_S: Final = 0.25
"""After this time without an answer the next address is tried, too."""
AGAIN_S: Final = 0.5
"""After this time without an answer from any address the name is looked up again."""


class Race(Generic[C]):
    """One dial. `connect` connects to an IP address, and `close` closes a connection that came too late."""

    def __init__(
        self, host: str, resolver: Resolver, connect: Callable[[str], Awaitable[C]], close: Callable[[C], object]
    ) -> None:
        self._host, self._resolver = host, resolver
        self._connect, self._close = connect, close
        self._tries: set[asyncio.Task[C]] = set()
        self._looking: asyncio.Task[Addresses] | None = None
        self._waiting: list[str] = []
        """Addresses that were not tried yet."""
        self._known: set[str] = set()
        self._problem: OSError | None = None

    async def run(self) -> C:
        """The first connection that comes about. Raises OSError when no address is left."""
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
        """Waits until something has ended, or it is time for the next step. Returns a connection if there is one."""
        running: set[asyncio.Task[C] | asyncio.Task[Addresses]] = {*self._tries}
        if self._looking is not None:
            running.add(self._looking)
        if not running:
            if self._waiting:
                return None
            raise self._problem or OSError(f"{self._host} has no address")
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
        """Takes the result of a lookup."""
        assert self._looking is not None
        looked, self._looking = self._looking, None
        try:
            found = looked.result()
        except OSError as error:
            self._problem = self._problem or error
            return
        new = [address for address in found if address not in self._known]
        self._known.update(new)
        # In any order: a wrong address that takes connections must not come first at every dial.
        self._waiting += random.sample(new, len(new))

    def _end(self) -> None:
        """Gives up what is under way. Connections that came at the same moment as the first one are closed."""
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
    """Otherwise asyncio complains that nobody has looked at an error."""
    if not looked.cancelled():
        looked.exception()
