"""The event loop driver that owns the Raft core. It runs on the `driver` thread, and no other thread may use the core.

Each iteration drains the ingress queue, steps the messages, counts ticks, submits proposals and reads, and processes
the Readys. Messages go to the transport, entries to the WAL writer, and committed entries to the apply thread. The
driver never blocks on the disk, a peer or the state machine."""

import asyncio
import logging
from collections.abc import Callable
from dataclasses import dataclass
from itertools import count
from threading import Event, get_ident

from rocinante.errors import StorageError
from rocinante.net.scheduler import get_scheduler
from rocinante.pb.v1 import peer_pb2 as pb
from rocinante.raft.core import Raft
from rocinante.raft.status import RaftStatus
from rocinante.raft.types import NONE, EntryKind, Message, MessageType, RaftEntry, RaftRole, Ready, SnapshotMeta
from rocinante.runtime_env import SYSTEM_ENV, RuntimeEnv
from rocinante.server.node import constants
from rocinante.server.node.consensus.impairment import describe_impairment, read_peer_impairment
from rocinante.server.node.consensus.leadership import FastFailover
from rocinante.server.node.consensus.log_view import LogTail
from rocinante.server.node.consensus.membership import MembershipManager
from rocinante.server.node.consensus.pending_acks import PendingAcks
from rocinante.server.node.consensus.recovery import DataLossRecovery
from rocinante.server.node.consensus.slow_follower import SlowFollowerDetector
from rocinante.server.node.consensus.ticker import RaftTicker
from rocinante.server.node.fatal import abort_on_error, abort_process
from rocinante.server.node.persistence.apply import ApplyWorker, CommittedEntries
from rocinante.server.node.persistence.snapshot_stream import FullSnapshotReader
from rocinante.server.node.persistence.wal_writer import WalWriter
from rocinante.server.node.requests.admission import IngressQueue
from rocinante.server.node.requests.proposer import Proposer
from rocinante.server.node.requests.read_index import ReadCoordinator
from rocinante.server.peers import PeerTransport
from rocinante.storage import is_transient_error
from rocinante.storage.engine import SnapshotStore
from rocinante.storage.types import SnapshotFile

logger = logging.getLogger(__name__)

_ScheduleFunction = Callable[[Callable[[], object]], object]
"""A function that schedules a callback at a specific point of the event loop iteration (see net/scheduler.py)."""


@dataclass(frozen=True, slots=True)
class PublishedStatus:
    """The Raft status that the driver publishes to other threads on every tick and on every change of role, term or
    leader."""

    status: RaftStatus
    published_at: float
    """The monotonic time of publication, in seconds."""

    def leader_contact_age_ms(self, now: float, tick_ms: int) -> int:
        """Returns the milliseconds since the last message from a leader: 0 on the leader, or -1 if there has been
        none."""
        status = self.status
        if status.role is RaftRole.LEADER:
            return 0
        if status.leader == NONE and not status.leader_silent_ticks:
            return -1
        return status.leader_silent_ticks * tick_ms + max(0, int((now - self.published_at) * 1000))


def _ignore_callback(_callback: Callable[[], object]) -> None:
    """Discards a callback. This is the placeholder scheduler until the driver starts."""


