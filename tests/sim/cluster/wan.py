"""A simulated WAN between datacenters, with gRPC streams over links that can be slow, lossy or partitioned.

A stream is ordered and reliable, so packet loss only causes delay. It breaks when the process at either end exits or
after a long partition. Requests are served by the real `server/api/grpc/link.py`, without the gRPC layer."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import grpc
from google.protobuf.message import Message

from rocinante import limits
from rocinante.errors import RocinanteError
from rocinante.net import codes
from rocinante.net.dial import CallFailed
from rocinante.pb.v1 import link_pb2 as pb
from rocinante.server.api.grpc.futures import FutureBridge
from rocinante.server.api.grpc.link import LinkService
from rocinante.server.auth.principal import ANYBODY
from rocinante.server.interfaces import ReadPoint
from tests.sim.scheduler import World, current_host

if TYPE_CHECKING:
    from tests.sim.cluster.host import Host


AGAIN_S: Final = 0.2
"""Delay until lost data is retransmitted."""
LOOK_S: Final = 0.5
"""Interval at which a stream checks that both ends are still running and connected."""
KEEPALIVE_S: Final = 7.0
"""A partition that lasts this long breaks the streams on the link."""


class Status(NamedTuple):
    """The final status of a stream."""

    code: Any
    text: str = ""

    def error(self) -> CallFailed:
        return CallFailed(codes.Status(self.code.value[0]), self.text)


class Wan:
    """The simulated links between all datacenters. `hosts` maps each endpoint to the host that listens on it."""

    def __init__(self, world: World) -> None:
        self.world = world
        random = world.random
        self.delay_s = random.choice((0.0005, 0.01, 0.04, 0.15))
        """Minimum one-way delay."""
        self.loss = random.choice((0.0, 0.0, 0.01, 0.1))
        self.window = random.choice((1, 3, 64))
        """Maximum number of unread messages in a stream."""
        self.hosts: dict[str, Host] = {}
        """Endpoint → host."""
        self.cut: set[tuple[str, str]] = set()
        """Partitioned (source, target) pairs of datacenters."""
        self.later: set[str] = set()
        """Endpoints of hosts that joined an existing cluster."""

    def delay(self) -> float:
        late = AGAIN_S if self.world.chance() < self.loss else 0.0
        return self.delay_s * (1 + 0.5 * self.world.chance()) + late

    def is_cut(self, source: Host, target: Host) -> bool:
        return (source.config.datacenter, target.config.datacenter) in self.cut

    def heal(self) -> None:
        self.cut.clear()
        self.loss = 0.0


class Pipe:
    """One direction of a stream. The source host calls `write`, and the target host calls `read`."""

    def __init__(self, wan: Wan, source: Host, target: Host) -> None:
        self._wan, self._world = wan, wan.world
        self._source, self._target = source, target
        self._target_life = target.life
        self._way: deque[bytes | Status] = deque()
        self._there: deque[bytes | Status] = deque()
        self._last = 0.0
        self._reader: asyncio.Future[None] | None = None
        self._writer: asyncio.Future[None] | None = None
        self._broken: Status | None = None
        self.other: Pipe | None = None
        """The opposite direction, which closes when this one does."""

    async def write(self, message: bytes) -> None:
        """Sends a message, waiting while the window is full. Raises `CallFailed` if the other end has closed the
        stream."""
        while self._broken is None and len(self._way) + len(self._there) >= self._wan.window:
            self._writer = self._source.loop.create_future()
            await self._writer
        if self._broken is not None:
            raise self._broken.error()
        self.put(message)

    def break_off(self, status: Status) -> None:
        """Notifies the sender that the other end has stopped reading."""
        self._broken = status
        self._make_room()

    def put(self, item: bytes | Status) -> None:
        self._way.append(item)
        self._last = max(self._last, self._world.now + self._wan.delay())  # preserve order, as TCP does
        self._world.at(self._last - self._world.now, None, "stream", self._arrive)

    def _arrive(self) -> None:
        if self._wan.is_cut(self._source, self._target):
            self._world.at(AGAIN_S, None, "stream", self._arrive)
        elif self._target.life == self._target_life:
            item = self._way.popleft()
            self._world.at(0.0, self._target, "stream", lambda: self.take(item))

    def take(self, item: bytes | Status) -> None:
        """Queues an item that has arrived at the receiver."""
        if isinstance(item, Status) and self.other is not None:
            self.other.break_off(item)
        self._there.append(item)
        if self._reader is not None and not self._reader.done():
            self._reader.set_result(None)

    async def read(self) -> bytes | Status:
        while not self._there:
            self._reader = self._target.loop.create_future()
            await self._reader
        if isinstance(self._there[0], Status):
            return self._there[0]  # keep the status, so that later reads return it too
        self._world.at(self._wan.delay(), self._source, "stream", self._make_room)
        return self._there.popleft()

    def _make_room(self) -> None:
        if self._writer is not None and not self._writer.done():
            self._writer.set_result(None)


class Stream:
    """A bidirectional call in progress, which also serves as the client's call object."""

    unfinished_bytes = 0

    def __init__(self, wan: Wan, path: str, client: Host, server: Host) -> None:
        self.path = path
        self.client, self.server = client, server
        self.requests, self.responses = Pipe(wan, client, server), Pipe(wan, server, client)
        self.responses.other = self.requests
        self._wan, self._world = wan, wan.world
        self._lives = (client.life, server.life)
        self._task: asyncio.Task[None] | None = None
        self._ended = False
        self._cut_s = 0.0
        self._world.at(wan.delay(), None, "stream", self._open)
        self._world.at(LOOK_S, None, "stream", self._look)

    def _open(self) -> None:
        if self._ended:
            return
        if self._wan.is_cut(self.client, self.server):
            self._world.at(AGAIN_S, None, "stream", self._open)
        elif self.server.up and self.server.life == self._lives[1]:
            self._world.at(0.0, self.server, "stream", self._serve)

    def _serve(self) -> None:
        self._task = self.server.loop.create_task(self.server.serve(self))

    def _look(self) -> None:
        """Breaks the stream if the process at either end has exited or the link has been partitioned for too long."""
        if self._ended:
            return
        cut = self._wan.is_cut(self.client, self.server) or self._wan.is_cut(self.server, self.client)
        self._cut_s = self._cut_s + LOOK_S if cut else 0.0
        gone = (self.client.life, self.server.life) != self._lives
        if self._cut_s >= KEEPALIVE_S or (gone and not cut):
            self._break()
        else:
            self._world.at(LOOK_S, None, "stream", self._look)

    def _break(self) -> None:
        self._ended = True
        if self.server.life == self._lives[1]:
            self._world.at(0.0, self.server, "stream", self._cancel)
        if self.client.life == self._lives[0]:
            self._world.at(0.0, self.client, "stream", self._tell_client)

    def _tell_client(self) -> None:
        self.responses.take(Status(grpc.StatusCode.UNAVAILABLE, "connection lost"))

    def _cancel(self) -> None:
        if self._task is not None:
            self._task.cancel()

    # --- client side, with the interface of the product's call object

    async def write(self, message: bytes) -> None:
        await self.requests.write(message)

    async def read(self) -> bytes | None:
        item = await self.responses.read()
        if not isinstance(item, Status):
            return item
        self._ended = True
        if item.code is not grpc.StatusCode.OK:
            raise item.error()
        return None

    def cancel(self) -> None:
        if not self._ended:
            self._ended = True
            if self.server.life == self._lives[1]:
                self._world.at(self._wan.delay(), self.server, "stream", self._cancel)


