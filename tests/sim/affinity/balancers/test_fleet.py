"""Runs each change of the fleet with each kind of balancer."""

import pytest

from tests.sim.affinity.balancers.cases import pair_with_kinds
from tests.sim.affinity.balancers.changes import CHANGES, Change
from tests.sim.affinity.balancers.hosts import SERVICES
from tests.sim.affinity.balancers.lab import Lab
from tests.sim.affinity.balancers.scenario import run

pytestmark = [pytest.mark.slow, pytest.mark.extended]


@pytest.mark.parametrize(("change", "kind"), pair_with_kinds(CHANGES))
def test_drain_survives_a_change(change, kind):
    async def script(lab):
        await lab.add_host("python")
        services = SERVICES if change == "drop_service" else ["web"]
        host = await lab.add_host(kind, services, **({"forgetAfter": "65s"} if change == "replace" else {}))
        await getattr(Change(lab, host, "web", lab.servers[0], crashes=change == "reboot"), change)()

    Lab(1, script).run()


def test_seed_is_reproducible():
    assert run(1).hash == run(1).hash
