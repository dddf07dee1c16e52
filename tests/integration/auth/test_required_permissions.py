"""Tests that every gRPC method and REST route declares a required permission and accepts only callers that have it.

`ALLOWED_CALLERS` is maintained manually: add each new method with the callers that may use it."""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache
from typing import Any, Final

import grpc
import httpx
import pytest
from google.protobuf.descriptor import ServiceDescriptor

from rocinante.net.tokens import bearer, bearer_metadata
from rocinante.pb.etcd import election_pb2, lock_pb2, rpc_pb2
from rocinante.pb.v1 import admin_pb2, cluster_pb2, flow_pb2, link_pb2, stick_pb2
from rocinante.server.api.grpc.server import SERVICES, GrpcServer
from rocinante.server.api.rest import RestServer
from rocinante.server.api.rest.routing import all_routes
from rocinante.server.auth.permissions import NEEDS, Need
from rocinante.state.command import Kind
from tests.integration.auth.principals import ADMIN, RIGHTS, STRANGERS, TOKENS, keyring
from tests.integration.rest.harness import NO_TLS
from tests.support.local_node import LocalNode

EVERYBODY: Final = {*RIGHTS, *STRANGERS}
KNOWN: Final = set(RIGHTS)
OPERATOR: Final = {"operator"}
READS_FLOWS: Final = {"operator", "reads flows", "writes flows", "writes zone 7"}
WRITES_FLOWS: Final = READS_FLOWS - {"reads flows"}
READS_ALL_FLOWS: Final = READS_FLOWS - {"writes zone 7"}
READS_KEYS: Final = {"operator", "reads keys", "writes keys", "writes /a/"}
WRITES_KEYS: Final = READS_KEYS - {"reads keys"}
READS_ALL_KEYS: Final = {"operator", "reads keys", "writes keys"}
WRITES_STICKS: Final = {"operator", "writes sticks"}
READS_STICKS: Final = {"reads sticks", *WRITES_STICKS}
WRITES: Final = {"operator", "writes flows", "writes zone 7", "writes keys", "writes /a/", "writes sticks"}