class Channel:
    """A fake of `rocinante.net.dial.Channel`, connected to the server process that accepted the dial."""

    def __init__(self, client: Host, server: Host) -> None:
        self._client, self._server = client, server
        self._life = server.life

    @property
    def is_usable(self) -> bool:
        return self._server.up and self._server.life == self._life

    def call(self, path: str, metadata: object = (), *, timeout_s: float | None = None) -> Stream:
        return Stream(self._client.wan, path, self._client, self._server)

    async def ask(self, path: str, request: bytes, metadata: object = (), *, timeout_s: float) -> bytes:
        call = self.call(path)
        try:
            async with asyncio.timeout(timeout_s):
                await call.write(request)
                answer = await call.read()
                assert answer is not None
                return answer
        except TimeoutError:
            raise CallFailed(codes.Status.DEADLINE_EXCEEDED, "timed out waiting for the response") from None
        finally:
            call.cancel()

    def close(self) -> None:
        """Does nothing, because the streams close on their own."""


async def dial(endpoint: str, **_options: object) -> Channel:
    """Connects from the current host to an endpoint, replacing `rocinante.net.dial.dial`. Blocks while the link is
    partitioned."""
    client: Host = current_host()
    wan = client.wan
    await asyncio.sleep(wan.delay() + wan.delay())
    while True:
        server = wan.hosts.get(endpoint)
        if server is None or not (wan.is_cut(client, server) or wan.is_cut(server, client)):
            break
        await asyncio.sleep(AGAIN_S)
    if server is None or not server.up or not server.node.replica.admission.enabled:
        raise ConnectionRefusedError
    if endpoint in wan.later:
        wan.world.count("connections to hosts that joined later")
    return Channel(client, server)


