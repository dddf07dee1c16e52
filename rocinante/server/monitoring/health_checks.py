"""Health checks: finds all alerts of a cluster and condenses them into a one-line health summary, based on this node's
own state and the reports of its peers.

`/v1/status`, the web UI and `rocinante status` display this summary and run no checks of their own. Anything that a
node cannot determine is also an alert, at level `unknown`: a peer that does not report never counts as healthy.

`alert_catalog.py` holds the texts for each kind of alert. `AlertTracker` remembers when each alert started, and
produces events when it starts and when it is resolved."""

from __future__ import annotations

import shlex
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from rocinante import protocol_texts
from rocinante.formats.agents import AgentState, AgentView
from rocinante.formats.health import GROWN, Concern, Headline, Level, Maker, worst_first
from rocinante.formats.links import LinkState, LinkView
from rocinante.limits import LINK_SKEW_MS_MAX
from rocinante.server.interfaces import NodeStatus, PeerView
from rocinante.server.monitoring import bounds
from rocinante.server.monitoring.alert_catalog import (
    NO_LEADER,
    PROBLEMS,
    SILENT,
    STARTING,
    alarm_concern,
    concern,
    end_of,
    explained,
)
from rocinante.server.monitoring.anomalies import Grown
from rocinante.server.monitoring.incidents import name_of
from rocinante.server.monitoring.reports import Report
from rocinante.version import __version__

DISK_FAILED: Final = "disk-failed"
"""The kind of event that is recorded when a node exits because its disk has failed."""
_WORDS: Final = {Level.BAD: "Critical", Level.WARN: "Warning", Level.UNKNOWN: "Health unknown"}


class Strain(NamedTuple):
    """The load that a node has sustained over the last few seconds."""

    sync_ms: float = 0.0
    """Latency of a synced log write."""
    ticks_skipped: float = 0.0
    """Skipped ticks per second."""
    lag_entries: float = 0.0
    """Committed entries that this node has not applied yet."""


class _Strained(NamedTuple):
    """The load on a node between two health checks."""

    at_s: float
    sync_ms: float
    lag_entries: float
    ticks_skipped: int
    """Total number of skipped ticks since the node started."""


class Strains:
    """Computes a node's sustained load over a sliding window, so that a single slow second has no effect."""

    def __init__(self) -> None:
        self._looks: deque[_Strained] = deque()
        self.now = Strain()

    def add(self, at_s: float, found: Mapping[str, float], ticks_skipped: int) -> None:
        looks = self._looks
        looks.append(_Strained(at_s, found.get("sync_ms", 0.0), found["lag_entries"], ticks_skipped))
        while len(looks) > 1 and at_s - looks[1].at_s >= bounds.STRAIN_S:
            looks.popleft()
        passed_s = at_s - looks[0].at_s
        if passed_s >= bounds.STRAIN_S:
            skipped = (ticks_skipped - looks[0].ticks_skipped) / passed_s
            _, *later = looks  # the first sample covers the time before the window
            self.now = Strain(min(each.sync_ms for each in later), skipped, min(each.lag_entries for each in later))


def own_concerns(
    status: NodeStatus,
    strain: Strain,
    now_ms: int,
    failed: Mapping[int, str] = MappingProxyType({}),
    directory: str = "",
) -> list[Concern]:
    """Returns the alerts that a node raises about itself and about the peers that it cannot reach. The node reports all
    of them to its peers.

    `failure_messages` holds the final message of each peer that exited because its disk failed. `directory` is a path
    on this node's data disk."""
    name = status.name
    found = [alarm_concern(name, alarm, directory) for alarm in status.alarms]
    if status.not_ready_reason in status.alarms:
        return found  # the alarm already includes the remedy
    if status.role == "not_ready":
        reason = status.not_ready_reason or "not ready"
        level = Level.WARN if reason.startswith(protocol_texts.STARTING) else Level.BAD
        advice = {"advice": "re-enable gRPC"} if reason == protocol_texts.GRPC_DISABLED else {}
        text = f"{name} is not participating in the cluster ({reason})"
        return [concern("not-ready", name, text, level=level, **advice), *found]
    if not status.leader:
        found.append(concern(NO_LEADER, name, f"{name} has no leader"))
    elif status.awaits_first_read and not status.stall:
        found.append(concern(STARTING, name, f"{name} has not served a read since it started"))
    found += _slow(name, strain)
    away = [peer for peer in status.peers if not (peer.connected or _is_unheard(status, peer))]
    return found + [_silent(status, peer, now_ms, failed.get(peer.member.id, "")) for peer in away]


