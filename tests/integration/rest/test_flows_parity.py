"""Tests that gRPC and REST respond identically to the same valid and invalid flow requests."""

from __future__ import annotations

import ipaddress
from collections.abc import Iterator
from itertools import product
from typing import Any, TypeVar
from urllib.parse import urlencode

import grpc
import pytest
from google.protobuf.message import Message

from rocinante import limits
from rocinante.flows import FlowRecord, FlowTuple, TcpState, encode_batch, packed
from rocinante.formats.flow_json import count_to_json, record_to_json
from rocinante.formats.flow_messages import record_from_message
from rocinante.pb.v1 import flow_pb2 as pb
from rocinante.server.api.grpc.server import GrpcServer
from tests.integration.grpc.raw_client import Wire, failure
from tests.integration.rest.flow_helpers import flow
from tests.integration.rest.harness import Rest

PUT, GET, LIST, DELETE, COUNT, RANK = (
    f"/rocinante.v1.Flow/{name}" for name in ("Put", "Get", "List", "Delete", "Count", "Rank")
)
NOW_MS = 1_800_000_000_000
BYTES = {"Content-Type": "application/octet-stream"}
A = TypeVar("A", bound=Message)


@pytest.fixture
def wire(rest: Rest, monkeypatch: pytest.MonkeyPatch) -> Iterator[Wire]:
    monkeypatch.setattr(rest.node, "now_ms", lambda: NOW_MS)
    server = GrpcServer(rest.node, host="127.0.0.1", port=0)
    server.start()
    server.set_serving(True)
    made = Wire(f"127.0.0.1:{server.port}")
    yield made
    made.close()
    server.stop(0.5)


def by_rest(rest: Rest, method: str, path: str, query: dict[str, Any], **more: Any) -> Any:
    """Sends a REST request and returns the response without its log index, or the error code."""
    answer = rest.http.request(method, f"{path}?{urlencode(query, doseq=True)}", **more).json()
    if "error" in answer:
        return answer["error"]["code"]
    assert method == "GET" or answer.pop("index") > 0
    return answer


def by_grpc(wire: Wire, path: str, request: Message, response: type[A]) -> A | str:
    """Sends a gRPC request and returns the response, or the error code."""
    try:
        answer = wire.call(path, request, response)
    except grpc.RpcError as error:
        return failure(error).code
    assert answer.index > 0  # type: ignore[attr-defined]
    return answer


def as_json(message: pb.FlowRecord) -> dict[str, Any]:
    return record_to_json(record_from_message(message), message.origin)


def emptied(rest: Rest) -> list[dict[str, Any]]:
    """Deletes all flows and returns them."""
    found = rest.json("GET", "/v1/flows?limit=1000")["flows"]
    rest.json("DELETE", "/v1/flows?all&origin=*")
    return sorted(found, key=lambda item: (item["origin"], item["id"]))


# --- writing

TUPLE = FlowTuple.from_text("tcp", "192.0.2.1:1000", "198.51.100.7:443")
ENDS = {"source": "192.0.2.1:1000", "destination": "198.51.100.7:443"}
(BATCH,) = encode_batch([FlowRecord(TUPLE._replace(source_port=port), updated_ms=5) for port in range(1, 200)])


def message(source: str = "192.0.2.1", destination: str = "", **more: Any) -> pb.FlowRecord:
    """Returns the protobuf message for the flow that `make_flow_json` describes."""
    ends = (source, 1000), (destination or ("2001:db8::1" if ":" in source else "198.51.100.7"), 443)
    begin, end = (pb.Endpoint(address=ipaddress.ip_address(address).packed, port=port) for address, port in ends)
    return pb.FlowRecord(original=pb.Tuple(protocol=6, source=begin, destination=end), **more)


