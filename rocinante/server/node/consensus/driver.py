"""The event loop driver that owns the Raft core. It runs on the `driver` thread, and no other thread may use the core.

Each iteration drains the ingress queue, steps the messages, counts ticks, submits proposals and reads, and processes
the Readys. Messages go to the transport, entries to the WAL writer, and committed entries to the apply thread. The
driver never blocks on the disk, a peer or the state machine."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from dataclasses import dataclass
from itertools import count
from threading import Event, get_ident
from typing import Final

from rocinante.errors import StorageError
from rocinante.net.scheduler import turn_of
from rocinante.pb.v1 import peer_pb2 as pb
from rocinante.raft.core import Raft
from rocinante.raft.status import Status
from rocinante.raft.types import NONE, Entry, EntryKind, Message, MessageType, Ready, Role, SnapshotMeta
from rocinante.runtime_env import REAL, Surroundings
from rocinante.server.node import bounds
from rocinante.server.node.consensus.leadership import Succession
from rocinante.server.node.consensus.log_view import Tail
from rocinante.server.node.consensus.membership import Membership
from rocinante.server.node.consensus.pending_acks import Answers
from rocinante.server.node.consensus.recovery import Recovery
from rocinante.server.node.consensus.slow_follower import Patience
from rocinante.server.node.consensus.ticker import Ticker
from rocinante.server.node.fatal import die, or_die
from rocinante.server.node.persistence.apply import Apply, Committed
from rocinante.server.node.persistence.snapshot_stream import FullSnapshots
from rocinante.server.node.persistence.wal_writer import Disk
from rocinante.server.node.requests.admission import Ingress, Work
from rocinante.server.node.requests.proposer import Proposer
from rocinante.server.node.requests.read_index import Reader
from rocinante.server.peers import Transport
from rocinante.storage import is_passing
from rocinante.storage.engine import SnapshotStore
from rocinante.storage.types import SnapshotFile

logger = logging.getLogger(__name__)


_POSTPONED: Final = 4
"""The number of committed batches that a follower accumulates before it applies them together.

