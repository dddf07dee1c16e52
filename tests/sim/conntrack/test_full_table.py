"""Tests that a gateway reports a full conntrack table, and recovers when the limit is raised."""

from __future__ import annotations

from dataclasses import replace

import pytest

from rocinante.agents.conntrack import installer
from rocinante.agents.conntrack.metrics import ConntrackFigures
from rocinante.agents.conntrack.roles import Install

from .gateway import Box
from .gateway_pair import QUICK, two_gateways
from .kernel.table import Settings


def figures(box: Box) -> ConntrackFigures:
    assert box.agent.gateway is not None
    return box.agent.gateway.figures()


def set_max(box: Box, entries: int) -> None:
    box.netlink.kernel.settings = replace(box.settings, max=entries)


@pytest.mark.parametrize("install", Install)
@pytest.mark.parametrize("batch", [2, 1_024])
def test_gateway_with_missing_flows_is_not_ready(monkeypatch: pytest.MonkeyPatch, install: Install, batch: int) -> None:
    monkeypatch.setattr(installer, "INSTALL_BEFORE_EVENTS", batch)
    world, operators, traffic = two_gateways(Settings(), replace(QUICK, install=install))
    first, second = operators.boxes
    set_max(second, 4)
    world.run_until(3.0)
    assert figures(second).ready
    for _ in range(12):
        traffic.begin().over_at = world.now  # idle connections
    world.run_until(6.0)
    assert "nf_conntrack_max" in figures(second).why, "the standby must report the problem before a takeover"
    flows = figures(first).flows
    assert flows > 8

    operators.give(second)
    world.run_until(8.0)
    full = figures(second)
    assert (full.active, full.ready, full.flows, full.missing) == (True, False, 4, flows - 4)
    assert f"so {flows - 4} flows from other gateways are not installed" in full.health().problem
    assert full.coverage == pytest.approx(4 / flows, abs=0.001)
    assert "rocinante_conntrack_table_full 1.0\n" in full.metrics()

    set_max(second, 100)
    world.run_until(19.0)
    healed = figures(second)
    assert (healed.reported_health().ready, healed.missing, healed.coverage) == (True, 0, 1.0)


def test_gateway_filled_by_own_traffic_is_reported_but_keeps_the_address() -> None:
    world, operators, traffic = two_gateways(Settings())
    first, second = operators.boxes
    world.run_until(3.0)
    for _ in range(6):
        traffic.begin().over_at = world.now
    world.run_until(5.0)
    set_max(first, len(first.netlink.kernel.entries))
    world.run_until(7.0)
    assert figures(first).health().ready
    assert not figures(first).reported_health().ready
    operators.give(second)
    world.run_until(9.0)
    assert not figures(first).ready, "a gateway with a full table must not take the address back"
