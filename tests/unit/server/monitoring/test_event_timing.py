"""Tests that a restart or leader change records no false alert and does not reset the age of a real one."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from rocinante.formats.health import GROWN
from rocinante.server.interfaces import LinkState, LinkView
from rocinante.server.monitoring import bounds
from rocinante.server.monitoring.anomalies import Grown
from rocinante.server.monitoring.health_checks import link_concerns
from tests.support.local_node import LocalNode
from tests.unit.server.monitoring.fakes import HOUR_MS, NOW_MS, Host, peer


def test_grown_backend_keeps_its_age_across_leader_changes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    host = Host()
    with LocalNode() as node:
        status, monitor = replace(node.status(), uptime_ms=HOUR_MS), host.monitor(node, tmp_path)
        host.learn_time()
        monitor._changes.grown = (Grown("10.0.0.7:443", 10, 3_000),)
        for leader in (status.id, 2, status.id):
            monkeypatch.setattr(node, "status", lambda leader=leader: replace(status, leader=leader))
            monitor.look()
            host.passed_s += 120
        (concern,) = monitor.headline().concerns
        (incident,) = [each for each in monitor.incidents(0, 0) if each.kind == GROWN]
    assert concern.since_ms == NOW_MS
    assert (incident.from_ms, incident.to_ms, incident.times) == (pytest.approx(NOW_MS, abs=5), 0, 1)


def test_restarted_node_records_unheard_peer_only_after_grace_period(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    host, unheard = Host(), replace(peer(None, connected=False), heard_ms=-1)
    with LocalNode() as node:
        status, monitor = replace(node.status(), peers=(unheard,)), host.monitor(node, tmp_path)
        host.learn_time()
        for uptime_ms, is_recorded in ((bounds.STARTING_MS, False), (bounds.CONNECTING_MS, True)):
            monkeypatch.setattr(node, "status", lambda uptime_ms=uptime_ms: replace(status, uptime_ms=uptime_ms))
            monitor.look()
            assert "node2 is not responding" in monitor.headline().text
            assert any(event.kind == "member-silent" for event in monitor.events(0, 0)) is is_recorded


@pytest.mark.parametrize("out_state", [LinkState.DOWN, LinkState.SYNCING, LinkState.LIVE])
def test_advice_is_not_to_wait_while_link_is_down(out_state: LinkState) -> None:
    down, behind = link_concerns([LinkView("dc2", "dc2", LinkState.DOWN, out_state=out_state, out_lag_ms=40_000)], 0)
    assert (behind.kind, behind.advice) == ("link-out-behind", down.advice)
