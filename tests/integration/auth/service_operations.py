"""The decision for every operation on what a token that is limited to services may do. Add each new operation here.

An operation is a gRPC method, a kind of request in the write stream, a REST route, or a path of the etcd gateway."""

from collections.abc import Callable
from typing import Any, Final, NamedTuple

from rocinante.flows import FlowRecord, service_address, session_flow
from rocinante.flows.batch import encode_single_batch
from rocinante.formats import flow_messages
from rocinante.formats.flow_json import record_to_json
from rocinante.pb.v1 import backend_pb2, cluster_pb2, flow_pb2
from tests.support.balancers import make_report

SESSIONS: Final = "sessions"
BACKENDS: Final = "backends"
WRITE_STREAM: Final = "/rocinante.v1.Flow/Write"


class Service(NamedTuple):
    """The data of one service. None of its texts occurs in another."""

    name: str
    backend: str
    spare: str
    host: str
    retired_host: str
    instance: int

    @property
    def session(self) -> FlowRecord:
        return FlowRecord(session_flow(self.name, "user"), backend=self.backend)

    @property
    def batch(self) -> bytes:
        return encode_single_batch([self.session])

    @property
    def address(self) -> str:
        return service_address(self.name)

    @property
    def filter(self) -> flow_pb2.FlowFilter:
        return flow_pb2.FlowFilter(address=[self.address])

    @property
    def json(self) -> list[dict[str, Any]]:
        fields = record_to_json(self.session, "")
        return [{name: fields[name] for name in ("zone", "protocol", "source", "destination", "backend")}]


class Http(NamedTuple):
    """A REST request. `params` also fill the placeholders of the path."""

    params: dict[str, Any]
    body: Any = None


class ForService(NamedTuple):
    """It needs this permission for the service that each of its sample requests names."""

    kind: str
    write: bool
    build: Callable[[Service], list[Any]]


class ByOtherMeans(NamedTuple):
    """It needs this permission, and finds the services itself. Those of others must look like ones that do not
    exist."""

    kind: str
    write: bool
    build: Callable[[Service], list[Any]]


class Shared(NamedTuple):
    """It is open to the token, and must reveal nothing about other services."""

    requests: tuple[Any, ...] = ()


REFUSED: Final = None
"""No permission for a service allows it."""


def _puts(service: Service, message: Any) -> list[Any]:
    objects = [flow_messages.record_to_message(service.session, "")]
    return [message(batch=service.batch), message(flows=objects)]


def _updates(service: Service) -> list[Any]:
    claim = flow_pb2.UpdateFlowsRequest(batch=service.batch, if_absent=True, ttl_ms=600_000)
    return [*_puts(service, flow_pb2.UpdateFlowsRequest), claim]


def _by_key(service: Service, message: Any) -> list[Any]:
    original = flow_messages.record_to_message(service.session, "").original
    return [message(keys=[service.session.key]), message(tuples=[original])]


def _deletions(service: Service) -> list[Any]:
    return [*_by_key(service, flow_pb2.DeleteFlowsRequest), flow_pb2.DeleteFlowsRequest(filter=service.filter)]


def _gets(service: Service) -> list[Any]:
    return [*_by_key(service, flow_pb2.GetFlowsRequest), flow_pb2.GetFlowsRequest(packed_keys=service.session.key)]


def _drains(s: Service, **fields: Any) -> list[Any]:
    return [
        Http({}, {"address": s.spare, "state": "draining", **fields}),
        Http({}, {"backends": [s.spare.partition(":")[0]], "state": "disabled", "owner": "", **fields}),
    ]


