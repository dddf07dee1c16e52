"""Tests an affinity's write stream against real nodes."""

import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from rocinante.client import Client
from rocinante.errors import Unauthenticated
from rocinante.net.constants import KEEPALIVE_IDLE_S, KEEPALIVE_TIMEOUT_S
from rocinante.net.tls import create_client_context
from rocinante.net.tokens import bearer_header
from rocinante.state.cluster_versions import LATEST_CLUSTER_VERSION
from tests.integration.client.affinity_helpers import (
    A,
    B,
    claim_move_and_release,
    make_flow,
    stored_backend,
    unary_writes,
)
from tests.integration.client.servers import WAIT_TIMEOUT_S
from tests.integration.node.helpers import FAST_TIMERS
from tests.support.ca import CertificateAuthority
from tests.support.cluster import Cluster
from tests.support.policy_stores import NEW_TOKEN, OLD_TOKEN
from tests.support.polling import wait_until

pytestmark = pytest.mark.slow
TRANSPORTS = {"built-in": {}, "grpcio": {"grpc": {"transport": "grpcio"}}}


def start(cluster: Cluster) -> None:
    cluster.start()
    cluster.wait_cluster_version(LATEST_CLUSTER_VERSION.number)


@pytest.mark.parametrize("fault", [Cluster.kill, Cluster.pause, Cluster.stop])
def test_racing_balancers_agree_when_leader_fails(tmp_path: Path, fault) -> None:
    numbers = range(300)
    with Cluster(tmp_path, nodes=3, timers=FAST_TIMERS) as cluster, ThreadPoolExecutor(2) as pool:
        start(cluster)
        cluster.wait_voting()
        leader = cluster.wait_leader()

        def assign(choice: str) -> dict[int, str]:
            """Returns the backends that the cluster has confirmed."""
            confirmed = {}
            with (
                Client(cluster.endpoints()) as own,
                own.flows.affinity(timeout_s=WAIT_TIMEOUT_S, mirror=False) as affinity,
            ):
                for number in numbers:
                    if (number, choice) == (100, A):
                        fault(cluster, leader)
                    fallbacks = affinity.stats.fallbacks
                    backend = affinity.get_or_assign(make_flow(number), lambda: choice)
                    if affinity.stats.fallbacks == fallbacks:
                        confirmed[number] = str(backend)
                    else:  # the election took longer than a request may
                        wait_until(lambda: not (affinity.stats.pending or affinity._table.is_degraded))
            return confirmed

        results = list(pool.map(assign, (A, B)))
        with Client(cluster.endpoint(cluster.wait_leader(other_than=leader))) as client:
            stored = [str(entry.backend) for entry in client.flows.get(list(map(make_flow, numbers)))]
        for confirmed in results:
            assert len(confirmed) > 290
            assert confirmed == {number: stored[number] for number in confirmed}


@pytest.mark.parametrize("transport", TRANSPORTS)
def test_stream_uses_tls_and_follows_token_rotation(tmp_path: Path, transport: str) -> None:
    ca = CertificateAuthority(tmp_path)
    files, tokens = ca.files(), tmp_path / "tokens"
    tokens.touch(mode=0o600)
    tokens.write_text(f"{NEW_TOKEN}\n{OLD_TOKEN}\n")
    tls = {"authority": str(ca.path), "certificate": str(files.certificate), "key": str(files.key)}
    options = {"tls": tls, "auth": {"tokenFile": str(tokens)}, **TRANSPORTS[transport]}
    with Cluster(tmp_path / "cluster", nodes=1, timers=FAST_TIMERS, **options) as cluster:
        cluster.nodes[1].tls = create_client_context(files)
        cluster.nodes[1].headers = bearer_header(NEW_TOKEN)
        start(cluster)
        with (
            Client(cluster.endpoints(), cacert=ca.path, token=OLD_TOKEN) as old,
            Client(cluster.endpoints(), cacert=ca.path, token=NEW_TOKEN) as new,
        ):
            revoked, valid = old.flows.affinity(timeout_s=3), new.flows.affinity(timeout_s=WAIT_TIMEOUT_S)
            with unary_writes() as unary:
                claim_move_and_release(new, valid, 0)
                revoked.get_or_assign(make_flow(1), lambda: A)
                wait_until(lambda: stored_backend(new, 1) == A)
            assert not unary

            tokens.write_text(f"{NEW_TOKEN}\n")
            os.kill(cluster.pid(1), signal.SIGHUP)
            wait_until(lambda: "configuration reloaded" in cluster.nodes[1].log.read_text())
            assert revoked.get_or_assign(make_flow(2), lambda: A) == A
            wait_until(lambda: isinstance(revoked.problem, Unauthenticated))
            claim_move_and_release(new, valid, 3)
            assert stored_backend(new, 2) is None

            tokens.write_text(f"{NEW_TOKEN}\n{OLD_TOKEN}\n")
            os.kill(cluster.pid(1), signal.SIGHUP)
            wait_until(lambda: stored_backend(new, 2) == A)


def test_idle_stream_outlives_keepalive_timeout(tmp_path: Path) -> None:
    with Cluster(tmp_path, nodes=1, timers=FAST_TIMERS) as cluster:
        start(cluster)
        with Client(cluster.endpoints()) as client, client.flows.affinity(timeout_s=WAIT_TIMEOUT_S) as affinity:
            claim_move_and_release(client, affinity)
            (stream,) = client._connection.transport.pipelines.values()
            until_s = time.monotonic() + KEEPALIVE_IDLE_S + KEEPALIVE_TIMEOUT_S
            wait_until(lambda: stream._last_receive_s > until_s, "a late ping response", timeout_s=60)
            claim_move_and_release(client, affinity)
            assert not stream.is_closed
