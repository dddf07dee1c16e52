"""Health checks: finds all alerts of a cluster and condenses them into a one-line health summary, based on this node's
own state and the reports of its peers.

`/v1/status`, the web UI and `rocinante status` display this summary and run no checks of their own. Anything that a
node cannot determine is also an alert, at level `unknown`: a peer that does not report never counts as healthy.

`alert_catalog.py` holds the texts for each kind of alert. `AlertTracker` remembers when each alert started, and
produces events when it starts and when it is resolved."""

import math
import shlex
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final, NamedTuple

from rocinante.coded_text import get_code
from rocinante.error_fragments import NODE_DISABLED, NODE_STARTING
from rocinante.formats.agents import AgentState, AgentView
from rocinante.formats.balancers import describe_balancer, select_balancers
from rocinante.formats.datacenter_links import LinkState, LinkView
from rocinante.formats.failover import FailoverOutcome
from rocinante.formats.health import (
    BACKEND_GROWN,
    Alert,
    HealthLevel,
    HealthSummary,
    metrics_by_name,
    sort_by_severity,
)
from rocinante.formats.traffic import GrowthContributor
from rocinante.limits import LINK_SKEW_MS_MAX
from rocinante.server.interfaces import NodeStatus, ObservedPeerStatus, PeerRejection
from rocinante.server.monitoring import constants
from rocinante.server.monitoring.alert_catalog import (
    ALERT_DEFINITIONS,
    MEMBER_SILENT,
    NO_LEADER,
    RESOLVE_DELAY_MS,
    STARTING,
    alert_from_alarm,
    annotate_alerts,
    create_alert,
    format_resolved_text,
)
from rocinante.server.monitoring.anomalies import BackendSurge
from rocinante.server.monitoring.health_reports import HealthReport
from rocinante.server.monitoring.incidents import alert_key

DISK_FAILED: Final = "disk-failed"
"""The kind of event that is recorded when a node exits because its disk has failed."""
_FAILOVER_VERDICTS: Final = {
    FailoverOutcome.UNKNOWN: (HealthLevel.UNKNOWN, "It is unknown whether a failover would succeed."),
    FailoverOutcome.UNSAFE: (HealthLevel.WARN, "Warning: a failover is at risk."),
}
_LEVEL_LABELS: Final = {HealthLevel.BAD: "Critical", HealthLevel.WARN: "Warning", HealthLevel.UNKNOWN: "Health unknown"}
_REJECTION_REMEDIES: Final = {
    PeerRejection.DATA_DIFFERS: {
        "advice": "decide which data to keep before you change either node",
        "runbook": "nodes-with-different-data",
    },
    PeerRejection.OTHER: {"advice": "correct the reported cause; the nodes then reconnect by themselves"},
}
_RECENTLY_CLEARED: Final[Mapping[str, Any]] = {
    "level": HealthLevel.WARN,
    "since_ms": 0,
    "advice": "wait; the alert ends if the problem does not recur",
    "effect": "The problem has cleared, but may recur.",
}


class SustainedLoad(NamedTuple):
    """The load that a node has sustained over the last few seconds."""

    sync_ms: float = 0.0
    """Latency of a synced log write."""
    ticks_skipped: float = 0.0
    """Skipped ticks per second."""
    lag_entries: float = 0.0
    """Committed entries that this node has not applied yet."""


class _LoadSample(NamedTuple):
    """The load on a node between two health checks."""

    at_s: float
    sync_ms: float
    lag_entries: float
    ticks_skipped: int
    """Total number of skipped ticks since the node started."""


class LoadWindow:
    """Computes a node's sustained load over a sliding window, so that a single slow second has no effect."""

    def __init__(self) -> None:
        self._samples: deque[_LoadSample] = deque()
        self.current = SustainedLoad()

    def add(self, at_s: float, metrics: Mapping[str, float], ticks_skipped: int) -> None:
        samples = self._samples
        samples.append(_LoadSample(at_s, metrics.get("sync_ms", 0.0), metrics["lag_entries"], ticks_skipped))
        while len(samples) > 1 and at_s - samples[1].at_s >= constants.LOAD_WINDOW_S:
            samples.popleft()
        elapsed_s = at_s - samples[0].at_s
        if elapsed_s >= constants.LOAD_WINDOW_S:
            skipped = (ticks_skipped - samples[0].ticks_skipped) / elapsed_s
            _, *in_window = samples  # the first sample covers the time before the window
            self.current = SustainedLoad(
                min(sample.sync_ms for sample in in_window), skipped, min(sample.lag_entries for sample in in_window)
            )


