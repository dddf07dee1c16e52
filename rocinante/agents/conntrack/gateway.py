"""The replication logic of the conntrack agent: decides which local flows are written to the cluster and which remote
flows are installed in the kernel.

`ConntrackAgent` (agent.py) supplies the real kernel, clocks and cluster. Simulations run the same code with their
own."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from math import inf

from rocinante.agents.clock import HostClock
from rocinante.agents.conntrack import bounds
from rocinante.agents.conntrack.audit import Audit, Pulse
from rocinante.agents.conntrack.ctnetlink import Dump, Events, Installer, Open, opened
from rocinante.agents.conntrack.entry import UNLIMITED
from rocinante.agents.conntrack.flow import Flow
from rocinante.agents.conntrack.installer import Installing
from rocinante.agents.conntrack.local_flows import Table
from rocinante.agents.conntrack.metrics import RAISE_MAX, TABLE_FULL, ConntrackFigures
from rocinante.agents.conntrack.packet_hold import Holding, Queue
from rocinante.agents.conntrack.remote_flows import Others
from rocinante.agents.conntrack.roles import Install, Role
from rocinante.agents.conntrack.saved_state import Memory, Past, cuts_of, recent_of
from rocinante.agents.conntrack.scope import HostAddresses, Moving, Scope
from rocinante.agents.conntrack.sysctl import Timeouts, Troubles
from rocinante.agents.conntrack.timeout_refresh import Keeper
from rocinante.agents.conntrack.watcher import Followed, Source
from rocinante.agents.writer import ClusterWriter
from rocinante.client import EventKind, FlowChange


class Gateway:
    """Replicates one gateway's conntrack table to and from the cluster. Not thread-safe.

    In each iteration, the caller's loop runs the callbacks from `get_sources` whose descriptors are readable, calls
    `run_due_work`, and then waits for at most `get_poll_timeout_s`. At startup the gateway first receives the remote
    flows (`FlowChangeSource`), then scans the local table, and only then installs flows, so it never creates an entry
    that the kernel already has.

    - `log_line` receives messages for the operator.
    - `open_socket` connects to the kernel, `read_default_timeouts` reads its default timeouts (entry.py), and
      `read_free_entries` returns the free capacity of its table.
    - `clock` provides the cluster time. `monotonic` and `cpu_time` return the elapsed time and this thread's CPU time
      in seconds.
    - `state_store` holds the state saved by the previous agent on this host.
    - The caller closes `writer` and `watcher`. This class closes `addresses` and `queue`.
    """

    def __init__(
        self,
        scope: Scope,
        install: Install,
        *,
        writer: ClusterWriter[Flow],
        following: Followed,
        addresses: HostAddresses,
        say: Callable[[str], None],
        clock: HostClock,
        monotonic: Callable[[], float] = time.monotonic,
        worked: Callable[[], float] = time.thread_time,
        open_socket: Open = opened,
        read_usual_s: Callable[[], Sequence[int]] = lambda: UNLIMITED,
        queue: Queue | None = None,
        memory: Memory | None = None,
        read_free: Callable[[], float] = lambda: inf,
    ) -> None:
        self._scope, self._install, self._say = scope, install, say
        self._writer, self._following, self._addresses = writer, following, addresses
        self._clock, self._monotonic, self._worked = clock, monotonic, worked
        self._timeouts = Timeouts(read_usual_s)
        usual_s, longest_s = self._timeouts.usual_s, self._timeouts.longest_s
        self._memory, self._read_free, self._free = memory, read_free, inf
        self._past = memory.recall() if memory is not None else None
        """State saved by the previous agent. None after the first table scan, or if another gateway has carried the
        traffic since that agent exited."""
        self._installer, self._cutter = Installer(open_socket, usual_s), Installer(open_socket)
        # Half-open connections need not survive a takeover, because the client can repeat the handshake. Active-active
        # gateways do need them, because each may see only half of a handshake.
        is_shared = install is Install.ALWAYS
        self._events = Events(self._installer.port, half_open=is_shared, open_socket=open_socket, usual_s=longest_s)
        self._keeper = Keeper(self._installer, usual_s)
        self._dump = Dump(open_socket, longest_s)
        self._others = Others()
        self._table = Table(
            scope, self._others, half_open=is_shared or queue is not None, is_shared=is_shared, usual_s=usual_s
        )
        if is_shared:
            self._table.take_role(Role.BESIDE)
        self._holding: Holding | None = None
        if queue is not None:
            self._holding = Holding(queue, self._installer, self._table, monotonic)
        self._installing = Installing(self._table, self._others, scope, self._installer, self._cutter)
        self._audit = Audit(self._table)
        self._pulse = Pulse(writer.look_up, clock, monotonic())
        self._troubles = Troubles(say)
        self._moving = Moving(scope, addresses, self._past.staying if self._past is not None else frozenset())
        self._passive = Role.READY if is_shared else Role.STANDBY
        """Role to assume while other gateways hold the virtual addresses."""
        self._is_surveyed = False
        """Whether the first scan of the conntrack table has finished."""
        self._busy = False
        """Whether more conntrack events are waiting to be read."""
        self._round_at = monotonic()
        self._flush_at = self._no_room_until = self._survey_at = self._survey_cost_s = 0.0
        self._remember_at = 0.0
        self._is_in_step = False
        """Whether this gateway has received all of the cluster's flows, with no gap since the last outage."""
        self._known_ms = 0
        """Cluster time up to which all writes of other gateways have been received."""

    def sources(self) -> list[tuple[Source, Callable[[], None]]]:
        """Returns the file descriptors to poll, each with the callback to run when it is readable."""
        sources: list[tuple[Source, Callable[[], None]]] = [
            (self._events, self._read_events),
            (self._addresses, self._update_addresses),
            (self._dump, self._read_dump),
            (self._following, self._follow),
        ]
        if self._holding is not None:
            sources.append((self._holding, self._hold))
        return sources

    def begin(self) -> None:
        """Determines the gateway's initial role from the host's addresses and the saved state. Call it once, before the
        first loop iteration."""
        if self._past is not None:
            self._table.watched_ms, self._table.had_cut = self._past.alive_ms, self._past.had_cut
            self._others.home = self._past.home
            if self._past.told_active and not self._scope.virtual:
                self.take_over("restoring the active role set by the `takeover` command before the restart", told=True)
        if self._scope.virtual:
            self._table.take_role(self._passive)
        self._update_addresses()
        self._moving.find_staying(self._monotonic(), at_start=True)
        if self._scope.held:
            came_s = self._monotonic() - self._moving.had_for_s()
            if self._past is not None and came_s > self._past.alive_s:
                self._past = None  # other gateways carried the traffic while no agent was running
            self._table.carried = self._past is not None and self._past.has_all and self._scope.has_all
            self.take_over("this gateway holds the virtual address")
        elif self._scope.virtual:
            self._past = None

    def go_on(self) -> None:
        """Performs the work that is due: role changes, writes to the cluster, table scans and flow installation."""
        now = self._update_clock()
        if now - self._round_at > bounds.PAUSED_S:  # receive the remote changes before scanning
            self._survey_at = max(self._survey_at, now + bounds.AFTER_PAUSE_S)
        self._round_at = now
        # Take over only after reading all events from before the address was added.
        if self._scope.held and not self._active and not self._busy:
            self.take_over("this gateway holds the virtual address")
        if now >= self._flush_at:  # flush first, because other gateways depend on it
            self._flush(now)
        self._installing.go_on()
        self._keeper.go_on(now)
        if self._holding is not None:
            self._holding.go_on(passes=self._is_away)
            if len(self._table) and self._holding.doubts():
                self._say("--hold: no reply packet has been queued yet: check that the firewall has a rule for this queue")
        if self._is_time_to_survey(now):
            self._begin_survey()
        if self._following.live:  # without a live watch, the committed records may still arrive
            # A gateway that now carries all traffic writes the uncommitted flows immediately, because their original
            # gateway may have died.
            is_heir = self._table.is_alone and not self._installing.under_way
            self._installing.end_lost(self._others.take_lost(inf if is_heir else now))
        if self._audit.answered:
            self._audit.end()
        if moved_ms := self._pulse.go_on(now):
            self._update_clock()
            self._table.clock_moved(moved_ms)
        self._troubles.look(self._installer.failed, self._events.overruns, now)
        if now >= self._remember_at:
            self._remember_at = now + bounds.REMEMBER_S
            self._remember()
            self._free = self._read_free()

    def patience_s(self) -> float:
        """Returns the number of seconds that the loop may wait for input before it must call `run_due_work`."""
        if self._installing.is_busy:
            return 0.0
        if not self._pulse.has_heard or self._table.waiting:
            if self._writer.away or self._following.problem:
                return bounds.FLUSH_BUSY_S
            takes = self._writer.idle and self._pulse.has_heard and self._others.complete
            return max(self._flush_at - self._monotonic(), 0.0) if takes else bounds.LOOK_S
        if self._writer.outstanding or self._audit.is_asking or self._pulse.is_asking:
            patience_s = bounds.FLUSH_BUSY_S
        else:
            patience_s = max(self._remember_at - self._monotonic(), 0.0)
        return patience_s if self._holding is None else min(patience_s, self._holding.patience_s)

    def drain(self, is_urgent: Callable[[], bool] = lambda: False) -> None:
        """Releases all held packets and flushes pending flows to the cluster before shutdown. Stops after a time limit,
        or as soon as `should_abort()` returns True."""
        if self._holding is not None:
            self._holding.close()
        deadline = self._monotonic() + bounds.FINAL_FLUSH_S
        while (now := self._monotonic()) < deadline and not is_urgent():
            self._flush(now)
            if not self._table.waiting and not self._writer.outstanding:
                break
            self._writer.wait(bounds.FLUSH_BUSY_S)
        self._update_clock()
        self._remember(is_end=True)

    def _remember(self, *, is_end: bool = False) -> None:
        """Saves the state for the next agent process on this host."""
        if self._memory is None or not self._is_surveyed:
            return
        if self._following.live and not self._pulse.is_silent(self._monotonic()):
            self._known_ms = self._table.now_ms - int(1000 * bounds.FOLLOWED_S)
        has_all = self._table.role.installs and self._table.role.ends
        has_all = has_all and not (self._installing.under_way or self._installing.lacks)
        recent = recent_of(self._table.flows(), self._known_ms) if is_end else frozenset()
        cuts = cuts_of(self._others) if is_end else None
        alive = self._table.now_ms, self._monotonic()
        told, home = self._table.role is Role.TOLD, self._others.home
        self._memory.keep(Past(*alive, self._known_ms, has_all, told, recent, self._scope.staying, cuts, home))

    @property
    def _active(self) -> bool:
        return self._table.role.is_active

    def close(self) -> None:
        if self._holding is not None:
            self._holding.close()
        for each in (self._events, self._dump, self._addresses, self._installer, self._cutter):
            each.close()

    def take_over_now(self, why: str) -> int:
        """Forces a takeover and blocks until all remote flows are installed. Returns the number of flows installed."""
        self._update_clock()
        before = self._installer.installed
        self.take_over(why, told=True)
        if not self._is_surveyed and len(self._others):
            self._survey_now()
        while self._installing.under_way:
            self._installing.go_on()
            if self._holding is not None:  # a takeover must not wait for the cluster
                self._holding.read(passes=True)
        return self._installer.installed - before

    def take_over(self, why: str, *, told: bool = False) -> None:
        """Makes this gateway active because it now carries the traffic. `run_due_work` then installs the remote flows.

        `forced` means that a command, rather than a virtual address, triggered the takeover."""
        self._table.take_role(Role.TOLD if told else Role.WHOLE if self._scope.has_all else Role.PARTLY)
        self._timeouts.look()
        if self._is_surveyed:
            self._say(f"{why}: taking over, installing {len(self._others):,} flows from other gateways")
            self._install_all()
            self._survey_at = 0.0  # entries may have been removed without an event
        else:
            self._say(f"{why}: taking over, flows from other gateways will be installed after the initial sync")

    def release(self, why: str) -> None:
        """Switches this gateway to standby because another gateway carries the traffic."""
        self._table.take_role(self._passive, is_behind=self._busy)
        self._past = None
        self._say(f"{why}: switching to standby")
        if self._install is Install.ON_TAKEOVER:
            self._installing.stop()
        self._installing.loosen()

    def _install_all(self) -> None:
        """Starts installing the remote flows that the kernel lacks.

        TCP window checks are first disabled for existing entries, because other gateways may have forwarded some of
        their packets."""
        self._installing.loosen()
        self._installing.begin()

    def not_ready(self) -> str:
        """Returns the reason why this gateway should not carry the traffic, or "" if it is ready.

        An active gateway is ready unless flows are missing because its table is full. It is always ready during a
        cluster outage, because no other gateway has its connections then."""
        if (missing := self._installing.missing_count) and not self._is_away:
            return f"{TABLE_FULL}, so {missing:,} flows from other gateways are not installed: {RAISE_MAX}"
        if self._active:
            return ""
        if not self._others.complete:
            return f"the initial sync of remote flows is incomplete: {self._following.problem or 'still receiving'}"
        if not self._following.live:
            return f"the cluster is unavailable: {self._following.problem}"
        if self._pulse.is_silent(self._monotonic()):
            return "the cluster is not responding"
        if not self._is_surveyed:  # nothing is written or installed before the first scan
            return "the first scan of the conntrack table has not finished"
        if self._installing.under_way:
            return "flows from other gateways are still being installed"
        if self._free < max(len(self._others) - len(self._table), 1):  # prevent failback to a full table
            return f"the conntrack table has too few free entries for a takeover: {RAISE_MAX}"
        return ""

    def figures(self) -> ConntrackFigures:
        """Returns a snapshot of the agent's state and counters."""
        found, written, tally, holding = self._audit.found, self._writer.written, self._table.tally, self._holding
        flows, waiting, why = len(self._table), self._table.waiting + self._writer.outstanding, self.not_ready()
        missing = self._installing.missing_count
        covered = found.share * max(flows - waiting, 0)
        return ConntrackFigures(
            active=self._active,
            ready=not why,
            why=why,
            flows=flows,
            others=len(self._others),
            waiting=waiting,
            coverage=round(covered / (flows + missing), 4) if flows or missing else 1.0,
            differing=found.missing + found.differing,
            write_s=written.last_s,
            lag_s=round(self._writer.lag_s, 4),
            events=tally.seen,
            records=written.records,
            batches=written.batches,
            failures=written.failures,
            installed=self._installer.installed,
            refused=self._installer.failed.total(),
            overruns=self._events.overruns,
            missed=tally.missed,
            held=holding.held if holding is not None else 0,
            held_in_vain=holding.in_vain if holding is not None else 0,
            cut=tally.cut,
            missing=missing,
            table_full=self._free <= 0,
        )

    def _update_clock(self) -> float:
        """Updates the cluster time of the local flow table, and returns the current monotonic time."""
        self._table.now_ms = self._clock.cluster_ms()
        return self._monotonic()

    def _flush(self, now: float) -> None:
        """Writes pending flows to the cluster if the writer can accept a batch.

        While remote records may be missing locally, only new connections are written, because rewriting an older one
        could overwrite the record that cut it."""
        self._table.give_back(self._writer.collect())
        if not self._table.waiting or not self._writer.idle or not self._pulse.has_heard:
            return
        self._is_in_step = self._is_in_step and self._following.live
        if not self._others.complete or (self._writer.away and not self._is_in_step):
            return
        if self._writer.full:
            self._writer.full, self._no_room_until = False, now + bounds.NO_ROOM_S
        taken = 0
        is_full, only_new = now < self._no_room_until, not self._is_in_step
        for flows, batch in self._table.take(bounds.BATCH_RECORDS_MAX, full=is_full, only_new=only_new):
            self._writer.put(flows, batch)
            taken += len(flows)
        self._flush_at = now + (
            min(bounds.FLUSH_S + taken * bounds.FLUSH_RECORD_S, bounds.FLUSH_BUSY_S) if taken else bounds.FLUSH_BUSY_S
        )

    # --- Local kernel

    def _hold(self) -> None:
        assert self._holding is not None
        self._update_clock()
        self._holding.read(passes=self._is_away)

    @property
    def _is_away(self) -> bool:
        """Whether writes to the cluster are failing or the watch is down."""
        return self._writer.away or not self._following.live

    def _read_events(self) -> None:
        self._busy = True
        self._update_addresses()  # event handling depends on the gateway's role
        if self._monotonic() - self._round_at > bounds.PAUSED_S:
            self._table.is_late = True  # the process was paused, so other gateways may have newer records
        seen = self._table.seen_late if self._table.is_late else self._table.seen
        self._busy = self._events.read(seen, self._table.gone) == bounds.READ_EVENTS_MAX
        if not self._busy:
            self._table.caught_up()
        self._table.is_late = self._table.is_late and self._busy
        if self._events.overrun:
            self._events.overrun = False
            self._survey_at = self._monotonic() + bounds.AFTER_OVERRUN_S  # wait for the event rate to drop

    def _is_time_to_survey(self, now: float) -> bool:
        """Returns whether a table scan should start now.

        The first scan waits for the remote flows, because entries that match them need not be written. No scan starts
        while flows are being installed."""
        if self._dump.running or self._installing.under_way or not self._others.complete or not self._pulse.has_heard:
            return False
        return now >= self._survey_at

    def _begin_survey(self) -> None:
        self._survey_cost_s = 0.0
        self._timeouts.look()
        if self._moving.find_staying(self._monotonic()):
            self._table.leave_out()
        self._table.begin_survey()
        self._dump.begin()

    def _survey_now(self) -> None:
        if not self._dump.running:
            self._begin_survey()
        while self._dump.running:
            self._read_dump()

    def _read_dump(self) -> None:
        self._update_clock()
        began_s = self._worked()
        self._dump.read(self._table.found, 1 if self._busy else bounds.READ_DUMP_MAX)
        left = 0
        if not self._dump.running and self._dump.whole:
            left = self._table.end_survey()
            self._keeper.know(self._table.flows(), self._table.now_ms)
        self._survey_cost_s += self._worked() - began_s
        if self._dump.running:
            return
        now = self._monotonic()
        every_s = (
            max(bounds.SURVEY_S, bounds.SURVEY_SHARE * self._survey_cost_s)
            if self._dump.whole
            else bounds.AFTER_OVERRUN_S
        )
        self._table.longer_ms = int(1500 * max(every_s, bounds.SURVEY_S))
        self._survey_at = now + every_s
        if not self._is_surveyed:
            self._end_missing_flows()
            self._installing.follow(self._others.cut(), create=False)
            if self._active:
                self._install_all()
            self._is_surveyed = True
        if self._install is Install.ALWAYS or (self._active and (left or self._installing.lacks)):
            self._installing.begin()
        self._installing.follow(self._table.orphans(), create=False)
        self._audit.begin(self._writer.look_up)

    def _end_missing_flows(self) -> None:
        """Ends the flows whose connections closed while no agent was running, that is, those that the kernel had when
        the previous agent exited and no longer has."""
        past, self._past = self._past, None
        role = self._table.role
        if past is None or not (past.has_all and role.installs and role.ends and self._dump.whole):
            return
        for key, value in list(self._installing.lacking()):
            if past.knew(key, value, is_late=self._others.is_from_afar(key)):
                self._table.ended_meanwhile(key, value)
                self._others.forget(key)

    def _update_addresses(self) -> None:
        self._update_clock()
        moving = self._moving
        moving.look(self._monotonic())
        if moving.went and not self._active:
            self._table.take_role(Role.PARTLY)  # packets may have arrived while the address was here
            self.release("the virtual address was added and removed again")
        elif not self._scope.virtual or not self._active:
            return
        elif not self._scope.held:
            self.release("the virtual address was removed")
        elif moving.went:
            self.release("the virtual address was removed and added again")
        elif self._scope.has_all and not self._table.is_alone:
            self._table.take_role(Role.WHOLE)
            if self._is_surveyed:
                self._install_all()

    # --- Remote flows

    def _follow(self) -> None:
        self._update_clock()
        create = self._table.role.installs and self._is_surveyed
        for change in self._following.changes(bounds.FOLLOWED_CHANGES_MAX):
            keys = self._apply_change(change)
            if not self._is_surveyed:  # the first scan compares the entries that it has not reached yet
                keys = [key for key in keys if self._table.get(key) is not None]
            if keys:
                self._installing.follow(keys, create=create)

    def _apply_change(self, change: FlowChange) -> list[bytes]:
        """Applies a watch event to the remote flows, and returns the keys of the flows that other gateways changed."""
        if change.kind is EventKind.PUT:
            now_ms = self._table.now_ms if self._pulse.has_heard else 0
            if change.is_early:  # while all traffic passes here, no other gateway has new flows
                until_s = self._monotonic() + bounds.FOLLOWED_S
                return [] if self._table.is_alone else self._others.put_early(change.batch, now_ms, until_s)
            return self._others.put(change.origin, change.batch, now_ms)
        if change.kind is EventKind.RESET:
            self._is_in_step = False
            self._others.reset()
            self._table.begin_telling()
        elif change.kind is EventKind.SYNCED:
            self._is_in_step = True
            self._others.synced()
            self._table.end_telling()
            if self._is_surveyed:
                self._installing.follow(self._others.cut(), create=False)
                if self._table.role.installs:
                    self._installing.begin()
        else:
            self._others.drop(change.origin, change.keys)
            if change.kind is EventKind.DELETE:  # on expiry, the local entry times out by itself
                self._table.deleted(change.keys)
        return []
