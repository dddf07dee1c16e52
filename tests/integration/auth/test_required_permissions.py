"""Tests that every gRPC method and REST route declares a required permission and accepts only callers that have it.

`ALLOWED_CALLERS` is maintained manually: add each new method with the callers that may use it."""

from collections.abc import Iterator
from functools import cache
from typing import Any, Final

import grpc
import httpx
import pytest
from google.protobuf.descriptor import ServiceDescriptor

from rocinante.net.tokens import bearer_header, bearer_metadata
from rocinante.pb.etcd import election_pb2, lock_pb2, rpc_pb2
from rocinante.pb.v1 import admin_pb2, backend_pb2, cluster_pb2, flow_pb2, link_pb2, stick_pb2
from rocinante.server.api.grpc.server import SERVICES, GrpcServer
from rocinante.server.api.rest import RestServer
from rocinante.server.api.rest.routing import all_routes
from rocinante.server.auth.permissions import REQUIRED_PERMISSIONS, RequiredPermission
from rocinante.state.command import CommandKind
from tests.integration.auth.principals import ADMIN, PERMISSIONS, TOKENS, UNKNOWN_CALLERS, make_policy_store
from tests.integration.rest.harness import NO_TLS
from tests.support.local_node import LocalNode

ALL_CALLERS: Final = {*PERMISSIONS, *UNKNOWN_CALLERS}
AUTHENTICATED: Final = set(PERMISSIONS)
OPERATOR: Final = {"operator"}
READS_FLOWS: Final = {"operator", "reads flows", "writes flows", "writes zone 7"}
WRITES_FLOWS: Final = READS_FLOWS - {"reads flows"}
READS_ALL_FLOWS: Final = READS_FLOWS - {"writes zone 7"}
READS_KEYS: Final = {"operator", "reads keys", "writes keys", "writes /a/"}
WRITES_KEYS: Final = READS_KEYS - {"reads keys"}
READS_ALL_KEYS: Final = {"operator", "reads keys", "writes keys"}
WRITES_STICKS: Final = {"operator", "writes sticks"}
READS_STICKS: Final = {"reads sticks", *WRITES_STICKS}
ANY_WRITER: Final = {"operator", "writes flows", "writes zone 7", "writes keys", "writes /a/", "writes sticks"}

