"""Tests the cluster time of a site that has lost its quorum, because it determines the deadlines of new flows."""

import pytest

from tests.integration.client.affinity_helpers import A
from tests.sim.affinity.fleet import Fleet
from tests.sim.affinity.situations import start
from tests.sim.failover.plan import Disk
from tests.sim.scheduler import Scheduler, activate_scheduler

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("outage_s", [20, 90])
def test_restarted_nodes_do_not_adopt_time_from_before_outage(outage_s: int) -> None:
    """The followers crash before they learn that a CLOCK command is committed, and learn it during the election."""
    scheduler = Scheduler(1)
    with activate_scheduler(scheduler), (fleet := Fleet(scheduler, 1, first_site_nodes=3)).running():
        (site,) = fleet.sites
        start(fleet).assign(0, A)
        fleet.run(3)
        previous_ms = site.replicated_time_ms
        scheduler.run_until(scheduler.now + 20, lambda: site.replicated_time_ms != previous_ms)
        assert site.replicated_time_ms != previous_ms
        fleet.crash_nodes(site, site.list_followers())
        fleet.run(outage_s)
        fleet.restart_site(site, Disk.UNCHANGED)
        for _ in range(5):
            assert site.list_cluster_times_ms() == pytest.approx([scheduler.wall_ms()] * 3, abs=1000)
            fleet.run(1)
