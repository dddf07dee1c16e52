"""Tests that gRPC and REST respond identically to the same valid and invalid flow requests."""

import ipaddress
from collections.abc import Iterator
from itertools import product
from typing import Any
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
from tests.integration.grpc.raw_client import RawGrpcClient, parse_rpc_error
from tests.integration.rest.flow_helpers import make_flow_json
from tests.integration.rest.harness import RestHarness

PUT, GET, LIST, DELETE, COUNT, RANK = (
    f"/rocinante.v1.Flow/{name}" for name in ("Put", "Get", "List", "Delete", "Count", "Rank")
)
NOW_MS = 1_800_000_000_000
BINARY_HEADERS = {"Content-Type": "application/octet-stream"}


@pytest.fixture
def wire(rest: RestHarness, monkeypatch: pytest.MonkeyPatch) -> Iterator[RawGrpcClient]:
    monkeypatch.setattr(rest.node, "now_ms", lambda: NOW_MS)
    server = GrpcServer(rest.node, host="127.0.0.1", port=0)
    server.start()
    server.set_serving(True)
    connection = RawGrpcClient(f"127.0.0.1:{server.port}")
    yield connection
    connection.close()
    server.stop(0.5)


def call_rest(rest: RestHarness, method: str, path: str, query: dict[str, Any], **kwargs: Any) -> Any:
    """Sends a REST request and returns the response without its log index, or the error code."""
    body = rest.http.request(method, f"{path}?{urlencode(query, doseq=True)}", **kwargs).json()
    if "error" in body:
        return body["error"]["code"]
    assert method == "GET" or body.pop("index") > 0
    return body


def call_grpc[A: Message](wire: RawGrpcClient, path: str, request: Message, response: type[A]) -> A | str:
    """Sends a gRPC request and returns the response, or the error code."""
    try:
        result = wire.call(path, request, response)
    except grpc.RpcError as error:
        return parse_rpc_error(error).code
    assert result.index > 0  # type: ignore[attr-defined]
    return result


def message_to_json(message: pb.FlowRecord) -> dict[str, Any]:
    return record_to_json(record_from_message(message), message.origin)


def drain_flows(rest: RestHarness) -> list[dict[str, Any]]:
    """Deletes all flows and returns them."""
    records = rest.json("GET", "/v1/flows?limit=1000")["flows"]
    rest.json("DELETE", "/v1/flows?all&origin=*")
    return sorted(records, key=lambda item: (item["origin"], item["id"]))


# --- writing

TUPLE = FlowTuple.from_text("tcp", "192.0.2.1:1000", "198.51.100.7:443")
ENDPOINTS = {"source": "192.0.2.1:1000", "destination": "198.51.100.7:443"}
(BATCH,) = encode_batch([FlowRecord(TUPLE._replace(source_port=port), updated_ms=5) for port in range(1, 200)])


def make_message(source: str = "192.0.2.1", destination: str = "", **fields: Any) -> pb.FlowRecord:
    """Returns the protobuf message for the flow that `make_flow_json` describes."""
    endpoints = (source, 1000), (destination or ("2001:db8::1" if ":" in source else "198.51.100.7"), 443)
    source_endpoint, destination_endpoint = (
        pb.Endpoint(address=ipaddress.ip_address(address).packed, port=port) for address, port in endpoints
    )
    return pb.FlowRecord(
        original=pb.Tuple(protocol=6, source=source_endpoint, destination=destination_endpoint), **fields
    )


