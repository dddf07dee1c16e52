"""Tests of `ClusterMonitor`, which tracks the state of links, agents and its own node across health checks."""

from dataclasses import replace
from pathlib import Path

import pytest

from rocinante.formats.events import ClusterEvent
from rocinante.formats.health import BACKEND_DOWN, HealthLevel
from rocinante.runtime_env import RuntimeEnv
from rocinante.server.interfaces import LinkState, LinkView
from rocinante.server.monitoring import ClusterMonitor, constants
from rocinante.server.monitoring.alert_catalog import create_alert
from rocinante.server.monitoring.balancers import BalancerRegistry
from rocinante.server.monitoring.event_log import EventBatch
from rocinante.server.monitoring.health_reports import HealthReport, decode_report
from tests.support.balancers import make_report
from tests.support.local_node import LocalNode
from tests.unit.server.monitoring.fakes import HOUR_MS, NOW_MS, FakeHost, make_peer


class FakeClock:
    now_s = 1_000.0

    def runtime_env(self) -> RuntimeEnv:
        return RuntimeEnv(lambda: self.now_s, lambda: int(self.now_s * 1000))


def skip_startup_grace(node: LocalNode) -> None:
    node._started_s -= constants.STARTUP_GRACE_MS


def test_link_downtime_survives_leader_change() -> None:
    with LocalNode() as node:
        skip_startup_grace(node)
        node.links.link_views = (LinkView("dc2", "dc2", LinkState.DOWN, since_ms=85_000),)
        node.monitor.run_checks()
        node.links.link_views = (LinkView("dc2", "dc2", LinkState.DOWN, since_ms=14),)
        node.monitor.run_checks()
        (link,) = node.monitor.links()
        assert link.since_ms >= 85_000
        node.links.link_views = (LinkView("dc2", "dc2", LinkState.LIVE, since_ms=14, out_state=LinkState.LIVE),)
        node.monitor.run_checks()
        assert node.monitor.links() == node.links.link_views


def test_silent_balancer_raises_no_alert_while_its_host_is_evacuated(monkeypatch: pytest.MonkeyPatch) -> None:
    with LocalNode() as node:
        skip_startup_grace(node)
        clock, monitor = FakeClock(), node.monitor
        node.balancers = BalancerRegistry(lambda: clock.now_s)
        for number in (1, 2):
            node.balancers.record_report(make_report(number))
        clock.now_s += 45
        monkeypatch.setattr(monitor.backends, "refresh", lambda: None)
        monitor.backends.evacuated_hosts = {("lb1", "dc1"), ("lb2", "dc2")}
        monitor.run_checks()
        concerns = monitor.health_summary().concerns
    assert [alert.text for alert in concerns] == ["balancer web on lb2 (pid 4002) stopped reporting"]


def test_start_event_reports_unclean_shutdown(tmp_path: Path) -> None:
    with LocalNode() as node:
        for is_clean_stop in (True, False, True):
            monitor = ClusterMonitor(node, node.member.id)
            monitor.attach_directory(tmp_path)
            monitor.record_start()
            monitor.run_checks()
            monitor.save(with_history=True)
            if is_clean_stop:
                monitor.record_stop()
        suffixes = [event.text.partition(") ")[2] for event in monitor.events(0, 0) if event.kind == "started"]
    assert suffixes == ["", "", "after an unclean shutdown"]


def test_health_check_error_is_logged_not_raised(caplog: pytest.LogCaptureFixture) -> None:
    with LocalNode() as node:
        node.links.link_statuses = None  # type: ignore[assignment, method-assign]
        node.monitor.run_checks()
    assert "health check failed with an unexpected error" in caplog.text


def test_cluster_version_upgrade_is_recorded(monkeypatch: pytest.MonkeyPatch) -> None:
    with LocalNode() as node:
        status, monitor = node.status(), ClusterMonitor(node, node.member.id, env=FakeClock().runtime_env())
        for version in (7, 8):
            monkeypatch.setattr(node, "status", lambda version=version: replace(status, rules=version))
            monitor.run_checks()
        (event,) = [event for event in monitor.events(0, 0) if event.kind == "rules"]
        assert event.text.startswith("cluster version upgraded to 8")


def test_new_cluster_is_not_reported_as_upgraded(monkeypatch: pytest.MonkeyPatch) -> None:
    with LocalNode() as node:
        status, monitor = node.status(), ClusterMonitor(node, node.member.id, env=FakeClock().runtime_env())
        for version in (1, 8):
            monkeypatch.setattr(node, "status", lambda version=version: replace(status, rules=version))
            monitor.run_checks()
        texts = [event.text for event in monitor.events(0, 0) if event.kind in ("bootstrap", "rules")]
    assert texts == ["the cluster started with version 8"]


