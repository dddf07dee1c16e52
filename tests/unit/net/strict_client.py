"""Connects a real server protocol with a write stream, in memory, to an h2 client that enforces flow control."""

import asyncio
from collections import defaultdict
from typing import Any

from h2 import events
from h2.connection import H2Connection

from rocinante import limits
from rocinante.net.codes import GrpcStatus
from rocinante.net.messages import MessageReader
from rocinante.net.protocol_detect import ProtocolDetector
from rocinante.net.server import AsyncGrpcServer, GrpcServerProtocol
from rocinante.net.server_call import IncomingCall, RequestStream
from rocinante.pb.v1.flow_pb2 import WriteFlowsResponse
from rocinante.server.api.grpc.flow_writes.messages import UPDATE_PATH
from rocinante.server.api.grpc.flow_writes.sources import ResponseTrailer, WriteSource, WriteStream


class MemoryTransport:
    def __init__(self) -> None:
        self.written = b""
        self.is_closed = False

    def write(self, data: bytes) -> None:
        self.written += data

    def close(self) -> None:
        self.is_closed = True

    def is_closing(self) -> bool:
        return self.is_closed

    def __getattr__(self, _name: str) -> Any:
        return lambda *_arguments, **_options: None


class StrictClient:
    """The server responds to `/echo` at once, and to the requests of `/write` when the test calls `respond`."""

    def __init__(self) -> None:
        self.h2 = H2Connection()
        self.h2.initiate_connection()
        self.transport = MemoryTransport()
        server = AsyncGrpcServer(self._accept)
        self.protocol = GrpcServerProtocol(server, ProtocolDetector(server), has_http1=False)
        self.protocol.connection_made(self.transport)  # type: ignore[arg-type]
        self.messages: defaultdict[int, list[bytes]] = defaultdict(list)
        self.requests: list[bytes] = []
        """The requests to which the server has responded."""
        self._readers: defaultdict[int, MessageReader] = defaultdict(lambda: MessageReader(limits.MIB))
        self.ready: list[WriteSource] = []
        self._tasks: list[asyncio.Task[None]] = []
        self.stream = self.start_call("/write")

    def _accept(self, call: IncomingCall) -> None:
        async def serve(requests: RequestStream) -> None:
            await WriteStream(call, self.ready.append, self.protocol.loop.time).serve(requests)
            call.finish(GrpcStatus.OK)

        if call.path == "/echo":
            call.on_message = IncomingCall.respond
        else:
            call.requests = RequestStream(call)
            self._tasks.append(asyncio.create_task(serve(call.requests)))
            call.on_disconnect = self._tasks[-1].cancel

    def start_call(self, path: str) -> int:
        stream = self.h2.get_next_available_stream_id()
        pseudo_headers = [(":method", "POST"), (":scheme", "http"), (":authority", "node"), (":path", path)]
        self.h2.send_headers(stream, [*pseudo_headers, ("content-type", "application/grpc")])
        return stream

    def respond(self) -> None:
        """Responds to all queued requests, each with its own bytes."""
        for source in [self.ready.pop(0) for _ in range(len(self.ready))]:
            assert len(source.queue) <= limits.FLOW_STREAM_REQUESTS_MAX
            while source.queue:
                self.requests.append(request := source.queue.popleft()[0])
                response = WriteFlowsResponse(update={"applied": request}).update.SerializeToString()
                source.respond(len(self.requests), UPDATE_PATH, response, ResponseTrailer((), b""))
            source.resume()

    @property
    def responses(self) -> list[bytes]:
        return [WriteFlowsResponse.FromString(message).update.applied for message in self.messages[self.stream]]

    def deliver(self) -> None:
        """Passes the client's output to the server in one read."""
        if data := self.h2.data_to_send():
            self.protocol.handle_data(memoryview(data))

    def receive(self) -> None:
        data, self.transport.written = self.transport.written, b""
        for event in self.h2.receive_data(data):
            if isinstance(event, events.DataReceived):
                self.messages[event.stream_id] += self._readers[event.stream_id].feed(event.data)

    async def exchange(self) -> None:
        """Makes one round trip, without `respond`."""
        self.deliver()
        for _ in range(4):
            await asyncio.sleep(0)
        self.receive()
