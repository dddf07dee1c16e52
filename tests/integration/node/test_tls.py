"""Tests migrating a real cluster to TLS under writes, and the errors that clients get on a TLS mismatch."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import httpx
import pytest

from rocinante.client import Client
from rocinante.client.rest import RestClient
from rocinante.errors import RocinanteError, Unauthenticated, Unavailable
from rocinante.net.tls import client_context
from tests.integration.node.helpers import FAST, are_connected, reload
from tests.support.ca import Authority
from tests.support.cluster import Cluster


@contextmanager
def written(client: Client, name: str) -> Iterator[list[int]]:
    """Writes continuously in the background and asserts that every write succeeds. Yields the list of written
    numbers."""
    done: list[int] = []
    failed: list[RocinanteError] = []
    over = threading.Event()

    def write() -> None:
        while not over.is_set():
            try:
                client.kv.put(f"{name}/{len(done)}", str(len(done)))
            except RocinanteError as error:
                failed.append(error)
                return
            done.append(len(done))

    writer = threading.Thread(target=write)
    writer.start()
    try:
        yield done
    finally:
        over.set()
        writer.join()
    assert not failed, failed[0]
    assert client.kv.range(name, prefix=True, count_only=True).count == len(done)


def configure(cluster: Cluster, number: int, authority: Authority, *, plain: bool) -> None:
    """Writes a configuration file for one node, with its own certificate."""
    node = cluster.nodes[number]
    files = authority.files(node.name)
    tls = {"authority": str(files.authority), "certificate": str(files.certificate), "key": str(files.key)}
    cluster.options["tls"] = {**tls, "plain": plain}
    node.config = cluster.directory / f"{node.name}.yaml"
    cluster.write_config(node.config)


def test_a_cluster_changes_over_node_by_node_and_no_write_fails(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    context = client_context(authority.files("me", addresses=()))
    with Cluster(tmp_path / "cluster", nodes=3, timers=FAST) as cluster:
        cluster.start()
        cluster.wait_leader()
        endpoints = cluster.endpoints()
        with Client(endpoints) as plain, written(plain, "plain") as done:
            for number in cluster.nodes:
                configure(cluster, number, authority, plain=True)
                cluster.stop(number)
                cluster.start(number)
                cluster.wait_until(lambda: are_connected(cluster), "all peers are connected")
            assert done
        with Client(endpoints, cacert=authority.path) as client, written(client, "tls"):
            for number, node in cluster.nodes.items():
                configure(cluster, number, authority, plain=False)
                reload(cluster, number, "configuration reloaded: tls.plain")
                node.tls = context
                cluster.wait_until(lambda: are_connected(cluster), "all peers are connected")
            cluster.stop(1)
            cluster.start(1)
            cluster.wait_until(lambda: are_connected(cluster), "all peers are connected")
        check_both_ends(cluster, authority)


def check_both_ends(cluster: Cluster, authority: Authority) -> None:
    with Client(cluster.endpoints(), timeout_s=5) as plain, pytest.raises(Unauthenticated, match="speaks TLS"):
        plain.kv.get("plain/0")
    other = Authority(authority.directory / "other", "other")
    with (
        Client(cluster.endpoints(), cacert=other.path, timeout_s=3) as stranger,
        pytest.raises(Unavailable, match="certificate is not signed by the configured CA"),
    ):
        stranger.kv.get("plain/0")
    url = cluster.url(1).replace("http:", "https:")
    with RestClient(url, cacert=authority.path) as rest:
        found = rest.kv.get("plain/0")
    assert found is not None
    assert found.value == b"0"
    answer = httpx.get(f"{cluster.url(1)}/v1/status", trust_env=False)
    assert (answer.status_code, answer.json()["error"]["message"]) == (400, "this port speaks TLS: use https://")
