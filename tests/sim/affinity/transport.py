"""Replaces the client's gRPC connections. A site has three addresses, even if they all lead to one node."""

import asyncio
from collections import Counter, deque
from collections.abc import AsyncIterator, Collection, Sequence
from concurrent.futures import Future
from copy import copy
from functools import partial
from math import inf
from typing import Any, Final

from greenlet import getcurrent

from rocinante.client.constants import CLIENT_CONNECT_TIMEOUT_S
from rocinante.client.endpoints import EndpointSelector
from rocinante.client.methods import MEMBERS, ClientMethod
from rocinante.client.retry import AttemptFailed, AttemptParams, RetryAction
from rocinante.client.transport import classify_grpc_status
from rocinante.errors import Unavailable
from rocinante.net.codes import GrpcStatus
from rocinante.net.connection import CallEnded
from rocinante.pb.v1 import cluster_pb2, flow_pb2
from rocinante.server.api.grpc.local_transport import RecordingCall
from tests.sim.affinity.process import sleep
from tests.sim.affinity.site import ServingSite
from tests.sim.scheduler import Scheduler

_MEMBERS: Final = [cluster_pb2.Member(address=f"192.0.2.{201 + n}", port=35001, leader=not n) for n in range(3)]
ENDPOINTS: Final = [f"{member.address}:{member.port}" for member in _MEMBERS]
"""The client takes the first for the leader's."""
_UNARY_SHARE: Final = 0.25


class SimCall(RecordingCall):
    """Both ends of a call: the node's `TransportCall` and the client's response stream."""

    certificate_names = ()
    address = "192.0.2.200:1"

    def __init__(self, transport: SimTransport, method: ClientMethod[Any, Any], metadata: Any, delay_s: float) -> None:
        super().__init__(method.path, metadata, None)
        self.node: int
        self.task: asyncio.Task[None]
        self._transport = transport
        self._method = method
        self._delay_s = delay_s
        self._received: deque[bytes | AttemptFailed] = deque()
        self._arrival: Future[None] | None = None

    async def write(self, message: bytes) -> None:
        self._send(message)

    def try_write(self, *messages: bytes, is_urgent: bool = False) -> bool:
        for message in messages:
            self._send(message)
        return True

    def respond(self, message: bytes, metadata: Any = ()) -> None:
        self._send(message)

    def finish(self, status: GrpcStatus, text: str = "", metadata: Any = ()) -> None:
        if status is GrpcStatus.INTERNAL:
            self._transport.scheduler.fail(AssertionError(f"{self.path}: {text}"))
        self._send(classify_grpc_status(status.name if status else "UNAVAILABLE", text, metadata, self._method.name))

    def _send(self, item: bytes | AttemptFailed) -> None:
        self._transport.scheduler.schedule(self._delay_s, None, "response", partial(self._deliver, item))

    def _deliver(self, item: bytes | AttemptFailed) -> None:
        self._received.append(item)
        if self._arrival is not None:
            self._arrival.set_result(None)
            self._arrival = None

    def __iter__(self) -> SimCall:
        return self

    def __next__(self, timeout_s: float | None = None) -> Any:
        if not self._received:
            self._arrival = Future()
            if not getcurrent().wait_for(self._arrival, timeout_s):
                raise classify_grpc_status("DEADLINE_EXCEEDED", "", (), self._method.name)
        if isinstance(item := self._received.popleft(), AttemptFailed):
            raise item
        return self._method.response.FromString(item)

    def cancel(self) -> None:
        """Breaks the call. Responses that are on their way are lost."""
        if self in self._transport.calls:
            self._transport.calls.remove(self)
            self.task.cancel()
            self._deliver(classify_grpc_status("UNAVAILABLE", "connection lost", (), self._method.name))


class SimRequest:
    """A request on a `SimPipeline`. Implements `ClientCall`."""

    def __init__(self, pipeline: SimPipeline, timeout_s: float) -> None:
        self._pipeline = pipeline
        self._deadline_s = pipeline.scheduler.now + timeout_s
        self.result: Future[bytes | CallEnded] = Future()

    def poll(self, timeout_s: float) -> bytes | CallEnded | None:
        remaining_s = max(0.0, self._deadline_s - self._pipeline.scheduler.now)
        if not self.result.done() and not getcurrent().wait_for(self.result, min(timeout_s, remaining_s)):
            if timeout_s < remaining_s:
                return None
            self.cancel(GrpcStatus.DEADLINE_EXCEEDED)
        return self.result.result()

    def receive(self) -> bytes | CallEnded | None:
        return self.poll(inf)

    def cancel(self, status: GrpcStatus = GrpcStatus.CANCELLED) -> None:
        if not self.result.done():
            self.result.set_result(CallEnded(0, status, "", ()))
            self._pipeline.drain()


