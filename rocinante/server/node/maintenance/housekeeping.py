"""The `housekeeping` thread, which runs periodic tasks about once per second.

It sends this node's role and progress to the peers, checks the quotas, and releases the memory of emptied tables. On
the leader it also proposes the cluster time and finds expired flows and stick table entries. Their removal goes through
the log like any other command, so that all replicas remove the same items."""

from __future__ import annotations

import logging
import struct
import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import Final, Protocol

from rocinante.errors import RocinanteError
from rocinante.pb.etcd import rpc_pb2
from rocinante.runtime_env import REAL, Surroundings
from rocinante.server.interfaces import Outcome
from rocinante.server.node import bounds
from rocinante.server.node.maintenance.cluster_clock import ClusterClock
from rocinante.server.node.maintenance.expiry import FlowExpiry, LeaseExpiry, StickExpiry, UptimeCounter
from rocinante.state import time_correction
from rocinante.state.command import Kind
from rocinante.state.machine import StateMachine

logger = logging.getLogger(__name__)

_U64: Final = struct.Struct(">Q")


class _Propose(Protocol):
    def __call__(self, kind: Kind, body: bytes) -> Future[Outcome]: ...


class Housekeeping:
    """Runs a node's periodic tasks on a background thread: peer updates, quota checks, expiry and clock proposals."""

    def __init__(
        self,
        state: StateMachine,
        clock: ClusterClock,
        *,
        propose: _Propose,
        leads: Callable[[], bool],
        tell_peers: Callable[[], None],
        check_room: Callable[[], None],
        keep_revisions: Callable[[], int],
        around: Surroundings = REAL,
    ) -> None:
        self._state = state
        self._clock = clock
        self._propose_plain = propose
        self._corrections = clock.corrections
        """Number of cluster time corrections, recorded before the current iteration read the time."""
        self._leads = leads
        self._tell_peers = tell_peers
        self._check_room = check_room
        self._keep_revisions = keep_revisions
        self._monotonic = around.monotonic
        self._stopped = threading.Event()
        self._wake = threading.Event()
        """Set when there is work to do before the next round."""
        self._thread = threading.Thread(target=self._run, name="housekeeping", daemon=True)
        self._led = self._is_time_due = False
        self._said = 0.0
        """Monotonic time at which this node last proposed the cluster time."""
        self._next_round = 0.0
        self._expiry_s = 0.0
        """Duration of the last expiry command."""
        how = state, self._propose, around.monotonic, self._ended
        self.flows, self.sticks = FlowExpiry(*how), StickExpiry(*how)
        self._leases, self._uptime = LeaseExpiry(*how), UptimeCounter(*how)
        """`_lease_expiry` is used at cluster version 2, and `_uptime` from version 3 on."""
        self.released_bytes = 0
        self.steps = 0
        """Progress counter for the health monitor. Counts iterations and the steps within long iterations."""

    def start(self) -> None:
        self._thread.start()

    def stop(self, timeout_s: float) -> None:
        self._stopped.set()
        self._wake.set()
        if self._thread.is_alive():
            self._thread.join(timeout_s)

    def announce_time(self) -> None:
        """Schedules a proposal of the cluster time without waiting for the next round. Thread-safe."""
        self._is_time_due = True
        self._wake.set()

    def _propose(self, kind: Kind, body: bytes) -> Future[Outcome]:
        return self._propose_plain(*time_correction.fenced(self._corrections, kind, body))

    def _run(self) -> None:
        while not self._stopped.is_set():
            self._wake.wait(self.wait_s())
            self._wake.clear()
            try:
                self.turn()
            except RocinanteError as error:
                logger.debug("housekeeping: %s", error)  # no leader, or the ingress queue is full; the next round retries
            except Exception:  # keep the thread alive; the next round may succeed
                logger.exception("housekeeping failed")

    def wait_s(self) -> float:
        """Returns the number of seconds until the next housekeeping iteration."""
        interval_s = bounds.EXPIRE_INTERVAL_MS / 1000
        now = self._monotonic()
        self._next_round = self._next_round or now + interval_s
        look_s = bounds.UPTIME_LOOK_MS / 1000 if self._leads() and self._uptime.is_urgent else interval_s
        return max(0.0, min(self._next_round - now, look_s))

    def turn(self) -> None:
        """Runs a full housekeeping round if one is due, and otherwise only the urgent tasks. Raises `RocinanteError` if
        the work cannot be done at the moment."""
        self.steps += 1
        now = self._monotonic()
        self._corrections = self._clock.corrections
        if now >= self._next_round:
            self._next_round = now + bounds.EXPIRE_INTERVAL_MS / 1000
            self.round()
        elif self._is_time_due and self._leads():
            self._lead()
        elif self._leads():
            self._expire_leases()
            self.sticks.step(self._clock.now_ms())
            if self.flows.waits:
                self._expire_flows()

    def round(self) -> None:
        """Runs the tasks that are due every `EXPIRE_INTERVAL_MS`. Raises `RocinanteError` if they cannot be done at the
        moment."""
        try:
            self._check_room()
        finally:
            self._tell_peers()  # must follow the check, which updates the health report
        self._release_memory()
        if self._leads():
            self._lead()
        else:
            self._led = False
            self._clock.follow()
            if not self._state.rules.by_uptime:
                self._leases.follow(self._clock.now_ms())
            self._state.links.began_ms = self._clock.began_ms

    def _release_memory(self) -> None:
        for released in self._state.release_memory():
            self.released_bytes += released
            self.steps += 1
            if self._pause(bounds.FLOW_RELEASE_PAUSE_S):
                return

    def _pause(self, wait_s: float) -> bool:
        """Sleeps to let other threads run. Returns whether the node is stopping."""
        return self._stopped.wait(wait_s)

    def _lead(self) -> None:
        self._is_time_due = False
        now_ms = self._clock.lead()
        self._state.links.began_ms = self._clock.began_ms
        if self._state.rules.number >= time_correction.RULES and (correction := self._clock.certain_correction()):
            self._propose(Kind.CLOCK_SET, correction.encode())
            return
        now = self._monotonic()
        leases = self._state.leases_count()
        # At cluster version 2, each node evaluates lease renewals against its own copy of the cluster time.
        is_needed_often = leases and not self._state.rules.by_uptime
        interval_ms = bounds.LEASE_CLOCK_INTERVAL_MS if is_needed_often else bounds.CLOCK_INTERVAL_MS
        if (now >= self._said + interval_ms / 1000 or not self._led) and (leases or self._state.sessions_count()):
            self._propose(Kind.CLOCK, _U64.pack(now_ms))
            self._led, self._said = True, now
        self.sticks.look(now_ms)
        self.sticks.step(now_ms)
        self._expire_leases()
        self._expire_flows()
        self._compact_keys()

    def _compact_keys(self) -> None:
        """Compacts old key revisions, so that a steady stream of writes does not exhaust memory."""
        keep, revision = self._keep_revisions(), self._state.revision
        if keep and revision - self._state.compacted_revision > keep * (1 + bounds.KEEP_REVISIONS_SLACK):
            request = rpc_pb2.CompactionRequest(revision=revision - keep)
            self._propose(Kind.KV_COMPACT, request.SerializeToString())

    def _expire_flows(self) -> None:
        """Runs one step of flow expiry. During a scan, first pauses for as long as the previous command took, which
        leaves time for writes."""
        if not (self.flows.waits and self._pause(min(self._expiry_s, bounds.EXPIRE_REST_MAX_S))):
            self.flows.step(self._clock.now_ms())

    def _expire_leases(self) -> None:
        if self._state.rules.by_uptime:
            self._uptime.step()
        else:
            self._leases.step(self._clock.now_ms())

    def _ended(self, took_s: float) -> None:
        """Records the duration of a completed expiry command and wakes the thread, because more items may have
        expired."""
        self._expiry_s = took_s
        self._wake.set()
