"""Tests of flow affinity for load balancers in two linked datacenters."""

from pathlib import Path

import pytest

from rocinante.client import AffinityConflict
from tests.integration.client.affinity_helpers import A, B, C, make_flow, stored_backend
from tests.integration.client.servers import WAIT_TIMEOUT_S
from tests.integration.links.sites import linked_sites, wait_equal

pytestmark = pytest.mark.slow


def test_affinity_converges_across_datacenters(tmp_path: Path) -> None:
    conflicts: list[AffinityConflict] = []
    flows = [make_flow(number) for number in range(20)]
    with linked_sites(tmp_path) as sites:
        for name in sites:
            sites[name].wait_cluster_version(5)
        clients = [sites.clients(name) for name in sites]
        first, second = (
            client.flows.affinity(timeout_s=WAIT_TIMEOUT_S, on_conflict=conflicts.append) for client in clients
        )
        sites.partition("dc1", "dc2")
        for number, record in enumerate(flows):
            for affinity, backend in [(first, A), (second, B)][:: 1 if number % 2 else -1]:
                assert affinity.get_or_assign(record, choose=lambda backend=backend: backend) == backend
        sites.heal()
        wait_equal(lambda: len(conflicts), len(flows), "one conflict for each flow")
        winners = {conflict.flow: conflict.winner for conflict in conflicts}
        assert all({str(conflict.local), str(conflict.winner)} == {A, B} for conflict in conflicts)
        expected = [winners[record] for record in flows]
        for affinity, client in zip((first, second), clients, strict=True):
            assert [affinity.get(record) for record in flows] == expected
            assert [stored_backend(client, number) for number in range(len(flows))] == expected

        assert first.reassign(flows[0], failed=expected[0], choose=lambda: C) == C
        second.release(flows[1])
        for affinity in (first, second):
            wait_equal(
                lambda affinity=affinity: [affinity.get(record) for record in flows[:2]], [C, None], "both changes"
            )

        # A datacenter that restarts after an outage receives the flows that its load balancer assigned during the
        # outage.
        sites["dc1"].kill(1)
        with clients[0].flows.affinity(timeout_s=0.1) as outage_affinity:
            assert outage_affinity.get_or_assign(make_flow(99), choose=lambda: A) == A
            sites["dc1"].start()
            wait_equal(lambda: second.get(make_flow(99)), A, "the flow that was assigned during the outage")
        first.close()
        second.close()
