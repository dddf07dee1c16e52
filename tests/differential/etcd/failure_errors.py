"""Compares the errors that calls return while there is no leader and when the server shuts down.

Only status codes are compared, because they determine what a client does next. The messages are not deterministic: etcd
reports one of several reasons."""

import json
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

import grpc
import httpx
from google.protobuf import json_format

from rocinante.pb.etcd import election_pb2, lock_pb2
from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.server.api.rest.etcd_gateway import METHODS
from tests.differential.etcd.target import Target, error_to_result
from tests.integration.grpc.watch_client import WatchClient

CALL_TIMEOUT_S: Final = 30.0
HAS_LEADER: Final = (("hasleader", "true"),)
LEASE: Final = 7
_REQUESTS: Final[dict[str, Any]] = {
    "kv/put": pb.PutRequest(key=b"k"),
    "kv/range": pb.RangeRequest(key=b"k"),
    "kv/deleterange": pb.DeleteRangeRequest(key=b"k"),
    "kv/txn": pb.TxnRequest(success=[pb.RequestOp(request_put=pb.PutRequest(key=b"k"))]),
    "kv/compaction": pb.CompactionRequest(revision=1),
    "lease/grant": pb.LeaseGrantRequest(TTL=60),
    "lease/revoke": pb.LeaseRevokeRequest(ID=LEASE),
    "lease/timetolive": pb.LeaseTimeToLiveRequest(ID=LEASE),
    "lease/keepalive": pb.LeaseKeepAliveRequest(ID=LEASE),
    "lock/lock": lock_pb2.LockRequest(name=b"l", lease=LEASE),
    "election/leader": election_pb2.LeaderRequest(name=b"l"),
    "election/campaign": election_pb2.CampaignRequest(name=b"l", lease=LEASE),
    "auth/user/list": pb.AuthUserListRequest(),
    "maintenance/status": pb.StatusRequest(),
    "cluster/member/list": pb.MemberListRequest(),
}
_DROPPED_PROPOSAL_CODES: Final = {"UNKNOWN": "UNAVAILABLE", 2: 14}
"""Maps etcd's code for a write without a leader to ours. etcd returns UNKNOWN ("raft proposal dropped"), which no
client retries. Rocinante returns the code that etcd uses for reads."""


def collect_leaderless_codes(target: Target, *, immediate_only: bool) -> dict[str, Any]:
    """Calls all methods concurrently and returns their status codes. With `immediate_only`, skips the calls that would
    wait for a leader."""
    calls: dict[str, Callable[[], Any]] = {
        "serializable read": _make_grpc_call(target, "kv/range", pb.RangeRequest(serializable=True))
    }
    for method, request in _REQUESTS.items():
        calls[f"{method} with hasleader"] = _make_grpc_call(target, method, request, HAS_LEADER)
        if not immediate_only or request in (pb.StatusRequest(), pb.MemberListRequest()):
            calls[method] = _make_grpc_call(target, method, request)
            calls[f"{method} via JSON"] = _make_json_call(target, method, request)
    with ThreadPoolExecutor(len(calls)) as pool:
        status_codes = dict(zip(calls, pool.map(lambda send: send(), calls.values()), strict=True))
    return {name: _DROPPED_PROPOSAL_CODES.get(code, code) for name, code in status_codes.items()}


def _get_status_code(call: Callable[[], object]) -> str:
    try:
        call()
    except grpc.RpcError as error:
        return error_to_result(error).code
    return "OK"


def _make_grpc_call(target: Target, method: str, request: Any, metadata: Any = ()) -> Callable[[], Any]:
    spec, grpc_client = METHODS[method], target.grpc_client
    if spec.is_stream:
        send = grpc_client.duplex
        return lambda: _get_status_code(
            lambda: next(send(spec.path, iter([request]), spec.response, CALL_TIMEOUT_S, metadata=metadata))
        )
    return lambda: _get_status_code(
        lambda: grpc_client.call(spec.path, request, spec.response, metadata=metadata, timeout_s=CALL_TIMEOUT_S)
    )


def _make_json_call(target: Target, method: str, request: Any) -> Callable[[], Any]:
    """Returns a function that calls a method through the JSON gateway. That function returns the gRPC code from the
    body if the HTTP status agrees with it, and otherwise the HTTP status and the body."""

    def send() -> Any:
        body = json.dumps(json_format.MessageToDict(request))
        response = httpx.post(f"{target.url}/v3/{method}", content=body, timeout=CALL_TIMEOUT_S, trust_env=False)
        value = response.json()
        error = value["error"] if isinstance(value.get("error"), dict) else value
        code = error.get("grpc_code", error.get("code"))
        return code if response.status_code == {None: 200, 2: 500, 14: 503}.get(code) else (response.status_code, value)

    return send


class PendingCalls:
    """Blocking watch, lock and observe calls that are started while there is still a leader."""

    def __init__(self, target: Target) -> None:
        for lease in (LEASE, LEASE + 1):
            target.call_raw("lease/grant", pb.LeaseGrantRequest(ID=lease, TTL=600))
        target.call_raw("lock/lock", lock_pb2.LockRequest(name=b"held", lease=LEASE))
        self._watch_client = WatchClient(target.grpc_client)
        self._watch_client.create(key=b"k")
        second, observe = lock_pb2.LockRequest(name=b"held", lease=LEASE + 1), METHODS["election/observe"]
        observation = target.grpc_client.stream(
            observe.path, election_pb2.LeaderRequest(name=b"nobody"), observe.response, CALL_TIMEOUT_S
        )
        waiting: dict[str, Callable[[], object]] = {
            "watch": self._watch_client.next,
            "lock": lambda: target.call_raw("lock/lock", second),
            "observe": lambda: next(observation),
        }
        self._pool = ThreadPoolExecutor(len(waiting))
        self._calls = {name: self._pool.submit(_get_status_code, send) for name, send in waiting.items()}
        queue = pb.RangeRequest(key=b"held/", range_end=b"held0", count_only=True)
        while target.call_raw("kv/range", queue).count < 2:
            time.sleep(0.01)

    def collect_codes(self) -> dict[str, str]:
        """Waits for the calls to end, which happens when the server stops, and returns their status codes."""
        status_codes = {name: call.result() for name, call in self._calls.items()}
        self._watch_client.half_close()
        self._pool.shutdown()
        return status_codes
