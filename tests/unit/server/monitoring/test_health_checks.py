"""Tests of the cluster health summary: it includes every alert of a node, link or agent, and never reports an unknown
state as healthy."""

import math
import re
from dataclasses import replace
from typing import Any

import pytest

from rocinante.coded_text import CodedText, get_code
from rocinante.error_fragments import Alarm
from rocinante.formats.agents import AGENT_SILENT_MS, AgentView
from rocinante.formats.health import BACKEND_GROWN, NODE_METRIC_NAMES, Alert, HealthLevel, HealthSummary
from rocinante.server.interfaces import ClusterMember, LinkState, LinkView, NodeStatus, ObservedPeerStatus
from rocinante.server.monitoring.alert_catalog import ALERT_DEFINITIONS, alert_from_alarm
from rocinante.server.monitoring.health_checks import (
    AlertTracker,
    SustainedLoad,
    build_health_summary,
    check_agents,
    check_datacenter_links,
    check_node,
    merge_alerts,
)
from rocinante.server.monitoring.health_reports import HealthReport
from rocinante.server.node.consensus.peer_service import _DIVERGED
from tests.architecture.source import ROOT
from tests.support.markdown import anchors

NOW_MS = 1_800_000_000_000


def make_member(number: int, *, learner: bool = False) -> ClusterMember:
    return ClusterMember(number, f"node{number}", "127.0.0.1", 35000 + number, 8000 + number, learner)


def make_peer(number: int, *, connected: bool = True, role: str = "follower", heard_ms: int = 50) -> ObservedPeerStatus:
    return ObservedPeerStatus(make_member(number), connected, heard_ms, role=role, version="0.11.0")


STATUS = NodeStatus(
    id=1, name="node1", address="127.0.0.1", port=35001, rest=8001, role="leader", term=7, leader=1, commit=9,
    applied=9, last_index=9, first_index=1, revision=1, keys=0, flows=0, storage="leveldb", cluster="shop",
    datacenter="dc1", cluster_id=5, uptime_ms=60_000, grpc_enabled=True, peers=(make_peer(2), make_peer(3)),
)  # fmt: skip


def make_report(uptime_ms: int) -> HealthReport:
    return HealthReport(metrics=tuple(uptime_ms if name == "uptime_ms" else 1.0 for name in NODE_METRIC_NAMES))


HEALTHY_REPORT = make_report(60_000)
NO_LOAD = SustainedLoad()


def summarize_health(
    status: NodeStatus = STATUS,
    peer_reports: dict[int, HealthReport | None] | None = None,
    external_alerts: list[Alert] | None = None,
    load: SustainedLoad = NO_LOAD,
) -> HealthSummary:
    own_alerts = check_node(status, load, NOW_MS)
    reports = {2: HEALTHY_REPORT, 3: HEALTHY_REPORT} | (peer_reports or {})
    return build_health_summary(status, merge_alerts(status, own_alerts, external_alerts or [], reports, NOW_MS))


def test_summary_includes_reason_for_unreachable_node() -> None:
    unreachable = replace(make_peer(3, connected=False), problem="cannot be resolved yet (Name or service not known)")
    status = replace(STATUS, peers=(make_peer(2), unreachable))
    assert (
        "node3 is not responding: cannot be resolved yet (Name or service not known)" in summarize_health(status).text
    )


def test_healthy_cluster_has_no_alerts() -> None:
    assert summarize_health() == HealthSummary(
        HealthLevel.GOOD,
        "Healthy: node1 is the leader in term 7, 3 of 3 nodes connected.",
        (),
        summarize_health().state,
    )


def test_summary_includes_peer_alarm_and_runbook() -> None:
    report = HealthReport((alert_from_alarm("node2", Alarm.DISK_FULL.describe(" (3 MiB left)")),))
    summary = summarize_health(peer_reports={2: report})
    assert summary.level is HealthLevel.BAD
    assert summary.text.startswith(
        "Critical: node2: the disk is nearly full (3 MiB left). Writes are accepted. node2 exits when its disk"
    )
    assert summary.concerns[0].runbook == "a-full-disk"


