"""Tests clusters that use the grpcio transport, with and without TLS."""

import ssl
from pathlib import Path
from types import SimpleNamespace

import pytest

from rocinante.client import Client
from rocinante.config import load_config
from rocinante.errors import Unavailable
from rocinante.flows import FlowRecord
from rocinante.server.api.grpc import grpcio_transport
from tests.integration.node.helpers import FAST_TIMERS, configure_tls, run_cli
from tests.support.ca import CertificateAuthority
from tests.support.cluster import Cluster
from tests.support.ports import free_port

pytestmark = pytest.mark.slow

FLOW = "tcp 192.0.2.1:1 > 198.51.100.7:443"
GRPCIO = {"transport": "grpcio"}
WARNING = "every gRPC client needs a certificate"


def enable_tls(cluster: Cluster, authority: CertificateAuthority) -> None:
    for number, node in cluster.nodes.items():
        configure_tls(cluster, number, authority, plain=False)
        node.tls = ssl.create_default_context(cafile=authority.path)


@pytest.mark.parametrize("uses_tls", [False, True], ids=["plaintext", "tls"])
def test_grpcio_cluster_serves_calls_and_watches_across_a_failover(tmp_path: Path, uses_tls: bool) -> None:
    authority = CertificateAuthority(tmp_path)
    files = authority.files("balancer")
    options = {"cacert": files.authority, "cert": files.certificate, "key": files.key} if uses_tls else {}
    with Cluster(tmp_path, timers=FAST_TIMERS, grpc=GRPCIO) as cluster:
        if uses_tls:
            enable_tls(cluster, authority)
        cluster.start()
        cluster.wait_voting()
        with Client(cluster.endpoints(), timeout_s=30, **options) as client:
            keys, flows = client.kv.mirror(""), client.flows.mirror()
            client.kv.put("large", bytes(500_000))
            cluster.kill(cluster.wait_leader())
            keys.wait(client.kv.put("small", "v"))
            flows.wait(client.flows.put(FlowRecord(FLOW, backend="10.0.0.5:80")))
            assert [len(item.value) for item in keys] == [500_000, 1]
            assert flows.get(FLOW).backend == client.flows.get(FLOW).backend == "10.0.0.5:80"


def test_linked_grpcio_node_requires_certificates_of_its_ca(tmp_path: Path) -> None:
    authority = CertificateAuthority(tmp_path)
    (tmp_path / "other").mkdir()
    own, foreign = authority.files("balancer"), CertificateAuthority(tmp_path / "other", "other").files("balancer")
    remote = {"name": "dc2", "controllers": [{"address": "127.0.0.1", "port": free_port()}]}
    with Cluster(tmp_path, nodes=1, timers=FAST_TIMERS, grpc=GRPCIO, datacenters=[remote]) as cluster:
        enable_tls(cluster, authority)
        checked = run_cli("config", "check", str(cluster.nodes[1].config))
        assert (checked.returncode, WARNING in checked.stdout + checked.stderr) == (0, True)
        cluster.start()
        with Client(cluster.endpoints(), cacert=authority.path, cert=own.certificate, key=own.key) as client:
            client.kv.put("key", "v")
        read = run_cli("--config", str(cluster.nodes[1].config), "kv", "get", "--raw", "key")
        assert read.stdout.strip() == "v", read.stderr
        for options in ({}, {"cert": foreign.certificate, "key": foreign.key}):
            with (
                Client(cluster.endpoints(), cacert=authority.path, **options) as client,
                pytest.raises(Unavailable, match="client certificate"),
            ):
                client.cluster.status(cluster.endpoint(1))


def test_single_grpcio_node_serves_clients_without_certificates(tmp_path: Path) -> None:
    authority = CertificateAuthority(tmp_path)
    with Cluster(tmp_path, nodes=1, timers=FAST_TIMERS, grpc=GRPCIO) as cluster:
        enable_tls(cluster, authority)
        assert WARNING not in str(load_config(cluster.nodes[1].config)[1])
        cluster.start()
        with Client(cluster.endpoints(), cacert=authority.path) as client:
            client.kv.put("key", "v")
            assert client.kv.get("key").value == b"v"


def test_grpcio_gets_a_new_configuration_only_after_a_change(monkeypatch: pytest.MonkeyPatch) -> None:
    """grpcio can crash if it replaces the configuration during a burst of connections."""
    monkeypatch.setattr(grpcio_transport.grpc, "dynamic_ssl_server_credentials", lambda _, fetch, **__: fetch)
    tls = SimpleNamespace(parts=SimpleNamespace(key=b"key", certificate=b"first", authority=b"ca"))
    fetch = grpcio_transport._build_credentials(tls, requires_certificates=True)
    assert fetch() is None
    tls.parts = SimpleNamespace(key=b"key", certificate=b"second", authority=b"ca")
    assert [fetch() is None for _ in range(2)] == [False, True]