@pytest.mark.parametrize(("last_index", "kinds"), [(1, ["started", "leader", "bootstrap"]), (50, ["started"])])
def test_only_new_cluster_reports_bootstrap_that_precedes_first_check(
    monkeypatch: pytest.MonkeyPatch, last_index: int, kinds: list[str]
) -> None:
    with LocalNode() as node:
        node.add_member(replace(node.member, id=2, name="node2", port=35002), voter=True)
        status, monitor = node.status(), ClusterMonitor(node, node.member.id, env=FakeClock().runtime_env())
        monkeypatch.setattr(node, "status", lambda: replace(status, leader=0, rules=1, last_index=last_index))
        monitor.record_start()
        monkeypatch.setattr(node, "status", lambda: replace(status, rules=8))
        for _ in range(2):
            monitor.run_checks()
        assert sorted(event.kind for event in monitor.events(0, 0)) == sorted(kinds)


def test_no_leader_reported_after_election_grace_period(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    with LocalNode() as node:
        host, status = FakeHost(), replace(node.status(), role="follower", leader=0, uptime_ms=0)
        monitor = host.start_monitor(node, tmp_path)
        monkeypatch.setattr(node, "status", lambda: replace(status, uptime_ms=int(1000 * host.elapsed_s)))

        def reported_alert_kinds() -> list[str]:
            monitor.run_checks()
            report = decode_report(monitor.report)
            assert report is not None
            return [alert.kind for alert in report.alerts]

        assert reported_alert_kinds() == []
        assert "there is no leader" in monitor.health_summary().text
        host.elapsed_s += constants.STARTUP_GRACE_MS / 1000
        assert reported_alert_kinds() == []
        host.elapsed_s += constants.ELECTION_GRACE_MS / 1000
        assert reported_alert_kinds() == ["no-leader"]


def test_restarted_node_without_leader_is_not_healthy_for_its_peers(monkeypatch: pytest.MonkeyPatch) -> None:
    with LocalNode() as node:
        status = node.status()
        restarted = replace(status, name="node2", role="follower", leader=0, uptime_ms=0, awaits_first_read=True)
        monkeypatch.setattr(node, "status", lambda: restarted)
        monitor = ClusterMonitor(node, 2)
        monitor.run_checks()
        peer = make_peer(decode_report(monitor.report))
        monkeypatch.setattr(node, "status", lambda: replace(status, peers=(peer,)))
        summary = ClusterMonitor(node, node.member.id).health_summary()
    assert [(alert.kind, alert.subject) for alert in summary.concerns] == [("starting", "node2")]


def test_overdue_peer_report_makes_health_unknown(monkeypatch: pytest.MonkeyPatch) -> None:
    """With packet loss, a peer reconnects occasionally, but its reports do not arrive."""
    with LocalNode() as node:
        status, monitor = node.status(), ClusterMonitor(node, node.member.id)
        for is_overdue, level in ((False, HealthLevel.GOOD), (True, HealthLevel.UNKNOWN), (False, HealthLevel.GOOD)):
            peers = (replace(make_peer(HealthReport(metrics=(1,))), is_report_overdue=is_overdue),)
            monkeypatch.setattr(node, "status", lambda peers=peers: replace(status, peers=peers))
            assert monitor.health_summary().level is level


def test_stale_peer_report_makes_health_unknown(monkeypatch: pytest.MonkeyPatch) -> None:
    """Reports contain the uptime, so they always change unless the thread that builds them hangs while the node still
    responds."""
    time = FakeClock()
    with LocalNode() as node:
        status, monitor = node.status(), ClusterMonitor(node, node.member.id, env=time.runtime_env())

        def receive_report(uptime_ms: float) -> HealthLevel:
            peer_view = make_peer(HealthReport(metrics=(uptime_ms,)))
            monkeypatch.setattr(node, "status", lambda: replace(status, peers=(peer_view,)))
            return monitor.health_summary().level

        assert receive_report(1) is HealthLevel.GOOD
        time.now_s += constants.REPORT_STALE_S + 1
        assert receive_report(1) is HealthLevel.UNKNOWN
        assert "node2" in monitor.health_summary().text
        assert receive_report(2) is HealthLevel.GOOD


@pytest.mark.parametrize(
    ("ahead_ms", "replicated_ms"),
    [(24 * HOUR_MS, 0), (-24 * HOUR_MS, 0), (0, NOW_MS - HOUR_MS)],
    ids=["clock ahead", "clock behind", "node down for an hour"],
)
def test_start_event_is_stamped_with_cluster_time(tmp_path: Path, ahead_ms: int, replicated_ms: int) -> None:
    host = FakeHost(ahead_ms=ahead_ms, replicated_ms=replicated_ms)
    with LocalNode() as node:
        monitor = host.start_monitor(node, tmp_path)
        host.elapsed_s = 3
        monitor.run_checks()
        assert [event.kind for event in monitor.events(0, 0)] == ["started"], "the event must be visible immediately"
        assert decode_report(monitor.report).latest_event_ms == {}, "the event must not be sent to peers yet"  # type: ignore[union-attr]
        host.sync_cluster_time()
        monitor.run_checks()
        (event,) = monitor.events(0, 0)
    assert event.at_ms == NOW_MS
    assert decode_report(monitor.report).latest_event_ms == {node.member.id: NOW_MS}  # type: ignore[union-attr]


def test_peer_report_supplies_cluster_time_before_leader(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    host = FakeHost(ahead_ms=HOUR_MS)
    with LocalNode() as node:
        status, monitor = node.status(), host.start_monitor(node, tmp_path)
        peer_view = make_peer(HealthReport(now_ms=NOW_MS))
        monkeypatch.setattr(node, "status", lambda: replace(status, peers=(peer_view,)))
        monitor.run_checks()
        (event,) = monitor.events(0, 0)
    assert event.at_ms == NOW_MS


def test_events_recorded_before_clock_sync_survive_crashes(tmp_path: Path) -> None:
    """A node that crashes while applying its log never learns the cluster time from a leader."""
    with LocalNode() as node:
        for _ in range(3):
            host = FakeHost(ahead_ms=HOUR_MS)
            monitor = host.start_monitor(node, tmp_path)
            monitor.save()
        host.sync_cluster_time()
        monitor.run_checks()
        events = monitor.events(0, 0)
        assert [event.text.partition(") ")[2] for event in events] == [
            "",
            "after an unclean shutdown",
            "after an unclean shutdown",
        ]
        assert all(event.at_ms <= NOW_MS + len(events) for event in events)
        monitor.save()
        restarted = FakeHost().start_monitor(node, tmp_path)
        assert len(restarted.events(0, 0)) == 4


def test_clock_step_does_not_change_alert_duration(tmp_path: Path) -> None:
    host = FakeHost(replicated_ms=NOW_MS - HOUR_MS)
    with LocalNode() as node:
        skip_startup_grace(node)
        monitor = host.start_monitor(node, tmp_path)
        node.links.link_views = (LinkView("dc2", "dc2", LinkState.REFUSED, "another name"),)
        monitor.run_checks()
        host.elapsed_s = 20
        host.sync_cluster_time()
        monitor.run_checks()
        (alert,) = monitor.health_summary().concerns
    assert node.now_ms() - alert.since_ms == 20_000


def test_node_recovers_own_events_from_peers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The events were lost because the disk was replaced or a power failure truncated the file."""
    host = FakeHost()
    with LocalNode() as node:
        own_id, status = node.member.id, node.status()
        lost = ClusterEvent(
            own_id, NOW_MS - HOUR_MS, "node1", "disk-failed", HealthLevel.BAD, "node1", "node1 has ended"
        )
        monitor = host.start_monitor(node, tmp_path)
        host.sync_cluster_time()
        # The peer sends the event once it learns that this node lacks it.
        for batch in (EventBatch(), EventBatch((lost,))):
            peer_view = make_peer(HealthReport(latest_event_ms={own_id: lost.at_ms}, event_batch=batch, now_ms=NOW_MS))
            monkeypatch.setattr(node, "status", lambda peer_view=peer_view: replace(status, peers=(peer_view,)))
            monitor.run_checks()
        assert [event.kind for event in monitor.events(0, 0)] == ["disk-failed", "started"]


@pytest.mark.parametrize(
    "earlier_report", [HealthReport(now_ms=1), None], ids=["peers have reported", "soon after a start"]
)
def test_peers_report_disk_failure_of_exited_node(
    earlier_report: HealthReport | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The node's last report arrives just before its connection breaks."""
    with LocalNode() as failing:
        failing_status = replace(failing.status(), peers=(make_peer(earlier_report),))
        monkeypatch.setattr(failing, "status", lambda: failing_status)
        monitor = ClusterMonitor(failing, 2)
        monitor.record_disk_failure("write: Input/output error")
        last_report = decode_report(monitor.report)
    with LocalNode() as node:
        status, monitor = replace(node.status(), uptime_ms=HOUR_MS), ClusterMonitor(node, node.member.id)
        disconnected_peer = make_peer(last_report, connected=False)
        monkeypatch.setattr(node, "status", lambda: replace(status, peers=(disconnected_peer,)))
        monitor.run_checks()
        summary = monitor.health_summary()
    assert "has exited because its disk failed (write: Input/output error)" in summary.text
    assert summary.concerns[0].runbook == "a-lost-node"
    assert "disk-failed" in {event.kind for event in monitor.events(0, 0)}


def track_checks(monitor: ClusterMonitor) -> list[None]:
    """Instruments `monitor` and returns a list that grows by one item for each health check."""
    checks: list[None] = []
    run_checks = monitor.run_checks

    def counting_run_checks() -> None:
        checks.append(None)
        run_checks()

    monitor.run_checks = counting_run_checks  # type: ignore[method-assign]
    return checks


def test_health_checks_are_throttled_unless_state_changes_or_is_queried() -> None:
    time = FakeClock()
    with LocalNode() as node:
        monitor = ClusterMonitor(node, node.member.id, env=time.runtime_env())
        checks = track_checks(monitor)

        def count_checks(seconds: int, fingerprint: object) -> int:
            checks.clear()
            for _ in range(seconds):
                time.now_s += 1
                monitor.run_checks_if_due(fingerprint)
            return len(checks)

        count_checks(1, "one leads")
        assert count_checks(20, "one leads") == 4
        assert count_checks(1, "another leads") == 1
        monitor.queue_event("reload", "the configuration was reloaded")
        assert count_checks(1, "another leads") == 1
        monitor.submit = lambda _refresh: None
        monitor.backends.alerts = [create_alert(BACKEND_DOWN, "10.0.0.1:80 of web", "it is down")]
        assert count_checks(3, "another leads") == 1, "an alert that arrives between two checks must not wait"
        monitor.health_summary()
        assert count_checks(5, "another leads") == 5, "a health query must raise the check rate"


def test_viewing_web_ui_raises_peer_check_rate(monkeypatch: pytest.MonkeyPatch) -> None:
    time = FakeClock()
    with LocalNode() as node:
        status, monitor = node.status(), ClusterMonitor(node, node.member.id, env=time.runtime_env())
        monitor.health_summary()
        monitor.run_checks()
        watched_report = decode_report(monitor.report)
        assert watched_report is not None
        assert watched_report.watched
        peer_monitor = ClusterMonitor(node, 2, env=time.runtime_env())
        checks = track_checks(peer_monitor)
        for report, expected_checks in ((watched_report, 4), (replace(watched_report, watched=False), 0)):
            peer_view = make_peer(report)
            monkeypatch.setattr(node, "status", lambda peer_view=peer_view: replace(status, peers=(peer_view,)))
            peer_monitor.run_checks()
            checks.clear()
            for _ in range(4):
                time.now_s += 1
                peer_monitor.run_checks_if_due(None)
            assert len(checks) == expected_checks


@pytest.mark.parametrize("is_queried_first", [False, True])
def test_paused_node_waits_for_the_peers_that_were_connected(monkeypatch, is_queried_first: bool) -> None:
    with LocalNode() as node:
        clock, status = FakeClock(), replace(node.status(), uptime_ms=HOUR_MS)
        monitor = ClusterMonitor(node, node.member.id, env=clock.runtime_env())
        monitor.run_checks_if_due(0)
        peer = replace(make_peer(None, connected=False), heard_ms=25_500)
        dead = replace(peer, member=replace(peer.member, id=3, name="node3"), heard_ms=60_000)
        monkeypatch.setattr(node, "status", lambda: replace(status, peers=(peer, dead)))
        clock.now_s += 25

        def list_alerts() -> set[tuple[str, str]]:
            return {(alert.kind, alert.subject) for alert in monitor.health_summary().concerns}

        if not is_queried_first:
            monitor.run_checks_if_due(1)
        assert list_alerts() == {("untold", "node2"), ("member-silent", "node3")}
        monitor.run_checks_if_due(2)
        assert [event.subject for event in monitor.events(0, 0) if event.kind == "member-silent"] == ["node3"]
        for _ in range(constants.STARTUP_GRACE_MS // 1000):
            clock.now_s += 1
            monitor.run_checks_if_due(2)
        assert list_alerts() == {("member-silent", "node2"), ("member-silent", "node3")}