WRITES: dict[str, tuple[list[dict[str, Any]], list[pb.FlowRecord]]] = {
    "one": ([make_flow_json()], [make_message()]),
    "IPv4, IPv6 and backend name": (
        [make_flow_json(), make_flow_json("2001:db8::5"), make_flow_json("192.0.2.2", backend_name="web")],
        [make_message(), make_message("2001:db8::5"), make_message("192.0.2.2", backend_name="web")],
    ),
    "mapped addresses": (
        [make_flow_json("::ffff:192.0.2.1") | {"destination": "[::ffff:192.0.2.9]:443"}, make_flow_json("2001:db8::5")],
        [make_message("::ffff:192.0.2.1", "::ffff:192.0.2.9"), make_message("2001:db8::5")],
    ),
    "no update time": ([make_flow_json(updated_ms=0)], [make_message(updated_ms=0)]),
    "past deadlines": (
        [
            make_flow_json(deadline_ms=NOW_MS),
            make_flow_json("192.0.2.2", deadline_ms=5),
            make_flow_json("192.0.2.3", deadline_ms=NOW_MS + 1),
        ],
        [
            make_message(deadline_ms=NOW_MS),
            make_message("192.0.2.2", deadline_ms=5),
            make_message("192.0.2.3", deadline_ms=NOW_MS + 1),
        ],
    ),
}
INVALID_WRITES: dict[str, tuple[list[dict[str, Any]], list[pb.FlowRecord]]] = {
    "nothing": ([], []),
    "mixed address families": (
        [make_flow_json() | {"destination": "[2001:db8::1]:443"}],
        [make_message(destination="2001:db8::1")],
    ),
    "backend name too long": ([make_flow_json(backend_name="x" * 256)], [make_message(backend_name="x" * 256)]),
    "application data too long": (
        [make_flow_json(application_data="A" * 1400)],
        [make_message(application_data=bytes(1050))],
    ),
    "one of two invalid": (
        [make_flow_json(), make_flow_json(backend_name="x" * 256)],
        [make_message(), make_message(backend_name="x" * 256)],
    ),
}
BATCHES = {
    "plain batch": BATCH,
    "packed batch": bytes(packed(BATCH)),
    "truncated": BATCH[:-1],
    "truncated header": BATCH[:5],
    "invalid key": BATCH[:14] + b"\x09" + BATCH[15:],
}
WRITE_ORIGINS = ("", "dc2", "*", "a name", "dc\n2", "-", "dé", "x" * 64)


def put_via_both_apis(
    rest: RestHarness, wire: RawGrpcClient, origin: str, request: pb.PutFlowsRequest, **kwargs: Any
) -> Any:
    """Writes over REST and then over gRPC, checks that the responses and the stored flows match, and returns the
    response."""
    rest_result = call_rest(rest, "POST", "/v1/flows", {"origin": origin} if origin else {}, **kwargs)
    after = drain_flows(rest)
    request.origin = origin
    grpc_result = call_grpc(wire, PUT, request, pb.PutFlowsResponse)
    if not isinstance(grpc_result, str):
        grpc_result = {"records": grpc_result.records} | ({"ended": grpc_result.ended} if grpc_result.ended else {})  # type: ignore[assignment]
    assert grpc_result == rest_result
    assert drain_flows(rest) == after
    assert all(item["updated_ms"] in (5, NOW_MS) for item in after)
    return rest_result


@pytest.mark.slow
def test_flow_writes_match_across_apis(rest: RestHarness, wire: RawGrpcClient) -> None:
    for name, (items, messages) in WRITES.items():
        rest_result = put_via_both_apis(rest, wire, "", pb.PutFlowsRequest(flows=messages), json=items)
        assert (name, rest_result["records"]) == (name, len(items))
    for name, (items, messages) in INVALID_WRITES.items():
        rest_result = put_via_both_apis(rest, wire, "", pb.PutFlowsRequest(flows=messages), json=items)
        assert (name, rest_result) == (name, "INVALID_ARGUMENT")


def test_batch_writes_match_across_apis(rest: RestHarness, wire: RawGrpcClient) -> None:
    for name, batch in BATCHES.items():
        rest_result = put_via_both_apis(
            rest, wire, "", pb.PutFlowsRequest(batch=batch), content=batch, headers=BINARY_HEADERS
        )
        assert (name, rest_result) == (name, {"records": 199} if "batch" in name else "INVALID_ARGUMENT")


