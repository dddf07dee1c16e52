"""A simulated WAN between datacenters, with gRPC streams over links that can be slow, lossy or partitioned.

A stream is ordered and reliable, so packet loss only causes delay. It breaks when the process at either end exits or
after a long partition. Requests are served by the real `server/api/grpc/datacenter_link.py`, without the gRPC layer."""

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
from rocinante.server.api.grpc.datacenter_link import DatacenterLinkService
from rocinante.server.api.grpc.futures import FutureBridge
from rocinante.server.auth.principal import UNRESTRICTED_PRINCIPAL
from rocinante.server.interfaces import ReadPoint
from tests.sim.scheduler import Scheduler, current_host

if TYPE_CHECKING:
    from tests.sim.cluster.host import Host


RETRANSMIT_DELAY_S: Final = 0.2
"""Delay until lost data is retransmitted."""
LIVENESS_INTERVAL_S: Final = 0.5
"""Interval at which a stream checks that both ends are still running and connected."""
KEEPALIVE_TIMEOUT_S: Final = 7.0
"""A partition that lasts this long breaks the streams on the link."""


class StreamStatus(NamedTuple):
    """The final status of a stream."""

    code: Any
    text: str = ""

    def to_error(self) -> CallFailed:
        return CallFailed(codes.GrpcStatus(self.code.value[0]), self.text)


class Wan:
    """The simulated links between all datacenters. `hosts` maps each endpoint to the host that listens on it."""

    def __init__(self, scheduler: Scheduler) -> None:
        self.scheduler = scheduler
        random = scheduler.random
        self.delay_s = random.choice((0.0005, 0.01, 0.04, 0.15))
        """Minimum one-way delay."""
        self.loss = random.choice((0.0, 0.0, 0.01, 0.1))
        self.window = random.choice((1, 3, 64))
        """Maximum number of unread messages in a stream."""
        self.hosts: dict[str, Host] = {}
        """Endpoint → host."""
        self.partitioned: set[tuple[str, str]] = set()
        """Partitioned (source, target) pairs of datacenters."""
        self.joined_endpoints: set[str] = set()
        """Endpoints of hosts that joined an existing cluster."""

    def delay(self) -> float:
        retransmit_s = RETRANSMIT_DELAY_S if self.scheduler.random_float() < self.loss else 0.0
        return self.delay_s * (1 + 0.5 * self.scheduler.random_float()) + retransmit_s

    def is_partitioned(self, source: Host, target: Host) -> bool:
        return (source.config.datacenter, target.config.datacenter) in self.partitioned

    def heal(self) -> None:
        self.partitioned.clear()
        self.loss = 0.0


class StreamPipe:
    """One direction of a stream. The source host calls `write`, and the target host calls `read`."""

    def __init__(self, wan: Wan, source: Host, target: Host) -> None:
        self._wan, self._scheduler = wan, wan.scheduler
        self._source, self._target = source, target
        self._target_generation = target.generation
        self._in_flight: deque[bytes | StreamStatus] = deque()
        self._received: deque[bytes | StreamStatus] = deque()
        self._last_delivery_at = 0.0
        self._reader: asyncio.Future[None] | None = None
        self._writer: asyncio.Future[None] | None = None
        self._abort_status: StreamStatus | None = None
        self.stall_after_next_s = 0.0
        """Time for which nothing is delivered after the next message."""
        self.reverse: StreamPipe | None = None
        """The opposite direction, which closes when this one does."""

    async def write(self, message: bytes) -> None:
        """Sends a message, waiting while the window is full. Raises `CallFailed` if the other end has closed the
        stream."""
        while self._abort_status is None and len(self._in_flight) + len(self._received) >= self._wan.window:
            self._writer = self._source.loop.create_future()
            await self._writer
        if self._abort_status is not None:
            raise self._abort_status.to_error()
        self.put(message)

    def abort_writes(self, status: StreamStatus) -> None:
        """Notifies the sender that the other end has stopped reading."""
        self._abort_status = status
        self._wake_writer()

    def put(self, item: bytes | StreamStatus) -> None:
        self._in_flight.append(item)
        # Preserve order, as TCP does.
        self._last_delivery_at = max(self._last_delivery_at, self._scheduler.now + self._wan.delay())
        self._scheduler.schedule(self._last_delivery_at - self._scheduler.now, None, "stream", self._deliver_next)
        self._last_delivery_at += self.stall_after_next_s
        self.stall_after_next_s = 0.0

    def _deliver_next(self) -> None:
        if self._wan.is_partitioned(self._source, self._target):
            self._scheduler.schedule(RETRANSMIT_DELAY_S, None, "stream", self._deliver_next)
        elif self._target.generation == self._target_generation:
            item = self._in_flight.popleft()
            self._scheduler.schedule(0.0, self._target, "stream", lambda: self.on_message(item))

    def on_message(self, item: bytes | StreamStatus) -> None:
        """Queues an item that has arrived at the receiver."""
        if isinstance(item, StreamStatus) and self.reverse is not None:
            self.reverse.abort_writes(item)
        self._received.append(item)
        if self._reader is not None and not self._reader.done():
            self._reader.set_result(None)

    async def peek(self) -> bytes | StreamStatus:
        """Waits for the next item, and returns it without consuming it."""
        while not self._received:
            self._reader = self._target.loop.create_future()
            await self._reader
        return self._received[0]

    async def read(self) -> bytes | StreamStatus:
        if isinstance(await self.peek(), StreamStatus):
            return self._received[0]  # keep the status, so that later reads return it too
        self._scheduler.schedule(self._wan.delay(), self._source, "stream", self._wake_writer)
        return self._received.popleft()

    def _wake_writer(self) -> None:
        if self._writer is not None and not self._writer.done():
            self._writer.set_result(None)