_FLOW: Final = "/rocinante.v1.Flow/"
_BACKEND: Final = "/rocinante.v1.Backend/"
_SERVICE_OPERATIONS: Final[dict[str, list[Any]]] = {
    _FLOW + "Put": [ForService(SESSIONS, True, lambda s: _puts(s, flow_pb2.PutFlowsRequest))],
    _FLOW + "Update": [ForService(SESSIONS, True, _updates)],
    _FLOW + "Delete": [ForService(SESSIONS, True, _deletions)],
    WRITE_STREAM + " update": [ForService(SESSIONS, True, _updates)],
    WRITE_STREAM + " delete": [ForService(SESSIONS, True, _deletions)],
    _FLOW + "Get": [ForService(SESSIONS, False, _gets)],
    _FLOW + "List": [ForService(SESSIONS, False, lambda s: [flow_pb2.ListFlowsRequest(filter=s.filter)])],
    _FLOW + "Count": [
        ForService(SESSIONS, False, lambda s: [flow_pb2.CountFlowsRequest(filter=s.filter, by_backend=True)])
    ],
    _FLOW + "Rank": [
        ForService(SESSIONS, False, lambda s: [flow_pb2.RankFlowsRequest(filter=s.filter, order="updated")])
    ],
    _FLOW + "Watch": [
        ForService(SESSIONS, False, lambda s: [flow_pb2.WatchFlowsRequest(filter=s.filter, snapshot=True)])
    ],
    _BACKEND + "List": [
        ForService(BACKENDS, False, lambda s: [backend_pb2.ListBackendsRequest(service=s.name)]),
        Shared((backend_pb2.ListBackendsRequest(),)),
    ],
    _BACKEND + "CheckFailover": [
        ForService(BACKENDS, False, lambda s: [backend_pb2.CheckFailoverRequest(service=s.name)]),
        Shared((backend_pb2.CheckFailoverRequest(),)),
    ],
    _BACKEND + "CountSessions": [
        ForService(BACKENDS, False, lambda s: [backend_pb2.CountSessionsRequest(service=s.name)])
    ],
    _BACKEND + "SetState": [
        ForService(
            BACKENDS,
            True,
            lambda s: [backend_pb2.SetBackendStateRequest(address=s.spare, state="draining", service=s.name)],
        ),
        ByOtherMeans(BACKENDS, True, lambda s: [backend_pb2.SetBackendStateRequest(address=s.spare, state="enabled")]),
    ],
    _BACKEND + "Change": [
        ForService(
            BACKENDS,
            True,
            lambda s: [backend_pb2.ChangeBackendsRequest(backends=[s.spare], state="disabled", service=s.name)],
        ),
        ByOtherMeans(
            BACKENDS, True, lambda s: [backend_pb2.ChangeBackendsRequest(backends=[s.spare], state="draining")]
        ),
    ],
    _BACKEND + "Forget": [
        ByOtherMeans(BACKENDS, True, lambda s: [backend_pb2.ForgetBalancersRequest(place=s.retired_host)])
    ],
    "/rocinante.v1.Cluster/TellAgent": [
        ForService(
            SESSIONS,
            True,
            lambda s: [
                report := make_report(s.instance + 100, name=s.name, host=s.host, ends=True),
                cluster_pb2.TellAgentRequest(agent=report.balancer, ends=True),
            ],
        )
    ],
    "GET /v1/flows": [
        ForService(
            SESSIONS,
            False,
            lambda s: [Http({"address": s.address, "count": "1"}), Http({"address": s.address, "order": "updated"})],
        )
    ],
    "GET /v1/flows/count": [ForService(SESSIONS, False, lambda s: [Http({"address": s.address})])],
    "GET /v1/flows/{id}": [ForService(SESSIONS, False, lambda s: [Http({"id": s.session.key.hex()})])],
    "POST /v1/flows": [ForService(SESSIONS, True, lambda s: [Http({}, s.json), Http({"if_absent": "1"}, s.json)])],
    "PATCH /v1/flows": [ForService(SESSIONS, True, lambda s: [Http({"ttl": "1h"}, s.json)])],
    "DELETE /v1/flows": [ForService(SESSIONS, True, lambda s: [Http({"address": s.address})])],
    "DELETE /v1/flows/{id}": [ForService(SESSIONS, True, lambda s: [Http({"id": s.session.key.hex()})])],
    "GET /v1/events": [
        ForService(SESSIONS, False, lambda s: [Http({"types": "flow", "address": s.address, "from_index": 1})]),
        Shared((Http({"types": "status"}), Http({"from_index": 1}))),
    ],
    "GET /v1/backends/status": [ForService(BACKENDS, False, lambda s: [Http({"service": s.name})]), Shared()],
    "GET /v1/failover/status": [ForService(BACKENDS, False, lambda s: [Http({"service": s.name})]), Shared()],
    "GET /v1/backends/safe-to-stop": [
        ForService(BACKENDS, False, lambda s: [Http({"service": s.name, "address": "192.0.2.99:80"})])
    ],
    "POST /v1/backends/status": [
        ForService(BACKENDS, True, lambda s: _drains(s, service=s.name)),
        ByOtherMeans(BACKENDS, True, _drains),
    ],
    "POST /v1/backends/forget": [ByOtherMeans(BACKENDS, True, lambda s: [Http({}, {"place": s.retired_host})])],
    "GET /v1/agents/summary": [Shared((Http({}), Http({"search": "pid"})))],
    "GET /{file}": [Shared((Http({"file": "js/main.js"}),))],
    "GET /login/{file}": [Shared((Http({"file": "login.js"}),))],
}
_SHARED_METHODS: Final = {
    "grpc.health.v1.Health": "Check Watch List",
    "grpc.reflection.v1alpha.ServerReflection": "ServerReflectionInfo",
    "etcdserverpb.Auth": "Authenticate",
    "etcdserverpb.Cluster": "MemberList",
    "etcdserverpb.Maintenance": "Alarm Status",
    "rocinante.v1.Flow": "WaitApplied",
    "rocinante.v1.Cluster": "Status Members ListAgents ListEvents OpenSession CloseSession",
    "rocinante.v1.Link": "List",
}
_SHARED_ROUTES: Final = (
    "GET /livez, GET /readyz, OPTIONS /livez, OPTIONS /readyz, OPTIONS /, GET /version, GET /health, GET /login, "
    "POST /v3/auth/authenticate, POST /v1/login, DELETE /v1/login, GET /v1/login, GET /openapi.json, GET /, "
    "GET /v1/status, GET /v1/leader, GET /v1/role, GET /v1/peers, GET /v1/members, GET /v1/agents, GET /v1/history, "
    "GET /v1/history/events, GET /v1/links, GET /v1/size, GET /v1/applied, POST /v1/sessions, "
    "DELETE /v1/sessions/{session}"
)
_REFUSED_METHODS: Final = {
    "etcdserverpb.Auth": "AuthEnable AuthDisable AuthStatus UserAdd UserGet UserList UserDelete UserChangePassword "
    "UserGrantRole UserRevokeRole RoleAdd RoleGet RoleList RoleDelete RoleGrantPermission RoleRevokePermission",
    "etcdserverpb.KV": "Range Txn Put DeleteRange Compact",
    "etcdserverpb.Watch": "Watch",
    "etcdserverpb.Lease": "LeaseGrant LeaseRevoke LeaseKeepAlive LeaseTimeToLive LeaseLeases",
    "etcdserverpb.Cluster": "MemberAdd MemberRemove MemberUpdate MemberPromote",
    "etcdserverpb.Maintenance": "Defragment Hash HashKV Snapshot MoveLeader",
    "v3lockpb.Lock": "Lock Unlock",
    "v3electionpb.Election": "Campaign Proclaim Resign Leader Observe",
    "rocinante.v1.Backend": "MoveTraffic",
    "rocinante.v1.Stick": "Put Clear ClearServer List Tables Watch",
    "rocinante.v1.Cluster": "AddMember PromoteMember RemoveMember TransferLeader SetTime FinalizeUpgrade",
    "rocinante.v1.Admin": "SetGrpc Stop Snapshot Digest Save Log",
    "rocinante.v1.Link": "Pull Reached Control Conflicts",
    "rocinante.v1.Peer": "Exchange InstallSnapshot",
}
_REFUSED_ROUTES: Final = (
    "GET /metrics, POST /v1/members, DELETE /v1/members/{member}, POST /v1/members/{member}/promote, "
    "POST /v1/links/{datacenter}/{action}, GET /v1/snapshot, POST /v1/admin/grpc, POST /v1/admin/stop, "
    "POST /v1/admin/transfer, POST /v1/admin/time, POST /v1/admin/finalize, POST /v1/admin/snapshot, GET /v1/backends, "
    "GET /v1/services, GET /v1/history/changes, GET /v1/links/conflicts, GET /v1/log, GET /v1/committed, GET /v1/kv, "
    "GET /v1/kv/{key}, PUT /v1/kv/{key}, DELETE /v1/kv/{key}, GET /v1/limits, GET /v1/stick, GET /v1/stick/{table}, "
    "DELETE /v1/limits, DELETE /v1/stick/{table}, POST /v1/flows/cut, POST /v1/failover/moves"
)


def _list_operations(methods: dict[str, str], routes: str) -> list[str]:
    return [*(f"/{name}/{method}" for name, names in methods.items() for method in names.split()), *routes.split(", ")]


DECISIONS: Final[dict[str, list[Any]]] = (
    {operation: [REFUSED] for operation in _list_operations(_REFUSED_METHODS, _REFUSED_ROUTES)}
    | {operation: [Shared()] for operation in _list_operations(_SHARED_METHODS, _SHARED_ROUTES)}
    | _SERVICE_OPERATIONS
)
"""A path of the etcd gateway has the decision of its gRPC method."""
