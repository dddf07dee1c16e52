"""Tests the REST endpoints for flows."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from http.client import HTTPConnection
from typing import Any

import pytest

from rocinante.server.api.rest import bounds
from rocinante.server.api.rest.context import RestContext
from rocinante.server.api.rest.flows import _list_in
from tests.integration.rest.flow_helpers import FULL, flow
from tests.integration.rest.harness import Rest


def test_what_is_written_is_read_back_and_can_be_written_again(rest: Rest) -> None:
    assert rest.json("POST", "/v1/flows", json=[FULL])["records"] == 1
    (found,) = rest.json("GET", "/v1/flows")["flows"]
    assert {name: found[name] for name in FULL} == FULL
    assert found["origin"] == "dc1"
    assert rest.json("GET", f"/v1/flows/{found['id']}") == found
    rest.json("POST", "/v1/flows", json=[found])
    assert rest.json("GET", "/v1/flows")["flows"] == [found]
    assert rest.json("DELETE", f"/v1/flows/{found['id']}")["deleted"] == 1
    assert rest.json("DELETE", f"/v1/flows/{found['id']}")["deleted"] == 0
    assert "NOT_FOUND" in rest.error("GET", f"/v1/flows/{found['id']}", 404)


def test_an_origin_of_its_own(rest: Rest) -> None:
    rest.json("POST", "/v1/flows?origin=dc2", json=[flow(mark=2, updated_ms=2)])
    rest.json("POST", "/v1/flows", json=[flow(mark=1, updated_ms=1)])
    (newest,) = {item["id"] for item in rest.json("GET", "/v1/flows")["flows"]}
    assert rest.json("GET", f"/v1/flows/{newest}")["mark"] == 2
    assert rest.json("GET", f"/v1/flows/{newest}?origin=dc1")["mark"] == 1
    assert rest.json("DELETE", f"/v1/flows/{newest}?origin=dc2")["deleted"] == 1
    assert rest.json("GET", f"/v1/flows/{newest}")["mark"] == 1


def test_a_long_list_is_paged(rest: Rest) -> None:
    rest.json("POST", "/v1/flows", json=[flow(port=port) for port in range(1, 251)])
    seen = []
    for page in rest.pages("GET", "/v1/flows", limit=100):
        assert len(page["flows"]) <= 100
        seen += [item["source"]["port"] for item in page["flows"]]
    assert sorted(seen) == list(range(1, 251))


def test_a_list_has_an_order_and_a_count(rest: Rest) -> None:
    figures = {1000: 5, 2000: 9, 3000: 7, 4000: 1, 5000: 8}
    flows = [flow(port=port, bytes_original=1, bytes_reply=figure) for port, figure in figures.items()]
    rest.json("POST", "/v1/flows", json=flows)
    rest.json("POST", "/v1/flows?origin=dc2", json=[flow(port=2000, bytes_reply=90, updated_ms=1)])
    ports: list[int] = []
    for page in rest.pages("GET", "/v1/flows", order="bytes", limit=2):
        assert page["matching"] == page["total"] == 6
        ports += [item["source"]["port"] for item in page["flows"]]
    assert ports == [2000, 5000, 3000, 1000, 4000], "a superseded record must be omitted"
    assert rest.json("GET", "/v1/flows?count&port=3000")["matching"] == 1
    assert "matching" not in rest.json("GET", "/v1/flows")
    rest.json("POST", "/v1/flows", json=page)
    assert "different sort order" in rest.error("GET", "/v1/flows?order=bytes&cursor=AAAA", 400)
    assert "order" in rest.error("GET", "/v1/flows?order=size", 400)


def test_a_batch_in_a_session_is_counted_once(rest: Rest) -> None:
    session = rest.json("POST", "/v1/sessions", 201, json={})["session"]
    headers = {"Rocinante-Session": session, "Rocinante-Seq": "1"}
    first = rest.json("POST", "/v1/flows", json=[flow()], headers=headers)
    assert rest.json("POST", "/v1/flows", json=[flow()], headers=headers)["records"] == first["records"] == 1


JSON_HEADERS = {"Content-Type": "application/json"}
BAD = [
    ({"json": {}}, "body: must be a list of flows"),
    ({"json": []}, "body: must not be an empty list"),
    ({"json": [1]}, "flows[0]: must be an object"),
    ({"content": b"[", "headers": JSON_HEADERS}, "body: is not valid JSON"),
    ({"content": b"[" * 100_000, "headers": JSON_HEADERS}, "body: is not valid JSON"),
    ({"content": b"[NaN]", "headers": JSON_HEADERS}, "body: is not valid JSON: NaN"),
    ({"content": b"[]", "headers": {"Content-Type": "text/plain"}}, "content-type: must be application/json"),
    ({"content": b"[]"}, "content-type: must be application/json, not 'absent'"),
    ({"json": [flow(), flow(port=70_000)]}, "flows[1].source.port: 70000 is not in 0 to 65535"),
    ({"json": [flow(port=True)]}, "flows[0].source.port: must be an integer"),
    ({"json": [flow("192.0.2.300")]}, "flows[0].source.address"),
    ({"json": [flow(protocol="tpc")]}, "flows[0].protocol"),
    ({"json": [flow(protocol=None)]}, "flows[0].protocol: is missing"),
    ({"json": [flow(tcp_state="OPEN")]}, "flows[0].tcp_state: must be one of NONE"),
    ({"json": [flow(flags=["HAS_REPLY"])]}, "flows[0].flags: contains 'HAS_REPLY'"),
    ({"json": [flow(mark=2**32)]}, "flows[0].mark"),
    ({"json": [flow(bytes_reply=-1)]}, "flows[0].bytes_reply"),
    ({"json": [flow(colour="red")]}, "flows[0].colour: is not a field of a flow"),
    ({"json": [flow(destination={"address": "::1", "port": 1})]}, "flows[0].destination.address"),
    ({"json": [flow(application_data="!")]}, "flows[0].application_data: is not valid base64"),
    ({"json": [flow(application_data="A" * 1400)]}, "flows[0].application_data: is longer than 1024 bytes"),
    ({"json": [flow(backend_name="x" * 256)]}, "flows[0].backend_name"),
    ({"json": [flow(reply=5)]}, "flows[0].reply: must be an object"),
    ({"json": [flow(reply={"source": {"address": "10.0.0.5"}})]}, "flows[0].reply.destination: is missing"),
]


@pytest.mark.parametrize(("request_", "says"), BAD, ids=[b[1][:50] for b in BAD])
def test_a_bad_flow_is_named_and_nothing_is_written(shared: Rest, request_: dict[str, Any], says: str) -> None:
    assert says in shared.error("POST", "/v1/flows", 400, **request_)
    assert shared.node.state.flows_count() == 0


BAD_QUERIES = [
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


@pytest.mark.parametrize(("path", "says"), BAD_QUERIES)
def test_a_bad_query_is_named(shared: Rest, path: str, says: str) -> None:
    assert says in shared.error("GET", path, 400)


def test_a_body_that_is_too_large_is_refused(shared: Rest) -> None:
    body = b" " * (bounds.REST_BODY_BYTES_MAX + 1)
    assert "body: is larger than" in shared.error("POST", "/v1/flows", 413, headers=JSON_HEADERS, content=body)


def test_one_who_sends_all_before_reading_sees_the_refusal_too(rest: Rest) -> None:
    connection = HTTPConnection("127.0.0.1", rest.server.port, timeout=30)
    connection.request("POST", "/v1/flows", body=b" " * (bounds.REST_BODY_BYTES_MAX * 4), headers=JSON_HEADERS)
    answer = connection.getresponse()
    assert (answer.status, b"body: is larger than" in answer.read()) == (413, True)
    connection.close()


def test_an_answer_can_be_posted_again_and_null_says_nothing(rest: Rest) -> None:
    rest.json("POST", "/v1/flows", json=[FULL, flow("2001:db8::5")])
    answer = rest.json("GET", "/v1/flows")
    assert rest.json("POST", "/v1/flows", json=answer)["records"] == 2
    assert rest.json("GET", "/v1/flows") == answer
    assert rest.json("POST", "/v1/flows", json=[flow(" 192.0.2.8 ", mark=5.0, zone="7")])["records"] == 1
    assert 'mark: must be an integer, not "x"' in rest.error("POST", "/v1/flows", 400, json=[flow(mark="x")])
    nothing = dict.fromkeys(set(FULL) - {"protocol", "source", "destination"})
    assert rest.json("POST", "/v1/flows", json=[flow("192.0.2.9") | nothing])["records"] == 1
    assert "protocol: is missing" in rest.error("POST", "/v1/flows", 400, json=[flow() | {"protocol": None}])


@pytest.mark.parametrize("begin", [b"{", b'{"total":', b'{"flows":'])
def test_a_long_body_that_is_no_such_answer_is_taken_as_it_is(begin: bytes) -> None:
    """The body is so long that a search from every offset would not finish."""
    body = begin + b" " * (bounds.REST_BODY_BYTES_MAX - len(begin))
    assert _list_in(body) is body


def test_a_flow_of_another_datacenter_is_named_when_it_is_not_deleted(rest: Rest) -> None:
    rest.json("POST", "/v1/flows?origin=dc2", json=[flow()])
    (found,) = rest.json("GET", "/v1/flows")["flows"]
    answer = rest.json("DELETE", f"/v1/flows/{found['id']}")
    assert (answer["deleted"], answer["elsewhere"]) == (0, "dc2")
    assert rest.json("DELETE", f"/v1/flows/{found['id']}?origin=dc2")["deleted"] == 1


def test_counts_by_backend_and_state(rest: Rest) -> None:
    backend = {"address": "10.0.0.5", "port": 8443}
    flows = [flow(port=port, backend=backend, bytes_reply=port, tcp_state="ESTABLISHED") for port in (7, 9, 8)]
    rest.json("POST", "/v1/flows", json=[*flows, flow(port=1, backend_name="web")])
    assert rest.json("GET", "/v1/flows/count") == {
        "flows": 4,
        "counts": [
            {"flows": 3, "tcp_state": "ESTABLISHED", "backend": backend},
            {"flows": 1, "tcp_state": "NONE", "backend_name": "web"},
        ],
    }
    refused = rest.http.delete("/v1/flows/count")
    assert (refused.status_code, "GET" in refused.headers["allow"], "DELETE" in refused.headers["allow"]) == (
        405,
        True,
        False,
    )
    assert rest.json("GET", "/v1/flows/count?backend=10.0.0.0/24&address=::1")["flows"] == 0


def test_a_list_that_is_being_made_takes_no_place_of_those_that_wait(
    rest: Rest, monkeypatch: pytest.MonkeyPatch
) -> None:
    places, list_some = [0], rest.node.state.flows_list
    seen = []

    @contextmanager
    def place(_context: RestContext) -> Iterator[None]:
        places[0] += 1
        yield
        places[0] -= 1

    def listed(*arguments: Any) -> Any:
        seen.append(places[0])
        return list_some(*arguments)

    monkeypatch.setattr(RestContext, "consensus_slot", place)
    monkeypatch.setattr(rest.node.state, "flows_list", listed)
    rest.json("GET", "/v1/flows")
    assert seen == [0]