METHODS: Final = (
    # callers, service, methods
    (EVERYBODY, "grpc.health.v1.Health", "Check Watch List"),
    (KNOWN, "grpc.reflection.v1alpha.ServerReflection", "ServerReflectionInfo"),
    (EVERYBODY, "etcdserverpb.Auth", "Authenticate"),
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
    (KNOWN, "etcdserverpb.Cluster", "MemberList"),
    (OPERATOR, "etcdserverpb.Cluster", "MemberAdd MemberRemove MemberUpdate MemberPromote"),
    (KNOWN, "etcdserverpb.Maintenance", "Alarm Status"),
    (OPERATOR, "etcdserverpb.Maintenance", "Defragment Hash HashKV Snapshot MoveLeader"),
    (WRITES_KEYS, "v3lockpb.Lock", "Lock Unlock"),
    (WRITES_KEYS, "v3electionpb.Election", "Campaign Proclaim Resign"),
    (READS_KEYS, "v3electionpb.Election", "Leader Observe"),
    (WRITES_FLOWS, "rocinante.v1.Flow", "Put Update Delete"),
    (READS_FLOWS, "rocinante.v1.Flow", "Get"),
    (READS_ALL_FLOWS, "rocinante.v1.Flow", "List Count Rank Watch"),
    (KNOWN, "rocinante.v1.Flow", "WaitApplied"),
    (WRITES_STICKS, "rocinante.v1.Stick", "Put Clear ClearServer"),
    (READS_STICKS, "rocinante.v1.Stick", "List Tables Watch"),
    (KNOWN, "rocinante.v1.Cluster", "Status Members ListAgents ListEvents"),
    (OPERATOR, "rocinante.v1.Cluster", "AddMember PromoteMember RemoveMember TransferLeader SetTime"),
    (WRITES, "rocinante.v1.Cluster", "OpenSession CloseSession TellAgent"),
    (OPERATOR, "rocinante.v1.Admin", "SetGrpc Stop Snapshot Digest Save"),
    (READS_ALL_KEYS, "rocinante.v1.Admin", "Log"),
    ({"operator", "dc2"}, "rocinante.v1.Link", "Pull Reached"),
    (KNOWN, "rocinante.v1.Link", "List"),
    (OPERATOR, "rocinante.v1.Link", "Control"),
    (READS_ALL_KEYS, "rocinante.v1.Link", "Conflicts"),
    ({"operator", "node"}, "rocinante.v1.Peer", "Exchange"),
)
ROUTES: Final = (
    (
        EVERYBODY,
        "GET /livez, GET /readyz, OPTIONS /livez, OPTIONS /readyz, OPTIONS /, GET /version, GET /health, "
        "POST /v3/auth/authenticate, POST /v3/{method}, GET /login, GET /login/{file}, POST /v1/login, "
        "DELETE /v1/login",
    ),
    ({"operator", "scraper"}, "GET /metrics"),
    (
        KNOWN,
        "GET /openapi.json, GET /, GET /{file}, GET /v1/login, GET /v1/status, GET /v1/leader, GET /v1/role, "
        "GET /v1/peers, GET /v1/members, GET /v1/agents, GET /v1/history, GET /v1/history/events, "
        "GET /v1/links, GET /v1/size, GET /v1/applied, GET /v1/events",
    ),
    (
        OPERATOR,
        "POST /v1/members, DELETE /v1/members/{member}, POST /v1/members/{member}/promote, "
        "POST /v1/links/{datacenter}/{action}, GET /v1/snapshot, POST /v1/admin/grpc, POST /v1/admin/stop, "
        "POST /v1/admin/transfer, POST /v1/admin/time, POST /v1/admin/snapshot",
    ),
    (
        READS_ALL_FLOWS,
        "GET /v1/backends, GET /v1/services, GET /v1/history/changes, GET /v1/flows, GET /v1/flows/count",
    ),
    (READS_ALL_KEYS, "GET /v1/links/conflicts, GET /v1/log, GET /v1/committed, GET /v1/kv"),
    (READS_KEYS, "GET /v1/kv/{key}"),
    (WRITES_KEYS, "PUT /v1/kv/{key}, DELETE /v1/kv/{key}"),
    (READS_STICKS, "GET /v1/limits, GET /v1/stick, GET /v1/stick/{table}"),
    (WRITES_STICKS, "DELETE /v1/limits, DELETE /v1/stick/{table}"),
    (WRITES_FLOWS, "POST /v1/flows, PATCH /v1/flows, DELETE /v1/flows/{id}"),
    (WRITES_FLOWS - {"writes zone 7"}, "DELETE /v1/flows, POST /v1/flows/cut"),
    (READS_FLOWS, "GET /v1/flows/{id}"),
    (WRITES, "POST /v1/sessions, DELETE /v1/sessions/{session}"),
)
WHO: Final = {f"/{service}/{method}": who for who, service, methods in METHODS for method in methods.split()} | {
    route: who for who, routes in ROUTES for route in routes.split(", ")
}
"""Maps each method or route to the callers that may use it with an empty request, the key `/a/k` or a flow in zone
7."""
FLOW_OF_ZONE_7: Final = "00070406" + "0" * 24
REFUSED: Final = {"UNAUTHENTICATED", "PERMISSION_DENIED"}


@pytest.fixture(scope="module")
def node() -> Iterator[LocalNode]:
    with LocalNode() as made:
        yield made


async def _echo(requests: Any) -> bytes:
    return b"".join([request async for request in requests])


@pytest.fixture(scope="module")
def grpc_server(node: LocalNode) -> Iterator[GrpcServer]:
    peers = {"/rocinante.v1.Peer/Exchange": _echo}
    server = GrpcServer(node, host="127.0.0.1", port=0, keyring=keyring(), of_nodes=peers)
    server.start()
    server.set_serving(True)
    node.propose(Kind.KV_PUT, rpc_pb2.PutRequest(key=b"/a/led/1").SerializeToString()).result(30)
    yield server
    server.stop(0.5)