class RaftDriver:
    """Runs the Raft core on an event loop and connects it to the transport, the WAL writer and the apply thread."""

    def __init__(
        self,
        core: Raft,
        *,
        ingress: IngressQueue,
        transport: PeerTransport,
        wal_writer: WalWriter,
        apply: ApplyWorker,
        proposer: Proposer,
        reader: ReadCoordinator,
        membership: MembershipManager,
        recovery: DataLossRecovery,
        snapshots: SnapshotStore,
        tick_s: float,
        on_status: Callable[[PublishedStatus], None],
        on_periodic_work: Callable[[float], None],
        on_transfer: Callable[[int], None],
        env: RuntimeEnv = SYSTEM_ENV,
        die: Callable[[Exception], None] = abort_process,
    ) -> None:
        self.core = core
        self._ingress = ingress
        self._transport = transport
        self._wal_writer = wal_writer
        self._apply = apply
        self._proposer = proposer
        self._reader = reader
        self._membership = membership
        self._recovery = recovery
        self._snapshots = snapshots
        self._on_status = on_status
        self._on_periodic_work = on_periodic_work
        self._on_transfer = on_transfer
        self._clock = env.monotonic
        self._die = die
        self.ticker = RaftTicker(core, tick_s, self._clock, self._is_idle)
        self._fast_failover = FastFailover(core, env.rng, self.call_later, self._campaign)
        self._iterate = self._guard_callback(self._run_iteration)
        self._slow_follower_detector = SlowFollowerDetector(core, tick_s, self._clock, self.call_later, self._iterate)
        self._next_sweep = 0.0
        self._leadership_state: tuple[RaftRole, int, int] = (core.role, core.term, core.leader)
        self._running = False
        self._reported_applied, self._reported_disk_tasks = apply.applied, 0
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread_id = 0
        self._run_soon: _ScheduleFunction = _ignore_callback
        self._run_now: _ScheduleFunction = _ignore_callback
        self._pending_restores: dict[int, SnapshotMeta] = {}
        """Snapshots received from the leader, keyed by the number of the Ready that installs each one in the log."""
        self._pending_acks = PendingAcks()
        ingress.can_defer = self._can_defer
        self.published = PublishedStatus(core.status(), self._clock())
        self.log_tail = LogTail()
        self.on_peer_time: Callable[[int, int, int], None] = lambda _peer, _cluster_ms, _offset_ms: None
        self.iteration_counter, self.iteration = count(), 0
        self.leader_changes = self.elections = self.failed_snapshot_sends = 0

    @property
    def ticks_skipped(self) -> int:
        return self.ticker.skipped_ticks

    def start(self, loop: asyncio.AbstractEventLoop) -> None:
        """Starts the driver on `loop`, which runs in another thread."""
        self._loop = loop
        loop.call_soon_threadsafe(self._start_on_loop, loop)

    def _start_on_loop(self, loop: asyncio.AbstractEventLoop) -> None:
        self._thread_id = get_ident()
        scheduler = get_scheduler(loop)
        self._run_soon, self._run_now = scheduler.call_soon, scheduler.call_now
        self._running = True
        self._ingress.on_work = self._schedule_iteration
        self.ticker.start(loop, self._iterate)

    def run_on_loop(self, callback: Callable[[], None], timeout_s: float) -> None:
        """Runs `callback` on the driver's thread and waits up to `timeout_s` for it. Must be called from another
        thread."""
        done = Event()

        def run_and_signal() -> None:
            callback()
            done.set()

        if self._loop is not None:
            self._loop.call_soon_threadsafe(run_and_signal)
            done.wait(timeout_s)

    def stop(self) -> None:
        """Stops the driver loop. Must be called on the driver's thread."""
        self._running = False
        self._ingress.on_work = lambda: None
        self.ticker.stop()

    def on_peer_exit(self, peer: int) -> None:
        """Starts a fast failover if the peer whose process has exited was the leader.

        The exit is detected when the peer's host refuses connections. This node then campaigns without waiting for the
        election timeout."""
        core = self.core
        if core.role is not RaftRole.FOLLOWER or core.leader != peer or self._recovery.active or self._loop is None:
            return
        logger.info("leader %s has exited; starting an election", self._membership.get_member_name(peer))
        self._fast_failover.on_leader_exit(peer)

    def _campaign(self) -> None:
        self.ticker.apply_elapsed_idle_ticks(self._clock())  # these ticks elapsed before the election
        self.core.campaign()
        self._iterate()

    def call_later(self, delay_s: float, callback: Callable[[], None]) -> None:
        """Runs `callback` after a delay, unless the driver has stopped by then. Must be called on the driver's
        thread."""
        if self._loop is not None:
            self._loop.call_later(delay_s, self._guard_callback(callback))

    def _schedule_iteration(self) -> None:
        """Schedules an iteration of the driver loop, which handles all input that arrives before it runs."""
        if get_ident() == self._thread_id:
            self._run_soon(self._iterate)
        else:
            self._call_threadsafe(self._iterate)

    def _call_threadsafe(self, callback: Callable[..., None], *arguments: object) -> None:
        """Schedules a callback on the driver's thread from another thread. Has no effect after the loop has closed."""
        if self._loop is None:
            return
        try:
            self._loop.call_soon_threadsafe(callback, *arguments)
        except RuntimeError:
            if self._running:
                raise

    def _guard_callback(self, callback: Callable[[], None]) -> Callable[[], None]:
        """Wraps `callback` so that it is skipped after the driver has stopped, and an exception terminates the process.

        Otherwise the event loop would log the exception and continue after a partial iteration."""
        return abort_on_error(lambda: callback() if self._running else None, "the driver", self._die)

    def _run_iteration(self) -> None:
        """Runs one iteration: feeds all pending input to the core, then persists, sends and applies its output."""
        self.iteration = next(self.iteration_counter)
        now = self._clock()
        self._feed_raft_inputs(now)
        is_wal_queue_full = self._process_ready_batches()
        self._publish_status_if_due(now)
        self._schedule_next_iteration(now, is_wal_queue_full)

    # --- input

    def _feed_raft_inputs(self, now: float) -> None:
        """Passes completed writes, apply progress, messages, ticks, proposals and reads to the core."""
        core = self.core
        self.ticker.apply_elapsed_idle_ticks(now)
        if self._pending_acks.completed:
            self._process_completed_writes()
        if self._apply.applied > self._reported_applied:
            self._reported_applied = self._apply.applied
            core.applied_to(self._reported_applied)
        self._process_ingress_queue()
        is_tick = self.ticker.run_due_ticks(now)
        if is_tick or now >= self._next_sweep:  # with frequent messages, no tick may ever be due here
            self._run_periodic_work(now)
        if core.role_state.role is not RaftRole.NOT_READY:
            self._proposer.process_queue()
            self._reader.process_queue()

    def _process_ingress_queue(self) -> None:
        ingress = self._ingress
        ingress.is_scheduled = False
        while ingress.messages:
            message = ingress.messages.popleft()
            if not self._recovery.active or self._recovery.filter_message(message):
                self.core.step(message)
                if message.type is MessageType.PRE_VOTE:
                    self._fast_failover.on_message(message)
        while ingress.frames:
            self._handle_peer_frame(*ingress.frames.popleft())
        for _ in range(len(ingress.callbacks)):  # a callback may queue another
            ingress.callbacks.popleft()()

    def _handle_peer_frame(self, sender: int, frame: pb.PeerMessage) -> None:
        kind = frame.WhichOneof("message")
        if kind == "info":
            self._transport.store_node_info(sender, frame.info, self.core.log.commit)
            self._recovery.on_node_info(sender, frame.info)
            self.core.check_leader_term_start(frame.info.term, frame.info.term_start)
            self.core.peer_impairments[sender] = read_peer_impairment(frame.info)
            self.on_peer_time(sender, frame.info.cluster_ms, frame.info.clock_offset_ms)
            self.core.set_commit_subscription(sender, frame.info.watched, frame.info.counts)
            if frame.info.recovering:
                self.core.report_peer_log_loss(sender, frame.info.last_index)
        elif self.core.role is RaftRole.NOT_READY:
            return
        elif kind == "forward":
            self._proposer.handle_forwarded_commands(sender, frame.forward)
        elif kind == "dropped":
            self._proposer.handle_forward_rejection(frame.dropped)
        elif kind == "read":
            self._reader.handle_request(sender, frame.read)
        elif kind == "read_response":
            self._reader.handle_response(frame.read_response)
        elif kind == "transfer":
            self._on_transfer(frame.transfer.to)

    def _run_periodic_work(self, now: float) -> None:
        """Runs the periodic work that is needed in every role: evicts log data from memory, reports disk progress and
        calls `on_periodic_work`."""
        if (retained_bytes := self._wal_writer.entry_cache_bytes) is not None:
            self.core.log.evict_data(retained_bytes)
        if self._wal_writer.tasks_completed != self._reported_disk_tasks:
            self._reported_disk_tasks = self._wal_writer.tasks_completed
            self.core.report_disk_progress()
        self._on_periodic_work(now)

    # --- output: persist, send, apply

    def _process_ready_batches(self) -> bool:
        """Processes all pending `Ready` batches from the Raft core. Returns True if it stopped early because the WAL
        writer's queue is full."""
        core = self.core
        while core.has_ready():
            if self._wal_writer.is_full:
                return True
            self._process_ready(core.ready())
        return False

    def _process_ready(self, ready: Ready) -> None:
        """Sends the messages, persists the state and applies the committed entries of one Raft `Ready` batch.

        Appends, heartbeats and other messages that promise nothing about the local disk are sent first, so that the
        followers write in parallel with the leader (dissertation, section 10.2.1). Votes and acknowledgments are sent
        only after the write has completed."""
        for message in ready.messages:
            self._send_raft_message(message)
        self._persist_ready(ready)
        if ready.committed:
            self._submit_committed_entries(ready.committed)
        if ready.reads or ready.failed_reads:
            self._reader.handle_read_states(ready.reads, ready.failed_reads)

    def _persist_ready(self, ready: Ready) -> None:
        """Queues a Ready for the WAL writer. Its `messages_after_persist` are sent once it is durable."""
        if ready.snapshot is not None:
            self._pending_restores[ready.number] = ready.snapshot
            self.log_tail.clear()
        if ready.must_persist or (ready.messages_after_persist and self._pending_acks.inflight_count):
            self._pending_acks.inflight_count += 1
            self._wal_writer.put(ready)
        elif ready.messages_after_persist:  # everything that these messages acknowledge is already durable
            self._send_after_persist(ready)
            self._report_persisted(ready.number)
        if ready.entries:
            self.log_tail.add(ready.entries)

    def _send_raft_message(self, message: Message) -> None:
        if message.type is MessageType.SNAPSHOT:
            self._send_snapshot(message)
        elif not self._transport.send(message):
            self.core.report_unreachable(message.to)

    def _send_snapshot(self, message: Message) -> None:
        """Sends the latest snapshot to a peer. It may be newer than the one that the core requested."""
        try:
            files = self._snapshots.list()
        except StorageError as error:
            if not is_transient_error(error):
                raise
            files = ()  # the core will retry
        if not files:
            self.core.report_snapshot(message.to, ok=False)
            return
        newest: SnapshotFile = files[-1]
        to = message.to

        full_snapshots = FullSnapshotReader(self._snapshots, self._apply.state)

        def on_transfer_done(ok: bool) -> None:
            full_snapshots.close()
            self.failed_snapshot_sends += not ok
            self._ingress.put_callback(lambda: self.core.report_snapshot(to, ok=ok))

        if not self._transport.send_snapshot(to, message.term, newest, full_snapshots, on_transfer_done):
            full_snapshots.close()
            self.core.report_snapshot(to, ok=False)

    def on_wal_written(self, readys: list[Ready]) -> None:
        """Reports that the Raft `Ready` batches in `readys` are durable, and wakes the driver if necessary. Runs on the
        WAL writer's thread."""
        if self._pending_acks.on_written(readys):
            self._call_threadsafe(self._wake_after_write)

    def _wake_after_write(self) -> None:
        if self._pending_acks.completed:  # otherwise an earlier iteration has handled the writes
            self._run_now(self._iterate)

    def _process_completed_writes(self) -> None:
        """Sends the messages that were waiting for completed writes, and reports those writes to the core."""
        number = 0
        for ready in self._pending_acks.take_completed():
            self._send_after_persist(ready)
            number = ready.number
        if number:
            self._report_persisted(number)

    def _send_after_persist(self, ready: Ready) -> None:
        for message in ready.messages_after_persist:
            self._send_raft_message(message)

    def _report_persisted(self, number: int) -> None:
        core = self.core
        restores = self._pending_restores
        durable_snapshots = [restores.pop(key) for key in sorted(restores) if key <= number] if restores else ()
        if durable_snapshots and core.log.pending_snapshot <= durable_snapshots[-1].index:
            # Skipped if the core has received a newer snapshot during the write.
            core.apply_snapshot_config(durable_snapshots[-1].config)
            self._apply.enqueue(self._membership.restore_snapshot(durable_snapshots[-1]))
        core.report_persisted(number)

    def _submit_committed_entries(self, committed: tuple[RaftEntry, ...]) -> None:
        batch = CommittedEntries(committed, sum([len(entry.data) for entry in committed]))
        for entry in committed:
            if entry.kind is EntryKind.CONFIG:
                config = self.core.apply_config_change(entry)
                batch.configs[entry.index] = (config, self._membership.apply_change(entry, config))
        self._apply.submit(batch)

    # --- wakeups

    def _schedule_next_iteration(self, now: float, is_wal_queue_full: bool) -> None:
        """Decides which events must wake the driver. All others wait for the next iteration, which saves wakeups."""
        core = self.core
        is_leader = self._leadership_state[0] is RaftRole.LEADER
        if is_leader:
            self._slow_follower_detector.track_commit_latency(now)
        if self._pending_acks.inflight_count:
            # A client may be waiting for entries that lack only the local disk write.
            is_urgent = (
                not is_leader or is_wal_queue_full or core.commit_waits_for_disk or core.log.persisted < core.log.commit
            )
            if self._pending_acks.set_wakeup(is_urgent):
                self._run_soon(self._iterate)
        self.ticker.schedule_wakeup()

    def _can_defer(self, message: Message) -> bool:
        """Returns whether a message is a response that tells a leader nothing urgent."""
        state = self.core.role_state
        if message.type is MessageType.APPEND_RESPONSE:
            return 0 < message.log_index == state.deferrable_ack_index and not message.reject
        if message.type is MessageType.HEARTBEAT_RESPONSE and not message.context:
            return bool(state.deferrable_ack_index) and state.all_caught_up and self._is_idle()
        return False

    def _is_idle(self) -> bool:
        """Returns whether the driver has no pending work apart from the core's next tick."""
        log = self.core.log
        if self._pending_acks.inflight_count or self._recovery.active:
            return False
        if self._apply.queue_length or log.applied < log.applying:
            return False  # the applied index must be reported to the core soon
        return not self._proposer.pending_count and self._reader.is_idle

    # --- status

    def _publish_status_if_due(self, now: float) -> None:
        core = self.core
        leadership_state = (core.role_state.role, core.term, core.leader)
        if leadership_state != self._leadership_state or (now >= self._next_sweep and not self._can_delay_status(now)):
            self._publish_status(leadership_state, now)

    def _can_delay_status(self, now: float) -> bool:
        """Returns whether this is an idle leader that has published its commit index. A follower cannot publish less
        often, because its status also records its last leader contact."""
        return (
            now < self._next_sweep + constants.DRIVER_IDLE_SLEEP_S
            and self.core.role is RaftRole.LEADER
            and self.published.status.commit == self.core.log.commit
            and self._is_idle()
        )

    def _publish_status(self, leadership_state: tuple[RaftRole, int, int], now: float) -> None:
        """Publishes the core's status, expires pending requests, and logs changes of role, term or leader."""
        core = self.core
        self.published = published = PublishedStatus(core.status(), now)
        if now >= self._next_sweep:
            self._next_sweep = now + constants.DRIVER_SWEEP_MS / 1000
            self._proposer.expire_and_resend(now)
            self._reader.expire_and_resend(now)
        if leadership_state != self._leadership_state:
            previous, self._leadership_state = self._leadership_state, leadership_state
            self._record_leadership_change(previous, published.status)
        self._on_status(published)

    def _record_leadership_change(self, previous: tuple[RaftRole, int, int], status: RaftStatus) -> None:
        role, term, leader = previous
        if status.role is not role and status.role is RaftRole.CANDIDATE:
            self.elections += 1
        if status.leader not in (leader, NONE):
            self.leader_changes += 1
        if role is RaftRole.LEADER and status.role is RaftRole.FOLLOWER and self.core.disk_stalled:
            logger.warning(
                "stepped down as leader: a WAL sync has been pending for %.1f s", self._wal_writer.pending_sync_s
            )
        elif (role, term) == (RaftRole.LEADER, status.term) and status.role is RaftRole.FOLLOWER and not status.leader:
            reason = "no response from a majority of voters within the election timeout"
            logger.warning(
                "stepped down as leader: %s", reason if status.id in status.config.voters else "no longer a voter"
            )
        elif role is RaftRole.LEADER and status.role is RaftRole.FOLLOWER and self.core.impairment:
            logger.warning("stepped down as leader: this node %s", describe_impairment(self.core.impairment))
        logger.info(
            "%s in term %d, leader %s (was %s in term %d)",
            status.role.value,
            status.term,
            self._membership.get_member_name(status.leader) if status.leader else "unknown",
            role.value,
            term,
        )
