"""Tests that running clients reload their TLS files when they reconnect."""

from __future__ import annotations

import os
import shutil
import signal
from collections.abc import Callable
from pathlib import Path

import pytest

from rocinante.cli.agent.run import Link
from rocinante.cli.common import Settings
from rocinante.client import Client
from rocinante.client.rest import RestClient
from rocinante.errors import Unavailable
from rocinante.net.tls import AUTHORITY, Tls
from rocinante.server.api.grpc.server import GrpcServer
from rocinante.server.api.rest import RestServer
from tests.support.ca import Authority
from tests.support.local_node import LocalNode

Start = Callable[[LocalNode, int, Tls], GrpcServer | RestServer]


def grpc(node: LocalNode, port: int, tls: Tls) -> GrpcServer:
    server = GrpcServer(node, host="127.0.0.1", port=port, tls=tls)
    server.start()
    server.set_serving(True)
    return server


def rest(node: LocalNode, port: int, tls: Tls) -> RestServer:
    server = RestServer(node, host="127.0.0.1", port=port, threads=4, tls=tls)
    server.start()
    return server


@pytest.mark.parametrize("start", [grpc, rest])
def test_another_authority(start: Start, tmp_path: Path) -> None:
    old, new = Authority(tmp_path / "old"), Authority(tmp_path / "new", "new")
    believed = tmp_path / "believed.crt"
    shutil.copy(old.path, believed)
    with LocalNode() as node:
        server = start(node, 0, old.tls())
        at = f"127.0.0.1:{server.port}"
        made: Client | RestClient = (
            Client(at, cacert=believed, discover=False)
            if start is grpc
            else RestClient(f"https://{at}", cacert=believed, discover=False)
        )
        with made as client:
            client.kv.put("k", "1")
            server.stop(0.5)
            server = start(node, server.port, new.tls())
            with pytest.raises(Unavailable):
                client.kv.get("k", timeout_s=0.5)
            shutil.copy(new.path, believed)
            found = client.kv.get("k", timeout_s=20)
            assert found is not None
            assert found.value == b"1"
        server.stop(0.5)


def test_a_certificate_that_the_node_does_not_accept(tmp_path: Path) -> None:
    own, other = Authority(tmp_path / "own"), Authority(tmp_path / "other", "other").files()
    with LocalNode() as node:
        server = grpc(node, 0, own.tls())
        at = f"127.0.0.1:{server.port}"
        with (
            Client(at, cacert=own.path, cert=other.certificate, key=other.key, discover=False) as client,
            pytest.raises(Unavailable, match="check that the node accepts the client certificate"),
        ):
            client.kv.get("k", timeout_s=3)
        server.stop(0.5)


def test_an_agent_reads_the_files_again_when_it_is_told(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    authority = Authority(tmp_path)
    monkeypatch.setenv(AUTHORITY, str(authority.path))
    chosen = Settings(cluster="127.0.0.1:1")
    with Link(chosen, lambda client, _: client, "test", every_s=1, quiet=True) as link, link.open():
        signal.raise_signal(signal.SIGHUP)
        assert link.renewed() is None, "the files have not changed"
        os.utime(authority.path, (1, 1))
        signal.raise_signal(signal.SIGHUP)
        client = link.renewed()
        assert client is not None
        client.close()
        whole = authority.path.read_bytes()
        authority.path.write_bytes(whole[:-20])
        signal.raise_signal(signal.SIGHUP)
        assert link.renewed() is None, "the agent must keep its current client"
        assert "is truncated or corrupt" in capsys.readouterr().err.replace("\n", " ")
