"""Opens connections to the nodes of other datacenters, and waits until another datacenter has applied a write of this
one. For that, it sends a request to a node of the other datacenter, which answers when the write is applied.
"""

from __future__ import annotations

import asyncio
from concurrent.futures import Future
from typing import Any, Final

from rocinante import limits, protocol_texts
from rocinante.config import ClusterConfig, Datacenter
from rocinante.errors import ResourceExhausted, Unavailable
from rocinante.formats.links import LinkState, LinkView
from rocinante.net.client import CallFailed, ClientCarrier
from rocinante.net.codes import Status
from rocinante.net.dial import Dial, dial, of_it, why
from rocinante.net.keepalive import Keepalive
from rocinante.net.tokens import Keyring, bearer_metadata
from rocinante.pb.v1 import link_pb2 as pb
from rocinante.runtime_env import REAL, Surroundings
from rocinante.server.interfaces import LinkPoint, NodePort, ReadPoint

REACHED: Final = "/rocinante.v1.Link/Reached"
_WAITING_MAX: Final = 10_000
_BEGINNING_S: Final = 0.02
_HEDGE_S: Final = 1.0
"""The longest wait for one node's response before the request is also sent to the next node."""

LEADER_KEY: Final = "rocinante-leader"
"""A key in the trailing metadata of a node's answers. An error that gRPC makes itself does not have it."""


def _down(datacenter: str, problem: str = "") -> Unavailable:
    what = f"the link to {datacenter} is down" + (f" ({problem})" if problem else "")
    return Unavailable(f"{what}: the write is done here, and goes there when the link is back")


