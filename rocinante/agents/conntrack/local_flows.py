"""The kernel's flows as this gateway knows them, and which of them have to be written to the cluster. PURE.

A flow has to be written when it is new, when it ends, and when its state, mark or translation changes. The same holds
when its deadline has moved by half of its timeout, its record is about to end, or its counters are old. If a flow
changes several times before it is written, only its last state is written.

An entry may leave the kernel's table although its connection lives on. So the consequence depends on the cause:

- It expired: the gateway that wrote the flow last writes the end. For any other gateway it only means that no packets
  arrived there.
- A program deleted it (`conntrack -D`): the connection is cut off, on all gateways (flows/extensions.py).
- The kernel deleted it early, because its table was full or an interface was removed: the record is kept.
- The gateway is a standby. Its old entries belong to connections that other gateways forward, so their end is ignored,
  unless packets have arrived at this gateway since.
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
"""If a record expires within this time, its end is not written."""
_LONG_MS = 3_600_000
"""An open connection has more time left, unless its data is not acknowledged."""
_ASSURED, _OFFLOAD, _ESTABLISHED = int(Status.ASSURED), int(Status.OFFLOAD), int(TcpState.ESTABLISHED)
_TCP: Final = 6
_ENDED, _DELETED, _LOST = "ended", "deleted", "lost"


class Table(News):
    """`others`: the last records of other gateways, and records that stay in the cluster after their entry has left
    this kernel. `half_open`: TCP connections are written from their first packet on, not only once they are
    established. `is_shared`: packets of a connection may pass several gateways. `usual_s`: the kernel's own timeouts
    (entry.py). The caller sets `now_ms`, and sets the gateway's role with `take_role`."""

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
        """Flow whose entry is being deleted → the previous survey. They are removed when the kernel reports the
        deletion, or after the next survey, because the kernel does not report all deletions."""
        self.to_cut: list[Entry] = []
        """Entries that the caller has to delete."""
        self.doubtful: list[Entry] = []
        """Entries that were deleted a moment ago, or belong to new connections with the same ports. After the
        deletions, the caller passes the entries that still exist to `began_anew`."""
        self.strict: list[Flow] = []
        """Connections whose windows the caller has to loosen."""
        self.short: list[tuple[Entry, int]] = []
        """Entries that would expire long before their records, and the timeouts in s that the caller has to set."""
        self._deleted: dict[bytes, bytes] | None = {}
        """Until the end of the first survey: deleted entries whose flows the cluster may still have."""
        self._survey_ms = self.whole_ms = 0
        """An entry that a survey finds, and that had no event, was created after this time."""
        self.had_cut: Callable[[bytes, bytes], bool] | None = None
        """Until the end of the first survey: whether the last agent had a record by which a flow was cut off."""
        self._causes = {_ENDED: 0, _DELETED: 0, _LOST: 0}
        """Entries that left the table early since the last survey, by cause."""

    # --- what is in the kernel

    def found(self, entry: Entry) -> None:
        """Handles an entry that a survey found."""
        self.seen(entry, told=False)

    def seen_late(self, entry: Entry) -> None:
        """Handles an entry from an old event, after a pause of this process. Other gateways may have newer records."""
        self.seen(entry, told=False, late=True)

    def seen(self, entry: Entry, *, told: bool = True, late: bool = False) -> None:
        """Handles an entry from an event. This runs for each event, so it avoids calls that would change nothing."""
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
            self.forget(flow)  # the kernel did not report the end of an earlier connection with these ports
            flow = None
        if flow is None:
            if self._scope.exchanges(entry) and self._scope.chooses(key):
                self._begin(key, value, entry, told=told, late=late)
            return
        flow.survey = self._survey
        if not told and entry.timeout_s >= SHORT_S and self._has_written(flow, value):
            return
        if self._stands_by and entry.status & _OFFLOAD and flow.epoch != self._epoch:
            return  # nothing shows whether packets arrive
        if self._orphans and (orphan := self._orphans.get(key)) is not None:
            orphan.look(times_ms(value)[0], max(self.longer_ms // 2, ROUNDED_MS), told=told)
        if not told and value < flow.value and self._expires_early(flow, value):
            left_s = min((times_ms(flow.value)[0] - self.now_ms) // 1000, self._usual_s[OPEN_AT])
            self.short.append((entry, left_s))
            # the next survey must not take the new deadline for the trace of a packet
            value = (self.now_ms + 1000 * left_s + self.longer_ms).to_bytes(8) + value[8:]
        if told:
            flow.epoch = self._events_epoch
        elif self._stands_by:
            if self._rests(flow, value, late=late):
                return
        elif times_ms(value)[0] <= flow.given_ms + ROUNDED_MS and self._ends_soon(flow.value):
            # A record lives longer than its entry, and so does an entry that was made from it. If that were written,
            # two gateways would prolong a connection that has ended again and again, each because of the other.
            value = flow.value[:8] + value[8:]
        before = flow.value
        value = said_before(value if flow.base is None else counted_on(value, flow.base), before)
        if len(before) > WIDE_BYTES:
            value = with_policy(value, before, self.now_ms + self.longer_ms if told else 0)
        is_open = value[STATE_OFFSET] == _ESTABLISHED
        # a value begins with its deadline
        # after a packet an open connection has some minutes left at least; a new mark does not prolong it
        is_packet = told and entry.timeout_s > LAST_S
        if is_open and (value < before or (is_packet and entry.timeout_s < self._usual_s[OPEN_AT])):
            value = while_open(value, before, self._usual_s, self.now_ms + self.longer_ms if is_packet else 0)
        is_news = tells_more(value, before)
        if not is_news and (flow.written_ms < 0 or self._orphans) and self._is_missing(flow):
            goes_on = entry.timeout_s > LAST_S or flow.written_ms != ENDED_ELSEWHERE
            is_news = goes_on and (told or self.is_alone or entry.reply_destination in self._scope.held)
        if is_news or self._is_old(value, flow, entry.timeout_s):
            if entry.status & _OFFLOAD and flow.written_ms == ENDED_ELSEWHERE:  # the kernel hides its short life
                self.short.append((entry, entry.timeout_s))
            flow.value = value
            self._news[key] = flow
            if is_open and self._is_shared:
                self._mark_windows(flow)

    def _expires_early(self, flow: Flow, value: bytes) -> bool:
        """Whether the first survey after the traffic has moved finds an open connection with little time left. The
        kernel shortens the timeout while data is not acknowledged, and the acknowledgement passed another gateway."""
        if flow.epoch == self._epoch or flow.value[STATE_OFFSET] != _ESTABLISHED or value[STATE_OFFSET] != _ESTABLISHED:
            return False
        is_first = self._stands_by or self._survey <= self._came_in + 1
        deadline_ms, lasting_ms = times_ms(value)[0], times_ms(flow.value)[0]
        return is_first and lasting_ms - deadline_ms > _LONG_MS > deadline_ms - self.now_ms

    def _rests(self, flow: Flow, value: bytes, *, late: bool) -> bool:
        """Whether a standby gateway can ignore an entry, because no packets arrive. A new shift of sequence numbers is
        not ignored, unless another gateway has reported the connection's end. After a pause that report may still
        arrive, so the next survey decides."""
        if late and flow.key in self._news:
            return False  # it began during the pause, and these are its next events
        has_rested = flow.epoch != self._epoch
        rests = flow.rests(times_ms(value)[0], ~self._epoch, self.longer_ms // 2)
        if late and has_rested:  # the packets arrived before the pause, perhaps while this gateway had the traffic
            flow.epoch = ~self._epoch
        if not (rests and has_rested):
            return False
        has_ended = flow.written_ms == ENDED_ELSEWHERE and self._known(flow.key) is None
        return late or has_ended or not shifts_later(value, flow.value)

    def _begin(self, key: bytes, value: bytes, entry: Entry, *, told: bool, late: bool) -> None:
        """Adds an entry that the table does not have."""
        lacks_state = entry.tcp_state == NO_STATE and entry.protocol == _TCP
        if lacks_state and not (self._half_open or entry.status & _ASSURED):
            return  # an event of a half-open connection, such as a new mark, may lack the state
        known, began_ms = self._known(key), self.now_ms if told else 0
        if known is not None and (cut_ms := cut_ms_of(known)) is not None:
            # the first event of a new TCP connection has its state
            if (not told or lacks_state) and not self._has_outlived(key, known):
                self._order_cut(key, entry)
                return
            known, began_ms = None, began_ms or max(self.whole_ms, cut_ms + 1)
        if told and known is not None and begins_anew(value, known):
            self._others.forget(key)
            known = None
        if told or late:
            value = said_before(value, known or b"")  # an event may lack fields, a survey's entry has all
            if entry.timeout_s < self._usual_s[OPEN_AT]:
                value = while_open(value, b"", self._usual_s, self.now_ms + self.longer_ms)
        # Without a packet, an agent has left an open connection its last seconds, because its record was deleted.
        is_ending = not told and entry.timeout_s <= LAST_S and value[STATE_OFFSET] == _ESTABLISHED and known is None
        is_news = not is_ending and self._is_news(entry, value, known, told=told or (late and known is None))
        # timeout_refresh.py needs the policy's timeout at once, not only when it is written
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
        """Whether an entry that a survey found began after this cut, which left no older one."""
        return times_ms(cut)[1] <= self.whole_ms if self.had_cut is None else self.had_cut(key, cut)

    def _mark_windows(self, flow: Flow) -> None:
        """Marks an open connection whose windows must be loosened, because each gateway may see only a part of its
        packets."""
        if not flow.loose and flow.value[STATE_OFFSET] == _ESTABLISHED:
            self.strict.append(flow)

    def held(self, entry: Entry) -> bytes | None:
        """Handles an entry for which a packet is held. Returns its key, or None if the packet need not wait."""
        self.seen(entry)
        return None if self.is_safe(key := record_of(entry, self.now_ms, 0)[0]) else key

    # --- what has left the kernel

    def gone(self, entry: Entry, by: int = 0) -> None:
        """Handles the event of an entry that has left the kernel's table. `by`: see `Events.read`."""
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
        # before Linux 5.11 the last event has neither timeout nor state, and an open connection rarely expires
        elif entry.timeout_s or (entry.tcp_state == NO_STATE and value[STATE_OFFSET] == _ESTABLISHED):
            self._causes[_LOST] += 1
            self._lose(flow)
        else:
            self._end(flow, value)

    def _cut_off(self, flow: Flow, value: bytes) -> None:
        """Handles an entry that a program deleted. `value`: its last known state."""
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
        """Handles an entry that a program deleted before any survey had found it."""
        if self._others.living(key) is not None:
            self._flows[key] = flow = Flow(key, value, self._survey, 0, self._epoch)
            self._cut_off(flow, said_before(value, b""))
        elif self._deleted is not None:
            self._deleted[key] = value

    def _lose(self, flow: Flow) -> None:
        """Handles an entry that the kernel deleted before it expired."""
        self.forget(flow)
        self._keep_record(flow)

    def _end(self, flow: Flow, value: bytes, *, early: bool = False) -> None:
        """Handles an entry that expired, or (`early`) whose connection had already ended. `value`: its last known
        state."""
        is_unwritten = flow.key in self._news
        if not self.forget(flow):
            self._keep_record(flow)
            return
        has_others = self._others.living(flow.key) is not None
        if flow.written_ms < 0 and not has_others:
            return  # the cluster does not have the flow
        if has_others and not (early or is_unwritten):
            self._others.expired(flow.key, self.now_ms + self.longer_ms)
            return
        if not early and flow.epoch != self._epoch:  # no packet has arrived since this gateway got the traffic
            self._keep_record(flow)
            return
        if is_unwritten or times_ms(flow.value)[0] > self.now_ms + _SOON_MS:
            self._write_last(flow, past(value, self.now_ms))

    def leave_out(self) -> None:
        """Ends the records of connections that gateways do not exchange, after the host's addresses have shown it."""
        for flow in self.flows():
            if (entry := entry_of(flow.key, flow.value, 0)) is not None and not self._scope.exchanges(entry):
                self._end(flow, flow.value, early=True)

    def forget(self, flow: Flow) -> bool:
        """Removes a flow whose entry has left the kernel, or leaves it now. Returns whether this gateway may write the
        flow's end."""
        del self._flows[flow.key]
        self._news.pop(flow.key, None)
        return not self._stands_by or flow.epoch == self._epoch

    def ended_meanwhile(self, key: bytes, value: bytes) -> None:
        """Writes the end of a flow that has left this kernel while no agent ran. `value`: its record."""
        if times_ms(value)[0] - self.longer_ms > self.now_ms:  # otherwise it has expired, or may have
            self._write_last(Flow(key, value, self._survey, 0, self._epoch), past(value, self.now_ms))

    # --- changes by other gateways

    def installed(self, key: bytes, value: bytes, *, created: bool = True) -> None:
        """Records that another gateway's flow was installed in the kernel. `created`: its entry is new, and counts from
        0."""
        flow = self._flows.get(key)
        if flow is None:
            flow = self._flows[key] = Flow(key, value, self._survey, times_ms(value)[1], NEVER, is_copy=True)
        # this gateway's write is in progress, and will replace that one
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
        """Marks the entry of a flow for deletion, because another gateway or a person has cut it off. A later
        connection with the same tuple is kept."""
        cut_ms, flow = cut_ms_of(value), self._flows.get(key)
        if flow is None or cut_ms is None:
            return
        if flow.began_after(cut_ms):
            if flow.written_ms < times_ms(value)[1]:
                self.news_again(flow)
            return
        self.forget(flow)
        self._order_cut(key, entry_of(key, flow.value, 0))
        if flow.is_on_its_way or flow.written_ms >= times_ms(value)[1]:  # that record would bring the connection back
            self._write_cut(flow, flow.value, flow.written_ms)

    def _order_cut(self, key: bytes, entry: Entry | None) -> None:
        self._cutting[key] = self._survey
        self.tally.cut += 1
        if entry is not None:
            self.to_cut.append(entry)

    def stays(self, flow: Flow, value: bytes) -> None:
        """Handles another gateway's record of a flow whose entry is in the same state or a later one."""
        if times_ms(value)[1] < flow.written_ms:  # both wrote at the same time
            self.has_replaced(flow.key, value, flow.value)
        elif self._is_poorer(value, flow):
            self.news_again(flow)
        if self._stands_by or flow.key in self._news or flow.is_on_its_way:
            return
        if is_behind(value, flow.value):
            self.news_again(flow)
        else:
            flow.value = value[:8] + flow.value[8:]  # takes over the deadline of the cluster's record

    def _is_poorer(self, value: bytes, flow: Flow) -> bool:
        """Whether this gateway has to write the flow again, because the other one had not received the last record, and
        has replaced higher counters or a later shift. Of the standby gateways, only the writer of that record does
        so."""
        if flow.is_on_its_way or (self._stands_by and flow.written_ms < 0):
            return False
        is_shifted = flow.written_ms >= 0 and shifts_later(flow.value, value)
        return is_shifted or counts_more(said_before(value, flow.value), value)

    def began_anew(self, entry: Entry) -> None:
        """Handles a new connection with the ports of one that was cut off."""
        self._cutting.pop(record_of(entry, self.now_ms, 0)[0], None)
        self.seen(entry)

    # --- surveys

    def begin_survey(self) -> None:
        """Begins a survey, in which every entry of the kernel's table is passed to `found`."""
        self._survey, self._survey_ms = self._survey + 1, self.now_ms

    def end_survey(self) -> int:
        """Ends a survey. Entries that it did not find have left the table. The received events show the likely cause.
        Returns the number of connections that may continue, because their entries left while other gateways had the
        traffic."""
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