class WanStream:
    """A bidirectional call in progress, which also serves as the client's call object."""

    partial_message_bytes = 0

    def __init__(self, wan: Wan, path: str, client: Host, server: Host) -> None:
        self.path = path
        self.client, self.server = client, server
        self.requests, self.responses = StreamPipe(wan, client, server), StreamPipe(wan, server, client)
        self.responses.reverse = self.requests
        self._wan, self._scheduler = wan, wan.scheduler
        self._generations = (client.generation, server.generation)
        self._task: asyncio.Task[None] | None = None
        self._is_closed = False
        self._partitioned_s = 0.0
        self._scheduler.schedule(wan.delay(), None, "stream", self._open)
        self._scheduler.schedule(LIVENESS_INTERVAL_S, None, "stream", self._check_liveness)

    def _open(self) -> None:
        if self._is_closed:
            return
        if self._wan.is_partitioned(self.client, self.server):
            self._scheduler.schedule(RETRANSMIT_DELAY_S, None, "stream", self._open)
        elif self.server.up and self.server.generation == self._generations[1]:
            self._scheduler.schedule(0.0, self.server, "stream", self._serve)

    def _serve(self) -> None:
        self._task = self.server.loop.create_task(self.server.serve_link(self))

    def _check_liveness(self) -> None:
        """Breaks the stream if the process at either end has exited or the link has been partitioned for too long."""
        if self._is_closed:
            return
        is_partitioned = self._wan.is_partitioned(self.client, self.server) or self._wan.is_partitioned(
            self.server, self.client
        )
        self._partitioned_s = self._partitioned_s + LIVENESS_INTERVAL_S if is_partitioned else 0.0
        has_exited = (self.client.generation, self.server.generation) != self._generations
        if self._partitioned_s >= KEEPALIVE_TIMEOUT_S or (has_exited and not is_partitioned):
            self._abort()
        else:
            self._scheduler.schedule(LIVENESS_INTERVAL_S, None, "stream", self._check_liveness)

    def _abort(self) -> None:
        self._is_closed = True
        if self.server.generation == self._generations[1]:
            self._scheduler.schedule(0.0, self.server, "stream", self._cancel_handler)
        if self.client.generation == self._generations[0]:
            self._scheduler.schedule(0.0, self.client, "stream", self._notify_client)

    def _notify_client(self) -> None:
        self.responses.on_message(StreamStatus(grpc.StatusCode.UNAVAILABLE, "connection lost"))

    def _cancel_handler(self) -> None:
        if self._task is not None:
            self._task.cancel()

    # --- client side, with the interface of the product's call object

    async def write(self, message: bytes) -> None:
        await self.requests.write(message)

    async def read(self) -> bytes | None:
        item = await self.responses.read()
        if not isinstance(item, StreamStatus):
            return item
        self._is_closed = True
        if item.code is not grpc.StatusCode.OK:
            raise item.to_error()
        return None

    def cancel(self) -> None:
        if not self._is_closed:
            self._is_closed = True
            if self.server.generation == self._generations[1]:
                self._scheduler.schedule(self._wan.delay(), self.server, "stream", self._cancel_handler)


