"""A node with two services, and a caller for every permission that can name one of them."""

import json
import re
import socket
from collections.abc import Iterator
from contextlib import ExitStack, closing
from typing import Any, Final, NamedTuple

import grpc

from rocinante.backends.records import AFFINITY_AGENT, BalancerReport, encode_report, parse_backend_address
from rocinante.backends.votes import BackendEntry, Vote
from rocinante.client import Client
from rocinante.flows import FlowFilter, FlowRecord
from rocinante.flows.session import StatusKind, listing_flow
from rocinante.formats.agents import AgentView
from rocinante.formats.health import AGENT_KINDS, FLOW_DATA_KINDS
from rocinante.net.codes import GrpcStatus
from rocinante.net.tokens import TokenSet, bearer_header, bearer_metadata
from rocinante.pb.v1 import flow_pb2, peer_pb2
from rocinante.server.api.grpc.server import GrpcServer
from rocinante.server.auth.permissions import parse_permission
from rocinante.server.auth.policy import AccessFileEntry, hash_token
from rocinante.server.auth.policy_store import PolicyStore
from tests.integration.auth.service_operations import WRITE_STREAM, Http, Service
from tests.integration.grpc.raw_client import RawGrpcClient
from tests.integration.grpc.write_stream import RawWriteStream
from tests.integration.rest.harness import serve_rest
from tests.support.balancers import make_report
from tests.support.local_node import LocalNode

OWN: Final = Service("own-blog", "10.7.7.1:81", "10.7.7.2:81", "blog-proxy", "blog-retired", 1)
OTHER: Final = Service("other-shop", "10.9.9.1:82", "10.9.9.2:82", "shop-proxy", "shop-retired", 2)
ADMIN: Final = ("admin",)
_OTHER_TEXTS: Final = (OTHER.name[1:], OTHER.host, OTHER.retired_host, "10.9.9.")
"""The first character of the name is different in the key of a status record."""
_OTHER_MARKERS: Final = (
    *(text.encode() for text in _OTHER_TEXTS),
    OTHER.name[1:].encode().hex().encode(),
    OTHER.address.encode(),
    socket.inet_aton("10.9.9.1"),
    socket.inet_aton("10.9.9.2"),
)
_STREAM_ENDS: Final = (b'"status":', b'"flows":', b'"term":')
Permissions = tuple[str, ...]


class Outcome(NamedTuple):
    code: str
    content: bytes
    """The response, or the message of the error."""

    @property
    def reveals_other_service(self) -> bool:
        return any(marker in self.content for marker in _OTHER_MARKERS)


