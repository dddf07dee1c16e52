"""Tests migrating a real cluster to TLS under writes, and the errors that clients get on a TLS mismatch."""

from pathlib import Path

import httpx
import pytest

from rocinante.client import Client
from rocinante.client.rest import RestClient
from rocinante.errors import Unauthenticated, Unavailable
from rocinante.net.tls import create_client_context
from tests.integration.node.helpers import FAST_TIMERS, are_connected, background_writes, configure_tls, reload_config
from tests.support.ca import CertificateAuthority
from tests.support.cluster import Cluster

pytestmark = pytest.mark.slow


def test_rolling_tls_migration_fails_no_writes(tmp_path: Path) -> None:
    ca = CertificateAuthority(tmp_path)
    context = create_client_context(ca.files("me", addresses=()))
    with Cluster(tmp_path / "cluster", nodes=3, timers=FAST_TIMERS) as cluster:
        cluster.start()
        cluster.wait_leader()
        endpoints = cluster.endpoints()
        with Client(endpoints) as plain, background_writes(plain, "plain") as acknowledged:
            for number in cluster.nodes:
                configure_tls(cluster, number, ca, plain=True)
                cluster.stop(number)
                cluster.start(number)
                cluster.wait_until(lambda: are_connected(cluster), "all peers are connected")
            assert acknowledged
        with Client(endpoints, cacert=ca.path) as client, background_writes(client, "tls"):
            for number, node in cluster.nodes.items():
                configure_tls(cluster, number, ca, plain=False)
                reload_config(cluster, number, "configuration reloaded: tls.plain")
                node.tls = context
                cluster.wait_until(lambda: are_connected(cluster), "all peers are connected")
            cluster.stop(1)
            cluster.start(1)
            cluster.wait_until(lambda: are_connected(cluster), "all peers are connected")
        check_tls_mismatch_errors(cluster, ca)


def check_tls_mismatch_errors(cluster: Cluster, authority: CertificateAuthority) -> None:
    with (
        Client(cluster.endpoints(), timeout_s=5) as plain,
        pytest.raises(Unauthenticated, match="speaks TLS") as raised,
    ):
        plain.kv.get("plain/0")
    assert raised.value.reason == "TLS_REQUIRED"
    other_ca = CertificateAuthority(authority.directory / "other", "other")
    with (
        Client(cluster.endpoints(), cacert=other_ca.path, timeout_s=3) as untrusting_client,
        pytest.raises(Unavailable, match="certificate is not signed by the configured CA"),
    ):
        untrusting_client.kv.get("plain/0")
    url = cluster.url(1).replace("http:", "https:")
    with RestClient(url, cacert=authority.path) as rest:
        item = rest.kv.get("plain/0")
    assert item is not None
    assert item.value == b"0"
    response = httpx.get(f"{cluster.url(1)}/v1/status", trust_env=False)
    assert (response.status_code, response.json()["error"]["message"]) == (400, "this port speaks TLS: use https://")
