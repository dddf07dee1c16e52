"""The flows of this kernel, and which of them still have to be written to the cluster (*news*). PURE.

If a flow changes several times before it is written, only its last state is written. What this gateway writes depends
on its role (roles.py).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import chain, islice
from typing import Final

from rocinante.agents.conntrack.bounds import ENDED_MAX, REFRESH_S, SHORT_S, SURVEY_S
from rocinante.agents.conntrack.convert import (
    ENDED,
    FLAGS_AT,
    SEEN,
    again,
    batches_of,
    begins_anew,
    counts_more,
    entry_of,
    is_behind,
    merged,
    shifts_later,
    tells_more,
)
from rocinante.agents.conntrack.entry import Entry
from rocinante.agents.conntrack.flow import NEVER, Flow, Orphan, Tally
from rocinante.agents.conntrack.remote_flows import Others
from rocinante.agents.conntrack.roles import Role
from rocinante.agents.conntrack.scope import Scope
from rocinante.flows.extensions import CUT_BY_KERNEL_MS, cut_off
from rocinante.flows.value import STATE_OFFSET, times_ms

ROUNDED_MS: Final = 2_000
"""The greatest difference between two readings of one deadline, because the kernel reports whole seconds."""
_CLOCK_MS: Final = 1_000
"""Smaller errors of the clock are ignored, because timeouts are in whole seconds."""


class News:
    """`others`: the last records of other gateways. The caller sets `now_ms`, the cluster's time, and sets the
    gateway's role with `take_role`."""

    def __init__(self, scope: Scope, others: Others) -> None:
        self._scope, self._others, self._known = scope, others, others.get
        others.is_own, others.replaced = self.told_back, self.has_replaced
        others.is_here, others.outlives = self.has, self.outlives
        self._flows: dict[bytes, Flow] = {}
        self._news: dict[bytes, Flow] = {}
        self._ended: dict[bytes, Flow] = {}
        """Flows that have left the kernel, and whose last record still has to be written."""
        self._orphans: dict[bytes, Orphan] = {}
        """Flows whose records were deleted although the kernel has them."""
        self._survey = 0
        """The number of the last survey."""
        self.role = Role.UNTOLD
        self.is_alone = False
        """Whether all packets pass this gateway (roles.py)."""
        self._stands_by = False
        """Whether other gateways have the traffic. If so, this one ends no connections, except those whose packets pass
        it."""
        self._epoch = self._events_epoch = 0
        """The number of times that the traffic has moved to other gateways: until now, and until the time of the events
        that are being read."""
        self._came_in = -1
        """The last survey before this gateway got the traffic."""
        self.is_late = False
        """Whether the waiting events are from before a pause of this process. Other gateways may have newer records."""
        self.carried = False
        """Whether all packets passed this gateway while no agent ran. If so, until the end of the first survey, an
        entry without a record is a connection that began in that time."""
        self.watched_ms = 0
        """The last time at which an agent on this host wrote its changes to the cluster. Later records of other
        gateways may be newer than an entry that a survey finds. 0: unknown."""
        self.longer_ms = int(1500 * SURVEY_S)
        """How much longer a record lives than its entry: until the next survey but one."""
        self.now_ms = self._telling_ms = 0
        self.tally = Tally()

    def __len__(self) -> int:
        return len(self._flows)

    def take_role(self, role: Role, *, is_behind: bool = False) -> None:
        """Sets the role of this gateway. `is_behind`: events from before the change still have to be read. The caller
        reports their end with `caught_up`."""
        if role.ends and self._stands_by:
            self._came_in = self._survey
        elif not role.ends:
            self._epoch += not self._stands_by
            self._events_epoch = self._epoch - is_behind
        self.role, self.is_alone, self._stands_by = role, role.is_alone, not role.ends

    def caught_up(self) -> None:
        """Reports that all events from before the last change of the role have been read."""
        self._events_epoch = self._epoch

    def forwards(self, flow: Flow) -> bool:
        """Whether the flow's packets pass this gateway, as far as is known."""
        return not self._stands_by and flow.epoch == self._epoch

    def is_sent_here(self, flow: Flow) -> bool:
        """Whether this gateway has the address to which the flow's packets are sent, even if none has arrived yet."""
        entry = entry_of(flow.key, flow.value, 0)
        return self.is_alone or (entry is not None and entry.reply_destination in self._scope.held)

    def vouches_for(self, flow: Flow) -> bool:
        """Whether the cluster should have this flow in its present state."""
        if self._stands_by and flow.epoch != self._epoch:
            return False
        return flow.written_ms >= 0 or flow.key in self._news or self._others.committed(flow.key) is not None

    def _has_written(self, flow: Flow, value: bytes) -> bool:
        """Whether a survey found the state that this gateway has written, and no packet since. This is so for most
        entries, and is decided in a fraction of the time of the whole comparison."""
        before = flow.value
        if value[:8] > before[:8] or value[16:] != before[16:] or flow.written_ms < 0 or flow.epoch != self._epoch:
            return False
        return flow.base is None and not (self._stands_by or self._orphans)

    def _is_news(self, entry: Entry, value: bytes, known: bytes | None, *, told: bool) -> bool:
        """Whether a flow that is new here has to be written. An entry that a survey found may be older than the
        cluster's record, because another gateway may have had the traffic since."""
        if told:
            return known is None or tells_more(value, known)
        if known is None:
            return self.carried or not self._stands_by
        if self._stands_by or self._scope.is_elsewhere(entry) or shifts_later(value, known):
            return shifts_later(value, known)
        is_earlier_stage = is_behind(value, known) and not begins_anew(value, known)
        is_older = is_earlier_stage or 0 < self.watched_ms < times_ms(known)[1]
        if tells_more(value, known) and (not is_older or is_behind(known, value)):
            return True
        if value[STATE_OFFSET] in ENDED:
            return False
        moved_ms = times_ms(value)[0] - times_ms(known)[0]
        # an entry that was made from a record lives longer than that by itself
        has_moved = moved_ms > max(500 * entry.timeout_s, self.longer_ms + ROUNDED_MS)
        return has_moved or (moved_ms > self.longer_ms // 2 and self._ends_soon(known))

    def _is_old(self, value: bytes, flow: Flow, timeout_s: int) -> bool:
        """Whether a flow has to be written because its deadline has moved, or its counters are old. The record of an
        ended connection is not prolonged, because a new connection may have its ports by now."""
        if value[STATE_OFFSET] in ENDED:
            return counts_more(value, flow.value)
        (deadline_ms, now_ms), (stated_ms, updated_ms) = times_ms(value), times_ms(flow.value)
        moved_ms = deadline_ms - stated_ms
        if moved_ms > 500 * timeout_s:
            return True
        has_come = moved_ms > self.longer_ms // 2
        if has_come and (self._ends_soon(flow.value) or self._is_missing(flow)):
            return True
        # an entry that was made from a record outlives it without any packet
        by_ms = self.longer_ms // 2 if has_come or flow.epoch != NEVER else self.longer_ms + ROUNDED_MS
        if timeout_s < SHORT_S and not flow.is_on_its_way and self._outlives(deadline_ms - by_ms, flow.key):
            return True
        return now_ms - updated_ms > 1000 * REFRESH_S and counts_more(value, flow.value)

    def _outlives(self, deadline_ms: int, key: bytes) -> bool:
        """Whether another gateway's record ends soon, and before this deadline of the kernel's entry. That means that
        packets now arrive at this gateway."""
        if self._stands_by or (known := self._known(key)) is None:
            return False
        return deadline_ms > times_ms(known)[0] and self._ends_soon(known)

    def _ends_soon(self, value: bytes) -> bool:
        """Whether the record ends before the next survey but one, with a second to write it."""
        return times_ms(value)[0] - self.now_ms < 2 * self.longer_ms

    @property
    def waiting(self) -> int:
        """The number of flows that have to be written."""
        return len(self._news) + len(self._ended)

    def clock_moved(self, by_ms: int) -> None:
        """Corrects all times after the cluster's clock was found to be later than `now_ms` by this much."""
        if abs(by_ms) < _CLOCK_MS:
            return
        for flow in self._flows.values():
            is_written = flow.key not in self._news and (flow.written_ms >= 0 or self._known(flow.key) is not None)
            flow.shift(by_ms, is_written=is_written)

    def is_ending(self, key: bytes) -> bool:
        """Whether the end of this flow still has to be written."""
        flow = self._ended.get(key)
        return flow is not None and times_ms(flow.value)[0] <= self.now_ms

    def has(self, key: bytes) -> bool:
        """Whether this kernel has the flow, or its end still has to be written."""
        return key in self._flows or key in self._ended

    def get(self, key: bytes) -> Flow | None:
        return self._flows.get(key)

    def begin_telling(self) -> None:
        """Reports that the cluster begins to send all of its flows."""
        self._telling_ms = self.now_ms
        for flow in self._flows.values():
            flow.told_ms = -1

    def end_telling(self) -> None:
        """Reports that the cluster has sent all of its flows. Records of this gateway that did not arrive are lost, for
        example because the cluster was restored, and are written again."""
        for flow in self._flows.values():
            if flow.is_on_its_way and flow.written_ms < self._telling_ms and self.vouches_for(flow):
                self.news_again(flow)

    def told_back(self, key: bytes, value: bytes) -> bool:
        """Whether this gateway wrote a record that the watch has reported."""
        flow = self._flows.get(key) or self._ended.get(key)
        if flow is None:
            return False
        if not flow.told_back(value):
            if flow.told_ms < flow.written_ms < self._telling_ms and flow.written_ms < times_ms(value)[1]:
                flow.told_ms = flow.written_ms  # another gateway replaced that record while the cluster was unreachable
            return False
        self._orphans.pop(key, None)
        return True

    def outlives(self, key: bytes, end: bytes) -> bool:
        """Whether a record reports the end of an earlier connection with the ports of this kernel's flow. If it has
        replaced the flow's record, that is written again."""
        (ended_ms, updated_ms), flow = times_ms(end), self._flows.get(key)
        if flow is None or not flow.began_after(ended_ms):
            return False
        if flow.written_ms < updated_ms:
            self.news_again(flow)
        return True

    def replaces(self, flow: Flow) -> bool:
        """Whether this gateway will soon write a newer record of the flow."""
        return flow.key in self._news or flow.is_on_its_way

    def deleted(self, keys: Iterable[bytes]) -> None:
        """Handles deleted records. A person deleted them, or the connections ended in another datacenter. The gateway
        that forwards a connection writes its record again."""
        for key in keys:
            if (flow := self._flows.get(key)) is None:
                continue
            if self.forwards(flow) or self.is_sent_here(flow):
                self.news_again(flow)
            else:  # a write of this gateway that was in progress may have been deleted, too
                self._orphans[key] = Orphan(self._survey, self.now_ms)

    def was_deleted(self, key: bytes) -> bool:
        """Whether the flow's record was recently deleted. Surveys find out whether its connection continues."""
        return key in self._orphans

    def orphans(self) -> list[bytes]:
        """Returns flows whose deleted records no other gateway has written again for some surveys, and that have no
        packets at this gateway either. Their connections have ended. A flow whose address has moved here meanwhile
        is written again by the next survey."""
        if self.is_alone:
            self._orphans.clear()
        due = {key: orphan for key, orphan in self._orphans.items() if orphan.survey < self._survey - 1}
        quiet = [key for key, orphan in due.items() if not orphan.gets_packets and key not in self._news]
        unknown = [flow for key in quiet if self._known(key) is None and (flow := self._flows.get(key)) is not None]
        ended = [flow.key for flow in unknown if not self.is_sent_here(flow)]
        for key in due:
            del self._orphans[key]
        return ended

    def _is_missing(self, flow: Flow) -> bool:
        """Whether the cluster does not have the flow, and this gateway is not writing it either."""
        orphan = self._orphans.get(flow.key)
        if orphan is not None and not (orphan.gets_packets or self.is_alone):
            return False
        deleted_ms = -1 if orphan is None else orphan.deleted_ms
        return flow.written_ms <= deleted_ms and flow.key not in self._news and self._known(flow.key) is None

    def is_safe(self, key: bytes) -> bool:
        """Whether the cluster has the present state of a flow, or does not need it."""
        if (flow := self._flows.get(key)) is None or flow.told_ms == times_ms(flow.value)[1]:
            return True
        known = self._others.committed(key)
        return known is not None and not tells_more(flow.value, known)

    def take(self, limit: int, *, full: bool = False, only_new: bool = False) -> Iterator[tuple[list[Flow], bytes]]:
        """Takes up to `limit` flows that have to be written. Yields them with a batch for each kind. `full`: the
        cluster has no room, so only updates of flows that it has are taken. `only_new`: only connections are taken that
        began at this gateway and were never written."""
        waiting: Iterable[Flow] = self._news.values() if only_new else chain(self._ended.values(), self._news.values())
        if only_new:
            waiting = (flow for flow in waiting if flow.written_ms == -1 and flow.began_after(0))
        if full:
            waiting = (flow for flow in waiting if self._is_stored(flow))
        taken = list(islice(waiting, limit))
        for flow in taken:
            self._ended.pop(flow.key, None)
            after_ms = flow.written_ms
            if self._news.pop(flow.key, None) and (known := self._others.living(flow.key)) is not None:
                flow.value = merged(flow.value, known)
                after_ms = max(after_ms, times_ms(known)[1])
            flow.stamp(self.now_ms, after_ms)
        yield from batches_of(taken)

    def _is_stored(self, flow: Flow) -> bool:
        """Whether the cluster has a record of the flow, from this gateway or from another one."""
        return flow.told_ms >= 0 or self._others.committed(flow.key) is not None

    def give_back(self, flows: Iterable[Flow]) -> None:
        """Takes back flows that the cluster did not accept. They have to be written again."""
        for flow in flows:
            there = self._flows.get(flow.key)
            if there is flow:
                self._news.setdefault(flow.key, flow)
            elif there is None:
                self._ended.setdefault(flow.key, flow)
            elif there.is_copy and shifts_later(flow.value, b""):  # the entry was made from this record meanwhile
                self.news_again(there)

    def flows(self) -> list[Flow]:
        """All flows of this kernel."""
        return list(self._flows.values())

    def news_again(self, flow: Flow) -> None:
        """Marks a flow to be written again, because the cluster does not have its present state. If its entry has just
        expired, the record would end the flow for other gateways, too."""
        if times_ms(flow.value)[0] > self.now_ms:
            flow.value = again(flow.value, self.now_ms)
            self._news[flow.key] = flow

    def _keep_record(self, flow: Flow) -> None:
        """Keeps the record for a later take-over, because the connection may continue. If the cluster has none yet, or
        lacks its shift of sequence numbers, it is still written: the gateway that has the packets now may need it."""
        known = self._others.living(flow.key)
        is_last = flow.written_ms > (-1 if known is None else times_ms(known)[1])
        if is_last and flow.value[FLAGS_AT] & SEEN:
            self._others.keep(flow.key, flow.value)
            is_shifted = shifts_later(flow.value, (known or b"") if flow.is_on_its_way else flow.sent)
            if (flow.told_ms < 0 or is_shifted) and not self.is_late:
                self._write_last(flow, flow.value)

    def _write_last(self, flow: Flow, value: bytes) -> None:
        """Marks the last record of a flow that has left the kernel, so that it is written."""
        flow.value = value
        self._ended[flow.key] = flow
        if len(self._ended) > ENDED_MAX:
            del self._ended[next(iter(self._ended))]

    def _write_cut(self, flow: Flow, value: bytes, after_ms: int) -> None:
        """Marks the record of a flow as cut off, so that it is written. `after_ms`: the time of the record that this
        one has to replace."""
        value = cut_off(flow.key, value, self.now_ms, max(self.now_ms, after_ms + 1), CUT_BY_KERNEL_MS)
        self._write_last(flow, value)
        self._others.keep(flow.key, value)  # so that it is known before the watch reports it

    def has_replaced(self, key: bytes, theirs: bytes, own: bytes) -> None:
        """Called when this gateway's record has replaced another gateway's, which was written at the same time. If the
        other one had more facts or higher counters, a merged record is written."""
        flow = self._flows.get(key)
        if flow is None or times_ms(theirs)[1] < flow.began_ms:  # it is of an earlier connection with the same ports
            return
        if merged(own, theirs) != own:
            flow.value = merged(flow.value, theirs)
            self.news_again(flow)
