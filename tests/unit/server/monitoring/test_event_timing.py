"""Tests that a restart or leader change records no false alert and does not reset the age of a real one."""

from dataclasses import replace
from pathlib import Path

import pytest

from rocinante.formats.health import BACKEND_GROWN
from rocinante.server.interfaces import LinkState, LinkView
from rocinante.server.monitoring import constants
from rocinante.server.monitoring.anomalies import BackendSurge
from rocinante.server.monitoring.health_checks import check_datacenter_links
from tests.support.local_node import LocalNode
from tests.unit.server.monitoring.fakes import HOUR_MS, NOW_MS, FakeHost, make_peer


def test_backend_surge_alert_keeps_start_time_across_leader_changes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    host = FakeHost()
    with LocalNode() as node:
        status, monitor = replace(node.status(), uptime_ms=HOUR_MS), host.start_monitor(node, tmp_path)
        host.sync_cluster_time()
        monitor._anomalies.surges = (BackendSurge("10.0.0.7:443", 10, 3_000),)
        for leader in (status.id, 2, status.id):
            monkeypatch.setattr(node, "status", lambda leader=leader: replace(status, leader=leader))
            monitor.run_checks()
            host.elapsed_s += 120
        (alert,) = monitor.health_summary().concerns
        (incident,) = [entry for entry in monitor.incidents(0, 0) if entry.kind == BACKEND_GROWN]
    assert alert.since_ms == NOW_MS
    assert (incident.from_ms, incident.to_ms, incident.times) == (pytest.approx(NOW_MS, abs=5), 0, 1)


def test_never_connected_peer_is_logged_only_after_grace_period(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    host, unreached_peer = FakeHost(), replace(make_peer(None, connected=False), heard_ms=-1)
    with LocalNode() as node:
        status, monitor = replace(node.status(), peers=(unreached_peer,)), host.start_monitor(node, tmp_path)
        host.sync_cluster_time()
        for uptime_ms, is_recorded in ((constants.STARTUP_GRACE_MS, False), (constants.CONNECT_GRACE_MS, True)):
            monkeypatch.setattr(node, "status", lambda uptime_ms=uptime_ms: replace(status, uptime_ms=uptime_ms))
            monitor.run_checks()
            assert "node2 is not responding" in monitor.health_summary().text
            assert any(event.kind == "member-silent" for event in monitor.events(0, 0)) is is_recorded


@pytest.mark.parametrize("out_state", [LinkState.DOWN, LinkState.SYNCING, LinkState.LIVE])
def test_lag_alert_of_down_link_gives_same_advice_as_link_down_alert(out_state: LinkState) -> None:
    down, behind = check_datacenter_links(
        [LinkView("dc2", "dc2", LinkState.DOWN, out_state=out_state, out_lag_ms=40_000)], 0
    )
    assert (behind.kind, behind.advice) == ("link-out-behind", down.advice)
