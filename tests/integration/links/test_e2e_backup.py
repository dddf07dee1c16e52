"""Tests that a datacenter restored from an old backup recovers its newer flows from the other datacenters."""

from __future__ import annotations

from pathlib import Path

import pytest

from rocinante.cli.main import run
from rocinante.client import Client
from tests.integration.links.traffic import APPLIED_IN_DC2
from tests.support.datacenters import Datacenters, list_origin_flows
from tests.support.link_data import make_flow

pytestmark = pytest.mark.slow

FLOW_COUNT = 500


def packet_counters(client: Client) -> dict[str, int]:
    """Returns the packet counters of dc1's flows. Deadlines are omitted, because recovery may extend them by the
    duration of the outage."""
    return {key: record.packets_original for key, record in list_origin_flows(client, "dc1").items()}


def test_restored_datacenter_recovers_newer_flows(tmp_path: Path) -> None:
    """The restored log is behind the link position of dc2, so dc2 restarts replication without losing any flow."""
    with Datacenters(tmp_path, nodes=1) as datacenters:
        datacenters.start()
        datacenters.wait_links()
        dc1_cluster, backup_path = datacenters["dc1"], str(tmp_path / "backup.snap")
        dc1, dc2 = datacenters.clients("dc1"), datacenters.clients("dc2")
        dc2.flows.put(make_flow(5000), until="applied:dc1")
        dc1.flows.put([make_flow(number) for number in range(FLOW_COUNT)], until=APPLIED_IN_DC2)
        assert run(["snapshot", "save", backup_path, "-c", dc1_cluster.endpoint(1)]) == 0
        dc1.flows.put([make_flow(number, 2) for number in range(100, 2 * FLOW_COUNT)], until=APPLIED_IN_DC2)
        dc2.flows.put(make_flow(5001), until="applied:dc1")
        expected = packet_counters(dc1)
        dc1_cluster.kill(1)
        restore = [
            "snapshot",
            "restore",
            backup_path,
            "--config",
            str(dc1_cluster.config),
            "--name",
            "node1",
            "--lineage",
            "second",
        ]
        assert run([*restore, "--data-dir", str(dc1_cluster.nodes[1].data), "--force"]) == 0
        dc1_cluster.start(1)
        dc1_cluster.wait_until(lambda: packet_counters(dc1) == expected, "dc1 has recovered its flows")
        datacenters.wait_links()
        dc1.flows.put(make_flow(4000), until=APPLIED_IN_DC2)
        dc1.flows.delete([make_flow(1).original])
        dc1.flows.put(make_flow(4001), until=APPLIED_IN_DC2)
        dc1_cluster.wait_until(lambda: len(list_origin_flows(dc1, "dc2")) == 2, "dc1 has the flows of dc2")
        assert list_origin_flows(dc2, "dc1") == list_origin_flows(dc1, "dc1")
        assert len(list_origin_flows(dc2, "dc1")) == 2 * FLOW_COUNT + 1
