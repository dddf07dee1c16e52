"""Tests HTTP/1 on the gRPC port and listening on several addresses.

The gRPC port also serves REST, because etcd uses one port for both and its tools rely on that."""

import json
import socket
import ssl
import subprocess
from base64 import b64decode
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from hashlib import sha256
from pathlib import Path

import httpx
import pytest

from rocinante.client import Client
from rocinante.limits import VALUE_BYTES_MAX
from rocinante.net import constants
from rocinante.net.tls import create_client_context
from rocinante.net.tls_manager import TlsManager
from rocinante.net.tokens import TokenSet
from rocinante.server.api.grpc.server import GrpcServer
from rocinante.server.api.rest import RestServer
from rocinante.server.api.rest.security import AllowedHosts
from rocinante.server.auth.permissions import GrantedPermission, PermissionKind
from rocinante.server.auth.policy import AccessFileEntry
from rocinante.server.auth.policy_store import PolicyStore
from tests.support.ca import CertificateAuthority
from tests.support.local_node import LocalNode
from tests.support.polling import wait_until
from tests.support.ports import free_ports
from tests.support.tools import requires

TOKEN = "old-0123456789abcdef"


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> CertificateAuthority:
    return CertificateAuthority(tmp_path_factory.mktemp("tls"))


class ServerPair:
    def __init__(self, tls: TlsManager | None, policy_store: PolicyStore | None = None) -> None:
        self._stack = ExitStack()
        node = self._stack.enter_context(LocalNode())
        grpc = GrpcServer(node, host="127.0.0.1", port=0, tls=tls, policy_store=policy_store)
        grpc.start()
        self._stack.callback(grpc.stop, 0.5)
        rest = RestServer(node, host="127.0.0.1", port=0, threads=4, tls=tls, policy_store=policy_store)
        rest.set_grpc_methods(grpc.local_client)
        rest.start()
        self._stack.callback(rest.stop)
        grpc.serve_http(rest.adopt_connection)
        grpc.set_serving(True)
        self.grpc_port, self.rest_port = grpc.port, rest.port

    def client(self, context: ssl.SSLContext | None = None, token: str = "") -> httpx.Client:
        return httpx.Client(
            base_url=f"http{'s' if context else ''}://127.0.0.1:{self.grpc_port}",
            verify=context or False,
            timeout=60,
            trust_env=False,
            headers={"Authorization": f"Bearer {token}"} if token else {},
        )

    def close(self) -> None:
        self._stack.close()


@pytest.fixture
def servers() -> Iterator[ServerPair]:
    pair = ServerPair(None)
    yield pair
    pair.close()


