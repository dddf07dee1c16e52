"""Tests that the OpenAPI document is valid and complete, and that real responses match it."""

import re
from typing import Any

import jsonschema
import pytest
from openapi_spec_validator import OpenAPIV31SpecValidator

from rocinante.formats.agents import AgentView
from rocinante.formats.datacenter_links import KeyConflict, KeyConflicts, KeyWrite
from rocinante.server.api.rest.openapi import build_document
from rocinante.server.api.rest.routing import all_routes
from rocinante.server.auth.permissions import PUBLIC
from rocinante.server.interfaces import LinkState, LinkView
from rocinante.stick_tables import Rate
from rocinante.stick_tables.batch import StickEntry
from tests.integration.rest.flow_helpers import FULL_FLOW, make_flow_json
from tests.integration.rest.harness import RestHarness
from tests.integration.rest.stick_helpers import WEB_TABLE, make_entry, put_entries

DOCUMENT = build_document()


def documented_operations() -> dict[tuple[str, str], dict[str, Any]]:
    return {
        (method.upper(), path): operation
        for path, item in DOCUMENT["paths"].items()
        for method, operation in item.items()
    }


@pytest.mark.slow
def test_openapi_document_is_valid(rest: RestHarness) -> None:
    served = rest.json("GET", "/openapi.json")
    assert served == DOCUMENT
    OpenAPIV31SpecValidator(served).validate()


def test_document_lists_exactly_served_routes() -> None:
    assert set(documented_operations()) == {(route.method, route.path) for route in all_routes()}


def test_document_marks_public_routes() -> None:
    public_routes = {
        route_key for route_key, operation in documented_operations().items() if operation.get("security") == []
    }
    gateway_route = ("POST", "/v3/{method}")  # Each etcd method checks its own permission.
    assert public_routes | {gateway_route} == {
        (route.method, route.path) for route in all_routes() if route.required_permission is PUBLIC
    }
    for route_key, operation in documented_operations().items():
        assert ({"401", "403"} <= set(operation["responses"])) == (route_key not in public_routes), route_key


def test_every_schema_is_used_and_operation_ids_are_unique() -> None:
    text = str(DOCUMENT["paths"]) + str(DOCUMENT["components"])
    unused = [name for name in DOCUMENT["components"]["schemas"] if f"/schemas/{name}'" not in text]
    unused += [name for name in DOCUMENT["components"]["responses"] if f"/responses/{name}'" not in text]
    assert unused == []
    names = [operation["operationId"] for operation in documented_operations().values()]
    assert len(names) == len(set(names))


def test_examples_match_their_schemas() -> None:
    checked = 0
    for operation in documented_operations().values():
        responses = [_resolve_ref(response) for response in operation["responses"].values()]
        for body in [operation.get("requestBody", {}), *responses]:
            for media_type, content in body.get("content", {}).items():
                if media_type == "application/json" and "example" in content:
                    validate_against_schema(content["example"], content["schema"])
                    checked += 1
    assert checked > 20


def _resolve_ref(response: dict[str, Any]) -> dict[str, Any]:
    name = response.get("$ref", "").rpartition("/")[2]
    return DOCUMENT["components"]["responses"][name] if name else response


def validate_against_schema(value: Any, schema: dict[str, Any]) -> None:
    root_schema = {"components": DOCUMENT["components"], **schema}
    jsonschema.Draft202012Validator(root_schema).validate(value)


