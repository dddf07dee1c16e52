"""The `health` thread, which derives a node's readiness and liveness from its progress.

`StallDetector` applies one rule to everything: an *activity* is stalled if it has pending work and completes none of it
within the request timeout. Neither a slow activity that makes progress nor an idle one is stalled.

Two activities are end-to-end and detect a stall regardless of its cause: linearizable reads and writes. The node probes
them with its own requests (`CanaryRequest`): a read every few seconds, and an empty write only while writes appear to
be stuck. They depend on other nodes, so they affect only readiness. The other activities, such as the disk and the
event loop, are local. They identify the cause, and if they stay stalled the node fails its liveness check.

The thread only reads counters that the activities maintain anyway, so it adds no overhead to requests."""

import logging
import threading
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from dataclasses import dataclass
from enum import Enum, auto
from functools import partial
from math import inf
from typing import Any, NamedTuple

from rocinante.coded_text import CodedText, get_code
from rocinante.error_fragments import Alarm
from rocinante.errors import ResourceExhausted, RocinanteError
from rocinante.raft.types import NONE
from rocinante.server.node import constants
from rocinante.state.command import CommandKind
lazy from rocinante.server.node.maintenance.housekeeping import Housekeeping
lazy from rocinante.server.node.replica import Replica

logger = logging.getLogger(__name__)


class ProgressPrerequisite(Enum):
    """What a monitored activity needs in order to make progress: only this process, also its clients, or also a leader
    and a quorum."""

    PROCESS = auto()
    """Depends only on this process and its host, so a restart may clear a stall."""
    CLIENTS = auto()
    """Also depends on clients, which must not be able to trigger a restart."""
    CLUSTER = auto()
    """Also depends on a leader and a quorum."""


@dataclass(frozen=True, slots=True)
class MonitoredActivity:
    """A kind of work that requests depend on and that is monitored for stalls. Its callbacks must not block."""

    alarm: str
    """Alarm text for a stall of this activity, without the duration."""
    scope: ProgressPrerequisite
    completed: Callable[[], int]
    """Returns a counter that changes whenever work completes."""
    is_pending: Callable[[], bool] = lambda: True


def format_stall_alarm(name: str) -> str:
    """Returns the alarm text for a stalled thread or event loop."""
    return Alarm.STALLED.describe(f": {name} made no progress")


class StallDetector:
    """Measures how long an activity has had pending work without completing any."""

    def __init__(self, activity: MonitoredActivity) -> None:
        self.activity = activity
        self.waited_s = 0.0
        self.is_stalled = False
        self._completed = activity.completed()
        self._was_pending = self._is_recovering = False

    def sample(self, elapsed_s: float, stall_timeout_s: float) -> None:
        """Samples the activity and updates its stall state. `elapsed_s` is the time since the previous sample.

        A stall ends when nothing is pending, or at the second completion within the timeout. A single completion is not
        enough, so that an activity that is consistently too slow does not flap."""
        completed, is_pending = self.activity.completed(), self.activity.is_pending()
        if not is_pending:
            self.reset()
        elif completed != self._completed:
            self.is_stalled = self.is_stalled and not self._is_recovering
            self.waited_s, self._is_recovering = 0.0, True
        elif self._was_pending:
            self.waited_s += elapsed_s
            if self.waited_s >= stall_timeout_s:
                self.set_stalled()
        self._completed, self._was_pending = completed, is_pending

    def set_stalled(self) -> None:
        self.is_stalled, self._is_recovering = True, False

    def reset(self) -> None:
        self.waited_s = 0.0
        self.is_stalled = False
        self._was_pending = False


