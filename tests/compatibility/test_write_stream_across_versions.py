"""Tests that a running affinity falls back to unary calls with 0.6.0, and streams once its node is upgraded."""

from __future__ import annotations

from pathlib import Path

import pytest

from rocinante.client import Client, flow_write_stream
from tests.compatibility.released import extract_release
from tests.integration.client.affinity_helpers import claim_move_and_release, unary_writes
from tests.integration.node.helpers import FAST_TIMERS
from tests.support.cluster import Cluster
from tests.support.node_versions import HOLD_UPGRADES, select_version

pytestmark = pytest.mark.slow


def test_affinity_follows_held_upgrade_and_rollback(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(flow_write_stream, "CLIENT_PIPELINE_RETRY_S", 0.0)
    with (
        Cluster(tmp_path, nodes=1, timers=FAST_TIMERS) as cluster,
        Client(cluster.endpoints()) as client,
        client.flows.affinity(timeout_s=30) as affinity,
    ):
        for number, is_upgraded in enumerate((False, True, False)):
            if is_upgraded:
                cluster.nodes[1].environment = dict(HOLD_UPGRADES)
            else:
                select_version(cluster, 1, extract_release("0.6.0"))
            cluster.start()
            cluster.wait_cluster_version(6)
            with unary_writes() as unary:
                claim_move_and_release(client, affinity, number)
            assert set(unary) == (set() if is_upgraded else {"Update", "Delete"})
            assert (affinity.stats.fallbacks, cluster.status(1)["rules"]) == (0, 6)
            assert cluster.stop(1) == 0
