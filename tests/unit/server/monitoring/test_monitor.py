"""Tests of `ClusterMonitor`, which tracks the state of links, agents and its own node across health checks."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from rocinante.formats.health import Event, Level
from rocinante.runtime_env import Surroundings
from rocinante.server.interfaces import LinkState, LinkView
from rocinante.server.monitoring import Monitor, bounds
from rocinante.server.monitoring.event_log import Told
from rocinante.server.monitoring.reports import Report, decode_report
from tests.support.local_node import LocalNode
from tests.unit.server.monitoring.fakes import HOUR_MS, NOW_MS, Host, peer


class Time:
    now_s = 1_000.0

    def surroundings(self) -> Surroundings:
        return Surroundings(lambda: self.now_s, lambda: int(self.now_s * 1000))


def started_long_ago(node: LocalNode) -> None:
    node._started_s -= bounds.STARTING_MS


def test_a_link_is_down_for_as_long_as_the_nodes_see_it_so_whoever_leads() -> None:
    with LocalNode() as node:
        started_long_ago(node)
        node.links.shown = (LinkView("dc2", "dc2", LinkState.DOWN, since_ms=85_000),)
        node.monitor.look()
        node.links.shown = (LinkView("dc2", "dc2", LinkState.DOWN, since_ms=14),)
        node.monitor.look()
        (link,) = node.monitor.links()
        assert link.since_ms >= 85_000
        node.links.shown = (LinkView("dc2", "dc2", LinkState.LIVE, since_ms=14, out_state=LinkState.LIVE),)
        node.monitor.look()
        assert node.monitor.links() == node.links.shown


def test_a_restart_that_nobody_asked_for_is_told_from_a_stop(tmp_path: Path) -> None:
    with LocalNode() as node:
        for ends_well in (True, False, True):
            monitor = Monitor(node, node.member.id)
            monitor.keep_in(tmp_path)
            monitor.begin()
            monitor.look()
            monitor.save(with_history=True)
            if ends_well:
                monitor.end()
        told = [event.text.partition(") ")[2] for event in monitor.events(0, 0) if event.kind == "started"]
    assert told == ["", "", "after an unclean shutdown"]


def test_a_fault_in_a_look_is_logged_and_stops_nothing_else(caplog: pytest.LogCaptureFixture) -> None:
    with LocalNode() as node:
        node.links.views = None  # type: ignore[assignment, method-assign]
        node.monitor.look()
    assert "health check failed with an unexpected error" in caplog.text


def test_new_rules_are_told_also_where_no_version_is_newer(monkeypatch: pytest.MonkeyPatch) -> None:
    """The first leader of a new cluster also raises the cluster version, although no node was upgraded."""
    with LocalNode() as node:
        status, monitor = node.status(), Monitor(node, node.member.id, around=Time().surroundings())
        monitor.look()
        monkeypatch.setattr(node, "status", lambda: replace(status, rules=status.rules + 1))
        monitor.look()
        (event,) = [event for event in monitor.events(0, 0) if event.kind == "rules"]
        assert event.text.startswith(f"cluster version upgraded to {status.rules + 1}")


def test_peers_hear_that_a_node_knows_no_leader_once_an_election_takes_too_long(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    with LocalNode() as node:
        host, status = Host(), replace(node.status(), role="follower", leader=0, uptime_ms=0)
        monitor = host.monitor(node, tmp_path)
        monkeypatch.setattr(node, "status", lambda: replace(status, uptime_ms=int(1000 * host.passed_s)))

        def told() -> list[str]:
            monitor.look()
            report = decode_report(monitor.report)
            assert report is not None
            return [each.kind for each in report.concerns]

        assert told() == []
        assert "there is no leader" in monitor.headline().text
        host.passed_s += bounds.STARTING_MS / 1000
        assert told() == []
        host.passed_s += bounds.ELECTING_MS / 1000
        assert told() == ["no-leader"]


def test_connected_peer_with_an_overdue_report_is_not_healthy(monkeypatch: pytest.MonkeyPatch) -> None:
    """With packet loss, a peer reconnects occasionally, but its reports do not arrive."""
    with LocalNode() as node:
        status, monitor = node.status(), Monitor(node, node.member.id)
        for is_overdue, level in ((False, Level.GOOD), (True, Level.UNKNOWN), (False, Level.GOOD)):
            peers = (replace(peer(Report(figures=(1,))), is_report_overdue=is_overdue),)
            monkeypatch.setattr(node, "status", lambda peers=peers: replace(status, peers=peers))
            assert monitor.headline().level is level


def test_a_peer_whose_report_does_not_change_any_more_is_not_taken_for_healthy(monkeypatch: pytest.MonkeyPatch) -> None:
    """Reports contain the uptime, so they always change unless the thread that builds them hangs while the node still
    responds."""
    time = Time()
    with LocalNode() as node:
        status, monitor = node.status(), Monitor(node, node.member.id, around=time.surroundings())

        def hear(uptime_ms: float) -> Level:
            heard = peer(Report(figures=(uptime_ms,)))
            monkeypatch.setattr(node, "status", lambda: replace(status, peers=(heard,)))
            return monitor.headline().level

        assert hear(1) is Level.GOOD
        time.now_s += bounds.REPORT_OLD_S + 1
        assert hear(1) is Level.UNKNOWN
        assert "node2" in monitor.headline().text
        assert hear(2) is Level.GOOD


@pytest.mark.parametrize(
    ("ahead_ms", "replicated_ms"),
    [(24 * HOUR_MS, 0), (-24 * HOUR_MS, 0), (0, NOW_MS - HOUR_MS)],
    ids=["clock ahead", "clock behind", "node down for an hour"],
)
def test_an_event_of_the_start_gets_the_clusters_time(tmp_path: Path, ahead_ms: int, replicated_ms: int) -> None:
    host = Host(ahead_ms=ahead_ms, replicated_ms=replicated_ms)
    with LocalNode() as node:
        monitor = host.monitor(node, tmp_path)
        host.passed_s = 3
        monitor.look()
        assert [event.kind for event in monitor.events(0, 0)] == ["started"], "the event must be visible immediately"
        assert decode_report(monitor.report).known == {}, "the event must not be sent to peers yet"  # type: ignore[union-attr]
        host.learn_time()
        monitor.look()
        (event,) = monitor.events(0, 0)
    assert event.at_ms == NOW_MS
    assert decode_report(monitor.report).known == {node.member.id: NOW_MS}  # type: ignore[union-attr]


def test_a_peer_tells_the_time_before_the_leader_does(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    host = Host(ahead_ms=HOUR_MS)
    with LocalNode() as node:
        status, monitor = node.status(), host.monitor(node, tmp_path)
        heard = peer(Report(now_ms=NOW_MS))
        monkeypatch.setattr(node, "status", lambda: replace(status, peers=(heard,)))
        monitor.look()
        (event,) = monitor.events(0, 0)
    assert event.at_ms == NOW_MS


def test_runs_that_ended_before_they_knew_the_time_are_told_later(tmp_path: Path) -> None:
    """A node that crashes while applying its log never learns the cluster time from a leader."""
    with LocalNode() as node:
        for _ in range(3):
            host = Host(ahead_ms=HOUR_MS)
            monitor = host.monitor(node, tmp_path)
            monitor.save()
        host.learn_time()
        monitor.look()
        events = monitor.events(0, 0)
        assert [event.text.partition(") ")[2] for event in events] == [
            "",
            "after an unclean shutdown",
            "after an unclean shutdown",
        ]
        assert all(event.at_ms <= NOW_MS + len(events) for event in events)
        monitor.save()
        again = Host().monitor(node, tmp_path)
        assert len(again.events(0, 0)) == 4


def test_a_concern_lasts_no_longer_because_the_clock_was_set(tmp_path: Path) -> None:
    host = Host(replicated_ms=NOW_MS - HOUR_MS)
    with LocalNode() as node:
        started_long_ago(node)
        monitor = host.monitor(node, tmp_path)
        node.links.shown = (LinkView("dc2", "dc2", LinkState.REFUSED, "another name"),)
        monitor.look()
        host.passed_s = 20
        host.learn_time()
        monitor.look()
        (concern,) = monitor.headline().concerns
    assert node.now_ms() - concern.since_ms == 20_000


def test_a_node_gets_back_events_that_only_its_peers_still_have(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The events were lost because the disk was replaced or a power failure truncated the file."""
    host = Host()
    with LocalNode() as node:
        own, status = node.member.id, node.status()
        lost = Event(own, NOW_MS - HOUR_MS, "node1", "disk-failed", Level.BAD, "node1", "node1 has ended")
        monitor = host.monitor(node, tmp_path)
        host.learn_time()
        for told in (Told(), Told((lost,))):  # the peer sends the event once it learns that this node lacks it
            heard = peer(Report(known={own: lost.at_ms}, told=told, now_ms=NOW_MS))
            monkeypatch.setattr(node, "status", lambda heard=heard: replace(status, peers=(heard,)))
            monitor.look()
        assert [event.kind for event in monitor.events(0, 0)] == ["disk-failed", "started"]


