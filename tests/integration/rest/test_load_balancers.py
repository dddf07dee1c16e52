"""Tests requests from load balancers and monitoring systems: arbitrary or missing Host headers, OPTIONS and HEAD."""

import socket
from typing import Any

import pytest

from rocinante.net.tokens import TokenSet
from rocinante.server.api.rest.routing import all_routes
from rocinante.server.auth.policy_store import PolicyStore
from tests.integration.rest.harness import RestHarness, serve_rest

TOKEN = "a-token-of-enough-letters"


@pytest.mark.parametrize("path", ["/livez", "/readyz", "/metrics"])
def test_health_and_metrics_accept_any_host_header(shared: RestHarness, path: str) -> None:
    assert shared.http.get(path, headers={"Host": "flows.svc.example:8001"}).status_code == 200


def test_own_hostnames_are_always_allowed(rest: RestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket, "gethostname", lambda: "Lb7")
    lookups: list[str] = []
    real_getaddrinfo = socket.getaddrinfo

    def resolve(host: str, *arguments: Any, **options: Any) -> Any:
        if host != "lb7":
            return real_getaddrinfo(host, *arguments, **options)
        lookups.append(host)
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "lb7.dc1.example", ("192.0.2.7", 0))]

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    for host, status in (
        ("lb7:8001", 200),
        ("node1", 200),  # The node name in the configuration.
        ("rocinante.example", 200),
        ("evil.example", 400),
        ("lb7.dc1.example:8001", 200),
        ("LB7.dc1.example.", 200),
        ("lb7.evil.example", 400),
        ("lb7x", 400),
    ):
        assert rest.http.get("/v1/status", headers={"Host": host}).status_code == status, host
    assert lookups == ["lb7"]


@pytest.mark.parametrize("request_line", [b"OPTIONS / HTTP/1.0", b"OPTIONS /readyz HTTP/1.0", b"OPTIONS * HTTP/1.0"])
def test_options_request_reports_readiness(rest: RestHarness, request_line: bytes) -> None:
    def send_request() -> bytes:
        with socket.create_connection(("127.0.0.1", rest.server.port), timeout=30) as connection:
            connection.sendall(request_line + b"\r\n\r\n")
            return connection.makefile("rb").read()

    assert send_request().startswith(b"HTTP/1.0 200 OK")
    rest.node.be_without_leader()
    response = send_request()
    assert response.startswith(b"HTTP/1.0 503")
    assert b"[-]leader failed" in response


def test_health_needs_no_token() -> None:
    with serve_rest(policy_store=PolicyStore(TokenSet(TOKEN, (TOKEN,), anonymous=False))) as rest:
        assert [rest.http.options(path).status_code for path in ("/", "/livez", "/readyz")] == [200] * 3
        assert [rest.http.get(path).status_code for path in ("/", "/metrics")] == [401] * 2


CONCRETE_PATHS = {
    "/{file}": "/js/main.js",
    "/v1/kv/{key}": "/v1/kv/a",
    "/v1/flows/{id}": "/v1/flows/00",
}


@pytest.mark.parametrize("path", [route.path for route in all_routes() if route.method == "GET"])
def test_head_matches_get_without_body(shared: RestHarness, path: str) -> None:
    shared.json("PUT", "/v1/kv/a", content=b"1")
    path = CONCRETE_PATHS.get(path, path)
    head = shared.http.head(path)
    with shared.http.stream("GET", path) as get:
        assert (head.status_code, head.content) == (get.status_code, b"")
        for name in ("content-type", "etag", "allow"):
            assert head.headers.get(name) == get.headers.get(name), name
        # The size of these two varies between requests.
        if "content-length" in head.headers and path not in {"/metrics", "/v1/status"}:
            assert head.headers["content-length"] == get.headers.get("content-length")