WRITES: dict[str, tuple[list[dict[str, Any]], list[pb.FlowRecord]]] = {
    "one": ([flow()], [message()]),
    "IPv4, IPv6 and backend name": (
        [flow(), flow("2001:db8::5"), flow("192.0.2.2", backend_name="web")],
        [message(), message("2001:db8::5"), message("192.0.2.2", backend_name="web")],
    ),
    "mapped addresses": (
        [flow("::ffff:192.0.2.1") | {"destination": "[::ffff:192.0.2.9]:443"}, flow("2001:db8::5")],
        [message("::ffff:192.0.2.1", "::ffff:192.0.2.9"), message("2001:db8::5")],
    ),
    "no update time": ([flow(updated_ms=0)], [message(updated_ms=0)]),
    "past deadlines": (
        [flow(deadline_ms=NOW_MS), flow("192.0.2.2", deadline_ms=5), flow("192.0.2.3", deadline_ms=NOW_MS + 1)],
        [
            message(deadline_ms=NOW_MS),
            message("192.0.2.2", deadline_ms=5),
            message("192.0.2.3", deadline_ms=NOW_MS + 1),
        ],
    ),
}
REFUSED_WRITES: dict[str, tuple[list[dict[str, Any]], list[pb.FlowRecord]]] = {
    "nothing": ([], []),
    "mixed address families": ([flow() | {"destination": "[2001:db8::1]:443"}], [message(destination="2001:db8::1")]),
    "backend name too long": ([flow(backend_name="x" * 256)], [message(backend_name="x" * 256)]),
    "application data too long": ([flow(application_data="A" * 1400)], [message(application_data=bytes(1050))]),
    "one of two invalid": ([flow(), flow(backend_name="x" * 256)], [message(), message(backend_name="x" * 256)]),
}
BATCHES = {
    "plain batch": BATCH,
    "packed batch": bytes(packed(BATCH)),
    "truncated": BATCH[:-1],
    "truncated header": BATCH[:5],
    "invalid key": BATCH[:14] + b"\x09" + BATCH[15:],
}
OWNERS = ("", "dc2", "*", "a name", "dc\n2", "-", "dé", "x" * 64)


def put_alike(rest: Rest, wire: Wire, origin: str, request: pb.PutFlowsRequest, **more: Any) -> Any:
    """Writes over REST and then over gRPC, checks that the responses and the stored flows match, and returns the
    response."""
    answer = by_rest(rest, "POST", "/v1/flows", {"origin": origin} if origin else {}, **more)
    after = emptied(rest)
    request.origin = origin
    told = by_grpc(wire, PUT, request, pb.PutFlowsResponse)
    if not isinstance(told, str):
        told = {"records": told.records} | ({"ended": told.ended} if told.ended else {})  # type: ignore[assignment]
    assert told == answer
    assert emptied(rest) == after
    assert all(item["updated_ms"] in (5, NOW_MS) for item in after)
    return answer


def test_flows_that_are_written(rest: Rest, wire: Wire) -> None:
    for name, (items, messages) in WRITES.items():
        answer = put_alike(rest, wire, "", pb.PutFlowsRequest(flows=messages), json=items)
        assert (name, answer["records"]) == (name, len(items))
    for name, (items, messages) in REFUSED_WRITES.items():
        answer = put_alike(rest, wire, "", pb.PutFlowsRequest(flows=messages), json=items)
        assert (name, answer) == (name, "INVALID_ARGUMENT")


def test_batches_that_are_written(rest: Rest, wire: Wire) -> None:
    for name, batch in BATCHES.items():
        answer = put_alike(rest, wire, "", pb.PutFlowsRequest(batch=batch), content=batch, headers=BYTES)
        assert (name, answer) == (name, {"records": 199} if "batch" in name else "INVALID_ARGUMENT")


def test_whose_flows_may_be_written(rest: Rest, wire: Wire) -> None:
    for origin in OWNERS:
        answer = put_alike(rest, wire, origin, pb.PutFlowsRequest(flows=[message()]), json=[flow()])
        assert (origin, answer) == (origin, {"records": 1} if origin in ("", "dc2") else "INVALID_ARGUMENT")


# --- reading

