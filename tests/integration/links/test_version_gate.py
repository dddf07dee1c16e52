"""Tests that a leader serves nothing while its cluster version is only replayed. Time is virtual."""

import pytest

from rocinante.errors import Unavailable
from rocinante.formats.datacenter_links import LinkState
from rocinante.server.node.consensus.cluster_version import ClusterVersionUpgrader
from rocinante.state.command import CommandKind
from tests.integration.links.simulated_sites import running_sites
from tests.sim.failover.plan import Disk


def test_leader_runs_no_request_link_or_task_before_it_has_raised_the_version(monkeypatch: pytest.MonkeyPatch) -> None:
    with running_sites() as fleet:
        site = fleet.sites[0]
        monkeypatch.setattr(ClusterVersionUpgrader, "maybe_upgrade", lambda *_: None)
        fleet.crash_site(site)
        fleet.restart_site(site, Disk.EMPTY)
        fleet.run(3)
        host = site._host
        node = host.node
        assert host.is_leader
        assert node.replica.proposer.pending_count == 1, "only the node's own session waits"
        assert [link.state for link in site.links()] == [LinkState.STARTING]

        def start_requests() -> list:
            return [node.propose(CommandKind.KV_TXN, b""), node.read(), node.read(linearizable=False)]

        expired = fleet.scheduler.call_on_host(host, start_requests)
        with pytest.raises(Unavailable, match="has applied cluster version 1"):
            fleet.scheduler.call_on_host(host, node.watch)
        fleet.run(node.request_timeout_s + 1)
        for request in expired:
            with pytest.raises(Unavailable, match="has applied cluster version 1"):
                request.result(0)

        waiting = fleet.scheduler.call_on_host(host, start_requests)
        monkeypatch.undo()
        fleet.run(0.5)
        assert [request.exception(0) for request in waiting] == [None] * 3
        fleet.run(10)
        assert [link.state for link in site.links()] == [LinkState.LIVE]