METHODS: Final = (
    # callers, service, methods
    (ALL_CALLERS, "grpc.health.v1.Health", "Check Watch List"),
    (AUTHENTICATED, "grpc.reflection.v1alpha.ServerReflection", "ServerReflectionInfo"),
    (ALL_CALLERS, "etcdserverpb.Auth", "Authenticate"),
    (
        OPERATOR,
        "etcdserverpb.Auth",
        "AuthEnable AuthDisable AuthStatus UserAdd UserGet UserList UserDelete UserChangePassword "
        "UserGrantRole UserRevokeRole RoleAdd RoleGet RoleList RoleDelete RoleGrantPermission "
        "RoleRevokePermission",
    ),
    (READS_KEYS, "etcdserverpb.KV", "Range Txn"),
    (WRITES_KEYS, "etcdserverpb.KV", "Put DeleteRange"),
    ({"operator", "writes keys"}, "etcdserverpb.KV", "Compact"),
    (READS_KEYS, "etcdserverpb.Watch", "Watch"),
    (WRITES_KEYS, "etcdserverpb.Lease", "LeaseGrant LeaseRevoke LeaseKeepAlive"),
    (READS_KEYS, "etcdserverpb.Lease", "LeaseTimeToLive LeaseLeases"),
    (AUTHENTICATED, "etcdserverpb.Cluster", "MemberList"),
    (OPERATOR, "etcdserverpb.Cluster", "MemberAdd MemberRemove MemberUpdate MemberPromote"),
    (AUTHENTICATED, "etcdserverpb.Maintenance", "Alarm Status"),
    (OPERATOR, "etcdserverpb.Maintenance", "Defragment Hash HashKV Snapshot MoveLeader"),
    (WRITES_KEYS, "v3lockpb.Lock", "Lock Unlock"),
    (WRITES_KEYS, "v3electionpb.Election", "Campaign Proclaim Resign"),
    (READS_KEYS, "v3electionpb.Election", "Leader Observe"),
    (WRITES_FLOWS, "rocinante.v1.Flow", "Put Update Write Delete"),
    (READS_FLOWS, "rocinante.v1.Flow", "Get"),
    (READS_ALL_FLOWS, "rocinante.v1.Flow", "List Count Rank Watch"),
    (AUTHENTICATED, "rocinante.v1.Flow", "WaitApplied"),
    ({"evacuates", *READS_ALL_FLOWS}, "rocinante.v1.Backend", "List CountSessions CheckFailover"),
    ({"operator", "evacuates"}, "rocinante.v1.Backend", "MoveTraffic"),
    (WRITES_FLOWS - {"writes zone 7"}, "rocinante.v1.Backend", "SetState"),
    (WRITES_FLOWS - {"writes zone 7"}, "rocinante.v1.Backend", "Change Forget"),
    (WRITES_STICKS, "rocinante.v1.Stick", "Put Clear ClearServer"),
    (READS_STICKS, "rocinante.v1.Stick", "List Tables Watch"),
    (AUTHENTICATED, "rocinante.v1.Cluster", "Status Members ListAgents ListEvents"),
    (OPERATOR, "rocinante.v1.Cluster", "AddMember PromoteMember RemoveMember TransferLeader SetTime FinalizeUpgrade"),
    (ANY_WRITER, "rocinante.v1.Cluster", "OpenSession CloseSession TellAgent"),
    (OPERATOR, "rocinante.v1.Admin", "SetGrpc Stop Snapshot Digest Save"),
    (READS_ALL_KEYS, "rocinante.v1.Admin", "Log"),
    ({"operator", "dc2"}, "rocinante.v1.Link", "Pull Reached"),
    (AUTHENTICATED, "rocinante.v1.Link", "List"),
    (OPERATOR, "rocinante.v1.Link", "Control"),
    (READS_ALL_KEYS, "rocinante.v1.Link", "Conflicts"),
    ({"operator", "node"}, "rocinante.v1.Peer", "Exchange"),
)
ROUTES: Final = (
    (
        ALL_CALLERS,
        "GET /livez, GET /readyz, OPTIONS /livez, OPTIONS /readyz, OPTIONS /, GET /version, GET /health, "
        "POST /v3/auth/authenticate, POST /v3/{method}, GET /login, GET /login/{file}, POST /v1/login, "
        "DELETE /v1/login",
    ),
    ({"operator", "scraper"}, "GET /metrics"),
    (
        AUTHENTICATED,
        "GET /openapi.json, GET /, GET /{file}, GET /v1/login, GET /v1/status, GET /v1/leader, GET /v1/role, "
        "GET /v1/peers, GET /v1/members, GET /v1/agents, GET /v1/agents/summary, "
        "GET /v1/history, GET /v1/history/events, "
        "GET /v1/links, GET /v1/size, GET /v1/applied, GET /v1/events",
    ),
    (
        OPERATOR,
        "POST /v1/members, DELETE /v1/members/{member}, POST /v1/members/{member}/promote, "
        "POST /v1/links/{datacenter}/{action}, GET /v1/snapshot, POST /v1/admin/grpc, POST /v1/admin/stop, "
        "POST /v1/admin/transfer, POST /v1/admin/time, POST /v1/admin/finalize, POST /v1/admin/snapshot",
    ),
    (
        READS_ALL_FLOWS,
        "GET /v1/backends, GET /v1/services, GET /v1/history/changes, GET /v1/flows, GET /v1/flows/count",
    ),
    (
        {"evacuates", *READS_ALL_FLOWS},
        "GET /v1/backends/status, GET /v1/backends/safe-to-stop, GET /v1/failover/status",
    ),
    ({"operator", "evacuates"}, "POST /v1/failover/moves"),
    (READS_ALL_KEYS, "GET /v1/links/conflicts, GET /v1/log, GET /v1/committed, GET /v1/kv"),
    (READS_KEYS, "GET /v1/kv/{key}"),
    (WRITES_KEYS, "PUT /v1/kv/{key}, DELETE /v1/kv/{key}"),
    (READS_STICKS, "GET /v1/limits, GET /v1/stick, GET /v1/stick/{table}"),
    (WRITES_STICKS, "DELETE /v1/limits, DELETE /v1/stick/{table}"),
    (WRITES_FLOWS, "POST /v1/flows, PATCH /v1/flows, DELETE /v1/flows/{id}, POST /v1/backends/status"),
    (WRITES_FLOWS, "POST /v1/backends/forget"),
    (WRITES_FLOWS - {"writes zone 7"}, "DELETE /v1/flows, POST /v1/flows/cut"),
    (READS_FLOWS, "GET /v1/flows/{id}"),
    (ANY_WRITER, "POST /v1/sessions, DELETE /v1/sessions/{session}"),
)
ALLOWED_CALLERS: Final = {
    f"/{service}/{method}": callers for callers, service, methods in METHODS for method in methods.split()
} | {route: callers for callers, routes in ROUTES for route in routes.split(", ")}
"""Maps each method or route to the callers that may use it with an empty request, the key `/a/k` or a flow in zone
7."""
FLOW_OF_ZONE_7: Final = "00070406" + "0" * 24
DENIED_CODES: Final = {"UNAUTHENTICATED", "PERMISSION_DENIED"}


@pytest.fixture(scope="module")
def node() -> Iterator[LocalNode]:
    with LocalNode() as local_node:
        yield local_node


async def _echo(requests: Any) -> bytes:
    return b"".join([request async for request in requests])


