"""A node's view of the health of its cluster. Implements `rocinante.server.interfaces.MonitorPort`.

`run_checks` runs on a thread that is allowed to be slow: once a second while there is activity or a recent health
query, and every five seconds otherwise. It collects the node's metrics, evaluates alerts, records events, and prepares
the health report for the peers. The methods of `MonitorPort` only read, and may be called from any thread."""

from __future__ import annotations

import logging
import math
import threading
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from types import MappingProxyType
from typing import Final

from rocinante.formats.agents import AgentState
from rocinante.formats.health import (
    BUSIEST,
    OF_FLOWS,
    ChangesView,
    Concern,
    Event,
    Headline,
    Incident,
    Level,
    Series,
    TrafficView,
    figures_view,
)
from rocinante.formats.links import LinkState, LinkView
from rocinante.runtime_env import REAL, Surroundings
from rocinante.server.interfaces import NodePort, NodeStatus
from rocinante.server.monitoring import bounds
from rocinante.server.monitoring.alert_catalog import concern
from rocinante.server.monitoring.anomalies import Changes, Grown
from rocinante.server.monitoring.event_log import EarlyEvents, EventLog, told_once, write_anew
from rocinante.server.monitoring.health_checks import (
    DISK_FAILED,
    Strains,
    Tracker,
    agent_concerns,
    grown_concerns,
    headline,
    is_recordable,
    link_concerns,
    may_pass,
    outdated,
    own_concerns,
    together,
)
from rocinante.server.monitoring.incidents import Incidents
from rocinante.server.monitoring.reports import Report, cut, decode_report, encode_report
from rocinante.server.monitoring.stats import Counts, Latencies, Meter, in_order
from rocinante.server.monitoring.stats_history import History
from rocinante.server.monitoring.top_talkers import Traffic
from rocinante.version import __version__

logger = logging.getLogger(__name__)
_OF_STATE: Final = frozenset({"link-down", "link-paused"})
_EVENTS_FILE: Final = "events.jsonl"
_EARLY_FILE: Final = "early-events.jsonl"
_HISTORY_FILE: Final = "history"


