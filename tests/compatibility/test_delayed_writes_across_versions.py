"""Tests affinities and expiries when one of two linked datacenters has neither decisions nor expiry notes."""

from __future__ import annotations

from pathlib import Path

import pytest

from rocinante.flows import FlowRecord
from rocinante.state.cluster_versions import LATEST_CLUSTER_VERSION
from tests.compatibility.released import extract_release
from tests.integration.client.affinity_helpers import A, B, C, make_flow, stored_backend
from tests.integration.links.sites import TIMERS, wait_equal
from tests.support.datacenters import Datacenters
from tests.support.node_versions import select_version

pytestmark = pytest.mark.slow
OLD, NEW = "dc1", "dc2"


@pytest.mark.parametrize("is_held", [False, True], ids=["0.6.0", "held"])
def test_datacenter_at_cluster_version_6_accepts_delayed_writes_and_expiries(tmp_path: Path, is_held: bool) -> None:
    with Datacenters(tmp_path, nodes=1, timers=TIMERS) as sites:
        select_version(sites[OLD], 1, extract_release("0.6.0"))
        sites.start()
        sites[OLD].wait_cluster_version(6)
        sites[NEW].wait_cluster_version(LATEST_CLUSTER_VERSION.number)
        sites.wait_links()
        old, new = sites.clients(OLD), sites.clients(NEW)

        def wait_backends(*backends: str | None) -> None:
            expected = [list(backends)] * 2
            wait_equal(lambda: [[stored_backend(one, n) for n in range(4)] for one in (old, new)], expected, "backends")

        affinity = old.flows.affinity(timeout_s=0.1)
        for number in (0, 1):
            affinity.get_or_assign(make_flow(number), lambda: A)
        wait_backends(A, A, None, None)
        wait_equal(lambda: affinity.stats.pending, 0, "confirmed claims")
        sites[OLD].kill(1)
        affinity.reassign(make_flow(0), A, lambda: B)
        affinity.release(make_flow(1))
        for number in (2, 3):
            affinity.get_or_assign(make_flow(number), lambda: B)
        if is_held:  # only the gate protects this assignment, and 0.6.0 has none
            new.flows.put(FlowRecord(make_flow(3), backend=C))
            sites[OLD].nodes[1].environment = {"ROCINANTE_HOLD_UPGRADES": "yes"}
        sites[OLD].start(1)
        wait_equal(lambda: affinity.stats.pending, 0, "an empty queue")
        wait_backends(B, None, B, C if is_held else B)
        affinity.close()

        changes = []
        with new.flows.mirror(on_change=changes.append):
            new.flows.put(FlowRecord(make_flow(0), backend=C), ttl=0.5)
            wait_equal(lambda: [change.origin for change in changes if change.is_expired], [OLD], "the expiry")
        new.flows.put(FlowRecord(make_flow(3), backend=A), until=f"applied:{OLD}")
        wait_backends(None, None, B, A)
        assert (sites[OLD].status(1)["rules"], sites.links(OLD)[NEW]["refusedTotal"]) == (6, 0)