def grown_concerns(grown: Iterable[Grown]) -> list[Concern]:
    """Returns an alert for each backend that has many times more flows than in the previous hour."""
    return [
        concern(
            GROWN,
            each.backend,
            f"{each.backend} has {each.times:.0f} times as many flows as in the previous hour (about {each.flows:,})"
            + _made_by(each.makers),
        )
        for each in grown
    ]


def _made_by(makers: Sequence[Maker]) -> str:
    share = sum(each.share for each in makers)
    return f"; {_listed(each.name for each in makers)} caused {100 * share:.0f} % of the increase" if makers else ""


def may_pass(concern: Concern, now_ms: int) -> bool:
    """Returns whether an alert is probably transient and should not be reported to the peers yet.

    This applies to a recent loss of the leader: a new one is usually elected before the peers read the report. A start
    time of 0 means that the node has just started and does not know it."""
    return concern.kind == NO_LEADER and (not concern.since_ms or now_ms - concern.since_ms < bounds.ELECTING_MS)


def is_recordable(concern: Concern, uptime_ms: int) -> bool:
    """Returns whether one of a node's own alerts should be recorded in its event log.

    A backend surge is not, because it outlasts the leader that reports it. Neither is a normal startup, or a peer that
    a recently started node has never heard from, because the first connection can take many seconds on a busy host."""
    is_connecting = concern.kind == SILENT and not concern.since_ms and uptime_ms < bounds.CONNECTING_MS
    return concern.kind not in (GROWN, STARTING) and not is_connecting


def _is_unheard(status: NodeStatus, peer: PeerView) -> bool:
    """Returns whether this node has just started and has not heard from `peer` yet, so the peer may still be
    healthy."""
    return not peer.connected and peer.heard_ms < 0 and status.uptime_ms < bounds.STARTING_MS


def _slow(name: str, strain: Strain) -> list[Concern]:
    found = []
    if strain.sync_ms > bounds.SYNC_MS_MAX:
        text = f"{name} has a slow disk: a synced write takes {strain.sync_ms:.0f} ms"
        found.append(concern("disk-slow", name, text))
    if strain.ticks_skipped > bounds.TICKS_SKIPPED_MAX:
        found.append(concern("processor-short", name, f"{name} is slow: it is not getting enough CPU time"))
    if strain.lag_entries > bounds.LAG_ENTRIES_MAX:
        found.append(concern("behind", name, f"{name} is {strain.lag_entries:,.0f} log entries behind"))
    return found


def _silent(status: NodeStatus, peer: PeerView, now_ms: int, failed: str) -> Concern:
    since_ms = now_ms - peer.heard_ms if peer.heard_ms >= 0 else 0
    name, other = peer.member.name, dict[str, Any]()
    text = failed or f"{name} is not responding{f': {peer.problem}' if peer.problem else ''}"
    voters = [each for each in status.peers if not each.member.learner]
    majority = (len(voters) + 1) // 2 + 1
    left = 1 + sum(each.connected for each in voters)
    if not (peer.member.learner or left > majority or len(voters) < 2):
        other = {"level": Level.BAD, "runbook": "rocinanteonelossfromstandstill"}
    if failed:
        advice = "free up disk space or replace the disk, then start the node; it does not restart automatically"
        other |= {"advice": advice, "runbook": "a-lost-node"}
    return concern(SILENT, name, text, since_ms=since_ms, **other)


