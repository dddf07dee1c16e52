"""Mirrors the local conntrack table from events and scans, and decides which flows must be written to the cluster.
Performs no I/O.

A flow is written when it starts, when it ends, and when its state, mark or NAT mapping changes. It is also written when
its deadline has advanced by half its timeout, its record is about to expire, or its counters are stale. Changes are
coalesced, so only the latest state is written.

An entry can be removed from the kernel while its connection is still alive, so the effect depends on the cause:

- The entry expired: the gateway that last wrote the flow writes its end. On any other gateway, expiry only means that
  no packets arrived there.
- A process deleted it (`conntrack -D`): the connection is cut on all gateways (flows/extensions.py).
- The kernel evicted it because the table was full or an interface was removed: the record is retained.
- The gateway is a standby: its old entries belong to connections that other gateways forward, so their removal is
  ignored unless packets have arrived here since.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from rocinante.agents.conntrack.bounds import LAST_S, SHORT_S
from rocinante.agents.conntrack.convert import (
    ENDED,
    FLAGS_AT,
    HALF_OPEN,
    OPEN_AT,
    begins_anew,
    counted_on,
    counters_of,
    counts_more,
    entry_of,
    is_behind,
    is_carried,
    is_newer,
    merged,
    past,
    record_of,
    said_before,
    shifts_later,
    tells_more,
    while_open,
    with_policy,
)
from rocinante.agents.conntrack.dirty_flows import ROUNDED_MS, News
from rocinante.agents.conntrack.entry import NO_STATE, UNLIMITED, Entry, Status
from rocinante.agents.conntrack.flow import ENDED_ELSEWHERE, NEVER, Flow
from rocinante.agents.conntrack.remote_flows import Others
from rocinante.agents.conntrack.scope import Scope
from rocinante.flows import TcpState
from rocinante.flows.extensions import cut_ms_of
from rocinante.flows.value import STATE_OFFSET, WIDE_BYTES, times_ms

_SOON_MS = 5_000
"""The end of a flow is not written if its record expires within this time anyway."""
_LONG_MS = 3_600_000
"""An established connection has more than this time left, unless it has unacknowledged data."""
_ASSURED, _OFFLOAD, _ESTABLISHED = int(Status.ASSURED), int(Status.OFFLOAD), int(TcpState.ESTABLISHED)
_TCP: Final = 6
_ENDED, _DELETED, _LOST = "ended", "deleted", "lost"


class Table(News):
    """The agent's mirror of the local conntrack table, comparable to the internal cache of conntrackd.

    - `remote_flows` holds the latest records of other gateways, and the records that stay in the cluster after their
      local entry was removed.
    - With `half_open`, TCP connections are written from their first packet instead of once they are established.
    - `is_active_active` means that the packets of one connection may pass through several gateways.
    - `default_timeouts_s` are the kernel's default timeouts (entry.py).

    The caller keeps `now_ms` up to date, and sets the gateway's role with `set_role`."""

    def __init__(
        self,
        scope: Scope,
        others: Others,
        *,
        half_open: bool = True,
        is_shared: bool = False,
        usual_s: Sequence[int] = UNLIMITED,
    ) -> None:
        super().__init__(scope, others)
        self._half_open, self._is_shared, self._usual_s = half_open, is_shared, usual_s
        self._cutting: dict[bytes, int] = {}
        """Flows whose entry is being deleted, mapped to the number of the preceding scan. A flow is removed on its
        destroy event or after the next scan, because the kernel does not report every deletion."""
        self.to_cut: list[Entry] = []
        """Entries that the caller must delete from the kernel."""
        self.doubtful: list[Entry] = []
        """Entries that were either just deleted or belong to new connections with the same tuple. After performing the
        deletions, the caller passes those that still exist to `on_tuple_reused`."""
        self.strict: list[Flow] = []
        """Connections for which the caller must disable TCP window checks."""
        self.short: list[tuple[Entry, int]] = []
        """Entries that would expire long before their records, each with the timeout in seconds that the caller must
        set."""
        self._deleted: dict[bytes, bytes] | None = {}
        """Deleted entries whose flows may still be in the cluster. Used only until the first scan ends."""
        self._survey_ms = self.whole_ms = 0
        """A scanned entry for which there was no event was created after this time."""
        self.had_cut: Callable[[bytes, bytes], bool] | None = None
        """Returns whether the previous agent had received a given cut record. Set only until the first scan ends."""
        self._causes = {_ENDED: 0, _DELETED: 0, _LOST: 0}
        """Number of entries removed prematurely since the last scan, by cause."""

    # --- Entries in the kernel

    def found(self, entry: Entry) -> None:
        """Handles an entry found by a table scan."""
        self.seen(entry, told=False)

    def seen_late(self, entry: Entry) -> None:
        """Handles an event that was queued while this process was paused. Other gateways may have newer records by
        now."""
        self.seen(entry, told=False, late=True)

    def seen(self, entry: Entry, *, told: bool = True, late: bool = False) -> None:
        """Updates the flow for a conntrack entry from an event or scan, and marks it dirty if it must be written.

        This is a hot path, so it avoids calls that would have no effect."""
        self.tally.seen += 1
        if not self._half_open and entry.tcp_state in HALF_OPEN:
            return
        if not is_carried(entry):
            return
        key, value = record_of(entry, self.now_ms, self.longer_ms)
        if self._cutting and key in self._cutting:
            self.doubtful.append(entry)
            return
        flow = self._flows.get(key)
        if flow is not None and told and flow.value[STATE_OFFSET] in ENDED and begins_anew(value, flow.value):
            self.forget(flow)  # the end of the previous connection with this tuple was not reported
            flow = None
        if flow is None:
            if self._scope.exchanges(entry) and self._scope.chooses(key):
                self._begin(key, value, entry, told=told, late=late)
            return
        flow.survey = self._survey
        if not told and entry.timeout_s >= SHORT_S and self._has_written(flow, value):
            return
        if self._stands_by and entry.status & _OFFLOAD and flow.epoch != self._epoch:
            return  # an offloaded entry does not show whether packets arrive
        if self._orphans and (orphan := self._orphans.get(key)) is not None:
            orphan.look(times_ms(value)[0], max(self.longer_ms // 2, ROUNDED_MS), told=told)
        if not told and value < flow.value and self._expires_early(flow, value):
            left_s = min((times_ms(flow.value)[0] - self.now_ms) // 1000, self._usual_s[OPEN_AT])
            self.short.append((entry, left_s))
            # The next scan must not mistake the new deadline for traffic.
            value = (self.now_ms + 1000 * left_s + self.longer_ms).to_bytes(8) + value[8:]
        if told:
            flow.epoch = self._events_epoch
        elif self._stands_by:
            if self._rests(flow, value, late=late):
                return
        elif times_ms(value)[0] <= flow.given_ms + ROUNDED_MS and self._ends_soon(flow.value):
            # A record outlives its entry, and an entry installed from it outlives the record. Writing that deadline
            # would make two gateways keep extending each other's record of a dead connection.
            value = flow.value[:8] + value[8:]
        before = flow.value
        value = said_before(value if flow.base is None else counted_on(value, flow.base), before)
        if len(before) > WIDE_BYTES:
            value = with_policy(value, before, self.now_ms + self.longer_ms if told else 0)
        is_open = value[STATE_OFFSET] == _ESTABLISHED
        # Values start with their deadline, so `<` compares deadlines. After a packet, an established connection has a
        # timeout of at least several minutes, whereas a mark change does not extend it.
        is_packet = told and entry.timeout_s > LAST_S
        if is_open and (value < before or (is_packet and entry.timeout_s < self._usual_s[OPEN_AT])):
            value = while_open(value, before, self._usual_s, self.now_ms + self.longer_ms if is_packet else 0)
        is_news = tells_more(value, before)
        if not is_news and (flow.written_ms < 0 or self._orphans) and self._is_missing(flow):
            goes_on = entry.timeout_s > LAST_S or flow.written_ms != ENDED_ELSEWHERE
            is_news = goes_on and (told or self.is_alone or entry.reply_destination in self._scope.held)
        if is_news or self._is_old(value, flow, entry.timeout_s):
            if entry.status & _OFFLOAD and flow.written_ms == ENDED_ELSEWHERE:  # offloading hides the entry's short timeout
                self.short.append((entry, entry.timeout_s))
            flow.value = value
            self._news[key] = flow
            if is_open and self._is_shared:
                self._mark_windows(flow)

    def _expires_early(self, flow: Flow, value: bytes) -> bool:
        """Returns whether the first scan after a failover finds an established connection with a short timeout.

        The kernel shortens the timeout while data is unacknowledged, and in this case the ACK passed through another
        gateway."""
        if flow.epoch == self._epoch or flow.value[STATE_OFFSET] != _ESTABLISHED or value[STATE_OFFSET] != _ESTABLISHED:
            return False
        is_first = self._stands_by or self._survey <= self._came_in + 1
        deadline_ms, lasting_ms = times_ms(value)[0], times_ms(flow.value)[0]
        return is_first and lasting_ms - deadline_ms > _LONG_MS > deadline_ms - self.now_ms

    def _rests(self, flow: Flow, value: bytes, *, late: bool) -> bool:
        """Returns whether a standby gateway can ignore an entry because it receives no packets.

        A new sequence number adjustment is not ignored unless another gateway has reported the end of the connection.
        After a process pause that report may still arrive, so the next scan decides."""
        if late and flow.key in self._news:
            return False  # follow-up events of a connection that started during the pause
        has_rested = flow.epoch != self._epoch
        rests = flow.rests(times_ms(value)[0], ~self._epoch, self.longer_ms // 2)
        if late and has_rested:  # the packets predate the pause, when this gateway may have been active
            flow.epoch = ~self._epoch
        if not (rests and has_rested):
            return False
        has_ended = flow.written_ms == ENDED_ELSEWHERE and self._known(flow.key) is None
        return late or has_ended or not shifts_later(value, flow.value)

    def _begin(self, key: bytes, value: bytes, entry: Entry, *, told: bool, late: bool) -> None:
        """Starts tracking a conntrack entry that has no flow yet, and marks the flow dirty if it must be written."""
        lacks_state = entry.tcp_state == NO_STATE and entry.protocol == _TCP
        if lacks_state and not (self._half_open or entry.status & _ASSURED):
            return  # an event for a half-open connection, such as a mark change, may omit the state
        known, began_ms = self._known(key), self.now_ms if told else 0
        if known is not None and (cut_ms := cut_ms_of(known)) is not None:
            # The first event of a new TCP connection always includes its state.
            if (not told or lacks_state) and not self._has_outlived(key, known):
                self._order_cut(key, entry)
                return
            known, began_ms = None, began_ms or max(self.whole_ms, cut_ms + 1)
        if told and known is not None and begins_anew(value, known):
            self._others.forget(key)
            known = None
        if told or late:
            value = said_before(value, known or b"")  # events may omit fields, unlike scanned entries
            if entry.timeout_s < self._usual_s[OPEN_AT]:
                value = while_open(value, b"", self._usual_s, self.now_ms + self.longer_ms)
        # An established entry with only seconds left, and no packet, was shortened by an agent because its record was
        # deleted.
        is_ending = not told and entry.timeout_s <= LAST_S and value[STATE_OFFSET] == _ESTABLISHED and known is None
        is_news = not is_ending and self._is_news(entry, value, known, told=told or (late and known is None))
        # timeout_refresh.py needs the policy timeout now, before the flow is written.
        if is_news and known is not None:
            value = with_policy(value, known, self.now_ms + self.longer_ms if told else 0)
            value = while_open(value, known, self._usual_s)
        is_outdated = not is_news and (self._scope.is_elsewhere(entry) or is_newer(known, value, self.longer_ms))
        rests = not told and (self._stands_by or is_outdated)
        value = value if is_news or rests else known or value
        epoch = NEVER if rests else self._events_epoch
        self._flows[key] = flow = Flow(key, value, self._survey, began_ms, epoch)
        self._ended.pop(key, None)
        if is_ending:
            flow.written_ms = ENDED_ELSEWHERE
        if is_news:
            self._news[key] = flow
        if self._is_shared:
            self._mark_windows(flow)

    def _has_outlived(self, key: bytes, cut: bytes) -> bool:
        """Returns whether a scanned entry was created after the given cut record took effect, which would have removed
        any older entry."""
        return times_ms(cut)[1] <= self.whole_ms if self.had_cut is None else self.had_cut(key, cut)

    def _mark_windows(self, flow: Flow) -> None:
        """Queues an established connection for disabling TCP window checks, because each active-active gateway may see
        only some of its packets."""
        if not flow.loose and flow.value[STATE_OFFSET] == _ESTABLISHED:
            self.strict.append(flow)

    def held(self, entry: Entry) -> bytes | None:
        """Handles the entry of a queued reply packet. Returns the flow's key if the packet must be held, otherwise
        None."""
        self.seen(entry)
        return None if self.is_safe(key := record_of(entry, self.now_ms, 0)[0]) else key

    # --- Entries removed from the kernel

    def gone(self, entry: Entry, by: int = 0) -> None:
        """Handles a conntrack destroy event. `deleter_port` is the netlink port ID of the socket that deleted the
        entry, or 0 if the kernel removed it."""
        if (entry.tcp_state in HALF_OPEN and not self._half_open) or not is_carried(entry):
            return
        key, value = record_of(entry, self.now_ms, 0)
        if self._cutting.pop(key, None) is not None:
            return
        if (flow := self._flows.get(key)) is None:
            if by and not self._stands_by and self._scope.exchanges(entry):
                self._cut_unknown(key, value)
            return
        value = said_before(counted_on(value, flow.base), flow.value)
        if by:
            self._causes[_DELETED] += 1
            self._cut_off(flow, value)
        # Before Linux 5.11, destroy events have neither timeout nor state. Established connections rarely expire, so
        # assume an eviction.
        elif entry.timeout_s or (entry.tcp_state == NO_STATE and value[STATE_OFFSET] == _ESTABLISHED):
            self._causes[_LOST] += 1
            self._lose(flow)
        else:
            self._end(flow, value)

    def _cut_off(self, flow: Flow, value: bytes) -> None:
        """Handles an entry that a process deleted, by cutting its connection on all gateways. `value` is its last known
        state."""
        is_new = flow.key in self._news
        if value[STATE_OFFSET] in ENDED:
            self._end(flow, value)
        elif self.forget(flow):
            known = self._others.living(flow.key)
            if flow.written_ms >= 0 or known is not None or not is_new or flow.is_copy:
                self._write_cut(flow, value, times_ms(known)[1] if known is not None else 0)
            elif self._deleted is not None:
                self._deleted[flow.key] = value
        else:
            self._keep_record(flow)

    def _cut_unknown(self, key: bytes, value: bytes) -> None:
        """Handles an entry that a process deleted before any scan had found it."""
        if self._others.living(key) is not None:
            self._flows[key] = flow = Flow(key, value, self._survey, 0, self._epoch)
            self._cut_off(flow, said_before(value, b""))
        elif self._deleted is not None:
            self._deleted[key] = value

    def _lose(self, flow: Flow) -> None:
        """Handles an entry that the kernel evicted before it expired."""
        self.forget(flow)
        self._keep_record(flow)

    def _end(self, flow: Flow, value: bytes, *, early: bool = False) -> None:
        """Handles an entry that expired or, with `early`, one that was removed after its connection had ended. `value`
        is its last known state."""
        is_unwritten = flow.key in self._news
        if not self.forget(flow):
            self._keep_record(flow)
            return
        has_others = self._others.living(flow.key) is not None
        if flow.written_ms < 0 and not has_others:
            return  # the flow was never written to the cluster
        if has_others and not (early or is_unwritten):
            self._others.expired(flow.key, self.now_ms + self.longer_ms)
            return
        if not early and flow.epoch != self._epoch:  # no packets since this gateway took over
            self._keep_record(flow)
            return
        if is_unwritten or times_ms(flow.value)[0] > self.now_ms + _SOON_MS:
            self._write_last(flow, past(value, self.now_ms))

    def leave_out(self) -> None:
        """Ends the records of connections that turn out not to be replicated, based on new information about the host's
        addresses."""
        for flow in self.flows():
            if (entry := entry_of(flow.key, flow.value, 0)) is not None and not self._scope.exchanges(entry):
                self._end(flow, flow.value, early=True)

    def forget(self, flow: Flow) -> bool:
        """Removes a flow whose entry has been or is being removed from the kernel. Returns whether this gateway may
        write the end of the flow."""
        del self._flows[flow.key]
        self._news.pop(flow.key, None)
        return not self._stands_by or flow.epoch == self._epoch

    def ended_meanwhile(self, key: bytes, value: bytes) -> None:
        """Queues the end record of a flow whose entry was removed while no agent was running. `value` is its current
        record."""
        if times_ms(value)[0] - self.longer_ms > self.now_ms:  # otherwise it may simply have expired
            self._write_last(Flow(key, value, self._survey, 0, self._epoch), past(value, self.now_ms))

    # --- Changes from other gateways

    def installed(self, key: bytes, value: bytes, *, created: bool = True) -> None:
        """Records that a remote flow was installed in the kernel. `created` means that its entry is new, so its
        counters start at 0."""
        flow = self._flows.get(key)
        if flow is None:
            flow = self._flows[key] = Flow(key, value, self._survey, times_ms(value)[1], NEVER, is_copy=True)
        # This gateway's in-flight write will overwrite the remote record.
        elif flow.is_on_its_way and key not in self._news:
            own, flow.survey = flow.value, self._survey
            flow.value = while_open(merged(own, value), value, self._usual_s)
            if flow.value[:8] != own[:8]:
                self.news_again(flow)
        else:
            is_poorer = self._is_poorer(value, flow)
            flow.value, flow.survey = said_before(value, flow.value), self._survey
            flow.written_ms, flow.earlier = -1 if self._known(key) is not None else ENDED_ELSEWHERE, ()
            if is_poorer:
                self.news_again(flow)
            elif not shifts_later(flow.value, value):
                self._news.pop(key, None)
        flow.given_ms = times_ms(value)[0] + self.longer_ms
        if created:
            flow.base = counters_of(flow.value)
        if flow.epoch < 0:
            flow.epoch = NEVER
        flow.loose = True

    def cut(self, key: bytes, value: bytes) -> None:
        """Queues the entry of a flow for deletion because another gateway or an operator has cut it. A later connection
        with the same tuple is kept."""
        cut_ms, flow = cut_ms_of(value), self._flows.get(key)
        if flow is None or cut_ms is None:
            return
        if flow.began_after(cut_ms):
            if flow.written_ms < times_ms(value)[1]:
                self.news_again(flow)
            return
        self.forget(flow)
        self._order_cut(key, entry_of(key, flow.value, 0))
        if flow.is_on_its_way or flow.written_ms >= times_ms(value)[1]:  # our own record would revive the connection
            self._write_cut(flow, flow.value, flow.written_ms)

    def _order_cut(self, key: bytes, entry: Entry | None) -> None:
        self._cutting[key] = self._survey
        self.tally.cut += 1
        if entry is not None:
            self.to_cut.append(entry)

    def stays(self, flow: Flow, value: bytes) -> None:
        """Reconciles a remote record with a local entry that is in the same or a later state."""
        if times_ms(value)[1] < flow.written_ms:  # concurrent writes
            self.has_replaced(flow.key, value, flow.value)
        elif self._is_poorer(value, flow):
            self.news_again(flow)
        if self._stands_by or flow.key in self._news or flow.is_on_its_way:
            return
        if is_behind(value, flow.value):
            self.news_again(flow)
        else:
            flow.value = value[:8] + flow.value[8:]  # adopt the deadline of the remote record

    def _is_poorer(self, value: bytes, flow: Flow) -> bool:
        """Returns whether a remote record has overwritten higher counters or a later sequence number adjustment, so
        that this gateway must rewrite the flow.

        This happens if the other gateway had not received the latest record. Among standby gateways, only the writer of
        that record rewrites it."""
        if flow.is_on_its_way or (self._stands_by and flow.written_ms < 0):
            return False
        is_shifted = flow.written_ms >= 0 and shifts_later(flow.value, value)
        return is_shifted or counts_more(said_before(value, flow.value), value)

    def began_anew(self, entry: Entry) -> None:
        """Handles a new connection that reuses the tuple of one that was cut."""
        self._cutting.pop(record_of(entry, self.now_ms, 0)[0], None)
        self.seen(entry)

    # --- Table scans

    def begin_survey(self) -> None:
        """Starts a table scan, during which the caller passes every conntrack entry to `on_scanned_entry`."""
        self._survey, self._survey_ms = self._survey + 1, self.now_ms

    def end_survey(self) -> int:
        """Completes a table scan and removes the flows that it did not find, inferring the likely cause from the events
        received.

        Returns the number of removed connections that may still be alive because their entries disappeared while other
        gateways carried the traffic."""
        is_first, left = self._survey <= self._came_in + 1, 0
        missing = [flow for flow in self._flows.values() if flow.survey < self._survey]
        cause = max(self._causes, key=self._causes.__getitem__)
        for flow in missing:
            is_due = times_ms(flow.value)[0] - self.longer_ms <= self.now_ms
            if is_due or not flow.value[FLAGS_AT] & _ASSURED:
                self._end(flow, flow.value)
            elif is_first and flow.epoch != self._epoch:
                self._lose(flow)
                left += 1
            elif cause == _DELETED:
                self._cut_off(flow, flow.value)
            elif cause == _LOST:
                self._lose(flow)
            else:
                self._end(flow, flow.value, early=True)
        self.tally.missed += len(missing)
        self._cutting = {key: survey for key, survey in self._cutting.items() if survey == self._survey}
        deleted, self._deleted = self._deleted or {}, None
        for key, value in deleted.items():
            if key not in self._flows:
                self._cut_unknown(key, value)
        self.whole_ms = self.watched_ms = self._survey_ms
        self.had_cut = None
        self._causes = {_ENDED: 0, _DELETED: 0, _LOST: 0}
        self.carried = False
        return left