READS: dict[str, tuple[dict[str, Any], dict[str, Any]]] = {
    # REST query, gRPC filter fields
    "all": ({}, {}),
    "by address": ({"address": "192.0.2.1"}, {"address": ["192.0.2.1"]}),
    "networks": ({"address": ["192.0.2.2/31", "2001:db8::/32"]}, {"address": ["192.0.2.2/31", "2001:db8::/32"]}),
    "comma-separated addresses": ({"address": "192.0.2.1,2001:db8::/32"}, {"address": ["192.0.2.1", "2001:db8::/32"]}),
    "by port": ({"port": 1001}, {"port": [1001]}),
    "by protocol": ({"protocol": "udp"}, {"protocol": [17]}),
    "by state": ({"state": "ESTABLISHED"}, {"tcp_state": [int(TcpState.ESTABLISHED)]}),
    "lowercase state": ({"state": "established"}, {"tcp_state": [int(TcpState.ESTABLISHED)]}),
    "by backend": ({"backend": "10.0.0.5:8443"}, {"backend": "10.0.0.5:8443"}),
    "by backend name": ({"backend": "web"}, {"backend": "web"}),
    "by zone": ({"zone": 7}, {"zone": 7}),
    "by origin": ({"origin": "dc2"}, {"origin": "dc2"}),
    "unknown origin": ({"origin": "dc3"}, {"origin": "dc3"}),
    "invalid address": ({"address": "10.0.0.300"}, {"address": ["10.0.0.300"]}),
    "invalid port": ({"port": 66000}, {"port": [66000]}),
    "invalid protocol": ({"protocol": 256}, {"protocol": [256]}),
    "invalid state": ({"state": 99}, {"tcp_state": [99]}),
    "invalid zone": ({"zone": 70000}, {"zone": 70000}),
}
PAGES: dict[str, tuple[dict[str, Any], dict[str, Any]]] = {
    "limited page": ({"limit": 3}, {"limit": 3}),
    "stale page": ({"consistency": "stale"}, {"consistency": pb.STALE}),
    "invalid consistency": ({"consistency": "odd"}, {"consistency": 7}),
    "too many": ({"limit": limits.FLOW_LIST_RECORDS_MAX + 1}, {"limit": limits.FLOW_LIST_RECORDS_MAX + 1}),
}
ORDERS = ("bytes", "packets", "updated", "expires", "odd")


@pytest.fixture
def filled(rest: Rest, wire: Wire) -> None:
    """Writes twenty flows, ten for each of two datacenters."""
    states = ("ESTABLISHED", "TIME_WAIT")
    for number, origin in enumerate(("dc1", "dc2")):
        items = [
            flow(f"192.0.2.{at}", 1000 + at, bytes_original=at * (number + 1), tcp_state=states[at % 2], updated_ms=at)
            for at in range(1, 8)
        ]
        items += [
            flow("2001:db8::5", protocol="udp"),
            flow("192.0.2.9", zone=7, backend="10.0.0.5:8443", deadline_ms=NOW_MS + 9),
            flow("192.0.2.10", backend_name="web", packets_reply=9),
        ]
        rest.json("POST", "/v1/flows", json=items, params={"origin": origin})


def listed(wire: Wire, request: pb.ListFlowsRequest) -> list[dict[str, Any]] | str:
    """Lists flows over gRPC, or returns the error code. Without a limit it reads all pages, since gRPC pages may be
    short."""
    found: list[dict[str, Any]] = []
    while True:
        told = by_grpc(wire, LIST, request, pb.ListFlowsResponse)
        if isinstance(told, str):
            return told
        found += map(as_json, told.flows)
        request.cursor = told.cursor
        if not told.cursor or request.limit:
            return found


@pytest.mark.usefixtures("filled")
def test_flows_that_are_listed(rest: Rest, wire: Wire) -> None:
    requests = {name: (query, {"filter": pb.FlowFilter(**fields)}) for name, (query, fields) in READS.items()}
    for name, (query, fields) in (requests | PAGES).items():
        answer = by_rest(rest, "GET", "/v1/flows", query)
        found = listed(wire, pb.ListFlowsRequest(**fields))
        assert (name, found) == (name, answer if isinstance(answer, str) else answer["flows"])
        assert (found == "INVALID_ARGUMENT") == name.startswith(("invalid ", "too ")), name
        assert bool(found) == (name != "unknown origin"), name


@pytest.mark.usefixtures("filled")
def test_flows_that_are_counted(rest: Rest, wire: Wire) -> None:
    for name, (query, fields) in READS.items():
        request = pb.CountFlowsRequest(filter=pb.FlowFilter(**fields), by_backend=True, by_tcp_state=True)
        told: Any = by_grpc(wire, COUNT, request, pb.CountFlowsResponse)
        if not isinstance(told, str):
            counts = [
                count_to_json(one.flows, one.tcp_state, (one.backend.address, one.backend.port), one.backend_name)
                for one in told.counts
            ]
            told = {"flows": told.flows, "counts": counts}
        assert (name, told) == (name, by_rest(rest, "GET", "/v1/flows/count", query))