class PauseDetector:
    """Notices that this node was not running, for example because its virtual machine was suspended. Its peers then
    appear silent, although the silence was its own. Any thread may call it."""

    def __init__(self) -> None:
        self._polled_s = math.inf
        self._pause_s = -math.inf, -math.inf
        """The start and the end of the last pause."""

    def poll(self, now_s: float) -> None:
        """Records that the node is running. Must be called about once a second."""
        if now_s - self._polled_s > constants.PAUSE_S_MIN:
            self._pause_s = self._polled_s, now_s
        self._polled_s = now_s

    def is_recent(self, now_s: float) -> bool:
        return 1000 * (now_s - self._pause_s[1]) < constants.STARTUP_GRACE_MS

    def list_unheard_peers(self, status: NodeStatus, now_s: float) -> list[ObservedPeerStatus]:
        """Returns the peers that were heard shortly before a recent pause, but not since."""
        if now_s - self._polled_s > constants.PAUSE_S_MIN:  # the polling thread may not be the first to wake up
            self.poll(now_s)
        if not self.is_recent(now_s):
            return []
        silence_ms_max = 1000 * (now_s - self._pause_s[0]) + constants.STARTUP_GRACE_MS
        return [peer for peer in status.peers if not peer.connected and 0 <= peer.heard_ms <= silence_ms_max]


def check_node(
    status: NodeStatus,
    load: SustainedLoad,
    now_ms: int,
    failure_messages: Mapping[int, str] = frozendict(),
    directory: str = "",
    unheard_peers: Sequence[ObservedPeerStatus] = (),
) -> list[Alert]:
    """Returns the alerts that a node raises about itself and about the peers that it cannot reach. The node reports all
    of them to its peers.

    `failure_messages` holds the final message of each peer that exited because its disk failed. `directory` is a path
    on this node's data disk. `unheard_peers` have had no time to respond since this node was paused."""
    name = status.name
    alerts = [alert_from_alarm(name, alarm, directory) for alarm in status.alarms]
    if status.not_ready_reason in status.alarms:
        return alerts  # the alarm already includes the remedy
    if status.role == "not_ready":
        reason = status.not_ready_reason or "not ready"
        cause = get_code(reason)
        level = HealthLevel.WARN if cause == NODE_STARTING.code else HealthLevel.BAD
        advice = {"advice": "re-enable gRPC"} if cause == NODE_DISABLED.code else {}
        text = f"{name} is not participating in the cluster ({reason})"
        return [create_alert("not-ready", name, text, level=level, **advice), *alerts]
    if not status.leader:
        alerts.append(create_alert(NO_LEADER, name, f"{name} has no leader"))
    elif status.awaits_first_read and not status.stall:
        alerts.append(_starting_alert(name))
    alerts += _check_node_load(name, load)
    alerts += [create_alert(problem.code, name, problem) for problem in status.config_problems]
    unreachable_peers = [
        peer
        for peer in status.peers
        if not (peer.connected or peer in unheard_peers or _is_awaiting_first_contact(status, peer))
    ]
    return alerts + [
        _unresponsive_peer_alert(status, peer, now_ms, failure_messages.get(peer.member.id, ""))
        for peer in unreachable_peers
    ]


def check_backend_surges(surges: Iterable[BackendSurge]) -> list[Alert]:
    """Returns an alert for each backend that has many times more flows than in the previous hour."""
    return [
        create_alert(
            BACKEND_GROWN,
            surge.backend,
            f"{surge.backend} has {surge.growth_factor:.0f} times as many flows as in the previous hour (about "
            f"{surge.flows:,})" + _format_surge_contributors(surge.contributors),
        )
        for surge in surges
    ]


def _format_surge_contributors(contributors: Sequence[GrowthContributor]) -> str:
    share = sum(contributor.share for contributor in contributors)
    return (
        f"; {_join_names(contributor.name for contributor in contributors)} caused {100 * share:.0f} % of the increase"
        if contributors
        else ""
    )