def test_peer_without_report_has_unknown_health() -> None:
    summary = summarize_health(
        replace(STATUS, peers=(make_peer(2), replace(make_peer(3), version="0.10.0"))), {3: None}
    )
    assert summary.level is HealthLevel.UNKNOWN
    assert "node3 has not reported its health yet" in summary.text


@pytest.mark.parametrize(
    ("voters", "down_count", "level", "effect"),
    [
        (2, 1, HealthLevel.BAD, "If one more node fails"),
        (4, 1, HealthLevel.WARN, ""),
        (4, 2, HealthLevel.BAD, "If one more node fails"),
    ],
)
def test_unresponsive_member_critical_when_quorum_at_risk(
    voters: int, down_count: int, level: HealthLevel, effect: str
) -> None:
    peers = tuple(make_peer(number + 2, connected=number >= down_count, heard_ms=3_500) for number in range(voters))
    reports = dict.fromkeys(range(2, voters + 2), HEALTHY_REPORT)
    summary = summarize_health(replace(STATUS, peers=peers), dict(reports))
    assert [alert.subject for alert in summary.concerns] == [f"node{number + 2}" for number in range(down_count)]
    assert {alert.level for alert in summary.concerns} == {level}
    assert all(effect in alert.effect for alert in summary.concerns)
    assert summary.concerns[0].since_ms == NOW_MS - 3_500


DISK_FULL = Alarm.DISK_FULL.describe(" (3 MiB free)")
ONE_DOWN = (make_peer(2), make_peer(3, connected=False))
FOUR_CUT_OFF = (make_peer(2), *(make_peer(number, connected=False) for number in (3, 4, 5)))


@pytest.mark.parametrize(
    ("changes", "peer_alarm", "sentence"),
    [
        ({"peers": ONE_DOWN}, "", "Writes are accepted."),
        ({}, DISK_FULL, "Writes are accepted."),
        ({"peers": ONE_DOWN}, DISK_FULL, "Writes are rejected."),
        ({"peers": ONE_DOWN, "leader": 2, "alarms": (DISK_FULL,)}, "", "Writes are rejected."),
        ({"leader": 2}, DISK_FULL, "Writes are rejected."),
        ({"peers": FOUR_CUT_OFF}, "", "Writes are rejected."),
        ({"peers": FOUR_CUT_OFF, "leader": 2}, "", "Writes are accepted."),
        ({"peers": ONE_DOWN, "leader": 0}, "", "Writes are rejected."),
        ({"peers": (make_peer(2, role="leader"),), "leader": 0}, "", "node1 rejects writes."),
        ({"awaits_first_read": True}, "", "It is unknown whether writes are accepted."),
        ({"peers": ONE_DOWN}, Alarm.FLOWS_FULL.describe(""), "Writes are accepted, except for new flows."),
    ],
)
def test_summary_says_whether_writes_are_accepted(changes: dict[str, Any], peer_alarm: str, sentence: str) -> None:
    reports = {2: HealthReport((alert_from_alarm("node2", peer_alarm),))} if peer_alarm else {}
    summary = summarize_health(replace(STATUS, **changes), dict(reports))
    assert f". {sentence} " in summary.text
    assert all(alert.effect.startswith(sentence) for alert in summary.concerns), "the web UI shows the first effect"


def test_partition_is_distinguished_from_dead_node() -> None:
    status = replace(STATUS, peers=(make_peer(2), make_peer(3, connected=False, heard_ms=60_000)))
    assert summarize_health(status).concerns[0].text == "node3 is unreachable from node1, but reachable from node2"
    silent = Alert("member-silent", HealthLevel.BAD, "node3", "node3 is not responding")
    assert summarize_health(status, {2: HealthReport((silent,))}).concerns[0].text == "node3 is not responding"
    assert (
        summarize_health(STATUS, {2: HealthReport((silent,))})
        .concerns[0]
        .text.startswith("node3 is unreachable from node2, but reachable from node1")
    )