def link_concerns(links: Iterable[LinkView], now_ms: int, own: str = "DATACENTER") -> list[Concern]:
    """Returns the alerts about inbound and outbound replication on the links to other datacenters."""
    found = []
    for link in links:
        name, since_ms = link.datacenter, now_ms - link.since_ms if link.since_ms else 0
        if link.state in (LinkState.DOWN, LinkState.REFUSED):
            text = f"replication from {name} is down: {link.problem or 'no response'}"
            found.append(concern("link-down", name, text, since_ms=since_ms))
        elif link.state is LinkState.PAUSED:
            found.append(concern("link-paused", name, f"replication from {name} is paused", since_ms=since_ms))
        elif link.state is LinkState.STARTING:
            found.append(concern("link-unknown", name, f"the state of replication from {name} is not known yet"))
        elif link.state is LinkState.SYNCING and not _is_old(link.state, link.lag_ms):
            found.append(concern("link-behind", name, f"the flows of {name} are being synchronized", since_ms=since_ms))
        elif _is_old(link.state, link.lag_ms):
            found.append(concern("link-behind", name, f"replication from {name} is lagging"))
        if link.diverged:
            found.append(concern("link-diverged", name, f"the local replica of {name} differs from its source"))
        if abs(link.clock_skew_ms) > LINK_SKEW_MS_MAX:
            skew = f"{abs(link.clock_skew_ms) / 1000:.1f} s {'ahead of' if link.clock_skew_ms > 0 else 'behind'}"
            found.append(concern("link-clock-skew", name, f"the clock of {name} is {skew} this cluster's"))
        found += _outbound_concerns(link, own)
    return found


def _outbound_concerns(link: LinkView, own: str) -> list[Concern]:
    """Returns the alerts about a remote datacenter's replica of the local flows."""
    name, found = link.datacenter, []
    remote = f"rocinante -c {shlex.quote(link.endpoint)}" if link.endpoint else ""
    if link.out_ahead:
        text = f"{name} has a newer replica of the local flows, which this datacenter is recovering"
        found.append(concern("link-out-ahead", name, text))
    if link.out_state is LinkState.PAUSED:
        resume = f"link resume {shlex.quote(own)}"
        # Behind a hub, the endpoint belongs to the hub, where the command would resume a different link.
        command = f"{remote} {resume}" if remote and link.via == name else ""
        text, advice = f"replication to {name} is paused in that datacenter", f"run `rocinante {resume}` in {name}"
        found.append(concern("link-out-paused", name, text, advice=advice, command=command))
    elif link.out_state in (LinkState.DOWN, LinkState.REFUSED) and link.state is not link.out_state:
        command = f"{remote} link list" if remote else ""
        found.append(concern("link-out-down", name, f"replication to {name} is down", command=command))
    elif _is_old(link.out_state, link.out_lag_ms):
        is_down = not {link.state, link.out_state}.isdisjoint((LinkState.DOWN, LinkState.REFUSED))
        remedy = {"advice": PROBLEMS["link-down"].advice, "runbook": PROBLEMS["link-down"].runbook} if is_down else {}
        found.append(concern("link-out-behind", name, f"replication to {name} is lagging", **remedy))
    return found


def _is_old(state: LinkState, lag_ms: int) -> bool:
    """Returns whether the replication lag of a working link exceeds the alert threshold."""
    return lag_ms > (bounds.LINK_OLD_MS if state is LinkState.SYNCING else bounds.LINK_BEHIND_MS)


def agent_concerns(agents: Iterable[AgentView], heard_elsewhere: Iterable[int], now_ms: int) -> list[Concern]:
    """Returns the alerts about agents. `reporting_elsewhere` lists the agents that report to another node but not to
    this one."""
    elsewhere = set(heard_elsewhere)
    found = []
    for agent in agents:
        name = f"{agent.kind} on {agent.host}{f' ({agent.place})' if agent.place else ''}"
        if agent.state is AgentState.SILENT:
            if agent.instance in elsewhere:
                continue
            text = f"agent {name} has stopped reporting"
            found.append(concern("agent-silent", name, text, since_ms=now_ms - agent.heard_ms))
        elif agent.state is AgentState.NOT_READY:
            text = f"agent {name} is not ready: {agent.problem or 'no reason reported'}"
            found.append(concern("agent-not-ready", name, text))
        elif agent.lag_ms > bounds.AGENT_BEHIND_MS:
            text = f"the cluster is accepting writes from agent {name} too slowly or not at all"
            found.append(concern("agent-behind", name, text))
        elif _covers_too_little(agent):
            text = f"only {(agent.coverage or 0) * 100:.1f} % of the flows of {agent.host} would survive a failover"
            found.append(concern("agent-coverage", name, text))
    return found