DRAIN = {"address": "10.0.0.5:8000", "state": "draining", "service": "web"}
SCENARIO = [
    # method, route, concrete path, request arguments, status
    ("GET", "/livez", "/livez?verbose", {}, 200),
    ("GET", "/readyz", "/readyz", {}, 200),
    ("OPTIONS", "/livez", "/livez", {}, 200),
    ("OPTIONS", "/readyz", "/readyz?verbose", {}, 200),
    ("OPTIONS", "/", "/", {}, 200),
    ("GET", "/version", "/version", {}, 200),
    ("GET", "/health", "/health", {}, 200),
    ("POST", "/v3/auth/authenticate", "/v3/auth/authenticate", {"content": b"{}"}, 503),
    ("POST", "/v3/{method}", "/v3/kv/range", {"content": b"{}"}, 503),
    ("GET", "/metrics", "/metrics", {}, 200),
    ("GET", "/openapi.json", "/openapi.json", {}, 200),
    ("GET", "/", "/", {}, 200),
    ("GET", "/{file}", "/js/main.js", {}, 200),
    ("GET", "/login", "/login", {}, 200),
    ("GET", "/login/{file}", "/login/login.js", {}, 200),
    ("GET", "/login/{file}", "/login/main.js", {}, 404),
    ("GET", "/v1/login", "/v1/login", {}, 200),
    ("POST", "/v1/login", "/v1/login", {"json": {"token": "x"}}, 409),
    ("DELETE", "/v1/login", "/v1/login", {}, 200),
    ("GET", "/{file}", "/nothing", {}, 404),
    ("GET", "/v1/status", "/v1/status", {}, 200),
    ("GET", "/v1/status", "/v1/status?x=1", {}, 400),
    ("GET", "/v1/leader", "/v1/leader", {}, 200),
    ("GET", "/v1/role", "/v1/role", {}, 200),
    ("GET", "/v1/peers", "/v1/peers", {}, 200),
    ("GET", "/v1/members", "/v1/members", {}, 200),
    ("GET", "/v1/size", "/v1/size", {}, 200),
    ("GET", "/v1/log", "/v1/log?last=5", {}, 200),
    ("GET", "/v1/committed", "/v1/committed", {}, 200),
    ("GET", "/v1/applied", "/v1/applied?index=1", {}, 200),
    ("GET", "/v1/applied", "/v1/applied?index=1000000&timeout_ms=1", {}, 503),
    ("PUT", "/v1/kv/{key}", "/v1/kv/a/b", {"content": b"\xff"}, 200),
    ("PUT", "/v1/kv/{key}", "/v1/kv/a/b", {"headers": {"If-None-Match": "*"}}, 409),
    ("PUT", "/v1/kv/{key}", "/v1/kv/a/b", {"content": b"v" * 1_600_000}, 413),
    ("GET", "/v1/kv/{key}", "/v1/kv/a/b", {}, 200),
    ("GET", "/v1/kv/{key}", "/v1/kv/a/b?raw", {}, 200),
    ("GET", "/v1/kv/{key}", "/v1/kv/none", {}, 404),
    ("GET", "/v1/kv", "/v1/kv", {}, 200),
    ("GET", "/v1/kv", "/v1/kv?keys_only", {}, 200),
    ("DELETE", "/v1/kv/{key}", "/v1/kv/a/b", {}, 200),
    (
        "POST",
        "/v1/flows",
        "/v1/flows",
        {"json": [FULL_FLOW, make_flow_json(), make_flow_json("2001:db8::9", protocol=99)]},
        200,
    ),
    ("POST", "/v1/flows", "/v1/flows", {"json": []}, 400),
    ("POST", "/v1/flows", "/v1/flows?if_absent=true", {"json": [FULL_FLOW]}, 200),
    ("PATCH", "/v1/flows", "/v1/flows?fields=mark", {"json": [FULL_FLOW, make_flow_json("2001:db8::99")]}, 200),
    ("GET", "/v1/flows", "/v1/flows?limit=2", {}, 200),
    ("GET", "/v1/flows/count", "/v1/flows/count", {}, 200),
    ("POST", "/v1/flows/cut", "/v1/flows/cut?id={flow}", {}, 200),
    ("POST", "/v1/flows/cut", "/v1/flows/cut", {}, 400),
    ("GET", "/v1/flows/{id}", "/v1/flows/{flow}", {}, 200),
    ("GET", "/v1/flows/{id}", "/v1/flows/{flow}?origin=dc9", {}, 404),
    ("DELETE", "/v1/flows/{id}", "/v1/flows/{flow}", {}, 200),
    ("DELETE", "/v1/flows", "/v1/flows?port=443", {}, 200),
    ("DELETE", "/v1/flows", "/v1/flows", {}, 400),
    ("GET", "/v1/limits", "/v1/limits", {}, 200),
    ("DELETE", "/v1/limits", "/v1/limits?name=shop.user&key=user=ann", {}, 404),
    ("GET", "/v1/stick", "/v1/stick", {}, 200),
    ("GET", "/v1/stick/{table}", "/v1/stick/web", {}, 200),
    ("GET", "/v1/stick/{table}", "/v1/stick/web?sum", {}, 200),
    ("GET", "/v1/stick/{table}", "/v1/stick/none", {}, 404),
    ("DELETE", "/v1/stick/{table}", "/v1/stick/web?key=192.0.2.7", {}, 200),
    ("POST", "/v1/sessions", "/v1/sessions", {"json": {}}, 201),
    ("DELETE", "/v1/sessions/{session}", "/v1/sessions/00ff", {}, 200),
    ("GET", "/v1/events", "/v1/events?types=none", {}, 400),
    ("POST", "/v1/admin/time", "/v1/admin/time", {"json": {"expected_ms": 1}}, 409),
    ("POST", "/v1/admin/time", "/v1/admin/time", {"json": {}}, 200),
    ("POST", "/v1/admin/finalize", "/v1/admin/finalize", {"json": {}}, 200),
    ("POST", "/v1/admin/transfer", "/v1/admin/transfer", {"json": {}}, 409),
    ("POST", "/v1/admin/transfer", "/v1/admin/transfer", {"json": {"to": "node1"}}, 200),
    ("POST", "/v1/admin/snapshot", "/v1/admin/snapshot", {"json": {}}, 200),
    ("GET", "/v1/snapshot", "/v1/snapshot", {}, 200),
    ("POST", "/v1/members", "/v1/members", {"json": {"address": "127.0.0.1", "port": 35002, "name": "node2"}}, 201),
    ("POST", "/v1/members", "/v1/members", {"json": {"address": "127.0.0.1", "port": 35002}}, 409),
    ("POST", "/v1/members", "/v1/members", {"json": {"address": "not here", "port": 35003}}, 400),
    ("POST", "/v1/members/{member}/promote", "/v1/members/node2/promote", {"json": {}}, 200),
    ("POST", "/v1/members/{member}/promote", "/v1/members/node9/promote", {"json": {}}, 404),
    ("DELETE", "/v1/members/{member}", "/v1/members/127.0.0.1:35002", {}, 200),
    ("DELETE", "/v1/members/{member}", "/v1/members/127.0.0.1:35002", {}, 404),
    ("GET", "/v1/agents/summary", "/v1/agents/summary?search=web", {}, 200),
    ("GET", "/v1/agents", "/v1/agents", {}, 200),
    ("GET", "/v1/backends", "/v1/backends", {}, 200),
    ("POST", "/v1/backends/status", "/v1/backends/status", {"json": DRAIN}, 404),
    ("POST", "/v1/backends/status", "/v1/backends/status", {"json": DRAIN | {"force": True}}, 200),
    ("GET", "/v1/backends/status", "/v1/backends/status?service=web", {}, 200),
    ("GET", "/v1/backends/safe-to-stop", f"/v1/backends/safe-to-stop?service=web&address={DRAIN['address']}", {}, 200),
    ("GET", "/v1/failover/status", "/v1/failover/status", {}, 200),
    ("GET", "/v1/failover/status", "/v1/failover/status?without=lb3", {}, 404),
    ("POST", "/v1/failover/moves", "/v1/failover/moves", {"json": {"action": "drill", "place": ""}}, 400),
    ("POST", "/v1/backends/forget", "/v1/backends/forget", {"json": {"place": "lb3"}}, 404),
    ("GET", "/v1/services", "/v1/services", {}, 200),
    ("GET", "/v1/history/changes", "/v1/history/changes", {}, 200),
    ("GET", "/v1/history", "/v1/history?seconds=600&figure=flows&figure=processor", {}, 200),
    ("GET", "/v1/history/events", "/v1/history/events?seconds=60", {}, 200),
    ("GET", "/v1/links", "/v1/links", {}, 200),
    ("GET", "/v1/links/conflicts", "/v1/links/conflicts", {}, 200),
    ("POST", "/v1/links/{datacenter}/{action}", "/v1/links/dc2/forget", {"json": {}}, 200),
    ("POST", "/v1/links/{datacenter}/{action}", "/v1/links/dc9/forget", {"json": {}}, 404),
    ("POST", "/v1/links/{datacenter}/{action}", "/v1/links/dc2/jump", {"json": {}}, 400),
    ("POST", "/v1/admin/stop", "/v1/admin/stop", {"json": {}}, 202),
    ("POST", "/v1/admin/grpc", "/v1/admin/grpc", {"json": {"enabled": True}}, 202),
    ("GET", "/v1/kv", "without leader", {}, 503),
]


