"""Tests the REST endpoints for flows."""

from collections.abc import Iterator
from contextlib import contextmanager
from http.client import HTTPConnection
from typing import Any

import pytest

from rocinante.server.api.rest import constants
from rocinante.server.api.rest.context import RestServerState
from rocinante.server.api.rest.flows import _extract_flow_list
from tests.integration.rest.flow_helpers import FULL_FLOW, make_flow_json
from tests.integration.rest.harness import RestHarness


def test_flow_round_trips_through_write_and_read(rest: RestHarness) -> None:
    assert rest.json("POST", "/v1/flows", json=[FULL_FLOW])["records"] == 1
    (record,) = rest.json("GET", "/v1/flows")["flows"]
    assert {name: record[name] for name in FULL_FLOW} == FULL_FLOW
    assert record["origin"] == "dc1"
    assert rest.json("GET", f"/v1/flows/{record['id']}") == record
    rest.json("POST", "/v1/flows", json=[record])
    assert rest.json("GET", "/v1/flows")["flows"] == [record]
    assert rest.json("DELETE", f"/v1/flows/{record['id']}")["deleted"] == 1
    assert rest.json("DELETE", f"/v1/flows/{record['id']}")["deleted"] == 0
    assert "NOT_FOUND" in rest.error("GET", f"/v1/flows/{record['id']}", 404)


def test_same_flow_is_stored_separately_per_origin_datacenter(rest: RestHarness) -> None:
    rest.json("POST", "/v1/flows?origin=dc2", json=[make_flow_json(mark=2, updated_ms=2)])
    rest.json("POST", "/v1/flows", json=[make_flow_json(mark=1, updated_ms=1)])
    (newest,) = {item["id"] for item in rest.json("GET", "/v1/flows")["flows"]}
    assert rest.json("GET", f"/v1/flows/{newest}")["mark"] == 2
    assert rest.json("GET", f"/v1/flows/{newest}?origin=dc1")["mark"] == 1
    assert rest.json("DELETE", f"/v1/flows/{newest}?origin=dc2")["deleted"] == 1
    assert rest.json("GET", f"/v1/flows/{newest}")["mark"] == 1