It applies them once the WAL writer has sent its acknowledgment. Otherwise that thread would wait for the GIL, which
would delay the leader."""
_Do = Callable[[Callable[[], object]], object]
"""A function that schedules a callback at a specific point of the event loop iteration (see net/scheduler.py)."""


@dataclass(frozen=True, slots=True)
class Beat:
    """The Raft status that the driver publishes to other threads on every tick and on every change of role, term or
    leader."""

    status: Status
    at: float
    """The monotonic time of publication, in seconds."""

    def age_ms(self, now: float, tick_ms: int) -> int:
        """Returns the milliseconds since the last message from a leader: 0 on the leader, or -1 if there has been
        none."""
        status = self.status
        if status.role is Role.LEADER:
            return 0
        if status.leader == NONE and not status.leader_silent_ticks:
            return -1
        return status.leader_silent_ticks * tick_ms + max(0, int((now - self.at) * 1000))


def _never(_act: Callable[[], object]) -> None:
    """Discards a callback. This is the placeholder scheduler until the driver starts."""


class Driver:
    """Runs the Raft core on an event loop and connects it to the transport, the WAL writer and the apply thread."""

    def __init__(
        self,
        core: Raft,
        *,
        ingress: Ingress,
        transport: Transport,
        disk: Disk,
        apply: Apply,
        proposer: Proposer,
        reader: Reader,
        membership: Membership,
        recovery: Recovery,
        snapshots: SnapshotStore,
        tick_s: float,
        on_beat: Callable[[Beat], None],
        on_work: Callable[[float], None],
        on_transfer: Callable[[int], None],
        around: Surroundings = REAL,
        die: Callable[[Exception], None] = die,
    ) -> None:
        self.core = core
        self._ingress = ingress
        self._transport = transport
        self._disk = disk
        self._apply = apply
        self._proposer = proposer
        self._reader = reader
        self._membership = membership
        self._recovery = recovery
        self._snapshots = snapshots
        self._on_beat, self._on_work, self._on_transfer = on_beat, on_work, on_transfer
        self._clock = around.monotonic
        self._die = die
        self.ticker = Ticker(core, tick_s, self._clock)
        self._succession = Succession(core, around.chance, self.later, self._campaign)
        self._turn, self._apply_later = self._safe(self._one_turn), self._safe(self._apply_postponed)
        self._patience = Patience(core, tick_s, self._clock, self.later, self._turn)
        self._next_sweep = self._rest_s = 0.0
        self._place: tuple[Role, int, int] = (core.role, core.term, core.leader)
        self._running = self._is_turning = False
        self._told_applied, self._told_disk_tasks = apply.applied, 0
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread_id = 0
        self._soon: _Do = _never
        self._at_once: _Do = _never
        self._after: _Do = _never
        self._restores: dict[int, SnapshotMeta] = {}
        """Snapshots received from the leader, keyed by the number of the Ready that installs each one in the log."""
        self._answers = Answers()
        self._postponed: list[Committed] = []
        """Committed entries that a follower applies later in one batch, because no client is waiting for them."""
        self.beat = Beat(core.status(), self._clock())
        self.tail = Tail()
        self.on_peer_time: Callable[[int], None] = lambda _cluster_ms: None
        self.turns, self.turn = count(), 0
        self.leader_changes = self.elections = self.snapshots_unsent = 0

    @property
    def ticks_skipped(self) -> int:
        return self.ticker.skipped

    def start(self, loop: asyncio.AbstractEventLoop) -> None:
        """Starts the driver on `loop`, which runs in another thread."""
        self._loop = loop
        loop.call_soon_threadsafe(self._begin, loop)

    def _begin(self, loop: asyncio.AbstractEventLoop) -> None:
        self._thread_id = get_ident()
        turn = turn_of(loop)
        self._soon, self._at_once, self._after = turn.soon, turn.now, turn.after
        self._running = True
        self._ingress.on_work = self._schedule
        self.ticker.start(loop, self._turn)

    def run_on_loop(self, act: Callable[[], None], timeout_s: float) -> None:
        """Runs `callback` on the driver's thread and waits up to `timeout_s` for it. Must be called from another
        thread."""
        done = Event()

        def run() -> None:
            act()
            done.set()

        if self._loop is not None:
            self._loop.call_soon_threadsafe(run)
            done.wait(timeout_s)

    def stop(self) -> None:
        """Stops the driver loop. Must be called on the driver's thread."""
        self._running = False
        self._ingress.on_work = lambda: None
        self.ticker.stop()

    def peer_gone(self, peer: int) -> None:
        """Starts a fast failover if the peer whose process has exited was the leader.

        The exit is detected when the peer's host refuses connections. This node then campaigns without waiting for the
        election timeout."""
        core = self.core
        if core.role is not Role.FOLLOWER or core.leader != peer or self._recovery.active or self._loop is None:
            return
        logger.info("leader %s has exited; starting an election", self._membership.name_of(peer))
        self._succession.begin(peer)

    def _campaign(self) -> None:
        self.ticker.count_quiet(self._clock())  # these ticks elapsed before the election
        self.core.campaign()
        self._turn()

    def later(self, delay_s: float, act: Callable[[], None]) -> None:
        """Runs `callback` after a delay, unless the driver has stopped by then. Must be called on the driver's
        thread."""
        if self._loop is not None:
            self._loop.call_later(delay_s, self._safe(act))

    def _schedule(self) -> None:
        """Schedules an iteration of the driver loop, which handles all input that arrives before it runs."""
        if get_ident() == self._thread_id:
            self._soon(self._turn)
        else:
            self._call_soon(self._turn)

    def _call_soon(self, callback: Callable[..., None], *arguments: object) -> None:
        """Schedules a callback on the driver's thread from another thread. Has no effect after the loop has closed."""
        if self._loop is None:
            return
        try:
            self._loop.call_soon_threadsafe(callback, *arguments)
        except RuntimeError:
            if self._running:
                raise

    def _safe(self, act: Callable[[], None]) -> Callable[[], None]:
        """Wraps `callback` so that it is skipped after the driver has stopped, and an exception terminates the process.

        Otherwise the event loop would log the exception and continue after a partial iteration."""
        return or_die(lambda: act() if self._running else None, "the driver", self._die)

    def _one_turn(self) -> None:
        core = self.core
        self.turn = next(self.turns)
        self._is_turning = True
        now = self._clock()
        self.ticker.count_quiet(now)
        self._take_written()
        work = self._ingress.take()
        if self._apply.applied > self._told_applied:
            self._told_applied = self._apply.applied
            core.applied_to(self._told_applied)
        self._take(work)
        is_tick = self.ticker.count(now)
        if is_tick or now >= self._next_sweep:  # with frequent messages, no tick may ever be due here
            self._look_around(now)
        if core.behaviour.role is not Role.NOT_READY:
            self._proposer.run()
            self._reader.run()
        is_held_back = self._carry_out()
        role = core.behaviour.role
        place = (role, core.term, core.leader)
        if place != self._place or now >= self._next_sweep + self._rest_s:
            self._notice(place, now)
        are_enough = len(self._postponed) >= _POSTPONED
        if self._postponed and (is_tick or (are_enough and not self._answers.awaited) or self._apply.is_awaited):
            self._after(self._apply_later)
        leads = role is Role.LEADER
        if leads:
            self._patience.look(now)
        self._ingress.settled = core.behaviour.settled if leads else 0
        # A client may be waiting for entries that lack only the local disk write.
        is_late = (core.awaits_disk or core.log.persisted < core.log.commit) and (leads or self._apply.is_awaited)
        if self._answers.rest(needs_unsent=not leads, needs_all=is_held_back or are_enough or is_late):
            self._soon(self._turn)
        is_idle = self._is_idle
        self._ingress.is_level = is_idle and core.behaviour.is_level
        # Only a leader may publish less often, because a follower's status also records its last leader contact. The
        # latest commit index must have been published first.
        rests = is_idle and leads and self.beat.status.commit == core.log.commit
        self._rest_s = bounds.DRIVER_REST_S if rests else 0.0
        self.ticker.sleep(is_idle=is_idle)
        self._is_turning = False

    def _take(self, work: Work) -> None:
        core = self.core
        for message in work.messages:
            if not self._recovery.active or self._recovery.admits(message):
                core.step(message)
                if message.type is MessageType.PRE_VOTE:
                    self._succession.heard(message)
        for sender, frame in work.frames:
            self._take_frame(sender, frame)
        for act in work.acts:
            act()

    def _take_frame(self, sender: int, frame: pb.PeerMessage) -> None:
        kind = frame.WhichOneof("message")
        if kind == "info":
            self._transport.keep_info(sender, frame.info, self.core.log.commit)
            self._recovery.heard(sender, frame.info)
            self.core.check_leader(frame.info.term, frame.info.term_start)
            self.on_peer_time(frame.info.cluster_ms)
            self.core.attend(sender, frame.info.watched, frame.info.counts)
            if frame.info.recovering:
                self.core.peer_lost_its_log(sender, frame.info.last_index)
        elif self.core.role is Role.NOT_READY:
            return
        elif kind == "forward":
            self._proposer.take_forward(sender, frame.forward)
        elif kind == "dropped":
            self._proposer.take_dropped(frame.dropped)
        elif kind == "read":
            self._reader.take_request(sender, frame.read)
        elif kind == "read_response":
            self._reader.take_response(frame.read_response)
        elif kind == "transfer":
            self._on_transfer(frame.transfer.to)

    def _look_around(self, now: float) -> None:
        """Runs the periodic work that is needed in every role: evicts log data from memory, reports disk progress and
        calls `on_periodic_work`."""
        if (held_bytes := self._disk.held_bytes) is not None:
            self.core.log.leave(held_bytes)
        if self._disk.tasks != self._told_disk_tasks:
            self._told_disk_tasks = self._disk.tasks
            self.core.report_disk_progress()
        self._on_work(now)

    @property
    def _is_idle(self) -> bool:
        """Whether the driver has no pending work apart from the core's next tick."""
        log = self.core.log
        if self._answers.awaited or self._postponed or self._recovery.active:
            return False
        if self._apply.waiting or log.applied < log.applying:
            return False  # the applied index must be reported to the core soon
        return not self._proposer.open and self._reader.is_idle

    def _carry_out(self) -> bool:
        """Processes all pending Readys. Returns True if it stopped early because the WAL writer's queue is full."""
        core = self.core
        while core.has_ready():
            if self._disk.full:
                return True
            self._ready(core.ready())
        return False

    def _ready(self, ready: Ready) -> None:
        for message in ready.messages:
            self._send(message)
        if ready.snapshot is not None:
            self._restores[ready.number] = ready.snapshot
            self.tail.clear()
        if ready.must_persist or (ready.messages_after_persist and self._answers.awaited):
            self._answers.await_disk()
            self._disk.put(ready)
            if ready.messages_after_persist and ready.snapshot is None:
                self._answers.prepare(ready, self._prepare)
        elif ready.messages_after_persist:  # everything that these messages acknowledge is already durable
            self._tell_written(ready)
            self._persisted(ready.number)
        if ready.entries:
            self.tail.add(ready.entries)
        if ready.committed:
            self._hand_over(ready.committed)
        if ready.reads or ready.failed_reads:
            self._reader.answered(ready.reads, ready.failed_reads)

    def _prepare(self, message: Message) -> Callable[[], bool] | None:
        return self._transport.prepare(message) if message.type is MessageType.APPEND_RESPONSE else None

    def _send(self, message: Message) -> None:
        if message.type is MessageType.SNAPSHOT:
            self._send_snapshot(message)
        elif not self._transport.send(message):
            self.core.report_unreachable(message.to)

    def _send_snapshot(self, message: Message) -> None:
        """Sends the latest snapshot to a peer. It may be newer than the one that the core requested."""
        try:
            files = self._snapshots.list()
        except StorageError as error:
            if not is_passing(error):
                raise
            files = ()  # the core will retry
        if not files:
            self.core.report_snapshot(message.to, ok=False)
            return
        newest: SnapshotFile = files[-1]
        to = message.to

        whole = FullSnapshots(self._snapshots, self._apply.state)

        def done(ok: bool) -> None:
            whole.close()
            self.snapshots_unsent += not ok
            self._ingress.put_act(lambda: self.core.report_snapshot(to, ok=ok))

        if not self._transport.send_snapshot(to, message.term, newest, whole, done):
            whole.close()
            self.core.report_snapshot(to, ok=False)

    def written(self, readys: list[Ready]) -> None:
        """Reports that `readys` are durable, and wakes the driver if necessary. Runs on the WAL writer's thread."""
        if self._answers.written(readys):
            self._call_soon(self._written)

    def _written(self) -> None:
        if self._answers.has_written:  # otherwise an earlier iteration has handled the writes
            self._at_once(self._turn)

    def _take_written(self) -> None:
        """Sends the messages that were waiting for completed writes, and reports those writes to the core."""
        number = 0
        for ready in self._answers.take():
            self._tell_written(ready)
            number = ready.number
        if number:
            self._persisted(number)

    def _tell_written(self, ready: Ready) -> None:
        for message in ready.messages_after_persist:
            self._send(message)

    def _persisted(self, number: int) -> None:
        core = self.core
        due = [at for at in sorted(self._restores) if at <= number] if self._restores else ()
        durable = [self._restores.pop(at) for at in due] if due else ()
        if durable and core.log.pending_snapshot <= durable[-1].index:
            # Skipped if the core has received a newer snapshot during the write.
            core.apply_snapshot_config(durable[-1].config)
            self._apply_postponed()
            self._apply.put(self._membership.restore(durable[-1]))
        core.persisted(number)

    def _hand_over(self, committed: tuple[Entry, ...]) -> None:
        item = Committed(committed, sum([len(entry.data) for entry in committed]))
        for entry in committed:
            if entry.kind is EntryKind.CONFIG:
                config = self.core.apply_change(entry)
                item.configs[entry.index] = (config, self._membership.changed(entry, config))
        self._postponed.append(item)
        may_wait = self._answers.awaited and self.core.role is Role.FOLLOWER and not item.configs
        if not may_wait or item.size_bytes > bounds.APPLY_INLINE_VALUES_BYTES:
            self._apply_postponed()

    def notice_wait(self) -> None:
        """Schedules an iteration when a client starts waiting for entries to be applied, because those entries may be
        deferred. May be called from any thread."""
        if get_ident() != self._thread_id or not self._is_turning:  # otherwise the current iteration handles it
            self._schedule()

    def _apply_postponed(self) -> None:
        while self._postponed:
            self._apply.submit(self._postponed.pop(0))

    def _notice(self, place: tuple[Role, int, int], now: float) -> None:
        """Publishes the core's status, expires pending requests, and logs changes of role, term or leader."""
        core = self.core
        self.beat = beat = Beat(core.status(), now)
        if now >= self._next_sweep:
            self._next_sweep = now + bounds.DRIVER_SWEEP_MS / 1000
            self._proposer.sweep(now)
            self._reader.sweep(now)
        if place != self._place:
            was, self._place = self._place, place
            self._tell_move(was, beat.status)
        self._on_beat(beat)

    def _tell_move(self, was: tuple[Role, int, int], status: Status) -> None:
        role, term, leader = was
        if status.role is not role and status.role is Role.CANDIDATE:
            self.elections += 1
        if status.leader not in (leader, NONE):
            self.leader_changes += 1
        if role is Role.LEADER and status.role is Role.FOLLOWER and self.core.disk_stalled:
            logger.warning(
                "stepped down as leader: a WAL sync has been pending for %.1f s", self._disk.pending_s
            )
        elif (role, term) == (Role.LEADER, status.term) and status.role is Role.FOLLOWER and not status.leader:
            reason = "no response from a majority of voters within the election timeout"
            logger.warning("stepped down as leader: %s", reason if status.id in status.config.voters else "no longer a voter")
        logger.info(
            "%s in term %d, leader %s (was %s in term %d)",
            status.role.value,
            status.term,
            self._membership.name_of(status.leader) if status.leader else "unknown",
            role.value,
            term,
        )
