"""Tests that a write from an unmodified etcd client is reported as unknown and never applied twice while the followers
are paused."""

import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from rocinante.pb.etcd import rpc_pb2
from tests.support.cluster import Cluster
from tests.support.tools import requires

pytestmark = [pytest.mark.slow, requires("etcdctl")]

NODE_TIMEOUT_S = 3.0
PAUSE_S = 1.5 * NODE_TIMEOUT_S
"""How long the followers stay paused. If etcdctl retried the write, its second attempt would be pending when they
resume."""


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """Yields a cluster whose nodes time out requests after `NODE_TIMEOUT_S` instead of one minute."""
    (tmp_path / "sitecustomize.py").write_text(
        f"from rocinante import limits\nlimits.REQUEST_TIMEOUT_S_MAX = {NODE_TIMEOUT_S}\n"
    )
    with Cluster(tmp_path, environment={"PYTHONPATH": str(tmp_path)}) as started:
        started.start()
        yield started


def test_etcdctl_put_without_quorum_never_applies_twice(cluster: Cluster) -> None:
    leader = cluster.wait_leader()
    cluster.put(leader, "before", "x")
    followers = [number for number in cluster.nodes if number != leader]
    for number in followers:
        cluster.pause(number)
    command = ["etcdctl", f"--endpoints={cluster.endpoint(leader)}", "--command-timeout=60s", "put", "k", "x"]
    environment = {**os.environ, "ETCDCTL_API": "3"}
    with subprocess.Popen(command, stderr=subprocess.PIPE, stdout=subprocess.PIPE, env=environment) as etcdctl:
        try:
            etcdctl.wait(PAUSE_S)
        except subprocess.TimeoutExpired:
            pass
        finally:
            for number in followers:
                cluster.resume(number)
        _, error = etcdctl.communicate()
    cluster.wait_leader()
    cluster.put(leader, "after", "x", timeout_s=60)
    response = cluster.call(
        leader, "/etcdserverpb.KV/Range", rpc_pb2.RangeRequest(key=b"k"), rpc_pb2.RangeResponse, timeout_s=60
    )
    assert [kv.version for kv in response.kvs] in ([], [1])
    assert b'"attempt":1' not in error, "etcdctl should not have logged a retry"
