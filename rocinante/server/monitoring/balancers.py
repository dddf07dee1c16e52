"""The registry of the load balancers that use a flow affinity.

Balancers report like other agents, but there may be thousands. Each therefore reports to only one node, which relays
the reports to its peers in one batch per second (`NodeInfo.balancers`). Every node thus knows the whole fleet.

A balancer that stops reporting is listed as silent, unless that is no evidence of a fault:

- It closed. Its entry remains as a tombstone, because an earlier report may still arrive through another node.
- It has no signal handler that could report a SIGTERM (`ends_with_connection`), and its host closed the connection of
  its last report. If the process still runs, its next report lists it again.
- A new process with its name started on its host after its last report. Each new process replaces only one.
- The operator has said that it is gone (`backend forget`).
- This node missed a batch since its last report, which may have said that it closed."""

import math
import threading
from collections import defaultdict
from collections.abc import Callable, Container
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from google.protobuf.message import DecodeError

from rocinante.errors import InvalidArgument
from rocinante.flows.session import try_abbreviate
from rocinante.formats.agents import (
    AGENT_SILENT_MS,
    BALANCER_KIND,
    AgentView,
    agent_from_message,
    agent_to_fields,
    validate_agent_report,
)
from rocinante.formats.balancers import COUNTER_NAMES
from rocinante.pb.v1 import cluster_pb2 as pb
from rocinante.server.monitoring import constants

_SILENT_S: Final = AGENT_SILENT_MS / 1000
_PRESUMED_EXIT_S: Final = _SILENT_S - 5
"""If the transport hides its connections, silence counts as an exit after this time, which leaves time to relay it."""


@dataclass(slots=True)
class _Entry:
    view: AgentView
    heard_s: float
    last_ready_s: float
    """When the balancer last reported that it was ready, or else first reported."""
    has_closed: bool = False
    may_have_closed: bool = False
    has_replaced_another: bool = False
    direct_report: _DirectReport | None = None
    """Set if the balancer ends with its connection, and sent its last report to this node."""

    @property
    def started_s(self) -> float:
        return self.heard_s - self.view.up_ms / 1000

    def view_at(self, now_s: float) -> AgentView:
        return replace(self.view, last_contact_ms=int(1000 * (now_s - self.heard_s)))


class _DirectReport(NamedTuple):
    request: pb.TellAgentRequest
    has_exited: Callable[[], bool] | None


class _RelayPosition(NamedTuple):
    sequence: int
    received_s: float


