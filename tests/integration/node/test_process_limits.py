"""Tests a node under low limits on open files and threads."""

import os
import subprocess
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

import pytest

from rocinante.client import Client
from rocinante.errors import EXIT_TEMPORARY
from rocinante.net.constants import DESCRIPTORS_MIN
from tests.integration.node.helpers import FAST_TIMERS, send_rest
from tests.support.cluster import ADDRESS, Cluster

pytestmark = pytest.mark.slow

UNPRIVILEGED = ["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups"]
UNPRIVILEGED += ["--inh-caps=+dac_override", "--ambient-caps=+dac_override", "--securebits=+no_setuid_fixup"]
"""Command prefix that drops root privileges, because root is exempt from RLIMIT_NPROC. The capability preserves access
to root's files."""


def get_event_stream_status(cluster: Cluster) -> int:
    with closing(HTTPConnection(ADDRESS, cluster.nodes[1].rest, timeout=30)) as connection:
        connection.request("GET", "/v1/events")
        with connection.getresponse() as response:
            return response.status


def test_node_starts_only_with_enough_descriptors(tmp_path: Path) -> None:
    with Cluster(tmp_path, nodes=1, timers=FAST_TIMERS) as cluster:
        node = cluster.nodes[1]
        node.wrapper = ["prlimit", f"--nofile={DESCRIPTORS_MIN - 1}"]
        cluster.start(wait=False)
        assert cluster.wait_exit(1) == EXIT_TEMPORARY
        assert f"needs at least {DESCRIPTORS_MIN} file descriptors" in node.tail()
        node.wrapper = ["prlimit", f"--nofile={DESCRIPTORS_MIN}"]
        cluster.start()
        cluster.wait_leader()
        assert send_rest(cluster, 1, "PUT", "/v1/kv/k", {}).status == 200
        assert get_event_stream_status(cluster) == 200
        assert send_rest(cluster, 1, "POST", "/v1/admin/snapshot", {}).status == 200
        assert not cluster.status(1)["alarms"]


def test_node_serves_and_snapshots_at_thread_limit(tmp_path: Path) -> None:
    with Cluster(tmp_path, nodes=1, timers=FAST_TIMERS, storage={"compactEntries": 100, "keepEntries": 10}) as cluster:
        node = cluster.nodes[1]
        node.wrapper = UNPRIVILEGED if os.geteuid() == 0 else []
        cluster.start()
        cluster.wait_leader()
        subprocess.run([*node.wrapper, "prlimit", f"--pid={cluster.pid(1)}", "--nproc=1"], check=True)
        assert get_event_stream_status(cluster) == 429
        initial = set(node.data.rglob("*.snap"))
        with Client(node.endpoint, timeout_s=60) as client:
            for number in range(120):
                client.kv.put(f"k{number}", bytes(10_000))
            assert len(list(client.kv.prefix("k"))) == 120
        cluster.wait_until(lambda: bool(set(node.data.rglob("*.snap")) - initial), "a snapshot is written")
        assert send_rest(cluster, 1, "POST", "/v1/admin/snapshot", {}).status == 503, (
            "computing the digest requires a thread"
        )
        assert send_rest(cluster, 1, "PUT", "/v1/kv/k", {}).status == 200
        assert "Traceback" not in node.log.read_text()