@pytest.mark.parametrize(
    ("role", "report"), [("follower", make_report(4_000)), ("not_ready", HEALTHY_REPORT), ("follower", HealthReport())]
)
def test_peer_without_evidence_does_not_count_as_reaching_a_node(role: str, report: HealthReport) -> None:
    status = replace(STATUS, peers=(make_peer(2, role=role), make_peer(3, connected=False, heard_ms=-1)))
    assert summarize_health(status, {2: report}).concerns[0].text == "node3 is not responding"


def test_starting_node_does_not_count_as_reaching_an_unheard_peer() -> None:
    status = replace(STATUS, uptime_ms=1_000, peers=(make_peer(2), make_peer(3, connected=False, heard_ms=-1)))
    silent = Alert("member-silent", HealthLevel.BAD, "node3", "node3 is not responding")
    assert summarize_health(status, {2: replace(HEALTHY_REPORT, alerts=(silent,))}).concerns[0].text == silent.text


def make_rejecting_peer(number: int, reason: str) -> ObservedPeerStatus:
    problem = CodedText(get_code(reason) or "rejected", f"it rejects this node: {reason}")
    return replace(make_peer(number, connected=False, heard_ms=-1), problem=problem)


@pytest.mark.parametrize(
    ("reason", "runbook"),
    [(_DIVERGED, "nodes-with-different-data"), ("cluster_id: does not match", "rocinanteonelossfromstandstill")],
)
def test_rejecting_peer_is_not_blamed_on_process_or_network(reason: str, runbook: str) -> None:
    (alert,) = summarize_health(replace(STATUS, peers=(make_peer(2), make_rejecting_peer(3, reason)))).concerns
    assert alert.text == f"node3 is running, but it rejects this node: {reason}"
    assert "network" not in alert.advice
    assert alert.runbook == runbook
    assert alert.command == "journalctl -u rocinante@node3 -n 50"


@pytest.mark.parametrize(
    ("peer", "advice"),
    [
        (make_peer(2), "a majority is running"),
        (make_rejecting_peer(2, _DIVERGED), "a majority is running"),
        (make_peer(2, connected=False), "start the nodes that are down"),
    ],
)
def test_no_leader_advice_asks_for_a_majority_only_if_it_is_missing(peer: ObservedPeerStatus, advice: str) -> None:
    status = replace(STATUS, role="follower", leader=0, peers=(peer, make_peer(3, connected=False)))
    assert summarize_health(status).concerns[0].advice.startswith(advice)


def test_no_leader_alert_distinguishes_cluster_wide_from_single_node() -> None:
    no_leader_alert = Alert("no-leader", HealthLevel.BAD, "node2", "node2 has no leader")
    leaderless = replace(STATUS, role="follower", leader=0)
    summary = summarize_health(leaderless, {2: HealthReport((no_leader_alert,))})
    assert [alert.text for alert in summary.concerns] == [
        "there is no leader in term 7; writes are blocked until one is elected"
    ]
    assert (
        summarize_health(STATUS, {2: HealthReport((no_leader_alert,))}).concerns[0].text
        == "node2 has no leader, although the cluster has one"
    )
    leaderless = replace(leaderless, peers=(make_peer(2, role="leader"), make_peer(3)))
    assert summarize_health(leaderless).concerns[0].text == "node1 has no leader, although the cluster has one"


def test_slow_node_raises_load_alerts() -> None:
    summary = summarize_health(load=SustainedLoad(sync_ms=180, ticks_skipped=3, lag_entries=20_000))
    assert [alert.kind for alert in summary.concerns] == ["disk-slow", "processor-short", "behind"]
    assert "node1 has a slow disk: a synced write takes 180 ms" in summary.text


