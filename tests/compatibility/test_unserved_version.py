"""Tests an upgrade of a cluster that 0.10.0 keeps at a cluster version that this release does not serve."""

from pathlib import Path

import pytest

from rocinante.state.cluster_versions import FIRST_CLUSTER_VERSION, OLDEST_SERVED_VERSION
from tests.compatibility.released import extract_release
from tests.integration.node.helpers import FAST_TIMERS, make_leader, send_rest
from tests.support.cluster import Cluster
from tests.support.node_versions import select_version

pytestmark = pytest.mark.slow


def test_follower_replicates_but_serves_only_after_it_has_raised_the_version(tmp_path: Path) -> None:
    """A leader of 0.10.0 stays at the first version while a member, here node5, has never connected."""
    with Cluster(tmp_path, nodes=5, timers=FAST_TIMERS) as cluster:
        for number in (1, 2, 3):
            select_version(cluster, number, extract_release("0.10.0"))
        cluster.start(1, 2, 3)
        leader = cluster.wait_leader()
        cluster.start(4)
        cluster.put(leader, "key", "value")
        cluster.wait_applied()
        refusal = send_rest(cluster, 4, "PUT", "/v1/kv/other", b"", timeout_ms=300)
        assert refusal.status == 503
        assert f"has applied cluster version {FIRST_CLUSTER_VERSION.number}" in refusal.error[1]

        make_leader(cluster, 4)
        assert cluster.get(4, "key") == "value"
        assert cluster.status(4)["rules"] >= OLDEST_SERVED_VERSION.number
        cluster.wait_equal_digests()