def test_origin_validation_matches_across_apis(rest: RestHarness, wire: RawGrpcClient) -> None:
    for origin in WRITE_ORIGINS:
        rest_result = put_via_both_apis(
            rest, wire, origin, pb.PutFlowsRequest(flows=[make_message()]), json=[make_flow_json()]
        )
        assert (origin, rest_result) == (origin, {"records": 1} if origin in ("", "dc2") else "INVALID_ARGUMENT")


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
def sample_flows(rest: RestHarness, wire: RawGrpcClient) -> None:
    """Writes twenty flows, ten for each of two datacenters."""
    states = ("ESTABLISHED", "TIME_WAIT")
    for number, origin in enumerate(("dc1", "dc2")):
        items = [
            make_flow_json(
                f"192.0.2.{host}",
                1000 + host,
                bytes_original=host * (number + 1),
                tcp_state=states[host % 2],
                updated_ms=host,
            )
            for host in range(1, 8)
        ]
        items += [
            make_flow_json("2001:db8::5", protocol="udp"),
            make_flow_json("192.0.2.9", zone=7, backend="10.0.0.5:8443", deadline_ms=NOW_MS + 9),
            make_flow_json("192.0.2.10", backend_name="web", packets_reply=9),
        ]
        rest.json("POST", "/v1/flows", json=items, params={"origin": origin})


def list_via_grpc(wire: RawGrpcClient, request: pb.ListFlowsRequest) -> list[dict[str, Any]] | str:
    """Lists flows over gRPC, or returns the error code. Without a limit it reads all pages, since gRPC pages may be
    short."""
    records: list[dict[str, Any]] = []
    while True:
        grpc_result = call_grpc(wire, LIST, request, pb.ListFlowsResponse)
        if isinstance(grpc_result, str):
            return grpc_result
        records += map(message_to_json, grpc_result.flows)
        request.cursor = grpc_result.cursor
        if not grpc_result.cursor or request.limit:
            return records


@pytest.mark.usefixtures("sample_flows")
def test_flow_lists_match_across_apis(rest: RestHarness, wire: RawGrpcClient) -> None:
    requests = {name: (query, {"filter": pb.FlowFilter(**fields)}) for name, (query, fields) in READS.items()}
    for name, (query, fields) in (requests | PAGES).items():
        rest_result = call_rest(rest, "GET", "/v1/flows", query)
        records = list_via_grpc(wire, pb.ListFlowsRequest(**fields))
        assert (name, records) == (name, rest_result if isinstance(rest_result, str) else rest_result["flows"])
        assert (records == "INVALID_ARGUMENT") == name.startswith(("invalid ", "too ")), name
        assert bool(records) == (name != "unknown origin"), name


@pytest.mark.usefixtures("sample_flows")
def test_flow_counts_match_across_apis(rest: RestHarness, wire: RawGrpcClient) -> None:
    for name, (query, fields) in READS.items():
        request = pb.CountFlowsRequest(filter=pb.FlowFilter(**fields), by_backend=True, by_tcp_state=True)
        grpc_result: Any = call_grpc(wire, COUNT, request, pb.CountFlowsResponse)
        if not isinstance(grpc_result, str):
            counts = [
                count_to_json(item.flows, item.tcp_state, (item.backend.address, item.backend.port), item.backend_name)
                for item in grpc_result.counts
            ]
            grpc_result = {"flows": grpc_result.flows, "counts": counts}
        assert (name, grpc_result) == (name, call_rest(rest, "GET", "/v1/flows/count", query))