class BalancerRegistry:
    """The latest report of each balancer, in memory. Thread-safe. `clock` returns monotonic seconds."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._started_s = clock()
        self._lock = threading.Lock()
        self._entries: dict[int, _Entry] = {}
        """By instance. The entry that was updated last is last."""
        self._totals = dict.fromkeys(COUNTER_NAMES, 0)
        self._unrelayed: list[tuple[pb.TellAgentRequest, float]] = []
        self._unrelayed_bytes = 0
        self._sequence = 0
        self._relay_positions: dict[int, _RelayPosition] = {}
        self._missed_s = -math.inf

    def record_gap(self) -> None:
        """Records that this node may have missed reports until now, for example because it was not running."""
        self._missed_s = self._clock()

    @property
    def is_complete(self) -> bool:
        """Whether every running balancer has had time to report since the last gap."""
        return self._clock() - self._missed_s >= constants.BALANCER_ROUND_S

    def record_report(self, request: pb.TellAgentRequest, has_exited: Callable[[], bool] | None = bool) -> None:
        """Stores a report that a balancer sent to this node, and queues it for the peers. Raises InvalidArgument.

        `has_exited` returns whether the balancer has closed the connection. It is None if the transport cannot tell."""
        now_s = self._clock()
        with self._lock:
            watches_connection = request.ends_with_connection and not request.ends
            self._store(request, now_s, _DirectReport(request, has_exited) if watches_connection else None)
            self._queue_for_peers(request, now_s)

    def _queue_for_peers(self, request: pb.TellAgentRequest, now_s: float) -> None:
        size = request.ByteSize()
        if self._unrelayed_bytes + size <= constants.BALANCER_RELAY_BYTES_MAX:
            self._unrelayed.append((request, now_s))
            self._unrelayed_bytes += size
        else:
            self._sequence += 1  # tells the peers that they missed a report

    def _detect_exits(self, now_s: float) -> None:
        for entry in self._entries.values():
            if (report := entry.direct_report) is None:
                continue
            if report.has_exited() if report.has_exited else now_s - entry.heard_s > _PRESUMED_EXIT_S:
                self._close(entry, report.request.balancer, now_s)

    def _close(self, entry: _Entry, balancer: pb.Agent, now_s: float) -> None:
        entry.has_closed = True
        entry.direct_report = None
        self._queue_for_peers(pb.TellAgentRequest(balancer=balancer, ends=True), now_s)

    def forget(self, host: str | None, *, is_absent: bool, services: Container[str] | None = None) -> list[AgentView]:
        """Treats the silent balancers of a host, or of all hosts, as closed, and returns them. One that still runs is
        listed again with its next report.

        `is_absent` means that their status reports are already silent, so that one missed report is enough.
        `services` limits the balancers to those with these stored names."""
        now_s = self._clock()
        silent_s = constants.BALANCER_ROUND_S if is_absent else _SILENT_S
        entries = [
            entry
            for entry in self._list_entries(now_s)
            if now_s - entry.heard_s > silent_s and (host is None or host.lower() == entry.view.host.lower())
            if services is None or try_abbreviate(entry.view.name) in services
        ]
        with self._lock:
            for entry in entries:
                self._close(entry, pb.Agent(**agent_to_fields(entry.view)), now_s)
        return [entry.view for entry in entries]

    def _store(self, request: pb.TellAgentRequest, heard_s: float, direct_report: _DirectReport | None = None) -> None:
        view = agent_from_message(request.balancer)
        validate_agent_report(view)
        if view.kind != BALANCER_KIND:
            raise InvalidArgument("balancer.kind", f"must be {BALANCER_KIND!r}, got {view.kind!r}")
        previous = self._entries.get(view.instance)
        if previous is not None and previous.view.name != view.name:  # the permission to report depends on the name
            raise InvalidArgument("balancer.instance", "belongs to a balancer with another name")
        if previous is not None and (view.up_ms, request.ends) < (previous.view.up_ms, previous.has_closed):
            return
        entry = _Entry(view, heard_s, last_ready_s=heard_s, has_closed=request.ends, direct_report=direct_report)
        if previous is not None:
            del self._entries[view.instance]
            entry.has_replaced_another = previous.has_replaced_another
            if not view.ready:
                entry.last_ready_s = previous.last_ready_s
            for name in COUNTER_NAMES:
                self._totals[name] += max(0, getattr(view, name) - getattr(previous.view, name))
        elif view.up_ms < AGENT_SILENT_MS:  # the counts of an older process would appear as a sudden burst
            for name in COUNTER_NAMES:
                self._totals[name] += getattr(view, name)
        self._entries[view.instance] = entry
        if len(self._entries) > constants.BALANCERS_MAX:
            del self._entries[next(iter(self._entries))]

    # --- between nodes

    def take_relay(self) -> bytes:
        """Returns the encoded reports that arrived since the last call, which must be sent to all peers."""
        with self._lock:
            now_s = self._clock()
            self._detect_exits(now_s)
            self._sequence += bool(self._unrelayed)
            relay = pb.BalancerRelay(
                sequence=self._sequence,
                reports=[request for request, _ in self._unrelayed],
                ages_ms=[int(1000 * (now_s - heard_s)) for _, heard_s in self._unrelayed],
            )
            self._unrelayed = []
            self._unrelayed_bytes = 0
        encoded: bytes = relay.SerializeToString()
        return encoded

    def record_relay(self, peer: int, encoded: bytes) -> None:
        """Stores the reports that a peer relayed. Anything malformed is ignored."""
        try:
            relay = pb.BalancerRelay.FromString(encoded)
        except DecodeError:
            return
        now_s = self._clock()
        with self._lock:
            last = self._relay_positions.get(peer) or _RelayPosition(0, self._started_s)
            self._relay_positions[peer] = _RelayPosition(relay.sequence, now_s)
            if relay.sequence != last.sequence + bool(relay.reports):
                self._missed_s = now_s
                for entry in self._entries.values():
                    entry.may_have_closed |= entry.heard_s > last.received_s - _SILENT_S
            for request, age_ms in zip(relay.reports, relay.ages_ms, strict=False):
                with suppress(InvalidArgument):
                    self._store(request, now_s - age_ms / 1000)

    # --- queries

    def list_reports(self) -> list[AgentView]:
        now_s = self._clock()
        return [entry.view_at(now_s) for entry in self._list_entries(now_s)]

    def list_problems(self) -> list[AgentView]:
        """Returns the balancers that are silent, have recent conflicts, or have not been ready for longer than a start
        or an election takes. Until then, a balancer is returned as ready."""
        now_s = self._clock()
        problems = []
        for entry in self._list_entries(now_s):
            is_failing = entry.heard_s - entry.last_ready_s > constants.BALANCER_NOT_READY_S
            if is_failing or entry.view.recent_conflicts or now_s - entry.heard_s > _SILENT_S:
                problems.append(replace(entry.view_at(now_s), ready=not is_failing))
        return problems

    def totals(self) -> dict[str, int]:
        """Returns the fleet's counters since this node started. They do not decrease when a balancer exits."""
        with self._lock:
            return dict(self._totals)

    def _list_entries(self, now_s: float) -> list[_Entry]:
        with self._lock:
            self._detect_exits(now_s)
            silent = []
            for entry in [entry for entry in self._entries.values() if now_s - entry.heard_s > _SILENT_S]:
                if entry.has_closed or entry.may_have_closed or now_s - entry.heard_s > constants.BALANCER_REPORT_TTL_S:
                    del self._entries[entry.view.instance]
                else:
                    silent.append(entry)
            if silent:
                self._drop_restarted(silent)
            return [entry for entry in self._entries.values() if not entry.has_closed]

    def _drop_restarted(self, silent: list[_Entry]) -> None:
        """Pairs each silent balancer with the first unpaired process that started after its last report."""
        candidates: dict[tuple[str, str], list[_Entry]] = defaultdict(list)
        for entry in sorted(self._entries.values(), key=lambda entry: -entry.started_s):
            if not entry.has_replaced_another:
                candidates[entry.view.name, entry.view.host].append(entry)
        for entry in sorted(silent, key=lambda entry: entry.heard_s):
            successors = candidates[entry.view.name, entry.view.host]
            while successors and successors[-1].started_s <= entry.heard_s:
                successors.pop()
            if successors:
                successors.pop().has_replaced_another = True
                del self._entries[entry.view.instance]