class Reaching:
    """Waits for other datacenters (see the module). Any thread may call `wait`."""

    def __init__(self, node: NodePort, config: ClusterConfig, dialer: Dialer) -> None:
        self._loop: asyncio.AbstractEventLoop | None = None
        self._node = node
        self._config = config
        self._dialer = dialer
        self._channels: dict[str, asyncio.Task[ClientCarrier]] = {}
        self._preferred: dict[str, str] = {}
        """For each datacenter, the endpoint that confirmed the last request."""
        self._waiting = 0

    def start(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop

    def adopt(self, config: ClusterConfig) -> None:
        """Applies a new configuration, and closes connections to nodes that it no longer names. Closes all connections.
        Must be called on the loop."""
        self._config = config
        known = {endpoint for each in config.datacenters for endpoint in each.endpoints}
        self._close([endpoint for endpoint in self._channels if endpoint not in known])

    @property
    def started(self) -> bool:
        return self._loop is not None

    @property
    def loop(self) -> asyncio.AbstractEventLoop:
        """The event loop of the links. Raises Unavailable before the start."""
        if self._loop is None:
            raise Unavailable(f"{protocol_texts.NOT_READY}: the links have not started")
        return self._loop

    def wait(self, view: LinkView, index: int, timeout_s: float | None) -> Future[ReadPoint]:
        """Waits until another datacenter has applied a log index. Raises ResourceExhausted, and Unavailable if no node
        of that datacenter reads from here."""
        if view.out_state is LinkState.DOWN:
            raise _down(view.datacenter)
        if self._waiting >= _WAITING_MAX:
            raise ResourceExhausted(f"{_WAITING_MAX} wait for other datacenters already")
        wait_s = min(timeout_s or limits.REQUEST_TIMEOUT_S, limits.REQUEST_TIMEOUT_S_MAX)
        return asyncio.run_coroutine_threadsafe(self._read_point(view.datacenter, index, wait_s), self.loop)

    def wait_handed_on(self, hub: str, origin: str, point: LinkPoint, timeout_s: float) -> Future[LinkPoint]:
        return asyncio.run_coroutine_threadsafe(self._ask(hub, origin, point, timeout_s), self.loop)

    async def _read_point(self, datacenter: str, index: int, timeout_s: float) -> ReadPoint:
        own, state, began_s = self._config.datacenter, self._node.state, self.loop.time()
        try:
            async with asyncio.timeout(timeout_s):
                # a position has the incarnation and the epoch, which a new cluster or a new leader lacks at first
                while not state.incarnation or (state.rules.causal_links and not state.links.history.current):
                    await asyncio.sleep(_BEGINNING_S)
        except TimeoutError:
            raise Unavailable(
                "the links here have not begun: no other datacenter has answered yet, or a node is older"
            ) from None
        left_s = max(0.001, timeout_s - (self.loop.time() - began_s))
        point = LinkPoint(state.incarnation, state.index_to_have(own, index), state.links.history.current)
        return ReadPoint((await self._ask(datacenter, own, point, left_s)).index, 0)

    async def _ask(self, datacenter: str, origin: str, point: LinkPoint, timeout_s: float) -> LinkPoint:
        asked = next((each for each in self._config.datacenters if each.name == datacenter), None)
        if asked is None:
            raise Unavailable(f"{datacenter} is none of the datacenters in the configuration here")
        request = pb.ReachedRequest(
            cluster=self._config.name,
            datacenter=origin,
            place=pb.LinkPlace(incarnation=point.incarnation, index=point.index, epoch=point.epoch),
            timeout_ms=int(timeout_s * 1000),
        )
        self._waiting += 1
        try:
            return await self._answer(asked, request, timeout_s)
        finally:
            self._waiting -= 1

    async def _answer(self, datacenter: Datacenter, request: pb.ReachedRequest, timeout_s: float) -> LinkPoint:
        """Returns the first confirmation from any node of a datacenter. Each node knows what its cluster has applied.

        The node that confirmed the last request is tried first. The next one is tried as soon as an attempt fails or is
        slow. A slow attempt stays open, because a silent host cannot be told from a link that lags.
        """
        preferred = self._preferred.get(datacenter.name)
        untried = sorted(datacenter.endpoints, key=lambda endpoint: endpoint != preferred)
        hedge_s = min(_HEDGE_S, timeout_s / max(1, len(untried)))
        attempts: dict[asyncio.Task[LinkPoint | CallFailed], str] = {}
        problem = ""
        try:
            while untried or attempts:
                if untried:
                    endpoint = untried.pop(0)
                    attempts[asyncio.create_task(self._attempt(endpoint, request, timeout_s))] = endpoint
                await asyncio.wait(attempts, timeout=hedge_s if untried else None, return_when=asyncio.FIRST_COMPLETED)
                for attempt in [each for each in attempts if each.done()]:
                    endpoint, result = attempts.pop(attempt), attempt.result()
                    if not isinstance(result, CallFailed):
                        self._preferred[datacenter.name] = endpoint
                        return result
                    if result.status is not Status.UNAVAILABLE:
                        raise Unavailable(f"{datacenter.name} has not confirmed the write: {result.text}")
                    if any(key == LEADER_KEY for key, _ in result.metadata):
                        problem = result.text
        finally:
            for attempt in attempts:
                attempt.cancel()
        raise _down(datacenter.name, problem)

    async def _attempt(self, endpoint: str, request: pb.ReachedRequest, timeout_s: float) -> LinkPoint | CallFailed:
        """Sends the request to one node, and returns its confirmation or the failure."""
        try:
            channel = await self._channel(endpoint)
            raw = await channel.ask(
                REACHED, request.SerializeToString(), self._dialer.metadata() or (), timeout_s=timeout_s
            )
        except Unavailable as error:
            return CallFailed(Status.UNAVAILABLE, error.message)
        except CallFailed as failure:
            return failure
        response = pb.ReachedResponse.FromString(raw)
        return LinkPoint(response.incarnation, response.index, response.epoch, response.own_index)

    async def _channel(self, endpoint: str) -> ClientCarrier:
        """Returns the connection to a node, which all requests share. Opens it again if it has ended. Raises
        Unavailable."""
        dialling = self._channels.get(endpoint)
        if dialling is None or (dialling.done() and not _is_usable(dialling)):
            dialling = self._channels[endpoint] = asyncio.create_task(self._dialer.open(endpoint))
            # Retrieve the exception of a dial that outlives its requests, or asyncio logs it as unhandled.
            dialling.add_done_callback(_is_usable)
        return await asyncio.shield(dialling)

    def stop(self) -> None:
        """Closes all connections. Must be called on the loop."""
        self._close(list(self._channels))

    def _close(self, endpoints: list[str]) -> None:
        for endpoint in endpoints:
            dialling = self._channels.pop(endpoint)
            if _is_usable(dialling):
                dialling.result().close()
            dialling.cancel()


def _is_usable(dialling: asyncio.Task[ClientCarrier]) -> bool:
    return dialling.done() and not dialling.cancelled() and not dialling.exception() and dialling.result().is_usable


MESSAGE_BYTES_MAX: Final = 64 << 20
_KEEPALIVE: Final = Keepalive(after_s=2.0, timeout_s=4.0)
"""The other side counts as alive while its connection has traffic or answers to pings. So a node that needs long to
prepare an answer, or sends it over a slow line, does not count as dead."""
_DIAL_S: Final = 3.0
_DIAL_S_MAX: Final = 9.0
"""The longest time limit of an attempt. It grows after several failures, because a slow machine may need more time for
TLS."""


class Dialer:
    """Opens connections, with the tokens of the node's keyring."""

    def __init__(self, keyring: Keyring | None = None, dial: Dial = dial, around: Surroundings = REAL) -> None:
        self._keyring = keyring or Keyring()
        self._dial = dial
        self.around = around

    def metadata(self) -> Any:
        return bearer_metadata(self._keyring.tokens.presented)

    async def open(self, endpoint: str, failures: int = 0) -> ClientCarrier:
        """Connects to a node of another datacenter. More `failures` before this attempt give it more time. Raises
        Unavailable."""
        try:
            async with asyncio.timeout(min(max(1, failures) * _DIAL_S, _DIAL_S_MAX)):
                return await self._dial(endpoint, message_bytes_max=MESSAGE_BYTES_MAX, keepalive=_KEEPALIVE)
        except OSError as error:  # TimeoutError too
            raise Unavailable(of_it(error, why(error, endpoint))) from None