def test_summary_includes_link_and_agent_alerts() -> None:
    link_alerts = check_datacenter_links(
        [
            LinkView("dc2", "dc2", LinkState.LIVE, out_state=LinkState.LIVE),
            LinkView("dc3", "dc3", LinkState.DOWN, "connection refused", since_ms=85_000),
            LinkView("dc4", "dc4", LinkState.PAUSED),
            LinkView("dc5", "dc5", LinkState.LIVE, lag_ms=40_000, out_state=LinkState.DOWN),
        ],
        NOW_MS,
    )
    assert [alert.kind for alert in link_alerts] == ["link-down", "link-paused", "link-behind", "link-out-down"]
    assert link_alerts[0].since_ms == NOW_MS - 85_000
    silent_agent = AgentView("conntrack", "gateway1", instance=1, last_contact_ms=AGENT_SILENT_MS + 1)
    agents = [
        silent_agent,
        replace(silent_agent, instance=2, host="gateway2"),
        AgentView("haproxy", "lb1", ready=False, problem="no HAProxy"),
    ]
    agent_alerts = check_agents(agents, {2}, NOW_MS)
    assert [alert.text for alert in agent_alerts] == [
        "agent conntrack on gateway1 has stopped reporting",
        "agent haproxy on lb1 is not ready: no HAProxy",
    ]
    assert summarize_health(external_alerts=[*link_alerts, *agent_alerts]).concerns[0].level is HealthLevel.BAD


@pytest.mark.parametrize(
    ("fields", "text"),
    [
        ({"clock_skew_ms": 180_000}, "the clock of dc2 is 180.0 s ahead of this cluster's"),
        ({"clock_skew_ms": -5_100}, "the clock of dc2 is 5.1 s behind this cluster's"),
        ({"diverged": True}, "the local replica of dc2 differs from its source"),
        ({"out_ahead": True}, "dc2 has a newer replica of the local flows, which this datacenter is recovering"),
        ({"out_state": LinkState.PAUSED, "out_lag_ms": 90_000}, "replication to dc2 is paused in that datacenter"),
        ({"out_state": LinkState.REFUSED}, "replication to dc2 is down"),
    ],
)
def test_live_link_with_problem_raises_warning(fields: dict[str, Any], text: str) -> None:
    alerts = check_datacenter_links([LinkView("dc2", "dc2", LinkState.LIVE, **fields)], NOW_MS, "dc1")
    assert [alert.text for alert in alerts] == [text]
    assert summarize_health(external_alerts=alerts).level is HealthLevel.WARN


def test_link_with_small_clock_skew_and_past_mismatch_raises_no_alert() -> None:
    link = LinkView("dc2", "dc2", LinkState.LIVE, clock_skew_ms=5_000, mismatches_total=1)
    assert check_datacenter_links([link], NOW_MS, "dc1") == []


@pytest.mark.parametrize(("via", "command"), [("dc2", "rocinante -c 192.0.2.20:35001 link resume dc1"), ("hub", "")])
def test_remotely_paused_link_alert_advises_resume_in_remote_datacenter(via: str, command: str) -> None:
    link = LinkView("dc2", via, LinkState.LIVE, endpoint="192.0.2.20:35001", out_state=LinkState.PAUSED)
    (alert,) = check_datacenter_links([link], NOW_MS, "dc1")
    assert (alert.advice, alert.command) == ("run `rocinante link resume dc1` in dc2", command)


def test_lag_alert_persists_until_link_is_stable() -> None:
    """The alert is not resolved between two connection attempts of a flapping link."""

    def transition_texts(tracker: AlertTracker, state: LinkState, lag_ms: int, now_ms: int) -> list[str]:
        alerts = check_datacenter_links(
            [LinkView("dc2", "dc2", LinkState.LIVE, out_state=state, out_lag_ms=lag_ms)], now_ms
        )
        return [change.text for change in tracker.update(alerts, now_ms)]

    tracker = AlertTracker()
    assert transition_texts(tracker, LinkState.SYNCING, 4_000, 1_000) == []
    assert transition_texts(tracker, LinkState.SYNCING, 85_000, 2_000) == ["replication to dc2 is lagging"]
    for now_ms in range(3_000, 60_000, 3_000):
        assert transition_texts(tracker, LinkState.LIVE, 0, now_ms) == []
        assert [alert.since_ms for alert in tracker.recently_cleared_alerts([])] == [0]
        assert tracker.recently_cleared_alerts([])[0].text == "replication to dc2 has caught up"
        assert transition_texts(tracker, LinkState.SYNCING, 86_000, now_ms + 1_000) == []
    assert transition_texts(tracker, LinkState.LIVE, 0, 67_000) == []
    assert transition_texts(tracker, LinkState.LIVE, 0, 68_000) == ["replication to dc2 has caught up"]
    assert tracker.recently_cleared_alerts([]) == []


