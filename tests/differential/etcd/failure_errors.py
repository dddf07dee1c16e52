"""Compares the errors that calls return while there is no leader and when the server shuts down.

Only status codes are compared, because they determine what a client does next. The messages are not deterministic: etcd
reports one of several reasons."""

from __future__ import annotations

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
from tests.differential.etcd.target import Place, failure
from tests.integration.grpc.watch_client import WatchClient

CALL_S: Final = 30.0
HAS_LEADER: Final = (("hasleader", "true"),)
LEASE: Final = 7
_CALLS: Final[dict[str, Any]] = {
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
_DROPPED: Final = {"UNKNOWN": "UNAVAILABLE", 2: 14}
"""Maps etcd's code for a write without a leader to ours. etcd returns UNKNOWN ("raft proposal dropped"), which no
client retries. Rocinante returns the code that etcd uses for reads."""


def without_a_leader(place: Place, *, at_once: bool) -> dict[str, Any]:
    """Calls all methods concurrently and returns their status codes. With `immediate_only`, skips the calls that would
    wait for a leader."""
    asked: dict[str, Callable[[], Any]] = {"serializable read": _call(place, "kv/range", pb.RangeRequest(serializable=True))}
    for method, request in _CALLS.items():
        asked[f"{method} with hasleader"] = _call(place, method, request, HAS_LEADER)
        if not at_once or request in (pb.StatusRequest(), pb.MemberListRequest()):
            asked[method] = _call(place, method, request)
            asked[f"{method} via JSON"] = _post(place, method, request)
    with ThreadPoolExecutor(len(asked)) as pool:
        found = dict(zip(asked, pool.map(lambda ask: ask(), asked.values()), strict=True))
    return {name: _DROPPED.get(code, code) for name, code in found.items()}


def _code(answer: Callable[[], object]) -> str:
    try:
        answer()
    except grpc.RpcError as error:
        return failure(error).code
    return "OK"


def _call(place: Place, method: str, request: Any, metadata: Any = ()) -> Callable[[], Any]:
    found, wire = METHODS[method], place.wire
    if found.is_stream:
        ask = wire.duplex
        return lambda: _code(lambda: next(ask(found.path, iter([request]), found.response, CALL_S, metadata=metadata)))
    return lambda: _code(lambda: wire.call(found.path, request, found.response, metadata=metadata, timeout_s=CALL_S))


def _post(place: Place, method: str, request: Any) -> Callable[[], Any]:
    """Returns a function that calls a method through the JSON gateway. That function returns the gRPC code from the
    body if the HTTP status agrees with it, and otherwise the HTTP status and the body."""

    def ask() -> Any:
        body = json.dumps(json_format.MessageToDict(request))
        answer = httpx.post(f"{place.url}/v3/{method}", content=body, timeout=CALL_S, trust_env=False)
        value = answer.json()
        error = value["error"] if isinstance(value.get("error"), dict) else value
        code = error.get("grpc_code", error.get("code"))
        return code if answer.status_code == {None: 200, 2: 500, 14: 503}.get(code) else (answer.status_code, value)

    return ask


class Waiting:
    """Blocking watch, lock and observe calls that are started while there is still a leader."""

    def __init__(self, place: Place) -> None:
        for lease in (LEASE, LEASE + 1):
            place.do("lease/grant", pb.LeaseGrantRequest(ID=lease, TTL=600))
        place.do("lock/lock", lock_pb2.LockRequest(name=b"held", lease=LEASE))
        self._watching = WatchClient(place.wire)
        self._watching.create(key=b"k")
        second, observe = lock_pb2.LockRequest(name=b"held", lease=LEASE + 1), METHODS["election/observe"]
        nobody = place.wire.stream(observe.path, election_pb2.LeaderRequest(name=b"nobody"), observe.response, CALL_S)
        waiting: dict[str, Callable[[], object]] = {
            "watch": self._watching.next,
            "lock": lambda: place.do("lock/lock", second),
            "observe": lambda: next(nobody),
        }
        self._pool = ThreadPoolExecutor(len(waiting))
        self._calls = {name: self._pool.submit(_code, ask) for name, ask in waiting.items()}
        queue = pb.RangeRequest(key=b"held/", range_end=b"held0", count_only=True)
        while place.do("kv/range", queue).count < 2:
            time.sleep(0.01)

    def codes(self) -> dict[str, str]:
        """Waits for the calls to end, which happens when the server stops, and returns their status codes."""
        found = {name: call.result() for name, call in self._calls.items()}
        self._watching.done()
        self._pool.shutdown()
        return found