def _covers_too_little(agent: AgentView) -> bool:
    if agent.coverage is None or agent.up_ms < bounds.COVERAGE_GROWS_MS:
        return False
    return agent.coverage < bounds.COVERAGE_LEAST


def together(
    status: NodeStatus,
    own: Sequence[Concern],
    around: Iterable[Concern],
    told: Mapping[int, Report | None],
    now_ms: int,
) -> tuple[Concern, ...]:
    """Merges the alerts of all nodes into one list without duplicates, most severe first.

    `own_alerts` are this node's alerts, and `external_alerts` are those about links and agents. `peer_reports` holds
    the last report of each peer, or None for a peer that sends none."""
    peers = {peer.member.id: peer for peer in status.peers if peer.connected}
    reports = {peer.member.name: told.get(identifier) for identifier, peer in peers.items()}
    found = [each for each in own if each.kind not in (SILENT, NO_LEADER)]
    found += _without_leader(status, reports)
    found += _unreached(status, own, reports, now_ms)
    for report in reports.values():
        if report is not None:
            found += [each for each in report.concerns if each.kind not in (SILENT, NO_LEADER)]
    found += [_untold(peer) for identifier, peer in peers.items() if told.get(identifier) is None]
    found += [_untold(peer) for peer in status.peers if _is_unheard(status, peer)]
    found += around
    once: dict[tuple[str, str, str], Concern] = {}
    for each in found:
        once.setdefault(name_of(each), each)
    return worst_first(once.values())


def _without_leader(status: NodeStatus, reports: Mapping[str, Report | None]) -> list[Concern]:
    if status.role == "not_ready":
        return []
    if not status.leader and not any(peer.role == "leader" and peer.connected for peer in status.peers):
        text = f"there is no leader in term {status.term}; writes are blocked until one is elected"
        return [concern(NO_LEADER, status.cluster, text)]
    lost = [name for name, report in reports.items() if report and any(e.kind == NO_LEADER for e in report.concerns)]
    names = [status.name, *lost] if not status.leader else lost
    advice = "the node is partitioned from the leader or rejected by it; check the logs of both"
    other = {"advice": advice, "runbook": "rocinantenodewithoutleader"}
    return [concern(NO_LEADER, name, f"{name} has no leader, although the cluster has one", **other) for name in names]


def _unreached(
    status: NodeStatus, own: Sequence[Concern], reports: Mapping[str, Report | None], now_ms: int
) -> list[Concern]:
    """Returns an alert for each unresponsive node, stating whether it is unreachable from all nodes or only from
    some."""
    if status.role == "not_ready":
        return []  # a node that is not ready has closed its own connections
    views = {status.name: own} | {name: report.concerns for name, report in reports.items() if report is not None}
    missed: dict[str, dict[str, Concern]] = {}
    for witness, concerns in views.items():
        for each in concerns:
            if each.kind == SILENT:
                missed.setdefault(each.subject, {})[witness] = each
    found = []
    for subject, witnesses in missed.items():
        worst = max(witnesses.values(), key=lambda each: each.level.rank)
        reached_by = [name for name in views if name not in witnesses and name != subject]
        if reached_by and worst.since_ms < now_ms - bounds.AGREED_MS:
            text = f"{subject} is unreachable from {_listed(witnesses)}, but reachable from {_listed(reached_by)}"
            worst = replace(worst, text=text, level=Level.WARN, advice="check the network between these nodes")
        found.append(worst)
    return found


def _untold(peer: PeerView) -> Concern:
    """Returns the alert for a peer that sends no health report but is not known to be down."""
    name = peer.member.name
    if peer.role == "not_ready":
        return concern("not-ready", name, f"{name} is not participating in the cluster", advice="check the node's log")
    if peer.version in {"", __version__}:  # its first report arrives shortly after it starts
        return concern("untold", name, f"{name} has not reported its health yet", advice="wait for its first report")
    text = f"{name} runs version {peer.version}, which does not report its alarms to other nodes"
    advice = "check the node's own web UI, and finish the upgrade"
    return concern("untold", name, text, advice=advice, runbook="rocinanteversionsdiffer")