def is_transient(alert: Alert, now_ms: int) -> bool:
    """Returns whether an alert is probably transient and should not be reported to the peers yet.

    This applies to a recent loss of the leader: a new one is usually elected before the peers read the report. A start
    time of 0 means that the node has just started and does not know it."""
    return alert.kind == NO_LEADER and (not alert.since_ms or now_ms - alert.since_ms < constants.ELECTION_GRACE_MS)


def select_reported_alerts(status: NodeStatus, alerts: Iterable[Alert], now_ms: int) -> list[Alert]:
    """Returns the alerts that a node reports to its peers, which exclude the transient ones.

    A node that has not served a read yet reports that in their place. Its peers would otherwise show it as healthy
    while it waits for its first leader."""
    reported = []
    for alert in alerts:
        if not is_transient(alert, now_ms):
            reported.append(alert)
        elif status.awaits_first_read:
            reported.append(_starting_alert(status.name))
    return reported


def _starting_alert(name: str) -> Alert:
    return create_alert(STARTING, name, f"{name} has not served a read since it started")


def should_record_alert(alert: Alert, uptime_ms: int) -> bool:
    """Returns whether one of a node's own alerts should be recorded in its event log.

    A backend surge is not, because it outlasts the leader that reports it. Neither is a normal startup, or a peer that
    a recently started node has never heard from, because the first connection can take many seconds on a busy host."""
    is_connecting = alert.kind == MEMBER_SILENT and not alert.since_ms and uptime_ms < constants.CONNECT_GRACE_MS
    return alert.kind not in (BACKEND_GROWN, STARTING) and not is_connecting


def _is_awaiting_first_contact(status: NodeStatus, peer: ObservedPeerStatus) -> bool:
    """Returns whether this node has just started and has not heard from `peer` yet, so the peer may still be
    healthy."""
    return not peer.connected and peer.heard_ms < 0 and status.uptime_ms < constants.STARTUP_GRACE_MS


def _check_node_load(name: str, load: SustainedLoad) -> list[Alert]:
    alerts = []
    if load.sync_ms > constants.SYNC_MS_MAX:
        text = f"{name} has a slow disk: a synced write takes {load.sync_ms:.0f} ms"
        alerts.append(create_alert("disk-slow", name, text))
    if load.ticks_skipped > constants.TICKS_SKIPPED_MAX:
        alerts.append(create_alert("processor-short", name, f"{name} is slow: it is not getting enough CPU time"))
    if load.lag_entries > constants.LAG_ENTRIES_MAX:
        alerts.append(create_alert("behind", name, f"{name} is {load.lag_entries:,.0f} log entries behind"))
    return alerts


def _unresponsive_peer_alert(status: NodeStatus, peer: ObservedPeerStatus, now_ms: int, failure_message: str) -> Alert:
    since_ms = now_ms - peer.heard_ms if peer.heard_ms >= 0 else 0
    name, overrides = peer.member.name, dict[str, Any]()
    text = failure_message or f"{name} is not responding{f': {peer.problem}' if peer.problem else ''}"
    voters = [voter for voter in status.peers if not voter.member.learner]
    majority = (len(voters) + 1) // 2 + 1
    connected_voters = 1 + sum(voter.connected for voter in voters)
    if not (peer.member.learner or connected_voters > majority or len(voters) < 2):
        overrides = {"level": HealthLevel.BAD, "runbook": "rocinanteonelossfromstandstill"}
    if failure_message:
        advice = "free up disk space or replace the disk, then start the node; it does not restart automatically"
        overrides |= {"advice": advice, "runbook": "a-lost-node"}
    elif (cause := get_code(peer.problem)) in PeerRejection:
        text = f"{name} is running, but {peer.problem}"
        overrides |= _REJECTION_REMEDIES[PeerRejection(cause)] | {"cause": cause}
    return create_alert(MEMBER_SILENT, name, text, since_ms=since_ms, **overrides)


