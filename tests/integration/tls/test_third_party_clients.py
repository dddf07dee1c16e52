"""Tests that etcdctl and curl work over TLS with their standard options."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from rocinante.server.api.grpc.server import GrpcServer
from rocinante.server.api.rest import RestServer
from tests.support.ca import Authority
from tests.support.local_node import LocalNode
from tests.support.tools import requires

pytestmark = requires("etcdctl", "curl")


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("tls"))


@pytest.fixture
def ports(authority: Authority) -> Iterator[tuple[int, int]]:
    with LocalNode() as node:
        grpc = GrpcServer(node, host="127.0.0.1", port=0, tls=authority.tls())
        grpc.start()
        grpc.set_serving(True)
        rest = RestServer(node, host="127.0.0.1", port=0, threads=2, tls=authority.tls())
        rest.serve_methods(grpc.methods)
        rest.start()
        yield grpc.port, rest.port
        rest.stop()
        grpc.stop(0.5)


def ran(*command: str | Path) -> subprocess.CompletedProcess[str]:
    environment = {**os.environ, "ETCDCTL_API": "3"}
    return subprocess.run(list(map(str, command)), capture_output=True, text=True, timeout=60, env=environment)


def test_etcdctl_and_curl(ports: tuple[int, int], authority: Authority) -> None:
    grpc, rest = ports
    client = authority.files("client", addresses=())
    assert client.certificate is not None
    assert client.key is not None
    etcdctl = ("etcdctl", f"--endpoints=https://127.0.0.1:{grpc}")
    shown = (f"--cert={client.certificate}", f"--key={client.key}")
    assert ran(*etcdctl, f"--cacert={authority.path}", "put", "k", "v").stdout == "OK\n"
    assert ran(*etcdctl, f"--cacert={authority.path}", *shown, "get", "k").stdout == "k\nv\n"
    assert ran(*etcdctl, "--command-timeout=2s", "get", "k").returncode != 0, "etcdctl must reject an unknown CA"
    url = f"https://127.0.0.1:{rest}/v1/kv/k?raw"
    assert ran("curl", "-s", "--noproxy", "*", "--cacert", authority.path, url).stdout == "v"
    assert ran("curl", "-s", "--noproxy", "*", url).returncode == 60, "curl exits with 60 for an untrusted certificate"