@pytest.mark.usefixtures("sample_flows")
def test_flow_rankings_match_across_apis(rest: RestHarness, wire: RawGrpcClient) -> None:
    for order, limit in product(ORDERS, (3, limits.FLOW_LIST_RECORDS_MAX + 1)):
        rest_result = call_rest(rest, "GET", "/v1/flows", {"order": order, "limit": limit})
        grpc_result = call_grpc(wire, RANK, pb.RankFlowsRequest(order=order, limit=limit), pb.ListFlowsResponse)
        if isinstance(grpc_result, str):
            assert grpc_result == rest_result == "INVALID_ARGUMENT"
        else:
            assert [message_to_json(item) for item in grpc_result.flows] == rest_result["flows"]


@pytest.mark.usefixtures("sample_flows")
def test_flow_lookup_matches_across_apis(rest: RestHarness, wire: RawGrpcClient) -> None:
    (known,) = rest.json("GET", "/v1/flows?port=1001")["flows"]
    for key in (known["id"], "00", known["id"][:-2] + "ff"):
        rest_result = call_rest(rest, "GET", f"/v1/flows/{key}", {})
        grpc_result = call_grpc(wire, GET, pb.GetFlowsRequest(keys=[bytes.fromhex(key)]), pb.GetFlowsResponse)
        if not isinstance(grpc_result, str):
            (item,) = grpc_result.results
            grpc_result = message_to_json(item.flow) if item.found else "NOT_FOUND"  # type: ignore[assignment]
        assert grpc_result == rest_result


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


def write_sample_flows(rest: RestHarness) -> str:
    """Writes two flows for each of two datacenters and returns the ID of the first."""
    for origin in ("dc1", "dc2"):
        rest.json(
            "POST", "/v1/flows", json=[make_flow_json(port=1001), make_flow_json(port=1002)], params={"origin": origin}
        )
    return next(item["id"] for item in rest.json("GET", "/v1/flows?port=1001")["flows"])


def remaining_flows(rest: RestHarness) -> set[tuple[str, int]]:
    return {
        (origin, item["source"]["port"])
        for origin in ("dc1", "dc2")
        for item in rest.json("GET", "/v1/flows", params={"origin": origin})["flows"]
    }


@pytest.mark.parametrize("origin", ORIGINS)
def test_delete_by_key_matches_across_apis(rest: RestHarness, wire: RawGrpcClient, origin: str) -> None:
    key = write_sample_flows(rest)
    rest_result = call_rest(rest, "DELETE", f"/v1/flows/{key}", {"origin": origin} if origin else {})
    after_rest = remaining_flows(rest)
    assert write_sample_flows(rest) == key
    request = pb.DeleteFlowsRequest(keys=[bytes.fromhex(key)], origin=origin)
    grpc_result = call_grpc(wire, DELETE, request, pb.DeleteFlowsResponse)
    assert remaining_flows(rest) == after_rest
    if isinstance(grpc_result, str):
        assert grpc_result == rest_result == "INVALID_ARGUMENT"
    else:
        assert grpc_result.deleted == rest_result["deleted"] == {"dc3": 0, "*": 2}.get(origin, 1)


@pytest.mark.slow
@pytest.mark.parametrize("origin", ORIGINS)
def test_delete_by_filter_matches_across_apis(rest: RestHarness, wire: RawGrpcClient, origin: str) -> None:
    for name, (fields, query) in FILTERS.items():
        write_sample_flows(rest)
        rest_result = call_rest(rest, "DELETE", "/v1/flows", query | ({"origin": origin} if origin else {}))
        after_rest = remaining_flows(rest)
        write_sample_flows(rest)
        grpc_result: Any = call_grpc(
            wire, DELETE, pb.DeleteFlowsRequest(origin=origin, **fields), pb.DeleteFlowsResponse
        )
        if not isinstance(grpc_result, str):
            grpc_result = {"cursor": ""} | {
                field: getattr(grpc_result, field) for field in ("deleted", "looked_at", "places")
            }
        assert (name, grpc_result) == (name, rest_result)
        assert remaining_flows(rest) == after_rest, name
