"""Tests a race that random scenarios rarely produce: a lookup at the moment at which the flow's record expires."""

import pytest

from tests.integration.client.affinity_helpers import A, B, C
from tests.sim.affinity.fleet import Fleet, client_flow
from tests.sim.scheduler import Scheduler, activate_scheduler

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("offset_s", [-0.05, 0.1, 0.2])
def test_lookup_at_expiry_keeps_flow_with_records_of_two_sites(offset_s: float) -> None:
    scheduler = Scheduler(1)
    with activate_scheduler(scheduler), (fleet := Fleet(scheduler, 2)).running():
        remote = fleet.add_balancer(0, ttl=600)
        mover, user = (fleet.add_balancer(1, ttl=8) for _ in range(2))
        assert all(balancer.start() for balancer in fleet.balancers)
        remote.assign(0, A)
        remote.stop()
        fleet.run(1)
        assert mover.reassign(0, A, B) == B
        record = fleet.sites[1].find_record(client_flow(0).key())
        assert record is not None
        scheduler.run_until(record.deadline_s + offset_s)
        backend = user.assign(0, C)
        fleet.run(3)
        assert remote.start()
        assert (remote.assign(0, A), user.assign(0, A)) == (backend, backend)