@pytest.fixture(scope="module")
def grpc_server(node: LocalNode) -> Iterator[GrpcServer]:
    peers = {"/rocinante.v1.Peer/Exchange": _echo}
    server = GrpcServer(node, host="127.0.0.1", port=0, policy_store=make_policy_store(), peer_handlers=peers)
    server.start()
    server.set_serving(True)
    node.propose(CommandKind.KV_PUT, rpc_pb2.PutRequest(key=b"/a/led/1").SerializeToString()).result(30)
    yield server
    server.stop(0.5)


@pytest.fixture(scope="module")
def channel(grpc_server: GrpcServer) -> Iterator[Any]:
    with grpc.insecure_channel(f"127.0.0.1:{grpc_server.port}") as grpc_channel:
        yield grpc_channel


@pytest.fixture(scope="module")
def http(node: LocalNode) -> Iterator[httpx.Client]:
    server = RestServer(node, host="127.0.0.1", port=0, threads=8, policy_store=make_policy_store())
    server.start()
    with httpx.Client(base_url=f"http://127.0.0.1:{server.port}", timeout=30, verify=NO_TLS) as client:
        yield client
    server.stop()


NONBLOCKING_REQUESTS = {
    "/v3lockpb.Lock/Lock": lock_pb2.LockRequest(name=b"/a/led", lease=99).SerializeToString(),
    "/v3electionpb.Election/Campaign": election_pb2.CampaignRequest(name=b"/a/led", lease=99).SerializeToString(),
    "/v3electionpb.Election/Leader": election_pb2.LeaderRequest(name=b"/a/led").SerializeToString(),
    "/v3electionpb.Election/Observe": election_pb2.LeaderRequest(name=b"/a/led").SerializeToString(),
}
"""Requests for methods that block on an empty request or that need keys."""


def call_status(channel: Any, path: str, token: str) -> str:
    """Calls the method at `path` with a minimal request and returns the status code name, or OK after the first
    response."""
    request = NONBLOCKING_REQUESTS.get(path, b"")
    call = channel.stream_stream(path, bytes, bytes)(iter([request]), metadata=bearer_metadata(token), timeout=30)
    try:
        next(call, None)
    except grpc.RpcError as error:
        return str(error.code().name)
    finally:
        call.cancel()
    return "OK"


@cache
def declared_methods() -> set[str]:
    """Returns the paths of all methods that the proto files declare for the served services."""
    files = (rpc_pb2, lock_pb2, election_pb2, admin_pb2, backend_pb2, cluster_pb2, flow_pb2, link_pb2, stick_pb2)
    services: list[ServiceDescriptor] = [
        service for file in files for service in file.DESCRIPTOR.services_by_name.values()
    ]
    return {
        f"/{service_descriptor.full_name}/{method.name}"
        for service_descriptor in services
        if service_descriptor.full_name in SERVICES
        for method in service_descriptor.methods
    }


def test_permission_table_covers_every_route() -> None:
    routes = {f"{route.method} {route.path}" for route in all_routes()}
    assert {name for name in ALLOWED_CALLERS if not name.startswith("/")} == routes
    assert all(
        isinstance(route.required_permission, RequiredPermission) and route.required_permission in REQUIRED_PERMISSIONS
        for route in all_routes()
    )


def test_every_grpc_method_declares_required_permission(grpc_server: GrpcServer, channel: Any) -> None:
    served_paths = set(grpc_server.running.router.routes)
    assert served_paths == {name for name in ALLOWED_CALLERS if name.startswith("/")}
    for path in declared_methods() - served_paths:
        assert call_status(channel, path, ADMIN) == "UNIMPLEMENTED", path


@pytest.mark.slow
@pytest.mark.parametrize("path", [name for name in ALLOWED_CALLERS if name.startswith("/")])
def test_grpc_method_accepts_only_permitted_callers(path: str, channel: Any) -> None:
    for name, token in (TOKENS | UNKNOWN_CALLERS).items():
        code = call_status(channel, path, token)
        if name in ALLOWED_CALLERS[path]:
            assert code not in DENIED_CODES or path.startswith("/rocinante.v1.Link"), f"{name}: {code}"
        else:
            assert code == ("UNAUTHENTICATED" if name in UNKNOWN_CALLERS else "PERMISSION_DENIED"), f"{name}: {code}"
    assert call_status(channel, path, ADMIN) not in DENIED_CODES


@pytest.mark.slow
@pytest.mark.parametrize("endpoint", [name for name in ALLOWED_CALLERS if not name.startswith("/")])
def test_rest_route_accepts_only_permitted_callers(endpoint: str, http: httpx.Client) -> None:
    method, path = endpoint.split()
    path = (
        path.replace("/login/{file}", "/login/login.js")
        .replace("{key}", "%2Fa%2Fk")
        .replace("{id}", FLOW_OF_ZONE_7)
        .replace("{file}", "js/main.js")
    )
    for name, token in (TOKENS | UNKNOWN_CALLERS | {"operator": ADMIN}).items():
        with http.stream(method, path, headers=bearer_header(token)) as response:
            if name in ALLOWED_CALLERS[endpoint]:
                assert response.status_code not in (401, 403), name
            else:
                assert response.status_code == (401 if name in UNKNOWN_CALLERS else 403), name