def check_datacenter_links(links: Iterable[LinkView], now_ms: int, local_datacenter: str = "DATACENTER") -> list[Alert]:
    """Returns the alerts about inbound and outbound replication on the links to other datacenters."""
    alerts = []
    for link in links:
        name, since_ms = link.datacenter, now_ms - link.since_ms if link.since_ms else 0
        if link.state in (LinkState.DOWN, LinkState.REFUSED):
            text = f"replication from {name} is down: {link.problem or 'no response'}"
            alerts.append(create_alert("link-down", name, text, since_ms=since_ms, **_advise_on_down_link(link)))
        elif link.state is LinkState.PAUSED:
            alerts.append(create_alert("link-paused", name, f"replication from {name} is paused", since_ms=since_ms))
        elif link.state is LinkState.STARTING:
            alerts.append(create_alert("link-unknown", name, f"the state of replication from {name} is not known yet"))
        elif link.state is LinkState.SYNCING and not _is_lagging(link.state, link.lag_ms):
            text = link.problem or f"the flows of {name} are being synchronized"
            alerts.append(create_alert("link-behind", name, text, since_ms=since_ms))
        elif _is_lagging(link.state, link.lag_ms):
            alerts.append(create_alert("link-behind", name, f"replication from {name} is lagging"))
        if link.duplicated:
            alerts.append(create_alert("link-duplicated", name, f"two running clusters claim to be {name}"))
        if link.diverged:
            alerts.append(create_alert("link-diverged", name, f"the local replica of {name} differs from its source"))
        if abs(link.clock_skew_ms) > LINK_SKEW_MS_MAX:
            skew = f"{abs(link.clock_skew_ms) / 1000:.1f} s {'ahead of' if link.clock_skew_ms > 0 else 'behind'}"
            alerts.append(create_alert("link-clock-skew", name, f"the clock of {name} is {skew} this cluster's"))
        alerts += _check_outbound_link(link, local_datacenter)
    return alerts


def _advise_on_down_link(link: LinkView) -> dict[str, str]:
    """Returns the advice and the effect if the other datacenter is known to be running, so that action is needed."""
    if link.state is LinkState.DOWN and not link.out_of_capacity:
        return {}
    effect = ALERT_DEFINITIONS["link-behind"].effect.format(subject=link.datacenter)
    return {"advice": "correct the reported cause; the link then resumes by itself", "effect": effect}


def _check_outbound_link(link: LinkView, local_datacenter: str) -> list[Alert]:
    """Returns the alerts about a remote datacenter's replica of the local flows."""
    name, alerts = link.datacenter, []
    remote_cli = f"rocinante -c {shlex.quote(link.endpoint)}" if link.endpoint else ""
    if link.out_ahead:
        text = f"{name} has a newer replica of the local flows, which this datacenter is recovering"
        alerts.append(create_alert("link-out-ahead", name, text))
    if link.out_state is LinkState.PAUSED:
        resume = f"link resume {shlex.quote(local_datacenter)}"
        # Behind a hub, the endpoint belongs to the hub, where the command would resume a different link.
        command = f"{remote_cli} {resume}" if remote_cli and link.via == name else ""
        text, advice = f"replication to {name} is paused in that datacenter", f"run `rocinante {resume}` in {name}"
        alerts.append(create_alert("link-out-paused", name, text, advice=advice, command=command))
    elif link.out_state in (LinkState.DOWN, LinkState.REFUSED) and link.state is not link.out_state:
        command = f"{remote_cli} link list" if remote_cli else ""
        alerts.append(create_alert("link-out-down", name, f"replication to {name} is down", command=command))
    elif _is_lagging(link.out_state, link.out_lag_ms):
        is_down = not {link.state, link.out_state}.isdisjoint((LinkState.DOWN, LinkState.REFUSED))
        remedy = (
            {
                "advice": ALERT_DEFINITIONS["link-down"].advice.format(subject=name),
                "runbook": ALERT_DEFINITIONS["link-down"].runbook,
            }
            if is_down
            else {}
        )
        alerts.append(create_alert("link-out-behind", name, f"replication to {name} is lagging", **remedy))
    return alerts


def _is_lagging(state: LinkState, lag_ms: int) -> bool:
    """Returns whether the replication lag to or from a connected datacenter exceeds the alert threshold."""
    return lag_ms > (constants.LINK_SYNC_LAG_MS_MAX if state is LinkState.SYNCING else constants.LINK_LAG_MS_MAX)


