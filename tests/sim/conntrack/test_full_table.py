"""Tests that a gateway reports a full conntrack table, and recovers when the limit is raised."""

from dataclasses import replace

import pytest

from rocinante.agents.conntrack import installer
from rocinante.agents.conntrack.roles import InstallMode

from .gateway import GatewayHost
from .gateway_pair import FAST_OPTIONS, get_metrics, start_gateway_pair
from .kernel.table import KernelSettings


def set_conntrack_max(host: GatewayHost, entries: int) -> None:
    host.netlink.kernel.settings = replace(host.settings, max=entries)


@pytest.mark.parametrize("install", InstallMode)
@pytest.mark.parametrize("batch_size", [2, 1_024])
def test_gateway_with_missing_flows_reports_not_ready(
    monkeypatch: pytest.MonkeyPatch, install: InstallMode, batch_size: int
) -> None:
    monkeypatch.setattr(installer, "INSTALL_BATCH_SIZE", batch_size)
    scheduler, injector, traffic = start_gateway_pair(KernelSettings(), replace(FAST_OPTIONS, install=install))
    first, second = injector.hosts
    set_conntrack_max(second, 4)
    scheduler.run_until(3.0)
    assert get_metrics(second).ready
    for _ in range(12):
        traffic.open_connection().closed_at = scheduler.now  # idle connections
    scheduler.run_until(6.0)
    assert "nf_conntrack_max" in get_metrics(second).why, "the standby must report the problem before a takeover"
    flows = get_metrics(first).flows
    assert flows > 8

    injector.move_addresses(second)
    scheduler.run_until(8.0)
    full = get_metrics(second)
    assert (full.active, full.ready, full.flows, full.missing) == (True, False, 4, flows - 4)
    assert f"so {flows - 4} flows from other gateways are not installed" in full.health().problem
    assert full.replicated, "keepalived must be free to move the address"
    assert full.coverage == pytest.approx(4 / flows, abs=0.001)
    assert "rocinante_conntrack_table_full 1.0\n" in full.format_prometheus()

    set_conntrack_max(second, 100)
    scheduler.run_until(19.0)
    recovered = get_metrics(second)
    assert (recovered.reported_health().ready, recovered.missing, recovered.coverage) == (True, 0, 1.0)


def test_gateway_with_full_conntrack_table_stays_ready_only_while_active() -> None:
    scheduler, injector, traffic = start_gateway_pair(KernelSettings())
    first, second = injector.hosts
    scheduler.run_until(3.0)
    for _ in range(6):
        traffic.open_connection().closed_at = scheduler.now
    scheduler.run_until(5.0)
    set_conntrack_max(first, len(first.netlink.kernel.entries))
    scheduler.run_until(7.0)
    assert get_metrics(first).health().ready
    assert not get_metrics(first).reported_health().ready
    injector.move_addresses(second)
    scheduler.run_until(9.0)
    assert not get_metrics(first).ready, "a gateway with a full table must not take the address back"