class SimPipeline(RecordingCall):
    """Both ends of a write stream: the node's `TransportCall` and the client's `PipelineChannel`."""

    certificate_names = SimCall.certificate_names
    address = SimCall.address

    def __init__(self, transport: SimTransport, site: ServingSite, path: str, endpoint: str, node: int) -> None:
        super().__init__(path, (), None)
        self.scheduler = transport.scheduler
        self.endpoint = endpoint
        self.node = node
        self.is_accepted = False
        self.is_draining = False
        self._transport = transport
        self._site = site
        self._inbox: asyncio.Queue[bytes] = asyncio.Queue()
        self._requests: deque[SimRequest] = deque()
        self._responses: deque[bytes | CallEnded] = deque()
        self._task = site.serve(node, self, self._iter_messages()) if transport.has_write_stream else None
        if self._task is None:
            self.finish(GrpcStatus.UNIMPLEMENTED)

    # --- the client

    def send(self, messages: Sequence[bytes], timeout_s: float) -> list[SimRequest] | None:
        if self.is_draining or not self._transport.can_connect(self.endpoint):
            return None
        for message in messages if self._task else ():
            self._transport.requests[flow_pb2.WriteFlowsRequest.FromString(message).WhichOneof("request").title()] += 1
            self._site.call_soon(self.node, partial(self._inbox.put_nowait, message))
        requests = [SimRequest(self, timeout_s) for _ in messages]
        self._requests += requests
        return requests

    def send_alone(self, message: bytes, timeout_s: float) -> SimRequest | None:
        requests = self.send([message], timeout_s)
        return requests[0] if requests else None

    def poll_in_thread(self, request: SimRequest, timeout_s: float) -> bytes | CallEnded | None:
        return request.poll(timeout_s)

    def drain(self) -> None:
        self.is_draining = True
        if all(request.result.done() for request in self._requests):
            self.cancel()

    def cancel(self) -> None:
        """Breaks the call. Responses that are on their way are lost."""
        self._end(CallEnded(0, GrpcStatus.UNAVAILABLE, "connection lost", ()))

    def close(self) -> None:
        self.scheduler.fail(AssertionError("a response on the write stream does not match its request"))

    def _end(self, ended: CallEnded) -> None:
        self.is_draining = True
        if self in self._transport.calls:
            self._transport.calls.remove(self)
            if self._task is not None:
                self._task.cancel()
        while self._requests:
            self._answer(ended)

    def _deliver(self) -> None:
        if isinstance(item := self._responses.popleft(), CallEnded):
            self._end(item)
        elif self._requests:
            self._answer(item)
            if self.is_draining:
                self.drain()

    def _answer(self, item: bytes | CallEnded) -> None:
        if not (result := self._requests.popleft().result).done():
            result.set_result(item)

    # --- the node

    async def _iter_messages(self) -> AsyncIterator[bytes]:
        while True:
            yield await self._inbox.get()

    def send_initial_metadata(self) -> None:
        self.is_accepted = True

    async def write(self, message: bytes) -> None:
        self.try_write(message)

    def try_write(self, *messages: bytes, is_urgent: bool = False) -> bool:
        for response in map(flow_pb2.WriteFlowsResponse.FromString, messages):
            self._check_status(response.error.code, response.error.message)
            if response.leader_endpoint:
                response.leader_endpoint = ENDPOINTS[0]
            self._send(response.SerializeToString())
        return True

    def finish(self, status: GrpcStatus, text: str = "", metadata: Any = ()) -> None:
        self._check_status(status, text)
        self._send(CallEnded(0, status, text, tuple((key, ENDPOINTS[0]) for key, _ in metadata)))

    def _check_status(self, status: int, text: str) -> None:
        if status == GrpcStatus.INTERNAL:
            self.scheduler.fail(AssertionError(f"{self.path}: {text}"))

    def _send(self, item: bytes | CallEnded) -> None:
        self._responses.append(item)
        self.scheduler.schedule(self._transport.response_delay_s, None, "response", self._deliver)


