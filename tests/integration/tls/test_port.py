"""Tests for a gRPC port with TLS: which clients it accepts, and the errors that other clients get."""

from __future__ import annotations

import asyncio
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import cast

import grpc
import pytest

from rocinante.client import Client, EventKind
from rocinante.flows import FlowRecord, FlowTuple
from rocinante.net.codes import Status
from rocinante.net.dial import CallFailed, dial, why
from rocinante.net.tls import Tls, TlsFiles
from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.server.api.grpc.server import GrpcServer
from tests.support.ca import Authority
from tests.support.local_node import LocalNode

RANGE = "/etcdserverpb.KV/Range"
ASKED = pb.RangeRequest(key=b"k").SerializeToString()
Serve = Callable[..., GrpcServer]


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("tls"))


@pytest.fixture
def serve() -> Iterator[Serve]:
    servers = []
    with LocalNode() as node:

        def start(tls: Tls | None, *, lean: bool = True) -> GrpcServer:
            server = GrpcServer(node, host="127.0.0.1", port=0, tls=tls, lean=lean)
            server.start()
            server.set_serving(True)
            servers.append(server)
            return server

        yield start
        for server in servers:
            server.stop(0.5)


def ask(server: GrpcServer, tls: Tls | None) -> str:
    """Makes one call to `server` and returns "ok" or the error message."""

    async def run() -> str:
        try:
            channel = await dial(f"127.0.0.1:{server.port}", tls=tls)
        except OSError as error:
            return why(error)
        try:
            await channel.ask(RANGE, ASKED, timeout_s=10)
        except CallFailed as failure:
            return f"{failure.status.name}: {failure.text}"
        finally:
            channel.close()
        return "ok"

    return asyncio.run(run())


@pytest.mark.parametrize("lean", [True, False], ids=["lean", "grpcio"])
def test_both_ends_speak_tls(serve: Serve, authority: Authority, lean: bool) -> None:
    server = serve(authority.tls(), lean=lean)
    assert ask(server, authority.tls("other")) == "ok"
    assert ask(server, Tls(TlsFiles(authority.path))) == "ok", "a client certificate is optional"


def test_plain_text_on_a_port_with_tls_is_told_so(serve: Serve, authority: Authority) -> None:
    said = ask(serve(authority.tls()), None)
    assert said.startswith(f"{Status.UNAUTHENTICATED.name}: this port speaks TLS")


def test_tls_on_a_plain_port(serve: Serve, authority: Authority) -> None:
    said = ask(serve(None), authority.tls())
    assert said in ("it uses plaintext, not TLS", "cannot be reached")


def test_while_a_cluster_changes_over_each_finds_the_other(serve: Serve, authority: Authority) -> None:
    both = authority.tls(plain=True)
    assert ask(serve(both), None) == "ok"
    assert ask(serve(both), authority.tls()) == "ok"
    assert ask(serve(None), both) == "ok"
    assert ask(serve(authority.tls()), both) == "ok"


def test_an_authority_that_is_not_known(serve: Serve, authority: Authority, tmp_path: Path) -> None:
    other = Authority(tmp_path, "another")
    server = serve(authority.tls())
    assert "its certificate failed verification" in ask(server, other.tls())
    mixed = tmp_path / "both.crt"
    mixed.write_bytes(authority.path.read_bytes() + other.path.read_bytes())
    theirs = other.files()
    assert ask(server, Tls(TlsFiles(mixed, theirs.certificate, theirs.key))) != "ok", "the server must reject the client's CA"


def test_a_certificate_for_another_address(serve: Serve, authority: Authority) -> None:
    server = serve(Tls(authority.files("elsewhere", addresses=("192.0.2.1",))))
    assert "IP address mismatch" in ask(server, authority.tls())


def test_a_client_of_grpcs_own_library(serve: Serve, authority: Authority) -> None:
    server = serve(authority.tls())
    credentials = grpc.ssl_channel_credentials(authority.path.read_bytes())
    with grpc.secure_channel(f"127.0.0.1:{server.port}", credentials) as channel:
        answer = channel.unary_unary(RANGE, response_deserializer=pb.RangeResponse.FromString)(ASKED, timeout=10)
    assert answer.count == 0


def test_new_files_are_for_new_connections(serve: Serve, tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    tls = authority.tls()
    server = serve(tls)

    async def run() -> None:
        channel = await dial(f"127.0.0.1:{server.port}", tls=tls)
        other = Authority(tmp_path / "new", "new")
        new = other.files()
        assert not tls.renew()
        for path, fresh in ((tls.files.authority, new.authority), (tls.files.certificate, new.certificate)):
            assert path is not None
            assert fresh is not None
            path.write_bytes(fresh.read_bytes())
        with pytest.raises(Exception, match="does not match the key"):
            tls.renew()
        assert tls.files.key is not None
        assert new.key is not None
        tls.files.key.write_bytes(new.key.read_bytes())
        assert tls.renew()
        await channel.ask(RANGE, ASKED, timeout_s=10)
        channel.close()
        assert await asyncio.to_thread(ask, server, other.tls()) == "ok"

    asyncio.run(run())


def test_who_says_nothing_or_nonsense_harms_nobody(serve: Serve, authority: Authority) -> None:
    server = serve(authority.tls())
    done = subprocess.run(
        ["openssl", "s_client", "-connect", f"127.0.0.1:{server.port}", "-tls1_1"], input=b"", capture_output=True
    )
    assert done.returncode != 0, "TLS 1.1 must be rejected"

    async def run() -> None:
        silent = await asyncio.open_connection("127.0.0.1", server.port)
        loud = await asyncio.open_connection("127.0.0.1", server.port)
        loud[1].write(b"\x16\x03\x01 nonsense" * 100)
        assert await asyncio.to_thread(ask, server, authority.tls()) == "ok"
        for _, writer in (silent, loud):
            writer.close()

    asyncio.run(run())


@pytest.mark.parametrize("lean", [True, False], ids=["lean", "grpcio"])
def test_flows_come_early_over_tls_and_through_grpcs_own_server(serve: Serve, authority: Authority, lean: bool) -> None:
    server = serve(authority.tls(), lean=lean)
    node, cacert = cast(LocalNode, server._node), authority.path
    with (
        Client(f"127.0.0.1:{server.port}", cacert=cacert, discover=False) as here,
        Client(f"127.0.0.1:{server.port}", cacert=cacert, discover=False) as there,
        here.flows.writer(early=True) as writer,
        there.flows.watch(snapshot=True, early=True) as changes,
    ):
        flow = FlowTuple.from_text("tcp", "192.0.2.1:1", "192.0.2.2:2")
        writer.put(FlowRecord(flow), until="committed")
        while next(changes).kind is not EventKind.SYNCED:
            pass
        for number in range(5):
            node.be_slow()
            written = writer.submit(FlowRecord(flow, mark=number))
            assert next(changes).is_early
            node.be_normal()
            written.result(30.0)
            assert not next(changes).is_early