@pytest.mark.usefixtures("filled")
def test_flows_in_an_order(rest: Rest, wire: Wire) -> None:
    for order, limit in product(ORDERS, (3, limits.FLOW_LIST_RECORDS_MAX + 1)):
        answer = by_rest(rest, "GET", "/v1/flows", {"order": order, "limit": limit})
        told = by_grpc(wire, RANK, pb.RankFlowsRequest(order=order, limit=limit), pb.ListFlowsResponse)
        if isinstance(told, str):
            assert told == answer == "INVALID_ARGUMENT"
        else:
            assert [as_json(one) for one in told.flows] == answer["flows"]


@pytest.mark.usefixtures("filled")
def test_one_flow_by_its_key(rest: Rest, wire: Wire) -> None:
    (known,) = rest.json("GET", "/v1/flows?port=1001")["flows"]
    for key in (known["id"], "00", known["id"][:-2] + "ff"):
        answer = by_rest(rest, "GET", f"/v1/flows/{key}", {})
        told = by_grpc(wire, GET, pb.GetFlowsRequest(keys=[bytes.fromhex(key)]), pb.GetFlowsResponse)
        if not isinstance(told, str):
            (one,) = told.results
            told = as_json(one.flow) if one.found else "NOT_FOUND"  # type: ignore[assignment]
        assert told == answer


# --- deleting

ORIGINS = ("", "dc1", "dc2", "dc3", "*", "x" * 64)
FILTERS: dict[str, tuple[dict[str, Any], dict[str, str]]] = {
    "all": ({"all": True}, {"all": "true"}),
    "with filter": ({"filter": pb.FlowFilter(port=[1001])}, {"port": "1001"}),
    "no matches": ({"filter": pb.FlowFilter(port=[9])}, {"port": "9"}),
    "empty filter": ({"filter": pb.FlowFilter()}, {}),
    "invalid port": ({"filter": pb.FlowFilter(port=[66000])}, {"port": "66000"}),
    "invalid cursor": ({"all": True, "cursor": b"abc"}, {"all": "true", "cursor": "YWJj"}),
}


def fill(rest: Rest) -> str:
    """Writes two flows for each of two datacenters and returns the ID of the first."""
    for origin in ("dc1", "dc2"):
        rest.json("POST", "/v1/flows", json=[flow(port=1001), flow(port=1002)], params={"origin": origin})
    return next(item["id"] for item in rest.json("GET", "/v1/flows?port=1001")["flows"])


def left(rest: Rest) -> set[tuple[str, int]]:
    return {
        (origin, item["source"]["port"])
        for origin in ("dc1", "dc2")
        for item in rest.json("GET", "/v1/flows", params={"origin": origin})["flows"]
    }


@pytest.mark.parametrize("origin", ORIGINS)
def test_one_flow_that_is_deleted(rest: Rest, wire: Wire, origin: str) -> None:
    key = fill(rest)
    answer = by_rest(rest, "DELETE", f"/v1/flows/{key}", {"origin": origin} if origin else {})
    after_rest = left(rest)
    assert fill(rest) == key
    request = pb.DeleteFlowsRequest(keys=[bytes.fromhex(key)], origin=origin)
    told = by_grpc(wire, DELETE, request, pb.DeleteFlowsResponse)
    assert left(rest) == after_rest
    if isinstance(told, str):
        assert told == answer == "INVALID_ARGUMENT"
    else:
        assert told.deleted == answer["deleted"] == {"dc3": 0, "*": 2}.get(origin, 1)


@pytest.mark.parametrize("origin", ORIGINS)
def test_many_flows_that_are_deleted(rest: Rest, wire: Wire, origin: str) -> None:
    for name, (fields, query) in FILTERS.items():
        fill(rest)
        answer = by_rest(rest, "DELETE", "/v1/flows", query | ({"origin": origin} if origin else {}))
        after_rest = left(rest)
        fill(rest)
        told: Any = by_grpc(wire, DELETE, pb.DeleteFlowsRequest(origin=origin, **fields), pb.DeleteFlowsResponse)
        if not isinstance(told, str):
            told = {"cursor": ""} | {field: getattr(told, field) for field in ("deleted", "looked_at", "places")}
        assert (name, told) == (name, answer)
        assert left(rest) == after_rest, name
