"""Tests that running clients reload their TLS files when they reconnect."""

import os
import shutil
import signal
from collections.abc import Callable
from pathlib import Path

import pytest

from rocinante.cli.agent.run import AgentRunner
from rocinante.cli.common import CliSettings
from rocinante.client import Client
from rocinante.client.rest import RestClient
from rocinante.errors import Unavailable
from rocinante.net.tls import CA_CERT_ENV_VAR
from rocinante.net.tls_manager import TlsManager
from rocinante.server.api.grpc.server import GrpcServer
from rocinante.server.api.rest import RestServer
from tests.support.ca import CertificateAuthority
from tests.support.local_node import LocalNode

pytestmark = pytest.mark.slow

StartServer = Callable[[LocalNode, int, TlsManager], GrpcServer | RestServer]


def start_grpc(node: LocalNode, port: int, tls: TlsManager) -> GrpcServer:
    server = GrpcServer(node, host="127.0.0.1", port=port, tls=tls)
    server.start()
    server.set_serving(True)
    return server


def start_rest(node: LocalNode, port: int, tls: TlsManager) -> RestServer:
    server = RestServer(node, host="127.0.0.1", port=port, threads=4, tls=tls)
    server.start()
    return server


@pytest.mark.parametrize("start", [start_grpc, start_rest])
def test_client_picks_up_replaced_ca(start: StartServer, tmp_path: Path) -> None:
    old, new = CertificateAuthority(tmp_path / "old"), CertificateAuthority(tmp_path / "new", "new")
    trusted_ca = tmp_path / "believed.crt"
    shutil.copy(old.path, trusted_ca)
    with LocalNode() as node:
        server = start(node, 0, old.tls())
        endpoint = f"127.0.0.1:{server.port}"
        new_client: Client | RestClient = (
            Client(endpoint, cacert=trusted_ca, discover=False)
            if start is start_grpc
            else RestClient(f"https://{endpoint}", cacert=trusted_ca, discover=False)
        )
        with new_client as client:
            client.kv.put("k", "1")
            server.stop(0.5)
            server = start(node, server.port, new.tls())
            with pytest.raises(Unavailable):
                client.kv.get("k", timeout_s=0.5)
            shutil.copy(new.path, trusted_ca)
            item = client.kv.get("k", timeout_s=20)
            assert item is not None
            assert item.value == b"1"
        server.stop(0.5)


def test_rejected_client_certificate_error_has_hint(tmp_path: Path) -> None:
    node_ca, other = CertificateAuthority(tmp_path / "own"), CertificateAuthority(tmp_path / "other", "other").files()
    with LocalNode() as node:
        server = start_grpc(node, 0, node_ca.tls())
        endpoint = f"127.0.0.1:{server.port}"
        with (
            Client(endpoint, cacert=node_ca.path, cert=other.certificate, key=other.key, discover=False) as client,
            pytest.raises(Unavailable, match="check that the node accepts the client certificate"),
        ):
            client.kv.get("k", timeout_s=3)
        server.stop(0.5)


def test_agent_reloads_tls_files_on_sighup(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    authority = CertificateAuthority(tmp_path)
    monkeypatch.setenv(CA_CERT_ENV_VAR, str(authority.path))
    settings = CliSettings(cluster="127.0.0.1:1")
    with (
        AgentRunner(settings, lambda client, _: client, "test", report_interval_s=1, quiet=True) as link,
        link.open_cluster_connection(),
    ):
        signal.raise_signal(signal.SIGHUP)
        assert link.reload_cluster() is None, "the files have not changed"
        os.utime(authority.path, (1, 1))
        signal.raise_signal(signal.SIGHUP)
        client = link.reload_cluster()
        assert client is not None
        client.close()
        pem = authority.path.read_bytes()
        authority.path.write_bytes(pem[:-20])
        signal.raise_signal(signal.SIGHUP)
        assert link.reload_cluster() is None, "the agent must keep its current client"
        assert "is truncated or corrupt" in capsys.readouterr().err.replace("\n", " ")
