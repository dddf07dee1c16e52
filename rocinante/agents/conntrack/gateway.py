"""Decides which of this kernel's flows are written to the cluster, and which flows of other gateways are installed.

`ConntrackAgent` (agent.py) gives it the real kernel, clocks and cluster. A simulation can run the same code with its
own.
"""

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
    """One gateway's part in the cluster. One thread uses it. Its loop calls the functions of `sources` that are ready,
    then `go_on`, and waits no longer than `patience_s` before the next round.

    At the start the gateway first reads the other gateways' flows (`Followed`), then this kernel's table (a *survey*),
    and only then installs flows. So it never creates an entry that the kernel already has.

    `say` gets lines for the operator. `open_socket` connects to the kernel, and `read_usual_s` reads the kernel's own
    timeouts (entry.py). `clock` has the cluster's time. `monotonic` and `worked` are in seconds: elapsed time, and
    processor time of this thread. The caller closes `writer` and `following`; this class closes `addresses` and
    `queue`. `memory` has the notes of the last agent on this host. `read_free` returns the table's free entries.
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
        """The notes of the last agent. None after the first survey, or if another gateway has had the traffic since
        that agent ended."""
        self._installer, self._cutter = Installer(open_socket, usual_s), Installer(open_socket)
        # After a take-over a client may repeat its handshake, so half-open connections are not needed. Gateways that
        # forward at the same time each see half of a handshake.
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
        """The role while other gateways have the virtual addresses."""
        self._is_surveyed = False
        """Whether the kernel's table has been read once."""
        self._busy = False
        """Whether more events wait."""
        self._round_at = monotonic()
        self._flush_at = self._no_room_until = self._survey_at = self._survey_cost_s = 0.0
        self._remember_at = 0.0
        self._is_in_step = False
        """Whether this gateway has all of the cluster's flows, without a gap since the last outage."""
        self._known_ms = 0
        """The cluster's time up to which the other gateways' flows are known."""

    def sources(self) -> list[tuple[Source, Callable[[], None]]]:
        """Pairs of a source to wait for and the function to call when it is ready."""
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
        """Determines the first role of this gateway, by the host's addresses and the last agent's notes. Call it once,
        before the first round."""
        if self._past is not None:
            self._table.watched_ms, self._table.had_cut = self._past.alive_ms, self._past.had_cut
            self._others.home = self._past.home
            if self._past.told_active and not self._scope.virtual:
                self.take_over("a command had made it active before its restart", told=True)
        if self._scope.virtual:
            self._table.take_role(self._passive)
        self._update_addresses()
        self._moving.find_staying(self._monotonic(), at_start=True)
        if self._scope.held:
            came_s = self._monotonic() - self._moving.had_for_s()
            if self._past is not None and came_s > self._past.alive_s:
                self._past = None  # other gateways had the traffic while no agent ran here
            self._table.carried = self._past is not None and self._past.has_all and self._scope.has_all
            self.take_over("has the virtual address")
        elif self._scope.virtual:
            self._past = None

    def go_on(self) -> None:
        """Does the work that is due: role changes, writes, surveys, and installing flows."""
        now = self._update_clock()
        if now - self._round_at > bounds.PAUSED_S:  # the other gateways' changes must arrive first
            self._survey_at = max(self._survey_at, now + bounds.AFTER_PAUSE_S)
        self._round_at = now
        # all events from before the address was added have been read
        if self._scope.held and not self._active and not self._busy:
            self.take_over("has the virtual address")
        if now >= self._flush_at:  # first, because other gateways need it
            self._flush(now)
        self._installing.go_on()
        self._keeper.go_on(now)
        if self._holding is not None:
            self._holding.go_on(passes=self._is_away)
            if len(self._table) and self._holding.doubts():
                self._say("--hold: no first answer has come so far: has the firewall a rule for this queue?")
        if self._is_time_to_survey(now):
            self._begin_survey()
        if self._following.live:  # otherwise the records may still arrive
            # If all packets pass here now, this gateway writes them at once: their first gateway may have died.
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
        """The time until `go_on` is due, if no source is ready before."""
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
        """Writes the waiting flows, in bounded time, and stops when `is_urgent()`. It releases all held packets."""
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
        """Stores notes for the next agent on this host."""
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
        """Takes over, and waits until all flows are installed. Returns their number."""
        self._update_clock()
        before = self._installer.installed
        self.take_over(why, told=True)
        if not self._is_surveyed and len(self._others):
            self._survey_now()
        while self._installing.under_way:
            self._installing.go_on()
            if self._holding is not None:  # a take-over does not wait for the cluster
                self._holding.read(passes=True)
        return self._installer.installed - before

    def take_over(self, why: str, *, told: bool = False) -> None:
        """Makes this gateway active, because it has the traffic. `go_on` installs the other gateways' flows. `told`:
        the cause was a command, not an address."""
        self._table.take_role(Role.TOLD if told else Role.WHOLE if self._scope.has_all else Role.PARTLY)
        self._timeouts.look()
        if self._is_surveyed:
            self._say(f"{why}: installs {len(self._others):,} flows of the other gateways")
            self._install_all()
            self._survey_at = 0.0  # entries may have left the kernel without an event
        else:
            self._say(f"{why}: installs the flows of the other gateways that this kernel lacks, once they are known")

    def release(self, why: str) -> None:
        """Makes this gateway passive, because another one has the traffic."""
        self._table.take_role(self._passive, is_behind=self._busy)
        self._past = None
        self._say(f"{why}: other gateways have the traffic")
        if self._install is Install.ON_TAKEOVER:
            self._installing.stop()
        self._installing.loosen()

    def _install_all(self) -> None:
        """Installs the flows that this kernel lacks. Other gateways may have forwarded packets of its existing
        connections, so the limits of their windows are removed first."""
        self._installing.loosen()
        self._installing.begin()

    def not_ready(self) -> str:
        """Returns the reason why another gateway should have the traffic, or "". The active gateway is ready unless
        its table lacks flows, and always while the cluster fails: no other gateway has its connections then."""
        if (missing := self._installing.missing_count) and not self._is_away:
            return f"{TABLE_FULL}, and lacks {missing:,} flows of other gateways: {RAISE_MAX}"
        if self._active:
            return ""
        if not self._others.complete:
            return f"the other gateways' flows have not arrived yet: {self._following.problem or 'they are being sent'}"
        if not self._following.live:
            return f"the cluster is away: {self._following.problem}"
        if self._pulse.is_silent(self._monotonic()):
            return "the cluster does not answer"
        if not self._is_surveyed:  # until then it writes and installs nothing
            return "this kernel's table is still to be read"
        if self._installing.under_way:
            return "the other gateways' flows are being installed"
        if self._free < max(len(self._others) - len(self._table), 1):  # or the traffic would return to a full table
            return f"the kernel's table of connections is too small for a take-over: {RAISE_MAX}"
        return ""

    def figures(self) -> ConntrackFigures:
        """Returns the agent's present state and counts."""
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
        """Sets the table to the cluster's present time. Returns the monotonic time."""
        self._table.now_ms = self._clock.cluster_ms()
        return self._monotonic()

    def _flush(self, now: float) -> None:
        """Writes waiting flows, if the cluster accepts them. While other gateways' records may be missing here, only
        new connections are written: a later record of an older one could replace the news that it was cut off."""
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

    # --- the kernel

    def _hold(self) -> None:
        assert self._holding is not None
        self._update_clock()
        self._holding.read(passes=self._is_away)

    @property
    def _is_away(self) -> bool:
        """Whether the cluster accepts no flows, or its watch is lost."""
        return self._writer.away or not self._following.live

    def _read_events(self) -> None:
        self._busy = True
        self._update_addresses()  # the meaning of an event depends on whether this gateway has the traffic
        if self._monotonic() - self._round_at > bounds.PAUSED_S:
            self._table.is_late = True  # this process was paused, and other gateways may have newer records by now
        seen = self._table.seen_late if self._table.is_late else self._table.seen
        self._busy = self._events.read(seen, self._table.gone) == bounds.READ_EVENTS_MAX
        if not self._busy:
            self._table.caught_up()
        self._table.is_late = self._table.is_late and self._busy
        if self._events.overrun:
            self._events.overrun = False
            self._survey_at = self._monotonic() + bounds.AFTER_OVERRUN_S  # waits until fewer events arrive

    def _is_time_to_survey(self, now: float) -> bool:
        """Whether to read the whole table. The first survey waits for the other gateways' flows, because these need not
        be written. There is no survey while flows are installed."""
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
        """Ends the flows of connections that ended while no agent ran here: this kernel had them then, and no longer
        has them."""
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
            self._table.take_role(Role.PARTLY)  # the host had the address for a moment, so packets may have arrived
            self.release("the virtual address was here for a moment")
        elif not self._scope.virtual or not self._active:
            return
        elif not self._scope.held:
            self.release("the virtual address has gone")
        elif moving.went:
            self.release("the virtual address went away for a moment")
        elif self._scope.has_all and not self._table.is_alone:
            self._table.take_role(Role.WHOLE)
            if self._is_surveyed:
                self._install_all()

    # --- the others

    def _follow(self) -> None:
        self._update_clock()
        create = self._table.role.installs and self._is_surveyed
        for change in self._following.changes(bounds.FOLLOWED_CHANGES_MAX):
            keys = self._apply_change(change)
            if not self._is_surveyed:  # the first survey compares the entries that it has not found yet
                keys = [key for key in keys if self._table.get(key) is not None]
            if keys:
                self._installing.follow(keys, create=create)

    def _apply_change(self, change: FlowChange) -> list[bytes]:
        """Applies a change. Returns the keys of flows that other gateways changed."""
        if change.kind is EventKind.PUT:
            now_ms = self._table.now_ms if self._pulse.has_heard else 0
            if change.is_early:  # while all packets pass here, no other gateway has a new flow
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
            if change.kind is EventKind.DELETE:  # the entry of an expired record expires, too
                self._table.deleted(change.keys)
        return []