class SimTransport:
    """The network between one load balancer and its site. Implements `GrpcClientTransport`."""

    def __init__(self, scheduler: Scheduler, site: ServingSite) -> None:
        self.scheduler = scheduler
        self.router: EndpointSelector
        self._site = site
        self.calls: list[SimCall | SimPipeline] = []
        self.pipelines: dict[str, SimPipeline] = {}
        self.requests = Counter[str]()
        """The number of calls by method name. A request on the write stream counts like a separate call."""
        self.is_cut = False
        self.blocks_streams = False
        self.has_dead_node = False
        """Whether the host of one follower is down."""
        self.response_delay_s = scheduler.random.choice((0.0005, 0.02))
        self._stream_delay_s = scheduler.random.choice((0.0005, 0.05))
        self.has_write_stream = copy(scheduler.random).random() >= _UNARY_SHARE
        """False if the nodes refuse `Flow.Write` to this load balancer, as if they were older."""

    def call(self, method: ClientMethod[Any, Any], request: Any, attempt: AttemptParams) -> Any:
        self._connect(attempt.endpoint, attempt.timeout_s)
        self.router.record_leader(ENDPOINTS[0])
        if method is MEMBERS:
            return cluster_pb2.MembersResponse(members=_MEMBERS)
        metadata = attempt.ref.metadata() if attempt.ref else ()
        call = self._start(attempt.endpoint, method, request, metadata, self.response_delay_s)
        try:
            return call.__next__(attempt.timeout_s)
        finally:
            call.cancel()

    def call_on_stream_connection(self, _method: ClientMethod[Any, Any], _request: Any, _timeout_s: float) -> None:
        """Finds no connection, because a simulated stream has none of its own."""

    def open_stream(
        self,
        method: ClientMethod[Any, Any],
        request: Any,
        endpoint: str,
        *,
        metadata: Any,
        connect_timeout_s: float | None,
    ) -> SimCall:
        self._connect(endpoint, connect_timeout_s or CLIENT_CONNECT_TIMEOUT_S)
        if self.blocks_streams:
            raise AttemptFailed(Unavailable("not ready"), RetryAction.TRY_OTHER_NODE)
        return self._start(endpoint, method, copy(request), metadata, self._stream_delay_s)

    def open_pipeline(self, method: ClientMethod[Any, Any], attempt: AttemptParams) -> SimPipeline:
        endpoint = attempt.endpoint
        self._connect(endpoint, attempt.timeout_s)
        self.router.record_leader(ENDPOINTS[0])
        if endpoint not in self.pipelines or self.pipelines[endpoint].is_draining:
            self.pipelines[endpoint] = SimPipeline(self, self._site, method.path, endpoint, self._find_node(endpoint))
            self.calls.append(self.pipelines[endpoint])
        return self.pipelines[endpoint]

    def maintain_pipelines(self) -> None:
        """Does nothing, because simulated connections need no pings."""

    def is_reachable(self, endpoint: str, timeout_s: float) -> bool:
        try:
            self._connect(endpoint, timeout_s)
        except AttemptFailed:
            return False
        return True

    def close_other_connections(self, endpoints: Collection[str]) -> None:
        """Does nothing, because the members never change."""

    def close(self) -> None:
        for call in list(self.calls):
            call.cancel()

    def can_connect(self, endpoint: str) -> bool:
        return not self._drops_packets(endpoint) and self._site.accepts_connections(self._find_node(endpoint))

    def _drops_packets(self, endpoint: str) -> bool:
        return self.is_cut or (self.has_dead_node and endpoint == ENDPOINTS[-1])

    def _connect(self, endpoint: str, timeout_s: float) -> None:
        if not self.can_connect(endpoint):
            if self._drops_packets(endpoint):
                sleep(min(timeout_s, CLIENT_CONNECT_TIMEOUT_S))
            raise AttemptFailed(Unavailable("cannot connect"), RetryAction.TRY_OTHER_NODE, node_down=True)

    def _find_node(self, endpoint: str) -> int:
        return ENDPOINTS.index(endpoint) % self._site.node_count

    def _start(
        self, endpoint: str, method: ClientMethod[Any, Any], request: Any, metadata: Any, delay_s: float
    ) -> SimCall:
        self.requests[method.path.rpartition("/")[2]] += 1
        call = SimCall(self, method, metadata, delay_s)
        call.node = self._find_node(endpoint)
        call.task = self._site.serve(call.node, call, request.SerializeToString())
        self.calls.append(call)
        return call