PULL: Final = "/rocinante.v1.Link/Pull"


class _Call:
    """A fake of the server-side gRPC call context."""

    by = ANYBODY

    def __init__(self, host: Host, stream: Stream) -> None:
        self._host, self._stream = host, stream

    def timeout_s(self) -> float:
        return limits.REQUEST_TIMEOUT_S

    async def read(self, *, linearizable: bool) -> ReadPoint:
        return await asyncio.wrap_future(self._host.node.read(linearizable=linearizable))

    async def write(self, message: Message) -> None:
        if (links := self._host.oracle.states.links) is not None:
            links.speaks(self._host)
        await self._stream.responses.write(message.SerializeToString())


class LinkServer:
    """Runs the real link service for one generation of a host."""

    def __init__(self, host: Host) -> None:
        self._host = host
        names = {"cluster": host.config.name, "datacenter": host.config.datacenter}
        calls: Any = SimpleNamespace(
            node=host.node,
            bridge=FutureBridge(host.loop),  # type: ignore[arg-type]  # implements the part of a loop that the bridge uses
            leader=SimpleNamespace(status=lambda: SimpleNamespace(**names, role=host.core.role.public)),
            offload=self._offload,
            read_keys=self._offload,
        )
        self._service = LinkService(calls)

    async def _offload(self, work: Callable[..., Any], *arguments: Any, **_: bool) -> Any:
        """Runs `work` as a worker thread would, so that other events can occur before it starts and before its result
        is seen."""
        await asyncio.sleep(self._host.apply_delay())
        result = work(*arguments)
        await asyncio.sleep(self._host.apply_delay())
        return result

    async def serve(self, stream: Stream) -> None:
        end = Status(grpc.StatusCode.OK)
        try:
            await self._answer(stream)
        except RocinanteError as error:
            end = Status(grpc.StatusCode[error.code.value], error.message)
        except Exception as error:
            self._host.world.fail(error)
            raise
        stream.responses.put(end)

    async def _answer(self, stream: Stream) -> None:
        call: Any = _Call(self._host, stream)
        if stream.path == PULL:
            await self._service.pull(call, self._requests(stream))
            return
        request = pb.ReachedRequest.FromString(await stream.requests.read())  # type: ignore[arg-type]  # the first item is never a status
        answer = await self._service.reached(call, request)
        await stream.responses.write(answer.SerializeToString())

    @staticmethod
    async def _requests(stream: Stream) -> AsyncIterator[pb.PullRequest]:
        while True:
            raw = await stream.requests.read()
            if isinstance(raw, Status):
                return
            yield pb.PullRequest.FromString(raw)