def test_grpc_port_serves_etcd_http_endpoints(servers: ServerPair) -> None:
    with servers.client() as http:
        assert http.request("PURGE", "/metrics").status_code == 405
        assert "process_resident_memory_bytes" in http.get("/metrics").text
        assert http.get("/version").json()["etcdserver"].startswith("3.")
        assert http.get("/health").json()["health"] == "true"
        assert http.post("/v3/kv/put", content='{"key": "aw==", "value": "dg=="}').status_code == 200
        assert http.post("/v3/kv/range", content='{"key": "aw=="}').json()["kvs"][0]["value"] == "dg=="
        lines = http.post("/v3/maintenance/snapshot", content="{}").text.splitlines()
        *file, digest = (b64decode(json.loads(line)["result"]["blob"]) for line in lines)
        assert digest == sha256(b"".join(file)).digest()
        value = bytes(range(256)) * (VALUE_BYTES_MAX // 256)
        assert http.put("/v1/kv/large", content=value).status_code == 200
        assert http.get("/v1/kv/large?raw").content == value
        with Client(f"127.0.0.1:{servers.grpc_port}") as client:
            assert client.kv.get("k").value == b"v", "gRPC must work on the same port"  # type: ignore[union-attr]


@pytest.mark.slow
def test_protocol_detection_handles_slow_and_idle_clients(servers: ServerPair, monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.create_connection(("127.0.0.1", servers.grpc_port), timeout=60) as slow:
        slow.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        for byte in b"POST /livez HTTP/1.0\r\n\r\n":
            slow.send(bytes((byte,)))
        assert slow.recv(100).startswith(b"HTTP/1.0 405 "), "a leading `P` could also start the HTTP/2 preface"
    monkeypatch.setattr(constants, "KEEPALIVE_IDLE_S", 0.1)
    with ExitStack() as stack:
        for prefix in (b"", b"PO"):
            connection = stack.enter_context(socket.create_connection(("127.0.0.1", servers.grpc_port), timeout=60))
            connection.send(prefix)
        assert connection.recv(1) == b"", "the idle connection must be closed"
    with servers.client() as http:
        assert http.get("/livez").status_code == 200


def test_grpc_port_authenticates_https_callers(authority: CertificateAuthority) -> None:
    callers = [
        AccessFileEntry("reader", certificates=("reader",), permissions=(GrantedPermission(PermissionKind.KEYS),))
    ]
    tls = authority.tls()
    servers = ServerPair(tls, PolicyStore(TokenSet(TOKEN, (TOKEN,), anonymous=False), callers))
    try:
        with servers.client(create_client_context(authority.files("other", addresses=())), TOKEN) as admin:
            value = bytes(range(256)) * (VALUE_BYTES_MAX // 256)
            assert admin.put("/v1/kv/large", content=value).status_code == 200
            assert admin.get("/v1/kv/large?raw").content == value
            assert admin.put("/v1/kv/k", content=b"v").status_code == 200
        with servers.client(create_client_context(authority.files("other", addresses=()))) as unknown_caller:
            assert unknown_caller.get("/v1/kv/k?raw").status_code == 401
        with servers.client(create_client_context(authority.files("reader", addresses=()))) as reader:
            assert reader.get("/v1/kv/k?raw").content == b"v"
            assert reader.put("/v1/kv/k", content=b"").status_code == 403
        with servers.client() as plaintext_client:
            response = plaintext_client.get("/livez")
            assert (response.status_code, response.text) == (400, "this port speaks TLS: use https://\n")
            tls.allow_plaintext = True
        with servers.client() as plaintext_client:
            assert plaintext_client.get("/livez").status_code == 200
    finally:
        servers.close()


@requires("curl")
def test_alpn_selects_http1_when_client_offers_both(authority: CertificateAuthority) -> None:
    servers = ServerPair(authority.tls())
    command = [
        "curl",
        "-sS",
        "--noproxy",
        "*",
        "--cacert",
        authority.path,
        f"https://127.0.0.1:{servers.grpc_port}/version",
    ]
    result = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    servers.close()
    assert "etcdserver" in result.stdout, result.stderr


def test_unknown_protocol_closes_connection(servers: ServerPair) -> None:
    """The server must close the connection, or this read never returns."""
    with (
        socket.create_connection(("127.0.0.1", servers.grpc_port), timeout=60) as connection,
        suppress(ConnectionResetError),
    ):
        connection.send(b"\x16\x03\x01 nonsense" * 10)
        while connection.recv(1000):
            pass


HOSTS = ("127.0.0.1", "127.0.0.2", "127.0.0.3")


@pytest.mark.parametrize("is_tls", [False, True], ids=["plain", "tls"])
def test_grpc_and_rest_listen_on_initial_and_added_addresses(tmp_path: Path, is_tls: bool) -> None:
    authority = CertificateAuthority(tmp_path)
    files = authority.files(addresses=HOSTS)
    tls = authority.tls() if is_tls else None
    ports = free_ports(2)
    with ExitStack() as stack:
        node = stack.enter_context(LocalNode())
        grpc = GrpcServer(node, host=HOSTS[:2], port=ports[0], tls=tls)
        grpc.start()
        stack.callback(grpc.stop, 0.5)
        rest = RestServer(node, host=HOSTS[:2], port=ports[1], threads=4, tls=tls)
        rest.start()
        stack.callback(rest.stop)
        grpc.serve_http(rest.adopt_connection)
        for server in (grpc, rest):
            server.add_listen_address(HOSTS[2])
            with pytest.raises(OSError, match="Address already in use"):
                server.add_listen_address(HOSTS[2])
        http = stack.enter_context(httpx.Client(verify=tls.web_client if tls else False, timeout=60, trust_env=False))
        for host in HOSTS:
            for port in ports:
                response = http.get(f"http{'s' if is_tls else ''}://{host}:{port}/v1/status")
                assert response.json()["name"] == "node1", (host, port)
    for host in HOSTS:
        for port in ports:
            socket.create_server((host, port)).close()
    assert files.certificate is not None


@pytest.mark.skipif(not socket.has_dualstack_ipv6(), reason="this host has no IPv6")
def test_wildcard_address_covers_ipv4_and_ipv6() -> None:
    ports = free_ports(2)
    with ExitStack() as stack:
        node = stack.enter_context(LocalNode())
        grpc = GrpcServer(node, host="::", port=ports[0])
        grpc.start()
        stack.callback(grpc.stop, 0.5)
        rest = RestServer(node, host="::", port=ports[1], threads=4)
        rest.start()
        stack.callback(rest.stop)
        for host in ("127.0.0.1", "::1"):
            for port in ports:
                socket.create_connection((host, port)).close()


def test_bind_failure_leaves_no_port_open() -> None:
    (port,) = free_ports(1)
    with LocalNode() as node, socket.create_server((HOSTS[1], port)):
        with pytest.raises(OSError, match=rf"REST cannot listen on 127\.0\.0\.2:{port}: Address already in use"):
            RestServer(node, host=HOSTS, port=port).start()
        socket.create_server((HOSTS[0], port)).close()


def test_allowed_hosts_include_node_hostname() -> None:
    names = AllowedHosts([], lambda: ("node1", "Node1.Example.Net"))
    assert "node1.example.net" in names
    assert "node2.example.net" not in names


@pytest.mark.parametrize("port_attribute", ["grpc_port", "rest_port"], ids=["gRPC port", "REST port"])
def test_pipelined_requests_get_responses_after_client_half_close(
    servers: ServerPair, port_attribute: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rocinante.server.api.rest.constants.REST_IDLE_BEFORE_EVICTION_S", 60)
    requests = [(b"PUT /v1/kv/%d" % number, b"v") for number in range(3)]
    requests += [(b"POST /v3/lease/grant", b'{"ID": 7, "TTL": 60}'), (b"POST /v3/lease/keepalive", b'{"ID": 7}')]
    form = b"%s HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n%s"
    with (
        socket.create_connection(("127.0.0.1", getattr(servers, port_attribute)), 30) as client,
        client.makefile("rb") as received,
    ):
        client.sendall(b"".join(form % (line, len(body), body) for line, body in requests) + b"GET /incomplete")
        client.shutdown(socket.SHUT_WR)
        responses = received.read().split(b"HTTP/1.1 ")[1:]
    assert [response[:3] for response in responses] == 5 * [b"200"]
    assert [b"Connection: close" in response for response in responses] == [False, False, False, False, True]
    assert b'"TTL": "60"' in responses[-1]


@pytest.mark.parametrize("port_attribute", ["grpc_port", "rest_port"], ids=["gRPC port", "REST port"])
def test_accepted_connection_has_tcp_keepalive(servers: ServerPair, port_attribute: str) -> None:
    def pending_timer() -> str:
        """Returns the kind of the kernel's pending timer for the server's end of the connection."""
        rows = (line.split() for line in Path("/proc/net/tcp").read_text().splitlines())
        return next((row[5][:2] for row in rows if row[1:3] == endpoints), "")

    with socket.create_connection(("127.0.0.1", getattr(servers, port_attribute)), 30) as client:
        endpoints = [f"0100007F:{address[1]:04X}" for address in (client.getpeername(), client.getsockname())]
        client.sendall(b"GET /livez HTTP/1.1\r\n\r\n")
        assert client.recv(12) == b"HTTP/1.1 200"
        wait_until(lambda: pending_timer() == "02")