def check_agents(agents: Iterable[AgentView], reporting_elsewhere: Iterable[int], now_ms: int) -> list[Alert]:
    """Returns the alerts about the health of agents, such as conntrack agents. `reporting_elsewhere` lists the agents
    that report to another node but not to this one."""
    elsewhere = set(reporting_elsewhere)
    alerts = []
    for agent in agents:
        name = f"{agent.kind} on {agent.host}{f' ({agent.place})' if agent.place else ''}"
        if agent.state is AgentState.SILENT:
            if agent.instance in elsewhere:
                continue
            text = f"agent {name} has stopped reporting"
            alerts.append(create_alert("agent-silent", name, text, since_ms=now_ms - agent.last_contact_ms))
        elif agent.state is AgentState.NOT_READY:
            text = f"agent {name} is not ready: {agent.problem or 'no reason reported'}"
            alerts.append(create_alert("agent-not-ready", name, text))
        elif agent.lag_ms > constants.AGENT_LAG_MS_MAX:
            text = f"the cluster is accepting writes from agent {name} too slowly or not at all"
            alerts.append(create_alert("agent-behind", name, text))
        elif _has_low_failover_coverage(agent):
            text = f"only {(agent.coverage or 0) * 100:.1f} % of the flows of {agent.host} would survive a failover"
            alerts.append(create_alert("agent-coverage", name, text))
    return alerts


def check_balancers(problems: Iterable[AgentView]) -> list[Alert]:
    """Returns at most one alert of each kind for the whole fleet, so that an outage cannot flood the event log."""
    views = select_balancers(problems)
    alerts = []
    if silent := [view for view in views if view.state is AgentState.SILENT]:
        alerts.append(create_alert("balancer-silent", "balancers", f"{_name_balancers(silent)} stopped reporting"))
    if failing := [view for view in views if view.state is AgentState.NOT_READY]:
        verb = "is" if len(failing) == 1 else "are"
        text = f"{_name_balancers(failing)} {verb} not ready: {failing[0].problem or 'no reason reported'}"
        alerts.append(create_alert("balancer-not-ready", "balancers", text))
    if conflicting := [view for view in views if view.recent_conflicts and view.state is not AgentState.SILENT]:
        count = sum(view.recent_conflicts for view in conflicting)
        text = f"{_name_balancers(conflicting)} disagreed with the fleet about {count:,} flow{'s' if count > 1 else ''}"
        alerts.append(create_alert("balancer-conflicts", "balancers", text))
    return alerts


def _name_balancers(views: Sequence[AgentView]) -> str:
    others = f" and {len(views) - 1:,} more" if len(views) > 1 else ""
    return f"balancer {describe_balancer(views[0])}{others}"


def _has_low_failover_coverage(agent: AgentView) -> bool:
    if agent.coverage is None or agent.up_ms < constants.COVERAGE_WARMUP_MS:
        return False
    return agent.coverage < constants.COVERAGE_MIN


def merge_alerts(
    status: NodeStatus,
    own_alerts: Sequence[Alert],
    external_alerts: Iterable[Alert],
    peer_reports: Mapping[int, HealthReport | None],
    now_ms: int,
    unheard_peers: Iterable[ObservedPeerStatus] = (),
) -> tuple[Alert, ...]:
    """Merges the alerts of all nodes into one list without duplicates, most severe first.

    `own_alerts` are this node's alerts, and `external_alerts` are those about links and agents. `peer_reports` holds
    the last report of each peer, or None for a peer that sends none."""
    peers = {peer.member.id: peer for peer in status.peers if peer.connected}
    reports = {peer.member.name: peer_reports.get(node_id) for node_id, peer in peers.items()}
    alerts = [alert for alert in own_alerts if alert.kind not in (MEMBER_SILENT, NO_LEADER)]
    alerts += _check_leader(status, reports)
    alerts += _check_reachability(status, own_alerts, reports, now_ms)
    for report in reports.values():
        if report is not None:
            alerts += [alert for alert in report.alerts if alert.kind not in (MEMBER_SILENT, NO_LEADER)]
    alerts += [_missing_report_alert(peer) for node_id, peer in peers.items() if peer_reports.get(node_id) is None]
    alerts += [_missing_report_alert(peer) for peer in status.peers if _is_awaiting_first_contact(status, peer)]
    alerts += map(_missing_report_alert, unheard_peers)
    alerts += external_alerts
    unique_alerts: dict[tuple[str, str, str], Alert] = {}
    for alert in alerts:
        unique_alerts.setdefault(alert_key(alert), alert)
    return sort_by_severity(unique_alerts.values())


