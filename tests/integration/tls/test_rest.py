"""Tests for the REST API and the web UI over TLS."""

from __future__ import annotations

import socket
import ssl
from collections.abc import Iterator

import httpx
import pytest

from rocinante.limits import MIB, VALUE_BYTES_MAX
from rocinante.net.tls import Tls, client_context
from rocinante.net.tokens import Tokens
from rocinante.server.api.rest import RestServer, bounds
from rocinante.server.auth.permissions import Kind, Right
from rocinante.server.auth.policy import Listed
from rocinante.server.auth.policy_store import AccessKeyring
from tests.support.ca import Authority
from tests.support.local_node import LocalNode

OLD = "old-0123456789abcdef"


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("tls"))


@pytest.fixture
def tls(authority: Authority) -> Tls:
    return authority.tls()


@pytest.fixture
def server(tls: Tls) -> Iterator[RestServer]:
    """Runs a REST server that grants read access to keys to the client certificate named `reader`."""
    listed = [Listed("reader", certificates=("reader",), rights=(Right(Kind.KEYS),))]
    with LocalNode() as node:
        keyring = AccessKeyring(Tokens(OLD, (OLD,), anonymous=False), listed)
        server = RestServer(node, host="127.0.0.1", port=0, threads=4, tls=tls, keyring=keyring)
        server.start()
        yield server
        server.stop()


@pytest.fixture
def port(server: RestServer) -> int:
    return server.port


def client(port: int, context: ssl.SSLContext, token: str = "") -> httpx.Client:
    headers = {"Authorization": f"Bearer {token}"} if token else {}
    return httpx.Client(base_url=f"https://127.0.0.1:{port}", verify=context, timeout=30, headers=headers)


def test_large_bodies_both_ways_and_the_names_in_a_certificate(port: int, authority: Authority) -> None:
    value = bytes(range(256)) * (VALUE_BYTES_MAX // 256)
    with client(port, client_context(authority.files("other", addresses=())), OLD) as admin:
        assert admin.put("/v1/kv/large", content=value).status_code == 200
        assert admin.get("/v1/kv/large?raw").content == value
    with client(port, client_context(authority.files("reader", addresses=()))) as reader:
        assert reader.get("/v1/kv/large?raw").content == value
        refused = reader.put("/v1/kv/large", content=b"")
        assert (refused.status_code, refused.json()["error"]["code"]) == (403, "PERMISSION_DENIED")
    with client(port, client_context(authority.files("other", addresses=()))) as stranger:
        assert stranger.get("/v1/kv/large?raw").status_code == 401


def test_a_refusal_of_too_large_a_body_is_read(port: int, authority: Authority) -> None:
    with client(port, client_context(authority.files("other", addresses=())), OLD) as admin:
        assert admin.put("/v1/kv/larger", content=bytes(8 * MIB)).status_code == 413


def test_a_large_last_answer_arrives_whole(port: int, authority: Authority) -> None:
    with client(port, client_context(authority.files("other", addresses=())), OLD) as admin:
        for number in range(8):
            assert admin.put(f"/v1/kv/{number}", content=bytes(MIB)).status_code == 200
        answer = admin.get("/v1/kv", headers={"Connection": "close"})
        assert len(answer.content) == int(answer.headers["content-length"]) > bounds.REST_SEND_BUFFER_BYTES_MAX


def test_events_come_as_they_happen(port: int, authority: Authority) -> None:
    context = client_context(authority.files("other", addresses=()))
    with client(port, context, OLD) as admin, admin.stream("GET", "/v1/events") as answer:
        lines = answer.iter_lines()
        assert answer.status_code == 200
        with client(port, context, OLD) as writer:
            writer.put("/v1/kv/seen", content=b"1")
        assert any("seen" in line for line in lines)


def test_plain_text_is_told_and_both_are_taken_while_a_cluster_changes_over(port: int, tls: Tls) -> None:
    url = f"http://127.0.0.1:{port}/livez"
    answer = httpx.get(url, trust_env=False)
    assert (answer.status_code, answer.json()["error"]["message"]) == (400, "this port speaks TLS: use https://")
    tls.plain = True
    assert httpx.get(url, trust_env=False).status_code == 200


def test_connections_that_end_early_leave_nothing(port: int, authority: Authority) -> None:
    context = client_context(authority.files("other", addresses=()))
    for _ in range(20):
        with (
            socket.create_connection(("127.0.0.1", port)) as plain,
            context.wrap_socket(plain, server_hostname="127.0.0.1") as made,
        ):
            made.send(b"GET /v1/kv HTTP/1.1\r\nHost: x")
    with client(port, context, OLD) as admin:
        assert admin.get("/livez").status_code == 200


ENDS = {
    "HTTP/1.0 request": b"GET /livez HTTP/1.0\r\n\r\n",
    "rejected request without body": b"PUT /v1/kv/k HTTP/1.1\r\nContent-Length: 99999999\r\n\r\n",
    "partial header": b"GET /livez HTTP/1.1\r\nHost: local",
    "nothing": b"",
}


@pytest.mark.parametrize("sent", ENDS.values(), ids=ENDS)
def test_the_node_closes(
    server: RestServer, authority: Authority, sent: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bounds, "REST_LINGER_S", 0)
    monkeypatch.setattr(bounds, "REST_REQUEST_TIMEOUT_S", 0)
    monkeypatch.setattr(bounds, "REST_IDLE_TIMEOUT_S", 1000 if sent else 1)
    context = client_context(authority.files("other", addresses=()))
    with (
        socket.create_connection(("127.0.0.1", server.port), timeout=30) as plain,
        context.wrap_socket(plain, server_hostname="127.0.0.1") as made,
    ):
        made.sendall(sent)
        while made.recv(10_000):
            pass