class CanaryRequest:
    """A probe request that the node sends to itself, with at most one in flight."""

    def __init__(self, request: Callable[[], Future[Any]], monotonic: Callable[[], float]) -> None:
        self._request, self._monotonic = request, monotonic
        self.succeeded = 0
        self.is_pending = False
        """Whether the canary is still waiting for a successful response. Stays set after a failure."""
        self.sent_at = -inf
        self.is_in_flight = False

    def send(self) -> None:
        """Sends the canary request unless one is already in flight."""
        if self.is_in_flight:
            return
        self.is_pending, self.sent_at = True, self._monotonic()
        try:
            future = self._request()
        except RocinanteError:
            return  # the caller retries
        self.is_in_flight = True
        future.add_done_callback(self._on_done)

    def _on_done(self, future: Future[Any]) -> None:
        error = future.exception()
        # A leader with a full disk rejects writes immediately. That condition has its own alarm, and reads must
        # continue.
        is_rejected = (
            isinstance(error, ResourceExhausted)
            and self._monotonic() - self.sent_at < constants.CANARY_REJECTION_WINDOW_S
        )
        if error is None or is_rejected:
            self.succeeded += 1
            self.is_pending = False
        self.is_in_flight = False


class HealthVerdict(NamedTuple):
    stall: str = ""
    """Reason why the node is not ready, or "" if it is making progress."""
    local_stall: str = ""
    """Reason why the node fails its liveness check, or "" if it passes."""