def test_real_responses_match_document(rest: RestHarness) -> None:
    identifier = ""
    write = KeyWrite("dc1", 1, b"1", 1, False)
    rest.node.links.key_conflicts = KeyConflicts((KeyConflict(b"\xff", 1, write, write),), 1)
    rest.node.links.link_views = (LinkView("dc2", "dc2", LinkState.LIVE, records_per_second=1.25),)
    for instance, coverage in enumerate((None, 0.5), 1):
        rest.node.agents.record_report(AgentView("conntrack", "gateway1", coverage=coverage, instance=instance))
    put_entries(rest, WEB_TABLE._replace(name="web"), make_entry("192.0.2.7", http_req_rate=Rate(1, 2, 3), gpc=(1, 2)))
    put_entries(rest, WEB_TABLE._replace(name="web"), StickEntry(WEB_TABLE.key("192.0.2.8"), b"\xff"))
    for method, route, path, kwargs, status in SCENARIO:
        if path == "without leader":
            rest.node.be_without_leader()
            path = "/v1/kv"
        response = rest.http.request(method, path.replace("{flow}", identifier), **kwargs)
        assert response.status_code == status, f"{method} {path}: {response.text}"
        documented = _resolve_ref(documented_operations()[method, route]["responses"][str(status)])["content"]
        media_type = response.headers["content-type"].partition(";")[0]
        assert media_type in documented or "*/*" in documented, (
            f"{method} {path} returned undocumented media type {media_type}"
        )
        if media_type == "application/json" and "application/json" in documented:
            validate_against_schema(response.json(), documented["application/json"]["schema"])
        if route == "/v1/flows" and method == "GET":
            identifier = response.json()["flows"][0]["id"]


