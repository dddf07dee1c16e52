"""Tests for a gRPC port with TLS: which clients it accepts, and the errors that other clients get."""

import asyncio
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import cast

import grpc
import pytest

from rocinante.client import Client, EventKind
from rocinante.flows import FlowRecord, FlowTuple
from rocinante.net.codes import GrpcStatus
from rocinante.net.dial import CallFailed, describe_dial_error, dial
from rocinante.net.tls import TlsFiles
from rocinante.net.tls_manager import TlsManager
from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.server.api.grpc.server import GrpcServer
from tests.support.ca import CertificateAuthority
from tests.support.local_node import LocalNode

RANGE_METHOD = "/etcdserverpb.KV/Range"
RANGE_REQUEST = pb.RangeRequest(key=b"k").SerializeToString()
Serve = Callable[..., GrpcServer]


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> CertificateAuthority:
    return CertificateAuthority(tmp_path_factory.mktemp("tls"))


@pytest.fixture
def serve() -> Iterator[Serve]:
    servers = []
    with LocalNode() as node:

        def start(tls: TlsManager | None, *, builtin: bool = True) -> GrpcServer:
            server = GrpcServer(node, host="127.0.0.1", port=0, tls=tls, use_builtin_transport=builtin)
            server.start()
            server.set_serving(True)
            servers.append(server)
            return server

        yield start
        for server in servers:
            server.stop(0.5)


def try_call(server: GrpcServer, tls: TlsManager | None) -> str:
    """Makes one call to `server` and returns "ok" or the error message."""

    async def scenario() -> str:
        try:
            channel = await dial(f"127.0.0.1:{server.port}", tls=tls)
        except OSError as error:
            return describe_dial_error(error)
        try:
            await channel.unary_call(RANGE_METHOD, RANGE_REQUEST, timeout_s=10)
        except CallFailed as failure:
            return f"{failure.status.name}: {failure.text}"
        finally:
            channel.close()
        return "ok"

    return asyncio.run(scenario())


@pytest.mark.parametrize("builtin", [True, False], ids=["builtin", "grpcio"])
def test_tls_client_reaches_tls_server(serve: Serve, authority: CertificateAuthority, builtin: bool) -> None:
    server = serve(authority.tls(), builtin=builtin)
    assert try_call(server, authority.tls("other")) == "ok"
    assert try_call(server, TlsManager(TlsFiles(authority.path))) == "ok", "a client certificate is optional"


def test_plaintext_client_gets_tls_required_error(serve: Serve, authority: CertificateAuthority) -> None:
    outcome = try_call(serve(authority.tls()), None)
    assert outcome.startswith(f"{GrpcStatus.UNAUTHENTICATED.name}: this port speaks TLS")


def test_tls_client_fails_on_plaintext_port(serve: Serve, authority: CertificateAuthority) -> None:
    outcome = try_call(serve(None), authority.tls())
    assert outcome in ("it uses plaintext, not TLS", "cannot be reached")


def test_migration_mode_supports_tls_and_plaintext(serve: Serve, authority: CertificateAuthority) -> None:
    migrating = authority.tls(plain=True)
    assert try_call(serve(migrating), None) == "ok"
    assert try_call(serve(migrating), authority.tls()) == "ok"
    assert try_call(serve(None), migrating) == "ok"
    assert try_call(serve(authority.tls()), migrating) == "ok"


def test_unknown_ca_is_rejected(serve: Serve, authority: CertificateAuthority, tmp_path: Path) -> None:
    other = CertificateAuthority(tmp_path, "another")
    server = serve(authority.tls())
    assert "its certificate failed verification" in try_call(server, other.tls())
    ca_bundle = tmp_path / "both.crt"
    ca_bundle.write_bytes(authority.path.read_bytes() + other.path.read_bytes())
    other_files = other.files()
    assert try_call(server, TlsManager(TlsFiles(ca_bundle, other_files.certificate, other_files.key))) != "ok", (
        "the server must reject the client's CA"
    )