class TwoServices(ExitStack):
    def __init__(self, *, use_builtin_transport: bool = True) -> None:
        super().__init__()
        self.node = self.enter_context(LocalNode())
        self.store = PolicyStore(TokenSet(anonymous=False))
        self._callers: dict[Permissions, AccessFileEntry] = {}
        peer = peer_pb2.DESCRIPTOR.services_by_name["Peer"]
        self.server = GrpcServer(
            self.node,
            host="127.0.0.1",
            port=0,
            policy_store=self.store,
            peer_handlers=dict.fromkeys((f"/{peer.full_name}/{method.name}" for method in peer.methods), _echo),
            use_builtin_transport=use_builtin_transport,
        )
        self.server.start()
        self.callback(self.server.stop, 0.5)
        self.server.set_serving(True)
        self.endpoint = f"127.0.0.1:{self.server.port}"
        self.grpc = self.enter_context(closing(RawGrpcClient(self.endpoint)))
        self.rest = self.enter_context(serve_rest(self.node, policy_store=self.store))
        self.rest.server.set_grpc_methods(self.server.local_client)
        self.admin = self.connect(*ADMIN)

    def get_token(self, *permissions: str) -> str:
        """Returns the token of a caller with these permissions."""
        if permissions not in self._callers:
            name = f"caller-{len(self._callers)}"
            parsed = tuple(map(parse_permission, permissions))
            self._callers[permissions] = AccessFileEntry(name, (hash_token(3 * name),), (), parsed)
            self.store.replace_policy(self.store.tokens, list(self._callers.values()))
        return 3 * self._callers[permissions].name

    def connect(self, *permissions: str) -> Client:
        return self.enter_context(Client(self.endpoint, discover=False, token=self.get_token(*permissions)))

    def fill(self) -> None:
        """Stores every kind of record, report, alert and event for both services."""
        for service in OWN, OTHER:
            self.admin.flows.put(list(_build_records(service)), ttl="1h")
            self.admin.backends.set_state(service.spare, "draining", service=service.name, reason=service.host)
            report = make_report(service.instance, name=service.name, host=service.host, recent_conflicts=1)
            self.node.balancers.record_report(report)
        self.node.agents.record_report(AgentView("haproxy", OTHER.host, ready=False, instance=3))

    def record_events(self) -> None:
        for kind in sorted(AGENT_KINDS | FLOW_DATA_KINDS):
            self.node.monitor.queue_event(kind, f"{OTHER.name} on {OTHER.host}", subject=OTHER.backend)
        self.node.monitor.run_checks()

    def read_records(self) -> list[Any]:
        return sorted(self.node.state.list_flows(FlowFilter(), 1000, b"", self.node.now_ms()).flows)

    def send(self, operation: str, request: Any, permissions: Permissions) -> Outcome:
        """Sends a request, or an empty one for None. Of a stream, it returns the beginning."""
        token = self.get_token(*permissions)
        if operation.startswith(f"{WRITE_STREAM} "):
            return self._send_in_stream(request, token)
        if operation.startswith("/"):
            return self._call(operation, b"" if request is None else request.SerializeToString(), token)
        return self._request(operation, request or Http({}, None if operation.startswith("GET") else {}), token)

    def _call(self, path: str, request: bytes, token: str) -> Outcome:
        metadata = list(bearer_metadata(token))
        if path.endswith(("Flow/Update", "Flow/Delete")):  # their fast path needs a client session
            session = self.rest.json(
                "POST", "/v1/sessions", 201, json={}, headers=bearer_header(self.get_token(*ADMIN))
            )
            metadata += [("rocinante-session", session["session"]), ("rocinante-seq", "1")]
        call = self.grpc.channel.stream_stream(path, bytes, bytes)(iter([request]), metadata=metadata, timeout=30)
        try:
            return Outcome("OK", next(call, b""))
        except grpc.RpcError as error:
            return Outcome(error.code().name, error.details().encode())
        finally:
            call.cancel()

    def _send_in_stream(self, request: Any, token: str) -> Outcome:
        try:
            stream = RawWriteStream(self.grpc, bearer_metadata(token))
            stream.send(request)
            (response,) = stream.finish()
        except grpc.RpcError as error:
            return Outcome(error.code().name, error.details().encode())
        assert isinstance(response, flow_pb2.WriteFlowsResponse)
        return Outcome(GrpcStatus(response.error.code).name, response.SerializeToString())

    def _request(self, route: str, request: Http, token: str) -> Outcome:
        method, template = route.split()
        params = dict(request.params)
        path = re.sub(r"\{(\w+)\}", lambda match: params.pop(match[1], "1"), template)
        with self.rest.http.stream(
            method, path, params=params, json=request.body, headers=bearer_header(token)
        ) as reply:
            content = b""
            for chunk in reply.iter_bytes():
                content += chunk
                if path == "/v1/events" and any(end in content for end in _STREAM_ENDS):
                    break
        if reply.status_code < 400:
            return Outcome("OK", content)
        error = json.loads(content)
        if not path.startswith("/v3/"):
            return Outcome(error["error"]["code"], content)
        return Outcome(GrpcStatus(error.get("code") or error["error"]["grpc_code"]).name, content)


async def _echo(requests: Any) -> bytes:
    return b"".join([request async for request in requests])


def _build_records(service: Service) -> Iterator[FlowRecord]:
    yield service.session
    entries = dict.fromkeys((service.backend, service.spare), BackendEntry(Vote.UP))
    for backend in map(parse_backend_address, entries):
        yield FlowRecord(listing_flow(service.name, backend), backend=backend)
    live = BalancerReport(service.instance, 1000, entries, service.name, AFFINITY_AGENT, service.host)
    retired = live._replace(instance=service.instance + 10, host=service.retired_host, stopped_ms=1)
    for report in live, retired:
        yield from encode_report(service.name, StatusKind.REPORT, report, 0)