class WanChannel:
    """A fake of `rocinante.net.dial.Channel`, connected to the server process that accepted the dial."""

    def __init__(self, client: Host, server: Host) -> None:
        self._client, self._server = client, server
        self._generation = server.generation

    @property
    def is_usable(self) -> bool:
        return self._server.up and self._server.generation == self._generation

    def call(self, path: str, metadata: object = (), *, timeout_s: float | None = None) -> WanStream:
        return WanStream(self._client.wan, path, self._client, self._server)

    async def unary_call(self, path: str, request: bytes, metadata: object = (), *, timeout_s: float) -> bytes:
        call = self.call(path)
        try:
            async with asyncio.timeout(timeout_s):
                await call.write(request)
                response = await call.read()
                assert response is not None
                return response
        except TimeoutError:
            raise CallFailed(codes.GrpcStatus.DEADLINE_EXCEEDED, "timed out waiting for the response") from None
        finally:
            call.cancel()

    def close(self) -> None:
        """Does nothing, because the streams close on their own."""


async def dial(endpoint: str, **_options: object) -> WanChannel:
    """Connects from the current host to an endpoint, replacing `rocinante.net.dial.dial`. Blocks while the link is
    partitioned."""
    client: Host = current_host()
    wan = client.wan
    await asyncio.sleep(wan.delay() + wan.delay())
    while True:
        server = wan.hosts.get(endpoint)
        if server is None or not (wan.is_partitioned(client, server) or wan.is_partitioned(server, client)):
            break
        await asyncio.sleep(RETRANSMIT_DELAY_S)
    if server is None or not server.up or not server.node.replica.admission.enabled:
        raise ConnectionRefusedError
    if endpoint in wan.joined_endpoints:
        wan.scheduler.count("connections to hosts that joined later")
    return WanChannel(client, server)


PULL_PATH: Final = "/rocinante.v1.Link/Pull"


class _FakeCallContext:
    """A fake of the server-side gRPC call context."""

    principal = UNRESTRICTED_PRINCIPAL

    def __init__(self, host: Host, stream: WanStream) -> None:
        self._host, self._stream = host, stream

    def timeout_s(self) -> float:
        return limits.REQUEST_TIMEOUT_S

    async def read(self, *, linearizable: bool) -> ReadPoint:
        return await asyncio.wrap_future(self._host.node.read(linearizable=linearizable))

    async def write(self, message: Message) -> None:
        if (links := self._host.oracle.states.links) is not None:
            links.before_send(self._host)
        await self._stream.responses.write(message.SerializeToString())


class LinkServer:
    """Runs the real link service for one generation of a host."""

    def __init__(self, host: Host) -> None:
        self._host = host
        names = {"cluster": host.config.name, "datacenter": host.config.datacenter}
        calls: Any = SimpleNamespace(
            node=host.node,
            # Implements the part of a loop that the bridge uses.
            bridge=FutureBridge(host.loop),  # type: ignore[arg-type]
            leader=SimpleNamespace(status=lambda: SimpleNamespace(**names, role=host.core.role.public_name)),
            offload=self._offload,
            read_keys=self._offload,
        )
        self._service = DatacenterLinkService(calls)

    async def _offload(self, work: Callable[..., Any], *arguments: Any, **_: bool) -> Any:
        """Runs `work` as a worker thread would, so that other events can occur before it starts and before its result
        is seen."""
        await asyncio.sleep(self._host.apply_delay())
        result = work(*arguments)
        await asyncio.sleep(self._host.apply_delay())
        return result

    async def serve(self, stream: WanStream) -> None:
        status = StreamStatus(grpc.StatusCode.OK)
        try:
            await self._dispatch(stream)
        except RocinanteError as error:
            status = StreamStatus(grpc.StatusCode[error.code.value], error.message)
        except Exception as error:
            self._host.scheduler.fail(error)
            raise
        stream.responses.put(status)

    async def _dispatch(self, stream: WanStream) -> None:
        call: Any = _FakeCallContext(self._host, stream)
        if stream.path == PULL_PATH:
            await self._service.pull(call, self._iter_requests(stream))
            return
        # The first item is never a status.
        request = pb.ReachedRequest.FromString(await stream.requests.read())  # type: ignore[arg-type]
        response = await self._service.wait_position_replicated(call, request)
        await stream.responses.write(response.SerializeToString())

    @staticmethod
    async def _iter_requests(stream: WanStream) -> AsyncIterator[pb.PullRequest]:
        while True:
            raw = await stream.requests.read()
            if isinstance(raw, StreamStatus):
                return
            yield pb.PullRequest.FromString(raw)
