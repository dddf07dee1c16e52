"""Tracks the local kernel's flows and which of them are *dirty*, meaning that they still have to be written to the
cluster. Performs no I/O.

Changes are coalesced, so only the latest state of a flow is written. What a gateway writes depends on its role
(roles.py)."""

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
"""Maximum difference between two readings of the same deadline, because the kernel reports timeouts in whole
seconds."""
_CLOCK_MS: Final = 1_000
"""Clock corrections smaller than this are ignored, because timeouts have a resolution of one second."""


class News:
    """The local kernel's flows, and the queue of those that have to be written to the cluster.

    `remote_flows` holds the latest records of other gateways. The caller keeps `now_ms` set to the cluster time, and
    sets the gateway's role with `set_role`."""

    def __init__(self, scope: Scope, others: Others) -> None:
        self._scope, self._others, self._known = scope, others, others.get
        others.is_own, others.replaced = self.told_back, self.has_replaced
        others.is_here, others.outlives = self.has, self.outlives
        self._flows: dict[bytes, Flow] = {}
        self._news: dict[bytes, Flow] = {}
        self._ended: dict[bytes, Flow] = {}
        """Flows that were removed from the kernel and whose final record has not been written yet."""
        self._orphans: dict[bytes, Orphan] = {}
        """Flows whose record was deleted from the cluster although the kernel still has their entry."""
        self._survey = 0
        """Sequence number of the latest table scan."""
        self.role = Role.UNTOLD
        self.is_alone = False
        """Whether all traffic passes through this gateway (roles.py)."""
        self._stands_by = False
        """Whether other gateways carry the traffic. A standby ends only the connections whose packets pass through
        it."""
        self._epoch = self._events_epoch = 0
        """Number of times that traffic has moved to other gateways: in total, and as of the events that are currently
        being read."""
        self._came_in = -1
        """Number of the last table scan before this gateway took over the traffic."""
        self.is_late = False
        """Whether the queued events predate a pause of this process, so that other gateways may have newer records."""
        self.carried = False
        """Whether all traffic passed through this gateway while no agent was running. If so, until the first scan ends,
        an entry without a record is a connection that started during that period."""
        self.watched_ms = 0
        """Last time at which an agent on this host wrote its changes to the cluster, or 0 if unknown. Later records
        from other gateways may be newer than a scanned entry."""
        self.longer_ms = int(1500 * SURVEY_S)
        """Time by which a record outlives its conntrack entry, so that it lasts until the scan after next."""
        self.now_ms = self._telling_ms = 0
        self.tally = Tally()

    def __len__(self) -> int:
        return len(self._flows)

    def take_role(self, role: Role, *, is_behind: bool = False) -> None:
        """Sets the role of this gateway.

        `has_event_backlog` means that events from before the role change are still unread. The caller calls
        `mark_events_drained` after reading them."""
        if role.ends and self._stands_by:
            self._came_in = self._survey
        elif not role.ends:
            self._epoch += not self._stands_by
            self._events_epoch = self._epoch - is_behind
        self.role, self.is_alone, self._stands_by = role, role.is_alone, not role.ends

    def caught_up(self) -> None:
        """Records that all events from before the last role change have been read."""
        self._events_epoch = self._epoch

    def forwards(self, flow: Flow) -> bool:
        """Returns whether the flow's packets are known to pass through this gateway."""
        return not self._stands_by and flow.epoch == self._epoch

    def is_sent_here(self, flow: Flow) -> bool:
        """Returns whether this gateway holds the address to which the flow's packets are sent, even if none has arrived
        yet."""
        entry = entry_of(flow.key, flow.value, 0)
        return self.is_alone or (entry is not None and entry.reply_destination in self._scope.held)

    def vouches_for(self, flow: Flow) -> bool:
        """Returns whether the cluster is expected to have the current state of the flow."""
        if self._stands_by and flow.epoch != self._epoch:
            return False
        return flow.written_ms >= 0 or flow.key in self._news or self._others.committed(flow.key) is not None

    def _has_written(self, flow: Flow, value: bytes) -> bool:
        """Returns whether a scanned entry still has the state that this gateway wrote, with no packets since. This fast
        path covers most entries at a fraction of the cost of the full comparison."""
        before = flow.value
        if value[:8] > before[:8] or value[16:] != before[16:] or flow.written_ms < 0 or flow.epoch != self._epoch:
            return False
        return flow.base is None and not (self._stands_by or self._orphans)

    def _is_news(self, entry: Entry, value: bytes, known: bytes | None, *, told: bool) -> bool:
        """Returns whether a newly discovered flow has to be written to the cluster.

        An entry found by a scan may be older than the cluster's record, because another gateway may have carried the
        traffic since."""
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
        # An entry installed from a record outlives that record even without traffic.
        has_moved = moved_ms > max(500 * entry.timeout_s, self.longer_ms + ROUNDED_MS)
        return has_moved or (moved_ms > self.longer_ms // 2 and self._ends_soon(known))

    def _is_old(self, value: bytes, flow: Flow, timeout_s: int) -> bool:
        """Returns whether a flow has to be rewritten because its deadline has advanced or its counters are stale.

        The record of a closed connection is not extended, because a new connection may already be reusing its tuple."""
        if value[STATE_OFFSET] in ENDED:
            return counts_more(value, flow.value)
        (deadline_ms, now_ms), (stated_ms, updated_ms) = times_ms(value), times_ms(flow.value)
        moved_ms = deadline_ms - stated_ms
        if moved_ms > 500 * timeout_s:
            return True
        has_come = moved_ms > self.longer_ms // 2
        if has_come and (self._ends_soon(flow.value) or self._is_missing(flow)):
            return True
        # An entry installed from a record outlives that record even without traffic.
        by_ms = self.longer_ms // 2 if has_come or flow.epoch != NEVER else self.longer_ms + ROUNDED_MS
        if timeout_s < SHORT_S and not flow.is_on_its_way and self._outlives(deadline_ms - by_ms, flow.key):
            return True
        return now_ms - updated_ms > 1000 * REFRESH_S and counts_more(value, flow.value)

    def _outlives(self, deadline_ms: int, key: bytes) -> bool:
        """Returns whether another gateway's record expires soon and before the local entry's deadline, which means that
        the packets now arrive at this gateway."""
        if self._stands_by or (known := self._known(key)) is None:
            return False
        return deadline_ms > times_ms(known)[0] and self._ends_soon(known)

    def _ends_soon(self, value: bytes) -> bool:
        """Returns whether the record expires before the scan after next, allowing a second to rewrite it."""
        return times_ms(value)[0] - self.now_ms < 2 * self.longer_ms

    @property
    def waiting(self) -> int:
        """Number of flows that are waiting to be written to the cluster."""
        return len(self._news) + len(self._ended)

    def clock_moved(self, by_ms: int) -> None:
        """Shifts the timestamps of all flows after the cluster time was found to be `delta_ms` ahead of `now_ms`."""
        if abs(by_ms) < _CLOCK_MS:
            return
        for flow in self._flows.values():
            is_written = flow.key not in self._news and (flow.written_ms >= 0 or self._known(flow.key) is not None)
            flow.shift(by_ms, is_written=is_written)

    def is_ending(self, key: bytes) -> bool:
        """Returns whether the flow has ended and its end record has not been written yet."""
        flow = self._ended.get(key)
        return flow is not None and times_ms(flow.value)[0] <= self.now_ms

    def has(self, key: bytes) -> bool:
        """Returns whether the flow is in the local kernel or is waiting for its final write."""
        return key in self._flows or key in self._ended

    def get(self, key: bytes) -> Flow | None:
        return self._flows.get(key)

    def begin_telling(self) -> None:
        """Prepares for a full sync, in which the watch resends all of the cluster's flows."""
        self._telling_ms = self.now_ms
        for flow in self._flows.values():
            flow.told_ms = -1

    def end_telling(self) -> None:
        """Completes a full sync, and marks this gateway's flows dirty if their records were not received. Such records
        have been lost, for example because the cluster was restored."""
        for flow in self._flows.values():
            if flow.is_on_its_way and flow.written_ms < self._telling_ms and self.vouches_for(flow):
                self.news_again(flow)

    def told_back(self, key: bytes, value: bytes) -> bool:
        """Returns whether a record delivered by the watch was written by this gateway, and if so marks that write as
        confirmed."""
        flow = self._flows.get(key) or self._ended.get(key)
        if flow is None:
            return False
        if not flow.told_back(value):
            if flow.told_ms < flow.written_ms < self._telling_ms and flow.written_ms < times_ms(value)[1]:
                flow.told_ms = flow.written_ms  # another gateway overwrote the record during the outage
            return False
        self._orphans.pop(key, None)
        return True

    def outlives(self, key: bytes, end: bytes) -> bool:
        """Returns whether `end_record` ends an earlier connection with the same tuple as the local flow. If it
        overwrote the local flow's record, marks the flow dirty."""
        (ended_ms, updated_ms), flow = times_ms(end), self._flows.get(key)
        if flow is None or not flow.began_after(ended_ms):
            return False
        if flow.written_ms < updated_ms:
            self.news_again(flow)
        return True

    def replaces(self, flow: Flow) -> bool:
        """Returns whether a write of the flow is queued or in flight."""
        return flow.key in self._news or flow.is_on_its_way

    def deleted(self, keys: Iterable[bytes]) -> None:
        """Handles records that an operator deleted or whose connections ended in another datacenter. The gateway that
        forwards such a connection rewrites its record."""
        for key in keys:
            if (flow := self._flows.get(key)) is None:
                continue
            if self.forwards(flow) or self.is_sent_here(flow):
                self.news_again(flow)
            else:  # an in-flight write from this gateway may have been deleted too
                self._orphans[key] = Orphan(self._survey, self.now_ms)

    def was_deleted(self, key: bytes) -> bool:
        """Returns whether the flow's record was recently deleted. Table scans then determine whether the connection is
        still alive."""
        return key in self._orphans

    def orphans(self) -> list[bytes]:
        """Returns the keys of orphaned flows whose connections have ended, and stops tracking them.

        A connection has ended if, for several scans, no other gateway has rewritten its deleted record and no packets
        have arrived here. If its address has moved to this gateway in that time, the next scan rewrites the flow
        instead."""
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
        """Returns whether the flow has no record in the cluster and this gateway is not writing one."""
        orphan = self._orphans.get(flow.key)
        if orphan is not None and not (orphan.gets_packets or self.is_alone):
            return False
        deleted_ms = -1 if orphan is None else orphan.deleted_ms
        return flow.written_ms <= deleted_ms and flow.key not in self._news and self._known(flow.key) is None

    def is_safe(self, key: bytes) -> bool:
        """Returns whether the cluster has the current state of the flow or does not need it."""
        if (flow := self._flows.get(key)) is None or flow.told_ms == times_ms(flow.value)[1]:
            return True
        known = self._others.committed(key)
        return known is not None and not tells_more(flow.value, known)

    def take(self, limit: int, *, full: bool = False, only_new: bool = False) -> Iterator[tuple[list[Flow], bytes]]:
        """Dequeues up to `limit` flows for writing, and yields them with one encoded batch per batch kind.

        With `only_stored`, which is used while the cluster is full, only flows that already have a record are taken.
        With `only_new`, only connections that started on this gateway and were never written are taken."""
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
        """Returns whether the cluster has a record of the flow from any gateway."""
        return flow.told_ms >= 0 or self._others.committed(flow.key) is not None

    def give_back(self, flows: Iterable[Flow]) -> None:
        """Requeues flows whose write to the cluster failed."""
        for flow in flows:
            there = self._flows.get(flow.key)
            if there is flow:
                self._news.setdefault(flow.key, flow)
            elif there is None:
                self._ended.setdefault(flow.key, flow)
            elif there.is_copy and shifts_later(flow.value, b""):  # the entry was since installed from this record
                self.news_again(there)

    def flows(self) -> list[Flow]:
        """Returns all flows in the local kernel."""
        return list(self._flows.values())

    def news_again(self, flow: Flow) -> None:
        """Queues a flow to be rewritten because the cluster lacks its current state.

        A flow that has just expired is skipped, because its record would also end the flow on other gateways."""
        if times_ms(flow.value)[0] > self.now_ms:
            flow.value = again(flow.value, self.now_ms)
            self._news[flow.key] = flow

    def _keep_record(self, flow: Flow) -> None:
        """Retains the record of a removed entry for a later takeover, because the connection may still be alive.

        The record is still written if the cluster has none or lacks its sequence number adjustment, because the gateway
        that now carries the traffic may need it."""
        known = self._others.living(flow.key)
        is_last = flow.written_ms > (-1 if known is None else times_ms(known)[1])
        if is_last and flow.value[FLAGS_AT] & SEEN:
            self._others.keep(flow.key, flow.value)
            is_shifted = shifts_later(flow.value, (known or b"") if flow.is_on_its_way else flow.sent)
            if (flow.told_ms < 0 or is_shifted) and not self.is_late:
                self._write_last(flow, flow.value)

    def _write_last(self, flow: Flow, value: bytes) -> None:
        """Queues the final record of a flow that was removed from the kernel."""
        flow.value = value
        self._ended[flow.key] = flow
        if len(self._ended) > ENDED_MAX:
            del self._ended[next(iter(self._ended))]

    def _write_cut(self, flow: Flow, value: bytes, after_ms: int) -> None:
        """Queues a record that marks the flow as cut. `after_ms` is the update time of the record that it must
        supersede."""
        value = cut_off(flow.key, value, self.now_ms, max(self.now_ms, after_ms + 1), CUT_BY_KERNEL_MS)
        self._write_last(flow, value)
        self._others.keep(flow.key, value)  # take effect locally before the watch delivers it

    def has_replaced(self, key: bytes, theirs: bytes, own: bytes) -> None:
        """Handles a concurrent write in which this gateway's record overwrote another gateway's. Queues a merged record
        if the other one had additional extension fields or higher counters."""
        flow = self._flows.get(key)
        if flow is None or times_ms(theirs)[1] < flow.began_ms:  # an earlier connection with the same tuple
            return
        if merged(own, theirs) != own:
            flow.value = merged(flow.value, theirs)
            self.news_again(flow)