def test_conformance_scenario_covers_every_documented_operation() -> None:
    assert {(method, route) for method, route, *_ in SCENARIO} == set(documented_operations())


def test_routes_accept_only_documented_query_parameters(rest: RestHarness) -> None:
    """A documented parameter is recognized, even if its value is invalid. An unknown one is rejected by name."""
    for (method, route), operation in documented_operations().items():
        if method != "GET" or route in {"/{file}", "/", "/login", "/login/{file}", "/v1/events"}:
            continue
        path = re.sub(r"\{key\}", "k", route).replace("{table}", "web").replace("{id}", "00000406" + "0" * 24)
        for parameter in operation.get("parameters", []):
            if parameter["in"] == "query":
                response = rest.http.get(path, params={parameter["name"]: "1"})
                assert "is not a parameter" not in response.text, f"{route} does not read {parameter['name']}"
        assert "unheard_of: is not a parameter" in rest.http.get(path, params={"unheard_of": "1"}).text


def test_request_bodies_have_concrete_media_type() -> None:
    """openapi-python-client omits an operation whose body is only described as `*/*`."""
    bodies = {
        route_key: operation["requestBody"]["content"]
        for route_key, operation in documented_operations().items()
        if "requestBody" in operation
    }
    assert [
        route_key for route_key, content in bodies.items() if all("*" in media_type for media_type in content)
    ] == []
    assert bodies["PUT", "/v1/kv/{key}"]["application/octet-stream"]["schema"]["format"] == "binary"


def test_documented_defaults_are_accepted(rest: RestHarness) -> None:
    """Generated clients send the default of every parameter."""

    def request_status(method: str, path: str, **defaults: Any) -> int:
        with rest.http.stream(method, re.sub(r"\{\w+\}", "a", path), **defaults) as response:
            return response.status_code

    for (method, path), operation in documented_operations().items():
        defaults: dict[str, dict[str, str]] = {"query": {}, "header": {}}
        for parameter in operation.get("parameters", ()):
            if "default" in parameter["schema"]:
                defaults[parameter["in"]][parameter["name"]] = str(parameter["schema"]["default"]).lower()
        if request_status(method, path, params=defaults["query"], headers=defaults["header"]) == 400:
            assert request_status(method, path) == 400, (method, path, defaults)


def test_document_declares_exactly_the_tags_in_use() -> None:
    used = {tag for operation in documented_operations().values() for tag in operation["tags"]}
    assert used == {tag["name"] for tag in DOCUMENT["tags"]}
