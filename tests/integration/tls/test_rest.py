"""Tests for the REST API and the web UI over TLS."""

import socket
import ssl
from collections.abc import Iterator

import httpx
import pytest

from rocinante.limits import MIB, VALUE_BYTES_MAX
from rocinante.net.tls import create_client_context
from rocinante.net.tls_manager import TlsManager
from rocinante.net.tokens import TokenSet
from rocinante.server.api.rest import RestServer, constants
from rocinante.server.auth.permissions import GrantedPermission, PermissionKind
from rocinante.server.auth.policy import AccessFileEntry
from rocinante.server.auth.policy_store import PolicyStore
from tests.support.ca import CertificateAuthority
from tests.support.local_node import LocalNode

ADMIN_TOKEN = "old-0123456789abcdef"


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> CertificateAuthority:
    return CertificateAuthority(tmp_path_factory.mktemp("tls"))


@pytest.fixture
def tls(authority: CertificateAuthority) -> TlsManager:
    return authority.tls()


@pytest.fixture
def server(tls: TlsManager) -> Iterator[RestServer]:
    """Runs a REST server that grants read access to keys to the client certificate named `reader`."""
    callers = [
        AccessFileEntry("reader", certificates=("reader",), permissions=(GrantedPermission(PermissionKind.KEYS),))
    ]
    with LocalNode() as node:
        policy_store = PolicyStore(TokenSet(ADMIN_TOKEN, (ADMIN_TOKEN,), anonymous=False), callers)
        server = RestServer(node, host="127.0.0.1", port=0, threads=4, tls=tls, policy_store=policy_store)
        server.start()
        yield server
        server.stop()


@pytest.fixture
def port(server: RestServer) -> int:
    return server.port


def https_client(port: int, context: ssl.SSLContext, token: str = "") -> httpx.Client:
    headers = {"Authorization": f"Bearer {token}"} if token else {}
    return httpx.Client(base_url=f"https://127.0.0.1:{port}", verify=context, timeout=30, headers=headers)


def test_large_value_access_is_authorized_by_token_or_client_certificate(
    port: int, authority: CertificateAuthority
) -> None:
    value = bytes(range(256)) * (VALUE_BYTES_MAX // 256)
    with https_client(port, create_client_context(authority.files("other", addresses=())), ADMIN_TOKEN) as admin:
        assert admin.put("/v1/kv/large", content=value).status_code == 200
        assert admin.get("/v1/kv/large?raw").content == value
    with https_client(port, create_client_context(authority.files("reader", addresses=()))) as reader:
        assert reader.get("/v1/kv/large?raw").content == value
        denied = reader.put("/v1/kv/large", content=b"")
        assert (denied.status_code, denied.json()["error"]["code"]) == (403, "PERMISSION_DENIED")
    with https_client(port, create_client_context(authority.files("other", addresses=()))) as unknown_caller:
        assert unknown_caller.get("/v1/kv/large?raw").status_code == 401


def test_oversized_body_gets_readable_413(port: int, authority: CertificateAuthority) -> None:
    with https_client(port, create_client_context(authority.files("other", addresses=())), ADMIN_TOKEN) as admin:
        assert admin.put("/v1/kv/larger", content=bytes(8 * MIB)).status_code == 413


@pytest.mark.slow
def test_large_response_completes_before_close(port: int, authority: CertificateAuthority) -> None:
    with https_client(port, create_client_context(authority.files("other", addresses=())), ADMIN_TOKEN) as admin:
        for number in range(8):
            assert admin.put(f"/v1/kv/{number}", content=bytes(MIB)).status_code == 200
        response = admin.get("/v1/kv", headers={"Connection": "close"})
        assert len(response.content) == int(response.headers["content-length"]) > constants.REST_SEND_BUFFER_BYTES_MAX


def test_events_are_streamed_immediately(port: int, authority: CertificateAuthority) -> None:
    context = create_client_context(authority.files("other", addresses=()))
    with https_client(port, context, ADMIN_TOKEN) as admin, admin.stream("GET", "/v1/events") as response:
        lines = response.iter_lines()
        assert response.status_code == 200
        with https_client(port, context, ADMIN_TOKEN) as writer:
            writer.put("/v1/kv/seen", content=b"1")
        assert any("seen" in line for line in lines)


def test_plaintext_is_rejected_except_during_migration(port: int, tls: TlsManager) -> None:
    url = f"http://127.0.0.1:{port}/livez"
    response = httpx.get(url, trust_env=False)
    assert (response.status_code, response.json()["error"]["message"]) == (400, "this port speaks TLS: use https://")
    assert response.headers["Rocinante-Reason"] == "TLS_REQUIRED"
    tls.allow_plaintext = True
    assert httpx.get(url, trust_env=False).status_code == 200


def test_server_survives_aborted_requests(port: int, authority: CertificateAuthority) -> None:
    context = create_client_context(authority.files("other", addresses=()))
    for _ in range(20):
        with (
            socket.create_connection(("127.0.0.1", port)) as tcp_socket,
            context.wrap_socket(tcp_socket, server_hostname="127.0.0.1") as tls_socket,
        ):
            tls_socket.send(b"GET /v1/kv HTTP/1.1\r\nHost: x")
    with https_client(port, context, ADMIN_TOKEN) as admin:
        assert admin.get("/livez").status_code == 200


CLOSING_REQUESTS = {
    "HTTP/1.0 request": b"GET /livez HTTP/1.0\r\n\r\n",
    "rejected request without body": b"PUT /v1/kv/k HTTP/1.1\r\nContent-Length: 99999999\r\n\r\n",
    "partial header": b"GET /livez HTTP/1.1\r\nHost: local",
    "nothing": b"",
}


@pytest.mark.slow
@pytest.mark.parametrize("sent", CLOSING_REQUESTS.values(), ids=CLOSING_REQUESTS)
def test_server_closes_finished_and_stalled_connections(
    server: RestServer, authority: CertificateAuthority, sent: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(constants, "REST_LINGER_S", 0)
    monkeypatch.setattr(constants, "REST_REQUEST_TIMEOUT_S", 0)
    monkeypatch.setattr(constants, "REST_IDLE_TIMEOUT_S", 1000 if sent else 1)
    context = create_client_context(authority.files("other", addresses=()))
    with (
        socket.create_connection(("127.0.0.1", server.port), timeout=30) as tcp_socket,
        context.wrap_socket(tcp_socket, server_hostname="127.0.0.1") as tls_socket,
    ):
        tls_socket.sendall(sent)
        while tls_socket.recv(10_000):
            pass
