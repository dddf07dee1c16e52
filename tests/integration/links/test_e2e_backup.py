"""Tests that a datacenter restored from an old backup recovers its newer flows from the other datacenters."""

from __future__ import annotations

from pathlib import Path

from rocinante.cli.main import run
from rocinante.client import Client
from tests.integration.links.traffic import APPLIED
from tests.support.datacenters import Datacenters, table_of
from tests.support.link_data import flow

FLOWS = 500


def counts(client: Client) -> dict[str, int]:
    """Returns the packet counters of dc1's flows. Deadlines are omitted, because recovery may extend them by the
    duration of the outage."""
    return {key: record.packets_original for key, record in table_of(client, "dc1").items()}


def test_a_datacenter_that_is_restored_has_its_newer_flows_again(tmp_path: Path) -> None:
    """The restored log is behind the link position of dc2, so dc2 restarts replication without losing any flow."""
    with Datacenters(tmp_path, nodes=1) as datacenters:
        datacenters.start()
        datacenters.wait_links()
        one, file = datacenters["dc1"], str(tmp_path / "backup.snap")
        home, there = datacenters.clients("dc1"), datacenters.clients("dc2")
        there.flows.put(flow(5000), until="applied:dc1")
        home.flows.put([flow(number) for number in range(FLOWS)], until=APPLIED)
        assert run(["snapshot", "save", file, "-c", one.endpoint(1)]) == 0
        home.flows.put([flow(number, 2) for number in range(100, 2 * FLOWS)], until=APPLIED)
        there.flows.put(flow(5001), until="applied:dc1")
        wanted = counts(home)
        one.kill(1)
        restore = ["snapshot", "restore", file, "--config", str(one.config), "--name", "node1", "--lineage", "second"]
        assert run([*restore, "--data-dir", str(one.nodes[1].data), "--force"]) == 0
        one.start(1)
        one.wait_until(lambda: counts(home) == wanted, "dc1 has recovered its flows")
        datacenters.wait_links()
        home.flows.put(flow(4000), until=APPLIED)
        home.flows.delete([flow(1).original])
        home.flows.put(flow(4001), until=APPLIED)
        one.wait_until(lambda: len(table_of(home, "dc2")) == 2, "dc1 has the flows of dc2")
        assert table_of(there, "dc1") == table_of(home, "dc1")
        assert len(table_of(there, "dc1")) == 2 * FLOWS + 1