def outdated(name: str, report: Report) -> Report:
    """Returns the last report of a connected peer that has stopped updating it, with an alert added and the metrics
    removed."""
    silent = concern("untold", name, f"{name} has stopped reporting its health")
    return replace(report, concerns=(silent, *report.concerns), figures=())


def headline(status: NodeStatus, concerns: tuple[Concern, ...]) -> Headline:
    """Builds the one-line health summary, including the impact on users. `alerts` must be sorted most severe first."""
    connected = f"{1 + sum(peer.connected for peer in status.peers)} of {1 + len(status.peers)} nodes connected"
    leader = status.leader_member()
    state = f"{leader.name} is the leader in term {status.term}, {connected}." if leader else f"{connected}."
    if not concerns:
        return Headline(Level.GOOD, f"Healthy: {state}", (), state)
    worst, *others = concerns = explained(concerns, status)
    more = f" (and {len(others)} more)" if others else ""
    text = f"{_WORDS[worst.level]}: {worst.text}{more}. {worst.effect} {state}"
    return Headline(worst.level, text, concerns, state)


def _listed(names: Iterable[str]) -> str:
    *first, last = names
    return f"{', '.join(first)} and {last}" if first else last


STEADY_MS: Final = dict.fromkeys(
    ("link-down", "link-behind", "link-out-down", "link-out-behind", "link-clock-skew"), bounds.LINK_STEADY_MS
)
"""How long an alert must be absent before it is resolved, by kind. Other kinds are resolved immediately."""


class Change(NamedTuple):
    """The start or the resolution of an alert, with the level and text of the event to record."""
    concern: Concern
    level: Level
    text: str


class Tracker:
    """Tracks when the alerts of one set start and when they are resolved. Owned by one thread; only `with_start_time`
    and `held_alerts` may be called from other threads."""

    def __init__(self) -> None:
        self._lasting: dict[tuple[str, str, str], Concern] = {}
        self._seen_ms: dict[tuple[str, str, str], int] = {}
        """When each active alert was last seen."""

    def look(self, concerns: Iterable[Concern], now_ms: int) -> list[Change]:
        """Updates the set of active alerts and returns those that started or were resolved since the last call. Alerts
        at level `unknown` produce no transitions."""
        now = {name_of(each): each for each in concerns if each.level is not Level.UNKNOWN}
        before = self._lasting
        self._seen_ms |= dict.fromkeys(now, now_ms)
        now |= {name: each for name, each in before.items() if name not in now and self._is_held(name, now_ms)}
        self._seen_ms = {name: self._seen_ms[name] for name in now}
        self._lasting = {
            name: replace(each, since_ms=before[name].since_ms if name in before else each.since_ms or now_ms)
            for name, each in now.items()
        }
        begun = [Change(each, each.level, each.text) for name, each in now.items() if name not in before]
        ended = [Change(each, Level.GOOD, end_of(each)) for name, each in before.items() if name not in now]
        return ended + begun

    def _is_held(self, name: tuple[str, str, str], now_ms: int) -> bool:
        return now_ms - self._seen_ms[name] < STEADY_MS.get(name[0], 0)

    def held(self, found: Iterable[Concern]) -> list[Concern]:
        """Returns the alerts that are absent from `current` but whose resolve delay has not passed yet. Thread-safe."""
        names = set(map(name_of, found))
        held = [each for name, each in self._lasting.items() if name not in names and name[0] in STEADY_MS]
        return [replace(each, text=f"{each.text} (cleared a moment ago)") for each in held]

    def move(self, by_ms: int) -> None:
        """Shifts all stored timestamps after the clock was stepped by `by_ms`, so that alert durations are
        preserved."""
        self._lasting = {name: replace(each, since_ms=each.since_ms + by_ms) for name, each in self._lasting.items()}
        self._seen_ms = {name: at_ms + by_ms for name, at_ms in self._seen_ms.items()}

    @property
    def lasting(self) -> tuple[Concern, ...]:
        return tuple(self._lasting.values())

    def with_since(self, concern: Concern) -> Concern:
        """Returns the alert with the earliest start time that this node knows. For example, a new leader has only just
        tried a link that may have been down for much longer."""
        lasting = self._lasting.get(name_of(concern))
        if lasting is None or 0 < concern.since_ms <= lasting.since_ms:
            return concern
        return replace(concern, since_ms=lasting.since_ms)
