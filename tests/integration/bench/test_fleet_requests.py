"""Tests that the fleet benchmark's generator sends what a real affinity sends, by comparing their bytes on the wire."""

import select
import socket
import socketserver
import threading
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from dataclasses import replace
from typing import Any, NamedTuple

import pytest
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import DataReceived, RequestReceived

from rocinante.client import Client, constants
from rocinante.client.flow_messages import FLOW_WATCH, FLOW_WRITE
from rocinante.client.methods import REPORT_AGENT
from rocinante.identity import split_endpoint
from rocinante.limits import GRPC_MESSAGE_BYTES_MAX
from rocinante.net.messages import MessageReader
from rocinante.pb.v1.cluster_pb2 import TellAgentRequest
from rocinante.pb.v1.flow_pb2 import WatchFlowsRequest, WriteFlowsRequest
from tests.benchmarks.fleet.balancers import Fleet, FleetShape, Watches
from tests.benchmarks.fleet.flows import FIRST_PORT, make_backend, make_flow
from tests.benchmarks.fleet.targets import RocinanteTarget
from tests.support.polling import wait_until
from tests.support.ports import HOST

pytestmark = pytest.mark.slow

VARYING_HEADERS = (":authority", "grpc-timeout")


class Call(NamedTuple):
    headers: dict[Any, Any]
    body: bytearray


class RecordingProxy(socketserver.ThreadingTCPServer):
    """Forwards connections to a node, and records all requests of write streams, the latest watch, and the first call
    of each other method."""

    def __init__(self, stack: ExitStack, node: str) -> None:
        super().__init__((HOST, 0), socketserver.BaseRequestHandler)
        self.endpoint = f"{HOST}:{self.server_address[1]}"
        self.calls: dict[str, Call] = {}
        self.writes: list[bytes] = []
        self._node_port = split_endpoint(node)[1]
        threading.Thread(target=self.serve_forever, args=(0.02,)).start()
        stack.enter_context(self)
        stack.callback(self.shutdown)

    def finish_request(self, request: Any, client_address: Any) -> None:
        decoder = H2Connection(H2Configuration(client_side=False, header_encoding="ascii"))
        decoder.initiate_connection()
        streams: dict[int, Call] = {}
        reader = MessageReader(GRPC_MESSAGE_BYTES_MAX)
        with socket.create_connection((HOST, self._node_port)) as node, suppress(ConnectionError):
            while data := (source := select.select([request, node], [], [])[0][0]).recv(65_536):
                for event in decoder.receive_data(data) if source is request else ():
                    if isinstance(event, RequestReceived):
                        headers: dict[Any, Any] = dict(event.headers)
                        headers |= {name: "" for name in VARYING_HEADERS if name in headers}
                        streams[event.stream_id] = Call(headers, bytearray())
                        if headers[":path"] not in self.calls or headers[":path"] == FLOW_WATCH.path:
                            self.calls[headers[":path"]] = streams[event.stream_id]
                    elif isinstance(event, DataReceived):
                        streams[event.stream_id].body.extend(event.data)
                        if streams[event.stream_id].headers[":path"] == FLOW_WRITE.path:
                            self.writes += reader.feed(event.data)
                (node if source is request else request).sendall(data)


def list_writes(proxy: RecordingProxy, number: int) -> list[WriteFlowsRequest]:
    """Returns the requests for a flow that were sent on a write stream, without the values that vary."""
    requests = [WriteFlowsRequest.FromString(write) for write in proxy.writes if make_flow(number).key() in write]
    for request in requests:
        for name in ("session", "seq", "ack", "timeout_ms"):
            setattr(request, name, min(1, getattr(request, name)))
    return requests


def get_watch(proxy: RecordingProxy) -> WatchFlowsRequest:
    """Returns the latest watch request, without its position. Its sessions are reduced to whether they have written."""
    request = WatchFlowsRequest.FromString(bytes(proxy.calls[FLOW_WATCH.path].body[5:]))
    request.ClearField("from_index")
    request.ClearField("history")
    if request.holder.sessions:
        writers = {WriteFlowsRequest.FromString(write).session for write in proxy.writes}
        request.holder.sessions[:] = [int(session in writers) for session in request.holder.sessions]
    return request


def list_report_fields(proxy: RecordingProxy) -> set[str]:
    """Returns the fields of a status report, except those that depend on the moment at which it was sent."""
    report = TellAgentRequest.FromString(bytes(proxy.calls[REPORT_AGENT.path].body[5:]))
    return {field.name for field, _ in report.balancer.ListFields()} - {
        "ready",
        "problem",
        "lag_ms",
        "waiting",
        "claims",
    }


@pytest.fixture(scope="module")
def target(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RocinanteTarget]:
    with ExitStack() as stack:
        yield RocinanteTarget(stack, tmp_path_factory.mktemp("fleet"))


@pytest.mark.parametrize(
    ("shape", "options"),
    [
        (FleetShape(3), {}),
        (FleetShape(3, filters=1), {"port": FIRST_PORT}),
        (FleetShape(3, Watches.REASSIGNMENTS), {"mirror": False}),
    ],
    ids=["mirror", "filter", "no-mirror"],
)
def test_generator_sends_requests_of_real_affinity(
    target: RocinanteTarget, shape: FleetShape, options: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(constants, "AFFINITY_REPORT_INTERVAL_S", 0.2)
    with ExitStack() as stack:
        real = RecordingProxy(stack, target.leader)
        generated = RecordingProxy(stack, target.leader)
        target.client.flows.delete([make_flow(1)])
        with (
            Client(real.endpoint, discover=False) as client,
            client.flows.affinity(timeout_s=30, **options) as affinity,
        ):
            assert affinity.wait(30)
            affinity.get_or_assign(make_flow(1), lambda: make_backend(1))  # opens the stream
            affinity.get_or_assign(make_flow(2), lambda: make_backend(2))
            affinity.release(make_flow(2))
            wait_until(lambda: REPORT_AGENT.path in real.calls, "the affinity reports")
            if shape.watches is Watches.REASSIGNMENTS:
                wait_until(lambda: bool(get_watch(real).holder.sessions), "the watch names the session")
        target.client.flows.delete([make_flow(1)])
        monkeypatch.setattr(target, "leader", generated.endpoint)
        monkeypatch.setattr(target, "followers", [generated.endpoint])
        fleet = Fleet(stack, target, replace(shape, has_releases=True))
        fleet.start()  # claims flow 1
        fleet.generator.run(0, is_closed_loop=True)  # claims and releases flow 2
        fleet.drain()
        fleet.generator.run_until(lambda: REPORT_AGENT.path in generated.calls, "the simulated balancer reports")
    assert [request.WhichOneof("request") for request in list_writes(real, 2)] == ["update", "delete"]
    assert list_writes(generated, 2) == list_writes(real, 2)
    assert get_watch(generated) == get_watch(real)
    for method in (FLOW_WATCH, FLOW_WRITE, REPORT_AGENT):
        assert generated.calls[method.path].headers == real.calls[method.path].headers
    assert list_report_fields(generated) == list_report_fields(real) > {"instance"}