class Monitor:
    """Collects a node's metrics, evaluates alerts, records events, and exchanges health reports with the peers."""

    def __init__(
        self,
        node: NodePort,
        own: int,
        counts: Callable[[], Counts] = Counts,
        around: Surroundings = REAL,
        cluster_ms: Callable[[], int] | None = None,
    ) -> None:
        """Creates a monitor. `cluster_ms` returns the cluster time, or 0 until this node knows it. By default, the time
        is always known."""
        self._node = node
        self._cluster_ms = cluster_ms or node.now_ms
        self._own = own
        self._counts = counts
        self._around = around
        self.latencies = Latencies(around.monotonic)
        self._meter = Meter(around.monotonic, self.latencies)
        self._meter.measures_process = around is REAL
        self._events, self._early = EventLog(own), EarlyEvents()
        self._history = History()
        self._traffic = Traffic(node.state, node.now_ms, around.monotonic)
        self._changes = Changes(self._traffic, around.monotonic)
        self._own_tracker, self._around_tracker = Tracker(), Tracker()
        self._notes: deque[tuple[str, Level, str]] = deque()
        """Events queued by other threads, which the next check records."""
        self._told_events: dict[bool, tuple[object, Sequence[Event], Incidents]] = {}
        """Cached result of `_get_timeline`, with a key that identifies the events it was built from."""
        self._strain = Strains()
        self._figures: tuple[float, ...] = ()
        self._decoded: dict[int, tuple[bytes, Report | None, float]] = {}
        """The last report of each peer, encoded and decoded, and the time at which it arrived."""
        self._gone: dict[int, bytes] = {}
        """The last report of each disconnected peer."""
        self._last: NodeStatus | None = None
        self._looked_at = 0, 0.0
        """This node's time and the monotonic time at the last check."""
        self._signs: object = None
        self._asked_s = -math.inf
        """Time of the last health query."""
        self._serves_watched = False
        """Whether the web UI of another node is being viewed."""
        self._unsent = 0
        self._directory: Path | None = None
        self._began_s = self._saved_at = around.monotonic()
        self._saving = threading.Lock()
        self.report = b""
        """The encoded health report for the peers, as of the last check."""

    # --- lifecycle

    def keep_in(self, directory: Path) -> None:
        """Loads the events and metrics history that a previous run saved in `directory`, and saves them there from now
        on. Must be called before the first check."""
        try:
            directory.mkdir(mode=0o700, exist_ok=True)
        except OSError as error:
            logger.warning("cannot create the monitoring directory; events and metrics history are kept in memory only: %s", error)
            return
        self._directory = self._meter.directory = directory
        self._events.keep_in(directory / _EVENTS_FILE)
        self._early.keep_in(directory / _EARLY_FILE)
        self._history.read(directory / _HISTORY_FILE)

    def begin(self) -> None:
        name = self._node.status().name
        mine = [event for event in self._events.since(0) if event.node == self._own] + self._early.shown()
        text = f"{name} started (version {__version__})"
        if mine and mine[-1].kind != "stopped":
            self._happened("started", Level.WARN, f"{text} after an unclean shutdown")
        else:
            self._happened("started", Level.INFO, text)

    def end(self) -> None:
        """Records a clean shutdown of the node. Blocks until the files have been written."""
        self._take_notes()
        self._happened("stopped", Level.INFO, f"{self._node.status().name} stopped")
        self.save(with_history=True)

    def fail(self, error: str) -> None:
        """Records that this node is exiting because its disk has failed, and includes that in the next report to the
        peers."""
        status = self._node.status()
        text = f"{status.name} has exited because its disk failed ({error})"
        self._happened(DISK_FAILED, Level.BAD, text)
        self._settle(self._time_ms() or self._node.now_ms())  # last chance to timestamp them
        told = {peer: report for peer, report in self._told(status).items() if report is not None}
        ended = concern("not-ready", status.name, text, level=Level.BAD)
        self._prepare([ended], told or {self._own: Report()})  # assume that peers without a report have no events

    def note(self, kind: str, text: str, level: Level = Level.INFO) -> None:
        """Queues an event of this node for recording. Thread-safe and very cheap."""
        self._notes.append((kind, level, text))

    # --- periodic checks

    def look_if_due(self, signs: object) -> None:
        """Runs the health checks if `fingerprint` has changed or there was a recent health query. Otherwise they run
        only occasionally, so that an idle node uses almost no CPU.

        `fingerprint` covers the node's role, leader, peers and alarms."""
        now_s = self._around.monotonic()
        is_awaited = self._is_watched or self._serves_watched or self._notes or self._early
        if signs != self._signs or is_awaited or now_s - self._looked_at[1] >= bounds.LOOK_S:
            self._signs = signs
            self.look()

    @property
    def _is_watched(self) -> bool:
        return self._around.monotonic() - self._asked_s < bounds.ASKED_S

    def look(self) -> None:
        """Collects metrics, evaluates alerts, records events, and prepares the report for the peers. Logs errors
        instead of raising them."""
        try:
            self._look()
        except Exception:  # the caller has other work to do, such as expiring leases
            logger.exception("health check failed with an unexpected error")

    def _look(self) -> None:
        status, now_ms = self._node.status(), self._now_ms()
        links = self._node.links.views()
        counts = self._counts()
        found = self._meter.look(status, counts, links)
        self._figures = in_order(found)
        self._strain.add(self._looked_at[1], found, counts.ticks_skipped)
        self._hear_last_words(status)
        told = self._told(status)
        self._serves_watched = any(report.watched for report in told.values() if report is not None)
        self._keep(told)
        if self._node.state.time_corrections and self._cluster_ms():
            self._events.drop_after(now_ms + bounds.EVENT_AHEAD_MS_MAX)
        self._take_notes()
        self._compare(status, counts)
        own = self._own_concerns(status, now_ms)
        self._track(status, own, now_ms)
        self._traffic.forget()
        busiest = self._changes.look(status.flows, self._last_busiest)
        if busiest and status.leader == status.id:
            name, text = busiest
            self._happened(BUSIEST, Level.INFO, text, name)
        self._prepare(own, told)
        self._save_if_due()

    def _now_ms(self) -> int:
        """Returns this node's time. If the clock was stepped since the last check, shifts the start times of alerts so
        that their durations are preserved."""
        now_ms, now_s = self._node.now_ms(), self._around.monotonic()
        before_ms, before_s = self._looked_at
        jump_ms = now_ms - before_ms - int(1000 * (now_s - before_s))
        if before_ms and abs(jump_ms) > bounds.CLOCK_JUMP_MS:
            self._own_tracker.move(jump_ms)
            self._around_tracker.move(jump_ms)
        self._looked_at = now_ms, now_s
        return now_ms

    def _told(self, status: NodeStatus) -> dict[int, Report | None]:
        """Returns the last health report of each connected peer, or None for a peer without a usable report."""
        found, now_s = {}, self._around.monotonic()
        for peer in status.peers:
            if not peer.connected:
                self._decoded.pop(peer.member.id, None)
                continue
            known = self._decoded.get(peer.member.id)
            if known is None or known[0] != peer.report:
                known = self._decoded[peer.member.id] = peer.report, decode_report(peer.report), now_s
            _, report, came_s = known
            is_old = peer.is_report_overdue or now_s - came_s > bounds.REPORT_OLD_S
            found[peer.member.id] = outdated(peer.member.name, report) if is_old and report else report
        return found

    def _hear_last_words(self, status: NodeStatus) -> None:
        """Merges the events from the final report of each disconnected peer, because they may explain why it went
        away."""
        for peer in status.peers:
            if peer.connected:
                self._gone.pop(peer.member.id, None)
            elif peer.report != self._gone.get(peer.member.id, b""):
                self._gone[peer.member.id] = peer.report
                if report := decode_report(peer.report):
                    self._events.learn(report.told)

    def _keep(self, told: Mapping[int, Report | None]) -> None:
        """Stores the events from the peers' reports and, once the cluster time is known, the metrics of all nodes."""
        reports = {peer: report for peer, report in told.items() if report is not None}
        for report in reports.values():
            self._events.learn(report.told)
        now_ms = self._time_ms()
        if not now_ms:
            return
        self._history.add(self._own, now_ms, self._figures)
        for peer, report in reports.items():
            self._history.add(peer, now_ms, report.figures)
        if self._early and not self._lacks_own(reports.values()):
            self._settle(now_ms)

    def _settle(self, now_ms: int) -> None:
        """Timestamps the buffered early events and moves them to the event log."""
        for event in self._early.take(now_ms, self._around.monotonic(), self._began_s):
            self._events.happened(event)

    def _time_ms(self) -> int:
        """Returns the cluster time, or 0 if it is not known yet. After startup, a peer's report can supply it before
        the leader does."""
        if now_ms := self._cluster_ms():
            return now_ms
        now_s = self._around.monotonic()
        told = [(report.now_ms, came_s) for _, report, came_s in self._decoded.copy().values() if report is not None]
        return max((said_ms + int(1000 * (now_s - came_s)) for said_ms, came_s in told if said_ms), default=0)

    def _lacks_own(self, reports: Iterable[Report]) -> bool:
        """Returns whether a peer has events of this node's previous runs that are missing locally and may still
        arrive."""
        known_ms = self._events.known().get(self._own, 0)
        is_waiting = self._around.monotonic() - self._began_s < bounds.OWN_EVENTS_WAIT_S
        return is_waiting and any(report.known.get(self._own, 0) > known_ms for report in reports)

    def _take_notes(self) -> None:
        while self._notes:
            self._happened(*self._notes.popleft())

    def _happened(self, kind: str, level: Level, text: str, subject: str = "") -> None:
        name = self._node.status().name
        event = Event(self._own, self._node.now_ms(), name, kind, level, subject or name, cut(text))
        if self._cluster_ms() and not self._early:
            self._events.happened(event)
        else:
            self._early.add(event, self._around.monotonic(), self._around.wall_ms())

    def _compare(self, status: NodeStatus, counts: Counts) -> None:
        """Records an event for each change in the node's status since the last check."""
        before, self._last = self._last, status
        unsent, self._unsent = self._unsent, counts.snapshots_unsent
        if counts.snapshots_unsent > unsent:
            self._happened("snapshot-failed", Level.WARN, "failed to send a snapshot to a node that needs it")
        if before is None:
            return
        if before.grpc_enabled != status.grpc_enabled:
            word = "enabled" if status.grpc_enabled else "disabled"
            self._happened("grpc", Level.INFO, f"gRPC was {word} on {status.name}")
        if status.leader != status.id:
            return
        if (before.leader, before.term) != (status.leader, status.term):
            former = before.leader_member()
            after = f", replacing {former.name}" if former is not None and former.id != status.id else ""
            self._happened("leader", Level.INFO, f"{status.name} became the leader in term {status.term}{after}")
        if before.rules != status.rules:
            text = f"cluster version upgraded to {status.rules}; nodes of older versions are now rejected"
            self._happened("rules", Level.INFO, text)
        self._compare_members(before, status)

    def _compare_members(self, before: NodeStatus, status: NodeStatus) -> None:
        old = {peer.member.id: peer.member for peer in before.peers}
        new = {peer.member.id: peer.member for peer in status.peers}
        for identifier, member in new.items():
            known = old.get(identifier)
            if known is None:
                kind = "a learner" if member.learner else "a voter"
                self._happened("members", Level.INFO, f"{member.name} ({member.endpoint}) was added as {kind}")
            elif known.learner and not member.learner:
                self._happened("members", Level.INFO, f"{member.name} was promoted to voter")
        for identifier, member in old.items():
            if identifier not in new:
                self._happened("members", Level.INFO, f"{member.name} ({member.endpoint}) was removed")

    def _track(self, status: NodeStatus, own: Sequence[Concern], now_ms: int) -> None:
        """Records events when alerts start and when they are resolved.

        Only the leader records events for links and agents, but every node tracks when it first saw each alert. A node
        that has just started records nothing, because it has not found its leader and peers yet."""
        if status.uptime_ms < bounds.STARTING_MS:
            return
        changes = self._own_tracker.look((each for each in own if is_recordable(each, status.uptime_ms)), now_ms)
        shared = self._concerns_around(status, now_ms) + grown_concerns(self._changes.grown)
        around = self._around_tracker.look(shared, now_ms)
        if status.leader == status.id:
            changes += around
        for change in changes:
            self._happened(change.concern.kind, change.level, change.text, change.concern.subject)

    def _own_concerns(
        self, status: NodeStatus, now_ms: int, failed: Mapping[int, str] = MappingProxyType({})
    ) -> list[Concern]:
        directory = str(self._directory.parent) if self._directory else ""
        found = own_concerns(status, self._strain.now, now_ms, failed, directory)
        return found + [self._around_tracker.with_since(each) for each in grown_concerns(self._grown(status))]

    def _grown(self, status: NodeStatus) -> Sequence[Grown]:
        """Returns the backends whose flow count has surged. Empty on followers, because only the leader reports
        surges."""
        return self._changes.grown if status.leader == status.id else ()

    def _concerns_around(self, status: NodeStatus, now_ms: int) -> list[Concern]:
        agents = self._node.agents.views()
        silent = {agent.instance: agent.heard_ms for agent in agents if agent.state is AgentState.SILENT}
        heard = self._heard_elsewhere(status, silent) if silent else ()
        of_links = link_concerns(self._node.links.views(), now_ms, status.datacenter)
        return [*of_links, *agent_concerns(agents, heard, now_ms)]

    def _heard_elsewhere(self, status: NodeStatus, silent: Mapping[int, int]) -> set[int]:
        """Returns the agents that have stopped reporting to this node but still report to another one.

        An agent reports to every node. A peer therefore counts as receiving its reports if the peer has been up for at
        least as long as the agent has been silent here, and does not list it as silent."""
        heard = set()
        for report in self._told(status).values():
            if report is None:
                continue
            up_ms = figures_view(report.figures)["uptime_ms"] or 0
            heard |= {each for each, since in silent.items() if since < up_ms and each not in report.silent_agents}
        return heard

    def _reported(self, concerns: Sequence[Concern]) -> tuple[Concern, ...]:
        lasting = map(self._own_tracker.with_since, concerns)
        return tuple(replace(each, text=cut(each.text)) for each in lasting if not may_pass(each, self._looked_at[0]))

    def refresh_report(self) -> None:
        """Updates the alerts in the health report. May be called from any thread, because the thread that runs the
        checks may have stalled."""
        concerns = self._reported(self._own_concerns(self._node.status(), self._node.now_ms()))
        self.report = encode_report(replace(decode_report(self.report) or Report(), concerns=concerns))

    def _prepare(self, concerns: Sequence[Concern], told: Mapping[int, Report | None]) -> None:
        silent = [view.instance for view in self._node.agents.views() if view.state is AgentState.SILENT]
        self.report = encode_report(
            Report(
                self._reported(concerns),
                self._figures,
                self._events.missing([report.known for report in told.values() if report is not None]),
                self._events.known(),
                frozenset(silent),
                self._cluster_ms(),
                self._is_watched,
            )
        )

    def _save_if_due(self) -> None:
        """Saves new events, and the metrics history when it is due, on a separate thread so that a hung disk blocks
        nothing else."""
        if self._directory is None:
            return
        is_due = self._around.monotonic() - self._saved_at >= bounds.HISTORY_SAVE_S
        if (is_due or self._events.has_unwritten or self._early.has_unwritten) and not self._saving.locked():
            if is_due:
                self._saved_at = self._around.monotonic()
            with suppress(RuntimeError):  # thread limit reached; a later save will include this data
                threading.Thread(target=self.save, args=(is_due,), name="monitor-save", daemon=True).start()

    def save(self, with_history: bool = False) -> None:
        """Writes new events, and optionally the metrics history, to their files. Blocks on disk I/O."""
        directory = self._directory
        if directory is None:
            return
        with self._saving:
            try:
                self._events.write()
                self._early.write()
                if with_history:
                    write_anew(directory / _HISTORY_FILE, self._history.encoded())
            except OSError as error:
                logger.warning("failed to write events and metrics history: %s", error)

    def _last_busiest(self) -> str:
        event = self._events.last(BUSIEST)
        return event.subject if event is not None else ""

    # --- MonitorPort

    def headline(self, *, with_flows: bool = True) -> Headline:
        self._asked_s = self._around.monotonic()
        status, now_ms = self._node.status(), self._node.now_ms()
        gone = [self._events.newest(peer.member.id) for peer in status.peers if not peer.connected]
        failed = {event.node: event.text for event in gone if event is not None and event.kind == DISK_FAILED}
        own = [self._own_tracker.with_since(each) for each in self._own_concerns(status, now_ms, failed)]
        around = [self._around_tracker.with_since(each) for each in self._concerns_around(status, now_ms)]
        around += self._around_tracker.held(around)
        all_concerns = together(status, own, around, self._told(status), now_ms)
        return headline(status, tuple(each for each in all_concerns if with_flows or each.kind not in OF_FLOWS))

    def growth(self) -> float:
        return max((each.times for each in self._grown(self._node.status())), default=0.0)

    def figures(self) -> Mapping[int, Mapping[str, float | None]]:
        told = {peer: report.figures for peer, report in self._told(self._node.status()).items() if report is not None}
        return {node: figures_view(values) for node, values in ({self._own: self._figures} | told).items()}

    def events(self, since_ms: int, limit: int, *, with_flows: bool = True) -> Sequence[Event]:
        events, _ = self._all_events(with_flows)
        found = [event for event in events if event.at_ms >= since_ms]
        return found[-limit:] if limit else found

    def incidents(self, since_ms: int, limit: int, *, with_flows: bool = True) -> Sequence[Incident]:
        _, incidents = self._all_events(with_flows)
        lasting = self.headline(with_flows=with_flows).concerns
        found = [each for each in incidents.beside(lasting) if not each.to_ms or each.to_ms >= since_ms]
        return found[-limit:] if limit else found

    def _all_events(self, with_flows: bool) -> tuple[Sequence[Event], Incidents]:
        """Returns all events and the incidents built from them. The result is cached, because the web UI polls often
        and the events rarely change."""
        these = self._events.known(), len(self._early)
        known = self._told_events.get(with_flows)
        if known is None or known[0] != these:
            kept = [*self._events.since(0), *self._early.shown()]
            events = told_once(event for event in kept if with_flows or event.kind not in OF_FLOWS)
            known = self._told_events[with_flows] = these, events, Incidents(events)
        return known[1:]

    def history(self, span_ms: int, names: Sequence[str], points_max: int) -> Series:
        return self._history.series(span_ms, self._node.now_ms(), names, points_max)

    def links(self) -> tuple[LinkView, ...]:
        now_ms = self._node.now_ms()
        views = self._node.links.views()
        since_ms = {each.subject: each.since_ms for each in self._around_tracker.lasting if each.kind in _OF_STATE}
        return tuple(
            replace(view, since_ms=max(view.since_ms, now_ms - since_ms[view.datacenter]))
            if view.datacenter in since_ms and view.state not in (LinkState.LIVE, LinkState.SYNCING)
            else view
            for view in views
        )

    def traffic(self, by: str) -> TrafficView:
        return self._traffic.view(by)

    def changes(self) -> ChangesView:
        return self._changes.view

    def busiest_since(self, backend: str) -> int:
        event = self._events.last(BUSIEST)
        return event.at_ms if event is not None and event.subject == backend else 0