def _check_leader(status: NodeStatus, reports: Mapping[str, HealthReport | None]) -> list[Alert]:
    if status.role == "not_ready":
        return []
    if not status.leader and not any(peer.role == "leader" and peer.connected for peer in status.peers):
        text = f"there is no leader in term {status.term}; writes are blocked until one is elected"
        if not _is_majority_running(status):
            return [create_alert(NO_LEADER, status.cluster, text)]
        advice = "a majority is running; if this persists, resolve the other alarms, or check the nodes' logs"
        return [create_alert(NO_LEADER, status.cluster, text, advice=advice)]
    leaderless = [
        name for name, report in reports.items() if report and any(alert.kind == NO_LEADER for alert in report.alerts)
    ]
    names = [status.name, *leaderless] if not status.leader else leaderless
    advice = "the node is partitioned from the leader or rejected by it; check the logs of both"
    overrides = {"advice": advice, "runbook": "rocinantenodewithoutleader"}
    return [
        create_alert(NO_LEADER, name, f"{name} has no leader, although the cluster has one", **overrides)
        for name in names
    ]


def _is_majority_running(status: NodeStatus) -> bool:
    voters = [peer for peer in status.peers if not peer.member.learner]
    running = [peer for peer in voters if peer.connected or get_code(peer.problem) in PeerRejection]
    return 2 * (1 + len(running)) > 1 + len(voters)


def _check_reachability(
    status: NodeStatus, own_alerts: Sequence[Alert], reports: Mapping[str, HealthReport | None], now_ms: int
) -> list[Alert]:
    """Returns an alert for each unresponsive node, stating whether it is unreachable from all nodes or only from
    some."""
    if status.role == "not_ready":
        return []  # a node that is not ready has closed its own connections
    alerts_by_node = {status.name: own_alerts} | {
        name: report.alerts for name, report in reports.items() if report is not None
    }
    reports_by_subject: dict[str, dict[str, Alert]] = {}
    for observer, alerts in alerts_by_node.items():
        for alert in alerts:
            if alert.kind == MEMBER_SILENT:
                reports_by_subject.setdefault(alert.subject, {})[observer] = alert
    witnesses = [
        peer.member.name for peer in status.peers if _reports_unreachable_peers(peer, reports.get(peer.member.name))
    ]
    merged = []
    for subject, observers in reports_by_subject.items():
        worst = max(observers.values(), key=lambda alert: alert.level.rank)
        reachable_from = [status.name] if subject in reports else []
        reachable_from += [name for name in witnesses if name not in observers and name != subject]
        is_rejection = worst.cause in PeerRejection
        if reachable_from and not is_rejection and worst.since_ms < now_ms - constants.PARTITION_CONFIRM_MS:
            text = (
                f"{subject} is unreachable from {_join_names(observers)}, but reachable from "
                f"{_join_names(reachable_from)}"
            )
            worst = replace(worst, text=text, level=HealthLevel.WARN, advice="check the network between these nodes")
        merged.append(worst)
    return merged


def _reports_unreachable_peers(peer: ObservedPeerStatus, report: HealthReport | None) -> bool:
    """Returns whether a peer's report would name each node that it cannot reach. A peer that has just started or is not
    ready names none, and an outdated report has no uptime."""
    if report is None or peer.role == "not_ready":
        return False
    return (metrics_by_name(report.metrics)["uptime_ms"] or 0) >= constants.STARTUP_GRACE_MS


def _missing_report_alert(peer: ObservedPeerStatus) -> Alert:
    """Returns the alert for a peer that sends no health report but is not known to be down."""
    name = peer.member.name
    if peer.role == "not_ready":
        return create_alert(
            "not-ready", name, f"{name} is not participating in the cluster", advice="check the node's log"
        )
    return create_alert("untold", name, f"{name} has not reported its health yet", advice="wait for its first report")


def mark_report_stale(name: str, report: HealthReport) -> HealthReport:
    """Returns the last report of a connected peer that has stopped updating it, with an alert added and the metrics
    removed."""
    stale_alert = create_alert("untold", name, f"{name} has stopped reporting its health")
    return replace(report, alerts=(stale_alert, *report.alerts), metrics=())


