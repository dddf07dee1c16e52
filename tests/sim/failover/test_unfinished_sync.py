"""Failover scenarios in which a site is lost during a full sync. Random scenarios rarely do that, because their syncs
are short."""

import asyncio
from unittest.mock import patch

import pytest

from rocinante.formats.datacenter_links import LinkAction
from rocinante.pb.v1 import link_pb2 as pb
from rocinante.server.api.grpc.link_source import LinkSource
from tests.sim.failover.plan import Disk
from tests.sim.failover.scenario import FailoverScenario

pytestmark = pytest.mark.slow

POLL_S = 0.1


class UnfinishedSyncScenario(FailoverScenario):
    """Starts a full sync from the site that will be lost, which keeps sending changes but never finishes."""

    def _lose_site(self) -> None:
        plan, finish_table_scan = self.plan, LinkSource._finish_table_scan

        async def stall(source: LinkSource, step: pb.LinkStep) -> int:
            while source._origin == plan.lost:
                await asyncio.sleep(POLL_S)
                await source._send_changes_up_to(step, source._state.position.index)
            return await finish_table_scan(source, step)

        connected = [name for name in plan.sites if name not in (plan.lost, *plan.cut_before_loss)]
        holder = self.sites[connected[0] if connected else plan.cut_before_loss[-1]]
        with patch.object(LinkSource, "_finish_table_scan", stall):
            holder.control_link(plan.lost, LinkAction.RESYNC)
            super()._lose_site()
        assert holder._host.node.state.describe_replica(plan.lost).sync_position is not None


@pytest.mark.parametrize(
    ("seed", "disk", "site_count"),
    [
        (600007, Disk.EMPTY, 3),
        (600009, Disk.BACKUP, 2),
        (600022, Disk.OLDER_COPY, 3),
        (600050, Disk.OLDER_COPY, 2),
    ],
)
def test_site_recovers_changes_of_unfinished_sync(seed: int, disk: Disk, site_count: int) -> None:
    scenario = UnfinishedSyncScenario(seed)
    assert scenario.plan.disk is disk
    assert len(scenario.plan.sites) == site_count
    assert not scenario.run().failures
