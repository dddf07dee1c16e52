"""The `housekeeping` thread, which runs periodic tasks about once per second.

It checks the data directory and the quotas, sends this node's role and progress to the peers, and releases the memory
of emptied tables. On the leader it also proposes the cluster time and finds expired flows and stick table entries.
Their removal goes through the log like any other command, so that all replicas remove the same items.

The tasks are independent: one that fails is retried in the next round, and the others still run."""

import logging
import struct
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from typing import Final, Protocol

from rocinante.errors import RocinanteError
from rocinante.pb.etcd import rpc_pb2
from rocinante.runtime_env import SYSTEM_ENV, RuntimeEnv
from rocinante.server.interfaces import ProposalOutcome
from rocinante.server.node import constants
from rocinante.server.node.maintenance.cluster_clock import ClusterClock
from rocinante.server.node.maintenance.expiry import ClusterUptimeCounter, FlowExpiry, StickTableExpiry
from rocinante.state import time_correction
from rocinante.state.command import CommandKind
from rocinante.state.machine import StateMachine

logger = logging.getLogger(__name__)

_U64: Final = struct.Struct(">Q")


class _CommandProposer(Protocol):
    def __call__(self, kind: CommandKind, body: bytes) -> Future[ProposalOutcome]: ...


class Housekeeping:
    """Runs a node's periodic tasks on a background thread: peer updates, quota checks, expiry and clock proposals."""

    def __init__(
        self,
        state: StateMachine,
        clock: ClusterClock,
        *,
        propose: _CommandProposer,
        is_leader: Callable[[], bool],
        broadcast_info: Callable[[], None],
        checks: Sequence[Callable[[], None]],
        keep_revisions: Callable[[], int],
        env: RuntimeEnv = SYSTEM_ENV,
    ) -> None:
        self._state = state
        self._clock = clock
        self._propose_unfenced = propose
        self._corrections = clock.corrections
        """Number of cluster time corrections, recorded before the current iteration read the time."""
        self._is_leader = is_leader
        self._broadcast_info = broadcast_info
        self._checks = checks
        self._keep_revisions = keep_revisions
        self._monotonic = env.monotonic
        self._stopped = threading.Event()
        self._wake = threading.Event()
        """Set when there is work to do before the next round."""
        self._thread = threading.Thread(target=self._run, name="housekeeping", daemon=True)
        self._has_proposed_time = self._is_time_due = False
        self._time_proposed_at = 0.0
        """Monotonic time at which this node last proposed the cluster time."""
        self._next_round_at = 0.0
        self._last_expiry_duration_s = 0.0
        """Duration of the last expiry command."""
        task_args = state, self._propose_command, env.monotonic, self._on_expiry_done
        self.flow_expiry, self.stick_expiry = FlowExpiry(*task_args), StickTableExpiry(*task_args)
        self._uptime = ClusterUptimeCounter(*task_args)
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

    def request_clock_proposal(self) -> None:
        """Schedules a proposal of the cluster time without waiting for the next round. Thread-safe."""
        self._is_time_due = True
        self._wake.set()

    def _propose_command(self, kind: CommandKind, body: bytes) -> Future[ProposalOutcome]:
        return self._propose_unfenced(*time_correction.wrap_in_clock_fence(self._corrections, kind, body))

    def _run(self) -> None:
        while not self._stopped.is_set():
            self._wake.wait(self.next_delay_s())
            self._wake.clear()
            self._run_tasks(self.run_once)

    def _run_tasks(self, *tasks: Callable[[], None]) -> None:
        for task in tasks:
            try:
                task()
            except RocinanteError as error:
                # No leader, or the ingress queue is full; the next round retries.
                logger.debug("housekeeping: %s", error)
            except Exception as error:  # noqa: BLE001  # keep the thread alive; the next round may succeed
                self._report_failure(error)

    def _report_failure(self, error: Exception) -> None:
        logger.error("a housekeeping task failed", exc_info=error)

    def next_delay_s(self) -> float:
        """Returns the number of seconds until the next housekeeping iteration."""
        interval_s = constants.EXPIRE_INTERVAL_MS / 1000
        now = self._monotonic()
        self._next_round_at = self._next_round_at or now + interval_s
        poll_s = (
            constants.UPTIME_POLL_MS / 1000 if self._is_leader() and self._uptime.needs_frequent_checks else interval_s
        )
        return max(0.0, min(self._next_round_at - now, poll_s))

    def run_once(self) -> None:
        """Runs a full housekeeping round if one is due, and otherwise only the urgent tasks."""
        self.steps += 1
        now = self._monotonic()
        self._corrections = self._clock.corrections
        if now >= self._next_round_at:
            self._next_round_at = now + constants.EXPIRE_INTERVAL_MS / 1000
            self.run_round()
        elif self._is_time_due and self._is_leader():
            self._run_tasks(self._run_leader_tasks)
        elif self._is_leader():
            self._run_tasks(
                self._uptime.advance_and_propose, lambda: self.stick_expiry.expire_next_entries(self._clock.now_ms())
            )
            if self.flow_expiry.is_scan_incomplete:
                self._run_tasks(self._expire_flows)

    def run_round(self) -> None:
        """Runs the tasks that are due every `EXPIRE_INTERVAL_MS`."""
        # The broadcast must follow the checks, which update the health report.
        self._run_tasks(*self._checks, self._broadcast_info, self._release_memory, self._run_role_tasks)

    def _run_role_tasks(self) -> None:
        if self._is_leader():
            self._run_leader_tasks()
        else:
            self._has_proposed_time = False
            self._clock.update_as_follower()
            self._state.links.update_startup_hold(self._clock.first_sync_ms, self._clock.now_ms())

    def _release_memory(self) -> None:
        for released in self._state.release_memory():
            self.released_bytes += released
            self.steps += 1
            if self._pause(constants.FLOW_RELEASE_PAUSE_S):
                return

    def _pause(self, wait_s: float) -> bool:
        """Sleeps to let other threads run. Returns whether the node is stopping."""
        return self._stopped.wait(wait_s)

    def _run_leader_tasks(self) -> None:
        self._is_time_due = False
        now_ms = self._clock.advance_as_leader()
        self._state.links.update_startup_hold(self._clock.first_sync_ms, self._clock.now_ms())
        if correction := self._clock.automatic_correction():
            self._propose_command(CommandKind.CLOCK_SET, correction.encode())
            return
        self._run_tasks(
            lambda: self._propose_time(now_ms),
            lambda: self.stick_expiry.find_expired(now_ms),
            lambda: self.stick_expiry.expire_next_entries(now_ms),
            self._uptime.advance_and_propose,
            self._expire_flows,
            self._compact_keys,
        )

    def _propose_time(self, now_ms: int) -> None:
        now = self._monotonic()
        if (now >= self._time_proposed_at + constants.CLOCK_INTERVAL_MS / 1000 or not self._has_proposed_time) and (
            self._state.leases_count() or self._state.sessions_count()
        ):
            self._propose_command(CommandKind.CLOCK, _U64.pack(now_ms))
            self._has_proposed_time, self._time_proposed_at = True, now

    def _compact_keys(self) -> None:
        """Compacts old key revisions, so that a steady stream of writes does not exhaust memory."""
        keep, revision = self._keep_revisions(), self._state.revision
        if keep and revision - self._state.compacted_revision > keep * (1 + constants.KEEP_REVISIONS_SLACK):
            request = rpc_pb2.CompactionRequest(revision=revision - keep)
            self._propose_command(CommandKind.KV_COMPACT, request.SerializeToString())

    def _expire_flows(self) -> None:
        """Runs one step of flow expiry. During a scan, first pauses for as long as the previous command took, which
        leaves time for writes."""
        if not (
            self.flow_expiry.is_scan_incomplete
            and self._pause(min(self._last_expiry_duration_s, constants.EXPIRE_PAUSE_MAX_S))
        ):
            self.flow_expiry.expire_next_flows(self._clock.now_ms())

    def _on_expiry_done(self, duration_s: float) -> None:
        """Records the duration of a completed expiry command and wakes the thread, because more items may have
        expired."""
        self._last_expiry_duration_s = duration_s
        self._wake.set()