@pytest.mark.parametrize("heard_before", [Report(now_ms=1), None], ids=["peers have reported", "soon after a start"])
def test_the_others_say_that_a_node_ended_because_its_disk_failed(
    heard_before: Report | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The node's last report arrives just before its connection breaks."""
    with LocalNode() as failing:
        heard = replace(failing.status(), peers=(peer(heard_before),))
        monkeypatch.setattr(failing, "status", lambda: heard)
        monitor = Monitor(failing, 2)
        monitor.fail("write: Input/output error")
        last = decode_report(monitor.report)
    with LocalNode() as node:
        status, monitor = replace(node.status(), uptime_ms=HOUR_MS), Monitor(node, node.member.id)
        gone = peer(last, connected=False)
        monkeypatch.setattr(node, "status", lambda: replace(status, peers=(gone,)))
        monitor.look()
        headline = monitor.headline()
    assert "has exited because its disk failed (write: Input/output error)" in headline.text
    assert headline.concerns[0].runbook == "a-lost-node"
    assert "disk-failed" in {event.kind for event in monitor.events(0, 0)}


def counting(monitor: Monitor) -> list[None]:
    """Instruments `monitor` and returns a list that grows by one item for each health check."""
    looks: list[None] = []
    look = monitor.look

    def counted() -> None:
        looks.append(None)
        look()

    monitor.look = counted  # type: ignore[method-assign]
    return looks


def test_an_idle_node_is_looked_at_now_and_then_and_at_once_when_something_changes() -> None:
    time = Time()
    with LocalNode() as node:
        monitor = Monitor(node, node.member.id, around=time.surroundings())
        looks = counting(monitor)

        def seconds(number: int, signs: object) -> int:
            looks.clear()
            for _ in range(number):
                time.now_s += 1
                monitor.look_if_due(signs)
            return len(looks)

        seconds(1, "one leads")
        assert seconds(20, "one leads") == 4
        assert seconds(1, "another leads") == 1
        monitor.note("reload", "the configuration was reloaded")
        assert seconds(1, "another leads") == 1
        monitor.headline()
        assert seconds(5, "another leads") == 5, "a health query must raise the check rate"


def test_while_somebody_looks_at_a_page_all_nodes_measure_often(monkeypatch: pytest.MonkeyPatch) -> None:
    time = Time()
    with LocalNode() as node:
        status, monitor = node.status(), Monitor(node, node.member.id, around=time.surroundings())
        monitor.headline()
        monitor.look()
        shown = decode_report(monitor.report)
        assert shown is not None
        assert shown.watched
        other = Monitor(node, 2, around=time.surroundings())
        looked = counting(other)
        for report, looks in ((shown, 4), (replace(shown, watched=False), 0)):
            heard = peer(report)
            monkeypatch.setattr(node, "status", lambda heard=heard: replace(status, peers=(heard,)))
            other.look()
            looked.clear()
            for _ in range(4):
                time.now_s += 1
                other.look_if_due(None)
            assert len(looked) == looks
