"""Tells watch clients how fresh their copy is, with one linearizable read for all of them (`WatchHeartbeat`).

A heartbeat says nothing about what the stream has delivered, so it may accompany any response. A node that cannot reach
a quorum sends none, and its clients' copies age."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from rocinante.errors import RocinanteError
from rocinante.pb.v1 import flow_pb2 as pb
from rocinante.server.api.grpc import constants
from rocinante.server.api.grpc.call import GrpcSharedResources


class HeartbeatSource:
    """Produces heartbeats, as serialized response fields, while any watch wants them."""

    def __init__(self, shared: GrpcSharedResources, on_heartbeat: Callable[[bytes], None]) -> None:
        self._shared = shared
        self._on_heartbeat = on_heartbeat
        self._subscriber_count = 0
        self._task: asyncio.Task[None] | None = None
        self.latest = b""
        """The last periodic heartbeat, if any."""

    @contextmanager
    def subscribe(self) -> Iterator[None]:
        self._subscriber_count += 1
        task = self._task = self._task or asyncio.create_task(self._run())
        try:
            yield
        finally:
            self._subscriber_count -= 1
            if not self._subscriber_count:
                task.cancel()
                self._task = None
                self.latest = b""

    def read_clock(self) -> bytes:
        """Returns a heartbeat without an index, with which a client relates the node's clock to its own."""
        return _encode_heartbeat(self._shared.now_s(), 0)

    async def confirm(self) -> bytes:
        """Returns a new heartbeat, or empty bytes if the cluster does not confirm this node's state in time."""
        node = self._shared.node
        requested_s = self._shared.now_s()
        try:
            await self._shared.bridge.wait(node.read(linearizable=True, timeout_s=constants.WATCH_HEARTBEAT_TIMEOUT_S))
        except RocinanteError:
            return b""
        return _encode_heartbeat(requested_s, node.state.position.index)

    async def _run(self) -> None:
        while True:
            extra_s = min(self._subscriber_count / constants.WATCH_SENDS_PER_S, constants.WATCH_HEARTBEAT_EXTRA_S_MAX)
            await asyncio.sleep(constants.WATCH_IDLE_PROGRESS_S + extra_s)
            if heartbeat := await self.confirm():
                self.latest = heartbeat
                self._on_heartbeat(heartbeat)


def _encode_heartbeat(clock_s: float, index: int) -> bytes:
    heartbeat = pb.WatchHeartbeat(clock_ms=int(clock_s * 1000), index=index)
    return pb.WatchFlowsResponse(heartbeat=heartbeat).SerializeToString()
