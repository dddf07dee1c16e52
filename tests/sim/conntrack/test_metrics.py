"""Tests of a gateway's counters."""

from rocinante.agents.conntrack.constants import SCAN_INTERVAL_S

from .gateway_pair import get_metrics, start_gateway_pair
from .kernel.table import KernelSettings


def test_table_scans_do_not_count_as_events() -> None:
    scheduler, injector, traffic = start_gateway_pair(KernelSettings())
    active, _ = injector.hosts
    scheduler.run_until(3.0)
    for _ in range(6):
        traffic.open_connection().closed_at = scheduler.now  # idle connections
    scheduler.run_until(6.0)
    before = get_metrics(active)
    assert before.events >= before.flows > 0
    scheduler.run_until(6.0 + SCAN_INTERVAL_S)
    after = get_metrics(active)
    assert after.flows > 0
    assert after.events - before.events == before.flows - after.flows, "only expiries have caused events"
