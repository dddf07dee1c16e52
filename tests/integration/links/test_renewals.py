"""Tests renewals and filtered deletions between two real datacenters, as clients and mirrors see them."""

from pathlib import Path

import pytest

from rocinante.flows import FlowRecord
from tests.integration.links.sites import TIMERS, make_tuples, wait_equal
from tests.support.datacenters import Datacenters

pytestmark = pytest.mark.slow


def test_isolated_site_extends_flows_but_undoes_no_decision(tmp_path: Path) -> None:
    tuples = make_tuples(range(4))
    kept, moved, released, drained = tuples
    with Datacenters(tmp_path, nodes=1, timers=TIMERS) as sites:
        sites.start()
        sites.wait_links()
        owner = sites.clients("dc1").flows
        isolated = sites.clients("dc2").flows
        records = [FlowRecord(flow, backend=f"10.0.0.1:{port}") for port, flow in enumerate(tuples, 1)]
        owner.put(records, ttl=300, until="applied:dc2")
        claimed_ms = owner.get(moved).record.deadline_ms
        with owner.mirror() as mirror:
            sites.partition("dc1", "dc2")
            owner.put(FlowRecord(moved, backend="10.0.0.2:9"), if_backend="10.0.0.1:2")
            owner.delete([released])
            owner.delete_where(backend=str(owner.get(drained).record.backend))
            isolated.renew(tuples, 900)
            renewed_ms = isolated.get(kept).record.deadline_ms
            assert renewed_ms > claimed_ms
            sites.heal()

            def read() -> list[object]:
                entries = [reader.get(flow) for reader in (owner, isolated, mirror) for flow in tuples]
                return [entry and (entry.record.backend.port, entry.record.deadline_ms) for entry in entries]

            wait_equal(read, [(1, renewed_ms), (9, claimed_ms), None, None] * 3, "the flows")