def build_health_summary(
    status: NodeStatus, alerts: tuple[Alert, ...], failover: FailoverOutcome = FailoverOutcome.SAFE
) -> HealthSummary:
    """Builds the one-line health summary, including the impact on users. `alerts` must be sorted most severe first. A
    cluster without any is healthy only if no failover is at risk."""
    connected = f"{1 + sum(peer.connected for peer in status.peers)} of {1 + len(status.peers)} nodes connected"
    leader = status.leader_member()
    state = f"{leader.name} is the leader in term {status.term}, {connected}." if leader else f"{connected}."
    if not alerts:
        level, verdict = _FAILOVER_VERDICTS.get(failover, (HealthLevel.GOOD, "Healthy:"))
        return HealthSummary(level, f"{verdict} {state}", (), state)
    worst, *others = alerts = annotate_alerts(alerts, status)
    suffix = f" (and {len(others)} more)" if others else ""
    text = f"{_LEVEL_LABELS[worst.level]}: {worst.text}{suffix}. {worst.effect} {state}"
    return HealthSummary(worst.level, text, alerts, state)


def _join_names(names: Iterable[str]) -> str:
    *first, last = names
    return f"{', '.join(first)} and {last}" if first else last


class AlertTransition(NamedTuple):
    """The start or the resolution of an alert, with the level and text of the event to record."""

    alert: Alert
    level: HealthLevel
    text: str


class AlertTracker:
    """Tracks when alerts start and when they are resolved. Owned by one thread; only `with_start_time` and
    `recently_cleared_alerts` may be called from other threads."""

    def __init__(self) -> None:
        self._active: dict[tuple[str, str, str], Alert] = {}
        self._seen_ms: dict[tuple[str, str, str], int] = {}
        """When each active alert was last seen."""

    def update(self, alerts: Iterable[Alert], now_ms: int) -> list[AlertTransition]:
        """Updates the set of active alerts and returns those that started or were resolved since the last call. Alerts
        at level `unknown` produce no transitions."""
        current = {alert_key(alert): alert for alert in alerts if alert.level is not HealthLevel.UNKNOWN}
        previous = self._active
        self._seen_ms |= dict.fromkeys(current, now_ms)
        current |= {
            key: alert
            for key, alert in previous.items()
            if key not in current and self._is_in_resolve_delay(key, now_ms)
        }
        self._seen_ms = {key: self._seen_ms[key] for key in current}
        self._active = {
            key: replace(alert, since_ms=previous[key].since_ms if key in previous else alert.since_ms or now_ms)
            for key, alert in current.items()
        }
        started = [
            AlertTransition(alert, alert.level, alert.text) for key, alert in current.items() if key not in previous
        ]
        resolved = [
            AlertTransition(alert, HealthLevel.GOOD, format_resolved_text(alert))
            for key, alert in previous.items()
            if key not in current
        ]
        return resolved + started

    def _is_in_resolve_delay(self, key: tuple[str, str, str], now_ms: int) -> bool:
        return now_ms - self._seen_ms[key] < RESOLVE_DELAY_MS.get(key[0], 0)

    def recently_cleared_alerts(self, current: Iterable[Alert]) -> list[Alert]:
        """Returns the alerts that are absent from `current` but cleared too recently to count as resolved.
        Thread-safe."""
        current_keys = set(map(alert_key, current))
        held_alerts = [
            alert for key, alert in self._active.items() if key not in current_keys and key[0] in RESOLVE_DELAY_MS
        ]
        return [replace(alert, text=format_resolved_text(alert), **_RECENTLY_CLEARED) for alert in held_alerts]

    def shift_timestamps(self, by_ms: int) -> None:
        """Shifts all stored timestamps after the clock was stepped by `by_ms`, so that alert durations are
        preserved."""
        self._active = {key: replace(alert, since_ms=alert.since_ms + by_ms) for key, alert in self._active.items()}
        self._seen_ms = {key: at_ms + by_ms for key, at_ms in self._seen_ms.items()}

    @property
    def active_alerts(self) -> tuple[Alert, ...]:
        return tuple(self._active.values())

    def with_start_time(self, alert: Alert) -> Alert:
        """Returns the alert with the earliest start time that this node knows. For example, a datacenter may have been
        unreachable for much longer than a new leader has been trying to connect."""
        tracked = self._active.get(alert_key(alert))
        if tracked is None or 0 < alert.since_ms <= tracked.since_ms:
            return alert
        return replace(alert, since_ms=tracked.since_ms)
