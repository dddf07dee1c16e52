"""Tests requests from load balancers and monitoring systems: arbitrary or missing Host headers, OPTIONS and HEAD."""

from __future__ import annotations

import socket
from typing import Any

import pytest

from rocinante.net.tokens import Tokens
from rocinante.server.api.rest.routing import all_routes
from rocinante.server.auth.policy_store import AccessKeyring
from tests.integration.rest.harness import Rest, serving

TOKEN = "a-token-of-enough-letters"


@pytest.mark.parametrize("path", ["/livez", "/readyz", "/metrics"])
def test_health_and_metrics_answer_by_whatever_name(shared: Rest, path: str) -> None:
    assert shared.http.get(path, headers={"Host": "flows.svc.example:8001"}).status_code == 200


def test_the_hosts_own_names_are_allowed_everywhere(rest: Rest, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket, "gethostname", lambda: "Lb7")
    asked: list[str] = []
    real = socket.getaddrinfo

    def resolve(host: str, *arguments: Any, **options: Any) -> Any:
        if host != "lb7":
            return real(host, *arguments, **options)
        asked.append(host)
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
    assert asked == ["lb7"]


@pytest.mark.parametrize("request_line", [b"OPTIONS / HTTP/1.0", b"OPTIONS /readyz HTTP/1.0", b"OPTIONS * HTTP/1.0"])
def test_options_tells_whether_the_node_is_ready(rest: Rest, request_line: bytes) -> None:
    def ask() -> bytes:
        with socket.create_connection(("127.0.0.1", rest.server.port), timeout=30) as connection:
            connection.sendall(request_line + b"\r\n\r\n")
            return connection.makefile("rb").read()

    assert ask().startswith(b"HTTP/1.0 200 OK")
    rest.node.be_without_leader()
    answer = ask()
    assert answer.startswith(b"HTTP/1.0 503")
    assert b"[-]leader failed" in answer


def test_health_needs_no_token() -> None:
    with serving(policy_store=AccessKeyring(Tokens(TOKEN, (TOKEN,), anonymous=False))) as rest:
        assert [rest.http.options(path).status_code for path in ("/", "/livez", "/readyz")] == [200] * 3
        assert [rest.http.get(path).status_code for path in ("/", "/metrics")] == [401] * 2


PATHS = {
    "/{file}": "/js/main.js",
    "/v1/kv/{key}": "/v1/kv/a",
    "/v1/flows/{id}": "/v1/flows/00",
}


@pytest.mark.parametrize("path", [route.path for route in all_routes() if route.method == "GET"])
def test_head_answers_as_get_does_without_the_body(shared: Rest, path: str) -> None:
    shared.json("PUT", "/v1/kv/a", content=b"1")
    path = PATHS.get(path, path)
    head = shared.http.head(path)
    with shared.http.stream("GET", path) as get:
        assert (head.status_code, head.content) == (get.status_code, b"")
        for name in ("content-type", "etag", "allow"):
            assert head.headers.get(name) == get.headers.get(name), name
        if "content-length" in head.headers and path not in {"/metrics", "/v1/status"}:  # The size of these two varies between requests.
            assert head.headers["content-length"] == get.headers.get("content-length")