def test_sorted_list_ends_with_error_at_its_limit(rest: RestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rocinante.limits.FLOW_LIST_RECORDS_MAX", 2)
    rest.json("POST", "/v1/flows", json=[make_flow_json(port=port) for port in (1, 2, 3)])
    page = rest.json("GET", "/v1/flows?order=bytes")
    assert len(page["flows"]) == 2
    assert "sorts at most 2 flows" in rest.error("GET", f"/v1/flows?order=bytes&cursor={page['cursor']}", 400)


def test_flow_list_supports_order_and_count(rest: RestHarness) -> None:
    bytes_by_port = {1000: 5, 2000: 9, 3000: 7, 4000: 1, 5000: 8}
    flows = [make_flow_json(port=port, bytes_original=1, bytes_reply=size) for port, size in bytes_by_port.items()]
    rest.json("POST", "/v1/flows", json=flows)
    rest.json("POST", "/v1/flows?origin=dc2", json=[make_flow_json(port=2000, bytes_reply=90, updated_ms=1)])
    ports: list[int] = []
    for page in rest.pages("GET", "/v1/flows", order="bytes", limit=2):
        assert page["matching"] == page["total"] == 6
        ports += [item["source"]["port"] for item in page["flows"]]
    assert ports == [2000, 5000, 3000, 1000, 4000], "a superseded record must be omitted"
    assert len(rest.json("GET", "/v1/flows?order=bytes&limit=2")["flows"]) == 2, "and must not shorten the page"
    assert rest.json("GET", "/v1/flows?count&port=3000")["matching"] == 1
    assert "matching" not in rest.json("GET", "/v1/flows")
    rest.json("POST", "/v1/flows", json=page)
    assert "different sort order" in rest.error("GET", "/v1/flows?order=bytes&cursor=AAAA", 400)
    assert "order" in rest.error("GET", "/v1/flows?order=size", 400)


def test_batch_retried_in_session_returns_same_count(rest: RestHarness) -> None:
    session = rest.json("POST", "/v1/sessions", 201, json={})["session"]
    headers = {"Rocinante-Session": session, "Rocinante-Seq": "1"}
    first = rest.json("POST", "/v1/flows", json=[make_flow_json()], headers=headers)
    assert rest.json("POST", "/v1/flows", json=[make_flow_json()], headers=headers)["records"] == first["records"] == 1


JSON_HEADERS = {"Content-Type": "application/json"}
INVALID_BODIES = [
    ({"json": {}}, "body: must be a list of flows"),
    ({"json": []}, "body: must not be an empty list"),
    ({"json": [1]}, "flows[0]: must be an object"),
    ({"content": b"[", "headers": JSON_HEADERS}, "body: is not valid JSON"),
    ({"content": b"[" * 100_000, "headers": JSON_HEADERS}, "body: is not valid JSON"),
    ({"content": b"[NaN]", "headers": JSON_HEADERS}, "body: is not valid JSON: NaN"),
    ({"content": b"[]", "headers": {"Content-Type": "text/plain"}}, "content-type: must be application/json"),
    ({"content": b"[]"}, "content-type: must be application/json, not 'absent'"),
    ({"json": [make_flow_json(), make_flow_json(port=70_000)]}, "flows[1].source.port: 70000 is not in 0 to 65535"),
    ({"json": [make_flow_json(port=True)]}, "flows[0].source.port: must be an integer"),
    ({"json": [make_flow_json("192.0.2.300")]}, "flows[0].source.address"),
    ({"json": [make_flow_json(protocol="tpc")]}, "flows[0].protocol"),
    ({"json": [make_flow_json(protocol=None)]}, "flows[0].protocol: is missing"),
    ({"json": [make_flow_json(tcp_state="OPEN")]}, "flows[0].tcp_state: must be one of NONE"),
    ({"json": [make_flow_json(flags=["HAS_REPLY"])]}, "flows[0].flags: contains 'HAS_REPLY'"),
    ({"json": [make_flow_json(mark=2**32)]}, "flows[0].mark"),
    ({"json": [make_flow_json(bytes_reply=-1)]}, "flows[0].bytes_reply"),
    ({"json": [make_flow_json(colour="red")]}, "flows[0].colour: is not a field of a flow"),
    ({"json": [make_flow_json(destination={"address": "::1", "port": 1})]}, "flows[0].destination.address"),
    ({"json": [make_flow_json(application_data="!")]}, "flows[0].application_data: is not valid base64"),
    ({"json": [make_flow_json(application_data="A" * 1400)]}, "flows[0].application_data: is longer than 1024 bytes"),
    ({"json": [make_flow_json(backend_name="x" * 256)]}, "flows[0].backend_name"),
    ({"json": [make_flow_json(reply=5)]}, "flows[0].reply: must be an object"),
    ({"json": [make_flow_json(reply={"source": {"address": "10.0.0.5"}})]}, "flows[0].reply.destination: is missing"),
]


@pytest.mark.parametrize(("request_", "expected"), INVALID_BODIES, ids=[b[1][:50] for b in INVALID_BODIES])
def test_invalid_flow_names_field_and_writes_nothing(
    shared: RestHarness, request_: dict[str, Any], expected: str
) -> None:
    assert expected in shared.error("POST", "/v1/flows", 400, **request_)
    assert shared.node.state.count_flow_records() == 0


INVALID_QUERIES = [
    ("/v1/flows?limit=0", "limit: must be between 1"),
    ("/v1/flows?cursor=x", "cursor"),
    ("/v1/flows?address=10.0.0.300", "address"),
    ("/v1/flows?port=66000", "port"),
    ("/v1/flows?state=open", "state"),
    ("/v1/flows?zone=x", "zone"),
    ("/v1/flows?colour=red", "colour: is not a parameter"),
    ("/v1/flows?consistency=maybe", "consistency: must be one of linearizable, stale"),
    ("/v1/flows/xyz", "id: must be hexadecimal"),
    ("/v1/flows/00", "id: is not a valid flow key"),
]


@pytest.mark.parametrize(("path", "expected"), INVALID_QUERIES)
def test_invalid_query_names_parameter(shared: RestHarness, path: str, expected: str) -> None:
    assert expected in shared.error("GET", path, 400)


def test_client_sending_full_body_first_receives_413(rest: RestHarness) -> None:
    connection = HTTPConnection("127.0.0.1", rest.server.port, timeout=30)
    connection.request("POST", "/v1/flows", body=b" " * (constants.REST_BODY_BYTES_MAX * 4), headers=JSON_HEADERS)
    response = connection.getresponse()
    assert (response.status, b"body: is larger than" in response.read()) == (413, True)
    connection.close()


def test_post_accepts_get_response_body_and_null_optional_fields(rest: RestHarness) -> None:
    rest.json("POST", "/v1/flows", json=[FULL_FLOW, make_flow_json("2001:db8::5")])
    response = rest.json("GET", "/v1/flows")
    assert rest.json("POST", "/v1/flows", json=response)["records"] == 2
    assert rest.json("GET", "/v1/flows") == response
    assert rest.json("POST", "/v1/flows", json=[make_flow_json(" 192.0.2.8 ", mark=5.0, zone="7")])["records"] == 1
    assert 'mark: must be an integer, not "x"' in rest.error("POST", "/v1/flows", 400, json=[make_flow_json(mark="x")])
    null_fields = dict.fromkeys(set(FULL_FLOW) - {"protocol", "source", "destination"})
    assert rest.json("POST", "/v1/flows", json=[make_flow_json("192.0.2.9") | null_fields])["records"] == 1
    assert "protocol: is missing" in rest.error("POST", "/v1/flows", 400, json=[make_flow_json() | {"protocol": None}])


@pytest.mark.parametrize("prefix", [b"{", b'{"total":', b'{"flows":'])
def test_body_without_flow_list_wrapper_is_returned_unchanged(prefix: bytes) -> None:
    """The body is so long that a search from every offset would not finish."""
    body = prefix + b" " * (constants.REST_BODY_BYTES_MAX - len(prefix))
    assert _extract_flow_list(body) is body


def test_deleting_flow_of_another_datacenter_only_reports_its_owner(rest: RestHarness) -> None:
    rest.json("POST", "/v1/flows?origin=dc2", json=[make_flow_json()])
    (record,) = rest.json("GET", "/v1/flows")["flows"]
    response = rest.json("DELETE", f"/v1/flows/{record['id']}")
    assert (response["deleted"], response["elsewhere"]) == (0, "dc2")
    assert rest.json("DELETE", f"/v1/flows/{record['id']}?origin=dc2")["deleted"] == 1


def test_count_groups_by_backend_and_state(rest: RestHarness) -> None:
    backend = {"address": "10.0.0.5", "port": 8443}
    flows = [
        make_flow_json(port=port, backend=backend, bytes_reply=port, tcp_state="ESTABLISHED") for port in (7, 9, 8)
    ]
    rest.json("POST", "/v1/flows", json=[*flows, make_flow_json(port=1, backend_name="web")])
    assert rest.json("GET", "/v1/flows/count") == {
        "flows": 4,
        "counts": [
            {"flows": 3, "tcp_state": "ESTABLISHED", "backend": backend},
            {"flows": 1, "tcp_state": "NONE", "backend_name": "web"},
        ],
    }
    response = rest.http.delete("/v1/flows/count")
    assert (response.status_code, "GET" in response.headers["allow"], "DELETE" in response.headers["allow"]) == (
        405,
        True,
        False,
    )
    assert rest.json("GET", "/v1/flows/count?backend=10.0.0.0/24&address=::1")["flows"] == 0


def test_flow_table_scan_does_not_count_toward_request_concurrency_limit(
    rest: RestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    slots_held, list_flows = [0], rest.node.state.list_flows
    seen = []

    @contextmanager
    def counting_slot(_context: RestServerState) -> Iterator[None]:
        slots_held[0] += 1
        yield
        slots_held[0] -= 1

    def recording_list_flows(*arguments: Any) -> Any:
        seen.append(slots_held[0])
        return list_flows(*arguments)

    monkeypatch.setattr(RestServerState, "consensus_slot", counting_slot)
    monkeypatch.setattr(rest.node.state, "list_flows", recording_list_flows)
    rest.json("GET", "/v1/flows")
    assert seen == [0]


def test_oversized_claim_is_not_parsed_beyond_the_limit(rest: RestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rocinante.limits.FLOW_UPDATE_RECORDS_MAX", 2)
    flows = [FULL_FLOW, FULL_FLOW, "not a flow"]
    assert "has more than 2 flows" in rest.error("POST", "/v1/flows?if_absent", 400, json=flows)


def test_too_many_flows_are_refused_before_any_is_converted(rest: RestHarness) -> None:
    assert "65536" in rest.error("POST", "/v1/flows", 400, json=[{}] * 65_537).replace(",", "")