@pytest.fixture(scope="module")
def channel(grpc_server: GrpcServer) -> Iterator[Any]:
    with grpc.insecure_channel(f"127.0.0.1:{grpc_server.port}") as made:
        yield made


@pytest.fixture(scope="module")
def http(node: LocalNode) -> Iterator[httpx.Client]:
    server = RestServer(node, host="127.0.0.1", port=0, threads=8, keyring=keyring())
    server.start()
    with httpx.Client(base_url=f"http://127.0.0.1:{server.port}", timeout=30, verify=NO_TLS) as made:
        yield made
    server.stop()


AT_ONCE = {
    "/v3lockpb.Lock/Lock": lock_pb2.LockRequest(name=b"/a/led", lease=99).SerializeToString(),
    "/v3electionpb.Election/Campaign": election_pb2.CampaignRequest(name=b"/a/led", lease=99).SerializeToString(),
    "/v3electionpb.Election/Leader": election_pb2.LeaderRequest(name=b"/a/led").SerializeToString(),
    "/v3electionpb.Election/Observe": election_pb2.LeaderRequest(name=b"/a/led").SerializeToString(),
}
"""Requests for methods that block on an empty request or that need keys."""


def verdict(channel: Any, path: str, token: str) -> str:
    """Calls the method at `path` with a minimal request and returns the status code name, or OK after the first
    response."""
    request = AT_ONCE.get(path, b"")
    call = channel.stream_stream(path, bytes, bytes)(iter([request]), metadata=bearer_metadata(token), timeout=30)
    try:
        next(call, None)
    except grpc.RpcError as error:
        return str(error.code().name)
    finally:
        call.cancel()
    return "OK"


@cache
def declared() -> set[str]:
    """Returns the paths of all methods that the proto files declare for the served services."""
    files = (rpc_pb2, lock_pb2, election_pb2, admin_pb2, cluster_pb2, flow_pb2, link_pb2, stick_pb2)
    services: list[ServiceDescriptor] = [
        service for file in files for service in file.DESCRIPTOR.services_by_name.values()
    ]
    return {
        f"/{each.full_name}/{method.name}" for each in services if each.full_name in SERVICES for method in each.methods
    }


def test_every_method_and_route_is_in_the_table() -> None:
    routes = {f"{route.method} {route.path}" for route in all_routes()}
    assert {name for name in WHO if not name.startswith("/")} == routes
    assert all(isinstance(route.need, Need) and route.need in NEEDS for route in all_routes())


def test_every_method_of_grpc_states_its_need(grpc_server: GrpcServer, channel: Any) -> None:
    stated = set(grpc_server.running.router.served)
    assert stated == {name for name in WHO if name.startswith("/")}
    for path in declared() - stated:
        assert verdict(channel, path, ADMIN) == "UNIMPLEMENTED", path


@pytest.mark.parametrize("path", [name for name in WHO if name.startswith("/")])
def test_a_method_lets_in_who_has_the_right(path: str, channel: Any) -> None:
    for name, token in (TOKENS | STRANGERS).items():
        code = verdict(channel, path, token)
        if name in WHO[path]:
            assert code not in REFUSED or path.startswith("/rocinante.v1.Link"), f"{name}: {code}"
        else:
            assert code == ("UNAUTHENTICATED" if name in STRANGERS else "PERMISSION_DENIED"), f"{name}: {code}"
    assert verdict(channel, path, ADMIN) not in REFUSED


@pytest.mark.parametrize("place", [name for name in WHO if not name.startswith("/")])
def test_a_route_lets_in_who_has_the_right(place: str, http: httpx.Client) -> None:
    method, path = place.split()
    path = (
        path.replace("/login/{file}", "/login/login.js")
        .replace("{key}", "%2Fa%2Fk")
        .replace("{id}", FLOW_OF_ZONE_7)
        .replace("{file}", "js/main.js")
    )
    for name, token in (TOKENS | STRANGERS | {"operator": ADMIN}).items():
        with http.stream(method, path, headers=bearer(token)) as answer:
            if name in WHO[place]:
                assert answer.status_code not in (401, 403), name
            else:
                assert answer.status_code == (401 if name in STRANGERS else 403), name
