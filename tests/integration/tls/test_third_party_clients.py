"""Tests that etcdctl and curl work over TLS with their standard options."""

import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from rocinante.server.api.grpc.server import GrpcServer
from rocinante.server.api.rest import RestServer
from tests.support.ca import CertificateAuthority
from tests.support.local_node import LocalNode
from tests.support.tools import requires

pytestmark = [pytest.mark.slow, requires("etcdctl", "curl")]


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> CertificateAuthority:
    return CertificateAuthority(tmp_path_factory.mktemp("tls"))


@pytest.fixture
def ports(authority: CertificateAuthority) -> Iterator[tuple[int, int]]:
    with LocalNode() as node:
        grpc = GrpcServer(node, host="127.0.0.1", port=0, tls=authority.tls())
        grpc.start()
        grpc.set_serving(True)
        rest = RestServer(node, host="127.0.0.1", port=0, threads=2, tls=authority.tls())
        rest.set_grpc_methods(grpc.local_client)
        rest.start()
        yield grpc.port, rest.port
        rest.stop()
        grpc.stop(0.5)


def run_command(*command: str | Path) -> subprocess.CompletedProcess[str]:
    environment = {**os.environ, "ETCDCTL_API": "3"}
    return subprocess.run(list(map(str, command)), capture_output=True, text=True, timeout=60, env=environment)


def test_etcdctl_and_curl_work_over_tls(ports: tuple[int, int], authority: CertificateAuthority) -> None:
    grpc_port, rest_port = ports
    client = authority.files("client", addresses=())
    assert client.certificate is not None
    assert client.key is not None
    etcdctl = ("etcdctl", f"--endpoints=https://127.0.0.1:{grpc_port}")
    cert_flags = (f"--cert={client.certificate}", f"--key={client.key}")
    assert run_command(*etcdctl, f"--cacert={authority.path}", "put", "k", "v").stdout == "OK\n"
    assert run_command(*etcdctl, f"--cacert={authority.path}", *cert_flags, "get", "k").stdout == "k\nv\n"
    assert run_command(*etcdctl, "--command-timeout=2s", "get", "k").returncode != 0, (
        "etcdctl must reject an unknown CA"
    )
    url = f"https://127.0.0.1:{rest_port}/v1/kv/k?raw"
    assert run_command("curl", "-s", "--noproxy", "*", "--cacert", authority.path, url).stdout == "v"
    assert run_command("curl", "-s", "--noproxy", "*", url).returncode == 60, (
        "curl exits with 60 for an untrusted certificate"
    )