def test_alert_is_raised_if_gateway_failover_would_lose_flows() -> None:
    agent = AgentView("conntrack", "gateway1", instance=1, coverage=0.957, up_ms=3_600_000)
    assert check_agents([agent], (), NOW_MS)[0].text == "only 95.7 % of the flows of gateway1 would survive a failover"
    assert check_agents([replace(agent, up_ms=5_000)], (), NOW_MS) == []
    assert check_agents([replace(agent, coverage=math.nextafter(1, 0))], (), NOW_MS) == []


def test_runbooks_are_headings_in_alerts_page() -> None:
    headings = anchors(ROOT / "docs" / "alerts.md")
    source = (ROOT / "rocinante" / "server" / "monitoring" / "health_checks.py").read_text()
    inline_runbooks = set(re.findall(r'"(rocinante[a-z]+|a-lost-node)"', source))
    assert len(inline_runbooks) > 2
    assert {definition.runbook for definition in ALERT_DEFINITIONS.values()} - {""} | inline_runbooks <= headings


def test_suggested_commands_are_shell_quoted() -> None:
    summary = summarize_health(
        external_alerts=[Alert(BACKEND_GROWN, HealthLevel.WARN, "a; b", "a; b has 10 times its flows")]
    )
    assert summary.concerns[0].command == "rocinante -c 127.0.0.1:35001 flow list --backend 'a; b'"
    full = replace(STATUS, alarms=(Alarm.DISK_FULL.describe(" (3 MiB left)"),))
    (alert,) = check_node(full, NO_LOAD, NOW_MS, directory="/var/lib/its data")
    assert alert.command == "df -h '/var/lib/its data'"


@pytest.mark.parametrize("kind", [kind for kind, alert in ALERT_DEFINITIONS.items() if alert.alarm])
def test_every_cataloged_alarm_is_raised_somewhere(kind: str) -> None:
    sources = [path.read_text() for path in (ROOT / "rocinante").rglob("*.py") if "monitoring" not in path.parts]
    reference = f"Alarm.{Alarm(ALERT_DEFINITIONS[kind].alarm).name}"
    assert any(reference in text for text in sources)


def test_health_is_unknown_while_peer_is_not_yet_connected_at_startup() -> None:
    summary = summarize_health(
        replace(STATUS, uptime_ms=2_000, peers=(make_peer(2), make_peer(3, connected=False, heard_ms=-1)))
    )
    assert summary.level is HealthLevel.UNKNOWN
    assert "node3" in summary.text


def test_cleared_alert_is_no_longer_critical_or_described_as_current() -> None:
    tracker = AlertTracker()
    tracker.update(check_datacenter_links([LinkView("dc2", "dc2", LinkState.DOWN, out_state=LinkState.DOWN)], 1), 1)
    summary = build_health_summary(STATUS, tuple(tracker.recently_cleared_alerts([])))
    assert summary.text.startswith(
        "Warning: replication from dc2 has resumed. Writes are accepted. The problem has cleared"
    )


def test_only_node_does_not_refer_its_clients_to_others() -> None:
    status = replace(STATUS, role="not_ready", not_ready_reason="starting", leader=0, peers=())
    summary = build_health_summary(status, tuple(check_node(status, SustainedLoad(), NOW_MS)))
    assert "Requests fail, because node1 is the only node." in summary.text