class HealthMonitor:
    """Detects stalled activities and derives the node's readiness and liveness from them. `verdict` may be read from
    any thread."""

    def __init__(self, replica: Replica, housekeeping: Housekeeping, on_change: Callable[[], None]) -> None:
        """Creates the health monitor. `on_change` is called when a stall begins or ends."""
        self._replica = replica
        self._housekeeping = housekeeping
        self._on_change = on_change
        self._admission, self._monotonic = replica.admission, replica.env.monotonic
        self._verdict = self._leaderless_verdict = self._reported_verdict = HealthVerdict()
        self._read_canary = CanaryRequest(
            lambda: replica.reader.read(self._admission.deadline(self._stall_timeout_s)), self._monotonic
        )
        self._write_canary = CanaryRequest(
            partial(replica.proposer.propose_internal, CommandKind.KV_TXN, b""), self._monotonic
        )
        """Canary that proposes an empty transaction, which changes nothing."""
        self._write_detector = StallDetector(
            MonitoredActivity(
                Alarm.NOT_SERVING.describe(": no write has completed"),
                ProgressPrerequisite.CLUSTER,
                lambda: replica.proposer.resolved_count + self._write_canary.succeeded,
                lambda: replica.proposer.pending_count > 0 or self._write_canary.is_pending,
            )
        )
        self._read_detector = StallDetector(
            MonitoredActivity(
                Alarm.NOT_SERVING.describe(": no linearizable read has completed"),
                ProgressPrerequisite.CLUSTER,
                lambda: self._read_canary.succeeded,
                lambda: self._read_canary.is_pending,
            )
        )
        self._detectors: list[StallDetector] = []
        """Stall detectors, with causes ordered before their effects because only the first stall is reported."""
        self._has_joined = False
        """Whether the node has seen a leader since it started accepting requests."""
        self._reads_before_start = 0
        """Number of canary reads that succeeded before the node last started accepting requests."""
        self._first_read_state = (False, False)
        """The pair (first read is due, first read is late)."""
        self._last_resolved_count = self._last_unknown_count = self._last_sync_count = 0
        self._checked_at = self._synced_at = self._monotonic()
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run_health_checks, name="health", daemon=True)

    @property
    def verdict(self) -> HealthVerdict:
        """The node's current readiness and liveness.

        Read and write stalls raise no alarm while there is no leader, because the missing leader is reported instead.
        They count again as soon as a leader exists, so a node that keeps losing its leader does not become ready in
        between."""
        if self._admission.leader == NONE:
            return self._leaderless_verdict
        if self._has_joined and self._was_paused(self._monotonic()):  # the health thread has not run since the pause
            return self._verdict._replace(
                stall=self._verdict.stall or self._format_stall_alarm(self._read_detector, self._stall_timeout_s)
            )
        return self._verdict

    @property
    def awaits_first_read(self) -> bool:
        """Whether the node has yet to serve a read since it started accepting requests. A node may know the leader long
        before it has caught up."""
        return bool(self._detectors) and self._read_canary.succeeded == self._reads_before_start

    def _was_paused(self, now: float) -> bool:
        """Returns whether the process was paused for so long that the results of its earlier probe reads are stale."""
        return now - self._checked_at > self._stall_timeout_s

    @property
    def _stall_timeout_s(self) -> float:
        return max(constants.STALL_S_MIN, self._admission.config.timers.request_timeout_ms / 1000)

    def register_activities(self, directory: str, servers: Iterable[MonitoredActivity] = ()) -> None:
        """Registers the kinds of work to monitor for stalls. `directory` is the location of the log, and `servers` are
        the activities outside the Raft replica."""
        driver = self._replica.driver
        wal_writer = self._replica.wal_writer
        apply_worker = self._replica.apply_worker
        local = [
            MonitoredActivity(
                Alarm.DISK_STALLED.describe(f": a sync of the log in {directory} has been pending"),
                ProgressPrerequisite.PROCESS,
                lambda: wal_writer.batches_written + wal_writer.tasks_completed,
                lambda: wal_writer.pending_sync_s > 0 or wal_writer.queue_length > 0,
            ),
            MonitoredActivity(
                format_stall_alarm("the event loop"), ProgressPrerequisite.PROCESS, lambda: driver.iteration
            ),
            # Loading a large snapshot is one long step under the state lock, and a restart would only repeat it.
            MonitoredActivity(
                format_stall_alarm("the apply thread"),
                ProgressPrerequisite.PROCESS,
                lambda: apply_worker.state.position.index,  # `applied` advances only once per batch
                lambda: apply_worker.queue_length > 0 and not apply_worker.is_restoring,
            ),
            MonitoredActivity(
                format_stall_alarm("the housekeeping thread"),
                ProgressPrerequisite.PROCESS,
                lambda: self._housekeeping.steps,
                lambda: not apply_worker.is_restoring,
            ),
        ]
        self._detectors = [*map(StallDetector, [*local, *servers]), self._read_detector, self._write_detector]

    def start(self) -> None:
        self._thread.start()

    def stop(self, timeout_s: float) -> None:
        self._stopped.set()
        if self._thread.is_alive():
            self._thread.join(timeout_s)

    def _run_health_checks(self) -> None:
        while not self._stopped.wait(self._poll_interval_s()):
            try:
                self._try_first_read()
                if self._monotonic() - self._checked_at >= constants.HEALTH_INTERVAL_S:
                    self.check()
            except RocinanteError as error:
                logger.debug("health check: %s", error)  # the ingress queue is full, so the event loop has stalled
            except Exception:  # keep the thread alive; the next check may succeed
                logger.exception("health check failed")

    def _poll_interval_s(self) -> float:
        is_starting = (self.awaits_first_read and self._admission.enabled) or any(self._first_read_state)
        return constants.FIRST_READ_POLL_S if is_starting else constants.HEALTH_INTERVAL_S

    def _try_first_read(self) -> None:
        """Sends the first canary read as soon as there is a leader. Notifies the peers if the read takes more than one
        poll interval, and again when it completes."""
        is_due = self.awaits_first_read and not self._admission.rejection_reason and self._admission.leader != NONE
        previous, self._first_read_state = self._first_read_state, (is_due, is_due and self._read_canary.is_in_flight)
        if is_due:
            self._read_canary.send()
        if previous[0] and previous != self._first_read_state:
            self._on_change()

    def check(self) -> None:
        """Checks all monitored work for stalls, publishes the node's readiness and liveness, and sends the probe
        requests that are due."""
        now = self._monotonic()
        # Cap the elapsed time: no activity could make progress while the entire process was paused.
        elapsed_s, was_paused = min(now - self._checked_at, constants.HEALTH_STEP_MAX_S), self._was_paused(now)
        is_admitted = not self._admission.rejection_reason
        has_leader = is_admitted and self._admission.leader != NONE
        self._track_failed_writes()
        if not is_admitted:
            self._reads_before_start = self._read_canary.succeeded
        if not has_leader:
            self._read_canary.is_pending = True  # a read would fail without a leader
        elif self._read_canary.is_pending or now - self._read_canary.sent_at >= constants.CANARY_READ_INTERVAL_S:
            self._read_canary.send()
        self._has_joined = is_admitted and (self._has_joined or has_leader)
        for detector in self._detectors:
            if self._has_joined or detector.activity.scope is not ProgressPrerequisite.CLUSTER:
                detector.sample(elapsed_s, self._stall_timeout_s)
            else:
                detector.reset()
        if was_paused and self._has_joined:
            self._read_detector.set_stalled()  # the node may be far behind or partitioned
        stalled = [detector for detector in self._detectors if detector.is_stalled]
        self._verdict, self._checked_at = self._build_verdict(stalled), now
        if not (has_leader or Alarm.of(self._reported_verdict.stall) is Alarm.NOT_SERVING):
            stalled = [detector for detector in stalled if detector.activity.scope is not ProgressPrerequisite.CLUSTER]
        self._leaderless_verdict = self._build_verdict(stalled)
        self._report_verdict(self._leaderless_verdict)
        if has_leader and self._write_detector.waited_s >= constants.CANARY_WRITE_AFTER_S:
            # Run on the driver, because the proposer's lock may be the cause of the stall.
            self._replica.ingress.put_callback(self._write_canary.send)
        self._probe_idle_disk(now)

    def _track_failed_writes(self) -> None:
        """Keeps client writes marked as pending for stall detection after some have timed out, until any write
        succeeds."""
        proposer = self._replica.proposer
        resolved, unknown = proposer.resolved_count, proposer.unknown_outcome_count
        if resolved != self._last_resolved_count:
            self._write_canary.is_pending = False
        elif unknown != self._last_unknown_count:
            self._write_canary.is_pending = True
        self._last_resolved_count, self._last_unknown_count = resolved, unknown

    def _probe_idle_disk(self, now: float) -> None:
        """Requests a log sync if none has occurred recently, so that an idle node also detects a stalled disk."""
        replica = self._replica
        if (
            replica.wal_writer.write_count != self._last_sync_count
            or replica.wal_writer.pending_sync_s
            or self._admission.rejection_reason
        ):
            self._last_sync_count, self._synced_at = replica.wal_writer.write_count, now
        elif now - self._synced_at >= constants.CANARY_SYNC_AFTER_S:
            self._synced_at = now
            replica.ingress.put_callback(replica.driver.core.request_sync)

    def _build_verdict(self, stalled: list[StallDetector]) -> HealthVerdict:
        stall_timeout_s = self._stall_timeout_s
        liveness_timeout_s = constants.STALL_LIVENESS_FACTOR * stall_timeout_s
        local = (
            detector
            for detector in stalled
            if detector.activity.scope is ProgressPrerequisite.PROCESS and detector.waited_s >= liveness_timeout_s
        )
        return HealthVerdict(
            next((self._format_stall_alarm(detector, stall_timeout_s) for detector in stalled), ""),
            next((self._format_stall_alarm(detector, liveness_timeout_s) for detector in local), ""),
        )

    @staticmethod
    def _format_stall_alarm(detector: StallDetector, duration_s: float) -> str:
        alarm = detector.activity.alarm
        return CodedText(get_code(alarm), f"{alarm} for {duration_s:g} s or more")

    def _report_verdict(self, verdict: HealthVerdict) -> None:
        """Logs a change of the health verdict and reports it to the peers."""
        previous, self._reported_verdict = self._reported_verdict, verdict
        if verdict.local_stall and not previous.local_stall:
            logger.error("liveness check failed; a supervisor may restart this node: %s", verdict.local_stall)
        if verdict.stall == previous.stall:
            return
        if verdict.stall:
            logger.warning("ALARM: %s", verdict.stall)
        else:
            logger.warning("alarm cleared: %s", previous.stall.partition(":")[0])
        self._on_change()