def test_certificate_for_wrong_address_is_rejected(serve: Serve, authority: CertificateAuthority) -> None:
    server = serve(TlsManager(authority.files("elsewhere", addresses=("192.0.2.1",))))
    assert "IP address mismatch" in try_call(server, authority.tls())


def test_grpcio_client_connects_over_tls(serve: Serve, authority: CertificateAuthority) -> None:
    server = serve(authority.tls())
    credentials = grpc.ssl_channel_credentials(authority.path.read_bytes())
    with grpc.secure_channel(f"127.0.0.1:{server.port}", credentials) as channel:
        response = channel.unary_unary(RANGE_METHOD, response_deserializer=pb.RangeResponse.FromString)(
            RANGE_REQUEST, timeout=10
        )
    assert response.count == 0


def test_reloaded_certificates_apply_to_new_connections(serve: Serve, tmp_path: Path) -> None:
    authority = CertificateAuthority(tmp_path)
    tls = authority.tls()
    server = serve(tls)

    async def scenario() -> None:
        channel = await dial(f"127.0.0.1:{server.port}", tls=tls)
        other = CertificateAuthority(tmp_path / "new", "new")
        new = other.files()
        assert not tls.reload()
        for path, replacement in ((tls.files.authority, new.authority), (tls.files.certificate, new.certificate)):
            assert path is not None
            assert replacement is not None
            path.write_bytes(replacement.read_bytes())
        with pytest.raises(Exception, match="does not match the key"):
            tls.reload()
        assert tls.files.key is not None
        assert new.key is not None
        tls.files.key.write_bytes(new.key.read_bytes())
        assert tls.reload()
        await channel.unary_call(RANGE_METHOD, RANGE_REQUEST, timeout_s=10)
        channel.close()
        assert await asyncio.to_thread(try_call, server, other.tls()) == "ok"

    asyncio.run(scenario())


def test_bad_handshakes_do_not_block_other_clients(serve: Serve, authority: CertificateAuthority) -> None:
    server = serve(authority.tls())
    result = subprocess.run(
        ["openssl", "s_client", "-connect", f"127.0.0.1:{server.port}", "-tls1_1"], input=b"", capture_output=True
    )
    assert result.returncode != 0, "TLS 1.1 must be rejected"

    async def scenario() -> None:
        idle = await asyncio.open_connection("127.0.0.1", server.port)
        malformed = await asyncio.open_connection("127.0.0.1", server.port)
        malformed[1].write(b"\x16\x03\x01 nonsense" * 100)
        assert await asyncio.to_thread(try_call, server, authority.tls()) == "ok"
        for _, writer in (idle, malformed):
            writer.close()

    asyncio.run(scenario())


@pytest.mark.parametrize("builtin", [True, False], ids=["builtin", "grpcio"])
def test_uncommitted_flows_are_delivered_over_tls(serve: Serve, authority: CertificateAuthority, builtin: bool) -> None:
    server = serve(authority.tls(), builtin=builtin)
    node, cacert = cast(LocalNode, server._node), authority.path
    with (
        Client(f"127.0.0.1:{server.port}", cacert=cacert, discover=False) as writing_client,
        Client(f"127.0.0.1:{server.port}", cacert=cacert, discover=False) as watching_client,
        writing_client.flows.writer(uncommitted=True) as writer,
        watching_client.flows.watch(snapshot=True, uncommitted=True) as changes,
    ):
        flow = FlowTuple.from_text("tcp", "192.0.2.1:1", "192.0.2.2:2")
        writer.put(FlowRecord(flow), until="committed")
        while next(changes).kind is not EventKind.SYNCED:
            pass
        for number in range(5):
            node.be_slow()
            written = writer.submit(FlowRecord(flow, mark=number))
            assert next(changes).is_uncommitted
            node.be_normal()
            written.result(30.0)
            assert not next(changes).is_uncommitted
